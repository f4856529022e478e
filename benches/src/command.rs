//! The command line of `cargo xtask bench`, and the loop that runs the selected parts and writes their reports.

use std::fs;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::Parser;
use kontiki_tests::harness::scratch::workspace;

use crate::compare::{self, CLUSTER_UPDATES, Results, VOLUME_UPDATES};
use crate::options::Selection;
use crate::parts::{self, Part, PartOptions};
use crate::report::Report;

/// The parts that `--readme` runs.
const README_PARTS: [&str; 4] = ["rates", "failover", "updates", "consistent-reads"];

const EXAMPLES: &str = "\
Examples:
  cargo xtask bench failover --quick
  cargo xtask bench throughput --against etcd,redis --only 'put 10x100' --exact
  cargo xtask bench outages --only kill-leader -- --kontiki-io-backend=epoll
  cargo xtask bench --readme --reference /usr/local/bin/etcd

Data directories are created in $KONTIKI_TEST_DIR, or in target/tmp if that is not set. Choose a
directory on the disk that you want to measure.";

const ABOUT: &str = "Measures Kontiki beside etcd and other stores, and writes reports. Fails if a measurement does, or if a \
                     target is missed.";

/// The command line. Its help begins with the parts, because a reader must choose one before any option matters.
#[derive(Debug, Parser)]
#[command(name = "bench", bin_name = "cargo xtask bench", arg_required_else_help = true)]
#[command(about = format!("{ABOUT}\n\n{}", parts::help().trim_end()), after_help = EXAMPLES)]
struct Args {
    /// The parts to run, from the list above
    #[arg(value_name = "PART", value_parser = Part::named, required_unless_present = "readme")]
    parts: Vec<&'static Part>,

    /// Repeat the chart and the table of the README, in 15 to 20 minutes. One row needs root, and one needs --kube-apiserver
    #[arg(long, conflicts_with_all = ["parts", "only", "label", "servers", "quick"])]
    readme: bool,

    /// The folder for the reports [default: target/bench/results]
    #[arg(long, value_name = "DIR")]
    output: Option<PathBuf>,

    /// Write one report with this name, instead of one with the name of each part
    #[arg(long, value_name = "NAME")]
    label: Option<String>,

    #[command(flatten)]
    options: PartOptions,
}

impl Args {
    /// Replaces `--readme` with the arguments for which it stands.
    fn expand(mut self) -> Args {
        if self.readme {
            self.parts = README_PARTS.map(|name| Part::named(name).expect("the part exists")).into();
            self.label = Some("readme".to_owned());
            self.options.common.selection = Selection::containing(&[CLUSTER_UPDATES, VOLUME_UPDATES]);
            self.options.compare.seconds.get_or_insert(4);
            self.options.compare.keys.get_or_insert(100_000);
        }
        self
    }

    /// Returns the name of each report to produce and the parts that it covers.
    fn reports(&self) -> Vec<(&str, &[&'static Part])> {
        match &self.label {
            Some(label) => vec![(label, &self.parts)],
            None => self.parts.chunks(1).map(|parts| (parts[0].name, parts)).collect(),
        }
    }
}

/// Runs the parts that the command line of this process names. The exit code is a failure if a target was missed or a
/// measurement has failed. Neither keeps the remaining parts from running.
///
/// # Errors
///
/// Returns an error if a report cannot be written.
pub fn run() -> Result<ExitCode> {
    let args = Args::parse().expand();
    if let Some(outcome) = args.options.run_as_child() {
        return outcome.map(|()| ExitCode::SUCCESS);
    }
    let folder = args.output.clone().unwrap_or_else(|| workspace().join("target/bench/results"));
    fs::create_dir_all(&folder).with_context(|| format!("cannot create the folder {}", folder.display()))?;
    let mut problems = Vec::new();
    for (name, parts) in args.reports() {
        let (mut report, mut results) = (Report::default(), Results::default());
        for part in parts {
            report.run(part.name, |report| part.run(&args.options, &mut results, report));
        }
        compare::summarize(&results, &folder, name, &mut report)?;
        report.write(&folder, name)?;
        problems.extend_from_slice(report.problems());
    }
    if problems.is_empty() {
        println!("\nNo target was missed, and no measurement has failed.");
        return Ok(ExitCode::SUCCESS);
    }
    println!("\nMissed targets and failed measurements:\n  {}", problems.join("\n  "));
    Ok(ExitCode::FAILURE)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Args {
        Args::try_parse_from(std::iter::once("bench").chain(line.split_whitespace())).unwrap().expand()
    }

    /// Returns the name of each report of the command `line`, followed by the names of its parts.
    fn reports(line: &str) -> Vec<String> {
        let names = |parts: &[&Part]| parts.iter().map(|part| part.name).collect::<Vec<_>>().join(" ");
        parse(line).reports().into_iter().map(|(name, parts)| format!("{name}: {}", names(parts))).collect()
    }

    #[test]
    fn each_part_has_its_own_report_unless_a_label_combines_them() {
        assert_eq!(reports("idle outages"), ["idle: idle", "outages: outages"]);
        assert_eq!(reports("throughput idle --label overview"), ["overview: throughput idle"]);
        assert_eq!(reports("--readme"), ["readme: rates failover updates consistent-reads"]);
    }

    #[test]
    fn explicit_options_override_the_defaults_of_quick_and_readme() {
        let sizes = |line| {
            let PartOptions { common, compare, .. } = parse(line).options;
            let options = compare.options(&common);
            (options.rounds, options.idle_rounds, options.keys, options.duration.as_secs())
        };
        assert_eq!(sizes("idle --rounds 3 --quick"), (3, 3, 20_000, 2));
        assert_eq!(sizes("--readme"), (5, 5, 100_000, 4));
        assert_eq!(sizes("--readme --keys 7"), (5, 5, 7, 4));
    }

    #[test]
    fn server_flags_apply_only_to_the_subject_and_the_baseline() {
        let line = "idle --subject /bin/sh --baseline /bin/sh --reference /bin/sh -- --kontiki-threads=3";
        let PartOptions { common, compare, .. } = parse(line).options;
        let contenders = compare.contenders(&common).unwrap();
        let flags: Vec<_> = contenders.iter().map(|contender| contender.binary.flags.concat()).collect();
        assert_eq!(flags, ["--kontiki-threads=3", "--kontiki-threads=3", ""]);
    }

    #[test]
    fn exact_makes_only_match_whole_names() {
        assert!(parse("throughput --only put").options.common.selection.includes("put 1x1"));
        let selection = parse("throughput --only put --exact").options.common.selection;
        assert!(selection.includes("put") && !selection.includes("put 1x1"));
    }
}
