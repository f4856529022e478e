//! Runs the directed scenarios without a seeded bug. Each must reach all its steps and pass every check.

use sim::directed::{Progress, SCENARIOS};

/// The number of seeds of each scenario. `sim --directed` runs more.
const SEEDS: u64 = 3;

#[test]
fn directed_scenarios_reach_every_step_and_pass_all_checks() {
    for scenario in SCENARIOS {
        for seed in 0..SEEDS {
            assert_eq!(scenario.run(seed), Ok(Progress::Complete), "--directed {}:{seed}", scenario.name);
        }
    }
}
