//! Tracks when leases expire. Only the leader has this information, and it is never written to disk.
//!
//! Every member has a [`Lessor`] that knows all leases. As in etcd, the lessor is *primary* while its member
//! is the leader and has applied all entries of earlier terms. Only a primary renews and expires leases.
//!
//! ```text
//!   granted ──► alive ──► expired ──► revocation proposed ──► revoked
//!                ▲ │         ▲                 │
//!                └─┘         └─────────────────┘ not revoked in time: retry
//!              renewed
//! ```
//!
//! Each lease has one entry in `check_queue`, ordered by the time at which it is next examined. A renewal
//! changes the expiry time but leaves that entry alone. If the lease has not expired when its entry comes up,
//! it is requeued. A renewal therefore costs one map lookup, regardless of the number of leases.
//!
//! An expired lease cannot be renewed. The renewal waits until the lease has been revoked.
//!
//! As in etcd, a check runs every 500 ms. Unlike there, no fixed rate limits it: it takes as many turns of the
//! scheduler as it needs, and pauses only while [`REVOKES_MAX`] revocations are in flight.
//!
//! Public methods take the driver's time. Private methods, and the times of expiries, checks and checkpoints, use that
//! of the [`LeaseClock`], which leaves out pauses.

mod checkpoint;
mod clock;
mod promotion;

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::time::{Duration, Instant};

use raft::{ReadRound, Term};
use storage::sched::Budget;
use storage::seeded;

pub use checkpoint::LEASE_CHECKPOINT_INTERVAL;
pub(crate) use clock::LeaseClock;

use super::record::Lease;
use crate::caller::Caller;
use crate::request::LeaseCheckpoint;
use crate::types::LeaseId;
use checkpoint::LeaseCheckpoints;
use promotion::Promotion;

/// The time between two checks for expired leases.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Maximum number of revocations that have been proposed but have not completed. A client's write can wait for all of
/// them.
pub(crate) const REVOKES_MAX: usize = 128;

/// The steps of the budget for examining a lease.
const EXAMINATION_STEPS: u32 = 4;

/// The steps of the budget for proposing, replicating and applying the revocation of a lease that has one key.
const REVOCATION_STEPS: u32 = 96;

/// The granted and remaining TTL of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseTimes {
    /// The TTL with which the lease was granted, in seconds.
    pub granted_ttl: i64,
    /// The remaining TTL in seconds. It is zero or negative for a lease that has expired and is not revoked
    /// yet.
    pub remaining_ttl: i64,
}

/// The result of an attempt to renew a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Renewal {
    /// The lease was renewed. The value is its TTL in seconds.
    Renewed(i64),
    /// The lease was renewed for this TTL in seconds, but the client may be told so only when the round is confirmed.
    /// A newer leader may have revoked the lease.
    Unconfirmed(i64, LeaderRound),
    /// The lease does not exist.
    NotFound,
    /// The renewal cannot be decided yet. The caller must wait for the given condition.
    Blocked(RenewalBlocker),
}

/// The condition that a blocked renewal waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RenewalBlocker {
    /// The lease has expired, and its revocation must be applied.
    Revocation,
    /// The lease's checkpoint must be cleared through the log.
    CheckpointClear,
    /// This member must be the leader and have applied all entries of earlier terms.
    Promotion,
    /// Another member is the leader, and the renewal must be forwarded to it.
    ForwardToLeader,
    /// This member must wait for a read index, because another member may have acknowledged a grant or a
    /// revocation of the lease.
    LeadershipCheck,
    /// The round of a [`Renewal::Unconfirmed`] must be confirmed or lost.
    Confirmation(LeaderRound),
}

/// A read round in which this member asks a quorum to confirm that it still leads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LeaderRound {
    /// The term that the member leads.
    pub term: Term,
    /// The number of the round.
    pub round: ReadRound,
}

/// Lease counters since the process started, for metrics.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LessorStats {
    /// The number of leases granted.
    pub granted: u64,
    /// The number of leases revoked, including expired ones.
    pub revoked: u64,
    /// The number of renewals.
    pub renewed: u64,
    /// The number of leases that this member revoked because they expired.
    pub expired: u64,
    /// The TTLs in seconds granted since the last [`Lessor::take_ttls`], limited to the newest `TTLS_MAX`.
    pub ttls: VecDeque<i64>,
}

/// Maximum number of granted TTLs that are buffered for metrics.
pub(crate) const TTLS_MAX: usize = 4096;

/// The in-memory state of one lease. The fields after `promotion` are valid only while the timer is running.
#[derive(Clone, Copy, Debug)]
struct LeaseTimer {
    /// The granted TTL in seconds.
    ttl: i64,
    /// The remaining TTL in seconds according to the last applied checkpoint, or 0 if there is none.
    remaining: i64,
    /// The number of the promotion during which the timer was last started, or 0 if it never was.
    promotion: u64,
    /// Whether this primary has proposed a checkpoint that has not been cleared since.
    checkpoint_proposed: bool,
    /// The time of the next checkpoint, if one is scheduled.
    checkpoint_at: Option<Instant>,
    /// The expiry time. It is only known while the lessor is primary.
    expires_at: Option<Instant>,
    /// The time under which the lease is filed in `check_queue`.
    check_at: Option<Instant>,
}

impl LeaseTimer {
    fn new(Lease { ttl, remaining }: Lease) -> LeaseTimer {
        LeaseTimer {
            ttl,
            remaining,
            promotion: 0,
            checkpoint_proposed: false,
            checkpoint_at: None,
            expires_at: None,
            check_at: None,
        }
    }

    /// Returns the TTL in seconds that a new leader assigns: the checkpointed TTL if any, otherwise the full
    /// TTL.
    fn initial_ttl(&self) -> i64 {
        if self.remaining > 0 { self.remaining } else { self.ttl }
    }
}

/// The state machine that tracks all leases and decides when they expire.
#[derive(Debug)]
pub struct Lessor {
    clock: LeaseClock,
    leases: HashMap<LeaseId, LeaseTimer>,
    /// The leases, ordered by [`LeaseTimer::initial_ttl`]. A promotion starts their timers in this order.
    by_initial_ttl: BTreeSet<(i64, LeaseId)>,
    /// The leases, ordered by the time at which they are next examined. It is empty unless primary.
    check_queue: BTreeSet<(Instant, LeaseId)>,
    /// The time of the last check. The leases that were due by then are examined.
    checked_at: Instant,
    /// The number of revocations that have been proposed but have not completed.
    revokes_in_flight: usize,
    /// The delay before an expired lease that still exists is revoked again.
    retry: Duration,
    /// The promotion that made the lessor primary, or `None` if it is not.
    promotion: Option<Promotion>,
    /// The number of promotions so far.
    promotions: u64,
    checkpoints: LeaseCheckpoints,
    /// Renewals that wait until a lease is revoked or its checkpoint is cleared.
    waiting: BTreeMap<LeaseId, Vec<Caller>>,
    /// Renewals that wait for [`Lessor::promote`], with their deadlines, oldest first.
    waiting_for_primary: VecDeque<(Instant, Caller)>,
    stats: LessorStats,
}

impl Lessor {
    /// Creates a lessor that is not primary from the stored leases.
    ///
    /// An expired lease that has not been revoked after `retry` is revoked again. `interval` is
    /// the time between lease checkpoints, or `None` to disable them.
    pub(crate) fn new(
        leases: impl Iterator<Item = (LeaseId, Lease)>,
        clock: LeaseClock,
        retry: Duration,
        interval: Option<Duration>,
    ) -> Lessor {
        let leases: HashMap<_, _> = leases.map(|(id, lease)| (id, LeaseTimer::new(lease))).collect();
        Lessor {
            by_initial_ttl: leases.iter().map(|(id, timer)| (timer.initial_ttl(), *id)).collect(),
            leases,
            check_queue: BTreeSet::new(),
            checked_at: clock.time(),
            clock,
            revokes_in_flight: 0,
            retry,
            promotion: None,
            promotions: 0,
            checkpoints: LeaseCheckpoints::new(interval),
            waiting: BTreeMap::new(),
            waiting_for_primary: VecDeque::new(),
            stats: LessorStats::default(),
        }
    }

    /// Registers a lease whose grant has been applied. `ttl` is in seconds.
    ///
    /// # Panics
    ///
    /// Panics if the lease already exists.
    pub fn on_granted(&mut self, now: Instant, id: LeaseId, ttl: i64) {
        let before = self.leases.insert(id, LeaseTimer::new(Lease { ttl, remaining: 0 }));
        assert!(before.is_none(), "lease {} was granted twice", id.0);
        self.by_initial_ttl.insert((ttl, id));
        if self.is_primary() {
            let now = self.clock.advance(now);
            self.start_timer(now, id, now + ttl_duration(ttl));
        }
        self.stats.granted += 1;
        if self.stats.ttls.len() == TTLS_MAX {
            self.stats.ttls.pop_front();
        }
        self.stats.ttls.push_back(ttl);
    }

    /// Removes a lease whose revocation has been applied. Returns the renewals that were waiting for it.
    ///
    /// # Panics
    ///
    /// Panics if the lease does not exist.
    pub fn on_revoked(&mut self, id: LeaseId) -> Vec<Caller> {
        let timer = self.leases.remove(&id).unwrap_or_else(|| panic!("lease {} was revoked twice", id.0));
        self.by_initial_ttl.remove(&(timer.initial_ttl(), id));
        if let Some(check_at) = timer.check_at {
            self.check_queue.remove(&(check_at, id));
        }
        self.stats.revoked += 1;
        self.waiting.remove(&id).unwrap_or_default()
    }

    /// Records an applied lease checkpoint. If it clears the checkpoint, returns the renewals that were
    /// waiting for that.
    pub fn on_checkpoint(
        &mut self,
        now: Instant,
        LeaseCheckpoint { id, remaining }: LeaseCheckpoint,
    ) -> Vec<Caller> {
        let now = self.clock.advance(now);
        // The lease may move to a position that the promotion has already passed.
        self.start_timer_early(now, id);
        let Some(timer) = self.leases.get_mut(&id) else { return Vec::new() };
        self.by_initial_ttl.remove(&(timer.initial_ttl(), id));
        timer.remaining = remaining;
        self.by_initial_ttl.insert((timer.initial_ttl(), id));
        if remaining > 0 || self.promotion.is_none() {
            return Vec::new();
        }
        timer.checkpoint_proposed = false;
        let ttl = timer.ttl;
        self.schedule_checkpoint(now, id, ttl);
        self.waiting.remove(&id).unwrap_or_default()
    }

    /// Ends the primary role and discards all expiry times.
    ///
    /// Returns the renewals that were waiting for a revocation or a cleared checkpoint. They must be retried,
    /// because the next leader may have extended their leases.
    pub fn demote(&mut self) -> Vec<Caller> {
        self.promotion = None;
        self.reset_checkpoints();
        self.check_queue.clear();
        std::mem::take(&mut self.waiting).into_values().flatten().collect()
    }

    /// Returns whether this member decides when leases expire.
    pub fn is_primary(&self) -> bool {
        self.promotion.is_some()
    }

    /// Resets a lease to its full TTL, or reports why that is not possible now.
    pub fn renew(&mut self, now: Instant, id: LeaseId) -> Renewal {
        if !self.is_primary() {
            return Renewal::Blocked(RenewalBlocker::Promotion);
        }
        let now = self.clock.advance(now);
        self.start_timer_early(now, id);
        let Some(timer) = self.leases.get_mut(&id) else { return Renewal::NotFound };
        let expires_at = timer.expires_at.expect("a primary has an expiry time for every lease");
        if expires_at <= now {
            return Renewal::Blocked(RenewalBlocker::Revocation);
        }
        let mut has_checkpoint = timer.checkpoint_proposed || timer.remaining > 0;
        seeded!(KeepLeaseCheckpoint, has_checkpoint = false);
        if has_checkpoint {
            return Renewal::Blocked(RenewalBlocker::CheckpointClear);
        }
        timer.expires_at = Some(now + ttl_duration(timer.ttl));
        seeded!(ForgetRenewal, timer.expires_at = Some(expires_at));
        self.stats.renewed += 1;
        Renewal::Renewed(timer.ttl)
    }

    /// Registers `call` to be returned by [`Lessor::promote`], or by [`Lessor::poll_overdue`] after
    /// `deadline`.
    pub fn wait_for_primary(&mut self, call: Caller, deadline: Instant) {
        self.waiting_for_primary.push_back((deadline, call));
    }

    /// Registers `call` to be returned by [`Lessor::on_revoked`] when lease `id` is revoked.
    pub fn wait_for_revoke(&mut self, id: LeaseId, call: Caller) {
        self.waiting.entry(id).or_default().push(call);
    }

    /// Registers `call` to be returned by [`Lessor::on_checkpoint`] when the checkpoint of lease `id` is
    /// cleared. The first waiting call queues the request to clear it.
    pub fn wait_for_checkpoint_clear(&mut self, id: LeaseId, call: Caller) {
        let waiting = self.waiting.entry(id).or_default();
        waiting.push(call);
        if waiting.len() == 1 {
            self.queue_checkpoint_clear(id);
        }
    }

    /// Returns the next renewal whose deadline passed while it waited for the promotion.
    pub fn poll_overdue(&mut self, now: Instant) -> Option<Caller> {
        let (_, call) = self.waiting_for_primary.pop_front_if(|(deadline, _)| *deadline <= now)?;
        Some(call)
    }

    /// Begins a check for expired leases if one is due. Returns the time at which to call again.
    ///
    /// The caller must also call this on every tick, because a long gap between two calls counts as a pause.
    pub fn handle_timeout(&mut self, now: Instant) -> Instant {
        let time = self.clock.advance(now);
        if time >= self.checked_at + CHECK_INTERVAL {
            self.checked_at = time;
        }
        now + (self.checked_at + CHECK_INTERVAL - time)
    }

    /// Continues the check within `budget`, and returns the next expired lease whose revocation should be proposed.
    ///
    /// Returns `None` while `REVOKES_MAX` revocations are in flight. The caller must report the outcome of
    /// each one with [`Lessor::on_revoke_completed`].
    pub fn poll_expired(&mut self, budget: &mut Budget) -> Option<LeaseId> {
        while budget.0 > 0 {
            let id = self.next_to_examine()?;
            budget.pay(EXAMINATION_STEPS);
            let timer = self.leases.get(&id).expect("a queued lease must exist");
            let expires_at = timer.expires_at.expect("a queued lease must have an expiry time");
            if expires_at <= self.checked_at {
                budget.pay(REVOCATION_STEPS);
                self.set_check_time(id, Some(self.checked_at + self.retry));
                self.revokes_in_flight += 1;
                return Some(id);
            }
            self.set_check_time(id, Some(expires_at));
        }
        None
    }

    /// Returns whether [`Lessor::poll_expired`] has a lease to examine.
    #[inline]
    pub fn is_checking(&self) -> bool {
        self.next_to_examine().is_some()
    }

    #[inline]
    fn next_to_examine(&self) -> Option<LeaseId> {
        let &(check_at, id) = self.check_queue.first()?;
        (check_at <= self.checked_at && self.revokes_in_flight < REVOKES_MAX).then_some(id)
    }

    /// Reports that a revocation requested by [`Lessor::poll_expired`] has completed. `revoked` is whether it
    /// succeeded.
    pub fn on_revoke_completed(&mut self, revoked: bool) {
        self.revokes_in_flight -= 1;
        self.stats.expired += u64::from(revoked);
    }

    /// Returns whether the lease exists.
    pub fn contains(&self, id: LeaseId) -> bool {
        self.leases.contains_key(&id)
    }

    /// Returns the granted TTL in seconds, or `None` if the lease does not exist.
    pub fn ttl(&self, id: LeaseId) -> Option<i64> {
        self.leases.get(&id).map(|timer| timer.ttl)
    }

    /// Returns the remaining TTL in seconds, truncated towards zero, or `None` if the lease does not exist.
    ///
    /// The result is zero or negative for a lease that has expired but has not been revoked yet. A lessor
    /// that is not primary does not know the expiry time and returns the full TTL.
    pub fn seconds_left(&self, now: Instant, id: LeaseId) -> Option<i64> {
        let timer = self.leases.get(&id)?;
        let now = self.clock.time_at(now);
        Some(match self.expiry_of(timer) {
            None => timer.ttl,
            Some(expires_at) => match expires_at.checked_duration_since(now) {
                Some(remaining) => remaining.as_secs() as i64,
                None => -(now.duration_since(expires_at).as_secs() as i64),
            },
        })
    }

    /// Returns the granted and remaining TTL, or `None` if the lease does not exist.
    pub fn times(&self, now: Instant, id: LeaseId) -> Option<LeaseTimes> {
        let (granted, remaining) = self.ttl(id).zip(self.seconds_left(now, id))?;
        Some(LeaseTimes { granted_ttl: granted, remaining_ttl: remaining })
    }

    /// Returns when a lease expires in lease time, or `None` if it does not exist or the lessor is not primary.
    pub fn expires_at(&self, id: LeaseId) -> Option<Instant> {
        self.expiry_of(self.leases.get(&id)?)
    }

    /// Returns the IDs of all leases, ordered by expiry time and then by ID. This is only for tests, because
    /// it sorts all leases at once instead of in slices.
    pub fn ids_by_expiry(&self) -> Vec<LeaseId> {
        let mut all: Vec<(Option<Instant>, LeaseId)> =
            self.leases.iter().map(|(id, timer)| (self.expiry_of(timer), *id)).collect();
        all.sort_unstable();
        all.into_iter().map(|(_, id)| id).collect()
    }

    /// Returns the counters.
    pub fn stats(&self) -> &LessorStats {
        &self.stats
    }

    /// Removes and returns the TTLs, in seconds, that were granted since the last call.
    pub fn take_ttls(&mut self) -> VecDeque<i64> {
        std::mem::take(&mut self.stats.ttls)
    }

    /// Starts the timer of a lease, and discards what an earlier promotion has left in it.
    fn start_timer(&mut self, now: Instant, id: LeaseId, expires_at: Instant) {
        let timer = self.leases.get_mut(&id).expect("the lease must exist");
        let stopped = LeaseTimer::new(Lease { ttl: timer.ttl, remaining: timer.remaining });
        *timer = LeaseTimer { promotion: self.promotions, expires_at: Some(expires_at), ..stopped };
        self.set_check_time(id, Some(expires_at));
        self.schedule_checkpoint(now, id, stopped.initial_ttl());
    }

    fn set_check_time(&mut self, id: LeaseId, check_at: Option<Instant>) {
        let timer = self.leases.get_mut(&id).expect("the lease must exist");
        if let Some(old) = std::mem::replace(&mut timer.check_at, check_at) {
            self.check_queue.remove(&(old, id));
        }
        if let Some(check_at) = check_at {
            self.check_queue.insert((check_at, id));
        }
    }
}

/// Converts a TTL in seconds to a duration. A negative TTL becomes zero.
fn ttl_duration(ttl: i64) -> Duration {
    let time = Duration::from_secs(u64::try_from(ttl).unwrap_or(0));
    seeded!(ExpireEarly, return time / 2);
    time
}

/// Converts a duration to seconds, rounding up.
fn ceil_seconds(time: Duration) -> i64 {
    time.as_secs() as i64 + i64::from(time.subsec_nanos() > 0)
}

#[cfg(test)]
mod tests;
