//! Checks that clients of a frontend thread see the same behaviour as clients of the replica thread.

use std::time::Duration;

use net::pb::etcdserverpb as pb;

use super::node::{Node, ON_FRONTEND};
use super::{PUT, WINDOW, put};

/// Runs tests from the neighbouring modules again, with their clients on a frontend thread.
fn run_on_frontend(tests: &[fn()]) {
    ON_FRONTEND.set(true);
    tests.iter().for_each(|test| test());
}

#[test]
fn basic_calls_work_on_a_frontend_thread() {
    run_on_frontend(&[
        super::every_kv_method_returns_its_response,
        super::errors_use_the_same_codes_and_texts_as_etcd,
        super::alarm_status_member_list_and_health_calls_are_served,
        super::closing_a_connection_with_pending_calls_does_not_affect_others,
    ]);
}

#[test]
fn streamed_responses_work_on_a_frontend_thread() {
    run_on_frontend(&[
        super::large_response_is_streamed_in_bounded_memory,
        super::selective_filter_returns_all_matches_across_iterations,
        super::cancelled_large_range_releases_its_state,
        super::streamed_response_pins_its_records_across_a_compaction,
        super::responses_blocked_by_flow_control_are_not_buffered,
        super::full_store::range_stream_reads_one_revision_and_respects_flow_control,
        super::full_store::range_stream_rejects_unsupported_options,
    ]);
}

#[test]
fn cache_misses_are_handled_on_a_frontend_thread() {
    run_on_frontend(&[
        super::cold_data_is_loaded_on_demand_after_a_restart,
        super::values_that_exceed_the_cache_together_are_loaded_one_at_a_time,
    ]);
}

#[test]
fn watches_work_on_a_frontend_thread() {
    use super::watch::*;
    run_on_frontend(&[
        watcher_receives_events_until_it_is_cancelled,
        rejected_create_requests_keep_the_stream_open,
        watchers_handle_past_future_and_compacted_start_revisions,
        past_events_arrive_in_batches_of_a_thousand_revisions,
        filters_drop_events_and_large_responses_are_fragmented,
        progress_is_reported_on_request_and_for_idle_watchers,
        thread_with_idle_watchers_needs_no_tick_before_their_progress_notification,
        thread_needs_regular_ticks_while_a_watcher_holds_up_reclaim,
        half_closed_watch_stream_keeps_receiving_events,
        slow_watch_client_uses_bounded_memory_and_misses_no_event,
        shutdown_ends_watch_streams,
    ]);
}

#[test]
fn leases_work_on_a_frontend_thread() {
    use super::lease::*;
    run_on_frontend(&[
        lease_deletes_its_keys_when_it_expires_or_is_revoked,
        lease_ids_and_ttls_are_validated,
        put_moves_a_key_between_leases,
        keep_alive_stream_renews_leases,
        renewal_of_an_expired_lease_waits_for_its_revocation,
        lease_with_many_keys_is_revoked_in_one_revision,
    ]);
}

/// Regression test: a forwarded `Lock` call that passed its deadline left its key behind, which blocked the
/// other contenders.
#[test]
fn forwarded_call_is_cancelled_on_the_replica_thread_at_its_deadline() {
    ON_FRONTEND.set(true);
    let mut node = Node::new();
    let client = node.connect(WINDOW);
    node.block_wal(true);
    let stream = node.send_with(client, PUT, &[("grpc-timeout", "1S")], &put("a", "1"));
    node.run_until_idle();
    assert_eq!(node.forwarded_calls(), 1);
    node.advance_time(Duration::from_secs(2));
    node.run_until_idle();
    assert_eq!(node.take_response::<pb::PutResponse>(client, stream).unwrap_err().0, 4);
    assert_eq!(node.forwarded_calls(), 0);
}

#[test]
fn authentication_works_on_a_frontend_thread() {
    use super::auth::*;
    run_on_frontend(&[
        token_identifies_the_caller,
        stream_is_authorized_with_the_token_that_opened_it,
        certificate_identifies_the_caller_unless_a_token_is_present,
        users_survive_a_restart_but_simple_tokens_do_not,
        stream_waits_until_the_member_has_applied_its_token,
        // This test enables JWTs for the rest of the thread's life.
        jwt_survives_a_restart_but_not_an_auth_change,
        jwt_is_invalid_once_its_password_has_changed,
    ]);
}

#[test]
fn maintenance_and_cluster_calls_work_on_a_frontend_thread() {
    run_on_frontend(&[
        super::full_store::hash_kv_handles_current_past_and_compacted_revisions,
        super::full_store::snapshot_is_streamed_in_chunks_followed_by_a_digest,
        super::members::membership_changes_return_the_same_results_and_errors_as_etcd,
    ]);
}
