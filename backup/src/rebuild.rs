//! Builds the snapshot file that a cluster would have saved at a chosen revision or time.

use std::fs::File;
use std::time::Duration;

use engine::snapshot::bbolt::read;
use futures_util::StreamExt;

use crate::ReportProgress;
use crate::catalog::{Chain, SnapshotName};
use crate::error::Error;
use crate::merge::{MergeError, Merger, UNKNOWN_LEASE_TTL_SECONDS};
use crate::segment::Position;
use crate::select::{RestorePoint, candidates};
use crate::spool::snapshot_revision;
use crate::target::Target;
use crate::time::Time;

/// A restore to a time warns if it may lack writes that were made more than this long before that time.
const UNCERTAINTY_MAX: Duration = Duration::from_secs(5);

/// A description of the file that [`rebuild`] has written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rebuilt {
    /// The number of the chain that was used.
    pub chain: u32,
    /// The ID of the cluster that the chain records, or `None` if its last segment cannot be read.
    pub cluster_id: Option<u64>,
    /// The revision of the file.
    pub revision: i64,
    /// When the backup received that revision, in a segment or as a snapshot.
    pub time: Time,
    /// A point with which another restore from this chain gets the same file. It is the revision, unless that would
    /// start from a later snapshot, which may have other users, leases or history.
    pub same_point: RestorePoint,
    /// Complete sentences about ways in which the result may differ from what the operator expects.
    pub warnings: Vec<String>,
}

/// Replaces the contents of `file` with an etcd snapshot of the state at `point`. `file` must be open for reading
/// and writing. If `chain` is given, only that chain is considered.
///
/// The newest snapshot before `point` provides the users, roles, alarms and the compaction revision. If it is
/// damaged, the next older one is used.
///
/// # Errors
///
/// Fails if the backup does not contain `point` or contains it in several histories, if a segment that is needed is
/// damaged or missing, if all usable snapshots are damaged, or if the target, `file` or a temporary file fails.
pub async fn rebuild(
    target: &Target,
    point: RestorePoint,
    chain: Option<u32>,
    file: &File,
    progress: ReportProgress<'_>,
) -> Result<Rebuilt, Error> {
    let chains = target.chains().await?;
    let mut ends = Vec::new();
    if matches!(point, RestorePoint::Revision(_)) {
        for chain in &chains {
            ends.push(last_revision(target, chain).await?);
        }
    }
    let is_automatic = chain.is_none();
    let (chain, snapshots) = candidates(&chains, point, chain, &ends)?;
    let mut warnings = Vec::new();
    let newest = chains.last().map_or(chain.number, |newest| newest.number);
    if point == RestorePoint::Latest && is_automatic && newest != chain.number {
        warnings
            .push(format!("Chain {newest} is newer, but cannot be restored because it has no snapshot yet."));
    }
    let mut snapshots = snapshots.iter().peekable();
    let (mut merger, snapshot) = loop {
        let snapshot = snapshots.next().expect("a chain is chosen only if it has a snapshot");
        match copy_snapshot(target, snapshot, file, progress).await {
            Ok(merger) => break (merger, snapshot),
            Err(error @ Error::Damaged { .. }) if snapshots.peek().is_some() => warnings.push(format!(
                "{error}. An older snapshot is used instead, and its users and roles may be out of date."
            )),
            Err(error) => return Err(error),
        }
    };
    let reached = replay(target, chain, snapshot, point, &mut merger, progress).await?;
    match point {
        RestorePoint::Revision(revision) if revision != reached.revision => {
            return Err(Error::RevisionNotCovered(revision));
        }
        RestorePoint::Time(time) if time.since(reached.complete) > UNCERTAINTY_MAX => warnings.push(format!(
            "Writes between {} and {time} may be missing, because the backup was not running or was catching up.",
            reached.complete
        )),
        _ => {}
    }
    let unknown_leases = merger.finish().map_err(Error::Output)?;
    if unknown_leases > 0 {
        warnings.push(format!(
            "The TTL of {unknown_leases} leases is unknown, because they ended before the backup could look them \
             up. They are restored with a TTL of {UNKNOWN_LEASE_TTL_SECONDS} seconds."
        ));
    }
    let Reached { revision, time, .. } = reached;
    let is_too_late =
        |snapshot: &SnapshotName| snapshot.revision <= revision && !point.includes_snapshot(snapshot);
    let same_point =
        if chain.snapshots.iter().any(is_too_late) { point } else { RestorePoint::Revision(revision) };
    let cluster_id = match chain.segments.last() {
        Some(&last) => target.segment(last).await.ok().map(|segment| segment.end.cluster_id),
        None => None,
    };
    Ok(Rebuilt { chain: chain.number, cluster_id, revision, time, same_point, warnings })
}

/// Returns the last revision of `chain`, or `None` if the segment that tells it is damaged.
async fn last_revision(target: &Target, chain: &Chain) -> Result<Option<i64>, Error> {
    let Some(&last) = chain.segments.last() else { return Ok(Some(0)) };
    match target.segment(last).await {
        Ok(segment) => Ok(Some(segment.end.revision)),
        Err(Error::Damaged { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

async fn copy_snapshot<'a>(
    target: &Target,
    name: &SnapshotName,
    file: &'a File,
    progress: ReportProgress<'_>,
) -> Result<Merger<'a>, Error> {
    let spool =
        target.download(name, |done| progress("Downloading the snapshot", done, name.size_bytes)).await?;
    let merger = spool.open(|database| {
        check_revision(name, snapshot_revision(database)?)?;
        Merger::new(file, database, |done| progress("Reading the snapshot", done, name.size_bytes))
    });
    merger.map_err(|error| match error {
        MergeError::Read(error) => snapshot_error(target, name, error),
        MergeError::Write(error) => Error::Output(error),
    })
}

/// Checks that a snapshot has the revision that its name states.
pub(crate) fn check_revision(name: &SnapshotName, revision: i64) -> Result<(), read::Error> {
    match revision == name.revision {
        true => Ok(()),
        false => Err(read::Error::Corrupt(format!("it has revision {revision}, unlike its name"))),
    }
}

/// Describes a failure to read the downloaded copy of a snapshot.
pub(crate) fn snapshot_error(target: &Target, name: &SnapshotName, error: read::Error) -> Error {
    match error {
        read::Error::Disk(error) => Error::TemporaryFile(std::io::Error::other(error)),
        read::Error::MissingHash => target.damaged(&name.path(), "it is truncated"),
        read::Error::HashMismatch { .. } => target.damaged(&name.path(), "its checksum does not match"),
        error => target.damaged(&name.path(), error),
    }
}

/// The last revision that a replay has added.
struct Reached {
    revision: i64,
    time: Time,
    /// No later revision was acknowledged before this time.
    complete: Time,
}

/// Adds the revisions after `snapshot` up to `point`.
async fn replay(
    target: &Target,
    chain: &Chain,
    snapshot: &SnapshotName,
    point: RestorePoint,
    merger: &mut Merger<'_>,
    progress: ReportProgress<'_>,
) -> Result<Reached, Error> {
    let mut reached = Reached { revision: snapshot.revision, time: snapshot.time, complete: snapshot.time };
    let names = chain.segments_after(snapshot.revision);
    let mut segments = target.segments(names).enumerate();
    let mut previous: Option<Position> = None;
    while point != RestorePoint::Revision(reached.revision) {
        let Some((index, segment)) = segments.next().await else { break };
        progress("Applying the changes", index as u64, names.len() as u64);
        let name = names[index];
        let interrupted = |cause| Error::Interrupted { revision: reached.revision, cause: Box::new(cause) };
        let segment = match segment {
            Ok(segment) => segment,
            // The name of the next segment shows that nothing is needed from this one.
            Err(Error::Damaged { .. })
                if names.get(index + 1).is_some_and(|next| next.after_revision == reached.revision) =>
            {
                continue;
            }
            Err(error @ Error::Damaged { .. }) => return Err(interrupted(error)),
            Err(error) => return Err(error),
        };
        if segment.after_revision() > reached.revision {
            return Err(interrupted(target.damaged(&name.path(), "the segment before it is missing")));
        }
        if previous.is_some_and(|previous| !segment.continues(&previous)) {
            return Err(interrupted(
                target.damaged(&name.path(), "it does not continue the segment before it"),
            ));
        }
        for change in segment.changes.iter().filter(|change| change.revision() > snapshot.revision) {
            if !point.includes_change(change) {
                return Ok(Reached { complete: Time(change.absent_ms), ..reached });
            }
            merger.add(change).map_err(Error::Output)?;
            (reached.revision, reached.time) = (change.revision(), Time(change.received_ms));
        }
        reached.complete = Time(segment.end.complete_ms);
        if matches!(point, RestorePoint::Time(time) if reached.complete > time) {
            break;
        }
        previous = Some(segment.end);
    }
    Ok(reached)
}
