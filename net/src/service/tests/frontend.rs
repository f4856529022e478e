//! Clients of another core than the replica's notice no difference.

use std::time::Duration;

use super::node::{ELSEWHERE, Node};
use super::{PUT, WINDOW, put};
use crate::pb::etcdserverpb as pb;

/// Runs tests of this module's neighbours once more.
fn again(tests: &[fn()]) {
    ELSEWHERE.set(true);
    tests.iter().for_each(|test| test());
}

#[test]
fn calls() {
    again(&[
        super::one_of_each_kind,
        super::errors_have_etcds_codes_and_texts,
        super::alarms_status_members_and_health,
        super::a_connection_that_closes_while_its_calls_wait,
    ]);
}

#[test]
fn long_answers() {
    again(&[
        super::an_answer_of_any_size_is_streamed_in_bounded_memory,
        super::a_filter_that_keeps_little_gives_the_turn_back,
        super::a_long_read_that_is_cancelled_leaves_nothing_behind,
        super::a_long_answer_keeps_what_it_names_through_a_compaction,
        super::answers_that_wait_for_windows_are_not_held_in_memory,
        super::whole::a_range_in_parts_is_of_one_revision_and_follows_its_client,
        super::whole::a_range_in_parts_is_refused_what_it_cannot_do,
    ]);
}

#[test]
fn what_is_cold() {
    again(&[
        super::what_is_cold_after_a_restart_is_brought_in,
        super::values_that_do_not_fit_into_memory_together_are_brought_in_one_after_the_other,
    ]);
}

#[test]
fn watches() {
    use super::watch::*;
    again(&[
        a_watcher_from_creation_to_cancellation,
        refusals_keep_the_stream_open,
        the_past_the_future_and_what_is_compacted,
        history_comes_in_batches_of_a_thousand_revisions,
        filters_and_fragments,
        progress_follows_the_events,
        a_half_closed_stream_goes_on,
        a_client_that_does_not_read_costs_little_and_misses_nothing,
        the_end_of_the_server_ends_the_stream,
    ]);
}

#[test]
fn leases() {
    use super::lease::*;
    again(&[
        a_lease_from_its_grant_to_its_end,
        refusals,
        keys_move_between_leases,
        a_stream_keeps_leases_alive,
        a_lease_that_ran_out_is_answered_when_it_is_revoked,
        a_lease_with_many_keys_goes_in_one_revision,
    ]);
}

/// Found by `diff` with two executors: who no longer waited for a lock left its key to the others.
#[test]
fn a_call_past_its_deadline_is_given_up_where_it_went() {
    ELSEWHERE.set(true);
    let mut node = Node::new();
    let client = node.connect(WINDOW);
    node.hold_log(true);
    let stream = node.send_with(client, PUT, &[("grpc-timeout", "1S")], &put("a", "1"));
    node.settle();
    assert_eq!(node.calls_elsewhere(), 1);
    node.wait(Duration::from_secs(2));
    node.settle();
    assert_eq!(node.answer::<pb::PutResponse>(client, stream).unwrap_err().0, 4);
    assert_eq!(node.calls_elsewhere(), 0);
}

#[test]
fn whoever_asks() {
    use super::auth::*;
    again(&[
        a_token_says_who_asks,
        a_stream_is_judged_by_the_token_it_began_with,
        a_certificate_says_who_asks_unless_a_token_does,
        users_outlive_a_restart_and_tokens_do_not,
    ]);
}

#[test]
fn what_only_the_replica_knows() {
    again(&[
        super::whole::hashes,
        super::whole::a_snapshot_is_a_stream_of_pieces_and_a_hash,
        super::members::changes_of_members_hear_etcds_words,
    ]);
}

/// A connection has numbers for a billion calls; here for ten.
#[test]
fn calls_go_on_when_a_connection_between_cores_is_used_up() {
    ELSEWHERE.set(true);
    let mut node = Node::new();
    let client = node.connect(WINDOW);
    let stream = node.open_stream(client, "/etcdserverpb.Lease/LeaseKeepAlive", &[]);
    for _ in 0..50 {
        node.call::<pb::PutResponse>(client, PUT, &put("a", "1")).unwrap();
    }
    let (open, all) = node.ways();
    assert!(open == 2 && all >= 5, "{open} of {all}: the newest, and that of the stream");
    node.say(client, stream, &pb::LeaseKeepAliveRequest { id: 7 });
    node.settle();
    assert_eq!(node.messages::<pb::LeaseKeepAliveResponse>(client, stream).len(), 1);
    node.cancel(client, stream);
    node.settle();
    assert_eq!(node.ways().0, 1);
}
