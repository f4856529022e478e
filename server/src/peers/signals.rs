//! Passes the decisions about one socket to the task that owns it.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io;
use std::task::{Context, Poll, Waker};

use futures_lite::future;
use peer::connections::CloseReason;

/// The requests that wait for the task of one socket.
#[derive(Debug, Default)]
pub(super) struct SocketSignals {
    close_reason: Cell<Option<CloseReason>>,
    is_keepalive_due: Cell<bool>,
    task: RefCell<Option<Waker>>,
}

impl SocketSignals {
    pub(super) fn close(&self, reason: CloseReason) {
        self.close_reason.set(Some(reason));
        self.wake();
    }

    pub(super) fn request_keepalive(&self) {
        self.is_keepalive_due.set(true);
        self.wake();
    }

    /// Returns whether a keepalive has been requested since the last call.
    pub(super) fn take_keepalive(&self) -> bool {
        self.is_keepalive_due.take()
    }

    /// Returns whether the socket was closed for a reason that is no fault of the link, and so is not logged.
    pub(super) fn is_unwanted(&self) -> bool {
        matches!(self.close_reason.get(), Some(CloseReason::Unwanted | CloseReason::Contested))
    }

    /// Makes the socket's task poll the work that it has passed to [`SocketSignals::until_closed`].
    pub(super) fn wake(&self) {
        self.task.borrow().iter().for_each(Waker::wake_by_ref);
    }

    /// Runs `work`, which is polled after every request. It is not polled again once the socket is closed.
    pub(super) async fn until_closed<T>(&self, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
        future::or(poll_fn(|context| self.poll_closed(context).map(Err)), work).await
    }

    fn poll_closed(&self, context: &Context<'_>) -> Poll<io::Error> {
        if let Some(reason) = self.close_reason.get() {
            return Poll::Ready(io::Error::other(reason));
        }
        self.task.borrow_mut().get_or_insert_with(|| context.waker().clone()).clone_from(context.waker());
        Poll::Pending
    }
}
