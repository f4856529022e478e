//! Warns that the history is not being compacted, well before the store reaches its quota.
//!
//! As in etcd, automatic compaction is off by default. That is right for Kubernetes, whose API server compacts every
//! five minutes, so a missing flag is no reason to warn. A member warns if all of the following are true:
//!
//! - It has seen no compaction for [`RECENT_COMPACTION`], and has no periodic one that is due within that time. A longer
//!   retention does not count, because `--auto-compaction-retention=1000` means 1,000 hours unless the mode is set.
//! - Its store takes at least half of the quota.
//! - A compaction would help, because more than a fifth of the stored versions are old ones. From three quarters
//!   of the quota, any old version counts, because a few large ones can take most of the space.
//!
//! The member logs the warning and publishes it in its status report, from which `kontiki status` and the status page
//! take it. `maintenance` drives the check.

use std::sync::Arc;
use std::time::{Duration, Instant};

use engine::replica::view::StartupPhase;
use engine::replica::{BEFORE_COMPACTION_ADVICE, Replica};
use engine::types::Revision;

use crate::config::AutoCompaction;
use crate::context::ThreadContext;
use crate::http::StatusSource;
use crate::telemetry::rate_limit::LogRateLimiter;
use crate::telemetry::space::{count_versions, has_many_old_versions};

/// The time for which one compaction counts as evidence of regular ones. It covers an hourly schedule.
const RECENT_COMPACTION: Duration = Duration::from_secs(2 * 3600);

/// The latest compaction that this process has seen.
///
/// The store does not record when it was compacted, so a compaction from before the start counts as a new one.
#[derive(Debug)]
struct LastCompaction {
    revision: Revision,
    seen_at: Option<Instant>,
}

impl LastCompaction {
    const NONE: LastCompaction = LastCompaction { revision: Revision(0), seen_at: None };

    /// Records that the store's compaction revision is `compacted`.
    fn observe(&mut self, now: Instant, compacted: Revision) {
        if compacted > self.revision {
            self.revision = compacted;
            self.seen_at = Some(now);
        }
    }

    fn is_recent(&self, now: Instant) -> bool {
        self.seen_at.is_some_and(|seen_at| now < seen_at + RECENT_COMPACTION)
    }
}

/// Returns whether `config` compacts at least once in each [`RECENT_COMPACTION`], so that the member needs no warning.
pub(super) fn has_short_period(config: AutoCompaction) -> bool {
    matches!(config, AutoCompaction::Periodic(retention) if retention <= RECENT_COMPACTION)
}

/// Returns whether a store takes at least half of its quota. A quota that is not positive is disabled.
fn is_half_full(size_bytes: u64, quota_bytes: i64) -> bool {
    quota_bytes > 0 && size_bytes >= quota_bytes as u64 / 2
}

/// Returns whether a store that has some old versions takes at least three quarters of its quota, which is positive.
fn is_nearly_full_with_old_versions(size_bytes: u64, quota_bytes: i64, versions: u64, keys: u64) -> bool {
    size_bytes >= quota_bytes as u64 / 4 * 3 && versions > keys
}

/// The warning of a member whose history is not being compacted.
pub(super) struct CompactionWarning {
    status: Arc<StatusSource>,
    last_compaction: LastCompaction,
    /// Limits the log messages, and with them the counting of versions, which visits every chunk's description.
    limiter: LogRateLimiter<()>,
}

impl CompactionWarning {
    /// Creates a warning that is published in `status`.
    pub(super) fn new(status: Arc<StatusSource>) -> CompactionWarning {
        let limiter = LogRateLimiter::default();
        CompactionWarning { status, last_compaction: LastCompaction::NONE, limiter }
    }

    /// Raises, repeats or withdraws the warning.
    pub(super) fn check(&mut self, now: Instant, context: &ThreadContext<Replica>) {
        let state = context.state.borrow();
        let replica = &state.store;
        let store = replica.store();
        let compacted = store.published_state().compacted;
        self.last_compaction.observe(now, compacted);

        let (size_bytes, quota_bytes) = (store.db_size(), state.dispatcher.config().quota_bytes);
        // A member that is catching up may not have applied the cluster's compactions yet.
        let is_serving = replica.status().startup == StartupPhase::Serving;
        if !is_serving || self.last_compaction.is_recent(now) || !is_half_full(size_bytes, quota_bytes) {
            self.status.set_needs_compaction(false);
            return;
        }
        if self.limiter.check(now, ()).is_none() {
            return;
        }
        let versions = count_versions(replica);
        let keys = store.published_root().live;
        let needs_compaction = has_many_old_versions(versions, keys)
            || is_nearly_full_with_old_versions(size_bytes, quota_bytes, versions, keys);
        self.status.set_needs_compaction(needs_compaction);
        if needs_compaction {
            context.log.warn(
                &format!(
                    "the history is not being compacted, and the writes that fill the quota will be refused. \
                     {BEFORE_COMPACTION_ADVICE}. Then set or shorten --auto-compaction-retention on every member, for \
                     example to 1h. If most of the data is current, raise --quota-backend-bytes or delete keys"
                ),
                &[
                    ("current-db-size-bytes", &size_bytes),
                    ("quota-size-bytes", &quota_bytes),
                    ("compact-revision", &compacted.0),
                ],
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn store_that_was_never_compacted_has_no_recent_compaction() {
        let (now, mut last) = (Instant::now(), LastCompaction::NONE);
        last.observe(now, Revision::NEVER_COMPACTED);
        assert!(!last.is_recent(now));
    }

    #[test]
    fn compaction_is_always_recent_with_kubernetes_or_an_hourly_job() {
        for interval in [Duration::from_secs(300), Duration::from_secs(3600)] {
            let (mut now, mut last) = (Instant::now(), LastCompaction::NONE);
            for revision in 1..100 {
                last.observe(now, Revision(revision));
                now += interval;
                assert!(last.is_recent(now));
            }
        }
    }

    #[test]
    fn single_compaction_or_one_from_before_the_start_is_recent_only_for_a_while() {
        let (start, mut last) = (Instant::now(), LastCompaction::NONE);
        last.observe(start, Revision(1_000_000_000));
        assert!(last.is_recent(start));
        let later = start + RECENT_COMPACTION;
        last.observe(later, Revision(1_000_000_000));
        assert!(!last.is_recent(later));
    }

    #[test]
    fn only_a_short_period_rules_out_the_warning() {
        let hours = |count: u64| AutoCompaction::Periodic(Duration::from_secs(count * 3600));
        assert!(has_short_period(hours(1)));
        for config in [AutoCompaction::Off, hours(1000), AutoCompaction::Revision(1_000_000_000)] {
            assert!(!has_short_period(config), "{config:?}");
        }
    }

    #[test]
    fn warning_begins_at_half_of_a_quota_that_is_enabled() {
        assert!(!is_half_full(499, 1000));
        assert!(is_half_full(500, 1000));
        assert!(is_half_full(1001, 1000));
        assert!(!is_half_full(500, 0));
        assert!(!is_half_full(500, -1));
    }

    #[test]
    fn few_old_versions_count_from_three_quarters_of_the_quota() {
        assert!(!is_nearly_full_with_old_versions(749, 1000, 1030, 1000));
        assert!(is_nearly_full_with_old_versions(750, 1000, 1030, 1000));
        assert!(!is_nearly_full_with_old_versions(990, 1000, 1000, 1000));
    }

    #[test]
    fn store_of_mostly_current_versions_needs_no_compaction() {
        assert!(!has_many_old_versions(0, 0));
        assert!(!has_many_old_versions(1000, 800));
        assert!(has_many_old_versions(1000, 799));
        // All keys have been deleted, as in a queue.
        assert!(has_many_old_versions(1000, 0));
        // The versions in the active chunk are not counted.
        assert!(!has_many_old_versions(990, 1000));
    }
}
