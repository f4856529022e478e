//! The asynchronous runtime: tasks, timers, sockets and blocking threads, on io_uring or epoll.
//!
//! The rest of the server uses [`Runtime`] and does not depend on the I/O backend. The io_uring backend is
//! the default. The epoll backend is for hosts and containers that block io_uring
//! (`docs/internals/runtime.md#io-backends`). The backend is chosen once, at startup.
//!
//! [`Runtime`] is an enum and not a trait, so that the event loops are compiled only once and a socket
//! operation costs a branch instead of a virtual call. Both backends run all tasks of an executor on one
//! thread, in the order in which they were woken, so they batch requests in the same way.

mod blocking;
mod cpu_clock;
mod detached;
pub(crate) mod dial;
mod epoll;
pub(crate) mod listen;
mod name_servers;
mod notify;
mod shared_sockets;
mod slots;
mod stream;
mod system;
pub(crate) mod tls_stream;
mod uring;

use std::io;
use std::pin::pin;
use std::time::Duration;

use futures_lite::future;

pub(crate) use blocking::{BlockingPool, BlockingSlot, FRONTEND_POOL_SIZE, JobKind, replica_pool_size};
pub(crate) use cpu_clock::CpuClock;
pub use datadir::random;
pub(crate) use detached::DetachedStream;
pub(crate) use epoll::start_socket_thread;
pub(crate) use name_servers::NameServers;
pub(crate) use notify::LocalNotify;
pub(crate) use shared_sockets::{SharedSocket, SharedSockets};
pub(crate) use slots::Stage;
pub(crate) use stream::{Listener, READ_BUFFER_BYTES, Stream};
pub(crate) use system::wall_clock;
pub(crate) use tls_stream::TlsStream;
pub(crate) use uring::{Ring, current_ring, try_uring};

/// A handle to the executor of the current thread. It can be copied freely.
///
/// Except for [`Runtime::run`] and [`Runtime::run_frontend`], which start an executor, its methods must be
/// called on an executor's thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Runtime {
    /// The io_uring backend.
    Uring,
    /// The epoll backend, for hosts on which io_uring is not available.
    Epoll,
}

impl Runtime {
    /// Turns the current thread into the replica thread and runs `main` to completion, together with the
    /// tasks that it spawns.
    ///
    /// # Errors
    ///
    /// Fails if the operating system does not provide the resources that the executor needs.
    pub fn run<T>(self, main: impl Future<Output = T>) -> io::Result<T> {
        self.block_on(replica_pool_size(), main)
    }

    /// Turns the current thread into a frontend thread and runs `main` to completion.
    ///
    /// # Errors
    ///
    /// Fails if the operating system does not provide the resources that the executor needs.
    pub fn run_frontend<T>(self, main: impl Future<Output = T>) -> io::Result<T> {
        self.block_on(FRONTEND_POOL_SIZE, main)
    }

    fn block_on<T>(self, blocking_threads: usize, main: impl Future<Output = T>) -> io::Result<T> {
        match self {
            Runtime::Uring => uring::run(blocking_threads, main),
            Runtime::Epoll => epoll::run(blocking_threads, main),
        }
    }

    /// Spawns a detached task on this thread.
    ///
    /// The task first runs after the caller has yielded, so the caller may hold `RefCell` borrows that the
    /// task needs.
    pub fn spawn_local(self, task: impl Future<Output = ()> + 'static) {
        match self {
            Runtime::Uring => uring::spawn_local(task),
            Runtime::Epoll => epoll::spawn_local(task),
        }
    }

    /// Spawns a detached task and, on io_uring, polls it once before returning, so that its first I/O
    /// operation starts immediately.
    ///
    /// Until its first suspension, the task must not use a `RefCell` that the caller has borrowed.
    pub fn spawn_eager(self, task: impl Future<Output = ()> + 'static) {
        match self {
            Runtime::Uring => uring::spawn_eager(task),
            Runtime::Epoll => epoll::spawn_local(task),
        }
    }

    /// Waits for `time`. The wait can be a few milliseconds longer.
    pub async fn sleep(self, time: Duration) {
        match self {
            Runtime::Uring => uring::sleep(time).await,
            Runtime::Epoll => epoll::sleep(time).await,
        }
    }

    /// Runs `work` for at most `time`. If it does not finish, it is dropped and the result is `None`.
    pub async fn timeout<T>(self, time: Duration, work: impl Future<Output = T>) -> Option<T> {
        // Pinning here keeps the combinators below from storing further copies of a large future.
        let work = pin!(work);
        let expired = async {
            self.sleep(time).await;
            None
        };
        future::or(async { Some(work.await) }, expired).await
    }

    /// Yields until the other ready tasks have run and the executor has polled for I/O.
    ///
    /// A long-running task must use this between steps. A task that only woke itself would keep the executor
    /// from noticing socket, disk and thread completions until it was done.
    pub async fn yield_to_io(self) {
        match self {
            Runtime::Uring => uring::sleep(Duration::ZERO).await,
            Runtime::Epoll => epoll::yield_to_io().await,
        }
    }

    /// Runs `work`, which may block, on the executor's blocking thread pool and returns its result.
    ///
    /// # Panics
    ///
    /// Panics if `work` panics.
    pub async fn spawn_blocking<T: Send + 'static>(self, work: impl FnOnce() -> T + Send + 'static) -> T {
        match self {
            Runtime::Uring => uring::spawn_blocking(work).await,
            Runtime::Epoll => epoll::spawn_blocking(work).await,
        }
    }

    /// Prepares a listening socket for use on this thread's executor.
    pub fn listen(self, socket: listen::Listener) -> Listener {
        match self {
            Runtime::Uring => Listener::Uring(uring::Socket::new(socket.into_socket())),
            Runtime::Epoll => Listener::Epoll(socket.into_socket()),
        }
    }

    /// Registers a connecting or connected socket with this thread's executor. The connection is established
    /// once the stream is writable.
    ///
    /// # Errors
    ///
    /// Fails if the socket cannot be registered with epoll.
    pub fn dial(self, socket: socket2::Socket) -> io::Result<Stream> {
        match self {
            Runtime::Uring => Ok(Stream::Uring(uring::Socket::new(socket))),
            Runtime::Epoll => epoll::dial(socket),
        }
    }
}
