//! Checks that certificates and CAs can be replaced while the server runs. New connections must use the new
//! files, and existing connections must keep working.

use std::fs;
use std::process::Command;
use std::sync::Arc;

use anyhow::Result;
use kontiki_tests::harness::certificates::{self, CertificateAuthority};
use kontiki_tests::harness::client::http_get;
use kontiki_tests::harness::secure::HttpsConn;
use kontiki_tests::harness::server::Binary;
use kontiki_tests::harness::tls_server::TlsServer;
use kontiki_tests::harness::wait::{HANG_TIMEOUT, wait_until};
use rustls::ClientConfig;

use crate::commands::has_phrase;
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

test_with!(connected_client_of_a_removed_ca_is_reported_until_it_has_gone: kontiki, frontend_thread);

/// Follows the guide's steps for rotating the CA, with a client that takes no part in them.
fn connected_client_of_a_removed_ca_is_reported_until_it_has_gone(binary: &Binary) -> Result<()> {
    let fixture = TlsServer::start_with_client_auth(binary)?;
    let address = fixture.server.client();
    let expect = |connections: u32| -> Result<()> {
        let series = format!("kontiki_client_certificate_faults{{fault=\"untrusted\"}} {connections}\n");
        let has_series = || http_get(address, "/metrics").is_ok_and(|text| text.contains(&series));
        assert!(wait_until(HANG_TIMEOUT, has_series).is_some(), "the metrics lack {series}");
        let status =
            Command::new(&binary.path).args(["status", "--endpoints", &address.to_string()]).output()?;
        let is_named =
            has_phrase(&String::from_utf8_lossy(&status.stderr), "CN=root at 127.0.0.1: untrusted");
        assert_eq!((status.status.success(), is_named), (connections == 0, connections > 0), "{status:?}");
        Ok(())
    };
    let connect = |client| -> Result<HttpsConn> {
        let config = certificates::client(&fixture.authority, Some(client), &["http/1.1"]);
        let mut secure = HttpsConn::open(fixture.tls_address, &config)?;
        secure.get("/version")?;
        Ok(secure)
    };
    let forgotten = [connect(&fixture.client)?, connect(&fixture.client)?];
    let successor = CertificateAuthority::new("successor");
    let renewed = successor.issue("renewed", &[]);
    fs::write(fixture.path("ca.crt"), fixture.authority.pem() + &successor.pem())?;
    assert!(wait_until(HANG_TIMEOUT, || connect(&renewed).is_ok()).is_some(), "the new CA is not trusted");
    let _renewed = connect(&renewed)?;
    expect(0)?;
    fs::write(fixture.path("ca.crt"), successor.pem())?;
    expect(2)?;
    drop(forgotten);
    expect(0)
}

tls_test!(expired_certificate_is_reported_until_it_is_replaced: kontiki);

fn expired_certificate_is_reported_until_it_is_replaced(binary: &Binary) -> Result<()> {
    let fixture = TlsServer::start_with_client_auth(binary)?;
    let path = |name| fixture.path(name).display().to_string();
    let (address, file) = (fixture.server.client(), path("server.crt"));
    let (expired, valid) = (fixture.authority.issue_expired("s"), fixture.authority.issue("s", &[]));
    for (certificate, is_expired, phrase) in
        [(expired, true, "expired at 2000-"), (valid, false, "expires in ")]
    {
        certificate.write(fixture.dir.path(), "server")?;
        let series = format!("kontiki_certificate_expiring{{file=\"{file}\"}} {}", u8::from(is_expired));
        let has_series = || http_get(address, "/metrics").is_ok_and(|text| text.contains(&series));
        assert!(wait_until(HANG_TIMEOUT, has_series).is_some(), "the metrics lack {series}");

        let status =
            Command::new(&binary.path).args(["status", "--endpoints", &address.to_string()]).output()?;
        assert_eq!(status.status.success(), !is_expired);
        let check = Command::new(&binary.path)
            .args(["check-config", "--data-dir", &path("data"), "--cert-file", &file])
            .args(["--key-file", &path("server.key")])
            .args(["--listen-client-urls=https://127.0.0.1:1", "--advertise-client-urls=https://127.0.0.1:1"])
            .output()?;
        assert_eq!(check.status.code(), Some(is_expired.into()), "{check:?}");
        for output in [status, check] {
            let expected = format!("{file} (CN=s) {phrase}");
            assert!(has_phrase(&String::from_utf8_lossy(&output.stdout), &expected), "{output:?}");
        }
    }
    assert!(fixture.server.wait_for_line("a certificate has expired", HANG_TIMEOUT));
    Ok(())
}

tls_test!(failed_reload_is_reported_until_the_files_are_corrected: kontiki);

fn failed_reload_is_reported_until_the_files_are_corrected(binary: &Binary) -> Result<()> {
    let fixture = TlsServer::start_with_client_auth(binary)?;
    let address = fixture.server.client();
    for name in ["server.key", "ca.crt"] {
        let file = fixture.path(name);
        let original = fs::read(&file)?;
        for (contents, is_failing) in [(&b"text"[..], true), (&original, false)] {
            fs::write(&file, contents)?;
            let series = format!("kontiki_tls_reload_failing{{kind=\"client\"}} {}", u8::from(is_failing));
            let has_series = || http_get(address, "/metrics").is_ok_and(|text| text.contains(&series));
            assert!(wait_until(HANG_TIMEOUT, has_series).is_some(), "the metrics lack {series}");
            let status =
                Command::new(&binary.path).args(["status", "--endpoints", &address.to_string()]).output()?;
            let names_file = String::from_utf8_lossy(&status.stderr).contains(&file.display().to_string());
            assert_eq!((status.status.success(), names_file), (!is_failing, is_failing), "{status:?}");
        }
    }
    Ok(())
}
