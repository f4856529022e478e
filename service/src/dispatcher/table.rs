//! The call table, which owns everything that the dispatcher holds for its open calls.
//!
//! A call has at most one [`CallState`]. A read that is answered at once, and a write that only waits to be
//! applied, hold nothing and therefore never enter the table.
//!
//! [`Dispatcher::release_call`] is the only way in which a call that ends early loses its state, whether the
//! client cancelled it, its deadline passed, its connection closed or the server ended it. Other structures,
//! such as the scan queue and the pending calls, refer to a call only by its key, and ignore the key of a
//! call that has ended.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use net::grpc::Status;

use super::forward::ForwardedCall;
use super::handlers::keep_alive::KeepAlive;
use super::handlers::maintenance::ReclaimWaiter;
use super::handlers::watch::WatchCall;
use super::response::StreamedResponse;
use super::scan::Scan;
use super::streams::StreamAwaitingAuth;
use super::transport::Transport;
use super::{CallKey, ConnId, Dispatcher};
use crate::api::auth::OwnedAuthRequest;
use crate::api::route::Method;
use crate::concurrency::cancel::CancelGuard;

/// The stage that an open call has reached, with the resources that it holds there.
#[derive(Debug)]
pub(super) enum CallState {
    /// The request waits for a read index, a cache miss or the leader. Its message is kept for the retry.
    Held(Bytes),
    /// The request arrived while the store was being replaced, and has not been dispatched.
    Suspended(Method, Bytes),
    /// An Auth request waits for its password to be hashed or verified.
    Password(Box<OwnedAuthRequest>),
    /// A scan is computing the response.
    Scanning(Box<Scan>),
    /// A streamed response is being sent.
    Responding(Box<StreamedResponse>),
    /// A `Defragment` call or a physical compaction waits for reclaim.
    AwaitingReclaim(Box<ReclaimWaiter>),
    /// A request stream waits for a read index, after which its token can be resolved.
    AwaitingAuth(Box<StreamAwaitingAuth>),
    /// An open `Watch` stream.
    Watch(Box<WatchCall>),
    /// An open `LeaseKeepAlive` stream.
    KeepAlive(Box<KeepAlive>),
    /// An open `Health/Watch` call.
    HealthWatch,
    /// A task of the event loop serves a Lock or Election call. Dropping the guard cancels the task.
    Concurrency { task_bytes: usize, _guard: CancelGuard },
    /// The replica thread serves the call.
    Forwarded(ForwardedCall),
}

/// The states of the open calls of all connections of one dispatcher.
#[derive(Debug, Default)]
pub(super) struct CallTable {
    states: BTreeMap<(u64, u64), CallState>,
    /// Number of calls in [`CallState::Responding`]. The event loop reads it in every iteration.
    responding: usize,
    /// The calls in [`CallState::AwaitingReclaim`], which are checked in every iteration.
    awaiting_reclaim: BTreeSet<(u64, u64)>,
}

impl CallTable {
    /// Sets the state of a call that has none.
    ///
    /// # Panics
    ///
    /// Panics if the call already has a state.
    pub fn insert(&mut self, call_key: CallKey, state: CallState) {
        match state {
            CallState::Responding(_) => self.responding += 1,
            CallState::AwaitingReclaim(_) => drop(self.awaiting_reclaim.insert(call_key.map_key())),
            _ => {}
        }
        let replaced = self.states.insert(call_key.map_key(), state);
        assert!(replaced.is_none(), "call {call_key:?} already has a state");
    }

    /// Takes the state of a call in order to advance it. To end a call, use [`Dispatcher::release_call`].
    pub fn take(&mut self, call_key: CallKey) -> Option<CallState> {
        let state = self.states.remove(&call_key.map_key())?;
        match state {
            CallState::Responding(_) => self.responding -= 1,
            CallState::AwaitingReclaim(_) => drop(self.awaiting_reclaim.remove(&call_key.map_key())),
            _ => {}
        }
        Some(state)
    }

    pub fn get(&self, call_key: CallKey) -> Option<&CallState> {
        self.states.get(&call_key.map_key())
    }

    /// Returns the state of a call for an update that keeps its variant.
    pub fn get_mut(&mut self, call_key: CallKey) -> Option<&mut CallState> {
        self.states.get_mut(&call_key.map_key())
    }

    /// Returns the calls whose state satisfies `select`, which must keep the variant. It visits every call.
    pub fn select(&mut self, mut select: impl FnMut(&mut CallState) -> bool) -> Vec<CallKey> {
        let states = self.states.iter_mut();
        states.filter_map(|(&key, state)| select(state).then(|| CallKey::from_map_key(key))).collect()
    }

    /// Returns the number of calls that have a state.
    pub fn len(&self) -> usize {
        self.states.len()
    }

    /// Returns the number of streamed responses that are being sent.
    pub fn responding(&self) -> usize {
        self.responding
    }

    /// Returns the calls that wait for reclaim.
    pub fn awaiting_reclaim(&self) -> impl Iterator<Item = (CallKey, &ReclaimWaiter)> {
        self.awaiting_reclaim.iter().filter_map(|&key| match &self.states[&key] {
            CallState::AwaitingReclaim(waiter) => Some((CallKey::from_map_key(key), &**waiter)),
            _ => None,
        })
    }

    fn calls_of(&self, conn: ConnId) -> Vec<CallKey> {
        let conn_key = conn.0.to_u64();
        let states = self.states.range((conn_key, 0)..=(conn_key, u64::MAX));
        states.map(|(&key, _)| CallKey::from_map_key(key)).collect()
    }
}

impl Dispatcher {
    /// Returns the number of open calls for which the dispatcher holds any state.
    pub fn call_count(&self) -> usize {
        self.calls.states.len()
    }

    /// Returns the number of open calls that the frontend thread `conn` has forwarded to this dispatcher.
    pub fn forwarded_call_count(&self, conn: ConnId) -> usize {
        match self.conns.get(conn.0).map(|connection| &connection.server) {
            Some(Transport::Frontend(server)) => server.call_count(),
            _ => 0,
        }
    }

    /// Releases everything that is held for a call that has ended or is about to end.
    pub(super) fn release_call(&mut self, call_key: CallKey) {
        match self.calls.take(call_key) {
            Some(CallState::Watch(call)) => self.watches.close(&call),
            Some(CallState::Forwarded(call)) => {
                if let Some(forwarder) = &mut self.forwarder {
                    forwarder.cancel(call);
                }
            }
            // The other states own all of their resources, which are released when they are dropped.
            _ => {}
        }
    }

    /// Releases every call of a closed connection.
    pub(super) fn release_calls_of(&mut self, conn: ConnId) {
        for call_key in self.calls.calls_of(conn) {
            self.release_call(call_key);
        }
    }

    /// Releases a call and sends `status` to its client. The call's connection must not be in use.
    pub(super) fn end_call(&mut self, call_key: CallKey, status: &Status) {
        self.release_call(call_key);
        self.with_open_call(call_key, |_, server| server.finish(call_key.call, status));
    }

    /// Charges the memory that the state of a call holds to its connection.
    pub(super) fn charge_call(&self, call_key: CallKey, server: &mut Transport) {
        let call = call_key.call;
        let retained_bytes = match self.calls.get(call_key) {
            Some(CallState::Scanning(scan)) => return server.charge_working_memory(call, scan.held_bytes()),
            Some(CallState::Concurrency { task_bytes, .. }) => {
                return server.charge_working_memory(call, *task_bytes);
            }
            Some(CallState::Responding(streamed)) => return streamed.body.charge(call, server),
            Some(CallState::Held(message) | CallState::Suspended(_, message)) => message.len(),
            Some(CallState::Password(request)) => request.memory_bytes(),
            Some(CallState::KeepAlive(call)) => call.retained_bytes(),
            Some(CallState::AwaitingAuth(stream)) => stream.retained_bytes(),
            Some(CallState::Watch(call)) => self.watches.retained_bytes(call),
            _ => 0,
        };
        server.charge(call, retained_bytes);
    }
}
