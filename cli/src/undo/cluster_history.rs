//! Reads the keys of the running cluster, and the history that it has not compacted yet.
//!
//! The history consists of the keys at its first revision, which are read in pages, and of the events of a watch from
//! there. Both use only etcd's public API, and need only the permission to read the selected keys. The previous values
//! that a watch can deliver are of no use here, because etcd omits them silently after a compaction.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use ::backup::{SavedKeys, ValueDigest};
use bytes::Bytes;
use client::{Client, Connection, Streaming};
use futures_util::stream;
use net::pb::etcdserverpb::watch_request::RequestUnion;
use net::pb::etcdserverpb::{
    RangeRequest, RangeResponse, ResponseHeader, WatchCreateRequest, WatchProgressRequest, WatchRequest,
    WatchResponse,
};
use net::pb::mvccpb::KeyValue;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::error::UndoError;
use super::plan::LiveKey;
use super::selection::Selection;
use crate::cluster::{self, CommandError, RequestError};
use crate::kv::KeyRange;
use crate::output::Progress;

/// The silence after which a watch is asked for its progress. A server ignores that until the watch has caught up.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
/// The shortest time for which a server may search its history without a response.
const SEARCH_TIMEOUT_MIN: Duration = Duration::from_secs(60);

/// A connection to one member, through which the selected keys are read.
pub(super) struct Cluster<'a> {
    pub(super) connection: Connection,
    /// The IDs of the cluster and the member, and the revision at the time of connecting.
    pub(super) header: ResponseHeader,
    selection: &'a Selection,
    search_timeout: Duration,
}

impl<'a> Cluster<'a> {
    pub(super) async fn connect(client: &Client, selection: &'a Selection) -> Result<Cluster<'a>, UndoError> {
        let mut connection = cluster::connect(client).await?;
        let header = header_at(&mut connection, selection, 0).await?;
        Ok(Cluster {
            connection,
            header,
            selection,
            search_timeout: client.request_timeout.max(SEARCH_TIMEOUT_MIN),
        })
    }

    /// Connects to the cluster `id` again. A download or a question may outlast a connection and its token.
    pub(super) async fn reconnect(
        client: &Client,
        selection: &'a Selection,
        id: u64,
    ) -> Result<Cluster<'a>, UndoError> {
        let cluster = Cluster::connect(client, selection).await?;
        if cluster.header.cluster_id != id {
            return Err(UndoError::ClusterChanged(cluster.header.cluster_id));
        }
        Ok(cluster)
    }

    /// Returns the state of the selected keys at `revision`, or their newest state if that is 0.
    pub(super) async fn live_keys(&self, revision: i64) -> Result<BTreeMap<Bytes, LiveKey>, UndoError> {
        let mut live = BTreeMap::new();
        let add = |kv: &KeyValue| {
            let key = LiveKey {
                mod_revision: kv.mod_revision,
                lease: kv.lease,
                digest: ValueDigest::of(&kv.value),
            };
            // A clone of the key would keep the whole response in memory.
            live.insert(Bytes::copy_from_slice(&kv.key), key);
            Ok::<_, UndoError>(())
        };
        self.selection.read_cluster(&self.connection, revision, add).await?;
        Ok(live)
    }

    /// Reads the history from `point`, or from the last compaction, up to the revision in `header`. Also returns the
    /// state of the keys at that revision.
    pub(super) async fn read_history(
        &mut self,
        point: Option<i64>,
    ) -> Result<(SavedKeys, BTreeMap<Bytes, LiveKey>), UndoError> {
        let first = self.first_revision_from(1).await?;
        let last = self.header.revision;
        if first > last {
            return Err(UndoError::CompactedMeanwhile);
        }
        if let Some(point) = point.filter(|point| !(first..=last).contains(point)) {
            return Err(UndoError::PointOutside { point, first, last });
        }
        let start = point.unwrap_or(first);
        let mut saved = SavedKeys::new(start)?;
        if let Some(point) = point {
            saved.set_point(point);
        }
        let read = async {
            let add = |kv: &KeyValue| saved.add(kv, None).map_err(UndoError::from);
            self.selection.read_cluster(&self.connection, start, add).await?;
            // The watch repeats the writes of revision `start`, which changes nothing. It also shows a deletion there.
            self.add_changes(&mut saved, start).await?;
            self.live_keys(last).await
        };
        let live = read.await.map_err(explain_compaction)?;
        let replayed = saved.last_versions.iter().filter(|(_, version)| !version.is_deleted);
        let replayed = replayed.map(|(key, version)| (key, version.revision));
        if !replayed.eq(live.iter().map(|(key, live)| (key, live.mod_revision))) {
            return Err(UndoError::IncompleteHistory);
        }
        Ok((saved, live))
    }

    /// Returns the first revision from `wanted` on that has not been compacted. `wanted` must not be in the future.
    pub(super) async fn first_revision_from(&mut self, wanted: i64) -> Result<i64, UndoError> {
        match header_at(&mut self.connection, self.selection, wanted).await {
            Ok(_) => return Ok(wanted),
            Err(failure) if is_compacted(&failure) => {}
            Err(failure) => return Err(failure.into()),
        }
        // Only the cancellation of a watch tells the revision of the compaction to a user without further permissions.
        let mut replay = self.watch(self.selection.first_range(), wanted).await?;
        loop {
            match replay.next().await {
                Ok(response) if response.created => {}
                Ok(_) => return Err(UndoError::CompactedMeanwhile),
                Err(client::Error::Compacted(revision)) => return Ok(revision),
                Err(error) => return Err(self.failure(error)),
            }
        }
    }

    /// Adds the changes to the selected keys from revision `first` up to the revision in `header`.
    pub(super) async fn add_changes(&mut self, saved: &mut SavedKeys, first: i64) -> Result<(), UndoError> {
        let selection = self.selection;
        let is_selected = selection.matcher();
        let last = self.header.revision;
        for range in selection.covering_ranges() {
            let mut progress = Progress::new("Reading the history");
            let mut replay = self.watch(range, first).await?;
            let mut complete = first - 1;
            while complete < last {
                let response = replay.next().await.map_err(|error| self.failure(error))?;
                for kv in response.events.iter().filter_map(|event| event.kv.as_ref()) {
                    if kv.mod_revision <= last && is_selected(&kv.key) {
                        saved.add(kv, None)?;
                    }
                }
                complete = complete.max(complete_revision(&response));
                progress.update((complete.min(last) - first + 1) as u64, (last - first + 1) as u64);
            }
        }
        Ok(())
    }

    async fn watch(&mut self, range: KeyRange, start_revision: i64) -> Result<Replay, UndoError> {
        // One deletion can have millions of keys, which `client::Watcher` would receive in a single message.
        let create = WatchCreateRequest {
            key: range.key,
            range_end: range.end,
            start_revision,
            fragment: true,
            ..WatchCreateRequest::default()
        };
        let (requests, mut receiver) = mpsc::channel(1);
        let _ = requests.try_send(WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) });
        let outgoing = stream::poll_fn(move |context| receiver.poll_recv(context));
        let responses = self.connection.stream("/etcdserverpb.Watch/Watch", outgoing).await;
        let responses = responses.map_err(|error| self.failure(error))?;
        Ok(Replay { requests, responses, search_timeout: self.search_timeout })
    }

    fn failure(&self, error: client::Error) -> UndoError {
        RequestError::new(self.connection.endpoint(), error).into()
    }
}

/// A watch that starts in the past. It is not resumed after a failure.
struct Replay {
    requests: mpsc::Sender<WatchRequest>,
    responses: Streaming<WatchResponse>,
    search_timeout: Duration,
}

impl Replay {
    /// Waits for the next response. A watch that has caught up says so only when it is asked for its progress.
    async fn next(&mut self) -> Result<WatchResponse, client::Error> {
        let started_at = Instant::now();
        let response = loop {
            if let Ok(result) = timeout(PROGRESS_INTERVAL, self.responses.message()).await {
                break result?.ok_or(client::Error::StreamClosed)?;
            }
            if started_at.elapsed() > self.search_timeout {
                return Err(client::Error::Timeout(self.search_timeout));
            }
            let request_union = Some(RequestUnion::ProgressRequest(WatchProgressRequest {}));
            let _ = self.requests.try_send(WatchRequest { request_union });
        };
        if response.compact_revision != 0 {
            return Err(client::Error::Compacted(response.compact_revision));
        }
        if response.canceled {
            return Err(client::Error::WatchCancelled(response.cancel_reason));
        }
        Ok(response)
    }
}

/// Returns the revision up to which a watch has delivered all events with `response`, or 0 if that does not show it.
fn complete_revision(response: &WatchResponse) -> i64 {
    match response.events.last().and_then(|event| event.kv.as_ref()) {
        Some(kv) if response.fragment => kv.mod_revision.saturating_sub(1),
        Some(kv) => kv.mod_revision,
        None if response.created => 0,
        None => response.header.map_or(0, |header| header.revision),
    }
}

/// Makes a read at `revision` that returns no keys, and needs no permission beyond the selection.
async fn header_at(
    connection: &mut Connection,
    selection: &Selection,
    revision: i64,
) -> Result<ResponseHeader, RequestError> {
    let request = RangeRequest { count_only: true, revision, ..selection.first_range().request() };
    let response: RangeResponse = cluster::call(connection, "/etcdserverpb.KV/Range", request).await?;
    Ok(response.header.unwrap_or_default())
}

/// Returns whether a read or a watch has failed because its revision has been compacted.
fn is_compacted(failure: &RequestError) -> bool {
    matches!(failure.error.cause(), client::Error::Compacted(_))
        || failure.error.server_message().is_some_and(|text| text.contains("has been compacted"))
}

fn explain_compaction(error: UndoError) -> UndoError {
    match error {
        UndoError::Cluster(CommandError::Request(failures)) if failures.iter().any(is_compacted) => {
            UndoError::CompactedMeanwhile
        }
        error => error,
    }
}

#[cfg(test)]
mod tests {
    use net::pb::mvccpb::Event;

    use super::*;

    #[test]
    fn revision_is_complete_only_with_its_last_fragment_or_a_progress_notification() {
        let header = Some(ResponseHeader { revision: 90, ..Default::default() });
        let progress = WatchResponse { header, ..Default::default() };
        let event =
            Event { kv: Some(KeyValue { mod_revision: 20, ..Default::default() }), ..Default::default() };
        let events = WatchResponse { events: vec![event], ..progress.clone() };
        assert_eq!(complete_revision(&WatchResponse { created: true, ..progress.clone() }), 0);
        assert_eq!(complete_revision(&WatchResponse { fragment: true, ..events.clone() }), 19);
        assert_eq!(complete_revision(&events), 20);
        assert_eq!(complete_revision(&progress), 90);
    }
}
