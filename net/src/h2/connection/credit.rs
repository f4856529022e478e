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

use super::super::stream::{State, StreamKey};
use super::super::{frame, settings};
use super::Connection;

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
}

impl Credit {
    pub(super) fn new() -> Credit {
        Credit {
            is_managed: false,
            waiting: VecDeque::new(),
            has_new_request: false,
            throttled_at: None,
            unacknowledged_settings: 1,
        }
    }
}

/// The message that is next in line for credit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CreditRequest {
    /// The length of the message, or an upper bound if that is not known, in bytes.
    pub message_bytes: usize,
    /// The part of it that has already arrived, in bytes.
    pub received_bytes: usize,
}

impl Connection {
    /// Makes streams wait for [`Self::grant_credit`]. The peer may have at most `in_flight_bytes_max` bytes
    /// on their way, or the initial window of the connection if that is more.
    pub fn manage_credit(&mut self, in_flight_bytes_max: usize) {
        self.credit.is_managed = true;
        self.recv_window.limit_growth(u32::try_from(in_flight_bytes_max).unwrap_or(u32::MAX));
    }

    /// Asks for the credit with which the peer can send the `missing` last bytes of a message of `len` bytes.
    /// It may be called again whenever more of the message has arrived.
    pub fn expect_data(&mut self, key: StreamKey, missing: usize, len: usize) {
        let Some(stream) = self.streams.get_mut(key).filter(|stream| stream.state == State::Open) else {
            return;
        };
        if !self.credit.is_managed {
            return self.open_window(key, missing);
        }
        let narrow = |bytes| u32::try_from(bytes).unwrap_or(u32::MAX);
        (stream.missing_bytes, stream.message_bytes) = (narrow(missing), narrow(len.max(missing)));
        if stream.reserved_bytes > 0 {
            // Padding uses up credit without advancing the message.
            self.open_window(key, missing);
        } else if !std::mem::replace(&mut stream.in_credit_queue, true) {
            self.credit.waiting.push_back(key);
            self.credit.has_new_request = true;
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
        let released = (stream.reserved_bytes as usize).saturating_sub(kept_bytes);
        (stream.missing_bytes, stream.reserved_bytes) = (0, stream.reserved_bytes - released as u32);
        self.streams.reserved_bytes -= released;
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
                    let (len, missing) = (stream.message_bytes as usize, stream.missing_bytes as usize);
                    return Some(CreditRequest { message_bytes: len, received_bytes: len - missing });
                }
                Some(stream) => stream.in_credit_queue = false,
                None => {}
            }
            self.credit.waiting.pop_front();
        }
    }

    /// Grants the credit of [`Self::next_credit_request`], and returns its stream.
    pub fn grant_credit(&mut self) -> Option<StreamKey> {
        let request = self.next_credit_request()?;
        let key = self.credit.waiting.pop_front()?;
        let stream = self.streams.expect_mut(key);
        (stream.in_credit_queue, stream.reserved_bytes) = (false, stream.message_bytes);
        self.streams.reserved_bytes += request.message_bytes;
        self.open_window(key, request.message_bytes - request.received_bytes);
        Some(key)
    }

    /// Returns whether the stream waits for [`Self::grant_credit`].
    pub fn is_waiting_for_credit(&mut self, key: StreamKey) -> bool {
        self.streams.get_mut(key).is_some_and(|stream| stream.needs_credit())
    }

    /// Returns the total length of the messages that have been granted credit and have no response yet.
    pub fn reserved_bytes(&self) -> usize {
        self.streams.reserved_bytes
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
        for (key, stream) in self.streams.iter_mut().filter(|(_, stream)| stream.state == State::Open) {
            stream.recv_window.shift(change);
            // A message that has credit keeps it, and an idle stream must be able to start its next message.
            let kept_bytes = match stream.missing_bytes {
                _ if stream.needs_credit() => continue,
                0 => THROTTLED_WINDOW_BYTES,
                missing => missing as usize,
            };
            if let Some(increment) = stream.recv_window.ensure(kept_bytes) {
                frame::put_window_update(out, key.id, increment);
            }
        }
        self.work_left -= self.streams.count() as i64;
    }

    /// Opens the stream's receive window far enough for the peer to send `bytes` more bytes without waiting.
    fn open_window(&mut self, key: StreamKey, bytes: usize) {
        if let Some(increment) = self.streams.expect_mut(key).recv_window.ensure(bytes) {
            frame::put_window_update(&mut self.sender.out.buf, key.id, increment);
        }
    }
}
