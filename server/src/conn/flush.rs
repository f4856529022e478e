//! Sends the output of HTTP/2 connections, and shares the available time among streamed responses.
//!
//! At the end of each event-loop iteration, every connection with new output is flushed once, so all of its
//! responses leave in one send. Ordinary responses are never held back.
//!
//! A *streamed response*, such as a large range or a snapshot, is produced while it is being sent and could
//! occupy the thread for a long time. Each iteration therefore has a time budget for streamed responses, and
//! each connection may produce one *quantum* of bytes at a time. A connection that has used its quantum joins
//! the *send queue*, which is served round robin with the time that is left.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use engine::replica::Fatal;
use engine::replica::view::StoreHandle;
use net::h2::abuse;

use super::socket::{Http2Socket, SendOutcome};
use super::table::ConnTable;
use crate::context::{BulkShare, LoopState, ThreadContext};

/// Bounds of the time that one iteration spends on streamed responses. Within them, the budget is a third of
/// the time since the previous iteration, which leaves the rest for small requests. A write needs two or
/// three iterations, and can be delayed by this much in each.
const SEND_TIME: RangeInclusive<Duration> = Duration::from_micros(250)..=Duration::from_millis(1);

/// Approximate throughput of streamed responses, used to convert the time budget to bytes.
const SENT_BYTES_PER_MICROSECOND: usize = 512;

/// Bounds of the quantum. A smaller send is not worth a system call, and a connection never buffers more than
/// the upper bound.
const QUANTUM_BYTES: RangeInclusive<usize> = 64 << 10..=256 << 10;

/// The quantum while bulk work is paused. It is enough for one or two watch events.
const PAUSED_QUANTUM_BYTES: usize = 8 << 10;

/// Flushes the connections of one thread and owns its send queue.
pub(super) struct Flusher<S> {
    context: Rc<ThreadContext<S>>,
    send_queue: RefCell<VecDeque<Rc<Http2Socket>>>,
    /// Number of calls of [`Flusher::flush`] so far, which is the number of event-loop iterations.
    iteration: Cell<u64>,
    iteration_started_at: Cell<Instant>,
    /// The quantum of the current iteration, in bytes.
    send_quantum: Cell<usize>,
    /// The part of the current iteration's time budget that is left for the send queue.
    send_time: Cell<Duration>,
}

impl<S: StoreHandle> Flusher<S> {
    pub fn new(context: Rc<ThreadContext<S>>) -> Flusher<S> {
        Flusher {
            context,
            send_queue: RefCell::default(),
            iteration: Cell::new(0),
            iteration_started_at: Cell::new(Instant::now()),
            send_quantum: Cell::new(*QUANTUM_BYTES.start()),
            send_time: Cell::default(),
        }
    }

    pub fn iteration(&self) -> u64 {
        self.iteration.get()
    }

    /// Returns whether any connection is in the send queue.
    pub fn has_queued(&self) -> bool {
        !self.send_queue.borrow().is_empty()
    }

    fn enqueue(&self, socket: &Rc<Http2Socket>) {
        if !socket.is_queued.replace(true) {
            self.send_queue.borrow_mut().push_back(Rc::clone(socket));
        }
    }

    /// Closes the connections that the dispatcher has evicted to free memory, then flushes every connection
    /// with new output and updates its timer. The local calls together get one quantum. `now` is the start of
    /// the current iteration.
    pub fn flush(
        self: &Rc<Self>,
        now: Instant,
        state: &mut LoopState<S>,
        table: &mut ConnTable,
        share: BulkShare,
    ) -> Result<(), Fatal> {
        while let Some(conn) = state.dispatcher.poll_evicted() {
            // A request of the JSON gateway is a local call, which has no socket of its own.
            let socket = table.get(conn);
            self.context
                .rejections
                .record(abuse::MEMORY_FULL_ALL, socket.as_ref().and_then(|socket| socket.remote));
            if let Some(socket) = socket {
                socket.close_after_flush();
            }
        }
        let dirty = self.take_dirty(state, table);
        self.iteration.update(|iteration| iteration + 1);
        let since_last = now.saturating_duration_since(self.iteration_started_at.replace(now));
        let senders = dirty.len() + self.send_queue.borrow().len();
        let (quantum, send_time) = send_budget(since_last, senders, share);
        let deadline = Instant::now() + send_time;
        let mut time_left = send_time;
        for socket in dirty {
            // While there is time left, a streamed response that has just started, or whose client has just
            // opened its flow-control window, gets its quantum without waiting in the queue.
            let may_stream = !socket.is_queued.get() && !time_left.is_zero();
            if self.flush_one(&socket, state, if may_stream { quantum } else { 0 })? > 0 {
                self.context.yield_to_disk();
                time_left = deadline.saturating_duration_since(Instant::now());
            }
        }
        state.dispatcher.flush_local_calls(&mut state.store.pin(), quantum)?;
        self.send_quantum.set(quantum);
        self.send_time.set(time_left);
        Ok(())
    }

    /// Returns the connections that must be flushed now. A connection in the send queue is included only if
    /// it has output that is ready and is not left over from a full socket.
    fn take_dirty(&self, state: &mut LoopState<S>, table: &mut ConnTable) -> Vec<Rc<Http2Socket>> {
        let dispatcher = &mut state.dispatcher;
        let mut dirty = Vec::new();
        while let Some(conn) = dispatcher.poll_dirty() {
            if let Some(due) = dispatcher.next_timeout(conn) {
                table.arm_timer(conn, due);
            }
            let Some(socket) = table.get(conn) else { continue };
            if socket.has_more_output() {
                self.enqueue(socket);
            }
            if !socket.is_queued.get() || dispatcher.has_output(conn) && !socket.has_leftover_output.get() {
                dirty.push(Rc::clone(socket));
            }
        }
        dirty
    }

    /// Gives one quantum to each connection in the send queue, in order, until this iteration's time budget
    /// is used up. At least one connection is served.
    pub fn drain_send_queue(self: &Rc<Self>, state: &mut LoopState<S>) -> Result<(), Fatal> {
        let deadline = Instant::now() + self.send_time.get();
        loop {
            let Some(socket) = self.send_queue.borrow_mut().pop_front() else { return Ok(()) };
            socket.is_queued.set(false);
            // Leftover output is about as large as a quantum, so it takes the place of one.
            let quantum = if socket.has_leftover_output.get() { 0 } else { self.send_quantum.get() };
            self.flush_one(&socket, state, quantum)?;
            self.context.yield_to_disk();
            if Instant::now() >= deadline {
                return Ok(());
            }
        }
    }

    /// Sends a connection's output, with at most `quantum` new bytes of streamed responses, and returns how
    /// much of the quantum was used. If the socket is full, a new task waits until it is writable.
    fn flush_one(
        self: &Rc<Self>,
        socket: &Rc<Http2Socket>,
        state: &mut LoopState<S>,
        quantum: usize,
    ) -> Result<usize, Fatal> {
        if socket.is_blocked.get() {
            return Ok(0);
        }
        if self.try_send(socket, state, quantum)? == SendOutcome::SocketFull {
            socket.is_blocked.set(true);
            self.context.runtime.spawn_local(Rc::clone(self).wait_until_writable(Rc::clone(socket)));
        } else if socket.is_closing()
            || self.context.is_draining.get() && state.dispatcher.is_drained(socket.id)
        {
            socket.shutdown();
        }
        Ok(quantum.saturating_sub(socket.quantum_left()))
    }

    /// Sends as much as the socket accepts now, without asking to be woken when it accepts more.
    pub fn try_send(
        &self,
        socket: &Http2Socket,
        state: &mut LoopState<S>,
        quantum: usize,
    ) -> Result<SendOutcome, Fatal> {
        socket.send(&mut Context::from_waker(Waker::noop()), state, self.iteration.get(), quantum)
    }

    /// Retries a send that found the socket full. If it is still full, waits until it is writable and then
    /// puts the connection in the send queue.
    async fn wait_until_writable(self: Rc<Self>, socket: Rc<Http2Socket>) {
        // If the client reads as fast as the server writes, the socket is writable again by now. Without this
        // yield, this task and the event loop could alternate without ever polling for I/O, and completed WAL
        // writes would go unnoticed.
        self.context.runtime.yield_to_io().await;
        let mut was_full = false;
        let waited = poll_fn(|context| {
            // Do not send on wake-up. Many sockets can become writable at once, and sending to all of them
            // would delay every other request. The send queue limits that time.
            if was_full {
                return Poll::Ready(Ok(()));
            }
            match socket.send(context, &mut self.context.state.borrow_mut(), self.iteration.get(), 0) {
                Ok(SendOutcome::SocketFull) => {
                    was_full = true;
                    Poll::Pending
                }
                Ok(SendOutcome::Done) => Poll::Ready(Ok(())),
                Err(fatal) => Poll::Ready(Err(fatal)),
            }
        });
        if let Err(fatal) = waited.await {
            self.context.exit_fatal(&fatal);
        }
        socket.is_blocked.set(false);
        if was_full {
            socket.has_leftover_output.set(true);
            self.enqueue(&socket);
        }
        if socket.is_closing() {
            socket.shutdown();
        }
        self.context.wake();
    }
}

/// Returns the quantum in bytes and the time budget for an iteration in which `senders` connections have
/// output.
fn send_budget(since_last_iteration: Duration, senders: usize, share: BulkShare) -> (usize, Duration) {
    match share {
        BulkShare::Full => {
            let time = (since_last_iteration / 3).clamp(*SEND_TIME.start(), *SEND_TIME.end());
            let bytes = time.as_micros() as usize * SENT_BYTES_PER_MICROSECOND / senders.max(1);
            (bytes.clamp(*QUANTUM_BYTES.start(), *QUANTUM_BYTES.end()), time)
        }
        BulkShare::Reduced => (*QUANTUM_BYTES.start() / 2, *SEND_TIME.start() / 4),
        BulkShare::Paused => (PAUSED_QUANTUM_BYTES, *SEND_TIME.start() / 2),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn send_budget_shrinks_with_more_senders_and_when_writes_have_priority() {
        let micros = Duration::from_micros;
        assert_eq!(send_budget(micros(9_000), 1, BulkShare::Full), (256 << 10, micros(1_000)));
        assert_eq!(send_budget(micros(1_500), 2, BulkShare::Full), (128_000, micros(500)));
        assert_eq!(send_budget(micros(0), 100, BulkShare::Full), (64 << 10, micros(250)));
        assert_eq!(send_budget(micros(9_000), 1, BulkShare::Reduced).0, 32 << 10);
        assert_eq!(send_budget(micros(9_000), 1, BulkShare::Paused), (8 << 10, micros(125)));
    }
}
