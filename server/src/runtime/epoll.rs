//! The epoll backend, built on tokio's single-threaded runtime.
//!
//! Blocking work runs on tokio's thread pool. WAL writes have a dedicated thread (`engine::disk::thread`).

use std::future::Future;
use std::io;
use std::time::Duration;

use net::dial::StdStream;
use net::listen::StdListener;
use tokio::runtime::{Builder, LocalOptions};

use super::affinity::{pin_replica_thread, reset_affinity};
use super::blocking::{FRONTEND_POOL_SIZE, REPLICA_POOL_SIZE};
use super::stream::{Listener, Stream};

/// Number of task polls after which tokio checks the sockets even though more tasks are ready.
///
/// One poll can be a whole event-loop iteration or a series of sends for a streamed response. With tokio's
/// default of 61, a new request could go unnoticed for 100 ms.
const POLLS_BETWEEN_EVENTS: u32 = 8;

/// The time for which an idle blocking thread is kept, which is for the life of the process.
///
/// The pool then always has a thread for queued work, whatever the host allows later.
const BLOCKING_THREAD_KEEP_ALIVE: Duration = Duration::from_secs(u32::MAX as u64);

pub(super) fn run<T>(main: impl Future<Output = T>) -> io::Result<T> {
    pin_replica_thread();
    block_on(REPLICA_POOL_SIZE, main)
}

/// Runs a frontend thread's executor, which is not pinned to a CPU.
pub(super) fn run_frontend<T>(main: impl Future<Output = T>) -> io::Result<T> {
    block_on(FRONTEND_POOL_SIZE, main)
}

fn block_on<T>(background_threads: usize, main: impl Future<Output = T>) -> io::Result<T> {
    let runtime = Builder::new_current_thread()
        .event_interval(POLLS_BETWEEN_EVENTS)
        .enable_io()
        .enable_time()
        .max_blocking_threads(background_threads)
        .thread_keep_alive(BLOCKING_THREAD_KEEP_ALIVE)
        .thread_name("background")
        .on_thread_start(reset_affinity)
        .build_local(LocalOptions::default())?;
    // Start the first blocking thread now, while the room that startup has found for it is still there.
    runtime.spawn_blocking(|| ());
    let outcome = runtime.block_on(main);
    // Do not wait for the pool: a DNS lookup can block for 30 s, and its result is no longer needed.
    runtime.shutdown_background();
    Ok(outcome)
}

pub(super) fn spawn_local(task: impl Future<Output = ()> + 'static) {
    tokio::task::spawn_local(task);
}

pub(super) async fn sleep(time: Duration) {
    tokio::time::sleep(time).await;
}

/// tokio resumes a task that yielded only after it has polled the sockets.
pub(super) async fn yield_to_io() {
    tokio::task::yield_now().await;
}

pub(super) async fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await {
        Ok(done) => done,
        Err(error) => std::panic::resume_unwind(error.into_panic()),
    }
}

pub(super) fn listen(socket: StdListener) -> io::Result<Listener> {
    match socket {
        StdListener::Tcp(socket) => tokio::net::TcpListener::from_std(socket).map(Listener::Epoll),
        StdListener::Unix(socket) => tokio::net::UnixListener::from_std(socket).map(Listener::EpollUnix),
    }
}

pub(super) fn dial(socket: StdStream) -> io::Result<Stream> {
    match socket {
        StdStream::Tcp(socket) => tokio::net::TcpStream::from_std(socket).map(Stream::Epoll),
        StdStream::Unix(socket) => tokio::net::UnixStream::from_std(socket).map(Stream::EpollUnix),
    }
}
