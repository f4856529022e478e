//! The timers of one thread. They cost no system call, because the earliest deadline becomes the timeout of
//! the thread's next wait for I/O.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::{pending, poll_fn};
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

/// A deadline, and a number that distinguishes timers with the same deadline.
type TimerKey = (Instant, u64);

/// The timers that have not expired, each with the waker of its task.
#[derive(Default)]
pub(super) struct Timers {
    pending: RefCell<BTreeMap<TimerKey, Waker>>,
    last_number: Cell<u64>,
}

impl Timers {
    /// Waits until [`Timers::expire`] is called at least `time` from now. The first poll always returns
    /// `Pending`, even if `time` is zero.
    pub(super) async fn sleep(&self, time: Duration) {
        let Some(deadline) = Instant::now().checked_add(time) else { return pending().await };
        self.last_number.update(|number| number + 1);
        let timer = Timer { timers: self, key: (deadline, self.last_number.get()) };
        self.pending.borrow_mut().insert(timer.key, Waker::noop().clone());
        poll_fn(|context| match self.pending.borrow_mut().get_mut(&timer.key) {
            Some(waker) => {
                waker.clone_from(context.waker());
                Poll::Pending
            }
            None => Poll::Ready(()),
        })
        .await;
    }

    /// Returns the earliest deadline.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.pending.borrow().first_key_value().map(|((deadline, _), _)| *deadline)
    }

    /// Wakes the tasks whose deadline is not after `now`, in the order of their deadlines.
    pub(super) fn expire(&self, now: Instant) {
        let mut pending = self.pending.borrow_mut();
        while let Some(timer) = pending.first_entry().filter(|timer| timer.key().0 <= now) {
            timer.remove().wake();
        }
    }
}

/// Cancels a timer when its future is dropped.
struct Timer<'a> {
    timers: &'a Timers,
    key: TimerKey,
}

impl Drop for Timer<'_> {
    fn drop(&mut self) {
        self.timers.pending.borrow_mut().remove(&self.key);
    }
}
