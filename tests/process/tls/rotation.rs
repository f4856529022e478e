//! Checks that certificates and CAs can be replaced while the server runs. New connections must use the new
//! files, and existing connections must keep working.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use rustls::ClientConfig;

use super::{Failure, Fixture, HANG_TIMEOUT, Targets, ensure, wait_until};
use kontiki_tests::harness::certificates::{self, CertificateAuthority};
use kontiki_tests::harness::secure::HttpsConn;
use kontiki_tests::harness::server::Binary;

/// The target for the time until new connections use the new files.
const ROTATION_TARGET: Duration = Duration::from_secs(1);

/// Replaces the server certificate, its key and the trusted CA while `count` connections are open.
///
/// etcd reloads certificates and keys but not CAs, so the CA stays the same if `is_etcd` is set.
pub(super) fn rotates_without_restart(
    binary: &Binary,
    count: usize,
    is_etcd: bool,
    targets: &mut Targets,
) -> Result<String> {
    let fixture = Fixture::start(binary, |dir, _| {
        vec!["--client-cert-auth".to_owned(), format!("--trusted-ca-file={}", dir.join("ca.crt").display())]
    })?;
    let before = certificates::client(&fixture.authority, Some(&fixture.client), &["http/1.1"]);
    let mut open = Vec::new();
    for _ in 0..count {
        let mut secure = HttpsConn::open(fixture.tls_address, &before)?;
        // Send a request, because the server closes connections that never send one.
        secure.get("/health")?;
        open.push(secure);
    }

    let successor = CertificateAuthority::new("successor");
    let new_client = successor.issue("root", &["client.test"]);
    let client = if is_etcd { &fixture.client } else { &new_client };
    successor.issue("server", &["localhost", "127.0.0.1"]).write(fixture.dir.path(), "server")?;
    if !is_etcd {
        fs::write(fixture.path("ca.crt"), successor.pem())?;
    }
    let after = certificates::client(&successor, Some(client), &["http/1.1"]);
    let can_connect = |config: &Arc<ClientConfig>| {
        HttpsConn::open(fixture.tls_address, config)
            .and_then(|mut secure| secure.get("/health"))
            .is_ok_and(|(status, _)| status == 200)
    };
    let elapsed = wait_until(HANG_TIMEOUT, || can_connect(&after)).ok_or_else(|| {
        Failure::Violation(format!("the new certificates are not in use after {HANG_TIMEOUT:?}"))
    })?;
    targets.at_most("certificate rotation time", elapsed, ROTATION_TARGET);
    // This client trusts only the old CA, which did not sign the new server certificate.
    assert!(!can_connect(&before), "the server still presents the old certificate");
    check_connections(&mut open)?;
    let elapsed = elapsed.as_millis();
    Ok(format!("certificates rotated in {elapsed} ms with {count} open connections"))
}

/// Checks that a request succeeds on each of the open connections.
fn check_connections(open: &mut [HttpsConn]) -> Result<()> {
    for secure in open {
        let (status, body) = secure.get("/health")?;
        assert!(status == 200, "an existing connection got {status} {body}");
    }
    Ok(())
}
