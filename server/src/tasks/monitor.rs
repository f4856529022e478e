//! Observes the replica on behalf of logs, metrics and health checks.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use engine::replica::Replica;

use crate::context::ThreadContext;
use crate::telemetry::cluster_events::ClusterEventLog;
use crate::telemetry::repairs::RepairLog;
use crate::telemetry::status::ReplicaStatus;

/// Logs changes of the replica's state, and provides its [`ReplicaStatus`].
pub(crate) struct ReplicaMonitor {
    context: Rc<ThreadContext<Replica>>,
    events: RefCell<ClusterEventLog>,
    repairs: RefCell<RepairLog>,
}

impl ReplicaMonitor {
    pub fn new(context: Rc<ThreadContext<Replica>>) -> ReplicaMonitor {
        let events = ClusterEventLog::new(context.log.clone(), &context.state.borrow().store);
        let repairs = RepairLog::new(context.log.clone(), Arc::clone(&context.metrics.shared));
        ReplicaMonitor { context, events: RefCell::new(events), repairs: RefCell::new(repairs) }
    }

    /// Logs and counts what has happened since the previous call. The event loop calls this in every
    /// iteration.
    pub fn observe(&self, now: Instant, replica: &mut Replica) {
        let metrics = &self.context.metrics;
        replica.lessor_mut().take_ttls().into_iter().for_each(|ttl| metrics.lease_ttl.observe(ttl as f64));
        self.context.damage.observe(replica);
        self.repairs.borrow_mut().observe(now, replica);
        if self.events.borrow_mut().observe(now, replica) {
            metrics.shared.leader_changes.inc();
        }
    }

    /// Captures the current status. It must not be called from within an event-loop iteration.
    pub fn status(&self) -> ReplicaStatus {
        let state = self.context.state.borrow();
        ReplicaStatus::capture(&state.store, &state.dispatcher, self.events.borrow().is_disk_full())
    }
}
