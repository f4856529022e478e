//! Checks the TLS handshake timeout, and measures how a series of handshakes affects other clients.

use std::io::{ErrorKind, Read};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use super::{Failure, HANG_TIMEOUT, Rig, Targets, ensure, succeeds};
use crate::harness::certificates;
use crate::harness::client::Client;
use crate::harness::remote_clients::{Away, hearing_at_once};
use crate::harness::secure::{Secure, connect_from};
use crate::harness::server::Binary;
use crate::process::latency::Times;

/// The number of connections that never start a handshake.
const IDLE_CONNECTIONS: usize = 3;
/// The server's timeout for a TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The time by which closing an idle connection may exceed the timeout and still meet its target.
const CLOSE_SLACK: Duration = Duration::from_secs(4);

/// Checks that the server closes idle connections after the handshake timeout, logs that, and serves other
/// clients in the meantime.
pub(super) fn idle_connections_time_out(binary: &Binary, targets: &mut Targets) -> Result<String, Failure> {
    let rig = Rig::start(binary, |_, _| Vec::new())?;
    let begun = Instant::now();
    let idle = (0..IDLE_CONNECTIONS).map(|_| connect_from([127, 0, 8, 1].into(), rig.secure));
    let idle = idle.collect::<Result<Vec<_>, _>>()?;
    succeeds(rig.etcdctl(None, &["put", "a", "b"])?)?;
    for mut stream in idle {
        stream.set_read_timeout(Some(HANDSHAKE_TIMEOUT + HANG_TIMEOUT))?;
        let result = stream.read_to_end(&mut Vec::new());
        let is_open = result.is_err_and(|error| error.kind() == ErrorKind::WouldBlock);
        ensure(!is_open, || format!("an idle connection is still open after {:?}", begun.elapsed()))?;
    }
    let took = begun.elapsed();
    // A slow machine can only delay the close, so this lower bound is not a timing target.
    ensure(took >= HANDSHAKE_TIMEOUT / 2, || format!("idle connections were closed after only {took:?}"))?;
    targets.at_most("time to close idle connections", took, HANDSHAKE_TIMEOUT + CLOSE_SLACK);
    let is_logged = rig.server.wait_for_line("i/o timeout", HANG_TIMEOUT);
    ensure(is_logged, || "the handshake timeout was not logged".to_owned())?;
    Ok(format!("{IDLE_CONNECTIONS} idle connections timed out"))
}

/// Measures puts on the plain-text port while another client opens TLS connections one after the other: 1,000
/// if `full` is set, and 200 otherwise.
pub(super) fn reconnects(binary: &Binary, full: bool, targets: &mut Targets) -> Result<String, Failure> {
    let (rig, count) = (Rig::start(binary, |_, _| Vec::new())?, if full { 1000 } else { 200 });
    let _affinity = Away::from(rig.server.id())?;
    let alone = puts_while(&rig, || {
        thread::sleep(Duration::from_secs(2));
        Ok(())
    })?;
    let begun = Instant::now();
    let config = certificates::client(&rig.authority, None, &["http/1.1"]);
    let beside = puts_while(&rig, || {
        for _ in 0..count {
            let (status, _) = Secure::open(rig.secure, &config)?.get("/version")?;
            ensure(status == 200, || format!("/version returned status {status}"))?;
        }
        Ok(())
    })?;
    let rate = count as f64 / begun.elapsed().as_secs_f64();
    let numbers = format!("puts before: {alone}, during {count} handshakes at {rate:.0}/s: {beside}");
    targets.at_most("put p99 during handshakes", beside.p99, 2 * alone.p99);
    Ok(numbers)
}

/// Measures sequential puts for as long as `work` runs.
fn puts_while(rig: &Rig, work: impl FnOnce() -> Result<(), Failure>) -> Result<Times, Failure> {
    let mut client = Client::open(rig.server.client())?;
    let over = AtomicBool::new(false);
    thread::scope(|scope| {
        let put = || -> std::io::Result<Vec<Duration>> {
            let mut times = Vec::new();
            while !over.load(Ordering::Relaxed) || times.is_empty() {
                let begun = Instant::now();
                client
                    .put(b"key", b"value")?
                    .map_err(|status| std::io::Error::other(format!("{status:?}")))?;
                times.push(begun.elapsed());
            }
            Ok(times)
        };
        let puts = scope.spawn(|| hearing_at_once(put));
        let outcome = work();
        over.store(true, Ordering::Relaxed);
        let times = puts.join().expect("the writer thread panicked")?;
        outcome.map(|()| Times::of(times))
    })
}
