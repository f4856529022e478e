//! The events that end the wait of a call: an outcome from the replica, a finished password job, or a new share of the
//! thread for its client.
//!
//! Each event either becomes the response, or leads the call back to the steps in `serve`.

use std::time::Instant;

use engine::error::ApiError;
use engine::replica::message::LeaseTimes;
use engine::replica::view::ReadStore;
use engine::replica::{Event, Fatal, Replica, WriteTimings};
use engine::response::Response;

use super::Dispatcher;
use super::step::{Step, is_checked_reconfiguration};
use crate::authn::passwords::PasswordResult;
use crate::calls::table::{CallState, ReclaimWaiter, ReplyKind, Wait};
use crate::ids::CallKey;
use crate::limits::cpu::Resumed;
use crate::rpc::header::{Header, HeaderIds};
use crate::rpc::{self, Reply, Stage};

impl Dispatcher {
    /// Sends `reply` to a call, if the call is still open.
    #[inline]
    pub(super) fn deliver(&mut self, call_key: CallKey, reply: Reply, store: &impl ReadStore) {
        self.open.with_call(call_key, |call| self.responder.reply(call, reply, store));
    }

    /// Handles an event from the replica by responding to or resuming the call that was waiting for it.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal`] if stored data that the call needs is corrupt.
    pub fn on_event(&mut self, now: Instant, event: Event, store: &mut impl ReadStore) -> Result<(), Fatal> {
        let (id, result, lease_reply, timings) = match event {
            Event::Applied { call, result, timings } => {
                if result.is_ok() {
                    self.writes.on_succeeded(now);
                }
                (call, result.map(Some), None, timings)
            }
            Event::Resume { call } => (call, Ok(None), None, WriteTimings::submitted(now)),
            Event::Failed { call, error } => (call, Err(error), None, WriteTimings::default()),
            Event::Lease { call, times } => (call, Ok(None), Some(times), WriteTimings::default()),
        };
        let Some(wait) = self.open.resources.calls.end_wait(id) else { return Ok(()) };
        let call_key = wait.call_key();
        let stages =
            self.open.connections.server(call_key.conn).and_then(|server| server.timings(call_key.call));
        // Cache misses of a streamed response also arrive here. They occur after the response has started and
        // must not change the times of earlier stages.
        if let Some(stages) = stages.filter(|stages| stages.responded.is_none()) {
            stages.started = timings.submitted_at.or(stages.started);
            stages.appended_us = timings.appended_us;
            stages.durable_us = timings.durable_us;
            stages.committed_us = timings.committed_us;
            stages.completed_us = timings.completed_us;
        }
        let kind = match wait {
            Wait::Outcome(_, kind) => kind,
            Wait::Resume(_) => return self.resume_call(now, call_key, result.map(|_| lease_reply), store),
            Wait::Renewal(_, number) => {
                let outcome = result.map(|_| lease_reply);
                return self.serve_call(call_key, |runner, connection| {
                    runner.stream(now, call_key, store).resume_renewal(
                        number,
                        outcome,
                        &mut connection.server,
                    )
                });
            }
            Wait::WatchRequests(_) => {
                return self.serve_call(call_key, |runner, connection| {
                    runner
                        .stream(now, call_key, store)
                        .resume_watch(result.map(drop), &mut connection.server);
                    Ok(())
                });
            }
        };
        match kind {
            ReplyKind::Write(charges) | ReplyKind::PhysicalCompaction(charges, _) => {
                self.writes.on_completed(charges);
            }
            ReplyKind::MemberPromote => self.counters.promotions.count(result.as_ref().err()),
            ReplyKind::Plain | ReplyKind::MemberAdd(_) => {}
        }
        let reply = match (kind, result) {
            (_, Err(error)) => error.into(),
            (_, Ok(None)) => Reply::Message(Vec::new()),
            (ReplyKind::MemberAdd(added), Ok(Some(Response::Members { members, .. }))) => {
                Reply::Message(rpc::cluster::member_add(HeaderIds::of(store), &added, &members))
            }
            (ReplyKind::PhysicalCompaction(_, compacted), Ok(response)) => {
                let waiter = ReclaimWaiter { compacted, response, since: now };
                let state = CallState::AwaitingReclaim(Box::new(waiter));
                // The call may have ended while the compaction was being applied.
                self.open.with_call(call_key, |call| call.resources.calls.insert(call_key, state));
                self.respond_to_reclaim_waiters(now, store);
                return Ok(());
            }
            (_, Ok(Some(response))) => {
                self.counters.operations.count(&response);
                if let Response::Txn(txn) = &response
                    && !self.open.is_live(call_key)
                {
                    self.unreported.on_dropped(txn);
                }
                Reply::Response(response)
            }
        };
        self.deliver(call_key, reply, store);
        Ok(())
    }

    /// Continues a call from its state after its wait has ended with `outcome`. A successful outcome has a
    /// value if it is the leader's reply about a lease.
    pub(super) fn resume_call(
        &mut self,
        now: Instant,
        call_key: CallKey,
        outcome: Result<Option<Option<LeaseTimes>>, ApiError>,
        store: &mut impl ReadStore,
    ) -> Result<(), Fatal> {
        match self.open.resources.calls.get(call_key) {
            // The call has ended in the meantime.
            None => return Ok(()),
            Some(&CallState::Scanning { client, .. }) => {
                self.reads.resume(call_key, client);
                return Ok(());
            }
            Some(CallState::Responding(_) | CallState::Watch(_)) => {
                return self.responder.on_loaded(now, call_key, &mut self.open, store);
            }
            Some(CallState::KeepAlive(_) | CallState::AwaitingAuth(_)) => {
                return self.serve_call(call_key, |runner, connection| {
                    runner.stream(now, call_key, store).resume(outcome.map(drop), &mut connection.server)
                });
            }
            Some(_) => {}
        }
        let mut request = match self.open.resources.calls.take(call_key) {
            Some(CallState::Held(request) | CallState::Suspended(request)) => request,
            state => unreachable!("a call in state {state:?} was resumed"),
        };
        self.serve_call(call_key, |runner, connection| {
            let client = connection.client(call_key.call);
            match outcome {
                Ok(reply) => request.stage = reply.map_or(request.stage, Stage::LeaseTimes),
                Err(mut error) => {
                    // The change has not been proposed, so the client must not be told that its outcome is unknown.
                    if error == ApiError::Timeout && is_checked_reconfiguration(request.method, store) {
                        error = ApiError::UnhealthyCluster;
                    }
                    runner.conclude(call_key, error.into(), &mut connection.server, store);
                    return Ok(());
                }
            }
            // A write that has got its turn must take the room that is free for it.
            if request.stage == Stage::Proposing || runner.admission.cpu.admits_call(client) {
                return runner.continue_call(now, call_key, &request, connection, store);
            }
            runner.postpone(call_key, client, request, &mut connection.server, store);
            Ok(())
        })
    }

    /// Continues the paused connections and the postponed calls, as far as the shares of their clients allow.
    #[inline]
    pub(super) fn resume_waiting_work(
        &mut self,
        now: Instant,
        store: &mut impl ReadStore,
    ) -> Result<(), Fatal> {
        while let Some(resumed) = self.open.connections.admission_mut().cpu.pop() {
            let call_key = match resumed {
                Resumed::Call(call_key) => call_key,
                Resumed::Input(conn, turn) => {
                    self.open.connections.resume_input(conn, turn);
                    continue;
                }
            };
            match self.open.resources.calls.take(call_key) {
                None => {}
                Some(CallState::Ready(request)) => self.serve_call(call_key, |runner, connection| {
                    runner.continue_call(now, call_key, &request, connection, store)
                })?,
                Some(state) => unreachable!("a call in state {state:?} has waited for its share"),
            }
        }
        Ok(())
    }

    /// Continues the call that was waiting for a password job: responds with a JWT or an error, or proposes
    /// the request.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal`] if stored data that the call needs is corrupt.
    pub fn on_password(
        &mut self,
        now: Instant,
        result: PasswordResult,
        replica: &mut Replica,
    ) -> Result<(), Fatal> {
        let PasswordResult { call_key, outcome } = result;
        let request = match self.open.resources.calls.take(call_key) {
            None => return Ok(()),
            Some(CallState::Password(request)) => request,
            Some(state) => unreachable!("a call in state {state:?} has run a password job"),
        };
        self.serve_call(call_key, |runner, connection| {
            // The password job has already limited the rate of these writes, so they do not wait again.
            let (method, source) = (request.method, connection.source(call_key.call));
            let step = Step {
                stage: Stage::Proposing,
                is_current: true,
                ..Step::new(now, call_key, method, &[], source)
            };
            let credentials = connection.credentials(call_key.call);
            let outcome =
                match runner.authn.reauthenticate(now, step.method, &credentials, runner.config, replica) {
                    Ok(caller) => {
                        let action = rpc::auth::on_password(*request, outcome, Header::current(replica));
                        runner.carry_out(step, &caller, action, replica)?.expect("the handler awaits nothing")
                    }
                    Err(error) => error.into(),
                };
            runner.conclude(call_key, outcome, &mut connection.server, replica);
            Ok(())
        })
    }
}
