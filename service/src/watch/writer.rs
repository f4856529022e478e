//! Writes the responses of one watch stream.
//!
//! A small response is encoded in one step. A large one is measured first, because gRPC sends the length
//! before the message, and is then encoded incrementally like any streamed response.

use std::ops::Range;

use engine::mvcc::CacheMiss;
use engine::replica::view::ReadStore;
use engine::types::Seq;
use engine::watch::{Batch, Events, Message, Next, Poll};
use net::grpc;
use net::grpc::frame::PREFIX_LEN;

use super::messages::{self as wire, EncodedEvents, EventSizer, EventSlices, SizeProgress};
use super::{WatchCall, Watches};
use crate::connections::Transport;
use crate::rpc::header::HeaderIds;

/// While a connection has queued fewer bytes than this, a small response may exceed its stream's window.
///
/// A stream that stalls between two responses can still be told of a compaction, whereas one that stalls
/// within a response must be reset. The limit keeps that benefit from costing 64 KiB for every stalled
/// stream.
const QUEUED_BYTES_MAX: usize = 1 << 20;

/// The progress of the event batch that a stream is sending.
#[derive(Debug)]
pub(super) enum OutgoingBatch {
    /// Nothing has been done yet. The batch may be small enough to encode in one step.
    New(Batch),
    /// The length of the next message is being computed. `fragmented` is set if the batch is split into
    /// several messages.
    Measuring { batch: Batch, sizer: EventSizer, fragmented: bool },
    /// The events of one message are being sent. `more` is set if another fragment follows.
    Sending { batch: Batch, position: SendPosition, more: bool },
}

impl OutgoingBatch {
    /// Returns the watch ID, and the cursor at the event that is read next.
    pub(super) fn cursor(&self) -> (i64, &Events) {
        match self {
            OutgoingBatch::New(batch) => (batch.id, &batch.events),
            OutgoingBatch::Measuring { batch, sizer, .. } => (batch.id, sizer.cursor()),
            OutgoingBatch::Sending { batch, position, .. } => (batch.id, &position.left),
        }
    }
}

/// The reason why a stream stopped producing output.
pub(super) enum StopReason {
    /// The bytes allowed for this call have been used up.
    Full,
    /// The stream has nothing to send.
    Idle,
    /// The turn's budget has been used up.
    BudgetExhausted,
    /// Data must be loaded first.
    CacheMiss(CacheMiss),
    /// The events are no longer available, or their message cannot be completed. The call must end.
    Lost,
}

impl From<CacheMiss> for StopReason {
    fn from(miss: CacheMiss) -> StopReason {
        StopReason::CacheMiss(miss)
    }
}

/// Writes the responses of one writable watch stream.
pub(super) struct WatchWriter<'a> {
    pub header_ids: HeaderIds,
    /// Size in bytes at which a response is split, if the watcher allows fragments.
    pub fragment_len_max: u64,
    pub scratch: &'a mut Vec<u8>,
    pub call: grpc::CallHandle,
    /// Bytes that may still be written.
    pub capacity: usize,
    pub server: &'a mut Transport,
}

impl WatchWriter<'_> {
    /// Writes responses until the stream cannot continue, and returns the reason.
    pub(super) fn fill(
        &mut self,
        call: &mut WatchCall,
        watches: &mut Watches,
        store: &impl ReadStore,
    ) -> StopReason {
        loop {
            if self.capacity == 0 {
                return StopReason::Full;
            }
            let step = match call.outgoing.take() {
                None => self.poll(call, watches, store),
                Some(outgoing) => {
                    // An unfinished step stores its state back in the call, where the next attempt finds it.
                    self.step(outgoing, &mut call.outgoing, watches, store)
                }
            };
            if let Err(stop) = step {
                return stop;
            }
        }
    }

    /// Takes the stream's next response from the engine. A response without events is sent immediately, and a
    /// batch of events becomes the call's outgoing batch.
    fn poll(
        &mut self,
        call: &mut WatchCall,
        watches: &mut Watches,
        store: &impl ReadStore,
    ) -> Result<(), StopReason> {
        match watches.watchers.poll(call.stream, &store.view(), &mut watches.budget)? {
            Poll::Message(Message::Events(batch)) => {
                if call.metered_watcher.replace(batch.id) != Some(batch.id)
                    && let Some(origin) = self.server.origin(self.call)
                {
                    origin.key.set(watches.watchers.first_key(call.stream, batch.id).unwrap_or_default());
                }
                call.outgoing = Some(OutgoingBatch::New(batch));
            }
            Poll::Message(control) => {
                self.scratch.clear();
                wire::encode_control_response(self.header_ids, &control, self.scratch);
                self.send_scratch();
            }
            Poll::More => return Err(StopReason::BudgetExhausted),
            Poll::Idle => return Err(StopReason::Idle),
        }
        Ok(())
    }

    fn send_scratch(&mut self) {
        let scratch = &self.scratch;
        self.server.send_message(self.call, |out| out.extend_from_slice(scratch));
        self.capacity = self.capacity.saturating_sub(PREFIX_LEN + self.scratch.len());
    }

    /// Advances the outgoing batch by one stage, and stores its next state in `slot`.
    fn step(
        &mut self,
        outgoing: OutgoingBatch,
        slot: &mut Option<OutgoingBatch>,
        watches: &mut Watches,
        store: &impl ReadStore,
    ) -> Result<(), StopReason> {
        match outgoing {
            OutgoingBatch::New(batch) => self.encode(batch, slot, watches, store),
            OutgoingBatch::Measuring { batch, sizer, fragmented } => {
                self.measure(batch, sizer, fragmented, slot, watches, store)
            }
            OutgoingBatch::Sending { batch, mut position, more } => {
                let sent = self.send(&mut position, watches, store);
                *slot = match (&sent, position.count) {
                    (Ok(()), 0) if more => {
                        let sizer = EventSizer::new(position.left);
                        Some(OutgoingBatch::Measuring { batch, sizer, fragmented: true })
                    }
                    (Ok(()), 0) => None,
                    _ => Some(OutgoingBatch::Sending { batch, position, more }),
                };
                sent
            }
        }
    }

    /// Sends a batch as one message if it is small and in memory, and if the connection can take all of it.
    /// Otherwise switches to measuring it.
    fn encode(
        &mut self,
        batch: Batch,
        slot: &mut Option<OutgoingBatch>,
        watches: &mut Watches,
        store: &impl ReadStore,
    ) -> Result<(), StopReason> {
        let may_queue = self.server.http2().is_none_or(|server| server.total_queued() < QUEUED_BYTES_MAX);
        match watches.event_cache.encode(&batch.events, &store.view()) {
            Ok(EncodedEvents::Complete(bytes, count)) if may_queue || bytes.len() <= self.capacity => {
                self.scratch.clear();
                wire::encode_events_head(self.header_ids, &batch, false, self.scratch);
                let (head, len) = (&self.scratch, self.scratch.len() + bytes.len());
                self.server.send_message(self.call, |out| {
                    out.extend_from_slice(head);
                    out.extend_from_slice(bytes);
                });
                self.capacity = self.capacity.saturating_sub(PREFIX_LEN + len);
                watches.events_sent += count;
                Ok(())
            }
            Ok(EncodedEvents::Complete(..) | EncodedEvents::TooLarge) => {
                let sizer = EventSizer::new(batch.events.clone());
                *slot = Some(OutgoingBatch::Measuring { batch, sizer, fragmented: false });
                Ok(())
            }
            Ok(EncodedEvents::Lost) => Err(StopReason::Lost),
            Err(miss) => {
                // The batch's records, and those between them, may not all fit in the cache at once. Process
                // them one at a time.
                let sizer = EventSizer::new(batch.events.clone());
                *slot = Some(OutgoingBatch::Measuring { batch, sizer, fragmented: false });
                Err(StopReason::CacheMiss(miss))
            }
        }
    }

    /// Measures the events of the next message, and starts the message once its length is known.
    fn measure(
        &mut self,
        batch: Batch,
        mut sizer: EventSizer,
        fragmented: bool,
        slot: &mut Option<OutgoingBatch>,
        watches: &mut Watches,
        store: &impl ReadStore,
    ) -> Result<(), StopReason> {
        let head_len = wire::fragment_head_len(self.header_ids, &batch);
        let limit = fragmented.then(|| self.fragment_len_max.saturating_sub(head_len));
        let from = sizer.start().clone();
        let more = match sizer.advance(limit, &store.view(), &mut watches.budget) {
            Ok(SizeProgress::Complete) => false,
            Ok(SizeProgress::Fragment) => true,
            Ok(SizeProgress::Lost) => return Err(StopReason::Lost),
            unfinished => {
                *slot = Some(OutgoingBatch::Measuring { batch, sizer, fragmented });
                return Err(unfinished.err().map_or(StopReason::BudgetExhausted, StopReason::CacheMiss));
            }
        };
        // `head_len` includes two bytes for the `fragment` flag, which an unfragmented response does not
        // have.
        let is_too_long = sizer.len + head_len - 2 >= self.fragment_len_max;
        if batch.fragment && !fragmented && sizer.count > 1 && is_too_long {
            *slot = Some(OutgoingBatch::Measuring { batch, sizer: EventSizer::new(from), fragmented: true });
            return Ok(());
        }
        self.scratch.clear();
        wire::encode_events_head(self.header_ids, &batch, more, self.scratch);
        let scratch = &self.scratch;
        if !self.server.begin_message(self.call, scratch.len() as u64 + sizer.len) {
            return Err(StopReason::Lost);
        }
        self.server.push_chunk(self.call, |out| out.extend_from_slice(scratch));
        self.capacity = self.capacity.saturating_sub(PREFIX_LEN + scratch.len());
        let position = SendPosition { left: from, count: sizer.count, skip: 0, record: None };
        *slot = Some(OutgoingBatch::Sending { batch, position, more });
        Ok(())
    }

    /// Sends the events of a started message. It can stop and resume at any byte.
    fn send(
        &mut self,
        position: &mut SendPosition,
        watches: &mut Watches,
        store: &impl ReadStore,
    ) -> Result<(), StopReason> {
        let view = store.view();
        while position.count > 0 {
            if self.capacity == 0 {
                return Err(StopReason::Full);
            }
            // Finding and verifying the event again for each part of a large record would take quadratic time.
            if let Some((seq, unsent)) = &mut position.record
                && self.capacity < unsent.len()
                && let Some(wire) = view
                    .history
                    .unverified_wire(*seq, unsent.end)
                    .or_else(|| Some(view.history.record(*seq).ok()??.wire()))
            {
                let part = &wire[unsent.start..][..self.capacity];
                self.server.push_chunk(self.call, |out| out.extend_from_slice(part));
                self.capacity = 0;
                unsent.start += part.len();
                position.skip += part.len();
                continue;
            }
            let mut next = position.left.clone();
            let event = match next.next(&view, &mut watches.budget)? {
                Next::Event(event) => event,
                Next::More => {
                    position.left = next;
                    return Err(StopReason::BudgetExhausted);
                }
                Next::End | Next::Lost => return Err(StopReason::Lost),
            };
            let (slices, skip, capacity) = (EventSlices::new(&event), position.skip, self.capacity);
            let mut written = 0;
            self.server.push_chunk(self.call, |out| written = slices.write(skip, capacity, out));
            if written == 0 {
                // The call has ended, or this is not the event that was measured. Continuing would loop
                // forever.
                return Err(StopReason::Lost);
            }
            self.capacity -= written;
            position.skip += written;
            position.record = slices.started_record(position.skip);
            if position.skip as u64 == wire::event_len(&event) {
                position.left = next;
                position.skip = 0;
                position.count -= 1;
                watches.events_sent += 1;
            }
        }
        Ok(())
    }
}

/// The position within a message whose events are being sent.
#[derive(Debug)]
pub(super) struct SendPosition {
    left: Events,
    count: u64,
    /// Bytes of the next event that have already been sent.
    skip: usize,
    /// The record of that event which has been partly sent, and the rest of its encoded `KeyValue`.
    record: Option<(Seq, Range<usize>)>,
}
