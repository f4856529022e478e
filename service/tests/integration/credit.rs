//! Tests that valid writes wait for memory instead of failing, and that credit goes to the connections that use it.
//!
//! Several members that share one memory limit stand for the threads of one server.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use net::pb::etcdserverpb as pb;
use prost::Message;
use service::ConnKind;
use test_client::StreamEnd;
use test_client::grpc::{compress, frame_message};

use super::fairness::{assert_succeeded, connect, ended, limit_memory, on_both_threads};
use super::node::Node;
use super::{PUT, RANGE, WINDOW, get, put};

/// The memory limit of these tests. Like the smallest limit of a server, it is four times the largest request.
const LIMIT_BYTES: usize = 2 << 20;

/// The length of the value of the largest request.
const LARGE: usize = 500_000;

/// A client's connection, and the streams of its puts.
type Puts = (usize, Vec<u32>);

fn put_body(len: usize) -> Bytes {
    frame_message(&put("key", &"v".repeat(len)).encode_to_vec(), false).into()
}

/// Returns a compressed put whose value has `len` bytes, of which `random_len` cannot be compressed.
fn gzip_body(len: usize, random_len: usize) -> Bytes {
    let random =
        std::iter::successors(Some(1u64), |state| Some(state.wrapping_mul(6_364_136_223_846_793_005)));
    let mut value: Vec<u8> = random.map(|state| (state >> 56) as u8).take(random_len).collect();
    value.resize(len, 0);
    frame_message(&compress(&pb::PutRequest { value: value.into(), ..put("key", "") }.encode_to_vec()), true)
        .into()
}

/// Starts `count` puts with `body`, as far as flow control allows. The client opens a stream only when it has sent
/// what it can of the previous ones.
fn start_puts(node: &mut Node, client: usize, count: usize, body: &Bytes) -> Puts {
    let headers: &[_] = if body[0] == 1 { &[("grpc-encoding", "gzip")] } else { &[] };
    let start = |_| {
        let stream = node.open_stream(client, PUT, headers);
        node.queue_body(client, stream, body.clone(), true);
        node.send_frames(client);
        stream
    };
    (client, (0..count).map(start).collect())
}

/// Lets each of `threads` threads receive `count` puts on each of `connections` connections during a slow commit,
/// and checks that all of them succeed. The connections come from `hosts` addresses.
fn check_puts_wait(kind: ConnKind, [threads, hosts, connections, count]: [usize; 4], body: &Bytes) {
    on_both_threads(|| {
        let memory = limit_memory(LIMIT_BYTES);
        let mut threads: Vec<(Node, Vec<Puts>)> = (0..threads).map(|_| (Node::new(), Vec::new())).collect();
        for (node, puts) in &mut threads {
            let remote = |n: usize| Some(([192, 0, 2, (n % hosts) as u8], 5000).into());
            puts.extend((0..connections).map(|n| (node.connect_from(kind, WINDOW, remote(n)), Vec::new())));
        }
        for (node, puts) in &mut threads {
            node.block_wal(true);
            puts.iter_mut().for_each(|puts| *puts = start_puts(node, puts.0, count, body));
        }
        for round in 0..20_000 {
            let mut has_open_calls = false;
            for (node, puts) in &mut threads {
                if round < 60 && round % 20 == 19 {
                    node.advance_time(Duration::from_secs(1));
                }
                node.block_wal(round < 70);
                node.run_once();
                has_open_calls |= puts.iter().any(|(client, streams)| ended(node, *client, streams) < count);
            }
            assert!(memory.used_bytes() <= LIMIT_BYTES, "{} bytes in round {round}", memory.used_bytes());
            if !has_open_calls {
                break;
            }
        }
        for (node, puts) in &mut threads {
            puts.iter().for_each(|(client, streams)| assert_succeeded(node, *client, streams));
        }
    });
}

#[test]
fn pipelined_small_puts_wait() {
    check_puts_wait(ConnKind::Grpc, [1, 1, 1, 1500], &put_body(10));
    check_puts_wait(ConnKind::GrpcAndHttp, [2, 3, 15, 40], &put_body(900));
}

#[test]
fn pipelined_puts_of_one_frame_wait() {
    check_puts_wait(ConnKind::Grpc, [1, 1, 2, 100], &put_body(15_000));
    check_puts_wait(ConnKind::GrpcAndHttp, [2, 2, 30, 4], &put_body(15_000));
}

#[test]
fn large_puts_on_many_connections_wait() {
    check_puts_wait(ConnKind::GrpcAndHttp, [1, 1, 150, 1], &put_body(40_000));
    check_puts_wait(ConnKind::GrpcAndHttp, [2, 4, 8, 6], &put_body(60_000));
}

#[test]
fn threads_take_turns_at_requests_that_are_larger_than_their_pools() {
    check_puts_wait(ConnKind::GrpcAndHttp, [5, 2, 2, 1], &put_body(LARGE));
}

#[test]
fn compressed_puts_wait_for_the_memory_of_their_decompressed_length() {
    check_puts_wait(ConnKind::Grpc, [2, 1, 2, 4], &gzip_body(LARGE, 0));
    check_puts_wait(ConnKind::Grpc, [1, 1, 4, 3], &gzip_body(LARGE, 20_000));
}

#[test]
fn compressed_put_is_not_proposed_before_it_has_credit() {
    on_both_threads(|| {
        limit_memory(LIMIT_BYTES);
        let mut node = Node::new();
        let client = connect(&mut node, 1);
        node.block_wal(true);
        let (_, streams) = start_puts(&mut node, client, 4, &gzip_body(LARGE, 0));
        node.run_until_idle();
        assert_eq!(node.replica_thread().0.usage().waiting_calls, 1);
        node.advance_time(net::h2::abuse::RESET_AGE_MAX);
        node.cancel(client, streams[1]);
        node.block_wal(false);
        node.run_until_idle();
        assert_succeeded(&mut node, client, &[streams[0], streams[2], streams[3]]);
        assert_eq!(node.dispatcher.usage().accounted_bytes, 0);
    });
}

#[test]
fn backlog_of_one_client_stops_neither_other_clients_nor_its_own_small_reads() {
    on_both_threads(|| {
        limit_memory(LIMIT_BYTES);
        let mut node = Node::new();
        let [flooder, sibling, other] = [1, 1, 2].map(|host| connect(&mut node, host));
        node.block_wal(true);
        start_puts(&mut node, flooder, 1000, &put_body(10));
        node.run_until_idle();
        assert!(!node.dispatcher.connections().wants_input(node.conn(flooder)));
        for (client, len) in [(sibling, 1), (other, 10_000)] {
            let read = pb::RangeRequest { serializable: true, ..get(&"k".repeat(len)) };
            node.call::<pb::RangeResponse>(client, RANGE, &read).unwrap();
        }
    });
}

/// Sends `count` puts of `len` bytes as a proxy does that passes their interleaved frames on strictly in order.
/// Returns how many were refused, and checks that all others succeed.
fn put_in_order(node: &mut Node, client: usize, count: usize, len: usize) -> usize {
    let is_refused = |node: &mut Node, stream| node.stream(client, stream).end == Some(StreamEnd::Reset(7));
    let mut streams: Vec<u32> = (0..count).map(|_| node.open_stream(client, PUT, &[])).collect();
    let mut bodies: VecDeque<_> = streams.iter().map(|&stream| (stream, put_body(len))).collect();
    while let Some((stream, mut body)) = bodies.pop_front() {
        let (mut frame, mut is_running) = (body.split_to(body.len().min(16 << 10)), true);
        while !frame.is_empty() && !is_refused(node, stream) {
            let part = frame.split_to(node.write(client, |http2| http2.send_window(stream)).min(frame.len()));
            if part.is_empty() {
                assert!(is_running, "stream {stream} waits for ever");
                is_running = node.run_once();
            } else {
                node.write(client, |http2| {
                    http2.send_data(stream, &part, frame.is_empty() && body.is_empty())
                });
            }
        }
        bodies.extend((!body.is_empty()).then_some((stream, body)));
    }
    node.run_until_idle();
    streams.retain(|&stream| !is_refused(node, stream));
    assert_succeeded(node, client, &streams);
    count - streams.len()
}

#[test]
fn uploads_in_a_fixed_order_succeed_within_the_share_of_their_client_and_are_refused_beyond_it() {
    for (threads, kind) in [(1, ConnKind::Grpc), (3, ConnKind::GrpcAndHttp), (8, ConnKind::Grpc)] {
        on_both_threads(|| {
            // The share of a client has room for ten of these puts, with any number of threads.
            limit_memory(8 << 20);
            let mut nodes: Vec<Node> = (0..threads).map(|_| Node::new()).collect();
            let node = &mut nodes[0];
            let client = node.connect_from(kind, WINDOW, None);
            for (count, refused) in [(10, 0), (30, 20), (10, 0)] {
                assert_eq!(put_in_order(node, client, count, 100_000), refused, "{threads} threads");
            }
            // The connection waits again when its uploads no longer depend on each other.
            let (_, streams) = start_puts(node, client, 30, &put_body(100_000));
            node.run_until_idle();
            assert_succeeded(node, client, &streams);
            assert_eq!(node.dispatcher.usage().accounted_bytes, 0);
            node.close(client);
        });
    }
}

#[test]
fn uploads_of_a_suspended_client_neither_borrow_nor_are_refused() {
    limit_memory(8 << 20);
    let mut node = Node::new();
    let client = connect(&mut node, 1);
    node.fill_socket(client);
    for _ in 0..30 {
        let stream = node.open_stream(client, PUT, &[]);
        node.write(client, |http2| http2.send_data(stream, &put_body(100_000)[..2000], false));
    }
    let mut state_after = |seconds| {
        node.advance_time(Duration::from_secs(seconds));
        node.run_until_idle();
        let conn = node.conn(client);
        let server = node.dispatcher.connections_mut().http2(conn).unwrap();
        (server.stream_count(), server.credit_use().reserved_bytes / 100_000)
    };
    (0..6).for_each(|seconds| assert_eq!(state_after(seconds), (30, 6)));
}

/// Starts two large puts on each of `connections` new connections of host 1, and sends only their first bytes.
fn go_silent(node: &mut Node, connections: usize) -> Vec<Puts> {
    let clients: Vec<usize> = (0..connections).map(|_| connect(node, 1)).collect();
    let start = |client| {
        let streams = [(); 2].map(|()| node.open_stream(client, PUT, &[]));
        streams.iter().for_each(|&stream| node.push_body(client, stream, &put_body(LARGE)[..100], false));
        (client, streams.to_vec())
    };
    clients.into_iter().map(start).collect()
}

/// Runs `count` puts of `len` bytes one after the other, and returns the simulated time that they take.
fn time_puts(node: &mut Node, client: usize, count: usize, len: usize) -> Duration {
    let (started_at, body) = (node.now, put_body(len));
    for _ in 0..count {
        let (_, streams) = start_puts(node, client, 1, &body);
        node.run_until_idle();
        while ended(node, client, &streams) == 0 {
            node.advance_time(Duration::from_millis(50));
            node.run_until_idle();
        }
        assert_succeeded(node, client, &streams);
    }
    node.now - started_at
}

#[test]
fn silent_host_delays_other_connections_only_once() {
    // The other connection belongs to the same client, or to another one.
    for (host, connections) in [(1, 1), (1, 30), (2, 30)] {
        on_both_threads(|| {
            limit_memory(LIMIT_BYTES);
            let mut node = Node::new();
            let client = connect(&mut node, host);
            go_silent(&mut node, connections);
            let first = time_puts(&mut node, client, 1, 200_000);
            let rest = time_puts(&mut node, client, 10, 200_000);
            assert!(
                first + rest < Duration::from_secs(2),
                "{first:?} and {rest:?} for {host}, {connections}"
            );
        });
    }
}

#[test]
fn host_that_only_trickles_does_not_delay_other_connections() {
    on_both_threads(|| {
        limit_memory(LIMIT_BYTES);
        let mut node = Node::new();
        let client = connect(&mut node, 1);
        let (slow, streams) = go_silent(&mut node, 1).remove(0);
        let mut delay = Duration::ZERO;
        for part in put_body(LARGE)[100..].chunks(5000).take(10) {
            node.push_body(slow, streams[0], part, false);
            delay += time_puts(&mut node, client, 1, 200_000);
            node.advance_time(Duration::from_millis(250));
        }
        assert!(delay < Duration::from_millis(1500), "{delay:?}");
    });
}

#[test]
fn uploads_of_a_host_that_comes_back_succeed_although_their_memory_was_promised_again() {
    on_both_threads(|| {
        let memory = limit_memory(LIMIT_BYTES);
        let mut node = Node::new();
        let uploads = go_silent(&mut node, 8);
        for _ in 0..3 {
            node.advance_time(Duration::from_secs(1));
            node.run_until_idle();
        }
        for (client, streams) in &uploads {
            streams
                .iter()
                .for_each(|&stream| node.queue_body(*client, stream, put_body(LARGE).slice(100..), true));
        }
        node.block_wal(true);
        while uploads.iter().filter(|(client, _)| node.send_frames(*client)).count() > 0 {}
        node.run_until_idle();
        assert!(memory.used_bytes() <= LIMIT_BYTES);
        node.block_wal(false);
        node.run_until_idle();
        uploads.iter().for_each(|(client, streams)| assert_succeeded(&mut node, *client, streams));
        assert_eq!(node.dispatcher.usage().accounted_bytes, 0);
    });
}
