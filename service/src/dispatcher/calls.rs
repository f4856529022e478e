//! Call identifiers, and the state of calls that are waiting.
//!
//! A [`CallKey`] identifies a gRPC call within one dispatcher. When a call has to wait for the replica, the
//! dispatcher stores a [`PendingCall`] that says how to continue it. [`Dispatcher::on_event`] removes that
//! entry when the replica reports the outcome. The entry can outlive its call, so the code that continues a
//! call first checks that it is still open. Resources belong in the call table (see `table`), which releases
//! them as soon as the call ends.

use std::time::Instant;

use bytes::Bytes;
use engine::types::{Member, Revision};
use net::grpc;

use super::authn::Caller;
use super::{CallState, ConnId, Dispatcher};
use crate::api::route::Method;
use crate::slot_key::Key;

/// Identifies a gRPC call among all connections of a dispatcher.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CallKey {
    pub conn: ConnId,
    pub call: grpc::CallId,
}

impl CallKey {
    /// Returns the key of this call in the call table. The connection comes first, so that the
    /// calls of one connection form a contiguous range.
    pub fn map_key(self) -> (u64, u64) {
        (self.conn.0.to_u64(), self.call.to_u64())
    }

    pub fn from_map_key((conn, call): (u64, u64)) -> CallKey {
        CallKey { conn: ConnId(Key::from_u64(conn)), call: grpc::CallId::from_u64(call) }
    }
}

/// The call that a handler is serving, and the user on whose behalf it runs.
///
/// A context lasts for one step of a call. A call that has waited is authenticated again and gets a new one.
#[derive(Debug)]
pub(super) struct CallContext {
    pub now: Instant,
    pub call_key: CallKey,
    pub caller: Caller,
}

/// A call that waits for an event from the replica or for a password job, and how to continue it.
///
/// Pending calls are stored in `Dispatcher::pending`. The key of an entry identifies the call to the replica.
#[derive(Debug)]
pub(super) enum PendingCall {
    /// A write waits to be applied.
    Write(CallKey),
    /// `MemberAdd` waits to be applied. The new member is kept because the response includes it.
    MemberAdd(CallKey, Box<Member>),
    /// `MemberPromote` waits to be applied.
    MemberPromote(CallKey),
    /// `MoveLeader` waits for the leader transfer to complete.
    MoveLeader(CallKey),
    /// A physical compaction at this revision waits to be applied. It then also waits for reclaim.
    PhysicalCompaction(CallKey, Revision),
    /// A request waits until it can be retried. Its message is in [`CallState::Held`].
    ///
    /// If `from_start` is set, the caller has not been authenticated or authorized yet, and the request is
    /// dispatched as if it had just arrived. Otherwise it only remains to be executed.
    Retry { call_key: CallKey, method: Method, from_start: bool },
    /// An Auth request waits for its password to be hashed or verified.
    Password(CallKey),
    /// A scan waits for data to be loaded after a cache miss.
    Scan(CallKey),
    /// A streamed response or a watch stream waits for data to be loaded after a cache miss.
    Response(CallKey),
    /// The oldest unanswered request of a `LeaseKeepAlive` stream waits.
    KeepAlive(CallKey),
    /// A request stream waits for a read index, after which its token can be resolved.
    StreamAuth(CallKey),
    /// The initial corruption check waits for the hashes of the other members.
    CorruptionCheck(CallKey),
}

impl PendingCall {
    /// Returns the gRPC call that is waiting.
    pub fn call_key(&self) -> CallKey {
        match self {
            PendingCall::Write(call_key)
            | PendingCall::MemberAdd(call_key, _)
            | PendingCall::MemberPromote(call_key)
            | PendingCall::MoveLeader(call_key)
            | PendingCall::PhysicalCompaction(call_key, _)
            | PendingCall::Retry { call_key, .. }
            | PendingCall::Password(call_key)
            | PendingCall::Scan(call_key)
            | PendingCall::Response(call_key)
            | PendingCall::KeepAlive(call_key)
            | PendingCall::StreamAuth(call_key)
            | PendingCall::CorruptionCheck(call_key) => *call_key,
        }
    }
}

impl Dispatcher {
    /// Keeps a copy of a request so that it can be executed again when the replica resumes it. Returns the
    /// key of the pending call.
    pub(super) fn hold_request(&mut self, call_key: CallKey, method: Method, message: &[u8]) -> Key {
        self.hold_message(call_key, message);
        self.pending.insert(PendingCall::Retry { call_key, method, from_start: false })
    }

    /// Undoes [`Dispatcher::hold_request`] for a request that does not need to wait after all.
    pub(super) fn release_request(&mut self, call_key: CallKey, key: Key) {
        self.pending.remove(key);
        self.release_call(call_key);
    }

    /// Keeps a copy of the request message of a call that has to wait.
    pub(super) fn hold_message(&mut self, call_key: CallKey, message: &[u8]) {
        self.calls.insert(call_key, CallState::Held(Bytes::copy_from_slice(message)));
    }
}
