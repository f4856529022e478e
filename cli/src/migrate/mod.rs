//! `kontiki migrate`: the commands that run beside a serving etcd member before it is switched to Kontiki, and the
//! rollback to etcd.

mod check;
mod prepare;
mod rollback;

use std::process::ExitCode;

use clap::Subcommand;

pub(crate) const EXAMPLES: &str = "\
Examples:
  kontiki migrate prepare --follow --config-file /etc/etcd/etcd.yaml
  kontiki migrate check --config-file /etc/etcd/etcd.yaml
  kontiki migrate rollback --etcd-version 3.7 --dry-run --config-file /etc/etcd/etcd.yaml";

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Rehearse beside a serving etcd member, and prepare its store for a short switch.
    ///
    /// Run the command on every node, with etcd's flags, ETCD_* variables or --config-file. It builds
    /// Kontiki's store from etcd's database, applies the entries of etcd's WAL to it, and compares the
    /// result with etcd's. Run again, it applies only the new entries. When Kontiki starts on the data
    /// directory, it stops the command and takes the store over.
    ///
    /// The command only reads etcd's files, and contacts no member. It works for a part of the time
    /// only, and can be killed at any moment. Its files are in member/prepared. It removes them before
    /// the free space falls below the size of etcd's database plus 256 MiB.
    ///
    /// The exit status is 1 if the store differs from etcd's database, or has not been prepared.
    #[command(verbatim_doc_comment, after_help = prepare::EXAMPLES)]
    Prepare(prepare::PrepareArgs),

    /// Check whether an etcd member can be switched to Kontiki, while etcd is still serving.
    ///
    /// Run the command on every node, with etcd's flags, ETCD_* variables or --config-file, and with
    /// its proxy variables. It checks the flags, etcd's version, the WAL, the whole database, the quota,
    /// the free space and the file system. It also contacts every member at its peer URL, checks the
    /// quorum, and warns about HTTP proxies. It fails if a rehearsal has found a difference. It changes
    /// nothing and takes no lock.
    ///
    /// The exit status is 1 if a check fails, and otherwise 3 if one could not be made.
    #[command(verbatim_doc_comment, after_help = check::EXAMPLES)]
    Check(check::CheckArgs),

    /// Give the data directory of a stopped member to etcd.
    ///
    /// Run the command for every member, with its flags, ETCD_* variables or --config-file. It checks
    /// the free space and etcd's quota, and prints the flags to change. It then writes etcd's files
    /// with the same IDs, data and Raft log, and moves Kontiki's files to member/kontiki.N. An
    /// imported member that has never voted or followed a leader gets etcd's own files back instead,
    /// and needs no --etcd-version. If the command is interrupted, run it again.
    #[command(verbatim_doc_comment, after_help = rollback::EXAMPLES)]
    Rollback(rollback::RollbackArgs),
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum MigrateError {
    #[error(transparent)]
    Prepare(#[from] prepare::PrepareToolError),
    #[error(transparent)]
    Check(#[from] check::LogError),
    #[error(transparent)]
    Rollback(#[from] rollback::RollbackToolError),
}

pub(crate) fn run(command: Command) -> Result<ExitCode, MigrateError> {
    match command {
        Command::Prepare(args) => Ok(prepare::run(args)?),
        Command::Check(args) => Ok(check::run(args)?),
        Command::Rollback(args) => Ok(rollback::run(args)?),
    }
}
