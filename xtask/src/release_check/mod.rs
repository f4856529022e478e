//! `cargo xtask release-check`: runs every check, and writes a report that names the commit of each result.
//!
//! A run takes hours, so it continues after a failure and can be resumed. A result is kept only if the working tree was
//! one commit, without changes, both before and after the check.
//!
//! [`crate::checks`] lists the checks, `scheduler` decides when each starts, and `supervisor` runs its steps. `results`
//! stores the outcomes, and `report` presents them.

mod report;
mod results;
mod scheduler;
mod supervisor;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc;
use std::time::Instant;
use std::{fs, io, thread};

use clap::Args;

use crate::checks::{self, Check, Load};
use crate::root;
use report::Report;
use results::{Outcome, Results};
use scheduler::Scheduler;

/// The file in the [output](Check::output) of a build that names the commit from which it was made.
const STAMP_FILE: &str = "commit";

/// The files that do not affect the programs in the packages, as Git pathspecs.
const NOT_COMPILED: [&str; 6] =
    ["*.md", "benches", "findings", "tests", "xtask/src/checks.rs", "xtask/src/release_check"];

/// The exception among [`NOT_COMPILED`]: the script that builds etcd's tools for the image.
const TOOLS_SCRIPT: &str = "tests/borrowed/get-etcd.sh";

/// The options of `cargo xtask release-check`.
#[derive(Args, Default)]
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
    /// Accept the latest results of ancestor commits, from this report and from the runs in this working tree. With
    /// NAME, only the named checks run. Without it, the checks run whose latest result is not a pass
    #[arg(long, value_name = "REPORT")]
    carry_over: Option<PathBuf>,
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
    #[error("cannot carry over from {}: {source}. Name the report.md of an earlier run.", .path.display())]
    Report { path: PathBuf, source: io::Error },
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
            let needs: String = check.needs.iter().map(|build| format!(", after {build}")).collect();
            match check.load {
                Load::Background => println!("{}: in the background{needs}", check.name),
                Load::Foreground(percent) => println!("{}: {percent}% of a CPU{needs}", check.name),
            }
            check.steps.iter().for_each(|step| println!("    {step}"));
        }
        return Ok(true);
    }

    let earlier_report = options.carry_over.as_deref().map(read_report).transpose()?;
    let carries_over = earlier_report.is_some();
    let commit = clean_commit()?;
    let commits = if carries_over { git(&["rev-list", "--topo-order", &commit])? } else { commit };
    let commits = commits.lines().map(str::to_owned).collect();
    let mut results =
        Results::open(&root().join("target/release-check"), commits)?.ok_or(Error::AlreadyRunning)?;
    if let Some(text) = &earlier_report {
        report::import(text, &mut results)?;
    }
    let is_current = |build: &Check| is_up_to_date(build, results.commit(), carries_over);
    let pending = pending(checks, &selected, options, &results, is_current);
    println!("release-check: {} checks and builds remain on {}", pending.len(), results.commit());
    // If the run is interrupted, the next one must not carry over the checks that this one was asked to repeat.
    pending.iter().filter(|check| !check.is_build()).try_for_each(|check| results.reserve(&check.name))?;

    let write_report = || -> io::Result<Report> {
        let names = checks.iter().map(|check| (check.name.as_str(), is_named(check, &options.exclude)));
        let report = Report::new(&results, names);
        fs::write(results.report_path(), report.to_string())?;
        Ok(report)
    };
    let (start, earlier_seconds) = (Instant::now(), results.wall_seconds(results.commit()));
    let cpus = thread::available_parallelism().map_or(1, usize::from);
    let (mut scheduler, (sender, receiver)) = (Scheduler::new(pending, cpus), mpsc::channel());
    thread::scope(|scope| -> Result<(), Error> {
        loop {
            while let Some(check) = scheduler.start_next() {
                let (sender, results) = (sender.clone(), &results);
                scope.spawn(move || {
                    // The receiver outlives the scope.
                    let _ = sender.send((check, execute(check, results)));
                });
            }
            results.set_wall_seconds(earlier_seconds + start.elapsed().as_secs())?;
            write_report()?;
            if scheduler.is_idle() {
                return Ok(());
            }
            let (check, passed) = receiver.recv().expect("this thread holds a sender");
            let passed = passed.inspect_err(|error| {
                eprintln!("release-check: stopping after the running checks: {error}")
            })?;
            for blocked in scheduler.finish(check, passed) {
                println!("{}: not run, because {} has failed", blocked.name, check.name);
                results.begin(&blocked.name)?;
            }
        }
    })?;
    let minutes = start.elapsed().as_secs().div_ceil(60);
    println!("release-check: {}, after {minutes} minutes", write_report()?.verdict());
    println!("release-check: the report is {}", results.report_path().display());
    Ok(selected.iter().all(|check| results.passed_on(&check.name).is_some()))
}

/// Returns the text of the report at `path`. Another file is an error, because it would silently carry nothing over.
fn read_report(path: &Path) -> Result<String, Error> {
    let error = |source| Error::Report { path: path.to_owned(), source };
    let text = fs::read_to_string(path).map_err(error)?;
    if report::commit_of(&text).is_none() {
        return Err(error(io::Error::other("the file is not a report of the release check")));
    }
    Ok(text)
}

/// Returns the checks of `selected` that have to run, and the builds that they need, in the order of `checks`.
fn pending<'a>(
    checks: &'a [Check],
    selected: &[&Check],
    options: &Options,
    results: &Results,
    is_up_to_date: impl Fn(&Check) -> bool,
) -> Vec<&'a Check> {
    // A result is carried over only if the caller has not named its check.
    let is_done = |check: &Check| {
        let passed_on = results.passed_on(&check.name);
        !options.again
            && passed_on.is_some_and(|commit| commit == results.commit() || options.names.is_empty())
    };
    let wanted: Vec<_> = selected.iter().filter(|check| !is_done(check)).collect();
    let is_needed = |build: &Check| {
        wanted.iter().any(|check| check.needs.contains(&build.name))
            && !(results.passed_on(&build.name).is_some() && is_up_to_date(build))
    };
    checks
        .iter()
        .filter(|check| wanted.iter().any(|other| other.name == check.name) || is_needed(check))
        .collect()
}

/// Returns whether the output of `build` was made from `commit`, or with `carry_over` from one that differs only in
/// [`NOT_COMPILED`] files. A build without such an output finds out by itself what has changed.
fn is_up_to_date(build: &Check, commit: &str, carry_over: bool) -> bool {
    let stamp =
        build.output.as_ref().and_then(|dir| fs::read_to_string(root().join(dir).join(STAMP_FILE)).ok());
    stamp.is_some_and(|built| {
        let are_equal =
            |paths: &[&str]| git(&[&["diff", "--quiet", &built, commit, "--"], paths].concat()).is_ok();
        let compiled = NOT_COMPILED.map(|path| format!(":(exclude){path}"));
        built == commit
            || carry_over && are_equal(&compiled.each_ref().map(String::as_str)) && are_equal(&[TOOLS_SCRIPT])
    })
}

/// Runs `check` on the calling thread, stores and prints its result, and returns whether it passed.
fn execute(check: &Check, results: &Results) -> Result<bool, Error> {
    let name = &check.name;
    println!("{name}: started");
    let silence_max = if check.load == Load::Background {
        // On Linux, each thread has its own nice value, which the processes that it starts inherit.
        rustix::process::nice(checks::BACKGROUND_NICENESS).map_err(io::Error::from)?;
        supervisor::BACKGROUND_SILENCE_MAX
    } else {
        supervisor::SILENCE_MAX
    };
    // A resumed run repeats the builds, which then have little to do. Their times add up.
    let earlier = results.get(results.commit(), name).filter(|_| check.is_build()).unwrap_or_default();
    let log = results.begin(name)?;
    let Outcome { passed, seconds, cpu_seconds } = supervisor::run(name, &check.steps, &log, silence_max)?;
    if clean_commit()? != results.commit() {
        return Err(Error::CommitChanged(name.clone()));
    }
    if let Some(dir) = check.output.as_ref().filter(|_| passed) {
        fs::write(root().join(dir).join(STAMP_FILE), results.commit())?;
    }
    let total = Outcome {
        passed,
        seconds: earlier.seconds + seconds,
        cpu_seconds: earlier.cpu_seconds + cpu_seconds,
    };
    results.finish(name, total)?;
    if passed {
        println!("{name}: passed in {seconds} s, with {cpu_seconds} s of CPU time");
    } else {
        let tail = supervisor::last_lines(&log, 12)?.join("\n    | ");
        println!("{name}: FAILED after {seconds} s. {} ends with:\n    | {tail}", log.display());
    }
    Ok(passed)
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
    use crate::checks::check;

    fn selected(names: &[&str], exclude: &[&str]) -> Result<Vec<String>, Error> {
        let checks = ["miri/a", "miri/b", "loom"].map(|name| check(name, []));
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
    fn named_checks_are_repeated_with_their_builds_and_the_others_are_carried_over() {
        let dir = tempfile::tempdir().unwrap();
        let checks =
            [check("build/x", []), check("a", []).after(&["build/x"]), check("b", []), check("failed", [])];
        let old = results::tests::open(&dir, &["old"]);
        checks.iter().for_each(|check| results::tests::record(&old, &check.name, check.name != "failed"));
        drop(old);

        let results = results::tests::open(&dir, &["new", "old"]);
        let names = |named: &[&str], is_built: bool| -> Vec<&str> {
            let options =
                Options { names: named.iter().map(|&name| name.to_owned()).collect(), ..Options::default() };
            let selected = select(&checks, &options.names, &[]).unwrap();
            let pending = pending(&checks, &selected, &options, &results, |_| is_built);
            pending.into_iter().map(|check| check.name.as_str()).collect()
        };
        assert_eq!(names(&[], false), ["failed"]);
        assert_eq!(names(&["a"], false), ["build/x", "a"]);
        assert_eq!(names(&["a"], true), ["a"]);
        results::tests::record(&results, "a", true);
        assert_eq!(names(&["a", "b"], false), ["b"]);
    }

    #[test]
    fn only_a_report_can_be_carried_over() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("report.md");
        assert!(matches!(read_report(&path), Err(Error::Report { .. })));
        fs::write(&path, "# Another page\n").unwrap();
        assert!(matches!(read_report(&path), Err(Error::Report { .. })));

        let text = Report::new(&results::tests::open(&dir, &["abc"]), [("a", false)].into_iter()).to_string();
        fs::write(&path, &text).unwrap();
        assert_eq!(read_report(&path).unwrap(), text);
    }

    #[test]
    fn misspelt_name_is_an_error() {
        assert!(matches!(selected(&["mir"], &[]), Err(Error::UnknownName(_))));
        assert!(matches!(selected(&[], &["miri/"]), Err(Error::UnknownName(_))));
    }
}
