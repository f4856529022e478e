//! Presents the results of the comparisons: tables of medians for the report, a CSV file with the values of every round, and
//! a chart.

use std::path::Path;
use std::{fs, io};

use anyhow::{Context, Result, anyhow};

use super::baseline::baseline_table;
use super::chart;
use super::fixed_load::OVERLOADED_MEDIAN;
use super::results::{Metric, Results};
use crate::report::Report;
use crate::streams::STALL_MIN;

const INTRODUCTION: &str = "\
Values are medians over the rounds, with the minimum and maximum in parentheses. In a scenario name, `10x100`
means 10 connections with 100 requests in flight on each, and `at 2000/s` means a constant request rate.";

const BASELINE_LEGEND: &str = "\
Each ratio is Kontiki's median divided by the baseline's. Higher is better for ops/s, and lower is better for
all other metrics. The last column shows how much the ratio varied between rounds.";

/// Appends the tables of `results` to `report`, and writes `<name>.csv` and `<name>.svg` in `folder`. The chart is omitted if
/// there is nothing to draw, and nothing happens if there are no results.
pub(crate) fn summarize(results: &Results, folder: &Path, name: &str, report: &mut Report) -> Result<()> {
    if results.servers().is_empty() {
        return Ok(());
    }
    let [csv, svg] = ["csv", "svg"].map(|extension| folder.join(format!("{name}.{extension}")));
    fs::write(&csv, results.csv()).with_context(|| format!("cannot write {}", csv.display()))?;
    report.append(&format!("\n## Results\n\n{INTRODUCTION}\n"));
    match chart::draw(results).map_err(|error| anyhow!("cannot draw the chart: {error}"))? {
        Some(chart) => {
            fs::write(&svg, chart).with_context(|| format!("cannot write {}", svg.display()))?;
            report.append(&format!("\n![Chart of the main results in the tables below]({name}.svg)\n"));
        }
        None => remove_if_present(&svg)?,
    }
    let missing =
        results.missing.iter().map(|(what, rounds)| format!("- {what} (rounds affected: {rounds})\n"));
    let stall_legend = format!(
        "Each row is a period in which updates waited for {STALL_MIN:?} or more. A plain writer synced a file on the same disk\n\
         every 10 ms. Measurements with a median latency of {OVERLOADED_MEDIAN:?} or more are left out."
    );
    let sections = [
        ("Comparison with the baseline", Some(BASELINE_LEGEND), baseline_table(results)),
        ("Throughput and latency", None, sample_table(results)),
        ("Times and resource usage", None, single_value_table(results)),
        ("Stalls", Some(&stall_legend), stall_table(results)),
        ("Scenarios without a result", None, missing.collect()),
    ];
    for (title, legend, body) in sections.into_iter().filter(|(_, _, body)| !body.is_empty()) {
        let legend = legend.map(|legend| format!("{legend}\n\n")).unwrap_or_default();
        report.append(&format!("\n## {title}\n\n{legend}{body}"));
    }
    Ok(())
}

fn stall_table(results: &Results) -> String {
    let rows: String = results.stalls.iter().map(|cells| format!("| {} |\n", cells.join(" | "))).collect();
    if rows.is_empty() {
        return rows;
    }
    format!(
        "| Scenario | Server | Round | Longest update, ms | The writer's longest sync then, ms |\n|---|---|---:|---:|---:|\n{rows}"
    )
}

fn remove_if_present(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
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
