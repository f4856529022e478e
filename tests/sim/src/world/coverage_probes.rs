//! Detects when a run reaches a [`CoveragePoint`].
//!
//! The probes only observe messages and the public state of each member, so the server code needs no
//! instrumentation.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use engine::error::ApiError;
use engine::replica::message::{HashBody, Message, SnapshotBody};
use engine::snapshot::SnapshotChunk;
use engine::types::Seq;
use raft::{LogIndex, MemberId, Payload, Raft, ReadRound, Role, Term};

use super::World;
use crate::call::{FIRST_MEMBER_ID, Reply};
use crate::coverage::{Coverage, CoveragePoint};
use crate::sometimes;

/// The time after which a member repeats a read index request, which is half the default election timeout.
const READ_INDEX_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The state of one node after its last event.
#[derive(Clone, Debug, Default)]
struct NodeState {
    role: Option<Role>,
    term: Term,
    commit: LogIndex,
    last: (LogIndex, Term),
    /// The round and send time of the node's newest read index request that has no response yet.
    pending_read: Option<(ReadRound, Duration)>,
    /// Whether the node was the leader when it lost power.
    lost_power_as_leader: bool,
    /// Whether the node is recovering entries or votes that it had acknowledged and then lost.
    recovering: bool,
}

/// The coverage counts of a run, and the observations needed to detect further coverage points.
#[derive(Clone, Debug, Default)]
pub(super) struct CoverageProbes {
    /// How often each coverage point was reached.
    pub coverage: Coverage,
    nodes: BTreeMap<usize, NodeState>,
    /// The first candidate of each term.
    candidates: BTreeMap<Term, usize>,
    /// The snapshot chunks that were sent, identified by transfer number and first sequence number.
    sent_chunks: BTreeSet<(u64, Seq)>,
    /// Members that have been sent the first chunk of a snapshot, and have not installed one since.
    receiving: BTreeSet<MemberId>,
    /// Members that were receiving a snapshot when they restarted, and have been sent no first chunk since.
    restarted: BTreeSet<MemberId>,
    /// Forwarded proposals that reached a leader, identified by term, sender and proposal number.
    forwards: BTreeSet<(Term, MemberId, u64)>,
    /// The first write of each forwarding message, with the term in which it was last forwarded.
    forwarded_writes: BTreeMap<Bytes, Term>,
}

impl CoverageProbes {
    fn on_send(&mut self, node: usize, now: Duration, message: &Message, is_lost: bool) {
        match message {
            Message::Raft(raft::Message { payload: Payload::Propose { data, .. }, term, .. }) => {
                sometimes!(self.coverage, ForwardLost, is_lost);
                // Each request contains a unique ID, so its bytes identify it.
                let before =
                    data.first().and_then(|first| self.forwarded_writes.insert(first.clone(), *term));
                sometimes!(self.coverage, ForwardedAgain, before.is_some_and(|before| before < *term));
            }
            Message::Raft(raft::Message { payload: Payload::ReadIndex { round }, .. }) => {
                let pending_read = &mut self.nodes.entry(node).or_default().pending_read;
                sometimes!(
                    self.coverage,
                    ReadIndexRetried,
                    pending_read.is_some_and(|(_, sent_at)| now >= sent_at + READ_INDEX_RETRY_INTERVAL)
                );
                *pending_read = Some((*round, now));
            }
            Message::Snapshot { transfer_id, to, body: SnapshotBody::Chunk { bytes, .. }, .. } => {
                let start = SnapshotChunk::decode(bytes).map_or(Seq(0), |chunk| chunk.start());
                let is_repeated = !self.sent_chunks.insert((*transfer_id, start));
                sometimes!(self.coverage, SnapshotChunkSent, true);
                sometimes!(self.coverage, SnapshotChunkResent, is_repeated);
                if start == Seq(0) {
                    sometimes!(self.coverage, SnapshotRestarted, self.restarted.remove(to));
                    self.receiving.insert(*to);
                }
            }
            Message::Hash { body: HashBody::Response(_), .. } => {
                sometimes!(self.coverage, HashSent, !is_lost);
            }
            _ => {}
        }
    }

    fn on_receive(&mut self, node: usize, message: &Message, raft: &Raft) {
        let Message::Raft(message) = message else { return };
        match message.payload {
            Payload::Propose { number, .. } if raft.is_leader() && message.term == raft.term() => {
                let is_first = self.forwards.insert((message.term, message.from, number));
                sometimes!(self.coverage, ForwardRepeated, !is_first);
            }
            Payload::ReadIndexReply { round, .. } => {
                let pending_read = &mut self.nodes.entry(node).or_default().pending_read;
                *pending_read = pending_read.filter(|(newest, _)| round < *newest);
            }
            _ => {}
        }
    }

    fn on_start(&mut self, node: usize, raft: &Raft) {
        let state = self.nodes.entry(node).or_default();
        sometimes!(self.coverage, TailLost, raft.last_index() < state.last.0);
        sometimes!(self.coverage, TermLost, raft.term() < state.term);
        sometimes!(self.coverage, LeaderLostPower, state.lost_power_as_leader);
        *state = NodeState { term: raft.term(), recovering: raft.is_recovering(), ..NodeState::default() };
        self.restarted.extend(self.receiving.take(&MemberId(FIRST_MEMBER_ID + node as u64)));
    }

    /// Observes a node after one of its events, and returns whether it has just become the leader.
    /// `other_leads` is called only in that case.
    fn on_event(&mut self, node: usize, raft: &Raft, other_leads: impl Fn() -> bool) -> bool {
        let state = self.nodes.entry(node).or_default();
        let (role, term, commit) = (raft.role(), raft.term(), raft.commit_index());
        let is_new = (state.role, state.term) != (Some(role), term);
        let elected = is_new && role == Role::Leader;
        sometimes!(self.coverage, ConcurrentLeaders, elected && other_leads());
        sometimes!(
            self.coverage,
            SteppedDown,
            state.role == Some(Role::Leader) && role == Role::Follower && state.term == term
        );
        if is_new && role == Role::Candidate {
            let first = *self.candidates.entry(term).or_insert(node);
            sometimes!(self.coverage, SplitVote, first != node);
        }
        sometimes!(
            self.coverage,
            CommitBeforeOwnDisk,
            commit > state.commit && role == Role::Leader && raft.status().stable_index < commit
        );
        sometimes!(self.coverage, LogRepaired, state.recovering && !raft.is_recovering());
        state.recovering = raft.is_recovering();
        let (index, before) = state.last;
        sometimes!(
            self.coverage,
            TailReplaced,
            index >= raft.first_index() && raft.term_at(index) != Some(before)
        );
        let last = raft.last_index();
        let last = (last, raft.term_at(last).unwrap_or_default());
        state.role = Some(role);
        state.term = term;
        state.commit = commit;
        state.last = last;
        elected
    }
}

impl World {
    /// Returns how often the run has reached each coverage point.
    pub fn coverage(&self) -> Coverage {
        let mut coverage = self.coverage_probes.coverage;
        let stats = &self.checker.stats;
        sometimes!(coverage, SnapshotInstalled, stats.snapshots_installed > 0);
        sometimes!(coverage, UnknownOutcomeApplied, stats.unknown_applied > 0);
        sometimes!(coverage, ExpiredUnderNewLeader, stats.expired_under_new_leader > 0);
        coverage
    }

    pub(super) fn record_coverage(&mut self, point: CoveragePoint) {
        self.coverage_probes.coverage.record(point, true);
    }

    /// Returns whether any node has replaced a damaged store in this run.
    pub(super) fn has_repaired_store(&self) -> bool {
        self.coverage_probes.coverage.count(CoveragePoint::StoreRepaired) > 0
    }

    pub(super) fn probe_event(&mut self) {
        let World { coverage_probes, nodes, selected, checker, .. } = self;
        let is_leader = |node: &super::Node| {
            node.process.as_ref().is_some_and(|process| process.replica.raft().is_leader())
        };
        let other_leads =
            || nodes.iter().enumerate().any(|(index, node)| index != *selected && is_leader(node));
        let raft = nodes[*selected].process.as_ref().expect("the process runs").replica.raft();
        if coverage_probes.on_event(*selected, raft, other_leads) {
            checker.record_election();
        }
    }

    pub(super) fn probe_start(&mut self) {
        let World { coverage_probes, nodes, selected, .. } = self;
        coverage_probes.on_start(
            *selected,
            nodes[*selected].process.as_ref().expect("the process was just started").replica.raft(),
        );
    }

    /// Records that the selected node has received a complete snapshot.
    pub(super) fn probe_snapshot_received(&mut self) {
        let member = MemberId(self.nodes[self.selected].id);
        self.coverage_probes.receiving.remove(&member);
        self.coverage_probes.restarted.remove(&member);
    }

    pub(super) fn probe_send(&mut self, message: &Message, is_lost: bool) {
        self.coverage_probes.on_send(self.selected, self.now, message, is_lost);
    }

    pub(super) fn probe_receive(&mut self, message: &Message) {
        let World { coverage_probes, nodes, selected, .. } = self;
        coverage_probes.on_receive(
            *selected,
            message,
            nodes[*selected].process.as_ref().expect("the receiver is running").replica.raft(),
        );
    }

    pub(super) fn probe_reply(&mut self, reply: &Reply) {
        let coverage = &mut self.coverage_probes.coverage;
        sometimes!(coverage, TimeoutLeaderFailed, *reply == Reply::Error(ApiError::TimeoutLeaderFailed));
    }

    /// Observes the selected node just before its process exits.
    pub(super) fn probe_exit(&mut self, is_power_cut: bool) {
        let Some(process) = &self.nodes[self.selected].process else { return };
        let state = self.coverage_probes.nodes.entry(self.selected).or_default();
        state.lost_power_as_leader = is_power_cut && process.replica.raft().is_leader();
    }
}
