//! Other cores that serve clients.
//!
//! A [`Branch`] has connections, TLS and HTTP/2 of its own, reads the store and tells watchers by itself
//! (`engine::replica::view`), and passes everything else on to the state core, as one client that speaks for many. What is no gRPC
//! it passes on as it comes. The state core has the other ends: [`Branches`].
//!
//! Both are executors of one thread. What crosses over goes through a socket, a queue or an atomic; nobody waits for the
//! other's thread.

use std::cell::{Cell, RefCell};
use std::future::{pending, poll_fn};
use std::io;
use std::net::SocketAddr;
use std::ops::Deref;
use std::os::unix::net::UnixStream;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use engine::mvcc::scan::Budget;
use engine::replica::Fatal;
use engine::replica::view::Outpost;
use futures_io::{AsyncRead, AsyncWrite};
use net::dial::Dialled;
use net::grpc::Page;
use net::http::endpoints::{Port, Response};
use net::listen;
use net::service::{Front, Line, Wanted};
use tokio::sync::{Notify, mpsc, oneshot};

use crate::conn::balancer::Rota;
use crate::conn::limits::Paced;
use crate::conn::{self, Caller};
use crate::runtime::{Runtime, Stream};
use crate::telemetry::logging::Logger;
use crate::telemetry::metrics::{Metrics, Snapshot};
use crate::telemetry::rate_limit::TOO_MANY_CONNECTIONS;
use crate::threads::event_loop::{self, Core, Lobby};
use crate::threads::replica::{Node, TICK_MAX, TICK_MIN};
use crate::tls::{self, Door, Ends, Files, Kind};

/// Numbers for a page of metrics are at most so old.
const COUNTS_AFTER: Duration = Duration::from_millis(250);

/// The state core wakes a branch whose clock stands still for so long; see `pulse`.
const PATIENCE: Duration = Duration::from_millis(150);

/// What a connection that is passed on may have on its way, in each direction.
const PIPE_BYTES: usize = 16 << 10;

/// Who comes from a branch to the state core.
enum Visitor {
    /// The branch's front, by another connection.
    Front(UnixStream),
    /// A connection that speaks no gRPC.
    Connection { stream: UnixStream, remote: Option<SocketAddr>, port: Port },
    /// A request for a page over HTTP/2.
    Page { page: Page, port: Port, answer: oneshot::Sender<Response> },
}

/// What a branch and the state core share, beside the outpost's own.
#[derive(Debug, Default)]
struct Shared {
    /// Something waits for the branch.
    bell: Notify,
    /// Turns of its clock.
    beat: AtomicU64,
    draining: AtomicBool,
    drained: AtomicBool,
    counts: Mutex<Snapshot>,
}

/// The state core's ends.
#[derive(Debug, Default)]
pub struct Branches {
    all: RefCell<Vec<Arc<Shared>>>,
    /// Beats as they were when they were last looked at.
    beats: RefCell<Vec<u64>>,
    looked_at: Cell<Option<Instant>>,
}

impl Branches {
    /// Something waits for a branch.
    pub fn ring(&self, branch: usize) {
        if let Some(shared) = self.all.borrow().get(branch) {
            shared.bell.notify_one();
        }
    }

    /// Wakes those that sleep although they have work.
    pub fn look(&self, now: Instant) {
        let due = self.looked_at.get().is_none_or(|at| now.saturating_duration_since(at) >= PATIENCE);
        if !due {
            return;
        }
        self.looked_at.set(Some(now));
        let all = self.all.borrow();
        let beats: Vec<u64> = all.iter().map(|shared| shared.beat.load(Ordering::Relaxed)).collect();
        let before = self.beats.replace(beats.clone());
        for ((shared, beat), before) in all.iter().zip(beats).zip(before) {
            if beat == before {
                shared.bell.notify_one();
            }
        }
    }

    /// Asks all to let their clients finish.
    pub fn drain(&self) {
        for shared in self.all.borrow().iter() {
            shared.draining.store(true, Ordering::Release);
            shared.bell.notify_one();
        }
    }

    /// Whether they have.
    pub fn are_drained(&self) -> bool {
        self.all.borrow().iter().all(|shared| shared.drained.load(Ordering::Acquire))
    }

    /// Adds what they have counted.
    pub fn count(&self, page: &mut Snapshot) {
        for shared in self.all.borrow().iter() {
            page.merge(shared.counts.lock().unwrap_or_else(PoisonError::into_inner).clone());
        }
    }
}

/// What a branch is made of.
pub struct Parts {
    /// What runs it.
    pub runtime: Runtime,
    /// Its front's.
    pub front: net::service::Config,
    /// Where it logs.
    pub log: Logger,
    /// How much it counts.
    pub metrics: crate::config::MetricsDetail,
    /// How many of them may be connected.
    pub clients_max: u64,
    /// How long a request to the JSON gateway may be, if there is one.
    pub gateway_len_max: Option<usize>,
    /// Requests that take longer are logged.
    pub slow: (Duration, Duration),
    /// Where it listens, and what is served there.
    pub listeners: Vec<(listen::Listener, Port)>,
    /// When it takes connections there.
    pub rota: Rota,
    /// For those of them that speak TLS.
    pub tls: Option<(Files, Ends)>,
}

/// Starts a branch when clients may come.
pub async fn start_when_ready(node: Rc<Node>, parts: Parts) {
    let outpost = loop {
        if node.draining.get() {
            // Nobody would tell it.
            return;
        }
        if node.may_serve() {
            let added = node.cores.borrow_mut().replica.add_outpost();
            if let Some(outpost) = added.unwrap_or_else(|fatal| node.end_with(&fatal)) {
                break outpost;
            }
            // What keeps it from that may wait for a turn.
            node.ring();
        }
        node.runtime.sleep(Duration::from_millis(5)).await;
    };
    if let Err(error) = start(&node, outpost, parts) {
        cannot(&node.log, &error);
    }
}

/// Starts a branch on a thread of its own, for the state core that this is called on.
fn start(node: &Rc<Node>, outpost: Outpost, parts: Parts) -> io::Result<()> {
    let shared = Arc::new(Shared::default());
    node.branches.all.borrow_mut().push(Arc::clone(&shared));
    let home = Arc::new(Notify::new());
    let (to_home, mut visitors) = mpsc::unbounded_channel();
    let home_end = Home { bell: Arc::clone(&home), visitors: to_home };
    let runtime = parts.runtime;
    std::thread::Builder::new().name("front".into()).spawn(move || {
        let log = parts.log.clone();
        if let Err(error) = runtime.run_beside(serve(parts, outpost, shared, home_end)) {
            log.fatal("an executor for clients does not start", &[("error", &error.to_string())]);
        }
    })?;
    let called = Rc::clone(node);
    runtime.spawn_local(async move {
        loop {
            home.notified().await;
            called.ring();
        }
    });
    let node = Rc::clone(node);
    runtime.spawn_local(async move {
        while let Some(visitor) = visitors.recv().await {
            let node = Rc::clone(&node);
            runtime.spawn_local(async move {
                // Errors are the visitor's, and were told.
                let _ = receive(node, visitor).await;
            });
        }
    });
    Ok(())
}

/// Serves who came by way of a branch.
async fn receive(node: Rc<Node>, visitor: Visitor) -> io::Result<()> {
    match visitor {
        Visitor::Front(stream) => conn::serve_own(node, stream, Wanted::Own).await,
        Visitor::Connection { stream, remote, port } => {
            let stream = node.runtime.dial(Dialled::from_unix(stream)?)?;
            conn::serve_stream(node, stream, remote, Rc::new(port)).await
        }
        Visitor::Page { page, port, answer } => {
            // Whoever asked may be gone.
            let _ = answer.send(Core::answer_page(&node, &page, &port).await);
            Ok(())
        }
    }
}

/// The way to the state core.
struct Home {
    bell: Arc<Notify>,
    visitors: mpsc::UnboundedSender<Visitor>,
}

/// A core that serves clients beside the state core.
pub struct Branch {
    lobby: Lobby<Outpost>,
    shared: Arc<Shared>,
    home: Home,
    rota: Rota,
    /// The newest last.
    links: RefCell<Vec<Rc<Link>>>,
}

/// A connection to the state core's front.
struct Link {
    line: Line,
    stream: RefCell<Stream>,
    /// A task waits for it to take more.
    blocked: Cell<bool>,
    /// No call needs it any more.
    retired: Cell<bool>,
}

impl Deref for Branch {
    type Target = Lobby<Outpost>;

    fn deref(&self) -> &Lobby<Outpost> {
        &self.lobby
    }
}

impl Core for Branch {
    type Member = Outpost;

    async fn wait_to_accept(&self) {
        self.rota.report(Instant::now(), self.guests.count());
        self.rota.wait().await;
    }

    async fn serve_other(self: &Rc<Branch>, caller: Caller) -> io::Result<()> {
        let Caller { stream, remote, port, head, guest, .. } = caller;
        let Some(_places) = self.guests.pair() else {
            self.complain(TOO_MANY_CONNECTIONS, remote);
            return Ok(());
        };
        // The state core knows its requests, and this one whether it takes what it is told.
        guest.pace(|pace| pace.on_lines(Instant::now()));
        let (near, far) = UnixStream::pair()?;
        let visitor = Visitor::Connection { stream: far, remote, port: (*port).clone() };
        self.home.visitors.send(visitor).map_err(io::Error::other)?;
        let mut near = self.runtime.dial(Dialled::from_unix(near)?)?;
        near.send(&head).await?;
        let mut stream = Paced { stream, guest: Rc::clone(&guest) };
        guest.in_time(join(&mut stream, &mut near)).await.transpose()?;
        Ok(())
    }

    async fn answer_page(self: &Rc<Branch>, page: &Page, port: &Port) -> Response {
        let (answer, answered) = oneshot::channel();
        let visitor = Visitor::Page { page: page.clone(), port: port.clone(), answer };
        let sent = self.home.visitors.send(visitor);
        match (sent, answered.await) {
            (Ok(()), Ok(response)) => response,
            _ => Response { status: 503, headers: Vec::new(), body: String::new() },
        }
    }
}

async fn serve(parts: Parts, outpost: Outpost, shared: Arc<Shared>, home: Home) {
    let Parts { runtime, front, log, metrics, clients_max, gateway_len_max, slow, listeners, rota, tls } =
        parts;
    let front = Front::new(front);
    let (door, _) = tls::open(runtime, &log, Kind::Client, tls);
    let metrics = Metrics::new(metrics, Snapshot::default());
    let lobby = Lobby::new(runtime, outpost, front, log, metrics, clients_max, gateway_len_max);
    lobby.warn_of_slow(slow.0, slow.1);
    let branch = Rc::new(Branch { lobby, shared, home, rota, links: RefCell::default() });
    branch.open_link(&mut branch.cores.borrow_mut().front);
    runtime.spawn_local(Rc::clone(&branch).run_turns());
    runtime.spawn_local(Rc::clone(&branch).run_clock());
    runtime.spawn_local(Rc::clone(&branch).hear_bell());
    branch.ring();
    for (listener, port) in listeners {
        let listener = runtime.listen(listener).unwrap_or_else(|error| cannot(&branch.log, &error));
        let is_secure = matches!(&port, Port::Client(access, _) if access.tls);
        let door = if is_secure { door.clone() } else { Door::plain() };
        runtime.spawn_local(conn::accept(Rc::clone(&branch), listener, door, Rc::new(port)));
    }
    // As long as the process.
    pending().await
}

fn cannot(log: &Logger, error: &io::Error) -> ! {
    log.fatal("a core for clients cannot serve", &[("error", &error.to_string())])
}

impl Branch {
    async fn run_turns(self: Rc<Branch>) {
        let mut more = false;
        loop {
            if more {
                self.runtime.yield_to_io().await;
            } else {
                self.wait_for_ring(self.pause_of_snapshots()).await;
            }
            let now = Instant::now();
            more = match self.turn(now) {
                Ok(more) => more,
                Err(fatal) => self.end_with(&fatal),
            };
            self.settle_ended(now);
        }
    }

    /// True if there is more to do at once.
    fn turn(self: &Rc<Branch>, now: Instant) -> Result<bool, Fatal> {
        let mut cores = self.cores.borrow_mut();
        let event_loop::Cores { replica: outpost, front, .. } = &mut *cores;
        front.begin_turn(now);
        let mut visit = outpost.visit();
        while let Some(event) = visit.poll_event() {
            front.on_event(now, event, &mut visit)?;
        }
        front.run_slices(now, Budget::SLICE, &mut visit)?;
        front.run_watches(now, &mut visit)?;
        drop(visit);
        event_loop::flush(self, now, &mut cores)?;
        event_loop::flush_line(self, &mut cores)?;
        let event_loop::Cores { replica: outpost, front, .. } = &mut *cores;
        outpost.settle(front.oldest_pin(now));
        let may_have_missed = outpost.listen(front.watch_counts().0.watchers > 0);
        if outpost.has_asked() {
            self.home.bell.notify_one();
        }
        if front.wants_line() {
            self.open_link(front);
        }
        self.send_home(front);
        Ok(may_have_missed || outpost.has_events() || front.has_slices() || cores.has_output())
    }

    async fn run_clock(self: Rc<Branch>) {
        let mut counted = Instant::now();
        loop {
            let wait = self.next_timeout().unwrap_or(TICK_MAX);
            self.runtime.sleep(wait.clamp(TICK_MIN, TICK_MAX)).await;
            self.shared.beat.fetch_add(1, Ordering::Relaxed);
            let now = Instant::now();
            self.expire_connections(now);
            self.rota.report(now, self.guests.count());
            if now >= counted + COUNTS_AFTER {
                counted = now;
                self.update_counts();
                let counts = self.metrics.snapshot();
                *self.shared.counts.lock().unwrap_or_else(PoisonError::into_inner) = counts;
                // Watchers that want to hear of progress are told by turns.
                self.ring();
            }
            if self.draining.get() && self.is_drained() {
                self.shared.drained.store(true, Ordering::Release);
            }
        }
    }

    async fn hear_bell(self: Rc<Branch>) {
        loop {
            self.shared.bell.notified().await;
            if self.shared.draining.load(Ordering::Acquire) && !self.draining.replace(true) {
                self.cores.borrow_mut().front.shutdown(Instant::now());
            }
            self.ring();
        }
    }

    /// Connects to the state core's front, for new calls.
    fn open_link(self: &Rc<Branch>, front: &mut Front) {
        let dialled = UnixStream::pair().and_then(|(near, far)| {
            self.home.visitors.send(Visitor::Front(far)).map_err(io::Error::other)?;
            self.runtime.dial(Dialled::from_unix(near)?)
        });
        let stream = dialled.unwrap_or_else(|error| cannot(&self.log, &error));
        let (blocked, retired) = (Cell::new(false), Cell::new(false));
        let link = Rc::new(Link { line: front.pass_on(), stream: RefCell::new(stream), blocked, retired });
        self.links.borrow_mut().push(Rc::clone(&link));
        self.runtime.spawn_local(Rc::clone(self).hear_home(link));
    }

    /// Takes what the state core's front answers.
    async fn hear_home(self: Rc<Branch>, link: Rc<Link>) {
        let mut rest = Vec::new();
        let lost = loop {
            let received = poll_fn(|context| {
                let mut buffer = self.read_buffer.borrow_mut();
                buffer[..rest.len()].copy_from_slice(&rest);
                Pin::new(&mut *link.stream.borrow_mut()).poll_read(context, &mut buffer[rest.len()..])
            });
            // No other task runs between the end of a receive and its handling.
            let len = match received.await {
                Ok(0) => break "it hung up".to_owned(),
                Ok(len) => len,
                Err(error) => break error.to_string(),
            };
            let buffer = self.read_buffer.borrow();
            let mut input = &buffer[..rest.len() + len];
            let heard = self.cores.borrow_mut().front.hear_relay(Instant::now(), link.line, &mut input);
            if let Err(error) = heard {
                break error.to_string();
            }
            rest = input.to_vec();
            self.ring();
        };
        if link.retired.get() {
            return;
        }
        if !self.shared.draining.load(Ordering::Acquire) {
            self.log.fatal("the state core is not to be reached any more", &[("error", &lost)]);
        }
        self.cores.borrow_mut().front.lose_relay();
        self.ring();
    }

    /// Sends what calls have for the state core's front; what a socket does not take now is sent by a task of its own.
    fn send_home(self: &Rc<Branch>, front: &mut Front) {
        let mut links = self.links.borrow_mut();
        while let Some(idle) = front.poll_idle_line() {
            links.extract_if(.., |link| link.line == idle).for_each(|link| link.retire());
        }
        for link in links.iter().filter(|link| !link.blocked.get()) {
            if link.poll_send(&mut Context::from_waker(Waker::noop()), front).is_ready() {
                continue;
            }
            link.blocked.set(true);
            let (branch, link) = (Rc::clone(self), Rc::clone(link));
            self.runtime.spawn_local(async move {
                branch.runtime.yield_to_io().await;
                poll_fn(|context| link.poll_send(context, &mut branch.cores.borrow_mut().front)).await;
                link.blocked.set(false);
                branch.ring();
            });
        }
    }
}

impl Link {
    fn poll_send(&self, context: &mut Context<'_>, front: &mut Front) -> Poll<()> {
        while !front.relay_output(self.line).is_empty() {
            let sent =
                Pin::new(&mut *self.stream.borrow_mut()).poll_write(context, front.relay_output(self.line));
            match sent {
                Poll::Ready(Ok(sent)) => front.consume_relay_output(self.line, sent),
                // The reader finds out too, and says so.
                Poll::Ready(Err(_)) => return Poll::Ready(()),
                Poll::Pending => return Poll::Pending,
            }
        }
        Poll::Ready(())
    }

    fn retire(&self) {
        self.retired.set(true);
        self.stream.borrow_mut().shut();
    }
}

/// One direction of a connection that is passed on.
#[derive(Default)]
struct Pipe {
    bytes: Vec<u8>,
    sent: usize,
    /// Nothing more comes.
    ended: bool,
    closed: bool,
}

impl Pipe {
    fn poll(
        &mut self,
        context: &mut Context<'_>,
        from: &mut (impl AsyncRead + Unpin),
        to: &mut (impl AsyncWrite + Unpin),
    ) -> Poll<io::Result<()>> {
        loop {
            while self.sent < self.bytes.len() {
                let written = Pin::new(&mut *to).poll_write(context, &self.bytes[self.sent..]);
                self.sent += std::task::ready!(written)?;
            }
            std::task::ready!(Pin::new(&mut *to).poll_flush(context))?;
            if self.ended {
                if !self.closed {
                    std::task::ready!(Pin::new(&mut *to).poll_close(context))?;
                    self.closed = true;
                }
                return Poll::Ready(Ok(()));
            }
            self.bytes.resize(PIPE_BYTES, 0);
            self.sent = PIPE_BYTES;
            let received = std::task::ready!(Pin::new(&mut *from).poll_read(context, &mut self.bytes))?;
            (self.sent, self.ended) = (0, received == 0);
            self.bytes.truncate(received);
        }
    }
}

/// Passes on what `one` asks and the `other` answers, until that is done.
async fn join(one: &mut Paced<Stream>, other: &mut Stream) -> io::Result<()> {
    let (mut there, mut back) = (Pipe::default(), Pipe::default());
    poll_fn(|context| {
        let _ = there.poll(context, one, other)?;
        // Whoever has no more to say may still want an answer; who has answered is through.
        back.poll(context, other, one)
    })
    .await
}
