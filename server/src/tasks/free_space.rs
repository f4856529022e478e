//! Tells the replica how much disk space is free, so that it can refuse a snapshot that would not fit.

use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use engine::replica::Replica;

use crate::context::ThreadContext;
use crate::datadir::DataDir;

/// The time between two measurements.
const INTERVAL: Duration = Duration::from_secs(1);

/// Measures the free space in `dir` regularly while the member is not the leader. Never returns.
pub(crate) async fn report(context: Rc<ThreadContext<Replica>>, dir: Arc<DataDir>) {
    let mut due_at = Instant::now();
    loop {
        if !context.state.borrow().store.raft().is_leader() && Instant::now() >= due_at {
            due_at = Instant::now() + INTERVAL;
            // Opening the directory can block on a busy disk.
            let dir = Arc::clone(&dir);
            let free_bytes = context.runtime.spawn_blocking(move || dir.free_bytes()).await;
            context.state.borrow_mut().store.report_free_space(free_bytes);
        }
        context.next_tick().await;
    }
}
