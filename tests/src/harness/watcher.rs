//! Watches every member while the cluster check runs. That check, in the parent module, injects faults into a
//! cluster of three processes and verifies that it stays linearizable.
//!
//! Whatever happens to the members, each watcher must receive every event exactly once and in order, with its
//! previous value. A revision must not be split across responses, and a progress notification must not get
//! ahead of the events.
//!
//! When its stream ends, a watcher resumes on the next member from the revision after the last one it
//! received.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crate::{Failure, ensure};
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::watch::{Watch, watch_range};

use super::checker::History;
use super::load::{PREFIX, PREFIX_END};

/// The time that a watcher waits for a response before it requests a progress notification.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The time without events or progress after which a watcher abandons a stream, because the member may be
/// down.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);
/// The maximum wait for a watcher to reach the final revision.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);
/// The delay between connection attempts.
const RECONNECT_DELAY: Duration = Duration::from_millis(50);

/// The value of the final revision while it is still unknown.
const UNKNOWN_REVISION: i64 = i64::MAX;

/// A set of running watcher threads.
#[derive(Debug)]
pub struct Watchers {
    /// The final revision that the watchers must reach, or [`UNKNOWN_REVISION`].
    last: Arc<AtomicI64>,
    workers: Vec<JoinHandle<Result<Received>>>,
}

/// Everything that one watcher received.
#[derive(Debug, Default)]
pub struct Received {
    /// The events, by revision.
    pub history: History,
    /// The number of times that the watcher resumed on a new stream.
    pub resumed: u64,
}

impl Watchers {
    /// Starts one watcher for each of `members`, beginning with the revision after `revision`.
    pub fn start(members: &[SocketAddr], revision: i64) -> Watchers {
        let last = Arc::new(AtomicI64::new(UNKNOWN_REVISION));
        let workers = (0..members.len()).map(|number| {
            let (members, last) = (members.to_vec(), Arc::clone(&last));
            thread::spawn(move || watch(&members, number, revision, &last))
        });
        Watchers { workers: workers.collect(), last }
    }

    /// Waits until every watcher has reached the revision `last`, and returns what each received.
    pub fn stop(self, last: i64) -> Result<Vec<Received>> {
        self.last.store(last, Ordering::Relaxed);
        self.workers.into_iter().map(|worker| worker.join().expect("a watcher thread panicked")).collect()
    }
}

/// Reads the events of the revisions in `(revision, last]` from one member.
pub fn history(member: SocketAddr, revision: i64, last: i64) -> Result<History> {
    watch(&[member], 0, revision, &AtomicI64::new(last)).map(|received| received.history)
}

fn watch(members: &[SocketAddr], first: usize, mut revision: i64, last: &AtomicI64) -> Result<Received> {
    let mut received = Received::default();
    let mut waiting_since = None;
    for member in members.iter().cycle().skip(first) {
        read_stream(*member, &mut revision, last, &mut received.history)?;
        let end = last.load(Ordering::Relaxed);
        if revision >= end {
            // A write whose client received no response can still take effect after the final revision was
            // chosen. Its event may arrive in the same response as that revision, and is discarded.
            received.history.retain(|revision, _| *revision <= end);
            return Ok(received);
        }
        if end != UNKNOWN_REVISION {
            let since = *waiting_since.get_or_insert_with(Instant::now);
            assert!(
                since.elapsed() < CATCH_UP_TIMEOUT,
                "a watcher of {members:?} is stuck at revision {revision} of {end}"
            );
        }
        received.resumed += 1;
        thread::sleep(RECONNECT_DELAY);
    }
    unreachable!("the cycle of members never ends")
}

/// Reads one stream until the final revision arrives or the stream fails. Connection errors and silence are
/// expected while a member is down, so they are not failures.
fn read_stream(
    member: SocketAddr,
    revision: &mut i64,
    last: &AtomicI64,
    history: &mut History,
) -> Result<()> {
    let Ok(mut watch) = Watch::open(member) else { return Ok(()) };
    let create = pb::WatchCreateRequest {
        start_revision: *revision + 1,
        prev_kv: true,
        progress_notify: true,
        ..watch_range(PREFIX, PREFIX_END)
    };
    if watch.create(create).is_err() {
        return Ok(());
    }
    let mut last_response = Instant::now();
    while last.load(Ordering::Relaxed) > *revision {
        let response = match watch.recv(POLL_INTERVAL) {
            Ok(Some(response)) => response,
            Ok(None) if !watch.has_ended() && last_response.elapsed() < IDLE_TIMEOUT => {
                let progress = pb::watch_request::RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
                if watch.send(&pb::WatchRequest { request_union: Some(progress) }).is_err() {
                    return Ok(());
                }
                continue;
            }
            Ok(None) | Err(_) => return Ok(()),
        };
        last_response = Instant::now();
        if response.canceled {
            // The check never compacts a revision that a watcher still needs.
            assert!(response.compact_revision == 0, "compacted after {revision}: {response:?}");
            return Ok(());
        }
        record_response(response, revision, history)?;
    }
    Ok(())
}

/// Adds the events of `response` to `history`, checks their order, and advances `revision`.
fn record_response(response: pb::WatchResponse, revision: &mut i64, history: &mut History) -> Result<()> {
    let header_revision = response.header.map_or(0, |header| header.revision);
    if response.events.is_empty() {
        // A progress notification means that all events up to its revision have been sent. The response to a
        // create request gives no such guarantee.
        if !response.created {
            *revision = header_revision.max(*revision);
        }
        return Ok(());
    }
    let before = *revision;
    for event in response.events {
        let event_revision = event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
        assert!(
            event_revision > before && event_revision >= *revision,
            "an event at revision {event_revision} is repeated or out of order; it must be above \
                 {before}, which earlier responses completed, and at least {revision}, the newest revision \
                 received: {event:?}"
        );
        *revision = event_revision;
        history.entry(event_revision).or_default().push(event);
    }
    assert!(
        *revision <= header_revision,
        "a response at revision {header_revision} has an event at {revision}"
    );
    Ok(())
}
