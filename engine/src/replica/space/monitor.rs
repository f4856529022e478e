//! Decides when a full disk should raise the NOSPACE alarm.
//!
//! A write that finds the disk full waits and is retried, whether it belongs to the WAL, the history or a
//! checkpoint. The alarm rejects all requests that add data, in the whole cluster. One full disk among
//! several members is no worse than one member being down, so the alarm is raised only in these cases:
//!
//! - The member with the full disk is the only voter.
//! - The voters with free space are no longer a majority, so that commits will soon stop. The leader knows
//!   that from their health reports.
//! - Some disk is full, and for 30 seconds the voters that have free space and are also active have not been
//!   a majority.
//!
//! In all other cases the member only gets out of the way (see `replica::health`). See `reserve` for how a member
//! gets enough space to recover.
//!
//! An alarm does not record whose disks caused it. Members that disarm it by themselves therefore tell each other
//! when their disks have room, and wait until a majority of the voters has said so.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use raft::{MemberId, Raft};

use crate::replica::Config;
use crate::replica::condition::StuckCause;
use crate::replica::message::{HealthBody, Outbox};
use crate::replica::peers::liveness::PeerLiveness;

/// How long a peer's report that its disk has room remains valid, unless two election timeouts are longer. The peer
/// repeats it four times within this period.
const REPORT_TTL: Duration = Duration::from_secs(2);

/// How long a voter that is needed for a quorum may be down, while another's disk is full, before the alarm
/// is raised.
const PEER_DOWN_TIMEOUT: Duration = Duration::from_secs(30);

/// The disk counts as full until no write has been blocked for this long. In the meantime a retry may be in
/// flight that will also fail.
const RECOVERY_DELAY: Duration = Duration::from_secs(1);

/// Tracks whether the local disk is full, and whether full disks cost the cluster its quorum.
#[derive(Debug)]
pub(super) struct DiskSpaceMonitor {
    local_id: MemberId,
    election_timeout: Duration,
    /// When a write was last seen to be waiting for space, while the disk counts as full.
    blocked_at: Option<Instant>,
    /// Since when the active voters with free space have not been a majority.
    no_quorum_since: Option<Instant>,
    /// When each member, including this one, last reported that its disk has room.
    room_reports: BTreeMap<MemberId, Instant>,
}

impl DiskSpaceMonitor {
    pub(super) fn new(config: &Config) -> DiskSpaceMonitor {
        DiskSpaceMonitor {
            local_id: config.member,
            election_timeout: config.election_timeout(),
            blocked_at: None,
            no_quorum_since: None,
            room_reports: BTreeMap::new(),
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.blocked_at.is_some()
    }

    pub(super) fn on_peer_has_room(&mut self, now: Instant, peer: MemberId) {
        self.room_reports.insert(peer, now);
    }

    /// Tells the peers that the local disk has room, and returns whether the disks of a majority of the voters have.
    /// Call it on each timer tick at which the local disk has room and an alarm is to be disarmed.
    pub(super) fn report_room(&mut self, now: Instant, raft: &Raft, outbox: &mut Outbox) -> bool {
        if self.room_reports.get(&self.local_id).is_none_or(|at| now >= *at + REPORT_TTL / 4) {
            self.room_reports.insert(self.local_id, now);
            for peer in raft.conf_state().members().filter(|peer| *peer != self.local_id) {
                outbox.send_health(peer, HealthBody::DiskHasRoom);
            }
        }
        self.room_reports.retain(|_, at| now < *at + REPORT_TTL.max(2 * self.election_timeout));
        let voters = &raft.conf_state().voters;
        voters.iter().filter(|voter| self.room_reports.contains_key(voter)).count() > voters.len() / 2
    }

    /// Updates the state on a timer tick, and returns whether to raise the NOSPACE alarm. `is_blocked` means
    /// that a local write is waiting for space.
    pub(super) fn poll(
        &mut self,
        now: Instant,
        is_blocked: bool,
        raft: &Raft,
        liveness: &PeerLiveness,
    ) -> bool {
        self.blocked_at =
            is_blocked.then_some(now).or(self.blocked_at).filter(|at| now < *at + RECOVERY_DELAY);
        let voters = &raft.conf_state().voters;
        let is_quorum_full = raft.is_leader() && self.check_quorum(now, is_blocked, voters, liveness);
        is_quorum_full || (is_blocked && *voters == [self.local_id])
    }

    /// On the leader, returns whether full disks leave the cluster without a quorum that can write.
    fn check_quorum(
        &mut self,
        now: Instant,
        is_blocked: bool,
        voters: &[MemberId],
        liveness: &PeerLiveness,
    ) -> bool {
        let is_full = |voter: &MemberId| {
            liveness.stuck_cause(*voter) == Some(StuckCause::DiskFull)
                || (is_blocked && *voter == self.local_id)
        };
        let is_active = |voter: &MemberId| *voter == self.local_id || !liveness.is_down(now, *voter);
        let full_count = voters.iter().filter(|voter| is_full(voter)).count();
        let writable_count = voters.iter().filter(|voter| !is_full(voter) && is_active(voter)).count();
        let majority = voters.len() / 2 + 1;
        let lacks_quorum = full_count > 0 && writable_count < majority;
        self.no_quorum_since = lacks_quorum.then(|| self.no_quorum_since.unwrap_or(now));
        // A peer that is down may be back soon, whereas an alarm stays until an operator disarms it.
        voters.len() - full_count < majority
            || self.no_quorum_since.is_some_and(|since| now >= since + PEER_DOWN_TIMEOUT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::tests::fixtures::{Clock, active_peers, config, leader};

    /// Polls a leader once per second. Returns the first second at which it raises the alarm, within a
    /// minute.
    fn alarm_second(is_blocked: bool, full_peers: &[MemberId], active: &[MemberId]) -> Option<u64> {
        let (clock, raft, mut monitor) = (Clock::new(), leader(), DiskSpaceMonitor::new(&config()));
        (0..60).find(|second| {
            let now = clock.at(second * 1000);
            let mut liveness = active_peers(now, active);
            liveness.set_stuck(full_peers.iter().map(|peer| (*peer, StuckCause::DiskFull)));
            monitor.poll(now, is_blocked, &raft, &liveness)
        })
    }

    #[test]
    fn full_followers_raise_the_alarm_only_when_they_cost_the_quorum() {
        assert_eq!(alarm_second(false, &[MemberId(2)], &[MemberId(2), MemberId(3)]), None);
        assert_eq!(alarm_second(false, &[MemberId(2), MemberId(3)], &[MemberId(2), MemberId(3)]), Some(0));
        assert_eq!(alarm_second(false, &[MemberId(2)], &[MemberId(2)]), Some(30));
        assert_eq!(alarm_second(false, &[], &[]), None);
    }

    #[test]
    fn full_leader_raises_the_alarm_only_if_no_majority_can_take_over() {
        assert_eq!(alarm_second(true, &[], &[MemberId(2), MemberId(3)]), None);
        assert_eq!(alarm_second(true, &[MemberId(2)], &[MemberId(2), MemberId(3)]), Some(0));
        assert_eq!(alarm_second(true, &[], &[MemberId(2)]), Some(30));
    }
}
