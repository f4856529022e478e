//! Prints each figure next to its target, and remembers the misses and the measurements that failed.

use std::fmt::Debug;
use std::process::Command;
use std::time::Duration;
use std::{fs, thread};

use anyhow::Result;
use kontiki_tests::harness::server::Binary;
use kontiki_tests::harness::wait::HANG_TIMEOUT;

/// The outcome of the measurements so far.
#[derive(Debug, Default)]
pub(crate) struct Report {
    /// The name of the current measurement.
    measurement: String,
    /// One line for each missed target and each failed measurement.
    problems: Vec<String>,
}

impl Report {
    /// Announces the measurement to which the following figures belong.
    pub(crate) fn begin(&mut self, measurement: &str) {
        println!("{measurement}");
        self.measurement = measurement.to_owned();
    }

    /// Prints the figure called `name` next to its target, and records a miss if it is above the target.
    pub(crate) fn at_most<T: PartialOrd + Debug>(&mut self, name: &str, measured: T, target: T) {
        let figure = format!("{name}: {measured:.2?} (target: at most {target:.2?})");
        if measured <= target {
            println!("  met     {figure}");
        } else {
            self.miss(&figure);
        }
    }

    /// Prints and records a miss. `figure` names the figure, its value and its target.
    pub(crate) fn miss(&mut self, figure: &str) {
        println!("  MISSED  {figure}");
        self.problems.push(format!("{}: {figure}", self.measurement));
    }

    /// Records that the current measurement could not be completed.
    pub(crate) fn fail(&mut self, error: &anyhow::Error) {
        println!("  FAILED  {error:#}");
        self.problems.push(format!("{}: {error}", self.measurement));
    }

    /// Prints a summary, and returns whether every measurement was completed and met its targets.
    pub(crate) fn finish(&self) -> bool {
        if self.problems.is_empty() {
            println!("\nAll targets were met.");
        } else {
            println!("\nMissed targets and failed measurements:\n  {}", self.problems.join("\n  "));
        }
        self.problems.is_empty()
    }
}

/// Formats `times` for a cell of a table.
pub(crate) fn list_seconds(times: &[Duration]) -> String {
    times.iter().map(|time| format!("{:.1} s", time.as_secs_f64())).collect::<Vec<_>>().join(", ")
}

/// Returns the median of `times`, of which there must be at least one.
pub(crate) fn median(times: impl Iterator<Item = Duration>) -> Duration {
    let mut sorted: Vec<_> = times.collect();
    sorted.sort();
    (sorted[(sorted.len() - 1) / 2] + sorted[sorted.len() / 2]) / 2
}

/// Returns the name and the version of the server `binary`.
pub(crate) fn version(binary: &Binary) -> Result<String> {
    let lines = binary.run(&["--version"], HANG_TIMEOUT)?.output;
    let line = lines.iter().find(|line| line.starts_with("Kontiki")).or(lines.first());
    Ok(line.map(|line| line.replace(" Version:", "")).unwrap_or_default())
}

/// Returns a Markdown table with the date, the host and the versions of `subject` and etcd. More rows can follow.
pub(crate) fn describe_setup(subject: &Binary) -> Result<String> {
    Ok(format!(
        "| Setup | |\n|---|---|\n| Date | {} |\n| Host | Linux {}, {} CPUs |\n| Servers | {}, {} |\n",
        String::from_utf8_lossy(&Command::new("date").arg("+%F").output()?.stdout).trim(),
        fs::read_to_string("/proc/sys/kernel/osrelease")?.trim(),
        thread::available_parallelism()?,
        [vec![version(subject)?], subject.flags.clone()].concat().join(" "),
        version(&Binary::etcd()?)?,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_figures_above_their_target_are_misses() {
        let mut report = Report::default();
        report.begin("numbers");
        report.at_most("below", 1, 2);
        report.at_most("equal", 2, 2);
        assert!(report.finish());

        report.at_most("above", 3, 2);
        assert!(!report.finish());
        assert_eq!(report.problems, ["numbers: above: 3 (target: at most 2)"]);
    }
}
