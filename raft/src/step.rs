//! The entry point for incoming messages. It validates each message, compares terms, and dispatches the
//! message to its handler.
//!
//! The term is checked first (thesis §3.3). A higher term is adopted whatever the message type, except where
//! that would let a disruptive member depose the leader (§4.2.3, §9.6). A message with a lower term
//! reaches a handler only if it requests or reports a term. Some others are given a reply that carries the
//! current term.

use crate::confchange::ConfChange;
use crate::failover::HeldPreVote;
use crate::message::{AppendOutcome, Message, Payload};
use crate::raft::Raft;
use crate::recovery::TermReport;
use crate::seeded;
use crate::types::{Entry, EntryKind, LogIndex, MemberId, NUMBER_MAX, SnapshotMeta, Term};

/// The reason why an incoming message was rejected. The member's state is unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StepError {
    /// The message is addressed to another member, or its sender is this member or ID zero.
    #[error("the message has the wrong receiver or an invalid sender")]
    Misdelivered,
    /// The message contains invalid entries, invalid snapshot metadata, or a term or index greater than 2^62.
    #[error("the message is malformed")]
    Malformed,
    /// The sender acts as the leader of a term that already has a different leader, which violates election
    /// safety.
    #[error("the message comes from a second leader of the current term")]
    SecondLeader,
    /// The message would raise this member's term by more than 2^32.
    #[error("the message has term {term}, which is more than 2^32 ahead of the current term")]
    TermTooHigh {
        /// The term of the message.
        term: Term,
    },
}

/// The largest amount by which one message may raise the term. Ten elections per second would need 13 years
/// to cover it, and it takes 2^30 such messages to use up the range of terms.
const TERM_INCREASE_MAX: u64 = 1 << 32;

impl Raft {
    /// Processes a message from another member.
    ///
    /// # Errors
    ///
    /// Returns a [`StepError`] if the message is misaddressed, is malformed, has a term that is too far
    /// ahead, or comes from a second leader of the current term. The fault lies with the sender or the
    /// network, and this member's state is unchanged.
    pub fn step(&mut self, message: Message) -> Result<(), StepError> {
        if message.to != self.config.id || message.from == self.config.id || message.from == MemberId(0) {
            return Err(StepError::Misdelivered);
        }
        self.check_term_increase(message.term)?;
        if !is_well_formed(&message) {
            return Err(StepError::Malformed);
        }
        let from_leader = matches!(
            message.payload,
            Payload::Append { .. } | Payload::Heartbeat { .. } | Payload::Snapshot { .. }
        );
        if from_leader
            && message.term == self.term
            && self.leader.is_some_and(|leader| leader != message.from)
        {
            return Err(StepError::SecondLeader);
        }
        if self.check_term(&message, from_leader) {
            self.dispatch(message, from_leader);
        }
        Ok(())
    }

    /// Checks that a message of `term` would not raise the term by more than 2^32. [`step`](Self::step) does
    /// this too; call it directly before storing the data of a snapshot.
    ///
    /// A member that is new or has forgotten its term has nothing to compare with, and accepts any term. It
    /// cannot spread a term that is too high, because the other members reject its messages.
    ///
    /// # Errors
    ///
    /// Returns [`StepError::TermTooHigh`] if the term is too far ahead.
    pub fn check_term_increase(&self, term: Term) -> Result<(), StepError> {
        let is_too_high = term.0.saturating_sub(self.term.0) > TERM_INCREASE_MAX;
        if is_too_high && self.term != Term(0) && !self.has_unknown_loss() {
            return Err(StepError::TermTooHigh { term });
        }
        Ok(())
    }

    /// Compares the message's term with the current term. Returns whether the message should be dispatched.
    fn check_term(&mut self, message: &Message, from_leader: bool) -> bool {
        if message.term > self.term {
            return self.handle_newer_term(message, from_leader);
        }
        if message.term < self.term {
            self.handle_older_term(message, from_leader);
            seeded!(
                CountAckOfOlderTerm && matches!(message.payload, Payload::AppendReply { .. }),
                return true
            );
            return matches!(message.payload, Payload::TermRequest { .. } | Payload::TermReport { .. });
        }
        true
    }

    fn handle_newer_term(&mut self, message: &Message, from_leader: bool) -> bool {
        match message.payload {
            Payload::Vote { transfer: false, .. } if self.has_active_leader() => return false,
            // The election is over. The request may have waited for a member whose term belongs to a diverged log.
            Payload::PreVoteReply { granted: false, .. } if self.has_active_leader() => return false,
            // This member lacks a committed entry, so no term would let it win. If the sender has diverged, its term
            // would only make this member depose the leader of the majority.
            Payload::PreVoteReply { granted: false, commit, commit_term }
                if (commit_term, commit) > (self.log.last_term(), self.log.last_index()) =>
            {
                return false;
            }
            Payload::PreVote { last_index, last_term } if self.has_active_leader() => {
                self.hold_pre_vote(
                    message.from,
                    HeldPreVote { term: message.term, last_index, last_term, age_ticks: 0 },
                );
                return false;
            }
            // A pre-vote request and a granted pre-vote carry a term that has not started, so they do not
            // change this member's term.
            Payload::PreVote { .. } | Payload::PreVoteReply { granted: true, .. } => {
                seeded!(PreVoteRaisesTerm && matches!(message.payload, Payload::PreVote { .. }), {
                    self.become_follower(message.term, from_leader.then_some(message.from));
                });
                return true;
            }
            Payload::TermRequest { .. } => return true,
            _ => {}
        }
        self.become_follower(message.term, from_leader.then_some(message.from));
        true
    }

    /// Replies to a message from an older term where the sender needs to learn the current term.
    ///
    /// A stale leader must learn it, because pre-vote and leader stickiness hide this member's vote requests
    /// from it. A member that had raised its term while isolated could otherwise never rejoin. The exception is a
    /// leader from which this member may have diverged. A stale pre-candidate receives a rejection. All other stale
    /// messages are dropped.
    fn handle_older_term(&mut self, message: &Message, from_leader: bool) {
        match message.payload {
            _ if from_leader && self.must_spare_leader_of(message.term) => self.request_terms_to_compare(),
            _ if from_leader && (self.config.check_quorum || self.config.pre_vote) => {
                let outcome = AppendOutcome::Matched { index: LogIndex(0) };
                self.reply_append(message.from, outcome, Default::default());
            }
            Payload::PreVote { .. } => {
                self.send_durable(message.from, self.pre_vote_reply(false));
            }
            _ => {}
        }
    }

    fn dispatch(&mut self, message: Message, from_leader: bool) {
        let Message { from, term, payload, .. } = message;
        if from_leader {
            if !self.failover.doubts(term) || matches!(payload, Payload::Heartbeat { .. }) {
                self.accept_leader(from);
            } else if self.leader.is_none() || self.failover.has_given_up {
                // The election has begun, and a longer log would void the pre-votes that were exchanged.
                return;
            }
            self.compare_committed(&payload);
        }
        match payload {
            // Heartbeats are still answered, so that the leader keeps probing and thereby reveals its commit index.
            Payload::Append { .. } | Payload::Snapshot { .. } | Payload::DurableIndex { .. }
                if self.conflicts_with_leader() => {}
            Payload::PreVoteReply { granted: true, commit, commit_term }
            | Payload::VoteReply { granted: true, commit, commit_term }
                if !self.may_lead_voter(commit, commit_term) => {}
            Payload::PreVote { last_index, last_term } => {
                self.handle_pre_vote(from, term, last_index, last_term)
            }
            Payload::PreVoteReply { granted, commit, commit_term } => {
                self.learn_commit(commit, commit_term);
                self.handle_pre_vote_reply(from, term, granted);
            }
            Payload::Vote { last_index, last_term, .. } => self.handle_vote(from, last_index, last_term),
            Payload::VoteReply { granted, commit, commit_term } => {
                self.learn_commit(commit, commit_term);
                self.handle_vote_reply(from, granted);
            }
            Payload::Append { prev_index, prev_term, entries, commit, round } => {
                self.handle_append(from, (prev_index, prev_term), entries, commit, round);
            }
            Payload::AppendReply { outcome, round, counts_for_quorum } => {
                self.handle_append_reply(from, outcome, round, counts_for_quorum);
            }
            Payload::Heartbeat { commit, match_index, match_term, round } => {
                self.handle_heartbeat(from, commit, (match_index, match_term), round);
            }
            Payload::HeartbeatReply { round } => self.handle_heartbeat_reply(from, round),
            Payload::DurableIndex { index } => self.handle_durable_index(from, index),
            Payload::Snapshot { meta } => self.handle_snapshot(from, meta),
            Payload::TimeoutNow => self.handle_timeout_now(from),
            Payload::Propose { number, kind, data } => self.handle_propose(from, number, kind, data),
            Payload::ReadIndex { round } if self.is_leader() => self.handle_read_index(from, round),
            Payload::ReadIndexReply { round, index } => self.handle_read_index_reply(round, index),
            Payload::ReadIndex { .. } => {}
            Payload::TermRequest { nonce } => self.handle_term_request(from, nonce),
            Payload::TermReport { nonce, last_index, recovering } => {
                let report = TermReport { term, last_index, recovering };
                self.handle_term_report(from, nonce, report);
                self.compare_term_report(from, nonce, report);
            }
        }
    }
}

/// Returns whether the terms and indexes in `message` are in range, and whether its entries or snapshot
/// metadata are valid.
fn is_well_formed(message: &Message) -> bool {
    let fits = |number: u64| number <= NUMBER_MAX;
    let payload_fits = match &message.payload {
        Payload::Append { prev_index, prev_term, entries, .. } => {
            fits(prev_index.0) && are_valid_entries(*prev_index, *prev_term, entries, message.term)
        }
        Payload::AppendReply { outcome: AppendOutcome::Matched { index }, .. } => fits(index.0),
        Payload::AppendReply { outcome: AppendOutcome::Rejected { hint_index, .. }, .. } => {
            fits(hint_index.0)
        }
        Payload::Snapshot { meta } => is_valid_snapshot(meta, message.term) && fits(meta.index.0),
        _ => true,
    };
    fits(message.term.0) && payload_fits
}

/// Returns whether `entries` can follow the entry at `prev_index`: indexes are consecutive, terms do not
/// decrease or exceed `term`, and membership changes can be decoded.
fn are_valid_entries(prev_index: LogIndex, prev_term: Term, entries: &[Entry], term: Term) -> bool {
    let (mut index, mut entry_term) = (prev_index, prev_term);
    for entry in entries {
        let readable = entry.kind == EntryKind::Normal || ConfChange::decode(&entry.data).is_ok();
        if entry.index != index.next() || entry.term < entry_term || !readable {
            return false;
        }
        index = entry.index;
        entry_term = entry.term;
    }
    entry_term <= term
}

fn is_valid_snapshot(meta: &SnapshotMeta, term: Term) -> bool {
    meta.term <= term && meta.conf_state.is_well_formed() && !meta.conf_state.voters.is_empty()
}
