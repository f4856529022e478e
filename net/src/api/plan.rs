//! Plans a response for the [`encoder`](super::encoder): encodes everything except the records, and notes
//! where they belong.
//!
//! The response is written from its last byte to its first, because the length of a nested message precedes
//! the message (see `pb::reverse`). One pass is therefore enough, however deeply transactions are nested.

use engine::mvcc::range_stream::Chunk;
use engine::request::AlarmKind;
use engine::response::{
    DeleteAnswer, KvList, Kvs, OpAnswer, Previous, PutAnswer, RangeAnswer, Response, TxnAnswer,
};

use super::encoder::Cut;
use super::header::{Header, Origin};
use super::{auth, cluster};
use crate::pb::reverse::Back;
use crate::pb::wire::len_field_len;

/// Protobuf field numbers of the response messages.
pub(super) mod field {
    pub const RANGE_KVS: u32 = 2;
    pub const RANGE_MORE: u32 = 3;
    pub const RANGE_COUNT: u32 = 4;

    pub const RANGE_STREAM_PART: u32 = 1;

    pub const PUT_PREV_KV: u32 = 2;

    pub const DELETE_DELETED: u32 = 2;
    pub const DELETE_PREV_KVS: u32 = 3;

    pub const TXN_SUCCEEDED: u32 = 2;
    pub const TXN_RESPONSES: u32 = 3;

    pub const ALARM_ALARMS: u32 = 2;

    pub const LEASE_GRANT_ID: u32 = 2;
    pub const LEASE_GRANT_TTL: u32 = 3;
}

/// The layout of an encoded response.
pub(super) struct Plan {
    /// The encoded response without its records.
    pub skeleton: Vec<u8>,
    /// The record lists in reverse order: the last element comes first in the response.
    pub cuts: Vec<Cut>,
    /// Total length of the response in bytes, including the records.
    pub encoded_len: u64,
}

/// Plans the encoding of a response.
pub(super) fn plan(origin: Origin, answer: Response) -> Plan {
    let mut planner = Planner::default();
    planner.response(origin, answer);
    planner.finish()
}

/// Plans one `RangeStreamResponse`, which wraps a `RangeResponse`. Only the last chunk has a header, `more`
/// and `count`.
pub(super) fn plan_chunk(origin: Origin, chunk: Chunk) -> Plan {
    let mut planner = Planner::default();
    let end = planner.back.mark();
    if let Some(whole) = chunk.end {
        planner.back.varint_field(field::RANGE_COUNT, whole.count as u64);
        planner.back.varint_field(field::RANGE_MORE, u64::from(whole.more));
    }
    planner.list(field::RANGE_KVS, chunk.kvs);
    if let Some(whole) = chunk.end {
        planner.header(origin.at(whole.revision));
    }
    planner.back.close(field::RANGE_STREAM_PART, end);
    planner.finish()
}

/// Builds a [`ResponsePlan`] from the last byte to the first, so every method writes its fields in reverse
/// order.
#[derive(Default)]
struct Planner {
    back: Back,
    cuts: Vec<Cut>,
}

impl Planner {
    fn finish(self) -> Plan {
        let Planner { back, cuts } = self;
        Plan { encoded_len: back.encoded_len(), skeleton: back.finish(), cuts }
    }

    fn response(&mut self, origin: Origin, answer: Response) {
        match answer {
            Response::Range(answer) => self.range(origin.at(answer.revision), answer),
            Response::Put(answer) => self.put(origin.at(answer.revision), answer),
            Response::DeleteRange(answer) => self.delete_range(origin.at(answer.revision), answer),
            Response::Txn(answer) => self.txn(origin.at(answer.revision), answer),
            Response::Compact { revision } => self.header(origin.at(revision)),
            Response::Alarm { revision, alarms } => self.alarm(origin.at(revision), &alarms),
            Response::LeaseGrant { revision, id, ttl } => {
                self.back.varint_field(field::LEASE_GRANT_TTL, ttl as u64);
                self.back.varint_field(field::LEASE_GRANT_ID, id.0 as u64);
                self.header(origin.at(revision));
            }
            Response::LeaseRevoke { revision, .. } => self.header(origin.at(revision)),
            Response::LeaseCheckpoint { .. } => {
                unreachable!("lease checkpoints are internal and have no client response")
            }
            // These membership changes all respond with the resulting member list.
            Response::Members { members, .. } => self.back.bytes(&cluster::member_list(origin, &members)),
            Response::Auth { revision, answer, .. } => {
                self.back.bytes(&auth::answer(origin.at(revision), &answer));
            }
        }
    }

    fn range(&mut self, header: Header, answer: RangeAnswer) {
        self.back.varint_field(field::RANGE_COUNT, answer.count as u64);
        self.back.varint_field(field::RANGE_MORE, u64::from(answer.more));
        match answer.kvs {
            Kvs::List(list) => self.list(field::RANGE_KVS, list),
            Kvs::Walk(walk) => {
                let behind = self.back.gap(walk.encoded_len);
                self.cuts.push(Cut::walk(behind, field::RANGE_KVS, walk));
            }
        }
        self.header(header);
    }

    fn put(&mut self, header: Header, answer: PutAnswer) {
        if let Some(Previous { seq, wire_len }) = answer.prev {
            let encoded_len = len_field_len(u64::from(wire_len));
            self.list(field::PUT_PREV_KV, KvList { seqs: vec![seq], encoded_len, keys_only: false });
        }
        self.header(header);
    }

    fn delete_range(&mut self, header: Header, answer: DeleteAnswer) {
        self.list(field::DELETE_PREV_KVS, answer.prev);
        self.back.varint_field(field::DELETE_DELETED, answer.deleted as u64);
        self.header(header);
    }

    fn txn(&mut self, header: Header, answer: TxnAnswer) {
        for op in answer.ops.into_iter().rev() {
            let end = self.back.mark();
            let kind = self.op(op);
            self.back.close(kind, end);
            self.back.close(field::TXN_RESPONSES, end);
        }
        self.back.varint_field(field::TXN_SUCCEEDED, u64::from(answer.succeeded));
        self.header(header);
    }

    /// Plans the response of one transaction operation and returns its field number in `ResponseOp`.
    fn op(&mut self, answer: OpAnswer) -> u32 {
        match answer {
            OpAnswer::Range(answer) => {
                self.range(Header::nested(answer.revision), answer);
                1
            }
            OpAnswer::Put(answer) => {
                self.put(Header::nested(answer.revision), answer);
                2
            }
            OpAnswer::DeleteRange(answer) => {
                self.delete_range(Header::nested(answer.revision), answer);
                3
            }
            OpAnswer::Txn(answer) => {
                self.txn(Header::default(), answer);
                4
            }
        }
    }

    fn alarm(&mut self, header: Header, alarms: &[(u64, AlarmKind)]) {
        for &(member, kind) in alarms.iter().rev() {
            let end = self.back.mark();
            self.back.varint_field(2, kind as u64);
            self.back.varint_field(1, member);
            self.back.close(field::ALARM_ALARMS, end);
        }
        self.header(header);
    }

    fn header(&mut self, header: Header) {
        self.back.bytes(header.field().as_slice());
    }

    fn list(&mut self, number: u32, list: KvList) {
        let behind = self.back.gap(list.encoded_len);
        self.cuts.push(Cut::list(behind, number, list));
    }
}
