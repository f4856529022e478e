//! Scans the WAL for recovery, skipping data that the checkpoint already contains.
//!
//! The result leads to the same recovery decision as the full scan in [`super::scan`], but startup time does
//! not grow with the amount of WAL that is retained. The scan has four steps:
//!
//! 1. Read all head blocks and choose an *anchor*: the newest head block whose last entry is at or below the
//!    applied entry. It repeats the term, vote and configuration, so earlier segments are not needed.
//! 2. Walk forward from the anchor for as long as each block continues the chain at its expected location.
//!    For a block at or below the applied entry, only the header is read. Other blocks are read and verified,
//!    and their frames are kept for replay.
//! 3. Verify the frames of any skipped block that is above the durable watermark. Such a block may be torn,
//!    and a later recovery from the older checkpoint must find the same end of the WAL.
//! 4. Examine every 4 KiB boundary after the end of the walk, as the full scan does, to tell a torn tail from
//!    corruption. This step is skipped after a graceful shutdown.
//!
//! This module only decides which bytes to read. [`super::chain`] interprets the result.
//! `docs/internals/formats/wal.md` explains why skipping is safe.

use super::Identity;
use super::layout::{HEAD_BLOCK_BYTES, HEADER_BYTES, Header, flags};
use super::reader::SegmentReader;
use super::recover::RecoverError;
use super::scan::{
    BlockMatcher, Body, BoundaryContents, CorruptBlock, FullScan, ValidBlock, scan_heads, scan_segment,
    scan_segment_from,
};
use crate::disk::Disk;

/// Segments are skipped only if they total at least this many bytes. Reading less than that is cheap, and can
/// detect bit rot in them.
const SKIPPED_BYTES_MIN: u64 = 4 << 20;

/// After a skipped block of at least this many bytes, the next header is read without readahead.
const NO_READAHEAD_BYTES_MIN: u32 = 128 << 10;

/// Scans the WAL of `identity` for a member whose checkpoint contains all entries up to index `applied`.
///
/// `on_unapplied` is called for each block of the walk that has a later entry.
pub(super) fn fast_scan(
    disk: &mut dyn Disk,
    identity: Identity,
    applied: u64,
    on_unapplied: &dyn Fn(),
) -> Result<FullScan, RecoverError> {
    let (mut scan, heads) = scan_heads(disk, Some(identity))?;
    let matcher = BlockMatcher::from_heads(&scan, &heads).expect("the scan was given an identity");
    scan.segment_starts = heads.iter().flatten().map(|head| (head.segment, head.header.last_index)).collect();
    let context = ScanContext { segments: scan.segments.clone(), heads, matcher, applied, on_unapplied };
    if let Some(blocks) = context.walk(disk, SKIPPED_BYTES_MIN)? {
        context.add_walked_blocks(disk, blocks, &mut scan)?;
    }
    if !context.ends_with_shutdown(disk, &scan)? {
        context.scan_remainder(disk, &mut scan)?;
    }
    scan.filter_blocks();
    Ok(scan)
}

/// The inputs of the fast scan, gathered from the directory listing and the head blocks.
struct ScanContext<'a> {
    /// The number and length in bytes of each segment, in ascending order.
    segments: Vec<(u64, u64)>,
    /// The head block of each segment, or `None` if neither it nor its copy is valid.
    heads: Vec<Option<ValidBlock>>,
    matcher: BlockMatcher,
    /// The index of the applied entry.
    applied: u64,
    on_unapplied: &'a dyn Fn(),
}

impl ScanContext<'_> {
    /// Walks the chain from the newest usable anchor, or else from the first segment. Returns `None` if there
    /// is no head block to start at.
    ///
    /// An anchor is used only if it skips at least `skipped_bytes_min` bytes.
    fn walk(
        &self,
        disk: &mut dyn Disk,
        skipped_bytes_min: u64,
    ) -> Result<Option<Vec<ValidBlock>>, RecoverError> {
        let skipped_bytes = |nth: usize| self.segments[..nth].iter().map(|&(_, len)| len).sum::<u64>();
        let anchors = self.heads.iter().enumerate().rev().filter(|&(nth, head)| {
            nth > 0
                && skipped_bytes(nth) >= skipped_bytes_min
                && head.as_ref().is_some_and(|head| self.is_anchor(nth, head))
        });
        for anchor in anchors.filter_map(|(_, head)| head.as_ref()) {
            let blocks = self.walk_from(disk, anchor)?;
            // All blocks before the anchor must be known to be durable. Otherwise one of them could be torn,
            // and a later recovery from the older checkpoint would find a gap there.
            let last_before_anchor = anchor.segment_start.map_or(0, |start| start.cut.saturating_sub(1));
            if durable_watermark(&blocks) >= last_before_anchor {
                return Ok(Some(blocks));
            }
        }
        let first_head = self.heads.first().and_then(Option::as_ref);
        let first_head =
            first_head.filter(|head| head.read_at == head.offset && !self.may_be_superseded(head));
        first_head.map(|head| self.walk_from(disk, head)).transpose()
    }

    /// Returns whether `head`, the head block of segment `nth`, makes all earlier segments unnecessary.
    ///
    /// The checkpoint must contain all entries up to `head`, and `head` must not be torn, superseded or
    /// stale. A recycled segment has a stale head block until it is written again. Staleness is detected by
    /// comparing block numbers with those of earlier segments, so at least one of them must have a valid head
    /// block.
    fn is_anchor(&self, nth: usize, head: &ValidBlock) -> bool {
        let mut older = self.heads[..nth].iter().flatten().map(|other| other.header.number).peekable();
        let is_new = older.peek().is_some() && older.all(|number| number < head.header.number);
        head.read_at == head.offset
            && is_new
            && !self.may_be_superseded(head)
            && self.is_checkpointed(&head.header)
    }

    /// Returns whether the frames of a block are unnecessary, provided that the block was durable.
    fn is_checkpointed(&self, header: &Header) -> bool {
        header.last_index <= self.applied && header.flags & flags::NO_FSYNC == 0
    }

    /// Returns whether a later incarnation may have cut the WAL before this block.
    ///
    /// Head blocks that may be torn are included. That errs on the side of ending the walk early and leaving
    /// the decision to [`super::chain`].
    fn may_be_superseded(&self, block: &ValidBlock) -> bool {
        self.heads.iter().flatten().any(|head| head.supersedes(block))
    }

    /// Returns `head` and all blocks that continue the chain from it, across segments.
    fn walk_from(&self, disk: &mut dyn Disk, head: &ValidBlock) -> Result<Vec<ValidBlock>, RecoverError> {
        let mut blocks = vec![head.clone()];
        let mut next = Some(head);
        while let Some(head) = next {
            self.walk_segment(disk, head.segment, &mut blocks)?;
            next = self.next_head(blocks.last().expect("the walk starts with a head block"));
            blocks.extend(next.cloned());
        }
        Ok(blocks)
    }

    /// Appends the blocks of `segment` that continue the chain at their expected locations.
    fn walk_segment(
        &self,
        disk: &mut dyn Disk,
        segment: u64,
        blocks: &mut Vec<ValidBlock>,
    ) -> Result<(), RecoverError> {
        let mut reader = self.reader(disk, segment);
        while let Some(next) =
            self.next_in_segment(&mut reader, blocks.last().expect("the walk starts with a head block"))?
        {
            blocks.push(next);
        }
        Ok(())
    }

    /// Returns the block directly after `last` in the same segment, if it continues the chain.
    fn next_in_segment(
        &self,
        reader: &mut SegmentReader,
        last: &ValidBlock,
    ) -> Result<Option<ValidBlock>, RecoverError> {
        let at = last.end();
        if at + HEADER_BYTES as u64 > reader.end {
            return Ok(None);
        }
        reader.no_readahead =
            matches!(last.body, Body::Skipped) && last.header.length >= NO_READAHEAD_BYTES_MIN;
        let bytes = reader.bytes(at, HEADER_BYTES)?;
        let Ok((header, header_crc)) = Header::decode(&bytes) else {
            return Ok(None);
        };
        let continues = header.identity == self.matcher.identity
            && self.matcher.nonces.contains(&header.nonce)
            && header.incarnation == last.header.incarnation
            && header.number == last.header.number + 1
            && header.previous == last.header_crc
            && at + u64::from(header.length) <= reader.end;
        if !continues {
            return Ok(None);
        }
        if header.last_index > self.applied {
            (self.on_unapplied)();
        }
        let body = if self.is_checkpointed(&header) {
            Body::Skipped
        } else {
            match reader.body(at, &header)? {
                Some(body) => Body::Loaded(body),
                None => return Ok(None),
            }
        };
        let (segment, offset, read_at, start) = (reader.segment, at, at, None);
        let next = ValidBlock { header, header_crc, segment, offset, read_at, segment_start: start, body };
        Ok((!self.may_be_superseded(&next)).then_some(next))
    }

    /// Returns the head block that continues the chain after `last`.
    ///
    /// It belongs either to the same incarnation or to a later one that cut the WAL at this point. A head
    /// block of which only the copy is valid is left for [`ScanContext::scan_remainder`].
    fn next_head(&self, last: &ValidBlock) -> Option<&ValidBlock> {
        let number = last.header.number + 1;
        let follows =
            |head: &&ValidBlock| head.header.previous == last.header_crc && head.segment > last.segment;
        let heads = || self.heads.iter().flatten().filter(follows);
        let same_incarnation = |head: &&ValidBlock| {
            head.header.incarnation == last.header.incarnation && head.header.number == number
        };
        let cuts_here = |head: &&ValidBlock| {
            head.header.incarnation > last.header.incarnation
                && head.segment_start.is_some_and(|start| start.cut == number)
        };
        heads()
            .filter(|head| !self.may_be_superseded(head))
            .find(same_incarnation)
            .or_else(|| heads().filter(cuts_here).max_by_key(|head| head.header.incarnation))
            .filter(|head| head.read_at == head.offset && !self.may_be_superseded(head))
    }

    /// Adds the walked blocks to the scan result, after reading and verifying the skipped frames that turn
    /// out to be needed. Blocks that fail verification are left out.
    fn add_walked_blocks(
        &self,
        disk: &mut dyn Disk,
        mut blocks: Vec<ValidBlock>,
        scan: &mut FullScan,
    ) -> Result<(), RecoverError> {
        scan.first_segment = blocks[0].segment;
        blocks.iter().for_each(|block| scan.update_maxima(&block.header));
        // A configuration is stored only in frames, so a block that holds one must be read. The exception is
        // the last block of a segment, because the next head block repeats the configuration.
        let holds_conf_state = |pair: &[ValidBlock]| {
            pair[1].segment_start.is_none() && pair[1].header.flags & flags::AFTER_CONF_STATE != 0
        };
        let mut to_verify: Vec<usize> = blocks
            .windows(2)
            .enumerate()
            .filter(|(_, pair)| holds_conf_state(pair))
            .map(|(nth, _)| nth)
            .collect();
        loop {
            // Removing a corrupt block can lower the watermark, so recompute it on each pass.
            let watermark = durable_watermark(&blocks);
            let nth = to_verify.pop().or_else(|| {
                let unread = |block: &ValidBlock| matches!(block.body, Body::Skipped);
                blocks.iter().rposition(|block| unread(block) && block.header.number > watermark)
            });
            let Some(nth) = nth else { break };
            let block = &blocks[nth];
            match block.read_body(disk)? {
                Some(body) => blocks[nth].body = Body::Loaded(body),
                None => {
                    // A corrupt last block is reported by `scan_remainder`, which starts at its offset.
                    if nth + 1 < blocks.len() {
                        scan.corrupt_blocks.push(CorruptBlock { file: block.file(), offset: block.offset });
                    }
                    blocks.remove(nth);
                }
            }
        }
        scan.live = blocks;
        Ok(())
    }

    /// Returns whether the walk ended at a graceful shutdown and there is no sign of a later incarnation.
    fn ends_with_shutdown(&self, disk: &mut dyn Disk, scan: &FullScan) -> Result<bool, RecoverError> {
        let Some(last) = scan.live.last().filter(|last| last.header.flags & flags::CLEAN_SHUTDOWN != 0)
        else {
            return Ok(false);
        };
        for (&(number, _), head) in self.segments.iter().zip(&self.heads) {
            let is_newer = |header: &Header| header.number > last.header.number;
            if number <= last.segment {
                continue;
            }
            if head.as_ref().is_some_and(|head| is_newer(&head.header)) {
                return Ok(false);
            }
            // A later incarnation that lost both its head block and the copy can still be detected by its
            // second block.
            let mut reader = self.reader(disk, number);
            reader.no_readahead = true;
            let at = HEAD_BLOCK_BYTES as u64;
            if at + HEADER_BYTES as u64 > reader.end {
                continue;
            }
            match self.matcher.classify(&mut reader, at)? {
                BoundaryContents::Block(header, _) if !is_newer(&header) => {}
                BoundaryContents::Nothing => {}
                _ => return Ok(false),
            }
        }
        Ok(true)
    }

    /// Examines every block boundary after the last walked block, or in the whole WAL if there is none.
    fn scan_remainder(&self, disk: &mut dyn Disk, scan: &mut FullScan) -> Result<(), RecoverError> {
        let last = scan.live.last().map(|last| (last.segment, last.end()));
        for (&(number, _), head) in self.segments.iter().zip(&self.heads) {
            let mut reader = self.reader(disk, number);
            match last {
                Some((segment, _)) if number < segment => {}
                Some((segment, end)) if number == segment => {
                    scan_segment_from(&mut reader, end, &self.matcher, scan)?;
                }
                _ => scan_segment(&mut reader, head.clone(), &self.matcher, scan)?,
            }
        }
        Ok(())
    }

    fn reader<'a>(&self, disk: &'a mut dyn Disk, segment: u64) -> SegmentReader<'a> {
        let nth = self.segments.binary_search_by_key(&segment, |&(number, _)| number);
        SegmentReader::new(
            disk,
            segment,
            self.segments[nth.expect("the segment is in the directory listing")].1,
        )
    }
}

/// Returns the durable watermark according to the given blocks.
fn durable_watermark(blocks: &[ValidBlock]) -> u64 {
    blocks.iter().map(|block| block.header.durable_upto).max().unwrap_or(0)
}
