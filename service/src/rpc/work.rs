//! Estimates the work of decoding and checking a request, in the scheduler's units.
//!
//! The transport charges for the bytes of a request as if they were only copied, which is true of keys and values.
//! Every other byte may be a field of its own that must be decoded, also if it is unknown, repeated or dropped. The
//! estimates here therefore depend on the length of the message, and not only on what was decoded from it.
//! The program in `tests/costs` compares them with the real work.

use engine::request::{CompareTarget, KeyRange, Op, Put, Txn};

use super::kv::{Read, hot};
use super::{ReplicaRequest, Request};
use crate::route::{KvMethod, Method};

/// The number of bytes of fields, other than keys and values, that take one unit.
const FIELD_BYTES_PER_UNIT: usize = 4;

/// The cost of decoding and checking one operation or comparison of a transaction.
const TXN_OP_UNITS: usize = 4;

/// The cost of one byte of a request that lists peer URLs. Each URL is parsed, and copied with every copy of the
/// cluster's members.
const PEER_URL_BYTE_UNITS: usize = 4;

/// The length up to which a put is not decoded for an estimate. The fixed cost of a request covers its fields.
const SMALL_PUT_BYTES_MAX: usize = 320;

impl Request<'_> {
    /// Returns the units of work that the request takes to decode and check, beyond those for copying its bytes.
    /// `message_len` is the length of the message from which it was classified.
    #[inline]
    pub fn work_units(&self, message_len: usize) -> u32 {
        let (op_count, data_len) = match self {
            Request::ForReplica(ReplicaRequest::Encoded(Method::Kv(KvMethod::Put), message)) => {
                if message_len <= SMALL_PUT_BYTES_MAX {
                    return 0;
                }
                (0, hot::decode_put(message).map_or(0, |put| put_len(&put)))
            }
            Request::Read(Read::Range(range) | Read::Stream(range)) => (0, keys_len(range.keys)),
            Request::Read(Read::Txn(txn)) | Request::ForReplica(ReplicaRequest::Txn { txn, .. }) => {
                contents(txn)
            }
            Request::ForReplica(ReplicaRequest::Encoded(Method::MemberAdd | Method::MemberUpdate, _)) => {
                return (message_len * PEER_URL_BYTE_UNITS) as u32;
            }
            Request::ForReplica(ReplicaRequest::Encoded(..)) => (0, 0),
        };
        field_units(message_len - data_len).saturating_add((op_count * TXN_OP_UNITS) as u32)
    }
}

/// Returns the units of work for decoding `len` bytes that may consist of very short fields.
#[inline]
pub(crate) fn field_units(len: usize) -> u32 {
    (len / FIELD_BYTES_PER_UNIT) as u32
}

/// Returns the number of comparisons and operations of a transaction at all levels, and the total length of their
/// keys and values.
fn contents(txn: &Txn<'_>) -> (usize, usize) {
    let (mut op_count, mut data_len) = (txn.compare.len() + txn.success.len() + txn.failure.len(), 0);
    for compare in &txn.compare {
        data_len += keys_len(compare.keys);
        if let CompareTarget::Value(value) = compare.target {
            data_len += value.len();
        }
    }
    for op in txn.success.iter().chain(&txn.failure) {
        match op {
            Op::Range(range) => data_len += keys_len(range.keys),
            Op::Put(put) => data_len += put_len(put),
            Op::DeleteRange(delete) => data_len += keys_len(delete.keys),
            Op::Txn(nested) => {
                let (nested_count, nested_len) = contents(nested);
                op_count += nested_count;
                data_len += nested_len;
            }
            Op::Unset => {}
        }
    }
    (op_count, data_len)
}

#[inline]
fn keys_len(keys: KeyRange<'_>) -> usize {
    keys.key.len() + keys.range_end().len()
}

fn put_len(put: &Put<'_>) -> usize {
    let Put { key, value, lease: _, prev_kv: _, ignore_value: _, ignore_lease: _ } = *put;
    key.len() + value.len()
}

#[cfg(test)]
mod tests {
    use net::pb::etcdserverpb::{self as pb, request_op};
    use net::pb::wire::put_varint_field;
    use prost::Message;

    use super::*;
    use crate::route::{ROUTES, RpcKind};
    use crate::rpc::classify;

    fn units(method: Method, message: &[u8]) -> u32 {
        classify(method, message, 128).unwrap().work_units(message.len())
    }

    #[test]
    fn every_method_is_charged_for_fields_that_it_ignores() {
        let mut message = Vec::new();
        (0..200).for_each(|_| put_varint_field(&mut message, 15, 1));
        for route in ROUTES.iter().filter(|route| route.kind != RpcKind::BidiStream) {
            assert!(units(route.method, &message) >= 100, "{}", route.path);
        }
    }

    #[test]
    fn keys_and_values_are_not_charged_as_fields() {
        let put =
            pb::PutRequest { key: vec![1; 1000].into(), value: vec![2; 1000].into(), ..Default::default() };
        assert_eq!(units(Method::Kv(KvMethod::Put), &put.encode_to_vec()), 1);
        let range =
            pb::RangeRequest { key: put.key.clone(), range_end: put.value.clone(), ..Default::default() };
        assert_eq!(units(Method::Kv(KvMethod::Range), &range.encode_to_vec()), 1);
        let op = pb::RequestOp { request: Some(request_op::Request::RequestPut(put)) };
        let txn = pb::TxnRequest { success: vec![op], ..Default::default() };
        assert_eq!(units(Method::Kv(KvMethod::Txn), &txn.encode_to_vec()), 3 + TXN_OP_UNITS as u32);
    }
}
