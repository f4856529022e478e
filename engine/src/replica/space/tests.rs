//! Tests of [`Space`] without a replica.

use storage::disk::mem::MemDisk;
use storage::disk::{Disk, Output};

use super::*;
use crate::mvcc::reclaim::ReclaimBudget;
use crate::mvcc::{Prefix, WriteKind};
use crate::replica::StuckCause;
use crate::replica::markers::MarkedState;
use crate::replica::tests::fixtures::{
    Clock, alarm, assert_proposes, config, disk_full, leader, peers, put, shared_state, take_messages,
    take_outcomes, write_revisions,
};
use crate::request::AlarmAction::{Activate, Deactivate};
use crate::request::{Compact, LeaseGrant, Op as TxnOp, Put, Txn};
use crate::types::LeaseId;

/// The parts of a leader that has its reserve file, and whose peers are both active.
struct Member {
    space: Space,
    writes: Writes,
    shared: SharedState,
    /// The disk of the history.
    disk: MemDisk,
}

impl Member {
    fn new(config: Config, now: Instant) -> Member {
        let space = Space::new(&config, true, true);
        Member {
            space,
            writes: Writes::new(1),
            shared: shared_state(config, leader(), now),
            disk: MemDisk::new(),
        }
    }

    fn check_quota(&mut self, now: Instant, write: &Write<'_>) -> Result<QuotaCheck, ApiError> {
        let Member { space, writes, shared, .. } = self;
        SpaceHandle { space, writes, shared }.check_quota(now, write).expect("the index is in memory")
    }

    /// Makes a write wait that does not fit.
    fn wait_for_room(&mut self, now: Instant, write: &Write<'_>) {
        let Ok(QuotaCheck::MustWait(demand)) = self.check_quota(now, write) else { panic!("no wait") };
        let Member { space, writes, shared, .. } = self;
        SpaceHandle { space, writes, shared }.wait_for_room(now, CallId(1), demand);
    }

    /// Lets reclaim finish its work.
    fn reclaim(&mut self) {
        let store = &mut self.shared.store;
        // The second run rewrites the chunk that the first has finished.
        for _ in 0..2 {
            while let Some((token, op)) = store.history_mut().poll_disk() {
                store.history_mut().on_completed(token, self.disk.run(op)).unwrap();
            }
            let mut budget = ReclaimBudget { steps: 100_000, bytes: 1 << 30 };
            assert_eq!(store.reclaim(store.published_state().compacted, &mut budget), Ok(false));
        }
    }

    /// Runs the part's step of an iteration, and returns the outcomes of the writes that no longer wait.
    fn advance(&mut self, now: Instant, is_hashing: bool) -> Vec<Result<(), ApiError>> {
        self.space.advance(now, is_hashing, &mut self.shared, &mut self.writes);
        take_outcomes(&mut self.shared.events).into_iter().map(|(_, outcome)| outcome).collect()
    }

    /// Runs the steps before and after a read index, and returns the outcomes of the second.
    fn advance_past_read_index(&mut self, now: Instant) -> Vec<Result<(), ApiError>> {
        assert_eq!(self.advance(now, false), []);
        self.assert_proposes(&[]);
        self.space.on_read(true);
        self.advance(now, false)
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
    assert_eq!(member.check_quota(now, &put(b"small")), Ok(QuotaCheck::Fits));
    for _ in 0..2 {
        assert_eq!(member.check_quota(now, &put(&[0; 64 << 10])), Err(ApiError::NoSpace));
    }
    assert_eq!(
        member.check_quota(now, &Write::Compact(Compact { physical: false, revision: 1 })),
        Ok(QuotaCheck::Fits)
    );
    member.assert_proposes(&[alarm(Activate, 1, AlarmKind::NoSpace)]);

    // The proposal has failed, so the next write proposes the alarm again.
    member.space.on_alarm_completed();
    member.reclaim();
    member.wait_for_room(now, &put(b"small"));
    assert_eq!(member.advance_past_read_index(now), [Err(ApiError::NoSpace)]);
    member.assert_proposes(&[alarm(Activate, 1, AlarmKind::NoSpace)]);
}

#[test]
fn writes_of_other_members_raise_the_alarm_only_at_the_end_of_the_reserve() {
    let now = Clock::new().at(0);
    for (quota_bytes, expected) in [(1 << 20, vec![]), (1, vec![alarm(Activate, 1, AlarmKind::NoSpace)])] {
        let mut member = Member::new(Config { quota_bytes: Some(quota_bytes), ..config() }, now);
        write_revisions(&mut member.shared.store, 1);
        member.reclaim();
        member.space.on_unchecked_growth(&member.shared.store);
        assert_eq!(member.advance_past_read_index(now), []);
        member.assert_proposes(&expected);
    }
}

/// Returns a member with a write that waits, because it would pass the end of the reserve.
fn member_with_waiting_write(now: Instant) -> Member {
    let write = put(b"value");
    let mut member = Member::new(config(), now);
    write_revisions(&mut member.shared.store, 1);
    let quota_bytes = (member.shared.store.db_size() + crate::apply::quota::cost(&write)) / 6 * 5;
    member.space.quota = StorageQuota::new(Some(quota_bytes));
    member.wait_for_room(now, &write);
    member
}

#[test]
fn write_times_out_without_an_alarm_when_the_work_that_frees_space_stalls() {
    let clock = Clock::new();
    let mut member = member_with_waiting_write(clock.at(0));
    for (millis, is_hashing) in [(0, false), (6999, false), (7000, true), (13_999, false)] {
        assert_eq!(member.advance(clock.at(millis), is_hashing), [], "at {millis} ms");
    }
    assert_eq!(member.advance(clock.at(14_000), false), [Err(ApiError::AwaitingReclaim)]);
    member.assert_proposes(&[]);
}

#[test]
fn write_times_out_without_an_alarm_when_there_is_no_read_index() {
    let clock = Clock::new();
    let mut member = member_with_waiting_write(clock.at(0));
    member.reclaim();
    assert_eq!(member.advance(clock.at(0), false), []);
    member.space.on_read(false);
    assert_eq!(member.advance(clock.at(7000), false), [Err(ApiError::DeadlineExceeded)]);
    member.assert_proposes(&[]);
}

#[test]
fn reclaim_that_is_restricted_by_a_missing_reserve_is_final_only_if_the_disk_has_no_room_for_it() {
    let now = Clock::new().at(0);
    let mut member = member_with_waiting_write(now);
    member.space.reserve = DiskReserve::new(4096, false, true);
    member.shared.store.set_reclaim_mode(ReclaimMode::LowSpace);
    member.reclaim();
    assert_eq!(member.advance_past_read_index(now), []);
    assert!(!member.tick(now, false));
    assert!(matches!(member.space.poll_disk(), Some((_, Op::Create { .. }))));
    member.space.on_disk(now, disk_full()).unwrap();
    assert_eq!(member.advance_past_read_index(now), [Err(ApiError::NoSpace)]);
}

#[test]
fn shutdown_ends_the_wait_for_room() {
    let now = Clock::new().at(0);
    let mut member = member_with_waiting_write(now);
    member.shared.is_stopping = true;
    assert_eq!(member.advance(now, false), [Err(ApiError::Stopped)]);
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

#[test]
fn full_member_that_stays_without_a_leader_rejects_the_write_without_an_alarm() {
    let clock = Clock::new();
    let mut member = member_with_waiting_write(clock.at(0));
    member.reclaim();
    member.shared.raft.step_down();
    assert_eq!(member.advance(clock.at(1999), false), []);
    assert_eq!(member.advance(clock.at(2000), false), [Err(ApiError::NoSpace)]);
    assert_eq!(member.writes.pending_count(), 0);
}

/// Returns a member with the flag that disarms alarms, while the alarm of member 3 is active.
fn member_under_alarm(quota_bytes: Option<u64>, now: Instant) -> Member {
    let mut member = Member::new(Config { quota_bytes, auto_clear_no_space: true, ..config() }, now);
    member.shared.store.set_alarm(MemberId(3), AlarmKind::NoSpace, true).unwrap();
    member
}

#[test]
fn member_that_has_joined_during_the_alarm_reports_room_only_when_it_has_its_reserve() {
    let clock = Clock::new();
    let mut member = member_under_alarm(Some(1 << 20), clock.at(0));
    member.space.reserve = DiskReserve::new(4096, false, false);
    for (now, outcome) in [(clock.at(0), disk_full()), (clock.at(10_000), Ok(Output::Done))] {
        assert!(!member.tick(now, false));
        assert_eq!(take_messages(&mut member.shared.outbox).len(), 0);
        assert!(matches!(member.space.poll_disk(), Some((_, Op::Create { .. }))));
        member.space.on_disk(now, outcome).unwrap();
    }
    assert!(!member.tick(clock.at(10_100), false));
    assert_eq!(take_messages(&mut member.shared.outbox).len(), 2, "each peer gets a report");
}

#[test]
fn alarm_of_full_disks_is_disarmed_when_a_database_far_below_its_quota_has_shrunk() {
    let clock = Clock::new();
    for (quota_bytes, have_disks_filled) in [(Some(1 << 30), true), (None, true), (Some(1 << 30), false)] {
        let mut member = member_under_alarm(quota_bytes, clock.at(0));
        member.space.quota.on_alarm_active(1 << 20);
        if have_disks_filled {
            let mut peers = peers(clock.at(0), &[2, 3]);
            peers.set_stuck((2..4).map(|peer| (MemberId(peer), StuckCause::DiskFull)));
            assert!(!member.space.tick(clock.at(0), false, &mut member.shared, &peers, &mut member.writes));
            member.assert_proposes(&[alarm(Activate, 1, AlarmKind::NoSpace)]);
        }
        for now in [0, 3000].map(|millis| clock.at(millis)) {
            member.space.on_peer_has_room(now, MemberId(2));
            assert!(!member.tick(now, false));
        }
        member
            .assert_proposes(have_disks_filled.then(|| alarm(Deactivate, 3, AlarmKind::NoSpace)).as_slice());
    }
}

#[test]
fn member_that_starts_without_its_reserve_takes_the_alarm_for_one_of_full_disks() {
    let clock = Clock::new();
    let mut member = member_under_alarm(Some(1 << 30), clock.at(0));
    member.space.reserve = DiskReserve::new(4096, false, false);
    member.space.quota.on_alarm_active(1 << 20);
    assert!(!member.tick(clock.at(0), false));
    assert!(matches!(member.space.poll_disk(), Some((_, Op::Create { .. }))));
    member.space.on_disk(clock.at(0), Ok(Output::Done)).unwrap();
    for now in [100, 3100].map(|millis| clock.at(millis)) {
        member.space.on_peer_has_room(now, MemberId(2));
        assert!(!member.tick(now, false));
    }
    member.assert_proposes(&[alarm(Deactivate, 3, AlarmKind::NoSpace)]);
}

#[test]
fn reserve_is_released_for_as_long_as_a_marker_finds_the_disk_full() {
    let clock = Clock::new();
    let mut member = Member::new(config(), clock.at(0));
    member.shared.markers.mark_refounded();
    let mut attempt = |millis, outcome| {
        member.shared.markers.update(clock.at(millis), MarkedState::default());
        assert!(member.shared.markers.poll_disk(false).is_some());
        member.shared.markers.on_disk(outcome).unwrap();
        assert!(!member.tick(clock.at(millis), false) && !member.space.is_disk_full());
        let (_, op) = member.space.poll_disk()?;
        member.space.on_disk(clock.at(millis), Ok(Output::Done)).unwrap();
        Some(op)
    };
    assert_eq!(attempt(0, disk_full()), None);
    assert!(matches!(attempt(1000, disk_full()), Some(Op::Remove { .. })));
    assert_eq!(attempt(20_000, disk_full()), None);
    assert!(matches!(attempt(21_000, Ok(Output::Done)), Some(Op::Create { .. })));
}

const QUOTA_BYTES: u64 = 2 << 20;
const VALUE: &[u8] = &[7; 4000];

fn put_of(key: &str) -> Put<'_> {
    Put { key: key.as_bytes(), value: VALUE, ..Put::default() }
}

impl Member {
    fn with_quota(now: Instant) -> Member {
        Member::new(Config { quota_bytes: Some(QUOTA_BYTES), ..config() }, now)
    }

    fn admits(&mut self, now: Instant, key: &str) -> bool {
        self.check_quota(now, &Write::Put(put_of(key))) == Ok(QuotaCheck::Fits)
    }

    /// Applies a put of `key`, whether or not it would be admitted.
    fn apply_put(&mut self, now: Instant, key: &str) {
        self.space.advance(now, false, &mut self.shared, &mut self.writes);
        self.shared.store.put(&put_of(key)).unwrap();
        self.shared.store.end_transaction();
        self.shared.store.publish().unwrap();
    }

    /// Puts the keys that `key_of` numbers until one is not admitted, and returns that key.
    fn fill(&mut self, now: Instant, key_of: impl Fn(usize) -> String) -> String {
        for key in (0..1000).map(key_of) {
            if !self.admits(now, &key) {
                return key;
            }
            self.apply_put(now, &key);
        }
        panic!("{} bytes were admitted", self.shared.store.db_size());
    }

    /// Lets a put of `key` wait until it fails.
    fn refuse(&mut self, now: Instant, key: &str) {
        self.reclaim();
        self.wait_for_room(now, &Write::Put(put_of(key)));
        assert_eq!(self.advance_past_read_index(now), [Err(ApiError::NoSpace)]);
    }

    fn percent_of_quota(&self) -> u64 {
        100 * (self.shared.store.db_size() + 2 * VALUE.len() as u64) / QUOTA_BYTES
    }

    fn fillers(&self) -> Vec<(Prefix<'_>, WriteKind)> {
        self.space.fillers(&self.shared.store).iter().map(|filler| (filler.prefix, filler.kind)).collect()
    }
}

#[test]
fn keys_that_multiply_are_refused_at_the_quota_while_all_other_writes_pass() {
    let now = Clock::new().at(0);
    let mut member = Member::with_quota(now);
    let refused = member.fill(now, |number| format!("/registry/example.io/reports/{number}"));
    assert!((100..=102).contains(&member.percent_of_quota()), "{}", member.percent_of_quota());
    member.refuse(now, &refused);
    member.assert_proposes(&[]);
    assert_eq!(member.fillers(), [(Prefix::Keys(b"/registry/example.io/reports/"), WriteKind::Creation)]);

    for key in ["/registry/example.io/reports/0", "/registry/example.io/policies/a", "compact_rev_key"] {
        assert!(member.admits(now, key), "{key}");
    }
    let grant = Write::LeaseGrant(LeaseGrant { id: LeaseId(1), ttl: 60 });
    assert_eq!(member.check_quota(now, &grant), Ok(QuotaCheck::Fits));
    let nested = Txn { failure: vec![TxnOp::Put(put_of(&refused))], ..Txn::default() };
    let txn = Txn { success: vec![TxnOp::Put(put_of("/a/b")), TxnOp::Txn(nested)], ..Txn::default() };
    assert!(matches!(member.check_quota(now, &Write::Txn(txn)), Ok(QuotaCheck::MustWait(_))));
}

#[test]
fn rewrites_are_refused_until_reclaim_has_freed_their_old_versions() {
    let now = Clock::new().at(0);
    let mut member = Member::with_quota(now);
    let key = member.fill(now, |_| "/registry/configmaps/a".into());
    assert_eq!(member.fillers(), [(Prefix::Keys(b"/registry/configmaps/"), WriteKind::Overwrite)]);
    assert!(member.admits(now, "/registry/configmaps/new"));

    let revision = member.shared.store.applied_revision();
    member.shared.store.compact(revision);
    member.shared.store.publish().unwrap();
    member.wait_for_room(now, &Write::Put(put_of(&key)));
    assert_eq!(member.advance(now, false), []);
    member.reclaim();
    assert_eq!(member.advance(now, false), [Ok(())]);
    assert!(member.admits(now, &key) && member.fillers().is_empty());
}

#[test]
fn each_further_filler_leaves_half_of_the_room() {
    let now = Clock::new().at(0);
    let mut member = Member::with_quota(now);
    for (filler, percent) in [("a", 100), ("b", 110), ("c", 115)] {
        member.fill(now, |number| format!("/{filler}/{number}"));
        assert!(member.percent_of_quota().abs_diff(percent) <= 2, "{filler}: {}", member.percent_of_quota());
    }
    assert_eq!(member.fillers().len(), 3);
    assert!(member.admits(now, "/quiet/key"));
}

#[test]
fn filler_without_a_prefix_or_with_very_many_raises_the_alarm() {
    let now = Clock::new().at(0);
    for (suffix, percent) in [("", 100), ("/key", 120)] {
        let mut member = Member::with_quota(now);
        let refused = member.fill(now, |number| format!("{number}{suffix}"));
        assert!(member.percent_of_quota().abs_diff(percent) <= 2, "{refused}: {}", member.percent_of_quota());
        member.refuse(now, &refused);
        member.assert_proposes(&[alarm(Activate, 1, AlarmKind::NoSpace)]);
    }
}

#[test]
fn alarm_is_blamed_only_on_a_prefix_with_a_large_growth() {
    let now = Clock::new().at(0);
    for (suffix, expected) in [("", vec![(Prefix::Missing, WriteKind::Creation)]), ("/key", vec![])] {
        let mut member = Member::with_quota(now);
        member.fill(now, |number| format!("{number}{suffix}"));
        member.shared.store.set_alarm(MemberId(1), AlarmKind::NoSpace, true).unwrap();
        assert_eq!(member.fillers(), expected);
    }
}

#[test]
fn filler_through_another_member_raises_the_alarm_only_if_it_has_no_prefix() {
    let now = Clock::new().at(0);
    for (prefix, expected) in [("/a/", vec![]), ("a", vec![alarm(Activate, 1, AlarmKind::NoSpace)])] {
        let mut member = Member::with_quota(now);
        while member.percent_of_quota() < 105 {
            member.apply_put(now, &format!("{prefix}{}", member.shared.store.applied_revision()));
        }
        member.reclaim();
        member.space.on_unchecked_growth(&member.shared.store);
        assert_eq!(member.advance_past_read_index(now), []);
        member.assert_proposes(&expected);
    }
}

#[test]
fn write_of_a_filler_that_is_larger_than_the_room_raises_no_alarm() {
    let now = Clock::new().at(0);
    let mut member = Member::with_quota(now);
    let key = member.fill(now, |number| format!("/reports/{number}"));
    member.reclaim();
    let value = vec![7; QUOTA_BYTES as usize / 4];
    member.wait_for_room(now, &Write::Put(Put { value: &value, ..put_of(&key) }));
    assert_eq!(member.advance_past_read_index(now), [Err(ApiError::NoSpace)]);
    member.assert_proposes(&[]);
    assert!(member.admits(now, "/quiet/key"));
}

#[test]
fn one_write_without_a_prefix_through_another_member_can_fill_the_store() {
    let now = Clock::new().at(0);
    let mut member = Member::with_quota(now);
    assert_eq!(member.advance(now, false), []);
    let value = vec![7; QUOTA_BYTES as usize];
    member.shared.store.put(&Put { value: &value, ..put_of("key") }).unwrap();
    member.shared.store.end_transaction();
    member.shared.store.publish().unwrap();
    member.reclaim();
    assert!((100..120).contains(&member.percent_of_quota()), "{}", member.percent_of_quota());
    member.space.on_unchecked_growth(&member.shared.store);
    assert_eq!(member.advance_past_read_index(now), []);
    member.assert_proposes(&[alarm(Activate, 1, AlarmKind::NoSpace)]);
}
