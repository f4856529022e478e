//! A min-heap of call deadlines with lazy deletion.
//!
//! Each connection has two heaps. One holds the deadlines that clients set with `grpc-timeout`. The other
//! holds the deadlines by which partially received request messages must be complete.
//!
//! Nearly every call ends before its deadline, so its entry is not removed at that point. A stale entry is
//! dropped when it expires, or when stale entries outnumber live calls and the heap is swept. Insertion is
//! O(1) in practice, because later calls usually have later deadlines.

use super::call::CallHandle;
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::Instant;

#[derive(Debug, Default)]
pub(super) struct Deadlines {
    heap: BinaryHeap<Reverse<(Instant, u64)>>,
}

impl Deadlines {
    /// Adds a deadline for `call`. `live` returns whether an entry's call still needs it, and `live_count` is
    /// the number of calls in flight.
    pub(super) fn add(
        &mut self,
        at: Instant,
        call: CallHandle,
        live_count: usize,
        live: impl Fn(CallHandle) -> bool,
    ) {
        if self.heap.len() > 2 * live_count + SWEEP_COUNT_MIN {
            self.heap.retain(|Reverse((_, id))| live(CallHandle::from_u64(*id)));
        }
        self.heap.push(Reverse((at, call.to_u64())));
    }

    /// Removes and returns a call whose deadline has passed. The call may already have ended.
    pub(super) fn poll_due(&mut self, now: Instant) -> Option<CallHandle> {
        if self.next()? > now {
            return None;
        }
        self.heap.pop().map(|Reverse((_, id))| CallHandle::from_u64(id))
    }

    /// Returns the earliest deadline.
    pub(super) fn next(&self) -> Option<Instant> {
        self.heap.peek().map(|Reverse((at, _))| *at)
    }
}

/// Number of stale entries that are always tolerated, so that a small heap is not swept repeatedly.
const SWEEP_COUNT_MIN: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn deadlines_expire_in_order_and_stale_entries_are_swept() {
        let start = Instant::now();
        let mut deadlines = Deadlines::default();
        for n in 0..10_000u64 {
            deadlines.add(start + Duration::from_millis(n), CallHandle::from_u64(n), 10, |call| {
                call.to_u64() % 1000 == 0
            });
            assert!(deadlines.heap.len() <= 2 * 10 + SWEEP_COUNT_MIN + 1);
        }
        let due = |deadlines: &mut Deadlines, ms| deadlines.poll_due(start + Duration::from_millis(ms));
        assert_eq!(due(&mut deadlines, 1000), Some(CallHandle::from_u64(0)));
        assert_eq!(due(&mut deadlines, 1000), Some(CallHandle::from_u64(1000)));
        assert_eq!(due(&mut deadlines, 1000), None);
        assert_eq!(deadlines.next(), Some(start + Duration::from_millis(2000)));
    }
}
