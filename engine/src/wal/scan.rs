//! Finds the valid blocks in the WAL's segments. [`super::chain`] then decides which of them to accept.
//!
//! A scan examines every 4 KiB boundary that is not inside a valid block. A block is valid if its header and
//! body checksums are correct, it has the expected cluster and member IDs, and its nonce is *known*, meaning
//! that it appears in a head block. Client data is never stored at the location of a head block. Without the
//! nonce check, a value that imitates a block could be mistaken for one after the real block around it was
//! corrupted.
//!
//! [`full_scan`] reads every segment and is used by `kontiki utl log check`. Recovery uses
//! [`super::fast_scan`], which skips data that cannot affect the result.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::frame::{self, Frame, Start};
use super::layout::{FORMAT, HEAD_BYTES, HEADER_BYTES, Header, HeaderError, SEGMENT_BYTES_MAX};
use super::reader::Reader;
use super::recover::RecoverError;
use super::segment::Spare;
use super::{EntryId, Identity};
use crate::disk::{self, BLOCK_SIZE, Disk, FileName};

/// A block that a scan found to be valid, together with its location.
#[derive(Clone, Debug)]
pub(super) struct Found {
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
    pub start: Option<Start>,
    pub body: Body,
}

/// The extent to which the body of a block has been read.
#[derive(Clone, Debug)]
pub(super) enum Body {
    /// The body was skipped, because the checkpoint contains its entries and the block is known to have been
    /// durable.
    Unread,
    /// The checksum of the body was verified, but the bytes were not kept.
    Right,
    /// The checksum of the body was verified, and these are its bytes.
    Here(Bytes),
}

impl Found {
    /// Returns the offset directly after the block.
    pub fn end(&self) -> u64 {
        self.offset + u64::from(self.header.length)
    }

    pub fn file(&self) -> FileName {
        FileName::Log(self.segment)
    }

    /// Returns the body, reading it from the disk if necessary, or `None` if its checksum is wrong.
    pub fn read_body(&self, disk: &mut dyn Disk) -> Result<Option<Bytes>, RecoverError> {
        if let Body::Here(body) = &self.body {
            return Ok(Some(body.clone()));
        }
        let at = self.read_at + HEADER_BYTES as u64;
        let body = disk::read(disk, self.file(), at, self.header.body_length as usize)?;
        Ok((crc32fast::hash(&body) == self.header.body_crc).then_some(body))
    }

    /// Returns whether this is the head block of a later incarnation that cut the WAL at or before `other`.
    pub fn cuts(&self, other: &Found) -> bool {
        let start = self.header.start;
        self.start.is_some_and(|Start { cut, .. }| other.header.start < start && other.header.number >= cut)
    }

    /// Returns the segment number and offset, which order blocks by their location in the WAL.
    pub fn place(&self) -> (u64, u64) {
        (self.segment, self.offset)
    }
}

/// The location of a torn or corrupt block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Broken {
    /// The segment that contains the block.
    pub file: FileName,
    /// The offset of the block in the file, in bytes.
    pub offset: u64,
    /// A description of the problem.
    pub reason: &'static str,
}

/// The blocks and files found by a scan of the WAL, before any recovery decision is made.
#[derive(Default)]
pub(super) struct Survey {
    /// The cluster and member that the WAL belongs to, if known.
    pub identity: Option<Identity>,
    /// The number and length in bytes of each segment, in ascending order.
    pub segments: Vec<(u64, u64)>,
    /// The number of the first segment that was scanned. The checkpoint contains the entries of all earlier
    /// segments.
    pub first_segment: u64,
    pub spares: Vec<Spare>,
    /// The valid blocks that are not superseded, ordered by location.
    pub live: Vec<Found>,
    /// The valid blocks that a later incarnation cut off.
    pub void: Vec<Found>,
    pub broken: Vec<Broken>,
    /// The locations of blocks that have correct checksums and the expected identity, but an unknown nonce
    /// and an incarnation later than any known one. Either their segment's head block and its copy were lost,
    /// or they are client data that imitates a block.
    pub orphans: Vec<(FileName, u64)>,
    /// The highest incarnation number in any block with a known nonce, including superseded blocks and torn
    /// head blocks.
    pub start_max: u64,
    /// The highest block number in any block with a known nonce, including superseded blocks and torn head
    /// blocks.
    pub number_max: u64,
}

impl Survey {
    /// Creates a result that lists the segments and spare files, and has no blocks yet.
    pub fn of_files(files: Vec<(FileName, u64)>) -> Survey {
        let mut survey = Survey::default();
        for (file, len) in files {
            match file {
                FileName::Log(number) => survey.segments.push((number, len)),
                FileName::LogSpare(number) => survey.spares.push(Spare { number, len }),
                FileName::History(_) | FileName::Index | FileName::Reserve | FileName::Incoming => {}
            }
        }
        survey.segments.sort_unstable();
        survey.first_segment = survey.segments.first().map_or(0, |&(number, _)| number);
        survey
    }

    /// Removes torn head blocks and superseded blocks from `live`. Call this after all blocks have been
    /// found.
    pub fn judge_heads(&mut self) {
        self.drop_torn_heads();
        self.set_void_apart();
    }

    /// Updates the highest incarnation and block numbers with those of `header`.
    pub fn note(&mut self, header: &Header) {
        self.start_max = self.start_max.max(header.start);
        self.number_max = self.number_max.max(header.number);
    }

    /// Drops head blocks that were read from their copy, unless they are known to have been durable. The copy
    /// may replace a head block that was corrupted later, but not one that was torn.
    fn drop_torn_heads(&mut self) {
        let proven = self.proven();
        self.live.retain(|found| found.read_at == found.offset || found.header.number <= proven);
    }

    /// Moves the blocks that a later incarnation cut off from `live` to `superseded`.
    fn set_void_apart(&mut self) {
        let heads: Vec<Found> = self.live.iter().filter(|found| found.start.is_some()).cloned().collect();
        let is_void = |found: &Found| heads.iter().any(|head| head.cuts(found));
        (self.void, self.live) = std::mem::take(&mut self.live).into_iter().partition(is_void);
    }

    /// Returns the durable watermark: all blocks up to this number were reported as durable.
    pub fn proven(&self) -> u64 {
        self.live.iter().map(|found| found.header.durable_upto).max().unwrap_or(0)
    }

    /// Returns the headers of `newest`, the last accepted block, and of all valid blocks with higher numbers.
    /// They show how far the WAL once extended.
    pub fn end<'a>(&'a self, newest: Option<&'a Found>) -> impl Iterator<Item = &'a Header> + Clone {
        let number = newest.map_or(0, |found| found.header.number);
        let later = self.live.iter().filter(move |found| found.header.number > number);
        newest.into_iter().chain(later).map(|found| &found.header)
    }

    /// Returns the highest entry index and the highest term recorded by `newest` and the valid blocks after
    /// it. The member may have acknowledged anything up to them.
    ///
    /// The index ignores blocks written in a term below `min_term`, because a Raft log that contains an entry
    /// of that term has no entries of lower terms after it.
    pub fn promised(&self, newest: Option<&Found>, since: u64) -> EntryId {
        let counts = |header: &&Header| header.hard_state.term >= since;
        EntryId {
            index: self.end(newest).filter(counts).map(|header| header.last_index).max().unwrap_or(0),
            term: self.end(newest).map(|header| header.hard_state.term).max().unwrap_or(0),
        }
    }
}

/// Scans every segment completely. If `identity` is `None`, it is taken from the first valid head block.
pub(super) fn survey(disk: &mut dyn Disk, identity: Option<Identity>) -> Result<Survey, RecoverError> {
    let (mut survey, heads) = survey_heads(disk, identity)?;
    let Some(known) = Known::by(&survey, &heads) else {
        return Ok(survey);
    };
    for (&(number, len), head) in survey.segments.clone().iter().zip(heads) {
        let mut reader = Reader::new(disk, number, len);
        scan_segment(&mut reader, head, &known, &mut survey)?;
    }
    survey.judge_heads();
    Ok(survey)
}

/// Lists the files, reads the head blocks, and verifies that they all belong to the same member.
pub(super) fn survey_heads(
    disk: &mut dyn Disk,
    identity: Option<Identity>,
) -> Result<(Survey, Vec<Option<Found>>), RecoverError> {
    let mut survey = Survey::of_files(disk.list()?);
    let heads = read_heads(disk, &survey.segments)?;
    let author = heads.iter().flatten().next().map(|head| head.header.identity);
    survey.identity = identity.or(author);
    let ours = |found: &&Found| Some(found.header.identity) == survey.identity;
    if let Some(stranger) = heads.iter().flatten().find(|found| !ours(found)) {
        return Err(RecoverError::WrongIdentity { file: stranger.file(), found: stranger.header.identity });
    }
    heads.iter().flatten().for_each(|head| survey.note(&head.header));
    Ok((survey, heads))
}

/// Reads the head block of each segment, falling back to its copy. The result is `None` for a segment in
/// which neither is valid.
pub(super) fn read_heads(
    disk: &mut dyn Disk,
    segments: &[(u64, u64)],
) -> Result<Vec<Option<Found>>, RecoverError> {
    segments.iter().map(|&(number, len)| read_head(disk, number, len)).collect()
}

fn read_head(disk: &mut dyn Disk, number: u64, len: u64) -> Result<Option<Found>, RecoverError> {
    let file = FileName::Log(number);
    if len > SEGMENT_BYTES_MAX {
        return Err(RecoverError::SegmentLength { file, len });
    }
    if !len.is_multiple_of(BLOCK_SIZE as u64) || len < 2 * HEAD_BYTES as u64 {
        return Ok(None);
    }
    let mut formats = Vec::new();
    for read_at in [0, len - HEAD_BYTES as u64] {
        let bytes = disk::read(disk, file, read_at, HEAD_BYTES)?;
        match Header::decode(&bytes) {
            Err(HeaderError::Format(format)) => return Err(RecoverError::Format { file, format }),
            Err(HeaderError::Checksum(format)) if format != FORMAT => formats.push(format),
            _ => {}
        }
        if let Some((header, header_crc)) = valid_block(&bytes) {
            let body = bytes.slice(HEADER_BYTES..HEADER_BYTES + header.body_length as usize);
            let start = start_of(&body);
            if start.is_some() {
                let body = Body::Here(body);
                return Ok(Some(Found {
                    header,
                    header_crc,
                    segment: number,
                    offset: 0,
                    read_at,
                    start,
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

fn start_of(body: &Bytes) -> Option<Start> {
    match frame::decode(body).ok()?.first() {
        Some(&Frame::Start(start)) => Some(start),
        _ => None,
    }
}

/// The criteria by which a scan recognizes blocks of this WAL.
pub(super) struct Known {
    pub identity: Identity,
    /// The nonces of all valid head blocks.
    pub nonces: BTreeSet<u64>,
    /// The highest incarnation number of any valid head block.
    start: u64,
}

/// Scans a whole segment, whose head block has already been read.
pub(super) fn scan_segment(
    reader: &mut Reader,
    head: Option<Found>,
    known: &Known,
    survey: &mut Survey,
) -> Result<(), RecoverError> {
    let Some(head) = head else {
        return scan_from(reader, 0, known, survey);
    };
    if head.read_at != 0 {
        let reason = "the head block is corrupt or torn, but its copy is intact";
        survey.broken.push(Broken { file: head.file(), offset: 0, reason });
    }
    let end = head.end();
    survey.live.push(head);
    scan_from(reader, end, known, survey)
}

/// Examines every block boundary of a segment from offset `at` onward.
pub(super) fn scan_from(
    reader: &mut Reader,
    mut at: u64,
    known: &Known,
    survey: &mut Survey,
) -> Result<(), RecoverError> {
    let file = FileName::Log(reader.segment);
    while at + BLOCK_SIZE as u64 <= reader.end {
        let offset = at;
        at += BLOCK_SIZE as u64;
        match known.look(reader, offset)? {
            Seen::Nothing => {}
            Seen::Broken(reason) => survey.broken.push(Broken { file, offset, reason }),
            Seen::Orphan => survey.orphans.push((file, offset)),
            Seen::Block(header, header_crc) => {
                survey.note(&header);
                at = offset + u64::from(header.length);
                let (segment, read_at) = (reader.segment, offset);
                let body = Body::Right;
                survey.live.push(Found { header, header_crc, segment, offset, read_at, start: None, body });
            }
        }
    }
    Ok(())
}

/// The contents found at a block boundary.
pub(super) enum Seen {
    /// Zeroes, or data that is not a block of this WAL.
    Nothing,
    /// A torn or corrupt block, with a description of the problem.
    Broken(&'static str),
    /// See [`FullScan::orphans`].
    Orphan,
    /// A valid block, with its header and header CRC.
    Block(Header, u32),
}

impl Known {
    /// Derives the criteria from the head blocks. Returns `None` if the identity of the WAL is unknown.
    pub fn by(survey: &Survey, heads: &[Option<Found>]) -> Option<Known> {
        let heads = || heads.iter().flatten().map(|head| &head.header);
        Some(Known {
            identity: survey.identity?,
            nonces: heads().map(|head| head.nonce).collect(),
            start: heads().map(|head| head.start).max().unwrap_or(0),
        })
    }

    /// Classifies the data at offset `at` of a segment.
    pub fn look(&self, reader: &mut Reader, at: u64) -> Result<Seen, RecoverError> {
        let (header, crc) = match Header::decode(&reader.bytes(at, HEADER_BYTES)?) {
            Ok(decoded) => decoded,
            Err(HeaderError::Checksum(_)) => return Ok(Seen::Broken("the block header is corrupt")),
            Err(_) => return Ok(Seen::Nothing),
        };
        if header.identity != self.identity {
            return Ok(Seen::Nothing);
        }
        let nonce_is_known = self.nonces.contains(&header.nonce);
        // An incarnation whose head block was lost is recognized by the block directly after the head block.
        // At any other offset, a block with an unknown nonce may be client data, and there may be a great
        // deal of it, so its body is not read.
        if !nonce_is_known && (header.start <= self.start || at != HEAD_BYTES as u64) {
            return Ok(Seen::Nothing);
        }
        let whole = reader.body(at, &header)?.is_some();
        Ok(match whole {
            true if nonce_is_known => Seen::Block(header, crc),
            true => Seen::Orphan,
            false if nonce_is_known => Seen::Broken("the block body is corrupt"),
            false => Seen::Nothing,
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
