//! Safety checks that run after every event in every test that uses a [`Cluster`](super::Cluster). They cover
//! the properties in figure 3.2 of the thesis, and further ones for reads, flow control and durability.
//!
//! The invariant numbers refer to the table in `docs/internals/raft.md`. Where possible, a check uses the
//! messages and disk contents that it has observed instead of trusting a member's own state.

use std::collections::{BTreeMap, BTreeSet};

use raft::{
    Append, AppendOutcome, ConfChange, ConfState, Config, Entry, EntryKind, LogIndex, MemberId, Message,
    Payload, ProgressState, Raft, ReadRound, ReadState, Role, SnapshotMeta, Status, Term,
};

use super::Disk;

/// The history of a cluster, with which all later events must be consistent.
#[derive(Default)]
pub(super) struct Invariants {
    leaders: BTreeMap<Term, u64>,
    votes: BTreeMap<(MemberId, Term), MemberId>,
    entries: BTreeMap<(LogIndex, Term), KnownEntry>,
    committed: BTreeMap<LogIndex, Term>,
    applied: BTreeMap<LogIndex, Entry>,
    /// The membership after each applied change. It is recorded only if the log starts with bootstrap
    /// entries.
    confs: BTreeMap<LogIndex, ConfState>,
    /// For each term and follower, the highest index acknowledged to the leader, and whether the latest reply
    /// counted toward a quorum.
    acknowledged_to_leader: BTreeMap<(Term, MemberId), (LogIndex, bool)>,
    /// The most up-to-date log that each member has ever acknowledged.
    acknowledged: BTreeMap<u64, Acknowledged>,
    /// The members whose disk has been corrupted. A leader may lower their match index.
    corrupted: BTreeSet<u64>,
    seen: BTreeMap<u64, LastState>,
    /// For each leader and follower, the number of probes sent since the last response.
    probes: BTreeMap<(MemberId, MemberId), usize>,
    /// For each unconfirmed read round, keyed by `((member, incarnation), round)`, the lowest index that may
    /// confirm it.
    reads: BTreeMap<((u64, u64), ReadRound), LogIndex>,
}

/// The last entry of an acknowledged log, and the term in which it was acknowledged.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Acknowledged {
    last: (Term, LogIndex),
    leader_term: Term,
}

/// An observed entry, and the term of the entry before it if that is known.
struct KnownEntry {
    entry: Entry,
    prev_term: Option<Term>,
}

/// The state of a member after the latest event in its current process run.
struct LastState {
    role: Role,
    term: Term,
    commit: LogIndex,
    applied: LogIndex,
    last: (LogIndex, Term),
    matched: BTreeMap<MemberId, LogIndex>,
}

impl Invariants {
    /// Checks a member that has just started. Invariant 7: it has not lost any durable state.
    pub(super) fn on_start(&mut self, id: u64, raft: &Raft, disk: &Disk) {
        assert!(
            raft.term() >= disk.hard_state.term,
            "member {id} starts in term {}, which is lower than its stored term",
            raft.term()
        );
        assert!(raft.commit_index() >= disk.hard_state.commit && raft.commit_index() >= disk.applied);
        let last_term = raft.term_at(raft.last_index()).expect("the term of the last entry is always known");
        self.check_acknowledged_entries(id, (last_term, raft.last_index()), disk.recovering.is_some());
        self.seen.remove(&id);
        self.probes.retain(|(from, _), _| from.0 != id);
    }

    /// Records that the disk of `id` has lost durable data.
    pub(super) fn on_corruption(&mut self, id: u64) {
        self.corrupted.insert(id);
    }

    /// Stops checking invariant 19 for what `id` has acknowledged so far, because it cannot know of its loss.
    pub(super) fn forget_acknowledgements(&mut self, id: u64) {
        self.acknowledged.remove(&id);
    }

    /// Checks the current state of `id`, and records it for comparison with its next state.
    pub(super) fn on_state(&mut self, id: u64, raft: &Raft, disk: &Disk, config: &Config) {
        let status = raft.status();
        self.check_monotonic_state(id, raft, &status);
        self.record_committed(id, raft);
        assert!(!status.recovering || self.corrupted.contains(&id), "member {id} recovers without a loss");
        if raft.is_leader() {
            // Invariant 1: each term has at most one leader.
            let leader = *self.leaders.entry(raft.term()).or_insert(id);
            assert_eq!(leader, id, "two leaders in term {}", raft.term());
            assert!(
                status.conf_state.is_voter(MemberId(id)) && !status.recovering,
                "member {id} is the leader, but it is recovering or is not a voter"
            );
            self.check_leader_completeness(raft);
            self.check_commit_quorum(id, raft, &status, disk);
            self.check_single_conf_change(raft, &status);
            self.check_leader_limits(raft, &status, config);
        }
        if raft.is_leader() && self.seen.get(&id).is_none_or(|seen| seen.role != Role::Leader) {
            self.probes.retain(|(from, _), _| from.0 != id);
        }
        let matched = status.followers.iter().map(|peer| (peer.id, peer.match_index)).collect();
        let last = (
            status.last_index,
            raft.term_at(status.last_index).expect("the term of the last entry is always known"),
        );
        let (role, term) = (status.role, status.hard_state.term);
        let seen = LastState {
            role,
            term,
            commit: status.hard_state.commit,
            applied: status.applied,
            last,
            matched,
        };
        self.seen.insert(id, seen);
    }

    /// Invariant 7: the term, commit index and applied index never decrease, nor does the match index of a
    /// follower with an intact disk.
    ///
    /// Invariant 2: a leader's log never shrinks, and its last entry is never replaced. By invariant 3, the
    /// earlier entries are then unchanged too.
    fn check_monotonic_state(&self, id: u64, raft: &Raft, status: &Status) {
        let (term, commit) = (status.hard_state.term, status.hard_state.commit);
        assert!(status.applied <= commit && commit <= status.last_index, "{status:?}");
        assert!(status.stable_index <= status.last_index, "{status:?}");
        let Some(seen) = self.seen.get(&id) else { return };
        assert!(term >= seen.term && commit >= seen.commit && status.applied >= seen.applied, "{status:?}");
        if (seen.role, seen.term) != (Role::Leader, term) || !raft.is_leader() {
            return;
        }
        let (last, last_term) = seen.last;
        assert!(status.last_index >= last, "leader {id} dropped entries after {}", status.last_index);
        let unchanged = status.first_index > last || raft.term_at(last) == Some(last_term);
        assert!(unchanged, "leader {id} replaced its entry {last}");
        for peer in status.followers.iter().filter(|peer| !self.corrupted.contains(&peer.id.0)) {
            let known = seen.matched.get(&peer.id).copied().unwrap_or_default();
            assert!(peer.match_index >= known, "leader {id} lowered the match index of member {}", peer.id);
        }
    }

    /// Records the entries that `id` has committed, and checks that no member has committed a different entry
    /// at the same index.
    fn record_committed(&mut self, id: u64, raft: &Raft) {
        let from = self.seen.get(&id).map_or(LogIndex(1), |seen| seen.commit.next());
        for index in (from.max(raft.first_index()).0..=raft.commit_index().0).map(LogIndex) {
            let term = raft.term_at(index).expect("the index is within the log");
            let known = *self.committed.entry(index).or_insert(term);
            assert_eq!(known, term, "member {id} committed a different entry at {index}");
        }
    }

    /// Invariant 4: the leader of the highest term has every committed entry. A deposed leader that has not
    /// stepped down yet is not checked.
    fn check_leader_completeness(&self, raft: &Raft) {
        if self.leaders.keys().next_back() != Some(&raft.term()) {
            return;
        }
        for (index, term) in self.committed.range(raft.first_index()..) {
            assert_eq!(
                raft.term_at(*index),
                Some(*term),
                "the leader of term {} lacks committed entry {index}",
                raft.term()
            );
        }
    }

    /// Invariant 9: a leader advances its commit index only to an entry of its own term.
    ///
    /// Invariant 10: a majority of the voters stores that entry, not counting learners and recovering
    /// members.
    fn check_commit_quorum(&self, id: u64, raft: &Raft, status: &Status, disk: &Disk) {
        let commit = status.hard_state.commit;
        let Some(seen) = self.seen.get(&id) else { return };
        if seen.role != Role::Leader || seen.term != raft.term() || seen.commit == commit {
            return;
        }
        assert_eq!(
            raft.term_at(commit),
            Some(raft.term()),
            "leader {id} committed entry {commit}, which is from an earlier term"
        );
        let stores = |voter: &&MemberId| {
            if voter.0 == id {
                disk.term(commit) == Some(raft.term())
            } else {
                let ack = self.acknowledged_to_leader.get(&(raft.term(), **voter));
                ack.is_some_and(|&(stored, counts)| counts && stored >= commit)
            }
        };
        let voters = &status.conf_state.voters;
        let count = voters.iter().filter(stores).count();
        assert!(
            count > voters.len() / 2,
            "leader {id} committed entry {commit}, but only {count} of {voters:?} store it"
        );
    }

    /// Invariant 13, first part: a leader proposes no membership change while its log has an unapplied one.
    fn check_single_conf_change(&self, raft: &Raft, status: &Status) {
        let mut unapplied = 0;
        for index in (status.applied.next().max(status.first_index).0..=status.last_index.0).map(LogIndex) {
            let term = raft.term_at(index).expect("the index is within the log");
            let known = self.entries.get(&(index, term));
            if known.is_some_and(|known| known.entry.kind == EntryKind::ConfChange) {
                unapplied += 1;
                assert!(
                    unapplied == 1 || term != raft.term(),
                    "the membership change at {index} follows an unapplied one"
                );
            }
        }
    }

    /// Invariant 14: follower progress and windows are within their bounds. Invariant 15: so are the
    /// uncommitted bytes.
    fn check_leader_limits(&self, raft: &Raft, status: &Status, config: &Config) {
        for peer in &status.followers {
            assert!(peer.match_index < peer.next_index, "{peer:?}");
            assert!(
                peer.next_index <= status.last_index.next(),
                "{peer:?} is ahead of the leader's last index {}",
                status.last_index
            );
            let count_max = config.inflight_bytes_max.div_ceil(Config::APPEND_OVERHEAD_BYTES);
            assert!(peer.inflight_count as u64 <= count_max, "{peer:?}");
            assert!(peer.state == ProgressState::Replicate || peer.inflight_count == 0, "{peer:?}");
        }
        let is_current_term = |index: LogIndex| raft.term_at(index) == Some(raft.term());
        let last = status.last_index;
        if is_current_term(last) && is_current_term(last.prev()) {
            let bytes = |index| {
                let term = raft.term_at(LogIndex(index)).expect("uncommitted entries are in memory");
                self.entries.get(&(LogIndex(index), term)).map_or(0, |known| known.entry.data.len() as u64)
            };
            let waiting: u64 = (status.hard_state.commit.next().0..last.0).map(bytes).sum();
            assert!(
                waiting < config.uncommitted_bytes_max,
                "{waiting} uncommitted bytes before the last entry exceed the quota"
            );
        }
    }

    /// Invariant 19: unless a member is recovering, its log is at least as up to date as any log that it has
    /// acknowledged, even before a restart.
    ///
    /// The exceptions are entries that the leader of a later term has replaced, and indexes at which a
    /// different entry is known to be committed.
    fn check_acknowledged_entries(&self, id: u64, log: (Term, LogIndex), recovering: bool) {
        let Some(&Acknowledged { last, .. }) = self.acknowledged.get(&id).filter(|_| !recovering) else {
            return;
        };
        let superseded = self.committed.get(&last.1).is_some_and(|committed| *committed != last.0);
        assert!(
            log >= last || superseded,
            "the log of member {id} ends at {log:?}, but it acknowledged {last:?}"
        );
    }

    /// Handles the replacement of the entries at `from` and later on `id`. If the member had acknowledged any
    /// of them, it must have done so in an earlier term.
    fn on_entries_replaced(&mut self, id: u64, from: LogIndex, raft: &Raft, disk: &Disk) {
        let is_replaced =
            |acknowledged: &&Acknowledged| acknowledged.last.1 >= from && disk.recovering.is_none();
        if let Some(acknowledged) = self.acknowledged.get(&id).filter(is_replaced) {
            assert!(
                raft.term() > acknowledged.leader_term,
                "member {id} replaces entries from {from} that it acknowledged in its current term"
            );
            self.acknowledged.remove(&id);
        }
    }

    /// Checks a write that is starting on the disk of `id`.
    ///
    /// - Invariant 3: entries with the same index and term are identical, and so are the entries before them.
    /// - Invariant 2: a leader never truncates its log.
    /// - Invariant 16: a snapshot never discards a committed entry that it does not cover.
    pub(super) fn on_write(&mut self, id: u64, raft: &Raft, disk: &Disk, write: &Append) {
        let prev = write.entries.first().and_then(|entry| raft.term_at(entry.index.prev()));
        self.record_entries(prev, &write.entries);
        assert!(
            !raft.is_leader() || (write.truncate_from.is_none() && write.snapshot.is_none()),
            "{id}: {write:?}"
        );
        if let Some(meta) = &write.snapshot {
            self.check_snapshot(meta);
            assert!(raft.commit_index() >= meta.index && raft.first_index() > meta.index, "{id}: {meta:?}");
            self.on_entries_replaced(id, meta.index.next(), raft, disk);
        }
        if let Some(from) = write.truncate_from {
            self.on_entries_replaced(id, from, raft, disk);
            for index in (from.0..=disk.last().0).map(LogIndex) {
                let committed = self.committed.get(&index).copied();
                assert!(
                    committed.is_none() || committed != disk.term(index),
                    "member {id} truncates committed entry {index}"
                );
            }
        }
    }

    /// Records `entries`, which follow an entry of term `prev_term`, and checks invariant 3.
    fn record_entries(&mut self, mut prev_term: Option<Term>, entries: &[Entry]) {
        for entry in entries {
            let index_and_term = (entry.index, entry.term);
            let known = self
                .entries
                .entry(index_and_term)
                .or_insert_with(|| KnownEntry { entry: entry.clone(), prev_term });
            assert_eq!(&known.entry, entry, "two different entries exist at {index_and_term:?}");
            let same = known.prev_term.is_none() || prev_term.is_none() || known.prev_term == prev_term;
            assert!(
                same,
                "the entry at {index_and_term:?} follows two different terms: {:?} and {prev_term:?}",
                known.prev_term
            );
            known.prev_term = known.prev_term.or(prev_term);
            prev_term = Some(entry.term);
        }
    }

    /// Invariant 16: a snapshot ends at a committed entry, and has the membership as of that entry.
    fn check_snapshot(&self, meta: &SnapshotMeta) {
        assert_eq!(self.committed.get(&meta.index), Some(&meta.term), "{meta:?}");
        if let Some((_, conf)) = self.confs.range(..=meta.index).next_back() {
            assert_eq!(&meta.conf_state, conf, "{meta:?}");
        }
    }

    /// Invariant 5: every member applies entries in order, and all members apply the same entry at each
    /// index.
    pub(super) fn on_applied(&mut self, id: u64, raft: &Raft, entry: &Entry) {
        assert_eq!(entry.index, raft.applied_index().next(), "member {id} applies an entry out of order");
        if self.applied.insert(entry.index, entry.clone()).is_some_and(|known| known != *entry) {
            panic!("member {id} applies a different entry at {}", entry.index);
        }
        let bootstrapped =
            self.applied.get(&LogIndex(1)).is_some_and(|first| first.kind == EntryKind::ConfChange);
        if bootstrapped && entry.kind == EntryKind::ConfChange && !self.confs.contains_key(&entry.index) {
            let change = ConfChange::decode(&entry.data).expect("Raft has already validated the change");
            let before = self.confs.values().next_back().cloned().unwrap_or_default();
            self.confs.insert(entry.index, before.after(&change));
        }
    }

    /// Invariant 13, second part: consecutive configurations differ by at most one voter, so their majorities
    /// overlap.
    pub(super) fn on_conf_change(&mut self, before: &ConfState, after: &ConfState) {
        let added = after.voters.iter().filter(|&&id| !before.is_voter(id)).count();
        let removed = before.voters.iter().filter(|&&id| !after.is_voter(id)).count();
        assert!(before.voters.is_empty() || added + removed <= 1, "{before:?} became {after:?}");
        assert!(after.is_well_formed() && !after.voters.is_empty(), "{after:?}");
    }

    /// Checks a message that `raft` is sending, given the current contents of its `disk`.
    pub(super) fn on_sent(&mut self, message: &Message, raft: &Raft, disk: &Disk) {
        self.check_durable_before_send(message, disk);
        self.check_recovering_sender(message, raft.status().recovering);
        let Message { from, to, term, ref payload } = *message;
        match *payload {
            Payload::AppendReply {
                outcome: AppendOutcome::Matched { index },
                counts_for_quorum: true,
                ..
            } => {
                if let Some(entry_term) = disk.term(index) {
                    let ack = Acknowledged { last: (entry_term, index), leader_term: term };
                    let acknowledged = self.acknowledged.entry(from.0).or_insert(ack);
                    *acknowledged = ack.max(*acknowledged);
                }
            }
            Payload::Vote { last_index, last_term, .. } => {
                self.check_acknowledged_entries(from.0, (last_term, last_index), false);
            }
            Payload::VoteReply { granted: true, .. } => {
                let log = (
                    disk.term(disk.last()).expect("the term of the last entry is always known"),
                    disk.last(),
                );
                self.check_acknowledged_entries(from.0, log, false);
                // Invariant 8: a member votes at most once per term.
                let first = *self.votes.entry((from, term)).or_insert(to);
                assert_eq!(first, to, "member {from} voted twice in term {term}");
            }
            Payload::Append { prev_term, ref entries, .. } => {
                self.record_entries(Some(prev_term), entries);
                self.check_single_probe(from, to, raft);
            }
            Payload::Snapshot { ref meta } => self.check_snapshot(meta),
            _ => {}
        }
    }

    /// Invariant 6: a vote, vote request, acknowledgement or announcement is sent only after the state that
    /// it depends on is durable.
    fn check_durable_before_send(&self, message: &Message, disk: &Disk) {
        let durable = disk.hard_state;
        let log = match message.payload {
            Payload::AppendReply { outcome: AppendOutcome::Matched { index }, .. } => index,
            Payload::Vote { last_index, .. } => last_index,
            Payload::DurableIndex { index } => index,
            Payload::VoteReply { granted: true, .. } => {
                let is_durable = (durable.term, durable.vote) == (message.term, Some(message.to));
                assert!(
                    is_durable || durable.term > message.term,
                    "{message:?} was sent while only {durable:?} was durable"
                );
                LogIndex(0)
            }
            Payload::AppendReply { .. } | Payload::VoteReply { .. } | Payload::HeartbeatReply { .. } => {
                LogIndex(0)
            }
            _ => return,
        };
        assert!(durable.term >= message.term, "{message:?} was sent before its term was durable");
        assert!(
            durable.term > message.term || log <= disk.last(),
            "{message:?} was sent before its entries were durable"
        );
    }

    /// Invariant 10: a recovering member neither grants nor requests votes, and marks its replies as not
    /// counting toward a quorum.
    fn check_recovering_sender(&self, message: &Message, recovering: bool) {
        let counts = match message.payload {
            Payload::AppendReply { counts_for_quorum, round, .. } => {
                counts_for_quorum || round > ReadRound(0)
            }
            Payload::HeartbeatReply { round } => round > ReadRound(0),
            Payload::VoteReply { .. } | Payload::Vote { .. } | Payload::PreVote { .. } => true,
            Payload::ReadIndex { .. } => true,
            Payload::PreVoteReply { granted, .. } => granted,
            _ => false,
        };
        assert!(!recovering || !counts, "a recovering member sent {message:?}");
    }

    /// Invariant 14: a leader has at most one probe outstanding to each follower.
    fn check_single_probe(&mut self, from: MemberId, to: MemberId, raft: &Raft) {
        let status = raft.status();
        let probing = |peer: &raft::FollowerStatus| peer.id == to && peer.state == ProgressState::Probe;
        if status.followers.iter().any(probing) {
            let count = self.probes.entry((from, to)).or_default();
            *count += 1;
            assert!(*count <= 1, "leader {from} sent member {to} {count} probes without a response");
        } else {
            self.probes.remove(&(from, to));
        }
    }

    /// Records the delivery of a message.
    pub(super) fn on_delivered(&mut self, message: &Message) {
        self.reset_probe_count(message.to.0, message.from);
        let to_leader = self.leaders.get(&message.term) == Some(&message.to.0);
        if let Payload::AppendReply { outcome, counts_for_quorum, .. } = message.payload
            && to_leader
        {
            let (stored, counts) =
                self.acknowledged_to_leader.entry((message.term, message.from)).or_default();
            *counts = counts_for_quorum;
            if let AppendOutcome::Matched { index } = outcome {
                *stored = index.max(*stored);
            }
        }
    }

    /// Allows `to` to send a new probe to `from`. This follows a message from `from`, a report about it from
    /// the transport, or a membership change that affects it.
    pub(super) fn reset_probe_count(&mut self, to: u64, from: MemberId) {
        self.probes.remove(&(MemberId(to), from));
    }

    /// Records the start of a read. `commit` is the highest commit index on any member at that moment, and
    /// `reader` is the member's ID and incarnation.
    pub(super) fn on_read_begun(&mut self, reader: (u64, u64), round: ReadRound, commit: LogIndex) {
        let min_index = self.reads.entry((reader, round)).or_default();
        *min_index = commit.max(*min_index);
    }

    /// Invariant 11: a read sees every entry that was committed on any member before the read began.
    pub(super) fn on_read_confirmed(&mut self, reader: (u64, u64), read: ReadState) {
        let range = (reader, ReadRound(0))..=(reader, read.round);
        for ((_, round), commit) in self.reads.range(range) {
            assert!(
                read.index >= *commit,
                "{read:?} confirms round {round}, which began at commit index {commit}"
            );
        }
        self.reads.retain(|(key, round), _| *key != reader || *round > read.round);
    }
}
