//! Forwards lease renewals and TTL queries to the leader, and serves the forwarded requests there.
//!
//! Lease requests are idempotent, so a request without a response is simply repeated, and it is sent to a new
//! leader at once. On the leader, a peer's request may have to wait just like a local client's. It then waits
//! as an internal call of the replica.
//!
//! A leader reports that a lease does not exist only after a read index round has confirmed that it is still
//! the leader. Otherwise a partitioned leader could deny a lease that its successor has granted. (etcd 3.6
//! does not check this, and its client then considers the lease lost.)

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use raft::{MemberId, Raft};

use super::authority::{Confirmation, Unconfirmed};
use super::expiry::LeaseExpiry;
use crate::error::ApiError;
use crate::lease::lessor::{Renewal, RenewalBlocker};
use crate::replica::event::EventQueue;
use crate::replica::message::{LeaseBody, LeaseTimes, Outbox};
use crate::replica::shared::SharedState;
use crate::replica::{Caller, Config, Event, InternalCall};
use crate::steps;
use crate::types::LeaseId;

/// Maximum number of peer requests that may wait on the leader. Further ones are dropped, and their senders
/// repeat them.
const WAITING_MAX: usize = 10_000;

/// The lease requests that this member has forwarded, and those that wait for it as the leader.
#[derive(Debug)]
pub(super) struct LeaseForwarder {
    local_id: MemberId,
    request_timeout: Duration,
    retry_interval: Duration,
    /// The local requests that wait for the leader's response, by request ID.
    forwarded: BTreeMap<u64, ForwardedRequest>,
    next_request_id: u64,
    /// The ID of the first request that [`LeaseForwarder::send_requests`] has not seen.
    first_new_id: u64,
    /// The leader that the last call of that method was given.
    leader: Option<MemberId>,
    /// The time before which none of the older requests is repeated or times out, unless the leader changes.
    quiet_until: Option<Instant>,
    /// The peer requests that cannot be served yet, by the internal call that waits on their behalf.
    waiting: BTreeMap<Caller, PeerRequest>,
    /// The sender and request ID of each entry in `waiting`, to detect repeated requests.
    waiting_ids: BTreeSet<(MemberId, u64)>,
    /// The leadership checks in flight, each with the call that waits for it and that call's lease.
    checks: BTreeMap<Caller, (Caller, LeaseId)>,
    /// The local calls that wait for the confirmation of a renewal.
    unconfirmed_calls: Unconfirmed<Caller>,
    /// The peer requests that do, with the TTLs to report.
    unconfirmed_requests: Unconfirmed<(PeerRequest, i64)>,
    next_internal_id: u64,
    /// The internal calls to resume in the next iteration.
    ready: Vec<Caller>,
}

#[derive(Debug)]
struct ForwardedRequest {
    call: Caller,
    lease: LeaseId,
    renew: bool,
    deadline: Instant,
    /// When the request was last sent to the current leader.
    sent_at: Option<Instant>,
}

/// A lease request that a peer has forwarded to this member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PeerRequest {
    pub from: MemberId,
    pub request_id: u64,
    pub lease: LeaseId,
    /// Whether to renew the lease, or only to report its TTL.
    pub renew: bool,
}

/// Instructs the replica to start a linearizable read for this caller, to confirm that the member is still
/// the leader. The outcome goes to [`LeaseForwarder::wake`] or [`LeaseForwarder::on_failed`].
#[derive(Clone, Copy, Debug)]
pub(super) struct LeadershipCheck(pub Caller);

impl LeaseForwarder {
    /// Creates an idle forwarder. Request IDs count up from `first_request_id`, which must be far from the
    /// IDs of every other process run.
    pub(super) fn new(config: &Config, first_request_id: u64) -> LeaseForwarder {
        LeaseForwarder {
            local_id: config.member,
            request_timeout: config.request_timeout,
            retry_interval: config.retry_interval(),
            forwarded: BTreeMap::new(),
            next_request_id: first_request_id,
            first_new_id: first_request_id,
            leader: None,
            quiet_until: None,
            waiting: BTreeMap::new(),
            waiting_ids: BTreeSet::new(),
            checks: BTreeMap::new(),
            unconfirmed_calls: Unconfirmed::new(),
            unconfirmed_requests: Unconfirmed::new(),
            next_internal_id: 0,
            ready: Vec::new(),
        }
    }

    /// Checks that the tables of waiting requests agree.
    pub(super) fn check_invariants(&self) {
        assert_eq!(self.waiting.len(), self.waiting_ids.len(), "each waiting request has one ID");
        assert!(self.waiting.len() <= WAITING_MAX, "{} peer requests are waiting", self.waiting.len());
        debug_assert!(
            self.forwarded.keys().next_back().is_none_or(|id| *id < self.next_request_id),
            "request ID {} would be used twice",
            self.next_request_id
        );
    }

    /// Makes `call` wait until `blocker` no longer prevents the renewal of `lease`.
    #[must_use]
    pub(super) fn wait(
        &mut self,
        now: Instant,
        lease: LeaseId,
        blocker: RenewalBlocker,
        call: Caller,
        leases: &mut LeaseExpiry,
    ) -> Option<LeadershipCheck> {
        match blocker {
            RenewalBlocker::Promotion => leases.wait_for_primary(now, call),
            RenewalBlocker::Revocation => leases.lessor_mut().wait_for_revoke(lease, call),
            RenewalBlocker::CheckpointClear => leases.lessor_mut().wait_for_checkpoint_clear(lease, call),
            RenewalBlocker::ForwardToLeader => self.forward(now, call, lease, true),
            RenewalBlocker::Confirmation(round) => {
                self.unconfirmed_calls.push(round, now + self.request_timeout, call)
            }
            RenewalBlocker::LeadershipCheck => {
                let check = self.new_internal_call();
                self.checks.insert(check, (call, lease));
                return Some(LeadershipCheck(check));
            }
        }
        None
    }

    /// Queues a request for the leader to report the TTL of `lease`, after renewing it if `renew` is set.
    ///
    /// `call` receives [`Event::Lease`] with the result, [`Event::Resume`] if this member becomes the leader
    /// and can serve the request itself, or [`Event::Failed`].
    pub(super) fn forward(&mut self, now: Instant, call: Caller, lease: LeaseId, renew: bool) {
        let request =
            ForwardedRequest { call, lease, renew, deadline: now + self.request_timeout, sent_at: None };
        self.forwarded.insert(self.next_request_id, request);
        self.next_request_id += 1;
    }

    /// Sends the forwarded requests that are new or due for a retry, and fails those that have timed out.
    ///
    /// It runs in every iteration, so it visits the older requests only if one of them may be due.
    pub(super) fn send_requests(
        &mut self,
        now: Instant,
        leader: Option<MemberId>,
        outbox: &mut Outbox,
        events: &mut EventQueue,
    ) {
        if leader != self.leader || self.quiet_until.is_some_and(|until| now >= until) {
            self.quiet_until = None;
        }
        let first_id = if self.quiet_until.is_some() { self.first_new_id } else { 0 };
        self.first_new_id = self.next_request_id;
        self.leader = leader;
        let ended = self.forwarded.extract_if(first_id.., |&request_id, request| {
            steps::count();
            if leader == Some(self.local_id) {
                events.push_back(Event::Resume { call: request.call });
                return true;
            }
            if now >= request.deadline {
                let error = if leader.is_none() { ApiError::NoLeader } else { ApiError::Timeout };
                events.push_back(Event::Failed { call: request.call, error });
                return true;
            }
            if let Some(leader) = leader
                && request.sent_at.is_none_or(|at| now >= at + self.retry_interval)
            {
                request.sent_at = Some(now);
                outbox.send_lease(
                    leader,
                    request_id,
                    LeaseBody::Request { id: request.lease, renew: request.renew },
                );
            }
            let retry_at = leader.and(request.sent_at).map(|at| at + self.retry_interval);
            self.quiet_until =
                [self.quiet_until, retry_at, Some(request.deadline)].into_iter().flatten().min();
            false
        });
        ended.for_each(drop);
    }

    /// Makes every forwarded request due to be sent to the new leader.
    pub(super) fn on_new_leader(&mut self) {
        self.forwarded.values_mut().for_each(|request| request.sent_at = None);
        self.quiet_until = None;
    }

    /// Passes the leader's response to the call that waits for it.
    pub(super) fn on_response(
        &mut self,
        request_id: u64,
        times: Option<LeaseTimes>,
        events: &mut EventQueue,
    ) {
        if let Some(ForwardedRequest { call, .. }) = self.forwarded.remove(&request_id) {
            events.push_back(Event::Lease { call, times });
        }
    }

    /// Fails every forwarded request with `error`.
    pub(super) fn fail_all(&mut self, error: ApiError, events: &mut EventQueue) {
        let forwarded = std::mem::take(&mut self.forwarded);
        events.extend(forwarded.into_values().map(|request| Event::Failed { call: request.call, error }));
    }

    /// Ends the waits of the renewals whose rounds are confirmed, lost or overdue. A peer repeats a request that gets
    /// no response.
    pub(super) fn release_confirmed(&mut self, now: Instant, shared: &mut SharedState) {
        while let Some((call, confirmation)) = self.unconfirmed_calls.poll(now, shared) {
            shared.events.push_back(match confirmation {
                Confirmation::Pending => Event::Failed { call, error: ApiError::Timeout },
                Confirmation::Confirmed | Confirmation::Lost => Event::Resume { call },
            });
        }
        while let Some(((request, ttl), confirmation)) = self.unconfirmed_requests.poll(now, shared) {
            if confirmation == Confirmation::Confirmed {
                shared.outbox.send_lease(
                    request.from,
                    request.request_id,
                    LeaseBody::Response(Some(renewed(ttl))),
                );
            }
        }
    }

    /// Responds to a peer's request, or makes it wait. A member that is not the leader ignores the request.
    #[must_use]
    pub(super) fn on_request(
        &mut self,
        now: Instant,
        request: PeerRequest,
        leases: &mut LeaseExpiry,
        raft: &mut Raft,
        outbox: &mut Outbox,
    ) -> Option<LeadershipCheck> {
        let result = if !raft.is_leader() {
            return None;
        } else if !leases.lessor().is_primary() {
            Err(RenewalBlocker::Promotion)
        } else if request.renew {
            let renewal = leases.renew(now, request.lease, Some(request.from), raft);
            if let Renewal::Unconfirmed(ttl, round) = renewal {
                if self.unconfirmed_requests.len() < WAITING_MAX {
                    self.unconfirmed_requests.push(round, now + self.request_timeout, (request, ttl));
                }
                return None;
            }
            renewal_result(renewal)
        } else {
            // The peer may have applied a grant or a revocation that this member has not applied yet.
            let times = leases.lessor().times(now, request.lease);
            let times = times.filter(|_| !leases.may_be_revoked(request.lease));
            times.map(Some).ok_or(RenewalBlocker::LeadershipCheck)
        };
        match result {
            Ok(times) => {
                outbox.send_lease(request.from, request.request_id, LeaseBody::Response(times));
                None
            }
            Err(blocker) => {
                let call = self.add_waiting(request)?;
                self.wait(now, request.lease, blocker, call, leases)
            }
        }
    }

    /// Schedules an internal call to be resumed in the next iteration.
    pub(super) fn wake(&mut self, call: Caller) {
        self.ready.push(call);
    }

    /// Handles the failure of an internal call. A peer's request is dropped, and the peer repeats it.
    pub(super) fn on_failed(&mut self, call: Caller, error: ApiError, events: &mut EventQueue) {
        self.remove_waiting(call);
        if let Some((call, _)) = self.checks.remove(&call) {
            events.push_back(if error == ApiError::LeaderChanged {
                Event::Resume { call }
            } else {
                Event::Failed { call, error }
            });
        }
    }

    /// Sends the result of an internal call to the peer on whose behalf it waited.
    pub(super) fn complete(&mut self, call: Caller, times: Option<LeaseTimes>, outbox: &mut Outbox) {
        if let Some(request) = self.remove_waiting(call) {
            outbox.send_lease(request.from, request.request_id, LeaseBody::Response(times));
        }
    }

    /// Returns whether a call waits to be resumed or a request to be sent. The next renewal of a stream is forwarded
    /// after the replica's steps of an iteration, so it needs another iteration.
    pub(super) fn has_work(&self) -> bool {
        !self.ready.is_empty() || self.first_new_id < self.next_request_id
    }

    /// Returns the internal calls that have been woken. Each must be passed to [`LeaseForwarder::resume`].
    pub(super) fn take_ready(&mut self) -> Vec<Caller> {
        std::mem::take(&mut self.ready)
    }

    /// Continues an internal call, which is either a waiting peer request or a finished leadership check.
    #[must_use]
    pub(super) fn resume(
        &mut self,
        now: Instant,
        call: Caller,
        leases: &mut LeaseExpiry,
        raft: &mut Raft,
        outbox: &mut Outbox,
        events: &mut EventQueue,
    ) -> Option<LeadershipCheck> {
        if let Some(request) = self.remove_waiting(call) {
            return self.on_request(now, request, leases, raft, outbox);
        }
        if let Some((call, lease)) = self.checks.remove(&call) {
            let lessor = leases.lessor_mut();
            let result = if !lessor.is_primary() {
                Err(RenewalBlocker::Promotion)
            } else if self.waiting.get(&call).is_some_and(|request| !request.renew) {
                Ok(lessor.times(now, lease))
            } else {
                renewal_result(lessor.renew(now, lease))
            };
            events.push_back(result.map_or(Event::Resume { call }, |times| Event::Lease { call, times }));
        }
        None
    }

    /// Registers a peer's request as waiting, and returns the internal call that represents it. Returns
    /// `None` if the request is a repetition of one that is already waiting, or if too many are waiting.
    fn add_waiting(&mut self, request: PeerRequest) -> Option<Caller> {
        let is_new =
            self.waiting.len() < WAITING_MAX && self.waiting_ids.insert((request.from, request.request_id));
        is_new.then(|| {
            let call = self.new_internal_call();
            self.waiting.insert(call, request);
            call
        })
    }

    fn remove_waiting(&mut self, call: Caller) -> Option<PeerRequest> {
        let request = self.waiting.remove(&call)?;
        let was_listed = self.waiting_ids.remove(&(request.from, request.request_id));
        assert!(was_listed, "{request:?} waited without its ID");
        Some(request)
    }

    fn new_internal_call(&mut self) -> Caller {
        self.next_internal_id += 1;
        Caller::Internal(InternalCall::LeaseForwarder(self.next_internal_id))
    }
}

/// Returns the times of a lease that has just been renewed for `ttl` seconds.
fn renewed(ttl: i64) -> LeaseTimes {
    LeaseTimes { granted_ttl: ttl, remaining_ttl: ttl }
}

/// Converts a renewal to the TTLs to report, or to the reason why it has to wait.
fn renewal_result(renewal: Renewal) -> Result<Option<LeaseTimes>, RenewalBlocker> {
    match renewal {
        Renewal::Renewed(ttl) => Ok(Some(renewed(ttl))),
        Renewal::Unconfirmed(_, round) => Err(RenewalBlocker::Confirmation(round)),
        Renewal::NotFound => Ok(None),
        Renewal::Blocked(blocker) => Err(blocker),
    }
}

#[cfg(test)]
mod tests {
    use raft::{Entry, EntryKind, LogIndex, Term};

    use super::*;
    use crate::auth::Principal;
    use crate::command::{self, RequestId};
    use crate::replica::message::Message;
    use crate::replica::tests::fixtures::{Clock, client, config, leader, take_messages, take_outcomes};
    use crate::request::Write;

    fn request(from: MemberId, request_id: u64) -> PeerRequest {
        PeerRequest { from, request_id, lease: LeaseId(7), renew: true }
    }

    #[test]
    fn repeated_peer_request_waits_only_once() {
        let mut forwarder = LeaseForwarder::new(&config(), 1);
        let first = forwarder.add_waiting(request(MemberId(2), 1)).expect("the request is new");
        assert_eq!(forwarder.add_waiting(request(MemberId(2), 1)), None);
        assert!(
            forwarder.add_waiting(request(MemberId(2), 2)).is_some()
                && forwarder.add_waiting(request(MemberId(3), 1)).is_some()
        );
        assert_eq!(forwarder.remove_waiting(first), Some(request(MemberId(2), 1)));
        assert!(forwarder.add_waiting(request(MemberId(2), 1)).is_some(), "a resumed request may wait again");
        assert_eq!((forwarder.waiting.len(), forwarder.waiting_ids.len()), (3, 3));
    }

    #[test]
    fn forwarded_request_is_repeated_until_its_deadline() {
        let (clock, mut outbox, mut events) = (Clock::new(), Outbox::new(MemberId(1)), EventQueue::new());
        let mut forwarder = LeaseForwarder::new(&config(), 1);
        forwarder.forward(clock.at(0), client(1), LeaseId(7), true);
        let sent = [0, 499, 500, 7000].map(|millis| {
            forwarder.send_requests(clock.at(millis), Some(MemberId(2)), &mut outbox, &mut events);
            take_messages(&mut outbox).len()
        });
        assert_eq!(sent, [1, 0, 1, 0]);
        assert_eq!(take_outcomes(&mut events), [(client(1), Err(ApiError::Timeout))]);
    }

    #[test]
    fn requests_in_flight_are_visited_only_when_one_is_due_or_the_leader_changes() {
        let (clock, mut outbox, mut events) = (Clock::new(), Outbox::new(MemberId(1)), EventQueue::new());
        let mut forwarder = LeaseForwarder::new(&config(), 1);
        for (millis, leader, added, visited, sent) in [
            (0, None, 100, 100, 0),
            (600, None, 0, 0, 0),
            (1000, Some(2), 0, 100, 100),
            (1100, Some(2), 1, 1, 1),
            (1499, Some(2), 0, 0, 0),
            (1500, Some(2), 0, 101, 100),
            (1600, Some(2), 0, 101, 1),
        ] {
            let now = clock.at(millis);
            (0..added).for_each(|_| forwarder.forward(now, client(1), LeaseId(7), true));
            let steps = steps::measure(|| {
                forwarder.send_requests(now, leader.map(MemberId), &mut outbox, &mut events)
            });
            assert_eq!((steps, take_messages(&mut outbox).len()), (visited, sent), "at {millis} ms");
        }
    }

    /// A follower may have acknowledged the revocation already.
    #[test]
    fn leader_reports_no_ttl_without_a_leadership_check_while_a_revocation_is_unpublished() {
        let (now, mut outbox, mut events) = (Clock::new().at(0), Outbox::new(MemberId(1)), EventQueue::new());
        let (mut forwarder, mut leases) =
            (LeaseForwarder::new(&config(), 1), LeaseExpiry::new(&config(), Vec::new(), 1, now));
        leases.promote(now, &mut events);
        leases.lessor_mut().on_granted(now, LeaseId(7), 60);
        let mut is_answered = |request_id, leases: &mut LeaseExpiry| {
            let query = PeerRequest { renew: false, ..request(MemberId(2), request_id) };
            let check = forwarder.on_request(now, query, leases, &mut leader(), &mut outbox);
            assert_eq!(check.is_some(), take_messages(&mut outbox).is_empty());
            check.is_none()
        };
        assert!(is_answered(1, &mut leases));

        let mut data = Vec::new();
        command::encode(
            &mut data,
            RequestId(1),
            Principal::User("alice", 3),
            &Write::LeaseRevoke(LeaseId(7)),
        );
        let revocation =
            Entry { term: Term(2), index: LogIndex(9), kind: EntryKind::Normal, data: data.into() };
        leases.on_appended(&[revocation]);
        assert!(!is_answered(2, &mut leases));
    }

    #[test]
    fn leader_reports_a_missing_lease_only_after_a_leadership_check() {
        let (now, mut outbox, mut events) = (Clock::new().at(0), Outbox::new(MemberId(1)), EventQueue::new());
        let (mut forwarder, mut leases) =
            (LeaseForwarder::new(&config(), 1), LeaseExpiry::new(&config(), Vec::new(), 1, now));
        leases.promote(now, &mut events);
        let check = forwarder
            .on_request(now, request(MemberId(2), 5), &mut leases, &mut leader(), &mut outbox)
            .unwrap();
        assert!(take_messages(&mut outbox).is_empty());

        assert!(
            forwarder.resume(now, check.0, &mut leases, &mut leader(), &mut outbox, &mut events).is_none()
        );
        let Some(Event::Lease { call, times }) = events.pop_front() else { panic!("expected a lease event") };
        forwarder.complete(call, times, &mut outbox);
        assert_eq!(
            take_messages(&mut outbox),
            [Message::Lease {
                from: MemberId(1),
                to: MemberId(2),
                request_id: 5,
                body: LeaseBody::Response(None)
            }]
        );
    }
}
