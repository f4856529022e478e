//! Lets an export use WAL segments that were put back after the server had missed them.
//!
//! A member that finds acknowledged blocks missing starts a new incarnation at the gap, and waits for a
//! leader to send the entries again. If the same segment was moved aside on a majority, there will never be a
//! leader, and the cut would hide the only copies even after the files have been put back. Three things
//! prevent that:
//!
//! 1. Before the cut, [`save_manifest`] copies the manifest, which says how far the WAL extended.
//! 2. Until the member has seen a leader, it recycles no segment; see
//!    [`super::Writer::release_cut_segments`].
//! 3. [`undo_cut_for_export`] hides the segments that were written since, if the old ones reach further.
//!
//! The server never undoes a cut, because it would have to delete segments for that.

use super::layout::flags;
use super::manifest::Manifest;
use super::recover::{LossPolicy, RecoverError, Recovered, recover_with_policy};
use super::scan::full_scan;
use super::{EntryId, Identity, oldest_boundary};
use crate::deletion::{self, Evidence};
use crate::disk::lenient::LenientDisk;
use crate::disk::overlay::OverlayDisk;
use crate::disk::{BLOCK_SIZE, Disk, DiskError, FileName, Op};

/// Copies the manifest if `recovered` has found a loss. The copy of an earlier loss from which the member has
/// not recovered is kept instead. Call this before [`super::open()`].
///
/// # Errors
///
/// Returns an error if a disk operation fails, or if an earlier copy has an unsupported format.
pub fn save_manifest(disk: &mut dyn Disk, recovered: &Recovered) -> Result<(), RecoverError> {
    let Some(manifest) = recovered.manifest.as_ref().filter(|_| recovered.loss.is_new()) else {
        return Ok(());
    };
    match find_copy(disk)? {
        Some((_, Some(_))) => return Ok(()),
        // An earlier process stopped before it had written its copy, and so before the cut.
        Some((torn, None)) => {
            _ = disk.run(deletion::remove(FileName::WalManifestCopy(torn), Evidence::NoUserData))?
        }
        None => {}
    }
    let file = FileName::WalManifestCopy(recovered.next_segment());
    disk.run(Op::Create { file, len: BLOCK_SIZE as u64 })?;
    disk.run(manifest.write_to(file))?;
    Ok(())
}

/// Undoes a cut in the overlay if that yields a more up-to-date log, or an equal one without damage. It needs neither a
/// checkpoint nor an intact WAL.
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
    if is_better && !has_recovered_since(disk, identity, first_new, &manifest)? {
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

/// Returns whether the member had recovered when it wrote a block in the segments from `first_new` on. `manifest` is
/// that from before the cut.
fn has_recovered_since(
    disk: &mut dyn Disk,
    identity: Identity,
    first_new: u64,
    manifest: &Manifest,
) -> Result<bool, RecoverError> {
    let scan = full_scan(&mut LenientDisk::new(disk), Some(identity))?;
    Ok((scan.live.iter().chain(&scan.superseded))
        .filter(|block| block.segment >= first_new && block.header.incarnation > manifest.incarnation)
        .any(|block| block.header.flags & flags::RECOVERING == 0))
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

/// Hides the segments from `first_new` on, and writes `manifest`.
fn restore(disk: &mut OverlayDisk<'_>, first_new: u64, manifest: &Manifest) -> Result<(), DiskError> {
    let files = disk.list()?;
    for &(file, _) in &files {
        if matches!(file, FileName::Wal(number) if number >= first_new) {
            disk.run(deletion::remove(file, Evidence::RaftLog))?;
        }
    }
    if !files.iter().any(|&(file, _)| file == FileName::WalManifest) {
        disk.run(Op::Create { file: FileName::WalManifest, len: BLOCK_SIZE as u64 })?;
    }
    disk.run(manifest.write()).map(drop)
}
