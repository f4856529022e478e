//! Membership changes, from the client's request to the applied configuration.
//!
//! A client may request a change at any member, which forwards it to the leader. Raft allows only one change
//! at a time, so the leader queues each change until the previous one is applied. It then validates the
//! change against the current health of the peers, and either proposes it or rejects it at once. The member
//! that received the request responds when it has applied the change itself.
//!
//! Like a write, a change is proposed at most once. The leader accepts a forwarded change only once, and only
//! if it was sent in the leader's own term. A lost change is not sent again; its client gets a timeout, which
//! means that the outcome is unknown.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use raft::{ConfChange, ConfChangeError, MemberId, ProposeError, Raft, StepError, Term};
use storage::seeded;

use crate::apply::ApplyResult;
use crate::checkpoint_meta::IndexedConfState;
use crate::command::RequestId;
use crate::error::ApiError;
use crate::membership::change::MemberProposal;
use crate::membership::version::{EntryType, VersionSupport};
use crate::membership::{ChangeRejection, ClusterMembers, MemberChange, guards};
use crate::mvcc::CacheMiss;
use crate::replica::message::{MembershipBody, Outbox};
use crate::replica::peers::liveness::PeerLiveness;
use crate::replica::{Config, WritableStore};
use crate::response::Response;

/// Maximum number of changes that may be pending at one member, and that may be queued at the leader.
const PENDING_MAX: usize = 64;

/// Maximum number of forwarded changes that a leader accepts in one term.
const ACCEPTED_PER_TERM_MAX: usize = 10_000;

/// The membership changes that have been requested and not yet applied.
#[derive(Debug)]
pub(super) struct ConfChanges {
    local_id: MemberId,
    learners_max: u16,
    strict_reconfig: bool,
    versions: VersionSupport,
    request_timeout: Duration,
    /// The changes that were requested at this member and have no response yet.
    local: BTreeMap<RequestId, LocalChange>,
    /// On the leader, the changes that wait for the previous one to be applied.
    queue: VecDeque<QueuedChange>,
    /// On the leader, the sender and request ID of each forwarded change accepted in `accepted_term`, to
    /// detect duplicates.
    accepted: BTreeSet<(MemberId, RequestId)>,
    accepted_term: Term,
}

#[derive(Debug)]
struct LocalChange {
    proposal: MemberProposal,
    stage: Stage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// The change waits for a leader.
    Unsent,
    /// This member is the leader, and the change is in its queue.
    Queued,
    /// The change has been proposed or forwarded, so it may take effect.
    Sent,
}

#[derive(Debug)]
struct QueuedChange {
    /// The member at which the change was requested.
    from: MemberId,
    request: RequestId,
    proposal: MemberProposal,
    /// The deadline of a forwarded change. Local changes expire together with the other proposals.
    deadline: Option<Instant>,
}

/// The result of [`ConfChanges::poll`].
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct PollOutcome {
    /// Whether a change was proposed to Raft.
    pub proposed: bool,
    /// The local changes that this member rejected as leader. The replica must fail them.
    pub rejected: Vec<(RequestId, ApiError)>,
}

impl ConfChanges {
    pub(super) fn new(config: &Config) -> ConfChanges {
        ConfChanges {
            local_id: config.member,
            learners_max: config.learners_max,
            strict_reconfig: config.strict_reconfig,
            versions: config.versions,
            request_timeout: config.request_timeout,
            local: BTreeMap::new(),
            queue: VecDeque::new(),
            accepted: BTreeSet::new(),
            accepted_term: Term(0),
        }
    }

    /// Checks the limits on the changes.
    pub(super) fn check_invariants(&self) {
        assert!(self.local.len() <= PENDING_MAX, "{} local changes are pending", self.local.len());
        assert!(
            self.accepted.len() <= ACCEPTED_PER_TERM_MAX,
            "{} changes were accepted in term {}",
            self.accepted.len(),
            self.accepted_term
        );
    }

    /// Returns whether the limit on pending local changes has been reached.
    pub(super) fn is_full(&self) -> bool {
        self.local.len() >= PENDING_MAX
    }

    /// Adds a change that was requested at this member.
    pub(super) fn submit(&mut self, request: RequestId, change: MemberChange) {
        let proposal = MemberProposal { change, request: Some(request), learners_max: self.learners_max };
        let replaced = self.local.insert(request, LocalChange { proposal, stage: Stage::Unsent });
        assert!(replaced.is_none(), "{request:?} was submitted twice");
    }

    /// Returns whether a change that registers this member's name and client URLs is pending.
    pub(super) fn is_registering(&self) -> bool {
        self.local.values().any(|local| matches!(local.proposal.change, MemberChange::Register { .. }))
    }

    /// Returns whether `request` is a pending local change that has been proposed or forwarded.
    pub(super) fn was_sent(&self, request: RequestId) -> bool {
        self.local.get(&request).is_some_and(|local| local.stage == Stage::Sent)
    }

    /// Returns a pending local change that removes this member and has been proposed or forwarded.
    pub(super) fn sent_own_removal(&self) -> Option<RequestId> {
        let is_own_removal = |local: &LocalChange| {
            local.stage == Stage::Sent && local.proposal.change == MemberChange::Remove(self.local_id)
        };
        self.local.iter().find(|(_, local)| is_own_removal(local)).map(|(request, _)| *request)
    }

    /// Forgets `request`, which has received its response. It need not be a membership change.
    pub(super) fn on_completed(&mut self, request: RequestId) {
        self.local.remove(&request);
    }

    /// Takes `request` out of the queue. Returns true if it is a change that has not been sent, and so is
    /// certain to have no effect.
    pub(super) fn withdraw(&mut self, request: RequestId) -> bool {
        let is_unsent = self.local.get(&request).is_some_and(|local| local.stage != Stage::Sent);
        if is_unsent {
            self.queue.retain(|queued| queued.request != request);
        }
        is_unsent
    }

    /// Queues a change that a peer forwarded to the leader of `term`, unless it is a duplicate or this member
    /// is not that leader.
    ///
    /// # Errors
    ///
    /// Returns [`StepError::Malformed`] if the change cannot be decoded.
    pub(super) fn on_forwarded(
        &mut self,
        now: Instant,
        (from, request): (MemberId, RequestId),
        term: Term,
        change: &ConfChange,
        raft: &Raft,
        outbox: &mut Outbox,
    ) -> Result<(), StepError> {
        let proposal = MemberProposal::decode(change).ok_or(StepError::Malformed)?;
        if !raft.is_leader() || term != raft.term() {
            return Ok(());
        }
        if self.accepted_term != term {
            assert!(term > self.accepted_term, "term {term} follows term {}", self.accepted_term);
            self.accepted_term = term;
            self.accepted.clear();
        }
        if self.accepted.contains(&(from, request)) {
            return Ok(());
        }
        if self.accepted.len() >= ACCEPTED_PER_TERM_MAX || self.queue.len() >= PENDING_MAX {
            outbox.send_membership(
                from,
                MembershipBody::Rejected { request_id: request.0, reason: ChangeRejection::TooManyRequests },
            );
            return Ok(());
        }
        self.accepted.insert((from, request));
        let proposal = MemberProposal { request: Some(request), ..proposal };
        self.queue.push_back(QueuedChange {
            from,
            request,
            proposal,
            deadline: Some(now + self.request_timeout),
        });
        Ok(())
    }

    /// On the leader, validates and proposes the next queued change. On any other member, forwards the local
    /// changes.
    pub(super) fn poll(
        &mut self,
        now: Instant,
        raft: &mut Raft,
        members: &ClusterMembers,
        liveness: &PeerLiveness,
        outbox: &mut Outbox,
    ) -> PollOutcome {
        let mut outcome = PollOutcome::default();
        if !raft.is_leader() {
            self.clear_queue();
            self.forward_local(raft, outbox);
            return outcome;
        }
        self.enqueue_local();
        while raft.accepts_conf_changes()
            && let Some(next) = self.queue.pop_front()
        {
            if next.deadline.is_some_and(|deadline| deadline <= now) {
                continue;
            }
            let is_local = next.from == self.local_id;
            match self.validate_and_propose(now, &next.proposal, false, raft, members, liveness) {
                Ok(()) => {
                    outcome.proposed = true;
                    if let Some(local) = self.local.get_mut(&next.request).filter(|_| is_local) {
                        local.stage = Stage::Sent;
                    }
                }
                Err(reason) if is_local => outcome.rejected.push((next.request, reason.into())),
                Err(reason) => outbox.send_membership(
                    next.from,
                    MembershipBody::Rejected { request_id: next.request.0, reason },
                ),
            }
        }
        outcome
    }

    fn enqueue_local(&mut self) {
        for (&request, local) in self.local.iter_mut().filter(|(_, local)| local.stage == Stage::Unsent) {
            local.stage = Stage::Queued;
            let proposal = local.proposal.clone();
            self.queue.push_back(QueuedChange { from: self.local_id, request, proposal, deadline: None });
        }
    }

    /// Empties the queue after leadership was lost. Local changes go to the next leader. Forwarded changes
    /// are dropped and time out at their sender.
    fn clear_queue(&mut self) {
        for QueuedChange { request, .. } in self.queue.drain(..) {
            if let Some(local) = self.local.get_mut(&request).filter(|local| local.stage == Stage::Queued) {
                local.stage = Stage::Unsent;
            }
        }
    }

    fn forward_local(&mut self, raft: &Raft, outbox: &mut Outbox) {
        assert!(self.queue.is_empty(), "a follower has queued {:?}", self.queue);
        let Some(leader) = raft.leader().filter(|_| raft.accepts_proposals()) else { return };
        for (request, local) in self.local.iter_mut().filter(|(_, local)| local.stage == Stage::Unsent) {
            local.stage = Stage::Sent;
            let change = local.proposal.encode();
            outbox.send_membership(
                leader,
                MembershipBody::Change { term: raft.term(), request_id: request.0, change },
            );
        }
    }

    /// Proposes a change on a leader that accepts one now. The strict check does not apply if the change `is_exempt`.
    pub(super) fn validate_and_propose(
        &self,
        now: Instant,
        proposal: &MemberProposal,
        is_exempt: bool,
        raft: &mut Raft,
        members: &ClusterMembers,
        liveness: &PeerLiveness,
    ) -> Result<(), ChangeRejection> {
        assert!(raft.is_leader(), "a member that does not lead term {} proposes {proposal:?}", raft.term());
        let change = &proposal.change;
        // The attributes of the cluster change only by the leader's own decision.
        let entry = EntryType::of_change(change);
        if entry == EntryType::SetCluster || !self.versions.allows(entry, members.attributes().version) {
            return Err(ChangeRejection::NotCapable);
        }
        if let MemberChange::Promote(id) = change {
            if members.get(*id).is_some_and(|member| !member.is_learner) {
                return Err(ChangeRejection::MemberNotLearner);
            }
            match raft.is_in_sync(*id) {
                None => return Err(ChangeRejection::MemberNotFound),
                Some(true) if liveness.stuck_cause(*id).is_none() => {}
                Some(_) => return Err(ChangeRejection::LearnerNotReady),
            }
        }
        if self.strict_reconfig && !is_exempt {
            guards::check(members, change, |id| liveness.reliability(now, id))?;
        }
        // The entry carries the leader's limit on learners, so that every member applies the change in the
        // same way.
        let proposal = MemberProposal { learners_max: self.learners_max, ..proposal.clone() };
        match raft.propose_conf_change(&proposal.encode()) {
            Ok(_) => Ok(()),
            Err(ProposeError::TooManyRequests) => Err(ChangeRejection::TooManyRequests),
            Err(ProposeError::InvalidConfChange(reason)) => Err(match reason {
                ConfChangeError::LastVoter => ChangeRejection::NotEnoughStartedMembers,
                // Raft treats adding an existing ID as a promotion. For an `Add`, it means that the member
                // exists.
                ConfChangeError::AlreadyVoter => ChangeRejection::MemberExists,
                ConfChangeError::LearnerNotReady if matches!(change, MemberChange::Add(_)) => {
                    ChangeRejection::MemberExists
                }
                ConfChangeError::LearnerNotReady => ChangeRejection::LearnerNotReady,
                ConfChangeError::ZeroId => ChangeRejection::MemberNotFound,
            }),
            Err(error) => {
                unreachable!("Raft was ready for a configuration change but rejected it with {error:?}")
            }
        }
    }
}

/// Applies committed membership changes, and tracks which of them Raft's configuration already includes.
#[derive(Debug)]
pub(super) struct ActiveConf {
    /// The index of the newest change that Raft's configuration includes.
    index: u64,
    /// The number of changes applied since the process started, including replayed ones.
    applied_count: u64,
}

impl ActiveConf {
    pub(super) fn new(index: u64) -> ActiveConf {
        ActiveConf { index, applied_count: 0 }
    }

    pub(super) fn index(&self) -> u64 {
        self.index
    }

    /// Sets the index for a configuration that comes from a snapshot instead of an entry.
    pub(super) fn set_index(&mut self, index: u64) {
        self.index = index;
    }

    pub(super) fn applied_count(&self) -> u64 {
        self.applied_count
    }

    /// Applies the change in the entry at `index`, and returns the result for its caller. `proposal` is the
    /// decoded form of `change`.
    ///
    /// Raft sees each change only once. After a restart it begins with the newest configuration, and replayed
    /// changes are not passed to it: returning to an older configuration, even briefly, could allow two
    /// disjoint quorums. The stored names and URLs are ordinary state, and always correspond to the last
    /// applied entry.
    ///
    /// # Errors
    ///
    /// Returns the cache miss if an index page must be loaded first. The call must then be repeated.
    pub(super) fn apply(
        &mut self,
        index: u64,
        change: &ConfChange,
        proposal: &MemberProposal,
        store: &mut WritableStore,
        raft: &mut Raft,
    ) -> Result<ApplyResult, CacheMiss> {
        if let Err(error) = store.members().check(&proposal.change, proposal.learners_max) {
            return Ok(Err(error));
        }
        let mut is_new = index > self.index;
        seeded!(ApplyConfChangeTwice, is_new = true);
        let current = raft.conf_state();
        let conf_state = if is_new { current.after(change) } else { current.clone() };
        store.put_raft_config(&IndexedConfState { conf_state, index: self.index.max(index) }.encode())?;
        store.change_members(&proposal.change)?;
        self.applied_count += 1;
        if is_new {
            self.index = index;
            raft.apply_conf_change(change);
        }
        let members = store.members().members().cloned().collect();
        Ok(Ok(Response::Members { revision: store.applied_revision(), members }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::record::MemberRow;
    use crate::replica::tests::fixtures::{Clock, active_peers, config, leader};
    use crate::types::Member;

    #[test]
    fn voter_that_has_just_disconnected_does_not_count_as_healthy() {
        let (clock, changes) = (Clock::new(), ConfChanges::new(&config()));
        let rows = [1, 2, 3].map(|id| {
            MemberRow::Member(Member { id: MemberId(id), name: format!("m{id}"), ..Member::default() })
        });
        let members = ClusterMembers::from_rows(rows.to_vec());
        let mut liveness = active_peers(clock.at(0), &[MemberId(2), MemberId(3)]);
        for millis in (0..=10_000).step_by(500) {
            liveness.on_message(clock.at(millis), MemberId(2));
            liveness.on_message(clock.at(millis), MemberId(3));
        }
        let remove = |id, liveness: &PeerLiveness| {
            let proposal =
                MemberProposal { change: MemberChange::Remove(id), request: None, learners_max: 1 };
            changes.validate_and_propose(
                clock.at(10_000),
                &proposal,
                false,
                &mut leader(),
                &members,
                liveness,
            )
        };
        assert_eq!(remove(MemberId(2), &liveness), Ok(()));
        liveness.on_disconnected(MemberId(3));
        assert_eq!(remove(MemberId(2), &liveness), Err(ChangeRejection::UnhealthyCluster));
        assert_eq!(remove(MemberId(3), &liveness), Ok(()));
    }

    #[test]
    fn leader_accepts_a_forwarded_change_once_and_only_in_its_own_term() {
        let (now, raft, mut outbox) = (Clock::new().at(0), leader(), Outbox::new(MemberId(1)));
        let mut changes = ConfChanges::new(&config());
        let change = MemberProposal {
            change: MemberChange::Remove(MemberId(3)),
            request: Some(RequestId(7)),
            learners_max: 1,
        }
        .encode();
        for (term, queued) in [(Term(raft.term().0 - 1), 0), (raft.term(), 1), (raft.term(), 1)] {
            changes
                .on_forwarded(now, (MemberId(2), RequestId(7)), term, &change, &raft, &mut outbox)
                .unwrap();
            assert_eq!(changes.queue.len(), queued);
        }
    }

    #[test]
    fn leader_rejects_invalid_changes_and_proposes_one_at_a_time() {
        let (now, mut raft, mut outbox) = (Clock::new().at(0), leader(), Outbox::new(MemberId(1)));
        let mut changes = ConfChanges::new(&Config { strict_reconfig: false, ..config() });
        changes.submit(RequestId(1), MemberChange::Promote(MemberId(9)));
        changes.submit(RequestId(2), MemberChange::Remove(MemberId(2)));
        changes.submit(RequestId(3), MemberChange::Remove(MemberId(3)));
        let rows = [1, 2, 3].map(|id| MemberRow::Member(Member { id: MemberId(id), ..Member::default() }));
        let members = ClusterMembers::from_rows(rows.to_vec());
        let outcome = changes.poll(
            now,
            &mut raft,
            &members,
            &active_peers(now, &[MemberId(2), MemberId(3)]),
            &mut outbox,
        );
        assert_eq!(
            outcome,
            PollOutcome { proposed: true, rejected: vec![(RequestId(1), ApiError::MemberNotFound)] }
        );
        assert!(!changes.withdraw(RequestId(2)), "a proposed change may still take effect");
        assert!(changes.withdraw(RequestId(3)), "a queued change can be withdrawn");
    }
}
