//! Tracks the revocations that are in the leader's log but that it has not published.
//!
//! A follower can commit and apply a revocation, and respond to its client, before the leader has applied it.
//! The leader's memory then still has the lease. A successful renewal normally takes no read index, so it needs
//! this list to tell when it must.

use std::collections::{BTreeMap, VecDeque};

use raft::{Entry, EntryKind};

use crate::command;
use crate::types::LeaseId;

/// The unpublished revocations. Raft's limits on uncommitted and unapplied entries bound their number.
#[derive(Debug, Default)]
pub(super) struct Revocations {
    /// The index of each revocation and its lease, in log order.
    in_log_order: VecDeque<(u64, LeaseId)>,
    /// The index of the last revocation of each lease.
    last_index: BTreeMap<LeaseId, u64>,
}

impl Revocations {
    /// Records the revocations among `entries`, which the leader has appended.
    pub(super) fn on_appended(&mut self, entries: &[Entry]) {
        for entry in entries.iter().filter(|entry| entry.kind == EntryKind::Normal) {
            if let Some(id) = command::revoked_lease(&entry.data) {
                self.in_log_order.push_back((entry.index.0, id));
                self.last_index.insert(id, entry.index.0);
            }
        }
    }

    /// Forgets the revocations up to `published_index`, whether they have succeeded or were denied.
    pub(super) fn on_published(&mut self, published_index: u64) {
        while let Some((index, id)) = self.in_log_order.pop_front_if(|(index, _)| *index <= published_index) {
            if self.last_index.get(&id) == Some(&index) {
                self.last_index.remove(&id);
            }
        }
    }

    /// Returns whether another member may already have revoked the lease `id`.
    pub(super) fn contains(&self, id: LeaseId) -> bool {
        self.last_index.contains_key(&id)
    }
}

#[cfg(test)]
mod tests {
    use raft::{LogIndex, Term};

    use super::*;
    use crate::auth::Principal;
    use crate::command::RequestId;
    use crate::request::{LeaseGrant, Write};

    fn entry(index: u64, write: &Write<'_>) -> Entry {
        let mut data = Vec::new();
        command::encode(&mut data, RequestId(index), Principal::User("alice", 3), write);
        Entry { term: Term(2), index: LogIndex(index), kind: EntryKind::Normal, data: data.into() }
    }

    #[test]
    fn lease_is_listed_until_its_last_revocation_is_published() {
        let (revoked, granted) = (LeaseId(7), LeaseId(8));
        let (revoke, grant) =
            (Write::LeaseRevoke(revoked), Write::LeaseGrant(LeaseGrant { id: granted, ttl: 5 }));
        let mut revocations = Revocations::default();
        revocations.on_appended(&[entry(1, &revoke), entry(2, &grant), entry(3, &revoke)]);
        assert!(!revocations.contains(granted));
        let is_listed = [0, 2, 3].map(|published_index| {
            revocations.on_published(published_index);
            revocations.contains(revoked)
        });
        assert_eq!(is_listed, [true, true, false]);
    }
}
