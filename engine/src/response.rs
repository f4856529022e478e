//! The engine's representation of responses: revisions, counts and references to history records.
//!
//! Responses never contain copies of keys or values. A history record already holds its key-value pair in
//! protobuf wire format, so a response only names the record by its [`Seq`]. The bytes are copied once, into
//! the connection's send buffer, when the response is encoded. Until then a response costs eight bytes per
//! key, and a streamed one ([`Kvs::Scan`]) costs nothing per key.

use crate::auth::{AuthResponse, InvalidatedTokens};
use crate::mvcc::range::LazyKvList;
use crate::request::{AlarmKind, LeaseCheckpoint};
use crate::types::{LeaseId, Member, Revision, Seq};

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
        alarms: Vec<(u64, AlarmKind)>,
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

/// The result of a range request.
#[derive(Clone, Debug, PartialEq)]
pub struct RangeResponse {
    /// The revision of the store at the time of the read, for the response header.
    pub revision: Revision,
    /// The revision at which the keys were read.
    pub read_at: Revision,
    /// The key-value pairs to return.
    pub kvs: Kvs,
    /// Whether the limit excluded some keys.
    pub more: bool,
    /// The number of live keys in the range, regardless of the limit and the filters.
    pub count: i64,
}

/// References to the key-value pairs of a range response.
#[derive(Clone, Debug, PartialEq)]
pub enum Kvs {
    /// An explicit list of records.
    List(KvList),
    /// A result that is too large to list. The index is scanned again while the response is sent.
    Scan(Box<LazyKvList>),
}

/// A list of history records in response order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KvList {
    /// The sequence number of each pair's record.
    pub seqs: Vec<Seq>,
    /// The encoded size in bytes of the list as a `repeated KeyValue` field, including tags and lengths.
    pub encoded_len: u64,
    /// The fields of each pair that are sent. `encoded_len` already accounts for this.
    pub fields: KvFields,
}

/// The fields of its key-value pairs that a response contains.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum KvFields {
    /// Every field.
    #[default]
    All,
    /// Every field except the value. This is the form of a keys-only range.
    WithoutValue,
}

/// The result of a put.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PutResponse {
    /// The revision of the write.
    pub revision: Revision,
    /// The previous version, if `prev_kv` was requested and the key existed.
    pub prev: Option<PrevKv>,
}

/// A reference to the version that a put replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PrevKv {
    /// The sequence number of the version's record.
    pub seq: Seq,
    /// The size in bytes of the version's encoded `KeyValue` message.
    pub wire_len: u32,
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

impl KvList {
    /// Appends a pair of `encoded_len` bytes to the list of a range response.
    pub(crate) fn push_pair(&mut self, seq: Seq, encoded_len: u64) {
        self.seqs.push(seq);
        self.encoded_len += encoded_len;
    }

    /// Creates the empty list of a range response.
    pub(crate) fn for_range(keys_only: bool) -> KvList {
        let fields = if keys_only { KvFields::WithoutValue } else { KvFields::All };
        KvList { fields, ..KvList::default() }
    }

    /// Returns the heap memory that the list holds, in bytes.
    pub fn held_bytes(&self) -> usize {
        self.seqs.capacity() * size_of::<Seq>()
    }
}
