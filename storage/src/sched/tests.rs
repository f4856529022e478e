//! Tests of the scheduler, with a simulated event loop in which a unit takes 100 ns.
#![allow(clippy::disallowed_methods, reason = "the tests use only differences from one reading of the clock")]

use super::*;

/// Runs `tasks`, which never finish, for one second. Every iteration also has `other_work` and the number of
/// pending writes that `writes` returns for the time since the start. Returns the share of the time that each
/// task got, in percent.
fn run(policy: Policy, tasks: &[Task], other_work: Duration, writes: impl Fn(Duration) -> usize) -> Vec<u64> {
    let (start, mut scheduler) = (Instant::now(), Scheduler::new(policy));
    let (mut now, mut units) = (start, vec![0; tasks.len()]);
    while now < start + Duration::from_secs(1) {
        scheduler.begin(now, writes(now - start));
        now += other_work;
        for (&task, units) in tasks.iter().zip(&mut units) {
            let Budget(steps) = scheduler.grant(task);
            scheduler.charge(task, steps);
            scheduler.set_backlog(task, true);
            *units += u64::from(steps * task.step_units());
            now += Duration::from_nanos(100) * steps * task.step_units();
        }
        for class in Class::ALL {
            assert!(scheduler.used(class) <= scheduler.used_max(class), "{class:?} in {scheduler:?}");
        }
        match scheduler.next_wakeup() {
            Wakeup::Now => {}
            Wakeup::At(at) => now = now.max(at),
            Wakeup::Never => panic!("a backlog has no wakeup"),
        }
    }
    units.iter().map(|units| (units + 50_000) / 100_000).collect()
}

const SHORT: Duration = Duration::from_micros(1);

#[test]
fn idle_scheduler_requests_no_wakeup() {
    let (now, mut scheduler) = (Instant::now(), Scheduler::new(Policy::DEFAULT));
    scheduler.begin(now, 1);
    scheduler.set_backlog(Task::Scan, true);
    assert_eq!(scheduler.next_wakeup(), Wakeup::Now);
    scheduler.begin(now, 1);
    assert_eq!(scheduler.next_wakeup(), Wakeup::Never, "a backlog must be reported in every iteration");
}

/// Returns the load at the end of each of the `periods`, which are a number of milliseconds and of pending writes.
fn loads<const N: usize>(periods: [(u32, usize); N]) -> [WriteLoad; N] {
    let (mut now, mut scheduler) = (Instant::now(), Scheduler::new(Policy::DEFAULT));
    periods.map(|(millis, writes)| {
        for _ in 0..millis {
            now += Duration::from_millis(1);
            scheduler.begin(now, writes);
        }
        scheduler.load()
    })
}

#[test]
fn heavy_load_outlasts_moments_with_few_writes() {
    use WriteLoad::{Heavy, Idle, Light};
    assert_eq!(loads([(1, 0), (900, 4), (19, 0), (1, 0)]), [Idle, Light, Light, Idle]);
    assert_eq!(loads([(5, 500), (10, 0), (100, 1), (500, 1)]), [Heavy, Heavy, Heavy, Light]);
}

/// Regression test: five pending writes made the slices up to 16 times longer, which kept writes pending.
#[test]
fn light_load_outlasts_moments_with_many_writes() {
    assert_eq!(loads([(900, 1), (30, 15), (100, 1)]), [WriteLoad::Light; 3]);
}

/// Regression test: a snapshot took 70 % of the thread, because its steps took three times their estimate.
#[test]
fn measured_time_keeps_a_task_to_its_share_however_wrong_its_estimates_are() {
    for real_nanos in [60, 100, 300, 700] {
        let (start, mut scheduler) = (Instant::now(), Scheduler::new(Policy::DEFAULT));
        let (mut now, mut busy) = (start, Duration::ZERO);
        while now < start + Duration::from_secs(2) {
            scheduler.begin(now, 1);
            let is_timed = scheduler.begin_sample();
            let steps = scheduler.run(Task::ClientSnapshot, |budget| std::mem::take(&mut budget.0));
            let took = Duration::from_nanos(real_nanos) * steps * Task::ClientSnapshot.step_units();
            if is_timed {
                scheduler.end_sample(took);
            }
            scheduler.set_backlog(Task::ClientSnapshot, true);
            assert!(scheduler.used(Class::Maintenance) <= 1024);
            now = now + took + SHORT;
            busy += took;
            if let Wakeup::At(at) = scheduler.next_wakeup() {
                now = now.max(at);
            }
        }
        assert!((480..=520).contains(&busy.as_millis()), "{busy:?} at {real_nanos} ns per unit");
    }
}

/// A snapshot collects rows in several cheap slices, and then computes the digest of a whole message in one.
#[test]
fn task_with_cheap_and_expensive_slices_gets_its_share_of_the_time() {
    let (start, mut scheduler) = (Instant::now(), Scheduler::new(Policy::DEFAULT));
    let (mut now, mut busy, mut steps_done) = (start, Duration::ZERO, 0);
    while now < start + Duration::from_secs(2) {
        scheduler.begin(now, 1);
        scheduler.set_backlog(Task::ClientSnapshot, true);
        assert!(scheduler.begin_sample());
        let steps = scheduler.grant(Task::ClientSnapshot).0.min(64 - steps_done);
        scheduler.charge(Task::ClientSnapshot, steps);
        let mut took = Duration::from_nanos(500) * steps;
        steps_done = (steps_done + steps) % 64;
        if steps > 0 && steps_done == 0 {
            scheduler.charge_bytes(Task::ClientSnapshot, 32 << 10);
            took += Duration::from_micros(400);
        }
        scheduler.end_sample(took);
        now = now + took + SHORT;
        busy += took;
        if let Wakeup::At(at) = scheduler.next_wakeup() {
            now = now.max(at);
        }
    }
    assert!((400..=550).contains(&busy.as_millis()), "{busy:?}");
}

#[test]
fn time_of_other_work_is_not_attributed_to_a_task() {
    let disturbances: [fn(&mut Scheduler, Instant); 3] = [
        |scheduler, now| scheduler.begin(now, 1),
        |scheduler, _| scheduler.discard_sample(),
        |scheduler, _| scheduler.charge(Task::Apply, 2000),
    ];
    for disturb in disturbances {
        let (now, mut scheduler) = (Instant::now(), Scheduler::new(Policy::DEFAULT));
        scheduler.set_backlog(Task::Scan, true);
        assert!(scheduler.begin_sample());
        disturb(&mut scheduler, now);
        scheduler.charge(Task::Scan, 1000);
        scheduler.end_sample(Duration::from_secs(1));
        assert_eq!(scheduler.units_of(Task::Scan, 1000), 1000);
    }
}

#[test]
fn background_work_takes_the_whole_thread_when_there_are_no_writes() {
    for task in [Task::Stream, Task::RaftSnapshot, Task::ClientSnapshot] {
        assert!(run(Policy::DEFAULT, &[task], SHORT, |_| 0)[0] >= 99, "{task:?}");
    }
}

#[test]
fn background_work_gets_exactly_its_rate_beside_a_lone_writer_even_if_the_write_is_stuck() {
    let patterns: [fn(Duration) -> usize; 2] = [|at| usize::from(at.as_millis() % 5 == 0), |_| 1];
    for writes in patterns {
        assert_eq!(run(Policy::DEFAULT, &[Task::RaftSnapshot], SHORT, writes), [25]);
        assert_eq!(run(Policy::DEFAULT, &[Task::Reclaim], SHORT, writes), [25]);
    }
}

/// Regression test: beside a few writes, lists were limited to 30 % of the thread, and queued while it slept.
#[test]
fn work_that_clients_wait_for_never_lets_the_thread_sleep() {
    for (task, writes) in [(Task::Stream, 1), (Task::Scan, 1), (Task::Stream, 500)] {
        assert!(run(Policy::DEFAULT, &[task], SHORT, |_| writes)[0] >= 99, "{task:?} beside {writes} writes");
    }
}

#[test]
fn limited_class_waits_for_a_pending_write_and_continues_when_it_completes() {
    let (start, mut scheduler) = (Instant::now(), Scheduler::new(Policy::DEFAULT));
    scheduler.begin(start, 1);
    scheduler.charge_bytes(Task::Scrub, 10_000 * BYTES_PER_UNIT);
    scheduler.begin(start + Duration::from_millis(1), 1);
    scheduler.set_backlog(Task::Scrub, true);
    assert_eq!((scheduler.grant(Task::Scrub), scheduler.grant(Task::Apply)), (Budget(0), Budget(4096)));
    assert_eq!(scheduler.next_wakeup(), Wakeup::At(start + Duration::from_millis(2) + PAUSE_MIN));
    scheduler.set_pending_writes(0);
    assert_eq!(scheduler.next_wakeup(), Wakeup::Now);
    scheduler.begin(start + Duration::from_millis(1), 0);
    assert_eq!(scheduler.grant(Task::Scrub), Budget(1024));
}

/// Regression test: under saturation, 235 of 280 clients waited for list pages while the others ran unhindered.
#[test]
fn every_waiting_call_gets_a_turn_up_to_the_maximum_of_its_class() {
    let (start, mut scheduler) = (Instant::now(), Scheduler::new(Policy::DEFAULT));
    let now = start + AVERAGE_DURATION;
    [start, now].into_iter().for_each(|at| scheduler.begin(at, 500));
    for (calls, units) in [(1, 4096), (20, 20 * QUANTUM), (999, 65536), (0, 4096)] {
        scheduler.set_waiting_calls(Task::Stream, calls);
        scheduler.begin(now, 500);
        assert_eq!(scheduler.grant(Task::Stream), Budget(units), "{calls} calls");
    }
    scheduler.set_waiting_calls(Task::Stream, 999);
    scheduler.set_pending_writes(1);
    scheduler.begin(now + AVERAGE_DURATION, 1);
    scheduler.set_waiting_calls(Task::Stream, 999);
    scheduler.begin(now + AVERAGE_DURATION + SHORT, 1);
    assert_eq!(scheduler.grant(Task::Stream), Budget(1024), "a lone writer is still protected");
}

/// Reclaim makes the iterations this long after the compaction of a large store, however few the writes are.
#[test]
fn bulk_work_keeps_a_quarter_of_long_iterations_under_light_load() {
    for micros in [400, 700, 1200] {
        let shares = run(Policy::DEFAULT, &[Task::Stream], Duration::from_micros(micros), |_| 1);
        assert!((24..=26).contains(&shares[0]), "{shares:?} at {micros} us");
    }
}

#[test]
fn bulk_work_keeps_half_of_a_saturated_thread_however_long_the_iterations_are() {
    for millis in [1, 2, 5] {
        let shares =
            run(Policy::DEFAULT, &[Task::Scan, Task::Stream], Duration::from_millis(millis), |_| 500);
        assert!(shares.iter().all(|share| (24..=26).contains(share)), "{shares:?} at {millis} ms");
    }
}

#[test]
fn no_task_starves_and_no_class_exceeds_its_bound_when_all_have_a_backlog() {
    for policy in [Policy::DEFAULT, Policy::DEFAULT.with_smaller_grants(100)] {
        for writes in [0, 1, 500] {
            let shares = run(policy, &Task::ALL, SHORT, |_| writes);
            assert!(!shares.contains(&0), "{shares:?} with {writes} writes");
        }
    }
}

#[test]
fn assist_is_bounded_and_takes_nothing_from_other_maintenance() {
    let (now, mut scheduler) = (Instant::now(), Scheduler::new(Policy::DEFAULT));
    for _ in 0..2 {
        scheduler.begin(now, 1);
        scheduler.assist(u32::MAX);
        let Budget(steps) = scheduler.grant(Task::Reclaim);
        scheduler.charge(Task::Reclaim, steps);
        assert_eq!(scheduler.used(Class::Maintenance), scheduler.used_max(Class::Maintenance));
    }
    scheduler.begin(now, 1);
    assert_eq!(scheduler.grant(Task::CompactionHash), Budget(1024));
}

#[test]
fn overrun_of_a_grant_is_visible() {
    let mut scheduler = Scheduler::new(Policy::DEFAULT);
    scheduler.begin(Instant::now(), 1);
    scheduler.charge(Task::Scan, 4097);
    assert!(scheduler.used(Class::Bulk) > scheduler.used_max(Class::Bulk));
    assert_eq!([scheduler.take_work(Class::Bulk), scheduler.take_work(Class::Bulk)], [4097, 0]);
}
