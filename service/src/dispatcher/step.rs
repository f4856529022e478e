//! One step of a call with a single request message, and the read index that it may need first.
//!
//! The member's own state may lack a write that another member has acknowledged. Before that state admits an
//! administrative call or denies any call, the call therefore waits for a read index; see [`Freshness`].

use std::time::Instant;

use bytes::Bytes;
use engine::error::ApiError;
use engine::replica::ReadStart;
use engine::replica::view::{ReadStore, StartupPhase};
use net::grpc::stats::Resource;
use net::pb::wire::Malformed;
use storage::seeded;

use super::runner::CallRunner;
use crate::calls::table::{CallState, HeldRequest};
use crate::error::RpcError;
use crate::ids::{CallKey, Source};
use crate::route::{Freshness, Method};
use crate::rpc::{Reply, Request, Stage};

/// One step of a call with a single request message.
#[derive(Clone, Copy, Debug)]
pub(super) struct Step<'a> {
    pub now: Instant,
    pub call_key: CallKey,
    pub method: Method,
    pub message: &'a [u8],
    pub stage: Stage,
    /// Whether the call has waited for a read index.
    pub is_current: bool,
    pub source: Source,
}

impl<'a> Step<'a> {
    /// Returns the first step of a call.
    #[inline]
    pub(super) fn new(
        now: Instant,
        call_key: CallKey,
        method: Method,
        message: &'a [u8],
        source: Source,
    ) -> Step<'a> {
        Step { now, call_key, method, message, stage: Stage::New, is_current: false, source }
    }

    /// Returns a copy of the request, for a later step at `stage`.
    pub(super) fn hold(&self, stage: Stage) -> HeldRequest {
        let Step { method, message, is_current, .. } = *self;
        HeldRequest { method, message: Bytes::copy_from_slice(message), stage, is_current, is_new: false }
    }

    /// Returns a copy of a request that has not been authenticated, so that it can begin later.
    pub(super) fn hold_new(&self) -> HeldRequest {
        HeldRequest { is_new: true, ..self.hold(Stage::New) }
    }

    /// Returns when `request` still needs a read index.
    #[inline]
    pub(super) fn freshness(&self, request: &Result<Request<'_>, Malformed>) -> Freshness {
        let mut freshness = self.method.freshness();
        seeded!(AdministerWithoutReadIndex, freshness = Freshness::IfInDoubt);
        let is_serializable = matches!(request, Ok(Request::Read(read)) if read.is_serializable());
        if self.is_current || is_serializable { Freshness::Local } else { freshness }
    }
}

/// The part of a step that remains once the request no longer borrows the call's transport.
#[derive(Debug)]
pub(super) enum Outcome {
    /// The response must be sent.
    Reply(Reply),
    /// The call waits, and its state must be charged. If it waits for its share of a resource, that is named.
    Waiting(Option<Resource>),
    /// The call waits for its write to be applied, and holds nothing.
    Proposed,
    /// The call has had no effect, and its client must use another member.
    Refused,
}

impl<E: Into<RpcError>> From<E> for Outcome {
    fn from(error: E) -> Outcome {
        Outcome::Reply(Reply::Error(error.into()))
    }
}

/// Returns whether `--strict-reconfig-check` rejects a call of `method` in a cluster that has no quorum.
pub(super) fn is_checked_reconfiguration(method: Method, store: &mut impl ReadStore) -> bool {
    matches!(method, Method::MemberAdd | Method::MemberRemove)
        && store.as_replica().is_some_and(|replica| replica.config().strict_reconfig)
}

impl CallRunner<'_> {
    /// Holds a call until it has the read index that `freshness` allows it to wait for. The call is then authenticated
    /// again, and repeats its step. Returns `None` if the member's state may be used at once.
    #[cold]
    pub(super) fn await_read_index(
        &mut self,
        step: Step<'_>,
        freshness: Freshness,
        store: &mut impl ReadStore,
    ) -> Option<Outcome> {
        let Step { now, call_key, .. } = step;
        let is_refusing = self.shedding.cause().is_some() || store.status().startup == StartupPhase::Waiting;
        match freshness {
            Freshness::Local => return None,
            Freshness::IfInDoubt | Freshness::Always if is_refusing => return Some(Outcome::Refused),
            _ => {}
        }
        // A majority serves without this member, so its snapshot would be an old backup that passes for a new one.
        if let Some(cause) = self.shedding.cause().filter(|_| step.method == Method::Snapshot) {
            return Some(RpcError::outdated_snapshot(cause).into());
        }
        if is_checked_reconfiguration(step.method, store)
            && store.as_replica().is_some_and(|replica| replica.peers().lacks_quorum())
        {
            return Some(ApiError::UnhealthyCluster.into());
        }
        let is_waiting = self.resources.calls.wait_if(call_key, |id| {
            let start = match store.as_replica().filter(|_| freshness == Freshness::IfPossible) {
                Some(replica) => replica.read_index_if_possible(now, id),
                None => store.read_index(now, id),
            };
            start == ReadStart::Waiting
        });
        is_waiting.then(|| {
            self.resources
                .calls
                .insert(call_key, CallState::Held(Step { is_current: true, ..step }.hold(step.stage)));
            Outcome::Waiting(None)
        })
    }

    /// Denies a call with `error`, or holds it until a read index has confirmed the state that denies it.
    #[cold]
    pub(super) fn deny(
        &mut self,
        step: Step<'_>,
        freshness: Freshness,
        error: RpcError,
        store: &mut impl ReadStore,
    ) -> Outcome {
        self.await_read_index(step, freshness, store).unwrap_or_else(|| error.into())
    }
}
