//! Connections that others begin: what each speaks decides where it goes. Here is the way of clients, bytes from the
//! socket into the front and answers out.
//!
//! Receives and sends go straight to the socket and wait only when it would block. All connections of an
//! executor share one read buffer, because what is received is handled before anything else runs; only the
//! beginning of an incomplete frame is kept per connection.

// Connections without HTTP/2, and how many there may be of all.
pub(crate) mod limits;

// Which of them takes the next connection.
pub mod balancer;

// Who has just abused a connection.
pub(crate) mod slow_start;

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::os::unix::net::UnixStream;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};
use std::time::{Duration, Instant};

use engine::replica::Fatal;
use engine::replica::view::Host;
use futures_io::{AsyncRead, AsyncWrite};
use net::dial::Dialled;
use net::grpc::{CallId, Page};
use net::http::endpoints::{Port, Response, Traffic};
use net::http::gateway::{Answer, Lines};
use net::http::serve;
use net::http::sniff::{LINE_LEN_MAX, Protocol, sniff};
use net::service::{ConnId, Wanted};

use crate::http;
use crate::runtime::notify::Wake;
use crate::runtime::{Listener, Stream};
use crate::telemetry::rate_limit::{TOO_MANY_CONNECTIONS, UNKNOWN_PROTOCOL};
use crate::threads::event_loop::{Core, Cores};
use crate::tls::Door;
use limits::Guest;

/// Receives in a row that need not wait. A client may say something for each frame that it reads, and have megabytes of them to
/// read: without an end of this, nobody would look at the rings until it has, and no write of the log would be over.
const RECEIVES_MAX: usize = 4;

/// A receive that is longer counts as several: it may have thousands of frames, each of which costs something.
const RECEIVE_LEN: usize = 32 << 10;

/// Whether somebody still listens to lines, when there are none to tell.
const LISTENER_LOOK: Duration = Duration::from_secs(1);

/// More lines wait until their reader has taken all but this.
const UNREAD_MAX: usize = 64 << 10;

/// Whether it has.
const READER_LOOK: Duration = Duration::from_millis(5);

/// After a failed accept, which the system could repeat for ever.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// A connection and how it is written.
pub struct Conn {
    id: ConnId,
    /// Who it is; none where the transport has no addresses.
    pub remote: Option<SocketAddr>,
    /// What it came to.
    port: Rc<Port>,
    stream: RefCell<Stream>,
    /// A task waits for the socket to take more.
    blocked: Cell<bool>,
    /// What its long answers may still send in a turn, and which.
    room: Cell<(usize, u64)>,
    /// They had more to send than that.
    talks: Cell<bool>,
    /// It waits for a turn that has room for them.
    pub in_line: Cell<bool>,
    /// The socket did not take all that there was, and has room again.
    is_behind: Cell<bool>,
    /// Output that TLS has taken and the socket not yet.
    passed: Cell<usize>,
    /// The connection ends once its output has gone.
    finished: Cell<bool>,
    /// Both directions are closed.
    shut: Cell<bool>,
    /// Output has gone: input that was refused may be taken now.
    resume: Wake,
    /// When it must hear of time, as listed by the core.
    pub timer: Cell<Option<(Instant, u64)>>,
}

/// Accepts connections until the process ends. They come in through `door`.
pub async fn accept<C: Core>(core: Rc<C>, listener: Listener, door: Door, port: Rc<Port>) {
    loop {
        core.wait_to_accept().await;
        match listener.accept().await {
            Ok(stream) if core.draining.get() => drop(stream),
            Ok(stream) => {
                let remote = stream.peer_addr();
                let Some(place) = core.guests.place(matches!(*port, Port::Client(..))) else {
                    core.complain(TOO_MANY_CONNECTIONS, remote);
                    continue;
                };
                let (runtime, core) = (core.runtime, Rc::clone(&core));
                let (door, port) = (door.clone(), Rc::clone(&port));
                runtime.spawn_local(async move {
                    // Errors are the client's: it vanished or spoke nonsense, and it was told so.
                    if let Ok(stream) = door.accept(stream).await {
                        let _ = serve_stream(core, stream, remote, port).await;
                    }
                    drop(place);
                });
            }
            Err(error) => {
                core.log.warn("failed to accept a client connection", &[("error", &error.to_string())]);
                core.runtime.sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// A connection that speaks no gRPC.
pub struct Caller {
    /// The connection.
    pub stream: Stream,
    /// Who it is.
    pub remote: Option<SocketAddr>,
    /// What it came to.
    pub port: Rc<Port>,
    /// What was read of it.
    pub head: Vec<u8>,
    /// What it speaks by that.
    pub protocol: Protocol,
    /// Its place among those who may be overdue.
    pub guest: Rc<Guest>,
}

/// Serves a connection to its end, whatever it speaks.
pub async fn serve_stream<C: Core>(
    core: Rc<C>,
    mut stream: Stream,
    remote: Option<SocketAddr>,
    port: Rc<Port>,
) -> io::Result<()> {
    stream.set_nodelay();
    let guest = core.guests.welcome(Instant::now(), remote);
    let mut head = Vec::new();
    // Without an outcome, the guest was overdue.
    let protocol = match guest.in_time(read_head(&mut stream, &mut head)).await.transpose()? {
        None | Some(Protocol::Open) => return Ok(()),
        Some(protocol) => protocol,
    };
    match (protocol, wanted_of(&port, matches!(stream, Stream::Tls(_)))) {
        (Protocol::Http2, Some(wanted)) => {
            drop(guest);
            serve_http2(core, stream, remote, port, wanted, head).await
        }
        (Protocol::Member, _) if *port != Port::Peer => refuse(&core, remote),
        (Protocol::Http1, _) if matches!(*port, Port::Client(_, Traffic::Calls)) => refuse(&core, remote),
        (Protocol::Http1 | Protocol::Member, _) => {
            core.serve_other(Caller { stream, remote, port, head, protocol, guest }).await
        }
        (Protocol::Unknown | Protocol::Http2 | Protocol::Open, _) => refuse(&core, remote),
    }
}

/// What HTTP/2 is for on a port. Where nobody speaks gRPC, pages are asked for by it under TLS alone.
fn wanted_of(port: &Port, is_secure: bool) -> Option<Wanted> {
    match port {
        Port::Client(_, Traffic::Both) if is_secure => Some(Wanted::Both),
        Port::Client(_, Traffic::Both | Traffic::Calls) => Some(Wanted::Calls),
        Port::Client(_, Traffic::Pages) | Port::Metrics | Port::Peer => is_secure.then_some(Wanted::Pages),
    }
}

fn refuse<C: Core>(core: &Rc<C>, remote: Option<SocketAddr>) -> io::Result<()> {
    core.complain(UNKNOWN_PROTOCOL, remote);
    Ok(())
}

/// Reads into `head` until it says what the connection speaks; `Open` if it closes before.
async fn read_head(stream: &mut Stream, head: &mut Vec<u8>) -> io::Result<Protocol> {
    loop {
        let mut chunk = [0; LINE_LEN_MAX];
        let len = stream.receive(&mut chunk).await?;
        head.extend_from_slice(&chunk[..len]);
        let protocol = sniff(head);
        if protocol != Protocol::Open || len == 0 {
            return Ok(protocol);
        }
    }
}

/// Serves a connection of this process to itself, which has neither an address nor a port that it came to.
pub async fn serve_own<C: Core>(core: Rc<C>, end: UnixStream, wanted: Wanted) -> io::Result<()> {
    let stream = core.runtime.dial(Dialled::from_unix(end)?)?;
    let port = Rc::new(Port::Client(Default::default(), Traffic::Calls));
    serve_http2(core, stream, None, port, wanted, Vec::new()).await
}

/// Serves a connection that speaks HTTP/2, of which `head` was read.
async fn serve_http2<C: Core>(
    core: Rc<C>,
    stream: Stream,
    remote: Option<SocketAddr>,
    port: Rc<Port>,
    wanted: Wanted,
    head: Vec<u8>,
) -> io::Result<()> {
    let conn = {
        let mut cores = core.cores.borrow_mut();
        let id = cores.front.accept(Instant::now(), wanted);
        if let Some(certificate) = stream.peer_certificate() {
            cores.front.introduce(id, certificate);
        }
        let conn = Rc::new(Conn {
            id,
            remote,
            port,
            stream: RefCell::new(stream),
            blocked: Cell::new(false),
            room: Cell::default(),
            talks: Cell::default(),
            in_line: Cell::default(),
            is_behind: Cell::default(),
            passed: Cell::new(0),
            finished: Cell::new(false),
            shut: Cell::new(false),
            resume: Wake::default(),
            timer: Cell::new(None),
        });
        cores.conns.insert(id, Rc::clone(&conn));
        conn
    };
    let outcome = conn.run(&core, head).await;
    if conn.blocked.get() {
        // A client that reads nothing would keep the socket, without a place among the others.
        conn.shut();
    }
    let mut cores = core.cores.borrow_mut();
    cores.front.close(conn.id);
    cores.conns.remove(&conn.id);
    outcome
}

/// Answers a request over HTTP/2 that is no gRPC, as one over HTTP/1 is answered.
async fn answer_page<C: Core>(core: Rc<C>, conn: ConnId, port: Rc<Port>, mut page: Page) {
    let body = std::mem::take(&mut page.body);
    let host = http::Inside(Rc::clone(&core));
    let mut called = pin!(serve::call_by_page(&page, body, &port, core.gateway_len_max, &host));
    let answer = loop {
        if let Some(answer) = core.runtime.in_time(LISTENER_LOOK, called.as_mut()).await {
            break answer;
        }
        let mut cores = core.cores.borrow_mut();
        if cores.front.push_page(conn, page.call, &[]).is_none() {
            // Whoever is gone must not get the lock that it waited for.
            return cores.front.end_page(conn, page.call);
        }
    };
    let response = match answer {
        Some(Answer::Lines(head, lines)) => return answer_by_lines(core, conn, page.call, head, lines).await,
        Some(Answer::Whole(response)) => response,
        None => core.answer_page(&page, &port).await,
    };
    core.cores.borrow_mut().front.answer_page(conn, &page, &response, &http::date());
    core.ring();
}

/// Tells lines for as long as there are some and somebody listens.
async fn answer_by_lines<C: Core>(
    core: Rc<C>,
    conn: ConnId,
    page: CallId,
    head: Response,
    mut lines: Box<Lines<http::Inside<C>>>,
) {
    let date = http::date();
    core.cores.borrow_mut().front.begin_page(conn, page, &head, &[("date", date.as_bytes())]);
    loop {
        core.ring();
        let next = poll_fn(|context| lines.poll_line(context));
        let line = match core.runtime.in_time(LISTENER_LOOK, next).await {
            Some(None) => break,
            Some(Some(line)) => line,
            None => String::new(),
        };
        let mut waiting = core.cores.borrow_mut().front.push_page(conn, page, line.as_bytes());
        while waiting.is_some_and(|bytes| bytes > UNREAD_MAX) {
            core.ring();
            core.runtime.sleep(READER_LOOK).await;
            waiting = core.cores.borrow_mut().front.push_page(conn, page, &[]);
        }
        if waiting.is_none() {
            break;
        }
    }
    core.cores.borrow_mut().front.end_page(conn, page);
    core.ring();
}

impl Conn {
    /// Reads and handles until the connection ends. `rest` is what was read and not handled.
    async fn run<C: Core>(&self, core: &Rc<C>, mut rest: Vec<u8>) -> io::Result<()> {
        let mut taken = self.handle(core, &mut rest, 0)?;
        let mut in_a_row = 0;
        let mut slow_until = self.remote.and_then(|remote| core.probation.borrow().until(remote.ip()));
        loop {
            if !taken {
                // Too much output waits; what was read stays until some of it has gone.
                self.resume.wait().await;
                if self.shut.get() {
                    return Ok(());
                }
                taken = self.handle(core, &mut rest, 0)?;
                continue;
            }
            if in_a_row >= RECEIVES_MAX {
                core.runtime.yield_to_io().await;
                in_a_row = 0;
            }
            slow_until = slow_until.filter(|until| Instant::now() < *until);
            let len_max = if slow_until.is_some() { slow_start::PIECE_LEN } else { usize::MAX };
            let (len, waited) = self.receive(core, &rest, len_max).await?;
            if len == 0 {
                return Ok(());
            }
            in_a_row = if waited { 0 } else { in_a_row + 1 } + len / RECEIVE_LEN;
            taken = self.handle(core, &mut rest, len)?;
            if self.talks() {
                // A hundred who make room for their lists are as long a stretch as a slice of these.
                core.yield_to_disk();
            }
            if len == len_max {
                core.runtime.sleep(slow_start::PAUSE).await;
            }
        }
    }

    /// Receives behind a copy of `rest` in the shared buffer; true if there was nothing at first. No other task runs between its
    /// end and the handling.
    async fn receive<C: Core>(&self, core: &Rc<C>, rest: &[u8], len_max: usize) -> io::Result<(usize, bool)> {
        let mut waited = false;
        let received = poll_fn(|context| {
            let mut buffer = core.read_buffer.borrow_mut();
            buffer[..rest.len()].copy_from_slice(rest);
            let end = buffer.len().min(rest.len().saturating_add(len_max));
            let received =
                Pin::new(&mut *self.stream.borrow_mut()).poll_read(context, &mut buffer[rest.len()..end]);
            waited |= received.is_pending();
            received
        });
        let len = received.await?;
        Ok((len, waited))
    }

    /// Handles `rest` and the `received` bytes behind it; what is incomplete is `rest` afterwards. False if the front
    /// takes no more for now.
    fn handle<C: Core>(&self, core: &Rc<C>, rest: &mut Vec<u8>, received: usize) -> io::Result<bool> {
        let now = Instant::now();
        let mut cores = core.cores.borrow_mut();
        let Cores { replica, front, .. } = &mut *cores;
        let mut backend = replica.visit();
        let buffer = core.read_buffer.borrow();
        let all = if received > 0 { &buffer[..rest.len() + received] } else { &rest[..] };
        let mut input = all;
        let handled = front.handle_input(now, self.id, &mut input, &mut backend);
        drop(backend);
        // Usually nothing is left, and this allocates nothing.
        *rest = input.to_vec();
        let wants_input = front.wants_input(self.id);
        if let Some(limit) = front.take_limit(self.id) {
            core.complain(limit, self.remote);
        }
        while let Some(page) = front.poll_page(self.id) {
            core.runtime.spawn_local(answer_page(Rc::clone(core), self.id, Rc::clone(&self.port), page));
        }
        core.ring();
        match handled {
            Err(fatal) => core.end_with(&fatal),
            Ok(Err(error)) => {
                core.complain(error.text, self.remote);
                if let Some(remote) = self.remote {
                    core.probation.borrow_mut().on_offence(now, remote.ip());
                }
                // The client is told why, if its socket takes it now.
                let _ = self.send(core, &mut Context::from_waker(Waker::noop()), &mut cores, 0);
                Err(io::Error::other(error.to_string()))
            }
            Ok(Ok(())) => Ok(wants_input || rest.is_empty()),
        }
    }

    /// Whether its long answers had more to send than they were given the last time.
    pub(crate) fn talks(&self) -> bool {
        self.talks.get()
    }

    /// Whether what it has to send is for its next turn in line: the rest of what its socket did not take.
    pub(crate) fn is_behind(&self) -> bool {
        self.is_behind.get()
    }

    /// Sends what there is, and at most `share` bytes more of long answers; what the socket does not take now is sent by a task
    /// of its own. Gives how much of the share was used.
    pub(crate) fn flush<C: Core>(
        self: &Rc<Conn>,
        core: &Rc<C>,
        cores: &mut Cores<C::Member>,
        share: usize,
    ) -> Result<usize, Fatal> {
        if self.blocked.get() {
            return Ok(0);
        }
        let mut context = Context::from_waker(Waker::noop());
        if self.send(core, &mut context, cores, share)? {
            self.blocked.set(true);
            let (conn, core) = (Rc::clone(self), Rc::clone(core));
            let runtime = core.runtime;
            runtime.spawn_local(async move { conn.send_blocked(&core).await });
        } else if self.finished.get() || core.draining.get() && cores.front.is_drained(self.id) {
            self.shut();
        }
        Ok(share.saturating_sub(self.room.get().0))
    }

    /// Sends until nothing is left for this turn (false) or the socket is full (true). Long answers may add `share` to what they
    /// had left.
    fn send<C: Core>(
        &self,
        core: &Rc<C>,
        context: &mut Context<'_>,
        cores: &mut Cores<C::Member>,
        share: usize,
    ) -> Result<bool, Fatal> {
        let Cores { replica, front, .. } = cores;
        let turn = core.turns.get();
        let (left, last) = self.room.get();
        let mut room = share + if last == turn { left } else { 0 };
        loop {
            let output = front.output(self.id, &mut replica.visit(), &mut room)?;
            self.room.set((room, turn));
            self.talks.set(room == 0);
            if output.is_empty() {
                self.is_behind.set(false);
                self.resume.ring();
                return Ok(false);
            }
            // In the head of the match the stream would stay borrowed, and an end of it here would borrow it again.
            let written = self.write(context, output);
            match written {
                Poll::Ready(Ok(sent)) => front.consume_output(Instant::now(), self.id, sent),
                Poll::Ready(Err(_)) => {
                    self.shut();
                    return Ok(false);
                }
                Poll::Pending => return Ok(true),
            }
        }
    }

    /// Sends the front of `output`. What TLS has taken counts as sent when the socket has it: until then the front's limits
    /// apply to it, and it is not offered to TLS again.
    fn write(&self, context: &mut Context<'_>, output: &[u8]) -> Poll<io::Result<usize>> {
        let mut stream = self.stream.borrow_mut();
        if self.passed.get() == 0 {
            self.passed.set(ready!(Pin::new(&mut *stream).poll_write(context, output))?);
        }
        ready!(Pin::new(&mut *stream).poll_flush(context))?;
        Poll::Ready(Ok(self.passed.take()))
    }

    async fn send_blocked<C: Core>(self: &Rc<Conn>, core: &Rc<C>) {
        // A client that reads as fast as we write has room again by now: we, a turn and we again would go on without a look at
        // the rings, and no write of the log would seem to end.
        core.runtime.yield_to_io().await;
        let mut is_full = false;
        let waited = poll_fn(|context| {
            // Clients that all have room at once would hold up everybody else: the rest goes in line.
            if is_full {
                return Poll::Ready(Ok(()));
            }
            match self.send(core, context, &mut core.cores.borrow_mut(), 0) {
                Ok(true) => {
                    is_full = true;
                    Poll::Pending
                }
                Ok(false) => Poll::Ready(Ok(())),
                Err(fatal) => Poll::Ready(Err(fatal)),
            }
        });
        if let Err(fatal) = waited.await {
            core.end_with(&fatal);
        }
        self.blocked.set(false);
        if is_full {
            self.is_behind.set(true);
            core.cores.borrow_mut().line_up(self);
        }
        if self.finished.get() {
            self.shut();
        }
        core.ring();
    }

    /// Ends the connection as soon as its output has gone, or at once if the peer does not take it.
    pub fn finish(&self) {
        self.finished.set(true);
        if self.blocked.get() {
            self.shut();
        }
    }

    /// Closes both directions: the reader wakes up to the end of its stream.
    fn shut(&self) {
        self.finished.set(true);
        self.shut.set(true);
        self.resume.ring();
        self.stream.borrow_mut().shut();
    }
}
