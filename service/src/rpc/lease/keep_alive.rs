//! The `LeaseKeepAlive` stream, which sends one response per request, in request order.
//!
//! The leader normally renews a lease immediately, from memory. A renewal must wait if the lease has expired
//! and is being revoked, if its lease checkpoint must be cleared first, or if another member is the leader.
//! As in etcd, it then delays the later requests of the same stream, but not those of other streams.

use std::collections::VecDeque;
use std::time::Instant;

use engine::auth::permission::Access;
use engine::error::ApiError;
use engine::lease::lessor::{Renewal, RenewalBlocker};
use engine::replica::Replica;
use engine::replica::message::LeaseTimes;
use engine::types::LeaseId;

use super::{decode_keep_alive, encode_keep_alive};
use crate::authn::{Caller, Credentials};
use crate::error::RpcError;
use crate::rpc::Stop;
use crate::rpc::header::Header;

/// Maximum number of unanswered requests on one stream. A further request ends the call with a timeout error.
const QUEUED_REQUESTS_MAX: usize = 1 << 16;

/// The capacity that the first request gives the queue. The fixed cost of a stream covers it.
const QUEUE_CAPACITY_FREE: usize = 4;

/// The state of one `LeaseKeepAlive` stream.
#[derive(Debug, Default)]
pub(crate) struct KeepAlive {
    credentials: Credentials,
    /// Leases of the unanswered requests, oldest first. Only the first one can be waiting for the replica.
    queue: VecDeque<LeaseId>,
    /// Whether the client has sent its last request.
    half_closed: bool,
}

/// The result of [`KeepAlive::renew`].
#[derive(Debug)]
pub(crate) enum Renewed {
    /// The encoded response to the oldest request.
    Response(Vec<u8>),
    /// The oldest request, which is for this lease, must wait.
    Blocked(LeaseId, RenewalBlocker),
}

impl KeepAlive {
    pub(crate) fn new(credentials: Credentials) -> KeepAlive {
        KeepAlive { credentials, ..KeepAlive::default() }
    }

    /// Returns the credentials that opened the stream.
    pub(crate) fn credentials(&self) -> &Credentials {
        &self.credentials
    }

    /// Returns the bytes used by the credentials and the queue of unanswered requests.
    pub(crate) fn retained_bytes(&self) -> usize {
        self.credentials.memory_bytes()
            + self.queue.capacity().saturating_sub(QUEUE_CAPACITY_FREE) * size_of::<LeaseId>()
    }

    /// Queues a request, and returns whether it is the only unanswered one.
    pub(crate) fn push(&mut self, message: &[u8]) -> Result<bool, RpcError> {
        let id = decode_keep_alive(message).map_err(|error| RpcError::malformed_stream_message(&error))?;
        if self.queue.len() == QUEUED_REQUESTS_MAX {
            return Err(ApiError::Timeout.into());
        }
        self.queue.push_back(id);
        Ok(self.queue.len() == 1)
    }

    /// Records the end of the request stream.
    pub(crate) fn half_close(&mut self) {
        self.half_closed = true;
    }

    /// Returns the lease of the oldest unanswered request.
    pub(crate) fn next_lease(&self) -> Option<LeaseId> {
        self.queue.front().copied()
    }

    /// Returns whether any request is unanswered.
    pub(crate) fn has_requests(&self) -> bool {
        !self.queue.is_empty()
    }

    /// Returns whether the client has sent its last request and all requests have been answered.
    pub(crate) fn is_finished(&self) -> bool {
        self.half_closed && self.queue.is_empty()
    }

    /// Renews the lease of the oldest request. `caller` must be allowed to write every key attached to it.
    pub(crate) fn renew(
        &mut self,
        now: Instant,
        caller: &Caller,
        replica: &mut Replica,
    ) -> Result<Renewed, Stop> {
        let id = *self.queue.front().expect("the stream has an unanswered request");
        if replica.auth().enabled {
            caller.authorize_lease(Access::Write, id, replica)??;
        }
        let ttl = match replica.leases_mut().renew(now, id) {
            Renewal::Renewed(ttl) => ttl,
            Renewal::NotFound => 0,
            Renewal::Blocked(blocker) => return Ok(Renewed::Blocked(id, blocker)),
        };
        self.queue.pop_front();
        Ok(Renewed::Response(encode_keep_alive(Header::current(replica), id, ttl)))
    }

    /// Returns the response to the oldest request, which the leader has answered with `times`. That is `None`
    /// if the lease does not exist.
    pub(crate) fn on_leader_reply(&mut self, header: Header, times: Option<LeaseTimes>) -> Vec<u8> {
        let id = self.queue.pop_front().expect("the forwarded renewal is at the front of the queue");
        encode_keep_alive(header, id, times.map_or(0, |times| times.granted_ttl))
    }
}
