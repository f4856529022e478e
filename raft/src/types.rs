//! The basic data types: terms, indexes, write positions, entries, and the state that must survive a crash.
//!
//! The names follow chapter 3 of the Raft thesis and etcd's `raftpb` package. [`LogPosition`] and
//! [`ReadRound`] are specific to this crate. A `LogPosition` orders *writes* to the WAL, whereas a
//! [`LogIndex`] orders entries.

use std::fmt;

use bytes::Bytes;

macro_rules! number {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub u64);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

number! {
    /// A Raft term. Each term has at most one leader (thesis §3.3). Zero means that no term has started yet.
    Term
}

number! {
    /// The index of an entry in the replicated log, starting at one. Zero means "before the first entry".
    LogIndex
}

number! {
    /// The ID of a member, which is never reused within a cluster. etcd derives it from the peer URLs and the
    /// cluster token.
    MemberId
}

number! {
    /// The sequence number of one of a member's [`Append`](crate::Append) writes. It starts at one in each
    /// process run.
    ///
    /// A write is stable once it and all earlier writes are durable. Rewriting a log index uses a new
    /// position, so a late completion of the old write cannot be mistaken for the completion of the new one.
    LogPosition
}

number! {
    /// The number of a batch of linearizable reads that are confirmed together. The numbers increase, and a
    /// member never reuses one. See [`Raft::read_index`](crate::Raft::read_index).
    ReadRound
}

/// etcd prints member IDs in hexadecimal.
impl fmt::LowerHex for MemberId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::LowerHex::fmt(&self.0, f)
    }
}

impl Term {
    /// Returns the following term.
    pub fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

impl LogIndex {
    /// Returns the following index.
    pub fn next(self) -> Self {
        Self(self.0 + 1)
    }

    /// Returns the preceding index, or zero if this index is zero.
    pub fn prev(self) -> Self {
        Self(self.0.saturating_sub(1))
    }

    /// Returns the number of entries in `(earlier, self]`, or zero if `earlier` is not less than `self`.
    pub fn since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

impl LogPosition {
    /// Returns the position of the following write.
    pub fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

impl ReadRound {
    /// Returns the following round.
    pub fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

/// The type of the data in an [`Entry`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum EntryKind {
    /// A command that this crate does not interpret. A new leader starts its term with an empty entry of this
    /// kind (the no-op), which is applied like any other entry.
    Normal,
    /// An encoded [`ConfChange`](crate::ConfChange).
    ConfChange,
}

/// An entry of the replicated log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The term of the leader that created the entry.
    pub term: Term,
    /// The index of the entry in the log.
    pub index: LogIndex,
    /// The type of `data`.
    pub kind: EntryKind,
    /// The command or the encoded membership change. The log, outgoing messages and the apply path share this
    /// buffer without copying it.
    pub data: Bytes,
}

/// The state that a member must keep across a crash (thesis §3.8, and "persistent state" in figure 3.1).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HardState {
    /// The highest term that this member has seen.
    pub term: Term,
    /// The candidate that this member voted for in `term`, if any.
    pub vote: Option<MemberId>,
    /// An index up to which all entries are known to be committed. It is only a hint: the stored value may
    /// lag, because a change of the commit index alone does not cause a write.
    pub commit: LogIndex,
}

/// The membership of the cluster as of some applied entry. Both lists are sorted, and no member is in both.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConfState {
    /// The members whose votes and acknowledgements count toward a quorum.
    pub voters: Vec<MemberId>,
    /// The members that receive the log but do not count toward a quorum.
    pub learners: Vec<MemberId>,
}

impl ConfState {
    /// Creates a membership, sorting each list and removing its duplicates.
    pub fn new(
        voters: impl IntoIterator<Item = MemberId>,
        learners: impl IntoIterator<Item = MemberId>,
    ) -> Self {
        Self { voters: ascending(voters), learners: ascending(learners) }
    }

    /// Returns whether `id` is a voter.
    pub fn is_voter(&self, id: MemberId) -> bool {
        self.voters.binary_search(&id).is_ok()
    }

    /// Returns whether `id` is a learner.
    pub fn is_learner(&self, id: MemberId) -> bool {
        self.learners.binary_search(&id).is_ok()
    }

    /// Returns all members: first the voters, then the learners.
    pub fn members(&self) -> impl Iterator<Item = MemberId> + '_ {
        self.voters.iter().chain(&self.learners).copied()
    }

    /// Returns whether both lists are strictly ascending and disjoint. Check this for values from a disk or a
    /// peer.
    pub fn is_well_formed(&self) -> bool {
        let ascends = |ids: &[MemberId]| ids.windows(2).all(|pair| pair[0] < pair[1]);
        ascends(&self.voters) && ascends(&self.learners) && !self.learners.iter().any(|&id| self.is_voter(id))
    }
}

/// The log position and the membership that a snapshot of the state machine represents.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SnapshotMeta {
    /// The index of the last entry that is included in the snapshot.
    pub index: LogIndex,
    /// The term of the entry at `index`.
    pub term: Term,
    /// The membership as of `index`.
    pub conf_state: ConfState,
}

/// The largest valid term or index. No cluster reaches it in normal operation, so a larger value indicates
/// corruption. Rejecting such values prevents overflow in later arithmetic.
pub(crate) const NUMBER_MAX: u64 = 1 << 62;

fn ascending(ids: impl IntoIterator<Item = MemberId>) -> Vec<MemberId> {
    let mut ids: Vec<_> = ids.into_iter().collect();
    ids.sort_unstable();
    ids.dedup();
    ids
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(raw: &[u64]) -> Vec<MemberId> {
        raw.iter().copied().map(MemberId).collect()
    }

    #[test]
    fn conf_state_is_sorted_on_creation_and_malformed_lists_are_detected() {
        let conf = ConfState::new(ids(&[3, 1, 3]), ids(&[9, 4]));
        assert_eq!(conf, ConfState { voters: ids(&[1, 3]), learners: ids(&[4, 9]) });

        let check = |voters: &[u64], learners: &[u64], expected: bool| {
            let conf = ConfState { voters: ids(voters), learners: ids(learners) };
            assert_eq!(conf.is_well_formed(), expected, "{conf:?}");
        };
        check(&[], &[], true);
        check(&[1, 2], &[3], true);
        check(&[2, 1], &[], false);
        check(&[1, 1], &[], false);
        check(&[1], &[1], false);
    }

    #[test]
    fn index_subtraction_saturates_at_zero() {
        assert_eq!(LogIndex(0).prev(), LogIndex(0));
        assert_eq!(LogIndex(7).since(LogIndex(5)), 2);
        assert_eq!(LogIndex(5).since(LogIndex(7)), 0);
    }
}
