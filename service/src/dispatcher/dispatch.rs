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
//!
//! Applied changes are *published* when they become visible to readers, as a new version of the store.

use std::time::Instant;

use engine::error::ApiError;
use engine::mvcc::CacheMiss;
use engine::mvcc::range_stream::RangeStream;
use engine::replica::view::ReadStore;
use engine::replica::{CallId, Fatal, ReadStart, Replica};
use engine::request::Write;
use engine::response::Response;
use engine::types::Revision;
use net::grpc::{self, Metadata};

use super::handlers::kv::is_serializable;
use super::handlers::maintenance::store_hash;
use super::{CallContext, CallKey, Dispatcher, PendingCall};
use crate::api::route::{self, Method, OnLearner};
use crate::api::snapshot::Snapshot;
use crate::api::{RpcError, auth, cluster, health, kv, lease, maintenance};
use crate::concurrency::is_concurrency_method;

/// The result of handling a request.
#[derive(Debug)]
pub enum HandlerResult {
    /// A response from the engine. It is not encoded yet and may refer to stored records.
    Response(Response),
    /// An encoded response message.
    Message(Vec<u8>),
    /// A snapshot whose size is known and that is ready to be streamed.
    Snapshot(Box<Snapshot>),
    /// A `RangeStream` response that is ready to be streamed.
    RangeStream(Box<RangeStream>),
    /// The call fails with this error.
    Error(RpcError),
    /// The encoded first message of a `Health/Watch` call, which stays open.
    HealthWatch(Vec<u8>),
    /// The call is waiting and will get its response later.
    Pending,
    /// The call waits for its write to be applied. It holds nothing, so it has no entry in the call table.
    Proposed,
}

impl From<RpcError> for HandlerResult {
    fn from(error: RpcError) -> HandlerResult {
        HandlerResult::Error(error)
    }
}

impl From<ApiError> for HandlerResult {
    fn from(error: ApiError) -> HandlerResult {
        HandlerResult::Error(error.into())
    }
}

impl Dispatcher {
    /// Applies the checks that precede every handler: the restrictions on learners, the client API version,
    /// and the client's request for a leader. Also counts the call under its client API version.
    pub(super) fn admit(
        &mut self,
        method: grpc::MethodId,
        metadata: &Metadata,
        message: &[u8],
        store: &impl ReadStore,
    ) -> Result<(), ApiError> {
        if store.status().is_learner
            && !learner_serves(route::method_of(method), message, self.config.txn_ops_max)
        {
            return Err(ApiError::NotSupportedForLearner);
        }
        let version = metadata.client_api_version().map(std::str::from_utf8).transpose();
        let version = version.map_err(|_| ApiError::InvalidClientApiVersion)?;
        self.client_versions.count(version, route::kind_of(method));
        if metadata.requires_leader() && store.status().leader.is_none() {
            return Err(ApiError::NoLeader);
        }
        Ok(())
    }

    /// Handles a newly arrived request whose caller has been authenticated.
    pub(super) fn dispatch(
        &mut self,
        context: &CallContext,
        method: Method,
        message: &[u8],
        store: &mut impl ReadStore,
    ) -> Result<HandlerResult, Fatal> {
        match method {
            Method::Kv(kv_method) => match kv::decode(kv_method, message, self.config.txn_ops_max) {
                Ok(request) => self.dispatch_kv(context, method, message, request, store),
                Err(malformed) => Ok(RpcError::from(malformed).into()),
            },
            _ => self.dispatch_on_replica(context, method, message, store.replica()),
        }
    }

    /// Authorizes and routes a request outside the KV service. Such requests run only on the replica thread.
    fn dispatch_on_replica(
        &mut self,
        context: &CallContext,
        method: Method,
        message: &[u8],
        replica: &mut Replica,
    ) -> Result<HandlerResult, Fatal> {
        let CallContext { now, call_key, .. } = *context;
        match context.caller.authorize_method(method, message, replica) {
            Ok(Ok(())) => {}
            Ok(Err(error)) => return Ok(error.into()),
            Err(miss) => {
                self.hold_message(call_key, message);
                let key = self.pending.insert(PendingCall::Retry { call_key, method, from_start: true });
                return replica.fetch(&miss, CallId(key.to_u64())).map(|()| HandlerResult::Pending);
            }
        }
        match method {
            method if is_concurrency_method(method) => {
                Ok(self.begin_concurrency_call(context, method, message))
            }
            method if auth::is_auth(method) => Ok(self.dispatch_auth(context, method, message, replica)),
            Method::Alarm => match maintenance::decode_alarm(message) {
                Ok(alarm) => Ok(self.propose(context, &Write::Alarm(alarm), message.len(), replica)),
                Err(error) => Ok(error.into()),
            },
            Method::LeaseGrant | Method::LeaseRevoke => {
                Ok(self.propose_lease_request(context, method, message, replica))
            }
            Method::MemberList => match cluster::decode_member_list(message) {
                Ok(true) => match self.begin_read_index(now, call_key, method, message, replica) {
                    ReadStart::Ready => self.execute(context, method, message, replica),
                    ReadStart::Waiting => Ok(HandlerResult::Pending),
                },
                Ok(false) => self.execute(context, method, message, replica),
                Err(malformed) => Ok(RpcError::from(malformed).into()),
            },
            // The attached keys are read from this member's store, so it must be up to date first.
            Method::LeaseTimeToLive if replica.raft().leader().is_some() => {
                match self.begin_read_index(now, call_key, method, message, replica) {
                    ReadStart::Ready => self.execute(context, method, message, replica),
                    ReadStart::Waiting => Ok(HandlerResult::Pending),
                }
            }
            Method::MemberAdd => Ok(self.add_member(now, call_key, message, replica)),
            Method::MemberRemove => {
                Ok(self.change_member(now, call_key, cluster::decode_member_remove(message), replica))
            }
            Method::MemberUpdate => {
                Ok(self.change_member(now, call_key, cluster::decode_member_update(message), replica))
            }
            Method::MemberPromote => {
                Ok(self.change_member(now, call_key, cluster::decode_member_promote(message), replica))
            }
            Method::MoveLeader => Ok(self.move_leader(now, call_key, message, replica)),
            _ => self.execute(context, method, message, replica),
        }
    }

    /// Executes a request that has been validated and whose read index, if it needed one, has been reached.
    pub(super) fn execute(
        &mut self,
        context: &CallContext,
        method: Method,
        message: &[u8],
        store: &mut impl ReadStore,
    ) -> Result<HandlerResult, Fatal> {
        match method {
            Method::Kv(kv_method) => {
                let request = kv::decode(kv_method, message, self.config.txn_ops_max)
                    .expect("the request was decoded successfully when it arrived");
                self.execute_read(context, method, message, &request, store)
            }
            _ => self.execute_on_replica(context, method, message, store.replica()),
        }
    }

    /// Executes a request outside the KV service that reads this member's state.
    fn execute_on_replica(
        &mut self,
        context: &CallContext,
        method: Method,
        message: &[u8],
        replica: &mut Replica,
    ) -> Result<HandlerResult, Fatal> {
        let CallContext { now, call_key, .. } = *context;
        let header = Dispatcher::header_ids(replica).at(replica.store().published_revision());
        Ok(match method {
            Method::Authenticate => self.verify_password(now, call_key, message, replica),
            Method::LeaseTimeToLive => {
                // Authorize again, because keys may have been attached while the call waited.
                match context.caller.authorize_method(method, message, replica) {
                    Ok(Ok(())) => self.time_to_live(context, message, replica),
                    Ok(Err(error)) => error.into(),
                    Err(miss) => return self.retry_after_load(call_key, method, message, &miss, replica),
                }
            }
            Method::LeaseLeases => match lease::decode_leases(message) {
                Ok(()) => self.list_leases(context),
                Err(malformed) => RpcError::from(malformed).into(),
            },
            Method::MemberList => HandlerResult::Message(cluster::member_list(
                Dispatcher::header_ids(replica),
                replica.members().members(),
            )),
            Method::Status => HandlerResult::Message(maintenance::status(header, &self.status_info(replica))),
            Method::Defragment => self.defragment(call_key, replica),
            Method::Downgrade => maintenance::downgrade(header, message, self.config.etcd_version)
                .map_or_else(HandlerResult::Error, HandlerResult::Message),
            Method::HashKV => self.hash_kv(call_key, message, replica),
            Method::Snapshot => self.snapshot(call_key, message),
            Method::Hash => HandlerResult::Message(maintenance::hash(header, store_hash(replica))),
            Method::HealthCheck => {
                health::check(message, true).map_or_else(HandlerResult::Error, HandlerResult::Message)
            }
            Method::HealthList => HandlerResult::Message(health::list(true)),
            Method::HealthWatch if self.is_stopping => ApiError::Stopped.into(),
            Method::HealthWatch => match health::HealthWatch::new(message) {
                Ok(watch) => HandlerResult::HealthWatch(watch.message(true)),
                Err(error) => error.into(),
            },
            method => unreachable!("no handler for method {method:?}"),
        })
    }

    /// Proposes a write on behalf of the caller. The response is sent when the write has been
    /// applied. `message_len` is the size of the request in bytes, which the replica checks against its
    /// limit.
    pub(super) fn propose(
        &mut self,
        context: &CallContext,
        write: &Write<'_>,
        message_len: usize,
        replica: &mut Replica,
    ) -> HandlerResult {
        let CallContext { now, call_key, .. } = *context;
        let key = self.pending.insert(match write {
            Write::Compact(compact) if compact.physical => {
                PendingCall::PhysicalCompaction(call_key, Revision(compact.revision))
            }
            _ => PendingCall::Write(call_key),
        });
        match replica.propose_as(now, CallId(key.to_u64()), context.caller.principal(), write, message_len) {
            Ok(()) => HandlerResult::Proposed,
            Err(error) => {
                self.pending.remove(key);
                error.into()
            }
        }
    }

    /// Requests a read index for a linearizable read. If the read must wait, the request is held and later
    /// passed to [`Dispatcher::execute`].
    pub(super) fn begin_read_index(
        &mut self,
        now: Instant,
        call_key: CallKey,
        method: Method,
        message: &[u8],
        store: &mut impl ReadStore,
    ) -> ReadStart {
        // Most reads do not wait, so the message is copied only when this one does.
        let key = self.pending.insert(PendingCall::Retry { call_key, method, from_start: false });
        let start = store.read_index(now, CallId(key.to_u64()));
        if start == ReadStart::Waiting {
            self.hold_message(call_key, message);
        } else {
            self.pending.remove(key);
        }
        start
    }

    /// Starts loading the data that a request missed, and executes the request again once it is in memory.
    pub(super) fn retry_after_load(
        &mut self,
        call_key: CallKey,
        method: Method,
        message: &[u8],
        miss: &CacheMiss,
        store: &mut impl ReadStore,
    ) -> Result<HandlerResult, Fatal> {
        let key = self.hold_request(call_key, method, message);
        store.fetch(miss, CallId(key.to_u64()))?;
        Ok(HandlerResult::Pending)
    }
}

/// Returns whether a learner serves a request. An undecodable range is admitted, so that it fails with a
/// decoding error.
fn learner_serves(method: Method, message: &[u8], txn_ops_max: usize) -> bool {
    match method.on_learner() {
        OnLearner::Served => true,
        OnLearner::Rejected => false,
        OnLearner::IfSerializable => match method {
            Method::Kv(method) => {
                kv::decode(method, message, txn_ops_max).map_or(true, |read| is_serializable(&read))
            }
            _ => false,
        },
    }
}
