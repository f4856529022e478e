//! Closes the client connections of an event loop that is blocked in the kernel.
//!
//! An event loop waits for the disk if it touches a page that the kernel has reclaimed. If that read hangs, the loop
//! cannot send its clients elsewhere, and their watches would stay silent. The same disk can block every loop, so the
//! check has its own thread, which touches no data. As with all shedding, the clients are disconnected only if the
//! member was replaceable when the loop last ran.
//!
//! The disconnector also tells the frontend threads that the replica thread is blocked, so that they can sleep until
//! then.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;
use std::time::Duration;

use tokio::sync::watch;

use super::watchdog::Watchdog;
use crate::runtime::{CpuClock, SharedSockets};
use crate::telemetry::logging::Logger;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// A handle to the thread that checks all event loops.
#[derive(Clone, Debug)]
pub(crate) struct Disconnector {
    added: Sender<Arc<WatchedLoop>>,
    /// Whether the replica thread is blocked. The value is sent after every check while it is true.
    pub(super) is_replica_blocked: watch::Receiver<bool>,
}

/// The state that one event loop shares with the [`Disconnector`].
#[derive(Debug)]
pub(super) struct WatchedLoop {
    sockets: SharedSockets,
    is_replica: bool,
    clock: Option<CpuClock>,
    tick_count: AtomicU64,
    is_replaceable: AtomicBool,
}

impl Disconnector {
    /// Starts the thread, which runs until the process exits.
    ///
    /// # Errors
    ///
    /// Fails if the thread cannot be created.
    pub(crate) fn start(log: Logger, stuck_timeout: Duration) -> io::Result<Disconnector> {
        let ((added, loops), (replica_blocked, is_replica_blocked)) =
            (mpsc::channel(), watch::channel(false));
        thread::Builder::new()
            .name("disconnector".into())
            .spawn(move || run(&loops, &replica_blocked, &log, stuck_timeout))?;
        Ok(Disconnector { added, is_replica_blocked })
    }

    /// Begins to check the event loop of the calling thread, whose client connections are `sockets`.
    pub(super) fn watch_current_thread(&self, sockets: SharedSockets, is_replica: bool) -> Arc<WatchedLoop> {
        let clock = CpuClock::of_current_thread();
        let watched = Arc::new(WatchedLoop {
            sockets,
            is_replica,
            clock,
            tick_count: 0.into(),
            is_replaceable: false.into(),
        });
        self.added.send(Arc::clone(&watched)).expect("the thread runs until the process exits");
        watched
    }
}

impl WatchedLoop {
    /// Records that the loop's timers have run, and whether a majority makes progress without this member.
    pub(super) fn on_tick(&self, is_replaceable: bool) {
        self.tick_count.fetch_add(1, Ordering::Relaxed);
        self.is_replaceable.store(is_replaceable, Ordering::Relaxed);
    }
}

fn run(
    added: &Receiver<Arc<WatchedLoop>>,
    replica_blocked: &watch::Sender<bool>,
    log: &Logger,
    stuck_timeout: Duration,
) -> ! {
    let mut loops = Vec::new();
    loop {
        thread::sleep(CHECK_INTERVAL);
        loops.extend(added.try_iter().map(|watched| (watched, Watchdog::new(stuck_timeout))));
        for (watched, watchdog) in &mut loops {
            let cpu_time = watched.clock.and_then(CpuClock::read);
            let activity = cpu_time.map(|time| (time, watched.tick_count.load(Ordering::Relaxed)));
            let is_blocked = watchdog.tick(CHECK_INTERVAL, activity);
            if watched.is_replica {
                replica_blocked.send_if_modified(|published| {
                    let was_blocked = *published;
                    *published = is_blocked;
                    was_blocked || is_blocked
                });
            }
            if is_blocked
                && watched.is_replaceable.load(Ordering::Relaxed)
                && let count @ 1.. = watched.sockets.shut_down_all()
            {
                log.warn(
                    "closed the client connections of a thread that is blocked in the kernel. Check the disk, the \
                     swap device and the kernel log",
                    &[("connections", &(count as u64))],
                );
            }
        }
    }
}
