//! `kontiki utl`: offline tools that work on a data directory while no server is running on it. The name
//! follows etcd's `etcdutl`.

pub(crate) mod export;
mod hash_check;
mod import;
pub(crate) mod member;
pub(crate) mod restore;
mod snapshot_file;
mod status;
pub(crate) mod summary;
mod verify;

use std::process::ExitCode;

use clap::Subcommand;

use crate::exit;
use crate::output::print_report;

pub(crate) const EXAMPLES: &str = "\
Examples:
  kontiki utl verify /var/lib/kontiki/data
  kontiki utl snapshot export /var/lib/kontiki/data backup.db
  kontiki utl snapshot status backup.db";

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Check a stopped member or a snapshot file for damage, and summarize what it holds.
    ///
    /// DATA_DIR may also be a snapshot file. The command reads everything, and modifies nothing. It
    /// lists each problem with its file. Its summary gives the cluster and its founding, the last
    /// Raft entry, the revision and the number of keys that an export would save, and what is lost.
    /// For a damaged member, TMPDIR needs room for a copy of the data. The exit status is 0 if
    /// everything is intact, otherwise 1.
    #[command(verbatim_doc_comment, after_help = "Example:\n  kontiki utl verify /var/lib/kontiki/data")]
    Verify(member::DirArgs),

    /// Work with snapshot files that were saved from etcd or Kontiki.
    #[command(subcommand, verbatim_doc_comment, after_help = restore::EXAMPLES)]
    Snapshot(SnapshotCommand),

    /// Delete the files of etcd that an import has kept in the data directory of a stopped member.
    ///
    /// Kontiki does not need these files. A rollback does not need them either once the member has
    /// voted or followed a leader, and the command refuses until then. It first reads all of Kontiki's
    /// files, and deletes nothing if they are damaged or quarantined.
    #[command(verbatim_doc_comment, after_help = "Example:\n  kontiki utl delete-etcd-files /var/lib/etcd")]
    DeleteEtcdFiles(member::DirArgs),
}

#[derive(Debug, Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Create a data directory from a snapshot, for a member of a new cluster.
    ///
    /// The snapshot may come from etcd or from Kontiki, and the flags are those of etcdutl. To
    /// restore several members, restore the same file on each, with the same --initial-cluster and
    /// --initial-cluster-token. Existing data is never overwritten.
    ///
    /// --bump-revision is required, because a client that has seen a later revision than the new
    /// cluster has would miss changes. Give more than the number of revisions since the snapshot, or 0
    /// for a planned move. "kontiki recover" chooses the revision for you.
    #[command(verbatim_doc_comment, after_help = restore::EXAMPLES)]
    Restore(Box<restore::RestoreArgs>),

    /// Write a snapshot file from the data directory of a stopped member.
    ///
    /// Both etcd and Kontiki can restore the file. It includes every entry of the WAL, also those
    /// that the member did not know to be committed. The data directory is not modified.
    ///
    /// The exit status is 3 if a file was written that may lack data.
    #[command(verbatim_doc_comment, after_help = export::EXAMPLES)]
    Export(export::ExportArgs),

    /// Print the hash, revision, number of keys, size and storage version of a snapshot file.
    ///
    /// The numbers and formats are those of etcdutl. The command also verifies the SHA-256 hash at
    /// the end of the file. The exit status is 3 if there is none, as in a copy of member/snap/db.
    #[command(
        verbatim_doc_comment,
        after_help = "Example:\n  kontiki utl snapshot status backup.db -w table"
    )]
    Status(status::StatusArgs),
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum UtlError {
    #[error(transparent)]
    Restore(#[from] restore::RestoreError),
    #[error(transparent)]
    Verify(#[from] verify::VerifyError),
    #[error(transparent)]
    Export(#[from] export::ExportToolError),
    #[error(transparent)]
    Status(#[from] status::StatusError),
    #[error(transparent)]
    Import(#[from] migration::import::ImportError),
}

/// The text that a command prints, and how it has ended.
#[derive(Debug)]
struct ToolReport {
    text: String,
    outcome: Outcome,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    /// A command that only reads has found no damage. The text is its whole result.
    Intact,
    /// A check has found damage.
    Damaged,
    /// A command has written everything that was asked for.
    Done,
    /// The result lacks data, or a check could not be made.
    Partial,
}

impl From<String> for ToolReport {
    fn from(text: String) -> ToolReport {
        ToolReport { text, outcome: Outcome::Done }
    }
}

pub(crate) fn run(command: Command) -> Result<ExitCode, UtlError> {
    let report = match command {
        Command::Snapshot(SnapshotCommand::Restore(args)) => restore::run(&args)?.into(),
        Command::Snapshot(SnapshotCommand::Export(args)) => export::run(&args)?,
        Command::Snapshot(SnapshotCommand::Status(args)) => status::run(&args)?,
        Command::Verify(dirs) => verify::run(&dirs)?,
        Command::DeleteEtcdFiles(dirs) => import::delete_etcd_files(&dirs)?.into(),
    };
    let is_printed = print_report(&report.text);
    Ok(match report.outcome {
        Outcome::Intact => exit::success_if(is_printed),
        Outcome::Damaged => ExitCode::FAILURE,
        Outcome::Done => exit::complete_if(is_printed),
        Outcome::Partial => ExitCode::from(exit::PARTIAL),
    })
}
