//! The requests that simulated clients send and the replies that they receive.
//!
//! The engine's request and response types borrow from buffers or refer to stored records. The types here own
//! their data, so that the checker can keep them after the call has ended or the process has crashed.

use bytes::Bytes;
use engine::error::ApiError;
use engine::request::{
    self, AlarmAction, AlarmKind, CompareResult, Filter, KeyRange, SortOrder, SortTarget, Write,
};
use engine::types::{LeaseId, MemberId};

/// A set of keys, expressed like etcd's `key` and `range_end` fields.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Keys {
    /// The first key of the set.
    pub key: Bytes,
    /// The exclusive upper bound. An empty value selects only `key`, and a single zero byte selects all keys
    /// from `key` on.
    pub end: Bytes,
}

impl Keys {
    /// Returns the set that contains only `key`.
    pub fn one(key: Bytes) -> Keys {
        Keys { key, end: Bytes::new() }
    }

    /// Returns the set of all keys.
    pub fn all() -> Keys {
        Keys { key: Bytes::from_static(b"\0"), end: Bytes::from_static(b"\0") }
    }

    /// Returns whether `key` is in the set.
    pub fn contains(&self, key: &[u8]) -> bool {
        match &self.end[..] {
            [] => key == self.key,
            [0] => key >= &self.key[..],
            end => key >= &self.key[..] && key < end,
        }
    }

    /// Converts the set to the engine's representation.
    pub fn to_engine(&self) -> KeyRange<'_> {
        KeyRange::new(&self.key, &self.end)
    }
}

/// A range request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Range {
    /// The keys to read.
    pub keys: Keys,
    /// The maximum number of keys to return, or 0 for no limit.
    pub limit: i64,
    /// The revision to read at, or 0 for the current revision.
    pub revision: i64,
    /// The sort direction.
    pub order: SortOrder,
    /// The field to sort by.
    pub target: SortTarget,
    /// Whether to omit the values.
    pub keys_only: bool,
    /// Whether to return only the number of keys.
    pub count_only: bool,
    /// The lowest mod revision to return, or 0 for no filter.
    pub min_mod: i64,
    /// Whether the member may serve the read from its local state without contacting the leader.
    pub serializable: bool,
}

impl Range {
    /// Returns a linearizable read of `keys` at `revision`, without a limit, filter or sort order.
    pub fn new(keys: Keys, revision: i64) -> Range {
        Range {
            keys,
            limit: 0,
            revision,
            order: SortOrder::None,
            target: SortTarget::Key,
            keys_only: false,
            count_only: false,
            min_mod: 0,
            serializable: false,
        }
    }

    /// Converts the request to the engine's representation.
    pub fn to_engine(&self) -> request::Range<'_> {
        request::Range {
            limit: self.limit,
            revision: self.revision,
            order: self.order,
            target: self.target,
            keys_only: self.keys_only,
            count_only: self.count_only,
            serializable: self.serializable,
            filter: Filter { min_mod: self.min_mod, ..Filter::default() },
            ..request::Range::of(self.keys.to_engine())
        }
    }
}

/// One condition of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Compare {
    /// The keys that must all satisfy the condition.
    pub keys: Keys,
    /// The comparison operator.
    pub result: CompareResult,
    /// The field to compare, and the value to compare it with.
    pub target: CompareTarget,
}

/// The field of a key that a [`Compare`] examines, together with the value to compare it with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CompareTarget {
    /// The version, which counts the writes since the key was created.
    Version(i64),
    /// The create revision.
    Create(i64),
    /// The mod revision.
    Mod(i64),
    /// The stored value, compared byte by byte.
    Value(Bytes),
}

/// A transaction request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Txn {
    /// The conditions that select the branch.
    pub compare: Vec<Compare>,
    /// The operations to execute if all conditions hold.
    pub success: Vec<Op>,
    /// The operations to execute otherwise.
    pub failure: Vec<Op>,
}

impl Txn {
    /// Converts the transaction to the engine's representation.
    pub fn to_engine(&self) -> request::Txn<'_> {
        let compare = self.compare.iter().map(|compare| request::Compare {
            keys: compare.keys.to_engine(),
            result: compare.result,
            target: match &compare.target {
                CompareTarget::Version(operand) => request::CompareTarget::Version(*operand),
                CompareTarget::Create(operand) => request::CompareTarget::Create(*operand),
                CompareTarget::Mod(operand) => request::CompareTarget::Mod(*operand),
                CompareTarget::Value(operand) => request::CompareTarget::Value(operand),
            },
        });
        request::Txn {
            compare: compare.collect(),
            success: self.success.iter().map(Op::to_engine).collect(),
            failure: self.failure.iter().map(Op::to_engine).collect(),
        }
    }
}

/// A key-value operation, either on its own or inside a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// Reads a range of keys.
    Range(Range),
    /// Writes one key.
    Put {
        /// The key to write.
        key: Bytes,
        /// The value to write. A run never generates the same value twice.
        value: Bytes,
        /// Whether to return the previous version of the key.
        prev_kv: bool,
        /// Whether to keep the current value of the key.
        ignore_value: bool,
        /// The lease to attach the key to, or 0 for none. One request refers to at most one lease.
        lease: i64,
    },
    /// Deletes a range of keys.
    Delete {
        /// The keys to delete.
        keys: Keys,
        /// Whether to return the deleted versions.
        prev_kv: bool,
    },
    /// Executes a transaction.
    Txn(Txn),
}

impl Op {
    /// Converts the operation to the engine's representation.
    pub fn to_engine(&self) -> request::Op<'_> {
        match self {
            Op::Range(range) => request::Op::Range(range.to_engine()),
            Op::Put { key, value, prev_kv, ignore_value, lease } => request::Op::Put(request::Put {
                key,
                value,
                lease: LeaseId(*lease),
                prev_kv: *prev_kv,
                ignore_value: *ignore_value,
                ignore_lease: false,
            }),
            Op::Delete { keys, prev_kv } => {
                request::Op::DeleteRange(request::DeleteRange { keys: keys.to_engine(), prev_kv: *prev_kv })
            }
            Op::Txn(txn) => request::Op::Txn(txn.to_engine()),
        }
    }

    /// Returns the lease that the operation refers to, searching both branches of a transaction.
    fn lease(&self) -> Option<i64> {
        match self {
            Op::Put { lease, .. } => Some(*lease).filter(|lease| *lease != 0),
            Op::Txn(txn) => txn.success.iter().chain(&txn.failure).find_map(Op::lease),
            _ => None,
        }
    }
}

/// A request from a simulated client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// Executes a key-value operation.
    Op(Op),
    /// Compacts the history at this revision.
    Compact(i64),
    /// Lists, activates or deactivates an alarm of the member [`FIRST_MEMBER_ID`].
    Alarm(AlarmAction, AlarmKind),
    /// Grants a lease. A run never grants the same ID twice.
    Grant {
        /// The lease ID.
        id: i64,
        /// The time to live, in seconds.
        ttl: i64,
    },
    /// Revokes the lease with this ID.
    Revoke(i64),
    /// Renews the lease with this ID for its full TTL.
    Renew(i64),
}

/// The member ID of node 0. Node `n` has the ID `FIRST_MEMBER_ID + n`. Clients use this ID in all alarm
/// requests.
pub const FIRST_MEMBER_ID: u64 = 0x3e;

impl Request {
    /// Returns whether the request is a serializable read, which may return stale data. As in etcd, that
    /// includes a transaction whose operations are all serializable ranges, even if there are none.
    pub fn is_serializable(&self) -> bool {
        let is_serializable_range = |op: &Op| matches!(op, Op::Range(range) if range.serializable);
        match self {
            Request::Op(Op::Txn(txn)) => txn.success.iter().chain(&txn.failure).all(is_serializable_range),
            Request::Op(op) => is_serializable_range(op),
            _ => false,
        }
    }

    /// Returns the ID of the lease that the request refers to, if any.
    pub fn lease(&self) -> Option<i64> {
        match self {
            Request::Op(op) => op.lease(),
            Request::Grant { id, .. } | Request::Revoke(id) | Request::Renew(id) => Some(*id),
            Request::Compact(_) | Request::Alarm(..) => None,
        }
    }

    /// Converts the request to a write that the replica can propose. Returns `None` for requests that do not
    /// go through the Raft log: reads, read-only transactions and lease renewals.
    pub fn as_write(&self) -> Option<Write<'_>> {
        Some(match self {
            Request::Op(Op::Range(_)) => return None,
            Request::Op(op) => match op.to_engine() {
                request::Op::Put(put) => Write::Put(put),
                request::Op::DeleteRange(delete) => Write::DeleteRange(delete),
                request::Op::Txn(txn) if engine::apply::is_read_only(&txn) => return None,
                request::Op::Txn(txn) => Write::Txn(txn),
                other => unreachable!("simulated clients never send {other:?}"),
            },
            Request::Grant { id, ttl } => {
                Write::LeaseGrant(request::LeaseGrant { id: LeaseId(*id), ttl: *ttl })
            }
            Request::Revoke(id) => Write::LeaseRevoke(LeaseId(*id)),
            Request::Renew(_) => return None,
            Request::Compact(revision) => {
                Write::Compact(request::Compact { revision: *revision, physical: false })
            }
            Request::Alarm(action, kind) => Write::Alarm(request::Alarm {
                action: *action,
                member: MemberId(FIRST_MEMBER_ID),
                kind: *kind,
            }),
        })
    }
}

/// One version of a key, like etcd's `KeyValue` message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Kv {
    /// The key.
    pub key: Bytes,
    /// The value.
    pub value: Bytes,
    /// The revision that created the key.
    pub created: i64,
    /// The revision that wrote this version.
    pub modified: i64,
    /// The number of writes since the key was created, starting at 1.
    pub version: i64,
    /// The lease that the key is attached to, or 0 for none.
    pub lease: i64,
}

/// The reply to a [`Request`], with all fields that the checker compares with the model.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// The reply to a range request.
    Range {
        /// The revision in the response header.
        revision: i64,
        /// The keys that were found.
        kvs: Vec<Kv>,
        /// Whether the limit truncated `kvs`.
        more: bool,
        /// The number of keys in the range, before the filter and the limit are applied.
        count: i64,
    },
    /// The reply to a put.
    Put {
        /// The revision in the response header.
        revision: i64,
        /// The previous version, if it was requested and the key existed.
        prev: Option<Kv>,
    },
    /// The reply to a delete.
    Delete {
        /// The revision in the response header.
        revision: i64,
        /// The number of deleted keys.
        deleted: i64,
        /// The deleted versions, if they were requested.
        prev: Vec<Kv>,
    },
    /// The reply to a transaction.
    Txn {
        /// The revision in the response header.
        revision: i64,
        /// Whether the `success` branch was executed.
        succeeded: bool,
        /// One reply for each operation of the executed branch.
        ops: Vec<Reply>,
    },
    /// The reply to a compaction.
    Compact {
        /// The revision in the response header.
        revision: i64,
    },
    /// The reply to an alarm request.
    Alarm {
        /// The revision in the response header.
        revision: i64,
        /// The alarms that were listed, activated or deactivated, each with its member ID.
        alarms: Vec<(u64, AlarmKind)>,
    },
    /// The reply to a lease grant.
    Granted {
        /// The revision in the response header.
        revision: i64,
    },
    /// The reply to a lease revocation. The revocation created a revision only if the lease had keys.
    Revoked {
        /// The revision in the response header.
        revision: i64,
    },
    /// The reply to a lease renewal: the TTL in seconds, or 0 if the lease does not exist.
    Renewed(i64),
    /// An error. The request had no effect, unless [`crate::checker::is_outcome_unknown`] is true for the
    /// error.
    Error(ApiError),
}

impl Reply {
    /// Returns the revision in the response header. Renewals and errors have none.
    pub fn revision(&self) -> Option<i64> {
        match self {
            Reply::Range { revision, .. }
            | Reply::Put { revision, .. }
            | Reply::Delete { revision, .. }
            | Reply::Txn { revision, .. }
            | Reply::Compact { revision }
            | Reply::Alarm { revision, .. }
            | Reply::Granted { revision }
            | Reply::Revoked { revision } => Some(*revision),
            Reply::Renewed(_) | Reply::Error(_) => None,
        }
    }

    /// Returns whether the reply shows that the request modified keys. This is false for a lease revocation,
    /// whose reply does not show it.
    pub fn is_change(&self) -> bool {
        match self {
            Reply::Put { .. } => true,
            Reply::Delete { deleted, .. } => *deleted > 0,
            Reply::Txn { ops, .. } => ops.iter().any(Reply::is_change),
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The simulator has requests of its own, so only this test notices a kind of write that it never makes.
    #[test]
    fn each_request_that_writes_has_its_own_kind_of_write() {
        let key = Bytes::from_static(b"k");
        let put =
            Op::Put { key: key.clone(), value: Bytes::new(), prev_kv: false, ignore_value: false, lease: 0 };
        for request in [
            Request::Op(put.clone()),
            Request::Op(Op::Delete { keys: Keys::one(key), prev_kv: false }),
            Request::Op(Op::Txn(Txn { success: vec![put], ..Txn::default() })),
            Request::Compact(1),
            Request::Alarm(AlarmAction::Get, AlarmKind::None),
            Request::Grant { id: 1, ttl: 2 },
            Request::Revoke(1),
        ] {
            let write = request.as_write().expect("the request goes through the log");
            let is_own_kind = match write {
                Write::Put(_) => matches!(request, Request::Op(Op::Put { .. })),
                Write::DeleteRange(_) => matches!(request, Request::Op(Op::Delete { .. })),
                Write::Txn(_) => matches!(request, Request::Op(Op::Txn(_))),
                Write::Compact(_) => matches!(request, Request::Compact(_)),
                Write::Alarm(_) => matches!(request, Request::Alarm(..)),
                Write::LeaseGrant(_) => matches!(request, Request::Grant { .. }),
                Write::LeaseRevoke(_) => matches!(request, Request::Revoke(_)),
                // The leader and the simulated administrator propose these, and they change no key in the model.
                Write::LeaseCheckpoint(_) | Write::Auth(_) => false,
            };
            assert!(is_own_kind, "{request:?} became {write:?}");
        }
    }
}
