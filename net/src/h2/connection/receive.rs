//! The handlers for each type of received frame (RFC 9113 §6). Each handler checks the frame's stream ID and
//! length before it acts on the contents.

use super::super::abuse;
use super::super::error::{FrameError, Reason, connection_error};
use super::super::flow::RECV_WINDOW_MAX;
use super::super::frame::{self, Frame, flag, kind};
use super::super::stream::{State, StreamKey, Streams};
use super::super::{request, settings};
use super::{
    BYTES_PER_UNIT, Event, Http2Connection, MEASURING_PING, PartialHeaders, Phase, SHUTDOWN_PING, Shutdown,
};

impl Http2Connection {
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
            _ => {}
        }
        Ok(None)
    }

    /// Resets stream `id` because of an error by the peer. Returns an event if the caller still has a
    /// response in progress on that stream.
    pub(super) fn on_stream_error(&mut self, id: u32, reason: Reason) -> Option<Event<'static>> {
        self.control_replies += 1;
        self.work_left -= RESET_UNITS;
        let Some(stream) = self.streams.find(id) else {
            self.streams.send_reset(id, reason, &mut self.sender.out.buf);
            return None;
        };
        let notify_caller = self.streams.expect_mut(stream).state != State::HalfClosedLocal;
        self.reset(stream, reason);
        notify_caller.then_some(Event::Reset { stream })
    }

    // ---- Request bodies ----

    fn on_data<'i>(&mut self, frame: Frame<'i>) -> Result<Option<Event<'i>>, FrameError> {
        if self.is_idle(frame.stream) {
            return connection_error(Reason::ProtocolError, "DATA on an idle stream");
        }
        let Some(payload) = frame.unpadded() else {
            return connection_error(Reason::ProtocolError, "DATA padding");
        };
        let flow_len = (frame.payload.len() + frame.padding) as u32;
        if !self.recv_window.take(flow_len) {
            return connection_error(Reason::FlowControlError, "connection window overrun");
        }
        if let Some(increment) = self.recv_window.refill() {
            self.send_credit(increment, flow_len);
        }
        let Some(key) = self.streams.find(frame.stream) else {
            return self.on_closed_stream(frame.stream).map(|()| None);
        };
        self.on_body(key, flow_len, payload, frame.has(flag::END_STREAM))
    }

    /// Opens the window of the connection by `increment` bytes after a DATA frame of `flow_len` bytes.
    fn send_credit(&mut self, increment: u32, flow_len: u32) {
        let out = &mut self.sender.out.buf;
        // Until now, no stream could send more than the first window of the connection, which equals its own.
        if !self.has_large_stream_windows {
            self.has_large_stream_windows = true;
            settings::put_initial_window(out, RECV_WINDOW_MAX);
        }
        if self.recv_window.begin_measurement(self.streams.now, flow_len) {
            frame::put(out, kind::PING, 0, 0, &MEASURING_PING);
        }
        frame::put_window_update(out, 0, increment);
    }

    /// Handles part of a request body. `flow_len` is the frame's length for flow control, including padding.
    fn on_body<'i>(
        &mut self,
        key: StreamKey,
        flow_len: u32,
        payload: &'i [u8],
        end_stream: bool,
    ) -> Result<Option<Event<'i>>, FrameError> {
        let stream = self.streams.expect_mut(key);
        if stream.state == State::HalfClosedRemote {
            return Err(FrameError::Stream(key.id, Reason::StreamClosed));
        }
        if let Some(left) = &mut stream.body_left {
            match left.checked_sub(payload.len() as u64) {
                Some(0) => *left = 0,
                Some(rest) if !end_stream => *left = rest,
                _ => return Err(FrameError::Stream(key.id, Reason::ProtocolError)),
            }
        }
        stream.uncredited_bytes += flow_len;
        let response_finished = stream.state == State::HalfClosedLocal;
        if end_stream {
            self.streams.end_remote(key, &mut self.sender.out.buf);
        } else if stream.uncredited_bytes >= RECV_WINDOW_MAX / 4 {
            let increment = std::mem::take(&mut stream.uncredited_bytes);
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
            if self.streams.was_reset(id) {
                return Ok(None);
            }
            // Stream IDs must increase. A lower ID that is not open was skipped or closed earlier (§5.1.1).
            if id < self.streams.last_id {
                return connection_error(Reason::ProtocolError, "stream id not rising");
            }
            return connection_error(Reason::StreamClosed, "HEADERS on a closed stream");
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
        if self.streams.count() >= cap {
            self.limit = Some(abuse::TOO_MANY_STREAMS);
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
        let Some(stream) = self.streams.find(frame.stream) else { return Ok(None) };
        let notify_caller = self.streams.expect_mut(stream).state != State::HalfClosedLocal;
        self.work_left -= RESET_UNITS;
        self.discard(stream);
        Ok(notify_caller.then_some(Event::Reset { stream }))
    }

    fn on_window_update(&mut self, frame: Frame<'_>) -> Result<(), FrameError> {
        if frame.payload.len() != 4 {
            return connection_error(Reason::FrameSizeError, "WINDOW_UPDATE payload");
        }
        let increment = frame::read_u31(frame.payload).map_or(0, i64::from);
        if frame.stream == 0 {
            if increment == 0 {
                return connection_error(Reason::ProtocolError, "WINDOW_UPDATE of nothing");
            }
            if !self.sender.window.adjust(increment) {
                return connection_error(Reason::FlowControlError, "connection window overflow");
            }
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
        self.sender.schedule(&mut self.streams, key);
        Ok(())
    }

    fn on_settings(&mut self, frame: Frame<'_>) -> Result<(), FrameError> {
        if frame.stream != 0 {
            return connection_error(Reason::ProtocolError, "SETTINGS on a stream");
        }
        self.settings_counter.on_settings(self.streams.now)?;
        if frame.has(flag::ACK) {
            self.recv_window.on_round_trip(self.streams.now.saturating_duration_since(self.opened_at));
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
            self.sender.begin_window_change(delta);
            self.sender.change_windows(&mut self.streams, &mut self.work_left)?;
        }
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
            if frame.payload == MEASURING_PING {
                self.recv_window.end_measurement(self.streams.now);
                if let Some(increment) = self.recv_window.refill() {
                    frame::put_window_update(&mut self.sender.out.buf, 0, increment);
                }
            }
            if frame.payload == SHUTDOWN_PING && matches!(self.shutdown, Shutdown::Announced(_)) {
                self.finish_shutdown();
            }
            return Ok(());
        }
        frame::put(&mut self.sender.out.buf, kind::PING, flag::ACK, 0, frame.payload);
        self.control_replies += 1;
        let sent_response = std::mem::take(&mut self.sender.sent_response);
        if self.config.serves_http {
            // grpc-go's PING policy does not apply to these connections.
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
}

/// The units of work that a client is charged for setting up and removing a stream that is reset.
const RESET_UNITS: i64 = 32;

/// Length in bytes of the priority fields in a PRIORITY or HEADERS frame.
const PRIORITY_LEN: usize = 5;
