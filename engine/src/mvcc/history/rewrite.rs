//! The history operations that reclaim uses: reading records in order, counting obsolete records, and
//! replacing chunks.
//!
//! This module does not decide which records are obsolete; `mvcc::reclaim` does. Records keep their sequence
//! numbers when a chunk is rewritten, so the index and the version chains need no update. Rewritten chunks
//! are appended to their own segment files, separate from those that receive new writes.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use fixedbitset::FixedBitSet;

use super::chunk::{PackedChunk, RecordTable};
use super::delta::HistoryDelta;
use super::directory::{ChunkInfo, FinishedChunk};
use super::obsolete::ObsoleteRecords;
use super::record::Record;
use super::{History, HistoryError, Records, corrupt_record_message, parse_table};
use crate::mvcc::CacheMiss;
use crate::types::{Revision, Seq};

/// The active chunk is finished early only if it has reached the chunk size divided by this. Obsolete records
/// in a smaller chunk waste little space.
const EARLY_FINISH_DIVISOR: usize = 8;

/// The history's bookkeeping for reclaim.
#[derive(Debug, Default)]
pub(super) struct Rewrites {
    /// Segment number and offset for the next rewritten chunk. `None` until the first rewrite after startup.
    next_location: Option<(u64, u64)>,
    /// Segments that no checkpoint references. They are deleted as soon as no read of them is in flight.
    deletable_segments: Vec<u64>,
    /// The obsolete records in the active chunk.
    pub active_obsolete: ObsoleteRecords,
    /// Estimated bytes of obsolete records in all finished chunks.
    obsolete_bytes: u64,
}

/// A chunk that was loaded from disk for reclaim. Its table is validated, but its records are not.
#[derive(Debug)]
pub(super) struct LoadedChunk {
    first: Seq,
    bytes: Bytes,
    table: Arc<RecordTable>,
}

/// The fields of a record that the scan for obsolete records needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordSummary {
    /// The record's sequence number.
    pub seq: Seq,
    /// The record's main revision.
    pub main: Revision,
    /// The key's previous record, unless this record creates the key.
    pub replaced: Option<Seq>,
    /// The key if the record is a tombstone, and `None` otherwise.
    pub tombstone: Option<Vec<u8>>,
}

impl RecordSummary {
    fn of(record: &Record<'_>) -> RecordSummary {
        let fields = record.fields();
        RecordSummary {
            seq: record.seq(),
            main: record.main(),
            replaced: record.prev().filter(|_| fields.version != 1),
            tombstone: record.is_tombstone().then(|| fields.key.to_vec()),
        }
    }
}

/// Reads the records of one finished chunk in order. It shares the chunk's bytes, so eviction does not affect
/// it.
#[derive(Debug)]
pub struct ChunkReader {
    /// The chunk's range and location.
    pub info: ChunkInfo,
    bytes: Bytes,
    table: Arc<RecordTable>,
    next: usize,
    /// Whether the bytes are mapped or were loaded from disk, so that each record must be validated when it is read.
    unchecked: bool,
    /// The positions of the records that are known to be obsolete.
    obsolete: FixedBitSet,
}

impl ChunkReader {
    /// Returns the current record, or `None` at the end of the chunk. [`ChunkReader::advance`] moves to the
    /// next one.
    ///
    /// # Errors
    ///
    /// Returns [`CacheMiss::Corrupt`] if the record fails validation.
    pub fn record(&self) -> Result<Option<Record<'_>>, CacheMiss> {
        let Some((seq, _, offset)) = self.table.row(self.next) else { return Ok(None) };
        let bytes = self.bytes.get(offset..).unwrap_or_default();
        if !self.unchecked {
            return Ok(Some(Record::trusted(bytes)));
        }
        match Record::parse(bytes) {
            Ok(record) if record.seq() == seq => Ok(Some(record)),
            other => Err(CacheMiss::Corrupt(corrupt_record_message(&self.info, seq, other))),
        }
    }

    /// Moves to the next record.
    pub fn advance(&mut self) {
        self.next += 1;
    }

    /// Moves past the records from the current one on that have been [marked](History::mark_obsolete) as obsolete, without
    /// reading them.
    pub(crate) fn skip_obsolete(&mut self) {
        while self.obsolete.contains(self.next) {
            self.next += 1;
        }
    }
}

impl History {
    /// Adds a finished chunk to the size counters and the segment table.
    pub(super) fn register_chunk(&mut self, info: ChunkInfo) {
        self.finished_bytes += u64::from(info.region);
        self.rewrites.obsolete_bytes += info.obsolete_bytes();
        self.segments.add(&info);
    }

    /// Returns the estimated bytes of the records in finished chunks that reclaim has counted as obsolete so
    /// far.
    pub fn obsolete_bytes(&self) -> u64 {
        self.rewrites.obsolete_bytes
    }

    /// Returns the number of obsolete records in the active chunk.
    ///
    /// The active chunk has no row in the index, so a checkpoint stores this count in reclaim's own row.
    pub fn active_obsolete(&self) -> u32 {
        self.rewrites.active_obsolete.records
    }

    /// Restores [`History::active_obsolete`] from the checkpoint that was opened.
    pub fn set_active_obsolete(&mut self, obsolete: u32) {
        self.rewrites.active_obsolete = ObsoleteRecords { records: obsolete, ..ObsoleteRecords::default() };
    }

    /// Returns the number of records in all chunks that have been counted as obsolete.
    #[cfg(test)]
    pub(crate) fn obsolete_records(&self) -> u32 {
        self.records.finished.iter().map(|slot| slot.obsolete.records).sum::<u32>() + self.active_obsolete()
    }

    /// Summarizes up to `max` records in `next..=last`, and returns them with the sequence number to continue
    /// from.
    ///
    /// One call never goes past the end of a chunk, so it may return fewer records, or none, before the range
    /// is exhausted.
    ///
    /// # Errors
    ///
    /// Returns [`CacheMiss::Chunk`] if the chunk is not in memory, and [`CacheMiss::Corrupt`] if a record
    /// fails validation.
    pub fn scan(&self, next: Seq, last: Seq, max: usize) -> Result<(Vec<RecordSummary>, Seq), CacheMiss> {
        let mut summaries = Vec::new();
        let end = Seq(last.0 + 1);
        if let Some(active) = &self.records.active
            && next >= active.table().first_seq()
        {
            let from = active.table().position(next);
            for (seq, _, _) in (from..).map_while(|position| active.table().row(position)) {
                if seq > last || summaries.len() == max {
                    return Ok((summaries, seq.min(end)));
                }
                let row = active.table().find(seq).expect("the sequence number came from this table");
                summaries.push(RecordSummary::of(&active.record(row)));
            }
            return Ok((summaries, end));
        }
        let Some(slot) =
            self.records.finished.find_by_seq(next).or_else(|| self.records.finished.after(next))
        else {
            let active = self.records.active.as_ref().map(|active| active.table().first_seq());
            return Ok((summaries, active.map_or(end, |first| first.min(end))));
        };
        let mut source = self.chunk_reader(slot.info.first_seq)?;
        source.next = source.table.position(next);
        while let Some(record) = source.record()? {
            if record.seq() > last || summaries.len() == max {
                return Ok((summaries, record.seq().min(end)));
            }
            summaries.push(RecordSummary::of(&record));
            source.advance();
        }
        Ok((summaries, Seq(slot.info.last_seq.0 + 1).min(end)))
    }

    /// Returns a reader at the start of the finished chunk that starts at `first`.
    ///
    /// # Errors
    ///
    /// Returns [`CacheMiss::Chunk`] if the chunk is not in memory.
    ///
    /// # Panics
    ///
    /// Panics if no finished chunk covers `first`.
    pub fn chunk_reader(&self, first: Seq) -> Result<ChunkReader, CacheMiss> {
        let slot =
            self.records.finished.find_by_seq(first).expect("a chunk that reclaim reads is in the directory");
        let source = |bytes: &Bytes, table: &Arc<RecordTable>, unchecked| ChunkReader {
            info: slot.info,
            bytes: bytes.clone(),
            table: Arc::clone(table),
            next: 0,
            unchecked,
            obsolete: slot.obsolete.positions.clone(),
        };
        match (&slot.bytes, &slot.table, &self.loaded) {
            (Some(bytes), Some(table), _) => Ok(source(bytes, table, false)),
            (_, Some(table), _) if let Some(mapped) = &slot.mapped => Ok(source(mapped, table, true)),
            (_, _, Some(loaded)) if loaded.first == first => Ok(source(&loaded.bytes, &loaded.table, true)),
            _ => Err(CacheMiss::Chunk(first)),
        }
    }

    pub(super) fn install_chunk(&mut self, first: Seq, bytes: Bytes) -> Result<(), HistoryError> {
        let slot = self.records.finished.find_by_seq(first).expect("the caller checked the chunk's location");
        let tail = bytes.len() - RecordTable::tail_len(slot.info.records);
        let table = Arc::new(parse_table(&slot.info, &bytes[tail..])?);
        self.loaded = Some(LoadedChunk { first: slot.info.first_seq, bytes, table });
        Ok(())
    }

    /// Checks that [`History::mark_obsolete`] can find the size of record `seq`.
    ///
    /// # Errors
    ///
    /// Returns [`CacheMiss::Table`] if the table of its chunk has not been loaded since the start.
    pub(crate) fn require_size(&self, seq: Seq) -> Result<(), CacheMiss> {
        let unloaded = self.records.finished.find_by_seq(seq).filter(|slot| slot.table.is_none());
        unloaded.map_or(Ok(()), |slot| Err(CacheMiss::Table(slot.info.first_seq)))
    }

    /// Returns whether every record of the finished chunk that starts at `first` has been marked as obsolete.
    pub(crate) fn is_wholly_obsolete(&self, first: Seq) -> bool {
        let slot = self.records.finished.find_by_seq(first);
        slot.is_some_and(|slot| slot.obsolete.positions.count_ones(..) == slot.info.records as usize)
    }

    /// Counts record `seq` as obsolete, and lets the next rewrite of its chunk drop it unread. No read may ever need it
    /// again, and `History::require_size` must have succeeded.
    ///
    /// If the record is in a finished chunk, returns that chunk's first sequence number, because its index
    /// row must be updated.
    pub fn mark_obsolete(&mut self, seq: Seq) -> Option<Seq> {
        if let Some(active) = &self.records.active
            && seq >= active.table().first_seq()
        {
            self.rewrites.active_obsolete.add(seq, active.table(), active.filled());
            return None;
        }
        let slot = self.records.finished.find_by_seq_mut(seq)?;
        self.rewrites.obsolete_bytes -= slot.info.obsolete_bytes();
        let table = slot.table.as_ref().expect("the caller has required the size of the record");
        slot.obsolete.add(seq, table, slot.info.records_end());
        slot.info.obsolete = slot.obsolete.for_row(slot.info.region, slot.info.records);
        self.rewrites.obsolete_bytes += slot.info.obsolete_bytes();
        Some(slot.info.first_seq)
    }

    /// Returns the configured chunk size, in bytes.
    pub fn chunk_bytes(&self) -> usize {
        self.config.chunk_bytes
    }

    /// Returns the finished chunk that starts exactly at `first`.
    pub fn chunk(&self, first: Seq) -> Option<&ChunkInfo> {
        self.records.finished.find_by_seq(first).map(|slot| &slot.info).filter(|info| info.first_seq == first)
    }

    /// Returns the finished chunk that follows the one that starts at `first`.
    pub fn chunk_after(&self, first: Seq) -> Option<&ChunkInfo> {
        self.records.finished.after(first).map(|slot| &slot.info)
    }

    /// Finishes the active chunk early so that reclaim can rewrite it, and returns its first sequence number.
    ///
    /// Does nothing and returns `None` unless at least half of the chunk's records or bytes are obsolete, the chunk
    /// is at least one eighth full, and no transaction is open.
    pub fn finish_if_mostly_obsolete(&mut self) -> Option<Seq> {
        let active = self.records.active.as_ref()?;
        let ObsoleteRecords { records, bytes, .. } = self.rewrites.active_obsolete;
        let is_mostly_obsolete =
            u64::from(records) * 2 >= u64::from(active.records()) || bytes * 2 >= active.filled() as u64;
        if self.in_transaction
            || !is_mostly_obsolete
            || active.filled() * EARLY_FINISH_DIVISOR < self.config.chunk_bytes
        {
            return None;
        }
        let first = active.table().first_seq();
        self.finish_active();
        Some(first)
    }

    /// Returns whether the chunk that starts at `first` is finished but its write has not completed.
    pub fn is_unwritten(&self, first: Seq) -> bool {
        self.records
            .finished
            .find_by_seq(first)
            .is_some_and(|slot| slot.info.first_seq == first && !slot.written)
    }

    /// Iterates over the chunks that may be rewritten, which are those whose write has completed.
    pub fn rewritable_chunks(&self) -> impl Iterator<Item = &ChunkInfo> {
        self.records.finished.iter().filter(|slot| slot.written).map(|slot| &slot.info)
    }

    /// Iterates over the segments that are in use, each with the length of its file in bytes.
    pub fn segment_lengths(&self) -> impl Iterator<Item = (u64, u64)> + '_ {
        self.segments.usage().map(|(segment, usage)| (segment, usage.end))
    }

    /// Iterates over the segments that are less than half used, except those that are still being appended
    /// to.
    pub fn sparse_segments(&self) -> impl Iterator<Item = u64> + '_ {
        let sparse = self.segments.usage().filter(|(_, usage)| usage.bytes * 2 < usage.end);
        sparse.map(|(segment, _)| segment).filter(|segment| !self.is_append_target(*segment))
    }

    /// Returns whether new or rewritten chunks are currently appended to `segment`.
    pub fn is_append_target(&self, segment: u64) -> bool {
        segment == self.segment
            || self.rewrites.next_location.is_some_and(|(location, _)| location == segment)
    }

    /// Returns the segments whose files hold, or are about to hold, a record that has been counted as obsolete or
    /// data that is no longer in use.
    pub(crate) fn segments_with_obsolete_data(&self) -> BTreeSet<u64> {
        let counted = self.records.chunks().filter(|info| info.obsolete > 0).map(|info| info.segment);
        let active = (self.active_obsolete() > 0).then_some(self.segment);
        counted
            .chain(active)
            .chain(self.segments.with_unused_data())
            .chain(self.unreferenced_segments())
            .collect()
    }

    /// Makes new and rewritten chunks go to files other than `segments`, so that those can be emptied. Returns the first
    /// sequence number of the active chunk if that had to be finished.
    ///
    /// # Panics
    ///
    /// Panics if a transaction is open.
    pub(crate) fn stop_appending_to(&mut self, segments: &BTreeSet<u64>) -> Option<Seq> {
        assert!(!self.in_transaction, "cannot end a segment inside a transaction");
        if let Some((segment, _)) =
            self.rewrites.next_location.take_if(|(segment, _)| segments.contains(segment))
        {
            self.segments.vacate(segment);
        }
        if !segments.contains(&self.segment) {
            return None;
        }
        let first = self.records.active.as_ref().map(|active| active.table().first_seq());
        self.finish_active();
        self.end_segment();
        first
    }

    /// Returns the total size in bytes of the finished chunks in `segment`, or `None` if it is not in use.
    pub(crate) fn used_bytes(&self, segment: u64) -> Option<u64> {
        self.segments.used_bytes(segment)
    }

    /// Returns whether `segment` has been emptied, but its file still exists.
    pub(crate) fn is_being_deleted(&self, segment: u64) -> bool {
        self.segments.waiting().chain(self.unreferenced_segments()).any(|empty| empty == segment)
    }

    /// Iterates over the segments that no checkpoint references, and whose deletion has not completed.
    fn unreferenced_segments(&self) -> impl Iterator<Item = u64> + '_ {
        self.rewrites.deletable_segments.iter().copied().chain(self.write_queue.removals())
    }

    /// Replaces the chunks whose first sequence numbers are in `first..=last` with `packed`, and queues its
    /// write.
    ///
    /// Returns the description of the new chunk. If `packed` is empty, the old chunks are only removed and
    /// the result is `None`.
    ///
    /// # Panics
    ///
    /// Panics if `first` or `last` is not the start of a finished chunk, or if one of the chunks has not been
    /// written yet.
    pub(crate) fn replace(&mut self, first: Seq, last: Seq, packed: PackedChunk) -> Option<ChunkInfo> {
        let first_info = self.chunk(first).copied().expect("a rewritten chunk is in the directory");
        let last_info = self.chunk(last).copied().expect("a rewritten chunk is in the directory");
        let slot = (packed.records() > 0).then(|| self.place_rewritten(first_info, last_info, packed));
        let info = slot.as_ref().map(|slot| slot.info);
        self.push_delta(|| HistoryDelta::Replaced { first, last, replacement: slot.clone() });
        for old in self.records.finished.replace(first, last, slot) {
            assert!(old.written, "{:?} was rewritten before its first write completed", old.info);
            self.finished_bytes -= u64::from(old.info.region);
            self.rewrites.obsolete_bytes -= old.info.obsolete_bytes();
            self.segments.remove(&old.info);
            if self.segment != old.info.segment
                && self.rewrites.next_location.is_none_or(|(segment, _)| segment != old.info.segment)
            {
                self.segments.vacate(old.info.segment);
            }
            self.on_chunk_removed(old);
        }
        self.loaded = None;
        info
    }

    /// Assigns a location to `packed`, which covers the chunks from `first_info` to `last_info`, and queues
    /// its write.
    fn place_rewritten(
        &mut self,
        first_info: ChunkInfo,
        last_info: ChunkInfo,
        packed: PackedChunk,
    ) -> FinishedChunk {
        let (region, records) = (packed.region() as u64, packed.records());
        let fits = |location: &(u64, u64)| location.1 + region <= self.config.segment_bytes;
        let (segment, offset) = self.rewrites.next_location.filter(fits).unwrap_or_else(|| {
            let segment = self.next_segment;
            self.next_segment += 1;
            self.write_queue.create(segment);
            if let Some((full, _)) = self.rewrites.next_location.replace((segment, 0)) {
                self.segments.vacate(full);
            }
            (segment, 0)
        });
        self.rewrites.next_location = Some((segment, offset + region));
        let (bytes, table) = packed.finish();
        let bytes = Bytes::from(bytes);
        let info = ChunkInfo {
            first_seq: first_info.first_seq,
            last_seq: last_info.last_seq,
            first_main: first_info.first_main,
            last_main: last_info.last_main,
            segment,
            offset,
            region: region as u32,
            records,
            obsolete: 0,
        };
        self.write_queue.write(segment, offset, bytes.clone(), Some(info.first_seq));
        self.register_chunk(info);
        FinishedChunk::unwritten(info, table, bytes)
    }

    /// Returns the segments that have become empty since the last checkpoint was pinned. The next checkpoint
    /// releases them.
    pub fn vacated(&self) -> &[u64] {
        self.segments.vacated()
    }

    /// Returns whether writes are blocked because the disk is full. They resume after
    /// [`History::retry_writes`].
    pub fn is_full(&self) -> bool {
        self.write_queue.is_full()
    }

    /// Retries the writes that failed because the disk was full.
    pub fn retry_writes(&mut self) {
        self.write_queue.retry();
    }

    /// Returns whether no write is in flight or ready to start.
    pub fn is_idle(&self) -> bool {
        self.write_queue.is_idle()
    }

    /// Returns the number of bytes in writes that have not started.
    pub fn queued_bytes(&self) -> usize {
        self.write_queue.queued_bytes()
    }

    /// Returns the memory that the queued writes and those in flight hold, in bytes.
    pub fn unwritten_bytes(&self) -> usize {
        self.write_queue.unwritten_bytes() + self.unwritten_spare_bytes
    }

    /// Returns whether empty segments are waiting for a checkpoint before they can be deleted.
    pub fn waits_for_checkpoint(&self) -> bool {
        self.segments.is_waiting()
    }

    /// Returns whether empty segments are waiting for a checkpoint, or for reads to complete, before they can
    /// be deleted.
    pub fn is_releasing(&self) -> bool {
        self.segments.is_waiting() || !self.rewrites.deletable_segments.is_empty()
    }

    /// Reports that a checkpoint was pinned and has recorded [`History::vacated`] as its released segments.
    ///
    /// # Panics
    ///
    /// Panics if an earlier checkpoint that released segments is not durable yet.
    pub fn on_checkpoint_pinned(&mut self) {
        self.segments.on_pinned();
    }

    /// Reports that the pinned checkpoint is durable, which allows the segments released by the previous one
    /// to be deleted.
    pub fn on_checkpoint_durable(&mut self) {
        self.rewrites.deletable_segments.extend(self.segments.on_durable());
    }

    /// Queues the deletion of the unreferenced segments that have no read in flight.
    pub(super) fn delete_unused_segments(&mut self) {
        let History { rewrites, records: Records { cold: cold_records, .. }, write_queue: flush, .. } = self;
        rewrites.deletable_segments.retain(|&segment| {
            let read = cold_records.is_reading(segment);
            if !read {
                flush.remove(segment);
            }
            read
        });
    }
}
