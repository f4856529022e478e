//! Collects the figures of all tries, checks them against the targets, and formats them as Markdown.

use std::time::Duration;

use kontiki_tests::harness::outage::Fault;

use super::row::{Client, Column, Contender, Figures, Row, SHORT_SECONDS, Tally};
use super::streams::StreamTable;
use super::watches::{GROUP_SIZE, WatchTable};

/// The longest gap that Kontiki may have in any try, which is five default election timeouts.
pub(super) const GAP_MAX: Duration = Duration::from_secs(5);
/// The amount by which Kontiki's median may exceed etcd's worst try. Election timeouts are random, and a few
/// tries do not show their whole range. For failed requests, it stands for the requests of that time.
const NOISE: Duration = Duration::from_millis(250);
/// Takes the place of [`NOISE`] for recovery, and for the clients that use one member at a time. These figures depend on
/// the phase of health checks and of attempts to reconnect, which are a second apart.
const RECONNECT_NOISE: Duration = Duration::from_secs(1);
/// The factor by which the median gap in writes must be shorter than etcd's after the leader was killed.
const FAILOVER_SPEEDUP_MIN: u64 = 20;
/// The longest median gap in writes while the leader stops gracefully.
const STOP_GAP_MAX: Duration = Duration::from_millis(37);

/// The figures of one client in the tries that have been completed.
#[derive(Debug)]
pub(super) struct Table {
    pub(super) client: Client,
    pub(super) rows: Vec<Row>,
    /// The time between two writes, and between two reads.
    pub(super) interval: Duration,
    pub(super) tries: Vec<(Row, Contender, Figures)>,
}

impl Table {
    /// Returns a sentence for each figure of Kontiki that misses a target.
    fn misses(&self) -> Vec<String> {
        let mut misses = Vec::new();
        for (&row, column) in
            self.rows.iter().flat_map(|row| self.client.columns().map(move |column| (row, column)))
        {
            let ours = self.sorted(row, Contender::Kontiki, column);
            let (Some(median), Some(&worst)) = (median(&ours), ours.last()) else { continue };
            let name = format!("{}, `{row}`: {}", self.client.title(), column.title());
            let has_all_endpoints = self.client == Client::AllEndpoints;
            if !(has_all_endpoints || row.fault.breaks_disk() || row.fault.breaks_link()) {
                continue;
            }
            // A paused member can neither answer its clients nor close their connections.
            let is_paused = row.fault == Fault::Pause;
            if has_all_endpoints && column.is_gap() && !is_paused && Duration::from_micros(worst) > GAP_MAX {
                misses
                    .push(format!("{name} is {} in the worst try, above {GAP_MAX:?}.", column.format(worst)));
            }
            let must_be_zero = match column {
                Column::Elections => row.fault == Fault::ProxyRestart,
                Column::FailedRequests | Column::LostLeases => {
                    row.fault == Fault::HungDisk && !row.is_on_leader
                }
                _ => false,
            };
            if must_be_zero && worst > 0 {
                misses.push(format!("{name} is {worst} in the worst try."));
            }
            if column == Column::Elections {
                continue;
            }
            if let Some(limit) = self.failover_limit(row, column).filter(|&limit| median > limit) {
                let [median, limit] = [median, limit].map(|value| column.format(value));
                misses.push(format!("{name} is {median}, above {limit}."));
            }
            let theirs = self.sorted(row, Contender::Etcd, column);
            // A paused leader can neither fail requests nor end watches, so only the election is compared.
            if is_paused && row.is_on_leader && column != Column::WriteGap {
                continue;
            }
            if column == Column::LostLeases {
                let [ours, theirs] = [&ours, &theirs].map(|values| Tally::of(values));
                if ours.exceeds(theirs) {
                    misses.push(format!("{name} in {ours} tries, against {theirs} with etcd."));
                }
            } else if let Some(&theirs) =
                theirs.last().filter(|&&theirs| median > theirs + self.noise(column))
            {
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

    /// Formats one table. `summarize` receives the sorted values of one server for one cell, except for lost leases,
    /// which are always summed up.
    fn format(&self, summarize: impl Fn(Column, &[u64]) -> Option<String>) -> String {
        if self.rows.is_empty() {
            return String::new();
        }
        let titles: Vec<_> = self.client.columns().map(Column::title).collect();
        let (client, alignments) = (self.client.title(), "---:|".repeat(titles.len()));
        let mut text = format!("| {client} | {} |\n|---|{alignments}\n", titles.join(" | "));
        for &row in &self.rows {
            let cells = self.client.columns().map(|column| {
                let summary = |contender| {
                    let values = self.sorted(row, contender, column);
                    match column {
                        Column::LostLeases => Some(Tally::of(&values).to_string()),
                        _ => summarize(column, &values),
                    }
                };
                [Contender::Kontiki, Contender::Etcd]
                    .map(|contender| summary(contender).unwrap_or("-".into()))
                    .join(" / ")
            });
            text += &format!("| `{row}` | {} |\n", cells.collect::<Vec<_>>().join(" | "));
        }
        text
    }

    fn noise(&self, column: Column) -> u64 {
        let reconnects = self.client != Client::AllEndpoints || column == Column::Recovery;
        let micros = if reconnects { RECONNECT_NOISE } else { NOISE }.as_micros() as u64;
        match column {
            Column::FailedRequests => 2 * micros / self.interval.as_micros() as u64,
            _ => micros,
        }
    }

    fn sorted(&self, row: Row, contender: Contender, column: Column) -> Vec<u64> {
        let tries = self.tries.iter().filter(|other| (other.0, other.1) == (row, contender));
        let mut values: Vec<u64> = tries.map(|(.., figures)| figures.get(column)).collect();
        values.sort_unstable();
        values
    }
}

/// Returns a sentence for each missed target.
pub(super) fn all_misses(
    tables: &[Table],
    watches: &[WatchTable],
    streams: &StreamTable,
) -> impl Iterator<Item = String> {
    let watch_misses = watches.iter().flat_map(WatchTable::misses);
    tables.iter().flat_map(Table::misses).chain(watch_misses).chain(streams.misses())
}

/// Returns the medians and the ranges of all clients, the counts of watches, the losses of streams, and the explanations
/// of the faults and targets.
pub(super) fn to_markdown(
    tables: &[Table; Client::ALL.len()],
    watches: &[WatchTable],
    streams: &StreamTable,
) -> String {
    let format_all = |summarize: fn(Column, &[u64]) -> Option<String>| {
        tables.each_ref().map(|table| table.format(summarize)).join("\n")
    };
    let medians = format_all(|column, values| Some(column.format(median(values)?)));
    let ranges = format_all(|column, values| {
        let [best, worst] = [values.first()?, values.last()?].map(|&value| column.format(value));
        Some(if best == worst { best } else { format!("{} to {worst}", best.trim_end_matches(" ms")) })
    });
    let describe = |row: &Row| format!("| `{}` | {} |\n", row.fault_name(), row.fault.description());
    let mut faults: Vec<_> = streams.rows.iter().map(describe).collect();
    faults.dedup();
    let watch_counts = watches.iter().map(WatchTable::format).collect::<Vec<_>>().join("\n");
    let stream_losses = streams.format();
    let short_seconds = SHORT_SECONDS.map(|seconds| seconds.to_string()).join(" or ");
    let misses: String = all_misses(tables, watches, streams).map(|miss| format!("- {miss}\n")).collect();
    let verdict = if misses.is_empty() {
        "All targets were met.\n".to_owned()
    } else {
        format!("These figures miss a target:\n\n{misses}")
    };
    format!(
        "## Medians\n\nEach client has a table, and each cell shows Kontiki / etcd. Lost leases are counted over all \
         tries.\n\n{medians}\n## Watches\n\n\
         Each column is a group of {GROUP_SIZE} watches, and each cell shows the worst try of Kontiki / etcd. The \
         first four groups use the current Go client, and the others use clientv3 3.5.\n\n\
         {watch_counts}\n## Streams that are never reopened\n\n\
         Each cell shows the number of tries with that loss, for Kontiki / etcd. Only the rows with a duration in their \
         name have a target.\n\n\
         {stream_losses}\n## Targets\n\n\
         The first three targets apply to the client with all endpoints.\n\n\
         1. No gap of Kontiki exceeds {GAP_MAX:?} in any try, unless the member is paused.\n\
         2. No median of Kontiki exceeds etcd's worst try by more than {NOISE:?} ({RECONNECT_NOISE:?} for recovery) or \
         {} requests, and no more leases are lost in all tries than with etcd. \
         For a paused leader, only the gap in writes is compared.\n\
         3. The median gap in writes is at most 1/{FAILOVER_SPEEDUP_MIN} of etcd's if the leader is killed, and at \
         most {STOP_GAP_MAX:?} if it is stopped.\n\
         4. The restart of a proxy causes no election in any try.\n\
         5. With a faulty disk or dropped packets, no median of another client exceeds etcd's worst try by more than \
         {RECONNECT_NOISE:?} or {} requests, and none loses more leases in all tries than with etcd.\n\
         6. While a follower's disk hangs, no client has a failed request or loses its lease in any try.\n\
         7. In no try and no group do more watches end for good, or stay silent, than in etcd's worst try. A watch \
         whose only member was stopped may be silent.\n\
         8. The client that never reopens a stream loses nothing in any try of a fault that lasts {short_seconds} \
         seconds.\n\n\
         {verdict}\n## Best and worst tries\n\n{ranges}\n## Faults\n\n| Fault | Method |\n|---|---|\n{}",
        tables[0].noise(Column::FailedRequests),
        tables[1].noise(Column::FailedRequests),
        faults.concat(),
    )
}

fn median(sorted: &[u64]) -> Option<u64> {
    Some((sorted.get(sorted.len() / 2)? + sorted[(sorted.len() - 1) / 2]) / 2)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::options::Selection;

    /// Returns the number of misses for these gaps in writes, in milliseconds.
    fn count_misses(row: &str, ours: &[u64], theirs: &[u64]) -> usize {
        count_misses_of(Client::AllEndpoints, Column::WriteGap, row, [ours, theirs])
    }

    /// Returns the number of misses for Kontiki's and etcd's values in one column. Times are in milliseconds.
    fn count_misses_of(client: Client, column: Column, row: &str, values: [&[u64]; 2]) -> usize {
        let rows = Selection::containing(&[row]).filter(Row::all()).unwrap();
        let unit = if column.is_gap() || column == Column::Recovery { 1000 } else { 1 };
        let figures =
            |value| Figures(Column::ALL.map(|other| if other == column { value * unit } else { 0 }));
        let mut tries = Vec::new();
        for (contender, values) in [Contender::Kontiki, Contender::Etcd].into_iter().zip(values) {
            tries.extend(values.iter().map(|&value| (rows[0], contender, figures(value))));
        }
        Table { client, rows, interval: client.interval(Duration::from_millis(20)), tries }.misses().len()
    }

    #[test]
    fn other_clients_are_compared_with_etcd_for_faults_of_disks_and_links() {
        let limits = [
            (Column::WriteGap, 9000, 10_000),
            (Column::Recovery, 700, 1700),
            (Column::FailedRequests, 5, 15),
            (Column::LostLeases, 0, 0),
        ];
        for &client in &Client::ALL[1..] {
            for (column, theirs, limit) in limits {
                for (row, misses) in
                    [("full-disk", 1), ("hung-disk-leader", 1), ("broken-link", 1), ("kill", 0)]
                {
                    assert_eq!(count_misses_of(client, column, row, [&[limit], &[theirs]]), 0);
                    assert_eq!(count_misses_of(client, column, row, [&[limit + 1], &[theirs]]), misses);
                }
            }
        }
    }

    #[test]
    fn leases_are_counted_over_all_tries() {
        for client in Client::ALL {
            let count = |values| count_misses_of(client, Column::LostLeases, "broken-link-follower", values);
            assert_eq!(count([&[0, 0, 1], &[0, 0, 0]]), 1);
            assert_eq!(count([&[0, 1, 1], &[0, 0, 1]]), 1);
            assert_eq!(count([&[0, 0, 1], &[1, 0, 0]]), 0);
            // One of etcd's tries has failed.
            assert_eq!(count([&[1, 1, 1], &[1, 1]]), 0);
        }
    }

    #[test]
    fn one_failed_request_is_a_miss_while_the_disk_of_a_follower_hangs() {
        for client in Client::ALL {
            let count = |row| count_misses_of(client, Column::FailedRequests, row, [&[0, 0, 1], &[200]]);
            assert_eq!(["hung-disk-follower", "hung-disk-leader"].map(count), [1, 0]);
        }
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
