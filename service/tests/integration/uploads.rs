//! Tests that uploads are never paced, and that complete writes hold up further input while memory is short.
//!
//! Several members that share one memory limit stand for the threads of one server.

use std::time::Duration;

use bytes::Bytes;
use net::h2::abuse::STREAM_COST_BYTES;
use net::pb::etcdserverpb as pb;
use prost::Message;
use service::ConnKind;
use storage::sched::Wakeup;
use test_client::grpc::{Request, compress, frame_message};
use test_client::{frame, hpack};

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

/// Begins a put of which `len` bytes arrive, and returns its stream.
fn begin_upload(node: &mut Node, client: usize, len: usize) -> u32 {
    let stream = node.open_stream(client, PUT, &[]);
    node.push_body(client, stream, &put_body(LARGE)[..len], false);
    node.run_until_idle();
    stream
}

/// Lets 14 hosts each begin an upload. Together they hold almost the whole limit.
fn begin_uploads(node: &mut Node) -> Vec<(usize, u32)> {
    let begin = |host: u8| {
        let client = connect(node, 100 + host);
        (client, begin_upload(node, client, 120_000))
    };
    (0..14).map(begin).collect()
}

fn pass_seconds(node: &mut Node, seconds: u64) {
    node.advance_time(Duration::from_secs(seconds));
    node.run_until_idle();
}

fn count_ended(node: &mut Node, uploads: &[(usize, u32)]) -> usize {
    uploads.iter().filter(|&&(client, stream)| node.stream(client, stream).status.is_some()).count()
}

/// Sends a put that makes its client the largest, and returns its status.
fn large_put_status(node: &mut Node, client: usize) -> Option<u32> {
    let (_, streams) = start_puts(node, client, 1, &put_body(LARGE));
    node.run_until_idle();
    node.stream(client, streams[0]).status
}

#[test]
fn silent_uploads_of_any_client_go_first_even_if_their_connections_are_in_use() {
    on_both_threads(|| {
        limit_memory(LIMIT_BYTES);
        let mut node = Node::new();
        let uploads = begin_uploads(&mut node);
        pass_seconds(&mut node, 2);
        for &(client, stream) in &uploads {
            node.call::<pb::RangeResponse>(client, RANGE, &get("a")).unwrap();
            node.feed(client, &frame::data(stream, b"", 0));
        }
        let client = connect(&mut node, 1);
        assert_eq!(large_put_status(&mut node, client), Some(0));
        assert!((1..5).contains(&count_ended(&mut node, &uploads)));
    });
}

#[test]
fn silent_uploads_go_before_a_larger_one_on_their_connection() {
    limit_memory(LIMIT_BYTES);
    let mut node = Node::new();
    let proxy = connect(&mut node, 1);
    let uploads: Vec<_> = (0..14).map(|_| (proxy, begin_upload(&mut node, proxy, 120_000))).collect();
    pass_seconds(&mut node, 2);
    assert_eq!(large_put_status(&mut node, proxy), Some(0));
    assert!(count_ended(&mut node, &uploads) > 0);
}

#[test]
fn silent_uploads_of_another_thread_go_first() {
    let memory = limit_memory(LIMIT_BYTES);
    let (mut first, mut second) = (Node::new(), Node::new());
    let uploads = begin_uploads(&mut first);
    assert_eq!(first.next_tick(), Wakeup::Now);
    pass_seconds(&mut first, 2);
    let client = connect(&mut second, 1);
    let stream = begin_upload(&mut second, client, LARGE);
    assert!(memory.is_exceeded() && second.stream(client, stream).status.is_none());
    first.run_until_idle();
    assert!(!memory.is_exceeded() && count_ended(&mut first, &uploads) > 0);
}

#[test]
fn silent_bodies_of_http2_requests_go_first() {
    limit_memory(LIMIT_BYTES);
    let mut node = Node::new();
    let block = hpack::literals(&Request::http_get("/v3/kv/put").with(":method", "POST").headers);
    let body = frame::data(1, &[b' '; 16_000], 0).repeat(3);
    for host in 0..28 {
        let remote = Some(([192, 0, 2, 100 + host], 5000).into());
        let client = node.connect_from(ConnKind::GrpcAndHttp, WINDOW, remote);
        node.fill_socket(client);
        node.feed(client, &[frame::headers(1, &block, 0), body.clone()].concat());
    }
    node.now += Duration::from_secs(2);
    let client = connect(&mut node, 1);
    assert_eq!(large_put_status(&mut node, client), Some(0));
}

#[test]
fn upload_is_not_silent_while_it_advances_or_waits_behind_one_that_does() {
    limit_memory(LIMIT_BYTES);
    let mut node = Node::new();
    let slow = begin_uploads(&mut node);
    let behind: Vec<_> =
        slow.iter().map(|&(client, _)| (client, begin_upload(&mut node, client, 10))).collect();
    for _ in 0..5 {
        pass_seconds(&mut node, 1);
        slow.iter().for_each(|&(client, stream)| node.push_body(client, stream, b"v", false));
    }
    let client = connect(&mut node, 1);
    assert_eq!(large_put_status(&mut node, client), Some(8));
    assert_eq!(count_ended(&mut node, &slow) + count_ended(&mut node, &behind), 0);
}

#[test]
fn upload_is_not_silent_while_its_connection_is_not_read_or_its_credit_is_not_sent() {
    limit_memory(LIMIT_BYTES);
    let mut node = Node::new();
    let [paused, backed_up] = [1, 2].map(|host| connect(&mut node, host));
    for client in [paused, backed_up] {
        begin_upload(&mut node, client, 1000);
    }
    node.fill_socket(backed_up);
    node.send(backed_up, RANGE, &get("a"));
    node.run_until_idle();
    node.read_full_socket(backed_up, 0);
    node.block_wal(true);
    start_puts(&mut node, paused, 1000, &put_body(10));
    pass_seconds(&mut node, 3);
    assert_eq!(node.dispatcher.connections().silent_upload_bytes(), 0);
    node.block_wal(false);
    node.run_until_idle();
    node.read_full_socket(backed_up, usize::MAX);
    pass_seconds(&mut node, 1);
    assert_eq!(node.dispatcher.connections().silent_upload_bytes(), 0);
    pass_seconds(&mut node, 1);
    assert!(node.dispatcher.connections().silent_upload_bytes() > 2 * STREAM_COST_BYTES);
}

#[test]
fn http2_connection_of_a_scrape_is_not_ended_although_it_is_the_largest() {
    let memory = limit_memory(64 << 10);
    let mut node = Node::new();
    let client = node.connect_as(ConnKind::GrpcAndHttp, 0);
    let block = hpack::literals(&Request::http_get("/metrics").headers);
    node.fill_socket(client);
    node.feed(client, &frame::headers(1, &block, net::h2::frame::flag::END_STREAM));
    let conn = node.conn(client);
    let mut http = node.dispatcher.connections_mut().http(conn);
    let request = http.poll_request().unwrap().call;
    http.begin_response(request, 200, []);
    http.push_body(request, &vec![b'#'; 64 << 10]);
    node.run_until_idle();
    assert!(node.dispatcher.usage().accounted_bytes > 64 << 10 && !memory.is_exceeded());
    node.close(client);
    node.run_until_idle();
    assert_eq!(node.dispatcher.usage().accounted_bytes, 0);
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
