//! Undoes the cut of a damaged WAL if the missing files come back.
//!
//! A member that finds acknowledged blocks missing starts a new incarnation at the gap, and waits for a
//! leader to send the entries again. If the same segment was moved aside on a majority, there will never be a
//! leader, and the cut would hide the only copies even after the files have been put back. Three things
//! prevent that:
//!
//! 1. Before the cut, [`save_manifest`] copies the manifest, which says how far the WAL extended.
//! 2. Until the member has seen a leader, it recycles no segment; see
//!    [`super::Writer::release_cut_segments`].
//! 3. At each start, [`undo_cut`] checks whether the old segments are complete again. If they are, it deletes
//!    the new ones, in which a recovering member has promised nothing.
//!
//! The cut stays if the member has fetched newer entries than the old segments have, because it may hold their last
//! copy. The member then stays recovering, even if its cluster needs it for a quorum. The offline tools follow the same
//! rules, except for [`undo_cut_for_export`].

use std::cmp;

use super::frame::{self, Frame};
use super::layout::flags;
use super::manifest::Manifest;
use super::recover::{LossPolicy, RecoverError, Recovered, recover_with_policy};
use super::scan::full_scan;
use super::{EntryId, Identity, oldest_boundary};
use crate::deletion::{self, Evidence};
use crate::disk::lenient::LenientDisk;
use crate::disk::overlay::OverlayDisk;
use crate::disk::{BLOCK_SIZE, Disk, DiskError, FileName, Op};
use crate::seeded;

/// Copies the manifest if `recovered` has found a loss. The copy of an earlier loss from which the member has
/// not recovered is kept instead. Call this before [`super::open()`].
///
/// # Errors
///
/// Returns an error if a disk operation fails.
pub fn save_manifest(disk: &mut dyn Disk, recovered: &Recovered) -> Result<(), DiskError> {
    let Some(manifest) = recovered.manifest.as_ref().filter(|_| recovered.loss.is_new()) else {
        return Ok(());
    };
    if !disk.list()?.iter().any(|(file, _)| matches!(file, FileName::WalManifestCopy(_))) {
        let file = FileName::WalManifestCopy(recovered.next_segment());
        disk.run(Op::Create { file, len: BLOCK_SIZE as u64 })?;
        disk.run(manifest.write_to(file))?;
    }
    Ok(())
}

/// Returns the WAL to its state before it was cut, if nothing is missing from that state any more, and the member has
/// not fetched newer entries. `applied` is the last entry of the checkpoint. Returns whether the cut was undone.
///
/// If the call is interrupted, calling it again completes it.
///
/// # Errors
///
/// Returns an error if a disk operation fails, or if the copy has an unsupported format.
pub fn undo_cut(disk: &mut dyn Disk, identity: Identity, applied: EntryId) -> Result<bool, RecoverError> {
    seeded!(KeepWalCut, return Ok(false));
    let Some((first_new, manifest)) = find_copy(disk)? else { return Ok(false) };
    let remove_copy = deletion::remove(FileName::WalManifestCopy(first_new), Evidence::NoUserData);
    let Some(manifest) = manifest else {
        // The process stopped before it had written the copy, and so before the cut.
        disk.run(remove_copy)?;
        return Ok(false);
    };
    let trial = &mut OverlayDisk::new(disk)?;
    restore(trial, first_new, &manifest)?;
    let Some(old) = read_log(trial, identity, applied).ok().filter(|old| !old.loss.is_new()) else {
        return Ok(false);
    };
    let new = NewBlocks::read(disk, identity, first_new, &manifest)?;
    if !new.has_promised {
        if recency(&new.newest) > recency(&old.last()) {
            return Ok(false);
        }
        restore(disk, first_new, &manifest)?;
    }
    disk.run(remove_copy)?;
    Ok(!new.has_promised)
}

/// Undoes a cut in the overlay if that yields a more up-to-date log, or an equal one without damage. Unlike
/// [`undo_cut`], it needs neither a checkpoint nor an intact WAL, because it deletes nothing.
///
/// # Errors
///
/// Returns an error, and leaves the cut in place, if either state of the WAL cannot be read.
pub fn undo_cut_for_export(disk: &mut OverlayDisk<'_>, identity: Identity) -> Result<(), RecoverError> {
    let Some((first_new, Some(manifest))) = find_copy(disk)? else { return Ok(()) };
    let boundary = oldest_boundary(disk, identity)?;
    let new = read_log(disk, identity, boundary)?.last();
    let trial = &mut OverlayDisk::new(disk)?;
    restore(trial, first_new, &manifest)?;
    // The old log must reach back as far as the new one, so that its part after a gap does not pass for all of it.
    let boundary = boundary.min(oldest_boundary(trial, identity)?);
    let old = read_log(trial, identity, boundary)?;
    let is_better = recency(&old.last()) > recency(&new) || (old.last() == new && !old.loss.is_new());
    if is_better && !NewBlocks::read(disk, identity, first_new, &manifest)?.has_promised {
        restore(disk, first_new, &manifest)?;
        disk.run(deletion::remove(FileName::WalManifestCopy(first_new), Evidence::NoUserData))?;
    }
    Ok(())
}

/// Reads the entries from after `boundary` up to any damage.
fn read_log(disk: &mut dyn Disk, identity: Identity, boundary: EntryId) -> Result<Recovered, RecoverError> {
    recover_with_policy(&mut OverlayDisk::new(disk)?, identity, boundary, LossPolicy::Recover, &|| ())
}

/// Orders logs by their last entries, as an election does (Raft thesis, section 3.6.1). The more up-to-date of two logs
/// has every committed entry of the other.
fn recency(last: &EntryId) -> (u64, u64) {
    (last.term, last.index)
}

/// A summary of the blocks that a member has written since a cut.
#[derive(Default)]
struct NewBlocks {
    /// Whether the member had recovered when it wrote one of them.
    has_promised: bool,
    /// The most up-to-date entry that they name.
    newest: EntryId,
}

impl NewBlocks {
    /// Reads the segments from `first_new` on. `manifest` is that from before the cut.
    fn read(
        disk: &mut dyn Disk,
        identity: Identity,
        first_new: u64,
        manifest: &Manifest,
    ) -> Result<NewBlocks, RecoverError> {
        let disk = &mut LenientDisk::new(disk);
        let scan = full_scan(disk, Some(identity))?;
        let blocks = (scan.live.iter().chain(&scan.superseded))
            .filter(|block| block.segment >= first_new && block.header.incarnation > manifest.incarnation);
        let mut new = NewBlocks::default();
        for block in blocks {
            new.has_promised |= block.header.flags & flags::RECOVERING == 0;
            let frames = frame::decode(&block.read_body(disk)?.unwrap_or_default()).unwrap_or_default();
            for last in frames.iter().filter_map(Frame::last_entry) {
                new.newest = cmp::max_by_key(new.newest, last, recency);
            }
        }
        Ok(new)
    }
}

/// Returns the number of the first segment after the cut, and the copy of the manifest if it is valid.
fn find_copy(disk: &mut dyn Disk) -> Result<Option<(u64, Option<Manifest>)>, RecoverError> {
    let files = disk.list()?;
    for &(file, _) in &files {
        if let FileName::WalManifestCopy(first_new) = file {
            return Ok(Some((first_new, Manifest::read(&mut LenientDisk::new(disk), &files, file)?)));
        }
    }
    Ok(None)
}

/// Deletes the segments from `first_new` on, newest first, and writes `manifest`.
fn restore(disk: &mut dyn Disk, first_new: u64, manifest: &Manifest) -> Result<(), DiskError> {
    let files = disk.list()?;
    for &(file, _) in files.iter().rev() {
        if matches!(file, FileName::Wal(number) if number >= first_new) {
            disk.run(deletion::remove(file, Evidence::RaftLog))?;
        }
    }
    if !files.iter().any(|&(file, _)| file == FileName::WalManifest) {
        disk.run(Op::Create { file: FileName::WalManifest, len: BLOCK_SIZE as u64 })?;
    }
    disk.run(manifest.write()).map(drop)
}
