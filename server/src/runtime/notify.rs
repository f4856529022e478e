//! Wake-ups between tasks of one thread, without atomic operations.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::task::{Context, Poll, Waker};

/// A single-threaded notification for one waiting task.
///
/// A notification that arrives while no task is waiting is kept for the next wait. Several notifications
/// before a wait count as one.
#[derive(Debug, Default)]
pub(crate) struct LocalNotify {
    notified: Cell<bool>,
    waiter: RefCell<Option<Waker>>,
}

impl LocalNotify {
    /// Wakes the waiting task, or makes the next call of [`LocalNotify::wait`] return immediately.
    pub(crate) fn notify(&self) {
        if !self.notified.replace(true)
            && let Some(waiter) = self.waiter.borrow_mut().take()
        {
            waiter.wake();
        }
    }

    /// Waits for a notification and consumes it. Only one task may wait at a time.
    pub(crate) async fn wait(&self) {
        poll_fn(|context| self.poll_wait(context)).await
    }

    /// Polls for a notification and consumes it.
    pub(crate) fn poll_wait(&self, context: &mut Context<'_>) -> Poll<()> {
        if self.notified.take() {
            return Poll::Ready(());
        }
        match &mut *self.waiter.borrow_mut() {
            Some(waiter) => waiter.clone_from(context.waker()),
            waiter => *waiter = Some(context.waker().clone()),
        }
        Poll::Pending
    }
}
