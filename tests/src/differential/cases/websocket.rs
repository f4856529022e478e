//! Cases for WebSockets on the JSON gateway (rows `http/websocket`).

use std::io;
use std::net::SocketAddr;

use serde_json::{Value, json};
use tungstenite::Message;
use tungstenite::protocol::CloseFrame;
use tungstenite::protocol::frame::Frame;
use tungstenite::protocol::frame::coding::{CloseCode, Data, OpCode};

use crate::harness::proto::etcdserverpb::{LeaseGrantRequest, PutRequest};
use crate::harness::websocket::WebSocketClient;
use crate::harness::wire::{ByteStream, Request, connect};

use super::super::auth;
use super::super::http1::http1_with_body;
use super::super::pair::Pair;
use super::Case;
use super::gateway::mask;

/// A request that watches the key `a`.
const WATCH_A: &str = r#"{"create_request":{"key":"YQ=="}}"#;

pub(super) const CASES: &[Case] = &[
    Case {
        rows: &["http/websocket/handshake"],
        run: |p| {
            for header in [
                ("Connection", "keep-alive, upgrade"),
                ("Upgrade", "WebSocket"),
                ("Sec-WebSocket-Extensions", "permessage-deflate"),
                ("Sec-WebSocket-Protocol", "chat"),
                ("Sec-WebSocket-Protocol", "Bearer, token"),
                ("Sec-WebSocket-Version", "8, 13"),
                ("Sec-WebSocket-Version", "8"),
                ("Sec-WebSocket-Key", "c2hvcnQ="),
                ("Sec-WebSocket-Key", ""),
                ("Host", "other.host"),
            ] {
                Sockets::open(p, "GET /v3/watch", |_| vec![(header.0, header.1.into())]);
            }
            Sockets::open(p, "GET /v3/watch", |_| {
                vec![("Host", "own.host".into()), ("Origin", "http://own.host".into())]
            });
            for request in
                ["POST /v3/watch", "OPTIONS /v3/watch", "GET /v3/watch?method=PUT", "GET /v2/watch"]
            {
                Sockets::open(p, request, |_| Vec::new());
            }
            let mut sockets = Sockets::open_as_user(p, "/v3/nothing");
            sockets.receive(p);
            sockets.expect_closed(p);
        },
    },
    Case {
        rows: &["http/websocket/watch"],
        run: |p| {
            let mut sockets = Sockets::open_as_user(p, "/v3/watch");
            let created = sockets.exchange(p, WATCH_A);
            p.expect(created["result"]["created"] == true, "the watcher is created");
            let prefix = json!({ "key": "Yg==", "range_end": "Yw==", "watch_id": 7, "prev_kv": true });
            for _ in 0..2 {
                sockets.exchange(p, json!({ "create_request": prefix }).to_string());
            }
            // The lengths of these responses need each of the three encodings that a frame header has.
            for (key, len) in [("a", 1), ("b1", 1000), ("b1", 100_000)] {
                put(p, key, len);
                sockets.receive(p);
            }
            sockets.exchange(p, r#"{"progress_request":{}}"#);
            sockets.exchange(p, r#"{"cancel_request":{"watch_id":7}}"#);
            put(p, "b2", 1);
            put(p, "a", 2);
            sockets.receive(p);
            sockets.exchange(p, r#"{"create_request":{"key":"YjI=","start_revision":1}}"#);
            sockets.receive(p);
        },
    },
    Case {
        rows: &["http/websocket/keepalive"],
        run: |p| {
            p.succeeds(LeaseGrantRequest { id: 1, ttl: 1000 });
            p.succeeds(LeaseGrantRequest { id: 2, ttl: 2000 });
            let mut sockets = Sockets::open_as_user(p, "/v3beta/lease/keepalive");
            let renewed = sockets.exchange(p, r#"{"ID":1}"#);
            p.expect(renewed["result"]["TTL"] == "1000", "the lease is renewed");
            sockets.exchange(p, r#"{"ID":"3"}"#);
            sockets.exchange(p, r#"{"ID":2} {"ID":1}"#);
            sockets.receive(p);
        },
    },
    Case {
        rows: &["http/websocket/frames"],
        run: |p| {
            for close in [None, Some(CloseFrame { code: CloseCode::Away, reason: "bye".into() })] {
                let mut sockets = Sockets::open_as_user(p, "/v3/watch");
                sockets.exchange(p, Message::Ping("first".into()));
                sockets.send(p, "");
                sockets.send(p, Message::Pong("unsolicited".into()));
                sockets.exchange(p, Message::binary(WATCH_A));
                let (start, end) = WATCH_A.split_at(9);
                sockets.send(p, Message::Frame(Frame::message(start, OpCode::Data(Data::Text), false)));
                sockets.exchange(p, Message::Ping("between fragments".into()));
                sockets.exchange(p, Message::Frame(Frame::message(end, OpCode::Data(Data::Continue), true)));
                sockets.exchange(p, Message::Close(close));
                sockets.expect_closed(p);
            }
        },
    },
];

/// Cases that enable authentication.
pub(super) const AUTH: &[Case] = &[Case {
    rows: &["http/websocket/auth"],
    run: |p| {
        for call in auth::setup_calls() {
            p.succeeds(call);
        }
        let tokens = p.addresses().map(|address| log_in(address).unwrap_or_default());
        for (name, value, is_accepted) in [
            ("Sec-WebSocket-Protocol", "Bearer, TOKEN", true),
            ("Sec-WebSocket-Protocol", "Bearer,TOKEN", true),
            ("Sec-WebSocket-Protocol", "chat, Bearer, TOKEN", true),
            ("Cookie", "other=1; token=TOKEN", true),
            ("Cookie", "token=\"TOKEN\"", true),
            ("Cookie", "other=TOKEN", false),
            ("Cookie", "token=wrong", false),
            ("Sec-WebSocket-Protocol", "Bearer, wrong", false),
            ("Sec-WebSocket-Protocol", "chat", false),
            ("Authorization", "TOKEN", false),
            ("Grpc-Metadata-Token", "TOKEN", false),
        ] {
            let headers = |side: usize| vec![(name, value.replace("TOKEN", &tokens[side]))];
            let response = Sockets::open(p, "GET /v3/watch", headers).exchange(p, WATCH_A);
            let text = format!("whether `{name}: {value}` is accepted");
            p.expect(response["result"]["canceled"].is_null() == is_accepted, &text);
        }
    },
}];

/// Returns a token for `root` from the server at `address`.
fn log_in(address: SocketAddr) -> Option<String> {
    let request = json!({ "name": auth::ROOT, "password": auth::PASSWORD }).to_string();
    let response = http1_with_body(address, "POST", "/v3/auth/authenticate", &[], &request);
    let response: Value = serde_json::from_str(&response.ok()?.body).ok()?;
    Some(response["token"].as_str()?.to_owned())
}

fn put(p: &mut Pair, key: &'static str, len: usize) {
    p.succeeds(PutRequest { key: key.into(), value: vec![b'v'; len].into(), ..Default::default() });
}

/// One WebSocket to each server of a pair. Everything that they receive is compared.
struct Sockets([io::Result<WebSocketClient<Box<dyn ByteStream>>>; 2]);

impl Sockets {
    /// Sends a handshake to each server and compares the responses. `headers` returns the extra headers for the
    /// reference (0) or the subject (1).
    fn open(p: &mut Pair, request: &str, headers: impl Fn(usize) -> Vec<(&'static str, String)>) -> Sockets {
        let mut sockets = Sockets([0, 1].map(|side| {
            let stream = connect(p.addresses()[side], "http/1.1")?;
            let headers = headers(side);
            let headers: Vec<_> = headers.iter().map(|(name, value)| (*name, value.as_str())).collect();
            WebSocketClient::open(stream, request, &headers)
        }));
        sockets.compare(p, &format!("{request} {:?}", headers(0)), |client| Ok(json!(client.head)));
        sockets
    }

    /// Opens WebSockets at `path`, with the pair's default token if authentication is enabled.
    fn open_as_user(p: &mut Pair, path: &str) -> Sockets {
        let requests = p.requests(&Request::json(path, ""));
        Sockets::open(p, &format!("GET {path}"), |side| {
            let tokens = requests[side].1.headers.iter().filter(|(name, _)| name == "token");
            tokens.map(|(_, token)| ("Sec-WebSocket-Protocol", format!("Bearer, {token}"))).collect()
        })
    }

    /// Runs `step` on both WebSockets, compares the results, and returns that of the reference.
    fn compare(
        &mut self,
        p: &mut Pair,
        what: &str,
        step: impl Fn(&mut WebSocketClient<Box<dyn ByteStream>>) -> io::Result<Value>,
    ) -> Value {
        let [expected, found] = self.0.each_mut().map(|client| {
            let client = client.as_mut().map_err(|error| error.to_string())?;
            let mut value = step(client).map_err(|error| error.to_string())?;
            mask(&mut value);
            Ok::<_, String>(value)
        });
        p.compare_values(what, &expected, &found);
        p.expect(expected.is_ok(), &format!("{what} succeeds"));
        expected.unwrap_or_default()
    }

    fn send(&mut self, p: &mut Pair, message: impl Into<Message>) {
        let message = message.into();
        self.compare(p, &format!("send {message:?}"), |client| client.send(message.clone()).map(Value::from));
    }

    fn receive(&mut self, p: &mut Pair) -> Value {
        self.compare(p, "receive", WebSocketClient::receive)
    }

    /// Sends `message` and receives one message.
    fn exchange(&mut self, p: &mut Pair, message: impl Into<Message>) -> Value {
        self.send(p, message);
        self.receive(p)
    }

    fn expect_closed(&mut self, p: &mut Pair) {
        let is_closed = self.compare(p, "wait for the end", |client| Ok(client.is_closed_by_server().into()));
        p.expect(is_closed == true, "the server closes the connection");
    }
}
