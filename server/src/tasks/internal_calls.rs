//! Requests that the server makes to its own replica, without a connection.
//!
//! Health checks, automatic compaction and startup use them. Each request is passed to the dispatcher with an
//! ID, and the event loop hands the result to the task that is waiting for that ID.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::rc::Rc;
use std::time::Instant;

use engine::error::ApiError;
use engine::replica::Replica;
use engine::types::Revision;
use net::service::Dispatcher;

use crate::context::{LoopState, ThreadContext};
use crate::runtime::LocalNotify;

/// The internal requests of the replica thread that are in progress.
pub(crate) struct InternalCalls {
    context: Rc<ThreadContext<Replica>>,
    waiters: RefCell<HashMap<u64, Rc<Waiter>>>,
    next_id: Cell<u64>,
}

#[derive(Default)]
struct Waiter {
    completed: LocalNotify,
    result: Cell<Option<Result<(), ApiError>>>,
}

impl InternalCalls {
    pub fn new(context: Rc<ThreadContext<Replica>>) -> InternalCalls {
        InternalCalls { context, waiters: RefCell::default(), next_id: Cell::new(0) }
    }

    /// Waits until a linearizable read could be served: the leader has confirmed a read index, and this
    /// member has applied it.
    ///
    /// # Errors
    ///
    /// Returns the error that a client's read would get, such as a timeout when there is no quorum.
    pub async fn linearizable_read(&self) -> Result<(), ApiError> {
        self.call(|dispatcher, id, replica| dispatcher.internal_read(Instant::now(), id, replica)).await
    }

    /// Compares a hash of this member's data with the hashes of the other members.
    ///
    /// # Errors
    ///
    /// Fails if the data differs.
    pub async fn check_for_corruption(&self) -> Result<(), ApiError> {
        self.call(|dispatcher, id, replica| dispatcher.internal_corruption_check(id, replica)).await
    }

    /// Proposes a compaction to `revision` and waits for its result.
    ///
    /// # Errors
    ///
    /// Returns the error that a client's `Compact` call would get.
    pub async fn compact(&self, revision: Revision) -> Result<(), ApiError> {
        self.call(|dispatcher, id, replica| {
            dispatcher.internal_compact(Instant::now(), id, revision, replica)
        })
        .await
    }

    /// Wakes the tasks whose requests `dispatcher` has completed. The event loop calls this in every
    /// iteration.
    pub fn deliver_results(&self, dispatcher: &mut Dispatcher) {
        while let Some((id, result)) = dispatcher.poll_internal() {
            if let Some(waiter) = self.waiters.borrow_mut().remove(&id) {
                waiter.result.set(Some(result));
                waiter.completed.notify();
            }
        }
    }

    async fn call(&self, submit: impl FnOnce(&mut Dispatcher, u64, &mut Replica)) -> Result<(), ApiError> {
        if self.context.is_store_closed.get() {
            return Err(ApiError::Reopening);
        }
        let id = self.next_id.replace(self.next_id.get() + 1);
        let waiter = Rc::new(Waiter::default());
        self.waiters.borrow_mut().insert(id, Rc::clone(&waiter));
        {
            let LoopState { store, dispatcher } = &mut *self.context.state.borrow_mut();
            submit(dispatcher, id, store);
        }
        self.context.wake();
        waiter.completed.wait().await;
        waiter.result.take().expect("the result is set before the waiter is notified")
    }
}
