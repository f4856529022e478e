//! Decides when a full disk should raise the NOSPACE alarm.
//!
//! A write that finds the disk full waits and is retried, whether it belongs to the WAL, the history or a
//! checkpoint. The alarm rejects all requests that add data, in the whole cluster. One full disk among
//! several members is no worse than one member being down, so the alarm is raised only in these cases:
//!
//! - The member with the full disk is the only voter.
//! - It is the leader and has tried to transfer leadership to every other voter (see `stall`).
//!   Their disks are then full too.
//! - The voters with free space are no longer a majority, so that commits will soon stop. Followers report a
//!   full disk to the leader for this purpose.
//! - Some disk is full, and for 30 seconds the voters that have free space and are also active have not been
//!   a majority.
//!
//! In all other cases the driver only logs the condition. See `reserve` for how a member gets enough
//! space to recover.
//!
//! An alarm does not record whose disks caused it. Members that disarm it by themselves therefore tell each other
//! when their disks have room, and wait until a majority of the voters has said so.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use raft::{MemberId, Raft};

use super::stall::transfer_round_time;
use crate::replica::Config;
use crate::replica::message::{HealthBody, Outbox};
use crate::replica::peers::liveness::PeerLiveness;

/// How long a peer's report about its disk remains valid, unless two election timeouts are longer. The peer
/// repeats it four times within this period.
const REPORT_TTL: Duration = Duration::from_secs(2);

/// How long a voter that is needed for a quorum may be down, while another's disk is full, before the alarm
/// is raised.
const PEER_DOWN_TIMEOUT: Duration = Duration::from_secs(30);

/// The disk counts as full until no write has been blocked for this long. In the meantime a retry may be in
/// flight that will also fail.
const RECOVERY_DELAY: Duration = Duration::from_secs(1);

/// Tracks whether the local disk is full and, on the leader, which peers' disks are.
#[derive(Debug)]
pub(super) struct DiskSpaceMonitor {
    local_id: MemberId,
    election_timeout: Duration,
    full_since: Option<Instant>,
    /// When a write was last seen to be waiting for space.
    blocked_at: Option<Instant>,
    /// When each peer last reported a full disk.
    peer_reports: BTreeMap<MemberId, Instant>,
    /// When this member last reported its full disk to the leader.
    reported_at: Option<Instant>,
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
            full_since: None,
            blocked_at: None,
            peer_reports: BTreeMap::new(),
            reported_at: None,
            no_quorum_since: None,
            room_reports: BTreeMap::new(),
        }
    }

    /// Returns since when the local disk has been full, or `None` if it is not.
    pub(super) fn full_since(&self) -> Option<Instant> {
        self.full_since
    }

    /// Records a peer's report that its disk is full, or that it has room.
    pub(super) fn on_peer_status(&mut self, now: Instant, peer: MemberId, is_full: bool) {
        let reports = if is_full { &mut self.peer_reports } else { &mut self.room_reports };
        reports.insert(peer, now);
    }

    /// Tells the peers that the local disk has room, and returns whether the disks of a majority of the voters have.
    /// Call it on each timer tick at which the local disk has room and an alarm is to be disarmed.
    pub(super) fn report_room(&mut self, now: Instant, raft: &Raft, outbox: &mut Outbox) -> bool {
        if self.room_reports.get(&self.local_id).is_none_or(|at| now >= *at + REPORT_TTL / 4) {
            self.room_reports.insert(self.local_id, now);
            for peer in raft.conf_state().members().filter(|peer| *peer != self.local_id) {
                outbox.send_health(peer, HealthBody::DiskStatus { is_full: false });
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
        leader_since: Option<Instant>,
        liveness: &PeerLiveness,
        outbox: &mut Outbox,
    ) -> bool {
        assert!(
            self.full_since.is_none() || self.blocked_at.is_some(),
            "the disk is full since {:?}, but no write was blocked",
            self.full_since
        );
        let voters = &raft.conf_state().voters;
        let is_quorum_full = raft.is_leader() && self.check_quorum(now, is_blocked, voters, liveness);
        if !is_blocked {
            if self.blocked_at.is_none_or(|at| now >= at + RECOVERY_DELAY) {
                self.full_since = None;
            }
            return is_quorum_full;
        }
        if let Some(leader) = raft.leader().filter(|_| !raft.is_leader())
            && self.reported_at.is_none_or(|at| now >= at + REPORT_TTL / 4)
        {
            self.reported_at = Some(now);
            outbox.send_health(leader, HealthBody::DiskStatus { is_full: true });
        }
        self.blocked_at = Some(now);
        let full_since = *self.full_since.get_or_insert(now);
        // The disk may have been full long before this member became the leader, and transfers begin only
        // then.
        let round_time = transfer_round_time(raft, self.election_timeout);
        let has_tried_all_voters =
            leader_since.is_some_and(|since| now >= since.max(full_since) + round_time);
        is_quorum_full || *voters == [self.local_id] || has_tried_all_voters
    }

    /// On the leader, returns whether full disks leave the cluster without a quorum that can write.
    fn check_quorum(
        &mut self,
        now: Instant,
        is_blocked: bool,
        voters: &[MemberId],
        liveness: &PeerLiveness,
    ) -> bool {
        self.peer_reports.retain(|_, at| now < *at + REPORT_TTL.max(2 * self.election_timeout));
        let is_full = |voter: &MemberId| {
            self.peer_reports.contains_key(voter) || (is_blocked && *voter == self.local_id)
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
            full_peers.iter().for_each(|peer| monitor.on_peer_status(now, *peer, true));
            monitor.poll(
                now,
                is_blocked,
                &raft,
                Some(clock.at(0)),
                &active_peers(now, active),
                &mut Outbox::new(MemberId(1)),
            )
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
    fn full_leader_raises_the_alarm_after_a_round_of_transfers() {
        assert_eq!(alarm_second(true, &[], &[MemberId(2), MemberId(3)]), Some(3));
    }
}
