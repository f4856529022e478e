//! Short constructors for KV requests.
//!
//! Set further options with struct update syntax: `RangeRequest { limit: 2, ..range("a", "z") }`.

use super::proto::etcdserverpb as pb;

use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request as Op;

/// Returns a range request for a single key.
pub fn get(key: impl Into<Vec<u8>>) -> pb::RangeRequest {
    pb::RangeRequest { key: key.into().into(), ..Default::default() }
}

/// Returns a range request for the keys in `[key, end)`.
pub fn range(key: impl Into<Vec<u8>>, end: impl Into<Vec<u8>>) -> pb::RangeRequest {
    pb::RangeRequest { key: key.into().into(), range_end: end.into().into(), ..Default::default() }
}

/// Returns a put request without options.
pub fn put(key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) -> pb::PutRequest {
    pb::PutRequest { key: key.into().into(), value: value.into().into(), ..Default::default() }
}

/// Returns a request to delete a single key.
pub fn del(key: impl Into<Vec<u8>>) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest { key: key.into().into(), ..Default::default() }
}

/// Returns a request to delete the keys in `[key, end)`.
pub fn del_range(key: impl Into<Vec<u8>>, end: impl Into<Vec<u8>>) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest { key: key.into().into(), range_end: end.into().into(), ..Default::default() }
}

/// Returns a request to compact at `revision`, without waiting for the physical compaction.
pub fn compact(revision: i64) -> pb::CompactionRequest {
    pb::CompactionRequest { revision, physical: false }
}

/// Returns a request for the hash of the store at `revision`.
pub fn hash_kv(revision: i64) -> pb::HashKvRequest {
    pb::HashKvRequest { revision }
}

/// Returns a transaction with the given comparisons and branches.
pub fn txn<const C: usize, const S: usize, const F: usize>(
    compare: [pb::Compare; C],
    success: [pb::RequestOp; S],
    failure: [pb::RequestOp; F],
) -> pb::TxnRequest {
    pb::TxnRequest { compare: compare.into(), success: success.into(), failure: failure.into() }
}

/// Wraps a range, put, delete or transaction request as an operation of a transaction.
pub fn op(request: impl Into<pb::RequestOp>) -> pb::RequestOp {
    request.into()
}

/// Returns a comparison that checks the `target` field of `key` against the value in `union`, using the
/// operator `result`.
pub fn compare(
    key: impl Into<Vec<u8>>,
    target: CompareTarget,
    result: CompareResult,
    union: impl Into<Option<TargetUnion>>,
) -> pb::Compare {
    pb::Compare {
        key: key.into().into(),
        target: target as i32,
        result: result as i32,
        target_union: union.into(),
        ..Default::default()
    }
}

macro_rules! into_op {
    ($($request:ident => $variant:ident,)*) => {$(
        impl From<pb::$request> for pb::RequestOp {
            fn from(request: pb::$request) -> pb::RequestOp {
                pb::RequestOp { request: Some(Op::$variant(request)) }
            }
        }
    )*};
}

into_op! {
    RangeRequest => RequestRange,
    PutRequest => RequestPut,
    DeleteRangeRequest => RequestDeleteRange,
    TxnRequest => RequestTxn,
}
