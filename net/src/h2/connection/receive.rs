//! The handlers for each type of received frame (RFC 9113 §6). Each handler checks the frame's stream ID and
//! length before it acts on the contents.

use super::super::abuse;
use super::super::error::{ConnectionError, FrameError, Reason, connection_error};
use super::super::frame::{self, Frame, flag, kind};
use super::super::request;
use super::super::stream::{State, StreamKey, Streams};
use super::{BYTES_PER_UNIT, Connection, Event, PROBE_PING, PartialHeaders, Phase, SHUTDOWN_PING, Shutdown};

impl Connection {
    pub(super) fn on_frame<'i>(&mut self, frame: Frame<'i>) -> Result<Option<Event<'i>>, FrameError> {
        if self.phase == Phase::Settings && (frame.kind != kind::SETTINGS || frame.has(flag::ACK)) {
            return connection_error(Reason::ProtocolError, "first frame is not SETTINGS");
        }
        if let Some(partial_headers) = self.partial_headers
            && (frame.kind != kind::CONTINUATION || frame.stream != partial_headers.stream)
        {
            return connection_error(Reason::ProtocolError, "header block interrupted");
        }
        match frame.kind {
            kind::DATA => return self.on_data(frame),
            kind::HEADERS => return self.on_headers(frame),
            kind::CONTINUATION => return self.on_continuation(frame),
            kind::RST_STREAM => return self.on_reset(frame),
            kind::WINDOW_UPDATE => self.on_window_update(frame)?,
            kind::SETTINGS => self.on_settings(frame)?,
            kind::PING => self.on_ping(frame)?,
            kind::GOAWAY => self.on_goaway(frame)?,
            kind::PRIORITY => self.on_priority(frame)?,
            kind::PUSH_PROMISE => return connection_error(Reason::ProtocolError, "push from a client"),
            _ => self.counters.on_idle_frame()?,
        }
        Ok(None)
    }

    /// Resets stream `id` because of an error by the peer. Returns an event if the caller still has a
    /// response in progress on that stream.
    pub(super) fn on_stream_error(
        &mut self,
        id: u32,
        reason: Reason,
    ) -> Result<Option<Event<'static>>, ConnectionError> {
        self.control_replies += 1;
        // Refused streams have a separate, higher limit, because a client cannot know the stream limit until
        // it has read the server's SETTINGS.
        if reason == Reason::RefusedStream {
            self.counters.on_refused()?;
        } else {
            self.update_counters();
            self.counters.on_reset()?;
        }
        let Some(stream) = self.streams.find(id) else {
            self.streams.send_reset(id, reason, &mut self.sender.out.buf);
            return Ok(None);
        };
        let notify_caller = self.streams.expect_mut(stream).state != State::HalfClosedLocal;
        self.reset(stream, reason);
        Ok(notify_caller.then_some(Event::Reset { stream }))
    }

    // ---- Request bodies ----

    fn on_data<'i>(&mut self, frame: Frame<'i>) -> Result<Option<Event<'i>>, FrameError> {
        if self.is_idle(frame.stream) {
            return connection_error(Reason::ProtocolError, "DATA on an idle stream");
        }
        let Some(payload) = frame.unpadded() else {
            return connection_error(Reason::ProtocolError, "DATA padding");
        };
        let flow_len = frame.payload.len() + frame.padding;
        if !self.recv_window.take(flow_len, 0) {
            return connection_error(Reason::FlowControlError, "connection window overrun");
        }
        if let Some(increment) = self.recv_window.refill() {
            frame::put_window_update(&mut self.sender.out.buf, 0, increment);
        }
        let end_stream = frame.has(flag::END_STREAM);
        let Some(key) = self.streams.find(frame.stream) else {
            self.counters.on_idle_frame()?;
            return self.on_closed_stream(frame.stream).map(|()| None);
        };
        if payload.is_empty() && !end_stream {
            self.counters.on_idle_frame()?;
        } else {
            self.counters.on_work(1);
        }
        self.on_body(key, flow_len, payload, end_stream)
    }

    /// Handles part of a request body. `flow_len` is the frame's length for flow control, including padding.
    fn on_body<'i>(
        &mut self,
        key: StreamKey,
        flow_len: usize,
        payload: &'i [u8],
        end_stream: bool,
    ) -> Result<Option<Event<'i>>, FrameError> {
        let (slack, is_throttled) = (self.window_slack(), self.is_throttled());
        let stream = self.streams.expect_mut(key);
        if stream.state == State::HalfClosedRemote {
            return Err(FrameError::Stream(key.id, Reason::StreamClosed));
        }
        if !stream.recv_window.take(flow_len, slack) {
            return Err(FrameError::Stream(key.id, Reason::FlowControlError));
        }
        if let Some(left) = &mut stream.body_left {
            match left.checked_sub(payload.len() as u64) {
                Some(0) => *left = 0,
                Some(rest) if !end_stream => *left = rest,
                _ => return Err(FrameError::Stream(key.id, Reason::ProtocolError)),
            }
        }
        if stream.reserved_bytes > 0 {
            self.credit.received_bytes += payload.len() as u64;
        }
        let response_finished = stream.state == State::HalfClosedLocal;
        if end_stream {
            self.streams.end_remote(key, &mut self.sender.out.buf);
        } else if !is_throttled
            && !stream.needs_credit()
            && let Some(increment) = stream.recv_window.refill()
        {
            self.streams.send_window_update(key.id, increment, &mut self.sender.out.buf);
        }
        Ok((!response_finished).then_some(Event::Data { stream: key, payload, end_stream }))
    }

    /// Handles a DATA frame for a closed stream. This is a stream error, unless the server reset or ignored
    /// the stream and the peer may not know that yet.
    fn on_closed_stream(&mut self, id: u32) -> Result<(), FrameError> {
        if self.streams.was_reset(id) || self.is_beyond_shutdown(id) {
            return Ok(());
        }
        Err(FrameError::Stream(id, Reason::StreamClosed))
    }

    // ---- Headers and trailers ----

    fn on_headers<'i>(&mut self, frame: Frame<'i>) -> Result<Option<Event<'i>>, FrameError> {
        if frame.stream.is_multiple_of(2) {
            return connection_error(Reason::ProtocolError, "HEADERS on an even stream");
        }
        let Some(mut block) = frame.unpadded() else {
            return connection_error(Reason::ProtocolError, "HEADERS padding");
        };
        let mut depends_on_itself = false;
        if frame.has(flag::PRIORITY) {
            let Some((priority, rest)) = block.split_at_checked(PRIORITY_LEN) else {
                return connection_error(Reason::ProtocolError, "HEADERS priority");
            };
            depends_on_itself = frame::read_u31(priority) == Some(frame.stream);
            block = rest;
        }
        self.counters.on_work(1);
        let end_stream = frame.has(flag::END_STREAM);
        if !frame.has(flag::END_HEADERS) {
            self.header_block.extend_from_slice(block);
            let since = self.streams.now;
            self.partial_headers =
                Some(PartialHeaders { stream: frame.stream, end_stream, since, continuations: 0 });
            return Ok(None);
        }
        self.decode(block)?;
        if depends_on_itself {
            self.streams.last_id = self.streams.last_id.max(frame.stream);
            return Err(FrameError::Stream(frame.stream, Reason::ProtocolError));
        }
        self.on_fields(frame.stream, end_stream)
    }

    fn on_continuation<'i>(&mut self, frame: Frame<'i>) -> Result<Option<Event<'i>>, FrameError> {
        let Some(partial_headers) = &mut self.partial_headers else {
            return connection_error(Reason::ProtocolError, "CONTINUATION without HEADERS");
        };
        partial_headers.continuations += 1;
        if partial_headers.continuations > abuse::CONTINUATION_COUNT_MAX {
            return connection_error(Reason::EnhanceYourCalm, "too_many_continuations");
        }
        if self.header_block.len() + frame.payload.len() > abuse::HEADER_BLOCK_BYTES_MAX {
            return connection_error(Reason::EnhanceYourCalm, "header block too large");
        }
        let PartialHeaders { stream, end_stream, .. } = *partial_headers;
        self.header_block.extend_from_slice(frame.payload);
        if !frame.has(flag::END_HEADERS) {
            return Ok(None);
        }
        self.partial_headers = None;
        let block = std::mem::take(&mut self.header_block);
        self.decode(&block)?;
        self.on_fields(stream, end_stream)
    }

    /// Decodes a complete header block into `self.fields`. Blocks of rejected streams must be decoded too, to
    /// keep the HPACK table synchronized with the peer's.
    fn decode(&mut self, block: &[u8]) -> Result<(), FrameError> {
        let decoded = self.decoder.decode(block, &mut self.fields);
        // One byte can name a long field of the table, or be a field of its own.
        self.work_left -= (block.len() / 8 + self.fields.size() / BYTES_PER_UNIT) as i64;
        match decoded {
            Ok(()) => Ok(()),
            Err(_) => connection_error(Reason::CompressionError, "broken header block"),
        }
    }

    fn on_fields<'i>(&mut self, id: u32, end_stream: bool) -> Result<Option<Event<'i>>, FrameError> {
        if id > self.streams.last_id {
            return self.on_request(id, end_stream);
        }
        let Some(key) = self.streams.find(id) else {
            return match self.streams.was_reset(id) {
                true => Ok(None),
                // Stream IDs must increase. A lower ID that is not open was skipped or closed earlier
                // (§5.1.1).
                false if id < self.streams.last_id => {
                    connection_error(Reason::ProtocolError, "stream id not rising")
                }
                false => connection_error(Reason::StreamClosed, "HEADERS on a closed stream"),
            };
        };
        if self.streams.expect_mut(key).state == State::HalfClosedRemote {
            return Err(FrameError::Stream(id, Reason::StreamClosed));
        }
        if !end_stream || self.fields.overflowed() || request::check_trailers(&self.fields).is_none() {
            return Err(FrameError::Stream(id, Reason::ProtocolError));
        }
        self.on_body(key, 0, &[], true)
    }

    fn on_request<'i>(&mut self, id: u32, end_stream: bool) -> Result<Option<Event<'i>>, FrameError> {
        if self.is_beyond_shutdown(id) {
            return Ok(None);
        }
        let reject = |streams: &mut Streams, reason| {
            streams.last_id = id;
            Err(FrameError::Stream(id, reason))
        };
        if self.fields.overflowed() {
            self.limit = Some(abuse::HEADERS_TOO_LARGE);
            return reject(&mut self.streams, Reason::FrameSizeError);
        }
        let Some(body) = request::check_headers(&self.fields) else {
            return reject(&mut self.streams, Reason::ProtocolError);
        };
        if end_stream && body.is_some_and(|length| length > 0) {
            return reject(&mut self.streams, Reason::ProtocolError);
        }
        let cap = self.config.max_concurrent_streams.map_or(usize::MAX, |max| max as usize);
        let is_full = self.is_full();
        if is_full || self.streams.count() >= cap {
            self.limit = Some(if is_full { abuse::MEMORY_FULL } else { abuse::TOO_MANY_STREAMS });
            return reject(&mut self.streams, Reason::RefusedStream);
        }
        let stream = self.streams.open(id, self.sender.peer.initial_window_size, end_stream, body);
        Ok(Some(Event::Headers { stream, end_stream }))
    }

    // ---- Control frames ----

    fn on_reset<'i>(&mut self, frame: Frame<'i>) -> Result<Option<Event<'i>>, FrameError> {
        if frame.payload.len() != 4 {
            return connection_error(Reason::FrameSizeError, "RST_STREAM payload");
        }
        if self.is_idle(frame.stream) {
            return connection_error(Reason::ProtocolError, "RST_STREAM on an idle stream");
        }
        self.streams.cancelled.remove(frame.stream);
        let Some(stream) = self.streams.find(frame.stream) else {
            // This reset may have crossed one from the server. That can happen for many streams at once, so
            // it counts only as an idle frame.
            self.update_counters();
            self.counters.on_idle_frame()?;
            return Ok(None);
        };
        let now = self.streams.now;
        let entry = self.streams.expect_mut(stream);
        let notify_caller = entry.state != State::HalfClosedLocal;
        // Cancelling is the normal way to end a watch, and a finished response leaves no work behind.
        if entry.is_answered || entry.trailers.is_some() || !notify_caller {
            self.work_left -= CANCELLATION_UNITS;
        } else if now < entry.opened_at + abuse::RESET_AGE_MAX {
            self.update_counters();
            self.counters.on_reset()?;
        }
        self.sender.discard(&mut self.streams, stream);
        self.streams.close(stream);
        Ok(notify_caller.then_some(Event::Reset { stream }))
    }

    fn on_window_update(&mut self, frame: Frame<'_>) -> Result<(), FrameError> {
        if frame.payload.len() != 4 {
            return connection_error(Reason::FrameSizeError, "WINDOW_UPDATE payload");
        }
        self.update_counters();
        self.counters.on_window_update()?;
        let increment = frame::read_u31(frame.payload).map_or(0, i64::from);
        if frame.stream == 0 {
            if increment == 0 {
                return connection_error(Reason::ProtocolError, "WINDOW_UPDATE of nothing");
            }
            if !self.sender.window.adjust(increment) {
                return connection_error(Reason::FlowControlError, "connection window overflow");
            }
            self.sender.send_queued(&mut self.streams);
            return Ok(());
        }
        if self.is_idle(frame.stream) {
            return connection_error(Reason::ProtocolError, "WINDOW_UPDATE on an idle stream");
        }
        let Some(key) = self.streams.find(frame.stream) else { return Ok(()) };
        if increment == 0 {
            return Err(FrameError::Stream(key.id, Reason::ProtocolError));
        }
        if !self.streams.expect_mut(key).send_window.adjust(increment) {
            return Err(FrameError::Stream(key.id, Reason::FlowControlError));
        }
        self.sender.on_window(&mut self.streams, key);
        self.sender.send_queued(&mut self.streams);
        Ok(())
    }

    fn on_settings(&mut self, frame: Frame<'_>) -> Result<(), FrameError> {
        if frame.stream != 0 {
            return connection_error(Reason::ProtocolError, "SETTINGS on a stream");
        }
        self.counters.on_settings()?;
        if frame.has(flag::ACK) {
            self.credit.unacknowledged_settings = self.credit.unacknowledged_settings.saturating_sub(1);
            let empty = frame.payload.is_empty();
            return if empty {
                Ok(())
            } else {
                connection_error(Reason::FrameSizeError, "SETTINGS ack payload")
            };
        }
        let old = self.sender.peer;
        self.sender.peer.apply(frame.payload)?;
        self.phase = Phase::Open;
        let new = self.sender.peer;
        if new.header_table_size != old.header_table_size {
            self.sender.encoder.set_table_size(new.header_table_size);
        }
        // Write the acknowledgement first, because the frames after it use the new settings.
        frame::put(&mut self.sender.out.buf, kind::SETTINGS, flag::ACK, 0, &[]);
        self.control_replies += 1;
        let delta = i64::from(new.initial_window_size) - i64::from(old.initial_window_size);
        if delta != 0 {
            self.adjust_stream_windows(delta)?;
        }
        Ok(())
    }

    /// Adjusts the send window of every stream after a change of SETTINGS_INITIAL_WINDOW_SIZE (§6.9.2).
    fn adjust_stream_windows(&mut self, delta: i64) -> Result<(), FrameError> {
        self.work_left -= self.streams.count() as i64;
        let mut opened = Vec::new();
        for (key, stream) in self.streams.iter_mut() {
            if !stream.send_window.adjust(delta) {
                return connection_error(Reason::FlowControlError, "stream window overflow");
            }
            opened.push(key);
        }
        for key in opened {
            self.sender.on_window(&mut self.streams, key);
        }
        self.sender.send_queued(&mut self.streams);
        Ok(())
    }

    fn on_ping(&mut self, frame: Frame<'_>) -> Result<(), FrameError> {
        if frame.stream != 0 {
            return connection_error(Reason::ProtocolError, "PING on a stream");
        }
        if frame.payload.len() != 8 {
            return connection_error(Reason::FrameSizeError, "PING payload");
        }
        if frame.has(flag::ACK) {
            self.counters.on_idle_frame()?;
            self.credit.is_probing &= frame.payload != PROBE_PING;
            if frame.payload == SHUTDOWN_PING && matches!(self.shutdown, Shutdown::Announced(_)) {
                self.finish_shutdown();
            }
            return Ok(());
        }
        frame::put(&mut self.sender.out.buf, kind::PING, flag::ACK, 0, frame.payload);
        self.control_replies += 1;
        let sent_response = std::mem::take(&mut self.sender.sent_response);
        if self.config.serves_http {
            // grpc-go's PING policy does not apply to these connections. The idle-frame limit bounds their
            // PINGs instead.
            self.update_counters();
            self.counters.on_idle_frame()?;
            return Ok(());
        }
        self.ping_policy.on_ping(self.streams.now, sent_response, self.streams.count())?;
        Ok(())
    }

    /// Validates a GOAWAY frame. No action is needed: the client opens no more streams, and open streams
    /// continue.
    fn on_goaway(&mut self, frame: Frame<'_>) -> Result<(), FrameError> {
        if frame.stream != 0 {
            return connection_error(Reason::ProtocolError, "GOAWAY on a stream");
        }
        if frame.payload.len() < 8 {
            return connection_error(Reason::FrameSizeError, "GOAWAY payload");
        }
        self.counters.on_idle_frame()?;
        Ok(())
    }

    fn on_priority(&mut self, frame: Frame<'_>) -> Result<(), FrameError> {
        if frame.stream == 0 {
            return connection_error(Reason::ProtocolError, "PRIORITY on stream 0");
        }
        if frame.payload.len() != PRIORITY_LEN {
            return match self.streams.find(frame.stream) {
                Some(key) => Err(FrameError::Stream(key.id, Reason::FrameSizeError)),
                None => connection_error(Reason::FrameSizeError, "PRIORITY payload"),
            };
        }
        if frame::read_u31(frame.payload) == Some(frame.stream) {
            return connection_error(Reason::ProtocolError, "stream depends on itself");
        }
        self.counters.on_idle_frame()?;
        Ok(())
    }

    /// Returns whether the client has not opened stream `id`. This is always true for 0 and other even IDs,
    /// which a client cannot open.
    fn is_idle(&self, id: u32) -> bool {
        id.is_multiple_of(2) || (id > self.streams.last_id && !self.is_beyond_shutdown(id))
    }

    fn is_beyond_shutdown(&self, id: u32) -> bool {
        matches!(self.shutdown, Shutdown::Final(last) if id > last)
    }

    /// Adds the responses and frames sent since the last call to the abuse counters.
    fn update_counters(&mut self) {
        self.counters.on_finished(std::mem::take(&mut self.sender.finished));
        self.counters.on_work(std::mem::take(&mut self.sender.frames));
    }
}

/// The units of work that a client is charged for setting up and removing a call that it cancels after a response.
const CANCELLATION_UNITS: i64 = 32;

/// Length in bytes of the priority fields in a PRIORITY or HEADERS frame.
const PRIORITY_LEN: usize = 5;
