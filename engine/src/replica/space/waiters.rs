//! The writes that do not fit within the quota, while it is not yet known whether they will.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use super::demand::Demand;
use crate::error::ApiError;
use crate::replica::event::EventQueue;
use crate::replica::{Caller, Event};

/// The longest time for which a write waits, even if reclaim makes progress. It also bounds how long a call that
/// has ended stays in the queue.
const WAIT_MAX: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug)]
struct Waiter {
    call: Caller,
    demand: Demand,
    since: Instant,
}

/// The waiting writes, oldest first. Their requests stay with the driver, which charges them to their clients.
#[derive(Debug, Default)]
pub(super) struct QuotaWaiters {
    queue: VecDeque<Waiter>,
    /// No waiting write needs less room than this, so that the queue is not searched while there is less.
    room_bytes_min: u64,
}

impl QuotaWaiters {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    pub(super) fn push(&mut self, now: Instant, call: Caller, demand: Demand) {
        self.room_bytes_min = self.room_bytes_min.min(demand.room_bytes);
        self.queue.push_back(Waiter { call, demand, since: now });
    }

    /// Returns whether the refusal of the writes calls for the alarm if the database has `room_bytes`.
    pub(super) fn needs_alarm(&self, room_bytes: u64) -> bool {
        self.queue.iter().any(|waiter| waiter.demand.alarm_room_bytes > room_bytes)
    }

    /// Resumes the oldest writes that together fit in `room_bytes`. A write that is too large does not hold up
    /// smaller ones. Returns whether any write has been resumed.
    pub(super) fn resume(&mut self, mut room_bytes: u64, events: &mut EventQueue) -> bool {
        if room_bytes < self.room_bytes_min {
            return false;
        }
        let count = self.queue.len();
        self.room_bytes_min = u64::MAX;
        self.queue.retain(|&Waiter { call, demand, .. }| {
            let fits = demand.room_bytes <= room_bytes;
            if fits {
                room_bytes -= demand.cost_bytes;
                events.push_back(Event::Resume { call });
            } else {
                self.room_bytes_min = self.room_bytes_min.min(demand.room_bytes);
            }
            !fits
        });
        self.queue.len() < count
    }

    /// Fails with `error` the writes that have waited for [`WAIT_MAX`], and those for whose time of arrival
    /// `is_stalled` holds.
    pub(super) fn expire(
        &mut self,
        now: Instant,
        is_stalled: impl Fn(Instant) -> bool,
        error: ApiError,
        events: &mut EventQueue,
    ) {
        let has_expired = |waiter: &mut Waiter| now >= waiter.since + WAIT_MAX || is_stalled(waiter.since);
        while let Some(Waiter { call, .. }) = self.queue.pop_front_if(has_expired) {
            events.push_back(Event::Failed { call, error });
        }
    }

    /// Fails every write with `error`.
    pub(super) fn fail_all(&mut self, error: ApiError, events: &mut EventQueue) {
        events.extend(self.queue.drain(..).map(|Waiter { call, .. }| Event::Failed { call, error }));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::tests::fixtures::{Clock, client, take_outcomes};

    fn demand(cost_bytes: u64) -> Demand {
        Demand { cost_bytes, room_bytes: cost_bytes, alarm_room_bytes: cost_bytes }
    }

    #[test]
    fn writes_resume_in_order_as_far_as_they_fit_together() {
        let (mut waiters, mut events) = (QuotaWaiters::default(), EventQueue::new());
        for (call, cost_bytes) in [(1, 50), (2, 500), (3, 40), (4, 20)] {
            waiters.push(Clock::new().at(0), client(call), demand(cost_bytes));
        }
        for (room_bytes, calls) in [(19, vec![]), (100, vec![1, 3]), (499, vec![4]), (500, vec![2])] {
            assert_eq!(waiters.resume(room_bytes, &mut events), !calls.is_empty());
            let expected: Vec<_> = calls.into_iter().map(|call| (client(call), Ok(()))).collect();
            assert_eq!(take_outcomes(&mut events), expected, "with {room_bytes} bytes");
        }
        assert!(waiters.is_empty());
    }

    #[test]
    fn wait_is_bounded_even_if_reclaim_makes_progress() {
        let (clock, mut waiters, mut events) = (Clock::new(), QuotaWaiters::default(), EventQueue::new());
        (0..2).for_each(|call| waiters.push(clock.at(call), client(call), demand(1)));
        waiters.expire(clock.at(0) + WAIT_MAX, |_| false, ApiError::AwaitingReclaim, &mut events);
        assert_eq!(take_outcomes(&mut events), [(client(0), Err(ApiError::AwaitingReclaim))]);
    }
}
