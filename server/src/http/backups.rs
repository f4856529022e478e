//! Keeps the reports of backup processes, and decides what they mean for this member.
//!
//! A backup process reports to all of its endpoints, whose members may belong to different foundings. The backup of
//! another founding does not protect this member's data. It does show which revisions the clients have seen.

use engine::membership::FoundingId;
use service::http::status::ReceivedBackup;

/// Maximum number of foundings whose reports are kept. The oldest report makes room for a new one.
const FOUNDINGS_MAX: usize = 4;

/// The time for which a report counts as evidence of a fallen revision. A running backup repeats it every few seconds.
const EVIDENCE_MS: u64 = 60_000;

/// The latest report about each founding, in the order of their arrival.
#[derive(Debug, Default)]
pub(super) struct BackupReports(Vec<ReceivedBackup>);

impl BackupReports {
    pub(super) fn insert(&mut self, received: ReceivedBackup) {
        self.0.retain(|earlier| earlier.report.founding_id != received.report.founding_id);
        if self.0.len() == FOUNDINGS_MAX {
            self.0.remove(0);
        }
        self.0.push(received);
    }

    /// Returns the latest report about a backup of `founding`.
    pub(super) fn of(&self, founding: Option<FoundingId>) -> Option<&ReceivedBackup> {
        self.0.iter().rfind(|received| is_of(received, founding))
    }

    /// Returns the highest revision that a backup has seen in another history, if it is above this member's `revision`.
    ///
    /// The progress of the member's own backup does not count, because a follower may be behind it.
    pub(super) fn fallen_from(
        &self,
        founding: Option<FoundingId>,
        revision: i64,
        now_unix_ms: u64,
    ) -> Option<i64> {
        let recent =
            self.0.iter().filter(|received| now_unix_ms.abs_diff(received.received_unix_ms) < EVIDENCE_MS);
        let seen = recent.map(|received| {
            let report = &received.report;
            if is_of(received, founding) {
                report.abandoned_revision
            } else {
                report.abandoned_revision.max(report.revision)
            }
        });
        seen.max().filter(|seen| *seen > revision)
    }
}

/// Returns whether `received` is about a backup of `founding`.
fn is_of(received: &ReceivedBackup, founding: Option<FoundingId>) -> bool {
    let reported = u64::from_str_radix(&received.report.founding_id, 16).ok().and_then(FoundingId::decode);
    reported.is_some() && reported == founding
}

#[cfg(test)]
mod tests {
    use service::http::status::BackupReport;

    use super::*;

    /// Returns the state after reports with these foundings, revisions and abandoned revisions have arrived at time 0.
    fn received(reports: &[(&str, i64, i64)]) -> BackupReports {
        let mut all = BackupReports::default();
        for &(founding, revision, abandoned_revision) in reports {
            let founding_id = founding.to_owned();
            let report =
                BackupReport { founding_id, revision, abandoned_revision, ..BackupReport::default() };
            all.insert(ReceivedBackup { report, received_unix_ms: 0 });
        }
        all
    }

    #[test]
    fn member_shows_only_the_backup_of_its_own_founding() {
        let shown = |all: &BackupReports, id| all.of(FoundingId::decode(id)).map(|own| own.report.revision);
        let all = received(&[("a", 1, 0), ("a", 2, 0), ("b", 3, 0), ("0", 4, 0)]);
        assert_eq!([0xa, 0xb, 0xc, 0].map(|id| shown(&all, id)), [Some(2), Some(3), None, None]);
        assert_eq!(shown(&received(&[("not a number", 5, 0)]), 0xa), None);
    }

    #[test]
    fn revision_has_fallen_while_a_recent_report_shows_a_higher_one_of_another_history() {
        let own = FoundingId::decode(0xa);
        for all in [received(&[("a", 9, 50)]), received(&[("b", 50, 0), ("a", 9, 0)])] {
            assert_eq!(all.fallen_from(own, 49, 0), Some(50));
            assert_eq!(all.fallen_from(own, 50, 0), None);
            assert_eq!(all.fallen_from(own, 49, EVIDENCE_MS), None);
        }
        assert_eq!(received(&[("a", 50, 0)]).fallen_from(own, 49, 0), None);
    }

    #[test]
    fn number_of_reports_is_bounded() {
        let all = received(&["1", "2", "3", "4", "5", "6"].map(|founding| (founding, 1, 0)));
        assert_eq!(all.0.len(), FOUNDINGS_MAX);
        assert!(all.of(FoundingId::decode(6)).is_some());
    }
}
