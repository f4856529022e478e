//! The engine's representation of client requests, independent of protobuf.
//!
//! Requests do not own their keys and values. They borrow from the receive buffer when `service::api` builds
//! them from protobuf, and from the log entry when [`command`](crate::command) decodes them to be applied.
//!
//! Enums whose protobuf value a client can set to an undefined number keep that number in an `Unknown`
//! variant, because etcd defines a response for each case (see [`validate`](crate::validate)).

use crate::auth::AuthRequest;
pub use crate::key_range::{KeyRange, RangeEnd};
use crate::types::{LeaseId, MemberId};

/// The order of the keys in a range response.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SortOrder {
    /// No order was requested. The result is ascending by the sort target, which is the key by default.
    #[default]
    None,
    /// Ascending by the sort target.
    Ascend,
    /// Descending by the sort target.
    Descend,
    /// An undefined enum value. Validation rejects it.
    Unknown(i32),
}

impl SortOrder {
    /// Returns the value that has `number` in etcd's `rpc.proto`.
    pub fn from_number(number: i32) -> SortOrder {
        match number {
            0 => SortOrder::None,
            1 => SortOrder::Ascend,
            2 => SortOrder::Descend,
            other => SortOrder::Unknown(other),
        }
    }

    /// Returns the number of this value in etcd's `rpc.proto`, which [commands](crate::command) also store.
    pub fn number(self) -> i32 {
        match self {
            SortOrder::None => 0,
            SortOrder::Ascend => 1,
            SortOrder::Descend => 2,
            SortOrder::Unknown(other) => other,
        }
    }
}

/// The field by which a range response is sorted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SortTarget {
    /// The key, compared bytewise.
    #[default]
    Key,
    /// The key's version, which counts the writes since it was created.
    Version,
    /// The create revision.
    Create,
    /// The mod revision.
    Mod,
    /// The value, compared bytewise.
    Value,
    /// An undefined enum value. Validation rejects it.
    Unknown(i32),
}

impl SortTarget {
    /// Returns the value that has `number` in etcd's `rpc.proto`.
    pub fn from_number(number: i32) -> SortTarget {
        match number {
            0 => SortTarget::Key,
            1 => SortTarget::Version,
            2 => SortTarget::Create,
            3 => SortTarget::Mod,
            4 => SortTarget::Value,
            other => SortTarget::Unknown(other),
        }
    }

    /// Returns the number of this value in etcd's `rpc.proto`, which [commands](crate::command) also store.
    pub fn number(self) -> i32 {
        match self {
            SortTarget::Key => 0,
            SortTarget::Version => 1,
            SortTarget::Create => 2,
            SortTarget::Mod => 3,
            SortTarget::Value => 4,
            SortTarget::Unknown(other) => other,
        }
    }
}

/// A request to read keys at one revision (etcd's `RangeRequest`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Range<'a> {
    /// The keys to read.
    pub keys: KeyRange<'a>,
    /// Maximum number of keys to return. Zero or less means no limit.
    pub limit: i64,
    /// The revision to read at. Zero or less means the current revision.
    pub revision: i64,
    /// The order of the response.
    pub order: SortOrder,
    /// The field that `order` applies to.
    pub target: SortTarget,
    /// Whether the member may respond from its local state without contacting the leader.
    pub serializable: bool,
    /// Whether to omit the values.
    pub keys_only: bool,
    /// Whether to return only the number of keys.
    pub count_only: bool,
    /// Bounds on the revisions of the returned keys.
    pub filter: Filter,
}

/// The revision filters of a [`Range`]. They affect the returned keys but not the count.
///
/// All bounds are inclusive. Zero disables a bound; any other value, even a negative one, is applied as
/// given.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Filter {
    /// Minimum mod revision.
    pub min_mod: i64,
    /// Maximum mod revision.
    pub max_mod: i64,
    /// Minimum create revision.
    pub min_create: i64,
    /// Maximum create revision.
    pub max_create: i64,
}

impl Filter {
    /// Returns whether all bounds are disabled.
    pub fn is_disabled(&self) -> bool {
        *self == Filter::default()
    }

    /// Returns whether a key with these revisions passes the filter.
    pub fn matches(&self, mod_revision: i64, create_revision: i64) -> bool {
        (self.max_mod == 0 || mod_revision <= self.max_mod)
            && (self.min_mod == 0 || mod_revision >= self.min_mod)
            && (self.max_create == 0 || create_revision <= self.max_create)
            && (self.min_create == 0 || create_revision >= self.min_create)
    }
}

impl<'a> Range<'a> {
    /// Creates a linearizable read of `keys` at the current revision, without limit, sorting or filters.
    pub fn of(keys: KeyRange<'a>) -> Range<'a> {
        Range {
            keys,
            limit: 0,
            revision: 0,
            order: SortOrder::None,
            target: SortTarget::Key,
            serializable: false,
            keys_only: false,
            count_only: false,
            filter: Filter::default(),
        }
    }
}

/// A request to write one key (etcd's `PutRequest`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Put<'a> {
    /// The key. It is never empty in a validated request.
    pub key: &'a [u8],
    /// The new value.
    pub value: &'a [u8],
    /// The lease to attach the key to. [`LeaseId::NONE`] detaches the key from its lease.
    pub lease: LeaseId,
    /// Whether to return the previous version of the key.
    pub prev_kv: bool,
    /// Whether to keep the current value. The key must exist.
    pub ignore_value: bool,
    /// Whether to keep the current lease. The key must exist.
    pub ignore_lease: bool,
}

/// A request to delete keys (etcd's `DeleteRangeRequest`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeleteRange<'a> {
    /// The keys to delete.
    pub keys: KeyRange<'a>,
    /// Whether to return the last versions of the deleted keys.
    pub prev_kv: bool,
}

/// A transaction, which atomically evaluates compares and executes one of two lists of operations.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Txn<'a> {
    /// The conditions. They are evaluated against the state before the outermost transaction.
    pub compare: Vec<Compare<'a>>,
    /// The operations to execute if all compares hold.
    pub success: Vec<Op<'a>>,
    /// The operations to execute if any compare fails.
    pub failure: Vec<Op<'a>>,
}

/// One operation of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op<'a> {
    /// A read, which sees earlier writes of the same transaction.
    Range(Range<'a>),
    /// A put.
    Put(Put<'a>),
    /// A delete.
    DeleteRange(DeleteRange<'a>),
    /// A nested transaction.
    Txn(Txn<'a>),
    /// An operation that the client left empty. It fails with "key not found", as in etcd.
    Unset,
}

/// One condition of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Compare<'a> {
    /// The keys that must all satisfy the condition.
    pub keys: KeyRange<'a>,
    /// The comparison operator. The stored value is its left operand and the given value its right operand.
    pub result: CompareResult,
    /// The field to compare, and the given value.
    pub target: CompareTarget<'a>,
}

/// The operator of a [`Compare`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CompareResult {
    /// The stored value equals the given value.
    Equal,
    /// The stored value is greater than the given value.
    Greater,
    /// The stored value is less than the given value.
    Less,
    /// The stored value differs from the given value.
    NotEqual,
    /// An undefined enum value. It holds for any two operands.
    Unknown(i32),
}

impl CompareResult {
    /// Returns the value that has `number` in etcd's `rpc.proto`.
    pub fn from_number(number: i32) -> CompareResult {
        match number {
            0 => CompareResult::Equal,
            1 => CompareResult::Greater,
            2 => CompareResult::Less,
            3 => CompareResult::NotEqual,
            other => CompareResult::Unknown(other),
        }
    }

    /// Returns the number of this value in etcd's `rpc.proto`, which [commands](crate::command) also store.
    pub fn number(self) -> i32 {
        match self {
            CompareResult::Equal => 0,
            CompareResult::Greater => 1,
            CompareResult::Less => 2,
            CompareResult::NotEqual => 3,
            CompareResult::Unknown(other) => other,
        }
    }
}

/// The field that a [`Compare`] examines, with the given value (zero or empty if the client omitted it).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CompareTarget<'a> {
    /// The key's version, which counts the writes since it was created.
    Version(i64),
    /// The create revision.
    Create(i64),
    /// The mod revision.
    Mod(i64),
    /// The value. The compare fails for a missing key, regardless of the operator.
    Value(&'a [u8]),
    /// The lease ID.
    Lease(i64),
    /// An undefined enum value. It compares zero with zero.
    Unknown(i32),
}

/// A request to discard the versions that are only visible below a revision (etcd's `CompactionRequest`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Compact {
    /// The oldest revision that remains readable.
    pub revision: i64,
    /// Whether to respond only after the space has been reclaimed.
    pub physical: bool,
}

/// A request to activate, deactivate or list alarms.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Alarm {
    /// The action to perform.
    pub action: AlarmAction,
    /// The ID of the member that the alarm belongs to. It is ignored when listing.
    pub member: MemberId,
    /// The kind of alarm. When listing, [`AlarmKind::None`] selects all kinds.
    pub kind: AlarmKind,
}

/// The action of an [`Alarm`] request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AlarmAction {
    /// Lists the active alarms.
    Get,
    /// Activates an alarm.
    Activate,
    /// Deactivates an alarm.
    Deactivate,
}

/// The kind of an alarm. The discriminants are those of etcd's `AlarmType`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum AlarmKind {
    /// No particular kind. When listing, it matches every alarm.
    #[default]
    None = 0,
    /// The storage quota is exhausted. Writes that grow the store are rejected.
    NoSpace = 1,
    /// Members have inconsistent data. Writes are rejected.
    Corrupt = 2,
}

impl AlarmKind {
    /// Returns the name that etcd uses for this kind.
    pub fn name(self) -> &'static str {
        match self {
            AlarmKind::None => "NONE",
            AlarmKind::NoSpace => "NOSPACE",
            AlarmKind::Corrupt => "CORRUPT",
        }
    }
}

/// A request to create a lease.
///
/// Before proposing it, the member chooses an ID if the client gave none, and raises the TTL to the minimum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseGrant {
    /// The ID of the new lease. It is never [`LeaseId::NONE`].
    pub id: LeaseId,
    /// The TTL in seconds.
    pub ttl: i64,
}

/// A record of a lease's remaining TTL, which lets a new leader continue the countdown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseCheckpoint {
    /// The lease ID. The checkpoint is ignored if the lease no longer exists.
    pub id: LeaseId,
    /// The remaining TTL in seconds. Zero clears the checkpoint, so that the full TTL applies again.
    pub remaining: i64,
}

/// A request that is replicated through the Raft log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Write<'a> {
    /// Writes one key.
    Put(Put<'a>),
    /// Deletes a range of keys.
    DeleteRange(DeleteRange<'a>),
    /// Executes a transaction.
    Txn(Txn<'a>),
    /// Compacts the history.
    Compact(Compact),
    /// Activates, deactivates or lists alarms. Listing also goes through the log, as in etcd.
    Alarm(Alarm),
    /// Creates a lease.
    LeaseGrant(LeaseGrant),
    /// Revokes a lease and deletes the keys attached to it.
    LeaseRevoke(LeaseId),
    /// Records remaining TTLs. Only the leader proposes this; clients cannot.
    LeaseCheckpoint(Vec<LeaseCheckpoint>),
    /// Executes a request of the Auth service.
    Auth(AuthRequest<'a>),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_end_selects_one_key_an_interval_or_an_unbounded_range() {
        let check = |key: &[u8], end: &[u8], inside: &[&[u8]], outside: &[&[u8]]| {
            let range = KeyRange::new(key, end);
            assert_eq!(range.range_end(), end);
            for k in inside {
                assert!(range.contains(k), "{k:?} should be in {range:?}");
            }
            for k in outside {
                assert!(!range.contains(k), "{k:?} should not be in {range:?}");
            }
        };
        check(b"b", b"", &[b"b"], &[b"a", b"ba", b"c"]);
        check(b"b", b"\0", &[b"b", b"ba", b"\xff\xff"], &[b"a", b"azz"]);
        check(b"b", b"c", &[b"b", b"bzz"], &[b"a", b"c"]);
        check(b"c", b"b", &[], &[b"b", b"bb", b"c"]);
        check(b"\0", b"\0", &[b"\0", b"a"], &[]);
    }

    #[test]
    fn zero_disables_a_filter_and_other_bounds_apply_as_given() {
        let filter =
            |min_mod, max_mod, min_create, max_create| Filter { min_mod, max_mod, min_create, max_create };
        assert!(filter(0, 0, 0, 0).is_disabled());
        assert!(filter(0, 0, 0, 0).matches(5, 3));
        assert!(filter(5, 5, 3, 3).matches(5, 3));
        assert!(!filter(6, 0, 0, 0).matches(5, 3));
        assert!(!filter(0, -1, 0, 0).matches(5, 3));
        assert!(!filter(0, 0, 4, 0).matches(5, 3));
        assert!(!filter(0, 0, 0, 2).matches(5, 3));
    }
}
