//! The `LeaseKeepAlive` stream, which sends one response per request, in request order.
//!
//! The leader renews a lease as soon as the request arrives, and responds when a quorum has confirmed its leadership.
//! Clients renew all their leases on one stream, so these waits overlap.
//!
//! A renewal is *blocked* if the lease has expired and is being revoked, if its lease checkpoint must be cleared
//! first, or if another member is the leader. As in etcd, it then delays the later requests of the same stream, but not
//! those of other streams.

use std::collections::VecDeque;
use std::time::Instant;

use engine::auth::permission::Access;
use engine::error::ApiError;
use engine::lease::lessor::{LeaderRound, Renewal, RenewalBlocker};
use engine::mvcc::CacheMiss;
use engine::replica::message::LeaseTimes;
use engine::replica::{Confirmation, Replica};
use engine::types::LeaseId;

use super::{decode_keep_alive, encode_keep_alive};
use crate::authn::{Caller, Credentials};
use crate::error::RpcError;
use crate::rpc::header::Header;

/// Maximum number of unanswered requests on one stream. A further request ends the call with a timeout error.
const QUEUED_REQUESTS_MAX: usize = 1 << 16;

/// The capacity that the first request gives a queue. The fixed cost of a stream covers it.
const QUEUE_CAPACITY_FREE: usize = 4;

/// The state of one `LeaseKeepAlive` stream.
#[derive(Debug, Default)]
pub(crate) struct KeepAlive {
    credentials: Credentials,
    /// The oldest unanswered requests, whose leases have been renewed for the given TTL in seconds.
    unconfirmed: VecDeque<(LeaseId, i64, LeaderRound)>,
    /// The leases of the other unanswered requests, oldest first.
    queue: VecDeque<LeaseId>,
    /// Whether the first request of `queue` is blocked, and has to be tried again when it is the oldest.
    is_blocked: bool,
    /// Whether the first request of `queue` has had a read index.
    is_current: bool,
    /// Whether the oldest request waits for the replica.
    is_waiting: bool,
    /// Whether the client has sent its last request.
    half_closed: bool,
    /// The units of work that permission checks have taken since they were last charged.
    work_units: u32,
}

/// The next step of a stream. After `Wait`, `Load` and `ReadIndex`, the caller reports the end of the wait with
/// [`KeepAlive::on_resumed`].
#[derive(Debug)]
pub(crate) enum Next {
    /// The stream has no requests, or is waiting already.
    Idle,
    /// This is the encoded response to the oldest request.
    Respond(Vec<u8>),
    /// The call fails.
    Fail(RpcError),
    /// The oldest request, which is for this lease, must wait.
    Wait(LeaseId, RenewalBlocker),
    /// The permission check of the oldest request needs this data.
    Load(CacheMiss),
    /// The permission check of the oldest request needs a read index.
    ReadIndex,
}

impl KeepAlive {
    pub(crate) fn new(credentials: Credentials) -> KeepAlive {
        KeepAlive { credentials, ..KeepAlive::default() }
    }

    /// Returns the bytes used by the credentials and the unanswered requests.
    pub(crate) fn retained_bytes(&self) -> usize {
        fn bytes_of<T>(queue: &VecDeque<T>) -> usize {
            queue.capacity().saturating_sub(QUEUE_CAPACITY_FREE) * size_of::<T>()
        }
        self.credentials.memory_bytes() + bytes_of(&self.unconfirmed) + bytes_of(&self.queue)
    }

    /// Returns the units of work that permission checks have taken since the previous call.
    pub(crate) fn take_work(&mut self) -> u32 {
        std::mem::take(&mut self.work_units)
    }

    /// Queues a request.
    pub(crate) fn push(&mut self, message: &[u8]) -> Result<(), RpcError> {
        let id = decode_keep_alive(message).map_err(|error| RpcError::malformed_stream_message(&error))?;
        if self.unconfirmed.len() + self.queue.len() == QUEUED_REQUESTS_MAX {
            return Err(ApiError::Timeout.into());
        }
        self.queue.push_back(id);
        Ok(())
    }

    /// Records the end of the request stream.
    pub(crate) fn half_close(&mut self) {
        self.half_closed = true;
    }

    /// Returns whether any request is unanswered.
    pub(crate) fn has_requests(&self) -> bool {
        !self.unconfirmed.is_empty() || !self.queue.is_empty()
    }

    /// Returns whether the client has sent its last request and all requests have been answered.
    pub(crate) fn is_finished(&self) -> bool {
        self.half_closed && !self.has_requests()
    }

    /// Renews the leases of as many requests as possible, and returns the next step for the oldest request.
    ///
    /// `authenticate` determines the caller of a renewal. The caller needs write access to every key of the lease.
    pub(crate) fn advance(
        &mut self,
        now: Instant,
        replica: &mut Replica,
        mut authenticate: impl FnMut(&Credentials, LeaseId, &Replica) -> Result<Caller, ApiError>,
    ) -> Next {
        if !self.is_waiting
            && let Some(response) = self.poll_confirmed(replica)
        {
            return Next::Respond(response);
        }
        let mut next = Next::Idle;
        while let Some(&id) = self.queue.front()
            && (!self.is_blocked || (self.unconfirmed.is_empty() && !self.is_waiting))
        {
            let caller = authenticate(&self.credentials, id, replica);
            let Err(step) = self.renew(now, id, caller, replica) else { continue };
            self.is_blocked = true;
            next = step;
            break;
        }
        if self.is_waiting {
            return Next::Idle;
        }
        if let Some(&(id, _, round)) = self.unconfirmed.front() {
            next = Next::Wait(id, RenewalBlocker::Confirmation(round));
        }
        match next {
            Next::Respond(_) => self.pop_request(),
            Next::ReadIndex => (self.is_waiting, self.is_current) = (true, true),
            Next::Wait(..) | Next::Load(_) => self.is_waiting = true,
            Next::Idle | Next::Fail(_) => {}
        }
        next
    }

    /// Returns the response to the oldest request if its renewal has been confirmed. If the member has lost its
    /// leadership instead, all unconfirmed renewals are queued again.
    fn poll_confirmed(&mut self, replica: &mut Replica) -> Option<Vec<u8>> {
        let &(id, ttl, round) = self.unconfirmed.front()?;
        match replica.leases_mut().confirmation(round) {
            Confirmation::Pending => None,
            Confirmation::Confirmed => {
                self.unconfirmed.pop_front();
                Some(encode_keep_alive(Header::current(replica), id, ttl))
            }
            Confirmation::Lost => {
                self.unconfirmed.drain(..).rev().for_each(|(id, ..)| self.queue.push_front(id));
                None
            }
        }
    }

    /// Moves the first request of the queue, which is for the lease `id`, to the unconfirmed ones. Otherwise returns
    /// its next step, which may be taken only when it is the oldest request.
    fn renew(
        &mut self,
        now: Instant,
        id: LeaseId,
        caller: Result<Caller, ApiError>,
        replica: &mut Replica,
    ) -> Result<(), Next> {
        let allowed = match caller {
            Ok(caller) if replica.auth().enabled => caller
                .authorize_lease(Access::Write, id, replica, &mut self.work_units)
                .map_err(Next::Load)?,
            caller => caller.map(drop),
        };
        if !self.is_current && (allowed.is_err() || replica.status().is_auth_changing) {
            if allowed.is_ok() {
                // Only the response waits, because the lease could expire in the meantime.
                replica.leases_mut().renew(now, id);
            }
            return Err(Next::ReadIndex);
        }
        allowed.map_err(|error| Next::Fail(error.into()))?;
        let ttl = match replica.leases_mut().renew(now, id) {
            Renewal::Unconfirmed(ttl, round) => {
                self.pop_request();
                self.unconfirmed.push_back((id, ttl, round));
                return Ok(());
            }
            Renewal::Blocked(blocker) => return Err(Next::Wait(id, blocker)),
            Renewal::Renewed(ttl) => ttl,
            Renewal::NotFound => 0,
        };
        Err(Next::Respond(encode_keep_alive(Header::current(replica), id, ttl)))
    }

    fn pop_request(&mut self) {
        self.queue.pop_front();
        (self.is_blocked, self.is_current) = (false, false);
    }

    /// Ends the wait of the oldest request. If the leader has answered it with `reply`, in which `None` means that the
    /// lease does not exist, this returns the response.
    pub(crate) fn on_resumed(
        &mut self,
        header: Header,
        reply: Option<Option<LeaseTimes>>,
    ) -> Option<Vec<u8>> {
        self.is_waiting = false;
        let ttl = reply?.map_or(0, |times| times.granted_ttl);
        let id = *self.queue.front().expect("the answered renewal is at the front of the queue");
        self.pop_request();
        Some(encode_keep_alive(header, id, ttl))
    }
}
