//! The event loops of the replica thread and the frontend threads.
//!
//! The *replica thread* (`replica`) runs Raft, the WAL and apply. On a small host it also serves all clients.
//! On larger hosts, *frontend threads* (`frontend`) take over the client connections. They serve reads and
//! watches from a read view of the store, and `forward` everything else to the replica thread.
//!
//! `event_loop` has the steps that both loops share, and `handlers` has each thread's treatment of traffic
//! that is not gRPC. `peers` connects the replica to the transport. The replica thread starts frontend threads
//! with `spawn` and controls them through `frontend_handles`. `ticks` decides how long an idle one sleeps.
//! `disconnector` notices a blocked loop and closes its connections. `docs/internals/runtime.md#threads` describes the
//! design.

mod allocator;
mod batch_queue;
mod disconnector;
mod event_loop;
mod forward;
mod frontend;
mod frontend_handles;
mod handlers;
mod notices;
mod peers;
mod replica;
mod spawn;
mod ticks;
mod watchdog;

pub(crate) use disconnector::Disconnector;
pub(crate) use event_loop::ThreadSettings;
pub(crate) use frontend::FrontendDeps;
pub(crate) use replica::{ReplicaDeps, ReplicaThread};
pub(crate) use spawn::spawn_frontend_when_ready;
