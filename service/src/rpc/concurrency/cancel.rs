//! Single-threaded cancellation for Lock and Election calls.
//!
//! The dispatcher holds a [`CancelGuard`] for as long as the client's call is open. Dropping the guard wakes
//! the task that serves the call through its [`CancelToken`], so that the task can clean up.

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
