//! Sends the output of HTTP/2 connections.
//!
//! In each event-loop iteration, every connection with new output is flushed, so all of its small responses
//! leave in one send. Streamed responses follow in further sends, for as long as the scheduler allows.
//!
//! A socket that was full and has become writable waits in the dispatcher for its turn.

use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use engine::replica::Fatal;
use engine::replica::view::StoreHandle;
use net::h2::abuse;

use super::socket::{Http2Socket, SendOutcome};
use super::table::ConnTable;
use crate::context::{LoopState, ThreadContext};

/// Flushes the connections of one thread.
pub(super) struct Flusher<S> {
    context: Rc<ThreadContext<S>>,
}

impl<S: StoreHandle> Flusher<S> {
    pub(super) fn new(context: Rc<ThreadContext<S>>) -> Flusher<S> {
        Flusher { context }
    }

    /// Closes the connections that the dispatcher has evicted to free memory and wakes those whose input may
    /// continue, then flushes every connection with new output and updates its timer.
    pub(super) fn flush(
        self: &Rc<Self>,
        state: &mut LoopState<S>,
        table: &mut ConnTable,
    ) -> Result<(), Fatal> {
        while let Some(conn) = state.dispatcher.connections_mut().admission_mut().poll_evicted() {
            // A request of the JSON gateway is a local call, which has no socket of its own.
            let socket = table.get(conn);
            self.context
                .rejections
                .record(abuse::MEMORY_FULL_ALL, socket.as_ref().and_then(|socket| socket.remote));
            if let Some(socket) = socket {
                socket.close_after_flush();
            }
        }
        while let Some(conn) = state.dispatcher.connections_mut().admission_mut().poll_resumed() {
            table.get(conn).inspect(|socket| socket.resume_input());
        }
        while let Some(conn) = state.dispatcher.connections_mut().poll_dirty() {
            if let Some(due) = state.dispatcher.connections_mut().next_timeout(conn) {
                table.arm_timer(conn, due);
            }
            if let Some(socket) = table.get(conn).filter(|socket| !socket.is_blocked.get()) {
                self.flush_one(socket, state)?;
            }
        }
        Ok(())
    }

    /// Sends a connection's output. If the socket is full, a new task waits until it is writable.
    fn flush_one(self: &Rc<Self>, socket: &Rc<Http2Socket>, state: &mut LoopState<S>) -> Result<(), Fatal> {
        if self.try_send(socket, state)? == SendOutcome::SocketFull {
            socket.is_blocked.set(true);
            self.context.runtime.spawn_local(Rc::clone(self).wait_until_writable(Rc::clone(socket)));
        } else {
            Self::close_if_finished(socket, state);
        }
        Ok(())
    }

    /// Closes a connection that has failed, or whose graceful shutdown is complete.
    fn close_if_finished(socket: &Http2Socket, state: &mut LoopState<S>) {
        if socket.is_closing() {
            socket.shutdown();
        } else if state.dispatcher.connections_mut().is_drained(socket.id) {
            socket.end_output();
        }
    }

    /// Sends as much as the socket accepts now, without asking to be woken when it accepts more.
    pub(super) fn try_send(
        &self,
        socket: &Http2Socket,
        state: &mut LoopState<S>,
    ) -> Result<SendOutcome, Fatal> {
        if socket.is_blocked.get() {
            // A send would replace the waker of the task that waits for this socket, which would never end.
            return Ok(SendOutcome::SocketFull);
        }
        socket.send(&mut Context::from_waker(Waker::noop()), state)
    }

    /// Retries a send that found the socket full. If it is still full, waits until it is writable and then
    /// tells the dispatcher.
    async fn wait_until_writable(self: Rc<Self>, socket: Rc<Http2Socket>) {
        // If the client reads as fast as the server writes, the socket is writable again by now. Without this
        // yield, this task and the event loop could alternate without ever polling for I/O, and completed WAL
        // writes would go unnoticed.
        self.context.runtime.yield_to_io().await;
        let mut was_full = false;
        let waited = poll_fn(|context| {
            if was_full {
                return Poll::Ready(Ok(()));
            }
            match socket.send(context, &mut self.context.state.borrow_mut()) {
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
            self.context.state.borrow_mut().dispatcher.on_socket_writable(socket.id);
        }
        Self::close_if_finished(&socket, &mut self.context.state.borrow_mut());
        self.context.wake();
    }
}
