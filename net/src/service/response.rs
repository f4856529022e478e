//! Sending responses to clients.
//!
//! [`Dispatcher::respond`] writes a small response to the connection at once. Every other response becomes a
//! [`StreamedResponse`], which holds only references to its records and is encoded as the client's
//! flow-control window opens. Its memory use therefore does not depend on the size of the values or on how
//! fast the client reads.
//!
//! A streamed response pins its revision (see `pins`), pauses on a cache miss until the data has been loaded,
//! and is aborted if the client stops reading it.

use std::time::{Duration, Instant};

use bytes::Bytes;
use engine::error::ApiError;
use engine::mvcc::Cold;
use engine::mvcc::history::cold::ASKED_MIN;
use engine::mvcc::range::Progress;
use engine::mvcc::range_stream::Chunks;
use engine::mvcc::scan::Budget;
use engine::replica::view::Backend;
use engine::replica::{CallId, Fatal};
use engine::response::Response;
use engine::types::Seq;

use super::dispatch::Served;
use super::pins::{self, Pin};
use super::scan::{Task, Work};
use super::{Front, Place, Waiting};
use crate::api::encoder::{Encoder, Fill};
use crate::api::kv;
use crate::api::records::{self, RecordRef, Records};
use crate::api::snapshot::{Next, Snapshot};
use crate::grpc::{self, Status};

/// Number of records that a large range response looks up in the index at a time.
const WALK_BATCH: usize = 256;

/// Maximum number of keys that the streamed responses of one connection visit per iteration. A limit on bytes
/// is not enough, because a filtered range may visit many keys for each one that it sends.
const WALK_BUDGET: Budget = Budget(4 * Budget::SLICE.0);

/// Maximum number of records examined for prefetching after a cache miss. This is half the number of records
/// that the cache keeps regardless of their size.
const PREFETCH_MAX: usize = ASKED_MIN / 2;

/// Maximum bytes prefetched after a cache miss. Copying large records takes time, which delays writes.
const PREFETCH_BYTES_MAX: usize = 256 << 10;

/// A streamed response is aborted if its client reads none of it for this long. Its pin would otherwise keep
/// the space of everything compacted since from being freed.
const STALLED_MAX: Duration = Duration::from_secs(60);

/// A response that is encoded and sent incrementally.
#[derive(Debug)]
pub struct Sending {
    /// The part of the response that has not been sent.
    pub outgoing: Outgoing,
    /// Keeps the records of the response from being reclaimed.
    _pin: Pin,
    /// Whether any bytes have been sent since the last stall check.
    pub moved: bool,
    /// Time of the last stall check that found progress.
    since: Option<Instant>,
}

/// The content of a streamed response.
#[derive(Debug)]
pub(super) enum Outgoing {
    /// A single message.
    Message(Encoder),
    /// A snapshot, which is sent as a sequence of messages.
    Snapshot(Box<Snapshot>),
    /// A `RangeStream` response: the source of its chunks, and the chunk that is being sent.
    Chunks(Box<Chunks>, Option<Encoder>),
}

impl Sending {
    /// Creates a response of which nothing has been sent yet.
    pub fn new(outgoing: Outgoing, pin: Pin) -> Sending {
        Sending { outgoing, _pin: pin, moved: true, since: None }
    }

    fn is_stalled(&mut self, now: Instant) -> bool {
        if std::mem::take(&mut self.moved) {
            self.since = Some(now);
        }
        self.since.is_some_and(|since| now.saturating_duration_since(since) >= STALLED_MAX)
    }
}

/// Gives response encoders access to the records in a [`ReadStore`].
pub struct Stored<'a, B>(pub &'a B);

impl<B: Backend> Records for Stored<'_, B> {
    fn record(&self, seq: Seq) -> Result<RecordRef<'_>, records::Cold> {
        match self.0.view().history.record(seq) {
            Ok(Some(record)) => Ok(RecordRef { wire: record.wire() }),
            Ok(None) => unreachable!("record {seq} was reclaimed while a response still refers to it"),
            Err(_) => Err(records::Cold(seq)),
        }
    }
}

impl Front {
    /// Sends the engine's response or error to a call, if the call is still open.
    pub(super) fn deliver(
        &mut self,
        place: Place,
        answer: Result<Response, ApiError>,
        backend: &mut impl Backend,
    ) -> Result<(), Fatal> {
        let served = match answer {
            Ok(answer) => Served::Answer(answer),
            Err(error) => Served::Refused(error.into()),
        };
        self.deliver_served(place, served, backend)
    }

    /// Sends a handler's result to a call, if the call is still open.
    pub(super) fn deliver_served(
        &mut self,
        place: Place,
        served: Served,
        backend: &mut impl Backend,
    ) -> Result<(), Fatal> {
        self.with(place, |front, server| front.settle(place, served, server, backend))
    }

    /// Sends a handler's result to the client, or starts a streamed response for it.
    pub(super) fn settle(
        &mut self,
        place: Place,
        served: Served,
        server: &mut grpc::Server,
        backend: &mut impl Backend,
    ) -> Result<(), Fatal> {
        if !matches!(served, Served::Later)
            && let Some(stages) = server.stages(place.call)
        {
            stages.answered = stages.answered.or(self.tally.now());
        }
        match served {
            Served::Later => {
                // Charge the held message to the connection. A forwarded call is charged to its client by the
                // frontend thread instead. All of that thread's clients share the internal connection, so one
                // of them could otherwise use up its limit and block the others.
                let held = self.held.get(&place.key()).filter(|_| !server.is_own());
                server.charge(place.call, held.map_or(0, Bytes::len));
            }
            Served::Refused(refusal) => {
                server.reply_error(place.call, &refusal.into());
            }
            Served::Message(message) => {
                server.reply_unary(place.call, |out| out.extend_from_slice(&message));
            }
            Served::Open(message) => self.open_health_watch(place, &message, server),
            Served::Snapshot(snapshot) => {
                let pin = self.pins.pin(snapshot.pin());
                self.answers.insert(place.key(), Sending::new(Outgoing::Snapshot(snapshot), pin));
                server.want_writable(place.call);
            }
            Served::Chunks(chunks) => {
                let pin = self.pins.pin(chunks.pinned());
                self.answers.insert(place.key(), Sending::new(Outgoing::Chunks(chunks, None), pin));
                server.want_writable(place.call);
            }
            Served::Answer(answer) => {
                self.scratch.clear();
                let records = Stored(backend);
                let encoded = kv::encode_whole(Front::origin(backend), &answer, &records, &mut self.scratch);
                // An encoded response that cannot be sent now would be buffered in full. A streamed response
                // holds only references to its records, so it needs less memory while it waits.
                if encoded && server.has_room(place.call, self.scratch.len()) {
                    let scratch = &self.scratch;
                    server.reply_unary(place.call, |out| out.extend_from_slice(scratch));
                } else {
                    self.begin_answer(place, answer, server, backend);
                }
            }
        }
        Ok(())
    }

    /// Starts sending an engine response as a streamed response.
    fn begin_answer(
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

    /// Encodes more of each writable call of a connection, as far as its flow-control window allows and
    /// within a total of `bytes_left` bytes.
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

    /// Encodes about `capacity` more bytes for a writable call. A call without a streamed response is either
    /// forwarded or a watch stream.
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

    /// Starts the next message of a `RangeStream` response if its chunk can be read now. Returns `true` if
    /// the response has no more messages.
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

    /// Encodes up to `capacity` more bytes of one message, stopping early at a cache miss or when the scan
    /// budget is used up. Returns `true` if the message is complete.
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
                    let list = encoder.walk().expect("the encoder requests a batch only for a scanned list");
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

    /// Sends snapshot messages totalling about `capacity` bytes, stopping early at a cache miss or at the
    /// rate limit. Returns `true` once the last message has been sent.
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

    /// Starts loading a record that a streamed response needs. The response resumes when it is in memory.
    fn wait_for_record(&mut self, place: Place, seq: Seq, backend: &mut impl Backend) -> Result<(), Fatal> {
        let key = self.waiting.insert(Waiting::Stream(place));
        let cold = match backend.view().history.record(seq) {
            Err(cold) => cold,
            Ok(_) => Cold::Record(seq),
        };
        backend.fetch(&cold, CallId(key.to_u64()))
    }

    /// Fails every streamed response that has made no progress for [`STALL_TIMEOUT`].
    pub(super) fn end_stalled(&mut self, now: Instant) {
        let all = self.answers.iter_mut();
        let stalled: Vec<_> =
            all.filter_map(|(key, sending)| sending.is_stalled(now).then_some(*key)).collect();
        for key in stalled {
            self.answers.remove(&key);
            let place = Place::of_key(key);
            if let Some(mut connection) = self.take(place.conn) {
                let status = Status::new(
                    grpc::Code::DeadlineExceeded,
                    "etcdserver: response aborted because the client read none of it for one minute",
                );
                connection.server.finish(place.call, &status);
                self.put_back(place.conn, connection);
            }
        }
    }
}

/// Starts loading those of the upcoming records that are not in memory, so that their disk reads overlap. No
/// call waits for these loads.
pub(super) fn prefetch(seqs: &[Seq], backend: &mut impl Backend) -> Result<(), Fatal> {
    let mut left = PREFETCH_BYTES_MAX;
    for &seq in seqs.iter().take(PREFETCH_MAX) {
        let history = backend.view().history;
        let Err(cold) = history.record(seq) else { continue };
        // If the record table of the history chunk is not in memory, the record's length is unknown and the
        // table is loaded instead.
        let Some(rest) = left.checked_sub(history.cold_len(seq).unwrap_or(0)) else { break };
        left = rest;
        backend.fetch(&cold, CallId::NOBODY)?;
    }
    Ok(())
}
