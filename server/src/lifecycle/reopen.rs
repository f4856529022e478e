//! Installs a received Raft snapshot by reopening the replica, while client connections stay open.
//!
//! 1. The replica is *closed*: the event loop no longer runs it, and its peer connections end. Every
//!    dispatcher is suspended, which fails the calls that depend on the old store and makes new ones wait.
//! 2. The disk operations in flight complete, and every frontend thread confirms that it has stopped reading.
//!    The data directory is then in a state that a crash could have left.
//! 3. A blocking thread opens the data directory as startup does, which builds the new index.
//! 4. The new replica takes the place of the old one, which is freed on a blocking thread.
//! 5. The dispatchers resume, each frontend thread with a new read view.
//!
//! Step 5 waits until the new replica has applied as much as the old one. That takes time only if the
//! snapshot was found to be corrupt and was discarded.
//!
//! If step 2 or 3 stands still, the member is stuck, and sheds its clients. It also sheds them if the steps take long.
//!
//! Both stores exist during step 3. If the address space is limited, each reserves more than half of it, so
//! the process restarts after step 2 instead.

use std::path::PathBuf;
use std::pin::pin;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use datadir::DataDir;
use engine::replica::open::OpenedReplica;
use engine::replica::{self, InstallProgress, Replica};
use tuning::probe::limits::address_space_bytes;

use super::open_replica::ReplicaOpener;
use crate::disk_io::BlockingIo;
use crate::process::reexec::reexec;
use crate::runtime::CpuClock;
use crate::telemetry::logging::Logger;
use crate::threads::ReplicaThread;

/// Delay between two checks of whether the old replica has become quiet.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The settings with which the replica was opened at startup. The configuration is not read again.
pub(super) struct Reopener {
    pub settings: replica::Config,
    pub dir: Arc<DataDir>,
    /// The value of `--data-dir`, for messages.
    pub data_dir: PathBuf,
    pub blocking_io: BlockingIo,
    /// Whether the index file may be memory-mapped.
    pub use_mmap: bool,
    pub log: Logger,
}

/// The progress of the thread that opens the data directory, which the replica thread reads.
#[derive(Default)]
struct Opening {
    /// Every completed disk operation costs that thread some CPU time, and waiting for one costs none.
    clock: OnceLock<Option<CpuClock>>,
    is_disk_full: AtomicBool,
}

impl Opening {
    fn progress(&self, thread: &ReplicaThread, started_at: Instant) -> InstallProgress {
        let step_count = match self.clock.get() {
            None => thread.disk_io.in_flight_count() as u64,
            Some(clock) => {
                let time = clock.and_then(CpuClock::read).unwrap_or_else(|| started_at.elapsed());
                time.as_nanos() as u64
            }
        };
        InstallProgress { step_count, is_disk_full: self.is_disk_full.load(Ordering::Relaxed) }
    }
}

impl Reopener {
    /// Reopens the replica of `thread` whenever it has received a snapshot, until a shutdown begins. Exits
    /// the process if the data directory cannot be opened.
    pub(super) async fn run(self, thread: Rc<ReplicaThread>) {
        let (this, context) = (Arc::new(self), thread.context());
        // The highest log index whose effects clients may have seen.
        let mut served_index = 0;
        while !context.is_draining.get() {
            let (needs_reopen, index, is_quarantined) = {
                let replica = &context.state.borrow().store;
                (replica.needs_reopen(), replica.published().index, replica.mode().is_quarantined())
            };
            if needs_reopen {
                served_index = served_index.max(index);
                this.reopen(&thread).await;
                continue;
            }
            if thread.is_suspended() && (index >= served_index || is_quarantined) {
                if thread.try_resume().unwrap_or_else(|fatal| context.exit_fatal(&fatal)) {
                    this.log.info("reopened the store; serving client requests again", &[]);
                } else {
                    context.runtime.sleep(POLL_INTERVAL).await;
                    continue;
                }
            }
            context.next_tick().await;
        }
    }

    /// Runs steps 1 to 4.
    async fn reopen(self: &Arc<Self>, thread: &ReplicaThread) {
        let (runtime, started_at) = (thread.context().runtime, Instant::now());
        self.log.info("received a Raft snapshot; client requests wait while it is installed", &[]);
        thread.close_replica();
        let opening = Arc::new(Opening::default());
        let mut opened = pin!(async {
            while !thread.disk_io.is_idle() || !thread.frontends.are_suspended() {
                runtime.sleep(POLL_INTERVAL).await;
            }
            if address_space_bytes().is_some() {
                self.restart();
            }
            thread.disk_io.close_files();
            let (this, opening) = (Arc::clone(self), Arc::clone(&opening));
            runtime.spawn_blocking(move || this.open(&opening)).await
        });
        let replica = loop {
            if let Some(replica) = runtime.timeout(self.settings.heartbeat, opened.as_mut()).await {
                break replica;
            }
            thread.tick_closed(opening.progress(thread, started_at));
        };
        let old = thread.replace_replica(*replica);
        runtime.spawn_blocking(move || drop(old)).await;
    }

    /// Leaves the installation to a new process.
    fn restart(&self) -> ! {
        self.log.warn(
            "restarting the process to install the Raft snapshot, because the address space is limited. \
             Remove the limit (ulimit -v, LimitAS=) to keep clients connected",
            &[],
        );
        self.log.flush();
        let error = reexec().to_string();
        self.log.exit("cannot restart the process. Start the member again", &[("error", &error)])
    }

    /// Opens the data directory on the calling thread, and logs the findings.
    fn open(&self, opening: &Opening) -> Box<Replica> {
        opening.clock.get_or_init(CpuClock::of_current_thread);
        let Reopener { settings, dir, data_dir, blocking_io, use_mmap, log } = self;
        let settings = replica::Config { has_served: true, has_lost_data: false, ..settings.clone() };
        let opener = ReplicaOpener { settings, dir, data_dir, blocking_io, use_mmap: *use_mmap, log };
        let OpenedReplica { replica, warnings, damage, .. } = opener
            .run(false, |is_full| opening.is_disk_full.store(is_full, Ordering::Relaxed))
            .unwrap_or_else(|error| {
                log.exit(
                "cannot reopen the data directory to install the received Raft snapshot. Correct the cause, \
                 then start the member again",
                &[("error", &error.to_string())],
            )
            });
        warnings.iter().for_each(|warning| log.warn(warning, &[]));
        if let Some(damage) = &damage {
            log.error("the index and the history are quarantined", &[("error", damage)]);
        }
        Box::new(replica)
    }
}
