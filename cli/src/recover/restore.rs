//! `kontiki recover restore`: replaces the data of the member on this host with that of a [`Plan`].
//!
//! The command changes nothing until the old member is locked and the plan's snapshot has passed every check. From then
//! on, no server starts on the directory until the restore is complete, and running the command again completes it.

use std::fs::File;
use std::path::{self, Path, PathBuf};

use clap::Args;
use datadir::member_dir;
use recovery::plan::{Plan, member_names};
use recovery::snapshot_file::read;
use recovery::source::{MemberExportError, last_write};
use server::config::Config;

use super::error::RecoverError;
use super::files::{JsonFile, PLAN_FILE, PLAN_SNAPSHOT, flags_of};
use super::old_data::{self, OldData};
use super::settings::{SettingsArgs, local_member};
use super::snapshot::{recorded_hash, with_database};
use super::{earlier, report, set_aside};
use crate::output::note;
use crate::owner::become_owner_of;
use crate::utl::export::{self, ExportToolError};
use crate::utl::member::StoppedMember;
use crate::utl::restore::{NewMember, RestoreError};

#[derive(Debug, Args)]
pub(crate) struct RestoreArgs {
    /// Directory that "kontiki recover plan" has written
    plan: PathBuf,

    #[command(flatten)]
    settings: SettingsArgs,
}

/// Restores the member, and returns the report to print.
pub(super) fn run(args: &RestoreArgs) -> Result<String, RecoverError> {
    let config = args.settings.load()?;
    if config.force_new_cluster {
        return Err(RecoverError::ForcedStart);
    }
    let plan_dir = path::absolute(&args.plan).map_err(RecoverError::io("find", &args.plan))?;
    let plan_path = args.plan.join(PLAN_FILE);
    let plan = Plan::read(&plan_path)?;
    let new_member = new_member(&plan, &plan_path, &config)?;
    let snapshot_path = args.plan.join(PLAN_SNAPSHOT);
    let snapshot = File::open(&snapshot_path).map_err(RecoverError::io("read", &snapshot_path))?;
    let wrong_snapshot = || RecoverError::WrongSnapshot {
        snapshot: snapshot_path.clone(),
        description: plan_path.display().to_string(),
    };
    if !recorded_hash(&snapshot).is_ok_and(|hash| hash == plan.sha256) {
        return Err(wrong_snapshot());
    }

    let mut old = old_data::open(&config)?;
    // A part of the files cannot be examined, and the run that began to move them has examined them all.
    let is_examined = set_aside::is_interrupted(&config.data_dir, config.wal_dir.as_deref());
    // The WAL may be elsewhere. The restore would then overlook its writes, and separate the member from it.
    if let Some(wal) = old_data::missing_wal(&config).filter(|_| !is_examined) {
        return Err(RecoverError::WalMissing { wal, member: member_dir(&config.data_dir) });
    }
    let mut old_revision = None;
    if let OldData::Readable(old) = &mut old {
        if old.member.dir.identity().cluster_id == new_member.cluster_id() {
            return Err(RecoverError::AlreadyRestored(config.data_dir));
        }
        if !is_examined {
            old_revision = check_writes(&mut old.member, &config.data_dir, &plan)?;
        }
    }
    let mut has_begun = false;
    let mut earlier_data = Vec::new();
    let result = new_member.replace(&snapshot, &snapshot_path, || {
        has_begun = true;
        for destination in set_aside::move_old_files(&config.data_dir, config.wal_dir.as_deref())? {
            note(format_args!("Moved the old files to {}.", destination.display()));
        }
        // The new member needs the lock of the WAL directory.
        drop(old);
        // The owner of the directory may not be allowed to read all old files.
        earlier_data = earlier::members(&config, plan_dir.parent().unwrap_or(&plan_dir));
        let member = member_dir(&config.data_dir);
        become_owner_of(&member).map(drop).map_err(RecoverError::io("act as the owner of", &member))
    });
    let mut report = result.map_err(|error| match error {
        error if has_begun => RecoverError::Unfinished(Box::new(error)),
        RecoverError::Restore(RestoreError::InvalidSnapshot(read::Error::HashMismatch { .. })) => {
            wrong_snapshot()
        }
        error => error,
    })?;
    report.extend(report::set_aside(&config.name, &earlier_data).map(|list| list + "\n"));
    if let Some(revision) = old_revision.filter(|revision| *revision >= plan.revision) {
        report += &format!(
            "An earlier restore had already given this member revision {revision}. If clients have connected since \
             then, restart them, because their watches would not notice this restore.\n"
        );
    }
    Ok(report)
}

/// Returns the member that `plan` makes of the one with the settings `config`.
fn new_member(plan: &Plan, plan_path: &Path, config: &Config) -> Result<NewMember, RecoverError> {
    if !plan.members.iter().any(|member| member.name == config.name) {
        return Err(RecoverError::NotInPlan {
            name: config.name.clone(),
            members: member_names(&plan.members),
        });
    }
    let bump = plan.bump().ok_or_else(|| RecoverError::Malformed {
        path: plan_path.to_owned(),
        format: Plan::FORMAT,
        reason: "its revision is not above that of its snapshot".into(),
    })?;
    let mut flags = flags_of(plan, &local_member(config));
    flags.push(format!("--data-dir={}", config.data_dir.display()));
    flags.extend(config.wal_dir.iter().map(|dir| format!("--wal-dir={}", dir.display())));
    let mut member = NewMember::from_flags(&flags, bump)?;
    member.quota_bytes = Some(config.quota_backend_bytes.unwrap_or(u64::MAX));
    Ok(member)
}

/// Checks that `old`, whose data directory is `data_dir`, has no later write than the sources of `plan`. Returns its
/// revision, if it has any data.
fn check_writes(old: &mut StoppedMember, data_dir: &Path, plan: &Plan) -> Result<Option<i64>, RecoverError> {
    let unknown = |error| RecoverError::UnknownRevision(data_dir.to_owned(), error);
    let revision = match export::preview(old, None) {
        Err(ExportToolError::Member(MemberExportError::NothingLeft(_))) => return Ok(None),
        result => result.map_err(unknown)?.revision.0,
    };
    if revision > plan.known_revision {
        // A restore raises the revision without a write, which only the rows show. The new data needs this room too.
        let member = old.dir.path().to_owned();
        let mut file = tempfile::tempfile_in(&member).map_err(RecoverError::io("write to", &member))?;
        export::preview(old, Some(&mut file)).map_err(unknown)?;
        let written = with_database(&file, |database| last_write(database, revision))
            .map_err(|error| RecoverError::Snapshot(member, error))?;
        if written > plan.known_revision {
            let known = plan.known_revision;
            return Err(RecoverError::UnseenWrites { data_dir: data_dir.to_owned(), written, known });
        }
    }
    Ok(Some(revision))
}
