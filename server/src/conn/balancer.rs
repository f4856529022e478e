//! Spreads new connections evenly over the frontend threads.
//!
//! All frontend threads accept on the same listening sockets, and the kernel tends to wake the same thread
//! every time. A thread therefore stops accepting while it has noticeably more connections than another one.
//!
//! A stalled thread must not block new connections. An idle thread shows no sign of life either, so threads count as
//! stalled only when they have left a connection waiting. They are then left out of the comparison until they report.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures_lite::future;
use tokio::sync::Notify;

use crate::runtime::{Listener, Runtime};

/// One frontend thread's handle to the load figures of all frontend threads.
#[derive(Debug)]
pub(crate) struct AcceptBalancer {
    loads: Arc<[ThreadLoad]>,
    /// The index of this thread in `loads`.
    index: usize,
}

/// The load that one thread last reported. Relaxed ordering is enough, because `changed` orders the accesses that
/// matter.
#[derive(Debug, Default)]
struct ThreadLoad {
    connections: AtomicU64,
    /// Whether the thread has started, and has not been found stalled since its last report.
    is_running: AtomicBool,
    changed: Notify,
}

impl AcceptBalancer {
    /// Creates the handles for `count` threads.
    pub(crate) fn for_threads(count: usize) -> impl Iterator<Item = AcceptBalancer> {
        let loads: Arc<[ThreadLoad]> = (0..count).map(|_| ThreadLoad::default()).collect();
        (0..count).map(move |index| AcceptBalancer { loads: Arc::clone(&loads), index })
    }

    /// Reports that this thread is running and has `connections` open connections. Call this before each
    /// accept and on every tick.
    pub(crate) fn report(&self, connections: u64) {
        let load = &self.loads[self.index];
        load.is_running.store(true, Ordering::Relaxed);
        if load.connections.swap(connections, Ordering::Relaxed) != connections {
            self.loads.iter().for_each(|load| load.changed.notify_waiters());
        }
    }

    /// Waits until this thread may accept another connection from `listener`.
    pub(crate) async fn wait(&self, runtime: Runtime, listener: &Listener) {
        let left_waiting = async {
            loop {
                listener.wait_for_connection().await;
                runtime.sleep(STALLED_AFTER).await;
                if listener.has_connection() {
                    return;
                }
            }
        };
        self.wait_unless(left_waiting).await;
    }

    /// Waits until this thread is not ahead of another. If `left_waiting` completes first, the threads that should
    /// have accepted the connection count as stalled.
    async fn wait_unless(&self, left_waiting: impl Future<Output = ()>) {
        let caught_up = async {
            loop {
                let notified = self.loads[self.index].changed.notified();
                if self.threads_behind().next().is_none() {
                    return;
                }
                notified.await;
            }
        };
        let stalled = async {
            left_waiting.await;
            self.threads_behind().for_each(|load| load.is_running.store(false, Ordering::Relaxed));
        };
        future::or(caught_up, stalled).await;
    }

    /// Returns the running threads that have noticeably fewer connections than this one.
    fn threads_behind(&self) -> impl Iterator<Item = &ThreadLoad> {
        let own = self.loads[self.index].connections.load(Ordering::Relaxed);
        self.loads.iter().filter(move |load| {
            let other = load.connections.load(Ordering::Relaxed);
            own > other + other / SLACK_DIVISOR && load.is_running.load(Ordering::Relaxed)
        })
    }
}

/// The time for which a connection may wait for the threads that should accept it.
const STALLED_AFTER: Duration = Duration::from_millis(100);

/// A thread may exceed another thread's connection count by that count divided by this. The slack lets a
/// burst of connections be accepted in batches, without a cross-thread wake-up for each one.
const SLACK_DIVISOR: u64 = 16;

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;
    use crate::runtime::listen;

    fn may_accept(thread: &AcceptBalancer) -> bool {
        future::block_on(future::poll_once(thread.wait_unless(pending()))).is_some()
    }

    #[test]
    fn connections_are_spread_evenly_although_the_kernel_prefers_one_thread() {
        let threads: Vec<AcceptBalancer> = AcceptBalancer::for_threads(2).collect();
        let mut connections = [0, 0];
        for _ in 0..8 {
            threads.iter().zip(connections).for_each(|(thread, count)| thread.report(count));
            connections[threads.iter().position(may_accept).expect("no thread accepts")] += 1;
        }
        assert_eq!(connections, [4, 4]);
    }

    #[test]
    fn busier_thread_waits_unless_the_others_have_stalled() {
        let threads: Vec<AcceptBalancer> = AcceptBalancer::for_threads(2).collect();
        threads[0].report(1);
        assert!(may_accept(&threads[0]), "the other thread has not started");
        for (connections, ahead) in [
            ([0, 0], [false, false]),
            ([1, 2], [false, true]),
            ([170, 160], [false, false]),
            ([171, 160], [true, false]),
        ] {
            threads.iter().zip(connections).for_each(|(thread, count)| thread.report(count));
            assert_eq!([0, 1].map(|thread| !may_accept(&threads[thread])), ahead, "{connections:?}");
        }
        future::block_on(threads[0].wait_unless(ready(())));
        threads[0].report(172);
        assert!(may_accept(&threads[0]), "a stalled thread delays only one connection");
        threads[1].report(160);
        assert!(!may_accept(&threads[0]), "the other thread has recovered");
    }

    #[test]
    fn connection_that_a_stalled_thread_leaves_waiting_is_accepted_by_a_busier_one() {
        for runtime in [Runtime::Epoll, Runtime::Uring] {
            let threads: Vec<AcceptBalancer> = AcceptBalancer::for_threads(2).collect();
            threads.iter().zip([1, 0]).for_each(|(thread, count)| thread.report(count));
            let ran = runtime.run_frontend(async {
                let listener = listen::Listener::bind("127.0.0.1:0".parse().unwrap(), false).unwrap();
                let address = listener.local_address().unwrap();
                let listener = runtime.listen(listener);
                let mut waiting = std::pin::pin!(threads[0].wait(runtime, &listener));
                assert!(future::poll_once(waiting.as_mut()).await.is_none());
                let _client = std::net::TcpStream::connect(address).unwrap();
                waiting.await;
                listener.accept().await.unwrap();
                assert!(!listener.has_connection());
            });
            assert!(ran.is_ok() || runtime == Runtime::Uring, "only io_uring may be unavailable: {ran:?}");
        }
    }
}
