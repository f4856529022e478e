//! Runs each scenario file in `tests/testdata` as a test with the same name.
//!
//! A scenario is a script for an in-memory cluster, together with the trace that it must produce.
//! [`script`](crate::harness::script) describes the format and the commands.
//!
//! The scenario names use these terms:
//!
//! - A *round* is one numbered check that the leader still has a quorum, which confirms linearizable reads.
//! - An *echo* is a follower's reply that repeats the number of a round.
//! - A *window* is the limited set of `Append` messages that the leader has sent to one follower and that the
//!   follower has not acknowledged yet.

use std::path::{Path, PathBuf};

fn folder(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/testdata").join(name)
}

/// Defines one test for each named file in a folder, and a test that fails if the folder has an unlisted
/// file.
macro_rules! scenarios {
    ($folder:literal: $($name:ident),* $(,)?) => {
        $(
            #[test]
            fn $name() {
                let path = crate::scenarios::folder($folder).join(concat!(stringify!($name), ".txt"));
                crate::harness::script::run(&path);
            }
        )*

        #[test]
        fn every_scenario_file_is_listed() {
            let named = [$(stringify!($name)),*];
            for file in std::fs::read_dir(crate::scenarios::folder($folder)).unwrap() {
                let path = file.unwrap().path();
                let stem = path.file_stem().unwrap().to_str().unwrap();
                assert!(path.is_dir() || named.contains(&stem), "{stem}.txt is not listed in scenarios.rs");
            }
        }
    };
}

scenarios! {
    "":
    single_voter_leads_once_its_vote_is_durable,
    single_voter_pipelines_writes,
    single_voter_recommits_durable_entries_after_restart,
    late_write_completion_does_not_acknowledge_its_replacement,
    three_members_elect_a_leader_and_commit,
    pre_vote_keeps_a_rejoining_member_from_disrupting,
    conflicting_suffix_is_replaced,
    reads_are_confirmed_in_rounds,
    cluster_grows_and_shrinks_one_member_at_a_time,
    learner_does_not_count_until_promoted,
    new_member_receives_a_snapshot,
    transfer_completes_or_times_out,
    leader_without_a_quorum_steps_down,
    vote_reply_restores_a_forgotten_commit_index,
    lost_append_is_sent_again,
    lagging_follower_catches_up_from_a_snapshot,
}

/// Elections, replication, reads and leader transfers. These correspond to the multi-member cases of
/// `raft_test.go` in etcd's Raft library.
mod core {
    scenarios! {
        "core":
        losing_candidate_deposes_the_leader_but_cannot_win,
        losing_pre_candidate_does_not_depose_the_leader,
        candidate_follows_the_leader_of_its_term,
        pre_candidate_without_replies_keeps_its_term,
        uncommitted_entry_of_a_newer_term_is_overwritten,
        appends_from_an_earlier_term_are_ignored,
        forwarded_proposal_is_appended_once,
        reordered_forward_is_dropped,
        forward_to_a_deposed_leader_is_dropped,
        earlier_entries_commit_only_with_a_current_term_entry,
        own_vote_that_completes_late_is_ignored,
        isolated_leader_steps_down_and_follows_its_successor,
        candidate_with_a_higher_term_can_rejoin,
        member_rejoins_in_its_old_term_with_pre_vote,
        removed_member_does_not_campaign,
        member_unaware_of_its_removal_is_ignored,
        deposed_leader_confirms_no_read,
        follower_reads_through_the_leader,
        learner_reads_through_the_leader,
        learner_does_not_confirm_a_read,
        new_leader_confirms_reads_after_its_first_commit,
        member_removal_confirms_a_waiting_read,
        concurrent_reads_overlap,
        late_echoes_do_not_confirm_a_later_round,
        durable_vote_survives_a_crash,
        member_votes_again_if_its_vote_was_not_durable,
        even_partition_elects_no_leader,
        two_voters_commit_only_together,
        cluster_converges_while_pre_vote_is_rolled_out,
        simultaneous_pre_votes_still_elect_a_leader,
        vote_from_a_member_with_an_older_term_counts,
        conflict_hint_repairs_a_shorter_log,
        conflict_hint_repairs_a_longer_log_of_an_old_term,
        conflict_hint_skips_several_terms,
        conflict_hint_repairs_an_empty_log,
        conflict_hint_skips_a_long_conflicting_term,
        transfer_waits_for_a_lagging_target,
        transfer_waits_for_a_snapshot,
        invalid_transfers_are_rejected,
        leadership_can_be_transferred_back,
        second_transfer_replaces_the_first,
        transfer_is_aborted_when_its_target_is_removed,
        transfer_is_aborted_by_a_higher_term,
        transfer_is_aborted_when_timeout_now_is_lost,
        duplicated_timeout_now_starts_one_election,
        target_with_an_unapplied_change_does_not_campaign,
    }
}

/// Membership changes: each operation, each rejection, and crashes between commit and apply.
mod conf_change {
    scenarios! {
        "conf_change":
        added_voter_catches_up,
        adding_a_voter_twice_has_no_effect,
        learner_is_added_and_promoted,
        lagging_learner_is_not_promoted,
        voter_cannot_be_demoted,
        removed_follower_receives_no_more_entries,
        learner_can_be_removed,
        removing_an_unknown_member_has_no_effect,
        last_voter_cannot_be_removed,
        next_change_waits_until_the_previous_is_applied,
        change_waits_for_a_commit_in_the_current_term,
        replicated_change_survives_a_leader_failure,
        unreplicated_change_is_lost_with_its_leader,
        member_removal_commits_waiting_entries,
        entries_in_flight_commit_after_the_leader_is_removed,
        leader_can_be_replaced_by_a_new_member,
        cluster_grows_from_one_to_five,
        cluster_shrinks_from_five_to_one,
        second_voter_blocks_commits_until_it_starts,
        learner_unaware_of_its_promotion_keeps_the_cluster_available,
        campaign_waits_until_the_change_is_applied,
        removed_member_can_be_added_again,
        committed_change_is_applied_after_a_restart,
        follower_rejects_changes,
    }
}

/// Limits on unacknowledged `Append` messages, probing of a follower's log, snapshots and writes in flight.
/// These scenarios correspond to the interaction scripts of etcd's Raft library.
mod interaction {
    scenarios! {
        "interaction":
        window_limits_the_message_count,
        window_limits_the_bytes_in_flight,
        lost_window_is_sent_again,
        lost_replies_delay_the_commit,
        size_limit_splits_a_batch_into_messages,
        reordered_appends_converge,
        duplicated_appends_converge,
        replayed_appends_have_no_effect,
        unreachable_follower_is_probed,
        lost_probe_is_repeated_after_a_heartbeat,
        commit_index_reaches_followers,
        follower_catches_up_on_a_missed_commit,
        uncommitted_bytes_limit_rejects_proposals,
        apply_gap_limit_rejects_proposals,
        follower_acknowledges_each_completed_write,
        entry_commits_before_the_leader_disk_has_it,
        rewritten_index_is_stable_only_with_its_own_write,
        lagging_voter_receives_a_snapshot,
        lost_snapshot_is_sent_again,
        duplicated_snapshot_is_ignored,
        snapshot_lost_in_a_crash_is_sent_again,
        replication_continues_after_a_snapshot,
        snapshot_of_known_entries_only_commits_them,
        compaction_retains_entries_for_a_slow_follower,
        new_leader_probes_before_pipelining,
        unreplicated_entries_of_an_old_leader_are_dropped,
        single_voter_does_not_wait_for_its_learner,
        cluster_converges_after_all_members_restart,
        checkpointed_entries_are_not_applied_again,
        restarted_leader_regains_entries_from_followers,
        leadership_rotates_through_all_members,
    }
}

/// Recovery of members whose disk has lost acknowledged data.
mod storage {
    scenarios! {
        "storage":
        follower_is_repaired_in_the_same_term,
        follower_is_repaired_in_an_idle_cluster,
        read_waits_for_a_follower_to_be_repaired,
        entries_exposed_by_corruption_are_not_committed,
        lost_vote_is_replaced_by_a_vote_for_the_leader,
        recovering_member_does_not_vote,
        committed_entry_survives_the_loss_of_one_copy,
        corrupt_leader_restarts_as_a_recovering_follower,
        two_corrupt_members_of_three_prevent_an_election,
        two_corrupt_members_of_five_are_repaired,
        recovery_survives_a_second_corruption,
        recovery_continues_after_a_crash,
        snapshot_completes_recovery,
        corrupt_learner_is_repaired,
        recovering_member_serves_and_confirms_no_reads,
        transfer_waits_for_a_recovering_target,
        recovering_follower_does_not_complete_a_quorum,
        recovery_without_lost_entries_ends_after_one_append,
        member_recovers_after_losing_uncommitted_entries,
        cluster_converges_after_a_member_returns_with_a_high_term,
        torn_unacknowledged_write_needs_no_recovery,
        checkpointed_state_survives_log_corruption,
        wiped_member_waits_for_the_term_of_every_voter,
        wiped_member_does_not_help_a_deposed_leader,
        rolled_back_follower_does_not_apply_its_stale_last_entry,
        leader_does_not_resend_to_a_follower_that_rejects_acknowledged_entries,
        member_that_lost_its_disk_rejoins_with_a_new_id,
    }
}

/// Torn writes, one-way links, partitions and clock jumps.
mod faults {
    scenarios! {
        "faults":
        truncation_lost_in_a_crash_is_repeated,
        durable_truncation_survives_a_crash,
        committed_entry_survives_although_the_leader_never_wrote_it,
        torn_write_loses_term_and_vote_together,
        echoes_from_before_a_restart_confirm_no_read,
        leader_that_cannot_send_steps_down,
        follower_that_cannot_receive_does_not_disrupt,
        follower_that_cannot_send_still_commits,
        one_way_ring_elects_no_leader,
        minority_partition_loses_only_uncommitted_entries,
        follower_clock_jump_does_not_disrupt,
        cluster_converges_after_a_leader_clock_jump,
        cluster_converges_after_repeated_crashes,
    }
}
