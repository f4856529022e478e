//! The KV service.
//!
//! Writes are validated and proposed to the Raft log. Reads wait for a read index unless they are
//! serializable, and then run on the published version of the store.
//!
//! [`hot`] decodes the requests, which borrow from the message bytes. Responses are encoded in one of two ways.
//! [`encode_small`] appends a small response in one pass without allocating, which covers the puts,
//! compare-and-swaps and single-key reads that make up nearly all traffic. All other responses are encoded
//! incrementally by an [`Encoder`](super::encoder::Encoder).

pub mod hot;

use engine::apply::{ReadTxn, is_serializable};
use engine::auth::Access;
use engine::error::ApiError;
use engine::mvcc::RangeStream;
use engine::mvcc::range::{RangeTask, is_single, read_one};
use engine::replica::view::ReadStore;
use engine::replica::{QuotaCheck, Replica};
use engine::request::{Range, SortOrder, SortTarget, Txn, Write};
use engine::response::{
    DeleteResponse, KvList, Kvs, OpResponse, Pairs, PrevKv, RangeResponse, Response, TxnResponse,
};
use engine::validate;
use net::grpc::Code;
use net::pb::wire::{len_field_len, put_len_prefix, put_varint_field};

use super::header::{Header, HeaderIds};
use super::plan::field;
use super::records::{RecordRef, Records};
use super::scan::ScanKind;
use super::{Action, Condition, Context, HandlerStop, Reply, Stage, Submission};
use crate::error::RpcError;

/// Maximum size in bytes of a record list or a previous value that [`encode_small`] accepts.
pub const SMALL_RESPONSE_BYTES_MAX: u64 = 64 << 10;

/// A decoded request that only reads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Read<'a> {
    /// A `Range` request.
    Range(Range<'a>),
    /// A `RangeStream` request.
    Stream(Range<'a>),
    /// A `Txn` request whose operations are all ranges.
    Txn(Txn<'a>),
}

impl Read<'_> {
    /// Returns whether the read may be served without a read index. As in etcd, a transaction with no
    /// operations is serializable.
    pub fn is_serializable(&self) -> bool {
        match self {
            Read::Range(range) | Read::Stream(range) => range.serializable,
            Read::Txn(txn) => is_serializable(txn),
        }
    }

    /// Runs the checks that need no stored state. `txn_ops_max` is `--max-txn-ops`.
    ///
    /// # Errors
    ///
    /// Returns the error of the first check that fails.
    pub fn check(&self, txn_ops_max: usize) -> Result<(), RpcError> {
        match self {
            Read::Range(range) => Ok(validate::check_range(range)?),
            Read::Stream(range) => validate::check_range(range).map(|()| check_range_stream(range))?,
            Read::Txn(txn) => Ok(validate::check_txn(txn, txn_ops_max)?),
        }
    }
}

/// Handles a read. A single key is read immediately, and other reads become a scan or a `RangeStream` response.
///
/// # Errors
///
/// Stops if the request is invalid or not permitted, if its revision is not available, or on a cache miss.
#[inline]
pub fn read(
    context: &Context<'_>,
    read: &Read<'_>,
    store: &impl ReadStore,
) -> Result<Action<'static>, HandlerStop> {
    if context.stage == Stage::New {
        read.check(context.config.txn_ops_max)?;
        if !read.is_serializable() {
            return Ok(Action::Await(Condition::ReadIndex));
        }
    }
    let range = match read {
        Read::Range(range) | Read::Stream(range) => range,
        Read::Txn(txn) => {
            context.caller.authorize_txn(txn, store)??;
            return Ok(Action::Scan(ScanKind::Txn(
                Box::new(ReadTxn::new(&store.view(), txn)),
                HeaderIds::of(store),
            )));
        }
    };
    if store.auth().enabled {
        store.auth().check(context.caller.principal(), Access::Read, range.keys)?;
    }
    Ok(if matches!(read, Read::Stream(_)) {
        let chunks = RangeStream::new(&store.view(), range, context.config.range_chunk_bytes)??;
        Action::Reply(Reply::RangeStream(Box::new(chunks)))
    } else if is_single(range) {
        Action::Reply(Reply::Response(Response::Range(read_one(&store.view(), range)??)))
    } else {
        Action::Scan(ScanKind::Range(Box::new(RangeTask::new(&store.view(), range)??), HeaderIds::of(store)))
    })
}

/// Handles a write. `is_validated` is set if it has already passed [`check_write`]. A write that does not fit within
/// the quota waits until it does, or until it is certain that it will not.
///
/// # Errors
///
/// Stops if the write exceeds the quota or is invalid. As in etcd, the quota is checked first.
#[inline]
pub fn write<'a>(
    context: &Context<'_>,
    write: Write<'a>,
    is_validated: bool,
    replica: &mut Replica,
) -> Result<Action<'a>, HandlerStop> {
    if let QuotaCheck::MustWait(demand) = replica.space_mut().check_quota(context.now, &write)?? {
        return Ok(Action::Await(Condition::Room(demand)));
    }
    if !is_validated {
        check_write(&write, context.config.txn_ops_max)?;
    }
    Ok(Action::Submit(Submission::Write(write)))
}

/// Validates a write without consulting the store. `txn_ops_max` is `--max-txn-ops`.
///
/// # Errors
///
/// Returns the error of the first check that fails.
pub fn check_write(write: &Write<'_>, txn_ops_max: usize) -> Result<(), ApiError> {
    match write {
        Write::Put(put) => validate::check_put(put),
        Write::DeleteRange(delete) => validate::check_delete(delete),
        Write::Txn(txn) => validate::check_txn(txn, txn_ops_max),
        Write::Compact(_) | Write::Alarm(_) | Write::Auth(_) => Ok(()),
        Write::LeaseGrant(_) | Write::LeaseRevoke(_) | Write::LeaseCheckpoint(_) => Ok(()),
    }
}

/// Runs the additional checks of a `RangeStream` request, in the same order as etcd. Each chunk is sent as
/// soon as it has been read, so only key order is supported.
///
/// # Errors
///
/// Returns an `UNIMPLEMENTED` error if the request has a custom sort order or a revision filter.
pub fn check_range_stream(range: &Range<'_>) -> Result<(), RpcError> {
    let reject = |text: &'static str| Err(RpcError::new(Code::Unimplemented, text));
    match (range.order, range.target) {
        (SortOrder::None, _) | (SortOrder::Ascend, SortTarget::Key) if range.filter.is_disabled() => Ok(()),
        (SortOrder::None, _) | (SortOrder::Ascend, SortTarget::Key) => {
            reject("RangeStream does not support revision filters")
        }
        _ => reject("RangeStream does not support custom sort orders"),
    }
}

/// Appends the response of a put, a range, a delete or a transaction without nested ones to `out`, if it is
/// small and its records are in memory. Otherwise returns `false` and leaves `out` unchanged.
///
/// # Panics
///
/// Panics if the records do not add up to the length that the index reported for their list.
pub fn encode_small(
    ids: HeaderIds,
    response: &Response,
    records: &(impl Records + ?Sized),
    out: &mut Vec<u8>,
) -> bool {
    match response {
        Response::Put(response) => put(ids.at(response.revision), response.prev, records, out),
        Response::Range(RangeResponse { kvs: Kvs::List(list), revision, more, count, .. }) => {
            range(ids.at(*revision), list, *more, *count, records, out)
        }
        Response::DeleteRange(response) => delete_range(ids.at(response.revision), response, records, out),
        Response::Txn(response) => txn(ids.at(response.revision), response, records, out),
        _ => false,
    }
}

fn txn(header: Header, response: &TxnResponse, records: &(impl Records + ?Sized), out: &mut Vec<u8>) -> bool {
    let start = out.len();
    out.extend_from_slice(header.field().as_slice());
    put_varint_field(out, field::TXN_SUCCEEDED, u64::from(response.succeeded));
    for op in &response.ops {
        if (out.len() - start) as u64 > SMALL_RESPONSE_BYTES_MAX || !txn_op(op, records, out) {
            out.truncate(start);
            return false;
        }
    }
    true
}

/// Appends the response of one operation as an element of `TxnResponse.responses`, if it is small.
fn txn_op(op: &OpResponse, records: &(impl Records + ?Sized), out: &mut Vec<u8>) -> bool {
    let start = out.len();
    let (number, is_encoded) = match op {
        OpResponse::Range(RangeResponse { kvs: Kvs::List(list), revision, more, count, .. }) => {
            (field::OP_RANGE, range(Header::nested(*revision), list, *more, *count, records, out))
        }
        OpResponse::Put(response) => {
            (field::OP_PUT, put(Header::nested(response.revision), response.prev, records, out))
        }
        OpResponse::DeleteRange(response) => {
            (field::OP_DELETE_RANGE, delete_range(Header::nested(response.revision), response, records, out))
        }
        OpResponse::Range(_) | OpResponse::Txn(_) => return false,
    };
    if is_encoded {
        // The two length prefixes are known only now, so they are appended and then moved to the front.
        let len = out.len() - start;
        put_len_prefix(out, field::TXN_RESPONSES, len_field_len(len as u64));
        put_len_prefix(out, number, len as u64);
        out[start..].rotate_left(len);
    }
    is_encoded
}

fn put(header: Header, prev: Option<PrevKv>, records: &(impl Records + ?Sized), out: &mut Vec<u8>) -> bool {
    if prev.is_some_and(|prev| u64::from(prev.wire_len) > SMALL_RESPONSE_BYTES_MAX) {
        return false;
    }
    let Ok(prev) = prev.map(|prev| records.record(prev.seq)).transpose() else { return false };
    out.extend_from_slice(header.field().as_slice());
    if let Some(prev) = prev {
        put_len_prefix(out, field::PUT_PREV_KV, prev.wire.len() as u64);
        out.extend_from_slice(prev.wire);
    }
    true
}

fn range(
    header: Header,
    kvs: &KvList,
    more: bool,
    count: i64,
    records: &(impl Records + ?Sized),
    out: &mut Vec<u8>,
) -> bool {
    let encoded = head_and_list(field::RANGE_KVS, kvs, records, out, |out| {
        out.extend_from_slice(header.field().as_slice());
    });
    if encoded {
        put_varint_field(out, field::RANGE_MORE, u64::from(more));
        put_varint_field(out, field::RANGE_COUNT, count as u64);
    }
    encoded
}

fn delete_range(
    header: Header,
    response: &DeleteResponse,
    records: &(impl Records + ?Sized),
    out: &mut Vec<u8>,
) -> bool {
    head_and_list(field::DELETE_PREV_KVS, &response.prev, records, out, |out| {
        out.extend_from_slice(header.field().as_slice());
        put_varint_field(out, field::DELETE_DELETED, response.deleted as u64);
    })
}

/// Appends the fields that precede a record list, and then the list. Returns `false` and appends nothing if
/// the list is too long, or a record is not in memory.
fn head_and_list(
    number: u32,
    list: &KvList,
    records: &(impl Records + ?Sized),
    out: &mut Vec<u8>,
    put_before: impl FnOnce(&mut Vec<u8>),
) -> bool {
    if list.encoded_len > SMALL_RESPONSE_BYTES_MAX {
        return false;
    }
    let start = out.len();
    put_before(out);
    let list_start = out.len();
    match &list.pairs {
        Pairs::Keys(encoded) => out.extend_from_slice(encoded),
        Pairs::Records(seqs) => {
            for record in records.batch(seqs) {
                let Ok(RecordRef { wire }) = record else {
                    out.truncate(start);
                    return false;
                };
                put_len_prefix(out, number, wire.len() as u64);
                out.extend_from_slice(wire);
            }
        }
    }
    let encoded_len = (out.len() - list_start) as u64;
    assert_eq!(
        encoded_len, list.encoded_len,
        "the length of a record list differs from what the index reported"
    );
    true
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rpc::encoder::{Encoder, FillStatus};
    use crate::rpc::testing::{HEADER_IDS, Store, any_draft};
    use engine::response::PutResponse;
    use engine::types::{Revision, Seq};
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn small_responses_match_prost(
            draft in any_draft(), head in proptest::collection::vec(any::<u8>(), 0..9),
        ) {
            let mut store = Store::default();
            let (response, expected) = draft.build(&mut store);
            let mut out = head.clone();
            if encode_small(HEADER_IDS, &response, &store, &mut out) {
                prop_assert_eq!(&out, &[head, expected].concat());
            } else {
                let is_nested = |op: &OpResponse| matches!(op, OpResponse::Txn(_));
                prop_assert!(matches!(response, Response::Txn(txn) if txn.ops.iter().any(is_nested)));
                prop_assert_eq!(&out, &head);
            }
        }

        #[test]
        fn cache_miss_leaves_the_output_unchanged(draft in any_draft()) {
            let mut store = Store::default();
            let (response, expected) = draft.build(&mut store);
            store.evict_all();
            let mut out = b"before".to_vec();
            let encoded = encode_small(HEADER_IDS, &response, &store, &mut out);
            prop_assert_eq!(&out[6..], if encoded { &expected[..] } else { &[] });
        }
    }

    #[test]
    fn encode_small_declines_long_lists_and_values() {
        let list = KvList { pairs: Pairs::Records(vec![Seq(1)]), encoded_len: SMALL_RESPONSE_BYTES_MAX + 1 };
        let response =
            Response::DeleteRange(DeleteResponse { revision: Revision(2), deleted: 1, prev: list });
        assert!(!encode_small(HEADER_IDS, &response, &Store::default(), &mut Vec::new()));
        let prev = PrevKv { seq: Seq(1), wire_len: SMALL_RESPONSE_BYTES_MAX as u32 + 1 };
        let response = Response::Put(PutResponse { revision: Revision(2), prev: Some(prev) });
        assert!(!encode_small(HEADER_IDS, &response, &Store::default(), &mut Vec::new()));
        let put = |_| OpResponse::Put(PutResponse { revision: Revision(2), prev: None });
        let ops = (0..SMALL_RESPONSE_BYTES_MAX / 4).map(put).collect();
        let response = Response::Txn(TxnResponse { revision: Revision(2), succeeded: true, ops });
        assert!(!encode_small(HEADER_IDS, &response, &Store::default(), &mut Vec::new()));
    }

    #[test]
    fn compaction_response_contains_only_a_header() {
        let response = Response::Compact { revision: Revision(5) };
        let mut encoder = Encoder::new(HEADER_IDS, response);
        let mut out = Vec::new();
        assert_eq!(encoder.fill(&Store::default(), &mut out, 1000), FillStatus::Done);
        assert_eq!(out, HEADER_IDS.at(Revision(5)).field().as_slice());
    }
}
