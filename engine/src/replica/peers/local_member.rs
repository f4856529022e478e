//! Registers this member's name and client URLs with the cluster.

use std::time::{Duration, Instant};

use raft::MemberId;

use crate::membership::{ClusterMembers, MemberChange};
use crate::replica::Config;

/// Minimum time between two attempts to register the name and client URLs.
const REGISTER_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// This member's attributes, and its attempts to register them.
#[derive(Debug)]
pub(super) struct LocalMember {
    id: MemberId,
    name: String,
    client_urls: Vec<String>,
    register_attempted_at: Option<Instant>,
}

impl LocalMember {
    pub(super) fn new(config: &Config) -> LocalMember {
        LocalMember {
            id: config.member,
            name: config.name.clone(),
            client_urls: config.client_urls.clone(),
            register_attempted_at: None,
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
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::record::MemberRow;
    use crate::replica::tests::fixtures::{Clock, config};
    use crate::types::Member;

    #[test]
    fn outdated_name_is_registered_at_most_once_per_second() {
        let clock = Clock::new();
        let members = ClusterMembers::from_rows(vec![MemberRow::Member(Member {
            id: MemberId(1),
            ..Member::default()
        })]);
        let mut local = LocalMember::new(&Config { name: "renamed".into(), ..config() });
        let attempts = [0, 999, 1000].map(|millis| local.poll_register(clock.at(millis), &members).is_some());
        assert_eq!(attempts, [true, false, true]);
    }
}
