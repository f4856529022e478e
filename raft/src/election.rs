//! Leader election: timeouts, pre-votes, votes, leader stickiness, quorum checks and leader transfer.
//!
//! The rules are in thesis §3.4 (elections), §3.6.1 (only an up-to-date log can win), §3.10 (leader
//! transfer), and §4.2.3 and §9.6 (disruptive members). *Leader stickiness* means that a member ignores vote
//! requests while it has an active leader.
//!
//! Vote requests and vote replies, including rejections, are sent only after the state that they depend on is
//! durable. Otherwise a candidate could advertise entries, lose them in a crash, and still win with the votes
//! that were granted to the longer log.

use bytes::Bytes;

use crate::message::{Message, Payload};
use crate::progress::Progress;
use crate::quorum::{self, VoteResult};
use crate::raft::{LeaderTransfer, Raft, Role};
use crate::seeded;
use crate::types::{EntryKind, LogIndex, MemberId, NUMBER_MAX, Term};

/// The reason why a leader transfer could not be started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TransferError {
    /// This member is not the leader.
    #[error("cannot transfer leadership: this member is not the leader")]
    NotLeader {
        /// The current leader, if it is known.
        leader: Option<MemberId>,
    },
    /// The target is a learner or is not a member of the cluster.
    #[error("cannot transfer leadership: the target is not a voter")]
    NotAVoter,
}

impl Raft {
    /// Starts an election without waiting for the election timeout. The only voter of a cluster calls this at
    /// startup.
    ///
    /// The call has no effect on a leader, a member that is not a voter, a recovering member, or a member
    /// that is installing a snapshot. If a committed membership change has not been applied yet, the election
    /// starts when it has been.
    pub fn campaign(&mut self) {
        self.campaign_deferred = false;
        if self.is_leader() || !self.is_promotable() {
            return;
        }
        if self.has_unapplied_conf_change() {
            self.campaign_deferred = true;
        } else if self.config.pre_vote {
            self.become_pre_candidate();
        } else {
            self.become_candidate(false);
        }
    }

    /// Returns whether this member has voted, even for itself, or has accepted a leader since it was created.
    ///
    /// Until then it has promised nothing, so it may still return to the state from which it was created. A
    /// pre-vote and the adoption of a higher term are not promises.
    pub fn has_participated(&self) -> bool {
        self.has_participated
    }

    /// Starts transferring leadership to the voter `to`.
    ///
    /// The leader rejects proposals until the target has become leader or an election timeout has passed. A
    /// transfer to the leader itself succeeds immediately. A transfer to a different target replaces the one
    /// in progress.
    ///
    /// # Errors
    ///
    /// Returns [`TransferError::NotLeader`] if this member is not the leader, and
    /// [`TransferError::NotAVoter`] if `to` is not a voter.
    pub fn transfer(&mut self, to: MemberId) -> Result<(), TransferError> {
        if !self.is_leader() {
            return Err(TransferError::NotLeader { leader: self.leader });
        }
        if !self.conf.is_voter(to) {
            return Err(TransferError::NotAVoter);
        }
        if to == self.config.id || self.transfer.as_ref().is_some_and(|transfer| transfer.to == to) {
            return Ok(());
        }
        let forwarded = self.take_forwarded();
        self.transfer = Some(LeaderTransfer { to, elapsed: 0, forwarded });
        if !self.maybe_send_timeout_now(to) {
            self.send_append(to, true);
        }
        Ok(())
    }

    /// Makes a leader a follower of its term, without a successor. Unlike a transfer, this needs no other member to
    /// have the leader's whole log. The call has no effect on a member that is not the leader.
    pub fn step_down(&mut self) {
        if self.is_leader() {
            self.become_follower(self.term, None);
        }
    }

    /// Adds `ticks` to this member's election timeout until the next call, so that other members campaign first.
    ///
    /// The delay affects neither the member's votes nor an election that the leader or the caller asks for.
    pub fn set_campaign_delay(&mut self, ticks: u32) {
        self.campaign_delay = ticks;
        seeded!(IgnoreCampaignDelay, self.campaign_delay = 0);
    }

    /// Abandons the leader transfer, and proposes the entries that followers forwarded while it was in
    /// progress.
    pub(crate) fn abort_transfer(&mut self) {
        for data in self.take_forwarded() {
            self.propose_forwarded(data);
        }
    }

    /// Clears the leader transfer, if there is one, and returns the forwarded proposals that it had queued.
    fn take_forwarded(&mut self) -> Vec<Vec<Bytes>> {
        self.transfer.take().map(|transfer| transfer.forwarded).unwrap_or_default()
    }

    /// Tells `to` to start an election if it is the target of the leader transfer and has the whole log.
    /// Returns whether `TimeoutNow` was sent.
    pub(crate) fn maybe_send_timeout_now(&mut self, to: MemberId) -> bool {
        let is_target = self.transfer.as_ref().is_some_and(|transfer| transfer.to == to);
        let complete =
            self.peers.get(&to).is_some_and(|peer| peer.quorum_match_index() == self.log.last_index());
        if is_target && complete {
            self.send(to, Payload::TimeoutNow);
        }
        is_target && complete
    }

    /// Advances the election timer of a member that is not the leader, and campaigns when it expires.
    pub(crate) fn tick_election(&mut self) {
        // Expiry alone does not reset the counter; an election has to start. Otherwise a member that cannot
        // campaign would stay under leader stickiness forever.
        self.election_elapsed = self.election_elapsed.saturating_add(1);
        self.tick_failover();
        self.tick_restart();
        let is_due = self.election_elapsed >= self.election_timeout.saturating_add(self.campaign_delay);
        if is_due && !self.failover.is_supporting() {
            self.campaign();
        }
    }

    /// Advances the leader's timers for the quorum check and the leader transfer, and sends heartbeats.
    pub(crate) fn tick_leader(&mut self) {
        self.tick_failover();
        self.election_elapsed += 1;
        if self.election_elapsed >= self.config.election_ticks {
            self.election_elapsed = 0;
            if self.config.check_quorum && !self.check_quorum_active() {
                self.become_follower(self.term, None);
                return;
            }
        }
        if let Some(transfer) = &mut self.transfer {
            transfer.elapsed += 1;
            if transfer.elapsed >= self.config.election_ticks {
                self.abort_transfer();
            }
        }
        self.broadcast_heartbeat();
    }

    /// Returns whether a majority has responded since the previous check, and starts a new check interval.
    fn check_quorum_active(&mut self) -> bool {
        let local_id = self.config.id;
        let result = quorum::tally(&self.conf.voters, |id| {
            Some(id == local_id || self.peers.get(&id).is_some_and(|peer| peer.active))
        });
        for peer in self.peers.values_mut() {
            peer.active = false;
        }
        seeded!(LeadWithoutQuorum, return true);
        result == VoteResult::Won
    }

    /// Returns whether leader stickiness applies: this member has had contact with its leader within the
    /// minimum election timeout, and therefore ignores vote requests (thesis §4.2.3).
    pub fn has_active_leader(&self) -> bool {
        seeded!(IgnoreActiveLeader, return false);
        self.config.check_quorum
            && self.leader.is_some()
            && !self.failover.has_given_up
            && self.election_elapsed < self.config.election_ticks
    }

    /// Returns whether this member is eligible to become leader. In the last valid term no member is, because
    /// the next term could not be sent or restored.
    fn is_promotable(&self) -> bool {
        if self.must_wait_for_state() {
            return false;
        }
        self.conf.is_voter(self.config.id)
            && self.recovering.is_none()
            && !self.log.is_installing()
            && self.term.0 < NUMBER_MAX
    }

    fn has_unapplied_conf_change(&self) -> bool {
        let mut unapplied = self.log.unapplied_conf_changes();
        unapplied.any(|entry| entry.index <= self.log.commit() && !self.is_in_effect_without_state(entry))
    }

    /// Records `from` as the leader of the current term after receiving a message that only a leader sends.
    pub(crate) fn accept_leader(&mut self, from: MemberId) {
        if self.role != Role::Follower {
            self.become_follower(self.term, Some(from));
        }
        assert!(
            self.leader.is_none_or(|leader| leader == from),
            "term {} has two leaders: {from} and {:?}",
            self.term,
            self.leader
        );
        self.leader = Some(from);
        self.has_participated = true;
        self.election_elapsed = 0;
        self.failover.on_leader_heard();
    }

    pub(crate) fn become_follower(&mut self, term: Term, leader: Option<MemberId>) {
        self.reset_role(term, Role::Follower, leader);
    }

    fn become_pre_candidate(&mut self) {
        self.reset_role(self.term, Role::PreCandidate, None);
        self.votes.insert(self.config.id, true);
        let payload = Payload::PreVote { last_index: self.log.last_index(), last_term: self.log.last_term() };
        for to in self.other_voters() {
            let message = Message { term: self.term.next(), ..self.message(to, payload.clone()) };
            self.outbox.send(message);
        }
        self.count_votes();
    }

    /// Starts an election in the next term. `transfer` is true if the previous leader requested the election.
    fn become_candidate(&mut self, transfer: bool) {
        self.reset_role(self.term.next(), Role::Candidate, None);
        self.set_hard_state(self.term, Some(self.config.id));
        let (last_index, last_term) = (self.log.last_index(), self.log.last_term());
        // Like any other vote, the candidate's own vote counts only when it is durable. It is queued as a
        // message to itself, which `persisted` passes to `handle_own_vote`.
        self.send_durable(self.config.id, self.vote_reply(true));
        for to in self.other_voters() {
            self.send_durable(to, Payload::Vote { last_index, last_term, transfer });
        }
    }

    fn become_leader(&mut self) {
        assert_eq!(self.role, Role::Candidate, "only a candidate can become leader (term {})", self.term);
        self.reset_role(self.term, Role::Leader, Some(self.config.id));
        self.forwards.begin_term();
        let next = self.log.last_index().next();
        for peer in self.peers.values_mut() {
            *peer = Progress::new(&self.config, next);
        }
        // Any inherited entry could be a membership change. Assume that the last one is, to avoid scanning
        // the log.
        self.pending_conf_index = self.log.last_index();
        self.quota_released_index = self.log.commit().min(self.log.stable());
        let inherited = self.log.range(self.quota_released_index.next(), self.log.last_index());
        self.pending_bytes = inherited.map(crate::log::entry_bytes).sum();
        // Entries from earlier terms are committed only together with an entry from the current term (thesis
        // §3.6.2), so the leader appends an empty one.
        self.append_entry(EntryKind::Normal, Bytes::new());
        self.after_append();
        self.hand_over_without_state();
    }

    /// Switches to `role` in `term`, clears the state of the previous role, and draws a new election timeout.
    fn reset_role(&mut self, term: Term, role: Role, leader: Option<MemberId>) {
        if term > self.term {
            self.set_hard_state(term, None);
        }
        if self.is_leader() {
            self.reads.drop_all();
        }
        self.announcements.clear();
        self.failover.reset();
        self.await_commit_confirmation();
        self.role = role;
        self.leader = leader;
        self.votes.clear();
        self.transfer = None;
        self.campaign_deferred = false;
        self.election_elapsed = 0;
        self.election_timeout = self.config.election_ticks + self.random.below(self.config.election_ticks);
    }

    /// Responds to a pre-vote request for `term` without changing this member's term or vote.
    pub(crate) fn handle_pre_vote(
        &mut self,
        from: MemberId,
        term: Term,
        last_index: LogIndex,
        last_term: Term,
    ) {
        if self.recovering.is_some() {
            return;
        }
        let can_vote = term > self.term || self.may_vote_for(from);
        let mut up_to_date = self.log.is_candidate_up_to_date(last_index, last_term);
        seeded!(IgnoreCompleteness, up_to_date = true);
        if !up_to_date {
            self.on_lagging_candidate(from);
        }
        let granted = can_vote && up_to_date;
        let is_for_next_term = term > self.term;
        let term = if granted { term } else { self.term };
        let reply = Message { term, ..self.message(from, self.pre_vote_reply(granted)) };
        self.send_after(self.outbox.tail(), reply);
        if granted {
            // Of two pre-candidates, only one may go on, or they would split the vote.
            let is_longer = (last_term, last_index) > (self.log.last_term(), self.log.last_index());
            if self.role == Role::PreCandidate && (is_longer || from < self.config.id) {
                self.become_follower(self.term, None);
            }
            self.support_candidate();
        } else if is_for_next_term {
            // This member's log is longer, so it can win where the sender cannot.
            self.campaign_early();
        }
    }

    pub(crate) fn handle_vote(&mut self, from: MemberId, last_index: LogIndex, last_term: Term) {
        if self.recovering.is_some() {
            return;
        }
        let mut up_to_date = self.log.is_candidate_up_to_date(last_index, last_term);
        seeded!(IgnoreCompleteness, up_to_date = true);
        if !up_to_date {
            self.on_lagging_candidate(from);
        }
        let granted = self.may_vote_for(from) && up_to_date;
        if granted {
            self.set_hard_state(self.term, Some(from));
            self.election_elapsed = 0;
            self.support_candidate();
        }
        self.send_durable(from, self.vote_reply(granted));
    }

    pub(crate) fn pre_vote_reply(&self, granted: bool) -> Payload {
        let (commit, commit_term) = self.log.commit_point();
        Payload::PreVoteReply { granted, commit, commit_term }
    }

    fn vote_reply(&self, granted: bool) -> Payload {
        let (commit, commit_term) = self.log.commit_point();
        Payload::VoteReply { granted, commit, commit_term }
    }

    /// Advances the commit index to the one in a vote reply, if this member's log has the same entry there.
    ///
    /// A cluster of two voters needs this after one of them is removed. If the remaining voter restarts and
    /// has forgotten that the removal was committed, it waits for the vote of the removed member, which may
    /// have the longer log. The removed member knows that it was removed and cannot campaign, so no leader
    /// would ever be elected.
    pub(crate) fn learn_commit(&mut self, commit: LogIndex, commit_term: Term) {
        if self.is_leader() || !self.log.matches(commit, commit_term) || !self.commit_to(commit) {
            return;
        }
        if self.role != Role::Follower && self.has_unapplied_conf_change() {
            self.become_follower(self.term, None);
            self.campaign_deferred = true;
        }
    }

    fn may_vote_for(&self, candidate: MemberId) -> bool {
        self.vote == Some(candidate) || (self.vote.is_none() && self.leader.is_none())
    }

    pub(crate) fn handle_pre_vote_reply(&mut self, from: MemberId, term: Term, granted: bool) {
        // A granted pre-vote carries the requested term. A rejection carries the voter's own term.
        let expected_term = if granted { self.term.next() } else { self.term };
        if self.role == Role::PreCandidate && term == expected_term {
            self.record_vote(from, granted);
        }
    }

    pub(crate) fn handle_vote_reply(&mut self, from: MemberId, granted: bool) {
        if self.role == Role::Candidate {
            self.record_vote(from, granted);
        }
    }

    /// Counts this member's vote for itself now that it is durable, unless that election is already over.
    pub(crate) fn handle_own_vote(&mut self, message: &Message) {
        if message.term == self.term {
            self.handle_vote_reply(self.config.id, true);
        }
    }

    /// Records a vote. Only the first reply from each voter counts, and replies from non-voters are ignored.
    fn record_vote(&mut self, from: MemberId, granted: bool) {
        let mut is_voter = self.conf.is_voter(from);
        seeded!(CountLearnerVote, is_voter = true);
        if is_voter {
            self.votes.entry(from).or_insert(granted);
            self.count_votes();
        }
    }

    fn count_votes(&mut self) {
        let vote_of = |id| self.votes.get(&id).copied();
        let mut result = quorum::tally(&self.conf.voters, vote_of);
        seeded!(CountLearnerVote, result = quorum::tally(&self.tracked_members(), vote_of));
        let lacks_pre_vote =
            self.needs_all_pre_votes() && self.conf.voters.iter().any(|id| vote_of(*id) != Some(true));
        match (result, self.role) {
            (VoteResult::Won, Role::PreCandidate) if lacks_pre_vote => {}
            (VoteResult::Won, Role::PreCandidate) => self.become_candidate(false),
            (VoteResult::Won, _) => self.become_leader(),
            (VoteResult::Lost, _) => self.become_follower(self.term, None),
            (VoteResult::Pending, _) => {}
        }
    }

    /// Starts an election at the leader's request. The election skips the pre-vote and overrides leader
    /// stickiness on the other voters.
    pub(crate) fn handle_timeout_now(&mut self, from: MemberId) {
        if self.leader == Some(from) && self.is_promotable() && !self.has_unapplied_conf_change() {
            self.become_candidate(true);
        }
    }

    pub(crate) fn other_voters(&self) -> Vec<MemberId> {
        seeded!(CountLearnerVote, return self.peers.keys().copied().collect());
        self.conf.voters.iter().copied().filter(|&id| id != self.config.id).collect()
    }
}
