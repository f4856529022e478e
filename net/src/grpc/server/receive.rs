//! Turns HTTP/2 events into gRPC events: headers become calls, and DATA frames become messages.
//!
//! A typical request fits in one DATA frame and is passed to the caller without copying. Messages that are
//! split across frames, follow another message in the same frame, or are compressed go through a per-call
//! buffer, the *inbox*.

use super::super::call::{Call, CallHandle, CallPhase, RETAINED_BYTES_MAX, Upload, live_call, live_call_mut};
use super::super::frame::{self, PREFIX_LEN, Parsed};
use super::super::gzip;
use super::super::metadata::{self, MethodKind, RpcError};
use super::super::status::{Code, Status};
use super::{DEADLINE_TEXT, EXPIRED_CALLS_MAX, Event, Server, finish_trailers_only, finish_with_explanation};
use crate::grpc::http::HttpRequest;
use crate::h2::abuse::{MESSAGE_TIME_MAX, MESSAGE_TIMEOUT};
use crate::h2::{self, ConnectionError};
use crate::hpack::FieldName;
use crate::usage::ClientInfo;
use std::ops::Range;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// An [`Event`] that does not yet borrow from the server.
pub(super) enum ReadyEvent<'i> {
    Request(CallHandle, MessageLocation<'i>),
    Call(CallHandle),
    Message(CallHandle, MessageLocation<'i>),
    HalfClosed(CallHandle),
    Cancelled(CallHandle),
}

/// The buffer that holds a received message.
pub(super) enum MessageLocation<'i> {
    Input(&'i [u8]),
    Inbox(Range<usize>),
    Inflated,
}

impl Server {
    /// Processes input until there is an event to report.
    ///
    /// The loop needs mutable access to the server, so it cannot return references into it.
    /// [`Self::borrow_event`] creates them afterwards.
    pub(super) fn next_event<'i>(
        &mut self,
        now: Instant,
        input: &mut &'i [u8],
    ) -> Result<Option<ReadyEvent<'i>>, ConnectionError> {
        self.release_borrowed();
        loop {
            if let Some(id) = self.draining {
                if *self.http.work_left() <= 0 {
                    return Ok(None);
                }
                if let Some(ready) = self.next_message(id) {
                    return Ok(Some(ready));
                }
                self.draining = None;
            }
            if let Some(id) = self.cancelled.pop_front() {
                return Ok(Some(ReadyEvent::Cancelled(id)));
            }
            let ready = match self.http.poll_event(now, input)? {
                None => {
                    self.set_message_deadlines(now);
                    return Ok(None);
                }
                Some(h2::Event::Headers { stream, end_stream }) => {
                    self.on_headers(now, CallHandle(stream), end_stream)
                }
                Some(h2::Event::Data { stream, payload, end_stream }) => {
                    self.on_data(now, CallHandle(stream), payload, end_stream)
                }
                Some(h2::Event::Reset { stream }) => self.on_reset(CallHandle(stream)),
            };
            if ready.is_some() {
                return Ok(ready);
            }
        }
    }

    fn on_headers<'i>(&mut self, now: Instant, id: CallHandle, end_stream: bool) -> Option<ReadyEvent<'i>> {
        let slot = id.0.slot();
        if slot == self.calls.len() {
            if slot == 0 {
                let header = self.http.fields().iter().find(|(name, _)| *name == FieldName::UserAgent);
                let user_agent = header.and_then(|(_, value)| ClientInfo::name(value));
                self.update_client(|client| client.user_agent = user_agent);
            }
            self.calls.push(Call::vacant(Rc::clone(&self.client)));
        }
        let call = &mut self.calls[slot];
        call.restart(id, end_stream);
        if self.config.http.serves_http
            && let Some(request) = HttpRequest::from_headers(id, self.http.fields())
        {
            call.phase = CallPhase::Done;
            self.http_requests.begin(now, request, end_stream, &mut self.http);
            if !end_stream {
                self.incomplete_calls.push(id);
            }
            return None;
        }
        match metadata::read(self.http.fields(), self.config.route, &mut call.metadata) {
            Ok((method, kind)) => {
                call.method = method;
                call.kind = kind;
            }
            Err(RpcError { http_status, status, explain }) => {
                call.phase = CallPhase::Done;
                if explain {
                    finish_with_explanation(&mut self.http, id, http_status, &status)
                } else {
                    finish_trailers_only(
                        &mut self.http,
                        id,
                        http_status,
                        call.metadata.content_type(),
                        &status,
                    )
                }
                call.release(&mut self.http);
                if http_status != b"200" {
                    self.http.reset_after_request(id.0);
                }
                return None;
            }
        }
        if self.stats.tracer.get().is_some()
            && let Some((_, value)) =
                self.http.fields().iter().find(|(name, _)| *name == FieldName::TraceParent)
        {
            call.metadata.set_trace_parent(value);
        }
        call.account_memory(&mut self.http);
        if let Some(timeout) = call.metadata.timeout {
            self.set_deadline(now, id, timeout);
        }
        let call = live_call_mut(&mut self.calls, id)?;
        if call.kind == MethodKind::Streaming {
            call.mark_reported(&self.stats);
            self.draining = end_stream.then_some(id);
            return Some(ReadyEvent::Call(id));
        }
        if end_stream {
            self.draining = Some(id);
        } else {
            self.incomplete_calls.push(id);
        }
        None
    }

    /// Sets deadlines for messages that are still incomplete when the input is exhausted.
    ///
    /// A typical call arrives together with its message, so it never needs a heap entry. A streaming call has
    /// at most one entry, no matter how many of its messages arrive in parts.
    fn set_message_deadlines(&mut self, now: Instant) {
        let mut incomplete_calls = std::mem::take(&mut self.incomplete_calls);
        let due = now + MESSAGE_TIME_MAX;
        for id in incomplete_calls.drain(..) {
            let Some(call) = live_call_mut(&mut self.calls, id) else {
                if self.http_requests.take_progress(id).is_some() {
                    self.may_have_uploads = true;
                    self.add_message_deadline(due, id);
                }
                continue;
            };
            call.take_progress();
            if call.needs_message_deadline() || call.phase == CallPhase::Receiving {
                call.upload.get_or_insert(Upload::new(now));
                self.may_have_uploads = true;
            }
            if call.needs_message_deadline() {
                call.message_deadline = Some(due);
                if !call.has_timer {
                    call.has_timer = true;
                    self.add_message_deadline(due, id);
                }
            } else if call.phase == CallPhase::Receiving {
                self.add_message_deadline(due, id);
            }
        }
        incomplete_calls.shrink_to(INCOMPLETE_CALLS_RETAINED_MAX);
        self.incomplete_calls = incomplete_calls;
    }

    /// Adds a heap entry for the deadline of the call's incomplete message.
    fn add_message_deadline(&mut self, due: Instant, id: CallHandle) {
        let (calls, http_requests) = (&self.calls, &self.http_requests);
        let is_waiting = |id: CallHandle| match live_call(calls, id) {
            Some(call) => call.has_timer || call.phase == CallPhase::Receiving,
            None => http_requests.is_incomplete(id),
        };
        self.message_deadlines.add(due, id, self.http.stream_count(), is_waiting);
    }

    /// Aborts calls whose incomplete message has passed its deadline. Returns whether there were any.
    pub(super) fn expire_incomplete_messages(&mut self, now: Instant) -> bool {
        let mut ended = 0;
        while ended < EXPIRED_CALLS_MAX
            && let Some(id) = self.message_deadlines.poll_due(now)
        {
            let Some(call) = live_call_mut(&mut self.calls, id) else {
                match self.http_requests.take_progress(id) {
                    Some(true) => self.add_message_deadline(now + MESSAGE_TIME_MAX, id),
                    Some(false) => {
                        self.http.record_limit(MESSAGE_TIMEOUT);
                        self.reset_http_request(id, h2::Reason::Cancel);
                        ended += 1;
                    }
                    None => {}
                }
                continue;
            };
            let mut due = match call.phase {
                CallPhase::Receiving => Some(now),
                _ => call.message_deadline,
            };
            if due.is_some_and(|due| due <= now) && call.take_progress() {
                due = Some(now + MESSAGE_TIME_MAX);
                call.message_deadline = due;
            }
            call.has_timer = due.is_some_and(|due| due > now);
            match due {
                Some(due) if due <= now => {
                    self.http.record_limit(MESSAGE_TIMEOUT);
                    self.abort(id, &Status::new(Code::DeadlineExceeded, MESSAGE_TIMEOUT));
                    ended += 1;
                }
                // The message has made progress, or the entry was for a message that has since arrived.
                Some(due) => self.add_message_deadline(due, id),
                None => {}
            }
        }
        ended > 0
    }

    fn set_deadline(&mut self, now: Instant, id: CallHandle, timeout: Duration) {
        let Some(at) = now.checked_add(timeout) else { return };
        if timeout < TIMEOUT_MIN {
            return self.abort(id, &Status::new(Code::DeadlineExceeded, DEADLINE_TEXT));
        }
        let calls = &self.calls;
        let is_live = |id: CallHandle| live_call(calls, id).is_some();
        self.deadlines.add(at, id, self.http.stream_count(), is_live);
    }

    fn on_data<'i>(
        &mut self,
        now: Instant,
        id: CallHandle,
        payload: &'i [u8],
        end_stream: bool,
    ) -> Option<ReadyEvent<'i>> {
        let Some(call) = live_call_mut(&mut self.calls, id) else {
            // This is the body of a non-gRPC HTTP request. Base64 makes JSON a third longer than the protobuf
            // message, and field names add more.
            let len_max = 2 * self.config.message_len_max;
            self.http_requests.on_data(now, id, payload, end_stream, len_max, &mut self.http);
            return None;
        };
        call.half_closed |= end_stream;
        if call.kind == MethodKind::OneMessage && call.phase == CallPhase::Reported {
            // Like grpc-go, use the first request message and ignore any others.
            return None;
        }
        if call.inbox.is_empty()
            && let Ok(Parsed::Message { compressed: false, message, rest }) =
                frame::parse(payload, self.config.message_len_max)
        {
            call.on_message(message, &self.stats);
            if call.kind == MethodKind::OneMessage {
                return Some(ReadyEvent::Request(id, MessageLocation::Input(message)));
            }
            call.inbox.extend_from_slice(rest);
            call.account_memory(&mut self.http);
            self.draining = Some(id);
            return Some(ReadyEvent::Message(id, MessageLocation::Input(message)));
        }
        if !payload.is_empty() {
            call.upload.get_or_insert(Upload::new(now)).advanced_at = now;
        }
        call.receive(payload);
        call.account_memory(&mut self.http);
        self.draining = Some(id);
        None
    }

    pub(super) fn on_reset<'i>(&mut self, id: CallHandle) -> Option<ReadyEvent<'i>> {
        let Some(call) = live_call_mut(&mut self.calls, id) else {
            self.http_requests.end(id, &mut self.http);
            return None;
        };
        let reported = call.phase == CallPhase::Reported;
        call.end(Code::Canceled, &self.stats);
        self.unanswered_bytes -= std::mem::take(&mut call.unanswered_bytes);
        call.release(&mut self.http);
        reported.then_some(ReadyEvent::Cancelled(id))
    }

    /// Returns the next event from a call's inbox: a complete message, or the end of the request stream.
    fn next_message<'i>(&mut self, id: CallHandle) -> Option<ReadyEvent<'i>> {
        let call = live_call_mut(&mut self.calls, id)?;
        if call.kind == MethodKind::OneMessage && call.phase == CallPhase::Reported {
            return None;
        }
        let unread = &call.inbox[call.inbox_read..];
        let (compressed, len) = match frame::parse(unread, self.config.message_len_max) {
            Ok(Parsed::Message { compressed, message, .. }) => (compressed, message.len()),
            Ok(Parsed::Incomplete) => return self.on_incomplete(id),
            Err(status) => {
                self.abort(id, &status);
                return None;
            }
        };
        let start = call.inbox_read + PREFIX_LEN;
        let location = if compressed {
            if let Err(status) = self.inflate(id, start..start + len) {
                self.abort(id, &status);
                self.inflated = Vec::new();
                return None;
            }
            MessageLocation::Inflated
        } else {
            // The caller copies the whole message, however short its last frame was. Many uploads can end together.
            *self.http.work_left() -= (len / h2::BYTES_PER_UNIT) as i64;
            MessageLocation::Inbox(start..start + len)
        };
        self.borrowed = Some(id);
        let call = live_call_mut(&mut self.calls, id)?;
        call.inbox_read = start + len;
        let inbox = std::mem::take(&mut call.inbox);
        call.on_message(if compressed { &self.inflated } else { &inbox[start..start + len] }, &self.stats);
        call.inbox = inbox;
        Some(match call.kind {
            MethodKind::OneMessage => ReadyEvent::Request(id, location),
            MethodKind::Streaming => ReadyEvent::Message(id, location),
        })
    }

    /// Handles an inbox without a complete message. Waits for more data if the request is still open, and
    /// otherwise reports the end of the stream or fails the call.
    fn on_incomplete<'i>(&mut self, id: CallHandle) -> Option<ReadyEvent<'i>> {
        let call = live_call_mut(&mut self.calls, id)?;
        // grpc-go reads the prefix and the message separately, and treats EOF within the prefix as a normal
        // end of the stream.
        let empty = call.inbox.len() - call.inbox_read < PREFIX_LEN;
        if !call.half_closed {
            if call.needs_message_deadline() {
                self.incomplete_calls.push(id);
            }
            return None;
        }
        match (call.kind, empty) {
            (MethodKind::Streaming, true) => {
                self.draining = None;
                return Some(ReadyEvent::HalfClosed(id));
            }
            (MethodKind::Streaming, false) => self.abort(id, &Status::new(Code::Internal, "unexpected EOF")),
            (MethodKind::OneMessage, true) => self.abort(id, &Status::new(Code::Unknown, "EOF")),
            (MethodKind::OneMessage, false) => self.abort(id, &Status::new(Code::Unknown, "unexpected EOF")),
        }
        None
    }

    fn inflate(&mut self, id: CallHandle, message: Range<usize>) -> Result<(), Status> {
        let call = &self.calls[id.0.slot()];
        if !call.metadata.gzip {
            let text = "grpc: compressed flag set with identity or empty encoding";
            return Err(Status::new(Code::Internal, text));
        }
        let outcome =
            gzip::inflate(&call.inbox[message.clone()], self.config.message_len_max, &mut self.inflated);
        // Decompression is about sixteen times slower than copying, also if it fails in the end.
        *self.http.work_left() -=
            (GZIP_UNITS + 16 * (message.len() + self.inflated.len()) / h2::BYTES_PER_UNIT) as i64;
        outcome
    }

    /// Frees the buffered message that the previous event borrowed.
    fn release_borrowed(&mut self) {
        let Some(id) = self.borrowed.take() else { return };
        self.inflated.clear();
        self.inflated.shrink_to(RETAINED_BYTES_MAX);
        if let Some(call) = live_call_mut(&mut self.calls, id) {
            call.discard_delivered();
            call.account_memory(&mut self.http);
        }
    }

    /// Converts `ready` into an [`Event`] that borrows from the server.
    pub(super) fn borrow_event<'s, 'i: 's>(&'s self, ready: ReadyEvent<'i>) -> Event<'s> {
        let call_of = |id: CallHandle| &self.calls[id.0.slot()];
        let bytes = |id: CallHandle, location: MessageLocation<'i>| match location {
            MessageLocation::Input(message) => message,
            MessageLocation::Inbox(range) => &call_of(id).inbox[range],
            MessageLocation::Inflated => &self.inflated[..],
        };
        match ready {
            ReadyEvent::Request(call, location) => {
                let Call { method, ref metadata, .. } = *call_of(call);
                Event::Request { call, method, metadata, message: bytes(call, location) }
            }
            ReadyEvent::Call(call) => {
                let Call { method, ref metadata, .. } = *call_of(call);
                Event::Call { call, method, metadata }
            }
            ReadyEvent::Message(call, location) => {
                Event::Message { call, method: call_of(call).method, message: bytes(call, location) }
            }
            ReadyEvent::HalfClosed(call) => Event::HalfClosed { call },
            ReadyEvent::Cancelled(call) => Event::Cancelled { call },
        }
    }
}

/// A call with a shorter timeout fails immediately, because it would expire before any response could be
/// built. etcd does the same for a timeout of one nanosecond.
const TIMEOUT_MIN: Duration = Duration::from_micros(10);
/// Capacity that `incomplete_calls` retains between inputs.
const INCOMPLETE_CALLS_RETAINED_MAX: usize = 256;
/// The fixed cost of decompressing a message, in units of work.
const GZIP_UNITS: usize = 64;
