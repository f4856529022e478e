//! Tests of [`Retention`] without a replica.

use super::*;
use crate::replica::tests::fixtures::{Clock, config, follower, shared_state, write_revisions};

/// The parts of a member at revision 10.
struct Member {
    retention: Retention,
    space: Space,
    shared: SharedState,
}

impl Member {
    fn new(now: Instant, has_reserve_file: bool) -> Member {
        let mut shared = shared_state(config(), follower(), now);
        write_revisions(&mut shared.store, 9);
        Member {
            retention: Retention::new(&config(), EntryId::default(), now),
            space: Space::new(&config(), has_reserve_file, true),
            shared,
        }
    }

    fn compact(&mut self, revision: i64) {
        self.shared.store.compact(Revision(revision));
        self.shared.store.publish().unwrap();
    }

    fn handle(&mut self) -> RetentionHandle<'_> {
        RetentionHandle { retention: &mut self.retention, shared: &mut self.shared }
    }

    /// Runs a slice of reclaim that must keep the revision `needed`, and returns the watermark.
    fn reclaim(&mut self, now: Instant, needed: i64) -> i64 {
        self.shared.scheduler.begin(now, 0);
        self.retention.advance_reclaim(now, Revision(needed), &mut self.shared, &self.space).unwrap();
        self.shared.store.reclaim_state().watermark().0
    }

    fn checkpoint(&mut self, now: Instant, has_pending_writes: bool) {
        let Member { retention, space, shared } = self;
        retention.advance_checkpoint(now, Revision(10), has_pending_writes, shared, space).unwrap();
    }
}

#[test]
fn reclaim_passes_neither_a_reader_nor_a_hash_nor_the_compaction() {
    let clock = Clock::new();
    let mut member = Member::new(clock.at(0), true);
    member.compact(8);
    member.handle().set_oldest_pin(Some(Revision(4)));
    assert_eq!(member.reclaim(clock.at(0), 6), 4);
    member.handle().set_oldest_pin(None);
    assert_eq!(member.reclaim(clock.at(100), 6), 6);
    assert_eq!(member.reclaim(clock.at(200), 10), 8);
}

#[test]
fn compactions_are_urgent_while_the_no_space_alarm_is_active() {
    let now = Clock::new().at(0);
    for has_alarm in [false, true] {
        let mut member = Member::new(now, true);
        member.shared.store.set_alarm(raft::MemberId(2), AlarmKind::NoSpace, has_alarm).unwrap();
        member.compact(8);
        member.reclaim(now, 10);
        assert_eq!(member.retention.urgent_compaction(), has_alarm.then_some(Revision(8)));
    }
}

#[test]
fn missing_reserve_makes_a_checkpoint_due() {
    let now = Clock::new().at(0);
    for has_reserve_file in [true, false] {
        let mut member = Member::new(now, has_reserve_file);
        member.checkpoint(now, false);
        assert_eq!(member.retention.is_checkpointing(), !has_reserve_file);
        assert!(member.retention.poll_job().is_none(), "the history is not durable");
    }
}

#[test]
fn shutdown_finishes_only_when_no_write_is_pending() {
    let now = Clock::new().at(0);
    let mut member = Member::new(now, true);
    member.checkpoint(now, false);
    assert!(!member.retention.is_finished());
    member.shared.is_stopping = true;
    assert_eq!(member.retention.checkpoint_urgency(&member.shared), Urgency::Shutdown);
    member.checkpoint(now, true);
    assert!(!member.retention.is_finished());
    member.checkpoint(now, false);
    assert!(member.retention.is_finished());
}
