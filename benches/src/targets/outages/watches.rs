//! Collects the numbers of watches that have ended for good or stayed silent, and compares them with etcd's.
//!
//! The watches begin on the faulty member, and only the client library resumes them. `tests/clients/go/outage/watches` does
//! the counting. Unlike the figures in `table`, these have no allowance for noise, and a single try can miss the target.

use kontiki_tests::harness::outage::Fault;

use super::row::{Contender, Row};

/// The number of watches in each group. It is small, because each retries ten times a second while it is refused.
pub(super) const GROUP_SIZE: u64 = 4;
/// The groups of watches, in the order in which the Go programs print their counts.
const GROUPS: [&str; 8] = [
    "All endpoints, leader required",
    "All endpoints",
    "One endpoint, leader required",
    "One endpoint",
    "3.5, all endpoints, leader required",
    "3.5, all endpoints",
    "3.5, one endpoint, leader required",
    "3.5, one endpoint",
];
/// The indexes of the [`GROUPS`] that know only the faulty member.
const ONE_ENDPOINT_GROUPS: [usize; 4] = [2, 3, 6, 7];

/// A number of watches for each of [`GROUPS`].
pub(super) type WatchCounts = [u64; GROUPS.len()];

/// A way in which a watch fails its application. Each has its own table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WatchFailure {
    /// The client has closed the watch's channel before the end of the try, for any reason, including `no leader`.
    Ended,
    /// Just before the repair, the watch is open, but lacks the event of a write that was acknowledged five seconds earlier.
    Silent,
}

impl WatchFailure {
    pub(super) const ALL: [WatchFailure; 2] = [WatchFailure::Ended, WatchFailure::Silent];

    pub(super) fn title(self) -> &'static str {
        match self {
            WatchFailure::Ended => "Watches ended for good",
            WatchFailure::Silent => "Silent watches",
        }
    }
}

/// The counts of one kind of failure in the tries that have been completed.
#[derive(Debug)]
pub(super) struct WatchTable {
    pub(super) failure: WatchFailure,
    pub(super) rows: Vec<Row>,
    pub(super) tries: Vec<(Row, Contender, WatchCounts)>,
}

impl WatchTable {
    /// Returns a sentence for each row and group in which Kontiki's worst try is worse than etcd's.
    pub(super) fn misses(&self) -> Vec<String> {
        let title = self.failure.title();
        let mut misses = Vec::new();
        for &row in &self.rows {
            for (group, name) in GROUPS.iter().enumerate() {
                let [Some(ours), Some(theirs)] = self.worst(row, group) else { continue };
                if ours > theirs && self.is_compared(row, group) {
                    misses.push(format!(
                        "{name}, `{row}`: {title} is {ours} in the worst try, against {theirs} in etcd's."
                    ));
                }
            }
        }
        misses
    }

    /// Formats the counts of the worst tries as a Markdown table.
    pub(super) fn format(&self) -> String {
        if self.rows.is_empty() {
            return String::new();
        }
        let alignments = "---:|".repeat(GROUPS.len());
        let mut text = format!("| {} | {} |\n|---|{alignments}\n", self.failure.title(), GROUPS.join(" | "));
        let format_count = |count: Option<u64>| count.map_or("-".into(), |count| count.to_string());
        for &row in &self.rows {
            let cells = (0..GROUPS.len()).map(|group| self.worst(row, group).map(format_count).join(" / "));
            text += &format!("| `{row}` | {} |\n", cells.collect::<Vec<_>>().join(" | "));
        }
        text
    }

    /// Returns whether the target applies. Every watch falls silent once its only member has exited, so after a graceful
    /// stop that count shows only that etcd takes seven seconds to exit.
    fn is_compared(&self, row: Row, group: usize) -> bool {
        let has_no_member = row.fault == Fault::Stop && ONE_ENDPOINT_GROUPS.contains(&group);
        self.failure == WatchFailure::Ended || !has_no_member
    }

    /// Returns the highest counts of Kontiki and of etcd.
    fn worst(&self, row: Row, group: usize) -> [Option<u64>; 2] {
        [Contender::Kontiki, Contender::Etcd].map(|contender| {
            let tries = self.tries.iter().filter(|other| (other.0, other.1) == (row, contender));
            tries.map(|(.., counts)| counts[group]).max()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::options::Selection;

    fn count_misses(failure: WatchFailure, row: &str, ours: &[WatchCounts], theirs: &[WatchCounts]) -> usize {
        let rows = Selection::containing(&[row]).filter(Row::all()).unwrap();
        let ours = ours.iter().map(|&counts| (rows[0], Contender::Kontiki, counts));
        let theirs = theirs.iter().map(|&counts| (rows[0], Contender::Etcd, counts));
        let tries = ours.chain(theirs).collect();
        WatchTable { failure, rows, tries }.misses().len()
    }

    #[test]
    fn watch_whose_only_member_was_stopped_may_be_silent_but_must_not_end() {
        for (group, name) in GROUPS.iter().enumerate() {
            let mut one = WatchCounts::default();
            one[group] = 1;
            let count = |failure| count_misses(failure, "stop", &[one], &[WatchCounts::default()]);
            assert_eq!(count(WatchFailure::Ended), 1);
            assert_eq!(count(WatchFailure::Silent), usize::from(name.contains("endpoints")));
        }
    }

    #[test]
    fn one_watch_in_one_try_is_a_miss_unless_etcd_fails_in_the_same_group() {
        let none = WatchCounts::default();
        for failure in WatchFailure::ALL {
            for group in 0..GROUPS.len() {
                let mut one = none;
                one[group] = 1;
                let mut all_others = [GROUP_SIZE; GROUPS.len()];
                all_others[group] = 0;
                assert_eq!(count_misses(failure, "broken-link", &[none, one, none], &[all_others]), 1);
                assert_eq!(count_misses(failure, "broken-link", &[one], &[none, one, none]), 0);
            }
        }
    }
}
