//! What can be read of the history: by the state core, which writes it, and by other cores, which follow (`follow`).

use super::chunk::Active;
use super::cold::ColdRecords;
use super::directory::{ChunkInfo, Directory};
use super::record::Record;
use crate::mvcc::Cold;
use crate::seeded::{self, Bug};
use crate::types::{Revision, Seq};

/// All versions not yet reclaimed, as one core sees them.
#[derive(Debug)]
pub struct Records {
    pub(super) finished: Directory,
    pub(super) active: Option<Active>,
    pub(super) last_seq: Seq,
    pub(super) last_main: Revision,
    pub(super) cold: ColdRecords,
}

impl Default for Records {
    /// None yet.
    fn default() -> Records {
        Records {
            finished: Directory::default(),
            active: None,
            last_seq: Seq(0),
            last_main: Revision::INITIAL,
            cold: ColdRecords::default(),
        }
    }
}

impl Records {
    /// Sequence number of the last record; 0 if there is none.
    pub fn last_seq(&self) -> Seq {
        self.last_seq
    }

    /// The record, or `None` if it was reclaimed or never written.
    pub fn record(&self, seq: Seq) -> Result<Option<Record<'_>>, Cold> {
        if let Some(active) = &self.active
            && seq >= active.table().first_seq()
        {
            return Ok(active.table().find(seq).map(|row| active.record(row)));
        }
        let Some(slot) = self.finished.of_seq(seq) else { return Ok(None) };
        slot.reads.count();
        let row = slot.table.as_ref().map(|table| table.find(seq));
        match (row, &slot.bytes) {
            // Even if it is in memory still.
            (Some(None), _) => Ok(None),
            (Some(Some(row)), Some(bytes)) => Ok(Some(Record::trusted(&bytes[row.offset as usize..]))),
            _ if let Some(bytes) = self.cold.record(seq) => Ok(Some(Record::trusted(bytes))),
            _ => {
                // Whoever reads in order may have brought in the whole chunk.
                let (table, bytes) = self.cold.chunk(&slot.info).ok_or(Cold::Record(seq))?;
                Ok(table.find(seq).map(|row| Record::trusted(&bytes[row.offset as usize..])))
            }
        }
    }

    /// Bytes to be read for a cold record, once its chunk's table is in memory.
    pub fn cold_len(&self, seq: Seq) -> Option<usize> {
        self.finished.of_seq(seq)?.extent(seq).map(|(_, len)| len)
    }

    /// Last record of the newest revision at or below `revision`; `Seq(0)` if there is none.
    pub fn last_seq_at(&self, revision: Revision) -> Result<Seq, Cold> {
        if revision >= self.last_main {
            return Ok(self.last_seq);
        }
        if let Some(seq) = self.active.as_ref().and_then(|active| active.table().last_at(revision)) {
            return Ok(seq);
        }
        let Some(slot) = self.finished.of_revision(revision) else { return Ok(Seq(0)) };
        if revision >= slot.info.last_main {
            return Ok(slot.info.last_seq);
        }
        let table = slot.table.as_ref().ok_or(Cold::Table(slot.info.first_seq))?;
        // Without one, what the chunk stands for at the revision was reclaimed.
        Ok(table.last_at(revision).unwrap_or(Seq(slot.info.first_seq.0 - 1)))
    }

    /// The newest version at or before record `last` in the chain that ends at `newest`; `None` if the key was not
    /// there yet, or if that version was reclaimed.
    ///
    /// A jump is taken only if it leads to a record still newer than `last`, so that it never passes the version
    /// that is looked for.
    pub fn version_at(&self, newest: Seq, last: Seq) -> Result<Option<Record<'_>>, Cold> {
        match self.seq_at(newest, last)? {
            Some(seq) => self.record(seq),
            None => Ok(None),
        }
    }

    /// Like [`Records::version_at`], but reads only records newer than `last`: the version that is found may be cold, or
    /// reclaimed.
    pub fn seq_at(&self, newest: Seq, last: Seq) -> Result<Option<Seq>, Cold> {
        let mut at = newest;
        while at > last {
            let Some(record) = self.record(at)? else { return Ok(None) };
            at = match (record.jump(), record.prev()) {
                (Some(jump), _) if jump > last || seeded::is(Bug::JumpOvershoots) => jump,
                (_, Some(prev)) => prev,
                (_, None) => return Ok(None),
            };
        }
        Ok(Some(at))
    }

    /// Finished chunks with their places, ascending.
    pub fn chunks(&self) -> impl Iterator<Item = &ChunkInfo> {
        self.finished.iter().map(|slot| &slot.info)
    }
}
