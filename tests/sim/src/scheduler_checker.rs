//! Checks that every event-loop iteration stays within its budget, and that no class of work starves.
//!
//! Both checks use the figures that the tasks report to the [`Scheduler`] of their thread.

use std::time::{Duration, Instant};

use storage::sched::{BYTES_PER_UNIT, Class, Scheduler, Wakeup};

/// The units by which indivisible pieces of work, such as a history chunk or a message, may take a class beyond
/// its budget in one iteration. They cover 1 MiB.
const INDIVISIBLE_UNITS_MAX: u64 = (1 << 20) / BYTES_PER_UNIT as u64;

/// The longest time for which a class with a backlog may get no work done. The class with the lowest rate needs
/// less than half of it to repay [`INDIVISIBLE_UNITS_MAX`].
const WAIT_MAX: Duration = Duration::from_millis(15);

/// The iterations that a class may miss, however long they take. In one iteration, a task may lose its backlog
/// without work, and another task of its class may gain one after its turn.
const MISSED_ITERATIONS_MAX: u32 = 1;

/// Observes the scheduler of one thread.
#[derive(Clone, Debug, Default)]
pub struct SchedulerChecker {
    /// For each class that has a backlog, the time since which it has done no work, and the iterations since then.
    waits: [Option<(Instant, u32)>; Class::ALL.len()],
    work_units: u64,
}

impl SchedulerChecker {
    /// Returns the units of work that all classes have done in the iterations that were checked.
    pub fn work_units(&self) -> u64 {
        self.work_units
    }

    /// Checks the iteration that began at `now` and has just ended with `wakeup`.
    ///
    /// # Errors
    ///
    /// Returns a violation if a class has exceeded its budget, or if it has a backlog and has done no work for
    /// 15 ms and two iterations, or would not be woken within 15 ms.
    pub fn check(&mut self, now: Instant, scheduler: &mut Scheduler, wakeup: Wakeup) -> Result<(), String> {
        for (class, wait) in Class::ALL.into_iter().zip(&mut self.waits) {
            let (used, used_max, work) =
                (scheduler.used(class), scheduler.used_max(class), scheduler.take_work(class));
            self.work_units += work;
            if used > used_max || work > u64::from(used_max) + INDIVISIBLE_UNITS_MAX {
                return Err(format!(
                    "an iteration exceeded its budget: {class:?} may use {used_max} units, but used {used}, \
                     and {work} including indivisible work"
                ));
            }
            if !scheduler.has_backlog(class) {
                *wait = None;
                continue;
            }
            let (since, missed) =
                wait.filter(|_| work == 0).map_or((now, 0), |(since, missed)| (since, missed + 1));
            *wait = Some((since, missed));
            let is_overdue = now > since + WAIT_MAX && missed > MISSED_ITERATIONS_MAX;
            if is_overdue || wakeup > Wakeup::At(now + WAIT_MAX) {
                return Err(format!(
                    "a class is starving: {class:?} has a backlog and has done no work for {:?}: {scheduler:?}",
                    now - since
                ));
            }
        }
        Ok(())
    }
}
