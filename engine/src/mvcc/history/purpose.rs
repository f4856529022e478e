//! The purposes for which the history is read from its files, and the bytes read for each.
//!
//! The counts only feed metrics. A load that several readers wait for is counted for the first of them.

use std::ops::AddAssign;

use crate::mvcc::CacheMiss;

/// The kind of work that needs a load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadPurpose {
    /// The read of a single version, as for a get, a comparison or a previous value.
    Get,
    /// A range of several keys.
    List,
    /// A read in revision order, for a watcher that is behind, a snapshot or a hash that a client has requested.
    Scan,
    /// The hash of a compaction or of a corruption check.
    Hash,
    /// Reclaim, including the hash parts that it writes.
    Reclaim,
}

impl ReadPurpose {
    /// All purposes.
    pub const ALL: [ReadPurpose; 5] =
        [ReadPurpose::Get, ReadPurpose::List, ReadPurpose::Scan, ReadPurpose::Hash, ReadPurpose::Reclaim];

    /// Returns the purpose that `miss` has unless its reader names another.
    pub fn of(miss: &CacheMiss) -> ReadPurpose {
        match miss {
            CacheMiss::Listed(..) => ReadPurpose::List,
            CacheMiss::Run(_) => ReadPurpose::Scan,
            CacheMiss::Chunk(_) => ReadPurpose::Reclaim,
            CacheMiss::Record(_) | CacheMiss::Table(_) | CacheMiss::Page(_) | CacheMiss::Corrupt(_) => {
                ReadPurpose::Get
            }
        }
    }

    /// Returns the value of the label `purpose` in metrics.
    pub fn name(self) -> &'static str {
        match self {
            ReadPurpose::Get => "get",
            ReadPurpose::List => "list",
            ReadPurpose::Scan => "scan",
            ReadPurpose::Hash => "hash",
            ReadPurpose::Reclaim => "reclaim",
        }
    }
}

/// The bytes that loads have requested from the history's files, whether or not the page cache held them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReadBytes([u64; ReadPurpose::ALL.len()]);

impl ReadBytes {
    /// Returns the bytes that were requested for `purpose`.
    pub fn get(&self, purpose: ReadPurpose) -> u64 {
        self.0[purpose as usize]
    }

    pub(super) fn add(&mut self, purpose: ReadPurpose, bytes: usize) {
        self.0[purpose as usize] += bytes as u64;
    }
}

impl AddAssign for ReadBytes {
    fn add_assign(&mut self, other: ReadBytes) {
        for (total, bytes) in self.0.iter_mut().zip(other.0) {
            *total += bytes;
        }
    }
}
