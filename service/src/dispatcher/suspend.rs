//! Keeps the connections open while the store is replaced by a Raft snapshot.
//!
//! A *suspended* dispatcher reads nothing from the index or the history, and gives the replica no work. New
//! calls wait in the call table, where they count against their connection's memory limit and end at their
//! deadline. Watch streams stay open but send nothing. An open stream that asks for a new watcher is ended.

use std::time::Instant;

use bytes::Bytes;
use engine::error::ApiError;
use engine::replica::view::ReadStore;
use engine::replica::{CallId, Event, Fatal};

use super::dispatch::HandlerResult;
use super::{CallKey, CallState, Dispatcher, PendingCall};
use crate::api::RpcError;
use crate::api::kv::KvMethod;
use crate::api::route::{self, Method};

impl Dispatcher {
    /// Stops using the store. Every call that waits for the replica or refers to the store's records fails
    /// with [`ApiError::Reopening`]. The caller must pass no further events from the old store.
    pub fn suspend(&mut self) {
        let was_suspended = std::mem::replace(&mut self.is_suspended, true);
        let mut failed = self.calls.select(|state| match state {
            CallState::Suspended(..)
            | CallState::HealthWatch
            | CallState::Concurrency { .. }
            | CallState::Forwarded(_) => false,
            CallState::AwaitingAuth(_) => !was_suspended,
            CallState::Watch(call) => call.is_sending(),
            _ => true,
        });
        for (_, pending) in self.pending.drain() {
            match pending {
                PendingCall::Password(_) => self.password_jobs_pending -= 1,
                // A watch stream that waits for data is polled again when the dispatcher resumes.
                PendingCall::Response(_) => {}
                pending => failed.push(pending.call_key()),
            }
        }
        let status = RpcError::from(ApiError::Reopening).into();
        for call_key in failed {
            self.refuse_partly_sent_read(call_key);
            self.end_call(call_key, &status);
        }
        self.scans.clear();
        self.watches.has_more = false;
    }

    /// Makes a read that is in the middle of a response message fail with `UNAVAILABLE`, although no status
    /// can follow an incomplete message. Other calls may have changed the store and must not be repeated, so
    /// they end with `INTERNAL` in that case.
    fn refuse_partly_sent_read(&mut self, call_key: CallKey) {
        self.with_open_call(call_key, |_, server| {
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
        });
    }

    /// Returns whether [`Dispatcher::suspend`] has been called and the dispatcher has not resumed since.
    pub fn is_suspended(&self) -> bool {
        self.is_suspended
    }

    /// Continues the watchers in the new `store`, and serves the calls that have waited. If the store is
    /// quarantined or unverified, they all fail instead.
    ///
    /// Returns `false` if data must be loaded first. The load has been started, and the caller tries again.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal`] if stored data that a call needs is corrupt.
    pub fn resume(&mut self, now: Instant, store: &mut impl ReadStore) -> Result<bool, Fatal> {
        if let Some(error) = store.status().rejection() {
            let status = RpcError::from(error).into();
            let failed = self.calls.select(|state| {
                matches!(state, CallState::Suspended(..) | CallState::AwaitingAuth(_) | CallState::Watch(_))
            });
            failed.into_iter().for_each(|call_key| self.end_call(call_key, &status));
        }
        if let Err(miss) = self.watches.rebase(store) {
            return store.fetch(&miss, CallId::DETACHED).map(|()| false);
        }
        self.is_suspended = false;
        let is_waiting =
            |state: &mut CallState| matches!(state, CallState::Suspended(..) | CallState::AwaitingAuth(_));
        for call_key in self.calls.select(is_waiting) {
            let pending = match self.calls.take(call_key) {
                Some(CallState::Suspended(method, message)) => {
                    self.calls.insert(call_key, CallState::Held(message));
                    PendingCall::Retry { call_key, method, from_start: true }
                }
                Some(stream) => {
                    self.calls.insert(call_key, stream);
                    PendingCall::StreamAuth(call_key)
                }
                // Serving an earlier call has evicted this call's connection.
                None => continue,
            };
            let call = CallId(self.pending.insert(pending).to_u64());
            self.on_event(now, Event::Resume { call }, store)?;
        }
        Ok(true)
    }

    /// Makes an admitted request wait until the dispatcher resumes.
    pub(super) fn hold_until_resumed(
        &mut self,
        call_key: CallKey,
        method: Method,
        message: &[u8],
    ) -> HandlerResult {
        self.calls.insert(call_key, CallState::Suspended(method, Bytes::copy_from_slice(message)));
        HandlerResult::Pending
    }
}
