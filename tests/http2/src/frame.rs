//! Reads and writes HTTP/2 frames (RFC 9113 §4, §6) as a nine-byte header and an opaque payload.
//!
//! The functions that return bytes encode frames without validating them, so a test can send invalid ones.

use std::io::{self, Read, Write};

use crate::invalid;

/// The client connection preface (RFC 9113 §3.4).
pub const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// The size of a flow-control window until the peer changes it, in bytes.
pub const WINDOW_DEFAULT: u32 = 65_535;
/// The maximum size of a flow-control window, in bytes.
pub const WINDOW_MAX: u32 = 0x7fff_ffff;
/// Maximum payload size of a received frame, in bytes. This client never raises SETTINGS_MAX_FRAME_SIZE above
/// the default, so a larger frame is a protocol error.
pub const FRAME_SIZE_MAX: usize = 16_384;
const HEADER_LEN: usize = 9;
const CANCEL: u32 = 8;

/// An HTTP/2 frame type (RFC 9113 §6).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names come from the RFC")]
pub enum FrameKind {
    Data,
    Headers,
    Priority,
    RstStream,
    Settings,
    PushPromise,
    Ping,
    GoAway,
    WindowUpdate,
    Continuation,
    Unknown(u8),
}

/// HTTP/2 frame flags (RFC 9113 §6).
#[expect(missing_docs, reason = "the names come from the RFC")]
pub mod flag {
    pub const END_STREAM: u8 = 0x1;
    pub const ACK: u8 = 0x1;
    pub const END_HEADERS: u8 = 0x4;
    pub const PADDED: u8 = 0x8;
    pub const PRIORITY: u8 = 0x20;
}

/// Identifiers of HTTP/2 settings (RFC 9113 §6.5.2).
#[expect(missing_docs, reason = "the names come from the RFC")]
pub mod setting {
    pub const HEADER_TABLE_SIZE: u16 = 0x1;
    pub const INITIAL_WINDOW_SIZE: u16 = 0x4;
}

/// An HTTP/2 frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    /// The frame type.
    pub kind: FrameKind,
    /// A combination of the constants in [`flag`].
    pub flags: u8,
    /// The stream ID, or 0 for a frame that applies to the whole connection.
    pub stream: u32,
    /// The bytes after the frame header, including any padding.
    pub payload: Vec<u8>,
}

impl Frame {
    /// Creates a frame without validating it.
    pub fn new(kind: FrameKind, flags: u8, stream: u32, payload: impl Into<Vec<u8>>) -> Frame {
        Frame { kind, flags, stream, payload: payload.into() }
    }

    /// Returns whether `flag` is set.
    pub fn has(&self, flag: u8) -> bool {
        self.flags & flag != 0
    }

    /// Reads one frame.
    ///
    /// # Errors
    ///
    /// Returns the reader's errors, or `InvalidData` if the payload is larger than 16,384 bytes.
    pub fn read(from: &mut impl Read) -> io::Result<Frame> {
        let mut header = [0; HEADER_LEN];
        from.read_exact(&mut header)?;
        let len = u32::from_be_bytes([0, header[0], header[1], header[2]]) as usize;
        if len > FRAME_SIZE_MAX {
            return Err(invalid(format!("a frame of {len} bytes exceeds the maximum frame size")));
        }
        let stream = u32::from_be_bytes([header[5], header[6], header[7], header[8]]) & 0x7fff_ffff;
        let mut payload = vec![0; len];
        from.read_exact(&mut payload)?;
        Ok(Frame { kind: header[3].into(), flags: header[4], stream, payload })
    }

    /// Writes the frame without checking its size, so that a test can send an invalid one.
    ///
    /// # Errors
    ///
    /// Returns the writer's errors.
    pub fn write(&self, to: &mut impl Write) -> io::Result<()> {
        to.write_all(&raw(self.kind, self.flags, self.stream, &self.payload))
    }

    /// Returns the payload of a DATA or HEADERS frame without its padding and priority fields.
    ///
    /// # Errors
    ///
    /// Returns `InvalidData` if the payload is too short for those fields.
    pub fn content(&self) -> io::Result<&[u8]> {
        let mut rest = self.payload.as_slice();
        let mut padding = 0;
        if self.has(flag::PADDED) {
            let (&length, after) = rest.split_first().ok_or_else(too_short)?;
            padding = length as usize;
            rest = after;
        }
        if self.kind == FrameKind::Headers && self.has(flag::PRIORITY) {
            rest = rest.get(5..).ok_or_else(too_short)?;
        }
        let len = rest.len().checked_sub(padding).ok_or_else(too_short)?;
        Ok(&rest[..len])
    }

    /// Returns the big-endian 32-bit integer at `offset` in the payload.
    ///
    /// # Errors
    ///
    /// Returns `InvalidData` if the payload is too short.
    pub fn u32_at(&self, offset: usize) -> io::Result<u32> {
        let bytes = self.payload.get(offset..offset + 4).ok_or_else(too_short)?;
        Ok(u32::from_be_bytes(bytes.try_into().expect("the slice has four bytes")))
    }
}

/// Splits the output of a server in the same process into frames.
///
/// # Panics
///
/// The iterator panics if a frame is incomplete or too large.
pub fn split(mut output: &[u8]) -> impl Iterator<Item = Frame> {
    std::iter::from_fn(move || {
        (!output.is_empty()).then(|| Frame::read(&mut output).expect("the server sends whole, valid frames"))
    })
}

/// Encodes any frame.
pub fn raw(kind: FrameKind, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let ([_, a, b, c], [d, e, f, g]) = ((payload.len() as u32).to_be_bytes(), stream.to_be_bytes());
    [&[a, b, c, number_of(kind), flags, d, e, f, g], payload].concat()
}

/// Encodes one DATA frame.
pub fn data(stream: u32, payload: &[u8], flags: u8) -> Vec<u8> {
    raw(FrameKind::Data, flags, stream, payload)
}

/// Encodes a header block as one HEADERS frame and as many CONTINUATION frames as needed. `flags` are added
/// to the first frame, and END_HEADERS to the last.
pub fn headers(stream: u32, mut block: &[u8], mut flags: u8) -> Vec<u8> {
    let (mut bytes, mut kind) = (Vec::new(), FrameKind::Headers);
    while block.len() > FRAME_SIZE_MAX {
        bytes.extend(raw(kind, flags, stream, &block[..FRAME_SIZE_MAX]));
        kind = FrameKind::Continuation;
        flags = 0;
        block = &block[FRAME_SIZE_MAX..];
    }
    bytes.extend(raw(kind, flags | flag::END_HEADERS, stream, block));
    bytes
}

/// Encodes a SETTINGS frame with these identifiers and values.
pub fn settings(pairs: &[(u16, u32)]) -> Vec<u8> {
    let entries = pairs.iter().flat_map(|(id, value)| [&id.to_be_bytes()[..], &value.to_be_bytes()].concat());
    raw(FrameKind::Settings, 0, 0, &entries.collect::<Vec<u8>>())
}

/// Encodes a WINDOW_UPDATE frame. Stream 0 stands for the whole connection.
pub fn window_update(stream: u32, increment: u32) -> Vec<u8> {
    raw(FrameKind::WindowUpdate, 0, stream, &increment.to_be_bytes())
}

/// Encodes a RST_STREAM frame with the error code CANCEL.
pub fn reset(stream: u32) -> Vec<u8> {
    raw(FrameKind::RstStream, 0, stream, &CANCEL.to_be_bytes())
}

fn too_short() -> io::Error {
    invalid("the frame is too short for its fields")
}

const KINDS: [FrameKind; 10] = [
    FrameKind::Data,
    FrameKind::Headers,
    FrameKind::Priority,
    FrameKind::RstStream,
    FrameKind::Settings,
    FrameKind::PushPromise,
    FrameKind::Ping,
    FrameKind::GoAway,
    FrameKind::WindowUpdate,
    FrameKind::Continuation,
];

impl From<u8> for FrameKind {
    fn from(number: u8) -> FrameKind {
        KINDS.get(number as usize).copied().unwrap_or(FrameKind::Unknown(number))
    }
}

fn number_of(kind: FrameKind) -> u8 {
    match kind {
        FrameKind::Unknown(number) => number,
        known => KINDS.iter().position(|&kind| kind == known).expect("every known kind is listed") as u8,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_round_trip() {
        for kind in KINDS.into_iter().chain([FrameKind::Unknown(77)]) {
            let frame = Frame::new(kind, flag::END_HEADERS, 7, *b"payload");
            let mut bytes = Vec::new();
            frame.write(&mut bytes).unwrap();
            assert_eq!(Frame::read(&mut bytes.as_slice()).unwrap(), frame);
        }
    }

    #[test]
    fn large_header_block_uses_a_continuation_frame() {
        let bytes = headers(3, &[0; FRAME_SIZE_MAX + 1], flag::END_STREAM);
        let found: Vec<_> = split(&bytes).map(|frame| (frame.kind, frame.flags)).collect();
        assert_eq!(
            found,
            [(FrameKind::Headers, flag::END_STREAM), (FrameKind::Continuation, flag::END_HEADERS)]
        );
    }

    #[test]
    fn content_excludes_padding_and_priority() {
        let check = |kind, flags, payload: &[u8], expected: Option<&[u8]>| {
            let frame = Frame::new(kind, flags, 1, payload);
            assert_eq!(frame.content().ok(), expected, "{frame:?}");
        };
        check(FrameKind::Data, 0, b"abc", Some(b"abc"));
        check(FrameKind::Data, flag::PADDED, b"\x01abc", Some(b"ab"));
        check(FrameKind::Data, flag::PADDED, b"\x04abc", None);
        check(FrameKind::Data, flag::PADDED, b"", None);
        check(FrameKind::Headers, flag::PRIORITY, b"12345abc", Some(b"abc"));
        check(FrameKind::Headers, flag::PRIORITY, b"1234", None);
    }
}
