//! Observes the replica on behalf of logs, metrics and health checks.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use engine::replica::{Direction, EndedTransfer, Replica};

use crate::context::ThreadContext;
use crate::telemetry::cluster_events::ClusterEventLog;
use crate::telemetry::rate_limit::LogRateLimiter;
use crate::telemetry::repairs::RepairLog;
use crate::telemetry::status::ReplicaStatus;
use crate::telemetry::transfers::TransferLog;

/// Maximum number of peers for which a lack of disk space is logged per minute.
const SHORTAGES_MAX: usize = 8;

/// Logs changes of the replica's state, and provides its [`ReplicaStatus`].
pub(crate) struct ReplicaMonitor {
    context: Rc<ThreadContext<Replica>>,
    events: RefCell<ClusterEventLog>,
    repairs: RefCell<RepairLog>,
    transfers: RefCell<TransferLog>,
    /// The last status of the replica that the current one has replaced.
    replaced: RefCell<Option<ReplicaStatus>>,
    /// Whether it has been logged that the current replica could not lock its index in memory.
    has_logged_lock_failure: Cell<bool>,
    /// Limits the warnings about snapshots that do not fit, by peer.
    shortages: RefCell<LogRateLimiter<u64>>,
}

impl ReplicaMonitor {
    pub(crate) fn new(context: Rc<ThreadContext<Replica>>) -> ReplicaMonitor {
        let events = ClusterEventLog::new(context.log.clone(), &context.state.borrow().store);
        let repairs = RepairLog::new(context.log.clone(), Arc::clone(&context.metrics.shared));
        ReplicaMonitor {
            context,
            events: RefCell::new(events),
            repairs: RefCell::new(repairs),
            transfers: RefCell::default(),
            replaced: RefCell::default(),
            has_logged_lock_failure: Cell::new(false),
            shortages: RefCell::new(LogRateLimiter::new(SHORTAGES_MAX)),
        }
    }

    /// Logs and counts what has happened since the previous call. The event loop calls this in every
    /// iteration.
    pub(crate) fn observe(&self, now: Instant, replica: &mut Replica) {
        let metrics = &self.context.metrics;
        replica
            .leases_mut()
            .take_granted_ttls()
            .into_iter()
            .for_each(|ttl| metrics.lease_ttl.observe(ttl as f64));
        while let Some(transfer) = replica.poll_ended_transfer() {
            metrics.peers.on_transfer_ended(now, &transfer);
            self.report_shortage(now, &transfer);
            self.transfers.borrow_mut().on_ended(now, &transfer, &self.context.log);
        }
        for transfer in replica.snapshot_transfers(now) {
            self.transfers.borrow_mut().observe(now, &transfer, &self.context.log);
        }
        let has_lock_failed = replica.store().pages().has_lock_failed();
        if !self.has_logged_lock_failure.replace(has_lock_failed) && has_lock_failed {
            self.context.log.error(
                "--memory-mlock: the index has outgrown the limit on locked memory, so a part of it can be \
                 swapped out. Raise the limit (ulimit -l, LimitMEMLOCK=) before the member starts again",
                &[],
            );
        }
        self.repairs.borrow_mut().observe(now, replica);
        if self.events.borrow_mut().observe(replica) {
            metrics.shared.leader_changes.inc();
        }
    }

    /// Logs that `transfer` has failed for lack of disk space, if it has.
    fn report_shortage(&self, now: Instant, transfer: &EndedTransfer) {
        let Some(shortage) = transfer.shortage else { return };
        let message = match transfer.direction {
            Direction::Send => {
                "a snapshot does not fit on the disk of a member, which cannot catch up until disk space is freed there"
            }
            Direction::Receive => {
                "the leader's snapshot does not fit on this disk, so this member cannot catch up. \
                 Free space on the disk, or enlarge it"
            }
        };
        if self.shortages.borrow_mut().check(now, transfer.peer.0).is_some() {
            let peer = format!("{:x}", transfer.peer);
            self.context.log.warn(
                message,
                &[
                    ("remote-peer-id", &peer),
                    ("needed-bytes", &shortage.needed_bytes),
                    ("free-bytes", &shortage.free_bytes),
                ],
            );
        }
    }

    /// Prepares for a new replica, whose counters start at zero. The old one must still be in place.
    pub(crate) fn on_replacing(&self) {
        self.replaced.replace(Some(self.status()));
        self.transfers.take();
        self.events.borrow_mut().on_replica_replaced();
        self.repairs.borrow_mut().on_replica_replaced();
    }

    /// Captures the current status. It must not be called from within an event-loop iteration.
    pub(crate) fn status(&self) -> ReplicaStatus {
        let state = self.context.state.borrow();
        let mut status = ReplicaStatus::capture(&state.store, &state.dispatcher);
        if let Some(replaced) = &*self.replaced.borrow() {
            status.add_counters(replaced);
        }
        status
    }
}
