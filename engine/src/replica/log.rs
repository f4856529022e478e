//! The adapter between Raft and the WAL: it turns each Raft append into WAL records.
//!
//! Raft numbers its appends with a [`LogPosition`], which is unrelated to entry indexes and restarts with the
//! process. The WAL reports the position up to which it is durable, and the replica passes that back to Raft.

use raft::{LogIndex, LogPosition, MemberId, Raft, Term};
use storage::seeded;
use storage::wal::{self, EntryId};

use crate::checkpoint_meta::{self, IndexedConfState};

/// The WAL writer, and a summary of what has been submitted to it.
pub(super) struct RaftLog {
    wal: wal::Writer,
    /// The position of the newest append submitted to the WAL.
    position: LogPosition,
    /// The term and vote in the newest hard state record.
    term_and_vote: (u64, Option<MemberId>),
    /// Bytes of entry data submitted since the process started.
    appended_bytes: u64,
}

impl RaftLog {
    /// Wraps a newly opened WAL whose newest hard state is `hard_state`.
    pub(super) fn new(mut wal: wal::Writer, hard_state: &wal::HardState) -> RaftLog {
        // No segment may be freed before Raft has been told.
        wal.keep_after(0, u64::MAX);
        let term_and_vote = (hard_state.term, hard_state.vote);
        RaftLog { wal, position: LogPosition(0), term_and_vote, appended_bytes: 0 }
    }

    pub(super) fn wal(&self) -> &wal::Writer {
        &self.wal
    }

    pub(super) fn wal_mut(&mut self) -> &mut wal::Writer {
        &mut self.wal
    }

    /// Returns the position of the newest append submitted to the WAL.
    pub(super) fn position(&self) -> LogPosition {
        self.position
    }

    /// Returns the position up to which the WAL is durable.
    pub(super) fn durable(&self) -> LogPosition {
        LogPosition(self.wal.durable())
    }

    /// Returns the bytes of entry data submitted since the process started.
    pub(super) fn appended_bytes(&self) -> u64 {
        self.appended_bytes
    }

    /// Submits one Raft append to the WAL. If the append carries a configuration, `conf_index` is stored with
    /// it as the index of the change that produced it.
    pub(super) fn append(&mut self, append: raft::Append, conf_index: u64, raft: &mut Raft) {
        let position = append.position.0;
        assert!(
            append.position >= self.position,
            "Raft emitted append {:?} after the later append {:?}",
            append.position,
            self.position
        );
        if let Some(snapshot) = &append.snapshot {
            let mark = EntryId { index: snapshot.index.0, term: snapshot.term.0 };
            self.wal.push_snapshot_mark(position, mark);
        }
        let mut truncate_from = append.truncate_from;
        seeded!(ForgetTruncation, truncate_from = None);
        if let Some(from) = truncate_from {
            let keep = from.prev();
            let term = raft.term_at(keep).expect("the entry before a truncation point is in the Raft log");
            self.wal.push_truncate(position, EntryId { index: keep.0, term: term.0 });
        }
        // The commit index may cover the indexes of discarded entries, so no earlier block may carry it.
        let mut hard_state = wal::HardState {
            term: append.hard_state.term.0,
            vote: append.hard_state.vote,
            commit: append.hard_state.commit.0,
        };
        seeded!(VoteNotWritten, hard_state.vote = None);
        let term_and_vote = (hard_state.term, hard_state.vote);
        if self.term_and_vote != term_and_vote {
            assert!(
                self.position == LogPosition(0) || hard_state.term >= self.term_and_vote.0,
                "{hard_state:?} is written after {:?}",
                self.term_and_vote
            );
            self.wal.push_hard_state(position, hard_state);
            self.term_and_vote = term_and_vote;
        } else {
            // The commit index is only a hint, so it does not need a write of its own.
            self.wal.record_commit(hard_state.commit);
        }
        let entries: Vec<wal::Entry> = append.entries.into_iter().map(wal_entry).collect();
        debug_assert!(
            entries.is_sorted_by(|a, b| a.index + 1 == b.index),
            "the entries of the append at position {position} are not consecutive"
        );
        self.appended_bytes += entries.iter().map(|entry| entry.data.len() as u64).sum::<u64>();
        if let Some(conf_state) = &append.conf_state {
            let members = IndexedConfState { conf_state: conf_state.clone(), index: conf_index };
            self.wal.push_conf_state(position, members.encode());
        }
        // This call comes last because `entries` may be empty. The position then becomes durable together
        // with whatever was submitted before it.
        self.wal.push_entries(position, &entries);
        self.position = append.position;
        seeded!(AckBeforeDurable, raft.persisted(append.position));
    }

    /// Records that the member has lost an unknown amount of data, unless the WAL already says so.
    pub(super) fn record_unknown_loss(&mut self) {
        if self.wal.recovery_target() != Some(wal::recover::UNKNOWN_TARGET) {
            self.wal.push_unknown_loss(self.position.0);
        }
    }

    /// Records that the member has regained everything it had lost. Does nothing unless the WAL records a
    /// loss.
    pub(super) fn finish_recovery(&mut self) {
        if self.wal.recovery_target().is_some() {
            self.wal.push_recovered(self.position.0);
        }
    }

    /// Appends the record that marks a graceful shutdown.
    pub(super) fn append_stop(&mut self) {
        self.wal.push_shutdown(self.position.0);
    }
}

/// Converts an entry of the WAL to one of Raft. Returns `None` if its kind is unknown.
pub(super) fn raft_entry(entry: wal::Entry) -> Option<raft::Entry> {
    let kind = match entry.kind {
        checkpoint_meta::NORMAL => raft::EntryKind::Normal,
        checkpoint_meta::CONF_CHANGE => raft::EntryKind::ConfChange,
        _ => return None,
    };
    Some(raft::Entry { term: Term(entry.term), index: LogIndex(entry.index), kind, data: entry.data })
}

fn wal_entry(entry: raft::Entry) -> wal::Entry {
    let kind = match entry.kind {
        raft::EntryKind::Normal => checkpoint_meta::NORMAL,
        raft::EntryKind::ConfChange => checkpoint_meta::CONF_CHANGE,
    };
    wal::Entry { term: entry.term.0, index: entry.index.0, kind, data: entry.data }
}

#[cfg(test)]
mod tests {
    use raft::{HardState, Restored};
    use storage::disk::Disk;
    use storage::disk::mem::MemDisk;
    use storage::wal::recover::Voters;

    use super::*;

    /// A new leader replaces entry 2 and commits its own, while a full block is waiting to be written.
    #[test]
    fn replaced_entry_is_never_recovered_as_committed() {
        let identity = wal::Identity { cluster: 1, member: MemberId(1) };
        let config = wal::Config::default();
        let recover = |disk: &mut MemDisk| wal::recover(disk, identity, EntryId::default(), Voters::Multiple);
        let entry = |index, term, len| {
            raft_entry(wal::Entry { term, index, kind: checkpoint_meta::NORMAL, data: vec![0; len].into() })
                .unwrap()
        };
        let append = |position, term, commit, entries| raft::Append {
            position: LogPosition(position),
            hard_state: HardState { term: Term(term), vote: None, commit: LogIndex(commit) },
            snapshot: None,
            truncate_from: (position > 1).then_some(LogIndex(2)),
            entries,
            conf_state: None,
        };
        // The member has either learned the new term before, or learns it with the new entry.
        for earlier_term in [1, 2] {
            let mut disk = MemDisk::new();
            let recovered = recover(&mut disk).unwrap();
            let writer = wal::open(&mut disk, &recovered, config, 1).unwrap();
            let mut log = RaftLog::new(writer, &recovered.hard_state);
            let old = append(1, earlier_term, 1, vec![entry(1, 1, 0), entry(2, 1, config.block_bytes_max)]);
            let restored =
                Restored { hard_state: old.hard_state, entries: old.entries.clone(), ..Restored::default() };
            let mut raft = Raft::new(raft::Config::new(identity.member, 1), restored).unwrap();
            log.append(old, 0, &mut raft);
            log.append(append(2, 2, 2, vec![entry(2, 2, 0)]), 0, &mut raft);

            let mut states = Vec::new();
            while let Some((token, op)) = log.wal.poll(true) {
                log.wal.on_completed(token, disk.run(op)).unwrap();
                let found = recover(&mut disk.clone()).unwrap();
                states.push((found.last(), found.hard_state.commit));
            }
            states.retain(|(last, _)| last.index == 2);
            states.dedup();
            assert_eq!(states, [(EntryId { index: 2, term: 1 }, 1), (EntryId { index: 2, term: 2 }, 2)]);
        }
    }
}
