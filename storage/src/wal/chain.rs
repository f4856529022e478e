//! Decides which of the valid blocks found by a scan make up the WAL.
//!
//! Each block header contains the CRC of the previous header, so the blocks form a chain. This module follows
//! the chain from the first head block and classifies each gap as a torn tail, as harmless corruption of
//! entries that the checkpoint already contains, or as a loss of acknowledged data. The chain cannot show
//! that its own end is missing, so the end is compared with the manifest and the checkpoint. This module
//! performs no I/O.

use std::collections::BTreeMap;

use super::layout::flags;
use super::manifest::{LostSegment, SegmentDamage};
use super::scan::{FullScan, ValidBlock};
use crate::disk::FileName;
use crate::seeded;

/// The result of following the chain of blocks.
#[derive(Default)]
pub(super) struct Chain {
    /// The blocks that make up the WAL, in order.
    pub accepted: Vec<ValidBlock>,
    /// The file, offset and number of the first missing block, if acknowledged data above the applied entry
    /// may have been lost.
    pub corruption: Option<(FileName, u64, u64)>,
    /// The lost segment that caused `corruption`, or that held the end of the WAL.
    pub lost_segment: Option<LostSegment>,
    /// Whether the end of the WAL is lost. No block then shows how many entries and which votes are missing.
    pub is_end_lost: bool,
    /// Whether the index has gone back in time, and the WAL lacks entries that a later checkpoint had.
    pub is_index_behind: bool,
    /// Messages for the operator about problems that recovery can tolerate.
    pub warnings: Vec<String>,
}

/// Follows the chain through the blocks of a scan, and determines whether any segment that it needs is lost.
///
/// `applied` is the index of the applied entry. Corruption at or below it only causes the earlier part of the
/// WAL to be dropped.
pub(super) fn follow(scan: &FullScan, applied: u64) -> Chain {
    let mut chain = follow_blocks(scan, applied);
    let last = chain.accepted.last();
    // Valid blocks after a torn write were never acknowledged, but those after corruption may have been.
    let end = match chain.corruption {
        None => last,
        Some(_) => scan.live.iter().max_by_key(|block| block.header.number),
    };
    let mut lost_end = find_lost_end(scan, end, applied);
    seeded!(IgnoreLostSegment, lost_end = None);
    let first_segment = last.map_or(0, |last| last.segment);
    // If the first segment is lost, the chain may have started at the stale blocks of a recycled one.
    let in_gap = scan.lost_segments.iter().find(|lost| lost.segment >= first_segment);
    let in_gap = in_gap.or(scan.lost_segments.last());
    chain.is_end_lost = lost_end.is_some();
    let last_index = last.map_or(0, |last| last.header.last_index).max(applied);
    chain.is_index_behind = (chain.corruption.is_some() && is_index_behind(scan, last, end, applied))
        || scan.manifest.as_ref().is_some_and(|manifest| manifest.checkpoint > last_index);
    chain.lost_segment = chain.corruption.and(in_gap.copied()).or(lost_end);
    if chain.corruption.is_none() && !chain.is_end_lost {
        let harmless = scan.lost_segments.iter();
        chain.warnings.extend(harmless.map(|lost| format!("{lost}, but it held nothing that is needed")));
    }
    if scan.manifest.is_none() && !scan.is_fresh() {
        chain.warnings.push(format!(
            "{} is missing or invalid, so the loss of the last WAL segments cannot be detected until the \
             next start has rebuilt it",
            FileName::WalManifest
        ));
    }
    chain
}

/// Returns the segment to blame if the WAL may once have extended beyond `end`, its last surviving block.
fn find_lost_end(scan: &FullScan, end: Option<&ValidBlock>, applied: u64) -> Option<LostSegment> {
    let (number, segment) = end.map_or((0, 0), |end| (end.header.number, end.segment));
    let has_flag = |flag| end.is_some_and(|end| end.header.flags & flag != 0);
    let ends_early = |segment| LostSegment { segment, damage: SegmentDamage::EndsEarly };
    let later_lost = scan.lost_segments.iter().find(|lost| lost.segment >= segment).copied();
    if let Some(manifest) = &scan.manifest {
        if number < manifest.durable_block {
            let holder = scan.lost_segments.iter().find(|lost| lost.segment == manifest.durable_segment);
            return holder.copied().or(later_lost).or(Some(ends_early(manifest.durable_segment)));
        }
        // The writer may have moved on to any segment that was ready, unless it shut down gracefully or a
        // later incarnation has cut the WAL since the manifest was written.
        let is_final = has_flag(flags::CLEAN_SHUTDOWN)
            || end.is_some_and(|end| end.header.incarnation > manifest.incarnation);
        if later_lost.is_some() && !is_final {
            return later_lost;
        }
    }
    if let Some(lost) =
        end.filter(|_| !has_flag(flags::CLEAN_SHUTDOWN)).and_then(|end| find_unreadable(scan, end))
    {
        return Some(lost);
    }
    // A checkpoint contains only entries that were durable in the WAL, except with `--unsafe-no-fsync`.
    let is_behind = end.is_some_and(|end| end.header.last_index < applied) && !has_flag(flags::NO_FSYNC);
    is_behind.then(|| ends_early(segment))
}

/// Returns the unreadable place at which the block after `end` may have been. A power failure leaves readable
/// data, so such a block must not pass for a torn write.
fn find_unreadable(scan: &FullScan, end: &ValidBlock) -> Option<LostSegment> {
    let is_next_corrupt =
        scan.corrupt_blocks.iter().any(|corrupt| (corrupt.file, corrupt.offset) == (end.file(), end.end()));
    scan.unreadable.iter().find_map(|&(file, offset)| {
        let FileName::Wal(segment) = file else { return None };
        let may_hold_next = if segment == end.segment {
            offset == end.end() || (offset > end.end() && is_next_corrupt)
        } else {
            segment > end.segment && offset == 0
        };
        may_hold_next.then_some(LostSegment { segment, damage: SegmentDamage::Unreadable { offset } })
    })
}

/// Returns whether the entries that the WAL lacks were deleted deliberately, which means that the index has
/// gone back in time. `last` is the last accepted block, and `end` is the last surviving one.
fn is_index_behind(
    scan: &FullScan,
    last: Option<&ValidBlock>,
    end: Option<&ValidBlock>,
    applied: u64,
) -> bool {
    let Some(manifest) = &scan.manifest else { return false };
    // An older copy of the index may have been restored together with the manifest of that time.
    let is_outdated =
        end.is_some_and(|end| manifest.segments.iter().all(|&(number, _)| number < end.segment));
    applied < manifest.released || (last.is_none() && is_outdated)
}

fn follow_blocks(scan: &FullScan, applied: u64) -> Chain {
    let mut chain = Chain::default();
    for &(file, offset) in &scan.orphans {
        chain.warnings.push(format!(
            "ignoring the block at offset {offset} of {file}: the segment's head block and its copy are \
             both unreadable"
        ));
    }
    // The first segment of a new WAL is zero-filled, so an orphan cannot be stale data. If nothing but
    // orphans is left, a WAL existed and its head blocks have been lost.
    if let (true, Some(&(file, offset))) = (scan.live.is_empty(), scan.orphans.first()) {
        chain.corruption = Some((file, offset, 1));
        return chain;
    }
    let links = BlockIndex::new(scan);
    let watermark = scan.durable_watermark();
    // The location at which the next block is expected.
    let mut end = (scan.first_segment, 0);
    let mut misdirected: Vec<&ValidBlock> = Vec::new();
    loop {
        let last = chain.accepted.last();
        if let Some(next) = links.next(last, end) {
            // The WAL starts too late: entries between the applied entry and its first block are missing.
            if last.is_none() && next.header.first_index > applied.saturating_add(1) {
                chain.corruption = Some((next.file(), 0, next.header.number - 1));
                return chain;
            }
            if next.read_at != next.offset {
                chain.warnings.push(format!("the head block of {} is corrupt; using its copy", next.file()));
            }
            if last.is_none() || is_at_expected_location(next, last, end) {
                end = (next.segment, next.end());
            } else {
                chain.warnings.push(format!(
                    "block {} is at offset {} of {} instead of offset {} of {}; the disk misdirected the \
                     write, but the block is intact and is used",
                    next.header.number,
                    next.offset,
                    next.file(),
                    end.1,
                    FileName::Wal(end.0)
                ));
                misdirected.push(next);
                end.1 += u64::from(next.header.length);
            }
            chain.accepted.push(next.clone());
            continue;
        }
        // The chain is broken here. A missing block is a torn write if it is above the durable watermark and
        // no misdirected block overwrote it. The very first head block cannot be torn, because it was durable
        // before any other block was written.
        let missing = last.map_or(1, |last| last.header.number + 1);
        let torn = last.is_some() && missing > watermark && !is_overwritten(scan, &misdirected, end);
        let Some(resume) = links.resume(last, end).filter(|_| !torn) else {
            // There is no block to resume at. If the gap is not a torn write, then either a misdirected block
            // overwrote a block above the watermark, which may have been acknowledged, or the header that
            // reports the missing block as durable is located before it.
            let lost = missing > watermark || scan.highest_acknowledged(last, 0).index > applied;
            if last.is_some() && !torn && lost {
                chain.corruption = Some((FileName::Wal(end.0), end.1, missing));
            } else {
                warn_about_torn_tail(scan, last, end, &mut chain.warnings);
            }
            return chain;
        };
        let (file, offset) = first_corrupt_location(scan, last, end, resume);
        if resume.header.first_index > applied.saturating_add(1) {
            chain.corruption = Some((file, offset, missing));
            return chain;
        }
        chain.warnings.push(format!(
            "WAL segment {file} is corrupt at offset {offset}; the checkpoint contains the affected \
             entries, so the blocks before block {} are discarded",
            resume.header.number
        ));
        // The checkpoint contains everything that was lost, so restart the chain after the gap.
        end = (resume.segment, resume.end());
        chain.accepted.clear();
        chain.accepted.push(resume.clone());
    }
}

/// A location in the WAL: a segment number and a byte offset in that segment.
type Location = (u64, u64);

/// Returns whether `next` is at a correct location for the block that follows `last`.
///
/// A head block always is. Any other block may be at the expected location `end`, or directly after `last`.
/// The two differ when `last` was misdirected, or when it was the first correctly placed block after a
/// misdirected one.
fn is_at_expected_location(next: &ValidBlock, last: Option<&ValidBlock>, end: Location) -> bool {
    next.segment_start.is_some()
        || next.location() == end
        || last.is_some_and(|last| next.location() == (last.segment, last.end()))
}

/// Returns whether a misdirected block occupies space where a block starting at `end` may have been.
fn is_overwritten(scan: &FullScan, misdirected: &[&ValidBlock], end: Location) -> bool {
    let is_corrupt = scan
        .corrupt_blocks
        .iter()
        .any(|corrupt| (corrupt.file, corrupt.offset) == (FileName::Wal(end.0), end.1));
    misdirected
        .iter()
        .any(|block| block.segment == end.0 && block.end() > end.1 && (block.offset <= end.1 || is_corrupt))
}

/// An index of the valid blocks, used to find the successor of a block.
struct BlockIndex<'a> {
    /// The blocks by number. A number can occur more than once after a misdirected write.
    by_number: BTreeMap<u64, Vec<&'a ValidBlock>>,
    heads: Vec<&'a ValidBlock>,
    first_segment: u64,
    /// The block at the lowest location.
    first_block: Option<&'a ValidBlock>,
}

impl<'a> BlockIndex<'a> {
    fn new(scan: &'a FullScan) -> BlockIndex<'a> {
        let mut by_number: BTreeMap<u64, Vec<&ValidBlock>> = BTreeMap::new();
        for block in &scan.live {
            by_number.entry(block.header.number).or_default().push(block);
        }
        let heads = scan.live.iter().filter(|block| block.segment_start.is_some()).collect();
        BlockIndex { by_number, heads, first_segment: scan.first_segment, first_block: scan.live.first() }
    }

    /// Returns the block that follows `last`, or the first block of the WAL if `last` is `None`.
    ///
    /// The successor is either the next block of the same incarnation, or the head block of a later
    /// incarnation that cut the WAL at this point. The incarnation, the block number and the CRC of the
    /// previous header identify a block uniquely, regardless of its location. A block that is not at the
    /// expected location `end` was misdirected, but its contents are still valid.
    fn next(&self, last: Option<&ValidBlock>, end: Location) -> Option<&'a ValidBlock> {
        let Some(last) = last else {
            // An interrupted first startup may have left a segment without a head block in front of the one
            // that holds the very first block. Behind another head block, that block is stale.
            let is_first =
                |block: &&&ValidBlock| block.segment == self.first_segment || block.header.previous == 0;
            return self.heads.first().filter(is_first).copied();
        };
        let number = last.header.number + 1;
        let follows = |block: &&&ValidBlock| block.header.previous == last.header_crc;
        let same_incarnation = self.by_number.get(&number).into_iter().flatten();
        let same_incarnation = same_incarnation
            .filter(follows)
            .filter(|block| block.header.incarnation == last.header.incarnation);
        let cuts_here = |block: &&&ValidBlock| {
            block.header.incarnation > last.header.incarnation
                && block.segment_start.is_some_and(|start| start.cut == number)
        };
        same_incarnation
            .max_by_key(|block| is_at_expected_location(block, Some(last), end))
            .or_else(|| {
                let cuts = self.heads.iter().filter(follows).filter(cuts_here);
                cuts.max_by_key(|block| block.header.incarnation)
            })
            .copied()
    }

    /// Returns the first valid block after the gap that follows `last`. The gap starts at `end`.
    fn resume(&self, last: Option<&ValidBlock>, end: Location) -> Option<&'a ValidBlock> {
        // The lowest block number is no guide to the start, because recycled segments hold stale blocks.
        let Some(last) = last else { return self.first_block };
        let later = self.by_number.range(last.header.number + 1..).flat_map(|(_, block)| block);
        later.copied().find(|block| block.location() >= end)
    }
}

/// Returns the file and offset to report for the gap between `last` and `resume`. This is the first corrupt
/// block in the gap or, if there is none, the expected location of the missing block.
fn first_corrupt_location(
    scan: &FullScan,
    last: Option<&ValidBlock>,
    end: Location,
    resume: &ValidBlock,
) -> (FileName, u64) {
    let from = last.map_or((0, 0), |_| end);
    let expected = last.map_or((FileName::Wal(resume.segment), 0), |_| (FileName::Wal(end.0), end.1));
    let between = scan.corrupt_blocks.iter().find(|corrupt| {
        let FileName::Wal(segment) = corrupt.file else { return false };
        let location = (segment, corrupt.offset);
        location >= from && location < resume.location()
    });
    between.map_or(expected, |corrupt| (corrupt.file, corrupt.offset))
}

/// Adds a warning if the chain ends in a torn write or if valid blocks after its end are discarded.
fn warn_about_torn_tail(
    scan: &FullScan,
    last: Option<&ValidBlock>,
    end: Location,
    warnings: &mut Vec<String>,
) {
    if last.is_none() {
        return;
    }
    let discarded = scan.tail_headers(last).count() - 1;
    let (file, offset) = (FileName::Wal(end.0), end.1);
    let torn = scan.corrupt_blocks.iter().any(|corrupt| corrupt.file == file && corrupt.offset == offset);
    if torn || discarded > 0 {
        warnings.push(format!(
            "WAL segment {file} ends in a torn write at offset {offset}; discarding it and {discarded} later \
             blocks, which were never acknowledged"
        ));
    }
}
