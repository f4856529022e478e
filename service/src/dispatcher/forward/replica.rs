//! The replica thread's side of forwarding. Each frontend thread is one entry in the table of connections,
//! whose transport is a [`FrontendServer`], so forwarded calls have the same handlers as all others.

use std::collections::VecDeque;
use std::time::Instant;

use engine::replica::{Fatal, Replica};
use net::grpc::stats::CallTimings;
use net::grpc::{CallId, Metadata, MethodId, Status, frame};

use super::WINDOW_BYTES;
use super::batch::{Backlog, CallHead, ITEM_BYTES, Identity, Request, RequestBatch, Response, ResponseBatch};
use crate::api::{RpcError, route};
use crate::dispatcher::authn::{Caller, Credentials};
use crate::dispatcher::transport::Transport;
use crate::dispatcher::{CallContext, CallKey, ConnId, Connection, Dispatcher};

/// The state of one forwarded call.
#[derive(Debug)]
struct Call {
    id: CallId,
    head: CallHead,
    timings: CallTimings,
    /// The part of the frontend thread's charge that remains until the call ends.
    initial_charge: usize,
    /// The frontend thread's charge for the requests that have arrived here, once it has seen all responses.
    charged_bytes: usize,
    /// Bytes of the response that have been sent and for which no credit has come back.
    uncredited_bytes: usize,
    /// Bytes of the current response message that have not been sent.
    message_left: u64,
    wants_writable: bool,
    /// Whether the call is in [`FrontendServer::writable`].
    is_queued: bool,
}

/// The server side of the calls that one frontend thread forwards.
///
/// Methods that [`grpc::Server`](net::grpc::Server) also has behave as they do there.
#[derive(Debug)]
pub struct FrontendServer {
    /// The open calls, indexed by the slots that the frontend thread has chosen for them.
    calls: Vec<Option<Call>>,
    backlog: Backlog<Response>,
    /// Calls that have asked to send and have credit, in round-robin order.
    writable: VecDeque<CallId>,
    cancelled: Vec<CallId>,
    /// The total length of all response data so far.
    sent_bytes: usize,
    /// The headers of a call that does not require a leader, and of one that does.
    metadata: [Metadata; 2],
}

fn slot_of(id: CallId) -> usize {
    (id.to_u64() >> 32) as usize
}

impl FrontendServer {
    fn new() -> FrontendServer {
        let requires_leader = Metadata::from_headers(|name| (name == "hasleader").then_some(b"true"));
        FrontendServer {
            calls: Vec::new(),
            backlog: Backlog::default(),
            writable: VecDeque::new(),
            cancelled: Vec::new(),
            sent_bytes: 0,
            metadata: [Metadata::default(), requires_leader.expect("there is no timeout to parse")],
        }
    }

    fn call(&self, id: CallId) -> Option<&Call> {
        self.calls.get(slot_of(id))?.as_ref().filter(|call| call.id == id)
    }

    fn call_mut(&mut self, id: CallId) -> Option<&mut Call> {
        self.calls.get_mut(slot_of(id))?.as_mut().filter(|call| call.id == id)
    }

    fn remove(&mut self, id: CallId) -> Option<Call> {
        self.calls.get_mut(slot_of(id))?.take_if(|call| call.id == id)
    }

    fn open(&mut self, id: CallId, head: CallHead, message: &[u8]) {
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
            uncredited_bytes: 0,
            message_left: 0,
            wants_writable: false,
            is_queued: false,
        });
        assert!(replaced.is_none(), "call {id:?} started in the slot of {replaced:?}");
    }

    /// Queues a call for [`Self::poll_writable`] if it has asked to send and has credit.
    fn schedule(&mut self, id: CallId) {
        if let Some(call) = self.call_mut(id)
            && call.wants_writable
            && call.uncredited_bytes < WINDOW_BYTES
            && !std::mem::replace(&mut call.is_queued, true)
        {
            self.writable.push_back(id);
        }
    }

    /// Sends response data for an open call, and returns the call and the length of the data.
    fn send(
        &mut self,
        id: CallId,
        kind: Response,
        encode: impl FnOnce(&mut Vec<u8>),
    ) -> Option<(&mut Call, usize)> {
        let call = self.calls.get_mut(slot_of(id))?.as_mut().filter(|call| call.id == id)?;
        let len = self.backlog.push_with(id, kind, encode);
        call.uncredited_bytes += len;
        self.sent_bytes += len;
        Some((call, len))
    }

    pub fn reply_unary(&mut self, id: CallId, encode: impl FnOnce(&mut Vec<u8>)) -> bool {
        let Some(call) = self.remove(id) else { return false };
        self.sent_bytes += self.backlog.push_with(id, Response::Unary(call.timings), encode);
        true
    }

    pub fn send_message(&mut self, id: CallId, encode: impl FnOnce(&mut Vec<u8>)) -> bool {
        self.send(id, Response::Message, encode).is_some()
    }

    pub fn begin_message(&mut self, id: CallId, len: u64) -> bool {
        if let Err(status) = frame::check_sent_len(len) {
            self.finish(id, &status);
        }
        let Some((call, _)) = self.send(id, Response::Begin(len), |_| {}) else { return false };
        call.message_left = len;
        call.wants_writable |= len > 0;
        self.schedule(id);
        true
    }

    pub fn push_chunk(&mut self, id: CallId, encode: impl FnOnce(&mut Vec<u8>)) -> bool {
        let Some((call, len)) = self.send(id, Response::Chunk, encode) else { return false };
        let left = call.message_left;
        assert!(len as u64 <= left, "pushed {len} bytes, but the message needs only {left} more");
        call.message_left -= len as u64;
        call.wants_writable |= call.message_left > 0;
        self.schedule(id);
        true
    }

    pub fn finish(&mut self, id: CallId, status: &Status) -> bool {
        let Some(call) = self.remove(id) else { return false };
        self.backlog.push(id, Response::End(status.clone(), call.timings), &[]);
        true
    }

    pub fn abort(&mut self, id: CallId, status: &Status) {
        if self.finish(id, status) {
            self.cancelled.push(id);
        }
    }

    pub fn poll_cancelled(&mut self) -> Option<CallId> {
        self.cancelled.pop()
    }

    pub fn want_writable(&mut self, id: CallId) {
        if let Some(call) = self.call_mut(id) {
            call.wants_writable = true;
            self.schedule(id);
        }
    }

    pub fn poll_writable(&mut self) -> Option<(CallId, usize)> {
        while self.has_room() {
            let id = self.writable.pop_front()?;
            let Some(call) = self.call_mut(id) else { continue };
            call.is_queued = false;
            if let credit @ 1.. = WINDOW_BYTES.saturating_sub(call.uncredited_bytes) {
                call.wants_writable = false;
                return Some((id, credit));
            }
        }
        None
    }

    /// Returns the bytes of the call's response that its client is not known to have taken.
    pub fn queued(&self, id: CallId) -> usize {
        self.call(id).map_or(0, |call| call.uncredited_bytes)
    }

    pub fn can_send_unchunked(&self, id: CallId, len: usize) -> bool {
        self.queued(id) + len <= WINDOW_BYTES
    }

    pub fn is_blocked_by_client(&self, id: CallId) -> bool {
        self.queued(id) >= WINDOW_BYTES
    }

    pub fn is_sending_message(&self, id: CallId) -> bool {
        self.call(id).is_some_and(|call| call.message_left > 0)
    }

    /// Has the frontend thread charge `bytes` to the call's client, or the initial charge if that is more.
    /// Working memory is exempt from the limit of the client's connection.
    pub fn charge(&mut self, id: CallId, bytes: usize, is_working_memory: bool) {
        let Some(call) = self.call_mut(id) else { return };
        let bytes = bytes.max(call.initial_charge);
        let change = bytes as isize - std::mem::replace(&mut call.charged_bytes, bytes) as isize;
        if change != 0 {
            self.backlog.push(id, Response::Charge { change, is_working_memory }, &[]);
        }
    }

    pub fn method(&self, id: CallId) -> Option<MethodId> {
        self.call(id).map(|call| call.head.method)
    }

    /// Returns the headers of a call without its credentials.
    pub fn metadata(&self, id: CallId) -> Option<&Metadata> {
        self.call(id).map(|call| &self.metadata[usize::from(call.head.requires_leader)])
    }

    pub fn credentials(&self, id: CallId) -> Credentials {
        let identity = self.call(id).and_then(|call| call.head.identity.as_ref());
        identity.map(|identity| identity.credentials.clone()).unwrap_or_default()
    }

    pub fn timings(&mut self, id: CallId) -> Option<&mut CallTimings> {
        self.call_mut(id).map(|call| &mut call.timings)
    }

    pub fn sent_bytes(&self) -> usize {
        self.sent_bytes
    }

    /// Returns whether the frontend thread keeps up with the responses, so that more may be produced.
    pub fn has_room(&self) -> bool {
        self.backlog.full_batches() == 0
    }

    /// Returns the number of open calls.
    pub fn call_count(&self) -> usize {
        self.calls.iter().flatten().count()
    }
}

/// Returns the server of a connection that [`Dispatcher::accept_frontend`] has returned.
fn frontend_of(server: &mut Transport) -> &mut FrontendServer {
    match server {
        Transport::Frontend(frontend) => frontend,
        _ => panic!("the connection is not that of a frontend thread"),
    }
}

/// Takes the caller that the frontend thread has determined, unless users or roles have changed since.
fn take_caller(head: &mut CallHead, replica: &Replica) -> Option<Caller> {
    let auth = replica.auth();
    match head.identity.as_deref_mut() {
        Some(Identity { authenticated, .. }) => {
            let (caller, revision) = authenticated.take()?;
            (auth.enabled && auth.revision == revision).then_some(caller)
        }
        None => Some(Caller::Anonymous),
    }
}

impl Dispatcher {
    /// Registers a frontend thread with the replica thread's dispatcher, and returns the ID under which its
    /// batches are exchanged. [`Dispatcher::close`] cancels all of its calls.
    pub fn accept_frontend(&mut self) -> ConnId {
        let server = Transport::Frontend(FrontendServer::new());
        ConnId(self.conns.insert(Box::new(Connection::new(server, true))))
    }

    /// Serves the requests in a batch from a frontend thread.
    ///
    /// Requests remain in `batch` if [`Dispatcher::wants_input`] is false for `frontend`. The caller must pass
    /// them again after [`Dispatcher::poll_responses`], and before any later batch.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal`] if stored data that a call needs is corrupt.
    ///
    /// # Panics
    ///
    /// Panics if `frontend` is the ID of a client's connection.
    pub fn handle_requests(
        &mut self,
        now: Instant,
        frontend: ConnId,
        batch: &mut RequestBatch,
        replica: &mut Replica,
    ) -> Result<(), Fatal> {
        self.call_stats.advance(now);
        let Some(mut connection) = self.take_connection(frontend) else { return Ok(()) };
        let mut outcome = Ok(());
        while outcome.is_ok()
            && frontend_of(&mut connection.server).has_room()
            && let Some((call, request, data)) = batch.pop()
        {
            let call_key = CallKey { conn: frontend, call };
            outcome = self.handle_forwarded(now, call_key, request, data, &mut connection.server, replica);
        }
        batch.reset_if_empty();
        self.restore_connection(frontend, connection);
        outcome
    }

    fn handle_forwarded(
        &mut self,
        now: Instant,
        call_key: CallKey,
        request: Request,
        data: &[u8],
        server: &mut Transport,
        replica: &mut Replica,
    ) -> Result<(), Fatal> {
        let (id, frontend) = (call_key.call, frontend_of(server));
        match request {
            Request::Unary { head, .. } | Request::Open(head)
                if let Some(error) = replica.status().rejection() =>
            {
                frontend.open(id, head, data);
                frontend.finish(id, &RpcError::from(error).into());
            }
            Request::Unary { mut head, is_validated } => {
                let method = route::method_of(head.method);
                let caller = take_caller(&mut head, replica).filter(|_| !self.is_suspended);
                frontend.open(id, head, data);
                let result = match caller.map(|caller| CallContext { now, call_key, caller }) {
                    Some(context) if is_validated => self.propose_validated_txn(&context, data, replica),
                    Some(context) => self.dispatch(&context, method, data, replica)?,
                    None => {
                        let credentials = frontend.credentials(id);
                        self.serve_admitted(now, call_key, method, &credentials, data, replica, |_| {})?
                    }
                };
                self.respond(call_key, result, server, replica)?;
            }
            Request::Open(head) => {
                let method = route::method_of(head.method);
                frontend.open(id, head, data);
                self.open_call(now, call_key, method, frontend.credentials(id), replica);
                self.charge_call(call_key, server);
            }
            Request::Message => {
                let Some(call) = frontend.call_mut(id) else { return Ok(()) };
                call.charged_bytes += data.len() + ITEM_BYTES;
                let method = route::method_of(call.head.method);
                let action = self.handle_stream_message(now, call_key, method, data, replica)?;
                self.charge_call(call_key, server);
                self.apply_action(call_key, action, server);
            }
            Request::HalfClose => {
                let action = self.half_close(call_key);
                self.apply_action(call_key, action, server);
            }
            Request::Credit(bytes) => {
                let Some(call) = frontend.call_mut(id) else { return Ok(()) };
                call.uncredited_bytes -= bytes;
                frontend.schedule(id);
            }
            Request::Cancel => {
                frontend.remove(id);
                self.release_call(call_key);
            }
        }
        Ok(())
    }

    /// Returns whether [`Dispatcher::poll_responses`] would return a batch.
    pub fn has_responses(&self, frontend: ConnId) -> bool {
        let server = self.conns.get(frontend.0).map(|connection| &connection.server);
        matches!(server, Some(Transport::Frontend(server)) if !server.backlog.is_empty())
    }

    /// Exchanges the empty `batch` for the next one that must be passed to [`Dispatcher::handle_responses`]
    /// on a frontend thread. Returns `false` if there is none.
    ///
    /// # Panics
    ///
    /// Panics if `batch` is not empty, or if `frontend` is the ID of a client's connection.
    pub fn poll_responses(&mut self, frontend: ConnId, batch: &mut ResponseBatch) -> bool {
        let Some(connection) = self.conns.get_mut(frontend.0) else { return false };
        let server = frontend_of(&mut connection.server);
        let has_batch = server.backlog.poll(batch);
        if has_batch && !server.writable.is_empty() {
            self.mark_dirty(frontend);
        }
        has_batch
    }
}
