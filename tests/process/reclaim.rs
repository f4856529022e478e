//! Verifies that the space freed by deletes and a compaction is reclaimed in the background.
//!
//! The test fills a server, deletes four keys out of five, and compacts while a client writes. The
//! database size must then shrink to little more than that of a new server with only the remaining keys. A
//! `Defragment` call, sent right after the compaction, must return when reclaim is done.

use std::net::SocketAddr;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kontiki_tests::harness::background::{repeat_until, run_during};
use kontiki_tests::harness::bulk::{self, LARGE_QUOTA};
use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::requests::{del, op, put};
use kontiki_tests::harness::server::{Binary, Server};

use crate::subject;

/// One key in this many is kept.
const KEEP_ONE_IN: u64 = 5;
const VALUE_LEN: usize = 256;
/// The time after which reclaim is considered to hang.
const RECLAIM_TIMEOUT: Duration = Duration::from_secs(600);
/// The maximum final size, as a percentage of the size of a new server with the same keys.
const SIZE_PERCENT_MAX: i64 = 130;
/// The delay between the concurrent puts.
const PUT_INTERVAL: Duration = Duration::from_millis(2);

#[test]
#[ignore = "writes a large store"]
fn database_shrinks_after_deletes_and_a_compaction() -> Result<()> {
    let (binary, keys) = (&subject::default()?, subject::size(200_000, 2_000_000));
    let is_kept = |number: &u64| number.is_multiple_of(KEEP_ONE_IN);
    let fresh_size = status(start_filled(binary, (0..keys).filter(is_kept))?.client())?.db_size;
    let server = start_filled(binary, 0..keys)?;
    let address = server.client();
    bulk::apply(address, (0..keys).filter(|number| !is_kept(number)).map(|number| op(del(key(number)))))?;

    let (mut client, mut count) = (Client::open(address)?, 0);
    let overwrite = || {
        count += 1;
        expect_ok(client.put(&key(count % 100 * KEEP_ONE_IN), &value(count)))?;
        Ok(())
    };
    run_during(|done| repeat_until(done, PUT_INTERVAL, overwrite), || compact_and_wait(address, fresh_size))?;
    Ok(())
}

fn start_filled(binary: &Binary, numbers: impl Iterator<Item = u64>) -> Result<Server> {
    let server = Server::start(binary, &[LARGE_QUOTA])?;
    bulk::apply(server.client(), numbers.map(|number| op(put(key(number), value(number)))))?;
    Ok(server)
}

/// Compacts at the newest revision, calls `Defragment`, and waits for both its response and the smaller size.
fn compact_and_wait(address: SocketAddr, fresh_size: i64) -> Result<()> {
    let started = Instant::now();
    let mut client = Client::open(address)?;
    let newest = status(address)?.header.map_or(0, |header| header.revision);
    expect_ok(client.compact(newest, false))?;
    client.conn().set_read_timeout(RECLAIM_TIMEOUT)?;
    let mut defragment = || {
        let reply = client.call("/etcdserverpb.Maintenance/Defragment", &pb::DefragmentRequest {});
        expect_ok::<pb::DefragmentResponse>(reply).context("Defragment failed")
    };
    let shrink = || loop {
        let size = status(address)?.db_size;
        if size * 100 <= fresh_size * SIZE_PERCENT_MAX {
            return Ok(());
        }
        ensure!(
            started.elapsed() < RECLAIM_TIMEOUT,
            "the database still has {size} bytes after {RECLAIM_TIMEOUT:?}; a new server needs {fresh_size}"
        );
        thread::sleep(Duration::from_millis(100));
    };
    run_during(|_| defragment(), shrink).map(drop)
}

fn key(number: u64) -> Vec<u8> {
    format!("reclaim/{number:010}").into_bytes()
}

fn value(number: u64) -> Vec<u8> {
    let mut value = format!("{number}.").into_bytes();
    value.resize(VALUE_LEN, b'v');
    value
}

fn status(address: SocketAddr) -> Result<pb::StatusResponse> {
    Ok(expect_ok(Client::open(address)?.status())?)
}
