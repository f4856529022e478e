//! Reads the summaries, snapshot files and backups that the operator gives to `kontiki recover plan`.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::ptr;

use ::backup::{ChainSummary, Error, Identities, Rebuilt, RestorePoint, Target, Time};
use recovery::plan::{Findings, Unreadable};
use recovery::snapshot_file::read::{self, hashed_len};
use recovery::source::{Contents, Source, SourceKind, SourceSummary};

use super::error::RecoverError;
use super::files::{Data, JsonFile, Summary, export_path};
use super::snapshot::{self, modified_ms};
use crate::backup_source::show_progress;
use crate::output::note;
use crate::utl::summary;

/// Everything that the arguments show.
#[derive(Debug, Default)]
pub(super) struct Gathered {
    pub findings: Findings,
    /// The names of the members whose WAL directory is absent or empty, each with that directory.
    pub missing_wals: Vec<(String, String)>,
    /// The location of each source of `findings`, in the same order.
    locations: Vec<Location>,
}

/// The place of the snapshot of a source.
#[derive(Debug)]
pub(super) enum Location {
    /// The export of a member belongs at this path, and is needed only if it is chosen.
    Member(PathBuf),
    Snapshot(PathBuf),
    /// A chain was rebuilt into this temporary file. The backup received its last revision at `time`.
    Backup {
        file: File,
        time: Time,
    },
}

impl Gathered {
    /// Reads each of `arguments`. A backup is read at `point`, and decrypted with the keys in the files `identities`.
    pub(super) fn read(
        arguments: &[String],
        point: RestorePoint,
        identities: &[PathBuf],
    ) -> Result<Gathered, RecoverError> {
        let mut gathered = Gathered::default();
        for argument in arguments {
            let path = Path::new(argument);
            if path.is_dir() || argument.contains("://") {
                gathered.add_backup(argument, point, identities)?;
            } else {
                gathered.add_file(path)?;
            }
        }
        Ok(gathered)
    }

    /// Returns the location of `source`, which must be one of the findings.
    pub(super) fn location(&self, source: &Source) -> &Location {
        let position = self.findings.sources.iter().position(|own| ptr::eq(own, source));
        &self.locations[position.expect("the source is one of the findings")]
    }

    fn add_source(&mut self, name: String, peer_urls: Vec<String>, location: Location, contents: Contents) {
        let kind = match location {
            Location::Member(_) => SourceKind::Member,
            Location::Snapshot(_) => SourceKind::Snapshot,
            Location::Backup { .. } => SourceKind::Backup,
        };
        self.findings.sources.push(Source { name, kind, peer_urls, contents });
        self.locations.push(location);
    }

    fn add_file(&mut self, path: &Path) -> Result<(), RecoverError> {
        let file = File::open(path).map_err(RecoverError::io("read", path))?;
        let mut first_byte = [0];
        file.read_at(&mut first_byte, 0).map_err(RecoverError::io("read", path))?;
        // A snapshot file begins with the page number 0.
        if &first_byte == b"{" {
            self.add_summary(Summary::read(path)?, path);
            return Ok(());
        }
        let len = file.metadata().map_err(RecoverError::io("read", path))?.len();
        hashed_len(len).map_err(|_| RecoverError::NoHash(path.to_owned()))?;
        note(format_args!("Checking {}...", path.display()));
        let invalid = |error| RecoverError::Snapshot(path.to_owned(), error);
        let summary = summary::of_file(&file, path).map_err(invalid)?;
        let mut contents = describe(&file, &summary).map_err(invalid)?;
        contents.first_seen_ms = modified_ms(path);
        self.add_source(
            path.display().to_string(),
            Vec::new(),
            Location::Snapshot(path.to_owned()),
            contents,
        );
        Ok(())
    }

    fn add_summary(&mut self, summary: Summary, path: &Path) {
        let name = summary.member.name.clone();
        self.missing_wals.extend(summary.missing_wal.map(|wal| (name.clone(), wal)));
        self.findings.set_aside.push((name.clone(), summary.set_aside));
        match summary.data {
            Data::Exported(contents) => self.add_source(
                name,
                summary.member.peer_urls.clone(),
                Location::Member(export_path(path)),
                contents,
            ),
            Data::Lost(reason) => self.findings.unreadable.push(Unreadable { name, reason }),
        }
        self.findings.summarized.push(summary.member);
    }

    /// Adds a source for each chain that may be meant. An old chain that cannot be read must not prevent the recovery
    /// from a newer one, so this fails only if no chain can be read.
    fn add_backup(
        &mut self,
        url: &str,
        point: RestorePoint,
        identities: &[PathBuf],
    ) -> Result<(), RecoverError> {
        let failure = |error| RecoverError::Backup(url.to_owned(), error);
        let identities = Identities::load(identities).map_err(|error| failure(error.into()))?;
        let target = Target::open(url).map_err(failure)?.with_identities(identities);
        let chains = client::block_on(::backup::list(&target)).map_err(failure)?;
        if chains.is_empty() {
            return Err(RecoverError::NoBackup(url.to_owned()));
        }
        let mut failures = Vec::new();
        let sources_before = self.findings.sources.len();
        for chain in chains_at(&chains, point) {
            let name = format!("{}#{}", url.trim_end_matches('/'), chain.chain);
            note(format_args!("Reading {name}..."));
            let file = tempfile::tempfile().map_err(|error| failure(Error::TemporaryFile(error)))?;
            match rebuild(&target, point, chain.chain, &file) {
                Ok(rebuilt) => self.add_chain(name, file, &rebuilt, first_time_ms(&chains, chain))?,
                Err(error @ (Error::TemporaryFile(_) | Error::Output(_))) => return Err(failure(error)),
                Err(error) => failures.push((name, error)),
            }
        }
        if self.findings.sources.len() == sources_before {
            return Err(failure(
                failures.pop().map_or_else(|| not_covered(&chains, point), |(_, error)| error),
            ));
        }
        self.findings
            .unreadable
            .extend(failures.into_iter().map(|(name, error)| Unreadable { name, reason: error.to_string() }));
        Ok(())
    }

    fn add_chain(
        &mut self,
        name: String,
        file: File,
        rebuilt: &Rebuilt,
        first_seen_ms: Option<i64>,
    ) -> Result<(), RecoverError> {
        let invalid = |error| RecoverError::Snapshot(PathBuf::from(&name), error);
        let summary = summary::of_rebuilt(&file, rebuilt).map_err(invalid)?;
        let mut contents = describe(&file, &summary).map_err(invalid)?;
        contents.first_seen_ms = first_seen_ms;
        contents.may_have_other_writes = rebuilt.is_outdated;
        // Otherwise the warnings are among the losses.
        if contents.is_intact() {
            for warning in rebuilt.warnings.iter().chain(&rebuilt.member_warnings) {
                note(format_args!("warning: {name}: {warning}"));
            }
        }
        self.findings.backup_revision = self.findings.backup_revision.max(rebuilt.highest_revision);
        self.add_source(name, Vec::new(), Location::Backup { file, time: rebuilt.time }, contents);
        Ok(())
    }
}

fn describe(file: &File, summary: &SourceSummary) -> Result<Contents, read::Error> {
    snapshot::describe(file, |database, on_version| Contents::read(database, summary, on_version))
}

/// Writes the state of `chain` at `point` to `file`. If the newest state is damaged, it writes the last intact one.
fn rebuild(target: &Target, point: RestorePoint, chain: u32, file: &File) -> Result<Rebuilt, Error> {
    let rebuild_at =
        |point| client::block_on(::backup::rebuild(target, point, Some(chain), file, &mut show_progress()));
    match rebuild_at(point) {
        Err(Error::Interrupted { revision, cause }) if point == RestorePoint::Latest => {
            let mut rebuilt = rebuild_at(RestorePoint::Revision(revision))?;
            rebuilt.is_outdated = true;
            rebuilt.warnings.push(format!("The writes after revision {revision} are MISSING: {cause}"));
            Ok(rebuilt)
        }
        result => result,
    }
}

/// Returns the chains that may hold the state at `point`.
///
/// Each timeline has a newest state, and several may have had the same revision, so these points can give several
/// chains. A later chain that has no snapshot yet is among them, so that its loss is reported. A time belongs to the one
/// chain that was being written then.
fn chains_at(chains: &[ChainSummary], point: RestorePoint) -> Vec<&ChainSummary> {
    match point {
        RestorePoint::Latest => {
            let is_continued = |chain: &ChainSummary| {
                chains.iter().any(|later| {
                    later.timeline == chain.timeline
                        && later.chain > chain.chain
                        && !later.snapshots.is_empty()
                })
            };
            chains.iter().filter(|chain| !is_continued(chain)).collect()
        }
        RestorePoint::Revision(revision) => {
            let has_revision = |chain: &&ChainSummary| {
                chain
                    .restorable
                    .iter()
                    .any(|range| (range.first_revision..=range.last_revision).contains(&revision))
            };
            chains.iter().filter(has_revision).collect()
        }
        RestorePoint::Time(time) => {
            let snapshots = chains
                .iter()
                .flat_map(|chain| chain.snapshots.iter().map(move |snapshot| (snapshot.time, chain)));
            let closest = snapshots.filter(|(taken, _)| *taken <= time).max_by_key(|(taken, _)| *taken);
            closest.map(|(_, chain)| chain).into_iter().collect()
        }
    }
}

/// Returns the error for a `point` that none of `chains` has.
fn not_covered(chains: &[ChainSummary], point: RestorePoint) -> Error {
    let earliest = chains.iter().flat_map(|chain| &chain.snapshots).map(|snapshot| snapshot.time).min();
    match (point, earliest) {
        (RestorePoint::Revision(revision), Some(_)) => Error::RevisionNotCovered(revision),
        (RestorePoint::Time(requested), Some(earliest)) => Error::TimeNotCovered { requested, earliest },
        _ => Error::NoSnapshot,
    }
}

/// Returns the time of the oldest snapshot in the timeline of `chain`.
fn first_time_ms(chains: &[ChainSummary], chain: &ChainSummary) -> Option<i64> {
    let timeline = chains.iter().filter(|other| other.timeline == chain.timeline);
    timeline.flat_map(|other| &other.snapshots).map(|snapshot| snapshot.time.0).min()
}

#[cfg(test)]
mod tests {
    use ::backup::{RestorableRange, SnapshotSummary};

    use super::*;

    /// Returns a chain that has the revisions `first..=last` from the time `time` on, or no snapshot.
    fn chain(number: u32, timeline: u32, contents: Option<(i64, i64, i64)>) -> ChainSummary {
        let snapshot = |(revision, _, time)| SnapshotSummary {
            path: String::new(),
            revision,
            time: Time(time),
            size_bytes: 0,
            is_encrypted: false,
        };
        let range = |(first_revision, last_revision, time)| RestorableRange {
            first_revision,
            last_revision,
            first_time: Time(time),
            last_time: Time(time),
        };
        ChainSummary {
            chain: number,
            cluster_id: None,
            timeline,
            is_abandoned: false,
            size_bytes: 0,
            snapshots: contents.map(snapshot).into_iter().collect(),
            restorable: contents.map(range).into_iter().collect(),
            problems: Vec::new(),
        }
    }

    #[test]
    fn point_selects_the_chains_that_may_be_meant() {
        let chains = [
            chain(1, 1, Some((5, 30, 100))),
            chain(2, 1, Some((50, 60, 200))),
            chain(3, 3, Some((20, 28, 300))),
            chain(4, 3, None),
        ];
        for (point, expected) in [
            (RestorePoint::Latest, &[2, 3, 4][..]),
            (RestorePoint::Revision(10), &[1]),
            (RestorePoint::Revision(25), &[1, 3]),
            (RestorePoint::Revision(40), &[]),
            (RestorePoint::Time(Time(99)), &[]),
            (RestorePoint::Time(Time(299)), &[2]),
            (RestorePoint::Time(Time(300)), &[3]),
        ] {
            let numbers: Vec<u32> = chains_at(&chains, point).iter().map(|chain| chain.chain).collect();
            assert_eq!(numbers, expected, "{point:?}");
        }
    }
}
