//! The gRPC state of a call in flight, kept alongside the state of its HTTP/2 stream.
//!
//! ```text
//!              one message complete                 finished
//!   Receiving ──────────────────────► Reported ───────────────► Done
//!       │  (streaming: at once)          │  ▲ messages in, until HalfClosed
//!       │                                │
//!       └──► Done: rejected here         └──► Done + Cancelled: reset, deadline, malformed input
//! ```

use super::frame::PREFIX_LEN;
use super::metadata::{Metadata, MethodId, MethodKind};
use super::stats::{CallStats, CallTimings, CompletedCall};
use super::status::Code;
use crate::buffer;
use crate::h2::abuse::{
    FREE_SLOT_COST_BYTES, MESSAGE_PROGRESS_BYTES_MIN, STREAM_COST_BYTES, WARM_SLOT_COUNT_MAX,
};
use crate::h2::{Http2Connection, StreamKey};
use crate::usage::{CallOrigin, ClientInfo, Traffic};
use std::rc::Rc;
use std::time::Instant;

/// Identifies a call on one connection. An ID is never reused for another call on that connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CallHandle(pub(super) StreamKey);

impl CallHandle {
    /// Converts the ID to an integer, so that it can accompany a request through the engine.
    pub fn to_u64(self) -> u64 {
        u64::from(self.0.slot) << 32 | u64::from(self.0.id)
    }

    /// Reverses [`Self::to_u64`]. An arbitrary number yields an ID that refers to no call, or to an unrelated
    /// one.
    pub const fn from_u64(number: u64) -> CallHandle {
        CallHandle(StreamKey { slot: (number >> 32) as u32, id: number as u32 })
    }
}

/// The lifecycle of a call. The module documentation has a diagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CallPhase {
    /// The request is incomplete, and the service layer does not know about the call yet.
    Receiving,
    /// The call has been reported to the service layer, which must respond.
    Reported,
    /// The call has ended, and its slot can be reused.
    Done,
}

/// The progress of a request message or an HTTP request body that arrives in parts.
#[derive(Clone, Copy, Debug)]
pub(super) struct Upload {
    pub(super) begun_at: Instant,
    /// The time at which the last part arrived.
    pub(super) advanced_at: Instant,
}

impl Upload {
    pub(super) fn new(now: Instant) -> Upload {
        Upload { begun_at: now, advanced_at: now }
    }
}

/// The state of one call. The next call in the same stream slot reuses its buffers.
#[derive(Debug)]
pub(super) struct Call {
    pub(super) id: CallHandle,
    pub(super) phase: CallPhase,
    pub(super) method: MethodId,
    pub(super) kind: MethodKind,
    pub(super) metadata: Metadata,
    /// Buffered request bytes, of which the first `inbox_read` have been delivered. An uncompressed message
    /// at the start of a DATA frame that contains all of it bypasses this buffer.
    pub(super) inbox: Vec<u8>,
    pub(super) inbox_read: usize,
    /// The memory currently accounted to the connection for `inbox`, `metadata` and `charged_bytes`.
    pub(super) accounted_bytes: usize,
    /// The memory that the service layer holds for this call's requests and responses.
    pub(super) charged_bytes: usize,
    /// The call's part of [`Server::unanswered_bytes`](super::Server::unanswered_bytes).
    pub(super) unanswered_bytes: usize,
    /// The time at which the call was reported, or `None` if [`CallStats`] has not been given the time.
    pub(super) received_at: Option<Instant>,
    /// The timestamps of the call's later processing stages.
    pub(super) timings: CallTimings,
    /// The length of the most recent request message.
    pub(super) request_bytes: usize,
    /// The total length of the response messages so far.
    pub(super) response_bytes: u64,
    pub(super) origin: CallOrigin,
    /// The requests that have not been reported to the usage meter. They are reported together with the next
    /// response or at the end of the call, by which time the user is known.
    pub(super) unmetered: Traffic,
    /// For a streaming call, the deadline for completing the partially received message.
    pub(super) message_deadline: Option<Instant>,
    /// Whether the server's heap of message deadlines has an entry for this streaming call, possibly for an
    /// earlier message.
    pub(super) has_timer: bool,
    /// The length of `inbox` when the deadline of the message was last set.
    pub(super) checked_len: u32,
    /// The progress of the next request message, if it has not arrived at once.
    pub(super) upload: Option<Upload>,
    pub(super) half_closed: bool,
    pub(super) headers_sent: bool,
    /// Bytes of the response message announced by `begin_message` that have not been pushed yet.
    pub(super) message_left: u64,
    /// The gRPC prefix of the announced response message. It is sent with the first chunk.
    pub(super) prefix: Option<[u8; PREFIX_LEN]>,
}

impl Call {
    pub(super) fn vacant(client: Rc<ClientInfo>) -> Call {
        Call {
            id: CallHandle::from_u64(0),
            phase: CallPhase::Done,
            method: MethodId(0),
            kind: MethodKind::OneMessage,
            metadata: Metadata::default(),
            inbox: Vec::new(),
            inbox_read: 0,
            accounted_bytes: 0,
            charged_bytes: 0,
            unanswered_bytes: 0,
            received_at: None,
            timings: CallTimings::default(),
            request_bytes: 0,
            response_bytes: 0,
            origin: CallOrigin { client, ..CallOrigin::default() },
            unmetered: Traffic::default(),
            message_deadline: None,
            has_timer: false,
            checked_len: 0,
            upload: None,
            half_closed: false,
            headers_sent: false,
            message_left: 0,
            prefix: None,
        }
    }

    /// Reinitializes the slot for a new call.
    pub(super) fn restart(&mut self, id: CallHandle, half_closed: bool) {
        debug_assert!(
            self.accounted_bytes == 0,
            "{} bytes of the previous call are still accounted",
            self.accounted_bytes
        );
        self.id = id;
        self.phase = CallPhase::Receiving;
        self.received_at = None;
        self.timings = CallTimings::default();
        self.message_deadline = None;
        self.has_timer = false;
        self.upload = None;
        self.response_bytes = 0;
        self.origin.user = None;
        self.origin.key.set(&[]);
        self.half_closed = half_closed;
        self.headers_sent = false;
        self.message_left = 0;
        self.prefix = None;
    }

    pub(super) fn is_live(&self, id: CallHandle) -> bool {
        self.id == id && self.phase != CallPhase::Done
    }

    /// Marks the call as reported to the service layer and counts it as started. Later calls do nothing.
    pub(super) fn mark_reported(&mut self, stats: &CallStats) {
        if self.phase == CallPhase::Receiving {
            self.phase = CallPhase::Reported;
            self.received_at = stats.now();
            stats.on_started(self.method);
        }
    }

    /// Marks the call as done. If it had been reported, also records `code` in the statistics.
    pub(super) fn end(&mut self, code: Code, stats: &CallStats) {
        let was_reported = self.phase == CallPhase::Reported;
        self.phase = CallPhase::Done;
        if !was_reported {
            return;
        }
        stats.on_handled(self.method, code);
        self.report_slowdown(stats);
        if self.unmetered.requests > 0 {
            stats.usage.record(&self.origin, std::mem::take(&mut self.unmetered));
        }
        if let Some(received_at) = self.received_at {
            let Call { method, timings, request_bytes, response_bytes, .. } = *self;
            let call = CompletedCall { method, received_at, timings, request_bytes, response_bytes, code };
            if let Some(tracer) = stats.tracer.get() {
                tracer.on_completed(&call, &self.origin, self.metadata.trace_parent());
            }
            stats.on_completed(call, &self.origin);
        }
    }

    /// Records that a complete request message has arrived.
    pub(super) fn on_message(&mut self, message: &[u8], stats: &CallStats) {
        self.mark_reported(stats);
        self.message_deadline = None;
        self.upload = None;
        self.request_bytes = message.len();
        stats.on_received(self.method, message.len());
        self.origin.key.set(stats.usage.key_of(self.method, message));
        self.unmetered.requests += 1;
        self.unmetered.received_bytes += message.len() as u64;
    }

    /// Records that a response message of `len` bytes is being sent.
    pub(super) fn on_response(&mut self, len: u64, stats: &CallStats) {
        stats.on_sent(self.method, len);
        self.response_bytes += len;
        stats.usage.record(&self.origin, Traffic { sent_bytes: len, ..std::mem::take(&mut self.unmetered) });
        self.report_slowdown(stats);
    }

    /// Counts a slowed request if the service layer has marked the call since the previous report.
    #[inline]
    fn report_slowdown(&mut self, stats: &CallStats) {
        if let Some(resource) = self.timings.slowed_by {
            self.timings.slowed_by = None;
            stats.on_slowed(resource, &self.origin);
        }
    }

    /// Returns whether this streaming call has a partial message that has no deadline yet.
    pub(super) fn needs_message_deadline(&self) -> bool {
        let has_partial_message = self.inbox.len() > self.inbox_read;
        self.kind == MethodKind::Streaming && has_partial_message && self.message_deadline.is_none()
    }

    /// Returns the progress of the incomplete request message and the memory of the call in bytes, if there is one.
    pub(super) fn upload(&self) -> Option<(Upload, usize)> {
        let is_incomplete = self.phase == CallPhase::Receiving || self.inbox.len() > self.inbox_read;
        Some((self.upload.filter(|_| is_incomplete)?, self.accounted_bytes))
    }

    /// Returns whether the incomplete message has made progress since the previous call of this method.
    pub(super) fn take_progress(&mut self) -> bool {
        let len = self.inbox.len() - self.inbox_read;
        let before = std::mem::replace(&mut self.checked_len, len as u32);
        len >= before as usize + MESSAGE_PROGRESS_BYTES_MIN
    }

    /// Appends to the inbox. Its capacity doubles as usual, but not beyond the end of a message that fills
    /// it.
    pub(super) fn receive(&mut self, payload: &[u8]) {
        let len = self.inbox.len() + payload.len();
        if len > self.inbox.capacity()
            && let Some(&[_, a, b, c, d]) = self.inbox[self.inbox_read..].first_chunk()
            && let end = self.inbox_read + PREFIX_LEN + u32::from_be_bytes([a, b, c, d]) as usize
            && (len..2 * self.inbox.capacity()).contains(&end)
        {
            self.inbox.reserve_exact(end - self.inbox.len());
        }
        self.inbox.extend_from_slice(payload);
    }

    /// Updates the connection's memory accounting with the memory that the call holds now.
    pub(super) fn account_memory(&mut self, http: &mut Http2Connection) {
        let spare = (self.inbox.capacity() - self.inbox.len()).saturating_sub(RETAINED_BYTES_MAX);
        let held = self.inbox.len() + spare + self.metadata.text.len() + self.charged_bytes;
        http.account_memory(held, self.accounted_bytes);
        self.accounted_bytes = held;
    }

    /// Discards delivered messages from the inbox. If undelivered bytes follow, they are moved only after
    /// [`INBOX_READ_BYTES_MAX`] bytes have been delivered, to amortize the copy.
    pub(super) fn discard_delivered(&mut self) {
        if self.inbox_read == self.inbox.len() || self.kind == MethodKind::OneMessage {
            buffer::recycle(&mut self.inbox, RETAINED_BYTES_MAX);
            self.inbox_read = 0;
        } else if self.inbox_read >= INBOX_READ_BYTES_MAX {
            self.inbox.drain(..self.inbox_read);
            self.inbox_read = 0;
        }
    }

    /// Frees the buffers of a finished call and removes them from the connection's memory accounting.
    pub(super) fn release(&mut self, http: &mut Http2Connection) {
        let retained = if self.id.0.slot() < WARM_SLOT_COUNT_MAX { RETAINED_BYTES_MAX } else { 0 };
        buffer::recycle(&mut self.inbox, retained);
        self.inbox_read = 0;
        buffer::recycle(&mut self.metadata.text, retained);
        self.charged_bytes = 0;
        http.account_memory(0, std::mem::take(&mut self.accounted_bytes));
    }
}

/// Returns the call with this ID, or `None` if it has ended.
pub(super) fn live_call_mut(calls: &mut [Call], id: CallHandle) -> Option<&mut Call> {
    calls.get_mut(id.0.slot()).filter(|call| call.is_live(id))
}

/// Returns a shared reference to the call with this ID, or `None` if it has ended.
pub(super) fn live_call(calls: &[Call], id: CallHandle) -> Option<&Call> {
    calls.get(id.0.slot()).filter(|call| call.is_live(id))
}

/// Capacity that each buffer of a free slot retains. [`STREAM_COST_BYTES`] covers this memory.
pub(super) const RETAINED_BYTES_MAX: usize = 512;
/// Number of delivered bytes at which an inbox is compacted.
const INBOX_READ_BYTES_MAX: usize = 16 << 10;

const _: () = assert!(3 * RETAINED_BYTES_MAX + size_of::<Call>() <= STREAM_COST_BYTES);
const _: () = assert!(size_of::<Call>() <= FREE_SLOT_COST_BYTES);

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::grpc::stats::Resource;

    #[test]
    fn each_slowdown_is_counted_once_at_the_next_response_or_at_the_end() {
        let (stats, mut call) = (CallStats::default(), Call::vacant(Rc::default()));
        stats.usage.enable(|_, _| None, 2);
        call.restart(CallHandle::from_u64(1), false);
        for slowed_by in [Some(Resource::Memory), None, Some(Resource::Memory)] {
            call.on_message(b"request", &stats);
            call.timings.slowed_by = slowed_by;
            call.on_response(1, &stats);
            call.on_response(1, &stats);
        }
        call.timings.slowed_by = Some(Resource::Passwords);
        call.end(Code::Canceled, &stats);
        assert_eq!(Resource::ALL.map(|resource| stats.slowed_requests(resource)), [0, 2, 0, 1]);
        let report = stats.usage.take_report(Duration::from_secs(1));
        assert_eq!(report.clients[0].slowed_requests_per_second, 3.0);
    }
}
