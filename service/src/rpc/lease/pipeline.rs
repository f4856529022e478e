//! The renewals of one `LeaseKeepAlive` stream that have been started and not yet answered.
//!
//! Clients renew all their leases on one stream, and a renewal takes up to two round trips between members. The
//! renewals of a stream therefore wait at the same time, and their results can arrive in any order.
//!
//! Responses must keep the order of the requests, so a result may be *held back* behind an older renewal. A client counts
//! the TTL from the response, whereas the leader counts it from the renewal. If a held-back result has become too old,
//! the pipeline therefore hands all its requests back to be started again. Repeating a renewal is always harmless.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use engine::error::ApiError;
use engine::lease::{LeaderRound, Renewal, RenewalBlocker};
use engine::replica::message::LeaseTimes;
use engine::replica::{Confirmation, Replica};
use engine::types::LeaseId;

/// Maximum number of renewals in one pipeline. Further requests stay in the queue of their stream.
const RENEWALS_MAX: usize = 1024;

/// A pipeline grows only while its length, multiplied by the number of waits of all pipelines, is below this number.
///
/// A lone stream on a follower thus gets 256 renewals, each of a hundred busy ones gets 26, and none gets fewer than
/// one. The waits of ended streams count too, because no client is charged for their memory.
const LEN_TIMES_WAITS_MAX: usize = 1 << 16;

/// The time from the start of a renewal after which its result is discarded if it has been held back. It is half of the
/// shortest possible TTL.
const HELD_BACK_AGE_MAX: Duration = Duration::from_millis(500);

/// An estimate of the memory that one wait takes in the table of waits and in the replica, in bytes.
const WAIT_BYTES: usize = 192;

/// How a wait has ended. A success has a value if it is the leader's reply, in which `None` means that the lease does
/// not exist. Without a value, the renewal must be tried again.
pub(crate) type WaitOutcome = Result<Option<Option<LeaseTimes>>, ApiError>;

/// Instructs the caller to wait for `blocker` and then to call [`RenewalPipeline::on_wait_ended`] with `number`.
#[derive(Debug)]
pub(crate) struct RenewalWait {
    pub number: u64,
    pub lease: LeaseId,
    pub blocker: RenewalBlocker,
}

/// The next step for the oldest renewal of a pipeline.
#[derive(Debug)]
pub(super) enum PipelineStep {
    /// The renewal has left the pipeline with this TTL in seconds, which is 0 if the lease does not exist.
    Respond(LeaseId, i64),
    /// The renewal must wait.
    Wait(RenewalWait),
    /// The pipeline has been emptied, and the renewals of these leases must be started again in this order.
    Repeat(Vec<LeaseId>),
}

/// The started renewals of one stream, oldest first.
#[derive(Debug, Default)]
pub(super) struct RenewalPipeline {
    renewals: VecDeque<StartedRenewal>,
    /// The number of the oldest renewal. Renewals are numbered consecutively, and a repeated one gets a new number.
    first_number: u64,
    /// The number of renewals that are [`State::Blocked`].
    blocked_count: usize,
}

#[derive(Debug)]
struct StartedRenewal {
    lease: LeaseId,
    /// The leader has restarted the lease no earlier than this.
    started_at: Instant,
    state: State,
    /// Whether the result may have to wait for an older renewal.
    is_held_back: bool,
}

/// The state of one renewal. The numbers are TTLs in seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// The renewal waits for a [`RenewalBlocker`], such as the reply of the leader.
    Blocked,
    /// This member has renewed the lease as the leader. Rounds are confirmed in order, so only the oldest renewal of the
    /// stream needs a wait.
    Unconfirmed(i64, LeaderRound),
    /// The renewal is unconfirmed, and has that wait.
    Confirming(i64, LeaderRound),
    Renewed(i64),
    NotFound,
    /// The lease was renewed, but the client has since been told that it does not exist.
    Contradicted,
}

impl RenewalPipeline {
    pub(super) fn len(&self) -> usize {
        self.renewals.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.renewals.is_empty()
    }

    /// Returns whether another renewal may start while the pipelines of all streams have `wait_count` waits.
    pub(super) fn has_room(&self, wait_count: usize) -> bool {
        self.len() < RENEWALS_MAX && self.len() * wait_count < LEN_TIMES_WAITS_MAX
    }

    /// Returns the memory of the renewals and their waits, in bytes.
    pub(super) fn retained_bytes(&self) -> usize {
        self.renewals.capacity() * size_of::<StartedRenewal>() + self.blocked_count * WAIT_BYTES
    }

    /// Starts a renewal of `lease`, and returns its wait if it is blocked.
    pub(super) fn start(
        &mut self,
        now: Instant,
        lease: LeaseId,
        replica: &mut Replica,
    ) -> Option<RenewalWait> {
        self.renewals.push_back(StartedRenewal {
            lease,
            started_at: now,
            state: State::Blocked,
            is_held_back: false,
        });
        self.blocked_count += 1;
        self.try_renew(now, self.len() - 1, replica)
    }

    /// Ends the wait of the renewal `number`, and returns its next wait if it is blocked again.
    ///
    /// # Errors
    ///
    /// Returns the error of `outcome`, unless the renewal has been handed back in the meantime.
    pub(super) fn on_wait_ended(
        &mut self,
        now: Instant,
        number: u64,
        outcome: WaitOutcome,
        replica: &mut Replica,
    ) -> Result<Option<RenewalWait>, ApiError> {
        let Some(position) = number.checked_sub(self.first_number) else { return Ok(None) };
        let position = position as usize;
        match (self.renewals[position].state, outcome?) {
            (State::Confirming(ttl, round), _) => {
                self.renewals[position].state = State::Unconfirmed(ttl, round)
            }
            (State::Blocked, Some(Some(times))) => self.unblock(position, State::Renewed(times.granted_ttl)),
            (State::Blocked, Some(None)) => self.unblock(position, State::NotFound),
            (State::Blocked, None) => return Ok(self.try_renew(now, position, replica)),
            (state, _) => unreachable!("renewal {number} had a wait in state {state:?}"),
        }
        Ok(None)
    }

    /// Returns the next step of the oldest renewal, or `None` if there is none or it is waiting.
    pub(super) fn poll(&mut self, now: Instant, replica: &mut Replica) -> Option<PipelineStep> {
        let &StartedRenewal { lease, started_at, state, is_held_back } = self.renewals.front()?;
        let ttl = match state {
            State::Blocked | State::Confirming(..) => return None,
            State::Unconfirmed(ttl, round) => match replica.leases_mut().confirmation(round) {
                Confirmation::Confirmed => ttl,
                Confirmation::Lost => return Some(self.hand_back()),
                Confirmation::Pending => {
                    self.renewals[0].state = State::Confirming(ttl, round);
                    return Some(PipelineStep::Wait(self.wait_of(0, RenewalBlocker::Confirmation(round))));
                }
            },
            State::Renewed(ttl) => ttl,
            State::NotFound => {
                self.contradict(lease);
                0
            }
            State::Contradicted => return Some(self.hand_back()),
        };
        if ttl > 0 && is_held_back && now >= started_at + HELD_BACK_AGE_MAX {
            return Some(self.hand_back());
        }
        self.renewals.pop_front();
        self.first_number += 1;
        if self.is_empty() {
            // Most streams are idle most of the time, and should then hold no memory.
            self.renewals.shrink_to_fit();
        }
        Some(PipelineStep::Respond(lease, ttl))
    }

    /// Passes the blocked renewal at `position` to the replica, and returns its wait if it stays blocked.
    fn try_renew(&mut self, now: Instant, position: usize, replica: &mut Replica) -> Option<RenewalWait> {
        let renewal = &mut self.renewals[position];
        renewal.started_at = now;
        let state = match replica.leases_mut().renew(now, renewal.lease) {
            Renewal::Blocked(blocker) => return Some(self.wait_of(position, blocker)),
            Renewal::Unconfirmed(ttl, round) => State::Unconfirmed(ttl, round),
            Renewal::Renewed(ttl) => State::Renewed(ttl),
            Renewal::NotFound => State::NotFound,
        };
        self.unblock(position, state);
        None
    }

    fn unblock(&mut self, position: usize, state: State) {
        self.blocked_count -= 1;
        // Older renewals that wait only for their rounds cannot delay one that waits for a round itself.
        let is_in_order = matches!(state, State::Unconfirmed(..)) && self.blocked_count == 0;
        let renewal = &mut self.renewals[position];
        renewal.state = state;
        renewal.is_held_back = position > 0 && !is_in_order;
    }

    fn wait_of(&self, position: usize, blocker: RenewalBlocker) -> RenewalWait {
        RenewalWait {
            number: self.first_number + position as u64,
            lease: self.renewals[position].lease,
            blocker,
        }
    }

    /// Discards the results that say that `lease` exists, because they may be older than its revocation.
    fn contradict(&mut self, lease: LeaseId) {
        for renewal in &mut self.renewals {
            if renewal.lease == lease && matches!(renewal.state, State::Renewed(_) | State::Unconfirmed(..)) {
                renewal.state = State::Contradicted;
            }
        }
    }

    /// Removes all renewals. If only the oldest were repeated, it would hold back all the others in turn.
    fn hand_back(&mut self) -> PipelineStep {
        self.first_number += self.len() as u64;
        self.blocked_count = 0;
        PipelineStep::Repeat(self.renewals.drain(..).map(|renewal| renewal.lease).collect())
    }
}
