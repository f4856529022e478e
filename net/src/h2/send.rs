//! Decides which stream of a connection sends next.
//!
//! The connection has one queue. A stream is in it while its own window is open and it has unsent bytes, or its
//! call has asked to produce some. The *room* of the connection is what both its window and its output buffer can
//! take. The stream at the front has a *turn* of an equal part of that room, and of at least [`TURN_BYTES`]. It
//! sends its unsent bytes first, lets its call fill the rest, and then goes to the back. grpc-go shares a
//! connection in the same way.
//!
//! Outside a turn, data is sent at once only if that leaves room for a turn of every stream in the queue. On a
//! saturated link, every response therefore joins the queue, however small it is.
//!
//! There is one exception. An *urgent* stream, which renews leases, joins the queue near the front. Urgent streams
//! get at most every second turn in that way.
//!
//! Data that uses up a window has its short frame first instead of last; see [`first_frame_len`].

use std::collections::VecDeque;

use super::error::{ConnectionError, Reason};
use super::flow::SendWindow;
use super::frame::{self, PAYLOAD_LEN_MAX, flag, kind};
use super::output::{OUTPUT_HIGH_BYTES, OUTPUT_RETAINED_BYTES_MAX, Output};
use super::settings::{PeerSettings, WINDOW_DEFAULT};
use super::stream::{StreamKey, Streams};
use crate::hpack::{Encoder, encode::Field};

/// The bytes that a stream may send in one turn while its connection is saturated.
pub const TURN_BYTES: usize = PAYLOAD_LEN_MAX;

/// Beyond this position, an urgent stream joins the queue at the back, because an insertion would move too many entries.
const URGENT_POSITION_MAX: usize = 1024;

/// The number of closed streams that the queue may hold in addition to one for each open stream.
const CLOSED_ENTRIES_MAX: usize = 64;

/// Writes HEADERS and DATA frames, subject to flow control.
#[derive(Debug)]
pub(super) struct Sender {
    pub(super) out: Output,
    pub(super) encoder: Encoder,
    pub(super) peer: PeerSettings,
    /// The connection-level send window.
    pub(super) window: SendWindow,
    /// The streams in the order of their turns. Some of them may have closed.
    queue: VecDeque<StreamKey>,
    /// The turn of the stream at the front of the queue, if it has begun.
    turn: Option<Turn>,
    /// The first position in the queue that an urgent stream may take.
    urgent_position: usize,
    /// A change of the peer's initial window that some streams still lack. No data is sent in the meantime.
    window_change: Option<WindowChange>,
    /// Total bytes queued on all streams.
    pub(super) queued_bytes: usize,
    /// Total capacity of the queues that is not in use, in bytes.
    pub(super) spare_bytes: usize,
    /// Total bytes of data that all streams have sent.
    sent_bytes: u64,
    /// Whether HEADERS or DATA were sent since the PING handler last cleared this flag.
    pub(super) sent_response: bool,
}

#[derive(Clone, Copy, Debug)]
struct Turn {
    bytes_left: usize,
    /// Whether the call has just been asked to fill the turn.
    is_offered: bool,
}

#[derive(Clone, Copy, Debug)]
struct WindowChange {
    bytes: i64,
    /// The first slot whose stream has the previous window.
    next_slot: usize,
}

impl Sender {
    pub(super) fn new() -> Sender {
        Sender {
            out: Output::default(),
            encoder: Encoder::new(),
            peer: PeerSettings::default(),
            window: SendWindow::new(WINDOW_DEFAULT),
            queue: VecDeque::new(),
            turn: None,
            urgent_position: 0,
            window_change: None,
            queued_bytes: 0,
            spare_bytes: 0,
            sent_bytes: 0,
            sent_response: false,
        }
    }

    /// Writes a header block. Flow control does not apply to it.
    pub(super) fn headers(&mut self, id: u32, fields: &[Field<'_>], end_stream: bool) {
        self.out.put_headers(id, end_stream, |buf| self.encoder.encode(fields, buf));
        self.sent_response = true;
    }

    /// Sends the bytes that `fill` appends, and queues the part that cannot be sent yet.
    ///
    /// `fill` writes directly into the output behind a frame header, so the common case needs no copy.
    pub(super) fn data(&mut self, streams: &mut Streams, key: StreamKey, fill: impl FnOnce(&mut Vec<u8>)) {
        debug_assert!(
            streams.expect_mut(key).trailers.is_none(),
            "data was sent after the trailers of stream {}",
            key.id
        );
        let previous_end = self.out.buf.len();
        let capacity = self.capacity(streams, key);
        let start = self.out.begin_data(key.id);
        let fill_start = self.out.buf.len();
        fill(&mut self.out.buf);
        let len = self.out.buf.len() - fill_start;
        let send_len = len.min(capacity);
        if send_len < len {
            let stream = streams.expect_mut(key);
            let tail = fill_start + send_len;
            self.spare_bytes -= stream.spare_queue_bytes();
            stream.queue.extend_from_slice(&self.out.buf[tail..]);
            self.spare_bytes += stream.spare_queue_bytes();
            self.queued_bytes += len - send_len;
            self.out.buf.truncate(tail);
            self.out.buf.shrink_to(OUTPUT_RETAINED_BYTES_MAX);
            self.schedule(streams, key);
        }
        if send_len == 0 {
            self.out.buf.truncate(previous_end);
            return;
        }
        self.end_data(streams, key, start, send_len);
    }

    /// Completes the frames from the header at `start`, to which `len` bytes have been appended, and accounts for them.
    #[inline]
    fn end_data(&mut self, streams: &mut Streams, key: StreamKey, start: usize, len: usize) {
        self.on_sent(streams, key, len);
        self.out.end_data(start, key.id, |payload_len| {
            let stream_window = streams.expect_mut(key).send_window.available();
            first_frame_len(payload_len, stream_window, self.window.available())
        });
    }

    /// Takes `len` bytes from the windows, and from the stream's turn if it has one.
    #[inline]
    fn on_sent(&mut self, streams: &mut Streams, key: StreamKey, len: usize) {
        let stream = streams.expect_mut(key);
        stream.send_window.take(len);
        stream.sent_bytes += len as u64;
        self.window.take(len);
        self.sent_bytes += len as u64;
        self.sent_response = true;
        if let Some(turn) = self.turn.as_mut().filter(|_| self.queue.front() == Some(&key)) {
            turn.bytes_left = turn.bytes_left.saturating_sub(len);
        }
    }

    fn room(&self) -> usize {
        if self.window_change.is_some() { 0 } else { self.window.available().min(self.out.room()) }
    }

    /// Returns how many bytes the stream can send without queueing.
    pub(super) fn capacity(&self, streams: &mut Streams, key: StreamKey) -> usize {
        if streams.cancelled.contains(key.id) {
            return 0;
        }
        let Some(stream) = streams.get_mut(key).filter(|stream| stream.queued() == 0) else { return 0 };
        let others = self.queue.len() - usize::from(stream.scheduled);
        let spare = self.room().saturating_sub(others * TURN_BYTES);
        let turn = self.turn.filter(|_| self.queue.front() == Some(&key));
        let in_turn = turn.map_or(0, |turn| turn.bytes_left.min(self.room()));
        spare.max(in_turn).min(stream.send_window.available())
    }

    /// Ends the response after any queued data. With empty `trailers`, an empty DATA frame carries
    /// END_STREAM.
    pub(super) fn finish(&mut self, streams: &mut Streams, key: StreamKey, trailers: &[Field<'_>]) {
        let stream = streams.expect_mut(key);
        debug_assert!(stream.trailers.is_none(), "stream {} finished twice", key.id);
        stream.wants_writable = false;
        if stream.queued() > 0 {
            stream.trailers = Some(trailers.iter().map(|(name, value)| (*name, value.to_vec())).collect());
            return;
        }
        match trailers {
            _ if streams.cancelled.contains(key.id) => {}
            [] => self.out.buf.extend_from_slice(&frame::head(0, kind::DATA, flag::END_STREAM, key.id)),
            trailers => self.headers(key.id, trailers, true),
        }
        streams.end_local(key);
    }

    /// Removes a stream's queued bytes from the total. Call this before closing a stream early.
    pub(super) fn discard(&mut self, streams: &mut Streams, key: StreamKey) {
        let stream = streams.expect_mut(key);
        self.queued_bytes -= stream.queued();
        self.spare_bytes -= stream.spare_queue_bytes();
        // Closed streams leave the queue at its front, which does not move while the connection has no room.
        if self.queue.len() > 2 * streams.count() + CLOSED_ENTRIES_MAX {
            self.queue.retain(|key| streams.get_mut(*key).is_some());
            self.turn = None;
        }
    }

    /// Adds the stream to the queue if it can send and is not in the queue yet.
    pub(super) fn schedule(&mut self, streams: &mut Streams, key: StreamKey) {
        let is_cancelled = streams.cancelled.contains(key.id);
        let Some(stream) = streams.get_mut(key) else { return };
        if stream.scheduled || !stream.can_send() || is_cancelled {
            return;
        }
        stream.scheduled = true;
        if stream.is_urgent && self.urgent_position <= URGENT_POSITION_MAX {
            let position = self.urgent_position.max(1).min(self.queue.len());
            self.queue.insert(position, key);
            self.urgent_position = position + 2;
        } else {
            self.queue.push_back(key);
        }
    }

    /// Returns the number of streams that wait for a turn. It may include some that have closed.
    pub(super) fn waiting_count(&self) -> usize {
        self.queue.len()
    }

    /// Sends unsent bytes until a call must fill a turn. Returns the stream of that call and the bytes that it may
    /// produce, or `None` if the queue is empty or the connection has no room.
    pub(super) fn next_writable(&mut self, streams: &mut Streams) -> Option<(StreamKey, usize)> {
        loop {
            let key = *self.queue.front()?;
            let room = self.room();
            if room == 0 {
                // The turn continues later. Otherwise one stream could get the last few bytes of the room every time.
                if let Some(turn) = &mut self.turn {
                    turn.is_offered = false;
                }
                return None;
            }
            let bytes_left = TURN_BYTES.max(room / self.queue.len());
            let turn = *self.turn.get_or_insert(Turn { bytes_left, is_offered: false });
            let is_over = turn.bytes_left == 0 || turn.is_offered || streams.cancelled.contains(key.id);
            let Some(stream) = streams.get_mut(key).filter(|stream| stream.can_send() && !is_over) else {
                self.end_turn(streams, key);
                continue;
            };
            let capacity = turn.bytes_left.min(room).min(stream.send_window.available());
            if stream.queued() == 0 {
                return Some((key, capacity));
            }
            self.send_queued(streams, key, capacity);
        }
    }

    /// Works like [`Self::next_writable`], and gives that turn to the call. The next call of either method ends it.
    pub(super) fn poll_writable(&mut self, streams: &mut Streams) -> Option<(StreamKey, usize)> {
        let (key, capacity) = self.next_writable(streams)?;
        streams.expect_mut(key).wants_writable = false;
        self.turn.as_mut().expect("the first stream has a turn").is_offered = true;
        Some((key, capacity))
    }

    /// Moves the first stream to the back of the queue, or removes it if it cannot send.
    fn end_turn(&mut self, streams: &mut Streams, key: StreamKey) {
        assert_eq!(self.queue.pop_front(), Some(key), "a stream that was not first has had a turn");
        self.turn = None;
        self.urgent_position = self.urgent_position.saturating_sub(1);
        if let Some(stream) = streams.get_mut(key) {
            stream.scheduled = false;
            self.schedule(streams, key);
        }
    }

    /// Sends at most `capacity` of a stream's unsent bytes, and its trailers after the last of them.
    fn send_queued(&mut self, streams: &mut Streams, key: StreamKey, capacity: usize) {
        let stream = streams.expect_mut(key);
        let len = stream.queued().min(capacity);
        let start = self.out.begin_data(key.id);
        self.out.buf.extend_from_slice(&stream.queue[stream.queue_sent..][..len]);
        self.spare_bytes -= stream.spare_queue_bytes();
        self.queued_bytes -= len;
        stream.queue_sent += len;
        let mut trailers = None;
        if stream.queued() == 0 {
            stream.clear_queue();
            trailers = stream.trailers.take();
        } else if stream.queue_sent >= OUTPUT_HIGH_BYTES.max(stream.queued()) {
            // At least half of the bytes have been sent, so the cost of moving the remainder is amortized.
            stream.queue.drain(..stream.queue_sent);
            stream.queue_sent = 0;
        }
        self.spare_bytes += stream.spare_queue_bytes();
        self.end_data(streams, key, start, len);
        if let Some(trailers) = trailers {
            let fields: Vec<Field<'_>> = trailers.iter().map(|(name, value)| (*name, &value[..])).collect();
            self.finish(streams, key, &fields);
        }
    }

    /// See [`Http2Connection::blocked_position`](super::Http2Connection::blocked_position).
    pub(super) fn blocked_position(&self, streams: &mut Streams, key: StreamKey) -> Option<u64> {
        let stream = streams.get_mut(key)?;
        if stream.send_window.available() == 0 {
            Some(stream.sent_bytes)
        } else if self.window.available() == 0 {
            Some(self.sent_bytes)
        } else {
            (self.out.room() == 0).then_some(self.out.total_sent)
        }
    }

    /// Begins to change the window of every stream by `bytes`, after a change of SETTINGS_INITIAL_WINDOW_SIZE (§6.9.2).
    pub(super) fn begin_window_change(&mut self, bytes: i64) {
        let previous = self.window_change.replace(WindowChange { bytes, next_slot: 0 });
        assert!(previous.is_none(), "a frame was handled in the middle of {previous:?}");
    }

    /// Continues such a change until it is complete or no work is left. Each stream takes one unit.
    #[inline]
    pub(super) fn change_windows(
        &mut self,
        streams: &mut Streams,
        work_left: &mut i64,
    ) -> Result<(), ConnectionError> {
        let Some(WindowChange { bytes, next_slot }) = self.window_change else { return Ok(()) };
        self.window_change = None;
        for slot in next_slot..streams.slot_count() {
            if *work_left <= 0 {
                self.window_change = Some(WindowChange { bytes, next_slot: slot });
                return Ok(());
            }
            *work_left -= 1;
            let Some(key) = streams.key_in(slot) else { continue };
            if !streams.expect_mut(key).send_window.adjust(bytes) {
                return Err(ConnectionError {
                    reason: Reason::FlowControlError,
                    text: "stream window overflow",
                });
            }
            self.schedule(streams, key);
        }
        Ok(())
    }
}

/// Returns the length of the first frame for `len` bytes that need several, given the windows that they leave.
///
/// Node.js keeps HTTP/2's default windows, and returns credit after the frame with which it has received half of one.
/// If that frame is followed by slightly less than another half, the credit for the rest stays with the client for a
/// round trip. When a window is used up, the short frame therefore comes first, and the full ones end where the stream's
/// window does. If only the connection's window is used up and that would take another frame, they end with the data.
fn first_frame_len(len: usize, stream_window: usize, connection_window: usize) -> usize {
    let short_len = (len - 1) % PAYLOAD_LEN_MAX + 1;
    if stream_window > 0 && connection_window > 0 {
        PAYLOAD_LEN_MAX
    } else if short_len + stream_window <= PAYLOAD_LEN_MAX {
        short_len + stream_window
    } else {
        short_len
    }
}

#[cfg(test)]
mod tests {
    use super::super::output::OPEN_FRAME_LEN_MAX;
    use super::*;
    use std::time::Instant;

    /// Consumes the output and returns the type, stream ID and payload length of each frame.
    fn frames(sender: &mut Sender) -> Vec<(u8, u32, usize)> {
        let mut input = sender.out.pending();
        let mut found = Vec::new();
        while !input.is_empty() {
            let frame =
                frame::Frame::take(&mut input).unwrap().expect("the output contains only complete frames");
            found.push((frame.kind, frame.stream, frame.payload.len()));
        }
        sender.out.consume(sender.out.len());
        found
    }

    fn want_writable(sender: &mut Sender, streams: &mut Streams, key: StreamKey) {
        streams.expect_mut(key).wants_writable = true;
        sender.schedule(streams, key);
    }

    fn set_up(window: u32, streams: u32) -> (Sender, Streams, Vec<StreamKey>) {
        let mut table = Streams::new(Instant::now());
        let keys = (0..streams).map(|n| table.open(2 * n + 1, window, true, None)).collect();
        (Sender::new(), table, keys)
    }

    #[test]
    fn data_within_the_window_is_split_into_frames() {
        let (mut sender, mut streams, keys) = set_up(1 << 20, 1);
        let body: Vec<u8> = (0..40_000u32).map(|n| n as u8).collect();
        sender.data(&mut streams, keys[0], |buf| buf.extend_from_slice(&body));
        let mut sent = Vec::new();
        let mut input = sender.out.pending();
        while let Some(frame) = frame::Frame::take(&mut input).unwrap() {
            sent.extend_from_slice(frame.payload);
        }
        assert!(sent == body);
        assert_eq!(frames(&mut sender), [(0, 1, 16_384), (0, 1, 16_384), (0, 1, 7_232)]);
    }

    #[test]
    fn client_that_returns_credit_by_halves_gets_a_full_window_in_each_round_trip() {
        const ROUND_TRIPS: usize = 20;
        let window = WINDOW_DEFAULT as usize;
        // Earlier responses have left the client with this much of the connection's credit.
        for earlier_len in [0, 1, 32, 5_000, 16_000, 17_000, 25_000, 32_766] {
            let (mut sender, mut streams, keys) = set_up(WINDOW_DEFAULT, 1);
            sender.window.take(earlier_len);
            sender.data(&mut streams, keys[0], |buf| buf.resize(buf.len() + 2 * ROUND_TRIPS * window, 0));
            let mut unreturned = [earlier_len, 0];
            for trip in 0..ROUND_TRIPS {
                let lens: Vec<usize> = frames(&mut sender).iter().map(|(.., len)| *len).collect();
                let total: usize = lens.iter().sum();
                assert_eq!(lens.len(), total.div_ceil(PAYLOAD_LEN_MAX), "{lens:?} after {earlier_len}");
                assert!(trip < 3 || total == window, "{lens:?} in round trip {trip} after {earlier_len}");
                let windows = [&mut sender.window, &mut streams.expect_mut(keys[0]).send_window];
                for (send_window, unreturned) in windows.into_iter().zip(&mut unreturned) {
                    for len in &lens {
                        *unreturned += len;
                        if *unreturned >= window / 2 {
                            assert!(send_window.adjust(std::mem::take(unreturned) as i64));
                        }
                    }
                }
                sender.schedule(&mut streams, keys[0]);
                assert_eq!(sender.poll_writable(&mut streams), None);
            }
        }
    }

    #[test]
    fn data_beyond_the_window_is_queued_before_the_trailers() {
        let (mut sender, mut streams, keys) = set_up(10, 1);
        sender.data(&mut streams, keys[0], |buf| buf.extend_from_slice(&[1; 25]));
        sender.finish(&mut streams, keys[0], &[("grpc-status", b"0")]);
        assert_eq!(frames(&mut sender), [(0, 1, 10)]);
        assert_eq!(sender.queued_bytes, 15);
        for expected in [vec![(0, 1, 10)], vec![(0, 1, 5), (1, 1, 15)]] {
            assert!(streams.expect_mut(keys[0]).send_window.adjust(10));
            sender.schedule(&mut streams, keys[0]);
            assert_eq!(sender.poll_writable(&mut streams), None);
            assert_eq!(frames(&mut sender), expected);
        }
        assert_eq!((streams.count(), sender.queued_bytes), (0, 0));
    }

    #[test]
    fn connection_window_is_shared_round_robin() {
        let (mut sender, mut streams, keys) = set_up(1 << 20, 3);
        sender.window = SendWindow::new(0);
        for key in &keys {
            sender.data(&mut streams, *key, |buf| buf.extend_from_slice(&[1; 30_000]));
        }
        assert!(sender.window.adjust(40_000));
        assert_eq!(sender.poll_writable(&mut streams), None);
        assert_eq!(frames(&mut sender), [(0, 1, 16_384), (0, 3, 16_384), (0, 5, 7_232)]);
        assert!(sender.window.adjust(1 << 20));
        assert_eq!(sender.poll_writable(&mut streams), None);
        assert_eq!(frames(&mut sender), [(0, 5, 9_152), (0, 1, 13_616), (0, 3, 13_616), (0, 5, 13_616)]);
    }

    #[test]
    fn writes_of_any_size_arrive_intact_in_frames_that_are_half_full_on_average() {
        let body: Vec<u8> = (0..60_000u32).map(|n| (n % 251) as u8).collect();
        for sizes in [&[1][..], &[20, 0], &[8_192], &[8_193], &[30, 16_384], &[8_000, 40_000], &[16_385]] {
            for window in [0, 7, 10_000, 60_000] {
                let (mut sender, mut streams, keys) = set_up(window, 1);
                let mut rest = &body[..];
                for size in sizes.iter().cycle() {
                    let part = rest.split_off(..rest.len().min(*size)).unwrap();
                    sender.data(&mut streams, keys[0], |buf| buf.extend_from_slice(part));
                    if rest.is_empty() {
                        break;
                    }
                }
                while sender.queued_bytes > 0 {
                    assert!(streams.expect_mut(keys[0]).send_window.adjust(100));
                    sender.schedule(&mut streams, keys[0]);
                    assert_eq!(sender.poll_writable(&mut streams), None);
                }
                let (mut input, mut sent, mut count) = (sender.out.pending(), Vec::new(), 0);
                while let Some(frame) = frame::Frame::take(&mut input).unwrap() {
                    sent.extend_from_slice(frame.payload);
                    count += 1;
                }
                assert!(sent == body, "{sizes:?}, window {window}");
                assert!(count <= body.len().div_ceil(OPEN_FRAME_LEN_MAX), "{count}: {sizes:?}, {window}");
            }
        }
    }

    #[test]
    fn frame_does_not_grow_across_another_frame_or_after_it_was_handed_to_the_socket() {
        let (mut sender, mut streams, keys) = set_up(1 << 20, 2);
        let mut write = |sender: &mut Sender, key| sender.data(&mut streams, key, |buf| buf.push(1));
        [0, 0, 1, 0].into_iter().for_each(|index| write(&mut sender, keys[index]));
        frame::put_window_update(&mut sender.out.buf, 0, 1);
        write(&mut sender, keys[0]);
        let handed = sender.out.pending().to_vec();
        write(&mut sender, keys[0]);
        assert!(sender.out.pending().starts_with(&handed));
        assert_eq!(frames(&mut sender), [(0, 1, 2), (0, 3, 1), (0, 1, 1), (8, 0, 4), (0, 1, 1), (0, 1, 1)]);
    }

    #[test]
    fn calls_get_equal_parts_however_the_window_opens() {
        for step in [5, TURN_BYTES + 5, 3 * TURN_BYTES - 1] {
            let (mut sender, mut streams, keys) = set_up(1 << 30, 3);
            sender.window = SendWindow::new(0);
            keys.iter().for_each(|key| want_writable(&mut sender, &mut streams, *key));
            while sender.sent_bytes < 1 << 20 {
                assert!(sender.window.adjust(step as i64));
                while let Some((key, capacity)) = sender.poll_writable(&mut streams) {
                    sender.data(&mut streams, key, |buf| buf.resize(buf.len() + capacity, 0));
                    want_writable(&mut sender, &mut streams, key);
                }
                frames(&mut sender);
            }
            for key in keys {
                let sent_bytes = streams.expect_mut(key).sent_bytes;
                assert!(
                    sent_bytes.abs_diff(sender.sent_bytes / 3) <= TURN_BYTES as u64,
                    "{sent_bytes} for {step}"
                );
            }
        }
    }

    #[test]
    fn small_response_overtakes_only_if_it_leaves_room_for_the_queue() {
        for (window, expected) in [(TURN_BYTES, vec![]), (TURN_BYTES + 10, vec![(0, 3, 10)])] {
            let (mut sender, mut streams, keys) = set_up(1 << 20, 2);
            sender.window = SendWindow::new(window as u32);
            want_writable(&mut sender, &mut streams, keys[0]);
            sender.data(&mut streams, keys[1], |buf| buf.extend_from_slice(&[0; 10]));
            assert_eq!(frames(&mut sender), expected);
        }
    }

    #[test]
    fn urgent_streams_get_every_second_turn() {
        let (mut sender, mut streams, keys) = set_up(1 << 20, 7);
        sender.window = SendWindow::new(0);
        for key in keys {
            streams.expect_mut(key).is_urgent = key.id > 10;
            sender.data(&mut streams, key, |buf| buf.push(0));
        }
        assert!(sender.window.adjust(100));
        assert_eq!(sender.poll_writable(&mut streams), None);
        let order: Vec<u32> = frames(&mut sender).iter().map(|(_, id, _)| *id).collect();
        assert_eq!(order, [1, 11, 3, 13, 5, 7, 9]);
    }

    #[test]
    fn closed_streams_do_not_pile_up_in_the_queue_of_a_blocked_connection() {
        let (mut sender, mut streams, _) = set_up(0, 0);
        sender.window = SendWindow::new(0);
        for n in 0..1000 {
            let key = streams.open(2 * n + 1, 100, true, None);
            sender.data(&mut streams, key, |buf| buf.push(0));
            sender.discard(&mut streams, key);
            streams.close(key);
            assert!(sender.waiting_count() <= CLOSED_ENTRIES_MAX + 2);
        }
    }

    #[test]
    fn change_of_the_initial_window_runs_in_slices_and_holds_back_data() {
        let (mut sender, mut streams, keys) = set_up(0, 25);
        keys.iter().for_each(|key| sender.data(&mut streams, *key, |buf| buf.extend_from_slice(&[0; 9])));
        sender.begin_window_change(1);
        for expected in [0, 0, 25] {
            sender.change_windows(&mut streams, &mut 10).unwrap();
            assert_eq!(sender.poll_writable(&mut streams), None);
            assert_eq!(sender.sent_bytes, expected);
        }
    }

    #[test]
    fn output_for_a_slow_reader_stays_near_the_high_water_mark() {
        for read_len in [1000, 60_000, OUTPUT_HIGH_BYTES - 1] {
            let (mut sender, mut streams, keys) = set_up(1 << 30, 1);
            assert!(sender.window.adjust(1 << 30));
            let mut received = 0;
            while received < 8 * OUTPUT_HIGH_BYTES {
                want_writable(&mut sender, &mut streams, keys[0]);
                if let Some((key, capacity)) = sender.poll_writable(&mut streams) {
                    sender.data(&mut streams, key, |buf| buf.resize(buf.len() + capacity, 0));
                }
                assert!(sender.out.buf.len() < OUTPUT_HIGH_BYTES + 1024, "{} bytes", sender.out.buf.len());
                let len = sender.out.pending().len().min(read_len);
                assert_ne!(len, 0, "the response has stalled after {received} bytes");
                sender.out.consume(len);
                received += len;
            }
        }
    }

    #[test]
    fn long_header_block_uses_continuation_frames() {
        let (mut sender, _, _) = set_up(0, 0);
        sender.headers(1, &[("grpc-message", &[b'x'; 40_000])], true);
        let kinds: Vec<(u8, usize)> =
            frames(&mut sender).iter().map(|(kind, _, len)| (*kind, *len)).collect();
        assert_eq!(kinds, [(1, 16_384), (9, 16_384), (9, 7_250)]);
    }
}
