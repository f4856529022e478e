//! The watch cache's side: a connection for each resource with a watcher from where its list ended. It hears of progress by
//! itself and by asking, and after some minutes it is given up and comes again from what it knew last.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::differential::build::get;
use crate::harness::client::Client;
use crate::harness::proto::etcdserverpb as pb;
use crate::harness::proto::mvccpb::event::EventType;
use crate::harness::watch::{Watch, watch_key, watch_range};
use crate::process::{Failure, ensure};
use pb::watch_request::RequestUnion;

use super::Shared;
use super::mix::{VOTE, end_of};

/// Those that something happens to; the others are of resources that nobody has.
const BUSY: [&str; 5] = [
    "/registry/pods/",
    "/registry/leases/",
    "/registry/configmaps/",
    "/registry/events/",
    "/registry/masterleases/",
];
const QUIET: usize = 56;
/// Between two questions for progress.
const ASK_EVERY: Duration = Duration::from_secs(1);
/// The server tells of progress every 5 s, and must answer a question at once.
const SILENCE_MAX: Duration = Duration::from_secs(20);
/// A stream lasts so long, and up to as much again.
const LASTS: Duration = Duration::from_secs(180);

/// Starts all of them.
pub fn start(address: SocketAddr, shared: &Arc<Shared>) -> Result<Vec<super::Client>, Failure> {
    let busy = BUSY.iter().map(|prefix| watch_range(*prefix, end_of(prefix)));
    let quiet = (0..QUIET).map(|number| {
        let prefix = format!("/registry/example.com/kind-{number}/");
        watch_range(prefix.as_str(), end_of(&prefix))
    });
    let vote = watch_key(VOTE);
    let watchers = busy.chain(quiet).chain([vote]).enumerate();
    Ok(watchers
        .map(|(number, create)| shared.spawn(move |shared| watch(address, number, &create, shared)))
        .collect())
}

fn watch(
    address: SocketAddr,
    number: usize,
    create: &pb::WatchCreateRequest,
    shared: &Shared,
) -> Result<(), Failure> {
    let first = Client::open(address)?.range(&get("/registry/health"))?;
    let header = first.map_err(|status| Failure::Wrong(format!("get: {status:?}")))?.header;
    let mut known = header.unwrap_or_default().revision;
    while !shared.is_over() {
        // Not all at once, which would be a restart of the API server.
        let until = Instant::now() + LASTS + LASTS * (number as u32 * 7 % 60) / 60;
        let mut stream = Watch::open(address)?;
        let from = pb::WatchCreateRequest {
            start_revision: known + 1,
            prev_kv: true,
            progress_notify: true,
            ..create.clone()
        };
        stream.create(from)?;
        known = follow(&mut stream, known, until, shared)?;
    }
    Ok(())
}

/// Reads until the stream is given up; the newest revision heard of.
fn follow(stream: &mut Watch, mut known: i64, until: Instant, shared: &Shared) -> Result<i64, Failure> {
    let (mut heard, mut asked) = (Instant::now(), Instant::now());
    while Instant::now() < until && !shared.is_over() {
        if asked.elapsed() >= ASK_EVERY {
            asked = Instant::now();
            let request = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
            stream.say(&pb::WatchRequest { request_union: Some(request) })?;
        }
        let Some(response) = stream.hear(ASK_EVERY / 2)? else {
            ensure(!stream.has_ended() && heard.elapsed() < SILENCE_MAX, || {
                format!(
                    "a watcher has heard nothing for {:.0?}, ended: {}",
                    heard.elapsed(),
                    stream.has_ended()
                )
            })?;
            continue;
        };
        heard = Instant::now();
        ensure(!response.canceled, || format!("cancelled at {known}: {response:?}"))?;
        let revisions: Vec<_> = response
            .events
            .iter()
            .map(|event| event.kv.as_ref().map_or(0, |pair| pair.mod_revision))
            .collect();
        ensure(revisions.first().is_none_or(|first| *first > known) && revisions.is_sorted(), || {
            format!("after {known} came {revisions:?}")
        })?;
        for event in &response.events {
            let created = event.kv.as_ref().is_some_and(|pair| pair.create_revision == pair.mod_revision);
            // Without it the API server's watch ends.
            ensure(created && event.r#type() == EventType::Put || event.prev_kv.is_some(), || {
                format!("nothing of what was before {event:?}")
            })?;
        }
        let newest = revisions.last().copied();
        let progress = response.header.filter(|_| response.events.is_empty() && !response.created);
        known = newest.or(progress.map(|header| header.revision)).unwrap_or(known).max(known);
    }
    Ok(known)
}
