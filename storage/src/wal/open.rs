//! Opens a recovered WAL for writing by starting a new incarnation in a new segment.
//!
//! Every incarnation gets its own segment, whether or not the previous one shut down gracefully. This has
//! three benefits. No block is ever rewritten. A delayed write from a dead process cannot overwrite a new
//! block. The incarnation's nonce is stored in a head block, a location that never holds client data.

use bytes::{Bytes, BytesMut};

use super::config::Config;
use super::extent::ExtentList;
use super::layout::HEAD_BLOCK_BYTES;
use super::manifest::Manifest;
use super::recover::{RecoverError, Recovered, RecoveryStatus};
use super::segment::{ReusableFiles, Segment, SegmentAllocator, Spare};
use super::tail::{Tail, WriterId};
use super::writer::Writer;
use crate::deletion::{self, Evidence};
use crate::disk::{BLOCK_SIZE, Disk, Durability, FileName, Op};

/// Opens the WAL for writing, given the result of [`super::recover()`].
///
/// This function blocks until a new segment, its head block and the manifest are durable. It also syncs the
/// WAL directory, which makes the names of all retained segments durable. In a new data directory, the
/// segment has [`Config::segment_bytes_first`] bytes (4 MiB by default).
///
/// `nonce` must be a fresh random number that is never revealed to clients.
///
/// # Errors
///
/// Returns [`RecoverError::Disk`] if a disk operation fails.
///
/// # Panics
///
/// Panics if the sizes in `config` are inconsistent or its depth is out of range.
pub fn open(
    disk: &mut dyn Disk,
    recovered: &Recovered,
    config: Config,
    nonce: u64,
) -> Result<Writer, RecoverError> {
    config.check();
    if recovered.manifest.is_none() {
        create_manifest(disk, recovered)?;
    }
    let mut files =
        ReusableFiles { spares: usable_spares(disk, recovered, &config)?, unused: recovered.unused.clone() };
    let active = fresh_segment(disk, recovered, &config, &mut files)?;
    let mut tail = Tail {
        writer_id: WriterId { identity: recovered.identity, incarnation: recovered.incarnation + 1, nonce },
        // `finish_block` increments this, so the head block gets the number `next_block`.
        number: recovered.next_block - 1,
        header_crc: recovered.header_crc,
        hard_state: recovered.hard_state,
        last: recovered.last(),
        conf_state: recovered.conf_state.clone().unwrap_or_default(),
        after_conf_state: false,
        recovery_target: match recovered.status {
            RecoveryStatus::Intact => None,
            RecoveryStatus::Recovering { recovery_target } => Some(recovery_target),
        },
        position: 0,
    };
    let block = tail.head_block(BytesMut::with_capacity(HEAD_BLOCK_BYTES), recovered.cut);
    let last_kept_block = recovered.cut - 1;
    let data = tail.finish_block(block, (!config.is_no_fsync()).then_some(last_kept_block));
    write_head(disk, active, data)?;
    let mut allocator = SegmentAllocator::new(&config, active, recovered, files);
    disk.run(allocator.first_manifest_write())?;
    let mut extents = ExtentList::new(&config);
    recovered.blocks.iter().for_each(|block| extents.push(*block));
    Ok(Writer::new(config, allocator, tail, extents))
}

/// Creates a manifest that states nothing, so that a crash during the first start leaves a valid one.
fn create_manifest(disk: &mut dyn Disk, recovered: &Recovered) -> Result<(), RecoverError> {
    if !disk.list()?.iter().any(|&(file, _)| file == FileName::WalManifest) {
        disk.run(Op::Create { file: FileName::WalManifest, len: BLOCK_SIZE as u64 })?;
    }
    disk.run(Manifest::empty(recovered.identity).write())?;
    Ok(())
}

/// Writes a head block and its copy. The copy goes first, so that it exists whenever the head block does.
fn write_head(disk: &mut dyn Disk, active: Segment, data: Bytes) -> Result<(), RecoverError> {
    let file = FileName::Wal(active.number);
    let durability = Durability::Synced;
    disk.run(Op::Write {
        file,
        offset: active.len - HEAD_BLOCK_BYTES as u64,
        data: data.clone(),
        durability,
    })?;
    disk.run(Op::Write { file, offset: 0, data, durability })?;
    Ok(())
}

/// Returns the spare files whose size suits `config`, and deletes the others, such as a file whose creation
/// was interrupted.
fn usable_spares(
    disk: &mut dyn Disk,
    recovered: &Recovered,
    config: &Config,
) -> Result<Vec<Spare>, RecoverError> {
    let mut usable = Vec::new();
    for &spare in &recovered.spares {
        let is_aligned = spare.len % HEAD_BLOCK_BYTES as u64 == 0;
        if is_aligned && (config.min_segment_bytes()..=config.segment_bytes).contains(&spare.len) {
            usable.push(spare);
        } else {
            disk.run(deletion::remove(FileName::WalSpare(spare.number), Evidence::NoUserData))?;
        }
    }
    Ok(usable)
}

/// The size of the first segment of each incarnation after the first, in bytes. Later segments are larger.
///
/// It is small because an incarnation may never write more than its head block. A member that restarts
/// repeatedly without a quorum takes no checkpoints, so it cannot delete these segments.
const INITIAL_SEGMENT_BYTES: u64 = 64 << 10;

/// Provides the first segment of the new incarnation.
///
/// Normally this creates a small file. If the disk is full, or the WAL is new, it takes a spare file, then an
/// unused segment, and as a last resort creates a file of `segment_bytes_first` bytes.
///
/// An unused segment may contain blocks that follow a gap in the chain. They are normally irrelevant. For a
/// recovering member, however, they may be the only record of what it acknowledged until the new head block
/// is durable, so the segment is not reused in that case.
fn fresh_segment(
    disk: &mut dyn Disk,
    recovered: &Recovered,
    config: &Config,
    files: &mut ReusableFiles,
) -> Result<Segment, RecoverError> {
    let number = recovered.next_segment();
    let spare_number = recovered.spares.iter().map(|spare| spare.number + 1).max().unwrap_or(1);
    let long_enough = |segment: &Segment| segment.is_reusable(config.min_segment_bytes());
    let small_spare =
        Spare { number: spare_number, len: INITIAL_SEGMENT_BYTES.min(config.segment_bytes_first) };
    let created = if recovered.fresh {
        false
    } else {
        match disk.run(Op::Create { file: FileName::WalSpare(small_spare.number), len: small_spare.len }) {
            Err(error) if error.is_full() => false,
            created => created.map(|_| true)?,
        }
    };
    let spare = if created {
        small_spare
    } else if let Some(spare) = files.spares.pop() {
        spare
    } else if recovered.status == RecoveryStatus::Intact && files.unused.last().is_some_and(long_enough) {
        let segment = files.unused.pop().expect("an unused segment was just found");
        if let Some(mut manifest) = recovered.manifest.clone() {
            // The segment must leave the manifest first, or it would count as lost after a crash.
            manifest.segments.retain(|&(number, _)| number != segment.number);
            disk.run(manifest.write())?;
        }
        let spare = Spare { number: spare_number, len: segment.len };
        disk.run(deletion::recycle(segment.number, spare.number, Evidence::RaftLog))?;
        spare
    } else {
        let spare = Spare { number: spare_number, len: config.segment_bytes_first };
        disk.run(Op::Create { file: FileName::WalSpare(spare.number), len: spare.len })?;
        spare
    };
    disk.run(Op::Rename { from: FileName::WalSpare(spare.number), to: FileName::Wal(number) })?;
    Ok(Segment { number, len: spare.len, max_index: recovered.last().index })
}
