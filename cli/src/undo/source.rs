//! Reads everything that an undo needs, from one of three sources and from the cluster, before any question is asked.
//!
//! A backup or a snapshot file ends before the present. The cluster's history after that end is read too, as far as it
//! is left, but only to name the keys that the source lacks. No value is taken from it, because a cluster with the same
//! ID may have had another history since.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;

use ::backup::{Error, Extract, ExtractError, IsSelected, RestorePoint, SavedKeys, Target};
use bytes::Bytes;
use client::Client;
use net::pb::etcdserverpb::ResponseHeader;

use super::cluster_history::Cluster;
use super::error::UndoError;
use super::plan::{LiveKey, Options};
use super::report::print;
use super::selection::Selection;
use crate::backup_source::{describe_choice, show_progress};
use crate::output::note;

/// The place from which the earlier versions come. Without a `point`, its deletions are read.
pub(super) enum Source<'a> {
    Cluster { point: Option<i64> },
    Snapshot { path: &'a Path, skip_hash_check: bool, point: Option<i64> },
    Backup { target: Box<Target>, chain: Option<u32>, point: Option<RestorePoint> },
}

/// All that has been read about the selected keys.
pub(super) struct Reading {
    pub(super) saved: SavedKeys,
    /// The keys that the cluster has.
    pub(super) live: BTreeMap<Bytes, LiveKey>,
    /// The ID of the cluster at the endpoints.
    pub(super) cluster_id: u64,
    /// The revision that the operator has named, by its number or its time.
    pub(super) point: Option<i64>,
    /// The last revision of the source.
    pub(super) last_revision: i64,
    /// Whether the source is a backup or a snapshot file, after whose end more keys may have been deleted.
    pub(super) is_copy: bool,
    /// The first and the last of the later revisions that the cluster's history does not have either.
    pub(super) gap: Option<(i64, i64)>,
    /// Whether the point is a time at which the backup was behind, so that earlier writes may be missing.
    pub(super) may_lack_writes: bool,
}

/// The contents of a backup or a snapshot file. The fields are those of [`Reading`].
struct SourceContents {
    extract: Extract,
    point: Option<i64>,
    may_lack_writes: bool,
}

impl Source<'_> {
    pub(super) fn read(
        &self,
        client: &Client,
        selection: &Selection,
        options: Options,
    ) -> Result<Reading, UndoError> {
        // Wrong connection flags are reported before a download.
        let header = client::block_on(async {
            Cluster::connect(client, selection).await.map(|cluster| cluster.header)
        })?;
        let is_selected = selection.matcher();
        let contents = match *self {
            Source::Cluster { point } => {
                return client::block_on(async {
                    read_cluster(Cluster::connect(client, selection).await?, point).await
                });
            }
            Source::Snapshot { path, skip_hash_check, point } => {
                read_snapshot(path, skip_hash_check, point, &is_selected)?
            }
            Source::Backup { ref target, chain, point: Some(point) } => {
                client::block_on(read_backup_at(target, chain, point, &is_selected))?
            }
            Source::Backup { ref target, chain, point: None } => {
                let extract =
                    client::block_on(Extract::of_chain(target, chain, &is_selected, &mut show_progress()))?;
                SourceContents { extract, point: None, may_lack_writes: false }
            }
        };
        warn_of_all(&contents.extract.warnings);
        if !is_of_cluster(&contents.extract, &header) && !options.allow_other_cluster {
            return Err(UndoError::OtherCluster {
                saved: contents.extract.cluster_id,
                live: header.cluster_id,
            });
        }
        client::block_on(async {
            compare(Cluster::reconnect(client, selection, header.cluster_id).await?, contents).await
        })
    }
}

async fn read_cluster(mut cluster: Cluster<'_>, point: Option<i64>) -> Result<Reading, UndoError> {
    let (saved, live) = cluster.read_history(point).await?;
    Ok(Reading {
        saved,
        live,
        cluster_id: cluster.header.cluster_id,
        point,
        last_revision: cluster.header.revision,
        is_copy: false,
        gap: None,
        may_lack_writes: false,
    })
}

fn read_snapshot(
    path: &Path,
    skip_hash_check: bool,
    point: Option<i64>,
    is_selected: IsSelected<'_>,
) -> Result<SourceContents, UndoError> {
    let cannot_open = |error| UndoError::Open(path.to_owned(), error);
    let file = File::open(path).map_err(cannot_open)?;
    let len = file.metadata().map_err(cannot_open)?.len();
    let extract = Extract::of_snapshot(&file, len, skip_hash_check, point, is_selected, &mut show_progress());
    let extract = extract.map_err(|error| match error {
        ExtractError::Snapshot(error) => UndoError::Snapshot(path.to_owned(), error),
        ExtractError::Values(error) => error.into(),
    })?;
    let (first, last) = (extract.saved.first_revision, extract.last_revision);
    if let Some(point) = point.filter(|point| !(first..=last).contains(point)) {
        return Err(UndoError::PointOutside { point, first, last });
    }
    Ok(SourceContents { extract, point, may_lack_writes: false })
}

async fn read_backup_at(
    target: &Target,
    chain: Option<u32>,
    point: RestorePoint,
    is_selected: IsSelected<'_>,
) -> Result<SourceContents, UndoError> {
    let file = tempfile::tempfile().map_err(Error::TemporaryFile)?;
    let rebuilt = ::backup::rebuild(target, point, chain, &file, &mut show_progress()).await;
    let rebuilt = rebuilt.map_err(|error| match error {
        Error::Output(error) => Error::TemporaryFile(error),
        error => error,
    })?;
    print(describe_choice(&rebuilt))?;
    warn_of_all(&rebuilt.warnings);
    if rebuilt.is_outdated {
        return Err(UndoError::Outdated { chain: rebuilt.chain, revision: rebuilt.revision });
    }
    let extract = Extract::of_rebuilt(target, &rebuilt, &file, is_selected, &mut show_progress()).await?;
    Ok(SourceContents { extract, point: Some(rebuilt.revision), may_lack_writes: rebuilt.may_lack_writes })
}

/// Returns whether `extract` is of the cluster that has sent `header`. A snapshot of etcd has only the IDs of the members.
fn is_of_cluster(extract: &Extract, header: &ResponseHeader) -> bool {
    match extract.cluster_id {
        Some(id) => id == header.cluster_id,
        None => extract.member_ids.contains(&header.member_id),
    }
}

/// Adds what the cluster knows to the contents of a backup or a snapshot file.
async fn compare(mut cluster: Cluster<'_>, contents: SourceContents) -> Result<Reading, UndoError> {
    let SourceContents { extract, point, may_lack_writes } = contents;
    let has_later_history =
        is_of_cluster(&extract, &cluster.header) && extract.last_revision < cluster.header.revision;
    let Extract { mut saved, last_revision, .. } = extract;
    saved.set_point(point.unwrap_or(last_revision));
    let mut gap = None;
    if has_later_history {
        // The values of the source can be written without this history, so its failure stops nothing.
        let first_read =
            add_later_changes(&mut cluster, &mut saved, last_revision + 1).await.unwrap_or_else(|error| {
                note(format_args!("warning: The later history of the cluster cannot be read: {error}"));
                cluster.header.revision + 1
            });
        gap = Some((last_revision + 1, first_read - 1)).filter(|(first, last)| first <= last);
    }
    Ok(Reading {
        saved,
        live: cluster.live_keys(0).await?,
        cluster_id: cluster.header.cluster_id,
        point,
        last_revision,
        is_copy: true,
        gap,
        may_lack_writes,
    })
}

/// Adds the changes from revision `wanted` on that have not been compacted, and returns the revision at which they begin.
async fn add_later_changes(
    cluster: &mut Cluster<'_>,
    saved: &mut SavedKeys,
    wanted: i64,
) -> Result<i64, UndoError> {
    let first = cluster.first_revision_from(wanted).await?;
    cluster.add_changes(saved, first).await?;
    Ok(first)
}

fn warn_of_all(warnings: &[String]) {
    for warning in warnings {
        note(format_args!("warning: {warning}"));
    }
}
