//! The `kubernetes` part, which measures the latency of each kind of request in the Kubernetes mix.
//!
//! All rounds first run at saturation, where each server sets its own pace. Latencies at different rates say
//! little about which server is faster, so the rounds are then repeated at an equal load: every server is
//! offered the highest rate that etcd has reached. Each run gets a new server.

use std::error::Error;
use std::fmt::Write;

use load::LoadMode;

use crate::streams::{Mix, MixPlan, MixSummary};

use super::contender::{Contender, ETCD};
use super::results::{Metric, Results, Sample};
use super::scenario::{OVERLOADED, Options};

/// The beginnings of the scenario names of the two phases. The kind of request follows.
const SATURATION: &str = "Kubernetes mix at saturation";
const EQUAL_LOAD: &str = "Kubernetes mix at equal load";
/// The kind under which all requests are recorded together.
const ALL: &str = "all";
const OFFERED_LOAD: &str = "Kubernetes mix, offered load";

const CONNECTIONS: usize = 70;
const CLIENTS_PER_CONNECTION: usize = 4;

/// Runs all rounds of both phases and prints their table. The second phase needs etcd among `contenders`.
pub(super) fn run_kubernetes(
    contenders: &[&Contender],
    options: &Options,
    results: &mut Results,
) -> Result<(), Box<dyn Error>> {
    if !options.is_selected(SATURATION) && !options.is_selected(EQUAL_LOAD) {
        return Ok(());
    }
    let closed_loop = LoadMode::ClosedLoop { streams: CLIENTS_PER_CONNECTION };
    run_phase(SATURATION, closed_loop, contenders, options, results)?;
    if let Some((_, rate)) = results.range(ETCD, &scenario(SATURATION, ALL), Metric::Rate) {
        run_phase(EQUAL_LOAD, LoadMode::OpenLoop { rate }, contenders, options, results)?;
    }
    print!("\n{}\n", table(results));
    Ok(())
}

fn run_phase(
    phase: &str,
    mode: LoadMode,
    contenders: &[&Contender],
    options: &Options,
    results: &mut Results,
) -> Result<(), Box<dyn Error>> {
    for round in 1..=options.rounds {
        let plan = MixPlan {
            connections: CONNECTIONS,
            clients: CLIENTS_PER_CONNECTION,
            mode,
            duration: options.duration,
            seed: round as u64,
        };
        for contender in contenders {
            results.begin_round(round, &contender.binary.name);
            let running = contender.start()?;
            let summary = Mix::open(&running.target(), &plan)?.run()?;
            if let LoadMode::OpenLoop { rate } = mode {
                results.add_value(OFFERED_LOAD, "ops/s", rate);
            }
            record(phase, &summary, results);
        }
    }
    Ok(())
}

/// Records a sample for all requests and one for each kind.
///
/// A server that has fallen behind the offered load still has a result, because its latencies include the
/// backlog. There is none if requests were left without a response.
fn record(phase: &str, summary: &MixSummary, results: &mut Results) {
    let MixSummary { total, by_operation } = summary;
    if total.failures > 0 {
        return results.add_outcome(&scenario(phase, ALL), Err(OVERLOADED));
    }
    results.add(&scenario(phase, ALL), Sample::default().with_timing(total));
    for (operation, latencies) in by_operation {
        let rate = total.rate() * latencies.len() as f64 / total.operations as f64;
        results.add(
            &scenario(phase, operation.name()),
            Sample { rate, ..Sample::default().with_latencies(latencies) },
        );
    }
}

fn scenario(phase: &str, kind: &str) -> String {
    format!("{phase}: {kind}")
}

/// Returns a Markdown table with the medians for each phase, kind of request and server.
fn table(results: &Results) -> String {
    let mut text = format!(
        "| {:39} | {:16} | {:>8} | {:>9} | {:>9} | p99 / etcd's |\n|---|---|---:|---:|---:|---:|\n",
        "Scenario", "Server", "ops/s", "p50 ms", "p99 ms"
    );
    let mut scenarios = results.scenarios(|metric| metric == Metric::Rate);
    scenarios.retain(|name| name.starts_with(SATURATION) || name.starts_with(EQUAL_LOAD));
    for name in scenarios {
        for server in results.servers() {
            let Some(p99) = results.median(server, name, Metric::P99) else { continue };
            let cell =
                |metric: Metric| results.median(server, name, metric).map(|value| metric.format(value));
            let [rate, p50, p99_text] =
                [Metric::Rate, Metric::P50, Metric::P99].map(|metric| cell(metric).unwrap_or_default());
            let ratio = results
                .median(ETCD, name, Metric::P99)
                .map_or("-".to_owned(), |etcd| format!("{:.2}", p99 / etcd));
            writeln!(
                text,
                "| {name:39} | {server:16} | {rate:>8} | {p50:>9} | {p99_text:>9} | {ratio:>12} |"
            )
            .expect("writing to a String cannot fail");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::time::Duration;

    use load::{Latencies, Summary};

    use super::super::contender::KONTIKI;
    use super::*;
    use crate::streams::Operation;

    /// Returns one second in which 99 gets took 1 ms each and one list page took `page_ms`.
    fn summary(page_ms: u64) -> MixSummary {
        let mut latencies = Latencies::default();
        let mut by_operation = BTreeMap::<_, Latencies>::new();
        for (operation, ms) in [(Operation::Get, 1); 99].into_iter().chain([(Operation::Page, page_ms)]) {
            latencies.add(Duration::from_millis(ms));
            by_operation.entry(operation).or_default().add(Duration::from_millis(ms));
        }
        let elapsed = Duration::from_secs(1);
        let total = Summary {
            completed: 100,
            failures: 0,
            first_failure: None,
            elapsed,
            operations: 100,
            latencies,
            kept_up: true,
        };
        MixSummary { total, by_operation }
    }

    #[test]
    fn table_shows_a_slow_kind_of_request_that_the_overall_p99_hides() {
        let mut results = Results::default();
        for (server, page_ms) in [(KONTIKI, 40), (ETCD, 10)] {
            results.begin_round(1, server);
            record(EQUAL_LOAD, &summary(page_ms), &mut results);
        }
        let table = table(&results);
        let rate_and_ratio = |kind| {
            let row = table.lines().find(|row| row.contains(&scenario(EQUAL_LOAD, kind))).unwrap();
            let cells: Vec<_> = row.split('|').map(str::trim).collect();
            (cells[3], cells[6])
        };
        assert_eq!(rate_and_ratio(ALL), ("100", "1.00"));
        assert_eq!(rate_and_ratio("get"), ("99", "1.00"));
        assert_eq!(rate_and_ratio("list page"), ("1", "4.00"));
    }
}
