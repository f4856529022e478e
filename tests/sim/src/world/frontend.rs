//! The event loop of a simulated frontend thread, which serves clients from a [`ReadView`].
//!
//! Each iteration is an event with a random delay, so the thread often lags behind the replica thread. As in the
//! server, it runs only when a client has written to it, when the replica thread wakes it, and on a slow timer.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use engine::replica::view::ReadView;
use service::ConnId;
use service::forward::{Batch, RequestBatch, ResponseBatch};
use storage::sched::Wakeup;

use super::{Process, ProcessEvent, RunError, World};
use crate::coverage::CoveragePoint;
use crate::scheduler_checker::SchedulerChecker;
use crate::service_thread::ServiceThread;

/// The time between two ticks of a frontend thread, apart from the random delay. The server's idle threads skip some.
const TICK_INTERVAL: Duration = Duration::from_millis(250);

/// The capacity of each queue between a frontend thread and the replica thread. It is smaller than in the
/// server, so that the queues are sometimes full.
const QUEUED_BATCHES_MAX: usize = 2;

/// The state of a frontend thread, apart from its dispatcher and its connections.
pub(super) struct Frontend {
    read_view: ReadView,
    /// The ID of this thread in the replica thread's dispatcher.
    conn: ConnId,
    /// The batches that the replica thread has not handled completely, oldest first.
    requests: VecDeque<RequestBatch>,
    /// The batches that this thread has not handled, oldest first.
    responses: VecDeque<ResponseBatch>,
    /// Whether the replica thread has asked this thread to suspend its dispatcher.
    pub must_suspend: bool,
    /// The view of a new replica, with which this thread must resume its dispatcher.
    pub new_view: Option<ReadView>,
    /// Whether the view has been replaced and the dispatcher has not resumed yet.
    is_resuming: bool,
    /// Whether an iteration is in the event queue.
    iteration_scheduled: bool,
    /// The simulated time of the last timer tick.
    ticked_at: Duration,
}

impl Frontend {
    /// Creates a frontend thread of a process that has just started.
    pub(super) fn new(read_view: ReadView, conn: ConnId) -> Frontend {
        Frontend {
            read_view,
            conn,
            requests: VecDeque::new(),
            responses: VecDeque::new(),
            must_suspend: false,
            new_view: None,
            is_resuming: false,
            iteration_scheduled: false,
            ticked_at: Duration::ZERO,
        }
    }
}

/// Moves batches from `poll` to `queue` while it has room. Returns whether it has moved any.
fn fill<T>(queue: &mut VecDeque<Batch<T>>, mut poll: impl FnMut(&mut Batch<T>) -> bool) -> bool {
    let (len_before, mut batch) = (queue.len(), Batch::default());
    while queue.len() < QUEUED_BATCHES_MAX && poll(&mut batch) {
        queue.push_back(std::mem::take(&mut batch));
    }
    queue.len() > len_before
}

impl World {
    /// Passes the batches from the frontend threads to the replica thread's dispatcher, as far as it takes them.
    pub(super) fn receive_requests(&mut self) -> Result<(), RunError> {
        let now = self.now();
        let Process { frontends, threads, replica, .. } = self.process();
        for Frontend { conn, requests, .. } in frontends {
            while let Some(batch) = requests.front_mut() {
                threads[0].dispatcher.handle_requests(now, *conn, batch, replica)?;
                if requests.pop_front_if(|batch| batch.is_empty()).is_none() {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Sends the replica thread's responses to the frontend threads, and wakes those that have work. Returns
    /// whether the replica thread can now take requests that it has left in a queue.
    pub(super) fn send_responses(&mut self) -> bool {
        let mut has_requests = false;
        for index in 0..self.process().frontends.len() {
            let Process { frontends, threads, .. } = self.process();
            let (Frontend { conn, requests, responses, .. }, dispatcher) =
                (&mut frontends[index], &mut threads[0].dispatcher);
            let has_sent = fill(responses, |batch| dispatcher.connections_mut().poll_responses(*conn, batch));
            has_requests |= !requests.is_empty() && dispatcher.connections().wants_input(*conn);
            let thread = &mut threads[index + 1];
            let can_send = requests.len() < QUEUED_BATCHES_MAX && thread.dispatcher.has_requests();
            if has_sent || can_send || thread.has_input() {
                self.wake_frontend(index);
            }
        }
        has_requests
    }

    /// Schedules an iteration of the frontend thread `index` after a random delay of up to 2 ms, unless one is
    /// already scheduled.
    pub(super) fn wake_frontend(&mut self, index: usize) {
        if !std::mem::replace(&mut self.process().frontends[index].iteration_scheduled, true) {
            let after = [1, 30, 2_000][self.service_rng.below(3) as usize];
            let after = if self.settings.is_for_fairness { 5 } else { after };
            let after = Duration::from_micros(1 + self.service_rng.below(after));
            self.schedule_in_process(after, ProcessEvent::Frontend(index));
        }
    }

    /// Runs the timers of the frontend threads whose tick is due.
    pub(super) fn tick_frontends(&mut self) {
        let (now, time) = (self.now(), self.now);
        for index in 0..self.process().frontends.len() {
            let Process { frontends, threads, .. } = self.process();
            if time >= frontends[index].ticked_at + TICK_INTERVAL {
                frontends[index].ticked_at = time;
                threads[index + 1].handle_timeouts(now);
                self.wake_frontend(index);
            }
        }
    }

    /// Runs one iteration of the selected node's frontend thread `index`. Returns whether the replica thread
    /// must run next.
    pub(super) fn run_frontend_once(&mut self, index: usize) -> Result<bool, RunError> {
        let now = self.now();
        let Process { frontends, threads, .. } = self.process();
        let was_blocked = threads[0].dispatcher.connections().has_responses(frontends[index].conn);
        let (frontend, thread) = (&mut frontends[index], &mut threads[index + 1]);
        frontend.iteration_scheduled = false;
        thread.read_sockets(now, &mut frontend.read_view.pin())?;
        // A suspension can end below, before the responses to these requests are sent.
        if thread.dispatcher.is_suspended() {
            thread.sockets.values_mut().for_each(|socket| socket.may_be_interrupted = true);
        }

        let dispatcher = &mut thread.dispatcher;
        frontend.responses.drain(..).for_each(|mut batch| dispatcher.handle_responses(now, &mut batch));
        let must_suspend = std::mem::take(&mut frontend.must_suspend);
        if must_suspend {
            dispatcher.suspend();
            frontend.is_resuming = false;
        }
        if let Some(view) = frontend.new_view.take() {
            frontend.read_view = view;
            frontend.is_resuming = true;
            thread.scheduler_checker = SchedulerChecker::default();
        }
        let view = &mut frontend.read_view;
        if frontend.is_resuming {
            frontend.is_resuming = !dispatcher.resume(now, &mut view.pin())?;
        }
        let mut wakeup = run_steps(now, thread, view)?;
        if !thread.has_input() && thread.sleep_checker.begin_probe(now, wakeup) {
            wakeup = run_steps(now, thread, view)?;
            thread.sleep_checker.end_probe().map_err(RunError::Violation)?;
        }
        let sent_requests = view.flush_requests();
        let has_forwarded = fill(&mut frontend.requests, |batch| thread.dispatcher.poll_requests(batch));
        if sent_requests {
            self.record_coverage(CoveragePoint::FrontendRequest);
        }
        self.deliver_to_clients(index + 1)?;
        match wakeup.or_now(self.process().threads[index + 1].has_input()) {
            Wakeup::Now => self.wake_frontend(index),
            Wakeup::At(due) => self.schedule_in_process(self.time_until(due), ProcessEvent::Frontend(index)),
            Wakeup::Never => {}
        }
        Ok(sent_requests || has_forwarded || was_blocked || must_suspend)
    }
}

/// Runs the steps of a frontend thread's iteration that follow the input, and returns when they need the next one.
fn run_steps(now: Instant, thread: &mut ServiceThread, view: &mut ReadView) -> Result<Wakeup, RunError> {
    thread.dispatcher.serve_view(now, view)?;
    thread.write_sockets(now, &mut view.pin())?;
    let wakeup = thread.dispatcher.finish_view_iteration(now, view);
    thread.scheduler_checker.check(now, view.scheduler(), wakeup).map_err(RunError::Violation)?;
    Ok(wakeup)
}
