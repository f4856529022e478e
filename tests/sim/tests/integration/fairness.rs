//! One fairness run and one writer run. `cargo xtask sim --fairness` and `--writers` run more.

use sim::{fairness, seeds};

#[test]
fn fairness_run_passes_and_is_deterministic() {
    seeds::check_deterministic(3, fairness::run).unwrap();
}

#[test]
fn writer_run_passes_and_is_deterministic() {
    seeds::check_deterministic(3, fairness::writers::run).unwrap();
}

#[test]
fn withdrawals_that_exceed_the_memory_limit_together_all_finish() {
    fairness::run(30_015_000_003).unwrap();
}
