//! The service layer: connects the client connections of one thread to the replica.
//!
//! Each thread that serves clients has one [`Dispatcher`]. A connection's [`grpc::Server`] turns socket bytes
//! into requests, and [`api`](crate::api) decodes and validates them. The dispatcher then responds
//! immediately (to reads of data that is in memory), or submits the request to the [`Replica`] and responds
//! when the matching [`Event`] arrives. Responses accumulate in each connection's output buffer, so that the
//! event loop can send one batch per connection and iteration.
//!
//! The dispatcher does no I/O and reads no clock. The current time is an argument, so tests can drive it
//! deterministically.
//!
//! # Driving the dispatcher
//!
//! The event loop calls [`Dispatcher::accept`] for each new connection and [`Dispatcher::handle_input`] with
//! the bytes that it receives. In every iteration it also:
//!
//! 1. passes [`Dispatcher::oldest_pin`] to the replica before advancing it, if the replica needs that value;
//! 2. calls [`Dispatcher::on_event`] for each replica event, [`Dispatcher::run_scans`] and
//!    [`Dispatcher::run_watches`];
//! 3. sends the [`Dispatcher::output`] of each connection that [`Dispatcher::poll_dirty`] returns.
//!
//! # Terms
//!
//! - The *replica thread* owns the [`Replica`]. A *frontend thread* has only a read view of the store. It
//!   serves reads and watches itself, and forwards all other calls to the replica thread over an *internal
//!   connection*.
//! - A revision is *published* once it has been applied and made visible to readers.
//! - A *scan* is a read that may visit many keys. It runs in bounded *slices*, so that it cannot block the
//!   event loop.
//! - A *streamed response* is encoded incrementally, as the client's flow-control window allows.
//! - A *cache miss* occurs when an index page or a record is not in memory. The call waits while the data is
//!   loaded.
//! - *Reclaim* is the background task that frees the space of compacted revisions. A *pin* keeps it from
//!   freeing a revision that a read still needs.
//!
//! # Modules
//!
//! | module | responsibility |
//! |---|---|
//! | `dispatch` | admission checks and routing of requests |
//! | `calls`, `streams` | the state of calls that wait, and of calls with a request stream |
//! | `authn`, `authz` | authentication and authorization |
//! | [`handlers`] | the RPCs of each etcd service |
//! | `scan`, `response` | scans, and sending responses |
//! | `pins`, `throttle`, `memory` | revision pins, the snapshot rate limit, and the memory limit |
//! | `forward` | forwarding from a frontend thread to the replica thread |
//! | [`stats`] | counters for metrics |

mod authn;
mod authz;
mod calls;
mod dispatch;
mod forward;
pub mod handlers;
mod memory;
mod pins;
mod response;
mod scan;
pub mod stats;
mod streams;
mod throttle;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use engine::error::ApiError;
use engine::replica::view::Backend;
use engine::replica::write_timings::Passage;
use engine::replica::{CallId, Event, Fatal, ReadStart, Replica};
use engine::request::{Compact, Write};
use engine::types::Revision;
use slotmap::SlotMap;

use crate::api::header::Origin;
use crate::api::route::{self, Kind};
use crate::api::{Refusal, maintenance};
use crate::concurrency::cancel::Presence;
use crate::grpc;
use crate::h2::{self, ConnectionError};
use crate::jwt::{self, Jwt};
use crate::slot_key::Key;
use authn::{Credentials, Known};
use calls::{Place, Waiting, drop_of};
pub use forward::Line;
use forward::Relay;
pub use handlers::auth::{PasswordDone, PasswordWork};
pub use handlers::concurrency::Recipe;
use handlers::keep_alive::KeepAlive;
use handlers::maintenance::Finishing;
use handlers::watch::Watches;
use memory::Ledger;
use pins::Pins;
use response::Sending;
use scan::Task;
use stats::{Operations, Versions};
use streams::{Stranger, Streamed};

/// Identifies a connection of one [`Dispatcher`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ConnId(Key);

/// A reading of the wall clock, paired with the monotonic time at which it was taken.
///
/// The dispatcher needs Unix time to derive the IDs of new members and to sign and check JWTs.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    /// Monotonic time of the reading.
    pub at: Instant,
    /// Seconds since the Unix epoch at that time.
    pub unix_seconds: u64,
}

impl Clock {
    /// Returns the Unix time at `now`, assuming that the system clock has not been set since the reading.
    fn unix_seconds(&self, now: Instant) -> u64 {
        self.unix_seconds + now.saturating_duration_since(self.at).as_secs()
    }
}

/// The kinds of request that an HTTP/2 connection may carry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wanted {
    /// Only gRPC. On such a listener, plain HTTP requests must use HTTP/1.
    Calls,
    /// Both gRPC and plain HTTP requests. Used on TLS client listeners.
    Both,
    /// Only plain HTTP requests. Used on TLS listeners that do not serve gRPC.
    Pages,
    /// gRPC calls from within this process, such as those that a frontend thread forwards. The sender has
    /// already admitted and counted the client's call, so the receiver does neither.
    Own,
}

/// Settings of a [`Dispatcher`].
#[derive(Clone, Debug)]
pub struct Config {
    /// gRPC and HTTP/2 settings for every connection.
    pub grpc: grpc::Config,
    /// Maximum number of operations in a transaction (`--max-txn-ops`).
    pub ops_max: usize,
    /// Target size in bytes of each message of a `RangeStream` response (`--max-request-bytes`).
    pub chunk_len: u64,
    /// The etcd version reported to clients, such as `3.6.16`.
    pub version: String,
    /// The storage version reported to clients, such as `3.6.0`.
    pub storage_version: String,
    /// The storage quota in bytes, or 0 if there is none.
    pub quota: i64,
    /// The latest reading of the wall clock.
    pub clock: Clock,
    /// Settings of the watch engine.
    pub watch: engine::watch::Config,
    /// How long the member may be without a leader before it closes the watch streams that require one.
    pub leader_grace: Duration,
    /// Whether the common name of a client certificate identifies the user (`--client-cert-auth`).
    pub knows_by_certificate: bool,
    /// Signs and verifies JWTs. If `None`, simple tokens are used, which every member keeps in memory.
    pub jwt: Option<Arc<Jwt>>,
}

/// The state of one HTTP/2 connection.
#[derive(Debug)]
struct Connection {
    server: grpc::Server,
    /// Whether the connection was accepted as [`ConnKind::Internal`].
    is_own: bool,
    /// Common name of the client certificate, if client certificate authentication is enabled.
    common_name: Option<String>,
    /// Whether the connection is in `Dispatcher::dirty`.
    dirty: bool,
    /// Bytes that the [`MemoryAccount`] currently attributes to this connection.
    noted_bytes: usize,
}

/// Serves the gRPC calls of all client connections of one thread.
///
/// See the [module documentation](self) for how an event loop drives it.
#[derive(Debug)]
pub struct Front {
    config: Config,
    /// Open connections. They are boxed because each one is moved out of the table while it is being worked
    /// on.
    conns: SlotMap<Key, Box<Connection>>,
    /// Calls that wait for the replica or for a password job.
    waiting: SlotMap<Key, Waiting>,
    /// Scans that are ready for their next slice, in round-robin order.
    tasks: VecDeque<Task>,
    /// Messages of requests that are waiting. Each counts against the memory limit of its connection and is
    /// removed when its call ends.
    held: BTreeMap<(u64, u64), Bytes>,
    /// Streamed responses that are being sent.
    answers: BTreeMap<(u64, u64), Sending>,
    /// Revisions that scans and streamed responses still need.
    pins: Pins,
    /// Time of the last check for stalled responses.
    looked_at: Option<Instant>,
    /// Calls that complete when reclaim has finished.
    finishing: Vec<Finishing>,
    /// Rate limit shared by all snapshots of this thread.
    throttle: throttle::Throttle,
    /// Snapshot tasks that wait for the rate limit. The task that was added last received the least of the
    /// previous budget, so it is at the front.
    throttled: VecDeque<Task>,
    /// Open `LeaseKeepAlive` streams.
    keep_alives: BTreeMap<(u64, u64), KeepAlive>,
    /// Open `Health/Watch` calls.
    health_watches: BTreeSet<(u64, u64)>,
    watches: Watches,
    /// Connections that may have output to send.
    dirty: Vec<ConnId>,
    /// Results of completed internal operations, with their IDs.
    outside: VecDeque<(u64, Result<(), ApiError>)>,
    /// Reusable buffer for encoding responses.
    scratch: Vec<u8>,
    /// Request streams whose token cannot be resolved yet.
    strangers: BTreeMap<(u64, u64), Stranger>,
    ledger: Ledger,
    /// Forwards calls to the replica thread. `None` on the replica thread itself.
    relay: Option<Relay>,
    /// User name of the call that is being served, and the auth revision at which it was authenticated. Every
    /// code path must set this, through a function in `authn`, before it authorizes or proposes anything.
    caller: Option<(String, u64)>,
    /// Verifies tokens if JWTs are enabled.
    signed: Option<jwt::Checker>,
    /// Password jobs that the event loop has not taken yet.
    passwords: VecDeque<PasswordWork>,
    /// Number of password jobs that are queued or running.
    passwords_waiting: usize,
    /// Lock and Election calls that the event loop has not taken yet.
    recipes: VecDeque<Recipe>,
    /// One guard for each Lock or Election call in progress. Removing the guard cancels the call.
    present: BTreeMap<(u64, u64), Presence>,
    tally: Rc<grpc::Tally>,
    operations: Operations,
    versions: Versions,
}

impl Front {
    /// Creates a dispatcher with no connections.
    pub fn new(config: Config) -> Front {
        Front {
            watches: Watches::new(config.watch),
            conns: SlotMap::with_key(),
            waiting: SlotMap::with_key(),
            tasks: VecDeque::new(),
            held: BTreeMap::new(),
            answers: BTreeMap::new(),
            throttle: throttle::Throttle::default(),
            throttled: VecDeque::new(),
            keep_alives: BTreeMap::new(),
            health_watches: BTreeSet::new(),
            pins: Pins::default(),
            looked_at: None,
            finishing: Vec::new(),
            dirty: Vec::new(),
            outside: VecDeque::new(),
            scratch: Vec::new(),
            strangers: BTreeMap::new(),
            ledger: Ledger::default(),
            relay: None,
            caller: None,
            signed: config.jwt.clone().map(jwt::Checker::new),
            config,
            passwords: VecDeque::new(),
            passwords_waiting: 0,
            recipes: VecDeque::new(),
            present: BTreeMap::new(),
            tally: Rc::default(),
            operations: Operations::default(),
            versions: Versions::default(),
        }
    }

    /// Registers a newly accepted connection that has been identified as HTTP/2.
    pub fn accept(&mut self, now: Instant, wanted: Wanted) -> ConnId {
        let mut config = self.config.grpc;
        let is_own = wanted == Wanted::Own;
        config.http.is_web = matches!(wanted, Wanted::Both | Wanted::Pages);
        if wanted == Wanted::Pages {
            config.route = |_, _| grpc::Lookup::UnknownService;
        }
        if is_own {
            config.http = h2::Config { is_own, max_concurrent_streams: None, ..config.http };
        }
        let tally = if is_own { Rc::default() } else { Rc::clone(&self.tally) };
        let server = grpc::Server::counting(config, now, tally);
        let connection = Connection { server, is_own, common_name: None, dirty: false, noted_bytes: 0 };
        ConnId(self.conns.insert(Box::new(connection)))
    }

    /// Consumes bytes from the front of `input` and serves the requests that they contain.
    ///
    /// Some bytes may remain in `input`; [`grpc::Server`] describes when. The caller must pass them again.
    ///
    /// # Errors
    ///
    /// The outer [`Fatal`] error means that stored data is corrupt and the process must stop. The inner
    /// [`ConnectionError`] means that the connection has failed. The caller should send its remaining output
    /// and then close it.
    pub fn handle_input(
        &mut self,
        now: Instant,
        conn: ConnId,
        input: &mut &[u8],
        backend: &mut impl Backend,
    ) -> Result<Result<(), ConnectionError>, Fatal> {
        self.tally.advance(now);
        let Some(mut connection) = self.take(conn) else { return Ok(Ok(())) };
        let outcome = self.poll_events(now, conn, &mut connection, input, backend);
        self.put_back(conn, connection);
        outcome
    }

    /// Handles every gRPC event in `input`. Each new call is admitted, and then either forwarded to the
    /// replica thread or authenticated and dispatched here.
    fn poll_events(
        &mut self,
        now: Instant,
        conn: ConnId,
        connection: &mut Connection,
        input: &mut &[u8],
        backend: &mut impl Backend,
    ) -> Result<Result<(), ConnectionError>, Fatal> {
        loop {
            let event = match connection.server.poll_event(now, input) {
                Ok(Some(event)) => event,
                Ok(None) => return Ok(Ok(())),
                Err(error) => return Ok(Err(error)),
            };
            match event {
                grpc::Event::Request { call, method, metadata, message } => {
                    let place = Place { conn, call };
                    let credentials =
                        Credentials::of(connection.is_own, connection.common_name.as_ref(), metadata);
                    let admitted = match connection.is_own {
                        true => Ok(()),
                        false => self.admit(method, metadata, message, backend),
                    };
                    if admitted.is_ok()
                        && let Some(relay) = &mut self.relay
                        && (backend.standing().asks_who || relay.takes(method, message, self.config.ops_max))
                    {
                        match relay.begin(place, method, metadata.has_leader(), &credentials) {
                            true => {
                                // The replica thread may hold the message for as long as the call waits, so
                                // charge at least its length to the client's connection.
                                let queued = relay.send(place, message, true).unwrap_or(0).max(message.len());
                                connection.server.charge(call, queued);
                            }
                            false => drop(connection.server.finish(call, &forward::lost_status())),
                        }
                        continue;
                    }
                    let method = route::method_of(method);
                    let known = admitted.and_then(|()| self.identify(now, method, &credentials, backend));
                    let served = match known {
                        Ok(Known::Yes) => self.serve(now, place, method, message, backend)?,
                        Ok(Known::Later) => {
                            self.wait_for_token(now, place, method, message, backend.replica())
                        }
                        Err(error) => dispatch::Served::Refused(error.into()),
                    };
                    self.settle(place, served, &mut connection.server, backend)?;
                }
                grpc::Event::Call { call, method, metadata } => {
                    let place = Place { conn, call };
                    let credentials =
                        Credentials::of(connection.is_own, connection.common_name.as_ref(), metadata);
                    let admitted = match connection.is_own {
                        true => Ok(()),
                        false => self.admit(method, metadata, &[], backend),
                    };
                    if admitted.is_ok()
                        && let Some(relay) = &mut self.relay
                        && (backend.standing().asks_who || relay.takes_stream(method))
                    {
                        if !relay.begin(place, method, metadata.has_leader(), &credentials) {
                            connection.server.finish(call, &forward::lost_status());
                        }
                        continue;
                    }
                    let opened = match admitted {
                        Ok(()) => self.open_call(
                            now,
                            place,
                            route::method_of(method),
                            metadata.has_leader(),
                            credentials,
                            backend,
                        ),
                        Err(error) => Streamed::End(Refusal::from(error).into()),
                    };
                    streams::settle(place, opened, &mut connection.server);
                }
                grpc::Event::Message { call, method, message } => {
                    let place = Place { conn, call };
                    if let Some(queued) =
                        self.relay.as_mut().and_then(|relay| relay.send(place, message, false))
                    {
                        connection.server.charge(call, queued);
                        continue;
                    }
                    let method = route::method_of(method);
                    let taken = self.take_message(now, place, method, message, backend)?;
                    connection.server.charge(call, self.kept_bytes(place));
                    streams::settle(place, taken, &mut connection.server);
                }
                grpc::Event::HalfClosed { call } => {
                    let place = Place { conn, call };
                    if self.relay.as_mut().is_some_and(|relay| relay.end(place)) {
                        continue;
                    }
                    streams::settle(place, self.half_close(place), &mut connection.server);
                }
                grpc::Event::Cancelled { call } => {
                    self.answers.remove(&Place { conn, call }.key());
                    self.held.remove(&Place { conn, call }.key());
                    self.present.remove(&Place { conn, call }.key());
                    self.finishing.retain(|waiter| waiter.place != Place { conn, call });
                    self.cancel_call(Place { conn, call });
                }
            }
        }
    }

    /// Returns and clears the name of the limit in [`abuse`](crate::h2::abuse) that the connection has
    /// exceeded since the previous call, if any.
    pub fn take_limit(&mut self, conn: ConnId) -> Option<&'static str> {
        self.conns.get_mut(conn.0)?.server.take_limit()
    }

    /// Marks the start of an event-loop iteration. Calls that complete during the iteration use `now` as
    /// their end time in latency metrics.
    pub fn begin_turn(&mut self, now: Instant) {
        self.tally.advance(now);
    }

    /// Updates the wall clock reading, which picks up any adjustment of the system clock.
    pub fn set_clock(&mut self, clock: Clock) {
        self.config.clock = clock;
    }

    /// Returns the storage quota in bytes, or 0 if there is none.
    pub fn quota(&self) -> i64 {
        self.config.quota
    }

    /// Returns the gRPC statistics of all client connections. Internal connections are not included.
    pub fn tally(&self) -> &grpc::Tally {
        &self.tally
    }

    /// Returns the number of KV operations of each kind that this dispatcher has served.
    pub fn operations(&self) -> Operations {
        self.operations
    }

    /// Returns the number of calls per client API version.
    pub fn versions(&self) -> &Versions {
        &self.versions
    }

    /// Returns the number of `Defragment` calls that are waiting for reclaim.
    pub fn defragments(&self) -> usize {
        self.finishing.iter().filter(|waiter| waiter.is_defragment()).count()
    }

    /// Returns the next connection that was evicted because all connections together used too much memory.
    /// The caller must send its remaining output and then close it.
    pub fn poll_ended(&mut self) -> Option<ConnId> {
        self.ledger.poll_ended()
    }

    /// Returns whether the connection accepts more input before its pending output has been sent.
    pub fn wants_input(&mut self, conn: ConnId) -> bool {
        self.conns.get_mut(conn.0).is_some_and(|connection| connection.server.wants_input())
    }

    /// Handles an event from the replica by responding to or resuming the call that was waiting for it.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal`] if stored data that the call needs is corrupt.
    pub fn on_event(&mut self, now: Instant, event: Event, backend: &mut impl Backend) -> Result<(), Fatal> {
        let (call, outcome, passage) = match event {
            Event::Answer { call, answer, passage } => (call, Some(answer), passage),
            Event::Go { call } => (call, None, Passage { logged: Some(now), durable: None }),
            Event::Refused { call, error } => (call, Some(Err(error)), Passage::default()),
            Event::Lease { call, times } => return self.on_lease_times(now, call, times, backend.replica()),
        };
        let Some(waiting) = self.waiting.remove(Key::from_u64(call.0)) else { return Ok(()) };
        if let Some(place) = waiting.place() {
            self.note_passage(place, passage);
        }
        match (waiting, outcome) {
            (Waiting::Outside(id), outcome) => {
                let read = outcome.map_or(Ok(()), |answer| answer.map(|_| ()));
                self.outside.push_back((id, read));
                Ok(())
            }
            (Waiting::KeepAlive(place), outcome) => self.with(place, |front, server| {
                let outcome = outcome.map_or(Ok(()), |answer| answer.map(drop));
                front.resume_keep_alive(now, place, outcome, server, backend.replica())
            }),
            (Waiting::Stranger(place), outcome) => self.with(place, |front, server| {
                let outcome = outcome.map_or(Ok(()), |answer| answer.map(drop));
                front.resume_stranger(now, place, outcome, server, backend)
            }),
            (Waiting::Write(place), Some(answer)) => {
                if let Ok(answer) = &answer {
                    self.operations.count(answer);
                }
                self.deliver(place, answer, backend)
            }
            (Waiting::Add(place, added), Some(answer)) => self.deliver_served(
                place,
                handlers::cluster::answer_add(Front::origin(backend), &added, answer),
                backend,
            ),
            (Waiting::Leader(place), None) => {
                self.deliver_served(place, dispatch::Served::Message(maintenance::move_leader()), backend)
            }
            (Waiting::Leader(place), Some(refused)) => self.deliver(place, refused, backend),
            (Waiting::Compaction(place, revision), Some(Ok(answer))) => {
                self.finish_compaction(place, revision, answer);
                self.answer_finished(backend)
            }
            (Waiting::Compaction(place, _), Some(refused)) => self.deliver(place, refused, backend),
            (Waiting::Again { place, .. }, Some(answer)) => {
                self.held.remove(&place.key());
                self.deliver(place, answer, backend)
            }
            (Waiting::Again { place, method, anew }, None) => {
                // The message is gone if the call was cancelled or its connection was closed.
                let Some(message) = self.held.remove(&place.key()) else { return Ok(()) };
                let known = self.identify_again(now, place, method, backend);
                self.with(place, |front, server| {
                    let served = match known {
                        Ok(()) if anew => front.serve(now, place, method, &message, backend)?,
                        Ok(()) => front.serve_now(now, place, method, &message, backend)?,
                        Err(error) => error.into(),
                    };
                    front.settle(place, served, server, backend)
                })
            }
            (Waiting::Slice(task), None) => {
                self.tasks.push_back(task);
                Ok(())
            }
            (Waiting::Stream(place), None) => self.with(place, |_, server| {
                server.want_writable(place.call);
                Ok(())
            }),
            (waiting, outcome) => {
                unreachable!("unexpected replica event {outcome:?} for pending call {waiting:?}")
            }
        }
    }

    /// Records when a call's write reached the WAL (or its read resumed) and when the write became durable,
    /// for the slow request log.
    fn note_passage(&mut self, place: Place, passage: Passage) {
        let connection = self.conns.get_mut(place.conn.0);
        let stages = connection.and_then(|connection| connection.server.stages(place.call));
        // Cache misses of a streamed response also arrive here. They occur after the response has started and
        // must not change the times of earlier stages.
        if let Some(stages) = stages.filter(|stages| stages.answered.is_none()) {
            stages.started = passage.logged.or(stages.started);
            stages.durable = passage.durable.or(stages.durable);
        }
    }

    /// Runs `work` with the gRPC server of a call's connection. Does nothing if the call or the connection
    /// has ended.
    fn with(
        &mut self,
        place: Place,
        work: impl FnOnce(&mut Front, &mut grpc::Server) -> Result<(), Fatal>,
    ) -> Result<(), Fatal> {
        let Some(mut connection) = self.take(place.conn) else { return Ok(()) };
        let outcome =
            if connection.server.is_live(place.call) { work(self, &mut connection.server) } else { Ok(()) };
        self.put_back(place.conn, connection);
        outcome
    }

    /// Starts a linearizable read on behalf of the server itself, for example for a health check.
    ///
    /// [`Dispatcher::poll_internal`] returns `id` with the result.
    pub fn read_outside(&mut self, now: Instant, id: u64, replica: &mut Replica) {
        let key = self.waiting.insert(Waiting::Outside(id));
        if replica.read_index(now, CallId(key.to_u64())) == ReadStart::Ready {
            self.waiting.remove(key);
            self.outside.push_back((id, Ok(())));
        }
    }

    /// Proposes a compaction at `revision` on behalf of the server itself.
    ///
    /// [`Dispatcher::poll_internal`] returns `id` with the result.
    pub fn compact_outside(&mut self, now: Instant, id: u64, revision: Revision, replica: &mut Replica) {
        let key = self.waiting.insert(Waiting::Outside(id));
        let compact = Write::Compact(Compact { revision: revision.0, physical: false });
        if let Err(error) = replica.propose(now, CallId(key.to_u64()), &compact, 0) {
            self.waiting.remove(key);
            self.outside.push_back((id, Err(error)));
        }
    }

    /// Starts the initial corruption check, which compares this member's data with that of the other members.
    ///
    /// [`Dispatcher::poll_internal`] returns `id` with the result, which is [`ApiError::Corrupt`] if the data
    /// differs.
    pub fn compare_outside(&mut self, id: u64, replica: &mut Replica) {
        let key = self.waiting.insert(Waiting::Outside(id));
        replica.compare_at_start(CallId(key.to_u64()));
    }

    /// Returns the ID and result of the next completed internal read, compaction or corruption check.
    pub fn poll_outside(&mut self) -> Option<(u64, Result<(), ApiError>)> {
        self.outside.pop_front()
    }

    /// Returns the next connection that may have output to send. A connection is returned once, and again
    /// only after further activity on it.
    pub fn poll_dirty(&mut self) -> Option<ConnId> {
        let conn = self.dirty.pop()?;
        if let Some(connection) = self.conns.get_mut(conn.0) {
            connection.dirty = false;
        }
        Some(conn)
    }

    /// Returns whether [`Dispatcher::poll_dirty`] would return a connection.
    pub fn has_dirty(&self) -> bool {
        !self.dirty.is_empty()
    }

    /// Encodes more of the connection's streamed responses and returns all bytes that are ready to send.
    ///
    /// Encoding is limited by the flow-control windows and by `bytes_left`, which it may exceed slightly. The
    /// encoded bytes are subtracted from `bytes_left`. If that reaches zero, [`Dispatcher::poll_dirty`]
    /// returns the connection again. Connections with large responses therefore progress at the same rate,
    /// and none monopolizes the event loop.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal`] if stored data that a response needs is corrupt.
    pub fn output(
        &mut self,
        conn: ConnId,
        backend: &mut impl Backend,
        room: &mut usize,
    ) -> Result<&[u8], Fatal> {
        if let Some(mut connection) = self.conns.detach(conn.0) {
            let outcome = self.fill_answers(conn, &mut connection.server, backend, room);
            let is_over = self.ledger.settle(&mut connection);
            self.conns.reattach(conn.0, connection);
            outcome?;
            if is_over {
                self.end_largest();
            }
            if *room == 0 {
                self.touch(conn);
            }
        }
        Ok(self.conns.get_mut(conn.0).map_or(&[], |connection| connection.server.output()))
    }

    /// Returns whether the connection's output buffer holds any bytes. Parts of streamed responses that have
    /// not been encoded yet do not count.
    pub fn has_output(&mut self, conn: ConnId) -> bool {
        self.conns.get_mut(conn.0).is_some_and(|connection| !connection.server.output().is_empty())
    }

    /// Discards the first `bytes` bytes of the connection's output after they have been written to the
    /// socket.
    pub fn consume_output(&mut self, now: Instant, conn: ConnId, bytes: usize) {
        if let Some(connection) = self.conns.get_mut(conn.0) {
            connection.server.consume_output(now, bytes);
            self.ledger.settle(connection);
        }
    }

    /// Removes a closed connection and cancels all of its calls.
    pub fn close(&mut self, conn: ConnId) {
        if let Some(mut gone) = self.conns.remove(conn.0) {
            gone.server.on_closed();
            self.ledger.note(gone.noted_bytes, 0);
        }
        drop_of(&mut self.answers, conn, |_| false);
        drop_of(&mut self.held, conn, |_| false);
        drop_of(&mut self.present, conn, |_| false);
        self.drop_finishing(conn, |_| false);
        self.cancel_calls_of(conn);
    }

    /// Starts a graceful shutdown of all client connections, and ends all `Watch` and `Health/Watch` streams.
    pub fn shutdown(&mut self, now: Instant) {
        self.stop_watches();
        self.stop_health_watches();
        self.shut_down(now, false);
    }

    /// Starts a graceful shutdown of the internal connections. Call it after the clients of the frontend
    /// threads have disconnected.
    pub fn shutdown_own(&mut self, now: Instant) {
        self.shut_down(now, true);
    }

    fn shut_down(&mut self, now: Instant, own: bool) {
        for key in self.conns.keys().collect::<Vec<_>>() {
            if let Some(connection) = self.conns.get_mut(key).filter(|connection| connection.is_own == own) {
                connection.server.shutdown(now);
                self.touch(ConnId(key));
            }
        }
    }

    /// Returns whether the connection can be closed: it has been shut down and has no calls in progress. Also
    /// returns `true` for an unknown connection.
    pub fn is_drained(&mut self, conn: ConnId) -> bool {
        self.conns.get_mut(conn.0).is_none_or(|connection| connection.server.is_drained())
    }

    /// Returns the bytes that the connection holds because of its client, such as partial requests and unread
    /// responses.
    pub fn waiting_bytes(&mut self, conn: ConnId) -> usize {
        self.conns.get_mut(conn.0).map_or(0, |connection| connection.server.waiting_bytes())
    }

    /// Returns the time at which [`Dispatcher::handle_timeout`] must next be called for the connection.
    pub fn next_timeout(&mut self, conn: ConnId) -> Option<Instant> {
        self.conns.get_mut(conn.0)?.server.next_timeout()
    }

    /// Runs the connection's timers and cancels the calls whose deadline has passed.
    ///
    /// # Errors
    ///
    /// Returns [`ConnectionError`] if the connection itself has timed out. The caller must close it.
    pub fn handle_timeout(&mut self, now: Instant, conn: ConnId) -> Result<(), ConnectionError> {
        self.touch(conn);
        let Some(connection) = self.conns.get_mut(conn.0) else { return Ok(()) };
        if !connection.server.handle_timeout(now)? {
            return Ok(());
        }
        // At least one call has passed its deadline. Release the state of every call that has ended.
        drop_of(&mut self.answers, conn, |call| connection.server.is_live(call));
        drop_of(&mut self.held, conn, |call| connection.server.is_live(call));
        drop_of(&mut self.strangers, conn, |call| connection.server.is_live(call));
        drop_of(&mut self.present, conn, |call| connection.server.is_live(call));
        if let Some(relay) = &mut self.relay {
            relay.cancel_of(conn, |call| connection.server.is_live(call));
        }
        self.finishing
            .retain(|waiter| waiter.place.conn != conn || connection.server.is_live(waiter.place.call));
        self.close_dead_watches(conn);
        Ok(())
    }

    /// Returns the number of open connections.
    pub fn len(&self) -> usize {
        self.conns.len()
    }

    /// Returns whether there are no open connections.
    pub fn is_empty(&self) -> bool {
        self.conns.is_empty()
    }

    /// Returns whether scans or watchers have work left, in which case the event loop should not sleep.
    pub fn has_slices(&self) -> bool {
        !self.tasks.is_empty() || self.watches.has_more
    }

    fn touch(&mut self, conn: ConnId) {
        if let Some(connection) = self.conns.get_mut(conn.0)
            && !std::mem::replace(&mut connection.dirty, true)
        {
            self.dirty.push(conn);
        }
    }

    /// Moves a connection out of the table, so that it and the dispatcher can both be borrowed mutably. The
    /// caller must return it with [`Dispatcher::restore_connection`].
    fn take(&mut self, conn: ConnId) -> Option<Box<Connection>> {
        self.conns.detach(conn.0)
    }

    /// Returns a connection to the table, marks it dirty, and enforces the memory limit.
    fn put_back(&mut self, conn: ConnId, mut connection: Box<Connection>) {
        let is_over = self.ledger.settle(&mut connection);
        self.conns.reattach(conn.0, connection);
        self.touch(conn);
        if is_over {
            self.end_largest();
        }
    }

    fn origin(backend: &impl Backend) -> Origin {
        let standing = backend.standing();
        Origin { cluster_id: standing.cluster, member_id: standing.member, raft_term: standing.term }
    }
}

/// Resolves a service and method name for the gRPC layer. A method that is in the route table but is not
/// implemented is reported as unknown.
pub fn lookup(service: &str, method: &str) -> grpc::Lookup {
    match route::find_parts(service, method) {
        Some((row, route)) if dispatch::is_built(route.method) => {
            let row = u16::try_from(row).expect("the route table has fewer than 65,536 rows");
            let kind = match route.kind {
                Kind::Unary | Kind::ServerStream => grpc::MethodKind::OneMessage,
                Kind::BidiStream => grpc::MethodKind::Streaming,
            };
            grpc::Lookup::Method(grpc::MethodId(row), kind)
        }
        Some(_) => grpc::Lookup::UnknownMethod,
        None if route::has_service(service) => grpc::Lookup::UnknownMethod,
        None => grpc::Lookup::UnknownService,
    }
}

#[cfg(test)]
mod tests;
