//! Lets lagging followers catch up from the WAL: it reads the entries that Raft has evicted from memory, and
//! decides how much of the WAL to keep for them.
//!
//! Every member keeps the last [`raft::Config::kept_entries_max`] entries before its checkpoint, because it
//! may become the leader. The leader also keeps everything that is needed by
//!
//! - a snapshot that is being sent or installed,
//! - a follower that is reachable, or
//! - a follower that was catching up recently, so that a broken connection does not cost it its progress.
//!
//! All of this is limited by a budget of disk space. The entries are also in the store, so giving them up
//! loses nothing: a follower that needs them gets a snapshot. The same happens if a read fails.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use raft::{EntryRead, LogIndex, MemberId, Raft};

use super::cluster::liveness::PeerLiveness;
use super::log::raft_entry;
use super::{Config, Notice};
use crate::disk::{DiskError, Op, Outcome, Output, Owner, Token};
use crate::wal::{self, DamagedBlock, ExtentRead};

/// The number of election timeouts for which an unreachable follower keeps its entries after it last made
/// progress in catching up.
const PROGRESS_TIMEOUTS: u32 = 30;

/// The WAL that is kept for followers may take the space that would otherwise be free divided by this.
const FREE_SPACE_DIVISOR: u64 = 2;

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
pub struct WalReader {
    /// The reads in flight, by the ID of their token.
    in_flight: BTreeMap<u64, (EntryRead, ExtentRead)>,
    last_token_id: u64,
    read_bytes: u64,
    failed_reads: u64,
    notices: VecDeque<Notice>,
}

impl WalReader {
    /// Returns the disk operation for Raft's next request, if there is one.
    pub fn poll_disk(&mut self, raft: &mut Raft, wal: &wal::Writer) -> Option<(Token, Op)> {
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
    pub fn on_disk(&mut self, token: Token, outcome: Outcome, raft: &mut Raft) {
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

    pub fn stats(&self, raft: &Raft, wal: &wal::Writer) -> CatchUpStats {
        let WalReader { read_bytes, failed_reads, .. } = *self;
        CatchUpStats {
            memory_bytes: raft.memory_bytes(),
            kept_bytes: wal.kept_bytes(),
            read_bytes,
            failed_reads,
        }
    }

    pub fn poll_notice(&mut self) -> Option<Notice> {
        self.notices.pop_front()
    }
}

/// A follower that needs entries before the checkpoint.
#[derive(Clone, Copy, Debug)]
struct LaggingFollower {
    matched: LogIndex,
    /// When the match index last advanced, if it has since the follower began to lag.
    progressed_at: Option<Instant>,
}

/// Decides how far the Raft log is compacted, and which WAL segments are kept for followers.
#[derive(Debug)]
pub struct WalRetention {
    bytes_max: u64,
    progress_timeout: Duration,
    /// The last entry that the newest durable checkpoint includes.
    checkpoint: LogIndex,
    /// The free space on the disk of the WAL in bytes, if the driver has reported it.
    free_bytes: Option<u64>,
    lagging: BTreeMap<MemberId, LaggingFollower>,
    notice: Option<Notice>,
}

impl WalRetention {
    /// Creates the state for a member whose checkpoint includes the entries up to `checkpoint`.
    pub fn new(config: &Config, checkpoint: LogIndex) -> WalRetention {
        WalRetention {
            bytes_max: config.catch_up_wal_bytes,
            progress_timeout: PROGRESS_TIMEOUTS * config.election_timeout(),
            checkpoint,
            free_bytes: None,
            lagging: BTreeMap::new(),
            notice: None,
        }
    }

    pub fn on_checkpoint(&mut self, applied: LogIndex) {
        self.checkpoint = applied;
    }

    /// Records the free space on the disk of the WAL, in bytes. `None` means that it is unknown or unlimited.
    pub fn set_free_bytes(&mut self, free_bytes: Option<u64>) {
        self.free_bytes = free_bytes;
    }

    /// Returns the lowest index after which a follower needs the log and is expected to fetch it, if that
    /// index is before the checkpoint.
    pub fn needed_by_followers(
        &mut self,
        now: Instant,
        raft: &Raft,
        liveness: &PeerLiveness,
    ) -> Option<LogIndex> {
        let earlier = std::mem::take(&mut self.lagging);
        let mut needed_by = |peer: MemberId| {
            let needed = raft.needed_after(peer).filter(|needed| *needed < self.checkpoint)?;
            let matched = raft.matched(peer)?;
            let progressed_at = earlier.get(&peer).and_then(|earlier| {
                if matched > earlier.matched { Some(now) } else { earlier.progressed_at }
            });
            self.lagging.insert(peer, LaggingFollower { matched, progressed_at });
            let is_catching_up = progressed_at.is_some_and(|at| now < at + self.progress_timeout);
            let is_expected = is_catching_up || liveness.is_responsive(now, peer);
            (is_expected && self.bytes_max > 0).then_some(needed)
        };
        raft.conf_state().members().filter_map(&mut needed_by).min()
    }

    /// Compacts the Raft log and frees WAL segments, as far as the checkpoint and the entries after each of
    /// the `needed` indexes allow. If `is_space_scarce` is true, no segment is kept for a follower.
    pub fn apply(
        &mut self,
        needed: [Option<LogIndex>; 2],
        is_space_scarce: bool,
        raft: &mut Raft,
        wal: &mut wal::Writer,
    ) {
        // Once the first entry that a snapshot's recipient needs is gone, the later ones are of no use to it.
        let needed = needed.into_iter().flatten().filter(|index| index.next() >= raft.first_index()).min();
        raft.compact_retaining(self.checkpoint, needed.unwrap_or(self.checkpoint));
        let bytes_max = if is_space_scarce { 0 } else { self.budget(wal.kept_bytes()) };
        wal.keep_after(raft.first_index().prev().0, bytes_max);
        raft.evict(LogIndex(wal.freed_index()));
        if needed.is_some_and(|index| index.next() < raft.first_index()) {
            let is_disk_short = is_space_scarce || bytes_max < self.bytes_max;
            self.notice = Some(Notice::WalBudgetExceeded { bytes_max, is_disk_short });
        }
    }

    /// Returns how many bytes of WAL may be kept for followers, given that `kept_bytes` are kept now.
    fn budget(&self, kept_bytes: u64) -> u64 {
        let available = self.free_bytes.map(|free| free.saturating_add(kept_bytes) / FREE_SPACE_DIVISOR);
        available.map_or(self.bytes_max, |available| available.min(self.bytes_max))
    }

    pub fn poll_notice(&mut self) -> Option<Notice> {
        self.notice.take()
    }
}
