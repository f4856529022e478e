//! Finds the RST_STREAM frames that have been read from the socket, but not processed yet.
//!
//! Frames are processed in order, and a request is often answered before the next frame is looked at. A client that
//! ends a request and cancels it in one write would then get a response on a stream that it has forgotten. Some
//! clients count those as errors of the connection. The server therefore looks ahead, and sends nothing on such a
//! stream. The stream stays open until the turn of its RST_STREAM frame, so the order of events does not change.

use std::collections::BTreeSet;

use super::frame::{self, HEAD_LEN, PREFACE, kind};

/// The streams for which the unconsumed input of a connection has a RST_STREAM frame.
#[derive(Debug)]
pub(super) struct Cancellations {
    /// The IDs of the streams. The size of the caller's input buffer limits their number.
    ids: BTreeSet<u32>,
    /// The offset in the unconsumed input of the first frame that has not been looked at. It may be beyond the end.
    next_frame: usize,
}

impl Cancellations {
    pub(super) fn new() -> Cancellations {
        Cancellations { ids: BTreeSet::new(), next_frame: PREFACE.len() }
    }

    /// Looks at the frame headers in the unconsumed `input` that earlier calls have not seen.
    #[inline]
    pub(super) fn scan(&mut self, input: &[u8]) {
        while let Some(head) = input.get(self.next_frame..).and_then(<[u8]>::first_chunk::<HEAD_LEN>) {
            if head[3] == kind::RST_STREAM {
                self.ids.extend(frame::read_u31(&head[5..]));
            }
            self.next_frame += HEAD_LEN + u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize;
        }
    }

    /// Records that the first `bytes` bytes of the scanned input have been consumed.
    #[inline]
    pub(super) fn consume(&mut self, bytes: usize) {
        self.next_frame -= bytes;
    }

    #[inline]
    pub(super) fn contains(&self, id: u32) -> bool {
        !self.ids.is_empty() && self.ids.contains(&id)
    }

    /// Forgets a stream whose RST_STREAM frame is being processed.
    pub(super) fn remove(&mut self, id: u32) {
        self.ids.remove(&id);
    }
}
