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
//! The scan does not flag individual records. It only increments a counter for each chunk.
//!
//! # Rewriting chunks
//!
//! The counters determine which chunks are worth rewriting (`choose`):
//!
//! - chunks that are at least half obsolete;
//! - the most obsolete of the other chunks, while their obsolete records exceed an eighth of the history;
//! - the remaining chunks of a segment file that is mostly empty.
//!
//! The active chunk is finished early if half of its records are obsolete. In a small store it may be the
//! entire history, and a compaction must be able to bring such a store back under its quota.
//!
//! A rewrite (`rewrite`) decides again for each record whether it is needed, using the index and the version
//! chains. A wrong counter can therefore cause an unnecessary rewrite but never loses a record. Rewritten
//! records keep their sequence numbers.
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
mod rewrite;

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use crate::mvcc::Cold;
use crate::mvcc::history::History;
use crate::mvcc::index::Index;
use crate::mvcc::index::table::Table;
use crate::pager::page::WritePages;
use crate::types::{Revision, Seq};
use mark::Scan;
use rewrite::Rewrite;

pub use choose::DEAD_PART;
pub use rewrite::is_alive;

/// The key under which [`Table::Misc`] stores the [`ReclaimCheckpoint`].
pub const ROW: &[u8] = b"reclaim";

/// Maximum number of out-of-date chunk rows. A checkpoint must write them first, and this many take about a
/// millisecond.
const DIRTY_MAX: usize = 512;

/// The work that one step of reclaim may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Spend {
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
pub struct Saved {
    /// The watermark up to which all obsolete records have been counted.
    pub marked: Revision,
    /// The watermark and the next record of the scan in progress, if there is one.
    pub scan: Option<(Revision, Seq)>,
    /// Number of obsolete records in the active chunk.
    pub active_dead: u32,
    /// Segments that this checkpoint no longer references, but the previous checkpoint may.
    pub let_go: Vec<u64>,
}

impl Saved {
    /// Encodes the row value.
    pub fn encode(&self) -> Vec<u8> {
        let (floor, next) = self.scan.unwrap_or((Revision(0), Seq(0)));
        let mut row = vec![1];
        row.extend_from_slice(&floor.0.to_le_bytes());
        row.extend_from_slice(&next.0.to_le_bytes());
        row.extend_from_slice(&self.marked.0.to_le_bytes());
        row.extend_from_slice(&self.active_dead.to_le_bytes());
        self.let_go.iter().for_each(|segment| row.extend_from_slice(&segment.to_le_bytes()));
        row
    }

    /// Decodes a row value from [`ReclaimCheckpoint::encode`]. Returns `None` if it is malformed or has an
    /// unknown format.
    pub fn decode(row: &[u8]) -> Option<Saved> {
        let (head, let_go) = row.split_first_chunk::<29>()?;
        let long = |at: usize| i64::from_le_bytes(head[at..at + 8].try_into().expect("eight bytes"));
        let (let_go, rest) = let_go.as_chunks::<8>();
        let scan = (long(1) > 0).then_some((Revision(long(1)), Seq(long(9) as u64)));
        let saved = Saved {
            marked: Revision(long(17)),
            scan,
            active_dead: u32::from_le_bytes(head[25..29].try_into().expect("four bytes")),
            let_go: let_go.iter().map(|segment| u64::from_le_bytes(*segment)).collect(),
        };
        (head[0] == 1 && rest.is_empty()).then_some(saved)
    }
}

/// The reclaim state machine. It has at most one scan and one rewrite in progress.
#[derive(Debug)]
pub struct Reclaim {
    /// The watermark up to which all obsolete records have been counted.
    marked: Revision,
    scan: Option<Scan>,
    rewrite: Option<Rewrite>,
    /// First sequence numbers of the chunks that are selected for rewriting.
    chosen: BTreeSet<Seq>,
    /// Whether chunks are selected one segment at a time, because the disk is nearly full.
    by_file: bool,
    /// The chunk that was finished early in order to be rewritten. Selection waits until its write has
    /// completed.
    closed: Option<Seq>,
    /// Whether the last selection found nothing to rewrite, and no scan has completed since.
    settled: bool,
    /// First sequence numbers of the chunks whose index rows are out of date.
    dirty: BTreeSet<Seq>,
    /// The state that was last written to the index.
    saved: Saved,
    tally: Tally,
}

/// Counts of the work that reclaim has done since the process started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// Number of records counted as obsolete.
    pub dead: u64,
    /// Number of deleted keys that were removed from the index.
    pub forgotten: u64,
    /// Total size of the chunks that were replaced, in bytes.
    pub moved: u64,
}

impl Default for Reclaim {
    fn default() -> Reclaim {
        Reclaim::new(Saved { marked: Revision::NEVER_COMPACTED, ..Saved::default() })
    }
}

impl Reclaim {
    /// Switches the mode for a nearly full disk on or off.
    ///
    /// In this mode reclaim empties one segment file at a time, starting with the one that needs the least
    /// copying, so that space is freed as early as possible.
    pub fn go_by_file(&mut self, by_file: bool) {
        if std::mem::replace(&mut self.by_file, by_file) != by_file {
            self.chosen.clear();
            self.settled = false;
        }
    }

    /// Creates the state machine from the state that a checkpoint stored.
    pub fn new(saved: Saved) -> Reclaim {
        Reclaim {
            marked: saved.marked,
            by_file: false,
            scan: saved.scan.map(|(floor, next)| Scan::resumed(floor, next)),
            rewrite: None,
            chosen: BTreeSet::new(),
            closed: None,
            settled: false,
            dirty: BTreeSet::new(),
            saved,
            tally: Tally::default(),
        }
    }

    /// Returns the work done since the process started.
    pub fn tally(&self) -> Tally {
        self.tally
    }

    /// Returns whether all counting and rewriting for `watermark` is complete and recorded in the index.
    ///
    /// Empty segment files may still be waiting for checkpoints before they are deleted.
    pub fn is_done(&self, floor: Revision) -> bool {
        let idle = self.scan.is_none() && self.rewrite.is_none() && self.dirty.is_empty();
        self.marked >= floor && idle && self.settled
    }

    /// Returns the watermark that reclaim has already acted on. No new reader may start below it.
    pub fn floor(&self) -> Revision {
        self.scan.as_ref().map_or(self.marked, Scan::floor)
    }

    /// Returns the next record that the scan will examine, or `None` if no scan is in progress.
    pub fn next(&self) -> Option<Seq> {
        self.scan.as_ref().map(Scan::next)
    }

    /// Reclaims up to `watermark` until the budget is used up. This must not be called inside a transaction.
    ///
    /// Returns `true` if the budget ran out, and `false` if there is nothing left to do or reclaim is waiting
    /// for a chunk write.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if data must be loaded first. The next call resumes where this one stopped.
    pub fn advance<W: WritePages>(
        &mut self,
        index: &mut Index<W>,
        history: &mut History,
        floor: Revision,
        spend: &mut Spend,
    ) -> Result<bool, Cold> {
        // The branches are in order of priority. Counting comes before starting a rewrite, so that chunks are
        // rewritten with the newest watermark. Index rows are written last unless too many are out of date,
        // so that repeated changes to one row are combined.
        while spend.steps > 0 && spend.bytes > 0 {
            if self.dirty.len() >= DIRTY_MAX {
                self.write_row(index, history)?;
                spend.steps -= 1;
            } else if let Some(rewrite) = &mut self.rewrite {
                if rewrite.advance(index, history, &mut self.chosen, spend)? {
                    let rewrite = self.rewrite.take().expect("the rewrite has just finished");
                    self.tally.moved += rewrite.source_bytes();
                    self.dirty.extend(rewrite.finish(history));
                }
            } else if self.scan.is_some() {
                self.mark(index, history, spend)?;
            } else if floor > self.marked {
                self.scan = Some(Scan::begin(history, self.marked, floor)?);
            } else if let Some(first) = self.chosen.pop_first() {
                self.rewrite = Some(Rewrite::begin(history, first, self.marked)?);
            } else if !self.settled {
                if self.closed.is_some_and(|first| history.is_unwritten(first)) {
                    return Ok(false);
                }
                self.chosen = if self.by_file { choose::one_file(history) } else { choose::chunks(history) };
                self.closed = if self.chosen.is_empty() { history.close_dead() } else { None };
                self.settled = self.chosen.is_empty() && self.closed.is_none();
            } else if !self.dirty.is_empty() {
                self.write_row(index, history)?;
                spend.steps -= 1;
            } else {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Updates or removes the index row of one chunk in `dirty`.
    fn write_row<W: WritePages>(&mut self, index: &mut Index<W>, history: &History) -> Result<(), Cold> {
        let Some(&first) = self.dirty.first() else { return Ok(()) };
        match history.chunk(first) {
            Some(info) => index.put_row(Table::HistorySegment, &info.key(), &info.encode())?,
            None => index.remove_row(Table::HistorySegment, &first.0.to_be_bytes())?,
        };
        self.dirty.pop_first();
        Ok(())
    }

    /// Writes all out-of-date chunk rows and the [`ReclaimCheckpoint`] to the index. Call this before pinning
    /// a checkpoint.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if an index page must be loaded first. The call can be repeated.
    pub fn save<W: WritePages>(&mut self, index: &mut Index<W>, history: &History) -> Result<(), Cold> {
        while !self.dirty.is_empty() {
            self.write_row(index, history)?;
        }
        let saved = Saved {
            marked: self.marked,
            scan: self.scan.as_ref().map(|scan| (scan.floor(), scan.next())),
            active_dead: history.active_dead(),
            let_go: history.vacated().to_vec(),
        };
        if saved != self.saved {
            index.put_row(Table::Misc, ROW, &saved.encode())?;
            self.saved = saved;
        }
        Ok(())
    }
}
