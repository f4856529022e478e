//! Reads and writes HTTP/2 frames (RFC 9113 §4, §6) as a nine-byte header and an opaque payload.

use std::io::{self, Read, Write};

/// Maximum payload size of a received frame, in bytes. This client never raises SETTINGS_MAX_FRAME_SIZE above
/// the default, so a larger frame is a protocol error.
pub const FRAME_SIZE_MAX: usize = 16_384;
const HEADER_LEN: usize = 9;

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
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!("a frame of {len} bytes exceeds the maximum frame size"),
            ));
        }
        let stream = u32::from_be_bytes([header[5], header[6], header[7], header[8]]) & 0x7fff_ffff;
        let mut payload = vec![0; len];
        from.read_exact(&mut payload)?;
        Ok(Frame { kind: kind_of(header[3]), flags: header[4], stream, payload })
    }

    /// Writes the frame without checking its size, so that a test can send an invalid one.
    ///
    /// # Errors
    ///
    /// Returns the writer's errors.
    pub fn write(&self, to: &mut impl Write) -> io::Result<()> {
        let len = (self.payload.len() as u32).to_be_bytes();
        let stream = self.stream.to_be_bytes();
        let header = [
            len[1],
            len[2],
            len[3],
            number_of(self.kind),
            self.flags,
            stream[0],
            stream[1],
            stream[2],
            stream[3],
        ];
        to.write_all(&header)?;
        to.write_all(&self.payload)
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
            (padding, rest) = (length as usize, after);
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

fn too_short() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the frame is too short for its fields")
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

fn kind_of(number: u8) -> FrameKind {
    KINDS.get(number as usize).copied().unwrap_or(FrameKind::Unknown(number))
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
