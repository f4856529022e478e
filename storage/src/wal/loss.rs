//! Describes what recovery has found to be missing from a WAL.
//!
//! A [`Loss`] is the evidence. [`RecoveryStatus`](super::recover::RecoveryStatus) is what the member does about
//! it, which also depends on whether there are other voters.

use bytes::Bytes;

/// The evidence that a member's files have lost data.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Loss {
    /// The loss in the WAL, or `None` if there is no evidence of one.
    pub wal: Option<WalLoss>,
    /// Whether the index has gone back in time, and the WAL has deleted or lost entries that a later
    /// checkpoint had. The history may still hold them. This can happen with or without a loss in the WAL.
    pub is_index_behind: bool,
}

/// The acknowledged data that a WAL lacks. If several variants apply, the first of them is used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WalLoss {
    /// This recovery has found blocks to be missing.
    New {
        /// Whether the member was already recovering from a loss of unknown extent when it stopped.
        was_unknown: bool,
        /// The configuration in the newest head block. It may follow the gap, so it only serves to decide
        /// whether other voters can supply the data.
        surviving_conf_state: Option<Bytes>,
    },
    /// An earlier process has found a loss, and the member had not recovered from it when it stopped.
    Earlier {
        /// Whether the extent of that loss is unknown.
        was_unknown: bool,
    },
    /// No block is known to be missing, but one records a commit index beyond the last entry. That proves a
    /// loss only for a single voter.
    Commit,
}

impl Loss {
    /// Returns whether this recovery has found blocks to be missing, as opposed to an earlier one.
    pub fn is_new(&self) -> bool {
        matches!(self.wal, Some(WalLoss::New { .. }))
    }

    /// Returns whether the member was already recovering from a loss of unknown extent when it stopped.
    pub fn was_unknown(&self) -> bool {
        match self.wal {
            Some(WalLoss::New { was_unknown, .. } | WalLoss::Earlier { was_unknown }) => was_unknown,
            Some(WalLoss::Commit) | None => false,
        }
    }

    /// Returns the `surviving_conf_state` of [`WalLoss::New`].
    pub fn surviving_conf_state(&self) -> Option<&[u8]> {
        match &self.wal {
            Some(WalLoss::New { surviving_conf_state, .. }) => surviving_conf_state.as_deref(),
            _ => None,
        }
    }
}
