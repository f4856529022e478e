//! Single-threaded cancellation and flow control for Lock and Election calls.
//!
//! The dispatcher holds a [`CancelGuard`] for as long as the client's call is open. Dropping the guard wakes
//! the task that serves the call through its [`CancelToken`], so that the task can clean up. The guard also tells the task
//! when the client has room for another response.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::task::{Poll, Waker};

/// Lets a task observe that its call has been cancelled. Only one task may wait on a token and its clones at
/// a time.
#[derive(Clone, Debug, Default)]
pub struct CancelToken(Rc<State>);

#[derive(Debug, Default)]
struct State {
    is_cancelled: Cell<bool>,
    /// Whether a response has been sent, and the call has not had a turn since.
    is_blocked: Cell<bool>,
    waiter: RefCell<Option<Waker>>,
}

/// Cancels its [`CancelToken`] when it is dropped.
#[derive(Debug, Default)]
pub struct CancelGuard(CancelToken);

impl CancelGuard {
    /// Returns the token that this guard cancels.
    pub fn token(&self) -> CancelToken {
        self.0.clone()
    }

    /// Sets whether the task may send another response.
    pub(crate) fn set_writable(&self, is_writable: bool) {
        self.0.0.is_blocked.set(!is_writable);
        if is_writable && let Some(waiter) = self.0.0.waiter.take() {
            waiter.wake();
        }
    }
}

impl Drop for CancelGuard {
    fn drop(&mut self) {
        self.0.0.is_cancelled.set(true);
        if let Some(waiter) = self.0.0.waiter.take() {
            waiter.wake();
        }
    }
}

impl CancelToken {
    /// Returns whether the call has been cancelled.
    pub fn is_cancelled(&self) -> bool {
        self.0.is_cancelled.get()
    }

    /// Waits until the client has room for another response.
    pub(super) async fn until_writable(&self) {
        poll_fn(|context| {
            *self.0.waiter.borrow_mut() = Some(context.waker().clone());
            if self.0.is_blocked.get() { Poll::Pending } else { Poll::Ready(()) }
        })
        .await;
    }

    /// Runs `work` and returns its output, or drops it and returns `None` if the call is cancelled first.
    pub async fn run_until_cancelled<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let mut work = pin!(work);
        poll_fn(|context| {
            if self.is_cancelled() {
                return Poll::Ready(None);
            }
            *self.0.waiter.borrow_mut() = Some(context.waker().clone());
            work.as_mut().poll(context).map(Some)
        })
        .await
    }
}
