//! The open calls of one thread together with their connections, and the ways in which a call ends.
//!
//! [`OpenCalls`] has two halves: the table of connections, and the [`CallResources`]. [`OpenCalls::with_connection`] and
//! [`OpenCalls::with_call`] lend one connection to a closure, together with the resources. The table stays borrowed
//! meanwhile, so the closure cannot call anything in this file, and everything in this file sees every connection.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use engine::error::ApiError;
use engine::replica::view::{ReadStore, StartupPhase};
use engine::replica::{CallId, Replica};
use net::grpc::{Code, Status};

use crate::calls::open_call::OpenCall;
use crate::calls::resources::CallResources;
use crate::calls::table::{CallState, Wait};
use crate::config::Config;
use crate::connections::{Admission, Connections, ServedConnection, Victims};
use crate::error::{PERMISSION_LOST_MESSAGE, RpcError};
use crate::forward::ResponseBatch;
use crate::ids::{CallKey, ConnId};

/// The number of calls of closed connections that one iteration releases. The input of an iteration starts fewer.
const CLOSED_CALLS_MAX: usize = 16 << 10;

/// The connections of one thread, and what is held for the calls on them.
#[derive(Debug)]
pub(crate) struct OpenCalls {
    pub connections: Connections,
    pub resources: CallResources,
    /// The connections that have closed and still have calls, oldest first.
    closing: VecDeque<ConnId>,
    /// The number of those calls that this iteration may still release.
    releases_left: usize,
}

impl OpenCalls {
    pub(crate) fn new(config: &Config) -> OpenCalls {
        OpenCalls {
            connections: Connections::new(config),
            resources: CallResources::new(config),
            closing: VecDeque::new(),
            releases_left: CLOSED_CALLS_MAX,
        }
    }

    /// Runs `work` with a connection. Afterwards it releases the calls that the connection has aborted, charges its memory,
    /// and marks it dirty. Returns `None` if the connection has been removed.
    ///
    /// Only input, timeouts, eviction and closing abort calls. Other work may use [`Connections::update`] instead, if the
    /// connection need not become dirty.
    #[inline]
    pub(crate) fn with_connection<T>(
        &mut self,
        conn: ConnId,
        work: impl FnOnce(&mut ServedConnection, &mut Admission, &mut CallResources) -> T,
    ) -> Option<T> {
        let outcome = self.connections.update(conn, |connection, admission| {
            let outcome = work(connection, admission, &mut self.resources);
            self.resources.release_aborted(conn, &mut connection.server);
            outcome
        });
        self.connections.mark_dirty(conn);
        outcome
    }

    /// Works like [`OpenCalls::with_connection`] for one call. Returns `None` if the call has ended.
    #[inline]
    pub(crate) fn with_call<T>(
        &mut self,
        key: CallKey,
        work: impl FnOnce(&mut OpenCall<'_>) -> T,
    ) -> Option<T> {
        self.with_connection(key.conn, |ServedConnection { server, .. }, _, resources| {
            if server.is_live(key.call) { Some(work(&mut OpenCall { key, server, resources })) } else { None }
        })?
    }

    /// Releases a call and sends `status` to its client.
    pub(crate) fn end(&mut self, call_key: CallKey, status: &Status) {
        self.resources.audit_status(call_key, status);
        self.resources.release(call_key);
        self.with_call(call_key, |call| call.server.finish(call_key.call, status));
    }

    /// Ends a call like [`OpenCalls::end`], although it may be in the middle of a response message.
    pub(crate) fn cut_short(&mut self, call_key: CallKey, status: &Status) {
        self.with_call(call_key, |call| call.refuse_partly_sent_read());
        self.end(call_key, status);
    }

    /// Returns whether a call is open.
    #[inline]
    pub(crate) fn is_live(&mut self, call_key: CallKey) -> bool {
        self.connections.server(call_key.conn).is_some_and(|server| server.is_live(call_key.call))
    }

    /// Returns whether the wait `id` has outlived its call.
    pub(crate) fn has_ended(&mut self, id: CallId) -> bool {
        self.resources.calls.find_wait(id).map(Wait::call_key).is_some_and(|call_key| !self.is_live(call_key))
    }

    /// Ends the calls whose state satisfies `select` with `error`.
    pub(crate) fn end_where(&mut self, error: ApiError, select: impl FnMut(&mut CallState) -> bool) {
        let status = RpcError::from(error).into();
        self.resources.calls.select(select).into_iter().for_each(|call_key| self.end(call_key, &status));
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
        self.resources.watches.continue_closing();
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
        !self.closing.is_empty() || self.resources.watches.is_closing()
    }

    /// Releases the calls of a closed connection, and then removes it. Returns `false` if the budget ran out first.
    fn release_calls_of(&mut self, conn: ConnId) -> bool {
        let is_done = self.connections.update(conn, |ServedConnection { server, .. }, _| {
            let is_done = server.http2().is_none_or(|server| server.cancel_calls(&mut self.releases_left));
            self.resources.release_aborted(conn, server);
            is_done
        });
        let Some(is_done) = is_done else { return true };
        if is_done {
            self.connections.remove(conn);
            self.resources.release_connection(conn);
        }
        is_done
    }

    /// Charges the response of a partly applied write to its call. If the call has ended, for example because
    /// of the limit, the replica stops building the response. The write takes full effect in either case.
    pub(crate) fn charge_partial_response(&mut self, replica: &mut Replica) {
        let Some((id, bytes)) = replica.writes_mut().partial_response() else { return };
        let Some(&Wait::Outcome(call_key, _)) = self.resources.calls.find_wait(id) else { return };
        self.with_call(call_key, |call| call.server.charge(call_key.call, bytes));
        self.balance_memory();
        if self.with_call(call_key, |_| ()).is_none() {
            replica.writes_mut().drop_partial_response();
        }
    }

    /// Frees memory until the total is within the limit, another thread must act, or this iteration has ended enough
    /// calls.
    #[inline]
    pub(crate) fn balance_memory(&mut self) {
        while let Some(victims) = self.connections.choose_victims() {
            for &conn in victims.conns() {
                self.with_connection(conn, |connection, admission, _| match victims {
                    Victims::Silent(_) => admission.end_silent_uploads(conn, connection),
                    Victims::Largest(_) => admission.shrink(conn, connection),
                })
                .expect("a victim is in the table");
            }
        }
    }

    /// Ends the streams that require a leader if there has been none for `timeout`.
    pub(crate) fn check_leader(&mut self, now: Instant, timeout: Duration, store: &impl ReadStore) {
        let status = store.status();
        // The streams of a member that has not caught up wait for that, as they would for a connection to etcd.
        if status.startup != StartupPhase::Serving
            || !self.resources.leader_check.poll(now, status.has_leader_for_watches(), timeout)
        {
            return;
        }
        // A member that still hears its leader has already shed the watches that require one, and can go on renewing leases.
        if status.leader.is_some() {
            return;
        }
        // A forwarded call carries the header to the replica thread, which ends it there.
        for call_key in self.resources.calls.select(|state| !matches!(state, CallState::Forwarded(_))) {
            let server = self.connections.server(call_key.conn);
            if server.is_some_and(|server| self.resources.leader_check.must_end(call_key.call, server)) {
                self.end(call_key, &RpcError::from(ApiError::NoLeader).into());
            }
        }
    }

    /// Ends the watch streams with a watcher whose permission has not returned in time.
    #[inline]
    pub(crate) fn end_denied_watches(&mut self, now: Instant) {
        while let Some(call_key) = self.resources.watches.poll_denied(now) {
            self.cut_short(call_key, &Status::new(Code::Unavailable, PERMISSION_LOST_MESSAGE));
        }
    }

    /// Schedules output for the watch streams that have new responses to send.
    pub(crate) fn wake_watches(&mut self) {
        while let Some(call_key) = self.resources.watches.poll_ready() {
            // A stream that cannot send is never filled, but its queue grows. If the socket is full, the
            // connection is not flushed either, so nothing else would update its charge.
            self.with_call(call_key, |call| {
                call.server.want_writable(call_key.call);
                call.charge();
            });
        }
    }

    /// Fails every call that waits for the replica or refers to the records of the store, which is being
    /// replaced. `was_suspended` is set if the previous replacement has not been completed.
    pub(crate) fn interrupt(&mut self, was_suspended: bool) {
        let mut failed = self.resources.calls.select(|state| match state {
            CallState::Suspended(_)
            | CallState::HealthWatch(_)
            | CallState::Concurrency { .. }
            | CallState::Forwarded(_) => false,
            CallState::Ready(request) => !request.is_new,
            CallState::AwaitingAuth(stream) => !was_suspended && !stream.is_early,
            CallState::Watch(call) => call.is_sending() || !call.deferred.is_empty(),
            _ => true,
        });
        for call_key in self.resources.calls.end_all_waits() {
            match self.resources.calls.get_mut(call_key) {
                // A watch stream that waits for data is polled again when the dispatcher resumes.
                Some(CallState::Watch(call)) => call.send.is_loading = false,
                _ => failed.push(call_key),
            }
        }
        let status = RpcError::from(ApiError::Reopening).into();
        failed.into_iter().for_each(|call_key| self.cut_short(call_key, &status));
        self.resources.watches.suspend();
    }

    /// Fails a call because its client has exceeded `limit`, which is logged.
    pub(crate) fn reject(&mut self, call_key: CallKey, limit: &'static str) {
        self.connections.update(call_key.conn, |connection, admission| {
            if connection.server.is_live(call_key.call) {
                admission.record_rejection(limit, connection.source(call_key.call).remote);
            }
        });
        self.end(call_key, &RpcError::from(ApiError::TooManyRequests).into());
    }

    /// Copies the responses in a batch from the replica thread to their clients, and leaves the batch empty.
    pub(crate) fn relay_responses(&mut self, now: Instant, batch: &mut ResponseBatch) {
        while let Some((id, response, data)) = batch.pop() {
            let Some((forwarded, call_key)) = self.resources.forwarder().find(id) else { continue };
            self.with_call(call_key, |call| call.relay(now, forwarded, response, data));
            self.balance_memory();
        }
        batch.reset_if_empty();
    }
}
