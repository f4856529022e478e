//! Gives writes priority over bulk work (scans and streamed responses) on the replica thread.
//!
//! A write needs the replica thread briefly several times: to be received, to be submitted to the disk, and
//! to be acknowledged. In between, the kernel needs the same CPU to carry it out. Each of these steps could
//! wait for a slice of bulk work. Bulk work is therefore paused while a few writes are pending. A pause
//! leaves the thread idle, so a token bucket limits the total time.
//!
//! If bulk work and occasional writes continue for more than a second, a [`DutyCycle`] also pauses bulk work
//! between the writes. `docs/internals/scheduling.md` describes how this fits with the other limits.

use std::ops::Range;
use std::time::{Duration, Instant};

use crate::context::BulkShare;

/// Decides the [`BulkShare`] of each event-loop iteration.
#[derive(Debug)]
pub(super) struct WritePriority {
    /// The token bucket: the time for which bulk work may still be paused.
    tokens: Duration,
    updated_at: Instant,
    /// Whether bulk work has been paused for writes since `updated_at`.
    is_paused: bool,
    /// Bulk work gets a reduced share until this time.
    reduced_until: Instant,
    /// Bulk work is not paused before this time, because many writes were pending recently.
    heavy_load_until: Instant,
    duty_cycle: DutyCycle,
}

impl WritePriority {
    pub fn new(now: Instant) -> WritePriority {
        let duty_cycle = DutyCycle { busy: now..now, phase: now..now, is_sleeping: false };
        WritePriority {
            tokens: PAUSE_MAX,
            updated_at: now,
            is_paused: false,
            reduced_until: now,
            heavy_load_until: now,
            duty_cycle,
        }
    }

    /// Returns the share of bulk work from `now` until the next call. `writes` is the number of pending
    /// writes, or `None` if there is no bulk work to do.
    pub fn next_share(&mut self, now: Instant, writes: Option<usize>) -> BulkShare {
        self.duty_cycle.update(now, writes.is_some() && now < self.reduced_until);
        let writes = writes.unwrap_or(0);
        let elapsed = now.saturating_duration_since(std::mem::replace(&mut self.updated_at, now));
        let (tokens, needed) = match self.is_paused {
            true => (self.tokens.saturating_sub(elapsed), Duration::ZERO),
            false => ((self.tokens + elapsed / WORK_PER_PAUSE).min(PAUSE_MAX), PAUSE_MIN),
        };
        if writes > WRITES_MAX {
            self.heavy_load_until = now + HEAVY_LOAD_DURATION;
        }
        (self.tokens, self.is_paused) =
            (tokens, writes > 0 && now >= self.heavy_load_until && tokens > needed);
        if self.is_paused {
            self.reduced_until = now + REDUCED_SHARE_DURATION;
        }
        if self.is_paused || self.duty_cycle.is_sleeping {
            return BulkShare::Paused;
        }
        if now < self.reduced_until { BulkShare::Reduced } else { BulkShare::Full }
    }

    /// Returns how much longer bulk work stays paused, given that `writes` writes are pending after an
    /// iteration. Returns `None` if it may continue.
    pub fn remaining_pause(&self, now: Instant, writes: usize) -> Option<Duration> {
        match self.is_paused && writes > 0 {
            true => Some(self.tokens),
            false => {
                self.duty_cycle.phase.end.checked_duration_since(now).filter(|_| self.duty_cycle.is_sleeping)
            }
        }
    }
}

/// Alternates between work and sleep once bulk work has kept the thread busy for a while.
///
/// The kernel or the hypervisor preempts a thread that never sleeps for milliseconds at a time, and that
/// thread delays others for just as long. Neither happens to a thread that sleeps half of the time.
#[derive(Debug)]
struct DutyCycle {
    /// The period over which bulk work has been running with few interruptions.
    busy: Range<Instant>,
    /// The current phase, either of sleep or of work.
    phase: Range<Instant>,
    is_sleeping: bool,
}

impl DutyCycle {
    fn update(&mut self, now: Instant, is_busy: bool) {
        if now > self.busy.end + BUSY_GAP_MAX {
            self.busy = now..now;
        } else if is_busy {
            self.busy.end = now;
        }
        if !is_busy || now < self.busy.start + DUTY_CYCLE_AFTER {
            self.is_sleeping = false;
        } else if now >= self.phase.end {
            // With coarse timers the sleep takes longer than requested. The next work phase is then just as
            // long.
            let len = if self.is_sleeping { (now - self.phase.start).min(PAUSE_MAX) } else { SLEEP_PHASE };
            (self.phase, self.is_sleeping) = (now..now + len, !self.is_sleeping);
        }
    }
}

/// Bulk work that finishes within this time is never subject to the duty cycle.
const DUTY_CYCLE_AFTER: Duration = Duration::from_secs(1);

/// An interruption of bulk work that is shorter than this does not restart [`DUTY_CYCLE_AFTER`].
const BUSY_GAP_MAX: Duration = Duration::from_millis(100);

/// Length of a sleep phase. It is longer than the time for which hypervisors poll before they treat a virtual
/// CPU as idle.
const SLEEP_PHASE: Duration = Duration::from_micros(350);

/// Units of unpaused time that earn one unit of pause. Bulk work is thus paused for at most a third of the
/// time.
const WORK_PER_PAUSE: u32 = 2;

/// Capacity of the token bucket, and therefore the longest pause, however slow the disk is.
const PAUSE_MAX: Duration = Duration::from_millis(2);

/// A pause starts only if more than this is in the bucket, because no write completes faster.
const PAUSE_MIN: Duration = Duration::from_micros(200);

/// How long bulk work gets a reduced share after a pause, in expectation of another write.
const REDUCED_SHARE_DURATION: Duration = Duration::from_millis(20);

/// Bulk work is paused only while at most this many writes are pending. Under heavier load a write is always
/// pending, and pausing would only waste the thread's time.
const WRITES_MAX: usize = 4;

/// How long pauses stay disabled after more than [`WRITES_MAX`] writes were pending. Heavy load also has
/// moments with few writes, and pausing in each of them cost the Kubernetes benchmark 40 % of its throughput.
const HEAVY_LOAD_DURATION: Duration = Duration::from_millis(250);

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of paused iterations in the first second.
    fn paused_in_first_second(writes: impl Fn(u32) -> usize) -> usize {
        paused(10_000, writes)
    }

    /// Runs `iterations` iterations, 100 us apart, and returns the number in which bulk work is paused.
    fn paused(iterations: u32, writes: impl Fn(u32) -> usize) -> usize {
        let start = Instant::now();
        let mut priority = WritePriority::new(start);
        (0..iterations)
            .filter(|iteration| {
                priority.next_share(start + Duration::from_micros(100) * *iteration, Some(writes(*iteration)))
                    == BulkShare::Paused
            })
            .count()
    }

    #[test]
    fn rare_writes_always_pause_bulk_work_but_a_stalled_disk_only_a_third_of_the_time() {
        assert_eq!(paused_in_first_second(|iteration| usize::from(iteration % 20 < 5)), 2_500);
        assert!((3_000..4_000).contains(&paused_in_first_second(|_| 1)));
        assert_eq!([paused_in_first_second(|_| 0), paused_in_first_second(|_| WRITES_MAX + 1)], [0, 0]);
        assert_eq!(
            paused_in_first_second(|iteration| if iteration % 1_000 == 0 { WRITES_MAX + 1 } else { 1 }),
            0,
            "quiet moments under heavy load must not pause bulk work"
        );
    }

    #[test]
    fn duty_cycle_starts_after_one_second_and_only_with_rare_writes() {
        let rare = |iteration| usize::from(iteration % 100 == 0);
        assert!((4_900..5_200).contains(&(paused(20_000, rare) - paused_in_first_second(rare))));
        assert_eq!([paused(20_000, |_| 0), paused(20_000, |_| WRITES_MAX + 1)], [0, 0]);
    }
}
