//! The client side of an HTTP/2 connection.
//!
//! The connection opens streams, obeys flow control, acknowledges SETTINGS and PING frames, and collects the
//! frames received on each stream. It is blocking and has no background thread, so frames are processed only
//! during a method call. Many streams may be open at once.

mod streaming;

use std::collections::BTreeMap;
use std::io::{self, BufReader, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::time::Duration;

use fluke_hpack::Decoder;

use super::frame::{FRAME_SIZE_MAX, Frame, FrameKind, flag};
use super::grpc::{Message, Request, Status, messages};

/// The client connection preface (RFC 9113 §3.4).
pub const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// Default timeout for reads and writes. It only detects hangs, and is much longer than etcd's own request
/// timeout of 7 s.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
const SETTING_INITIAL_WINDOW_SIZE: u16 = 0x4;
const WINDOW_DEFAULT: i64 = 65_535;
const WINDOW_MAX: u32 = 0x7fff_ffff;

/// Identifies a stream within one connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct StreamId(u32);

/// The way in which a stream ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamEnd {
    /// The server sent END_STREAM.
    Stream,
    /// The server sent RST_STREAM with this error code.
    Reset(u32),
    /// The server sent GOAWAY with this error code and debug data, and a last stream ID below this stream's.
    GoAway(u32, String),
    /// The connection was closed or reset.
    Closed,
}

/// Everything that was received on one stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamResponse {
    /// The header blocks in order. For a gRPC call, the last one holds the trailers.
    pub blocks: Vec<Vec<(String, String)>>,
    /// The contents of all DATA frames.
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

/// The state of a stream, including everything received on it so far.
#[derive(Debug, Default)]
struct Stream {
    blocks: Vec<Vec<(String, String)>>,
    body: Vec<u8>,
    /// Number of bytes at the start of `body` that have already been returned as messages.
    consumed: usize,
    shape: Vec<&'static str>,
    end: Option<StreamEnd>,
    /// The send window in bytes. It can become negative (RFC 9113 §6.9.2).
    window: i64,
}

impl Stream {
    fn record_frame(&mut self, frame_type: &'static str) {
        if frame_type != "DATA" || self.shape.last() != Some(&"DATA") {
            self.shape.push(frame_type);
        }
    }

    fn finish(&mut self, end: StreamEnd) {
        self.end.get_or_insert(end);
    }
}

/// An HTTP/2 connection to a server, without TLS.
pub struct Conn {
    writer: TcpStream,
    reader: BufReader<TcpStream>,
    decoder: Decoder<'static>,
    streams: BTreeMap<u32, Stream>,
    next_stream: u32,
    window: i64,
    window_initial: i64,
    /// Number of DATA bytes received since the last connection-level WINDOW_UPDATE was sent.
    uncredited: usize,
    /// An incomplete header block that is waiting for CONTINUATION frames.
    partial: Option<Frame>,
    server_settings: Vec<(u16, u32)>,
}

impl std::fmt::Debug for Conn {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Conn")
            .field("streams", &self.streams)
            .field("window", &self.window)
            .finish_non_exhaustive()
    }
}

impl Conn {
    /// Sets the read timeout, which is [`RESPONSE_TIMEOUT`] by default.
    ///
    /// # Errors
    ///
    /// Fails if `timeout` is zero.
    pub fn set_read_timeout(&mut self, timeout: Duration) -> io::Result<()> {
        self.writer.set_read_timeout(Some(timeout))
    }

    /// Returns the address of this end of the connection.
    ///
    /// # Errors
    ///
    /// Fails if the kernel cannot report it.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.writer.local_addr()
    }

    /// Connects and sends the preface. The receive windows are set to their maximum, so that flow control
    /// does not slow the server down.
    ///
    /// # Errors
    ///
    /// Fails if the connection cannot be established.
    pub fn open(address: SocketAddr) -> io::Result<Conn> {
        let mut writer = TcpStream::connect(address)?;
        writer.set_nodelay(true)?;
        writer.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        writer.set_write_timeout(Some(RESPONSE_TIMEOUT))?;
        let mut handshake = PREFACE.to_vec();
        let mut settings = SETTING_INITIAL_WINDOW_SIZE.to_be_bytes().to_vec();
        settings.extend(WINDOW_MAX.to_be_bytes());
        Frame::new(FrameKind::Settings, 0, 0, settings).write(&mut handshake)?;
        window_update(0, WINDOW_MAX - WINDOW_DEFAULT as u32).write(&mut handshake)?;
        writer.write_all(&handshake)?;
        let reader = BufReader::with_capacity(64 << 10, writer.try_clone()?);
        Ok(Conn {
            writer,
            reader,
            decoder: Decoder::new(),
            streams: BTreeMap::new(),
            next_stream: 1,
            window: WINDOW_DEFAULT,
            window_initial: WINDOW_DEFAULT,
            uncredited: 0,
            partial: None,
            server_settings: Vec::new(),
        })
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
        let id = self.next_stream;
        self.next_stream += 2;
        self.streams.insert(id, Stream { window: self.window_initial, ..Stream::default() });
        let mut bytes = Vec::new();
        write_headers(&mut bytes, id, &encode(&request.headers), 0)?;
        if request.end && request.body.is_empty() {
            Frame::new(FrameKind::Data, flag::END_STREAM, id, []).write(&mut bytes)?;
        }
        let mut rest = request.body.as_slice();
        while !rest.is_empty() && self.streams[&id].end.is_none() {
            let allowed = self.window.min(self.streams[&id].window);
            if allowed <= 0 {
                self.writer.write_all(&std::mem::take(&mut bytes))?;
                self.process_frame()?;
                continue;
            }
            let len = rest.len().min(FRAME_SIZE_MAX).min(allowed as usize);
            let end = request.end && len == rest.len();
            let flags = if end { flag::END_STREAM } else { 0 };
            Frame::new(FrameKind::Data, flags, id, &rest[..len]).write(&mut bytes)?;
            rest = &rest[len..];
            self.window -= len as i64;
            self.streams.get_mut(&id).expect("the stream was inserted above").window -= len as i64;
        }
        self.writer.write_all(&bytes)?;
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
        while self.streams[&stream.0].end.is_none() {
            self.process_frame()?;
        }
        let stream = self.streams.remove(&stream.0).expect("the loop above found the stream");
        let end = stream.end.expect("the loop above waited for the end");
        Ok(StreamResponse { blocks: stream.blocks, body: stream.body, shape: stream.shape.join(" "), end })
    }

    /// Returns the identifiers and values of all settings received so far, in order.
    pub fn server_settings(&self) -> &[(u16, u32)] {
        &self.server_settings
    }

    /// Sends one frame without validating it or applying flow control.
    ///
    /// # Errors
    ///
    /// Fails if writing to the connection fails.
    pub fn send(&mut self, frame: &Frame) -> io::Result<()> {
        let mut bytes = Vec::new();
        frame.write(&mut bytes)?;
        self.writer.write_all(&bytes)
    }

    /// Shuts the connection down in both directions.
    ///
    /// # Errors
    ///
    /// Fails if the socket is no longer connected.
    pub fn close(&mut self) -> io::Result<()> {
        self.writer.shutdown(Shutdown::Both)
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

    /// Reads and handles one frame. If the connection has closed, ends every open stream instead, or returns
    /// the error if there is none.
    fn process_frame(&mut self) -> io::Result<()> {
        let frame = match Frame::read(&mut self.reader) {
            Ok(frame) => frame,
            Err(error)
                if matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset) =>
            {
                if self.streams.values().all(|stream| stream.end.is_some()) {
                    return Err(error);
                }
                self.streams.values_mut().for_each(|stream| stream.finish(StreamEnd::Closed));
                return Ok(());
            }
            Err(error) => return Err(error),
        };
        match frame.kind {
            FrameKind::Data => self.on_data(&frame),
            FrameKind::Headers | FrameKind::Continuation => self.on_headers(frame),
            FrameKind::RstStream => self.on_reset(&frame),
            FrameKind::Settings => self.on_settings(&frame),
            FrameKind::Ping => self.on_ping(&frame),
            FrameKind::GoAway => self.on_goaway(&frame),
            FrameKind::WindowUpdate => self.on_window_update(&frame),
            FrameKind::Priority | FrameKind::PushPromise | FrameKind::Unknown(_) => Ok(()),
        }
    }

    fn on_data(&mut self, frame: &Frame) -> io::Result<()> {
        self.uncredited += frame.payload.len();
        // Batch the window updates. Sending one for every small response would add to the measured latency.
        if self.uncredited >= FRAME_SIZE_MAX {
            let credit = std::mem::take(&mut self.uncredited);
            self.send(&window_update(0, credit as u32))?;
        }
        if let Some(stream) = self.streams.get_mut(&frame.stream) {
            stream.body.extend_from_slice(frame.content()?);
            stream.record_frame("DATA");
            if frame.has(flag::END_STREAM) {
                stream.record_frame("END");
                stream.finish(StreamEnd::Stream);
            }
        }
        Ok(())
    }

    fn on_headers(&mut self, frame: Frame) -> io::Result<()> {
        let whole = match self.partial.take() {
            None => Frame { payload: frame.content()?.to_vec(), ..frame.clone() },
            Some(mut first) => {
                first.payload.extend_from_slice(&frame.payload);
                first
            }
        };
        if !frame.has(flag::END_HEADERS) {
            self.partial = Some(whole);
            return Ok(());
        }
        let block = decode(&mut self.decoder, &whole.payload)?;
        if let Some(stream) = self.streams.get_mut(&whole.stream) {
            stream.blocks.push(block);
            stream.record_frame(if whole.has(flag::END_STREAM) { "HEADERS+END" } else { "HEADERS" });
            if whole.has(flag::END_STREAM) {
                stream.finish(StreamEnd::Stream);
            }
        }
        Ok(())
    }

    fn on_reset(&mut self, frame: &Frame) -> io::Result<()> {
        let code = frame.u32_at(0)?;
        if let Some(stream) = self.streams.get_mut(&frame.stream) {
            stream.finish(StreamEnd::Reset(code));
        }
        Ok(())
    }

    fn on_settings(&mut self, frame: &Frame) -> io::Result<()> {
        if frame.has(flag::ACK) {
            return Ok(());
        }
        for entry in frame.payload.chunks_exact(6) {
            let id = u16::from_be_bytes([entry[0], entry[1]]);
            let value = u32::from_be_bytes([entry[2], entry[3], entry[4], entry[5]]);
            self.server_settings.push((id, value));
            if id == SETTING_INITIAL_WINDOW_SIZE {
                let change = i64::from(value) - self.window_initial;
                self.window_initial += change;
                self.streams.values_mut().for_each(|stream| stream.window += change);
            }
        }
        self.send(&Frame::new(FrameKind::Settings, flag::ACK, 0, []))
    }

    fn on_ping(&mut self, frame: &Frame) -> io::Result<()> {
        if frame.has(flag::ACK) {
            return Ok(());
        }
        self.send(&Frame::new(FrameKind::Ping, flag::ACK, 0, frame.payload.clone()))
    }

    fn on_goaway(&mut self, frame: &Frame) -> io::Result<()> {
        let (last, code) = (frame.u32_at(0)? & WINDOW_MAX, frame.u32_at(4)?);
        let debug = String::from_utf8_lossy(&frame.payload[8..]).into_owned();
        for (_, stream) in self.streams.range_mut(last.saturating_add(1)..) {
            stream.finish(StreamEnd::GoAway(code, debug.clone()));
        }
        Ok(())
    }

    fn on_window_update(&mut self, frame: &Frame) -> io::Result<()> {
        let credit = i64::from(frame.u32_at(0)? & WINDOW_MAX);
        match self.streams.get_mut(&frame.stream) {
            Some(stream) => stream.window += credit,
            None if frame.stream == 0 => self.window += credit,
            None => {}
        }
        Ok(())
    }
}

fn window_update(stream: u32, credit: u32) -> Frame {
    Frame::new(FrameKind::WindowUpdate, 0, stream, credit.to_be_bytes())
}

/// Encodes the headers of `request` as HEADERS and CONTINUATION frames. `flags` are added to the first frame,
/// and END_HEADERS to the last.
///
/// # Errors
///
/// The frames are written to memory, so no error occurs in practice.
pub fn header_frames(stream: u32, request: &Request, flags: u8) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    write_headers(&mut bytes, stream, &encode(&request.headers), flags)?;
    Ok(bytes)
}

/// Writes a header block as one HEADERS frame and as many CONTINUATION frames as needed.
fn write_headers(to: &mut Vec<u8>, stream: u32, block: &[u8], first_flags: u8) -> io::Result<()> {
    let mut kind = FrameKind::Headers;
    let mut chunks = block.chunks(FRAME_SIZE_MAX).peekable();
    while let Some(chunk) = chunks.next() {
        let mut flags = if chunks.peek().is_none() { flag::END_HEADERS } else { 0 };
        if kind == FrameKind::Headers {
            flags |= first_flags;
        }
        Frame::new(kind, flags, stream, chunk).write(to)?;
        kind = FrameKind::Continuation;
    }
    Ok(())
}

/// Encodes headers as literals without indexing or Huffman coding (RFC 7541 §6.2.2), so that names and values
/// appear on the wire exactly as given.
fn encode(headers: &[(String, String)]) -> Vec<u8> {
    let mut block = Vec::new();
    for (name, value) in headers {
        block.push(0);
        for text in [name, value] {
            encode_length(&mut block, text.len());
            block.extend_from_slice(text.as_bytes());
        }
    }
    block
}

/// Encodes an integer with a seven-bit prefix (RFC 7541 §5.1).
fn encode_length(block: &mut Vec<u8>, len: usize) {
    const PREFIX_MAX: usize = 127;
    if len < PREFIX_MAX {
        block.push(len as u8);
        return;
    }
    block.push(PREFIX_MAX as u8);
    let mut rest = len - PREFIX_MAX;
    while rest >= 128 {
        block.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    block.push(rest as u8);
}

fn decode(decoder: &mut Decoder<'_>, block: &[u8]) -> io::Result<Vec<(String, String)>> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let fields = decoder
        .decode(block)
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, format!("HPACK: {error:?}")))?;
    Ok(fields.into_iter().map(|(name, value)| (text(&name), text(&value))).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_round_trip_through_hpack() {
        for len in [0, 1, 126, 127, 128, 254, 255, 300, 20_000] {
            let headers = vec![("x-long".to_owned(), "v".repeat(len)), (":path".to_owned(), "/".to_owned())];
            assert_eq!(decode(&mut Decoder::new(), &encode(&headers)).unwrap(), headers);
        }
    }

    #[test]
    fn large_header_block_uses_a_continuation_frame() {
        let mut bytes = Vec::new();
        write_headers(&mut bytes, 3, &vec![0; FRAME_SIZE_MAX + 1], flag::END_STREAM).unwrap();
        let mut rest = bytes.as_slice();
        let first = Frame::read(&mut rest).unwrap();
        let second = Frame::read(&mut rest).unwrap();
        assert_eq!((first.kind, first.flags), (FrameKind::Headers, flag::END_STREAM));
        assert_eq!((second.kind, second.flags), (FrameKind::Continuation, flag::END_HEADERS));
    }
}
