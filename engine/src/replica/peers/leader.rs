//! Detects leader changes, and keeps the leader statistics that etcd's errors and metrics need.

use std::time::{Duration, Instant};

use raft::{MemberId, Raft, Term};

use crate::error::ApiError;
use crate::replica::Config;

/// The most recently observed leader.
#[derive(Debug)]
pub(super) struct LeaderTracker {
    local_id: MemberId,
    election_timeout: Duration,
    term: Term,
    leader: Option<MemberId>,
    /// When a new leader was last observed.
    elected_at: Option<Instant>,
    late_heartbeat_count: u64,
}

impl LeaderTracker {
    pub(super) fn new(config: &Config) -> LeaderTracker {
        LeaderTracker {
            local_id: config.member,
            election_timeout: config.election_timeout(),
            term: Term(0),
            leader: None,
            elected_at: None,
            late_heartbeat_count: 0,
        }
    }

    /// Records Raft's current term and leader. Returns whether either differs from the previous observation.
    /// A follower can miss an election, so the same leader in a later term counts as a new one.
    pub(super) fn observe(&mut self, now: Instant, term: Term, leader: Option<MemberId>) -> bool {
        let has_changed = (self.term, self.leader) != (term, leader);
        self.term = term;
        self.leader = leader;
        if has_changed && leader.is_some() {
            self.elected_at = Some(now);
        }
        has_changed
    }

    /// Returns the error for a proposed request that was admitted at `admitted_at` and has timed out.
    ///
    /// As in etcd's `parseProposeCtxErr`, the previous leader is assumed to have been failing during the two
    /// election timeouts before the current one was elected.
    pub(super) fn timeout_error(&self, admitted_at: Instant) -> ApiError {
        match self.elected_at {
            Some(elected_at)
                if admitted_at < elected_at && admitted_at + 2 * self.election_timeout > elected_at =>
            {
                ApiError::TimeoutLeaderFailed
            }
            _ => ApiError::Timeout,
        }
    }

    /// Records that two or more ticks were due at once. On a leader, this counts as one late heartbeat per
    /// peer.
    pub(super) fn on_late_tick(&mut self, raft: &Raft) {
        if raft.is_leader() {
            let peers = raft.conf_state().members().filter(|member| *member != self.local_id);
            self.late_heartbeat_count += peers.count() as u64;
        }
    }

    pub(super) fn late_heartbeat_count(&self) -> u64 {
        self.late_heartbeat_count
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::tests::fixtures::{Clock, config};

    #[test]
    fn only_requests_from_shortly_before_an_election_blame_the_previous_leader() {
        let (clock, mut tracker) = (Clock::new(), LeaderTracker::new(&config()));
        assert!(tracker.observe(clock.at(1000), Term(2), Some(MemberId(2))));
        assert!(tracker.observe(clock.at(5000), Term(3), Some(MemberId(2))));
        assert!(!tracker.observe(clock.at(6000), Term(3), Some(MemberId(2))));
        assert!(tracker.observe(clock.at(7000), Term(3), None));
        let errors = [3000, 3001, 5000].map(|millis| tracker.timeout_error(clock.at(millis)));
        assert_eq!(errors, [ApiError::Timeout, ApiError::TimeoutLeaderFailed, ApiError::Timeout]);
    }
}
