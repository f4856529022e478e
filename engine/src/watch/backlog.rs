//! Bounds the memory of all queues of a thread together.
//!
//! A queue saves its watchers the search for their events, but it holds nothing that the history lacks. When
//! the queues exceed [`WatchConfig::total_queued_max`](super::WatchConfig::total_queued_max), the streams with the
//! oldest events give theirs up, and keep one position for each watcher. The rule does not depend on why a
//! stream is behind. A stream that keeps up has only recent events, so it is the last to lose its queue.

use super::stream::QueueItem;
use super::watcher::{UnsyncedWatcher, WatcherState};
use super::{WATCHERS_PER_BUDGET_UNIT, Watchers};
use crate::mvcc::scan::Budget;

impl Watchers {
    /// Discards the queued events of the streams that are furthest behind, until a quarter of the limit is
    /// free. That margin amortizes the visit to every stream.
    #[cold]
    pub(super) fn shed_backlog(&mut self, budget: &mut Budget) {
        let streams = self.streams.iter().zip(0u32..);
        let mut oldest_first: Vec<_> = streams
            .filter_map(|(stream, slot)| Some((stream.as_ref()?.first_event_revision()?, slot)))
            .collect();
        oldest_first.sort_unstable();
        let (queued_before, queued_max) = (self.queued, self.config.total_queued_max);
        for (_, stream) in oldest_first {
            if self.queued <= queued_max - queued_max / 4 {
                break;
            }
            self.discard_queued_events(stream);
        }
        assert!(self.queued <= queued_max, "{} responses are queued, but on no stream", self.queued);
        let visited = self.streams.len() + (queued_before - self.queued);
        budget.0 = budget.0.saturating_sub(visited as u32 / WATCHERS_PER_BUDGET_UNIT);
    }

    /// Removes the events from a stream's queue, and makes their watchers unsynced at the first removed
    /// event.
    ///
    /// The queued progress notifications would overtake those events, so they are removed too. A client must
    /// expect that, because a stream with an unsynced watcher gets no response to a progress request either.
    pub(super) fn discard_queued_events(&mut self, stream: u32) {
        for item in self.stream(stream).take_queue() {
            match item {
                QueueItem::Events { watcher: slot, revision, first, .. } => {
                    let moves_back = match &self.table.get(slot).state {
                        WatcherState::Synced => true,
                        WatcherState::Unsynced(position) => revision < position.from,
                        WatcherState::Withheld { .. } | WatcherState::Removed => false,
                    };
                    if moves_back {
                        self.mark_unsynced(
                            slot,
                            UnsyncedWatcher { from: revision, at: Some(first), found: None },
                        );
                    }
                    self.on_dequeued(item);
                }
                QueueItem::Progress { .. } => {}
                _ => drop(self.stream(stream).push(item)),
            }
        }
        // The caller of `poll_ready` also learns in this way that the stream's memory has shrunk.
        self.mark_ready(stream);
    }
}
