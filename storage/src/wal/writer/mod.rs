//! The WAL writer: a state machine that batches frames into blocks (group commit) and performs no I/O.
//!
//! The caller labels each push with a *position*, a number of its own choosing that never decreases. The
//! writer reports durability in terms of these positions. An entry passes through four steps:
//!
//! 1. [`Writer::push_entries`] encodes it into the open block.
//! 2. [`Writer::poll`] closes the block and returns its write operation, as soon as the batching rules allow.
//! 3. [`Writer::on_completed`] receives the completion of the write and, in fdatasync mode, of the sync that
//!    follows.
//! 4. [`Writer::durable`] advances to the entry's position once its block and all earlier blocks have
//!    completed.
//!
//! Batching uses no timer. If no block is in flight, a block is submitted immediately. If some are in flight,
//! it is submitted when [`Config::batch_bytes`] are queued (16 KiB by default), or when an event-loop
//! iteration brought no new proposal. If the maximum number is in flight, frames accumulate. Head blocks and
//! idle seals are *auxiliary* blocks that do not count as in flight.
//!
//! After a failed operation, the writer acknowledges nothing more. It is unknown what the kernel did with the
//! data, and a retry could report success for data that was dropped (PostgreSQL's "fsyncgate").
//!
//! The exception is a write that finds the disk full, as an overwrite can on a copy-on-write file system. The writer still
//! has the whole block, so it repeats the same bytes at the same offset after [`Writer::retry_space`]. Until then the block
//! counts as in flight, and nothing from it on becomes durable. A crash finds it torn, like any other block in flight.

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;
use std::time::Instant;

use bytes::{Bytes, BytesMut};

use super::block::{Block, aligned_buffer};
use super::config::{Config, Mode};
use super::extent::{BlockRun, ExtentList, ExtentRead};
use super::frame;
use super::layout::{CONF_STATE_BYTES_MAX, FRAME_HEADER_BYTES, HEADER_BYTES, flags, padded};
use super::segment::SegmentAllocator;
use super::tail::Tail;
use super::{Entry, EntryId, HardState};
use crate::disk::{DiskError, Durability, FileName, Op, Outcome, Owner, Token};
use crate::seeded;

/// A WAL operation failed. The writer accepts no more data, and the process must restart to reopen the WAL.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the WAL accepts no more writes after a disk error: {error}")]
pub struct WalFailure {
    /// The error of the first operation that failed.
    pub error: DiskError,
}

/// A block that has been submitted to the disk.
struct InflightBlock {
    number: u64,
    position: u64,
    file: FileName,
    offset: u64,
    /// The lowest index of the entries that the block adds, if it adds any.
    first_index: Option<u64>,
    /// The ID of the operation whose completion the block is waiting for.
    token: u64,
    stage: BlockStage,
    auxiliary: bool,
    /// Whether the block is an idle seal. Like the block of a graceful shutdown, it holds no data.
    is_seal: bool,
    is_shutdown: bool,
    /// The encoded block, kept so that its buffer can be reused afterwards.
    data: Bytes,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BlockStage {
    Writing,
    /// The write has completed and a sync must be submitted. This stage occurs only in fdatasync mode.
    Written,
    Syncing,
    Done,
}

/// Appends to the WAL. Created by [`super::open()`].
///
/// Push data with the `push_*` methods, execute the operations returned by [`Writer::poll`], and report their
/// outcomes to [`Writer::on_completed`]. Data may be acknowledged once [`Writer::durable`] reaches its
/// position. Every `push_*` method panics if its position is lower than that of the previous push.
pub struct Writer {
    config: Config,
    allocator: SegmentAllocator,
    tail: Tail,
    /// The locations of the durable entries.
    extents: ExtentList,
    /// The blocks that have not been submitted yet, oldest first. New frames are added to the last one.
    queued: VecDeque<Block>,
    /// The total size of the frames in those blocks, in bytes.
    queued_bytes: usize,
    /// The submitted blocks, oldest first. A block stays here until it and all earlier blocks are durable.
    inflight_blocks: VecDeque<InflightBlock>,
    /// The last entry as of the latest push. This and the next three fields include queued blocks, whereas
    /// `tail` covers only submitted ones.
    last: EntryId,
    hard_state: HardState,
    recovery_target: Option<EntryId>,
    position: u64,
    /// The previous distinct value of `position`.
    previous_position: u64,
    /// The highest durable position. Invariant: `durable_position <= tail.position <= position`.
    durable_position: u64,
    /// All blocks up to this number are durable. Invariant: `durable_number <= tail.number`.
    durable_number: u64,
    /// The block number of the active segment's head block.
    active_head: u64,
    /// The write of a head block's copy, until `poll` returns it.
    head_copy: Option<Op>,
    /// The writes of head block copies that have been submitted and have not succeeded, by their IDs.
    head_copies: BTreeMap<u64, Op>,
    /// The writes of blocks and head block copies that have found the disk full and must be repeated, by their IDs.
    refused_writes: BTreeMap<u64, Op>,
    /// The ID of the segment allocator's operation that is in flight.
    allocator_token: Option<u64>,
    next_token: u64,
    idle_since: Option<Instant>,
    /// Whether nothing has been pushed since the last seal.
    sealed: bool,
    /// Buffers of completed blocks that are available for reuse.
    buffers: Vec<BytesMut>,
    failure: Option<WalFailure>,
}

impl Writer {
    /// Creates a writer. `tail` must describe the durable head block of a new segment.
    pub(super) fn new(
        config: Config,
        allocator: SegmentAllocator,
        tail: Tail,
        extents: ExtentList,
    ) -> Writer {
        config.check();
        Writer {
            last: tail.last,
            hard_state: tail.hard_state,
            recovery_target: tail.recovery_target,
            position: 0,
            previous_position: 0,
            durable_position: 0,
            durable_number: tail.number,
            active_head: tail.number,
            config,
            allocator,
            tail,
            extents,
            queued: VecDeque::new(),
            queued_bytes: 0,
            inflight_blocks: VecDeque::new(),
            head_copy: None,
            head_copies: BTreeMap::new(),
            refused_writes: BTreeMap::new(),
            allocator_token: None,
            next_token: 0,
            idle_since: None,
            sealed: true,
            buffers: Vec::new(),
            failure: None,
        }
    }

    /// Appends `entries`. All of them are durable once [`Writer::durable`] reaches `position`.
    ///
    /// Several pushes may share a position. They become durable together, provided that [`Writer::poll`] is
    /// not called between them and the last one is not empty. After a failure, pushes are discarded.
    ///
    /// # Panics
    ///
    /// Panics if the entries do not continue the Raft log with consecutive indexes and non-decreasing terms.
    pub fn push_entries(&mut self, position: u64, entries: &[Entry]) {
        for entry in entries {
            let (index, term) = (entry.index, entry.term);
            assert!(index == self.last.index + 1, "entry {index} does not follow {}", self.last.index);
            assert!(
                term >= self.last.term,
                "term of entry {index} decreases from {} to {term}",
                self.last.term
            );
            self.last = entry.id();
            let frame_bytes = frame::entry_bytes(entry.data.len());
            self.allocator.expect_block(HEADER_BYTES + frame_bytes);
            let block = self.block_for_frame(frame_bytes);
            frame::put_entry(block.body(), entry);
            self.record_push(frame_bytes);
        }
        self.finish_push(position);
    }

    /// Writes the term, vote and commit index.
    ///
    /// # Panics
    ///
    /// Panics if the term is lower than the one written before.
    pub fn push_hard_state(&mut self, position: u64, hard_state: HardState) {
        assert!(hard_state.term >= self.hard_state.term, "term decreased to {}", hard_state.term);
        self.hard_state = hard_state;
        self.block_for_frame(0);
        self.record_push(0);
        self.finish_push(position);
    }

    /// Records the commit index for inclusion in the next block. It is only a hint, so it does not cause a
    /// write of its own.
    #[inline]
    pub fn record_commit(&mut self, commit: u64) {
        self.hard_state.commit = self.hard_state.commit.max(commit);
        if let Some(block) = self.queued.back_mut() {
            block.hard_state.commit = self.hard_state.commit;
        }
    }

    /// Writes the current Raft configuration.
    ///
    /// # Panics
    ///
    /// Panics if `conf_state` is longer than [`CONF_STATE_BYTES_MAX`].
    pub fn push_conf_state(&mut self, position: u64, conf_state: Bytes) {
        let len = conf_state.len();
        assert!(len <= CONF_STATE_BYTES_MAX, "Raft configuration of {len} bytes is too large");
        let block = self.block_for_frame(FRAME_HEADER_BYTES + len);
        frame::put_conf_state(block.body(), &conf_state);
        block.conf_state = Some(conf_state);
        self.record_push(FRAME_HEADER_BYTES + len);
        self.finish_push(position);
    }

    /// Discards all entries after `keep`.
    ///
    /// # Panics
    ///
    /// Panics if `keep` is beyond the last entry.
    pub fn push_truncate(&mut self, position: u64, keep: EntryId) {
        assert!(
            keep.index <= self.last.index,
            "cannot truncate to {keep:?}: the last entry is {:?}",
            self.last
        );
        self.last = keep;
        let block = self.block_for_frame(FRAME_HEADER_BYTES);
        block.first_index = block.first_index.min(keep.index + 1);
        frame::put_truncate(block.body(), keep);
        self.record_push(FRAME_HEADER_BYTES);
        self.finish_push(position);
    }

    /// Records that a Raft snapshot ending at `mark` replaces the log. The next entry must follow `mark`.
    ///
    /// Recovery ignores a mark that is above the checkpoint's applied entry, along with everything that this
    /// incarnation wrote after it. Nothing pushed after the mark may therefore be acknowledged until a
    /// checkpoint of the installed snapshot is durable.
    pub fn push_snapshot_mark(&mut self, position: u64, mark: EntryId) {
        // Recovery may ignore the commit index of the mark's block, so earlier entries need a header of their own.
        self.close_open_block();
        self.last = mark;
        let block = self.block_for_frame(FRAME_HEADER_BYTES);
        block.first_index = mark.index + 1;
        frame::put_snapshot_mark(block.body(), mark);
        self.record_push(FRAME_HEADER_BYTES);
        self.finish_push(position);
    }

    /// Records that the member has caught up with everything it had acknowledged, which ends
    /// [`super::recover::RecoveryStatus::Recovering`].
    pub fn push_recovered(&mut self, position: u64) {
        self.recovery_target = None;
        self.push_hard_state(position, self.hard_state);
    }

    /// Records that the member has lost an unknown amount of data. Recovery reports
    /// [`UNKNOWN_TARGET`](super::recover::UNKNOWN_TARGET) until [`Writer::push_recovered`] is durable.
    pub fn push_unknown_loss(&mut self, position: u64) {
        self.recovery_target = Some(super::recover::UNKNOWN_TARGET);
        self.push_hard_state(position, self.hard_state);
    }

    /// Returns the recovery target as of the latest push, or `None` if the member is not recovering.
    #[inline]
    pub fn recovery_target(&self) -> Option<EntryId> {
        self.recovery_target
    }

    /// Writes the final block of a graceful shutdown. It tells the next recovery that the WAL ends here.
    pub fn push_shutdown(&mut self, position: u64) {
        self.close_open_block();
        let block = self.block_for_frame(FRAME_HEADER_BYTES);
        block.flags |= flags::CLEAN_SHUTDOWN;
        frame::put_seal(block.body());
        self.record_push(FRAME_HEADER_BYTES);
        self.finish_push(position);
        self.sealed = true;
    }

    /// Returns the next disk operation to execute. Call this repeatedly until it returns `None`.
    ///
    /// `no_new_proposals` should be true if the caller's current event-loop iteration brought no proposal.
    /// Waiting for a larger batch is then pointless.
    pub fn poll(&mut self, no_new_proposals: bool) -> Option<(Token, Op)> {
        if self.failure.is_some() {
            return None;
        }
        if let Some(op) = self.head_copy.take() {
            let token = self.new_token();
            self.head_copies.insert(token.id, op.clone());
            return Some((token, op));
        }
        if !self.allocator.is_write_blocked()
            && let Some((id, op)) = self.refused_writes.pop_first()
        {
            return Some((Token { owner: Owner::Wal, id }, op));
        }
        if let Some(sync) = self.poll_sync() {
            return Some(sync);
        }
        if self.may_submit(no_new_proposals)
            && let Some(write) = self.submit()
        {
            return Some(write);
        }
        // Old segments must not be recycled while a write to them is in flight, or that write could land in a
        // file that is being reused.
        let may_recycle = self.durable_number >= self.active_head && self.head_copies.is_empty();
        let op = self.allocator.poll(may_recycle)?;
        let token = self.new_token();
        self.allocator_token = Some(token.id);
        Some((token, op))
    }

    /// Queues a seal once the WAL has been idle for [`super::Config::seal_after`].
    ///
    /// Call this when the WAL becomes idle. It returns the time at which it must be called again, if any.
    /// When a seal has been queued, the next [`Writer::poll`] returns its write. At most one seal is written
    /// per idle period, and it does not delay the submission of later pushes.
    pub fn poll_timer(&mut self, now: Instant) -> Option<Instant> {
        let busy = !self.queued.is_empty() || !self.inflight_blocks.is_empty();
        if busy || self.sealed || self.failure.is_some() {
            self.idle_since = None;
            return None;
        }
        let deadline = *self.idle_since.get_or_insert(now) + self.config.seal_after;
        if now < deadline {
            return Some(deadline);
        }
        self.idle_since = None;
        let block = self.block_for_frame(FRAME_HEADER_BYTES);
        block.auxiliary = true;
        frame::put_seal(block.body());
        self.queued_bytes += FRAME_HEADER_BYTES;
        self.sealed = true;
        None
    }

    /// Handles the outcome of an operation returned by [`Writer::poll`].
    ///
    /// # Errors
    ///
    /// Returns [`WalFailure`] if the operation failed, and the same failure on every later call. A full disk
    /// is a failure only for a sync; see [`Writer::needs_space`].
    ///
    /// # Panics
    ///
    /// Panics if a successful outcome is reported for an operation that is not in flight.
    pub fn on_completed(&mut self, token: Token, outcome: Outcome) -> Result<(), WalFailure> {
        if let Some(failure) = &self.failure {
            return Err(failure.clone());
        }
        let handled = match outcome {
            outcome if self.allocator_token == Some(token.id) => {
                self.allocator_token = None;
                self.allocator.on_completed(outcome.map(drop))
            }
            Err(error) if error.is_full() => self.on_refused(token.id, error),
            Err(error) => Err(error),
            Ok(_) => {
                self.on_written(token.id);
                Ok(())
            }
        };
        handled.map_err(|error| {
            let failure = WalFailure { error };
            self.failure = Some(failure.clone());
            failure
        })
    }

    /// Returns whether the completion of the operation in flight with `token` shows that the WAL advances.
    ///
    /// Every operation does, except a write of the manifest while a block is in flight. The manifest is outside the WAL
    /// directory, so each checkpoint can rewrite it while the disk of the segments hangs.
    #[inline]
    pub fn shows_progress(&self, token: Token) -> bool {
        let is_manifest = self.allocator_token == Some(token.id) && self.allocator.is_writing_manifest();
        !is_manifest || self.inflight_blocks.is_empty()
    }

    /// Returns the position up to which all pushed data is durable.
    #[inline]
    pub fn durable(&self) -> u64 {
        self.durable_position
    }

    /// Returns the number of bytes that have been pushed but not submitted. The writer does not limit this
    /// amount, so the caller must use it to apply backpressure.
    #[inline]
    pub fn queued_bytes(&self) -> usize {
        self.queued_bytes
    }

    /// Returns whether nothing is waiting to be written and no operation is in flight.
    #[inline]
    pub fn is_idle(&self) -> bool {
        self.queued.is_empty()
            && self.inflight_blocks.is_empty()
            && self.head_copies.is_empty()
            && self.allocator_token.is_none()
            && !self.allocator.is_manifest_due()
    }

    /// Returns the failure that stopped the writer, if any.
    #[inline]
    pub fn failure(&self) -> Option<&WalFailure> {
        self.failure.as_ref()
    }

    /// Records a durable checkpoint with applied index `upto`.
    ///
    /// Segments covered by the *previous* checkpoint are recycled. Later ones are kept so that recovery can
    /// start from either of the two checkpoints on disk. If `low_on_space` is true, all files that are not
    /// needed immediately are deleted instead.
    ///
    /// # Panics
    ///
    /// Panics if `upto` is lower than the applied index of the previous checkpoint.
    pub fn release(&mut self, upto: u64, low_on_space: bool) {
        self.allocator.release(upto, low_on_space);
    }

    /// Sets the size in bytes that checkpoints are expected to keep [`Writer::retained_bytes`] below. The length of
    /// new segments and the number of spares follow it, within the limits of the [`Config`].
    #[inline]
    pub fn set_target_bytes(&mut self, bytes: u64) {
        self.allocator.set_target_bytes(bytes);
    }

    /// Keeps the segments with entries after `index` although checkpoints have released them, up to a total
    /// of `bytes_max` bytes. Beyond that, the oldest are freed. The limits hold until the next call, and
    /// cannot bring back a segment that is already free.
    pub fn keep_after(&mut self, index: u64, bytes_max: u64) {
        self.allocator.keep_after(index, bytes_max);
        self.extents.forget_up_to(self.allocator.freed_index());
    }

    /// Returns the total size of the segments that only [`Writer::keep_after`] keeps, in bytes.
    pub fn kept_bytes(&self) -> u64 {
        self.allocator.kept_bytes()
    }

    /// Returns the index up to which entries may be gone, because their segments are free.
    #[inline]
    pub fn freed_index(&self) -> u64 {
        self.allocator.freed_index()
    }

    /// Returns a read that fetches the first entries of `indexes`, about 2 MiB at most. The entries must be
    /// durable, and no push may ever replace them.
    ///
    /// Returns `None` if the first entry is freed, or is older than those that recovery has returned.
    /// The read may fail if [`Writer::freed_index`] reaches the first entry before it has completed.
    pub fn read_entries(&self, indexes: RangeInclusive<u64>) -> Option<ExtentRead> {
        (*indexes.start() > self.freed_index()).then(|| self.extents.find(indexes))?
    }

    /// Reports that there is a leader, whose log holds every committed entry. A WAL that has lost entries
    /// keeps all its segments until then, because the blocks after the gap may be the only copies.
    pub fn release_cut_segments(&mut self) {
        self.allocator.release_cut_segments();
    }

    /// Returns whether an operation waits because the disk is full. On most file systems, the space that is
    /// already preallocated still accepts writes, so the caller has time to raise an alarm.
    #[inline]
    pub fn needs_space(&self) -> bool {
        self.allocator.needs_space()
    }

    /// Allows another attempt after [`Writer::needs_space`] reported a full disk.
    pub fn retry_space(&mut self) {
        self.allocator.retry_space();
    }

    /// Returns the total size of all WAL files including spares, in bytes.
    pub fn total_bytes(&self) -> u64 {
        self.allocator.total_bytes()
    }

    /// Returns the total size of the segments before the active one that are still needed, in bytes. They
    /// become free once two checkpoints cover their entries.
    pub fn retained_bytes(&self) -> u64 {
        self.allocator.needed_bytes()
    }

    /// Returns the bytes that can be written before the WAL has to wait for a file that is being created.
    #[inline]
    pub fn headroom_bytes(&self) -> u64 {
        self.allocator.headroom_bytes()
    }

    /// Returns the amount of preallocated space that has not been written yet, in bytes.
    pub fn preallocated_bytes(&self) -> u64 {
        self.allocator.preallocated_bytes()
    }

    /// Returns the block for a frame of `frame_bytes` bytes, starting a new block if the open one cannot take
    /// it. The block is updated with the writer's current state.
    fn block_for_frame(&mut self, frame_bytes: usize) -> &mut Block {
        let fits = |block: &Block| {
            let len = HEADER_BYTES + block.body_len() + frame_bytes;
            len <= self.config.block_bytes_max && !block.auxiliary && block.flags == 0
        };
        if !self.queued.back().is_some_and(fits) {
            let buffer = self.take_buffer(HEADER_BYTES + frame_bytes);
            // `self.last` may already be the entry that is about to be encoded. The new block needs the last
            // entry before it.
            let before = self.queued.back().map_or(self.tail.last, |block| block.last);
            self.queued.push_back(Block::new(buffer, before, self.hard_state, self.position));
        }
        let (last, hard_state, recovery_target) = (self.last, self.hard_state, self.recovery_target);
        let block = self.queued.back_mut().expect("a block was just queued");
        block.last = last;
        block.hard_state = hard_state;
        block.recovery_target = recovery_target;
        block
    }

    fn record_push(&mut self, bytes: usize) {
        self.queued_bytes += bytes;
        self.sealed = false;
        self.idle_since = None;
    }

    /// Ends a push by assigning `position` to the last block, so that the position becomes durable only with
    /// that block.
    fn finish_push(&mut self, position: u64) {
        assert!(position >= self.position, "WAL position decreased from {} to {position}", self.position);
        if position > self.position {
            self.previous_position = self.position;
            self.position = position;
        }
        if self.failure.is_some() {
            self.queued.clear();
            self.queued_bytes = 0;
            return;
        }
        let earlier = self.queued.iter_mut().rev().skip(1);
        // An earlier push with the same position may have ended in one of these blocks. They no longer
        // complete that position.
        earlier
            .take_while(|block| block.position == position)
            .for_each(|block| block.position = self.previous_position);
        match self.queued.back_mut() {
            Some(block) => block.position = position,
            // The push was empty, so its position is durable as soon as all earlier data is.
            None => match self.inflight_blocks.back_mut() {
                Some(inflight) => inflight.position = position,
                None => self.durable_position = position,
            },
        }
    }

    /// Starts a new block, so that the next frame is not added to the current one.
    fn close_open_block(&mut self) {
        let buffer = self.take_buffer(0);
        let last = self.queued.back().map_or(self.tail.last, |block| block.last);
        self.queued.push_back(Block::new(buffer, last, self.hard_state, self.position));
    }

    /// Returns whether the batching rules allow the oldest queued block to be submitted now.
    fn may_submit(&self, no_new_proposals: bool) -> bool {
        // A later block must not take the space for which an earlier one waits.
        let Some(first) = self.queued.front().filter(|_| self.refused_writes.is_empty()) else {
            return false;
        };
        // Completed blocks that are waiting for an earlier block count too, because recovery could not yet
        // tell corruption in them from a torn write.
        let in_flight = self.inflight_blocks.iter().filter(|inflight| !inflight.auxiliary).count();
        match in_flight {
            _ if first.auxiliary => true,
            0 => true,
            n if n < self.config.depth() => no_new_proposals || self.queued_bytes >= self.config.batch_bytes,
            _ => false,
        }
    }

    /// Returns the write of the oldest queued block or, if that block does not fit in the active segment, of
    /// the next segment's head block. Returns `None` if the next segment is not ready, for example because
    /// the disk is full.
    fn submit(&mut self) -> Option<(Token, Op)> {
        let block = self.queued.front().expect("may_submit found a queued block");
        let Some((file, offset)) = self.allocator.allocate(block.padded_len(), block.last.index) else {
            return self.submit_head();
        };
        let block = self.queued.pop_front().expect("may_submit found a queued block");
        self.queued_bytes -= block.body_len();
        Some(self.write(block, file, offset))
    }

    /// Switches to the next segment and returns the write of its head block, which repeats the state that
    /// must outlive older segments.
    fn submit_head(&mut self) -> Option<(Token, Op)> {
        let (file, copy_at) = self.allocator.advance()?;
        let buffer = self.take_buffer(0);
        let block = self.tail.head_block(buffer, self.tail.number + 1);
        let (token, op) = self.write(block, file, 0);
        let Op::Write { data, durability, .. } = &op else { unreachable!("a block is submitted as a write") };
        self.head_copy =
            Some(Op::Write { file, offset: copy_at, data: data.clone(), durability: *durability });
        self.active_head = self.tail.number;
        Some((token, op))
    }

    fn write(&mut self, block: Block, file: FileName, offset: u64) -> (Token, Op) {
        let (auxiliary, is_shutdown) = (block.auxiliary, block.flags & flags::CLEAN_SHUTDOWN != 0);
        let durable_upto = (!self.config.is_no_fsync()).then_some(self.durable_number);
        let first_index = (block.first_index <= block.last.index).then_some(block.first_index);
        let data = self.tail.finish_block(block, durable_upto);
        let token = self.new_token();
        self.inflight_blocks.push_back(InflightBlock {
            number: self.tail.number,
            position: self.tail.position,
            file,
            offset,
            first_index,
            token: token.id,
            stage: BlockStage::Writing,
            auxiliary,
            is_seal: auxiliary && offset > 0,
            is_shutdown,
            data: data.clone(),
        });
        (token, Op::Write { file, offset, data, durability: self.durability() })
    }

    fn durability(&self) -> Durability {
        match self.config.mode {
            Mode::Dsync { .. } => Durability::Synced,
            Mode::Fdatasync | Mode::NoFsync { .. } => Durability::Cached,
        }
    }

    /// Keeps the write that has found the disk full for another attempt. Returns `error` if the operation was a sync.
    fn on_refused(&mut self, token: u64, error: DiskError) -> Result<(), DiskError> {
        let is_writing = |block: &&InflightBlock| block.token == token && block.stage == BlockStage::Writing;
        let block = self.inflight_blocks.iter().find(is_writing).map(|block| Op::Write {
            file: block.file,
            offset: block.offset,
            data: block.data.clone(),
            durability: self.durability(),
        });
        let write = block.or_else(|| self.head_copies.get(&token).cloned()).ok_or(error)?;
        self.refused_writes.insert(token, write);
        self.allocator.on_block_refused();
        Ok(())
    }

    /// In fdatasync mode, returns the sync for a block whose write has completed.
    fn poll_sync(&mut self) -> Option<(Token, Op)> {
        let at = self.inflight_blocks.iter().position(|inflight| inflight.stage == BlockStage::Written)?;
        let token = self.new_token();
        let inflight = &mut self.inflight_blocks[at];
        inflight.stage = BlockStage::Syncing;
        inflight.token = token.id;
        Some((token, Op::Sync { file: inflight.file }))
    }

    /// Handles a successful write or sync, and advances the durable position over all leading blocks that are
    /// complete.
    fn on_written(&mut self, token: u64) {
        if self.head_copies.remove(&token).is_some() {
            return;
        }
        let needs_separate_sync = self.config.mode == Mode::Fdatasync;
        let inflight = self
            .inflight_blocks
            .iter_mut()
            .find(|inflight| {
                inflight.token == token && matches!(inflight.stage, BlockStage::Writing | BlockStage::Syncing)
            })
            .unwrap_or_else(|| panic!("completion of unknown operation {token}"));
        inflight.stage = match inflight.stage {
            BlockStage::Writing if needs_separate_sync => BlockStage::Written,
            _ => BlockStage::Done,
        };
        seeded!(AckBeforeSync, inflight.stage = BlockStage::Done);
        seeded!(AckOutOfOrder && inflight.stage == BlockStage::Done, {
            self.durable_position = self.durable_position.max(inflight.position);
        });
        while self.inflight_blocks.front().is_some_and(|inflight| inflight.stage == BlockStage::Done) {
            let inflight = self.inflight_blocks.pop_front().expect("the front block was just checked");
            self.durable_number = inflight.number;
            self.durable_position = self.durable_position.max(inflight.position);
            self.update_manifest(&inflight);
            self.record_location(&inflight);
            self.recycle_buffer(inflight.data);
        }
    }

    /// Passes a block that has become durable on to the manifest. Blocks without data are left out, so that
    /// losing one of them remains harmless.
    fn update_manifest(&mut self, block: &InflightBlock) {
        if block.is_shutdown {
            self.allocator.refresh_manifest();
        } else if let FileName::Wal(segment) = block.file
            && !block.is_seal
            && !self.config.is_no_fsync()
        {
            self.allocator.on_block_durable(segment, block.number);
        }
    }

    /// Adds a block that has become durable to the extents.
    fn record_location(&mut self, block: &InflightBlock) {
        let InflightBlock { file: FileName::Wal(segment), offset, number, first_index, .. } = *block else {
            unreachable!("block {} was written to {}", block.number, block.file)
        };
        let (len, nonce) = (block.data.len() as u64, self.tail.writer_id.nonce);
        self.extents.push((BlockRun { segment, offset, len, number, nonce }, first_index));
    }

    fn new_token(&mut self) -> Token {
        self.next_token += 1;
        Token { owner: Owner::Wal, id: self.next_token }
    }

    fn take_buffer(&mut self, len: usize) -> BytesMut {
        if len > self.config.block_bytes_max {
            return aligned_buffer(padded(len));
        }
        self.buffers.pop().unwrap_or_else(|| aligned_buffer(self.config.block_bytes_max))
    }

    /// Keeps the buffer of a completed block for reuse, if it has the standard size and the I/O backend has
    /// released it.
    fn recycle_buffer(&mut self, data: Bytes) {
        let spare_buffers_max = self.config.depth() + 2;
        if data.len() > self.config.block_bytes_max || self.buffers.len() >= spare_buffers_max {
            return;
        }
        if let Ok(buffer) = data.try_into_mut() {
            self.buffers.push(buffer);
        }
    }
}

#[cfg(test)]
mod tests;
