//! Tests of the limits on the memory and the work of scans and of the responses to writes.

use engine::error::ApiError;
use net::pb::etcdserverpb::{self as pb, request_op};

use super::node::Node;
use super::{PUT, RANGE, TXN, WINDOW, failure, get, put, put_op, range};

/// Writes 3,000 small keys, which a scan needs several slices to visit.
fn fill(node: &mut Node, client: usize) {
    for batch in 0..30 {
        let success = (0..100).map(|n| put_op(&format!("k{batch:02}{n:02}"), "value")).collect();
        let _: pb::TxnResponse =
            node.call(client, TXN, &pb::TxnRequest { success, ..Default::default() }).unwrap();
    }
}

fn by_value(limit: i64) -> pb::RangeRequest {
    pb::RangeRequest { sort_target: 4, sort_order: 2, limit, ..range("k", "l") }
}

fn range_op(range: pb::RangeRequest) -> pb::RequestOp {
    pb::RequestOp { request: Some(request_op::Request::RequestRange(range)) }
}

#[test]
fn sorted_range_is_charged_to_its_connection_while_it_runs() {
    let mut node = Node::new();
    let client = node.connect(WINDOW);
    fill(&mut node, client);
    let before = node.dispatcher.usage().accounted_bytes;
    let charged_max = |node: &mut Node, stream| {
        let mut charged_max = 0;
        while node.run_once() {
            charged_max = charged_max.max(node.dispatcher.usage().accounted_bytes);
        }
        assert_eq!(
            (node.stream(client, stream).status, node.dispatcher.usage().accounted_bytes),
            (Some(0), before)
        );
        charged_max
    };
    let stream = node.send(client, RANGE, &by_value(0));
    assert!(charged_max(&mut node, stream) > 300_000);
    let txn = pb::TxnRequest { success: vec![range_op(by_value(0))], ..Default::default() };
    let stream = node.send(client, TXN, &txn);
    assert!(charged_max(&mut node, stream) > 300_000);
    let stream = node.send(client, RANGE, &by_value(10));
    assert!(charged_max(&mut node, stream) < 10_000);
}

#[test]
fn transaction_takes_effect_when_its_response_is_dropped() {
    let mut node = Node::with(|config| config.response_bytes_max = 100_000);
    let client = node.connect(WINDOW);
    fill(&mut node, client);
    let success = vec![range_op(by_value(0)), put_op("after", "1")];
    let result = node.call::<pb::TxnResponse>(client, TXN, &pb::TxnRequest { success, ..Default::default() });
    assert_eq!(result, Err(failure(8, ApiError::ResponseDropped.text())));
    assert_eq!(node.call::<pb::RangeResponse>(client, RANGE, &get("after")).unwrap().count, 1);
}

#[test]
fn size_of_a_snapshot_is_computed_as_bulk_work() {
    let mut node = Node::new();
    let client = node.connect(WINDOW);
    fill(&mut node, client);
    let _: pb::PutResponse = node.call(client, PUT, &put("recent", "")).unwrap();
    // Put maintenance into debt. The clock stands still, so it gets no further grant.
    node.replica.scheduler().charge_bytes(storage::sched::Task::ClientSnapshot, 1 << 30);
    node.send(client, "/etcdserverpb.Maintenance/Snapshot", &pb::SnapshotRequest {});
    for _ in 0..5 {
        node.dispatcher.advance_replica(node.now, &mut node.replica).unwrap();
        node.dispatcher.serve_replica(node.now, &mut node.replica).unwrap();
    }
    assert!(!node.dispatcher.usage().states.contains_key("Scanning"));
    assert_eq!(node.dispatcher.usage().streamed_responses, 1);
}
