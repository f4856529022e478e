//! Builds a new store from the readable parts of a damaged one.
//!
//! The index knows the newest version of every key but has no values. The history has the values, but does
//! not know whether it is complete. Salvage reads what is left of both, lets each fill the gaps of the other,
//! and rebuilds lost records from the WAL. It describes the rest in a [`LossReport`], and never modifies the
//! damaged files.
//!
//! An export, which is in the `recovery` crate, salvages whatever it can. The only voter of a cluster
//! [repairs](crate::replica::open::open_or_repair) itself in this way only if nothing is lost.
//! `docs/internals/recovery.md#salvage` describes the design.

mod describe;
mod history;
mod index;
mod later;
mod log;
mod permissions;
mod rebuild;
mod report;
mod select;
mod write;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use raft::ConfState;
use storage::disk::overlay::OverlayDisk;
use storage::disk::{Disk, DiskError};
use storage::wal::{Entry, EntryId, Identity};

use crate::auth::{self, Auth};
use crate::checkpoint_meta::{CheckpointMeta, IndexedConfState};
use crate::lease::record::{self as lease, Lease};
use crate::mvcc::index::entry::KeyEntry;
use crate::mvcc::index::table::Table;
use crate::mvcc::store::{self, StoreState};
use crate::progress::OnProgress;
use crate::request::{CompareTarget, KeyRange};
use crate::types::{LeaseId, Revision};
pub use describe::describe_request;
use history::HistoryRemains;
pub use history::Version;
use index::IndexRemains;
pub use index::{hide_newest_checkpoint, newest_checkpoint};
pub use later::LaterWrites;
use log::keys_in;
pub use log::{Effects, LogRemains, command_of};
pub use permissions::AuthRemains;
pub use report::LossReport;
use select::CurrentKeys;

/// The tables that only the index holds. All others can be derived from the history.
const METADATA_TABLES: [Table; 6] =
    [Table::Auth, Table::Alarm, Table::Bump, Table::Lease, Table::Member, Table::Misc];

/// The row of a lease whose own row is lost. Its TTL gives the owner time to notice the restore.
pub const RECREATED_LEASE: Lease = Lease { ttl: 3600, remaining: 0 };

/// The value that stands in for a lost one while the WAL is applied. It never reaches a snapshot.
pub const PLACEHOLDER: &[u8] = b"\0the value of this key was lost before a salvage\0";

/// The contents of a store that can be built from a damaged data directory. The values are not in memory.
pub struct Salvage {
    /// The records of the new store.
    versions: Vec<Version>,
    /// The bytes of those records that were rebuilt from the WAL.
    rebuilt: Bytes,
    /// The lost keys that WAL entries depend on. They exist in the new store, with the value [`PLACEHOLDER`],
    /// so that these entries have the same results and revisions as they first had.
    pub placeholders: BTreeMap<Vec<u8>, KeyEntry>,
    /// The keys whose newest record is lost.
    lost: BTreeMap<Vec<u8>, KeyEntry>,
    /// The checkpoint up to which the history was read, if the WAL continues from one.
    checkpoint: Option<CheckpointMeta>,
    /// The rows of the metadata tables.
    rows: Vec<(Table, Vec<u8>, Vec<u8>)>,
    state: StoreState,
    /// The compaction revision that hides all damage. It may be above the revision of the new store.
    pub required_compaction: Revision,
    /// The Raft configuration.
    pub members: IndexedConfState,
    /// The WAL entries that follow the new store.
    pub log: LogRemains,
    /// The remains of the users and roles, if they are damaged. The new store then has authentication
    /// disabled, which must be decided again once the entries have been applied.
    pub auth: Option<AuthRemains>,
    /// The data that the new store lacks, before the entries are applied.
    pub loss: LossReport,
}

impl Salvage {
    /// Reads the data directory on `disk`. Damage is not an error, but any other failure of the disk is.
    pub fn read(
        disk: &mut dyn Disk,
        identity: Identity,
        on_progress: OnProgress<'_>,
    ) -> Result<Salvage, DiskError> {
        let index = IndexRemains::read(disk)?;
        let following =
            index.checkpoint.map(|checkpoint| LogRemains::read(disk, identity, Some(checkpoint.applied)));
        let following = following.transpose()?.flatten();
        // A checkpoint from which the WAL does not continue is an old copy, and the history knows more.
        let checkpoint = index.checkpoint.filter(|_| following.is_some());
        let mut log = match following {
            Some(log) => log,
            None => LogRemains::read(disk, identity, None)?.unwrap_or_default(),
        };
        let mut history = HistoryRemains::read(disk, &index, checkpoint, on_progress)?;
        rebuild::rebuild_records(disk, identity, &index, checkpoint, &mut history)?;
        let mut before = index.checkpoint.map_or(StoreState::INITIAL, |checkpoint| checkpoint.state);
        before.revision =
            before.revision.max(history.versions.last().map_or(Revision::INITIAL, |last| last.main));
        let keys = CurrentKeys::find(&index, &history, checkpoint.is_some());
        let required_compaction = select::required_compaction(&history, &keys, before);
        let state = StoreState { compacted: required_compaction.min(before.revision), ..before };
        let lost_revisions = select::lost_revisions(&history, before);
        let complete_after = lost_revisions.last().map_or(before.compacted, |range| *range.end());
        let complete = history.versions.partition_point(|version| version.main <= complete_after);
        let is_aligned = checkpoint.is_some() || log.align(&history.versions[complete..]);
        let is_damaged = |table: &Table| checkpoint.is_none() || !index.is_complete(*table);
        let members = index.row(Table::Misc, store::MEMBERS_ROW).and_then(IndexedConfState::decode);
        let mut salvage = Salvage {
            rebuilt: std::mem::take(&mut history.rebuilt).into(),
            versions: select::needed_versions(history, &keys, state.compacted),
            placeholders: BTreeMap::new(),
            lost: BTreeMap::new(),
            checkpoint,
            rows: Vec::new(),
            state,
            required_compaction,
            members: members.unwrap_or_else(|| only_member(identity)),
            log,
            auth: None,
            loss: LossReport {
                lost_keys: keys.lost.iter().map(|(key, entry)| (key.clone(), entry.modified)).collect(),
                unconfirmed_keys: keys.unconfirmed,
                unnamed_keys: keys.unnamed,
                lost_revisions,
                compacted: (required_compaction > before.compacted).then_some(state.compacted),
                damaged_tables: METADATA_TABLES.into_iter().filter(is_damaged).collect(),
                is_checkpoint_lost: checkpoint.is_none(),
                is_replay_uncertain: !is_aligned,
                ..LossReport::default()
            },
        };
        salvage.copy_metadata(&index);
        if salvage.loss.damaged_tables.contains(&Table::Auth) {
            salvage.replace_auth(disk, identity, &index, is_aligned)?;
        }
        salvage.recreate_leases(&index, keys.leases);
        salvage.lost = keys.lost;
        salvage.prepare_replay(&[]);
        Ok(salvage)
    }

    /// Returns a store that has everything that a client can still read once the WAL has been applied, if there is
    /// one. It tries the newest checkpoint, the previous one, and the empty store.
    pub(crate) fn without_loss(
        disk: &mut dyn Disk,
        identity: Identity,
    ) -> Result<Option<Salvage>, DiskError> {
        let Some((_, newest)) = newest_checkpoint(disk)? else { return Ok(None) };
        let disk = &mut OverlayDisk::new(disk)?;
        let is_usable = |salvage: &Salvage| {
            salvage.is_lossless() && salvage.log.entries_through(newest.applied).is_some()
        };
        while newest_checkpoint(disk)?.is_some() {
            let salvage = Salvage::read(disk, identity, &mut |_| {})?;
            if is_usable(&salvage) {
                return Ok(Some(salvage));
            }
            hide_newest_checkpoint(disk)?;
        }
        let log = LogRemains::read(disk, identity, Some(EntryId::default()))?;
        Ok(log.map(|log| Salvage::empty_store(identity, log)).filter(is_usable))
    }

    /// Returns the store of a new cluster, which `log` must continue.
    fn empty_store(identity: Identity, log: LogRemains) -> Salvage {
        Salvage {
            versions: Vec::new(),
            rebuilt: Bytes::new(),
            placeholders: BTreeMap::new(),
            lost: BTreeMap::new(),
            checkpoint: None,
            rows: Vec::new(),
            state: StoreState::INITIAL,
            required_compaction: StoreState::INITIAL.compacted,
            members: only_member(identity),
            log,
            auth: None,
            loss: LossReport::default(),
        }
    }

    fn is_lossless(&self) -> bool {
        let Salvage { log, loss, state, required_compaction, .. } = self;
        let auth_rows = self.rows.iter().filter(|(table, ..)| *table == Table::Auth);
        let auth = Auth::from_rows(
            auth_rows.filter_map(|(_, key, value)| auth::record::parse_row(key, value)).collect(),
        );
        let alarm_rows = self.rows.iter().filter(|(table, ..)| *table == Table::Alarm);
        let alarms: Vec<_> =
            alarm_rows.filter_map(|(_, key, _)| store::parse_alarm_row(key)).map(|(_, kind)| kind).collect();
        let compaction = log.compaction(state.revision, &auth, &alarms);
        let is_history_needed = loss.compacted.is_some() && compaction < Some(*required_compaction);
        let other_loss = LossReport { lost_revisions: Vec::new(), compacted: None, ..loss.clone() };
        log.is_complete && !is_history_needed && other_loss == LossReport::default()
    }

    /// Returns whether nothing at all could be read.
    pub fn is_empty(&self) -> bool {
        self.loss.is_checkpoint_lost
            && self.state.revision == Revision::INITIAL
            && self.log.entries.is_empty()
    }

    fn copy_metadata(&mut self, index: &IndexRemains) {
        let is_auth_damaged = self.loss.damaged_tables.contains(&Table::Auth);
        for table in METADATA_TABLES {
            // The builder of the new index writes the rows of `Misc`.
            let is_replaced = table == Table::Misc
                || (table == Table::Auth && is_auth_damaged)
                || (table == Table::Bump && self.loss.is_checkpoint_lost);
            let rows = index.rows(table).filter(|_| !is_replaced);
            self.rows.extend(rows.map(|(key, value)| (table, key.to_vec(), value.to_vec())));
        }
    }

    /// Adds the rows that stand in for a damaged auth table. `is_aligned` says that the entry at which the new store
    /// ends is known.
    fn replace_auth(
        &mut self,
        disk: &mut dyn Disk,
        identity: Identity,
        index: &IndexRemains,
        is_aligned: bool,
    ) -> Result<(), DiskError> {
        let auth = match permissions::recover_auth(disk, identity, self.log.boundary)?.filter(|_| is_aligned)
        {
            Some(auth) => {
                self.loss.damaged_tables.retain(|table| *table != Table::Auth);
                auth
            }
            None => {
                let retained = LogRemains::read(disk, identity, None)?.unwrap_or_default();
                let before = retained.entries_through(self.log.boundary).unwrap_or_default();
                let may_be_outdated = self.loss.is_checkpoint_lost;
                self.auth =
                    Some(AuthRemains::new(index.auth_rows(), may_be_outdated, before, &self.log.entries));
                Auth { enabled: false, ..Auth::from_rows(index.auth_rows()) }
            }
        };
        self.rows.extend(auth.rows().into_iter().map(|(key, value)| (Table::Auth, key, value)));
        Ok(())
    }

    /// Reads what else shows the writes after the new store, and adds the placeholders that these need. Call this
    /// before the store is written.
    pub fn read_later_writes(
        &mut self,
        disk: &mut dyn Disk,
        identity: Identity,
    ) -> Result<LaterWrites, DiskError> {
        let mut later = LaterWrites::default();
        // Without a checkpoint, the new store has the whole history. With unknown keys, an entry can differ from its
        // transaction although it has written it.
        if self.checkpoint.is_some() && !self.loss.is_replay_uncertain && self.loss.unnamed_keys == 0 {
            later.read_history(disk, self.checkpoint)?;
        }
        if !self.log.is_complete {
            later.read_entries(disk, identity, self.log.last().index)?;
            self.prepare_replay(&later.entries);
            let changed = later.transactions.values().flatten();
            let lost = changed.filter_map(|(change, _)| self.lost.get_key_value(&*change.key));
            self.placeholders.extend(lost.map(|(key, entry)| (key.clone(), *entry)));
        }
        Ok(later)
    }

    /// Adds the leases that keys or WAL entries use, but whose rows are lost.
    fn recreate_leases(&mut self, index: &IndexRemains, mut used: BTreeSet<LeaseId>) {
        let mut granted = BTreeSet::from([LeaseId::NONE]);
        for entry in self.log.effects() {
            granted.extend(entry.granted);
            let may_have_existed = |id: &LeaseId| {
                self.loss.is_checkpoint_lost || index.may_have_lost(Table::Lease, &lease::row(*id))
            };
            let named = entry.puts.iter().map(|(put, _)| put.lease);
            used.extend(named.filter(|id| !granted.contains(id)).filter(may_have_existed));
        }
        used.retain(|id| index.row(Table::Lease, &lease::row(*id)).is_none());
        let row = RECREATED_LEASE.encode();
        self.rows.extend(used.iter().map(|id| (Table::Lease, lease::row(*id).to_vec(), row.to_vec())));
        self.loss.recreated_leases = used;
    }

    /// Chooses the placeholders, and finds out whether an entry of the log or of `more` depends on something that
    /// is not known.
    fn prepare_replay(&mut self, more: &[Entry]) {
        let (loss, lost) = (&mut self.loss, &self.lost);
        let names = lost.keys().cloned().collect();
        let mut revoked = BTreeSet::new();
        for entry in self.log.effects().chain(more.iter().map(Effects::of)) {
            revoked.extend(entry.revoked);
            let written = entry.puts.iter().map(|(put, _)| KeyRange::new(put.key, b""));
            for key in entry.conditions().chain(written).flat_map(|range| keys_in(&names, range)) {
                self.placeholders.insert(key.clone(), lost[key]);
            }
            let compares_lost_value = entry.compares.iter().any(|compare| {
                matches!(compare.target, CompareTarget::Value(_))
                    && keys_in(&names, compare.keys).next().is_some()
            });
            let is_unknown =
                |range| loss.unnamed_keys > 0 || keys_in(&loss.unconfirmed_keys, range).next().is_some();
            let depends_on_unknown = entry.conditions().any(is_unknown);
            loss.is_replay_uncertain |= compares_lost_value || depends_on_unknown;
        }
        let attached = lost.iter().filter(|(_, entry)| revoked.contains(&entry.lease));
        self.placeholders.extend(attached.map(|(key, entry)| (key.clone(), *entry)));
    }

    /// Returns the revision of the new store.
    pub fn revision(&self) -> Revision {
        self.state.revision
    }

    /// Returns the keys to which a WAL entry may give their previous value again.
    pub fn keys_with_reused_values(&self) -> BTreeSet<Vec<u8>> {
        let puts = self.log.effects().flat_map(|entry| entry.puts);
        puts.filter(|(put, _)| put.ignore_value).map(|(put, _)| put.key.to_vec()).collect()
    }
}

/// Returns the configuration for a store that has none. Any configuration in the WAL takes precedence.
fn only_member(identity: Identity) -> IndexedConfState {
    IndexedConfState { conf_state: ConfState::new([identity.member], []), index: 0 }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::snapshot::transfer::chunk;

    #[test]
    fn every_table_is_either_copied_or_rebuilt_by_a_salvage_and_by_a_raft_snapshot() {
        for table in Table::ALL {
            let (is_salvaged, is_sent) = match table {
                Table::Auth | Table::Alarm | Table::Bump | Table::Lease | Table::Member => (true, true),
                // A Raft snapshot has the configuration in its header, and the other rows belong to one member.
                Table::Misc => (true, false),
                Table::HashPart | Table::HistoryChunk | Table::Keys | Table::LeaseKeys => (false, false),
            };
            assert_eq!(METADATA_TABLES.contains(&table), is_salvaged, "{table:?}");
            assert_eq!(chunk::METADATA_TABLES.contains(&table), is_sent, "{table:?}");
        }
    }
}
