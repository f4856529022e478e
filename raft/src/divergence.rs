//! Detects that this member has committed an entry that the cluster lacks.
//!
//! Raft rules that out, unless a majority has been put back to older copies of its disks, or two processes have voted
//! or acknowledged under one ID. Both logs may then hold acknowledged writes, so only an operator can choose between
//! them. Until then, the majority that has a leader keeps serving, and the member that contradicts it stops.
//!
//! Each of these observations proves a divergence:
//!
//! 1. The leader has committed an entry whose term cannot be in a log that has this member's committed entries.
//! 2. The leader confirms a read below an index that this member had committed before the read began.
//! 3. A majority of the voters has not reached the term of this member's last entry.
//!
//! A conflict alone proves nothing. A member that has forgotten its term, or that has taken its state from a peer, can
//! follow a deposed leader whose uncommitted entries were replaced long ago. The member therefore only stops
//! acknowledging that leader's entries, and reports a divergence when the leader has committed its entry too.
//!
//! `docs/reference/damage.md` lists the divergences that terms and indexes do not show.

use std::collections::BTreeMap;

use crate::message::Payload;
use crate::quorum;
use crate::raft::Raft;
use crate::recovery::TermReport;
use crate::restore::BOOTSTRAP_TERM;
use crate::seeded;
use crate::types::{LogIndex, MemberId, ReadRound, Term};

/// The evidence for and against the committed entries of this member.
#[derive(Debug, Default)]
pub(crate) struct Divergence {
    /// The index of an entry that the cluster has been shown to lack.
    proven_at: Option<LogIndex>,
    conflict: Option<Conflict>,
    unconfirmed: Option<UnconfirmedCommit>,
    /// The voters that had not reached the term of this member's last entry, each with the nonce of its report.
    voters_in_older_terms: BTreeMap<MemberId, u64>,
}

/// A committed entry of this member that has another term in the log of a leader.
#[derive(Clone, Copy, Debug)]
struct Conflict {
    index: LogIndex,
    /// The term that the leader leads.
    leader_term: Term,
}

/// A commit index from before the current connection to the leader, which that leader is not yet known to have reached.
#[derive(Clone, Copy, Debug)]
struct UnconfirmedCommit {
    index: LogIndex,
    /// The first read round that was certainly requested after `index` had been committed.
    first_round: ReadRound,
}

impl Raft {
    /// Returns the index of an entry that the cluster lacks although it may have been acknowledged, if one is known. The
    /// caller must then stop the member and keep its data.
    #[inline]
    pub fn diverged_at(&self) -> Option<LogIndex> {
        self.divergence.proven_at
    }

    /// Returns the commit index if this member has an active leader that is known to have reached it.
    ///
    /// Only such an index shows another member that it is behind. Any other may belong to a diverged log.
    pub fn confirmed_commit_index(&self) -> Option<LogIndex> {
        let is_confirmed = self.is_leader() || self.divergence.unconfirmed.is_none();
        (is_confirmed && self.has_active_leader()).then(|| self.log.commit())
    }

    /// Makes the commit index wait for the confirmation of the next leader.
    pub(crate) fn await_commit_confirmation(&mut self) {
        let index = self.log.commit();
        let unconfirmed = UnconfirmedCommit { index, first_round: self.reads.closed().next() };
        self.divergence.unconfirmed = self.is_from_leader(index).then_some(unconfirmed);
    }

    /// Makes the leader confirm the commit index again if it is `peer`. While this member was suspended, that leader
    /// may have been put back to an older copy, and have won the same term a second time.
    pub(crate) fn on_connection_changed(&mut self, peer: MemberId) {
        if self.leader == Some(peer) {
            self.await_commit_confirmation();
        }
    }

    /// Returns whether this member must not rely on the log of its current leader.
    pub(crate) fn conflicts_with_leader(&self) -> bool {
        let Divergence { proven_at, conflict, .. } = self.divergence;
        proven_at.is_some() || conflict.is_some_and(|conflict| conflict.leader_term == self.term)
    }

    /// Compares the entries that a message from the current leader names with the committed ones.
    pub(crate) fn compare_committed(&mut self, payload: &Payload) {
        let (first, entries, leader_commit) = match payload {
            Payload::Append { prev_index, prev_term, entries, commit, .. } => {
                ((*prev_index, *prev_term), entries.as_slice(), *commit)
            }
            Payload::Heartbeat { match_index, match_term, commit, .. } => {
                ((*match_index, *match_term), &[][..], *commit)
            }
            Payload::Snapshot { meta } => ((meta.index, meta.term), &[][..], meta.index),
            _ => return,
        };
        if !self.conflicts_with_leader() {
            self.divergence.conflict = std::iter::once(first)
                .chain(entries.iter().map(|entry| (entry.index, entry.term)))
                .take_while(|&(index, _)| index <= self.log.commit())
                .find(|&(index, term)| self.rules_out(index, term))
                .map(|(index, _)| Conflict { index, leader_term: self.term });
        }
        if let Some(conflict) = self.divergence.conflict.filter(|conflict| conflict.index <= leader_commit) {
            self.divergence.proven_at.get_or_insert(conflict.index);
        }
        self.divergence.unconfirmed.take_if(|unconfirmed| unconfirmed.index <= leader_commit);
    }

    /// Compares the read index that the leader has confirmed for `round` with the committed entries, and returns whether
    /// reads may be served at it.
    ///
    /// A read index covers every entry that was committed when it was requested, and its own entry is of the leader's
    /// term.
    pub(crate) fn check_read_index(&mut self, round: ReadRound, index: LogIndex) -> bool {
        if let Some(unconfirmed) = self.divergence.unconfirmed.filter(|unconfirmed| index < unconfirmed.index)
        {
            // The response to an earlier round may just be late. The caller repeats that read.
            if round >= unconfirmed.first_round {
                self.divergence.proven_at.get_or_insert(unconfirmed.index);
            }
            return false;
        }
        if index <= self.log.commit() && self.rules_out(index, self.term) {
            self.divergence.conflict = Some(Conflict { index, leader_term: self.term });
        }
        !self.conflicts_with_leader()
    }

    /// Returns whether this member may count the vote of a member whose last committed entry is of `term` and at
    /// `index`. A leader without that entry would make the voter stop.
    pub(crate) fn may_lead_voter(&self, index: LogIndex, term: Term) -> bool {
        seeded!(IgnoreCompleteness, return true);
        !self.rules_out(index, term)
    }

    /// Returns whether this member's log certainly has no entry of `term` at `index`.
    fn rules_out(&self, index: LogIndex, term: Term) -> bool {
        // No leader has appended the entries of a bootstrap or a restore, so their terms say nothing.
        if term <= BOOTSTRAP_TERM {
            return false;
        }
        let boundary = self.log.first_index().prev();
        match self.log.term(index.max(boundary)) {
            None => true,
            Some(own) if own <= BOOTSTRAP_TERM => false,
            // The entry has been compacted, but terms never decrease along a log.
            Some(own) if index < boundary => term > own,
            Some(own) => term != own,
        }
    }

    /// Returns the index to acknowledge for an `Append` that begins among the committed entries, and ends at `last`
    /// with an entry of `last_term`.
    ///
    /// The leader must send the entries up to the first of its own term, because their terms may differ from the
    /// committed ones. The later ones would show nothing more.
    pub(crate) fn committed_match(&self, last: LogIndex, last_term: Term) -> LogIndex {
        let commit = self.log.commit();
        let needs_comparison = last_term < self.term && self.is_from_leader(commit);
        if needs_comparison { commit.min(last) } else { commit }
    }

    /// Returns whether this member has no leader, and must leave the leader of the older term `term` in office.
    ///
    /// An entry of a later term shows that a majority has left `term`, so that leader steps down at its next quorum
    /// check. If it does not, the majority has forgotten the later term, and this member must not depose its leader.
    pub(crate) fn must_spare_leader_of(&self, term: Term) -> bool {
        let trusts_log = !self.is_recovering() && !self.has_lost_state();
        term < self.log.last_term() && trusts_log && self.config.check_quorum && !self.has_active_leader()
    }

    /// Asks the voters for their terms, in order to compare them with that of the last entry.
    pub(crate) fn request_terms_to_compare(&mut self) {
        for to in self.other_voters() {
            self.send(to, Payload::TermRequest { nonce: self.last_entry_nonce() });
        }
    }

    /// Handles a response to [`Raft::request_terms_to_compare`]. Any other report is ignored.
    pub(crate) fn compare_term_report(&mut self, from: MemberId, nonce: u64, report: TermReport) {
        let is_evidence = nonce == self.last_entry_nonce() && self.conf.is_voter(from) && !report.recovering;
        // A majority of outdated voters need not include any member that has reached the term.
        if !is_evidence || !self.must_spare_leader_of(report.term) || !self.knows_membership() {
            return;
        }
        let voters = &mut self.divergence.voters_in_older_terms;
        voters.retain(|_, reported| *reported == nonce);
        voters.insert(from, nonce);
        if voters.len() >= quorum::majority(self.conf.voters.len()) {
            self.divergence.proven_at.get_or_insert(self.log.last_index());
        }
    }

    /// Returns a number that identifies this process run and its last entry. A report that repeats the number was made
    /// after that entry.
    fn last_entry_nonce(&self) -> u64 {
        self.config.nonce ^ self.log.last_index().0.reverse_bits() ^ self.log.last_term().0
    }
}
