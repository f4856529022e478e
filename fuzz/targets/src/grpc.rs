//! Fuzzes the server side of a client connection: HTTP/2 framing, HPACK and gRPC. The input is delivered in
//! chunks, and calls receive error, unary and streamed responses.

use std::time::{Duration, Instant};

use net::grpc::{CallId, Code, Config, Event, Server, Status};
use net::h2;
use net::h2::frame::{self, Frame, PREFACE, flag, kind};
use net::hpack::Encoder;
use net::service::lookup;

/// The chunk sizes in which the input can be delivered, in bytes.
const CHUNK_SIZES: [usize; 4] = [1 << 20, 1000, 17, 1];

/// The maximum gRPC message size. It is small so that fuzz inputs can exceed it.
const MESSAGE_LEN_MAX: usize = 8 << 10;

/// The length of a streamed response.
const STREAMED_RESPONSE_BYTES: u64 = 100_000;

/// Feeds the client bytes in `data` to a server connection, then lets its timers expire and shuts it down.
///
/// The first byte holds options, and the remaining bytes are sent by the client:
///
/// - Bits 0 and 1 select the chunk size.
/// - Bit 2 leaves all calls without a response.
/// - Bit 3 leaves the server's output unread.
/// - Bit 4 sends a valid connection preface first.
///
/// # Panics
///
/// Panics if the server emits a malformed or incomplete frame, or asks for more input while too much is
/// unconsumed.
pub fn target(data: &[u8]) {
    let Some((&options, bytes)) = data.split_first() else { return };
    let mut connection = Connection::new(options);
    if options & 0x10 != 0 && connection.feed(&client_preface()).is_err() {
        return;
    }
    for chunk in bytes.chunks(CHUNK_SIZES[usize::from(options % 4)]) {
        if connection.feed(chunk).is_err() {
            return;
        }
    }
    connection.now += Duration::from_secs(7200);
    let _ = connection.server.handle_timeout(connection.now);
    connection.server.shutdown(connection.now);
    let _ = connection.feed(&[]);
}

struct Connection {
    server: Server,
    now: Instant,
    unread: Vec<u8>,
    responds: bool,
    flushes: bool,
    /// The calls that still need a response, each with the length of its request.
    calls: Vec<(CallId, usize)>,
    /// The streamed responses in progress, each with the number of bytes left to send.
    streamed: Vec<(CallId, u64)>,
}

impl Connection {
    fn new(options: u8) -> Connection {
        let config = Config { http: h2::Config::default(), message_len_max: MESSAGE_LEN_MAX, route: lookup };
        let now = Instant::now();
        Connection {
            server: Server::new(config, now),
            now,
            unread: Vec::new(),
            responds: options & 4 == 0,
            flushes: options & 8 == 0,
            calls: Vec::new(),
            streamed: Vec::new(),
        }
    }

    /// Delivers `bytes` and runs one event-loop iteration, as described in the documentation of `net::grpc`.
    /// Returns an error if the server has closed the connection.
    fn feed(&mut self, bytes: &[u8]) -> Result<(), ()> {
        self.unread.extend_from_slice(bytes);
        let unread = std::mem::take(&mut self.unread);
        let mut input = &unread[..];
        loop {
            let before = input.len();
            while let Some(event) = self.server.poll_event(self.now, &mut input).map_err(drop)? {
                match event {
                    Event::Request { call, message, .. } => self.calls.push((call, message.len())),
                    Event::Call { call, .. } | Event::HalfClosed { call } => self.calls.push((call, 0)),
                    Event::Message { .. } | Event::Cancelled { .. } => {}
                }
            }
            self.respond();
            self.flush();
            if input.len() == before || input.is_empty() {
                break;
            }
        }
        assert!(
            input.len() <= h2::INPUT_LEN_MIN || !self.server.wants_input(),
            "the server wants more input although {} bytes are unconsumed",
            input.len()
        );
        self.unread = input.to_vec();
        self.now += Duration::from_millis(1);
        if self.server.next_timeout().is_some_and(|timeout| timeout <= self.now) {
            self.server.handle_timeout(self.now).map_err(drop)?;
        }
        Ok(())
    }

    /// Responds to the pending calls. The length of each request selects an error, a streamed response or a
    /// unary response.
    fn respond(&mut self) {
        let calls = std::mem::take(&mut self.calls);
        for (call, len) in calls.into_iter().filter(|_| self.responds) {
            match len % 4 {
                0 => {
                    self.server.reply_error(call, &Status::new(Code::NotFound, "näher\n\0%"));
                }
                1 => {
                    self.server.begin_message(call, STREAMED_RESPONSE_BYTES);
                    self.streamed.push((call, STREAMED_RESPONSE_BYTES));
                }
                _ => {
                    self.server.reply_unary(call, |out| out.resize(out.len() + len, b'a'));
                }
            }
        }
    }

    fn flush(&mut self) {
        loop {
            while let Some((call, budget)) = self.server.poll_writable() {
                let Some(at) = self.streamed.iter().position(|(id, _)| *id == call) else { continue };
                let len = self.streamed[at].1.min(budget as u64);
                self.server.push_chunk(call, |out| out.resize(out.len() + len as usize, b's'));
                self.streamed[at].1 -= len;
                if self.streamed[at].1 == 0 {
                    self.streamed.remove(at);
                    self.server.finish(call, &Status::OK);
                }
            }
            let mut output = self.server.output();
            let len = output.len();
            if len == 0 || !self.flushes {
                return;
            }
            while !output.is_empty() {
                let frame = Frame::take(&mut output).expect("the server emitted a malformed frame");
                assert!(frame.is_some(), "the server emitted an incomplete frame");
            }
            self.server.consume_output(self.now, len);
        }
    }
}

fn client_preface() -> Vec<u8> {
    let mut out = PREFACE.to_vec();
    frame::put(&mut out, kind::SETTINGS, 0, 0, &[]);
    out
}

/// Returns connections with ordinary calls, rejected calls, compression, control frames and continued
/// headers.
pub fn seeds() -> Vec<Vec<u8>> {
    let put = b"\x0a\x03foo\x12\x03bar";
    let with_options = |options: u8, frames: Vec<u8>| [&[options][..], &frames].concat();
    let mut client = Client::default();
    let two_calls = [
        client.call(1, "/etcdserverpb.KV/Put", &[], put),
        client.call(3, "/etcdserverpb.KV/Range", &[("grpc-timeout", b"4998754u")], b"\x0a\x03foo"),
    ];
    let mut client = Client::default();
    let rejected = [
        client.call(1, "/etcdserverpb.Nope/Put", &[], b""),
        client.call(3, "nopath", &[("grpc-encoding", b"gzip")], b""),
        client.call(5, "/etcdserverpb.KV/Put", &[("content-type", b"text/plain")], put),
        client.call(7, "/etcdserverpb.KV/Put", &[("grpc-timeout", b"1n")], put),
    ];
    let mut client = Client::default();
    let gzipped =
        b"\x01\0\0\0\x1a\x1f\x8b\x08\0\0\0\0\0\0\xff\xe3\x62\x4e\xcb\xcf\x07\0\x17\x85\x2b\x6f\x05\0\0\0";
    let compressed = [
        client.headers(1, "/etcdserverpb.KV/Range", &[("grpc-encoding", b"gzip")], 0),
        raw(kind::DATA, flag::END_STREAM, 1, gzipped),
    ];
    let mut client = Client::default();
    let control = [
        raw(kind::SETTINGS, 0, 0, b"\0\x04\0\0\0\x05\0\x01\0\0\x10\0\0\x05\0\x01\0\0"),
        raw(kind::SETTINGS, flag::ACK, 0, b""),
        raw(kind::PING, 0, 0, b"pingping"),
        raw(kind::WINDOW_UPDATE, 0, 0, &0xffff_u32.to_be_bytes()),
        client.headers(1, "/etcdserverpb.KV/Put", &[], 0),
        raw(kind::WINDOW_UPDATE, 0, 1, &7_u32.to_be_bytes()),
        raw(kind::DATA, 0, 1, b"\0\0\0\0\x0a\x0a\x03f"),
        raw(kind::PRIORITY, 0, 3, b"\0\0\0\x01\x10"),
        raw(kind::DATA, flag::PADDED | flag::END_STREAM, 1, b"\x02oo\x12\x03bar\0\0"),
        raw(kind::RST_STREAM, 0, 1, &8_u32.to_be_bytes()),
        raw(kind::GOAWAY, 0, 0, b"\0\0\0\0\0\0\0\0bye"),
    ];
    let mut client = Client::default();
    let block = client.headers(1, "/etcdserverpb.KV/Range", &[("x-long", &[b'y'; 300])], 0);
    let block = &block[frame::HEAD_LEN..];
    let continued = [
        raw(kind::HEADERS, 0, 1, &block[..40]),
        raw(kind::CONTINUATION, 0, 1, &block[40..90]),
        raw(kind::CONTINUATION, flag::END_HEADERS, 1, &block[90..]),
        raw(kind::DATA, flag::END_STREAM, 1, b"\0\0\0\0\x05\x0a\x03foo"),
    ];
    vec![
        with_options(0x00, [client_preface(), two_calls.concat()].concat()),
        with_options(0x11, rejected.concat()),
        with_options(0x10, compressed.concat()),
        with_options(0x12, control.concat()),
        with_options(0x17, continued.concat()),
        with_options(0x18, two_calls.concat()),
    ]
}

/// Encodes requests, sharing one HPACK encoder between them as a real client does.
struct Client(Encoder);

impl Default for Client {
    fn default() -> Client {
        Client(Encoder::new())
    }
}

impl Client {
    fn headers(
        &mut self,
        stream: u32,
        path: &str,
        extra_headers: &[(&'static str, &[u8])],
        flags: u8,
    ) -> Vec<u8> {
        let mut fields: Vec<(&'static str, &[u8])> = vec![
            (":method", b"POST"),
            (":scheme", b"http"),
            (":path", path.as_bytes()),
            ("te", b"trailers"),
            ("content-type", b"application/grpc"),
        ];
        for &(name, value) in extra_headers {
            fields.retain(|field| field.0 != name);
            fields.push((name, value));
        }
        let mut block = Vec::new();
        self.0.encode(&fields, &mut block);
        raw(kind::HEADERS, flags | flag::END_HEADERS, stream, &block)
    }

    fn call(
        &mut self,
        stream: u32,
        path: &str,
        extra_headers: &[(&'static str, &[u8])],
        message: &[u8],
    ) -> Vec<u8> {
        let mut body = Vec::new();
        net::grpc::frame::put(&mut body, false, |out| out.extend_from_slice(message));
        [self.headers(stream, path, extra_headers, 0), raw(kind::DATA, flag::END_STREAM, stream, &body)]
            .concat()
    }
}

fn raw(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    frame::put(&mut out, kind, flags, stream, payload);
    out
}
