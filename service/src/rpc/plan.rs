//! Plans a response for the [`encoder`](super::encoder): encodes everything except the records, and notes
//! where they belong.
//!
//! The response is written from its last byte to its first, because the length of a nested message precedes
//! the message (see `pb::reverse`). One pass is therefore enough, however deeply transactions are nested.

use engine::mvcc::RangeChunk;
use engine::request::AlarmKind;
use engine::response::{
    DeleteResponse, KvList, Kvs, OpResponse, Pairs, PrevKv, PutResponse, RangeResponse, Response, TxnResponse,
};
use engine::types::MemberId;
use net::pb::reverse::ReverseWriter;
use net::pb::wire::len_field_len;

use super::encoder::RecordList;
use super::header::{Header, HeaderIds};
use super::{auth, cluster};

/// Protobuf field numbers of the response messages.
pub(super) mod field {
    pub(crate) const RANGE_KVS: u32 = 2;
    pub(crate) const RANGE_MORE: u32 = 3;
    pub(crate) const RANGE_COUNT: u32 = 4;

    pub(crate) const RANGE_STREAM_PART: u32 = 1;

    pub(crate) const PUT_PREV_KV: u32 = 2;

    pub(crate) const DELETE_DELETED: u32 = 2;
    pub(crate) const DELETE_PREV_KVS: u32 = 3;

    pub(crate) const TXN_SUCCEEDED: u32 = 2;
    pub(crate) const TXN_RESPONSES: u32 = 3;

    pub(crate) const OP_RANGE: u32 = 1;
    pub(crate) const OP_PUT: u32 = 2;
    pub(crate) const OP_DELETE_RANGE: u32 = 3;
    pub(crate) const OP_TXN: u32 = 4;

    pub(crate) const ALARM_ALARMS: u32 = 2;

    pub(crate) const LEASE_GRANT_ID: u32 = 2;
    pub(crate) const LEASE_GRANT_TTL: u32 = 3;
}

/// The layout of an encoded response.
pub(super) struct ResponsePlan {
    /// The encoded response without its records.
    pub skeleton: Vec<u8>,
    /// The record lists in reverse order: the last element comes first in the response.
    pub lists: Vec<RecordList>,
    /// Total length of the response in bytes, including the records.
    pub encoded_len: u64,
    /// The number of keys in the ranges that the response covers, regardless of their limits.
    pub range_keys: u64,
}

/// Plans the encoding of a response.
pub(super) fn plan(ids: HeaderIds, response: Response) -> ResponsePlan {
    let mut planner = Planner::default();
    planner.response(ids, response);
    planner.finish()
}

/// Plans one `RangeStreamResponse`, which wraps a `RangeResponse`. Only the last chunk has a header, `more`
/// and `count`.
pub(super) fn plan_chunk(ids: HeaderIds, chunk: RangeChunk) -> ResponsePlan {
    let mut planner = Planner::default();
    let end = planner.writer.mark();
    if let Some(summary) = chunk.end {
        planner.range_keys = summary.count as u64;
        planner.writer.varint_field(field::RANGE_COUNT, summary.count as u64);
        planner.writer.varint_field(field::RANGE_MORE, u64::from(summary.more));
    }
    planner.list(field::RANGE_KVS, chunk.kvs);
    if let Some(summary) = chunk.end {
        planner.header(ids.at(summary.revision));
    }
    planner.writer.close(field::RANGE_STREAM_PART, end);
    planner.finish()
}

/// Builds a [`ResponsePlan`] from the last byte to the first, so every method writes its fields in reverse
/// order.
#[derive(Default)]
struct Planner {
    writer: ReverseWriter,
    lists: Vec<RecordList>,
    range_keys: u64,
}

impl Planner {
    fn finish(self) -> ResponsePlan {
        let Planner { writer, lists, range_keys } = self;
        ResponsePlan { encoded_len: writer.encoded_len(), skeleton: writer.finish(), lists, range_keys }
    }

    fn response(&mut self, ids: HeaderIds, response: Response) {
        match response {
            Response::Range(response) => self.range(ids.at(response.revision), response),
            Response::Put(response) => self.put(ids.at(response.revision), response),
            Response::DeleteRange(response) => self.delete_range(ids.at(response.revision), response),
            Response::Txn(response) => self.txn(ids.at(response.revision), response),
            Response::Compact { revision } => self.header(ids.at(revision)),
            Response::Alarm { revision, alarms } => self.alarm(ids.at(revision), &alarms),
            Response::LeaseGrant { revision, id, ttl } => {
                self.writer.varint_field(field::LEASE_GRANT_TTL, ttl as u64);
                self.writer.varint_field(field::LEASE_GRANT_ID, id.0 as u64);
                self.header(ids.at(revision));
            }
            Response::LeaseRevoke { revision, .. } => self.header(ids.at(revision)),
            Response::LeaseCheckpoint { .. } => {
                unreachable!("lease checkpoints are internal and have no client response")
            }
            // These membership changes all respond with the resulting member list.
            Response::Members { members, .. } => self.writer.bytes(&cluster::member_list(ids, &members)),
            Response::Auth { revision, response, .. } => {
                self.writer.bytes(&auth::encode_response(ids.at(revision), &response));
            }
        }
    }

    fn range(&mut self, header: Header, response: RangeResponse) {
        self.range_keys += response.count as u64;
        self.writer.varint_field(field::RANGE_COUNT, response.count as u64);
        self.writer.varint_field(field::RANGE_MORE, u64::from(response.more));
        match response.kvs {
            Kvs::List(list) => self.list(field::RANGE_KVS, list),
            Kvs::Scan(scan) => {
                let bytes_after = self.writer.gap(scan.encoded_len);
                self.lists.push(RecordList::scan(bytes_after, field::RANGE_KVS, scan));
            }
        }
        self.header(header);
    }

    fn put(&mut self, header: Header, response: PutResponse) {
        if let Some(PrevKv { seq, wire_len }) = response.prev {
            let encoded_len = len_field_len(u64::from(wire_len));
            self.list(field::PUT_PREV_KV, KvList { pairs: Pairs::Records(vec![seq]), encoded_len });
        }
        self.header(header);
    }

    fn delete_range(&mut self, header: Header, response: DeleteResponse) {
        self.range_keys += response.deleted as u64;
        self.list(field::DELETE_PREV_KVS, response.prev);
        self.writer.varint_field(field::DELETE_DELETED, response.deleted as u64);
        self.header(header);
    }

    fn txn(&mut self, header: Header, response: TxnResponse) {
        for op in response.ops.into_iter().rev() {
            let end = self.writer.mark();
            let kind = self.op(op);
            self.writer.close(kind, end);
            self.writer.close(field::TXN_RESPONSES, end);
        }
        self.writer.varint_field(field::TXN_SUCCEEDED, u64::from(response.succeeded));
        self.header(header);
    }

    /// Plans the response of one transaction operation and returns its field number in `ResponseOp`.
    fn op(&mut self, response: OpResponse) -> u32 {
        match response {
            OpResponse::Range(response) => {
                self.range(Header::nested(response.revision), response);
                field::OP_RANGE
            }
            OpResponse::Put(response) => {
                self.put(Header::nested(response.revision), response);
                field::OP_PUT
            }
            OpResponse::DeleteRange(response) => {
                self.delete_range(Header::nested(response.revision), response);
                field::OP_DELETE_RANGE
            }
            OpResponse::Txn(response) => {
                self.txn(Header::default(), response);
                field::OP_TXN
            }
        }
    }

    fn alarm(&mut self, header: Header, alarms: &[(MemberId, AlarmKind)]) {
        for &(member, kind) in alarms.iter().rev() {
            let end = self.writer.mark();
            self.writer.varint_field(2, kind as u64);
            self.writer.varint_field(1, member.0);
            self.writer.close(field::ALARM_ALARMS, end);
        }
        self.header(header);
    }

    fn header(&mut self, header: Header) {
        self.writer.bytes(header.field().as_slice());
    }

    fn list(&mut self, number: u32, list: KvList) {
        let bytes_after = self.writer.gap(list.encoded_len);
        self.lists.push(RecordList::collected(bytes_after, number, list));
    }
}
