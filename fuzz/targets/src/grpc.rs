//! Fuzzes the server side of a client connection: HTTP/2 framing, HPACK and gRPC. The input is delivered in
//! chunks, and calls receive error, unary and streamed responses.

use std::time::{Duration, Instant};

use net::grpc::{CallHandle, Code, Config, Event, Server, Status};
use net::h2;
use net::h2::frame::Frame;
use service::route::lookup;
use test_client::frame::{self, FrameKind, PREFACE, data, flag, raw, window_update};
use test_client::hpack::Encoder;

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
    let mut connection = FuzzedConnection::new(options);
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

struct FuzzedConnection {
    server: Server,
    now: Instant,
    unread: Vec<u8>,
    responds: bool,
    flushes: bool,
    /// The calls that still need a response, each with the length of its request.
    calls: Vec<(CallHandle, usize)>,
    /// The streamed responses in progress, each with the number of bytes left to send.
    streamed: Vec<(CallHandle, u64)>,
}

impl FuzzedConnection {
    fn new(options: u8) -> FuzzedConnection {
        let config = Config { http: h2::Config::default(), message_len_max: MESSAGE_LEN_MAX, route: lookup };
        let now = Instant::now();
        FuzzedConnection {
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
                    self.server.finish(call, &Status::new(Code::NotFound, "näher\n\0%"));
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
    [PREFACE, &frame::settings(&[])].concat()
}

/// Returns connections with ordinary calls, rejected calls, compression, control frames and continued
/// headers.
pub fn seeds() -> Vec<Vec<u8>> {
    let put = b"\x0a\x03foo\x12\x03bar";
    let with_options = |options: u8, frames: Vec<u8>| [&[options][..], &frames].concat();
    let mut client = Encoder::default();
    let two_calls = [
        client.call(1, "/etcdserverpb.KV/Put", &[], put),
        client.call(3, "/etcdserverpb.KV/Range", &[("grpc-timeout", "4998754u")], b"\x0a\x03foo"),
    ];
    let mut client = Encoder::default();
    let rejected = [
        client.call(1, "/etcdserverpb.Nope/Put", &[], b""),
        client.call(3, "nopath", &[("grpc-encoding", "gzip")], b""),
        client.call(5, "/etcdserverpb.KV/Put", &[("content-type", "text/plain")], put),
        client.call(7, "/etcdserverpb.KV/Put", &[("grpc-timeout", "1n")], put),
    ];
    let gzipped =
        b"\x01\0\0\0\x1a\x1f\x8b\x08\0\0\0\0\0\0\xff\xe3\x62\x4e\xcb\xcf\x07\0\x17\x85\x2b\x6f\x05\0\0\0";
    let block = Encoder::default().block("/etcdserverpb.KV/Range", &[("grpc-encoding", "gzip")]);
    let compressed = [frame::headers(1, &block, 0), data(1, gzipped, flag::END_STREAM)];
    let control = [
        raw(FrameKind::Settings, 0, 0, b"\0\x04\0\0\0\x05\0\x01\0\0\x10\0\0\x05\0\x01\0\0"),
        raw(FrameKind::Settings, flag::ACK, 0, b""),
        raw(FrameKind::Ping, 0, 0, b"pingping"),
        window_update(0, 0xffff),
        frame::headers(1, &Encoder::default().block("/etcdserverpb.KV/Put", &[]), 0),
        window_update(1, 7),
        data(1, b"\0\0\0\0\x0a\x0a\x03f", 0),
        raw(FrameKind::Priority, 0, 3, b"\0\0\0\x01\x10"),
        data(1, b"\x02oo\x12\x03bar\0\0", flag::PADDED | flag::END_STREAM),
        frame::reset(1),
        raw(FrameKind::GoAway, 0, 0, b"\0\0\0\0\0\0\0\0bye"),
    ];
    let block = Encoder::default().block("/etcdserverpb.KV/Range", &[("x-long", &"y".repeat(300))]);
    let continued = [
        raw(FrameKind::Headers, 0, 1, &block[..40]),
        raw(FrameKind::Continuation, 0, 1, &block[40..90]),
        raw(FrameKind::Continuation, flag::END_HEADERS, 1, &block[90..]),
        data(1, b"\0\0\0\0\x05\x0a\x03foo", flag::END_STREAM),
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
