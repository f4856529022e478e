//! Writes a report: a Markdown page with the setup and tables of medians, a CSV file with the
//! values of every round, and a chart.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::{fs, io};

use super::baseline::baseline_table;
use super::contender::{Contender, ETCD_FLAGS, Protocol};
use super::cpus::Cpus;
use super::results::{Metric, Results};
use super::scenario::Options;
use super::{Part, chart, host, node_leases};

const INTRODUCTION: &str = "\
Values are medians over the rounds, with the minimum and maximum in parentheses. In a scenario name, `10x100`
means 10 connections with 100 requests in flight on each, and `at 2000/s` means a constant request rate.
See the [benchmark guide](../../README.md) for the method and the scenarios.";

const BASELINE_LEGEND: &str = "\
Each ratio is Kontiki's median divided by the baseline's. Higher is better for ops/s, and lower is better for
all other metrics. The last column shows how much the ratio varied between rounds.";

/// The flags whose values are paths on this machine, which a report does not show.
const PATH_FLAGS: [&str; 4] = ["--subject", "--baseline", "--reference", "--kube-apiserver"];

/// The contents of one report.
#[derive(Debug)]
pub struct Report<'a> {
    /// The name of the files without their extension: the name of the part, or the value of `--label`.
    pub name: &'a str,
    /// The parts that were run.
    pub parts: &'a [Part],
    /// The servers of the run. Those without any result are not listed.
    pub contenders: &'a [Contender],
    /// The options of the run.
    pub options: &'a Options,
    /// The CPUs of the run.
    pub cpus: &'a Cpus,
    /// The measurements.
    pub results: &'a Results,
    /// The error that ended the run early, if any.
    pub error: Option<String>,
}

impl Report<'_> {
    /// Writes `<host>/<name>.md`, `.csv` and `.svg` under `folder`, and returns the path of the Markdown
    /// file. An earlier report of that name is replaced. The chart is omitted if there is nothing to draw.
    ///
    /// `data` is the directory in which the servers kept their data. The report describes its file system.
    ///
    /// # Errors
    ///
    /// Returns an error if the chart cannot be drawn or a file cannot be written.
    pub fn write(&self, folder: &Path, data: &Path) -> Result<PathBuf, Box<dyn Error>> {
        let folder = folder.join(host::name());
        fs::create_dir_all(&folder)?;
        let path = |extension: &str| folder.join(format!("{}.{extension}", self.name));
        fs::write(path("csv"), self.results.csv())?;
        let chart = chart::draw(self.results)?;
        match &chart {
            Some(svg) => fs::write(path("svg"), svg)?,
            None => remove_if_present(&path("svg"))?,
        }
        fs::write(path("md"), self.markdown(data, chart.is_some()))?;
        Ok(path("md"))
    }

    fn markdown(&self, data: &Path, has_chart: bool) -> String {
        let Report { name, results, .. } = *self;
        let mut text = format!("# Benchmark report: {name}\n\n{INTRODUCTION}\n");
        if let Some(error) = &self.error {
            text += &format!("\n**This report is incomplete, because the run failed:** {error}\n");
        }
        if has_chart {
            text += &format!("\n![Chart of the main results in the tables below]({name}.svg)\n");
        }
        let missing =
            results.missing.iter().map(|(what, rounds)| format!("- {what} (rounds affected: {rounds})\n"));
        let sections = [
            ("Setup", None, self.setup(data)),
            ("Comparison with the baseline", Some(BASELINE_LEGEND), baseline_table(results)),
            ("Throughput and latency", None, sample_table(results)),
            ("Times and resource usage", None, single_value_table(results)),
            ("Scenarios without a result", None, missing.collect()),
        ];
        for (title, legend, body) in sections.into_iter().filter(|(_, _, body)| !body.is_empty()) {
            let legend = legend.map(|legend| format!("{legend}\n\n")).unwrap_or_default();
            text += &format!("\n## {title}\n\n{legend}{body}");
        }
        text
    }

    /// Returns the list that describes the host, the servers and the options.
    fn setup(&self, data: &Path) -> String {
        let mut text = format!("- Date: {}\n", host::date());
        for (label, value) in host::describe(data) {
            text += &format!("- {label}: {value}\n");
        }
        text += &format!("- CPUs: {}\n", self.cpus);
        let servers = self.results.servers();
        for Contender { binary, protocol, .. } in self.contenders {
            if !servers.contains(&binary.name.as_str()) {
                continue;
            }
            let version = match protocol {
                Protocol::Etcd => host::version(&binary.path),
                Protocol::Redis => format!("{}, with `appendfsync always`", host::version(&binary.path)),
                Protocol::ZooKeeper => "the version of the installed Debian package".to_owned(),
            };
            let flags: String = binary.flags.iter().map(|flag| format!(", with `{flag}`")).collect();
            text += &format!("- {}: {version}{flags}\n", binary.name);
        }
        if let Some(program) = &self.options.kube_apiserver {
            text += &format!("- kube-apiserver: {}\n", host::version(program));
        }
        text += &format!("- Flags for Kontiki and etcd: `{}`\n", ETCD_FLAGS.join(" "));
        text += &format!("- Command: `{}`\n", command_line(std::env::args().skip(1)));

        let Options { rounds, idle_rounds, duration, keys, value_len, .. } = *self.options;
        let has_any = |parts: &[Part]| self.parts.iter().any(|part| parts.contains(part));
        if has_any(&[Part::Throughput, Part::Idle, Part::Restart, Part::Cluster]) {
            text += &format!("- Data: {keys} random keys of 16 bytes, with values of {value_len} bytes\n");
        }
        if self.parts == [Part::Stalls] {
            text +=
                &format!("- Rounds: {rounds}, with {} s for each server\n", self.options.sustain.as_secs());
        } else if self.parts != [Part::NodeLeases] {
            text += &format!("- Rounds: {rounds}, with {} s per scenario\n", duration.as_secs_f64());
        }
        if self.parts.contains(&Part::Idle) && idle_rounds != rounds {
            text += &format!("- Rounds of the idle measurements: {idle_rounds}\n");
        }
        if has_any(&[Part::Rates, Part::Stalls, Part::Tail]) {
            let priority = if host::allows_realtime_priority() { "real-time" } else { "normal" };
            text += &format!(
                "- Fixed rates: {keys} objects of {} bytes, and clients with {priority} priority\n",
                node_leases::LEASE_LEN
            );
        }
        if self.parts.contains(&Part::NodeLeases) {
            let seconds = self.options.sustain.as_secs_f64();
            text += &format!(
                "- Node leases: {keys} objects of {} bytes; each rate was sustained once for {seconds} s, with a \
                 compaction every {} s\n",
                node_leases::LEASE_LEN,
                seconds / f64::from(node_leases::COMPACTIONS)
            );
        }
        text
    }
}

fn remove_if_present(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Returns the shell command that repeats a run with `args`. Paths of binaries are replaced by `PATH`.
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

/// Returns a table with a row for each scenario and server, and a column for each metric of a sample.
fn sample_table(results: &Results) -> String {
    let scenarios = results.scenarios(|metric| metric == Metric::Rate);
    if scenarios.is_empty() {
        return String::new();
    }
    let mut text = "| Scenario | Server |".to_owned();
    text.extend(Metric::SAMPLE_COLUMNS.map(|metric| format!(" {} |", metric.name())));
    text += &format!("\n|---|---|{}\n", "---:|".repeat(Metric::SAMPLE_COLUMNS.len()));
    for scenario in scenarios {
        for server in results.servers() {
            if results.median(server, scenario, Metric::Rate).is_some() {
                let cells = Metric::SAMPLE_COLUMNS.map(|metric| cell(results, server, scenario, metric));
                text += &format!("| {scenario} | {server} | {} |\n", cells.join(" | "));
            }
        }
    }
    text
}

/// Returns a table with a row for each single-value measurement and a column for each server.
fn single_value_table(results: &Results) -> String {
    let names = results.scenarios(|metric| matches!(metric, Metric::Single(_)));
    let rows: Vec<_> = names.into_iter().filter_map(|name| Some((name, results.unit(name)?))).collect();
    if rows.is_empty() {
        return String::new();
    }
    let mut servers = results.servers();
    servers.retain(|server| rows.iter().any(|&(name, unit)| results.median(server, name, unit).is_some()));
    let mut text = format!("| Measurement | Unit | {} |\n", servers.join(" | "));
    text += &format!("|---|---|{}\n", "---:|".repeat(servers.len()));
    for (name, unit) in rows {
        let cells: Vec<_> = servers.iter().map(|server| cell(results, server, name, unit)).collect();
        text += &format!("| {name} | {} | {} |\n", unit.name(), cells.join(" | "));
    }
    text
}

/// Formats a median. The most important metrics also get their minimum and maximum.
fn cell(results: &Results, server: &str, scenario: &str, metric: Metric) -> String {
    let Some(median) = results.median(server, scenario, metric) else { return "-".to_owned() };
    match (metric, results.spread(server, scenario, metric)) {
        (Metric::Rate | Metric::P99 | Metric::Single(_), Some(spread)) => {
            format!("{} ({spread})", metric.format(median))
        }
        _ => metric.format(median),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_line_quotes_names_and_omits_local_paths() {
        let args = ["--only", "put 1x1", "--baseline", "/a/b", "--subject=/c", "--exact"].map(str::to_owned);
        assert_eq!(
            command_line(args.into_iter()),
            "cargo xtask bench --only 'put 1x1' --baseline PATH --subject PATH --exact"
        );
    }
}
