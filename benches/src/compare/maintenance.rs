//! The `maintenance` part: how background maintenance affects the latency of puts.
//!
//! Puts are sent at a constant rate, first to an otherwise idle server, then during a checkpoint, during a
//! snapshot, and while the space of four fifths of the keys is reclaimed with Compact and Defragment.

use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::thread;
use std::time::{Duration, Instant};

use kontiki_tests::differential::http1;
use kontiki_tests::harness::client::Client;
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::remote_clients::use_idle_priority;
use kontiki_tests::harness::requests::del_range;
use kontiki_tests::harness::wire::{Conn, Request};

use super::contender::Contender;
use super::results::Results;
use super::scenario::{Options, fill, measure_during, measure_usage};

/// Puts per second. A busy Kubernetes cluster writes at about this rate.
const RATE: f64 = 2_000.0;
/// Keys whose first hexadecimal digit is less than this are deleted, which is 13 of every 16 keys.
const KEPT_FROM: u8 = 13;

/// The timeout for the Snapshot, Compact and Defragment calls.
const MAINTENANCE_TIMEOUT: Duration = Duration::from_secs(600);

/// The pause after the initial load, in which the server finishes its pending writes and starts the work that
/// it does when idle.
const SETTLE_TIME: Duration = Duration::from_secs(6);
/// How often the server's metrics are polled for the end of a checkpoint.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Puts are sent in batches of this size until a checkpoint starts.
const BURST: u64 = 10_000;

/// The names of the four phases in reports.
pub(super) const NO_MAINTENANCE: &str = "put at 2000/s, no maintenance";
pub(super) const CHECKPOINT: &str = "put at 2000/s, during a checkpoint";
pub(super) const SNAPSHOT: &str = "put at 2000/s, during a snapshot";
pub(super) const RECLAIM: &str = "put at 2000/s, during compaction and defragmentation";

/// Starts and fills a server, and runs one round of the selected phases.
pub(super) fn run_maintenance(
    contender: &Contender,
    options: &Options,
    round: usize,
    results: &mut Results,
) -> Result<(), Box<dyn Error>> {
    let running = contender.start()?;
    fill(&running, options)?;
    let (address, target, processes) = (running.server.client(), running.target(), [running.server.id()]);
    let plan = options.constant_rate_plan(RATE, round as u64);
    thread::sleep(SETTLE_TIME);
    wait_for_checkpoint(address)?;
    results.add_outcome(NO_MAINTENANCE, measure_usage(&processes, NO_MAINTENANCE, running.prepare(plan)?)?);
    let mut during = |name: &str, duration_name: &str, task: &(dyn Fn() -> io::Result<()> + Sync)| {
        let started = Instant::now();
        let (outcome, done) = measure_during(&processes, name, &target, plan, task)?;
        results.add_outcome(name, outcome);
        results.add_value(duration_name, "s", started.elapsed().as_secs_f64());
        done
    };
    if contender.is_kontiki() && options.is_selected(CHECKPOINT) {
        let mut burst = options.put_plan(BURST.min(options.keys));
        while !is_checkpoint_running(address)? {
            burst.seed += 1;
            running.prepare(burst)?()?;
        }
        during(CHECKPOINT, "checkpoint duration", &|| wait_for_checkpoint(address))?;
    }
    if options.is_selected(SNAPSHOT) {
        during(SNAPSHOT, "snapshot duration", &|| download_snapshot(address))?;
    }
    if options.is_selected(RECLAIM) {
        let revision = delete_most_keys(address)?;
        during(RECLAIM, "compaction and defragmentation duration", &|| {
            compact_and_defragment(address, revision)
        })?;
    }
    Ok(())
}

/// Returns whether a checkpoint is in progress. The result is always false for etcd, which has no such
/// metric.
fn is_checkpoint_running(address: SocketAddr) -> io::Result<bool> {
    Ok(http1(address, "GET", "/metrics", &[])?.body.contains("\nkontiki_checkpoint_inflight 1"))
}

fn wait_for_checkpoint(address: SocketAddr) -> io::Result<()> {
    while is_checkpoint_running(address)? {
        thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Downloads a snapshot and discards it, because in production the file would be written on another machine.
pub(super) fn download_snapshot(address: SocketAddr) -> io::Result<()> {
    use_idle_priority();
    let mut conn = Conn::open(address)?;
    conn.set_read_timeout(MAINTENANCE_TIMEOUT)?;
    let stream = conn.start(&Request::grpc("/etcdserverpb.Maintenance/Snapshot", &[]))?;
    while conn.take_body(stream)?.is_some() {}
    match conn.finish(stream)?.status() {
        Some(status) if status.code == 0 => Ok(()),
        status => Err(io::Error::other(format!("the Snapshot call failed: {status:?}"))),
    }
}

/// Deletes most keys, a few hundred per request, and returns the revision of the last deletion.
fn delete_most_keys(address: SocketAddr) -> Result<i64, Box<dyn Error>> {
    let mut client = Client::open(address)?;
    let mut revision = 0;
    for group in 0..u32::from(KEPT_FROM) << 8 {
        let range = del_range(format!("{group:03x}"), format!("{:03x}", group + 1));
        let response =
            client.delete(&range)?.map_err(|status| format!("the DeleteRange call failed: {status:?}"))?;
        revision = response.header.unwrap_or_default().revision;
    }
    Ok(revision)
}

/// Compacts at `revision` and defragments. Returns when the disk space has been reclaimed.
pub(super) fn compact_and_defragment(address: SocketAddr, revision: i64) -> io::Result<()> {
    let mut client = Client::open(address)?;
    client.conn().set_read_timeout(MAINTENANCE_TIMEOUT)?;
    let failed = |status| io::Error::other(format!("compaction or defragmentation failed: {status:?}"));
    client.compact(revision, true)?.map_err(failed)?;
    let defragment = "/etcdserverpb.Maintenance/Defragment";
    client
        .call::<_, pb::DefragmentResponse>(defragment, &pb::DefragmentRequest::default())?
        .map_err(failed)?;
    Ok(())
}
