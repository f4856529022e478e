//! The engine's representation of responses: revisions, counts and references to history records.
//!
//! Responses never contain copies of keys or values. A history record already holds its key-value pair in
//! protobuf wire format, so a response only names the record by its sequence number. The bytes are copied
//! once, into the connection's send buffer, when the response is encoded. Until then a response costs eight
//! bytes per key, and a streamed one ([`Kvs::Scan`]) costs nothing per key.

use crate::auth::{AuthResponse, InvalidatedTokens};
pub use crate::mvcc::results::{KvList, Kvs, Pairs, PrevKv, RangeResponse};
use crate::request::{AlarmKind, LeaseCheckpoint};
use crate::types::{LeaseId, Member, MemberId, Revision};

/// The successful result of a request.
#[derive(Clone, Debug, PartialEq)]
pub enum Response {
    /// The response to a range request.
    Range(RangeResponse),
    /// The response to a put.
    Put(PutResponse),
    /// The response to a delete.
    DeleteRange(DeleteResponse),
    /// The response to a transaction.
    Txn(TxnResponse),
    /// The response to a compaction.
    Compact {
        /// The current revision, for the response header.
        revision: Revision,
    },
    /// The response to an alarm request.
    Alarm {
        /// The current revision, for the response header.
        revision: Revision,
        /// The listed or affected alarms as (member ID, kind), in ascending order.
        alarms: Vec<(MemberId, AlarmKind)>,
    },
    /// The response to a lease grant.
    LeaseGrant {
        /// The current revision, for the response header.
        revision: Revision,
        /// The ID of the new lease.
        id: LeaseId,
        /// The granted TTL in seconds, which may exceed the requested TTL.
        ttl: i64,
    },
    /// The response to a lease revocation.
    LeaseRevoke {
        /// The revision that deleted the lease's keys, or the current revision if it had none.
        revision: Revision,
        /// The ID of the revoked lease.
        id: LeaseId,
    },
    /// The result of applying lease checkpoints. The replica passes it to the lessor.
    LeaseCheckpoint {
        /// The current revision.
        revision: Revision,
        /// The checkpoints that the entry contained.
        checkpoints: Vec<LeaseCheckpoint>,
    },
    /// The response to a request of the Auth service.
    Auth {
        /// The current revision, for the response header.
        revision: Revision,
        /// The content of the response.
        response: AuthResponse,
        /// The tokens that the request invalidated.
        invalidated: InvalidatedTokens,
    },
    /// The response to a membership change.
    Members {
        /// The current revision. The response headers of the Cluster service do not include it.
        revision: Revision,
        /// All members after the change, in ascending order of ID.
        members: Vec<Member>,
    },
}

/// The result of a put.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PutResponse {
    /// The revision of the write.
    pub revision: Revision,
    /// The previous version, if `prev_kv` was requested and the key existed.
    pub prev: Option<PrevKv>,
}

/// The result of a delete.
#[derive(Clone, Debug, PartialEq)]
pub struct DeleteResponse {
    /// The revision of the delete, or the current revision if no key matched.
    pub revision: Revision,
    /// The number of deleted keys.
    pub deleted: i64,
    /// The last versions of the deleted keys in key order, if `prev_kv` was requested.
    pub prev: KvList,
}

/// The result of a transaction.
#[derive(Clone, Debug, PartialEq)]
pub struct TxnResponse {
    /// The revision for the header of the outermost transaction.
    pub revision: Revision,
    /// Whether all compares held.
    pub succeeded: bool,
    /// One response for each operation of the executed branch.
    pub ops: Vec<OpResponse>,
}

/// The result of one operation of a transaction. On the wire, its header contains only the revision.
#[derive(Clone, Debug, PartialEq)]
pub enum OpResponse {
    /// The result of a range.
    Range(RangeResponse),
    /// The result of a put.
    Put(PutResponse),
    /// The result of a delete.
    DeleteRange(DeleteResponse),
    /// The result of a nested transaction. On the wire, its header is present but empty.
    Txn(TxnResponse),
}

impl OpResponse {
    /// Returns an estimate of the memory that the response holds until it is encoded, in bytes.
    pub fn held_bytes(&self) -> usize {
        size_of::<OpResponse>()
            + match self {
                OpResponse::Range(RangeResponse { kvs: Kvs::List(list), .. }) => list.held_bytes(),
                OpResponse::Range(RangeResponse { kvs: Kvs::Scan(lazy), .. }) => lazy.scan.held_bytes(),
                OpResponse::Put(_) => 0,
                OpResponse::DeleteRange(delete) => delete.prev.held_bytes(),
                OpResponse::Txn(txn) => txn.ops.iter().map(OpResponse::held_bytes).sum(),
            }
    }
}
