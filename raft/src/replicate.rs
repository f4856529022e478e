//! Log replication: the leader's pipelined `Append` messages, the follower's consistency check and conflict
//! hints, snapshots, and the commit rule.
//!
//! The rules are in thesis §3.5 and §3.6.2. Pipelining and parallel disk writes are in §10.2.1: the leader
//! sends entries while it is still writing them, and its own copy counts toward a quorum only when it is
//! durable, like a follower's.
//!
//! The same messages confirm linearizable reads. Reads wait in numbered batches called *read rounds*. New
//! reads join the *open* round. Once the leader has *closed* a round, its `Append` and `Heartbeat` messages
//! carry the round's number, and followers repeat that number in their replies. Replies from a majority prove
//! that the sender was still the leader after those reads began. The `read_index` module has the details.

use crate::log::{RaftLog, entry_bytes};
use crate::message::{AppendOutcome, Payload};
use crate::progress::{Progress, ProgressState};
use crate::quorum;
use crate::raft::Raft;
use crate::seeded;
use crate::types::{Entry, LogIndex, MemberId, ReadRound, SnapshotMeta, Term};

impl Raft {
    /// Reports that messages to `peer` may have been lost. The leader stops pipelining to it and probes its
    /// log again.
    pub fn report_unreachable(&mut self, peer: MemberId) {
        if let Some(progress) = self.peers.get_mut(&peer)
            && progress.state == ProgressState::Replicate
        {
            progress.become_probe();
        }
    }

    /// Starts sending the snapshot that [`poll_snapshot_request`](Self::poll_snapshot_request) requested for
    /// `to`. This queues a `Snapshot` message, which the caller sends together with the snapshot's data.
    ///
    /// Returns `false` if the snapshot is no longer needed, or if the entries that follow it have been
    /// compacted.
    ///
    /// The leader sends no entries to `to` until [`snapshot_status`](Self::snapshot_status) reports the
    /// result or `to` acknowledges an index from which replication can continue.
    pub fn begin_snapshot(&mut self, to: MemberId, meta: SnapshotMeta) -> bool {
        let is_needed = self.is_leader()
            && self.peers.get(&to).is_some_and(|peer| peer.state == ProgressState::Snapshot)
            && meta.index.next() >= self.log.first_index();
        if is_needed {
            self.send(to, Payload::Snapshot { meta });
        }
        is_needed
    }

    /// Reports the result of sending a snapshot to `peer`. `sent` is the snapshot's last index, or `None` if
    /// sending failed.
    ///
    /// This does not advance the peer's match index. The peer acknowledges the snapshot itself once it is
    /// installed.
    pub fn snapshot_status(&mut self, peer: MemberId, sent: Option<LogIndex>) {
        if let Some(progress) = self.peers.get_mut(&peer)
            && progress.state == ProgressState::Snapshot
        {
            progress.on_snapshot_done(sent.unwrap_or_default());
        }
    }

    /// Returns the last index that `peer` has acknowledged, or `None` if this member is not the leader or
    /// `peer` is not one of its followers.
    pub fn matched(&self, peer: MemberId) -> Option<LogIndex> {
        self.peers.get(&peer).filter(|_| self.is_leader()).map(|progress| progress.match_index)
    }

    /// Sends newly appended entries to the followers. The open read round is closed first, so that these
    /// messages also confirm it.
    pub(crate) fn after_append(&mut self) {
        if self.peers.is_empty() {
            return;
        }
        self.close_round();
        self.broadcast_append();
    }

    /// Sends an `Append` with new entries or the commit index to every follower that is not paused.
    pub(crate) fn broadcast_append(&mut self) {
        let peers: Vec<MemberId> = self.peers.keys().copied().collect();
        for to in peers {
            self.send_append(to, true);
        }
    }

    /// Sends the next batch of entries to `to`, and returns whether a message was sent.
    ///
    /// A message without entries is sent only if `send_if_empty` is true. If the entries that `to` needs have
    /// been compacted, this requests a snapshot instead.
    pub(crate) fn send_append(&mut self, to: MemberId, send_if_empty: bool) -> bool {
        let Some(progress) = self.peers.get_mut(&to) else { return false };
        if progress.is_paused() {
            return false;
        }
        let prev_index = progress.next.prev();
        let Some(prev_term) = self.log.term(prev_index) else {
            progress.become_snapshot();
            self.outbox.request_snapshot(to);
            return false;
        };
        let entries = if progress.next <= self.log.evicted() {
            self.entry_reads.take_batch(to, progress, &self.log, self.config.append_bytes_max)
        } else {
            next_entries(&self.log, progress, self.config.append_bytes_max)
        };
        if entries.is_empty() && !send_if_empty {
            return false;
        }
        progress.on_sent(entries.len() as u64, entries.iter().map(entry_bytes).sum());
        let round = self.reads.closed();
        let commit = self.log.commit();
        progress.record_sent_state(commit, round);
        self.send(to, Payload::Append { prev_index, prev_term, entries, commit, round });
        true
    }

    pub(crate) fn broadcast_heartbeat(&mut self) {
        self.close_round();
        let peers: Vec<MemberId> = self.peers.keys().copied().collect();
        for to in peers {
            self.send_heartbeat(to);
        }
        self.peers.values_mut().for_each(Progress::on_tick);
    }

    /// Sends a heartbeat to `to`.
    ///
    /// The commit index in the heartbeat is limited to the follower's match index, because beyond it the
    /// follower's log may be missing entries or hold different ones. The heartbeat also names the entry at
    /// the match index, so that a follower that has lost it notices.
    pub(crate) fn send_heartbeat(&mut self, to: MemberId) {
        let round = self.reads.closed();
        let Some(progress) = self.peers.get_mut(&to) else { return };
        let mut commit = self.log.commit().min(progress.match_index);
        seeded!(HeartbeatCommitsAll, commit = self.log.commit());
        progress.record_sent_state(commit, round);
        let match_index = progress.match_index;
        let match_term = self.log.term(match_index).unwrap_or_default();
        self.send(to, Payload::Heartbeat { commit, match_index, match_term, round });
    }

    /// On a follower, runs the consistency check, stores the entries if it passes, and replies.
    pub(crate) fn handle_append(
        &mut self,
        from: MemberId,
        (prev_index, prev_term): (LogIndex, Term),
        entries: Vec<Entry>,
        leader_commit: LogIndex,
        round: ReadRound,
    ) {
        if self.doubts_log_start(prev_index) {
            let (hint_index, hint_term) = (LogIndex(0), Term(0));
            self.reply_append(from, AppendOutcome::Rejected { prev_index, hint_index, hint_term }, round);
            return;
        }
        let last_new = LogIndex(prev_index.0 + entries.len() as u64);
        if prev_index < self.log.commit() {
            // The message is late or a duplicate, unless the logs have diverged after its last entry.
            let last_term = entries.last().map_or(prev_term, |entry| entry.term);
            let index = self.committed_match(last_new, last_term);
            self.reply_append(from, AppendOutcome::Matched { index }, round);
            return;
        }
        let mut is_consistent = self.log.matches(prev_index, prev_term);
        seeded!(SkipConsistencyCheck && prev_index <= self.log.last_index(), is_consistent = true);
        if !is_consistent {
            let start = prev_index.min(self.log.last_index());
            let (hint_index, hint_term) = self.log.find_conflict_by_term(start, prev_term);
            let hint_term = hint_term.unwrap_or_default();
            self.reply_append(from, AppendOutcome::Rejected { prev_index, hint_index, hint_term }, round);
            return;
        }
        self.store_entries(entries);
        seeded!(
            TruncateRepeated && last_new < self.log.last_index() && !self.is_leader(),
            self.truncate_from(last_new.next())
        );
        let mut commit = leader_commit.min(last_new);
        seeded!(CommitBeyondAppend, commit = leader_commit.min(self.log.last_index()));
        self.commit_to(commit);
        self.leave_recovery(last_new, leader_commit);
        self.reply_append(from, AppendOutcome::Matched { index: last_new }, round);
    }

    /// Appends the entries that the log lacks, after truncating any entries that conflict with them. Entries
    /// that the log already has are not written again.
    fn store_entries(&mut self, mut entries: Vec<Entry>) {
        let Some(at) = self.log.find_conflict(&entries) else { return };
        assert!(!self.is_leader(), "the leader of term {} must not store entries from a peer", self.term);
        let mut fresh = entries.split_off(at);
        seeded!(KeepConflict, fresh.retain(|entry| entry.index > self.log.last_index()));
        let Some(first) = fresh.first().map(|entry| entry.index) else { return };
        if first <= self.log.last_index() {
            self.truncate_from(first);
        }
        let position = self.outbox.open_write();
        for entry in &fresh {
            self.log.push(entry.term, entry.kind, entry.data.clone());
        }
        self.outbox.entries().extend(fresh);
        self.log.written_at(position);
    }

    /// Removes the entry at `from` and all later entries, in memory and in the WAL.
    fn truncate_from(&mut self, from: LogIndex) {
        self.outbox.open_write();
        self.log.truncate(from);
        self.outbox.truncate(from);
    }

    /// Sends an `AppendReply` once all writes are durable. A recovering member marks the reply as not
    /// counting toward a quorum, and sends read round zero so that the reply confirms no read.
    pub(crate) fn reply_append(&mut self, to: MemberId, outcome: AppendOutcome, round: ReadRound) {
        let counts_for_quorum = self.recovering.is_none();
        let round = if counts_for_quorum { round } else { ReadRound(0) };
        self.send_durable(to, Payload::AppendReply { outcome, round, counts_for_quorum });
    }

    pub(crate) fn handle_heartbeat(
        &mut self,
        from: MemberId,
        commit: LogIndex,
        (match_index, match_term): (LogIndex, Term),
        round: ReadRound,
    ) {
        let is_matched = self.check_acknowledged(match_index, match_term);
        if self.recovering.is_some() {
            self.send_in_term(from, Payload::HeartbeatReply { round: ReadRound(0) });
            return;
        }
        if is_matched {
            // A correct leader limits `commit` to `match_index`, which is within the log.
            self.commit_to(commit.min(self.log.last_index()));
        }
        self.send_in_term(from, Payload::HeartbeatReply { round });
    }

    /// Handles a snapshot whose data the caller has received completely.
    pub(crate) fn handle_snapshot(&mut self, from: MemberId, meta: SnapshotMeta) {
        let SnapshotMeta { index, term, .. } = meta;
        self.accept_snapshot_within_log(&meta);
        if index > self.log.commit() && self.log.matches(index, term) {
            // The log already has every entry that the snapshot covers, so only the commit index changes.
            self.commit_to(index);
        } else if index > self.log.commit() {
            let position = self.outbox.open_write();
            self.log.restore((index, term), position);
            self.switch_conf(meta.conf_state.clone());
            self.outbox.snapshot(meta);
        }
        let commit = self.log.commit();
        self.leave_recovery(commit, commit);
        self.reply_append(from, AppendOutcome::Matched { index: commit }, ReadRound(0));
    }

    pub(crate) fn handle_append_reply(
        &mut self,
        from: MemberId,
        outcome: AppendOutcome,
        round: ReadRound,
        counts_for_quorum: bool,
    ) {
        let last = self.log.last_index();
        let is_leader = self.is_leader();
        let newest_round = self.reads.closed();
        let Some(progress) = self.peers.get_mut(&from).filter(|_| is_leader) else { return };
        progress.active = true;
        let counts_again = counts_for_quorum && !progress.counts_for_quorum;
        progress.counts_for_quorum = counts_for_quorum;
        progress.round_acked = progress.round_acked.max(round.min(newest_round));
        match outcome {
            // No follower can match more than the leader's whole log, so the message is corrupt.
            AppendOutcome::Matched { index } if index > last => {}
            AppendOutcome::Matched { index } => {
                let counts_more = counts_for_quorum && progress.on_counted(index);
                self.on_matched(from, index, counts_again || counts_more);
            }
            AppendOutcome::Rejected { prev_index, hint_index, hint_term } => {
                // Skip the leader's entries whose term is too high to match the follower's log.
                let hint = match hint_term {
                    Term(0) => hint_index,
                    term => self.log.find_conflict_by_term(hint_index.min(last), term).0,
                };
                if !counts_for_quorum {
                    progress.on_log_lost(hint.min(prev_index.prev()));
                }
                if progress.on_rejected(prev_index, hint) {
                    self.send_append(from, true);
                }
            }
        }
        self.confirm_reads();
    }

    /// Handles the acknowledgement of `index` by `from`. `counts_again` is true if more of that follower's
    /// log counts toward a quorum than before. After a recovery, that can advance the commit index even if
    /// the match index is unchanged.
    fn on_matched(&mut self, from: MemberId, index: LogIndex, counts_again: bool) {
        let first = self.log.first_index();
        let progress = self.peers.get_mut(&from).expect("the caller checked that the peer exists");
        // A probe checks the entry just before `progress.next`, so its reply acknowledges at least that
        // entry. An index below that entry comes from a late reply, or from the reply to a message of an
        // older term, for which the follower did not compare logs.
        let mut is_probe_reply = index >= progress.next.prev();
        seeded!(CommitBeyondAppend, is_probe_reply = true);
        let advanced = progress.on_matched(index);
        match progress.state {
            ProgressState::Probe if is_probe_reply => progress.become_replicate(),
            // Replication can continue from this index, whether the follower reached it through a snapshot or
            // an `Append`.
            ProgressState::Snapshot if index.next() >= first => progress.become_replicate(),
            _ if !advanced && !counts_again => return,
            _ => {}
        }
        if !self.maybe_commit() {
            // The acknowledgement may have freed space in the window, or the follower may now have entries
            // that it does not know are committed.
            while self.send_append(from, false) {}
            if self.peers.get(&from).is_some_and(|peer| peer.needs_commit_update(self.log.commit())) {
                self.send_append(from, true);
            }
        }
        self.maybe_send_timeout_now(from);
    }

    pub(crate) fn handle_heartbeat_reply(&mut self, from: MemberId, round: ReadRound) {
        let last = self.log.last_index();
        let is_leader = self.is_leader();
        let newest_round = self.reads.closed();
        let Some(progress) = self.peers.get_mut(&from).filter(|_| is_leader) else { return };
        progress.round_acked = progress.round_acked.max(round.min(newest_round));
        // Send an `Append` to check the follower's log in two cases: it lacks entries, which may be in flight
        // or lost, or it is recovering (shown by round zero) and may have lost entries that it acknowledged.
        let lacks_entries = progress.quorum_match_index() < last || progress.state == ProgressState::Probe;
        progress.counts_for_quorum &= round != ReadRound(0);
        if progress.on_heartbeat_reply() && (lacks_entries || !progress.counts_for_quorum) {
            self.send_append(from, true);
        }
        self.confirm_reads();
    }

    /// Commits up to the last entry that is durable on a majority, provided that this entry is from the
    /// current term (thesis §3.6.2). If the commit index advances, this notifies the followers and returns
    /// `true`.
    pub(crate) fn maybe_commit(&mut self) -> bool {
        let mut majority_index = self.majority_index(&self.conf.voters);
        seeded!(CountLearnerAck, majority_index = self.majority_index(&self.tracked_members()));
        seeded!(CountRemovedMember, majority_index = self.majority_index(&self.tracked_members()));
        let mut is_current_term = self.log.matches(majority_index, self.term);
        seeded!(CommitOlderTerm, is_current_term = true);
        if majority_index <= self.log.commit() || !is_current_term {
            return false;
        }
        let first_of_term = !self.has_committed_in_term();
        self.commit_to(majority_index);
        if first_of_term {
            self.advance_reads();
        }
        self.broadcast_append();
        true
    }

    /// Returns the last index that is durable on a majority of `voters`.
    fn majority_index(&self, voters: &[MemberId]) -> LogIndex {
        quorum::majority_value(voters, |id| {
            if id == self.config.id {
                seeded!(CountUnwritten, return self.log.last_index());
                self.log.stable()
            } else {
                self.peers.get(&id).map_or(LogIndex(0), Progress::quorum_match_index)
            }
        })
    }
}

/// Returns the entries for the next `Append`. If the window is full, it returns none, and the empty message
/// only checks whether the messages in the window were lost.
fn next_entries(log: &RaftLog, progress: &Progress, bytes_max: u64) -> Vec<Entry> {
    if progress.takes_no_entries() {
        Vec::new()
    } else {
        log.batch(progress.next, log.last_index(), bytes_max)
    }
}
