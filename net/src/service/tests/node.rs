//! The test harness: one member on an in-memory disk, with a simulated clock and minimal HTTP/2 clients.
//!
//! The clients are served either by the replica thread's dispatcher or by that of a frontend thread. In both
//! cases everything runs on the test's own thread.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use engine::disk::mem::MemDisk;
use engine::disk::{Disk, Op, Owner, Token};
use engine::mvcc::scan::Budget;
use engine::replica::view::{Backend, Outpost};
use engine::replica::{self, Replica, Work, open};
use prost::Message;

use crate::grpc;
use crate::h2::frame::{self, Frame, flag, kind};
use crate::h2::{self};
use crate::hpack::{Decoder, Encoder, FieldList};
use crate::jwt::Jwt;
use crate::service::{self, ConnId, Front, Line, Wanted, lookup};

/// Upper bound on a connection's output buffer, whatever the size of the response.
const OUTPUT_LEN_MAX: usize = 512 << 10;

thread_local! {
    /// Whether the nodes created by this test thread serve their clients from a frontend thread.
    pub static ON_FRONTEND: Cell<bool> = const { Cell::new(false) };
    /// Whether the nodes created by this test thread issue JWTs instead of simple tokens.
    pub static JWT: Cell<bool> = const { Cell::new(false) };
}

/// Returns a JWT configuration with a fixed secret, which all nodes share.
fn shared_secret() -> Jwt {
    let read = |_: &str| Ok(b"secret".to_vec());
    Jwt::open("sign-method=HS256,priv-key=x", |_| unreachable!("the options contain no TTL"), read).unwrap()
}

/// A member under test, together with its clients. Clients are identified by their index.
pub struct Node {
    pub replica: Replica,
    /// The dispatcher that the clients are connected to.
    pub dispatcher: Front,
    /// Present only if the clients are on a frontend thread.
    frontend: Option<Home>,
    disk: MemDisk,
    pub now: Instant,
    clients: Vec<Client>,
    /// The component whose disk operations are blocked, and the operations that are waiting.
    held: (Option<Owner>, Vec<(Token, Op)>),
    /// The largest output buffer seen so far, in bytes.
    pub output_len_max: usize,
    config: replica::Config,
}

/// The additional state that is needed when the clients are on a frontend thread.
struct Home {
    /// The replica thread's dispatcher.
    replica_dispatcher: Front,
    /// The frontend thread's view of the store.
    read_view: Outpost,
    ways: Vec<Way>,
}

/// An internal connection from the frontend thread to the replica thread.
struct Way {
    line: Line,
    own: ConnId,
    /// Bytes from the replica thread that the frontend thread has not consumed yet.
    unheard: Vec<u8>,
}

impl Home {
    fn pin_view(&mut self) -> impl Backend {
        self.read_view.visit()
    }

    fn add_way(&mut self, now: Instant, clients: &mut Front) {
        let own = self.replica_dispatcher.accept(now, Wanted::Own);
        self.ways.push(Way { line: clients.pass_on(), own, unheard: Vec::new() });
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
    encoder: Encoder,
    decoder: Decoder,
    next_stream: u32,
    /// Bytes that have been received but not parsed yet.
    unread: Vec<u8>,
    streams: BTreeMap<u32, Stream>,
    /// Whether the client replenishes the flow-control windows as it receives data.
    grants: bool,
    closed: bool,
}

/// The response data and status that a call has received so far.
#[derive(Debug, Default)]
pub struct Stream {
    pub data: Vec<u8>,
    pub status: Option<u32>,
    pub message: String,
}

/// The gRPC status code and message of a failed call.
pub type Failure = (u32, String);

impl Node {
    pub fn new() -> Node {
        Node::with(|_| ())
    }

    pub fn with(change: impl FnOnce(&mut replica::Config)) -> Node {
        Node::open(MemDisk::new(), 1 << 40, Instant::now(), change)
    }

    /// Stops the member gracefully and starts it again from its disk, with empty caches.
    pub fn restart(mut self, change: impl FnOnce(&mut replica::Config)) -> Node {
        self.replica.stop();
        while !self.replica.is_stopped() {
            self.wait(Duration::from_millis(100));
            self.settle();
        }
        Node::open(self.disk, 1 << 41, self.now, change)
    }

    /// Reopens the member from its disk without a graceful stop, as the server does after receiving a Raft
    /// snapshot. All clients are disconnected.
    pub fn reopen(&mut self) {
        let (disk, config) = (std::mem::take(&mut self.disk), self.config.clone());
        *self = Node::open(disk, 1 << 42, self.now, |to| *to = config);
    }

    fn open(mut disk: MemDisk, nonce: u64, now: Instant, change: impl FnOnce(&mut replica::Config)) -> Node {
        let mut config = replica::Config::new(7, 8, 9);
        change(&mut config);
        let mut replica = open::open(config.clone(), &mut disk, None, nonce, now).unwrap().replica;
        let grpc = grpc::Config { http: h2::Config::default(), message_len_max: 2 << 20, route: lookup };
        let new_dispatcher = || {
            Front::new(service::Config {
                grpc,
                ops_max: 128,
                chunk_len: 20_000,
                version: "3.6.16".into(),
                storage_version: "3.6.0".into(),
                quota: 2 << 30,
                clock: service::Clock { at: now, unix_seconds: 1_800_000_000 },
                watch: engine::watch::Config::default(),
                leader_grace: Duration::from_secs(3),
                knows_by_certificate: true,
                jwt: JWT.get().then(|| Arc::new(shared_secret())),
            })
        };
        let (mut dispatcher, (clients, held)) = (new_dispatcher(), (Vec::new(), Default::default()));
        let frontend = ON_FRONTEND.get().then(|| {
            let read_view = replica.add_outpost().unwrap().expect("no entry is being applied");
            let mut frontend = Home { replica_dispatcher: new_dispatcher(), read_view, ways: Vec::new() };
            frontend.add_way(now, &mut dispatcher);
            frontend
        });
        let mut node =
            Node { replica, dispatcher, frontend, disk, now, clients, held, output_len_max: 0, config };
        node.settle();
        node
    }

    /// Opens a connection and completes the handshake. `window` is the initial window of its streams, in
    /// bytes.
    pub fn connect(&mut self, window: u32) -> usize {
        let conn = self.dispatcher.accept(self.now, Wanted::Calls);
        self.clients.push(Client {
            conn,
            encoder: Encoder::new(),
            decoder: Decoder::new(),
            next_stream: 1,
            unread: Vec::new(),
            streams: BTreeMap::new(),
            grants: true,
            closed: false,
        });
        let client = self.clients.len() - 1;
        let mut hello = frame::PREFACE.to_vec();
        let setting = [&4u16.to_be_bytes()[..], &window.to_be_bytes()].concat();
        frame::put(&mut hello, kind::SETTINGS, 0, 0, &setting);
        self.feed(client, &hello);
        self.settle();
        client
    }

    /// Delivers bytes from a client to the dispatcher.
    fn feed(&mut self, client: usize, bytes: &[u8]) {
        let mut input = bytes;
        let conn = self.clients[client].conn;
        let now = self.now;
        with_dispatcher!(self, |dispatcher, store| dispatcher.handle_input(now, conn, &mut input, store))
            .unwrap()
            .unwrap();
        assert!(input.is_empty(), "the dispatcher left {} bytes unconsumed", input.len());
    }

    /// Starts a call with a single request message and returns its stream ID.
    pub fn send(&mut self, client: usize, path: &str, request: &impl Message) -> u32 {
        self.send_with(client, path, &[], request)
    }

    pub fn send_with(
        &mut self,
        client: usize,
        path: &str,
        more: &[(&'static str, &str)],
        request: &impl Message,
    ) -> u32 {
        let stream = self.open_stream(client, path, more);
        self.push(client, stream, request, true);
        stream
    }

    /// Starts a call without sending a message and returns its stream ID.
    pub fn open_stream(&mut self, client: usize, path: &str, more: &[(&'static str, &str)]) -> u32 {
        let Client { encoder, next_stream, streams, .. } = &mut self.clients[client];
        let stream = *next_stream;
        *next_stream += 2;
        let mut fields = vec![
            (":method", &b"POST"[..]),
            (":scheme", b"http"),
            (":path", path.as_bytes()),
            ("te", b"trailers"),
            ("content-type", b"application/grpc"),
        ];
        fields.extend(more.iter().map(|(name, value)| (*name, value.as_bytes())));
        let (mut block, mut out) = (Vec::new(), Vec::new());
        encoder.encode(&fields, &mut block);
        frame::put(&mut out, kind::HEADERS, flag::END_HEADERS, stream, &block);
        streams.insert(stream, Stream::default());
        self.feed(client, &out);
        stream
    }

    /// Sends a request message, which is the last one if `ends` is set.
    pub fn push(&mut self, client: usize, stream: u32, request: &impl Message, ends: bool) {
        let mut message = Vec::new();
        grpc::frame::put(&mut message, false, |out| {
            request.encode(out).expect("encoding into a Vec cannot fail")
        });
        self.push_body(client, stream, &message, ends);
    }

    /// Sends raw request bytes in as many DATA frames as necessary, and ends the request if `ends` is set.
    pub fn push_body(&mut self, client: usize, stream: u32, body: &[u8], ends: bool) {
        let mut parts = body.chunks(frame::PAYLOAD_LEN_MAX).peekable();
        while let Some(part) = parts.next() {
            let ends = ends && parts.peek().is_none();
            let mut out = Vec::new();
            frame::put(&mut out, kind::DATA, if ends { flag::END_STREAM } else { 0 }, stream, part);
            self.feed(client, &out);
            if parts.peek().is_some() {
                self.flush(client);
            }
        }
    }

    /// Sends a request message and keeps the request stream open.
    pub fn say(&mut self, client: usize, stream: u32, request: &impl Message) {
        self.push(client, stream, request, false);
    }

    /// Ends the request stream of a call.
    pub fn half_close(&mut self, client: usize, stream: u32) {
        let mut out = Vec::new();
        frame::put(&mut out, kind::DATA, flag::END_STREAM, stream, &[]);
        self.feed(client, &out);
    }

    /// Removes and decodes the complete messages that a call has received.
    pub fn messages<M: Message + Default>(&mut self, client: usize, stream: u32) -> Vec<M> {
        let data = &mut self.stream(client, stream).data;
        let (mut found, mut at) = (Vec::new(), 0);
        while let Ok(grpc::frame::Parsed::Message { message, .. }) =
            grpc::frame::parse(&data[at..], usize::MAX)
        {
            found.push(M::decode(message).unwrap());
            at += grpc::frame::PREFIX_LEN + message.len();
        }
        data.drain(..at);
        found
    }

    /// Starts `count` calls and sends `len` bytes of each message, one byte less than its declared length.
    pub fn send_parts(&mut self, client: usize, path: &str, count: usize, len: usize) {
        let prefix = [&[0][..], &(len as u32 + 1).to_be_bytes()].concat();
        for _ in 0..count {
            let Client { encoder, next_stream, .. } = &mut self.clients[client];
            let stream = *next_stream;
            *next_stream += 2;
            let fields = [
                (":method", &b"POST"[..]),
                (":scheme", b"http"),
                (":path", path.as_bytes()),
                ("content-type", b"application/grpc"),
            ];
            let (mut block, mut out) = (Vec::new(), Vec::new());
            encoder.encode(&fields, &mut block);
            frame::put(&mut out, kind::HEADERS, flag::END_HEADERS, stream, &block);
            frame::put(&mut out, kind::DATA, 0, stream, &prefix);
            self.feed(client, &out);
            for part in vec![0; len].chunks(frame::PAYLOAD_LEN_MAX) {
                let mut out = Vec::new();
                frame::put(&mut out, kind::DATA, 0, stream, part);
                self.feed(client, &out);
                self.flush(client);
            }
        }
    }

    /// Returns the dispatcher's ID for a client's connection.
    pub fn conn(&self, client: usize) -> ConnId {
        self.clients[client].conn
    }

    /// Returns the bytes buffered for a client's connection, excluding the fixed cost of its streams.
    pub fn waiting_bytes(&mut self, client: usize) -> usize {
        let conn = self.clients[client].conn;
        self.dispatcher.waiting_bytes(conn)
    }

    /// Increases the flow-control window of one stream.
    pub fn widen(&mut self, client: usize, stream: u32, bytes: u32) {
        let mut out = Vec::new();
        frame::put(&mut out, kind::WINDOW_UPDATE, 0, stream, &bytes.to_be_bytes());
        self.feed(client, &out);
    }

    /// Cancels a call with `RST_STREAM`.
    pub fn cancel(&mut self, client: usize, stream: u32) {
        let mut out = Vec::new();
        frame::put(&mut out, kind::RST_STREAM, 0, stream, &8u32.to_be_bytes());
        self.feed(client, &out);
    }

    /// Closes a client's connection.
    pub fn close(&mut self, client: usize) {
        self.dispatcher.close(self.clients[client].conn);
        self.clients[client].closed = true;
    }

    /// Sets whether a client replenishes its flow-control windows as it receives data.
    pub fn grant(&mut self, client: usize, grants: bool) {
        self.clients[client].grants = grants;
    }

    /// Increases the flow-control windows of the connection and of one of its streams.
    pub fn open_windows(&mut self, client: usize, stream: u32, bytes: u32) {
        let mut out = Vec::new();
        frame::put(&mut out, kind::WINDOW_UPDATE, 0, 0, &bytes.to_be_bytes());
        frame::put(&mut out, kind::WINDOW_UPDATE, 0, stream, &bytes.to_be_bytes());
        self.feed(client, &out);
    }

    /// Blocks or unblocks the WAL's disk operations.
    pub fn hold_log(&mut self, hold: bool) {
        self.hold(hold.then_some(Owner::Log));
    }

    /// Completes all blocked disk operations, and from now on blocks those of `owner`.
    pub fn hold(&mut self, owner: Option<Owner>) {
        for (token, op) in std::mem::take(&mut self.held.1) {
            let outcome = self.disk.run(op);
            self.replica.on_disk(token, outcome).unwrap();
        }
        self.held.0 = owner;
    }

    /// Returns the number of forwarded calls that are open on the replica thread.
    pub fn calls_elsewhere(&mut self) -> usize {
        let frontend = self.frontend.as_mut().expect("the clients are on a frontend thread");
        let ways = frontend.ways.iter();
        ways.map(|way| {
            frontend
                .replica_dispatcher
                .conns
                .get_mut(way.own.0)
                .expect("the channel is open")
                .server
                .stream_count()
        })
        .sum()
    }

    /// Returns the number of open channels to the replica thread, and the number opened in total.
    pub fn ways(&self) -> (usize, u64) {
        let frontend = self.frontend.as_ref().expect("the clients are on a frontend thread");
        let newest = frontend.ways.last().expect("at least one channel is open");
        (frontend.ways.len(), newest.line.0 + 1)
    }

    /// Limits the disk's capacity to its current usage, and returns that usage in bytes.
    pub fn fill_disk(&mut self) -> u64 {
        let bytes = self.disk_bytes();
        self.disk.set_capacity(Some(bytes));
        bytes
    }

    /// Returns the total size of all files in bytes.
    pub fn disk_bytes(&mut self) -> u64 {
        self.disk.list().unwrap().iter().map(|(_, len)| len).sum()
    }

    /// Advances the simulated clock and runs the timers.
    pub fn wait(&mut self, time: Duration) {
        self.now += time;
        self.replica.handle_timeout(self.now);
        for client in self.clients.iter().filter(|client| !client.closed) {
            self.dispatcher.handle_timeout(self.now, client.conn).unwrap();
        }
    }

    /// Runs event-loop iterations until there is no more progress.
    pub fn settle(&mut self) {
        while self.turn() {}
    }

    /// Runs one iteration in the same order as the server's event loop. Returns `false` if there was no
    /// progress.
    pub fn turn(&mut self) -> bool {
        let Node { replica, dispatcher, frontend, .. } = self;
        let mut moved = dispatcher.has_slices();
        let dispatcher = frontend.as_mut().map_or(dispatcher, |frontend| &mut frontend.replica_dispatcher);
        moved |= dispatcher.has_slices();
        if let Some(due) = dispatcher.next_slice_at() {
            (self.now, moved) = (self.now.max(due), true);
        }
        replica.pin(dispatcher.oldest_pin(self.now));
        replica.turn(self.now).unwrap();
        dispatcher.run_slices(self.now, Budget::SLICE, replica).unwrap();
        dispatcher.run_watches(self.now, replica).unwrap();
        while let Some(event) = replica.poll_event() {
            dispatcher.on_event(self.now, event, replica).unwrap();
            moved = true;
        }
        while let Some(work) = dispatcher.poll_password() {
            dispatcher.on_password(self.now, work.run(4, [7; 16]), replica).unwrap();
            moved = true;
        }
        moved |= self.turn_elsewhere();
        while let Some(work) = self.replica.poll_work() {
            moved |= self.work(work);
        }
        let mut dirty = Vec::new();
        while let Some(conn) = self.dispatcher.poll_dirty() {
            dirty.push(conn);
        }
        for conn in dirty {
            let client = self.clients.iter().position(|client| client.conn == conn && !client.closed);
            if let Some(client) = client {
                moved |= self.flush(client);
            }
        }
        moved || self.replica.has_more()
    }

    /// Runs one iteration of the frontend thread, if there is one, and copies the bytes of its channels in
    /// both directions. Returns `false` if there was no progress.
    fn turn_elsewhere(&mut self) -> bool {
        let Node { replica, dispatcher, frontend: Some(frontend), now, .. } = self else { return false };
        let mut moved = false;
        while frontend.replica_dispatcher.poll_dirty().is_some() {}
        for way in &mut frontend.ways {
            let mut room = usize::MAX;
            let said = frontend.replica_dispatcher.output(way.own, replica, &mut room).unwrap();
            let len = said.len();
            way.unheard.extend(said);
            frontend.replica_dispatcher.consume_output(*now, way.own, len);
            let mut input = &way.unheard[..];
            dispatcher.hear_relay(*now, way.line, &mut input).unwrap();
            way.unheard = input.to_vec();
            moved |= len > 0;
        }
        let mut visit = frontend.read_view.visit();
        while let Some(event) = visit.poll_event() {
            dispatcher.on_event(*now, event, &mut visit).unwrap();
            moved = true;
        }
        dispatcher.run_slices(*now, Budget::SLICE, &mut visit).unwrap();
        dispatcher.run_watches(*now, &mut visit).unwrap();
        drop(visit);
        frontend.read_view.settle(dispatcher.oldest_pin(*now));
        for way in &frontend.ways {
            let asked = dispatcher.relay_output(way.line).to_vec();
            dispatcher.consume_relay_output(way.line, asked.len());
            let mut input = &asked[..];
            frontend.replica_dispatcher.handle_input(*now, way.own, &mut input, replica).unwrap().unwrap();
            assert!(input.is_empty(), "the replica thread left {} forwarded bytes unconsumed", input.len());
            moved |= !asked.is_empty();
        }
        if dispatcher.wants_line() {
            frontend.add_way(*now, dispatcher);
        }
        while let Some(idle) = dispatcher.poll_idle_line() {
            let index = frontend
                .ways
                .iter()
                .position(|way| way.line == idle)
                .expect("the idle channel was opened earlier");
            frontend.replica_dispatcher.close(frontend.ways.remove(index).own);
        }
        moved | frontend.read_view.has_asked() | frontend.read_view.has_events()
    }

    /// Performs one piece of the replica's background work. Returns `true` if that counts as progress.
    fn work(&mut self, work: Work) -> bool {
        match work {
            Work::Disk(token, op) => {
                if self.held.0 == Some(token.owner) {
                    self.held.1.push((token, op));
                    return false;
                }
                let outcome = self.disk.run(op);
                self.replica.on_disk(token, outcome).unwrap();
            }
            Work::Checkpoint(mut job) => {
                let outcome = job.run(&mut self.disk, || ());
                self.replica.on_checkpoint(job, outcome).unwrap();
            }
            Work::Prefault(prefault) => {
                self.replica.on_prefaulted(prefault.run().unwrap());
                return false;
            }
            Work::Populate(_) => unreachable!("the in-memory disk has no memory-mapped files"),
        }
        true
    }

    /// Delivers a client's output and runs iterations until neither makes progress.
    pub fn rest(&mut self, client: usize) {
        while self.flush(client) || self.turn() {}
    }

    /// Delivers a connection's output to its client, and feeds the client's replies back. Returns `false` if
    /// there was no output.
    fn flush(&mut self, client: usize) -> bool {
        let (mut moved, mut room) = (false, usize::MAX);
        loop {
            let conn = self.clients[client].conn;
            let output = with_dispatcher!(self, |dispatcher, store| dispatcher
                .output(conn, store, &mut room))
            .unwrap();
            let output = output.to_vec();
            let len = output.len();
            assert!(len <= OUTPUT_LEN_MAX, "{len} bytes of output");
            self.output_len_max = self.output_len_max.max(len);
            if len == 0 {
                return moved;
            }
            moved = true;
            let reply = self.clients[client].receive(&output);
            self.dispatcher.consume_output(self.now, conn, len);
            self.feed(client, &reply);
        }
    }

    /// Returns the data and status that a call has received so far.
    pub fn stream(&mut self, client: usize, stream: u32) -> &mut Stream {
        self.clients[client].streams.get_mut(&stream).expect("the stream was opened")
    }

    /// Removes a completed unary call and returns its result.
    pub fn answer<M: Message + Default>(&mut self, client: usize, stream: u32) -> Result<M, Failure> {
        let answer = self.clients[client].streams.remove(&stream).expect("the stream was opened");
        match answer.status.expect("the call has completed") {
            0 => {
                let (prefix, message) = answer.data.split_at(5);
                let len = u32::from_be_bytes([prefix[1], prefix[2], prefix[3], prefix[4]]) as usize;
                assert_eq!((prefix[0], len), (0, message.len()));
                Ok(M::decode(message).unwrap())
            }
            code => Err((code, answer.message)),
        }
    }

    /// Makes a unary call and returns its result.
    pub fn call<M: Message + Default>(
        &mut self,
        client: usize,
        path: &str,
        request: &impl Message,
    ) -> Result<M, Failure> {
        let stream = self.send(client, path, request);
        self.settle();
        self.answer(client, stream)
    }
}

impl Client {
    /// Parses the frames in `bytes` and returns the frames that the client sends in reply.
    fn receive(&mut self, bytes: &[u8]) -> Vec<u8> {
        self.unread.extend_from_slice(bytes);
        let unread = std::mem::take(&mut self.unread);
        let (mut rest, mut reply) = (&unread[..], Vec::new());
        while let Ok(Some(frame)) = Frame::take(&mut rest) {
            self.on_frame(frame, &mut reply);
        }
        self.unread = rest.to_vec();
        reply
    }

    fn on_frame(&mut self, frame: Frame<'_>, reply: &mut Vec<u8>) {
        let stream = self.streams.get_mut(&frame.stream);
        match frame.kind {
            kind::DATA => {
                let credit = (frame.payload.len() as u32).to_be_bytes();
                if let Some(stream) = stream {
                    stream.data.extend_from_slice(frame.payload);
                }
                if self.grants {
                    frame::put(reply, kind::WINDOW_UPDATE, 0, 0, &credit);
                    frame::put(reply, kind::WINDOW_UPDATE, 0, frame.stream, &credit);
                }
            }
            kind::HEADERS => {
                let mut fields = FieldList::new(1 << 20);
                self.decoder.decode(frame.payload, &mut fields).unwrap();
                let Some(stream) = stream else { return };
                for (name, value) in fields.iter_text() {
                    let text = String::from_utf8_lossy(value);
                    match name {
                        b"grpc-status" => stream.status = Some(text.parse().unwrap()),
                        b"grpc-message" => stream.message = text.into_owned(),
                        _ => {}
                    }
                }
            }
            kind::SETTINGS if !frame.has(flag::ACK) => frame::put(reply, kind::SETTINGS, flag::ACK, 0, &[]),
            kind::GOAWAY => panic!("{frame:?}"),
            _ => {}
        }
    }
}
