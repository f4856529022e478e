//! Reports the members' reads by purpose, and checks whether they level off.

use std::collections::BTreeMap;
use std::fmt;

use anyhow::Result;

use crate::report::Report;

/// The shortest mix in which the reads are expected to level off. The scrub begins within five minutes, which must not
/// be later than the end of the first quarter.
const MINUTES_MIN: usize = 20;

/// The bytes that all members have read.
#[derive(Debug, Default)]
pub(super) struct Reads {
    /// The bytes that the kernel has read from the disk.
    pub disk_bytes: u64,
    /// The bytes that the members have requested. etcd does not report them.
    by_purpose: BTreeMap<String, u64>,
}

impl Reads {
    /// Adds the bytes that one member has requested according to its `metrics`.
    pub(super) fn add_metrics(&mut self, metrics: &str) -> Result<()> {
        let series = metrics.lines().filter_map(|line| {
            line.strip_prefix("kontiki_store_read_bytes_total{purpose=\"")?.split_once("\"} ")
        });
        for (purpose, bytes) in series {
            *self.by_purpose.entry(purpose.to_owned()).or_default() += bytes.parse::<u64>()?;
        }
        Ok(())
    }

    /// Returns the reads between `earlier` and this sample.
    pub(super) fn since(&self, earlier: &Reads) -> Reads {
        let mut by_purpose = self.by_purpose.clone();
        for (purpose, bytes) in &mut by_purpose {
            *bytes -= earlier.by_purpose.get(purpose).unwrap_or(&0);
        }
        Reads { disk_bytes: self.disk_bytes - earlier.disk_bytes, by_purpose }
    }
}

impl fmt::Display for Reads {
    /// Writes megabytes. The last figure is negative if the page cache has saved more than the kernel has read ahead.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.by_purpose.is_empty() {
            return write!(f, "not reported");
        }
        for (purpose, bytes) in &self.by_purpose {
            write!(f, "{purpose} {}, ", bytes / 1_000_000)?;
        }
        let requested: u64 = self.by_purpose.values().sum();
        write!(f, "read-ahead less cache hits {}", (self.disk_bytes as i64 - requested as i64) / 1_000_000)
    }
}

/// Checks the reads of each of the `minutes`, in each of which the lists asked for `listed_bytes` of values.
pub(super) fn check(minutes: &[Reads], listed_bytes: u64, report: &mut Report) {
    // Reads also level off when the disk can deliver no more, so their level has a target too.
    if let Some(&most) = minutes.iter().filter_map(|reads| reads.by_purpose.get("list")).max() {
        let ratio = most as f64 / listed_bytes as f64;
        report.at_most("reads for lists in the worst minute, against the bytes listed", ratio, 1.2);
    }
    if minutes.len() < MINUTES_MIN {
        println!("    the growth of the reads is checked only in a mix of at least {MINUTES_MIN} minutes");
        return;
    }
    let quarter = minutes.len() / 4;
    let quarter_from =
        |first: usize| minutes[first..][..quarter].iter().map(|reads| reads.disk_bytes).sum::<u64>();
    let growth = quarter_from(minutes.len() - quarter) as f64 / quarter_from(quarter).max(1) as f64;
    report.at_most("disk reads in the last quarter, against the second", growth, 1.1);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reads(disk_mb: u64, list_mb: u64) -> Reads {
        let mut reads = Reads { disk_bytes: disk_mb * 1_000_000, ..Reads::default() };
        reads
            .add_metrics(&format!("kontiki_store_read_bytes_total{{purpose=\"list\"}} {list_mb}000000"))
            .unwrap();
        reads
    }

    #[test]
    fn disk_reads_without_a_purpose_are_shown_as_read_ahead() {
        assert_eq!(reads(30, 20).since(&reads(5, 2)).to_string(), "list 18, read-ahead less cache hits 7");
    }

    #[test]
    fn reads_that_keep_growing_or_level_off_too_high_are_misses() {
        let is_met = |minute: fn(u64) -> Reads| {
            let mut report = Report::default();
            check(&Vec::from_iter((0..20).map(minute)), 100_000_000, &mut report);
            report.problems().is_empty()
        };
        assert!(is_met(|minute| reads(100 + 10 * minute.min(5), 100)));
        assert!(!is_met(|minute| reads(100 + 2 * minute, 100)));
        assert!(!is_met(|_| reads(300, 300)));
    }
}
