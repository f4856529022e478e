//! Reclaim frees the space of the history records that compaction has made unreadable.
//!
//! A compaction only changes the compaction revision, so it takes effect immediately. Reclaim follows in the
//! background, up to the *reclaim watermark*. The watermark is the compaction revision, or an older revision
//! if a reader still needs one. A record is *obsolete* if no read at or above the watermark can return it.
//! Reclaim has two phases.
//!
//! # Counting obsolete records
//!
//! A scan (`mark`) reads only the records between the previous watermark and the new one. Each of them makes
//! the previous version of its key obsolete. A tombstone below the watermark is obsolete too, and if it is
//! the newest version of its key, the key is removed from the index. A tombstone exactly at the watermark
//! stays until the next scan, because a watch that starts at that revision must deliver it. etcd keeps it as
//! well.
//!
//! The scan adds up the number and the size of these records for each chunk, and marks them in memory.
//!
//! # Rewriting chunks
//!
//! The counters determine which chunks are worth rewriting (`choose`):
//!
//! - chunks that are at least half obsolete;
//! - the most obsolete of the other chunks, while their obsolete records exceed an eighth of the history;
//! - the remaining chunks of a segment file that is mostly empty.
//!
//! In [`ReclaimMode::Lazy`], the first two limits are fifteen sixteenths and one half.
//!
//! The active chunk is finished early if half of it is obsolete. In a small store it may be the
//! entire history, and a compaction must be able to bring such a store back under its quota.
//!
//! A rewrite (`rewrite`) drops the marked records unread, so a chunk that has no others is not even loaded. A restart
//! forgets the marks, so it decides for each other record whether it is needed, using the index and the version chains.
//! A wrong counter can therefore cause an unnecessary rewrite but never loses a record. Rewritten records keep their
//! sequence numbers.
//!
//! # Hash parts
//!
//! Reclaim also keeps the [hash parts](crate::mvcc::hash::parts) in the index up to date (`parts`), because that
//! needs the same budget, the same loads, and the results of each rewrite.
//!
//! # Purging
//!
//! On request, reclaim also removes the obsolete records that are not worth a rewrite (`purge`). That frees little
//! space, so it comes last, and [`Reclaim::is_done`] ignores it.
//!
//! # Consistency
//!
//! Reclaim is local to a member, and no response to a write depends on how far it has progressed. The
//! counters, the chunk rows and the scan position are all stored in the index, so a checkpoint saves them
//! atomically and no record is counted twice after a crash.
//!
//! Reclaim runs in small steps on the replica thread, between commands. It handles cache misses like any
//! other reader.

mod choose;
mod mark;
mod parts;
mod purge;
mod rewrite;

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use storage::pager::page::WritePages;

use crate::mvcc::CacheMiss;
use crate::mvcc::history::History;
use crate::mvcc::history::run::READ_AHEAD_CHUNKS;
use crate::mvcc::index::Index;
use crate::mvcc::index::table::Table;
use crate::types::{Revision, Seq};
use mark::ObsoleteScan;
use parts::PartWriter;
use purge::PurgeStep;
use rewrite::Rewrite;

pub(crate) use choose::ReclaimMode;
pub(crate) use parts::PARTS_ROW;
pub use purge::Purge;
pub(crate) use purge::PurgeLimits;
pub(crate) use rewrite::is_record_needed;

/// The key under which [`Table::Misc`] stores the [`ReclaimCheckpoint`].
pub(crate) const ROW: &[u8] = b"reclaim";

/// Maximum number of out-of-date chunk rows. A checkpoint must write them first, and this many take about a
/// millisecond.
const DIRTY_MAX: usize = 512;

/// The work that one step of reclaim may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReclaimBudget {
    /// Number of records to examine or rows to write. Each takes about a microsecond.
    pub steps: u32,
    /// Bytes of chunks to rewrite. A whole chunk is charged at once, so this can become negative.
    pub bytes: i64,
}

/// The state of reclaim that a checkpoint stores in the index.
///
/// The row has these little-endian fields, with sizes in bytes: the format, which is 1 (1); the scan's
/// watermark, or 0 if there is no scan (8); the scan's next record (8); `marked` (8); `active_obsolete` (4);
/// and the released segments (8 each).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ReclaimCheckpoint {
    /// The watermark up to which all obsolete records have been counted.
    pub marked: Revision,
    /// The watermark and the next record of the scan in progress, if there is one.
    pub scan: Option<(Revision, Seq)>,
    /// Number of obsolete records in the active chunk.
    pub active_obsolete: u32,
    /// Segments that this checkpoint no longer references, but the previous checkpoint may.
    pub released_segments: Vec<u64>,
}

impl ReclaimCheckpoint {
    /// Encodes the row value.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let (watermark, next) = self.scan.unwrap_or((Revision(0), Seq(0)));
        let mut row = vec![1];
        row.extend_from_slice(&watermark.0.to_le_bytes());
        row.extend_from_slice(&next.0.to_le_bytes());
        row.extend_from_slice(&self.marked.0.to_le_bytes());
        row.extend_from_slice(&self.active_obsolete.to_le_bytes());
        self.released_segments.iter().for_each(|segment| row.extend_from_slice(&segment.to_le_bytes()));
        row
    }

    /// Decodes a row value from [`ReclaimCheckpoint::encode`]. Returns `None` if it is malformed or has an
    /// unknown format.
    pub(crate) fn decode(row: &[u8]) -> Option<ReclaimCheckpoint> {
        let (head, released_segments) = row.split_first_chunk::<29>()?;
        let long = |at: usize| i64::from_le_bytes(head[at..at + 8].try_into().expect("eight bytes"));
        let (released_segments, rest) = released_segments.as_chunks::<8>();
        let scan = (long(1) > 0).then_some((Revision(long(1)), Seq(long(9) as u64)));
        let saved = ReclaimCheckpoint {
            marked: Revision(long(17)),
            scan,
            active_obsolete: u32::from_le_bytes(head[25..29].try_into().expect("four bytes")),
            released_segments: released_segments.iter().map(|segment| u64::from_le_bytes(*segment)).collect(),
        };
        (head[0] == 1 && rest.is_empty()).then_some(saved)
    }
}

/// The reclaim state machine. It has at most one scan and one rewrite in progress.
#[derive(Debug)]
pub struct Reclaim {
    /// The watermark up to which all obsolete records have been counted.
    marked: Revision,
    scan: Option<ObsoleteScan>,
    rewrite: Option<Rewrite>,
    /// Whether `rewrite` belongs to the purge.
    is_purge_rewrite: bool,
    pub(super) purge: Purge,
    parts: PartWriter,
    /// First sequence numbers of the chunks that are selected for rewriting.
    selected: BTreeSet<Seq>,
    mode: ReclaimMode,
    /// The chunk that was finished early in order to be rewritten. Selection waits until its write has
    /// completed.
    finished_early: Option<Seq>,
    /// The mode of the last selection, if it found nothing to rewrite and no scan has completed since.
    exhausted_in: Option<ReclaimMode>,
    /// First sequence numbers of the chunks whose index rows are out of date.
    dirty: BTreeSet<Seq>,
    /// The state that was last written to the index.
    saved: ReclaimCheckpoint,
    stats: ReclaimStats,
}

/// Counts of the work that reclaim has done since the process started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReclaimStats {
    /// Number of records counted as obsolete.
    pub obsolete_records: u64,
    /// Number of deleted keys that were removed from the index.
    pub removed_keys: u64,
    /// Total size of the chunks that were replaced, in bytes.
    pub rewritten_bytes: u64,
    /// Number of steps that were spent on writing hash parts, which frees no space.
    pub part_steps: u64,
}

impl Default for Reclaim {
    fn default() -> Reclaim {
        Reclaim::new(ReclaimCheckpoint { marked: Revision::NEVER_COMPACTED, ..ReclaimCheckpoint::default() })
    }
}

impl Reclaim {
    /// Sets the mode for the following selections of chunks. A new state machine is eager.
    pub(crate) fn set_mode(&mut self, mode: ReclaimMode) {
        let previous = std::mem::replace(&mut self.mode, mode);
        if (previous == ReclaimMode::LowSpace) != (mode == ReclaimMode::LowSpace) {
            self.selected.clear();
            self.exhausted_in = None;
        }
    }

    /// Returns the mode that [`Reclaim::set_mode`] has set.
    pub(crate) fn mode(&self) -> ReclaimMode {
        self.mode
    }

    /// Returns whether a selection is known to find no chunk.
    fn has_nothing_to_rewrite(&self) -> bool {
        self.exhausted_in.is_some_and(|mode| mode >= self.mode)
    }

    /// Creates the state machine from the state that a checkpoint stored.
    pub(crate) fn new(saved: ReclaimCheckpoint) -> Reclaim {
        Reclaim {
            marked: saved.marked,
            mode: ReclaimMode::Eager,
            scan: saved.scan.map(|(watermark, next)| ObsoleteScan::resumed(watermark, next)),
            rewrite: None,
            is_purge_rewrite: false,
            purge: Purge::default(),
            parts: PartWriter::new(Seq(0)),
            selected: BTreeSet::new(),
            finished_early: None,
            exhausted_in: None,
            dirty: BTreeSet::new(),
            saved,
            stats: ReclaimStats::default(),
        }
    }

    /// Sets the last record that the hash parts in the index cover, which is stored in `PARTS_ROW`.
    pub fn with_parts_through(self, last: Seq) -> Reclaim {
        Reclaim { parts: PartWriter::new(last), ..self }
    }

    /// Stops or resumes the writing of hash parts, which enlarges the index.
    pub fn pause_parts(&mut self, is_paused: bool) {
        self.parts.is_paused = is_paused;
    }

    /// Returns whether `Reclaim::advance` has hash parts to write. They free no space, so
    /// [`Reclaim::is_done`] ignores them.
    pub fn has_parts_to_write(&self, history: &History) -> bool {
        self.parts.due_chunk(history, self.mode).is_some()
    }

    /// Returns whether no hash parts are left to write, and some were written since the last checkpoint began.
    pub fn has_parts_to_save(&self, history: &History) -> bool {
        !self.parts.is_saved() && !self.has_parts_to_write(history)
    }

    /// Returns whether `Reclaim::advance` has work to do for the purge.
    pub(crate) fn has_purge_work(&self, history: &History) -> bool {
        self.is_purge_rewrite || self.purge.next_step(history, self.marked).is_some()
    }

    /// Returns the work done since the process started.
    pub fn stats(&self) -> ReclaimStats {
        self.stats
    }

    /// Returns whether all counting and rewriting for `watermark` is complete and recorded in the index.
    ///
    /// Empty segment files may still be waiting for checkpoints before they are deleted.
    pub fn is_done(&self, watermark: Revision) -> bool {
        let is_rewriting = self.rewrite.is_some() && !self.is_purge_rewrite;
        let idle = self.scan.is_none() && !is_rewriting && self.dirty.is_empty();
        self.marked >= watermark && idle && self.has_nothing_to_rewrite()
    }

    /// Returns the watermark that reclaim has already acted on. No new reader may start below it.
    pub fn watermark(&self) -> Revision {
        self.scan.as_ref().map_or(self.marked, ObsoleteScan::watermark)
    }

    /// Returns the next record that the scan will examine, or `None` if no scan is in progress.
    pub fn next(&self) -> Option<Seq> {
        self.scan.as_ref().map(ObsoleteScan::next)
    }

    /// Reclaims up to `watermark` until the budget is used up. This must not be called inside a transaction.
    ///
    /// Returns `true` if the budget ran out, and `false` if there is nothing left to do or reclaim is waiting
    /// for a chunk write.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if data must be loaded first. The next call resumes where this one stopped.
    pub(crate) fn advance<W: WritePages>(
        &mut self,
        index: &mut Index<W>,
        history: &mut History,
        watermark: Revision,
        budget: &mut ReclaimBudget,
    ) -> Result<bool, CacheMiss> {
        // The branches are in order of priority. Counting comes before starting a rewrite, so that chunks are
        // rewritten with the newest watermark. Index rows are written last unless too many are out of date,
        // so that repeated changes to one row are combined. Hash parts come early only while they need no load.
        while budget.steps > 0 && budget.bytes > 0 {
            let without_parts = self.parts.due_chunk(history, self.mode);
            if self.dirty.len() >= DIRTY_MAX {
                self.write_row(index, history)?;
                budget.steps -= 1;
            } else if self.rewrite.is_some() {
                self.advance_rewrite(index, history, budget)?;
            } else if without_parts.is_some_and(|chunk| !chunk.is_cold) {
                self.stats.part_steps += u64::from(self.parts.write_row(index, history, budget)?);
            } else if self.scan.is_some() {
                self.mark(index, history, budget)?;
            } else if watermark > self.marked {
                self.scan = Some(ObsoleteScan::begin(history, self.marked, watermark)?);
            } else if self.selected.first().is_some_and(|first| history.is_unwritten(*first)) {
                return Ok(false);
            } else if let Some(first) = self.selected.pop_first() {
                self.rewrite = Some(Rewrite::begin(history, first, self.marked)?);
            } else if !self.has_nothing_to_rewrite() {
                if self.finished_early.is_some_and(|first| history.is_unwritten(first)) {
                    return Ok(false);
                }
                self.selected = choose::chunks(history, self.mode);
                self.finished_early =
                    if self.selected.is_empty() { history.finish_if_mostly_obsolete() } else { None };
                let is_exhausted = self.selected.is_empty() && self.finished_early.is_none();
                self.exhausted_in = is_exhausted.then_some(self.mode);
            } else if !self.dirty.is_empty() {
                self.write_row(index, history)?;
                budget.steps -= 1;
            } else if let Some(step) = self.purge.next_step(history, self.marked) {
                budget.steps -= 1;
                if !self.advance_purge(step, history)? {
                    return Ok(false);
                }
            } else if let Some(chunk) = without_parts {
                budget.bytes -= i64::from(chunk.info.region) * (1 + READ_AHEAD_CHUNKS as i64);
                self.stats.part_steps += u64::from(self.parts.write_row(index, history, budget)?);
            } else {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Continues the rewrite in progress, and replaces its chunks if it is complete.
    fn advance_rewrite<W: WritePages>(
        &mut self,
        index: &mut Index<W>,
        history: &mut History,
        budget: &mut ReclaimBudget,
    ) -> Result<(), CacheMiss> {
        let rewrite = self.rewrite.as_mut().expect("a rewrite is in progress");
        let candidates = if self.is_purge_rewrite { &mut self.purge.chunks } else { &mut self.selected };
        if rewrite.advance(index, history, candidates, budget)? {
            let rewrite = self.rewrite.take().expect("the rewrite has just finished");
            self.stats.rewritten_bytes += rewrite.source_bytes();
            self.dirty.extend(rewrite.finish(history));
            if !std::mem::take(&mut self.is_purge_rewrite) {
                // The rewrite may have moved or merged chunks that the purge has listed.
                self.purge.chunks.clear();
            }
        }
        Ok(())
    }

    /// Takes one step of the purge. Returns `false` if that has to wait for a chunk write.
    fn advance_purge(&mut self, step: PurgeStep, history: &mut History) -> Result<bool, CacheMiss> {
        match step {
            PurgeStep::Begin => {
                // Finishing a chunk adds its table and padding. Its rewrite is therefore ordinary work,
                // for which the quota and `Defragment` wait.
                if let Some(first) = self.purge.begin(history, self.marked) {
                    self.selected.insert(first);
                    self.exhausted_in = None;
                }
            }
            PurgeStep::Copy(segment) => {
                let Some(first) = self.purge.take_chunk(history, segment) else { return Ok(false) };
                self.rewrite = Some(Rewrite::begin(history, first, self.marked)?);
                self.is_purge_rewrite = true;
            }
            PurgeStep::Continue => self.purge.next_segment(),
        }
        Ok(true)
    }

    /// Updates or removes the index row of one chunk in `dirty`.
    fn write_row<W: WritePages>(&mut self, index: &mut Index<W>, history: &History) -> Result<(), CacheMiss> {
        let Some(&first) = self.dirty.first() else { return Ok(()) };
        match history.chunk(first) {
            Some(info) => index.put_row(Table::HistoryChunk, &info.key(), &info.encode())?,
            None => index.remove_row(Table::HistoryChunk, &first.0.to_be_bytes())?,
        };
        self.dirty.pop_first();
        Ok(())
    }

    /// Writes all out-of-date chunk rows and the `ReclaimCheckpoint` to the index. Call this before pinning
    /// a checkpoint.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if an index page must be loaded first. The call can be repeated.
    pub fn save<W: WritePages>(&mut self, index: &mut Index<W>, history: &History) -> Result<(), CacheMiss> {
        while !self.dirty.is_empty() {
            self.write_row(index, history)?;
        }
        self.parts.save(index)?;
        let saved = ReclaimCheckpoint {
            marked: self.marked,
            scan: self.scan.as_ref().map(|scan| (scan.watermark(), scan.next())),
            active_obsolete: history.active_obsolete(),
            released_segments: history.vacated().to_vec(),
        };
        if saved != self.saved {
            index.put_row(Table::Misc, ROW, &saved.encode())?;
            self.saved = saved;
        }
        Ok(())
    }
}
