//! `cargo xtask release-check`: runs every check on one commit, and writes a report that names the commit.
//!
//! A run takes hours, so it continues after a failure and can be resumed. The result of each check is a file
//! in a directory that is named after the commit. A result is kept only if the working tree was that commit,
//! without changes, both before and after the check.
//!
//! [`crate::checks`] lists the checks and their queues, `supervisor` runs the steps of one, and `report` stores and presents
//! the results.

mod report;
mod supervisor;

use std::io;
use std::process::Command;
use std::sync::Mutex;
use std::thread;
use std::time::Instant;

use clap::Args;

use crate::checks::{self, Check, Queue};
use crate::root;
use report::{Outcome, Report, Results};

/// The options of `cargo xtask release-check`.
#[derive(Args)]
pub(crate) struct Options {
    /// Run only these checks or groups, such as simulator/cluster or kubeadm [default: all]
    #[arg(value_name = "NAME")]
    names: Vec<String>,
    /// Leave out these checks or groups, and list them in the report as excluded
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    exclude: Vec<String>,
    /// Also run the checks that have already passed on this commit
    #[arg(long)]
    again: bool,
    /// Print the checks and their commands instead of running them
    #[arg(long)]
    list: bool,
}

/// The reason why the checks could not be run.
#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("there is no check or group named {0:?}. `cargo xtask release-check --list` shows the names.")]
    UnknownName(String),
    #[error("`git {command}` failed: {message}")]
    Git { command: String, message: String },
    #[error("results count only for a commit, but these files differ from it. Commit or stash them.\n{0}")]
    Uncommitted(String),
    #[error(
        "the commit changed while {0} was running, so its result was discarded. Start the command again."
    )]
    CommitChanged(String),
    #[error("another release check is running in this working tree. Wait for it to end.")]
    AlreadyRunning,
}

/// Runs the selected checks, and returns whether all of them have passed on the current commit.
pub(crate) fn run(options: &Options) -> bool {
    run_checks(options, &checks::release()).unwrap_or_else(|error| {
        eprintln!("release-check: {error}");
        false
    })
}

fn run_checks(options: &Options, checks: &[Check]) -> Result<bool, Error> {
    let selected = select(checks, &options.names, &options.exclude)?;
    if options.list {
        for check in selected {
            println!("{}", check.name);
            check.steps.iter().for_each(|step| println!("    {step}"));
        }
        return Ok(true);
    }

    let commit = clean_commit()?;
    let results =
        Results::open(&root().join("target/release-check"), &commit)?.ok_or(Error::AlreadyRunning)?;
    let run = Run { checks, exclude: &options.exclude, commit, results, report_lock: Mutex::new(()) };
    let has_passed = |check: &Check| run.results.get(&check.name).is_some_and(|outcome| outcome.passed);
    let pending: Vec<_> = selected.iter().filter(|check| options.again || !has_passed(check)).collect();
    let (remaining, total) = (pending.len(), selected.len());
    println!("release-check: {remaining} of {total} selected checks remain on {}", run.commit);
    let start = Instant::now();
    let run_queue = |queue: Queue| -> Result<(), Error> {
        // On Linux, each thread has its own nice value, which the processes that it starts inherit.
        rustix::process::nice(queue.niceness()).map_err(io::Error::from)?;
        pending.iter().filter(|check| check.queue() == queue).try_for_each(|check| run.execute(check))
    };
    thread::scope(|scope| {
        let threads = Queue::ALL.map(|queue| scope.spawn(move || run_queue(queue)));
        threads.into_iter().try_for_each(|thread| thread.join().expect("a queue does not panic"))
    })?;
    let minutes = start.elapsed().as_secs().div_ceil(60);
    println!("release-check: {}, after {minutes} minutes", run.write_report()?.verdict());
    println!("release-check: the report is {}", run.results.report_path().display());
    Ok(selected.iter().all(|check| has_passed(check)))
}

/// The state that the queues of one run share.
struct Run<'a> {
    checks: &'a [Check],
    exclude: &'a [String],
    commit: String,
    results: Results,
    /// A lock that is held while the report is written.
    report_lock: Mutex<()>,
}

impl Run<'_> {
    /// Runs `check`, and stores and prints its result.
    fn execute(&self, check: &Check) -> Result<(), Error> {
        let name = &check.name;
        println!("{name}: started");
        let log = self.results.begin(name)?;
        self.write_report()?;
        let start = Instant::now();
        let passed = supervisor::run(name, &check.steps, &log, supervisor::SILENCE_MAX)?;
        if clean_commit()? != self.commit {
            return Err(Error::CommitChanged(name.clone()));
        }
        let seconds = start.elapsed().as_secs();
        self.results.finish(name, Outcome { passed, seconds })?;
        self.write_report()?;
        if passed {
            println!("{name}: passed in {seconds} s");
        } else {
            let tail = supervisor::last_lines(&log, 12)?.join("\n    | ");
            println!("{name}: FAILED after {seconds} s. {} ends with:\n    | {tail}", log.display());
        }
        Ok(())
    }

    fn write_report(&self) -> io::Result<Report> {
        let _guard = self.report_lock.lock();
        let names = self.checks.iter().map(|check| (check.name.as_str(), is_named(check, self.exclude)));
        self.results.write_report(&self.commit, names)
    }
}

/// Returns the checks that `names` selects, or all if it is empty, without those that `exclude` names.
fn select<'a>(checks: &'a [Check], names: &[String], exclude: &[String]) -> Result<Vec<&'a Check>, Error> {
    let is_known = |name: &&String| checks.iter().any(|check| is_named(check, std::slice::from_ref(name)));
    if let Some(name) = names.iter().chain(exclude).find(|name| !is_known(name)) {
        return Err(Error::UnknownName(name.clone()));
    }
    let is_selected =
        |check: &&Check| (names.is_empty() || is_named(check, names)) && !is_named(check, exclude);
    Ok(checks.iter().filter(is_selected).collect())
}

/// Returns whether `names` contains the name of `check` or of its group.
fn is_named(check: &Check, names: &[String]) -> bool {
    names.iter().any(|name| *name == check.name || name == check.group())
}

/// Returns the hash of the commit that is checked out, provided that no file differs from it.
fn clean_commit() -> Result<String, Error> {
    let changes = git(&["--no-optional-locks", "status", "--porcelain", "--untracked-files=normal"])?;
    if changes.is_empty() { git(&["rev-parse", "HEAD"]) } else { Err(Error::Uncommitted(changes)) }
}

fn git(args: &[&str]) -> Result<String, Error> {
    let output = Command::new("git").args(args).current_dir(root()).output()?;
    let text = |bytes| String::from_utf8_lossy(bytes).trim_end().to_owned();
    if output.status.success() {
        Ok(text(&output.stdout))
    } else {
        Err(Error::Git { command: args.join(" "), message: text(&output.stderr) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn selected(names: &[&str], exclude: &[&str]) -> Result<Vec<String>, Error> {
        let checks =
            ["miri/a", "miri/b", "loom"].map(|name| Check { name: name.to_owned(), steps: Vec::new() });
        let owned = |names: &[&str]| names.iter().map(|&name| name.to_owned()).collect::<Vec<_>>();
        Ok(select(&checks, &owned(names), &owned(exclude))?.iter().map(|check| check.name.clone()).collect())
    }

    #[test]
    fn checks_are_selected_and_excluded_by_their_name_or_group() {
        assert_eq!(selected(&[], &[]).unwrap(), ["miri/a", "miri/b", "loom"]);
        assert_eq!(selected(&["miri"], &["miri/a"]).unwrap(), ["miri/b"]);
        assert_eq!(selected(&[], &["miri"]).unwrap(), ["loom"]);
    }

    #[test]
    fn misspelt_name_is_an_error() {
        assert!(matches!(selected(&["mir"], &[]), Err(Error::UnknownName(_))));
        assert!(matches!(selected(&[], &["miri/"]), Err(Error::UnknownName(_))));
    }
}
