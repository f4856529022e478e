//! The results of the checks on one commit, and the report that presents them.
//!
//! The commit's directory holds `report.md`, and for each check that has started the files `NAME.log` and,
//! once it has ended, `NAME.result`. A result is one line: `passed` or `failed`, and the duration in seconds.

use std::fmt;
use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

/// The result of a check that has run to its end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Outcome {
    pub passed: bool,
    pub seconds: u64,
}

/// The stored results of one commit.
pub(super) struct Results {
    dir: PathBuf,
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
    /// Opens the results of `commit` below `parent`. Returns `None` if another run is using `parent`.
    pub(super) fn open(parent: &Path, commit: &str) -> io::Result<Option<Results>> {
        let dir = parent.join(commit);
        fs::create_dir_all(&dir)?;
        let lock = File::create(parent.join("lock"))?;
        match lock.try_lock() {
            Ok(()) => Ok(Some(Results { dir, lock })),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }

    /// Returns the result of the check `name`, or `None` if the check has not run to its end.
    pub(super) fn get(&self, name: &str) -> Option<Outcome> {
        let text = fs::read_to_string(self.path(name, "result")).ok()?;
        let (word, seconds) = text.strip_suffix('\n')?.split_once(' ')?;
        Some(Outcome { passed: word == "passed", seconds: seconds.parse().ok()? })
    }

    /// Forgets the result of the check `name`, and returns the path for its new log. The log of a failed
    /// attempt is kept, and the report counts it, so that repeating a check cannot hide an intermittent
    /// failure.
    pub(super) fn begin(&self, name: &str) -> io::Result<PathBuf> {
        let log = self.path(name, "log");
        if self.get(name).is_some_and(|outcome| !outcome.passed) && log.exists() {
            fs::rename(&log, self.failed_log(name, self.failed_attempts(name)))?;
        }
        fs::write(self.path(name, "result"), "")?;
        Ok(log)
    }

    /// Stores the result of the check `name`.
    pub(super) fn finish(&self, name: &str, outcome: Outcome) -> io::Result<()> {
        let word = if outcome.passed { "passed" } else { "failed" };
        fs::write(self.path(name, "result"), format!("{word} {}\n", outcome.seconds))
    }

    /// Writes the report. `checks` gives the name of every check, and whether the caller has excluded it.
    pub(super) fn write_report<'a>(
        &self,
        commit: &str,
        checks: impl Iterator<Item = (&'a str, bool)>,
    ) -> io::Result<Report> {
        let row = |(name, is_excluded): (&str, bool)| Row {
            name: name.to_owned(),
            outcome: self.get(name),
            failed_attempts: self.failed_attempts(name),
            is_excluded,
        };
        let report =
            Report { commit: commit.to_owned(), host: describe_host(), rows: checks.map(row).collect() };
        fs::write(self.report_path(), report.to_string())?;
        Ok(report)
    }

    /// Returns the path of the report.
    pub(super) fn report_path(&self) -> PathBuf {
        self.dir.join("report.md")
    }

    fn failed_attempts(&self, name: &str) -> usize {
        (0..).take_while(|&earlier| self.failed_log(name, earlier).exists()).count()
    }

    fn failed_log(&self, name: &str, earlier_failures: usize) -> PathBuf {
        self.path(name, &format!("failure-{}.log", earlier_failures + 1))
    }

    fn path(&self, name: &str, extension: &str) -> PathBuf {
        self.dir.join(format!("{}.{extension}", name.replace('/', "_")))
    }
}

fn describe_host() -> String {
    let kernel = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    format!("Linux {} on {}, with {cpus} CPUs", kernel.trim(), std::env::consts::ARCH)
}

/// The state of every check on one commit. It is displayed as Markdown.
pub(super) struct Report {
    commit: String,
    host: String,
    rows: Vec<Row>,
}

struct Row {
    name: String,
    outcome: Option<Outcome>,
    /// The number of times that the check failed before its latest attempt.
    failed_attempts: usize,
    is_excluded: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Failed,
    NotRun,
    Excluded,
    Passed,
}

impl Row {
    fn state(&self) -> State {
        match self.outcome {
            Some(Outcome { passed: true, .. }) => State::Passed,
            // A missing prerequisite shows as a failure, so a check can still be excluded after it has failed.
            // Its row keeps the number of failed attempts.
            _ if self.is_excluded => State::Excluded,
            Some(_) => State::Failed,
            None => State::NotRun,
        }
    }
}

impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "`{}`", self.name)?;
        let Some(outcome) = self.outcome else { return Ok(()) };
        match self.failed_attempts + usize::from(!outcome.passed) {
            0 => write!(f, " ({} s)", outcome.seconds),
            failures => write!(f, " ({} s, failed attempts: {failures})", outcome.seconds),
        }
    }
}

impl Report {
    /// Returns one line with the overall result and the number of checks in each state.
    pub(super) fn verdict(&self) -> String {
        let [failed, not_run, excluded, passed] =
            [State::Failed, State::NotRun, State::Excluded, State::Passed]
                .map(|state| self.rows_in(state).count());
        let result = match (failed, not_run, excluded) {
            (0, 0, 0) => "PASSED",
            (0, 0, _) => "PASSED WITH EXCLUSIONS",
            (0, ..) => "INCOMPLETE",
            _ => "FAILED",
        };
        format!("{result}: {passed} passed, {failed} failed, {excluded} excluded, {not_run} not run")
    }

    fn rows_in(&self, state: State) -> impl Iterator<Item = &Row> {
        self.rows.iter().filter(move |row| row.state() == state)
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "# Release check of commit {}\n\n**{}**\n", self.commit, self.verdict())?;
        writeln!(f, "The host ran {}. Several checks ran at once, so their times overlap.", self.host)?;
        let sections = [
            (State::Failed, "Failed"),
            (State::Excluded, "Excluded"),
            (State::NotRun, "Not run"),
            (State::Passed, "Passed"),
        ];
        for (state, title) in sections {
            let mut groups: Vec<(&str, Vec<String>)> = Vec::new();
            for row in self.rows_in(state) {
                let name = row.name.split('/').next().unwrap_or_default();
                match groups.iter_mut().find(|(group, _)| *group == name) {
                    Some((_, rows)) => rows.push(row.to_string()),
                    None => groups.push((name, vec![row.to_string()])),
                }
            }
            if !groups.is_empty() {
                writeln!(f, "\n## {title}\n")?;
            }
            groups.iter().try_for_each(|(_, rows)| writeln!(f, "- {}", rows.join(", ")))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(results: &Results, name: &str, passed: bool) {
        fs::write(results.begin(name).unwrap(), "output").unwrap();
        results.finish(name, Outcome { passed, seconds: 7 }).unwrap();
    }

    fn report(results: &Results, excluded: &str) -> Report {
        results.write_report("abc", ["a/1", "a/2"].map(|name| (name, name == excluded)).into_iter()).unwrap()
    }

    #[test]
    fn results_survive_a_restart_but_count_only_for_their_commit() {
        let dir = tempfile::tempdir().unwrap();
        let open = |commit| Results::open(dir.path(), commit).unwrap();
        record(&open("abc").unwrap(), "a/1", true);
        assert_eq!(open("def").unwrap().get("a/1"), None);

        let results = open("abc").unwrap();
        assert_eq!(results.get("a/1"), Some(Outcome { passed: true, seconds: 7 }));
        assert!(open("def").is_none(), "a second run must not start");
    }

    #[test]
    fn interrupted_check_has_no_result() {
        let dir = tempfile::tempdir().unwrap();
        let results = Results::open(dir.path(), "abc").unwrap().unwrap();
        record(&results, "a/1", true);
        results.begin("a/1").unwrap();
        assert_eq!(results.get("a/1"), None);
    }

    #[test]
    fn report_passes_only_if_every_check_has_passed_or_is_excluded() {
        let dir = tempfile::tempdir().unwrap();
        let results = Results::open(dir.path(), "abc").unwrap().unwrap();
        record(&results, "a/1", true);
        assert_eq!(report(&results, "").verdict(), "INCOMPLETE: 1 passed, 0 failed, 0 excluded, 1 not run");
        record(&results, "a/2", false);
        assert_eq!(report(&results, "").verdict(), "FAILED: 1 passed, 1 failed, 0 excluded, 0 not run");

        let text = report(&results, "a/2").to_string();
        assert!(text.starts_with("# Release check of commit abc\n\n**PASSED WITH EXCLUSIONS"), "{text}");
        assert!(text.contains("## Excluded\n\n- `a/2` (7 s, failed attempts: 1)\n"), "{text}");

        record(&results, "a/2", true);
        let text = report(&results, "").to_string();
        assert!(text.contains("**PASSED: 2 passed"), "{text}");
        assert!(text.ends_with("- `a/1` (7 s), `a/2` (7 s, failed attempts: 1)\n"), "{text}");
    }
}
