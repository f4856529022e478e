//! Tests of the limit on the memory held for clients. They use a small limit and small requests.

use std::sync::Arc;

use net::pb::etcdserverpb::{self as pb, request_op::Request, watch_request::RequestUnion};
use prost::Message;
use service::ClientMemory;
use service::stats::Usage;
use test_client::grpc::frame_message;

use super::fairness::limit_memory;
use super::node::{CLIENT_MEMORY, Node, ON_FRONTEND};
use super::{PUT, RANGE, TXN, WINDOW, fill, get, put, put_op, range};

const LIMIT_BYTES: usize = 64 << 10;
const WATCH: &str = "/etcdserverpb.Watch/Watch";
const RESOURCE_EXHAUSTED: Option<u32> = Some(8);

/// Makes all nodes that this test creates from now on share a limit of [`LIMIT_BYTES`].
fn share_small_limit() -> Arc<ClientMemory> {
    let memory = Arc::new(ClientMemory::new(LIMIT_BYTES));
    CLIENT_MEMORY.set(Some(Arc::clone(&memory)));
    memory
}

fn create_watcher() -> pb::WatchRequest {
    let create = pb::WatchCreateRequest { key: "a".into(), ..Default::default() };
    pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

/// Lets `offend` fill the limit from one connection, and return the streams that it opened. Checks that some
/// of them fail with `RESOURCE_EXHAUSTED`, that another client is unaffected, and that all memory is freed.
fn check_offender(offend: impl Fn(&mut Node, usize) -> Vec<u32>) {
    for on_frontend in [false, true] {
        ON_FRONTEND.set(on_frontend);
        let memory = share_small_limit();
        let mut node = Node::new();
        let (offender, other) = (node.connect(WINDOW), node.connect(WINDOW));
        let watch = node.open_stream(other, WATCH, &[]);
        node.send_message(other, watch, &create_watcher());
        let streams = offend(&mut node, offender);
        assert!(memory.used_bytes() <= LIMIT_BYTES, "{} bytes are in use", memory.used_bytes());
        node.run_until_idle();
        assert!(streams.iter().any(|&stream| node.stream(offender, stream).status == RESOURCE_EXHAUSTED));
        assert_eq!(node.dispatcher.connections_mut().admission_mut().poll_evicted(), None);
        node.call::<pb::PutResponse>(other, PUT, &put("a", "1")).unwrap();
        assert_eq!(node.messages::<pb::WatchResponse>(other, watch).len(), 2);
        node.call::<pb::RangeResponse>(offender, RANGE, &get("a")).unwrap();
        node.close(offender);
        node.close(other);
        node.run_until_idle();
        assert_eq!((node.dispatcher.usage().accounted_bytes, node.open_calls()), (0, 0));
    }
}

#[test]
fn watchers_are_charged_to_their_client() {
    check_offender(|node, client| {
        let stream = node.open_stream(client, WATCH, &[]);
        for _ in 0..500 {
            if node.stream(client, stream).status.is_none() {
                node.send_message(client, stream, &create_watcher());
                node.run_until_idle();
            }
        }
        vec![stream]
    });
}

#[test]
fn watch_queue_counts_towards_the_total_while_the_socket_is_full() {
    let mut node = Node::new();
    let (watching, writing) = (node.connect(WINDOW), node.connect(WINDOW));
    let stream = node.open_stream(watching, WATCH, &[]);
    for _ in 0..200 {
        node.send_message(watching, stream, &create_watcher());
        node.run_until_idle();
    }
    node.fill_socket(watching);
    let before = node.dispatcher.usage().accounted_bytes;
    node.call::<pb::PutResponse>(writing, PUT, &put("a", "1")).unwrap();
    let after = node.dispatcher.usage().accounted_bytes;
    assert!(after > before + 1000, "the total went from {before} to {after} bytes");
}

#[test]
fn queued_passwords_are_charged_to_their_client() {
    check_offender(|node, client| {
        let user =
            pb::AuthUserAddRequest { name: "u".repeat(12_000), password: "p".into(), ..Default::default() };
        (0..8).map(|_| node.send(client, "/etcdserverpb.Auth/UserAdd", &user)).collect()
    });
}

#[test]
fn idle_streams_are_charged_to_their_client() {
    check_offender(|node, client| (0..40).map(|_| node.open_stream(client, WATCH, &[])).collect());
}

#[test]
fn incomplete_requests_are_charged_to_their_client() {
    check_offender(|node, client| {
        let start = [&[0][..], &20_000u32.to_be_bytes(), &[0; 12_000]].concat();
        let begin = |_| {
            let stream = node.open_stream(client, PUT, &[]);
            node.push_body(client, stream, &start, false);
            stream
        };
        (0..8).map(begin).collect()
    });
}

#[test]
fn calls_with_unread_responses_are_reset_without_closing_their_connection() {
    let memory = share_small_limit();
    let mut node = Node::new();
    let (offender, other) = (node.connect(0), node.connect(WINDOW));
    node.call::<pb::PutResponse>(other, PUT, &put("a", &"v".repeat(1000))).unwrap();
    for _ in 0..60 {
        node.send(offender, RANGE, &get("a"));
        node.run_until_idle();
        assert!(memory.used_bytes() <= LIMIT_BYTES);
    }
    assert!(
        node.open_calls() < 32 && node.dispatcher.connections_mut().admission_mut().poll_evicted().is_none()
    );
}

#[test]
fn client_of_another_thread_does_not_suffer_for_the_offender() {
    let memory = share_small_limit();
    let (mut first, mut second) = (Node::new(), Node::new());
    let (offender, other) = (first.connect(WINDOW), second.connect(WINDOW));
    let many: Vec<u32> = (0..28).map(|_| first.open_stream(offender, WATCH, &[])).collect();
    let few: Vec<u32> = (0..6).map(|_| second.open_stream(other, WATCH, &[])).collect();
    second.run_until_idle();
    assert!(memory.used_bytes() > LIMIT_BYTES);
    first.run_until_idle();
    assert!(memory.used_bytes() <= LIMIT_BYTES);
    assert!(many.iter().any(|&stream| first.stream(offender, stream).status == RESOURCE_EXHAUSTED));
    assert!(few.iter().all(|&stream| second.stream(other, stream).status.is_none()));
}

#[test]
fn connection_that_reads_no_responses_is_evicted_once() {
    let memory = share_small_limit();
    let mut node = Node::new();
    let (offender, other) = (node.connect(WINDOW), node.connect(WINDOW));
    node.call::<pb::PutResponse>(other, PUT, &put("a", &"v".repeat(400))).unwrap();
    // The responses are complete and wait in the output buffer, so no call is left to end.
    let (conn, serializable) = (node.conn(offender), pb::RangeRequest { serializable: true, ..get("a") });
    let evicted = (0..400).find_map(|_| {
        let stream = node.open_stream(offender, RANGE, &[]);
        node.dispatcher.connections_mut().admission_mut().poll_evicted().or_else(|| {
            node.push(offender, stream, &serializable, true);
            node.dispatcher.connections_mut().admission_mut().poll_evicted()
        })
    });
    assert_eq!(evicted, Some(conn));
    node.dispatcher.handle_timeout(node.now, conn).ok();
    assert_eq!(
        (node.dispatcher.connections_mut().admission_mut().poll_evicted(), memory.used_bytes()),
        (None, 0)
    );
    node.close(offender);
    node.call::<pb::RangeResponse>(other, RANGE, &get("a")).unwrap();
}

#[test]
fn response_that_is_built_during_apply_is_dropped_but_its_write_takes_effect() {
    let memory = share_small_limit();
    let mut node = Node::with(|config| {
        let share = storage::sched::Share { min: 100, max: 100, units_per_ms: 0, is_limited: false };
        config.scheduling.shares[storage::sched::Class::Foreground as usize] = [share; 3];
    });
    let (offender, other) = (node.connect(WINDOW), node.connect(WINDOW));
    for n in 0..256 {
        node.call::<pb::PutResponse>(other, PUT, &put(&format!("k{n}"), "")).unwrap();
    }
    let mut success = vec![pb::RequestOp { request: Some(Request::RequestRange(range("k", "l"))) }; 100];
    success.push(put_op("last", "1"));
    let stream = node.send(offender, TXN, &pb::TxnRequest { success, ..Default::default() });
    while node.run_once() {
        let held = node.replica.writes_mut().partial_response().map_or(0, |(_, bytes)| bytes);
        assert!(
            held < LIMIT_BYTES + (8 << 10) && memory.used_bytes() <= LIMIT_BYTES,
            "{held} bytes are held"
        );
    }
    assert_eq!(node.stream(offender, stream).status, RESOURCE_EXHAUSTED);
    assert_eq!(node.call::<pb::RangeResponse>(other, RANGE, &get("last")).unwrap().count, 1);
}

#[test]
fn sorted_range_is_charged_to_its_client() {
    let mut node = Node::new();
    let client = node.connect(WINDOW);
    fill(&mut node, client, 1000, 100);
    let sorted = pb::RangeRequest { sort_order: 1, sort_target: 4, ..range("k", "l") };
    let stream = node.send(client, RANGE, &sorted);
    let mut accounted_max = 0;
    while node.run_once() {
        accounted_max = accounted_max.max(node.dispatcher.usage().accounted_bytes);
    }
    assert!(accounted_max > 150_000, "{accounted_max} bytes");
    assert_eq!(node.take_response::<pb::RangeResponse>(client, stream).unwrap().kvs.len(), 1000);
}

/// jetcd leaves a half-closed stream behind for each watcher that it closes.
#[test]
fn connection_may_have_very_many_streams_and_releases_them_in_slices() {
    const COUNT: usize = 40_000;
    let mut node = Node::new();
    let client = node.connect(WINDOW);
    for _ in 0..COUNT {
        let stream = node.open_stream(client, WATCH, &[]);
        node.half_close(client, stream);
    }
    node.call::<pb::PutResponse>(client, PUT, &put("a", "1")).unwrap();
    assert_eq!(node.open_calls(), COUNT);
    node.close(client);
    node.run_once();
    assert!((1..COUNT / 2).contains(&node.open_calls()));
    node.run_until_idle();
    assert_eq!(node.dispatcher.usage(), Usage::default());
}

#[test]
fn stream_may_have_very_many_unread_responses_and_releases_its_watchers_in_slices() {
    const COUNT: usize = 70_000;
    let mut node = Node::new();
    let (client, writer) = (node.connect(0), node.connect(WINDOW));
    let stream = node.open_stream(client, WATCH, &[]);
    node.push_body(
        client,
        stream,
        &frame_message(&create_watcher().encode_to_vec(), false).repeat(COUNT),
        false,
    );
    assert_eq!(node.dispatcher.usage().watchers, COUNT);
    node.cancel(client, stream);
    assert!((COUNT / 2..COUNT).contains(&node.dispatcher.usage().watchers));
    node.call::<pb::PutResponse>(writer, PUT, &put("a", "1")).unwrap();
    assert_eq!(node.dispatcher.usage(), Usage::default());
}

#[test]
fn eviction_ends_a_bounded_number_of_calls_at_a_time_and_keeps_the_connection() {
    const COUNT: usize = 32 << 10;
    let memory = limit_memory(COUNT * net::h2::abuse::STREAM_COST_BYTES);
    let mut node = Node::new();
    let client = node.connect(WINDOW);
    for _ in 0..=COUNT {
        node.open_stream(client, WATCH, &[]);
    }
    assert!((COUNT / 3..COUNT).contains(&node.open_calls()) && !memory.is_exceeded());
    assert_eq!(node.dispatcher.connections_mut().admission_mut().poll_evicted(), None);
}
