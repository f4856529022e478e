//! Collects the measurements of a run and computes their medians over the rounds.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use load::{Latencies, Summary};

/// The measurements of one scenario on one server in one round.
#[derive(Clone, Copy, Debug, Default)]
pub struct Sample {
    /// Operations per second.
    pub rate: f64,
    /// The 50th, 99th and 99.9th latency percentiles, if the load generator measures them.
    pub latencies: Option<[Duration; 3]>,
    /// The resources used per operation, if they were measured.
    pub cost: Option<Cost>,
    /// The fraction of CPU time stolen by the hypervisor, from 0 to 1.
    pub steal: f64,
}

/// The average resources that a server used for one operation.
#[derive(Clone, Copy, Debug, Default)]
pub struct Cost {
    /// CPU time in microseconds.
    pub cpu_us: f64,
    /// Bytes written to all disks of the host.
    pub written: f64,
    /// Flush requests completed by all disks of the host.
    pub flushes: f64,
}

/// The quantity that a recorded value measures.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Metric {
    /// Operations per second.
    Rate,
    /// Median latency in milliseconds.
    P50,
    /// 99th percentile latency in milliseconds.
    P99,
    /// 99.9th percentile latency in milliseconds.
    P999,
    /// Server CPU time per operation in microseconds.
    Cpu,
    /// Bytes written to disk per operation.
    Written,
    /// Disk flushes per operation.
    Flushes,
    /// The percentage of CPU time stolen by the hypervisor.
    Steal,
    /// A measurement that consists of a single value in the given unit, such as a restart time.
    Single(&'static str),
}

impl Metric {
    /// The metrics of a [`Sample`], in the order of the report's columns.
    pub const SAMPLE_COLUMNS: [Metric; 8] = [
        Metric::Rate,
        Metric::P50,
        Metric::P99,
        Metric::P999,
        Metric::Cpu,
        Metric::Written,
        Metric::Flushes,
        Metric::Steal,
    ];

    /// Returns the label of this metric in tables and CSV files.
    pub fn name(self) -> &'static str {
        match self {
            Metric::Rate => "ops/s",
            Metric::P50 => "p50 ms",
            Metric::P99 => "p99 ms",
            Metric::P999 => "p99.9 ms",
            Metric::Cpu => "server CPU us/op",
            Metric::Written => "bytes to disk/op",
            Metric::Flushes => "flushes/op",
            Metric::Steal => "steal %",
            Metric::Single(unit) => unit,
        }
    }

    /// Formats `value` with a number of decimals that suits this metric.
    pub fn format(self, value: f64) -> String {
        let decimals = match self {
            Metric::Rate | Metric::Written | Metric::Single("nodes" | "count") => 0,
            Metric::P50 | Metric::P99 | Metric::P999 => 3,
            Metric::Cpu => 2,
            Metric::Single(_) if value.abs() < 1.0 => 2,
            Metric::Flushes => 4,
            Metric::Steal | Metric::Single(_) => 1,
        };
        format!("{value:.decimals$}")
    }
}

impl Sample {
    /// Returns this sample with the rate and the latencies of `summary`.
    pub(super) fn with_timing(self, summary: &Summary) -> Sample {
        Sample { rate: summary.rate(), ..self.with_latencies(&summary.latencies) }
    }

    /// Returns this sample with the percentiles of `latencies`.
    pub(super) fn with_latencies(self, latencies: &Latencies) -> Sample {
        Sample { latencies: Some([0.5, 0.99, 0.999].map(|quantile| latencies.quantile(quantile))), ..self }
    }

    /// Returns every metric that was measured, with its value.
    fn metrics(&self) -> Vec<(Metric, f64)> {
        let mut metrics = vec![(Metric::Rate, self.rate)];
        if let Some(latencies) = self.latencies {
            let ms = latencies.map(|latency| latency.as_secs_f64() * 1e3);
            metrics.extend([Metric::P50, Metric::P99, Metric::P999].into_iter().zip(ms));
        }
        if let Some(Cost { cpu_us, written, flushes }) = self.cost {
            metrics.extend([
                (Metric::Cpu, cpu_us),
                (Metric::Written, written),
                (Metric::Flushes, flushes),
                (Metric::Steal, self.steal * 100.0),
            ]);
        }
        metrics
    }
}

impl fmt::Display for Sample {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let metrics = self.metrics();
        let texts =
            metrics.iter().map(|(metric, value)| format!("{} {}", metric.format(*value), metric.name()));
        f.write_str(&texts.collect::<Vec<_>>().join("  "))
    }
}

/// One value of one server in one round.
#[derive(Clone, Debug)]
struct Row {
    round: usize,
    server: String,
    scenario: String,
    metric: Metric,
    value: f64,
}

/// All measurements of a run, in the order in which they were taken. Each one is also printed to standard
/// output when it is added.
#[derive(Debug, Default)]
pub struct Results {
    rows: Vec<Row>,
    /// The number of rounds without a result, keyed by a text that names the server, the scenario and the
    /// reason.
    pub(super) missing: BTreeMap<String, usize>,
    /// The rows of the table of stalls.
    pub(super) stalls: Vec<[String; 5]>,
    round: usize,
    server: String,
}

impl Results {
    /// Attributes the following measurements to `server` in `round`.
    pub fn begin_round(&mut self, round: usize, server: &str) {
        self.round = round;
        self.server = server.to_owned();
    }

    /// Records a sample of `scenario`.
    pub fn add(&mut self, scenario: &str, sample: Sample) {
        self.log(scenario, &sample.to_string());
        sample.metrics().into_iter().for_each(|(metric, value)| self.push(scenario, metric, value));
    }

    /// Records a sample of `scenario`, or the reason why there is none.
    pub fn add_outcome(&mut self, scenario: &str, outcome: Result<Sample, &str>) {
        match outcome {
            Ok(sample) => self.add(scenario, sample),
            Err(reason) => {
                self.log(scenario, &format!("no result: {reason}"));
                *self.missing.entry(format!("{}, {scenario}: {reason}", self.server)).or_default() += 1;
            }
        }
    }

    /// Records a measurement that consists of a single value in `unit`.
    pub fn add_value(&mut self, scenario: &str, unit: &'static str, value: f64) {
        let metric = Metric::Single(unit);
        self.log(scenario, &format!("{} {unit}", metric.format(value)));
        self.push(scenario, metric, value);
    }

    /// Records a stall in which an `update` of `scenario` took this long, and the longest `sync` of the plain writer then.
    pub(super) fn add_stall(&mut self, scenario: &str, update: Duration, sync: Duration) {
        let [update, sync] = [update, sync].map(|time| format!("{:.1}", time.as_secs_f64() * 1e3));
        self.log(scenario, &format!("a stall of {update} ms, beside a sync of {sync} ms"));
        self.stalls.push([scenario.to_owned(), self.server.clone(), self.round.to_string(), update, sync]);
    }

    /// Prints a progress line for the current round and server. The text is not included in the report.
    pub fn log(&self, scenario: &str, text: &str) {
        println!("round {} {:20} {scenario:48} {text}", self.round, self.server);
    }

    fn push(&mut self, scenario: &str, metric: Metric, value: f64) {
        let (round, server, scenario) = (self.round, self.server.clone(), scenario.to_owned());
        self.rows.push(Row { round, server, scenario, metric, value });
    }

    /// Returns the scenarios that have a metric for which `filter` is true, in order of first appearance.
    pub fn scenarios(&self, filter: impl Fn(Metric) -> bool) -> Vec<&str> {
        let rows = self.rows.iter().filter(|row| filter(row.metric));
        distinct(rows.map(|row| row.scenario.as_str()))
    }

    /// Returns the servers that have results, in order of first appearance.
    pub fn servers(&self) -> Vec<&str> {
        distinct(self.rows.iter().map(|row| row.server.as_str()))
    }

    /// Returns the metric, and thus the unit, of a single-value measurement.
    pub fn unit(&self, scenario: &str) -> Option<Metric> {
        self.rows.iter().find(|row| row.scenario == scenario).map(|row| row.metric)
    }

    /// Returns the median over the rounds, or `None` if nothing was recorded.
    pub fn median(&self, server: &str, scenario: &str, metric: Metric) -> Option<f64> {
        median(self.values(server, scenario, metric))
    }

    /// Returns the minimum and the maximum over the rounds, or `None` if nothing was recorded.
    pub(super) fn range(&self, server: &str, scenario: &str, metric: Metric) -> Option<(f64, f64)> {
        let values = self.values(server, scenario, metric).into_iter();
        values.clone().reduce(f64::min).zip(values.reduce(f64::max))
    }

    /// Formats the minimum and the maximum over the rounds. Returns `None` if there are fewer than two
    /// values.
    pub fn spread(&self, server: &str, scenario: &str, metric: Metric) -> Option<String> {
        let mut values = self.values(server, scenario, metric);
        values.sort_by(f64::total_cmp);
        let [min, .., max] = values[..] else { return None };
        Some(format!("{} to {}", metric.format(min), metric.format(max)))
    }

    /// Returns the ratio of `server`'s value to `reference`'s value for each round in which both have one.
    pub(super) fn ratios(&self, server: &str, reference: &str, scenario: &str, metric: Metric) -> Vec<f64> {
        let rows = || self.rows.iter().filter(|row| row.scenario == scenario && row.metric == metric);
        let ratio = |row: &Row| {
            let other = rows().find(|other| other.server == reference && other.round == row.round)?;
            (other.value > 0.0).then(|| row.value / other.value)
        };
        rows().filter(|row| row.server == server).filter_map(ratio).collect()
    }

    fn values(&self, server: &str, scenario: &str, metric: Metric) -> Vec<f64> {
        let matches = |row: &&Row| row.server == server && row.scenario == scenario && row.metric == metric;
        self.rows.iter().filter(matches).map(|row| row.value).collect()
    }

    /// Returns every value of every round in CSV format.
    pub fn csv(&self) -> String {
        let mut text = "round,server,scenario,metric,value\n".to_owned();
        for Row { round, server, scenario, metric, value } in &self.rows {
            text += &format!("{round},\"{server}\",\"{scenario}\",{},{value:.5}\n", metric.name());
        }
        text
    }
}

/// Removes duplicates and keeps the order of first appearance.
fn distinct<'a>(names: impl Iterator<Item = &'a str>) -> Vec<&'a str> {
    let mut seen = Vec::new();
    for name in names {
        if !seen.contains(&name) {
            seen.push(name);
        }
    }
    seen
}

/// Returns the median. For an even count, this is the larger of the two middle values.
fn median(mut numbers: Vec<f64>) -> Option<f64> {
    numbers.sort_by(f64::total_cmp);
    numbers.get(numbers.len() / 2).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn medians_are_computed_per_scenario_and_server() {
        let mut results = Results::default();
        for (round, server, rate) in
            [(1, "a", 1.0), (1, "b", 10.0), (2, "a", 3.0), (2, "b", 30.0), (3, "a", 2.0), (3, "b", 20.0)]
        {
            results.begin_round(round, server);
            results.add("put", Sample { rate, ..Sample::default() });
        }
        results.add_value("memory", "MB", 7.0);
        assert_eq!(results.servers(), ["a", "b"]);
        assert_eq!(results.scenarios(|metric| metric == Metric::Rate), ["put"]);
        assert_eq!(results.scenarios(|metric| matches!(metric, Metric::Single(_))), ["memory"]);
        assert_eq!(results.median("a", "put", Metric::Rate), Some(2.0));
        assert_eq!(results.median("b", "put", Metric::Rate), Some(20.0));
        assert_eq!(results.median("a", "memory", Metric::Single("MB")), None);
        assert_eq!(results.spread("b", "put", Metric::Rate).unwrap(), "10 to 30");
        assert_eq!(results.csv().lines().count(), 8);
    }
}
