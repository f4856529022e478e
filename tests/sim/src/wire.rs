//! Converts the requests and replies in [`crate::call`] to and from etcd's protobuf messages.
//!
//! The conversion uses the types that prost generates, and so shares no code with the server's own decoders
//! and encoders.

use bytes::Bytes;
use engine::request::{AlarmAction, AlarmKind, CompareResult, SortOrder, SortTarget};
use net::pb::etcdserverpb::compare::TargetUnion;
use net::pb::etcdserverpb::{self as pb, request_op, response_op};
use net::pb::mvccpb;
use prost::Message;

use crate::call::{Compare, CompareTarget, FIRST_MEMBER_ID, Kv, Op, Range, Reply, Request, Txn};

/// The path of the `Watch` method.
pub const WATCH: &str = "/etcdserverpb.Watch/Watch";

/// The path of the `LeaseKeepAlive` method.
pub const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";

/// Returns the path of the method that serves `request`, and the request message.
pub fn encode(request: &Request) -> (&'static str, Vec<u8>) {
    match request {
        Request::Op(op) => match encode_op(op) {
            request_op::Request::RequestRange(range) => ("/etcdserverpb.KV/Range", range.encode_to_vec()),
            request_op::Request::RequestPut(put) => ("/etcdserverpb.KV/Put", put.encode_to_vec()),
            request_op::Request::RequestDeleteRange(delete) => {
                ("/etcdserverpb.KV/DeleteRange", delete.encode_to_vec())
            }
            request_op::Request::RequestTxn(txn) => ("/etcdserverpb.KV/Txn", txn.encode_to_vec()),
        },
        &Request::Compact(revision) => {
            ("/etcdserverpb.KV/Compact", pb::CompactionRequest { revision, physical: false }.encode_to_vec())
        }
        Request::Alarm(action, kind) => {
            let action = match action {
                AlarmAction::Get => pb::alarm_request::AlarmAction::Get,
                AlarmAction::Activate => pb::alarm_request::AlarmAction::Activate,
                AlarmAction::Deactivate => pb::alarm_request::AlarmAction::Deactivate,
            };
            let alarm =
                pb::AlarmRequest { action: action.into(), member_id: FIRST_MEMBER_ID, alarm: *kind as i32 };
            ("/etcdserverpb.Maintenance/Alarm", alarm.encode_to_vec())
        }
        &Request::Grant { id, ttl } => {
            ("/etcdserverpb.Lease/LeaseGrant", pb::LeaseGrantRequest { id, ttl }.encode_to_vec())
        }
        &Request::Revoke(id) => {
            ("/etcdserverpb.Lease/LeaseRevoke", pb::LeaseRevokeRequest { id }.encode_to_vec())
        }
        &Request::Renew(id) => (KEEP_ALIVE, pb::LeaseKeepAliveRequest { id }.encode_to_vec()),
    }
}

fn encode_op(op: &Op) -> request_op::Request {
    match op.clone() {
        Op::Range(range) => request_op::Request::RequestRange(encode_range(range)),
        Op::Put { key, value, prev_kv, ignore_value, lease } => {
            let put = pb::PutRequest { key, value, lease, prev_kv, ignore_value, ignore_lease: false };
            request_op::Request::RequestPut(put)
        }
        Op::Delete { keys, prev_kv } => {
            let delete = pb::DeleteRangeRequest { key: keys.key, range_end: keys.end, prev_kv };
            request_op::Request::RequestDeleteRange(delete)
        }
        Op::Txn(Txn { compare, success, failure }) => {
            let ops =
                |ops: &[Op]| ops.iter().map(|op| pb::RequestOp { request: Some(encode_op(op)) }).collect();
            request_op::Request::RequestTxn(pb::TxnRequest {
                compare: compare.into_iter().map(encode_compare).collect(),
                success: ops(&success),
                failure: ops(&failure),
            })
        }
    }
}

fn encode_range(range: Range) -> pb::RangeRequest {
    use pb::range_request::{SortOrder as Order, SortTarget as Target};
    pb::RangeRequest {
        key: range.keys.key,
        range_end: range.keys.end,
        limit: range.limit,
        revision: range.revision,
        sort_order: match range.order {
            SortOrder::None => Order::None.into(),
            SortOrder::Ascend => Order::Ascend.into(),
            SortOrder::Descend => Order::Descend.into(),
            SortOrder::Unknown(number) => number,
        },
        sort_target: match range.target {
            SortTarget::Key => Target::Key.into(),
            SortTarget::Version => Target::Version.into(),
            SortTarget::Create => Target::Create.into(),
            SortTarget::Mod => Target::Mod.into(),
            SortTarget::Value => Target::Value.into(),
            SortTarget::Unknown(number) => number,
        },
        serializable: range.serializable,
        keys_only: range.keys_only,
        count_only: range.count_only,
        min_mod_revision: range.min_mod,
        ..pb::RangeRequest::default()
    }
}

fn encode_compare(compare: Compare) -> pb::Compare {
    use pb::compare::{CompareResult as Operator, CompareTarget as Target};
    let (target, operand) = match compare.target {
        CompareTarget::Version(operand) => (Target::Version, TargetUnion::Version(operand)),
        CompareTarget::Create(operand) => (Target::Create, TargetUnion::CreateRevision(operand)),
        CompareTarget::Mod(operand) => (Target::Mod, TargetUnion::ModRevision(operand)),
        CompareTarget::Value(operand) => (Target::Value, TargetUnion::Value(operand)),
    };
    pb::Compare {
        result: match compare.result {
            CompareResult::Equal => Operator::Equal.into(),
            CompareResult::Greater => Operator::Greater.into(),
            CompareResult::Less => Operator::Less.into(),
            CompareResult::NotEqual => Operator::NotEqual.into(),
            CompareResult::Unknown(number) => number,
        },
        target: target.into(),
        key: compare.keys.key,
        range_end: compare.keys.end,
        target_union: Some(operand),
    }
}

/// Decodes the response message of a successful `request`.
///
/// # Panics
///
/// Panics if `message` is not a valid response of the expected type.
pub fn decode(request: &Request, message: Bytes) -> Reply {
    match request {
        Request::Op(Op::Range(_)) => decode_op(response_op::Response::ResponseRange(parse(message)), None),
        Request::Op(Op::Put { .. }) => decode_op(response_op::Response::ResponsePut(parse(message)), None),
        Request::Op(Op::Delete { .. }) => {
            decode_op(response_op::Response::ResponseDeleteRange(parse(message)), None)
        }
        Request::Op(Op::Txn(_)) => decode_op(response_op::Response::ResponseTxn(parse(message)), None),
        Request::Compact(_) => {
            Reply::Compact { revision: revision(parse::<pb::CompactionResponse>(message).header) }
        }
        Request::Alarm(..) => {
            let response: pb::AlarmResponse = parse(message);
            let kind = |alarm: &pb::AlarmMember| match alarm.alarm() {
                pb::AlarmType::None => AlarmKind::None,
                pb::AlarmType::Nospace => AlarmKind::NoSpace,
                pb::AlarmType::Corrupt => AlarmKind::Corrupt,
            };
            let alarms = response.alarms.iter().map(|alarm| (alarm.member_id, kind(alarm))).collect();
            Reply::Alarm { revision: revision(response.header), alarms }
        }
        Request::Grant { .. } => {
            Reply::Granted { revision: revision(parse::<pb::LeaseGrantResponse>(message).header) }
        }
        Request::Revoke(_) => {
            Reply::Revoked { revision: revision(parse::<pb::LeaseRevokeResponse>(message).header) }
        }
        Request::Renew(_) => Reply::Renewed(parse::<pb::LeaseKeepAliveResponse>(message).ttl),
    }
}

/// Converts the response to one operation. `outer` is the revision of the enclosing transaction, which a
/// nested transaction takes over because etcd leaves its header empty.
fn decode_op(response: response_op::Response, outer: Option<i64>) -> Reply {
    let kvs = |kvs: Vec<mvccpb::KeyValue>| kvs.into_iter().map(decode_kv).collect();
    match response {
        response_op::Response::ResponseRange(pb::RangeResponse { header, kvs: found, more, count }) => {
            Reply::Range { revision: revision(header), kvs: kvs(found), more, count }
        }
        response_op::Response::ResponsePut(put) => {
            Reply::Put { revision: revision(put.header), prev: put.prev_kv.map(decode_kv) }
        }
        response_op::Response::ResponseDeleteRange(pb::DeleteRangeResponse { header, deleted, prev_kvs }) => {
            Reply::Delete { revision: revision(header), deleted, prev: kvs(prev_kvs) }
        }
        response_op::Response::ResponseTxn(txn) => {
            let revision = outer.unwrap_or_else(|| revision(txn.header));
            let ops = txn.responses.into_iter().map(|op| op.response.expect("each operation has a response"));
            let ops = ops.map(|op| decode_op(op, Some(revision))).collect();
            Reply::Txn { revision, succeeded: txn.succeeded, ops }
        }
    }
}

/// Converts a `KeyValue` message.
pub fn decode_kv(kv: mvccpb::KeyValue) -> Kv {
    let mvccpb::KeyValue { key, value, create_revision, mod_revision, version, lease } = kv;
    Kv { key, value, created: create_revision, modified: mod_revision, version, lease }
}

/// Returns the revision in a response header.
///
/// # Panics
///
/// Panics if the header is missing.
pub fn revision(header: Option<pb::ResponseHeader>) -> i64 {
    header.expect("the response has a header").revision
}

/// Decodes a message from the server.
///
/// # Panics
///
/// Panics if the message is malformed.
pub fn parse<M: Message + Default>(message: Bytes) -> M {
    M::decode(message).expect("the server sends valid protobuf")
}
