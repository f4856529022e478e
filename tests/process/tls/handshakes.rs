//! Checks the TLS handshake timeout, and that other clients are served during a series of handshakes.

use std::io::{ErrorKind, Read};
use std::time::{Duration, Instant};

use anyhow::Result;
use kontiki_tests::harness::background::{put_until, run_during};
use kontiki_tests::harness::certificates;
use kontiki_tests::harness::secure::{HttpsConn, connect_from};
use kontiki_tests::harness::server::Binary;
use kontiki_tests::harness::tls_server::TlsServer;
use kontiki_tests::harness::wait::HANG_TIMEOUT;

use super::etcdctl;
use crate::subject;

/// The number of connections that never start a handshake.
const IDLE_CONNECTIONS: usize = 3;
/// The server's timeout for a TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

tls_test!(idle_connections_time_out: default);

/// Checks that the server closes idle connections after the handshake timeout, logs that, and serves other
/// clients in the meantime.
fn idle_connections_time_out(binary: &Binary) -> Result<()> {
    let fixture = TlsServer::start(binary, |_, _| Vec::new())?;
    let started = Instant::now();
    let idle = (0..IDLE_CONNECTIONS).map(|_| connect_from([127, 0, 8, 1].into(), fixture.tls_address));
    let idle = idle.collect::<Result<Vec<_>, _>>()?;
    etcdctl(&fixture, None, &["put", "a", "b"])?;
    for mut stream in idle {
        stream.set_read_timeout(Some(HANDSHAKE_TIMEOUT + HANG_TIMEOUT))?;
        let result = stream.read_to_end(&mut Vec::new());
        let is_open = result.is_err_and(|error| error.kind() == ErrorKind::WouldBlock);
        assert!(!is_open, "an idle connection is still open after {:?}", started.elapsed());
    }
    let elapsed = started.elapsed();
    // A slow machine can only delay the close, so it cannot violate this lower bound.
    assert!(elapsed >= HANDSHAKE_TIMEOUT / 2, "idle connections were closed after only {elapsed:?}");
    let is_logged = fixture.server.wait_for_line("i/o timeout", HANG_TIMEOUT);
    assert!(is_logged, "the handshake timeout was not logged");
    Ok(())
}

tls_test!(puts_are_served_during_many_handshakes: default);

/// One client writes on the plain-text port while another opens TLS connections one after the other.
fn puts_are_served_during_many_handshakes(binary: &Binary) -> Result<()> {
    let fixture = TlsServer::start(binary, |_, _| Vec::new())?;
    let config = certificates::client(&fixture.authority, None, &["http/1.1"]);
    let reconnect = || {
        for _ in 0..subject::size(200, 1000) {
            let (status, _) = HttpsConn::open(fixture.tls_address, &config)?.get("/version")?;
            assert_eq!(status, 200);
        }
        Ok(())
    };
    let address = fixture.server.client();
    run_during(|done| put_until(done, Duration::ZERO, address), reconnect).map(drop)
}
