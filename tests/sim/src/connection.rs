//! The client's end of a gRPC connection, together with the socket that carries it.
//!
//! A [`Connection`] writes real HTTP/2 frames and parses those of the server. It is more permissive than a
//! gRPC library, because simulated clients must be able to misbehave: they may leave a message unfinished,
//! withhold flow-control credit, or stop reading from the socket. The socket has no latency.
//!
//! The client ignores the server's flow-control windows. The server returns credit as it reads each frame, so
//! the windows are never exceeded at the time when it reads.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use engine::error::{ApiError, Code};
use net::grpc::frame::{self as grpc_frame, Parsed};
use net::h2::Reason;
use net::h2::frame::{self, Frame, flag, kind};
use net::h2::settings::{WINDOW_DEFAULT, WINDOW_MAX};
use net::hpack::{Decoder, Encoder, FieldList};

/// The number of bytes that the socket of a client that does not read accepts.
const SOCKET_BUFFER_BYTES: usize = 8 << 10;

/// The maximum decoded size of the headers of a response, in bytes.
const HEADERS_BYTES_MAX: usize = 4 << 10;

/// The identifier of HTTP/2's `SETTINGS_INITIAL_WINDOW_SIZE`.
const INITIAL_WINDOW_SIZE: u16 = 4;

/// How a client takes the server's responses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reading {
    /// The client reads its socket and returns flow-control credit at once.
    Eager,
    /// The client reads its socket, but returns credit only in [`Connection::grant_credit`].
    OnRequest,
    /// The client never reads its socket.
    Never,
}

/// The reason why a call did not succeed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CallFailure {
    /// The server returned one of etcd's errors.
    Api(ApiError),
    /// The server returned another gRPC status code and message.
    Status(u32, String),
    /// The server reset the stream with this HTTP/2 error code.
    Reset(u32),
}

impl CallFailure {
    /// Returns whether the server ended the call to protect its own resources.
    pub fn is_refusal(&self) -> bool {
        match *self {
            CallFailure::Api(_) => false,
            CallFailure::Status(code, _) => code == Code::ResourceExhausted as u32,
            CallFailure::Reset(code) => code == Reason::EnhanceYourCalm as u32,
        }
    }
}

/// A call that the server has ended.
#[derive(Debug)]
pub struct EndedCall {
    /// The value that was passed to [`Connection::begin`].
    pub tag: usize,
    /// The complete response messages that had not been taken yet.
    pub messages: Vec<Bytes>,
    /// The final status.
    pub status: Result<(), CallFailure>,
}

/// A call in flight.
#[derive(Debug)]
struct Stream {
    tag: usize,
    /// The received part of the next message.
    partial: Vec<u8>,
    messages: Vec<Bytes>,
    /// The number of bytes that the server may still send.
    credit: u32,
}

/// The client's end of one connection. Calls are identified by their HTTP/2 stream ID.
#[derive(Debug)]
pub struct Connection {
    reading: Reading,
    /// The initial flow-control window of each stream, in bytes.
    window: u32,
    encoder: Encoder,
    decoder: Decoder,
    next_stream: u32,
    streams: BTreeMap<u32, Stream>,
    ended: VecDeque<EndedCall>,
    /// Bytes that the client has written and the server has not read.
    sent: Vec<u8>,
    /// Bytes that the server has written and the client has not parsed.
    received: Vec<u8>,
}

impl Connection {
    /// Creates a connection and sends the preface. `window` is the initial window of each stream, in bytes.
    pub fn new(reading: Reading, window: u32) -> Connection {
        let mut sent = frame::PREFACE.to_vec();
        let setting = [&INITIAL_WINDOW_SIZE.to_be_bytes()[..], &window.to_be_bytes()].concat();
        frame::put(&mut sent, kind::SETTINGS, 0, 0, &setting);
        // No run receives 2 GiB, so the window of the connection never needs another update.
        frame::put_window_update(&mut sent, 0, WINDOW_MAX - WINDOW_DEFAULT);
        Connection {
            reading,
            window,
            encoder: Encoder::new(),
            decoder: Decoder::new(),
            next_stream: 1,
            streams: BTreeMap::new(),
            ended: VecDeque::new(),
            sent,
            received: Vec::new(),
        }
    }

    /// Starts a call of the method at `path`, and returns its stream ID. `tag` identifies the call in the
    /// [`EndedCall`].
    pub fn begin(&mut self, path: &str, tag: usize) -> u32 {
        let stream = self.next_stream;
        self.next_stream += 2;
        let fields = [
            (":method", &b"POST"[..]),
            (":scheme", b"http"),
            (":path", path.as_bytes()),
            ("te", b"trailers"),
            ("content-type", b"application/grpc"),
        ];
        let mut block = Vec::new();
        self.encoder.encode(&fields, &mut block);
        frame::put(&mut self.sent, kind::HEADERS, flag::END_HEADERS, stream, &block);
        let state = Stream { tag, partial: Vec::new(), messages: Vec::new(), credit: self.window };
        self.streams.insert(stream, state);
        stream
    }

    /// Starts a call that has a single request message, and returns its stream ID.
    pub fn call(&mut self, path: &str, tag: usize, message: &[u8]) -> u32 {
        let stream = self.begin(path, tag);
        self.send_body(stream, message.len(), message, true);
        stream
    }

    /// Sends a request message and keeps the request stream open.
    pub fn send(&mut self, stream: u32, message: &[u8]) {
        self.send_body(stream, message.len(), message, false);
    }

    /// Announces a message of twice the length of `half`, and sends only `half`.
    pub fn send_half(&mut self, stream: u32, half: &[u8]) {
        self.send_body(stream, 2 * half.len(), half, false);
    }

    fn send_body(&mut self, stream: u32, announced_len: usize, bytes: &[u8], is_last: bool) {
        let body = [&grpc_frame::prefix(false, announced_len as u64)[..], bytes].concat();
        let mut parts = body.chunks(frame::PAYLOAD_LEN_MAX).peekable();
        while let Some(part) = parts.next() {
            let flags = if is_last && parts.peek().is_none() { flag::END_STREAM } else { 0 };
            frame::put(&mut self.sent, kind::DATA, flags, stream, part);
        }
    }

    /// Cancels a call. It produces no [`EndedCall`].
    pub fn cancel(&mut self, stream: u32) {
        if self.streams.remove(&stream).is_some() {
            frame::put_reset(&mut self.sent, stream, Reason::Cancel);
        }
    }

    /// Lets the server send `bytes` bytes on a stream, unless it may still send more than half as many.
    pub fn grant_credit(&mut self, stream: u32, bytes: u32) {
        if let Some(state) = self.streams.get_mut(&stream).filter(|state| state.credit <= bytes / 2) {
            frame::put_window_update(&mut self.sent, stream, bytes - state.credit);
            state.credit = bytes;
        }
    }

    /// Removes and returns the complete messages that a call in flight has received.
    pub fn take_messages(&mut self, stream: u32) -> Vec<Bytes> {
        self.streams.get_mut(&stream).map(|state| std::mem::take(&mut state.messages)).unwrap_or_default()
    }

    /// Returns the next call that the server has ended.
    pub fn poll_ended(&mut self) -> Option<EndedCall> {
        self.ended.pop_front()
    }

    /// Returns the bytes that wait for the server to read them.
    pub fn sent(&self) -> &[u8] {
        &self.sent
    }

    /// Records that the server has read the first `bytes` bytes of [`Connection::sent`].
    pub fn consume_sent(&mut self, bytes: usize) {
        self.sent.drain(..bytes);
    }

    /// Writes the server's output to the socket, and returns the number of bytes that the socket accepted.
    ///
    /// # Panics
    ///
    /// Panics if the server violates HTTP/2 or gRPC.
    pub fn receive(&mut self, output: &[u8]) -> usize {
        if self.reading == Reading::Never {
            let accepted = output.len().min(SOCKET_BUFFER_BYTES - self.received.len());
            self.received.extend_from_slice(&output[..accepted]);
            return accepted;
        }
        // The socket accepts all output, and the server writes only whole frames.
        let mut rest = output;
        while !rest.is_empty() {
            let frame = Frame::take(&mut rest).expect("the server sends valid frames");
            self.on_frame(&frame.expect("the server's output ends with a whole frame"));
        }
        output.len()
    }

    fn on_frame(&mut self, frame: &Frame<'_>) {
        match frame.kind {
            kind::DATA => self.on_data(frame.stream, frame.payload),
            kind::HEADERS => self.on_headers(frame.stream, frame.payload),
            kind::RST_STREAM => {
                let code = frame::read_u31(frame.payload).expect("a reset has an error code");
                self.end(frame.stream, Err(CallFailure::Reset(code)));
            }
            kind::SETTINGS if !frame.has(flag::ACK) => {
                frame::put(&mut self.sent, kind::SETTINGS, flag::ACK, 0, &[]);
            }
            _ => {}
        }
    }

    fn on_data(&mut self, stream: u32, payload: &[u8]) {
        let Some(state) = self.streams.get_mut(&stream) else { return };
        let credit = state.credit.checked_sub(payload.len() as u32);
        state.credit = credit.expect("the server stays within the flow-control window");
        state.partial.extend_from_slice(payload);
        let mut parsed = 0;
        while let Ok(Parsed::Message { message, .. }) =
            grpc_frame::parse(&state.partial[parsed..], usize::MAX)
        {
            state.messages.push(Bytes::copy_from_slice(message));
            parsed += grpc_frame::PREFIX_LEN + message.len();
        }
        state.partial.drain(..parsed);
        if self.reading == Reading::Eager {
            self.grant_credit(stream, self.window);
        }
    }

    fn on_headers(&mut self, stream: u32, block: &[u8]) {
        let mut fields = FieldList::new(HEADERS_BYTES_MAX);
        self.decoder.decode(block, &mut fields).expect("the server sends valid headers");
        let value = |wanted: &[u8]| {
            let field = fields.iter_text().find(|(name, _)| *name == wanted);
            field.map(|(_, value)| String::from_utf8_lossy(value))
        };
        let Some(code) = value(b"grpc-status") else { return };
        let code: u32 = code.parse().expect("a gRPC status is a number");
        if code == 0 {
            let partial = self.streams.get(&stream).map_or(0, |state| state.partial.len());
            assert_eq!(partial, 0, "a call succeeded in the middle of a message");
            return self.end(stream, Ok(()));
        }
        let message = value(b"grpc-message").unwrap_or_default();
        let known = ApiError::ALL.iter().find(|error| error.code() as u32 == code && error.text() == message);
        let failure =
            known.map_or_else(|| CallFailure::Status(code, message.into()), |e| CallFailure::Api(*e));
        self.end(stream, Err(failure));
    }

    fn end(&mut self, stream: u32, status: Result<(), CallFailure>) {
        if let Some(Stream { tag, messages, .. }) = self.streams.remove(&stream) {
            self.ended.push_back(EndedCall { tag, messages, status });
        }
    }
}
