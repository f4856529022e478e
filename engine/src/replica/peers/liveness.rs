//! Tracks which peers are active, from the messages and connections that this member receives.
//!
//! A peer is down once it has been silent for an election timeout. On the leader, it is also down while it is
//! recovering from data loss, because it cannot complete a quorum. Membership changes, leader transfers,
//! the corruption check and the NOSPACE alarm all use this information. `replica::health` adds
//! which members are stuck, which their activity does not show.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use raft::{MemberId, Raft};
use storage::seeded;

use crate::membership::guards::PeerHealth;
use crate::replica::Config;
use crate::replica::condition::StuckCause;

/// How long a peer must have been active before membership changes rely on it (etcd's `HealthInterval`).
const HEALTH_INTERVAL: Duration = Duration::from_secs(5);

/// The recent activity of each peer.
#[derive(Debug)]
pub(crate) struct PeerLiveness {
    local_id: MemberId,
    election_timeout: Duration,
    activity: BTreeMap<MemberId, Activity>,
    /// When each peer that is recovering from data loss sent its last message.
    recovering_at: BTreeMap<MemberId, Instant>,
    /// When each peer last sent a message that `activity` does not show.
    also_heard_at: BTreeMap<MemberId, Instant>,
    /// The peers that have an open connection to this member, and when they opened it.
    connected_since: BTreeMap<MemberId, Instant>,
    /// When each peer last asked for a snapshot to replace its damaged store.
    damaged_at: BTreeMap<MemberId, Instant>,
    /// The peers that have closed their connection, and have not opened another.
    closed: BTreeSet<MemberId>,
    /// The members that are stuck, including this one.
    stuck: BTreeMap<MemberId, StuckCause>,
}

/// A period in which no gap between a peer's messages exceeded the election timeout.
#[derive(Clone, Copy, Debug)]
struct Activity {
    since: Instant,
    last: Instant,
    /// Whether the peer has closed its connection since its last message.
    is_closed: bool,
}

impl PeerLiveness {
    pub(crate) fn new(config: &Config) -> PeerLiveness {
        PeerLiveness {
            local_id: config.member,
            election_timeout: config.election_timeout(),
            activity: BTreeMap::new(),
            recovering_at: BTreeMap::new(),
            also_heard_at: BTreeMap::new(),
            connected_since: BTreeMap::new(),
            damaged_at: BTreeMap::new(),
            closed: BTreeSet::new(),
            stuck: BTreeMap::new(),
        }
    }

    pub(crate) fn on_message(&mut self, now: Instant, from: MemberId) {
        let activity =
            self.activity.entry(from).or_insert(Activity { since: now, last: now, is_closed: false });
        if now > activity.last + self.election_timeout {
            activity.since = now;
        }
        activity.last = now;
        activity.is_closed = false;
    }

    /// Records a message that shows only that `from` runs, and not that it takes part.
    pub(crate) fn on_sign_of_life(&mut self, now: Instant, from: MemberId) {
        self.also_heard_at.insert(from, now);
    }

    /// Returns when `member` last sent any message, whatever its state. For this member, that is `now`.
    pub(crate) fn heard_at(&self, now: Instant, member: MemberId) -> Option<Instant> {
        let active_at = self.activity.get(&member).map(|activity| activity.last);
        if member == self.local_id {
            Some(now)
        } else {
            active_at.max(self.also_heard_at.get(&member).copied())
        }
    }

    /// Makes `peer` count as down until its next message.
    pub(crate) fn mark_down(&mut self, peer: MemberId) {
        if let Some(Activity { last, .. }) = self.activity.remove(&peer) {
            self.recovering_at.insert(peer, last);
            self.on_sign_of_life(last, peer);
        }
    }

    /// Records that `peer` has no usable store. It repeats that once per election timeout, and counts as down
    /// until it stops, because it can neither lead nor preserve the data if other members are removed.
    pub(crate) fn on_damaged(&mut self, now: Instant, peer: MemberId) {
        self.damaged_at.insert(peer, now);
    }

    pub(crate) fn on_connected(&mut self, now: Instant, peer: MemberId) {
        self.connected_since.insert(peer, now);
        self.closed.remove(&peer);
    }

    pub(crate) fn on_disconnected(&mut self, peer: MemberId) {
        if self.connected_since.remove(&peer).is_some() {
            self.closed.insert(peer);
        }
        self.recovering_at.remove(&peer);
        if let Some(activity) = self.activity.get_mut(&peer) {
            activity.is_closed = true;
        }
    }

    /// Returns whether `peer` is down, recently active, or active for at least the health interval.
    ///
    /// Followers do not send messages to each other, so a new leader has no message history for most peers.
    /// As in etcd, the age of a peer's connection therefore also counts.
    pub(crate) fn health(&self, now: Instant, peer: MemberId) -> PeerHealth {
        let Some(activity) = self.activity.get(&peer) else { return PeerHealth::Down };
        let since =
            self.connected_since.get(&peer).map_or(activity.since, |since| activity.since.min(*since));
        let is_damaged = self.damaged_at.get(&peer).is_some_and(|at| now < *at + 2 * self.election_timeout);
        if is_damaged || now > activity.last + self.election_timeout {
            PeerHealth::Down
        } else if now >= since + HEALTH_INTERVAL {
            PeerHealth::Healthy
        } else {
            PeerHealth::RecentlyUp
        }
    }

    pub(crate) fn is_connected(&self, peer: MemberId) -> bool {
        self.connected_since.contains_key(&peer)
    }

    /// Returns whether `peer` has closed its connection, and has not opened another.
    pub(crate) fn has_closed(&self, peer: MemberId) -> bool {
        self.closed.contains(&peer)
    }

    pub(crate) fn set_stuck(&mut self, stuck: impl Iterator<Item = (MemberId, StuckCause)>) {
        self.stuck = stuck.collect();
    }

    /// Returns why `member`, which may be this one, is stuck.
    pub(crate) fn stuck_cause(&self, member: MemberId) -> Option<StuckCause> {
        self.stuck.get(&member).copied()
    }

    /// Returns how far a membership change may rely on `member`, which may be this leader.
    pub(crate) fn reliability(&self, now: Instant, member: MemberId) -> PeerHealth {
        if self.stuck.contains_key(&member) {
            seeded!(RelyOnStuckMember, return PeerHealth::Healthy);
            PeerHealth::Stuck
        } else if member == self.local_id {
            PeerHealth::Healthy
        } else {
            // A member that has just exited has not been silent for long, but it cannot complete a quorum.
            self.reachable_since(now, member).map_or(PeerHealth::Down, |_| self.health(now, member))
        }
    }

    pub(crate) fn is_down(&self, now: Instant, peer: MemberId) -> bool {
        self.health(now, peer) == PeerHealth::Down
    }

    /// Returns whether `peer` has sent a message within an election timeout, and has not closed its connection
    /// since. Unlike for [`PeerLiveness::is_down`], it does not matter whether the peer's data is intact.
    pub(crate) fn is_responsive(&self, now: Instant, peer: MemberId) -> bool {
        let last = match self.activity.get(&peer) {
            Some(activity) => (!activity.is_closed).then_some(activity.last),
            None => self.recovering_at.get(&peer).copied(),
        };
        last.is_some_and(|last| now <= last + self.election_timeout)
    }

    /// Returns since when `peer` has been continuously active, or `None` if it is down or has closed its
    /// connection. A peer that has just exited is not yet down, because it has not been silent for long.
    pub(crate) fn reachable_since(&self, now: Instant, peer: MemberId) -> Option<Instant> {
        let activity = self.activity.get(&peer)?;
        (!activity.is_closed && !self.is_down(now, peer)).then_some(activity.since)
    }

    /// Returns the best voter to take over from this leader, apart from those in `excluded`.
    ///
    /// The voter must be connected and active, able to store and apply, and neither recovering nor waiting for a
    /// snapshot. Those whose link to this leader works come first. Of those, the one that lacks the fewest committed
    /// entries is chosen, and then, as in etcd, the one that has been active for longest.
    pub(crate) fn choose_transferee(
        &self,
        now: Instant,
        raft: &Raft,
        excluded: &[MemberId],
    ) -> Option<MemberId> {
        seeded!(TransferToStuckMember, {
            return raft.transfer_candidates().map(|(id, _)| id).find(|id| !excluded.contains(id));
        });
        raft.transfer_candidates()
            .filter(|(id, _)| {
                !excluded.contains(id) && !self.stuck_cause(*id).is_some_and(StuckCause::is_disk)
            })
            .filter_map(|(id, lag)| {
                Some((self.stuck.contains_key(&id), lag, self.reachable_since(now, id)?, id))
            })
            .min()
            .map(|(_, _, _, id)| id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::force_new_cluster::simulate_agreement;
    use crate::replica::message::Message;
    use crate::replica::tests::fixtures::{Clock, active_peers, leader};

    /// Regression test: for five seconds after every election, membership changes failed with "unhealthy
    /// cluster".
    #[test]
    fn peer_with_an_old_connection_is_healthy_from_its_first_message() {
        let clock = Clock::new();
        let at = |seconds: u64| clock.at(seconds * 1000);
        let mut liveness = active_peers(at(0), &[]);
        liveness.on_connected(at(0), MemberId(2));
        assert_eq!(
            liveness.health(at(10), MemberId(2)),
            PeerHealth::Down,
            "the peer has not sent any message"
        );
        for peer in [2, 3] {
            liveness.on_message(at(10), MemberId(peer));
        }
        let health = |liveness: &PeerLiveness, now| [2, 3].map(|peer| liveness.health(now, MemberId(peer)));
        assert_eq!(health(&liveness, at(10)), [PeerHealth::Healthy, PeerHealth::RecentlyUp]);
        assert_eq!(health(&liveness, at(12)), [PeerHealth::Down, PeerHealth::Down]);
        liveness.on_message(at(13), MemberId(2));
        assert_eq!(liveness.health(at(13), MemberId(2)), PeerHealth::Healthy);
        liveness.on_disconnected(MemberId(2));
        assert_eq!(liveness.health(at(13), MemberId(2)), PeerHealth::RecentlyUp);
    }

    #[test]
    fn damaged_peer_counts_as_down_while_it_asks_for_a_snapshot() {
        let clock = Clock::new();
        let mut liveness = active_peers(clock.at(1500), &[MemberId(2)]);
        liveness.on_damaged(clock.at(0), MemberId(2));
        assert_eq!([1999, 2000].map(|millis| liveness.is_down(clock.at(millis), MemberId(2))), [true, false]);
    }

    #[test]
    fn transferee_is_the_longest_active_voter_that_is_not_excluded() {
        let clock = Clock::new();
        let raft = leader();
        let mut liveness = active_peers(clock.at(0), &[MemberId(3)]);
        liveness.on_message(clock.at(500), MemberId(2));
        assert_eq!(liveness.choose_transferee(clock.at(600), &raft, &[]), Some(MemberId(3)));
        assert_eq!(liveness.choose_transferee(clock.at(600), &raft, &[MemberId(3)]), Some(MemberId(2)));
        assert_eq!(liveness.choose_transferee(clock.at(2000), &raft, &[]), None);
    }

    #[test]
    fn stuck_voter_is_chosen_last_and_never_if_its_disk_is_the_cause() {
        let now = Clock::new().at(0);
        let raft = leader();
        let mut liveness = active_peers(now, &[MemberId(2), MemberId(3)]);
        for cause in StuckCause::ALL {
            liveness.set_stuck([(MemberId(2), cause)].into_iter());
            assert_eq!(liveness.choose_transferee(now, &raft, &[]), Some(MemberId(3)));
            assert_eq!(liveness.choose_transferee(now, &raft, &[MemberId(3)]).is_none(), cause.is_disk());
        }
    }

    #[test]
    fn voter_that_closed_its_connection_is_not_chosen_until_it_is_heard_again() {
        let now = Clock::new().at(0);
        let raft = leader();
        let mut liveness = active_peers(now, &[MemberId(2), MemberId(3)]);
        liveness.on_disconnected(MemberId(2));
        assert_eq!(liveness.choose_transferee(now, &raft, &[]), Some(MemberId(3)));
        liveness.on_message(now, MemberId(2));
        assert_eq!(liveness.choose_transferee(now, &raft, &[]), Some(MemberId(2)));
    }

    #[test]
    fn voter_that_has_every_committed_entry_is_preferred() {
        let clock = Clock::new();
        let mut raft = leader();
        raft.propose(vec![bytes::Bytes::from_static(b"entry")]).unwrap();
        for _ in 0..3 {
            while let Some(append) = raft.poll_append() {
                raft.persisted(append.position);
            }
            while let Some(message) = raft.poll_message() {
                let response = simulate_agreement(Message::Raft(message));
                if let Some(response) = response.filter(|response| response.from == MemberId(3)) {
                    raft.step(response).unwrap();
                }
            }
        }
        let mut liveness = active_peers(clock.at(0), &[MemberId(2)]);
        liveness.on_message(clock.at(500), MemberId(3));
        assert_eq!(liveness.choose_transferee(clock.at(600), &raft, &[]), Some(MemberId(3)));
    }
}
