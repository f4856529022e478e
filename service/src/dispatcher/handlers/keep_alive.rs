//! Handler of the `LeaseKeepAlive` stream, which sends one response per request, in request order.
//!
//! The leader normally renews a lease immediately, from memory. A renewal must wait if the lease has expired
//! and is being revoked, if its lease checkpoint must be cleared first, or if another member is the leader.
//! As in etcd, it then delays the later requests of the same stream, but not those of other streams.
//!
//! Applied changes are *published* when they become visible to readers, as a new version of the store.

use std::collections::VecDeque;
use std::time::Instant;

use engine::auth::permission::Access;
use engine::error::ApiError;
use engine::lease::lessor::Renewal;
use engine::mvcc::CacheMiss;
use engine::replica::message::LeaseTimes;
use engine::replica::{CallId, Fatal, Replica};
use engine::types::LeaseId;
use net::grpc::Status;

use crate::api::{RpcError, lease};
use crate::dispatcher::authn::Credentials;
use crate::dispatcher::streams::StreamAction;
use crate::dispatcher::transport::Transport;
use crate::dispatcher::{CallKey, CallState, Dispatcher, PendingCall};

/// Maximum number of unanswered requests on one stream. A further request ends the call with a timeout error.
const QUEUED_REQUESTS_MAX: usize = 1 << 16;

/// The state of one `LeaseKeepAlive` stream.
#[derive(Debug, Default)]
pub struct KeepAlive {
    credentials: Credentials,
    /// Leases of the unanswered requests, oldest first. Only the first one is waiting for the replica.
    queue: VecDeque<LeaseId>,
    /// Whether the client has sent its last request.
    half_closed: bool,
}

impl KeepAlive {
    /// Returns the bytes used by the credentials and the queue of unanswered requests.
    pub fn retained_bytes(&self) -> usize {
        self.credentials.memory_bytes() + self.queue.capacity() * size_of::<LeaseId>()
    }
}

impl Dispatcher {
    /// Registers a newly admitted `LeaseKeepAlive` call.
    pub(in crate::dispatcher) fn open_keep_alive(&mut self, call_key: CallKey, credentials: Credentials) {
        let call = KeepAlive { credentials, ..KeepAlive::default() };
        self.calls.insert(call_key, CallState::KeepAlive(Box::new(call)));
    }

    /// Handles the next request of a stream. It is queued if an earlier request is still unanswered.
    pub(in crate::dispatcher) fn handle_keep_alive(
        &mut self,
        now: Instant,
        call_key: CallKey,
        message: &[u8],
        replica: &mut Replica,
    ) -> Result<StreamAction, Fatal> {
        let call = self.keep_alive_mut(call_key).expect("an open keep-alive call has an entry in the table");
        let outcome = match lease::decode_keep_alive(message) {
            Err(malformed) => Err(RpcError::malformed_stream_message(&malformed)),
            Ok(_) if call.queue.len() == QUEUED_REQUESTS_MAX => Err(ApiError::Timeout.into()),
            Ok(id) if !call.queue.is_empty() => {
                call.queue.push_back(id);
                return Ok(StreamAction::Nothing);
            }
            Ok(id) => return self.renew(now, call_key, id, replica),
        };
        Ok(match outcome {
            Ok(()) => StreamAction::Nothing,
            Err(error) => StreamAction::End(error.into()),
        })
    }

    /// Handles the end of the request stream. The call ends once all requests have been answered. Returns
    /// `None` if the call is not `LeaseKeepAlive`.
    pub(in crate::dispatcher) fn half_close_keep_alive(&mut self, call_key: CallKey) -> Option<StreamAction> {
        let call = self.keep_alive_mut(call_key)?;
        call.half_closed = true;
        Some(match call.queue.is_empty() {
            true => StreamAction::End(Status::OK),
            false => StreamAction::Nothing,
        })
    }

    /// Handles the leader's reply to a forwarded renewal, and continues with the stream's queued requests.
    /// `times` is `None` if the lease does not exist.
    pub(in crate::dispatcher) fn on_renewal_reply(
        &mut self,
        now: Instant,
        call_key: CallKey,
        times: Option<LeaseTimes>,
        server: &mut Transport,
        replica: &mut Replica,
    ) -> Result<(), Fatal> {
        let Some(call) = self.keep_alive_mut(call_key) else { return Ok(()) };
        let id = call.queue.pop_front().expect("the forwarded renewal is at the front of the queue");
        let header = Dispatcher::header_ids(replica).at(replica.store().published_revision());
        let response = lease::keep_alive(header, id, times.map_or(0, |times| times.granted_ttl));
        self.apply_action(call_key, StreamAction::Message(response), server);
        self.resume_keep_alive(now, call_key, Ok(()), server, replica)
    }

    /// Processes a stream's queued requests until one has to wait. If `outcome` is an error, the wait of the
    /// first request has failed, and the call ends.
    pub(in crate::dispatcher) fn resume_keep_alive(
        &mut self,
        now: Instant,
        call_key: CallKey,
        outcome: Result<(), ApiError>,
        server: &mut Transport,
        replica: &mut Replica,
    ) -> Result<(), Fatal> {
        if let Err(error) = outcome {
            let end = StreamAction::End(RpcError::from(error).into());
            self.apply_action(call_key, end, server);
        }
        while let Some(call) = self.keep_alive_mut(call_key) {
            let action = match call.queue.pop_front() {
                None if call.half_closed => StreamAction::End(Status::OK),
                None => break,
                Some(id) => self.renew(now, call_key, id, replica)?,
            };
            if matches!(action, StreamAction::Nothing) {
                break;
            }
            self.apply_action(call_key, action, server);
        }
        Ok(())
    }

    /// Renews a lease. If it returns [`StreamAction::Nothing`], the request has to wait and has been put at
    /// the front of the stream's queue.
    fn renew(
        &mut self,
        now: Instant,
        call_key: CallKey,
        id: LeaseId,
        replica: &mut Replica,
    ) -> Result<StreamAction, Fatal> {
        match self.authorize_renewal(now, call_key, id, replica) {
            Ok(Ok(())) => {}
            Ok(Err(error)) => return Ok(StreamAction::End(RpcError::from(error).into())),
            Err(miss) => {
                let call = self.wait_to_renew(call_key, id);
                return replica.fetch(&miss, call).map(|()| StreamAction::Nothing);
            }
        }
        let header = Dispatcher::header_ids(replica).at(replica.store().published_revision());
        Ok(match replica.lease_renew(now, id) {
            Renewal::Renewed(ttl) => StreamAction::Message(lease::keep_alive(header, id, ttl)),
            Renewal::NotFound => StreamAction::Message(lease::keep_alive(header, id, 0)),
            Renewal::Blocked(blocker) => {
                let call = self.wait_to_renew(call_key, id);
                replica.lease_wait(now, id, blocker, call);
                StreamAction::Nothing
            }
        })
    }

    fn keep_alive_mut(&mut self, call_key: CallKey) -> Option<&mut KeepAlive> {
        match self.calls.get_mut(call_key)? {
            CallState::KeepAlive(call) => Some(call),
            _ => None,
        }
    }

    fn wait_to_renew(&mut self, call_key: CallKey, id: LeaseId) -> CallId {
        let call = self.keep_alive_mut(call_key).expect("an open keep-alive call has an entry in the table");
        call.queue.push_front(id);
        CallId(self.pending.insert(PendingCall::KeepAlive(call_key)).to_u64())
    }

    /// Checks that the user of the stream may write every key attached to the lease.
    fn authorize_renewal(
        &mut self,
        now: Instant,
        call_key: CallKey,
        id: LeaseId,
        replica: &mut Replica,
    ) -> Result<Result<(), ApiError>, CacheMiss> {
        if !replica.auth().enabled {
            return Ok(Ok(()));
        }
        let call = self.keep_alive_mut(call_key).expect("an open keep-alive call has an entry in the table");
        let credentials = call.credentials.clone();
        match self.authenticate_stream(now, &credentials, replica) {
            Ok(caller) => caller.authorize_lease(Access::Write, id, replica),
            Err(error) => Ok(Err(error)),
        }
    }
}
