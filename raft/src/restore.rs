//! The state from which a member starts, and the validation that keeps a member from starting with
//! inconsistent data from a corrupt disk.

use bytes::Bytes;

use crate::confchange::{ConfChange, ConfChangeOp};
use crate::config::ConfigError;
use crate::recovery::RecoveryTarget;
use crate::types::{ConfState, Entry, EntryKind, HardState, LogIndex, MemberId, NUMBER_MAX, Term};

/// The durable state that the caller has read from disk. The default value describes a member that has never
/// run.
#[derive(Clone, Debug, Default)]
pub struct Restored {
    /// The term, vote and commit index from the newest valid WAL block.
    pub hard_state: HardState,
    /// The newest membership on disk. It is the membership as of `applied`, or as of a later entry that was
    /// applied before the restart.
    pub conf_state: ConfState,
    /// The index of the last entry that is included in the restored state machine.
    pub applied: LogIndex,
    /// The index of the entry just before `entries`, or zero if the log has never been compacted.
    pub boundary_index: LogIndex,
    /// The term of the entry at `boundary_index`.
    pub boundary_term: Term,
    /// All valid entries after `boundary_index`, in order.
    pub entries: Vec<Entry>,
    /// Set if data that this member may have acknowledged is corrupt. The value is the highest term and index
    /// for which any valid WAL block gives evidence, or [`RecoveryTarget::UNKNOWN`] if the evidence is lost
    /// too.
    ///
    /// The member then starts in the *recovering* state. It stores entries, but it does not vote, campaign,
    /// serve linearizable reads or count toward a quorum until it has caught up with a leader.
    pub recovering: Option<RecoveryTarget>,
}

/// The reason why a member cannot be created from the given settings and stored state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RestoreError {
    /// The [`Config`](crate::Config) is invalid.
    #[error("invalid Raft settings: {0}")]
    Config(ConfigError),
    /// A term or an index is greater than 2^62, which only corruption can cause.
    #[error("the stored term or log index is out of range")]
    OutOfRange,
    /// An entry's index is not consecutive, or its term is lower than that of the previous entry.
    #[error("log entry {index} is out of order")]
    EntryOutOfOrder {
        /// The index stored in the offending entry.
        index: LogIndex,
    },
    /// The last entry has a higher term than the hard state.
    #[error("the last log entry has term {last_term}, but the hard state has only reached term {term}")]
    TermBeyondHardState {
        /// The term of the last entry.
        last_term: Term,
        /// The term in the hard state.
        term: Term,
    },
    /// The hard state has a vote in term zero or a vote for member ID zero.
    #[error("the hard state has a vote in term zero or a vote for member ID zero")]
    BadVote,
    /// The commit index is after the end of the log.
    ///
    /// With a single voter, this proves that entries were lost. With several voters, the commit index can
    /// legitimately be ahead of this member's disk, so the caller must first lower it to the last entry.
    #[error("entries up to {commit} are committed, but the log ends at {last}")]
    CommitBeyondLog {
        /// The commit index in the hard state.
        commit: LogIndex,
        /// The index of the last entry in the log.
        last: LogIndex,
    },
    /// The applied index is after the end of the log.
    #[error("entries up to {applied} are applied, but the log ends at {last}")]
    AppliedBeyondLog {
        /// The applied index of the restored state machine.
        applied: LogIndex,
        /// The index of the last entry in the log.
        last: LogIndex,
    },
    /// Entries are missing between the applied index and the start of the log.
    #[error("entries up to {applied} are applied, but the log starts after {boundary}")]
    AppliedBehindLog {
        /// The applied index of the restored state machine.
        applied: LogIndex,
        /// The index of the entry just before the start of the log.
        boundary: LogIndex,
    },
    /// The voter and learner lists are unsorted, contain duplicates, or overlap.
    #[error("the stored voter and learner lists are unsorted, contain duplicates, or overlap")]
    BadConfState,
    /// A membership change in the log cannot be decoded.
    #[error("log entry {index} is a malformed membership change")]
    BadConfChange {
        /// The index of the malformed entry.
        index: LogIndex,
    },
    /// The member list passed to [`Raft::bootstrap`](crate::Raft::bootstrap) does not contain this member.
    #[error("this member is not in the list of initial members")]
    NotAnInitialMember,
}

impl Restored {
    pub(crate) fn check(&self) -> Result<(), RestoreError> {
        if self.boundary_index.0 > NUMBER_MAX || self.hard_state.term.0 > NUMBER_MAX {
            return Err(RestoreError::OutOfRange);
        }
        let last_term = self.check_entries()?;
        let last = LogIndex(self.boundary_index.0 + self.entries.len() as u64);
        let HardState { term, vote, commit } = self.hard_state;
        if last_term > term {
            return Err(RestoreError::TermBeyondHardState { last_term, term });
        }
        if vote == Some(MemberId(0)) || (vote.is_some() && term == Term(0)) {
            return Err(RestoreError::BadVote);
        }
        if commit > last {
            return Err(RestoreError::CommitBeyondLog { commit, last });
        }
        if self.applied > last {
            return Err(RestoreError::AppliedBeyondLog { applied: self.applied, last });
        }
        if self.applied < self.boundary_index {
            let boundary = self.boundary_index;
            return Err(RestoreError::AppliedBehindLog { applied: self.applied, boundary });
        }
        if !self.conf_state.is_well_formed() {
            return Err(RestoreError::BadConfState);
        }
        Ok(())
    }

    /// Checks that the entries are in order and that membership changes can be decoded. Returns the last term
    /// in the log.
    fn check_entries(&self) -> Result<Term, RestoreError> {
        let (mut index, mut term) = (self.boundary_index, self.boundary_term);
        for entry in &self.entries {
            if entry.index != index.next() || entry.term < term {
                return Err(RestoreError::EntryOutOfOrder { index: entry.index });
            }
            if entry.kind == EntryKind::ConfChange && ConfChange::decode(&entry.data).is_err() {
                return Err(RestoreError::BadConfChange { index: entry.index });
            }
            index = entry.index;
            term = entry.term;
        }
        Ok(term)
    }
}

/// Returns the changes that form the first entries of a new cluster, one for each initial member. They are
/// sorted by ID, so that every member builds the same log.
pub(crate) fn bootstrap_changes(mut initial_members: Vec<(MemberId, Bytes)>) -> Vec<ConfChange> {
    initial_members.sort_by_key(|(member, _)| *member);
    initial_members.dedup_by_key(|(member, _)| *member);
    let change = |(member, context)| ConfChange { op: ConfChangeOp::AddVoter, member, context };
    initial_members.into_iter().map(change).collect()
}

/// The term of the entries that bootstrap a cluster. The first election is therefore in term 2, which is what
/// etcd's clients expect to see.
pub(crate) const BOOTSTRAP_TERM: Term = Term(1);

#[cfg(test)]
mod tests {
    use super::*;

    fn restored() -> Restored {
        let entry = |(index, term)| Entry {
            index: LogIndex(index),
            term: Term(term),
            kind: EntryKind::Normal,
            data: Bytes::new(),
        };
        Restored {
            hard_state: HardState { term: Term(4), vote: Some(MemberId(1)), commit: LogIndex(7) },
            conf_state: ConfState::new([MemberId(1)], []),
            applied: LogIndex(6),
            boundary_index: LogIndex(5),
            boundary_term: Term(2),
            entries: [(6, 2), (7, 3), (8, 3)].map(entry).to_vec(),
            recovering: None,
        }
    }

    #[test]
    fn inconsistent_stored_state_is_rejected() {
        let check = |corrupt: fn(&mut Restored), expected: Result<(), RestoreError>| {
            let mut restored = restored();
            corrupt(&mut restored);
            assert_eq!(restored.check(), expected);
        };
        check(|_| {}, Ok(()));
        check(|r| *r = Restored::default(), Ok(()));
        check(
            |r| r.entries[1].index = LogIndex(9),
            Err(RestoreError::EntryOutOfOrder { index: LogIndex(9) }),
        );
        check(|r| r.entries[2].term = Term(2), Err(RestoreError::EntryOutOfOrder { index: LogIndex(8) }));
        check(|r| r.entries[0].term = Term(1), Err(RestoreError::EntryOutOfOrder { index: LogIndex(6) }));
        check(
            |r| r.entries[2].term = Term(5),
            Err(RestoreError::TermBeyondHardState { last_term: Term(5), term: Term(4) }),
        );
        check(|r| r.boundary_index = LogIndex(u64::MAX), Err(RestoreError::OutOfRange));
        check(|r| r.hard_state.term = Term(u64::MAX), Err(RestoreError::OutOfRange));
        check(
            |r| {
                r.boundary_index = LogIndex(NUMBER_MAX);
                r.applied = LogIndex(NUMBER_MAX);
                r.entries.clear();
            },
            Ok(()),
        );
        check(|r| r.hard_state.vote = Some(MemberId(0)), Err(RestoreError::BadVote));
        check(
            |r| r.hard_state.commit = LogIndex(9),
            Err(RestoreError::CommitBeyondLog { commit: LogIndex(9), last: LogIndex(8) }),
        );
        check(
            |r| r.applied = LogIndex(9),
            Err(RestoreError::AppliedBeyondLog { applied: LogIndex(9), last: LogIndex(8) }),
        );
        check(
            |r| r.applied = LogIndex(4),
            Err(RestoreError::AppliedBehindLog { applied: LogIndex(4), boundary: LogIndex(5) }),
        );
        check(|r| r.conf_state.learners.push(MemberId(1)), Err(RestoreError::BadConfState));
        check(
            |r| r.entries[0].kind = EntryKind::ConfChange,
            Err(RestoreError::BadConfChange { index: LogIndex(6) }),
        );
    }
}
