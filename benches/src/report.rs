//! Collects what the parts of a run have found, and writes it as a Markdown page.
//!
//! A report has the setup, the tables of its parts, and a verdict for each figure that has a target. The parts format their
//! own tables.

use std::fmt::{Debug, Display};
use std::path::Path;
use std::{fs, thread};

use anyhow::{Context, Result, anyhow};
use kontiki_tests::harness::scratch::scratch_root;
use kontiki_tests::harness::server::Binary;

use crate::host;

/// The flags whose values are paths on this machine, which a report does not show.
const PATH_FLAGS: [&str; 5] = ["--subject", "--baseline", "--reference", "--kube-apiserver", "--output"];

/// The contents of one report.
#[derive(Debug, Default)]
pub(crate) struct Report {
    /// The name of the part or of the row that is running.
    current: String,
    /// The lines that describe the servers and the load.
    setup: Vec<String>,
    /// The tables and their explanations, in Markdown.
    text: String,
    /// One line for each figure that was compared with its target.
    verdicts: Vec<String>,
    /// One line for each missed target and each failed measurement.
    problems: Vec<String>,
}

impl Report {
    /// Runs the part or the row called `name`, and records its failure. It gets its own thread, so that the next one does not
    /// inherit its namespaces, its priority or its CPUs.
    pub(crate) fn run(&mut self, name: &str, measure: impl FnOnce(&mut Report) -> Result<()> + Send) {
        println!("{name}");
        self.current = name.to_owned();
        let outcome = thread::scope(|scope| scope.spawn(|| measure(self)).join());
        if let Err(error) = outcome.unwrap_or_else(|_| Err(anyhow!("a thread panicked"))) {
            self.fail(&error);
        }
    }

    /// Adds a line to the setup, unless another part has added the same one.
    pub(crate) fn describe(&mut self, label: &str, value: impl Display) {
        let line = format!("- {label}: {value}\n");
        if !self.setup.contains(&line) {
            self.setup.push(line);
        }
    }

    /// Adds the version and the flags of each of `servers` to the setup.
    pub(crate) fn describe_servers<'a>(&mut self, servers: impl IntoIterator<Item = &'a Binary>) {
        for Binary { name, path, flags, .. } in servers {
            let flags: String = flags.iter().map(|flag| format!(", with `{flag}`")).collect();
            self.describe(name, host::version(path) + &flags);
        }
    }

    /// Appends Markdown to the tables. It is kept even if the part fails later.
    pub(crate) fn append(&mut self, text: &str) {
        self.text += text;
    }

    /// Prints the figure called `name` next to its target, and records a miss if it is above the target.
    pub(crate) fn at_most<T: PartialOrd + Debug>(&mut self, name: &str, measured: T, target: T) {
        let figure = format!("{name}: {measured:.2?} (target: at most {target:.2?})");
        if measured <= target {
            println!("  met     {figure}");
            self.verdicts.push(format!("- Met in {}: {figure}\n", self.current));
        } else {
            self.miss(&figure);
        }
    }

    /// Prints and records a miss. `figure` names the figure, its value and its target.
    pub(crate) fn miss(&mut self, figure: &str) {
        println!("  MISSED  {figure}");
        self.verdicts.push(format!("- **Missed** in {}: {figure}\n", self.current));
        self.problems.push(format!("{}: {figure}", self.current));
    }

    /// Records that a measurement could not be completed.
    pub(crate) fn fail(&mut self, error: &anyhow::Error) {
        println!("  FAILED  {error:#}");
        self.describe("**This report is incomplete**", format!("{} has failed: {error}", self.current));
        self.problems.push(format!("{}: {error}", self.current));
    }

    /// Returns one line for each missed target and each failed measurement.
    pub(crate) fn problems(&self) -> &[String] {
        &self.problems
    }

    /// Prints the tables, and writes the report to `<name>.md` in `folder`. A failed run still gets a report, but a run that
    /// has measured nothing does not replace an earlier one.
    pub(crate) fn write(&self, folder: &Path, name: &str) -> Result<()> {
        if self.text.is_empty() && self.verdicts.is_empty() {
            return Ok(());
        }
        let mut page = format!(
            "# Benchmark report: {name}\n\nSee the [benchmark guide](../../../benches/README.md) for the method.\n\n\
             ## Setup\n\n- Date: {}\n- Command: `{}`\n",
            host::date(),
            command_line(std::env::args().skip(1))
        );
        for (label, value) in host::describe(&scratch_root()) {
            page += &format!("- {label}: {value}\n");
        }
        page += &self.setup.concat();
        page += &self.text;
        if !self.verdicts.is_empty() {
            page += &format!("\n## Verdicts\n\n{}", self.verdicts.concat());
        }
        let path = folder.join(format!("{name}.md"));
        println!("{}", self.text);
        fs::write(&path, page).with_context(|| format!("cannot write the report {}", path.display()))?;
        println!("Wrote {}", path.display());
        Ok(())
    }
}

/// Returns the shell command that repeats a run with `args`. Paths are replaced by `PATH`.
fn command_line(mut args: impl Iterator<Item = String>) -> String {
    let mut line = "cargo xtask bench".to_owned();
    while let Some(arg) = args.next() {
        let flag = arg.split('=').next().unwrap_or_default();
        if PATH_FLAGS.contains(&flag) {
            if flag == arg {
                args.next();
            }
            line += &format!(" {flag} PATH");
        } else if arg.contains(' ') {
            line += &format!(" '{arg}'");
        } else {
            line += &format!(" {arg}");
        }
    }
    line
}

#[cfg(test)]
mod tests {
    use kontiki_tests::harness::scratch::Scratch;

    use super::*;

    #[test]
    fn only_figures_above_their_target_are_misses() {
        let mut report = Report::default();
        report.run("numbers", |report| {
            report.at_most("below", 1, 2);
            report.at_most("equal", 2, 2);
            report.at_most("above", 3, 2);
            Ok(())
        });
        assert_eq!(report.problems(), ["numbers: above: 3 (target: at most 2)"]);
    }

    #[test]
    fn failed_part_replaces_the_earlier_report_only_if_it_has_measured_something() {
        let scratch = Scratch::new("report").unwrap();
        let path = scratch.path().join("part.md");
        fs::write(&path, "earlier").unwrap();
        let fail_after = |text: &str| {
            let mut report = Report::default();
            report.run("part", |report| {
                report.append(text);
                Err(anyhow!("no disk"))
            });
            assert_eq!(report.problems(), ["part: no disk"]);
            report.write(scratch.path(), "part").unwrap();
            fs::read_to_string(&path).unwrap()
        };
        assert_eq!(fail_after(""), "earlier");
        assert!(fail_after("a row").ends_with("incomplete**: part has failed: no disk\na row"));
    }

    #[test]
    fn command_line_quotes_names_and_omits_local_paths() {
        let args = ["--only", "put 1x1", "--baseline", "/a/b", "--subject=/c", "--exact"].map(str::to_owned);
        assert_eq!(
            command_line(args.into_iter()),
            "cargo xtask bench --only 'put 1x1' --baseline PATH --subject PATH --exact"
        );
    }
}
