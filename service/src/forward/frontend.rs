//! The frontend thread's side of forwarding: it queues requests, and tracks the credit and the memory of each
//! call.

use std::collections::{BTreeSet, HashSet};

use net::grpc::CallHandle;
use slotmap::SlotMap;

use super::batch::{Backlog, CallHead, ITEM_BYTES, Request, RequestBatch};
use super::{WINDOW_BYTES, WITHHELD_BYTES_MAX};
use crate::ids::{CallKey, Key};

/// Identifies a forwarded call on both threads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ForwardedCall(Key);

impl ForwardedCall {
    fn id(self) -> CallHandle {
        CallHandle::from_u64(self.0.to_u64())
    }

    fn from_id(id: CallHandle) -> ForwardedCall {
        ForwardedCall(Key::from_u64(id.to_u64()))
    }
}

#[derive(Debug)]
struct Entry {
    call_key: CallKey,
    /// The memory held for the call in the backlog, in transit and on the replica thread.
    charged_bytes: usize,
    /// The part of the window for which the replica thread has not been given new credit.
    uncredited_bytes: usize,
    /// The position at which the client held up the response when that was last checked.
    blocked_position: Option<u64>,
}

/// The calls that a frontend thread has forwarded, and the requests that it has yet to send.
#[derive(Debug, Default)]
pub(crate) struct Forwarder {
    calls: SlotMap<Key, Entry>,
    /// The calls that have used up their window. [`Forwarder::report_progress`] visits only these.
    without_credit: BTreeSet<Key>,
    backlog: Backlog<Request>,
    /// The lowest number of full batches in the backlog since it was last cleared of ended calls.
    purged_batches: usize,
}

impl Forwarder {
    /// Forwards a new call. `request` is the only message and
    /// whether it has been validated, or `None` if the call has a request stream.
    pub(crate) fn begin(
        &mut self,
        call_key: CallKey,
        head: CallHead,
        request: Option<(&[u8], bool)>,
    ) -> ForwardedCall {
        let message = request.map_or(&[][..], |(message, _)| message);
        let charged_bytes = head.initial_charge(message);
        let call = ForwardedCall(self.calls.insert(Entry {
            call_key,
            charged_bytes,
            uncredited_bytes: WITHHELD_BYTES_MAX,
            blocked_position: None,
        }));
        let item = match request {
            Some((_, is_validated)) => Request::Unary { head, is_validated },
            None => Request::Open(head),
        };
        self.backlog.push(call.id(), item, message);
        call
    }

    /// Returns whether [`Forwarder::poll`] would return a batch.
    pub(crate) fn has_requests(&self) -> bool {
        !self.backlog.is_empty()
    }

    /// Returns whether requests arrive faster than the replica thread takes them.
    pub(crate) fn is_congested(&self) -> bool {
        self.backlog.full_batches() > 0
    }

    /// Exchanges the empty `batch` for the next one. Returns `false` if there is none.
    pub(crate) fn poll(&mut self, batch: &mut RequestBatch) -> bool {
        let has_batch = self.backlog.poll(batch);
        self.purged_batches = self.purged_batches.min(self.backlog.full_batches());
        has_batch
    }

    /// Returns the open call that the replica thread knows as `id`, and the client's call behind it.
    pub(crate) fn find(&self, id: CallHandle) -> Option<(ForwardedCall, CallKey)> {
        let call = ForwardedCall::from_id(id);
        Some((call, self.calls.get(call.0)?.call_key))
    }

    /// Records a change of the memory that the replica thread holds for a call.
    pub(crate) fn on_charge(&mut self, call: ForwardedCall, change: isize) {
        let entry = &mut self.calls[call.0];
        entry.charged_bytes = entry.charged_bytes.saturating_add_signed(change);
    }

    /// Returns the bytes to charge for a call.
    pub(crate) fn charge_of(&self, call: ForwardedCall) -> usize {
        self.calls[call.0].charged_bytes
    }

    /// Records `len` more bytes of a response. Returns whether the replica thread needs new credit as soon as
    /// the client has taken them.
    pub(crate) fn on_data(&mut self, call: ForwardedCall, len: usize) -> bool {
        let entry = &mut self.calls[call.0];
        entry.uncredited_bytes += len;
        if entry.uncredited_bytes >= WINDOW_BYTES {
            self.without_credit.insert(call.0);
        }
        entry.uncredited_bytes >= WINDOW_BYTES / 2
    }

    /// Forgets a call that the replica thread has ended.
    pub(crate) fn on_end(&mut self, call: ForwardedCall) {
        self.without_credit.remove(&call.0);
        let removed = self.calls.remove(call.0);
        assert!(removed.is_some(), "{call:?} has ended twice");
    }

    /// Forwards a message of a request stream.
    pub(crate) fn send(&mut self, call: ForwardedCall, message: &[u8]) {
        self.backlog.push(call.id(), Request::Message, message);
        self.calls[call.0].charged_bytes += message.len() + ITEM_BYTES;
    }

    /// Forwards the end of a request stream.
    pub(crate) fn half_close(&mut self, call: ForwardedCall) {
        self.backlog.push(call.id(), Request::HalfClose, &[]);
    }

    /// Lets the replica thread continue a response, because the client has taken it so far and its stream has a turn
    /// of `turn_bytes`. Any more would wait in memory, for each of possibly thousands of calls.
    pub(crate) fn grant_credit(&mut self, call: ForwardedCall, turn_bytes: usize) {
        let withheld_bytes = WINDOW_BYTES.saturating_sub(turn_bytes).min(WITHHELD_BYTES_MAX);
        let entry = &mut self.calls[call.0];
        let bytes = entry.uncredited_bytes.saturating_sub(withheld_bytes);
        entry.uncredited_bytes -= bytes;
        if entry.uncredited_bytes < WINDOW_BYTES {
            self.without_credit.remove(&call.0);
        }
        self.backlog.push(call.id(), Request::Credit(bytes), &[]);
    }

    /// Tells the replica thread which responses lack credit although their clients are reading, so that it does not
    /// take them for stalled.
    pub(crate) fn report_progress(&mut self, mut blocked_position: impl FnMut(CallKey) -> Option<u64>) {
        for &key in &self.without_credit {
            let entry = &mut self.calls[key];
            let position = blocked_position(entry.call_key);
            if position.is_none() || position != entry.blocked_position {
                self.backlog.push(ForwardedCall(key).id(), Request::Credit(0), &[]);
            }
            entry.blocked_position = position;
        }
    }

    /// Cancels a call that has ended before its response was complete.
    pub(crate) fn cancel(&mut self, call: ForwardedCall) {
        self.without_credit.remove(&call.0);
        self.calls.remove(call.0);
        self.backlog.push(call.id(), Request::Cancel, &[]);
        if self.backlog.full_batches() > 2 * self.purged_batches {
            self.purge();
        }
    }

    /// Removes the requests of ended calls from the backlog, because no client is charged for them any more.
    /// A cancellation runs it only when the backlog has doubled, so its cost is proportional to the bytes that are queued.
    pub(crate) fn purge(&mut self) {
        let mut never_sent = HashSet::new();
        self.backlog.retain(|id, request| match request {
            _ if self.calls.contains_key(ForwardedCall::from_id(id).0) => true,
            Request::Unary { .. } | Request::Open(_) => {
                never_sent.insert(id.to_u64());
                false
            }
            Request::Cancel => !never_sent.remove(&id.to_u64()),
            Request::Message | Request::HalfClose | Request::Credit(_) => false,
        });
        self.purged_batches = self.backlog.full_batches();
    }
}
