//! Copies the records that are still needed from one or more adjacent chunks into one new chunk.

use std::collections::BTreeSet;

use storage::pager::page::WritePages;
use storage::seeded;

use super::{ReclaimBudget, mark, parts};
use crate::mvcc::CacheMiss;
use crate::mvcc::history::chunk::PackedChunk;
use crate::mvcc::history::directory::ChunkInfo;
use crate::mvcc::history::record::Record;
use crate::mvcc::history::{ChunkReader, History};
use crate::mvcc::index::Index;
use crate::types::{Revision, Seq};

/// The steps for dropping a chunk that has only obsolete records, most of which go to removing its mapping.
const DROP_CHUNK_STEPS: u32 = 16;

/// A rewrite in progress.
#[derive(Debug)]
pub(super) struct Rewrite {
    /// The reclaim watermark. Obsolete records have been counted up to it, and no reader needs an older
    /// revision.
    watermark: Revision,
    /// The last record at or below the watermark.
    watermark_last_seq: Seq,
    packed: PackedChunk,
    /// The chunks to be replaced, in order. The last one is being read.
    sources: Vec<ChunkInfo>,
    source: Option<ChunkReader>,
    /// Once all sources have been read, the record at which the removal of hash parts continues.
    trim_from: Option<Seq>,
}

impl Rewrite {
    /// Starts a rewrite with the chunk that starts at `first`.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if a chunk's record table must be loaded first.
    pub(super) fn begin(history: &History, first: Seq, watermark: Revision) -> Result<Rewrite, CacheMiss> {
        let info = *history.chunk(first).expect("a selected chunk is in the directory");
        let watermark_last_seq = history.records().last_seq_at(watermark)?;
        let packed = PackedChunk::new(info.first_seq, info.first_main);
        Ok(Rewrite {
            watermark,
            watermark_last_seq,
            packed,
            sources: vec![info],
            source: None,
            trim_from: None,
        })
    }

    /// Returns the total size of the chunks that the rewrite replaces, in bytes.
    pub(super) fn source_bytes(&self) -> u64 {
        self.sources.iter().map(|info| u64::from(info.region)).sum()
    }

    /// Copies records until the budget is used up. Returns `true` when the new chunk is complete.
    ///
    /// Adjacent chunks that are merged into the new one are removed from `selected`.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if data must be loaded first. The rewrite resumes at the same record.
    pub(super) fn advance<W: WritePages>(
        &mut self,
        index: &mut Index<W>,
        history: &History,
        selected: &mut BTreeSet<Seq>,
        budget: &mut ReclaimBudget,
    ) -> Result<bool, CacheMiss> {
        while budget.steps > 0 {
            if let Some(from) = self.trim_from {
                let last = self.sources.last().expect("a rewrite has at least one source").last_seq;
                if from > last {
                    return Ok(true);
                }
                self.trim_from = Some(parts::trim_row(index, from..=last, |seq| self.packed.contains(seq))?);
                budget.steps -= 1;
                continue;
            }
            let Some(source) = &mut self.source else {
                let info = self.sources.last().expect("a rewrite has at least one source");
                if history.is_wholly_obsolete(info.first_seq) {
                    budget.steps = budget.steps.saturating_sub(DROP_CHUNK_STEPS);
                    self.end_source(history, selected);
                } else {
                    self.source = Some(history.chunk_reader(info.first_seq)?);
                    budget.bytes -= i64::from(info.region);
                }
                continue;
            };
            source.skip_obsolete();
            let Some(record) = source.record()? else {
                self.end_source(history, selected);
                if budget.bytes <= 0 && self.trim_from.is_none() {
                    return Ok(false);
                }
                continue;
            };
            budget.steps -= 1;
            if is_record_needed(index, history, &record, self.watermark, self.watermark_last_seq)? {
                self.packed.push(&record);
            }
            source.advance();
        }
        Ok(false)
    }

    /// Continues with the next source, or with the hash parts if there is none.
    fn end_source(&mut self, history: &History, selected: &mut BTreeSet<Seq>) {
        self.source = None;
        match self.take_next_chunk(history, selected) {
            Some(info) => self.sources.push(info),
            None => self.trim_from = Some(self.sources[0].first_seq),
        }
    }

    /// Removes the adjacent chunk from `selected` and returns it, if it is in that set and its live records
    /// are estimated to fit in the new chunk.
    fn take_next_chunk(&self, history: &History, selected: &mut BTreeSet<Seq>) -> Option<ChunkInfo> {
        let first = self.sources.first().expect("a rewrite has at least one source");
        let last = self.sources.last().expect("a rewrite has at least one source");
        let next = *history.chunk_after(last.first_seq)?;
        let live = u64::from(next.region) - next.obsolete_bytes();
        let fits = self.packed.region() as u64 + live <= history.chunk_bytes() as u64;
        let spans = next.last_seq.0 - first.first_seq.0 <= u64::from(u32::MAX)
            && next.last_main.0 - first.first_main.0 <= i64::from(u32::MAX);
        (fits && spans && selected.remove(&next.first_seq)).then_some(next)
    }

    /// Replaces the source chunks with the new one. Returns the keys of the index rows that must be updated
    /// or removed.
    pub(super) fn finish(self, history: &mut History) -> Vec<Seq> {
        let firsts: Vec<Seq> = self.sources.iter().map(|info| info.first_seq).collect();
        history.replace(firsts[0], *firsts.last().expect("a rewrite has at least one source"), self.packed);
        firsts
    }
}

/// Returns whether a read at or above `watermark` can still need `record`.
///
/// A record is needed if it is newer than the watermark, is the version that its key has at the watermark, or
/// is a tombstone exactly at the watermark. `watermark_last_seq` is the last record at or below the
/// watermark.
///
/// # Errors
///
/// Returns a [`CacheMiss`] if an index page or a newer record of the key must be loaded first.
pub(crate) fn is_record_needed<W: WritePages>(
    index: &Index<W>,
    history: &History,
    record: &Record<'_>,
    watermark: Revision,
    watermark_last_seq: Seq,
) -> Result<bool, CacheMiss> {
    seeded!(LoseRewrittenRecord && record.seq().0.is_multiple_of(5), return Ok(false));
    if record.main() > watermark {
        return Ok(true);
    }
    if record.is_tombstone() {
        return Ok(!mark::is_obsolete_tombstone(record.main(), watermark));
    }
    let key = record.fields().key;
    let Some(newest) = index.get(key)? else { return Ok(false) };
    if newest.seq == record.seq() {
        return Ok(true);
    }
    if newest.modified <= watermark {
        return Ok(false);
    }
    seeded!(FreeVisibleVersion, return Ok(false));
    // Compare only sequence numbers. The version at the watermark is old, so reading it would probably be a
    // cache miss.
    Ok(history.records().seq_at(key, newest.seq, watermark_last_seq)? == Some(record.seq()))
}
