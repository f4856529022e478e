//! `kontiki utl verify`: checks all files of a stopped member, and says what to do about any damage.
//!
//! The checks are in `engine::offline::verify`.

use std::path::PathBuf;
use std::time::Instant;

use engine::offline::verify::{Severity, verify};
use server::datadir::DataDirError;
use storage::disk::DiskError;

use super::member::{DirArgs, StoppedMember, progress_printer};
use super::{Outcome, ToolReport};

#[derive(Debug, thiserror::Error)]
pub(crate) enum VerifyError {
    #[error(
        "{0} is a file, not a data directory; to check a snapshot, run `kontiki utl snapshot status {0}`"
    )]
    NotADirectory(PathBuf),
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error(transparent)]
    Disk(#[from] DiskError),
}

pub(super) fn run(dirs: &DirArgs) -> Result<ToolReport, VerifyError> {
    if dirs.data_dir.is_file() {
        return Err(VerifyError::NotADirectory(dirs.data_dir.clone()));
    }
    let StoppedMember { dir, mut disk, config, nonce, lost_identity } = StoppedMember::open(dirs)?;
    let (member, cluster) = (config.member, config.cluster);
    let report = verify(config, &mut disk, nonce, Instant::now(), &mut progress_printer())?;
    let mut lines = vec![format!("Member {member:x} of cluster {cluster:x}.")];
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
    let is_refounded = server::datadir::is_refounded(dir.path());
    lines.push(if is_refounded {
        format!(
            "This member lost its data and founded a new cluster, but its old cluster still exists. Do not \
             recover from this directory. To rejoin the old cluster, run:\n  mv -T {0} {0}.refounded\n\
             Then start the member with --initial-cluster-state=existing and all members in \
             --initial-cluster.",
            dir.path().display()
        )
    } else if server::datadir::is_kept_by_rollback(dir.path()) {
        format!(
            "These files are from before a rollback to etcd, so no server starts on them. To save their data, \
             run:\n  kontiki utl snapshot export {dirs} old.db"
        )
    } else if let Some(problem) = &lost_identity {
        format!("DAMAGED {problem}:\n  kontiki utl snapshot export {dirs} rescued.db")
    } else {
        next_step(report.severity(), dirs)
    });
    let is_damaged = is_refounded || lost_identity.is_some() || !report.problems.is_empty();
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
             disaster recovery guide. Otherwise follow \"Restore the cluster\". If this is the newest source, save it \
             with:\n  kontiki utl snapshot export --accept-data-loss {dirs} rescued.db"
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

    #[test]
    fn snapshot_file_is_referred_to_the_status_command() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let error =
            run(&DirArgs { data_dir: file.path().to_owned(), wal_dir: None }).unwrap_err().to_string();
        assert!(
            error.contains(&format!("`kontiki utl snapshot status {}`", file.path().display())),
            "{error}"
        );
    }
}
