//! Writes an incoming Raft snapshot to disk.
//!
//! Records go directly into new history files, where they remain after installation. Everything else goes
//! into the spool file, `incoming`.

use std::collections::VecDeque;

use super::chunk::{self, Head, Piece};
use super::hint::Hint;
use crate::disk::{Durability, FileName, Op};
use crate::mvcc::history::import::Import;
use crate::mvcc::history::record::Record;
use crate::seeded::{self, Bug};
use crate::types::Seq;

const FILE: FileName = FileName::Incoming;

/// Buffered hints are written to the spool file when they reach this size in bytes.
pub(super) const HINTS_BYTES: usize = 256 << 10;

/// The state machine that stores one incoming Raft snapshot.
///
/// It does no I/O itself. The caller performs the operation returned by [`Spool::pending_op`] and then calls
/// [`Spool::on_done`], one operation at a time.
#[derive(Debug)]
pub struct Spool {
    /// The Raft snapshot message, which is passed to Raft once all data is durable.
    pub meta: raft::Message,
    /// The sender's identifier of this transfer.
    pub number: u64,
    /// The snapshot header, once it has arrived.
    pub head: Option<Box<Head>>,
    /// The position of the next expected chunk.
    next: Seq,
    /// The last position that was acknowledged to the sender.
    told: Seq,
    history: Import,
    /// Hints that have not been queued for writing yet.
    hints: Vec<u8>,
    /// Whether an invalid record arrived. All later records are dropped, so installation will find the
    /// snapshot incomplete and report it as corrupt.
    is_damaged: bool,
    /// The length in bytes of the spool file once all queued actions are done.
    len: u64,
    steps: VecDeque<Step>,
    stage: Stage,
}

/// An entry in the spool's queue. Each one waits for the disk operations before it.
#[derive(Debug)]
enum Step {
    Disk(Op),
    /// Acknowledges the chunks before this position, which lets the sender continue. Of the data received so
    /// far, at most one write's worth is still in memory.
    Tell(Seq),
    Reach(Stage),
}

/// The progress of an incoming snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// Chunks are still missing or not yet durable.
    Gathering,
    /// All chunks have been written and are durable.
    Whole,
    /// The commit chunk is durable too. The replica must be reopened to install the snapshot.
    Committed,
}

impl Spool {
    /// Starts receiving a snapshot. The files of any earlier spool must be deleted before the first operation
    /// runs.
    pub fn new(meta: raft::Message, number: u64, history: Import) -> Spool {
        Spool {
            meta,
            number,
            head: None,
            next: Seq(0),
            told: Seq(0),
            history,
            hints: Vec::new(),
            is_damaged: false,
            len: 0,
            steps: [Step::Disk(Op::Create { file: FILE, len: 0 })].into(),
            stage: Stage::Gathering,
        }
    }

    /// Returns the progress of the snapshot.
    pub fn stage(&self) -> Stage {
        self.stage
    }

    /// Returns the position of the next expected chunk.
    pub fn next(&self) -> Seq {
        self.next
    }

    /// Returns the files that the spool has created or is about to create.
    pub fn files(&self) -> impl Iterator<Item = FileName> {
        self.history.files().chain([FILE])
    }

    /// Accepts `chunk` if it is the next expected one, and ignores it otherwise.
    ///
    /// Returns the position to acknowledge to the sender, if that does not have to wait for a write. The
    /// spool does not acknowledge the last chunk; the caller decides when to report completion.
    pub fn take(&mut self, piece: &Piece) -> Option<Seq> {
        if self.is_complete() {
            // Repeat the last acknowledgement so that the sender does not time out during the final sync.
            return Some(self.told);
        }
        let again = seeded::is(Bug::TakePieceTwice) && piece.at() < self.next;
        if piece.at() != self.next && !again {
            // If writes are pending, the acknowledgement is sent when they complete.
            return self.steps.is_empty().then_some(self.next);
        }
        match piece {
            Piece::Head(head) => {
                self.head = Some(head.clone());
                self.write(piece);
            }
            Piece::Records { bytes, .. } => {
                self.is_damaged = self.is_damaged
                    || !chunk::records(bytes).all(|record| record.is_some_and(|record| self.add(&record)));
            }
            Piece::Hints(_) | Piece::Chunks(_) | Piece::Commit => return None,
        }
        self.next = piece.behind();
        if self.is_complete() {
            self.history.end();
            self.write_history();
            self.write_durably(&Piece::Chunks(self.history.chunks().to_vec()), Stage::Whole);
        } else {
            self.write_history();
            self.steps.push_back(Step::Tell(self.next));
        }
        self.advance()
    }

    /// Queues the commit chunk. Call it once the WAL is durable up to the snapshot marker. It does nothing
    /// unless the stage is [`Stage::Received`] and no operation is pending.
    pub fn commit(&mut self) {
        if self.stage == Stage::Whole && self.steps.is_empty() {
            self.write_durably(&Piece::Commit, Stage::Committed);
        }
    }

    /// Returns the disk operation to perform. It stays the same until [`Spool::on_done`] is called.
    pub fn op(&self) -> Option<&Op> {
        match self.steps.front()? {
            Step::Disk(op) => Some(op),
            step => unreachable!("{step:?} should have been processed already"),
        }
    }

    /// Reports that the pending operation succeeded. Returns the position to acknowledge, if it has advanced.
    ///
    /// # Panics
    ///
    /// Panics if no operation is pending.
    pub fn on_done(&mut self) -> Option<Seq> {
        self.steps.pop_front().expect("no disk operation was pending");
        self.advance()
    }

    /// Processes queued actions up to the next disk operation. Returns the position to acknowledge, if it has
    /// advanced.
    fn advance(&mut self) -> Option<Seq> {
        let before = self.told;
        loop {
            match self.steps.front() {
                Some(&Step::Tell(next)) => self.told = next,
                Some(&Step::Reach(stage)) => self.stage = stage,
                Some(Step::Disk(_)) | None => return (self.told != before).then_some(self.told),
            }
            self.steps.pop_front();
        }
    }

    /// Adds a record to the history and buffers its hint. Returns false if it is invalid or out of order.
    fn add(&mut self, record: &Record<'_>) -> bool {
        match Hint::of(record) {
            Some(hint) if self.history.add(record) => hint.encode(&mut self.hints),
            _ => return false,
        }
        true
    }

    fn is_complete(&self) -> bool {
        self.head.as_ref().is_some_and(|head| self.next > head.last_seq)
    }

    fn write_history(&mut self) {
        self.steps.extend(std::iter::from_fn(|| self.history.poll()).map(Step::Disk));
        if self.hints.len() >= HINTS_BYTES || self.is_complete() {
            let hints = std::mem::take(&mut self.hints);
            self.write(&Piece::Hints(hints.into()));
        }
    }

    fn write(&mut self, piece: &Piece) {
        let (offset, data) = (self.len, piece.encode());
        self.len += data.len() as u64;
        self.steps.push_back(Step::Disk(Op::Write {
            file: FILE,
            offset,
            data,
            durability: Durability::Cached,
        }));
    }

    fn write_durably(&mut self, piece: &Piece, then: Stage) {
        self.write(piece);
        self.steps.extend([Step::Disk(Op::Sync { file: FILE }), Step::Reach(then)]);
    }
}
