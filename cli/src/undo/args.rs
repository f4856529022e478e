//! The flags of `kontiki undo`, which become a [`Request`].

use std::path::Path;
use std::process::ExitCode;

use ::backup::{RestorePoint, Time};
use clap::{Args, value_parser};

use super::Request;
use super::deletions::Choice;
use super::error::UndoError;
use super::plan::Options;
use super::selection::Selection;
use super::source::Source;
use crate::backup_source::{IdentityArgs, parse_to_time, restore_point};
use crate::connection::ConnectionArgs;

pub(crate) const EXAMPLES: &str = "\
Examples:
  List the deletions under a prefix, and choose the ones to undo:
    kontiki undo --prefix /app/

  Do the same after the history has been compacted:
    kontiki undo --prefix /app/ --from s3://backups/kontiki
    kontiki undo --prefix /app/ --from nightly.db

  Undo a range of deletions in a script:
    kontiki undo --prefix /app/ --deleted-at 4711-4750 --yes

  Get a deleted Kubernetes namespace back:
    kontiki undo --kubernetes-namespace shop

  Get an overwritten value back:
    kontiki undo --exact-key /app/config --to-revision 4710";

#[derive(Debug, Args)]
#[command(mut_arg("delete_new_keys", |flag| flag.requires("point")))]
pub(crate) struct UndoArgs {
    #[command(flatten)]
    selection: Selection,

    /// Read this snapshot file, or the backup in this directory or s3://BUCKET/PREFIX, instead of the
    /// cluster's history
    #[arg(long, value_name = "SOURCE")]
    from: Option<String>,

    #[command(flatten)]
    identities: IdentityArgs,

    /// Read this chain of the backup, as numbered by "kontiki backup list"
    #[arg(long, value_name = "N", requires = "from")]
    chain: Option<u32>,

    /// Accept a snapshot file without a valid hash, such as a copy of etcd's member/snap/db
    #[arg(long, requires = "from")]
    skip_hash_check: bool,

    /// Undo the deletions at these revisions: N, FIRST-LAST, FIRST- or all
    #[arg(long, value_name = "REVISIONS", conflicts_with_all = ["point", "delete_new_keys"])]
    deleted_at: Option<Choice>,

    /// Set the keys back to this revision, which overwrites newer values
    #[arg(long, value_name = "N", value_parser = value_parser!(i64).range(1..), group = "point")]
    to_revision: Option<i64>,

    /// Set the keys back to this time of a backup: 2026-03-01T14:29:59Z, "2026-03-01 15:29:59" (local) or "5m ago"
    #[arg(long, value_name = "TIME", value_parser = parse_to_time, group = "point")]
    to_time: Option<Time>,

    #[command(flatten)]
    options: Options,

    #[command(flatten)]
    connection: ConnectionArgs,
}

impl UndoArgs {
    fn source(&self) -> Result<Source<'_>, UndoError> {
        match self.from.as_deref() {
            Some(url) if url.contains("://") || Path::new(url).is_dir() => {
                Ok(Source::Backup { url, identities: &self.identities, chain: self.chain })
            }
            _ if self.to_time.is_some() => Err(UndoError::NoTimes),
            _ if self.chain.is_some() => Err(UndoError::NoChains),
            Some(path) => {
                Ok(Source::Snapshot { path: Path::new(path), skip_hash_check: self.skip_hash_check })
            }
            None => Ok(Source::Cluster),
        }
    }
}

pub(crate) fn run(args: &UndoArgs) -> Result<ExitCode, UndoError> {
    let UndoArgs { selection, connection, .. } = args;
    Request {
        source: args.source()?,
        point: Some(restore_point(args.to_revision, args.to_time)?)
            .filter(|point| *point != RestorePoint::Latest),
        deleted_at: args.deleted_at,
        selection,
        options: args.options,
        connection,
    }
    .run()
}

#[cfg(test)]
mod tests {
    use crate::tests::parse_line;

    #[test]
    fn undo_needs_keys_and_takes_either_deletions_or_a_point() {
        let is_valid = |flags: &str| parse_line(&format!("undo {flags}")).is_ok();
        for flags in ["", "--deleted-at 5-", "--to-revision 5 --delete-new-keys", "--from x --chain 1"] {
            assert!(is_valid(&format!("--prefix a {flags}")), "{flags}");
            assert!(!is_valid(flags), "{flags}");
        }
        for flags in [
            "--deleted-at 5 --to-revision 4",
            "--deleted-at 5 --delete-new-keys",
            "--delete-new-keys",
            "--chain 1",
            "--identity file",
            "--prefix=",
        ] {
            assert!(!is_valid(&format!("--prefix a {flags}")), "{flags}");
        }
    }
}
