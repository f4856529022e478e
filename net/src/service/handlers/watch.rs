//! Handler of the `Watch` stream, which connects gRPC calls to the engine's [`Watchers`].
//!
//! Output is driven by flow control. A stream with pending responses asks to be notified when it is writable,
//! and then sends as much as its windows allow. Unsent events are not buffered as bytes. They remain a queued
//! notification in the engine, or a batch that is read from the history (the store's sequence of records) on
//! demand.
//!
//! A small response is encoded in one step. A large one is measured first, because gRPC sends the length
//! before the message, and is then encoded incrementally like any streamed response.

use std::collections::BTreeMap;
use std::time::Instant;

use engine::auth::permission::Access;
use engine::error::ApiError;
use engine::mvcc::Cold;
use engine::mvcc::scan::Budget;
use engine::replica::view::Backend;
use engine::replica::{CallId, Fatal};
use engine::request::KeyRange;
use engine::watch::{self, Batch, Counts, Events, Message, Next, Poll, StreamId, Watchers};

use crate::api::watch::{self as wire, Encoded, Memo, Pieces, Plan, Planned, Request};
use crate::api::{Refusal, header::Origin};
use crate::grpc::{self, Code, Status};
use crate::service::authn::Credentials;
use crate::service::scan::{Task, Work};
use crate::service::streams::Streamed;
use crate::service::{ConnId, Front, Place, Waiting};

/// Maximum number of new records matched against watchers per iteration. Records with many watchers cost
/// more, so fewer of them are matched.
const MATCH_BUDGET: Budget = Budget(4 * Budget::SLICE.0);

/// Maximum number of records that all unsynced watchers together visit per iteration.
const CATCH_UP_BUDGET: Budget = Budget(4 * Budget::SLICE.0);

/// Number of records that each stream may visit even when other streams have used up [`CATCH_UP_BUDGET`].
const CATCH_UP_LEAST: u32 = 64;

/// The state of the `Watch` calls of all connections.
#[derive(Debug)]
pub struct Watches {
    pub core: Watchers,
    calls: BTreeMap<(u64, u64), Call>,
    /// Maps the engine's stream IDs to their gRPC calls.
    places: BTreeMap<StreamId, Place>,
    memo: Memo,
    /// The unused part of this iteration's [`CATCH_UP_BUDGET`].
    budget: Budget,
    /// Whether some published changes have not been matched against watchers yet.
    pub has_more: bool,
    /// Total number of events sent.
    events: u64,
    leaderless_since: Option<Instant>,
}

/// The state of one `Watch` call.
#[derive(Debug)]
struct Call {
    stream: StreamId,
    /// Whether the client asked for the stream to fail when the member has no leader.
    requires_leader: bool,
    credentials: Credentials,
    outgoing: Option<Outgoing>,
}

/// The progress of the event batch that a stream is sending.
#[derive(Debug)]
enum Outgoing {
    /// Nothing has been done yet. The batch may be small enough to encode in one step.
    Fresh(Batch),
    /// The length of the next message is being computed. `fragmented` is set if the batch is split into
    /// several messages.
    Counting { batch: Batch, plan: Plan, in_parts: bool },
    /// The events of one message are being sent. `more` is set if another fragment follows.
    Sending { batch: Batch, left: Events, count: u64, skip: usize, more: bool },
}

/// The reason why a stream stopped producing output.
enum Stop {
    /// The bytes allowed for this call have been used up.
    Full,
    /// The stream has nothing to send.
    Idle,
    /// The iteration's budget has been used up.
    More,
    /// Data must be loaded first.
    Cold(Cold),
    /// The events are no longer available, or their message cannot be completed. The call must end.
    Lost,
}

impl From<Cold> for Stop {
    fn from(cold: Cold) -> Stop {
        Stop::Cold(cold)
    }
}

impl Watches {
    pub fn new(config: watch::Config) -> Watches {
        Watches {
            core: Watchers::new(config),
            calls: BTreeMap::new(),
            places: BTreeMap::new(),
            memo: Memo::default(),
            budget: CATCH_UP_BUDGET,
            has_more: false,
            events: 0,
            leaderless_since: None,
        }
    }

    fn close(&mut self, place: Place) {
        if let Some(call) = self.calls.remove(&place.key()) {
            self.places.remove(&call.stream);
            self.core.close(call.stream);
        }
    }

    fn places_of(&self, conn: ConnId) -> Vec<Place> {
        let number = conn.0.to_u64();
        let calls = self.calls.range((number, 0)..=(number, u64::MAX));
        calls.map(|(&(_, call), _)| Place { conn, call: grpc::CallId::from_u64(call) }).collect()
    }
}

impl Front {
    /// Registers a newly admitted `Watch` call.
    pub(in crate::service) fn open_watch(
        &mut self,
        now: Instant,
        place: Place,
        requires_leader: bool,
        credentials: Credentials,
    ) -> Streamed {
        let (conn, call) = place.key();
        // The second argument only spreads the progress notifications of different streams over time.
        let stream = self.watches.core.open(now, conn.wrapping_mul(31).wrapping_add(call));
        let call = Call { stream, requires_leader, credentials, outgoing: None };
        self.watches.calls.insert(place.key(), call);
        self.watches.places.insert(stream, place);
        Streamed::Nothing
    }

    /// Handles a request of a `Watch` stream: creates or cancels a watcher, or requests a progress
    /// notification.
    pub(in crate::service) fn take_watch_request(
        &mut self,
        now: Instant,
        place: Place,
        message: &[u8],
        backend: &mut impl Backend,
    ) -> Streamed {
        if self.relay.is_some() && backend.standing().asks_who {
            // Authentication was enabled after this stream was opened, and a frontend thread cannot authorize
            // watchers. End the stream; the client's next one is forwarded to the replica thread.
            self.watches.close(place);
            return Streamed::End(Status::new(Code::Unavailable, LOST_TEXT));
        }
        let request = wire::decode(message);
        let allowed = match &request {
            Ok(Request::Create(create)) => self.check_watch(now, place, create.keys, backend),
            _ => Ok(()),
        };
        let Some(call) = self.watches.calls.get(&place.key()) else { return Streamed::Nothing };
        let (stream, core, view) = (call.stream, &mut self.watches.core, backend.view());
        match request {
            Ok(Request::Create(create)) => match allowed {
                Ok(()) => core.create(stream, &create, &view),
                Err(error) => core.refuse(stream, error, view.revision),
            },
            Ok(Request::Cancel(id)) => core.cancel(stream, id, view.revision),
            Ok(Request::Progress) => core.request_progress(stream, view.revision),
            Ok(Request::Nothing) => {}
            Err(malformed) => {
                self.watches.close(place);
                return Streamed::End(Refusal::of_streamed(&malformed).into());
            }
        }
        if self.watches.core.is_flooded(stream) {
            self.watches.close(place);
            return Streamed::End(Status::new(Code::ResourceExhausted, FLOODED_TEXT));
        }
        Streamed::Writable
    }

    /// Checks that the user of the stream may read `keys`. The check runs only when a watcher is created, so
    /// later changes of permissions do not cancel it.
    fn check_watch(
        &mut self,
        now: Instant,
        place: Place,
        keys: KeyRange<'_>,
        backend: &mut impl Backend,
    ) -> Result<(), ApiError> {
        if !backend.auth_here().is_some_and(|auth| auth.enabled) {
            return Ok(());
        }
        let Some(call) = self.watches.calls.get(&place.key()) else { return Ok(()) };
        self.identify_now(now, &call.credentials.clone(), backend.replica())?;
        // As in etcd, an empty key stands for the smallest possible key.
        let key = if keys.key.is_empty() { &[0][..] } else { keys.key };
        backend.replica().auth().check(self.by(), Access::Read, KeyRange { key, ..keys })
    }

    /// Returns the bytes used by the key ranges of a call's watchers, or 0 if the call is not a `Watch`.
    pub(in crate::service) fn watched_bytes(&self, place: Place) -> usize {
        let call = self.watches.calls.get(&place.key());
        call.map_or(0, |call| self.watches.core.key_bytes(call.stream))
    }

    /// Removes the watchers of a call that has ended. Does nothing if the call is not a `Watch`.
    pub(in crate::service) fn close_watch(&mut self, place: Place) {
        self.watches.close(place);
    }

    /// Removes the watch streams of a closed connection.
    pub(in crate::service) fn close_watches_of(&mut self, conn: ConnId) {
        for place in self.watches.places_of(conn) {
            self.watches.close(place);
        }
    }

    /// Removes the watch streams of a connection whose calls have ended, for example at their deadline.
    pub(in crate::service) fn close_dead_watches(&mut self, conn: ConnId) {
        let places = self.watches.places_of(conn);
        let Some(connection) = self.conns.get_mut(conn.0) else { return };
        for place in places {
            if !connection.server.is_live(place.call) {
                self.watches.close(place);
            }
        }
    }

    /// Matches newly published changes against the watchers, and schedules output for the streams that have
    /// responses to send. Call it in every event-loop iteration, after advancing the replica.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal`] if a record that must be matched is corrupt.
    pub fn run_watches(&mut self, now: Instant, backend: &mut impl Backend) -> Result<(), Fatal> {
        self.watches.budget = CATCH_UP_BUDGET;
        let matched = self.watches.core.on_published(now, &backend.view(), &mut MATCH_BUDGET.clone());
        self.watches.has_more = match matched {
            Ok(more) => more,
            Err(cold) => {
                backend.fetch(&cold, CallId::NOBODY)?;
                false
            }
        };
        self.watches.core.handle_timeout(now);
        self.check_leader(now, backend);
        while let Some(stream) = self.watches.core.poll_ready() {
            let place = self.watches.places[&stream];
            if let Some(connection) = self.conns.get_mut(place.conn.0) {
                connection.server.want_writable(place.call);
            }
            self.touch(place.conn);
        }
        Ok(())
    }

    /// Ends the streams that require a leader if there has been none for `Config::no_leader_timeout`.
    fn check_leader(&mut self, now: Instant, backend: &impl Backend) {
        if backend.standing().leader.is_some() {
            self.watches.leaderless_since = None;
            return;
        }
        let since = *self.watches.leaderless_since.get_or_insert(now);
        if now.saturating_duration_since(since) > self.config.leader_grace {
            self.end_watches(ApiError::NoLeader, |call| call.requires_leader);
        }
    }

    /// Ends all `Watch` calls because the server is shutting down.
    pub(in crate::service) fn stop_watches(&mut self) {
        self.end_watches(ApiError::Stopped, |_| true);
    }

    fn end_watches(&mut self, error: ApiError, which: impl Fn(&Call) -> bool) {
        let ends = self.watches.calls.values().filter(|call| which(call)).map(|call| call.stream);
        for stream in ends.collect::<Vec<_>>() {
            let place = self.watches.places[&stream];
            self.watches.close(place);
            if let Some(connection) = self.conns.get_mut(place.conn.0) {
                connection.server.finish(place.call, &Refusal::from(error).into());
            }
            self.touch(place.conn);
        }
    }

    /// Returns the engine's counts of streams and watchers, and the total number of events sent.
    pub fn watch_counts(&self) -> (Counts, u64) {
        (self.watches.core.counts(), self.watches.events)
    }

    /// Sends about `capacity` bytes of a watch stream's pending responses. Does nothing if the call is not a
    /// `Watch`.
    pub(in crate::service) fn fill_watch(
        &mut self,
        place: Place,
        room: usize,
        server: &mut grpc::Server,
        backend: &mut impl Backend,
    ) -> Result<(), Fatal> {
        let Some(mut call) = self.watches.calls.remove(&place.key()) else { return Ok(()) };
        // Guarantee a minimum, so that unsynced watchers cannot starve other streams in every iteration.
        self.watches.budget.0 = self.watches.budget.0.max(CATCH_UP_LEAST);
        let mut filling = Filling {
            origin: Front::origin(backend),
            part_len_max: self.config.grpc.message_len_max as u64,
            scratch: &mut self.scratch,
            call: place.call,
            room,
            server,
        };
        let stop = filling.fill(&mut call, &mut self.watches, backend);
        self.watches.calls.insert(place.key(), call);
        match stop {
            Stop::Full => server.want_writable(place.call),
            Stop::Idle => {}
            Stop::More => self.tasks.push_back(Task::of_now(place, Work::Resume)),
            Stop::Cold(cold) => {
                let key = self.waiting.insert(Waiting::Stream(place));
                backend.fetch(&cold, CallId(key.to_u64()))?;
            }
            Stop::Lost => {
                // The client will reconnect and then learn that its revision has been compacted.
                self.watches.close(place);
                server.finish(place.call, &Status::new(Code::Unavailable, LOST_TEXT));
            }
        }
        Ok(())
    }
}

/// Writes the responses of one writable watch stream.
struct Filling<'a> {
    origin: Origin,
    /// Size in bytes at which a response is split, if the watcher allows fragments.
    part_len_max: u64,
    scratch: &'a mut Vec<u8>,
    call: grpc::CallId,
    /// Bytes that may still be written.
    room: usize,
    server: &'a mut grpc::Server,
}

impl Filling<'_> {
    /// Writes responses until the stream cannot continue, and returns the reason.
    fn fill(&mut self, call: &mut Call, watches: &mut Watches, backend: &impl Backend) -> Stop {
        loop {
            if self.room == 0 {
                return Stop::Full;
            }
            let step = match call.outgoing.take() {
                None => self.poll(call, watches, backend),
                Some(outgoing) => {
                    // An unfinished step stores its state back in the call, where the next attempt finds it.
                    self.step(outgoing, &mut call.outgoing, watches, backend)
                }
            };
            if let Err(stop) = step {
                return stop;
            }
        }
    }

    /// Takes the stream's next response from the engine. A response without events is sent immediately, and a
    /// batch of events becomes the call's outgoing batch.
    fn poll(&mut self, call: &mut Call, watches: &mut Watches, backend: &impl Backend) -> Result<(), Stop> {
        match watches.core.poll(call.stream, &backend.view(), &mut watches.budget)? {
            Poll::Message(Message::Events(batch)) => call.outgoing = Some(Outgoing::Fresh(batch)),
            Poll::Message(word) => {
                self.scratch.clear();
                wire::encode_word(self.origin, &word, self.scratch);
                self.send_scratch();
            }
            Poll::More => return Err(Stop::More),
            Poll::Idle => return Err(Stop::Idle),
        }
        Ok(())
    }

    fn send_scratch(&mut self) {
        let scratch = &self.scratch;
        self.server.send_message(self.call, |out| out.extend_from_slice(scratch));
        self.room = self.room.saturating_sub(self.scratch.len());
    }

    /// Advances the outgoing batch by one stage, and stores its next state in `slot`.
    fn step(
        &mut self,
        outgoing: Outgoing,
        slot: &mut Option<Outgoing>,
        watches: &mut Watches,
        backend: &impl Backend,
    ) -> Result<(), Stop> {
        match outgoing {
            Outgoing::Fresh(batch) => self.encode(batch, slot, watches, backend),
            Outgoing::Counting { batch, plan, in_parts } => {
                self.count(batch, plan, in_parts, slot, watches, backend)
            }
            Outgoing::Sending { batch, left, count, skip, more } => {
                let mut sending = Sending { left, count, skip };
                let sent = self.send(&mut sending, watches, backend);
                let Sending { left, count, skip } = sending;
                *slot = match (&sent, count) {
                    (Ok(()), 0) if more => {
                        let plan = Plan::new(left);
                        Some(Outgoing::Counting { batch, plan, in_parts: true })
                    }
                    (Ok(()), 0) => None,
                    _ => Some(Outgoing::Sending { batch, left, count, skip, more }),
                };
                sent
            }
        }
    }

    /// Sends a batch as one message if it is small and in memory. Otherwise switches to measuring it.
    fn encode(
        &mut self,
        batch: Batch,
        slot: &mut Option<Outgoing>,
        watches: &mut Watches,
        backend: &impl Backend,
    ) -> Result<(), Stop> {
        match watches.memo.encode(&batch.events, &backend.view()) {
            Ok(Encoded::Whole(bytes, count)) => {
                self.scratch.clear();
                wire::encode_events_head(self.origin, &batch, false, self.scratch);
                let (head, len) = (&self.scratch, self.scratch.len() + bytes.len());
                self.server.send_message(self.call, |out| {
                    out.extend_from_slice(head);
                    out.extend_from_slice(bytes);
                });
                self.room = self.room.saturating_sub(len);
                watches.events += count;
                Ok(())
            }
            Ok(Encoded::Long) => {
                let plan = Plan::new(batch.events.clone());
                *slot = Some(Outgoing::Counting { batch, plan, in_parts: false });
                Ok(())
            }
            Ok(Encoded::Lost) => Err(Stop::Lost),
            Err(cold) => {
                // The batch's records, and those between them, may not all fit in the cache at once. Process
                // them one at a time.
                let plan = Plan::new(batch.events.clone());
                *slot = Some(Outgoing::Counting { batch, plan, in_parts: false });
                Err(Stop::Cold(cold))
            }
        }
    }

    /// Measures the events of the next message, and starts the message once its length is known.
    fn count(
        &mut self,
        batch: Batch,
        mut plan: Plan,
        in_parts: bool,
        slot: &mut Option<Outgoing>,
        watches: &mut Watches,
        backend: &impl Backend,
    ) -> Result<(), Stop> {
        let head_len = wire::part_head_len(self.origin, &batch);
        let limit = in_parts.then(|| self.part_len_max.saturating_sub(head_len));
        let from = plan.from().clone();
        let more = match plan.advance(limit, &backend.view(), &mut watches.budget) {
            Ok(Planned::All) => false,
            Ok(Planned::Part) => true,
            Ok(Planned::Lost) => return Err(Stop::Lost),
            unfinished => {
                *slot = Some(Outgoing::Counting { batch, plan, in_parts });
                return Err(unfinished.err().map_or(Stop::More, Stop::Cold));
            }
        };
        // `head_len` includes two bytes for the `fragment` flag, which an unfragmented response does not
        // have.
        let is_too_long = plan.len + head_len - 2 >= self.part_len_max;
        if batch.fragment && !in_parts && plan.count > 1 && is_too_long {
            *slot = Some(Outgoing::Counting { batch, plan: Plan::new(from), in_parts: true });
            return Ok(());
        }
        self.scratch.clear();
        wire::encode_events_head(self.origin, &batch, more, self.scratch);
        let scratch = &self.scratch;
        if !self.server.begin_message(self.call, scratch.len() as u64 + plan.len) {
            return Err(Stop::Lost);
        }
        self.server.push_chunk(self.call, |out| out.extend_from_slice(scratch));
        *slot = Some(Outgoing::Sending { batch, left: from, count: plan.count, skip: 0, more });
        Ok(())
    }

    /// Sends the events of a started message. It can stop and resume at any byte.
    fn send(
        &mut self,
        sending: &mut Sending,
        watches: &mut Watches,
        backend: &impl Backend,
    ) -> Result<(), Stop> {
        let view = backend.view();
        while sending.count > 0 {
            if self.room == 0 {
                return Err(Stop::Full);
            }
            let mut next = sending.left.clone();
            let event = match next.next(&view, &mut watches.budget)? {
                Next::Event(event) => event,
                Next::More => {
                    sending.left = next;
                    return Err(Stop::More);
                }
                Next::End | Next::Lost => return Err(Stop::Lost),
            };
            let (pieces, skip, room) = (Pieces::of(&event), sending.skip, self.room);
            let mut put = 0;
            self.server.push_chunk(self.call, |out| put = pieces.put(skip, room, out));
            if put == 0 {
                // The call has ended, or this is not the event that was measured. Continuing would loop
                // forever.
                return Err(Stop::Lost);
            }
            (self.room, sending.skip) = (self.room - put, sending.skip + put);
            if sending.skip as u64 == wire::event_len(&event) {
                (sending.left, sending.skip, sending.count) = (next, 0, sending.count - 1);
                watches.events += 1;
            }
        }
        Ok(())
    }
}

/// The position within a message whose events are being sent.
struct Sending {
    left: Events,
    count: u64,
    /// Bytes of the next event that have already been sent.
    skip: usize,
}

const FLOODED_TEXT: &str = "etcdserver: too many watch requests were sent without reading their responses";
const LOST_TEXT: &str = "etcdserver: the watch is too far behind";
