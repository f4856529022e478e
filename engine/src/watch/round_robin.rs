//! A queue of watcher slots that are served in turn, and from which any slot can be removed in O(log n) time.

use std::collections::BTreeMap;

use crate::steps;

/// A queue of distinct slots.
#[derive(Debug, Default)]
pub(super) struct RoundRobin {
    /// The slots by their positions, which increase towards the back.
    slots: BTreeMap<u64, u32>,
    positions: BTreeMap<u32, u64>,
}

impl RoundRobin {
    /// Appends `slot`, which must not be in the queue.
    pub(super) fn push_back(&mut self, slot: u32) {
        let position = self.slots.last_key_value().map_or(0, |(last, _)| last + 1);
        self.slots.insert(position, slot);
        let before = self.positions.insert(slot, position);
        assert_eq!(before, None, "slot {slot} was queued twice");
    }

    /// Removes `slot`, which must be in the queue.
    pub(super) fn remove(&mut self, slot: u32) {
        steps::count();
        self.slots.remove(&self.positions.remove(&slot).expect("the slot to remove is queued"));
    }

    /// Moves the first slot to the back.
    pub(super) fn rotate(&mut self) {
        if let Some(slot) = self.front() {
            self.remove(slot);
            self.push_back(slot);
        }
    }

    pub(super) fn front(&self) -> Option<u32> {
        self.slots.values().next().copied()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    /// Iterates over the slots from the front.
    pub(super) fn iter(&self) -> impl Iterator<Item = u32> {
        self.slots.values().copied().inspect(|_| steps::count())
    }
}
