//! The [`Raft`] type: its state, constructors, completion callbacks and polled outputs.
//!
//! The protocol rules are methods of the same type in `step.rs`, `election.rs`, `failover.rs`, `restart.rs`, `propose.rs`,
//! `replicate.rs`, `follower_commit.rs`, `confchange.rs`, `read_index.rs` and `recovery.rs`. A member moves between four roles:
//!
//! ```text
//!                times out                 majority would vote           majority votes
//!   Follower ---------------> PreCandidate --------------------> Candidate -----------> Leader
//!      ^                           |                                 |                     |
//!      +---------------------------+---------------------------------+---------------------+
//!         a leader or a higher term appears; the election is lost; a quorum stops responding
//! ```
//! See thesis §3.3 and §9.6. This module corresponds to `raft.go` in etcd's Raft library.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::config::Config;
use crate::divergence::Divergence;
use crate::evicted::EntryReads;
use crate::failover::Failover;
use crate::follower_commit::Announcements;
use crate::log::RaftLog;
use crate::lost_state::LostState;
use crate::message::{Message, Payload};
use crate::outbox::{Append, Outbox};
use crate::progress::Progress;
use crate::propose::ForwardSequence;
use crate::random::Pcg;
use crate::read_index::{ReadRounds, ReadState};
use crate::recovery::{RecoveryTarget, TermReports};
use crate::restart::Restart;
use crate::restore::{BOOTSTRAP_TERM, RestoreError, Restored, bootstrap_changes};
use crate::seeded;
use crate::types::{ConfState, Entry, EntryKind, HardState, LogIndex, LogPosition, MemberId, Term};

/// The Raft state machine of one cluster member. The [crate documentation](crate) explains how to drive it.
#[derive(Debug)]
pub struct Raft {
    pub(crate) config: Config,
    pub(crate) random: Pcg,
    pub(crate) term: Term,
    pub(crate) vote: Option<MemberId>,
    pub(crate) role: Role,
    pub(crate) leader: Option<MemberId>,
    pub(crate) log: RaftLog,
    pub(crate) entry_reads: EntryReads,
    pub(crate) conf: ConfState,
    /// The replication state of every other member. The values are meaningful only on the leader.
    pub(crate) peers: BTreeMap<MemberId, Progress>,
    /// The replies received in the current election or pre-vote.
    pub(crate) votes: BTreeMap<MemberId, bool>,
    /// The ticks since the last message from the leader. On the leader, the ticks since the last quorum
    /// check.
    pub(crate) election_elapsed: u32,
    /// The value of `election_elapsed` at which this member campaigns. It is drawn again whenever the role or
    /// the term changes.
    pub(crate) election_timeout: u32,
    /// See [`Raft::set_campaign_delay`].
    pub(crate) campaign_delay: u32,
    pub(crate) failover: Failover,
    pub(crate) restart: Option<Restart>,
    /// Whether an election is waiting for committed membership changes to be applied.
    pub(crate) campaign_deferred: bool,
    /// See [`Raft::has_participated`].
    pub(crate) has_participated: bool,
    pub(crate) transfer: Option<LeaderTransfer>,
    /// On the leader, the highest index that may hold a membership change. No new change is accepted until
    /// this index is applied.
    pub(crate) pending_conf_index: LogIndex,
    /// On the leader, the bytes of entries that are not yet both committed and durable on this member.
    pub(crate) pending_bytes: u64,
    /// On the leader, the last entry that no longer counts toward `pending_bytes`.
    pub(crate) quota_released_index: LogIndex,
    pub(crate) reads: ReadRounds,
    pub(crate) forwards: ForwardSequence,
    pub(crate) announcements: Announcements,
    /// Set while this member is recovering from the loss of acknowledged data.
    pub(crate) recovering: Option<RecoveryTarget>,
    pub(crate) term_reports: TermReports,
    /// Set if the state machine is lost and must be replaced by a snapshot.
    pub(crate) lost_state: Option<LostState>,
    /// The term whose leader has sent this recovering member its log from the first entry on.
    pub(crate) log_start_confirmed_in: Option<Term>,
    pub(crate) divergence: Divergence,
    /// The last entry written by [`Raft::bootstrap`]. These entries are identical on all initial members, so
    /// they are committed as soon as they are durable.
    bootstrap_index: LogIndex,
    /// The position of the write that carries the current term and vote.
    pub(crate) hard_state_position: LogPosition,
    pub(crate) outbox: Outbox,
}

/// The role of a member in its current term (thesis §3.3).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The member follows a leader, or is waiting for one. Learners always have this role.
    Follower,
    /// The member is running a pre-vote to find out whether it could win an election.
    PreCandidate,
    /// The member is requesting votes for its term.
    Candidate,
    /// The member has won the election for its term, and is the only one that creates entries in it.
    Leader,
}

/// A leader transfer in progress.
#[derive(Debug)]
pub(crate) struct LeaderTransfer {
    pub(crate) to: MemberId,
    /// The ticks since the transfer started.
    pub(crate) elapsed: u32,
    /// The batches of proposals that followers have forwarded since the transfer started.
    pub(crate) forwarded: Vec<Vec<Bytes>>,
}

impl Raft {
    /// Creates a member from the state that was read from its disk. The member starts as a follower.
    ///
    /// To join an existing cluster as a new member, pass `Restored::default()`.
    ///
    /// # Errors
    ///
    /// Returns a [`RestoreError`] if `config` is invalid or `restored` is inconsistent.
    pub fn new(config: Config, restored: Restored) -> Result<Self, RestoreError> {
        config.check().map_err(RestoreError::Config)?;
        restored.check()?;
        let Restored { hard_state, conf_state, applied, boundary_index, boundary_term, entries, recovering } =
            restored;
        // The stored commit index is only a hint, and can be older than the applied state.
        let commit = hard_state.commit.max(applied);
        let mut vote = hard_state.vote;
        seeded!(ForgetVote, vote = None);
        let mut raft = Self {
            random: Pcg::new(config.seed, config.id.0),
            term: hard_state.term,
            vote,
            role: Role::Follower,
            leader: None,
            log: RaftLog::new((boundary_index, boundary_term), entries, commit, applied),
            entry_reads: EntryReads::default(),
            conf: conf_state,
            peers: BTreeMap::new(),
            votes: BTreeMap::new(),
            election_elapsed: 0,
            election_timeout: 0,
            campaign_delay: 0,
            failover: Failover::default(),
            restart: None,
            campaign_deferred: false,
            has_participated: false,
            transfer: None,
            pending_conf_index: LogIndex(0),
            pending_bytes: 0,
            quota_released_index: LogIndex(0),
            reads: ReadRounds::new(config.nonce),
            forwards: ForwardSequence::new(config.nonce),
            announcements: Announcements::default(),
            recovering,
            term_reports: TermReports::new(),
            lost_state: None,
            log_start_confirmed_in: None,
            divergence: Divergence::default(),
            bootstrap_index: LogIndex(0),
            hard_state_position: LogPosition(0),
            outbox: Outbox::default(),
            config,
        };
        raft.sync_peers();
        raft.become_follower(raft.term, None);
        raft.restart = Restart::of(&raft);
        Ok(raft)
    }

    /// Creates an initial member of a new cluster.
    ///
    /// `initial_members` lists the ID and the [`ConfChange::context`](crate::ConfChange::context) of every
    /// voter. The log starts with one membership change for each of them, in term 1. Every initial member
    /// must be given the same list.
    ///
    /// # Errors
    ///
    /// Returns [`RestoreError::NotAnInitialMember`] if the list does not contain `config.id`, and
    /// [`RestoreError::Config`] if `config` is invalid.
    pub fn bootstrap(
        config: Config,
        initial_members: impl IntoIterator<Item = (MemberId, Bytes)>,
    ) -> Result<Self, RestoreError> {
        let changes = bootstrap_changes(initial_members.into_iter().collect());
        if !changes.iter().any(|change| change.member == config.id) {
            return Err(RestoreError::NotAnInitialMember);
        }
        let hard_state = HardState { term: BOOTSTRAP_TERM, ..HardState::default() };
        let mut raft = Self::new(config, Restored { hard_state, ..Restored::default() })?;
        raft.hard_state_position = raft.outbox.open_write();
        for change in &changes {
            raft.bootstrap_index = raft.append_entry(EntryKind::ConfChange, change.encode());
        }
        // The initial configuration takes effect immediately, because no election is possible without voters.
        // Applying the entries later does not change it.
        let conf = ConfState::new(changes.iter().map(|change| change.member), []);
        raft.outbox.conf_state(conf.clone());
        raft.switch_conf(conf);
        Ok(raft)
    }

    /// Advances the member's clock by one tick. Call this once per heartbeat interval.
    pub fn tick(&mut self) {
        match self.role {
            Role::Leader => self.tick_leader(),
            _ => self.tick_election(),
        }
        self.hand_over_without_state();
        self.request_terms();
        self.drop_unused_entries();
    }

    /// Reports that every [`Append`] up to and including `position` is durable.
    ///
    /// Reports may skip positions. A report that does not advance the durable position is ignored.
    ///
    /// # Panics
    ///
    /// Panics if [`poll_append`](Self::poll_append) has not returned `position` yet.
    pub fn persisted(&mut self, position: LogPosition) {
        if !self.outbox.persisted(position) {
            return;
        }
        self.log.persisted(position);
        if self.log.commit() < self.bootstrap_index && self.log.stable() >= self.bootstrap_index {
            self.log.commit_to(self.bootstrap_index);
        }
        while let Some(message) = self.outbox.pop_released() {
            if message.to == self.config.id {
                self.handle_own_vote(&message);
            } else {
                self.outbox.send(message);
            }
        }
        if self.is_leader() {
            self.maybe_commit();
            self.release_quota();
            self.announce_durable();
        } else {
            self.commit_announced();
        }
    }

    /// Reports that all entries up to `index` have been applied, either from
    /// [`poll_committed`](Self::poll_committed) or by installing a snapshot.
    ///
    /// # Panics
    ///
    /// Panics if `index` is lower than in an earlier report, or higher than the last entry that was returned
    /// for applying or covered by a snapshot.
    pub fn applied(&mut self, index: LogIndex) {
        self.log.applied_to(index);
        if self.campaign_deferred {
            self.campaign();
        }
    }

    /// Discards applied entries up to `upto` from the log. The caller must be able to send a snapshot that
    /// covers them.
    ///
    /// The newest of these entries are retained for slow followers, up to [`Config::kept_entries_max`]. None
    /// are retained if the cluster has no other member.
    pub fn compact(&mut self, upto: LogIndex) {
        self.compact_retaining(upto, upto);
    }

    /// Works like [`compact`](Self::compact), but also retains all entries after `index`.
    ///
    /// A follower that is receiving a snapshot needs the entries after it. Without them, the follower would
    /// need another snapshot as soon as it had installed this one, and might never catch up.
    pub fn compact_retaining(&mut self, upto: LogIndex, index: LogIndex) {
        let keep = if self.peers.is_empty() { 0 } else { self.config.kept_entries_max };
        self.log.compact(LogIndex(upto.min(self.log.applied()).0.saturating_sub(keep)).min(index));
    }

    /// Returns the next write for the WAL, if there is one. Writes must be carried out in order, and several
    /// may be in flight at once.
    pub fn poll_append(&mut self) -> Option<Append> {
        self.outbox.poll_append(self.hard_state())
    }

    /// Returns the next message that is ready to send.
    ///
    /// [Urgent](Payload::is_urgent) messages are returned first, and the transport must not queue them behind
    /// other messages.
    pub fn poll_message(&mut self) -> Option<Message> {
        self.flush_reads();
        self.outbox.poll_message()
    }

    /// Returns whether [`poll_message`](Self::poll_message) has a message to return or a read round to begin.
    #[inline]
    pub fn has_messages(&self) -> bool {
        self.outbox.has_messages() || self.can_flush_reads()
    }

    /// Returns whether [`poll_append`](Self::poll_append), [`poll_read`](Self::poll_read) or
    /// [`poll_snapshot_request`](Self::poll_snapshot_request) has something to return.
    #[inline]
    pub fn has_local_output(&self) -> bool {
        self.outbox.has_local_output()
    }

    /// Returns the next committed entries to apply, if there are any. Each entry is returned once, in log
    /// order.
    ///
    /// A batch holds at most `bytes_max` bytes, but always at least one entry.
    pub fn poll_committed(&mut self, bytes_max: u64) -> Option<Vec<Entry>> {
        if self.has_lost_state() {
            return None;
        }
        self.log.next_committed(bytes_max)
    }

    /// Returns the next confirmed read round, if there is one. See [`read_index`](Self::read_index).
    pub fn poll_read(&mut self) -> Option<ReadState> {
        self.outbox.poll_read()
    }

    /// Returns the next follower that needs a snapshot.
    ///
    /// The caller responds with [`begin_snapshot`](Self::begin_snapshot), or reports a failure with
    /// [`snapshot_status`](Self::snapshot_status) if it cannot provide one.
    pub fn poll_snapshot_request(&mut self) -> Option<MemberId> {
        self.outbox.poll_snapshot_request()
    }

    /// Returns the current term.
    pub fn term(&self) -> Term {
        self.term
    }

    /// Returns the current role.
    pub fn role(&self) -> Role {
        self.role
    }

    /// Returns whether this member is the leader of its current term.
    pub fn is_leader(&self) -> bool {
        self.role == Role::Leader
    }

    /// Returns whether this member has lost acknowledged data and has not caught up yet. See
    /// [`Restored::recovering`].
    pub fn is_recovering(&self) -> bool {
        self.recovering.is_some()
    }

    /// Returns the leader of the current term, if it is known.
    pub fn leader(&self) -> Option<MemberId> {
        self.leader
    }

    /// Returns the current term, vote and commit index, which may not be durable yet.
    pub fn hard_state(&self) -> HardState {
        HardState { term: self.term, vote: self.vote, commit: self.log.commit() }
    }

    /// Returns the membership as of the last applied change.
    pub fn conf_state(&self) -> &ConfState {
        &self.conf
    }

    /// Returns the index of the last entry that this member knows to be committed.
    pub fn commit_index(&self) -> LogIndex {
        self.log.commit()
    }

    /// Returns the index of the last entry that was reported to [`applied`](Self::applied).
    pub fn applied_index(&self) -> LogIndex {
        self.log.applied()
    }

    /// Returns the index of the last entry in the log, whether or not it is committed.
    pub fn last_index(&self) -> LogIndex {
        self.log.last_index()
    }

    /// Returns the index of the last entry that is durable on this member. The commit index can be higher,
    /// because the other members can form a majority without this one.
    pub fn durable_index(&self) -> LogIndex {
        self.log.stable()
    }

    /// Returns the bytes that count toward [`Config::uncommitted_bytes_max`]. The value is meaningful only on
    /// the leader.
    pub fn pending_bytes(&self) -> u64 {
        self.pending_bytes
    }

    /// Returns the index of the first entry that has not been compacted.
    pub fn first_index(&self) -> LogIndex {
        self.log.first_index()
    }

    /// Returns the term of the entry at `index`, or `None` unless that entry is in the log or is the last
    /// compacted one.
    pub fn term_at(&self, index: LogIndex) -> Option<Term> {
        self.log.term(index)
    }

    /// Returns the membership changes after the last applied entry, whether or not they are committed.
    pub fn unapplied_conf_changes(&self) -> impl Iterator<Item = &Entry> {
        self.log.unapplied_conf_changes()
    }

    /// Returns whether the entry at `index` was appended by a leader, and not by a bootstrap or a restore.
    /// The result is false if [`term_at`](Self::term_at) does not know the entry.
    pub fn is_from_leader(&self, index: LogIndex) -> bool {
        self.term_at(index).is_some_and(|term| term > BOOTSTRAP_TERM)
    }

    /// Returns whether this member is the leader and has committed an entry in its term. Only then does its
    /// commit index cover every entry that earlier leaders committed.
    pub(crate) fn has_committed_in_term(&self) -> bool {
        self.is_leader() && self.log.matches(self.log.commit(), self.term)
    }

    /// Sets the term and the vote. If either changes, a write is opened to persist them.
    pub(crate) fn set_hard_state(&mut self, term: Term, vote: Option<MemberId>) {
        assert!(term >= self.term, "the term cannot decrease to {term} from {}", self.term);
        assert!(
            term > self.term || self.vote.is_none() || self.vote == vote,
            "second vote in term {term}: voting for {:?} after voting for {:?}",
            vote,
            self.vote
        );
        self.has_participated |= vote.is_some();
        if (term, vote) == (self.term, self.vote) {
            return;
        }
        self.term = term;
        self.vote = vote;
        self.hard_state_position = self.outbox.open_write();
    }

    /// Queues a message immediately. Use this for messages that do not depend on durable state.
    pub(crate) fn send(&mut self, to: MemberId, payload: Payload) {
        let message = self.message(to, payload);
        self.outbox.send(message);
    }

    /// Queues a message once all writes so far are durable. Use this for messages that depend on the log.
    pub(crate) fn send_durable(&mut self, to: MemberId, payload: Payload) {
        let message = self.message(to, payload);
        self.send_after(self.outbox.tail(), message);
    }

    /// Queues a message once the current term and vote are durable. Use this for messages that do not depend
    /// on the log, so that they do not wait for later writes of entries.
    pub(crate) fn send_in_term(&mut self, to: MemberId, payload: Payload) {
        let message = self.message(to, payload);
        self.send_after(self.hard_state_position, message);
    }

    /// Queues `message` once the write at `position` is durable.
    pub(crate) fn send_after(&mut self, position: LogPosition, message: Message) {
        let mut is_durable = position <= self.outbox.durable();
        seeded!(
            VoteBeforeDurable && message.to != self.config.id,
            is_durable |= matches!(message.payload, Payload::VoteReply { .. })
        );
        seeded!(
            RequestVotesBeforeDurable && message.to != self.config.id,
            is_durable |= matches!(message.payload, Payload::Vote { .. })
        );
        seeded!(
            AckUnwritten && message.to != self.config.id,
            is_durable |= matches!(message.payload, Payload::AppendReply { .. })
        );
        if is_durable {
            self.outbox.send(message);
        } else {
            self.outbox.hold(position, message);
        }
    }

    /// Returns this member and all its peers, which some seeded bugs count in place of the voters.
    pub(crate) fn tracked_members(&self) -> Vec<MemberId> {
        self.peers.keys().copied().chain([self.config.id]).collect()
    }

    pub(crate) fn message(&self, to: MemberId, payload: Payload) -> Message {
        Message { from: self.config.id, to, term: self.term, payload }
    }
}
