//! The order of the steps in one event-loop iteration, which the server and the simulator share.
//!
//! The steps do no I/O. The *driver* is the event loop, and does its I/O between them. On the replica thread
//! an iteration is:
//!
//! 1. [`Dispatcher::advance_replica`]. The driver then sends the peer messages, so that the followers write
//!    in parallel with this member.
//! 2. [`Dispatcher::serve_replica`]. The driver then starts the replica's work and other jobs, and sends the
//!    [`Dispatcher::output`] of every connection that [`poll_dirty`](crate::Connections::poll_dirty) returns.
//! 3. [`Dispatcher::run_streams`], after which the driver sends output again. It repeats this step for as
//!    long as [`Dispatcher::can_run_streams`], because a grant can be larger than a connection's buffer.
//!    Large responses come last, so that they delay neither the WAL nor small responses.
//! 4. [`Dispatcher::finish_replica_iteration`], which returns when to run the next iteration.
//!
//! On a frontend thread, [`Dispatcher::serve_view`] replaces the first two steps and
//! [`Dispatcher::finish_view_iteration`] the last. While the replica is being replaced,
//! [`Dispatcher::serve_closed`] and [`Dispatcher::finish_iteration`] do.
//!
//! The driver passes the batches of [`forward`](crate::forward) in before the first step, and collects them
//! whenever it sends output.
//!
//! All steps take their budgets from the [`Scheduler`] that the store owns.

use std::time::Instant;

use engine::error::ApiError;
use engine::replica::view::{ReadStore, ReadView};
use engine::replica::{CallId, Event, Fatal, Replica};
use engine::types::Revision;
use net::h2::abuse;
use storage::sched::{Scheduler, Task, Wakeup};

use super::{Dispatcher, dispute, write_capacity};
use crate::calls::reads::Reads;
use crate::calls::resources::CallResources;
use crate::calls::table::{CallState, ReplyKind, Wait};
use crate::connections::Transport;
use crate::ids::ConnId;
use crate::limits::writes::WriteQueue;

/// The units of work that the writes which have waited for their turn may take in one iteration.
const QUEUED_WRITES_UNITS_MAX: u64 = 64 << 10;

impl Dispatcher {
    /// Begins an iteration on the replica thread: proposes new and waiting writes, and applies committed
    /// ones.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal`] if stored data is corrupt or a committed entry cannot be decoded.
    pub fn advance_replica(&mut self, now: Instant, replica: &mut Replica) -> Result<(), Fatal> {
        self.handle_local_input(now, replica)?;
        let (capacity, timeout) = (write_capacity(replica), replica.config().request_timeout);
        let used_units_max = self.units.steps + QUEUED_WRITES_UNITS_MAX;
        while self.units.steps < used_units_max
            && let Some((call_key, has_expired)) = self.writes.pop(now, capacity, timeout)
        {
            let outcome = if has_expired { Err(ApiError::DeadlineExceeded) } else { Ok(None) };
            self.resume_call(now, call_key, outcome, replica)?;
        }
        if replica.store().awaits_reclaim() {
            replica.retention_mut().set_oldest_pin(self.oldest_pin(now));
        }
        replica.writes_mut().cancel_abandoned(|call| self.open.has_ended(call));
        replica.advance(now)
    }

    /// Continues scans and watches, and turns the replica's events into responses.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal`] if stored data that a call needs is corrupt.
    pub fn serve_replica(&mut self, now: Instant, replica: &mut Replica) -> Result<(), Fatal> {
        self.open.charge_partial_response(replica);
        let partial = replica.writes_mut().partial_write();
        let client = match partial.and_then(|partial| self.open.resources.calls.find_wait(partial.call?)) {
            Some(Wait::Outcome(_, ReplyKind::Write(charges))) => Some(charges.client),
            _ => None,
        };
        self.writes.on_applying(now, partial, client);
        while let Some(revision) = replica.writes_mut().poll_late_revision() {
            self.unreported.insert(revision);
        }
        self.serve_reads(now, replica)?;
        while let Some(event) = replica.poll_event() {
            replica.scheduler().discard_sample();
            self.on_event(now, event, replica)?;
        }
        self.retry_loads(now, replica)?;
        while let Some(call_key) = self.passwords.poll_displaced() {
            self.open.reject(call_key, abuse::PASSWORD_QUEUE_FULL);
        }
        Ok(())
    }

    /// Ends an iteration on the replica thread. It comes after all output, because producing output can cause
    /// cache misses and so give the replica new work.
    pub fn finish_replica_iteration(&mut self, replica: &mut Replica) -> Wakeup {
        let wakeup = self.finish_iteration(replica.scheduler()).min(replica.next_wakeup());
        wakeup.or_now(self.writes.is_ready(write_capacity(replica)))
    }

    /// Begins an iteration on the replica thread while `replica` is closed and must not be advanced.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal`] if stored data that a call needs is corrupt.
    pub fn serve_closed(&mut self, now: Instant, replica: &mut Replica) -> Result<(), Fatal> {
        replica.scheduler().begin(now, 0);
        self.handle_local_input(now, replica)?;
        self.shedding.advance(now, &replica.status(), self.is_suspended, &mut self.open);
        self.open.balance_memory();
        Ok(())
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
        self.handle_local_input(now, &mut pinned)?;
        while let Some(event) = pinned.poll_event() {
            pinned.scheduler().discard_sample();
            self.on_event(now, event, &mut pinned)?;
        }
        self.retry_loads(now, &mut pinned)?;
        self.serve_reads(now, &mut pinned)
    }

    /// Ends an iteration on a frontend thread. It tells the replica thread which revisions are still being
    /// read, and for which writes it must wake this thread.
    ///
    /// The driver must then wake the replica thread if [`ReadView::flush_requests`] returns true.
    pub fn finish_view_iteration(&mut self, now: Instant, view: &mut ReadView) -> Wakeup {
        let wakeup = self.finish_iteration(view.scheduler());
        view.set_watermark(self.oldest_pin(now));
        let may_have_missed_update = view.set_interest(self.open.resources.watches.interest());
        wakeup.or_now(may_have_missed_update || view.has_events())
    }

    /// Returns when a frontend thread needs an iteration for the timers that [`Dispatcher::finish_view_iteration`]
    /// leaves out, because they may be late by a fraction of a second. [`Wakeup::Now`] asks for regular iterations.
    ///
    /// The result holds until the thread is woken. A suspended dispatcher always needs regular iterations.
    pub fn next_tick(&mut self, now: Instant, store: &impl ReadStore) -> Wakeup {
        let (status, revision) = (store.status(), store.view().revision);
        // Readers and watchers that hold up reclaim have time limits.
        let is_behind = self.oldest_pin(now).is_some_and(|pinned| pinned < revision);
        let is_serving = status.leader.is_some() && status.shedding.is_none();
        let needs_ticks = is_behind || !is_serving || self.open.connections.admission().needs_ticks();
        self.open.resources.watches.next_tick().or_now(needs_ticks)
    }

    /// Reports the dispatcher's backlog to the scheduler, and returns when the dispatcher or the scheduler
    /// needs the next iteration.
    pub fn finish_iteration(&mut self, scheduler: &mut Scheduler) -> Wakeup {
        scheduler.set_waiting_calls(Task::Scan, self.reads.ready_count());
        scheduler.set_backlog(Task::WatchMatch, self.open.resources.watches.has_more());
        self.responder.report_backlog(scheduler);
        self.open.connections.allow_large_responses();
        scheduler
            .next_wakeup()
            .min(self.open.resources.watches.next_wakeup())
            .min(self.open.connections.admission().next_wakeup())
            .or_now(self.has_retried_loads && self.open.resources.calls.loads.has_waiting())
            .or_now(self.can_resume() || self.open.is_closing() || self.open.connections.has_pending_work())
    }

    /// Returns whether the next iteration continues paused connections or postponed calls. A congested frontend thread
    /// does not, and is woken when the replica thread has taken a batch.
    fn can_resume(&self) -> bool {
        self.open.connections.admission().cpu.has_waiting() && !self.open.resources.is_congested()
    }

    /// Returns the oldest revision that a scan, a streamed response or a watcher still needs. It first aborts
    /// the responses that their clients have stopped reading.
    pub fn oldest_pin(&mut self, now: Instant) -> Option<Revision> {
        self.reads.oldest_pin(now, &mut self.open)
    }

    /// Returns whether scans, watch matching, postponed work or local calls have work left, even if it must wait for
    /// a grant.
    pub fn has_pending_work(&self) -> bool {
        self.reads.ready_count() > 0
            || self.can_resume()
            || self.open.resources.watches.has_more()
            || self.open.connections.local().has_pending_work()
    }

    /// Returns whether [`Dispatcher::run_streams`] would give a turn to any call.
    pub fn can_run_streams(&self, scheduler: &Scheduler) -> bool {
        self.responder.can_run(scheduler)
    }

    /// Produces the output of local and forwarded calls, and gives turns to the waiting calls until the
    /// scheduler's grants are used up. Their connections are then dirty.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal`] if stored data that a response needs is corrupt.
    pub fn run_streams(&mut self, store: &mut impl ReadStore) -> Result<(), Fatal> {
        self.responder.run(&mut self.open, store)
    }

    /// Serves the requests that local calls have sent, and cancels the calls that have been dropped. Every
    /// iteration begins with this step, which also gives the clients new shares of the event loop, continues the
    /// calls that have waited for one, and sets the end time of the calls that complete in it.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal`] if stored data that a call needs is corrupt.
    pub fn handle_local_input(&mut self, now: Instant, store: &mut impl ReadStore) -> Result<(), Fatal> {
        let is_congested = self.open.resources.is_congested();
        self.open.connections.begin_iteration(now, is_congested);
        self.open.continue_closing();
        self.resume_waiting_work(now, store)?;
        for _ in 0..self.open.connections.local().ready_count() {
            let Some(conn) = self.open.connections.local_mut().poll_ready() else { break };
            let Some(Transport::Local(server, _)) = self.open.connections.server(conn) else { continue };
            // The memory that the caller adds while the call is paused must be accounted too.
            server.on_polled();
            if server.is_dropped() {
                self.open.close(conn);
            } else {
                self.handle_input(now, conn, &mut &[][..], store)?
                    .expect("only HTTP/2 connections have connection errors");
            }
        }
        Ok(())
    }

    /// Retries the calls that have waited for the earlier loads of their clients.
    #[inline]
    fn retry_loads(&mut self, now: Instant, store: &mut impl ReadStore) -> Result<(), Fatal> {
        self.has_retried_loads = false;
        if self.open.resources.calls.loads.has_waiting() {
            for call in self.open.resources.calls.loads.take_due() {
                self.has_retried_loads = true;
                self.on_event(now, Event::Resume { call }, store)?;
            }
        }
        Ok(())
    }

    /// Continues the scans and the watches, and responds to the calls for which reclaim has finished. While the
    /// member sends its clients elsewhere, it first ends the calls that would wait for a long time. It also continues the
    /// calls that have waited for the member's start.
    fn serve_reads(&mut self, now: Instant, store: &mut impl ReadStore) -> Result<(), Fatal> {
        self.respond_to_reclaim_waiters(now, store);
        let status = store.status();
        self.shedding.advance(now, &status, self.is_suspended, &mut self.open);
        if let Some(claimant) = status.claimant.filter(|_| !self.is_disputed) {
            dispute::end_streams(claimant, &mut self.open);
        }
        self.is_disputed = status.claimant.is_some();
        if let Some(revision) = status.urgent_compaction {
            self.reads.set_urgent_compaction(now, revision, &mut self.open);
        }
        while let Some((call_key, reply)) = self.reads.poll(now, &mut self.open, store)? {
            self.counters.operations.count_read(&reply);
            self.deliver(call_key, reply, store);
        }
        if !self.is_suspended {
            if self.startup != status.startup {
                self.startup = status.startup;
                let is_early = |state: &mut CallState| match state {
                    CallState::AwaitingAuth(stream) => stream.is_early,
                    state => matches!(state, CallState::Suspended(_)),
                };
                for call_key in self.open.resources.calls.select(is_early) {
                    self.resume_call(now, call_key, Ok(None), store)?;
                }
            }
            self.open.resources.watches.advance(now, store)?;
            self.open.check_leader(now, self.config.no_leader_timeout, store);
            self.open.end_denied_watches(now);
            self.open.wake_watches();
        }
        // Another thread may have exceeded the limit while this one has the largest client.
        self.open.balance_memory();
        Ok(())
    }

    pub(super) fn respond_to_reclaim_waiters(&mut self, now: Instant, store: &mut impl ReadStore) {
        for (call_key, reply) in Reads::take_reclaimed(now, &mut self.open.resources.calls, store) {
            self.deliver(call_key, reply, store);
        }
        if let CallResources { calls, auditor: Some(auditor), .. } = &mut self.open.resources {
            calls.awaiting_reclaim().for_each(|(call_key, _)| auditor.on_pending(call_key));
        }
    }

    /// Ends the calls that wait for the replica thread, if the member sheds its clients. A frontend thread calls
    /// this regularly while that thread is blocked.
    pub fn on_replica_blocked(&mut self) {
        self.shedding.end_forwarded_calls(&mut self.open);
    }

    /// Stops using the store, which a Raft snapshot is about to replace, but keeps the connections open.
    /// Every call that waits for the replica or refers to the store's records fails with
    /// [`ApiError::Reopening`]. The caller must pass no further events from the old store.
    ///
    /// A *suspended* dispatcher reads nothing from the index or the history, and gives the replica no work.
    /// New calls wait in the call table, where they are charged to their client and end at their deadline,
    /// unless they are health checks or the member sends its clients elsewhere.
    /// Watch streams stay open but send nothing. An open stream that asks for a new watcher is ended.
    pub fn suspend(&mut self) {
        self.open.interrupt(std::mem::replace(&mut self.is_suspended, true));
        self.reads.clear();
        self.writes = WriteQueue::new(self.config.input_units);
    }

    /// Returns whether [`Dispatcher::suspend`] has been called and the dispatcher has not resumed since.
    pub fn is_suspended(&self) -> bool {
        self.is_suspended
    }

    /// Continues the watchers in the new `store`, and serves the calls that have waited. If the store is
    /// quarantined or unverified, they all fail instead.
    ///
    /// Returns `false` if data must be loaded first. The load has been started, and the caller tries again.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal`] if stored data that a call needs is corrupt.
    pub fn resume(&mut self, now: Instant, store: &mut impl ReadStore) -> Result<bool, Fatal> {
        let is_waiting =
            |state: &mut CallState| matches!(state, CallState::Suspended(_) | CallState::AwaitingAuth(_));
        if let Some(error) = store.status().rejection() {
            self.open.end_where(error, |state| is_waiting(state) || matches!(state, CallState::Watch(_)));
        }
        if let Err(miss) = self.open.resources.watches.resume(now, store) {
            return store.fetch(&miss, CallId::DETACHED).map(|()| false);
        }
        self.is_suspended = false;
        for call_key in self.open.resources.calls.select(is_waiting) {
            self.resume_call(now, call_key, Ok(None), store)?;
        }
        Ok(true)
    }

    /// Starts a graceful shutdown of all client connections, and ends the calls that would not finish: the `Watch`,
    /// `LeaseKeepAlive` and `Health/Watch` streams, and the calls that wait for a new store. New ones are refused.
    pub fn shutdown(&mut self, now: Instant) {
        self.is_stopping = true;
        self.open.end_where(ApiError::Stopped, |state| {
            use CallState::{AwaitingAuth, HealthWatch, KeepAlive, Suspended, Watch};
            matches!(state, Watch(_) | KeepAlive(_) | HealthWatch(_) | AwaitingAuth(_) | Suspended(_))
        });
        let conns: Vec<ConnId> = self.open.connections.iter().map(|(conn, _)| conn).collect();
        conns.into_iter().for_each(|conn| self.open.connections.shutdown(now, conn));
    }
}
