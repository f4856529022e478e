//! A minimal HTTP/2 client connection: framing, connection-level flow control, SETTINGS and PING.
//!
//! Streams are tracked by the users of this module.

use std::io;

use net::hpack::{Decoder, FieldList};

use super::socket::{Socket, Target};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// The client's SETTINGS frame. HEADER_TABLE_SIZE is 0, so that equal response headers are always encoded as
/// equal bytes. INITIAL_WINDOW_SIZE has its maximum value.
const SETTINGS: &[u8] = &[0, 0, 12, 4, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 4, 0x7f, 0xff, 0xff, 0xff];
const SETTINGS_ACK: &[u8] = &[0, 0, 0, 4, 1, 0, 0, 0, 0];
/// The size in bytes of an HTTP/2 flow-control window until the peer changes it.
pub const WINDOW_DEFAULT: i64 = 65_535;
/// The client sends WINDOW_UPDATE after it has received this many bytes on a stream or a connection.
pub const WINDOW_UPDATE_THRESHOLD: u32 = 1 << 30;
pub(crate) const FRAME_HEADER_LEN: usize = 9;
const READ_BUFFER_LEN: usize = 256 << 10;
/// The size limit for decoded trailers. They usually take a few dozen bytes, but an error message can be
/// longer.
const TRAILERS_MAX: usize = 64 << 10;

/// HTTP/2 frame types and flags (RFC 9113 §6).
#[expect(missing_docs, reason = "the names are defined by RFC 9113")]
pub mod kind {
    pub const DATA: u8 = 0;
    pub const HEADERS: u8 = 1;
    pub const RST_STREAM: u8 = 3;
    pub const SETTINGS: u8 = 4;
    pub const PING: u8 = 6;
    pub const GOAWAY: u8 = 7;
    pub const WINDOW_UPDATE: u8 = 8;
    /// A flag of DATA and HEADERS frames.
    pub const END_STREAM: u8 = 1;
    /// A flag of HEADERS frames.
    pub const END_HEADERS: u8 = 4;
    /// A flag of SETTINGS and PING frames.
    pub const ACK: u8 = 1;
}

/// A received HTTP/2 frame.
#[derive(Clone, Copy, Debug)]
pub struct Frame<'a> {
    /// The frame type, one of the constants in [`kind`].
    pub kind: u8,
    /// The frame's flags, whose meaning depends on its type.
    pub flags: u8,
    /// The stream ID, or 0 for a frame that applies to the whole connection.
    pub stream: u32,
    /// The bytes that follow the frame header.
    pub payload: &'a [u8],
}

impl Frame<'_> {
    /// Splits `bytes` into its first frame and the remainder. Returns `None` if the frame is incomplete.
    fn split(bytes: &[u8]) -> Option<(Frame<'_>, &[u8])> {
        let (header, rest) = bytes.split_first_chunk::<FRAME_HEADER_LEN>()?;
        let len = u32::from_be_bytes([0, header[0], header[1], header[2]]) as usize;
        let (payload, rest) = rest.split_at_checked(len)?;
        let stream = u32::from_be_bytes([header[5], header[6], header[7], header[8]]);
        Some((Frame { kind: header[3], flags: header[4], stream, payload }, rest))
    }

    /// Returns the increment of a WINDOW_UPDATE frame, in bytes.
    pub fn window_increment(&self) -> i64 {
        self.payload.first_chunk().map_or(0, |bytes| i64::from(u32::from_be_bytes(*bytes)))
    }

    /// Returns the INITIAL_WINDOW_SIZE of a SETTINGS frame, if the frame contains that setting.
    pub fn initial_window(&self) -> Option<i64> {
        let entry = self.payload.chunks_exact(6).rfind(|entry| entry[..2] == [0, 4])?;
        Some(i64::from(u32::from_be_bytes([entry[2], entry[3], entry[4], entry[5]])))
    }
}

/// The receive buffer of a connection.
///
/// [`Http2ClientConnection::read`] moves the buffer out of the connection, so that the caller can modify the
/// connection while it holds frames that borrow from the buffer.
#[derive(Debug, Default)]
pub struct ReadBuffer {
    /// The buffer, which is at least twice as long as the longest frame. `bytes[taken..filled]` has been
    /// received but not yet parsed.
    bytes: Vec<u8>,
    filled: usize,
    taken: usize,
}

impl ReadBuffer {
    /// Returns the next frame, or `None` if no complete frame is left.
    pub fn next_frame(&mut self) -> Option<Frame<'_>> {
        let rest = &self.bytes[self.taken..self.filled];
        let (frame, after) = Frame::split(rest)?;
        self.taken = self.filled - after.len();
        Some(frame)
    }
}

/// The client side of an HTTP/2 connection.
#[derive(Debug)]
pub struct Http2ClientConnection {
    /// The underlying socket. Callers append their frames to its output buffer.
    pub socket: Socket,
    /// The connection-level send window in bytes. Callers subtract the DATA payloads that they send.
    pub window: i64,
    /// DATA bytes received since the last connection-level WINDOW_UPDATE.
    received: u32,
    input: ReadBuffer,
}

impl Http2ClientConnection {
    /// Connects to `target`, and queues the connection preface and the client's settings.
    ///
    /// # Errors
    ///
    /// Returns an error if the connection cannot be established.
    pub fn open(target: &Target) -> io::Result<Http2ClientConnection> {
        let mut socket = Socket::open(target)?;
        socket.output.extend([PREFACE, SETTINGS].concat());
        let input = ReadBuffer { bytes: vec![0; READ_BUFFER_LEN], filled: 0, taken: 0 };
        let mut http2 = Http2ClientConnection { socket, window: WINDOW_DEFAULT, received: 0, input };
        http2.send_window_update(0, 0x7fff_ffff - WINDOW_DEFAULT as u32);
        Ok(http2)
    }

    /// Reads the available input and returns the receive buffer, or `None` if nothing has arrived.
    ///
    /// The caller must hand the buffer back with [`Http2ClientConnection::restore_buffer`] before it reads again.
    ///
    /// # Errors
    ///
    /// Returns an error if the connection has failed or the server has closed it.
    ///
    /// # Panics
    ///
    /// Panics if the buffer from the previous call was not handed back.
    pub fn read(&mut self) -> io::Result<Option<ReadBuffer>> {
        let len = self.socket.read(&mut self.input.bytes[self.input.filled..])?;
        self.input.filled += len;
        if len == 0 {
            return Ok(None);
        }
        Ok(Some(std::mem::take(&mut self.input)))
    }

    /// Takes back the buffer that [`Http2ClientConnection::read`] returned, and keeps any incomplete frame in it.
    pub fn restore_buffer(&mut self, mut input: ReadBuffer) {
        input.bytes.copy_within(input.taken..input.filled, 0);
        input.filled -= input.taken;
        input.taken = 0;
        self.input = input;
    }

    /// Handles the connection-level effects of `frame`: flow control, and acknowledging SETTINGS and PING.
    /// The caller must pass every received frame to this method.
    ///
    /// # Errors
    ///
    /// Returns an error if the frame is a GOAWAY.
    pub fn on_frame(&mut self, frame: &Frame<'_>) -> io::Result<()> {
        match frame.kind {
            kind::DATA => {
                self.received += frame.payload.len() as u32;
                if self.received >= WINDOW_UPDATE_THRESHOLD {
                    let received = std::mem::take(&mut self.received);
                    self.send_window_update(0, received);
                }
            }
            kind::SETTINGS if frame.flags & kind::ACK == 0 => {
                self.socket.output.extend_from_slice(SETTINGS_ACK)
            }
            kind::PING if frame.flags & kind::ACK == 0 => {
                self.socket.output.extend_from_slice(&[0, 0, 8, kind::PING, kind::ACK, 0, 0, 0, 0]);
                self.socket.output.extend_from_slice(frame.payload);
            }
            kind::GOAWAY => {
                return Err(io::Error::other(format!(
                    "the server sent GOAWAY: {}",
                    frame.payload.escape_ascii()
                )));
            }
            kind::WINDOW_UPDATE if frame.stream == 0 => self.window += frame.window_increment(),
            _ => {}
        }
        Ok(())
    }

    /// Queues a WINDOW_UPDATE that allows the server to send `increment` more bytes on `stream`, or on the
    /// connection if `stream` is 0.
    pub fn send_window_update(&mut self, stream: u32, increment: u32) {
        self.socket.output.extend_from_slice(&frame_header(4, kind::WINDOW_UPDATE, 0, stream));
        self.socket.output.extend_from_slice(&increment.to_be_bytes());
    }
}

/// Encodes the nine-byte header of a frame whose payload has `len` bytes (RFC 9113 §4.1).
pub fn frame_header(len: usize, kind: u8, flags: u8, stream: u32) -> [u8; FRAME_HEADER_LEN] {
    let [_, a, b, c] = (len as u32).to_be_bytes();
    let [d, e, f, g] = stream.to_be_bytes();
    [a, b, c, kind, flags, d, e, f, g]
}

/// The reason why a gRPC call did not end with the status OK.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// The server returned an error.
    #[error("{message} (gRPC status {code})")]
    Status {
        /// The value of the `grpc-status` trailer.
        code: String,
        /// The value of the `grpc-message` trailer, which may be empty.
        message: String,
    },
    /// The response ended without a `grpc-status` trailer.
    #[error("the response has no gRPC status")]
    MissingStatus,
    /// The trailers are not a valid HPACK block. The text describes the decoding error.
    #[error("cannot decode the response trailers: {0}")]
    MalformedTrailers(String),
}

/// Checks the gRPC status in response trailers.
#[derive(Debug, Default)]
pub struct TrailerChecker {
    /// The last header block that had the status OK. The next one usually has the same bytes and then need
    /// not be decoded.
    last_ok: Vec<u8>,
}

impl TrailerChecker {
    /// Checks that the HPACK-encoded trailers in `block` carry the gRPC status OK.
    ///
    /// # Errors
    ///
    /// Returns a [`CallError`] if the status is not OK or is missing, or if the block cannot be decoded.
    pub fn check(&mut self, block: &[u8]) -> Result<(), CallError> {
        if block == self.last_ok {
            return Ok(());
        }
        let mut fields = FieldList::new(TRAILERS_MAX);
        // The client's settings disable the dynamic table, so each block can be decoded on its own.
        Decoder::new()
            .decode(block, &mut fields)
            .map_err(|error| CallError::MalformedTrailers(format!("{error:?}")))?;
        let text =
            |header: &[u8]| fields.iter_text().find(|(name, _)| *name == header).map(|(_, value)| value);
        match text(b"grpc-status") {
            Some(b"0") => {
                self.last_ok = block.to_vec();
                Ok(())
            }
            Some(code) => {
                let message = text(b"grpc-message").unwrap_or_default();
                Err(CallError::Status {
                    code: code.escape_ascii().to_string(),
                    message: message.escape_ascii().to_string(),
                })
            }
            None => Err(CallError::MissingStatus),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_frames_are_returned() {
        let frame = [&frame_header(3, kind::DATA, kind::END_STREAM, 7)[..], b"abc"].concat();
        for len in 0..frame.len() {
            assert!(Frame::split(&frame[..len]).is_none(), "{len}");
        }
        let mut input = ReadBuffer { bytes: [&frame[..], &frame[..5]].concat(), filled: 17, taken: 0 };
        let first = input.next_frame().unwrap();
        assert_eq!((first.kind, first.flags, first.stream, first.payload), (0, 1, 7, &b"abc"[..]));
        assert!(input.next_frame().is_none());
        assert_eq!(input.taken, frame.len());
    }

    #[test]
    fn window_sizes_are_parsed_from_settings_and_window_update() {
        let payload = [0, 3, 0, 0, 0, 9, 0, 4, 0, 1, 0, 0];
        let frame = |payload| Frame { kind: kind::SETTINGS, flags: 0, stream: 0, payload };
        assert_eq!(frame(&payload[..]).initial_window(), Some(65_536));
        assert_eq!(frame(&payload[..6]).initial_window(), None);
        assert_eq!(frame(&[0, 0, 1, 0][..]).window_increment(), 256);
    }
}
