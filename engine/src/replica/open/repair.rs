//! Opens a member whose index or history is damaged, so that it can be repaired from its peers.
//!
//! The damaged files are [quarantined](crate::quarantine). The replica is built from the WAL alone, with an
//! empty store that is never written to the disk.

use std::fs::File;
use std::time::Instant;

use raft::LogIndex;

use super::{Error, OpenedReplica, RestoredState, newest_conf, open, open_raft, start};
use crate::disk::mem::MemDisk;
use crate::disk::{Disk, DiskError, FileName, Op, Outcome, Output};
use crate::membership::ClusterMembers;
use crate::membership::record::Row;
use crate::mvcc::index::Index;
use crate::mvcc::index::table::Table;
use crate::replica::Config;
use crate::replica::maintenance::checkpoint_meta::CheckpointMeta;
use crate::snapshot::transfer::install;
use crate::wal::recover::Voters;
use crate::wal::{self, Recovered};
use crate::{pager, quarantine};

/// Works like [`open`], but if the index or the history is damaged and there are other voters, quarantines
/// both and returns a replica that fetches a snapshot. See [`OpenedReplica::damage`].
///
/// # Errors
///
/// Returns the errors of [`open`]. One for which [`Error::is_damage`] is true means that no other member can
/// repair the damage. Returns [`Error::TooManyRepairs`] if the damage keeps recurring.
pub fn open_or_repair(
    config: Config,
    disk: &mut dyn Disk,
    mapping: Option<&dyn Fn() -> std::io::Result<File>>,
    nonce: u64,
    now: Instant,
) -> Result<OpenedReplica, Error> {
    let mut was_repaired = false;
    if quarantine::is_active(disk).map_err(Error::Quarantine)? {
        let discarded;
        (was_repaired, discarded) = install_replacement(&config, disk)?;
        if !was_repaired {
            if let Some(recovered) = recover_for_repair(&config, disk)? {
                return open_quarantined(config, disk, recovered, discarded, nonce, now);
            }
            // The other voters were removed, as by `--force-new-cluster`. This is now the only copy.
            quarantine::cancel(disk).map_err(Error::Quarantine)?;
        }
    }
    let damage = match open(config.clone(), disk, mapping, nonce, now) {
        Err(error) if error.is_damage() => error,
        opened => return opened.map(|opened| OpenedReplica { was_repaired, ..opened }),
    };
    if recover_for_repair(&config, disk)?.is_none() {
        return Err(damage);
    }
    quarantine::begin(disk, &damage.to_string()).map_err(Error::Quarantine)?;
    // The damage may have prevented the installation of a snapshot, which can now be installed as the
    // replacement. There is at most one snapshot, so this recursion ends.
    open_or_repair(config, disk, mapping, nonce, now)
}

/// Installs the received snapshot in place of the quarantined data, if there is one. Returns whether it was
/// installed, and the reason if it had to be discarded.
fn install_replacement(
    config: &Config,
    disk: &mut dyn Disk,
) -> Result<(bool, Option<install::Error>), Error> {
    match install::install(disk, config.index_limits) {
        Ok(installed) => Ok((installed.is_some(), None)),
        Err(error) if error.is_unusable_snapshot() => {
            quarantine::record_failure(disk).map_err(Error::Quarantine)?;
            install::discard(disk).map_err(Error::Snapshot)?;
            Ok((false, Some(error)))
        }
        Err(error) => Err(Error::Snapshot(error)),
    }
}

/// Recovers the WAL without relying on the index. Returns `None` if the member cannot be repaired, because
/// there is no other voter or no WAL that holds its vote.
fn recover_for_repair(config: &Config, disk: &mut dyn Disk) -> Result<Option<Recovered>, Error> {
    let recovered = recover_without_index(config, disk)?;
    let has_other_voters = super::newest_voters(config, &recovered, None)? == Voters::Multiple;
    Ok((has_other_voters && (!recovered.fresh || config.has_lost_data)).then_some(recovered))
}

/// Returns whether there are other voters, as [`open_or_repair`] decides it when the index is damaged.
/// Returns `None` if the WAL is unreadable or has never been written.
pub(crate) fn find_voters_without_index(config: &Config, disk: &mut dyn Disk) -> Option<Voters> {
    let recovered = recover_without_index(config, disk).ok().filter(|recovered| !recovered.fresh)?;
    super::newest_voters(config, &recovered, None).ok()
}

fn recover_without_index(config: &Config, disk: &mut dyn Disk) -> Result<Recovered, Error> {
    let identity = wal::Identity { cluster: config.cluster, member: config.member };
    // If the checkpoint's applied entry is still readable, corruption of the WAL before it does no harm.
    let payload = pager::read_checkpoint_payload(disk).ok().flatten();
    let checkpoint = payload.and_then(|payload| CheckpointMeta::decode(&payload).ok());
    let oldest = wal::oldest_boundary(disk, identity).map_err(Error::Wal)?;
    let boundary = checkpoint.map_or(oldest, |meta| meta.applied.max(oldest));
    let mut recovered = wal::recover(disk, identity, boundary, Voters::Multiple).map_err(Error::Wal)?;
    if config.has_lost_data {
        recovered.mark_unknown_loss();
    }
    Ok(recovered)
}

fn open_quarantined(
    mut config: Config,
    disk: &mut dyn Disk,
    recovered: Recovered,
    discarded: Option<install::Error>,
    nonce: u64,
    now: Instant,
) -> Result<OpenedReplica, Error> {
    let marker = quarantine::resume(disk).map_err(Error::Quarantine)?;
    let repairs = quarantine::records(disk).map_err(Error::Quarantine)?.len();
    if repairs >= config.repairs_max {
        return Err(Error::TooManyRepairs { reason: marker.reason, repairs });
    }
    config.raft.nonce = nonce;
    let newest = newest_conf(&recovered, None)?;
    let (mut raft, conf_index) = open_raft(&config, &recovered, recovered.boundary, newest)?;
    raft.lose_state(LogIndex(conf_index));
    let mut memory = MemDisk::new();
    let writer = pager::open(&mut memory, None, config.index_limits).map_err(Error::Index)?.writer;
    let mut store = super::create_store(&config, &mut memory, writer)?;
    store.history_mut().reserve_segments(marker.last_segment);
    // With the founding and the members, the handshake can keep refusing the peers of other clusters.
    if let Some(members) = read_members(&config, disk) {
        store.set_members(members);
    }
    let mut warnings = recovered.warnings.clone();
    warnings.extend(discarded.iter().map(|error| format!("{error}; discarded the received snapshot")));
    let (loader, leases) = (pager::Loader::new(), Vec::new());
    let state = RestoredState { recovered, raft, conf_index, store, loader, leases };
    let opened = start(config, disk, state, nonce, now)?;
    Ok(OpenedReplica { warnings, discarded, damage: Some(marker.reason), replayed: 0, ..opened })
}

/// Returns the membership as of the quarantined index's checkpoint, if the damage has spared it.
fn read_members(config: &Config, disk: &mut dyn Disk) -> Option<ClusterMembers> {
    let disk = &mut WithoutWrites(disk);
    let opened = pager::open(disk, None, config.index_limits).ok()?;
    let root = CheckpointMeta::from_index(&opened).ok()??.root;
    let (mut index, mut loader) = (Index::new(opened.writer, root), pager::Loader::new());
    let rows = super::read_table(&mut index, &mut loader, disk, Table::Member, Row::parse).ok()?;
    Some(ClusterMembers::from_rows(rows))
}

/// A disk that skips every operation except reads, because opening the index rewrites its meta pages.
struct WithoutWrites<'a>(&'a mut dyn Disk);

impl Disk for WithoutWrites<'_> {
    fn list(&mut self) -> Result<Vec<(FileName, u64)>, DiskError> {
        self.0.list()
    }

    fn run(&mut self, op: Op) -> Outcome {
        if matches!(op, Op::Read { .. } | Op::Map { .. }) { self.0.run(op) } else { Ok(Output::Done) }
    }
}
