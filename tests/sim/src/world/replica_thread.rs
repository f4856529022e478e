//! The event loop of a simulated replica thread, and its timer.
//!
//! An iteration runs the steps that [`service::Dispatcher`] defines for the server's event loop. The
//! simulator does the I/O between them, and then checks its invariants.

use std::time::{Duration, Instant};

use engine::error::ApiError;
use engine::replica::message::Message;
use engine::replica::{self, InstallProgress, Work};
use engine::types::Revision;
use storage::disk::Owner;
use storage::sched::Wakeup;

use super::{Node, Process, ProcessEvent, RunError, World};
use crate::service_thread::ServiceThread;

/// The time between two timer ticks while the replica is closed.
const CLOSED_TICK_INTERVAL: Duration = Duration::from_millis(100);

/// The simulated time that hashing a password takes, as it would with etcd's default cost.
const PASSWORD_TIME: Duration = Duration::from_millis(100);

/// The cost with which passwords are really hashed, which is the lowest that bcrypt allows.
const BCRYPT_COST: u32 = 4;

impl World {
    /// Runs the timers of the selected node's replica and connections, and schedules the next tick.
    pub(super) fn on_timer(&mut self) {
        let (now, free_bytes) = (self.now(), self.disk().free_bytes());
        let step_count = self.disk().in_flight().len() as u64;
        let process = self.process();
        if process.timer.take().is_some_and(|timer| timer > now) {
            // An earlier timer was scheduled in the meantime and has replaced this one.
            return;
        }
        process.threads[0].handle_timeouts(now);
        let next = if process.is_closed() {
            process.replica.tick_closed(now, InstallProgress { step_count, is_disk_full: false });
            now + CLOSED_TICK_INTERVAL
        } else {
            process.replica.report_free_space(free_bytes, free_bytes);
            process.replica.handle_timeout(now)
        };
        self.tick_frontends();
        self.schedule_in_process(self.time_until(next), ProcessEvent::Timer);
    }

    /// Runs one iteration of the selected node's replica thread after it has received an input, in the order
    /// of the server's event loop. It then checks the invariants that must hold after every event.
    pub(super) fn run_once(&mut self) -> Result<(), RunError> {
        let now = self.now();
        let Node { watch_clients, process, .. } = &mut self.nodes[self.selected];
        let process = process.as_mut().expect("the process runs");
        watch_clients.act(now, &mut process.threads, &process.replica);
        process.threads[0].read_sockets(now, &mut process.replica)?;
        self.receive_requests()?;
        let mut wakeup = self.run_steps(now)?;
        self.spend_work_time();
        let has_changed_stage = self.advance_reopen()?;
        let has_requests = self.send_responses();
        let Process { threads, next_iteration, .. } = self.process();
        wakeup = wakeup.or_now(has_changed_stage || has_requests || threads[0].has_input());
        if next_iteration.is_none() && threads[0].sleep_checker.begin_probe(now, wakeup) {
            wakeup = self.probe_replica_thread(now)?;
        }
        self.schedule_iteration(wakeup);
        Ok(())
    }

    /// Runs the steps of an iteration that follow the input, and returns when they need the next one.
    fn run_steps(&mut self, now: Instant) -> Result<Wakeup, RunError> {
        let is_open = !self.process().is_closed();
        let mut messages = Vec::new();
        if is_open {
            messages = self.run_replica(now)?;
        } else {
            let Process { threads, replica, .. } = self.process();
            threads[0].dispatcher.serve_closed(now, replica)?;
        }
        self.start_password_job();
        // The server starts the work before it continues the streamed responses, which can miss the cache.
        let work = self.take_work();
        let Process { threads, replica, .. } = self.process();
        threads[0].write_sockets(now, replica)?;
        self.deliver_to_clients(0)?;
        if is_open {
            self.start_work(work)?;
            self.send_messages(messages)?;
            self.check_replica()?;
        }

        let Process { threads, replica, .. } = self.process();
        let ServiceThread { dispatcher, scheduler_checker, .. } = &mut threads[0];
        let wakeup = if is_open {
            dispatcher.finish_replica_iteration(replica)
        } else {
            dispatcher.finish_iteration(replica.scheduler())
        };
        scheduler_checker.check(now, replica.scheduler(), wakeup).map_err(RunError::Violation)?;
        Ok(wakeup)
    }

    /// Tells the replica thread's sleep checker that the current iteration has produced `output`.
    pub(super) fn on_output(&mut self, output: std::fmt::Arguments<'_>) {
        self.process().threads[0].sleep_checker.on_output(output);
    }

    /// Takes the work of the selected node's replica, unless that is closed.
    fn take_work(&mut self) -> Vec<Work> {
        let process = self.process();
        if process.is_closed() {
            Vec::new()
        } else {
            std::iter::from_fn(|| process.replica.poll_work()).collect()
        }
    }

    /// Runs another iteration without input, for the [sleep checker](crate::sleep_checker).
    fn probe_replica_thread(&mut self, now: Instant) -> Result<Wakeup, RunError> {
        let left = self.take_work();
        for work in &left {
            match work {
                // Group commit holds a block back until the write in flight completes.
                Work::Disk(token, _) if token.owner == Owner::Wal => {}
                Work::Disk(_, op) => self.on_output(format_args!("the operation {op}")),
                Work::Checkpoint(_) | Work::Prefault(_) | Work::Populate(_) => {
                    self.on_output(format_args!("a job for a blocking thread"));
                }
            }
        }
        self.start_work(left)?;
        let indexes =
            |world: &World| (world.replica().raft().last_index(), world.replica().published().index);
        let before = indexes(self);
        let wakeup = self.run_steps(now)?;
        if indexes(self) != before {
            self.on_output(format_args!("an entry that was appended or applied"));
        }
        self.process().threads[0].sleep_checker.end_probe().map_err(RunError::Violation)?;
        Ok(wakeup.or_now(self.send_responses()))
    }

    /// Schedules the replica thread's next iteration, unless an earlier one is in the queue.
    pub(super) fn schedule_iteration(&mut self, wakeup: Wakeup) {
        let after = match wakeup {
            Wakeup::Now => Duration::from_micros(5),
            Wakeup::At(due) => self.time_until(due),
            Wakeup::Never => return,
        };
        // The timers that have waited for a busy thread run first.
        let free_at = self.process().work_time.busy_until + Duration::from_micros(1);
        let after = after.max(free_at.saturating_sub(self.now));
        let due = self.now + after;
        if self.process().next_iteration.is_none_or(|earliest| due < earliest) {
            self.process().next_iteration = Some(due);
            self.schedule_in_process(after, ProcessEvent::Iteration);
        }
    }

    /// Advances the replica, the scans and the watchers, and dispatches the replica's events. Returns the messages
    /// for the peers, which it takes before the events, as the server does.
    fn run_replica(&mut self, now: Instant) -> Result<Vec<Message>, RunError> {
        let verified = Revision(self.checker.model().revision());
        let Process { threads, replica, .. } = self.process();
        // Pin the last verified revision, so that no record is reclaimed before a dump has contained it.
        let pin = threads[0].dispatcher.pin_revision(verified);
        threads[0].dispatcher.advance_replica(now, replica)?;
        drop(pin);
        let messages = std::iter::from_fn(|| replica.poll_message()).collect();
        let published = replica.store().published_revision();
        self.checker.observe_revision(published.0);

        // The dispatcher would discard the events of the calls that bypass it, so take those out first.
        let mut events = Vec::new();
        while let Some(event) = self.process().replica.poll_event() {
            // An iteration reports a timeout only to cancel a write whose call has ended, and no client waits for that.
            if !matches!(event, replica::Event::Applied { result: Err(ApiError::Timeout), .. }) {
                self.on_output(format_args!("{event:?}"));
            }
            let is_handled = match &event {
                replica::Event::Applied { call, result, .. } => {
                    self.on_change_response(*call, result) || self.on_auth_response(*call, result)?
                }
                _ => self.process().inspection.on_event(&event),
            };
            events.extend((!is_handled).then_some(event));
        }
        let Process { threads, replica, .. } = self.process();
        threads[0].dispatcher.serve_replica(now, replica)?;
        events.into_iter().try_for_each(|event| threads[0].dispatcher.on_event(now, event, replica))?;
        while let Some(frontend) = self.process().replica.poll_view_wakeup() {
            self.wake_frontend(frontend);
        }
        Ok(messages)
    }

    /// Checks the invariants of consensus on the selected node, and looks for coverage points.
    fn check_replica(&mut self) -> Result<(), RunError> {
        let World { consensus, hashes, nodes, selected, .. } = self;
        let replica = &nodes[*selected].process.as_ref().expect("the process runs").replica;
        let committed = consensus.check(*selected, replica.raft()).map_err(RunError::Violation)?;
        consensus
            .check_configuration(*selected, replica.membership().conf_index(), replica.raft())
            .map_err(RunError::Violation)?;
        hashes.check(*selected, replica).map_err(RunError::Violation)?;
        if let Some(before) = committed {
            self.check_majority(&before).map_err(RunError::Violation)?;
        }
        self.check_stickiness().map_err(RunError::Violation)?;
        self.check_wal_reads()?;
        self.probe_event();
        Ok(())
    }

    /// Starts the next password job whose call is still open, unless one is running.
    fn start_password_job(&mut self) {
        let Process { threads, password_job: running @ None, .. } = self.process() else { return };
        let dispatcher = &mut threads[0].dispatcher;
        if let Some(job) = dispatcher.poll_password() {
            *running = Some(job);
            self.on_output(format_args!("a password job"));
            self.schedule_in_process(PASSWORD_TIME, ProcessEvent::Password);
        }
    }

    /// Runs the password job whose simulated time has passed, and continues its call.
    pub(super) fn complete_password_job(&mut self) -> Result<(), RunError> {
        let now = self.now();
        let Process { threads, password_job, replica, .. } = self.process();
        let result = password_job.take().expect("a password job is running").run(BCRYPT_COST, [0; 16]);
        threads[0].password_jobs += 1;
        Ok(threads[0].dispatcher.on_password(now, result, replica)?)
    }
}
