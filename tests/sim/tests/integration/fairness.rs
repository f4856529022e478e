//! One fairness run. `cargo xtask sim --fairness` runs more.

use sim::{fairness, seeds};

#[test]
fn fairness_run_passes_and_is_deterministic() {
    seeds::check_deterministic(3, fairness::run).unwrap();
}
