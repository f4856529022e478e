//! Limits the reads from the disk that the calls of one client wait for at the same time.
//!
//! The store loads data in the order of the cache misses, and applying a write waits in the same queue. A client may
//! therefore have only enough loads in it to keep the disk busy. Its further calls wait here, and are retried as
//! those loads complete.

use std::collections::BTreeMap;

use engine::mvcc::history::READS_MAX;
use engine::replica::CallId;

use crate::ids::ClientId;
use crate::limits::fair_queue::FairQueue;

/// The number of loads for which the calls of one client may wait on one thread.
const LOADS_PER_CLIENT_MAX: usize = 2 * READS_MAX;

/// The loads of one thread, each of which is identified by the ID of its call's wait.
#[derive(Debug, Default)]
pub(crate) struct Loads {
    started: BTreeMap<u64, ClientId>,
    /// The number of started loads of each client that has any.
    counts: BTreeMap<ClientId, usize>,
    waiting: FairQueue<CallId>,
}

impl Loads {
    /// Returns whether the load with `id` may start. If not, [`Loads::take_due`] returns `id` later.
    pub(crate) fn start(&mut self, client: ClientId, id: CallId) -> bool {
        let has_room = self.room(client) > 0;
        if has_room {
            *self.counts.entry(client).or_default() += 1;
            self.started.insert(id.0, client);
        } else {
            self.waiting.push(client, id);
        }
        has_room
    }

    /// Records the end of a wait, which need not have been for a load.
    #[inline]
    pub(crate) fn on_ended(&mut self, id: CallId) {
        if !self.started.is_empty()
            && let Some(client) = self.started.remove(&id.0)
        {
            let count = self.counts.get_mut(&client).expect("a started load is counted");
            *count -= 1;
            if *count == 0 {
                self.counts.remove(&client);
            }
        }
    }

    /// Returns whether any call waits for the loads of its own client.
    #[inline]
    pub(crate) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Removes and returns as many waits of each client as it may now start loads. Their calls must be retried,
    /// because the data that they have missed may have been loaded or freed since.
    pub(crate) fn take_due(&mut self) -> Vec<CallId> {
        let mut due = Vec::new();
        for _ in 0..self.waiting.client_count() {
            let Some(client) = self.waiting.current() else { break };
            for _ in 0..self.room(client) {
                if self.waiting.current() == Some(client) {
                    due.extend(self.waiting.take());
                }
            }
            self.waiting.end_turn(client);
        }
        due
    }

    fn room(&self, client: ClientId) -> usize {
        LOADS_PER_CLIENT_MAX - self.counts.get(&client).unwrap_or(&0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_with_many_cache_misses_waits_for_its_own_loads_only() {
        let (mut loads, max) = (Loads::default(), LOADS_PER_CLIENT_MAX as u64);
        let [busy, other] = ["busy", "other"].map(ClientId::named);
        assert_eq!((0..max + 3).filter(|&id| loads.start(busy, CallId(id))).count() as u64, max);
        assert!(loads.start(other, CallId(1000)));
        loads.on_ended(CallId(1000));
        assert_eq!(loads.take_due(), []);
        (0..2).for_each(|id| loads.on_ended(CallId(id)));
        assert_eq!(loads.take_due(), [CallId(max), CallId(max + 1)]);
        (2..max).for_each(|id| loads.on_ended(CallId(id)));
        assert_eq!(loads.take_due(), [CallId(max + 2)]);
        assert!(!loads.has_waiting() && loads.counts.is_empty());
    }
}
