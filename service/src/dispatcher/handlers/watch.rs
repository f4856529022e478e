//! Handler of the `Watch` stream, which connects gRPC calls to the engine's [`Watchers`].
//!
//! Output is driven by flow control. A stream with pending responses asks to be notified when it is writable,
//! and then sends as much as its windows allow. Unsent events are not buffered as bytes. They remain a queued
//! notification in the engine, or a batch that is read from the history (the store's sequence of records) on
//! demand.
//!
//! A small response is encoded in one step. A large one is measured first, because gRPC sends the length
//! before the message, and is then encoded incrementally like any streamed response.
//!
//! Applied changes are *published* when they become visible to readers, as a new version of the store.

use std::collections::BTreeMap;
use std::time::Instant;

use engine::auth::permission::Access;
use engine::error::ApiError;
use engine::mvcc::CacheMiss;
use engine::mvcc::scan::Budget;
use engine::replica::view::ReadStore;
use engine::replica::{CallId, Fatal};
use engine::request::KeyRange;
use engine::sched::Task;
use engine::watch::{self, Batch, Events, Message, Next, Poll, StreamId, WatchCounts, Watchers};
use net::grpc::{self, Code, Status};

use crate::api::watch::{
    self as wire, EncodedEvents, EventCache, EventSizer, EventSlices, Request, SizeProgress,
};
use crate::api::{RpcError, header::HeaderIds};
use crate::dispatcher::authn::Credentials;
use crate::dispatcher::streams::StreamAction;
use crate::dispatcher::transport::Transport;
use crate::dispatcher::turns::{SendState, Turn};
use crate::dispatcher::{CallKey, CallState, Dispatcher};

/// The state that all `Watch` calls share. The state of each call is in the call table.
#[derive(Debug)]
pub struct WatchCalls {
    pub watchers: Watchers,
    /// Maps the engine's stream IDs to their gRPC calls.
    call_keys: BTreeMap<StreamId, CallKey>,
    event_cache: EventCache,
    /// The records that the stream whose turn it is may still visit.
    budget: Budget,
    /// Whether some published changes have not been matched against watchers yet.
    pub has_more: bool,
    /// Total number of events sent.
    events_sent: u64,
}

/// The state of one `Watch` call.
#[derive(Debug)]
pub struct WatchCall {
    stream: StreamId,
    credentials: Credentials,
    outgoing: Option<OutgoingBatch>,
    /// The ID of the watcher to whose key the usage report currently attributes the call's responses.
    metered_watcher: Option<i64>,
    pub(in crate::dispatcher) send: SendState,
}

/// The progress of the event batch that a stream is sending.
#[derive(Debug)]
enum OutgoingBatch {
    /// Nothing has been done yet. The batch may be small enough to encode in one step.
    New(Batch),
    /// The length of the next message is being computed. `fragmented` is set if the batch is split into
    /// several messages.
    Measuring { batch: Batch, sizer: EventSizer, fragmented: bool },
    /// The events of one message are being sent. `more` is set if another fragment follows.
    SendPosition { batch: Batch, left: Events, count: u64, skip: usize, more: bool },
}

/// The reason why a stream stopped producing output.
enum StopReason {
    /// The bytes allowed for this call have been used up.
    Full,
    /// The stream has nothing to send.
    Idle,
    /// The turn's budget has been used up.
    BudgetExhausted,
    /// Data must be loaded first.
    CacheMiss(CacheMiss),
    /// The events are no longer available, or their message cannot be completed. The call must end.
    Lost,
}

impl From<CacheMiss> for StopReason {
    fn from(miss: CacheMiss) -> StopReason {
        StopReason::CacheMiss(miss)
    }
}

impl WatchCall {
    /// Returns whether the stream has taken a batch of events that it has not sent completely.
    pub(in crate::dispatcher) fn is_sending(&self) -> bool {
        self.outgoing.is_some()
    }
}

impl WatchCalls {
    pub fn new(config: watch::Config) -> WatchCalls {
        WatchCalls {
            watchers: Watchers::new(config),
            call_keys: BTreeMap::new(),
            event_cache: EventCache::default(),
            budget: Budget(0),
            has_more: false,
            events_sent: 0,
        }
    }

    /// Moves the watchers to a store that has replaced the previous one; see [`Watchers::rebase`].
    pub(in crate::dispatcher) fn rebase(&mut self, store: &impl ReadStore) -> Result<(), CacheMiss> {
        self.event_cache = EventCache::default();
        self.watchers.rebase(&store.view())
    }

    /// Removes the watchers of a call that has left the call table.
    pub(in crate::dispatcher) fn close(&mut self, call: &WatchCall) {
        self.call_keys.remove(&call.stream);
        self.watchers.close(call.stream);
    }

    /// Returns the bytes used by a call's credentials, watchers and queued responses.
    pub(in crate::dispatcher) fn retained_bytes(&self, call: &WatchCall) -> usize {
        call.credentials.memory_bytes() + self.watchers.memory_bytes(call.stream)
    }
}

impl Dispatcher {
    /// Registers a newly admitted `Watch` call.
    pub(in crate::dispatcher) fn open_watch(
        &mut self,
        now: Instant,
        call_key: CallKey,
        credentials: Credentials,
    ) {
        let (conn, call) = call_key.map_key();
        // The second argument only spreads the progress notifications of different streams over time.
        let stream = self.watches.watchers.open(now, conn.wrapping_mul(31).wrapping_add(call));
        let call = WatchCall {
            stream,
            credentials,
            outgoing: None,
            metered_watcher: None,
            send: SendState::default(),
        };
        self.calls.insert(call_key, CallState::Watch(Box::new(call)));
        self.watches.call_keys.insert(stream, call_key);
    }

    /// Handles a request of a `Watch` stream: creates or cancels a watcher, or requests a progress
    /// notification.
    pub(in crate::dispatcher) fn handle_watch_request(
        &mut self,
        now: Instant,
        call_key: CallKey,
        message: &[u8],
        store: &mut impl ReadStore,
    ) -> StreamAction {
        let request = wire::decode(message);
        let allowed = match &request {
            // The store may be replaying its log, and so be older than what clients have seen. A watcher
            // created from it could use a revoked permission or miss events. A new stream waits instead.
            Ok(Request::Create(_)) if self.is_suspended => {
                return StreamAction::End(RpcError::from(ApiError::Reopening).into());
            }
            Ok(Request::Create(create)) => self.authorize_watch(now, call_key, create.keys, store),
            _ => Ok(()),
        };
        let Some(CallState::Watch(call)) = self.calls.get_mut(call_key) else { return StreamAction::Nothing };
        // The gRPC layer has just replaced the call's key with that of this request.
        call.metered_watcher = None;
        let (stream, watchers, view) = (call.stream, &mut self.watches.watchers, store.view());
        match request {
            Ok(Request::Create(create)) => match allowed {
                Ok(()) => watchers.create(stream, &create, &view),
                Err(error) => watchers.reject(stream, error, view.revision),
            },
            Ok(Request::Cancel(id)) => watchers.cancel(stream, id, view.revision),
            Ok(Request::Progress) => watchers.request_progress(stream, view.revision),
            Ok(Request::Unknown) => {}
            Err(malformed) => {
                return StreamAction::End(RpcError::malformed_stream_message(&malformed).into());
            }
        }
        if self.watches.watchers.is_flooded(stream) {
            return StreamAction::End(Status::new(Code::ResourceExhausted, FLOODED_MESSAGE));
        }
        StreamAction::Writable
    }

    /// Checks that the user of the stream may read `keys`. The check runs only when a watcher is created, so
    /// later changes of permissions do not cancel it.
    fn authorize_watch(
        &mut self,
        now: Instant,
        call_key: CallKey,
        keys: KeyRange<'_>,
        store: &mut impl ReadStore,
    ) -> Result<(), ApiError> {
        if !store.auth().enabled {
            return Ok(());
        }
        let Some(CallState::Watch(call)) = self.calls.get(call_key) else { return Ok(()) };
        let caller = self.authenticate_stream(now, &call.credentials.clone(), store)?;
        // As in etcd, an empty key stands for the smallest possible key.
        let key = if keys.key.is_empty() { &[0][..] } else { keys.key };
        store.auth().check(caller.principal(), Access::Read, KeyRange { key, ..keys })
    }

    /// Matches newly published changes against the watchers, and schedules output for the streams that have
    /// responses to send. Call it in every event-loop iteration, after advancing the replica.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal`] if a record that must be matched is corrupt.
    pub(in crate::dispatcher) fn run_watches(
        &mut self,
        now: Instant,
        store: &mut impl ReadStore,
    ) -> Result<(), Fatal> {
        if self.is_suspended {
            return Ok(());
        }
        let granted = store.scheduler().grant(Task::WatchMatch);
        let mut left = granted;
        let matched = self.watches.watchers.on_published(now, &store.view(), &mut left);
        store.scheduler().charge(Task::WatchMatch, granted.0 - left.0);
        self.watches.has_more = match matched {
            Ok(more) => more,
            Err(miss) => {
                store.fetch(&miss, CallId::DETACHED)?;
                false
            }
        };
        self.watches.watchers.handle_timeout(now);
        self.check_leader(now, store);
        // Another thread may have exceeded the limit while this one has the largest connection.
        self.enforce_memory_limit();
        while let Some(stream) = self.watches.watchers.poll_ready() {
            let call_key = self.watches.call_keys[&stream];
            if let Some(connection) = self.conns.get_mut(call_key.conn.0) {
                connection.server.want_writable(call_key.call);
                // A stream that cannot send is never filled, but its queue grows. If the socket is full, the
                // connection is not flushed either, so nothing else would update the total.
                if let Some(CallState::Watch(call)) = self.calls.get(call_key) {
                    connection.server.charge(call_key.call, self.watches.retained_bytes(call));
                    self.memory.update(connection);
                }
            }
            self.mark_dirty(call_key.conn);
        }
        Ok(())
    }

    /// Returns the engine's counts of streams and watchers, and the total number of events sent.
    pub fn watch_counts(&self) -> (WatchCounts, u64) {
        (self.watches.watchers.counts(), self.watches.events_sent)
    }

    /// Sends one turn of a watch stream's pending responses. The caller has taken `call` from
    /// the call table, and this function puts it back.
    pub(in crate::dispatcher) fn fill_watch(
        &mut self,
        call_key: CallKey,
        mut call: Box<WatchCall>,
        turn: &mut Turn,
        server: &mut Transport,
        store: &mut impl ReadStore,
    ) -> Result<(), Fatal> {
        if self.is_suspended {
            self.calls.insert(call_key, CallState::Watch(call));
            return Ok(());
        }
        self.watches.budget = turn.budget;
        let mut writer = WatchWriter {
            header_ids: Dispatcher::header_ids(store),
            fragment_len_max: self.config.grpc.message_len_max as u64,
            scratch: &mut self.scratch,
            call: call_key.call,
            capacity: turn.capacity,
            server,
        };
        let stop = writer.fill(&mut call, &mut self.watches, store);
        server.charge(call_key.call, self.watches.retained_bytes(&call));
        self.calls.insert(call_key, CallState::Watch(call));
        turn.budget = self.watches.budget;
        match stop {
            StopReason::Full | StopReason::BudgetExhausted => server.want_writable(call_key.call),
            StopReason::Idle => turn.is_drained = true,
            StopReason::CacheMiss(miss) => self.wait_for_load(call_key, &miss, turn, store)?,
            StopReason::Lost => {
                // The client will reconnect and then learn that its revision has been compacted.
                self.release_call(call_key);
                server.finish(call_key.call, &Status::new(Code::Unavailable, EVENTS_LOST_MESSAGE));
            }
        }
        Ok(())
    }
}

/// Writes the responses of one writable watch stream.
struct WatchWriter<'a> {
    header_ids: HeaderIds,
    /// Size in bytes at which a response is split, if the watcher allows fragments.
    fragment_len_max: u64,
    scratch: &'a mut Vec<u8>,
    call: grpc::CallId,
    /// Bytes that may still be written.
    capacity: usize,
    server: &'a mut Transport,
}

impl WatchWriter<'_> {
    /// Writes responses until the stream cannot continue, and returns the reason.
    fn fill(&mut self, call: &mut WatchCall, watches: &mut WatchCalls, store: &impl ReadStore) -> StopReason {
        loop {
            if self.capacity == 0 {
                return StopReason::Full;
            }
            let step = match call.outgoing.take() {
                None => self.poll(call, watches, store),
                Some(outgoing) => {
                    // An unfinished step stores its state back in the call, where the next attempt finds it.
                    self.step(outgoing, &mut call.outgoing, watches, store)
                }
            };
            if let Err(stop) = step {
                return stop;
            }
        }
    }

    /// Takes the stream's next response from the engine. A response without events is sent immediately, and a
    /// batch of events becomes the call's outgoing batch.
    fn poll(
        &mut self,
        call: &mut WatchCall,
        watches: &mut WatchCalls,
        store: &impl ReadStore,
    ) -> Result<(), StopReason> {
        match watches.watchers.poll(call.stream, &store.view(), &mut watches.budget)? {
            Poll::Message(Message::Events(batch)) => {
                if call.metered_watcher.replace(batch.id) != Some(batch.id)
                    && let Some(origin) = self.server.origin(self.call)
                {
                    origin.key.set(watches.watchers.first_key(call.stream, batch.id).unwrap_or_default());
                }
                call.outgoing = Some(OutgoingBatch::New(batch));
            }
            Poll::Message(control) => {
                self.scratch.clear();
                wire::encode_control_response(self.header_ids, &control, self.scratch);
                self.send_scratch();
            }
            Poll::More => return Err(StopReason::BudgetExhausted),
            Poll::Idle => return Err(StopReason::Idle),
        }
        Ok(())
    }

    fn send_scratch(&mut self) {
        let scratch = &self.scratch;
        self.server.send_message(self.call, |out| out.extend_from_slice(scratch));
        self.capacity = self.capacity.saturating_sub(self.scratch.len());
    }

    /// Advances the outgoing batch by one stage, and stores its next state in `slot`.
    fn step(
        &mut self,
        outgoing: OutgoingBatch,
        slot: &mut Option<OutgoingBatch>,
        watches: &mut WatchCalls,
        store: &impl ReadStore,
    ) -> Result<(), StopReason> {
        match outgoing {
            OutgoingBatch::New(batch) => self.encode(batch, slot, watches, store),
            OutgoingBatch::Measuring { batch, sizer, fragmented } => {
                self.measure(batch, sizer, fragmented, slot, watches, store)
            }
            OutgoingBatch::SendPosition { batch, left, count, skip, more } => {
                let mut position = SendPosition { left, count, skip };
                let sent = self.send(&mut position, watches, store);
                let SendPosition { left, count, skip } = position;
                *slot = match (&sent, count) {
                    (Ok(()), 0) if more => {
                        let sizer = EventSizer::new(left);
                        Some(OutgoingBatch::Measuring { batch, sizer, fragmented: true })
                    }
                    (Ok(()), 0) => None,
                    _ => Some(OutgoingBatch::SendPosition { batch, left, count, skip, more }),
                };
                sent
            }
        }
    }

    /// Sends a batch as one message if it is small and in memory. Otherwise switches to measuring it.
    fn encode(
        &mut self,
        batch: Batch,
        slot: &mut Option<OutgoingBatch>,
        watches: &mut WatchCalls,
        store: &impl ReadStore,
    ) -> Result<(), StopReason> {
        match watches.event_cache.encode(&batch.events, &store.view()) {
            Ok(EncodedEvents::Complete(bytes, count)) => {
                self.scratch.clear();
                wire::encode_events_head(self.header_ids, &batch, false, self.scratch);
                let (head, len) = (&self.scratch, self.scratch.len() + bytes.len());
                self.server.send_message(self.call, |out| {
                    out.extend_from_slice(head);
                    out.extend_from_slice(bytes);
                });
                self.capacity = self.capacity.saturating_sub(len);
                watches.events_sent += count;
                Ok(())
            }
            Ok(EncodedEvents::TooLarge) => {
                let sizer = EventSizer::new(batch.events.clone());
                *slot = Some(OutgoingBatch::Measuring { batch, sizer, fragmented: false });
                Ok(())
            }
            Ok(EncodedEvents::Lost) => Err(StopReason::Lost),
            Err(miss) => {
                // The batch's records, and those between them, may not all fit in the cache at once. Process
                // them one at a time.
                let sizer = EventSizer::new(batch.events.clone());
                *slot = Some(OutgoingBatch::Measuring { batch, sizer, fragmented: false });
                Err(StopReason::CacheMiss(miss))
            }
        }
    }

    /// Measures the events of the next message, and starts the message once its length is known.
    fn measure(
        &mut self,
        batch: Batch,
        mut sizer: EventSizer,
        fragmented: bool,
        slot: &mut Option<OutgoingBatch>,
        watches: &mut WatchCalls,
        store: &impl ReadStore,
    ) -> Result<(), StopReason> {
        let head_len = wire::fragment_head_len(self.header_ids, &batch);
        let limit = fragmented.then(|| self.fragment_len_max.saturating_sub(head_len));
        let from = sizer.start().clone();
        let more = match sizer.advance(limit, &store.view(), &mut watches.budget) {
            Ok(SizeProgress::Complete) => false,
            Ok(SizeProgress::Fragment) => true,
            Ok(SizeProgress::Lost) => return Err(StopReason::Lost),
            unfinished => {
                *slot = Some(OutgoingBatch::Measuring { batch, sizer, fragmented });
                return Err(unfinished.err().map_or(StopReason::BudgetExhausted, StopReason::CacheMiss));
            }
        };
        // `head_len` includes two bytes for the `fragment` flag, which an unfragmented response does not
        // have.
        let is_too_long = sizer.len + head_len - 2 >= self.fragment_len_max;
        if batch.fragment && !fragmented && sizer.count > 1 && is_too_long {
            *slot = Some(OutgoingBatch::Measuring { batch, sizer: EventSizer::new(from), fragmented: true });
            return Ok(());
        }
        self.scratch.clear();
        wire::encode_events_head(self.header_ids, &batch, more, self.scratch);
        let scratch = &self.scratch;
        if !self.server.begin_message(self.call, scratch.len() as u64 + sizer.len) {
            return Err(StopReason::Lost);
        }
        self.server.push_chunk(self.call, |out| out.extend_from_slice(scratch));
        *slot = Some(OutgoingBatch::SendPosition { batch, left: from, count: sizer.count, skip: 0, more });
        Ok(())
    }

    /// Sends the events of a started message. It can stop and resume at any byte.
    fn send(
        &mut self,
        position: &mut SendPosition,
        watches: &mut WatchCalls,
        store: &impl ReadStore,
    ) -> Result<(), StopReason> {
        let view = store.view();
        while position.count > 0 {
            if self.capacity == 0 {
                return Err(StopReason::Full);
            }
            let mut next = position.left.clone();
            let event = match next.next(&view, &mut watches.budget)? {
                Next::Event(event) => event,
                Next::More => {
                    position.left = next;
                    return Err(StopReason::BudgetExhausted);
                }
                Next::End | Next::Lost => return Err(StopReason::Lost),
            };
            let (slices, skip, capacity) = (EventSlices::new(&event), position.skip, self.capacity);
            let mut written = 0;
            self.server.push_chunk(self.call, |out| written = slices.write(skip, capacity, out));
            if written == 0 {
                // The call has ended, or this is not the event that was measured. Continuing would loop
                // forever.
                return Err(StopReason::Lost);
            }
            (self.capacity, position.skip) = (self.capacity - written, position.skip + written);
            if position.skip as u64 == wire::event_len(&event) {
                (position.left, position.skip, position.count) = (next, 0, position.count - 1);
                watches.events_sent += 1;
            }
        }
        Ok(())
    }
}

/// The position within a message whose events are being sent.
struct SendPosition {
    left: Events,
    count: u64,
    /// Bytes of the next event that have already been sent.
    skip: usize,
}

const FLOODED_MESSAGE: &str = "etcdserver: too many watch requests were sent without reading their responses";
const EVENTS_LOST_MESSAGE: &str = "etcdserver: the watch is too far behind";
