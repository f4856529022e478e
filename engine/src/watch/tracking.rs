//! Keeps a client informed of the revision for a while after it has asked for a progress notification.
//!
//! kube-apiserver answers a consistent read from its cache once its watch has reached the current revision. If the
//! last write was to another resource, only a notification gets the watch there, and the API server requests at most
//! one in 100 ms. A request therefore starts *tracking*: for [`TRACKING_DURATION`], the stream is notified unasked
//! whenever the revision passes the last one that it was told.
//!
//! Only a stream like the API server's is tracked, which has exactly one watcher, and that with `progress_notify`.
//! etcd's API leaves the frequency of such a watcher's notifications to the server.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use storage::seeded;

use super::Watchers;
use super::watcher::Watcher;
use crate::types::Revision;

/// How long a stream is tracked after a progress request. It exceeds the API server's interval between requests.
pub const TRACKING_DURATION: Duration = Duration::from_millis(150);

/// The shortest time between two notifications of a tracked stream, which bounds their cost for the client.
pub const TRACKING_PAUSE: Duration = Duration::from_millis(5);

/// The state of one tracked stream.
#[derive(Clone, Copy, Debug)]
pub(super) struct Tracking {
    until: Instant,
    /// The end of the current pause, or `None` if the stream waits for a new revision.
    paused_until: Option<Instant>,
}

/// The tracked streams, each of which is in one of the two sets. A new revision visits no paused stream.
#[derive(Debug, Default)]
pub(super) struct TrackedStreams {
    paused: BTreeSet<(Instant, u32)>,
    awaiting_revision: BTreeSet<u32>,
    /// The revision for which the waiting streams were last visited.
    revision: Revision,
}

impl TrackedStreams {
    /// Returns whether a stream is to be notified of the next revision, whatever its keys are.
    pub(super) fn is_awaiting_revision(&self) -> bool {
        !self.awaiting_revision.is_empty()
    }

    /// Forgets the stream in `slot`, which has been closed.
    pub(super) fn remove(&mut self, slot: u32, tracking: Tracking) {
        match tracking.paused_until {
            Some(at) => self.paused.remove(&(at, slot)),
            None => self.awaiting_revision.remove(&slot),
        };
    }
}

impl Watchers {
    /// Returns when a tracked stream may be notified again. [`Watchers::handle_timeout`] must be called at that time,
    /// because a client's read may be waiting.
    #[inline]
    pub fn next_tracking_timeout(&self) -> Option<Instant> {
        self.tracked.paused.first().map(|(at, _)| *at)
    }

    /// Starts or extends the tracking of the stream in `slot`, if it is eligible.
    pub(super) fn start_tracking(&mut self, now: Instant, slot: u32) {
        let until = now + TRACKING_DURATION;
        if let Some(tracking) = &mut self.stream(slot).tracking {
            tracking.until = until;
        } else if self.sole_notified_watcher(slot).is_some() {
            self.stream(slot).tracking = Some(Tracking { until, paused_until: None });
            self.tracked.awaiting_revision.insert(slot);
        }
    }

    /// Notifies the tracked streams that are behind the matched revision and are not paused.
    pub(super) fn advance_tracking(&mut self, now: Instant) {
        if self.tracked.revision != self.complete.revision {
            self.tracked.revision = self.complete.revision;
            while let Some(slot) = self.tracked.awaiting_revision.pop_first() {
                if self.stream(slot).tracking.take_if(|tracking| now >= tracking.until).is_none() {
                    self.tracked.paused.insert((now, slot));
                }
            }
        }
        while let Some(&(at, slot)) = self.tracked.paused.first()
            && at <= now
        {
            self.tracked.paused.pop_first();
            self.notify_tracked(now, slot);
        }
    }

    /// Notifies a stream whose pause has ended if it is behind, and decides what it waits for next. A notification
    /// that the last pause has delayed is sent even if the tracking has ended since.
    fn notify_tracked(&mut self, now: Instant, slot: u32) {
        let current = self.complete.revision;
        let tracking = self.stream(slot).tracking.take().expect("a paused stream is tracked");
        let Some(watcher) = self.sole_notified_watcher(slot) else { return };
        let (id, mut is_synced) = (watcher.id, watcher.can_report_progress(current));
        seeded!(TrackUnsyncedWatcher, is_synced = true);
        let stream = self.stream(slot);
        let is_behind = stream.told < current;
        if is_behind && is_synced && !stream.has_progress() {
            stream.push_progress(id, current);
            self.mark_ready(slot);
        }
        if now < tracking.until {
            let paused_until = is_behind.then(|| now + TRACKING_PAUSE);
            self.stream(slot).tracking = Some(Tracking { paused_until, ..tracking });
            match paused_until {
                Some(at) => self.tracked.paused.insert((at, slot)),
                None => self.tracked.awaiting_revision.insert(slot),
            };
        }
    }

    /// Returns the stream's watcher if it is the only one, and has asked for notifications.
    fn sole_notified_watcher(&mut self, slot: u32) -> Option<&Watcher> {
        let watchers = &self.stream(slot).watchers;
        let (_, &watcher) = watchers.first_key_value().filter(|_| watchers.len() == 1)?;
        Some(self.table.get(watcher)).filter(|watcher| watcher.options.progress_notify)
    }
}
