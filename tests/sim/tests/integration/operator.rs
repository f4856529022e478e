//! A few runs of the operator scenario. `cargo xtask sim --operator` runs many more.

use std::collections::BTreeSet;

use sim::operator::empty_majority::{self, Ending};
use sim::operator::old_copies::{self, Fate};
use sim::operator::{self, PlanCoverage, Site, filler};
use sim::trace::Trace;

/// Runs a seed that has found a fault.
fn replay(seed: u64) {
    operator::run_in(&mut Site::new(seed).without_startup_check()).unwrap();
}

#[test]
fn operator_runs_pass_and_are_deterministic() {
    for seed in 0..20 {
        let [first, second] = [(); 2].map(|()| {
            let mut site = Site::new(seed);
            let episodes = operator::run_in(&mut site).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
            (episodes, site.trace.hash())
        });
        assert_eq!(first, second, "seed {seed}");
    }
}

#[test]
fn operator_runs_create_and_read_the_markers_and_fail_their_first_writes() {
    let mut is_covered = [false; 4];
    for seed in 0..100 {
        let mut site = Site::new(seed);
        operator::run_in(&mut site).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        let markers = site.marker_coverage();
        is_covered[0] |= markers.unverified_starts > 0;
        is_covered[1] |= markers.starts_with_open_rollback > 0;
        is_covered[2] |= markers.refounded_starts > 0;
        is_covered[3] |= markers.failed_writes > 0;
        if is_covered == [true; 4] {
            return;
        }
    }
    panic!("the runs have not exercised every marker: {is_covered:?}");
}

#[test]
fn operator_runs_offer_every_kind_of_source_and_answer_the_questions_of_a_plan() {
    let expected = [
        "asks for the founding",
        "chooses a source of the kind Backup",
        "chooses a source of the kind Member",
        "chooses a source of the kind Snapshot",
        "has an intact majority",
        "names a loss of acknowledged writes",
        "rejects a source by the rule DamagedCopy",
        "rejects a source by the rule LostKeys",
        "rejects a source by the rule OlderLog",
    ];
    let mut plans = PlanCoverage::default();
    for seed in 0..200 {
        let mut site = Site::new(seed);
        operator::run_in(&mut site).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        plans.add(&site.plans);
        if expected.iter().all(|what| plans.0.contains_key(*what)) {
            return;
        }
    }
    panic!("the runs have not exercised every part of a plan: {plans:?}");
}

#[test]
fn empty_majority_stops_serving_only_for_a_member_that_comes_on_its_first_day_and_has_never_joined() {
    use Ending::*;
    let run = |seed| {
        empty_majority::run(seed, &mut Trace::default())
            .unwrap_or_else(|error| panic!("seed {seed}: {error}"))
    };
    let endings: BTreeSet<Ending> = (0..30).map(run).collect();
    assert_eq!(
        endings,
        [VolumesAttached, Recovered, KeepersRemoved, KeepersEmptied, CameLate, Forgotten].into()
    );
}

#[test]
fn rebuilt_store_is_checked_after_its_replay() {
    replay(10_198);
}

#[test]
fn export_may_end_with_an_uncommitted_entry_that_a_later_leader_replaced() {
    replay(14_766);
}

#[test]
fn cluster_heals_if_only_the_member_that_is_still_damaged_gets_its_index_back() {
    replay(13_962);
}

#[test]
fn intact_member_is_restored_if_a_salvaged_one_has_the_same_log() {
    replay(20_834_000_872);
}

#[test]
fn plan_may_doubt_a_sole_voter_whose_data_still_lists_the_removed_members() {
    replay(80_003_055);
}

#[test]
fn plan_may_doubt_a_member_that_was_cut_off_if_the_operator_prefers_it_to_a_damaged_one() {
    replay(427);
}

#[test]
fn member_that_kept_its_writes_wins_against_a_majority_that_was_restored_again() {
    operator::run_in(&mut Site::new(30_062_000_953)).unwrap();
}

#[test]
fn late_members_catch_up_or_stop_when_a_majority_is_put_back_to_old_copies() {
    let fates: Vec<Fate> =
        (0..20).flat_map(|seed| old_copies::run(seed, &mut Trace::default()).unwrap()).collect();
    for fate in [Fate::CaughtUp, Fate::Stopped, Fate::Outvoted, Fate::Alarmed] {
        assert!(fates.contains(&fate), "no {fate:?} in {fates:?}");
    }
}

/// In this seed, one late member of five rejects the pre-vote of the other with a term that the majority never had.
#[test]
fn late_members_do_not_pass_on_a_diverged_term() {
    old_copies::run_without_hashes(20_828_000_222).unwrap();
}

/// In this seed, the majority reuses a term, and its snapshot hides the divergence until a read is confirmed.
#[test]
fn diverged_member_keeps_its_data_if_it_has_appended_an_entry_of_the_majority() {
    old_copies::run_without_hashes(20_902_000_216).unwrap();
}

/// In this seed, the late member that rejects the pre-vote has committed more entries of the same term.
#[test]
fn late_members_do_not_pass_on_a_term_if_their_commits_differ_only_in_the_index() {
    old_copies::run_without_hashes(30_015_000_315).unwrap();
}

/// In this seed, the late members have not restarted, and the majority has compacted more than they have.
#[test]
fn late_members_compare_for_a_majority_that_cannot() {
    old_copies::run(41_000_000_117, &mut Trace::default()).unwrap();
}

#[test]
fn member_with_a_damaged_wal_does_not_make_an_intact_one_look_cut_off() {
    replay(30_015_000_641);
}

#[test]
fn later_log_rules_out_an_export_even_if_it_loses_to_a_damaged_member() {
    replay(30_017_000_511);
}

/// The keys of the first seed multiply, and those of the second are rewritten.
#[test]
fn filler_stops_no_other_writer_through_restarts_elections_and_snapshots() {
    for seed in 0..2 {
        let report =
            filler::run(seed, &mut Trace::default()).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        assert!(report.refusals >= 30 && report.snapshots > 0 && report.terms > 2, "seed {seed}: {report:?}");
    }
}

/// The leader loses power after it has written a compaction, which the next leader commits.
#[test]
fn filler_run_continues_after_a_compaction_whose_response_is_lost() {
    let report = filler::run(20_828_000_006, &mut Trace::default()).unwrap();
    assert!(report.repeated_compactions > 0, "the seed no longer loses a response: {report:?}");
}
