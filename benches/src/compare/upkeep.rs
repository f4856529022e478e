//! What clients notice of a server's upkeep: puts at a constant rate while a checkpoint is written, a snapshot is saved, and four
//! fifths of the store are given back with the calls that operators use for it.

use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::thread;
use std::time::{Duration, Instant};

use kontiki_tests::differential::build::del_range;
use kontiki_tests::differential::http1;
use kontiki_tests::harness::client::Client;
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::remote_clients::{Away, work_elsewhere};
use kontiki_tests::harness::wire::{Conn, Request};

use super::contender::{Contender, SUBJECT};
use super::results::Results;
use super::scenario::{Options, beside, counted, fill};

/// A second; what a busy Kubernetes cluster writes.
const RATE: f64 = 2_000.0;
/// Keys begin with a hex digit; those below this one are deleted.
const KEPT_FROM: u8 = 13;

/// How long a call that operators make may take.
const UPKEEP_MAX: Duration = Duration::from_secs(600);

/// Until either server has written what the load left to do, and begun with what it does when it is left alone.
const REST: Duration = Duration::from_secs(6);
/// How often the server is asked whether it writes a checkpoint.
const LOOK_AGAIN: Duration = Duration::from_millis(200);
/// Puts between two such looks, until one is due.
const BURST: u64 = 10_000;

/// What reports call the stretches.
pub(super) const QUIET: &str = "put at 2000/s, before the upkeep";
pub(super) const CHECKPOINT: &str = "put at 2000/s, during a checkpoint";
pub(super) const SNAPSHOT: &str = "put at 2000/s, during a snapshot";
pub(super) const RECLAIM: &str = "put at 2000/s, during compaction and defragmentation";

/// One life of a store that is filled, saved, mostly deleted, and tidied up.
pub fn run_upkeep(
    contender: &Contender,
    options: &Options,
    round: usize,
    results: &mut Results,
) -> Result<(), Box<dyn Error>> {
    let running = contender.start()?;
    fill(&running, options)?;
    let (address, target, processes) = (running.server.client(), running.target(), [running.server.id()]);
    let steady = options.steady(RATE, round as u64);
    let _away = Away::from(running.server.id())?;
    thread::sleep(REST);
    wait_for_checkpoint(address)?;
    results.take(QUIET, counted(&processes, QUIET, running.prepare(steady)?)?);
    let mut during = |name: &str, what: &str, work: &(dyn Fn() -> io::Result<()> + Sync)| {
        let begun = Instant::now();
        let (measured, done) = beside(&processes, name, &target, steady, work)?;
        results.take(name, measured);
        results.note(what, "s", begun.elapsed().as_secs_f64());
        done
    };
    if contender.binary.name == SUBJECT && options.is_chosen(CHECKPOINT) {
        let mut burst = options.puts(BURST.min(options.keys));
        while !writes_checkpoint(address)? {
            burst.seed += 1;
            running.prepare(burst)?()?;
        }
        during(CHECKPOINT, "checkpoint", &|| wait_for_checkpoint(address))?;
    }
    if options.is_chosen(SNAPSHOT) {
        during(SNAPSHOT, "snapshot", &|| save(address))?;
    }
    if options.is_chosen(RECLAIM) {
        let revision = delete(address)?;
        during(RECLAIM, "compaction and defragmentation", &|| tidy(address, revision))?;
    }
    Ok(())
}

/// etcd never says so.
fn writes_checkpoint(address: SocketAddr) -> io::Result<bool> {
    Ok(http1(address, "GET", "/metrics", &[])?.body.contains("\nkontiki_checkpoint_inflight 1"))
}

fn wait_for_checkpoint(address: SocketAddr) -> io::Result<()> {
    while writes_checkpoint(address)? {
        thread::sleep(LOOK_AGAIN);
    }
    Ok(())
}

/// Takes a snapshot and keeps nothing of it: its file would be on another machine.
fn save(address: SocketAddr) -> io::Result<()> {
    work_elsewhere();
    let mut conn = Conn::open(address)?;
    conn.set_patience(UPKEEP_MAX)?;
    let stream = conn.start(&Request::grpc("/etcdserverpb.Maintenance/Snapshot", &[]))?;
    while conn.take_body(stream)?.is_some() {}
    match conn.finish(stream)?.status() {
        Some(status) if status.code == 0 => Ok(()),
        status => Err(io::Error::other(format!("snapshot: {status:?}"))),
    }
}

/// Deletes most keys, a few hundred at once; the last revision.
fn delete(address: SocketAddr) -> Result<i64, Box<dyn Error>> {
    let mut client = Client::open(address)?;
    let mut revision = 0;
    for group in 0..u32::from(KEPT_FROM) << 8 {
        let range = del_range(format!("{group:03x}"), format!("{:03x}", group + 1));
        let answer = client.delete(&range)?.map_err(|status| format!("{status:?}"))?;
        revision = answer.header.unwrap_or_default().revision;
    }
    Ok(revision)
}

/// Compacts, and waits until the room is given back.
fn tidy(address: SocketAddr, revision: i64) -> io::Result<()> {
    let mut client = Client::open(address)?;
    client.conn().set_patience(UPKEEP_MAX)?;
    let failed = |status| io::Error::other(format!("{status:?}"));
    client.compact(revision, true)?.map_err(failed)?;
    let defragment = "/etcdserverpb.Maintenance/Defragment";
    client
        .call::<_, pb::DefragmentResponse>(defragment, &pb::DefragmentRequest::default())?
        .map_err(failed)?;
    Ok(())
}
