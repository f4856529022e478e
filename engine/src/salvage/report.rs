//! Describes what a salvaged store lacks.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use super::RECREATED_LEASE;
use crate::mvcc::index::table::Table;
use crate::types::{LeaseId, Revision};

/// The differences between a salvaged store and the store before the damage. The default value means that
/// there are none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LossReport {
    /// The keys whose current value is lost, each with the revision that wrote it. The salvaged store lacks
    /// them.
    pub lost_keys: BTreeMap<Vec<u8>, Revision>,
    /// The keys that have their newest readable value, but that a missing record may have changed or deleted.
    pub unconfirmed_keys: BTreeSet<Vec<u8>>,
    /// The least number of further keys that are lost together with their names.
    pub unnamed_keys: u64,
    /// The revisions that have lost at least one of their changes. If [`LossReport::is_checkpoint_lost`] is
    /// set, they include those that a compaction had removed.
    pub lost_revisions: Vec<RangeInclusive<Revision>>,
    /// The new compaction revision, if the salvage had to raise it.
    pub compacted: Option<Revision>,
    /// The metadata tables that may have lost rows or may be out of date.
    pub damaged_tables: Vec<Table>,
    /// The leases whose rows are lost, and that were created again with a default TTL.
    pub recreated_leases: BTreeSet<LeaseId>,
    /// Descriptions of the requests that the cluster may have denied or permitted, in the order of the WAL. Each says
    /// whether the request was applied, and at which revision.
    pub unchecked_requests: Vec<String>,
    /// Descriptions of the requests that follow a lost WAL entry and were not applied, in the order of the WAL.
    pub missing_requests: Vec<String>,
    /// The revisions that were copied from the history, because the WAL has lost entries.
    pub revisions_from_history: Option<RangeInclusive<Revision>>,
    /// Whether the index had no usable checkpoint, so that nothing says which keys should exist.
    pub is_checkpoint_lost: bool,
    /// Whether the WAL entries may have had other results than they first had, or writes before them are
    /// missing.
    pub is_replay_uncertain: bool,
    /// Whether the auth table is damaged and the salvaged store has authentication disabled.
    pub may_have_disabled_auth: bool,
}

impl LossReport {
    /// Returns one sentence or paragraph for each kind of loss.
    pub fn summary(&self) -> Vec<String> {
        let mut lines = Vec::new();
        let mut add = |applies: bool, line: String| lines.extend(applies.then_some(line));
        let (lost, unconfirmed, unnamed) =
            (self.lost_keys.len(), self.unconfirmed_keys.len(), self.unnamed_keys);
        add(lost > 0, format!("Keys that are MISSING because their current value is lost: {lost}."));
        add(unnamed > 0, format!("Keys that are MISSING and whose names are lost: at least {unnamed}."));
        add(
            unconfirmed > 0,
            format!("Keys that may have an outdated value or may have been deleted: {unconfirmed}."),
        );
        add(
            self.is_checkpoint_lost && !self.lost_revisions.is_empty(),
            "The index has no usable checkpoint, so compacted revisions are listed as lost too. A key whose \
             current value was in a lost revision may be missing without being listed."
                .into(),
        );
        if let Some(range) = &self.revisions_from_history {
            let (first, last) = (range.start(), range.end());
            add(
                true,
                format!("The WAL has lost entries, so revisions {first} to {last} are from the history."),
            );
        }
        add(
            !self.missing_requests.is_empty(),
            "Requests that follow a lost WAL entry were not applied, because they may depend on it. The report \
             lists each as a missing request. It cannot list the request in the lost entry itself, but another \
             member's report may."
                .into(),
        );
        add(
            !self.unchecked_requests.is_empty(),
            "The permissions are lost, so it is unknown whether the cluster had DENIED some recent requests. The \
             report lists each as an unchecked request. Their puts were applied, and the previous values are in \
             the snapshot's history. The keys that they delete were kept, and are listed as unconfirmed. Correct \
             these keys FIRST, on a member that is restored without --mark-compacted, which discards that history."
                .into(),
        );
        add(
            !self.unchecked_requests.is_empty() && self.compacted.is_some(),
            "That history begins at the compaction that is named below. If an unchecked put was applied at or before \
             that revision, the snapshot LACKS the previous value. Take it from a backup, and keep the damaged files."
                .into(),
        );
        add(
            self.is_replay_uncertain,
            "The WAL could not be replayed exactly. Recent writes may be missing or may have other results, \
             so ANY key may be outdated without being listed, and the revision may be too low. \
             Restore the cluster for its clients with --bump-revision and --mark-compacted."
                .into(),
        );
        if let Some(revision) = self.compacted {
            add(
                true,
                format!("The snapshot is compacted at revision {revision}, so it has no older history."),
            );
        }
        for table in &self.damaged_tables {
            let rows = match table {
                Table::Auth => "Users, roles and permissions",
                Table::Lease => "Leases",
                Table::Alarm => "Alarms",
                // A restore replaces the members, and the remaining tables matter only to a running member.
                _ => continue,
            };
            add(true, format!("{rows}, if there were any, may be missing or out of date."));
        }
        add(
            self.damaged_tables.iter().any(|table| matches!(table, Table::Alarm | Table::Lease)),
            "A recent write that failed because of an alarm or an expired lease may have been applied."
                .into(),
        );
        add(
            self.damaged_tables.contains(&Table::Auth) && !self.may_have_disabled_auth,
            "Check with `etcdctl auth status` whether authentication is enabled as it was before.".into(),
        );
        add(
            self.may_have_disabled_auth,
            "Authentication is DISABLED in the snapshot. If the cluster used it, keep clients away from the \
             restored cluster until you have checked the users and run `etcdctl auth enable`."
                .into(),
        );
        let (leases, ttl) = (self.recreated_leases.len(), RECREATED_LEASE.ttl);
        add(leases > 0, format!("Leases that were created again with a TTL of {ttl} seconds: {leases}."));
        lines
    }

    /// Iterates over lines that each name one affected key, range of revisions, lease or request.
    pub fn details(&self) -> impl Iterator<Item = String> {
        let lost = (self.lost_keys.iter()).map(|(key, revision)| {
            format!("lost key \"{}\", written at revision {revision}", key.escape_ascii())
        });
        let revisions = self.lost_revisions.iter().map(|range| {
            if range.start() == range.end() {
                format!("lost revision {}", range.start())
            } else {
                format!("lost revisions {} to {}", range.start(), range.end())
            }
        });
        let unconfirmed =
            self.unconfirmed_keys.iter().map(|key| format!("unconfirmed key \"{}\"", key.escape_ascii()));
        let leases = self.recreated_leases.iter().map(|LeaseId(id)| format!("recreated lease {id:016x}"));
        let requests = self.unchecked_requests.iter().map(|request| format!("unchecked request {request}"));
        let missing = self.missing_requests.iter().map(|request| format!("missing request {request}"));
        lost.chain(revisions).chain(requests).chain(missing).chain(unconfirmed).chain(leases)
    }
}
