//! Prepares a server whose disk reads are stalled, and in whose memory a few keys are resident.
//!
//! A server with many keys is restarted with `--kontiki-stall-reads`, which delays every read of cold data.
//! Requests for the resident keys need no such read, so they should be unaffected.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use crate::harness::bulk;
use crate::harness::client::Client;
use crate::harness::proto::etcdserverpb as pb;
use crate::harness::requests::{get, op, put};
use crate::harness::server::{Binary, Server};

const KEYS: u64 = 100_000;
const VALUE_LEN: usize = 100;
/// The number of keys, at the start of the key space, that are loaded into memory.
const RESIDENT_KEYS: u64 = 50;
/// Delays each cold read by five seconds.
const STALL_FLAG: &str = "--kontiki-stall-reads=5s";
/// Makes checkpoints frequent enough to occur while reads are stalled.
const CHECKPOINT_FLAG: &str = "--kontiki-checkpoint-entries=400";
/// The size of a value for the resident keys, in bytes, with which the WAL soon needs new space.
pub const PUT_LEN: usize = 32 << 10;
/// The number of cold reads to keep in flight.
pub const COLD_READS: u64 = 24;
/// The timeout for loading the resident keys. One key may need several cold reads in sequence: index pages,
/// the table of its history chunk, and the record.
const WARM_UP_TIMEOUT: Duration = Duration::from_secs(60);
const RANGE: &str = "/etcdserverpb.KV/Range";
const PUT: &str = "/etcdserverpb.KV/Put";

/// Starts the server, which must be a Kontiki with the test-only flags, and loads the resident keys.
///
/// # Errors
///
/// Fails if the server does not start, or if the keys cannot be written or loaded.
pub fn start(binary: &Binary) -> Result<Server> {
    let server = Server::start(binary, &[])?;
    bulk::apply(server.client(), (0..KEYS).map(|number| op(put(key(number), [b'v'; VALUE_LEN]))))?;
    let (_, site) = server.terminate()?;
    let server =
        Server::start_at(binary, site, &[STALL_FLAG, CHECKPOINT_FLAG]).map_err(|(error, _)| error)?;
    warm_up(server.client())?;
    Ok(server)
}

/// Returns a key that is in memory. Consecutive numbers cycle through all such keys.
pub fn resident_key(number: u64) -> Vec<u8> {
    key(number % RESIDENT_KEYS)
}

/// Returns a key that has not been read since the restart, and a different one for each `number`.
pub fn cold_key(number: u64) -> Vec<u8> {
    // The stride of 1009 keeps the keys far from each other and from the resident keys.
    key((number + 1) * 1009 % (KEYS - RESIDENT_KEYS) + RESIDENT_KEYS)
}

fn key(number: u64) -> Vec<u8> {
    format!("stall/{number:08}").into_bytes()
}

/// Reads and writes the resident keys until all requests succeed. Everything they need is then in memory.
fn warm_up(address: SocketAddr) -> Result<()> {
    let deadline = Instant::now() + WARM_UP_TIMEOUT;
    // A slow response causes a read timeout, but the next attempt finds more data in memory.
    while !touch_resident_keys(address)? {
        ensure!(Instant::now() < deadline, "the keys were not loaded within {WARM_UP_TIMEOUT:?}");
    }
    Ok(())
}

/// Reads all resident keys concurrently and then writes them. Returns whether every request succeeded.
fn touch_resident_keys(address: SocketAddr) -> Result<bool> {
    let mut client = Client::open(address)?;
    let mut all = true;
    let sent: Vec<_> =
        (0..RESIDENT_KEYS).map(|number| client.start(RANGE, &get(key(number)))).collect::<Result<_, _>>()?;
    for stream in sent {
        all &= client.finish::<pb::RangeResponse>(stream).is_ok_and(|response| response.is_ok());
    }
    let mut client = Client::open(address)?;
    let sent: Vec<_> = (0..RESIDENT_KEYS)
        .map(|number| client.start(PUT, &put(key(number), "resident")))
        .collect::<Result<_, _>>()?;
    for stream in sent {
        all &= client.finish::<pb::PutResponse>(stream).is_ok_and(|response| response.is_ok());
    }
    Ok(all)
}
