//! Describes what a salvaged store lacks.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use super::RECREATED_LEASE_TTL;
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
    /// Descriptions of the users' requests that were replayed although the auth table is damaged. The cluster
    /// may have denied any of them.
    pub unchecked_requests: BTreeSet<String>,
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
        add(
            self.is_replay_uncertain,
            "The WAL could not be replayed exactly. Recent writes may be missing or may have other results, \
             so ANY key may be outdated without being listed, and the revision may be too low. \
             Restore with --bump-revision and --mark-compacted."
                .into(),
        );
        add(
            !self.unchecked_requests.is_empty(),
            "Recent requests were applied without a permission check, even if the cluster had DENIED them. \
             The report lists each as an unchecked request. Undo those that their user was not allowed to make."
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
        let leases = self.recreated_leases.len();
        add(
            leases > 0,
            format!("Leases that were created again with a TTL of {RECREATED_LEASE_TTL} seconds: {leases}."),
        );
        lines
    }

    /// Iterates over lines that each name one affected key, range of revisions, lease or request.
    pub fn details(&self) -> impl Iterator<Item = String> {
        let lost = (self.lost_keys.iter()).map(|(key, revision)| {
            format!("lost key \"{}\", written at revision {revision}", key.escape_ascii())
        });
        let revisions = self.lost_revisions.iter().map(|range| match range.start() == range.end() {
            true => format!("lost revision {}", range.start()),
            false => format!("lost revisions {} to {}", range.start(), range.end()),
        });
        let unconfirmed =
            self.unconfirmed_keys.iter().map(|key| format!("unconfirmed key \"{}\"", key.escape_ascii()));
        let leases = self.recreated_leases.iter().map(|LeaseId(id)| format!("recreated lease {id:016x}"));
        let requests = self.unchecked_requests.iter().map(|request| format!("unchecked request {request}"));
        lost.chain(revisions).chain(unconfirmed).chain(leases).chain(requests)
    }
}
