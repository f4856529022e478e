//! Progress notifications, which tell a client that it has received all events up to a revision.
//!
//! A client can request one for its whole stream. A watcher that was created with `progress_notify` also
//! receives one after each interval in which it had no events, and more while its stream is
//! [tracked](super::tracking). Notifications go through the stream's queue, so they never overtake events.

use std::time::Instant;

use storage::seeded;

use super::{StreamId, Watchers};
use crate::types::Revision;

/// The watch ID in the response to a progress request, which applies to all watchers of the stream.
pub const ALL_WATCHERS_ID: i64 = -1;

impl Watchers {
    /// Handles a client's progress request. `current` is the store's revision.
    ///
    /// The response is queued once all records up to `current` have been matched. As in etcd, there is no
    /// response if the stream has no watchers at that point, or if one of them is unsynced or starts at a
    /// later revision.
    pub fn request_progress(&mut self, now: Instant, id: StreamId, current: Revision) {
        self.start_tracking(now, id.0);
        let mut is_matched = self.complete.revision >= current;
        seeded!(ProgressBeforeEvents, is_matched = true);
        if is_matched {
            self.queue_stream_progress(id.0, current);
        } else {
            self.defer_progress(id.0, current);
        }
    }

    fn defer_progress(&mut self, slot: u32, current: Revision) {
        let oldest = self.stream(slot).requested_progress.map_or(current, |(oldest, _)| oldest);
        self.stream(slot).requested_progress = Some((oldest, current));
        self.progress_requests.insert((oldest, slot));
    }

    /// Responds to the deferred progress requests whose revision has now been matched completely.
    pub(super) fn serve_progress_requests(&mut self) {
        while let Some(&(current, slot)) = self.progress_requests.first()
            && current <= self.complete.revision
        {
            self.progress_requests.pop_first();
            if let Some((_, newest)) = self.stream(slot).requested_progress.take()
                && newest > current
            {
                // The client has repeated the request at a newer revision, which needs its own response.
                self.defer_progress(slot, newest);
            }
            self.queue_stream_progress(slot, current);
        }
    }

    fn queue_stream_progress(&mut self, slot: u32, current: Revision) {
        let stream = self.stream(slot);
        let mut is_due = stream.can_report_progress(current);
        seeded!(ProgressBeforeEvents, is_due = true);
        if !stream.watchers.is_empty() && is_due {
            self.stream(slot).push_progress(ALL_WATCHERS_ID, current);
            self.mark_ready(slot);
        }
    }

    /// Returns the time at which the next periodic notifications are due, or `None` if no stream is open.
    pub fn next_timeout(&self) -> Option<Instant> {
        self.timers.first().map(|(at, _)| *at)
    }

    /// Queues the progress notifications that are due at `now`. Call it after [`Watchers::on_published`] too.
    ///
    /// A watcher gets a periodic one if it was created with `progress_notify`, is synced, and has had no events during
    /// the interval.
    pub fn handle_timeout(&mut self, now: Instant) {
        self.advance_tracking(now);
        while let Some(&(at, slot)) = self.timers.first()
            && at <= now
        {
            self.timers.pop_first();
            let progress_at = (at + self.config.progress_interval).max(now);
            self.timers.insert((progress_at, slot));
            self.stream(slot).progress_at = progress_at;
            if self.stream(slot).has_periodic_progress() {
                // The client has not read the previous notifications, so do not let more of them pile up.
                continue;
            }
            let watchers: Vec<(i64, u32)> =
                self.stream(slot).watchers.iter().map(|(id, slot)| (*id, *slot)).collect();
            for (id, watcher) in watchers {
                self.queue_periodic_progress(slot, id, watcher);
            }
        }
    }

    fn queue_periodic_progress(&mut self, stream: u32, id: i64, slot: u32) {
        let current = self.complete.revision;
        let watcher = self.table.get_mut(slot);
        let had_events = std::mem::replace(&mut watcher.had_events, false);
        let synced = watcher.can_report_progress(current);
        // Skip a watcher with queued items. They show progress soon enough, and a client that is not reading
        // needs no more.
        if watcher.options.progress_notify && !had_events && synced && watcher.queued == 0 {
            self.stream(stream).push_progress(id, current);
            self.mark_ready(stream);
        }
    }
}
