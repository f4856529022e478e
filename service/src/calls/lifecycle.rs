//! The open calls of one thread together with their connections, and the ways in which a call ends.
//!
//! [`OpenCalls::release`] is the only way in which a call that ends early loses its state, whether the client
//! cancelled it, its deadline passed, its connection closed or the server ended it. [`OpenCalls::charge`] is
//! the only place that says how much memory each state holds.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use engine::error::ApiError;
use engine::replica::view::{ReadStore, StartupPhase};
use engine::replica::{CallId, Replica, StuckCause};
use net::grpc::Status;
use net::grpc::stats::CallTimings;

use crate::audit::{AuditedCall, Auditor};
use crate::authn::{Credentials, Identity};
use crate::calls::leader_check::LeaderCheck;
use crate::calls::table::{CallState, Calls, Wait};
use crate::config::Config;
use crate::connections::{Connections, ServedConnection, Transport, Victims};
use crate::error::RpcError;
use crate::forward::{
    CallHead, ForwardedCall, ForwardedIdentity, ForwardedResponse, Forwarder, ResponseBatch,
};
use crate::ids::{CallKey, ConnId};
use crate::route::{self, KvMethod, Method, RpcKind};
use crate::rpc::StreamAction;
use crate::watch::Watches;

/// The number of calls of closed connections that one iteration releases. The input of an iteration starts fewer.
const CLOSED_CALLS_MAX: usize = 16 << 10;

/// The components that hold something for open calls. Each of them has private state, and none of them calls
/// another.
#[derive(Debug)]
pub(crate) struct OpenCalls {
    pub connections: Connections,
    pub calls: Calls,
    pub watches: Watches,
    /// Forwards calls to the replica thread. `None` on the replica thread itself.
    pub forwarder: Option<Forwarder>,
    pub leader_check: LeaderCheck,
    /// `None` if the member has no audit log.
    pub auditor: Option<Box<Auditor>>,
    /// The connections that have closed and still have calls, oldest first.
    closing: VecDeque<ConnId>,
    /// The number of those calls that this iteration may still release.
    releases_left: usize,
}

impl OpenCalls {
    pub(crate) fn new(config: &Config) -> OpenCalls {
        OpenCalls {
            connections: Connections::new(config),
            calls: Calls::default(),
            watches: Watches::new(config),
            forwarder: None,
            leader_check: LeaderCheck::default(),
            auditor: None,
            closing: VecDeque::new(),
            releases_left: CLOSED_CALLS_MAX,
        }
    }

    /// Returns the result of running `work` with the transport of a call, or `None` if the call or its
    /// connection has ended.
    #[inline]
    pub(crate) fn with_call<T>(
        &mut self,
        call_key: CallKey,
        work: impl FnOnce(&mut OpenCalls, &mut Transport) -> T,
    ) -> Option<T> {
        let mut connection = self.connections.take(call_key.conn)?;
        let outcome = connection.server.is_live(call_key.call).then(|| work(self, &mut connection.server));
        self.restore(call_key.conn, connection);
        outcome
    }

    /// Returns a connection to its table, releases its aborted calls, accounts its memory, and marks it
    /// dirty.
    #[inline]
    pub(crate) fn restore(&mut self, conn: ConnId, mut connection: Box<ServedConnection>) {
        while let Some(call) = connection.server.poll_cancelled() {
            self.release(CallKey { conn, call });
        }
        self.connections.put_back(conn, connection);
        self.connections.mark_dirty(conn);
    }

    /// Returns the audit record of a call, if it has one.
    #[inline]
    pub(crate) fn audited(&mut self, call_key: CallKey) -> Option<&mut AuditedCall> {
        self.auditor.as_mut()?.get(call_key)
    }

    /// Ends the audit record of a call with `status`, if it has one.
    pub(crate) fn audit_status(&mut self, call_key: CallKey, status: &Status) {
        if let Some(auditor) = &mut self.auditor {
            auditor.on_status(call_key, status);
        }
    }

    /// Releases everything that is held for a call that has ended or is about to end.
    pub(crate) fn release(&mut self, call_key: CallKey) {
        if let Some(auditor) = &mut self.auditor {
            drop(auditor.take(call_key));
        }
        match self.calls.take(call_key) {
            Some(CallState::Watch(call)) => self.watches.close(&call),
            Some(CallState::Forwarded(call)) => self.forwarder().cancel(call),
            // The other states own all of their resources, which are released when they are dropped.
            _ => {}
        }
    }

    /// Releases a call and sends `status` to its client. The call's connection must not be in use.
    pub(crate) fn end(&mut self, call_key: CallKey, status: &Status) {
        self.audit_status(call_key, status);
        self.release(call_key);
        self.with_call(call_key, |_, server| server.finish(call_key.call, status));
    }

    /// Releases a call that has had no effect and no response, and tells its client to use another member. `cause` says
    /// why the member is stuck. Without one, the member has not caught up since it started.
    #[cold]
    pub(crate) fn refuse(&mut self, call_key: CallKey, cause: Option<StuckCause>, server: &mut Transport) {
        let stuck = cause.map(|cause| RpcError::with_cause(ApiError::Stuck, cause));
        let status = stuck.unwrap_or_else(|| ApiError::Starting.into()).into();
        self.audit_status(call_key, &status);
        self.release(call_key);
        server.refuse(call_key.call, &status);
    }

    /// Ends a call like [`OpenCalls::end`], although it may be in the middle of a response message.
    pub(crate) fn cut_short(&mut self, call_key: CallKey, status: &Status) {
        self.with_call(call_key, |_, server| refuse_partly_sent_read(call_key, server));
        self.end(call_key, status);
    }

    /// Returns whether a call is open. Its connection must not be in use.
    #[inline]
    pub(crate) fn is_live(&mut self, call_key: CallKey) -> bool {
        self.connections.server(call_key.conn).is_some_and(|server| server.is_live(call_key.call))
    }

    /// Returns whether the wait `id` has outlived its call. No connection may be in use.
    pub(crate) fn has_ended(&mut self, id: CallId) -> bool {
        self.calls.find_wait(id).map(Wait::call_key).is_some_and(|call_key| !self.is_live(call_key))
    }

    /// Ends the calls whose state satisfies `select` with `error`.
    pub(crate) fn end_where(&mut self, error: ApiError, select: impl FnMut(&mut CallState) -> bool) {
        let status = RpcError::from(error).into();
        self.calls.select(select).into_iter().for_each(|call_key| self.end(call_key, &status));
    }

    /// Removes a closed connection and releases all of its calls. If they are very many, later iterations continue that.
    pub(crate) fn close(&mut self, conn: ConnId) {
        self.connections.on_closed(conn);
        if !self.release_calls_of(conn) {
            self.closing.push_back(conn);
        }
    }

    /// Gives a new iteration its budget for releasing calls and watchers, and continues with those that have ended.
    #[inline]
    pub(crate) fn continue_closing(&mut self) {
        self.watches.continue_closing();
        self.releases_left = CLOSED_CALLS_MAX;
        while let Some(&conn) = self.closing.front()
            && self.release_calls_of(conn)
        {
            self.closing.pop_front();
        }
    }

    /// Returns whether [`OpenCalls::continue_closing`] has anything to release.
    #[inline]
    pub(crate) fn is_closing(&self) -> bool {
        !self.closing.is_empty() || self.watches.is_closing()
    }

    /// Releases the calls of a closed connection, and then removes it. Returns `false` if the budget ran out first.
    fn release_calls_of(&mut self, conn: ConnId) -> bool {
        let Some(mut connection) = self.connections.take(conn) else { return true };
        let is_done =
            connection.server.http2().is_none_or(|server| server.cancel_calls(&mut self.releases_left));
        while let Some(call) = connection.server.poll_cancelled() {
            self.release(CallKey { conn, call });
        }
        self.connections.put_back(conn, connection);
        if is_done {
            self.connections.remove(conn);
            if let Some(auditor) = &mut self.auditor {
                auditor.on_closed(conn);
            }
            self.calls.calls_of(conn).into_iter().for_each(|call_key| self.release(call_key));
        }
        is_done
    }

    /// Charges the memory that the state and the audit record of a call hold to its connection.
    pub(crate) fn charge(&self, call_key: CallKey, server: &mut Transport) {
        let bytes = match self.calls.get(call_key) {
            Some(CallState::Held(request) | CallState::Suspended(request) | CallState::Ready(request)) => {
                request.message.len()
            }
            Some(CallState::Password(request)) => request.memory_bytes(),
            Some(CallState::Scanning { scan, .. }) => scan.held_bytes(),
            Some(CallState::Responding(response)) => response.held_bytes(),
            Some(CallState::AwaitingAuth(stream)) => {
                stream.credentials.memory_bytes() + stream.messages.bytes()
            }
            Some(CallState::Watch(call)) => self.watches.retained_bytes(call),
            Some(CallState::KeepAlive(call)) => call.retained_bytes(),
            // The steps of the task are charged as local calls.
            Some(CallState::Concurrency { request_bytes, .. }) => *request_bytes,
            Some(CallState::Forwarded(call)) => {
                self.forwarder.as_ref().map_or(0, |forwarder| forwarder.charge_of(*call))
            }
            // The fixed cost of a stream covers these.
            Some(CallState::AwaitingReclaim(_) | CallState::HealthWatch(_)) | None => 0,
        };
        let audit_bytes = self.auditor.as_ref().map_or(0, |auditor| auditor.memory_bytes(call_key));
        server.charge(call_key.call, bytes + audit_bytes);
    }

    /// Charges the response of a partly applied write to its call. If the call has ended, for example because
    /// of the limit, the replica stops building the response. The write takes full effect in either case.
    pub(crate) fn charge_partial_response(&mut self, replica: &mut Replica) {
        let Some((call, bytes)) = replica.writes_mut().partial_response() else { return };
        let Some(&Wait::Outcome(call_key, _)) = self.calls.find_wait(call) else { return };
        self.with_call(call_key, |_, server| server.charge(call_key.call, bytes));
        self.balance_memory();
        if self.with_call(call_key, |_, _| ()).is_none() {
            replica.writes_mut().drop_partial_response();
        }
    }

    /// Frees memory until the total is within the limit, another thread must act, or this iteration has ended enough
    /// calls. No connection may be in use.
    #[inline]
    pub(crate) fn balance_memory(&mut self) {
        while let Some(victims) = self.connections.choose_victims() {
            for &conn in victims.conns() {
                let mut connection = self.connections.take(conn).expect("a victim is in the table");
                let admission = self.connections.admission_mut();
                match victims {
                    Victims::Silent(_) => admission.end_silent_uploads(conn, &mut connection),
                    Victims::Largest(_) => admission.shrink(conn, &mut connection),
                }
                self.restore(conn, connection);
            }
        }
    }

    /// Carries out a [`StreamAction`] on a call, and releases the call if that ends it.
    pub(crate) fn apply(&mut self, call_key: CallKey, action: StreamAction, server: &mut Transport) {
        match action {
            StreamAction::Nothing => {}
            StreamAction::Message(message) => {
                server.send_message(call_key.call, |out| out.extend_from_slice(&message));
            }
            StreamAction::Writable => server.want_writable(call_key.call),
            StreamAction::End(status) => {
                self.audit_status(call_key, &status);
                self.release(call_key);
                server.finish(call_key.call, &status);
            }
        }
    }

    /// Ends the streams that require a leader if there has been none for `timeout`.
    pub(crate) fn check_leader(&mut self, now: Instant, timeout: Duration, store: &impl ReadStore) {
        let status = store.status();
        // The streams of a member that has not caught up wait for that, as they would for a connection to etcd.
        if status.startup != StartupPhase::Serving
            || !self.leader_check.poll(now, status.has_leader_for_watches(), timeout)
        {
            return;
        }
        // A member that still hears its leader has already shed the watches that require one, and can go on renewing leases.
        if status.leader.is_some() {
            return;
        }
        // A forwarded call carries the header to the replica thread, which ends it there.
        for call_key in self.calls.select(|state| !matches!(state, CallState::Forwarded(_))) {
            let server = self.connections.server(call_key.conn);
            if server.is_some_and(|server| self.leader_check.must_end(call_key.call, server)) {
                self.end(call_key, &RpcError::from(ApiError::NoLeader).into());
            }
        }
    }

    /// Schedules output for the watch streams that have new responses to send.
    pub(crate) fn wake_watches(&mut self) {
        while let Some(call_key) = self.watches.poll_ready() {
            // A stream that cannot send is never filled, but its queue grows. If the socket is full, the
            // connection is not flushed either, so nothing else would update its charge.
            self.with_call(call_key, |open, server| {
                server.want_writable(call_key.call);
                open.charge(call_key, server);
            });
        }
    }

    /// Fails every call that waits for the replica or refers to the records of the store, which is being
    /// replaced. `was_suspended` is set if the previous replacement has not been completed.
    pub(crate) fn interrupt(&mut self, was_suspended: bool) {
        let mut failed = self.calls.select(|state| match state {
            CallState::Suspended(_)
            | CallState::HealthWatch(_)
            | CallState::Concurrency { .. }
            | CallState::Forwarded(_) => false,
            CallState::Ready(request) => !request.is_new,
            CallState::AwaitingAuth(stream) => !was_suspended && !stream.is_early,
            CallState::Watch(call) => call.is_sending() || !call.deferred.is_empty(),
            _ => true,
        });
        for call_key in self.calls.end_all_waits() {
            match self.calls.get_mut(call_key) {
                // A watch stream that waits for data is polled again when the dispatcher resumes.
                Some(CallState::Watch(call)) => call.send.is_loading = false,
                _ => failed.push(call_key),
            }
        }
        let status = RpcError::from(ApiError::Reopening).into();
        failed.into_iter().for_each(|call_key| self.cut_short(call_key, &status));
        self.watches.suspend();
    }

    /// Forwards a new call to the replica thread. `request` is its only message and whether that has been
    /// validated, or `None` if the call has a request stream.
    pub(crate) fn forward(
        &mut self,
        call_key: CallKey,
        mut head: CallHead,
        identity: Identity,
        request: Option<(&[u8], bool)>,
    ) {
        if let Some((caller, _)) = &identity.authenticated {
            head.source.client = caller.client(head.source.client);
        }
        if identity.credentials != Credentials::default() || self.auditor.is_some() {
            let Identity { credentials, authenticated } = identity;
            let audited = self.auditor.as_mut().and_then(|auditor| auditor.take(call_key));
            head.identity = Some(Box::new(ForwardedIdentity { credentials, authenticated, audited }));
        }
        let call = self.forwarder().begin(call_key, head, request);
        self.calls.insert(call_key, CallState::Forwarded(call));
    }

    /// Returns whether this is a frontend thread whose requests the replica thread does not take fast enough.
    pub(crate) fn is_congested(&self) -> bool {
        self.forwarder.as_ref().is_some_and(Forwarder::is_congested)
    }

    /// Fails a call because its client has exceeded `limit`, which is logged. The call's connection must not
    /// be in use.
    pub(crate) fn reject(&mut self, call_key: CallKey, limit: &'static str) {
        let Some(connection) = self.connections.take(call_key.conn) else { return };
        if connection.server.is_live(call_key.call) {
            self.connections.admission_mut().record_rejection(limit, connection.source(call_key.call).remote);
        }
        self.connections.put_back(call_key.conn, connection);
        self.end(call_key, &RpcError::from(ApiError::TooManyRequests).into());
    }

    /// Returns the forwarder and the forwarded call of a client's call, or `None` if it is not forwarded.
    #[inline]
    pub(crate) fn forwarded(&mut self, call_key: CallKey) -> Option<(&mut Forwarder, ForwardedCall)> {
        let forwarder = self.forwarder.as_mut()?;
        match self.calls.get(call_key)? {
            CallState::Forwarded(call) => Some((forwarder, *call)),
            _ => None,
        }
    }

    /// Copies the responses in a batch from the replica thread to their clients, and leaves the batch empty.
    pub(crate) fn relay_responses(&mut self, now: Instant, batch: &mut ResponseBatch) {
        while let Some((id, response, data)) = batch.pop() {
            let Some((call, call_key)) = self.forwarder().find(id) else { continue };
            self.with_call(call_key, |open, server| open.relay(now, call, call_key, response, data, server));
            self.balance_memory();
        }
        batch.reset_if_empty();
    }

    fn relay(
        &mut self,
        now: Instant,
        call: ForwardedCall,
        call_key: CallKey,
        response: ForwardedResponse,
        data: &[u8],
        server: &mut Transport,
    ) {
        let id = call_key.call;
        let copy = |out: &mut Vec<u8>| out.extend_from_slice(data);
        // The replica thread reports its timings only at the end. These are for a call that ends before that.
        let earlier = server.timings(id).map_or_else(CallTimings::default, |stages| *stages);
        let started = CallTimings { responded: earlier.responded.or(Some(now)), slowed_by: None, ..earlier };
        let (status, timings) = match response {
            ForwardedResponse::Charge(change) => {
                self.forwarder().on_charge(call, change);
                return self.charge(call_key, server);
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
                self.forwarder().on_end(call);
                self.calls.take(call_key);
                return server.refuse(id, &status);
            }
        };
        if let Some(stages) = server.timings(id) {
            let (responded, slowed_by) =
                (timings.responded.or(stages.responded), timings.slowed_by.or(stages.slowed_by));
            *stages = CallTimings { responded, slowed_by, ..timings };
        }
        if let Some(status) = status {
            self.forwarder().on_end(call);
            self.calls.take(call_key);
            server.finish(id, &status);
        } else if self.forwarder().on_data(call, data.len()) {
            // Once the client has taken these bytes, the responder grants credit for them.
            server.want_writable(id);
        }
    }

    fn forwarder(&mut self) -> &mut Forwarder {
        self.forwarder.as_mut().expect("only a frontend thread has forwarded calls")
    }
}

/// Makes a read that is in the middle of a response message fail with `UNAVAILABLE`, although no status can
/// follow an incomplete message. Other calls may have changed the store and must not be repeated, so they end
/// with `INTERNAL` in that case.
fn refuse_partly_sent_read(call_key: CallKey, server: &mut Transport) {
    let is_read = matches!(
        server.method(call_key.call).map(route::method_of),
        Some(Method::Kv(KvMethod::Range | KvMethod::RangeStream) | Method::Watch | Method::Snapshot)
    );
    if is_read
        && server.is_sending_message(call_key.call)
        && let Some(server) = server.http2()
    {
        server.refuse(call_key.call);
    }
}
