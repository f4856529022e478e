//! Forwards work from a frontend thread to the replica thread.
//!
//! There are three paths, one for each variant of [`Forwarded`]:
//!
//! - gRPC calls that need the replica, such as writes, travel over a *channel*. A channel is an HTTP/2
//!   connection on a Unix socket pair, on which the frontend's dispatcher acts as one client on behalf of all
//!   of its own.
//! - An HTTP/1 connection is proxied byte for byte through a socket pair of its own.
//! - A non-gRPC HTTP request that arrived over HTTP/2 is sent through a queue.

use std::cell::{Cell, RefCell};
use std::future::{pending, poll_fn};
use std::io;
use std::net::SocketAddr;
use std::os::unix::net::UnixStream;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Instant;

use engine::replica::view::ReadView;
use futures_io::{AsyncRead, AsyncWrite};
use futures_lite::io::split;
use futures_lite::{AsyncReadExt, AsyncWriteExt, future};
use net::dial::OutboundSocket;
use net::grpc::HttpRequest;
use net::http::endpoints::{Port, Response};
use net::service::{ChannelId, Dispatcher};
use tokio::sync::{Notify, mpsc, oneshot};

use super::frontend_handles::FrontendSignals;
use crate::conn::SniffedConn;
use crate::conn::http1::TimedStream;
use crate::context::ThreadContext;
use crate::runtime::{Runtime, Stream};

/// Buffer size for each direction of a proxied connection.
const PROXY_BUFFER_BYTES: usize = 16 << 10;

/// A connection or request that a frontend thread hands to the replica thread.
pub(super) enum Forwarded {
    /// The server end of a new channel.
    Channel(UnixStream),
    /// The server end of a proxied HTTP/1 connection. `remote` and `port` describe the original connection.
    Connection { stream: UnixStream, remote: Option<SocketAddr>, port: Port },
    /// A non-gRPC HTTP request that arrived over HTTP/2.
    Request { request: HttpRequest, port: Port, respond_to: oneshot::Sender<Response> },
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

    /// Has the replica thread respond to `request`. The response is a 503 if that thread is shutting down.
    pub async fn forward_request(&self, request: &HttpRequest, port: &Port) -> Response {
        let (respond_to, response) = oneshot::channel();
        let sent = self.forwarded.send(Forwarded::Request {
            request: request.clone(),
            port: port.clone(),
            respond_to,
        });
        match (sent, response.await) {
            (Ok(()), Ok(response)) => response,
            _ => Response { status: 503, headers: Vec::new(), body: String::new() },
        }
    }

    /// Proxies an HTTP/1 connection to the replica thread, until that thread closes it or it times out.
    pub async fn proxy_connection(&self, runtime: Runtime, conn: SniffedConn) -> io::Result<()> {
        let SniffedConn { stream, remote, port, head, deadline, .. } = conn;
        // Only the replica thread parses the requests, so it enforces their timeouts. This thread can only
        // detect a client that stops reading, which is the rule for streamed responses.
        deadline.update(|timer| timer.on_streaming(Instant::now()));
        let mut upstream =
            self.connect(runtime, |stream| Forwarded::Connection { stream, remote, port: (*port).clone() })?;
        upstream.send(&head).await?;
        let client = TimedStream { stream, deadline: Rc::clone(&deadline) };
        deadline.timeout(proxy(client, upstream)).await.transpose()?;
        Ok(())
    }

    /// Creates a socket pair, sends one end to the replica thread wrapped by `wrap`, and returns the other.
    fn connect(&self, runtime: Runtime, wrap: impl FnOnce(UnixStream) -> Forwarded) -> io::Result<Stream> {
        let (client_end, server_end) = UnixStream::pair()?;
        self.forwarded.send(wrap(server_end)).map_err(io::Error::other)?;
        runtime.dial(OutboundSocket::from_unix(client_end)?)
    }
}

/// Copies data in both directions until `upstream` closes or an error occurs.
async fn proxy(client: TimedStream<Stream>, upstream: Stream) -> io::Result<()> {
    let ((client_reader, client_writer), (upstream_reader, upstream_writer)) =
        (split(client), split(upstream));
    let requests = async {
        copy_and_close(client_reader, upstream_writer).await?;
        // A client that has finished sending may still be waiting for its response.
        pending().await
    };
    future::or(requests, copy_and_close(upstream_reader, client_writer)).await
}

/// Copies `from` to `to` until the end of the stream, then closes `to` for writing.
///
/// Unlike `futures_lite::io::copy`, this flushes after every write. A TLS stream would otherwise hold back
/// the data.
async fn copy_and_close(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) -> io::Result<()> {
    let mut buffer = vec![0; PROXY_BUFFER_BYTES];
    loop {
        let len = from.read(&mut buffer).await?;
        if len == 0 {
            return to.close().await;
        }
        to.write_all(&buffer[..len]).await?;
        to.flush().await?;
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
        let stream = self.replica.connect(self.context.runtime, Forwarded::Channel).unwrap_or_else(|error| {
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
