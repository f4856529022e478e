//! Lists and verifies the contents of a target. Both are safe while a backup is being written to it.

use std::collections::HashSet;

use futures_util::StreamExt;
use recovery::snapshot_file::restore::RestorePlan;
use serde::Serialize;

use crate::ReportProgress;
use crate::catalog::{Chain, SegmentName, SnapshotName};
use crate::error::Error;
use crate::rebuild::{check_revision, snapshot_error};
use crate::segment::Position;
use crate::spool::snapshot_revision;
use crate::target::Target;
use crate::time::Time;
use crate::timeline;
use crate::undecrypted::Undecrypted;

/// The contents of one chain, which records one unbroken history of one cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ChainSummary {
    /// The number of the chain. A higher number means that the chain began later.
    pub chain: u32,
    /// The ID of the cluster in hexadecimal, or `None` if no segment could be read.
    pub cluster_id: Option<String>,
    /// The number of the first chain of the timeline. Chains of one timeline record the same store, with gaps.
    pub timeline: u32,
    /// Whether this is the last backup of a timeline that another has followed. Retention keeps it.
    pub is_abandoned: bool,
    /// The total size of the snapshots and segments.
    pub size_bytes: u64,
    /// The snapshots, from the oldest to the newest.
    pub snapshots: Vec<SnapshotSummary>,
    /// The restorable ranges. There is none before the first snapshot, and several if segments are missing.
    pub restorable: Vec<RestorableRange>,
    /// The reasons why the end of a range could not be read. The chain may hold more than `restorable` shows.
    pub problems: Vec<String>,
}

/// One snapshot, which is a compressed etcd snapshot file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct SnapshotSummary {
    /// The path of the file within the target.
    pub path: String,
    /// The revision of the snapshot.
    pub revision: i64,
    /// When the snapshot was taken.
    pub time: Time,
    /// The size of the file.
    pub size_bytes: u64,
    /// Whether a private key is needed to read the file.
    pub is_encrypted: bool,
}

/// Consecutive revisions that can all be restored. The bounds are inclusive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct RestorableRange {
    /// The revision of the first snapshot in the range.
    pub first_revision: i64,
    /// The last revision in the range.
    pub last_revision: i64,
    /// The time of the first snapshot in the range.
    pub first_time: Time,
    /// The time up to which the range is known to hold all writes.
    pub last_time: Time,
}

/// Summarizes the chains of `target`, from the oldest to the newest. It reads only the last segment of each range,
/// so it does not notice damage elsewhere. It needs no identity.
///
/// # Errors
///
/// Returns [`Error::Target`] if the target cannot be read.
pub async fn list(target: &Target) -> Result<Vec<ChainSummary>, Error> {
    let (chains, mut summaries) = (target.chains().await?, Vec::new());
    for chain in chains.iter().filter(|chain| !chain.is_empty()) {
        let (runs, problems) = read_runs(target, chain).await;
        let snapshot = |name: &SnapshotName| SnapshotSummary {
            path: name.path(),
            revision: name.revision,
            time: name.time,
            size_bytes: name.size_bytes,
            is_encrypted: name.is_encrypted,
        };
        summaries.push(ChainSummary {
            chain: chain.number,
            cluster_id: chain.end.map(|end| format!("{:x}", end.cluster_id)),
            timeline: timeline::of(chain),
            is_abandoned: timeline::abandoned(&chains).any(|other| other.number == chain.number),
            size_bytes: chain.size_bytes,
            snapshots: chain.snapshots.iter().map(snapshot).collect(),
            restorable: restorable_ranges(&chain.snapshots, &runs),
            problems,
        });
    }
    Ok(summaries)
}

/// Consecutive segments, up to the last one that can be read.
struct Run {
    after_revision: i64,
    last_revision: i64,
    complete: Time,
}

/// Returns the unbroken runs of `chain`, and the reasons why some are shorter than their listing.
async fn read_runs(target: &Target, chain: &Chain) -> (Vec<Run>, Vec<String>) {
    let (mut runs, mut problems) = (Vec::new(), Vec::new());
    for names in chain.unbroken_runs() {
        let (first, last) = (names[0], names[names.len() - 1]);
        // `Target::chains` has read the segments from the last one back to the end of the chain.
        let end = match (chain.end, &chain.read_error) {
            (_, Some(error)) if chain.segments.last() == Some(&last) => Err(error.clone()),
            (end, None) if end.is_none_or(|end| end.sequence <= last.sequence) => Ok(end
                .filter(|end| end.sequence >= first.sequence)
                .map(|end| (end.sequence, end.revision, end.complete))),
            _ => match target.last_intact(names).await {
                Ok(end) => Ok(end.map(|end| (end.sequence, end.revision, Time(end.complete_ms)))),
                Err(error) => Err(error.to_string()),
            },
        };
        if let Ok(Some((_, last_revision, complete))) = end {
            runs.push(Run { after_revision: first.after_revision, last_revision, complete });
        }
        match end {
            Ok(Some((sequence, ..))) if sequence == last.sequence => {}
            Ok(_) => {
                problems.push(format!("{} is damaged or has just been deleted", target.url_of(&last.path())))
            }
            Err(error) => problems.push(error),
        }
    }
    (runs, problems)
}

/// Combines snapshots with the runs of segments that continue them.
fn restorable_ranges(snapshots: &[SnapshotName], runs: &[Run]) -> Vec<RestorableRange> {
    let mut ranges: Vec<RestorableRange> = Vec::new();
    for &SnapshotName { revision, time, .. } in snapshots {
        let run = runs.iter().rfind(|run| (run.after_revision..=run.last_revision).contains(&revision));
        let (last_revision, last_time) =
            run.map_or((revision, time), |run| (run.last_revision, time.max(run.complete)));
        match ranges.last_mut().filter(|range| revision <= range.last_revision) {
            Some(range) => {
                range.last_revision = last_revision;
                range.last_time = last_time;
            }
            None => ranges.push(RestorableRange {
                first_revision: revision,
                last_revision,
                first_time: time,
                last_time,
            }),
        }
    }
    ranges
}

/// The result of [`verify`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Verification {
    /// The number of intact snapshots.
    pub snapshots: u64,
    /// The number of intact segments.
    pub segments: u64,
    /// A description of each damaged or missing object.
    pub problems: Vec<String>,
    /// The objects that no identity decrypts. Only their checksums have been verified.
    pub undecrypted: Vec<String>,
    /// The number of the newest chain if that has no snapshot, so that the newest state cannot be restored.
    pub chain_without_snapshot: Option<u32>,
}

/// The objects that [`verify`] could not use.
#[derive(Default)]
struct Failures {
    problems: Vec<String>,
    /// The paths of the objects that were listed but not found. Retention may have deleted them meanwhile.
    missing: Vec<String>,
}

impl Failures {
    /// Returns what was read from `path`. `result` is `None` if the object could not be decrypted.
    fn check<T>(&mut self, path: String, result: Option<Result<T, Error>>) -> Result<Option<T>, Error> {
        match result.transpose() {
            Err(error @ Error::Damaged { .. }) => self.problems.push(error.to_string()),
            Err(error) if error.is_not_found() => self.missing.push(path),
            result => return result,
        }
        Ok(None)
    }

    /// Returns the problems, including the missing objects that are still listed.
    async fn finish(mut self, target: &Target) -> Result<Vec<String>, Error> {
        if !self.missing.is_empty() {
            let mut listed = HashSet::new();
            for Chain { snapshots, segments, .. } in target.listed_chains().await? {
                listed.extend(
                    snapshots.iter().map(SnapshotName::path).chain(segments.iter().map(SegmentName::path)),
                );
            }
            let lost = self.missing.iter().filter(|path| listed.contains(*path));
            self.problems.extend(lost.map(|path| format!("{} is listed but not found", target.url_of(path))));
        }
        Ok(self.problems)
    }
}

/// Reads every object of `target`. Each snapshot gets the checks of a restore, and each segment must have the right
/// checksum and continue the one before it.
///
/// # Errors
///
/// Fails if the target has no snapshot or cannot be read, if its identities decrypt nothing, or if a temporary file
/// fails. Damage is not an error.
pub async fn verify(target: &Target, progress: ReportProgress<'_>) -> Result<Verification, Error> {
    let chains = target.chains().await?;
    let snapshots = || chains.iter().flat_map(|chain| &chain.snapshots);
    if snapshots().next().is_none() {
        return Err(Error::NoSnapshot);
    }
    let (mut report, mut failures) = (Verification::default(), Failures::default());
    let mut undecrypted = Undecrypted::default();
    let (mut done, total) = (0, chains.iter().map(|chain| chain.segments.len() as u64).sum());
    for chain in &chains {
        // Retention deletes the snapshots of a chain first, so only segments after a snapshot must exist.
        if let Some(first) = chain.snapshots.first()
            && chain.segments.first().is_none_or(|segment| segment.after_revision > first.revision)
        {
            failures
                .problems
                .push(format!("the segments after {} are missing", target.url_of(&first.path())));
        }
        let mut segments = target.segments(&chain.segments).enumerate();
        let mut previous: Option<Position> = None;
        while let Some((index, segment)) = segments.next().await {
            done += 1;
            progress("Verifying the changes", done, total);
            let name = chain.segments[index];
            let segment = failures.check(name.path(), undecrypted.segment(name, segment))?;
            let url = target.url_of(&name.path());
            if index > 0 && name.sequence > chain.segments[index - 1].sequence + 1 {
                failures.problems.push(format!("the segment before {url} is missing"));
            } else if segment.as_ref().zip(previous).is_some_and(|(segment, end)| !segment.continues(&end)) {
                failures.problems.push(format!("{url} does not continue the segment before it"));
            }
            report.segments += u64::from(segment.is_some());
            previous = segment.map(|segment| segment.end);
        }
    }
    let (mut done, total) = (0, snapshots().map(|name| name.size_bytes).sum());
    for name in snapshots() {
        let mut progress = |bytes| progress("Verifying the snapshots", done + bytes, total);
        let result = match check_snapshot(target, name, &mut progress).await {
            // Without any identity, the object has not been read yet.
            Err(error @ Error::MissingIdentity(_)) => {
                target.check_stored(name, progress).await.and(Err(error))
            }
            result => result,
        };
        let intact = failures.check(name.path(), undecrypted.snapshot(*name, result))?;
        report.snapshots += u64::from(intact.is_some());
        done += name.size_bytes;
    }
    let newest = chains.iter().rfind(|chain| !chain.is_empty());
    report.chain_without_snapshot =
        newest.filter(|chain| chain.snapshots.is_empty()).map(|chain| chain.number);
    report.problems = failures.finish(target).await?;
    report.undecrypted = undecrypted.finish(target)?;
    if report.snapshots == 0 && report.problems.is_empty() && report.undecrypted.is_empty() {
        return Err(Error::NoSnapshot);
    }
    Ok(report)
}

/// Downloads a snapshot, and gives it the checks of a restore.
pub(crate) async fn check_snapshot(
    target: &Target,
    name: &SnapshotName,
    progress: impl FnMut(u64),
) -> Result<(), Error> {
    let checked = target.download(name, progress).await?.open(|database| {
        check_revision(name, snapshot_revision(database)?)?;
        RestorePlan::new(database, 0).map(drop)
    });
    checked.map_err(|error| snapshot_error(target, name, error))
}
