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
        // These two have all their rounds in one life of a store.
        let lives = if matches!(part, Part::Restart | Part::Soak) { 1 } else { options.rounds };
        for round in 1..=lives {
            for contender in contenders.iter().filter(|contender| *part == Part::Work || !contender.briefly) {
                results.turn(round, &contender.binary.name);
                match part {
                    Part::Work => scenario::run_scenarios(contender, options, round, results),
                    Part::Rest => rest::run_rest(contender, options, results),
                    Part::Restart => restart::run_restarts(contender, options, results),
                    Part::Upkeep => upkeep::run_upkeep(contender, options, round, results),
                    Part::Cluster => cluster::run_cluster(contender, options, round, results),
                    Part::Slow => slow::run_slow(contender, options, results),
                    Part::Soak => soak::run_soak(contender, options, results),
                }?;
            }
        }
    }
    Ok(())
}
