//! Waits for a reason to exit, and shuts the member down gracefully.
//!
//! A graceful shutdown is an optimization. Every acknowledged write is already in the WAL, so each step has a
//! time limit and may be cut short. The next start then only has more to replay.

use std::time::{Duration, Instant};

use datadir::DataDir;
use engine::replica::handshake::{Listing, StopReason};

use super::listeners::{self, ListenGuard};
use crate::config::Config;
use crate::conn::ConnectionHandler;
use crate::process::reexec::reexec_as;
use crate::process::signals::{Signal, Signals};
use crate::process::systemd;
use crate::telemetry::logging::Logger;
use crate::threads::ReplicaThread;

/// Time that calls in progress have to finish.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// Time limit for the calls in progress and the final checkpoint together. The limits of a leader transfer follow the
/// election timeout instead.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(4500);

/// How long a removed member keeps responding to its peers before it shuts down. etcd waits just as long.
const REMOVAL_GRACE_PERIOD: Duration = Duration::from_secs(1);

/// Delay between two checks of whether a step has finished.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The reason why a running member stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ExitReason {
    /// The process received SIGTERM or SIGINT.
    Signal(Signal),
    /// The member was removed from the cluster.
    Removed,
    /// A peer handshake has shown that the member must not take part in the cluster.
    Incompatible(StopReason),
}

/// Returns the reason to exit that comes from the cluster, if there is one.
fn cluster_exit_reason(thread: &ReplicaThread) -> Option<ExitReason> {
    let replica = &thread.context().state.borrow().store;
    if thread.context().is_store_closed.get() {
        // The peers repeat the reason in their handshakes with the new replica.
        None
    } else if let Some(reason) = replica.peers().stop_reason() {
        Some(ExitReason::Incompatible(reason))
    } else {
        replica.is_removed().then_some(ExitReason::Removed)
    }
}

/// Checks for a reason to exit on every timer tick, and returns the first one.
pub(super) async fn wait_for_exit_reason(thread: &ReplicaThread, signals: &Signals) -> ExitReason {
    loop {
        match signals.pending().map(ExitReason::Signal).or_else(|| cluster_exit_reason(thread)) {
            Some(reason) => return reason,
            None => thread.context().next_tick().await,
        }
    }
}

/// Gives up the unused data directory `dir`, and restarts the process under the IDs in `listing`. No client has been
/// served, so there is nothing to shut down.
fn start_over_as(listing: Listing, dir: &DataDir, log: &Logger) -> ! {
    log.warn(
        "this member started empty, but a cluster with data lists its peer URL under other IDs; restarting to \
         rejoin that cluster. To found a new cluster instead, first stop all members of the old one, and move every \
         data directory away",
        &[
            ("cluster-id", &format!("{:x}", listing.cluster)),
            ("local-member-id", &format!("{:x}", listing.member)),
        ],
    );
    log.flush();
    let error = dir.uncommit().map_or_else(|error| error.to_string(), |()| reexec_as(listing).to_string());
    log.exit("cannot restart the process. Start the member again", &[("error", &error)])
}

/// Logs `reason` and stops the member.
pub(super) async fn shut_down(
    thread: &ReplicaThread,
    reason: ExitReason,
    listeners: Vec<ListenGuard>,
    config: &Config,
    dir: &DataDir,
) {
    let log = &thread.context().log;
    match reason {
        ExitReason::Signal(signal) => {
            log.announce("received signal; shutting down", &[("signal", &signal.name())])
        }
        ExitReason::Incompatible(StopReason::TooOld(_)) => {
            log.warn("this release is too old for the cluster; shutting down", &[])
        }
        ExitReason::Incompatible(StopReason::Refounded { peer }) => log.warn(
            "a member of an earlier cluster has connected; shutting down",
            &[("remote-peer-id", &format!("{peer:x}"))],
        ),
        ExitReason::Incompatible(StopReason::Listed(listing)) => start_over_as(listing, dir, log),
        ExitReason::Removed => {
            let error = "the member has been permanently removed from the cluster";
            log.warn("server error", &[("error", &error)]);
            log.warn("data-dir used by this member must be removed", &[]);
            // The other members may still need a response from this one to complete the change.
            thread.context().runtime.sleep(REMOVAL_GRACE_PERIOD).await;
        }
    }
    let started_at = Instant::now();
    thread.context().state.borrow_mut().store.membership_mut().decline_leadership();
    listeners::close(listeners, thread.context().runtime).await;
    systemd::report(log, systemd::ServiceState::Stopping);
    log.info(
        "closing etcd server",
        &[("name", &config.name), ("data-dir", &config.data_dir.display().to_string())],
    );
    drain_calls(thread, started_at).await;
    if let (ExitReason::Signal(signal), true) = (reason, thread.context().is_store_closed.get()) {
        thread.context().state.borrow_mut().dispatcher.audit_open_calls();
        abandon_installation(log, signal);
    }
    let time_left = SHUTDOWN_TIMEOUT.saturating_sub(started_at.elapsed());
    transfer_leadership(thread).await;
    stop_replica(thread, Instant::now() + time_left).await;
    thread.context().state.borrow_mut().dispatcher.audit_open_calls();
    log.announce("closed etcd server", &[("name", &config.name)]);
}

/// Terminates the process while a blocking thread is installing a Raft snapshot. An ordinary exit would wait
/// for that thread.
fn abandon_installation(log: &Logger, signal: Signal) -> ! {
    log.info("stopping during the installation of a Raft snapshot; the next start completes it", &[]);
    log.flush();
    signal.terminate_process()
}

/// Stops accepting calls and waits for those in progress.
async fn drain_calls(thread: &ReplicaThread, started_at: Instant) {
    let context = thread.context();
    context.is_draining.set(true);
    thread.frontends.request_drain();
    context.state.borrow_mut().dispatcher.shutdown(started_at);
    context.wake();
    let is_drained = || thread.frontends.are_drained() && thread.handler.connections().is_drained();
    while started_at.elapsed() < DRAIN_TIMEOUT && !is_drained() {
        wait_for_replica(thread).await;
    }
}

/// Lets the replica run for a moment. Calls that lack a quorum fail instead of delaying the shutdown.
async fn wait_for_replica(thread: &ReplicaThread) {
    let context = thread.context();
    if !context.is_store_closed.get() {
        context.state.borrow_mut().store.stop_waiting_for_quorum();
    }
    context.wake();
    context.runtime.sleep(POLL_INTERVAL).await;
}

/// Transfers leadership to another voter if this member is the leader, so that the cluster does not have to
/// wait for an election timeout. After it has stepped down, the member stays until it knows the new leader,
/// which may need its vote.
async fn transfer_leadership(thread: &ReplicaThread) {
    let (context, started_at) = (thread.context(), Instant::now());
    let local_id = context.state.borrow().store.member();
    let local = format!("{local_id:x}");
    let log_failure = |error: &str| {
        context.log.warn("leadership transfer failed", &[("local-member-id", &local), ("error", &error)]);
    };
    // The replica gives each voter half an election timeout. This limit is for the election that one of them starts.
    let election_time_max = context.state.borrow().store.config().stuck_timeout();
    let (mut last_transferee, mut attempted_at) = (None, started_at);
    let new_leader = loop {
        let (transferee, leader) = {
            let replica = &mut context.state.borrow_mut().store;
            (replica.membership_mut().transfer_before_shutdown(Instant::now()), replica.raft().leader())
        };
        match (transferee, leader) {
            (None, _) if last_transferee.is_none() => return,
            (None, Some(leader)) if leader != local_id => break leader,
            (None, Some(_)) => return log_failure("no other voter was able to become leader"),
            (Some(next), _) if transferee != last_transferee => {
                last_transferee = transferee;
                attempted_at = Instant::now();
                context.wake();
                context.log.info(
                    "leadership transfer starting",
                    &[
                        ("local-member-id", &local),
                        ("current-leader-member-id", &local),
                        ("transferee-member-id", &format!("{next:x}")),
                    ],
                );
            }
            _ => {}
        }
        if attempted_at.elapsed() > election_time_max {
            return log_failure("timed out waiting for another member to become leader");
        }
        context.runtime.sleep(POLL_INTERVAL).await;
    };
    context.log.info(
        "leadership transfer finished",
        &[
            ("local-member-id", &local),
            ("old-leader-member-id", &local),
            ("new-leader-member-id", &format!("{new_leader:x}")),
            ("took", &started_at.elapsed()),
        ],
    );
}

/// Has the replica seal the WAL and write a final checkpoint, and waits for that until `deadline`.
async fn stop_replica(thread: &ReplicaThread, deadline: Instant) {
    let context = thread.context();
    // A received snapshot replaces the store at the next start, so no checkpoint is needed then.
    let is_stopped = || {
        let replica = &context.state.borrow().store;
        replica.is_stopped() || replica.needs_reopen()
    };
    context.state.borrow_mut().store.stop();
    thread.disk_io.update_checkpoint_urgency();
    while Instant::now() < deadline && !is_stopped() {
        wait_for_replica(thread).await;
    }
    if !is_stopped() {
        context.log.warn("timed out writing the final checkpoint; the next start will replay the WAL", &[]);
    }
}
