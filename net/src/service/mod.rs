//! All connections of one core between socket bytes and the replica, without input or output.
//!
//! A request comes out of its connection's [`grpc::Server`], is decoded and checked by [`api`](crate::api), and either
//! answered at once (reads of what is in memory), or handed to the [`Replica`] and answered when its [`Event`] comes.
//! Answers gather in each connection's output; the driver sends one batch per connection and turn.
//!
//! The driver's part: [`Front::accept`], [`Front::handle_input`], [`Front::oldest_pin`] before each turn in which the
//! replica wants one, and in each turn [`Front::on_event`], [`Front::run_slices`] and [`Front::run_watches`], then
//! [`Front::poll_dirty`] to flush. Time comes in as an argument, so the simulator can drive it.

// What each request becomes.
mod dispatch;

// Reads that take more than a slice, and answers that take more than one send.
mod scan;

// What answers under way need, and who waits for reclaim.
mod pins;

// Calls whose client sends a stream of messages.
mod streams;

// The pace of snapshots.
mod throttle;

// How many operations of each kind there were.
pub mod operations;

// What the clients' libraries say they are.
pub mod versions;

// What all connections hold together.
mod memory;

// Calls for another core.
mod forward;

// Who asks.
mod authn;

pub mod handlers;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use engine::error::ApiError;
use engine::mvcc::range_stream::Chunks;
use engine::replica::view::Backend;
use engine::replica::write_timings::Passage;
use engine::replica::{CallId, Event, Fatal, ReadStart, Replica};
use engine::request::{Compact, Write};
use engine::types::{Member, Revision};
use slotmap::SlotMap;

use crate::api::auth::Asked;
use crate::api::encoder::Encoder;
use crate::api::header::Origin;
use crate::api::route::{self, Kind, Method};
use crate::api::snapshot::Snapshot;
use crate::api::{Refusal, maintenance};
use crate::concurrency::cancel::Presence;
use crate::grpc;
use crate::h2::{self, ConnectionError};
use crate::jwt::{self, Jwt};
use crate::slot_key::Key;
use authn::{Credentials, Known};
pub use forward::Line;
use forward::Relay;
pub use handlers::auth::{PasswordDone, PasswordWork};
pub use handlers::concurrency::Recipe;
use handlers::keep_alive::KeepAlive;
use handlers::watch::Watches;
use memory::Ledger;
use operations::Operations;
use pins::{Finishing, Pins, Sending};
use scan::Task;
use streams::{Stranger, Streamed};
use versions::Versions;

/// A connection of this core.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ConnId(Key);

/// The world's time at one moment, for what is named after the second in which it was asked for.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    /// The moment.
    pub at: Instant,
    /// Seconds since 1970 then.
    pub unix_seconds: u64,
}

impl Clock {
    /// Seconds since 1970 at `now`, as if nobody had set the world's clock since.
    fn unix_seconds(&self, now: Instant) -> u64 {
        self.unix_seconds + now.saturating_duration_since(self.at).as_secs()
    }
}

/// What may be asked for on a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wanted {
    /// gRPC alone: pages have HTTP/1 there.
    Calls,
    /// Both, where there is TLS.
    Both,
    /// Pages alone, where there is TLS and nothing but metrics.
    Pages,
    /// gRPC for the clients of another core of this process, which has admitted and counts their calls.
    Own,
}

/// What the front needs to know of the member.
#[derive(Clone, Debug)]
pub struct Config {
    /// Of each connection.
    pub grpc: grpc::Config,
    /// `--max-txn-ops`.
    pub ops_max: usize,
    /// A range that is answered in parts has parts of about this many bytes: `--max-request-bytes`.
    pub chunk_len: u64,
    /// The etcd version answered as: `3.6.16`.
    pub version: String,
    /// Version of the stored data: `3.6.0`.
    pub storage_version: String,
    /// The quota in force.
    pub quota: i64,
    /// What time it was outside.
    pub clock: Clock,
    /// Watchers.
    pub watch: engine::watch::Config,
    /// A stream that wants a leader ends when there was none for this long.
    pub leader_grace: Duration,
    /// A certificate says who its user is (`--client-cert-auth`).
    pub knows_by_certificate: bool,
    /// Tokens are signed; otherwise members remember them.
    pub jwt: Option<Arc<Jwt>>,
}

/// A call that waits for the replica.
#[derive(Debug)]
enum Waiting {
    /// A write waits for its answer.
    Write(Place),
    /// `MemberAdd` waits for its answer, which names the new member.
    Add(Place, Box<Member>),
    /// `MoveLeader` waits for the new leader.
    Leader(Place),
    /// A compaction whose answer waits for reclaim as well.
    Compaction(Place, Revision),
    /// A request, whose message is held, waits until it can be served from the beginning; or `anew`, as if it had just
    /// come, since it was not known who asks.
    Again { place: Place, method: Method, anew: bool },
    /// A password is being worked on.
    Password(Place, Box<Asked>),
    /// A read in slices found something cold.
    Slice(Task),
    /// An answer found a record cold.
    Stream(Place),
    /// The first request of a stream that keeps leases alive waits.
    KeepAlive(Place),
    /// What is said on a stream waits until it is known who began it.
    Stranger(Place),
    /// Somebody outside gRPC waits for a linearizable read.
    Outside(u64),
}

impl Waiting {
    /// Whose call it is.
    fn place(&self) -> Option<Place> {
        Some(match self {
            Waiting::Write(place)
            | Waiting::Add(place, _)
            | Waiting::Leader(place)
            | Waiting::Compaction(place, _)
            | Waiting::Again { place, .. }
            | Waiting::Password(place, _)
            | Waiting::Slice(Task { place, .. })
            | Waiting::Stream(place)
            | Waiting::KeepAlive(place)
            | Waiting::Stranger(place) => *place,
            Waiting::Outside(_) => return None,
        })
    }
}

/// An answer on its way out.
#[derive(Debug)]
enum Outgoing {
    /// One message.
    Message(Encoder),
    /// Many.
    Snapshot(Box<Snapshot>),
    /// The parts of a range, and the one that is being sent.
    Chunks(Box<Chunks>, Option<Encoder>),
}

/// Where an answer goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Place {
    conn: ConnId,
    call: grpc::CallId,
}

impl Place {
    fn key(self) -> (u64, u64) {
        (self.conn.0.to_u64(), self.call.to_u64())
    }

    fn of_key((conn, call): (u64, u64)) -> Place {
        Place { conn: ConnId(Key::from_u64(conn)), call: grpc::CallId::from_u64(call) }
    }
}

/// One connection.
#[derive(Debug)]
struct Connection {
    server: grpc::Server,
    /// Its calls were admitted by another core.
    is_own: bool,
    /// In its certificate, if that says who its user is.
    common_name: Option<String>,
    /// It is listed as dirty.
    dirty: bool,
    /// What the ledger of all connections knows of it.
    noted_bytes: usize,
}

/// All connections of one core.
#[derive(Debug)]
pub struct Front {
    config: Config,
    /// Boxed: each is taken out whenever something is done with it.
    conns: SlotMap<Key, Box<Connection>>,
    waiting: SlotMap<Key, Waiting>,
    /// Reads that go on in the next slices, in turn.
    tasks: VecDeque<Task>,
    /// Messages of requests that wait. Their connections' ledgers know of them, and they go with their calls.
    held: BTreeMap<(u64, u64), Bytes>,
    /// Answers on their way out.
    answers: BTreeMap<(u64, u64), Sending>,
    /// What the reads and answers under way need.
    pins: Pins,
    /// When stalled answers were looked for.
    looked_at: Option<Instant>,
    /// Calls that are answered when reclaim is finished.
    finishing: Vec<Finishing>,
    /// The pace of snapshots.
    throttle: throttle::Throttle,
    /// Those that wait for their next slice; who came last had least, and is first.
    throttled: VecDeque<Task>,
    /// Streams that keep leases alive.
    keep_alives: BTreeMap<(u64, u64), KeepAlive>,
    /// Open calls of `Health/Watch`.
    health_watches: BTreeSet<(u64, u64)>,
    watches: Watches,
    dirty: Vec<ConnId>,
    /// Reads for others than gRPC clients that may go on now.
    outside: VecDeque<(u64, Result<(), ApiError>)>,
    scratch: Vec<u8>,
    /// Streams whose clients are not known yet.
    strangers: BTreeMap<(u64, u64), Stranger>,
    ledger: Ledger,
    /// The way to the replica's core, if this is another one.
    relay: Option<Relay>,
    /// Whose call is being served, and the auth revision at which that was known; see `identity`.
    caller: Option<(String, u64)>,
    /// Where tokens are signed.
    signed: Option<jwt::Checker>,
    /// Passwords to be worked on.
    passwords: VecDeque<PasswordWork>,
    /// Those, and the ones that are being worked on.
    passwords_waiting: usize,
    /// Locks and elections to be served.
    recipes: VecDeque<Recipe>,
    /// Those under way, whose clients are there.
    present: BTreeMap<(u64, u64), Presence>,
    tally: Rc<grpc::Tally>,
    operations: Operations,
    versions: Versions,
}

impl Front {
    /// No connections yet.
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

    /// A connection was accepted, and its first bytes say HTTP/2.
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

    /// Takes what it can of `input`; see [`grpc::Server`] for what may be left.
    ///
    /// Errors: the connection is over (`Err(Some)`), after its output has been sent; or the process is.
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
                                // Whoever serves it may keep it for as long as the call waits.
                                let waiting =
                                    relay.send(place, message, true).unwrap_or(0).max(message.len());
                                connection.server.charge(call, waiting);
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
                    if let Some(waiting) =
                        self.relay.as_mut().and_then(|relay| relay.send(place, message, false))
                    {
                        connection.server.charge(call, waiting);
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
                    self.finishing.retain(|waiting| waiting.place != Place { conn, call });
                    self.cancel_call(Place { conn, call });
                }
            }
        }
    }

    /// The limit that turned something of the connection's away since this was last asked, by its name in
    /// [`abuse`](crate::h2::abuse).
    pub fn take_limit(&mut self, conn: ConnId) -> Option<&'static str> {
        self.conns.get_mut(conn.0)?.server.take_limit()
    }

    /// A turn begins: calls answered in it take until now.
    pub fn begin_turn(&mut self, now: Instant) {
        self.tally.advance(now);
    }

    /// What time it is outside; somebody may have set the world's clock.
    pub fn set_clock(&mut self, clock: Clock) {
        self.config.clock = clock;
    }

    /// The quota in force; 0 is none.
    pub fn quota(&self) -> i64 {
        self.config.quota
    }

    /// What all calls add up to.
    pub fn tally(&self) -> &grpc::Tally {
        &self.tally
    }

    /// How many operations of each kind there were.
    pub fn operations(&self) -> Operations {
        self.operations
    }

    /// Calls by what their clients' libraries say they are.
    pub fn versions(&self) -> &Versions {
        &self.versions
    }

    /// Calls of `Defragment` that wait for reclaim.
    pub fn defragments(&self) -> usize {
        self.finishing.iter().filter(|waiting| waiting.is_defragment()).count()
    }

    /// The next connection that was ended for what all hold together; the driver closes it once its output has gone.
    pub fn poll_ended(&mut self) -> Option<ConnId> {
        self.ledger.poll_ended()
    }

    /// Whether the connection takes more input before its output has gone.
    pub fn wants_input(&mut self, conn: ConnId) -> bool {
        self.conns.get_mut(conn.0).is_some_and(|connection| connection.server.wants_input())
    }

    /// The replica has news.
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
                // It went with its call, or that one with its connection.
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
            (waiting, outcome) => unreachable!("{outcome:?} for {waiting:?}"),
        }
    }

    /// Notes for a call when it went on, and when it was durable.
    fn note_passage(&mut self, place: Place, passage: Passage) {
        let connection = self.conns.get_mut(place.conn.0);
        let stages = connection.and_then(|connection| connection.server.stages(place.call));
        // What a long answer finds cold on its way out delays no stage before that.
        if let Some(stages) = stages.filter(|stages| stages.answered.is_none()) {
            stages.started = passage.logged.or(stages.started);
            stages.durable = passage.durable.or(stages.durable);
        }
    }

    fn deliver(
        &mut self,
        place: Place,
        answer: Result<engine::response::Response, ApiError>,
        backend: &mut impl Backend,
    ) -> Result<(), Fatal> {
        let served = match answer {
            Ok(answer) => dispatch::Served::Answer(answer),
            Err(error) => dispatch::Served::Refused(error.into()),
        };
        self.deliver_served(place, served, backend)
    }

    fn deliver_served(
        &mut self,
        place: Place,
        served: dispatch::Served,
        backend: &mut impl Backend,
    ) -> Result<(), Fatal> {
        self.with(place, |front, server| front.settle(place, served, server, backend))
    }

    /// A request waits for the replica, and its message with it.
    fn hold(&mut self, place: Place, method: Method, message: &[u8]) -> Key {
        self.held.insert(place.key(), Bytes::copy_from_slice(message));
        self.waiting.insert(Waiting::Again { place, method, anew: false })
    }

    /// It does not wait after all.
    fn unhold(&mut self, place: Place, key: Key) {
        self.waiting.remove(key);
        self.held.remove(&place.key());
    }

    /// Works on a connection that may be gone; then so is what was to be done.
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

    /// Begins a linearizable read for somebody outside gRPC; [`Front::poll_outside`] says when it is done.
    pub fn read_outside(&mut self, now: Instant, id: u64, replica: &mut Replica) {
        let key = self.waiting.insert(Waiting::Outside(id));
        if replica.read_index(now, CallId(key.to_u64())) == ReadStart::Ready {
            self.waiting.remove(key);
            self.outside.push_back((id, Ok(())));
        }
    }

    /// Compacts for somebody outside gRPC; [`Front::poll_outside`] says how it went.
    pub fn compact_outside(&mut self, now: Instant, id: u64, revision: Revision, replica: &mut Replica) {
        let key = self.waiting.insert(Waiting::Outside(id));
        let compact = Write::Compact(Compact { revision: revision.0, physical: false });
        if let Err(error) = replica.propose(now, CallId(key.to_u64()), &compact, 0) {
            self.waiting.remove(key);
            self.outside.push_back((id, Err(error)));
        }
    }

    /// Compares what this member stores with what the others do; [`Front::poll_outside`] says whether it is the same.
    pub fn compare_outside(&mut self, id: u64, replica: &mut Replica) {
        let key = self.waiting.insert(Waiting::Outside(id));
        replica.compare_at_start(CallId(key.to_u64()));
    }

    /// The next read or compaction for somebody outside gRPC that is done.
    pub fn poll_outside(&mut self) -> Option<(u64, Result<(), ApiError>)> {
        self.outside.pop_front()
    }

    /// The next connection with something to send; it is named once until it is touched again.
    pub fn poll_dirty(&mut self) -> Option<ConnId> {
        let conn = self.dirty.pop()?;
        if let Some(connection) = self.conns.get_mut(conn.0) {
            connection.dirty = false;
        }
        Some(conn)
    }

    /// Whether a connection has something to send, or may have.
    pub fn has_dirty(&self) -> bool {
        !self.dirty.is_empty()
    }

    /// Fills long answers as windows allow, by at most `room` bytes or little more, and gives what there is to send. What
    /// was filled is taken from `room`; a connection that has none left is named again by [`Front::poll_dirty`], so that
    /// all that have long answers get on alike and none keeps the driver for itself.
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

    /// Whether there is something to send that is no long answer.
    pub fn has_output(&mut self, conn: ConnId) -> bool {
        self.conns.get_mut(conn.0).is_some_and(|connection| !connection.server.output().is_empty())
    }

    /// The socket took this much.
    pub fn consume_output(&mut self, now: Instant, conn: ConnId, bytes: usize) {
        if let Some(connection) = self.conns.get_mut(conn.0) {
            connection.server.consume_output(now, bytes);
            self.ledger.settle(connection);
        }
    }

    /// The connection is closed; its calls are cancelled.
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

    /// Begins a graceful end of all connections of clients.
    pub fn shutdown(&mut self, now: Instant) {
        self.stop_watches();
        self.stop_health_watches();
        self.shut_down(now, false);
    }

    /// The same for those of other cores, once their clients are gone.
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

    /// Whether the connection may be closed: it was shut down, and nothing is under way on it.
    pub fn is_drained(&mut self, conn: ConnId) -> bool {
        self.conns.get_mut(conn.0).is_none_or(|connection| connection.server.is_drained())
    }

    /// What a connection holds that grows with what its client sends or does not read.
    pub fn waiting_bytes(&mut self, conn: ConnId) -> usize {
        self.conns.get_mut(conn.0).map_or(0, |connection| connection.server.waiting_bytes())
    }

    /// When the connection must hear of time.
    pub fn next_timeout(&mut self, conn: ConnId) -> Option<Instant> {
        self.conns.get_mut(conn.0)?.server.next_timeout()
    }

    /// Time has passed for a connection. Errors end it.
    pub fn handle_timeout(&mut self, now: Instant, conn: ConnId) -> Result<(), ConnectionError> {
        self.touch(conn);
        let Some(connection) = self.conns.get_mut(conn.0) else { return Ok(()) };
        if !connection.server.handle_timeout(now)? {
            return Ok(());
        }
        // Calls past their deadline take their answers with them.
        drop_of(&mut self.answers, conn, |call| connection.server.is_live(call));
        drop_of(&mut self.held, conn, |call| connection.server.is_live(call));
        drop_of(&mut self.strangers, conn, |call| connection.server.is_live(call));
        drop_of(&mut self.present, conn, |call| connection.server.is_live(call));
        if let Some(relay) = &mut self.relay {
            relay.cancel_of(conn, |call| connection.server.is_live(call));
        }
        self.finishing
            .retain(|waiting| waiting.place.conn != conn || connection.server.is_live(waiting.place.call));
        self.close_dead_watches(conn);
        Ok(())
    }

    /// Connections open.
    pub fn len(&self) -> usize {
        self.conns.len()
    }

    /// Whether there is none.
    pub fn is_empty(&self) -> bool {
        self.conns.is_empty()
    }

    /// Whether reads or watchers wait for their next slice.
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

    /// Takes a connection out of its place while it is worked on, so that the rest of the front stays at hand.
    fn take(&mut self, conn: ConnId) -> Option<Box<Connection>> {
        self.conns.detach(conn.0)
    }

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

/// Gives up what is kept for the calls of a connection, but for those to `keep`.
fn drop_of<T>(kept: &mut BTreeMap<(u64, u64), T>, conn: ConnId, keep: impl Fn(grpc::CallId) -> bool) {
    let number = conn.0.to_u64();
    let all = kept.range((number, 0)..=(number, u64::MAX)).map(|(&key, _)| key);
    let gone: Vec<_> = all.filter(|&(_, call)| !keep(grpc::CallId::from_u64(call))).collect();
    for key in gone {
        kept.remove(&key);
    }
}

/// The route table as the gRPC layer asks for it: methods that are built.
pub fn lookup(service: &str, method: &str) -> grpc::Lookup {
    match route::find_parts(service, method) {
        Some((row, route)) if dispatch::is_built(route.method) => {
            let row = u16::try_from(row).expect("the table has fewer rows");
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
