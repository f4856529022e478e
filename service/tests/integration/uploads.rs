//! Tests that uploads are never paced, and that complete writes hold up further input while memory is short.
//!
//! Several members that share one memory limit stand for the threads of one server.

use std::time::Duration;

use bytes::Bytes;
use net::pb::etcdserverpb as pb;
use prost::Message;
use service::ConnKind;
use test_client::grpc::{compress, frame_message};

use super::fairness::{assert_succeeded, connect, ended, limit_memory, on_both_threads, started_calls};
use super::node::{INPUT_UNITS, Node};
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

/// Returns a compressed put whose value has `len` bytes.
fn gzip_body(len: usize) -> Bytes {
    frame_message(&compress(&put("key", &"v".repeat(len)).encode_to_vec()), true).into()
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
    // The memory is checked after each turn of input, which must be small in proportion to the limit.
    INPUT_UNITS.set(256);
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
fn pipelined_puts_wait_instead_of_exceeding_the_limit() {
    check_puts_wait(ConnKind::Grpc, [1, 1, 1, 1500], &put_body(10));
    check_puts_wait(ConnKind::GrpcAndHttp, [2, 3, 15, 40], &put_body(900));
    check_puts_wait(ConnKind::Grpc, [1, 1, 2, 100], &put_body(15_000));
    check_puts_wait(ConnKind::GrpcAndHttp, [2, 2, 20, 6], &put_body(15_000));
}

#[test]
fn compressed_puts_count_with_their_decompressed_length() {
    check_puts_wait(ConnKind::Grpc, [1, 1, 2, 30], &gzip_body(LIMIT_BYTES / 10));
}

#[test]
fn unanswered_writes_of_one_client_stop_neither_other_clients_nor_its_own_small_reads() {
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

/// Some proxies pass interleaved frames on strictly in order, so one stream without credit would hold up all others.
#[test]
fn every_upload_always_has_credit_and_a_small_put_overtakes_them() {
    for kind in [ConnKind::Grpc, ConnKind::GrpcAndHttp] {
        on_both_threads(|| {
            limit_memory(8 * LIMIT_BYTES);
            let mut node = Node::new();
            let client = node.connect_from(kind, WINDOW, None);
            let streams: Vec<u32> = (0..30).map(|_| node.open_stream(client, PUT, &[])).collect();
            for part in put_body(200_000).chunks(16 << 10) {
                node.call::<pb::PutResponse>(client, PUT, &put("small", &"v".repeat(2000))).unwrap();
                for &stream in &streams {
                    assert!(node.write(client, |http2| http2.send_window(stream)) >= part.len());
                    node.push_body(client, stream, part, false);
                    node.run_until_idle();
                }
            }
            assert_succeeded(&mut node, client, &streams);
        });
    }
}

#[test]
fn silent_uploads_delay_nobody_and_are_evicted_before_larger_ones_of_their_client() {
    on_both_threads(|| {
        let memory = limit_memory(LIMIT_BYTES);
        let mut node = Node::new();
        let mut silent = Vec::new();
        for _ in 0..14 {
            let client = connect(&mut node, 1);
            let stream = node.open_stream(client, PUT, &[]);
            node.push_body(client, stream, &put_body(LARGE)[..120_000], false);
            silent.push((client, stream));
        }
        node.advance_time(Duration::from_secs(2));
        let client = connect(&mut node, 1);
        let (_, streams) = start_puts(&mut node, client, 2, &put_body(LARGE));
        node.run_until_idle();
        assert_succeeded(&mut node, client, &streams);
        assert!(silent.iter().any(|&(client, stream)| node.stream(client, stream).status == Some(8)));
        assert!(memory.used_bytes() <= LIMIT_BYTES);
    });
}

#[test]
fn small_excess_ends_few_uploads_and_they_are_counted_as_failures() {
    limit_memory(LIMIT_BYTES);
    let mut node = Node::new();
    let client = connect(&mut node, 1);
    let mut streams = Vec::new();
    while ended(&mut node, client, &streams) == 0 {
        let stream = node.open_stream(client, PUT, &[]);
        node.push_body(client, stream, &put_body(20_000)[..10_000], false);
        node.run_until_idle();
        streams.push(stream);
    }
    let failures = ended(&mut node, client, &streams);
    assert!(failures < streams.len() / 10, "{failures} of {} uploads were ended", streams.len());
    assert_eq!(started_calls(&node), failures as u64);
}

/// The responses to writes come from the replica thread, which must not send them faster than the client reads.
#[test]
fn responses_to_writes_wait_for_their_turn_outside_of_memory() {
    on_both_threads(|| {
        limit_memory(LIMIT_BYTES);
        let mut node = Node::new();
        let client = node.connect(1 << 30);
        for number in 0..70 {
            node.call::<pb::PutResponse>(client, PUT, &put(&number.to_string(), &"v".repeat(60_000)))
                .unwrap();
        }
        node.set_window_updates(client, false);
        let mut streams = Vec::new();
        for number in 0..70 {
            let write = pb::PutRequest { prev_kv: true, ..put(&number.to_string(), "") };
            streams.push(node.send(client, PUT, &write));
            node.run_until_idle();
        }
        for _ in 0..70 {
            node.write(client, |http2| http2.grant(0, 64 << 10));
            node.run_until_idle();
        }
        assert_succeeded(&mut node, client, &streams);
    });
}
