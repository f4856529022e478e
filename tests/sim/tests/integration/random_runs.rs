//! Runs the random scenarios and the fault campaigns as part of `cargo test`. These tests use the same code
//! as `cargo xtask sim`, with fewer cases.

use sim::cluster;
use sim::faults;
use sim::outcome::Row;
use sim::seeds;

#[test]
fn single_member_runs_pass_and_are_deterministic() {
    let (mut resolved, mut lost) = (0, 0);
    for seed in 0..200 {
        let passed = seeds::run_twice(seed).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        (resolved, lost) = (resolved + passed.tally.resolved, lost + passed.tally.lost);
    }
    assert!(resolved > 20 && lost > 20, "too few unknown outcomes: {resolved} took effect, {lost} did not");
}

#[test]
fn cluster_runs_converge_and_are_deterministic() {
    let (mut leaders, mut installed, mut lost, mut hashes, mut changes) = (0, 0, 0, 0, 0);
    for seed in 0..135 {
        let passed =
            seeds::twice(seed, cluster::run).unwrap_or_else(|error| panic!("cluster {seed}: {error}"));
        leaders += passed.tally.leaders;
        installed += passed.tally.installed;
        lost += passed.tally.lost;
        hashes += passed.tally.hashes;
        changes += passed.tally.changes.0;
    }
    // Lower counts would mean that the injected faults had too little effect to test much.
    assert!(
        leaders > 300 && installed > 20 && lost > 100 && hashes > 400 && changes > 100,
        "too little coverage: {leaders} leaders, {installed} snapshots installed, {lost} calls not \
         applied, {hashes} hashes compared, {changes} membership changes"
    );
}

/// Runs a campaign with about `points` injection points, and asserts that no case fails. `detected` says
/// whether each scenario must report some detected faults or none.
fn check(places: u64, run: fn(u64) -> Vec<Row>, detected: bool) {
    for row in run(places) {
        assert!(row.wrong.is_empty(), "{row}\n{:#?}", row.wrong);
        assert_eq!(row.detected > 0, detected, "{row}");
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
