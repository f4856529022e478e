//! The simulated key-value clients: which member they use, how long they wait, and when they retry.

use std::time::Duration;

use engine::error::ApiError;
use net::h2::Reason;

use super::{Event, Node, Process, ReopenStage, RunError, World};
use crate::call::{Reply, Request};
use crate::checker::is_outcome_unknown;
use crate::connection::{CallFailure, EndedCall, Reading, SimulatedConnection};
use crate::coverage::CoveragePoint;
use crate::service_thread::ClientId;
use crate::{memory_checker, wire};

/// The possible flow-control windows of a client's streams, in bytes. The small one makes the server stream
/// responses that it would otherwise send at once.
const WINDOWS: [u32; 3] = [2_000, 32_000, 32_000];

/// The maximum length of a client's idle period, in microseconds. It exceeds the shortest lease TTL.
const IDLE_US_MAX: u64 = 2_500_000;

impl World {
    /// Allows the clients to start `calls` calls in total, replacing any previous allowance. The calls run as
    /// events are processed.
    pub fn allow_calls(&mut self, calls: u64) {
        self.calls_left = calls;
        for client in 0..self.settings.clients {
            let after = self.think_time();
            self.schedule(after, Event::Client(client));
        }
        self.begin_attacks();
    }

    /// Draws the time that a client waits before its next call.
    fn think_time(&mut self) -> Duration {
        if self.settings.idle_periods && self.rng.one_in(12) {
            return Duration::from_micros(self.rng.below(IDLE_US_MAX));
        }
        Duration::from_micros(self.rng.below(self.settings.think_us_max))
    }

    /// Returns whether all allowed calls have been started and have ended, including calls whose clients
    /// timed out, the administrator's request and the attacks of hostile clients.
    pub fn is_idle(&self) -> bool {
        let mut processes = self.nodes.iter().filter_map(|node| node.process.as_ref());
        self.calls_left == 0
            && self.administrator.is_idle()
            && self.hostile.is_idle()
            && processes.all(|process| process.calls.is_empty())
    }

    /// Returns the requests in flight with their nodes, and the number of calls that have not been started.
    pub(super) fn open_calls(&self) -> (Vec<(usize, &Request)>, u64) {
        let processes =
            self.nodes.iter().enumerate().filter_map(|(index, node)| Some((index, node.process.as_ref()?)));
        let calls = processes.flat_map(|(index, process)| {
            process.calls.iter().map(move |call| (index, self.checker.request(*call)))
        });
        (calls.collect(), self.calls_left)
    }

    /// Starts the client's next call on a running member, and stores that member's node in `self.selected`,
    /// which is the node that the other methods of `World` act on.
    ///
    /// Returns `false` without starting a call if no calls are left, if the client is still waiting for a
    /// reply, or if no member is running.
    pub(super) fn begin_call(&mut self, client: usize) -> Result<bool, RunError> {
        if self.calls_left == 0 || self.is_waiting(client) {
            return Ok(false);
        }
        let retry = self.retries.remove(&client);
        let mut running = self.running_members();
        running.retain(|node| !self.is_stranded(*node));
        if let Some((previous_node, _)) = &retry
            && running.len() > 1
        {
            running.retain(|node| node != previous_node);
        }
        let Some(&node) = running.get(self.choose_member(running.len(), client)) else {
            if self.nodes.len() > 1 {
                self.schedule_next_call(client);
            }
            return Ok(false);
        };
        self.selected = node;
        self.calls_left -= 1;
        let request = match retry {
            Some((_, request)) => {
                self.record_coverage(CoveragePoint::ClientRetried);
                request
            }
            None => self.workload.next(&mut self.rng, self.checker.seen_revision()),
        };
        self.send_request(client, request);
        self.maybe_send_auth_request()?;
        self.maybe_request_purge();
        Ok(true)
    }

    /// Sends `request` to the selected node from a client that is idle. Returns the number to pass to
    /// [`Checker::reply`](crate::checker::Checker::reply).
    ///
    /// # Errors
    ///
    /// Returns a violation or a replica error from the iteration that follows the request.
    ///
    /// # Panics
    ///
    /// Panics if no process is running on the node, or if every client is waiting for a reply.
    pub fn call(&mut self, request: Request) -> Result<usize, RunError> {
        let client = (0..self.settings.clients).find(|client| !self.is_waiting(*client));
        let call = self.send_request(client.expect("a client is idle"), request);
        self.run_once().map(|()| call)
    }

    /// Returns whether `client` is waiting for a reply.
    fn is_waiting(&self, client: usize) -> bool {
        let mut processes = self.nodes.iter().filter_map(|node| node.process.as_ref());
        processes.any(|process| process.clients[client].is_some())
    }

    /// Sends the request of `client` to a random thread of the selected node, and returns the call's number.
    fn send_request(&mut self, client: usize, request: Request) -> usize {
        self.trace.record(format_args!("{} client {client} {request:?}\n", self.now.as_micros()));
        let call = self.checker.begin(self.selected, request.clone());
        let now = self.now();
        self.process().clients[client] = Some(call);
        self.process().calls.insert(call);
        let thread = self.service_rng.below(1 + self.settings.frontends as u64) as usize;
        let window = WINDOWS[self.service_rng.below(WINDOWS.len() as u64) as usize];
        let (path, message) = wire::encode(&request);
        self.process().threads[thread]
            .connection(now, ClientId::Kv(client), || SimulatedConnection::new(Reading::Eager, window))
            .call(path, call, &message);
        if let Some(client_timeout) = self.settings.client_timeout {
            self.schedule(client_timeout, Event::ClientTimeout(client, call));
        }
        call
    }

    /// Chooses one of `running` members for a client. A client usually uses the same one.
    fn choose_member(&mut self, running: usize, client: usize) -> usize {
        match running {
            0 | 1 => 0,
            _ if self.rng.one_in(8) => self.rng.below(running as u64) as usize,
            _ => client % running,
        }
    }

    /// Schedules the client's next call after its think time plus one millisecond.
    pub(super) fn schedule_next_call(&mut self, client: usize) {
        let after = self.think_time() + Duration::from_millis(1);
        self.schedule(after, Event::Client(client));
    }

    /// Lets the clients handle what the selected node's thread `index` has sent in its last iteration, and
    /// checks the limit on client memory.
    pub(super) fn deliver_to_clients(&mut self, index: usize) -> Result<(), RunError> {
        let Node { watch_clients, process, .. } = &mut self.nodes[self.selected];
        let Process { threads, replica, inspection, stage, .. } = process.as_mut().expect("the process runs");
        if self.hostile.is_enabled() || self.settings.is_for_fairness {
            memory_checker::check_limit(threads, index).map_err(RunError::Violation)?;
        }
        if threads[index].refuses_calls(replica) {
            let sockets = threads.iter_mut().flat_map(|thread| thread.sockets.values_mut());
            sockets.for_each(|socket| socket.is_shed = true);
        }
        let thread = &mut threads[index];
        let (published, compacted) =
            (replica.store().published_revision(), replica.store().published_state().compacted);
        // A frontend thread may still pass on a response from the previous replica while the new one replays.
        let is_serving = *stage == ReopenStage::Serving;
        watch_clients.receive(thread, compacted.0).map_err(RunError::Violation)?;
        let (mut replies, mut reached) = (Vec::new(), Vec::new());
        for (client, reason) in thread.closed.drain(..) {
            if !matches!(client, ClientId::Hostile(..)) {
                let message = format!("an ordinary client was refused: {client:?} was closed: {reason}");
                return Err(RunError::Violation(message));
            }
            reached.push(CoveragePoint::HostileCallRefused);
        }
        // A scripted client takes its own responses.
        for (client, socket) in thread.sockets.iter_mut().filter(|(id, _)| {
            !matches!(id, ClientId::Scripted(_) | ClientId::Anonymous | ClientId::Balanced(..))
        }) {
            while let Some(ended) = socket.client.poll_ended() {
                match client {
                    ClientId::Kv(_) => replies.push((ended, socket.may_be_interrupted, socket.is_shed)),
                    ClientId::Inspector => inspection.response = Some(ended),
                    ClientId::Hostile(..) if ended.status.is_err_and(|failure| failure.is_refusal()) => {
                        reached.push(CoveragePoint::HostileCallRefused);
                    }
                    ClientId::Hostile(..)
                    | ClientId::Watch(_)
                    | ClientId::Scripted(_)
                    | ClientId::Anonymous
                    | ClientId::Balanced(..) => {}
                }
            }
        }
        thread.disconnect_drained();
        for (ended, may_be_interrupted, is_shed) in replies {
            let call = ended.tag;
            if let (Ok(()), [response]) = (&ended.status, &ended.messages[..]) {
                let request = self.checker.request(call);
                let is_read = matches!(request, Request::Op(_)) && request.as_write().is_none();
                self.checker.terms.on_response(response.clone(), is_read).map_err(RunError::Violation)?;
            }
            let request = self.checker.request(call);
            if index > 0 && ended.status.is_ok() {
                let is_read = matches!(request, Request::Op(_)) && request.as_write().is_none();
                reached.push(if is_read {
                    CoveragePoint::FrontendRead
                } else {
                    CoveragePoint::FrontendForwarded
                });
            }
            let reply = match ended.status.as_ref().err().and_then(CallFailure::as_shed).filter(|_| is_shed) {
                Some(error) => Reply::Error(error),
                None => self.reply_to(request, ended, may_be_interrupted || is_shed)?,
            };
            if is_serving && reply.revision().is_some_and(|revision| revision > published.0) {
                let message =
                    format!("{reply:?} was sent before it was written to the published version {published}");
                return Err(RunError::Violation(message));
            }
            self.on_reply(call, reply);
        }
        reached.into_iter().for_each(|point| self.record_coverage(point));
        Ok(())
    }

    /// Converts the outcome of a call to a reply.
    ///
    /// The checker accepts some errors for any request, because they say nothing about the store. This
    /// function returns a violation for those that the run has given the server no reason for.
    pub(super) fn reply_to(
        &self,
        request: &Request,
        EndedCall { mut messages, status, .. }: EndedCall,
        may_be_interrupted: bool,
    ) -> Result<Reply, RunError> {
        let is_explained = |error| match error {
            ApiError::Reopening => may_be_interrupted,
            // A suspended frontend thread keeps the view of the damaged store until the repaired one is ready.
            ApiError::Repairing => {
                self.has_corrupt_node()
                    || self.data_loss.has_unverified_repair
                    || may_be_interrupted && self.has_repaired_store()
            }
            // The caller accepts these errors from a member that has shed its clients.
            ApiError::Stuck | ApiError::TimeoutStuck => false,
            ApiError::NotSupportedForLearner => self.membership.enabled,
            // Enabling auth or changing a user invalidates the requests that were admitted before.
            ApiError::UserEmpty | ApiError::AuthOldRevision => self.administrator.may_have_enabled_auth,
            _ => true,
        };
        let problem = match &status {
            Ok(()) if messages.len() == 1 => return Ok(wire::decode(request, messages.remove(0))),
            Err(CallFailure::Api(ApiError::TooManyRequests)) if self.hostile.is_enabled() => "was refused",
            Err(CallFailure::Api(error)) if is_explained(*error) => return Ok(Reply::Error(*error)),
            Err(failure) if failure.is_refusal() => "was refused",
            // This code lets a client repeat the call, so it must never end a write that has been admitted.
            Err(CallFailure::Reset(code))
                if *code == Reason::RefusedStream as u32 && request.as_write().is_some() =>
            {
                "was refused"
            }
            // No status can follow a message that has been sent in part.
            Err(CallFailure::Reset(_)) if may_be_interrupted => return Ok(Reply::Error(ApiError::Reopening)),
            _ => "got an unexpected response",
        };
        Err(RunError::Violation(format!(
            "an ordinary client {problem}: {request:?} ended with {status:?} after {} messages",
            messages.len()
        )))
    }

    /// Passes the reply of a completed call to its client and to the checker, unless the client has given up.
    fn on_reply(&mut self, call: usize, mut reply: Reply) {
        self.trace.record(format_args!("{} call {call} {reply:?}\n", self.now.as_micros()));
        let Process { clients, calls, .. } = self.process();
        assert!(calls.remove(&call), "call {call} is not in flight");
        let Some(client) = clients.iter().position(|waiting| *waiting == Some(call)) else { return };
        clients[client] = None;
        self.probe_reply(&reply);
        if has_unknown_outcome(&reply) {
            self.maybe_retry(client, call);
        }
        if let Reply::Alarm { alarms, .. } = &mut reply {
            self.remove_disk_full_alarms(alarms);
        }
        self.checker.end(call, reply);
        let after = self.think_time();
        self.schedule(after, Event::Client(client));
    }

    /// Makes a client give up on a call that is still in flight. The member continues to process it.
    pub(super) fn on_client_timeout(&mut self, client: usize, call: usize) {
        let mut processes = self.nodes.iter_mut().filter_map(|node| node.process.as_mut());
        let Some(process) = processes.find(|process| process.clients[client] == Some(call)) else { return };
        process.clients[client] = None;
        self.maybe_retry(client, call);
        self.schedule_next_call(client);
    }

    /// With a probability of one half, makes the client repeat a request whose outcome is unknown as its next
    /// call, on another member if one is running. Clients do not retry in a simulation with a single node.
    ///
    /// The checker treats the retry as a separate call, and each call may take effect at most once. Lease
    /// grants are never retried, because a second grant could recreate the lease after it has ended.
    pub(super) fn maybe_retry(&mut self, client: usize, call: usize) {
        let request = self.checker.request(call);
        if self.nodes.len() > 1 && !matches!(request, Request::Grant { .. }) && self.rng.one_in(2) {
            self.retries.insert(client, (self.checker.node_of(call), request.clone()));
        }
    }
}

/// Returns whether `reply` leaves the outcome of the call unknown.
fn has_unknown_outcome(reply: &Reply) -> bool {
    matches!(reply, Reply::Error(error) if is_outcome_unknown(*error))
}
