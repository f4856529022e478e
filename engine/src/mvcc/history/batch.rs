//! Looks up many records at once, for responses that list keys.
//!
//! The records of neighbouring keys are scattered over the history, so finding one misses the CPU's cache
//! several times in a row: for its chunk's table, for its row, and for its bytes. The lookup is therefore a
//! pipeline. Each stage prefetches what the next one needs, and the stages work on different records, so the
//! misses overlap with each other and with the caller's work. This is software-pipelined prefetching (Chen et
//! al., "Improving hash join performance through prefetching", 2004).

use storage::pager;

use super::directory::FinishedChunk;
use super::record::{HEADER_LEN, Record};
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

    /// Starts moving into the CPU's cache the records that [`Records::version_at`] reads first for keys whose newest
    /// records are `newest`: those records, and the ones that they have replaced.
    ///
    /// Only cached chunks are considered, because a mapped record would have to be verified first.
    pub(crate) fn prefetch_searches(&self, newest: &[Seq]) {
        let cached = |seq| {
            let slot = self.finished.find_by_seq(seq)?;
            let row = slot.table.as_ref()?.find(seq)?;
            slot.bytes.as_ref()?.get(row.offset as usize..)
        };
        let prefetch_start = |bytes: &[u8]| pager::prefetch(&bytes[..bytes.len().min(SEARCHED_BYTES)]);
        let records = || newest.iter().filter_map(|&seq| cached(seq));
        records().for_each(prefetch_start);
        records().filter_map(|bytes| cached(Record::trusted(bytes).prev()?)).for_each(prefetch_start);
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
