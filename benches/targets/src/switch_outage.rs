//! Measures how long writes pause when a cluster of three is switched from etcd, for both procedures of
//! `docs/guides/migrate-from-etcd.md`. For comparison, it also measures one restart of etcd on the same
//! store.
//!
//! Clients that know all endpoints write all the time, and the pause is the longest time in which none of
//! them had a write acknowledged. The members share one host, so imports that run together compete for its
//! disk and processors. These figures have no target.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kontiki_tests::harness::background::on_threads;
use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::random::Random;
use kontiki_tests::harness::requests::{op, put, txn};
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::server::{Binary, Process};
use kontiki_tests::harness::wait::wait_until;
use rustix::process::Signal;

use crate::write_gap::longest_gap;

/// The log message of a switched member that has no quorum of switched members yet.
const WAITING: &str = "waiting for more members to be switched";
/// The length of a stored value, which is typical of a Kubernetes object.
const VALUE_BYTES: usize = 2048;
/// The number of puts in each transaction that fills the store.
const BATCH_KEYS: u64 = 8;
/// The number of clients that fill the store.
const FILL_CLIENTS: u64 = 8;
/// The time after which a client gives up a write and sends another. A member that has lost its leader holds
/// a write for several seconds, which would lengthen the measured pause.
const WRITE_TIMEOUT: Duration = Duration::from_millis(500);
/// The time after which a step is considered to hang. It allows for the import of a large store.
const STEP_TIMEOUT: Duration = Duration::from_secs(900);

/// Switches one cluster with each procedure, after filling etcd's database to at least `size_mib` MiB.
pub(crate) fn run(binary: &Binary, size_mib: u64) -> Result<()> {
    // The snapshot count is kubeadm's. It limits the part of the WAL that a restart and an import read.
    let flags =
        [format!("--quota-backend-bytes={}", (2048 + 2 * size_mib) << 20), "--snapshot-count=10000".into()];
    let [subject, etcd] = [binary.clone(), Binary::etcd()?]
        .map(|binary| Binary { flags: [&binary.flags[..], &flags].concat(), ..binary });
    for (procedure, group_len) in [("the rest together", 2), ("one at a time", 1)] {
        let scratch = Scratch::new("switch-outage")?;
        let mut cluster = Cluster::start(&etcd, Network::Loopback, scratch.path(), 3)?;
        let leader = cluster.wait_leader()?;
        let size_bytes = fill(cluster.clients()[leader], size_mib << 20)?;
        println!("  {procedure}, with a database of {} MiB", size_bytes >> 20);
        // The leader goes last, so that the procedures start from the same situation.
        let order = [1, 2, 0].map(|offset| (leader + offset) % 3);
        cluster.wait_applied(
            cluster.status(leader).and_then(|status| status.header).map_or(0, |h| h.revision),
        )?;
        if group_len == 2 {
            let started = Instant::now();
            println!("    restarting etcd on member {}", order[0]);
            replace(&mut cluster, &order[..1])?;
            wait_for_write(&mut cluster, order[0])?;
            println!("  one restart of an etcd follower took {:.2?}", started.elapsed());
        }
        cluster.use_binary(subject.clone());
        let pause = longest_gap(&mut cluster, |cluster| switch(cluster, order, group_len))?;
        println!("  writes paused for {pause:.2?} with {procedure}");
    }
    Ok(())
}

/// Writes new keys until the database has `size_bytes`, and returns its actual size.
fn fill(address: SocketAddr, size_bytes: u64) -> Result<u64> {
    let size = |client: &mut Client| expect_ok(client.status()).map(|status| status.db_size as u64);
    let next_key = AtomicU64::new(0);
    let write = |seed| -> Result<()> {
        let (mut client, mut random) = (Client::open(address)?, Random::new(seed));
        while size(&mut client)? < size_bytes {
            let mut request = txn([], [], []);
            for _ in 0..BATCH_KEYS {
                let key = format!("/registry/objects/{:012}", next_key.fetch_add(1, Ordering::Relaxed));
                let value: Vec<u8> = (0..VALUE_BYTES / 8).flat_map(|_| random.bits().to_le_bytes()).collect();
                request.success.push(op(put(key, value)));
            }
            // A write may time out while the disk is busy. Only the resulting size matters.
            if let Err(status) = client.txn(&request)? {
                ensure!(status.code == 14, "filling the store failed: {status:?}");
            }
        }
        Ok(())
    };
    on_threads(FILL_CLIENTS, write)?;
    Ok(size(&mut Client::open(address)?)?)
}

/// Switches the first member of `order` as a trial, and then the others in groups of `group_len`.
fn switch(cluster: &mut Cluster, order: [usize; 3], group_len: usize) -> Result<()> {
    let started = Instant::now();
    println!("    switching member {} as a trial", order[0]);
    replace(cluster, &order[..1])?;
    ensure!(
        process(cluster, order[0]).wait_for_line(WAITING, STEP_TIMEOUT),
        "the first member does not wait for a quorum: {:?}",
        cluster.members()[order[0]].log()
    );
    println!("    the trial member was waiting after {:.2?}", started.elapsed());
    // The trial member must have missed some writes, as it does in a cluster that is in use.
    wait_for_write(cluster, order[2])?;
    for group in order[1..].chunks(group_len) {
        let started = Instant::now();
        println!("    switching members {group:?}");
        replace(cluster, group)?;
        group.iter().chain(&order[..1]).try_for_each(|&index| wait_for_write(cluster, index))?;
        println!("    all switched members accepted writes after {:.2?}", started.elapsed());
    }
    Ok(())
}

fn process(cluster: &mut Cluster, index: usize) -> &mut Process {
    cluster.members()[index].process().expect("every member has been launched")
}

/// Sends SIGTERM to the members `indexes`, and launches each again as soon as it has exited.
fn replace(cluster: &mut Cluster, indexes: &[usize]) -> Result<()> {
    let (started, mut stopping) = (Instant::now(), indexes.to_vec());
    indexes.iter().try_for_each(|&index| process(cluster, index).signal(Signal::TERM))?;
    while !stopping.is_empty() {
        let mut exited = None;
        wait_until(STEP_TIMEOUT, || {
            exited = stopping.iter().position(|&index| !process(cluster, index).is_running());
            exited.is_some()
        });
        let exited = exited.context("etcd did not exit after SIGTERM")?;
        let index = stopping.remove(exited);
        println!("    etcd exited on member {index} after {:.2?}", started.elapsed());
        cluster.launch(index)?;
    }
    Ok(())
}

fn wait_for_write(cluster: &mut Cluster, index: usize) -> Result<()> {
    let (address, mut has_written) = (cluster.clients()[index], false);
    wait_until(STEP_TIMEOUT, || {
        has_written = try_write(address).is_ok();
        has_written || !process(cluster, index).is_running()
    });
    ensure!(has_written, "member {index} accepts no write: {:?}", cluster.members()[index].log());
    Ok(())
}

fn try_write(address: SocketAddr) -> std::io::Result<()> {
    let mut client = Client::open(address)?;
    client.conn().set_read_timeout(WRITE_TIMEOUT)?;
    expect_ok(client.put(b"/probe", b"")).map(drop)
}
