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

use super::member::Member;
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

/// The time for which the watch may be silent while the histories are compared.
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
    pub(super) async fn open(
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
            let activity = watcher.activity().clone();
            let next = async {
                if is_created { next_or_progress(&mut watcher).await } else { watcher.next().await }
            };
            let response = match activity.unless_silent(COMPARE_TIMEOUT, next).await {
                Err(client::Error::Compacted(revision)) => {
                    comparison.skip_to(revision)?;
                    watcher = watch(revision);
                    is_created = false;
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
        recorder.observe(cluster)?;
        batch.retain(|change| change.revision() > recorder.revision());
        Ok(Session { member, watcher, batch })
    }

    /// Records revisions until the session fails.
    pub(super) async fn follow(mut self, recorder: &RefCell<Recorder>) -> SessionError {
        let member = self.member.clone();
        let observe = async {
            loop {
                sleep(OBSERVE_INTERVAL).await;
                let cluster = member.observe().await?;
                recorder.borrow_mut().observe(cluster)?;
            }
        };
        let record = async {
            let mut leases = LeaseCache { ttls: HashMap::new(), since: Instant::now() };
            loop {
                self.check_for_compaction(recorder).await?;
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

    /// Checks whether a compaction may have removed events from the batch before the member read them.
    ///
    /// A compaction exactly at the next revision of a watch does not cancel it, but leaves only the last event of
    /// each key in that revision. If the watch is known to be behind, the chain ends. Otherwise a client has almost
    /// certainly compacted just after the events were sent. The revisions are then kept and marked, so that a restore
    /// repeats the compaction and is valid in either case.
    async fn check_for_compaction(&mut self, recorder: &RefCell<Recorder>) -> Result<(), SessionError> {
        let (recorded, is_behind) = (recorder.borrow().revision(), recorder.borrow().is_behind());
        let Some(last) = self.batch.last().map(Change::revision) else { return Ok(()) };
        if !self.member.is_compacted(recorded).await? {
            return Ok(());
        }
        if is_behind {
            return Err(Break::Overtaken { recorded }.into());
        }
        let compacted = self.member.find_compaction(recorded, last).await?.unwrap_or(last);
        self.batch.iter_mut().for_each(|change| change.is_compacted = change.revision() <= compacted);
        Ok(())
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

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use client::{Endpoint, block_on};
    use http_body_util::{BodyExt, StreamBody};
    use hyper::body::{Body, Frame, Incoming};
    use hyper::server::conn::http2;
    use hyper::service::service_fn;
    use hyper::{Request, Response};
    use hyper_util::rt::{TokioExecutor, TokioIo};
    use net::pb::etcdserverpb::RangeRequest;
    use tokio::net::TcpListener;

    use super::super::member::COMPACTED;
    use super::*;
    use crate::recorder::tests::cluster;
    use crate::segment::tests::put;

    /// Responds like a member that delivers the revisions 2 to 5, and has compacted at `compacted` meanwhile.
    async fn respond(
        request: Request<Incoming>,
        compacted: i64,
    ) -> hyper::http::Result<Response<impl Body<Data = Bytes, Error = Infallible>>> {
        let is_watch = request.uri().path().ends_with("/Watch");
        let mut response = Response::builder();
        let mut messages = Vec::new();
        if is_watch {
            let events =
                |revision| WatchResponse { events: vec![put(revision, "key", 0)], ..Default::default() };
            messages.extend((2..=5).map(|revision| events(revision).encode_to_vec()));
        } else {
            let body = request.into_body().collect().await.unwrap().to_bytes();
            if (1..compacted).contains(&RangeRequest::decode(&body[5..]).unwrap().revision) {
                response = response.header("grpc-status", "11").header("grpc-message", COMPACTED);
            } else {
                messages.push(Vec::new());
            }
        }
        let frame = |message: Vec<u8>| {
            Ok(Frame::data([&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat().into()))
        };
        let trailers = hyper::HeaderMap::from_iter([("grpc-status".parse().unwrap(), 0.into())]);
        let end = if is_watch {
            stream::pending().boxed()
        } else {
            stream::iter([Ok(Frame::trailers(trailers))]).boxed()
        };
        response.body(StreamBody::new(stream::iter(messages).map(frame).chain(end)))
    }

    /// Continues a chain that ends at revision 3, with a cluster that was `observed` at a revision. Returns whether
    /// each new revision is marked as compacted, and the reason if the chain breaks.
    async fn catch_up(observed: i64, compacted: i64) -> Result<(Vec<bool>, Option<Break>), client::Error> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let endpoint = Endpoint::parse(&listener.local_addr()?.to_string(), false);
        tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                let service = service_fn(move |request| respond(request, compacted));
                tokio::spawn(
                    http2::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(socket), service),
                );
            }
        });
        let client = Client { request_timeout: Duration::from_secs(600), ..Client::new(Vec::new()) };
        let recorder = RefCell::new(Recorder::begin(1, &cluster(3, 0), None));
        recorder.borrow_mut().seal(Time(0), 0);
        let member = Member::connect(&client, &endpoint).await?;
        let session = Session::open(&client, member, cluster(observed, 0), &recorder).await.unwrap();
        let caught_up = async {
            while recorder.borrow().revision() < 5 {
                sleep(POLL_INTERVAL).await;
            }
        };
        let cause = tokio::select! {
            () = caught_up => None,
            error = session.follow(&recorder) => match error {
                SessionError::Broken(cause) => Some(cause),
                SessionError::Failed(error) => return Err(error),
            },
        };
        let changes = recorder.borrow_mut().seal(Time(0), usize::MAX).changes;
        Ok((changes.iter().map(|change| change.is_compacted).collect(), cause))
    }

    #[test]
    fn revision_that_was_compacted_while_the_watch_was_behind_is_not_recorded() {
        assert_eq!(block_on(catch_up(5, 3)).unwrap(), (vec![false, false], None));
        assert_eq!(block_on(catch_up(5, 4)).unwrap(), (vec![], Some(Break::Overtaken { recorded: 3 })));
    }

    #[test]
    fn revision_that_was_compacted_between_two_observations_is_marked() {
        assert_eq!(block_on(catch_up(3, 3)).unwrap(), (vec![false, false], None));
        assert_eq!(block_on(catch_up(3, 4)).unwrap(), (vec![true, false], None));
    }
}
