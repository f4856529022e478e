//! When the client that asked is gone: what was begun for it hears of that, and cleans up.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::task::{Poll, Waker};

/// Heard by what was begun.
#[derive(Clone, Debug, Default)]
pub struct Gone(Rc<State>);

#[derive(Debug, Default)]
struct State {
    is_gone: Cell<bool>,
    waiter: RefCell<Option<Waker>>,
}

/// Kept for as long as the client is there.
#[derive(Debug, Default)]
pub struct Presence(Gone);

impl Presence {
    /// Who hears of its end.
    pub fn gone(&self) -> Gone {
        self.0.clone()
    }
}

impl Drop for Presence {
    fn drop(&mut self) {
        self.0.0.is_gone.set(true);
        if let Some(waiter) = self.0.0.waiter.take() {
            waiter.wake();
        }
    }
}

impl Gone {
    /// What comes of `work`, or none if the client goes before.
    pub async fn or<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let mut work = pin!(work);
        poll_fn(|context| {
            if self.0.is_gone.get() {
                return Poll::Ready(None);
            }
            *self.0.waiter.borrow_mut() = Some(context.waker().clone());
            work.as_mut().poll(context).map(Some)
        })
        .await
    }
}
