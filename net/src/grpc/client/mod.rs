//! gRPC over HTTP/2 from the client's side, sans-IO: for calls that one core of the server passes on to another.
//!
//! The driver hands in what it received, with [`Client::poll_event`] until it says `None`, and sends [`Client::output`].
//! Messages come in pieces, as they arrive: nobody holds an answer as a whole. A call's window opens again when its
//! user says so ([`Client::release`]), so an answer waits at the server until its reader has room.
//!
//! Any server will do that keeps to RFC 9113 and gRPC's `PROTOCOL-HTTP2.md`. Nothing is compressed.

use std::collections::{BTreeSet, HashMap};

use super::frame::{PREFIX_LEN, prefix};
use super::status::{Code, Status, code_of, percent_decoded};
use crate::h2::flow::SendWindow;
use crate::h2::frame::{self, Frame, HEAD_LEN, PAYLOAD_LEN_MAX, PREFACE, flag, kind};
use crate::h2::settings::{PeerSettings, WINDOW_DEFAULT, WINDOW_MAX};
use crate::h2::{ConnectionError, Reason};
use crate::hpack::encode::{Encoder, Field};
use crate::hpack::{Decoder, FieldList};

/// What a server may send of one answer before its reader has room again. There may be thousands, of clients that do not read.
const WINDOW: u32 = 64 << 10;

/// Decoded fields of an answer.
const FIELDS_BYTES_MAX: usize = 64 << 10;

/// Longest value of a field that a caller may choose. No token is longer.
const VALUE_LEN_MAX: usize = 4 << 10;

/// All of these values together: with their names and what every call says they must fit into one frame.
const VALUES_LEN_MAX: usize = PAYLOAD_LEN_MAX - (2 << 10);

/// What is sent instead: no token either.
const TOO_LONG: &[u8] = b"too long";

/// Room for output that is kept, sent or not.
const OUTPUT_KEPT_BYTES_MAX: usize = 256 << 10;

/// Beyond this number another connection should take new calls; there are a million numbers left for those that come before
/// it does.
const FULL_FROM: u32 = if cfg!(test) { 21 } else { WINDOW_MAX - (1 << 21) };

/// A call under way.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(u32);

/// What the server said.
#[derive(Debug, PartialEq, Eq)]
pub enum Event<'a> {
    /// The next message of an answer begins.
    Message {
        /// The call.
        call: Ticket,
        /// Bytes to come.
        len: u64,
    },
    /// More bytes of it.
    Bytes {
        /// The call.
        call: Ticket,
        /// From the input.
        bytes: &'a [u8],
    },
    /// The call is over.
    End {
        /// The call.
        call: Ticket,
        /// How.
        status: Status,
    },
}

/// One connection.
#[derive(Debug)]
pub struct Client {
    calls: HashMap<u32, Call>,
    next: u32,
    encoder: Encoder,
    decoder: Decoder,
    fields: FieldList,
    /// Fields that did not end in their first frame.
    block: Vec<u8>,
    out: Vec<u8>,
    sent: usize,
    settings: PeerSettings,
    window: SendWindow,
    /// Calls with bytes that wait for windows.
    blocked: BTreeSet<u32>,
    /// Received since the connection's window was opened again.
    owed: u32,
    /// The DATA frame in the midst of which the input is.
    body: Option<Body>,
}

#[derive(Debug)]
struct Call {
    window: SendWindow,
    /// What waits for windows.
    queue: Vec<u8>,
    request: Request,
    /// The prefix of the next message, as far as it is there.
    prefix: [u8; PREFIX_LEN],
    prefix_len: usize,
    message_left: u64,
    /// Received since its window was opened again.
    owed: u32,
}

/// How far a request has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Request {
    Open,
    /// It ends with what is queued.
    Ending,
    /// The server knows.
    Ended,
}

#[derive(Clone, Copy, Debug)]
struct Body {
    stream: u32,
    left: usize,
}

impl Default for Client {
    fn default() -> Client {
        Client::new()
    }
}

impl Client {
    /// A connection just opened; what it begins with is in the output.
    pub fn new() -> Client {
        let mut out = PREFACE.to_vec();
        let window = WINDOW.to_be_bytes();
        // INITIAL_WINDOW_SIZE; the connection's own is no limit.
        frame::put(&mut out, kind::SETTINGS, 0, 0, &[&[0, 4][..], &window].concat());
        frame::put_window_update(&mut out, 0, WINDOW_MAX - WINDOW_DEFAULT);
        Client {
            calls: HashMap::new(),
            next: 1,
            encoder: Encoder::new(),
            decoder: Decoder::new(),
            fields: FieldList::new(FIELDS_BYTES_MAX),
            block: Vec::new(),
            out,
            sent: 0,
            settings: PeerSettings::default(),
            window: SendWindow::new(WINDOW_DEFAULT),
            blocked: BTreeSet::new(),
            owed: 0,
            body: None,
        }
    }

    /// Whether the connection has numbers left for more calls than may come at once.
    pub fn takes_calls(&self) -> bool {
        self.next < FULL_FROM
    }

    /// Begins a call of the method at `path`, with further fields. Values that are too long for a token are replaced.
    pub fn begin(&mut self, path: &str, fields: &[Field<'_>]) -> Ticket {
        let stream = self.next;
        self.next += 2;
        let mut all: Vec<Field<'_>> = vec![
            (":method", b"POST"),
            (":scheme", b"http"),
            (":path", path.as_bytes()),
            (":authority", b"localhost"),
            ("content-type", b"application/grpc"),
            ("te", b"trailers"),
        ];
        let mut room = VALUES_LEN_MAX;
        all.extend(fields.iter().map(|&(name, value)| {
            let value = if value.len() <= VALUE_LEN_MAX.min(room) { value } else { TOO_LONG };
            room = room.saturating_sub(value.len());
            (name, value)
        }));
        self.block.clear();
        self.encoder.encode(&all, &mut self.block);
        assert!(self.block.len() <= PAYLOAD_LEN_MAX, "{} bytes of fields", self.block.len());
        frame::put(&mut self.out, kind::HEADERS, flag::END_HEADERS, stream, &self.block);
        self.block.clear();
        self.calls.insert(
            stream,
            Call {
                window: SendWindow::new(self.settings.initial_window_size),
                queue: Vec::new(),
                request: Request::Open,
                prefix: [0; PREFIX_LEN],
                prefix_len: 0,
                message_left: 0,
                owed: 0,
            },
        );
        Ticket(stream)
    }

    /// Sends a message; `is_last` ends the request.
    pub fn send(&mut self, Ticket(stream): Ticket, message: &[u8], is_last: bool) {
        let Some(call) = self.calls.get_mut(&stream) else { return };
        call.queue.extend_from_slice(&prefix(false, message.len() as u64));
        call.queue.extend_from_slice(message);
        if is_last {
            call.request = Request::Ending;
        }
        self.pump(stream);
    }

    /// Ends the request.
    pub fn end(&mut self, Ticket(stream): Ticket) {
        let Some(call) = self.calls.get_mut(&stream) else { return };
        call.request = Request::Ending;
        self.pump(stream);
    }

    /// Gives a call up. Nothing more is heard of it.
    pub fn cancel(&mut self, Ticket(stream): Ticket) {
        if self.calls.remove(&stream).is_some() {
            self.blocked.remove(&stream);
            frame::put_reset(&mut self.out, stream, Reason::Cancel);
        }
    }

    /// The call's reader has room for what may come next.
    pub fn release(&mut self, Ticket(stream): Ticket) {
        if self.owes(Ticket(stream))
            && let Some(call) = self.calls.get_mut(&stream)
        {
            frame::put_window_update(&mut self.out, stream, std::mem::take(&mut call.owed));
        }
    }

    /// Whether [`Client::release`] would open the call's window.
    pub fn owes(&self, Ticket(stream): Ticket) -> bool {
        self.calls.get(&stream).is_some_and(|call| call.owed >= WINDOW / 2)
    }

    /// Bytes of the call's messages that wait for windows.
    pub fn queued(&self, Ticket(stream): Ticket) -> usize {
        self.calls.get(&stream).map_or(0, |call| call.queue.len())
    }

    /// Calls under way.
    pub fn len(&self) -> usize {
        self.calls.len()
    }

    /// Whether there is none.
    pub fn is_empty(&self) -> bool {
        self.calls.is_empty()
    }

    /// What is to be sent next.
    pub fn output(&self) -> &[u8] {
        &self.out[self.sent..]
    }

    /// So much of it was.
    pub fn consume_output(&mut self, bytes: usize) {
        self.sent += bytes;
        if self.sent == self.out.len() {
            self.out.clear();
            self.out.shrink_to(OUTPUT_KEPT_BYTES_MAX);
            self.sent = 0;
        } else if self.sent >= OUTPUT_KEPT_BYTES_MAX.max(self.out.len() / 2) {
            // There may be more to send for as long as the server is busy.
            self.out.drain(..self.sent);
            self.sent = 0;
        }
    }

    /// Takes bytes off the front of `input` up to the next event; what is left without one is incomplete. Errors end the
    /// connection, and all its calls with it.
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
                let stream = frame::number(&head[5..]).expect("four bytes");
                *input = &input[HEAD_LEN..];
                self.body = Some(Body { stream, left });
                self.note_received(stream, left as u32);
                continue;
            }
            let Some(frame) = Frame::take(input)? else { return Ok(None) };
            if let Some(event) = self.on_frame(&frame)? {
                return Ok(Some(event));
            }
        }
    }

    /// The next piece of a body; none if the frame is over, or the input.
    fn take_body<'i>(&mut self, body: Body, input: &mut &'i [u8]) -> Option<Event<'i>> {
        let here = body.left.min(input.len());
        if here == 0 {
            if body.left == 0 {
                self.body = None;
            }
            return None;
        }
        let mut take = |len: usize| {
            let (taken, rest) = input.split_at(len);
            *input = rest;
            self.body = Some(Body { left: body.left - len, ..body });
            taken
        };
        // Of a call that was given up, whatever comes is nobody's.
        let Some(call) = self.calls.get_mut(&body.stream) else {
            take(here);
            return None;
        };
        if call.message_left > 0 {
            let bytes = take(here.min(usize::try_from(call.message_left).unwrap_or(usize::MAX)));
            call.message_left -= bytes.len() as u64;
            return Some(Event::Bytes { call: Ticket(body.stream), bytes });
        }
        let part = take(here.min(PREFIX_LEN - call.prefix_len));
        call.prefix[call.prefix_len..call.prefix_len + part.len()].copy_from_slice(part);
        call.prefix_len += part.len();
        if call.prefix_len < PREFIX_LEN {
            return None;
        }
        call.prefix_len = 0;
        let [_, len @ ..] = call.prefix;
        call.message_left = u64::from(u32::from_be_bytes(len));
        Some(Event::Message { call: Ticket(body.stream), len: call.message_left })
    }

    fn note_received(&mut self, stream: u32, bytes: u32) {
        self.owed += bytes;
        if self.owed >= WINDOW_MAX / 2 {
            frame::put_window_update(&mut self.out, 0, std::mem::take(&mut self.owed));
        }
        if let Some(call) = self.calls.get_mut(&stream) {
            call.owed += bytes;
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
            kind::RST_STREAM if self.forget(frame.stream) => {
                let status = Status::new(Code::Unavailable, "the call was reset");
                return Ok(Some(Event::End { call: Ticket(frame.stream), status }));
            }
            kind::SETTINGS if !frame.has(flag::ACK) => {
                let before = self.settings.initial_window_size;
                self.settings.apply(frame.payload)?;
                self.encoder.set_table_size(self.settings.header_table_size);
                frame::put(&mut self.out, kind::SETTINGS, flag::ACK, 0, &[]);
                let change = i64::from(self.settings.initial_window_size) - i64::from(before);
                if self.calls.values_mut().any(|call| !call.window.widen(change)) {
                    return Err(overflow());
                }
                self.pump_all();
            }
            kind::PING if !frame.has(flag::ACK) => {
                frame::put(&mut self.out, kind::PING, flag::ACK, 0, frame.payload);
            }
            kind::WINDOW_UPDATE => {
                let more = i64::from(frame::number(frame.payload).unwrap_or(0));
                let window = match frame.stream {
                    0 => Some(&mut self.window),
                    stream => self.calls.get_mut(&stream).map(|call| &mut call.window),
                };
                if window.is_some_and(|window| !window.widen(more)) {
                    return Err(overflow());
                }
                match frame.stream {
                    0 => self.pump_all(),
                    stream => self.pump(stream),
                }
            }
            kind::GOAWAY => {
                let reason = frame.payload.get(4..).and_then(frame::number).unwrap_or(0);
                if reason != Reason::NoError as u32 {
                    return Err(ConnectionError { reason: Reason::NoError, text: "the server gave up" });
                }
            }
            _ => {}
        }
        Ok(None)
    }

    /// Fields of an answer: its first ones say little, its last ones how the call ended.
    fn on_fields(&mut self, stream: u32) -> Result<Option<Event<'static>>, ConnectionError> {
        let decoded = self.decoder.decode(&self.block, &mut self.fields);
        self.block.clear();
        if decoded.is_err() {
            return Err(ConnectionError { reason: Reason::CompressionError, text: "fields" });
        }
        let value =
            |wanted: &[u8]| self.fields.iter_text().find(|(name, _)| *name == wanted).map(|(_, value)| value);
        let Some(code) = value(b"grpc-status") else { return Ok(None) };
        let status = Status::new(code_of(code), percent_decoded(value(b"grpc-message").unwrap_or_default()));
        Ok(self.forget(stream).then_some(Event::End { call: Ticket(stream), status }))
    }

    fn forget(&mut self, stream: u32) -> bool {
        self.blocked.remove(&stream);
        self.calls.remove(&stream).is_some()
    }

    fn pump_all(&mut self) {
        for stream in self.blocked.clone() {
            self.pump(stream);
        }
    }

    /// Sends what a call has to say, as far as windows allow.
    fn pump(&mut self, stream: u32) {
        let Some(call) = self.calls.get_mut(&stream) else { return };
        let room = call.queue.len().min(call.window.room()).min(self.window.room());
        let is_all = room == call.queue.len();
        let ends = is_all && call.request == Request::Ending;
        let mut parts = call.queue[..room].chunks(PAYLOAD_LEN_MAX).peekable();
        while let Some(part) = parts.next() {
            let is_last = ends && parts.peek().is_none();
            frame::put(&mut self.out, kind::DATA, if is_last { flag::END_STREAM } else { 0 }, stream, part);
        }
        if ends {
            if room == 0 {
                frame::put(&mut self.out, kind::DATA, flag::END_STREAM, stream, &[]);
            }
            call.request = Request::Ended;
        }
        call.window.take(room);
        self.window.take(room);
        call.queue.drain(..room);
        match is_all {
            true => self.blocked.remove(&stream),
            false => self.blocked.insert(stream),
        };
    }
}

fn overflow() -> ConnectionError {
    ConnectionError { reason: Reason::FlowControlError, text: "window" }
}

#[cfg(test)]
mod tests;
