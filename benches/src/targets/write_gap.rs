//! Records when each member acknowledges writes while something happens to a cluster.
//!
//! A client sends its puts at a fixed interval without waiting for responses. A member that holds or drops a put while it
//! has no leader therefore delays no later one, and the time at which it serves again is known to within about an interval.

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use kontiki_tests::harness::client::Client;
use kontiki_tests::harness::requests::put;
use kontiki_tests::harness::wire::StreamId;

/// The time without an acknowledgement after which a client gives up its puts and connects again.
const SILENCE_MAX: Duration = Duration::from_millis(500);
/// The longest wait for the newest put, after which the client looks for responses to the older ones.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// An acknowledged put.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Write {
    pub sent: Instant,
    pub acknowledged: Instant,
}

/// A client that writes to one member until it is dropped.
pub(crate) struct Writer {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Default)]
struct Shared {
    is_stopped: AtomicBool,
    writes: Mutex<Vec<Write>>,
}

impl Writer {
    /// Starts to send a put to `address` in every `interval`.
    pub(crate) fn start(address: SocketAddr, interval: Duration) -> Writer {
        let shared = Arc::new(Shared::default());
        let own = Arc::clone(&shared);
        // An error only lengthens the gap.
        let thread = thread::spawn(move || {
            while own.write_on_new_connection(address, interval).is_err() {
                thread::sleep(interval);
            }
        });
        Writer { shared, thread: Some(thread) }
    }

    /// Returns the puts that have been acknowledged so far, in that order.
    pub(crate) fn writes(&self) -> Vec<Write> {
        self.shared.writes.lock().expect("the client does not panic").clone()
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.shared.is_stopped.store(true, Ordering::Relaxed);
        self.thread.take().map(JoinHandle::join);
    }
}

impl Shared {
    /// Writes until the client is stopped, and fails if a put does or the member is silent.
    fn write_on_new_connection(&self, address: SocketAddr, interval: Duration) -> io::Result<()> {
        if self.is_stopped.load(Ordering::Relaxed) {
            return Ok(());
        }
        let mut client = Client::open(address)?;
        let mut in_flight: Vec<(StreamId, Instant)> = Vec::new();
        let (mut next_put, mut last_response) = (Instant::now(), Instant::now());
        while !self.is_stopped.load(Ordering::Relaxed) {
            let now = Instant::now();
            if now > last_response + SILENCE_MAX {
                return Err(io::ErrorKind::TimedOut.into());
            }
            if now >= next_put {
                in_flight.push((client.start("/etcdserverpb.KV/Put", &put("/probe", ""))?, now));
                next_put = now.max(next_put + interval);
            }
            let Some(&(newest, _)) = in_flight.last() else {
                thread::sleep(next_put - now);
                continue;
            };
            // Only a put that has succeeded has a response message.
            let conn = client.conn();
            let has_newest = conn.recv_message(newest, POLL_INTERVAL)?.is_some();
            for (stream, sent) in std::mem::take(&mut in_flight) {
                if (stream == newest && has_newest) || conn.take_message(stream).is_some() {
                    last_response = Instant::now();
                    let write = Write { sent, acknowledged: last_response };
                    self.writes.lock().expect("no reader panics").push(write);
                    conn.finish(stream)?;
                } else if conn.has_ended(stream) {
                    return Err(io::Error::other("a put has failed"));
                } else {
                    in_flight.push((stream, sent));
                }
            }
        }
        Ok(())
    }
}

/// Returns the longest time after `since` in which none of `writers` had a put acknowledged.
pub(crate) fn longest_gap(writers: &[Writer], since: Instant) -> Duration {
    let times = writers.iter().flat_map(Writer::writes).map(|write| write.acknowledged);
    let mut times: Vec<Instant> = times.filter(|&time| time > since).chain([since]).collect();
    times.sort_unstable();
    times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default()
}
