//! The checks that a new call must pass before it is forwarded or authenticated.
//!
//! The checks include the rules for a member that has not caught up since it started. Depending on the
//! [`StartupPhase`], calls wait as in a suspended dispatcher, or are refused as by a member that sheds its clients.

use engine::error::ApiError;
use engine::replica::view::{MemberStatus, ReadStore, StartupPhase};
use net::grpc::{Metadata, MethodId};

use super::runner::CallRunner;
use super::step::Step;
use crate::authn::Credentials;
use crate::connections::Transport;
use crate::ids::CallKey;
use crate::route::{self, Method};
use crate::rpc::{self, StreamAction};

/// Returns the error for a call of `method` if the store must not be served. The calls that may report on a waiting member
/// are left to [`needs_catch_up`].
#[inline]
pub(super) fn rejection(method: Method, status: &MemberStatus) -> Option<ApiError> {
    let may_report =
        status.startup == StartupPhase::Waiting && matches!(method, Method::Status | Method::MemberList);
    status.rejection().filter(|_| !may_report)
}

/// Returns whether a new request cannot be served before the member has caught up. The member's own requests can, because
/// it catches up by means of them.
#[cold]
pub(super) fn needs_catch_up(step: Step<'_>, credentials: &Credentials, status: &MemberStatus) -> bool {
    let is_report = match step.method {
        Method::MemberList => matches!(rpc::cluster::decode_member_list(step.message), Ok(false)),
        method => method == Method::Status,
    };
    !(credentials.is_member()
        || (is_report && status.reports_while_waiting(credentials.common_name.as_deref())))
}

impl CallRunner<'_> {
    /// Applies the checks that precede every handler: the state of the member, the restrictions on learners,
    /// the client API version, and the client's request for a leader. Also counts the call under its client
    /// API version. An internal call is part of one that has passed these checks, or belongs to the member
    /// itself.
    #[inline]
    pub(super) fn admit(
        &mut self,
        is_internal: bool,
        id: MethodId,
        metadata: &Metadata,
        message: &[u8],
        store: &impl ReadStore,
    ) -> Result<(), ApiError> {
        let (status, method) = (store.status(), route::method_of(id));
        rejection(method, &status).map_or(Ok(()), Err)?;
        if self.is_stopping && (self.is_suspended || method.has_request_stream()) {
            return Err(ApiError::Stopped);
        }
        if self.shedding.looks_gone() && !is_internal && !method.has_request_stream() {
            return Err(ApiError::Stuck);
        }
        if is_internal {
            return Ok(());
        }
        if status.is_learner && !rpc::learner_serves(method, message) {
            return Err(ApiError::NotSupportedForLearner);
        }
        let version = metadata.client_api_version().map(std::str::from_utf8).transpose();
        let version = version.map_err(|_| ApiError::InvalidClientApiVersion)?;
        self.counters.client_versions.count(version, route::kind_of(id));
        if metadata.requires_leader() { self.require_leader(method, &status) } else { Ok(()) }
    }

    /// Checks a new call whose client requires a leader.
    fn require_leader(&self, method: Method, status: &MemberStatus) -> Result<(), ApiError> {
        // etcd accepts no connection until it has caught up, so its clients never see it without a leader then.
        if status.startup != StartupPhase::Serving {
            return Ok(());
        }
        let is_shedding = self.shedding.cause().is_some();
        // The stream may replace one of a member that is stuck or dead. In etcd, it would be open before the election
        // began, and would outlast that.
        let may_be_resumed = (is_shedding || status.is_failing_over) && method.has_request_stream();
        let has_leader =
            if method == Method::Watch { status.has_leader_for_watches() } else { status.leader.is_some() };
        if !has_leader && (!may_be_resumed || self.resources.leader_check.is_leader_lost()) {
            return Err(ApiError::NoLeader);
        }
        // Such a client would rather fail than read from a member that has fallen behind.
        if is_shedding && !method.has_request_stream() {
            return Err(ApiError::Stuck);
        }
        Ok(())
    }

    /// Returns whether the stream `call_key` of `method` must be refused, now that one of its requests has arrived.
    ///
    /// A stream is not refused when it opens. If it ended while grpc-go was repeating it, before the request had been
    /// written again, that library would report a bare `EOF`, on which etcd's client gives up its watches.
    #[inline]
    pub(super) fn refuses_stream(&self, call_key: CallKey, method: Method, store: &impl ReadStore) -> bool {
        if self.shedding.cause().is_none() {
            return self.startup == StartupPhase::Waiting && store.status().startup == StartupPhase::Waiting;
        }
        if self.shedding.spares(call_key) {
            return false;
        }
        // A renewal needs the leader, but no disk.
        method == Method::Watch
            || self.shedding.looks_gone()
            || self.is_suspended
            || store.status().leader.is_none()
    }

    /// Ends a new call that has not been admitted because of `error`. [`ApiError::Stuck`] stands for a refusal.
    pub(super) fn reject(&mut self, call_key: CallKey, error: ApiError, server: &mut Transport) {
        let cause = self.shedding.cause();
        match error {
            ApiError::Stuck => self.call(call_key, server).refuse(cause),
            _ => self.call(call_key, server).apply(StreamAction::fail(error)),
        }
    }
}
