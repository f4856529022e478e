//! A transfer on its way to the disk: records into the files where they will stay, the rest into the file `incoming`.

use std::collections::VecDeque;

use super::chunk::{self, Head, Piece};
use super::hint::Hint;
use crate::disk::{Durability, FileName, Op};
use crate::mvcc::history::import::Import;
use crate::mvcc::history::record::Record;
use crate::seeded::{self, Bug};
use crate::types::Seq;

const FILE: FileName = FileName::Incoming;

/// Hints are written when they are so many bytes.
pub(super) const HINTS_BYTES: usize = 256 << 10;

/// A transfer on its way here. Its operations are carried out one after the other.
#[derive(Debug)]
pub struct Spool {
    /// What it brings, as raft was told at the other end.
    pub meta: raft::Message,
    /// The sender's number of the transfer.
    pub number: u64,
    /// Known once the head is here.
    pub head: Option<Box<Head>>,
    /// Where the next piece begins.
    next: Seq,
    /// The sender knows that everything before this is here.
    told: Seq,
    history: Import,
    /// Of the last records; in no write yet.
    hints: Vec<u8>,
    /// A record made no sense, and none behind it is kept: whoever installs this finds it short, and says so.
    is_damaged: bool,
    /// Of `incoming`, when all steps are done.
    len: u64,
    steps: VecDeque<Step>,
    stage: Stage,
}

#[derive(Debug)]
enum Step {
    Disk(Op),
    /// The sender may send more: memory holds no more than a write of what came before this.
    Tell(Seq),
    Reach(Stage),
}

/// How far a transfer is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// Pieces are missing.
    Gathering,
    /// All are in the files and durable.
    Whole,
    /// The commit is durable too: the member is to be opened again.
    Committed,
}

impl Spool {
    /// Begins. No file of an earlier one may be left when the first operation is carried out.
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

    /// How far it is.
    pub fn stage(&self) -> Stage {
        self.stage
    }

    /// Where the next piece begins.
    pub fn next(&self) -> Seq {
        self.next
    }

    /// The files that it has made, or was about to.
    pub fn files(&self) -> impl Iterator<Item = FileName> {
        self.history.files().chain([FILE])
    }

    /// Takes a piece if it is the next one. Returns where the next one begins, if that needs no write first. That all is here,
    /// whoever owns this tells when it may.
    pub fn take(&mut self, piece: &Piece) -> Option<Seq> {
        if self.is_complete() {
            // A sender that hears nothing while all of it becomes durable would give up.
            return Some(self.told);
        }
        let again = seeded::is(Bug::TakePieceTwice) && piece.at() < self.next;
        if piece.at() != self.next && !again {
            // One that is on its way to the disk is answered when it is there.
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

    /// The log is durable up to the end of the transfer.
    pub fn commit(&mut self) {
        if self.stage == Stage::Whole && self.steps.is_empty() {
            self.write_durably(&Piece::Commit, Stage::Committed);
        }
    }

    /// The operation that is due, until [`Spool::on_done`].
    pub fn op(&self) -> Option<&Op> {
        match self.steps.front()? {
            Step::Disk(op) => Some(op),
            step => unreachable!("{step:?} waits for nothing"),
        }
    }

    /// It has succeeded. Returns where the next piece begins, if the sender should hear of it.
    pub fn on_done(&mut self) -> Option<Seq> {
        self.steps.pop_front().expect("an operation was under way");
        self.advance()
    }

    /// Goes on to the next operation.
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

    /// False if the record makes no sense here.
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
