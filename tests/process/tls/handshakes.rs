//! Checks the TLS handshake timeout, and measures how a series of handshakes affects other clients.

use std::io::{ErrorKind, Read};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use super::{Failure, Fixture, HANG_TIMEOUT, Targets, ensure, expect_success};
use kontiki_tests::harness::certificates;
use kontiki_tests::harness::client::Client;
use kontiki_tests::harness::latency::LatencySummary;
use kontiki_tests::harness::remote_clients::{AffinityGuard, with_realtime_priority};
use kontiki_tests::harness::secure::{HttpsConn, connect_from};
use kontiki_tests::harness::server::Binary;

/// The number of connections that never start a handshake.
const IDLE_CONNECTIONS: usize = 3;
/// The server's timeout for a TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The time by which closing an idle connection may exceed the timeout and still meet its target.
const CLOSE_SLACK: Duration = Duration::from_secs(4);

/// Checks that the server closes idle connections after the handshake timeout, logs that, and serves other
/// clients in the meantime.
pub(super) fn idle_connections_time_out(binary: &Binary, targets: &mut Targets) -> Result<String> {
    let fixture = Fixture::start(binary, |_, _| Vec::new())?;
    let started = Instant::now();
    let idle = (0..IDLE_CONNECTIONS).map(|_| connect_from([127, 0, 8, 1].into(), fixture.tls_address));
    let idle = idle.collect::<Result<Vec<_>, _>>()?;
    expect_success(fixture.etcdctl(None, &["put", "a", "b"])?)?;
    for mut stream in idle {
        stream.set_read_timeout(Some(HANDSHAKE_TIMEOUT + HANG_TIMEOUT))?;
        let result = stream.read_to_end(&mut Vec::new());
        let is_open = result.is_err_and(|error| error.kind() == ErrorKind::WouldBlock);
        assert!(!is_open, "an idle connection is still open after {:?}", started.elapsed());
    }
    let elapsed = started.elapsed();
    // A slow machine can only delay the close, so this lower bound is not a timing target.
    assert!(elapsed >= HANDSHAKE_TIMEOUT / 2, "idle connections were closed after only {elapsed:?}");
    targets.at_most("time to close idle connections", elapsed, HANDSHAKE_TIMEOUT + CLOSE_SLACK);
    let is_logged = fixture.server.wait_for_line("i/o timeout", HANG_TIMEOUT);
    assert!(is_logged, "the handshake timeout was not logged");
    Ok(format!("{IDLE_CONNECTIONS} idle connections timed out"))
}

/// Measures puts on the plain-text port while another client opens TLS connections one after the other: 1,000
/// if `full` is set, and 200 otherwise.
pub(super) fn reconnects(binary: &Binary, full: bool, targets: &mut Targets) -> Result<String> {
    let (fixture, count) = (Fixture::start(binary, |_, _| Vec::new())?, if full { 1000 } else { 200 });
    let _affinity = AffinityGuard::avoid_process(fixture.server.id())?;
    let baseline = puts_while(&fixture, || {
        thread::sleep(Duration::from_secs(2));
        Ok(())
    })?;
    let started = Instant::now();
    let config = certificates::client(&fixture.authority, None, &["http/1.1"]);
    let under_load = puts_while(&fixture, || {
        for _ in 0..count {
            let (status, _) = HttpsConn::open(fixture.tls_address, &config)?.get("/version")?;
            assert!(status == 200, "/version returned status {status}");
        }
        Ok(())
    })?;
    let rate = count as f64 / started.elapsed().as_secs_f64();
    let summary = format!("puts before: {baseline}, during {count} handshakes at {rate:.0}/s: {under_load}");
    targets.at_most("put p99 during handshakes", under_load.p99, 2 * baseline.p99);
    Ok(summary)
}

/// Measures sequential puts for as long as `work` runs.
fn puts_while(fixture: &Fixture, work: impl FnOnce() -> Result<()>) -> Result<LatencySummary> {
    let mut client = Client::open(fixture.server.client())?;
    let done = AtomicBool::new(false);
    thread::scope(|scope| {
        let put = || -> std::io::Result<Vec<Duration>> {
            let mut times = Vec::new();
            while !done.load(Ordering::Relaxed) || times.is_empty() {
                let started = Instant::now();
                client
                    .put(b"key", b"value")?
                    .map_err(|status| std::io::Error::other(format!("{status:?}")))?;
                times.push(started.elapsed());
            }
            Ok(times)
        };
        let puts = scope.spawn(|| with_realtime_priority(put));
        let outcome = work();
        done.store(true, Ordering::Relaxed);
        let times = puts.join().expect("the writer thread panicked")?;
        outcome.map(|()| LatencySummary::from_samples(times))
    })
}
