//! Clients that grant, renew, abandon and revoke leases, each of which has one key.
//!
//! - A lease and its key exist until a TTL has passed since its grant or its last acknowledged renewal was sent.
//! - A lease that is no longer renewed expires, and its key is deleted.
//! - Once any client has seen the end of a lease, no member renews it, and its key does not return.
//!
//! A slow host can let a lease expire that its client wanted to keep, but cannot violate these rules.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use kontiki_tests::harness::client::{Client, Reply};
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::random::Random;
use kontiki_tests::harness::requests::{put, range};

use super::caller::Caller;
use crate::backup::PROGRESS_TIMEOUT;

const TTL: Duration = Duration::from_secs(3);
/// The number of leases that each client holds.
const LEASES: usize = 4;
/// The pause after a client has visited all of its leases.
const INTERVAL: Duration = Duration::from_millis(400);
/// The maximum number of renewals of one lease. They take several TTLs.
const RENEWALS_MAX: u64 = 40;
/// The number of the most recently ended leases that each client tries to renew.
const ENDED_RENEWALS: usize = 2;
const NOT_FOUND: i32 = 5;

/// Grants a lease.
pub(super) fn grant(client: &mut Client, ttl: Duration) -> Reply<pb::LeaseGrantResponse> {
    client.call("/etcdserverpb.Lease/LeaseGrant", &pb::LeaseGrantRequest { ttl: ttl.as_secs() as i64, id: 0 })
}

/// Renews a lease once. The TTL in the response is not positive if the lease does not exist.
pub(super) fn renew(client: &mut Client, id: i64) -> Reply<pb::LeaseKeepAliveResponse> {
    client.call("/etcdserverpb.Lease/LeaseKeepAlive", &pb::LeaseKeepAliveRequest { id })
}

/// The observations of the lease clients of all rounds.
#[derive(Debug, Default)]
pub(super) struct Leases {
    /// The IDs of the leases that are known to have ended, oldest first.
    ended: Mutex<Vec<i64>>,
    /// The number of renewals that were acknowledged more than a TTL after the grant.
    late_renewals: AtomicU64,
    expiries: AtomicU64,
    revocations: AtomicU64,
}

struct Lease {
    id: i64,
    granted: Instant,
    /// The time before which the lease must not end.
    safe_until: Instant,
    renewals_left: u64,
    /// Whether the client revokes the lease after the renewals. Otherwise it abandons the lease.
    is_to_be_revoked: bool,
}

impl Leases {
    /// Runs one client, whose keys begin with `prefix`, until `is_ending` is set and all of its leases have ended.
    pub(super) fn run_client(
        &self,
        caller: &mut Caller,
        prefix: &str,
        random: &mut Random,
        is_ending: &AtomicBool,
    ) -> Result<()> {
        let mut leases: Vec<Lease> = Vec::new();
        loop {
            if is_ending.load(Ordering::Relaxed) {
                leases.iter_mut().for_each(|lease| lease.renewals_left = 0);
                if leases.is_empty() {
                    return Ok(());
                }
            } else if leases.len() < LEASES {
                leases.extend(create(caller, prefix, random)?);
            }
            leases.iter_mut().try_for_each(|lease| self.renew_or_revoke(caller, lease))?;
            leases = self.verify_keys(caller, prefix, leases)?;
            for id in self.ended().into_iter().rev().take(ENDED_RENEWALS) {
                let ttl = caller.call(|client| renew(client, id))?.ttl;
                ensure!(ttl <= 0, "lease {id:x} was renewed for {ttl} s after it had ended");
            }
            thread::sleep(INTERVAL);
        }
    }

    /// Fails unless the clients have seen each kind of outcome, and returns a summary.
    pub(super) fn summarize(&self) -> Result<String> {
        let counts = [&self.late_renewals, &self.expiries, &self.revocations];
        let counts @ [renewals, expiries, revocations] = counts.map(|count| count.load(Ordering::Relaxed));
        let summary = format!(
            "{renewals} renewals beyond the first TTL, {expiries} expiries, {revocations} revocations"
        );
        ensure!(!counts.contains(&0), "the leases were hardly used: {summary}");
        Ok(summary)
    }

    fn renew_or_revoke(&self, caller: &mut Caller, lease: &mut Lease) -> Result<()> {
        let (id, sent) = (lease.id, Instant::now());
        if lease.renewals_left > 0 {
            lease.renewals_left -= 1;
            if caller.call(|client| renew(client, id))?.ttl > 0 {
                lease.safe_until = sent + TTL;
                self.late_renewals.fetch_add(u64::from(sent > lease.granted + TTL), Ordering::Relaxed);
            } else {
                lease.verify_end("a renewal has failed")?;
                lease.renewals_left = 0;
            }
        } else if lease.is_to_be_revoked {
            lease.safe_until = lease.safe_until.min(sent);
            let request = pb::LeaseRevokeRequest { id };
            match caller.attempt(|client| client.call("/etcdserverpb.Lease/LeaseRevoke", &request))? {
                Some(Ok(pb::LeaseRevokeResponse { .. })) => {
                    self.revocations.fetch_add(1, Ordering::Relaxed);
                    self.record_end(id);
                }
                Some(Err(status)) if status.code != NOT_FOUND => bail!("cannot revoke {id:x}: {status:?}"),
                _ => {}
            }
        }
        Ok(())
    }

    /// Reads the keys of `leases`, and returns the leases that still have theirs.
    fn verify_keys(&self, caller: &mut Caller, prefix: &str, leases: Vec<Lease>) -> Result<Vec<Lease>> {
        let (ended, sent) = (self.ended(), Instant::now());
        let keys =
            caller.call(|client| client.range(&range(format!("{prefix}/"), format!("{prefix}0"))))?.kvs;
        let survivor = keys.iter().find(|kv| ended.contains(&kv.lease));
        ensure!(survivor.is_none(), "a key has outlived its lease: {survivor:?}");
        let (live, gone): (Vec<_>, Vec<_>) =
            leases.into_iter().partition(|lease| keys.iter().any(|kv| kv.lease == lease.id));
        for lease in gone {
            lease.verify_end("its key is missing")?;
            self.expiries.fetch_add(u64::from(!lease.is_to_be_revoked), Ordering::Relaxed);
            self.record_end(lease.id);
        }
        // Each new leader grants a whole TTL again, so there is no tight bound.
        let overdue = live.iter().find(|lease| sent > lease.safe_until + PROGRESS_TIMEOUT);
        overdue.map_or(Ok(()), |lease| bail!("lease {:x} is not renewed, but does not expire", lease.id))?;
        Ok(live)
    }

    fn ended(&self) -> Vec<i64> {
        self.ended.lock().expect("the lock should not be poisoned").clone()
    }

    fn record_end(&self, id: i64) {
        let mut ended = self.ended.lock().expect("the lock should not be poisoned");
        if !ended.contains(&id) {
            ended.push(id);
        }
    }
}

impl Lease {
    /// Fails if the lease, which a response has just shown to have ended, should still exist.
    fn verify_end(&self, evidence: &str) -> Result<()> {
        let left = self.safe_until.saturating_duration_since(Instant::now());
        ensure!(left.is_zero(), "lease {:x} has ended at least {left:?} early: {evidence}", self.id);
        Ok(())
    }
}

/// Grants a lease and attaches a key. Returns `None` if the outcome is unknown, or the lease has expired in between.
fn create(caller: &mut Caller, prefix: &str, random: &mut Random) -> Result<Option<Lease>> {
    let granted = Instant::now();
    // The server chooses the ID, so that a repeated grant cannot bring back a lease that has ended.
    let id = caller.call(|client| grant(client, TTL))?.id;
    let (renewals_left, is_to_be_revoked) = (random.below(RENEWALS_MAX), random.percent(50));
    let lease = Lease { id, granted, safe_until: granted + TTL, renewals_left, is_to_be_revoked };
    let request = pb::PutRequest { lease: id, ..put(format!("{prefix}/{id:x}"), "") };
    match caller.attempt(|client| client.call("/etcdserverpb.KV/Put", &request))? {
        Some(Ok(pb::PutResponse { .. })) => Ok(Some(lease)),
        Some(Err(status)) if status.code == NOT_FOUND => lease.verify_end("a put has failed").map(|()| None),
        Some(Err(status)) => bail!("cannot attach a key to lease {id:x}: {status:?}"),
        None => Ok(None),
    }
}
