//! `kontiki utl wal`: checks the write-ahead log (WAL) of a stopped member, and truncates a corrupt one.
//!
//! The checking and truncating are done by `storage::wal::inspect`.

use std::path::{Path, PathBuf};
use std::{fs, io};

use clap::Subcommand;
use engine::checkpoint_meta::{CheckpointMeta, MetaError};
use engine::replica;
use engine::replica::open::{self, find_voters};
use server::datadir::{self, DataDir, DataDirError, LOCK_WAIT};
use storage::deletion::{self, Evidence};
use storage::disk::DiskError;
use storage::disk::file::FileDisk;
use storage::pager;
use storage::wal::recover::{RecoverError, Voters};
use storage::wal::{EntryId, Identity, inspect};

use super::member::DirArgs;
use super::{Outcome, ToolReport};

pub(super) const EXAMPLES: &str = "\
Examples:
  kontiki utl wal check /var/lib/kontiki/data
  kontiki utl wal cut --accept-data-loss /var/lib/kontiki/data";

/// The directory in `member` to which a cut copies the WAL.
pub(super) const BACKUP_DIRECTORY: &str = "log.bak";

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Report what the WAL contains, whether it is corrupt, and which entries would be lost.
    ///
    /// The command does not modify the data directory. The exit status is 1 if the WAL is damaged.
    /// Use "kontiki utl verify" to check the index and the history as well.
    #[command(verbatim_doc_comment, after_help = "Example:\n  kontiki utl wal check /var/lib/kontiki/data")]
    Check(DirArgs),

    /// Truncate a corrupt WAL so that the server can start again. This can lose acknowledged writes.
    ///
    /// The command copies the WAL to member/log.bak, and then discards everything
    /// from the first corrupt block onwards. Run "kontiki utl wal check" first to see which entries
    /// are affected. The exit status is 3 if the WAL that remains may lack acknowledged entries.
    #[command(verbatim_doc_comment)]
    #[command(after_help = "Example:\n  kontiki utl wal cut --accept-data-loss /var/lib/kontiki/data")]
    Cut {
        /// Confirm that the discarded entries may be lost; nothing is changed without this flag
        #[arg(long)]
        accept_data_loss: bool,

        #[command(flatten)]
        dirs: DirArgs,
    },
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum WalToolError {
    #[error("cutting the WAL can lose acknowledged writes; add --accept-data-loss to do it anyway")]
    NotConfirmed,
    #[error("{0} already exists and may be the only copy of an earlier WAL; move it elsewhere first")]
    BackupExists(PathBuf),
    #[error(
        "index.db is missing, empty or an older copy, so the history may hold writes that the WAL lacks, and a \
         cut would discard them. Put the current file back, or save all that can be read with \
         `kontiki utl snapshot export --accept-data-loss {0} rescued.db`"
    )]
    NoIndex(DirArgs),
    #[error(
        "a cut would leave nothing, because the WAL has lost all its entries and index.db has no checkpoint. \
         Restore a backup, save what the history holds with \
         `kontiki utl snapshot export --accept-data-loss {0} rescued.db`, or move the data directory away to \
         start with an empty store"
    )]
    NothingLeft(DirArgs),
    #[error("cannot create the backup of the WAL: {0}")]
    CreateBackup(DiskError),
    #[error("cannot read the index: {0}")]
    Index(#[from] pager::PagerError),
    #[error("cannot read the last checkpoint: {0}")]
    Checkpoint(MetaError),
    #[error("cannot read the cluster membership: {0}")]
    Membership(#[from] open::Error),
    #[error("cannot check the WAL: {0}")]
    Check(#[from] RecoverError),
    #[error(transparent)]
    Cut(#[from] inspect::CutError),
    #[error(transparent)]
    DataDir(#[from] DataDirError),
}

/// Runs `command` and returns the report to print.
pub(super) fn run(command: Command) -> Result<ToolReport, WalToolError> {
    match command {
        Command::Check(dirs) => check(&dirs.data_dir, dirs.wal_dir.as_deref()),
        Command::Cut { accept_data_loss: true, dirs } => cut(&dirs.data_dir, dirs.wal_dir.as_deref()),
        Command::Cut { accept_data_loss: false, .. } => Err(WalToolError::NotConfirmed),
    }
}

/// Returns the last Raft entry that the latest checkpoint includes.
fn read_applied(disk: &mut FileDisk) -> Result<EntryId, WalToolError> {
    let Some(bytes) = pager::read_checkpoint_payload(disk)? else { return Ok(EntryId::default()) };
    Ok(CheckpointMeta::decode(&bytes).map_err(WalToolError::Checkpoint)?.applied)
}

/// Checks the WAL of a member that has an identity. Such a member has written a block, so a WAL without one is lost.
fn inspect_wal(disk: &mut FileDisk, applied: EntryId) -> Result<inspect::Report, RecoverError> {
    let mut report = inspect::check(disk, applied)?;
    if report.identity.is_none() && report.result.is_intact() {
        report.result = inspect::CheckResult::Empty;
    }
    Ok(report)
}

fn check(path: &Path, wal_dir: Option<&Path>) -> Result<ToolReport, WalToolError> {
    let dir = DataDir::open_with_lost_wal(path, wal_dir, LOCK_WAIT)?;
    let mut disk = FileDisk::read_only(dir.path(), dir.wal_dir());
    let applied = read_applied(&mut disk)?;
    let report = inspect_wal(&mut disk, applied)?;
    let dirs = DirArgs { data_dir: path.to_owned(), wal_dir: wal_dir.map(Path::to_owned) };
    let is_intact = report.result.is_intact() && report.warnings.is_empty();
    Ok(ToolReport {
        text: format!(
            "{report}. Only the WAL was checked. To check all files, run: kontiki utl verify {dirs}\n"
        ),
        outcome: if is_intact { Outcome::Intact } else { Outcome::Damaged },
    })
}

fn cut(path: &Path, wal_dir: Option<&Path>) -> Result<ToolReport, WalToolError> {
    let dir = DataDir::open_with_lost_wal(path, wal_dir, LOCK_WAIT)?;
    let mut disk = FileDisk::existing(dir.path(), dir.wal_dir());
    let applied = read_applied(&mut disk)?;
    let report = inspect_wal(&mut disk, applied)?;
    let dirs = DirArgs { data_dir: path.to_owned(), wal_dir: wal_dir.map(Path::to_owned) };
    if report.result == inspect::CheckResult::IndexBehind || open::has_history_without_index(&mut disk)? {
        return Err(WalToolError::NoIndex(dirs));
    }
    let &datadir::Identity { cluster_id, member_id, ref initial_members } = dir.identity();
    let nonce = u64::from_le_bytes(server::lifecycle::random());
    let mut config = replica::Config::new(cluster_id, member_id, nonce);
    config.initial_members = initial_members.clone();
    // A single member has to accept the loss. A member of a larger cluster recovers from its peers instead.
    let voters = find_voters(&config, &mut disk)?;
    let is_empty = applied.index == 0 && report.segments.iter().all(|segment| segment.entries == 0);
    if is_empty && voters == Voters::Single {
        return Err(WalToolError::NothingLeft(dirs));
    }
    let backup = dir.path().join(BACKUP_DIRECTORY);
    fs::create_dir(&backup).map_err(|error| match error.kind() {
        io::ErrorKind::AlreadyExists => WalToolError::BackupExists(backup.clone()),
        _ => WalToolError::CreateBackup(DiskError::new(format!("create {}", backup.display()), &error)),
    })?;
    let identity = Identity { cluster: cluster_id, member: member_id };
    let result = FileDisk::open(&backup).map_err(WalToolError::CreateBackup).and_then(|mut copy| {
        Ok(inspect::cut(&mut disk, &mut copy, identity, applied, voters, config.wal, nonce)?)
    });
    if matches!(result, Err(WalToolError::CreateBackup(_) | WalToolError::Cut(inspect::CutError::Backup(_))))
    {
        // The WAL is unchanged, and a part of a copy would block the next attempt.
        let _ = deletion::remove_directory(&backup, Evidence::UnfinishedCopy);
    }
    result?;
    let (done, outcome) = match report.result.is_intact() {
        true => ("The WAL has lost no acknowledged entry.", Outcome::Done),
        false => ("Truncated the WAL after its last intact block.", Outcome::Partial),
    };
    let mut text = format!("{report}\n{done} A copy of the original is in {}.\n", backup.display());
    if outcome == Outcome::Partial {
        text += &format!(
            "The history may still hold the lost writes, until the member starts. To save them, first run:\n  \
             kontiki utl snapshot export --accept-data-loss {dirs} rescued.db\n"
        );
    }
    Ok(ToolReport { text, outcome })
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use engine::replica::force_new_cluster::force_new_cluster;

    use super::*;
    use engine::types::{Member, MemberId};

    /// Creates the data directory of a member with a separate WAL directory, and returns both paths.
    fn create_member(parent: &Path) -> (PathBuf, PathBuf) {
        let (path, wal_dir) = (parent.join("data"), parent.join("wal"));
        let identity =
            datadir::Identity { cluster_id: 1, member_id: MemberId(2), initial_members: Vec::new() };
        let mut dir = DataDir::create(&path, Some(&wal_dir), identity).unwrap();
        let mut config = replica::Config::new(1, MemberId(2), 3);
        config.reserve_bytes = 0;
        force_new_cluster(config, &mut FileDisk::existing(dir.path(), &wal_dir), 1 << 40, Instant::now())
            .unwrap();
        dir.commit(None).unwrap();
        (path, wal_dir)
    }

    fn names(path: &Path) -> Vec<PathBuf> {
        let entries = fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path());
        let mut names: Vec<_> =
            entries.flat_map(|path| if path.is_dir() { names(&path) } else { vec![path] }).collect();
        names.sort();
        names
    }

    #[test]
    fn cut_that_would_leave_nothing_is_refused_unless_peers_have_the_log() {
        for has_peer in [false, true] {
            let parent = tempfile::tempdir().unwrap();
            let (path, wal_dir) = create_member(parent.path());
            let segments =
                names(&wal_dir).into_iter().filter(|file| file.extension() == Some("log".as_ref()));
            for file in segments.chain([path.join("member/index.db"), path.join("member/wal.manifest")]) {
                fs::remove_file(file).unwrap();
            }
            let ids = if has_peer { 2..4 } else { 2..3 };
            let initial_members = ids.map(|id| Member { id: MemberId(id), ..Member::default() }).collect();
            let identity = datadir::Identity { cluster_id: 1, member_id: MemberId(2), initial_members };
            fs::write(path.join("member/identity"), identity.encode()).unwrap();
            let before = names(parent.path());
            assert_eq!(check(&path, Some(&wal_dir)).unwrap().outcome, Outcome::Damaged);
            match cut(&path, Some(&wal_dir)) {
                Ok(report) => assert!(
                    has_peer && report.outcome == Outcome::Partial && report.text.contains("snapshot export"),
                    "{report:?}"
                ),
                Err(WalToolError::NothingLeft(_)) if !has_peer => assert_eq!(names(parent.path()), before),
                Err(error) => panic!("{error}"),
            }
        }
    }

    #[test]
    fn separate_wal_directory_is_checked_without_changes_and_can_be_cut() {
        let parent = tempfile::tempdir().unwrap();
        let (path, wal_dir) = create_member(parent.path());
        let error = check(&path, None).unwrap_err().to_string();
        assert!(error.contains("--wal-dir"), "{error}");
        assert!(!path.join("member/log").exists());
        let index = fs::read(path.join("member/index.db")).unwrap();
        let before = names(parent.path());
        let ToolReport { text: report, outcome } = check(&path, Some(&wal_dir)).unwrap();
        assert!(outcome == Outcome::Intact && report.contains("Only the WAL was checked"), "{report}");
        assert!(report.contains("WAL of member 2 of cluster 1") && report.contains("\nintact. "), "{report}");
        assert_eq!(names(parent.path()), before);
        assert_eq!(fs::read(path.join("member/index.db")).unwrap(), index);
        assert_eq!(cut(&path, Some(&wal_dir)).unwrap().outcome, Outcome::Done);
        assert!(matches!(cut(&path, Some(&wal_dir)), Err(WalToolError::BackupExists(_))));
        assert!(check(&path, Some(&wal_dir)).is_ok());
        assert!(!path.join("member/log").exists() && path.join("member/log.bak").is_dir());
    }
}
