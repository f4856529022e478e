//! `cargo xtask release-check`: runs every check on one commit, and writes a report that names the commit.
//!
//! A run takes hours, so it continues after a failure and can be resumed. The result of each check is a file
//! in a directory that is named after the commit. A result is kept only if the working tree was that commit,
//! without changes, both before and after the check.
//!
//! [`crate::checks`] lists the checks, `supervisor` runs the steps of one, and `report` stores and presents
//! the results.

mod report;
mod supervisor;

use std::io;
use std::process::Command;
use std::time::Instant;

use clap::Args;

use crate::checks::{self, Check};
use crate::root;
use report::{Outcome, Report, Results};

/// The options of `cargo xtask release-check`.
#[derive(Args)]
pub struct Options {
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
pub fn run(options: &Options) -> bool {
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
    let write_report = || -> io::Result<Report> {
        let names = checks.iter().map(|check| (check.name.as_str(), is_named(check, &options.exclude)));
        results.write_report(&commit, names)
    };
    let has_passed = |check: &Check| results.get(&check.name).is_some_and(|outcome| outcome.passed);
    let pending: Vec<_> = selected.iter().filter(|check| options.again || !has_passed(check)).collect();
    println!("release-check: {} of {} selected checks remain on {commit}", pending.len(), selected.len());
    for (index, check) in pending.iter().enumerate() {
        println!("release-check: [{}/{}] {}", index + 1, pending.len(), check.name);
        let log = results.begin(&check.name)?;
        write_report()?;
        let start = Instant::now();
        let passed = supervisor::run(&check.steps, &log, supervisor::SILENCE_MAX)?;
        if clean_commit()? != commit {
            return Err(Error::CommitChanged(check.name.clone()));
        }
        let seconds = start.elapsed().as_secs();
        results.finish(&check.name, Outcome { passed, seconds })?;
        if passed {
            println!("    passed in {seconds} s");
        } else {
            println!("    FAILED after {seconds} s. {} ends with:", log.display());
            supervisor::last_lines(&log, 12)?.iter().for_each(|line| println!("    | {line}"));
        }
    }
    println!("release-check: {}", write_report()?.verdict());
    println!("release-check: the report is {}", results.report_path().display());
    Ok(selected.iter().all(|check| has_passed(check)))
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
    let group = check.name.split('/').next();
    names.iter().any(|name| *name == check.name || Some(name.as_str()) == group)
}

/// Returns the hash of the commit that is checked out, provided that no file differs from it.
fn clean_commit() -> Result<String, Error> {
    let changes = git(&["status", "--porcelain", "--untracked-files=normal"])?;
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
