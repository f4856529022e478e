//! Detects when a run reaches a [`CoveragePoint`].
//!
//! The probes only observe messages and the public state of each member, so the server code needs no
//! instrumentation.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use engine::error::ApiError;
use engine::replica::message::{HashBody, Message, TransferBody};
use engine::snapshot::transfer::Piece;
use engine::types::Seq;
use raft::{LogIndex, MemberId, Payload, Raft, ReadRound, Role, Term};

use super::World;
use crate::call::{MEMBER, Reply};
use crate::coverage::{Coverage, CoveragePoint};
use crate::sometimes;

/// The time after which a member repeats a read index request.
const READ_RETRY: Duration = Duration::from_millis(500);

/// The state of one node after its last event.
#[derive(Clone, Debug, Default)]
struct Seen {
    role: Option<Role>,
    term: Term,
    commit: LogIndex,
    last: (LogIndex, Term),
    /// The round and send time of the node's newest read index request that has no response yet.
    asked: Option<(ReadRound, Duration)>,
    /// Whether the node was the leader when it lost power.
    lost_leading: bool,
    /// Whether the node is recovering entries or votes that it had acknowledged and then lost.
    recovering: bool,
}

/// The coverage counts of a run, and the observations needed to detect further coverage points.
#[derive(Clone, Debug, Default)]
pub struct Sights {
    /// How often each coverage point was reached.
    pub coverage: Coverage,
    nodes: BTreeMap<usize, Seen>,
    /// The first candidate of each term.
    candidates: BTreeMap<Term, usize>,
    /// The snapshot chunks that were sent, identified by transfer number and first sequence number.
    pieces: BTreeSet<(u64, Seq)>,
    /// Members that have started since the first chunk of a snapshot was last sent to them.
    reopened: BTreeSet<MemberId>,
    /// Forwarded proposals that reached a leader, identified by term, sender and proposal number.
    forwards: BTreeSet<(Term, MemberId, u64)>,
    /// The first write of each forwarding message, with the term in which it was last forwarded.
    passed_on: BTreeMap<Bytes, Term>,
}

impl Sights {
    fn sent(&mut self, node: usize, now: Duration, message: &Message, is_lost: bool) {
        match message {
            Message::Raft(raft::Message { payload: Payload::Propose { data, .. }, term, .. }) => {
                sometimes!(self.coverage, ForwardLost, is_lost);
                // Each request contains a unique ID, so its bytes identify it.
                let before = data.first().and_then(|first| self.passed_on.insert(first.clone(), *term));
                sometimes!(self.coverage, ForwardedAgain, before.is_some_and(|before| before < *term));
            }
            Message::Raft(raft::Message { payload: Payload::ReadIndex { round }, .. }) => {
                let asked = &mut self.nodes.entry(node).or_default().asked;
                sometimes!(
                    self.coverage,
                    ReadIndexRetried,
                    asked.is_some_and(|(_, sent_at)| now >= sent_at + READ_RETRY)
                );
                *asked = Some((*round, now));
            }
            Message::Transfer { number, to, body: TransferBody::Piece { bytes, .. }, .. } => {
                let start = Piece::decode(bytes).map_or(Seq(0), |piece| piece.at());
                let again = !self.pieces.insert((*number, start));
                sometimes!(self.coverage, SnapshotChunkResent, again);
                let anew = start == Seq(0) && self.reopened.remove(&MemberId(*to)) && again;
                sometimes!(self.coverage, SnapshotRestarted, anew);
            }
            Message::Hash { body: HashBody::Answer(Some(_)), .. } => {
                sometimes!(self.coverage, HashSent, !is_lost);
            }
            _ => {}
        }
    }

    fn heard(&mut self, node: usize, message: &Message, raft: &Raft) {
        let Message::Raft(message) = message else { return };
        match message.payload {
            Payload::Propose { number, .. } if raft.is_leader() && message.term == raft.term() => {
                let is_news = self.forwards.insert((message.term, message.from, number));
                sometimes!(self.coverage, ForwardRepeated, !is_news);
            }
            Payload::ReadIndexReply { round, .. } => {
                let asked = &mut self.nodes.entry(node).or_default().asked;
                *asked = asked.filter(|(newest, _)| round < *newest);
            }
            _ => {}
        }
    }

    fn opened(&mut self, node: usize, raft: &Raft) {
        let seen = self.nodes.entry(node).or_default();
        sometimes!(self.coverage, TailLost, raft.last_index() < seen.last.0);
        sometimes!(self.coverage, TermLost, raft.term() < seen.term);
        sometimes!(self.coverage, LeaderLostPower, seen.lost_leading);
        *seen = Seen { term: raft.term(), recovering: raft.is_recovering(), ..Seen::default() };
        self.reopened.insert(MemberId(MEMBER + node as u64));
    }

    /// Observes a node after one of its events, and returns whether it has just become the leader.
    /// `other_leads` is called only in that case.
    fn look(&mut self, node: usize, raft: &Raft, other_leads: impl Fn() -> bool) -> bool {
        let seen = self.nodes.entry(node).or_default();
        let (role, term, commit) = (raft.role(), raft.term(), raft.commit_index());
        let is_new = (seen.role, seen.term) != (Some(role), term);
        let elected = is_new && role == Role::Leader;
        sometimes!(self.coverage, ConcurrentLeaders, elected && other_leads());
        sometimes!(
            self.coverage,
            SteppedDown,
            seen.role == Some(Role::Leader) && role == Role::Follower && seen.term == term
        );
        if is_new && role == Role::Candidate {
            let first = *self.candidates.entry(term).or_insert(node);
            sometimes!(self.coverage, SplitVote, first != node);
        }
        sometimes!(
            self.coverage,
            CommitBeforeOwnDisk,
            commit > seen.commit && role == Role::Leader && raft.status().stable_index < commit
        );
        sometimes!(self.coverage, LogRepaired, seen.recovering && !raft.is_recovering());
        seen.recovering = raft.is_recovering();
        let (index, before) = seen.last;
        sometimes!(
            self.coverage,
            TailReplaced,
            index >= raft.first_index() && raft.term_at(index) != Some(before)
        );
        let last = raft.last_index();
        let last = (last, raft.term_at(last).unwrap_or_default());
        (seen.role, seen.term, seen.commit, seen.last) = (Some(role), term, commit, last);
        elected
    }
}

impl World {
    /// Returns how often the run has reached each coverage point.
    pub fn coverage(&self) -> Coverage {
        let mut coverage = self.sights.coverage;
        let tally = &self.judge.tally;
        sometimes!(coverage, SnapshotInstalled, tally.installed > 0);
        sometimes!(coverage, UnknownOutcomeApplied, tally.resolved > 0);
        sometimes!(coverage, ExpiredUnderNewLeader, tally.inherited > 0);
        coverage
    }

    pub(super) fn note_goal(&mut self, point: CoveragePoint) {
        self.sights.coverage.record(point, true);
    }

    pub(super) fn look(&mut self) {
        let World { sights, nodes, at, judge, .. } = self;
        let raft = |node: &super::Node| node.member.as_ref().is_some_and(|m| m.replica.raft().is_leader());
        let other_leads = || nodes.iter().enumerate().any(|(nth, node)| nth != *at && raft(node));
        let own = nodes[*at].member.as_ref().expect("the process runs").replica.raft();
        if sights.look(*at, own, other_leads) {
            judge.elected();
        }
    }

    pub(super) fn look_at_opened(&mut self) {
        let World { sights, nodes, at, .. } = self;
        sights.opened(*at, nodes[*at].member.as_ref().expect("the process was just started").replica.raft());
    }

    pub(super) fn look_at_sent(&mut self, message: &Message, is_lost: bool) {
        self.sights.sent(self.at, self.now, message, is_lost);
    }

    pub(super) fn look_at_heard(&mut self, message: &Message) {
        let World { sights, nodes, at, .. } = self;
        sights.heard(
            *at,
            message,
            nodes[*at].member.as_ref().expect("the receiver is running").replica.raft(),
        );
    }

    pub(super) fn look_at_reply(&mut self, reply: &Reply) {
        let coverage = &mut self.sights.coverage;
        sometimes!(coverage, TimeoutLeaderFailed, *reply == Reply::Refused(ApiError::TimeoutLeaderFailed));
    }

    /// Observes the selected node just before its process exits.
    pub(super) fn look_at_death(&mut self, of_power: bool) {
        let Some(member) = &self.nodes[self.at].member else { return };
        let seen = self.sights.nodes.entry(self.at).or_default();
        seen.lost_leading = of_power && member.replica.raft().is_leader();
    }
}
