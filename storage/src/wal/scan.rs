//! Finds the valid blocks in the WAL's segments. [`super::chain`] then decides which of them to accept.
//!
//! A scan examines every 4 KiB boundary that is not inside a valid block. A block is valid if its header and
//! body checksums are correct, it has the expected cluster and member IDs, and its nonce is *known*, meaning
//! that it appears in a head block. Client data is never stored at the location of a head block. Without the
//! nonce check, a value that imitates a block could be mistaken for one after the real block around it was
//! corrupted.
//!
//! [`full_scan`] reads every segment and is used by `kontiki utl verify`. Recovery uses
//! [`super::fast_scan`], which skips data that cannot affect the result.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::extent::BlockRun;
use super::frame::{self, Frame, SegmentStart};
use super::layout::{FORMAT, HEAD_BLOCK_BYTES, HEADER_BYTES, Header, HeaderError, SEGMENT_BYTES_MAX};
use super::manifest::{LostSegment, Manifest};
use super::reader::SegmentReader;
use super::recover::RecoverError;
use super::segment::Spare;
use super::{EntryId, Identity};
use crate::disk::{self, BLOCK_SIZE, Disk, FileName};

/// A block that a scan found to be valid, together with its location.
#[derive(Clone, Debug)]
pub(super) struct ValidBlock {
    pub header: Header,
    pub header_crc: u32,
    /// The number of the segment that contains the block.
    pub segment: u64,
    /// The offset of the block in the segment. After a misdirected write, this is not where the writer placed
    /// it.
    pub offset: u64,
    /// The offset from which the block was read. It differs from `offset` only for a head block that was read
    /// from its copy.
    pub read_at: u64,
    /// The segment start frame, if this is a head block.
    pub segment_start: Option<SegmentStart>,
    pub body: Body,
}

/// The extent to which the body of a block has been read.
#[derive(Clone, Debug)]
pub(super) enum Body {
    /// The body was skipped, because the checkpoint contains its entries and the block is known to have been
    /// durable.
    Skipped,
    /// The checksum of the body was verified, but the bytes were not kept.
    Verified,
    /// The checksum of the body was verified, and these are its bytes.
    Loaded(Bytes),
}

impl ValidBlock {
    /// Returns the offset directly after the block.
    pub(super) fn end(&self) -> u64 {
        self.offset + u64::from(self.header.length)
    }

    pub(super) fn file(&self) -> FileName {
        FileName::Wal(self.segment)
    }

    /// Returns the place from which the block can be read again.
    pub(super) fn run(&self) -> BlockRun {
        let Header { length, number, nonce, .. } = self.header;
        BlockRun { segment: self.segment, offset: self.read_at, len: length.into(), number, nonce }
    }

    /// Returns the body, reading it from the disk if necessary, or `None` if its checksum is wrong.
    pub(super) fn read_body(&self, disk: &mut dyn Disk) -> Result<Option<Bytes>, RecoverError> {
        if let Body::Loaded(body) = &self.body {
            return Ok(Some(body.clone()));
        }
        let at = self.read_at + HEADER_BYTES as u64;
        let body = disk::read(disk, self.file(), at, self.header.body_length as usize)?;
        Ok((crc32fast::hash(&body) == self.header.body_crc).then_some(body))
    }

    /// Returns whether this is the head block of a later incarnation that cut the WAL at or before `other`.
    pub(super) fn supersedes(&self, other: &ValidBlock) -> bool {
        let start = self.header.incarnation;
        self.segment_start.is_some_and(|SegmentStart { cut, .. }| {
            other.header.incarnation < start && other.header.number >= cut
        })
    }

    /// Returns the segment number and offset, which order blocks by their location in the WAL.
    pub(super) fn location(&self) -> (u64, u64) {
        (self.segment, self.offset)
    }
}

/// The location of a torn or corrupt block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct CorruptBlock {
    /// The segment that contains the block.
    pub file: FileName,
    /// The offset of the block in the file, in bytes.
    pub offset: u64,
}

/// The blocks and files found by a scan of the WAL, before any recovery decision is made.
#[derive(Default)]
pub(super) struct FullScan {
    /// The cluster and member that the WAL belongs to, if known.
    pub identity: Option<Identity>,
    /// The number and length in bytes of each segment, in ascending order.
    pub segments: Vec<(u64, u64)>,
    /// The number of the first segment that was scanned. The checkpoint contains the entries of all earlier
    /// segments.
    pub first_segment: u64,
    /// The number of each segment that has a valid head block, and the last index of the Raft log as of that block, in
    /// ascending order. Only a scan that skips segments fills this in.
    pub segment_starts: Vec<(u64, u64)>,
    pub spares: Vec<Spare>,
    /// The manifest, unless it is missing, invalid or another member's.
    pub manifest: Option<Manifest>,
    /// The segments of the manifest that are missing, truncated or zeroed, in ascending order.
    pub lost_segments: Vec<LostSegment>,
    /// The valid blocks that are not superseded, ordered by location.
    pub live: Vec<ValidBlock>,
    /// The valid blocks that a later incarnation cut off.
    pub superseded: Vec<ValidBlock>,
    pub corrupt_blocks: Vec<CorruptBlock>,
    /// The file and offset of each block that the device could not read. The caller of the scan fills this
    /// in.
    pub unreadable: BTreeSet<(FileName, u64)>,
    /// The locations of blocks that have correct checksums and the expected identity, but an unknown nonce
    /// and an incarnation later than any known one. Either their segment's head block and its copy were lost,
    /// or they are client data that imitates a block.
    pub orphans: Vec<(FileName, u64)>,
    /// The highest incarnation number in any block with a known nonce, including superseded blocks and torn
    /// head blocks, or in the manifest.
    pub incarnation_max: u64,
    /// The highest block number in any block with a known nonce, including superseded blocks and torn head
    /// blocks, or in the manifest.
    pub number_max: u64,
}

impl FullScan {
    /// Creates a result that lists the segments and spare files, and has no blocks yet.
    pub(super) fn from_files(files: Vec<(FileName, u64)>) -> FullScan {
        let mut scan = FullScan::default();
        for (file, len) in files {
            match file {
                FileName::Wal(number) => scan.segments.push((number, len)),
                FileName::WalSpare(number) => scan.spares.push(Spare { number, len }),
                _ => {}
            }
        }
        scan.segments.sort_unstable();
        scan.first_segment = scan.segments.first().map_or(0, |&(number, _)| number);
        scan
    }

    /// Removes torn head blocks and superseded blocks from `live`. Call this after all blocks have been
    /// found.
    pub(super) fn filter_blocks(&mut self) {
        self.drop_torn_heads();
        self.separate_superseded();
    }

    /// Updates the highest incarnation and block numbers with those of `header`.
    pub(super) fn update_maxima(&mut self, header: &Header) {
        self.incarnation_max = self.incarnation_max.max(header.incarnation);
        self.number_max = self.number_max.max(header.number);
    }

    /// Drops head blocks that were read from their copy, unless they are known to have been durable. The copy
    /// may replace a head block that was corrupted later, but not one that was torn.
    fn drop_torn_heads(&mut self) {
        let watermark = self.durable_watermark().max(self.recorded_durable_block());
        self.live.retain(|block| block.read_at == block.offset || block.header.number <= watermark);
    }

    /// Moves the blocks that a later incarnation cut off from `live` to `superseded`.
    fn separate_superseded(&mut self) {
        let heads: Vec<ValidBlock> =
            self.live.iter().filter(|block| block.segment_start.is_some()).cloned().collect();
        let is_superseded = |block: &ValidBlock| heads.iter().any(|head| head.supersedes(block));
        (self.superseded, self.live) = std::mem::take(&mut self.live).into_iter().partition(is_superseded);
    }

    /// Returns the durable watermark: all blocks up to this number were reported as durable.
    pub(super) fn durable_watermark(&self) -> u64 {
        self.live.iter().map(|block| block.header.durable_upto).max().unwrap_or(0)
    }

    /// Returns the highest block number that the manifest reports as durable, or 0 without a manifest.
    pub(super) fn recorded_durable_block(&self) -> u64 {
        self.manifest.as_ref().map_or(0, |manifest| manifest.durable_block)
    }

    /// Returns whether there is no sign that a block was ever written.
    pub(super) fn is_fresh(&self) -> bool {
        self.live.is_empty() && self.orphans.is_empty() && self.recorded_durable_block() == 0
    }

    /// Returns the headers of `newest`, the last accepted block, and of all valid blocks with higher numbers.
    /// They show how far the WAL once extended.
    pub(super) fn tail_headers<'a>(
        &'a self,
        newest: Option<&'a ValidBlock>,
    ) -> impl Iterator<Item = &'a Header> + Clone {
        let number = newest.map_or(0, |block| block.header.number);
        let later = self.live.iter().filter(move |block| block.header.number > number);
        newest.into_iter().chain(later).map(|block| &block.header)
    }

    /// Returns the highest entry index and the highest term recorded by `newest` and the valid blocks after
    /// it. The member may have acknowledged anything up to them.
    ///
    /// The index ignores blocks written in a term below `min_term`, because a Raft log that contains an entry
    /// of that term has no entries of lower terms after it.
    pub(super) fn highest_acknowledged(&self, newest: Option<&ValidBlock>, min_term: u64) -> EntryId {
        let counts = |header: &&Header| header.hard_state.term >= min_term;
        EntryId {
            index: self
                .tail_headers(newest)
                .filter(counts)
                .map(|header| header.last_index)
                .max()
                .unwrap_or(0),
            term: self.tail_headers(newest).map(|header| header.hard_state.term).max().unwrap_or(0),
        }
    }
}

/// Scans every segment completely. If `identity` is `None`, it is taken from the first valid head block.
pub(super) fn full_scan(disk: &mut dyn Disk, identity: Option<Identity>) -> Result<FullScan, RecoverError> {
    let (mut scan, heads) = scan_heads(disk, identity)?;
    let Some(matcher) = BlockMatcher::from_heads(&scan, &heads) else {
        return Ok(scan);
    };
    for (&(number, len), head) in scan.segments.clone().iter().zip(heads) {
        let mut reader = SegmentReader::new(disk, number, len);
        scan_segment(&mut reader, head, &matcher, &mut scan)?;
    }
    scan.filter_blocks();
    Ok(scan)
}

/// Lists the files, reads the head blocks, verifies that they all belong to the same member, and compares the
/// segments with the manifest.
pub(super) fn scan_heads(
    disk: &mut dyn Disk,
    identity: Option<Identity>,
) -> Result<(FullScan, Vec<Option<ValidBlock>>), RecoverError> {
    let files = disk.list()?;
    let manifest = Manifest::read(disk, &files, FileName::WalManifest)?;
    let mut scan = FullScan::from_files(files);
    let heads = read_heads(disk, &scan.segments)?;
    let first_identity = heads.iter().flatten().next().map(|head| head.header.identity);
    scan.identity = identity.or(first_identity).or(manifest.as_ref().map(|manifest| manifest.identity));
    let has_expected_identity = |block: &&ValidBlock| Some(block.header.identity) == scan.identity;
    if let Some(foreign) = heads.iter().flatten().find(|block| !has_expected_identity(block)) {
        return Err(RecoverError::WrongIdentity { file: foreign.file(), found: foreign.header.identity });
    }
    heads.iter().flatten().for_each(|head| scan.update_maxima(&head.header));
    if let Some(manifest) = manifest.filter(|manifest| Some(manifest.identity) == scan.identity) {
        let segments = scan.segments.iter().zip(&heads);
        let found: Vec<_> = segments.map(|(&(number, len), head)| (number, len, head.is_some())).collect();
        scan.lost_segments = manifest.find_lost(disk, &found)?;
        scan.incarnation_max = scan.incarnation_max.max(manifest.incarnation);
        scan.number_max = scan.number_max.max(manifest.durable_block);
        scan.manifest = Some(manifest);
    }
    Ok((scan, heads))
}

/// Reads the head block of each segment, falling back to its copy. The result is `None` for a segment in
/// which neither is valid.
pub(super) fn read_heads(
    disk: &mut dyn Disk,
    segments: &[(u64, u64)],
) -> Result<Vec<Option<ValidBlock>>, RecoverError> {
    segments.iter().map(|&(number, len)| read_head(disk, number, len)).collect()
}

fn read_head(disk: &mut dyn Disk, number: u64, len: u64) -> Result<Option<ValidBlock>, RecoverError> {
    let file = FileName::Wal(number);
    if len > SEGMENT_BYTES_MAX {
        return Err(RecoverError::SegmentLength { file, len });
    }
    // The scan uses the whole blocks of a truncated segment, so their head block must be read too.
    let len = len - len % BLOCK_SIZE as u64;
    if len < 2 * HEAD_BLOCK_BYTES as u64 {
        return Ok(None);
    }
    let mut formats = Vec::new();
    for read_at in [0, len - HEAD_BLOCK_BYTES as u64] {
        let bytes = disk::read(disk, file, read_at, HEAD_BLOCK_BYTES)?;
        match Header::decode(&bytes) {
            Err(HeaderError::Format(format)) => return Err(RecoverError::Format { file, format }),
            Err(HeaderError::Checksum(format)) if format != FORMAT => formats.push(format),
            _ => {}
        }
        if let Some((header, header_crc)) = valid_block(&bytes) {
            let body = bytes.slice(HEADER_BYTES..HEADER_BYTES + header.body_length as usize);
            let start = decode_segment_start(&body);
            if start.is_some() {
                let body = Body::Loaded(body);
                return Ok(Some(ValidBlock {
                    header,
                    header_crc,
                    segment: number,
                    offset: 0,
                    read_at,
                    segment_start: start,
                    body,
                }));
            }
        }
    }
    // A newer format may store its checksum elsewhere. If both copies fail the checksum but show the same
    // unknown format number, that is a newer format and not bit rot.
    match formats[..] {
        [format, copy] if format == copy => Err(RecoverError::Format { file, format }),
        _ => Ok(None),
    }
}

fn decode_segment_start(body: &Bytes) -> Option<SegmentStart> {
    match frame::decode(body).ok()?.first() {
        Some(&Frame::SegmentStart(start)) => Some(start),
        _ => None,
    }
}

/// The criteria by which a scan recognizes blocks of this WAL.
pub(super) struct BlockMatcher {
    pub identity: Identity,
    /// The nonces of all valid head blocks.
    pub nonces: BTreeSet<u64>,
    /// The highest incarnation number of any valid head block.
    incarnation_max: u64,
}

/// Scans a whole segment, whose head block has already been read.
pub(super) fn scan_segment(
    reader: &mut SegmentReader,
    head: Option<ValidBlock>,
    matcher: &BlockMatcher,
    scan: &mut FullScan,
) -> Result<(), RecoverError> {
    let Some(head) = head else {
        return scan_segment_from(reader, 0, matcher, scan);
    };
    if head.read_at != 0 {
        // The head block is corrupt or torn, and only its copy is intact.
        scan.corrupt_blocks.push(CorruptBlock { file: head.file(), offset: 0 });
    }
    let end = head.end();
    scan.live.push(head);
    scan_segment_from(reader, end, matcher, scan)
}

/// Examines every block boundary of a segment from offset `at` onward.
pub(super) fn scan_segment_from(
    reader: &mut SegmentReader,
    mut at: u64,
    matcher: &BlockMatcher,
    scan: &mut FullScan,
) -> Result<(), RecoverError> {
    let file = FileName::Wal(reader.segment);
    while at + BLOCK_SIZE as u64 <= reader.end {
        let offset = at;
        at += BLOCK_SIZE as u64;
        match matcher.classify(reader, offset)? {
            BoundaryContents::Nothing => {}
            BoundaryContents::Corrupt => scan.corrupt_blocks.push(CorruptBlock { file, offset }),
            BoundaryContents::Orphan => scan.orphans.push((file, offset)),
            BoundaryContents::Block(header, header_crc) => {
                scan.update_maxima(&header);
                at = offset + u64::from(header.length);
                let (segment, read_at) = (reader.segment, offset);
                let body = Body::Verified;
                scan.live.push(ValidBlock {
                    header,
                    header_crc,
                    segment,
                    offset,
                    read_at,
                    segment_start: None,
                    body,
                });
            }
        }
    }
    Ok(())
}

/// The contents found at a block boundary.
pub(super) enum BoundaryContents {
    /// Zeroes, or data that is not a block of this WAL.
    Nothing,
    /// A torn or corrupt block.
    Corrupt,
    /// See [`FullScan::orphans`].
    Orphan,
    /// A valid block, with its header and header CRC.
    Block(Header, u32),
}

impl BlockMatcher {
    /// Derives the criteria from the head blocks. Returns `None` if the identity of the WAL is unknown.
    pub(super) fn from_heads(scan: &FullScan, heads: &[Option<ValidBlock>]) -> Option<BlockMatcher> {
        let heads = || heads.iter().flatten().map(|head| &head.header);
        Some(BlockMatcher {
            identity: scan.identity?,
            nonces: heads().map(|head| head.nonce).collect(),
            incarnation_max: heads().map(|head| head.incarnation).max().unwrap_or(0),
        })
    }

    /// Classifies the data at offset `at` of a segment.
    pub(super) fn classify(
        &self,
        reader: &mut SegmentReader,
        at: u64,
    ) -> Result<BoundaryContents, RecoverError> {
        let (header, crc) = match Header::decode(&reader.bytes(at, HEADER_BYTES)?) {
            Ok(decoded) => decoded,
            Err(HeaderError::Checksum(_)) => return Ok(BoundaryContents::Corrupt),
            Err(_) => return Ok(BoundaryContents::Nothing),
        };
        if header.identity != self.identity {
            return Ok(BoundaryContents::Nothing);
        }
        let nonce_is_known = self.nonces.contains(&header.nonce);
        // An incarnation whose head block was lost is recognized by the block directly after the head block.
        // At any other offset, a block with an unknown nonce may be client data, and there may be a great
        // deal of it, so its body is not read.
        if !nonce_is_known && (header.incarnation <= self.incarnation_max || at != HEAD_BLOCK_BYTES as u64) {
            return Ok(BoundaryContents::Nothing);
        }
        let body_is_valid = reader.body(at, &header)?.is_some();
        Ok(match (body_is_valid, nonce_is_known) {
            (true, true) => BoundaryContents::Block(header, crc),
            (true, false) => BoundaryContents::Orphan,
            (false, true) => BoundaryContents::Corrupt,
            (false, false) => BoundaryContents::Nothing,
        })
    }
}

/// Returns the header and header CRC of the block at the start of `bytes`, if both of its checksums are
/// correct.
fn valid_block(bytes: &[u8]) -> Option<(Header, u32)> {
    let (header, crc) = Header::decode(bytes).ok()?;
    let body = bytes.get(HEADER_BYTES..HEADER_BYTES + header.body_length as usize)?;
    (header.length as usize <= bytes.len() && crc32fast::hash(body) == header.body_crc)
        .then_some((header, crc))
}
