//! Keeps the copies of the history on frontend threads up to date.
//!
//! Each frontend thread has its own [`Records`], so it reads without locks and never delays the replica
//! thread. With every published version it receives a list of [`HistoryDelta`]s that describe the changes
//! since the previous version. The bytes and tables of finished chunks are shared by reference count. Only
//! the data appended to the active chunk is copied.
//!
//! A frontend thread does no disk I/O. On a cache miss it sends a request to the replica thread, which loads
//! the data and returns it as [`LoadedData`] from [`Records::share_loaded`].

use std::sync::Arc;

use bytes::Bytes;

use super::chunk::{ChunkAppend, RecordTable};
use super::directory::{ChunkInfo, FinishedChunk};
use super::{History, Records};
use crate::mvcc::CacheMiss;
use crate::types::Seq;

/// One change to the history that a frontend thread must apply to its [`Records`].
#[derive(Clone, Debug)]
pub(crate) enum HistoryDelta {
    /// Records or padding were appended to the active chunk.
    Appended(ChunkAppend),
    /// Keys were deleted, the last of them by the record with this sequence number.
    Deleted(Seq),
    /// The active chunk was finished.
    Finished(FinishedChunk),
    /// The chunk that starts at this sequence number was evicted from the cache.
    Evicted(Seq),
    /// A chunk was mapped.
    Mapped {
        /// First sequence number of the chunk.
        first: Seq,
        /// The chunk's record table.
        table: Arc<RecordTable>,
        /// The mapping of the chunk.
        bytes: Bytes,
    },
    /// The chunk that starts at this sequence number was unmapped.
    Unmapped(Seq),
    /// A range of chunks was replaced or removed by reclaim.
    Replaced {
        /// First sequence number of the first chunk in the range.
        first: Seq,
        /// First sequence number of the last chunk in the range.
        last: Seq,
        /// The new chunk, or `None` if all records in the range were obsolete.
        replacement: Option<FinishedChunk>,
    },
}

impl HistoryDelta {
    /// Returns the size of the chunk that this delta keeps in memory until it is applied, in bytes.
    pub(crate) fn chunk_bytes(&self) -> usize {
        match self {
            HistoryDelta::Finished(chunk) | HistoryDelta::Replaced { replacement: Some(chunk), .. } => {
                chunk.bytes.as_ref().map_or(0, |_| chunk.buffer_bytes)
            }
            _ => 0,
        }
    }
}

/// Tracks which changes have not yet been passed to frontend threads.
#[derive(Debug, Default)]
pub(super) struct DeltaTracker {
    /// Changes to finished chunks since the last [`History::take_deltas`].
    pub deltas: Vec<HistoryDelta>,
    /// Number of bytes and table rows of the active chunk that earlier deltas covered.
    bytes: usize,
    rows: usize,
    /// The last deletion that earlier deltas covered.
    last_deletion: Seq,
}

/// The data that the replica thread returns to a frontend thread after a cache miss. Parts that are not in
/// memory are absent.
#[derive(Clone, Debug, Default)]
pub(crate) struct LoadedData {
    table: Option<(ChunkInfo, Arc<RecordTable>)>,
    record: Option<(Seq, Bytes)>,
    run: Option<(ChunkInfo, Arc<RecordTable>, Bytes)>,
}

impl History {
    /// Starts recording changes for `History::take_deltas`.
    ///
    /// A frontend thread must start from a [`Records::copy`] that was made immediately after a call to
    /// `take_deltas`.
    pub fn enable_deltas(&mut self) {
        self.delta_tracker.get_or_insert_default();
    }

    /// Returns how many bytes of chunks the deltas for a frontend thread may hold before it should apply them. Up to the
    /// size of the cache, those chunks would be in memory anyway.
    pub fn delta_bytes_max(&self) -> usize {
        self.config.cache_bytes
    }

    /// Queues a delta. The closure is called only if deltas are enabled.
    pub(super) fn push_delta(&mut self, delta: impl FnOnce() -> HistoryDelta) {
        if let Some(tracker) = &mut self.delta_tracker {
            tracker.deltas.push(delta());
        }
    }

    /// Returns whether a chunk was finished, evicted, mapped, unmapped or replaced since the last
    /// `History::take_deltas`.
    pub fn has_deltas(&self) -> bool {
        self.delta_tracker.as_ref().is_some_and(|tracker| !tracker.deltas.is_empty())
    }

    /// Returns the changes since the last call, in the order in which they must be applied.
    ///
    /// # Panics
    ///
    /// Panics if a transaction is open.
    pub(crate) fn take_deltas(&mut self) -> Vec<HistoryDelta> {
        assert!(!self.in_transaction, "cannot take history deltas inside a transaction");
        let Some(tracker) = &mut self.delta_tracker else { return Vec::new() };
        let mut deltas = std::mem::take(&mut tracker.deltas);
        if deltas.iter().any(|delta| matches!(delta, HistoryDelta::Finished(_))) {
            tracker.bytes = 0;
            tracker.rows = 0;
        }
        // Compare bytes rather than records, because a checkpoint appends padding without a record. A copy
        // made now contains that padding, so older copies must receive it too, or the next append would not
        // fit both.
        if let Some(active) = &self.records.active
            && !active.table().is_empty()
            && active.filled() > tracker.bytes
        {
            deltas.push(HistoryDelta::Appended(active.appended_since(tracker.bytes, tracker.rows)));
            tracker.bytes = active.filled();
            tracker.rows = active.table().len();
        }
        let last_deletion = self.records.last_deletion;
        if std::mem::replace(&mut tracker.last_deletion, last_deletion) != last_deletion {
            deltas.push(HistoryDelta::Deleted(last_deletion));
        }
        deltas
    }
}

impl Records {
    /// Creates the initial copy for a frontend thread. Finished chunks are shared, and the cold record cache
    /// starts empty.
    ///
    /// # Panics
    ///
    /// Panics if a transaction is open.
    pub fn copy(&self) -> Records {
        let mut copy =
            Records { finished: self.finished.clone(), cold: self.cold.empty_copy(), ..Records::default() };
        if let Some(active) = self.active.as_ref().filter(|active| !active.table().is_empty()) {
            copy.apply_delta(HistoryDelta::Appended(active.appended_since(0, 0)));
        }
        copy.last_seq = self.last_seq;
        copy.last_main = self.last_main;
        copy.last_deletion = self.last_deletion;
        copy
    }

    /// Applies one change to a frontend thread's copy.
    ///
    /// # Panics
    ///
    /// May panic if deltas are skipped or applied out of order.
    pub(crate) fn apply_delta(&mut self, delta: HistoryDelta) {
        match delta {
            HistoryDelta::Appended(append) => {
                let active = append.apply_to(self.active.take());
                let (last, main, _) = active
                    .table()
                    .row(active.table().len() - 1)
                    .expect("an append leaves at least one record");
                self.last_seq = last;
                self.last_main = main;
                self.active = Some(active);
            }
            HistoryDelta::Deleted(seq) => self.last_deletion = seq,
            HistoryDelta::Finished(slot) => {
                self.active = None;
                self.last_seq = slot.info.last_seq;
                self.last_main = slot.info.last_main;
                self.finished.push(slot);
            }
            HistoryDelta::Evicted(first) => {
                if let Some(slot) = self.finished.find_by_seq_mut(first) {
                    slot.bytes = None;
                }
            }
            HistoryDelta::Mapped { first, table, bytes } => {
                if let Some(slot) = self.finished.find_by_seq_mut(first) {
                    slot.table = Some(table);
                    slot.mapped = Some(bytes);
                }
            }
            HistoryDelta::Unmapped(first) => {
                if let Some(slot) = self.finished.find_by_seq_mut(first) {
                    slot.mapped = None;
                }
            }
            HistoryDelta::Replaced { first, last, replacement } => {
                drop(self.finished.replace(first, last, replacement))
            }
        }
    }

    /// Returns the data that resolves a frontend thread's cache miss, to the extent that it is in memory
    /// here.
    pub(crate) fn share_loaded(&self, miss: &CacheMiss) -> LoadedData {
        let (CacheMiss::Record(seq)
        | CacheMiss::Listed(seq, _)
        | CacheMiss::Table(seq)
        | CacheMiss::Run(seq)) = *miss
        else {
            return LoadedData::default();
        };
        let Some(slot) = self.finished.find_by_seq(seq) else { return LoadedData::default() };
        let table = slot.table.clone().map(|table| (slot.info, table));
        let resident = slot.table.as_ref().zip(slot.bytes.as_ref()).or_else(|| self.cold.chunk(&slot.info));
        match miss {
            CacheMiss::Run(_) => {
                let run = resident.map(|(table, bytes)| (slot.info, Arc::clone(table), bytes.clone()));
                LoadedData { table, run, record: None }
            }
            CacheMiss::Record(_) | CacheMiss::Listed(..) => {
                let record = self.record(seq).ok().flatten();
                let record = record.map(|record| (seq, Bytes::copy_from_slice(record.bytes())));
                LoadedData { table, record, run: None }
            }
            _ => LoadedData { table, ..LoadedData::default() },
        }
    }

    /// Caches data from [`Records::share_loaded`] in a frontend thread's copy.
    ///
    /// A table or a whole chunk has no effect if reclaim has rewritten the chunk in the meantime.
    pub(crate) fn install_loaded(&mut self, loaded: LoadedData) {
        if let Some((info, table)) = loaded.table
            && let Some(slot) = self.finished.find_by_seq_mut(info.first_seq)
            && (slot.info.segment, slot.info.offset) == (info.segment, info.offset)
        {
            slot.table.get_or_insert(table);
        }
        if let Some((seq, bytes)) = loaded.record {
            self.cold.cache_record(seq, bytes);
        }
        if let Some((info, table, bytes)) = loaded.run {
            self.cold.cache_chunk(info, table, bytes);
        }
    }
}
