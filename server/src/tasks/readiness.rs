//! Decides when a member that has just started may accept client connections.
//!
//! Until a member has caught up, its data and its users' permissions can be as old as its last checkpoint. As
//! in etcd, client connections wait in the listen backlog during that time.
//!
//! A member *publishes* its name and client URLs by recording them in the cluster's membership.

use std::cell::Cell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use engine::replica::Replica;

use crate::context::ThreadContext;

/// Maximum wait for this member's name and client URLs to be committed. After that, the member serves anyway:
/// if the cause is a full disk, a client has to connect and delete data.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(5);

/// Delay between two checks while catching up.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Tracks whether the member has caught up with the cluster since it started.
pub(crate) struct Readiness {
    context: Rc<ThreadContext<Replica>>,
    has_caught_up: Cell<bool>,
}

impl Readiness {
    pub fn new(context: Rc<ThreadContext<Replica>>) -> Readiness {
        Readiness { context, has_caught_up: Cell::new(false) }
    }

    /// Waits until everything that was committed before startup has been applied, and then until the
    /// membership lists this member's client URLs, from which clients take their endpoints.
    pub async fn catch_up(&self) {
        let runtime = self.context.runtime;
        // A quarantined or unverified member catches up when it has been repaired or verified.
        let is_unusable = || self.context.state.borrow().store.status().rejection().is_some();
        while is_unusable() || self.context.linearizable_read().await.is_err() {
            self.context.next_tick().await;
        }
        let started_at = Instant::now();
        while !self.context.state.borrow().store.is_registered() && started_at.elapsed() < PUBLISH_TIMEOUT {
            runtime.sleep(POLL_INTERVAL).await;
        }
        self.has_caught_up.set(true);
    }

    /// Returns whether client connections may be accepted. A member that has been removed, is quarantined
    /// or is unverified cannot catch up, but it accepts connections so that clients get an error instead of
    /// waiting.
    pub fn may_serve_clients(&self) -> bool {
        let replica = &self.context.state.borrow().store;
        self.has_caught_up.get() || replica.is_removed() || replica.status().rejection().is_some()
    }
}
