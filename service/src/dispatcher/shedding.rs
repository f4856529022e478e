//! Ends the calls that a stuck member cannot serve, so that their clients try again, here or on another member.
//!
//! The replica decides whether the member *sheds* its clients (`MemberStatus::shedding`). This module decides
//! what that means for the open calls of one thread. The dispatcher refuses the new calls.
//!
//! The member refuses calls and not connections, because a client with one endpoint would otherwise sit out gRPC's
//! back-off after the fault has ended. The exception is a full disk, on which etcd exits: the member then *looks gone*,
//! and ends its connections and everything on them except snapshots.
//!
//! | Call | What happens |
//! |---|---|
//! | It waits and has had no effect, such as a read or a write that has not been proposed. | Its stream is refused, so gRPC repeats it. |
//! | `Watch` | It ends with `UNAVAILABLE`, on which etcd's Go client resumes it. A new stream ends at its first request. |
//! | `LeaseKeepAlive` | It continues, because renewals need no disk. It ends if one is overdue, like a write. |
//! | A write that has been proposed | It fails with an unknown outcome unless it completes within [`GRACE_PERIOD`]. |
//! | A scan or a streamed response | It continues, unless one read from the disk takes longer than that. |
//! | It waits for reclaim. | It fails with an unknown outcome if the disk is at fault. |
//! | `Snapshot` | It continues, because it may be the last copy of this member's data. A new one fails, because it would be old. |
//! | `Health/Watch` | It reports the change, and stays open. |
//! | A lock or an election | It fails when its current step does. |
//!
//! Many client libraries never reopen a `Watch` or a `LeaseKeepAlive` stream, and etcd keeps both open through a short
//! fault. For the first [`SPARING_PERIOD`], the table therefore does not apply to a *spared* stream, whose requests are
//! served or wait. A stream is spared if it has had a response before the shedding began, and does not require a leader.
//! A client that requires a leader has asked to be told, and resumes.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use engine::error::ApiError;
use engine::replica::view::{MemberStatus, StartupPhase};
use engine::replica::{CallId, StuckCause};
use net::grpc::Metadata;
use storage::seeded;

use crate::calls::lifecycle::OpenCalls;
use crate::calls::table::{CallState, Wait};
use crate::error::RpcError;
use crate::forward::Forwarder;
use crate::ids::CallKey;
use crate::route::{self, Method};
use crate::rpc::StreamAction;

/// The time for which a call may still wait for the replica. A member whose disk hangs can often complete a write
/// with the help of the others, which takes a few round trips.
const GRACE_PERIOD: Duration = Duration::from_millis(500);

/// The time from the beginning of the shedding for which streams are spared. It outlasts a pause of a disk or of a link,
/// and is still shorter than the request timeout, after which etcd fails a renewal.
const SPARING_PERIOD: Duration = Duration::from_secs(5);

/// The longest time for which a member that sheds its clients leaves an HTTP/2 handshake unanswered. It is half of
/// the time after which `etcdctl` gives up on a connection.
const HANDSHAKE_HOLD_MAX: Duration = Duration::from_secs(1);

/// Returns whether a member with `status` must leave the handshake of a gRPC client unanswered, which has waited for
/// `held_for`. The client uses its other endpoints meanwhile, and counts no failure, so it does not back off.
///
/// A member holds a handshake for as long as it has not caught up since it started, or has not verified the store that
/// it has imported from etcd. While it sheds its clients, it holds each for a short time only, because they must still
/// be able to ask for its status. That is enough to shift the round robin of grpc-go, which would
/// otherwise keep choosing this member for the streams that follow its refusals.
pub fn holds_handshake(status: &MemberStatus, held_for: Duration) -> bool {
    status.startup != StartupPhase::Serving
        || status.is_unverified
        || (status.shedding.is_some() && held_for < HANDSHAKE_HOLD_MAX)
}

/// Tracks whether the member sheds its clients, as far as the dispatcher of one thread has acted on it.
#[derive(Debug, Default)]
pub(crate) struct Shedding {
    cause: Option<StuckCause>,
    /// Whether the watchers of the health service have last been told that the member does not serve.
    is_not_serving: bool,
    /// The time of the last pass over the waits. It is set only while the member sheds.
    passed_at: Option<Instant>,
    /// The waits that existed at that time.
    waits: Vec<CallId>,
    /// The end of the time for which streams are spared, until it has passed.
    spared_until: Option<Instant>,
    /// The [map keys](CallKey::map_key) of those streams.
    spared: BTreeSet<(u64, u64)>,
}

impl Shedding {
    /// Returns why the member sheds its clients, or `None` if it does not.
    #[inline]
    pub(crate) fn cause(&self) -> Option<StuckCause> {
        self.cause
    }

    /// See [`Dispatcher::looks_gone`](crate::Dispatcher::looks_gone).
    #[inline]
    pub(crate) fn looks_gone(&self) -> bool {
        self.cause == Some(StuckCause::DiskFull)
    }

    /// Returns whether a stream is spared.
    pub(crate) fn spares(&self, call_key: CallKey) -> bool {
        self.spared.contains(&call_key.map_key())
    }

    /// Acts on the current `status` of the replica. The dispatcher calls this in every iteration. `is_suspended` is
    /// whether the store is being replaced.
    #[inline]
    pub(crate) fn advance(
        &mut self,
        now: Instant,
        status: &MemberStatus,
        is_suspended: bool,
        open: &mut OpenCalls,
    ) {
        if self.is_not_serving == status.takes_clients() {
            self.is_not_serving = !status.takes_clients();
            notify_health_watchers(status.takes_clients(), open);
        }
        let cause = status.shedding;
        if cause != self.cause {
            self.change_cause(now, cause, is_suspended, open);
        }
        if let Some(cause) = cause {
            self.end_overdue_calls(now, cause, open);
        }
    }

    /// Ends the forwarded calls of a frontend thread in place of the replica thread, which is blocked. Their outcome
    /// is unknown. Snapshots continue, and no stream is spared.
    pub(crate) fn end_forwarded_calls(&mut self, open: &mut OpenCalls) {
        let Some(cause) = self.cause else { return };
        self.stop_sparing(cause, open);
        for call_key in open.resources.calls.select(|state| matches!(state, CallState::Forwarded(_))) {
            end_overdue_call(call_key, cause, open);
        }
        // A full backlog would keep this thread from reading its connections.
        open.resources.forwarder.iter_mut().for_each(Forwarder::purge);
    }

    #[cold]
    fn change_cause(
        &mut self,
        now: Instant,
        cause: Option<StuckCause>,
        is_suspended: bool,
        open: &mut OpenCalls,
    ) {
        let previous = std::mem::replace(
            self,
            Shedding { cause, is_not_serving: self.is_not_serving, ..Shedding::default() },
        );
        if self.looks_gone() {
            open.connections.shut_down_grpc(now);
        }
        let Some(cause) = cause else { return };
        // Neither a full disk nor an installation that has stalled or is long is a short fault.
        if !self.looks_gone() && !is_suspended {
            if previous.cause.is_none() {
                self.begin_sparing(now, open);
            } else {
                self.spared_until = previous.spared_until;
                self.spared = previous.spared;
            }
        }
        self.end_waiting_calls(cause, open);
    }

    fn begin_sparing(&mut self, now: Instant, open: &mut OpenCalls) {
        self.spared_until = Some(now + SPARING_PERIOD);
        let calls = open.resources.calls.select(|_| true).into_iter();
        self.spared = calls.filter(|call_key| can_spare(*call_key, open)).map(CallKey::map_key).collect();
    }

    /// Treats the spared streams like all others from now on.
    fn stop_sparing(&mut self, cause: StuckCause, open: &mut OpenCalls) {
        self.spared_until = None;
        for key in std::mem::take(&mut self.spared) {
            self.end_waiting_call(CallKey::from_map_key(key), cause, open);
        }
    }

    /// Ends the calls that another member can take over at once.
    fn end_waiting_calls(&self, cause: StuckCause, open: &mut OpenCalls) {
        for call_key in open.resources.calls.select(|_| true) {
            if !self.spares(call_key) {
                self.end_waiting_call(call_key, cause, open);
            }
        }
    }

    fn end_waiting_call(&self, call_key: CallKey, cause: StuckCause, open: &mut OpenCalls) {
        match open.resources.calls.get(call_key) {
            Some(
                CallState::Held(_)
                | CallState::Suspended(_)
                | CallState::Ready(_)
                | CallState::Password(_)
                | CallState::AwaitingAuth(_),
            ) => _ = open.with_call(call_key, |call| call.refuse(Some(cause))),
            Some(CallState::KeepAlive(_) | CallState::HealthWatch(_)) if !self.looks_gone() => {}
            Some(CallState::Watch(_) | CallState::KeepAlive(_) | CallState::HealthWatch(_)) => {
                seeded!(KeepStreamsWhileShedding, return);
                open.cut_short(call_key, &RpcError::with_cause(ApiError::Stuck, cause).into());
            }
            // The replica thread ends a forwarded call.
            Some(
                CallState::Scanning { .. }
                | CallState::Responding(_)
                | CallState::AwaitingReclaim(_)
                | CallState::Concurrency { .. }
                | CallState::Forwarded(_),
            )
            | None => {}
        }
    }

    /// Ends the calls whose time is up, because they have been spared or have waited for long enough.
    #[cold]
    fn end_overdue_calls(&mut self, now: Instant, cause: StuckCause, open: &mut OpenCalls) {
        if self.spared_until.is_some_and(|until| now >= until) {
            self.stop_sparing(cause, open);
        }
        if self.passed_at.is_some_and(|at| now.saturating_duration_since(at) < GRACE_PERIOD) {
            return;
        }
        for id in std::mem::take(&mut self.waits) {
            // The wait itself stays, because the outcome of a write must still leave the budget for proposals.
            if let Some(call_key) = open.resources.calls.find_wait(id).map(Wait::call_key)
                && !self.spares(call_key)
            {
                end_overdue_call(call_key, cause, open);
            }
        }
        let timed_out = RpcError::with_cause(ApiError::TimeoutStuck, cause).into();
        let waiters: Vec<CallKey> =
            open.resources.calls.awaiting_reclaim().map(|(call_key, _)| call_key).collect();
        waiters.into_iter().filter(|_| cause.is_disk()).for_each(|call_key| open.end(call_key, &timed_out));
        self.waits.extend(open.resources.calls.wait_ids());
        self.passed_at = Some(now);
    }
}

/// Returns whether a call is a client's request stream that has had a response and does not require a leader. The watch
/// of a `Lock` or `Campaign` call is not, because that call is unary.
fn can_spare(call_key: CallKey, open: &mut OpenCalls) -> bool {
    method_of(call_key, open).is_some_and(Method::has_request_stream)
        && !open.connections.is_internal_call(call_key.conn)
        && open.connections.server(call_key.conn).is_some_and(|server| {
            server.has_responded(call_key.call)
                && !server.metadata(call_key.call).is_some_and(Metadata::requires_leader)
        })
}

#[cold]
fn notify_health_watchers(is_serving: bool, open: &mut OpenCalls) {
    for call_key in open.resources.calls.select(|state| matches!(state, CallState::HealthWatch(_))) {
        if let Some(CallState::HealthWatch(watch)) = open.resources.calls.get_mut(call_key)
            && let Some(message) = watch.update(is_serving)
        {
            open.with_call(call_key, |call| call.apply(StreamAction::Message(message)));
        }
    }
}

/// Ends a call that has waited for one event of the replica for the whole grace period.
fn end_overdue_call(call_key: CallKey, cause: StuckCause, open: &mut OpenCalls) {
    // The member's own calls keep no client waiting, and some would stop the member if they failed.
    if method_of(call_key, open).is_none_or(|method| method == Method::Snapshot)
        || open.connections.is_member_call(call_key.conn)
    {
        return;
    }
    match open.resources.calls.get(call_key) {
        Some(CallState::Held(_) | CallState::Scanning { .. }) => {
            open.with_call(call_key, |call| call.refuse(Some(cause)));
        }
        _ => open.cut_short(call_key, &RpcError::with_cause(ApiError::TimeoutStuck, cause).into()),
    }
}

fn method_of(call_key: CallKey, open: &mut OpenCalls) -> Option<Method> {
    open.connections.server(call_key.conn)?.method(call_key.call).map(route::method_of)
}
