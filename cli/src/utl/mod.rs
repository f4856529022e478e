//! `kontiki utl`: offline tools that work on a data directory while no server is running on it. The name
//! follows etcd's `etcdutl`.

mod restore;
mod wal;

use std::process::ExitCode;

use clap::Subcommand;

pub(crate) const EXAMPLES: &str = "\
Examples:
  kontiki utl wal check /var/lib/kontiki/data
  kontiki utl snapshot restore backup.db --data-dir /var/lib/kontiki/data";

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Check or repair the write-ahead log (WAL) of a stopped member.
    ///
    /// The name "log" is an alias of this command.
    #[command(subcommand, alias = "log", verbatim_doc_comment, after_help = wal::EXAMPLES)]
    Wal(wal::Command),

    /// Work with snapshot files that were saved from etcd or Kontiki.
    #[command(subcommand, verbatim_doc_comment, after_help = restore::EXAMPLES)]
    Snapshot(SnapshotCommand),
}

#[derive(Debug, Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Create a data directory from a snapshot, for a member of a new cluster.
    ///
    /// The snapshot may come from etcd or from Kontiki, and the flags are those of etcdutl. To
    /// restore several members, restore the same file on each, with the same --initial-cluster and
    /// --initial-cluster-token. Existing data is never overwritten.
    #[command(verbatim_doc_comment, after_help = restore::EXAMPLES)]
    Restore(Box<restore::RestoreArgs>),
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum UtlError {
    #[error(transparent)]
    Wal(#[from] wal::WalToolError),
    #[error(transparent)]
    Restore(#[from] restore::RestoreError),
}

pub(crate) fn run(command: Command) -> Result<ExitCode, UtlError> {
    let report = match command {
        Command::Wal(command) => wal::run(command)?,
        Command::Snapshot(SnapshotCommand::Restore(args)) => restore::run(&args)?,
    };
    print!("{report}");
    Ok(ExitCode::SUCCESS)
}
