//! Reads from an HTTP/2 connection and passes the bytes to the dispatcher.
//!
//! Each connection has one task that only reads. Output is sent by the event loop (see `flush`).

use std::future::poll_fn;
use std::io;
use std::rc::Rc;
use std::time::Instant;

use engine::replica::view::StoreHandle;
use service::ConnKind;
use service::http::endpoints::Port;

use super::handler::ConnectionHandler;
use super::limits::{ConnectionPermit, ServedAs};
use super::socket::Http2Socket;
use crate::context::LoopState;
use crate::runtime::Stream;

/// Number of consecutive reads that did not have to wait, after which the task yields.
///
/// A client can send a frame for each frame that it receives, and so keep its socket readable throughout a
/// response of many megabytes. Without this limit, the executor would not poll for I/O during that time, and
/// completed WAL writes would go unnoticed.
const READS_BEFORE_YIELD: usize = 4;

/// A read counts as one more read for each multiple of this size, because it can contain thousands of frames.
const BYTES_PER_COUNTED_READ: usize = 32 << 10;

/// Maximum number of bytes that are discarded after the server has ended its side of a connection. A client only
/// sends flow-control credit and PING frames while it reads the rest.
const DISCARDED_BYTES_MAX: usize = 256 << 10;

/// Serves an HTTP/2 connection until it closes. `head` holds the bytes that have already been read from it.
pub(super) async fn serve<H: ConnectionHandler>(
    handler: Rc<H>,
    stream: Stream,
    permit: &ConnectionPermit,
    port: Rc<Port>,
    kind: ConnKind,
    head: Vec<u8>,
) -> io::Result<()> {
    let socket = handler.connections().open(stream, permit.handle.remote, kind);
    permit.handle.served.replace(Some(ServedAs::Http2(Rc::clone(&socket))));
    let mut reader = Reader { handler, socket, port, unconsumed: head };
    let outcome = reader.run().await;
    reader.handler.connections().close(&reader.socket);
    outcome
}

/// The state of a connection's reading task.
struct Reader<H> {
    handler: Rc<H>,
    socket: Rc<Http2Socket>,
    port: Rc<Port>,
    /// Input that the dispatcher has not consumed yet.
    unconsumed: Vec<u8>,
}

impl<H: ConnectionHandler> Reader<H> {
    /// Reads and dispatches input until the connection closes.
    async fn run(&mut self) -> io::Result<()> {
        let context = Rc::clone(&self.handler.connections().context);
        let mut wants_input = self.dispatch(0)?;
        let (mut reads_without_wait, mut discarded_bytes) = (0, 0);
        loop {
            if !wants_input {
                // Backpressure: too much output is pending, or the client has used up its share.
                if !self.socket.wait_until_unblocked().await {
                    return Ok(());
                }
                wants_input = self.dispatch(0)?;
                continue;
            }
            if reads_without_wait >= READS_BEFORE_YIELD {
                context.runtime.yield_to_io().await;
                reads_without_wait = 0;
            }
            let (len, waited) = self.read().await?;
            if len == 0 {
                return Ok(());
            }
            reads_without_wait =
                if waited { 0 } else { reads_without_wait + 1 } + len / BYTES_PER_COUNTED_READ;
            if self.socket.has_ended_output() {
                discarded_bytes += len;
                if discarded_bytes > DISCARDED_BYTES_MAX {
                    return Ok(());
                }
                continue;
            }
            wants_input = self.dispatch(len)?;
        }
    }

    /// Copies the unconsumed input to the start of the thread's read buffer and reads more bytes after it. Returns the
    /// number of bytes read, and whether the read had to wait.
    ///
    /// The caller must call [`Reader::dispatch`] before it yields, because other tasks use the same buffer.
    async fn read(&self) -> io::Result<(usize, bool)> {
        let (read_buffer, start) = (&self.handler.connections().context.read_buffer, self.unconsumed.len());
        let mut waited = false;
        let read = poll_fn(|context| {
            let mut buffer = read_buffer.borrow_mut();
            buffer[..start].copy_from_slice(&self.unconsumed);
            let read = self.socket.poll_read(context, &mut buffer[start..]);
            waited |= read.is_pending();
            read
        });
        let len = read.await?;
        Ok((len, waited))
    }

    /// Passes the unconsumed input and the `len` bytes that were just read to the dispatcher. Returns whether
    /// the task should read more.
    fn dispatch(&mut self, len: usize) -> io::Result<bool> {
        let now = Instant::now();
        let (connections, socket) = (self.handler.connections(), &*self.socket);
        let context = &connections.context;
        let mut state = context.state.borrow_mut();
        let LoopState { store, dispatcher } = &mut *state;
        let buffer = context.read_buffer.borrow();
        let mut input = if len > 0 { &buffer[..self.unconsumed.len() + len] } else { &self.unconsumed[..] };
        let handled = dispatcher.handle_input(now, socket.id, &mut input, &mut store.pin());
        // Usually all input was consumed, and this does not allocate.
        if len > 0 || input.len() < self.unconsumed.len() {
            self.unconsumed = input.to_vec();
        }
        let wants_input = dispatcher.connections().wants_input(socket.id);
        if let Some(limit) =
            dispatcher.connections_mut().http2(socket.id).and_then(|server| server.take_limit())
        {
            context.rejections.record(limit, socket.remote);
        }
        while let Some(request) = dispatcher.connections_mut().http(socket.id).poll_request() {
            let served =
                Rc::clone(&self.handler).serve_http_request(socket.id, Rc::clone(&self.port), request);
            context.runtime.spawn_local(served);
        }
        context.wake();
        match handled {
            Err(fatal) => context.exit_fatal(&fatal),
            Ok(Err(error)) => {
                context.rejections.record(error.text, socket.remote);
                // Send the reason to the client, but only if the socket accepts it without waiting.
                let _ = connections.flusher.try_send(socket, &mut state);
                Err(io::Error::other(error.to_string()))
            }
            Ok(Ok(())) => Ok(wants_input),
        }
    }
}
