//! Allocates space for WAL blocks, preallocates segment files, and recycles those that are no longer needed.
//!
//! Files are filled with zeroes before use, because a synced write to allocated but unwritten extents must
//! also commit file system metadata, which halved the write rate in measurements.
//!
//! Creating and deleting files keeps the disk busy and delays clients. A segment that is no longer needed is
//! therefore renamed to a *spare* and reused. Enough spares are kept for the data written between two
//! checkpoints, so under a steady load no files are created or deleted. PostgreSQL recycles its WAL files by
//! a similar estimate (see `max_wal_size`). The caller's *target size* for the WAL limits both the length of a
//! segment and the spares, so that a small store has small files.
//!
//! Only one file operation is in flight at a time, so a power failure never leaves a gap in the sequence of
//! segments. The order of the operations keeps the [manifest](super::manifest) true at all times: a segment
//! is listed after it exists and before it is written, and is recycled only when it is no longer listed.

use std::collections::VecDeque;

use super::config::{self, Config};
use super::layout::HEAD_BLOCK_BYTES;
use super::manifest::{self, Manifest};
use super::recover::{Recovered, RecoveryStatus};
use crate::deletion::{self, Evidence};
use crate::disk::{DiskError, FileName, Op};
use crate::seeded;

/// Each checkpoint lowers the estimate of the space between two checkpoints by at most itself divided by this.
/// Reclaim causes checkpoints in quick succession, and the spares must outlast them.
const CYCLE_DECAY_DIVISOR: u64 = 64;

/// The target size holds at least this many segments, unless they would be shorter than the first one.
const SEGMENTS_PER_TARGET_MIN: u64 = 4;

/// A WAL segment file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Segment {
    /// The number in the file name. Later segments have higher numbers.
    pub number: u64,
    /// The length of the file, in bytes.
    pub len: u64,
    /// The highest entry index in this segment or any earlier one.
    pub max_index: u64,
}

impl Segment {
    /// Returns whether the file is whole and has at least `bytes_min` bytes, so that it can become a spare.
    pub(super) fn is_reusable(&self, bytes_min: u64) -> bool {
        self.len >= bytes_min && self.len.is_multiple_of(HEAD_BLOCK_BYTES as u64)
    }
}

/// A preallocated file that can become a segment. It contains zeroes, or stale blocks if it was recycled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Spare {
    /// The number in the file name, which is unrelated to the order of segments.
    pub number: u64,
    /// The length of the file, in bytes.
    pub len: u64,
}

/// The files found at startup that hold no needed blocks and can be reused.
pub(super) struct ReusableFiles {
    pub spares: Vec<Spare>,
    pub unused: Vec<Segment>,
}

/// Manages the files of an open WAL. It performs no I/O itself, and returns the operations to execute from
/// [`SegmentAllocator::poll`].
pub(super) struct SegmentAllocator {
    segment_bytes_first: u64,
    segment_bytes_max: u64,
    min_segment_bytes: u64,
    /// The size that the needed segments are expected to stay below, in bytes.
    target_bytes: u64,
    preallocated_bytes_min: u64,
    /// The segment that is being written.
    active: Segment,
    /// The offset of the next block in the active segment.
    offset: u64,
    /// The segment that will become active next. It is ready once the manifest on disk lists it.
    next: Option<Segment>,
    /// A spare that has been stamped and is about to be renamed to the next segment.
    stamped: Option<Spare>,
    spares: VecDeque<Spare>,
    /// Segments in which recovery accepted no block. They are recycled before any other, because the oldest
    /// segment of the WAL must be part of the chain.
    unused: VecDeque<Segment>,
    /// Whether no segment may be recycled, because the WAL has lost entries and no leader is known to have
    /// them.
    keeps_all_segments: bool,
    /// The segments before the active one, oldest first.
    retained: VecDeque<Segment>,
    next_segment_number: u64,
    next_spare_number: u64,
    /// The applied index of the newest durable checkpoint.
    checkpoint: u64,
    /// The applied index of the previous checkpoint. Recovery needs no segment without later entries.
    releasable: u64,
    /// The segments with entries after this index are kept for followers, although they may be releasable.
    kept_after: u64,
    /// The limit on the total size of the segments that are kept only for followers, in bytes.
    kept_bytes_max: u64,
    /// Segments with no entries after this index are free. It never decreases or exceeds `releasable`.
    freed: u64,
    /// The largest size of the needed segments at a recent checkpoint, which estimates how much space the WAL
    /// will need before the next one. It is `None` when disk space is low, and then no extra spares are kept.
    cycle_bytes: Option<u64>,
    in_flight: Option<FileOp>,
    /// Whether the last attempt to create a spare failed because the disk was full.
    disk_full: bool,
    /// The contents of the next manifest. Its list of segments is brought up to date when it is written.
    manifest: Manifest,
    /// Whether the manifest must be written again.
    is_manifest_due: bool,
    /// The manifest that is on disk.
    durable_manifest: Manifest,
    /// Whether the last attempt to overwrite or rename a file failed because the disk was full. Both need space on a
    /// copy-on-write file system.
    is_write_blocked: bool,
    /// Whether even the deletion of a file has failed for that reason.
    is_removal_blocked: bool,
    /// Whether a block has found the disk full, and space has been low ever since. Preallocation then secures nothing,
    /// and only takes the space that the blocks need.
    is_preallocation_futile: bool,
}

/// The purpose of the file operation that is in flight.
#[derive(Clone, Debug)]
enum FileOp {
    /// Creates a new spare.
    Create(Spare),
    /// Stamps the spare that will become the next segment.
    Stamp(Spare),
    /// Writes the manifest.
    WriteManifest(Manifest),
    /// Renames a spare to become the next segment.
    Promote(Spare),
    /// Renames a segment that is no longer needed to become a spare.
    Recycle(Spare),
    /// Deletes a segment that is no longer needed.
    Remove,
    /// Deletes a spare that is too small, or that is surplus.
    Discard(Spare),
}

impl SegmentAllocator {
    /// Creates an allocator. The `active` segment must contain only its head block, which must be durable.
    pub(super) fn new(
        config: &Config,
        active: Segment,
        recovered: &Recovered,
        files: ReusableFiles,
    ) -> SegmentAllocator {
        let retained = &recovered.segments;
        let in_order = retained.windows(2).all(|pair| pair[0].number < pair[1].number);
        assert!(in_order, "segments out of order: {retained:?}");
        let released = match &recovered.manifest {
            // No block was kept, so the WAL begins after the checkpoint.
            _ if recovered.cut == 1 => recovered.boundary.index,
            manifest => manifest.as_ref().map_or(0, |manifest| manifest.released),
        };
        let manifest = Manifest {
            identity: recovered.identity,
            incarnation: recovered.incarnation + 1,
            durable_block: recovered.next_block,
            durable_segment: active.number,
            released: released.min(recovered.boundary.index),
            // The evidence against an older copy of the index must outlast the quarantine of that copy.
            checkpoint: recovered
                .manifest
                .as_ref()
                .filter(|_| recovered.loss.is_index_behind)
                .map_or(recovered.boundary.index, |manifest| manifest.checkpoint),
            segments: retained.iter().chain([&active]).map(|segment| (segment.number, segment.len)).collect(),
        };
        SegmentAllocator {
            segment_bytes_first: config.segment_bytes_first,
            segment_bytes_max: config.segment_bytes,
            target_bytes: u64::MAX,
            min_segment_bytes: config.min_segment_bytes(),
            preallocated_bytes_min: config.preallocated_bytes_min,
            active,
            offset: HEAD_BLOCK_BYTES as u64,
            next: None,
            stamped: None,
            next_spare_number: files.spares.iter().map(|spare| spare.number + 1).max().unwrap_or(1),
            spares: files.spares.into(),
            unused: files.unused.into(),
            keeps_all_segments: recovered.status != RecoveryStatus::Intact && !recovered.fresh,
            retained: retained.clone().into(),
            next_segment_number: active.number + 1,
            checkpoint: recovered.boundary.index,
            releasable: 0,
            kept_after: u64::MAX,
            kept_bytes_max: 0,
            freed: 0,
            cycle_bytes: Some(0),
            in_flight: None,
            disk_full: false,
            durable_manifest: Manifest::empty(recovered.identity),
            manifest,
            is_manifest_due: false,
            is_write_blocked: false,
            is_removal_blocked: false,
            is_preallocation_futile: false,
        }
    }

    /// Returns the write of the incarnation's first manifest. It must complete before the allocator is used.
    pub(super) fn first_manifest_write(&mut self) -> Op {
        self.durable_manifest = self.manifest.clone();
        self.manifest.write()
    }

    /// Notes that all blocks up to `block`, which is in `segment`, are durable. The next manifest records
    /// that. Only the first block of a segment causes a write of its own.
    pub(super) fn on_block_durable(&mut self, segment: u64, block: u64) {
        self.is_manifest_due |= segment != self.manifest.durable_segment;
        self.manifest.durable_segment = segment;
        self.manifest.durable_block = block;
    }

    /// Schedules a write of the manifest, unless the one on disk is up to date.
    pub(super) fn refresh_manifest(&mut self) {
        self.is_manifest_due |= self.manifest != self.durable_manifest;
    }

    /// Allows segments to be recycled again after a loss.
    pub(super) fn release_cut_segments(&mut self) {
        self.keeps_all_segments = false;
    }

    /// Returns whether a write of the manifest is waiting to start.
    #[inline]
    pub(super) fn is_manifest_due(&self) -> bool {
        self.is_manifest_due && !self.is_write_blocked
    }

    /// Returns whether the operation in flight is a write of the manifest.
    pub(super) fn is_writing_manifest(&self) -> bool {
        matches!(self.in_flight, Some(FileOp::WriteManifest(_)))
    }

    /// Announces a block of `len` bytes. If it is the largest so far, future segments are made large enough
    /// to hold it.
    pub(super) fn expect_block(&mut self, len: usize) {
        let shortest = config::segment_bytes_for_block(len);
        if shortest > self.min_segment_bytes {
            self.min_segment_bytes = shortest;
            self.preallocated_bytes_min = self.preallocated_bytes_min.max(shortest);
        }
    }

    /// Sets the size that the needed segments are expected to stay below, in bytes.
    #[inline]
    pub(super) fn set_target_bytes(&mut self, bytes: u64) {
        self.target_bytes = bytes;
    }

    /// Allocates `len` bytes in the active segment for a block whose last entry is `max_index`. Returns the
    /// file and offset, or `None` if the block does not fit.
    pub(super) fn allocate(&mut self, len: usize, max_index: u64) -> Option<(FileName, u64)> {
        let len = len as u64;
        if self.offset + len > self.active.len - HEAD_BLOCK_BYTES as u64 {
            return None;
        }
        seeded!(
            RewriteTailBlock && self.offset > HEAD_BLOCK_BYTES as u64,
            self.offset -= HEAD_BLOCK_BYTES as u64
        );
        let at = self.offset;
        self.offset += len;
        self.active.max_index = self.active.max_index.max(max_index);
        Some((FileName::Wal(self.active.number), at))
    }

    /// Switches to the next segment, or returns `None` if it is not ready. The caller must write the head
    /// block at offset 0 of the returned file, and its copy at the returned offset.
    pub(super) fn advance(&mut self) -> Option<(FileName, u64)> {
        let next = self.next.take_if(|next| self.durable_manifest.lists(next.number))?;
        self.retained.push_back(std::mem::replace(&mut self.active, next));
        self.active.max_index = self.retained.back().map_or(0, |before| before.max_index);
        self.offset = HEAD_BLOCK_BYTES as u64;
        Some((FileName::Wal(next.number), next.len - HEAD_BLOCK_BYTES as u64))
    }

    /// Returns the next file operation, if one is needed and none is in flight.
    ///
    /// `may_recycle` must be true only if the active segment's head block is durable and no write to an older
    /// segment is in flight. Until then, an older segment may hold the only copy of the term, vote and
    /// configuration.
    pub(super) fn poll(&mut self, may_recycle: bool) -> Option<Op> {
        if self.in_flight.is_some() || self.is_removal_blocked {
            return None;
        }
        let (file_op, op) = self.next_op(may_recycle && !self.keeps_all_segments)?;
        self.in_flight = Some(file_op);
        Some(op)
    }

    /// Chooses the most urgent file operation: preparing the next segment, writing the manifest, deleting
    /// surplus spares, recycling or deleting a free segment, or creating a spare.
    fn next_op(&mut self, may_recycle: bool) -> Option<(FileOp, Op)> {
        if let Some(spare) = self.stamped.take() {
            let (from, to) = (FileName::WalSpare(spare.number), FileName::Wal(self.next_segment_number));
            return Some((FileOp::Promote(spare), Op::Rename { from, to }));
        }
        if self.next.is_none()
            && !self.is_write_blocked
            && let Some(spare) = self.spares.pop_front()
        {
            if spare.len < self.min_segment_bytes {
                return Some((FileOp::Discard(spare), remove_spare(spare)));
            }
            return Some((FileOp::Stamp(spare), manifest::write_stamp(spare.number)));
        }
        // If the manifest cannot be written, a free segment is deleted although it is listed, because that
        // frees space. After a crash, it then causes a warning.
        let free = self.free_segment(may_recycle);
        self.is_manifest_due |= free.is_some_and(|free| self.durable_manifest.lists(free.number));
        if self.is_manifest_due() {
            return Some(self.write_manifest(may_recycle));
        }
        let (preallocated, target) = (self.preallocated_bytes(), self.preallocation_target());
        let surplus = preallocated.saturating_sub(self.discard_limit());
        if let Some(spare) = self.spares.pop_front_if(|spare| spare.len <= surplus) {
            return Some((FileOp::Discard(spare), remove_spare(spare)));
        }
        if let Some(free) = free {
            let evidence = if self.unused.is_empty() { Evidence::Checkpoint } else { Evidence::RaftLog };
            // If disk space is low, there may be no room to replace a file that is too long.
            let is_too_long = free.len > self.segment_bytes() && self.cycle_bytes.is_some();
            let is_useful = free.is_reusable(self.min_segment_bytes) && !is_too_long;
            if preallocated >= self.recycle_limit(free) || !is_useful || self.is_write_blocked {
                return Some((FileOp::Remove, deletion::remove(FileName::Wal(free.number), evidence)));
            }
            let spare = self.new_spare(free.len);
            return Some((FileOp::Recycle(spare), deletion::recycle(free.number, spare.number, evidence)));
        }
        if preallocated < target && !self.disk_full {
            let spare = self.new_spare(self.len_to_create());
            let file = FileName::WalSpare(spare.number);
            return Some((FileOp::Create(spare), Op::Create { file, len: spare.len }));
        }
        None
    }

    /// Returns the write of a manifest that lists all segments except the free ones.
    fn write_manifest(&mut self, may_recycle: bool) -> (FileOp, Op) {
        let is_free = |segment: &&Segment| may_recycle && segment.max_index <= self.freed;
        let in_use = self.retained.iter().skip_while(is_free).chain([&self.active]).chain(&self.next);
        self.manifest.segments = in_use.map(|segment| (segment.number, segment.len)).collect();
        self.is_manifest_due = false;
        (FileOp::WriteManifest(self.manifest.clone()), self.manifest.write())
    }

    /// Returns the next segment that can be recycled or deleted.
    fn free_segment(&self, may_recycle: bool) -> Option<Segment> {
        let released = |segment: &&Segment| may_recycle && segment.max_index <= self.freed;
        let unused = self.unused.front().filter(|_| !self.keeps_all_segments);
        unused.or_else(|| self.retained.front().filter(released)).copied()
    }

    fn forget_free_segment(&mut self) {
        if self.unused.pop_front().is_none() {
            self.retained.pop_front();
        }
    }

    /// Handles the outcome of the operation returned by [`SegmentAllocator::poll`], and passes on any error.
    ///
    /// A full disk is not an error, and [`SegmentAllocator::needs_space`] reports it. If only the sync of a rename or a
    /// deletion has found the disk full, the next operation on that file fails for good.
    pub(super) fn on_completed(&mut self, outcome: Result<(), DiskError>) -> Result<(), DiskError> {
        let file_op = self.in_flight.take().expect("a segment operation completed, but none was in flight");
        match (file_op, outcome) {
            (FileOp::Create(_), Err(error)) if error.is_full() => self.disk_full = true,
            (FileOp::Stamp(spare) | FileOp::Promote(spare), Err(error)) if error.is_full() => {
                self.spares.push_front(spare);
                self.is_write_blocked = true;
            }
            (FileOp::WriteManifest(_), Err(error)) if error.is_full() => {
                self.is_manifest_due = true;
                self.is_write_blocked = true;
            }
            (FileOp::Recycle(_), Err(error)) if error.is_full() => self.is_write_blocked = true,
            (removal @ (FileOp::Remove | FileOp::Discard(_)), Err(error)) if error.is_full() => {
                if let FileOp::Discard(spare) = removal {
                    self.spares.push_front(spare);
                }
                self.is_write_blocked = true;
                self.is_removal_blocked = true;
            }
            (_, Err(error)) => return Err(error),
            (FileOp::Stamp(spare), Ok(())) => self.stamped = Some(spare),
            (FileOp::WriteManifest(manifest), Ok(())) => self.durable_manifest = manifest,
            (FileOp::Create(spare), Ok(())) => self.spares.push_back(spare),
            (FileOp::Promote(spare), Ok(())) => {
                self.next = Some(Segment { number: self.next_segment_number, len: spare.len, max_index: 0 });
                self.next_segment_number += 1;
                self.is_manifest_due = true;
            }
            (FileOp::Recycle(spare), Ok(())) => {
                self.forget_free_segment();
                self.spares.push_back(spare);
            }
            (FileOp::Remove, Ok(())) => self.forget_free_segment(),
            (FileOp::Discard(_), Ok(())) => {}
        }
        Ok(())
    }

    /// Records a durable checkpoint with applied index `upto`.
    ///
    /// Only segments covered by the *previous* checkpoint become free, so that recovery can start from either
    /// checkpoint on disk. If `low_on_space` is true, all files that are not needed immediately are deleted
    /// instead of being kept as spares.
    pub(super) fn release(&mut self, upto: u64, low_on_space: bool) {
        assert!(upto >= self.checkpoint, "checkpoint index decreased from {} to {upto}", self.checkpoint);
        let earlier_bytes = self.cycle_bytes.map_or(0, |bytes| bytes - bytes.div_ceil(CYCLE_DECAY_DIVISOR));
        self.cycle_bytes = (!low_on_space).then(|| self.needed_bytes().max(earlier_bytes));
        self.is_preallocation_futile &= low_on_space;
        self.releasable = self.checkpoint;
        seeded!(ReleaseWalEarly, self.releasable = upto);
        self.checkpoint = upto;
        self.manifest.checkpoint = upto;
        self.manifest.released = self.manifest.released.max(self.releasable);
        self.advance_freed();
        self.refresh_manifest();
        self.retry_space();
    }

    /// Keeps the releasable segments with entries after `index`, or the newest `bytes_max` bytes of them.
    pub(super) fn keep_after(&mut self, index: u64, bytes_max: u64) {
        self.kept_after = index;
        self.kept_bytes_max = bytes_max;
        self.advance_freed();
    }

    /// Frees the releasable segments that are not kept for followers, or that exceed the limit for those.
    fn advance_freed(&mut self) {
        self.freed = self.freed.max(self.releasable.min(self.kept_after));
        let mut bytes = 0;
        let is_excess = |segment: &&Segment| {
            bytes += segment.len;
            bytes > self.kept_bytes_max
        };
        let newest_excess = self.kept_segments().rev().find(is_excess);
        self.freed = newest_excess.map_or(self.freed, |segment| segment.max_index);
    }

    /// Returns the segments that are kept only for followers, oldest first.
    fn kept_segments(&self) -> impl DoubleEndedIterator<Item = &Segment> {
        let is_kept =
            |segment: &&Segment| self.freed < segment.max_index && segment.max_index <= self.releasable;
        self.retained.iter().filter(is_kept)
    }

    /// Returns the total size of the segments that are kept only for followers, in bytes.
    pub(super) fn kept_bytes(&self) -> u64 {
        self.kept_segments().map(|segment| segment.len).sum()
    }

    /// Returns the index up to which entries may be in free segments.
    #[inline]
    pub(super) fn freed_index(&self) -> u64 {
        self.freed
    }

    /// Notes that the write of a block has found the disk full. The spares are deleted to make room for it.
    pub(super) fn on_block_refused(&mut self) {
        self.is_write_blocked = true;
        self.is_preallocation_futile = true;
        self.cycle_bytes = None;
    }

    /// Returns whether a write that has found the disk full must wait for [`SegmentAllocator::retry_space`].
    #[inline]
    pub(super) fn is_write_blocked(&self) -> bool {
        self.is_write_blocked
    }

    /// Allows another attempt at each operation that has found the disk full.
    pub(super) fn retry_space(&mut self) {
        self.disk_full = false;
        self.is_write_blocked = false;
        self.is_removal_blocked = false;
    }

    /// Returns whether an operation waits because the disk is full.
    #[inline]
    pub(super) fn needs_space(&self) -> bool {
        self.disk_full || self.is_write_blocked
    }

    /// Returns the total size of all WAL files, in bytes.
    pub(super) fn total_bytes(&self) -> u64 {
        let behind: u64 = self.unused.iter().chain(&self.retained).map(|segment| segment.len).sum();
        behind + self.active.len + self.spare_bytes()
    }

    /// Returns the total size of the segments before the active one that are still needed, in bytes. Each
    /// counts in full, because a nearly empty segment left by a short-lived process occupies just as much
    /// disk space.
    pub(super) fn needed_bytes(&self) -> u64 {
        let needed = self.retained.iter().filter(|segment| segment.max_index > self.releasable);
        needed.map(|segment| segment.len).sum()
    }

    /// Returns the amount of preallocated space that has not been written yet, in bytes.
    pub(super) fn preallocated_bytes(&self) -> u64 {
        self.active.len - self.offset + self.spare_bytes()
    }

    /// Returns the bytes that can certainly be written while a spare is being created. No other spare can become a
    /// segment in that time.
    #[inline]
    pub(super) fn headroom_bytes(&self) -> u64 {
        let ready = self.active.len - self.offset + self.next.map_or(0, |segment| segment.len);
        ready.saturating_sub(self.min_segment_bytes)
    }

    /// Returns the total size of the spares and the next segment, in bytes.
    fn spare_bytes(&self) -> u64 {
        let spares: u64 = self.spares.iter().chain(&self.stamped).map(|spare| spare.len).sum();
        spares + self.next.map_or(0, |segment| segment.len)
    }

    /// Returns how many bytes should be preallocated. The target equals the amount of WAL that is retained,
    /// within limits, so a small WAL stays small and a busy one has two full segments in reserve.
    fn preallocation_target(&self) -> u64 {
        if self.is_preallocation_futile {
            return self.min_segment_bytes;
        }
        (self.retained_bytes() + self.offset)
            .clamp(self.preallocated_bytes_min, self.preallocation_target_max())
    }

    fn preallocation_target_max(&self) -> u64 {
        self.preallocated_bytes_min.max(2 * self.segment_bytes())
    }

    /// Returns the length of a full segment. It changes only when the target size crosses a power of two, so that a
    /// store of a steady size keeps its files.
    fn segment_bytes(&self) -> u64 {
        let share = 1 << (self.target_bytes / SEGMENTS_PER_TARGET_MIN).max(1).ilog2();
        self.segment_bytes_max.min(share).max(self.segment_bytes_first).max(self.min_segment_bytes)
    }

    /// Returns the amount of preallocated space beyond which spares are deleted. It allows for a checkpoint that is
    /// late by half of the target size.
    fn discard_limit(&self) -> u64 {
        match self.cycle_bytes {
            Some(_) => {
                self.preallocation_target_max().saturating_add(self.target_bytes.saturating_mul(3) / 2)
            }
            None => self.preallocation_target(),
        }
    }

    /// Returns the amount of preallocated space at which the segment `free` is deleted instead of recycled.
    ///
    /// No other segment becomes free until the next checkpoint. By then the WAL will have used `cycle_bytes`,
    /// plus one segment if the cycle began near the end of one, and the preallocation target must still be
    /// met.
    fn recycle_limit(&self, free: Segment) -> u64 {
        self.cycle_bytes.map_or_else(
            || self.preallocation_target(),
            |cycle| self.preallocation_target_max() + cycle + free.len,
        )
    }

    fn retained_bytes(&self) -> u64 {
        self.retained.iter().map(|segment| segment.len).sum()
    }

    /// Returns the size for a new spare: twice that of the largest segment, up to that of a full segment.
    fn len_to_create(&self) -> u64 {
        if self.is_preallocation_futile {
            return self.min_segment_bytes;
        }
        let largest = self.retained.iter().map(|segment| segment.len).max().unwrap_or(0).max(self.active.len);
        (2 * largest).min(self.segment_bytes()).max(self.min_segment_bytes)
    }

    fn new_spare(&mut self, len: u64) -> Spare {
        let number = self.next_spare_number;
        self.next_spare_number += 1;
        Spare { number, len }
    }
}

fn remove_spare(spare: Spare) -> Op {
    deletion::remove(FileName::WalSpare(spare.number), Evidence::NoUserData)
}

#[cfg(test)]
mod tests {
    use std::io::{Error, ErrorKind};

    use raft::MemberId;

    use super::super::recover::{Recovered, Voters, recover};
    use super::super::{EntryId, Identity};
    use super::*;
    use crate::disk::mem::MemDisk;

    const KIB: u64 = 1 << 10;

    fn config() -> Config {
        Config {
            block_bytes_max: 8 << 10,
            entry_bytes_max: 16 << 10,
            segment_bytes_first: 64 * KIB,
            segment_bytes: 256 * KIB,
            preallocated_bytes_min: 128 * KIB,
            ..Config::default()
        }
    }

    fn empty_recovered() -> Recovered {
        let identity = Identity { cluster: 1, member: MemberId(1) };
        recover(&mut MemDisk::new(), identity, EntryId::default(), Voters::Single).unwrap()
    }

    fn new_allocator() -> SegmentAllocator {
        let active = Segment { number: 1, len: 64 * KIB, max_index: 0 };
        SegmentAllocator::new(
            &config(),
            active,
            &empty_recovered(),
            ReusableFiles { spares: Vec::new(), unused: Vec::new() },
        )
    }

    /// Completes all pending file operations, and returns the descriptions of those that are not writes.
    fn complete_all(allocator: &mut SegmentAllocator) -> Vec<String> {
        let mut done = Vec::new();
        while let Some(op) = allocator.poll(true) {
            if !matches!(op, Op::Write { .. }) {
                done.push(op.to_string());
            }
            assert!(allocator.poll(true).is_none(), "only one operation may be in flight");
            allocator.on_completed(Ok(())).unwrap();
        }
        done
    }

    /// Fills the active segment with one-entry blocks and switches to the next segment.
    fn fill(allocator: &mut SegmentAllocator, index: &mut u64) {
        while allocator.allocate(4096, *index).is_some() {
            *index += 1;
        }
        allocator.advance().expect("the next segment is ready");
    }

    /// Allocates a one-entry block, switching to the next segment if the active one is full.
    fn append_block(allocator: &mut SegmentAllocator, index: &mut u64) {
        *index += 1;
        if allocator.allocate(4096, *index).is_none() {
            allocator.advance().expect("the next segment is ready");
            allocator.allocate(4096, *index).expect("an empty segment has space for a block");
        }
    }

    #[test]
    fn nearly_empty_segments_count_in_full_until_two_checkpoints_cover_them() {
        let segments = [(1, 10), (2, 20), (3, 25)];
        let segments = segments.map(|(number, max_index)| Segment { number, len: 64 * KIB, max_index });
        let boundary = EntryId { index: 10, term: 1 };
        let recovered = Recovered { segments: segments.into(), boundary, ..empty_recovered() };
        let active = Segment { number: 4, len: 64 * KIB, max_index: 25 };
        let mut allocator = SegmentAllocator::new(
            &config(),
            active,
            &recovered,
            ReusableFiles { spares: Vec::new(), unused: Vec::new() },
        );
        assert_eq!(allocator.needed_bytes(), 192 * KIB);
        allocator.release(25, false);
        assert_eq!(allocator.needed_bytes(), 128 * KIB);
        allocator.release(26, false);
        assert_eq!(allocator.needed_bytes(), 0);
    }

    #[test]
    fn new_segments_double_in_size_and_are_created_on_demand() {
        let mut allocator = new_allocator();
        let ready = complete_all(&mut allocator);
        assert_eq!(
            ready,
            [
                "create log/0000000000000001.spare with 131072 bytes",
                "rename log/0000000000000001.spare to log/0000000000000002.walseg",
            ]
        );
        let mut index = 1;
        fill(&mut allocator, &mut index);
        assert_eq!(
            complete_all(&mut allocator),
            [
                "create log/0000000000000002.spare with 262144 bytes",
                "rename log/0000000000000002.spare to log/0000000000000003.walseg",
            ]
        );
        assert_eq!(allocator.total_bytes(), (64 + 128 + 256) * KIB);
    }

    #[test]
    fn segment_is_freed_one_checkpoint_after_the_checkpoint_that_covers_it() {
        let mut allocator = new_allocator();
        let mut index = 1;
        for _ in 0..2 {
            complete_all(&mut allocator);
            fill(&mut allocator, &mut index);
        }
        complete_all(&mut allocator);
        let oldest = allocator.retained[0];
        allocator.release(oldest.max_index, false);
        assert_eq!(
            complete_all(&mut allocator),
            Vec::<String>::new(),
            "the older checkpoint may still be needed"
        );
        allocator.release(oldest.max_index, false);
        assert_eq!(allocator.poll(false).map(|op| op.file()), Some(FileName::WalManifest));
        allocator.on_completed(Ok(())).unwrap();
        assert!(allocator.poll(false).is_none(), "the new head block is not durable yet");
        assert_eq!(
            complete_all(&mut allocator)[0],
            "rename log/0000000000000001.walseg to log/0000000000000003.spare"
        );
        assert_eq!(allocator.retained[0].number, 2);
        let next = allocator.retained[0];
        allocator.release(next.max_index, true);
        allocator.release(next.max_index, true);
        assert_eq!(complete_all(&mut allocator), ["remove log/0000000000000002.walseg"], "disk space is low");
    }

    #[test]
    fn surplus_spares_are_deleted_when_disk_space_is_low() {
        let (mut allocator, mut index) = (new_allocator(), 0);
        for _ in 0..400 {
            complete_all(&mut allocator);
            append_block(&mut allocator, &mut index);
        }
        (0..2).for_each(|_| allocator.release(index, false));
        complete_all(&mut allocator);
        let (kept, target) = (allocator.preallocated_bytes(), allocator.preallocation_target());
        (0..2).for_each(|_| allocator.release(index, true));
        let done = complete_all(&mut allocator);
        assert!(done.iter().all(|op| op.starts_with("remove ") && op.contains(".spare")), "{done:?}");
        assert!(
            !done.is_empty()
                && allocator.preallocated_bytes() < kept
                && allocator.preallocated_bytes() >= target,
            "{kept} of {target}"
        );
    }

    /// Regression test: under a steady load, the WAL used to delete one segment and create another every
    /// minute, which delayed puts by up to 100 ms.
    #[test]
    fn steady_load_creates_and_deletes_no_files() {
        for per_checkpoint in [10, 60, 100, 300] {
            let (mut allocator, mut index, mut late) = (new_allocator(), 0, Vec::new());
            for cycle in 0..200 {
                for _ in 0..per_checkpoint {
                    append_block(&mut allocator, &mut index);
                    let done = complete_all(&mut allocator);
                    late.extend(done.into_iter().filter(|op| cycle >= 100 && !op.starts_with("rename")));
                }
                allocator.release(index, false);
            }
            assert_eq!(late, Vec::<String>::new(), "{per_checkpoint} blocks between checkpoints");
            let needed = 2 * per_checkpoint * 4 * KIB + 2 * config().segment_bytes;
            assert!(
                allocator.total_bytes() <= needed + 3 * config().segment_bytes,
                "{}",
                allocator.total_bytes()
            );
        }
    }

    /// Regression test: the short checkpoint cycles that follow a compaction used to delete spares, which the
    /// next long cycle had to fill with zeroes again.
    #[test]
    fn spares_outlast_a_few_short_cycles_but_not_a_lasting_fall_of_the_load() {
        let (mut allocator, mut index) = (new_allocator(), 0);
        let mut run = |allocator: &mut SegmentAllocator, cycles: &[u64]| {
            let mut done = Vec::new();
            for &blocks in cycles {
                for _ in 0..blocks {
                    append_block(allocator, &mut index);
                    done.extend(complete_all(allocator));
                }
                allocator.release(index, false);
            }
            done.retain(|op| !op.starts_with("rename"));
            done
        };
        let uneven = [200, 200, 40, 40, 40].repeat(10);
        run(&mut allocator, &uneven);
        assert_eq!(run(&mut allocator, &uneven), Vec::<String>::new());
        let busy_bytes = allocator.total_bytes();
        run(&mut allocator, &[40; 100]);
        assert!(allocator.total_bytes() < busy_bytes * 3 / 4, "{} of {busy_bytes}", allocator.total_bytes());
    }

    #[test]
    fn smaller_target_deletes_spares_at_once_and_long_segments_after_their_use() {
        let (mut allocator, mut index) = (new_allocator(), 0);
        let mut run = |allocator: &mut SegmentAllocator, blocks: u64| {
            for _ in 0..blocks {
                append_block(allocator, &mut index);
                complete_all(allocator);
            }
            (0..2).for_each(|_| allocator.release(index, false));
            complete_all(allocator);
        };
        run(&mut allocator, 1000);
        assert!(allocator.total_bytes() > 4000 * KIB, "{}", allocator.total_bytes());
        allocator.set_target_bytes(256 * KIB);
        complete_all(&mut allocator);
        assert!(allocator.total_bytes() <= 1024 * KIB, "{}", allocator.total_bytes());
        (0..10).for_each(|_| run(&mut allocator, 60));
        assert!(allocator.spares.iter().all(|spare| spare.len == 64 * KIB), "{:?}", allocator.spares);
    }

    #[test]
    fn full_disk_pauses_preallocation_and_other_errors_are_returned() {
        let error = |kind| Err(DiskError::new("create", &Error::from(kind)));
        let mut allocator = new_allocator();
        assert!(allocator.poll(true).is_some());
        allocator.on_completed(error(ErrorKind::StorageFull)).unwrap();
        assert!(allocator.needs_space() && allocator.poll(true).is_none());
        allocator.retry_space();
        assert!(!allocator.needs_space() && allocator.poll(true).is_some());
        allocator.on_completed(error(ErrorKind::PermissionDenied)).unwrap_err();
    }

    #[test]
    fn next_segment_is_ready_only_when_the_manifest_lists_it_even_on_a_full_disk() {
        let full = || Err(DiskError::new("write", &Error::from(ErrorKind::StorageFull)));
        let (mut allocator, spare) = (new_allocator(), FileName::WalSpare(1));
        for (file, is_write) in [(spare, false), (spare, true), (spare, false), (FileName::WalManifest, true)]
        {
            if is_write {
                assert_eq!(allocator.poll(true).map(|op| op.file()), Some(file));
                allocator.on_completed(full()).unwrap();
                assert!(allocator.needs_space() && allocator.poll(true).is_none());
                allocator.retry_space();
            }
            assert_eq!(allocator.poll(true).map(|op| op.file()), Some(file));
            assert_eq!(allocator.advance(), None);
            allocator.on_completed(Ok(())).unwrap();
        }
        assert!(allocator.advance().is_some());
    }

    #[test]
    fn unused_segments_are_recycled_first() {
        let mut recovered = empty_recovered();
        recovered.segments = vec![Segment { number: 1, len: 64 * KIB, max_index: 5 }];
        let unused = vec![Segment { number: 2, len: 64 * KIB, max_index: 0 }];
        let active = Segment { number: 3, len: 64 * KIB, max_index: 0 };
        let mut allocator = SegmentAllocator::new(
            &config(),
            active,
            &recovered,
            ReusableFiles { spares: Vec::new(), unused },
        );
        assert_eq!(
            complete_all(&mut allocator)[0],
            "rename log/0000000000000002.walseg to log/0000000000000001.spare"
        );
        assert_eq!(allocator.retained.len(), 1);
    }
}
