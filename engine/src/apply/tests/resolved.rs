//! Responses with their keys and values filled in, as a client sees them, and a one-line text format for
//! them.

use std::fmt;

use crate::request::AlarmKind;
use crate::types::{LeaseId, MemberId};

/// A key-value pair.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Kv {
    pub key: Vec<u8>,
    pub value: Vec<u8>,
    pub created: i64,
    pub modified: i64,
    pub version: i64,
    pub lease: LeaseId,
}

/// A response in which references to history records have been replaced by the key-value pairs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ResolvedResponse {
    Range {
        revision: i64,
        kvs: Vec<Kv>,
        more: bool,
        count: i64,
    },
    Put {
        revision: i64,
        prev: Option<Kv>,
    },
    Delete {
        revision: i64,
        deleted: i64,
        prev: Vec<Kv>,
    },
    /// The revision is `None` for a nested transaction.
    Txn {
        revision: Option<i64>,
        succeeded: bool,
        ops: Vec<ResolvedResponse>,
    },
    Compact {
        revision: i64,
    },
    Alarm {
        revision: i64,
        alarms: Vec<(MemberId, AlarmKind)>,
    },
    LeaseGrant {
        revision: i64,
        id: LeaseId,
        ttl: i64,
    },
    LeaseRevoke {
        revision: i64,
    },
    LeaseCheckpoint {
        revision: i64,
    },
}

/// Formats the pair as ` key=value created.modified.version`, followed by ` of LEASE` if it has a lease.
impl fmt::Display for Kv {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Kv { key, value, created, modified, version, lease } = self;
        write!(f, " {}={} {created}.{modified}.{version}", key.escape_ascii(), value.escape_ascii())?;
        if *lease == LeaseId::NONE { Ok(()) } else { write!(f, " of {}", lease.0) }
    }
}

/// Formats the response as `kind@revision`, followed by its contents. A range ends with its count.
impl fmt::Display for ResolvedResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ResolvedResponse::Range { revision, kvs, more, count } => {
                write!(f, "range@{revision}")?;
                kvs.iter().try_for_each(|kv| kv.fmt(f))?;
                write!(f, "{} {count}", if *more { " more" } else { "" })
            }
            ResolvedResponse::Put { revision, prev } => {
                write!(f, "put@{revision}")?;
                prev.iter().try_for_each(|kv| kv.fmt(f))
            }
            ResolvedResponse::Delete { revision, deleted, prev } => {
                write!(f, "delete@{revision} {deleted}")?;
                prev.iter().try_for_each(|kv| kv.fmt(f))
            }
            ResolvedResponse::Txn { revision, succeeded, ops } => {
                write!(f, "txn")?;
                revision.iter().try_for_each(|revision| write!(f, "@{revision}"))?;
                write!(f, " {}", if *succeeded { "then" } else { "else" })?;
                ops.iter().try_for_each(|op| write!(f, " [{op}]"))
            }
            ResolvedResponse::Compact { revision } => write!(f, "compact@{revision}"),
            ResolvedResponse::Alarm { revision, alarms } => {
                write!(f, "alarm@{revision}")?;
                alarms.iter().try_for_each(|(member, kind)| write!(f, " {member}:{kind:?}"))
            }
            ResolvedResponse::LeaseGrant { revision, id, ttl } => {
                write!(f, "grant@{revision} {} for {ttl}", id.0)
            }
            ResolvedResponse::LeaseRevoke { revision } => write!(f, "revoke@{revision}"),
            ResolvedResponse::LeaseCheckpoint { revision } => write!(f, "checkpoint@{revision}"),
        }
    }
}
