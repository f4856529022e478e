//! Decides when to compact automatically, and up to which revision. It follows etcd's `v3compactor` package.
//!
//! In *periodic* mode, the compactor samples the current revision at intervals of a tenth of the retention
//! period, but at least every six minutes, and keeps the samples of one period. The first compaction is due
//! one period after startup. Later ones are due one period, or one hour if that is shorter, after the last
//! success. Each compacts to the oldest sample, which was the current revision about one period earlier.
//!
//! In *revision* mode, the compactor checks every five minutes and keeps the configured number of revisions.
//!
//! Only the leader compacts, but every member keeps sampling. [`Compactor`] is a state machine that reads no
//! clock. `maintenance` drives it.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use engine::error::ApiError;
use engine::types::Revision;

use crate::config::AutoCompaction;
use crate::telemetry::logging::Logger;

/// Maximum time between two periodic compactions.
const INTERVAL_MAX: Duration = Duration::from_secs(3600);

/// Number of revision samples between two periodic compactions.
const SAMPLES: u32 = 10;

/// Time between two checks in revision mode.
const REVISION_INTERVAL: Duration = Duration::from_secs(300);

/// The state of the member that the compactor needs.
#[derive(Clone, Copy, Debug)]
pub(super) struct CompactorInput {
    /// The current revision of the store.
    pub revision: Revision,
    /// Whether this member is the leader.
    pub is_leader: bool,
}

/// The schedule of automatic compactions.
#[derive(Debug)]
pub(super) struct Compactor {
    mode: Mode,
    /// The time of the next check.
    due: Instant,
    /// The target revision and start time of the compaction in progress.
    in_flight: Option<(Revision, Instant)>,
}

#[derive(Debug)]
enum Mode {
    Off,
    Periodic {
        period: Duration,
        /// The revision samples, oldest first.
        window: VecDeque<Revision>,
        last_compacted: Revision,
        /// The time of the last successful compaction, or of startup.
        since: Instant,
        /// How long after `since` the next compaction is due.
        wait: Duration,
    },
    Revision {
        keep: u64,
        last_compacted: Revision,
    },
}

impl Compactor {
    /// Starts the schedule at `now`, when the store is at `revision`.
    pub(super) fn new(config: AutoCompaction, now: Instant, revision: Revision) -> Compactor {
        let mode = match config {
            AutoCompaction::Off => Mode::Off,
            AutoCompaction::Periodic(period) => {
                let window = VecDeque::from([revision]);
                Mode::Periodic { period, window, last_compacted: Revision(0), since: now, wait: period }
            }
            AutoCompaction::Revision(keep) => Mode::Revision { keep, last_compacted: Revision(0) },
        };
        let mut compactor = Compactor { mode, due: now, in_flight: None };
        compactor.due = now + compactor.interval();
        compactor
    }

    /// Returns the time between two checks.
    fn interval(&self) -> Duration {
        match &self.mode {
            Mode::Off => INTERVAL_MAX,
            Mode::Periodic { period, .. } => (*period).min(INTERVAL_MAX) / SAMPLES,
            Mode::Revision { .. } => REVISION_INTERVAL,
        }
    }

    /// Returns the revision to compact to, if a compaction is due. The caller must report its result with
    /// [`Compactor::on_done`].
    pub(super) fn poll(&mut self, now: Instant, input: CompactorInput, log: &Logger) -> Option<Revision> {
        if now < self.due || self.in_flight.is_some() {
            return None;
        }
        self.due = now + self.interval();
        let revision = self.choose(now, input)?;
        match &self.mode {
            Mode::Off => unreachable!("a revision was chosen although auto-compaction is off"),
            Mode::Periodic { period, .. } => log.info(
                "starting auto periodic compaction",
                &[("revision", &revision.0), ("compact-period", period)],
            ),
            Mode::Revision { keep, .. } => log.info(
                "starting auto revision compaction",
                &[("revision", &revision.0), ("revision-compaction-retention", keep)],
            ),
        }
        self.in_flight = Some((revision, now));
        Some(revision)
    }

    fn choose(&mut self, now: Instant, input: CompactorInput) -> Option<Revision> {
        let interval = self.interval();
        match &mut self.mode {
            Mode::Off => None,
            Mode::Periodic { period, window, last_compacted, since, wait } => {
                let oldest = *window.front().expect("the window always holds at least one sample");
                let is_due = now.saturating_duration_since(*since) >= *wait;
                // Take the sample after reading `oldest`, so that it first affects the next check.
                window.push_back(input.revision);
                let kept = (period.as_nanos() / interval.as_nanos().max(1)) as usize + 1;
                if window.len() > kept {
                    window.pop_front();
                }
                if !input.is_leader || !is_due || oldest == *last_compacted {
                    return None;
                }
                *wait = (*period).min(INTERVAL_MAX);
                Some(oldest)
            }
            Mode::Revision { keep, last_compacted } => {
                let revision = Revision(input.revision.0.saturating_sub_unsigned(*keep));
                (input.is_leader && revision.0 > 0 && revision != *last_compacted).then_some(revision)
            }
        }
    }

    /// Records the result of the compaction that [`Compactor::poll`] requested. A revision that was already
    /// compacted counts as success.
    ///
    /// # Panics
    ///
    /// Panics if no compaction is in progress.
    pub(super) fn on_done(&mut self, now: Instant, outcome: Result<(), ApiError>, log: &Logger) {
        let (revision, started_at) = self.in_flight.take().expect("no compaction is in progress");
        let took = now.saturating_duration_since(started_at);
        let interval = self.interval();
        let outcome = match outcome {
            Err(ApiError::Compacted) => Ok(()),
            outcome => outcome,
        };
        match (&mut self.mode, outcome) {
            (Mode::Off, _) => unreachable!("a compaction finished although auto-compaction is off"),
            (Mode::Periodic { period, last_compacted, since, .. }, Ok(())) => {
                *last_compacted = revision;
                *since = now;
                log.info(
                    "completed auto periodic compaction",
                    &[("revision", &revision.0), ("compact-period", period), ("took", &took)],
                );
            }
            (Mode::Revision { keep, last_compacted }, Ok(())) => {
                *last_compacted = revision;
                log.info(
                    "completed auto revision compaction",
                    &[("revision", &revision.0), ("revision-compaction-retention", keep), ("took", &took)],
                );
            }
            (Mode::Periodic { period, .. }, Err(error)) => log.warn(
                "failed auto periodic compaction",
                &[
                    ("revision", &revision.0),
                    ("compact-period", period),
                    ("retry-interval", &interval),
                    ("error", &error.to_string()),
                ],
            ),
            (Mode::Revision { keep, .. }, Err(error)) => log.warn(
                "failed auto revision compaction",
                &[
                    ("revision", &revision.0),
                    ("revision-compaction-retention", keep),
                    ("retry-interval", &interval),
                    ("error", &error.to_string()),
                ],
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::telemetry::logging;

    /// Returns a logger that discards everything.
    fn silent() -> Logger {
        let options = logging::Options { outputs: Vec::new(), ..logging::Options::default() };
        Logger::open(&options).expect("a logger without outputs can always be opened")
    }

    const MINUTE: Duration = Duration::from_secs(60);

    /// Simulates `minutes` minutes in which the revision grows by ten per minute, and returns the minute and
    /// revision of each compaction. Compactions in the minutes listed in `fails` fail.
    fn run(
        config: AutoCompaction,
        minutes: u32,
        is_leader: impl Fn(u32) -> bool,
        fails: &[u32],
    ) -> Vec<(u32, i64)> {
        let log = silent();
        let start = Instant::now();
        let mut compactor = Compactor::new(config, start, Revision(1));
        let mut done = Vec::new();
        for minute in 1..=minutes {
            let now = start + MINUTE * minute;
            let input = CompactorInput {
                revision: Revision(1 + 10 * i64::from(minute)),
                is_leader: is_leader(minute),
            };
            if let Some(revision) = compactor.poll(now, input, &log) {
                done.push((minute, revision.0));
                let failed = fails.contains(&minute);
                compactor.on_done(now, if failed { Err(ApiError::Timeout) } else { Ok(()) }, &log);
            }
        }
        done
    }

    #[test]
    fn short_retention_compacts_once_per_period() {
        // There is one sample per minute and the window holds eleven. As in etcd, the oldest sample is eleven
        // minutes old from the second compaction on.
        let ten = AutoCompaction::Periodic(10 * MINUTE);
        assert_eq!(run(ten, 35, |_| true, &[]), [(10, 1), (20, 91), (30, 191)]);
        // A failed compaction is retried at the next sample, with the revision that is due at that time.
        assert_eq!(run(ten, 25, |_| true, &[10, 11]), [(10, 1), (11, 1), (12, 11), (22, 111)]);
        // A follower does not compact, but it has the samples when it becomes leader.
        assert_eq!(run(ten, 25, |minute| minute > 14, &[]), [(15, 41), (25, 141)]);
    }

    #[test]
    fn long_retention_compacts_every_hour() {
        let two_hours = AutoCompaction::Periodic(120 * MINUTE);
        assert_eq!(run(two_hours, 250, |_| true, &[]), [(120, 1), (180, 541), (240, 1141)]);
    }

    #[test]
    fn revision_mode_compacts_every_five_minutes() {
        let keep = AutoCompaction::Revision(70);
        assert_eq!(run(keep, 17, |_| true, &[]), [(10, 31), (15, 81)]);
        assert_eq!(run(keep, 17, |minute| minute > 12, &[]), [(15, 81)]);
        assert_eq!(run(AutoCompaction::Off, 1000, |_| true, &[]), []);
    }

    #[test]
    fn idle_store_is_compacted_only_once() {
        let log = silent();
        let start = Instant::now();
        let mut compactor = Compactor::new(AutoCompaction::Periodic(10 * MINUTE), start, Revision(5));
        let mut done = 0;
        for minute in 1..100 {
            let now = start + MINUTE * minute;
            let input = CompactorInput { revision: Revision(5), is_leader: true };
            if compactor.poll(now, input, &log).is_some() {
                done += 1;
                // A client has already compacted to this revision, which counts as success.
                compactor.on_done(now, Err(ApiError::Compacted), &log);
            }
        }
        assert_eq!(done, 1);
    }
}
