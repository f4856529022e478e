//! Decides when streamed responses and watch streams may produce output.
//!
//! A call produces output in *turns* of at most one [`QUANTUM`]. The first quantum of a response, and of a
//! watch stream that had nothing left to send, is foreground work: it runs as soon as the call is writable.
//! Most calls need no more. Everything after that is bulk work, or maintenance if the call is a snapshot. Such
//! a call waits in the queue of its task, which [`Dispatcher::run_streams`] serves round robin.

use std::collections::VecDeque;

use engine::mvcc::CacheMiss;
use engine::mvcc::scan::Budget;
use engine::replica::view::ReadStore;
use engine::replica::{CallId, Fatal};
use engine::sched::{BYTES_PER_UNIT, QUANTUM, Scheduler, Task};

use super::response::ResponseBody;
use super::transport::Transport;
use super::{CallKey, CallState, ConnId, Dispatcher, PendingCall};

/// The fixed cost of a turn, in units.
pub(super) const TURN_UNITS: u32 = 16;

/// The cost of a system call that sends or loads data, as the number of bytes that take as long to copy.
pub const SYSTEM_CALL_BYTES: usize = 4 << 10;

/// The tasks that produce output, in the order in which their queues are served.
const TASKS: [Task; 3] = [Task::Send, Task::Stream, Task::ClientSnapshot];

/// The calls that wait for a turn.
#[derive(Debug, Default)]
pub(super) struct SendQueues {
    /// One queue for each of [`TASKS`]. A queue may contain calls that have ended.
    queues: [VecDeque<CallKey>; TASKS.len()],
    /// The call that has just been taken from its queue.
    current: Option<CallKey>,
}

impl SendQueues {
    fn of(&mut self, task: Task) -> &mut VecDeque<CallKey> {
        &mut self.queues[TASKS.iter().position(|other| *other == task).expect("the task produces output")]
    }

    pub fn report_backlog(&self, scheduler: &mut Scheduler) {
        for (task, queue) in TASKS.into_iter().zip(&self.queues) {
            scheduler.set_waiting_calls(task, queue.len());
        }
    }
}

/// The scheduling state of a streamed response or a watch stream.
#[derive(Debug, Default)]
pub(super) struct SendState {
    /// The units that the call has used since it began or last had nothing to send.
    used: u32,
    /// Whether the call is in one of the [`SendQueues`].
    is_queued: bool,
    /// Whether the call can do nothing until a load has completed.
    pub is_loading: bool,
}

/// The limits of one turn, and what has happened in it.
#[derive(Debug)]
pub(super) struct Turn {
    /// The keys or records that the call may still visit.
    pub budget: Budget,
    /// The bytes that the call may produce, which it may exceed by one small message.
    pub capacity: usize,
    /// The cost of the loads that the call has started, in bytes. The task that waits for a load pays for it.
    pub loaded_bytes: usize,
    /// Whether a watch stream has nothing left to send.
    pub is_drained: bool,
}

impl Dispatcher {
    /// Returns whether [`Dispatcher::run_streams`] would give a turn to any call.
    pub fn can_run_streams(&self, scheduler: &Scheduler) -> bool {
        let mut queues = TASKS.into_iter().zip(&self.send_queues.queues);
        queues.any(|(task, queue)| !queue.is_empty() && scheduler.grant(task).0 > 0)
    }

    /// Produces the output of local and forwarded calls, and gives turns to the waiting calls until the scheduler's grants
    /// are used up. [`Dispatcher::poll_dirty`] then returns their connections.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal`] if stored data that a response needs is corrupt.
    pub fn run_streams(&mut self, store: &mut impl ReadStore) -> Result<(), Fatal> {
        self.flush_local_calls(store)?;
        for task in TASKS {
            while store.scheduler().grant(task).0 > 0
                && let Some(call_key) = self.send_queues.of(task).pop_front()
            {
                let Some((state, _)) = self.send_state(call_key) else { continue };
                state.is_queued = false;
                self.send_queues.current = Some(call_key);
                self.with_call(call_key, |dispatcher, server| {
                    server.want_writable(call_key.call);
                    dispatcher.fill_responses(call_key.conn, server, store)
                })?;
                self.send_queues.current = None;
                self.enforce_memory_limit();
            }
        }
        Ok(())
    }

    /// Gives a turn to each writable call of a connection that may have one now, and queues the others.
    pub(super) fn fill_responses(
        &mut self,
        conn: ConnId,
        server: &mut Transport,
        store: &mut impl ReadStore,
    ) -> Result<(), Fatal> {
        while let Some((call, window)) = server.poll_writable() {
            let call_key = CallKey { conn, call };
            let is_current = self.send_queues.current.take_if(|current| *current == call_key).is_some();
            let is_first_in_line = self.send_queues.of(Task::Send).is_empty();
            let Some((state, task)) = self.send_state(call_key) else {
                if let Some((forwarder, forwarded)) = self.forwarded(call_key) {
                    forwarder.grant_credit(forwarded);
                }
                continue;
            };
            if state.is_queued || state.is_loading {
                continue;
            }
            let steps = store.scheduler().grant(task).0.min(QUANTUM / task.step_units());
            if steps > 0 && (is_current || task == Task::Send && is_first_in_line) {
                self.run_turn(call_key, task, Budget(steps), window, server, store)?;
            } else {
                state.is_queued = true;
                self.send_queues.of(task).push_back(call_key);
            }
        }
        Ok(())
    }

    /// Lets a call produce output within `budget` and its flow-control `window`, and charges `task` for it.
    fn run_turn(
        &mut self,
        call_key: CallKey,
        task: Task,
        budget: Budget,
        window: usize,
        server: &mut Transport,
        store: &mut impl ReadStore,
    ) -> Result<(), Fatal> {
        let capacity = window.min((budget.0 * task.step_units()) as usize * BYTES_PER_UNIT);
        let mut turn = Turn { budget, capacity, loaded_bytes: 0, is_drained: false };
        let (before, needs_send) = (server.output_position(), server.output().is_empty());
        self.fill_call(call_key, &mut turn, server, store)?;
        // A snapshot has already paid for its bytes from the budget.
        let produced = if task == Task::ClientSnapshot { 0 } else { server.output_position() - before };
        let overhead = if needs_send { SYSTEM_CALL_BYTES } else { TURN_UNITS as usize * BYTES_PER_UNIT };
        let (steps, bytes) = (budget.0 - turn.budget.0, produced + turn.loaded_bytes + overhead);
        store.scheduler().charge(task, steps);
        store.scheduler().charge_bytes(task, bytes);
        if let Some((state, _)) = self.send_state(call_key) {
            let used = state.used.saturating_add(steps + (bytes / BYTES_PER_UNIT) as u32);
            state.used = if turn.is_drained { 0 } else { used };
        }
        Ok(())
    }

    /// Returns the scheduling state and the current task of a streamed response or a watch stream.
    pub(super) fn send_state(&mut self, call_key: CallKey) -> Option<(&mut SendState, Task)> {
        let (state, is_snapshot) = match self.calls.get_mut(call_key)? {
            CallState::Responding(streamed) => {
                (&mut streamed.send, matches!(streamed.body, ResponseBody::Snapshot(_)))
            }
            CallState::Watch(call) => (&mut call.send, false),
            _ => return None,
        };
        let task = match state.used {
            _ if is_snapshot => Task::ClientSnapshot,
            ..QUANTUM => Task::Send,
            _ => Task::Stream,
        };
        Some((state, task))
    }

    /// Starts loading the data that a call has missed in its turn. The call is writable again afterwards.
    pub(super) fn wait_for_load(
        &mut self,
        call_key: CallKey,
        miss: &CacheMiss,
        turn: &mut Turn,
        store: &mut impl ReadStore,
    ) -> Result<(), Fatal> {
        turn.loaded_bytes += SYSTEM_CALL_BYTES;
        let key = self.pending.insert(PendingCall::Response(call_key));
        store.fetch(miss, CallId(key.to_u64()))
    }
}
