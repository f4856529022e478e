//! Leader transfers (Raft thesis, section 3.10): the `MoveLeader` calls that wait for one, and the choice of
//! a transferee when the leader shuts down or its disk stalls.
//!
//! Citations refer to Ongaro's Raft thesis, "Consensus: Bridging Theory and Practice" (2014).

use std::time::Instant;

use raft::{MemberId, Raft, TransferError};

use super::liveness::PeerLiveness;
use crate::error::ApiError;
use crate::replica::event::EventQueue;
use crate::replica::{Caller, Event};

/// Maximum number of calls that may wait for a transfer at the same time.
const PENDING_MAX: usize = 64;

/// The calls that wait for a particular member to become the leader.
#[derive(Debug, Default)]
pub struct LeaderTransfers {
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
    pub fn begin(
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
    pub fn poll(&mut self, now: Instant, raft: &Raft, events: &mut EventQueue) {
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

/// Returns the other voter that has been active for longest and is not in `excluded`.
pub fn choose_transferee(
    now: Instant,
    raft: &Raft,
    liveness: &PeerLiveness,
    excluded: &[u64],
) -> Option<MemberId> {
    let voters = raft.conf_state().voters.iter().map(|voter| voter.0);
    liveness.longest_active(now, voters.filter(|voter| !excluded.contains(voter))).map(MemberId)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::tests::fixtures::{Clock, active_peers, client, follower, leader, take_outcomes};

    #[test]
    fn transfer_needs_a_leader_and_a_voter_and_fails_at_its_deadline() {
        let (clock, mut raft, mut events) = (Clock::new(), leader(), EventQueue::new());
        let mut transfers = LeaderTransfers::default();
        let mut begin = |to, raft: &mut Raft| transfers.begin(client(1), MemberId(to), clock.at(100), raft);
        assert_eq!(begin(2, &mut follower()), Err(ApiError::NotLeader));
        assert_eq!(begin(9, &mut raft), Err(ApiError::BadLeaderTransferee));
        assert_eq!(begin(2, &mut raft), Ok(()));
        transfers.poll(clock.at(99), &raft, &mut events);
        assert!(events.is_empty());
        transfers.poll(clock.at(100), &raft, &mut events);
        assert_eq!(take_outcomes(&mut events), [(client(1), Err(ApiError::TimeoutLeaderTransfer))]);
    }

    #[test]
    fn transferee_is_the_longest_active_voter_that_is_not_excluded() {
        let (clock, raft) = (Clock::new(), leader());
        let mut liveness = active_peers(clock.at(0), &[3]);
        liveness.on_message(clock.at(500), 2);
        assert_eq!(choose_transferee(clock.at(600), &raft, &liveness, &[]), Some(MemberId(3)));
        assert_eq!(choose_transferee(clock.at(600), &raft, &liveness, &[3]), Some(MemberId(2)));
        assert_eq!(choose_transferee(clock.at(2000), &raft, &liveness, &[]), None);
    }
}
