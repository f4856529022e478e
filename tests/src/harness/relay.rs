//! A TCP proxy that adds a fixed latency, to simulate distance between members.
//!
//! The proxy never loses or reorders bytes. It can also record what the connecting side sends, so that a test
//! can replay it later.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::num::NonZeroU64;
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

/// A record of the bytes that the connecting side sent on each relayed connection. Clones share the record.
#[derive(Clone, Debug, Default)]
pub struct Tape(Arc<Mutex<Vec<Track>>>);

/// The destination of one relayed connection and the bytes that were sent to it.
pub type Track = (SocketAddr, Vec<u8>);

impl Tape {
    /// Returns all connections recorded so far, in the order in which they were opened.
    pub fn tracks(&self) -> Vec<Track> {
        self.0.lock().expect("the lock should not be poisoned").clone()
    }

    /// Starts recording a new connection and returns a function that appends bytes to it.
    fn record(&self, to: SocketAddr) -> impl Fn(&[u8]) + use<> {
        let mut tracks = self.0.lock().expect("the lock should not be poisoned");
        let (tape, at) = (self.clone(), tracks.len());
        tracks.push((to, Vec::new()));
        move |said| tape.0.lock().expect("the lock should not be poisoned")[at].1.extend_from_slice(said)
    }
}

/// Starts a proxy to `to` on a free port of 127.0.0.1 and returns the proxy's address.
///
/// Every byte is delayed by `one_way`, in both directions. The proxy runs until the process exits.
///
/// # Errors
///
/// Fails if no port can be bound.
pub fn open(to: SocketAddr, one_way: Duration, tape: Option<Tape>) -> io::Result<SocketAddr> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let address = listener.local_addr()?;
    thread::spawn(move || {
        for near in listener.incoming().flatten() {
            // If the destination is unreachable, the client sees its connection close.
            let _ = join(near, to, one_way, tape.as_ref());
        }
    });
    Ok(address)
}

fn join(near: TcpStream, to: SocketAddr, one_way: Duration, tape: Option<&Tape>) -> io::Result<()> {
    let far = TcpStream::connect(to)?;
    let record = tape.map(|tape| tape.record(to));
    for (from, to, record) in [(near.try_clone()?, far.try_clone()?, record), (far, near, None)] {
        to.set_nodelay(true)?;
        let (sent, arriving) = mpsc::channel();
        thread::spawn(move || hear(from, &sent, one_way, record));
        thread::spawn(move || say(to, &arriving));
    }
    Ok(())
}

/// A chunk of bytes and the time at which to deliver it. An empty chunk marks the end of the stream.
type Said = (Instant, Vec<u8>);

fn hear(mut from: TcpStream, sent: &Sender<Said>, one_way: Duration, record: Option<impl Fn(&[u8])>) {
    let mut buffer = vec![0; 64 << 10];
    loop {
        let len = from.read(&mut buffer).unwrap_or(0);
        record.iter().for_each(|record| record(&buffer[..len]));
        if sent.send((Instant::now() + one_way, buffer[..len].to_vec())).is_err() || len == 0 {
            return;
        }
    }
}

fn say(mut to: TcpStream, arriving: &Receiver<Said>) {
    // By default the kernel may oversleep by 50 us, which is a tenth of the delay that the tests use.
    let _ = rustix::thread::set_current_timer_slack(NonZeroU64::new(1));
    for (arrives, said) in arriving {
        thread::sleep(arrives.saturating_duration_since(Instant::now()));
        if said.is_empty() || to.write_all(&said).is_err() {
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
        let (to, tape) = (server.local_addr().unwrap(), Tape::default());
        let mut client = TcpStream::connect(open(to, one_way, Some(tape.clone())).unwrap()).unwrap();
        let begun = Instant::now();
        client.write_all(b"ab").unwrap();
        let (mut there, _) = server.accept().unwrap();
        let mut heard = [0; 2];
        there.read_exact(&mut heard).unwrap();
        there.write_all(&heard).unwrap();
        drop(there);
        let mut answer = Vec::new();
        client.read_to_end(&mut answer).unwrap();
        assert_eq!(answer, b"ab");
        assert_eq!(tape.tracks(), [(to, answer)]);
        assert!(begun.elapsed() >= 2 * one_way, "{:?}", begun.elapsed());
    }
}
