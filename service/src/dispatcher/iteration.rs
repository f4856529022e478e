//! The order of the steps in one event-loop iteration, which the server and the simulator share.
//!
//! The steps do no I/O. The *driver* is the event loop, and does its I/O between them. On the replica thread
//! an iteration is:
//!
//! 1. [`Dispatcher::advance_replica`]. The driver then sends the peer messages, so that the followers write
//!    in parallel with this member.
//! 2. [`Dispatcher::serve_replica`]. The driver then starts the replica's work and other jobs, and sends the
//!    [`Dispatcher::output`] of every connection that [`Dispatcher::poll_dirty`] returns.
//! 3. [`Dispatcher::run_streams`], after which the driver sends output again. It repeats this step for as
//!    long as [`Dispatcher::can_run_streams`], because a grant can be larger than a connection's buffer. Large
//!    responses come last, so that they delay neither the WAL nor small responses.
//! 4. [`Dispatcher::finish_replica_iteration`], which returns when to run the next iteration.
//!
//! On a frontend thread, [`Dispatcher::serve_view`] replaces the first two steps and
//! [`Dispatcher::finish_view_iteration`] the last. While the replica is being replaced,
//! [`Dispatcher::serve_closed`] and [`Dispatcher::finish_iteration`] do.
//!
//! The driver passes the batches of [`forward`](super::forward) in before the first step, and collects them
//! whenever it sends output.
//!
//! All steps take their budgets from the [`Scheduler`] that the store owns.

use std::time::Instant;

use engine::replica::view::{ReadStore, ReadView};
use engine::replica::{Fatal, Replica};
use engine::sched::{Scheduler, Task, Wakeup};

use super::Dispatcher;

impl Dispatcher {
    /// Begins an iteration on the replica thread: proposes new writes and applies committed ones.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal`] if stored data is corrupt or a committed entry cannot be decoded.
    pub fn advance_replica(&mut self, now: Instant, replica: &mut Replica) -> Result<(), Fatal> {
        self.begin_iteration(now, replica)?;
        if replica.needs_oldest_pin() {
            replica.set_oldest_pin(self.oldest_pin(now));
        }
        replica.advance(now)
    }

    /// Continues scans and watches, and turns the replica's events into responses.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal`] if stored data that a call needs is corrupt.
    pub fn serve_replica(&mut self, now: Instant, replica: &mut Replica) -> Result<(), Fatal> {
        self.charge_partial_response(replica);
        self.run_scans(now, replica)?;
        self.run_watches(now, replica)?;
        while let Some(event) = replica.poll_event() {
            self.on_event(now, event, replica)?;
        }
        Ok(())
    }

    /// Ends an iteration on the replica thread. It comes after all output, because producing output can cause
    /// cache misses and so give the replica new work.
    pub fn finish_replica_iteration(&mut self, replica: &mut Replica) -> Wakeup {
        self.finish_iteration(replica.scheduler()).min(replica.next_wakeup())
    }

    /// Begins an iteration on the replica thread while `replica` is closed and must not be advanced.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal`] if stored data that a call needs is corrupt.
    pub fn serve_closed(&mut self, now: Instant, replica: &mut Replica) -> Result<(), Fatal> {
        replica.scheduler().begin(now, 0);
        self.begin_iteration(now, replica)
    }

    /// Begins an iteration on a frontend thread: continues reads and watches on the latest version.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal`] if stored data that a call needs is corrupt.
    pub fn serve_view(&mut self, now: Instant, view: &mut ReadView) -> Result<(), Fatal> {
        // This thread writes no WAL, so it has no writes to yield to.
        view.scheduler().begin(now, 0);
        let mut pinned = view.pin();
        self.begin_iteration(now, &mut pinned)?;
        while let Some(event) = pinned.poll_event() {
            self.on_event(now, event, &mut pinned)?;
        }
        self.run_scans(now, &mut pinned)?;
        self.run_watches(now, &mut pinned)
    }

    /// Ends an iteration on a frontend thread. It tells the replica thread which revisions are still being
    /// read, and whether there are watchers for which it must wake this thread after each write.
    ///
    /// The driver must then wake the replica thread if [`ReadView::flush_requests`] returns true.
    pub fn finish_view_iteration(&mut self, now: Instant, view: &mut ReadView) -> Wakeup {
        let wakeup = self.finish_iteration(view.scheduler());
        view.set_watermark(self.oldest_pin(now));
        let may_have_missed_update = view.set_wake_on_publish(self.watch_counts().0.watchers > 0);
        wakeup.or_now(may_have_missed_update || view.has_events())
    }

    /// Reports the dispatcher's backlog to the scheduler, and returns when the dispatcher or the scheduler
    /// needs the next iteration.
    pub fn finish_iteration(&mut self, scheduler: &mut Scheduler) -> Wakeup {
        scheduler.set_waiting_calls(Task::Scan, self.scans.len());
        scheduler.set_backlog(Task::WatchMatch, self.watches.has_more && !self.is_suspended);
        self.send_queues.report_backlog(scheduler);
        scheduler.next_wakeup().or_now(self.has_dirty() || self.local.has_pending_work())
    }

    /// Returns whether scans, watch matching or local calls have work left, even if it must wait for a grant.
    pub fn has_pending_work(&self) -> bool {
        !self.scans.is_empty() || self.watches.has_more || self.local.has_pending_work()
    }

    /// Sets the end time of the calls that complete in this iteration, and serves new local calls.
    fn begin_iteration(&mut self, now: Instant, store: &mut impl ReadStore) -> Result<(), Fatal> {
        self.call_stats.advance(now);
        self.handle_local_input(now, store)
    }
}
