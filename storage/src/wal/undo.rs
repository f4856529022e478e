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
//! The offline tools do the same, except for a salvage, which needs any entries that the new segments hold.

use super::layout::flags;
use super::manifest::Manifest;
use super::recover::{LossPolicy, RecoverError, Recovered, recover_with_policy};
use super::scan::full_scan;
use super::{EntryId, Identity};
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

/// Returns the WAL to its state before it was cut, if nothing is missing from that state any more. `applied`
/// is the last entry of the checkpoint. Returns whether the cut was undone.
///
/// If the call is interrupted, calling it again completes it.
///
/// # Errors
///
/// Returns an error if a disk operation fails, or if the copy has an unsupported format.
pub fn undo_cut(disk: &mut dyn Disk, identity: Identity, applied: EntryId) -> Result<bool, RecoverError> {
    seeded!(KeepWalCut, return Ok(false));
    let Some((first_new, manifest)) = find_copy(disk)? else { return Ok(false) };
    let copy = FileName::WalManifestCopy(first_new);
    let Some(manifest) = manifest else {
        // The process stopped before it had written the copy, and so before the cut.
        disk.run(deletion::remove(copy, Evidence::NoUserData))?;
        return Ok(false);
    };
    let mut trial = OverlayDisk::new(disk)?;
    restore(&mut trial, first_new, &manifest)?;
    let recovered = recover_with_policy(&mut trial, identity, applied, LossPolicy::Recover, &|| ());
    if !recovered.is_ok_and(|recovered| !recovered.loss.is_new()) {
        return Ok(false);
    }
    let scan = full_scan(&mut LenientDisk::new(disk), Some(identity))?;
    let mut new_blocks = (scan.live.iter().chain(&scan.superseded))
        .filter(|block| block.segment >= first_new && block.header.incarnation > manifest.incarnation);
    let has_promised = new_blocks.any(|block| block.header.flags & flags::RECOVERING == 0);
    if !has_promised {
        restore(disk, first_new, &manifest)?;
    }
    disk.run(deletion::remove(copy, Evidence::NoUserData))?;
    Ok(!has_promised)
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
