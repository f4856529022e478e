//! Starts a frontend thread, together with the tasks that serve it on the replica thread.

use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use engine::replica::view::ReadView;

use super::forward::{ForwardReceiver, StatusQuery};
use super::frontend::{FrontendDeps, FrontendThread};
use super::replica::ReplicaThread;
use crate::http::ReplicaQueries;

/// Delay between two checks of whether the frontend thread can be started.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Waits until the replica can provide a read view, then starts a frontend thread. Must run on the replica thread.
/// Exits the process if the thread cannot be started.
pub(crate) async fn spawn_frontend_when_ready(replica: Rc<ReplicaThread>, deps: FrontendDeps) {
    let context = replica.context();
    let view = loop {
        if context.is_draining.get() {
            // The request to drain has already been sent, so a thread started now would never receive it.
            return;
        }
        if !replica.is_suspended() {
            let added = context.state.borrow_mut().store.add_read_view();
            if let Some(view) = added.unwrap_or_else(|fatal| context.exit_fatal(&fatal)) {
                break view;
            }
            // The replica is in the middle of applying an entry or loading data. It needs an iteration to
            // finish.
            context.wake();
        }
        context.runtime.sleep(READY_POLL_INTERVAL).await;
    };
    if let Err(error) = spawn_frontend(&replica, view, deps) {
        context.log.exit("cannot start a frontend thread", &[("error", &error)]);
    }
}

fn spawn_frontend(replica: &ReplicaThread, view: ReadView, deps: FrontendDeps) -> io::Result<()> {
    let signals = replica.frontends.add();
    let (handle, ForwardReceiver { wake, mut queries }) = replica
        .frontend_queues
        .add(&mut replica.context().state.borrow_mut().dispatcher, Arc::clone(&signals.wake));
    let (runtime, log) = (deps.settings.runtime, deps.settings.log.clone());
    std::thread::Builder::new().name("frontend".into()).spawn(move || {
        if let Err(error) = runtime.run_frontend(FrontendThread::serve(deps, view, signals, handle)) {
            log.exit("cannot start the executor of a frontend thread", &[("error", &error)]);
        }
    })?;
    let context = Rc::clone(replica.context());
    runtime.spawn_local(async move {
        loop {
            wake.notified().await;
            context.wake();
        }
    });
    let handler = Rc::clone(&replica.handler);
    runtime.spawn_local(async move {
        // All waiting queries share one answer, so that those of one client delay neither the others nor Raft.
        let mut waiting = Vec::new();
        while queries.recv_many(&mut waiting, usize::MAX).await > 0 {
            let status = handler.status(waiting.iter().any(|query| query.update_metrics)).await;
            for StatusQuery { respond_to, .. } in std::mem::take(&mut waiting) {
                // Sending fails only if the frontend thread is no longer waiting for the result.
                let _ = respond_to.send(status.clone());
            }
            runtime.yield_to_io().await;
        }
    });
    Ok(())
}
