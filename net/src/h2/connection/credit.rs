//! Slows a client down by withholding flow-control credit, so that its requests wait on its own host.
//!
//! A client interleaves the frames of its streams. If every stream had credit, a hundred large requests would
//! all be incomplete at the same time, and together exceed any limit. Closing the window of the connection
//! does not help, because then none of them could be completed. Instead, credit is granted for one whole
//! message at a time, and the length of that message stays *reserved* until its response begins.
//!
//! The caller decides when to grant credit, after it has called [`Connection::manage_credit`]. If it cannot
//! do so at once, it *throttles* the connection: a SETTINGS frame lowers the initial window of all streams to
//! 1 KiB (RFC 9113 §6.9.2). Small requests then still pass, and a larger one can send little more than its
//! length. The window is restored after a second in which no stream had to wait.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use super::super::flow::RecvWindow;
use super::super::stream::{State, StreamKey};
use super::super::{abuse, frame, settings};
use super::{Connection, PROBE_PING, Phase};

/// The initial window of the streams of a throttled connection, in bytes.
pub const THROTTLED_WINDOW_BYTES: usize = 1 << 10;

/// The window in bytes that a throttled connection keeps open for a stream of small messages.
const SMALL_MESSAGES_WINDOW_BYTES: usize = 8 << 10;

/// How long a connection stays throttled. Each change takes time in proportion to the number of streams.
const THROTTLE_TIME: Duration = Duration::from_secs(1);

/// The streams of one connection that wait for credit, and whether the connection is throttled.
#[derive(Debug)]
pub(super) struct Credit {
    /// Whether the caller grants credit. Otherwise every stream gets it at once.
    is_managed: bool,
    /// The streams that have asked for credit, oldest first. Some may no longer need it.
    waiting: VecDeque<StreamKey>,
    /// Whether a stream has joined `waiting` since [`Connection::take_new_credit_request`].
    pub(super) has_new_request: bool,
    /// While the connection is throttled, the last time at which that was requested.
    throttled_at: Option<Instant>,
    /// The number of SETTINGS frames that the peer has not acknowledged.
    pub(super) unacknowledged_settings: u32,
    /// See [`CreditUse::received_bytes`].
    pub(super) received_bytes: u64,
    /// Whether [`Connection::count_unanswered`] has an effect.
    counts_unanswered: bool,
    /// See [`Connection::is_probing`].
    pub(super) is_probing: bool,
    /// See [`Connection::may_have_blocked_upload`].
    may_have_blocked_upload: bool,
}

impl Credit {
    pub(super) fn new() -> Credit {
        Credit {
            is_managed: false,
            waiting: VecDeque::new(),
            has_new_request: false,
            throttled_at: None,
            unacknowledged_settings: 1,
            received_bytes: 0,
            counts_unanswered: false,
            is_probing: false,
            may_have_blocked_upload: false,
        }
    }
}

/// The message that is next in line for credit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CreditRequest {
    /// The memory that the message will take, or an upper bound if that is not known, in bytes.
    pub message_bytes: usize,
    /// The bytes of the message that have already arrived.
    pub received_bytes: usize,
}

/// The state of the requests of one connection that have no response yet. All figures are in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CreditUse {
    /// The total of their reservations.
    pub reserved_bytes: usize,
    /// The data that the peer has been granted credit for and has not sent yet.
    pub granted_bytes: usize,
    /// All data that has ever arrived for a reservation.
    pub received_bytes: u64,
    /// The memory of the requests that [`Connection::count_unanswered`] has counted.
    pub unanswered_bytes: usize,
}

fn narrow(bytes: usize) -> u32 {
    u32::try_from(bytes).unwrap_or(u32::MAX)
}

impl Connection {
    /// Makes streams wait for [`Self::grant_credit`]. The peer may have at most `in_flight_bytes_max` bytes
    /// on their way, or the 64 KiB with which every connection starts if that is more.
    ///
    /// # Panics
    ///
    /// Panics if it is too late to lower the first window, because the connection has been used.
    pub fn manage_credit(&mut self, in_flight_bytes_max: usize) {
        self.credit.is_managed = true;
        let window = narrow(in_flight_bytes_max).max(settings::WINDOW_DEFAULT);
        if window < self.streams.recv_window {
            let out = &mut self.sender.out;
            assert!(self.phase == Phase::Preface && out.len() == out.buf.len(), "the first window is in use");
            out.buf.clear();
            settings::put_net_http(&mut out.buf, self.config.max_concurrent_streams, window);
            self.recv_window = RecvWindow::new(window, window);
        }
        self.recv_window.limit_growth(window);
    }

    /// Asks for the credit with which the peer can send the `missing` last bytes of a message, of which `received`
    /// have arrived. The message needs a reservation of `wanted` bytes, or of its length if that is more. This may
    /// be called again whenever more of the message has arrived.
    pub fn expect_data(&mut self, key: StreamKey, received: usize, missing: usize, wanted: usize) {
        let Some(stream) = self.streams.get_mut(key).filter(|stream| stream.state == State::Open) else {
            return;
        };
        if !self.credit.is_managed {
            return self.open_window(key, missing);
        }
        (stream.received_bytes, stream.wanted_bytes) =
            (narrow(received), narrow(wanted.max(received + missing)));
        let reserved_bytes = stream.reserved_bytes;
        self.streams.set_reservation(key, narrow(missing), reserved_bytes);
        match reserved_bytes {
            0 => self.ask_for_credit(key),
            // Padding uses up credit without advancing the message.
            _ => self.open_window(key, missing),
        }
    }

    /// Returns whether a complete message of `len` bytes may take `inflated_len` bytes after decompression. If not,
    /// the stream is *held*: it asks for a reservation of that size, and the caller keeps the message until then.
    pub fn may_inflate(&mut self, key: StreamKey, len: usize, inflated_len: usize) -> bool {
        let Some(stream) = self.streams.get_mut(key).filter(|_| self.credit.is_managed) else { return true };
        if inflated_len <= frame::PAYLOAD_LEN_MAX.max(stream.reserved_bytes as usize) {
            return true;
        }
        (stream.is_held, stream.received_bytes, stream.wanted_bytes) =
            (true, narrow(len), narrow(inflated_len));
        self.streams.set_reservation(key, 0, 0);
        self.ask_for_credit(key);
        false
    }

    /// Returns whether [`Self::may_inflate`] has refused the stream's message, and it has no credit yet.
    pub fn is_held(&mut self, key: StreamKey) -> bool {
        self.streams.get_mut(key).is_some_and(|stream| stream.is_held)
    }

    fn ask_for_credit(&mut self, key: StreamKey) {
        self.credit.may_have_blocked_upload = true;
        if !std::mem::replace(&mut self.streams.expect_mut(key).in_credit_queue, true) {
            self.credit.waiting.push_back(key);
            self.credit.has_new_request = true;
        }
    }

    /// Sets whether [`Self::count_unanswered`] has an effect. It has none at first.
    pub fn set_counts_unanswered(&mut self, counts_unanswered: bool) {
        self.credit.counts_unanswered = counts_unanswered;
    }

    /// Counts a complete request of `len` bytes and its stream in [`CreditUse::unanswered_bytes`] until its
    /// response begins, unless it has a reservation. That response must not depend on further input.
    #[inline]
    pub fn count_unanswered(&mut self, key: StreamKey, len: usize) {
        if self.credit.counts_unanswered
            && let Some(stream) = self.streams.get_mut(key)
            && (stream.reserved_bytes, stream.unanswered_bytes) == (0, 0)
        {
            stream.unanswered_bytes = narrow(len + abuse::STREAM_COST_BYTES);
            self.streams.unanswered_bytes += stream.unanswered_bytes as usize;
        }
    }

    /// Keeps a stream from running out of credit while it sends messages of at most
    /// [`THROTTLED_WINDOW_BYTES`].
    pub fn expect_small_message(&mut self, key: StreamKey) {
        let is_throttled = self.is_throttled();
        let Some(stream) = self.streams.get_mut(key).filter(|stream| stream.state == State::Open) else {
            return;
        };
        let threshold = if is_throttled { THROTTLED_WINDOW_BYTES / 2 } else { 1 };
        if !stream.recv_window.allows(threshold) {
            self.open_window(key, SMALL_MESSAGES_WINDOW_BYTES);
        }
    }

    /// Records that the stream's message is complete, and releases all but `kept_bytes` of its reservation.
    pub fn end_message(&mut self, key: StreamKey, kept_bytes: usize) {
        let Some(stream) = self.streams.get_mut(key) else { return };
        let reserved_bytes = stream.reserved_bytes.min(narrow(kept_bytes));
        self.streams.set_reservation(key, 0, reserved_bytes);
    }

    /// Returns whether a stream has asked for credit since the previous call. [`Self::poll_event`] consumes
    /// no input in the meantime, so that the caller can decide first.
    pub fn take_new_credit_request(&mut self) -> bool {
        std::mem::take(&mut self.credit.has_new_request)
    }

    /// Returns the message that has waited longest for credit.
    #[inline]
    pub fn next_credit_request(&mut self) -> Option<CreditRequest> {
        loop {
            match self.streams.get_mut(*self.credit.waiting.front()?) {
                Some(stream) if stream.needs_credit() => {
                    let [message_bytes, received_bytes] =
                        [stream.wanted_bytes, stream.received_bytes].map(|bytes| bytes as usize);
                    return Some(CreditRequest { message_bytes, received_bytes });
                }
                Some(stream) => stream.in_credit_queue = false,
                None => {}
            }
            self.credit.waiting.pop_front();
        }
    }

    /// Grants the credit of [`Self::next_credit_request`]. Returns its stream, and whether that was held.
    pub fn grant_credit(&mut self) -> Option<(StreamKey, bool)> {
        self.next_credit_request()?;
        let key = self.credit.waiting.pop_front()?;
        let stream = self.streams.expect_mut(key);
        stream.in_credit_queue = false;
        let (was_held, missing, wanted) =
            (std::mem::take(&mut stream.is_held), stream.missing_bytes, stream.wanted_bytes);
        self.streams.set_reservation(key, missing, wanted);
        if !was_held {
            self.open_window(key, missing as usize);
        }
        Some((key, was_held))
    }

    /// Returns the stream of [`Self::next_credit_request`].
    pub fn next_waiting_stream(&mut self) -> Option<StreamKey> {
        self.next_credit_request()?;
        self.credit.waiting.front().copied()
    }

    /// Returns whether a stream that waits for credit has sent all that its window allows.
    pub fn has_blocked_upload(&mut self) -> bool {
        self.credit.may_have_blocked_upload = self.credit.waiting.iter().any(|&key| {
            self.streams.get_mut(key).is_some_and(|stream| {
                stream.needs_credit() && !stream.is_held && !stream.recv_window.allows(1)
            })
        });
        self.credit.may_have_blocked_upload
    }

    /// Returns `false` if [`Self::has_blocked_upload`] is known to be false. This takes constant time.
    pub fn may_have_blocked_upload(&self) -> bool {
        self.credit.may_have_blocked_upload && !self.credit.waiting.is_empty()
    }

    /// Sends a PING, whose answer shows that the peer runs and has seen all credit that was granted before.
    pub fn probe(&mut self) {
        self.credit.is_probing = true;
        frame::put(&mut self.sender.out.buf, frame::kind::PING, 0, 0, &PROBE_PING);
    }

    /// Returns whether the peer has yet to answer [`Self::probe`].
    pub fn is_probing(&self) -> bool {
        self.credit.is_probing
    }

    /// Returns the bytes that will be left of the connection's memory limit when all granted data has arrived.
    pub fn unpromised_bytes(&self) -> usize {
        abuse::MEMORY_BYTES_MAX.saturating_sub(self.limited_bytes() + self.streams.granted_bytes)
    }

    /// Returns whether the stream waits for [`Self::grant_credit`].
    pub fn is_waiting_for_credit(&mut self, key: StreamKey) -> bool {
        self.streams.get_mut(key).is_some_and(|stream| stream.needs_credit())
    }

    /// Returns the state of the requests that have no response yet.
    #[inline]
    pub fn credit_use(&self) -> CreditUse {
        CreditUse {
            reserved_bytes: self.streams.reserved_bytes,
            granted_bytes: self.streams.granted_bytes,
            received_bytes: self.credit.received_bytes,
            unanswered_bytes: self.streams.unanswered_bytes,
        }
    }

    /// Returns `false` if no request is reserved or counted, and none has asked for credit.
    #[inline]
    pub fn uses_credit(&self) -> bool {
        self.streams.reserved_bytes > 0
            || self.streams.unanswered_bytes > 0
            || !self.credit.waiting.is_empty()
    }

    /// Throttles the connection, or keeps it throttled for longer.
    pub fn throttle(&mut self, now: Instant) {
        if self.credit.throttled_at.replace(now).is_none() {
            self.set_window_reduction(self.streams.recv_window - THROTTLED_WINDOW_BYTES as u32);
        }
    }

    /// Returns whether the initial window of the streams is lowered.
    pub fn is_throttled(&self) -> bool {
        self.credit.throttled_at.is_some()
    }

    /// Returns the bytes by which the peer may exceed the window of a stream, because it may not have seen
    /// that the connection is throttled.
    pub fn window_slack(&self) -> u32 {
        if self.credit.unacknowledged_settings > 0 { self.streams.window_reduction } else { 0 }
    }

    /// Restores the initial window if no stream has had to wait for [`THROTTLE_TIME`].
    #[inline]
    pub(super) fn end_throttle_if_due(&mut self, now: Instant) {
        if self.credit.throttled_at.is_some_and(|at| now >= at + THROTTLE_TIME)
            && self.next_credit_request().is_none()
        {
            self.credit.throttled_at = None;
            self.set_window_reduction(0);
        }
    }

    fn set_window_reduction(&mut self, reduction: u32) {
        let out = &mut self.sender.out.buf;
        settings::put_initial_window(out, self.streams.recv_window - reduction);
        self.credit.unacknowledged_settings = self.credit.unacknowledged_settings.saturating_add(1);
        let change = i64::from(std::mem::replace(&mut self.streams.window_reduction, reduction))
            - i64::from(reduction);
        self.credit.may_have_blocked_upload = true;
        let mut updates = Vec::new();
        for (key, stream) in self.streams.iter_mut().filter(|(_, stream)| stream.state == State::Open) {
            stream.recv_window.shift(change);
            // A message that has credit keeps it, and an idle stream must be able to start its next message.
            let kept_bytes = match stream.missing_bytes {
                _ if stream.needs_credit() => continue,
                0 => THROTTLED_WINDOW_BYTES,
                missing => missing as usize,
            };
            updates.extend(stream.recv_window.ensure(kept_bytes).map(|increment| (key.id, increment)));
        }
        for (id, increment) in updates {
            self.streams.send_window_update(id, increment, out);
        }
        self.work_left -= self.streams.count() as i64;
    }

    /// Opens the stream's receive window far enough for the peer to send `bytes` more bytes without waiting.
    fn open_window(&mut self, key: StreamKey, bytes: usize) {
        if let Some(increment) = self.streams.expect_mut(key).recv_window.ensure(bytes) {
            self.streams.send_window_update(key.id, increment, &mut self.sender.out.buf);
        }
    }
}
