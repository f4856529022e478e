//! The streams of one connection, stored in reusable slots. Each follows the server's side of the state
//! machine in RFC 9113 §5.1.
//!
//! The client sends the request and the server sends the response. Each ends with the END_STREAM flag.
//!
//! | State | Event | Next state |
//! |---|---|---|
//! | idle | HEADERS arrives without END_STREAM. | `Open` |
//! | idle | HEADERS arrives with END_STREAM. | `HalfClosedRemote` |
//! | `Open` | The request ends. | `HalfClosedRemote` |
//! | `Open` | The response ends. | `HalfClosedLocal` |
//! | `HalfClosedRemote` | The response ends. | closed |
//! | `HalfClosedLocal` | The request ends. | closed |
//! | `HalfClosedLocal` | The linger time passes, and the server sends RST_STREAM. | closed |
//! | open or half-closed | Either side sends RST_STREAM. | closed |
//!
//! Idle and closed streams have no slot.
//!
//! A stream whose response ends before its request does *lingers* for a short time. Clients often send
//! END_STREAM in a separate frame, and an unnecessary reset costs both sides more than a short wait. If the
//! request has still not ended by then, the stream is reset with NO_ERROR, which grpc-go does immediately.

use super::abuse::{FREE_SLOT_COST_BYTES, WARM_SLOT_COUNT_MAX};
use super::cancellations::Cancellations;
use super::error::Reason;
use super::flow::SendWindow;
use super::frame;
use crate::buffer;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// A handle to an open stream. It never becomes valid again after the stream has closed.
///
/// The slot index is always less than the peak number of concurrent streams, so the caller can keep its own
/// per-stream state in a `Vec` indexed by slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StreamKey {
    pub(crate) slot: u32,
    pub(crate) id: u32,
}

impl StreamKey {
    /// Returns the index of the stream's slot.
    pub fn slot(self) -> usize {
        self.slot as usize
    }

    /// Returns the HTTP/2 stream identifier.
    pub fn id(self) -> u32 {
        self.id
    }
}

/// The state of a stream (RFC 9113 §5.1). Idle and closed streams have no slot and therefore no state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    Open,
    HalfClosedRemote,
    HalfClosedLocal,
}

/// Header fields with owned values, used for trailers that wait behind queued data.
pub(super) type OwnedFields = Vec<(&'static str, Vec<u8>)>;

#[derive(Debug)]
pub(super) struct Stream {
    /// The stream identifier, or 0 if the slot is free.
    pub(super) id: u32,
    pub(super) state: State,
    /// The bytes of the request for which no new credit has been sent.
    pub(super) uncredited_bytes: u32,
    /// The bytes of the response that have been sent.
    pub(super) sent_bytes: u64,
    pub(super) send_window: SendWindow,
    /// Bytes of the request body still expected according to `content-length`.
    pub(super) body_left: Option<u64>,
    /// Response data that could not be sent immediately. The first `queue_sent` bytes have been sent since.
    pub(super) queue: Vec<u8>,
    pub(super) queue_sent: usize,
    /// Trailers to send when the queue is empty. No more data may be queued once they are set.
    pub(super) trailers: Option<OwnedFields>,
    /// Whether to send RST_STREAM even if the request ends while the stream lingers.
    pub(super) reset_at_end: bool,
    /// Whether the stream is in the sender's queue.
    pub(super) scheduled: bool,
    /// Whether the caller has asked to be notified when the stream is writable.
    pub(super) wants_writable: bool,
    /// Whether the stream may overtake others in the sender's queue.
    pub(super) is_urgent: bool,
}

impl Stream {
    fn vacant() -> Stream {
        Stream {
            id: 0,
            state: State::Open,
            uncredited_bytes: 0,
            sent_bytes: 0,
            send_window: SendWindow::new(0),
            body_left: None,
            queue: Vec::new(),
            queue_sent: 0,
            trailers: None,
            reset_at_end: false,
            scheduled: false,
            wants_writable: false,
            is_urgent: false,
        }
    }

    /// Returns whether the stream has something to send, and a window that is open.
    pub(super) fn can_send(&self) -> bool {
        (self.queued() > 0 || self.wants_writable) && self.send_window.available() > 0
    }

    pub(super) fn queued(&self) -> usize {
        self.queue.len() - self.queue_sent
    }

    /// Returns the capacity of the queue that is not in use, in bytes, beyond what an idle stream may keep.
    pub(super) fn spare_queue_bytes(&self) -> usize {
        (self.queue.capacity() - self.queued()).saturating_sub(QUEUE_RETAINED_BYTES_MAX)
    }

    /// Empties the queue and frees most of its memory.
    pub(super) fn clear_queue(&mut self) {
        buffer::recycle(&mut self.queue, QUEUE_RETAINED_BYTES_MAX);
        self.queue_sent = 0;
    }
}

/// The open and half-closed streams of a connection, and the IDs of recently reset streams.
#[derive(Debug)]
pub(super) struct Streams {
    slots: Vec<Stream>,
    free: Vec<u32>,
    /// The peer chooses the IDs, so their hash has a random seed. The map is never iterated.
    by_id: foldhash::HashMap<u32, u32>,
    /// The highest stream identifier that the peer has used.
    pub(super) last_id: u32,
    /// Streams whose response ended before their request, oldest first, each with the time at which it is
    /// reset.
    lingering: VecDeque<(StreamKey, Instant)>,
    /// The streams that the server reset most recently. Frames for them are ignored, because the peer may
    /// have sent them before it saw the reset (§5.4.2).
    reset: VecDeque<u32>,
    /// The streams on which nothing may be sent any more.
    pub(super) cancelled: Cancellations,
    /// The most recent time passed to the connection.
    pub(super) now: Instant,
}

impl Streams {
    /// Creates an empty table.
    pub(super) fn new(now: Instant) -> Streams {
        Streams {
            slots: Vec::new(),
            free: Vec::new(),
            by_id: foldhash::HashMap::default(),
            last_id: 0,
            lingering: VecDeque::new(),
            reset: VecDeque::new(),
            cancelled: Cancellations::new(),
            now,
        }
    }

    /// Returns the number of open and half-closed streams.
    pub(super) fn count(&self) -> usize {
        self.by_id.len()
    }

    /// Returns the memory charged for the slots of closed streams, in bytes.
    pub(super) fn free_slot_bytes(&self) -> usize {
        self.free.len().saturating_sub(WARM_SLOT_COUNT_MAX) * FREE_SLOT_COST_BYTES
    }

    /// Opens stream `id`, which must be higher than all earlier IDs. `body` is the `content-length`, if any.
    pub(super) fn open(
        &mut self,
        id: u32,
        send_window: u32,
        end_stream: bool,
        body: Option<u64>,
    ) -> StreamKey {
        debug_assert!(
            id > self.last_id,
            "stream ID {id} is not higher than the previous ID {}",
            self.last_id
        );
        self.last_id = id;
        let slot = self.free.pop().unwrap_or_else(|| {
            self.slots.push(Stream::vacant());
            self.slots.len() as u32 - 1
        });
        let stream = &mut self.slots[slot as usize];
        stream.id = id;
        stream.state = if end_stream { State::HalfClosedRemote } else { State::Open };
        stream.uncredited_bytes = 0;
        stream.sent_bytes = 0;
        stream.send_window = SendWindow::new(send_window);
        stream.body_left = body;
        self.by_id.insert(id, slot);
        StreamKey { slot, id }
    }

    pub(super) fn find(&self, id: u32) -> Option<StreamKey> {
        self.by_id.get(&id).map(|&slot| StreamKey { slot, id })
    }

    /// Returns the stream for `key`, or `None` if it has closed.
    pub(super) fn get_mut(&mut self, key: StreamKey) -> Option<&mut Stream> {
        self.slots.get_mut(key.slot()).filter(|stream| stream.id == key.id)
    }

    /// Returns the stream for `key`. Panics if it has closed.
    pub(super) fn expect_mut(&mut self, key: StreamKey) -> &mut Stream {
        let stream = &mut self.slots[key.slot()];
        assert!(stream.id == key.id, "slot holds stream {} instead of {}", stream.id, key.id);
        stream
    }

    /// Returns the number of slots, including the free ones.
    pub(super) fn slot_count(&self) -> usize {
        self.slots.len()
    }

    /// Returns the stream in `slot`, or `None` if that slot is free.
    pub(super) fn key_in(&self, slot: usize) -> Option<StreamKey> {
        let id = self.slots[slot].id;
        (id != 0).then_some(StreamKey { slot: slot as u32, id })
    }

    /// Records the end of the response. Returns `true` if this closed the stream, and `false` if it lingers.
    pub(super) fn end_local(&mut self, key: StreamKey) -> bool {
        let due = self.now + LINGER_TIME;
        let stream = self.expect_mut(key);
        stream.wants_writable = false;
        if stream.state == State::HalfClosedRemote {
            self.close(key);
            return true;
        }
        stream.state = State::HalfClosedLocal;
        self.lingering.push_back((key, due));
        false
    }

    /// Records the end of the request. May append a RST_STREAM frame to `out`.
    pub(super) fn end_remote(&mut self, key: StreamKey, out: &mut Vec<u8>) {
        let stream = self.expect_mut(key);
        match stream.state {
            State::Open => stream.state = State::HalfClosedRemote,
            State::HalfClosedLocal if stream.reset_at_end => self.reset(key, Reason::NoError, out),
            State::HalfClosedLocal => self.close(key),
            State::HalfClosedRemote => unreachable!("stream {} ended twice", key.id),
        }
    }

    /// Closes the stream and frees its slot without sending anything.
    pub(super) fn close(&mut self, key: StreamKey) {
        let stream = self.expect_mut(key);
        stream.id = 0;
        stream.clear_queue();
        if key.slot() >= WARM_SLOT_COUNT_MAX {
            stream.queue = Vec::new();
        }
        stream.trailers = None;
        stream.reset_at_end = false;
        stream.scheduled = false;
        stream.wants_writable = false;
        stream.is_urgent = false;
        self.by_id.remove(&key.id);
        self.free.push(key.slot);
    }

    /// Closes the stream and appends a RST_STREAM frame to `out`.
    pub(super) fn reset(&mut self, key: StreamKey, reason: Reason, out: &mut Vec<u8>) {
        self.close(key);
        self.send_reset(key.id, reason, out);
    }

    /// Appends a WINDOW_UPDATE frame for stream `id` to `out`, unless the peer has cancelled that stream.
    pub(super) fn send_window_update(&self, id: u32, increment: u32, out: &mut Vec<u8>) {
        if !self.cancelled.contains(id) {
            frame::put_window_update(out, id, increment);
        }
    }

    /// Appends a RST_STREAM frame for the closed stream `id` to `out`, unless the peer has cancelled that stream.
    pub(super) fn send_reset(&mut self, id: u32, reason: Reason, out: &mut Vec<u8>) {
        if !self.cancelled.contains(id) {
            frame::put_reset(out, id, reason);
        }
        if self.reset.len() == RECENT_RESETS_MAX {
            self.reset.pop_front();
        }
        self.reset.push_back(id);
    }

    /// Returns whether the server recently reset stream `id`.
    pub(super) fn was_reset(&self, id: u32) -> bool {
        self.reset.contains(&id)
    }

    /// Resets the streams that have lingered for [`LINGER_TIME`].
    pub(super) fn expire_lingering(&mut self, out: &mut Vec<u8>) {
        while let Some((key, due)) = self.next_lingering() {
            if due > self.now {
                return;
            }
            self.lingering.pop_front();
            self.reset(key, Reason::NoError, out);
        }
    }

    /// Returns the oldest lingering stream, first discarding entries for streams that have already closed.
    fn next_lingering(&mut self) -> Option<(StreamKey, Instant)> {
        while let Some(&(key, due)) = self.lingering.front() {
            if self.get_mut(key).is_some() {
                return Some((key, due));
            }
            self.lingering.pop_front();
        }
        None
    }

    /// Returns when to call [`Self::expire_lingering`]. The time may be early if the oldest entry is stale.
    pub(super) fn next_timeout(&self) -> Option<Instant> {
        self.lingering.front().map(|(_, due)| *due)
    }
}

/// How long a stream whose response is complete waits for the end of the request.
const LINGER_TIME: Duration = Duration::from_millis(50);
/// Number of reset stream IDs to remember.
const RECENT_RESETS_MAX: usize = 128;
/// Queue capacity that a free slot retains.
const QUEUE_RETAINED_BYTES_MAX: usize = 512;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_are_reused_and_stale_keys_are_invalid() {
        let mut streams = Streams::new(Instant::now());
        let first = streams.open(1, 100, true, None);
        assert_eq!(streams.find(1), Some(first));
        assert!(streams.end_local(first));
        let second = streams.open(3, 100, false, None);
        assert_eq!((second.slot(), second.id()), (first.slot(), 3));
        assert!(streams.get_mut(first).is_none());
        assert_eq!(streams.find(1), None);
        assert_eq!(streams.count(), 1);
    }

    #[test]
    fn stream_lingers_after_an_early_response_and_is_then_reset() {
        let start = Instant::now();
        let mut streams = Streams::new(start);
        let (never_ends, ends_in_time) = (streams.open(1, 0, false, None), streams.open(3, 0, false, None));
        assert!(!streams.end_local(ends_in_time));
        assert!(!streams.end_local(never_ends));
        streams.end_remote(ends_in_time, &mut Vec::new());
        let mut out = Vec::new();
        streams.expire_lingering(&mut out);
        assert!(out.is_empty());
        streams.now = start + LINGER_TIME;
        streams.expire_lingering(&mut out);
        assert_eq!(out, [0, 0, 4, 3, 0, 0, 0, 0, 1, 0, 0, 0, 0]);
        assert!(streams.was_reset(1) && !streams.was_reset(3));
        assert_eq!(streams.count(), 0);
    }
}
