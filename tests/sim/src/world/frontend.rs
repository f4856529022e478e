//! A simulated frontend thread, which serves all watchers and half of the reads of a member.
//!
//! The thread accesses the store through a [`ReadView`]. Its iterations are events with a random delay, so it
//! often lags behind the replica thread.

use std::time::Duration;

use engine::replica::Event;
use engine::replica::view::ReadView;

use super::{Node, Process, ProcessEvent, RunError, World};
use crate::call::Request;
use crate::coverage::CoveragePoint;
use crate::serve::{CallStatus, CallTable};
use crate::watching;

/// The state of a frontend thread. An iteration is scheduled whenever the thread has work.
pub(super) struct Frontend {
    read_view: ReadView,
    calls: CallTable,
    watches: watching::WatchServer,
    /// Reads that have not been started yet.
    new_reads: Vec<u64>,
    /// Reads that have used up their budget and continue in the next iteration.
    yielded_reads: Vec<u64>,
    /// Whether an iteration is in the event queue.
    iteration_scheduled: bool,
}

impl Frontend {
    /// Creates the frontend thread of a process that has just started.
    pub fn new(read_view: ReadView, watches: watching::WatchServer) -> Frontend {
        let (new_reads, yielded_reads) = (Vec::new(), Vec::new());
        Frontend {
            read_view,
            calls: CallTable::default(),
            watches,
            new_reads,
            yielded_reads,
            iteration_scheduled: false,
        }
    }
}

impl World {
    /// Passes every second read to the frontend thread, if there is one. Returns whether this call was
    /// passed.
    pub(super) fn route_to_frontend(&mut self, call: u64, request: &Request) -> bool {
        let is_read = request.as_write().is_none() && !matches!(request, Request::Renew(_));
        let Some(frontend) = &mut self.process().frontend else { return false };
        let is_routed = is_read && call.is_multiple_of(2);
        if is_routed {
            frontend.new_reads.push(call);
            self.wake_frontend();
        }
        is_routed
    }

    /// Schedules an iteration of the frontend thread after a random delay of up to 2 ms, unless one is
    /// already scheduled.
    pub(super) fn wake_frontend(&mut self) {
        let Some(frontend) = &mut self.process().frontend else { return };
        if !std::mem::replace(&mut frontend.iteration_scheduled, true) {
            let after = [1, 30, 2_000][self.frontend_rng.below(3) as usize];
            let after = Duration::from_micros(1 + self.frontend_rng.below(after));
            self.schedule_in_process(after, ProcessEvent::Frontend);
        }
    }

    /// Runs one iteration of the selected node's frontend thread.
    pub(super) fn run_frontend_once(&mut self) -> Result<(), RunError> {
        let now = self.now();
        let checker = &self.checker;
        let request = |call: u64| checker.request(call as usize).clone();
        let Node { watch_clients, process, .. } = &mut self.nodes[self.selected];
        let Some(Process { frontend: Some(frontend), .. }) = process else { return Ok(()) };
        let Frontend { read_view, calls, watches, new_reads, yielded_reads, iteration_scheduled } = frontend;
        *iteration_scheduled = false;
        let mut status = Vec::new();
        let mut guard = read_view.pin();
        for call in new_reads.drain(..) {
            status.push((call, calls.begin_read(now, call, &request(call), &mut guard)?));
        }
        while let Some(event) = guard.poll_event() {
            match event {
                Event::Resume { call: watching::WATCH_LOAD_CALL } => {}
                Event::Resume { call } => {
                    status.push((call.0, calls.advance(call.0, &request(call.0), &mut guard)?));
                }
                Event::Failed { call, error } => status.push((call.0, calls.fail(call.0, error))),
                other => unreachable!("a read view never receives {other:?}"),
            }
        }
        for call in yielded_reads.drain(..) {
            status.push((call, calls.advance(call, &request(call), &mut guard)?));
        }
        watch_clients.run_once(now, watches, &mut guard)?.map_err(RunError::Violation)?;
        drop(guard);
        read_view.set_watermark(calls.oldest_pin().into_iter().chain(watches.oldest_pin(now)).min());
        let sent_requests = read_view.flush_requests();
        for (call, _) in status.extract_if(.., |(_, status)| matches!(status, CallStatus::Yielded)) {
            yielded_reads.push(call);
        }
        if !yielded_reads.is_empty() || read_view.has_events() {
            self.wake_frontend();
        }
        if !status.is_empty() {
            self.record_coverage(CoveragePoint::FrontendRead);
        }
        if sent_requests {
            self.record_coverage(CoveragePoint::FrontendRequest);
        }
        status.into_iter().for_each(|(call, status)| self.on_call_status(call, status));
        if sent_requests { self.run_once() } else { Ok(()) }
    }

    /// Makes the watch clients of the frontend thread read all available messages. Returns whether nothing
    /// remains to be delivered, or `None` if there is no frontend thread.
    pub(super) fn drain_frontend_watchers(&mut self) -> Result<Option<bool>, RunError> {
        let now = self.now();
        let Node { watch_clients, process, .. } = &mut self.nodes[self.selected];
        let Some(Process { frontend: Some(frontend), .. }) = process else { return Ok(None) };
        let Frontend { read_view, calls, watches, .. } = frontend;
        let drained =
            watch_clients.drain(now, watches, &mut read_view.pin())?.map_err(RunError::Violation)?;
        read_view.set_watermark(calls.oldest_pin().into_iter().chain(watches.oldest_pin(now)).min());
        if read_view.flush_requests() || read_view.has_events() {
            self.wake_frontend();
        }
        Ok(Some(drained))
    }
}
