//! The report, which presents the latest result of every check as Markdown. Another working tree can [`import`] it
//! and continue the run.

use std::collections::BTreeSet;
use std::{fmt, fs, io};

use super::results::{Outcome, Results};

/// The number of digits of a commit in the tables.
const COMMIT_DIGITS: usize = 8;

/// The first line of a report, up to its commit.
const TITLE: &str = "# Release check of commit ";

/// The state of every check. It is displayed as Markdown.
pub(super) struct Report {
    commit: String,
    /// The duration of all runs on the commits that the rows name.
    wall_seconds: u64,
    rows: Vec<Row>,
}

struct Row {
    name: String,
    /// The latest result, and its commit.
    result: Option<(String, Outcome)>,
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
        match self.result {
            Some((_, Outcome { passed: true, .. })) => State::Passed,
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
        write!(f, "| `{}` |", self.name)?;
        match &self.result {
            Some((commit, Outcome { seconds, cpu_seconds, .. })) => {
                write!(f, " `{commit:.COMMIT_DIGITS$}` | {seconds} | {cpu_seconds} |")?;
            }
            None => write!(f, " | | |")?,
        }
        write!(f, " {} |", self.failed_attempts)
    }
}

impl Report {
    /// Collects the results. `checks` gives the name of every check, and whether the caller has excluded it.
    pub(super) fn new<'a>(results: &Results, checks: impl Iterator<Item = (&'a str, bool)>) -> Report {
        let row = |(name, is_excluded): (&str, bool)| Row {
            name: name.to_owned(),
            result: results.latest(name).map(|(commit, outcome)| (commit.to_owned(), outcome)),
            failed_attempts: results.failed_attempts(name),
            is_excluded,
        };
        let mut rows: Vec<Row> = checks.map(row).collect();
        rows.sort_by(|a, b| a.name.cmp(&b.name));
        let commits: BTreeSet<&str> =
            rows.iter().filter_map(|row| Some(row.result.as_ref()?.0.as_str())).collect();
        let wall_seconds = commits.into_iter().map(|commit| results.wall_seconds(commit)).sum();
        Report { commit: results.commit().to_owned(), wall_seconds, rows }
    }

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
        let is_carried_over =
            |row: &&Row| row.result.as_ref().is_some_and(|(commit, _)| *commit != self.commit);
        let carried_over = match self.rows_in(State::Passed).filter(is_carried_over).count() {
            0 => String::new(),
            count => format!(" ({count} on earlier commits)"),
        };
        format!(
            "{result}: {passed} passed{carried_over}, {failed} failed, {excluded} excluded, {not_run} not run"
        )
    }

    fn rows_in(&self, state: State) -> impl Iterator<Item = &Row> {
        self.rows.iter().filter(move |row| row.state() == state)
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{TITLE}{}\n\n**{}**\n", self.commit, self.verdict())?;
        writeln!(
            f,
            "The host of the last run had {}. Several checks ran at once, so their times overlap.",
            describe_host()
        )?;
        let cpu_seconds: u64 =
            self.rows.iter().filter_map(|row| Some(row.result.as_ref()?.1.cpu_seconds)).sum();
        let (wall, cpu) = (self.wall_seconds.div_ceil(60), cpu_seconds.div_ceil(60));
        writeln!(
            f,
            "The runs on that host took {wall} minutes in all, and the attempts below used {cpu} minutes of CPU time."
        )?;
        let sections = [
            (State::Failed, "Failed"),
            (State::Excluded, "Excluded"),
            (State::NotRun, "Not run"),
            (State::Passed, "Passed"),
        ];
        for (state, title) in sections {
            if self.rows_in(state).next().is_some() {
                writeln!(f, "\n## {title}\n\n| Check | Commit | Seconds | CPU seconds | Failed attempts |")?;
                writeln!(f, "|---|---|--:|--:|--:|")?;
            }
            self.rows_in(state).try_for_each(|row| writeln!(f, "{row}"))?;
        }
        Ok(())
    }
}

/// Returns the commit that the report `text` describes, or `None` if the text is not a report.
pub(super) fn commit_of(text: &str) -> Option<&str> {
    text.lines().find_map(|line| line.strip_prefix(TITLE))
}

/// Adds the rows of the report `text` to `results`. Rows of commits that are not ancestors are ignored.
pub(super) fn import(text: &str, results: &mut Results) -> io::Result<()> {
    let Some(reported) = commit_of(text) else { return Ok(()) };
    let mut section = "";
    for line in text.lines() {
        section = line.strip_prefix("## ").unwrap_or(section);
        let cells: Vec<&str> = line.split('|').map(|cell| cell.trim_matches([' ', '`'])).collect();
        let ["", name, commit, seconds, cpu_seconds, failed_attempts, ""] = cells[..] else { continue };
        let Ok(failed_attempts) = failed_attempts.parse() else { continue };
        let times = seconds.parse().ok().zip(cpu_seconds.parse().ok());
        let outcome =
            times.map(|(seconds, cpu_seconds)| Outcome { passed: section == "Passed", seconds, cpu_seconds });
        if let Some(commit) = results.find_commit(if commit.is_empty() { reported } else { commit }) {
            results.import(&commit, name, outcome, failed_attempts)?;
        }
    }
    Ok(())
}

fn describe_host() -> String {
    let kernel = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    format!("Linux {} on {}, with {cpus} CPUs", kernel.trim(), std::env::consts::ARCH)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::release_check::results::tests::{open, record};

    fn report(results: &Results, excluded: &str) -> Report {
        Report::new(results, ["a/1", "a/2"].map(|name| (name, name == excluded)).into_iter())
    }

    #[test]
    fn report_passes_only_if_every_check_has_passed_or_is_excluded() {
        let dir = tempfile::tempdir().unwrap();
        let results = open(&dir, &["abc"]);
        record(&results, "a/1", true);
        assert_eq!(report(&results, "").verdict(), "INCOMPLETE: 1 passed, 0 failed, 0 excluded, 1 not run");
        record(&results, "a/2", false);
        assert_eq!(report(&results, "").verdict(), "FAILED: 1 passed, 1 failed, 0 excluded, 0 not run");

        let text = report(&results, "a/2").to_string();
        assert!(text.starts_with("# Release check of commit abc\n\n**PASSED WITH EXCLUSIONS"), "{text}");
        assert!(text.contains("| `a/2` | `abc` | 70 | 60 | 1 |\n\n## Passed"), "{text}");

        record(&results, "a/2", true);
        let text = report(&results, "").to_string();
        assert!(
            text.contains("**PASSED: 2 passed,") && text.ends_with("| `abc` | 70 | 60 | 1 |\n"),
            "{text}"
        );
    }

    #[test]
    fn another_working_tree_gets_the_same_rows_from_a_report_of_its_ancestors() {
        let rows = |results: &Results| {
            let names = ["flaky", "failed", "interrupted", "due", "never"];
            Report::new(results, names.map(|name| (name, false)).into_iter()).to_string()
        };
        let [first, second, unrelated] = [(); 3].map(|()| tempfile::tempdir().unwrap());
        let old = open(&first, &["0123456789"]);
        for (name, passed) in
            [("flaky", false), ("flaky", true), ("failed", false), ("interrupted", false), ("due", true)]
        {
            record(&old, name, passed);
        }
        drop(old);
        let new = open(&first, &["def", "0123456789"]);
        record(&new, "failed", false);
        new.begin("interrupted").unwrap();
        new.reserve("due").unwrap();
        let text = rows(&new);

        let mut copy = open(&second, &["def", "0123456789"]);
        import(&text, &mut copy).unwrap();
        assert_eq!(rows(&copy), text);
        record(&copy, "due", true);
        import(&text, &mut copy).unwrap();
        assert_eq!((copy.passed_on("due"), copy.failed_attempts("failed")), (Some("def"), 2));

        let mut other = open(&unrelated, &["abc"]);
        import(&text, &mut other).unwrap();
        assert_eq!(other.passed_on("flaky"), None);
    }

    #[test]
    fn report_names_the_commit_of_each_result_and_adds_up_their_times() {
        let dir = tempfile::tempdir().unwrap();
        for (commit, name) in [("0123456789", "a/1"), ("def", "a/2")] {
            let results = open(&dir, &[commit]);
            record(&results, name, true);
            results.set_wall_seconds(600).unwrap();
        }
        let text = report(&open(&dir, &["def", "0123456789"]), "").to_string();
        assert!(text.contains("**PASSED: 2 passed (1 on earlier commits), 0 failed"), "{text}");
        assert!(text.contains("took 20 minutes in all, and the attempts below used 2 minutes"), "{text}");
        assert!(
            text.ends_with("| `a/1` | `01234567` | 70 | 60 | 0 |\n| `a/2` | `def` | 70 | 60 | 0 |\n"),
            "{text}"
        );
    }
}
