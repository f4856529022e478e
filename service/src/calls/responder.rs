//! Sends responses, and decides when streamed responses and watch streams may produce output.
//!
//! A small response is handed to its connection at once. Every other one becomes a [`StreamedResponse`]. The
//! first quantum of such a response, and of a watch stream that had nothing left to send, is foreground work.
//! Most calls need no more. Everything after that is bulk work, or maintenance if the call is a snapshot.
//!
//! The thread chooses a connection, and the connection chooses a call. A connection that has room waits in the queue
//! for the kind of work that its next call needs, and the clients take turns there. Foreground work runs at once if
//! nothing waits for it.

use std::rc::Rc;
use std::time::Instant;

use engine::mvcc::history::Prefetch;
use engine::replica::view::ReadStore;
use engine::replica::{CallId, Fatal};
use engine::response::Response;
use engine::types::Revision;
use net::grpc::{CallStats, Status};
use net::h2::TURN_BYTES;
use storage::sched::{BYTES_PER_UNIT, Budget, QUANTUM, Scheduler, Task};

use crate::calls::lifecycle::OpenCalls;
use crate::calls::open_call::OpenCall;
use crate::calls::pins::{self, Pins};
use crate::calls::resources::CallResources;
use crate::calls::response::{ResponseBody, StoreRecords, StreamedResponse};
use crate::calls::table::{CallState, Calls};
use crate::connections::turn::{Output, SYSTEM_CALL_BYTES, SendState, TURN_UNITS, Turn, TurnEnd};
use crate::connections::{ServedConnection, Transport};
use crate::ids::{CallKey, ClientId, ConnId};
use crate::limits::fair_queue::FairQueue;
use crate::rpc::encoder::Encoder;
use crate::rpc::header::HeaderIds;
use crate::rpc::{Reply, kv};

/// The tasks that produce output, in the order in which their queues are served.
const TASKS: [Task; 3] = [Task::Send, Task::Stream, Task::ClientSnapshot];

/// The output side of the calls of one thread.
#[derive(Debug)]
pub(crate) struct Responder {
    /// One queue for each of [`TASKS`].
    queues: [Queue; TASKS.len()],
    pins: Pins,
    /// The statistics of the thread's calls, from which their timings take the current time.
    call_stats: Rc<CallStats>,
    /// Reusable buffer for encoding responses.
    scratch: Vec<u8>,
}

/// The connections that wait for a turn in one task. Some of them may have closed.
#[derive(Debug, Default)]
struct Queue {
    waiters: FairQueue<Waiter>,
    /// The sum of [`Waiter::call_count`].
    call_count: usize,
}

#[derive(Debug)]
struct Waiter {
    conn: ConnId,
    /// The number of calls that waited on the connection when it joined the queue.
    call_count: usize,
    /// The output that its socket could not take earlier, in bytes.
    unsent_bytes: usize,
}

impl Queue {
    /// Adds a connection, unless it is in a queue already.
    fn push(
        &mut self,
        client: ClientId,
        conn: ConnId,
        connection: &mut ServedConnection,
        unsent_bytes: usize,
    ) {
        if connection.awaits_output_turn {
            return;
        }
        connection.awaits_output_turn = true;
        let call_count = connection.server.waiting_count().max(1);
        self.call_count += call_count;
        self.waiters.push(client, Waiter { conn, call_count, unsent_bytes });
    }

    fn pop(&mut self) -> Option<Waiter> {
        let waiter = self.waiters.pop()?;
        self.call_count -= waiter.call_count;
        Some(waiter)
    }

    fn is_empty(&self) -> bool {
        self.waiters.is_empty()
    }
}

impl Responder {
    /// Creates a responder whose streamed responses pin their revisions in `pins`.
    pub(crate) fn new(pins: Pins, call_stats: Rc<CallStats>) -> Responder {
        Responder { queues: Default::default(), pins, call_stats, scratch: Vec::new() }
    }

    /// Sends `reply` to a call that has no state, or starts a streamed response for it.
    #[inline]
    pub(crate) fn reply(&mut self, call: &mut OpenCall<'_>, reply: Reply, store: &impl ReadStore) {
        let (key, server) = (call.key, &mut *call.server);
        debug_assert!(call.resources.calls.get(key).is_none(), "{key:?} is answered, but still has a state");
        if let Some(stages) = server.timings(key.call) {
            stages.responded = stages.responded.or(self.call_stats.now());
        }
        if let Some(auditor) = &mut call.resources.auditor {
            auditor.on_reply(key, &reply);
        }
        let state = match reply {
            Reply::Error(error) => {
                server.finish(key.call, &error.into());
                return;
            }
            Reply::Message(message) => {
                server.reply_unary(key.call, |out| out.extend_from_slice(&message));
                return;
            }
            Reply::Response(response) => {
                let Some(state) = self.send_response(key, response, HeaderIds::of(store), server, store)
                else {
                    return;
                };
                state
            }
            Reply::Scanned(response, ids) => {
                let Some(state) = self.send_response(key, response, ids, server, store) else {
                    return;
                };
                state
            }
            Reply::HealthWatch(watch) => {
                server.send_message(key.call, |out| out.extend_from_slice(&watch.message()));
                CallState::HealthWatch(watch)
            }
            Reply::Snapshot(snapshot) => {
                server.want_writable(key.call);
                self.stream(snapshot.pinned_revision(), ResponseBody::Snapshot(snapshot))
            }
            Reply::RangeStream(chunks) => {
                server.want_writable(key.call);
                self.stream(chunks.pinned(), ResponseBody::RangeStream(chunks, None, HeaderIds::of(store)))
            }
        };
        call.resources.calls.insert(key, state);
        call.charge();
    }

    /// Sends an engine response if it is small. Otherwise starts its message, and returns the state from
    /// which the rest is sent.
    #[inline]
    fn send_response(
        &mut self,
        CallKey { call, .. }: CallKey,
        response: Response,
        ids: HeaderIds,
        server: &mut Transport,
        store: &impl ReadStore,
    ) -> Option<CallState> {
        self.scratch.clear();
        // An encoded response that cannot be sent now would be buffered in full. A streamed response holds
        // only references to its records, so it needs less memory while it waits.
        if kv::encode_small(ids, &response, &StoreRecords(store), &mut self.scratch)
            && server.can_send_unchunked(call, self.scratch.len())
        {
            server.reply_unary(call, |out| out.extend_from_slice(&self.scratch));
            return None;
        }
        let revision = pins::revision_to_pin(&response);
        let encoder = Encoder::new(ids, response);
        if !server.begin_message(call, encoder.encoded_len()) || encoder.remaining() == 0 {
            server.finish(call, &Status::OK);
            return None;
        }
        if let Transport::Local(local, _) = server {
            local.set_pair_count(encoder.pair_count());
        }
        if let Some(stages) = server.timings(call) {
            stages.is_downloading = true;
        }
        Some(self.stream(revision, ResponseBody::Message(encoder)))
    }

    fn stream(&self, pinned: Revision, body: ResponseBody) -> CallState {
        CallState::Responding(Box::new(StreamedResponse::new(body, self.pins.pin(pinned))))
    }

    /// Continues a streamed response or a watch stream whose data has been loaded.
    pub(crate) fn on_loaded(
        &mut self,
        now: Instant,
        call_key: CallKey,
        open: &mut OpenCalls,
        store: &mut impl ReadStore,
    ) -> Result<(), Fatal> {
        let continued = open.with_call(call_key, |call| {
            if let Some(CallState::Responding(response)) = call.resources.calls.get_mut(call_key)
                && let Some(stages) = call.server.timings(call_key.call)
            {
                response.end_load(now, stages);
            }
            call.server.want_writable(call_key.call);
            let Some((state, task)) = send_state(&mut call.resources.calls, call_key) else { return Ok(()) };
            state.is_loading = false;
            let Some(turn) = state.unused_turn else { return Ok(()) };
            self.run_turn(call, task, turn, store).map(drop)
        });
        open.balance_memory();
        continued.unwrap_or(Ok(()))
    }

    /// Queues a connection whose socket was full and has become writable. Many sockets can do so at once, and sending
    /// to all of them would delay every other request, so that is bulk work.
    pub(crate) fn on_socket_writable(&mut self, conn: ConnId, open: &mut OpenCalls) {
        let client = open.connections.client(conn).unwrap_or_default();
        open.connections.update(conn, |connection, _| {
            let unsent_bytes = connection.server.http2().map_or(0, |server| server.output_len());
            self.queue(Task::Stream).push(client, conn, connection, unsent_bytes);
        });
    }

    /// Tells the scheduler how many calls wait for a turn.
    pub(crate) fn report_backlog(&self, scheduler: &mut Scheduler) {
        for (task, queue) in TASKS.into_iter().zip(&self.queues) {
            scheduler.set_waiting_calls(task, queue.call_count);
        }
    }

    /// Returns whether [`Responder::run`] would give a turn to any call.
    pub(crate) fn can_run(&self, scheduler: &Scheduler) -> bool {
        TASKS
            .into_iter()
            .zip(&self.queues)
            .any(|(task, queue)| !queue.is_empty() && scheduler.grant(task).0 > 0)
    }

    /// Produces the output of local and forwarded calls, and gives turns to the waiting connections until the
    /// scheduler's grants are used up.
    pub(crate) fn run(&mut self, open: &mut OpenCalls, store: &mut impl ReadStore) -> Result<(), Fatal> {
        while let Some(conn) = open.connections.poll_dirty_local() {
            self.fill_connection(conn, open, store)?;
        }
        for task in TASKS {
            while !self.queue(task).is_empty()
                && store.scheduler().grant(task).0 > 0
                && let Some(Waiter { conn, unsent_bytes, .. }) = self.queue(task).pop()
            {
                let filled = open.with_connection(conn, |connection, _, resources| {
                    assert!(connection.awaits_output_turn, "{conn:?} was in a queue without knowing it");
                    connection.awaits_output_turn = false;
                    self.fill_writable(conn, connection, Some(task), resources, store)
                });
                let Some(filled) = filled else { continue };
                store.scheduler().charge_bytes(task, unsent_bytes);
                filled?;
                open.balance_memory();
            }
        }
        Ok(())
    }

    /// Produces the output of a connection that need not wait, and queues the connection if it has more.
    #[inline]
    pub(crate) fn fill_connection(
        &mut self,
        conn: ConnId,
        open: &mut OpenCalls,
        store: &mut impl ReadStore,
    ) -> Result<(), Fatal> {
        let filled = open.connections.update(conn, |connection, _| {
            self.fill_writable(conn, connection, None, &mut open.resources, store)
        });
        let Some(filled) = filled else { return Ok(()) };
        open.balance_memory();
        filled
    }

    /// Gives turns to the calls of a connection in its own order, until it has no room or must wait for the thread. If the
    /// connection has just left the queue of a task, it may use a quantum of that `granted_task`.
    #[inline]
    fn fill_writable(
        &mut self,
        conn: ConnId,
        connection: &mut ServedConnection,
        granted_task: Option<Task>,
        resources: &mut CallResources,
        store: &mut impl ReadStore,
    ) -> Result<(), Fatal> {
        let mut units_left = QUANTUM;
        while let Some(call) = connection.server.peek_writable() {
            let call_key = CallKey { conn, call };
            let Some((SendState { is_loading: false, .. }, task)) =
                send_state(&mut resources.calls, call_key)
            else {
                let (_, room) = connection.server.poll_writable().expect("the call has kept its turn");
                wake_producer(call_key, room, resources);
                continue;
            };
            let is_granted = granted_task == Some(task) && units_left > 0;
            let may_run = is_granted || task == Task::Send && self.queue(task).is_empty();
            let steps = store.scheduler().grant(task).0.min(QUANTUM / task.step_units());
            if !may_run || steps == 0 {
                self.queue(task).push(connection.server.client(call), conn, connection, 0);
                break;
            }
            let (_, room) = connection.server.poll_writable().expect("the call has kept its turn");
            let capacity = room.min((steps * task.step_units()) as usize * BYTES_PER_UNIT);
            let turn = Turn { budget: Budget(steps), capacity };
            let call = &mut OpenCall { key: call_key, server: &mut connection.server, resources };
            let units = self.run_turn(call, task, turn, store)?;
            units_left = units_left.saturating_sub(units);
        }
        Ok(())
    }

    /// Lets a call produce output within the limits of `turn`, charges `task` for it, and returns the units of work.
    fn run_turn(
        &mut self,
        call: &mut OpenCall<'_>,
        task: Task,
        mut turn: Turn,
        store: &mut impl ReadStore,
    ) -> Result<u32, Fatal> {
        let call_key = call.key;
        let (granted, before) = (turn.budget.0, call.server.output_position());
        let needs_send = call.server.http2().is_none_or(|server| server.output_len() == 0);
        let out = &mut Output {
            server: call.server,
            call: call_key.call,
            turn: &mut turn,
            scratch: &mut self.scratch,
        };
        let (end, can_grow) = match call.resources.calls.get_mut(call_key) {
            Some(CallState::Responding(response)) => {
                (response.fill(out, &call.resources.leader_check, store), response.can_grow())
            }
            Some(CallState::Watch(stream)) => (call.resources.watches.fill(stream, out, store), true),
            state => unreachable!("a call in state {state:?} was given a turn"),
        };
        if can_grow {
            call.charge();
        }
        // The task that waits for a load pays for it.
        let mut loaded_bytes = 0;
        match &end {
            TurnEnd::Paused | TurnEnd::Drained => {}
            TurnEnd::Miss(miss) => {
                if let Some(CallState::Responding(response)) = call.resources.calls.get_mut(call_key)
                    && let Some(stages) = call.server.timings(call_key.call)
                    && let Some(now) = self.call_stats.now()
                {
                    response.begin_load(now, stages);
                }
                let client = call.server.client(call_key.call);
                if call.resources.calls.wait_for_load(call_key, client, |id| store.fetch(miss, id))? {
                    loaded_bytes = SYSTEM_CALL_BYTES + prefetch(call_key, call.resources, store)?;
                    // The loads take their time later, so this turn says nothing about the cost of sending.
                    store.scheduler().discard_sample();
                }
            }
            TurnEnd::Finished(status) => {
                call.resources.release(call_key);
                call.server.finish(call_key.call, status);
            }
        }
        let produced = call.server.output_position() - before;
        let overhead = if needs_send { SYSTEM_CALL_BYTES } else { TURN_UNITS as usize * BYTES_PER_UNIT };
        let (steps, bytes) = (granted - turn.budget.0, produced + loaded_bytes + overhead);
        // A turn that continues after a load may exceed the grant of the current iteration.
        let granted_steps = steps.min(store.scheduler().grant(task).0);
        let excess_bytes = ((steps - granted_steps) * task.step_units()) as usize * BYTES_PER_UNIT;
        store.scheduler().charge(task, granted_steps);
        store.scheduler().charge_bytes(task, bytes + excess_bytes);
        let units = steps + (bytes / BYTES_PER_UNIT) as u32;
        if let Some((state, _)) = send_state(&mut call.resources.calls, call_key) {
            state.is_loading = matches!(end, TurnEnd::Miss(_));
            // A turn is continued only once. By then the connection may have no room, so it produces little.
            let is_unused = loaded_bytes > 0 && steps == 0 && produced == 0 && state.unused_turn.is_none();
            state.unused_turn = is_unused.then_some(Turn { capacity: turn.capacity.min(TURN_BYTES), ..turn });
            state.used = if matches!(end, TurnEnd::Drained) { 0 } else { state.used.saturating_add(units) };
        }
        Ok(units)
    }

    fn queue(&mut self, task: Task) -> &mut Queue {
        &mut self.queues[TASKS.iter().position(|other| *other == task).expect("the task produces output")]
    }

    /// Returns the size of the buffer for encoding, in bytes.
    pub(crate) fn scratch_capacity(&self) -> usize {
        self.scratch.capacity()
    }
}

/// Returns the scheduling state and the current task of a streamed response or a watch stream.
fn send_state(calls: &mut Calls, call_key: CallKey) -> Option<(&mut SendState, Task)> {
    let (is_snapshot, state) = match calls.get_mut(call_key)? {
        CallState::Responding(response) => (response.is_snapshot(), &mut response.send),
        CallState::Watch(call) => (false, &mut call.send),
        _ => return None,
    };
    let task = match state.used {
        _ if is_snapshot => Task::ClientSnapshot,
        ..QUANTUM => Task::Send,
        _ => Task::Stream,
    };
    Some((state, task))
}

/// Passes the turn of a call on to the other thread or the task that produces its output, if there is one.
fn wake_producer(call_key: CallKey, turn_bytes: usize, resources: &mut CallResources) {
    if let Some((forwarder, forwarded)) = resources.forwarded(call_key) {
        forwarder.grant_credit(forwarded, turn_bytes);
    } else if let Some(CallState::Concurrency { guard, .. }) = resources.calls.get(call_key) {
        guard.set_writable(true);
    }
}

/// Starts loading the records that a call will need after the one that it has missed, so that their disk reads
/// overlap. No call waits for these loads. Returns their total size in bytes.
fn prefetch(
    call_key: CallKey,
    resources: &mut CallResources,
    store: &mut impl ReadStore,
) -> Result<usize, Fatal> {
    let view = store.view();
    let mut prefetch = Prefetch::new(view.history);
    match resources.calls.get_mut(call_key) {
        Some(CallState::Responding(response)) => response.prefetch(&mut prefetch),
        Some(CallState::Watch(call)) => resources.watches.prefetch(call, &view, &mut prefetch),
        _ => {}
    }
    let (misses, bytes) = prefetch.finish();
    misses.iter().try_for_each(|miss| store.fetch(miss, CallId::DETACHED))?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use engine::error::ApiError;

    use super::*;
    use crate::testing::{self, NoStore};

    #[test]
    fn encoded_responses_and_errors_are_sent_at_once_and_leave_no_state() {
        let now = Instant::now();
        let (mut open, mut responder) =
            (OpenCalls::new(&testing::config(now)), Responder::new(Pins::default(), Rc::default()));
        let failure = crate::RpcError::from(ApiError::NoLeader).into();
        for (reply, expected) in
            [(Reply::Message(vec![7]), Ok(vec![7])), (ApiError::NoLeader.into(), Err(failure))]
        {
            let (call_key, mut call) = testing::open_call(&mut open, now, 1);
            open.with_call(call_key, |call| responder.reply(call, reply, &NoStore::new()));
            assert_eq!((testing::response(&mut call), open.resources.calls.len()), (Some(expected), 0));
        }
    }

    #[test]
    fn streamed_responses_wait_for_a_grant_and_hold_their_pins_until_they_are_sent() {
        let (now, mut store, pins) = (Instant::now(), NoStore::new(), Pins::default());
        let (mut open, mut responder) =
            (OpenCalls::new(&testing::config(now)), Responder::new(pins.clone(), Rc::default()));
        let mut calls = [1, 1, 2].map(|host| testing::open_call(&mut open, now, host));
        for &(call_key, _) in &calls {
            let reply = Reply::Response(Response::Compact { revision: Revision(7) });
            open.with_call(call_key, |call| responder.reply(call, reply, &store));
        }
        responder.run(&mut open, &mut store).unwrap();
        assert_eq!(
            (responder.queue(Task::Send).call_count, responder.queue(Task::Send).waiters.client_count()),
            (3, 2)
        );
        assert_eq!((pins.count(), responder.can_run(store.scheduler())), (3, false));
        open.end(calls[1].0, &Status::OK);
        store.scheduler().begin(now, 0);
        responder.run(&mut open, &mut store).unwrap();
        assert_eq!(
            calls.each_mut().map(|(_, call)| testing::response(call).unwrap().is_ok()),
            [true, false, true]
        );
        assert_eq!(
            (pins.count(), open.resources.calls.len(), responder.can_run(store.scheduler())),
            (0, 0, false)
        );
    }
}
