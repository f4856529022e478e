//! A gRPC call whose two ends are on the same thread. It uses no socket and no HTTP/2 state.
//!
//! The caller holds a [`LocalCall`]. The service layer holds a [`LocalServer`], which reports the same events
//! and accepts the same responses as a [`Server`](super::Server) with exactly one call. Messages pass through
//! queues that both ends share. Whenever the caller does something that the service layer must react to, the
//! call is added to the thread's [`ReadyCalls`].
//!
//! Backpressure takes the place of HTTP/2 flow control: a streamed response pauses while
//! [`UNREAD_BYTES_MAX`] bytes of complete messages wait for the caller.
//!
//! A caller that holds memory for its client, as the JSON gateway does, adds it to the call with
//! [`LocalCall::charge`], and its work with [`LocalCall::charge_work`]. If the memory limit is exceeded, a
//! call whose [upload](LocalCall::set_upload_len) is silent, or else one of the client that holds the most, is *evicted*. A
//! response message is held in full, so the service layer can [delay](LocalServer::delay_large_responses) a large one
//! until there is memory for it.

use std::cell::{OnceCell, RefCell};
use std::collections::VecDeque;
use std::fmt;
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Instant;

use super::call::{Call, CallHandle, CallPhase};
use super::frame::{self, PREFIX_LEN};
use super::metadata::{Metadata, MethodId, MethodKind};
use super::server::{DEADLINE_TEXT, Event};
use super::stats::{CallProgress, CallStats, CallTimings, Resource};
use super::status::{Code, Status};
use crate::h2::BYTES_PER_UNIT;
use crate::usage::CallOrigin;

/// A streamed response pauses while this many bytes of complete messages have not been read.
pub const UNREAD_BYTES_MAX: usize = 64 << 10;

/// The ID that every local call has within its [`LocalServer`].
pub const LOCAL_CALL_ID: CallHandle = CallHandle::from_u64(1);

/// Estimated memory of a queued message in addition to its contents, in bytes.
const MESSAGE_OVERHEAD_BYTES: usize = 48;

/// A dropped call that cancels nothing and holds at most this many bytes is closed in the next iteration, whenever that is.
/// Nothing waits for so little memory, and an iteration of its own would add to the cost of every HTTP request.
const DEFERRED_CLOSE_BYTES_MAX: usize = 8 << 10;

/// A response message is assumed to have a key-value pair in this many bytes, unless their number is known.
const ASSUMED_PAIR_BYTES: u64 = 128;

const MEMORY_FULL_TEXT: &str = "etcdserver: the call was ended because the server holds too much \
     memory for its clients; retry later, or request less data at a time; a write may still take effect";

/// The local calls of one thread that have input for the service layer, in order of arrival.
#[derive(Default)]
pub struct ReadyCalls {
    keys: RefCell<VecDeque<u64>>,
    wake: OnceCell<Box<dyn Fn()>>,
}

impl fmt::Debug for ReadyCalls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReadyCalls").field("keys", &self.keys).finish_non_exhaustive()
    }
}

impl ReadyCalls {
    /// Sets the function that is called when a call becomes ready, unless that call can wait for the next iteration. It must
    /// not use any local call.
    ///
    /// # Panics
    ///
    /// Panics if a function has already been set.
    pub fn set_waker(&self, wake: impl Fn() + 'static) {
        assert!(self.wake.set(Box::new(wake)).is_ok(), "the waker of local calls was set twice");
    }

    /// Returns the number of ready calls.
    pub fn count(&self) -> usize {
        self.keys.borrow().len()
    }

    /// Makes the call with this key ready again, after the service layer has put off its turn.
    pub fn push(&self, key: u64) {
        self.keys.borrow_mut().push_back(key);
    }

    /// Removes the oldest ready call and returns the key that was passed to [`LocalServer::open`].
    pub fn pop(&self) -> Option<u64> {
        self.keys.borrow_mut().pop_front()
    }
}

/// A queue of messages that knows how much memory it holds.
#[derive(Debug, Default)]
struct MessageQueue {
    messages: VecDeque<Vec<u8>>,
    bytes: usize,
}

impl MessageQueue {
    fn push(&mut self, message: Vec<u8>) {
        self.bytes += message.len() + MESSAGE_OVERHEAD_BYTES;
        self.messages.push_back(message);
    }

    fn pop(&mut self) -> Option<Vec<u8>> {
        let message = self.messages.pop_front()?;
        self.bytes -= message.len() + MESSAGE_OVERHEAD_BYTES;
        Some(message)
    }
}

/// The state that both ends of a call use.
#[derive(Debug, Default)]
struct Shared {
    key: u64,
    ready_calls: Rc<ReadyCalls>,
    /// Whether `key` is in `ready_calls`.
    is_ready: bool,
    /// Whether the call was made by [`LocalServer::open`], and so does more than carry charges.
    has_method: bool,
    requests: MessageQueue,
    /// Whether [`LocalCall::start`] has been called and the service layer has not been told yet.
    is_starting: bool,
    half_closed: bool,
    responses: MessageQueue,
    /// The outcome of the call, once it has ended.
    status: Option<Status>,
    /// The task that waits for the next response.
    reader: Option<Waker>,
    /// Whether the caller has called [`LocalCall::poll_unary`].
    is_unary: bool,
    is_dropped: bool,
    /// The memory that the caller holds, in bytes.
    caller_bytes: usize,
    /// The memory that the caller holds for requests that it has not sent yet, in bytes.
    input_bytes: usize,
    /// Whether either of these has grown since the service layer last compared it with the memory limit.
    is_charge_unchecked: bool,
    /// See [`LocalCall::set_upload_len`].
    upload_len: Option<usize>,
    /// The time of the first turn after `upload_len` last changed, or `None` before that turn.
    upload_advanced_at: Option<Instant>,
    /// Whether the caller has called [`LocalCall::mark_scrape`].
    is_scrape: bool,
    /// The units of work that the caller has done since the last turn.
    caller_work: u32,
    /// The data of [`LocalCall::store`], of which the first `stored_taken` bytes have been returned.
    stored: Vec<u8>,
    stored_taken: usize,
    is_evicted: bool,
    /// Whether the call had been proposed when it ended.
    was_proposed: bool,
}

impl Shared {
    /// Adds the call to [`ReadyCalls`]. Returns `false` if it is already there.
    fn mark_ready(&mut self) -> bool {
        let was_ready = std::mem::replace(&mut self.is_ready, true);
        if !was_ready {
            self.ready_calls.push(self.key);
        }
        !was_ready
    }

    fn wake_server(&mut self) {
        if self.mark_ready()
            && let Some(wake) = self.ready_calls.wake.get()
        {
            wake();
        }
    }

    fn wake_caller(&mut self) {
        if let Some(reader) = self.reader.take() {
            reader.wake();
        }
    }
}

/// The caller's end of a local call. Dropping it cancels the call.
///
/// The call starts with [`LocalCall::start`], [`LocalCall::send`] or [`LocalCall::close_send`]. No method
/// borrows the dispatcher. A caller without an executor can poll with [`Waker::noop`].
#[derive(Debug)]
pub struct LocalCall {
    shared: Rc<RefCell<Shared>>,
    /// Whether the end of the call has been returned.
    has_ended: bool,
}

impl LocalCall {
    /// Returns the key that was passed to [`LocalServer::open`].
    pub fn key(&self) -> u64 {
        self.shared.borrow().key
    }

    /// Starts a call that takes a stream of requests before its first request, so that a shutdown can end it.
    /// This has no effect on a method that takes one message.
    pub fn start(&self) {
        let mut shared = self.shared.borrow_mut();
        shared.is_starting = true;
        shared.wake_server();
    }

    /// Queues an encoded request message. The message is discarded if the call has ended, if
    /// [`Self::close_send`] was called, or if the method takes one message and already has it.
    pub fn send(&self, message: Vec<u8>) {
        let mut shared = self.shared.borrow_mut();
        if shared.status.is_none() && !shared.half_closed {
            shared.requests.push(message);
            shared.wake_server();
        }
    }

    /// Ends the stream of request messages. A method that takes one message does not need this.
    pub fn close_send(&self) {
        let mut shared = self.shared.borrow_mut();
        shared.half_closed = true;
        shared.wake_server();
    }

    /// Polls for the next encoded response message. Returns `None` after the call has ended.
    ///
    /// # Errors
    ///
    /// Returns the status of a failed call once, after the messages that preceded the failure.
    pub fn poll_message(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Vec<u8>, Status>>> {
        if self.has_ended {
            return Poll::Ready(None);
        }
        let mut shared = self.shared.borrow_mut();
        if let Some(message) = shared.responses.pop() {
            shared.wake_server();
            return Poll::Ready(Some(Ok(message)));
        }
        let Some(status) = &shared.status else {
            shared.reader = Some(context.waker().clone());
            return Poll::Pending;
        };
        self.has_ended = true;
        Poll::Ready((status.code != Code::Ok).then(|| Err(status.clone())))
    }

    /// Polls for the response of a unary call.
    ///
    /// # Errors
    ///
    /// Returns the status of a failed call, or `Internal` if the call succeeds without a response message.
    pub fn poll_unary(&mut self, context: &mut Context<'_>) -> Poll<Result<Vec<u8>, Status>> {
        self.shared.borrow_mut().is_unary = true;
        let response = ready!(self.poll_message(context));
        Poll::Ready(
            response.unwrap_or_else(|| Err(Status::new(Code::Internal, "the call ended without a response"))),
        )
    }

    /// Returns whether a call that has ended had been proposed to the Raft log. Otherwise it has had no effect.
    pub fn was_proposed(&self) -> bool {
        self.shared.borrow().was_proposed
    }

    /// Sets the memory, in bytes, that the caller holds for this call. It counts against the memory limit
    /// until it is set again or the call is dropped, even after the call has ended.
    pub fn charge(&self, bytes: usize) {
        let mut shared = self.shared.borrow_mut();
        if !shared.is_evicted && bytes != shared.caller_bytes {
            shared.is_charge_unchecked |= bytes > shared.caller_bytes;
            shared.caller_bytes = bytes;
            shared.wake_server();
        }
    }

    /// Works like [`Self::charge`], but sets a separate amount. A caller that receives requests while it sends
    /// responses uses it for the requests.
    pub fn charge_input(&self, bytes: usize) {
        let mut shared = self.shared.borrow_mut();
        if !shared.is_evicted && bytes != shared.input_bytes {
            shared.is_charge_unchecked |= bytes > shared.input_bytes;
            shared.input_bytes = bytes;
            shared.wake_server();
        }
    }

    /// Records that the caller waits for its client to continue a request of which `len` bytes have arrived. `None`
    /// means that the caller is not reading a request, so the client is not to blame for a pause.
    pub fn set_upload_len(&self, len: Option<usize>) {
        let mut shared = self.shared.borrow_mut();
        if len != shared.upload_len {
            shared.upload_len = len;
            shared.upload_advanced_at = None;
            shared.wake_server();
        }
    }

    /// Records that the call carries the charges for a scrape of the metrics, which a lack of memory should not end.
    pub fn mark_scrape(&self) {
        self.shared.borrow_mut().is_scrape = true;
    }

    /// Charges `units` of work, of about 100 ns each, that the caller does for its client.
    /// [`Self::poll_charged`] then waits until it is that client's turn.
    pub fn charge_work(&self, units: u32) {
        let mut shared = self.shared.borrow_mut();
        shared.caller_work = shared.caller_work.saturating_add(units);
        shared.is_charge_unchecked = true;
        shared.wake_server();
    }

    /// Polls until the last [`Self::charge`] has been compared with the memory limit. The task is also woken
    /// if the call is evicted later.
    ///
    /// # Errors
    ///
    /// Returns `ResourceExhausted` if the call has been evicted. The caller must then free its memory.
    pub fn poll_charged(&self, context: &mut Context<'_>) -> Poll<Result<(), Status>> {
        let mut shared = self.shared.borrow_mut();
        shared.reader = Some(context.waker().clone());
        match (shared.is_evicted, shared.is_charge_unchecked) {
            (true, _) => Poll::Ready(Err(evicted_status())),
            (false, true) => Poll::Pending,
            (false, false) => Poll::Ready(Ok(())),
        }
    }

    /// Runs `work` while [`Self::poll_charged`] is ready.
    ///
    /// # Errors
    ///
    /// Drops `work` and returns `ResourceExhausted` if the call is evicted first.
    pub async fn unless_evicted<T>(&self, work: impl Future<Output = T>) -> Result<T, Status> {
        let mut work = pin!(work);
        poll_fn(|context| {
            ready!(self.poll_charged(context))?;
            work.as_mut().poll(context).map(Ok)
        })
        .await
    }

    /// Replaces the charge with `data`, which the call keeps until [`Self::take_stored`] has returned it.
    /// Eviction frees the data even if the caller does not run, for example because its socket is full.
    pub fn store(&self, data: Vec<u8>) {
        self.charge(data.capacity());
        let mut shared = self.shared.borrow_mut();
        if !shared.is_evicted {
            shared.stored = data;
            shared.stored_taken = 0;
        }
    }

    /// Returns the next part of the stored data, of at most `len_max` bytes. The last part clears the charge.
    ///
    /// # Errors
    ///
    /// Returns `ResourceExhausted` if the call has been evicted.
    pub fn take_stored(&self, len_max: usize) -> Result<Vec<u8>, Status> {
        let mut shared = self.shared.borrow_mut();
        if shared.is_evicted {
            return Err(evicted_status());
        }
        let rest = &shared.stored[shared.stored_taken..];
        let part = rest[..rest.len().min(len_max)].to_vec();
        shared.stored_taken += part.len();
        // The service layer learns from this that the client is reading.
        shared.wake_server();
        if shared.stored_taken == shared.stored.len() {
            drop(shared);
            self.store(Vec::new());
        }
        Ok(part)
    }
}

fn evicted_status() -> Status {
    Status::new(Code::ResourceExhausted, MEMORY_FULL_TEXT)
}

impl Drop for LocalCall {
    fn drop(&mut self) {
        let mut shared = self.shared.borrow_mut();
        shared.is_dropped = true;
        shared.reader = None;
        let is_cancelled = shared.has_method && shared.status.is_none();
        let held_bytes = shared.caller_bytes + shared.input_bytes + shared.responses.bytes;
        if is_cancelled || shared.is_scrape || held_bytes > DEFERRED_CLOSE_BYTES_MAX {
            shared.wake_server();
        } else {
            shared.mark_ready();
        }
    }
}

/// The stage of a response message of more than [`UNREAD_BYTES_MAX`] bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LargeResponse {
    /// The message waits for memory.
    Delayed {
        /// The length of the message in bytes.
        len: usize,
        /// The number of its key-value pairs, which may be an estimate.
        pair_count: usize,
    },
    /// The message is being assembled or converted.
    Building {
        /// Whether it belongs to a stream, whose client can hold up this stage by not reading.
        is_streamed: bool,
    },
    /// The message stays in memory until the client has read it.
    Sending,
}

/// The service layer's end of a local call.
///
/// Methods that [`Server`](super::Server) also has behave as they do there. They take no call ID, because
/// there is only one call.
#[derive(Debug)]
pub struct LocalServer {
    shared: Rc<RefCell<Shared>>,
    call: Call,
    stats: Rc<CallStats>,
    message_len_max: usize,
    deadline: Option<Instant>,
    /// The units of work that may still be spent in this turn.
    work_left: i64,
    /// The response message that is being assembled from chunks.
    partial: Vec<u8>,
    /// The total length of all responses so far, including their gRPC prefixes.
    sent_bytes: usize,
    /// The number of complete response messages so far.
    message_count: u64,
    wants_writable: bool,
    delays_large_responses: bool,
    /// The number of key-value pairs in the current message.
    pair_count: u64,
    /// Whether the current message waits for [`LocalServer::allow_response`].
    is_delayed: bool,
    /// Whether the call was aborted and [`Event::Cancelled`] has not been returned yet.
    is_cancel_pending: bool,
}

impl LocalServer {
    /// Creates both ends of a call that `key` identifies in `ready_calls`. A request message longer than
    /// `message_len_max` bytes fails the call.
    pub fn open(
        now: Instant,
        (method, kind): (MethodId, MethodKind),
        metadata: Metadata,
        message_len_max: usize,
        stats: Rc<CallStats>,
        ready_calls: Rc<ReadyCalls>,
        key: u64,
    ) -> (LocalServer, LocalCall) {
        let (mut server, caller) = LocalServer::for_charges(stats, ready_calls, key);
        server.shared.borrow_mut().has_method = true;
        server.message_len_max = message_len_max;
        server.deadline = metadata.timeout.and_then(|timeout| now.checked_add(timeout));
        Rc::make_mut(&mut server.call.origin.client).user_agent = metadata.user_agent();
        server.call.method = method;
        server.call.kind = kind;
        server.call.metadata = metadata;
        server.call.restart(LOCAL_CALL_ID, false);
        (server, caller)
    }

    /// Creates two ends that carry only the charges of a caller, as those of a call do after it has ended.
    pub fn for_charges(
        stats: Rc<CallStats>,
        ready_calls: Rc<ReadyCalls>,
        key: u64,
    ) -> (LocalServer, LocalCall) {
        let shared = Rc::new(RefCell::new(Shared { key, ready_calls, ..Shared::default() }));
        let server = LocalServer {
            shared: Rc::clone(&shared),
            call: Call::vacant(Rc::default()),
            stats,
            message_len_max: 0,
            deadline: None,
            work_left: 0,
            partial: Vec::new(),
            sent_bytes: 0,
            message_count: 0,
            wants_writable: false,
            delays_large_responses: false,
            pair_count: 0,
            is_delayed: false,
            is_cancel_pending: false,
        };
        (server, LocalCall { shared, has_ended: false })
    }

    /// Returns whether the caller has dropped its end, in which case this end must be closed.
    pub fn is_dropped(&self) -> bool {
        self.shared.borrow().is_dropped
    }

    /// Records that the call was taken from [`ReadyCalls`]. The caller's next action then makes it ready
    /// again, even if the call has to wait for its turn.
    pub fn on_polled(&mut self) {
        self.shared.borrow_mut().is_ready = false;
    }

    /// Returns the units of work that may still be spent in this turn, for the service layer to lower.
    pub fn work_left(&mut self) -> &mut i64 {
        &mut self.work_left
    }

    /// Returns the units of work that the caller has charged since the last turn.
    pub fn caller_work(&self) -> u32 {
        self.shared.borrow().caller_work
    }

    /// Makes each response message of more than [`UNREAD_BYTES_MAX`] bytes wait for [`Self::allow_response`] before its
    /// memory is taken.
    pub fn delay_large_responses(&mut self) {
        self.delays_large_responses = true;
    }

    /// Returns the stage of the call's large response, or `None` if it has none or does not delay them.
    pub fn large_response(&self) -> Option<LargeResponse> {
        let shared = self.shared.borrow();
        let is_converted = shared.caller_bytes > UNREAD_BYTES_MAX && self.sent_bytes > 0;
        let building = LargeResponse::Building { is_streamed: !shared.is_unary };
        if !self.delays_large_responses {
            None
        } else if shared.stored.len() > UNREAD_BYTES_MAX {
            Some(LargeResponse::Sending)
        } else if self.call.message_left > 0 && !self.is_delayed {
            Some(building)
        } else if is_converted || shared.responses.bytes > UNREAD_BYTES_MAX {
            // The caller of a stream converts a message only when its client has taken the previous one.
            let is_only_message = !self.is_live() && self.message_count == 1;
            Some(if is_only_message { building } else { LargeResponse::Sending })
        } else {
            let (len, pair_count) = (self.call.message_left as usize, self.pair_count as usize);
            self.is_delayed.then_some(LargeResponse::Delayed { len, pair_count })
        }
    }

    /// Sets the number of key-value pairs in the message that [`Self::begin_message`] has just started.
    pub fn set_pair_count(&mut self, count: u64) {
        self.pair_count = count;
    }

    /// Lets a [delayed](LargeResponse::Delayed) response be built. If `has_waited` is set, the call counts as slowed down.
    pub fn allow_response(&mut self, has_waited: bool) {
        self.is_delayed = false;
        if has_waited {
            self.call.timings.slowed_by = Some(Resource::Memory);
        }
        self.shared.borrow_mut().wake_server();
    }

    /// Returns whether the caller holds a response until its client has read it.
    pub fn awaits_reader(&self) -> bool {
        !self.shared.borrow().stored.is_empty()
    }

    /// Returns whether the caller waits for the rest of a request.
    pub fn has_upload(&self) -> bool {
        self.shared.borrow().upload_len.is_some()
    }

    /// Returns the time since which the caller has been waiting for the next part of a request.
    pub fn upload_advanced_at(&self) -> Option<Instant> {
        self.shared.borrow().upload_advanced_at.filter(|_| self.has_upload())
    }

    /// Returns whether the caller has called [`LocalCall::mark_scrape`] since the previous call of this method.
    pub fn take_scrape_mark(&mut self) -> bool {
        std::mem::take(&mut self.shared.borrow_mut().is_scrape)
    }

    /// Starts a turn of `units` units of work after the call was taken from [`ReadyCalls`]. The work that the
    /// caller has charged comes first.
    pub fn begin_turn(&mut self, units: i64) {
        let mut shared = self.shared.borrow_mut();
        self.work_left = units - i64::from(std::mem::take(&mut shared.caller_work));
        shared.is_ready = false;
        // The caller runs only after the turn, by which time the memory limit has been enforced.
        if shared.is_charge_unchecked {
            shared.is_charge_unchecked = false;
            shared.wake_caller();
        }
    }

    /// Returns the next event of this turn. If the turn is used up, the service layer must start another one.
    pub fn poll_event(&mut self, now: Instant) -> Option<Event<'_>> {
        let (call, method) = (self.call.id, self.call.method);
        self.call.inbox = Vec::new();
        self.handle_timeout(now);
        self.check_next_request();
        if let Some(call) = self.poll_cancelled() {
            return Some(Event::Cancelled { call });
        }
        let mut shared = self.shared.borrow_mut();
        shared.upload_advanced_at.get_or_insert(now);
        let has_input = !shared.requests.messages.is_empty() || shared.half_closed && !self.call.half_closed;
        let is_started = shared.is_starting || has_input;
        shared.is_starting = false;
        if is_started && self.call.kind == MethodKind::Streaming && self.call.phase == CallPhase::Receiving {
            self.call.mark_reported(&self.stats);
            return Some(Event::Call { call, method, metadata: &self.call.metadata });
        }
        if self.call.phase == CallPhase::Done || !has_input {
            return None;
        }
        if self.work_left <= 0 {
            return None;
        }
        let Some(message) = shared.requests.pop() else {
            self.call.half_closed = true;
            return Some(Event::HalfClosed { call });
        };
        self.call.on_message(&message, &self.stats);
        self.work_left -= (message.len() / BYTES_PER_UNIT) as i64;
        self.call.inbox = message;
        if self.call.kind == MethodKind::Streaming {
            return Some(Event::Message { call, method, message: &self.call.inbox });
        }
        shared.requests = MessageQueue::default();
        shared.half_closed = true;
        self.call.half_closed = true;
        Some(Event::Request { call, method, metadata: &self.call.metadata, message: &self.call.inbox })
    }

    /// Returns the call once if it was aborted. It is then not reported as [`Event::Cancelled`].
    pub fn poll_cancelled(&mut self) -> Option<CallHandle> {
        std::mem::take(&mut self.is_cancel_pending).then_some(self.call.id)
    }

    /// Aborts the call if its next request message is too long, or if its only message is missing.
    fn check_next_request(&mut self) {
        let shared = self.shared.borrow();
        let is_missing =
            self.call.kind == MethodKind::OneMessage && shared.half_closed && !self.call.half_closed;
        let failure = match shared.requests.messages.front() {
            Some(message) => frame::check_len(message.len(), self.message_len_max).err(),
            None => is_missing.then(|| Status::new(Code::Unknown, "EOF")),
        };
        drop(shared);
        if let Some(status) = failure {
            self.abort(&status);
        }
    }

    /// Sends the message that `encode` appends. Returns `false` if the call has already ended.
    ///
    /// # Panics
    ///
    /// Panics if a message started with [`Self::begin_message`] is incomplete.
    pub fn send_message(&mut self, encode: impl FnOnce(&mut Vec<u8>)) -> bool {
        if !self.is_live() {
            return false;
        }
        assert!(self.call.message_left == 0, "the previous message is incomplete");
        encode(&mut self.partial);
        self.call.on_response(self.partial.len() as u64, &self.stats);
        self.sent_bytes += self.partial.len();
        self.complete_message();
        true
    }

    /// Starts a response message of exactly `len` bytes, which all count as buffered unless it is delayed. Returns
    /// `false` if the call has ended, or fails it because the message is too long.
    ///
    /// # Panics
    ///
    /// Panics if the previous message is incomplete.
    pub fn begin_message(&mut self, len: u64) -> bool {
        if let Err(status) = frame::check_sent_len(len) {
            self.finish(&status);
        }
        if !self.is_live() {
            return false;
        }
        assert!(self.call.message_left == 0, "the previous message is incomplete");
        self.call.message_left = len;
        self.pair_count = len / ASSUMED_PAIR_BYTES;
        self.is_delayed = self.delays_large_responses && len > UNREAD_BYTES_MAX as u64;
        self.call.on_response(len, &self.stats);
        if len == 0 {
            self.complete_message();
        }
        self.wants_writable |= len > 0;
        true
    }

    /// Adds the bytes that `encode` appends to the message started with [`Self::begin_message`]. Returns
    /// `false` if the call has already ended.
    ///
    /// # Panics
    ///
    /// Panics if the message becomes longer than announced.
    pub fn push_chunk(&mut self, encode: impl FnOnce(&mut Vec<u8>)) -> bool {
        if !self.is_live() {
            return false;
        }
        let (start, left) = (self.partial.len(), self.call.message_left);
        if !self.is_delayed {
            self.partial.reserve_exact(left as usize);
        }
        encode(&mut self.partial);
        let pushed = self.partial.len() - start;
        assert!(pushed as u64 <= left, "pushed {pushed} bytes, but the message needs only {left} more");
        self.call.message_left -= pushed as u64;
        self.sent_bytes += pushed;
        if self.call.message_left > 0 {
            self.wants_writable = true;
        } else if pushed > 0 {
            self.complete_message();
        }
        true
    }

    fn complete_message(&mut self) {
        self.sent_bytes += PREFIX_LEN;
        self.message_count += 1;
        self.is_delayed = false;
        let mut shared = self.shared.borrow_mut();
        shared.responses.push(std::mem::take(&mut self.partial));
        shared.wake_caller();
    }

    /// Ends the call with `status` and discards an incomplete message. Returns `false` if the call has
    /// already ended.
    pub fn finish(&mut self, status: &Status) -> bool {
        if !self.is_live() {
            return false;
        }
        self.call.end(status.code, &self.stats);
        let is_truncated = self.call.message_left > 0 && status.code == Code::Ok;
        self.call.message_left = 0;
        self.partial = Vec::new();
        self.call.charged_bytes = 0;
        self.wants_writable = false;
        self.is_delayed = false;
        let mut shared = self.shared.borrow_mut();
        shared.requests = MessageQueue::default();
        shared.was_proposed = self.call.timings.progress == CallProgress::Proposed;
        shared.status = Some(if is_truncated {
            Status::new(Code::Internal, "the call ended in the middle of a response message")
        } else {
            status.clone()
        });
        shared.wake_caller();
        true
    }

    /// Ends the call with `status`, and queues an [`Event::Cancelled`] if the call had been reported.
    pub fn abort(&mut self, status: &Status) {
        let was_reported = self.call.phase == CallPhase::Reported;
        if self.finish(status) && was_reported {
            self.is_cancel_pending = true;
            self.shared.borrow_mut().wake_server();
        }
    }

    /// Drops the caller's charge if the call has been proposed. Evicting such a call would not stop its write, but
    /// only hide the outcome from the caller.
    pub fn uncharge_if_proposed(&mut self) {
        if self.call.timings.progress == CallProgress::Proposed {
            self.shared.borrow_mut().caller_bytes = 0;
        }
    }

    /// Frees the call's buffers because the memory limit was exceeded. The caller gets `ResourceExhausted`,
    /// even if the call had already succeeded.
    pub fn evict(&mut self) {
        let status = evicted_status();
        self.abort(&status);
        let mut shared = self.shared.borrow_mut();
        shared.responses = MessageQueue::default();
        shared.status = Some(status);
        shared.is_evicted = true;
        shared.stored = Vec::new();
        shared.caller_bytes = 0;
        shared.input_bytes = 0;
        shared.wake_caller();
    }

    /// Asks [`Self::poll_writable`] to report the call once the caller has room for more responses.
    pub fn want_writable(&mut self) {
        self.wants_writable = self.is_live();
    }

    /// Returns the call if it has asked to send and may do so.
    pub fn peek_writable(&self) -> Option<CallHandle> {
        (self.wants_writable && !self.is_delayed && self.queued() < UNREAD_BYTES_MAX).then_some(self.call.id)
    }

    /// Works like [`Self::peek_writable`], but only once for each request. Also returns the number of bytes that the call
    /// should send.
    pub fn poll_writable(&mut self) -> Option<(CallHandle, usize)> {
        let call = self.peek_writable()?;
        self.wants_writable = false;
        Some((call, UNREAD_BYTES_MAX - self.queued()))
    }

    /// Returns the memory of the complete response messages that the caller has not read, in bytes.
    pub fn queued(&self) -> usize {
        self.shared.borrow().responses.bytes
    }

    /// Returns the total length of all responses so far, in bytes.
    pub fn sent_bytes(&self) -> usize {
        self.sent_bytes
    }

    /// Returns whether the call is still in flight.
    pub fn is_live(&self) -> bool {
        self.call.phase != CallPhase::Done
    }

    /// Returns the time at which the call fails with `DeadlineExceeded`, if it has a timeout.
    pub fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    /// Aborts the call if its deadline has passed, and returns whether it did.
    pub fn handle_timeout(&mut self, now: Instant) -> bool {
        let is_due = self.is_live() && self.deadline.is_some_and(|deadline| deadline <= now);
        if is_due {
            self.abort(&Status::new(Code::DeadlineExceeded, DEADLINE_TEXT));
        }
        is_due
    }

    /// Returns the memory that is held for the call, in bytes.
    pub fn buffered_bytes(&self) -> usize {
        let shared = self.shared.borrow();
        let assembled =
            self.partial.len() + if self.is_delayed { 0 } else { self.call.message_left as usize };
        shared.requests.bytes
            + shared.responses.bytes
            + assembled
            + self.call.charged_bytes
            + self.call.metadata.text.len()
            + shared.caller_bytes
            + shared.input_bytes
    }

    /// Sets the memory, in bytes, that the service layer holds for the call.
    pub fn charge(&mut self, bytes: usize) {
        if self.is_live() {
            self.call.charged_bytes = bytes;
        }
    }

    /// Returns the method, or `None` if the call has ended.
    pub fn method(&self) -> Option<MethodId> {
        self.is_live().then_some(self.call.method)
    }

    /// Returns the request headers, or `None` if the call has ended.
    pub fn metadata(&self) -> Option<&Metadata> {
        self.is_live().then_some(&self.call.metadata)
    }

    /// Returns the timings for the service layer to update, or `None` if the call has ended.
    pub fn timings(&mut self) -> Option<&mut CallTimings> {
        self.is_live().then_some(&mut self.call.timings)
    }

    /// Returns the client, user and key for the service layer to update, or `None` if the call has ended.
    pub fn origin(&mut self) -> Option<&mut CallOrigin> {
        self.is_live().then_some(&mut self.call.origin)
    }

    /// Counts a call that is still in flight as cancelled.
    pub fn on_closed(&mut self) {
        self.finish(&Status::new(Code::Canceled, "context canceled"));
    }
}

impl Drop for LocalServer {
    fn drop(&mut self) {
        self.finish(&Status::new(Code::Unavailable, "etcdserver: server stopped"));
    }
}
