//! Makes the work of a replica thread take simulated time, in the runs that set
//! [`Settings::unit_time`](crate::settings::Settings::unit_time).
//!
//! After an iteration the thread is *busy* for as long as its work would take. Messages and disk completions still
//! arrive, but the thread's timers wait, and it reads, applies and sends nothing until its next iteration. Frontend
//! threads take no time, which is the worst case for the replica thread.

use std::time::Duration;

use storage::sched::Wakeup;

use super::World;

/// The time that the replica thread of one process has spent on work.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct WorkTime {
    /// The simulated time at which the last iteration ends.
    pub busy_until: Duration,
    /// The units of all iterations so far.
    total_units: u64,
    /// The units of the longest iteration since [`World::take_longest_iteration_units`].
    longest_units: u64,
}

impl World {
    /// Makes the selected node's replica thread busy with the work of the iteration that has just run.
    pub(super) fn spend_work_time(&mut self) {
        let (Some(unit_time), now) = (self.settings.unit_time, self.now) else { return };
        let process = self.process();
        let (total_units, time) = (process.threads[0].work_units(), &mut process.work_time);
        let units = total_units - std::mem::replace(&mut time.total_units, total_units);
        time.longest_units = time.longest_units.max(units);
        time.busy_until = now + unit_time * u32::try_from(units).unwrap_or(u32::MAX);
    }

    /// Returns whether the selected node's replica thread is busy. If so, it runs an iteration when it is free.
    pub(super) fn defer_iteration_if_busy(&mut self) -> bool {
        let busy_until = self.process().work_time.busy_until;
        let is_busy = self.now < busy_until;
        if is_busy {
            self.schedule_iteration(Wakeup::Now);
        }
        is_busy
    }

    /// Returns the units of the longest iteration of any replica thread since the previous call.
    pub fn take_longest_iteration_units(&mut self) -> u64 {
        let processes = self.nodes.iter_mut().filter_map(|node| node.process.as_mut());
        processes.map(|process| std::mem::take(&mut process.work_time.longest_units)).max().unwrap_or(0)
    }
}
