//! Tests of the behaviour that depends on the etcd version that a member presents.

use net::pb::etcdserverpb::range_request::{SortOrder, SortTarget};
use net::pb::etcdserverpb::{self as pb, request_op, response_op};

use super::auth::node_with_auth;
use super::node::{ETCD_VERSION, Node};
use super::{PUT, RANGE, TXN, WINDOW, get, put, range};
use service::version::EtcdVersion::{V3_6, V3_7};

const LEASE: i64 = 1 << 60;

/// Returns the leases that `request` yields as a `Range`, in a nested transaction, and as a `RangeStream` if it
/// has no sort order.
fn leases(node: &mut Node, client: usize, request: &pb::RangeRequest) -> Vec<i64> {
    let mut responses: Vec<pb::RangeResponse> = vec![node.call(client, RANGE, request).unwrap()];
    let txn =
        |op| pb::TxnRequest { success: vec![pb::RequestOp { request: Some(op) }], ..Default::default() };
    let nested =
        txn(request_op::Request::RequestTxn(txn(request_op::Request::RequestRange(request.clone()))));
    let mut response: pb::TxnResponse = node.call(client, TXN, &nested).unwrap();
    loop {
        match response.responses.remove(0).response.unwrap() {
            response_op::Response::ResponseTxn(inner) => response = inner,
            response_op::Response::ResponseRange(range) => break responses.push(range),
            other => panic!("{other:?}"),
        }
    }
    if request.sort_order == SortOrder::None as i32 {
        let stream = node.send_with(client, "/etcdserverpb.KV/RangeStream", &[], request);
        node.run_until_idle();
        let chunks = node.messages::<pb::RangeStreamResponse>(client, stream);
        assert_eq!(chunks.len(), 2 - usize::from(request.range_end.is_empty()));
        responses.extend(chunks.into_iter().filter_map(|chunk| chunk.range_response));
    }
    responses.iter().flat_map(|response| &response.kvs).map(|kv| kv.lease).collect()
}

#[test]
fn keys_only_ranges_include_the_lease_in_every_version() {
    for version in [V3_6, V3_7] {
        ETCD_VERSION.set(version);
        let mut node = Node::new();
        let client = node.connect(WINDOW);
        let grant = pb::LeaseGrantRequest { id: LEASE, ttl: 100 };
        node.call::<pb::LeaseGrantResponse>(client, "/etcdserverpb.Lease/LeaseGrant", &grant).unwrap();
        // The length of some of these pairs takes one byte, and that of the others two. Some values are
        // empty.
        for len in 105..125 {
            let request = pb::PutRequest { lease: LEASE, ..put(&"k".repeat(len), &"v".repeat(len % 2)) };
            node.call::<pb::PutResponse>(client, PUT, &request).unwrap();
        }
        let all = pb::RangeRequest { keys_only: true, ..range("k", "l") };
        let sorted = |target: SortTarget| pb::RangeRequest {
            sort_order: SortOrder::Descend as i32,
            sort_target: target as i32,
            limit: 15,
            ..all.clone()
        };
        for request in [
            range("k", "l"),
            all.clone(),
            pb::RangeRequest { keys_only: true, ..get(&"k".repeat(110)) },
            sorted(SortTarget::Mod),
            sorted(SortTarget::Value),
        ] {
            let found = leases(&mut node, client, &request);
            assert!(!found.is_empty(), "{version:?} {request:?}");
            assert!(found.iter().all(|lease| *lease == LEASE), "{version:?} {request:?}: {found:?}");
        }
    }
}

#[test]
fn auth_status_needs_credentials_only_in_3_6() {
    for (version, expected) in [(V3_6, Err(3)), (V3_7, Ok(true))] {
        ETCD_VERSION.set(version);
        let (mut node, client) = node_with_auth();
        let response: Result<pb::AuthStatusResponse, _> =
            node.call(client, "/etcdserverpb.Auth/AuthStatus", &pb::AuthStatusRequest {});
        assert_eq!(response.map(|status| status.enabled).map_err(|(code, _)| code), expected);
    }
}
