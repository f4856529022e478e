//! Reads a whole WAL for the offline tools.
//!
//! `kontiki utl verify` prints the findings of [`check`], and `kontiki utl snapshot export` uses the other functions.
//! All apply the same rules as recovery, so they agree with the server about what counts as corruption.

use std::collections::BTreeMap;
use std::fmt;

use super::chain::follow;
use super::config::Config;
use super::frame::{self, Frame};
use super::layout::flags;
use super::manifest::LostSegment;
use super::recover::{LossPolicy, RecoverError, recover_with_policy};
use super::scan::{ValidBlock, full_scan, scan_heads};
use super::{Entry, EntryId, Identity, open};
use crate::disk::lenient::LenientDisk;
use crate::disk::overlay::OverlayDisk;
use crate::disk::{Disk, FileName};

/// The overall result of checking a WAL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CheckResult {
    /// No acknowledged data is missing. Any blocks after the end of the chain belong to a torn write.
    Intact,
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

/// The findings of [`check`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// The highest block number that any valid block reports as durable.
    pub durable_watermark: u64,
    /// The warnings that recovery would log about the chain of blocks.
    pub warnings: Vec<String>,
    /// Whether acknowledged data is missing.
    pub result: CheckResult,
}

/// Returns the cluster and the member that the WAL belongs to, or `None` if its files do not show that.
pub fn identity(disk: &mut dyn Disk) -> Option<Identity> {
    scan_heads(&mut LenientDisk::new(disk), None).ok()?.0.identity
}

/// Reads the entire WAL and reports on its condition, without modifying it.
///
/// `applied` is the last entry in the checkpoint. Corruption at or below it is only a warning. Pass the default
/// to treat all corruption as data loss.
///
/// # Errors
///
/// Returns an error if a read fails, or if a segment is too large, has an unsupported format, or belongs to a
/// different member than the others. Corruption is described in the report and is not an error.
pub fn check(disk: &mut dyn Disk, applied: EntryId) -> Result<Report, RecoverError> {
    let disk = &mut LenientDisk::new(disk);
    let mut scan = full_scan(disk, None)?;
    scan.unreadable = disk.unreadable().clone();
    let chain = follow(&scan, applied.index);
    let last = chain.accepted.last();
    let from_index = last.map_or(0, |last| last.header.last_index).max(applied.index).saturating_add(1);
    let result = match chain.corruption {
        _ if chain.is_index_behind => CheckResult::IndexBehind,
        _ if let Some(lost) = chain.lost_segment => CheckResult::Lost { lost, from_index },
        None if last.is_none() && applied.index > 0 => CheckResult::Empty,
        None if last.is_some_and(|last| last.header.flags & flags::RECOVERING != 0) => {
            CheckResult::Recovering
        }
        None => CheckResult::Intact,
        Some((file, offset, block)) => CheckResult::Corrupt {
            file,
            offset,
            block,
            from_index,
            to_index: scan.highest_acknowledged(last, 0).index,
        },
    };
    Ok(Report { durable_watermark: scan.durable_watermark(), warnings: chain.warnings, result })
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

/// Starts a new incarnation, with the given `nonce`, that supersedes all blocks from the first corrupt one onward.
///
/// The WAL then counts as intact although it may lack acknowledged entries, which is why only an overlay is accepted.
/// `applied` is the last entry in the checkpoint.
///
/// # Errors
///
/// Returns an error if the WAL cannot be read, or does not belong to the checkpoint.
pub fn restart_after_loss(
    disk: &mut OverlayDisk<'_>,
    identity: Identity,
    applied: EntryId,
    config: Config,
    nonce: u64,
) -> Result<(), RecoverError> {
    let recovered = recover_with_policy(disk, identity, applied, LossPolicy::Accept, &|| ())?;
    open(disk, &recovered, config, nonce).map(drop)
}

impl fmt::Display for CheckResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CheckResult::Intact => write!(f, "the WAL is intact"),
            CheckResult::Lost { lost, from_index } => {
                write!(f, "{lost}, so entries from {from_index} onward may be lost")
            }
            CheckResult::Empty => {
                write!(f, "the WAL is missing, so any entries that index.db lacks are lost")
            }
            CheckResult::IndexBehind => write!(
                f,
                "index.db is missing, empty or an older copy, and the WAL no longer holds the entries that it lacks"
            ),
            CheckResult::Recovering => write!(
                f,
                "the server has found acknowledged entries or votes to be missing, and has not yet fetched them \
                 from its cluster"
            ),
            CheckResult::Corrupt { file, offset, block, from_index, to_index } => write!(
                f,
                "acknowledged block {block} at offset {offset} of {file} cannot be read, so entries {from_index} to \
                 {to_index} and all later ones may be lost"
            ),
        }
    }
}
