//! The history on other cores, which read it by themselves.
//!
//! Each has [`Records`] of its own, and hears with every publication what changed since the one before. Finished chunks are
//! shared, bytes and tables alike; of the unfinished one it gets a copy of what was appended. So a follower reads without a
//! lock, and nobody waits for it.
//!
//! What it finds cold it asks for; what was brought in for it is lent with [`Records::lend`].

use std::sync::Arc;

use bytes::Bytes;

use super::chunk::{Growth, Table};
use super::directory::{ChunkInfo, Slot};
use super::{History, Records};
use crate::mvcc::Cold;
use crate::types::Seq;

/// A change of what can be read.
#[derive(Clone, Debug)]
pub enum News {
    /// The unfinished chunk has more records.
    Grown(Growth),
    /// It is finished.
    Finished(Slot),
    /// The bytes of the chunk that begins with this record left memory.
    Evicted(Seq),
    /// Reclaim put a chunk, or nothing, in the place of others; or one is back in memory, in its own place.
    Moved {
        /// First record of the first of them.
        first: Seq,
        /// First record of the last of them.
        last: Seq,
        /// What is there now.
        by: Option<Slot>,
    },
}

/// What followers know.
#[derive(Debug, Default)]
pub(super) struct Told {
    /// Changes since [`History::take_news`].
    pub news: Vec<News>,
    /// Bytes and rows of the unfinished chunk that were told.
    bytes: usize,
    rows: usize,
}

/// What a follower asked for, as far as it is in memory.
#[derive(Clone, Debug, Default)]
pub struct Lent {
    table: Option<(ChunkInfo, Arc<Table>)>,
    record: Option<(Seq, Bytes)>,
    run: Option<(ChunkInfo, Arc<Table>, Bytes)>,
}

impl History {
    /// From here on [`History::take_news`] says what followers must know; they begin with [`Records::copy`], made
    /// right after the first call of it.
    pub fn begin_news(&mut self) {
        self.told.get_or_insert_default();
    }

    pub(super) fn tell(&mut self, news: impl FnOnce() -> News) {
        if let Some(told) = &mut self.told {
            told.news.push(news());
        }
    }

    /// Whether chunks came or went since [`History::take_news`].
    pub fn has_news(&self) -> bool {
        self.told.as_ref().is_some_and(|told| !told.news.is_empty())
    }

    /// What changed since the last call. Not inside a transaction.
    pub fn take_news(&mut self) -> Vec<News> {
        assert!(!self.open, "news inside a transaction");
        let Some(told) = &mut self.told else { return Vec::new() };
        let mut news = std::mem::take(&mut told.news);
        if news.iter().any(|news| matches!(news, News::Finished(_))) {
            (told.bytes, told.rows) = (0, 0);
        }
        // A checkpoint pads it, without a record: whoever begins now has that, so the others must, too.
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
    /// The same for another core. Not inside a transaction.
    pub fn copy(&self) -> Records {
        let mut copy = Records { finished: self.finished.clone(), ..Records::default() };
        if let Some(active) = self.active.as_ref().filter(|active| !active.table().is_empty()) {
            copy.hear(News::Grown(active.growth(0, 0)));
        }
        (copy.last_seq, copy.last_main) = (self.last_seq, self.last_main);
        copy
    }

    /// Follows a change.
    pub fn hear(&mut self, news: News) {
        match news {
            News::Grown(growth) => {
                let active = growth.add_to(self.active.take());
                let (last, main, _) = active.table().row(active.table().len() - 1).expect("it has grown");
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

    /// What a follower found cold, as far as it is here.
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

    /// Keeps what was lent. The chunk may have been moved meanwhile: then it is of no use.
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
