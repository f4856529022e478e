//! Leader transfers (Raft thesis, section 3.10): the `MoveLeader` calls that wait for one, and the transfers
//! that precede a shutdown.

use std::time::{Duration, Instant};

use raft::{MemberId, Raft, TransferError};

use crate::error::ApiError;
use crate::replica::event::EventQueue;
use crate::replica::peers::liveness::PeerLiveness;
use crate::replica::{Caller, Event};

/// Maximum number of calls that may wait for a transfer at the same time.
const PENDING_MAX: usize = 64;

/// The calls that wait for a particular member to become the leader.
#[derive(Debug, Default)]
pub(super) struct LeaderTransfers {
    pending: Vec<PendingTransfer>,
}

#[derive(Debug)]
struct PendingTransfer {
    call: Caller,
    to: MemberId,
    deadline: Instant,
}

impl LeaderTransfers {
    /// Starts a transfer to the member `to`. [`LeaderTransfers::poll`] later reports the outcome to `call`.
    pub(super) fn begin(
        &mut self,
        call: Caller,
        to: MemberId,
        deadline: Instant,
        raft: &mut Raft,
    ) -> Result<(), ApiError> {
        if self.pending.len() >= PENDING_MAX {
            return Err(ApiError::TooManyRequests);
        }
        if raft.is_follower_recovering(to) {
            return Err(ApiError::BadLeaderTransferee);
        }
        raft.transfer(to).map_err(|error| match error {
            TransferError::NotLeader { .. } => ApiError::NotLeader,
            TransferError::NotAVoter => ApiError::BadLeaderTransferee,
        })?;
        self.pending.push(PendingTransfer { call, to, deadline });
        Ok(())
    }

    /// Resumes the calls whose transferee is now the leader, and fails those whose transfer has ended
    /// otherwise or timed out.
    pub(super) fn poll(&mut self, now: Instant, raft: &Raft, events: &mut EventQueue) {
        assert!(self.pending.len() <= PENDING_MAX, "{} transfers are pending", self.pending.len());
        // Raft accepts no proposals during a transfer or an election.
        let has_ended = raft.accepts_proposals();
        self.pending.retain(|&PendingTransfer { call, to, deadline }| {
            if raft.leader() == Some(to) {
                events.push_back(Event::Resume { call });
            } else if has_ended || deadline <= now {
                events.push_back(Event::Failed { call, error: ApiError::TimeoutLeaderTransfer });
            } else {
                return true;
            }
            false
        });
    }
}

/// The transfers of a member that is shutting down. It tries each suitable voter once.
#[derive(Debug, Default)]
pub(super) struct ShutdownTransfer {
    tried: Vec<MemberId>,
    /// The current transferee, and the time at which it is given up.
    attempt: Option<(MemberId, Instant)>,
}

impl ShutdownTransfer {
    /// Starts a transfer to the next voter unless the current one can still succeed, and returns the current
    /// transferee. Returns `None` if this member is not the leader or no voter is left to try.
    ///
    /// Each transferee gets `timeout`. A transfer normally takes two round trips and a sync, and moving on
    /// much sooner would let two transferees split the vote.
    pub(super) fn poll(
        &mut self,
        now: Instant,
        timeout: Duration,
        raft: &mut Raft,
        liveness: &PeerLiveness,
    ) -> Option<MemberId> {
        // A leader accepts proposals again when Raft has abandoned the transfer.
        let is_transferring = raft.is_leader() && !raft.accepts_proposals();
        self.attempt.take_if(|(to, deadline)| {
            !is_transferring || now >= *deadline || liveness.reachable_since(now, *to).is_none()
        });
        if self.attempt.is_none() {
            let to = liveness.choose_transferee(now, raft, &self.tried)?;
            raft.transfer(to).ok()?;
            assert!(!self.tried.contains(&to), "member {to:x} is among those tried, {:?}", self.tried);
            self.tried.push(to);
            self.attempt = Some((to, now + timeout));
        }
        self.attempt.map(|(to, _)| to)
    }

    /// Gives up the transfer to `peer`, which has reported that it will not take over.
    pub(super) fn on_declined(&mut self, peer: MemberId) {
        self.attempt.take_if(|(to, _)| *to == peer);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::tests::fixtures::{Clock, active_peers, client, follower, leader, take_outcomes};

    #[test]
    fn transfer_needs_a_leader_and_a_voter_and_fails_at_its_deadline() {
        let (clock, mut raft, mut events) = (Clock::new(), leader(), EventQueue::new());
        let mut transfers = LeaderTransfers::default();
        let mut begin = |to, raft: &mut Raft| transfers.begin(client(1), to, clock.at(100), raft);
        assert_eq!(begin(MemberId(2), &mut follower()), Err(ApiError::NotLeader));
        assert_eq!(begin(MemberId(9), &mut raft), Err(ApiError::BadLeaderTransferee));
        assert_eq!(begin(MemberId(2), &mut raft), Ok(()));
        transfers.poll(clock.at(99), &raft, &mut events);
        assert!(events.is_empty());
        transfers.poll(clock.at(100), &raft, &mut events);
        assert_eq!(take_outcomes(&mut events), [(client(1), Err(ApiError::TimeoutLeaderTransfer))]);
    }

    #[test]
    fn stopping_leader_tries_the_next_voter_after_each_kind_of_failure() {
        let timeout = Duration::from_millis(500);
        for failure in ["timeout", "disconnect", "decline"] {
            let (clock, mut raft, mut shutdown) = (Clock::new(), leader(), ShutdownTransfer::default());
            let mut liveness = active_peers(clock.at(0), &[MemberId(2), MemberId(3)]);
            for ms in [0, 100] {
                assert_eq!(shutdown.poll(clock.at(ms), timeout, &mut raft, &liveness), Some(MemberId(2)));
            }
            let mut now = clock.at(100);
            match failure {
                "timeout" => now = clock.at(500),
                "disconnect" => liveness.on_disconnected(MemberId(2)),
                _ => shutdown.on_declined(MemberId(2)),
            }
            assert_eq!(shutdown.poll(now, timeout, &mut raft, &liveness), Some(MemberId(3)), "{failure}");
            assert_eq!(raft.status().transferring_to, Some(MemberId(3)));
            shutdown.on_declined(MemberId(3));
            assert_eq!(shutdown.poll(now, timeout, &mut raft, &liveness), None, "every voter has been tried");
        }
    }
}
