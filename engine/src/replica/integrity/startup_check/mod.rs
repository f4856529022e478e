//! Compares the store of a member that has started with those of all its peers, in the background.
//!
//! Members that are put back to older copies of their disks can use the same terms and indexes again for other entries.
//! Raft then takes both logs for equal, and only the stores show the difference. Such members have restarted, so it is
//! enough that each process [compares](comparison) its store once with every peer, whenever that peer is
//! reachable. A hash that is missing has no consequence.
//!
//! The first difference opens a *dispute*, in which the member compares with all peers again. Only voters are counted:
//!
//! | finding | consequence |
//! |---|---|
//! | A majority differs from this member, and agrees on a hash. | This member is *outvoted*. It stops and keeps its files. |
//! | A majority is equal to this member. | The member tells the peers that differ that they are outvoted. |
//! | A voter differs, and there is no majority. | The CORRUPT alarm is raised for the whole cluster. |
//!
//! A peer must be told because it may not have restarted, or may have compacted more, and so cannot find out by itself.
//! The message is its own hash, under the complement of the request's ID. A release that does not know this convention
//! ignores it as a late response. If the peer is still running after a request timeout and differs again, it gets the
//! CORRUPT alarm instead. An alarm stops all writes, so it is always the last resort.

mod comparison;

use std::collections::BTreeMap;
use std::time::Instant;

use raft::MemberId;
use storage::wal::EntryId;

use super::corruption_check::{ALL_MEMBERS, CorruptionChecker};
use crate::error::ApiError;
use crate::mvcc::hash::KvHash;
use crate::replica::message::HashBody;
use crate::replica::peers::liveness::PeerLiveness;
use crate::replica::shared::SharedState;
use crate::replica::view::StartupPhase;
use crate::replica::{Caller, Event, Fatal, InternalCall, Notice, ReadStart};
use crate::request::AlarmKind;
use comparison::{Answer, Comparer, PeerComparison};

/// How long a dispute waits for voters that are not reachable, in election timeouts. A peer that is running connects
/// within one.
const UNREACHABLE_TIMEOUTS: u32 = 3;

/// How long a dispute waits for voters that are reachable but have provided no comparable hash, in election timeouts.
const DISPUTE_TIMEOUTS: u32 = 120;

/// The state of the check of one process.
#[derive(Debug, Default)]
pub(super) struct StartupCheck {
    /// The last entry of the log at the first iteration.
    last_inherited: Option<EntryId>,
    phase: Phase,
    /// The members that the cluster had when this one had caught up. Later ones compare for themselves.
    peers: BTreeMap<MemberId, PeerComparison>,
    /// Whether a read index is pending.
    is_reading: bool,
    /// Whether a response or a read index has arrived since the last iteration.
    has_input: bool,
    /// When the timers and the peers are examined next.
    poll_at: Option<Instant>,
    /// Whether a hash is requested or should be, or a dispute is open.
    is_busy: bool,
    dispute: Option<Dispute>,
    /// The call that waits for the result before the member serves.
    waiter: Option<Caller>,
    /// Whether a peer has said that this member is outvoted.
    is_outvoted: bool,
    /// The latest result for each peer that has not been logged: whether the stores are equal.
    results: BTreeMap<MemberId, bool>,
}

#[derive(Clone, Copy, Debug, Default)]
enum Phase {
    /// The member does not serve yet.
    #[default]
    Starting,
    /// The member leaves its clients and the other members time to start, and then needs a read index.
    Pausing {
        until: Instant,
    },
    /// The member has applied everything that was committed when it started.
    CaughtUp,
    Comparing {
        since: Instant,
    },
}

#[derive(Clone, Copy, Debug)]
struct Dispute {
    since: Instant,
    /// When a message or a proposal may be repeated.
    repeat_at: Instant,
}

impl StartupCheck {
    /// Begins the check without a pause, and makes `caller` wait for its first result.
    pub(super) fn wait(&mut self, caller: Caller) {
        self.waiter = Some(caller);
        self.has_input = true;
    }

    /// Returns whether the check can continue without further input.
    pub(super) fn has_work(&self) -> bool {
        self.has_input
    }

    /// Returns whether no periodic check may begin. A peer computes only one hash at a time for this member.
    pub(super) fn is_busy(&self) -> bool {
        self.is_busy
    }

    /// Handles a peer's response. `hash` is `None` if the peer cannot provide one.
    pub(super) fn on_response(&mut self, from: MemberId, request_id: u64, hash: Option<KvHash>) {
        self.has_input |= self.peers.get_mut(&from).is_some_and(|peer| peer.on_response(request_id, hash));
    }

    /// Handles a peer's message that a majority agrees with it, and not with this member.
    pub(super) fn on_outvoted(&mut self) {
        self.is_outvoted = true;
        self.has_input = true;
    }

    /// Handles the invitation of a peer that has compacted too much to compare the hash for its request `request_id`.
    pub(super) fn on_invited(&mut self, from: MemberId, request_id: u64) {
        if let Phase::Comparing { since } = self.phase {
            let peer = self.peers.entry(from).or_insert_with(|| PeerComparison::new(from, since));
            peer.on_invited(since, request_id);
            self.has_input = true;
        }
    }

    /// Handles the outcome of the check's read index request. A read that has failed is repeated at the next poll.
    pub(super) fn on_read(&mut self, has_succeeded: bool) {
        if !std::mem::take(&mut self.is_reading) {
            return;
        }
        self.has_input |= has_succeeded;
        if has_succeeded && matches!(self.phase, Phase::Starting | Phase::Pausing { .. }) {
            self.phase = Phase::CaughtUp;
        }
        self.peers.values_mut().for_each(|peer| peer.on_read(has_succeeded));
    }

    /// Forgets all results, because the store is not verified. The check begins again when it is.
    pub(super) fn suspend(&mut self) {
        let StartupCheck { last_inherited, is_reading, waiter, .. } = *self;
        *self = StartupCheck { last_inherited, is_reading, waiter, ..StartupCheck::default() };
    }

    pub(super) fn poll_notice(&mut self) -> Option<Notice> {
        self.results.pop_first().map(|(peer, is_equal)| Notice::DataCompared { peer, is_equal })
    }

    /// Continues the check of a verified store. Returns the member IDs for which the CORRUPT alarm must be raised.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal::Outvoted`] if a majority of the voters agrees on other data.
    pub(super) fn advance(
        &mut self,
        now: Instant,
        shared: &mut SharedState,
        checker: &mut CorruptionChecker,
        liveness: &PeerLiveness,
    ) -> Result<Vec<MemberId>, Fatal> {
        let has_input = std::mem::take(&mut self.has_input);
        let is_hashing = self.is_busy && self.peers.values().any(PeerComparison::is_hashing);
        if !has_input && !is_hashing && self.poll_at.is_some_and(|at| now < at) {
            return Ok(Vec::new());
        }
        self.poll_at = Some(now + shared.config.heartbeat);
        if self.is_outvoted {
            return Err(Fatal::Outvoted(shared.config.member));
        }
        let last_inherited = *self.last_inherited.get_or_insert_with(|| {
            let index = shared.raft.last_index();
            EntryId { index: index.0, term: shared.raft.term_at(index).unwrap_or_default().0 }
        });
        let Some(since) = self.begin(now, shared) else { return Ok(Vec::new()) };

        let is_reachable = |peer: MemberId| liveness.is_connected(peer) || liveness.is_responsive(now, peer);
        let mut comparer =
            Comparer { now, shared, checker, last_inherited, is_urgent: self.dispute.is_some() };
        self.compare(&mut comparer, is_reachable);
        let alarms = self.settle_dispute(&mut comparer, is_reachable)?;
        let is_active = |(id, peer): (&MemberId, &PeerComparison)| {
            peer.is_running() || (peer.is_due(now) && is_reachable(*id))
        };
        self.is_busy = self.dispute.is_some() || self.peers.iter().any(is_active);
        self.release_waiter(now, since, comparer.shared);
        Ok(alarms)
    }

    /// Takes the steps that precede the comparisons. Returns when those have begun, if they have.
    fn begin(&mut self, now: Instant, shared: &mut SharedState) -> Option<Instant> {
        let is_serving = shared.startup == StartupPhase::Serving && shared.raft.leader().is_some();
        match self.phase {
            Phase::Starting | Phase::Pausing { .. } if self.waiter.is_some() => self.read(now, shared),
            Phase::Starting if is_serving && shared.config.compares_at_startup => {
                self.phase = Phase::Pausing { until: now + shared.config.election_timeout() };
            }
            Phase::Pausing { until } if now >= until => self.read(now, shared),
            Phase::CaughtUp => {
                let ids = shared.store.members().members().map(|member| member.id);
                let peers = ids.filter(|id| *id != shared.config.member);
                self.peers = peers.map(|id| (id, PeerComparison::new(id, now))).collect();
                self.phase = Phase::Comparing { since: now };
            }
            Phase::Starting | Phase::Pausing { .. } | Phase::Comparing { .. } => {}
        }
        if let Phase::Comparing { since } = self.phase { Some(since) } else { None }
    }

    /// Requests a read index, unless one is pending or there is no leader.
    fn read(&mut self, now: Instant, shared: &mut SharedState) {
        if self.is_reading || shared.raft.leader().is_none() || shared.is_stopping {
            return;
        }
        self.is_reading = true;
        self.peers.values_mut().for_each(PeerComparison::on_read_begun);
        if shared.begin_read(now, Caller::Internal(InternalCall::StartupCheck)) == ReadStart::Ready {
            self.on_read(true);
        }
    }

    /// Continues the comparisons, and opens a dispute at the first difference.
    fn compare(&mut self, comparer: &mut Comparer<'_>, is_reachable: impl Fn(MemberId) -> bool) {
        let now = comparer.now;
        self.peers.retain(|id, _| comparer.shared.store.members().get(*id).is_some());
        let may_ask = comparer.shared.raft.leader().is_some()
            && !comparer.shared.is_stopping
            && !comparer.checker.is_checking();
        let mut may_hash = !self.peers.values().any(PeerComparison::is_hashing);
        for (&id, peer) in &mut self.peers {
            if !is_reachable(id) {
                peer.on_unreachable(now);
            } else if may_ask && peer.is_due(now) {
                peer.ask(comparer);
            }
            let (was_hashing, had_result) =
                (peer.is_hashing(), peer.is_equal() || peer.difference().is_some());
            peer.advance(may_hash, comparer);
            may_hash &= !peer.is_hashing();
            // Another comparison may have waited for this hash.
            self.has_input |= was_hashing && !peer.is_hashing();
            if !had_result && (peer.is_equal() || peer.difference().is_some()) {
                self.results.insert(id, peer.is_equal());
            }
        }
        if self.peers.values().any(PeerComparison::needs_read) {
            self.read(now, comparer.shared);
        }
        if self.peers.values().all(|peer| peer.difference().is_none()) {
            self.dispute = None;
        } else if self.dispute.is_none() {
            self.dispute = Some(Dispute { since: now, repeat_at: now });
            // The earlier results may be days old.
            let others =
                self.peers.values_mut().filter(|peer| !peer.is_running() && peer.difference().is_none());
            others.for_each(|peer| peer.repeat(now));
            self.has_input = true;
        }
    }

    /// Returns whether a majority of the voters is known to have this member's data.
    fn is_in_majority(&self, shared: &SharedState) -> bool {
        let is_equal = |id: &MemberId| {
            *id == shared.config.member || self.peers.get(id).is_some_and(PeerComparison::is_equal)
        };
        is_majority(voters(shared).filter(is_equal).count(), shared)
    }

    /// Returns the voters that differ from this member, with their latest hashes.
    fn differing_voters(&self, shared: &SharedState) -> Vec<(MemberId, KvHash)> {
        voters(shared).filter_map(|id| Some((id, self.peers.get(&id)?.difference()?.hash))).collect()
    }

    /// Acts on the dispute, if one is open. Returns the member IDs that need an alarm.
    fn settle_dispute(
        &mut self,
        comparer: &mut Comparer<'_>,
        is_reachable: impl Fn(MemberId) -> bool,
    ) -> Result<Vec<MemberId>, Fatal> {
        let Some(dispute) = &mut self.dispute else { return Ok(Vec::new()) };
        let (now, since) = (comparer.now, dispute.since);
        let may_repeat = now >= dispute.repeat_at;
        if may_repeat {
            dispute.repeat_at = now + comparer.shared.config.retry_interval();
        }
        let differing = self.differing_voters(comparer.shared);
        let count = |hash: &KvHash| differing.iter().filter(|(_, other)| other == hash).count();
        if differing.iter().any(|(_, hash)| is_majority(count(hash), comparer.shared)) {
            return Err(Fatal::Outvoted(comparer.shared.config.member));
        }
        if self.is_in_majority(comparer.shared) {
            return Ok(self.tell_outvoted(now, since, may_repeat, comparer.shared));
        }
        if is_majority(differing.len(), comparer.shared) {
            self.ask_for_common_revision(&differing, may_repeat, comparer);
        }
        if !may_repeat {
            return Ok(Vec::new());
        }

        let shared = &mut *comparer.shared;
        let is_awaited =
            |id: MemberId| is_reachable(id) && self.peers.get(&id).is_some_and(PeerComparison::is_pending);
        let timeouts = if voters(shared).any(is_awaited) { DISPUTE_TIMEOUTS } else { UNREACHABLE_TIMEOUTS };
        if differing.is_empty() || now < since + timeouts * shared.config.election_timeout() {
            return Ok(Vec::new());
        }
        if let Some(call) = self.waiter.take() {
            shared.events.push_back(Event::Failed { call, error: ApiError::Corrupt });
        }
        // The data of a learner says nothing about that of the voters, so it must not stop their writes.
        if !voters(shared).any(|id| id == shared.config.member) {
            return Ok(Vec::new());
        }
        if !has_alarm(ALL_MEMBERS, shared) {
            return Ok(vec![ALL_MEMBERS]);
        }
        self.peers
            .values_mut()
            .filter(|peer| peer.difference().is_some())
            .for_each(PeerComparison::mark_reported);
        Ok(Vec::new())
    }

    /// Asks the `differing` voters for hashes that show whether they agree with each other. In a busy cluster, each of
    /// them has hashed another revision. A voter that has only compacted less is asked again if the request `may_repeat`.
    fn ask_for_common_revision(
        &mut self,
        differing: &[(MemberId, KvHash)],
        may_repeat: bool,
        comparer: &mut Comparer<'_>,
    ) {
        let newest = differing.iter().map(|(_, hash)| (hash.revision, hash.compacted)).max();
        let Some((revision, compacted)) = newest else { return };
        for (id, hash) in differing {
            if hash.revision < revision || (hash.compacted < compacted && may_repeat) {
                self.peers.get_mut(id).expect("the voter has been compared").ask_again(revision, comparer);
            }
        }
    }

    /// Tells the peers that differ that they are outvoted. Returns those that have not stopped, and so need an alarm.
    fn tell_outvoted(
        &mut self,
        now: Instant,
        disputed_since: Instant,
        may_repeat: bool,
        shared: &mut SharedState,
    ) -> Vec<MemberId> {
        let mut alarms = Vec::new();
        for (&id, peer) in &mut self.peers {
            let Some(Answer { request_id, hash }) = peer.difference() else { continue };
            if !may_repeat && peer.told_at.is_some() {
                continue;
            }
            shared.outbox.send_hash(id, !request_id, HashBody::Response(hash));
            let stopped_at = *peer.told_at.get_or_insert(now) + shared.config.request_timeout;
            if has_alarm(id, shared) {
                peer.mark_reported();
            } else if disputed_since >= stopped_at {
                alarms.push(id);
            } else if now >= stopped_at {
                // A snapshot may have replaced the peer's data meanwhile, so only a new dispute leads to an alarm.
                peer.repeat(now);
            }
        }
        alarms
    }

    /// Lets the member serve once a majority has its data, or when no difference has been found and no hash is to be
    /// expected soon. The comparisons have begun at `since`.
    fn release_waiter(&mut self, now: Instant, since: Instant, shared: &mut SharedState) {
        let Some(call) = self.waiter else { return };
        let wait =
            if self.is_busy { shared.config.request_timeout } else { shared.config.election_timeout() };
        let has_timed_out = now >= since + wait
            && self.differing_voters(shared).is_empty()
            && !self.peers.values().any(PeerComparison::is_hashing);
        if has_timed_out || self.is_in_majority(shared) {
            self.waiter = None;
            shared.events.push_back(Event::Resume { call });
        }
    }
}

fn voters(shared: &SharedState) -> impl Iterator<Item = MemberId> {
    shared.store.members().members().filter(|member| !member.is_learner).map(|member| member.id)
}

fn is_majority(voter_count: usize, shared: &SharedState) -> bool {
    2 * voter_count > voters(shared).count()
}

fn has_alarm(member: MemberId, shared: &SharedState) -> bool {
    shared.store.alarms().any(|alarm| alarm == (member, AlarmKind::Corrupt))
}

#[cfg(test)]
mod tests;
