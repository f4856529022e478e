//! Basic types shared across the engine, mostly newtypes for numbers that must not be confused.
//!
//! Numbers that clients see keep etcd's signed 64-bit range, because clients may send negative values and
//! etcd defines the responses to them. Internal numbers are unsigned.

use std::fmt;

pub use raft::MemberId;

/// The main revision of the store. It starts at 1 and increases by one for each transaction that changes a
/// key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Revision(pub i64);

impl Revision {
    /// The revision of a store that has never been written to.
    pub const INITIAL: Revision = Revision(1);

    /// The compaction revision of a store that has never been compacted.
    pub const NEVER_COMPACTED: Revision = Revision(-1);

    /// Returns the following revision.
    ///
    /// # Panics
    ///
    /// Panics if the revision is `i64::MAX`.
    pub fn next(self) -> Revision {
        Revision(self.0.checked_add(1).expect("the revision overflowed"))
    }
}

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The sequence number of a history record.
///
/// Sequence numbers are assigned at apply time, start at 1, have no gaps, and are the same on all members.
/// Records and the index refer to records by sequence number rather than by byte offset, so reclaim can
/// relocate a record without updating those references.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Seq(pub u64);

impl fmt::Display for Seq {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A lease ID as clients see it. Zero means no lease.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LeaseId(pub i64);

impl LeaseId {
    /// The ID of a key that is not attached to any lease.
    pub const NONE: LeaseId = LeaseId(0);
}

/// A member of the cluster, as it appears in responses and snapshots.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Member {
    /// The member ID.
    pub id: MemberId,
    /// The member's name. It is empty until the member has started for the first time.
    pub name: String,
    /// The URLs at which other members reach this member.
    pub peer_urls: Vec<String>,
    /// The URLs at which clients reach this member. The list is empty until it has started for the first
    /// time.
    pub client_urls: Vec<String>,
    /// Whether the member is a learner, which does not vote.
    pub is_learner: bool,
}

impl Member {
    /// Returns whether the member has recorded its client URLs in the membership, which it does when it first
    /// runs.
    pub fn has_registered(&self) -> bool {
        !self.client_urls.is_empty()
    }
}
