//! Collects the request latencies of a soak run by minute, and groups slow requests into stalls.

use std::fmt;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// The latency above which a request counts as slow. No request should exceed it on an idle host.
pub(super) const SLOW: Duration = Duration::from_millis(100);

/// The latency records, shared by all clients.
#[derive(Debug, Default)]
pub(super) struct LatencyLog(Mutex<Records>);

#[derive(Debug, Default)]
struct Records {
    minute: Minute,
    stalls: Vec<Stall>,
}

/// The latencies since the previous row of the table.
#[derive(Debug, Default)]
pub(super) struct Minute {
    times: Vec<Duration>,
    /// The latency and the name of the slowest request.
    pub slowest: (Duration, &'static str),
    /// The duration of the slowest full list. It depends on the amount of data, so [`SLOW`] does not apply.
    pub list: Duration,
    /// The longest delay between the scheduled and the actual send time of a request.
    pub send_delay: Duration,
}

/// A group of overlapping requests that each took longer than [`SLOW`].
#[derive(Clone, Copy, Debug)]
pub(super) struct Stall {
    /// The time at which the first request was sent.
    pub sent: Instant,
    /// The time at which the last response arrived.
    pub completed: Instant,
    /// The time from the start of the run to `sent`.
    since: Duration,
    count: usize,
    slowest: (Duration, &'static str),
}

impl fmt::Display for Stall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (seconds, (elapsed, operation)) = (self.since.as_secs(), self.slowest);
        write!(
            f,
            "{}:{:02} {} slow requests, up to {elapsed:.0?} ({operation})",
            seconds / 60,
            seconds % 60,
            self.count
        )
    }
}

impl LatencyLog {
    /// Records a request that was sent at `sent` and took `elapsed`. `since` is the time from the start of
    /// the run to `sent`.
    pub(super) fn record(&self, operation: &'static str, since: Duration, sent: Instant, elapsed: Duration) {
        let mut records = self.lock();
        records.minute.times.push(elapsed);
        let slowest = (elapsed, operation);
        records.minute.slowest = records.minute.slowest.max(slowest);
        if elapsed <= SLOW {
            return;
        }
        let completed = sent + elapsed;
        match records.stalls.last_mut().filter(|stall| sent <= stall.completed) {
            Some(stall) => {
                stall.completed = stall.completed.max(completed);
                stall.count += 1;
                stall.slowest = stall.slowest.max(slowest);
            }
            None => records.stalls.push(Stall { sent, completed, since, count: 1, slowest }),
        }
    }

    /// Records the duration of a full list.
    pub(super) fn record_list(&self, elapsed: Duration) {
        let list = &mut self.lock().minute.list;
        *list = elapsed.max(*list);
    }

    /// Records that a request was sent `late` after its scheduled time.
    pub(super) fn record_send_delay(&self, late: Duration) {
        let most = &mut self.lock().minute.send_delay;
        *most = late.max(*most);
    }

    /// Returns the latencies of the current minute and starts a new one.
    pub(super) fn take_minute(&self) -> Minute {
        std::mem::take(&mut self.lock().minute)
    }

    /// Returns all stalls so far.
    pub(super) fn stalls(&self) -> Vec<Stall> {
        self.lock().stalls.clone()
    }

    fn lock(&self) -> MutexGuard<'_, Records> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Minute {
    /// Returns the number of requests.
    pub(super) fn count(&self) -> usize {
        self.times.len()
    }

    /// Returns the latency at the percentile `percent` (0 to 100), or zero if there were no requests.
    pub(super) fn percentile(&mut self, percent: usize) -> Duration {
        self.times.sort_unstable();
        let last = self.times.len().saturating_sub(1);
        self.times.get(last * percent / 100).copied().unwrap_or_default()
    }
}
