//! Tests that the JSON gateway's requests and responses count against the memory limit for clients.

mod admission;
mod websocket;

use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::io;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use hyper::body::{Body, Frame};
use hyper::rt::{Read, ReadBufCursor, Write};
use net::grpc::{Code, LocalCall, Metadata};

use super::node::{CLIENT_MEMORY, Member, Node};
use super::{PUT, WINDOW, put};
use service::http::access::AccessPolicy;
use service::http::endpoints::{Port, Traffic};
use service::http::gateway::{self, GatewayResponse};
use service::http::io::Rewind;
use service::http::serve::serve;
use service::{ClientMemory, LocalCaller};

/// The memory that each of the other clients holds.
const SHARE_BYTES: usize = 128 << 10;
const LIMIT_BYTES: usize = 32 * SHARE_BYTES;

/// The fixed charge of a local call.
const CALL_BYTES: usize = 2 << 10;

/// The socket of an HTTP/1 client that has sent its request, and that reads only while `is_reading` is set.
#[derive(Default)]
struct Socket {
    is_reading: Cell<bool>,
    received: RefCell<String>,
}

impl Read for &Socket {
    fn poll_read(self: Pin<&mut Self>, _: &mut Context<'_>, _: ReadBufCursor<'_>) -> Poll<io::Result<()>> {
        Poll::Pending
    }
}

impl Write for &Socket {
    fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if !self.is_reading.get() {
            return Poll::Pending;
        }
        self.received.borrow_mut().push_str(std::str::from_utf8(bytes).unwrap());
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// A request body that arrives in one frame, and then either ends or stalls.
struct Upload {
    text: Option<Bytes>,
    stalls: bool,
}

impl Body for Upload {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        match self.text.take() {
            None if self.stalls => Poll::Pending,
            text => Poll::Ready(text.map(|text| Ok(Frame::data(text)))),
        }
    }
}

impl Member {
    /// Starts a member whose key `key` has a value of `len` bytes.
    fn with_value(len: usize) -> Member {
        CLIENT_MEMORY.set(Some(Arc::new(ClientMemory::new(LIMIT_BYTES))));
        let mut node = Node::new();
        let client = node.connect(WINDOW);
        node.call::<()>(client, PUT, &put("key", &"v".repeat(len))).unwrap();
        Member(Rc::new(RefCell::new(node)))
    }

    /// Charges a new call of the client with the number `client` with `bytes` bytes, without allocating them.
    fn hold(&self, client: usize, bytes: usize) -> LocalCall {
        let caller = LocalCaller::Client(Metadata::default(), Some(([10, 0, 0, client as u8], 1).into()));
        let now = self.0.borrow().now;
        let call = self.0.borrow_mut().dispatcher.connections_mut().call_local(now, PUT, caller).unwrap();
        call.charge(bytes);
        self.0.borrow_mut().run_until_idle();
        call
    }

    /// Lets other clients hold all memory except for two shares.
    fn fill_memory(&self) -> Vec<LocalCall> {
        (2..LIMIT_BYTES / SHARE_BYTES).map(|client| self.hold(client, SHARE_BYTES - CALL_BYTES)).collect()
    }

    fn run<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        for _ in 0..20 {
            let polled = work.as_mut().poll(&mut Context::from_waker(Waker::noop()));
            self.0.borrow_mut().run_until_idle();
            if let Poll::Ready(output) = polled {
                return output;
            }
        }
        panic!("the request does not complete");
    }

    fn post(&self, path: &str, text: &str, stalls: bool) -> GatewayResponse<Member> {
        let upload = Upload { text: Some(Bytes::copy_from_slice(text.as_bytes())), stalls };
        let body = async |call: &LocalCall| gateway::read_body(upload, LIMIT_BYTES, call, &|_| ()).await;
        self.run(gateway::respond("POST", path, |_| None, body, self))
    }

    fn status_of(&self, path: &str, text: &str, stalls: bool) -> u16 {
        match self.post(path, text, stalls) {
            GatewayResponse::Complete(head)
            | GatewayResponse::Withheld(head)
            | GatewayResponse::Large(head, _)
            | GatewayResponse::Streamed(head, _) => head.status,
        }
    }

    fn assert_unaffected(&self, others: Vec<LocalCall>) {
        let context = &mut Context::from_waker(Waker::noop());
        assert!(others.iter().all(|call| call.poll_charged(context) == Poll::Ready(Ok(()))));
        drop(others);
        let node = &mut *self.0.borrow_mut();
        node.run_until_idle();
        assert_eq!(node.dispatcher.usage().accounted_bytes, 0);
    }
}

const GET_KEY: &str = r#"{"key":"a2V5"}"#;

#[test]
fn request_body_over_the_memory_limit_gets_status_429() {
    let member = Member::with_value(1);
    let padded = GET_KEY.to_owned() + &" ".repeat(3 * SHARE_BYTES);
    assert_eq!(member.status_of("kv/range", &padded, false), 200);
    let others = member.fill_memory();
    assert_eq!(member.status_of("kv/range", &padded, false), 429);
    assert_eq!(member.status_of("kv/range", &padded, true), 429);
    assert_eq!(member.status_of("kv/range", GET_KEY, false), 200);
    member.assert_unaffected(others);
}

#[test]
fn evicted_request_is_reported_with_the_address_of_its_client() {
    let (member, remote) = (Member::with_value(1), "192.0.2.1:5000".parse().ok());
    let others = member.fill_memory();
    let node = &mut *member.0.borrow_mut();
    let caller = LocalCaller::Client(Metadata::default(), remote);
    let call = node.dispatcher.connections_mut().call_local(node.now, PUT, caller).unwrap();
    call.charge(3 * SHARE_BYTES);
    node.run_until_idle();
    assert_eq!(
        node.dispatcher.connections_mut().admission_mut().take_rejections(),
        [(net::h2::abuse::MEMORY_FULL_ALL, remote)]
    );
    assert_eq!(
        (
            node.dispatcher.connections_mut().admission_mut().take_rejections(),
            node.dispatcher.connections_mut().admission_mut().poll_evicted()
        ),
        (vec![], None)
    );
    drop(others);
}

#[test]
fn response_over_the_memory_limit_gets_status_429() {
    // The shorter value fits as a message, but not while it is converted to JSON.
    for len in [SHARE_BYTES, 3 * SHARE_BYTES] {
        let member = Member::with_value(len);
        assert_eq!(member.status_of("kv/range", GET_KEY, false), 200);
        let others = member.fill_memory();
        assert_eq!(member.status_of("kv/range", GET_KEY, false), 429);
        member.assert_unaffected(others);
    }
}

#[test]
fn stream_over_the_memory_limit_ends_with_an_error_line() {
    let member = Member::with_value(SHARE_BYTES);
    let others = member.fill_memory();
    let request = r#"{"create_request":{"key":"a2V5","start_revision":1}}"#;
    let GatewayResponse::Streamed(_, mut lines) = member.post("watch", request, false) else {
        panic!("the watch was not created")
    };
    let all: Vec<_> =
        std::iter::from_fn(|| member.run(std::future::poll_fn(|context| lines.poll_line(context)))).collect();
    assert!(all.len() == 2 && all[1].starts_with(r#"{"error":{"code":8,"#), "{all:?}");
    assert_eq!(member.0.borrow().dispatcher.stats().watches.watchers, 0);
    member.assert_unaffected(others);
}

#[test]
fn stored_response_is_charged_until_it_is_taken_or_evicted() {
    let member = Member::with_value(1);
    let (taken, stalled) = (member.hold(0, 0), member.hold(1, 0));
    taken.store(b"abc".to_vec());
    assert_eq!((taken.take_stored(2), taken.take_stored(2)), (Ok(b"ab".to_vec()), Ok(b"c".to_vec())));
    drop(taken);
    stalled.store(vec![0; 3 * SHARE_BYTES]);
    let others = member.fill_memory();
    assert_eq!(stalled.take_stored(1).unwrap_err().code, Code::ResourceExhausted);
    member.assert_unaffected(others);
}

#[test]
fn http1_response_stays_charged_until_its_client_has_read_it() {
    let watch = r#"{"create_request":{"key":"a2V5","start_revision":1}}"#;
    // "dnZ2" is the base64 encoding of "vvv".
    let (value_len, port) = (3 * SHARE_BYTES, Port::Client(AccessPolicy::default(), Traffic::Both));
    for (path, body) in [("kv/range", GET_KEY), ("watch", watch)] {
        for is_memory_full in [false, true] {
            let (member, socket) = (Member::with_value(value_len), Socket::default());
            let request = format!(
                "POST /v3/{path} HTTP/1.1\r\nHost: a\r\nContent-Length: {}\r\n\r\n{body}",
                body.len()
            );
            let mut connection = pin!(serve(Rewind::new(request.into(), &socket), &port, &member, |_| ()));
            let mut is_closed = || {
                (0..20).any(|_| {
                    member.0.borrow_mut().run_until_idle();
                    connection.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_ready()
                })
            };
            let charged = || member.0.borrow().dispatcher.usage().accounted_bytes;
            assert!(!is_closed() && charged() > value_len, "{path}: {} bytes are charged", charged());
            let others = if is_memory_full { member.fill_memory() } else { Vec::new() };
            socket.is_reading.set(true);
            assert_eq!(is_closed(), is_memory_full, "{path}");
            let is_complete = socket.received.borrow().contains(r#"dnZ2"}"#);
            assert_eq!(is_complete, !is_memory_full, "{path}");
            // A watch that is still open remains charged for its call and for the record of its watcher.
            let watcher_bytes = (CALL_BYTES + 512) * member.0.borrow().dispatcher.stats().watches.watchers;
            assert!(
                charged() < others.len() * SHARE_BYTES + watcher_bytes + 100,
                "{path}: {} bytes are charged",
                charged()
            );
        }
    }
}
