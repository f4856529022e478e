//! A scripted client that feeds bytes to a [`Server`] and records the results as lines of text.
//!
//! A frame from the server is recorded as `< ...`, and an event as `! ...`. The test service `t.T` has these
//! methods:
//!
//! - `Echo` responds with its request.
//! - `Hold` does not respond, so that the test can.
//! - `Big` responds with the number of bytes given in its request.
//! - `Chat` is a bidirectional stream that echoes each message.

use net::grpc::{CallHandle, Config, Event, Lookup, MethodId, MethodKind, Server, Status};
use net::h2::{self, ConnectionError};
use std::time::{Duration, Instant};
use test_client::frame::{self, Frame};
pub(crate) use test_client::frame::{FrameKind, data, flag, raw, reset, settings, window_update};
use test_client::hpack::{Decoder, Encoder};

pub(crate) struct Client {
    pub server: Server,
    pub now: Instant,
    pub lines: Vec<String>,
    pub error: Option<ConnectionError>,
    /// The concatenated payloads of all DATA frames received.
    pub body: Vec<u8>,
    pub calls: Vec<CallHandle>,
    /// The `Big` calls in progress, each with the number of bytes still to push.
    pub big: Vec<(CallHandle, u64)>,
    encoder: Encoder,
    decoder: Decoder,
    unread: Vec<u8>,
}

pub(crate) fn route(service: &[u8], method: &[u8]) -> Lookup {
    let found = |id, kind| Lookup::Method(MethodId(id), kind);
    match (service, method) {
        (b"t.T", b"Echo") => found(0, MethodKind::OneMessage),
        (b"t.T", b"Hold") => found(1, MethodKind::OneMessage),
        (b"t.T", b"Big") => found(2, MethodKind::OneMessage),
        (b"t.T", b"Chat") => found(3, MethodKind::Streaming),
        (b"t.T", _) => Lookup::UnknownMethod,
        _ => Lookup::UnknownService,
    }
}

pub(crate) fn config() -> Config {
    Config { http: h2::Config::default(), message_len_max: 2_097_152, route }
}

impl Client {
    pub(crate) fn with(config: Config) -> Client {
        let now = Instant::now();
        Client {
            server: Server::new(config, now),
            now,
            lines: Vec::new(),
            error: None,
            body: Vec::new(),
            calls: Vec::new(),
            big: Vec::new(),
            encoder: Encoder::default(),
            decoder: Decoder::default(),
            unread: Vec::new(),
        }
    }

    /// Creates a client that has completed the handshake and has an empty transcript.
    pub(crate) fn new() -> Client {
        Client::after_handshake(config())
    }

    /// Creates a client that has completed the handshake with a server that also serves non-gRPC HTTP.
    pub(crate) fn serving_http() -> Client {
        Client::after_handshake(Config {
            http: h2::Config { serves_http: true, ..h2::Config::default() },
            ..config()
        })
    }

    fn after_handshake(config: Config) -> Client {
        let mut client = Client::with(config);
        client.feed(&hello());
        client.lines.clear();
        client
    }

    /// Encodes the HEADERS frame of a request. Entries in `more` replace or extend the default headers.
    pub(crate) fn headers(&mut self, stream: u32, path: &str, more: &[(&str, &str)], flags: u8) -> Vec<u8> {
        frame::headers(stream, &self.encoder.block(path, more), flags)
    }

    /// Encodes the frames of a complete call with one request message.
    pub(crate) fn call(&mut self, stream: u32, path: &str, more: &[(&str, &str)], message: &[u8]) -> Vec<u8> {
        self.encoder.call(stream, path, more, message)
    }

    /// Passes `bytes` to the server as an event loop would, and records the events and output.
    pub(crate) fn feed(&mut self, bytes: &[u8]) {
        self.unread.extend_from_slice(bytes);
        let unread = std::mem::take(&mut self.unread);
        let mut input = &unread[..];
        loop {
            let before = input.len();
            self.poll(&mut input);
            self.flush();
            if input.len() == before || input.is_empty() || self.error.is_some() {
                break;
            }
        }
        self.unread = input.to_vec();
    }

    /// Advances the simulated clock by `time` and runs the server's timers.
    pub(crate) fn wait(&mut self, time: Duration) {
        self.now += time;
        if let Err(error) = self.server.handle_timeout(self.now) {
            self.fail(error);
        }
        self.feed(&[]);
    }

    /// Polls and handles events without consuming the output.
    pub(crate) fn poll(&mut self, input: &mut &[u8]) {
        let mut responses: Vec<(CallHandle, Response)> = Vec::new();
        loop {
            match self.server.poll_event(self.now, input) {
                Ok(None) => break,
                Err(error) => {
                    self.fail(error);
                    break;
                }
                Ok(Some(event)) => on_event(event, &mut self.lines, &mut self.calls, &mut responses),
            }
            for (call, response) in responses.drain(..) {
                match response {
                    Response::Unary(body) => {
                        self.server.reply_unary(call, |out| out.extend_from_slice(&body));
                    }
                    Response::Message(body) => {
                        self.server.send_message(call, |out| out.extend_from_slice(&body));
                    }
                    Response::Big(len) => {
                        self.server.begin_message(call, len);
                        self.big.push((call, len));
                    }
                    Response::End => {
                        self.server.finish(call, &Status::OK);
                    }
                }
            }
        }
    }

    /// Consumes and records all output, continuing `Big` responses as they become writable.
    pub(crate) fn flush(&mut self) {
        loop {
            self.push();
            let output = self.server.output();
            if output.is_empty() {
                return;
            }
            let len = output.len();
            self.lines.extend(
                frame::split(output).map(|frame| describe(&frame, &mut self.decoder, &mut self.body)),
            );
            self.server.consume_output(self.now, len);
        }
    }

    fn push(&mut self) {
        while let Some((call, budget)) = self.server.poll_writable() {
            assert!(budget <= 256 << 10, "the budget of {budget} bytes exceeds the output's high-water mark");
            let Some(at) = self.big.iter().position(|(id, _)| *id == call) else { continue };
            let len = self.big[at].1.min(budget as u64);
            self.server.push_chunk(call, |out| out.resize(out.len() + len as usize, b'b'));
            self.big[at].1 -= len;
            if self.big[at].1 == 0 {
                self.big.remove(at);
                self.server.finish(call, &Status::OK);
            }
        }
    }

    fn fail(&mut self, error: ConnectionError) {
        self.lines.push(format!("! error {error}"));
        self.error = Some(error);
    }

    /// Returns the recorded lines and clears them.
    pub(crate) fn transcript(&mut self) -> String {
        std::mem::take(&mut self.lines).join("\n")
    }

    #[track_caller]
    pub(crate) fn expect(&mut self, expected: &[&str]) {
        assert_eq!(self.transcript(), expected.join("\n"));
    }
}

enum Response {
    Unary(Vec<u8>),
    Message(Vec<u8>),
    Big(u64),
    End,
}

fn on_event(
    event: Event<'_>,
    lines: &mut Vec<String>,
    calls: &mut Vec<CallHandle>,
    responses: &mut Vec<(CallHandle, Response)>,
) {
    let number = |call: CallHandle| call.to_u64() & 0xffff_ffff;
    match event {
        Event::Request { call, method, message, .. } => {
            lines.push(format!("! request {} {}", number(call), brief(message)));
            calls.push(call);
            match method {
                MethodId(0) => responses.push((call, Response::Unary(message.to_vec()))),
                MethodId(2) => {
                    let len = message.first_chunk().map_or(0, |bytes| u32::from_be_bytes(*bytes) % (1 << 24));
                    responses.push((call, Response::Big(u64::from(len))));
                }
                _ => {}
            }
        }
        Event::Call { call, .. } => {
            lines.push(format!("! call {}", number(call)));
            calls.push(call);
        }
        Event::Message { call, message, .. } => {
            lines.push(format!("! message {} {}", number(call), brief(message)));
            responses.push((call, Response::Message(message.to_vec())));
        }
        Event::HalfClosed { call } => {
            lines.push(format!("! half-closed {}", number(call)));
            responses.push((call, Response::End));
        }
        Event::Cancelled { call } => lines.push(format!("! cancelled {}", number(call))),
    }
}

/// Formats a frame from the server as one transcript line.
fn describe(frame: &Frame, decoder: &mut Decoder, body: &mut Vec<u8>) -> String {
    let end = if frame.has(flag::END_STREAM) { " end" } else { "" };
    let Frame { stream, payload, .. } = frame;
    let code = |at: usize| frame.u32_at(at).unwrap();
    match frame.kind {
        FrameKind::Data => {
            body.extend_from_slice(payload);
            format!("< data {stream} {}{end}", brief(payload))
        }
        FrameKind::Headers => {
            let fields = decoder.decode(payload).unwrap();
            let all: Vec<String> = fields.iter().map(|(name, value)| format!("{name}={value}")).collect();
            format!("< headers {stream} {}{end}", all.join(", "))
        }
        FrameKind::RstStream => format!("< reset {stream} code {}", code(0)),
        FrameKind::Settings if frame.has(flag::ACK) => "< settings ack".to_owned(),
        FrameKind::Settings => format!("< settings {payload:?}"),
        FrameKind::Ping if frame.has(flag::ACK) => format!("< ping ack {payload:?}"),
        FrameKind::Ping => format!("< ping {payload:?}"),
        FrameKind::GoAway => {
            format!("< goaway last {} code {} {}", code(0), code(4), String::from_utf8_lossy(&payload[8..]))
        }
        FrameKind::WindowUpdate => format!("< window {stream} +{}", code(0)),
        other => panic!("the server sent an unexpected frame of type {other:?}"),
    }
}

fn brief(bytes: &[u8]) -> String {
    if bytes.len() <= 20 { format!("\"{}\"", bytes.escape_ascii()) } else { format!("{} bytes", bytes.len()) }
}

/// Returns the client preface followed by an empty SETTINGS frame.
pub(crate) fn hello() -> Vec<u8> {
    [frame::PREFACE, &settings(&[])].concat()
}

pub(crate) fn ping() -> Vec<u8> {
    raw(FrameKind::Ping, 0, 0, b"pingping")
}

/// Returns `message` with its gRPC prefix.
pub(crate) fn grpc(message: &[u8]) -> Vec<u8> {
    test_client::grpc::frame_message(message, false)
}
