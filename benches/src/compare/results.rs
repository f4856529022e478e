//! All numbers in the order in which they came, and their medians over the rounds.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use load::Summary;

/// What one scenario on one server in one round was like.
#[derive(Clone, Copy, Debug, Default)]
pub struct Sample {
    /// Operations a second.
    pub rate: f64,
    /// Latencies that half, 99 and 99.9 of 100 operations do not exceed, if the driver measures them.
    pub latencies: Option<[Duration; 3]>,
    /// What an operation cost the server, if it could be told.
    pub cost: Option<Cost>,
    /// Share of CPU time stolen by the hypervisor.
    pub steal: f64,
}

/// What an operation cost the server.
#[derive(Clone, Copy, Debug, Default)]
pub struct Cost {
    /// Its CPU time, in microseconds.
    pub cpu_us: f64,
    /// Bytes that it gave to the disk.
    pub written: f64,
    /// Flushes of all disks.
    pub flushes: f64,
}

/// What a number says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Figure {
    /// Operations a second.
    Rate,
    /// Milliseconds that half of all operations do not exceed.
    P50,
    /// The same of 99 in 100.
    P99,
    /// The same of 999 in 1000.
    P999,
    /// Microseconds of server CPU an operation.
    Cpu,
    /// Bytes to the disk an operation.
    Written,
    /// Disk flushes an operation.
    Flushes,
    /// Per cent of CPU time stolen by the hypervisor.
    Steal,
    /// A number of its own, with its unit.
    Alone(&'static str),
}

impl Figure {
    /// Those of a [`Sample`], in the order of a table's columns.
    pub const OF_SAMPLE: [Figure; 8] = [
        Figure::Rate,
        Figure::P50,
        Figure::P99,
        Figure::P999,
        Figure::Cpu,
        Figure::Written,
        Figure::Flushes,
        Figure::Steal,
    ];

    /// What tables call it.
    pub fn name(self) -> &'static str {
        match self {
            Figure::Rate => "ops/s",
            Figure::P50 => "p50 ms",
            Figure::P99 => "p99 ms",
            Figure::P999 => "p99.9 ms",
            Figure::Cpu => "server CPU us/op",
            Figure::Written => "bytes to disk/op",
            Figure::Flushes => "flushes/op",
            Figure::Steal => "steal %",
            Figure::Alone(unit) => unit,
        }
    }

    /// A value with as many decimals as it deserves.
    pub fn text(self, value: f64) -> String {
        let decimals = match self {
            Figure::Rate | Figure::Written => 0,
            Figure::P50 | Figure::P99 | Figure::P999 => 3,
            Figure::Cpu => 2,
            Figure::Alone(_) if value.abs() < 1.0 => 2,
            Figure::Flushes => 4,
            Figure::Steal | Figure::Alone(_) => 1,
        };
        format!("{value:.decimals$}")
    }
}

impl Sample {
    /// The same with rate and latencies of a run.
    pub(super) fn timed(self, summary: &Summary) -> Sample {
        let latencies = Some([0.5, 0.99, 0.999].map(|quantile| summary.latencies.quantile(quantile)));
        Sample { rate: summary.rate(), latencies, ..self }
    }

    /// All that is known.
    fn figures(&self) -> Vec<(Figure, f64)> {
        let mut figures = vec![(Figure::Rate, self.rate)];
        if let Some(latencies) = self.latencies {
            let ms = latencies.map(|latency| latency.as_secs_f64() * 1e3);
            figures.extend([Figure::P50, Figure::P99, Figure::P999].into_iter().zip(ms));
        }
        if let Some(Cost { cpu_us, written, flushes }) = self.cost {
            figures.extend([
                (Figure::Cpu, cpu_us),
                (Figure::Written, written),
                (Figure::Flushes, flushes),
                (Figure::Steal, self.steal * 100.0),
            ]);
        }
        figures
    }
}

impl fmt::Display for Sample {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let figures = self.figures();
        let texts =
            figures.iter().map(|(figure, value)| format!("{} {}", figure.text(*value), figure.name()));
        f.write_str(&texts.collect::<Vec<_>>().join("  "))
    }
}

/// One number of one server in one round.
#[derive(Clone, Debug)]
struct Row {
    round: usize,
    server: String,
    work: String,
    figure: Figure,
    value: f64,
}

/// All of them; says each as it comes.
#[derive(Debug, Default)]
pub struct Results {
    rows: Vec<Row>,
    /// What has no numbers and why, and in how many rounds.
    pub(super) left_out: BTreeMap<String, usize>,
    round: usize,
    server: String,
}

impl Results {
    /// What follows is of `server`, in this round.
    pub fn turn(&mut self, round: usize, server: &str) {
        (self.round, self.server) = (round, server.to_owned());
    }

    /// What a scenario was like.
    pub fn add(&mut self, work: &str, sample: Sample) {
        self.say(work, &sample.to_string());
        sample.figures().into_iter().for_each(|(figure, value)| self.push(work, figure, value));
    }

    /// The same, or why it has no numbers.
    pub fn take(&mut self, work: &str, measured: Result<Sample, &str>) {
        match measured {
            Ok(sample) => self.add(work, sample),
            Err(why) => {
                self.say(work, &format!("left out: {why}"));
                *self.left_out.entry(format!("{}, {work}: {why}", self.server)).or_default() += 1;
            }
        }
    }

    /// A number of its own.
    pub fn note(&mut self, work: &str, unit: &'static str, value: f64) {
        let figure = Figure::Alone(unit);
        self.say(work, &format!("{} {unit}", figure.text(value)));
        self.push(work, figure, value);
    }

    /// Something that is no number.
    pub fn say(&self, work: &str, text: &str) {
        println!("round {} {:20} {work:34} {text}", self.round, self.server);
    }

    fn push(&mut self, work: &str, figure: Figure, value: f64) {
        let (round, server, work) = (self.round, self.server.clone(), work.to_owned());
        self.rows.push(Row { round, server, work, figure, value });
    }

    /// All kinds of work whose numbers satisfy `wanted`, in the order in which they came first.
    pub fn works(&self, wanted: impl Fn(Figure) -> bool) -> Vec<&str> {
        let rows = self.rows.iter().filter(|row| wanted(row.figure));
        first_of_each(rows.map(|row| row.work.as_str()))
    }

    /// All servers, in the order in which they came first.
    pub fn servers(&self) -> Vec<&str> {
        first_of_each(self.rows.iter().map(|row| row.server.as_str()))
    }

    /// The unit of a number of its own.
    pub fn unit(&self, work: &str) -> Option<Figure> {
        self.rows.iter().find(|row| row.work == work).map(|row| row.figure)
    }

    /// Over the rounds.
    pub fn median(&self, server: &str, work: &str, figure: Figure) -> Option<f64> {
        median(self.values(server, work, figure))
    }

    /// The least and the greatest of the rounds, as text; none of a single round.
    pub fn spread(&self, server: &str, work: &str, figure: Figure) -> Option<String> {
        let mut values = self.values(server, work, figure);
        values.sort_by(f64::total_cmp);
        let [least, .., greatest] = values[..] else { return None };
        Some(format!("{} to {}", figure.text(least), figure.text(greatest)))
    }

    fn values(&self, server: &str, work: &str, figure: Figure) -> Vec<f64> {
        let is_one = |row: &&Row| row.server == server && row.work == work && row.figure == figure;
        self.rows.iter().filter(is_one).map(|row| row.value).collect()
    }

    /// Every number of every round.
    pub fn csv(&self) -> String {
        let mut text = "round,server,work,figure,value\n".to_owned();
        for Row { round, server, work, figure, value } in &self.rows {
            text += &format!("{round},\"{server}\",\"{work}\",{},{value:.5}\n", figure.name());
        }
        text
    }
}

fn first_of_each<'a>(names: impl Iterator<Item = &'a str>) -> Vec<&'a str> {
    let mut known = Vec::new();
    for name in names {
        if !known.contains(&name) {
            known.push(name);
        }
    }
    known
}

/// The upper one of an even number.
fn median(mut numbers: Vec<f64>) -> Option<f64> {
    numbers.sort_by(f64::total_cmp);
    numbers.get(numbers.len() / 2).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn medians_are_taken_per_work_and_server() {
        let mut results = Results::default();
        for (round, server, rate) in
            [(1, "a", 1.0), (1, "b", 10.0), (2, "a", 3.0), (2, "b", 30.0), (3, "a", 2.0), (3, "b", 20.0)]
        {
            results.turn(round, server);
            results.add("put", Sample { rate, ..Sample::default() });
        }
        results.note("memory", "MB", 7.0);
        assert_eq!(results.servers(), ["a", "b"]);
        assert_eq!(results.works(|figure| figure == Figure::Rate), ["put"]);
        assert_eq!(results.works(|figure| matches!(figure, Figure::Alone(_))), ["memory"]);
        assert_eq!(results.median("a", "put", Figure::Rate), Some(2.0));
        assert_eq!(results.median("b", "put", Figure::Rate), Some(20.0));
        assert_eq!(results.median("a", "memory", Figure::Alone("MB")), None);
        assert_eq!(results.spread("b", "put", Figure::Rate).unwrap(), "10 to 30");
        assert_eq!(results.csv().lines().count(), 8);
    }
}
