//! Checks that waiting for a lock needs no file descriptor, and that waiters that give up leave no key.

use std::collections::HashMap;
use std::io;

use anyhow::Result;

use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use kontiki_tests::harness::requests::range;
use kontiki_tests::harness::server::Server;
use kontiki_tests::harness::wait::{HANG_TIMEOUT, wait_until};
use kontiki_tests::harness::wire::StreamId;

use crate::restrictions::with_ulimit;
use crate::subject;

/// The limit on the member's open files.
const FILES_MAX: usize = 1024;
/// The number of calls that are started before the test waits for their effect.
const BATCH_LEN: usize = 100;
/// The TTL of all leases. It is long enough that no key disappears because its lease has expired.
const TTL_SECONDS: i64 = 3600;
/// The lease of the first holder. The leases of the waiters are numbered from 1.
const HOLDER_LEASE: i64 = 1_000_000;
const LOCK: &str = "/v3lockpb.Lock/Lock";

/// Checks that the waiters of one connection get the lock in the order in which their keys were created.
#[test]
fn waiters_are_served_in_order_with_few_descriptors() -> Result<()> {
    let (server, mut control, held) = start_with_held_lock()?;
    let mut waiters = Client::open(server.client())?;
    let streams = enqueue(&mut waiters, &mut control)?;
    let mut queue = expect_ok(control.range(&range("lock/", "lock0")))?.kvs;
    queue.sort_by_key(|kv| kv.create_revision);
    let mut released_at = unlock(&mut control, held)?;
    for (position, kv) in queue.iter().enumerate().skip(1) {
        let held: LockResponse = expect_ok(waiters.finish(streams[&kv.lease]))?;
        let acquired_at = held.header.as_ref().map_or(0, |header| header.revision);
        assert_eq!((&held.key, acquired_at), (&kv.key, released_at), "waiter {position} is out of order");
        released_at = unlock(&mut control, held)?;
    }
    // The lock is free again.
    let _: LockResponse = expect_ok(control.call(LOCK, &lock_request(HOLDER_LEASE)))?;
    Ok(())
}

/// Checks that the keys of waiters disappear with their connection, although their leases are still valid.
#[test]
fn waiters_of_a_closed_connection_leave_no_key() -> Result<()> {
    let (server, mut control, _) = start_with_held_lock()?;
    let mut waiters = Client::open(server.client())?;
    enqueue(&mut waiters, &mut control)?;
    drop(waiters);
    assert_key_count(&mut control, 1);
    Ok(())
}

/// Starts a member with few descriptors, and returns it with a client that holds the lock.
fn start_with_held_lock() -> Result<(Server, Client, LockResponse)> {
    let server = Server::start(&with_ulimit(&subject::default()?, &format!("-n {FILES_MAX}")), &[])?;
    let mut control = Client::open(server.client())?;
    grant(&mut control, &[HOLDER_LEASE])?;
    let held = expect_ok(control.call(LOCK, &lock_request(HOLDER_LEASE)))?;
    Ok((server, control, held))
}

fn grant(client: &mut Client, leases: &[i64]) -> io::Result<()> {
    let start =
        |&id| client.start("/etcdserverpb.Lease/LeaseGrant", &pb::LeaseGrantRequest { id, ttl: TTL_SECONDS });
    let streams = leases.iter().map(start).collect::<Result<Vec<_>, _>>()?;
    streams
        .into_iter()
        .try_for_each(|stream| expect_ok(client.finish::<pb::LeaseGrantResponse>(stream)).map(drop))
}

fn lock_request(lease: i64) -> LockRequest {
    LockRequest { name: b"lock".to_vec().into(), lease }
}

/// Releases a lock and returns the revision of the release.
fn unlock(client: &mut Client, held: LockResponse) -> Result<i64> {
    let request = UnlockRequest { key: held.key };
    let response: UnlockResponse = expect_ok(client.call("/v3lockpb.Lock/Unlock", &request))?;
    Ok(response.header.map_or(0, |header| header.revision))
}

/// Queues the waiters behind the holder, each with a new lease, and returns the stream of each lease.
fn enqueue(waiters: &mut Client, control: &mut Client) -> Result<HashMap<i64, StreamId>> {
    let leases: Vec<i64> = (1..=subject::size(600, 10_000)).collect();
    let mut streams = HashMap::new();
    for batch in leases.chunks(BATCH_LEN) {
        grant(control, batch)?;
        for &lease in batch {
            streams.insert(lease, waiters.start(LOCK, &lock_request(lease))?);
        }
        assert_key_count(control, streams.len() as i64 + 1);
    }
    Ok(streams)
}

/// Waits until the lock has `expected` keys, including that of its holder.
fn assert_key_count(client: &mut Client, expected: i64) {
    let request = pb::RangeRequest { count_only: true, ..range("lock/", "lock0") };
    let mut found = None;
    let waited = wait_until(HANG_TIMEOUT, || {
        found = expect_ok(client.range(&request)).ok().map(|response| response.count);
        found == Some(expected)
    });
    assert!(waited.is_some(), "the lock has {found:?} keys instead of {expected}");
}
