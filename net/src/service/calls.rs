//! Call identifiers, and the state of calls that are waiting.
//!
//! A [`CallKey`] identifies a gRPC call within one dispatcher. When a call has to wait for the replica, the
//! dispatcher stores a [`PendingCall`] that says how to continue it. [`Dispatcher::on_event`] removes that
//! entry when the replica reports the outcome. The entry can outlive its call, so the code that continues a
//! call first checks that it is still open.

use std::collections::BTreeMap;

use bytes::Bytes;
use engine::types::{Member, Revision};

use super::scan::Task;
use super::{ConnId, Front};
use crate::api::auth::Asked;
use crate::api::route::Method;
use crate::grpc;
use crate::slot_key::Key;

/// Identifies a gRPC call among all connections of a dispatcher.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Place {
    pub conn: ConnId,
    pub call: grpc::CallId,
}

impl Place {
    /// Returns the key of this call in the dispatcher's ordered maps. The connection comes first, so that the
    /// calls of one connection form a contiguous range.
    pub fn key(self) -> (u64, u64) {
        (self.conn.0.to_u64(), self.call.to_u64())
    }

    pub fn of_key((conn, call): (u64, u64)) -> Place {
        Place { conn: ConnId(Key::from_u64(conn)), call: grpc::CallId::from_u64(call) }
    }
}

/// A call that waits for an event from the replica or for a password job, and how to continue it.
///
/// Pending calls are stored in `Dispatcher::pending`. The key of an entry identifies the call to the replica.
#[derive(Debug)]
pub(super) enum Waiting {
    /// A write waits to be applied.
    Write(Place),
    /// `MemberAdd` waits to be applied. The new member is kept because the response includes it.
    Add(Place, Box<Member>),
    /// `MoveLeader` waits for the leader transfer to complete.
    Leader(Place),
    /// A physical compaction at this revision waits to be applied. It then also waits for reclaim.
    Compaction(Place, Revision),
    /// A request waits until it can be retried. Its message is in `Dispatcher::held_requests`.
    ///
    /// If `from_start` is set, the caller has not been authenticated or authorized yet, and the request is
    /// dispatched as if it had just arrived. Otherwise it only remains to be executed.
    Again { place: Place, method: Method, anew: bool },
    /// An Auth request waits for its password to be hashed or verified.
    Password(Place, Box<Asked>),
    /// A scan waits for data to be loaded after a cache miss.
    Slice(Task),
    /// A streamed response or a watch stream waits for data to be loaded after a cache miss.
    Stream(Place),
    /// The oldest unanswered request of a `LeaseKeepAlive` stream waits.
    KeepAlive(Place),
    /// A request stream waits for a read index, after which its token can be resolved.
    Stranger(Place),
    /// An operation that the server itself started, such as a health check, waits. The value is the ID that
    /// the server chose for it.
    Outside(u64),
}

impl Waiting {
    /// Returns the gRPC call that is waiting, or `None` for an internal operation.
    pub fn place(&self) -> Option<Place> {
        Some(match self {
            Waiting::Write(place)
            | Waiting::Add(place, _)
            | Waiting::Leader(place)
            | Waiting::Compaction(place, _)
            | Waiting::Again { place, .. }
            | Waiting::Password(place, _)
            | Waiting::Slice(Task { place, .. })
            | Waiting::Stream(place)
            | Waiting::KeepAlive(place)
            | Waiting::Stranger(place) => *place,
            Waiting::Outside(_) => return None,
        })
    }
}

impl Front {
    /// Keeps a copy of a request so that it can be executed again when the replica resumes it. Returns the
    /// key of the pending call.
    pub(super) fn hold(&mut self, place: Place, method: Method, message: &[u8]) -> Key {
        self.held.insert(place.key(), Bytes::copy_from_slice(message));
        self.waiting.insert(Waiting::Again { place, method, anew: false })
    }

    /// Undoes [`Dispatcher::hold_request`] for a request that does not need to wait after all.
    pub(super) fn unhold(&mut self, place: Place, key: Key) {
        self.waiting.remove(key);
        self.held.remove(&place.key());
    }
}

/// Removes the entries for the calls of `conn`, except those for which `keep` returns `true`.
pub(super) fn drop_of<T>(
    kept: &mut BTreeMap<(u64, u64), T>,
    conn: ConnId,
    keep: impl Fn(grpc::CallId) -> bool,
) {
    let number = conn.0.to_u64();
    let all = kept.range((number, 0)..=(number, u64::MAX)).map(|(&key, _)| key);
    let gone: Vec<_> = all.filter(|&(_, call)| !keep(grpc::CallId::from_u64(call))).collect();
    for key in gone {
        kept.remove(&key);
    }
}
