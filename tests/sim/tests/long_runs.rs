//! Runs random scenarios and the fault campaigns, with fewer cases than `cargo xtask sim`.
//!
//! A plain `cargo test` skips these tests, because they take several minutes of CPU time. CI runs them with
//! `cargo test --workspace --test long_runs`.

use sim::cluster;
use sim::faults;
use sim::outcome::Summary;
use sim::seeds;

#[test]
fn single_member_runs_pass_and_are_deterministic() {
    let (mut applied, mut not_applied) = (0, 0);
    for seed in 0..200 {
        let report = seeds::run_twice(seed).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        applied += report.stats.unknown_applied;
        not_applied += report.stats.unknown_not_applied;
    }
    assert!(
        applied > 20 && not_applied > 20,
        "too few unknown outcomes: {applied} took effect, {not_applied} did not"
    );
}

#[test]
fn cluster_runs_converge_and_are_deterministic() {
    let (mut leaders, mut installed, mut not_applied, mut hashes, mut changes) = (0, 0, 0, 0, 0);
    for seed in 0..135 {
        let report = seeds::check_deterministic(seed, cluster::run)
            .unwrap_or_else(|error| panic!("cluster {seed}: {error}"));
        leaders += report.stats.leaders;
        installed += report.stats.snapshots_installed;
        not_applied += report.stats.unknown_not_applied;
        hashes += report.stats.hashes_compared;
        changes += report.stats.membership_changes.0;
    }
    // Lower counts would mean that the injected faults had too little effect to test much.
    assert!(
        leaders > 300 && installed > 20 && not_applied > 100 && hashes > 400 && changes > 100,
        "too little coverage: {leaders} leaders, {installed} snapshots installed, {not_applied} calls not \
         applied, {hashes} hashes compared, {changes} membership changes"
    );
}

/// Runs a campaign with about `points` injection points, and asserts that no case fails. `detected` says
/// whether each scenario must report some detected faults or none.
fn check(points: u64, run: fn(u64) -> Vec<Summary>, detected: bool) {
    for summary in run(points) {
        assert!(summary.failures.is_empty(), "{summary}\n{:#?}", summary.failures);
        assert_eq!(summary.detected > 0, detected, "{summary}");
    }
}

#[test]
fn crashes_at_disk_events_lose_no_acknowledged_writes() {
    check(300, faults::crash::crash_points, false);
}

#[test]
fn bit_flips_are_detected_or_harmless() {
    check(80, faults::bit_rot::bit_flips, true);
}

#[test]
fn lost_and_misdirected_writes_are_detected_or_harmless() {
    check(100, faults::lost_writes::lost_and_misdirected, true);
}

#[test]
fn full_disk_loses_no_acknowledged_writes() {
    check(50, faults::disk_full::full_disk, false);
}

#[test]
fn io_error_stops_the_process_and_loses_no_acknowledged_writes() {
    check(300, faults::io_error::failing_operations, true);
}
