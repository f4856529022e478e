//! `kontiki backup restore`, which builds a snapshot file and then does what `kontiki utl snapshot restore` does.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use ::backup::{Error, Rebuilt, RestorePoint, Time};
use clap::{ArgAction, Args, value_parser};
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;

use super::{BackupError, IdentityArgs, print, show_progress};
use crate::exit;
use crate::new_file::{self, NewFile};
use crate::output::note;
use crate::undo::{self, IntoClusterArgs};
use crate::utl::restore::{NewMemberArgs, RestoreError};
use crate::utl::summary::SourceSummary;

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

  Set one prefix of a running cluster back:
    kontiki backup restore --from s3://backups/kontiki --to-time 2026-03-01T14:29:59Z \\
      --into-cluster --prefix /app/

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
    #[arg(long, value_name = "TIME", value_parser = |text: &str| parse_time(text, Time::now(), TimeZone::system()))]
    #[arg(group = "point")]
    to_time: Option<Time>,

    /// Use only this chain, as numbered by "kontiki backup list"
    #[arg(long, value_name = "N")]
    chain: Option<u32>,

    /// Write an etcd snapshot to this new file and summarize it, instead of creating a data directory
    #[arg(long, value_name = "FILE", conflicts_with = "NewMemberArgs")]
    snapshot_file: Option<PathBuf>,

    /// Replace the file of --snapshot-file if it exists
    #[arg(long, requires = "snapshot_file", conflicts_with_all = ["NewMemberArgs", "into_cluster"])]
    overwrite: bool,

    /// Start far above every revision that the backup has seen, and mark all earlier ones as compacted
    /// (default: true for the data of Kubernetes)
    #[arg(long, value_name = "BOOL", action = ArgAction::Set, num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true", hide_possible_values = true)]
    #[arg(conflicts_with_all = ["bump_revision", "mark_compacted", "snapshot_file"])]
    auto_bump_revision: Option<bool>,

    /// Exit with status 0 even if the backup lacks the last change of users or roles before the point
    #[arg(long, conflicts_with = "into_cluster")]
    allow_older_users: bool,

    #[command(flatten)]
    member: NewMemberArgs,

    #[command(flatten)]
    live: IntoClusterArgs,
}

pub(super) fn run(args: &RestoreArgs) -> Result<ExitCode, BackupError> {
    if args.live.into_cluster {
        return undo::run(&args.live, |file| rebuild(args, file, |error| Error::TemporaryFile(error).into()));
    }
    let Rebuilt { chain, revision, may_lack_writes, is_outdated, may_have_older_users, .. } =
        restore_all_keys(args)?;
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

fn restore_all_keys(args: &RestoreArgs) -> Result<Rebuilt, BackupError> {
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
    let is_automatic = member.bump_revision == 0 && args.auto_bump_revision.unwrap_or(rebuilt.is_kubernetes);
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
        let bump =
            if is_automatic { format!(" --bump-revision {bump} --mark-compacted") } else { String::new() };
        let chain = rebuilt.chain;
        print(format_args!(
            "To restore the same state on other members, use --chain {chain} {point}{bump}."
        ))?;
    }
    Ok(rebuilt)
}

fn write_snapshot(args: &RestoreArgs, path: &Path) -> Result<Rebuilt, BackupError> {
    let file = NewFile::create(path, args.overwrite)?;
    new_file::remove_if_interrupted(vec![file.temporary_path()]);
    let rebuilt = rebuild(args, file.file(), |error| file.error(error).into())?;
    let len = file.file().metadata().map_err(|error| file.error(error))?.len();
    let summary = SourceSummary::of_rebuilt(file.file(), len, &rebuilt).map_err(RestoreError::from)?;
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
    let point = match (args.to_revision, args.to_time) {
        (Some(revision), _) => RestorePoint::Revision(revision),
        (None, Some(time)) if time > Time::now() => return Err(BackupError::FutureTime(time)),
        (None, Some(time)) => RestorePoint::Time(time),
        (None, None) => RestorePoint::Latest,
    };
    let target = args.identities.open(&args.from)?;
    let rebuilt = client::block_on(::backup::rebuild(&target, point, args.chain, file, &mut show_progress()));
    let rebuilt = rebuilt.map_err(|error| match error {
        Error::Output(error) => failure(error),
        error => error.into(),
    })?;
    let Rebuilt { chain, revision, time, warnings, .. } = &rebuilt;
    print(format_args!("Chose revision {revision} of chain {chain}, which the backup received at {time}."))?;
    for warning in warnings.iter().chain(rebuilt.member_warnings.iter().filter(|_| !args.live.into_cluster)) {
        note(format_args!("warning: {warning}"));
    }
    Ok(rebuilt)
}

/// The reason why a point in time cannot be parsed.
#[derive(Debug, PartialEq, thiserror::Error)]
pub(crate) enum TimeError {
    #[error(transparent)]
    Duration(#[from] humantime::DurationError),
    #[error("expected a time such as 2026-03-01T14:29:59Z, \"2026-03-01 15:29:59\" or \"5m ago\"")]
    Syntax,
    #[error("the local clock skipped or repeated this time; add the offset from UTC, such as +01:00")]
    Ambiguous,
}

/// Parses a time with an offset, a date and time in `zone`, or a duration before `now`. It rounds down.
pub(crate) fn parse_time(text: &str, now: Time, zone: TimeZone) -> Result<Time, TimeError> {
    if let Some(duration) = text.strip_suffix(" ago") {
        return Ok(now.minus(humantime::parse_duration(duration)?));
    }
    // `date --rfc-3339` and `date '+%F %T %z'` are accepted too.
    let timestamp = match text.parse().or_else(|_| Timestamp::strptime("%F %T %z", text)) {
        Ok(timestamp) => timestamp,
        Err(_) => {
            let local: DateTime = text.parse().map_err(|_| TimeError::Syntax)?;
            zone.to_ambiguous_timestamp(local).unambiguous().map_err(|_| TimeError::Ambiguous)?
        }
    };
    Ok(Time(timestamp.as_millisecond()))
}

#[cfg(test)]
mod tests {
    use clap::error::ErrorKind;

    use super::*;
    use crate::tests::parse_line;

    #[test]
    fn times_are_parsed_in_each_format_and_ambiguous_ones_are_rejected() {
        let zone = TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
        let expected = Time(1_772_375_399_000);
        let parse = |text| parse_time(text, Time(expected.0 + 300_000), zone.clone());
        for text in [
            "2026-03-01T14:29:59Z",
            "2026-03-01T14:29:59.0009Z",
            "2026-03-01 16:29:59+02:00",
            "2026-03-01 16:29:59 +0200",
            "2026-03-01 15:29:59",
            "5m ago",
        ] {
            assert_eq!(parse(text), Ok(expected), "{text}");
        }
        for text in ["", "yesterday", "5 ago", "2026-10-25 02:30:00", "2026-03-29 02:30:00"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn flags_that_contradict_each_other_are_rejected() {
        for flags in [
            "--to-revision 5 --to-time 2026-03-01",
            "--snapshot-file a --data-dir b",
            "--auto-bump-revision --bump-revision 9",
        ] {
            let error = parse_line(&format!("backup restore --from x {flags}")).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::ArgumentConflict, "{flags}");
        }
    }
}
