//! Tests of [`Space`] without a replica.

use storage::disk::Output;

use super::*;
use crate::replica::StuckCause;
use crate::replica::tests::fixtures::{
    Clock, alarm, assert_proposes, config, leader, peers, put, shared_state, take_messages, write_revisions,
};
use crate::request::AlarmAction::{Activate, Deactivate};
use crate::request::Compact;

/// The parts of a leader that has its reserve file, and whose peers are both active.
struct Member {
    space: Space,
    writes: Writes,
    shared: SharedState,
}

impl Member {
    fn new(config: Config, now: Instant) -> Member {
        let space = Space::new(&config, true, true);
        Member { space, writes: Writes::new(1), shared: shared_state(config, leader(), now) }
    }

    fn check_quota(&mut self, now: Instant, write: &Write<'_>) -> Result<(), ApiError> {
        let Member { space, writes, shared } = self;
        SpaceHandle { space, writes, shared }.check_quota(now, write)
    }

    fn tick(&mut self, now: Instant, is_blocked: bool) -> bool {
        self.space.tick(now, is_blocked, &mut self.shared, &peers(now, &[2, 3]), &mut self.writes)
    }

    #[track_caller]
    fn assert_proposes(&mut self, expected: &[Write<'_>]) {
        assert_proposes(&mut self.writes, &mut self.shared, expected);
    }
}

#[test]
fn writes_beyond_the_quota_propose_one_alarm_and_compactions_still_pass() {
    let now = Clock::new().at(0);
    let mut member = Member::new(Config { quota_bytes: Some(64 << 10), ..config() }, now);
    assert_eq!(member.check_quota(now, &put(b"small")), Ok(()));
    for _ in 0..2 {
        assert_eq!(member.check_quota(now, &put(&[0; 64 << 10])), Err(ApiError::NoSpace));
    }
    assert_eq!(member.check_quota(now, &Write::Compact(Compact { physical: false, revision: 1 })), Ok(()));
    member.assert_proposes(&[alarm(Activate, 1, AlarmKind::NoSpace)]);

    // The proposal has failed, so the next write proposes the alarm again.
    member.space.on_alarm_completed();
    assert_eq!(member.check_quota(now, &put(b"small")), Err(ApiError::NoSpace));
    member.assert_proposes(&[alarm(Activate, 1, AlarmKind::NoSpace)]);
}

#[test]
fn writes_of_other_members_raise_the_alarm_only_at_the_quota() {
    let now = Clock::new().at(0);
    for (quota_bytes, expected) in [(1 << 20, vec![]), (1, vec![alarm(Activate, 1, AlarmKind::NoSpace)])] {
        let mut member = Member::new(Config { quota_bytes: Some(quota_bytes), ..config() }, now);
        write_revisions(&mut member.shared.store, 1);
        member.space.on_unchecked_growth(now, &member.shared, &mut member.writes);
        member.assert_proposes(&expected);
    }
}

#[test]
fn full_disk_gives_up_the_reserve_before_writes_are_retried() {
    let clock = Clock::new();
    let mut member = Member::new(config(), clock.at(0));
    assert!(!member.tick(clock.at(0), true));
    assert!(member.space.is_disk_full());
    assert!(matches!(member.space.poll_disk(), Some((_, Op::Remove { .. }))));
    member.space.on_disk(clock.at(0), Ok(Output::Done)).unwrap();
    assert!(member.tick(clock.at(100), true));
    assert!(member.space.is_scarce() && member.space.needs_checkpoint());

    assert!(!member.tick(clock.at(10_000), false));
    assert!(!member.space.is_disk_full());
    assert!(matches!(member.space.poll_disk(), Some((_, Op::Create { .. }))));
    member.assert_proposes(&[]);
}

#[test]
fn full_disks_raise_the_alarm_when_they_are_a_majority() {
    let now = Clock::new().at(0);
    let mut member = Member::new(config(), now);
    for (full, expected) in [(2..3, vec![]), (2..4, vec![alarm(Activate, 1, AlarmKind::NoSpace)])] {
        let mut peers = peers(now, &[2, 3]);
        peers.set_stuck(full.map(|peer| (MemberId(peer), StuckCause::DiskFull)));
        assert!(!member.space.tick(now, false, &mut member.shared, &peers, &mut member.writes));
        member.assert_proposes(&expected);
    }
}

#[test]
fn alarm_is_disarmed_only_when_the_database_has_shrunk_and_most_disks_have_room() {
    let clock = Clock::new();
    for (peer_has_room, expected) in [(false, vec![]), (true, vec![alarm(Deactivate, 3, AlarmKind::NoSpace)])]
    {
        let config = Config { quota_bytes: Some(1 << 20), auto_clear_no_space: true, ..config() };
        let mut member = Member::new(config, clock.at(0));
        member.shared.store.set_alarm(MemberId(3), AlarmKind::NoSpace, true).unwrap();
        member.space.quota.on_alarm_active(1 << 20);
        for now in [0, 3000].map(|millis| clock.at(millis)) {
            member.assert_proposes(&[]);
            if peer_has_room {
                member.space.on_peer_has_room(now, MemberId(2));
            }
            assert!(!member.tick(now, false));
            assert_eq!(take_messages(&mut member.shared.outbox).len(), 2, "each peer gets a report");
        }
        member.assert_proposes(&expected);
    }
}
