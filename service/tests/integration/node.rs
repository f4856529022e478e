//! The test harness: one member on an in-memory disk, with a simulated clock and HTTP/2 clients.
//!
//! The clients are served either by the replica thread's dispatcher or by that of a frontend thread. In both
//! cases everything runs on the test's own thread.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use engine::replica::message::Message as PeerMessage;
use engine::replica::view::{ReadStore, ReadView};
use engine::replica::{self, Replica, Work, open};
use engine::types::MemberId;
use engine::watch::WatchConfig;
use net::grpc;
use net::h2;
use prost::Message;
use storage::disk::mem::MemDisk;
use storage::disk::{Disk, FileName, Op, Owner, Token};
use storage::sched::{Class, Scheduler, Wakeup};
use test_client::frame::{self, FRAME_SIZE_MAX, FrameKind, setting};
use test_client::grpc::frame_message;
use test_client::{Stream, StreamEnd};

use service::forward::{RequestBatch, ResponseBatch};
use service::http::gateway;
use service::jwt::Jwt;
use service::route::lookup;
use service::version::EtcdVersion;
use service::{ClientMemory, ConnId, ConnKind, Dispatcher};

/// Upper bound on a connection's output buffer, whatever the size of the response.
const OUTPUT_LEN_MAX: usize = 512 << 10;

thread_local! {
    /// The etcd version that the members which this thread opens present.
    pub static ETCD_VERSION: Cell<EtcdVersion> = const { Cell::new(EtcdVersion::NEWEST) };
    /// Whether the nodes created by this test thread serve their clients from a frontend thread.
    pub static ON_FRONTEND: Cell<bool> = const { Cell::new(false) };
    /// Whether the nodes created by this test thread issue JWTs instead of simple tokens.
    pub static JWT: Cell<bool> = const { Cell::new(false) };
    /// The share of the event loop that each client of the nodes of this test thread has. By default, a test's
    /// input is never paused.
    pub static INPUT_UNITS: Cell<u32> = const { Cell::new(u32::MAX) };
    /// The memory limit that the nodes created by this test thread share, instead of a large one for each.
    pub static CLIENT_MEMORY: RefCell<Option<Arc<ClientMemory>>> = const { RefCell::new(None) };
}

/// Returns a JWT configuration with a fixed secret, which all nodes share.
fn shared_secret() -> Jwt {
    let read = |_: &str| Ok(b"secret".to_vec());
    Jwt::open("sign-method=HS256,priv-key=x", read).unwrap()
}

/// A shared [`Node`], which provides the services of an event loop to tasks such as those of the JSON gateway.
#[derive(Clone)]
pub(crate) struct Member(pub Rc<RefCell<Node>>);

impl gateway::Host for Member {
    type Thread = ();

    fn call_local(&self, path: &str, metadata: grpc::Metadata) -> Result<grpc::LocalCall, grpc::Status> {
        let node = &mut *self.0.borrow_mut();
        node.dispatcher.connections_mut().call_local(
            node.now,
            path,
            service::LocalCaller::Client(metadata, None),
        )
    }

    fn open_request(&self) -> grpc::LocalCall {
        self.0.borrow_mut().dispatcher.connections_mut().open_http_request(None)
    }

    async fn wait_for_thread(&self, _: &grpc::LocalCall) {}

    async fn run_on<T: Send + 'static>(&self, (): (), work: impl FnOnce() -> T + Send + 'static) -> T {
        work()
    }
}

/// A member under test, together with its clients. Clients are identified by their index.
pub(crate) struct Node {
    pub replica: Replica,
    /// The dispatcher that the clients are connected to.
    pub dispatcher: Dispatcher,
    /// Present only if the clients are on a frontend thread.
    frontend: Option<Frontend>,
    disk: MemDisk,
    pub now: Instant,
    clients: Vec<Client>,
    /// The component whose disk operations are blocked, and the operations that are waiting.
    blocked_ops: (Option<Owner>, Vec<(Token, Op)>),
    /// The largest output buffer seen so far, in bytes.
    pub output_len_max: usize,
    /// Whether password jobs stay in their queue.
    pub holds_passwords: bool,
    /// The messages that the replica has sent to its peers, until a test takes them.
    pub sent_messages: Vec<PeerMessage>,
    /// The lengths of the history reads so far, in bytes.
    pub history_reads: Vec<usize>,
    /// The total size of the files that the running replica has had filled with zeroes, in bytes.
    pub zeroed_bytes: u64,
    config: replica::Config,
}

/// The additional state that is needed when the clients are on a frontend thread.
struct Frontend {
    /// The replica thread's dispatcher.
    replica_dispatcher: Dispatcher,
    /// The frontend thread's view of the store.
    read_view: ReadView,
    /// The ID of the frontend thread in `replica_dispatcher`.
    conn: ConnId,
    /// The requests that have been sent and that the replica thread has not handled yet.
    requests: RequestBatch,
    /// Whether the queue of requests, and the queue of responses, act as if they were full.
    is_queue_full: (bool, bool),
}

impl Frontend {
    fn pin_view(&mut self) -> impl ReadStore {
        self.read_view.pin()
    }
}

/// Evaluates an expression with the clients' dispatcher and its store: the replica, or the read view.
macro_rules! with_dispatcher {
    ($node:expr, |$dispatcher:ident, $store:ident| $work:expr) => {{
        let Node { replica, dispatcher: $dispatcher, frontend, .. } = $node;
        match frontend {
            None => {
                let $store = replica;
                $work
            }
            Some(frontend) => {
                let $store = &mut frontend.pin_view();
                $work
            }
        }
    }};
}

/// The client side of a connection.
struct Client {
    conn: ConnId,
    http2: test_client::Client,
    /// Whether the client replenishes the flow-control windows as it receives data.
    sends_window_updates: bool,
    /// Whether the connection is never flushed, as in the server while its socket is full.
    is_socket_full: bool,
    closed: bool,
    /// Whether a graceful GOAWAY frame has arrived, or `None` if the test expects none.
    has_goaway: Option<bool>,
    /// The request bodies of each stream that wait for credit, each with whether it ends the request.
    unsent: BTreeMap<u32, VecDeque<(Bytes, bool)>>,
    /// The bytes that have been sent and that the dispatcher has not consumed.
    unread: Vec<u8>,
}

/// The gRPC status code and message of a failed call.
pub(crate) type CallError = (u32, String);

impl Node {
    pub(crate) fn new() -> Node {
        Node::with(|_| ())
    }

    pub(crate) fn with(change: impl FnOnce(&mut replica::Config)) -> Node {
        Node::open(MemDisk::new(), 1 << 40, Instant::now(), change)
    }

    /// Starts a member whose directory has the markers of an import from etcd.
    pub(crate) fn imported(change: impl FnOnce(&mut replica::Config)) -> Node {
        let mut disk = MemDisk::new();
        replica::mark_imported(&mut disk).unwrap();
        Node::open(disk, 1 << 40, Instant::now(), change)
    }

    /// Stops the member gracefully and starts it again from its disk, with empty caches.
    pub(crate) fn restart(mut self, change: impl FnOnce(&mut replica::Config)) -> Node {
        self.replica.stop();
        while !self.replica.is_stopped() {
            self.advance_time(Duration::from_millis(100));
            self.run_until_idle();
        }
        Node::open(self.disk, 1 << 41, self.now, change)
    }

    /// Reopens the member as the server does after receiving a Raft snapshot, except that all clients are disconnected.
    pub(crate) fn install_snapshot(&mut self) {
        let (disk, config) = (std::mem::take(&mut self.disk), self.config.clone());
        let mut node = Node::open_without_running(disk, 1 << 42, self.now, |to| *to = config);
        node.replica.inherit(self.now, &mut self.replica);
        *self = node;
        self.run_until_idle();
    }

    /// Reopens the member from its disk without a graceful stop. All clients are disconnected.
    pub(crate) fn reopen(&mut self) {
        let (disk, config) = (std::mem::take(&mut self.disk), self.config.clone());
        *self = Node::open(disk, 1 << 42, self.now, |to| *to = config);
    }

    /// Reopens the member as after a crash, and returns a client that has connected before the first iteration.
    pub(crate) fn reopen_with_one_client(&mut self) -> usize {
        let (disk, config) = (std::mem::take(&mut self.disk), self.config.clone());
        *self = Node::open_without_running(disk, 1 << 42, self.now, |to| *to = config);
        self.connect_without_running(ConnKind::Grpc, super::WINDOW, None)
    }

    fn open(disk: MemDisk, nonce: u64, now: Instant, change: impl FnOnce(&mut replica::Config)) -> Node {
        let mut node = Node::open_without_running(disk, nonce, now, change);
        node.run_until_idle();
        node
    }

    fn open_without_running(
        mut disk: MemDisk,
        nonce: u64,
        now: Instant,
        change: impl FnOnce(&mut replica::Config),
    ) -> Node {
        let mut config = replica::Config::new(7, MemberId(8), 9);
        change(&mut config);
        let mut replica = open::open(config.clone(), &mut disk, None, nonce, now).unwrap().replica;
        let http = h2::Config::default();
        let grpc = grpc::Config { http, message_len_max: 2 << 20, route: lookup };
        let client_memory =
            CLIENT_MEMORY.with_borrow(Clone::clone).unwrap_or_else(|| Arc::new(ClientMemory::new(512 << 20)));
        let new_dispatcher = || {
            Dispatcher::new(service::Config {
                grpc,
                txn_ops_max: 128,
                range_chunk_bytes: 20_000,
                etcd_version: ETCD_VERSION.get(),
                quota_bytes: 2 << 30,
                clock: service::WallClock { at: now, unix_seconds: 1_800_000_000 },
                watch: WatchConfig::default(),
                input_units: INPUT_UNITS.get(),
                no_leader_timeout: Duration::from_secs(3),
                client_cert_auth: true,
                client_memory: Arc::clone(&client_memory),
                jwt: JWT.get().then(|| Arc::new(shared_secret())),
            })
        };
        let (mut dispatcher, (clients, held)) = (new_dispatcher(), (Vec::new(), Default::default()));
        let frontend = ON_FRONTEND.get().then(|| {
            let read_view = replica.add_read_view().unwrap().expect("no entry is being applied");
            let mut replica_dispatcher = new_dispatcher();
            let conn = replica_dispatcher.connections_mut().accept_frontend();
            dispatcher.start_forwarding();
            Frontend {
                replica_dispatcher,
                read_view,
                conn,
                requests: RequestBatch::default(),
                is_queue_full: (false, false),
            }
        });
        Node {
            replica,
            dispatcher,
            frontend,
            disk,
            now,
            clients,
            blocked_ops: held,
            output_len_max: 0,
            holds_passwords: false,
            sent_messages: Vec::new(),
            history_reads: Vec::new(),
            zeroed_bytes: 0,
            config,
        }
    }

    /// Opens a gRPC connection and completes the handshake. `window` is the initial window of its streams, in
    /// bytes.
    pub(crate) fn connect(&mut self, window: u32) -> usize {
        self.connect_as(ConnKind::Grpc, window)
    }

    /// Opens a connection of the given kind and completes the handshake.
    pub(crate) fn connect_as(&mut self, kind: ConnKind, window: u32) -> usize {
        self.connect_from(kind, window, None)
    }

    /// Opens a connection from the address `remote`, and completes the handshake.
    pub(crate) fn connect_from(&mut self, kind: ConnKind, window: u32, remote: Option<SocketAddr>) -> usize {
        let client = self.connect_without_running(kind, window, remote);
        self.run_until_idle();
        client
    }

    fn connect_without_running(&mut self, kind: ConnKind, window: u32, remote: Option<SocketAddr>) -> usize {
        let (client, conn) =
            (self.clients.len(), self.dispatcher.connections_mut().accept(self.now, kind, remote));
        let http2 = test_client::Client::new(&[(setting::INITIAL_WINDOW_SIZE, window)]);
        self.clients.push(Client {
            conn,
            http2,
            sends_window_updates: true,
            is_socket_full: false,
            closed: false,
            has_goaway: None,
            unsent: BTreeMap::new(),
            unread: Vec::new(),
        });
        self.write(client, |_| ());
        client
    }

    /// Raises the connection's flow-control window, so that only the windows of its streams limit responses.
    pub(crate) fn open_connection_window(&mut self, client: usize) {
        self.write(client, |http2| http2.grant(0, 1 << 30));
    }

    /// Runs `action` on a client, and delivers the client's output to the dispatcher.
    pub(crate) fn write<T>(
        &mut self,
        client: usize,
        action: impl FnOnce(&mut test_client::Client) -> T,
    ) -> T {
        let result = action(&mut self.clients[client].http2);
        let output = std::mem::take(&mut self.clients[client].http2.output);
        self.feed(client, &output);
        result
    }

    /// Delivers bytes from a client to the dispatcher. What it does not consume stays in the socket.
    pub(crate) fn feed(&mut self, client: usize, bytes: &[u8]) {
        let Client { conn, unread, .. } = &mut self.clients[client];
        let (conn, now, mut socket) = (*conn, self.now, std::mem::take(unread));
        let was_empty = socket.is_empty();
        if !was_empty {
            socket.extend_from_slice(bytes);
        }
        let mut input = if was_empty { bytes } else { &socket[..] };
        with_dispatcher!(self, |dispatcher, store| dispatcher.handle_input(now, conn, &mut input, store))
            .unwrap()
            .unwrap();
        let is_blocked = !self.dispatcher.connections().wants_input(conn);
        assert!(input.is_empty() || is_blocked, "the dispatcher left {} bytes unconsumed", input.len());
        self.clients[client].unread = input.to_vec();
    }

    /// Starts a call with a single request message and returns its stream ID.
    pub(crate) fn send(&mut self, client: usize, path: &str, request: &impl Message) -> u32 {
        self.send_with(client, path, &[], request)
    }

    pub(crate) fn send_with(
        &mut self,
        client: usize,
        path: &str,
        extra_headers: &[(&'static str, &str)],
        request: &impl Message,
    ) -> u32 {
        let stream = self.open_stream(client, path, extra_headers);
        self.push(client, stream, request, true);
        stream
    }

    /// Starts a call without sending a message and returns its stream ID.
    pub(crate) fn open_stream(
        &mut self,
        client: usize,
        path: &str,
        extra_headers: &[(&'static str, &str)],
    ) -> u32 {
        self.write(client, |http2| http2.open_call(path, extra_headers))
    }

    /// Sends a request message, which is the last one if `ends` is set.
    pub(crate) fn push(&mut self, client: usize, stream: u32, request: &impl Message, ends: bool) {
        self.push_body(client, stream, &frame_message(&request.encode_to_vec(), false), ends);
    }

    /// Sends raw request bytes as far as flow control allows, and ends the request if `ends` is set. The rest is
    /// sent when the server grants credit.
    pub(crate) fn push_body(&mut self, client: usize, stream: u32, body: &[u8], ends: bool) {
        self.queue_body(client, stream, body.to_vec().into(), ends);
        while self.send_frames(client) && !self.clients[client].unsent.is_empty() {
            self.flush(client);
        }
    }

    /// Queues raw request bytes, which the client sends when it next receives output or pushes a body.
    pub(crate) fn queue_body(&mut self, client: usize, stream: u32, body: Bytes, ends: bool) {
        self.clients[client].unsent.entry(stream).or_default().push_back((body, ends));
    }

    /// Sends one frame of each stream that has queued bytes and credit, as Go's client does. Returns `false` if
    /// there was none.
    pub(crate) fn send_frames(&mut self, client: usize) -> bool {
        let Client { http2, unsent, .. } = &mut self.clients[client];
        unsent.retain(|&stream, bodies| {
            if http2.streams.get(&stream).is_none_or(|stream| matches!(stream.end, Some(StreamEnd::Reset(_))))
            {
                return false;
            }
            let (body, ends) = bodies.front_mut().expect("an empty queue is removed");
            let part = body.split_to(body.len().min(FRAME_SIZE_MAX).min(http2.send_window(stream)));
            if !part.is_empty() || body.is_empty() {
                http2.send_data(stream, &part, *ends && body.is_empty());
            }
            bodies.pop_front_if(|(body, _)| body.is_empty());
            !bodies.is_empty()
        });
        let has_sent = !http2.output.is_empty();
        if has_sent {
            self.write(client, |_| ());
        }
        has_sent
    }

    /// Sends a request message and keeps the request stream open.
    pub(crate) fn send_message(&mut self, client: usize, stream: u32, request: &impl Message) {
        self.push(client, stream, request, false);
    }

    /// Ends the request stream of a call.
    pub(crate) fn half_close(&mut self, client: usize, stream: u32) {
        self.push_body(client, stream, &[], true);
    }

    /// Removes and decodes the complete messages that a call has received.
    pub(crate) fn messages<M: Message + Default>(&mut self, client: usize, stream: u32) -> Vec<M> {
        let stream = self.stream(client, stream);
        std::iter::from_fn(|| stream.take_message()).map(|message| M::decode(message).unwrap()).collect()
    }

    /// Returns the dispatcher's ID for a client's connection.
    pub(crate) fn conn(&self, client: usize) -> ConnId {
        self.clients[client].conn
    }

    /// Returns the bytes buffered for a client's connection, excluding the fixed cost of its streams.
    pub(crate) fn buffered_bytes(&mut self, client: usize) -> usize {
        let conn = self.clients[client].conn;
        self.dispatcher.connections_mut().http2(conn).map_or(0, |server| server.buffered_bytes())
    }

    /// Increases the flow-control window of one stream.
    pub(crate) fn open_stream_window(&mut self, client: usize, stream: u32, bytes: u32) {
        self.write(client, |http2| http2.grant(stream, bytes));
    }

    /// Cancels a call with `RST_STREAM`.
    pub(crate) fn cancel(&mut self, client: usize, stream: u32) {
        self.feed(client, &frame::reset(stream));
    }

    /// Closes a client's connection.
    pub(crate) fn close(&mut self, client: usize) {
        self.dispatcher.close(self.clients[client].conn);
        self.clients[client].closed = true;
    }

    /// Sets whether a client replenishes its flow-control windows as it receives data.
    pub(crate) fn set_window_updates(&mut self, client: usize, sends_window_updates: bool) {
        self.clients[client].sends_window_updates = sends_window_updates;
    }

    /// Lets a client receive a graceful GOAWAY frame, and returns whether it has.
    pub(crate) fn expect_goaway(&mut self, client: usize) -> bool {
        *self.clients[client].has_goaway.get_or_insert(false)
    }

    /// Stops flushing a client's connection.
    pub(crate) fn fill_socket(&mut self, client: usize) {
        self.clients[client].is_socket_full = true;
    }

    /// Lets the full socket of a client take the frames that begin within the next `bytes` bytes.
    pub(crate) fn read_full_socket(&mut self, client: usize, bytes: usize) {
        let conn = self.clients[client].conn;
        let output =
            with_dispatcher!(self, |dispatcher, store| dispatcher.output(conn, store)).unwrap().to_vec();
        let mut len = 0;
        for frame in frame::split(&output) {
            len += if len < bytes { h2::frame::HEAD_LEN + frame.payload.len() } else { 0 };
        }
        self.clients[client].receive(&output[..len]);
        self.dispatcher.connections_mut().consume_output(self.now, conn, len);
        self.dispatcher.on_socket_writable(conn);
        while self.send_frames(client) {}
    }

    /// Increases the flow-control windows of the connection and of one of its streams.
    pub(crate) fn open_windows(&mut self, client: usize, stream: u32, bytes: u32) {
        self.write(client, |http2| grant_both(http2, stream, bytes));
    }

    /// Blocks or unblocks the WAL's disk operations.
    pub(crate) fn block_wal(&mut self, hold: bool) {
        self.block_disk_ops(hold.then_some(Owner::Wal));
    }

    /// Completes all blocked disk operations, and from now on blocks those of `owner`.
    pub(crate) fn block_disk_ops(&mut self, owner: Option<Owner>) {
        for (token, op) in std::mem::take(&mut self.blocked_ops.1) {
            let outcome = self.disk.run(op);
            self.replica.on_disk(token, outcome).unwrap();
        }
        self.blocked_ops.0 = owner;
    }

    /// Returns the dispatcher of the clients and, if that is on a frontend thread, the replica thread's.
    pub(crate) fn dispatchers(&mut self) -> impl Iterator<Item = &mut Dispatcher> {
        let replica_dispatcher = self.frontend.as_mut().map(|frontend| &mut frontend.replica_dispatcher);
        std::iter::once(&mut self.dispatcher).chain(replica_dispatcher)
    }

    /// Returns the dispatcher of the replica thread, and the replica.
    pub(crate) fn replica_thread(&mut self) -> (&mut Dispatcher, &mut Replica) {
        let Node { replica, dispatcher, frontend, .. } = self;
        (frontend.as_mut().map_or(dispatcher, |frontend| &mut frontend.replica_dispatcher), replica)
    }

    /// Returns the number of entries in the call tables of all threads.
    pub(crate) fn open_calls(&mut self) -> usize {
        self.dispatchers().map(|dispatcher| dispatcher.usage().open_calls).sum()
    }

    /// Returns the number of forwarded calls that are open on the replica thread.
    pub(crate) fn forwarded_calls(&mut self) -> usize {
        let frontend = self.frontend.as_mut().expect("the clients are on a frontend thread");
        frontend.replica_dispatcher.usage().forwarded_calls
    }

    /// Sets whether the queue to the replica thread, and the queue from it, act as if they were full.
    pub(crate) fn set_queues_full(&mut self, requests: bool, responses: bool) {
        self.frontend.as_mut().expect("the clients are on a frontend thread").is_queue_full =
            (requests, responses);
    }

    /// Limits the disk's capacity to its current usage, and returns that usage in bytes.
    pub(crate) fn fill_disk(&mut self) -> u64 {
        let bytes = self.disk_bytes();
        self.disk.set_capacity(Some(bytes));
        bytes
    }

    /// Removes the limit of [`Node::fill_disk`].
    pub(crate) fn enlarge_disk(&mut self) {
        self.disk.set_capacity(None);
    }

    /// Returns the total size of all files in bytes.
    pub(crate) fn disk_bytes(&mut self) -> u64 {
        self.disk.list().unwrap().iter().map(|(_, len)| len).sum()
    }

    /// Iterates over all files with their contents.
    pub(crate) fn files(&mut self) -> impl Iterator<Item = (FileName, &[u8])> {
        let (files, disk) = (self.disk.list().unwrap(), &self.disk);
        files.into_iter().map(|(file, _)| (file, disk.content(file).unwrap()))
    }

    /// Returns the total size of the WAL's segments and spares in bytes.
    pub(crate) fn wal_bytes(&mut self) -> u64 {
        let is_wal = |file: &FileName| matches!(file, FileName::Wal(_) | FileName::WalSpare(_));
        self.disk.list().unwrap().iter().filter(|(file, _)| is_wal(file)).map(|(_, len)| len).sum()
    }

    /// Advances the simulated clock and runs the timers.
    pub(crate) fn advance_time(&mut self, time: Duration) {
        self.now += time;
        self.replica.handle_timeout(self.now);
        self.dispatcher.handle_local_timeouts(self.now);
        for client in self.clients.iter().filter(|client| !client.closed) {
            self.dispatcher.handle_timeout(self.now, client.conn).unwrap();
        }
    }

    /// Returns when the dispatcher of the clients needs its next tick.
    pub(crate) fn next_tick(&mut self) -> Wakeup {
        let now = self.now;
        with_dispatcher!(self, |dispatcher, store| dispatcher.next_tick(now, store))
    }

    /// Runs event-loop iterations until there is no more progress.
    pub(crate) fn run_until_idle(&mut self) {
        while self.run_once() {}
    }

    /// Serves the requests of local calls, and closes the local calls that have been dropped.
    pub(crate) fn handle_local_input(&mut self) {
        let now = self.now;
        with_dispatcher!(self, |dispatcher, store| dispatcher.handle_local_input(now, store)).unwrap();
        if let Some(frontend) = &mut self.frontend {
            frontend.replica_dispatcher.handle_local_input(now, &mut self.replica).unwrap();
        }
    }

    /// Runs one iteration in the same order as the server's event loop. Returns `false` if there was no
    /// progress.
    pub(crate) fn run_once(&mut self) -> bool {
        let mut progressed = self.dispatcher.has_pending_work();
        let Node { replica, dispatcher, frontend, .. } = self;
        let dispatcher = frontend.as_mut().map_or(dispatcher, |frontend| &mut frontend.replica_dispatcher);
        progressed |= dispatcher.has_pending_work();
        dispatcher.advance_replica(self.now, replica).unwrap();
        self.sent_messages.extend(std::iter::from_fn(|| replica.poll_message()));
        progressed |= replica.has_more_work();
        dispatcher.serve_replica(self.now, replica).unwrap();
        while !self.holds_passwords
            && let Some(work) = dispatcher.poll_password()
        {
            dispatcher.on_password(self.now, work.run(4, [7; 16]), replica).unwrap();
            progressed = true;
        }
        progressed |= self.run_frontend_once();
        while let Some(work) = self.replica.poll_work() {
            progressed |= self.perform_work(work);
        }
        progressed |= self.flush_dirty();
        loop {
            with_dispatcher!(self, |dispatcher, store| dispatcher.run_streams(store)).unwrap();
            progressed |= self.flush_dirty();
            if !with_dispatcher!(self, |dispatcher, store| dispatcher.can_run_streams(store.scheduler())) {
                break;
            }
        }
        let Node { replica, dispatcher, frontend, now, .. } = self;
        let wakeup = match frontend {
            None => dispatcher.finish_replica_iteration(replica),
            Some(Frontend { replica_dispatcher, read_view, .. }) => {
                let wakeup = dispatcher.finish_view_iteration(*now, read_view);
                check_budgets(read_view.scheduler());
                wakeup
                    .min(replica_dispatcher.finish_replica_iteration(replica))
                    .or_now(read_view.flush_requests())
            }
        };
        check_budgets(replica.scheduler());
        if let Wakeup::At(due) = wakeup {
            self.now = self.now.max(due);
        }
        progressed || wakeup != Wakeup::Never || self.can_forward()
    }

    /// Delivers the output of every dirty connection. Returns `false` if there was none.
    fn flush_dirty(&mut self) -> bool {
        let (mut dirty, mut progressed) = (Vec::new(), false);
        while let Some(conn) = self.dispatcher.connections_mut().admission_mut().poll_resumed() {
            if let Some(client) = self.clients.iter().position(|client| client.conn == conn && !client.closed)
            {
                self.feed(client, &[]);
            }
            progressed = true;
        }
        while let Some(conn) = self.dispatcher.connections_mut().poll_dirty() {
            dirty.push(conn);
        }
        for conn in dirty {
            let client = self.clients.iter().position(|client| client.conn == conn && !client.closed);
            if let Some(client) = client {
                progressed |= self.flush(client);
            }
        }
        progressed
    }

    fn can_forward(&self) -> bool {
        let has_room = |frontend: &Frontend| {
            !frontend.is_queue_full.0 && frontend.requests.is_empty() && !frontend.is_queue_full.1
        };
        self.dispatcher.has_requests() && self.frontend.as_ref().is_some_and(has_room)
    }

    /// Runs one iteration of the frontend thread, if there is one, and exchanges its batches in both
    /// directions. Returns `false` if there was no progress.
    pub(crate) fn run_frontend_once(&mut self) -> bool {
        let Node { replica, dispatcher, frontend: Some(frontend), now, .. } = self else { return false };
        let mut progressed = false;
        frontend.replica_dispatcher.run_streams(replica).unwrap();
        let mut responses = ResponseBatch::default();
        while !frontend.is_queue_full.1
            && frontend.replica_dispatcher.connections_mut().poll_responses(frontend.conn, &mut responses)
        {
            dispatcher.handle_responses(*now, &mut responses);
            progressed = true;
        }
        progressed |= dispatcher.has_pending_work();
        dispatcher.serve_view(*now, &mut frontend.read_view).unwrap();
        let Frontend { replica_dispatcher, conn, requests, is_queue_full, .. } = frontend;
        while replica_dispatcher.connections().wants_input(*conn)
            && (!requests.is_empty() || !is_queue_full.0 && dispatcher.poll_requests(requests))
        {
            replica_dispatcher.handle_requests(*now, *conn, requests, replica).unwrap();
            progressed = true;
        }
        progressed | frontend.read_view.flush_requests() | frontend.read_view.has_events()
    }

    /// Performs one piece of the replica's background work. Returns `true` if that counts as progress.
    fn perform_work(&mut self, work: Work) -> bool {
        let is_progress = !matches!(work, Work::Prefault(_));
        if let Work::Disk(token, op) = &work {
            if let (Owner::History, Op::Read { len, .. } | Op::Map { len, .. }) = (token.owner, op) {
                self.history_reads.push(*len);
            }
            if let Op::Create { len, .. } = op {
                self.zeroed_bytes += len;
            }
        }
        match work {
            Work::Disk(token, op) if self.blocked_ops.0 == Some(token.owner) => {
                self.blocked_ops.1.push((token, op));
                return false;
            }
            work => self.replica.perform_blocking(work, &mut self.disk).unwrap(),
        }
        is_progress
    }

    /// Delivers a client's output and runs iterations until neither makes progress.
    pub(crate) fn drain(&mut self, client: usize) {
        while self.flush(client) || self.run_once() {}
    }

    /// Delivers a connection's output to its client, and feeds the client's replies back. Returns `false` if
    /// there was no output.
    fn flush(&mut self, client: usize) -> bool {
        if self.clients[client].is_socket_full {
            return false;
        }
        let mut progressed = false;
        loop {
            let conn = self.clients[client].conn;
            let output = with_dispatcher!(self, |dispatcher, store| dispatcher.output(conn, store)).unwrap();
            let output = output.to_vec();
            let len = output.len();
            assert!(len <= OUTPUT_LEN_MAX, "{len} bytes of output");
            self.output_len_max = self.output_len_max.max(len);
            if len == 0 && self.send_frames(client) {
                progressed = true;
                continue;
            }
            if len == 0 {
                return progressed;
            }
            progressed = true;
            self.clients[client].receive(&output);
            self.dispatcher.connections_mut().consume_output(self.now, conn, len);
            self.write(client, |_| ());
        }
    }

    /// Returns the data and status that a call has received so far.
    pub(crate) fn stream(&mut self, client: usize, stream: u32) -> &mut Stream {
        self.clients[client].http2.streams.get_mut(&stream).expect("the stream was opened")
    }

    /// Makes a client discard everything that it receives for a call.
    pub(crate) fn forget_stream(&mut self, client: usize, stream: u32) {
        self.clients[client].http2.streams.remove(&stream);
    }

    /// Removes a completed unary call and returns its result.
    pub(crate) fn take_response<M: Message + Default>(
        &mut self,
        client: usize,
        stream: u32,
    ) -> Result<M, CallError> {
        let mut response = self.clients[client].http2.streams.remove(&stream).expect("the stream was opened");
        match response.status.expect("the call has completed") {
            0 => {
                let message = response.take_message().expect("the response has a message");
                assert!(response.body.is_empty(), "the response has more than one message");
                Ok(M::decode(message).unwrap())
            }
            code => Err((code, response.message)),
        }
    }

    /// Makes a unary call and returns its result.
    pub(crate) fn call<M: Message + Default>(
        &mut self,
        client: usize,
        path: &str,
        request: &impl Message,
    ) -> Result<M, CallError> {
        let stream = self.send(client, path, request);
        self.run_until_idle();
        self.take_response(client, stream)
    }
}

/// Asserts that no class has exceeded its bound in the current iteration.
fn check_budgets(scheduler: &Scheduler) {
    for class in Class::ALL {
        assert!(scheduler.used(class) <= scheduler.used_max(class), "{class:?} overran: {scheduler:?}");
    }
}

/// Increases the flow-control windows of the connection and of `stream`.
fn grant_both(http2: &mut test_client::Client, stream: u32, bytes: u32) {
    http2.grant(0, bytes);
    http2.grant(stream, bytes);
}

impl Client {
    /// Handles the frames in `output`, and queues the replies.
    fn receive(&mut self, output: &[u8]) {
        for frame in frame::split(output) {
            if frame.kind == FrameKind::GoAway {
                let is_graceful = frame.payload[4..8] == [0; 4];
                assert!(self.has_goaway.is_some() && is_graceful, "{}", frame.payload.escape_ascii());
                self.has_goaway = Some(true);
            }
            let is_refusal = frame.kind == FrameKind::RstStream
                && frame.payload[..] == (h2::Reason::RefusedStream as u32).to_be_bytes();
            assert!(!is_refusal || self.has_goaway != Some(false), "a stream was refused before the GOAWAY");
            self.http2.handle_frame(&frame).unwrap();
            if frame.kind == FrameKind::Data && self.sends_window_updates {
                grant_both(&mut self.http2, frame.stream, frame.payload.len() as u32);
            }
        }
    }
}
