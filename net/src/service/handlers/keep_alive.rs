//! Handler of the `LeaseKeepAlive` stream, which sends one response per request, in request order.
//!
//! The leader normally renews a lease immediately, from memory. A renewal must wait if the lease has expired
//! and is being revoked, if its lease checkpoint must be cleared first, or if another member is the leader.
//! As in etcd, it then delays the later requests of the same stream, but not those of other streams.

use std::collections::VecDeque;
use std::time::Instant;

use engine::auth::permission::Access;
use engine::error::ApiError;
use engine::lease::lessor::Renewal;
use engine::mvcc::Cold;
use engine::replica::message::LeaseTimes;
use engine::replica::{CallId, Fatal, Replica};
use engine::types::LeaseId;

use crate::api::{Refusal, lease};
use crate::grpc::{self, Status};
use crate::service::authn::Credentials;
use crate::service::streams::Streamed;
use crate::service::{ConnId, Front, Place, Waiting};

/// Maximum number of unanswered requests on one stream. A further request ends the call with a timeout error.
const WAITING_MAX: usize = 1 << 16;

/// The state of one `LeaseKeepAlive` stream.
#[derive(Debug, Default)]
pub struct KeepAlive {
    credentials: Credentials,
    /// Leases of the unanswered requests, oldest first. Only the first one is waiting for the replica.
    waiting: VecDeque<LeaseId>,
    /// Whether the client has sent its last request.
    half_closed: bool,
}

impl Front {
    /// Registers a newly admitted `LeaseKeepAlive` call.
    pub(in crate::service) fn open_keep_alive(&mut self, place: Place, credentials: Credentials) -> Streamed {
        self.keep_alives.insert(place.key(), KeepAlive { credentials, ..KeepAlive::default() });
        Streamed::Nothing
    }

    /// Handles the next request of a stream. It is queued if an earlier request is still unanswered.
    pub(in crate::service) fn take_keep_alive(
        &mut self,
        now: Instant,
        place: Place,
        message: &[u8],
        replica: &mut Replica,
    ) -> Result<Streamed, Fatal> {
        let call = self
            .keep_alives
            .get_mut(&place.key())
            .expect("an open keep-alive call has an entry in the table");
        let outcome = match lease::decode_keep_alive(message) {
            Err(malformed) => Err(Refusal::of_streamed(&malformed)),
            Ok(_) if call.waiting.len() == WAITING_MAX => Err(ApiError::Timeout.into()),
            Ok(id) if !call.waiting.is_empty() => {
                call.waiting.push_back(id);
                return Ok(Streamed::Nothing);
            }
            Ok(id) => return self.renew(now, place, id, replica),
        };
        Ok(match outcome {
            Ok(()) => Streamed::Nothing,
            Err(refusal) => self.end_keep_alive(place, refusal.into()),
        })
    }

    /// Handles the end of the request stream. The call ends once all requests have been answered. Returns
    /// `None` if the call is not `LeaseKeepAlive`.
    pub(in crate::service) fn half_close_keep_alive(&mut self, place: Place) -> Option<Streamed> {
        let call = self.keep_alives.get_mut(&place.key())?;
        call.half_closed = true;
        Some(match call.waiting.is_empty() {
            true => self.end_keep_alive(place, Status::OK),
            false => Streamed::Nothing,
        })
    }

    /// Handles the leader's reply to a forwarded renewal, and continues with the stream's queued requests.
    /// `times` is `None` if the lease does not exist.
    pub(in crate::service) fn kept_alive(
        &mut self,
        now: Instant,
        place: Place,
        times: Option<LeaseTimes>,
        server: &mut grpc::Server,
        replica: &mut Replica,
    ) -> Result<(), Fatal> {
        let Some(call) = self.keep_alives.get_mut(&place.key()) else { return Ok(()) };
        let id = call.waiting.pop_front().expect("the forwarded renewal is at the front of the queue");
        let header = Front::origin(replica).at(replica.store().published().1.revision);
        let answer = lease::keep_alive(header, id, times.map_or(0, |times| times.granted));
        crate::service::streams::settle(place, Streamed::Message(answer), server);
        self.resume_keep_alive(now, place, Ok(()), server, replica)
    }

    /// Processes a stream's queued requests until one has to wait. If `outcome` is an error, the wait of the
    /// first request has failed, and the call ends.
    pub(in crate::service) fn resume_keep_alive(
        &mut self,
        now: Instant,
        place: Place,
        outcome: Result<(), ApiError>,
        server: &mut grpc::Server,
        replica: &mut Replica,
    ) -> Result<(), Fatal> {
        if let Err(error) = outcome {
            let end = self.end_keep_alive(place, Refusal::from(error).into());
            crate::service::streams::settle(place, end, server);
        }
        while let Some(call) = self.keep_alives.get_mut(&place.key()) {
            let streamed = match call.waiting.pop_front() {
                None if call.half_closed => self.end_keep_alive(place, Status::OK),
                None => break,
                Some(id) => self.renew(now, place, id, replica)?,
            };
            if matches!(streamed, Streamed::Nothing) {
                break;
            }
            crate::service::streams::settle(place, streamed, server);
        }
        Ok(())
    }

    /// Renews a lease. If it returns [`StreamAction::Nothing`], the request has to wait and has been put at
    /// the front of the stream's queue.
    fn renew(
        &mut self,
        now: Instant,
        place: Place,
        id: LeaseId,
        replica: &mut Replica,
    ) -> Result<Streamed, Fatal> {
        match self.may_renew(now, place, id, replica) {
            Ok(Ok(())) => {}
            Ok(Err(error)) => return Ok(self.end_keep_alive(place, Refusal::from(error).into())),
            Err(cold) => {
                let call = self.wait_to_renew(place, id);
                return replica.fetch(&cold, call).map(|()| Streamed::Nothing);
            }
        }
        let header = Front::origin(replica).at(replica.store().published().1.revision);
        Ok(match replica.lease_renew(now, id) {
            Renewal::Renewed(ttl) => Streamed::Message(lease::keep_alive(header, id, ttl)),
            Renewal::Gone => Streamed::Message(lease::keep_alive(header, id, 0)),
            Renewal::Later(later) => {
                let call = self.wait_to_renew(place, id);
                replica.lease_wait(now, id, later, call);
                Streamed::Nothing
            }
        })
    }

    fn wait_to_renew(&mut self, place: Place, id: LeaseId) -> CallId {
        let call = self
            .keep_alives
            .get_mut(&place.key())
            .expect("an open keep-alive call has an entry in the table");
        call.waiting.push_front(id);
        CallId(self.waiting.insert(Waiting::KeepAlive(place)).to_u64())
    }

    /// Checks that the user of the stream may write every key attached to the lease.
    fn may_renew(
        &mut self,
        now: Instant,
        place: Place,
        id: LeaseId,
        replica: &mut Replica,
    ) -> Result<Result<(), ApiError>, Cold> {
        if !replica.auth().enabled {
            return Ok(Ok(()));
        }
        let credentials = self.keep_alives[&place.key()].credentials.clone();
        match self.identify_now(now, &credentials, replica) {
            Ok(()) => self.check_lease(Access::Write, id, replica),
            Err(error) => Ok(Err(error)),
        }
    }

    fn end_keep_alive(&mut self, place: Place, status: Status) -> Streamed {
        self.keep_alives.remove(&place.key());
        Streamed::End(status)
    }

    /// Forgets a call that has ended.
    pub(in crate::service) fn forget_keep_alive(&mut self, place: Place) {
        self.keep_alives.remove(&place.key());
    }

    /// Forgets the calls of a closed connection.
    pub(in crate::service) fn forget_keep_alives_of(&mut self, conn: ConnId) {
        let number = conn.0.to_u64();
        let calls = self.keep_alives.range((number, 0)..=(number, u64::MAX)).map(|(&key, _)| key);
        for key in calls.collect::<Vec<_>>() {
            self.keep_alives.remove(&key);
        }
    }
}
