//! Looks up many records at once, for responses that list keys.
//!
//! The records of neighbouring keys are scattered over the history, so finding one misses the CPU's cache
//! several times in a row: for its chunk's table, for its row, and for its bytes. The lookup is therefore a
//! pipeline. Each stage prefetches what the next one needs, and the stages work on different records, so the
//! misses overlap with each other and with the caller's work. This is software-pipelined prefetching (Chen et
//! al., "Improving hash join performance through prefetching", 2004).

use storage::pager;

use super::directory::FinishedChunk;
use super::record::{self, HEADER_LEN, Record};
use super::records::Records;
use crate::mvcc::CacheMiss;
use crate::types::Seq;

/// The number of steps after the start of a lookup at which its row is prefetched.
const ROW_STEPS: usize = 2;
/// The number of steps after the start of a lookup at which its bytes are prefetched.
const BYTES_STEPS: usize = 4;
/// The number of steps after the start of a lookup at which its record is returned.
const RESULT_STEPS: usize = 7;
const PIPELINE_LEN: usize = RESULT_STEPS + 1;

/// The number of bytes to prefetch at the start of a record. The CPU prefetches the rest of a longer record
/// by itself while it is read.
const PREFETCH_BYTES_MAX: usize = 512;

/// The number of bytes at the start of a record that a search is expected to read: the header, and the fields before the value.
const SEARCHED_BYTES: usize = HEADER_LEN + 64;

/// The number of searches whose records are prefetched at once.
pub(crate) const SEARCHES_MAX: usize = 32;

/// The number of a key's older versions that are prefetched for a search. Two reach back across a deletion and a new creation.
const OLDER_VERSIONS_MAX: usize = 2;

impl Records {
    /// Returns the result of [`Records::record`] for each of `seqs`, in order, but takes less time.
    pub fn batch<'a>(&'a self, seqs: &[Seq]) -> impl Iterator<Item = Result<Option<Record<'a>>, CacheMiss>> {
        // The chunks of the lookups in progress, by their position in `seqs` modulo the array's length.
        let mut slots: [Option<&'a FinishedChunk>; PIPELINE_LEN] = [None; PIPELINE_LEN];
        // A single lookup has nothing to overlap with, so it begins at its last step.
        let first_step = if seqs.len() > 1 { 0 } else { RESULT_STEPS };
        (first_step..seqs.len() + RESULT_STEPS).filter_map(move |step| {
            if let Some(&seq) = seqs.get(step) {
                slots[step % PIPELINE_LEN] =
                    self.finished.find_by_seq(seq).inspect(|slot| prefetch_table(slot));
            }
            let started = |steps_ago: usize| {
                let at = step.checked_sub(steps_ago)?;
                Some((*seqs.get(at)?, slots[at % PIPELINE_LEN]))
            };
            if let Some((seq, Some(FinishedChunk { table: Some(table), .. }))) = started(ROW_STEPS) {
                table.prefetch_row(seq);
            }
            if let Some((seq, Some(slot))) = started(BYTES_STEPS) {
                pager::prefetch(start_of_record(slot, seq).unwrap_or_default());
            }
            Some(match started(RESULT_STEPS)? {
                (seq, Some(slot)) => self.record_in(slot, seq),
                (seq, None) => self.record(seq),
            })
        })
    }

    /// Starts moving into the CPU's cache the records that [`Records::version_at`] reads first when it searches up to `last`
    /// for keys whose newest records are `newest`. At most [`SEARCHES_MAX`] keys are considered.
    pub(crate) fn prefetch_searches(&self, newest: impl Iterator<Item = Seq>, last: Seq) {
        let mut records = self.prefetch_together(newest);
        for _ in 0..OLDER_VERSIONS_MAX {
            let passed = records.into_iter().flatten().filter(|(seq, _)| *seq > last);
            records = self.prefetch_together(passed.filter_map(|(_, bytes)| record::claimed_prev(bytes)));
        }
    }

    /// Prefetches up to [`SEARCHES_MAX`] records for a search, and returns the start of those that are in a finished chunk
    /// in memory. These bytes have not been verified.
    fn prefetch_together(&self, seqs: impl Iterator<Item = Seq>) -> [Option<(Seq, &[u8])>; SEARCHES_MAX] {
        let mut slots = [None; SEARCHES_MAX];
        for (slot, seq) in slots.iter_mut().zip(seqs) {
            *slot = self.finished.find_by_seq(seq).map(|slot| (slot, seq));
            if let Some((FinishedChunk { table: Some(table), .. }, _)) = slot {
                table.prefetch_row(seq);
            }
        }
        slots.map(|slot| {
            let (slot, seq) = slot?;
            let bytes = start_of_record(slot, seq)?;
            // A mapped record is read in full, for its checksum.
            let len = if slot.bytes.is_some() { bytes.len().min(SEARCHED_BYTES) } else { bytes.len() };
            pager::prefetch(&bytes[..len]);
            Some((seq, bytes))
        })
    }
}

fn prefetch_table(slot: &FinishedChunk) {
    slot.reads.prefetch();
    pager::prefetch(slot.table.as_deref().map(std::slice::from_ref).unwrap_or_default());
}

/// Returns the bytes of record `seq` that are worth prefetching, if they are in memory.
fn start_of_record(slot: &FinishedChunk, seq: Seq) -> Option<&[u8]> {
    let (offset, len) = slot.extent(seq)?;
    slot.bytes.as_ref().or(slot.mapped.as_ref())?.get(offset..offset + len.min(PREFETCH_BYTES_MAX))
}
