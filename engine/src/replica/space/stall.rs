//! Decides when a leader should transfer leadership because of its own disk.
//!
//! A leader with a stalled disk can still commit through its followers, and linearizable reads need no disk,
//! so at first it stays leader. As a follower it would be worse off: it would not learn of commits that it
//! has not acknowledged, and its clients would wait. It transfers leadership when one of these conditions has
//! lasted for an election timeout:
//!
//! - The WAL has not caught up with a committed entry, and the pending entries have reached half of
//!   `uncommitted_bytes_max`.
//! - The disk is full, which does not resolve itself.
//! - The unwritten history has been at three quarters of its limit or more, without shrinking, for three
//!   election timeouts. This is checked separately because the WAL may be on another disk.
//!
//! The voters are tried one after another, because a member whose disk is full declines. If every disk is
//! full, the leader raises the NOSPACE alarm and stays leader.

use std::time::{Duration, Instant};

use raft::{LogIndex, MemberId, Raft};

use crate::replica::Config;
use crate::replica::peers::liveness::PeerLiveness;

/// Number of election timeouts after which history writes that make no progress count as stalled. With a
/// shorter time the disk might merely be slow, and the peers' disks are probably no faster.
const HISTORY_STALL_ELECTION_TIMEOUTS: u32 = 3;

/// The state of the local disk, as input to [`DiskStallMonitor::poll`].
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LocalDisk {
    /// Since when the WAL, the history or a checkpoint has been waiting for disk space.
    pub full_since: Option<Instant>,
    /// Whether this member's NOSPACE alarm is active.
    pub has_no_space_alarm: bool,
    pub unwritten_history_bytes: usize,
}

/// Watches the disk of a leader, and picks a transferee when the disk holds up the cluster.
#[derive(Debug)]
pub(super) struct DiskStallMonitor {
    election_timeout: Duration,
    uncommitted_bytes_max: u64,
    history_unwritten_max: usize,
    /// This is `None` while the member is not the leader.
    tenure: Option<Tenure>,
}

/// The observations made since this member became the leader.
#[derive(Debug)]
struct Tenure {
    since: Instant,
    /// A committed index that is not yet durable locally, and when it was first observed.
    wal_lag: Option<(Instant, LogIndex)>,
    /// Since when the unwritten history has been near its limit without shrinking.
    history_stuck_since: Option<Instant>,
    /// The unwritten history, in bytes, when it was last observed near its limit.
    unwritten_bytes: usize,
    /// The voters that have been tried in the current round of transfers.
    tried: Vec<MemberId>,
    /// The time from which the wait for the next transfer is measured.
    wait_from: Instant,
}

impl DiskStallMonitor {
    pub(super) fn new(config: &Config) -> DiskStallMonitor {
        DiskStallMonitor {
            election_timeout: config.election_timeout(),
            uncommitted_bytes_max: config.raft.uncommitted_bytes_max,
            history_unwritten_max: config.history_unwritten_max,
            tenure: None,
        }
    }

    /// Returns since when this member has been the leader, as of the last poll.
    pub(super) fn leader_since(&self) -> Option<Instant> {
        self.tenure.as_ref().map(|tenure| tenure.since)
    }

    /// Checks the disk on a timer tick. Returns the voter to which leadership should now be transferred, if
    /// any.
    pub(super) fn poll(
        &mut self,
        now: Instant,
        raft: &Raft,
        disk: &LocalDisk,
        liveness: &PeerLiveness,
    ) -> Option<MemberId> {
        if !raft.is_leader() {
            self.tenure = None;
            return None;
        }
        let tenure = self.tenure.get_or_insert_with(|| Tenure {
            since: now,
            wal_lag: None,
            history_stuck_since: None,
            unwritten_bytes: 0,
            tried: Vec::new(),
            wait_from: now,
        });

        let (durable, committed) = (raft.durable_index(), raft.commit_index());
        let earlier_lag = tenure.wal_lag.filter(|(_, index)| durable < *index);
        tenure.wal_lag = (durable < committed).then(|| earlier_lag.unwrap_or((now, committed)));
        let is_half_full = 2 * raft.pending_bytes() >= self.uncommitted_bytes_max;
        let wal_stalled_at = tenure.wal_lag.map(|(since, _)| since).filter(|_| is_half_full);

        // The WAL may still have preallocated space when the store has none, so a full disk is a separate
        // condition.
        let full_at = disk.full_since.filter(|_| !disk.has_no_space_alarm);

        let unwritten = disk.unwritten_history_bytes;
        let is_stuck = 4 * unwritten >= 3 * self.history_unwritten_max
            && unwritten >= std::mem::replace(&mut tenure.unwritten_bytes, unwritten)
            && !disk.has_no_space_alarm;
        tenure.history_stuck_since = is_stuck.then(|| tenure.history_stuck_since.unwrap_or(now));
        let history_stalled_at = tenure
            .history_stuck_since
            .map(|since| since + HISTORY_STALL_ELECTION_TIMEOUTS * self.election_timeout);

        let stalled_at = [wal_stalled_at, full_at, history_stalled_at].into_iter().flatten().min()?;
        if now < tenure.wait_from.max(stalled_at) + self.election_timeout {
            return None;
        }
        let transferee = liveness.choose_transferee(now, raft, &tenure.tried);
        if let Some(transferee) = transferee {
            assert!(
                !tenure.tried.contains(&transferee),
                "member {transferee:x} is among those tried, {:?}",
                tenure.tried
            );
            tenure.tried.push(transferee);
            tenure.wait_from = now;
        } else if !tenure.tried.is_empty() {
            // Every voter has been tried. Writes wait during a transfer, so pause before the next round.
            tenure.tried.clear();
            tenure.wait_from = now + transfer_round_time(raft, self.election_timeout);
        }
        transferee
    }
}

/// Returns how long a leader needs to try a transfer to each of the other voters.
pub(super) fn transfer_round_time(raft: &Raft, election_timeout: Duration) -> Duration {
    election_timeout * raft.conf_state().voters.len() as u32
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::tests::fixtures::{Clock, active_peers, config, follower, leader};

    /// Polls once per second for ten seconds with both peers active. Returns the second and the transferee of
    /// each transfer.
    fn transfers(clock: &Clock, raft: &Raft, disk: LocalDisk) -> Vec<(u64, u64)> {
        let mut monitor = DiskStallMonitor::new(&config());
        let poll = |second| {
            let now = clock.at(second * 1000);
            monitor
                .poll(now, raft, &disk, &active_peers(now, &[MemberId(2), MemberId(3)]))
                .map(|to| (second, to.0))
        };
        (0..10).filter_map(poll).collect()
    }

    #[test]
    fn leader_with_a_full_disk_tries_each_voter_and_then_pauses() {
        let clock = Clock::new();
        let full = LocalDisk { full_since: Some(clock.at(0)), ..LocalDisk::default() };
        assert_eq!(transfers(&clock, &leader(), full), [(1, 2), (2, 3), (7, 2), (8, 3)]);
        assert!(transfers(&clock, &leader(), LocalDisk { has_no_space_alarm: true, ..full }).is_empty());
        assert!(transfers(&clock, &follower(), full).is_empty());
    }

    #[test]
    fn stuck_history_causes_a_transfer_after_four_election_timeouts() {
        let clock = Clock::new();
        let stuck =
            LocalDisk { unwritten_history_bytes: config().history_unwritten_max, ..LocalDisk::default() };
        assert_eq!(transfers(&clock, &leader(), stuck), [(4, 2), (5, 3)]);
        assert!(transfers(&clock, &leader(), LocalDisk::default()).is_empty());
    }
}
