//! Collects the figures of all tries, checks them against the targets, and formats them as Markdown.

use std::time::Duration;

use clap::ValueEnum;

use kontiki_tests::harness::outage::Fault;

use super::row::{Column, Figures, Row};

/// The longest gap that Kontiki may have in any try, which is five default election timeouts.
const GAP_MAX: Duration = Duration::from_secs(5);
/// The amount by which Kontiki's median may exceed etcd's worst try. Election timeouts are random, and a few
/// tries do not show their whole range. For failed requests, it stands for the requests of that time.
const NOISE: Duration = Duration::from_millis(250);
/// The factor by which the median gap in writes must be shorter than etcd's after the leader was killed.
const FAILOVER_SPEEDUP_MIN: u64 = 20;
/// The longest median gap in writes while the leader stops gracefully.
const STOP_GAP_MAX: Duration = Duration::from_millis(37);

/// One of the two servers that are compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Contender {
    Kontiki,
    Etcd,
}

/// The figures of the tries that have been completed.
#[derive(Debug)]
pub(super) struct Table {
    pub(super) rows: Vec<Row>,
    /// The time between two writes, and between two reads.
    pub(super) interval: Duration,
    pub(super) tries: Vec<(Row, Contender, Figures)>,
}

impl Table {
    /// Returns a sentence for each figure of Kontiki that misses a target.
    pub(super) fn misses(&self) -> Vec<String> {
        let mut misses = Vec::new();
        for (&row, column) in self.rows.iter().flat_map(|row| Column::ALL.map(|column| (row, column))) {
            let ours = self.sorted(row, Contender::Kontiki, column);
            let (Some(median), Some(&worst)) = (median(&ours), ours.last()) else { continue };
            let name = format!("`{row}`: {}", column.title());
            // A paused member can neither answer its clients nor close their connections.
            let is_paused = row.fault == Fault::Pause;
            if column.is_gap() && !is_paused && Duration::from_micros(worst) > GAP_MAX {
                misses
                    .push(format!("{name} is {} in the worst try, above {GAP_MAX:?}.", column.format(worst)));
            }
            if column == Column::Elections {
                if row.fault == Fault::ProxyRestart && worst > 0 {
                    misses.push(format!("{name} is {worst} in the worst try."));
                }
                continue;
            }
            if let Some(limit) = self.failover_limit(row, column).filter(|&limit| median > limit) {
                let [median, limit] = [median, limit].map(|value| column.format(value));
                misses.push(format!("{name} is {median}, above {limit}."));
            }
            let Some(&theirs) = self.sorted(row, Contender::Etcd, column).last() else { continue };
            // A paused leader can neither fail requests nor end watches, so only the election is compared.
            let is_compared = !(is_paused && row.is_on_leader) || column == Column::WriteGap;
            if is_compared && median > theirs + self.noise(column) {
                let [median, theirs] = [median, theirs].map(|value| column.format(value));
                misses.push(format!("{name} is {median}, against {theirs} in etcd's worst try."));
            }
        }
        misses
    }

    /// Returns the highest median that is allowed for the replacement of a leader that has exited.
    fn failover_limit(&self, row: Row, column: Column) -> Option<u64> {
        match row.fault {
            _ if !row.is_on_leader || column != Column::WriteGap => None,
            Fault::Kill => Some(median(&self.sorted(row, Contender::Etcd, column))? / FAILOVER_SPEEDUP_MIN),
            Fault::Stop => Some(STOP_GAP_MAX.as_micros() as u64),
            _ => None,
        }
    }

    /// Returns the table of medians, the table of ranges, and the explanations of the faults and targets.
    pub(super) fn to_markdown(&self) -> String {
        let medians = self.format(|column, values| Some(column.format(median(values)?)));
        let ranges = self.format(|column, values| {
            let [best, worst] = [values.first()?, values.last()?].map(|&value| column.format(value));
            Some(if best == worst { best } else { format!("{} to {worst}", best.trim_end_matches(" ms")) })
        });
        let mut faults: Vec<_> = self
            .rows
            .iter()
            .map(|row| format!("| `{}` | {} |\n", row.fault_name(), row.fault.description()))
            .collect();
        faults.dedup();
        let misses: String = self.misses().iter().map(|miss| format!("- {miss}\n")).collect();
        let verdict = if misses.is_empty() {
            "All targets were met.\n".to_owned()
        } else {
            format!("These figures miss a target:\n\n{misses}")
        };
        format!(
            "## Medians\n\nEach cell shows Kontiki / etcd.\n\n{medians}\n## Targets\n\n\
             1. No gap of Kontiki exceeds {GAP_MAX:?} in any try, unless the member is paused.\n\
             2. No median of Kontiki exceeds etcd's worst try by more than {NOISE:?} or {} requests. For a paused \
             leader, only the gap in writes is compared.\n\
             3. The median gap in writes is at most 1/{FAILOVER_SPEEDUP_MIN} of etcd's if the leader is killed, and at \
             most {STOP_GAP_MAX:?} if it is stopped.\n\
             4. The restart of a proxy causes no election in any try.\n\n{verdict}\n## Best and worst tries\n\n{ranges}\n\
             ## Faults\n\n| Fault | Method |\n|---|---|\n{}",
            self.noise(Column::FailedRequests),
            faults.concat(),
        )
    }

    /// Formats one table. `summarize` receives the sorted values of one server for one cell.
    fn format(&self, summarize: impl Fn(Column, &[u64]) -> Option<String>) -> String {
        let titles = Column::ALL.map(Column::title).join(" | ");
        let mut text = format!("| Row | {titles} |\n|---|{}\n", "---:|".repeat(Column::ALL.len()));
        for &row in &self.rows {
            let cells = Column::ALL.map(|column| {
                let summary = |contender| summarize(column, &self.sorted(row, contender, column));
                [Contender::Kontiki, Contender::Etcd]
                    .map(|contender| summary(contender).unwrap_or("-".into()))
                    .join(" / ")
            });
            text += &format!("| `{row}` | {} |\n", cells.join(" | "));
        }
        text
    }

    fn noise(&self, column: Column) -> u64 {
        let micros = NOISE.as_micros() as u64;
        if column == Column::FailedRequests { 2 * micros / self.interval.as_micros() as u64 } else { micros }
    }

    fn sorted(&self, row: Row, contender: Contender, column: Column) -> Vec<u64> {
        let tries = self.tries.iter().filter(|other| (other.0, other.1) == (row, contender));
        let mut values: Vec<u64> = tries.map(|(.., figures)| figures.get(column)).collect();
        values.sort_unstable();
        values
    }
}

fn median(sorted: &[u64]) -> Option<u64> {
    Some((sorted.get(sorted.len() / 2)? + sorted[(sorted.len() - 1) / 2]) / 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of misses for these gaps in writes, in milliseconds.
    fn count_misses(row: &str, ours: &[u64], theirs: &[u64]) -> usize {
        let rows = Row::select(&[row.to_owned()]);
        let mut tries = Vec::new();
        for (contender, gaps) in [(Contender::Kontiki, ours), (Contender::Etcd, theirs)] {
            tries.extend(gaps.iter().map(|gap| (rows[0], contender, Figures([gap * 1000, 0, 0, 0, 0, 0]))));
        }
        Table { rows, interval: Duration::from_millis(20), tries }.misses().len()
    }

    #[test]
    fn one_long_gap_is_a_miss_unless_the_member_is_paused() {
        assert_eq!(count_misses("partition-leader", &[100, 100, 5000], &[9000]), 0);
        assert_eq!(count_misses("partition-leader", &[100, 100, 5001], &[9000]), 1);
        assert_eq!(count_misses("pause-follower", &[100, 100, 5001], &[9000]), 0);
    }

    #[test]
    fn median_above_etcd_and_the_noise_is_a_miss() {
        assert_eq!(count_misses("pause-follower", &[0, 1450, 3000], &[1000, 1100, 1200]), 0);
        assert_eq!(count_misses("pause-follower", &[0, 1451, 3000], &[1000, 1100, 1200]), 1);
        assert_eq!(count_misses("pause-leader", &[0, 1451, 3000], &[1000, 1100, 1200]), 1);
    }

    #[test]
    fn slow_replacement_of_a_leader_that_has_exited_is_a_miss() {
        assert_eq!(count_misses("kill-leader", &[0, 55, 300], &[1000, 1100, 1200]), 0);
        assert_eq!(count_misses("kill-leader", &[0, 56, 300], &[1000, 1100, 1200]), 1);
        assert_eq!(count_misses("kill-follower", &[0, 56, 300], &[1000, 1100, 1200]), 0);
        assert_eq!(count_misses("stop-leader", &[0, 38, 300], &[80]), 1);
    }
}
