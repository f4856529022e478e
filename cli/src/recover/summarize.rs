//! `kontiki recover summarize`: exports the member on this host, and writes its [`Summary`].
//!
//! The export is made at once, although only one member's will be used. The summary can therefore record its hash, and
//! the operator runs the same commands on every host, whichever member is the newest.

use std::fs::File;
use std::path::{self, Path, PathBuf};

use clap::Args;
use recovery::source::{MemberExportError, WAL_DAMAGED};
use storage::disk::{Disk, FileName};

use super::error::RecoverError;
use super::files::{Data, JsonFile, Summary, create_directory, export_path};
use super::old_data::{self, OldData};
use super::settings::{SettingsArgs, local_member};
use super::snapshot::{self, modified_ms};
use super::{earlier, report, set_aside};
use crate::new_file::{NewFile, NewFileError};
use crate::output::note;
use crate::utl::export::{self, ExportToolError};
use crate::utl::member::StoppedMember;

#[derive(Debug, Args)]
pub(crate) struct SummarizeArgs {
    #[command(flatten)]
    settings: SettingsArgs,

    /// Directory in which to write NAME.summary and NAME.db; it is created if necessary
    #[arg(long, value_name = "DIR")]
    out: PathBuf,

    /// Replace an earlier summary; its export is kept as NAME.earlier-N.db if the new one differs
    #[arg(long)]
    overwrite: bool,
}

/// Writes the files, and returns the report to print.
pub(super) fn run(args: &SummarizeArgs) -> Result<String, RecoverError> {
    let config = args.settings.load()?;
    if set_aside::is_interrupted(&config.data_dir, config.wal_dir.as_deref()) {
        return Err(RecoverError::InterruptedMove(config.data_dir));
    }
    // The summary has commands that name this directory, and they must work wherever they are run.
    let out = path::absolute(&args.out).map_err(RecoverError::io("find", &args.out))?;
    let path = out.join(format!("{}.summary", earlier::file_stem(&config)));
    let export = export_path(&path);
    for path in [&path, &export] {
        NewFile::check(path, args.overwrite).map_err(|error| match error {
            NewFileError::Exists(path) => RecoverError::SummaryExists(path),
            error => error.into(),
        })?;
    }
    let old = old_data::open(&config)?;
    create_directory(&out)?;
    let kept = earlier::keep_export(&export)?;
    let mut data = match old {
        OldData::Readable(mut old) => export_data(&mut old.member, &export, args.overwrite)?,
        OldData::Lost(reason) => Data::Lost(reason),
    };
    if let Some(kept) = kept {
        earlier::remove_duplicate(&kept, &export)?;
    }
    let mut set_aside = earlier::members(&config, &out);
    set_aside.extend(earlier::exports(&export)?);
    let missing_wal = old_data::missing_wal(&config).map(|wal| wal.display().to_string());
    if missing_wal.is_some() {
        blame_missing_wal(&mut data);
    }
    let summary = Summary { member: local_member(&config), data, missing_wal, set_aside };
    summary.write(NewFile::create(&path, args.overwrite)?)?;

    let mut lines = Vec::new();
    match &summary.data {
        Data::Exported(contents) => {
            lines.push(format!("{} has revision {}.", config.name, contents.revision));
            lines.extend(contents.losses.iter().cloned());
        }
        Data::Lost(_) if summary.missing_wal.is_some() => {}
        Data::Lost(reason) => {
            lines.push(format!("{} has no data: {reason}.", config.name));
            lines.push(
                "If a volume is not mounted, mount it, and run this command again with --overwrite.".into(),
            );
        }
    }
    lines.extend(summary.missing_wal.iter().map(|wal| report::missing_wal(&config.name, wal)));
    lines.extend(report::set_aside(&config.name, &summary.set_aside));
    lines.push(format!("Wrote {}.\n", path.display()));
    Ok(lines.join("\n"))
}

/// Corrects the description of `data`, which was read without a WAL directory and therefore seems damaged.
fn blame_missing_wal(data: &mut Data) {
    match data {
        Data::Lost(reason) => *reason = "its WAL is missing".into(),
        Data::Exported(contents) => {
            contents.losses.retain(|loss| loss != WAL_DAMAGED);
            contents.losses.insert(0, "Without the WAL, any writes after this revision are MISSING.".into());
        }
    }
}

/// Exports everything that can be read of `member` to `path`, and describes it.
fn export_data(member: &mut StoppedMember, path: &Path, overwrite: bool) -> Result<Data, RecoverError> {
    let export = match export::save(member, path, true, overwrite) {
        Err(ExportToolError::Member(MemberExportError::NothingLeft(reason))) => {
            return Ok(Data::Lost(reason));
        }
        result => result?,
    };
    for warning in &export.exported.warnings {
        note(format_args!("warning: {warning}"));
    }
    let file = File::open(path).map_err(RecoverError::io("read", path))?;
    let list_name = earlier::name_of(&path.with_added_extension("lost"));
    let described = snapshot::describe(&file, |database, on_version| {
        export.describe(&member.config, &mut member.disk, database, &list_name, on_version)
    });
    let mut contents = described.map_err(|error| RecoverError::Snapshot(path.to_owned(), error))?;
    contents.first_seen_ms = founding_time_ms(member);
    Ok(Data::Exported(contents))
}

/// Returns when the member learnt of its founding, which is when it created the file that records it.
fn founding_time_ms(member: &mut StoppedMember) -> Option<i64> {
    let files = member.disk.list().ok()?;
    let (marker, _) = files.into_iter().find(|(file, _)| matches!(file, FileName::Founding { .. }))?;
    modified_ms(&member.disk.path(marker))
}
