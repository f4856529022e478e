//! Reads everything that an undo needs, from one of three sources and from the cluster, before any question is asked.
//!
//! A backup or a snapshot file ends before the present. The cluster's history after that end is read too, as far as it
//! is left, but only to learn which keys had later values. No value is taken from it, because a cluster with the same ID
//! may have had another history since.

use std::fs::File;
use std::path::Path;

use ::backup::{Error, Extract, ExtractError, KeyFilter, RestorePoint, SavedKeys, Target};
use client::Client;
use net::pb::etcdserverpb::ResponseHeader;
use storage::shell;

use super::cluster_history::Cluster;
use super::error::UndoError;
use super::plan::Options;
use super::reading::Reading;
use super::report::print;
use super::selection::Selection;
use crate::backup_source::{IdentityArgs, describe_choice, show_progress};
use crate::kubernetes::is_terminating;
use crate::output::note;

/// The place from which the earlier versions come.
#[derive(Clone, Copy)]
pub(super) enum Source<'a> {
    Cluster,
    Snapshot { path: &'a Path, skip_hash_check: bool },
    Backup { url: &'a str, identities: &'a IdentityArgs, chain: Option<u32> },
}

/// The contents of a backup or a snapshot file. The fields are those of [`Reading`].
struct SourceContents {
    extract: Extract,
    point: Option<i64>,
    may_lack_writes: bool,
}

impl<'a> Source<'a> {
    /// Returns the flags that name this source, each after a space.
    pub(super) fn flags(&self) -> String {
        match *self {
            Source::Cluster => String::new(),
            Source::Snapshot { path, skip_hash_check } => {
                let skip = if skip_hash_check { " --skip-hash-check" } else { "" };
                format!(" --from {}{skip}", shell::path(path))
            }
            Source::Backup { url, identities, chain } => {
                let chain = chain.map_or(String::new(), |chain| format!(" --chain {chain}"));
                format!(" --from {}{}{chain}", shell::word(url), identities.flags())
            }
        }
    }

    /// Returns this source, limited to `chain` if it is a backup.
    pub(super) fn with_chain(self, chain: Option<u32>) -> Source<'a> {
        match self {
            Source::Backup { url, identities, .. } => Source::Backup { url, identities, chain },
            source => source,
        }
    }

    /// Reads the keys at `point`, or their deletions if there is none. Only the point of a backup may be a time.
    pub(super) fn read(
        &self,
        client: &Client,
        point: Option<RestorePoint>,
        selection: &Selection,
        options: Options,
    ) -> Result<Reading, UndoError> {
        // Wrong connection flags are reported before a download.
        let header = client::block_on(async {
            Cluster::connect(client, selection).await.map(|cluster| cluster.header)
        })?;
        let filter = KeyFilter { is_selected: &selection.matcher(), is_terminating };
        let revision = if let Some(RestorePoint::Revision(revision)) = point { Some(revision) } else { None };
        let contents = match (*self, point) {
            (Source::Cluster, _) => {
                return client::block_on(async {
                    read_cluster(Cluster::connect(client, selection).await?, revision).await
                });
            }
            (Source::Snapshot { path, skip_hash_check }, _) => {
                read_snapshot(path, skip_hash_check, revision, filter)?
            }
            (Source::Backup { url, identities, chain }, Some(point)) => {
                client::block_on(read_backup_at(&identities.open(url)?, chain, point, filter))?
            }
            (Source::Backup { url, identities, chain }, None) => {
                let target = identities.open(url)?;
                let extract =
                    client::block_on(Extract::of_chain(&target, chain, None, filter, &mut show_progress()))?;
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
        endpoint: cluster.connection.endpoint().clone(),
        cluster_revision: cluster.header.revision,
        chain: None,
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
    filter: KeyFilter<'_>,
) -> Result<SourceContents, UndoError> {
    let cannot_open = |error| UndoError::Open(path.to_owned(), error);
    let file = File::open(path).map_err(cannot_open)?;
    let len = file.metadata().map_err(cannot_open)?.len();
    let extract = Extract::of_snapshot(&file, len, skip_hash_check, point, filter, &mut show_progress());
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
    filter: KeyFilter<'_>,
) -> Result<SourceContents, UndoError> {
    let file = tempfile::tempfile().map_err(Error::TemporaryFile)?;
    let rebuilt = ::backup::rebuild(target, point, chain, &file, &mut show_progress()).await;
    let rebuilt = match rebuilt {
        // No whole store can be rebuilt from before the oldest snapshot, but the history within it has the keys.
        Err(Error::RevisionNotCovered(revision)) => {
            let extract =
                Extract::of_chain(target, chain, Some(revision), filter, &mut show_progress()).await?;
            if !(extract.saved.first_revision..=extract.last_revision).contains(&revision) {
                return Err(Error::RevisionNotCovered(revision).into());
            }
            return Ok(SourceContents { extract, point: Some(revision), may_lack_writes: false });
        }
        Err(Error::Output(error)) => return Err(Error::TemporaryFile(error).into()),
        rebuilt => rebuilt?,
    };
    print(describe_choice(&rebuilt))?;
    warn_of_all(&rebuilt.warnings);
    let extract = Extract::of_rebuilt(target, &rebuilt, &file, filter, &mut show_progress()).await?;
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
    // A restore gives a cluster another ID, and skips many revisions. They are no gap, but its later values count.
    let is_same_cluster = is_of_cluster(&extract, &cluster.header);
    let has_later_history =
        (is_same_cluster || point.is_none()) && extract.last_revision < cluster.header.revision;
    let Extract { mut saved, last_revision, chain, .. } = extract;
    saved.set_point(point.unwrap_or(last_revision));
    let mut gap = None;
    if has_later_history {
        // The values of the source can be written without this history, so its failure stops nothing.
        let first_read =
            add_later_history(&mut cluster, &mut saved, last_revision).await.unwrap_or_else(|error| {
                note(format_args!("warning: The later history of the cluster cannot be read: {error}"));
                cluster.header.revision + 1
            });
        gap = Some((last_revision + 1, first_read - 1))
            .filter(|(first, last)| is_same_cluster && first <= last);
    }
    Ok(Reading {
        saved,
        live: cluster.live_keys(0).await?,
        cluster_id: cluster.header.cluster_id,
        endpoint: cluster.connection.endpoint().clone(),
        cluster_revision: cluster.header.revision,
        chain,
        point,
        last_revision,
        is_copy: true,
        gap,
        may_lack_writes,
    })
}

/// Adds what is left of the history after revision `known`, and returns the revision at which that begins.
async fn add_later_history(
    cluster: &mut Cluster<'_>,
    saved: &mut SavedKeys,
    known: i64,
) -> Result<i64, UndoError> {
    let first = cluster.first_revision_from(known + 1).await?;
    cluster.add_history(saved, known, first).await?;
    Ok(first)
}

fn warn_of_all(warnings: &[String]) {
    for warning in warnings {
        note(format_args!("warning: {warning}"));
    }
}
