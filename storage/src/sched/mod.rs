//! Divides the time of one event loop among the kinds of work that can take longer than an iteration.
//!
//! Each event loop has one [`Scheduler`], which its store owns: the `Replica` on the replica thread, and the
//! `ReadView` on a frontend thread. The scheduler reads no clock and counts work in *units* of about 100 ns,
//! so the simulator runs it unchanged. `docs/internals/runtime.md#scheduling` explains the design.
//!
//! An iteration starts with [`Scheduler::begin`], which gives each [`Class`] a grant from the [`Policy`]. A
//! [`Task`] then takes its part with [`Scheduler::grant`], reports what it used with [`Scheduler::charge`],
//! and calls [`Scheduler::set_backlog`] if it could have done more. Finally the loop sleeps until
//! [`Scheduler::next_wakeup`].
//!
//! The tasks only estimate their work. A driver that has a clock corrects the estimates by timing parts of its
//! iterations, between [`Scheduler::begin_sample`] and [`Scheduler::end_sample`].

mod bucket;
mod budget;
mod costs;
mod policy;
#[cfg(test)]
mod tests;

use std::time::{Duration, Instant};

use crate::seeded;
pub use bucket::TokenBucket;
pub use budget::Budget;
use costs::Costs;
pub use policy::{BYTES_PER_UNIT, Class, Policy, QUANTUM, Share, Task, UNIT_NANOS, WriteLoad};

/// The load is heavy while more than this many writes are pending on average.
const LIGHT_WRITES_MAX: f32 = 4.0;

/// How long the load stays light after a write was pending, in expectation of the next one.
const LIGHT_DURATION: Duration = Duration::from_millis(20);

/// The time over which the pending writes are averaged.
///
/// Heavy load also has moments with few writes, and yielding in each of them cost the Kubernetes benchmark 40 % of its
/// throughput. Light load also has moments with many, and longer slices would then keep those writes pending.
const AVERAGE_DURATION: Duration = Duration::from_millis(250);

/// Under light load, a limited class saves up its tokens for this many milliseconds while a write is pending,
/// so that it works mostly between the writes. Its bucket holds twice as much, so a late timer loses nothing.
const YIELD_MS: u32 = 2;

/// The shortest pause of a limited class. The kernel or the hypervisor preempts a thread that never sleeps
/// for milliseconds at a time, and hypervisors do not treat a shorter pause as sleep.
const PAUSE_MIN: Duration = Duration::from_micros(350);

/// When an event loop must run its next iteration if no input arrives. Earlier is less.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Wakeup {
    /// At once, after polling for I/O.
    Now,
    /// At the given time, when a rate limit allows more work.
    At(Instant),
    /// There is nothing to do.
    Never,
}

impl Wakeup {
    /// Returns [`Wakeup::Now`] if `has_work` is true, and otherwise `self`.
    #[must_use]
    #[inline]
    pub fn or_now(self, has_work: bool) -> Wakeup {
        if has_work { Wakeup::Now } else { self }
    }
}

/// The state of one class. All amounts are units of the current iteration.
#[derive(Clone, Copy, Debug, Default)]
struct ClassState {
    /// Used only while the share of the class is limited.
    tokens: TokenBucket,
    granted: u32,
    /// The part of the grant that one task may use.
    task_max: u32,
    used: u32,
    /// The tasks that have reported a backlog, one bit each.
    backlog: u16,
    /// The number of calls that the tasks have reported as waiting for a turn.
    waiting_calls: usize,
    /// The units used since the last call of [`Scheduler::take_work`].
    unreported: u64,
}

/// Grants work budgets to the tasks of one event loop. See the [module documentation](self).
#[derive(Debug)]
pub struct Scheduler {
    policy: Policy,
    /// The start of the current iteration.
    now: Option<Instant>,
    load: WriteLoad,
    /// The start of the last iteration in which a write was pending.
    written_at: Option<Instant>,
    pending_writes: usize,
    /// The moving average of `pending_writes` over time.
    average_writes: f32,
    /// Whether background work had a backlog when the current iteration began.
    had_background_work: bool,
    costs: Costs,
    classes: [ClassState; Class::ALL.len()],
    /// The units that each task has used in this iteration, less the assists that it has received.
    task_used: [i64; Task::ALL.len()],
}

impl Scheduler {
    /// Creates a scheduler that grants nothing until its first iteration begins.
    pub fn new(policy: Policy) -> Scheduler {
        Scheduler {
            policy,
            now: None,
            load: WriteLoad::Idle,
            written_at: None,
            pending_writes: 0,
            average_writes: 0.0,
            had_background_work: false,
            costs: Costs::new(),
            classes: [ClassState { tokens: TokenBucket::FULL, ..ClassState::default() }; _],
            task_used: [0; _],
        }
    }

    /// Begins an iteration in which `pending_writes` writes wait to be committed or applied. Every task must
    /// report its backlog again.
    pub fn begin(&mut self, now: Instant, pending_writes: usize) {
        let elapsed = self.now.replace(now).map_or(Duration::ZERO, |at| now.saturating_duration_since(at));
        self.update_load(now, elapsed, pending_writes);
        self.had_background_work = self.has_background_work();
        if pending_writes > 0 {
            // No task is charged for proposing them.
            self.discard_sample();
        }
        self.task_used = [0; _];
        for class in Class::ALL {
            let (share, threshold) = (self.share(class), self.threshold(class));
            let state = &mut self.classes[class as usize];
            let waiting = std::mem::take(&mut state.backlog).count_ones();
            let waiting_calls = std::mem::take(&mut state.waiting_calls);
            state.granted = if share.is_limited {
                let capacity = (2 * YIELD_MS * share.units_per_ms).max(share.max);
                state.tokens.refill(u64::from(share.units_per_ms) * 1000, elapsed, capacity.into());
                let balance = state.tokens.balance();
                if balance >= threshold.into() { balance.min(share.max.into()) as u32 } else { 0 }
            } else if waiting > 0 {
                // The thread has been busy since the previous iteration. The longer the other work took, the
                // more this class gets, so that a saturated thread does not starve it.
                let earned = u128::from(share.units_per_ms) * elapsed.as_micros() / 1000;
                // A fixed share would let the queue grow until it holds nearly all clients. A turn for every
                // call spreads the delay of an overloaded thread over all kinds of requests. Under light
                // load, a lone writer would wait for all those turns at each of its steps.
                let turns = if self.load == WriteLoad::Light { 0 } else { waiting_calls as u128 };
                let turn_units = turns * u128::from(QUANTUM);
                earned.max(turn_units).clamp(share.min.into(), share.max.into()) as u32
            } else {
                share.min
            };
            if !share.is_limited {
                state.tokens = TokenBucket::FULL;
            }
            seeded!(StarveBulk && class == Class::Bulk && self.load != WriteLoad::Idle, state.granted = 0);
            state.task_max = state.granted / waiting.max(1);
            state.used = 0;
        }
    }

    /// Updates the number of pending writes within an iteration, which [`Scheduler::next_wakeup`] depends on.
    #[inline]
    pub fn set_pending_writes(&mut self, pending_writes: usize) {
        self.pending_writes = pending_writes;
    }

    /// Returns the number of steps that `task` may still take in this iteration; see [`Task::step_units`].
    #[inline]
    pub fn grant(&self, task: Task) -> Budget {
        Budget(self.costs.steps_in(task, self.available(task)))
    }

    /// Records that `task` has taken `steps` steps of its [`Scheduler::grant`].
    #[inline]
    pub fn charge(&mut self, task: Task, steps: u32) {
        // The grant was rounded up to whole steps, which must not look like an overrun.
        let (units, available) = (self.units_of(task, steps), self.available(task));
        let is_within_grant = units <= available || steps <= self.costs.steps_in(task, available);
        self.record(task, units, if is_within_grant { units.min(available) } else { units });
    }

    /// Calls `work` with the grant of `task`, and charges the steps that it takes.
    pub fn run<T>(&mut self, task: Task, work: impl FnOnce(&mut Budget) -> T) -> T {
        let granted = self.grant(task);
        let mut left = granted;
        let result = work(&mut left);
        self.charge(task, granted.0 - left.0);
        result
    }

    /// Records work of `task` whose size was not known in advance or that cannot be divided, such as a chunk,
    /// a message or a load.
    ///
    /// The part that exceeds the grant does not count towards this iteration. A limited class repays it
    /// before it runs again.
    pub fn charge_bytes(&mut self, task: Task, bytes: usize) {
        let units = self.costs.correct(task, bytes.div_ceil(BYTES_PER_UNIT) as u64);
        self.record(task, units, units.min(self.available(task)));
    }

    /// Returns whether `task` may do one indivisible piece of work now, and if so charges a minimal grant of
    /// its class for it. Otherwise the task has a backlog.
    pub fn try_run(&mut self, task: Task) -> bool {
        let units = self.available(task).min(self.share(task.class()).min);
        self.record(task, units, units);
        self.set_backlog(task, units == 0);
        units > 0
    }

    /// Adds `steps` to the grant of reclaim, outside the rate limit, so that it keeps up with writes. It may
    /// be called once per iteration.
    #[inline]
    pub fn assist(&mut self, steps: u32) {
        let units = self.units_of(Task::Reclaim, steps).min(self.policy.assist_max);
        self.classes[Class::Maintenance as usize].granted += units;
        self.task_used[Task::Reclaim as usize] -= i64::from(units);
    }

    /// Begins a part of the iteration that the driver times, unless no background work is in progress. Returns whether
    /// the driver should do so, and call [`Scheduler::end_sample`].
    #[inline]
    pub fn begin_sample(&mut self) -> bool {
        let is_wanted = self.had_background_work || self.has_background_work();
        if is_wanted {
            self.costs.begin_sample();
        }
        is_wanted
    }

    /// Reports that the current sample includes work for which no task is charged.
    #[inline]
    pub fn discard_sample(&mut self) {
        self.costs.discard_sample();
    }

    /// Reports that the work since [`Scheduler::begin_sample`] took `elapsed`. Later grants of the tasks that did it
    /// have fewer steps if it took longer than it was charged, and more otherwise.
    pub fn end_sample(&mut self, elapsed: Duration) {
        self.costs.end_sample(elapsed);
    }

    /// Reports whether `task` has work that lacks only a budget. Work that waits for a load or for a client
    /// is not a backlog. The report lasts until the next iteration begins.
    #[inline]
    pub fn set_backlog(&mut self, task: Task, has_backlog: bool) {
        let backlog = &mut self.classes[task.class() as usize].backlog;
        *backlog = *backlog & !(1 << task as u16) | u16::from(has_backlog) << task as u16;
    }

    /// Reports that `calls` calls wait for a turn in `task`, which is a backlog unless the number is 0. It may
    /// be called once per task and iteration.
    #[inline]
    pub fn set_waiting_calls(&mut self, task: Task, calls: usize) {
        self.classes[task.class() as usize].waiting_calls += calls;
        self.set_backlog(task, calls > 0);
    }

    /// Returns when the first class that has a backlog can continue.
    pub fn next_wakeup(&self) -> Wakeup {
        let waiting = Class::ALL.into_iter().filter(|class| self.has_backlog(*class));
        let wakeups = waiting.map(|class| {
            let (share, threshold) = (self.share(class), self.threshold(class));
            let tokens = &self.classes[class as usize].tokens;
            match self.now {
                Some(now) if share.is_limited && tokens.balance() < threshold.into() => {
                    let per_second = u64::from(share.units_per_ms) * 1000;
                    Wakeup::At(now + tokens.time_until(threshold.into(), per_second) + PAUSE_MIN)
                }
                _ => Wakeup::Now,
            }
        });
        wakeups.min().unwrap_or(Wakeup::Never)
    }

    /// Returns the write load of the current iteration.
    #[inline]
    pub fn load(&self) -> WriteLoad {
        self.load
    }

    /// Returns whether a task of `class` has reported a backlog in the current iteration.
    #[inline]
    pub fn has_backlog(&self, class: Class) -> bool {
        self.classes[class as usize].backlog != 0
    }

    /// Returns the units that `class` has used in the current iteration.
    #[inline]
    pub fn used(&self, class: Class) -> u32 {
        self.classes[class as usize].used
    }

    /// Returns the units that `task` has used in the current iteration, beyond its assists.
    pub fn used_by(&self, task: Task) -> u32 {
        self.task_used[task as usize].max(0) as u32
    }

    /// Returns the upper bound of [`Scheduler::used`] in the current iteration. The sum over all classes
    /// bounds the iteration.
    pub fn used_max(&self, class: Class) -> u32 {
        self.policy.units_max(class, self.load)
    }

    /// Returns the units that `class` has used since the previous call, for metrics.
    #[inline]
    pub fn take_work(&mut self, class: Class) -> u64 {
        std::mem::take(&mut self.classes[class as usize].unreported)
    }

    #[inline]
    fn has_background_work(&self) -> bool {
        self.classes[Class::Bulk as usize..].iter().any(|state| state.backlog != 0)
    }

    /// The one test for whether writes are active. The previous number of pending writes has lasted for `elapsed`.
    fn update_load(&mut self, now: Instant, elapsed: Duration, pending_writes: usize) {
        let before = std::mem::replace(&mut self.pending_writes, pending_writes) as f32;
        self.average_writes +=
            (before - self.average_writes) * elapsed.div_duration_f32(AVERAGE_DURATION).min(1.0);
        if pending_writes > 0 {
            self.written_at = Some(now);
        }
        self.load = if self.written_at.is_none_or(|at| now >= at + LIGHT_DURATION) {
            WriteLoad::Idle
        } else if self.average_writes > LIGHT_WRITES_MAX {
            WriteLoad::Heavy
        } else {
            WriteLoad::Light
        };
    }

    #[inline]
    fn units_of(&self, task: Task, steps: u32) -> u32 {
        self.costs.correct(task, u64::from(steps) * u64::from(task.step_units()))
    }

    fn share(&self, class: Class) -> Share {
        self.policy.shares[class as usize][self.load as usize]
    }

    /// Returns the tokens that a limited class needs in order to run.
    fn threshold(&self, class: Class) -> u32 {
        let share = self.share(class);
        let should_yield = self.load == WriteLoad::Light && self.pending_writes > 0;
        share.min.max(if should_yield { YIELD_MS * share.units_per_ms } else { 0 })
    }

    #[inline]
    fn available(&self, task: Task) -> u32 {
        seeded!(IgnoreIterationBudget, return 1 << 24);
        let state = &self.classes[task.class() as usize];
        let of_task = (i64::from(state.task_max) - self.task_used[task as usize]).max(0);
        (of_task as u32).min(state.granted.saturating_sub(state.used))
    }

    /// Records `units` of work, of which `counted` belong to this iteration.
    #[inline]
    fn record(&mut self, task: Task, units: u32, counted: u32) {
        self.costs.on_charged(task, units);
        let (state, task_used) =
            (&mut self.classes[task.class() as usize], &mut self.task_used[task as usize]);
        let unused_assist = (-*task_used).max(0) as u64;
        state.tokens.spend(u64::from(units).saturating_sub(unused_assist));
        state.used = state.used.saturating_add(counted);
        state.unreported += u64::from(units);
        *task_used += i64::from(counted);
    }
}
