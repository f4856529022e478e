//! The flags of `kontiki undo`, which become a [`Request`].
//!
//! `kontiki backup restore --into-cluster` is an older form of the command. It still works, but the help omits it.

use std::path::Path;
use std::process::ExitCode;

use ::backup::{RestorePoint, Time};
use clap::{Arg, Args, value_parser};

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

/// The arguments of `kontiki backup restore` for a data directory or a file, which always gets all keys.
const OTHER_DESTINATIONS: [&str; 3] = ["NewMemberArgs", "snapshot_file", "auto_bump_revision"];

#[derive(Debug, Args)]
#[command(mut_group("selected", |group| group.required(true)))]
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

#[derive(Debug, Args)]
#[command(next_help_heading = INTO_CLUSTER_HEADING)]
#[command(mut_args(hide_if_for_cluster))]
#[command(mut_group("Selection", |flags| flags.requires("into_cluster").conflicts_with_all(OTHER_DESTINATIONS)))]
#[command(mut_group("Options", |flags| flags.requires("into_cluster").conflicts_with_all(OTHER_DESTINATIONS)))]
pub(crate) struct IntoClusterArgs {
    /// Write the selected keys to the cluster at --endpoints, instead of creating a data directory
    #[arg(long, requires = "selected", conflicts_with_all = OTHER_DESTINATIONS)]
    pub(crate) into_cluster: bool,

    #[command(flatten)]
    selection: Selection,

    #[command(flatten)]
    options: Options,

    #[command(flatten)]
    connection: ConnectionArgs,
}

impl IntoClusterArgs {
    /// Sets the selected keys back to `point` of the backup at `url`.
    pub(crate) fn run(
        &self,
        url: &str,
        identities: &IdentityArgs,
        chain: Option<u32>,
        point: RestorePoint,
    ) -> Result<ExitCode, UndoError> {
        let IntoClusterArgs { selection, connection, .. } = self;
        let source = Source::Backup { url, identities, chain };
        Request { source, point: Some(point), deleted_at: None, selection, options: self.options, connection }
            .run()
    }
}

const INTO_CLUSTER_HEADING: &str = "Restore into a running cluster";

/// Hides the flags of [`IntoClusterArgs`], which include those of the connection.
fn hide_if_for_cluster(flag: Arg) -> Arg {
    let is_for_cluster = matches!(flag.get_help_heading(), Some(INTO_CLUSTER_HEADING | "Connection"));
    if is_for_cluster { flag.hide(true) } else { flag }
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
        ] {
            assert!(!is_valid(&format!("--prefix a {flags}")), "{flags}");
        }
    }

    #[test]
    fn no_flag_is_ignored_and_the_keys_have_no_default() {
        let is_valid = |flags: &str| parse_line(&format!("backup restore --from x {flags}")).is_ok();
        assert!(is_valid("--into-cluster --to-revision 5 --prefix a --prefix b --exact-key c"));
        assert!(is_valid("--into-cluster --prefix a"));
        for flags in ["--to-revision 5", "--to-revision 5 --prefix="] {
            assert!(!is_valid(&format!("--into-cluster {flags}")), "{flags}");
        }
        for flag in
            ["--prefix a", "--kubernetes-namespace a", "--dry-run", "--ignore-quota", "--into-cluster"]
        {
            for other in ["", "--data-dir d", "--snapshot-file f", "--auto-bump-revision"] {
                assert!(!is_valid(&format!("--to-revision 5 {flag} {other}")), "{flag} {other}");
            }
        }
    }
}
