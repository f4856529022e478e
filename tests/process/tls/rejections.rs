//! Checks that invalid TLS clients are rejected, and that the reason is logged with etcd's message.
//!
//! The server logs at most one rejection a minute for each source address, so every case connects from its
//! own loopback address.

use std::cell::OnceCell;
use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr};

use anyhow::{Context, Result};
use kontiki_tests::harness::certificates::{self, CertificateAuthority, IssuedCert};
use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::scratch::free_ports;
use kontiki_tests::harness::secure::{HttpsConn, connect_from};
use kontiki_tests::harness::server::Binary;
use kontiki_tests::harness::tls_server::TlsServer;
use kontiki_tests::harness::tunnel::Tunnel;
use kontiki_tests::harness::wait::{HANG_TIMEOUT, wait_until};

use super::etcdctl;

const REJECTED: &str = "rejected connection on ";

tls_test!(invalid_clients_are_rejected: default);

/// Checks the client port with certificates that are missing, untrusted, expired, revoked or issued for
/// another name, and with clients that use plain text, an unknown protocol or an old TLS version.
fn invalid_clients_are_rejected(binary: &Binary) -> Result<()> {
    let fixture = TlsServer::start(binary, |dir, authority| {
        // Start with an empty CRL. The certificate is revoked while the server runs.
        std::fs::write(dir.join("crl"), authority.revoke(&[])).expect("cannot write the CRL");
        vec![
            "--client-cert-auth".to_owned(),
            format!("--trusted-ca-file={}", dir.join("ca.crt").display()),
            format!("--client-crl-file={}", dir.join("crl").display()),
            "--client-cert-allowed-hostname=client.test,other.test".to_owned(),
        ]
    })?;
    etcdctl(&fixture, Some(&fixture.client_files), &["put", "a", "b"])?;
    let revoked = fixture.authority.issue("revoked", &["client.test"]);
    std::fs::write(fixture.path("crl"), fixture.authority.revoke(&[&revoked]))?;
    let config = certificates::client(&fixture.authority, Some(&revoked), &["http/1.1"]);
    let is_rejected = || {
        HttpsConn::open(fixture.tls_address, &config).and_then(|mut secure| secure.get("/health")).is_err()
    };
    assert!(wait_until(HANG_TIMEOUT, is_rejected).is_some(), "the new CRL was not loaded");

    let untrusted = CertificateAuthority::new("untrusted").issue("root", &["client.test"]);
    let old = fixture.authority.issue_expired("root");
    let misnamed = fixture.authority.issue("root", &["elsewhere.test"]);
    let unknown = "tls: failed to verify certificate: x509: certificate signed by unknown authority";
    let expired = "x509: certificate has expired or is not yet valid: current time ";
    let cases: [(Option<&IssuedCert>, &str); 5] = [
        (None, "tls: client didn't provide a certificate"),
        (Some(&untrusted), unknown),
        (Some(&old), expired),
        (Some(&revoked), "transport: certificate serial "),
        (Some(&misnamed), "client certificate authentication failed"),
    ];
    let mut sources = (2..).map(|last| IpAddr::from([127, 0, 7, last]));
    for (identity, reason) in cases {
        let source = sources.next().expect("the range is unbounded");
        let config = certificates::client(&fixture.authority, identity, &["http/1.1"]);
        let result = HttpsConn::handshake(connect_from(source, fixture.tls_address)?, &config)
            .and_then(|mut s| s.get("/health"));
        assert!(result.is_err(), "a client was accepted, expected {reason:?}");
        expect_rejection_logged(&fixture, source, reason);
    }
    let source = sources.next().expect("the range is unbounded");
    let mut plain = connect_from(source, fixture.tls_address)?;
    plain.write_all(b"GET /health HTTP/1.1\r\nHost: a\r\n\r\n")?;
    let mut response = Vec::new();
    // The server may close or reset the connection. Either is fine, as long as it sends nothing.
    let _ = plain.read_to_end(&mut response);
    assert!(response.is_empty(), "the TLS port responded to plain HTTP: {}", response.escape_ascii());
    expect_rejection_logged(&fixture, source, "tls: first record does not look like a TLS handshake");

    let source = sources.next().expect("the range is unbounded");
    let config = certificates::client(&fixture.authority, Some(&fixture.client), &["foo"]);
    assert!(
        HttpsConn::handshake(connect_from(source, fixture.tls_address)?, &config).is_err(),
        "a client with an unknown ALPN protocol was accepted"
    );
    expect_rejection_logged(&fixture, source, "tls: client requested unsupported application protocols");

    for minor in [1, 2] {
        let source = sources.next().expect("the range is unbounded");
        let mut old = connect_from(source, fixture.tls_address)?;
        old.write_all(&legacy_client_hello(minor))?;
        expect_rejection_logged(&fixture, source, "tls: client offered only unsupported versions");
    }

    // A TLS handshake on the plain-text port must fail too.
    let config = certificates::client(&fixture.authority, None, &["h2"]);
    assert!(HttpsConn::open(fixture.server.client(), &config).is_err(), "the plain-text port accepted TLS");
    etcdctl(&fixture, Some(&fixture.client_files), &["put", "a", "b"])?;
    Ok(())
}

/// Returns a ClientHello for TLS 1.0 (`minor` 1) or 1.1 (`minor` 2), with one cipher suite and no extensions
/// (RFC 4346 §7.4.1.2).
fn legacy_client_hello(minor: u8) -> Vec<u8> {
    let (record, handshake) = ([22, 3, 1, 0, 45], [1, 0, 0, 41]);
    let (session, suites, compressions) = ([0], [0, 2, 0xc0, 0x09], [1, 0]);
    [&record[..], &handshake, &[3, minor], &[7; 32], &session, &suites, &compressions].concat()
}

tls_test!(invalid_peers_are_rejected: default);

/// Checks the peer port, where a certificate must also have the allowed common name and list the address from
/// which the peer connects.
fn invalid_peers_are_rejected(binary: &Binary) -> Result<()> {
    let [port] = free_ports()?;
    let fixture = TlsServer::start(binary, |dir, _| {
        vec![
            format!("--listen-peer-urls=https://127.0.0.1:{port}"),
            format!("--peer-cert-file={}", dir.join("server.crt").display()),
            format!("--peer-key-file={}", dir.join("server.key").display()),
            format!("--peer-trusted-ca-file={}", dir.join("ca.crt").display()),
            "--peer-client-cert-auth".to_owned(),
            "--peer-cert-allowed-cn=member".to_owned(),
        ]
    })?;
    let get_version = |source, identity: Option<&IssuedCert>| {
        let config = certificates::client(&fixture.authority, identity, &["http/1.1"]);
        HttpsConn::handshake(connect_from(source, ([127, 0, 0, 1], port).into())?, &config)?.get("/version")
    };
    get_version([127, 0, 8, 1].into(), Some(&fixture.authority.issue("member", &["127.0.8.1"])))?;
    let cases = [
        (None, "tls: client didn't provide a certificate"),
        (
            Some(CertificateAuthority::new("untrusted").issue("member", &["127.0.8.3"])),
            "signed by unknown authority",
        ),
        (Some(fixture.authority.issue("other", &["127.0.8.4"])), "client certificate authentication failed"),
        (Some(fixture.authority.issue("member", &["127.0.8.1"])), "is valid for 127.0.8.1, not 127.0.8.5"),
    ];
    for ((identity, reason), last) in cases.iter().zip(2..) {
        let source = IpAddr::from([127, 0, 8, last]);
        assert!(get_version(source, identity.as_ref()).is_err(), "a peer was accepted, expected {reason:?}");
        expect_rejection_logged(&fixture, source, reason);
    }
    Ok(())
}

/// Waits for the log message that rejects `source`, and checks that it contains `reason`.
fn expect_rejection_logged(fixture: &TlsServer, source: IpAddr, reason: &str) {
    let from = format!("\"remote-addr\":\"{source}:");
    let line =
        || fixture.server.log().into_iter().find(|line| line.contains(REJECTED) && line.contains(&from));
    wait_until(HANG_TIMEOUT, || line().is_some());
    let line = line();
    assert!(
        line.as_ref().is_some_and(|line| line.contains(reason)),
        "expected {reason:?} in the log, found {line:?}"
    );
}

tls_test!(every_listener_enforces_the_crl: default);

/// Checks that every listener enforces the CRL: each accepts a valid certificate and rejects a revoked one.
fn every_listener_enforces_the_crl(binary: &Binary) -> Result<()> {
    let [peer, metrics, http] = free_ports()?.map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
    let revoked = OnceCell::new();
    let fixture = TlsServer::start(binary, |dir, authority| {
        let revoked = revoked.get_or_init(|| authority.issue("revoked", &["127.0.0.1"]));
        std::fs::write(dir.join("crl"), authority.revoke(&[revoked])).expect("cannot write the CRL");
        let path = |name| dir.join(name).display().to_string();
        vec![
            format!("--listen-peer-urls=https://{peer}"),
            format!("--listen-metrics-urls=https://{metrics}"),
            format!("--listen-client-http-urls=https://{http}"),
            "--client-cert-auth".to_owned(),
            format!("--trusted-ca-file={}", path("ca.crt")),
            format!("--client-crl-file={}", path("crl")),
            "--peer-client-cert-auth".to_owned(),
            format!("--peer-cert-file={}", path("server.crt")),
            format!("--peer-key-file={}", path("server.key")),
            format!("--peer-trusted-ca-file={}", path("ca.crt")),
            format!("--peer-crl-file={}", path("crl")),
        ]
    })?;
    let valid = fixture.authority.issue("valid", &["127.0.0.1"]);

    // A listener is probed with a GET of its HTTP path, or with a gRPC call if it has none.
    let listeners = [
        ("client", fixture.tls_address, None),
        ("peer", peer, Some("/version")),
        ("metrics", metrics, Some("/health")),
        ("HTTP", http, Some("/version")),
    ];
    for (name, address, path) in listeners {
        let probe = |identity| -> Result<()> {
            let protocol = if path.is_some() { "http/1.1" } else { "h2" };
            let config = certificates::client(&fixture.authority, identity, &[protocol]);
            match path {
                Some(path) => Ok(HttpsConn::open(address, &config)?.get(path).map(drop)?),
                None => {
                    let tunnel = Tunnel::open(address, &config)?;
                    Ok(expect_ok(Client::open(tunnel.address())?.status()).map(drop)?)
                }
            }
        };
        probe(Some(&valid)).with_context(|| format!("the {name} listener rejected a valid certificate"))?;
        assert!(probe(revoked.get()).is_err(), "the {name} listener accepted a revoked certificate");
    }
    Ok(())
}
