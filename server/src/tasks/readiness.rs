//! Decides when a member that has just started may accept client connections.
//!
//! Until a member has caught up, its data and its users' permissions can be as old as its last checkpoint. As
//! in etcd, client connections wait in the listen backlog during that time.

use std::cell::Cell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use engine::replica::Replica;

use crate::context::ThreadContext;

/// The least election timeout from which the waits are derived.
const ELECTION_TIMEOUT_MIN: Duration = Duration::from_secs(1);

/// Maximum wait for this member's name and client URLs to be committed, in election timeouts. After that, the
/// member serves anyway: if the cause is a full disk, a client has to connect and delete data.
const REGISTRATION_TIMEOUTS: u32 = 5;

/// How long a member listens for the members of an earlier cluster, in election timeouts. They dial it at least
/// once a second, and then need a few round trips.
const EARLIER_CLUSTER_TIMEOUTS: u32 = 2;

/// Delay between two checks while catching up.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Tracks whether the member has caught up with the cluster since it started.
pub(crate) struct Readiness {
    context: Rc<ThreadContext<Replica>>,
    has_caught_up: Cell<bool>,
}

impl Readiness {
    pub(crate) fn new(context: Rc<ThreadContext<Replica>>) -> Readiness {
        Readiness { context, has_caught_up: Cell::new(false) }
    }

    /// Waits until everything that was committed before startup has been applied, and then until the
    /// membership lists this member's client URLs, from which clients take their endpoints.
    ///
    /// An empty member that `is_reachable` from other hosts and has founded a cluster alone first gives the
    /// members of an earlier cluster time to stop it.
    pub(crate) async fn catch_up(&self, is_reachable: bool, election_timeout: Duration) {
        let (runtime, election_timeout) = (self.context.runtime, election_timeout.max(ELECTION_TIMEOUT_MIN));
        // A quarantined or unverified member catches up when it has been repaired and verified. A handshake
        // can reveal the need for that during the read.
        let is_unusable = || {
            let replica = &self.context.state.borrow().store;
            replica.status().rejection().is_some() || replica.peers().stop_reason().is_some()
        };
        while is_unusable() || self.context.linearizable_read().await.is_err() || is_unusable() {
            self.context.next_tick().await;
        }
        // The member knows that it is alone only once it has applied its log.
        if is_reachable && self.context.state.borrow().store.peers().may_be_refounded() {
            self.context
                .log
                .info("listening for the members of an earlier cluster before serving an empty store", &[]);
            runtime.sleep(EARLIER_CLUSTER_TIMEOUTS * election_timeout).await;
            while is_unusable() {
                self.context.next_tick().await;
            }
        }
        let deadline = Instant::now() + REGISTRATION_TIMEOUTS * election_timeout;
        while !self.context.state.borrow().store.peers().is_registered() && Instant::now() < deadline {
            runtime.sleep(POLL_INTERVAL).await;
        }
        self.has_caught_up.set(true);
    }

    /// Returns whether client connections may be accepted. A member that has been removed, is quarantined
    /// or has an unverified import cannot catch up, but it accepts connections so that clients get an error
    /// instead of waiting.
    pub(crate) fn may_serve_clients(&self) -> bool {
        let replica = &self.context.state.borrow().store;
        self.has_caught_up.get()
            || replica.is_removed()
            || replica.mode().is_quarantined()
            || replica.integrity().is_verifying_import()
    }
}
