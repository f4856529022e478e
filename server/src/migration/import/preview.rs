//! Makes the checks of an import on the files of an etcd member that may be running.
//!
//! The checks are the import's own. Nothing here writes or takes a lock, not even a shared one, because etcd
//! locks the segments of its WAL when it deletes them. The files change while they are read, so a read can
//! fail without any fault. An error therefore counts only if it is the same several times in a row.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use engine::membership::{FoundingId, MemberRow};
use engine::types::{Member, MemberId};
use recovery::offline::peers::peer_urls;
use recovery::snapshot_file::read::Database;
use recovery::snapshot_file::restore::{RestorePlan, measure_store};

use super::check_import_space;
use super::entry::ApplyLimits;
use super::error::ImportError;
use super::source::{DatabaseFile, EtcdMember, EtcdState};
use crate::datadir::inspect;
use crate::migration::handover::Paths;

/// The number of times that the files are read before the check gives up, and the pause after each.
const ATTEMPTS_MAX: usize = 60;
const ATTEMPT_PAUSE: Duration = Duration::from_millis(250);

/// The number of consecutive attempts that must fail in the same way before the error is reported.
const CONFIRMATIONS: usize = 3;

/// An etcd member whose WAL, version and membership the import accepts.
pub struct ImportPreview {
    paths: Paths,
    source: EtcdMember,
}

/// The result of the check of a database.
#[derive(Debug)]
pub struct DatabaseSummary {
    /// The size of the pages in use, in bytes.
    pub size_bytes: u64,
    /// The size of the store in Kontiki's format, in bytes. It includes the entries that the database lacks.
    pub store_bytes: u64,
    /// The provisional identifier of the founding that the import gives the member.
    pub founding: FoundingId,
    /// The index of the newest entry that the member knows to be committed.
    pub commit_index: u64,
    /// Whether an alarm is active.
    pub has_alarm: bool,
    /// A message for each item that the import leaves out.
    pub warnings: Vec<String>,
}

impl ImportPreview {
    /// Reads the member in `data_dir`, except for its keys. `wal_dir` is the value of `--wal-dir`.
    ///
    /// # Errors
    ///
    /// Returns the error with which an import would fail, or [`ImportError::Changing`] if that is unknown.
    pub fn read(
        data_dir: &Path,
        wal_dir: Option<&Path>,
        limits: ApplyLimits,
    ) -> Result<ImportPreview, ImportError> {
        let paths = Paths::new(data_dir, wal_dir);
        let source = confirm(&paths.member, || EtcdMember::read(&paths, limits, EtcdState::Running))?;
        inspect::check_wal_is_unused(&paths.member, &paths.wal)?;
        Ok(ImportPreview { paths, source })
    }

    /// Returns the ID of the cluster.
    pub fn cluster_id(&self) -> u64 {
        self.source.identity.cluster
    }

    /// Returns the ID of the member.
    pub fn member_id(&self) -> MemberId {
        self.source.identity.member
    }

    /// Returns the members of the cluster, as of the last entry that the database holds.
    pub fn members(&self) -> impl Iterator<Item = &Member> {
        self.source.member_rows.iter().filter_map(|row| match row {
            MemberRow::Member(member) => Some(member),
            _ => None,
        })
    }

    /// Returns the peer URLs of the other members, including those that only the WAL has.
    pub fn peer_urls(&self) -> BTreeSet<String> {
        peer_urls(self.member_id(), self.members(), &self.source.entries)
    }

    /// Returns etcd's cluster version, such as `3.6.0`, or an empty string if the database has none.
    pub fn cluster_version(&self) -> &str {
        &self.source.cluster_version
    }

    /// Returns a message for each part of the member's state that the import corrects or leaves out.
    pub fn warnings(&self) -> &[String] {
        &self.source.warnings
    }

    /// Reads and checks every row of the database. Kontiki's index of all keys is held in memory meanwhile.
    ///
    /// # Errors
    ///
    /// Returns the error with which an import would fail, or [`ImportError::Changing`] if that is unknown.
    pub fn check_database(&self) -> Result<DatabaseSummary, ImportError> {
        let path = &self.source.database.path;
        confirm(path, || {
            let file = DatabaseFile::open(path.clone(), EtcdState::Running)?;
            let summary = summarize(&self.source, &file);
            summary.map_err(
                |error| if file.is_unchanged() { error } else { ImportError::Changing(path.clone()) },
            )
        })
    }

    /// Checks that there is space to import a database of `database_bytes`. Returns the number of bytes that
    /// the import needs in the data directory, and whether they are known to be free. They are not on a file
    /// system that reports no size.
    ///
    /// # Errors
    ///
    /// Returns [`ImportError::NoSpace`] if there is too little, and another error if it cannot be determined.
    pub fn check_space(&self, database_bytes: u64) -> Result<(u64, bool), ImportError> {
        check_import_space(&self.paths, self.source.entry_bytes(), database_bytes)
    }
}

fn summarize(source: &EtcdMember, file: &DatabaseFile) -> Result<DatabaseSummary, ImportError> {
    let read_at = |buffer: &mut [u8], offset: u64| file.read_at(buffer, offset);
    let damaged = |error| file.error(error);
    let database = Database::open(&read_at, file.len, true).map_err(damaged)?;
    let plan = RestorePlan::new(&database, 0).map_err(damaged)?;
    Ok(DatabaseSummary {
        size_bytes: database.size_bytes(),
        store_bytes: measure_store(&plan)? + source.entry_bytes(),
        founding: source.founding(&plan)?.id,
        commit_index: source.hard_state.commit,
        has_alarm: !database.rows("alarm").map_err(damaged)?.is_empty(),
        warnings: plan.warnings().to_vec(),
    })
}

/// Repeats `read` until it succeeds or has failed [`CONFIRMATIONS`] times in a row with the same message. The
/// message of a torn read of the WAL has the offset of the newest write, and so does not repeat.
pub(super) fn confirm<T>(
    path: &Path,
    read: impl FnMut() -> Result<T, ImportError>,
) -> Result<T, ImportError> {
    confirm_with_pause(path, ATTEMPT_PAUSE, read)
}

fn confirm_with_pause<T>(
    path: &Path,
    pause: Duration,
    mut read: impl FnMut() -> Result<T, ImportError>,
) -> Result<T, ImportError> {
    let (mut last_message, mut count) = (String::new(), 0);
    for _ in 0..ATTEMPTS_MAX {
        let error = match read() {
            Ok(value) => return Ok(value),
            Err(error) => error,
        };
        let message = error.to_string();
        count = if message == last_message { count + 1 } else { 1 };
        if count >= CONFIRMATIONS && !matches!(error, ImportError::Changing(_)) {
            return Err(error);
        }
        last_message = message;
        std::thread::sleep(pause);
    }
    Err(ImportError::Changing(path.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the outcome of reads that fail at the `offsets` in turn, and then succeed. An offset of 0
    /// stands for a read that is known to be inconsistent.
    fn confirm_reads(offsets: impl IntoIterator<Item = usize>) -> Result<(), ImportError> {
        let mut offsets = offsets.into_iter();
        confirm_with_pause(Path::new("wal"), Duration::ZERO, || match offsets.next() {
            None => Ok(()),
            Some(0) => Err(ImportError::Changing("wal".into())),
            Some(offset) => Err(ImportError::Damaged("wal".into(), format!("offset {offset}"))),
        })
    }

    #[test]
    fn damage_is_reported_only_if_it_repeats() {
        assert!(confirm_reads([8, 16, 16, 24, 24, 0, 24, 0, 0, 0, 0]).is_ok());
        assert!(matches!(confirm_reads([8, 16, 16, 16]), Err(ImportError::Damaged(..))));
        assert!(matches!(confirm_reads(1..), Err(ImportError::Changing(_))));
        assert!(matches!(confirm_reads(std::iter::repeat(0)), Err(ImportError::Changing(_))));
    }
}
