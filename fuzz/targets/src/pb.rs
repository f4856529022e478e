//! Fuzzes the zero-copy protobuf decoder and the validation for requests of the KV service.

use engine::auth::Principal;
use engine::command::{self, RequestId};
use engine::request::Write;
use net::pb::etcdserverpb as pb;
use net::pb::etcdserverpb::compare::TargetUnion;
use net::pb::etcdserverpb::request_op::Request;
use prost::Message;
use service::route::{KvMethod, Method};
use service::rpc::kv::{self, hot};
use service::rpc::{self, ReplicaRequest};

/// The default value of `--max-txn-ops`.
const OPS_MAX: usize = 128;

const METHODS: [KvMethod; 5] =
    [KvMethod::Put, KvMethod::Range, KvMethod::Txn, KvMethod::DeleteRange, KvMethod::Compact];

/// Decodes and validates a request. A valid write is also encoded as a log entry and decoded again. The first
/// byte of `data` selects the method, and the remaining bytes are the message.
///
/// # Panics
///
/// Panics if a valid write does not survive the round trip through a log entry.
pub fn target(data: &[u8]) {
    let Some((&method, message)) = data.split_first() else { return };
    let method = METHODS[usize::from(method) % METHODS.len()];
    let write = match rpc::classify(Method::Kv(method), message, OPS_MAX) {
        Err(_) => return,
        Ok(rpc::Request::Read(read)) => return drop((read.is_serializable(), read.check(OPS_MAX))),
        Ok(rpc::Request::ForReplica(ReplicaRequest::Txn { txn, .. })) => Ok(Write::Txn(txn)),
        Ok(rpc::Request::ForReplica(ReplicaRequest::Encoded(..))) => match method {
            KvMethod::Put => hot::decode_put(message).map(Write::Put),
            KvMethod::DeleteRange => hot::decode_delete_range(message).map(Write::DeleteRange),
            _ => hot::decode_compact(message).map(Write::Compact),
        },
    };
    let Some(write) = write.ok().filter(|write| kv::check_write(write, OPS_MAX).is_ok()) else { return };
    let mut entry = Vec::new();
    command::encode(&mut entry, RequestId(7), Principal::Anonymous, &write);
    let decoded = command::decode(&entry).expect("the log entry of a valid request cannot be decoded");
    assert_eq!(decoded.write, write, "the decoded log entry differs from the request");
}

/// Returns one request for each method, and a nested transaction. The transactions contain every kind of
/// operation.
pub fn seeds() -> Vec<Vec<u8>> {
    let put = pb::PutRequest {
        key: "/registry/pods/default/web-0".into(),
        value: vec![b'v'; 100].into(),
        lease: 0x1234_5678_9abc,
        prev_kv: true,
        ..Default::default()
    };
    let range = pb::RangeRequest {
        key: "/registry/pods/".into(),
        range_end: "/registry/pods0".into(),
        limit: 500,
        revision: 1 << 33,
        sort_order: 1,
        sort_target: 3,
        serializable: true,
        keys_only: true,
        min_mod_revision: 5,
        max_create_revision: i64::MAX,
        ..Default::default()
    };
    let delete = pb::DeleteRangeRequest { key: "a".into(), range_end: "\0".into(), prev_kv: true };
    let op = |request| pb::RequestOp { request: Some(request) };
    let compare = |target_union, target| pb::Compare {
        result: 0,
        target,
        key: "/registry/leases/x".into(),
        range_end: Default::default(),
        target_union: Some(target_union),
    };
    let txn = pb::TxnRequest {
        compare: vec![
            compare(TargetUnion::ModRevision(17), 2),
            compare(TargetUnion::Version(0), 0),
            compare(TargetUnion::Value("old".into()), 3),
            compare(TargetUnion::Lease(-1), 4),
        ],
        success: vec![op(Request::RequestPut(put.clone())), op(Request::RequestRange(range.clone()))],
        failure: vec![op(Request::RequestDeleteRange(delete.clone())), pb::RequestOp { request: None }],
    };
    let nested = pb::TxnRequest {
        success: vec![op(Request::RequestTxn(txn.clone())), op(Request::RequestRange(range.clone()))],
        ..Default::default()
    };
    let compact = pb::CompactionRequest { revision: 1 << 40, physical: true };
    let with_method = |method: u8, message: Vec<u8>| [&[method][..], &message].concat();
    vec![
        with_method(0, put.encode_to_vec()),
        with_method(1, range.encode_to_vec()),
        with_method(2, txn.encode_to_vec()),
        with_method(2, nested.encode_to_vec()),
        with_method(3, delete.encode_to_vec()),
        with_method(4, compact.encode_to_vec()),
    ]
}
