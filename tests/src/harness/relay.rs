//! A TCP proxy that adds a fixed latency, to simulate distance between members.
//!
//! The proxy never reorders bytes. It can also record what the connecting side sends, so that a test can
//! replay it later, limit the bandwidth towards one member, or make its connections silent.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::num::NonZeroU64;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;
use std::time::{Duration, Instant};

/// Sees each chunk of one direction of a connection, and returns whether to deliver it. An empty chunk is the
/// end of the stream.
type Filter = Box<dyn Fn(&[u8]) -> bool + Send>;

fn deliver_all() -> Filter {
    Box::new(|_| true)
}

/// A switch that makes relayed connections silent. Clones share the switch.
#[derive(Clone, Debug, Default)]
pub struct Silencer(Arc<AtomicU64>);

impl Silencer {
    /// Makes the connections that are open now deliver nothing, not even their end. The proxy still
    /// acknowledges their data. Later connections are not affected.
    pub fn silence_connections(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    fn filter(&self) -> Filter {
        let (count, count_at_open) = (Arc::clone(&self.0), self.0.load(Ordering::Relaxed));
        Box::new(move |_| count.load(Ordering::Relaxed) == count_at_open)
    }
}

/// A record of the bytes that the connecting side sent on each relayed connection. Clones share the record.
#[derive(Clone, Debug, Default)]
pub struct TrafficLog(Arc<Mutex<Vec<RecordedConn>>>);

/// The destination of one relayed connection and the bytes that were sent to it.
pub type RecordedConn = (SocketAddr, Vec<u8>);

impl TrafficLog {
    /// Returns all connections recorded so far, in the order in which they were opened.
    pub fn connections(&self) -> Vec<RecordedConn> {
        self.0.lock().expect("the lock should not be poisoned").clone()
    }

    /// Starts recording a new connection and returns a filter that appends bytes to it.
    fn record(&self, to: SocketAddr) -> Filter {
        let mut connections = self.0.lock().expect("the lock should not be poisoned");
        let (traffic, index) = (self.clone(), connections.len());
        connections.push((to, Vec::new()));
        Box::new(move |bytes| {
            traffic.0.lock().expect("the lock should not be poisoned")[index].1.extend_from_slice(bytes);
            true
        })
    }
}

/// The time by which a limited link may run ahead after a thread has overslept.
const BURST_TIME: Duration = Duration::from_millis(5);

/// The link over which one member receives from all others. Clones share the link.
///
/// The limit covers every byte that the member receives, whichever side has opened the connection, because
/// entries may arrive on either.
#[derive(Clone, Debug, Default)]
pub struct Downlink(Arc<Mutex<Option<DownlinkLimit>>>);

#[derive(Debug)]
struct DownlinkLimit {
    bytes_per_second: u64,
    /// The time at which the bytes so far have passed.
    free_at: Instant,
    bytes: u64,
}

impl Downlink {
    /// Limits the link from now on. Call it while the member is stopped and the others are connected to each
    /// other, because every later connection to those is taken to come from the member.
    pub fn limit(&self, bytes_per_second: u64) {
        *self.lock() = Some(DownlinkLimit { bytes_per_second, free_at: Instant::now(), bytes: 0 });
    }

    /// Returns the bytes that have passed since the link was limited.
    pub fn bytes(&self) -> u64 {
        self.lock().as_ref().map_or(0, |limit| limit.bytes)
    }

    /// Waits until `len` more bytes have passed.
    fn pass(&self, len: usize) {
        let now = Instant::now();
        let passed_at = self.lock().as_mut().map_or(now, |limit| {
            let time = Duration::from_secs_f64(len as f64 / limit.bytes_per_second as f64);
            limit.bytes += len as u64;
            limit.free_at = limit.free_at.max(now - BURST_TIME) + time;
            limit.free_at
        });
        thread::sleep(passed_at.saturating_duration_since(now));
    }

    fn lock(&self) -> MutexGuard<'_, Option<DownlinkLimit>> {
        self.0.lock().expect("the lock should not be poisoned")
    }
}

/// Starts a proxy without a delay like [`open`]. `is_behind_link` is whether `to` is the member that receives
/// over `link`.
///
/// # Errors
///
/// Fails if no port can be bound.
pub fn open_with_downlink(to: SocketAddr, link: Downlink, is_behind_link: bool) -> io::Result<SocketAddr> {
    listen(move |downstream| {
        let (link, is_limited) = (link.clone(), link.lock().is_some());
        let limit: Filter = Box::new(move |bytes| {
            if is_limited {
                link.pass(bytes.len());
            }
            true
        });
        let filters = if is_behind_link { [limit, deliver_all()] } else { [deliver_all(), limit] };
        start_forwarding(downstream, TcpStream::connect(to)?, Duration::ZERO, filters)
    })
}

/// Starts a proxy without a delay like [`open`], whose connections `silencer` can make silent.
///
/// # Errors
///
/// Fails if no port can be bound.
pub fn open_with_silencer(to: SocketAddr, silencer: Silencer) -> io::Result<SocketAddr> {
    listen(move |downstream| {
        let filters = [silencer.filter(), silencer.filter()];
        start_forwarding(downstream, TcpStream::connect(to)?, Duration::ZERO, filters)
    })
}

/// Starts a proxy to `to` on a free port of 127.0.0.1 and returns the proxy's address.
///
/// Every byte is delayed by `one_way`, in both directions. The proxy runs until the process exits.
///
/// # Errors
///
/// Fails if no port can be bound.
pub fn open(to: SocketAddr, one_way: Duration, traffic: Option<TrafficLog>) -> io::Result<SocketAddr> {
    listen(move |downstream| {
        let upstream = TcpStream::connect(to)?;
        let record = traffic.as_ref().map_or_else(deliver_all, |traffic| traffic.record(to));
        start_forwarding(downstream, upstream, one_way, [record, deliver_all()])
    })
}

fn listen(forward: impl Fn(TcpStream) -> io::Result<()> + Send + 'static) -> io::Result<SocketAddr> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let address = listener.local_addr()?;
    thread::spawn(move || {
        for downstream in listener.incoming().flatten() {
            // If the destination is unreachable, the client sees its connection close.
            let _ = forward(downstream);
        }
    });
    Ok(address)
}

fn start_forwarding(
    downstream: TcpStream,
    upstream: TcpStream,
    one_way: Duration,
    [request_filter, response_filter]: [Filter; 2],
) -> io::Result<()> {
    for (from, to, filter) in [
        (downstream.try_clone()?, upstream.try_clone()?, request_filter),
        (upstream, downstream, response_filter),
    ] {
        to.set_nodelay(true)?;
        let (sender, receiver) = mpsc::channel();
        thread::spawn(move || read_chunks(from, &sender, one_way, &filter));
        thread::spawn(move || deliver_chunks(to, &receiver));
    }
    Ok(())
}

/// A chunk of bytes and the time at which to deliver it. An empty chunk marks the end of the stream.
type DelayedChunk = (Instant, Vec<u8>);

fn read_chunks(mut from: TcpStream, sender: &Sender<DelayedChunk>, one_way: Duration, filter: &Filter) {
    let mut buffer = vec![0; 64 << 10];
    loop {
        let len = from.read(&mut buffer).unwrap_or(0);
        let chunk = &buffer[..len];
        if (filter(chunk) && sender.send((Instant::now() + one_way, chunk.to_vec())).is_err()) || len == 0 {
            return;
        }
    }
}

fn deliver_chunks(mut to: TcpStream, receiver: &Receiver<DelayedChunk>) {
    // By default the kernel may oversleep by 50 us, which is a tenth of the delay that the tests use.
    let _ = rustix::thread::set_current_timer_slack(NonZeroU64::new(1));
    for (deliver_at, bytes) in receiver {
        thread::sleep(deliver_at.saturating_duration_since(Instant::now()));
        if bytes.is_empty() || to.write_all(&bytes).is_err() {
            let _ = to.shutdown(Shutdown::Both);
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relay_delays_both_directions_and_records_the_request() {
        let server = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let one_way = Duration::from_millis(20);
        let (to, traffic) = (server.local_addr().unwrap(), TrafficLog::default());
        let mut client = TcpStream::connect(open(to, one_way, Some(traffic.clone())).unwrap()).unwrap();
        let start = Instant::now();
        client.write_all(b"ab").unwrap();
        let (mut accepted, _) = server.accept().unwrap();
        let mut received = [0; 2];
        accepted.read_exact(&mut received).unwrap();
        accepted.write_all(&received).unwrap();
        drop(accepted);
        let mut response = Vec::new();
        client.read_to_end(&mut response).unwrap();
        assert_eq!(response, b"ab");
        assert_eq!(traffic.connections(), [(to, response)]);
        assert!(start.elapsed() >= 2 * one_way, "{:?}", start.elapsed());
    }
}
