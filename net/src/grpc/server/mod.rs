//! The gRPC server for one connection: its public interface, responses and timeouts. `receive.rs` turns
//! received frames into events, and the [parent module](super) describes how to drive a server.

mod receive;
mod uploads;

use super::call::{Call, CallHandle, CallPhase, RETAINED_BYTES_MAX, live_call, live_call_mut};
use super::deadline::Deadlines;
use super::frame::{self, PREFIX_LEN};
use super::gzip;
use super::http::{HttpRequest, HttpRequests};
use super::metadata::{Metadata, MethodId, Route};
use super::stats::{CallStats, CallTimings};
use super::status::{Code, Status, percent_encoded};
use crate::h2::{self, ConnectionError, Http2Connection, Reason};
use crate::hpack::encode::Field;
use crate::usage::{CallOrigin, ClientInfo};
use std::collections::{BinaryHeap, VecDeque};
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

/// The configuration of a [`Server`].
#[derive(Clone, Copy, Debug)]
pub struct Config {
    /// The configuration of the HTTP/2 connection.
    pub http: h2::Config,
    /// Maximum length of a request message, in bytes. etcd uses `--max-request-bytes` plus 512 KiB.
    pub message_len_max: usize,
    /// The function that maps service and method names to methods.
    pub route: Route,
}

/// An event that the service layer must handle.
#[derive(Debug)]
pub enum Event<'a> {
    /// A call with a single request message has arrived in full. The caller must respond to it.
    Request {
        /// The new call.
        call: CallHandle,
        /// The method's ID in the route table.
        method: MethodId,
        /// The request headers.
        metadata: &'a Metadata,
        /// The decompressed request message. If possible, it is borrowed directly from the input.
        message: &'a [u8],
    },
    /// A call with a stream of request messages has started. The caller must eventually finish it.
    Call {
        /// The new call.
        call: CallHandle,
        /// The method's ID in the route table.
        method: MethodId,
        /// The request headers.
        metadata: &'a Metadata,
    },
    /// A request message arrived on a streaming call.
    Message {
        /// The call that the message belongs to.
        call: CallHandle,
        /// The method's ID in the route table.
        method: MethodId,
        /// The decompressed request message.
        message: &'a [u8],
    },
    /// The client of a streaming call has sent its last message.
    HalfClosed {
        /// The call, which the caller must still finish.
        call: CallHandle,
    },
    /// The call ended before the caller finished it. Further responses to it are ignored.
    Cancelled {
        /// The call that was cancelled.
        call: CallHandle,
    },
}

/// The gRPC server side of one connection.
#[derive(Debug)]
pub struct Server {
    config: Config,
    http: Http2Connection,
    /// The calls, indexed by the slot of their HTTP/2 stream.
    calls: Vec<Call>,
    stats: Rc<CallStats>,
    /// The connection's client. Every entry of `calls` refers to it.
    client: Rc<ClientInfo>,
    /// The deadlines that clients set with `grpc-timeout`.
    deadlines: Deadlines,
    /// The deadlines for completing partially received messages.
    message_deadlines: Deadlines,
    /// Calls seen in the current input with an incomplete message. They get a message deadline if it is still
    /// incomplete when the input is exhausted.
    incomplete_calls: Vec<CallHandle>,
    /// See [`Server::may_have_uploads`].
    may_have_uploads: bool,
    /// Aborted calls for which [`Event::Cancelled`] has not been returned yet.
    cancelled: VecDeque<CallHandle>,
    /// Requests on this connection that are not gRPC calls.
    http_requests: HttpRequests,
    /// The call whose inbox may contain another complete message.
    draining: Option<CallHandle>,
    /// See [`Server::unanswered_bytes`].
    unanswered_bytes: usize,
    /// The call whose message the last event borrowed from a buffer. The next poll frees that message.
    borrowed: Option<CallHandle>,
    /// Buffer for a request message after decompression.
    inflated: Vec<u8>,
    /// Buffer for a response message before compression.
    uncompressed: Vec<u8>,
}

impl Server {
    /// Creates the server for a newly accepted connection, with statistics of its own.
    pub fn new(config: Config, now: Instant) -> Server {
        Server::with_stats(config, now, Rc::default())
    }

    /// Creates the server for a newly accepted connection, counting its calls in the shared `stats`.
    pub fn with_stats(config: Config, now: Instant, stats: Rc<CallStats>) -> Server {
        Server {
            config,
            http: Http2Connection::new(config.http, now),
            calls: Vec::new(),
            stats,
            client: Rc::default(),
            deadlines: Deadlines::default(),
            message_deadlines: Deadlines::default(),
            incomplete_calls: Vec::new(),
            may_have_uploads: false,
            cancelled: VecDeque::new(),
            http_requests: HttpRequests::default(),
            draining: None,
            unanswered_bytes: 0,
            borrowed: None,
            inflated: Vec::new(),
            uncompressed: Vec::new(),
        }
    }

    /// Consumes bytes from the front of `input` until they produce an event.
    ///
    /// Returns `None` if `input` has no further complete frame, or if [`Self::wants_input`] is false.
    ///
    /// # Errors
    ///
    /// Returns an error if the peer violates HTTP/2 or exceeds a limit. This ends the connection and all of
    /// its calls.
    pub fn poll_event<'s, 'i: 's>(
        &'s mut self,
        now: Instant,
        input: &mut &'i [u8],
    ) -> Result<Option<Event<'s>>, ConnectionError> {
        let Some(ready) = self.next_event(now, input)? else { return Ok(None) };
        Ok(Some(self.borrow_event(ready)))
    }

    /// Returns whether the connection accepts more input. It does not while too much output is pending, or
    /// after it has been closed.
    pub fn wants_input(&self) -> bool {
        self.http.wants_input()
    }

    /// Returns the HTTP/2 connection, through which the caller limits the work for the
    /// client's input. It must not be used to read frames or to send responses.
    #[inline]
    pub fn http(&mut self) -> &mut Http2Connection {
        &mut self.http
    }

    /// Counts the complete request of a call in [`Self::unanswered_bytes`] until its response begins.
    #[inline]
    pub fn count_unanswered(&mut self, id: CallHandle) {
        if let Some(call) = live_call_mut(&mut self.calls, id).filter(|call| call.unanswered_bytes == 0) {
            call.unanswered_bytes = call.request_bytes + h2::abuse::STREAM_COST_BYTES;
            self.unanswered_bytes += call.unanswered_bytes;
        }
    }

    /// Returns the memory of the requests that [`Self::count_unanswered`] counts, and of their streams, in bytes.
    #[inline]
    pub fn unanswered_bytes(&self) -> usize {
        self.unanswered_bytes
    }

    /// Sends the message that `encode` appends and ends the call successfully. Returns `false` if the call
    /// has already ended.
    ///
    /// # Panics
    ///
    /// Panics if a message started with [`Self::begin_message`] is incomplete.
    pub fn reply_unary(&mut self, id: CallHandle, encode: impl FnOnce(&mut Vec<u8>)) -> bool {
        self.send_message(id, encode) && self.finish(id, &Status::OK)
    }

    /// Sends the message that `encode` appends, queueing what flow control does not allow yet (see
    /// [`Self::queued`]). Returns `false` if the call has already ended.
    ///
    /// # Panics
    ///
    /// Panics if a message started with [`Self::begin_message`] is incomplete.
    pub fn send_message(&mut self, id: CallHandle, encode: impl FnOnce(&mut Vec<u8>)) -> bool {
        let Some(call) = self.start_response(id) else { return false };
        assert!(call.message_left == 0, "the previous message still needs {} bytes", call.message_left);
        if !call.metadata.gzip {
            let mut len = 0;
            self.http.send_data(id.0, |out| {
                let start = out.len() + PREFIX_LEN;
                frame::put(out, false, encode);
                len = out.len() - start;
            });
            self.calls[id.0.slot()].on_response(len as u64, &self.stats);
            return true;
        }
        self.uncompressed.clear();
        encode(&mut self.uncompressed);
        self.calls[id.0.slot()].on_response(self.uncompressed.len() as u64, &self.stats);
        let uncompressed = &self.uncompressed;
        // Like grpc-go, do not compress an empty message.
        self.http.send_data(id.0, |out| {
            if uncompressed.is_empty() {
                frame::put(out, false, |_| {})
            } else {
                frame::put(out, true, |out| gzip::deflate(uncompressed, out))
            }
        });
        // Compression is about fifty times slower than copying, and has a high fixed cost.
        *self.http.work_left() -= (DEFLATE_UNITS + self.uncompressed.len()) as i64;
        self.uncompressed.shrink_to(RETAINED_BYTES_MAX);
        true
    }

    /// Starts a response message of exactly `len` bytes. The caller supplies the contents with
    /// [`Self::push_chunk`] when [`Self::poll_writable`] reports the call.
    ///
    /// The message is never compressed, because its compressed length would not be known in advance. gRPC
    /// allows any message to be sent uncompressed.
    ///
    /// Returns `false` if the call has already ended, or if `len` exceeds [`frame::SENT_LEN_MAX`], which
    /// fails the call with `ResourceExhausted`.
    ///
    /// # Panics
    ///
    /// Panics if the previous message of the call is incomplete.
    pub fn begin_message(&mut self, id: CallHandle, len: u64) -> bool {
        if let Err(status) = frame::check_sent_len(len) {
            self.finish(id, &status);
            return false;
        }
        let Some(call) = self.start_response(id) else { return false };
        assert!(call.message_left == 0, "the previous message still needs {} bytes", call.message_left);
        call.message_left = len;
        call.prefix = Some(frame::prefix(false, len));
        self.calls[id.0.slot()].on_response(len, &self.stats);
        if len == 0 {
            return self.push_chunk(id, |_| {});
        }
        self.http.want_writable(id.0);
        true
    }

    /// Adds the bytes that `encode` appends to the message started with [`Self::begin_message`]. Returns
    /// `false` if the call has already ended.
    ///
    /// Bytes beyond the budget from [`Self::poll_writable`] are queued in memory, so exceed it by no more
    /// than about one record.
    ///
    /// # Panics
    ///
    /// Panics if the message becomes longer than announced.
    pub fn push_chunk(&mut self, id: CallHandle, encode: impl FnOnce(&mut Vec<u8>)) -> bool {
        let Some(call) = live_call_mut(&mut self.calls, id) else { return false };
        let prefix = call.prefix.take();
        let left = &mut call.message_left;
        self.http.send_data(id.0, |out| {
            out.extend_from_slice(prefix.as_ref().map_or(&[], |prefix| &prefix[..]));
            let start = out.len();
            encode(out);
            let pushed = (out.len() - start) as u64;
            assert!(pushed <= *left, "pushed {pushed} bytes, but the message needs only {left} more");
            *left -= pushed;
        });
        if *left > 0 {
            self.http.want_writable(id.0);
        }
        true
    }

    /// Ends a call with `status`. Returns `false` if the call has already ended.
    ///
    /// If no message has been sent, the response is a single HEADERS frame, as in grpc-go. If a message is
    /// incomplete, the stream is reset instead.
    pub fn finish(&mut self, id: CallHandle, status: &Status) -> bool {
        let Some(call) = live_call_mut(&mut self.calls, id) else { return false };
        call.end(status.code, &self.stats);
        self.unanswered_bytes -= std::mem::take(&mut call.unanswered_bytes);
        if call.message_left > 0 {
            // Trailers would truncate the message, which a client could mistake for success or report as a
            // confusing error. A client whose deadline has passed reports `CANCEL` as a timeout.
            let is_timeout = status.code == Code::DeadlineExceeded;
            self.http.reset(id.0, if is_timeout { Reason::Cancel } else { Reason::InternalError });
        } else if call.headers_sent {
            self.http.finish(id.0, &trailers(status, &percent_encoded(&status.message)));
        } else {
            finish_trailers_only(&mut self.http, id, b"200", call.metadata.content_type(), status);
        }
        call.release(&mut self.http);
        true
    }

    /// Resets the stream of a call with `REFUSED_STREAM`, which clients report as `UNAVAILABLE`. This is the
    /// only way to convey that code in the middle of a message.
    ///
    /// The client may repeat the call without telling its application, so the call must have had no effect.
    pub fn refuse(&mut self, id: CallHandle) {
        let Some(call) = live_call_mut(&mut self.calls, id) else { return };
        call.end(Code::Unavailable, &self.stats);
        self.unanswered_bytes -= std::mem::take(&mut call.unanswered_bytes);
        self.http.reset(id.0, Reason::RefusedStream);
        call.release(&mut self.http);
    }

    /// Takes the next complete non-gRPC HTTP request. The caller must respond with
    /// [`Self::begin_http_response`] and [`Self::end_http_response`].
    ///
    /// Such requests occur only if [`h2::Config::serves_http`] is set.
    pub fn poll_http_request(&mut self) -> Option<HttpRequest> {
        self.http_requests.poll(&mut self.http)
    }

    /// Sends the response headers for a non-gRPC HTTP request. The first of `fields` must be `:status`.
    pub fn begin_http_response(&mut self, id: CallHandle, fields: &[Field<'_>]) {
        if self.http.is_writable(id.0) {
            self.http.send_headers(id.0, fields);
        }
    }

    /// Sends part of the body of a non-gRPC HTTP response, and queues what cannot be sent yet. The caller should wait
    /// for [`Self::poll_http_writable`] before it sends another part.
    pub fn push_http_body(&mut self, id: CallHandle, part: &[u8]) {
        self.http_requests.send(id, part, &mut self.http);
    }

    /// Polls until a non-gRPC HTTP response may continue. Returns `false` if its stream has been reset. The task is also
    /// woken if that happens later, or if the server is dropped.
    pub fn poll_http_writable(&mut self, id: CallHandle, context: &mut Context<'_>) -> Poll<bool> {
        self.http_requests.poll_writable(id, context)
    }

    /// Ends a non-gRPC HTTP response and releases the memory accounted for its request.
    pub fn end_http_response(&mut self, id: CallHandle) {
        if self.http.is_writable(id.0) {
            self.http.finish(id.0, &[]);
        }
        self.http_requests.end(id, &mut self.http);
    }

    /// Ends a non-gRPC HTTP request by resetting its stream, so that the client cannot take its response for complete.
    pub fn reset_http_request(&mut self, id: CallHandle, reason: Reason) {
        self.http.reset(id.0, reason);
        self.http_requests.end(id, &mut self.http);
    }

    /// Asks [`Self::poll_writable`] to report the call once it has nothing queued and can send more.
    pub fn want_writable(&mut self, id: CallHandle) {
        if live_call_mut(&mut self.calls, id).is_some() {
            self.http.want_writable(id.0);
        }
    }

    /// Lets the responses of a call take every second turn, however many others wait.
    pub fn set_urgent(&mut self, id: CallHandle) {
        self.http.set_urgent(id.0);
    }

    /// Sends queued data until it is the turn of a call that has asked to produce some. Returns that call and the number
    /// of bytes that it should send now. A call is reported once each time it is registered.
    pub fn poll_writable(&mut self) -> Option<(CallHandle, usize)> {
        self.peek_writable()?;
        let (stream, budget) = self.http.poll_writable()?;
        Some((CallHandle(stream), budget))
    }

    /// Works like [`Self::poll_writable`], but the call keeps its turn, and all others wait behind it.
    #[inline]
    pub fn peek_writable(&mut self) -> Option<CallHandle> {
        loop {
            let id = CallHandle(self.http.peek_writable()?);
            if self.is_live(id) {
                return Some(id);
            }
            self.http.poll_writable();
            self.http_requests.on_turn(id);
        }
    }

    /// Returns [`Http2Connection::blocked_position`] for a call.
    pub fn blocked_position(&mut self, id: CallHandle) -> Option<u64> {
        self.http.blocked_position(id.0)
    }

    /// Returns the number of response bytes queued for the call. A response stream should pause while this is
    /// not 0.
    pub fn queued(&mut self, id: CallHandle) -> usize {
        self.http.queued(id.0)
    }

    /// Returns the number of response bytes that are queued for all calls together.
    pub fn total_queued(&self) -> usize {
        self.http.total_queued()
    }

    /// Returns whether the call is still in flight.
    pub fn is_live(&self, id: CallHandle) -> bool {
        self.calls.get(id.0.slot()).is_some_and(|call| call.id == id && call.phase != CallPhase::Done)
    }

    /// Returns the bytes that are waiting to be written to the socket. Later responses start a new frame, so use
    /// [`Self::output_len`] unless the bytes are about to be written.
    #[inline]
    pub fn output(&mut self) -> &[u8] {
        self.http.output()
    }

    /// Returns the length of [`Self::output`].
    #[inline]
    pub fn output_len(&self) -> usize {
        self.http.output_len()
    }

    /// Records that the first `bytes` bytes of the output were written.
    ///
    /// # Panics
    ///
    /// Panics if `bytes` exceeds the length of [`Self::output`].
    pub fn consume_output(&mut self, now: Instant, bytes: usize) {
        self.http.consume_output(now, bytes);
    }

    /// Returns the time at which [`Self::handle_timeout`] must be called next.
    pub fn next_timeout(&self) -> Option<Instant> {
        self.http
            .next_timeout()
            .into_iter()
            .chain(self.deadlines.next())
            .chain(self.message_deadlines.next())
            .min()
    }

    /// Runs the timers that have expired, and returns whether any call timed out.
    ///
    /// Such a call fails with `DeadlineExceeded`. If the caller knows about it, the next poll returns
    /// [`Event::Cancelled`].
    ///
    /// # Errors
    ///
    /// Returns an error if the connection itself timed out. See [`Http2Connection::handle_timeout`].
    pub fn handle_timeout(&mut self, now: Instant) -> Result<bool, ConnectionError> {
        self.http.handle_timeout(now)?;
        let mut ended = 0;
        while ended < EXPIRED_CALLS_MAX
            && let Some(id) = self.deadlines.poll_due(now)
        {
            if self.is_live(id) {
                self.abort(id, &Status::new(Code::DeadlineExceeded, DEADLINE_TEXT));
                ended += 1;
            }
        }
        Ok(self.expire_incomplete_messages(now) || ended > 0)
    }

    /// Aborts calls with `status`, largest first, until [`Self::memory_bytes`] is at most `target_bytes`, no call is
    /// left, or `count_max` calls have ended. Returns their number. Unsent output stays in memory.
    pub fn abort_largest_calls(&mut self, target_bytes: usize, count_max: usize, status: &Status) -> usize {
        let mut calls = Vec::new();
        for call in &self.calls {
            let queued = self.http.queued(call.id.0);
            let held = match call.phase {
                CallPhase::Done => self.http_requests.memory_bytes(call.id),
                CallPhase::Receiving | CallPhase::Reported => Some(call.accounted_bytes),
            };
            if held.is_some() || queued > 0 {
                calls.push((held.unwrap_or(0) + queued, call.id.to_u64()));
            }
        }
        let mut calls = BinaryHeap::from(calls);
        self.http.record_limit(h2::abuse::MEMORY_FULL_ALL);
        let mut count = 0;
        while self.memory_bytes() > target_bytes
            && count < count_max
            && let Some((_, id)) = calls.pop()
        {
            self.evict_call(CallHandle::from_u64(id), status);
            count += 1;
        }
        count
    }

    /// Ends a gRPC call or an HTTP request, and frees its memory without waiting for the client.
    fn evict_call(&mut self, id: CallHandle, status: &Status) {
        // A call is otherwise counted only once its request is complete, but operators must see this failure.
        if let Some(call) = live_call(&self.calls, id).filter(|call| call.phase == CallPhase::Receiving) {
            self.stats.on_started(call.method);
            self.stats.on_handled(call.method, status.code);
        }
        // The status cannot overtake response data. gRPC clients report this reset as `RESOURCE_EXHAUSTED`.
        if self.is_sending_message(id) || !self.is_live(id) {
            self.reset_http_request(id, Reason::EnhanceYourCalm);
        }
        self.abort(id, status);
        // Close the stream now, instead of waiting for the client to read it or to end its request.
        let reason = if self.http.queued(id.0) > 0 { Reason::EnhanceYourCalm } else { Reason::NoError };
        self.http.reset(id.0, reason);
    }

    /// Returns the next aborted call that has not been reported, without waiting for more input. The call is
    /// then not reported as [`Event::Cancelled`].
    pub fn poll_cancelled(&mut self) -> Option<CallHandle> {
        self.cancelled.pop_front()
    }

    /// Starts a graceful shutdown. Calls in flight continue, and the client is told not to start new ones.
    pub fn shutdown(&mut self, now: Instant) {
        self.http.shutdown(now);
    }

    /// Works like [`Self::shutdown`] if the connection had been open for `age` at its latest input or timeout.
    pub fn shutdown_if_older(&mut self, age: Duration) {
        self.http.shutdown_if_older(age);
    }

    /// Closes the connection immediately with a GOAWAY frame. The caller then sends the output and closes the
    /// socket.
    pub fn close(&mut self, reason: Reason, debug_data: &[u8]) {
        self.http.close(reason, debug_data);
    }

    /// Cancels calls after the socket has closed, and lowers `count_left` for each slot that it frees. Returns `false` if
    /// that number ran out first. [`Self::poll_cancelled`] reports the calls. The server must get no more input.
    pub fn cancel_calls(&mut self, count_left: &mut usize) -> bool {
        while *count_left > 0
            && let Some(id) = self.calls.last().map(|call| call.id)
        {
            *count_left -= 1;
            self.http.discard(id.0);
            if self.on_reset(id).is_some() {
                self.cancelled.push_back(id);
            }
            self.calls.pop();
        }
        self.calls.is_empty()
    }

    /// Returns whether a graceful shutdown has completed.
    pub fn is_drained(&self) -> bool {
        self.http.is_drained()
    }

    /// Returns the number of open and half-closed streams, which may slightly exceed the number of calls in
    /// flight.
    pub fn stream_count(&self) -> usize {
        self.http.stream_count()
    }

    /// Returns the memory accounted to the connection, in bytes.
    #[inline]
    pub fn memory_bytes(&self) -> usize {
        self.http.memory_bytes()
    }

    /// Returns the part of [`Self::memory_bytes`] that is in requests and unsent responses.
    pub fn buffered_bytes(&self) -> usize {
        self.http.buffered_bytes()
    }

    /// Returns whether a response of `len` bytes can be sent without queueing, or is small enough for
    /// queueing not to matter. Other responses should be sent in chunks, because queued data occupies memory.
    #[inline]
    pub fn can_send_unchunked(&mut self, id: CallHandle, len: usize) -> bool {
        len <= UNSPLIT_RESPONSE_BYTES_MAX || self.http.send_capacity(id.0) >= PREFIX_LEN + len
    }

    /// Sets the memory, in bytes, that the caller holds for a call in addition to its queued data. It is part of
    /// [`Self::memory_bytes`] until it is set again or the call ends.
    pub fn charge(&mut self, id: CallHandle, bytes: usize) {
        if let Some(call) = live_call_mut(&mut self.calls, id)
            && call.charged_bytes != bytes
        {
            call.charged_bytes = bytes;
            call.account_memory(&mut self.http);
        }
    }

    /// Returns the request headers of a call, or `None` if the call has ended.
    pub fn metadata(&mut self, id: CallHandle) -> Option<&Metadata> {
        live_call_mut(&mut self.calls, id).map(|call| &call.metadata)
    }

    /// Returns the method of a call, or `None` if the call has ended.
    pub fn method(&self, id: CallHandle) -> Option<MethodId> {
        live_call(&self.calls, id).map(|call| call.method)
    }

    /// Returns whether a message started with [`Self::begin_message`] is incomplete. No status can be sent
    /// until it is complete.
    pub fn is_sending_message(&self, id: CallHandle) -> bool {
        live_call(&self.calls, id).is_some_and(|call| call.message_left > 0)
    }

    /// Returns whether an open call has begun to send a response message.
    pub fn has_responded(&self, id: CallHandle) -> bool {
        live_call(&self.calls, id).is_some_and(|call| call.headers_sent)
    }

    /// Returns the timings of a call for the caller to update, or `None` if the call has ended.
    #[inline]
    pub fn timings(&mut self, id: CallHandle) -> Option<&mut CallTimings> {
        live_call_mut(&mut self.calls, id).map(|call| &mut call.timings)
    }

    /// Returns the user and key of a call for the caller to update, or `None` if the call has ended.
    #[inline]
    pub fn origin(&mut self, id: CallHandle) -> Option<&mut CallOrigin> {
        live_call_mut(&mut self.calls, id).map(|call| &mut call.origin)
    }

    /// Changes the description of the client to which the connection's calls are attributed.
    pub fn update_client(&mut self, change: impl FnOnce(&mut ClientInfo)) {
        change(Rc::make_mut(&mut self.client));
        self.calls.iter_mut().for_each(|call| call.origin.client = Rc::clone(&self.client));
    }

    /// Returns the name of the last limit that caused a rejection since the previous call. The names are
    /// defined in [`h2::abuse`].
    pub fn take_limit(&mut self) -> Option<&'static str> {
        self.http.take_limit()
    }

    /// Sends the response headers if they have not been sent yet, and returns the call. Returns `None` if the
    /// call has ended.
    fn start_response(&mut self, id: CallHandle) -> Option<&mut Call> {
        let call = live_call_mut(&mut self.calls, id)?;
        if !call.headers_sent {
            call.headers_sent = true;
            self.unanswered_bytes -= std::mem::take(&mut call.unanswered_bytes);
            let content_type = call.metadata.content_type();
            let fields =
                [(":status", &b"200"[..]), ("content-type", content_type), ("grpc-encoding", b"gzip")];
            let count = if call.metadata.gzip { 3 } else { 2 };
            self.http.send_headers(id.0, &fields[..count]);
        }
        Some(call)
    }

    /// Ends a call with `status`, and queues an [`Event::Cancelled`] if the call had been reported.
    pub fn abort(&mut self, id: CallHandle, status: &Status) {
        let reported = live_call(&self.calls, id).is_some_and(|call| call.phase == CallPhase::Reported);
        if self.finish(id, status) && reported {
            self.cancelled.push_back(id);
        }
    }
}

/// Sends a Trailers-Only response: a single HEADERS frame that includes the status.
fn finish_trailers_only(
    http: &mut Http2Connection,
    id: CallHandle,
    http_status: &[u8],
    content_type: &[u8],
    status: &Status,
) {
    let message = percent_encoded(&status.message);
    let [code, message] = trailers(status, &message);
    http.finish(id.0, &[(":status", http_status), ("content-type", content_type), code, message]);
}

/// Responds with a text body for a person using a browser or `curl`. A gRPC client still finds the status in
/// the trailers.
fn finish_with_explanation(http: &mut Http2Connection, id: CallHandle, http_status: &[u8], status: &Status) {
    http.send_headers(id.0, &[(":status", http_status), ("content-type", b"text/plain; charset=utf-8")]);
    http.send_data(id.0, |out| out.extend_from_slice(EXPLANATION));
    http.finish(id.0, &trailers(status, &percent_encoded(&status.message)));
}

fn trailers<'a>(status: &Status, message: &'a [u8]) -> [(&'static str, &'a [u8]); 2] {
    [("grpc-status", super::status::digits(status.code)), ("grpc-message", message)]
}

/// The body of the response to a non-gRPC HTTP request on a gRPC-only HTTP/2 connection.
const EXPLANATION: &[u8] = b"This port serves only gRPC over HTTP/2. \
      Use HTTP/1.1 (curl --http1.1) for /health, /version and /metrics.\n";

/// The number of calls that one run of the timers ends for each kind of deadline. The others remain due.
const EXPIRED_CALLS_MAX: usize = 4096;

/// The fixed cost of compressing a message, in units of work.
const DEFLATE_UNITS: usize = 256;

/// Size up to which a response is always sent in one piece, even if it has to be queued.
const UNSPLIT_RESPONSE_BYTES_MAX: usize = 512;

pub(super) const DEADLINE_TEXT: &str = "context deadline exceeded";
