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

use super::chunk::{Growth, Table};
use super::directory::{ChunkInfo, Slot};
use super::{History, Records};
use crate::mvcc::Cold;
use crate::types::Seq;

/// One change to the history that a frontend thread must apply to its [`Records`].
#[derive(Clone, Debug)]
pub enum News {
    /// Records or padding were appended to the active chunk.
    Grown(Growth),
    /// The active chunk was finished.
    Finished(Slot),
    /// The chunk that starts at this sequence number was evicted from memory.
    Evicted(Seq),
    /// A range of chunks was replaced or removed by reclaim, or one chunk became resident again and replaces
    /// its own entry.
    Moved {
        /// First sequence number of the first chunk in the range.
        first: Seq,
        /// First sequence number of the last chunk in the range.
        last: Seq,
        /// The new chunk, or `None` if all records in the range were obsolete.
        by: Option<Slot>,
    },
}

/// Tracks which changes have not yet been passed to frontend threads.
#[derive(Debug, Default)]
pub(super) struct Told {
    /// Changes to finished chunks since the last [`History::take_deltas`].
    pub news: Vec<News>,
    /// Number of bytes and table rows of the active chunk that earlier deltas covered.
    bytes: usize,
    rows: usize,
}

/// The data that the replica thread returns to a frontend thread after a cache miss. Parts that are not in
/// memory are absent.
#[derive(Clone, Debug, Default)]
pub struct Lent {
    table: Option<(ChunkInfo, Arc<Table>)>,
    record: Option<(Seq, Bytes)>,
    run: Option<(ChunkInfo, Arc<Table>, Bytes)>,
}

impl History {
    /// Starts recording changes for [`History::take_deltas`].
    ///
    /// A frontend thread must start from a [`Records::copy`] that was made immediately after a call to
    /// `take_deltas`.
    pub fn begin_news(&mut self) {
        self.told.get_or_insert_default();
    }

    /// Queues a delta. The closure is called only if deltas are enabled.
    pub(super) fn tell(&mut self, delta: impl FnOnce() -> News) {
        if let Some(told) = &mut self.told {
            told.news.push(delta());
        }
    }

    /// Returns whether a chunk was finished, evicted or replaced since the last [`History::take_deltas`].
    pub fn has_news(&self) -> bool {
        self.told.as_ref().is_some_and(|told| !told.news.is_empty())
    }

    /// Returns the changes since the last call, in the order in which they must be applied.
    ///
    /// # Panics
    ///
    /// Panics if a transaction is open.
    pub fn take_news(&mut self) -> Vec<News> {
        assert!(!self.in_transaction, "cannot take history deltas inside a transaction");
        let Some(told) = &mut self.told else { return Vec::new() };
        let mut news = std::mem::take(&mut told.news);
        if news.iter().any(|delta| matches!(delta, News::Finished(_))) {
            (told.bytes, told.rows) = (0, 0);
        }
        // Compare bytes rather than records, because a checkpoint appends padding without a record. A copy
        // made now contains that padding, so older copies must receive it too, or the next append would not
        // fit both.
        if let Some(active) = &self.records.active
            && !active.table().is_empty()
            && active.filled() > told.bytes
        {
            news.push(News::Grown(active.growth(told.bytes, told.rows)));
            (told.bytes, told.rows) = (active.filled(), active.table().len());
        }
        news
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
        let mut copy = Records { finished: self.finished.clone(), ..Records::default() };
        if let Some(active) = self.active.as_ref().filter(|active| !active.table().is_empty()) {
            copy.hear(News::Grown(active.growth(0, 0)));
        }
        (copy.last_seq, copy.last_main) = (self.last_seq, self.last_main);
        copy
    }

    /// Applies one change to a frontend thread's copy.
    ///
    /// # Panics
    ///
    /// May panic if deltas are skipped or applied out of order.
    pub fn hear(&mut self, delta: News) {
        match delta {
            News::Grown(growth) => {
                let active = growth.add_to(self.active.take());
                let (last, main, _) = active
                    .table()
                    .row(active.table().len() - 1)
                    .expect("an append leaves at least one record");
                (self.last_seq, self.last_main) = (last, main);
                self.active = Some(active);
            }
            News::Finished(slot) => {
                self.active = None;
                (self.last_seq, self.last_main) = (slot.info.last_seq, slot.info.last_main);
                self.finished.push(slot);
            }
            News::Evicted(first) => {
                if let Some(slot) = self.finished.of_seq_mut(first) {
                    slot.bytes = None;
                }
            }
            News::Moved { first, last, by } => drop(self.finished.replace(first, last, by)),
        }
    }

    /// Returns the data that resolves a frontend thread's cache miss, to the extent that it is in memory
    /// here.
    pub fn lend(&self, cold: &Cold) -> Lent {
        let (Cold::Record(seq) | Cold::Table(seq) | Cold::Run(seq)) = *cold else { return Lent::default() };
        let Some(slot) = self.finished.of_seq(seq) else { return Lent::default() };
        let table = slot.table.clone().map(|table| (slot.info, table));
        let resident = slot.table.as_ref().zip(slot.bytes.as_ref()).or_else(|| self.cold.chunk(&slot.info));
        match cold {
            Cold::Run(_) => {
                let run = resident.map(|(table, bytes)| (slot.info, Arc::clone(table), bytes.clone()));
                Lent { table, run, record: None }
            }
            Cold::Record(_) => {
                let record = self.record(seq).ok().flatten();
                let record = record.map(|record| (seq, Bytes::copy_from_slice(record.bytes())));
                Lent { table, record, run: None }
            }
            _ => Lent { table, ..Lent::default() },
        }
    }

    /// Caches data from [`Records::share_loaded`] in a frontend thread's copy.
    ///
    /// A table or a whole chunk has no effect if reclaim has rewritten the chunk in the meantime.
    pub fn keep_lent(&mut self, lent: Lent) {
        if let Some((info, table)) = lent.table
            && let Some(slot) = self.finished.of_seq_mut(info.first_seq)
            && (slot.info.segment, slot.info.offset) == (info.segment, info.offset)
        {
            slot.table.get_or_insert(table);
        }
        if let Some((seq, bytes)) = lent.record {
            self.cold.keep(seq, bytes);
        }
        if let Some((info, table, bytes)) = lent.run {
            self.cold.keep_chunk(info, table, bytes);
        }
    }
}
