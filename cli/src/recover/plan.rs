//! `kontiki recover plan`: shows the choice of a source, and writes the [`Plan`] once the operator has confirmed it.

use std::cell::RefCell;
use std::fs::File;
use std::io::{self, Seek};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use ::backup::{RestorePoint, Time};
use clap::{Args, value_parser};
use recovery::plan::{Limits, Plan, PlanOptions, Proposal, foundings, propose};
use recovery::snapshot_file::read::check_hash;
use recovery::source::Source;

use super::error::RecoverError;
use super::files::{JsonFile, PLAN_FILE, PLAN_SNAPSHOT, create_directory, flags_of};
use super::gather::{Gathered, Location};
use super::report;
use super::snapshot::recorded_hash;
use crate::backup_source::{parse_to_time, restore_point};
use crate::confirm::confirm;
use crate::new_file::{NewFile, NewFileError, remove_if_interrupted};
use crate::output::{Progress, note, print_line};
use crate::utl::restore::NewMember;

#[derive(Debug, Args)]
pub(crate) struct PlanArgs {
    /// A member's summary, a snapshot file, or the directory or s3://BUCKET/PREFIX of a backup
    #[arg(value_name = "SOURCE", required = true)]
    sources: Vec<String>,

    /// Directory in which to write the plan and its snapshot; it is created if necessary
    #[arg(long, value_name = "PLAN")]
    out: PathBuf,

    /// Leave this member out of the new cluster; may be repeated
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    gone: Vec<String>,

    /// Restore the newest source of this founding, if the sources have several
    #[arg(long, value_name = "ID")]
    founding: Option<String>,

    /// Restore this source of the table instead of the newest
    #[arg(long, value_name = "NAME")]
    source: Option<String>,

    /// Restore exactly this revision from a backup
    #[arg(long, value_name = "N", value_parser = value_parser!(i64).range(1..), conflicts_with = "to_time")]
    to_revision: Option<i64>,

    /// Restore a backup without the writes after this time, such as 2026-03-01T14:29:59Z or "5m ago"
    #[arg(long, value_name = "TIME", value_parser = parse_to_time)]
    to_time: Option<Time>,

    /// Decrypt the backups with the private keys in this file from age-keygen; may be repeated
    #[arg(long, value_name = "FILE")]
    identity: Vec<PathBuf>,

    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,

    /// Replace an earlier plan and its copy of its source
    #[arg(long)]
    overwrite: bool,
}

/// Writes the plan, and returns the report to print.
pub(super) fn run(args: &PlanArgs) -> Result<String, RecoverError> {
    for name in [PLAN_FILE, PLAN_SNAPSHOT] {
        NewFile::check(&args.out.join(name), args.overwrite).map_err(|error| match error {
            NewFileError::Exists(path) => RecoverError::PlanExists(path),
            error => error.into(),
        })?;
    }
    let point = restore_point(args.to_revision, args.to_time)?;
    let gathered = Gathered::read(&args.sources, point, &args.identity)?;
    let findings = &gathered.findings;
    show(&report::sources(&gathered))?;
    gathered.missing_wals.iter().try_for_each(|(name, wal)| show(&report::missing_wal(name, wal)))?;
    for (name, earlier) in &findings.set_aside {
        report::set_aside(name, earlier).iter().try_for_each(|list| show(list))?;
    }
    let foundings = foundings(&findings.sources);
    if foundings.len() > 1 {
        foundings.iter().try_for_each(|founding| show(&report::founding(founding)))?;
    }

    let limits = Limits {
        founding: args.founding.as_deref(),
        source: args.source.as_deref(),
        is_earlier_point: point != RestorePoint::Latest,
    };
    let options = PlanOptions {
        limits,
        gone: &args.gone,
        replaced_revision: Plan::read(&args.out.join(PLAN_FILE)).map_or(0, |replaced| replaced.revision),
        nonce: u64::from_le_bytes(server::lifecycle::random()),
    };
    let Proposal { plan, choice, membership, .. } = propose(findings, &options)?;
    let location = gathered.location(choice.source);
    let received = match location {
        Location::Backup { time, .. } => Some(*time),
        Location::Member(_) | Location::Snapshot(_) => None,
    };
    show(&report::recommendation(&choice, limits, received))?;
    if plan.losses.is_empty() {
        show("This loses nothing that a member or another source has.")?;
    } else {
        show(&report::paragraph("This loses:", &plan.losses))?;
    }
    show(&report::new_cluster(&membership, plan.revision))?;
    if !findings.sources.iter().any(|source| source.is_member() && !source.contents.is_empty()) {
        show(report::UNKNOWN_REVISION)?;
    }

    let first_member = NewMember::from_flags(&flags_of(&plan, &plan.members[0]), 0);
    let cluster_id = first_member.map_err(RecoverError::InvalidMembers)?.cluster_id();
    let snapshot = open_snapshot(choice.source, location)?;
    if !args.yes {
        confirm("Write this plan?")?;
    }
    create_directory(&args.out)?;
    copy_snapshot(snapshot, Path::new(&plan.source), &args.out.join(PLAN_SNAPSHOT), args.overwrite)?;
    plan.write(NewFile::create(&args.out.join(PLAN_FILE), args.overwrite)?)?;
    Ok(format!(
        "Wrote the plan for cluster {cluster_id:x} to {}.\n\
         Copy that directory to every host, and run `kontiki recover restore` there.\n\
         To continue a backup afterwards, add --new-cluster-id={cluster_id:x} to `kontiki backup run`.\n",
        args.out.display()
    ))
}

/// Prints a paragraph. The operator must be able to read it before confirming, so a failure ends the command.
fn show(paragraph: &str) -> Result<(), RecoverError> {
    print_line(format_args!("{paragraph}\n"))
        .map_err(RecoverError::io("write to", Path::new("standard output")))
}

/// Opens the snapshot of `source`, and checks that it is the one that was ranked.
fn open_snapshot(source: &Source, location: &Location) -> Result<File, RecoverError> {
    let (opened, path) = match location {
        Location::Member(path) if !path.exists() => {
            return Err(RecoverError::ExportMissing { name: source.name.clone(), path: path.clone() });
        }
        Location::Member(path) | Location::Snapshot(path) => (File::open(path), path.as_path()),
        Location::Backup { file, .. } => (file.try_clone(), Path::new(&source.name)),
    };
    let file = opened.map_err(RecoverError::io("read", path))?;
    if recorded_hash(&file).is_ok_and(|hash| hash == source.contents.sha256) {
        return Ok(file);
    }
    let description = format!("the summary of {}", source.name);
    Err(RecoverError::WrongSnapshot { snapshot: path.to_owned(), description })
}

/// Copies `snapshot`, which is called `name`, to the new file `path`, and verifies the hash of the copy.
fn copy_snapshot(mut snapshot: File, name: &Path, path: &Path, overwrite: bool) -> Result<(), RecoverError> {
    let copy = NewFile::create(path, overwrite)?;
    remove_if_interrupted(vec![copy.temporary_path()]);
    note("Copying the snapshot...");
    snapshot.rewind().map_err(RecoverError::io("read", name))?;
    let len = io::copy(&mut snapshot, &mut copy.file()).map_err(|error| copy.error(error))?;
    let progress = RefCell::new(Progress::new("Verifying the hash"));
    let read_at = |buffer: &mut [u8], offset: u64| {
        progress.borrow_mut().update(offset, len);
        copy.file().read_exact_at(buffer, offset)
    };
    check_hash(&read_at, len).map_err(|error| RecoverError::Snapshot(name.to_owned(), error))?;
    Ok(copy.finish()?)
}
