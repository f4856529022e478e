//! A thread that reads a [`Watch`] stream, checks the order of its responses, and collects the events.
//!
//! Each watch must receive its events once and in order. A revision must not be split across responses, and a
//! progress notification must not get ahead of the events. The caller checks that the events are the right
//! ones, for example with the [`Checker`](super::model::Checker).

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use crate::harness::proto::etcdserverpb as pb;
use crate::harness::proto::mvccpb::Event;
use crate::harness::wait::HANG_TIMEOUT;
use crate::harness::watch::{Watch, watch_range};
use crate::harness::workload::{PREFIX, PREFIX_END};

/// The time that a watcher waits for a response before it requests a progress notification.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The time without a response after which a watcher that resumes abandons its stream, because the member may
/// be down.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);
/// The delay between connection attempts, and between the checks for the end of a stall.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// The value of the final revision while it is still unknown.
const UNKNOWN_REVISION: i64 = i64::MAX;
/// The watch ID of a progress notification for all watches of a stream.
const ALL_WATCHES: i64 = -1;

/// The events of each revision that changed a key of the workload.
pub type History = BTreeMap<i64, Vec<Event>>;

/// Returns the revision at which `event` happened.
pub fn event_revision(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

/// A client that reads one stream in the background, and keeps a `T` for each event. Dropping it stops the
/// thread.
#[derive(Debug)]
pub struct Watcher<T = Event> {
    control: Arc<Control>,
    thread: Option<JoinHandle<Result<Vec<Vec<T>>>>>,
}

#[derive(Debug)]
struct Control {
    /// The revision after which the thread ends, or [`UNKNOWN_REVISION`].
    last: AtomicI64,
    is_stalled: AtomicBool,
}

impl Watcher {
    /// Watches the keys of the workload, with their previous values, from the revision after `revision`.
    ///
    /// The watcher begins with the member at index `first`. Whenever its stream fails or falls silent, it
    /// resumes on the next of `members`, after the last revision that it has received.
    pub fn resuming(members: &[SocketAddr], first: usize, revision: i64) -> Watcher {
        let members = members.to_vec();
        Watcher::spawn(
            vec![revision],
            true,
            |event| event,
            move |reader| {
                for &member in members.iter().cycle().skip(first) {
                    let create = pb::WatchCreateRequest {
                        start_revision: reader.revisions[0].max(reader.notified) + 1,
                        prev_kv: true,
                        progress_notify: true,
                        ..watch_range(PREFIX, PREFIX_END)
                    };
                    let opened =
                        Watch::open(member).and_then(|mut watch| watch.create(create).map(|()| watch));
                    if let Ok(watch) = opened {
                        // An interruption is expected while a member is down.
                        reader.read(watch).with_context(|| format!("watching {member}"))?.ok();
                    }
                    if reader.is_complete()? {
                        break;
                    }
                    thread::sleep(RETRY_DELAY);
                }
                Ok(())
            },
        )
    }

    /// Starts one [resuming](Watcher::resuming) watcher on each of `members`.
    pub fn on_each(members: &[SocketAddr], revision: i64) -> Vec<Watcher> {
        (0..members.len()).map(|first| Watcher::resuming(members, first, revision)).collect()
    }

    /// Stops the watcher like [`Watcher::stop`], and returns its events up to the revision `last`.
    ///
    /// # Errors
    ///
    /// See [`Watcher::stop`].
    pub fn history(self, last: i64) -> Result<History> {
        let mut history = History::new();
        // A write whose client received no response can still take effect after the final revision was
        // chosen.
        for event in self.stop(last)?.into_iter().flatten().filter(|event| event_revision(event) <= last) {
            history.entry(event_revision(&event)).or_default().push(event);
        }
        Ok(history)
    }
}

impl<T: Send + 'static> Watcher<T> {
    /// Creates `watches` on one stream, which must never fail. `keep` chooses what is kept of each event.
    ///
    /// # Errors
    ///
    /// Fails unless the server confirms the watches in their order, before it sends any event.
    pub fn open(
        address: SocketAddr,
        watches: impl IntoIterator<Item = pb::WatchCreateRequest>,
        keep: fn(Event) -> T,
    ) -> Result<Watcher<T>> {
        let (mut watch, mut revisions) = (Watch::open(address)?, Vec::new());
        for create in watches {
            watch.create(create)?;
            revisions.push(0);
        }
        for id in 0..revisions.len() as i64 {
            let response = watch.recv(HANG_TIMEOUT)?;
            let is_created = response.as_ref().is_some_and(|found| found.created && found.watch_id == id);
            ensure!(is_created, "watch {id} was not created: {response:?}");
        }
        Ok(Watcher::spawn(revisions, false, keep, |reader| Ok(reader.read(watch)??)))
    }

    fn spawn(
        revisions: Vec<i64>,
        resumes: bool,
        keep: fn(Event) -> T,
        run: impl FnOnce(&mut Reader<T>) -> Result<()> + Send + 'static,
    ) -> Watcher<T> {
        let control = Arc::new(Control { last: UNKNOWN_REVISION.into(), is_stalled: false.into() });
        let mut reader = Reader {
            control: Arc::clone(&control),
            resumes,
            keep,
            events: revisions.iter().map(|_| Vec::new()).collect(),
            revisions,
            notified: 0,
            waiting_since: None,
        };
        Watcher { control, thread: Some(thread::spawn(move || run(&mut reader).map(|()| reader.events))) }
    }

    /// Makes the watcher stop reading from its connection, or continue.
    pub fn set_stalled(&self, is_stalled: bool) {
        self.control.is_stalled.store(is_stalled, Ordering::Relaxed);
    }

    /// Waits until every watch has reached the revision `last`, and returns what was kept for each.
    ///
    /// # Errors
    ///
    /// Fails if a response was out of order, if a watch was compacted, or if no event arrives for
    /// [`HANG_TIMEOUT`]. Unless the watcher resumes, it also fails if its stream has failed.
    ///
    /// # Panics
    ///
    /// Panics if the thread has panicked.
    pub fn stop(mut self, last: i64) -> Result<Vec<Vec<T>>> {
        self.control.last.store(last, Ordering::Relaxed);
        self.thread.take().expect("a watcher stops only once").join().expect("a watcher thread panicked")
    }
}

impl<T> Drop for Watcher<T> {
    fn drop(&mut self) {
        self.control.last.store(0, Ordering::Relaxed);
    }
}

/// The state of a watcher's thread.
struct Reader<T> {
    control: Arc<Control>,
    /// Whether the watcher continues on a new stream after an interruption. It then has only one watch.
    resumes: bool,
    keep: fn(Event) -> T,
    /// The kept part of each event, by watch ID.
    events: Vec<Vec<T>>,
    /// The revision of the newest event, by watch ID.
    revisions: Vec<i64>,
    /// The revision of the newest progress notification.
    notified: i64,
    /// The time since which the final revision has been known and no event has arrived.
    waiting_since: Option<Instant>,
}

impl<T> Reader<T> {
    /// Returns whether the final revision has been reached, and fails if the watcher is stuck before it.
    fn is_complete(&mut self) -> Result<bool> {
        let last = self.control.last.load(Ordering::Relaxed);
        // Only a progress notification shows that a stream with many watches has nothing more to send.
        let reached = if self.resumes { self.notified.max(self.revisions[0]) } else { self.notified };
        if reached < last && last != UNKNOWN_REVISION {
            let waited = self.waiting_since.get_or_insert_with(Instant::now).elapsed();
            ensure!(waited < HANG_TIMEOUT, "a watcher is stuck at revision {reached} of {last}");
        }
        Ok(reached >= last)
    }

    fn wants_progress(&self) -> bool {
        self.resumes || self.control.last.load(Ordering::Relaxed) != UNKNOWN_REVISION
    }

    /// Reads one stream until the final revision. The outer error is a wrong response, and the inner one is
    /// an interruption of the stream.
    fn read(&mut self, mut watch: Watch) -> Result<io::Result<()>> {
        let mut last_response = Instant::now();
        while !self.is_complete()? {
            if self.control.is_stalled.load(Ordering::Relaxed) {
                thread::sleep(RETRY_DELAY);
                continue;
            }
            match watch.recv(POLL_INTERVAL) {
                Ok(Some(response)) if response.canceled => {
                    ensure!(response.compact_revision == 0, "a watch was compacted: {response:?}");
                    return Ok(Err(io::Error::other(format!("a watch was canceled: {response:?}"))));
                }
                Ok(Some(response)) => {
                    last_response = Instant::now();
                    self.record(response)?;
                }
                Ok(None) if watch.has_ended() || self.resumes && last_response.elapsed() > IDLE_TIMEOUT => {
                    return Ok(Err(io::Error::other("the watch stream has ended or is silent")));
                }
                Ok(None) if self.wants_progress() => {
                    let request = pb::watch_request::RequestUnion::ProgressRequest(Default::default());
                    if let Err(error) = watch.send(&pb::WatchRequest { request_union: Some(request) }) {
                        return Ok(Err(error));
                    }
                }
                Ok(None) => {}
                Err(error) => return Ok(Err(error)),
            }
        }
        // An event that is repeated at the very end must not go unnoticed.
        while !self.resumes
            && let Ok(Some(response)) = watch.recv(POLL_INTERVAL)
        {
            self.record(response)?;
        }
        Ok(Ok(()))
    }

    /// Checks the order of the events in `response`, and keeps them.
    fn record(&mut self, response: pb::WatchResponse) -> Result<()> {
        let header_revision = response.header.as_ref().map_or(0, |header| header.revision);
        if response.events.is_empty() {
            let is_expected = self.resumes || self.wants_progress() && response.watch_id == ALL_WATCHES;
            ensure!(is_expected, "a response has no events: {response:?}");
            // A progress notification means that all events up to its revision have been sent. The response
            // to a create request gives no such guarantee.
            if !response.created {
                self.notified = self.notified.max(header_revision);
            }
            return Ok(());
        }
        self.waiting_since = None;
        let id = response.watch_id as usize;
        let newest = self.revisions.get_mut(id).with_context(|| format!("watch {id} does not exist"))?;
        let before = self.notified.max(*newest);
        for event in response.events {
            let revision = event_revision(&event);
            ensure!(
                revision > before && revision >= *newest,
                "an event at revision {revision} is repeated or out of order; it must be above {before}, \
                 which earlier responses completed, and at least {newest}, the newest revision \
                 received: {event:?}"
            );
            *newest = revision;
            self.events[id].push((self.keep)(event));
        }
        ensure!(
            *newest <= header_revision,
            "a response at revision {header_revision} has an event at {newest}"
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::harness::proto::mvccpb::KeyValue;

    /// Passes responses to a watcher. Each has a header revision and the revisions of its events.
    fn receive(responses: &'static [(i64, &[i64])]) -> Result<Vec<Vec<i64>>> {
        let event = |&mod_revision: &i64| Event {
            kv: Some(KeyValue { mod_revision, ..Default::default() }),
            ..Default::default()
        };
        let watcher = Watcher::spawn(
            vec![1],
            true,
            |event| event_revision(&event),
            move |reader| {
                responses.iter().try_for_each(|&(revision, events)| {
                    let header = Some(pb::ResponseHeader { revision, ..Default::default() });
                    let events = events.iter().map(event).collect();
                    reader.record(pb::WatchResponse { header, events, ..Default::default() })
                })
            },
        );
        watcher.stop(0)
    }

    #[test]
    fn only_complete_revisions_in_ascending_order_are_accepted() {
        assert_eq!(receive(&[(3, &[2, 2, 3]), (4, &[]), (6, &[5])]).unwrap(), [[2, 2, 3, 5]]);
        assert!(receive(&[(2, &[2]), (2, &[2])]).is_err(), "a split revision");
        assert!(receive(&[(3, &[3, 2])]).is_err(), "a reordered event");
        assert!(receive(&[(3, &[]), (3, &[3])]).is_err(), "an early progress notification");
        assert!(receive(&[(2, &[3])]).is_err(), "an event above the header");
    }
}
