//! Decides when to end the streams that require a leader when the member has been without one for too long.
//!
//! A client sets the `hasleader` header so that it does not stay attached to a member that is cut off from
//! its cluster. Admission rejects a new call with that header while there is no leader. This module handles
//! the calls that are already open. As in etcd, it applies to every streaming method and to no unary one.

use std::time::{Duration, Instant};

use net::grpc;

use crate::connections::Transport;
use crate::route::{ROUTES, RpcKind};

/// Interval between passes over the call table while the leader is lost. Later passes find the streams that
/// were in the middle of a message, or that another thread had admitted just before.
const PASS_INTERVAL: Duration = Duration::from_millis(100);

/// Tracks how long the member has been without a leader.
#[derive(Debug, Default)]
pub(crate) struct LeaderCheck {
    leaderless_since: Option<Instant>,
    /// Time of the last pass over the call table. It is set only while the leader counts as lost.
    passed_at: Option<Instant>,
}

impl LeaderCheck {
    /// Returns whether a pass over the call table is due, because there has been no leader for `timeout`.
    pub(crate) fn poll(&mut self, now: Instant, has_leader: bool, timeout: Duration) -> bool {
        if has_leader {
            *self = LeaderCheck::default();
            return false;
        }
        let since = *self.leaderless_since.get_or_insert(now);
        let is_due = now.saturating_duration_since(since) > timeout
            && self.passed_at.is_none_or(|at| now.saturating_duration_since(at) >= PASS_INTERVAL);
        if is_due {
            self.passed_at = Some(now);
        }
        is_due
    }

    /// Returns whether the member has been without a leader for longer than an election takes.
    pub(crate) fn is_leader_lost(&self) -> bool {
        self.passed_at.is_some()
    }

    /// Returns whether a call must end with `etcdserver: no leader` now. A call first completes the message
    /// that it is sending, because the client would otherwise see a reset instead of the status.
    pub(crate) fn must_end(&self, call: grpc::CallHandle, server: &mut Transport) -> bool {
        self.is_leader_lost()
            && server.metadata(call).is_some_and(grpc::Metadata::requires_leader)
            && server.method(call).is_some_and(|method| ROUTES[usize::from(method.0)].kind != RpcKind::Unary)
            && !server.is_sending_message(call)
    }
}
