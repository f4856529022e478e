//! Finds out whether the running etcd member uses the directory that the operator has named.
//!
//! After a restore, etcd often runs on a new directory, while the old one stays at the path in its flags. The old files
//! are valid, and may have the same IDs, so only the member can tell. etcd's locks would tell too, but even testing one
//! can make etcd fail.
//!
//! A directory whose WAL grows is in use. Otherwise the member's commit index must lie between the last entry of the
//! database and that of the WAL. A restore starts the log again, so the index of another directory can be on either side.

use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use engine::types::{Member, MemberId};

use super::tail::WalTail;
use crate::error::ImportError;
use crate::etcd::member::EtcdMember;

/// The time for which the WAL may stand still before the member is asked again.
const QUIET_INTERVAL: Duration = Duration::from_secs(10);

/// The time for which the member's reports must contradict a WAL that stands still.
const CONTRADICTION_TIMEOUT: Duration = Duration::from_secs(5);

/// The time for which [`check_in_use`] waits for the WAL to grow if the member gives no report, and its pause.
const GROWTH_TIMEOUT: Duration = Duration::from_secs(2);
const CHECK_PAUSE: Duration = Duration::from_millis(500);

/// The state that the running etcd member reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MemberReport {
    /// It has a leader, and has written this commit index to its WAL.
    #[error("has committed entry {0}")]
    Committed(u64),
    /// It has this ID, which is not that of the member.
    #[error("is member {0:x}")]
    OtherMember(MemberId),
}

/// A function that asks the process which runs as a member. It returns `None` if it has learnt nothing, and may block.
pub type AskMember = Arc<dyn Fn(&Member) -> Option<MemberReport> + Send + Sync>;

/// The evidence that etcd runs on another directory, and the advice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "its WAL stays at entry {last_index}, but the running etcd {report}. Set --data-dir and --wal-dir to the \
     directories that etcd uses now. If it runs in a container, those are the sources of its mounts"
)]
pub struct Abandoned {
    last_index: u64,
    report: MemberReport,
}

/// The verdict on whether etcd uses a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DirectoryUse {
    /// etcd writes to it, or reports an index that it has.
    InUse,
    /// The WAL stands still, and the member has given no report. It may have been stopped.
    Unknown,
    /// The last report contradicts the directory, which may be about to catch up.
    Doubtful,
    /// etcd runs on another directory.
    Abandoned(Abandoned),
}

/// The state machine that compares a directory with the member's reports. It does no I/O and reads no clock.
#[derive(Debug, Default)]
pub(super) struct UseMonitor {
    last_index: Option<u64>,
    /// When the WAL has last grown, or the member was last asked.
    checked_at: Option<Instant>,
    doubtful_since: Option<Instant>,
}

impl UseMonitor {
    /// Returns whether the caller must ask the member before it calls [`UseMonitor::handle_directory`].
    pub(super) fn poll_question(&mut self, now: Instant) -> bool {
        let is_due =
            self.doubtful_since.is_some() || self.checked_at.is_none_or(|at| now >= at + QUIET_INTERVAL);
        if is_due {
            self.checked_at = Some(now);
        }
        is_due
    }

    /// Takes the `indexes` from the last entry of the database, as it was before the `report`, to that of the WAL after it.
    pub(super) fn handle_directory(
        &mut self,
        now: Instant,
        indexes: RangeInclusive<u64>,
        report: Option<MemberReport>,
    ) -> DirectoryUse {
        let (last_index, doubtful_since) = (*indexes.end(), self.doubtful_since.take());
        if self.last_index.replace(last_index).is_some_and(|before| before != last_index) {
            self.checked_at = Some(now);
            return DirectoryUse::InUse;
        }
        match report {
            None => DirectoryUse::Unknown,
            Some(MemberReport::Committed(index)) if indexes.contains(&index) => DirectoryUse::InUse,
            Some(report) if doubtful_since.is_some_and(|since| now >= since + CONTRADICTION_TIMEOUT) => {
                DirectoryUse::Abandoned(Abandoned { last_index, report })
            }
            Some(_) => {
                self.doubtful_since = doubtful_since.or(Some(now));
                DirectoryUse::Doubtful
            }
        }
    }
}

/// Watches the WAL of `source` in `wal` for a few seconds at most, and compares it with the reports from `ask`.
pub(crate) fn check_in_use(
    source: &EtcdMember,
    wal: &Path,
    ask: &dyn Fn() -> Option<MemberReport>,
) -> Result<DirectoryUse, ImportError> {
    let Some(point) = source.resume else { return Ok(DirectoryUse::Unknown) };
    // Only a running etcd can have deleted that segment since `source` was read.
    let Some(mut tail) = WalTail::open(wal, source.identity, point.applied_at)? else {
        return Ok(DirectoryUse::InUse);
    };
    let known_index = source.entries.last().map_or(source.applied.index, |last| last.index);
    let (mut monitor, began_at) = (UseMonitor::default(), Instant::now());
    monitor.handle_directory(began_at, source.applied.index..=known_index, None);
    loop {
        let (report, mut last_index) = (ask(), known_index);
        // One new entry is enough.
        while last_index == known_index && tail.read()? > 0 {
            last_index = last_index.max(tail.last_index());
        }
        match monitor.handle_directory(Instant::now(), source.applied.index..=last_index, report) {
            DirectoryUse::Doubtful => {}
            DirectoryUse::Unknown if began_at.elapsed() < GROWTH_TIMEOUT => {}
            found => return Ok(found),
        }
        thread::sleep(CHECK_PAUSE);
    }
}

#[cfg(test)]
mod tests {
    use MemberReport::{Committed, OtherMember};

    use super::*;

    /// Returns the findings for a database at entry 10. Each step has a second, the WAL's last index, and a report.
    fn findings(steps: &[(u64, u64, Option<MemberReport>)]) -> Vec<DirectoryUse> {
        let (mut monitor, start) = (UseMonitor::default(), Instant::now());
        let step = |&(second, last_index, report): &(u64, u64, Option<MemberReport>)| {
            let now = start + Duration::from_secs(second);
            let report = report.filter(|_| monitor.poll_question(now));
            monitor.handle_directory(now, 10..=last_index, report)
        };
        steps.iter().map(step).collect()
    }

    #[test]
    fn lasting_contradiction_of_any_kind_shows_an_abandoned_directory() {
        for report in [Committed(9), Committed(13), OtherMember(MemberId(7))] {
            let abandoned = DirectoryUse::Abandoned(Abandoned { last_index: 12, report });
            let steps = [0, 4, 5].map(|second| (second, 12, Some(report)));
            assert_eq!(findings(&steps), [DirectoryUse::Doubtful, DirectoryUse::Doubtful, abandoned]);
        }
    }

    #[test]
    fn growth_a_matching_report_or_a_stopped_member_ends_the_doubt() {
        for (step, found) in [
            ((6, 13, Some(Committed(99))), DirectoryUse::InUse),
            ((6, 12, Some(Committed(10))), DirectoryUse::InUse),
            ((6, 12, Some(Committed(12))), DirectoryUse::InUse),
            ((6, 12, None), DirectoryUse::Unknown),
        ] {
            let steps = [(0, 12, Some(Committed(99))), step, (30, step.1, Some(Committed(99)))];
            assert_eq!(findings(&steps), [DirectoryUse::Doubtful, found, DirectoryUse::Doubtful]);
        }
    }

    #[test]
    fn member_is_asked_at_the_start_and_then_only_while_its_wal_stands_still() {
        let (mut monitor, start) = (UseMonitor::default(), Instant::now());
        let is_asked = |second: &u64| {
            let now = start + Duration::from_secs(*second);
            let is_asked = monitor.poll_question(now);
            monitor.handle_directory(now, 0..=(*second).min(30), None);
            is_asked
        };
        assert_eq!((0..55).filter(is_asked).collect::<Vec<_>>(), [0, 40, 50]);
    }
}
