//! The watchers of the soak run, modeled on the watch cache of an API server.
//!
//! Each resource has its own connection and one watcher. The watcher receives periodic progress notifications
//! and also requests them. Every few minutes it reconnects and resumes from the last revision that it saw.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use crate::harness::client::{Client, expect_ok};
use crate::harness::proto::etcdserverpb as pb;
use crate::harness::proto::mvccpb::event::EventType;
use crate::harness::requests::get;
use crate::harness::wait::HANG_TIMEOUT;
use crate::harness::watch::{Watch, watch_key, watch_range};
use pb::watch_request::RequestUnion;

use super::Shared;
use super::workload::{COMPACT_REV_KEY, end_of};

/// The prefixes that the workload writes to.
const ACTIVE_PREFIXES: [&str; 5] = [
    "/registry/pods/",
    "/registry/leases/",
    "/registry/configmaps/",
    "/registry/events/",
    "/registry/masterleases/",
];
/// The number of additional watchers, on prefixes that never change.
const IDLE_WATCHERS: usize = 56;
/// The interval between progress requests.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// The time without any response after which a watcher is considered stuck. The server sends progress every 5
/// s, and responds to a progress request immediately.
const IDLE_TIMEOUT: Duration = HANG_TIMEOUT;
/// The minimum lifetime of a stream. The actual lifetime is up to twice as long.
const STREAM_LIFETIME: Duration = Duration::from_secs(180);

/// Spawns all watchers.
pub(super) fn start(address: SocketAddr, shared: &Arc<Shared>) -> Vec<super::ClientThread> {
    let active = ACTIVE_PREFIXES.iter().map(|prefix| watch_range(*prefix, end_of(prefix)));
    let idle = (0..IDLE_WATCHERS).map(|number| {
        let prefix = format!("/registry/example.com/kind-{number}/");
        watch_range(prefix.as_str(), end_of(&prefix))
    });
    let compaction = watch_key(COMPACT_REV_KEY);
    let watchers = active.chain(idle).chain([compaction]).enumerate();
    watchers
        .map(|(number, create)| shared.spawn(move |shared| watch(address, number, &create, shared)))
        .collect()
}

fn watch(address: SocketAddr, number: usize, create: &pb::WatchCreateRequest, shared: &Shared) -> Result<()> {
    let header = expect_ok(Client::open(address)?.range(&get("/registry/health")))?.header;
    let mut known = header.unwrap_or_default().revision;
    while !shared.is_stopped() {
        // Stagger the reconnects. Doing them all at once would model a restart of the API server.
        let until = Instant::now() + STREAM_LIFETIME + STREAM_LIFETIME * (number as u32 * 7 % 60) / 60;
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

/// Reads and checks responses until the time `until`, and returns the newest revision seen.
fn follow(stream: &mut Watch, mut known: i64, until: Instant, shared: &Shared) -> Result<i64> {
    let (mut last_response, mut last_request) = (Instant::now(), Instant::now());
    while Instant::now() < until && !shared.is_stopped() {
        if last_request.elapsed() >= PROGRESS_INTERVAL {
            last_request = Instant::now();
            let request = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
            stream.send(&pb::WatchRequest { request_union: Some(request) })?;
        }
        let Some(response) = stream.recv(PROGRESS_INTERVAL / 2)? else {
            ensure!(
                !stream.has_ended() && last_response.elapsed() < IDLE_TIMEOUT,
                "a watcher received nothing for {:.0?} (stream ended: {})",
                last_response.elapsed(),
                stream.has_ended()
            );
            continue;
        };
        last_response = Instant::now();
        ensure!(!response.canceled, "a watcher was canceled at {known}: {response:?}");
        let revisions: Vec<_> = response
            .events
            .iter()
            .map(|event| event.kv.as_ref().map_or(0, |pair| pair.mod_revision))
            .collect();
        ensure!(
            revisions.first().is_none_or(|first| *first > known) && revisions.is_sorted(),
            "revisions {revisions:?} arrived out of order after {known}"
        );
        for event in &response.events {
            let created = event.kv.as_ref().is_some_and(|pair| pair.create_revision == pair.mod_revision);
            // An API server ends its watch if an update or delete lacks the previous value.
            ensure!(
                created && event.r#type() == EventType::Put || event.prev_kv.is_some(),
                "an event has no previous value: {event:?}"
            );
        }
        let newest = revisions.last().copied();
        let progress = response.header.filter(|_| response.events.is_empty() && !response.created);
        known = newest.or(progress.map(|header| header.revision)).unwrap_or(known).max(known);
    }
    Ok(known)
}
