//! Who leads, and what a change of that means for those who wait here.

use std::time::Instant;

use raft::MemberId;

use crate::error::ApiError;
use crate::replica::{Config, Replica};
use crate::seeded::{self, Bug};

/// The leader as this member last heard.
#[derive(Debug, Default)]
pub struct Leadership {
    leader: Option<MemberId>,
    /// When it became known.
    since: Option<Instant>,
    /// Heartbeats of this member that left too late.
    heartbeats_late: u64,
}

impl Leadership {
    /// Why a request that was proposed, and begun at `begun`, may have come to nothing. etcd's
    /// `parseProposeCtxErr`: two election timeouts before the leader was elected, the one before it was failing.
    pub fn explain_timeout(&self, config: &Config, begun: Instant) -> ApiError {
        let failing = 2 * config.raft.election_ticks * config.heartbeat;
        match self.since {
            Some(elected) if begun < elected && begun + failing > elected => ApiError::TimeoutLeaderFailed,
            _ => ApiError::Timeout,
        }
    }
}

impl Replica {
    /// Heartbeats that this member sent too late when it led, one for each other member: what etcd counts.
    pub fn heartbeats_late(&self) -> u64 {
        self.leadership.heartbeats_late
    }

    /// Two heartbeats or more were due at once.
    pub(crate) fn on_late_tick(&mut self) {
        if self.raft.is_leader() {
            let own = MemberId(self.config.member);
            let others = self.raft.conf_state().members().filter(|member| *member != own);
            self.leadership.heartbeats_late += others.count() as u64;
        }
    }

    /// Notices a new leader, and whether this member may decide over leases.
    ///
    /// Only a leader that has applied an entry of its own term, and so all that was committed before, knows all leases
    /// and may let them run out.
    pub(crate) fn follow_leadership(&mut self, now: Instant) {
        let leader = self.raft.leader();
        if leader != self.leadership.leader {
            self.leadership.leader = leader;
            if leader.is_some() {
                self.leadership.since = Some(now);
                self.ask_new_leader(now);
                self.renewals.leader_changed();
            }
        }
        let leads = self.raft.is_leader() && self.applies.published().term == self.raft.term().0;
        match (leads, self.lessor.is_primary()) {
            (true, false) => self.become_primary(now),
            (false, true) if !seeded::is(Bug::ExpireUnled) => self.resign_primary(),
            _ => {}
        }
        self.settle_handovers(now);
        self.pump_renewals(now);
    }
}
