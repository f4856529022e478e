//! Traffic that exceeds Kontiki's own connection limits, and a well-behaved client to run next to it.
//!
//! Each flood exceeds one limit of `docs/reference/limits.md`. It runs on one thread and sends at most about
//! 20 MB/s, so that it loads the server without competing with it for CPUs. A flood can only be sent to a
//! [`FloodedServer`], which is always a Kontiki process that this module has started.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::harness::client::{Client, expect_ok};
use crate::harness::requests::get;
use crate::harness::server::{Binary, Server};
use crate::harness::wire::{
    Frame, FrameKind, PREFACE, Request, compress, flag, frame_message, header_frames,
};

/// A traffic pattern that exercises one limit.
pub struct Flood {
    /// The name of the limit, as it appears in the report.
    pub name: &'static str,
    /// The reason that the server must log. It is `None` if the client's share of the thread contains the flood, or if a
    /// short run does not last long enough to require one.
    pub reason: Option<&'static str>,
    /// Sends the traffic to the address until the flag is set.
    run: fn(SocketAddr, &AtomicBool) -> io::Result<()>,
}

/// All patterns, in the order in which they run.
pub const FLOODS: &[Flood] = &[
    Flood { name: "client resets", reason: None, run: client_resets },
    Flood { name: "server resets", reason: None, run: server_resets },
    Flood { name: "CONTINUATION frames", reason: Some("too_many_continuations"), run: continuation_frames },
    Flood { name: "SETTINGS frames", reason: Some("too_many_settings"), run: settings_frames },
    Flood { name: "PING frames", reason: Some("too_many_pings"), run: ping_frames },
    Flood { name: "idle frames", reason: None, run: idle_frames },
    Flood { name: "WINDOW_UPDATE frames", reason: None, run: window_updates },
    Flood { name: "header list size", reason: Some("header list too large"), run: header_list_size },
    Flood { name: "message size", reason: None, run: message_size },
    Flood { name: "queued responses", reason: None, run: queued_responses },
    Flood { name: "unsent output", reason: None, run: unsent_output },
    Flood { name: "partial messages", reason: None, run: partial_messages },
    Flood { name: "handshake timeout", reason: None, run: handshake_timeout },
    Flood { name: "protocol detection", reason: Some("unknown protocol"), run: protocol_detection },
];

/// The key of a large value, which makes responses expensive.
const LARGE_KEY: &str = "long";
const LARGE_VALUE_LEN: usize = 60_000;
/// The number of calls that a pattern opens on one connection.
const CALLS: u32 = 16_000;
/// The number of bytes per write.
const CHUNK_BYTES: usize = 64 << 10;
/// The delay after each write of a large buffer.
const PAUSE: Duration = Duration::from_millis(2);
/// The time after which a blocked write is taken to mean that the server has stopped reading.
const WRITE_TIMEOUT: Duration = Duration::from_millis(500);

/// The number of connections that one Kubernetes API server opens.
const IDLE_CONNECTIONS: usize = 71;

/// A Kontiki server that is ready to receive floods.
#[derive(Debug)]
pub struct FloodedServer {
    /// The process.
    pub server: Server,
    /// Well-behaved connections that send nothing during the floods.
    pub idle_clients: Vec<Client>,
}

impl FloodedServer {
    /// Starts the server, writes the large value that some floods read, and opens the idle connections.
    ///
    /// # Errors
    ///
    /// Fails if `binary` is not Kontiki, or if the server does not start or serve.
    pub fn start(binary: &Binary) -> Result<FloodedServer> {
        ensure!(binary.is_kontiki()?, "floods are only sent to Kontiki, not to {}", binary.path.display());
        let server = Server::start(binary, &["--kontiki-client-memory-bytes=67108864"])?;
        expect_ok(Client::open(server.client())?.put(LARGE_KEY.as_bytes(), &vec![b'v'; LARGE_VALUE_LEN]))?;
        let idle_clients =
            (0..IDLE_CONNECTIONS).map(|_| Client::open(server.client())).collect::<io::Result<_>>()?;
        Ok(FloodedServer { server, idle_clients })
    }

    /// Sends `flood` to the server until `done` is set.
    ///
    /// # Errors
    ///
    /// Fails if the server does not accept a connection.
    pub fn send(&self, flood: &Flood, done: &AtomicBool) -> Result<()> {
        (flood.run)(self.server.client(), done).context("the flood could not be sent")
    }

    /// Connects a well-behaved client, and returns a function that makes its next call.
    ///
    /// The client alternates puts and gets. Like grpc-go, it sends a PING with every call and a WINDOW_UPDATE
    /// for every response.
    ///
    /// # Errors
    ///
    /// Fails if the connection cannot be established. The returned function fails if its call does.
    pub fn well_behaved_client(&self) -> Result<impl FnMut() -> Result<()> + Send + use<>> {
        let (mut client, mut calls) = (Client::open(self.server.client())?, 0_u64);
        Ok(move || {
            client.conn().send(&Frame::new(FrameKind::Ping, 0, 0, *b"grpc-go!"))?;
            if calls.is_multiple_of(2) {
                expect_ok(client.put(b"key", &calls.to_be_bytes()))?;
            } else {
                expect_ok(client.range(&get("key")))?;
            }
            calls += 1;
            Ok(())
        })
    }
}

/// A raw connection of a flooding client.
struct Socket<'a> {
    stream: TcpStream,
    done: &'a AtomicBool,
    /// Whether incoming data is read and discarded. Otherwise it is left in the socket.
    reads_input: bool,
}

impl<'a> Socket<'a> {
    fn connect(address: SocketAddr, done: &'a AtomicBool) -> io::Result<Socket<'a>> {
        let stream = TcpStream::connect(address)?;
        stream.set_nodelay(true)?;
        stream.set_write_timeout(Some(WRITE_TIMEOUT))?;
        stream.set_read_timeout(Some(Duration::from_millis(1)))?;
        Ok(Socket { stream, done, reads_input: true })
    }

    /// Connects and sends the HTTP/2 preface, with `window` as the initial window size of its streams.
    fn connect_http2(address: SocketAddr, done: &'a AtomicBool, window: u32) -> io::Result<Socket<'a>> {
        let mut socket = Socket::connect(address, done)?;
        let setting = [&4u16.to_be_bytes()[..], &window.to_be_bytes()].concat();
        socket.send(&[PREFACE.to_vec(), frame(FrameKind::Settings, 0, 0, setting)].concat());
        Ok(socket)
    }

    /// Sends `bytes` at a limited rate. Returns false if the connection has failed or the flood is over.
    fn send(&mut self, bytes: &[u8]) -> bool {
        for chunk in bytes.chunks(CHUNK_BYTES) {
            if self.done.load(Ordering::Relaxed) || self.stream.write_all(chunk).is_err() || !self.drain() {
                return false;
            }
            if bytes.len() >= CHUNK_BYTES {
                thread::sleep(PAUSE);
            }
        }
        true
    }

    /// Discards all available input. Returns false if the connection is closed.
    fn drain(&mut self) -> bool {
        let mut buffer = [0; CHUNK_BYTES];
        while self.reads_input {
            match self.stream.read(&mut buffer) {
                Ok(0) => return false,
                Ok(_) => {}
                Err(error) => return matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut),
            }
        }
        true
    }
}

/// Sends the output of `bytes` for rounds 0, 1, 2 and so on, and starts over on a new connection whenever the
/// server closes the current one.
fn flood(
    address: SocketAddr,
    done: &AtomicBool,
    mut bytes: impl FnMut(u32) -> io::Result<Vec<u8>>,
) -> io::Result<()> {
    while !done.load(Ordering::Relaxed) {
        let mut socket = Socket::connect_http2(address, done, 65_535)?;
        for round in 0.. {
            if !socket.send(&bytes(round)?) {
                break;
            }
        }
    }
    Ok(())
}

/// Concatenates the frames that `each` returns for the 1,000 stream IDs of `round`.
fn streams(round: u32, mut each: impl FnMut(u32) -> io::Result<Vec<u8>>) -> io::Result<Vec<u8>> {
    let mut out = Vec::new();
    for n in 0..1000 {
        out.extend(each(2 * (1000 * round + n) + 1)?);
    }
    Ok(out)
}

fn frame(kind: FrameKind, flags: u8, stream: u32, payload: impl Into<Vec<u8>>) -> Vec<u8> {
    let mut out = Vec::new();
    Frame::new(kind, flags, stream, payload).write(&mut out).expect("writing to a Vec cannot fail");
    out
}

/// Returns the header frames that open a call without ending the stream.
fn call_headers(path: &str, stream: u32) -> io::Result<Vec<u8>> {
    header_frames(stream, &Request::grpc(path, b""), 0)
}

/// Returns a complete `Range` request for the large value.
fn large_get(stream: u32) -> io::Result<Vec<u8>> {
    let request = Request::grpc(RANGE, &[&[0x0a, LARGE_KEY.len() as u8], LARGE_KEY.as_bytes()].concat());
    let body = frame(FrameKind::Data, flag::END_STREAM, stream, request.body.clone());
    Ok([header_frames(stream, &request, 0)?, body].concat())
}

const RANGE: &str = "/etcdserverpb.KV/Range";
const PUT: &str = "/etcdserverpb.KV/Put";
const CANCEL: [u8; 4] = 8u32.to_be_bytes();

/// Resets every stream at once.
fn client_resets(address: SocketAddr, done: &AtomicBool) -> io::Result<()> {
    flood(address, done, |round| {
        streams(round, |id| Ok([large_get(id)?, frame(FrameKind::RstStream, 0, id, CANCEL)].concat()))
    })
}

/// Makes the server reset every stream because of an error.
fn server_resets(address: SocketAddr, done: &AtomicBool) -> io::Result<()> {
    flood(address, done, |round| {
        streams(round, |id| Ok([large_get(id)?, frame(FrameKind::WindowUpdate, 0, id, [0; 4])].concat()))
    })
}

/// Exceeds the limit on CONTINUATION frames in one header block.
fn continuation_frames(address: SocketAddr, done: &AtomicBool) -> io::Result<()> {
    flood(address, done, |round| {
        let start = if round == 0 { frame(FrameKind::Headers, 0, 1, []) } else { Vec::new() };
        Ok([start, frame(FrameKind::Continuation, 0, 1, [0x82; 100]).repeat(500)].concat())
    })
}

/// Exceeds the rate limit on SETTINGS frames.
fn settings_frames(address: SocketAddr, done: &AtomicBool) -> io::Result<()> {
    let pairs = [0, 4, 0, 0, 0, 1, 0, 4, 0, 0, 0xff, 0xff].repeat(100);
    flood(address, done, |_| Ok(frame(FrameKind::Settings, 0, 0, pairs.clone()).repeat(50)))
}

/// Exceeds the rate limit on PING frames.
fn ping_frames(address: SocketAddr, done: &AtomicBool) -> io::Result<()> {
    flood(address, done, |_| Ok(frame(FrameKind::Ping, 0, 0, *b"flooding").repeat(4000)))
}

/// Sends frames that carry no work.
fn idle_frames(address: SocketAddr, done: &AtomicBool) -> io::Result<()> {
    flood(address, done, |round| {
        let start = if round == 0 { call_headers(PUT, 1)? } else { Vec::new() };
        Ok([start, frame(FrameKind::Data, 0, 1, []).repeat(7000)].concat())
    })
}

/// Opens the window one byte at a time.
fn window_updates(address: SocketAddr, done: &AtomicBool) -> io::Result<()> {
    flood(address, done, |_| Ok(frame(FrameKind::WindowUpdate, 0, 0, 1u32.to_be_bytes()).repeat(5000)))
}

/// Exceeds the limit on the decoded size of a header list.
fn header_list_size(address: SocketAddr, done: &AtomicBool) -> io::Result<()> {
    let mut entry = vec![0x40, 1, b'a', 0x7f, 0xa1, 0x1e];
    entry.resize(entry.len() + 4000, b'x');
    flood(address, done, |round| {
        let block = |id| frame(FrameKind::Headers, flag::END_HEADERS | flag::END_STREAM, id, [0xbe; 1000]);
        let start = frame(FrameKind::Headers, flag::END_HEADERS | flag::END_STREAM, 1, entry.clone());
        let blocks = streams(round, |id| Ok(block(id + 2)))?;
        Ok(if round == 0 { [start, blocks].concat() } else { blocks })
    })
}

/// Exceeds the limit on the size of a message, both as declared and after decompression.
fn message_size(address: SocketAddr, done: &AtomicBool) -> io::Result<()> {
    let oversized = frame_message(&compress(&vec![0; 8 << 20]), true);
    let mut packed = header_frames(1, &Request::grpc(PUT, b"").with("grpc-encoding", "gzip"), 0)?;
    for part in oversized.chunks(16_384) {
        packed.extend(frame(FrameKind::Data, 0, 1, part));
    }
    flood(address, done, |round| {
        let prefix = [0, 0xff, 0xff, 0xff, 0xff, 1];
        let large = streams(round, |id| {
            Ok([call_headers(PUT, id + 2)?, frame(FrameKind::Data, 0, id + 2, prefix)].concat())
        })?;
        Ok(if round == 0 { [packed.clone(), large].concat() } else { large })
    })
}

/// Exercises the memory limit for responses that wait for flow control.
fn queued_responses(address: SocketAddr, done: &AtomicBool) -> io::Result<()> {
    let mut socket = Socket::connect_http2(address, done, 0)?;
    for n in 0..CALLS {
        if !socket.send(&large_get(2 * n + 1)?) {
            break;
        }
    }
    wait(done);
    Ok(())
}

/// Exercises the limit on output that the socket has not accepted.
fn unsent_output(address: SocketAddr, done: &AtomicBool) -> io::Result<()> {
    let mut socket = Socket::connect_http2(address, done, (1 << 31) - 1)?;
    socket.reads_input = false;
    socket.send(&frame(FrameKind::WindowUpdate, 0, 0, (1u32 << 30).to_be_bytes()));
    for n in 0..CALLS {
        if !socket.send(&large_get(2 * n + 1)?) {
            break;
        }
    }
    wait(done);
    Ok(())
}

/// Exercises the memory limit for request messages that are incomplete.
fn partial_messages(address: SocketAddr, done: &AtomicBool) -> io::Result<()> {
    let part = [&[0, 0, 0x10, 0, 0][..], &[b'v'; 9000]].concat();
    flood(address, done, |round| {
        streams(
            round,
            |id| Ok([call_headers(PUT, id)?, frame(FrameKind::Data, 0, id, part.clone())].concat()),
        )
    })
}

/// Exercises the timeouts for connections that have not completed their preface or first request.
fn handshake_timeout(address: SocketAddr, done: &AtomicBool) -> io::Result<()> {
    let mut sockets = Vec::new();
    for n in 0..200 {
        let mut socket = Socket::connect(address, done)?;
        let first_bytes = [&b""[..], b"P", b"G", b"GET /health HTTP/1.1\r\nHost: x\r\nX: ", PREFACE][n % 5];
        socket.send(first_bytes);
        sockets.push(socket);
    }
    while !done.load(Ordering::Relaxed) {
        // Keep the HTTP/1 connections active.
        sockets.iter_mut().skip(3).step_by(5).for_each(|socket| _ = socket.send(b"x"));
        thread::sleep(Duration::from_millis(200));
    }
    Ok(())
}

/// Exercises the rejection of connections that use neither HTTP/2 nor HTTP/1.
fn protocol_detection(address: SocketAddr, done: &AtomicBool) -> io::Result<()> {
    while !done.load(Ordering::Relaxed) {
        for first_bytes in
            [&b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03"[..], b"nonsense\r\n\r\n", &[0; 5000]]
        {
            Socket::connect(address, done)?.send(first_bytes);
        }
        thread::sleep(PAUSE);
    }
    Ok(())
}

fn wait(done: &AtomicBool) {
    while !done.load(Ordering::Relaxed) {
        thread::sleep(Duration::from_millis(10));
    }
}
