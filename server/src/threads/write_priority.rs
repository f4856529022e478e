//! When long reads stand back for writes.
//!
//! A write needs the state core several times, a moment each: to be received, to be given to the disk, to be answered; and in
//! between the kernel needs the same processor to carry it out. Beside long reads it would wait for a slice of theirs each time.
//! So they pause while a few writes are under way. That leaves the core idle, and is therefore bounded by a token bucket.
//!
//! Where they go on for long, they also [`Rest`] between such writes.

use std::ops::Range;
use std::time::{Duration, Instant};

use engine::mvcc::scan::Budget;

/// What long reads get of a turn.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Slice {
    /// As much as is efficient.
    #[default]
    Whole,
    /// Less: writes come one by one, and the next will wait for the end of it.
    Brief,
    /// Nothing.
    None,
}

impl Slice {
    /// Keys that they may pass; a whole slice is a third of a millisecond.
    pub fn budget(self) -> Option<Budget> {
        match self {
            Slice::Whole => Some(Budget::SLICE),
            Slice::Brief => Some(Budget(Budget::SLICE.0 / 4)),
            Slice::None => None,
        }
    }
}

/// What is left of the time that long reads may be kept waiting.
#[derive(Debug)]
pub(crate) struct Precedence {
    left: Duration,
    as_of: Instant,
    /// They have been waiting since then.
    is_given: bool,
    brief_until: Instant,
    /// There were many writes at once, and it is not given before this.
    crowded_until: Instant,
    rest: Rest,
}

impl Precedence {
    pub fn new(now: Instant) -> Precedence {
        let rest = Rest { busy: now..now, phase: now..now, is_on: false };
        Precedence {
            left: SAVED_MAX,
            as_of: now,
            is_given: false,
            brief_until: now,
            crowded_until: now,
            rest,
        }
    }

    /// What they get from `now` to the next call, with so many `writes` under way; `None` if no long read has anything to do.
    pub fn slice(&mut self, now: Instant, writes: Option<usize>) -> Slice {
        self.rest.follow(now, writes.is_some() && now < self.brief_until);
        let writes = writes.unwrap_or(0);
        let passed = now.saturating_duration_since(std::mem::replace(&mut self.as_of, now));
        let (left, needed) = match self.is_given {
            true => (self.left.saturating_sub(passed), Duration::ZERO),
            false => ((self.left + passed / WORK_PER_PAUSE).min(SAVED_MAX), WORTHWHILE),
        };
        if writes > WRITES_MAX {
            self.crowded_until = now + CROWD_REMEMBERED;
        }
        (self.left, self.is_given) = (left, writes > 0 && now >= self.crowded_until && left > needed);
        if self.is_given {
            self.brief_until = now + REMEMBERED;
        }
        if self.is_given || self.rest.is_on {
            return Slice::None;
        }
        if now < self.brief_until { Slice::Brief } else { Slice::Whole }
    }

    /// For how long they go on getting nothing, now that a turn has left so many `writes`; `None` if that is over.
    pub fn pause(&self, now: Instant, writes: usize) -> Option<Duration> {
        match self.is_given && writes > 0 {
            true => Some(self.left),
            false => self.rest.phase.end.checked_duration_since(now).filter(|_| self.rest.is_on),
        }
    }
}

/// Work and rest by turns, for long reads that have kept the core busy for a while.
///
/// A thread that never sleeps has its processor taken away for milliseconds at a time, by the kernel or by a hypervisor, and
/// keeps others waiting as long. One that sleeps half of the time does not.
#[derive(Debug)]
struct Rest {
    /// From when to when they were seen at work.
    busy: Range<Instant>,
    /// This rest, or the work between two.
    phase: Range<Instant>,
    is_on: bool,
}

impl Rest {
    fn follow(&mut self, now: Instant, is_busy: bool) {
        if now > self.busy.end + BUSY_REMEMBERED {
            self.busy = now..now;
        } else if is_busy {
            self.busy.end = now;
        }
        if !is_busy || now < self.busy.start + BUSY_MAX {
            self.is_on = false;
        } else if now >= self.phase.end {
            // A driver with coarse timers rests for longer, and then works as long.
            let len = if self.is_on { (now - self.phase.start).min(SAVED_MAX) } else { REST };
            (self.phase, self.is_on) = (now..now + len, !self.is_on);
        }
    }
}

/// Long reads that are through in this time never rest.
const BUSY_MAX: Duration = Duration::from_secs(1);

/// A shorter break does not begin it anew.
const BUSY_REMEMBERED: Duration = Duration::from_millis(100);

/// Longer than hypervisors poll before they take a processor for idle.
const REST: Duration = Duration::from_micros(350);

/// Long reads wait for writes a third of their time at worst.
const WORK_PER_PAUSE: u32 = 2;

/// And so much at once, however slow the disk is.
const SAVED_MAX: Duration = Duration::from_millis(2);

/// No write is through in less.
const WORTHWHILE: Duration = Duration::from_micros(200);

/// Another write is expected for so long.
const REMEMBERED: Duration = Duration::from_millis(20);

/// With more there is always one under way, and the core has better things to do than to wait.
const WRITES_MAX: usize = 4;

/// A crowd has moments with few writes, too. Waiting in each cost the Kubernetes mix two fifths of its rate.
const CROWD_REMEMBERED: Duration = Duration::from_millis(250);

#[cfg(test)]
mod tests {
    use super::*;

    /// In how many turns of the first second it is given.
    fn given(writes: impl Fn(u32) -> usize) -> usize {
        paused(10_000, writes)
    }

    /// In how many `turns`, 100 us apart, long reads get nothing.
    fn paused(turns: u32, writes: impl Fn(u32) -> usize) -> usize {
        let start = Instant::now();
        let mut precedence = Precedence::new(start);
        (0..turns)
            .filter(|turn| {
                precedence.slice(start + Duration::from_micros(100) * *turn, Some(writes(*turn)))
                    == Slice::None
            })
            .count()
    }

    #[test]
    fn rare_writes_have_it_always_and_a_stalled_disk_for_a_third_of_the_time() {
        assert_eq!(given(|turn| usize::from(turn % 20 < 5)), 2_500);
        assert!((3_000..4_000).contains(&given(|_| 1)));
        assert_eq!([given(|_| 0), given(|_| WRITES_MAX + 1)], [0, 0]);
        assert_eq!(
            given(|turn| if turn % 1_000 == 0 { WRITES_MAX + 1 } else { 1 }),
            0,
            "a crowd's calm moments"
        );
    }

    #[test]
    fn after_a_second_they_rest_between_rare_writes_and_only_then() {
        let rare = |turn| usize::from(turn % 100 == 0);
        assert!((4_900..5_200).contains(&(paused(20_000, rare) - given(rare))));
        assert_eq!([paused(20_000, |_| 0), paused(20_000, |_| WRITES_MAX + 1)], [0, 0]);
    }
}
