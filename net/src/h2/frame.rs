//! Parsing and serialization of HTTP/2 frames (RFC 9113 §4 and §6).
//!
//! Parsed frames borrow their payload from the input. [`super::connection`] interprets them.

use super::error::{ConnectionError, Reason};

/// Length of a frame header, in bytes.
pub const HEAD_LEN: usize = 9;
/// Largest frame payload that Kontiki sends or buffers, in bytes. gRPC-only connections advertise it as
/// SETTINGS_MAX_FRAME_SIZE.
pub const PAYLOAD_LEN_MAX: usize = 16_384;
/// SETTINGS_MAX_FRAME_SIZE of connections that also serve non-gRPC HTTP, as advertised by Go's `net/http`.
pub const NET_HTTP_PAYLOAD_LEN_MAX: usize = 1 << 20;
/// The connection preface that a client sends before its first frame (§3.4).
pub const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Frame types (§6).
pub mod kind {
    #![expect(missing_docs, reason = "named as in RFC 9113 §6")]
    pub const DATA: u8 = 0;
    pub const HEADERS: u8 = 1;
    pub const PRIORITY: u8 = 2;
    pub const RST_STREAM: u8 = 3;
    pub const SETTINGS: u8 = 4;
    pub const PUSH_PROMISE: u8 = 5;
    pub const PING: u8 = 6;
    pub const GOAWAY: u8 = 7;
    pub const WINDOW_UPDATE: u8 = 8;
    pub const CONTINUATION: u8 = 9;
}

/// Frame flags (§6).
pub mod flag {
    #![expect(missing_docs, reason = "named as in RFC 9113 §6")]
    pub const END_STREAM: u8 = 0x1;
    pub const ACK: u8 = 0x1;
    pub const END_HEADERS: u8 = 0x4;
    pub const PADDED: u8 = 0x8;
    pub const PRIORITY: u8 = 0x20;
}

/// A received frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Frame<'a> {
    /// The frame type: a constant from [`kind`], or an unknown value.
    pub kind: u8,
    /// A combination of the constants in [`flag`].
    pub flags: u8,
    /// The 31-bit stream identifier.
    pub stream: u32,
    /// The payload, at most [`PAYLOAD_LEN_MAX`] bytes.
    pub payload: &'a [u8],
    /// Bytes of padding that [`FrameReader`] removed from the payload. They still count for flow control.
    pub padding: usize,
}

impl<'a> Frame<'a> {
    /// Consumes one frame from the front of `input`. Returns `None` and consumes nothing if the frame is
    /// incomplete.
    ///
    /// # Errors
    ///
    /// Returns a FRAME_SIZE_ERROR as soon as the header announces more than [`PAYLOAD_LEN_MAX`] bytes.
    pub fn take(input: &mut &'a [u8]) -> Result<Option<Frame<'a>>, ConnectionError> {
        let Some((head, rest)) = input.split_first_chunk::<HEAD_LEN>() else { return Ok(None) };
        let len = u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize;
        if len > PAYLOAD_LEN_MAX {
            return Err(ConnectionError { reason: Reason::FrameSizeError, text: "frame too large" });
        }
        let Some((payload, rest)) = rest.split_at_checked(len) else { return Ok(None) };
        *input = rest;
        let stream = u32::from_be_bytes([head[5] & 0x7f, head[6], head[7], head[8]]);
        Ok(Some(Frame { kind: head[3], flags: head[4], stream, payload, padding: 0 }))
    }

    /// Returns whether all bits of `flag` are set.
    pub fn has(&self, flag: u8) -> bool {
        self.flags & flag == flag
    }

    /// Returns the payload without its padding (§6.1), or `None` if the padding is longer than the frame.
    pub fn unpadded(&self) -> Option<&'a [u8]> {
        if !self.has(flag::PADDED) {
            return Some(self.payload);
        }
        let (&pad_len, rest) = self.payload.split_first()?;
        let len = rest.len().checked_sub(pad_len as usize)?;
        Some(&rest[..len])
    }
}

/// Reads frames on a connection that allows DATA frames of up to [`NET_HTTP_PAYLOAD_LEN_MAX`] bytes.
///
/// A DATA frame longer than [`PAYLOAD_LEN_MAX`] is returned as several shorter frames while it arrives, so it
/// is never buffered in full. Frames of other types are still limited to [`PAYLOAD_LEN_MAX`], which is enough
/// for any client.
#[derive(Debug, Default)]
pub struct FrameReader(Option<LongFrame>);

/// The unread remainder of a long DATA frame.
#[derive(Clone, Copy, Debug)]
struct LongFrame {
    stream: u32,
    end_stream: bool,
    body: usize,
    padding: usize,
    /// Total padding for flow control, including the Pad Length byte.
    padding_flow_len: usize,
}

impl FrameReader {
    /// Consumes the next frame, or the next part of a long DATA frame. Returns `None` if more input is
    /// needed.
    ///
    /// # Errors
    ///
    /// Returns a FRAME_SIZE_ERROR if a frame exceeds the limit for its type.
    pub fn take<'a>(&mut self, input: &mut &'a [u8]) -> Result<Option<Frame<'a>>, ConnectionError> {
        let rest = match &mut self.0 {
            Some(rest) => rest,
            none => match LongFrame::begin(input) {
                FrameStart::Other => return Frame::take(input),
                FrameStart::Incomplete => return Ok(None),
                FrameStart::Long(rest) => none.insert(rest),
            },
        };
        let (payload, after) = input.split_at(input.len().min(rest.body).min(PAYLOAD_LEN_MAX));
        rest.body -= payload.len();
        let skipped = if rest.body == 0 { after.len().min(rest.padding) } else { 0 };
        rest.padding -= skipped;
        *input = &after[skipped..];
        let LongFrame { stream, end_stream, body, padding, padding_flow_len } = *rest;
        let is_last = body + padding == 0;
        if payload.is_empty() && !is_last {
            return Ok(None);
        }
        let flags = if end_stream && is_last { flag::END_STREAM } else { 0 };
        let padding = if is_last { padding_flow_len } else { 0 };
        if is_last {
            self.0 = None;
        }
        Ok(Some(Frame { kind: kind::DATA, flags, stream, payload, padding }))
    }
}

/// The result of checking whether the input starts with a long DATA frame.
enum FrameStart {
    /// The input started with a long DATA frame, whose header has been consumed.
    Long(LongFrame),
    /// The frame header or the Pad Length byte has not arrived yet.
    Incomplete,
    /// The input starts with any other frame. Nothing was consumed.
    Other,
}

impl LongFrame {
    fn begin(input: &mut &[u8]) -> FrameStart {
        let Some((head, mut after)) = input.split_first_chunk::<HEAD_LEN>() else {
            return FrameStart::Incomplete;
        };
        let len = u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize;
        if head[3] != kind::DATA || !(PAYLOAD_LEN_MAX + 1..=NET_HTTP_PAYLOAD_LEN_MAX).contains(&len) {
            return FrameStart::Other;
        }
        let stream = u32::from_be_bytes([head[5] & 0x7f, head[6], head[7], head[8]]);
        let end_stream = head[4] & flag::END_STREAM != 0;
        let (mut body, mut padding, mut padding_flow_len) = (len, 0, 0);
        if head[4] & flag::PADDED != 0 {
            // Leave the header in the input until the Pad Length byte has arrived.
            let Some((&padding_len, rest)) = after.split_first() else { return FrameStart::Incomplete };
            padding = usize::from(padding_len);
            body = len - 1 - padding;
            padding_flow_len = 1 + padding;
            after = rest;
        }
        *input = after;
        FrameStart::Long(LongFrame { stream, end_stream, body, padding, padding_flow_len })
    }
}

/// Reads a big-endian 31-bit integer from the start of `payload`, ignoring the reserved bit. Returns `None`
/// if `payload` is shorter than four bytes.
pub fn read_u31(payload: &[u8]) -> Option<u32> {
    payload.first_chunk::<4>().map(|bytes| u32::from_be_bytes(*bytes) & 0x7fff_ffff)
}

/// Encodes a frame header. `len` is the payload length and must be less than 2^24.
pub fn head(len: usize, kind: u8, flags: u8, stream: u32) -> [u8; HEAD_LEN] {
    debug_assert!(len < 1 << 24, "frame payload of {len} bytes does not fit in the 24-bit length field");
    let [_, l0, l1, l2] = (len as u32).to_be_bytes();
    let [s0, s1, s2, s3] = stream.to_be_bytes();
    [l0, l1, l2, kind, flags, s0, s1, s2, s3]
}

/// Appends one frame to `out`. The payload is not split, so it must fit the peer's maximum frame size.
pub fn put(out: &mut Vec<u8>, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
    out.extend_from_slice(&head(payload.len(), kind, flags, stream));
    out.extend_from_slice(payload);
}

/// Appends a RST_STREAM frame.
pub fn put_reset(out: &mut Vec<u8>, stream: u32, reason: Reason) {
    put(out, kind::RST_STREAM, 0, stream, &(reason as u32).to_be_bytes());
}

/// Appends a WINDOW_UPDATE frame. Stream 0 stands for the whole connection.
pub fn put_window_update(out: &mut Vec<u8>, stream: u32, increment: u32) {
    put(out, kind::WINDOW_UPDATE, 0, stream, &increment.to_be_bytes());
}

/// Appends a GOAWAY frame.
pub fn put_goaway(out: &mut Vec<u8>, last_stream: u32, reason: Reason, debug_data: &[u8]) {
    out.extend_from_slice(&head(8 + debug_data.len(), kind::GOAWAY, 0, 0));
    out.extend_from_slice(&last_stream.to_be_bytes());
    out.extend_from_slice(&(reason as u32).to_be_bytes());
    out.extend_from_slice(debug_data);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frame_is_consumed_only_when_complete() {
        let mut bytes = Vec::new();
        put(&mut bytes, kind::PING, flag::ACK, 0, b"12345678");
        for len in 0..bytes.len() {
            let mut input = &bytes[..len];
            assert_eq!(Frame::take(&mut input).unwrap(), None);
            assert_eq!(input.len(), len);
        }
        let mut input = &bytes[..];
        let frame = Frame::take(&mut input).unwrap().unwrap();
        assert_eq!(
            frame,
            Frame { kind: kind::PING, flags: flag::ACK, stream: 0, payload: b"12345678", padding: 0 }
        );
        assert!(input.is_empty());
    }

    #[test]
    fn the_reserved_bit_is_ignored_and_length_is_bounded() {
        let frame = Frame::take(&mut &[0, 0, 0, 4, 0, 0xff, 0xff, 0xff, 0xff][..]).unwrap().unwrap();
        assert_eq!(frame.stream, 0x7fff_ffff);
        let error = Frame::take(&mut &[0, 0x40, 1, 0, 0, 0, 0, 0, 1][..]).unwrap_err();
        assert_eq!(error.reason, Reason::FrameSizeError);
    }

    /// Feeds a long frame, a long padded frame and a short frame, in chunks of various sizes.
    #[test]
    fn long_data_frame_is_delivered_in_parts() {
        let body: Vec<u8> = (0..40_000u32).map(|n| n as u8).collect();
        let mut bytes = head(body.len(), kind::DATA, flag::END_STREAM, 5).to_vec();
        bytes.extend(&body);
        bytes.extend(head(body.len() + 4, kind::DATA, flag::PADDED, 7));
        bytes.push(3);
        bytes.extend(&body);
        bytes.extend([0; 3]);
        put(&mut bytes, kind::PING, 0, 0, b"12345678");
        for chunk in [1, 8, 1000, 20_000, bytes.len()] {
            let (mut reader, mut input, mut got) = (FrameReader::default(), Vec::new(), Vec::new());
            let mut counted = [0; 2];
            for chunk in bytes.chunks(chunk) {
                input.extend_from_slice(chunk);
                let mut rest = &input[..];
                while let Some(frame) = reader.take(&mut rest).unwrap() {
                    let last = frame.flags == flag::END_STREAM;
                    match frame.stream {
                        0 => assert_eq!((frame.kind, frame.payload), (kind::PING, &b"12345678"[..])),
                        id => {
                            got.extend_from_slice(frame.payload);
                            counted[usize::from(id == 7)] += frame.payload.len() + frame.padding;
                            assert_eq!(last, id == 5 && got.len() == body.len(), "{chunk:?}");
                        }
                    }
                }
                assert!(rest.len() < HEAD_LEN + 8, "{} bytes were left in the input", rest.len());
                input = rest.to_vec();
            }
            assert!(input.is_empty() && got == [&body[..], &body].concat());
            assert_eq!(counted, [40_000, 40_004]);
        }
        let long =
            |kind| FrameReader::default().take(&mut &head(PAYLOAD_LEN_MAX + 1, kind, 0, 1)[..]).is_err();
        assert!(long(kind::HEADERS) && !long(kind::DATA));
        assert!(
            FrameReader::default()
                .take(&mut &head(NET_HTTP_PAYLOAD_LEN_MAX + 1, kind::DATA, 0, 1)[..])
                .is_err()
        );
    }

    #[test]
    fn padding_is_stripped_and_validated() {
        let check = |payload: &[u8], expected: Option<&[u8]>| {
            let frame = Frame { kind: kind::DATA, flags: flag::PADDED, stream: 1, payload, padding: 0 };
            assert_eq!(frame.unpadded(), expected);
        };
        check(&[0, 7, 8], Some(&[7, 8]));
        check(&[2, 7, 0, 0], Some(&[7]));
        check(&[3, 0, 0, 0], Some(&[]));
        check(&[4, 0, 0, 0], None);
        check(&[], None);
    }
}
