//! The HTTP/2 connection state machine: its public interface, the preface, shutdown and timeouts. The
//! handlers for received frames are in `receive.rs`.

mod receive;

use super::abuse::{self, PingPolicy, SettingsCounter};
use super::error::{ConnectionError, FrameError, Reason};
use super::flow::RecvWindow;
use super::frame::{self, Frame, FrameReader, PREFACE, kind};
use super::send::Sender;
use super::settings;
use super::stream::{State, StreamKey, Streams};
use crate::hpack::{Decoder, FieldList, encode::Field};
use std::time::{Duration, Instant};

/// The fixed cost of a frame, in units of work. A unit is about 100 ns.
const FRAME_UNITS: i64 = 2;

/// The number of bytes that take one unit of work to copy.
pub(crate) const BYTES_PER_UNIT: usize = 64;

/// The configuration of an HTTP/2 connection.
#[derive(Clone, Copy, Debug)]
pub struct Config {
    /// The value of `--max-concurrent-streams`. With `None`, streams are limited only by memory.
    pub max_concurrent_streams: Option<u32>,
    /// The value of `--grpc-keepalive-min-time`: the minimum interval between a client's PINGs while it has
    /// open streams but receives no responses.
    pub ping_interval_min: Duration,
    /// The value of `--grpc-keepalive-interval`: how long the client may be silent before the server sends a
    /// PING.
    pub keepalive_interval: Duration,
    /// The value of `--grpc-keepalive-timeout`: how long the server waits for a reply to its PING.
    pub keepalive_timeout: Duration,
    /// Whether the connection serves non-gRPC HTTP requests as well as gRPC, as on a TLS port.
    ///
    /// etcd handles such connections with Go's `net/http` instead of grpc-go, so they use the SETTINGS of
    /// `net/http` and do not apply grpc-go's PING policy.
    pub serves_http: bool,
}

impl Default for Config {
    fn default() -> Config {
        Config {
            max_concurrent_streams: None,
            ping_interval_min: Duration::from_secs(5),
            keepalive_interval: Duration::from_secs(2 * 60 * 60),
            keepalive_timeout: Duration::from_secs(20),
            serves_http: false,
        }
    }
}

/// An action of the peer that the caller must handle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event<'a> {
    /// The peer opened a stream. [`Http2Connection::fields`] returns its headers until the next poll.
    Headers {
        /// The new stream.
        stream: StreamKey,
        /// Whether the request has no body.
        end_stream: bool,
    },
    /// Part of a request body arrived. Trailers are reported as an empty final part, because gRPC requests do
    /// not use them.
    Data {
        /// The stream that the data belongs to.
        stream: StreamKey,
        /// The data without padding. It may be empty.
        payload: &'a [u8],
        /// Whether this is the last part of the body.
        end_stream: bool,
    },
    /// The stream was reset, either by the peer or by the server because of the peer's error.
    Reset {
        /// The key of the stream, which is no longer valid.
        stream: StreamKey,
    },
}

/// The server side of one HTTP/2 connection. The [module documentation](super) describes how to drive it.
#[derive(Debug)]
pub struct Http2Connection {
    config: Config,
    phase: Phase,
    decoder: Decoder,
    fields: FieldList,
    /// Set while a header block is waiting for CONTINUATION frames. Its bytes are in `header_block`.
    partial_headers: Option<PartialHeaders>,
    header_block: Vec<u8>,
    streams: Streams,
    sender: Sender,
    recv_window: RecvWindow,
    /// Whether the streams have been given the largest receive window.
    has_large_stream_windows: bool,
    /// The units of work that may still be spent on input; see [`Http2Connection::work_left`].
    work_left: i64,
    /// Used only if [`Config::serves_http`] is set.
    frame_reader: FrameReader,
    settings_counter: SettingsCounter,
    ping_policy: PingPolicy,
    /// Acknowledgements and resets added to the output since it was last empty.
    control_replies: usize,
    shutdown: Shutdown,
    opened_at: Instant,
    /// The time at which input was last consumed.
    read_at: Instant,
    /// The time since which pending output has made no progress, or `None` if no pending output has been
    /// observed.
    stalled_since: Option<Instant>,
    /// The time of the last write for which output had been backed up.
    backed_up_until: Option<Instant>,
    /// The time at which the outstanding keep-alive PING was sent.
    ping_sent_at: Option<Instant>,
    /// The memory that the caller holds for open streams, in bytes.
    held_bytes: usize,
    /// The name of the limit that most recently caused a rejection, kept for logging.
    limit: Option<&'static str>,
}

/// The lifecycle of a connection, starting with the handshake of §3.4.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd)]
enum Phase {
    /// Waiting for the client's preface.
    Preface,
    /// Waiting for the client's first SETTINGS frame.
    Settings,
    Open,
    /// The connection failed or was closed, and accepts no more input.
    Closed,
}

/// The progress of a graceful shutdown (§6.8).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Shutdown {
    NotStarted,
    /// The first GOAWAY and a PING have been sent. The final GOAWAY follows when the PING is acknowledged or
    /// this deadline passes.
    Announced(Instant),
    /// The final GOAWAY has been sent. Streams with a higher ID than this are ignored.
    Final(u32),
}

#[derive(Clone, Copy, Debug)]
struct PartialHeaders {
    stream: u32,
    end_stream: bool,
    since: Instant,
    continuations: u32,
}

impl Http2Connection {
    /// Creates the state for a newly accepted connection. The output already contains the server's SETTINGS.
    pub fn new(config: Config, now: Instant) -> Http2Connection {
        let mut sender = Sender::new();
        let window = if config.serves_http {
            settings::put_net_http(&mut sender.out.buf, config.max_concurrent_streams);
            settings::NET_HTTP_WINDOW
        } else {
            settings::put_grpc_go(&mut sender.out.buf, config.max_concurrent_streams);
            settings::WINDOW_DEFAULT
        };
        Http2Connection {
            config,
            phase: Phase::Preface,
            decoder: Decoder::new(),
            fields: FieldList::new(abuse::HEADER_LIST_BYTES_MAX),
            partial_headers: None,
            header_block: Vec::new(),
            streams: Streams::new(now),
            sender,
            recv_window: RecvWindow::new(now, window),
            has_large_stream_windows: false,
            work_left: i64::MAX,
            frame_reader: FrameReader::default(),
            settings_counter: SettingsCounter::new(now),
            ping_policy: PingPolicy::new(config.ping_interval_min),
            control_replies: 0,
            shutdown: Shutdown::NotStarted,
            opened_at: now,
            read_at: now,
            stalled_since: None,
            backed_up_until: None,
            ping_sent_at: None,
            held_bytes: 0,
            limit: None,
        }
    }

    /// Consumes frames from the front of `input` until one produces an event.
    ///
    /// Returns `None` if `input` has no further complete frame, or if [`Self::wants_input`] is false. In the
    /// second case, send the output and then call this again with the remaining input. It also returns `None`
    /// if the limit that the caller has set with [`Self::work_left`] is used up.
    ///
    /// # Errors
    ///
    /// Returns an error if the peer violates the protocol or exceeds a limit in [`abuse`]. Send the output,
    /// which ends with a GOAWAY frame, and close the socket.
    pub fn poll_event<'i>(
        &mut self,
        now: Instant,
        input: &mut &'i [u8],
    ) -> Result<Option<Event<'i>>, ConnectionError> {
        self.advance(now);
        self.look_ahead(input);
        let before = input.len();
        let polled = self.poll_frames(input);
        if input.len() < before {
            self.read_at = now;
            self.streams.cancelled.consume(before - input.len());
        }
        polled.map_err(|error| self.fail(error))
    }

    /// Stops all output on the streams that the unconsumed `input` cancels. [`Self::poll_event`] does this too, so
    /// it is needed only for input that must wait.
    #[inline]
    pub fn look_ahead(&mut self, input: &[u8]) {
        self.streams.cancelled.scan(input);
    }

    /// Returns the units of work that may still be spent on input, for the caller to set or lower. Each frame
    /// lowers the number by its cost, and [`Self::poll_event`] consumes no input while it is not positive. It
    /// is unlimited at first.
    pub fn work_left(&mut self) -> &mut i64 {
        &mut self.work_left
    }

    /// Returns the headers of the stream opened by the last [`Event::Headers`].
    pub fn fields(&self) -> &FieldList {
        &self.fields
    }

    /// Returns whether the connection accepts more input. It does not while too much output is pending, or
    /// after it has been closed.
    pub fn wants_input(&self) -> bool {
        self.sender.out.len() < abuse::OUTPUT_BYTES_MAX
            && (self.control_replies <= abuse::CONTROL_REPLY_COUNT_MAX || self.sender.out.len() == 0)
            && self.phase != Phase::Closed
    }

    /// Returns whether the stream is open and its response has not been finished.
    pub fn is_writable(&mut self, key: StreamKey) -> bool {
        let stream = self.streams.get_mut(key);
        stream.is_some_and(|stream| stream.state != State::HalfClosedLocal && stream.trailers.is_none())
    }

    /// Sends the response headers. The stream must be [writable](Self::is_writable).
    pub fn send_headers(&mut self, key: StreamKey, fields: &[Field<'_>]) {
        debug_assert!(self.is_writable(key), "cannot send headers: {key:?} is not writable");
        if !self.streams.cancelled.contains(key.id) {
            self.sender.headers(key.id, fields, false);
        }
    }

    /// Sends the bytes that `fill` appends, and queues the part that flow control does not allow yet.
    ///
    /// # Panics
    ///
    /// The stream must be [writable](Self::is_writable). Panics if it has closed.
    pub fn send_data(&mut self, key: StreamKey, fill: impl FnOnce(&mut Vec<u8>)) {
        debug_assert!(self.is_writable(key), "cannot send data: {key:?} is not writable");
        self.sender.data(&mut self.streams, key, fill);
    }

    /// Ends the response. `fields` are sent as trailers after any queued data, and may be empty.
    ///
    /// # Panics
    ///
    /// The stream must be [writable](Self::is_writable). Panics if it has closed.
    pub fn finish(&mut self, key: StreamKey, fields: &[Field<'_>]) {
        debug_assert!(self.is_writable(key), "cannot finish the response: {key:?} is not writable");
        self.sender.finish(&mut self.streams, key, fields);
    }

    /// Aborts a stream with RST_STREAM and discards its queued data. Does nothing if the stream has closed.
    pub fn reset(&mut self, key: StreamKey, reason: Reason) {
        if self.streams.get_mut(key).is_some() {
            self.sender.discard(&mut self.streams, key);
            self.streams.reset(key, reason, &mut self.sender.out.buf);
        }
    }

    /// Closes a stream without telling the peer, and discards its queued data. Does nothing if the stream has closed.
    pub fn discard(&mut self, key: StreamKey) {
        if self.streams.get_mut(key).is_some() {
            self.sender.discard(&mut self.streams, key);
            self.streams.close(key);
        }
    }

    /// Makes a stream whose response ended early be reset with NO_ERROR, even if its request ends while it
    /// lingers. grpc-go does the same for requests that it rejects because of their headers.
    pub fn reset_after_request(&mut self, key: StreamKey) {
        if let Some(stream) = self.streams.get_mut(key) {
            stream.reset_at_end = true;
        }
    }

    /// Returns the number of bytes queued on the stream, or 0 if it has closed.
    pub fn queued(&mut self, key: StreamKey) -> usize {
        self.streams.get_mut(key).map_or(0, |stream| stream.queued())
    }

    /// Asks [`Self::poll_writable`] to report the stream in its next turn that its queued data does not fill.
    pub fn want_writable(&mut self, key: StreamKey) {
        if self.is_writable(key) {
            self.streams.expect_mut(key).wants_writable = true;
            self.sender.schedule(&mut self.streams, key);
        }
    }

    /// Lets a stream take every second turn, however many others wait.
    pub fn set_urgent(&mut self, key: StreamKey) {
        if let Some(stream) = self.streams.get_mut(key) {
            stream.is_urgent = true;
        }
    }

    /// Gives turns to the streams until one has no queued data. Returns that stream and the number of bytes that it
    /// should send now. A stream is reported once for each call to [`Self::want_writable`].
    pub fn poll_writable(&mut self) -> Option<(StreamKey, usize)> {
        self.sender.poll_writable(&mut self.streams)
    }

    /// Works like [`Self::poll_writable`], but the stream keeps its turn, and all others wait behind it.
    #[inline]
    pub fn peek_writable(&mut self) -> Option<StreamKey> {
        self.sender.next_writable(&mut self.streams).map(|(key, _)| key)
    }

    /// Returns about how many streams wait for a turn.
    pub fn waiting_count(&self) -> usize {
        self.sender.waiting_count()
    }

    /// If a closed window or an unread socket keeps the stream from sending, returns the number of bytes that have
    /// passed there. The number changes as long as the peer reads, even if it is not this stream's turn.
    pub fn blocked_position(&mut self, key: StreamKey) -> Option<u64> {
        self.sender.blocked_position(&mut self.streams, key)
    }

    /// Changes the memory accounted to the caller for this connection by `added - released` bytes.
    pub fn account_memory(&mut self, added: usize, released: usize) {
        self.held_bytes += added;
        debug_assert!(
            self.held_bytes >= released,
            "cannot release {released} bytes: only {} bytes are held",
            self.held_bytes
        );
        self.held_bytes -= released;
    }

    /// Returns the memory accounted to the connection, in bytes.
    #[inline]
    pub fn memory_bytes(&self) -> usize {
        let stream_bytes = self.streams.count() * abuse::STREAM_COST_BYTES + self.streams.free_slot_bytes();
        stream_bytes + self.buffered_bytes() + self.sender.spare_bytes
    }

    /// Returns the part of [`Self::memory_bytes`] that grows when the peer sends partial requests or does not
    /// read responses.
    pub fn buffered_bytes(&self) -> usize {
        self.sender.queued_bytes + self.sender.out.len() + self.header_block.len() + self.held_bytes
    }

    /// Returns the number of response bytes that are queued on all streams together.
    pub fn total_queued(&self) -> usize {
        self.sender.queued_bytes
    }

    /// Returns how many bytes the stream can send without queueing.
    pub fn send_capacity(&mut self, key: StreamKey) -> usize {
        self.sender.capacity(&mut self.streams, key)
    }

    /// Records that the limit with this name caused a rejection. See [`Self::take_limit`].
    pub fn record_limit(&mut self, limit: &'static str) {
        self.limit = Some(limit);
    }

    /// Returns the name of the last limit that caused a rejection since the previous call. The names are
    /// defined in [`abuse`].
    pub fn take_limit(&mut self) -> Option<&'static str> {
        self.limit.take()
    }

    /// Returns the bytes that are waiting to be written to the socket. Later responses start a new frame, so use
    /// [`Self::output_len`] unless the bytes are about to be written.
    #[inline]
    pub fn output(&mut self) -> &[u8] {
        self.sender.out.pending()
    }

    /// Returns the length of [`Self::output`].
    #[inline]
    pub fn output_len(&self) -> usize {
        self.sender.out.len()
    }

    /// Records that the first `bytes` bytes of the output were written.
    ///
    /// # Panics
    ///
    /// Panics if `bytes` exceeds the length of [`Self::output`].
    pub fn consume_output(&mut self, now: Instant, bytes: usize) {
        self.backed_up_until = self.backed_up_until(now);
        self.sender.out.consume(bytes);
        self.stalled_since = (self.sender.out.len() > 0).then_some(now);
        if self.sender.out.len() == 0 {
            self.control_replies = 0;
        }
    }

    /// Returns the last time at which output has waited for the socket or has paused the input, which may be `now`.
    #[inline]
    pub fn backed_up_until(&self, now: Instant) -> Option<Instant> {
        if self.stalled_since.is_some() || !self.wants_input() { Some(now) } else { self.backed_up_until }
    }

    /// Returns the number of open and half-closed streams.
    pub fn stream_count(&self) -> usize {
        self.streams.count()
    }

    /// Starts a graceful shutdown.
    ///
    /// A first GOAWAY tells the peer to stop opening streams. A second one, sent a round trip later, names
    /// the last stream that will be served, so no request in flight is lost.
    pub fn shutdown(&mut self, now: Instant) {
        if self.shutdown != Shutdown::NotStarted || self.phase == Phase::Closed {
            return;
        }
        self.shutdown = Shutdown::Announced(now + SHUTDOWN_PING_TIME_MAX);
        let out = &mut self.sender.out.buf;
        frame::put_goaway(out, STREAM_ID_MAX, Reason::NoError, b"graceful_stop");
        frame::put(out, kind::PING, 0, 0, &SHUTDOWN_PING);
    }

    /// Works like [`Self::shutdown`] if the connection had been open for `age` at its latest input or timeout.
    pub fn shutdown_if_older(&mut self, age: Duration) {
        if self.streams.now >= self.opened_at + age {
            self.shutdown(self.streams.now);
        }
    }

    /// Closes the connection immediately with a GOAWAY frame. The caller then sends the output and closes the
    /// socket.
    pub fn close(&mut self, reason: Reason, debug_data: &[u8]) {
        if self.phase != Phase::Closed {
            self.phase = Phase::Closed;
            frame::put_goaway(&mut self.sender.out.buf, self.streams.last_id, reason, debug_data);
        }
    }

    /// Returns whether a graceful shutdown has completed: the final GOAWAY is sent, no stream is open, and
    /// the output is empty.
    pub fn is_drained(&self) -> bool {
        matches!(self.shutdown, Shutdown::Final(_)) && self.streams.count() == 0 && self.sender.out.len() == 0
    }

    /// Returns the time at which [`Self::handle_timeout`] must be called next.
    pub fn next_timeout(&self) -> Option<Instant> {
        let opening = self.phase < Phase::Open;
        let peer_timeouts = [
            opening.then(|| self.opened_at + abuse::HANDSHAKE_TIME_MAX),
            self.partial_headers.map(|partial_headers| partial_headers.since + abuse::HEADER_TIME_MAX),
            (self.sender.out.len() > 0).then(|| match self.stalled_since {
                Some(since) => since + abuse::WRITE_STALL_TIME_MAX,
                None => self.streams.now + abuse::WRITE_STALL_CHECK_DELAY,
            }),
            Some(self.keepalive_due()),
        ];
        let local_timeouts = [
            self.streams.next_timeout(),
            self.sender.out.is_oversized().then(|| self.streams.now + abuse::WRITE_STALL_CHECK_DELAY),
            match self.shutdown {
                Shutdown::Announced(deadline) => Some(deadline),
                _ => None,
            },
        ];
        peer_timeouts.into_iter().chain(local_timeouts).flatten().min()
    }

    /// Runs the timers that have expired: lingering streams, graceful shutdown and keep-alive.
    ///
    /// # Errors
    ///
    /// Returns an error if the peer took too long to complete the handshake or a header block, to read the
    /// output, or to reply to a keep-alive PING.
    pub fn handle_timeout(&mut self, now: Instant) -> Result<(), ConnectionError> {
        self.advance(now);
        self.check_deadlines(now).map_err(|error| self.fail(error))
    }

    fn check_deadlines(&mut self, now: Instant) -> Result<(), ConnectionError> {
        self.sender.out.release_if_empty();
        self.streams.expire_lingering(&mut self.sender.out.buf);
        if matches!(self.shutdown, Shutdown::Announced(deadline) if now >= deadline) {
            self.finish_shutdown();
        }
        let expired = |since: Instant, max: Duration| now >= since + max;
        let timed_out = |reason, text| Err(ConnectionError { reason, text });
        if self.phase < Phase::Open && expired(self.opened_at, abuse::HANDSHAKE_TIME_MAX) {
            return timed_out(Reason::SettingsTimeout, "handshake timeout");
        }
        if self
            .partial_headers
            .is_some_and(|partial_headers| expired(partial_headers.since, abuse::HEADER_TIME_MAX))
        {
            return timed_out(Reason::EnhanceYourCalm, "header timeout");
        }
        if self.sender.out.len() > 0
            && expired(*self.stalled_since.get_or_insert(now), abuse::WRITE_STALL_TIME_MAX)
        {
            return timed_out(Reason::EnhanceYourCalm, "write stalled");
        }
        if now < self.keepalive_due() {
            return Ok(());
        }
        if self.ping_sent_at.is_some() {
            return timed_out(Reason::NoError, "keepalive timeout");
        }
        self.ping_sent_at = Some(now);
        frame::put(&mut self.sender.out.buf, kind::PING, 0, 0, &[0; 8]);
        Ok(())
    }

    /// Returns when the next keep-alive PING is due or the outstanding one times out. Any received frame
    /// counts as a reply.
    fn keepalive_due(&self) -> Instant {
        match self.ping_sent_at {
            Some(sent_at) => sent_at + self.config.keepalive_timeout,
            None => self.read_at + self.config.keepalive_interval,
        }
    }

    fn advance(&mut self, now: Instant) {
        self.streams.now = now;
        if self.sender.out.len() == 0 {
            self.stalled_since = None;
        }
    }

    fn fail(&mut self, error: ConnectionError) -> ConnectionError {
        self.close(error.reason, error.text.as_bytes());
        error
    }

    fn poll_frames<'i>(&mut self, input: &mut &'i [u8]) -> Result<Option<Event<'i>>, ConnectionError> {
        if self.phase == Phase::Preface && !self.take_preface(input)? {
            return Ok(None);
        }
        self.sender.change_windows(&mut self.streams, &mut self.work_left)?;
        while self.wants_input() && self.work_left > 0 {
            let taken =
                if self.config.serves_http { self.frame_reader.take(input)? } else { Frame::take(input)? };
            let Some(frame) = taken else { return Ok(None) };
            self.ping_sent_at = None;
            self.work_left -= FRAME_UNITS + (frame.payload.len() / BYTES_PER_UNIT) as i64;
            match self.on_frame(frame) {
                Ok(None) => {}
                Ok(event) => return Ok(event),
                Err(FrameError::Connection(error)) => return Err(error),
                Err(FrameError::Stream(id, reason)) => {
                    if let Some(event) = self.on_stream_error(id, reason) {
                        return Ok(Some(event));
                    }
                }
            }
        }
        Ok(None)
    }

    /// Consumes the client's preface. Returns `false` if it is incomplete.
    fn take_preface(&mut self, input: &mut &[u8]) -> Result<bool, ConnectionError> {
        let common = input.len().min(PREFACE.len());
        if input[..common] != PREFACE[..common] {
            return Err(ConnectionError { reason: Reason::ProtocolError, text: "bad preface" });
        }
        if common == PREFACE.len() {
            *input = &input[common..];
            self.phase = Phase::Settings;
        }
        Ok(self.phase == Phase::Settings)
    }

    fn finish_shutdown(&mut self) {
        self.shutdown = Shutdown::Final(self.streams.last_id);
        frame::put_goaway(&mut self.sender.out.buf, self.streams.last_id, Reason::NoError, b"");
    }
}

const STREAM_ID_MAX: u32 = (1 << 31) - 1;
/// Payload of the PING that follows the first GOAWAY. Its acknowledgement proves that the peer has seen the
/// GOAWAY.
const SHUTDOWN_PING: [u8; 8] = *b"kontiki\0";
/// Payload of the PING that measures the link for the [`RecvWindow`].
const MEASURING_PING: [u8; 8] = *b"kontiki\x01";
/// How long to wait for the acknowledgement of [`SHUTDOWN_PING`] before sending the final GOAWAY anyway.
const SHUTDOWN_PING_TIME_MAX: Duration = Duration::from_secs(5);
