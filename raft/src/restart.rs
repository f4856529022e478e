//! Elects a leader before the election timeout when all voters have restarted.
//!
//! A member that starts waits for an election timeout, in which a running leader can reach it. That wait keeps a healthy
//! leader in office, and lets the leader show a member whose disk was put back to an older copy what it has lost. A
//! majority of restarted members must therefore not elect sooner.
//!
//! The wait protects nothing if *every* voter grants a pre-vote. No voter then leads or follows a leader, none is
//! recovering, and none has a longer log than the candidate. A member therefore campaigns as soon as all voters have
//! connected, and during its first election timeout it needs all of their pre-votes.
//!
//! This concerns only a member whose log has an entry from a leader. Any other may have been emptied, and must leave
//! the members that have the data time to connect.

use std::collections::BTreeSet;

use crate::raft::{Raft, Role};
use crate::types::MemberId;

/// The first election timeout of a member that has followed a leader before its start.
#[derive(Debug)]
pub(crate) struct Restart {
    ticks_left: u32,
    /// The peers that have connected since the start.
    connected: BTreeSet<MemberId>,
}

impl Restart {
    /// Returns the state for `raft`, which has just been created, or `None` if it must wait for its election timeout.
    pub(crate) fn of(raft: &Raft) -> Option<Restart> {
        let restart = Restart { ticks_left: raft.config.election_ticks, connected: BTreeSet::new() };
        raft.is_from_leader(raft.log.last_index()).then_some(restart)
    }
}

impl Raft {
    /// Returns whether a pre-vote of this member succeeds only if all voters grant it. The rule does not apply if the
    /// caller reports no connections, because the members then do not campaign after a restart either.
    pub(crate) fn needs_all_pre_votes(&self) -> bool {
        !self.has_participated && self.restart.as_ref().is_some_and(|restart| !restart.connected.is_empty())
    }

    /// Starts a pre-vote if `peer` is the last voter to connect after a restart.
    pub(crate) fn campaign_after_restart(&mut self, peer: MemberId) {
        let Some(Restart { connected, .. }) = &mut self.restart else { return };
        let is_new_voter = connected.insert(peer) && self.conf.is_voter(peer);
        let has_all = self.conf.voters.iter().all(|id| *id == self.config.id || connected.contains(id));
        if is_new_voter && has_all && !self.has_participated {
            self.campaign_early();
        }
    }

    /// Advances the first election timeout by one tick.
    ///
    /// A pre-candidate repeats its requests, because a single lost message would hold it up. At the last tick, a
    /// majority is enough again.
    pub(crate) fn tick_restart(&mut self) {
        let is_waiting = self.role == Role::PreCandidate && self.needs_all_pre_votes();
        let Some(restart) = &mut self.restart else { return };
        restart.ticks_left -= 1;
        if restart.ticks_left == 0 {
            self.restart = None;
        }
        if is_waiting {
            self.campaign();
        }
    }
}
