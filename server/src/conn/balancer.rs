//! Which of the cores for clients take the next connection: those that have the fewest.
//!
//! All listen at the same sockets, and of those that wait there the kernel wakes the same one again and again. So a core that is
//! ahead stays away, unless those behind it have stalled.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tokio::sync::Notify;

/// One core's part.
#[derive(Debug)]
pub struct Rota {
    seats: Arc<[Seat]>,
    own: usize,
    begun: Instant,
}

/// What a core has said of itself. Relaxed: the bell orders it, and each core looks again with its clock.
#[derive(Debug, Default)]
struct Seat {
    connections: AtomicU64,
    /// Until when that counts, in milliseconds since the beginning.
    until_ms: AtomicU64,
    bell: Notify,
}

impl Rota {
    /// The parts of `count` cores.
    pub fn of(count: usize, begun: Instant) -> impl Iterator<Item = Rota> {
        let seats: Arc<[Seat]> = (0..count).map(|_| Seat::default()).collect();
        (0..count).map(move |own| Rota { seats: Arc::clone(&seats), own, begun })
    }

    /// This core runs, and has so many `connections`. To be said with each new one, and with each turn of its clock.
    pub fn report(&self, now: Instant, connections: u64) {
        let own = &self.seats[self.own];
        own.until_ms.store(self.ms(now + STALLED_AFTER), Ordering::Relaxed);
        if own.connections.swap(connections, Ordering::Relaxed) == connections {
            own.bell.notify_waiters();
        } else {
            self.seats.iter().for_each(|seat| seat.bell.notify_waiters());
        }
    }

    /// Waits until this core is not ahead.
    pub async fn wait(&self) {
        loop {
            let news = self.seats[self.own].bell.notified();
            if !self.is_ahead(Instant::now()) {
                return;
            }
            news.await;
        }
    }

    fn is_ahead(&self, now: Instant) -> bool {
        let connections = |seat: &Seat| seat.connections.load(Ordering::Relaxed);
        let running = self.seats.iter().filter(|seat| seat.until_ms.load(Ordering::Relaxed) > self.ms(now));
        running.map(connections).any(|other| connections(&self.seats[self.own]) > other + other / LEAD_PART)
    }

    fn ms(&self, time: Instant) -> u64 {
        time.saturating_duration_since(self.begun).as_millis() as u64
    }
}

/// Two turns of a core's clock.
const STALLED_AFTER: Duration = Duration::from_millis(100);

/// A core may have one in so many more than another: a crowd is not taken one by one, each with a wake-up.
const LEAD_PART: u64 = 16;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_is_ahead_waits_but_not_for_a_core_that_has_stalled() {
        let now = Instant::now();
        let cores: Vec<Rota> = Rota::of(2, now).collect();
        for (connections, ahead) in [
            ([0, 0], [false, false]),
            ([1, 2], [false, true]),
            ([170, 160], [false, false]),
            ([171, 160], [true, false]),
        ] {
            cores.iter().zip(connections).for_each(|(core, count)| core.report(now, count));
            assert_eq!([0, 1].map(|core| cores[core].is_ahead(now)), ahead, "{connections:?}");
        }
        cores[0].report(now + STALLED_AFTER, 171);
        assert!(!cores[0].is_ahead(now + STALLED_AFTER));
    }
}
