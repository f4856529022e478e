//! Record lookup by sequence number and by revision.
//!
//! The replica thread reads through the [`Records`] inside its `History`. Each frontend thread has its own
//! copy, which the `delta` module keeps up to date.

use storage::seeded;

use super::bookmarks::{Bookmarks, KnownVersions, SearchId};
use super::chunk::ActiveChunk;
use super::cold::ColdRecords;
use super::directory::{ChunkDirectory, ChunkInfo, FinishedChunk};
use super::record::{HEADER_LEN, Record};
use crate::mvcc::CacheMiss;
use crate::mvcc::recent_counts::RecentCounts;
use crate::types::{Revision, Seq};

/// The number of steps after which a search uses a bookmark even without a cache miss. A search that can
/// follow jump pointers rarely takes this many.
const STEPS_WITHOUT_BOOKMARK_MAX: usize = 64;

/// One thread's read-only view of all records that have not been reclaimed.
#[derive(Debug)]
pub struct Records {
    pub(super) finished: ChunkDirectory,
    pub(super) active: Option<ActiveChunk>,
    pub(super) last_seq: Seq,
    pub(super) last_main: Revision,
    /// A sequence number that no tombstone exceeds. After a start, it is that of the checkpoint's last record.
    pub(super) last_deletion: Seq,
    pub(super) cold: ColdRecords,
    pub(super) bookmarks: Bookmarks,
    /// The counts that this thread has derived from these records.
    pub(crate) recent_counts: RecentCounts,
}

impl Default for Records {
    /// Creates an empty history.
    fn default() -> Records {
        Records {
            finished: ChunkDirectory::default(),
            active: None,
            last_seq: Seq(0),
            last_main: Revision::INITIAL,
            last_deletion: Seq(0),
            cold: ColdRecords::default(),
            bookmarks: Bookmarks::default(),
            recent_counts: RecentCounts::default(),
        }
    }
}

impl Records {
    /// Returns the sequence number of the last record, or 0 if the history is empty.
    pub fn last_seq(&self) -> Seq {
        self.last_seq
    }

    /// Returns `false` if it is certain that no key has been deleted after record `seq`.
    pub(crate) fn may_have_deletion_after(&self, seq: Seq) -> bool {
        self.last_deletion > seq
    }

    /// Returns record `seq`, or `None` if it was reclaimed or has not been written.
    ///
    /// # Errors
    ///
    /// Returns [`CacheMiss::Record`] if the record is not in memory. A mapped record that fails verification
    /// is a miss too, and loading it reports the damage.
    pub fn record(&self, seq: Seq) -> Result<Option<Record<'_>>, CacheMiss> {
        if let Some(active) = &self.active
            && seq >= active.table().first_seq()
        {
            return Ok(active.table().find(seq).map(|row| active.record(row)));
        }
        self.finished.find_by_seq(seq).map_or(Ok(None), |slot| self.record_in(slot, seq))
    }

    /// Works like [`Records::record`] for a record that the finished chunk `slot` covers.
    pub(super) fn record_in<'a>(
        &'a self,
        slot: &'a FinishedChunk,
        seq: Seq,
    ) -> Result<Option<Record<'a>>, CacheMiss> {
        slot.reads.increment();
        let row = slot.table.as_ref().map(|table| table.find(seq));
        match (row, &slot.bytes) {
            // The table shows that the record was reclaimed. A copy that is still in the cold cache is
            // ignored.
            (Some(None), _) => Ok(None),
            (Some(Some(row)), Some(bytes)) => Ok(Some(Record::trusted(&bytes[row.offset as usize..]))),
            (Some(Some(row)), None)
                if let Some(mapped) = &slot.mapped
                    && let Some(record) = Record::verified(mapped, row.offset as usize, seq) =>
            {
                Ok(Some(record))
            }
            _ if let Some(bytes) = self.cold.record(seq) => Ok(Some(Record::trusted(bytes))),
            _ => {
                // A sequential reader may have loaded the whole chunk.
                let (table, bytes) = self.cold.chunk(&slot.info).ok_or(CacheMiss::Record(seq))?;
                Ok(table.find(seq).map(|row| Record::trusted(&bytes[row.offset as usize..])))
            }
        }
    }

    /// Returns the first `len` bytes of the encoded `KeyValue` of record `seq` if it is mapped, without
    /// verifying them.
    ///
    /// This is for a large record that is sent in many parts, each of which would otherwise verify all of it.
    /// The caller must not interpret the bytes, and must take the first and the last part from
    /// [`Records::record`].
    pub fn unverified_wire(&self, seq: Seq, len: usize) -> Option<&[u8]> {
        let slot = self.finished.find_by_seq(seq).filter(|slot| slot.bytes.is_none())?;
        if self.cold.record(seq).is_some() || self.cold.chunk(&slot.info).is_some() {
            // The first and the last part could come from that copy, and would then not verify the mapping.
            return None;
        }
        let start = slot.extent(seq)?.0 + HEADER_LEN;
        slot.mapped.as_ref()?.get(start..start + len)
    }

    /// Returns the number of bytes to read from disk for record `seq`, or `None` if it is in memory or is known
    /// to be reclaimed. If its chunk's table is not loaded, the result is the average for the chunk.
    pub(super) fn cold_len(&self, seq: Seq) -> Option<usize> {
        let slot = self.finished.find_by_seq(seq).filter(|slot| self.is_cold(slot))?;
        match slot.table {
            _ if self.cold.record(seq).is_some() => None,
            Some(_) => slot.extent(seq).map(|(_, len)| len),
            None => Some((slot.info.region / slot.info.records) as usize),
        }
    }

    /// Returns whether the finished chunk `slot` is neither cached nor mapped, and has not been loaded as a
    /// whole.
    pub(super) fn is_cold(&self, slot: &FinishedChunk) -> bool {
        slot.bytes.is_none() && slot.mapped.is_none() && self.cold.chunk(&slot.info).is_none()
    }

    /// Returns the sequence number of the last record at or before `revision`, or `Seq(0)` if there is none.
    ///
    /// The result is a boundary for comparisons. The record with that number may have been reclaimed.
    ///
    /// # Errors
    ///
    /// Returns [`CacheMiss::Table`] if the table of the chunk that contains the revision is not in memory.
    pub fn last_seq_at(&self, revision: Revision) -> Result<Seq, CacheMiss> {
        if revision >= self.last_main {
            return Ok(self.last_seq);
        }
        if let Some(seq) = self.active.as_ref().and_then(|active| active.table().last_at(revision)) {
            return Ok(seq);
        }
        let Some(slot) = self.finished.find_by_revision(revision) else { return Ok(Seq(0)) };
        if revision >= slot.info.last_main {
            return Ok(slot.info.last_seq);
        }
        let table = slot.table.as_ref().ok_or(CacheMiss::Table(slot.info.first_seq))?;
        // If the table has no such row, reclaim has dropped all records of this chunk up to the revision.
        Ok(table.last_at(revision).unwrap_or(Seq(slot.info.first_seq.0 - 1)))
    }

    /// Returns the version of `key` that was current when record `last` was written. `newest` is the key's
    /// newest record.
    ///
    /// Returns `None` if the key had no record yet, or if that version was reclaimed. The result may be a
    /// tombstone.
    ///
    /// # Errors
    ///
    /// Returns [`CacheMiss::Record`] if the version, or a record on the way to it, is not in memory.
    pub fn version_at(&self, key: &[u8], newest: Seq, last: Seq) -> Result<Option<Record<'_>>, CacheMiss> {
        match self.seq_at(key, newest, last)? {
            Some(seq) => self.record(seq),
            None => Ok(None),
        }
    }

    /// Returns the sequence number of the version that [`Records::version_at`] would return, without reading
    /// that version.
    ///
    /// Only records newer than `last` are read, so the result may be cold or already reclaimed. A jump
    /// pointer is followed only if its target is still newer than `last`, so the search never skips the
    /// version that it is looking for.
    ///
    /// # Errors
    ///
    /// Returns [`CacheMiss::Record`] if a record on the way is not in memory. The next call for the same key
    /// and `last` continues at that record, even if the records before it have been evicted.
    pub fn seq_at(&self, key: &[u8], newest: Seq, last: Seq) -> Result<Option<Seq>, CacheMiss> {
        let mut at = Some(newest);
        if self.walk(&mut at, last, STEPS_WITHOUT_BOOKMARK_MAX) == Ok(true) {
            return Ok(at);
        }
        let search = SearchId::new(key, last);
        at = at.map(|at| self.bookmarks.get(search).map_or(at, |saved| saved.min(at)));
        let result = self.walk(&mut at, last, usize::MAX);
        // A finished search keeps its bookmark, because the caller may still miss the version itself.
        // `Seq(0)` stands for the end of the chain.
        self.bookmarks.save(search, at.unwrap_or(Seq(0)));
        result.map(|_| at.filter(|at| *at != Seq(0)))
    }

    /// Returns the versions of `key` that earlier searches on this thread have passed.
    pub fn known_versions(&self, key: &[u8]) -> KnownVersions<'_> {
        self.bookmarks.known_versions(key)
    }

    /// Moves `at` along a version chain until it is at or before `last`, or is `None` because the chain has
    /// ended. Returns `false` if that needs more than `steps_max` steps.
    fn walk(&self, at: &mut Option<Seq>, last: Seq, steps_max: usize) -> Result<bool, CacheMiss> {
        for _ in 0..steps_max {
            let Some(seq) = at.filter(|seq| *seq > last) else { return Ok(true) };
            *at = self.record(seq)?.and_then(|record| {
                seeded!(JumpOvershoots && record.jump().is_some(), return record.jump());
                match record.jump() {
                    Some(jump) if jump > last => Some(jump),
                    _ => record.prev(),
                }
            });
        }
        Ok(false)
    }

    /// Iterates over the descriptions of all finished chunks in ascending order.
    pub fn chunks(&self) -> impl Iterator<Item = &ChunkInfo> {
        self.finished.iter().map(|slot| &slot.info)
    }
}

#[cfg(test)]
impl super::History {
    /// Empties the cache of cold records. No load may be in progress.
    pub fn evict_cold_records(&mut self) {
        self.records.cold = ColdRecords::default();
    }
}
