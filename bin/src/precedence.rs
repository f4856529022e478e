//! When long reads stand back for writes.
//!
//! A write needs the state core several times, a moment each: to be received, to be given to the disk, to be answered; and in
//! between the kernel needs the same processor to carry it out. Beside long reads it would wait for a slice of theirs each time.
//! So they pause while a few writes are under way. That leaves the core idle, and is therefore bounded by a token bucket.

use std::time::{Duration, Instant};

use engine::mvcc::walk::Budget;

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
}

impl Precedence {
    pub fn new(now: Instant) -> Precedence {
        Precedence { left: SAVED_MAX, as_of: now, is_given: false, brief_until: now, crowded_until: now }
    }

    /// What they get from `now` to the next call, with so many `writes` under way.
    pub fn slice(&mut self, now: Instant, writes: usize) -> Slice {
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
            return Slice::None;
        }
        if now < self.brief_until { Slice::Brief } else { Slice::Whole }
    }

    /// For how long they may get nothing.
    pub fn left(&self) -> Duration {
        self.left
    }
}

/// Long reads lose a third of their time at worst.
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

    /// In how many of 10,000 turns, 100 us apart, it is given.
    fn given(writes: impl Fn(u32) -> usize) -> usize {
        let start = Instant::now();
        let mut precedence = Precedence::new(start);
        (0..10_000)
            .filter(|turn| {
                precedence.slice(start + Duration::from_micros(100) * *turn, writes(*turn)) == Slice::None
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
}
