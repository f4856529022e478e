//! Generates `docs/reference/metrics.md` from the metric definitions, and checks that the file is current.

use std::fmt::Write as _;

use super::registry::SECTIONS;

/// The metrics of etcd 3.7.5 that Kontiki does not export, in groups, each with the reason.
pub(super) const ABSENT: &[(&[&str], &str)] = &[
    (
        &[
            "etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds",
            "etcd_debugging_mvcc_index_compaction_pause_duration_milliseconds",
        ],
        "Compaction does not pause requests.",
    ),
    (
        &[
            "etcd_debugging_disk_backend_commit_rebalance_duration_seconds",
            "etcd_debugging_disk_backend_commit_spill_duration_seconds",
            "etcd_debugging_disk_backend_commit_write_duration_seconds",
        ],
        "These are stages of a bbolt commit. Kontiki does not store its data in bbolt.",
    ),
    (
        &[
            "etcd_snap_fsync_duration_seconds",
            "etcd_debugging_snap_save_total_duration_seconds",
            "etcd_debugging_snap_save_marshalling_duration_seconds",
        ],
        "These describe the `.snap` files that etcd writes periodically. Kontiki keeps that state in its index \
         checkpoints, whose syncs `etcd_disk_backend_commit_duration_seconds` measures.",
    ),
    (
        &[
            "etcd_debugging_server_watch_send_loop_watch_stream_duration_seconds",
            "etcd_debugging_server_watch_send_loop_watch_stream_duration_per_event_seconds",
            "etcd_debugging_server_watch_send_loop_control_stream_duration_seconds",
            "etcd_debugging_server_watch_send_loop_progress_duration_seconds",
        ],
        "These time the goroutine that sends the responses of one watch stream. Kontiki has no such loop, and \
         sending never blocks. `etcd_debugging_mvcc_pending_events_total` and \
         `etcd_debugging_mvcc_slow_watcher_total` show watchers that fall behind.",
    ),
    (
        &[
            "etcd_debugging_store_expires_total",
            "etcd_debugging_store_reads_total",
            "etcd_debugging_store_writes_total",
            "etcd_debugging_store_watchers",
            "etcd_debugging_store_watch_requests_total",
        ],
        "These describe etcd's v2 store.",
    ),
    (
        &[
            "etcd_grpc_proxy_cache_hits_total",
            "etcd_grpc_proxy_cache_keys_total",
            "etcd_grpc_proxy_cache_misses_total",
            "etcd_grpc_proxy_events_coalescing_total",
            "etcd_grpc_proxy_watchers_coalescing_total",
        ],
        "These describe etcd's gRPC proxy and are always zero in a server.",
    ),
    (&["etcd_server_go_version", "go_*"], "Kontiki is not written in Go."),
];

const INTRODUCTION: &str = "\
# Metrics

<!-- Generated file. To update it, run: UPDATE_DOCS=1 cargo test -p kontiki-server reference_page -->

Kontiki serves Prometheus metrics at `/metrics`, on the client URLs and on `--listen-metrics-urls`. The
names, types, labels and histogram buckets are those of etcd 3.7.5, so existing dashboards and alerts keep
working. Names that start with `kontiki_` are additions.

A metric that has no meaningful value is omitted instead of being reported as zero. A gauge appears once it
has a value, and most labelled series appear when they are first used. When the server runs more than one
thread for clients, request and watch metrics can lag by about 250 ms.

The server handles requests in batches, and reads the clock for each batch instead of for each request. The
duration of a request or a range therefore includes the work on the other requests of its batch. The time of a
batch of applied requests is divided equally among them, and includes proposing the new writes that arrived
with it. A large write that is applied over several batches counts with all the time since it began.
";

const SLOW_REQUESTS: &str = r#"
## Slow request log

A KV request that takes longer than `--warning-apply-duration` (default 100 ms) is logged as
`apply request took too long`. Any other unary request that takes longer than
`--warning-unary-request-duration` (default 300 ms) is logged as `request stats`. Each thread logs at most
ten requests per second, and `suppressed` gives the number that were skipped since the previous
message. Whole keys and values are never logged.

```
{"level":"warn",...,"msg":"apply request took too long","took":"101.576671ms","expected-duration":"100ms","prefix":"",
 "request":"/etcdserverpb.KV/Put size:16","response":"Ok","remote":"10.0.0.7:56870","user":"scheduler",
 "key-prefix":"jobs/","response size":28,"queued":"12.4µs","logged":"101.541ms","applied":"0s",
 "sent":"21.1µs","longest-wal-write":"101.529161ms","longest-loop-iteration":"0s","suppressed":0}
```

| Field | Meaning | Omitted if |
|---|---|---|
| `remote` | The client's address and port. | The client uses a Unix socket. |
| `user` | The authenticated user, or else the common name of the client's certificate. | There is neither. |
| `key-prefix` | The [prefix](../guides/monitoring.md#key-prefixes) of the request's first key. | The request has no key, or `--kontiki-key-prefix-depth` is 0. |
| `response size` | The size of the response in bytes, before compression. | |

The first three fields are also omitted for a request that was fast until the event loop stalled in its last iteration.

`took` is the sum of the stages below, and the last stage listed is the one in which the request ended. Times are
measured once per batch of requests.

A large response is encoded while the client downloads it. Its stage `sent` counts neither towards `took` nor in the
histograms of request durations, so a slow client does not make the member look slow. Its waits for the disk do count.

| Stage | Ends when |
|---|---|
| `queued` | A write is handed to the WAL, or a read has its read index and any data that had to be loaded from disk. |
| `logged` | The write is durable. This includes waiting for earlier writes. |
| `applied` (writes), `read` (reads) | The response has been built. |
| `sent` | The whole response has been written to the socket. For a large response, this depends on how fast the client reads. |

`longest-wal-write` is the longest WAL write that ended during the request. A high value points to a slow
disk. `longest-loop-iteration` is the longest event-loop iteration in the same period. A high value points to a large
request or to overload. Both are `0s` if nothing took 10 ms or more.
"#;

/// Formats `names` as a comma-separated list of code spans.
fn code_list(names: &[&str]) -> String {
    names.iter().map(|name| format!("`{name}`")).collect::<Vec<_>>().join(", ")
}

fn generate() -> String {
    let mut page = INTRODUCTION.to_owned();
    for (title, metrics) in SECTIONS {
        write!(page, "\n## {title}\n\n| Name | Type | Labels | Description |\n|---|---|---|---|\n").unwrap();
        for (kind, metric) in *metrics {
            let labels = code_list(metric.labels);
            writeln!(page, "| `{}` | {kind} | {labels} | {} |", metric.name, metric.help).unwrap();
        }
    }
    page.push_str("\n## etcd metrics that are not exported\n\n| Names | Reason |\n|---|---|\n");
    for (names, reason) in ABSENT {
        writeln!(page, "| {} | {reason} |", code_list(names)).unwrap();
    }
    page + SLOW_REQUESTS
}

#[test]
fn reference_page_matches_the_metric_definitions() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/metrics.md");
    let expected = generate();
    if std::env::var_os("UPDATE_DOCS").is_some_and(|value| value == "1") {
        std::fs::write(path, &expected).unwrap();
    }
    assert!(
        std::fs::read_to_string(path).unwrap() == expected,
        "docs/reference/metrics.md is out of date. Run this test with UPDATE_DOCS=1 to regenerate it."
    );
}
