//! The simulated key-value clients: which member they use, how long they wait, and when they retry.

use std::time::Duration;

use super::{Event, Inside, Member, Node, Stop, World};
use crate::call::{Reply, Request};
use crate::checker::says_nothing;
use crate::coverage::CoveragePoint;
use crate::serve::Served;

/// The maximum length of a client's idle period, in microseconds. It exceeds the shortest lease TTL.
const REST_US_MAX: u64 = 2_500_000;

impl World {
    /// Allows the clients to start `calls` calls in total, replacing any previous allowance. The calls run as
    /// events are processed.
    pub fn let_clients(&mut self, calls: u64) {
        self.calls_left = calls;
        for client in 0..self.settings.clients {
            let after = self.think();
            self.schedule(after, Event::Client(client));
        }
    }

    /// Draws the time that a client waits before its next call.
    fn think(&mut self) -> Duration {
        if self.settings.rests && self.pcg.one_in(12) {
            return Duration::from_micros(self.pcg.below(REST_US_MAX));
        }
        Duration::from_micros(self.pcg.below(self.settings.think_us_max))
    }

    /// Returns whether all allowed calls have been started and have ended, including calls whose clients
    /// timed out and the administrator's request.
    pub fn is_quiet(&self) -> bool {
        let idle = |member: &Member| member.clients.iter().all(Option::is_none) && member.left.is_empty();
        let mut members = self.nodes.iter().filter_map(|node| node.member.as_ref());
        self.calls_left == 0 && self.administrator.is_quiet() && members.all(idle)
    }

    /// Returns the requests in flight with their nodes, and the number of calls that have not been started.
    pub(super) fn open_calls(&self) -> (Vec<(usize, &Request)>, u64) {
        let members =
            self.nodes.iter().enumerate().filter_map(|(nth, node)| Some((nth, node.member.as_ref()?)));
        let calls = members.flat_map(|(nth, member)| {
            let calls = member.clients.iter().flatten().chain(&member.left);
            calls.map(move |call| (nth, self.judge.request(*call)))
        });
        (calls.collect(), self.calls_left)
    }

    /// Starts the client's next call on a running member, and selects that node. Returns `false` if no call
    /// was started.
    pub(super) fn begin_call(&mut self, client: usize) -> Result<bool, Stop> {
        let waits = |node: &Node| node.member.as_ref().is_some_and(|member| member.clients[client].is_some());
        if self.calls_left == 0 || self.nodes.iter().any(waits) {
            return Ok(false);
        }
        let again = self.again.remove(&client);
        let mut running = self.members_running();
        if let Some((asked, _)) = &again
            && running.len() > 1
        {
            running.retain(|node| node != asked);
        }
        let Some(&node) = running.get(self.which(running.len(), client)) else {
            if self.nodes.len() > 1 {
                self.rest(client);
            }
            return Ok(false);
        };
        self.at = node;
        self.calls_left -= 1;
        let request = match again {
            Some((_, request)) => {
                self.note_goal(CoveragePoint::ClientRetried);
                request
            }
            None => self.workload.next(&mut self.pcg, self.judge.seen_revision()),
        };
        self.trace.note(format_args!("{} client {client} {request:?}\n", self.now.as_micros()));
        let call = self.judge.begin(node, request.clone());
        let now = self.now();
        self.member().clients[client] = Some(call);
        let served = if self.passes_on(call as u64, &request) {
            Served::Waiting
        } else {
            let Member { serving, replica, .. } = self.member();
            serving.begin(now, call as u64, &request, replica)?
        };
        if let Some(patience) = self.settings.patience {
            self.schedule(patience, Event::Impatience(client, call));
        }
        self.on_served(call as u64, served);
        self.perhaps_administer()?;
        Ok(true)
    }

    /// Chooses one of `running` members for a client. A client usually uses the same one.
    fn which(&mut self, running: usize, client: usize) -> usize {
        match running {
            0 | 1 => 0,
            _ if self.pcg.one_in(8) => self.pcg.below(running as u64) as usize,
            _ => client % running,
        }
    }

    /// Schedules the client's next call after its think time plus one millisecond.
    pub(super) fn rest(&mut self, client: usize) {
        let after = self.think() + Duration::from_millis(1);
        self.schedule(after, Event::Client(client));
    }

    /// Reschedules a call that has yielded, or passes the reply of a completed call to its client and to the
    /// checker.
    pub(super) fn on_served(&mut self, call: u64, served: Served) {
        match served {
            Served::Waiting => {}
            Served::Again => self.schedule_inside(Duration::from_micros(3), Inside::Slice(call)),
            Served::Done(mut reply) => {
                self.trace.note(format_args!("{} call {call} {reply:?}\n", self.now.as_micros()));
                let call = call as usize;
                let Member { clients, left, .. } = self.member();
                if left.remove(&call) {
                    return;
                }
                let client = clients.iter().position(|waits| *waits == Some(call));
                let client = client.expect("a client is waiting for the call");
                clients[client] = None;
                self.look_at_reply(&reply);
                if is_silence(&reply) {
                    self.perhaps_again(client, call);
                }
                if let Reply::Alarm { alarms, .. } = &mut reply {
                    self.leave_out_raised(alarms);
                }
                self.judge.end(call, reply);
                let after = self.think();
                self.schedule(after, Event::Client(client));
            }
        }
    }

    /// Makes a client give up on a call that is still in flight. The member continues to process it.
    pub(super) fn lose_patience(&mut self, client: usize, call: usize) {
        let mut members = self.nodes.iter_mut().filter_map(|node| node.member.as_mut());
        let Some(member) = members.find(|member| member.clients[client] == Some(call)) else { return };
        member.clients[client] = None;
        member.left.insert(call);
        self.perhaps_again(client, call);
        self.rest(client);
    }

    /// Decides whether a client of a cluster retries a call whose outcome is unknown.
    ///
    /// The checker treats the retry as a separate call, and each call may take effect at most once. Lease
    /// grants are never retried, because a second grant could recreate the lease after it has ended.
    pub(super) fn perhaps_again(&mut self, client: usize, call: usize) {
        let request = self.judge.request(call);
        if self.nodes.len() > 1 && !matches!(request, Request::Grant { .. }) && self.pcg.one_in(2) {
            self.again.insert(client, (self.judge.asked(call), request.clone()));
        }
    }
}

/// Returns whether `reply` leaves the outcome of the call unknown.
fn is_silence(reply: &Reply) -> bool {
    matches!(reply, Reply::Refused(error) if says_nothing(*error))
}
