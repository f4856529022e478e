//! Writes an incoming Raft snapshot to disk.
//!
//! Records go directly into new history files, where they remain after installation. Everything else goes
//! into the spool file, `incoming`.

use std::collections::VecDeque;

use storage::disk::{Durability, FileName, Op};
use storage::seeded;

use super::chunk::{self, SnapshotChunk, SnapshotHeader};
use crate::mvcc::history::import::HistoryImporter;
use crate::mvcc::history::record::Record;
use crate::snapshot::builder::hint::Hint;
use crate::types::Seq;

const FILE: FileName = FileName::Incoming;

/// Buffered hints are written to the spool file when they reach this size in bytes.
pub(super) const HINT_BUFFER_BYTES: usize = 256 << 10;

/// The state machine that stores one incoming Raft snapshot.
///
/// It does no I/O itself. The caller performs the operation returned by [`Spool::pending_op`] and then calls
/// [`Spool::on_done`], one operation at a time.
#[derive(Debug)]
pub(crate) struct Spool {
    /// The Raft snapshot message, which is passed to Raft once all data is durable.
    pub meta: raft::Message,
    /// The sender's identifier of this transfer.
    pub transfer_id: u64,
    /// The snapshot header, once it has arrived.
    pub header: Option<Box<SnapshotHeader>>,
    /// The position of the next expected chunk.
    next: Seq,
    /// The last position that was acknowledged to the sender.
    acknowledged: Seq,
    history: HistoryImporter,
    /// Hints that have not been queued for writing yet.
    hints: Vec<u8>,
    /// Whether an invalid record arrived. All later records are dropped, so installation will find the
    /// snapshot incomplete and report it as corrupt.
    is_corrupt: bool,
    /// The length in bytes of the spool file once all queued actions are done.
    len: u64,
    actions: VecDeque<SpoolAction>,
    stage: Stage,
}

/// An entry in the spool's queue. Each one waits for the disk operations before it.
#[derive(Debug)]
enum SpoolAction {
    Disk(Op),
    /// Acknowledges the chunks before this position, which lets the sender continue. Of the data received so
    /// far, at most one write's worth is still in memory.
    Acknowledge(Seq),
    EnterStage(Stage),
}

/// The progress of an incoming snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// Chunks are still missing or not yet durable.
    Receiving,
    /// All chunks have been written and are durable.
    Received,
    /// The commit chunk is durable too. The replica must be reopened to install the snapshot.
    Committed,
}

impl Spool {
    /// Starts receiving a snapshot. The files of any earlier spool must be deleted before the first operation
    /// runs.
    pub(crate) fn new(meta: raft::Message, transfer_id: u64, history: HistoryImporter) -> Spool {
        Spool {
            meta,
            transfer_id,
            header: None,
            next: Seq(0),
            acknowledged: Seq(0),
            history,
            hints: Vec::new(),
            is_corrupt: false,
            len: 0,
            actions: [SpoolAction::Disk(Op::Create { file: FILE, len: 0 })].into(),
            stage: Stage::Receiving,
        }
    }

    /// Returns the progress of the snapshot.
    pub(crate) fn stage(&self) -> Stage {
        self.stage
    }

    /// Returns the position of the next expected chunk.
    pub(crate) fn next(&self) -> Seq {
        self.next
    }

    /// Returns the files that the spool has created or is about to create, starting with the spool file.
    pub(crate) fn files(&self) -> impl Iterator<Item = FileName> {
        [FILE].into_iter().chain(self.history.files())
    }

    /// Accepts `chunk` if it is the next expected one, and ignores it otherwise.
    ///
    /// Returns the position to acknowledge to the sender, if that does not have to wait for a write. The
    /// spool does not acknowledge the last chunk; the caller decides when to report completion.
    pub(crate) fn receive(&mut self, chunk: &SnapshotChunk) -> Option<Seq> {
        if self.is_complete() {
            // A response keeps the sender from timing out during the final sync.
            return Some(self.acknowledged);
        }
        let mut is_expected = chunk.start() == self.next;
        seeded!(ProcessChunkTwice, is_expected = chunk.start() <= self.next);
        if !is_expected {
            return self.repeat_acknowledgement();
        }
        match chunk {
            SnapshotChunk::Header(header) => {
                self.header = Some(header.clone());
                self.write(chunk);
            }
            SnapshotChunk::Records { bytes, .. } => {
                self.is_corrupt = self.is_corrupt
                    || !chunk::records(bytes).all(|record| record.is_some_and(|record| self.add(&record)));
            }
            SnapshotChunk::Hints(_) | SnapshotChunk::HistoryChunks(_) | SnapshotChunk::Commit => return None,
        }
        self.next = chunk.end();
        if self.is_complete() {
            self.history.end();
            self.write_history();
            self.write_durably(
                &SnapshotChunk::HistoryChunks(self.history.chunks().to_vec()),
                Stage::Received,
            );
        } else {
            self.write_history();
            self.actions.push_back(SpoolAction::Acknowledge(self.next));
        }
        self.advance()
    }

    /// Returns the position to acknowledge again while chunks are missing. Returns `None` if writes are
    /// pending, because an acknowledgement is sent when they complete.
    pub(crate) fn repeat_acknowledgement(&self) -> Option<Seq> {
        self.actions.is_empty().then_some(self.next)
    }

    /// Queues the commit chunk. Call it once the WAL is durable up to the snapshot marker. It does nothing
    /// unless the stage is [`Stage::Received`] and no operation is pending.
    pub(crate) fn commit(&mut self) {
        if self.stage == Stage::Received && self.actions.is_empty() {
            self.write_durably(&SnapshotChunk::Commit, Stage::Committed);
        }
    }

    /// Returns the disk operation to perform. It stays the same until [`Spool::on_done`] is called.
    pub(crate) fn pending_op(&self) -> Option<&Op> {
        match self.actions.front()? {
            SpoolAction::Disk(op) => Some(op),
            action => unreachable!("{action:?} should have been processed already"),
        }
    }

    /// Reports that the pending operation succeeded. Returns the position to acknowledge, if it has advanced.
    ///
    /// # Panics
    ///
    /// Panics if no operation is pending.
    pub(crate) fn on_done(&mut self) -> Option<Seq> {
        self.actions.pop_front().expect("no disk operation was pending");
        self.advance()
    }

    /// Processes queued actions up to the next disk operation. Returns the position to acknowledge, if it has
    /// advanced.
    fn advance(&mut self) -> Option<Seq> {
        let before = self.acknowledged;
        loop {
            match self.actions.front() {
                Some(&SpoolAction::Acknowledge(next)) => self.acknowledged = next,
                Some(&SpoolAction::EnterStage(stage)) => self.stage = stage,
                Some(SpoolAction::Disk(_)) | None => {
                    return (self.acknowledged != before).then_some(self.acknowledged);
                }
            }
            self.actions.pop_front();
        }
    }

    /// Adds a record to the history and buffers its hint. Returns false if it is invalid or out of order.
    fn add(&mut self, record: &Record<'_>) -> bool {
        match Hint::from_record(record) {
            Some(hint) if self.history.add(record) => hint.encode(&mut self.hints),
            _ => return false,
        }
        true
    }

    /// Returns whether every chunk has arrived. They may not be durable yet.
    pub(crate) fn is_complete(&self) -> bool {
        self.header.as_ref().is_some_and(|header| self.next > header.last_seq)
    }

    fn write_history(&mut self) {
        self.actions.extend(std::iter::from_fn(|| self.history.poll()).map(SpoolAction::Disk));
        if self.hints.len() >= HINT_BUFFER_BYTES || self.is_complete() {
            let hints = std::mem::take(&mut self.hints);
            self.write(&SnapshotChunk::Hints(hints.into()));
        }
    }

    fn write(&mut self, chunk: &SnapshotChunk) {
        let (offset, data) = (self.len, chunk.encode());
        self.len += data.len() as u64;
        self.actions.push_back(SpoolAction::Disk(Op::Write {
            file: FILE,
            offset,
            data,
            durability: Durability::Cached,
        }));
    }

    fn write_durably(&mut self, chunk: &SnapshotChunk, then: Stage) {
        self.write(chunk);
        self.actions.extend([SpoolAction::Disk(Op::Sync { file: FILE }), SpoolAction::EnterStage(then)]);
    }
}
