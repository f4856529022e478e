//! A watch on one member whose history has been compared with that of the chain.
//!
//! After any failure the session ends, and the next one repeats the comparison. The watch must not resume by
//! itself, because the cluster behind the same address may have been restored meanwhile.

use std::cell::RefCell;
use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant};

use bytes::Bytes;
use client::{Client, Watcher};
use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};
use net::pb::etcdserverpb::{WatchCreateRequest, WatchResponse};
use net::pb::mvccpb::Event;
use prost::Message;
use tokio::time::{sleep, timeout};

use super::member::{Member, within};
use crate::recorder::{Break, Observation, Recorder};
use crate::segment::Change;
use crate::time::Time;

/// The memory for revisions that wait for the target. When it is full, the watch is not read, and the revisions
/// wait in the cluster's history.
const QUEUE_BYTES_MAX: usize = 64 << 20;

/// The size of the responses whose leases are looked up together.
const BATCH_BYTES_MAX: usize = 256 << 10;

/// The number of leases that are looked up at the same time.
const CONCURRENT_LOOKUPS: usize = 32;

/// How long the TTL of a lease is remembered. A client may grant the same ID again with another TTL.
const LEASE_CACHE_LIFETIME: Duration = Duration::from_secs(2);

/// The time between two readings of the cluster's revision.
const OBSERVE_INTERVAL: Duration = Duration::from_secs(1);

/// The time between two checks of a condition that another task brings about.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The time allowed for each response while the histories are compared.
const COMPARE_TIMEOUT: Duration = Duration::from_secs(60);

/// The reason why a session ended or could not begin.
#[derive(Debug, thiserror::Error)]
pub(super) enum SessionError {
    /// Another session may succeed.
    #[error(transparent)]
    Failed(#[from] client::Error),
    #[error(transparent)]
    Broken(#[from] Break),
}

pub(super) struct Session {
    pub member: Member,
    watcher: Watcher,
    /// Revisions that have been received but not recorded.
    batch: Vec<Change>,
}

impl Session {
    /// Starts a watch that overlaps the end of the chain, and compares the revisions that both have.
    pub async fn open(
        client: &Client,
        member: Member,
        cluster: Observation,
        recorder: &RefCell<Recorder>,
    ) -> Result<Session, SessionError> {
        let mut comparison = recorder.borrow_mut().compare(&cluster)?;
        let watch = |start_revision| {
            let all = Bytes::from_static(b"\0");
            let request =
                WatchCreateRequest { key: all.clone(), range_end: all, start_revision, ..Default::default() };
            Watcher::new(Client { endpoints: vec![member.endpoint.clone()], ..client.clone() }, request)
        };
        let (mut watcher, mut is_created) = (watch(comparison.start_revision()), false);
        let mut batch = loop {
            let next = async {
                if is_created { next_or_progress(&mut watcher).await } else { watcher.next().await }
            };
            let response = match within(COMPARE_TIMEOUT, next).await {
                Err(client::Error::Compacted(revision)) => {
                    comparison.skip_to(revision)?;
                    (watcher, is_created) = (watch(revision), false);
                    continue;
                }
                response => response?,
            };
            is_created = true;
            let found = response.header.as_ref().map_or(cluster.cluster_id, |header| header.cluster_id);
            if found != cluster.cluster_id {
                return Err(Break::OtherCluster { recorded: cluster.cluster_id, found }.into());
            }
            let batch = changes(response);
            batch.iter().try_for_each(|change| comparison.check(change))?;
            if comparison.has_passed(watcher.next_revision() - 1)? {
                break batch;
            }
        };
        let mut recorder = recorder.borrow_mut();
        recorder.accept(comparison);
        recorder.observe(cluster);
        batch.retain(|change| change.revision() > recorder.revision());
        Ok(Session { member, watcher, batch })
    }

    /// Records revisions until the session fails.
    pub async fn follow(mut self, recorder: &RefCell<Recorder>) -> SessionError {
        let member = self.member.clone();
        let observe = async {
            loop {
                sleep(OBSERVE_INTERVAL).await;
                let cluster = member.observe().await?;
                recorder.borrow_mut().observe(cluster);
            }
        };
        let record = async {
            let mut leases = LeaseCache { ttls: HashMap::new(), since: Instant::now() };
            loop {
                leases.fill_in(&member, &mut self.batch).await?;
                self.batch.drain(..).try_for_each(|change| recorder.borrow_mut().push(change))?;
                while recorder.borrow().queued_bytes() >= QUEUE_BYTES_MAX {
                    sleep(POLL_INTERVAL).await;
                }
                self.receive().await.map_err(|error| match error {
                    client::Error::Compacted(compacted) => {
                        Break::Compacted { recorded: recorder.borrow().revision(), compacted }.into()
                    }
                    error => SessionError::Failed(error),
                })?;
            }
        };
        let Err(error): Result<std::convert::Infallible, SessionError> = tokio::select! {
            result = observe => result,
            result = record => result,
        };
        error
    }

    /// Waits for a response, and also takes those that have arrived with it.
    async fn receive(&mut self) -> Result<(), client::Error> {
        let (mut next, mut bytes) = (Some(self.watcher.next().await), 0);
        while let Some(response) = next.transpose()? {
            bytes += response.encoded_len();
            self.batch.extend(changes(response));
            next = if bytes < BATCH_BYTES_MAX { self.watcher.next().now_or_never() } else { None };
        }
        Ok(())
    }
}

/// Waits for a response. A revision that has no events, such as the first one, is confirmed only on request.
async fn next_or_progress(watcher: &mut Watcher) -> Result<WatchResponse, client::Error> {
    loop {
        watcher.request_progress();
        if let Ok(result) = timeout(4 * POLL_INTERVAL, watcher.next()).await {
            return result;
        }
    }
}

/// Divides the events of a response into revisions.
fn changes(response: WatchResponse) -> Vec<Change> {
    let received_ms = Time::now().0;
    let revision = |event: &Event| event.kv.as_ref().map(|kv| kv.mod_revision);
    let revisions = response.events.chunk_by(|a, b| revision(a) == revision(b));
    revisions.map(|events| Change { events: events.to_vec(), received_ms, ..Change::default() }).collect()
}

/// The results of recent lookups, by lease ID.
struct LeaseCache {
    ttls: HashMap<i64, Option<i64>>,
    since: Instant,
}

impl LeaseCache {
    /// Adds to each change the TTLs of the leases that it names.
    async fn fill_in(&mut self, member: &Member, changes: &mut [Change]) -> Result<(), client::Error> {
        if self.since.elapsed() >= LEASE_CACHE_LIFETIME {
            *self = LeaseCache { ttls: HashMap::new(), since: Instant::now() };
        }
        let named = |change: &Change| -> Vec<i64> {
            change.key_values().map(|(kv, _)| kv.lease).filter(|&id| id != 0).collect()
        };
        let missing: BTreeSet<i64> =
            changes.iter().flat_map(named).filter(|id| !self.ttls.contains_key(id)).collect();
        let lookups =
            stream::iter(missing).map(|id| async move { member.lease_ttl(id).await.map(|ttl| (id, ttl)) });
        self.ttls.extend(lookups.buffer_unordered(CONCURRENT_LOOKUPS).try_collect::<Vec<_>>().await?);
        for change in changes {
            change.lease_ttls =
                named(change).into_iter().filter_map(|id| Some((id, self.ttls[&id]?))).collect();
        }
        Ok(())
    }
}
