//! Detects that this member has committed an entry that the leader's log contradicts.
//!
//! Raft rules that out, unless two processes have voted or acknowledged under one ID. Both logs may then hold
//! acknowledged writes, so only an operator can choose between them.
//!
//! A conflict alone proves nothing. A member that has forgotten its term, or that has taken its state from a peer, can
//! follow a deposed leader whose uncommitted entries were replaced long ago. The member therefore only stops
//! acknowledging that leader's entries, and reports a divergence when the leader has committed its entry too.

use crate::message::Payload;
use crate::raft::Raft;
use crate::restore::BOOTSTRAP_TERM;
use crate::types::{LogIndex, Term};

/// A committed entry of this member that has another term in the log of a leader.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Conflict {
    index: LogIndex,
    /// The term that the leader leads.
    leader_term: Term,
    is_committed_by_leader: bool,
}

impl Raft {
    /// Returns an index at which this member and a leader have committed different entries, if one is known. The caller
    /// must then stop the member and keep its data.
    #[inline]
    pub fn diverged_at(&self) -> Option<LogIndex> {
        self.conflict.filter(|conflict| conflict.is_committed_by_leader).map(|conflict| conflict.index)
    }

    /// Returns whether this member must not rely on the log of its current leader.
    pub(crate) fn conflicts_with_leader(&self) -> bool {
        self.conflict
            .is_some_and(|conflict| conflict.is_committed_by_leader || conflict.leader_term == self.term)
    }

    /// Compares the entries that a message from the current leader names with the committed ones.
    pub(crate) fn compare_committed(&mut self, payload: &Payload) {
        let (first, entries, leader_commit) = match payload {
            Payload::Append { prev_index, prev_term, entries, commit, .. } => {
                ((*prev_index, *prev_term), entries.as_slice(), *commit)
            }
            Payload::Heartbeat { match_index, match_term, commit, .. } => {
                ((*match_index, *match_term), &[][..], *commit)
            }
            Payload::Snapshot { meta } => ((meta.index, meta.term), &[][..], meta.index),
            _ => return,
        };
        if !self.conflicts_with_leader() {
            // A compacted entry has no known term, and no leader has appended the entries of a bootstrap or a restore.
            self.conflict = std::iter::once(first)
                .chain(entries.iter().map(|entry| (entry.index, entry.term)))
                .take_while(|&(index, _)| index <= self.log.commit())
                .find(|&(index, term)| {
                    !self.log.matches(index, term) && term > BOOTSTRAP_TERM && self.is_from_leader(index)
                })
                .map(|(index, _)| Conflict { index, leader_term: self.term, is_committed_by_leader: false });
        }
        if let Some(conflict) = &mut self.conflict {
            conflict.is_committed_by_leader |= conflict.index <= leader_commit;
        }
    }

    /// Returns the index to acknowledge for an `Append` that begins among the committed entries and ends at `last`.
    ///
    /// That is normally the commit index, whose term the next heartbeat names. But a leader must not commit on the
    /// strength of an earlier leader's entries that have not been compared, so it has to send those first.
    pub(crate) fn committed_match(&self, last: LogIndex, leader_commit: LogIndex) -> LogIndex {
        let commit = self.log.commit();
        let needs_comparison =
            commit > leader_commit && self.is_from_leader(commit) && !self.log.matches(commit, self.term);
        if needs_comparison { commit.min(last) } else { commit }
    }
}
