//! Offline tools that check a WAL and truncate a corrupt one.
//!
//! `kontiki utl wal check` prints the [`Report`] from [`check`], and `kontiki utl wal cut` calls [`cut`].
//! Both apply the same rules as recovery, so they agree with the server about what counts as corruption.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use super::chain::follow;
use super::config::Config;
use super::frame::{self, Frame};
use super::layout::{HEADER_BYTES, flags};
use super::loss::WalLoss;
use super::manifest::LostSegment;
use super::recover::{LossPolicy, RecoverError, Recovered, Voters, recover_with_policy};
use super::scan::{CorruptBlock, FullScan, ValidBlock, full_scan, scan_heads};
use super::{Entry, EntryId, Identity, open, save_manifest, undo_cut};
use crate::disk::lenient::LenientDisk;
use crate::disk::overlay::OverlayDisk;
use crate::disk::{self, Disk, DiskError, Durability, FileName, Op};

/// A summary of one WAL segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentReport {
    /// The segment's file.
    pub file: FileName,
    /// The length of the file, in bytes.
    pub len: u64,
    /// The numbers of the first and last block that recovery accepts, if there are any.
    pub blocks: Option<(u64, u64)>,
    /// The incarnations that wrote the accepted blocks.
    pub incarnations: BTreeSet<u64>,
    /// The number of entries in the accepted blocks, including entries that were truncated later.
    pub entries: u64,
    /// The lowest and highest index of those entries.
    pub indexes: Option<(u64, u64)>,
    /// The last entry of the Raft log at the end of this segment, if any of its blocks is in use.
    pub last_entry: Option<EntryId>,
    /// The number of valid blocks that recovery ignores because they are stale, superseded, or not reachable
    /// through the chain.
    pub unusable_blocks: u64,
}

/// The overall result of checking a WAL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CheckResult {
    /// No acknowledged data is missing. Any blocks after the end of the chain belong to a torn write.
    Intact {
        /// The number of valid blocks after the end of the chain, which the next startup will discard.
        torn: u64,
    },
    /// A segment that may have held acknowledged data is missing, truncated, zeroed or an older copy.
    Lost {
        /// The segment, and what happened to it.
        lost: LostSegment,
        /// The index of the first entry that may be lost.
        from_index: u64,
    },
    /// The index has a checkpoint, but neither a block nor the manifest is left of the WAL.
    Empty,
    /// The index is missing, or is so old that the WAL no longer holds the entries that follow it.
    IndexBehind,
    /// The blocks are readable, but the member lost acknowledged data earlier and has not recovered it yet.
    Recovering,
    /// The blocks are readable, but [`cut`] has discarded acknowledged data since the member last started.
    Cut,
    /// A block of acknowledged data is corrupt.
    Corrupt {
        /// The file that should contain the first block that is corrupt or missing.
        file: FileName,
        /// The offset of that block in the file, in bytes.
        offset: u64,
        /// The number of that block.
        block: u64,
        /// The index of the first entry that may be lost.
        from_index: u64,
        /// The highest entry index recorded by the last accepted block or any valid block after it.
        to_index: u64,
    },
}

impl CheckResult {
    /// Returns whether the WAL holds everything that the member has acknowledged.
    pub fn is_intact(&self) -> bool {
        matches!(self, CheckResult::Intact { .. })
    }
}

/// The findings of [`check`]. Its `Display` output is what `kontiki utl wal check` prints.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// The cluster and member that the WAL belongs to, or `None` if it has no valid head block.
    pub identity: Option<Identity>,
    /// A summary of each segment, oldest first.
    pub segments: Vec<SegmentReport>,
    /// The number of preallocated spare files.
    pub spares: usize,
    /// The highest block number that any valid block reports as durable.
    pub durable_watermark: u64,
    /// The locations of torn or corrupt blocks. Torn blocks after the end of the chain are harmless.
    pub corrupt_blocks: Vec<CorruptBlock>,
    /// The warnings that recovery would log about the chain of blocks.
    pub warnings: Vec<String>,
    /// Whether acknowledged data is missing.
    pub result: CheckResult,
}

/// Returns the cluster and the member that the WAL belongs to, or `None` if its files do not show that.
pub fn identity(disk: &mut dyn Disk) -> Option<Identity> {
    scan_heads(&mut LenientDisk::new(disk), None).ok()?.0.identity
}

/// Returns whether [`cut`] has discarded acknowledged entries, and the member has not continued without them or
/// fetched them again.
pub fn is_cut(disk: &mut dyn Disk) -> bool {
    let manifest = scan_heads(&mut LenientDisk::new(disk), None).ok().and_then(|(scan, _)| scan.manifest);
    manifest.is_some_and(|manifest| manifest.loss_accepted)
}

/// Reads the entire WAL and reports on its condition, without modifying it.
///
/// `applied` is the last entry in the checkpoint. Corruption at or below it is only a warning. Pass the default
/// to treat all corruption as data loss. If lost segments have been put back, the report describes the WAL
/// that the next start will find after [`undo_cut`].
///
/// # Errors
///
/// Returns an error if a read fails, or if a segment is too large, has an unsupported format, or belongs to a
/// different member than the others. Corruption is described in the report and is not an error.
pub fn check(disk: &mut dyn Disk, applied: EntryId) -> Result<Report, RecoverError> {
    let disk = &mut OverlayDisk::new(disk)?;
    if let Some(identity) = identity(disk) {
        undo_cut(disk, identity, applied)?;
    }
    let disk = &mut LenientDisk::new(disk);
    let mut scan = full_scan(disk, None)?;
    scan.unreadable = disk.unreadable().clone();
    let chain = follow(&scan, applied.index);
    let mut segments = Vec::with_capacity(scan.segments.len());
    for &(number, len) in &scan.segments {
        segments.push(segment_report(disk, &scan, &chain.accepted, number, len)?);
    }
    let last = chain.accepted.last();
    let is_after_chain =
        |block: &&ValidBlock| last.is_none_or(|last| block.header.number > last.header.number);
    let from_index = last.map_or(0, |last| last.header.last_index).max(applied.index).saturating_add(1);
    let result = match chain.corruption {
        _ if chain.is_index_behind => CheckResult::IndexBehind,
        _ if let Some(lost) = chain.lost_segment => CheckResult::Lost { lost, from_index },
        None if last.is_none() && applied.index > 0 => CheckResult::Empty,
        None if last.is_some_and(|last| last.header.flags & flags::RECOVERING != 0) => {
            CheckResult::Recovering
        }
        None if scan.manifest.as_ref().is_some_and(|manifest| manifest.loss_accepted) => CheckResult::Cut,
        None => CheckResult::Intact { torn: scan.live.iter().filter(is_after_chain).count() as u64 },
        Some((file, offset, block)) => CheckResult::Corrupt {
            file,
            offset,
            block,
            from_index,
            to_index: scan.highest_acknowledged(last, 0).index,
        },
    };
    Ok(Report {
        identity: scan.identity,
        segments,
        spares: scan.spares.len(),
        durable_watermark: scan.durable_watermark(),
        corrupt_blocks: scan.corrupt_blocks,
        warnings: chain.warnings,
        result,
    })
}

/// Returns the entries in all valid blocks, including the blocks that follow a gap or that a cut has superseded.
///
/// The entries are in ascending order, but their indexes may have gaps. An entry is left out if a later block shows
/// that a newer leader has replaced it.
///
/// # Errors
///
/// Returns an error if a read fails, or if a segment is too large, has an unsupported format, or belongs to another
/// member.
pub fn readable_entries(disk: &mut dyn Disk, identity: Identity) -> Result<Vec<Entry>, RecoverError> {
    let disk = &mut LenientDisk::new(disk);
    let scan = full_scan(disk, Some(identity))?;
    let mut blocks: Vec<&ValidBlock> = scan.live.iter().chain(&scan.superseded).collect();
    blocks.sort_by_key(|block| (block.header.incarnation, block.header.number));
    let mut entries = BTreeMap::<u64, Entry>::new();
    for block in blocks {
        for frame in frame::decode(&block.read_body(disk)?.unwrap_or_default()).unwrap_or_default() {
            let Frame::Entry(entry) = frame else { continue };
            while let Some((&index, _)) =
                entries.range(entry.index..).next().filter(|(_, old)| old.term < entry.term)
            {
                entries.remove(&index);
            }
            entries.insert(entry.index, entry);
        }
    }
    Ok(entries.into_values().collect())
}

fn segment_report(
    disk: &mut dyn Disk,
    scan: &FullScan,
    accepted: &[ValidBlock],
    number: u64,
    len: u64,
) -> Result<SegmentReport, RecoverError> {
    let in_segment: Vec<&ValidBlock> = accepted.iter().filter(|block| block.segment == number).collect();
    let valid = scan.live.iter().chain(&scan.superseded).filter(|block| block.segment == number).count();
    let mut report = SegmentReport {
        file: FileName::Wal(number),
        len,
        blocks: in_segment
            .first()
            .zip(in_segment.last())
            .map(|(first, last)| (first.header.number, last.header.number)),
        incarnations: in_segment.iter().map(|block| block.header.incarnation).collect(),
        entries: 0,
        indexes: None,
        last_entry: None,
        unusable_blocks: (valid - in_segment.len()) as u64,
    };
    for block in in_segment {
        let at = block.read_at + HEADER_BYTES as u64;
        let body = disk::read(disk, block.file(), at, block.header.body_length as usize)?;
        for frame in frame::decode(&body).unwrap_or_default() {
            report.last_entry = frame.last_entry().or(report.last_entry);
            if let Frame::Entry(entry) = frame {
                report.entries += 1;
                let (low, high) = report.indexes.unwrap_or((entry.index, entry.index));
                report.indexes = Some((low.min(entry.index), high.max(entry.index)));
            }
        }
    }
    Ok(report)
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.identity {
            Some(Identity { cluster, member }) => {
                writeln!(f, "WAL of member {member:x} of cluster {cluster:x}")?
            }
            None => writeln!(f, "no valid WAL block was found")?,
        }
        for segment in &self.segments {
            writeln!(f, "{segment}")?;
        }
        if let Some(end) = self.segments.iter().rev().find_map(|segment| segment.last_entry) {
            writeln!(f, "the last entry is {} of term {}", end.index, end.term)?;
        }
        writeln!(
            f,
            "{} spare files; blocks up to {} are recorded as durable",
            self.spares, self.durable_watermark
        )?;
        for CorruptBlock { file, offset, reason } in &self.corrupt_blocks {
            writeln!(f, "{file} offset {offset}: {reason}")?;
        }
        for warning in &self.warnings {
            writeln!(f, "{warning}")?;
        }
        write!(f, "{}", self.result)
    }
}

impl fmt::Display for SegmentReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({} KiB): ", self.file, self.len >> 10)?;
        match self.blocks {
            Some((first, last)) => {
                // Operators see an incarnation as a numbered "run".
                let runs: Vec<String> = self.incarnations.iter().map(u64::to_string).collect();
                write!(f, "blocks {first} to {last}, written in run {}", runs.join(" and "))?
            }
            None => write!(f, "no entries")?,
        }
        if let Some((low, high)) = self.indexes {
            write!(f, ", {} entries from {low} to {high}", self.entries)?;
        }
        if self.unusable_blocks > 0 {
            write!(f, ", {} unusable blocks", self.unusable_blocks)?;
        }
        Ok(())
    }
}

impl fmt::Display for CheckResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CheckResult::Intact { torn: 0 } => write!(f, "intact"),
            CheckResult::Intact { torn } => {
                write!(f, "intact; {torn} unacknowledged blocks after a torn write will be discarded")
            }
            CheckResult::Lost { lost, from_index } => {
                write!(f, "LOST: {lost}; cutting the WAL gives up any entries from {from_index} onward")
            }
            CheckResult::Empty => {
                write!(f, "LOST: the WAL is missing; cutting it gives up any entries that index.db lacks")
            }
            CheckResult::IndexBehind => write!(
                f,
                "INDEX BEHIND: index.db is missing, empty or an older copy, and the WAL no longer holds the \
                 entries that it lacks"
            ),
            CheckResult::Recovering => write!(
                f,
                "RECOVERING: acknowledged entries or votes were lost, and the member has not yet fetched \
                 them from its cluster"
            ),
            CheckResult::Cut => {
                write!(f, "CUT: the remaining blocks are readable, but acknowledged entries may be lost")
            }
            CheckResult::Corrupt { file, offset, block, from_index, to_index } => write!(
                f,
                "CORRUPT: acknowledged block {block} at offset {offset} of {file} cannot be read; cutting \
                 the WAL there discards entries {from_index} to {to_index} and all later ones"
            ),
        }
    }
}

/// The reason why [`cut`] failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CutError {
    /// The backup directory already contains this WAL file.
    #[error("the backup directory already contains {0}; move the earlier backup away and try again")]
    BackupInUse(FileName),
    /// The backup copy could not be made. The WAL has not been modified.
    #[error("cannot back up the WAL, so it was left unchanged: {0}")]
    Backup(DiskError),
    /// The backup copy was made, but the WAL could not be truncated.
    #[error("the WAL was backed up but could not be cut: {0}")]
    Wal(#[from] RecoverError),
}

/// Copies the WAL to `backup` and then truncates it at the first corruption above the applied entry.
///
/// Truncation starts a new incarnation, with the given `nonce`, that supersedes all blocks from the corrupt
/// one onward. The copy and the truncation are both durable on return. The result describes the WAL that
/// remains.
///
/// With [`Voters::Single`], the truncated entries are lost. With [`Voters::Multiple`], the WAL remembers what
/// the member had acknowledged, and the member starts as
/// [`Recovering`](super::recover::RecoveryStatus::Recovering). The manifest then records that the loss was
/// accepted, which allows the member to force a new cluster instead.
///
/// # Errors
///
/// Returns [`CutError::BackupInUse`] or [`CutError::Backup`] if the copy cannot be made, and
/// [`CutError::Wal`] if the WAL cannot be read or reopened.
pub fn cut(
    disk: &mut dyn Disk,
    backup: &mut dyn Disk,
    identity: Identity,
    applied: EntryId,
    voters: Voters,
    config: Config,
    nonce: u64,
) -> Result<Recovered, CutError> {
    copy(&mut LenientDisk::new(disk), backup)?;
    undo_cut(disk, identity, applied)?;
    let policy = match voters {
        Voters::Single => LossPolicy::Accept,
        Voters::Multiple => LossPolicy::Recover,
    };
    Ok(restart_after_loss(disk, identity, applied, policy, config, nonce)?)
}

/// Starts a new incarnation after the last intact block, and records that any loss has been accepted.
fn restart_after_loss(
    disk: &mut dyn Disk,
    identity: Identity,
    applied: EntryId,
    policy: LossPolicy,
    config: Config,
    nonce: u64,
) -> Result<Recovered, RecoverError> {
    let mut recovered = recover_with_policy(disk, identity, applied, policy, &|| ())?;
    if policy == LossPolicy::Recover {
        // A full disk must not prevent the cut, and the backup has the manifest too.
        save_manifest(disk, &recovered).or_else(|error| if error.is_full() { Ok(()) } else { Err(error) })?;
    }
    // Only a member that has been started before is cut, so a WAL without any block has been lost.
    if recovered.fresh || !matches!(recovered.loss.wal, None | Some(WalLoss::Commit)) {
        recovered.loss.wal = Some(WalLoss::Accepted { was_unknown: recovered.loss.was_unknown() });
    }
    if recovered.fresh && policy == LossPolicy::Recover {
        recovered.mark_unknown_loss();
    }
    for segment in &recovered.segments {
        disk.run(Op::Sync { file: FileName::Wal(segment.number) })?;
    }
    open(disk, &recovered, config, nonce)?;
    Ok(recovered)
}

/// The number of bytes copied per read and write.
const COPY_CHUNK_BYTES: u64 = 1 << 20;

fn copy(disk: &mut dyn Disk, backup: &mut dyn Disk) -> Result<(), CutError> {
    let segments = |disk: &mut dyn Disk| -> Result<Vec<(FileName, u64)>, CutError> {
        let files = disk.list().map_err(CutError::Backup)?;
        Ok(files
            .into_iter()
            .filter(|(file, _)| {
                matches!(file, FileName::Wal(_) | FileName::WalManifest | FileName::WalManifestCopy(_))
            })
            .collect())
    };
    if let Some(&(file, _)) = segments(backup)?.first() {
        return Err(CutError::BackupInUse(file));
    }
    for (file, len) in segments(disk)? {
        copy_file(disk, backup, file, len).map_err(CutError::Backup)?;
    }
    Ok(())
}

fn copy_file(disk: &mut dyn Disk, backup: &mut dyn Disk, file: FileName, len: u64) -> Result<(), DiskError> {
    backup.run(Op::Create { file, len })?;
    let mut offset = 0;
    while offset < len {
        let chunk_len = COPY_CHUNK_BYTES.min(len - offset);
        let data = disk::read(disk, file, offset, chunk_len as usize)?;
        backup.run(Op::Write { file, offset, data, durability: Durability::Cached })?;
        offset += chunk_len;
    }
    backup.run(Op::Sync { file })?;
    Ok(())
}
