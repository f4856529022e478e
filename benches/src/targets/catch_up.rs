//! Measures what it costs to bring a member up to date: the snapshots, the bytes on the link, and the memory
//! that the Raft log takes.
//!
//! etcd runs with the same flags and load, and its figures are printed too. A proxy on loopback limits all that the returning
//! member receives, whichever side has opened the connection, so the limit is the same for both servers.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kontiki_tests::harness::client::{Client, expect_ok, http_get};
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::memory::anonymous_bytes;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::relay::Downlink;
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::server::Binary;
use load::{LoadMode, Method, Plan, Workload};

use super::side_by_side::{measure_both, plan, run_load};
use super::{RunRow, run_rows};
use crate::options::Common;
use crate::report::Report;

/// The index of the member that is stopped and returns.
const RETURNING: usize = 2;
/// The size of the values in a store that is sent as a snapshot.
const VALUE_BYTES: u64 = 20 << 10;
/// The time between two compactions under steady writes.
const COMPACTION_INTERVAL: Duration = Duration::from_secs(5);
/// The time between two looks at the members. A member has caught up when it has applied what the leader had
/// committed at the previous one.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// The time after which a member is considered never to catch up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(150);
/// The time after which filling a store is considered to hang.
const FILL_TIMEOUT: Duration = Duration::from_secs(900);

/// The cost of bringing a returning member up to date.
#[derive(Debug)]
struct Return {
    /// The snapshots that the leader has sent completely.
    snapshots: u64,
    /// The bytes that the member has received, divided by the size of the values in the store.
    bytes_ratio: f64,
    /// The most anonymous memory that the leader had, in megabytes.
    leader_memory_mb: u64,
}

/// Measures the selected rows.
pub(crate) fn run(common: &Common, report: &mut Report) -> Result<()> {
    let rows: [(_, RunRow<'_>); 3] = [
        ("under-writes", &|report| under_writes(common, report)),
        ("slow-link", &|report| slow_link(common, report)),
        ("log-memory", &|report| log_memory(common, report)),
    ];
    run_rows(&rows, &common.selection, report)
}

/// Returns a member to a store of 1 GB over a link of 60 MB/s, under 24 MB/s of writes.
fn under_writes(common: &Common, report: &mut Report) -> Result<()> {
    let [keys, link_rate, puts_per_second] =
        [50_000, 60_000_000, 1_200].map(|full| full * common.size_percent() / 100);
    let flags = ["--election-timeout=5000", "--quota-backend-bytes=8589934592"];
    let (figures, _) = measure_both(common, &flags, report, |binary| {
        return_member(binary, keys, link_rate, puts_per_second)
    })?;
    report.at_most("snapshots", figures.snapshots, 1);
    report.at_most("the leader's anonymous memory in MB", figures.leader_memory_mb, 150);
    Ok(())
}

/// Returns a member to an idle store of 24 MiB over a link of 16 Mbit/s.
fn slow_link(common: &Common, report: &mut Report) -> Result<()> {
    let [keys, link_rate] =
        [(24 << 20) / VALUE_BYTES, 2_000_000].map(|full| full * common.size_percent() / 100);
    let flags = ["--snapshot-count=10", "--snapshot-catchup-entries=5"];
    let (figures, _) =
        measure_both(common, &flags, report, |binary| return_member(binary, keys, link_rate, 0))?;
    report.at_most("bytes sent, against the size of the values", figures.bytes_ratio, 1.1);
    Ok(())
}

/// Compares the memory of the members of a cluster with that of a single member, after 350,000 small puts.
fn log_memory(common: &Common, report: &mut Report) -> Result<()> {
    let largest_member = |binary: &Binary, members: usize| -> Result<f64> {
        let scratch = Scratch::new("log-memory")?;
        let mut cluster = Cluster::start(binary, Network::Loopback, scratch.path(), members)?;
        let workload = Workload { method: Method::Put, prefix: "bench/", keys: 1024, value_len: 400 };
        let puts = plan(workload, LoadMode::ClosedLoop { streams: 64 }, FILL_TIMEOUT);
        let puts = Plan { connections: 8, requests: Some(3_500 * common.size_percent()), ..puts };
        run_load(cluster.clients()[cluster.wait_leader()?], &puts)?;
        let sizes =
            (0..members).map(|index| memory_bytes(&mut cluster, index)).collect::<Result<Vec<_>>>()?;
        Ok(sizes.into_iter().max().unwrap_or(0) as f64 / 1e6)
    };
    let (ratio, _) = measure_both(common, &["--election-timeout=5000"], report, |binary| {
        let (single, member) = (largest_member(binary, 1)?, largest_member(binary, 3)?);
        println!(
            "    single member: {single:.0} MB; largest of three: {member:.0} MB ({:.2} times)",
            member / single
        );
        Ok(member / single)
    })?;
    report.at_most("a cluster member's anonymous memory, against a single member's", ratio, 1.5);
    Ok(())
}

/// Stops a member, writes `keys` values, and starts the member again behind a link of `link_rate` bytes per
/// second. The leader takes `puts_per_second` more values until the member has caught up.
fn return_member(binary: &Binary, keys: u64, link_rate: u64, puts_per_second: u64) -> Result<Return> {
    let (scratch, link) = (Scratch::new("catch-up")?, Downlink::default());
    let mut cluster = Cluster::start(binary, Network::Limited(RETURNING, link.clone()), scratch.path(), 3)?;
    cluster.stop(RETURNING)?;
    let leader = cluster.wait_leader()?;
    let address = cluster.clients()[leader];
    let workload = Workload { method: Method::Put, prefix: "bench/", keys, value_len: VALUE_BYTES as usize };
    let fill = plan(workload, LoadMode::ClosedLoop { streams: 32 }, FILL_TIMEOUT);
    run_load(address, &Plan { requests: Some(keys), ..fill })?;
    if puts_per_second == 0 {
        // A small store fits into the log. An idle member shortens that with a checkpoint after five seconds.
        thread::sleep(Duration::from_secs(7));
    }

    link.limit(link_rate);
    cluster.launch(RETURNING)?;
    let (started, is_done) = (Instant::now(), AtomicBool::new(false));
    let (waited, written) = thread::scope(|scope| {
        let writer = scope.spawn(|| write_steadily(address, workload, puts_per_second, &is_done));
        let waited = wait_until_caught_up(&mut cluster, leader).map(|memory| (memory, started.elapsed()));
        is_done.store(true, Ordering::Relaxed);
        (waited, writer.join().expect("the writer does not panic"))
    });
    let (snapshots, write_rate) =
        (snapshots_sent(address)?, written? as f64 / started.elapsed().as_secs_f64());
    let (memory, took) = waited.with_context(|| format!("after {snapshots} snapshots"))?;
    let (bytes_ratio, leader_memory_mb) =
        (link.bytes() as f64 / (keys * VALUE_BYTES) as f64, memory / 1_000_000);
    println!(
        "    caught up after {took:.1?} under {:.1} MB/s of writes; snapshots: {snapshots}; \
         received {:.1} MB ({bytes_ratio:.2} times the store); \
         the leader's anonymous memory: {leader_memory_mb} MB",
        write_rate / 1e6,
        link.bytes() as f64 / 1e6,
    );
    Ok(Return { snapshots, bytes_ratio, leader_memory_mb })
}

/// Overwrites values and compacts the history until `is_done` is set. Returns the bytes written.
fn write_steadily(
    address: SocketAddr,
    workload: Workload,
    puts_per_second: u64,
    is_done: &AtomicBool,
) -> Result<u64> {
    let puts = plan(workload, LoadMode::OpenLoop { rate: puts_per_second as f64 }, COMPACTION_INTERVAL);
    let (mut client, mut written) = (Client::open(address)?, 0);
    while puts_per_second > 0 && !is_done.load(Ordering::Relaxed) {
        let revision = expect_ok(client.status())?.header.map_or(0, |header| header.revision);
        written += load::run(&address.into(), &Plan { seed: written + 1, ..puts })?.operations;
        // The server rejects this if a round has written nothing, which the rate of writes then shows.
        let _ = client.compact(revision, false)?;
    }
    Ok(written * VALUE_BYTES)
}

/// Waits until the returning member has caught up, and returns the most anonymous memory that `leader` had.
fn wait_until_caught_up(cluster: &mut Cluster, leader: usize) -> Result<u64> {
    let (started, mut memory) = (Instant::now(), 0);
    loop {
        let committed = cluster.status(leader).map_or(u64::MAX, |status| status.raft_index);
        thread::sleep(SAMPLE_INTERVAL);
        memory = memory.max(memory_bytes(cluster, leader)?);
        if cluster.status(RETURNING).is_some_and(|status| status.raft_applied_index >= committed) {
            return Ok(memory);
        }
        ensure!(
            started.elapsed() < CATCH_UP_TIMEOUT,
            "the member did not catch up within {CATCH_UP_TIMEOUT:?}"
        );
    }
}

fn memory_bytes(cluster: &mut Cluster, index: usize) -> Result<u64> {
    Ok(anonymous_bytes(cluster.members()[index].process().context("the member has no process")?.id())?)
}

fn snapshots_sent(address: SocketAddr) -> Result<u64> {
    let metrics = http_get(address, "/metrics")?;
    let lines = metrics.lines().filter(|line| line.starts_with("etcd_network_snapshot_send_success{"));
    Ok(lines.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).sum())
}
