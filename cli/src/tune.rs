//! `kontiki tune`: checks of a host and its disk, to run before a server is deployed there.
//!
//! The checks and their reports come from the `tuning` crate.

use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Subcommand;
use storage::shell;
use tuning::check;
use tuning::disk::{self, Grade};
use tuning::probe::direct;

use crate::exit;
use crate::output::{note, print_report};

pub(crate) const EXAMPLES: &str = "\
Examples:
  kontiki tune check /var/lib/kontiki
  kontiki tune disk /var/lib/kontiki";

/// How long `tune disk` writes to the disk. The help text states this value.
const DISK_TEST_DURATION: Duration = Duration::from_secs(10);

/// The directories below which the kernel shows the settings that `tune check` reads.
const KERNEL_DIRS: [&str; 2] = ["/proc/self", "/sys/devices"];

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List the settings of this host that increase latency, and how to fix each.
    ///
    /// The command changes no settings. The exit status is 1 if it finds a problem, and 3 if
    /// /proc or /sys is not mounted, so that most settings cannot be read.
    #[command(verbatim_doc_comment, after_help = "Example:\n  kontiki tune check /var/lib/kontiki")]
    Check {
        /// Directory in which the server will store its data
        dir: PathBuf,
    },

    /// Measure whether a disk is fast enough for a cluster member.
    ///
    /// The command writes to the disk for 10 seconds in the same way as the write-ahead log, and
    /// reports the latency. The exit status is 1 if the disk is too slow.
    #[command(verbatim_doc_comment, after_help = "Example:\n  kontiki tune disk /var/lib/kontiki")]
    Disk {
        /// Directory on the disk to measure
        dir: PathBuf,
    },
}

/// A failure to write to the directory that `tune disk` was given.
#[derive(Debug, thiserror::Error)]
#[error("cannot measure the disk of {dir}: {error}; use a writable directory on a local disk")]
pub(crate) struct MeasureError {
    dir: PathBuf,
    error: io::Error,
}

pub(crate) fn run(command: Command) -> Result<ExitCode, MeasureError> {
    match command {
        Command::Check { dir } => Ok(check_host(&dir)),
        Command::Disk { dir } => measure_disk(dir).map(exit::success_if),
    }
}

/// Prints the problems of this host.
fn check_host(dir: &Path) -> ExitCode {
    let (text, passed) = host_report(dir);
    if print_report(text) && passed { status_without_findings(&KERNEL_DIRS) } else { ExitCode::FAILURE }
}

/// Returns the status of a check that has found no problem. That means little if one of `kernel_dirs` is missing.
fn status_without_findings(kernel_dirs: &[&str]) -> ExitCode {
    let missing = kernel_dirs.iter().find(|dir| !Path::new(dir).is_dir());
    if let Some(dir) = missing {
        note(format_args!("warning: {dir} cannot be read, so some settings were not checked"));
    }
    exit::complete_if(missing.is_none())
}

/// Returns the text that lists the problems of this host, and whether there are none.
pub(crate) fn host_report(dir: &Path) -> (String, bool) {
    let findings = check::findings(nearest_existing(dir));
    let summary = match findings.len() {
        0 => format!("Found no problems. To measure the disk, run `kontiki tune disk {}`.", shell::path(dir)),
        1 => "Found 1 problem that increases latency.".to_owned(),
        count => format!("Found {count} problems that increase latency."),
    };
    let problems: String = findings.iter().map(ToString::to_string).collect();
    (format!("{problems}{summary}\n"), findings.is_empty())
}

/// Returns `dir` if it exists, and otherwise the directory in which the server would create it.
fn nearest_existing(dir: &Path) -> &Path {
    dir.ancestors().find(|path| path.try_exists().unwrap_or(true)).unwrap_or(Path::new("."))
}

/// Prints the write latency of the disk under `dir`, and returns true if the disk is fast enough.
fn measure_disk(dir: PathBuf) -> Result<bool, MeasureError> {
    // An in-memory file system may accept the writes, and would pass for an excellent disk.
    if let Err(error) = direct::unit(&dir) {
        note(format_args!("error: {}", error.0));
        return Ok(false);
    }
    let seconds = DISK_TEST_DURATION.as_secs();
    print_report(format_args!("Measuring write latency in {} for {seconds} seconds...\n", dir.display()));
    let report = disk::measure(&dir, DISK_TEST_DURATION).map_err(|error| MeasureError { dir, error })?;
    Ok(print_report(&report) && report.grade() != Grade::Poor)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_does_not_pass_for_a_fast_disk() {
        assert!(!measure_disk("/dev/shm".into()).unwrap());
    }

    #[test]
    fn host_whose_settings_are_hidden_is_only_partly_checked() {
        assert_eq!(status_without_findings(&["/"]), ExitCode::SUCCESS);
        assert_eq!(status_without_findings(&["/", "/absent/devices"]), ExitCode::from(exit::PARTIAL));
    }

    #[test]
    fn directory_that_does_not_exist_yet_is_checked_through_its_parent() {
        let parent = tempfile::tempdir().unwrap();
        assert_eq!(nearest_existing(parent.path()), parent.path());
        assert_eq!(nearest_existing(&parent.path().join("kontiki/data")), parent.path());
        assert_eq!(nearest_existing(Path::new("absent.etcd")), Path::new("."));
    }
}
