//! Stores the [`GrowthTable`] in the index, so that a checkpoint saves it together with the writes that it has counted.
//!
//! The row is a local hint. A member works without it, so one that cannot be decoded is ignored, and no snapshot
//! contains it. All numbers are varints:
//!
//! ```text
//! row:     format, which is 1; any number of prefixes
//! prefix:  length of the name; name; growth by creations; growth by overwrites
//! growth:  live bytes; bytes of the largest write; number of buckets; for each bucket, its revision and its bytes
//! ```

use storage::pager::page::WritePages;

use super::superseded::{BUCKETS_MAX, Bucket};
use super::{Growth, GrowthTable, PrefixGrowth};
use crate::mvcc::CacheMiss;
use crate::mvcc::index::Index;
use crate::mvcc::index::table::Table;
use crate::types::Revision;
use crate::wire::{put_varint, read_varint};

/// The key under which [`Table::Misc`] stores the table.
pub(crate) const ROW: &[u8] = b"growth";

const FORMAT: u64 = 1;

/// No count of bytes in a valid row is larger, so sums of them cannot overflow.
const BYTES_MAX: u64 = 1 << 48;

impl GrowthTable {
    /// Writes the table to `index` if it has changed. An empty table has no row.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if an index page must be loaded first.
    pub(in crate::mvcc) fn save<W: WritePages>(&mut self, index: &mut Index<W>) -> Result<(), CacheMiss> {
        if self.is_unsaved && self.prefixes.is_empty() {
            index.remove_row(Table::Misc, ROW)?;
        } else if self.is_unsaved {
            index.put_row(Table::Misc, ROW, &self.encode())?;
        }
        self.is_unsaved = false;
        self.is_inherited = false;
        Ok(())
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut row = Vec::new();
        put_varint(&mut row, FORMAT);
        for (name, PrefixGrowth { creations, overwrites }) in &self.prefixes {
            put_varint(&mut row, name.len() as u64);
            row.extend_from_slice(name);
            for Growth { live_bytes, superseded, largest_write_bytes } in [creations, overwrites] {
                put_varint(&mut row, *live_bytes);
                put_varint(&mut row, *largest_write_bytes);
                put_varint(&mut row, superseded.buckets().len() as u64);
                for bucket in superseded.buckets() {
                    put_varint(&mut row, bucket.revision.0 as u64);
                    put_varint(&mut row, bucket.bytes);
                }
            }
        }
        row
    }

    /// Decodes a row. Returns `None` if it is malformed or has another format.
    pub(crate) fn decode(mut row: &[u8]) -> Option<GrowthTable> {
        take_number(&mut row).filter(|&format| format == FORMAT)?;
        let mut table = GrowthTable::default();
        while !row.is_empty() {
            let len = usize::try_from(take_number(&mut row)?).ok()?;
            let name = row.split_off(..len)?;
            let growth =
                PrefixGrowth { creations: take_growth(&mut row)?, overwrites: take_growth(&mut row)? };
            table.prefixes.insert(name.into(), growth);
        }
        Some(table)
    }
}

fn take_growth(row: &mut &[u8]) -> Option<Growth> {
    let mut growth =
        Growth { live_bytes: take_bytes(row)?, largest_write_bytes: take_bytes(row)?, ..Growth::default() };
    for _ in 0..take_number(row).filter(|&count| count <= BUCKETS_MAX as u64)? {
        let revision = Revision(take_number(row)?.try_into().ok()?);
        growth.superseded.push(Bucket { revision, bytes: take_bytes(row)? });
    }
    Some(growth)
}

fn take_bytes(row: &mut &[u8]) -> Option<u64> {
    take_number(row).filter(|&bytes| bytes <= BYTES_MAX)
}

fn take_number(row: &mut &[u8]) -> Option<u64> {
    let (number, rest) = read_varint(row)?;
    *row = rest;
    Some(number)
}
