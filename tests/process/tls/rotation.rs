//! Checks that certificates and CAs can be replaced while the server runs. New connections must use the new
//! files, and existing connections must keep working.

use std::fs;
use std::sync::Arc;

use anyhow::Result;
use kontiki_tests::harness::certificates::{self, CertificateAuthority};
use kontiki_tests::harness::secure::HttpsConn;
use kontiki_tests::harness::server::Binary;
use kontiki_tests::harness::tls_server::TlsServer;
use kontiki_tests::harness::wait::{HANG_TIMEOUT, wait_until};
use rustls::ClientConfig;

use crate::subject;

tls_test!(certificates_are_replaced_without_a_restart: default);

/// Replaces the server certificate, its key and the trusted CA while many connections are open.
///
/// etcd reloads certificates and keys but not CAs, so the CA stays the same if the server is etcd.
fn certificates_are_replaced_without_a_restart(binary: &Binary) -> Result<()> {
    let is_etcd = !binary.is_kontiki()?;
    let fixture = TlsServer::start_with_client_auth(binary)?;
    let before = certificates::client(&fixture.authority, Some(&fixture.client), &["http/1.1"]);
    let mut open = Vec::new();
    for _ in 0..subject::size(100, 1000) {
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
    assert!(
        wait_until(HANG_TIMEOUT, || can_connect(&after)).is_some(),
        "the new certificates are not in use"
    );
    // These clients trust only the old CA, which did not sign the new server certificate. The second one can
    // resume an earlier TLS session, which etcd allows without presenting a certificate.
    let unresumed = certificates::client(&fixture.authority, Some(&fixture.client), &["http/1.1"]);
    assert!(!can_connect(&unresumed), "the server still presents the old certificate");
    assert!(is_etcd || !can_connect(&before), "the server resumed a session from before the rotation");
    for secure in &mut open {
        let (status, body) = secure.get("/health")?;
        assert_eq!(status, 200, "an existing connection got {body}");
    }
    Ok(())
}
