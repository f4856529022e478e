//! Reads the keys of the running cluster, and the history that it has not compacted yet.
//!
//! The history consists of the keys at its first revision, which are read in pages, and of the events of a watch from
//! there. Both use only etcd's public API, and need only the permission to read the selected keys. The previous values
//! that a watch can deliver are of no use here, because etcd omits them silently after a compaction.

use std::collections::BTreeMap;

use ::backup::{SavedKeys, ValueDigest};
use bytes::Bytes;
use client::{Client, Connection};
use net::pb::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader};
use net::pb::mvccpb::KeyValue;

use super::error::UndoError;
use super::plan::LiveKey;
use super::selection::Selection;
use crate::cluster::{self, CommandError, RequestError};
use crate::kubernetes::is_terminating;
use crate::kv::{KeyRange, Replay};
use crate::output::Progress;

/// A connection to one member, through which the selected keys are read.
pub(super) struct Cluster<'a> {
    pub(super) connection: Connection,
    /// The IDs of the cluster and the member, and the revision at the time of connecting.
    pub(super) header: ResponseHeader,
    selection: &'a Selection,
    client: &'a Client,
}

impl<'a> Cluster<'a> {
    pub(super) async fn connect(
        client: &'a Client,
        selection: &'a Selection,
    ) -> Result<Cluster<'a>, UndoError> {
        let mut connection = cluster::connect(client).await?;
        let header = header_at(&mut connection, selection, 0).await?;
        Ok(Cluster { connection, header, selection, client })
    }

    /// Connects to the cluster `id` again. A download or a question may outlast a connection and its token.
    pub(super) async fn reconnect(
        client: &'a Client,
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
                is_terminating: is_terminating(&kv.value),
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
        // An object that is terminating at the point has its last active version before it.
        let start = point.filter(|_| !self.selection.overlaps_kubernetes()).unwrap_or(first);
        let mut saved = SavedKeys::new(start, is_terminating)?;
        if let Some(point) = point {
            saved.set_point(point);
        }
        let read = async {
            self.add_history(&mut saved, 0, start).await?;
            self.live_keys(last).await
        };
        let live = read.await.map_err(explain_compaction)?;
        let replayed = saved.last_versions.iter().filter(|(_, version)| version.deleted_at.is_none());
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
            Err(failure) if failure.is_compacted() => {}
            Err(failure) => return Err(failure.into()),
        }
        // Only the cancellation of a watch tells the revision of the compaction to a user without further permissions.
        let mut replay =
            Replay::new(self.client, self.connection.endpoint(), self.selection.first_range(), wanted);
        while replay.next_revision() == wanted {
            match replay.next().await {
                Ok(_) => {}
                Err(client::Error::Compacted(revision)) => return Ok(revision),
                Err(error) => return Err(self.failure(error)),
            }
        }
        Err(UndoError::CompactedMeanwhile)
    }

    /// Adds the history of the selected keys from revision `first` up to the revision in `header`. `saved` already has
    /// their versions up to revision `known`.
    pub(super) async fn add_history(
        &self,
        saved: &mut SavedKeys,
        known: i64,
        first: i64,
    ) -> Result<(), UndoError> {
        if first > known + 1 {
            let add = |kv: &KeyValue| {
                if kv.mod_revision > known {
                    saved.add(kv, None)?;
                }
                Ok::<_, UndoError>(())
            };
            self.selection.read_cluster(&self.connection, first, add).await?;
        }
        // The watch may repeat the writes of revision `first`, which changes nothing. It also shows a deletion there.
        let is_selected = self.selection.matcher();
        let last = self.header.revision;
        for range in self.selection.covering_ranges() {
            let mut progress = Progress::new("Reading the history");
            let mut replay = Replay::new(self.client, self.connection.endpoint(), range, first);
            while replay.next_revision() <= last {
                for kv in replay.next().await.map_err(|error| self.failure(error))? {
                    if kv.mod_revision <= last && is_selected(&kv.key) {
                        saved.add(&kv, None)?;
                    }
                }
                progress.update((replay.next_revision().min(last) - first) as u64, (last - first) as u64);
            }
        }
        Ok(())
    }

    /// Returns the version that `key` has at `revision`, or its newest one if that is 0. The key need not be selected.
    pub(super) async fn get(&mut self, key: Bytes, revision: i64) -> Result<Option<KeyValue>, RequestError> {
        let request = RangeRequest { revision, ..KeyRange::single(key).request() };
        let response: RangeResponse =
            cluster::call(&mut self.connection, "/etcdserverpb.KV/Range", request).await?;
        Ok(response.kvs.into_iter().next())
    }

    /// Returns up to `limit` keys with `prefix` whose last write is later than `revision`. They need not be selected.
    pub(super) async fn keys_written_after(
        &mut self,
        prefix: &[u8],
        revision: i64,
        limit: usize,
    ) -> Result<Vec<Bytes>, RequestError> {
        let (min_mod_revision, limit) = (revision + 1, limit as i64);
        let request =
            RangeRequest { keys_only: true, min_mod_revision, limit, ..KeyRange::prefix(prefix).request() };
        let response: RangeResponse =
            cluster::call(&mut self.connection, "/etcdserverpb.KV/Range", request).await?;
        Ok(response.kvs.into_iter().map(|kv| kv.key).collect())
    }

    fn failure(&self, error: client::Error) -> UndoError {
        RequestError::new(self.connection.endpoint(), error).into()
    }
}

/// Returns whether a read has failed only because the user lacks the permission.
pub(super) fn is_denied(failure: &RequestError) -> bool {
    failure.error.server_message().is_some_and(|text| text.contains("permission denied"))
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

fn explain_compaction(error: UndoError) -> UndoError {
    match error {
        UndoError::Cluster(CommandError::Request(failures))
            if failures.iter().any(RequestError::is_compacted) =>
        {
            UndoError::CompactedMeanwhile
        }
        error => error,
    }
}
