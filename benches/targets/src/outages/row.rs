//! The rows of the benchmark's table, and the figures that one try of a row yields.

use std::fmt;

use anyhow::{Context, Result};
use clap::ValueEnum;
use kontiki_tests::harness::outage::Fault;

/// The value of [`Column::TruthfulReadyz`] if the answers never became right. The sum of two still fits in a `u64`.
pub(super) const NEVER: u64 = u64::MAX / 2;

/// A fault, and the role that the faulty member has when it starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Row {
    pub(super) fault: Fault,
    pub(super) is_on_leader: bool,
}

impl Row {
    /// Returns the rows whose name contains one of `filters`, or all rows if there is no filter.
    pub(super) fn select(filters: &[String]) -> Vec<Row> {
        let on_each_role = |&fault| [true, false].map(|is_on_leader| Row { fault, is_on_leader });
        let is_selected =
            |row: &Row| filters.is_empty() || filters.iter().any(|text| row.to_string().contains(text));
        Fault::value_variants().iter().flat_map(on_each_role).filter(is_selected).collect()
    }

    /// Returns the first part of the row's name.
    pub(super) fn fault_name(self) -> String {
        self.fault.to_possible_value().expect("no variant is skipped").get_name().to_owned()
    }
}

impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.fault_name(), if self.is_on_leader { "leader" } else { "follower" })
    }
}

/// A column of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Column {
    WriteGap,
    ReadGap,
    WatchGap,
    FailedRequests,
    TruthfulReadyz,
    Elections,
}

impl Column {
    pub(super) const ALL: [Column; 6] = [
        Column::WriteGap,
        Column::ReadGap,
        Column::WatchGap,
        Column::FailedRequests,
        Column::TruthfulReadyz,
        Column::Elections,
    ];

    pub(super) fn title(self) -> &'static str {
        match self {
            Column::WriteGap => "Gap in writes",
            Column::ReadGap => "Gap in reads",
            Column::WatchGap => "Gap in watch events",
            Column::FailedRequests => "Failed requests",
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
            Column::FailedRequests | Column::Elections => value.to_string(),
            Column::TruthfulReadyz if value >= NEVER / 2 => "never".to_owned(),
            _ => format!("{} ms", value / 1000),
        }
    }
}

/// The result of one try, with a value for each of [`Column::ALL`]. Times are in microseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Figures(pub(super) [u64; Column::ALL.len()]);

impl Figures {
    pub(super) fn get(self, column: Column) -> u64 {
        self.0[column as usize]
    }
}

/// Parses a line that consists of exactly `N` numbers.
pub(super) fn parse_numbers<const N: usize>(line: &str) -> Result<[u64; N]> {
    let numbers: Option<Vec<u64>> = line.split_whitespace().map(|word| word.parse().ok()).collect();
    numbers
        .and_then(|numbers| numbers.try_into().ok())
        .with_context(|| format!("expected {N} numbers, but got {line:?}"))
}
