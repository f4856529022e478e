//! The table that compares Kontiki with the baseline, a second Kontiki binary given with `--baseline`.
//!
//! Results of separate runs differ too much to reveal a regression of a few percent, so both binaries run
//! alternately in the same rounds.

use super::contender::{BASELINE, KONTIKI};
use super::results::{Metric, Results};

const HEADER: &str = "| Scenario | Metric | Kontiki | Baseline | Ratio | Ratio in single rounds |\n\
                      |---|---|---:|---:|---:|---:|\n";

/// Returns a Markdown table with the ratios of Kontiki's results to those of the baseline, or an empty
/// string if there is no baseline. The table covers the rate, the CPU time, the p99 latency, the bytes
/// written and all single-value measurements.
pub(super) fn baseline_table(results: &Results) -> String {
    let mut rows = String::new();
    for scenario in results.scenarios(|_| true) {
        let metrics = match results.unit(scenario) {
            Some(single @ Metric::Single(_)) => vec![single],
            _ => vec![Metric::Rate, Metric::Cpu, Metric::P99, Metric::Written],
        };
        rows.extend(metrics.into_iter().filter_map(|metric| row(results, scenario, metric)));
    }
    if rows.is_empty() { rows } else { format!("{HEADER}{rows}") }
}

fn row(results: &Results, scenario: &str, metric: Metric) -> Option<String> {
    let current = results.median(KONTIKI, scenario, metric)?;
    let baseline = results.median(BASELINE, scenario, metric).filter(|value| *value > 0.0)?;
    let mut ratios = results.ratios(KONTIKI, BASELINE, scenario, metric);
    ratios.sort_by(f64::total_cmp);
    let range = match ratios[..] {
        [min, .., max] => format!("{min:.3} to {max:.3}"),
        _ => "-".to_owned(),
    };
    Some(format!(
        "| {scenario} | {} | {} | {} | {:.3} | {range} |\n",
        metric.name(),
        metric.format(current),
        metric.format(baseline),
        current / baseline,
    ))
}

#[cfg(test)]
mod tests {
    use super::super::results::{Cost, Sample};
    use super::*;

    #[test]
    fn table_shows_the_ratio_of_the_medians_and_its_range_over_the_rounds() {
        let mut results = Results::default();
        let mut add = |server, cpu: [f64; 3]| {
            for (round, cpu_us) in (1..).zip(cpu) {
                results.begin_round(round, server);
                let cost = Some(Cost { cpu_us, ..Cost::default() });
                results.add("put 10x100", Sample { cost, ..Sample::default() });
            }
            baseline_table(&results)
        };
        assert_eq!(add(KONTIKI, [9.0, 10.2, 11.0]), "");
        assert_eq!(
            add(BASELINE, [10.0; 3]).lines().last().unwrap(),
            "| put 10x100 | server CPU us/op | 10.20 | 10.00 | 1.020 | 0.900 to 1.100 |"
        );
    }
}
