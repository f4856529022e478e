//! Formats the results for the Markdown report and for the terminal.

use std::time::Duration;

use anyhow::Result;

use super::row::Row;
use super::single_run::Outcome;
use super::verdict::{Comparison, Verdict};

const LEGEND: &str = "Each pair of figures is Kontiki's and then etcd's, from the last run of its row. The worst call is \
    the one for which Kontiki\nhas used the largest part of the allowed wait.\n";
const HEADER: &str = "| Load | In flight | Mbit/s | Longest wait, s | Worst call | Its wait, s | Failed or lost | Runs \
    | Targets |\n|---|---:|---:|---:|---|---:|---|---:|---|\n";

/// Returns one table for each setting.
pub(super) fn to_markdown(results: &[(Row, Result<Verdict>)]) -> String {
    let mut text = LEGEND.to_owned();
    for section in results.chunk_by(|(a, _), (b, _)| a.setting == b.setting) {
        text += &format!("\n## {}\n\n{HEADER}", section[0].0.setting.title());
        for (row, verdict) in section {
            let cells = verdict.as_ref().map_or("| | | | | | **not measured**".to_owned(), cells);
            text += &format!("| `{}` | {} | {cells} |\n", row.load.name, row.load.callers);
        }
    }
    text
}

/// Returns one line with all waits and losses of a run.
pub(super) fn to_line(comparison: &Comparison) -> String {
    let mut line = String::new();
    for (kontiki, etcd) in comparison.calls().filter(|(kontiki, _)| !kontiki.longest_wait.is_zero()) {
        line += &format!("{} {}, ", kontiki.name, seconds(kontiki.longest_wait, etcd.longest_wait));
    }
    format!("{line}failed or lost: {}", losses(comparison))
}

fn cells(verdict: &Verdict) -> String {
    let Comparison { kontiki, etcd, .. } = &verdict.last;
    let longest =
        |outcome: &Outcome| outcome.calls.iter().map(|call| call.longest_wait).max().unwrap_or_default();
    let (worst, worst_on_etcd) = verdict.last.worst_call();
    let missed: Vec<_> = verdict.misses.iter().map(|miss| miss.target.as_str()).collect();
    let cells = [
        format!("{:.1} / {:.1}", kontiki.bits_per_second / 1e6, etcd.bits_per_second / 1e6),
        seconds(longest(kontiki), longest(etcd)),
        worst.name.clone(),
        seconds(worst.longest_wait, worst_on_etcd.longest_wait),
        losses(&verdict.last),
        verdict.runs.to_string(),
        if missed.is_empty() { "met".to_owned() } else { format!("**missed:** {}", missed.join(", ")) },
    ];
    cells.join(" | ")
}

fn seconds(kontiki: Duration, etcd: Duration) -> String {
    format!("{:.2} / {:.2}", kontiki.as_secs_f64(), etcd.as_secs_f64())
}

/// Names the failed calls and the lost lease of each server.
fn losses(comparison: &Comparison) -> String {
    let names = |outcome: &Outcome| {
        let failed = outcome.calls.iter().filter(|call| call.first_error.is_some());
        let mut names: Vec<_> = failed.map(|call| call.name.as_str()).collect();
        if outcome.has_lost_lease {
            names.push("lease");
        }
        if names.is_empty() { "none".to_owned() } else { names.join(", ") }
    };
    let mut text = format!("{} / {}", names(&comparison.kontiki), names(&comparison.etcd));
    if let Some(previous) = &comparison.previous {
        text += &format!(" (earlier Kontiki: {})", names(previous));
    }
    text
}
