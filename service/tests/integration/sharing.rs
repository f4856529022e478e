//! Tests that no kind of call can starve another, on one connection or on two.
//!
//! Each run keeps two loads going behind one bottleneck. It proceeds in *steps*, in each of which the bottleneck lets
//! one turn pass. A *round* has as many steps as it takes to give every stream a turn, and every stream must advance in
//! each round.

use std::task::{Context, Poll, Waker};

use net::grpc::CallHandle;
use net::h2::TURN_BYTES;
use net::pb::etcdserverpb::{self as pb, watch_request::RequestUnion};
use service::ConnKind;
use storage::sched::{BYTES_PER_UNIT, QUANTUM, Share};

use super::fairness::on_both_threads;
use super::node::Node;
use super::{PUT, RANGE, WINDOW, fill, get, put, range};

/// The number and the size of the values that lists, snapshots and watches read.
const KEY_COUNT: usize = 40;
const VALUE_BYTES: usize = 10_000;

/// The steps that a request takes before its response can be sent.
const REQUEST_STEPS: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// A get of a value of this many bytes.
    Get(usize),
    Watch,
    Renewals,
    List,
    Snapshot,
    LargePut,
    JsonStream,
}

/// Each load is a kind of call, and the number of them that are in flight.
const LOADS: [(Kind, usize); 9] = [
    (Kind::Get(400), 60),
    (Kind::Get(4096), 20),
    (Kind::Watch, 1),
    (Kind::Renewals, 1),
    (Kind::List, 1),
    (Kind::List, 3),
    (Kind::Snapshot, 1),
    (Kind::LargePut, 2),
    (Kind::JsonStream, 1),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bottleneck {
    Window,
    Socket,
    Thread,
}

impl Bottleneck {
    /// Returns the bytes of one turn.
    fn turn_bytes(self) -> usize {
        if self == Bottleneck::Window { TURN_BYTES } else { QUANTUM as usize * BYTES_PER_UNIT }
    }

    /// Returns the steps for which a stream may wait beside the calls of `kinds`.
    fn wait_steps_max(self, kinds: impl Iterator<Item = Kind>) -> usize {
        let bytes_of = |kind| match kind {
            Kind::Get(len) => len + 100,
            Kind::Renewals | Kind::LargePut => 100,
            Kind::Watch | Kind::List | Kind::Snapshot | Kind::JsonStream => self.turn_bytes(),
        };
        let round_steps = kinds.map(bytes_of).sum::<usize>().div_ceil(self.turn_bytes());
        // The output buffer holds four turns. A stream waits until it is empty, and may then be the last one in it.
        let buffer_steps = if self == Bottleneck::Socket { 8 } else { 0 };
        REQUEST_STEPS + round_steps + buffer_steps
    }
}

/// One call in flight, which is replaced when it ends.
struct Call {
    kind: Kind,
    client: usize,
    stream: u32,
    /// The server's end of a JSON stream, which the test fills.
    json: Option<CallHandle>,
    received_bytes: usize,
    waited_steps: usize,
}

impl Call {
    fn start(node: &mut Node, client: usize, kind: Kind) -> Call {
        let mut json = None;
        let stream = match kind {
            Kind::Get(len) => node.send(client, RANGE, &get(&len.to_string())),
            Kind::List => node.send(client, RANGE, &range("k", "l")),
            Kind::Snapshot => node.send(client, "/etcdserverpb.Maintenance/Snapshot", &()),
            Kind::LargePut => node.send(client, PUT, &put("large", &"v".repeat(20_000))),
            Kind::Renewals => node.send(client, "/etcdserverpb.Lease/LeaseKeepAlive", &()),
            Kind::Watch => {
                let (key, range_end) = ("k".into(), "l".into());
                let create =
                    pb::WatchCreateRequest { key, range_end, start_revision: 1, ..Default::default() };
                let request_union = Some(RequestUnion::CreateRequest(create));
                node.send(client, "/etcdserverpb.Watch/Watch", &pb::WatchRequest { request_union })
            }
            Kind::JsonStream => {
                let stream =
                    node.send_with(client, "/v3/watch", &[("content-type", "application/json")], &());
                let conn = node.conn(client);
                let mut http = node.dispatcher.connections_mut().http(conn);
                let request = http.poll_request().expect("the request is not a gRPC call");
                http.begin_response(request.call, 200, []);
                json = Some(request.call);
                stream
            }
        };
        Call { kind, client, stream, json, received_bytes: 0, waited_steps: 0 }
    }

    /// Takes what has arrived in a step, and makes sure that the stream has more to send.
    fn on_step(&mut self, node: &mut Node) {
        let stream = node.stream(self.client, self.stream);
        let len = std::mem::take(&mut stream.body).len();
        self.received_bytes += len;
        self.waited_steps = if len > 0 { 0 } else { self.waited_steps + 1 };
        assert_eq!(stream.status.unwrap_or(0), 0, "{:?}: {}", self.kind, stream.message);
        if stream.end.is_some() || self.kind == Kind::Watch && self.received_bytes > KEY_COUNT * VALUE_BYTES {
            *self = Call::start(node, self.client, self.kind);
        }
        let conn = node.conn(self.client);
        let mut http = node.dispatcher.connections_mut().http(conn);
        if let Some(call) = self.json
            && http.poll_writable(call, &mut Context::from_waker(Waker::noop())) == Poll::Ready(true)
        {
            http.push_body(call, &vec![b' '; 60_000]);
        }
    }
}

fn connect(node: &mut Node, bottleneck: Bottleneck) -> usize {
    let client = node.connect_as(ConnKind::GrpcAndHttp, 1 << 30);
    node.set_window_updates(client, false);
    if bottleneck != Bottleneck::Window {
        node.open_connection_window(client);
    }
    if bottleneck == Bottleneck::Socket {
        node.fill_socket(client);
    }
    client
}

fn check_pair(bottleneck: Bottleneck, loads: [(Kind, usize); 2], connection_count: usize) {
    let units = if bottleneck == Bottleneck::Thread { QUANTUM } else { 64 * QUANTUM };
    let share = Share { min: units, max: units, units_per_ms: 0, is_limited: false };
    let mut node = Node::with(|config| config.scheduling.shares = [[share; 3]; 4]);
    let writer = node.connect(WINDOW);
    fill(&mut node, writer, KEY_COUNT, VALUE_BYTES);
    for len in [400, 4096] {
        node.call::<pb::PutResponse>(writer, PUT, &put(&len.to_string(), &"v".repeat(len))).unwrap();
    }
    let clients: Vec<usize> = (0..connection_count).map(|_| connect(&mut node, bottleneck)).collect();
    let mut calls = Vec::new();
    for ((kind, count), &client) in loads.into_iter().zip(clients.iter().cycle()) {
        calls.extend((0..count).map(|_| Call::start(&mut node, client, kind)));
    }
    let wait_steps_max = bottleneck.wait_steps_max(calls.iter().map(|call| call.kind));
    for _ in 0..3 * wait_steps_max {
        for &client in &clients {
            match bottleneck {
                Bottleneck::Window => node.write(client, |http2| http2.grant(0, TURN_BYTES as u32)),
                Bottleneck::Socket => node.read_full_socket(client, bottleneck.turn_bytes()),
                Bottleneck::Thread => {}
            }
        }
        node.run_once();
        for call in &mut calls {
            call.on_step(&mut node);
            assert!(
                call.waited_steps <= wait_steps_max,
                "{:?} has waited for {} steps, with {loads:?} on {connection_count} connections",
                call.kind,
                call.waited_steps
            );
        }
    }
}

fn check_all_pairs(bottleneck: Bottleneck) {
    on_both_threads(|| {
        for (index, first) in LOADS.into_iter().enumerate() {
            for second in &LOADS[index..] {
                check_pair(bottleneck, [first, *second], 1);
                check_pair(bottleneck, [first, *second], 2);
            }
        }
    });
}

#[test]
fn every_stream_advances_in_each_round_behind_a_small_window() {
    check_all_pairs(Bottleneck::Window);
}

#[test]
fn every_stream_advances_in_each_round_behind_a_slow_socket() {
    check_all_pairs(Bottleneck::Socket);
}

#[test]
fn every_stream_advances_in_each_round_on_a_busy_thread() {
    check_all_pairs(Bottleneck::Thread);
}
