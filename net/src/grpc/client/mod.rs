//! The client side of gRPC over HTTP/2, as a sans-IO state machine. The server uses it to call itself, for
//! example when a frontend thread forwards calls to the replica thread.
//!
//! The caller passes received bytes to [`Client::poll_event`] until it returns `None`, and writes
//! [`Client::output`] to the socket. Response messages are delivered in chunks as they arrive, and are never
//! buffered in full. A call's receive window reopens only on [`Client::release`], so a slow consumer applies
//! backpressure to the server.
//!
//! The client follows RFC 9113 and gRPC's `PROTOCOL-HTTP2.md`, but it supports neither message compression
//! nor padded frames.

use std::collections::{BTreeSet, HashMap};

use super::frame::{PREFIX_LEN, prefix};
use super::status::{Code, Status, code_of, percent_decoded};
use crate::h2::flow::SendWindow;
use crate::h2::frame::{self, Frame, HEAD_LEN, PAYLOAD_LEN_MAX, PREFACE, flag, kind};
use crate::h2::settings::{PeerSettings, WINDOW_DEFAULT, WINDOW_MAX};
use crate::h2::{ConnectionError, Reason};
use crate::hpack::encode::{Encoder, Field};
use crate::hpack::{Decoder, FieldList};

/// Receive window of each call, in bytes. It is small because thousands of calls may belong to clients that
/// are not reading.
const WINDOW: u32 = 64 << 10;

/// Maximum decoded size of the headers or trailers of a response.
const FIELDS_BYTES_MAX: usize = 64 << 10;

/// Maximum length of a header value supplied by the caller. No valid auth token is longer.
const VALUE_LEN_MAX: usize = 4 << 10;

/// Maximum total length of the header values supplied by the caller. Together with their names and the fixed
/// headers, they must fit in one frame.
const VALUES_LEN_MAX: usize = PAYLOAD_LEN_MAX - (2 << 10);

/// The placeholder that replaces an oversized header value. It is not a valid auth token either.
const TOO_LONG: &[u8] = b"too long";

/// Capacity that the output buffer retains, and the minimum number of sent bytes at which it is compacted.
const OUTPUT_RETAINED_BYTES_MAX: usize = 256 << 10;

/// The stream ID from which new calls should use another connection. About a million IDs remain for calls
/// that start before that connection is ready.
const STREAM_ID_ROLLOVER: u32 = if cfg!(test) { 21 } else { WINDOW_MAX - (1 << 21) };

/// Identifies a call on one [`Client`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClientCallId(u32);

/// An event received from the server.
#[derive(Debug, PartialEq, Eq)]
pub enum Event<'a> {
    /// A response message starts. Its contents follow in [`Event::Bytes`] events.
    Message {
        /// The call that the message belongs to.
        call: ClientCallId,
        /// The length of the message, in bytes.
        len: u64,
    },
    /// A chunk of the current response message arrived.
    Bytes {
        /// The call that the chunk belongs to.
        call: ClientCallId,
        /// The chunk, borrowed from the input.
        bytes: &'a [u8],
    },
    /// The call has ended.
    End {
        /// The call that ended.
        call: ClientCallId,
        /// The final status of the call.
        status: Status,
    },
}

/// The client side of one gRPC connection.
#[derive(Debug)]
pub struct Client {
    calls: HashMap<u32, Call>,
    next_stream_id: u32,
    encoder: Encoder,
    decoder: Decoder,
    fields: FieldList,
    /// Buffer for the header block that is being received or encoded.
    block: Vec<u8>,
    out: Vec<u8>,
    sent: usize,
    settings: PeerSettings,
    window: SendWindow,
    /// The stream IDs of calls whose queued data is blocked by flow control.
    blocked: BTreeSet<u32>,
    /// Bytes received since the last WINDOW_UPDATE for the connection.
    consumed: u32,
    /// The DATA frame that is currently being read.
    body: Option<DataFrame>,
}

#[derive(Debug)]
struct Call {
    window: SendWindow,
    /// Request bytes that are blocked by flow control.
    queue: Vec<u8>,
    request: RequestState,
    /// The prefix of the next response message, of which `prefix_len` bytes have arrived.
    prefix: [u8; PREFIX_LEN],
    prefix_len: usize,
    message_left: u64,
    /// Bytes received since the last WINDOW_UPDATE for this call.
    consumed: u32,
}

/// The state of the sending side of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RequestState {
    Open,
    /// END_STREAM will be sent with the last of the queued data.
    Ending,
    /// END_STREAM has been sent.
    Ended,
}

#[derive(Clone, Copy, Debug)]
struct DataFrame {
    stream: u32,
    left: usize,
}

impl Default for Client {
    fn default() -> Client {
        Client::new()
    }
}

impl Client {
    /// Creates the state for a new connection. The output already contains the preface and the client's
    /// SETTINGS.
    pub fn new() -> Client {
        let mut out = PREFACE.to_vec();
        let window = WINDOW.to_be_bytes();
        // Setting 4 is INITIAL_WINDOW_SIZE. The connection window is opened fully, so that only the per-call
        // windows limit the server.
        frame::put(&mut out, kind::SETTINGS, 0, 0, &[&[0, 4][..], &window].concat());
        frame::put_window_update(&mut out, 0, WINDOW_MAX - WINDOW_DEFAULT);
        Client {
            calls: HashMap::new(),
            next_stream_id: 1,
            encoder: Encoder::new(),
            decoder: Decoder::new(),
            fields: FieldList::new(FIELDS_BYTES_MAX),
            block: Vec::new(),
            out,
            sent: 0,
            settings: PeerSettings::default(),
            window: SendWindow::new(WINDOW_DEFAULT),
            blocked: BTreeSet::new(),
            consumed: 0,
            body: None,
        }
    }

    /// Returns whether new calls should use this connection. It returns `false` when stream IDs are about to
    /// run out.
    pub fn accepts_calls(&self) -> bool {
        self.next_stream_id < STREAM_ID_ROLLOVER
    }

    /// Starts a call to the method at `path`, with `fields` as additional headers.
    ///
    /// A value longer than 4 KiB, or one that would bring the total above 14 KiB, is replaced by a
    /// placeholder that is not a valid auth token.
    ///
    /// # Panics
    ///
    /// Panics if `path` and the header names are so long that the headers do not fit in one frame.
    pub fn begin(&mut self, path: &str, fields: &[Field<'_>]) -> ClientCallId {
        let stream = self.next_stream_id;
        self.next_stream_id += 2;
        let mut all: Vec<Field<'_>> = vec![
            (":method", b"POST"),
            (":scheme", b"http"),
            (":path", path.as_bytes()),
            (":authority", b"localhost"),
            ("content-type", b"application/grpc"),
            ("te", b"trailers"),
        ];
        let mut capacity = VALUES_LEN_MAX;
        all.extend(fields.iter().map(|&(name, value)| {
            let value = if value.len() <= VALUE_LEN_MAX.min(capacity) { value } else { TOO_LONG };
            capacity = capacity.saturating_sub(value.len());
            (name, value)
        }));
        self.block.clear();
        self.encoder.encode(&all, &mut self.block);
        assert!(
            self.block.len() <= PAYLOAD_LEN_MAX,
            "{} bytes of headers do not fit in one frame",
            self.block.len()
        );
        frame::put(&mut self.out, kind::HEADERS, flag::END_HEADERS, stream, &self.block);
        self.block.clear();
        self.calls.insert(
            stream,
            Call {
                window: SendWindow::new(self.settings.initial_window_size),
                queue: Vec::new(),
                request: RequestState::Open,
                prefix: [0; PREFIX_LEN],
                prefix_len: 0,
                message_left: 0,
                consumed: 0,
            },
        );
        ClientCallId(stream)
    }

    /// Sends a request message, queueing what flow control does not allow yet. `is_last` also ends the
    /// request. Does nothing if the call has ended.
    pub fn send(&mut self, ClientCallId(stream): ClientCallId, message: &[u8], is_last: bool) {
        let Some(call) = self.calls.get_mut(&stream) else { return };
        call.queue.extend_from_slice(&prefix(false, message.len() as u64));
        call.queue.extend_from_slice(message);
        if is_last {
            call.request = RequestState::Ending;
        }
        self.send_queued(stream);
    }

    /// Ends the request after any queued messages. The response may continue.
    pub fn end(&mut self, ClientCallId(stream): ClientCallId) {
        let Some(call) = self.calls.get_mut(&stream) else { return };
        call.request = RequestState::Ending;
        self.send_queued(stream);
    }

    /// Cancels a call. No further events are reported for it.
    pub fn cancel(&mut self, ClientCallId(stream): ClientCallId) {
        if self.calls.remove(&stream).is_some() {
            self.blocked.remove(&stream);
            frame::put_reset(&mut self.out, stream, Reason::Cancel);
        }
    }

    /// Signals that the caller can accept more data for this call. Reopens the call's receive window if at
    /// least half of it has been used.
    pub fn release(&mut self, ClientCallId(stream): ClientCallId) {
        if self.needs_window_update(ClientCallId(stream))
            && let Some(call) = self.calls.get_mut(&stream)
        {
            frame::put_window_update(&mut self.out, stream, std::mem::take(&mut call.consumed));
        }
    }

    /// Returns whether [`Client::release`] would send a WINDOW_UPDATE for this call.
    pub fn needs_window_update(&self, ClientCallId(stream): ClientCallId) -> bool {
        self.calls.get(&stream).is_some_and(|call| call.consumed >= WINDOW / 2)
    }

    /// Returns the number of request bytes of this call that are blocked by flow control.
    pub fn queued(&self, ClientCallId(stream): ClientCallId) -> usize {
        self.calls.get(&stream).map_or(0, |call| call.queue.len())
    }

    /// Returns the number of calls in flight.
    pub fn len(&self) -> usize {
        self.calls.len()
    }

    /// Returns whether no call is in flight.
    pub fn is_empty(&self) -> bool {
        self.calls.is_empty()
    }

    /// Returns the bytes that are waiting to be written to the socket.
    pub fn output(&self) -> &[u8] {
        &self.out[self.sent..]
    }

    /// Records that the first `bytes` bytes of [`Self::output`] were written. `bytes` must not exceed its
    /// length.
    pub fn consume_output(&mut self, bytes: usize) {
        self.sent += bytes;
        if self.sent == self.out.len() {
            self.out.clear();
            self.out.shrink_to(OUTPUT_RETAINED_BYTES_MAX);
            self.sent = 0;
        } else if self.sent >= OUTPUT_RETAINED_BYTES_MAX.max(self.out.len() / 2) {
            // Under sustained load the buffer may never become empty, so discard the part that has been sent.
            self.out.drain(..self.sent);
            self.sent = 0;
        }
    }

    /// Consumes bytes from the front of `input` until they produce an event. Returns `None` if more input is
    /// needed; any bytes left in `input` are an incomplete frame.
    ///
    /// # Errors
    ///
    /// Returns an error if the server violates the protocol or sends GOAWAY with an error code. The
    /// connection and all of its calls have then failed.
    pub fn poll_event<'i>(&mut self, input: &mut &'i [u8]) -> Result<Option<Event<'i>>, ConnectionError> {
        loop {
            if let Some(body) = self.body {
                match self.take_body(body, input) {
                    Some(event) => return Ok(Some(event)),
                    None if input.is_empty() => return Ok(None),
                    None => continue,
                }
            }
            if let Some(head) = input.first_chunk::<HEAD_LEN>()
                && head[3] == kind::DATA
            {
                let left = u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize;
                let stream =
                    frame::read_u31(&head[5..]).expect("a frame header ends with a four-byte stream ID");
                *input = &input[HEAD_LEN..];
                self.body = Some(DataFrame { stream, left });
                self.on_data_received(stream, left as u32);
                continue;
            }
            let Some(frame) = Frame::take(input)? else { return Ok(None) };
            if let Some(event) = self.on_frame(&frame)? {
                return Ok(Some(event));
            }
        }
    }

    /// Consumes the next part of the current DATA frame. Returns `None` if that produces no event, for
    /// example because the frame or the input is exhausted.
    fn take_body<'i>(&mut self, body: DataFrame, input: &mut &'i [u8]) -> Option<Event<'i>> {
        let available = body.left.min(input.len());
        if available == 0 {
            if body.left == 0 {
                self.body = None;
            }
            return None;
        }
        let mut take = |len: usize| {
            let (taken, rest) = input.split_at(len);
            *input = rest;
            self.body = Some(DataFrame { left: body.left - len, ..body });
            taken
        };
        // Discard data for a call that has been cancelled.
        let Some(call) = self.calls.get_mut(&body.stream) else {
            take(available);
            return None;
        };
        if call.message_left > 0 {
            let bytes = take(available.min(usize::try_from(call.message_left).unwrap_or(usize::MAX)));
            call.message_left -= bytes.len() as u64;
            return Some(Event::Bytes { call: ClientCallId(body.stream), bytes });
        }
        let part = take(available.min(PREFIX_LEN - call.prefix_len));
        call.prefix[call.prefix_len..call.prefix_len + part.len()].copy_from_slice(part);
        call.prefix_len += part.len();
        if call.prefix_len < PREFIX_LEN {
            return None;
        }
        call.prefix_len = 0;
        let [_, len @ ..] = call.prefix;
        call.message_left = u64::from(u32::from_be_bytes(len));
        Some(Event::Message { call: ClientCallId(body.stream), len: call.message_left })
    }

    fn on_data_received(&mut self, stream: u32, bytes: u32) {
        self.consumed += bytes;
        if self.consumed >= WINDOW_MAX / 2 {
            frame::put_window_update(&mut self.out, 0, std::mem::take(&mut self.consumed));
        }
        if let Some(call) = self.calls.get_mut(&stream) {
            call.consumed += bytes;
        }
    }

    fn on_frame(&mut self, frame: &Frame<'_>) -> Result<Option<Event<'static>>, ConnectionError> {
        match frame.kind {
            kind::HEADERS | kind::CONTINUATION => {
                self.block.extend_from_slice(frame.payload);
                if frame.has(flag::END_HEADERS) {
                    return self.on_fields(frame.stream);
                }
            }
            kind::RST_STREAM if self.remove_call(frame.stream) => {
                let status = Status::new(Code::Unavailable, "the server reset the call");
                return Ok(Some(Event::End { call: ClientCallId(frame.stream), status }));
            }
            kind::SETTINGS if !frame.has(flag::ACK) => {
                let before = self.settings.initial_window_size;
                self.settings.apply(frame.payload)?;
                self.encoder.set_table_size(self.settings.header_table_size);
                frame::put(&mut self.out, kind::SETTINGS, flag::ACK, 0, &[]);
                let change = i64::from(self.settings.initial_window_size) - i64::from(before);
                if self.calls.values_mut().any(|call| !call.window.adjust(change)) {
                    return Err(overflow());
                }
                self.send_all_queued();
            }
            kind::PING if !frame.has(flag::ACK) => {
                frame::put(&mut self.out, kind::PING, flag::ACK, 0, frame.payload);
            }
            kind::WINDOW_UPDATE => {
                let more = i64::from(frame::read_u31(frame.payload).unwrap_or(0));
                let window = match frame.stream {
                    0 => Some(&mut self.window),
                    stream => self.calls.get_mut(&stream).map(|call| &mut call.window),
                };
                if window.is_some_and(|window| !window.adjust(more)) {
                    return Err(overflow());
                }
                match frame.stream {
                    0 => self.send_all_queued(),
                    stream => self.send_queued(stream),
                }
            }
            kind::GOAWAY => {
                let reason = frame.payload.get(4..).and_then(frame::read_u31).unwrap_or(0);
                if reason != Reason::NoError as u32 {
                    return Err(ConnectionError {
                        reason: Reason::NoError,
                        text: "server closed the connection",
                    });
                }
            }
            _ => {}
        }
        Ok(None)
    }

    /// Handles a complete header block. Initial headers are ignored, and a block with `grpc-status` ends the
    /// call.
    fn on_fields(&mut self, stream: u32) -> Result<Option<Event<'static>>, ConnectionError> {
        let decoded = self.decoder.decode(&self.block, &mut self.fields);
        self.block.clear();
        if decoded.is_err() {
            return Err(ConnectionError {
                reason: Reason::CompressionError,
                text: "malformed response headers",
            });
        }
        let value = |header_name: &[u8]| {
            self.fields.iter_text().find(|(name, _)| *name == header_name).map(|(_, value)| value)
        };
        let Some(code) = value(b"grpc-status") else { return Ok(None) };
        let status = Status::new(code_of(code), percent_decoded(value(b"grpc-message").unwrap_or_default()));
        Ok(self.remove_call(stream).then_some(Event::End { call: ClientCallId(stream), status }))
    }

    fn remove_call(&mut self, stream: u32) -> bool {
        self.blocked.remove(&stream);
        self.calls.remove(&stream).is_some()
    }

    fn send_all_queued(&mut self) {
        for stream in self.blocked.clone() {
            self.send_queued(stream);
        }
    }

    /// Writes as much of a call's queued data as flow control allows.
    fn send_queued(&mut self, stream: u32) {
        let Some(call) = self.calls.get_mut(&stream) else { return };
        let capacity = call.queue.len().min(call.window.available()).min(self.window.available());
        let is_all = capacity == call.queue.len();
        let ends = is_all && call.request == RequestState::Ending;
        let mut parts = call.queue[..capacity].chunks(PAYLOAD_LEN_MAX).peekable();
        while let Some(part) = parts.next() {
            let is_last = ends && parts.peek().is_none();
            frame::put(&mut self.out, kind::DATA, if is_last { flag::END_STREAM } else { 0 }, stream, part);
        }
        if ends {
            if capacity == 0 {
                frame::put(&mut self.out, kind::DATA, flag::END_STREAM, stream, &[]);
            }
            call.request = RequestState::Ended;
        }
        call.window.take(capacity);
        self.window.take(capacity);
        call.queue.drain(..capacity);
        match is_all {
            true => self.blocked.remove(&stream),
            false => self.blocked.insert(stream),
        };
    }
}

fn overflow() -> ConnectionError {
    ConnectionError { reason: Reason::FlowControlError, text: "flow-control window overflow" }
}

#[cfg(test)]
mod tests;
