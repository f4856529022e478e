//! Recovers the Raft state from the WAL at startup, or reports why that is not safe.
//!
//! Recovery has five steps:
//!
//! 1. Scan the segments for valid blocks, skipping those that the checkpoint makes
//!    unnecessary. The highest `durable_upto` in their headers is the *durable watermark*.
//! 2. Follow the chain from the first head block. Each block must follow its predecessor by
//!    block number and header CRC, or be the head block of a later incarnation that cut the WAL at exactly
//!    that point. A block is accepted even if the disk wrote it to the wrong location.
//! 3. Classify the first missing block. If it is above the watermark, it is a torn write and the WAL ends
//!    before it. Otherwise it is corruption. If the checkpoint contains all entries that were lost, the chain
//!    resumes at the next valid block. If not, acknowledged data is gone: the only voter of a cluster fails
//!    to start, and any other member keeps the blocks before the gap and becomes
//!    [`RecoveryStatus::Recovering`]. The same happens if the manifest or the checkpoint shows that the end
//!    of the WAL is lost.
//! 4. Replay the accepted blocks to obtain the entries, configuration and hard state.
//! 5. Sync every segment. After a process crash, the data that was just read may exist only in a cache. The
//!    directory is synced later, when [`super::open()`] renames the new segment.

use bytes::Bytes;

use super::chain::{Chain, follow};
pub use super::error::{RecoverError, ReplayError};
use super::extent::DurableBlock;
use super::fast_scan::fast_scan;
use super::frame;
use super::layout::flags;
use super::loss::{Loss, WalLoss};
use super::manifest::Manifest;
use super::older::OlderBlocks;
use super::replay::{Replay, Replayed};
use super::scan::{Body, FullScan, ValidBlock, read_heads, scan_heads};
use super::segment::{Segment, Spare};
use super::{Entry, EntryId, HardState, Identity};
use crate::disk::lenient::LenientDisk;
use crate::disk::{Disk, FileName, Op};
use crate::seeded;

/// Specifies whether other members hold copies of the data, which determines how data loss is handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Voters {
    /// This member is the only voter, so lost entries cannot be fetched again.
    Single,
    /// Other voters exist, so lost entries can be fetched again from the leader.
    Multiple,
}

/// Whether the member still has everything that it acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecoveryStatus {
    /// No acknowledged entry or vote is missing.
    Intact,
    /// Acknowledged entries or votes have been lost.
    ///
    /// Until its log matches the leader's beyond `recovery_target`, the member must not vote or serve reads,
    /// and its acknowledgements must not count toward a quorum.
    Recovering {
        /// The highest index and the highest term that the member is known to have acknowledged, or
        /// [`UNKNOWN_TARGET`].
        recovery_target: EntryId,
    },
}

/// The recovery target of a member that does not know how much it has lost. It is higher than any other.
pub const UNKNOWN_TARGET: EntryId = EntryId { index: u64::MAX, term: u64::MAX };

/// The state recovered from a WAL. Pass it to [`super::open()`] to continue writing.
#[derive(Clone, Debug)]
pub struct Recovered {
    /// The cluster and member that the WAL belongs to.
    pub identity: Identity,
    /// The last term and vote that were written. The commit index is that of the last replayed block, clamped to
    /// the range from the applied entry to the last entry.
    pub hard_state: HardState,
    /// The last Raft configuration that was written.
    ///
    /// This is `None` for a new WAL, or if the part of the WAL that held it was dropped because of
    /// corruption. The checkpoint then provides the configuration as of the applied entry.
    pub conf_state: Option<Bytes>,
    /// The applied entry, which directly precedes the first of `entries`.
    pub boundary: EntryId,
    /// The consecutive entries after `boundary`.
    pub entries: Vec<Entry>,
    /// Whether acknowledged data is missing.
    pub status: RecoveryStatus,
    /// Whether the previous process shut down gracefully and recovery found no problems.
    pub clean_shutdown: bool,
    /// Whether the WAL is new: there were no segments, or the first block never became durable.
    pub fresh: bool,
    /// Messages for the operator about problems that recovery tolerated.
    pub warnings: Vec<String>,
    /// The highest incarnation number found. The next incarnation uses this number plus one.
    pub incarnation: u64,
    /// The number for the next block, which is higher than any block number found.
    pub next_block: u64,
    /// The block number after that of the last accepted block. The next incarnation supersedes all existing
    /// blocks from this number onward.
    pub cut: u64,
    /// The header CRC of the last accepted block.
    pub(super) header_crc: u32,
    /// The accepted blocks whose frames were replayed, in order. They contain all of `entries`.
    pub(super) blocks: Vec<DurableBlock>,
    /// The blocks for [`Recovered::read_older_entries`].
    pub(super) older: OlderBlocks,
    /// The segments to retain, oldest first: those with accepted blocks, and any that precede them.
    pub segments: Vec<Segment>,
    /// Later segments that hold no accepted block, because they were prepared but never written or were cut
    /// off. They are recycled before any other segment once the new head block is durable and, after a loss,
    /// once there is a leader.
    pub unused: Vec<Segment>,
    /// The preallocated spare files.
    pub spares: Vec<Spare>,
    /// The evidence of lost data, whatever `status` has made of it.
    pub loss: Loss,
    /// The manifest, unless it has to be rebuilt.
    pub(super) manifest: Option<Manifest>,
}

impl Recovered {
    /// Records that an unknown amount of data is missing, possibly including the term and the vote.
    /// [`super::open()`] makes this durable.
    pub fn mark_unknown_loss(&mut self) {
        self.status = RecoveryStatus::Recovering { recovery_target: UNKNOWN_TARGET };
        self.clean_shutdown = false;
        // The checkpoint may be newer than what is left of the WAL.
        if self.hard_state.term < self.last().term {
            self.hard_state.term = self.last().term;
            self.hard_state.vote = None;
        }
    }

    /// Returns whether the member is recovering with [`UNKNOWN_TARGET`].
    pub fn has_unknown_loss(&self) -> bool {
        self.status == RecoveryStatus::Recovering { recovery_target: UNKNOWN_TARGET }
    }

    /// Returns up to `count` consecutive entries that end with `boundary`, and lets the opened WAL read them again.
    ///
    /// The result is shorter if that would take more than 16 MiB of reads, or the segments that recovery has skipped.
    /// It is empty after a loss.
    pub fn read_older_entries(&mut self, disk: &mut dyn Disk, count: u64) -> Vec<Entry> {
        if self.status != RecoveryStatus::Intact || self.loss.wal.is_some() {
            return Vec::new();
        }
        let (mut entries, mut blocks) = self.older.read(disk, self.boundary, count);
        entries.drain(..(entries.len() as u64).saturating_sub(count) as usize);
        // The sort is stable, so a block that has been replayed keeps the description from its replay.
        self.blocks.append(&mut blocks);
        self.blocks.sort_by_key(|(run, _)| run.number);
        self.blocks.dedup_by_key(|(run, _)| run.number);
        entries
    }

    /// Returns the number of the next segment. The number of a lost segment is not used again, because the
    /// manifest still describes that segment.
    pub(super) fn next_segment(&self) -> u64 {
        let found = self.segments.iter().chain(&self.unused).map(|segment| segment.number);
        let listed = self.manifest.iter().flat_map(|manifest| &manifest.segments);
        found.chain(listed.map(|&(number, _)| number)).max().map_or(1, |highest| highest + 1)
    }

    /// Returns the last entry of the Raft log, which is `boundary` if `entries` is empty.
    pub fn last(&self) -> EntryId {
        self.entries.last().map_or(self.boundary, Entry::id)
    }
}

/// Returns the cluster and member that the WAL belongs to, or `None` if it has no valid head block. Only head
/// blocks are read.
///
/// # Errors
///
/// Returns an error if a read fails, or if a segment is too large or has an unsupported format.
pub fn identity(disk: &mut dyn Disk) -> Result<Option<Identity>, RecoverError> {
    let scan = FullScan::from_files(disk.list()?);
    let heads = read_heads(&mut LenientDisk::new(disk), &scan.segments)?;
    Ok(heads.into_iter().flatten().next().map(|head| head.header.identity))
}

/// Checks that neither the manifest nor a segment has an unsupported format. Only head blocks are read.
///
/// # Errors
///
/// Returns [`RecoverError::Format`], or a failure of the disk that is not damage.
pub fn check_format(disk: &mut dyn Disk) -> Result<(), RecoverError> {
    match scan_heads(&mut LenientDisk::new(disk), None) {
        Err(error @ (RecoverError::Format { .. } | RecoverError::Disk(_))) if !error.is_damage() => {
            Err(error)
        }
        _ => Ok(()),
    }
}

/// Recovers the Raft state from the WAL on `disk`.
///
/// `applied` is the last entry contained in the checkpoint. Little of the WAL up to that entry is read. This
/// function blocks on I/O, and does not modify the WAL except to sync its segments.
///
/// If the WAL ends before `applied`, its end has been lost, and with it any later entries and votes. Only a
/// new WAL is accepted in that case, and only with [`Voters::Single`]. A tool that builds a data directory
/// from a snapshot relies on that, and must open the WAL once.
///
/// # Errors
///
/// Returns a [`RecoverError`] if a disk operation fails, or if the WAL belongs to another member, has an
/// unsupported format, is malformed, or does not match the checkpoint. With [`Voters::Single`], any loss of
/// acknowledged entries is also an error.
pub fn recover(
    disk: &mut dyn Disk,
    identity: Identity,
    applied: EntryId,
    voters: Voters,
) -> Result<Recovered, RecoverError> {
    recover_and_notify(disk, identity, applied, voters, &|| ())
}

/// Works like [`recover`], and calls `on_unapplied` whenever it is about to read entries after `applied`, so
/// that the caller can prepare for their replay. The calls are only a hint, and a damaged WAL may cause none.
///
/// # Errors
///
/// Returns the errors of [`recover`].
pub fn recover_and_notify(
    disk: &mut dyn Disk,
    identity: Identity,
    applied: EntryId,
    voters: Voters,
    on_unapplied: &dyn Fn(),
) -> Result<Recovered, RecoverError> {
    let policy = match voters {
        Voters::Single => LossPolicy::Fail,
        Voters::Multiple => LossPolicy::Recover,
    };
    let recovered = recover_with_policy(disk, identity, applied, policy, on_unapplied)?;
    seeded!(RecoverWithoutSync, return Ok(recovered));
    for segment in recovered.segments.iter().chain(&recovered.unused) {
        disk.run(Op::Sync { file: FileName::Wal(segment.number) })?;
    }
    Ok(recovered)
}

/// Specifies how recovery handles the loss of acknowledged data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LossPolicy {
    /// Return an error.
    Fail,
    /// Continue as [`RecoveryStatus::Recovering`].
    Recover,
    /// Continue with the remaining data, in order to export it.
    Accept,
}

/// Performs all steps of recovery except the final sync, handling data loss according to `policy`.
pub(super) fn recover_with_policy(
    disk: &mut dyn Disk,
    identity: Identity,
    applied: EntryId,
    policy: LossPolicy,
    on_unapplied: &dyn Fn(),
) -> Result<Recovered, RecoverError> {
    seeded!(FailOnUnreadableWal, fast_scan(disk, identity, applied.index, on_unapplied)?);
    let disk = &mut LenientDisk::new(disk);
    let mut scan = fast_scan(disk, identity, applied.index, on_unapplied)?;
    scan.unreadable = disk.unreadable().clone();
    let Chain { accepted, corruption, lost_segment, is_end_lost, is_index_behind, mut warnings } =
        follow(&scan, applied.index);
    let mut replay = Replay::new(applied);
    let applied_block = block_with_applied_entry(&accepted, applied.index);
    let (mut blocks, mut commit) = (Vec::new(), 0);
    for block in &accepted {
        replay.set_incarnation(block.header.incarnation);
        match block.body {
            Body::Skipped => {
                replay_header(disk, block, applied_block == Some(block.header.number), &mut replay)?
            }
            Body::Verified | Body::Loaded(_) => {
                let replayed_block = replay_block(disk, block, &mut replay)?;
                // A snapshot mark begins a block, so a block is ignored either entirely or not at all.
                if !replay.is_ignoring() {
                    blocks.push(replayed_block);
                }
            }
        }
        // After an ignored snapshot mark or a gap, a commit index may refer to entries that have replaced these.
        if !replay.is_ignoring() {
            commit = block.header.hard_state.commit;
        }
    }
    let replayed = replay.finish(&mut warnings)?;
    let newest = accepted.last();
    if let Some(term) = replayed.stale_term
        && policy == LossPolicy::Fail
        && corruption.is_none()
        && !is_end_lost
    {
        return Err(RecoverError::Mismatch { applied, term });
    }
    let mut is_loss_fatal = policy == LossPolicy::Fail;
    seeded!(TruncateAtFirstBadBlock, is_loss_fatal = false);
    if is_loss_fatal {
        if is_index_behind {
            return Err(RecoverError::IndexBehind { applied: applied.index });
        }
        if let Some(lost) = lost_segment {
            return Err(RecoverError::Lost { lost, index: replayed.last.index + 1 });
        }
        check_no_loss(&scan, newest, corruption, &replayed)?;
    }
    if is_index_behind {
        warnings.push(format!(
            "index.db is missing, empty or an older copy: it contains the entries up to {}, and the WAL no \
             longer holds those that follow",
            applied.index
        ));
    } else if let Some(lost) = lost_segment {
        let index = replayed.last.index + 1;
        warnings.push(format!("{lost}, and acknowledged entries from index {index} onward may be lost"));
    }
    let loss = corruption.is_some() || is_end_lost || replayed.ends_before_applied;
    let recovery_target = find_recovery_target(&scan, newest, loss, &replayed);
    let status = match if is_end_lost { Some(UNKNOWN_TARGET) } else { recovery_target } {
        Some(recovery_target) if policy == LossPolicy::Recover => {
            RecoveryStatus::Recovering { recovery_target }
        }
        _ => RecoveryStatus::Intact,
    };
    let mut hard_state = newest.map(|block| block.header.hard_state).unwrap_or_default();
    if loss && let Some(later) = scan.tail_headers(newest).max_by_key(|header| header.number) {
        // Use the newest term and vote that are still readable, even if they come after the gap, so that the
        // member never casts a different vote in that term.
        hard_state = later.hard_state;
    }
    if loss && hard_state.term < applied.term {
        hard_state = HardState { term: applied.term, vote: None, ..hard_state };
    }
    hard_state.commit = commit.clamp(applied.index, replayed.last.index);
    let stopped = newest.is_some_and(|block| block.header.flags & flags::CLEAN_SHUTDOWN != 0);
    if newest.is_some_and(|block| block.header.flags & flags::NO_FSYNC != 0) && !stopped {
        warnings.push(
            "the previous process ran with --unsafe-no-fsync and did not shut down gracefully; \
             acknowledged writes may be missing"
                .into(),
        );
    }
    let nothing_discarded = newest.is_some_and(|newest| scan.tail_headers(Some(newest)).count() == 1);
    let (segments, unused) = classify_segments(&scan, &accepted, applied.index);
    let was_unknown = recovery_target == Some(UNKNOWN_TARGET);
    let wal_loss = match replayed.recovery_target {
        _ if loss => Some(WalLoss::New { was_unknown, surviving_conf_state: newest_head_conf_state(&scan) }),
        Some(_) => Some(WalLoss::Earlier { was_unknown }),
        None => (highest_commit(&scan, newest) > replayed.last.index).then_some(WalLoss::Commit),
    };
    Ok(Recovered {
        identity,
        hard_state,
        conf_state: replayed.conf_state,
        boundary: applied,
        entries: replayed.entries,
        status,
        clean_shutdown: stopped
            && nothing_discarded
            && warnings.is_empty()
            && status == RecoveryStatus::Intact,
        fresh: scan.is_fresh(),
        warnings,
        incarnation: scan.incarnation_max,
        next_block: scan.number_max + 1,
        cut: newest.map_or(1, |block| block.header.number + 1),
        header_crc: newest.map_or(0, |block| block.header_crc),
        blocks,
        older: OlderBlocks::new(&accepted, applied.index),
        segments,
        unused,
        loss: Loss { wal: wal_loss, is_index_behind },
        spares: scan.spares,
        manifest: scan.manifest,
    })
}

/// Returns the configuration that the newest valid head block repeats.
fn newest_head_conf_state(scan: &FullScan) -> Option<Bytes> {
    let heads = scan.live.iter().filter(|block| block.segment_start.is_some());
    let Body::Loaded(body) = &heads.max_by_key(|head| head.header.number)?.body else { return None };
    frame::decode(body).ok()?.into_iter().find_map(|frame| match frame {
        frame::Frame::ConfState(conf_state) if !conf_state.is_empty() => Some(conf_state),
        _ => None,
    })
}

/// Returns an error if there is any evidence that acknowledged entries are missing. This applies to a member
/// that holds the only copy of the data.
fn check_no_loss(
    scan: &FullScan,
    newest: Option<&ValidBlock>,
    corruption: Option<(FileName, u64, u64)>,
    replayed: &Replayed,
) -> Result<(), RecoverError> {
    let last = replayed.last.index;
    if let Some((file, offset, block)) = corruption {
        return Err(RecoverError::Corrupt { file, offset, block, index: last + 1 });
    }
    if let Some(recovery_target) = replayed.recovery_target {
        return Err(RecoverError::StillRecovering { acknowledged: recovery_target });
    }
    let commit = highest_commit(scan, newest);
    if commit > last {
        return Err(RecoverError::CommitLost { commit, last });
    }
    Ok(())
}

/// Returns the highest commit index that `newest` or a later valid block records.
fn highest_commit(scan: &FullScan, newest: Option<&ValidBlock>) -> u64 {
    scan.tail_headers(newest).map(|header| header.hard_state.commit).max().unwrap_or(0)
}

/// Returns the highest index and term that the member may have acknowledged, if data was lost in this
/// recovery (`loss`) or in an earlier one that the member has not yet recovered from.
fn find_recovery_target(
    scan: &FullScan,
    newest: Option<&ValidBlock>,
    loss: bool,
    replayed: &Replayed,
) -> Option<EntryId> {
    if !loss {
        return replayed.recovery_target;
    }
    if scan.tail_headers(newest).any(|header| header.flags & flags::UNKNOWN_LOSS != 0) {
        return Some(UNKNOWN_TARGET);
    }
    let min_term = replayed.stale_term.map_or(0, |_| replayed.last.term);
    let (acknowledged, earlier) =
        (scan.highest_acknowledged(newest, min_term), replayed.recovery_target.unwrap_or_default());
    Some(EntryId {
        index: acknowledged.index.max(earlier.index).max(replayed.last.index),
        term: acknowledged.term.max(earlier.term).max(replayed.last.term),
    })
}

/// Returns the number of the block that wrote the applied entry, provided that the Raft log ended at that
/// entry after the block. A block with later entries is replayed in full anyway.
fn block_with_applied_entry(accepted: &[ValidBlock], applied: u64) -> Option<u64> {
    let newest = accepted.iter().map(|block| &block.header).rfind(|header| header.first_index <= applied)?;
    (newest.last_index == applied).then_some(newest.number)
}

/// Replays a block at or below the applied entry using only its header.
///
/// If the block holds the applied entry, its body is read as well, to check that the entry has the same term
/// as in the checkpoint. The check is skipped if that body is corrupt.
fn replay_header(
    disk: &mut dyn Disk,
    block: &ValidBlock,
    holds_applied_entry: bool,
    replay: &mut Replay,
) -> Result<(), RecoverError> {
    replay.apply_flags(block.header.flags);
    replay.skip_block(block.header.first_index, block.header.last_index);
    if holds_applied_entry && let Some(body) = block.read_body(disk)? {
        replay.record_applied_term(&frame::decode(&body).unwrap_or_default());
    }
    Ok(())
}

/// Decodes the frames of a block and replays them. Returns where the block is and which entries it added.
fn replay_block(
    disk: &mut dyn Disk,
    block: &ValidBlock,
    replay: &mut Replay,
) -> Result<DurableBlock, RecoverError> {
    replay.apply_flags(block.header.flags);
    let malformed = |reason| RecoverError::Malformed { file: block.file(), offset: block.offset, reason };
    let body = block.read_body(disk)?;
    let body = body.ok_or_else(|| malformed(ReplayError::Changed))?;
    let frames = frame::decode(&body).map_err(|error| malformed(ReplayError::Frame(error)))?;
    for frame in frames {
        replay.apply_frame(frame).map_err(malformed)?;
    }
    Ok((block.run(), replay.take_lowest_added()))
}

/// Splits the segments into retained and unused ones. Each retained segment gets the highest entry index in
/// it or in any earlier segment.
fn classify_segments(scan: &FullScan, accepted: &[ValidBlock], applied: u64) -> (Vec<Segment>, Vec<Segment>) {
    let first_kept = accepted.first().map_or(0, |block| block.segment);
    let mut max_index = 0;
    let (mut kept, mut unused) = (Vec::new(), Vec::new());
    for &(number, len) in &scan.segments {
        let highest = accepted.iter().filter(|f| f.segment == number).map(|f| f.header.last_index).max();
        match highest {
            // The segment precedes the chain because it was skipped or corrupt. The checkpoint contains its
            // entries, and those that were not replaced end where the next segment begins.
            None if number < first_kept => {
                let next = scan.segment_starts.iter().find(|(next, _)| *next > number);
                let max_index = next.map_or(applied, |&(_, last_index)| last_index.min(applied));
                kept.push(Segment { number, len, max_index });
            }
            None => unused.push(Segment { number, len, max_index: 0 }),
            Some(highest) => {
                max_index = highest.max(max_index);
                kept.push(Segment { number, len, max_index });
            }
        }
    }
    (kept, unused)
}
