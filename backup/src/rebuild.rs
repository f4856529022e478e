//! Builds the snapshot file that a cluster would have saved at a chosen revision or time.

use std::fs::File;
use std::time::Duration;

use engine::snapshot::bbolt::SourceCluster;
use futures_util::StreamExt;
use recovery::snapshot_file::read;

use crate::ReportProgress;
use crate::catalog::{AUTH_INTERVAL, AuthState, Chain, SegmentName, SnapshotName, Unwatched};
use crate::error::Error;
use crate::merge::{Contents, MergeError, Merger, UNKNOWN_LEASE_TTL_SECONDS};
use crate::segment::{Change, Position};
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
    /// The cluster that this chain records, unless none of its segments is readable.
    pub cluster: Option<SourceCluster>,
    /// The IDs of the clusters that the readable chains of the target record.
    pub cluster_ids: Vec<u64>,
    /// The revision of the file.
    pub revision: i64,
    /// When the backup received that revision, in a segment or as a snapshot.
    pub time: Time,
    /// A point with which another restore from this chain gets the same file. It is the revision, unless that would
    /// start from a later snapshot, which may have other users, leases or history.
    pub same_point: RestorePoint,
    /// The revision of the last row of the file, from which `--bump-revision` counts.
    pub last_row_revision: i64,
    /// The highest revision that any chain of the target has reached. Clients may have seen it.
    pub highest_revision: i64,
    /// Whether the point is a time at which the backup was behind, so that earlier writes may be missing.
    pub may_lack_writes: bool,
    /// Whether the point is the newest state, and the target shows that there was a newer one than that of the file.
    pub is_outdated: bool,
    /// Whether the file may have older users and roles than the cluster had at the point.
    pub may_have_older_users: bool,
    /// Complete sentences about ways in which the result may differ from what the operator expects.
    pub warnings: Vec<String>,
    /// Further warnings about users and leases, which do not matter if only keys are taken from the file.
    pub member_warnings: Vec<String>,
}

impl Rebuilt {
    /// Returns the `--bump-revision` with which a restored cluster starts far above every revision in the target.
    pub fn safe_bump(&self) -> i64 {
        recovery::plan::safe_revision(self.highest_revision) - self.last_row_revision
    }
}

/// Replaces the contents of `file` with an etcd snapshot of the state at `point`. `file` must be open for reading
/// and writing. If `chain` is given, only that chain is considered.
///
/// The restore starts from the newest snapshot before `point`, or from the next older one if that is damaged. The
/// result has the compaction revision, the users and the roles that the backup had last seen at `point`, and no alarms.
///
/// # Errors
///
/// Fails if the backup does not contain `point` or if several timelines could be meant, if a segment that is needed
/// is damaged or missing, if all usable snapshots are damaged, or if the target, `file` or a temporary file fails.
/// It also fails, and tries no older snapshot, if the target's identities do not decrypt an object.
pub async fn rebuild(
    target: &Target,
    point: RestorePoint,
    chain: Option<u32>,
    file: &File,
    progress: ReportProgress<'_>,
) -> Result<Rebuilt, Error> {
    let chains = target.chains().await?;
    let is_automatic = chain.is_none();
    let (chain, snapshots) = candidates(&chains, point, chain)?;
    let (mut warnings, mut member_warnings) = (Vec::new(), Vec::new());
    let newest = chains.iter().rfind(|chain| !chain.is_empty()).map_or(chain.number, |newest| newest.number);
    let mut is_outdated = point == RestorePoint::Latest && is_automatic && newest != chain.number;
    if is_outdated {
        warnings
            .push(format!("Chain {newest} is newer, but cannot be restored because it has no snapshot yet."));
    }
    let mut snapshots = snapshots.iter().peekable();
    let (mut merger, snapshot) = loop {
        let snapshot = snapshots.next().expect("a chain is chosen only if it has a snapshot");
        match copy_snapshot(target, snapshot, file, progress).await {
            Ok(merger) => break (merger, snapshot),
            Err(error @ Error::Damaged { .. }) if snapshots.peek().is_some() => {
                warnings.push(format!("{error}. An older snapshot is used instead."))
            }
            Err(error) => return Err(error),
        }
    };
    if target.has_identities() && !snapshot.is_encrypted {
        warnings.push(format!("The snapshot {} is not encrypted.", target.url_of(&snapshot.path())));
    }
    let mut add = |change: &Change| merger.add(change).map_err(Error::Output);
    let reached =
        replay(target, chain, (snapshot.revision, snapshot.time), point, &mut add, progress).await?;
    let may_lack_writes =
        matches!(point, RestorePoint::Time(time) if time.since(reached.complete) > UNCERTAINTY_MAX);
    match point {
        RestorePoint::Revision(revision) if revision != reached.revision => {
            return Err(Error::RevisionNotCovered(revision));
        }
        RestorePoint::Time(time) if may_lack_writes => warnings.push(format!(
            "Writes between {} and {time} may be missing, because the backup was not running, was catching up, or has \
             yet to save that time. The backup of an idle cluster saves its progress only every ten seconds.",
            reached.complete
        )),
        RestorePoint::Latest if reached.revision < chain.highest_revision() => {
            is_outdated = true;
            let (number, highest) = (chain.number, chain.highest_revision());
            warnings.push(format!("Chain {number} has reached revision {highest}, but its end is lost."));
        }
        _ => {}
    }
    let Reached { revision, time, behind_since, .. } = reached;
    let at_revision = last_unwatched(target, chain, revision, RestorePoint::Latest).await?;
    let unwatched = match point {
        RestorePoint::Time(_) => last_unwatched(target, chain, revision, point).await?,
        _ => at_revision,
    };
    if unwatched.compacted > 0 {
        merger.compact(unwatched.compacted.min(revision));
    }
    let auth = unwatched.auth.max(snapshot.auth);
    let is_copied = auth == snapshot.auth || copy_auth(target, chain, auth, &mut merger, progress).await?;
    // The backup notices a change of users only afterwards, so it must have found them unchanged after the point. It
    // checks them with each observation of a new revision, and otherwise at an interval.
    let is_confirmed = match point {
        RestorePoint::Time(time) => outlasts(target, chain, auth, time.plus(AUTH_INTERVAL)).await?,
        _ => revision == snapshot.revision || outlasts(target, chain, auth, time).await?,
    };
    // A chain that ends before the backup has caught up says nothing about the users since it fell behind.
    let ends_behind = behind_since.zip(chain.end).is_some_and(|(since, end)| end.complete <= since);
    let may_have_older_users = !is_copied || !is_confirmed || ends_behind;
    if may_have_older_users {
        member_warnings.push(format!(
            "Users or roles may have changed since the snapshot of {}, and the backup does not have them for this \
             point. A deleted user or a revoked permission may be back.",
            snapshot.time
        ));
    }
    let contents = merger.finish().map_err(Error::Output)?;
    let (leases, alarm) = describe(&contents);
    member_warnings.extend(leases);
    warnings.extend(alarm);
    let is_too_late =
        |snapshot: &SnapshotName| snapshot.revision <= revision && !point.includes_snapshot(snapshot);
    let differs = chain.snapshots.iter().any(is_too_late) || at_revision != unwatched;
    Ok(Rebuilt {
        chain: chain.number,
        cluster: chain.cluster(),
        cluster_ids: chains.iter().filter_map(|chain| Some(chain.end?.cluster_id)).collect(),
        revision,
        time,
        same_point: if differs { point } else { RestorePoint::Revision(revision) },
        last_row_revision: contents.last_row_revision,
        highest_revision: chains.iter().map(Chain::highest_revision).max().unwrap_or(revision),
        may_lack_writes,
        is_outdated,
        may_have_older_users,
        warnings,
        member_warnings,
    })
}

/// Returns the warnings about the leases and about the alarms of a file.
fn describe(
    &Contents { unknown_leases, had_corrupt_alarm, .. }: &Contents,
) -> (Option<String>, Option<String>) {
    let leases = (unknown_leases > 0).then(|| {
        format!(
            "The TTL of {unknown_leases} leases is unknown, because they ended before the backup could look them \
             up. They are restored with a TTL of {UNKNOWN_LEASE_TTL_SECONDS} seconds."
        )
    });
    let alarm = "The cluster had a CORRUPT alarm when the snapshot was taken, so it may come from a member with \
                 wrong data. The alarm is not restored.";
    (leases, had_corrupt_alarm.then(|| alarm.to_owned()))
}

/// Returns the unwatched state in the last readable segment that passes neither `revision` nor `point`.
async fn last_unwatched(
    target: &Target,
    chain: &Chain,
    revision: i64,
    point: RestorePoint,
) -> Result<Unwatched, Error> {
    // The candidates are the segment that holds the revision, the one before it, and those that follow directly.
    let first = chain.segments.partition_point(|name| name.after_revision < revision).saturating_sub(2);
    let candidates = &chain.segments[first..];
    let candidates = &candidates[..candidates.partition_point(|name| name.after_revision <= revision)];
    let is_included =
        |end: &Position| end.revision <= revision && point.includes(end.revision, Time(end.written_ms));
    Ok(last_where(target, candidates, is_included).await?.map(|end| end.unwatched()).unwrap_or_default())
}

/// Returns whether `auth` is the last state of `chain`, or was still current in a segment that is complete up to `time`.
async fn outlasts(target: &Target, chain: &Chain, auth: AuthState, time: Time) -> Result<bool, Error> {
    if chain.end.is_none_or(|end| end.auth <= auth) {
        return Ok(true);
    }
    let last = last_where(target, &chain.segments, |end| end.unwatched().auth <= auth).await?;
    Ok(last.is_some_and(|end| Time(end.complete_ms) >= time))
}

/// Returns the end of the last readable segment for which `holds` is true. The search is binary, so `holds` must also be
/// true for all earlier `segments`.
async fn last_where(
    target: &Target,
    mut segments: &[SegmentName],
    holds: impl Fn(&Position) -> bool,
) -> Result<Option<Position>, Error> {
    let mut found = None;
    while !segments.is_empty() {
        let (before, after) = segments.split_at(segments.len().div_ceil(2));
        segments = match target.last_intact(before).await? {
            Some(end) if !holds(&end) => {
                &before[..before.partition_point(|name| name.sequence < end.sequence)]
            }
            end => {
                found = end.or(found);
                after
            }
        };
    }
    Ok(found)
}

/// Takes the users and roles from a snapshot that has the state `auth`. Returns false if no intact one has it.
async fn copy_auth(
    target: &Target,
    chain: &Chain,
    auth: AuthState,
    merger: &mut Merger<'_>,
    progress: ReportProgress<'_>,
) -> Result<bool, Error> {
    for name in chain.snapshots.iter().filter(|snapshot| snapshot.auth == auth) {
        let report = |done| progress("Downloading the users and roles", done, name.size_bytes);
        let copied = target.download(name, report).await.and_then(|spool| {
            spool.open(|source| merger.copy_auth(source)).map_err(|error| snapshot_error(target, name, error))
        });
        if !matches!(copied, Err(Error::Damaged { .. })) {
            return copied.map(|()| true);
        }
    }
    Ok(false)
}

async fn copy_snapshot<'a>(
    target: &Target,
    name: &SnapshotName,
    file: &'a File,
    progress: ReportProgress<'_>,
) -> Result<Merger<'a>, Error> {
    let spool =
        target.download(name, |done| progress("Downloading the snapshot", done, name.size_bytes)).await?;
    let len = spool.len()?;
    let merger = spool.open(|database| {
        check_revision(name, snapshot_revision(database)?)?;
        Merger::new(file, database, |done| progress("Reading the snapshot", done, len))
    });
    merger.map_err(|error| match error {
        MergeError::Read(error) => snapshot_error(target, name, error),
        MergeError::Write(error) => Error::Output(error),
    })
}

/// Checks that a snapshot has the revision that its name states.
pub(crate) fn check_revision(name: &SnapshotName, revision: i64) -> Result<(), read::Error> {
    if revision == name.revision {
        Ok(())
    } else {
        Err(read::Error::Corrupt(format!("it has revision {revision}, unlike its name")))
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
pub(crate) struct Reached {
    revision: i64,
    time: Time,
    /// No later revision was acknowledged before this time.
    complete: Time,
    /// When the backup had last been current, if it was catching up when it received the revision.
    behind_since: Option<Time>,
}

/// Passes the revisions after `start` to `add`, up to `point`. The backup had received revision `start` at `time`.
pub(crate) async fn replay(
    target: &Target,
    chain: &Chain,
    (start, time): (i64, Time),
    point: RestorePoint,
    add: &mut dyn FnMut(&Change) -> Result<(), Error>,
    progress: ReportProgress<'_>,
) -> Result<Reached, Error> {
    let mut reached = Reached { revision: start, time, complete: time, behind_since: None };
    let names = chain.segments_after(start);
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
        for change in segment.changes.iter().filter(|change| change.revision() > start) {
            if !point.includes_change(change) {
                return Ok(Reached { complete: Time(change.absent_ms), ..reached });
            }
            add(change)?;
            reached.revision = change.revision();
            reached.time = Time(change.received_ms);
            let absent = Time(change.absent_ms);
            reached.behind_since = (reached.time.since(absent) > UNCERTAINTY_MAX).then_some(absent);
        }
        reached.complete = Time(segment.end.complete_ms);
        if matches!(point, RestorePoint::Time(time) if reached.complete > time) {
            break;
        }
        previous = Some(segment.end);
    }
    Ok(reached)
}
