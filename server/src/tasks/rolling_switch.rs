//! The part of a running member in a switch from etcd, which ends when both markers of the import are gone.
//!
//! [`RollbackGuard`] deletes the marker that allows `kontiki utl rollback`. [`wait_for_verification`] reports
//! what an unverified member is waiting for, and deletes the marker that makes it wait.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use engine::replica::Replica;

use crate::context::ThreadContext;
use crate::datadir::DataDir;
use crate::telemetry::logging::Logger;

/// Time between two log messages that report the same state.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// Closes rollback before the member votes or follows a leader. etcd's files know nothing of that vote or of
/// later entries, so returning to them would break Raft's promises.
pub(crate) struct RollbackGuard {
    /// The data directory, for as long as rollback may be open.
    dir: Cell<Option<Arc<DataDir>>>,
}

impl RollbackGuard {
    pub fn new(dir: &Arc<DataDir>) -> RollbackGuard {
        // An earlier process may have been killed after it deleted the marker and before it synced that.
        let may_be_open = dir.is_rollback_open() || dir.is_unverified();
        RollbackGuard { dir: Cell::new(may_be_open.then(|| Arc::clone(dir))) }
    }

    /// Durably closes rollback if `replica` has voted or has a leader, and exits if that fails. The event loop
    /// calls this before it takes the replica's messages and WAL writes.
    ///
    /// The call blocks on the disk at most once, while the member serves no clients.
    pub fn close_if_due(&self, replica: &Replica, log: &Logger) {
        if replica.raft().has_participated()
            && let Some(dir) = self.dir.take()
        {
            if let Err(error) = dir.close_rollback() {
                log.exit(
                    "cannot record that rollback to etcd is closed. Check the disk, then restart the member",
                    &[("error", &error.to_string())],
                );
            }
            log.info("joining a quorum of Kontiki members; rollback to etcd's files is closed", &[]);
        }
    }
}

/// Logs the progress of an unverified member until it is verified, and then records that in `dir`.
pub(crate) async fn wait_for_verification(context: Rc<ThreadContext<Replica>>, dir: Arc<DataDir>) {
    let mut reported: Option<(usize, Instant)> = None;
    while context.state.borrow().store.is_unverified() {
        let missing = context.state.borrow().store.voters_missing_for_quorum();
        if reported.is_none_or(|(before, at)| before != missing || at.elapsed() >= REPORT_INTERVAL) {
            reported = Some((missing, Instant::now()));
            match missing {
                0 => context.log.info("waiting for a leader, and verifying the data imported from etcd", &[]),
                _ => context.log.warn(
                    "waiting for more members to be switched from etcd; this member serves no clients until then",
                    &[("members-to-switch", &missing)],
                ),
            }
        }
        context.next_tick().await;
    }
    match context.runtime.spawn_blocking(move || dir.mark_verified()).await {
        Ok(()) => context.log.info("verified the data imported from etcd", &[]),
        Err(error) => context.log.warn(
            "cannot record that the imported data is verified; the next start verifies it again",
            &[("error", &error.to_string())],
        ),
    }
}
