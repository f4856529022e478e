//! A blocking HTTP/2 and gRPC connection that can also violate the protocols.
//!
//! [`Conn`] connects a [`test_client::Client`] to a socket. It sends exactly the headers and bytes that it is
//! given, and reports exactly what it receives, down to the sequence of frames. It has no background thread,
//! so frames are processed only during a method call. Many streams may be open at once.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, StreamOwned};
pub use test_client::StreamEnd;
use test_client::frame::{self, FRAME_SIZE_MAX, WINDOW_DEFAULT, WINDOW_MAX, setting};
pub use test_client::frame::{Frame, FrameKind, PREFACE, flag};
pub use test_client::grpc::{Message, Request, Status, compress, frame_message, messages};
use test_client::{Client, hpack};

/// Default timeout for reads and writes. It only detects hangs, and is much longer than etcd's own request
/// timeout of 7 s.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// Identifies a stream within one connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct StreamId(u32);

/// Everything that was received on one stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamResponse {
    /// The header blocks in order. For a gRPC call, the last one holds the trailers.
    pub blocks: Vec<Vec<(String, String)>>,
    /// The contents of the DATA frames, without the parts that have already been taken.
    pub body: Vec<u8>,
    /// The sequence of frame types, with consecutive DATA frames listed once: `HEADERS DATA HEADERS+END`.
    pub shape: String,
    /// The way in which the stream ended.
    pub end: StreamEnd,
}

impl StreamResponse {
    /// Returns the gRPC status from the last header block, if it has one.
    pub fn status(&self) -> Option<Status> {
        Status::from_headers(self.blocks.last()?)
    }

    /// Splits the body into gRPC messages.
    ///
    /// # Errors
    ///
    /// Fails if the body is not a sequence of complete, valid messages.
    pub fn messages(&self) -> io::Result<Vec<Message>> {
        messages(&self.body)
    }
}

/// A socket, or a TLS session on it.
pub trait ByteStream: Read + Write + Debug + Send + Sync {}

impl<T: Read + Write + Debug + Send + Sync> ByteStream for T {}

/// The client configuration for each [`TlsPort`].
static TLS_PORTS: Mutex<BTreeMap<SocketAddr, Arc<ClientConfig>>> = Mutex::new(BTreeMap::new());

/// An address to which [`Conn::open`] connects with TLS, for as long as this value exists. Workloads, watchers and
/// faults know a member only by its address, and therefore work with and without TLS.
#[derive(Debug)]
pub(super) struct TlsPort(SocketAddr);

impl TlsPort {
    pub(super) fn register(address: SocketAddr, config: Arc<ClientConfig>) -> TlsPort {
        TLS_PORTS.lock().unwrap_or_else(PoisonError::into_inner).insert(address, config);
        TlsPort(address)
    }
}

impl Drop for TlsPort {
    fn drop(&mut self) {
        TLS_PORTS.lock().unwrap_or_else(PoisonError::into_inner).remove(&self.0);
    }
}

/// Connects to a client port without sending anything. If the port uses TLS, the stream offers `protocol` through ALPN.
///
/// # Errors
///
/// Fails if the connection cannot be established.
pub fn connect(address: SocketAddr, protocol: &str) -> io::Result<Box<dyn ByteStream>> {
    let socket = TcpStream::connect(address)?;
    socket.set_nodelay(true)?;
    socket.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    let config = TLS_PORTS.lock().unwrap_or_else(PoisonError::into_inner).get(&address).cloned();
    let Some(mut config) = config.map(Arc::unwrap_or_clone) else { return Ok(Box::new(socket)) };
    config.alpn_protocols = vec![protocol.into()];
    let name = ServerName::try_from("localhost").expect("localhost is a valid server name");
    let session = ClientConnection::new(Arc::new(config), name).map_err(io::Error::other)?;
    Ok(Box::new(StreamOwned::new(session, socket)))
}

/// An HTTP/2 connection to a server.
#[derive(Debug)]
pub struct Conn {
    socket: TcpStream,
    stream: BufReader<Box<dyn ByteStream>>,
    client: Client,
    /// Number of DATA bytes received since the last connection-level WINDOW_UPDATE was sent.
    uncredited: usize,
}

impl Conn {
    /// Sets the read timeout, which is [`RESPONSE_TIMEOUT`] by default.
    ///
    /// # Errors
    ///
    /// Fails if `timeout` is zero.
    pub fn set_read_timeout(&mut self, timeout: Duration) -> io::Result<()> {
        self.socket.set_read_timeout(Some(timeout))
    }

    /// Returns the address of this end of the connection.
    ///
    /// # Errors
    ///
    /// Fails if the kernel cannot report it.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    /// Connects and sends the preface. The receive windows are set to their maximum, so that flow control
    /// does not slow the server down. The connection uses TLS if `address` belongs to a
    /// [cluster with TLS](super::cluster::Cluster::start_with_tls).
    ///
    /// # Errors
    ///
    /// Fails if the connection cannot be established.
    pub fn open(address: SocketAddr) -> io::Result<Conn> {
        let config = TLS_PORTS.lock().unwrap_or_else(PoisonError::into_inner).get(&address).cloned();
        match config {
            Some(config) => Conn::open_tls(address, &config),
            None => Conn::open_with(address, |socket| socket),
        }
    }

    /// Works like [`Conn::open`], but uses TLS with the server name `localhost`.
    ///
    /// # Errors
    ///
    /// Fails if the connection or the handshake does.
    pub fn open_tls(address: SocketAddr, config: &Arc<ClientConfig>) -> io::Result<Conn> {
        let name = ServerName::try_from("localhost").expect("localhost is a valid server name");
        let session = ClientConnection::new(Arc::clone(config), name).map_err(io::Error::other)?;
        Conn::open_with(address, |socket| StreamOwned::new(session, socket))
    }

    fn open_with<S: ByteStream + 'static>(
        address: SocketAddr,
        wrap: impl FnOnce(TcpStream) -> S,
    ) -> io::Result<Conn> {
        let socket = TcpStream::connect(address)?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        socket.set_write_timeout(Some(RESPONSE_TIMEOUT))?;
        let stream: Box<dyn ByteStream> = Box::new(wrap(socket.try_clone()?));
        let stream = BufReader::with_capacity(64 << 10, stream);
        let mut client = Client::new(&[(setting::INITIAL_WINDOW_SIZE, WINDOW_MAX)]);
        client.grant(0, WINDOW_MAX - WINDOW_DEFAULT);
        let mut conn = Conn { socket, stream, client, uncredited: 0 };
        conn.flush()?;
        Ok(conn)
    }

    /// Sends `request` and waits for the complete response.
    ///
    /// # Errors
    ///
    /// Fails on an I/O or HTTP/2 error, including a timeout.
    pub fn exchange(&mut self, request: &Request) -> io::Result<StreamResponse> {
        let stream = self.start(request)?;
        self.finish(stream)
    }

    /// Sends `request` on a new stream without waiting for the response.
    ///
    /// This blocks while the send window is exhausted. If the server ends the stream early, the rest of the
    /// body is not sent.
    ///
    /// # Errors
    ///
    /// Fails on an I/O or HTTP/2 error, including a timeout.
    pub fn start(&mut self, request: &Request) -> io::Result<StreamId> {
        let id = self.client.open(&hpack::literals(&request.headers));
        if request.end && request.body.is_empty() {
            self.client.send_data(id, &[], true);
        }
        let mut rest = request.body.as_slice();
        while !rest.is_empty() && !self.has_ended(StreamId(id)) {
            let (part, after) = rest.split_at(rest.len().min(self.client.send_window(id)));
            if part.is_empty() {
                self.flush()?;
                self.process_frame()?;
            } else {
                self.client.send_data(id, part, request.end && after.is_empty());
            }
            rest = after;
        }
        self.flush()?;
        Ok(StreamId(id))
    }

    /// Waits until `stream` has ended and returns everything received on it.
    ///
    /// # Errors
    ///
    /// Returns `TimedOut` or `WouldBlock` if nothing arrives within the read timeout, and other errors for
    /// I/O or HTTP/2 failures.
    ///
    /// # Panics
    ///
    /// Panics if `stream` has already been finished or cancelled.
    pub fn finish(&mut self, stream: StreamId) -> io::Result<StreamResponse> {
        while self.client.streams[&stream.0].end.is_none() {
            self.process_frame()?;
        }
        let stream = self.client.streams.remove(&stream.0).expect("the loop above found the stream");
        let end = stream.end.expect("the loop above waited for the end");
        let (body, shape) = (stream.body.into(), stream.shape.join(" "));
        Ok(StreamResponse { blocks: stream.blocks, body, shape, end })
    }

    /// Returns the identifiers and values of all settings received so far, in order.
    pub fn server_settings(&self) -> &[(u16, u32)] {
        &self.client.server_settings
    }

    /// Sends one frame without validating it or applying flow control.
    ///
    /// # Errors
    ///
    /// Fails if writing to the connection fails.
    pub fn send(&mut self, frame: &Frame) -> io::Result<()> {
        frame.write(self.stream.get_mut())
    }

    /// Shuts the connection down in both directions.
    ///
    /// # Errors
    ///
    /// Fails if the socket is no longer connected.
    pub fn close(&mut self) -> io::Result<()> {
        self.socket.shutdown(Shutdown::Both)
    }

    /// Processes frames until the server closes the connection, which ends all open streams.
    ///
    /// # Errors
    ///
    /// Fails on an I/O or HTTP/2 error, including a timeout.
    pub fn drain(&mut self) -> io::Result<()> {
        loop {
            match self.process_frame() {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
                Err(error) => return Err(error),
            }
        }
    }

    /// Opens a call to the method at `path` and sends only its headers.
    ///
    /// # Errors
    ///
    /// Fails if writing to the connection fails.
    pub fn open_stream(&mut self, path: &str) -> io::Result<StreamId> {
        self.start(&Request { body: Vec::new(), end: false, ..Request::grpc(path, &[]) })
    }

    /// Sends one message. Flow control is not checked, so the message must fit into the send window.
    ///
    /// # Errors
    ///
    /// Fails if writing to the connection fails.
    pub fn send_message(&mut self, stream: StreamId, message: &[u8]) -> io::Result<()> {
        self.client.send_data(stream.0, &frame_message(message, false), false);
        self.flush()
    }

    /// Closes the sending side of `stream`.
    ///
    /// # Errors
    ///
    /// Fails if writing to the connection fails.
    pub fn half_close(&mut self, stream: StreamId) -> io::Result<()> {
        self.client.send_data(stream.0, &[], true);
        self.flush()
    }

    /// Cancels the call with RST_STREAM and discards everything received on it.
    ///
    /// # Errors
    ///
    /// Fails if writing to the connection fails.
    pub fn cancel(&mut self, stream: StreamId) -> io::Result<()> {
        self.client.streams.remove(&stream.0);
        self.stream.get_mut().write_all(&frame::reset(stream.0))
    }

    /// Returns whether the call has ended. If the server ended it, [`Conn::finish`] returns the details.
    pub fn has_ended(&self, stream: StreamId) -> bool {
        self.client.streams.get(&stream.0).is_none_or(|stream| stream.end.is_some())
    }

    /// Returns the next message of a call, or `None` if the call has ended or no message arrives within
    /// `limit`.
    ///
    /// # Errors
    ///
    /// Fails on an I/O or HTTP/2 error.
    pub fn recv_message(&mut self, stream: StreamId, limit: Duration) -> io::Result<Option<Vec<u8>>> {
        let deadline = Instant::now() + limit;
        loop {
            if let Some(message) = self.take_message(stream) {
                return Ok(Some(message));
            }
            if self.has_ended(stream) || !self.has_input(deadline)? {
                return Ok(None);
            }
            self.process_frame()?;
        }
    }

    /// Returns the next message that has already been received in full, without reading from the socket.
    pub fn take_message(&mut self, stream: StreamId) -> Option<Vec<u8>> {
        self.client.streams.get_mut(&stream.0)?.take_message().map(Vec::from)
    }

    /// Removes and returns the body bytes received so far, regardless of message boundaries.
    ///
    /// If there are none, it waits for some. It returns `None` once the stream has ended. Use it for bodies
    /// that are too large to collect in memory.
    ///
    /// # Errors
    ///
    /// Fails on an I/O or HTTP/2 error, including a timeout.
    pub fn take_body(&mut self, stream: StreamId) -> io::Result<Option<Vec<u8>>> {
        loop {
            let Some(stream) = self.client.streams.get_mut(&stream.0) else { return Ok(None) };
            if !stream.body.is_empty() {
                return Ok(Some(std::mem::take(&mut stream.body).into()));
            }
            if stream.end.is_some() {
                return Ok(None);
            }
            self.process_frame()?;
        }
    }

    /// Waits until a byte is available or `deadline` passes. Nothing is consumed, so reaching the deadline
    /// cannot leave a frame half read.
    fn has_input(&mut self, deadline: Instant) -> io::Result<bool> {
        let wait = deadline.saturating_duration_since(Instant::now()).max(Duration::from_millis(1));
        self.socket.set_read_timeout(Some(wait))?;
        let filled = self.stream.fill_buf().map(|_| ());
        self.socket.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        match filled {
            Err(error) if matches!(error.kind(), io::ErrorKind::TimedOut | io::ErrorKind::WouldBlock) => {
                Ok(false)
            }
            filled => filled.map(|()| true),
        }
    }

    /// Reads and handles one frame. If the connection has closed, ends every open stream instead, or returns
    /// the error if there is none.
    fn process_frame(&mut self) -> io::Result<()> {
        let frame = match Frame::read(&mut self.stream) {
            Ok(frame) => frame,
            Err(error)
                if matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset) =>
            {
                if self.client.streams.values().all(|stream| stream.end.is_some()) {
                    return Err(error);
                }
                self.client.streams.values_mut().for_each(|stream| stream.finish(StreamEnd::Closed));
                return Ok(());
            }
            Err(error) => return Err(error),
        };
        if frame.kind == FrameKind::Data {
            self.uncredited += frame.payload.len();
            // Only a stream of gigabytes, such as a snapshot, uses up its window.
            let credit = self.client.streams.get(&frame.stream).map(|stream| stream.credit);
            if credit.is_some_and(|credit| credit < u64::from(WINDOW_MAX / 4)) {
                self.client.grant(frame.stream, WINDOW_MAX / 2);
            }
        }
        // Batch the window updates. Sending one for every small response would add to the measured latency.
        if self.uncredited >= FRAME_SIZE_MAX {
            self.client.grant(0, std::mem::take(&mut self.uncredited) as u32);
        }
        self.client.handle_frame(&frame)?;
        self.flush()
    }

    fn flush(&mut self) -> io::Result<()> {
        self.stream.get_mut().write_all(&std::mem::take(&mut self.client.output))
    }
}

/// Encodes the headers of `request` as HEADERS and CONTINUATION frames. `flags` are added to the first frame,
/// and END_HEADERS to the last.
///
/// # Errors
///
/// The frames are written to memory, so no error occurs in practice.
pub fn header_frames(stream: u32, request: &Request, flags: u8) -> io::Result<Vec<u8>> {
    Ok(frame::headers(stream, &hpack::literals(&request.headers), flags))
}
