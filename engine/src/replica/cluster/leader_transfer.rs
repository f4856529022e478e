//! Leadership goes to another member: because a client wants it to, or because this one ends.

use std::time::Instant;

use raft::{MemberId, TransferError};

use crate::error::ApiError;
use crate::replica::{CallId, Event, Replica};

/// Clients that may wait for another leader at a time.
const WAITING_MAX: usize = 64;

/// Who waits for a member to lead.
#[derive(Debug, Default)]
pub struct Handover {
    waiting: Vec<Waiting>,
}

#[derive(Debug)]
struct Waiting {
    call: CallId,
    to: MemberId,
    deadline: Instant,
}

impl Replica {
    /// Hands leadership to the member `to`. The call hears by [`Event::Go`] when that one leads, or by [`Event::Refused`]
    /// when it does not take over. Meanwhile writes wait, for an election timeout at most.
    ///
    /// Errors: nothing happens.
    pub fn move_leader(&mut self, now: Instant, call: CallId, to: u64) -> Result<(), ApiError> {
        if self.handover.waiting.len() >= WAITING_MAX {
            return Err(ApiError::TooManyRequests);
        }
        let to = MemberId(to);
        self.raft.transfer(to).map_err(|error| match error {
            TransferError::NotLeader { .. } => ApiError::NotLeader,
            TransferError::NotAVoter => ApiError::BadLeaderTransferee,
        })?;
        let deadline = now + self.config.request_timeout;
        self.handover.waiting.push(Waiting { call, to, deadline });
        Ok(())
    }

    /// This member is about to end: if it leads, the voter that it has heard for longest takes over, as in etcd. Gives that
    /// one's id; the driver lets it happen before it calls [`Replica::stop`].
    pub fn hand_over(&mut self, now: Instant) -> Option<u64> {
        self.hand_over_to(now, |_| true)
    }

    /// The same to one of those `who` may lead.
    pub(crate) fn hand_over_to(&mut self, now: Instant, who: impl Fn(u64) -> bool) -> Option<u64> {
        let own = self.config.member;
        let voters = self.raft.conf_state().voters.iter().map(|voter| voter.0);
        let voters = voters.filter(|voter| *voter != own && who(*voter));
        let to = self.changes.heard_longest(now, voters, self.pause_max())?;
        self.raft.transfer(MemberId(to)).ok().map(|()| to)
    }

    /// Tells those whose member leads, and those whose member will not.
    pub(crate) fn settle_handovers(&mut self, now: Instant) {
        let leader = self.raft.leader();
        // Writes wait as long as the transfer is under way.
        let is_decided = self.raft.takes_proposals();
        let events = &mut self.events;
        self.handover.waiting.retain(|&Waiting { call, to, deadline }| {
            let event = match leader {
                Some(leader) if leader == to => Event::Go { call },
                _ if is_decided || deadline <= now => {
                    Event::Refused { call, error: ApiError::TimeoutLeaderTransfer }
                }
                _ => return true,
            };
            events.push_back(event);
            false
        });
    }
}
