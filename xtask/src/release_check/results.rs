//! The stored results of the checks, in one directory for each commit.
//!
//! Each check has the files `NAME.log` and `NAME.result`. A result is one line: `passed` or `failed`, the duration and
//! the CPU time in seconds. It is empty from the time at which the check is due until its end. The file `wall-seconds`
//! has the duration of all runs on the commit.

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

/// The result of a check that has run to its end.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Outcome {
    pub passed: bool,
    pub seconds: u64,
    pub cpu_seconds: u64,
}

/// The results of the current commit, and of the ancestors from which results may be carried over.
pub(super) struct Results {
    parent: PathBuf,
    /// The current commit and its ancestors, newest first.
    history: Vec<String>,
    /// The commits in `history` that have a directory of results.
    commits: Vec<String>,
    /// An exclusive lock. Two runs in one working tree would disturb each other's builds and ports.
    lock: File,
}

impl Drop for Results {
    /// Closing the file would not release the lock while a child process that has not called `exec` yet shares it.
    fn drop(&mut self) {
        let _ = self.lock.unlock();
    }
}

impl Results {
    /// Opens the results of the commits in `history` below `parent`. The first is the current one, and none precedes one
    /// of its descendants. Returns `None` if another run is using `parent`.
    pub(super) fn open(parent: &Path, history: Vec<String>) -> io::Result<Option<Results>> {
        fs::create_dir_all(parent.join(&history[0]))?;
        let commits = with_directory(parent, &history);
        let lock = File::create(parent.join("lock"))?;
        match lock.try_lock() {
            Ok(()) => Ok(Some(Results { parent: parent.to_owned(), history, commits, lock })),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }

    /// Returns the current commit, for which new results are stored.
    pub(super) fn commit(&self) -> &str {
        &self.commits[0]
    }

    /// Returns the result of the check `name` on `commit`, or `None` if it has not run to its end there.
    pub(super) fn get(&self, commit: &str, name: &str) -> Option<Outcome> {
        let text = fs::read_to_string(self.path(commit, name, "result")).ok()?;
        let (word, times) = text.strip_suffix('\n')?.split_once(' ')?;
        let (seconds, cpu_seconds) = times.split_once(' ')?;
        Some(Outcome {
            passed: word == "passed",
            seconds: seconds.parse().ok()?,
            cpu_seconds: cpu_seconds.parse().ok()?,
        })
    }

    /// Returns the commit on which the check `name` was last due, with its result. An older pass therefore never
    /// stands in for a failed or interrupted attempt.
    pub(super) fn latest(&self, name: &str) -> Option<(&str, Outcome)> {
        let commit = self.commits.iter().find(|commit| self.path(commit, name, "result").exists())?;
        Some((commit, self.get(commit, name)?))
    }

    /// Returns the commit of the [latest](Results::latest) result of the check `name`, if that is a pass.
    pub(super) fn passed_on(&self, name: &str) -> Option<&str> {
        self.latest(name).filter(|(_, outcome)| outcome.passed).map(|(commit, _)| commit)
    }

    /// Records that the check `name` is due on the current commit, without changing a result that it has there.
    pub(super) fn reserve(&self, name: &str) -> io::Result<()> {
        File::options().append(true).create(true).open(self.path(self.commit(), name, "result")).map(drop)
    }

    /// Forgets the result of the check `name`, and returns the path for its new log. The log of a failed
    /// attempt is kept, and the report counts it, so that repeating a check cannot hide an intermittent
    /// failure.
    pub(super) fn begin(&self, name: &str) -> io::Result<PathBuf> {
        let (commit, log) = (self.commit(), self.path(self.commit(), name, "log"));
        if self.has_failed(commit, name) && log.exists() {
            fs::rename(&log, self.failed_log(commit, name, self.failed_logs(commit, name)))?;
        }
        fs::write(self.path(commit, name, "result"), "")?;
        Ok(log)
    }

    /// Stores the result of the check `name`.
    pub(super) fn finish(&self, name: &str, outcome: Outcome) -> io::Result<()> {
        self.store(self.commit(), name, outcome)
    }

    /// Returns the commit whose hash begins with `prefix`, if it is the current one or an ancestor.
    pub(super) fn find_commit(&self, prefix: &str) -> Option<String> {
        self.history.iter().find(|commit| commit.starts_with(prefix)).cloned()
    }

    /// Stores what another working tree has reported for the check `name` on `commit`, unless it has been due on that
    /// commit here. `outcome` is `None` if it did not end. Each failed attempt before the last gets an empty log.
    pub(super) fn import(
        &mut self,
        commit: &str,
        name: &str,
        outcome: Option<Outcome>,
        failed_attempts: usize,
    ) -> io::Result<()> {
        let path = self.path(commit, name, "result");
        if path.exists() {
            return Ok(());
        }
        fs::create_dir_all(self.parent.join(commit))?;
        self.commits = with_directory(&self.parent, &self.history);
        match outcome {
            Some(outcome) => self.store(commit, name, outcome)?,
            None => fs::write(path, "")?,
        }
        let missing = failed_attempts.saturating_sub(self.failed_attempts(name));
        (0..missing).try_for_each(|earlier| fs::write(self.failed_log(commit, name, earlier), ""))
    }

    /// Returns the number of times that the check `name` has failed on any of the commits.
    pub(super) fn failed_attempts(&self, name: &str) -> usize {
        let count =
            |commit: &String| self.failed_logs(commit, name) + usize::from(self.has_failed(commit, name));
        self.commits.iter().map(count).sum()
    }

    /// Returns the duration of all runs on `commit`.
    pub(super) fn wall_seconds(&self, commit: &str) -> u64 {
        let text = fs::read_to_string(self.parent.join(commit).join("wall-seconds"));
        text.ok().and_then(|text| text.parse().ok()).unwrap_or(0)
    }

    /// Stores the duration of all runs on the current commit.
    pub(super) fn set_wall_seconds(&self, seconds: u64) -> io::Result<()> {
        fs::write(self.parent.join(self.commit()).join("wall-seconds"), seconds.to_string())
    }

    /// Returns the path of the report.
    pub(super) fn report_path(&self) -> PathBuf {
        self.parent.join(self.commit()).join("report.md")
    }

    fn store(&self, commit: &str, name: &str, outcome: Outcome) -> io::Result<()> {
        let word = if outcome.passed { "passed" } else { "failed" };
        let line = format!("{word} {} {}\n", outcome.seconds, outcome.cpu_seconds);
        fs::write(self.path(commit, name, "result"), line)
    }

    fn has_failed(&self, commit: &str, name: &str) -> bool {
        self.get(commit, name).is_some_and(|outcome| !outcome.passed)
    }

    fn failed_logs(&self, commit: &str, name: &str) -> usize {
        (0..).take_while(|&earlier| self.failed_log(commit, name, earlier).exists()).count()
    }

    fn failed_log(&self, commit: &str, name: &str, earlier_failures: usize) -> PathBuf {
        self.path(commit, name, &format!("failure-{}.log", earlier_failures + 1))
    }

    fn path(&self, commit: &str, name: &str, extension: &str) -> PathBuf {
        self.parent.join(commit).join(format!("{}.{extension}", name.replace('/', "_")))
    }
}

fn with_directory(parent: &Path, commits: &[String]) -> Vec<String> {
    commits.iter().filter(|commit| parent.join(commit).is_dir()).cloned().collect()
}

#[cfg(test)]
pub(super) mod tests {
    use tempfile::TempDir;

    use super::*;

    pub(in crate::release_check) fn open(dir: &TempDir, commits: &[&str]) -> Results {
        Results::open(dir.path(), commits.iter().map(|&commit| commit.to_owned()).collect()).unwrap().unwrap()
    }

    pub(in crate::release_check) fn record(results: &Results, name: &str, passed: bool) {
        fs::write(results.begin(name).unwrap(), "output").unwrap();
        results.finish(name, Outcome { passed, seconds: 70, cpu_seconds: 60 }).unwrap();
    }

    #[test]
    fn results_survive_a_restart_and_count_for_a_later_commit_only_on_request() {
        let dir = tempfile::tempdir().unwrap();
        record(&open(&dir, &["abc"]), "a/1", true);
        assert_eq!(open(&dir, &["def"]).passed_on("a/1"), None);
        assert_eq!(open(&dir, &["def", "unchecked", "abc"]).passed_on("a/1"), Some("abc"));

        let results = open(&dir, &["abc"]);
        assert_eq!(
            results.latest("a/1"),
            Some(("abc", Outcome { passed: true, seconds: 70, cpu_seconds: 60 }))
        );
        assert!(
            Results::open(dir.path(), vec!["def".into()]).unwrap().is_none(),
            "a second run must not start"
        );
    }

    #[test]
    fn older_pass_hides_no_check_that_has_failed_was_interrupted_or_was_due() {
        let dir = tempfile::tempdir().unwrap();
        let names = ["failed", "interrupted", "due"];
        names.iter().for_each(|name| record(&open(&dir, &["first"]), name, true));
        let second = open(&dir, &["second", "first"]);
        record(&second, "failed", false);
        record(&second, "interrupted", true);
        second.begin("interrupted").unwrap();
        second.reserve("due").unwrap();
        drop(second);

        let third = open(&dir, &["third", "second", "first"]);
        assert_eq!(names.map(|name| third.passed_on(name)), [None; 3]);
        record(&third, "failed", true);
        assert_eq!((third.passed_on("failed"), third.failed_attempts("failed")), (Some("third"), 1));
    }
}
