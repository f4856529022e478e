//! Clients: whom they ask, how long they wait, and what they ask again of another member when they heard nothing.

use std::time::Duration;

use super::{Event, Inside, Member, Node, Stop, World};
use crate::call::{Reply, Request};
use crate::checker::says_nothing;
use crate::coverage::Goal;
use crate::serve::Served;

/// Longest rest of a client: longer than some leases.
const REST_US_MAX: u64 = 2_500_000;

impl World {
    /// Lets the clients begin this many calls more.
    pub fn let_clients(&mut self, calls: u64) {
        self.calls_left = calls;
        for client in 0..self.settings.clients {
            let after = self.think();
            self.schedule(after, Event::Client(client));
        }
    }

    fn think(&mut self) -> Duration {
        if self.settings.rests && self.pcg.one_in(12) {
            return Duration::from_micros(self.pcg.below(REST_US_MAX));
        }
        Duration::from_micros(self.pcg.below(self.settings.think_us_max))
    }

    /// Whether all calls are begun and ended, those as well that nobody waits for any more.
    pub fn is_quiet(&self) -> bool {
        let idle = |member: &Member| member.clients.iter().all(Option::is_none) && member.left.is_empty();
        let mut members = self.nodes.iter().filter_map(|node| node.member.as_ref());
        self.calls_left == 0 && self.administrator.is_quiet() && members.all(idle)
    }

    /// What members were asked and have not answered, and how many calls were not begun.
    pub(super) fn open_calls(&self) -> (Vec<(usize, &Request)>, u64) {
        let members =
            self.nodes.iter().enumerate().filter_map(|(nth, node)| Some((nth, node.member.as_ref()?)));
        let calls = members.flat_map(|(nth, member)| {
            let calls = member.clients.iter().flatten().chain(&member.left);
            calls.map(move |call| (nth, self.judge.request(*call)))
        });
        (calls.collect(), self.calls_left)
    }

    /// A client's next call, to a member that runs; false if there is none.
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
                self.note_goal(Goal::AskedElsewhere);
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

    /// Which of so many members a client turns to: mostly to the same.
    fn which(&mut self, running: usize, client: usize) -> usize {
        match running {
            0 | 1 => 0,
            _ if self.pcg.one_in(8) => self.pcg.below(running as u64) as usize,
            _ => client % running,
        }
    }

    pub(super) fn rest(&mut self, client: usize) {
        let after = self.think() + Duration::from_millis(1);
        self.schedule(after, Event::Client(client));
    }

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
                let client = client.expect("a call belongs to a client");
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

    /// A client has waited for long enough; the member that it asked goes on with the call.
    pub(super) fn lose_patience(&mut self, client: usize, call: usize) {
        let mut members = self.nodes.iter_mut().filter_map(|node| node.member.as_mut());
        let Some(member) = members.find(|member| member.clients[client] == Some(call)) else { return };
        member.clients[client] = None;
        member.left.insert(call);
        self.perhaps_again(client, call);
        self.rest(client);
    }

    /// A client of several members that does not know what became of its call may ask the same of another one. Each time is
    /// a call of its own, and happens at most once. Only a lease is not asked for again: under its id it could come back
    /// after its end.
    pub(super) fn perhaps_again(&mut self, client: usize, call: usize) {
        let request = self.judge.request(call);
        if self.nodes.len() > 1 && !matches!(request, Request::Grant { .. }) && self.pcg.one_in(2) {
            self.again.insert(client, (self.judge.asked(call), request.clone()));
        }
    }
}

/// Whether an answer says nothing of what became of the call.
fn is_silence(reply: &Reply) -> bool {
    matches!(reply, Reply::Refused(error) if says_nothing(*error))
}
