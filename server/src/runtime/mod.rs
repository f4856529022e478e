//! What the loops of this crate need of an executor, so that none of them knows which one runs it.
//!
//! Two drivers carry the server: `ring` on io_uring, the one it is built for, and `portable` on epoll and plain
//! threads, for hosts and containers that refuse io_uring (`docs/internals/io-backends.md`). One is chosen at the start and stays. It is
//! an enum and not a trait, so that there is one `Node` and one `Conn`, and so that a receive or a send costs a
//! branch and no call through a table.
//!
//! Both run tasks on one thread, in the order in which they woke up; therefore turns batch alike.

// On io_uring, through glommio.
mod uring;

// On epoll and threads, through tokio.
mod epoll;

// Sockets of either.
mod stream;

// TLS on them.
pub(crate) mod tls_stream;

// Background threads for one kind of work.
mod blocking;

// A bell between tasks.
pub(crate) mod notify;

// A thread that wakes an executor without a timer.
pub(crate) mod watchdog;

use std::future::{Future, poll_fn};
use std::io;
use std::pin::pin;
use std::sync::OnceLock;
use std::task::Poll;
use std::thread::available_parallelism;
use std::time::Duration;

pub use blocking::Workers;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
pub use stream::{Listener, Stream};
pub use tls_stream::Secured;
use tuning::profile::Profile;

/// Threads for work that blocks: cold reads, handshakes, passwords, names, JSON, and a few writes at a time.
pub const BACKGROUND_THREADS: usize =
    COLD_READS_MAX + HANDSHAKES_MAX + PASSWORDS_MAX + 2 * LOOKUPS_MAX + CONVERSIONS_MAX + 4;

/// The same beside the state core, for handshakes and files of TLS, and JSON.
pub const BACKGROUND_THREADS_BESIDE: usize = HANDSHAKES_MAX + CONVERSIONS_MAX;

/// Of the former, cold reads have at most this many.
pub const COLD_READS_MAX: usize = 8;

/// Handshakes of TLS compute on at most this many, those of clients and of members together.
pub const HANDSHAKES_MAX: usize = 4;

/// Passwords are hashed and compared on at most this many, a tenth of a second each.
pub const PASSWORDS_MAX: usize = 2;

/// Long messages become JSON, or are made of it, on at most this many.
pub const CONVERSIONS_MAX: usize = 2;

/// Name servers are asked on at most this many, once for members that are dialled and once for those that come. One that is
/// gone takes half a minute to be given up.
pub const LOOKUPS_MAX: usize = 2;

/// The processors of this process, and how many it may use at a time, asked before its state core took one of them.
static EVERYWHERE: OnceLock<(CpuSet, usize)> = OnceLock::new();

/// The one that it took.
static STATE_CPU: OnceLock<usize> = OnceLock::new();

/// The executor that this process runs on. A copy may be kept by whoever needs one; its methods belong on the executor's
/// own thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Runtime {
    /// io_uring.
    Ring,
    /// epoll.
    Portable,
}

impl Runtime {
    /// Runs `main` on this thread to its end, and what it spawns until then.
    ///
    /// Errors: the system does not give what the executor needs.
    pub fn run<T>(self, profile: &Profile, main: impl Future<Output = T>) -> io::Result<T> {
        if let Ok(all) = sched_getaffinity(None) {
            EVERYWHERE.get_or_init(|| (all, available_parallelism().map_or(1, Into::into)));
        }
        if let Some(cpu) = profile.state_cpu.value {
            STATE_CPU.get_or_init(|| cpu);
        }
        match self {
            Runtime::Ring => uring::run(profile, main),
            Runtime::Portable => epoll::run(profile, main),
        }
    }

    /// Runs `main` to its end on a thread beside the one of [`Runtime::run`].
    pub fn run_beside<T>(self, main: impl Future<Output = T>) -> io::Result<T> {
        run_everywhere();
        match self {
            Runtime::Ring => uring::run_beside(main),
            Runtime::Portable => epoll::run_beside(main),
        }
    }

    /// Starts a task that runs until it ends or the process does. It begins after the caller has let go of the thread, and so
    /// of what it has borrowed.
    pub fn spawn_local(self, task: impl Future<Output = ()> + 'static) {
        match self {
            Runtime::Ring => uring::spawn_local(task),
            Runtime::Portable => epoll::spawn_local(task),
        }
    }

    /// The same, but io_uring hears before this returns of what the task asks of it first. Until it has waited once, it must not
    /// need what the caller has borrowed.
    pub fn spawn_at_once(self, task: impl Future<Output = ()> + 'static) {
        match self {
            Runtime::Ring => uring::spawn_at_once(task),
            Runtime::Portable => epoll::spawn_local(task),
        }
    }

    /// Waits. Up to a few milliseconds longer than asked.
    pub async fn sleep(self, time: Duration) {
        match self {
            Runtime::Ring => uring::sleep(time).await,
            Runtime::Portable => epoll::sleep(time).await,
        }
    }

    /// Does `work`, or gives up after `time`: then there is no outcome.
    pub async fn in_time<T>(self, time: Duration, work: impl Future<Output = T>) -> Option<T> {
        let (mut work, mut late) = (pin!(work), pin!(self.sleep(time)));
        poll_fn(|context| match work.as_mut().poll(context) {
            Poll::Ready(outcome) => Poll::Ready(Some(outcome)),
            Poll::Pending => late.as_mut().poll(context).map(|()| None),
        })
        .await
    }

    /// Lets every other ready task run, and those that sockets, disks and threads have made ready. What has more to do
    /// than one turn of it goes on by this and not by waking itself: else the executor would look at nothing else until
    /// all of it is done.
    pub async fn yield_to_io(self) {
        match self {
            Runtime::Ring => uring::yield_to_io().await,
            Runtime::Portable => epoll::yield_to_io().await,
        }
    }

    /// Does `work`, which may block, on one of [`BACKGROUND_THREADS`]. A panic there is a panic here.
    pub async fn spawn_blocking<T: Send + 'static>(self, work: impl FnOnce() -> T + Send + 'static) -> T {
        match self {
            Runtime::Ring => uring::spawn_blocking(work).await,
            Runtime::Portable => epoll::spawn_blocking(work).await,
        }
    }

    /// Takes a listening socket over.
    pub fn listen(self, socket: net::listen::Listener) -> io::Result<Listener> {
        match self {
            Runtime::Ring => Ok(Listener::Ring(socket.into_glommio())),
            Runtime::Portable => epoll::listen(socket.into_std()?),
        }
    }

    /// Takes over a connection that was begun. It stands when it can be written to.
    pub fn dial(self, socket: net::dial::Dialled) -> io::Result<Stream> {
        match self {
            Runtime::Ring => Ok(Stream::Ring(socket.into_glommio())),
            Runtime::Portable => epoll::dial(socket.into_std()?),
        }
    }
}

/// Half of the processors, and one at least: for what strangers have this process compute.
pub(crate) fn half_of_processors() -> usize {
    let all =
        EVERYWHERE.get().map_or_else(|| available_parallelism().map_or(1, Into::into), |(_, count)| *count);
    (all / 2).max(1)
}

/// From here on this thread may run wherever the process may. Threads, and the next life of a process, begin where their maker
/// may run, and the state core's may have one processor.
pub(crate) fn run_everywhere() {
    if let Some((all, _)) = EVERYWHERE.get() {
        // Where that fails it is late, not wrong.
        let _ = sched_setaffinity(None, all);
    }
}

/// Does `work`, which computes for milliseconds, away from the state core's processor. That one looks idle whenever a write
/// is with the disk, and the scheduler would not take it back before its next tick.
pub(crate) fn aside<T>(work: impl FnOnce() -> T) -> T {
    if let (Some(&(mut others, _)), Some(&taken)) = (EVERYWHERE.get(), STATE_CPU.get()) {
        others.unset(taken);
        // It fails where there are no others.
        let _ = sched_setaffinity(None, &others);
    }
    let done = work();
    run_everywhere();
    done
}

#[cfg(test)]
mod tests {
    use tuning::profile::{Choice, Host, decide};

    use super::*;

    fn own() -> CpuSet {
        sched_getaffinity(None).unwrap()
    }

    /// Eight processors had one that served everybody.
    #[test]
    fn cores_for_clients_may_run_wherever_the_process_may() {
        let host = Host::probe(&std::env::temp_dir());
        for runtime in [Runtime::Portable, Runtime::Ring] {
            let everywhere = own();
            let one = (0..CpuSet::MAX_CPU).find(|cpu| everywhere.is_set(*cpu));
            let profile = Profile { state_cpu: Choice::new(one, "a test"), ..decide(&host, None).unwrap() };
            let ran = std::thread::spawn(move || {
                runtime.run(&profile, async move {
                    let beside = std::thread::spawn(move || runtime.run_beside(async { own() }));
                    let computing = runtime.spawn_blocking(|| aside(own)).await;
                    assert_eq!(computing.count(), (everywhere.count() - 1).max(1));
                    (own().count(), beside.join().unwrap().unwrap())
                })
            });
            match ran.join().unwrap() {
                Ok((count, beside)) => assert_eq!((count, beside), (1, everywhere), "{runtime:?}"),
                Err(error) => assert_eq!(runtime, Runtime::Ring, "some hosts refuse io_uring: {error}"),
            }
        }
    }
}
