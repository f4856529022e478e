//! Responses that are encoded and sent incrementally.
//!
//! A [`StreamedResponse`] holds only references to its records, and is encoded as the client's flow-control
//! window opens. Its memory use therefore does not depend on the size of the values or on how fast the client
//! reads. It pins its revision (see `pins`), and pauses on a cache miss until the data has been loaded.

use std::time::{Duration, Instant};

use engine::error::ApiError;
use engine::mvcc::history::Prefetch;
use engine::mvcc::history::record::Record;
use engine::mvcc::range::Progress;
use engine::mvcc::{CacheMiss, RangeStream};
use engine::replica::view::ReadStore;
use engine::types::{Revision, Seq};
use net::grpc::Status;
use net::grpc::stats::CallTimings;

use crate::calls::leader_check::LeaderCheck;
use crate::calls::pins::Pin;
use crate::connections::turn::{Output, SendState, TurnEnd};
use crate::error::RpcError;
use crate::rpc::encoder::{Encoder, FillStatus};
use crate::rpc::header::HeaderIds;
use crate::rpc::maintenance::snapshot::{Snapshot, SnapshotStep};
use crate::rpc::records::{self, RecordRef, Records};

/// The bytes of pairs that a large range response takes from the index at a time, which is 512 records.
const SCAN_BATCH_BYTES: usize = 4 << 10;

/// Replaces [`SCAN_BATCH_BYTES`] for a keys-only range, whose batches contain the keys. Each batch begins with a search of the
/// index, which would cost more than the rest if only a few long keys fitted.
const KEYS_BATCH_BYTES: usize = 32 << 10;

/// A response that is encoded and sent incrementally.
#[derive(Debug)]
pub(crate) struct StreamedResponse {
    /// The part of the response that has not been sent.
    body: ResponseBody,
    pub send: SendState,
    /// Keeps the records of the response from being reclaimed.
    pin: Pin,
    /// Whether the last turn has ended because a record was not in memory.
    has_missed_record: bool,
    /// The position at which the client held up the response at the last check, and when that was first seen.
    blocked: Option<(u64, Instant)>,
    /// The time since which the response of a unary call has been waiting for the disk.
    loading_since: Option<Instant>,
}

/// The content of a streamed response.
#[derive(Debug)]
pub(crate) enum ResponseBody {
    /// A single message.
    Message(Encoder),
    /// A snapshot, which is sent as a sequence of messages.
    Snapshot(Box<Snapshot>),
    /// A `RangeStream` response: the source of its chunks, the chunk that is being sent, and the header of the
    /// version that it reads.
    RangeStream(Box<RangeStream>, Option<Encoder>, HeaderIds),
}

impl StreamedResponse {
    /// Returns a response of which nothing has been sent yet.
    pub(crate) fn new(body: ResponseBody, pin: Pin) -> StreamedResponse {
        StreamedResponse {
            body,
            send: SendState::default(),
            pin,
            has_missed_record: false,
            blocked: None,
            loading_since: None,
        }
    }

    /// Returns whether the response is a snapshot, whose work counts as maintenance.
    pub(crate) fn is_snapshot(&self) -> bool {
        matches!(self.body, ResponseBody::Snapshot(_))
    }

    /// Returns the revision that the response keeps from being reclaimed.
    pub(crate) fn pinned_revision(&self) -> Revision {
        self.pin.revision()
    }

    /// Returns the memory that the unsent part of the response holds, in bytes.
    pub(crate) fn held_bytes(&self) -> usize {
        match &self.body {
            ResponseBody::Message(encoder) => encoder.memory_bytes(),
            ResponseBody::Snapshot(snapshot) => snapshot.held_bytes(),
            ResponseBody::RangeStream(chunks, message, _) => {
                chunks.held_bytes() + message.as_ref().map_or(0, Encoder::memory_bytes)
            }
        }
    }

    /// Returns whether [`StreamedResponse::held_bytes`] can grow. That of most single messages cannot, and
    /// finding it takes time.
    pub(crate) fn can_grow(&self) -> bool {
        !matches!(&self.body, ResponseBody::Message(encoder) if !encoder.is_scanning())
    }

    /// Returns for how long the client has read nothing, as far as the calls of this method have seen. `position` is the
    /// call's [`blocked_position`](net::grpc::Server::blocked_position).
    pub(crate) fn stalled_time(&mut self, now: Instant, position: Option<u64>) -> Duration {
        if self.blocked.map(|(seen, _)| seen) != position {
            self.blocked = position.map(|position| (position, now));
        }
        self.blocked.map_or(Duration::ZERO, |(_, since)| now.saturating_duration_since(since))
    }

    /// Records that the response waits for the disk. Unlike a wait for the client, that counts as the server's time.
    pub(crate) fn begin_load(&mut self, now: Instant, timings: &mut CallTimings) {
        if timings.is_downloading {
            timings.is_downloading = false;
            self.loading_since = Some(now);
        }
    }

    /// Adds the wait that [`StreamedResponse::begin_load`] has begun to the server's time.
    pub(crate) fn end_load(&mut self, now: Instant, timings: &mut CallTimings) {
        let Some(since) = self.loading_since else { return };
        self.loading_since = None;
        timings.responded = timings.responded.map(|at| at + now.saturating_duration_since(since));
        timings.is_downloading = true;
    }

    /// Adds the records that follow to `prefetch`, if the last turn has ended because a record was not in
    /// memory.
    pub(crate) fn prefetch(&mut self, prefetch: &mut Prefetch<'_>) {
        if let ResponseBody::Message(encoder) | ResponseBody::RangeStream(_, Some(encoder), _) =
            &mut self.body
            && self.has_missed_record
        {
            let range_keys = encoder.range_keys;
            encoder.prefetch(|seq| prefetch.add(|seq| CacheMiss::Listed(seq, range_keys), seq));
        }
    }

    /// Produces the output of one turn.
    pub(crate) fn fill(
        &mut self,
        out: &mut Output<'_>,
        leader_check: &LeaderCheck,
        store: &impl ReadStore,
    ) -> TurnEnd {
        self.has_missed_record = false;
        let filled = match &mut self.body {
            ResponseBody::Message(encoder) => fill_message(encoder, &mut self.has_missed_record, out, store),
            ResponseBody::Snapshot(snapshot) => fill_snapshot(snapshot, out, store),
            ResponseBody::RangeStream(chunks, message, ids) => message
                .as_mut()
                .map_or(Ok(()), |encoder| fill_message(encoder, &mut self.has_missed_record, out, store))
                .and_then(|()| begin_chunk(chunks, *ids, message, out, leader_check, store)),
        };
        filled.err().unwrap_or(TurnEnd::Finished(Status::OK))
    }
}

/// Encodes more of one message. Succeeds if the message is complete.
fn fill_message(
    encoder: &mut Encoder,
    has_missed_record: &mut bool,
    out: &mut Output<'_>,
    store: &impl ReadStore,
) -> Result<(), TurnEnd> {
    loop {
        let mut fill = FillStatus::Full;
        out.server.push_chunk(out.call, |buffer| {
            let start = buffer.len();
            fill = encoder.fill(&StoreRecords(store), buffer, out.turn.capacity);
            out.turn.capacity -= buffer.len() - start;
        });
        match fill {
            FillStatus::Done => return Ok(()),
            FillStatus::Full => return Err(TurnEnd::Paused),
            FillStatus::CacheMiss(seq) => {
                *has_missed_record = true;
                return Err(TurnEnd::Miss(match encoder.range_keys {
                    ..=1 => CacheMiss::Record(seq),
                    range_keys => CacheMiss::Listed(seq, range_keys),
                }));
            }
            FillStatus::NeedsBatch => {
                let list = encoder.scan().expect("the encoder requests a batch only for a scanned list");
                let bytes_max = if list.keys_only { KEYS_BATCH_BYTES } else { SCAN_BATCH_BYTES };
                let batch = list.next(&store.view(), bytes_max, &mut out.turn.budget)?;
                if batch.used_bytes() == 0 {
                    return Err(out.pause());
                }
                encoder.feed(batch);
            }
        }
    }
}

/// Starts the next message of a `RangeStream` response. Succeeds if the response has no more messages.
fn begin_chunk(
    chunks: &mut RangeStream,
    ids: HeaderIds,
    message: &mut Option<Encoder>,
    out: &mut Output<'_>,
    leader_check: &LeaderCheck,
    store: &impl ReadStore,
) -> Result<(), TurnEnd> {
    *message = None;
    match chunks.advance(&store.view(), &mut out.turn.budget)? {
        Progress::Done(None) => Ok(()),
        // A `RangeStream` response is between two messages only here, so the periodic check would miss it.
        Progress::Done(Some(_)) if leader_check.must_end(out.call, out.server) => {
            Err(TurnEnd::Finished(RpcError::from(ApiError::NoLeader).into()))
        }
        Progress::Done(Some(chunk)) => {
            let mut encoder = Encoder::for_chunk(ids, chunk);
            encoder.range_keys += chunks.remaining();
            if !out.server.begin_message(out.call, encoder.encoded_len()) {
                return Ok(());
            }
            *message = Some(encoder);
            Err(TurnEnd::Paused)
        }
        Progress::More => Err(out.pause()),
    }
}

/// Sends snapshot messages. Succeeds once the last one has been sent.
fn fill_snapshot(
    snapshot: &mut Snapshot,
    out: &mut Output<'_>,
    store: &impl ReadStore,
) -> Result<(), TurnEnd> {
    loop {
        match snapshot.next(&store.view(), &mut out.turn.budget)? {
            SnapshotStep::Message(message) => out.send_message(&[&message]),
            SnapshotStep::BudgetExhausted => return Err(out.pause()),
            SnapshotStep::End => return Ok(()),
        }
        if out.turn.capacity == 0 {
            return Err(out.pause());
        }
    }
}

/// Gives response encoders access to the records in a [`ReadStore`].
pub(crate) struct StoreRecords<'a, B>(pub &'a B);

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
