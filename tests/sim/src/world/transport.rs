//! Lets a scenario carry the members' messages itself, in place of the [network](crate::network).
//!
//! The [liveness runs](crate::liveness) do that to model the connections between the members. They have timers
//! of their own, and advance the world from one to the next.

use std::cmp::Reverse;
use std::time::{Duration, Instant};

use engine::replica::Replica;
use engine::replica::message::Message;
use raft::{Evidence, MemberId};
use storage::sched::Wakeup;

use super::{RunError, World};

/// A message that a member has sent, with the nodes of its sender and its recipient.
pub(super) type SentMessage = (usize, usize, Message);

impl World {
    /// Keeps all further messages from the network. The caller takes them with [`World::poll_sent`].
    pub fn divert_messages(&mut self) {
        self.diverted.get_or_insert_default();
    }

    /// Returns the oldest message that has been diverted and not yet taken, after the nodes of its sender and
    /// its recipient.
    pub fn poll_sent(&mut self) -> Option<(usize, usize, Message)> {
        self.diverted.as_mut()?.pop_front()
    }

    /// Processes the next event if it is due by `time`, and returns whether it was. Otherwise the simulated time
    /// advances to `time`.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`World::step`].
    pub fn step_until(&mut self, time: Duration) -> Result<bool, RunError> {
        if self.events.peek().is_some_and(|Reverse((due, ..))| *due <= time) {
            return self.step();
        }
        self.now = self.now.max(time);
        Ok(false)
    }

    /// Passes `message` to `node` and runs an iteration there. The message is lost if no replica is open.
    ///
    /// # Errors
    ///
    /// Returns a violation or a replica error from that iteration.
    pub fn receive(&mut self, node: usize, message: Message) -> Result<(), RunError> {
        self.select_node(node);
        if self.step_message(message) { self.run_once() } else { Ok(()) }
    }

    /// Tells `node` that its connections with `peer` have closed. If `is_refused` is set, a new one is then refused.
    pub fn report_closed(&mut self, node: usize, peer: MemberId, is_refused: bool) {
        if let Some(process) = &self.nodes[node].process {
            let evidence = if is_refused { Evidence::Stopped } else { Evidence::Disconnected };
            let now = self.nodes[node].clock.local_time(self.now);
            self.stickiness.on_leader_gone(node, now, (peer, evidence), process.replica.raft());
        }
        self.with_replica(node, |replica, _| {
            replica.peers_mut().on_disconnected(peer);
            replica.on_unreachable(peer);
            if is_refused {
                replica.peers_mut().on_stopped(peer);
            }
        });
    }

    /// Tells the other nodes that the process of the selected one has ended, unless they are paused.
    pub fn report_stopped(&mut self) {
        let (stopped, id) = (self.selected, MemberId(self.nodes[self.selected].id));
        for node in (0..self.nodes.len()).filter(|node| *node != stopped) {
            if self.nodes[node].paused_until <= self.now {
                self.report_closed(node, id, true);
            }
        }
        self.select_node(stopped);
    }

    /// Returns whether the thread `index` of `node` accepts a new gRPC connection. It does not if no process runs.
    pub fn is_listening(&self, node: usize, index: usize) -> bool {
        let process = self.nodes[node].process.as_ref();
        process.is_some_and(|process| !process.threads[index].dispatcher.looks_gone())
    }

    /// Calls `action` with the replica of `node` and the time on its clock, and schedules an iteration. Returns
    /// `None` if no replica is open.
    pub fn with_replica<T>(
        &mut self,
        node: usize,
        action: impl FnOnce(&mut Replica, Instant) -> T,
    ) -> Option<T> {
        self.select_node(node);
        if !self.is_running() || self.process().is_closed() {
            return None;
        }
        self.schedule_iteration(Wakeup::Now);
        let now = self.now();
        Some(action(&mut self.process().replica, now))
    }
}
