//! The send side of a connection: one contiguous output buffer, and per-stream queues for data that is
//! blocked by flow control.
//!
//! Data that the windows allow is written directly to the output. The remainder is queued on its stream and
//! sent later, one frame per stream in round-robin order.
//!
//! A caller with a large response avoids queueing altogether. It registers with [`Sender::want_writable`],
//! and [`Sender::poll_writable`] later tells it how many bytes the windows and the output can take.
//!
//! Consecutive writes to a stream share a DATA frame, so a caller may produce a response in pieces of any size.
//! Every frame costs the client work and memory, and clients limit the number of small ones that they buffer.
//! Nothing is delayed to fill a frame: a frame stops growing when the output is handed to the socket.

use super::flow::SendWindow;
use super::frame::{self, HEAD_LEN, PAYLOAD_LEN_MAX, flag, kind};
use super::settings::{PeerSettings, WINDOW_DEFAULT};
use super::stream::{StreamKey, Streams};
use crate::hpack::{Encoder, encode::Field};
use std::collections::VecDeque;

/// Serialized frames that are waiting to be written to the socket.
#[derive(Debug, Default)]
pub(super) struct Output {
    /// The frames. The first `sent` bytes have already been written.
    pub(super) buf: Vec<u8>,
    sent: usize,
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
    fn begin_data(&mut self, stream: u32) -> usize {
        let len = self.buf.len();
        match self.open_frame {
            Some(open) if open.stream == stream && open.end == len => open.start,
            _ => {
                self.buf.extend_from_slice(&[0; HEAD_LEN]);
                len
            }
        }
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

/// Writes HEADERS and DATA frames, subject to flow control.
#[derive(Debug)]
pub(super) struct Sender {
    pub(super) out: Output,
    pub(super) encoder: Encoder,
    pub(super) peer: PeerSettings,
    /// The connection-level send window.
    pub(super) window: SendWindow,
    /// Round-robin queue of streams that have queued data and an open stream window.
    ready: VecDeque<StreamKey>,
    /// Round-robin queue of streams to be reported by [`Self::poll_writable`].
    writable: VecDeque<StreamKey>,
    /// Total bytes queued on all streams.
    pub(super) queued_bytes: usize,
    /// Total capacity of the queues that is not in use, in bytes.
    pub(super) spare_bytes: usize,
    /// Whether HEADERS or DATA were sent since the PING handler last cleared this flag.
    pub(super) sent_response: bool,
    /// Responses completed but not yet added to the abuse counters.
    pub(super) finished: u32,
    /// Frames of responses sent but not yet added to the abuse counters. A frame counts again each time it grows.
    pub(super) frames: u32,
}

impl Sender {
    pub(super) fn new() -> Sender {
        Sender {
            out: Output::default(),
            encoder: Encoder::new(),
            peer: PeerSettings::default(),
            window: SendWindow::new(WINDOW_DEFAULT),
            ready: VecDeque::new(),
            writable: VecDeque::new(),
            queued_bytes: 0,
            spare_bytes: 0,
            sent_response: false,
            finished: 0,
            frames: 0,
        }
    }

    /// Writes a header block as a HEADERS frame, followed by CONTINUATION frames if necessary.
    pub(super) fn headers(&mut self, id: u32, fields: &[Field<'_>], end_stream: bool) {
        let start = self.out.buf.len();
        self.out.buf.extend_from_slice(&[0; HEAD_LEN]);
        self.encoder.encode(fields, &mut self.out.buf);
        let len = self.out.buf.len() - start - HEAD_LEN;
        let end = if end_stream { flag::END_STREAM } else { 0 };
        self.sent_response = true;
        if len <= PAYLOAD_LEN_MAX {
            self.write_head(start, len, kind::HEADERS, end | flag::END_HEADERS, id);
            return;
        }
        let frames = split_into_frames(&mut self.out.buf, start);
        for n in 0..frames {
            let at = start + n * (HEAD_LEN + PAYLOAD_LEN_MAX);
            let part = (len - n * PAYLOAD_LEN_MAX).min(PAYLOAD_LEN_MAX);
            let kind = if n == 0 { kind::HEADERS } else { kind::CONTINUATION };
            let flags = if n == 0 { end } else { 0 } | if n + 1 == frames { flag::END_HEADERS } else { 0 };
            self.write_head(at, part, kind, flags, id);
        }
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
        self.window.take(send_len);
        streams.expect_mut(key).send_window.take(send_len);
        self.sent_response = true;
        self.end_data(start, key.id);
    }

    /// Returns how many bytes the stream can send without queueing.
    pub(super) fn capacity(&self, streams: &mut Streams, key: StreamKey) -> usize {
        if streams.cancelled.contains(key.id) {
            return 0;
        }
        match streams.get_mut(key) {
            Some(stream) if stream.queued() == 0 && self.out.len() < OUTPUT_HIGH_BYTES => {
                self.window.available().min(stream.send_window.available())
            }
            _ => 0,
        }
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
        self.finished += 1;
        streams.end_local(key);
    }

    /// Removes a stream's queued bytes from the total. Call this before closing a stream early.
    pub(super) fn discard(&mut self, streams: &mut Streams, key: StreamKey) {
        let stream = streams.expect_mut(key);
        self.queued_bytes -= stream.queued();
        self.spare_bytes -= stream.spare_queue_bytes();
    }

    /// Moves queued data to the output until the windows close or the output reaches [`OUTPUT_HIGH_BYTES`].
    pub(super) fn send_queued(&mut self, streams: &mut Streams) {
        while self.out.len() < OUTPUT_HIGH_BYTES && self.window.available() > 0 {
            let Some(key) = self.ready.pop_front() else { return };
            if streams.cancelled.contains(key.id) {
                continue;
            }
            let Some(stream) = streams.get_mut(key) else { continue };
            stream.scheduled = false;
            self.spare_bytes -= stream.spare_queue_bytes();
            let capacity = self.window.available().min(stream.send_window.available());
            let sendable = stream.queued().min(capacity);
            if sendable > 0 {
                let start = self.out.begin_data(key.id);
                let len = sendable.min(start + HEAD_LEN + PAYLOAD_LEN_MAX - self.out.buf.len());
                let part = stream.queue_sent..stream.queue_sent + len;
                self.out.buf.extend_from_slice(&stream.queue[part]);
                stream.queue_sent += len;
                stream.send_window.take(len);
                self.window.take(len);
                self.queued_bytes -= len;
                self.sent_response = true;
                self.end_data(start, key.id);
            }
            // Compact the queue only when at least half of it has been sent, so that the cost of moving the
            // remainder is amortized.
            if stream.queue_sent >= OUTPUT_HIGH_BYTES.max(stream.queued()) {
                stream.queue.drain(..stream.queue_sent);
                stream.queue_sent = 0;
            }
            if stream.queued() > 0 {
                self.spare_bytes += stream.spare_queue_bytes();
                self.schedule(streams, key);
            } else {
                self.on_queue_drained(streams, key);
            }
        }
    }

    /// Handles a stream whose queue has become empty: sends its deferred trailers, or marks it as writable.
    fn on_queue_drained(&mut self, streams: &mut Streams, key: StreamKey) {
        let stream = streams.expect_mut(key);
        stream.clear_queue();
        match stream.trailers.take() {
            Some(trailers) => {
                let fields: Vec<Field<'_>> =
                    trailers.iter().map(|(name, value)| (*name, &value[..])).collect();
                self.finish(streams, key, &fields);
            }
            None => self.mark_writable(streams, key),
        }
    }

    /// Adds the stream to `ready` if it has queued data and an open window.
    pub(super) fn schedule(&mut self, streams: &mut Streams, key: StreamKey) {
        let stream = streams.expect_mut(key);
        if stream.queued() > 0 && stream.send_window.available() > 0 && !stream.scheduled {
            stream.scheduled = true;
            self.ready.push_back(key);
        }
    }

    /// Registers the stream to be reported by [`Self::poll_writable`].
    pub(super) fn want_writable(&mut self, streams: &mut Streams, key: StreamKey) {
        streams.expect_mut(key).wants_writable = true;
        self.mark_writable(streams, key);
    }

    /// Reschedules a stream after its send window has changed.
    pub(super) fn on_window(&mut self, streams: &mut Streams, key: StreamKey) {
        self.schedule(streams, key);
        self.mark_writable(streams, key);
    }

    fn mark_writable(&mut self, streams: &mut Streams, key: StreamKey) {
        let stream = streams.expect_mut(key);
        if stream.wants_writable
            && !stream.in_writable_queue
            && stream.queued() == 0
            && stream.send_window.available() > 0
        {
            stream.in_writable_queue = true;
            self.writable.push_back(key);
        }
    }

    /// Returns the next writable stream and the number of bytes that it should write. A stream is reported
    /// once for each call to [`Self::want_writable`].
    ///
    /// Bytes that have been sent count against the output's limit until they leave the buffer. Refilling behind them
    /// would double the memory that a slow reader takes, and its unsent bytes would have to be moved to the front.
    pub(super) fn poll_writable(&mut self, streams: &mut Streams) -> Option<(StreamKey, usize)> {
        loop {
            let capacity = self.window.available().min(OUTPUT_HIGH_BYTES.saturating_sub(self.out.buf.len()));
            if capacity == 0 {
                return None;
            }
            let key = self.writable.pop_front()?;
            if streams.cancelled.contains(key.id) {
                continue;
            }
            let Some(stream) = streams.get_mut(key) else { continue };
            stream.in_writable_queue = false;
            let capacity = capacity.min(stream.send_window.available());
            if stream.wants_writable && stream.queued() == 0 && capacity > 0 {
                stream.wants_writable = false;
                return Some((key, capacity));
            }
        }
    }

    /// Turns everything after the header at `start`, which is from [`Output::begin_data`], into DATA frames.
    fn end_data(&mut self, start: usize, id: u32) {
        let end = self.out.buf.len();
        let len = end - start - HEAD_LEN;
        self.out.open_frame = (len <= OPEN_FRAME_LEN_MAX).then_some(OpenFrame { stream: id, start, end });
        if len <= PAYLOAD_LEN_MAX {
            return self.write_head(start, len, kind::DATA, 0, id);
        }
        for n in 0..split_into_frames(&mut self.out.buf, start) {
            let part = (len - n * PAYLOAD_LEN_MAX).min(PAYLOAD_LEN_MAX);
            self.write_head(start + n * (HEAD_LEN + PAYLOAD_LEN_MAX), part, kind::DATA, 0, id);
        }
    }

    fn write_head(&mut self, at: usize, len: usize, kind: u8, flags: u8, id: u32) {
        self.out.buf[at..at + HEAD_LEN].copy_from_slice(&frame::head(len, kind, flags, id));
        self.frames = self.frames.saturating_add(1);
    }
}

/// Splits the payload after the header at `start` into frames of [`PAYLOAD_LEN_MAX`] bytes, by inserting
/// space for a header before each additional frame. Returns the number of frames.
fn split_into_frames(buf: &mut Vec<u8>, start: usize) -> usize {
    let payload = start + HEAD_LEN;
    let len = buf.len() - payload;
    let frames = len.div_ceil(PAYLOAD_LEN_MAX);
    buf.resize(buf.len() + (frames - 1) * HEAD_LEN, 0);
    for n in (1..frames).rev() {
        let from = payload + n * PAYLOAD_LEN_MAX;
        let part = (len - n * PAYLOAD_LEN_MAX).min(PAYLOAD_LEN_MAX);
        buf.copy_within(from..from + part, from + n * HEAD_LEN);
    }
    frames
}

/// Payload length up to which a DATA frame is extended. Bytes that overflow a frame must be moved to make room for
/// the next header, and with this limit a write of up to half a frame never overflows.
const OPEN_FRAME_LEN_MAX: usize = PAYLOAD_LEN_MAX / 2;

/// High-water mark of the output. At or above it, new data is queued on its stream and no stream is reported
/// as writable.
const OUTPUT_HIGH_BYTES: usize = 256 << 10;
/// Capacity that the output buffer retains when it is empty.
const OUTPUT_RETAINED_BYTES_MAX: usize = 2 * OUTPUT_HIGH_BYTES;

/// Maximum capacity that the output buffer keeps when the connection has been idle for a moment.
const OUTPUT_IDLE_BYTES_MAX: usize = 2 << 10;

#[cfg(test)]
mod tests {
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

    fn set_up(window: u32, streams: u32) -> (Sender, Streams, Vec<StreamKey>) {
        let mut table = Streams::new(Instant::now(), WINDOW_DEFAULT);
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
    fn data_beyond_the_window_is_queued_before_the_trailers() {
        let (mut sender, mut streams, keys) = set_up(10, 1);
        sender.data(&mut streams, keys[0], |buf| buf.extend_from_slice(&[1; 25]));
        sender.finish(&mut streams, keys[0], &[("grpc-status", b"0")]);
        assert_eq!(frames(&mut sender), [(0, 1, 10)]);
        assert_eq!(sender.queued_bytes, 15);
        for expected in [vec![(0, 1, 10)], vec![(0, 1, 5), (1, 1, 15)]] {
            assert!(streams.expect_mut(keys[0]).send_window.adjust(10));
            sender.on_window(&mut streams, keys[0]);
            sender.send_queued(&mut streams);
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
        sender.send_queued(&mut streams);
        assert_eq!(frames(&mut sender), [(0, 1, 16_384), (0, 3, 16_384), (0, 5, 7_232)]);
        assert!(sender.window.adjust(1 << 20));
        sender.send_queued(&mut streams);
        assert_eq!(frames(&mut sender), [(0, 1, 13_616), (0, 3, 13_616), (0, 5, 16_384), (0, 5, 6_384)]);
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
                    sender.on_window(&mut streams, keys[0]);
                    sender.send_queued(&mut streams);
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
    fn writable_streams_are_reported_in_order_with_the_available_window() {
        let (mut sender, mut streams, keys) = set_up(50_000, 2);
        for key in &keys {
            sender.want_writable(&mut streams, *key);
        }
        let (first, budget) = sender.poll_writable(&mut streams).unwrap();
        assert_eq!((first, budget), (keys[0], 50_000));
        sender.data(&mut streams, first, |buf| buf.extend_from_slice(&[0; 50_000]));
        sender.want_writable(&mut streams, first);
        let (second, budget) = sender.poll_writable(&mut streams).unwrap();
        assert_eq!((second, budget), (keys[1], 15_535));
        sender.data(&mut streams, second, |buf| buf.extend_from_slice(&[0; 20_000]));
        assert_eq!(sender.poll_writable(&mut streams), None);
        assert!(sender.window.adjust(100_000) && streams.expect_mut(first).send_window.adjust(7));
        sender.on_window(&mut streams, first);
        assert_eq!(sender.poll_writable(&mut streams), Some((first, 7)));
    }

    #[test]
    fn output_for_a_slow_reader_stays_near_the_high_water_mark() {
        for read_len in [1000, 60_000, OUTPUT_HIGH_BYTES - 1] {
            let (mut sender, mut streams, keys) = set_up(1 << 30, 1);
            assert!(sender.window.adjust(1 << 30));
            let mut received = 0;
            while received < 8 * OUTPUT_HIGH_BYTES {
                sender.want_writable(&mut streams, keys[0]);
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
