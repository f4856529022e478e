//! Starts the timers of all leases when the lessor becomes primary.
//!
//! There can be millions of leases, so their timers are started in slices, shortest TTL first. The lessor is
//! primary from the first slice on. A lease that has not been reached yet cannot expire, and a renewal starts
//! its timer at once. A timer is *running* if it was started since the latest promotion, so demotion stops
//! all timers without visiting them.

use std::ops::Bound;
use std::time::{Duration, Instant};

use storage::sched::Budget;

use super::{LeaseTimer, Lessor, ttl_duration};
use crate::caller::Caller;
use crate::types::LeaseId;

/// The target number of expirations per second when a new leader spreads out expiry times. It is ten times etcd's, as
/// is the rate at which they can be revoked.
const SPREAD_PER_SECOND: u32 = 7_500;

/// The minimum number of leases for which a new leader spreads out expiry times.
const SPREAD_MIN: usize = 10_000;

/// The state of the latest promotion.
#[derive(Clone, Copy, Debug)]
pub(super) struct Promotion {
    at: Instant,
    /// The time that is added to the TTL of every lease.
    extend: Duration,
    /// The position in `by_initial_ttl` at which to continue, or `None` once all timers are running.
    next: Option<Bound<(i64, LeaseId)>>,
    spread: Option<Spread>,
}

impl Promotion {
    /// Returns the time that a lease gets before expiry times are spread out.
    fn lifetime(&self, timer: &LeaseTimer) -> Duration {
        ttl_duration(timer.initial_ttl()) + self.extend
    }
}

/// Extends leases so that only about [`SPREAD_PER_SECOND`] expire in any second, as etcd's `Promote` does.
///
/// Promotion restarts all TTLs at the same instant, so leases that were renewed at different times would
/// otherwise expire together.
#[derive(Clone, Copy, Debug, Default)]
struct Spread {
    /// The start and the end of the current window.
    window: Option<(Duration, Duration)>,
    /// The number of leases in the window.
    count: u32,
}

impl Spread {
    /// Returns the extended lifetime of the next lease. Lifetimes must be passed in ascending order.
    fn extend(&mut self, lifetime: Duration) -> Duration {
        const WINDOW: Duration = Duration::from_secs(1);
        let Some((start, end)) = self.window.as_mut().filter(|(_, end)| lifetime <= *end) else {
            *self = Spread { window: Some((lifetime, lifetime + WINDOW)), count: 1 };
            return lifetime;
        };
        self.count += 1;
        if self.count <= SPREAD_PER_SECOND {
            return lifetime;
        }
        // Move the lease to the second that corresponds to its position in the window.
        let delay = (WINDOW * (self.count / SPREAD_PER_SECOND)).saturating_sub(lifetime - *start);
        *end = *start + delay;
        lifetime + delay
    }
}

impl Lessor {
    /// Makes the lessor primary. Call it once this member is the leader and has applied all entries of
    /// earlier terms, and then call [`Lessor::advance_promotion`] while [`Lessor::is_promoting`] is true.
    ///
    /// The time of each lease's last renewal is unknown, so every lease gets its stored TTL plus `extend`.
    /// Returns the renewals that were waiting for the promotion.
    ///
    /// # Panics
    ///
    /// Panics if the lessor is already primary.
    pub fn promote(&mut self, now: Instant, extend: Duration) -> Vec<Caller> {
        assert!(!self.is_primary(), "the lessor is already primary");
        let now = self.clock.advance(now);
        let spread = (self.leases.len() >= SPREAD_MIN).then(Spread::default);
        self.promotion = Some(Promotion { at: now, extend, next: Some(Bound::Unbounded), spread });
        self.promotions += 1;
        self.waiting_for_primary.drain(..).map(|(_, call)| call).collect()
    }

    /// Returns whether the lessor is primary and has timers left to start.
    pub fn is_promoting(&self) -> bool {
        self.promotion.as_ref().is_some_and(|promotion| promotion.next.is_some())
    }

    /// Starts timers until all are running or `budget` is exhausted. Each lease costs one unit.
    pub fn advance_promotion(&mut self, now: Instant, budget: &mut Budget) {
        while let Some(promotion) = &mut self.promotion
            && let Some(from) = promotion.next
            && budget.spend()
        {
            let next = self.by_initial_ttl.range((from, Bound::Unbounded)).next().copied();
            promotion.next = next.map(Bound::Excluded);
            let Some((_, id)) = next else { return };
            let timer = &self.leases[&id];
            if timer.promotion != self.promotions {
                let lifetime = promotion.lifetime(timer);
                let lifetime = promotion.spread.as_mut().map_or(lifetime, |spread| spread.extend(lifetime));
                let expires_at = promotion.at + lifetime;
                let now = self.clock.advance(now);
                self.start_timer(now, id, expires_at);
            }
        }
    }

    /// Starts the timer of a lease if the promotion has not reached it yet.
    pub(super) fn start_timer_early(&mut self, now: Instant, id: LeaseId) {
        if let Some(promotion) = self.promotion.as_ref().filter(|promotion| promotion.next.is_some())
            && let Some(timer) = self.leases.get(&id).filter(|timer| timer.promotion != self.promotions)
        {
            self.start_timer(now, id, now + promotion.lifetime(timer));
        }
    }

    /// Returns when a lease expires, or `None` if the lessor is not primary. If its timer has not been started
    /// yet, this is the earliest possible time.
    pub(super) fn expiry_of(&self, timer: &LeaseTimer) -> Option<Instant> {
        let promotion = self.promotion.as_ref()?;
        let is_running = timer.promotion == self.promotions;
        if is_running { timer.expires_at } else { Some(promotion.at + promotion.lifetime(timer)) }
    }
}
