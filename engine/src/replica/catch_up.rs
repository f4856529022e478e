//! Lets lagging followers catch up from the WAL: it reads the entries that Raft has evicted from memory.
//!
//! `retention::wal` decides how much of the WAL is kept for them. If a read fails, the follower gets a snapshot.

use std::collections::{BTreeMap, VecDeque};

use raft::{EntryRead, Raft};
use storage::disk::{DiskError, Op, Outcome, Output, Owner, Token};
use storage::wal::{self, DamagedBlock, ExtentRead};

use super::Notice;
use super::log::raft_entry;

/// Maximum number of notices that wait for the driver. Further ones are dropped.
const NOTICES_MAX: usize = 16;

/// The counters of a replica's reads from the WAL, and the space that its Raft log takes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CatchUpStats {
    /// The size of the entries that the Raft log holds in memory, in bytes.
    pub memory_bytes: u64,
    /// The size of the WAL segments that are kept only for followers, in bytes.
    pub kept_bytes: u64,
    /// The bytes that have been read from the WAL for followers.
    pub read_bytes: u64,
    /// The number of reads whose failure has made a follower need a snapshot.
    pub failed_reads: u64,
}

/// The reason why entries could not be read from the WAL.
#[derive(Debug, thiserror::Error)]
enum ReadError {
    #[error(transparent)]
    Disk(#[from] DiskError),
    #[error(transparent)]
    Damaged(#[from] DamagedBlock),
    #[error("the WAL does not contain the entries of the Raft log")]
    Mismatch,
}

/// Reads entries from the WAL for Raft, with at most one read per follower in flight.
#[derive(Debug, Default)]
pub(super) struct WalReader {
    /// The reads in flight, by the ID of their token.
    in_flight: BTreeMap<u64, (EntryRead, ExtentRead)>,
    last_token_id: u64,
    read_bytes: u64,
    failed_reads: u64,
    notices: VecDeque<Notice>,
}

impl WalReader {
    /// Returns the disk operation for Raft's next request, if there is one.
    pub(super) fn poll_disk(&mut self, raft: &mut Raft, wal: &wal::Writer) -> Option<(Token, Op)> {
        loop {
            let request = raft.poll_entry_read()?;
            let Some(read) = wal.read_entries(request.first.0..=request.last.0) else {
                self.complete(request, Err(ReadError::Mismatch), raft);
                continue;
            };
            let op = read.op();
            self.last_token_id += 1;
            self.in_flight.insert(self.last_token_id, (request, read));
            return Some((Token { owner: Owner::WalReader, id: self.last_token_id }, op));
        }
    }

    /// Handles the completion of a read, and passes its entries to Raft.
    pub(super) fn on_disk(&mut self, token: Token, outcome: Outcome, raft: &mut Raft) {
        let (request, read) = self.in_flight.remove(&token.id).expect("the token is of a read in flight");
        let entries = outcome.map_err(ReadError::from).and_then(|output| {
            let Output::Data(data) = output else { unreachable!("a read of the WAL returned no data") };
            self.read_bytes += data.len() as u64;
            let entries = read.decode(&data)?.into_iter().map(raft_entry);
            entries.collect::<Option<_>>().ok_or(ReadError::Mismatch)
        });
        self.complete(request, entries, raft);
    }

    /// Passes the result of `request` to Raft, and reports a failure unless Raft has compacted the entries
    /// in the meantime. Their segment may then have been recycled during the read.
    fn complete(&mut self, request: EntryRead, result: Result<Vec<raft::Entry>, ReadError>, raft: &mut Raft) {
        let (entries, error) = match result {
            Ok(entries) => (entries, ReadError::Mismatch),
            Err(error) => (Vec::new(), error),
        };
        if raft.entries_read(request, entries) {
            return;
        }
        self.failed_reads += 1;
        if self.notices.len() < NOTICES_MAX {
            let (follower, index, reason) = (request.follower, request.first.0, error.to_string());
            self.notices.push_back(Notice::WalReadFailed { follower, index, reason });
        }
    }

    /// Returns a number that grows with each completed read, or `None` if no read is in flight.
    pub(super) fn progress(&self) -> Option<u64> {
        (!self.in_flight.is_empty()).then_some(self.last_token_id - self.in_flight.len() as u64)
    }

    pub(super) fn stats(&self, raft: &Raft, wal: &wal::Writer) -> CatchUpStats {
        let WalReader { read_bytes, failed_reads, .. } = *self;
        CatchUpStats {
            memory_bytes: raft.memory_bytes(),
            kept_bytes: wal.kept_bytes(),
            read_bytes,
            failed_reads,
        }
    }

    pub(super) fn poll_notice(&mut self) -> Option<Notice> {
        self.notices.pop_front()
    }
}
