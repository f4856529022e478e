//! `kontiki utl verify`: checks a stopped member or a snapshot file, prints its summary, and says what to do
//! about any damage.
//!
//! The checks of a member are in `recovery::offline::verify`.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Instant;

use datadir::DataDirError;
use engine::replica::open;
use recovery::offline::verify::{Severity, verify};
use recovery::snapshot_file::read;
use recovery::source::MemberExportError;
use storage::disk::{DiskError, FileName};
use storage::shell;

use super::export::{self, ExportToolError};
use super::member::{DirArgs, StoppedMember, progress_printer};
use super::summary;
use super::{Outcome, ToolReport};

#[derive(Debug, thiserror::Error)]
pub(crate) enum VerifyError {
    #[error("cannot read {0}: {1}")]
    ReadFile(PathBuf, io::Error),
    #[error(transparent)]
    InvalidSnapshot(#[from] read::Error),
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error(transparent)]
    Disk(#[from] DiskError),
}

pub(super) fn run(dirs: &DirArgs) -> Result<ToolReport, VerifyError> {
    if dirs.data_dir.is_file() { verify_snapshot(&dirs.data_dir) } else { verify_member(dirs) }
}

fn verify_snapshot(path: &Path) -> Result<ToolReport, VerifyError> {
    let file = File::open(path).map_err(|error| VerifyError::ReadFile(path.to_owned(), error))?;
    let summary = summary::of_file(&file, path)?;
    let outcome = if summary.losses.is_empty() { Outcome::Intact } else { Outcome::Damaged };
    Ok(ToolReport { text: format!("{summary}\n"), outcome })
}

fn verify_member(dirs: &DirArgs) -> Result<ToolReport, VerifyError> {
    let mut member = StoppedMember::open(dirs)?;
    let report = verify(
        member.config.clone(),
        &mut member.disk,
        member.nonce,
        Instant::now(),
        &mut progress_printer(),
    )?;
    let summary =
        (report.severity() != Some(Severity::OtherVersion)).then(|| export::preview(&mut member, None));
    let StoppedMember { dir, disk, lost_identity, .. } = member;
    let mut lines = Vec::new();
    for problem in &report.problems {
        let path = problem.file.map_or(dir.path().to_owned(), |file| disk.path(file));
        let label = match problem.severity {
            Severity::Tolerated => "WARNING",
            Severity::WalLoss | Severity::StoreDamage => "DAMAGED",
            Severity::OtherVersion => "UNSUPPORTED",
        };
        lines.push(format!("{label} {}: {}", path.display(), problem.description));
    }
    if report.omitted_problems > 0 {
        lines.push(format!("The same files have {} more problems.", report.omitted_problems));
    }
    let is_exportable = matches!(summary, Some(Ok(_)));
    let is_empty = matches!(summary, Some(Err(ExportToolError::Member(MemberExportError::NothingLeft(_)))));
    lines.extend(summary.map(|summary| match summary {
        Ok(summary) => summary.to_string(),
        Err(ExportToolError::Member(MemberExportError::NothingLeft(_))) => {
            "No data can be exported from this directory.".into()
        }
        Err(error) => format!("The data cannot be summarized: {error}"),
    }));
    let is_refounded = datadir::is_refounded(dir.path());
    let has_diverged = disk.path(FileName::Diverged).exists();
    lines.push(if is_refounded {
        format!(
            "Do not restore from this directory. To rejoin the old cluster, run:\n  mv -T {0} {0}.refounded\n\
             Then start the member with --initial-cluster-state=existing and all members in \
             --initial-cluster.",
            shell::path(dir.path())
        )
    } else if datadir::is_kept_by_rollback(dir.path()) {
        format!(
            "These files are from before a rollback to etcd, so no server starts on them. To save their data, \
             run:\n  kontiki utl snapshot export {dirs} old.db"
        )
    } else if let Some(problem) = &lost_identity {
        format!("DAMAGED {problem}:\n  kontiki utl snapshot export {dirs} rescued.db")
    } else if has_diverged {
        let advice = engine::replica::divergence_advice(&dirs.to_string());
        format!("The member does not start, because {}. {advice}.", open::Error::Diverged)
    } else if is_empty {
        "If the other members have a quorum, follow \"Repair a member\" in the disaster recovery guide. Otherwise \
         restore the cluster from another source, as `kontiki recover --help` describes."
            .into()
    } else {
        next_step(report.severity(), dirs)
    });
    if matches!(report.severity(), Some(Severity::WalLoss | Severity::StoreDamage)) {
        lines.extend(migration::import::kept_files_advice(dir.path()));
    }
    let is_damaged = !is_exportable
        || is_refounded
        || has_diverged
        || lost_identity.is_some()
        || !report.problems.is_empty();
    let outcome = if is_damaged { Outcome::Damaged } else { Outcome::Intact };
    Ok(ToolReport { text: lines.join("\n") + "\n", outcome })
}

/// Returns the verdict on a directory whose most serious problem has `severity`, and what to do next.
fn next_step(severity: Option<Severity>, dirs: &DirArgs) -> String {
    match severity {
        None => "The data directory is intact.".into(),
        Some(Severity::Tolerated) => {
            "The server works around these problems. Check the disk, unless a power failure explains them.".into()
        }
        Some(Severity::WalLoss | Severity::StoreDamage) => format!(
            "The data directory is damaged. If the other members have a quorum, follow \"Repair a member\" in the \
             disaster recovery guide. Otherwise restore the cluster, as `kontiki recover --help` describes. To save \
             only what is left in this directory, run:\n  kontiki utl snapshot export --accept-data-loss {dirs} rescued.db"
        ),
        Some(Severity::OtherVersion) => {
            "Another version of Kontiki has written these files. Keep them, and check and start the member with that \
             version."
                .into()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_of_another_version_are_not_to_be_replaced() {
        let text =
            next_step(Some(Severity::OtherVersion), &DirArgs { data_dir: "data".into(), wal_dir: None });
        assert!(text.contains("that version") && !text.contains("damaged"), "{text}");
    }
}
