//! Logs and counts the repairs in which this member fetches lost data from the other members, and the
//! passes of the scrub that looks for such loss.
//!
//! Every kind of repair is reported in the same way: a warning when it starts, a reminder while it lasts, a
//! message when it completes, and the metrics `kontiki_repair_in_progress` and `kontiki_repairs_total`.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use engine::replica::{RESTORE_ADVICE, Replica};

use super::logging::Logger;
use super::metrics::Metrics;

/// The time between two reminders that a repair has not completed.
const REMINDER_INTERVAL: Duration = Duration::from_secs(30);

const UNVERIFIED: &str =
    "this member has its data again, and serves once it has compared it with another member's";

const VERIFICATION_NEED: &str = "The comparison needs a quorum of members that are up to date";

/// The data that a repair restores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RepairKind {
    /// Acknowledged entries or votes in a corrupt WAL.
    Wal,
    /// A damaged index or history.
    Store,
}

impl RepairKind {
    const ALL: [RepairKind; 2] = [RepairKind::Wal, RepairKind::Store];

    /// Returns the value of the label and of the log field `kind`.
    fn label(self) -> &'static str {
        match self {
            RepairKind::Wal => "wal",
            RepairKind::Store => "store",
        }
    }

    /// Returns what was lost, and how the member behaves until the repair has completed.
    fn description(self) -> &'static str {
        match self {
            RepairKind::Store => {
                "the index or the history is damaged. This member rejects client requests until a snapshot \
                 from another member has replaced both"
            }
            RepairKind::Wal => {
                "the WAL has lost entries or votes that this member acknowledged. It does not vote or count \
                 toward a quorum until the leader has sent them again"
            }
        }
    }

    /// Returns what the repair needs in order to complete.
    fn need(self) -> &'static str {
        match self {
            RepairKind::Store => {
                "The repair needs a member with intact data, and disk space for a second copy of the database"
            }
            RepairKind::Wal => "The repair needs a leader, which the intact members must elect",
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
    scrub_passes: u64,
}

impl RepairLog {
    /// Creates the log, and exports the metrics of every kind with the value 0.
    pub(crate) fn new(log: Logger, metrics: Arc<Metrics>) -> RepairLog {
        for kind in RepairKind::ALL {
            metrics.repairs.with_label_values(&[kind.label()]);
            metrics.repair_in_progress.with_label_values(&[kind.label()]);
        }
        RepairLog { log, metrics, in_progress: Default::default(), scrub_passes: 0 }
    }

    /// Prepares for a new replica, which counts the passes of its scrub from zero.
    pub(crate) fn on_replica_replaced(&mut self) {
        self.scrub_passes = 0;
    }

    /// Reports the repairs that have started or completed since the previous call.
    pub(crate) fn observe(&mut self, now: Instant, replica: &Replica) {
        self.observe_scrub(replica);
        // A repair lasts until its result is verified. After a restart, its kind is no longer known.
        let is_verifying = replica.integrity().is_verifying_repair();
        let is_open = |kind: RepairKind| self.in_progress[kind as usize].is_some();
        let wal = replica.raft().is_recovering() || (is_verifying && is_open(RepairKind::Wal));
        let store = replica.mode().is_quarantined() || (is_verifying && (is_open(RepairKind::Store) || !wal));
        let has_data = !replica.raft().is_recovering() && !replica.mode().is_quarantined();
        self.update(now, RepairKind::Wal, wal, has_data);
        self.update(now, RepairKind::Store, store, has_data);
    }

    /// Reports a change of the repair `kind`. If the member `has_data`, only its verification remains.
    fn update(&mut self, now: Instant, kind: RepairKind, is_in_progress: bool, has_data: bool) {
        let (reason, need) =
            if has_data { (UNVERIFIED, VERIFICATION_NEED) } else { (kind.description(), kind.need()) };
        let (repair, label) = (&mut self.in_progress[kind as usize], kind.label());
        match (repair.as_mut(), is_in_progress) {
            (None, true) => {
                *repair = Some(Repair { started_at: now, logged_at: now });
                self.metrics.repair_in_progress.with_label_values(&[label]).set(1.0);
                self.log.warn("repair from peers started", &[("kind", &label), ("reason", &reason)]);
            }
            (Some(repair), true) if now >= repair.logged_at + REMINDER_INTERVAL => {
                repair.logged_at = now;
                let advice = format!(
                    "{need}. Start the members that are down. If no majority is sound, {RESTORE_ADVICE}"
                );
                self.log.warn(
                    "repair from peers has not completed yet",
                    &[("kind", &label), ("waited", &(now - repair.started_at)), ("advice", &advice)],
                );
            }
            (Some(_), false) => {
                *repair = None;
                self.metrics.repair_in_progress.with_label_values(&[label]).set(0.0);
                count(&self.metrics, kind);
                self.log.info("repair from peers completed", &[("kind", &label)]);
            }
            (Some(_), true) | (None, false) => {}
        }
    }

    /// Reports a pass of the scrub that has completed since the previous call.
    fn observe_scrub(&mut self, replica: &Replica) {
        let passes = replica.integrity().scrub_passes();
        if self.scrub_passes != passes {
            self.scrub_passes = passes;
            let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
            self.metrics.scrub_last_completed.set(now.as_secs() as f64);
            self.log.info("scrub completed; the index and the history are intact", &[]);
        }
    }
}

/// Counts a completed repair.
pub(crate) fn count(metrics: &Metrics, kind: RepairKind) {
    metrics.repairs.with_label_values(&[kind.label()]).inc();
}
