//! Eviction of applied entries from memory, and their return from the WAL for a follower that lags behind.
//!
//! An *evicted* entry is still part of the log, and its term is known, but its data is only in the caller's
//! WAL. When a follower needs such an entry, the leader asks the caller to read it, and sends it when the
//! read has completed. Only committed entries are read. They never change, so the result of a read stays
//! valid whatever happens to the leadership in the meantime.
//!
//! Each follower has at most one read in flight, or the unsent rest of one. The next read starts when that
//! has been sent and the follower's window has space, so a slow follower slows down its reads.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::log::{RaftLog, count_within};
use crate::progress::{Progress, ProgressState};
use crate::raft::Raft;
use crate::types::{Entry, LogIndex, MemberId};

/// The leader keeps up to this multiple of [`Config::memory_bytes`](crate::Config::memory_bytes) in memory
/// while it has not sent those entries to a follower. A follower whose window is full for a moment then needs
/// no read, and one that has almost caught up can return to the entries in memory under any load.
const UNSENT_MEMORY_FACTOR: u64 = 8;

/// Eviction begins when the entries exceed their limit by the limit divided by this, so that it works in
/// batches.
const EVICTION_BATCH_DIVISOR: u64 = 16;

/// A request to read evicted entries from the WAL. See [`Raft::poll_entry_read`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntryRead {
    /// The follower that needs the entries.
    pub follower: MemberId,
    /// The index of the first entry to read.
    pub first: LogIndex,
    /// The highest index that may be read. All entries up to it are committed, and durable on this member.
    pub last: LogIndex,
}

/// The reads of evicted entries for all followers.
#[derive(Debug, Default)]
pub(crate) struct EntryReads {
    /// The reads that the caller has not polled yet.
    requests: VecDeque<EntryRead>,
    /// The followers whose read has been requested and has not completed.
    pending: BTreeSet<MemberId>,
    /// The consecutive entries that have been read for each follower and not sent yet.
    unsent: BTreeMap<MemberId, Vec<Entry>>,
}

impl EntryReads {
    /// Returns the entries for the next `Append` to `follower`, whose next entry is evicted. If that entry
    /// has not been read, this requests a read and returns none.
    ///
    /// A probe causes no read, because the follower may be down or may reject it.
    pub(crate) fn take_batch(
        &mut self,
        follower: MemberId,
        progress: &Progress,
        log: &RaftLog,
        bytes_max: u64,
    ) -> Vec<Entry> {
        if progress.state != ProgressState::Replicate || progress.takes_no_entries() {
            return Vec::new();
        }
        let mut entries = self.unsent.remove(&follower).unwrap_or_default();
        if entries.first().is_some_and(|entry| entry.index == progress.next) {
            let rest = entries.split_off(count_within(entries.iter(), bytes_max));
            self.unsent.insert(follower, rest);
            return entries;
        }
        if self.pending.insert(follower) {
            let last = log.commit().min(log.stable());
            self.requests.push_back(EntryRead { follower, first: progress.next, last });
        }
        Vec::new()
    }
}

impl Raft {
    /// Drops the oldest entries that are both applied and durable from memory, until the log holds about
    /// [`Config::memory_bytes`](crate::Config::memory_bytes). A caller that uses this method must serve
    /// [`poll_entry_read`](Self::poll_entry_read). A member that has [lost its state](Self::lose_state) never applies
    /// an entry, so it drops all that are committed and durable.
    ///
    /// The caller's WAL must contain every durable entry after the index `deleted`. Evicted entries up to that
    /// index are compacted.
    pub fn evict(&mut self, deleted: LogIndex) {
        let bytes = self.config.memory_bytes;
        if self.has_lost_state() {
            self.log.evict_committed(self.log.commit(), bytes);
        } else if self.log.memory_bytes() > bytes.saturating_add(bytes / EVICTION_BATCH_DIVISOR) {
            let is_served = |peer: &&Progress| self.is_leader() && peer.state == ProgressState::Replicate;
            let sent = self.peers.values().filter(is_served).map(|peer| peer.next.prev()).min();
            self.log.evict(sent.unwrap_or(self.log.applied()), bytes);
            self.log.evict(self.log.applied(), bytes.saturating_mul(UNSENT_MEMORY_FACTOR));
        }
        self.log.compact(deleted.min(self.log.evicted()));
    }

    /// Returns the size of the entries that the log holds in memory, in bytes.
    pub fn memory_bytes(&self) -> u64 {
        self.log.memory_bytes()
    }

    /// Returns the index after which `peer` needs the log. The result is `None` if this member is not the
    /// leader, or if `peer` is not a follower that can catch up without a snapshot.
    pub fn needed_after(&self, peer: MemberId) -> Option<LogIndex> {
        let progress = self.peers.get(&peer).filter(|_| self.is_leader())?;
        // The match index is too low while the leader probes a log for the first time, or after a snapshot.
        let candidates = [progress.match_index, progress.next.prev()];
        let needed = candidates.into_iter().find(|index| index.next() >= self.log.first_index());
        needed.filter(|_| progress.state != ProgressState::Snapshot)
    }

    /// Returns the next request to read evicted entries. The caller must complete each request with
    /// [`entries_read`](Self::entries_read), even if this member is no longer the leader by then.
    pub fn poll_entry_read(&mut self) -> Option<EntryRead> {
        self.entry_reads.requests.pop_front()
    }

    /// Completes `read`. `entries` are consecutive entries from `read.first` on. The caller decides how many
    /// it reads at once, and passes none if the read has failed.
    ///
    /// Returns `false` if the log still needs the first entry, but `entries` is empty or differs from the log
    /// in an index or a term. The log is then compacted up to that entry, so the follower gets a snapshot.
    /// A leader that has lost its state has none to send, and steps down instead.
    pub fn entries_read(&mut self, read: EntryRead, entries: Vec<Entry>) -> bool {
        let is_compacted = read.first < self.log.first_index();
        let is_in_log = |(entry, index): (&Entry, u64)| {
            entry.index.0 == index && entry.index <= read.last && self.log.matches(entry.index, entry.term)
        };
        let is_valid = !entries.is_empty() && entries.iter().zip(read.first.0..).all(is_in_log);
        self.entry_reads.pending.remove(&read.follower);
        if is_valid {
            self.entry_reads.unsent.insert(read.follower, entries);
        } else if !self.has_lost_state() {
            self.log.compact(read.first);
        } else if self.is_leader() {
            self.become_follower(self.term, None);
        }
        while self.is_leader() && self.send_append(read.follower, false) {}
        is_valid || is_compacted
    }

    /// Frees the entries that were read for a follower that no longer waits for them.
    pub(crate) fn drop_unused_entries(&mut self) {
        let is_leader = self.is_leader();
        self.entry_reads.unsent.retain(|follower, _| {
            let is_waiting =
                |peer: &Progress| peer.state == ProgressState::Replicate && peer.next <= self.log.evicted();
            is_leader && self.peers.get(follower).is_some_and(is_waiting)
        });
    }
}
