//! Which turns have time for reclaim and for the hashes of compactions.
//!
//! A write takes three turns, and would wait for a slice of upkeep in each. So upkeep stands back while a few writes are under way,
//! and goes on between them.

use std::time::{Duration, Instant};

use crate::replica::Replica;

/// With more there is no between.
const WRITES_MAX: usize = 4;

/// It stands back for no longer at a time, however slow the writes are.
const PATIENCE: Duration = Duration::from_millis(1);

/// When to look again while there is something to do and no turn for it.
pub(crate) const BREAK: Duration = Duration::from_millis(2);

impl Replica {
    /// Whether the turn that begins has time for upkeep.
    pub(crate) fn begin_upkeep(&mut self, now: Instant) -> bool {
        let has_time = !self.has_few_writes() || self.upkeep_at.is_none_or(|at| now >= at + PATIENCE);
        if has_time {
            self.upkeep_at = Some(now);
        }
        has_time
    }

    /// Whether a turn left upkeep that may go on at once.
    pub(crate) fn has_upkeep(&self) -> bool {
        !self.has_few_writes() && (self.hashing.has_work() || self.reclaims_on())
    }

    /// When upkeep wants a turn although nothing comes in.
    pub(crate) fn upkeep_timeout(&self, now: Instant) -> Option<Instant> {
        (self.hashing.has_work() || self.reclaiming.has_work()).then(|| now + BREAK)
    }

    fn has_few_writes(&self) -> bool {
        (1..=WRITES_MAX).contains(&self.pending())
    }
}
