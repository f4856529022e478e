//! This member's own place in the cluster: registering its name and client URLs, and detecting its removal.
//!
//! A member learns of its removal by applying the entry, or from a peer that has applied it. Such a peer
//! responds to every message of a removed member with a notification. A removed voter that missed the entry
//! eventually starts an election and so triggers that response. A learner or a recovering member never starts
//! one, so it sends an explicit probe instead.

use std::time::{Duration, Instant};

use raft::{MemberId, Raft};

use crate::membership::{ClusterMembers, MemberChange};
use crate::replica::Config;
use crate::replica::message::{MembershipBody, Message, Outbox};

/// Minimum time between two attempts to register the name and client URLs.
const REGISTER_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// This member's attributes, and what it knows about its own membership.
#[derive(Debug)]
pub(super) struct LocalMember {
    id: MemberId,
    name: String,
    client_urls: Vec<String>,
    /// How long a non-voting member may go without a message from a leader before it probes its peers.
    probe_interval: Duration,
    register_attempted_at: Option<Instant>,
    leader_seen_at: Option<Instant>,
    /// When the last probe was sent. Before the first probe, the time of the first timer tick.
    probed_at: Option<Instant>,
}

impl LocalMember {
    pub(super) fn new(config: &Config) -> LocalMember {
        LocalMember {
            id: config.member,
            name: config.name.clone(),
            client_urls: config.client_urls.clone(),
            probe_interval: 2 * config.election_timeout(),
            register_attempted_at: None,
            leader_seen_at: None,
            probed_at: None,
        }
    }

    pub(super) fn on_message(&mut self, now: Instant, message: &Message) {
        if message.is_from_leader() {
            self.leader_seen_at = Some(now);
        }
    }

    /// Returns whether `members` records this member's current name and client URLs.
    pub(super) fn is_registered(&self, members: &ClusterMembers) -> bool {
        members
            .get(self.id)
            .is_some_and(|stored| stored.name == self.name && stored.client_urls == self.client_urls)
    }

    /// Returns the change that registers this member's name and client URLs, if `members` has outdated ones
    /// and an attempt is due.
    pub(super) fn poll_register(&mut self, now: Instant, members: &ClusterMembers) -> Option<MemberChange> {
        let is_due = self.register_attempted_at.is_none_or(|at| now >= at + REGISTER_RETRY_INTERVAL);
        if !is_due || members.get(self.id).is_none() || self.is_registered(members) {
            return None;
        }
        self.register_attempted_at = Some(now);
        Some(MemberChange::Register {
            id: self.id,
            name: self.name.clone(),
            client_urls: self.client_urls.clone(),
        })
    }

    /// Probes all peers if this member cannot vote and has had no message from a leader for two election
    /// timeouts. It may have been removed without learning of it.
    pub(super) fn probe_membership(&mut self, now: Instant, raft: &Raft, outbox: &mut Outbox) {
        let cannot_vote =
            !raft.conf_state().is_voter(self.id) || raft.is_recovering() || raft.has_lost_state();
        let probed_at = *self.probed_at.get_or_insert(now);
        let silent_since = self.leader_seen_at.map_or(probed_at, |seen_at| seen_at.max(probed_at));
        if !cannot_vote || now < silent_since + self.probe_interval {
            return;
        }
        self.probed_at = Some(now);
        for peer in raft.conf_state().members().filter(|peer| *peer != self.id) {
            outbox.send_membership(peer, MembershipBody::Probe);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::record::Row;
    use crate::replica::tests::fixtures::{Clock, config, follower, take_messages};
    use crate::types::Member;

    #[test]
    fn outdated_name_is_registered_at_most_once_per_second() {
        let clock = Clock::new();
        let members =
            ClusterMembers::from_rows(vec![Row::Member(Member { id: MemberId(1), ..Member::default() })]);
        let mut local = LocalMember::new(&Config { name: "renamed".into(), ..config() });
        let attempts = [0, 999, 1000].map(|millis| local.poll_register(clock.at(millis), &members).is_some());
        assert_eq!(attempts, [true, false, true]);
    }

    #[test]
    fn only_a_non_voter_probes_its_peers_after_two_election_timeouts() {
        let (clock, raft) = (Clock::new(), follower());
        for (id, expected) in [(1, [0, 0, 0]), (4, [0, 0, 3])] {
            let (mut local, mut outbox) =
                (LocalMember::new(&Config::new(0xc1, MemberId(id), 7)), Outbox::new(MemberId(id)));
            let probes = [0, 1999, 2000].map(|millis| {
                local.probe_membership(clock.at(millis), &raft, &mut outbox);
                take_messages(&mut outbox).len()
            });
            assert_eq!(probes, expected, "member {id}");
        }
    }
}
