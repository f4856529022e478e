//! Measures certificate rotation, the handshake timeout, and the effect of handshakes on other clients.

use std::io::Read;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use kontiki_tests::harness::certificates::{self, CertificateAuthority};
use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::secure::{HttpsConn, connect_from};
use kontiki_tests::harness::server::Binary;
use kontiki_tests::harness::tls_server::TlsServer;
use kontiki_tests::harness::wait::{HANG_TIMEOUT, wait_until};

use crate::interference::TimedClient;
use crate::report::Report;

/// The target for closing a connection that starts no handshake. The server's timeout is 10 s.
const CLOSE_TARGET: Duration = Duration::from_secs(14);

/// Takes all three measurements.
pub(crate) fn run(binary: &Binary, full: bool, report: &mut Report) -> Result<()> {
    let rotation = time_rotation(binary, if full { 1000 } else { 100 })?;
    report.at_most("time until new certificates are in use", rotation, Duration::from_secs(1));

    let tls = TlsServer::start(binary, |_, _| Vec::new())?;
    let started = Instant::now();
    // A reset ends the read with an error. So does the read timeout, which is far above the target.
    let _ = connect_from([127, 0, 0, 1].into(), tls.tls_address)?.read_to_end(&mut Vec::new());
    report.at_most("time until an idle connection is closed", started.elapsed(), CLOSE_TARGET);

    let mut client = Client::open(tls.server.client())?;
    let request = || Ok(expect_ok(client.put(b"key", b"value")).map(drop)?);
    let mut writer = TimedClient { request, pause: Duration::ZERO };
    let baseline = writer.measure_for(Duration::from_secs(2))?;
    let (config, count) =
        (certificates::client(&tls.authority, None, &["http/1.1"]), if full { 1000 } else { 200 });
    let reconnect = |_| HttpsConn::open(tls.tls_address, &config)?.get("/version").map(drop);
    let during = writer.during(|| Ok((0..count).try_for_each(reconnect)?))?;
    println!("  puts before: {baseline}; during {count} handshakes: {during}");
    report.at_most("put p99 during handshakes", during.p99, baseline.p99 * 2);
    Ok(())
}

/// Replaces the server's certificate and the trusted CA while `count` connections are open, and returns the
/// time until a client of the new CA is served. etcd does not reload its CA, so for etcd only the server's
/// certificate changes.
fn time_rotation(binary: &Binary, count: usize) -> Result<Duration> {
    let tls = TlsServer::start_with_client_auth(binary)?;
    let connect = |config| -> Result<HttpsConn> {
        let mut connection = HttpsConn::open(tls.tls_address, config)?;
        connection.get("/health")?;
        Ok(connection)
    };
    let before = certificates::client(&tls.authority, Some(&tls.client), &["http/1.1"]);
    let _open = (0..count).map(|_| connect(&before)).collect::<Result<Vec<_>>>()?;

    let (successor, is_kontiki) = (CertificateAuthority::new("successor"), binary.is_kontiki()?);
    let client_authority = if is_kontiki { &successor } else { &tls.authority };
    let after = certificates::client(&successor, Some(&client_authority.issue("root", &[])), &["http/1.1"]);
    successor.issue("server", &["localhost", "127.0.0.1"]).write(tls.dir.path(), "server")?;
    std::fs::write(tls.path("ca.crt"), client_authority.pem())?;
    wait_until(HANG_TIMEOUT, || connect(&after).is_ok()).context("the new certificates are not in use")
}
