//! Checks that waiting for a lock needs no file descriptor, and that waiters that give up leave no key.

use std::collections::HashMap;

use kontiki_tests::harness::client::Client;
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use kontiki_tests::harness::requests::range;
use kontiki_tests::harness::server::{Binary, Server};
use kontiki_tests::harness::wire::StreamId;

use super::resource_limits::via_shell;
use super::{CheckResult, Failure, HANG_TIMEOUT, ensure, expect_ok, wait_until};

/// The limit on the member's open files.
const FILES_MAX: usize = 1024;
/// The number of calls that are started before the check waits for their effect.
const BATCH_LEN: usize = 100;
/// The number of served waiters between two progress reports.
const PROGRESS_INTERVAL: usize = 1000;
/// The TTL of all leases. It is long enough that no key disappears because its lease has expired.
const TTL_SECONDS: i64 = 3600;
const LOCK: &str = "/v3lockpb.Lock/Lock";

/// Serves `count` waiters of one connection in order, and then cancels as many by closing their connection.
pub fn run(binary: &Binary, count: u64) -> CheckResult {
    let binary = via_shell(binary, format!("ulimit -n {FILES_MAX} && exec \"$0\" \"$@\""));
    let server = Server::start(&binary, &[])?;
    let mut control = Client::open(server.client())?;
    let leases: Vec<i64> = (1..=count as i64).collect();
    let holder = count as i64 + 1;
    for batch in leases.chunks(BATCH_LEN).chain([&[holder][..]]) {
        grant(&mut control, batch)?;
    }

    let held: LockResponse = expect_ok(control.call(LOCK, &lock_request(holder)))?;
    let mut waiters = Client::open(server.client())?;
    let streams = enqueue(&mut waiters, &mut control, &leases)?;
    let descriptors = std::fs::read_dir(format!("/proc/{}/fd", server.id()))?.count();
    let mut queue = expect_ok(control.range(&range("lock/", "lock0")))?.kvs;
    queue.sort_by_key(|kv| kv.create_revision);
    let mut released_at = unlock(&mut control, held)?;
    for (position, kv) in queue.iter().enumerate().skip(1) {
        let held: LockResponse = expect_ok(waiters.finish(streams[&kv.lease]))?;
        let acquired_at = held.header.as_ref().map_or(0, |header| header.revision);
        assert!(
            held.key == kv.key && acquired_at == released_at,
            "waiter {position} got {held:?}, but its turn came at revision {released_at}"
        );
        released_at = unlock(&mut control, held)?;
        if position % PROGRESS_INTERVAL == 0 {
            eprintln!("served {position} of {count} waiters");
        }
    }

    let _: LockResponse = expect_ok(control.call(LOCK, &lock_request(holder)))?;
    enqueue(&mut waiters, &mut control, &leases)?;
    drop(waiters);
    wait_for_keys(&mut control, 1)?;
    Ok(format!(
        "{count} waiters were served in order with {descriptors} of {FILES_MAX} descriptors in use, and \
         {count} cancelled waiters left no key"
    ))
}

fn grant(client: &mut Client, leases: &[i64]) -> Result<()> {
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

/// Queues one waiter per lease behind the holder, and returns the stream of each lease.
fn enqueue(waiters: &mut Client, control: &mut Client, leases: &[i64]) -> Result<HashMap<i64, StreamId>> {
    let mut streams = HashMap::new();
    for batch in leases.chunks(BATCH_LEN) {
        for &lease in batch {
            streams.insert(lease, waiters.start(LOCK, &lock_request(lease))?);
        }
        wait_for_keys(control, streams.len() as i64 + 1)?;
    }
    Ok(streams)
}

/// Waits until the lock has `expected` keys, including that of its holder.
fn wait_for_keys(client: &mut Client, expected: i64) -> Result<()> {
    let request = pb::RangeRequest { count_only: true, ..range("lock/", "lock0") };
    let mut found = None;
    let waited = wait_until(HANG_TIMEOUT, || {
        found = expect_ok(client.range(&request)).ok().map(|response| response.count);
        found == Some(expected)
    });
    assert!(waited.is_some(), "the lock has {found:?} keys instead of {expected}");
    Ok(())
}
