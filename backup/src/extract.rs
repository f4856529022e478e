//! Reads the versions of some keys from a snapshot file or from a backup into [`SavedKeys`].

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use engine::snapshot::bbolt::read_source;
use recovery::snapshot_file::read::{self, Database};

use crate::ReportProgress;
use crate::catalog::{Chain, SnapshotName};
use crate::error::Error;
use crate::keys::{IsTerminating, SavedKeys, compaction_revision, for_each_version};
use crate::rebuild::{Rebuilt, check_revision, replay, snapshot_error};
use crate::segment::Change;
use crate::select::{RestorePoint, candidates};
use crate::spool::snapshot_revision;
use crate::target::Target;
use crate::time::Time;

/// The functions with which the caller selects and classifies the keys of a source.
#[derive(Clone, Copy)]
pub struct KeyFilter<'a> {
    /// Tells whether a key is to be read.
    pub is_selected: &'a dyn Fn(&[u8]) -> bool,
    /// Tells whether the value of a selected key is marked for deletion.
    pub is_terminating: IsTerminating,
}

/// The selected keys of a snapshot file or a backup, and what is known about that source.
#[derive(Debug)]
pub struct Extract {
    /// The versions of the keys.
    pub saved: SavedKeys,
    /// The last revision that has been read.
    pub last_revision: i64,
    /// The number of the chain, if the source is a backup.
    pub chain: Option<u32>,
    /// The ID of the cluster. A snapshot of etcd does not record it.
    pub cluster_id: Option<u64>,
    /// The IDs of the members that the snapshot lists.
    pub member_ids: Vec<u64>,
    /// Complete sentences about the parts of a backup that have not been read.
    pub warnings: Vec<String>,
}

/// The reason why the keys of a snapshot cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ExtractError {
    /// The snapshot is unreadable or damaged.
    #[error(transparent)]
    Snapshot(#[from] read::Error),
    /// The values cannot be stored.
    #[error(transparent)]
    Values(#[from] Error),
}

impl Extract {
    /// Reads the snapshot in `file`, which has `len` bytes. If there is a `point`, it is
    /// [that of the keys](SavedKeys::set_point), and the caller must check that the snapshot has this revision.
    ///
    /// # Errors
    ///
    /// Fails if the file is not an intact snapshot, or if the temporary file for the values fails.
    pub fn of_snapshot(
        file: &File,
        len: u64,
        skip_hash_check: bool,
        point: Option<i64>,
        filter: KeyFilter<'_>,
        progress: ReportProgress<'_>,
    ) -> Result<Extract, ExtractError> {
        let read_at = |buffer: &mut [u8], offset: u64| file.read_exact_at(buffer, offset);
        Extract::of_database(&Database::open(&read_at, len, skip_hash_check)?, point, filter, progress)
    }

    /// Reads the keys of a `file` that [`rebuild`](crate::rebuild()) has written, and then the rest of its chain, which
    /// shows what was written after that point. A damaged segment ends the reading with a warning.
    ///
    /// # Errors
    ///
    /// Fails if the target or a temporary file fails.
    pub async fn of_rebuilt(
        target: &Target,
        rebuilt: &Rebuilt,
        file: &File,
        filter: KeyFilter<'_>,
        progress: ReportProgress<'_>,
    ) -> Result<Extract, Error> {
        let len = file.metadata().map_err(Error::TemporaryFile)?.len();
        let extract = Extract::of_snapshot(file, len, false, Some(rebuilt.revision), filter, progress);
        let mut extract = extract.map_err(|error| match error {
            ExtractError::Snapshot(error) => Error::TemporaryFile(io::Error::other(error)),
            ExtractError::Values(error) => error,
        })?;
        extract.last_revision = rebuilt.revision;
        extract.chain = Some(rebuilt.chain);
        extract.cluster_id = rebuilt.cluster.map(|cluster| cluster.id);
        let chains = target.chains().await?;
        if let Some(chain) = chains.iter().find(|chain| chain.number == rebuilt.chain) {
            extract.add_changes(target, chain, filter, progress).await?;
        }
        Ok(extract)
    }

    /// Reads the longest unbroken history with which the newest chain ends, or the chain `only`.
    ///
    /// It begins at the oldest snapshot, because later ones lack the deletions that were compacted before they were
    /// taken. If an object cannot be read, the history begins again at the first snapshot after it, with a warning.
    /// `point` is as for [`Extract::of_snapshot`].
    ///
    /// # Errors
    ///
    /// Fails if several timelines could be meant, if no snapshot is readable, or if the target or a temporary file fails.
    pub async fn of_chain(
        target: &Target,
        only: Option<u32>,
        point: Option<i64>,
        filter: KeyFilter<'_>,
        progress: ReportProgress<'_>,
    ) -> Result<Extract, Error> {
        let chains = target.chains().await?;
        let (chain, _) = candidates(&chains, RestorePoint::Latest, only)?;
        let mut warnings = Vec::new();
        if only.is_none() && chains.iter().any(|other| other.number != chain.number && !other.is_empty()) {
            warnings.push(format!("Only chain {} is read. To read another one, add --chain.", chain.number));
        }
        let mut result = Err(Error::NoSnapshot);
        for name in &chain.snapshots {
            if result.as_ref().is_ok_and(|extract: &Extract| extract.last_revision >= name.revision) {
                continue;
            }
            match Extract::of_saved_snapshot(target, name, point, filter, progress).await {
                Ok(mut extract) => {
                    extract.add_changes(target, chain, filter, progress).await?;
                    warnings.append(&mut extract.warnings);
                    result = Ok(extract);
                }
                Err(error) if is_unreadable(&error) => {
                    warnings.push(format!("{error}."));
                    result = result.or(Err(error));
                }
                Err(error) => return Err(error),
            }
        }
        let cluster_id = chain.cluster().map(|cluster| cluster.id);
        Ok(Extract { chain: Some(chain.number), cluster_id, warnings, ..result? })
    }

    async fn of_saved_snapshot(
        target: &Target,
        name: &SnapshotName,
        point: Option<i64>,
        filter: KeyFilter<'_>,
        progress: ReportProgress<'_>,
    ) -> Result<Extract, Error> {
        let spool =
            target.download(name, |done| progress("Downloading the snapshot", done, name.size_bytes)).await?;
        let extract = spool.open(|database| {
            let extract = Extract::of_database(database, point, filter, progress)?;
            check_revision(name, extract.last_revision)?;
            Ok(extract)
        });
        extract.map_err(|error| match error {
            ExtractError::Snapshot(error) => snapshot_error(target, name, error),
            ExtractError::Values(error) => error,
        })
    }

    fn of_database(
        database: &Database<'_>,
        point: Option<i64>,
        filter: KeyFilter<'_>,
        progress: ReportProgress<'_>,
    ) -> Result<Extract, ExtractError> {
        let mut saved = SavedKeys::new(compaction_revision(database)?.unwrap_or(1), filter.is_terminating)?;
        if let Some(point) = point {
            saved.set_point(point);
        }
        let mut done = 0;
        for_each_version(database, |kv| {
            done += (kv.key.len() + kv.value.len()) as u64;
            progress("Selecting the keys", done, database.size_bytes());
            if (filter.is_selected)(kv.key) {
                saved.add_borrowed(kv, None)?;
            }
            Ok::<_, ExtractError>(())
        })?;
        let (cluster, _) = read_source(&database.rows("meta")?);
        let parse_id = |row: Vec<u8>| u64::from_str_radix(str::from_utf8(&row).ok()?, 16).ok();
        Ok(Extract {
            saved,
            last_revision: snapshot_revision(database)?,
            chain: None,
            cluster_id: cluster.map(|cluster| cluster.id),
            member_ids: database.rows("members")?.into_keys().filter_map(parse_id).collect(),
            warnings: Vec::new(),
        })
    }

    /// Adds the later revisions of `chain`, up to its end or to the first segment that cannot be read.
    async fn add_changes(
        &mut self,
        target: &Target,
        chain: &Chain,
        filter: KeyFilter<'_>,
        progress: ReportProgress<'_>,
    ) -> Result<(), Error> {
        let start = (self.last_revision, Time::default());
        let mut add = |change: &Change| -> Result<(), Error> {
            for (kv, _) in change.key_values().filter(|(kv, _)| (filter.is_selected)(&kv.key)) {
                self.saved.add(kv, Some(Time(change.received_ms)))?;
            }
            self.last_revision = change.revision();
            Ok(())
        };
        let cause = match replay(target, chain, start, RestorePoint::Latest, &mut add, progress).await {
            Ok(_) => return Ok(()),
            Err(Error::Interrupted { cause, .. }) => *cause,
            Err(error) if is_unreadable(&error) => error,
            Err(error) => return Err(error),
        };
        self.warnings
            .push(format!("The changes after revision {} cannot be read: {cause}.", self.last_revision));
        Ok(())
    }
}

/// Returns whether `error` concerns only one object, which is damaged, has expired, or is encrypted to an older key.
fn is_unreadable(error: &Error) -> bool {
    error.is_lost() || matches!(error, Error::WrongIdentity(_))
}
