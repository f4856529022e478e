//! `kontiki utl snapshot export`: writes an etcd snapshot file from a stopped member.
//!
//! The snapshot is generated and described by [`export_member`]. This module writes it as a [`NewFile`], together
//! with the list of what it lacks.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::time::Instant;

use clap::Args;
use datadir::DataDirError;
use engine::salvage::LossReport;
use recovery::offline::export::{ExportOptions, Exported};
use recovery::source::{MemberExport, MemberExportError, SourceSummary, export_member};
use storage::deletion::{self, Evidence};
use storage::disk::file::FileDisk;
use storage::disk::mem::MemDisk;
use storage::disk::{Disk, DiskError};

use super::member::{DirArgs, StoppedMember, progress_printer};
use super::{Outcome, ToolReport};
use crate::new_file::{NewFile, NewFileError, directory_of, remove_if_interrupted};
use crate::output::note;

pub(super) const EXAMPLES: &str = "\
Example:
  kontiki utl snapshot export /var/lib/kontiki/data backup.db
  etcdutl snapshot restore backup.db --data-dir /var/lib/etcd";

/// The number of lost keys and revisions that are printed. The loss report lists all of them.
const PRINTED_DETAILS_MAX: usize = 20;

#[derive(Debug, Args)]
pub(crate) struct ExportArgs {
    #[command(flatten)]
    dirs: DirArgs,

    /// Snapshot file to create, outside the member's directories
    file: PathBuf,

    /// If files are damaged, export everything that can be read, and list what is lost in FILE.lost
    #[arg(long)]
    accept_data_loss: bool,

    /// Replace FILE and FILE.lost if they already exist
    #[arg(long)]
    overwrite: bool,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum ExportToolError {
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error("{0} is among the member's own files; choose another path")]
    InsideMember(PathBuf),
    #[error(transparent)]
    Output(#[from] NewFileError),
    #[error(transparent)]
    Member(#[from] MemberExportError),
    #[error("cannot create a scratch directory next to the snapshot file: {0}")]
    Scratch(#[from] DiskError),
}

/// Exports the snapshot and returns the report to print.
pub(super) fn run(args: &ExportArgs) -> Result<ToolReport, ExportToolError> {
    let mut member = StoppedMember::open(&args.dirs)?;
    let export = save(&mut member, &args.file, args.accept_data_loss, args.overwrite)?;
    let MemberExport { exported, summary, .. } = &export;
    let loss = export.listed_loss();
    let Exported { revision, bytes, applied_entries, uncommitted_entries, .. } = exported;
    for warning in &exported.warnings {
        note(format_args!("warning: {warning}"));
    }
    let mut report = format!(
        "Exported revision {revision} to {} ({bytes} bytes).\n\
         Applied {applied_entries} WAL entries after the checkpoint, of which {uncommitted_entries} were not \
         known to be committed.\n{summary}\n",
        args.file.display(),
    );
    match loss {
        Some(loss) => report += &describe_loss(loss, &args.file.with_added_extension("lost")),
        None if exported.salvaged.is_some() => {
            report += "The index or the history is damaged, but the salvage has lost nothing.\n";
        }
        None => {}
    }
    let is_partial = loss.is_some() || !summary.losses.is_empty();
    Ok(ToolReport { text: report, outcome: if is_partial { Outcome::Partial } else { Outcome::Done } })
}

/// Exports `member` to the new file `path`, and lists any lost data in `PATH.lost`. The other arguments are the flags of
/// the same names.
pub(crate) fn save(
    member: &mut StoppedMember,
    path: &Path,
    accept_data_loss: bool,
    overwrite: bool,
) -> Result<MemberExport, ExportToolError> {
    let dir = &member.dir;
    let write_error = |error| ExportToolError::from(NewFileError::Write(path.to_owned(), error));
    let parent = directory_of(path).canonicalize().map_err(write_error)?;
    if dir.path().canonicalize().is_ok_and(|member| parent.starts_with(member))
        || dir.wal_dir().canonicalize().is_ok_and(|wal| parent == wal)
    {
        return Err(ExportToolError::InsideMember(path.to_owned()));
    }
    let snapshot = NewFile::create(path, overwrite)?;
    // An earlier list must not stay either, because it would seem to describe the new snapshot.
    let list_path = path.with_added_extension("lost");
    let list = NewFile::create(&list_path, overwrite)?;
    let scratch_dir =
        tempfile::Builder::new().prefix("salvage.part-").tempdir_in(&parent).map_err(write_error)?;
    remove_if_interrupted(vec![snapshot.temporary_path(), list.temporary_path(), scratch_dir.path().into()]);

    let (scratch, out) = (&mut FileDisk::open(scratch_dir.path())?, &mut snapshot.file());
    let export = export(member, accept_data_loss, scratch, Some(out)).map_err(|error| match error {
        MemberExportError::Write(error) => write_error(error),
        error => error.into(),
    })?;

    let loss = export.listed_loss();
    snapshot.file().sync_all().map_err(write_error)?;
    // A snapshot that lacks keys must never exist without the list of these keys.
    if let Some(loss) = loss {
        write_list(loss, list.file()).map_err(|error| list.error(error))?;
        list.finish()?;
    }
    snapshot.finish()?;
    if overwrite && loss.is_none() && list_path.is_file() {
        deletion::remove_file(&list_path, Evidence::Operator)
            .and_then(|()| File::open(&parent)?.sync_all())
            .map_err(|error| NewFileError::Write(list_path.clone(), error))?;
    }
    Ok(export)
}

/// Returns the summary that an export of `member` with `--accept-data-loss` would print. A salvage uses the
/// temporary directory, or memory if there is none. The snapshot is written to `out`, if that is given.
pub(crate) fn preview(
    member: &mut StoppedMember,
    out: Option<&mut dyn Write>,
) -> Result<SourceSummary, ExportToolError> {
    let scratch_dir = tempfile::Builder::new().prefix("salvage.part-").tempdir().ok();
    let scratch: &mut dyn Disk = match &scratch_dir {
        Some(dir) => {
            remove_if_interrupted(vec![dir.path().into()]);
            &mut FileDisk::open(dir.path())?
        }
        None => &mut MemDisk::new(),
    };
    Ok(export(member, true, scratch, out)?.summary)
}

fn export(
    member: &mut StoppedMember,
    accept_data_loss: bool,
    scratch: &mut dyn Disk,
    out: Option<&mut dyn Write>,
) -> Result<MemberExport, MemberExportError> {
    let StoppedMember { disk, config, nonce, .. } = member;
    let storage_version = server::version::SNAPSHOT_FILE_VERSION.into();
    let options = ExportOptions { storage_version, accept_data_loss, nonce: *nonce };
    export_member(config, disk, scratch, &options, Instant::now(), out, &mut progress_printer())
}

fn write_list(loss: &LossReport, file: &File) -> io::Result<()> {
    let mut file = BufWriter::new(file);
    loss.summary().into_iter().chain(loss.details()).try_for_each(|line| writeln!(file, "{line}"))?;
    file.flush()
}

/// Returns the text to print about `loss`, whose complete list is in the file `path`.
fn describe_loss(loss: &LossReport, path: &Path) -> String {
    let mut lines = vec!["The files are damaged, so the snapshot was salvaged from what is left.".into()];
    let has_all_keys =
        loss.lost_keys.is_empty() && loss.unconfirmed_keys.is_empty() && loss.unnamed_keys == 0;
    if has_all_keys && !loss.is_checkpoint_lost && !loss.is_replay_uncertain {
        lines.push("Every key has the value that it had at that revision.".into());
    }
    lines.extend(loss.details().take(PRINTED_DETAILS_MAX).map(|line| format!("  {line}")));
    lines.push(format!("The complete report is in {}.\n", path.display()));
    lines.join("\n")
}
