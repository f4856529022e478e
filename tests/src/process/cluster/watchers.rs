//! Watchers of the judged keys, one with each member: whatever happens to members, each must be told every change, once, in
//! order, whole revisions at a time, with the pair before and the pair after, and no news of progress may run ahead.
//!
//! A watcher whose stream ends goes on with the next member, from the revision behind the last one it was told.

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

/// How long a response is waited for before the watcher asks for news of progress.
const LISTEN: Duration = Duration::from_millis(200);
/// A stream that tells nothing for so long, progress neither, is given up: its member may be away.
const SILENCE_MAX: Duration = Duration::from_secs(4);
/// How long after the last change all must have been told.
const COMPLETE_WITHIN: Duration = Duration::from_secs(30);
/// Between two attempts to reach a member.
const PAUSE: Duration = Duration::from_millis(50);

/// The end is not known yet.
const OPEN: i64 = i64::MAX;

/// Watchers at work.
#[derive(Debug)]
pub struct Watchers {
    /// The last revision to be told, once known.
    last: Arc<AtomicI64>,
    workers: Vec<JoinHandle<Result<Heard, Failure>>>,
}

/// What one watcher heard.
#[derive(Debug, Default)]
pub struct Heard {
    /// All events, by revision.
    pub history: History,
    /// How often it went on with another stream.
    pub resumed: u64,
}

impl Watchers {
    /// Starts one for each of `members`, from the revision after `revision` on.
    pub fn start(members: &[SocketAddr], revision: i64) -> Watchers {
        let last = Arc::new(AtomicI64::new(OPEN));
        let workers = (0..members.len()).map(|number| {
            let (members, last) = (members.to_vec(), Arc::clone(&last));
            thread::spawn(move || watch(&members, number, revision, &last))
        });
        Watchers { workers: workers.collect(), last }
    }

    /// Tells them which revision is the last, and waits until they have it.
    pub fn stop(self, last: i64) -> Result<Vec<Heard>, Failure> {
        self.last.store(last, Ordering::Relaxed);
        self.workers.into_iter().map(|worker| worker.join().expect("a watcher does not panic")).collect()
    }
}

/// All events of `(revision, last]` as one member tells them.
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
            // A write that nobody heard of may come about now, and be told together with the last one.
            heard.history.retain(|revision, _| *revision <= end);
            return Ok(heard);
        }
        if end != OPEN {
            let since = *late.get_or_insert_with(Instant::now);
            ensure(since.elapsed() < COMPLETE_WITHIN, || {
                format!("a watcher of {members:?} was told nothing after {revision}, and {end} is the last")
            })?;
        }
        heard.resumed += 1;
        thread::sleep(PAUSE);
    }
    unreachable!("members go round for ever")
}

/// Follows one stream until all is told or the stream is of no use any more. Errors of the connection, and silence, are how
/// a member looks that is away.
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
            // Nobody compacts what is still to be told.
            ensure(response.compact_revision == 0, || format!("behind revision {revision}: {response:?}"))?;
            return Ok(());
        }
        take(response, revision, history)?;
    }
    Ok(())
}

/// Adds what a response tells.
fn take(response: pb::WatchResponse, revision: &mut i64, history: &mut History) -> Result<(), Failure> {
    let told = response.header.map_or(0, |header| header.revision);
    if response.events.is_empty() {
        // News of progress: all up to here has been told. The answer to a creation says nothing of that kind.
        if !response.created {
            *revision = told.max(*revision);
        }
        return Ok(());
    }
    let before = *revision;
    for event in response.events {
        let at = event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
        ensure(at > before && at >= *revision, || {
            format!(
                "an event of revision {at} came after {before} was told, or progress up to there: {event:?}"
            )
        })?;
        *revision = at;
        history.entry(at).or_default().push(event);
    }
    ensure(*revision <= told, || format!("a response of revision {told} has an event of {revision}"))
}
