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

use engine::error::ApiError;
use engine::mvcc::CacheMiss;
use engine::mvcc::history::cold::REQUESTED_RECORDS_MIN;
use engine::mvcc::history::record::Record;
use engine::mvcc::range::Progress;
use engine::mvcc::range_stream::RangeStream;
use engine::replica::view::ReadStore;
use engine::replica::{CallId, Fatal};
use engine::response::Response;
use engine::types::Seq;
use net::grpc::stats::CallProgress;
use net::grpc::{self, Status};

use super::dispatch::HandlerResult;
use super::pins::{self, Pin};
use super::transport::Transport;
use super::turns::{SendState, Turn};
use super::{CallKey, CallState, Dispatcher};
use crate::api::encoder::{Encoder, FillStatus};
use crate::api::records::{self, RecordRef, Records};
use crate::api::snapshot::{Snapshot, SnapshotStep};
use crate::api::{RpcError, kv};

/// Number of records that a large range response looks up in the index at a time.
const SCAN_BATCH_RECORDS: usize = 256;

/// Maximum number of records examined for prefetching after a cache miss. This is half the number of records
/// that the cache keeps regardless of their size.
const PREFETCH_RECORDS_MAX: usize = REQUESTED_RECORDS_MIN / 2;

/// Maximum bytes prefetched after a cache miss. Copying large records takes time, which delays writes.
const PREFETCH_BYTES_MAX: usize = 256 << 10;

/// A streamed response is aborted if its client reads none of it for this long. Its pin would otherwise keep
/// the space of everything compacted since from being freed.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Replaces [`STALL_TIMEOUT`] for a response that holds up the reclaim of an urgent compaction. It leaves
/// reclaim time to finish within the five seconds after which `etcdctl` gives up.
const URGENT_STALL_TIMEOUT: Duration = Duration::from_secs(2);

/// A response that is encoded and sent incrementally.
#[derive(Debug)]
pub struct StreamedResponse {
    /// The part of the response that has not been sent.
    pub body: ResponseBody,
    pub(super) send: SendState,
    /// Keeps the records of the response from being reclaimed.
    pin: Pin,
    /// Whether any bytes have been sent since the last stall check.
    pub made_progress: bool,
    /// Time of the last stall check that found progress.
    progress_seen_at: Option<Instant>,
}

/// The content of a streamed response.
#[derive(Debug)]
pub(super) enum ResponseBody {
    /// A single message.
    Message(Encoder),
    /// A snapshot, which is sent as a sequence of messages.
    Snapshot(Box<Snapshot>),
    /// A `RangeStream` response: the source of its chunks, and the chunk that is being sent.
    RangeStream(Box<RangeStream>, Option<Encoder>),
}

impl ResponseBody {
    /// Charges the memory that the unsent part of the response holds to `call`.
    pub fn charge(&self, call: grpc::CallId, server: &mut Transport) {
        match self {
            ResponseBody::Message(encoder) => server.charge(call, encoder.memory_bytes()),
            ResponseBody::Snapshot(snapshot) => server.charge_working_memory(call, snapshot.held_bytes()),
            ResponseBody::RangeStream(chunks, message) => {
                server.charge(call, chunks.held_bytes() + message.as_ref().map_or(0, Encoder::memory_bytes));
            }
        }
    }
}

impl StreamedResponse {
    /// Returns the call state for a response of which nothing has been sent yet.
    fn start(body: ResponseBody, pin: Pin) -> CallState {
        let response = StreamedResponse {
            body,
            send: SendState::default(),
            pin,
            made_progress: true,
            progress_seen_at: None,
        };
        CallState::Responding(Box::new(response))
    }

    fn is_stalled(&mut self, now: Instant, timeout: Duration) -> bool {
        if std::mem::take(&mut self.made_progress) {
            self.progress_seen_at = Some(now);
        }
        self.progress_seen_at.is_some_and(|since| now.saturating_duration_since(since) >= timeout)
    }
}

/// Gives response encoders access to the records in a [`ReadStore`].
pub struct StoreRecords<'a, B>(pub &'a B);

impl<B: ReadStore> Records for StoreRecords<'_, B> {
    fn record(&self, seq: Seq) -> Result<RecordRef<'_>, records::RecordMiss> {
        record_ref(seq, self.0.view().history.record(seq))
    }

    fn batch<'a>(&'a self, seqs: &[Seq]) -> impl Iterator<Item = Result<RecordRef<'a>, records::RecordMiss>> {
        self.0.view().history.batch(seqs).zip(seqs).map(|(found, &seq)| record_ref(seq, found))
    }

    fn unverified_wire(&self, seq: Seq, len: usize) -> Option<&[u8]> {
        self.0.view().history.unverified_wire(seq, len)
    }
}

/// Converts the result of looking up record `seq`, which a response has pinned.
fn record_ref(
    seq: Seq,
    found: Result<Option<Record<'_>>, CacheMiss>,
) -> Result<RecordRef<'_>, records::RecordMiss> {
    match found {
        Ok(Some(record)) => Ok(RecordRef { wire: record.wire() }),
        Ok(None) => unreachable!("record {seq} was reclaimed while a response still refers to it"),
        Err(_) => Err(records::RecordMiss(seq)),
    }
}

impl Dispatcher {
    /// Sends the engine's response or error to a call, if the call is still open.
    pub(super) fn deliver_response(
        &mut self,
        call_key: CallKey,
        response: Result<Response, ApiError>,
        store: &mut impl ReadStore,
    ) -> Result<(), Fatal> {
        let result = match response {
            Ok(response) => HandlerResult::Response(response),
            Err(error) => HandlerResult::Error(error.into()),
        };
        self.deliver_result(call_key, result, store)
    }

    /// Sends a handler's result to a call, if the call is still open.
    pub(super) fn deliver_result(
        &mut self,
        call_key: CallKey,
        result: HandlerResult,
        store: &mut impl ReadStore,
    ) -> Result<(), Fatal> {
        self.with_call(call_key, |dispatcher, server| dispatcher.respond(call_key, result, server, store))
    }

    /// Sends a handler's result to the client, or starts a streamed response for it.
    pub(super) fn respond(
        &mut self,
        call_key: CallKey,
        result: HandlerResult,
        server: &mut Transport,
        store: &mut impl ReadStore,
    ) -> Result<(), Fatal> {
        if let Some(stages) = server.timings(call_key.call) {
            match result {
                HandlerResult::Proposed => stages.progress = CallProgress::Proposed,
                HandlerResult::Pending => stages.progress = stages.progress.max(CallProgress::Waited),
                _ => stages.responded = stages.responded.or(self.call_stats.now()),
            }
        }
        match result {
            HandlerResult::Proposed => server.charge(call_key.call, 0),
            HandlerResult::Pending => self.charge_call(call_key, server),
            HandlerResult::Error(error) => {
                server.reply_error(call_key.call, &error.into());
            }
            HandlerResult::Message(message) => {
                server.reply_unary(call_key.call, |out| out.extend_from_slice(&message));
            }
            HandlerResult::HealthWatch(message) => self.open_health_watch(call_key, &message, server),
            HandlerResult::Snapshot(snapshot) => {
                let pin = self.pins.pin(snapshot.pinned_revision());
                self.calls.insert(call_key, StreamedResponse::start(ResponseBody::Snapshot(snapshot), pin));
                self.charge_call(call_key, server);
                server.want_writable(call_key.call);
            }
            HandlerResult::RangeStream(chunks) => {
                let pin = self.pins.pin(chunks.pinned());
                self.calls
                    .insert(call_key, StreamedResponse::start(ResponseBody::RangeStream(chunks, None), pin));
                self.charge_call(call_key, server);
                server.want_writable(call_key.call);
            }
            HandlerResult::Response(response) => {
                self.scratch.clear();
                let records = StoreRecords(store);
                let encoded =
                    kv::encode_small(Dispatcher::header_ids(store), &response, &records, &mut self.scratch);
                // An encoded response that cannot be sent now would be buffered in full. A streamed response
                // holds only references to its records, so it needs less memory while it waits.
                if encoded && server.can_send_unchunked(call_key.call, self.scratch.len()) {
                    let scratch = &self.scratch;
                    server.reply_unary(call_key.call, |out| out.extend_from_slice(scratch));
                } else {
                    self.begin_streamed_response(call_key, response, server, store);
                }
            }
        }
        Ok(())
    }

    /// Starts sending an engine response as a streamed response.
    fn begin_streamed_response(
        &mut self,
        call_key: CallKey,
        response: Response,
        server: &mut Transport,
        store: &impl ReadStore,
    ) {
        let pin = self.pins.pin(pins::revision_to_pin(&response));
        let encoder = Encoder::new(Dispatcher::header_ids(store), response);
        if !server.begin_message(call_key.call, encoder.encoded_len()) {
            return;
        }
        server.charge(call_key.call, encoder.memory_bytes());
        if encoder.remaining() == 0 {
            server.finish(call_key.call, &Status::OK);
        } else {
            self.calls.insert(call_key, StreamedResponse::start(ResponseBody::Message(encoder), pin));
        }
    }

    /// Produces the output of one turn of a streamed response or a watch stream.
    pub(super) fn fill_call(
        &mut self,
        call_key: CallKey,
        turn: &mut Turn,
        server: &mut Transport,
        store: &mut impl ReadStore,
    ) -> Result<(), Fatal> {
        let mut streamed = match self.calls.take(call_key) {
            Some(CallState::Responding(streamed)) => streamed,
            Some(CallState::Watch(call)) => return self.fill_watch(call_key, call, turn, server, store),
            state => unreachable!("a call in state {state:?} was given a turn"),
        };
        let before = server.output_position();
        let complete = match &mut streamed.body {
            ResponseBody::Message(encoder) => self.fill_message(call_key, encoder, turn, server, store)?,
            ResponseBody::Snapshot(snapshot) => {
                self.fill_snapshot(call_key, snapshot, turn, server, store)?
            }
            ResponseBody::RangeStream(chunks, message) => {
                let is_sent = match message {
                    Some(encoder) => self.fill_message(call_key, encoder, turn, server, store)?,
                    None => true,
                };
                is_sent && self.begin_chunk(call_key, chunks, message, turn, server, store)?
            }
        };
        if complete {
            server.finish(call_key.call, &Status::OK);
        } else {
            streamed.send.is_loading = turn.loaded_bytes > 0;
            streamed.made_progress |= server.output_position() > before;
            // The memory of a single message does not grow, and finding its size takes time.
            if !matches!(streamed.body, ResponseBody::Message(_)) {
                streamed.body.charge(call_key.call, server);
            }
            self.calls.insert(call_key, CallState::Responding(streamed));
        }
        Ok(())
    }

    /// Starts the next message of a `RangeStream` response if its chunk can be read now. Returns `true` if
    /// the response has no more messages.
    fn begin_chunk(
        &mut self,
        call_key: CallKey,
        chunks: &mut RangeStream,
        message: &mut Option<Encoder>,
        turn: &mut Turn,
        server: &mut Transport,
        store: &mut impl ReadStore,
    ) -> Result<bool, Fatal> {
        *message = None;
        match chunks.advance(&store.view(), &mut turn.budget) {
            Ok(Progress::Done(None)) => return Ok(true),
            // A `RangeStream` response is between two messages only here, so the periodic check would miss it.
            Ok(Progress::Done(Some(_))) if self.leader_check.must_end(call_key.call, server) => {
                server.finish(call_key.call, &RpcError::from(ApiError::NoLeader).into());
                return Ok(true);
            }
            Ok(Progress::Done(Some(chunk))) => {
                let encoder = Encoder::for_chunk(Dispatcher::header_ids(store), chunk);
                if !server.begin_message(call_key.call, encoder.encoded_len()) {
                    return Ok(true);
                }
                *message = Some(encoder);
            }
            Ok(Progress::More) => server.want_writable(call_key.call),
            Err(miss) => {
                self.wait_for_load(call_key, &miss, turn, store)?;
            }
        }
        Ok(false)
    }

    /// Encodes more of one message, until the turn is over or there is a cache miss.
    /// Returns `true` if the message is complete.
    fn fill_message(
        &mut self,
        call_key: CallKey,
        encoder: &mut Encoder,
        turn: &mut Turn,
        server: &mut Transport,
        store: &mut impl ReadStore,
    ) -> Result<bool, Fatal> {
        loop {
            self.scratch.clear();
            let fill = encoder.fill(&StoreRecords(store), &mut self.scratch, turn.capacity);
            turn.capacity -= self.scratch.len();
            if !self.scratch.is_empty() {
                let scratch = &self.scratch;
                server.push_chunk(call_key.call, |out| out.extend_from_slice(scratch));
            }
            match fill {
                FillStatus::Done => return Ok(true),
                FillStatus::Full => return Ok(false),
                FillStatus::Paused => {
                    turn.budget.0 = 0;
                    server.want_writable(call_key.call);
                    return Ok(false);
                }
                FillStatus::CacheMiss(seq) => {
                    let miss = store.view().history.record(seq).err().unwrap_or(CacheMiss::Record(seq));
                    self.wait_for_load(call_key, &miss, turn, store)?;
                    turn.loaded_bytes += prefetch(encoder.upcoming(), store)?;
                    return Ok(false);
                }
                FillStatus::NeedsBatch => {
                    let list = encoder.scan().expect("the encoder requests a batch only for a scanned list");
                    match list.next(&store.view(), SCAN_BATCH_RECORDS, &mut turn.budget) {
                        Ok(batch) if batch.is_empty() => {
                            server.want_writable(call_key.call);
                            return Ok(false);
                        }
                        Ok(batch) => encoder.feed(&batch),
                        Err(miss) => {
                            self.wait_for_load(call_key, &miss, turn, store)?;
                            return Ok(false);
                        }
                    }
                }
            }
        }
    }

    /// Sends snapshot messages until the turn is over or there is a cache miss.
    /// Returns `true` once the last message has been sent.
    fn fill_snapshot(
        &mut self,
        call_key: CallKey,
        snapshot: &mut Snapshot,
        turn: &mut Turn,
        server: &mut Transport,
        store: &mut impl ReadStore,
    ) -> Result<bool, Fatal> {
        loop {
            match snapshot.next(&store.view(), &mut turn.budget) {
                Ok(SnapshotStep::Message(message)) => {
                    turn.capacity = turn.capacity.saturating_sub(message.len());
                    server.send_message(call_key.call, |out| out.extend_from_slice(&message));
                }
                Ok(SnapshotStep::BudgetExhausted) => {
                    server.want_writable(call_key.call);
                    return Ok(false);
                }
                Ok(SnapshotStep::End) => return Ok(true),
                Err(miss) => {
                    self.wait_for_load(call_key, &miss, turn, store)?;
                    return Ok(false);
                }
            }
            if turn.capacity == 0 {
                server.want_writable(call_key.call);
                return Ok(false);
            }
        }
    }

    /// Fails every streamed response that has made no progress for [`STALL_TIMEOUT`], or for
    /// [`URGENT_STALL_TIMEOUT`] if it holds up the reclaim of an urgent compaction.
    pub(super) fn abort_stalled_responses(&mut self, now: Instant) {
        if self.calls.responding() == 0 {
            return;
        }
        let stalled = self.calls.select(|state| match state {
            CallState::Responding(streamed) => streamed.is_stalled(now, STALL_TIMEOUT),
            _ => false,
        });
        for call_key in stalled {
            let text = "etcdserver: response aborted because the client read none of it for one minute";
            self.end_call(call_key, &Status::new(grpc::Code::DeadlineExceeded, text));
        }
        let Some(urgent) = self.urgent_compaction else { return };
        let in_the_way = self.calls.select(|state| match state {
            CallState::Responding(streamed) => {
                streamed.pin.revision() < urgent && streamed.is_stalled(now, URGENT_STALL_TIMEOUT)
            }
            _ => false,
        });
        for call_key in in_the_way {
            // In so short a time, a response may also have been waiting for this member's disk or CPU.
            let connection = self.conns.get_mut(call_key.conn.0);
            if connection.is_some_and(|connection| connection.server.is_blocked_by_client(call_key.call)) {
                let text = "etcdserver: response aborted because the client stopped reading it, \
                            and the space of its compacted revision is needed";
                self.end_call(call_key, &Status::new(grpc::Code::DeadlineExceeded, text));
            }
        }
    }
}

/// Starts loading those of the upcoming records that are not in memory, so that their disk reads overlap. No
/// call waits for these loads. Returns their total size in bytes.
pub(super) fn prefetch(seqs: &[Seq], store: &mut impl ReadStore) -> Result<usize, Fatal> {
    let mut left = PREFETCH_BYTES_MAX;
    for &seq in seqs.iter().take(PREFETCH_RECORDS_MAX) {
        let history = store.view().history;
        let Err(miss) = history.record(seq) else { continue };
        // If the record table of the history chunk is not in memory, the record's length is unknown and the
        // table is loaded instead.
        let Some(rest) = left.checked_sub(history.cold_len(seq).unwrap_or(0)) else { break };
        left = rest;
        store.fetch(&miss, CallId::DETACHED)?;
    }
    Ok(PREFETCH_BYTES_MAX - left)
}
