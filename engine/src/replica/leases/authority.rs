//! Decides what this member must confirm before it answers a lease renewal.
//!
//! A leader cannot know from a clock that it has no successor, which may have revoked the lease. It therefore answers
//! only after a quorum has confirmed its leadership, in the same rounds as for linearizable reads.

use std::collections::VecDeque;
use std::time::Instant;

use raft::{MemberId, Raft};

use crate::lease::lessor::LeaderRound;
use crate::replica::shared::SharedState;

/// How certain this member is that it may decide on one lease renewal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Authority {
    /// This member is not the leader.
    NotLeader,
    /// This member considers itself the leader.
    UnconfirmedLeader,
    /// This member is the leader, and forms a majority with the follower that has forwarded the renewal.
    Leader,
    /// This member is the leader and the only voter, so it cannot have a successor.
    SoleVoter,
}

impl Authority {
    /// Determines the authority of this member for a renewal. `from` is the member that has forwarded it, if any.
    pub(super) fn assess(raft: &Raft, from: Option<MemberId>) -> Authority {
        if !raft.is_leader() {
            Authority::NotLeader
        } else if raft.is_sole_voter() {
            Authority::SoleVoter
        } else if from.is_some_and(|follower| raft.is_confirmed_by(follower)) {
            Authority::Leader
        } else {
            Authority::UnconfirmedLeader
        }
    }
}

/// The state of a [`LeaderRound`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Confirmation {
    /// No quorum has responded yet.
    Pending,
    /// This member was still the leader after the round began.
    Confirmed,
    /// This member no longer leads the round's term. Its renewals must be repeated with the next leader.
    Lost,
}

impl Confirmation {
    pub(super) fn of(LeaderRound { term, round }: LeaderRound, shared: &SharedState) -> Confirmation {
        if !shared.raft.is_leader() || shared.raft.term() != term {
            Confirmation::Lost
        } else if round <= shared.reads.confirmed_round() {
            Confirmation::Confirmed
        } else {
            Confirmation::Pending
        }
    }
}

/// The renewals that wait for their rounds, with their deadlines, in the order of the rounds.
#[derive(Debug)]
pub(super) struct Unconfirmed<T>(VecDeque<(LeaderRound, Instant, T)>);

impl<T> Unconfirmed<T> {
    pub(super) fn new() -> Unconfirmed<T> {
        Unconfirmed(VecDeque::new())
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn push(&mut self, round: LeaderRound, deadline: Instant, waiter: T) {
        let at = self.0.partition_point(|(other, ..)| *other <= round);
        self.0.insert(at, (round, deadline, waiter));
    }

    /// Returns the next waiter whose round is decided, or is still pending after its deadline.
    pub(super) fn poll(&mut self, now: Instant, shared: &SharedState) -> Option<(T, Confirmation)> {
        let confirmation = Confirmation::of(self.0.front()?.0, shared);
        let is_over = |(_, deadline, _): &mut _| confirmation != Confirmation::Pending || now >= *deadline;
        self.0.pop_front_if(is_over).map(|(.., waiter)| (waiter, confirmation))
    }
}
