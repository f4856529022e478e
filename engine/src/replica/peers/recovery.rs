//! Tells the operator about lost data and rejected terms.
//!
//! Raft decides when a member is recovering from data loss. This component observes those decisions, on the
//! member itself and on its leader, and turns them into a limited number of [`Notice`]s for the driver to log.

use std::collections::{BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use raft::{MemberId, Raft};

use crate::replica::Notice;

/// Minimum time between two notices about a condition that persists.
const REPEAT_INTERVAL: Duration = Duration::from_secs(10);

/// Maximum number of notices that wait for the driver. Further ones are dropped.
const NOTICES_MAX: usize = 64;

/// The error returned when the only voter of a cluster has lost data, which no other member can replace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "this member has lost data that it had acknowledged, and its data directory names no other voter to \
     recover it from. If the cluster has other members, run `etcdctl member remove` for this one and add it \
     again with an empty data directory. Otherwise restore it as `kontiki help recover` describes"
)]
pub struct NoOtherVoter;

/// The recoveries in progress, and the notices that the driver has not taken yet.
#[derive(Debug, Default)]
pub(crate) struct RecoveryMonitor {
    /// While this member is recovering, the time at which that began or was last reported.
    reported_at: Option<Instant>,
    /// Whether the loss was an unknown one at the last tick.
    had_unknown_loss: bool,
    recovering_followers: BTreeSet<MemberId>,
    term_rejected_at: Option<Instant>,
    rejected_term_count: u64,
    notices: VecDeque<Notice>,
}

impl RecoveryMonitor {
    /// Observes this member's own state. The replica calls this on every tick.
    pub(crate) fn on_tick(&mut self, now: Instant, raft: &Raft) {
        self.recovering_followers.retain(|follower| raft.matched(*follower).is_some());
        let had_unknown_loss = std::mem::replace(&mut self.had_unknown_loss, raft.has_unknown_loss());
        let notice = match (self.reported_at, raft.is_recovering()) {
            _ if raft.has_unknown_loss() && !had_unknown_loss => Some(Notice::DataLost),
            // A loss of known extent was reported when the WAL was opened.
            (None, true) => None,
            (Some(at), true) if now >= at + REPEAT_INTERVAL => Some(still_recovering(raft)),
            (Some(_), false) => Some(Notice::Recovered),
            _ => return,
        };
        self.reported_at = raft.is_recovering().then_some(now);
        notice.into_iter().for_each(|notice| self.push(notice));
    }

    /// Records on the leader whether `follower` is recovering, after a message from it.
    pub(crate) fn on_follower(&mut self, follower: MemberId, is_recovering: bool) {
        if is_recovering && self.recovering_followers.insert(follower) {
            self.push(Notice::FollowerLostData(follower));
        } else if !is_recovering && self.recovering_followers.remove(&follower) {
            self.push(Notice::FollowerRecovered(follower));
        }
    }

    pub(crate) fn on_term_rejected(&mut self, now: Instant, from: MemberId, term: u64) {
        self.rejected_term_count += 1;
        if self.term_rejected_at.is_none_or(|at| now >= at + REPEAT_INTERVAL) {
            self.term_rejected_at = Some(now);
            self.push(Notice::TermRejected { from, term });
        }
    }

    pub(crate) fn recovering_follower_count(&self) -> usize {
        self.recovering_followers.len()
    }

    pub(crate) fn rejected_term_count(&self) -> u64 {
        self.rejected_term_count
    }

    pub(crate) fn poll_notice(&mut self) -> Option<Notice> {
        self.notices.pop_front()
    }

    fn push(&mut self, notice: Notice) {
        if self.notices.len() < NOTICES_MAX {
            self.notices.push_back(notice);
        }
    }
}

fn still_recovering(raft: &Raft) -> Notice {
    let awaited_voters = raft.awaited_voters().to_vec();
    // A leader stays in office as long as a majority responds, even if that majority includes this member.
    let voter_count = raft.conf_state().voters.len();
    let is_enough = awaited_voters.is_empty() || 2 * (awaited_voters.len() + 1) < voter_count;
    Notice::StillRecovering { awaited_voters, has_quorum: raft.has_active_leader() && is_enough }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::tests::fixtures::{Clock, follower};

    fn take_notices(monitor: &mut RecoveryMonitor) -> Vec<Notice> {
        std::iter::from_fn(|| monitor.poll_notice()).collect()
    }

    #[test]
    fn awaited_voters_are_reported_every_ten_seconds() {
        let (clock, mut raft, mut monitor) = (Clock::new(), follower(), RecoveryMonitor::default());
        raft.report_data_loss();
        for millis in [0, 9_999, 10_000, 19_999] {
            monitor.on_tick(clock.at(millis), &raft);
        }
        monitor.on_tick(clock.at(20_000), &follower());
        let waiting =
            Notice::StillRecovering { awaited_voters: vec![MemberId(2), MemberId(3)], has_quorum: false };
        assert_eq!(take_notices(&mut monitor), [Notice::DataLost, waiting, Notice::Recovered]);
    }

    #[test]
    fn repeated_observations_produce_one_notice() {
        let (clock, mut monitor) = (Clock::new(), RecoveryMonitor::default());
        for is_recovering in [false, true, true, false, false] {
            monitor.on_follower(MemberId(2), is_recovering);
            monitor.on_term_rejected(clock.at(0), MemberId(3), 9);
        }
        let rejected = Notice::TermRejected { from: MemberId(3), term: 9 };
        let expected =
            [rejected, Notice::FollowerLostData(MemberId(2)), Notice::FollowerRecovered(MemberId(2))];
        assert_eq!(take_notices(&mut monitor), expected);
        assert_eq!(monitor.rejected_term_count(), 5);
    }
}
