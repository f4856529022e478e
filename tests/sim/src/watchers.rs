//! Checks the events that a watcher receives against the nine guarantees of etcd's watch API.
//!
//! The checks use the [`Model`] and none of the engine's code. [`crate::watch_clients`] drives the watch
//! streams and passes their responses to this module.
//!
//! - Ordered, unique and atomic: [`Watcher::on_events`] checks that revisions increase and that no revision
//!   appears in two responses.
//! - Reliable, filtered, resumable, and with previous values: [`Watcher::verify`] checks that the events are
//!   exactly the model's changes, across all restarts.
//! - Bookmarkable: [`Watcher::verify`] checks that no event is missing up to a progress notification.
//! - Compaction is reported: [`Watcher::on_compacted`] rejects a wrong cancellation, and [`Watcher::verify`]
//!   a missing one.
//!
//! A watcher outlives the server process. After a restart it resumes after the last revision that it
//! received.

use bytes::Bytes;
use storage::disk::pcg::Pcg;

use crate::call::{Keys, Kv};
use crate::model::{Change, Model};

/// An event that a watcher received.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchEvent {
    /// The revision of the event.
    pub revision: i64,
    /// The put or delete that the event reports.
    pub change: Change,
    /// The previous version of the key, if the event included it.
    pub prev: Option<Kv>,
}

/// The client-side state of one watcher.
#[derive(Clone, Debug)]
pub struct Watcher {
    /// The watched keys.
    pub keys: Keys,
    /// Whether to filter out puts (index 0) and deletes (index 1).
    pub filters: [bool; 2],
    /// Whether events include the previous version of the key.
    pub prev_kv: bool,
    /// Whether the watcher requests periodic progress notifications.
    pub progress_notify: bool,
    /// The revision from which the watcher starts or resumes. It is 0 for a watcher that starts at the
    /// current revision, until the server confirms its creation.
    pub next: i64,
    /// The first revision that has not been verified yet.
    first: i64,
    /// The events received since the last verification.
    received: Vec<WatchEvent>,
    /// The highest revision in a progress notification. All events up to it must have been received.
    progress_revision: i64,
    /// The compaction revision when the server last created or resumed the watcher, or `None` until it has. As
    /// in etcd, the watcher may miss a change that was overwritten within that same revision.
    pub compacted: Option<i64>,
    /// Whether the watcher was created below the compaction revision, so that the server must cancel it.
    pub must_be_cancelled: bool,
    /// Whether the server has cancelled the watcher.
    pub is_cancelled: bool,
}

impl Watcher {
    /// Returns a watcher of `keys` with random options. It starts either at the server's current revision or
    /// at a revision near `current`.
    pub fn new(rng: &mut Pcg, keys: Keys, current: i64) -> Watcher {
        let next = match rng.below(5) {
            0 | 1 => 0,
            2 => current + rng.below(4) as i64,
            _ => (current - rng.below(40) as i64).max(1),
        };
        Watcher {
            keys,
            filters: [rng.one_in(6), rng.one_in(6)],
            prev_kv: rng.one_in(2),
            progress_notify: rng.one_in(2),
            next,
            first: next,
            received: Vec::new(),
            progress_revision: 0,
            compacted: None,
            must_be_cancelled: false,
            is_cancelled: false,
        }
    }

    /// Records that the server confirmed the watcher's creation at revision `current`.
    pub fn on_created(&mut self, current: i64) {
        if self.next == 0 {
            self.next = current + 1;
        }
        if self.first == 0 {
            self.first = self.next;
        }
    }

    /// Records a response that contains `events` and has the revision `header` in its header.
    ///
    /// # Errors
    ///
    /// Returns a violation if there are no events, or if they are repeated, out of order or newer than the
    /// header.
    pub fn on_events(&mut self, header: i64, events: Vec<WatchEvent>) -> Result<(), String> {
        let (Some(first), Some(last)) = (events.first(), events.last()) else {
            return Err("received a watch response without events".into());
        };
        if first.revision < self.next {
            return Err(format!(
                "a watcher received {first:?} twice or out of order; expected revision {} or later",
                self.next
            ));
        }
        if !events.is_sorted_by_key(|event| event.revision) || header < last.revision {
            return Err(format!(
                "a watcher received events that are unsorted or newer than the header \
                 revision {header}: {events:?}"
            ));
        }
        self.next = last.revision + 1;
        self.received.extend(events);
        Ok(())
    }

    /// Records a progress notification. A notification for the whole stream does not apply to a cancelled
    /// watcher.
    pub fn on_progress(&mut self, revision: i64) {
        if self.is_cancelled {
            return;
        }
        self.progress_revision = self.progress_revision.max(revision);
        self.next = self.next.max(revision + 1);
    }

    /// Records that the server cancelled the watcher because of the compaction at `compacted`.
    ///
    /// # Errors
    ///
    /// Returns a violation if the watcher did not need any compacted revision.
    pub fn on_compacted(&mut self, compacted: i64) -> Result<(), String> {
        self.is_cancelled = true;
        if self.next < compacted {
            return Ok(());
        }
        Err(format!(
            "a watcher at revision {} was wrongly cancelled by the compaction at {compacted}",
            self.next
        ))
    }

    /// Returns the number of events received since the last verification.
    pub fn received_count(&self) -> usize {
        self.received.len()
    }

    /// Compares the events received since the last verification with `model`.
    ///
    /// `compactions` are the revisions at which the store may have been compacted. If `all` is true, the stream has been
    /// drained, so the watcher must have received every event up to the model's revision.
    ///
    /// # Errors
    ///
    /// Returns a violation if an event is missing, unexpected or wrong, or if a required cancellation is
    /// missing.
    pub fn verify(&mut self, model: &Model, compactions: &[i64], all: bool) -> Result<(), String> {
        if self.must_be_cancelled && !self.is_cancelled && all {
            return Err(format!("a watcher from compacted revision {} was not cancelled", self.first));
        }
        if self.first == 0 {
            return Ok(());
        }
        let received_up_to = self.received.last().map_or(0, |received| received.revision);
        let up_to = if all && !self.is_cancelled {
            model.revision()
        } else {
            received_up_to.max(self.progress_revision).min(model.revision())
        };
        if received_up_to > model.revision() {
            return Err(format!(
                "a watcher received revision {received_up_to}, but the store ends at {}",
                model.revision()
            ));
        }
        let mut received = self.received.iter().peekable();
        for revision in self.first..=up_to {
            let changes = model.changes(revision);
            for (index, change) in changes.iter().enumerate().filter(|(_, change)| self.matches(change)) {
                let same =
                    |received: &&WatchEvent| received.revision == revision && received.change == *change;
                let Some(found) = received.next_if(same) else {
                    let overwritten = changes[index + 1..].iter().any(|later| later.key == change.key);
                    if overwritten && self.compacted.is_none_or(|compacted| revision <= compacted) {
                        continue;
                    }
                    return Err(format!(
                        "a watcher from revision {} of {:?} missed {change:?} at revision {revision}; it \
                         received {:?} and progress up to {}, and was last resumed after compaction {:?}",
                        self.first, self.keys, self.received, self.progress_revision, self.compacted
                    ));
                };
                self.check_prev(found, model, compactions)?;
            }
        }
        if let Some(unexpected) = received.next() {
            return Err(format!(
                "a watcher of {:?} received {unexpected:?}, which matches no expected event",
                self.keys
            ));
        }
        // The next verification continues after the revisions that were just checked.
        self.first = self.first.max(up_to + 1);
        self.received.clear();
        Ok(())
    }

    fn matches(&self, change: &Change) -> bool {
        let filtered = self.filters[usize::from(change.kv.is_none())];
        !filtered && self.keys.contains(&change.key)
    }

    /// Checks the previous value in an event. It may be absent only at the revision of a compaction.
    fn check_prev(&self, received: &WatchEvent, model: &Model, compactions: &[i64]) -> Result<(), String> {
        let before = received.revision - 1;
        let created = received.change.kv.as_ref().is_some_and(|kv| kv.created == received.revision);
        let expected = model.get(&received.change.key, before).filter(|_| self.prev_kv && !created);
        let may_lack = received.prev.is_none() && compactions.contains(&received.revision);
        if received.prev.as_ref() == expected || may_lack {
            return Ok(());
        }
        Err(format!("the previous value of {received:?} should be {expected:?}"))
    }
}

/// Returns a random key or key range within the workload's key space.
pub fn random_keys(rng: &mut Pcg) -> Keys {
    let key = |rng: &mut Pcg| Bytes::from(format!("k{:03}", rng.below(9)));
    match rng.below(5) {
        0 => Keys::all(),
        1 => Keys { key: key(rng), end: Bytes::from_static(b"\0") },
        2 => Keys { key: Bytes::from_static(b"k"), end: Bytes::from_static(b"l") },
        _ => Keys::one(key(rng)),
    }
}
