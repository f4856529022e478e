//! Tests of the gateway's WebSockets: errors, limits, backpressure and shutdown. The `tests` crate compares
//! ordinary use with etcd.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io::{self, Cursor};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use hyper::rt::{Read, ReadBufCursor, Write};
use serde_json::{Value, json};
use tungstenite::protocol::frame::coding::{Control, Data, OpCode};
use tungstenite::protocol::frame::{Frame, FrameHeader};

use super::{CALL_BYTES, GET_KEY, LIMIT_BYTES, Member, Node, SHARE_BYTES};
use crate::auth::{node_with_auth, token};
use crate::local::call_as;
use crate::watch_permissions::{PERMISSION_LOST, delete_ann};
use crate::{PUT, put};
use service::LocalCaller;
use service::http::access::AccessPolicy;
use service::http::endpoints::{Port, Traffic};
use service::http::serve::serve;

const WATCH_KEY: &str = r#"{"create_request":{"key":"a2V5"}}"#;
const REPLAY_KEY: &str = r#"{"create_request":{"key":"a2V5","start_revision":1}}"#;
pub(super) const TEXT: OpCode = OpCode::Data(Data::Text);
const CONTINUE: OpCode = OpCode::Data(Data::Continue);
pub(super) const PING: OpCode = OpCode::Control(Control::Ping);

/// A socket in memory.
#[derive(Default)]
pub(super) struct Pipe {
    pub to_server: RefCell<VecDeque<u8>>,
    pub to_client: RefCell<Vec<u8>>,
    /// Whether the socket accepts no output from the server.
    pub is_full: Cell<bool>,
    /// Whether the client has closed the socket.
    is_closed: Cell<bool>,
}

pub(super) struct ServerEnd(pub Rc<Pipe>);

impl Read for ServerEnd {
    fn poll_read(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        mut buffer: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        let mut input = self.0.to_server.borrow_mut();
        let len = input.len().min(buffer.remaining());
        buffer.put_slice(&input.drain(..len).collect::<Vec<_>>());
        if len > 0 || self.0.is_closed.get() { Poll::Ready(Ok(())) } else { Poll::Pending }
    }
}

impl Write for ServerEnd {
    fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if self.0.is_full.get() {
            return Poll::Pending;
        }
        self.0.to_client.borrow_mut().extend(bytes);
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// The client of a connection that a member serves.
pub(super) struct Client {
    member: Member,
    pub pipe: Rc<Pipe>,
    /// The server's task, or `None` after it has ended.
    connection: Option<Pin<Box<dyn Future<Output = io::Result<()>>>>>,
}

impl Client {
    /// Sends a handshake with the additional header lines `headers`, but does not run the server yet.
    pub(super) fn connect(member: &Member, path: &str, headers: &str) -> Client {
        let pipe = Rc::<Pipe>::default();
        let handshake = format!(
            "GET /v3/{path} HTTP/1.1\r\nHost: member:2379\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
             Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n{headers}\r\n"
        );
        pipe.to_server.borrow_mut().extend(handshake.bytes());
        let access = AccessPolicy { origins: vec!["http://allowed".into()], ..AccessPolicy::default() };
        let (io, backend) = (ServerEnd(Rc::clone(&pipe)), member.clone());
        let connection =
            async move { serve(io, &Port::Client(access, Traffic::Both), &backend, |_| ()).await };
        Client { member: member.clone(), pipe, connection: Some(Box::pin(connection)) }
    }

    pub(super) fn open(member: &Member, path: &str) -> Client {
        let mut client = Client::connect(member, path, "");
        assert_eq!(client.status(), 101);
        client
    }

    pub(super) fn poll_without_event_loop(&mut self) {
        let context = &mut Context::from_waker(Waker::noop());
        self.connection.take_if(|connection| connection.as_mut().poll(context).is_ready());
    }

    fn poll(&mut self) {
        self.poll_without_event_loop();
        self.member.0.borrow_mut().run_until_idle();
    }

    /// Runs the server for longer than any test needs, and returns whether the connection is still open.
    fn run(&mut self) -> bool {
        (0..500).for_each(|_| self.poll());
        self.connection.is_some()
    }

    /// Runs the server, removes the head of the HTTP response and returns its status code.
    fn status(&mut self) -> u16 {
        self.run();
        let mut output = self.pipe.to_client.borrow_mut();
        let len = output.windows(4).position(|bytes| bytes == b"\r\n\r\n").expect("a response was sent") + 4;
        String::from_utf8(output.drain(..len).collect()).unwrap()[9..12].parse().unwrap()
    }

    pub(super) fn send_bytes(&self, bytes: &[u8]) {
        self.pipe.to_server.borrow_mut().extend(bytes);
    }

    fn send(&self, text: &str) {
        self.send_bytes(&frame(TEXT, true, text.as_bytes()));
    }

    /// Runs the server and returns its complete frames. A close frame becomes its code, and a pong `"pong"`.
    pub(super) fn receive(&mut self) -> Vec<Value> {
        self.run();
        let mut output = Cursor::new(self.pipe.to_client.take());
        let mut frames = Vec::new();
        while let Some((header, len)) = FrameHeader::parse(&mut output).unwrap() {
            let mut payload = vec![0; len as usize];
            if io::Read::read_exact(&mut output, &mut payload).is_err() {
                break;
            }
            frames.push(match header.opcode {
                OpCode::Control(Control::Close) => json!(u16::from_be_bytes([payload[0], payload[1]])),
                OpCode::Control(Control::Pong) => json!("pong"),
                _ => serde_json::from_slice(&payload).unwrap(),
            });
        }
        frames
    }

    /// Returns the only message that the server sends before it closes the connection.
    fn receive_last(&mut self) -> Value {
        let [last] = self.receive().try_into().unwrap();
        assert!(!self.run(), "the connection is open after {last}");
        last
    }

    fn charged_bytes(&self) -> usize {
        self.member.0.borrow().dispatcher.usage().accounted_bytes
    }
}

fn header(opcode: OpCode, is_final: bool) -> FrameHeader {
    FrameHeader { opcode, is_final, mask: Some([1, 2, 3, 4]), ..FrameHeader::default() }
}

pub(super) fn frame(opcode: OpCode, is_final: bool, payload: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    Frame::from_payload(header(opcode, is_final), payload.to_vec().into()).format(&mut bytes).unwrap();
    bytes
}

/// Returns the header of a last frame of `len` bytes, without its payload.
fn announcement(opcode: OpCode, len: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    header(opcode, true).format(len, &mut bytes).unwrap();
    bytes
}

#[test]
fn origin_must_be_allowed_by_cors_or_be_the_server_itself() {
    let member = Member::with_value(1);
    for (origin, status) in
        [("http://allowed", 101), ("http://member:2379", 101), ("http://member:80", 403), ("null", 403)]
    {
        let mut client = Client::connect(&member, "watch", &format!("Origin: {origin}\r\n"));
        assert_eq!(client.status(), status, "{origin}");
    }
}

#[test]
fn handshake_and_early_request_survive_a_full_socket() {
    let mut client = Client::connect(&Member::with_value(1), "watch", "");
    client.pipe.is_full.set(true);
    client.send(WATCH_KEY);
    assert!(client.run());
    client.pipe.is_full.set(false);
    assert_eq!(client.status(), 101);
    assert_eq!(client.receive()[0]["result"]["created"], true);
}

#[test]
fn message_may_arrive_one_byte_at_a_time() {
    let mut client = Client::open(&Member::with_value(1), "watch");
    let (start, end) = WATCH_KEY.as_bytes().split_at(5);
    let frames = [frame(TEXT, false, start), frame(PING, true, b""), frame(CONTINUE, true, end)];
    for byte in frames.concat() {
        client.send_bytes(&[byte]);
        client.poll();
    }
    let [pong, created] = client.receive().try_into().unwrap();
    assert_eq!((pong, &created["result"]["created"]), (json!("pong"), &json!(true)));
}

#[test]
fn unary_call_gets_one_message_and_then_the_connection_closes() {
    let member = Member::with_value(1);
    for (request, field, expected) in
        [(GET_KEY, "count", json!("1")), ("{}", "code", json!(3)), ("x", "code", json!(3))]
    {
        let mut client = Client::open(&member, "kv/range");
        client.send(request);
        assert_eq!(client.receive_last()[field], expected, "{request}");
    }
}

#[test]
fn every_way_of_ending_the_connection_cancels_its_watchers() {
    let member = Member::with_value(1);
    let watchers = || member.0.borrow().dispatcher.stats().watches.watchers;
    let too_long = [frame(TEXT, false, b" "), announcement(CONTINUE, LIMIT_BYTES as u64)].concat();
    for (input, pointer, expected) in [
        (frame(TEXT, true, b"not JSON"), "/error/code", 3),
        (frame(TEXT, true, br#"{"create_request":7}"#), "/error/code", 3),
        (announcement(TEXT, LIMIT_BYTES as u64 + 1), "/error/code", 8),
        (announcement(TEXT, u64::MAX), "/error/code", 8),
        (too_long, "/error/code", 8),
        (frame(OpCode::Control(Control::Close), true, &1000_u16.to_be_bytes()), "", 1000),
        (frame(CONTINUE, true, b"{}"), "", 1002),
        (frame(PING, false, b""), "", 1002),
        (frame(TEXT, true, b"\xff"), "", 1007),
    ] {
        let mut client = Client::open(&member, "watch");
        client.send(WATCH_KEY);
        assert_eq!((client.receive().len(), watchers()), (1, 1));
        client.send_bytes(&input);
        assert_eq!(client.receive_last().pointer(pointer), Some(&json!(expected)), "{input:?}");
        assert_eq!((watchers(), client.charged_bytes()), (0, 0));
    }
    let mut client = Client::open(&member, "watch");
    client.send(WATCH_KEY);
    assert!(client.run());
    client.pipe.is_closed.set(true);
    assert_eq!((client.run(), watchers()), (false, 0));
}

#[test]
fn incomplete_message_is_charged_for_the_bytes_that_have_arrived() {
    let padding = vec![b' '; 3 * SHARE_BYTES];
    let unfinished_frame = [announcement(TEXT, padding.len() as u64 + 1), padding.clone()].concat();
    for (start, end) in [(unfinished_frame, None), (frame(TEXT, false, &padding), Some(WATCH_KEY))] {
        let member = Member::with_value(1);
        let mut client = Client::open(&member, "watch");
        client.send_bytes(&start[..20]);
        assert!(client.run() && client.charged_bytes() < CALL_BYTES + 1000);
        client.send_bytes(&start[20..]);
        assert!(client.run() && client.charged_bytes() > padding.len());
        if let Some(end) = end {
            client.send_bytes(&frame(CONTINUE, true, end.as_bytes()));
            assert!(client.receive().len() == 1 && client.charged_bytes() < CALL_BYTES + 1000);
            client.send_bytes(&start);
            client.run();
        }
        let others = member.fill_memory();
        assert_eq!(client.receive_last()["error"]["code"], 8);
        member.assert_unaffected(others);
    }
}

#[test]
fn long_response_stays_charged_until_it_is_read_or_evicted() {
    for is_memory_full in [false, true] {
        let member = Member::with_value(3 * SHARE_BYTES);
        let mut client = Client::open(&member, "kv/range");
        client.pipe.is_full.set(true);
        client.send(GET_KEY);
        assert!(client.run() && client.charged_bytes() > 3 * SHARE_BYTES);
        if is_memory_full {
            let others = member.fill_memory();
            assert!(!client.run());
            member.assert_unaffected(others);
        } else {
            client.pipe.is_full.set(false);
            assert_eq!(client.receive_last()["kvs"][0]["value"], "dnZ2".repeat(SHARE_BYTES));
        }
    }
}

#[test]
fn client_that_does_not_read_is_not_read_from_and_loses_nothing() {
    const COUNT: usize = 1000;
    let padded = format!("{REPLAY_KEY:125}");
    for (opcode, responses) in [(PING, COUNT), (TEXT, 2 * COUNT)] {
        let mut client = Client::open(&Member::with_value(1), "watch");
        client.pipe.is_full.set(true);
        let input = frame(opcode, true, padded.as_bytes()).repeat(COUNT);
        client.send_bytes(&input);
        assert!(client.run());
        assert!(client.pipe.to_server.borrow().len() > input.len() / 2, "{opcode}");
        client.pipe.is_full.set(false);
        assert_eq!(client.receive().len(), responses, "{opcode}");
    }
}

#[test]
fn busy_connection_lets_other_tasks_run() {
    let mut client = Client::open(&Member::with_value(1), "watch");
    client.send_bytes(&frame(OpCode::Control(Control::Pong), true, b"").repeat(2000));
    client.poll();
    assert!(!client.pipe.to_server.borrow().is_empty());
}

#[test]
fn shutdown_ends_a_watch_even_before_its_first_request() {
    for request in [WATCH_KEY, ""] {
        let member = Member(Rc::new(RefCell::new(Node::new())));
        let mut client = Client::open(&member, "watch");
        client.send(request);
        client.receive();
        let now = member.0.borrow().now;
        member.0.borrow_mut().dispatcher.shutdown(now);
        assert_eq!(client.receive_last()["error"]["code"], 14, "{request}");
        assert_eq!(member.0.borrow().dispatcher.connections().local().count(), 0);
    }
}

#[test]
fn watches_over_json_and_websockets_end_when_their_user_is_deleted() {
    let (mut node, client) = node_with_auth();
    let token = token(&mut node, client, "ann");
    let member = Member(Rc::new(RefCell::new(node)));
    let request = r#"{"create_request":{"key":"YQ=="}}"#;
    let mut websocket = Client::connect(&member, "watch", &format!("Cookie: token={token}\r\n"));
    assert_eq!(websocket.status(), 101);
    websocket.send(request);
    assert_eq!(websocket.receive()[0]["result"]["created"], true);
    let mut post = Client::connect(&member, "watch", "");
    let head = format!("POST /v3/watch HTTP/1.1\r\nHost: member\r\nAuthorization: {token}");
    let text = format!("{head}\r\nContent-Length: {}\r\n\r\n{request}", request.len());
    post.pipe.to_server.replace(text.into_bytes().into());
    assert_eq!(post.status(), 200);
    {
        let node = &mut *member.0.borrow_mut();
        delete_ann(node);
        call_as::<()>(node, LocalCaller::Member, PUT, &put("a", "secret")).unwrap();
        node.advance_time(Duration::from_secs(5));
    }
    let error = websocket.receive_last();
    assert_eq!((&error["error"]["code"], &error["error"]["message"]), (&json!(14), &json!(PERMISSION_LOST)));
    post.run();
    let body = String::from_utf8(post.pipe.to_client.take()).unwrap();
    assert!(body.contains(PERMISSION_LOST) && !body.contains("events"), "{body}");
}
