//! `kontiki backup restore`, which builds a snapshot file and then does what `kontiki utl snapshot restore` does.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use ::backup::{Error, Rebuilt, RestorePoint, Time};
use clap::{ArgAction, Args, value_parser};

use super::{BackupError, print};
use crate::backup_source::{IdentityArgs, describe_choice, parse_to_time, restore_point, show_progress};
use crate::exit;
use crate::new_file::{self, NewFile};
use crate::output::note;
use crate::utl::restore::{NewMemberArgs, RestoreError};
use crate::utl::summary;

pub(super) const EXAMPLES: &str = "\
Examples:
  Restore the newest state as a single-member cluster:
    kontiki backup restore --from /mnt/backups/kontiki --data-dir /var/lib/kontiki/data \\
      --initial-cluster-token restore-1

  Restore the first of three members to a time:
    kontiki backup restore --from s3://backups/kontiki --to-time 2026-03-01T14:29:59Z \\
      --data-dir /var/lib/kontiki/data --name m1 --initial-advertise-peer-urls http://10.0.0.1:2380 \\
      --initial-cluster m1=http://10.0.0.1:2380,m2=http://10.0.0.2:2380,m3=http://10.0.0.3:2380 \\
      --initial-cluster-token restore-1

  Write a snapshot file that etcd can restore too:
    kontiki backup restore --from s3://backups/kontiki --to-revision 4711 --snapshot-file 4711.db

For every new cluster, choose a token that the old one has never had, and use it on all members.";

#[derive(Debug, Args)]
pub(crate) struct RestoreArgs {
    /// Directory or s3://BUCKET/PREFIX that holds the backup
    #[arg(long, value_name = "URL")]
    from: String,

    #[command(flatten)]
    identities: IdentityArgs,

    /// Restore exactly this revision
    #[arg(long, value_name = "N", value_parser = value_parser!(i64).range(1..), group = "point")]
    to_revision: Option<i64>,

    /// Restore no write after this time: 2026-03-01T14:29:59Z, "2026-03-01 15:29:59" (local) or "5m ago"
    #[arg(long, value_name = "TIME", value_parser = parse_to_time, group = "point")]
    to_time: Option<Time>,

    /// Use only this chain, as numbered by "kontiki backup list"
    #[arg(long, value_name = "N")]
    chain: Option<u32>,

    /// Write an etcd snapshot to this new file and summarize it, instead of creating a data directory
    #[arg(long, value_name = "FILE", conflicts_with = "NewMemberArgs")]
    snapshot_file: Option<PathBuf>,

    /// Replace the file of --snapshot-file if it exists
    #[arg(long, requires = "snapshot_file", conflicts_with = "NewMemberArgs")]
    overwrite: bool,

    /// Start far above every revision that the backup has seen, and mark all earlier ones as compacted
    /// (default: true, unless --bump-revision is given)
    #[arg(long, value_name = "BOOL", action = ArgAction::Set, num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true", hide_possible_values = true)]
    #[arg(conflicts_with = "snapshot_file")]
    auto_bump_revision: Option<bool>,

    /// Exit with status 0 even if the backup lacks the last change of users or roles before the point
    #[arg(long)]
    allow_older_users: bool,

    #[command(flatten)]
    member: NewMemberArgs,
}

impl RestoreArgs {
    /// Returns the message for a conflict that depends on the value of a flag, which `clap` cannot check. The Helm chart
    /// gives `--auto-bump-revision=false` together with the operator's `--bump-revision`.
    pub(crate) fn usage_error(&self) -> Option<&'static str> {
        let conflicts = self.auto_bump_revision == Some(true) && self.member.bump_revision.is_some();
        conflicts.then_some("--auto-bump-revision cannot be used with --bump-revision. Leave out one of them")
    }

    fn bumps_automatically(&self) -> bool {
        self.auto_bump_revision.unwrap_or(self.member.bump_revision.is_none())
    }
}

pub(super) fn run(args: &RestoreArgs) -> Result<ExitCode, BackupError> {
    let Rebuilt { chain, revision, may_lack_writes, is_outdated, may_have_older_users, .. } = restore(args)?;
    let point = format!("--chain {chain} --to-revision {revision}");
    let (missing, flags) =
        match (may_lack_writes || is_outdated, may_have_older_users && !args.allow_older_users) {
            (false, false) => return Ok(ExitCode::SUCCESS),
            (true, false) => ("writes that you have asked for", point),
            (false, true) => ("a change of users or roles", "--allow-older-users".to_owned()),
            (true, true) => ("writes and a change of users or roles", point + " --allow-older-users"),
        };
    note(format_args!(
        "error: the result is usable, but may lack {missing}, as the warning above says. With {flags}, the same \
         restore exits with status 0"
    ));
    Ok(ExitCode::from(exit::PARTIAL))
}

fn restore(args: &RestoreArgs) -> Result<Rebuilt, BackupError> {
    if let Some(path) = &args.snapshot_file {
        return write_snapshot(args, path);
    }
    let mut member = args.member.check()?;
    let file = tempfile::tempfile().map_err(Error::TemporaryFile)?;
    let rebuilt = rebuild(args, &file, |error| Error::TemporaryFile(error).into())?;
    if rebuilt.cluster_ids.contains(&member.cluster_id()) {
        note(format_args!(
            "warning: The restored cluster gets the ID {:x}, which a cluster in the backup has too, so the ID does \
             not keep old members out. To avoid that, restore every member with a new --initial-cluster-token.",
            member.cluster_id()
        ));
    }
    let is_automatic = args.bumps_automatically();
    if is_automatic {
        member.bump_revision = rebuilt.safe_bump();
        let highest = rebuilt.highest_revision;
        print(format_args!("Raising the revision far above {highest}, which is the highest in the backup."))?;
    }
    let (bump, highest) = (member.bump_revision, rebuilt.highest_revision);
    let start = rebuilt.last_row_revision.saturating_add(bump);
    if bump > 0 && start <= highest {
        return Err(BackupError::BumpTooSmall { start, highest });
    }
    let cluster_id = member.cluster_id();
    note("Writing the data directory...");
    print(member.restore(&file, Path::new(&args.from), false)?.trim_end())?;
    if rebuilt.cluster_ids.last() != Some(&cluster_id) {
        print(format_args!(
            "To back up the restored cluster to the same target, add --new-cluster-id={cluster_id:x} to \
             `kontiki backup run`."
        ))?;
    }
    if args.to_revision.is_none() || is_automatic {
        let point = match rebuilt.same_point {
            RestorePoint::Time(time) => format!("--to-time {time}"),
            _ => format!("--to-revision {}", rebuilt.revision),
        };
        let bump = format!("--bump-revision {bump}{}", if bump > 0 { " --mark-compacted" } else { "" });
        let chain = rebuilt.chain;
        print(format_args!(
            "To restore the same state on other members, use --chain {chain} {point} {bump}."
        ))?;
    }
    Ok(rebuilt)
}

fn write_snapshot(args: &RestoreArgs, path: &Path) -> Result<Rebuilt, BackupError> {
    let file = NewFile::create(path, args.overwrite)?;
    new_file::remove_if_interrupted(vec![file.temporary_path()]);
    let rebuilt = rebuild(args, file.file(), |error| file.error(error).into())?;
    let summary = summary::of_rebuilt(file.file(), &rebuilt).map_err(RestoreError::from)?;
    file.finish()?;
    print(format_args!("Saved revision {} as {}.\n{summary}", rebuilt.revision, path.display()))?;
    print(format_args!(
        "Clients may have seen revision {}. To start above it, restore the file with --bump-revision {} \
         --mark-compacted.",
        rebuilt.highest_revision,
        rebuilt.safe_bump()
    ))?;
    Ok(rebuilt)
}

/// Writes the chosen state to `file` as a snapshot, and says what was chosen. `failure` describes an error of `file`.
fn rebuild(
    args: &RestoreArgs,
    file: &File,
    failure: impl Fn(io::Error) -> BackupError,
) -> Result<Rebuilt, BackupError> {
    let point = restore_point(args.to_revision, args.to_time)?;
    let target = args.identities.open(&args.from)?;
    let rebuilt = client::block_on(::backup::rebuild(&target, point, args.chain, file, &mut show_progress()));
    let rebuilt = rebuilt.map_err(|error| match error {
        Error::Output(error) => failure(error),
        error => error.into(),
    })?;
    print(describe_choice(&rebuilt))?;
    for warning in rebuilt.warnings.iter().chain(&rebuilt.member_warnings) {
        note(format_args!("warning: {warning}"));
    }
    Ok(rebuilt)
}

#[cfg(test)]
mod tests {
    use clap::error::ErrorKind;

    use crate::tests::parse_line;
    use crate::{Command, backup};

    #[test]
    fn revision_is_raised_unless_the_operator_has_chosen_otherwise() {
        for (flags, expected) in [
            ("", true),
            ("--to-revision 5", true),
            ("--auto-bump-revision", true),
            ("--auto-bump-revision=false", false),
            ("--bump-revision 0", false),
            ("--bump-revision 9 --mark-compacted", false),
            ("--auto-bump-revision=false --bump-revision 9 --mark-compacted", false),
        ] {
            match parse_line(&format!("backup restore --from x {flags}")).expect(flags) {
                Command::Backup(backup::Command::Restore(args)) => {
                    assert_eq!(args.bumps_automatically(), expected, "{flags}")
                }
                other => panic!("{other:?}"),
            }
        }
    }

    #[test]
    fn flags_that_contradict_each_other_are_rejected() {
        for flags in [
            "--to-revision 5 --to-time 2026-03-01",
            "--snapshot-file a --data-dir b",
            "--auto-bump-revision --bump-revision 9",
            "--auto-bump-revision --bump-revision 0",
        ] {
            let error = parse_line(&format!("backup restore --from x {flags}")).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::ArgumentConflict, "{flags}");
        }
    }
}
