//! The epoll backend, built on tokio's single-threaded runtime.
//!
//! Blocking work runs on tokio's thread pool. WAL writes have a dedicated thread (`storage::disk::thread`).

use std::future::Future;
use std::io;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use socket2::{Domain, Socket};
use tokio::runtime::{Builder, LocalOptions};

use super::stream::Stream;
use super::{Runtime, blocking};

/// Number of task polls after which tokio checks the sockets even though more tasks are ready.
///
/// One poll can be a whole event-loop iteration or a series of sends for a streamed response. With tokio's
/// default of 61, a new request could go unnoticed for 100 ms.
const POLLS_BETWEEN_EVENTS: u32 = 8;

/// Runs `main` and the tasks that it spawns on the current thread, with a pool of at most `blocking_threads`.
pub(super) fn run<T>(blocking_threads: usize, main: impl Future<Output = T>) -> io::Result<T> {
    let runtime = blocking::pool_builder(blocking_threads)
        .event_interval(POLLS_BETWEEN_EVENTS)
        .enable_io()
        .enable_time()
        .build_local(LocalOptions::default())?;
    blocking::start_first_thread(runtime.handle());
    let outcome = runtime.block_on(main);
    // Do not wait for the pool: a DNS lookup can block for 30 s, and its result is no longer needed.
    runtime.shutdown_background();
    Ok(outcome)
}

/// Starts a thread called `name`, which runs `main` and the tasks that it spawns. They can only wait for sockets and for
/// other tasks, because the executor has neither timers nor blocking threads.
///
/// The thread uses epoll on every host. It serves a few busy sockets, for which a ring would save no system calls.
///
/// # Errors
///
/// Fails if the thread or its executor cannot be created.
pub(crate) fn start_socket_thread<F: Future<Output = ()>>(
    name: &str,
    main: impl FnOnce(Runtime) -> F + Send + 'static,
) -> io::Result<()> {
    let (report, outcome) = mpsc::channel();
    thread::Builder::new().name(name.to_owned()).spawn(move || {
        let mut builder = Builder::new_current_thread();
        match builder.event_interval(POLLS_BETWEEN_EVENTS).enable_io().build_local(LocalOptions::default()) {
            Ok(executor) => {
                drop(report);
                executor.block_on(main(Runtime::Epoll));
            }
            Err(error) => report.send(error).expect("the caller waits for the outcome"),
        }
    })?;
    outcome.recv().map_or(Ok(()), Err)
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
    blocking::join(tokio::task::spawn_blocking(work)).await
}

pub(super) fn dial(socket: Socket) -> io::Result<Stream> {
    match socket.domain()? {
        Domain::UNIX => tokio::net::UnixStream::from_std(socket.into()).map(Stream::EpollUnix),
        _ => tokio::net::TcpStream::from_std(socket.into()).map(Stream::Epoll),
    }
}
