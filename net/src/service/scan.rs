//! Reads that take more than a slice, and answers that take more than one send.

use std::time::Instant;

use engine::apply::read_txn::ReadTxn;
use engine::mvcc::Cold;
use engine::mvcc::hash::HashTask;
use engine::mvcc::history::cold::ASKED_MIN;
use engine::mvcc::range::{Progress, RangeTask};
use engine::mvcc::range_stream::Chunks;
use engine::mvcc::scan::Budget;
use engine::replica::view::Backend;
use engine::replica::{CallId, Fatal};
use engine::response::Response;
use engine::types::Seq;

use super::dispatch::Served;
use super::handlers::lease::Listing;
use super::pins::{self, Pin, Sending};
use super::{Front, Outgoing, Place, Waiting};
use crate::api::encoder::{Encoder, Fill};
use crate::api::maintenance;
use crate::api::records::{self, RecordRef, Records};
use crate::api::snapshot::{Next, Snapshot};
use crate::grpc::{self, Status};

/// Records a long list looks up at a time.
const WALK_BATCH: usize = 256;

/// Records looked at behind one that is cold: half of those that stay in memory however long they are.
const PREFETCH_MAX: usize = ASKED_MIN / 2;

/// Bytes of them that are read: long ones are copied for a while, and whoever puts something waits for that.
const PREFETCH_BYTES_MAX: usize = 256 << 10;

/// Keys that one read may pass before the next one has its turn,
const SLICE: u32 = 1024;

/// and what a read costs beside them.
const SLICE_COST: u32 = 16;

/// Keys the long answers of a connection may pass in one turn: with a filter, many are passed for each one sent.
const WALK_BUDGET: Budget = Budget(4 * Budget::SLICE.0);

/// A read in slices.
#[derive(Debug)]
pub struct Task {
    pub place: Place,
    pub work: Work,
    /// The revision it reads; an answer under way has a pin of its own.
    pub _pin: Option<Pin>,
}

impl Task {
    /// Work that names no record of the past.
    pub fn of_now(place: Place, work: Work) -> Task {
        Task { place, work, _pin: None }
    }
}

/// What is read.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "a task is boxed as a whole")]
pub enum Work {
    /// A range of several keys.
    Range(Box<RangeTask>),
    /// A transaction that only reads.
    Txn(Box<ReadTxn>),
    /// A hash of all keys.
    Hash(Box<HashTask>),
    /// The length of a snapshot.
    Count(Box<Snapshot>),
    /// The keys of a lease.
    Lease(Box<Listing>),
    /// A long answer whose walk used up its turn.
    Resume,
}

/// The member's records as answers want them.
pub struct Stored<'a, B>(pub &'a B);

impl<B: Backend> Records for Stored<'_, B> {
    fn record(&self, seq: Seq) -> Result<RecordRef<'_>, records::Cold> {
        match self.0.view().history.record(seq) {
            Ok(Some(record)) => Ok(RecordRef { wire: record.wire() }),
            Ok(None) => unreachable!("record {seq} was reclaimed under an answer that names it"),
            Err(_) => Err(records::Cold(seq)),
        }
    }
}

impl Front {
    /// Whether reads are under way that take several turns. Watchers make none: what they are told is as urgent as a write.
    pub fn has_long_reads(&self) -> bool {
        !self.answers.is_empty() || self.tasks.iter().any(|task| !matches!(task.work, Work::Resume))
    }

    /// When snapshots that have had their slice want [`Front::run_slices`] again.
    pub fn next_slice_at(&self) -> Option<Instant> {
        self.throttle.next_slice_at().filter(|_| !self.throttled.is_empty())
    }

    /// Runs a few slices, of each read in turn, until they have used up `budget`.
    pub fn run_slices(
        &mut self,
        now: Instant,
        budget: Budget,
        backend: &mut impl Backend,
    ) -> Result<(), Fatal> {
        if self.throttle.begin_turn(now, backend.view().revision) {
            self.tasks.extend(self.throttled.drain(..));
        }
        self.answer_finished(backend)?;
        let Budget(mut left) = budget;
        for _ in 0..self.tasks.len() {
            if left == 0 {
                break;
            }
            let task = self.tasks.pop_front().expect("as many as there were");
            let place = task.place;
            // A connection that is gone, or a call, takes its read with it.
            let mut slot = Some(task);
            let slice = left.min(SLICE);
            let mut budget = Budget(slice);
            self.with(place, |front, server| {
                front.run_slice(now, slot.take().expect("run once"), &mut budget, server, backend)
            })?;
            left = left.saturating_sub(slice - budget.0 + SLICE_COST);
        }
        Ok(())
    }

    fn run_slice(
        &mut self,
        now: Instant,
        mut task: Task,
        budget: &mut Budget,
        server: &mut grpc::Server,
        backend: &mut impl Backend,
    ) -> Result<(), Fatal> {
        let progress = match &mut task.work {
            Work::Range(range) => range
                .advance(&backend.view(), budget)
                .map(|progress| progress.map(Response::Range).map(Served::Answer)),
            Work::Txn(txn) => txn.advance(&backend.view(), budget).map(|progress| {
                progress.map(|answer| {
                    answer.map_or_else(Served::from, |answer| Served::Answer(Response::Txn(answer)))
                })
            }),
            Work::Lease(listing) => listing.advance(backend, *budget).map(|complete| match complete {
                true => Progress::Done(Served::Message(listing.answer(now, backend.replica()))),
                false => Progress::More,
            }),
            Work::Hash(task) => {
                let header = Front::origin(backend).at(task.current());
                task.advance(&backend.view(), budget)
                    .map(|progress| progress.map(|hash| Served::Message(maintenance::hash_kv(header, hash))))
            }
            Work::Count(snapshot) => match snapshot.count(&backend.view(), &mut self.throttle.budget) {
                Ok(Progress::Done(())) => {
                    let Work::Count(snapshot) = task.work else { unreachable!("matched just now") };
                    return self.settle(task.place, Served::Snapshot(snapshot), server, backend);
                }
                Ok(Progress::More) => {
                    self.wait_for_slice(task);
                    return Ok(());
                }
                Err(cold) => Err(cold),
            },
            Work::Resume => {
                server.want_writable(task.place.call);
                return Ok(());
            }
        };
        match progress {
            Ok(Progress::Done(served)) => {
                if let Served::Answer(answer) = &served {
                    self.operations.count(answer);
                }
                self.settle(task.place, served, server, backend)
            }
            Ok(Progress::More) => {
                self.tasks.push_back(task);
                Ok(())
            }
            Err(cold) => {
                let key = self.waiting.insert(Waiting::Slice(task));
                backend.fetch(&cold, CallId(key.to_u64()))
            }
        }
    }

    /// A snapshot has had its slice.
    fn wait_for_slice(&mut self, task: Task) {
        match self.throttle.next_slice_at() {
            Some(_) => self.throttled.push_front(task),
            None => self.tasks.push_back(task),
        }
    }

    /// Begins an answer that is sent piece by piece.
    pub(super) fn begin_answer(
        &mut self,
        place: Place,
        answer: Response,
        server: &mut grpc::Server,
        backend: &impl Backend,
    ) {
        let pin = self.pins.pin(pins::oldest_named(&answer));
        let encoder = Encoder::new(Front::origin(backend), answer);
        if !server.begin_message(place.call, encoder.encoded_len()) {
            return;
        }
        server.charge(place.call, encoder.memory_bytes());
        if encoder.remaining() == 0 {
            server.finish(place.call, &Status::OK);
        } else {
            self.answers.insert(place.key(), Sending::new(Outgoing::Message(encoder), pin));
        }
    }

    /// Gives each long answer of a connection as much as its windows allow, and all of them `room` bytes at most.
    pub(super) fn fill_answers(
        &mut self,
        conn: super::ConnId,
        server: &mut grpc::Server,
        backend: &mut impl Backend,
        room_left: &mut usize,
    ) -> Result<(), Fatal> {
        let mut walk_budget = WALK_BUDGET;
        while *room_left > 0
            && let Some((call, offered)) = server.poll_writable()
        {
            let (room, before) = (offered.min(*room_left), server.output().len());
            self.fill_call(Place { conn, call }, room, &mut walk_budget, server, backend)?;
            let filled = server.output().len() - before;
            *room_left = room_left.saturating_sub(filled);
        }
        Ok(())
    }

    /// Gives the long answer of a call `room` bytes.
    fn fill_call(
        &mut self,
        place: Place,
        room: usize,
        walk_budget: &mut Budget,
        server: &mut grpc::Server,
        backend: &mut impl Backend,
    ) -> Result<(), Fatal> {
        let Some(mut sending) = self.answers.remove(&place.key()) else {
            if let Some(relay) = &mut self.relay {
                relay.release(place);
            }
            return self.fill_watch(place, room, server, backend);
        };
        let before = server.output().len();
        let complete = match &mut sending.outgoing {
            Outgoing::Message(encoder) => self.fill(place, encoder, room, walk_budget, server, backend)?,
            Outgoing::Snapshot(snapshot) => self.stream(place, snapshot, room, server, backend)?,
            Outgoing::Chunks(chunks, message) => {
                let is_sent = match message {
                    Some(encoder) => self.fill(place, encoder, room, walk_budget, server, backend)?,
                    None => true,
                };
                is_sent && self.begin_chunk(place, chunks, message, walk_budget, server, backend)?
            }
        };
        if complete {
            server.finish(place.call, &Status::OK);
        } else {
            sending.moved |= server.output().len() > before;
            self.answers.insert(place.key(), sending);
        }
        Ok(())
    }

    /// Begins the next part of a range, if it is at hand. True when there is none.
    fn begin_chunk(
        &mut self,
        place: Place,
        chunks: &mut Chunks,
        message: &mut Option<Encoder>,
        walk_budget: &mut Budget,
        server: &mut grpc::Server,
        backend: &mut impl Backend,
    ) -> Result<bool, Fatal> {
        *message = None;
        match chunks.advance(&backend.view(), walk_budget) {
            Ok(Progress::Done(None)) => return Ok(true),
            Ok(Progress::Done(Some(chunk))) => {
                let encoder = Encoder::of_chunk(Front::origin(backend), chunk);
                if !server.begin_message(place.call, encoder.encoded_len()) {
                    return Ok(true);
                }
                server.charge(place.call, encoder.memory_bytes());
                *message = Some(encoder);
            }
            Ok(Progress::More) => self.tasks.push_back(Task::of_now(place, Work::Resume)),
            Err(cold) => {
                let key = self.waiting.insert(Waiting::Stream(place));
                backend.fetch(&cold, CallId(key.to_u64()))?;
            }
        }
        Ok(false)
    }

    /// Adds `room` bytes, if they are at hand. True when the answer is complete.
    fn fill(
        &mut self,
        place: Place,
        encoder: &mut Encoder,
        mut room: usize,
        walk_budget: &mut Budget,
        server: &mut grpc::Server,
        backend: &mut impl Backend,
    ) -> Result<bool, Fatal> {
        loop {
            self.scratch.clear();
            let fill = encoder.fill(&Stored(backend), &mut self.scratch, room);
            room -= self.scratch.len();
            if !self.scratch.is_empty() {
                let scratch = &self.scratch;
                server.push_chunk(place.call, |out| out.extend_from_slice(scratch));
            }
            match fill {
                Fill::Done => return Ok(true),
                Fill::Full => return Ok(false),
                Fill::Cold(seq) => {
                    self.wait_for_record(place, seq, backend)?;
                    prefetch(encoder.upcoming(), backend)?;
                    return Ok(false);
                }
                Fill::WalkBatch => {
                    let list = encoder.walk().expect("a walk asked for its batch");
                    match list.next(&backend.view(), WALK_BATCH, walk_budget) {
                        Ok(batch) if batch.is_empty() => {
                            self.tasks.push_back(Task::of_now(place, Work::Resume));
                            return Ok(false);
                        }
                        Ok(batch) => encoder.feed(&batch),
                        Err(cold) => {
                            let key = self.waiting.insert(Waiting::Stream(place));
                            backend.fetch(&cold, CallId(key.to_u64()))?;
                            return Ok(false);
                        }
                    }
                }
            }
        }
    }

    /// Sends messages of about `room` bytes, if they are at hand. True when the last one is sent.
    fn stream(
        &mut self,
        place: Place,
        snapshot: &mut Snapshot,
        mut room: usize,
        server: &mut grpc::Server,
        backend: &mut impl Backend,
    ) -> Result<bool, Fatal> {
        loop {
            match snapshot.next(&backend.view(), &mut self.throttle.budget) {
                Ok(Next::Message(message)) => {
                    room = room.saturating_sub(message.len());
                    server.send_message(place.call, |out| out.extend_from_slice(&message));
                }
                Ok(Next::Later) => {
                    self.wait_for_slice(Task::of_now(place, Work::Resume));
                    return Ok(false);
                }
                Ok(Next::End) => return Ok(true),
                Err(cold) => {
                    let key = self.waiting.insert(Waiting::Stream(place));
                    backend.fetch(&cold, CallId(key.to_u64()))?;
                    return Ok(false);
                }
            }
            if room == 0 {
                server.want_writable(place.call);
                return Ok(false);
            }
        }
    }

    /// Has a record brought in for an answer that waits for it.
    fn wait_for_record(&mut self, place: Place, seq: Seq, backend: &mut impl Backend) -> Result<(), Fatal> {
        let key = self.waiting.insert(Waiting::Stream(place));
        let cold = match backend.view().history.record(seq) {
            Err(cold) => cold,
            Ok(_) => Cold::Record(seq),
        };
        backend.fetch(&cold, CallId(key.to_u64()))
    }
}

/// Has the cold ones of the records that come next brought in, at depth, for nobody in particular.
pub(super) fn prefetch(seqs: &[Seq], backend: &mut impl Backend) -> Result<(), Fatal> {
    let mut left = PREFETCH_BYTES_MAX;
    for &seq in seqs.iter().take(PREFETCH_MAX) {
        let history = backend.view().history;
        let Err(cold) = history.record(seq) else { continue };
        // Where a chunk's table is missing, that is what is read.
        let Some(rest) = left.checked_sub(history.cold_len(seq).unwrap_or(0)) else { break };
        left = rest;
        backend.fetch(&cold, CallId::NOBODY)?;
    }
    Ok(())
}
