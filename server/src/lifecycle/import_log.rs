//! Logs the steps of an import from etcd.

use std::path::Path;

use migration::import::ImportEvent;

use crate::telemetry::logging::Logger;

/// Logs `event` of the import of `data_dir`.
pub(super) fn log_import_event(event: ImportEvent<'_>, data_dir: &Path, log: &Logger) {
    match event {
        ImportEvent::Began => log.info("importing etcd's data directory", &[("data-dir", &data_dir)]),
        ImportEvent::Warning(text) => log.warn(text, &[]),
        ImportEvent::RejectedPreparedStore(reason) => {
            log.warn("cannot use the prepared store; importing in full", &[("reason", &reason.to_string())]);
        }
        ImportEvent::AdoptedPreparedStore { position, compared_versions } => log.info(
            "imported the prepared store",
            &[
                ("cluster-id", &format!("{:x}", position.identity.cluster)),
                ("local-member-id", &format!("{:x}", position.identity.member)),
                ("applied-index", &position.applied_index),
                ("commit-index", &position.commit_index),
                ("compared-versions", &compared_versions),
            ],
        ),
        ImportEvent::ReadWal { position, database, unapplied_entries } => log.info(
            "read etcd's WAL",
            &[
                ("cluster-id", &format!("{:x}", position.identity.cluster)),
                ("local-member-id", &format!("{:x}", position.identity.member)),
                ("database", &database),
                ("applied-index", &position.applied_index),
                ("commit-index", &position.commit_index),
                ("unapplied-entries", &unapplied_entries),
            ],
        ),
        ImportEvent::Progress { pass, read_bytes, total_bytes } => {
            log.info(pass, &[("read-bytes", &read_bytes), ("total-bytes", &total_bytes)]);
        }
        ImportEvent::CancelledRollback => {
            log.warn("cancelled an interrupted rollback to etcd", &[("data-dir", &data_dir)]);
        }
        ImportEvent::Imported => {
            log.info("imported etcd's data directory, and kept etcd's files", &[("data-dir", &data_dir)]);
        }
    }
}
