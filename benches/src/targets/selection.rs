//! The command-line options of the measurements that consist of named rows.

use std::fmt::Display;

use anyhow::{Result, ensure};

/// The rows to measure, and the number that are measured at once.
#[derive(Debug, clap::Args)]
pub(crate) struct Selection {
    /// For outages, neighbours, overload and whole-stores: only the rows whose name contains one of these texts,
    /// such as kill-leader, slow/puts or unread
    #[arg(long, value_name = "TEXT", value_delimiter = ',')]
    pub(crate) rows: Vec<String>,

    /// For outages: the number of tries that run at the same time [default: 1]. For neighbours: the number of rows on a
    /// slow link that do [default: 5 for each CPU]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) jobs: Option<u32>,
}

impl Selection {
    /// Returns the selected ones among `rows`, and fails if there are none.
    pub(crate) fn filter<R: Display>(&self, mut rows: Vec<R>) -> Result<Vec<R>> {
        let names: Vec<_> = rows.iter().map(R::to_string).collect();
        if !self.rows.is_empty() {
            rows.retain(|row| self.rows.iter().any(|text| row.to_string().contains(text)));
        }
        ensure!(!rows.is_empty(), "--rows selects none of {}", names.join(", "));
        Ok(rows)
    }
}
