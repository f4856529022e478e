//! The rows of the benchmark's tables, its clients, and the figures that one try of a row yields.

use std::time::Duration;
use std::{fmt, iter};

use anyhow::{Context, Result};
use clap::ValueEnum;
use kontiki_tests::harness::outage::Fault;

/// The time until something that did not happen while it was observed. The sum of two still fits in a `u64`.
pub(super) const NEVER: u64 = u64::MAX / 2;
/// The time between two writes, and between two reads, of every client but [`Client::AllEndpoints`].
pub(super) const LIGHT_INTERVAL: Duration = Duration::from_millis(200);
/// The durations of the short faults.
pub(super) const SHORT_SECONDS: [u64; 2] = [3, 5];
/// The faults that also have short rows. They interrupt a link or the writes to a disk, and can end at any moment.
const SHORT_FAULTS: [Fault; 4] = [Fault::HungDisk, Fault::LargePackets, Fault::Partition, Fault::BrokenLink];

/// One of the two servers that are compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Contender {
    Kontiki,
    Etcd,
}

/// A fault, and the role that the faulty member has when it starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Row {
    pub(super) fault: Fault,
    pub(super) is_on_leader: bool,
    /// The duration of a short fault, during which only the client that never reopens a stream runs. The other rows take
    /// their duration from the command line.
    pub(super) short_seconds: Option<u64>,
}

impl Row {
    /// Returns every row, in the order of the report.
    pub(super) fn all() -> Vec<Row> {
        let mut rows = Vec::new();
        for &fault in Fault::value_variants() {
            for short_seconds in iter::once(None).chain(SHORT_SECONDS.map(Some)) {
                rows.extend([true, false].map(|is_on_leader| Row { fault, is_on_leader, short_seconds }));
            }
        }
        rows.retain(|row| !(row.fault == Fault::BrokenLink && row.is_on_leader));
        rows.retain(|row| !row.is_short() || SHORT_FAULTS.contains(&row.fault));
        rows
    }

    pub(super) fn is_short(self) -> bool {
        self.short_seconds.is_some()
    }

    /// Returns the first part of the row's name.
    pub(super) fn fault_name(self) -> String {
        self.fault.to_possible_value().expect("no variant is skipped").get_name().to_owned()
    }
}

impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The duration is in the middle, so that the full name of a row selects no other row.
        let duration = self.short_seconds.map(|seconds| format!("-{seconds}s")).unwrap_or_default();
        write!(f, "{}{duration}-{}", self.fault_name(), if self.is_on_leader { "leader" } else { "follower" })
    }
}

/// A way of reaching the cluster. All clients run in every try of a row that is not short, and each has its own table.
///
/// All but the gateway client are etcd's Go client with kube-apiserver's dial and keepalive settings. They do not wait for
/// earlier requests, and give each five seconds. Each also renews a lease of ten seconds, at first through the faulty member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Client {
    /// The client uses all members in turn. Its three watches require a leader, begin on different members, and are
    /// resumed if they end.
    AllEndpoints,
    /// The client knows only the faulty member, as kube-apiserver does under kubeadm.
    OneEndpoint,
    /// The client begins on the faulty member. Like Patroni before 4.0.6, it repeats a request on the next member only if
    /// the connection fails, or after a third of the request's time.
    Gateway,
    /// The client connects through HAProxy, and begins on the faulty member. HAProxy connects to each member every second,
    /// and closes that member's connections after two failures.
    TcpBalancer,
    /// The client connects through an HAProxy that checks `/readyz` instead.
    ReadyzBalancer,
}

impl Client {
    /// The clients, in the order in which the Go program prints their figures.
    pub(super) const ALL: [Client; 5] = [
        Client::AllEndpoints,
        Client::OneEndpoint,
        Client::Gateway,
        Client::TcpBalancer,
        Client::ReadyzBalancer,
    ];

    pub(super) fn title(self) -> &'static str {
        match self {
            Client::AllEndpoints => "All endpoints",
            Client::OneEndpoint => "One endpoint",
            Client::Gateway => "JSON gateway",
            Client::TcpBalancer => "HAProxy, TCP check",
            Client::ReadyzBalancer => "HAProxy, `/readyz` check",
        }
    }

    /// Returns the columns of the client's table. Only the first table has those that are measured once in a try.
    pub(super) fn columns(self) -> impl Iterator<Item = Column> {
        Column::ALL.into_iter().filter(move |column| {
            self == Client::AllEndpoints
                || !matches!(column, Column::WatchGap | Column::TruthfulReadyz | Column::Elections)
        })
    }

    /// Returns the time between two of the client's writes, given that of the client with all endpoints.
    pub(super) fn interval(self, main_interval: Duration) -> Duration {
        if self == Client::AllEndpoints { main_interval } else { LIGHT_INTERVAL }
    }
}

/// A column of a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Column {
    /// The longest time without a successful write. It stays short if only the requests to one member fail.
    WriteGap,
    /// The longest time without a successful linearizable read.
    ReadGap,
    /// The longest time for which one of the watches received no event.
    WatchGap,
    /// The writes and reads that returned an error, or had no answer one second after the last request had started.
    FailedRequests,
    /// Whether the client has gone without a confirmed renewal for a whole TTL.
    LostLeases,
    /// The time from the end of the fault to the next successful write. If the client's only member has refused connections,
    /// this is mostly the rest of a step of gRPC's back-off, which varies by seconds.
    Recovery,
    /// The time until the faulty member's answers are right and stay so. It should pass only if its disk works and it can
    /// serve a write. A refused connection counts as a failing answer, and silence as no answer.
    TruthfulReadyz,
    /// The number by which the term of a healthy member has risen.
    Elections,
}

impl Column {
    pub(super) const ALL: [Column; 8] = [
        Column::WriteGap,
        Column::ReadGap,
        Column::WatchGap,
        Column::FailedRequests,
        Column::LostLeases,
        Column::Recovery,
        Column::TruthfulReadyz,
        Column::Elections,
    ];

    pub(super) fn title(self) -> &'static str {
        match self {
            Column::WriteGap => "Gap in writes",
            Column::ReadGap => "Gap in reads",
            Column::WatchGap => "Gap in watch events",
            Column::FailedRequests => "Failed requests",
            Column::LostLeases => "Lost leases",
            Column::Recovery => "Recovery",
            Column::TruthfulReadyz => "Truthful `/readyz`",
            Column::Elections => "Elections",
        }
    }

    pub(super) fn is_gap(self) -> bool {
        matches!(self, Column::WriteGap | Column::ReadGap | Column::WatchGap)
    }

    /// Formats a value of this column for a person.
    pub(super) fn format(self, value: u64) -> String {
        match self {
            Column::FailedRequests | Column::LostLeases | Column::Elections => value.to_string(),
            _ if value >= NEVER / 2 => "never".to_owned(),
            _ => format!("{} ms", value / 1000),
        }
    }
}

/// The result of one try for one client, with a value for each of [`Column::ALL`]. Times are in microseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Figures(pub(super) [u64; Column::ALL.len()]);

impl Figures {
    pub(super) fn get(self, column: Column) -> u64 {
        self.0[column as usize]
    }
}

/// The number of tries in which a client has lost something. A median would hide a loss in almost half of them.
#[derive(Clone, Copy, Debug)]
pub(super) struct Tally {
    pub(super) losses: u64,
    tries: u64,
}

impl Tally {
    /// Sums up `values`, which has a 1 or a 0 for each try.
    pub(super) fn of(values: &[u64]) -> Tally {
        Tally { losses: values.iter().sum(), tries: values.len() as u64 }
    }

    /// Returns whether a larger share of the tries has a loss than in `other`. The numbers of tries differ if one has failed.
    pub(super) fn exceeds(self, other: Tally) -> bool {
        self.losses * other.tries > other.losses * self.tries
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {}", self.losses, self.tries)
    }
}

/// Parses a line that consists of exactly `N` numbers.
pub(super) fn parse_numbers<const N: usize>(line: &str) -> Result<[u64; N]> {
    let numbers: Option<Vec<u64>> = line.split_whitespace().map(|word| word.parse().ok()).collect();
    numbers
        .and_then(|numbers| numbers.try_into().ok())
        .with_context(|| format!("expected {N} numbers, but got {line:?}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::options::Selection;

    #[test]
    fn full_name_of_a_row_selects_only_that_row() {
        for row in Row::all() {
            let selection = Selection::containing(&[&row.to_string()]);
            assert_eq!(selection.filter(Row::all()).unwrap(), [row]);
        }
    }
}
