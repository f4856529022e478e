//! Decides when a member that has just started serves clients, and when it stops making them wait.
//!
//! This module only sets the member's [`StartupPhase`], which the dispatchers and the connections then apply.

use std::rc::Rc;
use std::time::{Duration, Instant};

use engine::replica::Replica;
use engine::replica::view::StartupPhase;

use crate::context::ThreadContext;

/// The least election timeout from which the waits are derived.
const ELECTION_TIMEOUT_MIN: Duration = Duration::from_secs(1);

/// Maximum wait for this member's name and client URLs to be committed, in election timeouts. After that, the
/// member serves anyway: if the cause is a full disk, a client has to connect and delete data.
const REGISTRATION_TIMEOUTS: u32 = 5;

/// How long a member listens for the members of an earlier cluster, in election timeouts. They dial it at least
/// once a second, and then need a few round trips.
const EARLIER_CLUSTER_TIMEOUTS: u32 = 2;

/// How long a member is without a leader before it refuses calls, in election timeouts. An election begins within two
/// of them, so a restart of the whole cluster has time for a second one.
const LEADERLESS_TIMEOUTS: u32 = 4;

/// Delay between two checks while catching up.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Makes a starting member refuse calls once it has been without a leader for too long. It continues to refuse them
/// when it finds a leader, so that the clients that have connected by then do not wait while it catches up.
pub(crate) async fn watch_for_leader(context: Rc<ThreadContext<Replica>>, election_timeout: Duration) {
    let limit = LEADERLESS_TIMEOUTS * election_timeout.max(ELECTION_TIMEOUT_MIN);
    let mut leader_seen_at = Instant::now();
    while context.state.borrow().store.status().startup == StartupPhase::Starting {
        if context.state.borrow().store.raft().leader().is_some() {
            leader_seen_at = Instant::now();
        } else if leader_seen_at.elapsed() >= limit {
            context.state.borrow_mut().store.set_startup_phase(StartupPhase::Waiting);
        }
        context.next_tick().await;
    }
}

/// Waits until everything that was committed before startup has been applied, and then until the
/// membership lists this member's client URLs, from which clients take their endpoints. The member then serves.
///
/// An empty member that `is_reachable` from other hosts and has founded a cluster alone first gives the
/// members of an earlier cluster time to stop it.
pub(crate) async fn catch_up(
    context: &ThreadContext<Replica>,
    is_reachable: bool,
    election_timeout: Duration,
) {
    let (runtime, election_timeout) = (context.runtime, election_timeout.max(ELECTION_TIMEOUT_MIN));
    // A quarantined or unverified member catches up when it has been repaired and verified. A handshake
    // can reveal the need for that during the read.
    let is_unusable = || {
        let replica = &context.state.borrow().store;
        replica.status().rejection().is_some() || replica.peers().stop_reason().is_some()
    };
    while is_unusable() || context.linearizable_read().await.is_err() || is_unusable() {
        // The clients of a switch are waiting for the verification, which usually ends well before the next tick.
        if is_verifying_import(&context.state.borrow().store) {
            runtime.sleep(POLL_INTERVAL).await;
        } else {
            context.next_tick().await;
        }
    }
    // The member knows that it is alone only once it has applied its log.
    if is_reachable && context.state.borrow().store.peers().may_be_refounded() {
        context
            .log
            .info("listening for the members of an earlier cluster before serving an empty store", &[]);
        runtime.sleep(EARLIER_CLUSTER_TIMEOUTS * election_timeout).await;
        while is_unusable() {
            context.next_tick().await;
        }
    }
    let deadline = Instant::now() + REGISTRATION_TIMEOUTS * election_timeout;
    while !context.state.borrow().store.peers().is_registered() && Instant::now() < deadline {
        runtime.sleep(POLL_INTERVAL).await;
    }
    context.state.borrow_mut().store.set_startup_phase(StartupPhase::Serving);
    context.wake();
}

/// Returns whether `replica` was imported from etcd, and has the peers that it needs to verify its store.
fn is_verifying_import(replica: &Replica) -> bool {
    replica.integrity().is_verifying_import() && replica.peers().voters_missing_for_quorum() == 0
}
