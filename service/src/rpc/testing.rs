//! Test support for the encoders: generates random responses together with their prost encoding, and provides
//! a record store that can simulate cache misses.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use engine::mvcc::range::LazyKvList;
use engine::mvcc::{KeyScan, ReadPoint};
use engine::request::{AlarmKind, Filter, KeyRange};
use engine::response::{
    DeleteResponse, KvList, Kvs, OpResponse, Pairs, PrevKv, PutResponse, RangeResponse, Response, TxnResponse,
};
use engine::types::{MemberId, Revision, Seq};
use net::pb::etcdserverpb as pb;
use net::pb::etcdserverpb::response_op;
use net::pb::mvccpb::KeyValue;
use net::pb::wire::len_field_len;
use proptest::collection::vec;
use proptest::prelude::*;
use prost::Message;

use super::header::HeaderIds;
use super::records::{RecordMiss, RecordRef, Records};

pub(crate) const HEADER_IDS: HeaderIds = HeaderIds { cluster_id: 1 << 60, member_id: 77, raft_term: 300 };

/// An in-memory record store.
#[derive(Debug, Default)]
pub(crate) struct Store {
    pub records: BTreeMap<u64, Vec<u8>>,
    /// Sequence numbers of the records that cause a cache miss until they are loaded.
    pub cold: RefCell<BTreeSet<u64>>,
    /// The records that a scanned list produces.
    pub scanned: KvList,
}

impl Records for Store {
    fn record(&self, seq: Seq) -> Result<RecordRef<'_>, RecordMiss> {
        if self.cold.borrow().contains(&seq.0) {
            return Err(RecordMiss(seq));
        }
        Ok(RecordRef { wire: &self.records[&seq.0] })
    }
}

impl Store {
    /// Returns a scanned list with the size of `self.scanned`. The test feeds it those records.
    pub(crate) fn scanned_list(&self) -> Kvs {
        let at = ReadPoint { revision: Revision::INITIAL, last: Seq(0) };
        Kvs::Scan(Box::new(LazyKvList {
            scan: KeyScan::new(KeyRange::new(b"k", b""), at, Filter::default()),
            remaining: 1,
            encoded_len: self.scanned.encoded_len,
            keys_only: matches!(self.scanned.pairs, Pairs::Keys(_)),
        }))
    }

    pub(crate) fn load(&self, seq: Seq) {
        assert!(self.cold.borrow_mut().remove(&seq.0), "record {seq} was already loaded");
    }

    pub(crate) fn evict_all(&self) {
        self.cold.borrow_mut().extend(self.records.keys());
    }

    fn add(&mut self, kv: &KeyValue) -> Seq {
        let seq = self.records.len() as u64 + 1;
        self.records.insert(seq, kv.encode_to_vec());
        Seq(seq)
    }

    /// Stores `kvs`, and returns their list and the key-value pairs that the response should contain.
    fn list(&mut self, kvs: &[KeyValue], keys_only: bool) -> (KvList, Vec<KeyValue>) {
        let expected: Vec<KeyValue> =
            kvs.iter()
                .map(|kv| {
                    if keys_only { KeyValue { value: Default::default(), ..kv.clone() } } else { kv.clone() }
                })
                .collect();
        let encoded_len = expected.iter().map(|kv| len_field_len(kv.encoded_len() as u64)).sum();
        let pairs = if keys_only {
            Pairs::Keys(pb::RangeResponse { kvs: expected.clone(), ..Default::default() }.encode_to_vec())
        } else {
            Pairs::Records(kvs.iter().map(|kv| self.add(kv)).collect())
        };
        (KvList { pairs, encoded_len }, expected)
    }
}

/// A description of a response, from which both the engine's response and the expected message are built.
#[derive(Clone, Debug)]
pub(crate) enum Draft {
    Range { kvs: Vec<KeyValue>, keys_only: bool, more: bool, count: i64, revision: i64 },
    Put { prev: Option<KeyValue>, revision: i64 },
    Delete { prev: Vec<KeyValue>, deleted: i64, revision: i64 },
    Txn { succeeded: bool, ops: Vec<Draft>, revision: i64 },
}

impl Draft {
    /// Stores the records and returns the top-level response with its expected encoding.
    pub(crate) fn build(self, store: &mut Store) -> (Response, Vec<u8>) {
        match self.op(store, |revision| HEADER_IDS.at(Revision(revision)).message()) {
            (OpResponse::Range(response), response_op::Response::ResponseRange(message)) => {
                (Response::Range(response), message.encode_to_vec())
            }
            (OpResponse::Put(response), response_op::Response::ResponsePut(message)) => {
                (Response::Put(response), message.encode_to_vec())
            }
            (OpResponse::DeleteRange(response), response_op::Response::ResponseDeleteRange(message)) => {
                (Response::DeleteRange(response), message.encode_to_vec())
            }
            (OpResponse::Txn(response), response_op::Response::ResponseTxn(message)) => {
                (Response::Txn(response), message.encode_to_vec())
            }
            (response, message) => {
                unreachable!("{response:?} and {message:?} are different kinds of response")
            }
        }
    }

    fn op(
        self,
        store: &mut Store,
        header: impl Fn(i64) -> Option<pb::ResponseHeader>,
    ) -> (OpResponse, response_op::Response) {
        match self {
            Draft::Range { kvs, keys_only, more, count, revision } => {
                let (list, kvs) = store.list(&kvs, keys_only);
                let message = pb::RangeResponse { header: header(revision), kvs, more, count };
                let revision = Revision(revision);
                let kvs = Kvs::List(list);
                let response = RangeResponse { revision, read_at: revision, kvs, more, count };
                (OpResponse::Range(response), response_op::Response::ResponseRange(message))
            }
            Draft::Put { prev, revision } => {
                let previous = prev.as_ref().map(|kv| {
                    let seq = store.add(kv);
                    PrevKv { seq, wire_len: kv.encoded_len() as u32 }
                });
                let message = pb::PutResponse { header: header(revision), prev_kv: prev };
                let response = PutResponse { revision: Revision(revision), prev: previous };
                (OpResponse::Put(response), response_op::Response::ResponsePut(message))
            }
            Draft::Delete { prev, deleted, revision } => {
                let (list, prev_kvs) = store.list(&prev, false);
                let message = pb::DeleteRangeResponse { header: header(revision), deleted, prev_kvs };
                let response = DeleteResponse { revision: Revision(revision), deleted, prev: list };
                (OpResponse::DeleteRange(response), response_op::Response::ResponseDeleteRange(message))
            }
            Draft::Txn { succeeded, ops, revision } => {
                Draft::txn(store, succeeded, ops, revision, header(revision))
            }
        }
    }

    fn txn(
        store: &mut Store,
        succeeded: bool,
        ops: Vec<Draft>,
        revision: i64,
        header: Option<pb::ResponseHeader>,
    ) -> (OpResponse, response_op::Response) {
        let (mut op_responses, mut responses) = (Vec::new(), Vec::new());
        for op in ops {
            let nested = matches!(op, Draft::Txn { .. });
            let (op_response, response) = op.op(store, |revision| {
                let revision = if nested { 0 } else { revision };
                Some(pb::ResponseHeader { revision, ..Default::default() })
            });
            op_responses.push(op_response);
            responses.push(pb::ResponseOp { response: Some(response) });
        }
        let message = pb::TxnResponse { header, succeeded, responses };
        let response = TxnResponse { revision: Revision(revision), succeeded, ops: op_responses };
        (OpResponse::Txn(response), response_op::Response::ResponseTxn(message))
    }
}

prop_compose! {
    pub fn any_kv()(
        key in vec(any::<u8>(), 1..20), value in vec(any::<u8>(), 0..200),
        revisions in (1..1000i64, 1..i64::MAX), version in 1..300i64,
        lease in prop_oneof![Just(0), any::<i64>()],
    ) -> KeyValue {
        KeyValue {
            key: key.into(), create_revision: revisions.0, mod_revision: revisions.1, version,
            value: value.into(), lease,
        }
    }
}

fn any_simple() -> impl Strategy<Value = Draft> {
    let revision = || prop_oneof![Just(1), 1..1_000_000i64];
    prop_oneof![
        (vec(any_kv(), 0..5), any::<bool>(), any::<bool>(), 0..300i64, revision()).prop_map(
            |(kvs, keys_only, more, count, revision)| Draft::Range { kvs, keys_only, more, count, revision }
        ),
        (proptest::option::of(any_kv()), revision())
            .prop_map(|(prev, revision)| Draft::Put { prev, revision }),
        (vec(any_kv(), 0..4), 0..300i64, revision()).prop_map(|(prev, deleted, revision)| Draft::Delete {
            prev,
            deleted,
            revision
        }),
    ]
}

/// Generates range, put, delete and transaction responses.
pub(crate) fn any_draft() -> impl Strategy<Value = Draft> {
    any_simple().prop_recursive(3, 10, 4, |inner| {
        (any::<bool>(), vec(inner, 0..4), 1..1000i64).prop_map(|(succeeded, ops, revision)| Draft::Txn {
            succeeded,
            ops,
            revision,
        })
    })
}

/// Returns an `Alarm` response with its expected encoding.
pub(crate) fn alarm_response() -> (Response, Vec<u8>) {
    let alarms = vec![(MemberId(0), AlarmKind::NoSpace), (MemberId(u64::MAX), AlarmKind::Corrupt)];
    let message = pb::AlarmResponse {
        header: HEADER_IDS.at(Revision(9)).message(),
        alarms: alarms
            .iter()
            .map(|(id, kind)| pb::AlarmMember { member_id: id.0, alarm: *kind as i32 })
            .collect(),
    };
    (Response::Alarm { revision: Revision(9), alarms }, message.encode_to_vec())
}
