//! Sequential reading of the history, one chunk at a time, for hashes, snapshots and watchers.
//!
//! A cold chunk is loaded as a whole, and the next few chunks are loaded with it to keep several disk reads
//! in flight. These chunks go to a small cache of their own, so that a pass over the whole history does not
//! evict the records that point reads have loaded.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::chunk::{ChunkError, RecordTable, parse_header};
use super::cold::LoadRequest;
use super::directory::{ChunkInfo, FinishedChunk};
use super::purpose::ReadPurpose;
use super::record::Record;
use super::records::Records;
use super::{History, HistoryError, corrupt_record_message, parse_table};
use crate::mvcc::CacheMiss;
use crate::types::Seq;

/// Number of chunks that are read ahead after a cold one.
pub(crate) const READ_AHEAD_CHUNKS: usize = 3;

/// An iterator over consecutive records of one chunk.
///
/// A mapped record that fails verification yields [`CacheMiss::Run`]. Loading the chunk reports the damage.
#[derive(Debug)]
pub(crate) struct Run<'a> {
    bytes: &'a [u8],
    table: &'a RecordTable,
    /// The positions in `table` of the remaining records.
    positions: Range<usize>,
    /// Whether the chunk is mapped, so that the iterator reads each record in full to verify it.
    pub is_mapped: bool,
    /// The sequence number at which the next run starts, which is one past the last number that this chunk
    /// covers.
    pub end_seq: Seq,
}

impl Run<'_> {
    /// Ends the iteration after the record `last`.
    pub(crate) fn through(mut self, last: Seq) -> Self {
        self.positions.end = self.table.position(Seq(last.0 + 1));
        self
    }
}

impl<'a> Iterator for Run<'a> {
    type Item = Result<Record<'a>, CacheMiss>;

    fn next(&mut self) -> Option<Self::Item> {
        let (seq, _, offset) = self.table.row(self.positions.next()?)?;
        Some(if self.is_mapped {
            Record::verified(self.bytes, offset, seq).ok_or(CacheMiss::Run(self.table.first_seq()))
        } else {
            Ok(Record::trusted(&self.bytes[offset..]))
        })
    }
}

impl Records {
    /// Returns the records from `from` to the end of their chunk, or `None` if `from` is past the end of the
    /// history.
    ///
    /// The run is empty if all of those records have been reclaimed.
    ///
    /// # Errors
    ///
    /// Returns [`CacheMiss::Run`] if the chunk is not in memory.
    pub(crate) fn run(&self, from: Seq) -> Result<Option<Run<'_>>, CacheMiss> {
        let Some(slot) = self.finished.starting_at(from).first() else {
            let active = self.active.as_ref().filter(|active| active.table().last_seq() >= from);
            return Ok(
                active.map(|active| run(active.table(), active.bytes(), from, active.table().last_seq()))
            );
        };
        let FinishedChunk { info, table, bytes, mapped, .. } = slot;
        let resident = table.as_ref().zip(bytes.as_ref()).or_else(|| self.cold.chunk(info));
        match resident {
            Some((table, bytes)) => Ok(Some(run(table, bytes, from, info.last_seq))),
            None if let Some((table, mapped)) = table.as_ref().zip(mapped.as_ref()) => {
                Ok(Some(Run { is_mapped: true, ..run(table, mapped, from, info.last_seq) }))
            }
            None => Err(CacheMiss::Run(info.first_seq)),
        }
    }
}

impl History {
    /// Requests the cold chunks among the `READ_AHEAD_CHUNKS` that follow the chunk that starts at `first`.
    pub(super) fn read_ahead_after(&mut self, first: Seq, purpose: ReadPurpose) {
        let slots = self.records.finished.starting_at(first).iter().skip(1).take(READ_AHEAD_CHUNKS);
        for slot in slots {
            if self.records.is_cold(slot) {
                let request = LoadRequest::Run(slot.info.first_seq);
                self.records.cold.enqueue(request);
                self.records.cold.set_purpose(request, purpose);
            }
        }
    }

    /// Validates a chunk that was loaded as a whole, and caches it for sequential readers.
    pub(super) fn install_run(&mut self, first: Seq, data: Bytes) -> Result<(), HistoryError> {
        let info = self.records.finished.find_by_seq(first).expect("a loaded chunk is in the directory").info;
        let table = Arc::new(verify_chunk(&info, &data)?);
        self.records.cold.cache_chunk(info, table, data);
        Ok(())
    }
}

/// Validates the table and every record of a chunk that was read from disk, and returns the table.
///
/// # Errors
///
/// Returns [`HistoryError::Corrupt`] if the table or a record is invalid, and [`HistoryError::Format`] if the
/// chunk has another format.
pub fn verify_chunk(info: &ChunkInfo, data: &[u8]) -> Result<RecordTable, HistoryError> {
    // A corrupt header does no harm, because the index repeats its fields.
    if let Err(error @ ChunkError::UnknownFormat(_)) = parse_header(data) {
        return Err(HistoryError::in_chunk(info.file(), info.offset, error));
    }
    let tail = data.len() - RecordTable::tail_len(info.records).min(data.len());
    let table = parse_table(info, &data[tail..])?;
    for (position, row) in table.rows_from(info.first_seq).iter().enumerate() {
        let bytes = data.get(row.offset as usize..tail).unwrap_or_default();
        match Record::parse(bytes) {
            Ok(record) if table.find(record.seq()) == Some(row) => {}
            other => {
                let (seq, ..) = table.row(position).expect("the position came from this table");
                return Err(HistoryError::Corrupt(corrupt_record_message(info, seq, other)));
            }
        }
    }
    Ok(table)
}

/// Creates the run that starts at `from` in a chunk that covers the sequence numbers up to `last`.
fn run<'a>(table: &'a RecordTable, bytes: &'a [u8], from: Seq, last: Seq) -> Run<'a> {
    Run {
        bytes,
        table,
        positions: table.position(from)..table.len(),
        is_mapped: false,
        end_seq: Seq(last.0 + 1),
    }
}

#[cfg(test)]
mod tests {
    use crate::apply::tests::world::World;
    use crate::request::{Put, Write};

    use super::*;

    /// Reads the history from `from` on, loading cold chunks as needed, and returns the sequence numbers.
    fn read_all(world: &mut World, mut from: Seq) -> Vec<u64> {
        let mut seqs = Vec::new();
        loop {
            let miss = match world.store.history().records().run(from) {
                Ok(None) => return seqs,
                Ok(Some(mut run)) => {
                    seqs.extend(run.by_ref().map(|record| record.unwrap().seq().0));
                    from = run.end_seq;
                    continue;
                }
                Err(miss) => miss,
            };
            world.load(miss);
        }
    }

    #[test]
    fn runs_return_all_records_in_order_whether_resident_or_cold() {
        for resident_bytes in [0, 1 << 30] {
            let mut world = World::new(1, 1 << 20, 0, resident_bytes);
            let value = vec![b'v'; 5000];
            for n in 0..400 {
                let key = format!("key{n}").into_bytes();
                world.run(&Write::Put(Put { key: &key, value: &value, ..Put::default() })).unwrap();
            }
            for from in [0, 1, 2, 200, 400] {
                let expected: Vec<u64> = (from.max(1)..=400).collect();
                assert_eq!(read_all(&mut world, Seq(from)), expected, "from {from}");
            }
            assert_eq!(read_all(&mut world, Seq(401)), []);
            assert_eq!(world.history_misses > 0, resident_bytes == 0);
        }
    }
}
