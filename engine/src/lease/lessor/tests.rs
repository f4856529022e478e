//! Tests of the lessor with a simulated clock.

use super::*;
use crate::replica::CallId;

const RETRY: Duration = Duration::from_secs(7);
const EXTEND: Duration = Duration::from_secs(1);
const NOTES: Duration = Duration::from_secs(100);

/// A lessor and its start time. The tests give times in milliseconds since the start.
struct World {
    lessor: Lessor,
    start: Instant,
}

impl World {
    /// Creates a lessor without leases that is primary from the start.
    fn primary() -> World {
        let mut world = World::with(&[]);
        world.lessor.promote(world.start, EXTEND);
        world
    }

    fn with(leases: &[(i64, Lease)]) -> World {
        #[allow(clippy::disallowed_methods, reason = "arbitrary start time; only offsets matter")]
        let start = Instant::now();
        let leases = leases.iter().map(|&(id, lease)| (LeaseId(id), lease));
        World { lessor: Lessor::new(leases, start, RETRY, Some(NOTES)), start }
    }

    fn at(&self, ms: u64) -> Instant {
        self.start + Duration::from_millis(ms)
    }

    fn grant(&mut self, ms: u64, id: i64, ttl: i64) {
        self.lessor.on_granted(self.at(ms), LeaseId(id), ttl);
    }

    fn renew(&mut self, ms: u64, id: i64) -> Renewal {
        self.lessor.renew(self.at(ms), LeaseId(id))
    }

    /// Polls and immediately applies the checkpoints that are due at `ms`. Returns them as (lease ID,
    /// remaining TTL), together with the number of renewals that they unblocked.
    fn note(&mut self, ms: u64) -> (Vec<(i64, i64)>, usize) {
        let notes = self.lessor.poll_notes(self.at(ms));
        let now = self.at(ms);
        let released = notes.iter().map(|note| self.lessor.on_checkpoint(now, *note).len()).sum();
        self.lessor.on_notes_answered(true);
        (notes.iter().map(|note| (note.id.0, note.remaining)).collect(), released)
    }

    /// Runs all checks up to and including `ms` and revokes expired leases immediately. Returns the time and
    /// ID of each revocation.
    fn expire_until(&mut self, ms: u64) -> Vec<(u64, i64)> {
        let mut handed_out = Vec::new();
        loop {
            let now = self.lessor.next_check;
            if now > self.at(ms) {
                return handed_out;
            }
            self.lessor.handle_timeout(now);
            while let Some(id) = self.lessor.poll_expired() {
                handed_out.push((now.duration_since(self.start).as_millis() as u64, id.0));
                self.lessor.on_revoked(id);
                self.lessor.on_revoke_answered(true);
            }
        }
    }
}

fn lease(ttl: i64, remaining: i64) -> Lease {
    Lease { ttl, remaining }
}

#[test]
fn leases_expire_at_the_first_check_after_their_ttl() {
    let mut world = World::primary();
    world.grant(0, 1, 2);
    world.grant(100, 2, 2);
    world.grant(0, 3, 1);
    assert_eq!(world.expire_until(1400), [(1000, 3)]);
    assert_eq!(world.renew(1400, 1), Renewal::Renewed(2));
    assert_eq!(world.expire_until(10_000), [(2500, 2), (3500, 1)]);
    assert!(world.lessor.looks.is_empty() && world.lessor.by_due().is_empty());
    let stats = world.lessor.stats();
    assert_eq!((stats.granted, stats.renewed, stats.revoked, stats.expired), (3, 1, 3, 3));
    assert_eq!(world.lessor.take_ttls(), [2, 2, 1]);
}

#[test]
fn expired_lease_cannot_be_renewed() {
    let mut world = World::primary();
    world.grant(0, 1, 2);
    assert_eq!(world.renew(1999, 2), Renewal::Gone);
    assert_eq!(world.renew(2000, 1), Renewal::Later(Later::Revoked));
    world.lessor.wait_for_revoke(LeaseId(1), Caller::Client(CallId(9)));
    assert_eq!(world.lessor.on_revoked(LeaseId(1)), [Caller::Client(CallId(9))]);
    assert_eq!(world.renew(2000, 1), Renewal::Gone);
}

#[test]
fn regranted_lease_is_not_revoked_for_its_expired_predecessor() {
    let mut world = World::primary();
    world.grant(0, 1, 1);
    world.lessor.handle_timeout(world.at(1000));
    assert!(world.lessor.has_expired());
    // The client revokes the lease and grants the ID again before the lessor's revocation is proposed.
    world.lessor.on_revoked(LeaseId(1));
    world.grant(1000, 1, 5);
    assert_eq!(world.lessor.poll_expired(), None);
    assert_eq!(world.expire_until(7000), [(6000, 1)]);
}

#[test]
fn remaining_ttl_is_truncated_to_whole_seconds() {
    let mut world = World::primary();
    world.grant(0, 1, 5);
    for (ms, left) in [(0, 5), (1, 4), (4001, 0), (5000, 0), (5999, 0), (6000, -1)] {
        assert_eq!(world.lessor.seconds_left(world.at(ms), LeaseId(1)), Some(left), "at {ms} ms");
    }
    assert_eq!(world.lessor.seconds_left(world.at(0), LeaseId(2)), None);
    assert_eq!(world.lessor.ttl(LeaseId(1)), Some(5));
}

#[test]
fn queued_and_in_flight_revocations_are_limited() {
    let mut world = World::primary();
    (0..1200).for_each(|id| world.grant(0, 1 + id, 1));
    let now = world.at(1000);
    world.lessor.handle_timeout(now);
    let under_way: Vec<_> = std::iter::from_fn(|| world.lessor.poll_expired()).collect();
    assert_eq!((under_way.len(), world.lessor.has_expired()), (REVOKES_MAX, false));
    under_way.into_iter().for_each(|id| drop(world.lessor.on_revoked(id)));
    (0..REVOKES_MAX).for_each(|_| world.lessor.on_revoke_answered(true));
    assert!(world.lessor.has_expired());
    let rest = world.expire_until(5000);
    let at = |ms| rest.iter().filter(|(when, _)| *when == ms).count();
    assert_eq!(
        (at(1500), at(2000), at(2500)),
        (500, 500, 184),
        "16 of the 1,200 leases were revoked earlier"
    );
}

#[test]
fn large_check_is_split_into_several_runs() {
    let mut world = World::primary();
    let many = 3 * LOOKS_MAX as i64;
    (1..=many).for_each(|id| world.grant(0, id, 60));
    (1..=many).for_each(|id| assert_eq!(world.renew(30_000, id), Renewal::Renewed(60)));
    assert_eq!(world.expire_until(60_000 + 20), []);
    let next = world.lessor.looks.first().unwrap().0;
    assert_eq!(next, world.at(90_000), "three runs should have examined every lease");
}

#[test]
fn failed_revocation_is_retried() {
    let mut world = World::primary();
    world.grant(0, 1, 1);
    let now = world.at(1000);
    world.lessor.handle_timeout(now);
    assert_eq!(world.lessor.poll_expired(), Some(LeaseId(1)));
    world.lessor.on_revoke_answered(false);
    assert_eq!(world.expire_until(60_000), [(8000, 1)]);
    assert_eq!(world.lessor.stats().expired, 1);
}

#[test]
fn client_revocation_removes_a_lease_from_the_expired_queue() {
    let mut world = World::primary();
    world.grant(0, 1, 1);
    let now = world.at(1000);
    world.lessor.handle_timeout(now);
    world.lessor.on_revoked(LeaseId(1));
    assert_eq!(world.lessor.poll_expired(), None);
    assert_eq!(world.lessor.revokes, 0);
}

#[test]
fn new_leader_restarts_and_extends_all_ttls() {
    let mut world = World::with(&[(1, lease(10, 0)), (2, lease(600, 4))]);
    world.grant(500, 3, 5);
    assert_eq!(world.renew(600, 1), Renewal::Later(Later::Primary));
    assert_eq!(
        world.lessor.seconds_left(world.at(600), LeaseId(2)),
        Some(600),
        "a non-primary reports the full TTL"
    );
    world.lessor.wait_for_primary(Caller::Client(CallId(8)), world.at(1600));
    world.lessor.wait_for_primary(Caller::Client(CallId(9)), world.at(1700));
    assert_eq!(world.lessor.poll_overdue(world.at(1650)), Some(Caller::Client(CallId(8))));
    assert_eq!(world.lessor.poll_overdue(world.at(1650)), None);
    let now = world.at(2000);
    assert_eq!(world.lessor.promote(now, EXTEND), [Caller::Client(CallId(9))]);
    assert_eq!(world.lessor.by_due(), [2, 3, 1].map(LeaseId));
    assert_eq!(world.renew(2000, 2), Renewal::Later(Later::Cleared));
    world.lessor.wait_for_clear(LeaseId(2), Caller::Client(CallId(7)));
    assert_eq!(world.note(2000), (vec![(2, 0)], 1));
    assert_eq!(world.renew(2000, 2), Renewal::Renewed(600));
    assert_eq!(world.expire_until(20_000), [(8000, 3), (13_000, 1)]);
    world.lessor.demote();
    assert_eq!((world.renew(20_000, 2), world.lessor.looks.len()), (Renewal::Later(Later::Primary), 0));
}

#[test]
fn new_leader_spreads_out_leases_that_would_expire_together() {
    let stored: Vec<_> = (1..=3000).map(|id| (id, lease(10, 0))).collect();
    let mut world = World::with(&stored);
    let start = world.start;
    world.lessor.promote(start, EXTEND);
    let due = |world: &World, second: u64| {
        let (from, to) = (world.at(1000 * second), world.at(1000 * (second + 1)));
        world.lessor.looks.iter().filter(|(look, _)| (from..to).contains(look)).count()
    };
    let counts: Vec<_> = (10..17).map(|second| due(&world, second)).collect();
    assert_eq!(counts, [0, 750, 749, 750, 750, 1, 0]);
}

#[test]
fn regranted_lease_does_not_inherit_the_old_expiry_time() {
    let mut world = World::primary();
    world.grant(0, 1, 2);
    world.lessor.on_revoked(LeaseId(1));
    world.grant(1000, 1, 60);
    assert_eq!(world.expire_until(60_000), []);
    assert_eq!(world.expire_until(61_000), [(61_000, 1)]);
}

#[test]
fn long_leases_are_checkpointed_and_renewal_clears_the_checkpoint() {
    let mut world = World::primary();
    world.grant(0, 1, 60);
    world.grant(0, 2, 250);
    assert_eq!(world.note(99_999), (vec![], 0));
    assert_eq!(world.note(100_001), (vec![(2, 150)], 0), "a lease shorter than the interval is skipped");
    assert_eq!(world.renew(150_000, 2), Renewal::Later(Later::Cleared));
    world.lessor.wait_for_clear(LeaseId(2), Caller::Client(CallId(5)));
    world.lessor.wait_for_clear(LeaseId(2), Caller::Client(CallId(6)));
    assert!(world.lessor.has_notes());
    assert_eq!(world.note(150_000), (vec![(2, 0)], 2));
    assert_eq!(world.renew(150_000, 2), Renewal::Renewed(250));
    assert_eq!(world.note(200_001), (vec![(2, 200)], 0), "a renewal does not move the schedule");
    assert_eq!(world.note(300_001), (vec![(2, 100)], 0));
    assert_eq!(world.note(900_000), (vec![], 0), "no checkpoint follows the last interval");
}

#[test]
fn renewal_waits_for_an_in_flight_checkpoint() {
    let mut world = World::primary();
    world.grant(0, 1, 600);
    let noted = world.lessor.poll_notes(world.at(100_000));
    assert_eq!(noted, [LeaseCheckpoint { id: LeaseId(1), remaining: 500 }]);
    // If the lease were renewed now and the checkpoint applied afterwards, the next leader would expire it
    // 100 seconds early.
    assert_eq!(world.renew(100_000, 1), Renewal::Later(Later::Cleared));
    world.lessor.wait_for_clear(LeaseId(1), Caller::Client(CallId(5)));
    assert_eq!(world.lessor.poll_notes(world.at(100_000)), [], "one batch at a time");
    // The proposal failed, but it may still reach the log, so the checkpoint must be cleared anyway.
    world.lessor.on_notes_answered(false);
    assert!(!world.lessor.has_notes(), "a failed batch must not trigger an immediate retry");
    assert_eq!(world.renew(100_000, 1), Renewal::Later(Later::Cleared));
    assert_eq!(world.note(100_000), (vec![(1, 0)], 1));
    assert_eq!(world.renew(100_000, 1), Renewal::Renewed(600));
}

#[test]
fn demotion_releases_waiting_renewals() {
    let mut world = World::with(&[(1, lease(600, 4))]);
    let start = world.start;
    world.lessor.promote(start, EXTEND);
    world.grant(0, 2, 2);
    world.lessor.wait_for_clear(LeaseId(1), Caller::Client(CallId(5)));
    assert_eq!(world.renew(2000, 2), Renewal::Later(Later::Revoked));
    world.lessor.wait_for_revoke(LeaseId(2), Caller::Client(CallId(6)));
    assert_eq!(world.lessor.demote(), [Caller::Client(CallId(5)), Caller::Client(CallId(6))]);
    assert_eq!(world.lessor.poll_notes(world.at(900_000)), []);
}
