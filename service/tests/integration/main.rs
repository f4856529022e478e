//! Tests of the service layer. They feed HTTP/2 bytes to a dispatcher with a real replica on an in-memory
//! disk, and decode its output.
//!
//! `node` and `cluster` are the test harness for one member and for several. This file has the shared request
//! builders and the tests of the KV service, streamed responses, reclaim and cache misses. `frontend` repeats
//! many tests on a frontend thread, and the other modules cover one feature each.

mod audit;
mod auth;
mod bounds;
mod call_table;
mod client_memory;
mod cluster;
mod cold_store;
mod contenders;
mod corruption;
mod costly_requests;
mod defragment;
mod dispute;
mod fairness;
mod fillers;
mod forward;
mod frames;
mod frontend;
mod frontend_auth;
mod full_store;
mod gateway;
mod handling_time;
mod http_backend;
mod lease;
mod local;
mod lost_writes;
mod maintenance_cost;
mod member_calls;
mod members;
mod memory;
mod node;
mod purge;
mod quota;
mod read_cost;
mod renewals;
mod sharing;
mod shedding;
mod shutdown;
mod startup;
mod suspend;
mod uploads;
mod urgent_reclaim;
mod usage;
mod version;
mod wal_size;
mod watch;
mod watch_permissions;

use std::time::Duration;

use engine::mvcc::CacheMiss;
use engine::replica::CallId;
use engine::types::{Revision, Seq};
use net::pb::etcdserverpb::{self as pb, request_op, response_op};
use net::pb::health;
use node::{CallError, Node};
use storage::disk::Owner;
use storage::sched::{BYTES_PER_UNIT, Class, WriteLoad};

const PUT: &str = "/etcdserverpb.KV/Put";
const RANGE: &str = "/etcdserverpb.KV/Range";
const DELETE: &str = "/etcdserverpb.KV/DeleteRange";
const TXN: &str = "/etcdserverpb.KV/Txn";
const COMPACT: &str = "/etcdserverpb.KV/Compact";
const ALARM: &str = "/etcdserverpb.Maintenance/Alarm";

/// The default initial flow-control window of HTTP/2, in bytes.
const WINDOW: u32 = 65_535;

fn put(key: &str, value: &str) -> pb::PutRequest {
    pb::PutRequest { key: key.to_owned().into(), value: value.to_owned().into(), ..Default::default() }
}

fn get(key: &str) -> pb::RangeRequest {
    pb::RangeRequest { key: key.to_owned().into(), ..Default::default() }
}

fn range(key: &str, end: &str) -> pb::RangeRequest {
    pb::RangeRequest { range_end: end.to_owned().into(), ..get(key) }
}

fn failure(code: u32, text: &str) -> CallError {
    (code, text.to_owned())
}

fn put_op(key: &str, value: &str) -> pb::RequestOp {
    pb::RequestOp { request: Some(request_op::Request::RequestPut(put(key, value))) }
}

fn get_op(key: &str) -> pb::RequestOp {
    pb::RequestOp { request: Some(request_op::Request::RequestRange(get(key))) }
}

/// Checks the cluster ID, member ID and term of a response header, and returns its revision.
fn revision(header: &Option<pb::ResponseHeader>) -> i64 {
    let header = header.as_ref().expect("the response has a header");
    assert_eq!((header.cluster_id, header.member_id, header.raft_term > 0), (7, 8, true));
    header.revision
}

#[test]
fn every_kv_method_returns_its_response() {
    let mut node = Node::new();
    let client = node.connect(WINDOW);
    let response: pb::PutResponse = node.call(client, PUT, &put("a", "1")).unwrap();
    assert_eq!((revision(&response.header), response.prev_kv), (2, None));
    let with_prev = pb::PutRequest { prev_kv: true, ..put("a", "2") };
    let response: pb::PutResponse = node.call(client, PUT, &with_prev).unwrap();
    assert_eq!(response.prev_kv.unwrap().value, "1");

    let response: pb::RangeResponse = node.call(client, RANGE, &get("a")).unwrap();
    assert_eq!((revision(&response.header), response.count, response.kvs[0].version), (3, 1, 2));
    let response: pb::RangeResponse = node.call(client, RANGE, &range("a", "z")).unwrap();
    assert_eq!((response.kvs.len(), response.more), (1, false));
    let serializable = pb::RangeRequest { serializable: true, ..get("nothing") };
    let response: pb::RangeResponse = node.call(client, RANGE, &serializable).unwrap();
    assert_eq!((response.kvs.len(), response.count), (0, 0));

    let txn = pb::TxnRequest { success: vec![put_op("b", "3"), get_op("b")], ..Default::default() };
    let response: pb::TxnResponse = node.call(client, TXN, &txn).unwrap();
    assert_eq!((revision(&response.header), response.succeeded, response.responses.len()), (4, true, 2));
    let Some(response_op::Response::ResponseRange(read)) = &response.responses[1].response else { panic!() };
    assert_eq!((read.kvs[0].value.as_ref(), read.header.as_ref().unwrap().revision), (&b"3"[..], 4));
    let txn = pb::TxnRequest { success: vec![get_op("a"), get_op("b")], ..Default::default() };
    let response: pb::TxnResponse = node.call(client, TXN, &txn).unwrap();
    assert_eq!((revision(&response.header), response.responses.len()), (4, 2));

    let delete = pb::DeleteRangeRequest { key: "a".into(), range_end: "z".into(), prev_kv: true };
    let response: pb::DeleteRangeResponse = node.call(client, DELETE, &delete).unwrap();
    assert_eq!((revision(&response.header), response.deleted, response.prev_kvs.len()), (5, 2, 2));

    let compact = pb::CompactionRequest { revision: 5, physical: false };
    let response: pb::CompactionResponse = node.call(client, COMPACT, &compact).unwrap();
    assert_eq!(revision(&response.header), 5);
}

#[test]
fn errors_use_the_same_codes_and_texts_as_etcd() {
    let mut node = Node::with(|config| config.request_bytes_max = 1000);
    let client = node.connect(WINDOW);
    let () = node.call(client, PUT, &put("a", "1")).map(|_: pb::PutResponse| ()).unwrap();
    let mut check = |path: &str, request: &dyn Fn(&mut Node, &str) -> Result<(), CallError>, code, text| {
        assert_eq!(request(&mut node, path), Err(failure(code, text)), "{path}");
    };
    macro_rules! assert_rejected {
        ($path:expr, $request:expr, $response:ty, $code:expr, $text:expr) => {
            check(
                $path,
                &|node, path| node.call::<$response>(client, path, &$request).map(drop),
                $code,
                $text,
            )
        };
    }
    assert_rejected!(PUT, put("", ""), pb::PutResponse, 3, "etcdserver: key is not provided");
    let leased = pb::PutRequest { lease: 5, ..put("a", "") };
    assert_rejected!(PUT, leased, pb::PutResponse, 5, "etcdserver: requested lease not found");
    let future = pb::RangeRequest { revision: 99, ..get("a") };
    let text = "etcdserver: mvcc: required revision is a future revision";
    assert_rejected!(RANGE, future, pb::RangeResponse, 11, text);
    let future = pb::RangeRequest { revision: 99, ..range("a", "b") };
    assert_rejected!(RANGE, future, pb::RangeResponse, 11, text);
    let twice = pb::TxnRequest { success: vec![put_op("k", ""), put_op("k", "")], ..Default::default() };
    assert_rejected!(TXN, twice, pb::TxnResponse, 3, "etcdserver: duplicate key given in txn request");
    let compact = pb::CompactionRequest { revision: 9, physical: false };
    assert_rejected!(COMPACT, compact, pb::CompactionResponse, 11, text);
    let large = put("a", &"x".repeat(1000));
    assert_rejected!(PUT, large, pb::PutResponse, 3, "etcdserver: request is too large");
    let unknown = "unknown method Nope for service etcdserverpb.KV";
    assert_rejected!("/etcdserverpb.KV/Nope", get("a"), pb::RangeResponse, 12, unknown);
    assert_rejected!("/foo.Bar/Nope", get("a"), pb::RangeResponse, 12, "unknown service foo.Bar");
}

#[test]
fn alarm_status_member_list_and_health_calls_are_served() {
    let mut node = Node::new();
    let client = node.connect(WINDOW);
    let alarm = |action: i32| pb::AlarmRequest { action, member_id: 8, alarm: 1 };
    let response: pb::AlarmResponse = node.call(client, ALARM, &alarm(1)).unwrap();
    assert_eq!((response.alarms.len(), response.alarms[0].member_id), (1, 8));
    let rejected: Result<pb::PutResponse, _> = node.call(client, PUT, &put("a", ""));
    assert_eq!(rejected, Err(failure(8, "etcdserver: mvcc: database space exceeded")));
    let status: pb::StatusResponse =
        node.call(client, "/etcdserverpb.Maintenance/Status", &pb::StatusRequest {}).unwrap();
    assert_eq!((status.version.as_str(), status.leader, status.errors.len()), ("3.7.5", 8, 1));
    let response: pb::AlarmResponse = node.call(client, ALARM, &alarm(2)).unwrap();
    assert_eq!(response.alarms.len(), 1);
    node.call::<pb::PutResponse>(client, PUT, &put("a", "")).unwrap();
    for linearizable in [false, true] {
        let request = pb::MemberListRequest { linearizable };
        let members: pb::MemberListResponse =
            node.call(client, "/etcdserverpb.Cluster/MemberList", &request).unwrap();
        assert_eq!((members.members[0].id, members.header.unwrap().revision), (8, 0));
    }
    let request = health::HealthCheckRequest { service: String::new() };
    let response: health::HealthCheckResponse =
        node.call(client, "/grpc.health.v1.Health/Check", &request).unwrap();
    assert_eq!(response.status, 1);
}

/// Regression test: after one put exceeded the quota, all later puts were rejected, even small ones after the
/// alarm had been cleared.
#[test]
fn put_within_the_quota_succeeds_after_the_alarm_is_cleared() {
    let mut node = Node::with(|config| config.quota_bytes = Some(1 << 20));
    let client = node.connect(WINDOW);
    let mut put_value = |len: usize| {
        let response = node.call::<pb::PutResponse>(client, PUT, &put("a", &"v".repeat(len)));
        let lower = pb::AlarmRequest { action: 2, member_id: 8, alarm: 1 };
        let lowered: pb::AlarmResponse = node.call(client, ALARM, &lower).unwrap();
        (response.map(drop), lowered.alarms.len())
    };
    let full = failure(8, "etcdserver: mvcc: database space exceeded");
    assert_eq!(put_value(1 << 20), (Err(full), 1));
    assert_eq!(put_value(1), (Ok(()), 0));
}

#[test]
fn health_watch_gets_one_message_and_ends_at_shutdown() {
    const WATCH: &str = "/grpc.health.v1.Health/Watch";
    let mut node = Node::new();
    let client = node.connect(WINDOW);
    for (service, status) in [("", 1), ("etcdserverpb.KV", 3)] {
        let request = health::HealthCheckRequest { service: service.into() };
        let stream = node.send(client, WATCH, &request);
        node.run_until_idle();
        let responses: Vec<health::HealthCheckResponse> = node.messages(client, stream);
        assert_eq!(responses.iter().map(|response| response.status).collect::<Vec<_>>(), [status]);
        assert_eq!(node.stream(client, stream).status, None, "the call must stay open");
        node.cancel(client, stream);
    }
    assert!(node.open_calls() == 0, "cancelled calls must be forgotten");
    node.send(client, WATCH, &health::HealthCheckRequest::default());
    node.run_until_idle();
    assert_eq!(node.open_calls(), 1);
    let now = node.now;
    node.dispatcher.shutdown(now);
    assert!(node.open_calls() == 0, "shutdown must end the call");
}

/// Puts `count` keys with values of `len` bytes, in batches of 500.
fn fill(node: &mut Node, client: usize, count: usize, len: usize) {
    let value = "v".repeat(len);
    let keys: Vec<usize> = (0..count).collect();
    for keys in keys.chunks(500) {
        let streams: Vec<u32> =
            keys.iter().map(|n| node.send(client, PUT, &put(&format!("k{n:06}"), &value))).collect();
        node.run_until_idle();
        for stream in streams {
            node.take_response::<pb::PutResponse>(client, stream).unwrap();
        }
    }
}

#[test]
fn large_response_is_streamed_in_bounded_memory() {
    const KEYS: usize = 100_000;
    let mut node = Node::new();
    let writer = node.connect(WINDOW);
    fill(&mut node, writer, KEYS, 250);
    let reader = node.connect(16 << 10);
    let stream = node.send(reader, RANGE, &range("k", "l"));
    let mut iterations = 0;
    node.output_len_max = 0;
    while node.stream(reader, stream).status.is_none() {
        assert!(node.run_once(), "no progress after {iterations} iterations");
        // The range reads a pinned revision, so these later writes must not appear in it.
        if iterations % 50 == 0 {
            node.send(writer, PUT, &put(&format!("k{iterations:06}x"), "later"));
            node.send(writer, PUT, &put(&format!("k{iterations:06}"), "later"));
        }
        iterations += 1;
        let held = node.dispatcher.connections().held_bytes(node.conn(reader));
        assert!(held <= 512 << 10, "{held} bytes held");
        assert!(node.dispatcher.stats().encode_buffer_bytes <= 512 << 10);
        assert!(node.dispatcher.usage().streamed_responses <= 1 && node.dispatcher.usage().ready_scans <= 1);
    }
    let response: pb::RangeResponse = node.take_response(reader, stream).unwrap();
    assert_eq!((response.count, response.kvs.len(), response.more), (KEYS as i64, KEYS, false));
    assert_eq!(revision(&response.header), KEYS as i64 + 1);
    for (n, kv) in response.kvs.iter().enumerate() {
        assert_eq!((kv.key.as_ref(), kv.value.len()), (format!("k{n:06}").as_bytes(), 250));
    }
    assert!(node.dispatcher.usage().streamed_responses == 0 && node.dispatcher.usage().ready_scans == 0);
    assert!(node.output_len_max <= 512 << 10);
}

#[test]
fn selective_filter_returns_all_matches_across_iterations() {
    let mut node = Node::new();
    let client = node.connect(WINDOW);
    fill(&mut node, client, 60_000, 10);
    // The filter matches too many keys to collect in advance, and rejects the other 40,000 in a row.
    let filtered = pb::RangeRequest { max_mod_revision: 20_001, ..range("k", "l") };
    let response: pb::RangeResponse = node.call(client, RANGE, &filtered).unwrap();
    assert_eq!((response.kvs.len(), response.count), (20_000, 60_000));
    let filtered = pb::RangeRequest { min_mod_revision: 40_002, ..range("k", "l") };
    let response: pb::RangeResponse = node.call(client, RANGE, &filtered).unwrap();
    assert_eq!((response.kvs.len(), response.count), (20_000, 60_000));
    assert_eq!(response.kvs[0].key, "k040000");
}

#[test]
fn cancelled_large_range_releases_its_state() {
    let mut node = Node::new();
    let client = node.connect(WINDOW);
    fill(&mut node, client, 20_000, 100);
    let cancel = [
        |node: &mut Node, client: usize, stream: u32| node.cancel(client, stream),
        |node: &mut Node, client: usize, _: u32| node.close(client),
        |node: &mut Node, _: usize, _: u32| node.advance_time(Duration::from_secs(2)),
    ];
    // Cancel in each way, both during the scan (1 iteration) and while the response is being sent (40).
    for (n, iterations) in [(0, 1), (0, 40), (1, 1), (1, 40), (2, 1), (2, 40)] {
        let reader = node.connect(1000);
        node.set_window_updates(reader, false);
        let stream = node.send_with(reader, RANGE, &[("grpc-timeout", "1S")], &range("k", "l"));
        for _ in 0..iterations {
            node.run_once();
        }
        assert_eq!(
            node.dispatcher.usage().streamed_responses + node.dispatcher.usage().ready_scans,
            1,
            "cancellation method {n} after {iterations} iterations"
        );
        cancel[n](&mut node, reader, stream);
        node.run_until_idle();
        assert_eq!(
            node.dispatcher.usage().streamed_responses + node.dispatcher.usage().ready_scans,
            0,
            "cancellation method {n} after {iterations} iterations"
        );
        assert!(node.dispatcher.usage().waiting_calls == 0);
        if n != 1 {
            node.close(reader);
        }
    }
    node.call::<pb::RangeResponse>(client, RANGE, &get("k000001")).unwrap();
}

#[test]
fn closing_a_connection_with_pending_calls_does_not_affect_others() {
    let mut node = Node::new();
    let (surviving, closing) = (node.connect(WINDOW), node.connect(WINDOW));
    node.block_wal(true);
    for n in 0..10 {
        node.send(closing, PUT, &put(&format!("k{n}"), "1"));
        node.send(closing, RANGE, &get("k1"));
    }
    let stream = node.send(surviving, PUT, &put("k", "2"));
    node.run_until_idle();
    assert!(node.stream(surviving, stream).status.is_none());
    node.close(closing);
    let newcomer = node.connect(WINDOW);
    node.block_wal(false);
    node.run_until_idle();
    // The closed connection's writes were applied, and their responses did not go to another client.
    let response: pb::PutResponse = node.take_response(surviving, stream).unwrap();
    assert_eq!(revision(&response.header), 12);
    assert!(node.dispatcher.usage().waiting_calls == 0);
    let response: pb::RangeResponse = node.call(newcomer, RANGE, &range("k", "l")).unwrap();
    assert_eq!(response.count, 11);
}

/// Regression test: when the disk kept up with the WAL but not with the history files, unwritten history grew
/// without bound.
#[test]
fn writes_wait_while_too_much_history_is_unwritten() {
    let mut node = Node::with(|config| {
        config.history.chunk_bytes = 16 << 10;
        config.history_unwritten_max = 64 << 10;
    });
    let client = node.connect(WINDOW);
    node.block_disk_ops(Some(Owner::History));
    let value = "v".repeat(1000);
    let mut streams = Vec::new();
    for n in 0..200 {
        streams.push(node.send(client, PUT, &put(&format!("k{n:03}"), &value)));
        node.run_until_idle();
    }
    let unwritten = node.replica.store().history().unwritten_bytes();
    assert_eq!(unwritten, 80 << 10, "applying must stop at the first chunk over the limit");
    let mut has_completed = |n: usize| node.stream(client, streams[n]).status.is_some();
    assert!(has_completed(0) && !has_completed(199));
    node.block_disk_ops(None);
    node.run_until_idle();
    for stream in streams {
        node.take_response::<pb::PutResponse>(client, stream).unwrap();
    }
}

#[test]
fn linearizable_read_waits_for_earlier_committed_writes() {
    let mut node = Node::new();
    let (writer, reader) = (node.connect(WINDOW), node.connect(WINDOW));
    node.call::<pb::PutResponse>(writer, PUT, &put("a", "old")).unwrap();
    node.block_wal(true);
    let write = node.send(writer, PUT, &put("a", "new"));
    node.run_until_idle();
    // The write is not durable and therefore not committed, so both reads must see the old value.
    let early = node.send(reader, RANGE, &get("a"));
    let stale = node.send(reader, RANGE, &pb::RangeRequest { serializable: true, ..get("a") });
    node.run_until_idle();
    for stream in [early, stale] {
        let response: pb::RangeResponse = node.take_response(reader, stream).unwrap();
        assert_eq!(response.kvs[0].value, "old");
    }
    assert!(node.stream(writer, write).status.is_none());
    // The write becomes durable and committed, but is not yet applied and published when the reads arrive.
    node.block_wal(false);
    let read = node.send(reader, RANGE, &get("a"));
    let listed = node.send(reader, RANGE, &range("a", "b"));
    let read_txn = pb::TxnRequest { success: vec![get_op("a")], ..Default::default() };
    let in_txn = node.send(reader, TXN, &read_txn);
    assert_eq!(node.dispatcher.usage().waiting_calls, 4, "the write and all three reads must be pending");
    node.run_until_idle();
    let response: pb::PutResponse = node.take_response(writer, write).unwrap();
    let written = revision(&response.header);
    for stream in [read, listed] {
        let response: pb::RangeResponse = node.take_response(reader, stream).unwrap();
        assert_eq!((response.kvs[0].value.as_ref(), revision(&response.header)), (&b"new"[..], written));
    }
    let response: pb::TxnResponse = node.take_response(reader, in_txn).unwrap();
    assert_eq!(revision(&response.header), written);
}

const DEFRAGMENT: &str = "/etcdserverpb.Maintenance/Defragment";

/// Returns a member with small history chunks, and a client that has sent requests to overwrite all 2,000
/// keys and compact the old values. `between` runs after the keys were first written.
fn written_twice(between: impl FnOnce(&mut Node)) -> (Node, usize) {
    let mut node = Node::with(|config| config.history.chunk_bytes = 16 << 10);
    let writer = node.connect(WINDOW);
    fill(&mut node, writer, 2000, 500);
    between(&mut node);
    let value = "w".repeat(500);
    for n in 0..2000 {
        node.send(writer, PUT, &put(&format!("k{n:06}"), &value));
    }
    node.send(writer, COMPACT, &pb::CompactionRequest { revision: 4001, physical: false });
    (node, writer)
}

#[test]
fn streamed_response_pins_its_records_across_a_compaction() {
    let mut reader = None;
    let (mut node, _) = written_twice(|node| {
        let conn = node.connect(1000);
        node.set_window_updates(conn, false);
        node.send(conn, RANGE, &range("k", "l"));
        node.run_until_idle();
        reader = Some(conn);
    });
    let run_until_idle = |node: &mut Node| {
        for _ in 0..200 {
            node.advance_time(Duration::from_millis(5));
            node.run_until_idle();
        }
    };
    run_until_idle(&mut node);
    let revision = Revision(4001);
    assert_eq!(node.replica.store().published_state().compacted, revision);
    assert!(
        node.replica.store().reclaim_state().watermark().0 <= 2001
            && !node.replica.store().is_reclaimed(revision)
    );
    let history = node.replica.store().history();
    assert!((1..=2000).all(|seq| !matches!(history.records().record(Seq(seq)), Ok(None))));
    node.close(reader.unwrap());
    run_until_idle(&mut node);
    assert!(node.replica.store().is_reclaimed(revision));
    assert!(node.replica.store().reclaim_state().stats().rewritten_bytes > 0);
}

/// Regression test: compaction freed no space for as long as reads kept having cache misses.
#[test]
fn resumed_reads_do_not_block_reclaim() {
    let (mut node, _) = written_twice(|_| ());
    let compacted = Revision(4001);
    while node.replica.store().published_state().compacted < compacted {
        assert!(node.run_once());
    }
    assert!(!node.replica.store().is_reclaimed(compacted));
    for _ in 0..5000 {
        node.advance_time(Duration::from_millis(5));
        // Request a page that is already in memory, for a call that no longer exists.
        let page = node.replica.store().published_root().page;
        node.replica.fetch(&CacheMiss::Page(page), CallId(u64::from(u32::MAX))).unwrap();
        node.run_once();
    }
    assert!(node.replica.store().is_reclaimed(compacted));
}

#[test]
fn reclaim_is_rate_limited_but_finishes_while_a_write_is_stuck() {
    let (mut node, client) = written_twice(|_| ());
    let compacted = Revision(4001);
    while node.replica.integrity().hashed_up_to(node.replica.store()) < compacted {
        assert!(node.run_once() || node.replica.integrity().hashed_up_to(node.replica.store()) == compacted);
    }
    node.block_wal(true);
    let put = node.send(client, PUT, &put("slow", ""));
    node.advance_time(Duration::from_secs(1));
    let (started_at, mut units) = (node.now, 0);
    node.replica.scheduler().take_work(Class::Maintenance);
    while node.run_once() {
        assert_eq!(node.replica.scheduler().load(), WriteLoad::Light);
        units += node.replica.scheduler().take_work(Class::Maintenance);
    }
    assert!(units > 0 && node.now > started_at, "reclaim must have had to wait for the scheduler");
    assert!(node.replica.store().reclaim_state().is_done(compacted));
    assert!(node.stream(client, put).status.is_none());
}

#[test]
fn small_requests_and_watchers_overtake_large_responses_which_take_turns() {
    // An iteration has room for one turn of a list.
    let mut node = Node::with(|config| config.scheduling = config.scheduling.with_smaller_grants(64));
    let client = node.connect(WINDOW);
    fill(&mut node, client, 500, 1000);
    let readers = [(); 3].map(|()| node.connect(1 << 20));
    let watch = node.open_stream(client, "/etcdserverpb.Watch/Watch", &[]);
    let create = pb::WatchCreateRequest { key: "small".into(), ..Default::default() };
    let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
    node.send_message(client, watch, &pb::WatchRequest { request_union });
    let lists = readers.map(|reader| (reader, node.send(reader, RANGE, &range("k", "l"))));
    let received = |node: &mut Node| lists.map(|(reader, list)| node.stream(reader, list).body.len());
    while received(&mut node).iter().sum::<usize>() < 500_000 {
        assert!(node.run_once());
    }
    let put = node.send(client, PUT, &put("small", ""));
    for _ in 0..3 {
        node.run_once();
    }
    node.take_response::<pb::PutResponse>(client, put).unwrap();
    assert_eq!(node.messages::<pb::WatchResponse>(client, watch).last().unwrap().events.len(), 1);
    let lens = received(&mut node);
    assert!(lens.iter().all(|len| (100_000..400_000).contains(len)), "{lens:?}");
    node.run_until_idle();
    for (reader, list) in lists {
        assert_eq!(node.take_response::<pb::RangeResponse>(reader, list).unwrap().kvs.len(), 500);
    }
}

#[test]
fn defragment_waits_until_a_stalled_response_is_aborted() {
    let (mut node, client) = written_twice(|node| {
        let reader = node.connect(1000);
        node.set_window_updates(reader, false);
        node.send(reader, RANGE, &range("k", "l"));
        node.run_until_idle();
    });
    node.run_until_idle();
    assert_eq!(node.dispatcher.usage().streamed_responses, 1);
    let first = node.send(client, DEFRAGMENT, &pb::DefragmentRequest {});
    let second = node.send(client, DEFRAGMENT, &pb::DefragmentRequest {});
    for _ in 0..19 {
        node.advance_time(Duration::from_millis(100));
        node.run_until_idle();
    }
    assert!(node.stream(client, second).status.is_none(), "the stalled response must hold back reclaim");
    assert_eq!(node.dispatcher.stats().pending_defragments, 2);
    node.cancel(client, first);
    assert_eq!(node.dispatcher.stats().pending_defragments, 1);
    for _ in 0..20 {
        node.advance_time(Duration::from_secs(1));
        node.run_until_idle();
    }
    assert!(node.dispatcher.usage().streamed_responses == 0 && node.open_calls() == 0);
    node.take_response::<pb::DefragmentResponse>(client, second).unwrap();
    // Nothing is left to reclaim, so both calls complete immediately.
    node.call::<pb::DefragmentResponse>(client, DEFRAGMENT, &pb::DefragmentRequest {}).unwrap();
    let compact = pb::CompactionRequest { revision: 4000, physical: true };
    assert_eq!(node.call::<pb::CompactionResponse>(client, COMPACT, &compact).unwrap_err().0, 11);
}

#[test]
fn responses_blocked_by_flow_control_are_not_buffered() {
    const CALLS: usize = 1000;
    const VALUE_LEN: usize = 15_000;
    let mut node = Node::new();
    let writer = node.connect(WINDOW);
    node.call::<pb::PutResponse>(writer, PUT, &put("a", &"v".repeat(VALUE_LEN))).unwrap();
    let reader = node.connect(0);
    let one = node.send(reader, RANGE, &get("a"));
    node.run_until_idle();
    let many: Vec<u32> = (1..CALLS).map(|_| node.send(reader, RANGE, &get("a"))).collect();
    node.run_until_idle();
    let held = node.buffered_bytes(reader);
    assert!((100 * CALLS..1000 * CALLS).contains(&held), "{held} bytes are buffered for {CALLS} responses");
    // The limit on stream resets applies only to recent calls, so let these calls age before cancelling them.
    for stream in many {
        node.cancel(reader, stream);
    }
    node.open_stream_window(reader, one, 1 << 20);
    node.run_until_idle();
    let response: pb::RangeResponse = node.take_response(reader, one).unwrap();
    assert_eq!(response.kvs[0].value.len(), VALUE_LEN);
    assert_eq!(node.buffered_bytes(reader), 0);
    assert!(node.dispatcher.usage().streamed_responses == 0);
}

#[test]
fn streamed_response_stays_within_its_byte_budget_per_iteration() {
    const QUANTUM_BYTES: usize = storage::sched::QUANTUM as usize * BYTES_PER_UNIT;
    let mut node = Node::new();
    let client = node.connect(1 << 20);
    node.open_connection_window(client);
    fill(&mut node, client, 1000, 300);
    let stream = node.send(client, RANGE, &range("k", "l"));
    let conn = node.conn(client);
    while node.dispatcher.usage().streamed_responses == 0 {
        node.now += Duration::from_millis(1);
        node.dispatcher.advance_replica(node.now, &mut node.replica).unwrap();
        node.dispatcher.serve_replica(node.now, &mut node.replica).unwrap();
    }
    let len = node.dispatcher.output(conn, &mut node.replica).unwrap().len();
    assert!((QUANTUM_BYTES - 1000..QUANTUM_BYTES + 1000).contains(&len), "{len} bytes");
    // The first quantum is used up. The rest is bulk work, which waits for its turn.
    assert_eq!(node.dispatcher.output(conn, &mut node.replica).unwrap().len(), len);
    node.dispatcher.finish_replica_iteration(&mut node.replica);
    assert!(node.replica.scheduler().has_backlog(Class::Bulk));
    node.drain(client);
    let response: pb::RangeResponse = node.take_response(client, stream).unwrap();
    assert_eq!(response.kvs.len(), 1000);
}

#[test]
fn cold_data_is_loaded_on_demand_after_a_restart() {
    let mut node = Node::with(no_cache);
    let client = node.connect(WINDOW);
    fill(&mut node, client, 18_000, 300);
    let deletes =
        pb::DeleteRangeRequest { key: "k000100".into(), range_end: "k000200".into(), prev_kv: false };
    node.call::<pb::DeleteRangeResponse>(client, DELETE, &deletes).unwrap();
    let mut node = node.restart(no_cache);
    let client = node.connect(WINDOW);

    let response: pb::RangeResponse = node.call(client, RANGE, &get("k000007")).unwrap();
    assert_eq!(response.kvs[0].value.len(), 300);
    let old = pb::RangeRequest { revision: 18_001, limit: 300, ..range("k000", "k001") };
    let response: pb::RangeResponse = node.call(client, RANGE, &old).unwrap();
    assert_eq!((response.kvs.len(), response.count, response.more), (300, 1000, true));
    let by_value = pb::RangeRequest { sort_target: 4, sort_order: 2, limit: 3, ..range("k001", "k002") };
    let response: pb::RangeResponse = node.call(client, RANGE, &by_value).unwrap();
    assert_eq!((response.kvs.len(), response.count), (3, 1000));
    let kept = pb::PutRequest { ignore_value: true, prev_kv: true, ..put("k000300", "") };
    let response: pb::PutResponse = node.call(client, PUT, &kept).unwrap();
    assert_eq!(response.prev_kv.unwrap().version, 1);
    let compare = pb::Compare {
        key: "k003".into(),
        range_end: "k004".into(),
        target: pb::compare::CompareTarget::Value as i32,
        target_union: Some(pb::compare::TargetUnion::Value("v".repeat(300).into())),
        ..Default::default()
    };
    for op in [get_op("k000300"), put_op("z", "")] {
        let txn = pb::TxnRequest { compare: vec![compare.clone()], success: vec![op], ..Default::default() };
        assert!(node.call::<pb::TxnResponse>(client, TXN, &txn).unwrap().succeeded);
    }
    let deletes = pb::DeleteRangeRequest { key: "k004".into(), range_end: "k005".into(), prev_kv: true };
    let response: pb::DeleteRangeResponse = node.call(client, DELETE, &deletes).unwrap();
    assert_eq!((response.deleted, response.prev_kvs.len()), (1000, 1000));
    let response: pb::RangeResponse = node.call(client, RANGE, &range("k", "l")).unwrap();
    assert_eq!((response.kvs.len(), response.count), (16_900, 16_900));
    assert!(node.dispatcher.usage().waiting_calls == 0 && node.dispatcher.usage().streamed_responses == 0);
}

/// Regression test: a member that had installed a Raft snapshot read 160 values of 1 MiB in an endless loop,
/// because the values that it needed together never fitted in the cache together.
#[test]
fn values_that_exceed_the_cache_together_are_loaded_one_at_a_time() {
    const COUNT: usize = 80;
    let mut node = Node::with(no_cache);
    let client = node.connect(WINDOW);
    let value = "v".repeat(1 << 20);
    for n in 0..COUNT {
        for put in [put(&format!("long{n:02}"), &value), put("short", &n.to_string())] {
            node.call::<pb::PutResponse>(client, PUT, &put).unwrap();
        }
    }
    let mut node = node.restart(no_cache);
    let client = node.connect(WINDOW);
    let response: pb::RangeResponse = node.call(client, RANGE, &range("long", "lonh")).unwrap();
    assert_eq!(response.kvs.len(), COUNT);

    let compare = pb::Compare {
        key: "long".into(),
        range_end: "lonh".into(),
        target: pb::compare::CompareTarget::Value as i32,
        target_union: Some(pb::compare::TargetUnion::Value(value.into())),
        ..Default::default()
    };
    let compare = vec![compare];
    // Regression test: a read-only transaction restarted from the beginning after every cache miss.
    let txn =
        pb::TxnRequest { compare: compare.clone(), success: vec![get_op("short")], ..Default::default() };
    let response: pb::TxnResponse = node.call(client, TXN, &txn).unwrap();
    assert!(response.succeeded && response.responses.len() == 1);

    let puts = (0..COUNT).map(|n| pb::RequestOp {
        request: Some(request_op::Request::RequestPut(pb::PutRequest {
            prev_kv: true,
            ..put(&format!("long{n:02}"), "")
        })),
    });
    let txn = pb::TxnRequest { compare, success: puts.collect(), ..Default::default() };
    let response: pb::TxnResponse = node.call(client, TXN, &txn).unwrap();
    assert!(response.succeeded && response.responses.len() == COUNT);

    let stream = node.open_stream(client, "/etcdserverpb.Watch/Watch", &[]);
    let create = pb::WatchCreateRequest {
        key: "s".into(),
        range_end: "t".into(),
        start_revision: 2,
        prev_kv: true,
        ..Default::default()
    };
    let create = pb::watch_request::RequestUnion::CreateRequest(create);
    node.send_message(client, stream, &pb::WatchRequest { request_union: Some(create) });
    node.run_until_idle();
    let responses: Vec<pb::WatchResponse> = node.messages(client, stream);
    assert_eq!(responses.iter().map(|response| response.events.len()).sum::<usize>(), COUNT);
}

/// Regression test: rewriting the live records needed more free space than the disk had, so no file was ever
/// deleted.
#[test]
fn delete_and_compaction_free_space_on_a_full_disk() {
    const KEYS: usize = 400;
    let mut node = Node::with(|config| {
        config.history.segment_bytes = 1 << 20;
        config.history.chunk_bytes = 64 << 10;
        config.reserve_bytes = 2 << 20;
    });
    let client = node.connect(WINDOW);
    let value = "v".repeat(50_000);
    for n in 0..KEYS {
        node.call::<pb::PutResponse>(client, PUT, &put(&format!("k{n:04}"), &value)).unwrap();
    }
    node.advance_time(Duration::from_secs(10));
    node.run_until_idle();
    let full = node.fill_disk();
    while node.call::<pb::PutResponse>(client, PUT, &put("more", &value)).is_ok() {
        node.advance_time(Duration::from_millis(100));
        node.run_until_idle();
    }
    let mut revision = 0;
    for n in (0..KEYS).step_by(2) {
        let delete = pb::DeleteRangeRequest { key: format!("k{n:04}").into(), ..Default::default() };
        let response = node.call::<pb::DeleteRangeResponse>(client, DELETE, &delete).unwrap();
        revision = response.header.unwrap().revision;
    }
    let compact = pb::CompactionRequest { revision, ..Default::default() };
    node.call::<pb::CompactionResponse>(client, COMPACT, &compact).unwrap();
    let defragment = node.send(client, DEFRAGMENT, &pb::DefragmentRequest {});
    for _ in 0..600 {
        node.advance_time(Duration::from_millis(100));
        node.run_until_idle();
    }
    node.take_response::<pb::DefragmentResponse>(client, defragment).unwrap();
    let left = node.disk_bytes();
    assert!(left + (5 << 20) < full, "{left} of {full} bytes");
}

/// Makes every history chunk cold as soon as it has been written.
fn no_cache(config: &mut engine::replica::Config) {
    config.history.cache_bytes = 0;
    config.history.mapped_bytes = 0;
}

/// Returns a DER-encoded certificate with the common name `name`.
fn certificate(name: &str) -> Vec<u8> {
    let mut params = rcgen::CertificateParams::default();
    params.distinguished_name.push(rcgen::DnType::CommonName, name);
    params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap().der().to_vec()
}
