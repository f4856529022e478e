//! A member whose log is intact but whose state machine is lost.
//!
//! Such a member is like one that applies entries infinitely slowly, which Raft allows. It stores and
//! acknowledges entries and it votes, so it still counts toward every quorum. It applies nothing, and waits
//! for a snapshot that its caller requests from the leader. If the log contains the snapshot's last entry,
//! the log is kept, because the member may have acknowledged the entries after it.
//!
//! The member cannot serve as leader, so it normally does not campaign. There is one exception. If it has
//! entries that every intact voter lacks, it must refuse them its vote, and no leader might ever be elected.
//! After it has refused a candidate and [`HANDOVER_TIMEOUTS`] election timeouts have passed without a leader,
//! it therefore campaigns, replicates its log, and transfers leadership to that candidate at once.
//!
//! The member can also regain a state without any leader. Applied entries are committed, so the state of any
//! other member serves as a snapshot if this member's log contains its last entry.

use crate::confchange::ConfChange;
use crate::raft::Raft;
use crate::types::{Entry, LogIndex, MemberId, SnapshotMeta};

/// The number of election timeouts for which the intact voters may try to elect a leader among themselves.
const HANDOVER_TIMEOUTS: u32 = 5;

/// The Raft state of a member whose state machine is lost.
#[derive(Debug)]
pub(crate) struct LostState {
    /// The configuration includes all changes up to this index, although they count as unapplied.
    conf_index: LogIndex,
    /// Whether the configuration can be trusted for counting votes. It may be outdated if the log was also
    /// corrupt.
    is_conf_current: bool,
    /// The last candidate that was refused because its log is behind this member's.
    lagging_candidate: Option<MemberId>,
    /// Whether a snapshot has been accepted without replacing the log.
    has_kept_log: bool,
}

impl Raft {
    /// Declares that the state machine is lost. Call this directly after [`Raft::new`]. `conf_index` is the
    /// index of the newest change that the restored configuration includes.
    ///
    /// From now on the member returns no entries to apply. The caller obtains a snapshot from the leader and
    /// passes its message to [`step`](Self::step). If Raft accepts it, the caller installs the snapshot and
    /// creates a new member.
    pub fn lose_state(&mut self, conf_index: LogIndex) {
        let is_conf_current = !self.is_recovering();
        self.lost_state =
            Some(LostState { conf_index, is_conf_current, lagging_candidate: None, has_kept_log: false });
    }

    /// Returns whether [`lose_state`](Self::lose_state) has been called.
    pub fn has_lost_state(&self) -> bool {
        self.lost_state.is_some()
    }

    /// Returns whether a member that lost its state has accepted a snapshot and kept its log. The snapshot
    /// may be installed once every [`Append`](crate::Append) returned so far is durable.
    pub fn has_accepted_snapshot_within_log(&self) -> bool {
        self.lost_state.as_ref().is_some_and(|lost| lost.has_kept_log)
    }

    /// Returns whether a snapshot that ends at `index` is of no use to this member.
    pub fn is_snapshot_obsolete(&self, index: LogIndex) -> bool {
        match self.lost_state {
            Some(_) => index.next() < self.log.first_index(),
            None => index <= self.log.commit(),
        }
    }

    /// Accepts a snapshot as the new state if the state is lost and the log contains the snapshot's last
    /// entry.
    pub(crate) fn accept_snapshot_within_log(&mut self, meta: &SnapshotMeta) {
        let Some(lost) = self.lost_state.as_mut().filter(|_| self.log.matches(meta.index, meta.term)) else {
            return;
        };
        lost.conf_index = meta.index;
        lost.has_kept_log = true;
        self.outbox.open_write();
        self.outbox.conf_state(meta.conf_state.clone());
        self.switch_conf(meta.conf_state.clone());
    }

    /// Returns whether [`accept_peer_snapshot`](Self::accept_peer_snapshot) would accept `meta`. A member
    /// that has also lost entries does not trust its log, and waits for a leader.
    pub fn can_use_peer_snapshot(&self, meta: &SnapshotMeta) -> bool {
        self.has_lost_state() && !self.is_recovering() && self.log.matches(meta.index, meta.term)
    }

    /// Accepts the applied state of a member that need not be the leader, if this member's state is lost and
    /// its log contains the snapshot's last entry. The result is reported by
    /// [`has_accepted_snapshot_within_log`](Self::has_accepted_snapshot_within_log).
    ///
    /// The term, the vote, the log and the configuration do not change. The member becomes one that has
    /// restarted from an old checkpoint.
    pub fn accept_peer_snapshot(&mut self, meta: &SnapshotMeta) {
        let is_usable = self.can_use_peer_snapshot(meta);
        let Some(lost) = self.lost_state.as_mut().filter(|_| is_usable) else { return };
        lost.has_kept_log = true;
        // The caller installs the snapshot when this write is durable, and with it all earlier entries.
        self.outbox.open_write();
        self.outbox.conf_state(self.conf.clone());
    }

    /// Records that `candidate` is refused because its log is behind.
    pub(crate) fn on_lagging_candidate(&mut self, candidate: MemberId) {
        if let Some(lost) = self.lost_state.as_mut().filter(|_| self.conf.is_voter(candidate)) {
            lost.lagging_candidate = Some(candidate);
        }
    }

    /// Returns whether a lost state forbids this member to campaign now.
    pub(crate) fn must_wait_for_state(&self) -> bool {
        self.lost_state.as_ref().is_some_and(|lost| {
            let has_waited = self.election_elapsed >= self.election_timeout.saturating_mul(HANDOVER_TIMEOUTS);
            !(has_waited && lost.is_conf_current && lost.lagging_candidate.is_some())
        })
    }

    /// Returns whether the configuration of a member that lost its state already reflects the committed
    /// change in `entry`.
    pub(crate) fn is_in_effect_without_state(&self, entry: &Entry) -> bool {
        self.lost_state.as_ref().is_some_and(|lost| {
            entry.index <= lost.conf_index
                || ConfChange::decode(&entry.data).is_ok_and(|change| self.conf.after(&change) == self.conf)
        })
    }

    /// Makes a leader without a state transfer leadership to the candidate that it refused, or step down if
    /// that transfer has failed.
    pub(crate) fn hand_over_without_state(&mut self) {
        if !self.is_leader() || self.transfer.is_some() {
            return;
        }
        let Some(lost) = &mut self.lost_state else { return };
        if lost.lagging_candidate.take().is_none_or(|candidate| self.transfer(candidate).is_err()) {
            self.become_follower(self.term, None);
        }
    }
}
