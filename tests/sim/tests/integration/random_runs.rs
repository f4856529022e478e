//! Runs a few random single-member scenarios. `long_runs.rs` has many more, and the cluster runs.

use sim::seeds;

#[test]
fn first_single_member_runs_pass_and_are_deterministic() {
    for seed in 0..10 {
        seeds::run_twice(seed).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    }
}
