//! Connects the dispatcher of a frontend thread to that of the replica thread.
//!
//! There are two paths:
//!
//! - gRPC calls that need the replica, such as writes, travel in batches over a [`BatchQueue`].
//! - The HTTP endpoints request the replica's status through a separate queue.

use std::cell::RefCell;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Instant;

use engine::replica::{Fatal, Replica};
use service::forward::{ForwardedRequest, ForwardedResponse};
use service::{ConnId, Dispatcher};
use tokio::sync::{Notify, mpsc, oneshot};

use super::batch_queue::{BatchQueue, batch_queues};
use crate::http::ReplicaQueries;
use crate::telemetry::status::ReplicaStatus;

/// A call of [`ReplicaQueries::status`] that a frontend thread hands to the replica thread.
pub(super) struct StatusQuery {
    pub update_metrics: bool,
    pub respond_to: oneshot::Sender<Option<ReplicaStatus>>,
}

/// A frontend thread's handle to the replica thread.
pub(super) struct ReplicaHandle {
    wake: Arc<Notify>,
    queries: mpsc::UnboundedSender<StatusQuery>,
    queue: RefCell<BatchQueue<ForwardedRequest, ForwardedResponse>>,
}

/// The part of the replica thread's end of a [`ReplicaHandle`] for which tasks wait.
pub(super) struct ForwardReceiver {
    /// Notified when the frontend thread needs the replica thread to run an iteration.
    pub wake: Arc<Notify>,
    pub queries: mpsc::UnboundedReceiver<StatusQuery>,
}

impl ReplicaHandle {
    /// Makes the replica thread run an iteration, in which it handles the requests of this thread's read
    /// view.
    pub(super) fn wake(&self) {
        self.wake.notify_one();
    }

    /// Passes the responses that have arrived to `dispatcher`. Every iteration starts with this.
    pub(super) fn receive_responses(&self, now: Instant, dispatcher: &mut Dispatcher) {
        let Ok(()) = self.queue.borrow_mut().receive(|batch| {
            dispatcher.handle_responses(now, batch);
            Ok::<(), Infallible>(())
        });
    }

    /// Sends the requests that `dispatcher` has forwarded, as far as the queue has room.
    pub(super) fn send_requests(&self, dispatcher: &mut Dispatcher) {
        self.queue.borrow_mut().send(|batch| dispatcher.poll_requests(batch));
    }

    /// Ends an iteration. Returns `true` if the queues have work for another one.
    pub(super) fn prepare_to_sleep(&self, dispatcher: &Dispatcher) -> bool {
        self.queue.borrow().prepare_to_sleep(true, dispatcher.has_requests())
    }
}

impl ReplicaQueries for ReplicaHandle {
    async fn status(&self, update_metrics: bool) -> Option<ReplicaStatus> {
        let (respond_to, response) = oneshot::channel();
        self.queries.send(StatusQuery { update_metrics, respond_to }).ok()?;
        response.await.ok()?
    }
}

/// The replica thread's ends of the queues of all frontend threads.
#[derive(Default)]
pub(super) struct FrontendQueues {
    queues: RefCell<Vec<(ConnId, BatchQueue<ForwardedResponse, ForwardedRequest>)>>,
}

impl FrontendQueues {
    /// Connects `dispatcher` to a new frontend thread, which `wake_frontend` wakes.
    pub(super) fn add(
        &self,
        dispatcher: &mut Dispatcher,
        wake_frontend: Arc<Notify>,
    ) -> (ReplicaHandle, ForwardReceiver) {
        let wake = Arc::new(Notify::new());
        let (frontend_end, replica_end) = batch_queues(wake_frontend, Arc::clone(&wake));
        self.queues.borrow_mut().push((dispatcher.connections_mut().accept_frontend(), replica_end));
        let (sender, receiver) = mpsc::unbounded_channel();
        (
            ReplicaHandle { wake: Arc::clone(&wake), queries: sender, queue: RefCell::new(frontend_end) },
            ForwardReceiver { wake, queries: receiver },
        )
    }

    /// Passes the requests that have arrived to `dispatcher`. Every iteration starts with this.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal`] if stored data that a call needs is corrupt.
    pub(super) fn receive_requests(
        &self,
        now: Instant,
        dispatcher: &mut Dispatcher,
        replica: &mut Replica,
    ) -> Result<(), Fatal> {
        self.queues.borrow_mut().iter_mut().try_for_each(|(frontend, queue)| {
            queue.receive(|batch| dispatcher.handle_requests(now, *frontend, batch, replica))
        })
    }

    /// Sends the responses of `dispatcher`, as far as the queues have room.
    pub(super) fn send_responses(&self, dispatcher: &mut Dispatcher) {
        for (frontend, queue) in self.queues.borrow_mut().iter_mut() {
            queue.send(|batch| dispatcher.connections_mut().poll_responses(*frontend, batch));
        }
    }

    /// Ends an iteration. Returns `true` if the queues have work for another one.
    pub(super) fn prepare_to_sleep(&self, dispatcher: &mut Dispatcher) -> bool {
        let mut has_more = false;
        for (frontend, queue) in self.queues.borrow_mut().iter_mut() {
            has_more |= queue.prepare_to_sleep(
                dispatcher.connections().wants_input(*frontend),
                dispatcher.connections().has_responses(*frontend),
            );
        }
        has_more
    }
}
