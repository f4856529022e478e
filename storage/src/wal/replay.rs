//! Replays the frames of the accepted WAL blocks to rebuild the Raft log and configuration.
//!
//! Only entries after the *applied entry*, the last one in the checkpoint, are kept. Replay also verifies
//! that the WAL and the checkpoint agree on that entry's term and that no entries are missing between them.

use bytes::Bytes;

use super::frame::{Frame, SegmentStart};
use super::layout::flags;
use super::recover::{RecoverError, ReplayError, UNKNOWN_TARGET};
use super::{Entry, EntryId};

/// The state built from the frames replayed so far.
pub(super) struct Replay {
    applied: EntryId,
    /// The term that the WAL records for the applied entry, if it is known.
    applied_term: Option<u64>,
    /// The last entry of the Raft log, which may be below the applied entry.
    last: Option<EntryId>,
    /// The consecutive entries after the applied entry.
    entries: Vec<Entry>,
    conf_state: Option<Bytes>,
    recovery_target: Option<EntryId>,
    /// The incarnation that wrote the block being replayed.
    incarnation: u64,
    /// An incarnation that wrote a snapshot mark above the applied entry. It exited before the snapshot was
    /// installed and acknowledged nothing after the mark, so its remaining frames are ignored.
    ignored_incarnation: Option<u64>,
    /// The number of entries that were ignored for that reason.
    dropped_after_mark: u64,
    /// The lowest index of the entries that were added since [`Replay::take_lowest_added`] was last called.
    lowest_added: Option<u64>,
}

/// The result of replay: the Raft state that the WAL adds to the checkpoint.
pub(super) struct Replayed {
    pub entries: Vec<Entry>,
    pub last: EntryId,
    pub conf_state: Option<Bytes>,
    pub recovery_target: Option<EntryId>,
    /// Whether the WAL ends before the applied entry.
    pub ends_before_applied: bool,
    /// The WAL's term for the applied index, if it is lower than the checkpoint's. The block that replaced
    /// that entry has been lost, so the WAL is treated as ending before the applied entry.
    pub stale_term: Option<u64>,
}

impl Replay {
    pub(super) fn new(applied: EntryId) -> Replay {
        Replay {
            applied,
            applied_term: None,
            last: None,
            entries: Vec::new(),
            conf_state: None,
            recovery_target: None,
            incarnation: 0,
            ignored_incarnation: None,
            dropped_after_mark: 0,
            lowest_added: None,
        }
    }

    /// Sets the incarnation that wrote the following blocks.
    pub(super) fn set_incarnation(&mut self, incarnation: u64) {
        self.incarnation = incarnation;
    }

    /// Returns whether the replay is past a snapshot mark that never took effect, in the incarnation that wrote it.
    pub(super) fn is_ignoring(&self) -> bool {
        self.ignored_incarnation == Some(self.incarnation)
    }

    /// Updates the recovery target from the header flags of the next block. Only head blocks state the target, so it is
    /// unknown until one has been replayed.
    pub(super) fn apply_flags(&mut self, header_flags: u32) {
        if header_flags & flags::RECOVERING == 0 {
            self.recovery_target = None;
        } else if header_flags & flags::UNKNOWN_LOSS != 0 || self.recovery_target.is_none() {
            self.recovery_target = Some(UNKNOWN_TARGET);
        }
    }

    /// Replays a block of which only the header was read.
    ///
    /// The block wrote entries from index `first` and left the Raft log ending at `last`, which must not be
    /// above the applied entry. The term of `last` is unknown, and is not needed.
    pub(super) fn skip_block(&mut self, first: u64, last: u64) {
        assert!(
            last <= self.applied.index,
            "skipped a block that ends at entry {last}, above {:?}",
            self.applied
        );
        self.entries.clear();
        self.last = Some(EntryId { index: last, term: 0 });
        if first <= self.applied.index {
            self.applied_term = None;
        }
    }

    /// Records the term of the applied entry if it is among `frames`, which belong to a block that was passed
    /// to [`Replay::skip_block`].
    pub(super) fn record_applied_term(&mut self, frames: &[Frame]) {
        for frame in frames {
            match frame {
                Frame::Entry(entry) if entry.index == self.applied.index => {
                    self.applied_term = Some(entry.term);
                }
                _ => {}
            }
        }
    }

    /// Replays one frame. Fails if it is an entry that does not follow the previous one.
    pub(super) fn apply_frame(&mut self, frame: Frame) -> Result<(), ReplayError> {
        if self.is_ignoring() {
            self.dropped_after_mark += u64::from(matches!(frame, Frame::Entry(_)));
            return Ok(());
        }
        match frame {
            Frame::Entry(entry) => self.append_entry(entry)?,
            Frame::ConfState(conf_state) => self.conf_state = (!conf_state.is_empty()).then_some(conf_state),
            Frame::Truncate(keep) => self.truncate_after(keep),
            Frame::SnapshotMark(mark) if mark.index <= self.applied.index => {
                self.entries.clear();
                self.set_last(mark);
            }
            Frame::SnapshotMark(_) => self.ignored_incarnation = Some(self.incarnation),
            Frame::SegmentStart(SegmentStart { last, recovery_target, .. }) => {
                self.recovery_target = recovery_target;
                self.truncate_after(last);
            }
            Frame::Seal => {}
        }
        Ok(())
    }

    /// Returns the lowest index of the entries that were added to the Raft log since the previous call.
    pub(super) fn take_lowest_added(&mut self) -> Option<u64> {
        self.lowest_added.take()
    }

    fn append_entry(&mut self, entry: Entry) -> Result<(), ReplayError> {
        let id = entry.id();
        if let Some(last) = self.last
            && (id.index != last.index.saturating_add(1) || id.term < last.term)
        {
            return Err(ReplayError::EntryOrder { entry: id, previous: last });
        }
        self.set_last(id);
        self.lowest_added = Some(self.lowest_added.map_or(id.index, |lowest| lowest.min(id.index)));
        if id.index > self.applied.index {
            // An entry after a gap cannot be used. `finish` reports the gap if it is still there.
            if id.index == self.contiguous_end().saturating_add(1) {
                self.entries.push(entry);
            }
        }
        Ok(())
    }

    /// Returns the highest index up to which the checkpoint and the WAL together contain every entry.
    fn contiguous_end(&self) -> u64 {
        self.entries.last().map_or(self.applied.index, |entry| entry.index)
    }

    /// Discards the entries after `keep` and makes it the last entry.
    fn truncate_after(&mut self, keep: EntryId) {
        let kept = self.entries.partition_point(|entry| entry.index <= keep.index);
        self.entries.truncate(kept);
        // A snapshot replaced these entries, and its checkpoint has been lost. `finish` reports the gap.
        if self.entries.last().is_some_and(|entry| entry.index == keep.index && entry.term != keep.term) {
            self.entries.clear();
        }
        self.set_last(keep);
    }

    fn set_last(&mut self, id: EntryId) {
        self.last = Some(id);
        if id.index == self.applied.index {
            self.applied_term = Some(id.term);
        }
    }

    /// Checks the replayed state against the checkpoint and returns it.
    pub(super) fn finish(mut self, warnings: &mut Vec<String>) -> Result<Replayed, RecoverError> {
        let applied = self.applied;
        // An entry is only ever replaced by one of a higher term, and never after it has been applied. A
        // higher term in the WAL therefore means that the WAL and the checkpoint do not belong together.
        if let Some(term) = self.applied_term.filter(|&term| term > applied.term) {
            return Err(RecoverError::Mismatch { applied, term });
        }
        let stale_term = self.applied_term.filter(|&term| term < applied.term);
        if stale_term.is_some() {
            self.entries.clear();
            self.conf_state = None;
            self.last = Some(EntryId { index: applied.index - 1, term: 0 });
        }
        if self.dropped_after_mark > 0 {
            warnings.push(format!(
                "discarded {} WAL entries that follow a Raft snapshot that was never installed",
                self.dropped_after_mark
            ));
        }
        let last = self.last.unwrap_or_default();
        let contiguous_end = self.contiguous_end();
        if last.index > contiguous_end {
            return Err(RecoverError::Gap { last_available: contiguous_end, last: last.index });
        }
        let ends_before_applied = last.index < applied.index;
        if ends_before_applied {
            warnings.push(format!(
                "the WAL ends at entry {} but the checkpoint contains entries up to {}; the end of the \
                 WAL was lost",
                last.index, applied.index
            ));
        }
        Ok(Replayed {
            entries: self.entries,
            last: if last.index <= applied.index { applied } else { last },
            conf_state: self.conf_state,
            recovery_target: self.recovery_target,
            ends_before_applied,
            stale_term,
        })
    }
}
