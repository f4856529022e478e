//! The streaming call `LeaseKeepAlive`: one answer a request, in their order.
//!
//! A renewal is answered at once, from memory. One that must wait (the lease has run out and is being revoked, or a
//! checkpoint of it must be forgotten first) holds up the requests behind it on the same call, as in etcd, and no others.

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

/// Requests of one call that may wait behind one that waits.
const WAITING_MAX: usize = 1 << 16;

/// A call.
#[derive(Debug, Default)]
pub struct KeepAlive {
    credentials: Credentials,
    /// Requests not answered; the first one waits for the replica.
    waiting: VecDeque<LeaseId>,
    /// The client has sent its last request.
    half_closed: bool,
}

impl Front {
    /// A call of `LeaseKeepAlive` was admitted.
    pub(in crate::service) fn open_keep_alive(&mut self, place: Place, credentials: Credentials) -> Streamed {
        self.keep_alives.insert(place.key(), KeepAlive { credentials, ..KeepAlive::default() });
        Streamed::Nothing
    }

    /// Its next request.
    pub(in crate::service) fn take_keep_alive(
        &mut self,
        now: Instant,
        place: Place,
        message: &[u8],
        replica: &mut Replica,
    ) -> Result<Streamed, Fatal> {
        let call = self.keep_alives.get_mut(&place.key()).expect("a call is open until it ends");
        let outcome = match lease::decode_keep_alive(message) {
            Err(malformed) => Err(Refusal::of_stream(malformed)),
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

    /// Its client has sent the last request. `None` if it is not a call of `LeaseKeepAlive`.
    pub(in crate::service) fn half_close_keep_alive(&mut self, place: Place) -> Option<Streamed> {
        let call = self.keep_alives.get_mut(&place.key())?;
        call.half_closed = true;
        Some(match call.waiting.is_empty() {
            true => self.end_keep_alive(place, Status::OK),
            false => Streamed::Nothing,
        })
    }

    /// The leader, another member, renewed the lease of the first request of a call, or has no such lease.
    pub(in crate::service) fn kept_alive(
        &mut self,
        now: Instant,
        place: Place,
        times: Option<LeaseTimes>,
        server: &mut grpc::Server,
        replica: &mut Replica,
    ) -> Result<(), Fatal> {
        let Some(call) = self.keep_alives.get_mut(&place.key()) else { return Ok(()) };
        let id = call.waiting.pop_front().expect("the first request waited");
        let header = Front::origin(replica).at(replica.store().published().1.revision);
        let answer = lease::keep_alive(header, id, times.map_or(0, |times| times.granted));
        crate::service::streams::settle(place, Streamed::Message(answer), server);
        self.resume_keep_alive(now, place, Ok(()), server, replica)
    }

    /// What the first request of a call waited for has happened, or has failed.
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

    /// Renews a lease. With [`Streamed::Nothing`] the request waits, and is the first of its call that does.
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
        let call = self.keep_alives.get_mut(&place.key()).expect("a call is open until it ends");
        call.waiting.push_front(id);
        CallId(self.waiting.insert(Waiting::KeepAlive(place)).to_u64())
    }

    /// Whether who opened a call may write the keys of a lease.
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

    /// The call is over.
    pub(in crate::service) fn forget_keep_alive(&mut self, place: Place) {
        self.keep_alives.remove(&place.key());
    }

    /// All calls of a connection are over.
    pub(in crate::service) fn forget_keep_alives_of(&mut self, conn: ConnId) {
        let number = conn.0.to_u64();
        let calls = self.keep_alives.range((number, 0)..=(number, u64::MAX)).map(|(&key, _)| key);
        for key in calls.collect::<Vec<_>>() {
            self.keep_alives.remove(&key);
        }
    }
}
