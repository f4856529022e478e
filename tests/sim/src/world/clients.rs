//! The simulated key-value clients: which member they use, how long they wait, and when they retry.

use std::time::Duration;

use super::{Event, Node, Process, ProcessEvent, RunError, World};
use crate::call::{Reply, Request};
use crate::checker::is_outcome_unknown;
use crate::coverage::CoveragePoint;
use crate::serve::CallStatus;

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
    }

    /// Draws the time that a client waits before its next call.
    fn think_time(&mut self) -> Duration {
        if self.settings.idle_periods && self.rng.one_in(12) {
            return Duration::from_micros(self.rng.below(IDLE_US_MAX));
        }
        Duration::from_micros(self.rng.below(self.settings.think_us_max))
    }

    /// Returns whether all allowed calls have been started and have ended, including calls whose clients
    /// timed out and the administrator's request.
    pub fn is_idle(&self) -> bool {
        let idle =
            |process: &Process| process.clients.iter().all(Option::is_none) && process.abandoned.is_empty();
        let mut processes = self.nodes.iter().filter_map(|node| node.process.as_ref());
        self.calls_left == 0 && self.administrator.is_idle() && processes.all(idle)
    }

    /// Returns the requests in flight with their nodes, and the number of calls that have not been started.
    pub(super) fn open_calls(&self) -> (Vec<(usize, &Request)>, u64) {
        let processes =
            self.nodes.iter().enumerate().filter_map(|(index, node)| Some((index, node.process.as_ref()?)));
        let calls = processes.flat_map(|(index, process)| {
            let calls = process.clients.iter().flatten().chain(&process.abandoned);
            calls.map(move |call| (index, self.checker.request(*call)))
        });
        (calls.collect(), self.calls_left)
    }

    /// Starts the client's next call on a running member, and stores that member's node in `self.selected`,
    /// which is the node that the other methods of `World` act on.
    ///
    /// Returns `false` without starting a call if no calls are left, if the client is still waiting for a
    /// reply, or if no member is running.
    pub(super) fn begin_call(&mut self, client: usize) -> Result<bool, RunError> {
        let waiting =
            |node: &Node| node.process.as_ref().is_some_and(|process| process.clients[client].is_some());
        if self.calls_left == 0 || self.nodes.iter().any(waiting) {
            return Ok(false);
        }
        let retry = self.retries.remove(&client);
        let mut running = self.running_members();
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
        self.trace.record(format_args!("{} client {client} {request:?}\n", self.now.as_micros()));
        let call = self.checker.begin(node, request.clone());
        let now = self.now();
        self.process().clients[client] = Some(call);
        let status = if self.route_to_frontend(call as u64, &request) {
            CallStatus::Waiting
        } else {
            let Process { calls, replica, .. } = self.process();
            calls.begin(now, call as u64, &request, replica)?
        };
        if let Some(client_timeout) = self.settings.client_timeout {
            self.schedule(client_timeout, Event::ClientTimeout(client, call));
        }
        self.on_call_status(call as u64, status);
        self.maybe_send_auth_request()?;
        Ok(true)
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

    /// Reschedules a call that has yielded, or passes the reply of a completed call to its client and to the
    /// checker.
    pub(super) fn on_call_status(&mut self, call: u64, status: CallStatus) {
        match status {
            CallStatus::Waiting => {}
            CallStatus::Yielded => {
                self.schedule_in_process(Duration::from_micros(3), ProcessEvent::ResumeRead(call))
            }
            CallStatus::Done(mut reply) => {
                self.trace.record(format_args!("{} call {call} {reply:?}\n", self.now.as_micros()));
                let call = call as usize;
                let Process { clients, abandoned, .. } = self.process();
                if abandoned.remove(&call) {
                    return;
                }
                let client = clients.iter().position(|waiting| *waiting == Some(call));
                let client = client.expect("a client is waiting for the call");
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
        }
    }

    /// Makes a client give up on a call that is still in flight. The member continues to process it.
    pub(super) fn on_client_timeout(&mut self, client: usize, call: usize) {
        let mut processes = self.nodes.iter_mut().filter_map(|node| node.process.as_mut());
        let Some(process) = processes.find(|process| process.clients[client] == Some(call)) else { return };
        process.clients[client] = None;
        process.abandoned.insert(call);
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
