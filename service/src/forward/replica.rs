//! The replica thread's side of forwarding. Each frontend thread is one entry in the table of connections,
//! whose transport is a [`FrontendServer`], so forwarded calls have the same handlers as all others.

use net::grpc::stats::CallTimings;
use net::grpc::{CallHandle, Metadata, MethodId, Status, frame};

use super::batch::{Backlog, CallHead, ITEM_BYTES, Response, ResponseBatch};
use super::{WINDOW_BYTES, WITHHELD_BYTES_MAX};
use crate::authn::Credentials;
use crate::ids::Source;
use crate::limits::fair_queue::FairQueue;

/// The state of one forwarded call.
#[derive(Debug)]
struct Call {
    id: CallHandle,
    head: CallHead,
    timings: CallTimings,
    /// The part of the frontend thread's charge that remains until the call ends.
    initial_charge: usize,
    /// The frontend thread's charge for the requests that have arrived here, once it has seen all responses.
    charged_bytes: usize,
    /// The part of the window that has been sent or withheld, and for which no credit has come back.
    uncredited_bytes: usize,
    /// The number of times that the frontend thread has sent credit, or has reported that the client is reading.
    credit_count: u64,
    /// Bytes of the current response message that have not been sent.
    message_left: u64,
    has_responded: bool,
    wants_writable: bool,
    /// Whether the call is in [`FrontendServer::writable`].
    is_queued: bool,
}

/// The server side of the calls that one frontend thread forwards.
///
/// Methods that [`grpc::Server`](net::grpc::Server) also has behave as they do there.
#[derive(Debug)]
pub(crate) struct FrontendServer {
    /// The open calls, indexed by the slots that the frontend thread has chosen for them.
    calls: Vec<Option<Call>>,
    backlog: Backlog<Response>,
    /// Calls that have asked to send and have credit. They come from many connections, so their clients take turns.
    writable: FairQueue<CallHandle>,
    /// The total length of all response data so far.
    sent_bytes: usize,
    /// The headers of a call that does not require a leader, and of one that does.
    metadata: [Metadata; 2],
}

fn slot_of(id: CallHandle) -> usize {
    (id.to_u64() >> 32) as usize
}

impl FrontendServer {
    pub(crate) fn new() -> FrontendServer {
        let requires_leader = Metadata::from_headers(|name| (name == "hasleader").then_some(b"true"));
        FrontendServer {
            calls: Vec::new(),
            backlog: Backlog::default(),
            writable: FairQueue::default(),
            sent_bytes: 0,
            metadata: [Metadata::default(), requires_leader.expect("there is no timeout to parse")],
        }
    }

    fn call(&self, id: CallHandle) -> Option<&Call> {
        self.calls.get(slot_of(id))?.as_ref().filter(|call| call.id == id)
    }

    fn call_mut(&mut self, id: CallHandle) -> Option<&mut Call> {
        self.calls.get_mut(slot_of(id))?.as_mut().filter(|call| call.id == id)
    }

    fn remove(&mut self, id: CallHandle) -> Option<Call> {
        self.calls.get_mut(slot_of(id))?.take_if(|call| call.id == id)
    }

    /// Registers a call that starts with `message`.
    pub(crate) fn open(&mut self, id: CallHandle, head: CallHead, message: &[u8]) {
        let (slot, initial_charge) = (slot_of(id), head.initial_charge(message));
        if self.calls.len() <= slot {
            self.calls.resize_with(slot + 1, || None);
        }
        let replaced = self.calls[slot].replace(Call {
            id,
            head,
            timings: CallTimings::default(),
            initial_charge,
            charged_bytes: initial_charge,
            uncredited_bytes: WITHHELD_BYTES_MAX,
            credit_count: 0,
            message_left: 0,
            has_responded: false,
            wants_writable: false,
            is_queued: false,
        });
        assert!(replaced.is_none(), "call {id:?} started in the slot of {replaced:?}");
    }

    /// Records a further request message of `len` bytes, which the frontend thread has charged.
    pub(crate) fn on_message(&mut self, id: CallHandle, len: usize) {
        if let Some(call) = self.call_mut(id) {
            call.charged_bytes += len + ITEM_BYTES;
        }
    }

    /// Records that `bytes` more bytes of a call's response may be sent.
    pub(crate) fn on_credit(&mut self, id: CallHandle, bytes: usize) {
        let Some(call) = self.call_mut(id) else { return };
        assert!(bytes <= call.uncredited_bytes, "credit for {bytes} of {} bytes", call.uncredited_bytes);
        call.uncredited_bytes -= bytes;
        call.credit_count += 1;
        self.schedule(id);
    }

    /// Forgets a call that has ended on the frontend thread.
    pub(crate) fn on_cancel(&mut self, id: CallHandle) {
        self.remove(id);
    }

    /// Returns whether [`Self::poll_responses`] would return a batch.
    pub(crate) fn has_responses(&self) -> bool {
        !self.backlog.is_empty()
    }

    /// Exchanges the empty `batch` for the next one. Returns `None` if there is none, and otherwise whether any
    /// call waits for the room that this makes.
    pub(crate) fn poll_responses(&mut self, batch: &mut ResponseBatch) -> Option<bool> {
        self.backlog.poll(batch).then_some(!self.writable.is_empty())
    }

    /// Queues a call for [`Self::poll_writable`] if it has asked to send and has credit.
    fn schedule(&mut self, id: CallHandle) {
        if let Some(call) = self.call_mut(id)
            && call.wants_writable
            && call.uncredited_bytes < WINDOW_BYTES
            && !call.is_queued
        {
            call.is_queued = true;
            let client = call.head.source.client;
            self.writable.push(client, id);
        }
    }

    /// Sends response data for an open call, and returns the call and the length of the data.
    fn send(
        &mut self,
        id: CallHandle,
        kind: Response,
        encode: impl FnOnce(&mut Vec<u8>),
    ) -> Option<(&mut Call, usize)> {
        let call = self.calls.get_mut(slot_of(id))?.as_mut().filter(|call| call.id == id)?;
        let len = self.backlog.push_with(id, kind, encode);
        call.uncredited_bytes += len;
        call.has_responded = true;
        self.sent_bytes += len;
        Some((call, len))
    }

    pub(crate) fn reply_unary(&mut self, id: CallHandle, encode: impl FnOnce(&mut Vec<u8>)) -> bool {
        let Some(call) = self.remove(id) else { return false };
        self.sent_bytes += self.backlog.push_with(id, Response::Unary(call.timings), encode);
        true
    }

    pub(crate) fn send_message(&mut self, id: CallHandle, encode: impl FnOnce(&mut Vec<u8>)) -> bool {
        self.send(id, Response::Message, encode).is_some()
    }

    pub(crate) fn begin_message(&mut self, id: CallHandle, len: u64) -> bool {
        if let Err(status) = frame::check_sent_len(len) {
            self.finish(id, &status);
        }
        let Some((call, _)) = self.send(id, Response::Begin(len), |_| {}) else { return false };
        call.message_left = len;
        call.wants_writable |= len > 0;
        self.schedule(id);
        true
    }

    pub(crate) fn push_chunk(&mut self, id: CallHandle, encode: impl FnOnce(&mut Vec<u8>)) -> bool {
        let Some((call, len)) = self.send(id, Response::Chunk, encode) else { return false };
        let left = call.message_left;
        assert!(len as u64 <= left, "pushed {len} bytes, but the message needs only {left} more");
        call.message_left -= len as u64;
        call.wants_writable |= call.message_left > 0;
        self.schedule(id);
        true
    }

    pub(crate) fn finish(&mut self, id: CallHandle, status: &Status) -> bool {
        let Some(call) = self.remove(id) else { return false };
        self.backlog.push(id, Response::End(status.clone(), call.timings), &[]);
        true
    }

    pub(crate) fn refuse(&mut self, id: CallHandle, status: &Status) {
        if self.remove(id).is_some() {
            self.backlog.push(id, Response::Refused(status.clone()), &[]);
        }
    }

    pub(crate) fn want_writable(&mut self, id: CallHandle) {
        if let Some(call) = self.call_mut(id) {
            call.wants_writable = true;
            self.schedule(id);
        }
    }

    pub(crate) fn peek_writable(&mut self) -> Option<CallHandle> {
        while self.has_room() {
            let (_, &id) = self.writable.peek()?;
            match self.call_mut(id) {
                Some(call) if call.uncredited_bytes < WINDOW_BYTES => return Some(id),
                Some(call) => call.is_queued = false,
                None => {}
            }
            self.writable.take();
        }
        None
    }

    pub(crate) fn poll_writable(&mut self) -> Option<(CallHandle, usize)> {
        let id = self.peek_writable()?;
        self.writable.pop();
        let call = self.call_mut(id)?;
        call.is_queued = false;
        call.wants_writable = false;
        Some((id, WINDOW_BYTES - call.uncredited_bytes))
    }

    pub(crate) fn waiting_count(&self) -> usize {
        self.writable.len()
    }

    pub(crate) fn can_send_unchunked(&self, id: CallHandle, len: usize) -> bool {
        self.call(id).map_or(0, |call| call.uncredited_bytes) + len <= WINDOW_BYTES
    }

    pub(crate) fn blocked_position(&self, id: CallHandle) -> Option<u64> {
        self.call(id).filter(|call| call.uncredited_bytes >= WINDOW_BYTES).map(|call| call.credit_count)
    }

    pub(crate) fn is_sending_message(&self, id: CallHandle) -> bool {
        self.call(id).is_some_and(|call| call.message_left > 0)
    }

    pub(crate) fn has_responded(&self, id: CallHandle) -> bool {
        self.call(id).is_some_and(|call| call.has_responded)
    }

    /// Has the frontend thread charge `bytes` to the call's client, or the initial charge if that is more.
    pub(crate) fn charge(&mut self, id: CallHandle, bytes: usize) {
        let Some(call) = self.call_mut(id) else { return };
        let bytes = bytes.max(call.initial_charge);
        let change = bytes as isize - std::mem::replace(&mut call.charged_bytes, bytes) as isize;
        if change != 0 {
            self.backlog.push(id, Response::Charge(change), &[]);
        }
    }

    pub(crate) fn method(&self, id: CallHandle) -> Option<MethodId> {
        self.call(id).map(|call| call.head.method)
    }

    /// Returns the headers of a call without its credentials.
    pub(crate) fn metadata(&self, id: CallHandle) -> Option<&Metadata> {
        self.call(id).map(|call| &self.metadata[usize::from(call.head.requires_leader)])
    }

    pub(crate) fn source(&self, id: CallHandle) -> Source {
        self.call(id).map(|call| call.head.source).unwrap_or_default()
    }

    pub(crate) fn credentials(&self, id: CallHandle) -> Credentials {
        let identity = self.call(id).and_then(|call| call.head.identity.as_ref());
        identity.map(|identity| identity.credentials.clone()).unwrap_or_default()
    }

    pub(crate) fn timings(&mut self, id: CallHandle) -> Option<&mut CallTimings> {
        self.call_mut(id).map(|call| &mut call.timings)
    }

    pub(crate) fn sent_bytes(&self) -> usize {
        self.sent_bytes
    }

    /// Returns whether the frontend thread keeps up with the responses, so that more may be produced.
    pub(crate) fn has_room(&self) -> bool {
        self.backlog.full_batches() == 0
    }

    /// Returns the number of open calls.
    pub(crate) fn call_count(&self) -> usize {
        self.calls.iter().flatten().count()
    }
}
