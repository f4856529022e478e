//! Collects the busiest clients and key prefixes of all threads over the last few seconds.
//!
//! Each thread counts its own traffic without a lock (see `net::usage`). About once per second, it moves the
//! counts to the [`UsageHistory`] of the process, from which any thread can build a report.

use std::cell::Cell;
use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use net::usage::{UsageMeter, UsageReport};

/// Minimum time between two reports of one thread.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// A report is used for this long. Together with [`REPORT_INTERVAL`], this bounds the number of reports kept.
const WINDOW: Duration = Duration::from_secs(5);

/// The reports of one thread with the times at which they were taken, oldest first.
type ThreadReports = VecDeque<(Instant, Arc<UsageReport>)>;

/// The recent reports of all threads.
#[derive(Debug, Default)]
pub(crate) struct UsageHistory(Mutex<Vec<ThreadReports>>);

impl UsageHistory {
    fn lock(&self) -> MutexGuard<'_, Vec<ThreadReports>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// One thread's access to the [`UsageHistory`].
#[derive(Debug)]
pub(crate) struct ThreadUsage {
    history: Arc<UsageHistory>,
    /// The position of this thread's reports in the history.
    index: usize,
    reported_at: Cell<Instant>,
}

impl ThreadUsage {
    /// Adds a thread whose meter starts counting at `now`.
    pub(crate) fn new(history: Arc<UsageHistory>, now: Instant) -> ThreadUsage {
        let mut threads = history.lock();
        let index = threads.len();
        threads.push(ThreadReports::new());
        drop(threads);
        ThreadUsage { history, index, reported_at: Cell::new(now) }
    }

    /// Moves the counts of this thread's `meter` to the history if that is due. Call it on every timer tick.
    pub(crate) fn report(&self, now: Instant, meter: &UsageMeter) {
        let elapsed = now.saturating_duration_since(self.reported_at.get());
        if elapsed < REPORT_INTERVAL {
            return;
        }
        self.reported_at.set(now);
        let report = Arc::new(meter.take_report(elapsed));
        let reports = &mut self.history.lock()[self.index];
        reports.retain(|(taken_at, _)| now < *taken_at + WINDOW);
        reports.push_back((now, report));
    }

    /// Returns the recent traffic of all threads of the member. A thread that has stalled is left out.
    pub(crate) fn member_report(&self, now: Instant) -> UsageReport {
        // Copying the pointers keeps the lock from being held while the reports are merged.
        let threads = self.history.lock().clone();
        let average = |reports: &ThreadReports| {
            let recent = reports.iter().filter(|(taken_at, _)| now < *taken_at + WINDOW);
            UsageReport::average(&recent.map(|(_, report)| &**report).collect::<Vec<_>>())
        };
        UsageReport::sum(&threads.iter().map(average).collect::<Vec<_>>())
    }
}

#[cfg(test)]
mod tests {
    use net::usage::{CallOrigin, Traffic};

    use super::*;

    #[test]
    fn report_adds_up_the_threads_and_forgets_old_traffic() {
        let (start, history) = (Instant::now(), Arc::<UsageHistory>::default());
        let at = |seconds| start + Duration::from_secs(seconds);
        let threads = [(); 2].map(|()| ThreadUsage::new(Arc::clone(&history), start));
        let meter = UsageMeter::default();
        meter.enable(|_, _| None, 2);
        let run = |thread: &ThreadUsage, second, requests| {
            meter.record(&CallOrigin::default(), Traffic { requests, ..Traffic::default() });
            thread.report(at(second), &meter);
        };
        let rate = |second| threads[0].member_report(at(second)).total.requests_per_second.round();
        for second in 1..=20 {
            run(&threads[0], second, 10);
            run(&threads[1], second, 30);
            assert_eq!(rate(second), 40.0);
        }
        assert!(history.lock().iter().all(|reports| reports.len() == 5));
        // The second thread stalls, and the first becomes idle.
        for (second, expected) in (21..).zip([38.0, 36.0, 34.0, 32.0, 0.0]) {
            run(&threads[0], second, 0);
            assert_eq!(rate(second), expected, "second {second}");
        }
    }
}
