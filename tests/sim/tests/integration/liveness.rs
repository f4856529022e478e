//! One liveness run of each kind. `cargo xtask sim --liveness` runs more.

use sim::liveness;

#[test]
fn first_liveness_runs_pass() {
    for seed in 0..16 {
        liveness::run(seed).unwrap_or_else(|error| panic!("liveness {seed}: {error}"));
    }
}

/// In these runs, a second fault once made a member with a faulty link call its clients back.
#[test]
fn second_fault_does_not_hide_a_faulty_link() {
    for seed in [2616, 4762] {
        liveness::run(seed).unwrap_or_else(|error| panic!("liveness {seed}: {error}"));
    }
}

#[test]
fn leader_is_stuck_if_its_read_for_a_lagging_follower_hangs() {
    liveness::run(7_001_084).unwrap();
}

#[test]
fn load_from_memory_does_not_hide_a_hung_read() {
    liveness::run(30_025_000_305).unwrap();
}

#[test]
fn member_with_a_hung_read_keeps_shedding_while_it_installs_a_snapshot() {
    liveness::run(7_001_382).unwrap();
}

#[test]
fn load_does_not_hide_a_hung_read_of_the_wal() {
    liveness::run(20_897_000_378).unwrap();
}

#[test]
fn write_of_the_manifest_does_not_hide_a_hung_disk_of_the_wal() {
    liveness::run(20_896_000_168).unwrap();
}

#[test]
fn clients_are_served_while_the_disk_of_a_learner_fills_up_again_and_again() {
    liveness::run(20_888_000_184).unwrap();
}

#[test]
fn write_may_fail_if_its_member_can_take_no_more_entries_just_before_it_sheds() {
    liveness::run(20_891_000_394).unwrap();
}

#[test]
fn full_leader_may_hand_over_once_a_full_follower_has_freed_space() {
    liveness::run(40_002_000_313).unwrap();
}

#[test]
fn liveness_run_is_deterministic() {
    let trace = || {
        let mut world = liveness::world(0);
        liveness::run_in(&mut world, 0).unwrap();
        world.trace.hash()
    };
    assert_eq!(trace(), trace());
}
