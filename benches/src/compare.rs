//! Servers by turns on one disk: the same work, several rounds, medians of all, and a report.

mod contender;
mod counters;
mod host;
mod results;

// What is run.
mod benchmark;
mod clientv3;
mod cluster;
mod rest;
mod restart;
mod scenario;
mod slow;
mod soak;
mod upkeep;

// What else can be asked than etcd.
mod ordered;
mod redis;
mod zookeeper;

// What is written.
mod goals;
mod picture;
mod report;

use std::error::Error;

pub use contender::{Contender, ETCD, Kind, NO_FSYNC, Running, SUBJECT};
pub use report::write_report;
pub use results::{Cost, Figure, Results, Sample};
pub use scenario::{Options, SCENARIOS, Scenario};

/// A part of a comparison; each begins with empty stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// Rates, latencies and CPU time of [`SCENARIOS`].
    Work,
    /// CPU time and memory of a server that is left alone.
    Rest,
    /// First reads after an orderly stop and after kill -9, and memory.
    Restart,
    /// Latency beside a checkpoint, a snapshot, and while most of a store is given back.
    Upkeep,
    /// Three members.
    Cluster,
    /// Three members, whose leader has a slow disk.
    Slow,
    /// Half an hour at half of the greatest rate.
    Soak,
}

impl Part {
    /// All of them, with the names by which they are chosen.
    pub const ALL: [(&str, Part); 7] = [
        ("work", Part::Work),
        ("rest", Part::Rest),
        ("restart", Part::Restart),
        ("upkeep", Part::Upkeep),
        ("cluster", Part::Cluster),
        ("slow", Part::Slow),
        ("soak", Part::Soak),
    ];
}

/// Runs `parts`; `contenders` take turns in each round. What was measured before an error is in `results`.
pub fn run_all(
    contenders: &[Contender],
    parts: &[Part],
    options: &Options,
    results: &mut Results,
) -> Result<(), Box<dyn Error>> {
    for part in parts {
        let mut by_turns = |rounds, run: Turn<'_>| -> Result<(), Box<dyn Error>> {
            for round in 1..=rounds {
                for contender in
                    contenders.iter().filter(|contender| *part == Part::Work || !contender.briefly)
                {
                    results.turn(round, &contender.binary.name);
                    run(contender, round, results)?;
                }
            }
            Ok(())
        };
        match part {
            Part::Work => by_turns(options.rounds, &|it, round, results| {
                scenario::run_scenarios(it, options, round, results)
            }),
            Part::Rest => by_turns(options.rounds, &|it, _, results| rest::run_rest(it, options, results)),
            Part::Upkeep => by_turns(options.rounds, &|it, round, results| {
                upkeep::run_upkeep(it, options, round, results)
            }),
            Part::Cluster => by_turns(options.rounds, &|it, round, results| {
                cluster::run_cluster(it, options, round, results)
            }),
            Part::Slow => by_turns(options.rounds, &|it, _, results| slow::run_slow(it, options, results)),
            // These have all their rounds in one life of a store.
            Part::Restart => by_turns(1, &|it, _, results| restart::run_restarts(it, options, results)),
            Part::Soak => by_turns(1, &|it, _, results| soak::run_soak(it, options, results)),
        }?;
    }
    Ok(())
}

/// What a part does with one contender in one round.
type Turn<'a> = &'a dyn Fn(&Contender, usize, &mut Results) -> Result<(), Box<dyn Error>>;
