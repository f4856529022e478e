//! The recovering state of a member that has lost acknowledged data. The Raft thesis assumes that this never
//! happens.
//!
//! A recovering member stores entries, but it does not vote, campaign, serve linearizable reads or count
//! toward a quorum. It may take part again once it cannot contradict anything that it did before the loss. If
//! its disk still shows the highest term and index that it may have acknowledged, it only has to catch up to
//! them. After an *unknown loss*, such as an emptied or rolled-back disk, it has to ask the other voters:
//!
//! 1. It sends a `TermRequest` to every other voter. The request carries a number that is unique to this
//!    process run, so a report that was sent before the loss cannot be mistaken for a response.
//! 2. It adopts the highest term among the reports. A candidate makes its term durable before it requests
//!    votes, so that term is at least as high as any in which this member voted for another member or
//!    acknowledged an entry.
//! 3. It catches up with a leader of that term or a later one, up to an entry of the leader's own term and up
//!    to the end of the log that the leader reported. It then has every entry that it may have helped to
//!    commit, even if one of its old acknowledgements is still in the network.
//!
//! The member may not know the membership at first. It learns it from the leader's log or snapshot, and asks
//! each voter as it appears.
//!
//! An emptied member may have bootstrapped before it learnt of its loss. A cluster that was restored from a
//! snapshot has the same indexes and terms at the start of its log, but there they stand for the restored
//! state. Such a member therefore trusts its bootstrap entries only if the leader sends its log from the
//! first entry on. A leader that cannot do that sends a snapshot.

use std::collections::BTreeMap;

use crate::confchange::{ConfChange, ConfChangeOp};
use crate::message::Payload;
use crate::quorum;
use crate::raft::{Raft, Role};
use crate::restore::BOOTSTRAP_TERM;
use crate::seeded;
use crate::types::{Entry, EntryKind, LogIndex, MemberId, NUMBER_MAX, Term};

/// The highest term and index that a member may have acknowledged before it lost data. See
/// [`Restored::recovering`](crate::Restored::recovering).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecoveryTarget {
    /// The highest term in which the member may have acknowledged an entry or voted.
    pub term: Term,
    /// The highest index that the member may have acknowledged.
    pub index: LogIndex,
}

impl RecoveryTarget {
    /// The target of a member that may have acknowledged anything, and may have lost its term and vote. Such
    /// a member recovers only after every other voter has reported its term.
    pub const UNKNOWN: Self = Self { term: Term(u64::MAX), index: LogIndex(u64::MAX) };
}

/// The latest report of each voter that has responded to this process run's `TermRequest`.
pub(crate) type TermReports = BTreeMap<MemberId, TermReport>;

/// The state of another member at some moment after this process started.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TermReport {
    pub(crate) term: Term,
    pub(crate) last_index: LogIndex,
    /// Whether that member was recovering too, and so may have forgotten a higher term.
    pub(crate) recovering: bool,
}

impl Raft {
    /// Reports evidence that this member has lost an unknown amount of durable state. The member steps down
    /// if it is the leader, and enters the recovering state with [`RecoveryTarget::UNKNOWN`].
    ///
    /// This opens a write. The caller must store [`recovery_target`](Self::recovery_target) no later than
    /// that write, because the replies that follow it make the leader discard its evidence of the loss.
    pub fn report_data_loss(&mut self) {
        if self.has_unknown_loss() {
            return;
        }
        self.recovering = Some(RecoveryTarget::UNKNOWN);
        self.term_reports.clear();
        self.hard_state_position = self.outbox.open_write();
        self.become_follower(self.term, self.leader.filter(|_| !self.is_leader()));
    }

    /// Returns the state that this member must reach to finish recovering, or `None` if it is not recovering.
    ///
    /// The value changes when recovery ends, and when a message from the leader proves a loss. The caller
    /// stores it together with the next write, and passes it to the next process run.
    pub fn recovery_target(&self) -> Option<RecoveryTarget> {
        self.recovering
    }

    /// Returns whether this member is recovering with [`RecoveryTarget::UNKNOWN`].
    pub fn has_unknown_loss(&self) -> bool {
        self.recovering == Some(RecoveryTarget::UNKNOWN)
    }

    /// Returns whether this member is the leader and `peer` has reported that it is recovering.
    pub fn is_follower_recovering(&self, peer: MemberId) -> bool {
        self.is_leader() && self.peers.get(&peer).is_some_and(|progress| !progress.counts_for_quorum)
    }

    /// Returns the voters whose term this member still needs in order to recover from an unknown loss.
    ///
    /// Every other voter must report. A voter that is recovering itself may have forgotten a term, so its
    /// report is enough only if every majority includes a voter that is not recovering.
    pub fn awaited_voters(&self) -> Vec<MemberId> {
        if !self.has_unknown_loss() {
            return Vec::new();
        }
        let voters = &self.conf.voters;
        let is_intact = |id: &MemberId| self.term_reports.get(id).is_some_and(|report| !report.recovering);
        let doubtful_count = voters.iter().filter(|id| !is_intact(id)).count();
        let has_enough = doubtful_count < quorum::majority(voters.len());
        let is_awaited = |id: &MemberId| !(is_intact(id) || has_enough && self.term_reports.contains_key(id));
        voters.iter().copied().filter(|id| *id != self.config.id && is_awaited(id)).collect()
    }

    /// Asks the awaited voters for their terms. This runs on every tick, because messages can be lost.
    pub(crate) fn request_terms(&mut self) {
        for to in self.awaited_voters() {
            self.send(to, Payload::TermRequest { nonce: self.config.nonce });
        }
    }

    /// Reports the term and the end of the log.
    ///
    /// A former leader of the current term reports an index that no log reaches. It may have lost entries in a
    /// crash that the other members had committed, so the sender must catch up with a later leader.
    pub(crate) fn handle_term_request(&mut self, from: MemberId, nonce: u64) {
        let may_have_led =
            self.vote == Some(self.config.id) && !matches!(self.role, Role::Leader | Role::Candidate);
        let last_index = if may_have_led { LogIndex(NUMBER_MAX) } else { self.log.last_index() };
        let recovering = self.is_recovering();
        self.send_in_term(from, Payload::TermReport { nonce, last_index, recovering });
    }

    /// Records a report. The caller has already adopted its term if that is higher than the current one.
    pub(crate) fn handle_term_report(&mut self, from: MemberId, nonce: u64, report: TermReport) {
        let is_settled = self.term_reports.get(&from).is_some_and(|known| !known.recovering);
        if self.has_unknown_loss() && nonce == self.config.nonce && self.conf.is_voter(from) && !is_settled {
            self.term_reports.insert(from, report);
        }
    }

    /// Compares the log with the last entry that the leader says this member has acknowledged, and starts
    /// recovering if that entry is gone. `term` is zero if the leader has compacted the entry.
    ///
    /// Returns whether the log is known to match the leader's up to `index`.
    pub(crate) fn check_acknowledged(&mut self, index: LogIndex, term: Term) -> bool {
        if index <= self.log.commit() || self.log.matches(index, term) {
            return true;
        }
        seeded!(IgnoreLostEntries, return true);
        let is_lost = index > self.log.last_index() || term != Term(0);
        let is_expected = self.recovering.is_some_and(|target| index <= target.index);
        if is_lost && !is_expected {
            self.report_data_loss();
        }
        false
    }

    /// Returns whether an `Append` that follows `prev_index` must be rejected, because it would rely on
    /// bootstrap entries that the leader's log may never have had.
    pub(crate) fn doubts_log_start(&mut self, prev_index: LogIndex) -> bool {
        if !self.has_unknown_loss() {
            return false;
        }
        seeded!(TrustBootstrapEntries, return false);
        if prev_index == LogIndex(0) {
            self.log_start_confirmed_in = Some(self.term);
        }
        let (first, last) = (self.log.first_index(), self.log.last_index());
        // The bootstrap entries may have been compacted. A restored member then looks the same, and gets a
        // snapshot that it does not need.
        self.log_start_confirmed_in != Some(self.term)
            && self.term > BOOTSTRAP_TERM
            && self.log.last_term() == BOOTSTRAP_TERM
            && self.log.range(first, last).all(|entry| entry.kind == EntryKind::ConfChange)
    }

    /// Ends recovery if this member can no longer be missing a committed entry that it once acknowledged. Its
    /// log matches the leader's up to `matched`.
    ///
    /// The member may also have voted in the current term and lost that vote. It therefore records a vote for
    /// the current leader. This is harmless because the election is decided, and it prevents a vote for any
    /// other candidate.
    pub(crate) fn leave_recovery(&mut self, matched: LogIndex, leader_commit: LogIndex) {
        let is_recovered = match self.recovering {
            None => return,
            Some(RecoveryTarget::UNKNOWN) => self.has_recovered_unknown_loss(matched),
            Some(target) => self.has_reached(target, matched.min(leader_commit)),
        };
        if is_recovered {
            self.recovering = None;
            self.set_hard_state(self.term, self.vote.or(self.leader));
        }
    }

    /// Returns whether a member that matches the leader's log and has committed it up to `committed` has
    /// reached a known target. That is true in either of two cases:
    ///
    /// - The term and `committed` have reached the target.
    /// - The member has committed an entry of the current term, and that term is later than the target's. The
    ///   leader was then elected without this member's vote and has every entry committed before, so any
    ///   acknowledged entry that the leader lacks will never be committed. Without this case, recovery in a
    ///   cluster without writes would wait forever for the log to reach the target.
    fn has_reached(&self, target: RecoveryTarget, committed: LogIndex) -> bool {
        let has_all = self.term >= target.term && committed >= target.index;
        let is_superseded = self.term > target.term && self.log.matches(self.log.commit(), self.term);
        has_all || is_superseded
    }

    /// Returns whether the three steps in the module documentation are complete.
    fn has_recovered_unknown_loss(&self, matched: LogIndex) -> bool {
        seeded!(RecoverWithoutReports, return true);
        let Some(report) = self.leader.and_then(|leader| self.term_reports.get(&leader)) else {
            return false;
        };
        // A leader that reported an earlier term was elected after the loss, so this member had acknowledged
        // none of the entries of the current term.
        let has_log =
            self.log.matches(matched, self.term) && (report.term < self.term || matched >= report.last_index);
        has_log && self.awaited_voters().is_empty() && self.knows_membership()
    }

    /// Returns whether the configuration includes this member and every membership change in its log.
    pub(crate) fn knows_membership(&self) -> bool {
        let changes_members = |entry: &Entry| {
            ConfChange::decode(&entry.data).is_ok_and(|change| change.op != ConfChangeOp::Update)
        };
        self.conf.members().any(|member| member == self.config.id)
            && !self.log.is_installing()
            && !self.log.unapplied_conf_changes().any(changes_members)
    }
}
