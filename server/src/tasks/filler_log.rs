//! Logs when the member begins and ceases to refuse the writes of a prefix that has filled its store.
//!
//! A prefix at the edge of its share is refused and admitted in quick succession. The beginning is therefore logged at
//! most once a minute for each prefix, and the end only after a beginning that was logged. `maintenance` drives the check.

use std::collections::BTreeSet;
use std::time::Instant;

use engine::replica::Replica;
use engine::replica::view::StartupPhase;
use engine::request::AlarmKind;
use net::status::FillerReport;

use crate::context::ThreadContext;
use crate::http::StatusSource;
use crate::telemetry::rate_limit::LogRateLimiter;
use crate::telemetry::space::{FillerStatus, NAMED_FILLERS_MAX};
use crate::telemetry::status::ReplicaStatus;

/// The number of prefixes whose refusal may be logged in one minute.
const BEGINNINGS_MAX: usize = 4 * NAMED_FILLERS_MAX;

/// The refusals that the log has announced.
pub(super) struct FillerLog {
    /// The descriptions of the writes whose last message says that they are refused.
    announced: BTreeSet<String>,
    limiter: LogRateLimiter<String>,
}

impl FillerLog {
    pub(super) fn new() -> FillerLog {
        FillerLog { announced: BTreeSet::new(), limiter: LogRateLimiter::new(BEGINNINGS_MAX) }
    }

    /// Logs the changes since the last call.
    pub(super) fn check(&mut self, now: Instant, context: &ThreadContext<Replica>, status: &StatusSource) {
        let state = context.state.borrow();
        let replica = &state.store;
        // The alarm stops all prefixes alike, and has a message of its own.
        let has_alarm = replica.store().alarms().any(|(_, kind)| kind == AlarmKind::NoSpace);
        if has_alarm || replica.status().startup != StartupPhase::Serving {
            return;
        }
        let describe = |filler| FillerStatus::from(filler).report(status.key_prefix_depth());
        let refused: Vec<_> = replica.fillers().into_iter().map(describe).collect();
        for writes in self.take_ended(&refused) {
            context.log.announce("accepting writes again that had filled the quota", &[("writes", &writes)]);
        }
        for filler in self.take_begun(now, &refused) {
            let store = status.store_report(&ReplicaStatus::capture(replica, &state.dispatcher));
            context.log.warn(
                "refusing the writes that have filled the quota",
                &[
                    ("writes", &filler.writes),
                    ("growth-bytes", &filler.growth_bytes),
                    ("current-db-size-bytes", &store.size_bytes),
                    ("quota-size-bytes", &store.quota_bytes.unwrap_or(-1)),
                    ("advice", &store.advice.unwrap_or_default()),
                ],
            );
        }
    }

    /// Returns the writes that were announced and are no longer among those `refused`.
    fn take_ended(&mut self, refused: &[FillerReport]) -> Vec<String> {
        let is_refused = |writes: &String| refused.iter().any(|filler| filler.writes == *writes);
        let ended: Vec<_> = self.announced.iter().filter(|writes| !is_refused(writes)).cloned().collect();
        self.announced.retain(is_refused);
        ended
    }

    /// Returns those of the `refused` writes that are to be announced now.
    fn take_begun<'a>(&mut self, now: Instant, refused: &'a [FillerReport]) -> Vec<&'a FillerReport> {
        let mut begun = Vec::new();
        for filler in refused.iter().take(NAMED_FILLERS_MAX) {
            if !self.announced.contains(&filler.writes)
                && self.limiter.check(now, filler.writes.clone()).is_some()
            {
                self.announced.insert(filler.writes.clone());
                begun.push(filler);
            }
        }
        begun
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::telemetry::rate_limit::LOG_REPEAT_INTERVAL;

    /// Returns the numbers of beginnings and ends that are logged when the writes `names` are refused.
    fn step(log: &mut FillerLog, now: Instant, names: &[&str]) -> (usize, usize) {
        let report = |name: &&str| FillerReport { writes: name.to_string(), growth_bytes: 1 };
        let refused: Vec<_> = names.iter().map(report).collect();
        (log.take_begun(now, &refused).len(), log.take_ended(&refused).len())
    }

    #[test]
    fn prefix_that_comes_and_goes_is_logged_once_a_minute() {
        let (now, mut log) = (Instant::now(), FillerLog::new());
        let steps = [&["a"][..], &["a"], &[], &["a"], &[], &["a"]].map(|names| step(&mut log, now, names));
        assert_eq!(steps, [(1, 0), (0, 0), (0, 1), (0, 0), (0, 0), (0, 0)]);
        assert_eq!(step(&mut log, now + LOG_REPEAT_INTERVAL, &["a"]), (1, 0));
        assert_eq!(step(&mut log, now + 2 * LOG_REPEAT_INTERVAL, &["a"]), (0, 0));
    }

    #[test]
    fn many_prefixes_do_not_flood_the_log_or_end_a_refusal_that_continues() {
        let (now, mut log) = (Instant::now(), FillerLog::new());
        assert_eq!(step(&mut log, now, &["a"]), (1, 0));
        assert_eq!(step(&mut log, now, &["b", "c", "d", "e", "f", "g", "a"]), (NAMED_FILLERS_MAX, 0));
        let begun: usize = (0..100).map(|number| step(&mut log, now, &[&number.to_string()]).0).sum();
        assert_eq!(begun, BEGINNINGS_MAX - NAMED_FILLERS_MAX - 1);
    }
}
