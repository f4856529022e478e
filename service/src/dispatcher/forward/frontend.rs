//! The frontend thread's side of forwarding: it queues requests, and copies responses to their clients.

use std::collections::HashSet;
use std::time::Instant;

use engine::apply::read_txn;
use engine::replica::view::ReadStore;
use engine::validate;
use net::grpc::stats::CallTimings;
use net::grpc::{CallId, MethodId, Status};
use slotmap::SlotMap;

use super::WINDOW_BYTES;
use super::batch::{Backlog, CallHead, ITEM_BYTES, Identity, Request, RequestBatch, Response, ResponseBatch};
use crate::api::kv::{self, KvMethod, KvRequest};
use crate::api::route::{self, Method};
use crate::dispatcher::authn::{AuthnResult, Credentials};
use crate::dispatcher::transport::Transport;
use crate::dispatcher::{CallKey, CallState, Dispatcher};
use crate::slot_key::Key;

/// Identifies a forwarded call on both threads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ForwardedCall(Key);

impl ForwardedCall {
    fn id(self) -> CallId {
        CallId::from_u64(self.0.to_u64())
    }

    fn from_id(id: CallId) -> ForwardedCall {
        ForwardedCall(Key::from_u64(id.to_u64()))
    }
}

#[derive(Debug)]
struct Entry {
    call_key: CallKey,
    /// The memory held for the call in the backlog, in transit and on the replica thread.
    charged_bytes: usize,
    /// Bytes of the response for which the replica thread has not been given new credit.
    uncredited_bytes: usize,
}

/// The calls that a frontend thread has forwarded, and the requests that it has yet to send.
#[derive(Debug, Default)]
pub struct Forwarder {
    calls: SlotMap<Key, Entry>,
    backlog: Backlog<Request>,
    /// The lowest number of full batches in the backlog since it was last cleared of ended calls.
    purged_batches: usize,
}

impl Forwarder {
    /// Starts a call with the item that `start` returns. Returns the call and the bytes to charge for it.
    fn begin(
        &mut self,
        call_key: CallKey,
        head: CallHead,
        message: &[u8],
        start: impl FnOnce(CallHead) -> Request,
    ) -> (ForwardedCall, usize) {
        let charged_bytes = head.initial_charge(message);
        let call = ForwardedCall(self.calls.insert(Entry { call_key, charged_bytes, uncredited_bytes: 0 }));
        self.backlog.push(call.id(), start(head), message);
        (call, charged_bytes)
    }

    /// Forwards a message of a request stream, and returns the bytes to charge for the call.
    pub fn send(&mut self, call: ForwardedCall, message: &[u8]) -> usize {
        self.backlog.push(call.id(), Request::Message, message);
        let entry = &mut self.calls[call.0];
        entry.charged_bytes += message.len() + ITEM_BYTES;
        entry.charged_bytes
    }

    /// Forwards the end of a request stream.
    pub fn half_close(&mut self, call: ForwardedCall) {
        self.backlog.push(call.id(), Request::HalfClose, &[]);
    }

    /// Lets the replica thread continue a response, because the client has taken it so far.
    pub fn grant_credit(&mut self, call: ForwardedCall) {
        let bytes = std::mem::take(&mut self.calls[call.0].uncredited_bytes);
        self.backlog.push(call.id(), Request::Credit(bytes), &[]);
    }

    /// Cancels a call that has ended before its response was complete.
    pub fn cancel(&mut self, call: ForwardedCall) {
        self.calls.remove(call.0);
        self.backlog.push(call.id(), Request::Cancel, &[]);
        if self.backlog.full_batches() > 2 * self.purged_batches {
            self.purge();
        }
    }

    /// Removes the requests of ended calls from the backlog, because no client is charged for them any more.
    /// It runs only when the backlog has doubled, so its cost is proportional to the bytes that are queued.
    fn purge(&mut self) {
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

impl Dispatcher {
    /// Makes this the dispatcher of a frontend thread, which forwards the calls that need the replica. The
    /// replica thread's dispatcher must call [`Dispatcher::accept_frontend`] for it.
    pub fn start_forwarding(&mut self) {
        self.forwarder.get_or_insert_default();
    }

    /// Returns whether [`Dispatcher::poll_requests`] would return a batch.
    pub fn has_requests(&self) -> bool {
        self.forwarder.as_ref().is_some_and(|forwarder| !forwarder.backlog.is_empty())
    }

    /// Exchanges the empty `batch` for the next one that must be passed to [`Dispatcher::handle_requests`] on
    /// the replica thread. Returns `false` if there is none.
    ///
    /// # Panics
    ///
    /// Panics if `batch` is not empty.
    pub fn poll_requests(&mut self, batch: &mut RequestBatch) -> bool {
        let Some(forwarder) = &mut self.forwarder else { return false };
        let has_batch = forwarder.backlog.poll(batch);
        forwarder.purged_batches = forwarder.purged_batches.min(forwarder.backlog.full_batches());
        has_batch
    }

    /// Copies the responses in a batch from the replica thread to their clients, and leaves the batch empty.
    pub fn handle_responses(&mut self, now: Instant, batch: &mut ResponseBatch) {
        self.call_stats.advance(now);
        while let Some((id, response, data)) = batch.pop() {
            let call = ForwardedCall::from_id(id);
            let entry = self.forwarder.as_ref().and_then(|forwarder| forwarder.calls.get(call.0));
            let Some(&Entry { call_key, .. }) = entry else { continue };
            self.with_open_call(call_key, |dispatcher, server| {
                dispatcher.copy_response(now, call, response, data, server);
            });
            self.enforce_memory_limit();
        }
        batch.reset_if_empty();
    }

    fn copy_response(
        &mut self,
        now: Instant,
        call: ForwardedCall,
        response: Response,
        data: &[u8],
        server: &mut Transport,
    ) {
        let calls = &mut self.forwarder.as_mut().expect("only a frontend thread has forwarded calls").calls;
        let entry = &mut calls[call.0];
        let (call_key, id) = (entry.call_key, entry.call_key.call);
        let copy = |out: &mut Vec<u8>| out.extend_from_slice(data);
        let started = CallTimings { responded: Some(now), ..CallTimings::default() };
        let (status, timings) = match response {
            Response::Charge { change, is_working_memory } => {
                entry.charged_bytes = entry.charged_bytes.saturating_add_signed(change);
                return match is_working_memory {
                    true => server.charge_working_memory(id, entry.charged_bytes),
                    false => server.charge(id, entry.charged_bytes),
                };
            }
            Response::Begin(len) => {
                server.begin_message(id, len);
                (None, started)
            }
            Response::Chunk => {
                server.push_chunk(id, copy);
                (None, started)
            }
            Response::Message => {
                server.send_message(id, copy);
                (None, started)
            }
            Response::Unary(timings) => {
                server.send_message(id, copy);
                (Some(Status::OK), timings)
            }
            Response::End(status, timings) => (Some(status), timings),
        };
        if let Some(stages) = server.timings(id) {
            *stages = CallTimings { responded: timings.responded.or(stages.responded), ..timings };
        }
        if let Some(status) = status {
            calls.remove(call.0);
            self.calls.take(call_key);
            server.finish(id, &status);
            return;
        }
        entry.uncredited_bytes += data.len();
        if entry.uncredited_bytes >= WINDOW_BYTES / 2 {
            // Once the client has taken these bytes, `fill_responses` grants credit for them.
            server.want_writable(id);
        }
    }

    /// Returns `None` if this thread serves a call with a single request message itself. Otherwise returns
    /// whether the request has been validated.
    ///
    /// A transaction has to be decoded to tell, so it is also validated here. An invalid one is still
    /// forwarded, because the errors of authentication and of the quota take precedence.
    pub(in crate::dispatcher) fn should_forward(&self, method: MethodId, message: &[u8]) -> Option<bool> {
        self.forwarder.as_ref()?;
        let txn_ops_max = self.config.txn_ops_max;
        match route::method_of(method) {
            Method::Kv(KvMethod::Range | KvMethod::RangeStream) => None,
            Method::Kv(KvMethod::Txn) => match kv::decode(KvMethod::Txn, message, txn_ops_max) {
                Ok(KvRequest::Txn(txn)) if !read_txn::is_read_only(&txn) => {
                    Some(validate::check_txn(&txn, txn_ops_max).is_ok())
                }
                _ => None,
            },
            _ => Some(false),
        }
    }

    /// Returns whether a call with a request stream must be forwarded.
    pub(in crate::dispatcher) fn should_forward_stream(&self, method: MethodId) -> bool {
        self.forwarder.is_some() && route::method_of(method) != Method::Watch
    }

    /// Authenticates an admitted call as far as this thread can, and returns its head for forwarding.
    pub(in crate::dispatcher) fn forwarded_head(
        &mut self,
        now: Instant,
        method: MethodId,
        requires_leader: bool,
        credentials: Credentials,
        store: &mut impl ReadStore,
    ) -> CallHead {
        let identity = (credentials != Credentials::default()).then(|| {
            let authenticated = (!self.is_suspended && store.auth().enabled)
                .then(|| self.authenticate_call(now, route::method_of(method), &credentials, store));
            let authenticated = match authenticated {
                Some(Ok(AuthnResult::Resolved(caller))) => Some((caller, store.auth().revision)),
                _ => None,
            };
            Box::new(Identity { credentials, authenticated })
        });
        CallHead { method, requires_leader, identity }
    }

    /// Forwards a call, and returns the bytes to charge for it. `request` is the only message and whether it
    /// has been validated, or `None` if the call has a request stream.
    pub(in crate::dispatcher) fn forward(
        &mut self,
        call_key: CallKey,
        head: CallHead,
        request: Option<(&[u8], bool)>,
    ) -> usize {
        let forwarder = self.forwarder.as_mut().expect("only a frontend thread forwards calls");
        let (call, charged_bytes) = match request {
            Some((message, is_validated)) => {
                forwarder.begin(call_key, head, message, |head| Request::Unary { head, is_validated })
            }
            None => forwarder.begin(call_key, head, &[], Request::Open),
        };
        self.calls.insert(call_key, CallState::Forwarded(call));
        charged_bytes
    }

    /// Returns the forwarder and the forwarded call of a client's call, or `None` if it is not forwarded.
    pub(in crate::dispatcher) fn forwarded(
        &mut self,
        call_key: CallKey,
    ) -> Option<(&mut Forwarder, ForwardedCall)> {
        let forwarder = self.forwarder.as_mut()?;
        match self.calls.get(call_key)? {
            CallState::Forwarded(call) => Some((forwarder, *call)),
            _ => None,
        }
    }
}
