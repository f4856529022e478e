//! Lets the scripted clients of a [fairness run](crate::fairness) use the threads of a member, and wait.

use std::time::{Duration, Instant};

use storage::sched::Wakeup;

use super::{Event, World};
use crate::service_thread::ServiceThread;

impl World {
    /// Selects `node` and returns its replica thread, followed by its frontend threads.
    ///
    /// # Panics
    ///
    /// Panics if no process is running on the node.
    pub fn threads(&mut self, node: usize) -> &mut [ServiceThread] {
        self.select_node(node);
        &mut self.process().threads
    }

    /// Selects `node` and schedules an iteration of its thread `index`, because a client is about to write to
    /// it. Returns the thread and the time on its clock.
    ///
    /// # Panics
    ///
    /// Panics if no process is running on the node.
    pub fn wake_thread(&mut self, node: usize, index: usize) -> (&mut ServiceThread, Instant) {
        self.select_node(node);
        match index {
            0 => self.schedule_iteration(Wakeup::Now),
            _ => self.wake_frontend(index - 1),
        }
        let now = self.now();
        (&mut self.process().threads[index], now)
    }

    /// Schedules an event that does nothing, so that a [`World::step`] ends when `after` has passed.
    pub fn schedule_wakeup(&mut self, after: Duration) {
        self.schedule(after, Event::Wakeup);
    }

    /// Closes all connections to `node`, and keeps its watch clients from reconnecting.
    ///
    /// # Panics
    ///
    /// Panics if no process is running on the node.
    pub fn dismiss_clients(&mut self, node: usize) {
        self.nodes[node].watch_clients.is_away = true;
        for thread in self.threads(node) {
            while let Some((&client, _)) = thread.sockets.first_key_value() {
                thread.disconnect(client);
            }
        }
    }
}
