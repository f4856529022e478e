//! Tells the replica how much disk space is free, so that it can refuse a snapshot that would not fit, and
//! does not fill the disk with a purge or with the WAL that it keeps for followers.

use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use datadir::DataDir;
use engine::replica::Replica;

use crate::context::ThreadContext;

/// The time between two measurements.
const INTERVAL: Duration = Duration::from_secs(1);

/// Measures the free space in `dir` regularly while the replica needs it. Never returns.
pub(crate) async fn report(context: Rc<ThreadContext<Replica>>, dir: Arc<DataDir>) {
    let mut due_at = Instant::now();
    loop {
        if needs_report(&context.state.borrow().store) && Instant::now() >= due_at {
            due_at = Instant::now() + INTERVAL;
            // Opening the directory can block on a busy disk.
            let dir = Arc::clone(&dir);
            let measure = move || (dir.free_bytes(), dir.free_wal_bytes());
            let (free_bytes, free_wal_bytes) = context.runtime.spawn_blocking(measure).await;
            let replica = &mut context.state.borrow_mut().store;
            replica.report_free_space(free_bytes, free_wal_bytes);
        }
        context.next_tick().await;
    }
}

fn needs_report(replica: &Replica) -> bool {
    let is_alone = replica.raft().is_leader() && replica.raft().conf_state().members().count() == 1;
    !is_alone || replica.store().purge().requested().is_some()
}
