//! What every core that serves clients has: its connections, and the parts of its loop that are about them.
//!
//! The state core ([`Node`](crate::threads::replica::Node)) is one, with the replica behind its front; others
//! (`branch`) have an outpost there.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::ops::{Deref, RangeInclusive};
use std::rc::Rc;
use std::thread;
use std::time::{Duration, Instant};

use engine::replica::Fatal;
use engine::replica::view::Host;
use net::api::route::ROUTES;
use net::grpc::Page;
use net::h2::abuse;
use net::http::endpoints::{Port, Response};
use net::http::timeouts;
use net::service::{ConnId, Front};

use crate::conn::limits::Guests;
use crate::conn::slow_start::Probation;
use crate::conn::{Caller, Conn};
use crate::runtime::notify::{Wake, yield_once};
use crate::runtime::{CONVERSIONS_MAX, Runtime, Workers};
use crate::telemetry::logging::Logger;
use crate::telemetry::metrics::Metrics;
use crate::telemetry::rate_limit::Complaints;
use crate::telemetry::slow_requests::Slowness;
use crate::threads::write_priority::Slice;

/// How long a turn may send long answers: a third of the time since the turn before, so that puts and gets have the rest, and
/// no less and no more than this. A put waits for it two or three times.
const TALK: RangeInclusive<Duration> = Duration::from_micros(250)..=Duration::from_millis(1);

/// What they send in a microsecond, about.
const SENT_PER_MICRO: usize = 512;

/// The least and the most that a connection sends of one at a time. Less is not worth a call of the kernel, more is never in its
/// output.
const SHARE: RangeInclusive<usize> = 64 << 10..=256 << 10;

/// While long answers stand back: enough for an event or two.
const SHARE_GIVING_WAY: usize = 8 << 10;

/// One receive takes at most this.
const READ_BUFFER: usize = 256 << 10;

/// A core that serves clients, as its connections see it.
pub trait Core: Deref<Target = Lobby<Self::Member>> + 'static {
    /// What it has of the member.
    type Member: Host;

    /// Waits until this core should take another connection.
    fn wait_to_accept(&self) -> impl Future<Output = ()> {
        async {}
    }

    /// Serves a connection that speaks no gRPC, to its end.
    fn serve_other(self: &Rc<Self>, caller: Caller) -> impl Future<Output = io::Result<()>>;

    /// Answers a request that came over HTTP/2 and is neither gRPC nor for the JSON gateway.
    fn answer_page(self: &Rc<Self>, page: &Page, port: &Port) -> impl Future<Output = Response>;
}

/// The connections of a core.
pub struct Lobby<M> {
    pub(crate) runtime: Runtime,
    pub(crate) cores: RefCell<Cores<M>>,
    pub(crate) log: Logger,
    pub(crate) metrics: Metrics,
    /// Rows of the metrics' calls, by row of the route table.
    rows: Vec<Option<usize>>,
    /// Read buffer of all connections: it is in use only between a receive and the end of its handling.
    pub(crate) read_buffer: RefCell<Vec<u8>>,
    pub(crate) wake: Wake,
    pub(crate) draining: Cell<bool>,
    pub(crate) guests: Rc<Guests>,
    /// How long a request to the JSON gateway may be, if there is one.
    pub(crate) gateway_len_max: Option<usize>,
    /// What converts the long ones, and long answers.
    pub(crate) conversions: Workers,
    complaints: RefCell<Complaints>,
    pub(crate) probation: RefCell<Probation>,
    pub(crate) slowness: Slowness,
    /// Turns so far, and when the last one began.
    pub(crate) turns: Cell<u64>,
    last_turn: Cell<Instant>,
    /// Of a long answer, what a connection may send at a time in this one.
    share: Cell<usize>,
    /// How long this one may still send them.
    talk: Cell<Duration>,
    /// Blocks of the log on their way to the disk.
    pub(crate) blocks_under_way: Cell<usize>,
    /// What long reads get of this turn.
    pub(crate) slice: Cell<Slice>,
}

/// The pure cores and who is connected.
pub(crate) struct Cores<M> {
    pub replica: M,
    pub front: Front,
    pub conns: HashMap<ConnId, Rc<Conn>>,
    /// Connections that had more to say than their share, in the order of their next turns.
    talkers: VecDeque<Rc<Conn>>,
    /// When connections must hear of time.
    timers: BTreeMap<(Instant, u64), ConnId>,
    next_timer: u64,
}

impl<M: Host> Lobby<M> {
    /// Nobody is connected. It has a place for `clients_max`. The JSON gateway takes requests of up to `gateway_len_max` bytes,
    /// if there is one.
    pub fn new(
        runtime: Runtime,
        replica: M,
        front: Front,
        log: Logger,
        metrics: Metrics,
        clients_max: u64,
        gateway_len_max: Option<usize>,
    ) -> Lobby<M> {
        front.tally().keep_ended();
        let rows = ROUTES.iter().map(|route| metrics.grpc.index_of(route.path)).collect();
        Lobby {
            runtime,
            cores: RefCell::new(Cores {
                replica,
                front,
                conns: HashMap::new(),
                talkers: VecDeque::new(),
                timers: BTreeMap::new(),
                next_timer: 0,
            }),
            log,
            metrics,
            rows,
            read_buffer: RefCell::new(vec![0; READ_BUFFER]),
            wake: Wake::default(),
            draining: Cell::new(false),
            guests: Rc::new(Guests::new(clients_max)),
            gateway_len_max,
            conversions: Workers::new(CONVERSIONS_MAX),
            complaints: RefCell::default(),
            probation: RefCell::default(),
            slowness: Slowness::default(),
            turns: Cell::default(),
            last_turn: Cell::new(Instant::now()),
            share: Cell::new(*SHARE.start()),
            talk: Cell::default(),
            blocks_under_way: Cell::default(),
            slice: Cell::default(),
        }
    }

    /// Something happened: a turn is due.
    pub fn ring(&self) {
        self.wake.ring();
    }

    /// Waits for that, but no longer than `patience`.
    pub(crate) async fn wait_for_ring(&self, patience: Option<Duration>) {
        match patience {
            Some(Duration::ZERO) => self.runtime.yield_to_io().await,
            Some(time) => _ = self.runtime.in_time(time, self.wake.wait()).await,
            None => self.wake.wait().await,
        }
        // Whatever is ready now joins this turn's batch.
        yield_once().await;
    }

    /// How long until snapshots that pause need a turn.
    pub(crate) fn pause_of_snapshots(&self) -> Option<Duration> {
        let due = self.cores.borrow().front.next_slice_at()?;
        Some(due.saturating_duration_since(Instant::now()))
    }

    /// Warns of requests that take longer than these.
    pub fn warn_of_slow(&self, apply: Duration, unary: Duration) {
        self.slowness.set(apply, unary);
    }

    /// The kernel ends a durable write by threads of its own that are bound to a processor, perhaps this one. They would wait
    /// for the scheduler's next tick, up to 4 ms, and with them whoever put something.
    pub(crate) fn yield_to_disk(&self) {
        if self.blocks_under_way.get() > 0 {
            thread::yield_now();
        }
    }

    /// A client met a limit.
    pub(crate) fn complain(&self, limit: &'static str, remote: Option<SocketAddr>) {
        self.complaints.borrow_mut().log(&self.log, Instant::now(), limit, remote);
    }

    /// How long until a connection must hear of time.
    pub(crate) fn next_timeout(&self) -> Option<Duration> {
        let due = self.cores.borrow().timers.first_key_value().map(|((due, _), _)| *due);
        due.map(|due| due.saturating_duration_since(Instant::now()))
    }

    /// Time has passed for connections.
    pub(crate) fn expire_connections(&self, now: Instant) {
        let mut cores = self.cores.borrow_mut();
        while let Some((&key, &conn)) = cores.timers.first_key_value() {
            if key.0 > now {
                break;
            }
            cores.timers.remove(&key);
            let Some(connection) = cores.conns.get(&conn).cloned() else { continue };
            connection.timer.set(None);
            if let Err(error) = cores.front.handle_timeout(now, conn) {
                self.complain(error.text, connection.remote);
                connection.finish();
            }
            if let Some(limit) = cores.front.take_limit(conn) {
                self.complain(limit, connection.remote);
            }
            self.ring();
        }
        drop(cores);
        self.guests.look(now, |reason, remote| {
            if reason != timeouts::IDLE {
                self.complain(reason, remote);
            }
        });
    }

    /// Times the calls that are over since the last turn, and logs the slow ones. This turn began at `begun`.
    pub(crate) fn settle_ended(&self, begun: Instant) {
        let now = Instant::now();
        self.slowness.on_turn(now, now - begun);
        self.cores.borrow().front.tally().take_ended(|ended| {
            let row = usize::from(ended.method.0);
            let took = now.saturating_duration_since(ended.begun);
            if let Some(metric) = self.rows[row] {
                self.metrics.on_ended(metric, ROUTES[row].method, ended.code, took);
            }
            if self.slowness.log(&self.log, now, ended) {
                self.metrics.slow_apply.inc();
            }
        });
    }

    /// Brings the numbers of the front up to date, for a page of metrics.
    pub(crate) fn update_counts(&self) {
        let cores = self.cores.borrow();
        let (front, m) = (&cores.front, &self.metrics);
        for row in front.versions().rows() {
            m.client_requests.row(&[&row.version, "unary"]).set(row.unary);
            m.client_requests.row(&[&row.version, "stream"]).set(row.streams);
        }
        let (watches, events) = front.watch_counts();
        m.watch_streams.set(watches.streams as f64);
        m.watchers.set(watches.watchers as f64);
        m.slow_watchers.set(watches.behind as f64);
        m.pending_events.set(watches.queued as f64);
        m.events.add(events - m.events.count());
        let operations = front.operations();
        m.ranges.set(operations.ranges);
        m.puts.set(operations.puts);
        m.deletes.set(operations.deletes);
        m.txns.set(operations.txns);
        let tally = front.tally();
        let (received, sent) = tally.bytes();
        m.client_received_bytes.set(received);
        m.client_sent_bytes.set(sent);
        for (route, counts) in ROUTES.iter().zip(tally.counts()) {
            if let Some(row) = m.grpc.index_of(route.path) {
                m.grpc.at(row).set(&counts);
            }
        }
    }

    /// Whether all calls of clients are over, after a shutdown.
    pub(crate) fn is_drained(&self) -> bool {
        let mut cores = self.cores.borrow_mut();
        let conns: Vec<ConnId> = cores.conns.keys().copied().collect();
        conns.into_iter().all(|conn| cores.front.is_drained(conn))
    }

    /// The disk cannot be trusted any more: nothing is acknowledged from here on.
    pub(crate) fn end_with(&self, fatal: &Fatal) -> ! {
        self.log.fatal(
            "the data directory cannot be used any more; nothing was acknowledged since. Check the disk, then start again",
            &[("error", &fatal.to_string())],
        )
    }

    /// Remembers when the connection must hear of time.
    fn arm(&self, cores: &mut Cores<M>, conn: ConnId) {
        let Some(due) = cores.front.next_timeout(conn) else { return };
        let Some(connection) = cores.conns.get(&conn) else { return };
        if connection.timer.get().is_some_and(|(armed, _)| armed <= due) {
            return;
        }
        if let Some(old) = connection.timer.take() {
            cores.timers.remove(&old);
        }
        let key = (due, cores.next_timer);
        cores.next_timer += 1;
        connection.timer.set(Some(key));
        cores.timers.insert(key, conn);
    }
}

impl<M> Cores<M> {
    /// Whether connections wait in line.
    pub fn has_line(&self) -> bool {
        !self.talkers.is_empty()
    }

    /// A connection waits for a turn that has room for it.
    pub fn line_up(&mut self, connection: &Rc<Conn>) {
        if !connection.in_line.replace(true) {
            self.talkers.push_back(Rc::clone(connection));
        }
    }

    /// Whether connections wait to be flushed.
    pub fn has_output(&self) -> bool {
        self.front.has_dirty() || !self.talkers.is_empty()
    }
}

/// Sends what connections have to say, and ends those that hold too much of all memory. Long answers that are not through
/// wait in line, for [`flush_line`].
pub(crate) fn flush<C: Core>(core: &Rc<C>, now: Instant, cores: &mut Cores<C::Member>) -> Result<(), Fatal> {
    while let Some(conn) = cores.front.poll_ended() {
        if let Some(connection) = cores.conns.get(&conn) {
            core.complain(abuse::MEMORY_FULL_ALL, connection.remote);
            connection.finish();
        }
    }
    let mut dirty = Vec::new();
    while let Some(conn) = cores.front.poll_dirty() {
        core.arm(cores, conn);
        let Some(connection) = cores.conns.get(&conn) else { continue };
        let connection = Rc::clone(connection);
        if connection.talks() {
            cores.line_up(&connection);
        }
        if !connection.in_line.get() || cores.front.has_output(conn) && !connection.is_behind() {
            dirty.push(connection);
        }
    }
    core.turns.update(|turns| turns + 1);
    let talk =
        (now.saturating_duration_since(core.last_turn.replace(now)) / 3).clamp(*TALK.start(), *TALK.end());
    let speakers = dirty.len() + cores.talkers.len();
    let share = talk.as_micros() as usize * SENT_PER_MICRO / speakers.max(1);
    let (share, talk) = match core.slice.get() {
        Slice::Whole => (share.clamp(*SHARE.start(), *SHARE.end()), talk),
        Slice::Brief => (*SHARE.start() / 2, *TALK.start() / 4),
        Slice::None => (SHARE_GIVING_WAY, *TALK.start() / 2),
    };
    let until = Instant::now() + talk;
    let mut left = talk;
    // Long answers that begin, and those whose clients have just made room, need not stand in line as long as there is time.
    for connection in dirty {
        let may_talk = !connection.in_line.get() && !left.is_zero();
        if connection.flush(core, cores, if may_talk { share } else { 0 })? > 0 {
            core.yield_to_disk();
            left = until.saturating_duration_since(Instant::now());
        }
    }
    core.share.set(share);
    core.talk.set(left);
    Ok(())
}

/// Lets those go on that wait in line, one at least, until this turn has talked for long enough.
pub(crate) fn flush_line<C: Core>(core: &Rc<C>, cores: &mut Cores<C::Member>) -> Result<(), Fatal> {
    let until = Instant::now() + core.talk.get();
    while let Some(connection) = cores.talkers.pop_front() {
        connection.in_line.set(false);
        // The rest of what its socket did not take is as much as a share.
        let share = if connection.is_behind() { 0 } else { core.share.get() };
        connection.flush(core, cores, share)?;
        core.yield_to_disk();
        if Instant::now() >= until {
            break;
        }
    }
    Ok(())
}
