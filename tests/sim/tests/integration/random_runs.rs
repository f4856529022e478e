//! Runs random single-member scenarios. The slower cluster runs and fault campaigns are in `long_runs.rs`.

use sim::seeds;

#[test]
fn single_member_runs_pass_and_are_deterministic() {
    let (mut applied, mut not_applied) = (0, 0);
    for seed in 0..200 {
        let report = seeds::run_twice(seed).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        (applied, not_applied) =
            (applied + report.stats.unknown_applied, not_applied + report.stats.unknown_not_applied);
    }
    assert!(
        applied > 20 && not_applied > 20,
        "too few unknown outcomes: {applied} took effect, {not_applied} did not"
    );
}
