//! The handle through which one call is answered, charged or ended while its connection is borrowed.
//!
//! [`OpenCall::charge`] is the only place that says how much memory each state of a call holds. The handle cannot reach
//! the table of connections, so whatever involves another connection is in [`lifecycle`](super::lifecycle).

use std::time::Instant;

use engine::error::ApiError;
use engine::replica::StuckCause;
use net::grpc::Status;
use net::grpc::stats::CallTimings;

use crate::calls::resources::CallResources;
use crate::calls::table::CallState;
use crate::connections::Transport;
use crate::error::RpcError;
use crate::forward::{ForwardedCall, ForwardedResponse};
use crate::ids::CallKey;
use crate::route::{self, KvMethod, Method, RpcKind};
use crate::rpc::StreamAction;

/// A short-lived handle to one call, which borrows the transport of its connection and the resources of all calls.
#[derive(Debug)]
pub(crate) struct OpenCall<'a> {
    pub key: CallKey,
    pub server: &'a mut Transport,
    pub resources: &'a mut CallResources,
}

impl OpenCall<'_> {
    /// Charges the memory that the state and the audit record of the call hold to its connection.
    pub(crate) fn charge(&mut self) {
        let CallResources { calls, watches, forwarder, auditor, .. } = &*self.resources;
        let bytes = match calls.get(self.key) {
            Some(CallState::Held(request) | CallState::Suspended(request) | CallState::Ready(request)) => {
                request.message.len()
            }
            Some(CallState::Password(request)) => request.memory_bytes(),
            Some(CallState::Scanning { scan, .. }) => scan.held_bytes(),
            Some(CallState::Responding(response)) => response.held_bytes(),
            Some(CallState::AwaitingAuth(stream)) => {
                stream.credentials.memory_bytes() + stream.messages.bytes()
            }
            Some(CallState::Watch(call)) => watches.retained_bytes(call),
            Some(CallState::KeepAlive(call)) => call.retained_bytes(),
            // The steps of the task are charged as local calls.
            Some(CallState::Concurrency { request_bytes, .. }) => *request_bytes,
            Some(CallState::Forwarded(call)) => {
                forwarder.as_ref().map_or(0, |forwarder| forwarder.charge_of(*call))
            }
            // The fixed cost of a stream covers these.
            Some(CallState::AwaitingReclaim(_) | CallState::HealthWatch(_)) | None => 0,
        };
        let audit_bytes = auditor.as_ref().map_or(0, |auditor| auditor.memory_bytes(self.key));
        self.server.charge(self.key.call, bytes + audit_bytes);
    }

    /// Carries out a [`StreamAction`], and releases the call if that ends it.
    pub(crate) fn apply(&mut self, action: StreamAction) {
        match action {
            StreamAction::Nothing => {}
            StreamAction::Message(message) => {
                self.server.send_message(self.key.call, |out| out.extend_from_slice(&message));
            }
            StreamAction::Writable => self.server.want_writable(self.key.call),
            StreamAction::End(status) => {
                self.resources.audit_status(self.key, &status);
                self.resources.release(self.key);
                self.server.finish(self.key.call, &status);
            }
        }
    }

    /// Releases a call that has had no effect and no response, and tells its client to use another member. `cause` says
    /// why the member is stuck. Without one, the member has not caught up since it started.
    #[cold]
    pub(crate) fn refuse(&mut self, cause: Option<StuckCause>) {
        let stuck = cause.map(|cause| RpcError::with_cause(ApiError::Stuck, cause));
        let status = stuck.unwrap_or_else(|| ApiError::Starting.into()).into();
        self.resources.audit_status(self.key, &status);
        self.resources.release(self.key);
        self.server.refuse(self.key.call, &status);
    }

    /// Makes a read that is in the middle of a response message fail with `UNAVAILABLE`, although no status can
    /// follow an incomplete message. Other calls may have changed the store and must not be repeated, so they end
    /// with `INTERNAL` in that case.
    pub(super) fn refuse_partly_sent_read(&mut self) {
        let is_read = matches!(
            self.server.method(self.key.call).map(route::method_of),
            Some(Method::Kv(KvMethod::Range | KvMethod::RangeStream) | Method::Watch | Method::Snapshot)
        );
        if is_read
            && self.server.is_sending_message(self.key.call)
            && let Some(server) = self.server.http2()
        {
            server.refuse(self.key.call);
        }
    }

    /// Passes one `response` of the replica thread, whose bytes are `data`, on to the client of a forwarded call.
    pub(super) fn relay(
        &mut self,
        now: Instant,
        forwarded: ForwardedCall,
        response: ForwardedResponse,
        data: &[u8],
    ) {
        let OpenCall { key, server, resources } = self;
        let id = key.call;
        let copy = |out: &mut Vec<u8>| out.extend_from_slice(data);
        // The replica thread reports its timings only at the end. These are for a call that ends before that.
        let earlier = server.timings(id).map_or_else(CallTimings::default, |stages| *stages);
        let started = CallTimings { responded: earlier.responded.or(Some(now)), slowed_by: None, ..earlier };
        let (status, timings) = match response {
            ForwardedResponse::Charge(change) => {
                resources.forwarder().on_charge(forwarded, change);
                return self.charge();
            }
            ForwardedResponse::Begin(len) => {
                server.begin_message(id, len);
                let is_unary = server.method(id).map(route::kind_of) == Some(RpcKind::Unary);
                (None, CallTimings { is_downloading: is_unary, ..started })
            }
            ForwardedResponse::Chunk => {
                server.push_chunk(id, copy);
                (None, started)
            }
            ForwardedResponse::Message => {
                server.send_message(id, copy);
                (None, started)
            }
            ForwardedResponse::Unary(mut timings) => {
                // The response counts the slowdown, of which a call has at most one.
                if let Some(stages) = server.timings(id) {
                    stages.slowed_by = timings.slowed_by.take().or(stages.slowed_by);
                }
                server.send_message(id, copy);
                (Some(Status::OK), timings)
            }
            ForwardedResponse::End(status, timings) => (Some(status), timings),
            ForwardedResponse::Refused(status) => {
                resources.forwarder().on_end(forwarded);
                resources.calls.take(*key);
                return server.refuse(id, &status);
            }
        };
        if let Some(stages) = server.timings(id) {
            let (responded, slowed_by) =
                (timings.responded.or(stages.responded), timings.slowed_by.or(stages.slowed_by));
            *stages = CallTimings { responded, slowed_by, ..timings };
        }
        if let Some(status) = status {
            resources.forwarder().on_end(forwarded);
            resources.calls.take(*key);
            server.finish(id, &status);
        } else if resources.forwarder().on_data(forwarded, data.len()) {
            // Once the client has taken these bytes, the responder grants credit for them.
            server.want_writable(id);
        }
    }
}
