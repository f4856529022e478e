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
//! | `Watch` | It ends with `UNAVAILABLE`, on which clients resume. A new stream ends at its first request. |
//! | `LeaseKeepAlive` | It continues, because renewals need no disk. It ends if one is overdue, like a write. |
//! | A write that has been proposed | It fails with an unknown outcome unless it completes within [`GRACE_PERIOD`]. |
//! | A scan or a streamed response | It continues, unless one read from the disk takes longer than that. |
//! | It waits for reclaim. | It fails with an unknown outcome if the disk is at fault. |
//! | `Snapshot` | It continues, because it may be the last copy of this member's data. |
//! | `Health/Watch` | It reports the change, and stays open. |
//! | A lock or an election | It fails when its current step does. |

use std::time::{Duration, Instant};

use engine::error::ApiError;
use engine::replica::{CallId, StuckCause};
use storage::seeded;

use crate::calls::lifecycle::OpenCalls;
use crate::calls::table::CallState;
use crate::error::RpcError;
use crate::forward::Forwarder;
use crate::ids::CallKey;
use crate::route::{self, Method};
use crate::rpc::StreamAction;

/// The time for which a call may still wait for the replica. A member whose disk hangs can often complete a write
/// with the help of the others, which takes a few round trips.
const GRACE_PERIOD: Duration = Duration::from_millis(500);

/// Tracks whether the member sheds its clients, as far as the dispatcher of one thread has acted on it.
#[derive(Debug, Default)]
pub(crate) struct Shedding {
    cause: Option<StuckCause>,
    /// The time of the last pass over the waits. It is set only while the member sheds.
    passed_at: Option<Instant>,
    /// The waits that existed at that time.
    waits: Vec<CallId>,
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

    /// Acts on the current `cause` of the replica. The dispatcher calls this in every iteration, while no
    /// connection is in use.
    #[inline]
    pub(crate) fn advance(&mut self, now: Instant, cause: Option<StuckCause>, open: &mut OpenCalls) {
        if cause.is_some() || self.cause.is_some() {
            self.shed(now, cause, open);
        }
    }

    /// Ends the forwarded calls of a frontend thread in place of the replica thread, which is blocked. Their outcome
    /// is unknown. Snapshots continue.
    pub(crate) fn end_forwarded_calls(&self, open: &mut OpenCalls) {
        let Some(cause) = self.cause else { return };
        for call_key in open.calls.select(|state| matches!(state, CallState::Forwarded(_))) {
            end_overdue_call(call_key, cause, open);
        }
        // A full backlog would keep this thread from reading its connections.
        open.forwarder.iter_mut().for_each(Forwarder::purge);
    }

    #[cold]
    fn shed(&mut self, now: Instant, cause: Option<StuckCause>, open: &mut OpenCalls) {
        if self.cause != cause {
            *self = Shedding { cause, ..Shedding::default() };
            if self.looks_gone() {
                open.connections.shut_down_grpc(now);
            }
            notify_health_watchers(cause.is_none(), open);
            cause.into_iter().for_each(|cause| end_waiting_calls(cause, self.looks_gone(), open));
        }
        if let Some(cause) = cause
            && self.passed_at.is_none_or(|at| now.saturating_duration_since(at) >= GRACE_PERIOD)
        {
            for id in std::mem::take(&mut self.waits) {
                // The wait itself stays, because the outcome of a write must still leave the budget for proposals.
                if let Some(wait) = open.calls.find_wait(id) {
                    end_overdue_call(wait.call_key(), cause, open);
                }
            }
            let timed_out = RpcError::with_cause(ApiError::TimeoutStuck, cause).into();
            let waiters: Vec<CallKey> = open.calls.awaiting_reclaim().map(|(call_key, _)| call_key).collect();
            waiters
                .into_iter()
                .filter(|_| cause.is_disk())
                .for_each(|call_key| open.end(call_key, &timed_out));
            self.waits.extend(open.calls.wait_ids());
            self.passed_at = Some(now);
        }
    }
}

fn notify_health_watchers(is_serving: bool, open: &mut OpenCalls) {
    for call_key in open.calls.select(|state| matches!(state, CallState::HealthWatch(_))) {
        if let Some(CallState::HealthWatch(watch)) = open.calls.get_mut(call_key)
            && let Some(message) = watch.update(is_serving)
        {
            open.with_call(call_key, |open, server| {
                open.apply(call_key, StreamAction::Message(message), server)
            });
        }
    }
}

/// Ends the calls that another member can take over at once.
fn end_waiting_calls(cause: StuckCause, looks_gone: bool, open: &mut OpenCalls) {
    let stuck = RpcError::with_cause(ApiError::Stuck, cause).into();
    for call_key in open.calls.select(|_| true) {
        match open.calls.get(call_key) {
            Some(
                CallState::Held(_)
                | CallState::Suspended(_)
                | CallState::Ready(_)
                | CallState::Password(_)
                | CallState::AwaitingAuth(_),
            ) => _ = open.with_call(call_key, |open, server| open.refuse(call_key, Some(cause), server)),
            Some(CallState::KeepAlive(_) | CallState::HealthWatch(_)) if !looks_gone => {}
            Some(CallState::Watch(_) | CallState::KeepAlive(_) | CallState::HealthWatch(_)) => {
                seeded!(KeepStreamsWhileShedding, continue);
                open.cut_short(call_key, &stuck);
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
}

/// Ends a call that has waited for one event of the replica for the whole grace period.
fn end_overdue_call(call_key: CallKey, cause: StuckCause, open: &mut OpenCalls) {
    // The member's own calls keep no client waiting, and some would stop the member if they failed.
    if method_of(call_key, open).is_none_or(|method| method == Method::Snapshot)
        || open.connections.is_member_call(call_key.conn)
    {
        return;
    }
    match open.calls.get(call_key) {
        Some(CallState::Held(_) | CallState::Scanning { .. }) => {
            open.with_call(call_key, |open, server| open.refuse(call_key, Some(cause), server));
        }
        _ => open.cut_short(call_key, &RpcError::with_cause(ApiError::TimeoutStuck, cause).into()),
    }
}

fn method_of(call_key: CallKey, open: &mut OpenCalls) -> Option<Method> {
    open.connections.server(call_key.conn)?.method(call_key.call).map(route::method_of)
}
