//! The `LeaseKeepAlive` stream, which sends one response per request, in request order.
//!
//! A request waits in the stream's queue until its caller has been authorized and the stream's
//! `RenewalPipeline` has room. The pipeline then renews the lease.

use std::collections::VecDeque;
use std::time::Instant;

use engine::auth::Access;
use engine::error::ApiError;
use engine::mvcc::CacheMiss;
use engine::replica::Replica;
use engine::types::LeaseId;

use super::pipeline::{PipelineStep, RenewalPipeline, RenewalWait, WaitOutcome};
use super::{decode_keep_alive, encode_keep_alive};
use crate::authn::{Caller, Credentials};
use crate::error::RpcError;
use crate::rpc::header::Header;

/// Maximum number of unanswered requests on one stream. A further request ends the call with a timeout error.
const QUEUED_REQUESTS_MAX: usize = 1 << 16;

/// The capacity that the first request gives the queue. The fixed cost of a stream covers it.
const QUEUE_CAPACITY_FREE: usize = 4;

/// The state of one `LeaseKeepAlive` stream.
#[derive(Debug, Default)]
pub(crate) struct KeepAlive {
    credentials: Credentials,
    /// The oldest unanswered requests.
    pipeline: RenewalPipeline,
    /// The leases of the other unanswered requests, oldest first.
    queue: VecDeque<LeaseId>,
    /// The error of a denied first request of `queue`. It ends the call when the older requests have been answered.
    denial: Option<ApiError>,
    /// Whether the first request of `queue` has had a read index.
    is_current: bool,
    /// Whether the permission check of the first request of `queue` waits for the replica.
    is_waiting: bool,
    /// Whether the client has sent its last request.
    half_closed: bool,
    /// The units of work that permission checks have taken since they were last charged.
    work_units: u32,
}

/// The next step of a stream. After `Load` and `ReadIndex`, the caller reports the end of the wait with
/// [`KeepAlive::on_resumed`].
#[derive(Debug)]
pub(crate) enum Next {
    /// The stream has no requests, or is waiting already.
    Idle,
    /// This is the encoded response to the oldest request.
    Respond(Vec<u8>),
    /// The call fails.
    Fail(RpcError),
    /// A renewal must wait. The caller reports the end of the wait with [`KeepAlive::on_wait_ended`].
    Wait(RenewalWait),
    /// A permission check needs this data.
    Load(CacheMiss),
    /// A permission check needs a read index.
    ReadIndex,
}

impl KeepAlive {
    pub(crate) fn new(credentials: Credentials) -> KeepAlive {
        KeepAlive { credentials, ..KeepAlive::default() }
    }

    /// Returns the bytes used by the credentials and the unanswered requests.
    pub(crate) fn retained_bytes(&self) -> usize {
        let queue_bytes = self.queue.capacity().saturating_sub(QUEUE_CAPACITY_FREE) * size_of::<LeaseId>();
        self.credentials.memory_bytes() + self.pipeline.retained_bytes() + queue_bytes
    }

    /// Returns the units of work that permission checks have taken since the previous call.
    pub(crate) fn take_work(&mut self) -> u32 {
        std::mem::take(&mut self.work_units)
    }

    /// Queues a request.
    pub(crate) fn push(&mut self, message: &[u8]) -> Result<(), RpcError> {
        let id = decode_keep_alive(message).map_err(|error| RpcError::malformed_stream_message(&error))?;
        if self.pipeline.len() + self.queue.len() == QUEUED_REQUESTS_MAX {
            return Err(ApiError::Timeout.into());
        }
        self.queue.push_back(id);
        Ok(())
    }

    /// Records the end of the request stream.
    pub(crate) fn half_close(&mut self) {
        self.half_closed = true;
    }

    /// Returns whether the client has sent its last request and all requests have been answered.
    pub(crate) fn is_finished(&self) -> bool {
        self.half_closed && self.pipeline.is_empty() && self.queue.is_empty()
    }

    /// Returns the next step. `wait_count` is the number of waits that the renewals of all streams have.
    ///
    /// `authenticate` determines the caller of a renewal. The caller needs write access to every key of the lease.
    pub(crate) fn advance(
        &mut self,
        now: Instant,
        wait_count: usize,
        replica: &mut Replica,
        mut authenticate: impl FnMut(&Credentials, LeaseId, &Replica) -> Result<Caller, ApiError>,
    ) -> Next {
        loop {
            match self.pipeline.poll(now, replica) {
                Some(PipelineStep::Respond(id, ttl)) => {
                    return Next::Respond(encode_keep_alive(Header::current(replica), id, ttl));
                }
                Some(PipelineStep::Wait(wait)) => return Next::Wait(wait),
                Some(PipelineStep::Repeat(leases)) => {
                    leases.into_iter().rev().for_each(|id| self.queue.push_front(id));
                    self.denial = None;
                }
                None => {}
            }
            if let Some(error) = self.denial {
                return if self.pipeline.is_empty() { Next::Fail(error.into()) } else { Next::Idle };
            }
            let Some(&id) = self.queue.front() else { return Next::Idle };
            if self.is_waiting || !self.pipeline.has_room(wait_count) {
                return Next::Idle;
            }
            let caller = authenticate(&self.credentials, id, replica);
            if let Some(wait) = self.start(now, id, caller, replica) {
                return wait;
            }
        }
    }

    /// Checks the permission for the first request of the queue, which is for the lease `id`, and moves it to the
    /// pipeline if it is allowed. Returns the wait that the check or the renewal needs.
    fn start(
        &mut self,
        now: Instant,
        id: LeaseId,
        caller: Result<Caller, ApiError>,
        replica: &mut Replica,
    ) -> Option<Next> {
        let checked = match caller {
            Ok(caller) if replica.auth().enabled => {
                caller.authorize_lease(Access::Write, id, replica, &mut self.work_units)
            }
            caller => Ok(caller.map(drop)),
        };
        match checked {
            Err(miss) => {
                self.is_waiting = true;
                Some(Next::Load(miss))
            }
            Ok(allowed) if !self.is_current && (allowed.is_err() || replica.status().is_auth_changing) => {
                if allowed.is_ok() {
                    // Only the response waits, because the lease could expire in the meantime.
                    replica.leases_mut().renew(now, id);
                }
                self.is_waiting = true;
                self.is_current = true;
                Some(Next::ReadIndex)
            }
            Ok(Err(error)) => {
                self.denial = Some(error);
                None
            }
            Ok(Ok(())) => {
                self.queue.pop_front();
                self.is_current = false;
                self.pipeline.start(now, id, replica).map(Next::Wait)
            }
        }
    }

    /// Ends the wait of a permission check.
    pub(crate) fn on_resumed(&mut self) {
        self.is_waiting = false;
    }

    /// Ends the wait of a renewal; see [`RenewalPipeline::on_wait_ended`].
    pub(crate) fn on_wait_ended(
        &mut self,
        now: Instant,
        number: u64,
        outcome: WaitOutcome,
        replica: &mut Replica,
    ) -> Result<Option<RenewalWait>, ApiError> {
        self.pipeline.on_wait_ended(now, number, outcome, replica)
    }
}
