//! The queue of encoded messages for one socket, or for a lane that has none.

use std::collections::VecDeque;
use std::io;
use std::task::{Poll, ready};

use bytes::{Buf, Bytes, BytesMut};

/// Chunks up to this size are copied into one buffer, so that they share a send.
const COALESCE_BYTES_MAX: usize = 16 << 10;

/// Encoded messages that are waiting to be sent.
#[derive(Default)]
pub(super) struct SendBuffer {
    chunks: VecDeque<Bytes>,
    /// Small chunks that have been copied together. They come after everything in `chunks`.
    coalesced: BytesMut,
    len_bytes: usize,
}

impl SendBuffer {
    pub(super) fn len_bytes(&self) -> usize {
        self.len_bytes
    }

    pub(super) fn push(&mut self, chunk: Bytes) {
        self.len_bytes += chunk.len();
        if chunk.len() <= COALESCE_BYTES_MAX {
            return self.coalesced.extend_from_slice(&chunk);
        }
        self.seal_coalesced();
        self.chunks.push_back(chunk);
    }

    /// Returns the chunks in the order in which they must be sent.
    pub(super) fn into_chunks(mut self) -> impl Iterator<Item = Bytes> {
        self.seal_coalesced();
        self.chunks.into_iter()
    }

    /// Passes the queued bytes to `write`, which returns how many it has taken, until none are left.
    pub(super) fn poll_drain(
        &mut self,
        mut write: impl FnMut(&[u8]) -> Poll<io::Result<usize>>,
    ) -> Poll<io::Result<()>> {
        self.seal_coalesced();
        while let Some(chunk) = self.chunks.front_mut() {
            let sent = ready!(write(chunk))?;
            if sent == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            chunk.advance(sent);
            if chunk.is_empty() {
                self.chunks.pop_front();
            }
            self.len_bytes -= sent;
        }
        Poll::Ready(Ok(()))
    }

    /// Moves the coalesced bytes to the end of `chunks`.
    fn seal_coalesced(&mut self) {
        if !self.coalesced.is_empty() {
            self.chunks.push_back(self.coalesced.split().freeze());
        }
    }
}
