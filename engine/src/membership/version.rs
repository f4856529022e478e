//! The cluster version, which determines the types of log entries that members may propose.
//!
//! A member cannot skip a committed entry that it does not understand, so a new type of entry must not reach
//! the log while an older release is still part of the cluster. Each type therefore names the cluster version
//! that introduced it, and the leader raises the cluster version only when every member supports it.
//!
//! This is Kontiki's own number. It is unrelated to the etcd version that the server reports to clients.
//! `docs/internals/cluster-identity.md` describes how to add an entry type.

use std::fmt;

use super::MemberChange;
use crate::request::{Alarm, Compact, DeleteRange, LeaseGrant, Put, Txn, Write};

/// A version of the set of log entry types and peer messages. Each version includes those of all earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClusterVersion(pub u32);

impl ClusterVersion {
    /// The version of a new cluster, which every release supports.
    pub const INITIAL: ClusterVersion = ClusterVersion(1);
}

impl Default for ClusterVersion {
    fn default() -> ClusterVersion {
        ClusterVersion::INITIAL
    }
}

impl fmt::Display for ClusterVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The type of a log entry, as far as the cluster version is concerned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)] // The variants are those of `Write` and `MemberChange`.
pub enum EntryType {
    Put,
    DeleteRange,
    Txn,
    Compact,
    Alarm,
    LeaseGrant,
    LeaseRevoke,
    LeaseCheckpoint,
    Auth,
    AddMember,
    RemoveMember,
    PromoteMember,
    UpdateMember,
    RegisterMember,
    SetCluster,
}

impl EntryType {
    /// Returns the type of the entry that carries `write`.
    pub fn of_write(write: &Write<'_>) -> EntryType {
        // An older release cannot decode a new field, so a write that sets one needs a new type, also in a transaction.
        match write {
            Write::Put(Put { key: _, value: _, lease: _, prev_kv: _, ignore_value: _, ignore_lease: _ }) => {
                EntryType::Put
            }
            Write::DeleteRange(DeleteRange { keys: _, prev_kv: _ }) => EntryType::DeleteRange,
            Write::Txn(Txn { compare: _, success: _, failure: _ }) => EntryType::Txn,
            Write::Compact(Compact { revision: _, physical: _ }) => EntryType::Compact,
            Write::Alarm(Alarm { action: _, member: _, kind: _ }) => EntryType::Alarm,
            Write::LeaseGrant(LeaseGrant { id: _, ttl: _ }) => EntryType::LeaseGrant,
            Write::LeaseRevoke(_) => EntryType::LeaseRevoke,
            Write::LeaseCheckpoint(_) => EntryType::LeaseCheckpoint,
            Write::Auth(_) => EntryType::Auth,
        }
    }

    /// Returns the type of the entry that carries `change`.
    pub fn of_change(change: &MemberChange) -> EntryType {
        match change {
            MemberChange::Add(_) => EntryType::AddMember,
            MemberChange::Remove(_) => EntryType::RemoveMember,
            MemberChange::Promote(_) => EntryType::PromoteMember,
            MemberChange::Update { .. } => EntryType::UpdateMember,
            MemberChange::Register { .. } => EntryType::RegisterMember,
            MemberChange::SetCluster { .. } => EntryType::SetCluster,
        }
    }

    /// Returns the cluster version that introduced this type. The value must not change after a release.
    fn introduced_in(self) -> ClusterVersion {
        use EntryType::*;
        match self {
            Put | DeleteRange | Txn | Compact | Alarm | LeaseGrant | LeaseRevoke | LeaseCheckpoint | Auth
            | AddMember | RemoveMember | PromoteMember | UpdateMember | RegisterMember | SetCluster => {
                ClusterVersion::INITIAL
            }
        }
    }
}

/// The cluster versions that a release supports. Tests use other values to imitate later releases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VersionSupport {
    /// The highest cluster version whose entries the release can apply.
    pub latest: ClusterVersion,
    /// An existing entry type to treat as if `latest` had introduced it.
    pub imitated_new_type: Option<EntryType>,
}

impl VersionSupport {
    /// The cluster versions that this release supports. Versions 1 and 2 allow the same entries and messages.
    pub const CURRENT: VersionSupport = VersionSupport { latest: ClusterVersion(2), imitated_new_type: None };

    /// Returns whether an entry of type `entry` may be proposed in a cluster of version `cluster`.
    pub(crate) fn allows(&self, entry: EntryType, cluster: ClusterVersion) -> bool {
        cluster >= if self.imitated_new_type == Some(entry) { self.latest } else { entry.introduced_in() }
    }

    /// Checks that this release can be a member of a cluster of version `cluster`.
    ///
    /// # Errors
    ///
    /// Returns [`TooOld`] if `cluster` is higher than the latest supported version.
    pub fn check(&self, cluster: ClusterVersion) -> Result<(), TooOld> {
        if cluster <= self.latest { Ok(()) } else { Err(TooOld { supported: self.latest, cluster }) }
    }
}

/// The error of a release that is too old for its cluster or for its data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "this release of kontiki is too old: it supports cluster versions up to {supported}, but the cluster is \
     at version {cluster}. Install the release that the other members run, or the one that last used this \
     data directory, and start the member again with the same data directory"
)]
pub struct TooOld {
    /// The highest cluster version that this release supports.
    pub supported: ClusterVersion,
    /// The version of the cluster.
    pub cluster: ClusterVersion,
}
