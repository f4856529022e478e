//! Forwards work from a frontend thread to the replica thread.
//!
//! There are two paths:
//!
//! - gRPC calls that need the replica, such as writes, travel over a *channel*. A channel is an HTTP/2
//!   connection on a Unix socket pair, on which the frontend's dispatcher acts as one client on behalf of all
//!   of its own.
//! - The HTTP endpoints request the replica's status or a read index through a queue.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io;
use std::os::unix::net::UnixStream;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Instant;

use engine::error::ApiError;
use engine::replica::view::ReadView;
use futures_io::{AsyncRead, AsyncWrite};
use net::dial::OutboundSocket;
use net::service::{ChannelId, Dispatcher};
use tokio::sync::{Notify, mpsc, oneshot};

use super::frontend_handles::FrontendSignals;
use crate::context::ThreadContext;
use crate::http::ReplicaQueries;
use crate::runtime::{Runtime, Stream};
use crate::telemetry::status::ReplicaStatus;

/// A channel or a query that a frontend thread hands to the replica thread.
pub(super) enum Forwarded {
    /// The server end of a new channel.
    Channel(UnixStream),
    /// A call of [`ReplicaQueries::status`].
    Status { update_metrics: bool, respond_to: oneshot::Sender<Option<ReplicaStatus>> },
    /// A call of [`ReplicaQueries::linearizable_read`].
    ReadIndex { respond_to: oneshot::Sender<Result<(), ApiError>> },
}

/// A frontend thread's handle to the replica thread.
#[derive(Clone)]
pub(super) struct ReplicaHandle {
    wake: Arc<Notify>,
    forwarded: mpsc::UnboundedSender<Forwarded>,
}

/// The replica thread's end of a [`ReplicaHandle`].
pub(super) struct ForwardReceiver {
    /// Notified when the frontend thread needs the replica thread to run an iteration.
    pub wake: Arc<Notify>,
    pub forwarded: mpsc::UnboundedReceiver<Forwarded>,
}

/// Creates both ends of the link between one frontend thread and the replica thread.
pub(super) fn replica_channel() -> (ReplicaHandle, ForwardReceiver) {
    let wake = Arc::new(Notify::new());
    let (sender, receiver) = mpsc::unbounded_channel();
    (
        ReplicaHandle { wake: Arc::clone(&wake), forwarded: sender },
        ForwardReceiver { wake, forwarded: receiver },
    )
}

impl ReplicaHandle {
    /// Makes the replica thread run an iteration, in which it handles the requests of this thread's read
    /// view.
    pub fn wake(&self) {
        self.wake.notify_one();
    }

    /// Sends the query that `build` returns and waits for its result. Returns `None` if the replica thread has
    /// stopped.
    async fn query<T>(&self, build: impl FnOnce(oneshot::Sender<T>) -> Forwarded) -> Option<T> {
        let (respond_to, response) = oneshot::channel();
        self.forwarded.send(build(respond_to)).ok()?;
        response.await.ok()
    }

    /// Creates the socket pair of a channel, sends one end to the replica thread, and returns the other.
    fn connect(&self, runtime: Runtime) -> io::Result<Stream> {
        let (client_end, server_end) = UnixStream::pair()?;
        self.forwarded.send(Forwarded::Channel(server_end)).map_err(io::Error::other)?;
        runtime.dial(OutboundSocket::from_unix(client_end)?)
    }
}

impl ReplicaQueries for ReplicaHandle {
    async fn status(&self, update_metrics: bool) -> Option<ReplicaStatus> {
        self.query(|respond_to| Forwarded::Status { update_metrics, respond_to }).await?
    }

    async fn linearizable_read(&self) -> Result<(), ApiError> {
        self.query(|respond_to| Forwarded::ReadIndex { respond_to }).await.unwrap_or(Err(ApiError::Stopped))
    }
}

/// The sockets of a frontend thread's channels. The dispatcher holds their protocol state.
///
/// There is normally one channel. When it is about to run out of HTTP/2 stream IDs, the dispatcher asks for a
/// new one, and the old one is closed after its last call.
pub(super) struct ForwardChannels {
    context: Rc<ThreadContext<ReadView>>,
    replica: ReplicaHandle,
    signals: Arc<FrontendSignals>,
    /// The open channels, oldest first.
    channels: RefCell<Vec<Rc<ChannelSocket>>>,
}

impl ForwardChannels {
    pub fn new(
        context: Rc<ThreadContext<ReadView>>,
        replica: ReplicaHandle,
        signals: Arc<FrontendSignals>,
    ) -> Rc<ForwardChannels> {
        Rc::new(ForwardChannels { context, replica, signals, channels: RefCell::default() })
    }

    /// Opens the channel that `dispatcher` uses for new calls. Exits the process on failure.
    pub fn open_channel(self: &Rc<Self>, dispatcher: &mut Dispatcher) {
        let stream = self.replica.connect(self.context.runtime).unwrap_or_else(|error| {
            self.context
                .log
                .fatal("frontend thread cannot connect to the replica thread", &[("error", &error)])
        });
        let channel = Rc::new(ChannelSocket {
            id: dispatcher.open_channel(),
            stream: RefCell::new(stream),
            is_blocked: Cell::new(false),
            is_retired: Cell::new(false),
        });
        self.channels.borrow_mut().push(Rc::clone(&channel));
        self.context.runtime.spawn_local(Rc::clone(self).receive_responses(channel));
    }

    /// Opens and closes channels as `dispatcher` requires, and sends its forwarded requests. If a socket is
    /// full, a new task sends the rest.
    pub fn flush(self: &Rc<Self>, dispatcher: &mut Dispatcher) {
        if dispatcher.needs_new_channel() {
            self.open_channel(dispatcher);
        }
        let mut channels = self.channels.borrow_mut();
        while let Some(idle) = dispatcher.poll_idle_channel() {
            channels.extract_if(.., |channel| channel.id == idle).for_each(|channel| channel.retire());
        }
        for channel in channels.iter().filter(|channel| !channel.is_blocked.get()) {
            if channel.poll_send(&mut Context::from_waker(Waker::noop()), dispatcher).is_ready() {
                continue;
            }
            channel.is_blocked.set(true);
            let (context, channel) = (Rc::clone(&self.context), Rc::clone(channel));
            self.context.runtime.spawn_local(async move {
                context.runtime.yield_to_io().await;
                poll_fn(|task| channel.poll_send(task, &mut context.state.borrow_mut().dispatcher)).await;
                channel.is_blocked.set(false);
                context.wake();
            });
        }
    }

    /// Passes the replica thread's responses to the dispatcher until the channel closes. Losing a channel
    /// that is still in use is fatal, except during shutdown.
    async fn receive_responses(self: Rc<Self>, channel: Rc<ChannelSocket>) {
        let context = &self.context;
        let mut unconsumed = Vec::new();
        let error = loop {
            let read = poll_fn(|task| {
                let mut buffer = context.read_buffer.borrow_mut();
                buffer[..unconsumed.len()].copy_from_slice(&unconsumed);
                Pin::new(&mut *channel.stream.borrow_mut()).poll_read(task, &mut buffer[unconsumed.len()..])
            });
            let len = match read.await {
                Ok(0) => break "the replica thread closed the connection".to_owned(),
                Ok(len) => len,
                Err(error) => break error.to_string(),
            };
            // No other task has run since the read, so the shared buffer still holds its data.
            let buffer = context.read_buffer.borrow();
            let mut input = &buffer[..unconsumed.len() + len];
            let handled = context.state.borrow_mut().dispatcher.handle_forwarded(
                Instant::now(),
                channel.id,
                &mut input,
            );
            if let Err(error) = handled {
                break error.to_string();
            }
            unconsumed = input.to_vec();
            context.wake();
        };
        if channel.is_retired.get() {
            return;
        }
        if !self.signals.is_drain_requested() {
            context
                .log
                .fatal("frontend thread lost its connection to the replica thread", &[("error", &error)]);
        }
        context.state.borrow_mut().dispatcher.fail_channels();
        context.wake();
    }
}

/// The frontend thread's end of one channel.
struct ChannelSocket {
    id: ChannelId,
    stream: RefCell<Stream>,
    /// Whether a task is waiting for the socket to become writable.
    is_blocked: Cell<bool>,
    /// Whether the channel was closed on purpose, after its last call.
    is_retired: Cell<bool>,
}

impl ChannelSocket {
    /// Sends the dispatcher's output for this channel until there is none left.
    fn poll_send(&self, task: &mut Context<'_>, dispatcher: &mut Dispatcher) -> Poll<()> {
        while !dispatcher.channel_output(self.id).is_empty() {
            let sent =
                Pin::new(&mut *self.stream.borrow_mut()).poll_write(task, dispatcher.channel_output(self.id));
            match sent {
                Poll::Ready(Ok(sent)) => dispatcher.consume_channel_output(self.id, sent),
                // The receiving task sees the failure too, and handles it.
                Poll::Ready(Err(_)) => return Poll::Ready(()),
                Poll::Pending => return Poll::Pending,
            }
        }
        Poll::Ready(())
    }

    fn retire(&self) {
        self.is_retired.set(true);
        self.stream.borrow_mut().shutdown();
    }
}
