//! Decides how far the Raft log is compacted, and how much of the WAL is kept for lagging followers.
//!
//! Every member keeps the last [`raft::Config::kept_entries_max`] entries before its checkpoint, because it
//! may become the leader. Their segments stay even if a restart has not read them back into the Raft log, because a
//! repair may need them. The leader also keeps everything that is needed by
//!
//! - a snapshot that is being sent or installed,
//! - a follower that is reachable, or
//! - a follower that was catching up recently, so that a broken connection does not cost it its progress.
//!
//! All of this is limited by a budget of disk space. The entries are also in the store, so giving them up
//! loses nothing: a follower that needs them gets a snapshot.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use raft::{LogIndex, MemberId, Raft};
use storage::wal;

use crate::replica::peers::liveness::PeerLiveness;
use crate::replica::{Config, Notice};

/// The number of election timeouts for which an unreachable follower keeps its entries after it last made
/// progress in catching up.
const PROGRESS_TIMEOUTS: u32 = 30;

/// The WAL that is kept for followers may take the space that would otherwise be free divided by this.
const FREE_SPACE_DIVISOR: u64 = 2;

/// A follower that needs entries before the checkpoint.
#[derive(Clone, Copy, Debug)]
struct LaggingFollower {
    matched: LogIndex,
    /// When the match index last advanced, if it has since the follower began to lag.
    progressed_at: Option<Instant>,
}

/// Decides how far the Raft log is compacted, and which WAL segments are kept for followers.
#[derive(Debug)]
pub(super) struct WalRetention {
    bytes_max: u64,
    kept_entries_max: u64,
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
    pub(super) fn new(config: &Config, checkpoint: LogIndex) -> WalRetention {
        WalRetention {
            bytes_max: config.catch_up_wal_bytes,
            kept_entries_max: config.raft.kept_entries_max,
            progress_timeout: PROGRESS_TIMEOUTS * config.election_timeout(),
            checkpoint,
            free_bytes: None,
            lagging: BTreeMap::new(),
            notice: None,
        }
    }

    pub(super) fn on_checkpoint(&mut self, applied: LogIndex) {
        self.checkpoint = applied;
    }

    /// Records the free space on the disk of the WAL, in bytes. `None` means that it is unknown or unlimited.
    pub(super) fn set_free_bytes(&mut self, free_bytes: Option<u64>) {
        self.free_bytes = free_bytes;
    }

    /// Returns the lowest index after which a follower needs the log and is expected to fetch it, together with
    /// that follower, if the index is before the checkpoint.
    pub(super) fn needed_by_followers(
        &mut self,
        now: Instant,
        raft: &Raft,
        liveness: &PeerLiveness,
    ) -> Option<(LogIndex, MemberId)> {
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
            (is_expected && self.bytes_max > 0).then_some((needed, peer))
        };
        raft.conf_state().members().filter_map(&mut needed_by).min()
    }

    /// Compacts the Raft log and frees WAL segments, as far as the checkpoint and the entries after each of
    /// the `needed` indexes allow. If `is_space_scarce` is true, no segment is kept for a follower.
    pub(super) fn apply(
        &mut self,
        needed: [Option<(LogIndex, MemberId)>; 2],
        is_space_scarce: bool,
        raft: &mut Raft,
        wal: &mut wal::Writer,
    ) {
        // Once the first entry that a snapshot's recipient needs is gone, the later ones are of no use to it.
        let needed =
            needed.into_iter().flatten().filter(|(index, _)| index.next() >= raft.first_index()).min();
        raft.compact_retaining(self.checkpoint, needed.map_or(self.checkpoint, |(index, _)| index));
        let bytes_max = if is_space_scarce { 0 } else { self.budget(wal.kept_bytes()) };
        let kept_entries = if raft.conf_state().members().count() > 1 { self.kept_entries_max } else { 0 };
        let kept_after = raft.first_index().prev().0.min(self.checkpoint.0.saturating_sub(kept_entries));
        wal.keep_after(kept_after, bytes_max);
        raft.evict(LogIndex(wal.freed_index()));
        if let Some((_, follower)) = needed.filter(|(index, _)| index.next() < raft.first_index()) {
            let is_disk_short = is_space_scarce || bytes_max < self.bytes_max;
            self.notice = Some(Notice::WalBudgetExceeded { follower, bytes_max, is_disk_short });
        }
    }

    /// Returns how many bytes of WAL may be kept for followers, given that `kept_bytes` are kept now.
    fn budget(&self, kept_bytes: u64) -> u64 {
        let available = self.free_bytes.map(|free| free.saturating_add(kept_bytes) / FREE_SPACE_DIVISOR);
        available.map_or(self.bytes_max, |available| available.min(self.bytes_max))
    }

    pub(super) fn poll_notice(&mut self) -> Option<Notice> {
        self.notice.take()
    }
}
