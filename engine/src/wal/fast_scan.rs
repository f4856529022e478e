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
use super::layout::{HEAD_BYTES, HEADER_BYTES, Header, flags};
use super::reader::Reader;
use super::recover::RecoverError;
use super::scan::{Body, Broken, Found, Known, Seen, Survey, scan_from, scan_segment, survey_heads};
use crate::disk::Disk;

/// Segments are skipped only if they total at least this many bytes. Reading less than that is cheap, and can
/// detect bit rot in them.
const LEFT_OUT_BYTES_MIN: u64 = 4 << 20;

/// After a skipped block of at least this many bytes, the next header is read without readahead.
const LEAP_BYTES_MIN: u32 = 128 << 10;

/// Scans the WAL of `identity` for a member whose checkpoint contains all entries up to index `applied`.
pub(super) fn survey_above(
    disk: &mut dyn Disk,
    identity: Identity,
    applied: u64,
) -> Result<Survey, RecoverError> {
    let (mut survey, heads) = survey_heads(disk, Some(identity))?;
    let known = Known::by(&survey, &heads).expect("the scan was given an identity");
    let ground = Ground { segments: survey.segments.clone(), heads, known, applied };
    if let Some(blocks) = ground.walk(disk, LEFT_OUT_BYTES_MIN)? {
        ground.take(disk, blocks, &mut survey)?;
    }
    if !ground.has_ended(disk, &survey)? {
        ground.search(disk, &mut survey)?;
    }
    survey.judge_heads();
    Ok(survey)
}

/// The inputs of the fast scan, gathered from the directory listing and the head blocks.
struct Ground {
    /// The number and length in bytes of each segment, in ascending order.
    segments: Vec<(u64, u64)>,
    /// The head block of each segment, or `None` if neither it nor its copy is valid.
    heads: Vec<Option<Found>>,
    known: Known,
    /// The index of the applied entry.
    applied: u64,
}

impl Ground {
    /// Walks the chain from the newest usable anchor, or else from the first segment. Returns `None` if there
    /// is no head block to start at.
    ///
    /// An anchor is used only if it skips at least `skipped_bytes_min` bytes.
    fn walk(&self, disk: &mut dyn Disk, left_out_min: u64) -> Result<Option<Vec<Found>>, RecoverError> {
        let left_out = |nth: usize| self.segments[..nth].iter().map(|&(_, len)| len).sum::<u64>();
        let anchors = self.heads.iter().enumerate().rev().filter(|&(nth, head)| {
            nth > 0
                && left_out(nth) >= left_out_min
                && head.as_ref().is_some_and(|head| self.stands_for_all_before(nth, head))
        });
        for anchor in anchors.filter_map(|(_, head)| head.as_ref()) {
            let blocks = self.walk_from(disk, anchor)?;
            // All blocks before the anchor must be known to be durable. Otherwise one of them could be torn,
            // and a later recovery from the older checkpoint would find a gap there.
            let before = anchor.start.map_or(0, |start| start.cut.saturating_sub(1));
            if proven(&blocks) >= before {
                return Ok(Some(blocks));
            }
        }
        let front = self.heads.first().and_then(Option::as_ref);
        let front = front.filter(|head| head.read_at == head.offset && !self.may_be_void(head));
        front.map(|head| self.walk_from(disk, head)).transpose()
    }

    /// Returns whether `head`, the head block of segment `nth`, makes all earlier segments unnecessary.
    ///
    /// The checkpoint must contain all entries up to `head`, and `head` must not be torn, superseded or
    /// stale. A recycled segment has a stale head block until it is written again. Staleness is detected by
    /// comparing block numbers with those of earlier segments, so at least one of them must have a valid head
    /// block.
    fn stands_for_all_before(&self, nth: usize, head: &Found) -> bool {
        let mut older = self.heads[..nth].iter().flatten().map(|other| other.header.number).peekable();
        let is_new = older.peek().is_some() && older.all(|number| number < head.header.number);
        head.read_at == head.offset && is_new && !self.may_be_void(head) && self.is_below(&head.header)
    }

    /// Returns whether the frames of a block are unnecessary, provided that the block was durable.
    fn is_below(&self, header: &Header) -> bool {
        header.last_index <= self.applied && header.flags & flags::NO_FSYNC == 0
    }

    /// Returns whether a later incarnation may have cut the WAL before this block.
    ///
    /// Head blocks that may be torn are included. That errs on the side of ending the walk early and leaving
    /// the decision to [`super::chain`].
    fn may_be_void(&self, found: &Found) -> bool {
        self.heads.iter().flatten().any(|head| head.cuts(found))
    }

    /// Returns `head` and all blocks that continue the chain from it, across segments.
    fn walk_from(&self, disk: &mut dyn Disk, head: &Found) -> Result<Vec<Found>, RecoverError> {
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
        blocks: &mut Vec<Found>,
    ) -> Result<(), RecoverError> {
        let mut reader = self.reader(disk, segment);
        while let Some(next) =
            self.beside(&mut reader, blocks.last().expect("the walk starts with a head block"))?
        {
            blocks.push(next);
        }
        Ok(())
    }

    /// Returns the block directly after `last` in the same segment, if it continues the chain.
    fn beside(&self, reader: &mut Reader, last: &Found) -> Result<Option<Found>, RecoverError> {
        let at = last.end();
        if at + HEADER_BYTES as u64 > reader.end {
            return Ok(None);
        }
        reader.leaps = matches!(last.body, Body::Unread) && last.header.length >= LEAP_BYTES_MIN;
        let bytes = reader.bytes(at, HEADER_BYTES)?;
        let Ok((header, header_crc)) = Header::decode(&bytes) else {
            return Ok(None);
        };
        let continues = header.identity == self.known.identity
            && self.known.nonces.contains(&header.nonce)
            && header.start == last.header.start
            && header.number == last.header.number + 1
            && header.previous == last.header_crc
            && at + u64::from(header.length) <= reader.end;
        if !continues {
            return Ok(None);
        }
        let body = match self.is_below(&header) {
            true => Body::Unread,
            false => match reader.body(at, &header)? {
                Some(body) => Body::Here(body),
                None => return Ok(None),
            },
        };
        let (segment, offset, read_at, start) = (reader.segment, at, at, None);
        let next = Found { header, header_crc, segment, offset, read_at, start, body };
        Ok((!self.may_be_void(&next)).then_some(next))
    }

    /// Returns the head block that continues the chain after `last`.
    ///
    /// It belongs either to the same incarnation or to a later one that cut the WAL at this point. A head
    /// block of which only the copy is valid is left for [`ScanContext::scan_remainder`].
    fn next_head(&self, last: &Found) -> Option<&Found> {
        let number = last.header.number + 1;
        let follows = |head: &&Found| head.header.previous == last.header_crc && head.segment > last.segment;
        let heads = || self.heads.iter().flatten().filter(follows);
        let same_start =
            |head: &&Found| head.header.start == last.header.start && head.header.number == number;
        let cuts_here = |head: &&Found| {
            head.header.start > last.header.start && head.start.is_some_and(|start| start.cut == number)
        };
        heads()
            .filter(|head| !self.may_be_void(head))
            .find(same_start)
            .or_else(|| heads().filter(cuts_here).max_by_key(|head| head.header.start))
            .filter(|head| head.read_at == head.offset && !self.may_be_void(head))
    }

    /// Adds the walked blocks to the scan result, after reading and verifying the skipped frames that turn
    /// out to be needed. Blocks that fail verification are left out.
    fn take(
        &self,
        disk: &mut dyn Disk,
        mut blocks: Vec<Found>,
        survey: &mut Survey,
    ) -> Result<(), RecoverError> {
        survey.first_segment = blocks[0].segment;
        blocks.iter().for_each(|found| survey.note(&found.header));
        // A configuration is stored only in frames, so a block that holds one must be read. The exception is
        // the last block of a segment, because the next head block repeats the configuration.
        let configures =
            |pair: &[Found]| pair[1].start.is_none() && pair[1].header.flags & flags::AFTER_CONF_STATE != 0;
        let mut doubtful: Vec<usize> =
            blocks.windows(2).enumerate().filter(|(_, pair)| configures(pair)).map(|(nth, _)| nth).collect();
        loop {
            // Removing a corrupt block can lower the watermark, so recompute it on each pass.
            let proven = proven(&blocks);
            let nth = doubtful.pop().or_else(|| {
                let unread = |found: &Found| matches!(found.body, Body::Unread);
                blocks.iter().rposition(|found| unread(found) && found.header.number > proven)
            });
            let Some(nth) = nth else { break };
            let block = &blocks[nth];
            match block.read_body(disk)? {
                Some(body) => blocks[nth].body = Body::Here(body),
                None => {
                    // A corrupt last block is reported by `scan_remainder`, which starts at its offset.
                    if nth + 1 < blocks.len() {
                        let (file, offset, reason) =
                            (block.file(), block.offset, "the block body is corrupt");
                        survey.broken.push(Broken { file, offset, reason });
                    }
                    blocks.remove(nth);
                }
            }
        }
        survey.live = blocks;
        Ok(())
    }

    /// Returns whether the walk ended at a graceful shutdown and there is no sign of a later incarnation.
    fn has_ended(&self, disk: &mut dyn Disk, survey: &Survey) -> Result<bool, RecoverError> {
        let Some(last) = survey.live.last().filter(|last| last.header.flags & flags::CLEAN != 0) else {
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
            reader.leaps = true;
            let at = HEAD_BYTES as u64;
            if at + HEADER_BYTES as u64 > reader.end {
                continue;
            }
            match self.known.look(&mut reader, at)? {
                Seen::Block(header, _) if !is_newer(&header) => {}
                Seen::Nothing => {}
                _ => return Ok(false),
            }
        }
        Ok(true)
    }

    /// Examines every block boundary after the last walked block, or in the whole WAL if there is none.
    fn search(&self, disk: &mut dyn Disk, survey: &mut Survey) -> Result<(), RecoverError> {
        let last = survey.live.last().map(|last| (last.segment, last.end()));
        for (&(number, _), head) in self.segments.iter().zip(&self.heads) {
            let mut reader = self.reader(disk, number);
            match last {
                Some((segment, _)) if number < segment => {}
                Some((segment, end)) if number == segment => {
                    scan_from(&mut reader, end, &self.known, survey)?;
                }
                _ => scan_segment(&mut reader, head.clone(), &self.known, survey)?,
            }
        }
        Ok(())
    }

    fn reader<'a>(&self, disk: &'a mut dyn Disk, segment: u64) -> Reader<'a> {
        let nth = self.segments.binary_search_by_key(&segment, |&(number, _)| number);
        Reader::new(disk, segment, self.segments[nth.expect("the segment is in the directory listing")].1)
    }
}

/// Returns the durable watermark according to the given blocks.
fn proven(blocks: &[Found]) -> u64 {
    blocks.iter().map(|found| found.header.durable_upto).max().unwrap_or(0)
}
