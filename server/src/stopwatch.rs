//! Times the parts of an iteration for the scheduler, which reads no clock itself.

use std::time::Instant;

use storage::sched::Scheduler;

/// Measures one sample, from which the scheduler learns what background work really costs.
#[must_use]
pub(crate) struct Stopwatch(Option<Instant>);

impl Stopwatch {
    /// Begins a sample. It reads the clock only while background work is in progress.
    #[inline]
    pub(crate) fn start(scheduler: &mut Scheduler) -> Stopwatch {
        Stopwatch(scheduler.begin_sample().then(Instant::now))
    }

    /// Ends the sample.
    #[inline]
    pub(crate) fn stop(self, scheduler: &mut Scheduler) {
        if let Some(started_at) = self.0 {
            scheduler.end_sample(started_at.elapsed());
        }
    }
}
