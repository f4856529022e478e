//! Checks TLS on the client and peer ports.
//!
//! This module covers serving over TLS and `--auto-tls`. `rejections` covers clients that must not get in,
//! `rotation` replaces certificates on a running server, and `handshakes` covers the handshake timeout and
//! the cost of many handshakes. `websockets` covers watches over WebSockets.
//!
//! The expected log messages are etcd's, and etcd passes the tests in the `default` configuration too.
//! Renegotiation is not tested, because rustls does not support it.

/// Defines tests of `scenario` in the configuration `usual`, and ignored tests in all other configurations.
macro_rules! tls_test {
    ($scenario:ident: $usual:ident) => {
        test_with!($scenario:
            $usual,
            #[ignore = "repeats a test in another configuration"] io_uring,
            #[ignore = "repeats a test in another configuration"] epoll,
            #[ignore = "repeats a test in another configuration"] frontend_thread,
        );
    };
}

mod handshakes;
mod rejections;
mod rotation;
mod websockets;

use std::io::Write;
use std::net::{SocketAddr, TcpStream};
use std::os::unix::net::UnixStream;
use std::process::Command;

use anyhow::Result;
use kontiki_tests::harness::certificates::{self, CertFiles, CertificateAuthority};
use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::requests::get;
use kontiki_tests::harness::scratch::free_ports;
use kontiki_tests::harness::secure::HttpsConn;
use kontiki_tests::harness::server::{Binary, Server, Site};
use kontiki_tests::harness::tls_server::TlsServer;
use kontiki_tests::harness::tunnel::Tunnel;
use kontiki_tests::harness::wait::{HANG_TIMEOUT, wait_until};
use kontiki_tests::harness::wire::Request;

/// Runs etcdctl like [`run_etcdctl`] against the TLS port, with `identity` as its client certificate.
fn etcdctl(fixture: &TlsServer, identity: Option<&CertFiles>, args: &[&str]) -> Result<String> {
    let mut flags = vec![format!("--cacert={}", fixture.path("ca.crt").display())];
    if let Some(CertFiles { certificate, key }) = identity {
        flags.extend([format!("--cert={}", certificate.display()), format!("--key={}", key.display())]);
    }
    run_etcdctl(fixture.tls_address, &flags, args)
}

/// Runs etcdctl, asserts that it succeeds, and returns its standard output.
fn run_etcdctl(server: SocketAddr, flags: &[String], args: &[&str]) -> Result<String> {
    let program = Binary::etcd()?.path.with_file_name("etcdctl");
    let command = [&format!("--endpoints=https://{server}"), "--command-timeout=30s"];
    let output = Command::new(program).args(command).args(flags).args(args).output()?;
    assert!(output.status.success(), "etcdctl {args:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

tls_test!(backup_loads_renewed_certificates: kontiki);

/// Starts `kontiki backup run` with an expired certificate and another CA, while the server does not respond.
/// It must survive files that are half written, and connect once they have been renewed.
fn backup_loads_renewed_certificates(binary: &Binary) -> Result<()> {
    let fixture = TlsServer::start_with_client_auth(binary)?;
    let (dir, ca) = (fixture.dir.path(), fixture.path("backup-ca.crt"));
    let CertFiles { certificate, key } = fixture.authority.issue_expired("root").write(dir, "backup")?;
    std::fs::write(&ca, CertificateAuthority::new("previous").pem())?;
    let mut args = vec!["backup".into(), "run".into(), format!("--endpoints={}", fixture.tls_address)];
    for (flag, path) in
        [("to", &fixture.path("target")), ("cacert", &ca), ("cert", &certificate), ("key", &key)]
    {
        args.push(format!("--{flag}={}", path.display()));
    }
    args.push("--command-timeout=2s".into());
    fixture.server.process().pause()?;
    let backup = binary.spawn(args)?;
    let wait_for = |text: &str| {
        assert!(
            backup.wait_for_line(text, HANG_TIMEOUT),
            "the backup did not log {text:?}:\n{}",
            backup.lines().join("\n")
        );
    };
    wait_for("starting the backup failed");
    std::fs::write(&key, "")?;
    wait_for("reading the TLS files failed");
    std::fs::write(&ca, fixture.authority.pem())?;
    fixture.client.write(dir, "backup")?;
    wait_for("reading the TLS files works again");
    fixture.server.process().signal(rustix::process::Signal::CONT)?;
    wait_for("saved a snapshot");
    Ok(())
}

tls_test!(wildcard_port_serves_both_http_and_https: default);

/// Checks a wildcard port that is listed with both schemes. It serves both, still requires a certificate from
/// TLS clients, and logs IPv4 clients with their IPv4 addresses.
fn wildcard_port_serves_both_http_and_https(binary: &Binary) -> Result<()> {
    let [port] = free_ports()?;
    let fixture = TlsServer::start(binary, |dir, _| {
        let ca = dir.join("ca.crt");
        vec![
            format!("--listen-client-http-urls=http://0.0.0.0:{port},https://0.0.0.0:{port}"),
            format!("--trusted-ca-file={}", ca.display()),
        ]
    })?;
    let address = SocketAddr::from(([127, 0, 0, 1], port));
    let mut plain = TcpStream::connect(address)?;
    plain.set_read_timeout(Some(HANG_TIMEOUT))?;
    plain.write_all(b"GET /version HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")?;
    let response = std::io::read_to_string(plain)?;
    assert!(response.contains("etcdserver"), "plain request on the shared port: {response}");
    let get = |identity| {
        let config = certificates::client(&fixture.authority, identity, &["http/1.1"]);
        HttpsConn::open(address, &config)?.get("/version")
    };
    let (_, body) = get(Some(&fixture.client))?;
    assert!(body.contains("etcdserver"), "TLS request on the shared port: {body}");
    assert!(get(None).is_err(), "the shared port accepted TLS without a certificate");
    let is_logged = || {
        let is_rejection = |line: &String| line.contains("didn't provide a certificate");
        fixture.server.log().iter().any(|line| is_rejection(line) && !line.contains("::ffff:"))
    };
    assert!(
        wait_until(HANG_TIMEOUT, is_logged).is_some(),
        "the rejection was not logged with an IPv4 address"
    );
    Ok(())
}

tls_test!(self_signed_p521_certificate_is_accepted: default);

/// Checks mutual TLS with etcdctl, where both sides use one self-signed P-521 certificate that is its own CA.
fn self_signed_p521_certificate_is_accepted(binary: &Binary) -> Result<()> {
    let fixture = TlsServer::start(binary, |dir, _| {
        for name in ["server.crt", "server.key", "client.crt", "client.key", "ca.crt"] {
            let pem = include_str!("../../../net/tests/fixtures/tls/self-signed.pem");
            let (certificate, key) = pem.split_at(pem.rfind("-----BEGIN").expect("the fixture has a key"));
            let contents = if name.ends_with(".key") { key } else { certificate };
            std::fs::write(dir.join(name), contents).expect("cannot write the certificate");
        }
        vec![format!("--trusted-ca-file={}", dir.join("ca.crt").display())]
    })?;
    let flags = ["--dial-timeout=30s", "put", "a", "b"];
    etcdctl(&fixture, Some(&fixture.client_files), &flags)?;
    Ok(())
}

tls_test!(tls_port_serves_all_protocols: default);

/// Checks that the TLS port serves etcdctl, gRPC, and HTTP requests over both HTTP/2 and HTTP/1.1, and that
/// ALPN selects the right protocol.
fn tls_port_serves_all_protocols(binary: &Binary) -> Result<()> {
    let fixture = TlsServer::start(binary, |_, _| Vec::new())?;
    etcdctl(&fixture, None, &["put", "a", "b"])?;
    let got = etcdctl(&fixture, None, &["get", "a", "--print-value-only"])?;
    assert_eq!(got, "b\n");

    let config = certificates::client(&fixture.authority, None, &["h2"]);
    let tunnel = Tunnel::open(fixture.tls_address, &config)?;
    let mut client = Client::open(tunnel.address())?;
    // The value is larger than the largest HTTP/2 frame and than a TLS record.
    let value = vec![7; 1 << 20];
    expect_ok(client.put(b"large", &value))?;
    let got = expect_ok(client.range(&get("large")))?;
    assert!(got.kvs.len() == 1 && got.kvs[0].value == value, "a large value was corrupted in transit");
    // This body is larger than the initial flow-control window of a stream.
    let put = format!(r#"{{"key":"YQ==","value":"{}"}}"#, "QUFB".repeat(100_000));
    for (request, status, expected_text) in [
        (Request::http_get("/version"), "200", "etcdserver"),
        (Request::http_get("/health"), "200", r#""health":"true""#),
        (Request::http_get("/metrics"), "200", "etcd_server_has_leader 1"),
        (Request::http_get("/nope"), "404", "404 page not found"),
        (Request::json("/v3/kv/put", &put), "200", r#""revision":"#),
        (Request::json("/v3/kv/range", r#"{"key":"YQ=="}"#), "200", "QUFBQUFB"),
        (Request::json("/v3/kv/range", "{"), "400", r#""code":3"#),
        (Request::json("/v3/lease/keepalive", r#"{"ID":"9"}"#), "200", r#"{"result":{"#),
        (Request::json("/v3/nope", "{}"), "404", r#""code":5"#),
    ] {
        let response = client.conn().exchange(&request)?;
        let found =
            response.blocks[0].iter().find(|(name, _)| name == ":status").map(|(_, value)| value.as_str());
        let body = String::from_utf8_lossy(&response.body).into_owned();
        let path = request.headers.iter().find(|(name, _)| name == ":path");
        assert!(
            found == Some(status) && body.contains(expected_text),
            "{path:?} over HTTP/2: {found:?} {body}"
        );
    }
    for (offers, chosen) in
        [(&["h2"][..], Some("h2")), (&["http/1.1"], None), (&[], None), (&["http/1.1", "h2"], Some("h2"))]
    {
        let secure =
            HttpsConn::open(fixture.tls_address, &certificates::client(&fixture.authority, None, offers))?;
        assert_eq!(secure.protocol().as_deref(), chosen, "the client offered {offers:?}");
    }
    let mut http1 =
        HttpsConn::open(fixture.tls_address, &certificates::client(&fixture.authority, None, &["http/1.1"]))?;
    for (path, status, expected_text) in
        [("/health", 200, "true"), ("/version", 200, "etcdserver"), ("/nope", 404, "404")]
    {
        let (found, body) = http1.get(path)?;
        assert!(found == status && body.contains(expected_text), "{path} over HTTP/1.1: {found} {body}");
    }
    drop(fixture.server.terminate()?);
    Ok(())
}

tls_test!(auto_tls_certificate_survives_a_restart: default);

/// Checks `--auto-tls` on a TCP port and on a Unix socket. The generated certificate must survive a restart.
fn auto_tls_certificate_survives_a_restart(binary: &Binary) -> Result<()> {
    let mut site = Site::new("auto-tls")?;
    let name = site.scratch().path().join("tls.sock");
    let server = site.client();
    let urls = format!("--listen-client-urls=https://{server},unixs://{}", name.display());
    let advertise = format!("--advertise-client-urls=https://{server}");
    let flags = [urls.as_str(), &advertise, "--auto-tls"];
    let files = ["cert.pem", "key.pem"].map(|file| site.data_dir().join("fixtures/client").join(file));
    let insecure_flags = ["--insecure-transport=false".to_owned(), "--insecure-skip-tls-verify".to_owned()];
    let mut generated = None;
    for value in ["1", "2"] {
        let running = Server::start_at(binary, site, &flags).map_err(|(error, _)| error)?;
        run_etcdctl(server, &insecure_flags, &["put", "a", value])?;
        let now = files.iter().map(std::fs::read).collect::<Result<Vec<_>, _>>()?;
        assert!(
            generated.replace(now.clone()).is_none_or(|generated| generated == now),
            "the certificate was generated again after a restart"
        );
        // The handshake must get far enough to fail on the certificate. It is self-signed, and etcd's uses a
        // key type that not every client supports.
        let config = certificates::client(&CertificateAuthority::new("unrelated"), None, &[]);
        let error =
            HttpsConn::handshake(UnixStream::connect(&name)?, &config).err().map(|error| error.to_string());
        assert!(
            error
                .as_ref()
                .is_some_and(|error| error.contains("certificate") || error.contains("fatal alert")),
            "{}: {error:?}",
            name.display()
        );
        let (status, stopped_site) = running.terminate()?;
        assert!(status.is_some(), "the server did not exit on SIGTERM");
        site = stopped_site;
    }
    Ok(())
}
