//! The queue of encoded messages for one socket, or for a lane that has none.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::task::{Poll, ready};

use bytes::{Buf, Bytes, BytesMut};

/// Maximum length of a payload that is copied. Copying this much is cheaper than adding a segment to a vectored write.
const COPIED_LEN_MAX: usize = 1 << 10;

/// Maximum number of segments in one vectored write.
const SEGMENTS_MAX: usize = 64;

/// Encoded messages that are waiting to be sent.
///
/// A large payload is shared with the Raft log. It keeps the buffer of its neighbours in the log alive, which the same
/// peer is sent too, so [`SendBuffer::len_bytes`] remains a fair measure of the memory.
#[derive(Debug, Default)]
pub struct SendBuffer {
    chunks: VecDeque<Bytes>,
    /// The bytes that have been copied since the last shared payload. They come after everything in `chunks`.
    copied: BytesMut,
    len_bytes: usize,
}

impl SendBuffer {
    /// Returns the number of bytes that have not been sent.
    pub fn len_bytes(&self) -> usize {
        self.len_bytes
    }

    /// Appends a copy of `bytes`.
    pub fn extend(&mut self, bytes: &[u8]) {
        self.len_bytes += bytes.len();
        self.copied.extend_from_slice(bytes);
    }

    /// Appends `payload`, without copying it unless it is small.
    pub fn push(&mut self, payload: &Bytes) {
        if payload.len() <= COPIED_LEN_MAX {
            return self.extend(payload);
        }
        self.len_bytes += payload.len();
        self.seal_copied();
        self.chunks.push_back(payload.clone());
    }

    /// Appends the contents of `later`.
    pub fn append(&mut self, later: SendBuffer) {
        later.into_chunks().iter().for_each(|chunk| self.push(chunk));
    }

    /// Returns the chunks in the order in which they must be sent.
    pub fn into_chunks(mut self) -> Vec<Bytes> {
        self.seal_copied();
        self.chunks.into()
    }

    /// Passes the queued bytes to `write`, which returns how many it has taken, until none are left.
    ///
    /// # Errors
    ///
    /// Returns the error of `write`, or [`io::ErrorKind::WriteZero`] if it has taken nothing.
    pub fn poll_drain(
        &mut self,
        mut write: impl FnMut(&[IoSlice<'_>]) -> Poll<io::Result<usize>>,
    ) -> Poll<io::Result<()>> {
        self.seal_copied();
        while !self.chunks.is_empty() {
            let mut segments = [IoSlice::new(&[]); SEGMENTS_MAX];
            segments.iter_mut().zip(&self.chunks).for_each(|(segment, chunk)| *segment = IoSlice::new(chunk));
            let mut sent = ready!(write(&segments[..self.chunks.len().min(SEGMENTS_MAX)]))?;
            if sent == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.len_bytes -= sent;
            while let Some(chunk) = self.chunks.pop_front_if(|chunk| chunk.len() <= sent) {
                sent -= chunk.len();
            }
            if let Some(chunk) = self.chunks.front_mut() {
                chunk.advance(sent);
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Moves the copied bytes to the end of `chunks`.
    fn seal_copied(&mut self) {
        if !self.copied.is_empty() {
            self.chunks.push_back(self.copied.split().freeze());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_arrive_in_order_however_much_each_write_takes() {
        let payloads: Vec<Bytes> =
            (0..3 * SEGMENTS_MAX).map(|n| vec![n as u8; [0, 9, 1024, 1025, 4000][n % 5]].into()).collect();
        for len_max in [1, 1025, 1034, 5000, usize::MAX] {
            let (mut buffer, mut sent, mut is_full) = (SendBuffer::default(), Vec::new(), false);
            payloads.iter().for_each(|payload| buffer.push(payload));
            let total = buffer.len_bytes();
            while buffer.len_bytes() > 0 {
                let _ = buffer.poll_drain(|segments| {
                    is_full = !is_full;
                    if is_full {
                        return Poll::Pending;
                    }
                    let before = sent.len();
                    sent.extend(segments.iter().flat_map(|segment| segment.iter().copied()).take(len_max));
                    Poll::Ready(Ok(sent.len() - before))
                });
                assert_eq!(sent.len() + buffer.len_bytes(), total);
            }
            assert!(sent == payloads.concat(), "with writes of {len_max} bytes");
        }
    }
}
