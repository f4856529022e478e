//! The arrival of forwarded calls on the replica thread.
//!
//! The batches of a frontend thread hold the requests of all of its clients in the order of their arrival. The replica
//! thread takes every item at once, so that no client waits behind the requests of another. It serves a new call
//! only within the share of its client, and otherwise [postpones](crate::limits::cpu) it.
//! The items of streams are short and renew leases, so they are not postponed.

use std::time::Instant;

use engine::error::ApiError;
use engine::replica::view::StartupPhase;
use engine::replica::{Fatal, Replica};

use super::admit::rejection;
use super::runner::CallRunner;
use super::step::Step;
use super::{Dispatcher, dispute};
use crate::connections::{ServedConnection, Transport};
use crate::forward::{ForwardedRequest, RequestBatch};
use crate::ids::{CallKey, ConnId};
use crate::route::{self, Method};
use crate::rpc::{ReplicaRequest, Request, StreamAction};

/// The units of work after which the rest of a batch is left for the next iteration. Only the items of streams, whose
/// tokens may have to be verified, can take that much more than the shares allow.
const BATCH_UNITS_MAX: u64 = 128 << 10;

impl Dispatcher {
    /// Serves the requests in a batch from a frontend thread.
    ///
    /// Requests remain in `batch` if [`wants_input`](crate::Connections::wants_input) is false for
    /// `frontend`, or if the batch has taken very much work. The caller must pass them again after
    /// [`poll_responses`](crate::Connections::poll_responses), and before any later batch.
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
        self.open.connections.call_stats().advance(now);
        let outcome = self.serve_connection(frontend, |runner, ServedConnection { server, .. }| {
            let (mut outcome, used_units_max) = (Ok(()), runner.units.steps + BATCH_UNITS_MAX);
            while outcome.is_ok()
                && runner.units.steps < used_units_max
                && server.frontend().has_room()
                && let Some((call, request, data)) = batch.pop()
            {
                let call_key = CallKey { conn: frontend, call };
                outcome = runner.on_forwarded(now, call_key, request, data, server, replica);
            }
            batch.reset_if_empty();
            outcome
        });
        outcome.unwrap_or(Ok(()))
    }
}

impl CallRunner<'_> {
    /// Handles one item of a batch from a frontend thread, which has already admitted the call.
    fn on_forwarded(
        &mut self,
        now: Instant,
        call_key: CallKey,
        mut request: ForwardedRequest,
        data: &[u8],
        server: &mut Transport,
        replica: &mut Replica,
    ) -> Result<(), Fatal> {
        if let Some(auditor) = &mut self.resources.auditor
            && let Some(audited) = request.take_audited()
        {
            auditor.insert(call_key, audited);
        }
        let (id, frontend) = (call_key.call, server.frontend());
        let action = match request {
            ForwardedRequest::Unary { head, .. } | ForwardedRequest::Open(head)
                if let Some(error) = rejection(route::method_of(head.method), &replica.status()) =>
            {
                frontend.open(id, head, data);
                StreamAction::fail(error)
            }
            ForwardedRequest::Unary { mut head, is_validated } => {
                let method = route::method_of(head.method);
                let step = Step::new(now, call_key, method, data, head.source);
                let is_serving = !self.is_suspended && replica.status().startup == StartupPhase::Serving;
                let caller = head.take_caller(replica.auth()).filter(|_| is_serving);
                frontend.open(id, head, data);
                if !self.admission.cpu.admits_call(step.source.client) {
                    self.postpone(call_key, step.source.client, step.hold_new(), server, replica);
                    return Ok(());
                }
                let output_before = frontend.sent_bytes();
                let mut request = self.classify(method, data);
                if let Ok(Request::ForReplica(ReplicaRequest::Txn { is_validated: flag, .. })) = &mut request
                {
                    *flag = is_validated;
                }
                let outcome = match caller {
                    Some(caller) => self.run(step, &caller, request, replica)?,
                    None => {
                        self.authenticate_and_run(step, &frontend.credentials(id), request, replica, |_| {})?
                    }
                };
                self.conclude(call_key, outcome, server, replica);
                self.charge_step(step.source.client, data.len() + server.output_position() - output_before);
                return Ok(());
            }
            ForwardedRequest::Open(head) => {
                let (method, client) = (route::method_of(head.method), head.source.client);
                frontend.open(id, head, data);
                self.stream(now, call_key, replica).open(method, frontend.credentials(id));
                self.charge_step(client, 0);
                StreamAction::Nothing
            }
            ForwardedRequest::Message
                if let Some(error) = dispute::refusal(Method::LeaseKeepAlive, replica) =>
            {
                frontend.on_message(id, data.len());
                StreamAction::fail(error)
            }
            ForwardedRequest::Message => {
                frontend.on_message(id, data.len());
                if self.refuses_stream(call_key, Method::LeaseKeepAlive, replica) {
                    self.reject(call_key, ApiError::Stuck, server);
                    return Ok(());
                }
                let action = self.stream(now, call_key, replica).on_message(data)?;
                self.charge_step(frontend.source(id).client, data.len());
                action
            }
            ForwardedRequest::HalfClose => self.stream(now, call_key, replica).on_half_close(),
            ForwardedRequest::Credit(bytes) => {
                frontend.on_credit(id, bytes);
                return Ok(());
            }
            ForwardedRequest::Cancel => {
                frontend.on_cancel(id);
                self.resources.release(call_key);
                return Ok(());
            }
        };
        self.call(call_key, server).charge();
        self.call(call_key, server).apply(action);
        Ok(())
    }
}
