//! Tests of [`Writes`] without a replica.

use std::time::Duration;

use super::*;
use crate::replica::Config;
use crate::replica::tests::fixtures::{
    Clock, assert_proposes, client, config, follower, leader, put, shared_state,
};

fn propose(writes: &mut Writes, shared: &mut SharedState, now: Instant, call: u64) -> Result<(), ApiError> {
    WritesHandle { writes, shared }.propose(now, CallId(call), &put(b"value"), 10)
}

#[test]
fn batch_is_appended_in_order_and_each_write_completes_once() {
    let now = Clock::new().at(0);
    let mut shared = shared_state(config(), leader(), now);
    let mut writes = Writes::new(10);
    (1..=2).for_each(|call| propose(&mut writes, &mut shared, now, call).unwrap());
    let flushed = writes.flush(now, false, &mut shared);
    assert_eq!(flushed, Flushed { appended: Some((RequestId(10), RequestId(11))), rejected: Vec::new() });
    assert!(writes.has_recently_proposed());

    let mut complete = |id| writes.complete(RequestId(id)).map(|(caller, _)| caller);
    assert_eq!([11, 11, 10, 12].map(&mut complete), [Some(client(2)), None, Some(client(1)), None]);
    assert_eq!(writes.pending_count(), 0);
}

#[test]
fn stopping_removed_and_quarantined_members_admit_nothing() {
    let now = Clock::new().at(0);
    let check = |change: fn(&mut SharedState), expected| {
        let mut shared = shared_state(config(), follower(), now);
        let mut writes = Writes::new(10);
        change(&mut shared);
        assert_eq!(propose(&mut writes, &mut shared, now, 1), expected);
        assert_eq!(writes.pending_count(), usize::from(expected.is_ok()));
    };
    check(|_| (), Ok(()));
    check(|shared| shared.is_stopping = true, Err(ApiError::Stopped));
    check(|shared| shared.is_removed = true, Err(ApiError::Stopped));
    check(|shared| shared.raft.lose_state(raft::LogIndex(0)), Err(ApiError::Repairing));
    check(|shared| shared.config.request_bytes_max = 29, Err(ApiError::RequestTooLarge));
}

#[test]
fn expired_write_may_take_effect_only_if_it_was_proposed() {
    let clock = Clock::new();
    for (raft, may_take_effect) in [(leader(), true), (follower(), false)] {
        let config = Config { request_timeout: Duration::from_secs(1), ..config() };
        let mut shared = shared_state(config, raft, clock.at(0));
        let mut writes = Writes::new(10);
        propose(&mut writes, &mut shared, clock.at(0), 1).unwrap();
        writes.flush(clock.at(0), false, &mut shared);
        assert_eq!(writes.first_expired(clock.at(999)), None);
        let expired = Expired { id: RequestId(10), deadline: clock.at(1000), may_take_effect };
        assert_eq!(writes.first_expired(clock.at(1000)), Some(expired));
    }
}

#[test]
fn completed_requests_do_not_expire() {
    let clock = Clock::new();
    let mut writes = Writes::new(10);
    let ids = [100, 200, 300].map(|deadline| writes.add_change(client(deadline), clock.at(deadline)));
    writes.complete(ids[0]).unwrap();
    let expired = writes.first_expired(clock.at(200)).unwrap();
    assert_eq!((expired.deadline, expired.id), (clock.at(200), ids[1]));
    writes.complete(ids[1]).unwrap();
    assert_eq!(writes.first_expired(clock.at(200)), None);
}

#[test]
fn only_the_writes_of_clients_wait_for_background_work() {
    let now = Clock::new().at(0);
    let mut shared = shared_state(config(), leader(), now);
    let mut writes = Writes::new(10);
    propose(&mut writes, &mut shared, now, 1).unwrap();
    assert_eq!(writes.flush(now, true, &mut shared), Flushed::default());
    assert!(matches!(writes.next_wakeup(), Wakeup::At(_)));

    assert!(writes.admit_internal(now, InternalCall::Detached, &put(b"own"), &shared));
    assert_eq!(writes.flush(now, true, &mut shared).appended, Some((RequestId(10), RequestId(11))));
    assert_proposes(&mut writes, &mut shared, &[put(b"value"), put(b"own")]);
}

#[test]
fn write_that_was_lost_with_its_leader_is_proposed_again() {
    let now = Clock::new().at(0);
    let mut shared = shared_state(config(), leader(), now);
    let mut writes = Writes::new(10);
    propose(&mut writes, &mut shared, now, 1).unwrap();
    assert_proposes(&mut writes, &mut shared, &[put(b"value")]);
    let term = shared.raft.term().0;
    assert_eq!(writes.detect_lost(term), []);
    assert_proposes(&mut writes, &mut shared, &[]);
    assert_eq!(writes.detect_lost(term + 1), []);
    assert_proposes(&mut writes, &mut shared, &[put(b"value")]);
}
