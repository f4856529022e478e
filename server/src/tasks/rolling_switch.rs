//! Reports what a member that was imported from etcd is waiting for before it serves clients.

use std::rc::Rc;
use std::time::{Duration, Instant};

use engine::replica::Replica;

use crate::context::ThreadContext;

/// Time between two log messages that report the same state.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// Logs the progress of an unverified member until it is verified.
pub(crate) async fn wait_for_verification(context: Rc<ThreadContext<Replica>>) {
    let mut reported: Option<(usize, Instant)> = None;
    while context.state.borrow().store.integrity().is_verifying_import() {
        let missing = context.state.borrow().store.peers().voters_missing_for_quorum();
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
    context.log.info("verified the data imported from etcd", &[]);
}
