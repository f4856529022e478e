//! The output buffer of a connection, in which responses are framed without being copied.
//!
//! Consecutive writes to a stream share a DATA frame, so a caller may produce a response in pieces of any size.
//! Every frame costs the client work and memory, and clients limit the number of small ones that they buffer.
//! Nothing is delayed to fill a frame: a frame stops growing when the output is handed to the socket.

use super::frame::{self, HEAD_LEN, PAYLOAD_LEN_MAX, flag, kind};

/// Serialized frames that are waiting to be written to the socket.
#[derive(Debug, Default)]
pub(super) struct Output {
    /// The frames. The first `sent` bytes have already been written.
    pub(super) buf: Vec<u8>,
    sent: usize,
    /// The number of bytes that have ever been written.
    pub(super) total_sent: u64,
    /// The last DATA frame, if it may still grow.
    open_frame: Option<OpenFrame>,
}

/// A DATA frame that the next write to its stream extends, unless another frame has followed it.
#[derive(Clone, Copy, Debug)]
struct OpenFrame {
    stream: u32,
    /// The offset of the frame's header in the buffer.
    start: usize,
    /// The offset after the frame's payload.
    end: usize,
}

impl Output {
    /// Returns the bytes to write. They never change afterwards, because TLS may encrypt them long before it
    /// reports them as written.
    pub(super) fn pending(&mut self) -> &[u8] {
        self.open_frame = None;
        &self.buf[self.sent..]
    }

    /// Makes the buffer end with a DATA frame of `stream` to which payload can be appended, and returns the
    /// offset of its header. The header of a new frame is a placeholder.
    pub(super) fn begin_data(&mut self, stream: u32) -> usize {
        let len = self.buf.len();
        match self.open_frame {
            Some(open) if open.stream == stream && open.end == len => open.start,
            _ => {
                self.buf.extend_from_slice(&[0; HEAD_LEN]);
                len
            }
        }
    }

    /// Turns everything after the header at `start`, which is from [`Output::begin_data`], into DATA frames.
    ///
    /// If several frames are needed, `first_len` gets the length of the payload and returns that of the first frame.
    pub(super) fn end_data(&mut self, start: usize, stream: u32, first_len: impl FnOnce(usize) -> usize) {
        let end = self.buf.len();
        let len = end - start - HEAD_LEN;
        self.open_frame = (len <= OPEN_FRAME_LEN_MAX).then_some(OpenFrame { stream, start, end });
        if len <= PAYLOAD_LEN_MAX {
            return self.write_head(start, len, kind::DATA, 0, stream);
        }
        self.split_into_frames(start, first_len(len), |part, _| frame::head(part, kind::DATA, 0, stream));
    }

    /// Writes the header block that `encode` appends as a HEADERS frame, followed by CONTINUATION frames if necessary.
    pub(super) fn put_headers(&mut self, stream: u32, end_stream: bool, encode: impl FnOnce(&mut Vec<u8>)) {
        let start = self.buf.len();
        self.buf.extend_from_slice(&[0; HEAD_LEN]);
        encode(&mut self.buf);
        let len = self.buf.len() - start - HEAD_LEN;
        let end = if end_stream { flag::END_STREAM } else { 0 };
        if len <= PAYLOAD_LEN_MAX {
            return self.write_head(start, len, kind::HEADERS, end | flag::END_HEADERS, stream);
        }
        self.split_into_frames(start, PAYLOAD_LEN_MAX, |part, offset| match offset {
            0 => frame::head(part, kind::HEADERS, end, stream),
            _ if offset + part < len => frame::head(part, kind::CONTINUATION, 0, stream),
            _ => frame::head(part, kind::CONTINUATION, flag::END_HEADERS, stream),
        });
    }

    /// Splits the payload after the header at `start` into a frame of `first_len` bytes and further ones of up to
    /// [`PAYLOAD_LEN_MAX`] bytes. `head` gets the length of a frame and its offset in the payload, and returns its header.
    fn split_into_frames(
        &mut self,
        start: usize,
        first_len: usize,
        head: impl Fn(usize, usize) -> [u8; HEAD_LEN],
    ) {
        let payload = start + HEAD_LEN;
        let len = self.buf.len() - payload;
        let further_count = (len - first_len).div_ceil(PAYLOAD_LEN_MAX);
        self.buf.resize(self.buf.len() + further_count * HEAD_LEN, 0);
        for n in (0..further_count).rev() {
            let offset = first_len + n * PAYLOAD_LEN_MAX;
            let part = (len - offset).min(PAYLOAD_LEN_MAX);
            let (from, at) = (payload + offset, payload + offset + n * HEAD_LEN);
            self.buf.copy_within(from..from + part, at + HEAD_LEN);
            self.buf[at..at + HEAD_LEN].copy_from_slice(&head(part, offset));
        }
        self.buf[start..payload].copy_from_slice(&head(first_len, 0));
    }

    fn write_head(&mut self, at: usize, len: usize, kind: u8, flags: u8, stream: u32) {
        self.buf[at..at + HEAD_LEN].copy_from_slice(&frame::head(len, kind, flags, stream));
    }

    /// Returns the bytes of data that the buffer can still take.
    ///
    /// Bytes that have been sent count until they leave the buffer. Refilling behind them would double the memory
    /// that a slow reader takes, and its unsent bytes would have to be moved to the front.
    pub(super) fn room(&self) -> usize {
        OUTPUT_HIGH_BYTES.saturating_sub(self.buf.len())
    }

    pub(super) fn len(&self) -> usize {
        self.buf.len() - self.sent
    }

    /// Returns whether the buffer is larger than an idle connection may keep.
    pub(super) fn is_oversized(&self) -> bool {
        self.buf.capacity() > OUTPUT_IDLE_BYTES_MAX
    }

    /// Frees the buffer if it is empty and oversized.
    pub(super) fn release_if_empty(&mut self) {
        if self.buf.is_empty() && self.is_oversized() {
            self.buf = Vec::new();
        }
    }

    pub(super) fn consume(&mut self, bytes: usize) {
        assert!(
            bytes <= self.len(),
            "cannot consume {bytes} bytes: only {} bytes of output are pending",
            self.len()
        );
        self.sent += bytes;
        self.total_sent += bytes as u64;
        self.open_frame = None;
        if self.sent == self.buf.len() {
            self.buf.clear();
            self.buf.shrink_to(OUTPUT_RETAINED_BYTES_MAX);
            self.sent = 0;
        } else if self.sent >= OUTPUT_HIGH_BYTES {
            self.buf.drain(..self.sent);
            self.sent = 0;
        }
    }
}

/// Payload length up to which a DATA frame is extended. Bytes that overflow a frame must be moved to make room for
/// the next header, and with this limit a write of up to half a frame never overflows.
pub(super) const OPEN_FRAME_LEN_MAX: usize = PAYLOAD_LEN_MAX / 2;

/// High-water mark of the output. At or above it, new data is queued on its stream and no stream is reported
/// as writable.
pub(super) const OUTPUT_HIGH_BYTES: usize = 256 << 10;
/// Capacity that the output buffer retains when it is empty.
pub(super) const OUTPUT_RETAINED_BYTES_MAX: usize = 2 * OUTPUT_HIGH_BYTES;

/// Maximum capacity that the output buffer keeps when the connection has been idle for a moment.
const OUTPUT_IDLE_BYTES_MAX: usize = 2 << 10;
