//! Admission and routing of requests that consist of a single message.
//!
//! A request results in an immediate response, a Raft proposal, or a read that waits. Checks run in the same
//! order as in etcd, so that clients get the same error: decoding, client API version, leader requirement,
//! validation of the request's fields, and finally the checks that depend on stored state.
//!
//! A request passes through up to three steps. [`Dispatcher::admit`] applies the checks common to all
//! methods. [`Dispatcher::dispatch`] decodes the request and proposes it or starts a read index.
//! [`Dispatcher::execute`] performs a read, and is repeated after a cache miss. The method-specific code is
//! in `handlers`, and `response` sends the result.

use std::time::Instant;

use bytes::Bytes;
use engine::error::ApiError;
use engine::mvcc::Cold;
use engine::mvcc::range_stream::Chunks;
use engine::replica::view::Backend;
use engine::replica::{CallId, Fatal, ReadStart, Replica};
use engine::request::Write;
use engine::response::Response;
use engine::types::Revision;

use super::handlers::kv::is_serializable;
use super::handlers::maintenance::store_hash;
use super::{Front, Place, Waiting};
use crate::api::route::{self, Method, OnLearner};
use crate::api::snapshot::Snapshot;
use crate::api::{Refusal, auth, cluster, health, kv, lease, maintenance};
use crate::concurrency::is_recipe;
use crate::grpc::{self, Metadata};

/// The result of handling a request.
#[derive(Debug)]
pub enum Served {
    /// A response from the engine. It is not encoded yet and may refer to stored records.
    Answer(Response),
    /// An encoded response message.
    Message(Vec<u8>),
    /// A snapshot whose size is known and that is ready to be streamed.
    Snapshot(Box<Snapshot>),
    /// A `RangeStream` response that is ready to be streamed.
    Chunks(Box<Chunks>),
    /// The call fails with this error.
    Refused(Refusal),
    /// The encoded first message of a `Health/Watch` call, which stays open.
    Open(Vec<u8>),
    /// The call is waiting and will get its response later.
    Later,
}

impl From<Refusal> for Served {
    fn from(refusal: Refusal) -> Served {
        Served::Refused(refusal)
    }
}

impl From<ApiError> for Served {
    fn from(error: ApiError) -> Served {
        Served::Refused(error.into())
    }
}

/// Returns whether Kontiki implements a method. Calls of other methods fail as if the method did not exist.
pub fn is_built(method: Method) -> bool {
    matches!(
        method,
        Method::Kv(_)
            | Method::LeaseGrant
            | Method::LeaseRevoke
            | Method::LeaseKeepAlive
            | Method::LeaseTimeToLive
            | Method::LeaseLeases
            | Method::Watch
            | Method::MemberAdd
            | Method::MemberRemove
            | Method::MemberUpdate
            | Method::MemberList
            | Method::MemberPromote
            | Method::Alarm
            | Method::Status
            | Method::Defragment
            | Method::Hash
            | Method::HashKV
            | Method::Snapshot
            | Method::MoveLeader
            | Method::HealthCheck
            | Method::HealthList
            | Method::HealthWatch
    ) || auth::is_auth(method)
        || is_recipe(method)
}

impl Front {
    /// Applies the checks that precede every handler: the restrictions on learners, the client API version,
    /// and the client's request for a leader. Also counts the call under its client API version.
    pub(super) fn admit(
        &mut self,
        method: grpc::MethodId,
        metadata: &Metadata,
        message: &[u8],
        backend: &impl Backend,
    ) -> Result<(), ApiError> {
        if backend.standing().is_learner
            && !learner_serves(route::method_of(method), message, self.config.ops_max)
        {
            return Err(ApiError::NotSupportedForLearner);
        }
        let version = metadata.client_api_version().map(std::str::from_utf8).transpose();
        let version = version.map_err(|_| ApiError::InvalidClientApiVersion)?;
        self.versions.count(version, route::kind_of(method));
        if metadata.has_leader() && backend.standing().leader.is_none() {
            return Err(ApiError::NoLeader);
        }
        Ok(())
    }

    /// Handles a newly arrived request whose caller has been authenticated.
    pub(super) fn serve(
        &mut self,
        now: Instant,
        place: Place,
        method: Method,
        message: &[u8],
        backend: &mut impl Backend,
    ) -> Result<Served, Fatal> {
        match method {
            Method::Kv(kv_method) => match kv::decode(kv_method, message, self.config.ops_max) {
                Ok(request) => self.serve_kv(now, place, method, message, request, backend),
                Err(malformed) => Ok(Refusal::from(malformed).into()),
            },
            _ => self.serve_member(now, place, method, message, backend.replica()),
        }
    }

    /// Authorizes and routes a request outside the KV service. Such requests run only on the replica thread.
    fn serve_member(
        &mut self,
        now: Instant,
        place: Place,
        method: Method,
        message: &[u8],
        replica: &mut Replica,
    ) -> Result<Served, Fatal> {
        match self.check_method(method, message, replica) {
            Ok(Ok(())) => {}
            Ok(Err(error)) => return Ok(error.into()),
            Err(cold) => {
                self.held.insert(place.key(), Bytes::copy_from_slice(message));
                let key = self.waiting.insert(Waiting::Again { place, method, anew: true });
                return replica.fetch(&cold, CallId(key.to_u64())).map(|()| Served::Later);
            }
        }
        match method {
            method if is_recipe(method) => Ok(self.begin_recipe(place, method, message)),
            method if auth::is_auth(method) => Ok(self.serve_auth(now, place, method, message, replica)),
            Method::Alarm => match maintenance::decode_alarm(message) {
                Ok(alarm) => Ok(self.propose(now, place, &Write::Alarm(alarm), message.len(), replica)),
                Err(refusal) => Ok(refusal.into()),
            },
            Method::LeaseGrant | Method::LeaseRevoke => {
                Ok(self.serve_lease(now, place, method, message, replica))
            }
            Method::MemberList => match cluster::decode_member_list(message) {
                Ok(true) => match self.confirm(now, place, method, message, replica) {
                    ReadStart::Ready => self.serve_now(now, place, method, message, replica),
                    ReadStart::Waiting => Ok(Served::Later),
                },
                Ok(false) => self.serve_now(now, place, method, message, replica),
                Err(malformed) => Ok(Refusal::from(malformed).into()),
            },
            // The attached keys are read from this member's store, so it must be up to date first.
            Method::LeaseTimeToLive if replica.raft().leader().is_some() => {
                match self.confirm(now, place, method, message, replica) {
                    ReadStart::Ready => self.serve_now(now, place, method, message, replica),
                    ReadStart::Waiting => Ok(Served::Later),
                }
            }
            Method::MemberAdd => Ok(self.add_member(now, place, message, replica)),
            Method::MemberRemove => {
                Ok(self.change_member(now, place, cluster::decode_member_remove(message), replica))
            }
            Method::MemberUpdate => {
                Ok(self.change_member(now, place, cluster::decode_member_update(message), replica))
            }
            Method::MemberPromote => {
                Ok(self.change_member(now, place, cluster::decode_member_promote(message), replica))
            }
            Method::MoveLeader => Ok(self.move_leader(now, place, message, replica)),
            _ => self.serve_now(now, place, method, message, replica),
        }
    }

    /// Executes a request that has been validated and whose read index, if it needed one, has been reached.
    pub(super) fn serve_now(
        &mut self,
        now: Instant,
        place: Place,
        method: Method,
        message: &[u8],
        backend: &mut impl Backend,
    ) -> Result<Served, Fatal> {
        match method {
            Method::Kv(kv_method) => {
                let request = kv::decode(kv_method, message, self.config.ops_max)
                    .expect("the request was decoded successfully when it arrived");
                self.read(place, method, message, &request, backend)
            }
            _ => self.tell_member(now, place, method, message, backend.replica()),
        }
    }

    /// Executes a request outside the KV service that reads this member's state.
    fn tell_member(
        &mut self,
        now: Instant,
        place: Place,
        method: Method,
        message: &[u8],
        replica: &mut Replica,
    ) -> Result<Served, Fatal> {
        let header = Front::origin(replica).at(replica.store().published().1.revision);
        Ok(match method {
            Method::Authenticate => self.authenticate(now, place, message, replica),
            Method::LeaseTimeToLive => {
                // Authorize again, because keys may have been attached while the call waited.
                match self.check_method(method, message, replica) {
                    Ok(Ok(())) => self.time_to_live(now, place, message, replica),
                    Ok(Err(error)) => error.into(),
                    Err(cold) => return self.again(place, method, message, &cold, replica),
                }
            }
            Method::LeaseLeases => match lease::decode_leases(message) {
                Ok(()) => Served::Message(lease::leases(header, replica.lessor().by_due())),
                Err(malformed) => Refusal::from(malformed).into(),
            },
            Method::MemberList => {
                Served::Message(cluster::member_list(Front::origin(replica), replica.roster().members()))
            }
            Method::Status => Served::Message(maintenance::status(header, &self.status_info(replica))),
            Method::Defragment => self.defragment(place, replica),
            Method::HashKV => self.hash_kv(place, message, replica),
            Method::Snapshot => return self.snapshot(place, message, replica),
            Method::Hash => Served::Message(maintenance::hash(header, store_hash(replica))),
            Method::HealthCheck => health::check(message, true).map_or_else(Served::Refused, Served::Message),
            Method::HealthList => Served::Message(health::list(true)),
            Method::HealthWatch => match health::HealthWatch::new(message) {
                Ok(watch) => Served::Open(watch.message(true)),
                Err(refusal) => refusal.into(),
            },
            method => unreachable!("no handler for method {method:?}"),
        })
    }

    /// Proposes a write on behalf of the current caller. The response is sent when the write has been
    /// applied. `message_len` is the size of the request in bytes, which the replica checks against its
    /// limit.
    pub(super) fn propose(
        &mut self,
        now: Instant,
        place: Place,
        write: &Write<'_>,
        message_len: usize,
        replica: &mut Replica,
    ) -> Served {
        let key = self.waiting.insert(match write {
            Write::Compact(compact) if compact.physical => {
                Waiting::Compaction(place, Revision(compact.revision))
            }
            _ => Waiting::Write(place),
        });
        match replica.propose_by(now, CallId(key.to_u64()), self.by(), write, message_len) {
            Ok(()) => Served::Later,
            Err(error) => {
                self.waiting.remove(key);
                error.into()
            }
        }
    }

    /// Requests a read index for a linearizable read. If the read must wait, the request is held and later
    /// passed to [`Dispatcher::execute`].
    pub(super) fn confirm(
        &mut self,
        now: Instant,
        place: Place,
        method: Method,
        message: &[u8],
        backend: &mut impl Backend,
    ) -> ReadStart {
        // Most reads do not wait, so the message is copied only when this one does.
        let key = self.waiting.insert(Waiting::Again { place, method, anew: false });
        let start = backend.read_index(now, CallId(key.to_u64()));
        if start == ReadStart::Waiting {
            self.held.insert(place.key(), Bytes::copy_from_slice(message));
        } else {
            self.waiting.remove(key);
        }
        start
    }

    /// Starts loading the data that a request missed, and executes the request again once it is in memory.
    pub(super) fn again(
        &mut self,
        place: Place,
        method: Method,
        message: &[u8],
        cold: &Cold,
        backend: &mut impl Backend,
    ) -> Result<Served, Fatal> {
        let key = self.hold(place, method, message);
        backend.fetch(cold, CallId(key.to_u64()))?;
        Ok(Served::Later)
    }
}

/// Returns whether a learner serves a request. An undecodable range is admitted, so that it fails with a
/// decoding error.
fn learner_serves(method: Method, message: &[u8], ops_max: usize) -> bool {
    match method.on_learner() {
        OnLearner::Served => true,
        OnLearner::Refused => false,
        OnLearner::IfSerializable => match method {
            Method::Kv(method) => {
                kv::decode(method, message, ops_max).map_or(true, |read| is_serializable(&read))
            }
            _ => false,
        },
    }
}
