//! Spreads new connections evenly over the frontend threads.
//!
//! All frontend threads accept on the same listening sockets, and the kernel tends to wake the same thread
//! every time. A thread therefore stops accepting while it has noticeably more connections than another one.
//! Stalled threads are left out of the comparison, so that they cannot block new connections.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tokio::sync::Notify;

/// One frontend thread's handle to the load figures of all frontend threads.
#[derive(Debug)]
pub(crate) struct AcceptBalancer {
    loads: Arc<[ThreadLoad]>,
    /// The index of this thread in `loads`.
    index: usize,
    epoch: Instant,
}

/// The load that one thread last reported. Relaxed ordering is enough: `changed` orders the accesses that
/// matter, and every thread checks again on each timer tick.
#[derive(Debug, Default)]
struct ThreadLoad {
    connections: AtomicU64,
    /// The time at which the report becomes stale, in milliseconds since [`AcceptBalancer::epoch`].
    valid_until_ms: AtomicU64,
    changed: Notify,
}

impl AcceptBalancer {
    /// Creates the handles for `count` threads. `epoch` must not be later than any time passed to them.
    pub(crate) fn for_threads(count: usize, epoch: Instant) -> impl Iterator<Item = AcceptBalancer> {
        let loads: Arc<[ThreadLoad]> = (0..count).map(|_| ThreadLoad::default()).collect();
        (0..count).map(move |index| AcceptBalancer { loads: Arc::clone(&loads), index, epoch })
    }

    /// Reports that this thread is running and has `connections` open connections. Call this before each
    /// accept and on every timer tick.
    pub(crate) fn report(&self, now: Instant, connections: u64) {
        let load = &self.loads[self.index];
        load.valid_until_ms.store(self.millis_since_epoch(now + STALLED_AFTER), Ordering::Relaxed);
        if load.connections.swap(connections, Ordering::Relaxed) == connections {
            load.changed.notify_waiters();
        } else {
            self.loads.iter().for_each(|load| load.changed.notify_waiters());
        }
    }

    /// Waits until this thread may accept another connection.
    pub(crate) async fn wait(&self) {
        loop {
            let notified = self.loads[self.index].changed.notified();
            if !self.is_ahead(Instant::now()) {
                return;
            }
            notified.await;
        }
    }

    fn is_ahead(&self, now: Instant) -> bool {
        let connections = |load: &ThreadLoad| load.connections.load(Ordering::Relaxed);
        let running = self
            .loads
            .iter()
            .filter(|load| load.valid_until_ms.load(Ordering::Relaxed) > self.millis_since_epoch(now));
        running
            .map(connections)
            .any(|other| connections(&self.loads[self.index]) > other + other / SLACK_DIVISOR)
    }

    fn millis_since_epoch(&self, time: Instant) -> u64 {
        time.saturating_duration_since(self.epoch).as_millis() as u64
    }
}

/// A thread that has not reported for this long, which is two timer ticks, is considered stalled.
const STALLED_AFTER: Duration = Duration::from_millis(100);

/// A thread may exceed another thread's connection count by that count divided by this. The slack lets a
/// burst of connections be accepted in batches, without a cross-thread wake-up for each one.
const SLACK_DIVISOR: u64 = 16;

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Waker};

    use super::*;

    #[test]
    fn connections_are_spread_evenly_although_the_kernel_prefers_one_thread() {
        let epoch = Instant::now();
        let threads: Vec<AcceptBalancer> = AcceptBalancer::for_threads(2, epoch).collect();
        // The reports are dated in the future, so that neither thread can appear stalled.
        let reported_at = epoch + Duration::from_secs(3600);
        let may_accept = |thread: &AcceptBalancer| {
            pin!(thread.wait()).poll(&mut Context::from_waker(Waker::noop())).is_ready()
        };
        let mut connections = [0, 0];
        for _ in 0..8 {
            threads.iter().zip(connections).for_each(|(thread, count)| thread.report(reported_at, count));
            connections[threads.iter().position(may_accept).expect("no thread accepts")] += 1;
        }
        assert_eq!(connections, [4, 4]);
    }

    #[test]
    fn busier_thread_waits_unless_the_others_have_stalled() {
        let now = Instant::now();
        let threads: Vec<AcceptBalancer> = AcceptBalancer::for_threads(2, now).collect();
        for (connections, ahead) in [
            ([0, 0], [false, false]),
            ([1, 2], [false, true]),
            ([170, 160], [false, false]),
            ([171, 160], [true, false]),
        ] {
            threads.iter().zip(connections).for_each(|(thread, count)| thread.report(now, count));
            assert_eq!([0, 1].map(|thread| threads[thread].is_ahead(now)), ahead, "{connections:?}");
        }
        threads[0].report(now + STALLED_AFTER, 171);
        assert!(!threads[0].is_ahead(now + STALLED_AFTER));
    }
}
