//! Opens a member whose index or history is damaged, so that it can be repaired.
//!
//! The damaged files are [quarantined](crate::quarantine). If there are other voters, the replica is built
//! from the WAL alone, with an empty store that is never written to the disk. The only voter
//! [salvages](crate::salvage) its own files, and does so only if that loses nothing. Otherwise it turns to its
//! learners, if it has any. Each start tries these again, so the member serves as soon as its files are whole.

use std::fs::File;
use std::time::Instant;

use raft::LogIndex;
use storage::disk::mem::MemDisk;
use storage::disk::overlay::OverlayDisk;
use storage::disk::{Disk, DiskError, FileName};
use storage::pager;
use storage::wal::recover::{RecoveryStatus, Voters};
use storage::wal::{self, Recovered};

use super::{Error, OpenedReplica, RestoredState, newest_conf, open, open_raft, start};
use crate::checkpoint_meta::{CheckpointMeta, MetaError};
use crate::membership::ClusterMembers;
use crate::membership::record::MemberRow;
use crate::mvcc::history;
use crate::mvcc::index::table::Table;
use crate::mvcc::index::{self, Index};
use crate::quarantine::{self, Marker, StagedIndex};
use crate::replica::{Config, markers};
use crate::salvage::{self, Salvage};
use crate::snapshot::builder::BuildError;
use crate::snapshot::transfer::install;

/// Works like [`open`], but repairs a damaged index or history.
///
/// If there are other voters, both are quarantined, and the replica fetches a snapshot; see
/// [`OpenedReplica::damage`]. The only voter rebuilds its store if the damage affects nothing that it still
/// needs.
///
/// # Errors
///
/// Returns the errors of [`open`]. One for which [`Error::is_damage`] is true means that nothing can repair
/// the damage. Returns [`Error::TooManyRepairs`] if the damage keeps recurring, and [`Error::Refounded`] if
/// the member must stay stopped.
pub fn open_or_repair(
    config: Config,
    disk: &mut dyn Disk,
    mapping: Option<&dyn Fn() -> std::io::Result<File>>,
    nonce: u64,
    now: Instant,
) -> Result<OpenedReplica, Error> {
    if markers::exists(disk, FileName::Refounded).map_err(Error::Marker)? {
        return Err(Error::Refounded);
    }
    if markers::exists(disk, FileName::Diverged).map_err(Error::Marker)? {
        return Err(Error::Diverged);
    }
    // The error with which this call has found damage.
    let mut found: Option<Error> = None;
    loop {
        let mut warning = None;
        let mut was_repaired = false;
        if quarantine::is_active(disk).map_err(Error::Quarantine)? {
            if let Some(Err(error)) = found.is_none().then(|| check_formats(disk)) {
                if matches!(error, Error::History(history::HistoryError::Format(_))) {
                    quarantine::cancel_after_history_read(disk).map_err(Error::Quarantine)?;
                }
                return Err(error);
            }
            quarantine::keep_only_index(disk).map_err(Error::Quarantine)?;
            let had_replacement = quarantine::has_replacement(disk).map_err(Error::Quarantine)?;
            let discarded;
            (was_repaired, discarded) = install_replacement(&config, disk)?;
            if !was_repaired {
                let marker = resume_quarantine(disk, had_replacement).map_err(Error::Quarantine)?;
                let is_gone =
                    found.is_none() && marker.was_found_at_startup && can_open(&config, disk, nonce, now);
                if !is_gone {
                    quarantine::discard_unfinished(disk, &marker).map_err(Error::Quarantine)?;
                }
                if is_gone {
                    quarantine::cancel(disk).map_err(Error::Quarantine)?;
                    warning =
                        Some(format!("ended the quarantine, because this error is gone: {}", marker.reason));
                } else if let Some(recovered) = recover_for_repair(&config, disk)? {
                    check_repair_count(&config, disk, &marker)?;
                    return open_quarantined(config, disk, marker, recovered, discarded, nonce, now);
                } else if rebuild(&config, disk, &marker)? {
                    was_repaired = true;
                    warning = Some(format!("rebuilt the store without losing any data: {}", marker.reason));
                } else if let Some(recovered) = recover_for_learners(&config, disk) {
                    check_repair_count(&config, disk, &marker)?;
                    return open_quarantined(config, disk, marker, recovered, discarded, nonce, now);
                } else {
                    // The next start would not notice damage that only a read or the scrub has found.
                    if found.is_some() || marker.was_found_at_startup {
                        quarantine::cancel(disk).map_err(Error::Quarantine)?;
                    }
                    return Err(found.unwrap_or(Error::Corrupt(marker.reason)));
                }
            }
        }
        match open(config.clone(), disk, mapping, nonce, now) {
            // The damage may have prevented the installation of a snapshot, which can then serve as the
            // replacement. Each repair leaves a record, and their number is limited, so this loop ends.
            Err(damage) if damage.is_damage() => {
                check_formats(disk)?;
                quarantine::begin_at_startup(disk, &damage.to_string()).map_err(Error::Quarantine)?;
                found = Some(damage);
            }
            opened => {
                let mut opened = opened?;
                opened.warnings.extend(warning);
                return Ok(OpenedReplica { was_repaired, ..opened });
            }
        }
    }
}

/// Checks that no file has a format that this version cannot read, and ignores all damage.
///
/// This must precede a repair or a salvage. They would take such a file for a corrupt one, even if it is
/// another file that has shown the damage.
pub fn check_formats(disk: &mut dyn Disk) -> Result<(), Error> {
    match check_index_format(disk) {
        Err(error) if !error.is_damage() => return Err(error),
        _ => {}
    }
    history::check_format(disk).map_err(Error::History)?;
    wal::recover::check_format(disk).map_err(Error::Wal)
}

fn check_index_format(disk: &mut dyn Disk) -> Result<(), Error> {
    let Some(payload) = pager::read_checkpoint_payload(disk).map_err(Error::Index)? else { return Ok(()) };
    let root = match CheckpointMeta::decode(&payload) {
        Ok(checkpoint) => checkpoint.root,
        Err(error @ MetaError::Format(_)) => return Err(Error::Mismatch(error.to_string())),
        Err(_) => return Ok(()),
    };
    // Every change of the tree rewrites its root, so that page has the format of the last writer.
    let page = pager::read_verified_page(disk, root.page).map_err(Error::Index)?;
    match index::layout::unsupported_format(&page) {
        None => Ok(()),
        Some(format) => Err(Error::Mismatch(format!(
            "the tree in index.db has format {format}, which this version of Kontiki does not support; use \
             the version that wrote it"
        ))),
    }
}

fn resume_quarantine(disk: &mut dyn Disk, had_replacement: bool) -> Result<Marker, DiskError> {
    let checkpoint = salvage::newest_checkpoint(disk)?;
    quarantine::resume(disk, had_replacement, checkpoint.map_or(0, |(_, checkpoint)| checkpoint.mark.segment))
}

/// Returns whether the member could be opened, without changing a file.
fn can_open(config: &Config, disk: &mut dyn Disk, nonce: u64, now: Instant) -> bool {
    OverlayDisk::new(disk).is_ok_and(|mut trial| open(config.clone(), &mut trial, None, nonce, now).is_ok())
}

fn check_repair_count(config: &Config, disk: &mut dyn Disk, marker: &Marker) -> Result<(), Error> {
    let repairs = quarantine::records(disk).map_err(Error::Quarantine)?.len();
    if repairs >= config.repairs_max {
        Err(Error::TooManyRepairs { reason: marker.reason.clone(), repairs })
    } else {
        Ok(())
    }
}

/// Replaces the quarantined store of the only voter with a copy of its readable parts, provided that these
/// are all that the member needs. Returns whether it did.
fn rebuild(config: &Config, disk: &mut dyn Disk, marker: &Marker) -> Result<bool, Error> {
    let identity = wal::Identity { cluster: config.cluster, member: config.member };
    let Some(salvage) = Salvage::without_loss(disk, identity).map_err(Error::Quarantine)? else {
        return Ok(false);
    };
    check_repair_count(config, disk, marker)?;
    let mut staged = StagedIndex::new(disk).map_err(Error::Quarantine)?;
    let first_segment = marker.last_segment + history::REPLACEMENT_SEGMENT_GAP;
    salvage
        .write(&mut staged, None, config.index_limits, config.history, first_segment, &mut |_| {})
        .map_err(Error::Snapshot)?;
    quarantine::finish(disk).map_err(Error::Quarantine)?;
    Ok(true)
}

/// Installs the received snapshot in place of the quarantined data, if there is one. Returns whether it was
/// installed, and the reason if it had to be discarded.
fn install_replacement(config: &Config, disk: &mut dyn Disk) -> Result<(bool, Option<BuildError>), Error> {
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

/// Recovers the WAL without relying on the index. Returns `None` if there is no other voter to
/// repair the member.
fn recover_for_repair(config: &Config, disk: &mut dyn Disk) -> Result<Option<Recovered>, Error> {
    let recovered = recover_without_index(config, disk)?;
    let has_other_voters = super::newest_voters(config, &recovered, None)? == Voters::Multiple;
    Ok(has_other_voters.then_some(recovered))
}

/// Recovers the WAL of the only voter without relying on the index. Returns `None` unless the WAL is intact and
/// there is a learner, whose state it may continue.
fn recover_for_learners(config: &Config, disk: &mut dyn Disk) -> Option<Recovered> {
    let recovered = recover_without_index(config, disk).ok().filter(is_intact)?;
    let newest = newest_conf(&recovered, None).ok()??;
    (!newest.conf_state.learners.is_empty()).then_some(recovered)
}

fn is_intact(recovered: &Recovered) -> bool {
    recovered.status == RecoveryStatus::Intact && recovered.loss.wal.is_none()
}

/// Extends the log of `recovered` back to the oldest entry that the WAL retains, because the intact members may
/// lack entries that the damaged checkpoint includes. Returns `None` if those blocks add nothing or are damaged.
fn with_older_entries(config: &Config, disk: &mut dyn Disk, recovered: &Recovered) -> Option<Recovered> {
    let identity = wal::Identity { cluster: config.cluster, member: config.member };
    let oldest = wal::oldest_boundary(disk, identity).ok().filter(|oldest| *oldest < recovered.boundary)?;
    let longer = wal::recover(disk, identity, oldest, Voters::Multiple).ok().filter(is_intact)?;
    let is_same_log = longer.last() == recovered.last()
        && longer.entries.iter().any(|entry| entry.id() == recovered.boundary);
    let mut longer = is_same_log.then_some(longer)?;
    longer.hard_state = recovered.hard_state;
    longer.warnings = recovered.warnings.clone();
    Some(longer)
}

/// Recovers the WAL from the checkpoint on if that is readable, and otherwise from its oldest entry.
pub fn recover_without_index(config: &Config, disk: &mut dyn Disk) -> Result<Recovered, Error> {
    let identity = wal::Identity { cluster: config.cluster, member: config.member };
    // If the checkpoint's applied entry is still readable, corruption of the WAL before it does no harm.
    let payload = pager::read_checkpoint_payload(disk).ok().flatten();
    let checkpoint = payload.and_then(|payload| CheckpointMeta::decode(&payload).ok());
    let oldest = wal::oldest_boundary(disk, identity).map_err(Error::Wal)?;
    let boundary = checkpoint.map_or(oldest, |meta| meta.applied.max(oldest));
    let mut recovered = wal::recover(disk, identity, boundary, Voters::Multiple).map_err(Error::Wal)?;
    if config.has_lost_data || recovered.fresh {
        recovered.mark_unknown_loss();
    }
    Ok(recovered)
}

fn open_quarantined(
    mut config: Config,
    disk: &mut dyn Disk,
    marker: Marker,
    recovered: Recovered,
    discarded: Option<BuildError>,
    nonce: u64,
    now: Instant,
) -> Result<OpenedReplica, Error> {
    config.raft.nonce = nonce;
    let applied = recovered.boundary;
    let longer = is_intact(&recovered).then(|| with_older_entries(&config, disk, &recovered)).flatten();
    let recovered = longer.unwrap_or(recovered);
    let newest = newest_conf(&recovered, None)?;
    let (mut raft, conf_index) = open_raft(&config, disk, (&[], &recovered), applied, newest)?;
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
    let state = RestoredState { recovered, applied, raft, conf_index, store, loader, leases };
    let opened = start(config, disk, state, nonce, now)?;
    Ok(OpenedReplica { warnings, discarded, damage: Some(marker.reason), replayed: 0, ..opened })
}

/// Returns the membership as of the checkpoint, if there is one and no damage affects it.
pub fn read_members(config: &Config, disk: &mut dyn Disk) -> Option<ClusterMembers> {
    // Opening the index rewrites its meta pages, and the quarantined file must not change.
    let disk = &mut OverlayDisk::new(disk).ok()?;
    let opened = pager::open(disk, None, config.index_limits).ok()?;
    let root = CheckpointMeta::from_index(&opened).ok()??.root;
    let (mut index, mut loader) = (Index::new(opened.writer, root), pager::Loader::new());
    let rows = super::read_table(&mut index, &mut loader, disk, Table::Member, MemberRow::parse).ok()?;
    Some(ClusterMembers::from_rows(rows))
}
