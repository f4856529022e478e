//! Finds the entry from which the WAL can be recovered when no checkpoint says where the Raft log starts.

use super::chain::follow;
use super::fast_scan::fast_scan;
use super::frame::{self, Frame, SegmentStart};
use super::recover::RecoverError;
use super::{EntryId, Identity};
use crate::disk::Disk;
use crate::disk::lenient::LenientDisk;

/// Returns the oldest entry after which the WAL holds an unbroken Raft log. It can be passed to
/// [`super::recover()`] in place of a checkpoint's applied entry.
///
/// Raft treats that entry as committed, so it is returned only if a block header shows that it is. Otherwise
/// the result is entry 0, and recovery reports the start of the log as lost. This function reads the whole
/// WAL and changes nothing.
///
/// # Errors
///
/// Returns an error if a read fails, or if the WAL belongs to another member or has an unsupported format.
pub fn oldest_boundary(disk: &mut dyn Disk, identity: Identity) -> Result<EntryId, RecoverError> {
    let disk = &mut LenientDisk::new(disk);
    // With the highest possible applied index, the chain restarts after every gap.
    let accepted = follow(&fast_scan(disk, identity, 0, &|| ())?, u64::MAX).accepted;
    // The consecutive entries that the frames have named so far, and that are still part of the log.
    let mut log: Vec<EntryId> = Vec::new();
    let (mut commit, mut ignored_incarnation) = (0, None);
    for block in &accepted {
        let body = block.read_body(disk)?.unwrap_or_default();
        for frame in frame::decode(&body).unwrap_or_default() {
            match frame {
                _ if ignored_incarnation == Some(block.header.incarnation) => {}
                // If the snapshot was installed, the head block of the next incarnation starts after it.
                Frame::SnapshotMark(_) => ignored_incarnation = Some(block.header.incarnation),
                Frame::Entry(entry) => log.push(entry.id()),
                Frame::Truncate(last) | Frame::SegmentStart(SegmentStart { last, .. }) => {
                    log.truncate(log.partition_point(|entry| entry.index <= last.index));
                    if log.last() != Some(&last) {
                        log = vec![last];
                    }
                }
                Frame::ConfState(_) | Frame::Seal => {}
            }
        }
        if ignored_incarnation != Some(block.header.incarnation) {
            commit = commit.max(block.header.hard_state.commit);
        }
    }
    let first_index = accepted.first().map_or(0, |block| block.header.first_index);
    let boundary = log.into_iter().find(|entry| entry.index.saturating_add(1) >= first_index);
    Ok(boundary.filter(|entry| entry.index <= commit).unwrap_or_default())
}
