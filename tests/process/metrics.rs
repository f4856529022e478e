//! Compares the metrics of a cluster with those of an etcd cluster that has gone through the same events.
//!
//! Each metric family of etcd must be in `docs/reference/metrics.md`: either with the same type and label
//! names, or on the list of metrics that are not exported. A family that is documented must also appear, with
//! etcd's buckets. The values that the events determine are checked on both clusters.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use anyhow::{Context, Result};

use kontiki_tests::harness::client::{Client, expect_ok, http_get};
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::requests::{del, get, op, put, txn};
use kontiki_tests::harness::scratch::{Scratch, workspace};
use kontiki_tests::harness::server::Binary;
use kontiki_tests::harness::wait::{HANG_TIMEOUT, wait_until};

use crate::subject;

/// The flags of both servers. The long election timeout keeps the first leader in office on a busy machine.
const FLAGS: [&str; 3] = ["--metrics=extensive", "--snapshot-catchup-entries=5", "--election-timeout=2000"];

/// The series from which etcd's standard dashboard and alert take the latency of the data disk.
const BACKEND_COMMITS: &str = "etcd_disk_backend_commit_duration_seconds_count";

/// The heading in the reference page below which the metrics that are not exported are listed.
const ABSENT_HEADING: &str = "## etcd metrics that are not exported";

/// The shape of one metric family.
#[derive(Debug, Default, PartialEq, Eq)]
struct Family {
    kind: String,
    /// The names of the labels, without `le`.
    labels: BTreeSet<String>,
    /// The upper bounds of the buckets, as they are spelled in the output.
    bounds: BTreeSet<String>,
}

/// Metric families by name.
type Families = BTreeMap<String, Family>;

/// Runs the same scenario on etcd and on Kontiki, and compares the results.
#[test]
fn metrics_have_the_types_labels_buckets_and_counts_of_etcd() -> Result<()> {
    let (kontiki, etcd) = (subject::kontiki()?, Binary::etcd()?);
    // Both clusters spend most of their time waiting before they accept a new member.
    let (theirs, ours) = std::thread::scope(|scope| {
        let theirs = scope.spawn(|| run_scenario(&etcd, "--snapshot-count=20", BACKEND_COMMITS));
        let ours = run_scenario(&kontiki, "--kontiki-checkpoint-entries=20", "kontiki_checkpoints_total");
        (theirs.join().expect("the scenario failed on etcd"), ours)
    });
    let (theirs, ours) = (theirs?, ours?);
    let page = std::fs::read_to_string(workspace().join("docs/reference/metrics.md"))?;
    let (exported, absent) = page.split_once(ABSENT_HEADING).context("the page has no list")?;
    let absent: Vec<&str> = rows(absent).flat_map(|cells| code_spans(cells[0])).collect();
    let is_absent = |name: &str| {
        absent
            .iter()
            .any(|entry| entry.strip_suffix('*').map_or(*entry == name, |prefix| name.starts_with(prefix)))
    };
    let mut differences = Vec::new();
    for (name, expected) in &theirs {
        let is_documented = rows(exported).any(|cells| {
            code_spans(cells[0]).eq([name.as_str()])
                && cells[1] == expected.kind
                && code_spans(cells[2]).eq(&expected.labels)
        });
        match ours.get(name) {
            Some(found) if found == expected && is_documented => {}
            None if is_absent(name) => {}
            // Whether a cluster has had a failure of some kind depends on chance.
            None if is_documented && name.contains("_failures") => {}
            found => differences.push(format!(
                "{name}: etcd has {expected:?}, but the subject has {found:?} (documented: {is_documented})"
            )),
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
    Ok(())
}

/// Steady writes that are too few for a checkpoint must still give the dashboard something to show.
#[test]
fn backend_commits_are_observed_between_checkpoints() -> Result<()> {
    let scratch = Scratch::new("commits")?;
    let cluster = Cluster::start(&subject::kontiki()?, Network::Loopback, scratch.path(), 1)?;
    let member = cluster.clients()[cluster.wait_leader()?];
    write_until(&mut Client::open(member)?, member, BACKEND_COMMITS, 20.0);
    let checkpoints = sum(member, "kontiki_checkpoints_total");
    assert!(checkpoints.is_some_and(|count| count < 4.0), "there were {checkpoints:?} checkpoints");
    Ok(())
}

/// Returns the cells of each row of the Markdown tables in `text`.
fn rows(text: &str) -> impl Iterator<Item = Vec<&str>> {
    text.lines().filter_map(|line| Some(line.strip_prefix("| ")?.split('|').map(str::trim).collect()))
}

fn code_spans(cell: &str) -> impl Iterator<Item = &str> {
    cell.split('`').skip(1).step_by(2)
}

/// Runs requests, a snapshot transfer, a promotion and a disconnection on a new cluster. Returns the families
/// that its members export. `short_log` is the flag that makes the server compact its Raft log often, and the series
/// `checkpoints` counts the times that it has saved its state.
fn run_scenario(binary: &Binary, short_log: &str, checkpoints: &str) -> Result<Families> {
    let scratch = Scratch::new("metrics")?;
    let binary = binary.clone().with_flags(&FLAGS).with_flags(&[short_log]);
    let mut cluster = Cluster::start(&binary, Network::Loopback, scratch.path(), 3)?;
    let leader = cluster.clients()[cluster.wait_leader()?];
    let mut client = Client::open(leader)?;
    count_requests(&mut client, leader)?;

    expect_ok(client.compact(2, true))?;
    write_until(&mut client, leader, "etcd_debugging_mvcc_db_compaction_last", 1.0);

    // After several checkpoints, the log no longer has its first entries, so a new member needs a snapshot.
    write_until(&mut client, leader, checkpoints, 4.0);
    let learner = cluster.add_without_waiting(None, true)?;
    cluster.promote(learner)?;
    cluster.wait_ready(learner)?;
    let address = cluster.clients()[learner];
    for (member, series) in [
        (leader, "etcd_network_snapshot_send_success"),
        (address, "etcd_network_snapshot_receive_success"),
        (address, "etcd_snap_db_fsync_duration_seconds_count"),
        (address, r#"etcd_server_apply_duration_seconds_count{op="Put",success="true""#),
    ] {
        write_until(&mut client, member, series, 1.0);
    }
    expect_sum(address, "etcd_network_snapshot_receive_inflights_total", 0.0);
    expect_sum(address, "etcd_server_snapshot_apply_in_progress_total", 0.0);
    expect_sum(leader, "etcd_network_snapshot_send_inflights_total", 0.0);
    expect_sum(leader, "etcd_server_learner_promote_successes", 1.0);
    expect_sum(leader, "etcd_network_known_peers", 4.0);
    expect_sum(leader, "etcd_network_active_peers", 3.0);

    let mut families = Families::new();
    add_families(&http_get(address, "/metrics")?, &mut families);
    cluster.kill(learner)?;
    expect_sum(leader, "etcd_network_active_peers", 2.0);
    write_until(&mut client, leader, "etcd_network_peer_round_trip_time_seconds_count", 1.0);
    add_families(&http_get(leader, "/metrics")?, &mut families);
    Ok(families)
}

/// Sends requests of several types to `member`, and checks that each is counted under its labels.
fn count_requests(client: &mut Client, member: SocketAddr) -> Result<()> {
    const PUTS: u32 = 30;
    for _ in 0..PUTS {
        expect_ok(client.put(b"key", b"value"))?;
    }
    expect_ok(client.range(&get("key")))?;
    let future = client.range(&pb::RangeRequest { revision: i64::from(PUTS) + 100, ..get("key") })?;
    expect_ok(client.txn(&txn([], [op(get("key"))], [])))?;
    expect_ok(client.txn(&txn([], [op(put("key", "value"))], [])))?;
    expect_ok(client.delete(&del("key")))?;
    let unknown_lease: Result<pb::PutResponse, _> =
        client.call("/etcdserverpb.KV/Put", &pb::PutRequest { lease: 1, ..put("key", "value") })?;
    let unknown_member: Result<pb::MemberPromoteResponse, _> =
        client.call("/etcdserverpb.Cluster/MemberPromote", &pb::MemberPromoteRequest { id: 1 })?;
    assert!(
        future.is_err() && unknown_lease.is_err() && unknown_member.is_err(),
        "an invalid request succeeded"
    );
    for (series, count) in [
        (r#"request_duration_seconds_count{success="true",type="Put"}"#, PUTS + 1),
        (r#"request_duration_seconds_count{success="true",type="Txn"}"#, 1),
        (r#"request_duration_seconds_count{success="true",type="ReadonlyTxn"}"#, 1),
        (r#"request_duration_seconds_count{success="true",type="DeleteRange"}"#, 1),
        (r#"request_duration_seconds_count{success="true",type="Range"}"#, 1),
        (r#"request_duration_seconds_count{success="false",type="Range"}"#, 1),
        (r#"range_duration_seconds_count{success="true"}"#, 1),
        (r#"range_duration_seconds_count{success="false"}"#, 1),
        (r#"apply_duration_seconds_count{op="Put",success="true",version="v3"}"#, PUTS),
        (r#"apply_duration_seconds_count{op="Put",success="false",version="v3"}"#, 1),
        (r#"apply_duration_seconds_count{op="Txn",success="true",version="v3"}"#, 1),
        ("learner_promote_failures", 1),
    ] {
        expect_sum(member, &format!("etcd_server_{series}"), count.into());
    }
    http_get(member, "/readyz")?;
    Ok(())
}

/// Returns the sum of the series of `member` that start with `prefix`, or `None` if there are none.
fn sum(member: SocketAddr, prefix: &str) -> Option<f64> {
    let text = http_get(member, "/metrics").ok()?;
    let lines = text.lines().filter(|line| line.starts_with(prefix));
    lines.filter_map(|line| line.rsplit_once(' ')?.1.parse::<f64>().ok()).reduce(|a, b| a + b)
}

/// Waits until the series that start with `prefix` add up to `expected`.
#[track_caller]
fn expect_sum(member: SocketAddr, prefix: &str, expected: f64) {
    let waited = wait_until(HANG_TIMEOUT, || sum(member, prefix) == Some(expected));
    assert!(waited.is_some(), "{prefix} is {:?} instead of {expected}", sum(member, prefix));
}

/// Writes with `client` until the series of `member` that start with `prefix` add up to at least `min`.
#[track_caller]
fn write_until(client: &mut Client, member: SocketAddr, prefix: &str, min: f64) {
    let waited = wait_until(HANG_TIMEOUT, || {
        (0..10).all(|_| expect_ok(client.put(b"key", b"value")).is_ok()) && sum(member, prefix) >= Some(min)
    });
    assert!(waited.is_some(), "{prefix} is {:?}, which is below {min}", sum(member, prefix));
}

/// Adds the families in `text`, which is in the Prometheus text format, to `families`.
fn add_families(text: &str, families: &mut Families) {
    for block in text.split("\n# TYPE ").skip(1) {
        let mut lines = block.lines();
        let Some((name, kind)) = lines.next().and_then(|line| line.split_once(' ')) else { continue };
        let family = families.entry(name.to_owned()).or_default();
        kind.clone_into(&mut family.kind);
        for line in lines.filter(|line| line.starts_with(name)) {
            let Some((_, labels)) = line.split_once('{') else { continue };
            let mut parts = labels.split('"');
            while let (Some(label), Some(value)) = (parts.next(), parts.next()) {
                match label.trim_matches([',', '=']) {
                    "le" => family.bounds.insert(value.to_owned()),
                    label => family.labels.insert(label.to_owned()),
                };
            }
        }
    }
}
