//! Installs a Raft snapshot by reopening the replica inside its process, while clients stay connected.
//!
//! The steps are those of the server (`server/src/lifecycle/reopen.rs`). The replica is closed and every
//! dispatcher is suspended. Once the disk is idle, the data directory is opened again. The dispatchers resume
//! when the new replica has applied as much as the old one. The process can crash at any of these steps.

use std::time::Duration;

use super::{Process, ProcessEvent, RunError, World};
use crate::coverage::CoveragePoint;
use crate::scheduler_checker::SchedulerChecker;

/// The possible upper bounds on the time that opening the data directory takes, in microseconds.
const OPEN_US_MAX: [u64; 3] = [10, 3_000, 100_000];

/// The progress of a process in replacing its replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReopenStage {
    /// The replica is running, and the dispatchers use it.
    Serving,
    /// The replica is closed. Its disk operations must complete, and the frontend threads must suspend.
    Closing,
    /// The replica is closed, and a `ProcessEvent::Reopen` is in the queue.
    Opening,
    /// The new replica is running, and the dispatchers are still suspended.
    Resuming,
}

impl Process {
    /// Returns whether the replica has been closed, so that the event loop no longer runs it.
    pub(super) fn is_closed(&self) -> bool {
        matches!(self.stage, ReopenStage::Closing | ReopenStage::Opening)
    }
}

impl World {
    /// Takes the next step of replacing the selected node's replica, if one is due. Returns whether it has
    /// taken one.
    pub(super) fn advance_reopen(&mut self) -> Result<bool, RunError> {
        let stage_before = self.process().stage;
        if !self.process().is_closed() && self.replica().needs_reopen() {
            self.close_replica();
        }
        let is_disk_idle = self.disk().in_flight().is_empty() && !self.process().is_wal_blocked;
        let process = self.process();
        match process.stage {
            ReopenStage::Closing if is_disk_idle && process.frontends.iter().all(|one| !one.must_suspend) => {
                process.stage = ReopenStage::Opening;
                let us_max = OPEN_US_MAX[self.service_rng.below(OPEN_US_MAX.len() as u64) as usize];
                let after = Duration::from_micros(self.service_rng.below(us_max));
                self.schedule_in_process(after, ProcessEvent::Reopen);
            }
            ReopenStage::Resuming => self.try_resume()?,
            _ => {}
        }
        Ok(self.process().stage != stage_before)
    }

    fn close_replica(&mut self) {
        self.trace.record(format_args!(
            "{} node {} closes its replica\n",
            self.now.as_micros(),
            self.selected
        ));
        self.probe_snapshot_received();
        let process = self.process();
        process.stage = ReopenStage::Closing;
        process.served_index = process.served_index.max(process.replica.published().index);
        process.threads[0].dispatcher.suspend();
        process.new_views.clear();
        for index in 0..process.frontends.len() {
            let frontend = &mut self.process().frontends[index];
            frontend.must_suspend = true;
            frontend.new_view = None;
            self.wake_frontend(index);
        }
    }

    /// Opens the data directory and replaces the closed replica. The process exits if that fails.
    pub(super) fn reopen_replica(&mut self) -> Result<(), RunError> {
        self.checker.stats.snapshots_installed += 1;
        self.probe_exit(false);
        let mut replica =
            self.open_replica(true).inspect_err(|_| self.end_process("cannot reopen its replica"))?;
        let (now, process) = (self.now(), self.process());
        replica.inherit(now, &mut process.replica);
        process.replica = replica;
        process.checkpoint_job = None;
        process.stage = ReopenStage::Resuming;
        process.inspection.is_call_lost = true;
        process.threads[0].scheduler_checker = SchedulerChecker::default();
        self.on_replica_dropped();
        self.on_replica_opened()
    }

    /// Resumes the dispatchers, unless the new replica is not ready for that yet.
    fn try_resume(&mut self) -> Result<(), RunError> {
        let now = self.now();
        let Process { replica, threads, frontends, new_views, served_index, stage, calls, .. } =
            self.process();
        if replica.published().index < *served_index && !replica.mode().is_quarantined() {
            return Ok(());
        }
        while new_views.len() < frontends.len()
            && let Some(view) = replica.add_read_view()?
        {
            new_views.push(view);
        }
        if new_views.len() < frontends.len() || !threads[0].dispatcher.resume(now, replica)? {
            return Ok(());
        }
        *stage = ReopenStage::Serving;
        let has_calls = !calls.is_empty();
        for (index, view) in std::mem::take(new_views).into_iter().enumerate() {
            self.process().frontends[index].new_view = Some(view);
            self.wake_frontend(index);
        }
        if has_calls {
            self.record_coverage(CoveragePoint::CallWaitedForSnapshot);
        }
        Ok(())
    }
}
