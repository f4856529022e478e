//! `kontiki utl verify`: checks all files of a stopped member, and says what to do about any damage.
//!
//! The checks are in `engine::offline::verify`.

use std::path::PathBuf;
use std::time::Instant;

use engine::offline::verify::{Severity, VerifyReport, verify};
use engine::types::MemberId;
use server::datadir::DataDirError;
use storage::disk::DiskError;
use storage::wal::recover::Voters;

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
    let checkpoint = match report.revision {
        Some(revision) => format!("checkpoint at revision {revision}"),
        None if report.severity() > Some(Severity::WalLoss) => "no readable checkpoint".into(),
        None => "no checkpoint".into(),
    };
    let mut lines =
        vec![format!("Member {member:x} of cluster {cluster:x}, {checkpoint}."), describe_extent(&report)];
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
        next_step(&report, member, dirs)
    });
    let is_damaged = is_refounded || lost_identity.is_some() || !report.problems.is_empty();
    let outcome = if is_damaged { Outcome::Damaged } else { Outcome::Intact };
    Ok(ToolReport { text: lines.join("\n") + "\n", outcome })
}

/// Says how much was checked. A count of zero must not suggest that the member has no data.
fn describe_extent(report: &VerifyReport) -> String {
    let VerifyReport { wal_entries, index_pages, history_records, .. } = report;
    match (report.keys, report.revision) {
        (Some(keys), _) => format!(
            "Checked {wal_entries} WAL entries, {index_pages} index pages, {history_records} history records and \
             {keys} keys."
        ),
        (None, Some(_)) => format!(
            "Checked {wal_entries} WAL entries, {index_pages} index pages and {history_records} history records. \
             The keys cannot be counted."
        ),
        (None, None) if report.severity() == Some(Severity::OtherVersion) => {
            "Checked only the formats.".into()
        }
        (None, None) => format!(
            "Checked {wal_entries} WAL entries. Without a checkpoint, the history is not checked and the keys are \
             not counted."
        ),
    }
}

/// Returns the verdict and the next command to run.
fn next_step(report: &VerifyReport, member: MemberId, dirs: &DirArgs) -> String {
    let data_dir = dirs.data_dir.display();
    let start = format!("with its usual flags:\n  kontiki --data-dir {data_dir} ...");
    let export = format!("  kontiki utl snapshot export --accept-data-loss {dirs} rescued.db");
    let restore = "  kontiki utl snapshot restore rescued.db --data-dir NEW_DIR ...";
    match (report.severity(), report.voters) {
        (None, _) => format!("The data directory is intact. Start the member {start}"),
        (Some(Severity::OtherVersion), _) => {
            "Another version of Kontiki has written these files. Keep them, and check and start the member with that \
             version."
                .into()
        }
        (Some(Severity::Tolerated), _) => format!(
            "The server works around these problems. Check the disk, unless a power failure explains \
             them.\nStart the member {start}"
        ),
        (Some(Severity::WalLoss), Some(Voters::Multiple)) => format!(
            "The WAL is damaged. If the intact members are not a quorum, they may lack writes that this one has, so \
             save everything that can be read:\n{export}\n\
             Otherwise the member repairs itself from its cluster. Start it {start}"
        ),
        (Some(Severity::WalLoss), _) => format!(
            "The WAL is damaged. Restore a backup, or save everything that can be read and restore that:\n\
             {export}"
        ),
        (Some(Severity::StoreDamage), Some(Voters::Single)) => {
            format!(
                "The data directory is damaged, and this member has the only copy. If it does not repair \
                 itself when it starts, restore a backup, or save everything that can be read and restore \
                 that:\n{export}\n{restore}"
            )
        }
        (Some(Severity::StoreDamage), Some(Voters::Multiple)) => format!(
            "The data directory is damaged. If no other member is intact, restore a backup, or save \
             everything that can be read and restore that:\n{export}\n{restore}\n\
             Otherwise the member repairs itself from its cluster. Start it {start}"
        ),
        (Some(Severity::StoreDamage), None) => format!(
            "The data directory is damaged. If no other member is intact, restore a backup, or save \
             everything that can be read and restore that:\n{export}\n{restore}\n\
             Otherwise replace this member with a new one, starting with:\n  etcdctl member remove {member:x}"
        ),
    }
}

#[cfg(test)]
mod tests {
    use engine::offline::verify::Problem;
    use engine::types::Revision;

    use super::*;

    #[test]
    fn keys_that_were_not_counted_are_not_reported_as_none() {
        for revision in [None, Some(Revision(5))] {
            let text = describe_extent(&VerifyReport { revision, ..VerifyReport::default() });
            assert!(!text.contains("0 keys") && text.contains("counted"), "{text}");
        }
    }

    #[test]
    fn files_of_another_version_are_not_to_be_replaced() {
        let problem = Problem { file: None, severity: Severity::OtherVersion, description: String::new() };
        let report = VerifyReport { problems: vec![problem], ..VerifyReport::default() };
        let text = next_step(&report, MemberId(1), &DirArgs { data_dir: "data".into(), wal_dir: None });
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
