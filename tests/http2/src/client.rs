//! The state of the client side of one connection.
//!
//! The client acknowledges SETTINGS and PING frames, and collects what arrives on each stream. The caller
//! decides when to return flow-control credit, and whether to respect the server's windows.

use std::collections::BTreeMap;
use std::io;

use bytes::{Buf, Bytes, BytesMut};

use crate::frame::{self, FRAME_SIZE_MAX, Frame, FrameKind, WINDOW_DEFAULT, WINDOW_MAX, flag, setting};
use crate::grpc::{PREFIX_LEN, Status};
use crate::hpack::{Decoder, Encoder, Fields};
use crate::invalid;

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

/// The state of a stream, including everything that has been received on it.
#[derive(Debug, Default)]
pub struct Stream {
    /// The header blocks in order. For a gRPC call, the last one holds the trailers.
    pub blocks: Vec<Fields>,
    /// The contents of the DATA frames, without the messages that have been taken.
    pub body: BytesMut,
    /// The types of the frames, with consecutive DATA frames listed once.
    pub shape: Vec<&'static str>,
    /// The number of DATA frames.
    pub data_frames: usize,
    /// The gRPC status code, if it has arrived.
    pub status: Option<u32>,
    /// The message of the gRPC status, after percent-decoding.
    pub message: String,
    /// The first event that ended the stream.
    pub end: Option<StreamEnd>,
    /// The number of bytes that the server may still send.
    pub credit: u64,
    /// The number of bytes that the client may still send. It can become negative (RFC 9113 §6.9.2).
    window: i64,
}

impl Stream {
    /// Removes and returns the first gRPC message of the body, if it is complete.
    ///
    /// # Panics
    ///
    /// Panics if the message has a flag. Use [`crate::grpc::messages`] for compressed responses.
    pub fn take_message(&mut self) -> Option<Bytes> {
        let (&[flag, len @ ..], rest) = self.body.split_first_chunk::<PREFIX_LEN>()?;
        assert_eq!(flag, 0, "the server sent a message with a flag");
        let len = rest.get(..u32::from_be_bytes(len) as usize)?.len();
        self.body.advance(PREFIX_LEN);
        Some(self.body.split_to(len).freeze())
    }

    /// Ends the stream, unless it has already ended.
    pub fn finish(&mut self, end: StreamEnd) {
        self.end.get_or_insert(end);
    }
}

/// The client side of an HTTP/2 connection. Its methods append frames to [`Client::output`].
#[derive(Debug, Default)]
pub struct Client {
    /// The bytes that wait to be delivered to the server. The caller removes them, and may append any others.
    pub output: Vec<u8>,
    /// The streams by their ID. The caller removes them, after which their frames are ignored.
    pub streams: BTreeMap<u32, Stream>,
    /// The identifiers and values of all settings that have been received, in order.
    pub server_settings: Vec<(u16, u32)>,
    encoder: Encoder,
    decoder: Decoder,
    opened_count: u32,
    /// The initial [`Stream::credit`].
    credit_initial: u32,
    /// The send window of the connection, in bytes.
    window: i64,
    /// The send window of a new stream, in bytes.
    window_initial: i64,
    /// An incomplete header block that is waiting for CONTINUATION frames.
    partial: Option<Frame>,
}

impl Client {
    /// Creates a client that has sent the preface and a SETTINGS frame with these identifiers and values.
    pub fn new(settings: &[(u16, u32)]) -> Client {
        let credit = settings.iter().rfind(|(id, _)| *id == setting::INITIAL_WINDOW_SIZE);
        Client {
            output: [frame::PREFACE, &frame::settings(settings)].concat(),
            credit_initial: credit.map_or(WINDOW_DEFAULT, |(_, bytes)| *bytes),
            window: WINDOW_DEFAULT.into(),
            window_initial: WINDOW_DEFAULT.into(),
            ..Client::default()
        }
    }

    /// Opens a stream with an encoded header block, and returns its ID.
    pub fn open(&mut self, block: &[u8]) -> u32 {
        let id = 2 * self.opened_count + 1;
        self.opened_count += 1;
        self.output.extend(frame::headers(id, block, 0));
        let (credit, window) = (self.credit_initial.into(), self.window_initial);
        self.streams.insert(id, Stream { credit, window, ..Stream::default() });
        id
    }

    /// Opens a call of the gRPC method at `path`, and returns its stream ID.
    pub fn open_call(&mut self, path: &str, extra_headers: &[(&str, &str)]) -> u32 {
        let block = self.encoder.block(path, extra_headers);
        self.open(&block)
    }

    /// Returns the number of bytes that flow control allows on `stream`.
    pub fn send_window(&self, stream: u32) -> usize {
        self.streams.get(&stream).map_or(0, |stream| stream.window.min(self.window).max(0) as usize)
    }

    /// Sends `bytes` in one or more DATA frames, even if they exceed [`Client::send_window`]. The last frame
    /// ends the request if `ends` is set.
    pub fn send_data(&mut self, stream: u32, mut bytes: &[u8], ends: bool) {
        self.window -= bytes.len() as i64;
        self.streams.entry(stream).and_modify(|stream| stream.window -= bytes.len() as i64);
        while bytes.len() > FRAME_SIZE_MAX {
            self.output.extend(frame::data(stream, &bytes[..FRAME_SIZE_MAX], 0));
            bytes = &bytes[FRAME_SIZE_MAX..];
        }
        self.output.extend(frame::data(stream, bytes, if ends { flag::END_STREAM } else { 0 }));
    }

    /// Lets the server send `bytes` more bytes on `stream`, or on the connection if `stream` is 0.
    pub fn grant(&mut self, stream: u32, bytes: u32) {
        self.streams.entry(stream).and_modify(|stream| stream.credit += u64::from(bytes));
        self.output.extend(frame::window_update(stream, bytes));
    }

    /// Handles a frame from the server.
    ///
    /// # Errors
    ///
    /// Returns `InvalidData` if the frame, its header block or its gRPC status is malformed, or if it exceeds
    /// the credit of its stream.
    pub fn handle_frame(&mut self, frame: &Frame) -> io::Result<()> {
        match (frame.kind, self.streams.get_mut(&frame.stream)) {
            (FrameKind::Data, Some(stream)) => {
                let credit = stream.credit.checked_sub(frame.payload.len() as u64);
                stream.credit = credit.ok_or_else(|| invalid("DATA exceeds the flow-control window"))?;
                stream.body.extend_from_slice(frame.content()?);
                stream.data_frames += 1;
                if stream.shape.last() != Some(&"DATA") {
                    stream.shape.push("DATA");
                }
                if frame.has(flag::END_STREAM) {
                    stream.shape.push("END");
                    stream.finish(StreamEnd::Stream);
                }
            }
            (FrameKind::Headers | FrameKind::Continuation, _) => self.on_headers(frame)?,
            (FrameKind::RstStream, stream) => {
                let code = frame.u32_at(0)?;
                stream.into_iter().for_each(|stream| stream.finish(StreamEnd::Reset(code)));
            }
            (FrameKind::Settings, _) if !frame.has(flag::ACK) => self.on_settings(frame),
            (FrameKind::Ping, _) if !frame.has(flag::ACK) => {
                self.output.extend(frame::raw(FrameKind::Ping, flag::ACK, 0, &frame.payload));
            }
            (FrameKind::GoAway, _) => {
                let (last, code) = (frame.u32_at(0)? & WINDOW_MAX, frame.u32_at(4)?);
                let end = StreamEnd::GoAway(code, String::from_utf8_lossy(&frame.payload[8..]).into_owned());
                self.streams.range_mut(last + 1..).for_each(|(_, stream)| stream.finish(end.clone()));
            }
            (FrameKind::WindowUpdate, stream) => {
                let increment = i64::from(frame.u32_at(0)? & WINDOW_MAX);
                match stream {
                    Some(stream) => stream.window += increment,
                    None if frame.stream == 0 => self.window += increment,
                    None => {}
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn on_headers(&mut self, frame: &Frame) -> io::Result<()> {
        let first = || Frame::new(frame.kind, frame.flags, frame.stream, []);
        let mut whole = self.partial.take().unwrap_or_else(first);
        whole.payload.extend_from_slice(frame.content()?);
        if !frame.has(flag::END_HEADERS) {
            self.partial = Some(whole);
            return Ok(());
        }
        let block = self.decoder.decode(&whole.payload)?;
        let Some(stream) = self.streams.get_mut(&whole.stream) else { return Ok(()) };
        if block.iter().any(|(name, _)| name == "grpc-status") {
            let status = Status::from_headers(&block).filter(|status| status.code >= 0);
            let status = status.ok_or_else(|| invalid(format!("malformed gRPC status in {block:?}")))?;
            stream.status = Some(status.code as u32);
            stream.message = status.message;
        }
        stream.blocks.push(block);
        stream.shape.push(if whole.has(flag::END_STREAM) { "HEADERS+END" } else { "HEADERS" });
        if whole.has(flag::END_STREAM) {
            stream.finish(StreamEnd::Stream);
        }
        Ok(())
    }

    fn on_settings(&mut self, frame: &Frame) {
        for &[high, low, value @ ..] in frame.payload.as_chunks::<6>().0 {
            let (id, value) = (u16::from_be_bytes([high, low]), u32::from_be_bytes(value));
            self.server_settings.push((id, value));
            if id == setting::INITIAL_WINDOW_SIZE {
                let change = i64::from(value) - self.window_initial;
                self.window_initial += change;
                self.streams.values_mut().for_each(|stream| stream.window += change);
            }
        }
        self.output.extend(frame::raw(FrameKind::Settings, flag::ACK, 0, &[]));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_beyond_the_credit_is_an_error() {
        let mut client = Client::new(&[(setting::INITIAL_WINDOW_SIZE, 2)]);
        let stream = client.open_call("/t.T/Echo", &[]);
        client.grant(stream, 1);
        client.handle_frame(&Frame::new(FrameKind::Data, 0, stream, *b"abc")).unwrap();
        client.handle_frame(&Frame::new(FrameKind::Data, 0, stream, *b"d")).unwrap_err();
    }
}
