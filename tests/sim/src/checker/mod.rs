//! Checks that the replies to clients and the stored history are consistent with one correct etcd server.
//!
//! The [`Checker`] records every call (a request and its reply). From time to time the simulator gives it a
//! [`Dump`] of everything that a member stores. Because etcd's responses carry a revision, the checker can
//! decide strict serializability without searching through the possible orders of the calls:
//!
//! 1. The stored history defines the order. Each revision is matched to the one call whose reply names it. If
//!    no reply does, it is matched to a call with an unknown outcome that would have written exactly the
//!    stored changes (values are unique), or to the expiry of a lease.
//! 2. Each call is executed on the [`Model`] at its position in that order. Every field of the reply must
//!    equal the model's.
//! 3. The order must respect real time. A call that starts after another has ended must observe at least that
//!    call's revision, and must write a later one. For a serializable read this applies only to earlier calls
//!    that the same process served.
//! 4. Everything that was acknowledged or read must survive every crash, and a call takes effect at most
//!    once.
//!
//! Compactions and alarms do not create revisions, so any order that real time allows is accepted for them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use engine::error::ApiError;
use engine::request::{AlarmAction, AlarmKind};

use crate::auth_checker::AuthChecker;
use crate::call::{FIRST_MEMBER_ID, Kv, Op, Reply, Request};
use crate::clock::Clock;
use crate::dump::Dump;
use crate::model::{Change, Model, RequestContext};
use crate::term_checker::TermChecker;

/// A logical timestamp. It increases whenever a call starts, a call ends or a process exits.
pub type Moment = u64;

/// The end time of a call that has not ended and may therefore still take effect.
const NEVER: Moment = Moment::MAX;

/// A client request, together with its timing and its reply.
#[derive(Clone, Debug)]
pub struct Call {
    /// The request that the client sent.
    pub request: Request,
    /// The node that received the request.
    node: usize,
    /// Identifies the process that received the request, by the time at which its predecessor exited.
    process_start: Moment,
    started: Moment,
    ended: Moment,
    /// The start on the simulated clock. Lease TTLs are checked against this clock.
    started_at: Duration,
    ended_at: Duration,
    /// The reply, or `None` if the outcome is unknown.
    reply: Option<Reply>,
}

/// Indicates that a revision was created by the expiry of a lease, not by a call.
struct LeaseExpiry;

/// Counts what a run checked. Tests use the counts to confirm that the runs exercised enough cases.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CheckStats {
    /// Calls that ended with a known outcome.
    pub completed: u64,
    /// Calls with an unknown outcome that created a revision.
    pub unknown_applied: u64,
    /// Calls with an unknown outcome that did not create a revision.
    pub unknown_not_applied: u64,
    /// Dumps that were verified.
    pub dumps: u64,
    /// Records that were absent from dumps because they had been reclaimed legitimately.
    pub reclaimed_records: u64,
    /// Terms in which a leader was elected.
    pub leaders: u64,
    /// Comparisons of a compaction hash between two different members.
    pub hashes_compared: u64,
    /// Raft snapshots that members installed.
    pub snapshots_installed: u64,
    /// Membership changes that succeeded, and membership changes that returned an error.
    pub membership_changes: (u64, u64),
    /// Leases that expired after an election that followed their last grant or renewal.
    pub expired_under_new_leader: u64,
}

/// Records the calls of one run and verifies them against dumps of the store.
#[derive(Clone, Debug, Default)]
pub struct Checker {
    /// The history that has been verified so far.
    model: Model,
    /// The calls that started after the last dump.
    calls: Vec<Call>,
    moment: Moment,
    /// For each node, the time at which its previous process exited.
    process_start: BTreeMap<usize, Moment>,
    /// The compaction revision in the last dump.
    compacted: Option<i64>,
    /// Every revision at which a client has asked for a compaction.
    pub requested_compactions: Vec<i64>,
    /// Whether the NOSPACE alarm was active in the last dump.
    no_space: bool,
    /// All grants, revocations and renewals from before the last dump.
    lease_calls: Vec<Call>,
    /// The simulated time at which each revision was first published by any member.
    published_at: BTreeMap<i64, Duration>,
    /// The simulated times at which leaders were elected.
    elections: Vec<Duration>,
    /// The current simulated time. The caller keeps it up to date.
    pub now: Duration,
    /// Whether the run has several members. Their clocks may then drift, and a call may take effect after the
    /// member that received it has crashed.
    pub is_cluster: bool,
    /// Whether a disk may be full, so that a member may raise the NOSPACE alarm without a client request.
    pub full_disk: bool,
    /// The checker for users and roles.
    pub auth: AuthChecker,
    /// The checker for the terms in response headers.
    pub terms: TermChecker,
    /// Counts of what has been checked.
    pub stats: CheckStats,
}

impl Checker {
    /// Records that a client sent `request` to `node`. Returns an index that identifies the call until the
    /// next [`Checker::verify`].
    pub fn begin(&mut self, node: usize, request: Request) -> usize {
        if let Request::Compact(revision) = request {
            self.requested_compactions.push(revision);
        }
        self.moment += 1;
        let process_start = self.process_start.get(&node).copied().unwrap_or(0);
        let (started, started_at) = (self.moment, self.now);
        let ended_at = Duration::MAX;
        self.calls.push(Call {
            request,
            node,
            process_start,
            started,
            ended: NEVER,
            started_at,
            ended_at,
            reply: None,
        });
        self.calls.len() - 1
    }

    /// Records the reply to a call. If the reply leaves the outcome unknown (see [`is_outcome_unknown`]), the
    /// call stays open.
    ///
    /// # Panics
    ///
    /// Panics if the call has already ended.
    pub fn end(&mut self, call: usize, reply: Reply) {
        self.moment += 1;
        if matches!(reply, Reply::Error(error) if is_outcome_unknown(error)) {
            return;
        }
        let call = &mut self.calls[call];
        assert_eq!(call.ended, NEVER, "received a second reply to {:?}", call.request);
        call.ended = self.moment;
        call.ended_at = self.now;
        call.reply = Some(reply);
    }

    /// Records that a member has published all revisions up to `revision` by the current time.
    pub fn observe_revision(&mut self, revision: i64) {
        let last = self.published_at.last_key_value().map_or(1, |(last, _)| *last);
        self.published_at.extend((last + 1..=revision).map(|revision| (revision, self.now)));
    }

    /// Records that a leader was elected at the current time.
    pub fn record_election(&mut self) {
        self.elections.push(self.now);
    }

    /// Records that the process on `node` exited, so that its open calls will never receive a reply.
    ///
    /// With a single member, such a call has either taken effect by now or never will. In a cluster it stays
    /// open, because other members may have its entry and commit it later.
    pub fn crash(&mut self, node: usize) {
        self.moment += 1;
        if !self.is_cluster {
            let open = self.calls.iter_mut().filter(|call| call.ended == NEVER);
            open.for_each(|call| call.ended = self.moment);
        }
        self.process_start.insert(node, self.moment);
    }

    /// Returns the request of a call.
    pub fn request(&self, call: usize) -> &Request {
        &self.calls[call].request
    }

    /// Returns the reply to a call, or `None` if it has not ended or its outcome is unknown.
    pub fn reply(&self, call: usize) -> Option<&Reply> {
        self.calls[call].reply.as_ref()
    }

    /// Returns the node that received a call.
    pub fn node_of(&self, call: usize) -> usize {
        self.calls[call].node
    }

    /// Returns the highest revision in the last dump or in any reply since then.
    pub fn seen_revision(&self) -> i64 {
        let reported = self.calls.iter().filter_map(|call| call.reply.as_ref()?.revision()).max();
        reported.unwrap_or(0).max(self.model.revision())
    }

    /// Returns the model, which holds the history up to the last dump.
    pub fn model(&self) -> &Model {
        &self.model
    }

    /// Returns the compaction revision in the last dump, or -1 if there has been no compaction.
    pub fn compacted(&self) -> i64 {
        self.compacted.unwrap_or(-1)
    }

    /// Verifies all calls since the previous dump against `dump`, and adds the new revisions to the model.
    ///
    /// No call may still be in flight, because the checker discards the calls afterwards.
    ///
    /// # Errors
    ///
    /// Returns a description of the first violation of the rules in the module documentation.
    pub fn verify(&mut self, dump: &Dump) -> Result<(), String> {
        self.check_known_revisions(dump)?;
        let base = self.model.revision();
        let writers = self.match_revisions(dump)?;
        let seen = ObservedRevisions::new(&self.calls, &writers, base);
        self.check_non_mutating(dump, &writers, &seen)?;
        self.check_renewals()?;
        self.check_real_time_order(&writers, &seen)?;
        self.check_compacted(dump)?;
        self.check_alarms(dump)?;
        self.stats.completed += self.calls.iter().filter(|call| call.reply.is_some()).count() as u64;
        let applied = writers.values().filter(|call| self.calls[**call].reply.is_none()).count() as u64;
        let unknown = self.calls.iter().filter(|call| call.reply.is_none()).count() as u64;
        self.stats.unknown_applied += applied;
        self.stats.unknown_not_applied += unknown - applied;
        self.stats.dumps += 1;
        let is_lease_call = |call: &Call| {
            matches!(call.request, Request::Grant { .. } | Request::Revoke(_) | Request::Renew(_))
        };
        self.lease_calls.extend(std::mem::take(&mut self.calls).into_iter().filter(is_lease_call));
        self.compacted = Some(dump.compacted);
        self.no_space = dump.alarms.contains(&(FIRST_MEMBER_ID, AlarmKind::NoSpace));
        Ok(())
    }

    /// Checks that the revisions of the previous dump are still stored and unchanged.
    fn check_known_revisions(&self, dump: &Dump) -> Result<(), String> {
        let known = self.model.revision();
        if dump.revision < known {
            return Err(format!(
                "revision {known} was stored earlier, but now the store ends at {}",
                dump.revision
            ));
        }
        for (&revision, changes) in dump.changes.range(..=known) {
            let before = self.model.changes(revision);
            if before != changes {
                return Err(format!("revision {revision} changed from {before:?} to {changes:?}"));
            }
        }
        Ok(())
    }

    /// Finds the cause of each new revision, checks it against the model, and adds the revision to the model.
    /// Returns the index of the call that wrote each revision. Lease expiries have no entry.
    fn match_revisions(&mut self, dump: &Dump) -> Result<BTreeMap<i64, usize>, String> {
        let mut writers = BTreeMap::new();
        for (index, call) in self.calls.iter().enumerate() {
            let Some(reply) = call.reply.as_ref().filter(|reply| reply.is_change()) else { continue };
            let revision = reply.revision().expect("the reply to a write has a revision");
            if let Some(other) = writers.insert(revision, index) {
                return Err(format!(
                    "two calls were acknowledged with revision {revision}: {:?} and {:?}",
                    self.calls[other].request, call.request
                ));
            }
            if revision <= self.model.revision() {
                return Err(format!(
                    "{:?} was acknowledged with revision {revision}, which already existed",
                    call.request
                ));
            }
            if revision > dump.revision {
                return Err(format!(
                    "acknowledged write was lost: {:?} at revision {revision}; the store ends at {}",
                    call.request, dump.revision
                ));
            }
        }
        for revision in self.model.revision() + 1..=dump.revision {
            let stored = dump.changes.get(&revision).map_or(&[][..], Vec::as_slice);
            let writer = match writers.get(&revision) {
                Some(&call) => Ok(call),
                None => match self.find_cause(revision, stored, &writers) {
                    Ok(found) => found,
                    Err(error) => {
                        Ok(self.rematch(revision, dump, &mut writers, &mut BTreeSet::new()).ok_or(error)?)
                    }
                },
            };
            let Ok(writer) = writer else {
                self.stats.expired_under_new_leader +=
                    u64::from(self.expired_under_new_leader(revision, stored));
                self.model.push(stored.to_vec());
                continue;
            };
            writers.insert(revision, writer);
            let call = &self.calls[writer];
            let mut compacted = self.possible_compactions(call);
            let matching = compacted.find_map(|compacted| {
                let lease = self.lease_may_exist(call);
                let context = RequestContext {
                    revision: revision - 1,
                    compacted,
                    no_space: false,
                    lease_exists: lease,
                };
                let (reply, changes) = self.model.execute(&call.request, &context);
                let same = call.reply.as_ref().is_none_or(|given| *given == reply) && changes == stored;
                same.then_some(changes)
            });
            let Some(changes) = matching else {
                let (compacted, lease) = (self.compacted(), self.lease_may_exist(call));
                let context = RequestContext {
                    revision: revision - 1,
                    compacted,
                    no_space: false,
                    lease_exists: lease,
                };
                let (reply, changes) = self.model.execute(&call.request, &context);
                return Err(format!(
                    "{:?} at revision {revision} returned {:?} and stored {stored:?}, but the model expects \
                     {reply:?} and {changes:?}",
                    call.request, call.reply
                ));
            };
            drop(compacted);
            self.model.push(changes);
        }
        Ok(writers)
    }

    /// Finds the cause of a revision that no reply names: either a call or a lease expiry. If both are
    /// possible, a revocation that was interrupted by a crash is preferred.
    fn find_cause(
        &self,
        revision: i64,
        stored: &[Change],
        writers: &BTreeMap<i64, usize>,
    ) -> Result<Result<usize, LeaseExpiry>, String> {
        let Some(lease) = self.expired_lease(revision, stored)? else {
            return self.find_unmatched_writer(revision, stored, writers).map(Ok);
        };
        let is_open_revoke = |call: &Call| {
            call.request == Request::Revoke(lease) && call.reply.is_none() && call.ended != NEVER
        };
        if self.calls.iter().any(is_open_revoke)
            && let Ok(call) = self.find_unmatched_writer(revision, stored, writers)
        {
            return Ok(Ok(call));
        }
        Ok(Err(LeaseExpiry))
    }

    /// Frees a call for `revision` by changing earlier matches, and returns that call.
    ///
    /// Clients retry requests, so several calls with an unknown outcome may fit the same revision, and the
    /// first choice may leave a later revision without a call. This function takes a call that is matched to
    /// another revision, provided that the other revision can in turn be given a different call. This is an
    /// augmenting path in Kuhn's bipartite matching algorithm. Revisions in `tried` are skipped.
    fn rematch(
        &self,
        revision: i64,
        dump: &Dump,
        writers: &mut BTreeMap<i64, usize>,
        tried: &mut BTreeSet<i64>,
    ) -> Option<usize> {
        tried.insert(revision);
        let stored = |revision| dump.changes.get(&revision).map_or(&[][..], Vec::as_slice);
        let taken: Vec<(i64, usize)> =
            writers.iter().map(|(other_revision, call)| (*other_revision, *call)).collect();
        for (other_revision, call) in taken {
            if self.calls[call].reply.is_some() || tried.contains(&other_revision) {
                continue;
            }
            let mut others = writers.clone();
            others.remove(&other_revision);
            if self.find_unmatched_writer(revision, stored(revision), &others) != Ok(call) {
                continue;
            }
            others.insert(revision, call);
            let other = self.find_unmatched_writer(other_revision, stored(other_revision), &others).ok();
            if let Some(other) = other.or_else(|| self.rematch(other_revision, dump, &mut others, tried)) {
                others.insert(other_revision, other);
                others.remove(&revision);
                *writers = others;
                return Some(call);
            }
        }
        None
    }

    /// Finds a call that is not matched to a revision yet and that could have written exactly `stored` at
    /// `revision`.
    fn find_unmatched_writer(
        &self,
        revision: i64,
        stored: &[Change],
        writers: &BTreeMap<i64, usize>,
    ) -> Result<usize, String> {
        let writes = |call: &Call, compacted| {
            let lease = self.lease_may_exist(call);
            let context =
                RequestContext { revision: revision - 1, compacted, no_space: false, lease_exists: lease };
            let (reply, changes) = self.model.execute(&call.request, &context);
            changes == stored && call.reply.as_ref().is_none_or(|given| *given == reply)
        };
        // The reply to a revocation does not show whether it deleted keys, so it is a candidate too.
        let is_open = |call: &Call| call.reply.is_none() || matches!(call.reply, Some(Reply::Revoked { .. }));
        // The call must have started before any later revision was acknowledged, and must not have ended
        // before the writer of an earlier revision started.
        let earliest_later_end =
            writers.range(revision + 1..).map(|(_, index)| self.calls[*index].ended).min();
        let latest_earlier_start =
            writers.range(..revision).map(|(_, index)| self.calls[*index].started).max();
        let published_at = self.published_at.get(&revision).copied().unwrap_or(self.now);
        // A call is also ruled out if a linearizable request started after it had ended (for example by a
        // crash) and observed an older revision.
        let is_contradicted = |ended: Moment| {
            let later =
                self.calls.iter().filter(|call| call.started > ended && !call.request.is_serializable());
            later.filter_map(|call| call.reply.as_ref()?.revision()).any(|observed| observed < revision)
        };
        let fits = |(index, call): &(usize, &Call)| {
            is_open(call)
                && call.started_at <= published_at
                && earliest_later_end.is_none_or(|end| call.started <= end)
                && latest_earlier_start.is_none_or(|start| start <= call.ended)
                && !matches!(call.request, Request::Renew(_))
                && !writers.values().any(|writer| writer == index)
                && !stored.is_empty()
                && self.possible_compactions(call).any(|compacted| writes(call, compacted))
                && !is_contradicted(call.ended)
        };
        // Prefer an acknowledged revocation: it found its lease, so no earlier revocation had taken effect.
        // Among other candidates, such as identical deletes, prefer the one that ended first.
        let found = self
            .calls
            .iter()
            .enumerate()
            .filter(fits)
            .min_by_key(|(_, call)| (call.reply.is_none(), call.ended));
        let no_writer = || format!("revision {revision} was not written by any call: {stored:?}");
        found.map(|(index, _)| index).ok_or_else(no_writer)
    }

    /// Checks the calls that created no revision. A reply must match the model at the revision in its header.
    /// An error has no header, so it must match at some revision that the call could have observed.
    fn check_non_mutating(
        &self,
        dump: &Dump,
        writers: &BTreeMap<i64, usize>,
        seen: &ObservedRevisions,
    ) -> Result<(), String> {
        let changing: BTreeSet<usize> = writers.values().copied().collect();
        for (index, call) in self.calls.iter().enumerate() {
            if changing.contains(&index) || matches!(call.request, Request::Renew(_)) {
                continue;
            }
            let Some(reply) = call.reply.as_ref().filter(|reply| !reply.is_change()) else { continue };
            if matches!(reply, Reply::Error(error) if is_rejected_before_execution(*error)) {
                continue;
            }
            let revisions = match reply.revision() {
                Some(revision) if revision > dump.revision => {
                    return Err(format!(
                        "{:?} observed revision {revision}, but the store ends at {}",
                        call.request, dump.revision
                    ));
                }
                Some(revision) => revision..=revision,
                None => seen.before(call.started)..=dump.revision,
            };
            if !revisions.clone().any(|revision| self.matches_model(call, reply, revision)) {
                let (compacted, no_space) = (self.compacted(), self.no_space);
                let context = RequestContext {
                    revision: *revisions.end(),
                    compacted,
                    no_space,
                    lease_exists: self.lease_may_exist(call),
                };
                let expected = self.model.execute(&call.request, &context).0;
                return Err(format!(
                    "{:?} returned {reply:?}, but at revisions {revisions:?} the model expects {expected:?}",
                    call.request
                ));
            }
        }
        Ok(())
    }

    /// Returns whether the model gives `reply` at `revision` without changing keys, for some combination of
    /// compaction, alarm and lease state that the call could have encountered.
    fn matches_model(&self, call: &Call, reply: &Reply, revision: i64) -> bool {
        let leases = [(true, self.lease_may_exist(call)), (false, self.lease_may_be_missing(call))];
        let leases = leases.into_iter().filter_map(|(exists, possible)| possible.then_some(exists));
        let alarms = [false, true].into_iter().filter(|raised| self.alarm_may_be(call, *raised));
        let cases: Vec<(bool, bool)> =
            alarms.flat_map(|alarm| leases.clone().map(move |lease| (alarm, lease))).collect();
        self.possible_compactions(call).any(|compacted| {
            cases.iter().any(|&(no_space, lease)| {
                let context = RequestContext { revision, compacted, no_space, lease_exists: lease };
                let (expected, changes) = self.model.execute(&call.request, &context);
                expected == *reply && changes.is_empty()
            })
        })
    }

    /// Returns the time until which a successful grant or renewal guarantees that the lease exists. In a
    /// cluster this allows for a leader whose clock runs fast.
    fn lease_guaranteed_until(&self, call: &Call) -> Option<Duration> {
        let seconds = match (&call.request, call.reply.as_ref()?) {
            (Request::Grant { ttl, .. }, Reply::Granted { .. }) => *ttl,
            (_, Reply::Renewed(ttl)) if *ttl > 0 => *ttl,
            _ => return None,
        };
        let time = Duration::from_secs(seconds as u64);
        Some(call.started_at + if self.is_cluster { Clock::shortest_duration(time) } else { time })
    }

    /// Returns the calls other than `call` that refer to `lease`: all calls since the last dump, and the
    /// grants, revocations and renewals of the whole run.
    fn other_lease_calls<'a>(&'a self, lease: i64, call: &'a Call) -> impl Iterator<Item = &'a Call> {
        let all = self.lease_calls.iter().chain(&self.calls);
        all.filter(move |other| !std::ptr::eq(*other, call) && other.request.lease() == Some(lease))
    }

    /// Returns whether the lease that `call` refers to may have existed when the call was executed.
    fn lease_may_exist(&self, call: &Call) -> bool {
        let Some(lease) = call.request.lease() else { return false };
        let mut granted = false;
        for other in self.other_lease_calls(lease, call) {
            match (&other.request, &other.reply) {
                (Request::Grant { .. }, Some(Reply::Error(_))) => {}
                (Request::Grant { .. }, _) => granted |= other.started < call.ended,
                (Request::Revoke(_), Some(Reply::Revoked { .. })) if other.ended < call.started => {
                    return false;
                }
                _ => {}
            }
        }
        granted
    }

    /// Returns whether the lease that `call` refers to may have been absent when the call was executed. This
    /// is false only if an earlier reply guaranteed the lease beyond the end of the call, and no revocation
    /// could have taken effect.
    fn lease_may_be_missing(&self, call: &Call) -> bool {
        let Some(lease) = call.request.lease() else { return true };
        let revoked = |other: &Call| {
            matches!(other.request, Request::Revoke(_))
                && !matches!(other.reply, Some(Reply::Error(_)))
                && other.started < call.ended
        };
        let guarantees = |other: &Call| {
            other.ended < call.started
                && self.lease_guaranteed_until(other).is_some_and(|until| until > call.ended_at)
        };
        self.other_lease_calls(lease, call).any(revoked)
            || !self.other_lease_calls(lease, call).any(guarantees)
    }

    /// Returns the lease whose expiry explains `revision`, if there is one. The revision must delete all keys
    /// of the lease, in key order. It is an error if that happened while a reply still guaranteed the lease.
    fn expired_lease(&self, revision: i64, stored: &[Change]) -> Result<Option<i64>, String> {
        let Some(first) = stored.first() else { return Ok(None) };
        let before = self.model.get(&first.key, revision - 1);
        let Some(lease) = before.map(|kv| kv.lease).filter(|lease| *lease != 0) else { return Ok(None) };
        if stored != self.model.revocation_changes(lease, revision - 1) {
            return Ok(None);
        }
        let all = self.lease_calls.iter().chain(&self.calls);
        let lease_calls = all.filter(|call| call.request.lease() == Some(lease));
        if lease_calls.clone().any(|call| matches!(call.reply, Some(Reply::Revoked { .. }))) {
            return Ok(None);
        }
        let expired_at = self.published_at.get(&revision).copied().unwrap_or(self.now);
        let guarantees = |call: &&Call| {
            call.ended_at <= expired_at
                && self.lease_guaranteed_until(call).is_some_and(|until| until > expired_at)
        };
        match lease_calls.clone().find(guarantees) {
            None => Ok(Some(lease)),
            // A delete or revocation with an unknown outcome may have made the same changes.
            Some(_) if self.calls.iter().any(|call| call.reply.is_none()) => Ok(None),
            Some(call) => {
                Err(format!("lease {lease} expired at {expired_at:?}, before the end of the TTL of {call:?}"))
            }
        }
    }

    /// Returns whether a leader was elected between the last grant or renewal of a lease and its expiry at
    /// `revision`.
    fn expired_under_new_leader(&self, revision: i64, stored: &[Change]) -> bool {
        let before = stored.first().and_then(|first| self.model.get(&first.key, revision - 1));
        let lease = before.map(|kv| kv.lease);
        let lease_calls =
            self.lease_calls.iter().chain(&self.calls).filter(|call| call.request.lease() == lease);
        let expired_at = self.published_at.get(&revision).copied().unwrap_or(self.now);
        let given =
            lease_calls.filter(|call| self.lease_guaranteed_until(call).is_some()).map(|call| call.ended_at);
        let given = given.filter(|given| *given < expired_at).max();
        given
            .is_some_and(|given| self.elections.iter().any(|election| (given..expired_at).contains(election)))
    }

    /// Checks that a renewal succeeds only if the lease may exist, and reports a missing lease only if it may
    /// be absent.
    fn check_renewals(&self) -> Result<(), String> {
        for call in &self.calls {
            let is_valid = match &call.reply {
                Some(Reply::Renewed(0)) => self.lease_may_be_missing(call),
                Some(Reply::Renewed(_)) => self.lease_may_exist(call),
                _ => true,
            };
            if !is_valid {
                return Err(format!("a renewal response contradicts the lifetime of its lease: {call:?}"));
            }
        }
        Ok(())
    }

    /// Returns the compaction revisions that may have been in effect when `call` was executed: the highest
    /// one that had certainly completed, and every higher one that may have.
    fn possible_compactions<'a>(&'a self, call: &'a Call) -> impl Iterator<Item = i64> + 'a {
        let compactions = || {
            let calls = self.calls.iter().filter(move |other| !std::ptr::eq(*other, call));
            calls.filter_map(|other| match (&other.request, &other.reply) {
                (Request::Compact(_), Some(Reply::Error(_))) => None,
                (Request::Compact(revision), _) => Some((*revision, other)),
                _ => None,
            })
        };
        let done = compactions().filter(|(_, other)| other.reply.is_some() && other.ended < call.started);
        let least = done.map(|(revision, _)| revision).max().unwrap_or(-1).max(self.compacted());
        let started =
            compactions().filter(move |(revision, other)| other.started < call.ended && *revision > least);
        std::iter::once(least).chain(started.map(|(revision, _)| revision))
    }

    /// Returns whether the NOSPACE alarm may have been in the state `raised` when `call` was executed.
    fn alarm_may_be(&self, call: &Call, raised: bool) -> bool {
        let flips = |to: bool| {
            self.calls.iter().filter(move |other| {
                let expected = if to { AlarmAction::Activate } else { AlarmAction::Deactivate };
                matches!(&other.request, Request::Alarm(action, AlarmKind::NoSpace) if *action == expected)
                    && !matches!(other.reply, Some(Reply::Error(_)))
            })
        };
        // The state at `since` persists unless an opposite request certainly ran between then and `call`.
        let lasts = |since: Moment| {
            !flips(!raised)
                .any(|other| other.reply.is_some() && since < other.started && other.ended < call.started)
        };
        (raised && self.full_disk)
            || (self.no_space == raised && lasts(0))
            || flips(raised)
                .any(|other| other.started < call.ended && (std::ptr::eq(other, call) || lasts(other.ended)))
    }

    /// Checks that the order of revisions respects real time, and that no reply is stale or from the future.
    fn check_real_time_order(
        &self,
        writers: &BTreeMap<i64, usize>,
        seen: &ObservedRevisions,
    ) -> Result<(), String> {
        let mut first_end = (NEVER, 0);
        for (&revision, &index) in writers.iter().rev() {
            let call = &self.calls[index];
            if first_end.0 < call.started {
                return Err(format!(
                    "the write of revision {revision} started after revision {} had been \
                     acknowledged: {:?}",
                    first_end.1, call.request
                ));
            }
            if call.ended < first_end.0 {
                first_end = (call.ended, revision);
            }
        }
        for call in &self.calls {
            let Some(revision) = call.reply.as_ref().and_then(Reply::revision) else { continue };
            let least = if call.request.is_serializable() {
                self.observed_in_process(call)
            } else {
                seen.before(call.started)
            };
            if revision < least {
                return Err(format!(
                    "stale reply: {:?} observed revision {revision} after {least} had been observed",
                    call.request
                ));
            }
            // The writers of this revision and of all earlier ones must have started before the call ended.
            let written = writers.range(..=revision).map(|(_, index)| self.calls[*index].started).max();
            if written.is_some_and(|started| started > call.ended) {
                return Err(format!("{:?} observed revision {revision} before it was written", call.request));
            }
        }
        Ok(())
    }

    /// Returns the highest revision that the process serving `call` had returned before the call started.
    fn observed_in_process(&self, call: &Call) -> i64 {
        let same = |other: &&Call| (other.node, other.process_start) == (call.node, call.process_start);
        let before = self.calls.iter().filter(same).filter(|other| other.ended < call.started);
        before.filter_map(|other| other.reply.as_ref()?.revision()).max().unwrap_or(0)
    }

    /// Checks that the stored compaction revision is one that a call starting now could encounter.
    fn check_compacted(&self, dump: &Dump) -> Result<(), String> {
        let now = Call {
            started_at: self.now,
            ended_at: Duration::MAX,
            request: Request::Op(Op::Range(crate::call::Range::new(crate::call::Keys::all(), 0))),
            node: 0,
            process_start: 0,
            started: self.moment + 1,
            ended: NEVER,
            reply: None,
        };
        let possible: Vec<i64> = self.possible_compactions(&now).collect();
        let kept = possible.contains(&dump.compacted);
        let error = || format!("the compaction revision is {}; expected one of {possible:?}", dump.compacted);
        if kept { Ok(()) } else { Err(error()) }
    }

    /// Checks that the stored alarm state is one that a call starting now could encounter.
    fn check_alarms(&self, dump: &Dump) -> Result<(), String> {
        let now = Call {
            started_at: self.now,
            ended_at: Duration::MAX,
            request: Request::Alarm(AlarmAction::Get, AlarmKind::None),
            node: 0,
            process_start: 0,
            started: self.moment + 1,
            ended: NEVER,
            reply: None,
        };
        let raised = match dump.alarms[..] {
            [] => false,
            [(FIRST_MEMBER_ID, AlarmKind::NoSpace)] => true,
            ref other => return Err(format!("the store has alarms that no client raised: {other:?}")),
        };
        let kept = self.alarm_may_be(&now, raised);
        if kept { Ok(()) } else { Err(format!("an alarm was lost or has reappeared: {:?}", dump.alarms)) }
    }

    /// Compares the result of a range read with the model. The read must have been made at the state of the
    /// last dump; it is not recorded as a call.
    ///
    /// # Errors
    ///
    /// Returns both replies if they differ.
    pub fn check_range(&self, range: &crate::call::Range, reply: &Reply) -> Result<(), String> {
        let (revision, compacted) = (self.model.revision(), self.compacted());
        let context = RequestContext { revision, compacted, no_space: false, lease_exists: false };
        let (expected, _) = self.model.execute(&Request::Op(Op::Range(range.clone())), &context);
        if expected == *reply {
            Ok(())
        } else {
            Err(format!("{range:?} returned {reply:?}, but the model expects {expected:?}"))
        }
    }
}

/// The highest revision known to exist at each point in logical time. A revision is known to exist once a
/// reply has named it, or once a crash has ended the call that wrote it.
struct ObservedRevisions {
    /// The revision of the previous dump.
    base: i64,
    /// The end time of each call, in ascending order, with the highest revision known by then.
    ended: Vec<(Moment, i64)>,
}

impl ObservedRevisions {
    fn new(calls: &[Call], writers: &BTreeMap<i64, usize>, base: i64) -> ObservedRevisions {
        let reported = calls.iter().filter_map(|call| Some((call.ended, call.reply.as_ref()?.revision()?)));
        let written = writers.iter().map(|(revision, index)| (calls[*index].ended, *revision));
        let mut ended: Vec<(Moment, i64)> = reported.chain(written).collect();
        ended.sort_unstable();
        let mut highest = base;
        for (_, revision) in &mut ended {
            highest = highest.max(*revision);
            *revision = highest;
        }
        ObservedRevisions { base, ended }
    }

    /// Returns the lowest revision that a linearizable call starting at `moment` may observe.
    fn before(&self, moment: Moment) -> i64 {
        let after = self.ended.partition_point(|(ended, _)| *ended < moment);
        after.checked_sub(1).map_or(self.base, |last| self.ended[last].1)
    }
}

/// Returns whether a request that failed with `error` may nevertheless have taken effect, or may still do so.
pub fn is_outcome_unknown(error: ApiError) -> bool {
    matches!(
        error,
        ApiError::Timeout
            | ApiError::TimeoutLeaderFailed
            | ApiError::TimeoutStuck
            | ApiError::Stopped
            | ApiError::Reopening
    )
}

/// Returns whether `error` means that the request was rejected before it reached the store. Such a request
/// has no effect, and the error implies nothing about the contents of the store.
pub fn is_rejected_before_execution(error: ApiError) -> bool {
    matches!(
        error,
        ApiError::NoLeader
            | ApiError::LeaderChanged
            | ApiError::DeadlineExceeded
            | ApiError::TooManyRequests
            | ApiError::RequestTooLarge
            | ApiError::Repairing
            | ApiError::Stuck
            | ApiError::NotSupportedForLearner
            | ApiError::UserEmpty
            | ApiError::AuthOldRevision
    )
}

/// Copies the fields of a stored record into an owned [`Kv`].
pub fn to_kv(fields: &engine::wire::KeyValue<'_>) -> Kv {
    Kv {
        key: bytes::Bytes::copy_from_slice(fields.key),
        value: bytes::Bytes::copy_from_slice(fields.value),
        created: fields.create_revision,
        modified: fields.mod_revision,
        version: fields.version,
        lease: fields.lease,
    }
}

#[cfg(test)]
mod tests;
