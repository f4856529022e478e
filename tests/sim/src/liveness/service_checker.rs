//! Checks that the clients have writes, reads, watch events, renewals and expiry while faults are in place.
//!
//! A *disturbance* is the moment at which a fault first takes effect, or at which an operator stops a member.
//! For [`RECOVERY_TIME`] after it, anything may fail. At all other times no request may fail, and nothing may
//! take longer than [`RESPONSE_TIME`]. A member that sheds its clients may refuse streams, though, and one that is
//! cut off [may be silent](ServiceChecker::allow_silence). Watches and renewals must leave even that member.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;

use crate::call::Request;
use crate::connection::CallFailure;

/// The election timeout of the simulated members.
pub(super) const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// The time between two turns of the clients and the checkers.
pub(super) const TURN_INTERVAL: Duration = Duration::from_millis(25);

/// The time after a disturbance within which the clients must be served again.
pub const RECOVERY_TIME: Duration = ELECTION_TIMEOUT.saturating_mul(8);

/// The longest time that a request, a watch event or a renewal may take in a cluster that has recovered.
const RESPONSE_TIME: Duration = ELECTION_TIMEOUT;

/// The longest time between two renewals if a member that sheds its clients has tried to serve one in between.
const DETOUR_TIME: Duration = ELECTION_TIMEOUT.saturating_mul(4);

/// The TTL of the leases that are left to expire.
pub(super) const EXPIRING_TTL: Duration = Duration::from_secs(2);

/// The longest time until the key of such a lease is deleted. A new leader adds an election timeout to the TTL.
const EXPIRY_TIME: Duration = EXPIRING_TTL.saturating_add(ELECTION_TIMEOUT).saturating_add(RESPONSE_TIME);

/// The record of what the clients have seen.
#[derive(Debug, Default)]
pub(super) struct ServiceChecker {
    /// Whether the cluster is able to serve promptly. If not, only wrong responses are violations.
    pub is_enforced: bool,
    /// The time from which nothing may be refused, fail or be late, whatever the disturbances.
    pub flawless_from: Option<Duration>,
    /// When each node was last seen to shed its clients.
    shed_at: BTreeMap<usize, Duration>,
    disturbed_at: Duration,
    /// The longest time from a disturbance to the start of something that was lost or late.
    recovery_time: Duration,
    /// The nodes that may leave requests unanswered, and until when.
    silent_until: BTreeMap<usize, Duration>,
    /// The revisions that have become the highest acknowledged one, and when.
    acknowledged: VecDeque<(Duration, i64)>,
    /// When each node last acknowledged a write.
    written_at: BTreeMap<usize, Duration>,
    /// When each client last had its lease renewed.
    renewed_at: BTreeMap<usize, Duration>,
    /// The clients whose renewal stream has since then been on a member that sheds its clients.
    detoured: BTreeSet<usize>,
    /// The keys whose leases have yet to expire, and when they were put.
    expiring: BTreeMap<Bytes, Duration>,
    expired: BTreeSet<Bytes>,
}

impl ServiceChecker {
    /// Records a disturbance.
    pub(super) fn on_disturbed(&mut self, now: Duration) {
        self.disturbed_at = self.disturbed_at.max(now);
    }

    pub(super) fn on_shedding(&mut self, now: Duration, node: usize) {
        self.shed_at.insert(node, now);
    }

    /// Returns the time by which the cluster must have recovered from all disturbances so far.
    pub(super) fn recovered_at(&self) -> Duration {
        self.disturbed_at + RECOVERY_TIME
    }

    /// Returns the longest time that the clients had to wait for the cluster to recover.
    pub(super) fn recovery_time(&self) -> Duration {
        self.recovery_time
    }

    /// Lets `node` leave requests unanswered until `until`. A member may do that while it hears from none of the
    /// healthy voters, because it cannot know that its clients would be served elsewhere.
    pub(super) fn allow_silence(&mut self, node: usize, until: Duration) {
        self.silent_until.insert(node, until);
    }

    pub(super) fn may_be_silent(&self, at: Duration, node: usize) -> bool {
        self.silent_until.get(&node).is_some_and(|until| at <= *until)
    }

    /// Returns whether `node` may refuse a call that began at `at`, because it has shed its clients since then. The
    /// previous turn counts too, because a frontend thread learns of the end a moment after the replica.
    fn may_refuse(&self, at: Duration, node: usize) -> bool {
        self.flawless_from.is_none()
            && self.shed_at.get(&node).is_some_and(|shed| *shed + TURN_INTERVAL >= at)
    }

    pub(super) fn acknowledged_revision(&self) -> i64 {
        self.acknowledged.back().map_or(0, |(_, revision)| *revision)
    }

    /// Returns whether `node` has acknowledged a write after `time`.
    pub(super) fn has_written_since(&self, node: usize, time: Duration) -> bool {
        self.written_at.get(&node).is_some_and(|at| *at > time)
    }

    pub(super) fn on_written(&mut self, now: Duration, node: usize, revision: i64) {
        self.written_at.insert(node, now);
        if revision > self.acknowledged_revision() {
            self.acknowledged.push_back((now, revision));
        }
    }

    /// Records that `key` has been put with a lease that is left to expire.
    pub(super) fn on_attached(&mut self, now: Duration, key: Bytes) {
        if !self.expired.contains(&key) {
            self.expiring.insert(key, now);
        }
    }

    pub(super) fn on_expired(&mut self, key: Bytes) {
        self.expiring.remove(&key);
        self.expired.insert(key);
    }

    /// Records that the renewal stream of `client` is on `node`.
    pub(super) fn on_renewing(&mut self, now: Duration, client: usize, node: usize) {
        self.detoured.extend((self.shed_at.get(&node) == Some(&now)).then_some(client));
    }

    /// Records that `node` has ended the renewal stream of `client`.
    ///
    /// A member that sheds its clients or is cut off can do no more than that, and the client's balancer may choose such
    /// a member several times in a row. The time until the next renewal therefore starts again.
    pub(super) fn on_renewals_ended(&mut self, now: Duration, client: usize, node: usize) {
        if self.may_refuse(now, node) || self.may_be_silent(now, node) {
            self.renewed_at.entry(client).and_modify(|at| *at = now);
        }
    }

    pub(super) fn on_renewed(
        &mut self,
        now: Duration,
        client: usize,
        ttl_seconds: i64,
    ) -> Result<(), String> {
        self.renewed_at.insert(client, now);
        self.detoured.remove(&client);
        if ttl_seconds > 0 {
            Ok(())
        } else {
            Err(format!("a renewal response to client {client} has no TTL"))
        }
    }

    /// Checks a request that has no response yet. `node` has the current attempt, if there is one.
    pub(super) fn check_pending(
        &mut self,
        now: Duration,
        started_at: Duration,
        node: Option<usize>,
        request: &Request,
    ) -> Result<(), String> {
        if now <= started_at + RESPONSE_TIME || node.is_some_and(|node| self.may_be_silent(started_at, node))
        {
            return Ok(());
        }
        self.excuse(started_at, || {
            format!("a request was lost: {request:?} has no response from node {node:?}")
        })
    }

    /// Checks an attempt that `node` has failed. Even one that the client retries needs a reason.
    pub(super) fn check_failure(
        &mut self,
        now: Duration,
        started_at: Duration,
        node: usize,
        request: &Request,
        failure: &CallFailure,
    ) -> Result<(), String> {
        let is_shed = failure.is_refused_stream() && self.may_refuse(started_at, node);
        if is_shed || self.may_be_silent(started_at, node) {
            return Ok(());
        }
        self.excuse(started_at, || {
            format!("a request was lost: node {node} ended {request:?} with {failure:?} at {now:?}")
        })
    }

    /// Checks the watch of `client`, which has delivered all events up to `revision`.
    pub(super) fn check_watch(&mut self, now: Duration, client: usize, revision: i64) -> Result<(), String> {
        let since = now.saturating_sub(RESPONSE_TIME);
        while self.acknowledged.get(1).is_some_and(|(at, _)| *at < since) {
            self.acknowledged.pop_front();
        }
        match self.acknowledged.front() {
            Some(&(at, due)) if at < since && revision < due => self.excuse(since, || {
                format!("a stream is silent: the watch of client {client} lacks revision {due}")
            }),
            _ => Ok(()),
        }
    }

    /// Checks that leases are renewed and that they expire.
    pub(super) fn check_leases(&mut self, now: Duration) -> Result<(), String> {
        let since = now.saturating_sub(RESPONSE_TIME);
        let limit = |client| if self.detoured.contains(client) { DETOUR_TIME } else { RESPONSE_TIME };
        if let Some((&client, _)) = self.renewed_at.iter().find(|(client, at)| **at + limit(*client) < now) {
            self.excuse(since, || {
                format!("a stream is silent: the lease of client {client} is not renewed")
            })?;
        }
        let since = now.saturating_sub(EXPIRY_TIME);
        if let Some(key) = self.expiring.iter().find(|(_, at)| **at < since).map(|(key, _)| key.clone()) {
            self.excuse(since, || format!("a lease does not expire: {key:?} still exists"))?;
        }
        Ok(())
    }

    /// Accepts that something that began at `since` is lost or late, if a disturbance explains that.
    fn excuse(&mut self, since: Duration, problem: impl FnOnce() -> String) -> Result<(), String> {
        if let Some(from) = self.flawless_from.filter(|from| since >= *from) {
            return Err(format!("{}, although everything must work from {from:?} on", problem()));
        }
        if !self.is_enforced {
            return Ok(());
        }
        let after = since.saturating_sub(self.disturbed_at);
        self.recovery_time = self.recovery_time.max(after);
        if after < RECOVERY_TIME {
            return Ok(());
        }
        Err(format!("{}, {after:?} after the last disturbance", problem()))
    }
}
