//! Tests of the lessor with a simulated clock.

use super::*;
use crate::caller::CallId;

const RETRY: Duration = Duration::from_secs(7);
const TICK: Duration = Duration::from_millis(100);
const EXTEND: Duration = Duration::from_secs(1);
const CHECKPOINT_PERIOD: Duration = Duration::from_secs(100);

/// A lessor and its start time. The tests give times in milliseconds since the start.
struct Fixture {
    lessor: Lessor,
    start: Instant,
}

impl Fixture {
    /// Creates a lessor without leases that is primary from the start.
    fn primary() -> Fixture {
        let mut fixture = Fixture::with_leases(&[]);
        fixture.promote(fixture.start);
        fixture
    }

    fn with_leases(leases: &[(i64, Lease)]) -> Fixture {
        #[allow(clippy::disallowed_methods, reason = "arbitrary start time; only offsets matter")]
        let start = Instant::now();
        let leases = leases.iter().map(|&(id, lease)| (LeaseId(id), lease));
        let clock = LeaseClock::new(start, TICK, Duration::MAX);
        Fixture { lessor: Lessor::new(leases, clock, RETRY, Some(CHECKPOINT_PERIOD)), start }
    }

    /// Makes a gap of a second between two calls count as a pause. Otherwise a test may skip any time.
    fn noticing_pauses(mut self) -> Fixture {
        self.lessor.clock = LeaseClock::new(self.start, TICK, Duration::from_secs(1));
        self
    }

    /// Runs the timer every `step_ms` from `from_ms` on, and returns the time at which the next lease expires.
    fn next_expiry(&mut self, from_ms: u64, step_ms: usize) -> Option<u64> {
        (from_ms..1_000_000).step_by(step_ms).find(|&ms| {
            assert!(self.lessor.handle_timeout(self.at(ms)) > self.at(ms));
            self.poll_expired().is_some()
        })
    }

    /// Promotes the lessor and starts all timers, in small slices.
    fn promote(&mut self, now: Instant) -> Vec<Caller> {
        let waiting = self.lessor.promote(now, EXTEND);
        while self.lessor.is_promoting() {
            self.lessor.advance_promotion(now, &mut Budget(7));
        }
        waiting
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
    fn checkpoint(&mut self, ms: u64) -> (Vec<(i64, i64)>, usize) {
        let checkpoints = self.lessor.poll_checkpoints(self.at(ms));
        let now = self.at(ms);
        let released =
            checkpoints.iter().map(|checkpoint| self.lessor.on_checkpoint(now, *checkpoint).len()).sum();
        self.lessor.on_checkpoints_completed(true);
        (checkpoints.iter().map(|checkpoint| (checkpoint.id.0, checkpoint.remaining)).collect(), released)
    }

    fn poll_expired(&mut self) -> Option<LeaseId> {
        self.lessor.poll_expired(&mut Budget(u32::MAX))
    }

    /// Runs all checks up to and including `ms` and revokes expired leases immediately. Returns the time and
    /// ID of each revocation.
    fn expire_until(&mut self, ms: u64) -> Vec<(u64, i64)> {
        let mut revoked = Vec::new();
        loop {
            let now = self.lessor.checked_at + CHECK_INTERVAL;
            if now > self.at(ms) {
                return revoked;
            }
            self.lessor.handle_timeout(now);
            while let Some(id) = self.poll_expired() {
                revoked.push((now.duration_since(self.start).as_millis() as u64, id.0));
                self.lessor.on_revoked(id);
                self.lessor.on_revoke_completed(true);
            }
        }
    }
}

fn lease(ttl: i64, remaining: i64) -> Lease {
    Lease { ttl, remaining }
}

#[test]
fn leases_expire_at_the_first_check_after_their_ttl() {
    let mut fixture = Fixture::primary();
    fixture.grant(0, 1, 2);
    fixture.grant(0, 3, 1);
    fixture.grant(100, 2, 2);
    assert_eq!(fixture.expire_until(1400), [(1000, 3)]);
    assert_eq!(fixture.renew(1400, 1), Renewal::Renewed(2));
    assert_eq!(fixture.expire_until(10_000), [(2500, 2), (3500, 1)]);
    assert!(fixture.lessor.check_queue.is_empty() && fixture.lessor.ids_by_expiry().is_empty());
    let stats = fixture.lessor.stats();
    assert_eq!((stats.granted, stats.renewed, stats.revoked, stats.expired), (3, 1, 3, 3));
    assert_eq!(fixture.lessor.take_ttls(), [2, 1, 2]);
}

#[test]
fn expired_lease_cannot_be_renewed() {
    let mut fixture = Fixture::primary();
    fixture.grant(0, 1, 2);
    assert_eq!(fixture.renew(1999, 2), Renewal::NotFound);
    assert_eq!(fixture.renew(2000, 1), Renewal::Blocked(RenewalBlocker::Revocation));
    fixture.lessor.wait_for_revoke(LeaseId(1), Caller::Client(CallId(9)));
    assert_eq!(fixture.lessor.on_revoked(LeaseId(1)), [Caller::Client(CallId(9))]);
    assert_eq!(fixture.renew(2000, 1), Renewal::NotFound);
}

#[test]
fn regranted_lease_is_not_revoked_for_its_expired_predecessor() {
    let mut fixture = Fixture::primary();
    fixture.grant(0, 1, 1);
    fixture.lessor.handle_timeout(fixture.at(1000));
    assert!(fixture.lessor.is_checking());
    // The client revokes the lease and grants the ID again before the lessor's revocation is proposed.
    fixture.lessor.on_revoked(LeaseId(1));
    fixture.grant(1000, 1, 5);
    assert_eq!(fixture.poll_expired(), None);
    assert_eq!(fixture.expire_until(7000), [(6000, 1)]);
}

#[test]
fn remaining_ttl_is_truncated_to_whole_seconds() {
    let mut fixture = Fixture::primary();
    fixture.grant(0, 1, 5);
    for (ms, left) in [(0, 5), (1, 4), (4001, 0), (5000, 0), (5999, 0), (6000, -1)] {
        assert_eq!(fixture.lessor.seconds_left(fixture.at(ms), LeaseId(1)), Some(left), "at {ms} ms");
    }
    assert_eq!(fixture.lessor.seconds_left(fixture.at(0), LeaseId(2)), None);
    assert_eq!(fixture.lessor.ttl(LeaseId(1)), Some(5));
}

#[test]
fn only_the_revocations_in_flight_limit_a_check() {
    let mut fixture = Fixture::primary();
    (0..1200).for_each(|id| fixture.grant(0, 1 + id, 1));
    let now = fixture.at(1000);
    fixture.lessor.handle_timeout(now);
    let in_flight: Vec<_> = std::iter::from_fn(|| fixture.poll_expired()).collect();
    assert_eq!((in_flight.len(), fixture.lessor.is_checking()), (REVOKES_MAX, false));
    in_flight.into_iter().for_each(|id| drop(fixture.lessor.on_revoked(id)));
    (0..REVOKES_MAX).for_each(|_| fixture.lessor.on_revoke_completed(true));
    assert!(fixture.lessor.is_checking());
    assert_eq!(fixture.expire_until(1500).len(), 1200 - REVOKES_MAX);
}

#[test]
fn large_check_is_split_into_slices() {
    let mut fixture = Fixture::primary();
    (1..=300).for_each(|id| fixture.grant(0, id, 60));
    (1..=300).for_each(|id| assert_eq!(fixture.renew(30_000, id), Renewal::Renewed(60)));
    fixture.lessor.handle_timeout(fixture.at(60_000));
    for _ in 0..3 {
        assert!(fixture.lessor.is_checking());
        assert_eq!(fixture.lessor.poll_expired(&mut Budget(100 * EXAMINATION_STEPS)), None);
    }
    assert_eq!(fixture.lessor.check_queue.first().unwrap().0, fixture.at(90_000));
}

#[test]
fn failed_revocation_is_retried() {
    let mut fixture = Fixture::primary();
    fixture.grant(0, 1, 1);
    let now = fixture.at(1000);
    fixture.lessor.handle_timeout(now);
    assert_eq!(fixture.poll_expired(), Some(LeaseId(1)));
    fixture.lessor.on_revoke_completed(false);
    assert_eq!(fixture.expire_until(60_000), [(8000, 1)]);
    assert_eq!(fixture.lessor.stats().expired, 1);
}

#[test]
fn client_revocation_removes_a_lease_from_a_check() {
    let mut fixture = Fixture::primary();
    fixture.grant(0, 1, 1);
    let now = fixture.at(1000);
    fixture.lessor.handle_timeout(now);
    fixture.lessor.on_revoked(LeaseId(1));
    assert_eq!(fixture.poll_expired(), None);
    assert_eq!(fixture.lessor.revokes_in_flight, 0);
}

#[test]
fn new_leader_restarts_and_extends_all_ttls() {
    let mut fixture = Fixture::with_leases(&[(1, lease(10, 0)), (2, lease(600, 4))]);
    fixture.grant(500, 3, 5);
    assert_eq!(fixture.renew(600, 1), Renewal::Blocked(RenewalBlocker::Promotion));
    assert_eq!(
        fixture.lessor.seconds_left(fixture.at(600), LeaseId(2)),
        Some(600),
        "a non-primary reports the full TTL"
    );
    fixture.lessor.wait_for_primary(Caller::Client(CallId(8)), fixture.at(1600));
    fixture.lessor.wait_for_primary(Caller::Client(CallId(9)), fixture.at(1700));
    assert_eq!(fixture.lessor.poll_overdue(fixture.at(1650)), Some(Caller::Client(CallId(8))));
    assert_eq!(fixture.lessor.poll_overdue(fixture.at(1650)), None);
    let now = fixture.at(2000);
    assert_eq!(fixture.promote(now), [Caller::Client(CallId(9))]);
    assert_eq!(fixture.lessor.ids_by_expiry(), [2, 3, 1].map(LeaseId));
    assert_eq!(fixture.renew(2000, 2), Renewal::Blocked(RenewalBlocker::CheckpointClear));
    fixture.lessor.wait_for_checkpoint_clear(LeaseId(2), Caller::Client(CallId(7)));
    assert_eq!(fixture.checkpoint(2000), (vec![(2, 0)], 1));
    assert_eq!(fixture.renew(2000, 2), Renewal::Renewed(600));
    assert_eq!(fixture.expire_until(20_000), [(8000, 3), (13_000, 1)]);
    fixture.lessor.demote();
    assert_eq!(
        (fixture.renew(20_000, 2), fixture.lessor.check_queue.len()),
        (Renewal::Blocked(RenewalBlocker::Promotion), 0)
    );
}

#[test]
fn new_leader_spreads_out_leases_that_would_expire_together() {
    let stored: Vec<_> = (1..=30_000).map(|id| (id, lease(10, 0))).collect();
    let mut fixture = Fixture::with_leases(&stored);
    let start = fixture.start;
    fixture.promote(start);
    let expiring_in = |fixture: &Fixture, second: u64| {
        let (from, to) = (fixture.at(1000 * second), fixture.at(1000 * (second + 1)));
        fixture.lessor.check_queue.iter().filter(|(check_at, _)| (from..to).contains(check_at)).count()
    };
    let counts: Vec<_> = (10..17).map(|second| expiring_in(&fixture, second)).collect();
    assert_eq!(counts, [0, 7500, 7499, 7500, 7500, 1, 0]);
}

#[test]
fn regranted_lease_does_not_inherit_the_old_expiry_time() {
    let mut fixture = Fixture::primary();
    fixture.grant(0, 1, 2);
    fixture.lessor.on_revoked(LeaseId(1));
    fixture.grant(1000, 1, 60);
    assert_eq!(fixture.expire_until(60_000), []);
    assert_eq!(fixture.expire_until(61_000), [(61_000, 1)]);
}

#[test]
fn long_leases_are_checkpointed_and_renewal_clears_the_checkpoint() {
    let mut fixture = Fixture::primary();
    fixture.grant(0, 1, 60);
    fixture.grant(0, 2, 250);
    assert_eq!(fixture.checkpoint(99_999), (vec![], 0));
    assert_eq!(
        fixture.checkpoint(100_001),
        (vec![(2, 150)], 0),
        "a lease shorter than the interval is skipped"
    );
    assert_eq!(fixture.renew(150_000, 2), Renewal::Blocked(RenewalBlocker::CheckpointClear));
    fixture.lessor.wait_for_checkpoint_clear(LeaseId(2), Caller::Client(CallId(5)));
    fixture.lessor.wait_for_checkpoint_clear(LeaseId(2), Caller::Client(CallId(6)));
    assert!(fixture.lessor.has_pending_clears());
    assert_eq!(fixture.checkpoint(150_000), (vec![(2, 0)], 2));
    assert_eq!(fixture.renew(150_000, 2), Renewal::Renewed(250));
    assert_eq!(fixture.checkpoint(200_001), (vec![(2, 200)], 0), "a renewal does not move the schedule");
    assert_eq!(fixture.checkpoint(300_001), (vec![(2, 100)], 0));
    assert_eq!(fixture.checkpoint(900_000), (vec![], 0), "no checkpoint follows the last interval");
}

#[test]
fn renewal_waits_for_an_in_flight_checkpoint() {
    let mut fixture = Fixture::primary();
    fixture.grant(0, 1, 600);
    let proposed = fixture.lessor.poll_checkpoints(fixture.at(100_000));
    assert_eq!(proposed, [LeaseCheckpoint { id: LeaseId(1), remaining: 500 }]);
    // If the lease were renewed now and the checkpoint applied afterwards, the next leader would expire it
    // 100 seconds early.
    assert_eq!(fixture.renew(100_000, 1), Renewal::Blocked(RenewalBlocker::CheckpointClear));
    fixture.lessor.wait_for_checkpoint_clear(LeaseId(1), Caller::Client(CallId(5)));
    assert_eq!(fixture.lessor.poll_checkpoints(fixture.at(100_000)), [], "one batch at a time");
    // The proposal failed, but it may still reach the log, so the checkpoint must be cleared anyway.
    fixture.lessor.on_checkpoints_completed(false);
    assert!(!fixture.lessor.has_pending_clears(), "a failed batch must not trigger an immediate retry");
    assert_eq!(fixture.renew(100_000, 1), Renewal::Blocked(RenewalBlocker::CheckpointClear));
    assert_eq!(fixture.checkpoint(100_000), (vec![(1, 0)], 1));
    assert_eq!(fixture.renew(100_000, 1), Renewal::Renewed(600));
}

#[test]
fn earlier_failed_checkpoint_does_not_delay_a_renewal() {
    let mut fixture = Fixture::primary();
    fixture.grant(0, 1, 600);
    assert_eq!(fixture.lessor.poll_checkpoints(fixture.at(100_000)).len(), 1);
    fixture.lessor.on_checkpoints_completed(false);

    assert_eq!(fixture.renew(110_000, 1), Renewal::Blocked(RenewalBlocker::CheckpointClear));
    fixture.lessor.wait_for_checkpoint_clear(LeaseId(1), Caller::Client(CallId(5)));
    assert!(fixture.lessor.has_pending_clears());

    let clears = fixture.lessor.poll_checkpoints(fixture.at(110_000));
    assert_eq!(clears, [LeaseCheckpoint { id: LeaseId(1), remaining: 0 }]);
    fixture.lessor.on_checkpoints_completed(false);
    assert!(!fixture.lessor.has_pending_clears(), "a failed clear must not trigger an immediate retry");
}

#[test]
fn demotion_releases_waiting_renewals() {
    let mut fixture = Fixture::with_leases(&[(1, lease(600, 4))]);
    let start = fixture.start;
    fixture.promote(start);
    fixture.grant(0, 2, 2);
    fixture.lessor.wait_for_checkpoint_clear(LeaseId(1), Caller::Client(CallId(5)));
    assert_eq!(fixture.renew(2000, 2), Renewal::Blocked(RenewalBlocker::Revocation));
    fixture.lessor.wait_for_revoke(LeaseId(2), Caller::Client(CallId(6)));
    assert_eq!(fixture.lessor.demote(), [Caller::Client(CallId(5)), Caller::Client(CallId(6))]);
    assert_eq!(fixture.lessor.poll_checkpoints(fixture.at(900_000)), []);
}

#[test]
fn promotion_starts_timers_in_slices_and_serves_every_lease_meanwhile() {
    let stored: Vec<_> = (1..=6).map(|id| (id, lease(10 * id, 0))).collect();
    let mut fixture = Fixture::with_leases(&stored);
    // The timers of an earlier promotion must have no effect.
    fixture.promote(fixture.start);
    fixture.lessor.demote();
    let now = fixture.at(100_000);
    fixture.lessor.promote(now, EXTEND);
    fixture.lessor.advance_promotion(now, &mut Budget(2));
    assert_eq!((fixture.lessor.check_queue.len(), fixture.lessor.is_promoting()), (2, true));

    assert_eq!(fixture.lessor.seconds_left(now, LeaseId(3)), Some(31));
    assert_eq!(fixture.renew(100_000, 4), Renewal::Renewed(40));
    fixture.lessor.on_revoked(LeaseId(5));
    fixture.lessor.on_checkpoint(now, LeaseCheckpoint { id: LeaseId(6), remaining: 5 });
    fixture.grant(100_000, 7, 70);
    fixture.lessor.advance_promotion(now, &mut Budget(4));
    assert!(!fixture.lessor.is_promoting());
    assert_eq!(
        fixture.expire_until(200_000),
        [(111_000, 1), (121_000, 2), (131_000, 3), (141_000, 4), (161_000, 6), (170_000, 7)]
    );
    assert!(fixture.lessor.by_initial_ttl.is_empty());
}

#[test]
fn pause_extends_a_lease_once_whichever_call_notices_it() {
    let check = |first_call: fn(&mut Fixture), expected_ms| {
        let mut fixture = Fixture::primary().noticing_pauses();
        fixture.grant(0, 1, 3);
        fixture.lessor.handle_timeout(fixture.at(900));
        assert_eq!(fixture.lessor.seconds_left(fixture.at(10_000), LeaseId(1)), Some(2));
        first_call(&mut fixture);
        assert_eq!(fixture.next_expiry(10_000, 100), Some(expected_ms));
    };
    // The checks run at 10,400 ms and every 500 ms after that.
    check(|_| {}, 12_400);
    check(|fixture| assert_eq!(fixture.renew(10_000, 1), Renewal::Renewed(3)), 13_400);
    check(|fixture| fixture.grant(10_000, 2, 1), 11_400);
    check(
        |fixture| {
            fixture.lessor.demote();
            fixture.promote(fixture.at(10_000));
        },
        14_400,
    );
}

#[test]
fn lease_expires_although_one_pause_follows_another() {
    let mut fixture = Fixture::primary().noticing_pauses();
    fixture.grant(0, 1, 2);
    assert_eq!(fixture.next_expiry(0, 2500), Some(20 * 2500));
}

#[test]
fn checkpoint_leaves_out_a_pause() {
    let mut fixture = Fixture::primary().noticing_pauses();
    fixture.grant(0, 1, 600);
    for ms in (200_100..300_000).step_by(100) {
        assert_eq!(fixture.checkpoint(ms).0, []);
    }
    assert_eq!(fixture.checkpoint(300_000).0, [(1, 500)]);
}
