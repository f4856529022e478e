//! The watchers of the cluster check, one for each member.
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

use crate::harness::proto::etcdserverpb as pb;
use crate::harness::watch::{Watch, watch_range};
use crate::process::{Failure, ensure};

use super::checker::History;
use super::load::{PREFIX, PREFIX_END};

/// The time that a watcher waits for a response before it requests a progress notification.
const LISTEN: Duration = Duration::from_millis(200);
/// The time without events or progress after which a watcher abandons a stream, because the member may be
/// down.
const SILENCE_MAX: Duration = Duration::from_secs(4);
/// The maximum wait for a watcher to reach the final revision.
const COMPLETE_WITHIN: Duration = Duration::from_secs(30);
/// The delay between connection attempts.
const PAUSE: Duration = Duration::from_millis(50);

/// The value of the final revision while it is still unknown.
const OPEN: i64 = i64::MAX;

/// A set of running watcher threads.
#[derive(Debug)]
pub struct Watchers {
    /// The final revision that the watchers must reach, or [`UNKNOWN_REVISION`].
    last: Arc<AtomicI64>,
    workers: Vec<JoinHandle<Result<Heard, Failure>>>,
}

/// Everything that one watcher received.
#[derive(Debug, Default)]
pub struct Heard {
    /// The events, by revision.
    pub history: History,
    /// The number of times that the watcher resumed on a new stream.
    pub resumed: u64,
}

impl Watchers {
    /// Starts one watcher for each of `members`, beginning with the revision after `revision`.
    pub fn start(members: &[SocketAddr], revision: i64) -> Watchers {
        let last = Arc::new(AtomicI64::new(OPEN));
        let workers = (0..members.len()).map(|number| {
            let (members, last) = (members.to_vec(), Arc::clone(&last));
            thread::spawn(move || watch(&members, number, revision, &last))
        });
        Watchers { workers: workers.collect(), last }
    }

    /// Waits until every watcher has reached the revision `last`, and returns what each received.
    ///
    /// # Errors
    ///
    /// Fails if a watcher received events out of order or did not reach `last`.
    pub fn stop(self, last: i64) -> Result<Vec<Heard>, Failure> {
        self.last.store(last, Ordering::Relaxed);
        self.workers.into_iter().map(|worker| worker.join().expect("a watcher thread panicked")).collect()
    }
}

/// Reads the events of the revisions in `(revision, last]` from one member.
///
/// # Errors
///
/// Fails if the member sends events out of order or does not reach `last`.
pub fn history(member: SocketAddr, revision: i64, last: i64) -> Result<History, Failure> {
    watch(&[member], 0, revision, &AtomicI64::new(last)).map(|heard| heard.history)
}

fn watch(
    members: &[SocketAddr],
    first: usize,
    mut revision: i64,
    last: &AtomicI64,
) -> Result<Heard, Failure> {
    let mut heard = Heard::default();
    let mut late = None;
    for member in members.iter().cycle().skip(first) {
        listen(*member, &mut revision, last, &mut heard.history)?;
        let end = last.load(Ordering::Relaxed);
        if revision >= end {
            // An indeterminate write may take effect now and arrive in the same response as the final
            // revision.
            heard.history.retain(|revision, _| *revision <= end);
            return Ok(heard);
        }
        if end != OPEN {
            let since = *late.get_or_insert_with(Instant::now);
            ensure(since.elapsed() < COMPLETE_WITHIN, || {
                format!("a watcher of {members:?} is stuck at revision {revision} of {end}")
            })?;
        }
        heard.resumed += 1;
        thread::sleep(PAUSE);
    }
    unreachable!("the cycle of members never ends")
}

/// Reads one stream until the final revision arrives or the stream fails. Connection errors and silence are
/// expected while a member is down, so they are not failures.
fn listen(
    member: SocketAddr,
    revision: &mut i64,
    last: &AtomicI64,
    history: &mut History,
) -> Result<(), Failure> {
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
    let mut spoke = Instant::now();
    while last.load(Ordering::Relaxed) > *revision {
        let response = match watch.hear(LISTEN) {
            Ok(Some(response)) => response,
            Ok(None) if !watch.has_ended() && spoke.elapsed() < SILENCE_MAX => {
                let progress = pb::watch_request::RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
                if watch.say(&pb::WatchRequest { request_union: Some(progress) }).is_err() {
                    return Ok(());
                }
                continue;
            }
            Ok(None) | Err(_) => return Ok(()),
        };
        spoke = Instant::now();
        if response.canceled {
            // The check never compacts a revision that a watcher still needs.
            ensure(response.compact_revision == 0, || format!("compacted after {revision}: {response:?}"))?;
            return Ok(());
        }
        take(response, revision, history)?;
    }
    Ok(())
}

/// Adds the events of `response` to `history`, checks their order, and advances `revision`.
fn take(response: pb::WatchResponse, revision: &mut i64, history: &mut History) -> Result<(), Failure> {
    let told = response.header.map_or(0, |header| header.revision);
    if response.events.is_empty() {
        // A progress notification means that all events up to its revision have been sent. The response to a
        // create request gives no such guarantee.
        if !response.created {
            *revision = told.max(*revision);
        }
        return Ok(());
    }
    let before = *revision;
    for event in response.events {
        let at = event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
        ensure(at > before && at >= *revision, || {
            format!("an event at revision {at} arrived after revision {before} was complete: {event:?}")
        })?;
        *revision = at;
        history.entry(at).or_default().push(event);
    }
    ensure(*revision <= told, || format!("a response at revision {told} has an event at {revision}"))
}
