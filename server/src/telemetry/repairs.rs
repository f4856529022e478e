//! Logs and counts the repairs in which this member fetches lost data from the other members.
//!
//! Every kind of repair is reported in the same way: a warning when it starts, a reminder while it lasts, a
//! message when it completes, and the metrics `kontiki_repair_in_progress` and `kontiki_repairs_total`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use engine::replica::Replica;

use super::logging::Logger;
use super::metrics::Metrics;

/// The time between two reminders that a repair has not completed.
const REMINDER_INTERVAL: Duration = Duration::from_secs(30);

/// The data that a repair restores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RepairKind {
    /// Acknowledged entries or votes in a corrupt WAL.
    Wal,
}

impl RepairKind {
    const ALL: [RepairKind; 1] = [RepairKind::Wal];

    /// Returns the value of the label and of the log field `kind`.
    fn label(self) -> &'static str {
        match self {
            RepairKind::Wal => "wal",
        }
    }

    fn is_in_progress(self, replica: &Replica) -> bool {
        match self {
            RepairKind::Wal => replica.raft().is_recovering(),
        }
    }

    /// Returns what was lost, and how the member behaves until the repair has completed.
    fn description(self) -> &'static str {
        match self {
            RepairKind::Wal => {
                "the WAL has lost entries or votes that this member acknowledged. It does not vote or count \
                 toward a quorum until the leader has sent them again"
            }
        }
    }

    /// Returns what the operator should do if the repair does not complete.
    fn advice(self) -> &'static str {
        match self {
            RepairKind::Wal => {
                "The repair needs a leader, which the intact members must elect. Run `etcdctl endpoint \
                 status --cluster`, and start the members that are down. If no majority is intact, follow \
                 the disaster recovery guide"
            }
        }
    }
}

/// The times of a repair in progress.
#[derive(Clone, Copy, Debug)]
struct Repair {
    started_at: Instant,
    logged_at: Instant,
}

/// The repairs that were in progress at the last observation.
pub(crate) struct RepairLog {
    log: Logger,
    metrics: Arc<Metrics>,
    in_progress: [Option<Repair>; RepairKind::ALL.len()],
}

impl RepairLog {
    /// Creates the log, and exports the metrics of every kind with the value 0.
    pub fn new(log: Logger, metrics: Arc<Metrics>) -> RepairLog {
        for kind in RepairKind::ALL {
            metrics.repairs.with_label_values(&[kind.label()]);
            metrics.repair_in_progress.with_label_values(&[kind.label()]);
        }
        RepairLog { log, metrics, in_progress: Default::default() }
    }

    /// Reports the repairs that have started or completed since the previous call.
    pub fn observe(&mut self, now: Instant, replica: &Replica) {
        for kind in RepairKind::ALL {
            self.update(now, kind, kind.is_in_progress(replica));
        }
    }

    fn update(&mut self, now: Instant, kind: RepairKind, is_in_progress: bool) {
        let (repair, label) = (&mut self.in_progress[kind as usize], kind.label());
        match (repair.as_mut(), is_in_progress) {
            (None, true) => {
                *repair = Some(Repair { started_at: now, logged_at: now });
                self.metrics.repair_in_progress.with_label_values(&[label]).set(1.0);
                self.log
                    .warn("repair from peers started", &[("kind", &label), ("reason", &kind.description())]);
            }
            (Some(repair), true) if now >= repair.logged_at + REMINDER_INTERVAL => {
                repair.logged_at = now;
                self.log.warn(
                    "repair from peers has not completed yet",
                    &[("kind", &label), ("waited", &(now - repair.started_at)), ("advice", &kind.advice())],
                );
            }
            (Some(_), false) => {
                *repair = None;
                self.on_completed(kind);
            }
            (Some(_), true) | (None, false) => {}
        }
    }

    /// Reports that a repair has completed.
    pub fn on_completed(&self, kind: RepairKind) {
        self.metrics.repair_in_progress.with_label_values(&[kind.label()]).set(0.0);
        self.metrics.repairs.with_label_values(&[kind.label()]).inc();
        self.log.info("repair from peers completed", &[("kind", &kind.label())]);
    }
}
