//! Chooses seeds that have never run, for every kind of run.
//!
//! CI repeats fixed seeds, so that its result depends only on the code. The nightly run adds a range that follows from
//! the date, and that no other day has.

use std::ops::Range;

use crate::cluster::{self, copy_on_write, recovery};
use crate::fairness::{self, writers};
use crate::operator::{self, empty_majority, filler, old_copies};
use crate::trace::Trace;
use crate::{catch_up, directed, joins, links, liveness, seeds};

/// The distance between the first seeds of two consecutive days.
const SEEDS_PER_DAY: u64 = 1_000_000;

/// A kind of run that one seed determines.
#[derive(Clone, Copy, Debug)]
pub struct RunKind {
    /// The option of the simulator that runs one seed, without its dashes.
    pub option: &'static str,
    /// The number of seeds of one day.
    count: u64,
    /// Runs one seed, and returns the failure message if a check fails.
    pub run: fn(u64) -> Result<(), String>,
}

/// All kinds of run. Together, the seeds of one day take about ten minutes of CPU time.
pub const KINDS: [RunKind; 17] = [
    RunKind { option: "seed", count: 300, run: |seed| seeds::run(seed).map(drop) },
    RunKind { option: "cluster", count: 100, run: |seed| cluster::run_untraced(seed).map(drop) },
    RunKind { option: "disk-faults", count: 100, run: |seed| cluster::run_with_disk_faults(seed).map(drop) },
    RunKind { option: "copy-on-write", count: 100, run: copy_on_write::run },
    RunKind { option: "recovery", count: 300, run: |seed| recovery::run(seed).map(drop) },
    RunKind { option: "operator", count: 1000, run: |seed| operator::run(seed).map(drop) },
    RunKind {
        option: "old-copies",
        count: 500,
        run: |seed| old_copies::run(seed, &mut Trace::default()).map(drop),
    },
    RunKind {
        option: "empty-majority",
        count: 300,
        run: |seed| empty_majority::run(seed, &mut Trace::default()).map(drop),
    },
    RunKind { option: "filler", count: 20, run: |seed| filler::run(seed, &mut Trace::default()).map(drop) },
    RunKind { option: "fairness", count: 4, run: |seed| fairness::run(seed).map(drop) },
    RunKind { option: "writers", count: 6, run: |seed| writers::run(seed).map(drop) },
    RunKind { option: "catch-up", count: 20, run: |seed| catch_up::run(seed).map(drop) },
    RunKind { option: "joins", count: 300, run: |seed| joins::run(seed, &mut Trace::default()).map(drop) },
    RunKind { option: "links", count: 100, run: |seed| links::run(seed, &mut Trace::default()) },
    RunKind { option: "twins", count: 300, run: |seed| links::twins::run(seed, &mut Trace::default()) },
    RunKind { option: "liveness", count: 400, run: |seed| liveness::run(seed).map(drop) },
    RunKind { option: DIRECTED, count: 200, run: |seed| scenario_of(seed).run(seed).map(drop) },
];

const DIRECTED: &str = "directed";

impl RunKind {
    /// Returns the seeds of `day`, which is counted from 1970-01-01.
    pub fn seeds(&self, day: u32) -> Range<u64> {
        let first = u64::from(day) * SEEDS_PER_DAY;
        first..first + self.count
    }

    /// Returns the command that runs `seed` again and prints its trace.
    pub fn replay_command(&self, seed: u64) -> String {
        match self.option {
            DIRECTED => format!("cargo xtask sim --directed {}:{seed}", scenario_of(seed).name),
            option => format!("cargo xtask sim --{option} {seed}"),
        }
    }
}

fn scenario_of(seed: u64) -> directed::Scenario {
    directed::SCENARIOS[seed as usize % directed::SCENARIOS.len()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn days_have_no_seed_in_common() {
        assert!(KINDS.iter().all(|kind| kind.seeds(20_000).end <= kind.seeds(20_001).start));
    }
}
