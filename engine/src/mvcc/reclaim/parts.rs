//! Writes the [hash parts](crate::mvcc::hash::parts) of new records to the index, and removes those of the
//! records that a rewrite drops.

use std::ops::RangeInclusive;

use storage::pager::page::WritePages;

use super::{ReclaimBudget, ReclaimMode};
use crate::mvcc::CacheMiss;
use crate::mvcc::hash::parts::{self, PartsEncoder};
use crate::mvcc::hash::rows;
use crate::mvcc::history::{ChunkPresence, History};
use crate::mvcc::index::Index;
use crate::mvcc::index::table::Table;
use crate::types::Seq;

/// The key under which [`Table::Misc`] stores the last record that the hash parts cover, as a little-endian
/// number of 8 bytes. An index without this row has no parts.
pub(crate) const PARTS_ROW: &[u8] = b"hash-parts";

/// The bytes whose checksum takes as long as one step of reclaim.
const BYTES_PER_STEP: usize = 4 << 10;

/// The position up to which hash parts have been written.
#[derive(Debug)]
pub(super) struct PartWriter {
    /// The last record that the parts in the index cover.
    last: Seq,
    /// The value of `last` in [`PARTS_ROW`].
    saved: Seq,
    /// Whether no further parts may be written.
    pub is_paused: bool,
}

impl PartWriter {
    /// Continues after the record `last`, which comes from [`PARTS_ROW`].
    pub(super) fn new(last: Seq) -> PartWriter {
        PartWriter { last, saved: last, is_paused: false }
    }

    /// Returns the chunk whose parts should be written now, if there is one.
    ///
    /// The parts are written as early as possible, because they are cheapest while the chunk still has its buffer. In a
    /// full store and on a nearly full disk, the index must not grow.
    pub(super) fn due_chunk(&self, history: &History, mode: ReclaimMode) -> Option<ChunkPresence> {
        let may_grow = !self.is_paused && matches!(mode, ReclaimMode::Lazy | ReclaimMode::Eager);
        history.chunk_ending_after(self.last).filter(|_| may_grow)
    }

    /// Writes the next row of parts, and returns the steps that it took from `budget`. There must be a
    /// [due chunk](PartWriter::due_chunk).
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if the chunk or an index page must be loaded first. Nothing is written then.
    pub(super) fn write_row<W: WritePages>(
        &mut self,
        index: &mut Index<W>,
        history: &History,
        budget: &mut ReclaimBudget,
    ) -> Result<u32, CacheMiss> {
        let run = history.records().run(Seq(self.last.0 + 1))?.expect("a chunk lacks its hash parts");
        let (mut last, mut row) = (Seq(run.end_seq.0 - 1), PartsEncoder::default());
        let granted = budget.steps;
        budget.steps -= 1;
        for record in run {
            let record = record?;
            row.push(rows::part_of(&record));
            budget.steps = budget.steps.saturating_sub(1 + (record.bytes().len() / BYTES_PER_STEP) as u32);
            if row.is_full() {
                last = record.seq();
                break;
            }
        }
        if !row.bytes().is_empty() {
            index.put_row(Table::HashPart, &last.0.to_be_bytes(), row.bytes())?;
        }
        self.last = last;
        Ok(granted - budget.steps)
    }

    /// Returns whether [`PartWriter::save`] has been called since the last part was written.
    pub(super) fn is_saved(&self) -> bool {
        self.saved == self.last
    }

    /// Writes the position to the index, so that a checkpoint stores it together with the parts.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if an index page must be loaded first.
    pub(super) fn save<W: WritePages>(&mut self, index: &mut Index<W>) -> Result<(), CacheMiss> {
        if !self.is_saved() {
            index.put_row(Table::Misc, PARTS_ROW, &self.last.0.to_le_bytes())?;
            self.saved = self.last;
        }
        Ok(())
    }
}

/// Removes the parts of the records in `seqs` that fail `is_kept` from the first index row that covers any of
/// `seqs`. Returns the record at which to continue.
///
/// # Errors
///
/// Returns a [`CacheMiss`] if an index page must be loaded first. Nothing is removed then.
pub(super) fn trim_row<W: WritePages>(
    index: &mut Index<W>,
    seqs: RangeInclusive<Seq>,
    is_kept: impl Fn(Seq) -> bool,
) -> Result<Seq, CacheMiss> {
    let mut parts = Vec::new();
    let Some(last) = parts::read_row(&index.view(), *seqs.start(), &mut parts)? else {
        return Ok(Seq(seqs.end().0 + 1));
    };
    let count = parts.len();
    parts.retain(|part| !seqs.contains(&part.seq) || is_kept(part.seq));
    if parts.is_empty() {
        index.remove_row(Table::HashPart, &last.0.to_be_bytes())?;
    } else if parts.len() < count {
        let mut row = PartsEncoder::default();
        parts.into_iter().for_each(|part| row.push(part));
        index.put_row(Table::HashPart, &last.0.to_be_bytes(), row.bytes())?;
    }
    Ok(Seq(last.0 + 1))
}
