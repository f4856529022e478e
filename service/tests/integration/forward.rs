//! Tests of the bounds on forwarded calls: full queues, slow readers, and the isolation of clients.

use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use net::grpc::Metadata;
use net::pb::etcdserverpb::{self as pb, request_op};
use prost::Message;

use super::node::{CLIENT_MEMORY, Node, ON_FRONTEND};
use super::{PUT, RANGE, TXN, WINDOW, fill, get, put};
use service::forward::RequestBatch;
use service::{ClientMemory, LocalCaller};

const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
const RESOURCE_EXHAUSTED: Option<u32> = Some(8);
const UNAVAILABLE: Option<u32> = Some(14);
const RENEW: pb::LeaseKeepAliveRequest = pb::LeaseKeepAliveRequest { id: 7 };

/// Returns a node whose clients are on a frontend thread and may hold `limit_bytes` in total.
fn frontend_node(limit_bytes: usize) -> (Node, Arc<ClientMemory>) {
    let memory = Arc::new(ClientMemory::new(limit_bytes));
    CLIENT_MEMORY.set(Some(Arc::clone(&memory)));
    ON_FRONTEND.set(true);
    (Node::new(), memory)
}

fn count(key: &str) -> pb::RangeRequest {
    pb::RangeRequest { count_only: true, ..get(key) }
}

#[test]
fn calls_wait_while_the_queue_is_full_and_keep_their_order() {
    let (mut node, _) = frontend_node(64 << 20);
    let client = node.connect(WINDOW);
    node.set_queues_full(true, false);
    let value = "v".repeat(10_000);
    let streams: Vec<u32> = (0..60).map(|_| node.send(client, PUT, &put("a", &value))).collect();
    node.run_until_idle();
    assert!(node.buffered_bytes(client) >= 60 * value.len(), "the waiting requests are not charged");
    node.call::<pb::RangeResponse>(client, RANGE, &get("a")).unwrap();
    node.set_queues_full(false, false);
    node.run_until_idle();
    for (revision, stream) in (2..).zip(streams) {
        let response = node.take_response::<pb::PutResponse>(client, stream).unwrap();
        assert_eq!(response.header.unwrap().revision, revision);
    }
    assert_eq!((node.buffered_bytes(client), node.forwarded_calls()), (0, 0));
}

#[test]
fn full_queue_fails_only_the_calls_of_the_client_that_holds_the_most() {
    let (mut node, memory) = frontend_node(128 << 10);
    let (offender, other) = (node.connect(WINDOW), node.connect(WINDOW));
    node.set_queues_full(true, false);
    let first = node.send(other, PUT, &put("b", "1"));
    let flood: Vec<u32> = (0..40).map(|_| node.send(offender, PUT, &put("a", &"v".repeat(10_000)))).collect();
    let second = node.send(other, PUT, &put("b", "2"));
    assert!(memory.used_bytes() <= memory.limit_bytes());
    node.set_queues_full(false, false);
    node.run_until_idle();
    assert!(flood.iter().any(|&stream| node.stream(offender, stream).status == RESOURCE_EXHAUSTED));
    assert_eq!([first, second].map(|stream| node.stream(other, stream).status), [Some(0); 2]);
    assert_eq!((node.open_calls(), node.forwarded_calls()), (0, 0));
}

/// No client is charged for a cancelled request, so such requests must not accumulate.
#[test]
fn cancelled_requests_do_not_accumulate_while_the_queue_is_full() {
    let (mut node, _) = frontend_node(64 << 20);
    let client = node.connect(WINDOW);
    let started = node.open_stream(client, KEEP_ALIVE, &[]);
    node.run_until_idle();
    node.set_queues_full(true, false);
    node.cancel(client, started);
    let kept = node.send(client, PUT, &put("b", "1"));
    let cancel_many = |node: &mut Node| {
        for _ in 0..100 {
            let stream = node.send(client, PUT, &put("a", &"v".repeat(10_000)));
            node.cancel(client, stream);
        }
    };
    cancel_many(&mut node);
    node.set_queues_full(false, false);
    node.run_until_idle();
    node.take_response::<pb::PutResponse>(client, kept).unwrap();
    assert_eq!((node.open_calls(), node.forwarded_calls()), (0, 0));

    cancel_many(&mut node);
    assert!(node.dispatcher.poll_requests(&mut RequestBatch::default()));
    assert!(!node.dispatcher.has_requests(), "more than one batch of cancelled requests was kept");
}

#[test]
fn replica_thread_takes_no_requests_while_its_responses_are_not_taken() {
    let (mut node, _) = frontend_node(64 << 20);
    let client = node.connect(WINDOW);
    let stream = node.open_stream(client, KEEP_ALIVE, &[]);
    node.set_queues_full(false, true);
    (0..2000).for_each(|_| node.send_message(client, stream, &RENEW));
    let write = node.send(client, PUT, &put("a", "1"));
    node.run_until_idle();
    assert_eq!(node.call::<pb::RangeResponse>(client, RANGE, &get("a")).unwrap().count, 0);
    node.set_queues_full(false, false);
    node.run_until_idle();
    assert_eq!(node.messages::<pb::LeaseKeepAliveResponse>(client, stream).len(), 2000);
    node.take_response::<pb::PutResponse>(client, write).unwrap();
    assert_eq!(node.buffered_bytes(client), 0, "messages that have been handled are still charged");
}

#[test]
fn slow_reader_of_a_snapshot_holds_bounded_memory_and_delays_nobody() {
    let (mut node, _) = frontend_node(64 << 20);
    let (slow, other) = (node.connect(0), node.connect(WINDOW));
    fill(&mut node, other, 50, 10_000);
    let stream = node.send(slow, "/etcdserverpb.Maintenance/Snapshot", &pb::SnapshotRequest {});
    node.run_until_idle();
    let held = node.buffered_bytes(slow);
    // This includes the buffers of the snapshot on the replica thread.
    assert!((1..192 << 10).contains(&held), "{held} bytes are held");
    node.call::<pb::PutResponse>(other, PUT, &put("a", "1")).unwrap();
    assert_eq!(node.buffered_bytes(slow), held);
    node.open_windows(slow, stream, 20_000);
    node.drain(slow);
    let received = node.stream(slow, stream);
    assert!(received.status == Some(0) && received.body.len() > 500_000);
}

/// Regression test: the streams of one client, and the responses that it did not read, counted against a limit
/// that all clients of the frontend thread shared. The replica thread then refused all their writes.
#[test]
fn client_that_does_not_read_loses_its_own_calls_and_does_not_block_others() {
    let (mut node, _) = frontend_node(96 << 10);
    let (stalled, healthy) = (node.connect(0), node.connect(WINDOW));
    let idle = [(); 8].map(|()| node.open_stream(stalled, KEEP_ALIVE, &[]));
    let [unread, read] = [stalled, healthy].map(|client| node.open_stream(client, KEEP_ALIVE, &[]));
    for _ in 0..60 {
        (0..100).for_each(|_| node.send_message(stalled, unread, &RENEW));
        node.send_message(healthy, read, &RENEW);
        node.call::<pb::PutResponse>(healthy, PUT, &put("a", "1")).unwrap();
    }
    assert_eq!(node.messages::<pb::LeaseKeepAliveResponse>(healthy, read).len(), 60);
    assert_eq!(node.forwarded_calls(), idle.len() + 1, "only the unread stream has ended");
}

#[test]
fn state_that_the_replica_thread_holds_for_a_stream_is_charged_to_its_client() {
    let (mut node, _) = frontend_node(64 << 20);
    let client = node.connect(WINDOW);
    // A suspended dispatcher buffers the messages of new streams.
    node.dispatchers().last().unwrap().suspend();
    let stream = node.open_stream(client, KEEP_ALIVE, &[]);
    (0..100).for_each(|_| node.send_message(client, stream, &RENEW));
    node.run_until_idle();
    assert!(node.buffered_bytes(client) >= 100 * 64);
}

#[test]
fn invalid_transaction_is_rejected_although_valid_ones_are_not_checked_twice() {
    let (mut node, _) = frontend_node(64 << 20);
    let client = node.connect(WINDOW);
    let txn = |keys: [&str; 2]| {
        let ops =
            keys.map(|key| pb::RequestOp { request: Some(request_op::Request::RequestPut(put(key, "1"))) });
        pb::TxnRequest { success: ops.into(), ..Default::default() }
    };
    node.call::<pb::TxnResponse>(client, TXN, &txn(["a", "b"])).unwrap();
    let (_, message) = node.call::<pb::TxnResponse>(client, TXN, &txn(["a", "a"])).unwrap_err();
    assert_eq!(message, "etcdserver: duplicate key given in txn request");
}

/// Such a stream never ends by itself, so it would make the shutdown wait until its timeout.
#[test]
fn watch_that_starts_during_a_shutdown_is_refused() {
    for on_frontend in [false, true] {
        ON_FRONTEND.set(on_frontend);
        let mut node = Node::new();
        let now = node.now;
        node.dispatchers().for_each(|dispatcher| dispatcher.shutdown(now));
        let client = node.connect(WINDOW);
        let watch = node.open_stream(client, "/etcdserverpb.Watch/Watch", &[]);
        let health = node.send(client, "/grpc.health.v1.Health/Watch", &());
        node.call::<pb::PutResponse>(client, PUT, &put("a", "1")).unwrap();
        assert_eq!([watch, health].map(|stream| node.stream(client, stream).status), [UNAVAILABLE; 2]);
        assert_eq!(node.open_calls(), 0);
    }
}

/// A forwarded write stays charged to its client after it has been proposed, and cannot be withdrawn then.
#[test]
fn write_that_the_memory_limit_ends_is_not_reported_as_dropped() {
    let (mut node, _) = frontend_node(128 << 10);
    let client = node.connect(WINDOW);
    let request = put("local", &"v".repeat(200 << 10));
    let caller = LocalCaller::Client(Metadata::default(), None);
    let mut local = node.dispatcher.connections_mut().call_local(node.now, PUT, caller).unwrap();
    local.send(request.encode_to_vec());
    node.run_until_idle();
    let Poll::Ready(Err(status)) = local.poll_unary(&mut Context::from_waker(Waker::noop())) else {
        panic!("the call was not evicted")
    };
    assert_eq!(node.call::<pb::RangeResponse>(client, RANGE, &count("local")).unwrap().count, 1);
    assert!(status.message.contains("may still take effect"), "{}", status.message);

    node.block_wal(true);
    // Further writes would wait, so idle streams exceed the limit. The write is the largest call.
    let stream = node.send(client, PUT, &put("remote", &"v".repeat(1500)));
    node.run_until_idle();
    (0..70).for_each(|_| _ = node.open_stream(client, "/etcdserverpb.Watch/Watch", &[]));
    node.run_until_idle();
    node.block_wal(false);
    node.run_until_idle();
    let (_, message) =
        node.take_response::<pb::PutResponse>(client, stream).expect_err("the limit ends the write");
    let other = node.connect(WINDOW);
    assert_eq!(node.call::<pb::RangeResponse>(other, RANGE, &count("remote")).unwrap().count, 1);
    assert!(message.contains("may still take effect"), "{message}");
}
