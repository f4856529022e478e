//! Makes the checks of an import on the files of an etcd member that may be running.
//!
//! The checks are the import's own. Nothing here writes or takes a lock, not even a shared one, because etcd
//! locks the segments of its WAL when it deletes them.

use std::collections::BTreeSet;
use std::path::Path;

use datadir::inspect;
use engine::membership::{FoundingId, MemberRow};
use engine::types::{Member, MemberId};
use recovery::offline::peers::peer_urls;
use recovery::snapshot_file::read::Database;
use recovery::snapshot_file::restore::{RestorePlan, measure_store};

use super::check_import_space;
use crate::error::ImportError;
use crate::etcd::confirm::confirm;
use crate::etcd::database::{DatabaseFile, EtcdState};
use crate::etcd::entry::ApplyLimits;
use crate::etcd::member::EtcdMember;
use crate::handover::Paths;
use crate::rehearsal::{DirectoryUse, MemberReport, check_in_use};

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

    /// Finds out whether the running member uses these files. `ask` asks that member, and is called for some seconds if the
    /// answer is in doubt.
    ///
    /// # Errors
    ///
    /// Fails if the WAL cannot be read.
    pub fn check_in_use(&self, ask: &dyn Fn() -> Option<MemberReport>) -> Result<DirectoryUse, ImportError> {
        check_in_use(&self.source, &self.paths.etcd_wal, ask)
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
