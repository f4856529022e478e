//! The operations of the workload, the requests that carry them, and the record of a call.

use std::{io, slice};

use bytes::Bytes;
use prost::Message;

use crate::harness::client::{Client, Reply, expect_ok};
use crate::harness::proto::etcdserverpb as pb;
use crate::harness::proto::mvccpb::KeyValue;
use crate::harness::requests::{compare, del, get, op, put, range, txn};
use crate::harness::wire::{Request, StreamId};

use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::response_op::Response;

/// The prefix of the keys that the workload reads, overwrites and deletes.
pub const PREFIX: &str = "load/";
/// The exclusive end of the range of [`PREFIX`].
pub const PREFIX_END: &str = "load0";

/// Returns a request for all keys with [`PREFIX`].
pub fn all_keys() -> pb::RangeRequest {
    range(PREFIX, PREFIX_END)
}

/// Returns the revision of the store, as a linearizable read reports it.
///
/// # Errors
///
/// Fails if the read fails.
pub fn current_revision(client: &mut Client) -> io::Result<i64> {
    let response = expect_ok(client.range(&pb::RangeRequest { limit: 1, ..all_keys() }))?;
    Ok(response.header.unwrap_or_default().revision)
}

/// A put or delete of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The key that is changed.
    pub key: Bytes,
    /// The new value, or `None` for a delete. No two puts of a workload have the same value.
    pub value: Option<Bytes>,
}

impl Change {
    fn to_op(&self) -> pb::RequestOp {
        match &self.value {
            Some(value) => op(put(self.key.to_vec(), value.to_vec())),
            None => op(del(self.key.to_vec())),
        }
    }
}

/// The operation that a call requests.
#[derive(Clone, Debug)]
pub enum Operation {
    /// A put outside a transaction.
    Put(Change),
    /// A transaction of puts and deletes. If it has a put, the first change is one, so that the value
    /// identifies the transaction.
    Write(Vec<Change>),
    /// A put if the key has the given mod revision (0 if it must not exist), and otherwise a read of the key.
    CompareAndSwap(Change, i64),
    /// A read of one key or of all keys.
    Read {
        /// The key to read, or `None` for all keys.
        key: Option<Bytes>,
        /// Whether the member may respond from its local state, which can be stale.
        serializable: bool,
    },
    /// A request whose effect the model does not predict.
    Other {
        /// The service and the method, as in `Lease/LeaseGrant`.
        method: &'static str,
        /// The encoded request.
        message: Bytes,
    },
}

impl Operation {
    /// Returns the changes that the operation is known to make if it succeeds.
    pub fn changes(&self) -> &[Change] {
        match self {
            Operation::Write(changes) => changes,
            Operation::Put(change) | Operation::CompareAndSwap(change, _) => slice::from_ref(change),
            Operation::Read { .. } | Operation::Other { .. } => &[],
        }
    }

    /// Sends the request without waiting for the response.
    pub(super) fn start(&self, client: &mut Client) -> io::Result<StreamId> {
        let (method, message) = match self {
            Operation::Put(Change { key, value }) => {
                ("KV/Put", put(key.to_vec(), value.as_deref().unwrap_or_default()).encode_to_vec())
            }
            Operation::Write(changes) => {
                let success = changes.iter().map(Change::to_op).collect();
                ("KV/Txn", pb::TxnRequest { success, ..Default::default() }.encode_to_vec())
            }
            Operation::CompareAndSwap(change, from) => {
                let (key, from) = (&change.key[..], TargetUnion::ModRevision(*from));
                let condition = compare(key, CompareTarget::Mod, CompareResult::Equal, from);
                ("KV/Txn", txn([condition], [change.to_op()], [op(get(key))]).encode_to_vec())
            }
            Operation::Read { key, serializable } => {
                let request = key.as_deref().map_or_else(all_keys, get);
                ("KV/Range", pb::RangeRequest { serializable: *serializable, ..request }.encode_to_vec())
            }
            Operation::Other { method, message } => (*method, message.to_vec()),
        };
        let request = Request::grpc(&format!("/etcdserverpb.{method}"), &message);
        let request = client.token.iter().fold(request, |request, token| request.with("token", token));
        client.conn().start(&request)
    }

    /// Waits for the response to the request that [`Operation::start`] has sent.
    pub(super) fn finish(&self, client: &mut Client, stream: StreamId) -> Reply<Outcome> {
        let outcome = |header: Option<pb::ResponseHeader>, succeeded, kvs| Outcome {
            revision: header.unwrap_or_default().revision,
            succeeded,
            kvs,
        };
        Ok(match self {
            Operation::Read { .. } => {
                client.finish(stream)?.map(|range: pb::RangeResponse| outcome(range.header, true, range.kvs))
            }
            Operation::Write(_) | Operation::CompareAndSwap(..) => {
                client.finish(stream)?.map(|txn: pb::TxnResponse| {
                    let kvs = txn.responses.into_iter().flat_map(|response| match response.response {
                        Some(Response::ResponseRange(range)) => range.kvs,
                        _ => Vec::new(),
                    });
                    outcome(txn.header, txn.succeeded, kvs.collect())
                })
            }
            // Every response has its header in the first field, and this type has no other field.
            Operation::Put(_) | Operation::Other { .. } => client
                .finish(stream)?
                .map(|response: pb::CompactionResponse| outcome(response.header, true, Vec::new())),
        })
    }
}

/// The contents of a successful response.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// The revision in the response header.
    pub revision: i64,
    /// Whether the compare succeeded. It is true for operations without a compare.
    pub succeeded: bool,
    /// The key-value pairs that were read.
    pub kvs: Vec<KeyValue>,
}

/// The record of one call.
#[derive(Clone, Debug)]
pub struct Call {
    /// The index of the client.
    pub client: usize,
    /// An ID of the connection. All calls with the same ID went to the same server process.
    pub connection: u64,
    /// The start time, in nanoseconds of `CLOCK_MONOTONIC`.
    pub started: u64,
    /// The time at which the response arrived or the client gave up, on the same clock.
    pub ended: u64,
    /// The requested operation.
    pub operation: Operation,
    /// The response, or `None` after an error, in which case the call may or may not have taken effect.
    pub outcome: Option<Outcome>,
}

impl Call {
    /// Returns the revision of the call's [changes](Operation::changes), if it has any and they were
    /// acknowledged.
    pub fn written_revision(&self) -> Option<i64> {
        let outcome = self.outcome.as_ref()?;
        (outcome.succeeded && !self.operation.changes().is_empty()).then_some(outcome.revision)
    }
}
