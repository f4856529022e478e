//! Checks TLS on the client and peer ports.
//!
//! This module covers serving over TLS and `--auto-tls`. `rejections` covers clients that must not get in,
//! `rotation` replaces certificates on a running server, and `handshakes` covers the handshake timeout and
//! the cost of many handshakes. `websockets` covers watches over WebSockets.
//!
//! The expected log messages are those of etcd 3.6.16. etcd passes the check too, except for the rotation of
//! the CA, the WebSockets and the backup.

mod handshakes;
mod rejections;
mod rotation;
mod websockets;

use std::io::Write;
use std::net::{SocketAddr, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use kontiki_tests::harness::certificates::{self, CertFiles, CertificateAuthority, IssuedCert};
use kontiki_tests::harness::client::Client;
use kontiki_tests::harness::scratch::{Scratch, free_ports};
use kontiki_tests::harness::secure::HttpsConn;
use kontiki_tests::harness::server::{Binary, Server, Site};
use kontiki_tests::harness::tunnel::Tunnel;
use kontiki_tests::harness::wire::Request;

use super::targets::Targets;
use super::{CheckResult, Failure, HANG_TIMEOUT, ensure, expect_ok, wait_until};

/// Runs all TLS scenarios. `full` uses more connections, and `is_etcd` skips the rotation of the CA,
/// the WebSockets and the backup.
pub fn run(binary: &Binary, full: bool, is_etcd: bool, targets: &mut Targets) -> CheckResult {
    let mut summaries = vec![serves_all_protocols(binary)?];
    summaries.push(rejections::invalid_clients_are_rejected(binary)?);
    summaries.push(rejections::invalid_peers_are_rejected(binary)?);
    summaries.push(rejections::every_listener_enforces_the_crl(binary)?);
    summaries.push(auto_tls(binary)?);
    if !is_etcd {
        summaries.push(websockets::serve_watches(binary)?);
        summaries.push(backup_loads_renewed_files(binary)?);
    }
    summaries.push(shares_a_wildcard_port(binary)?);
    summaries.push(self_signed_p521(binary)?);
    summaries.push(rotation::rotates_without_restart(
        binary,
        if full { 1000 } else { 100 },
        is_etcd,
        targets,
    )?);
    summaries.push(handshakes::idle_connections_time_out(binary, targets)?);
    summaries.push(handshakes::reconnects(binary, full, targets)?);
    Ok(summaries.join("; "))
}

/// A server with a plain-text port and a TLS port, together with its CA and a valid client certificate.
struct Fixture {
    server: Server,
    tls_address: SocketAddr,
    authority: CertificateAuthority,
    client: IssuedCert,
    client_files: CertFiles,
    dir: Scratch,
}

impl Fixture {
    /// Starts the server. `flags` receives the certificate directory and the CA, and returns additional
    /// flags.
    fn start(
        binary: &Binary,
        flags: impl Fn(&Path, &CertificateAuthority) -> Vec<String>,
    ) -> Result<Fixture> {
        let dir = Scratch::new("tls")?;
        let authority = CertificateAuthority::new("ours");
        let client = authority.issue("root", &["client.test"]);
        let client_files = client.write(dir.path(), "client")?;
        authority.issue("server", &["localhost", "127.0.0.1"]).write(dir.path(), "server")?;
        std::fs::write(dir.path().join("ca.crt"), authority.pem())?;
        let site = Site::new("tls")?;
        let [port] = free_ports()?;
        let secure = SocketAddr::from(([127, 0, 0, 1], port));
        let urls = format!("--listen-client-urls=http://{},https://{secure}", site.client());
        let path = |name: &str| dir.path().join(name).display().to_string();
        let mut all = vec![
            urls,
            format!("--cert-file={}", path("server.crt")),
            format!("--key-file={}", path("server.key")),
        ];
        all.extend(flags(dir.path(), &authority));
        let all: Vec<&str> = all.iter().map(String::as_str).collect();
        let server = Server::start_at(binary, site, &all).map_err(|(error, _)| error)?;
        Ok(Fixture { server, tls_address: secure, authority, client, client_files, dir })
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Runs etcdctl against the TLS port, with `identity` as its client certificate.
    fn etcdctl(&self, identity: Option<&CertFiles>, args: &[&str]) -> Result<Output> {
        let mut flags = vec![format!("--cacert={}", self.path("ca.crt").display())];
        if let Some(CertFiles { certificate, key }) = identity {
            flags.extend([format!("--cert={}", certificate.display()), format!("--key={}", key.display())]);
        }
        etcdctl(self.tls_address, &flags, args)
    }
}

fn etcdctl(server: SocketAddr, flags: &[String], args: &[&str]) -> Result<Output> {
    let program = Binary::etcd()?.path.with_file_name("etcdctl");
    let endpoint = format!("--endpoints=https://{server}");
    let command = [&endpoint, "--command-timeout=30s"];
    Ok(Command::new(program).args(command).args(flags).args(args).output()?)
}

fn expect_success(output: Output) -> Result<String> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    assert!(output.status.success(), "etcdctl: {}", text(&output.stderr));
    Ok(text(&output.stdout))
}

/// Starts `kontiki backup run` with an expired certificate and another CA. It must survive files that are
/// half written, and connect once they have been renewed.
fn backup_loads_renewed_files(binary: &Binary) -> Result<String> {
    let fixture = Fixture::start(binary, |dir, _| {
        vec!["--client-cert-auth".into(), format!("--trusted-ca-file={}", dir.join("ca.crt").display())]
    })?;
    let (dir, ca) = (fixture.dir.path(), fixture.path("backup-ca.crt"));
    let CertFiles { certificate, key } = fixture.authority.issue_expired("root").write(dir, "backup")?;
    std::fs::write(&ca, CertificateAuthority::new("previous").pem())?;
    let mut args = vec!["backup".into(), "run".into(), format!("--endpoints={}", fixture.tls_address)];
    for (flag, path) in
        [("to", &fixture.path("target")), ("cacert", &ca), ("cert", &certificate), ("key", &key)]
    {
        args.push(format!("--{flag}={}", path.display()));
    }
    let backup = binary.spawn(args)?;
    let wait_for = |text: &str| {
        assert!(
            backup.wait_for_line(text, HANG_TIMEOUT),
            "the backup did not log {text:?}:\n{}",
            backup.lines().join("\n")
        );
        Ok(())
    };
    wait_for("starting the backup failed")?;
    std::fs::write(&key, "")?;
    wait_for("reading the TLS files failed")?;
    fixture.client.write(dir, "backup")?;
    std::fs::write(&ca, fixture.authority.pem())?;
    wait_for("saved a snapshot")?;
    Ok("a backup loaded renewed certificates".into())
}

/// Checks a wildcard port that is listed with both schemes. It serves both, still requires a certificate from
/// TLS clients, and logs IPv4 clients with their IPv4 addresses.
fn shares_a_wildcard_port(binary: &Binary) -> Result<String> {
    let [port] = free_ports()?;
    let fixture = Fixture::start(binary, |dir, _| {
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
    Ok("http and https on one wildcard port".to_owned())
}

/// Checks mutual TLS with etcdctl, where both sides use one self-signed P-521 certificate that is its own CA.
fn self_signed_p521(binary: &Binary) -> Result<String> {
    let fixture = Fixture::start(binary, |dir, _| {
        for name in ["server.crt", "server.key", "client.crt", "client.key", "ca.crt"] {
            let pem = include_str!("../../../../net/tests/fixtures/tls/self-signed.pem");
            let (certificate, key) = pem.split_at(pem.rfind("-----BEGIN").expect("the fixture has a key"));
            let contents = if name.ends_with(".key") { key } else { certificate };
            std::fs::write(dir.join(name), contents).expect("cannot write the certificate");
        }
        vec![format!("--trusted-ca-file={}", dir.join("ca.crt").display())]
    })?;
    let flags = ["--dial-timeout=30s", "put", "a", "b"];
    expect_success(fixture.etcdctl(Some(&fixture.client_files), &flags)?)?;
    Ok("self-signed P-521 certificate".to_owned())
}

/// Checks that the TLS port serves etcdctl, gRPC, and HTTP requests over both HTTP/2 and HTTP/1.1, and that
/// ALPN selects the right protocol.
fn serves_all_protocols(binary: &Binary) -> Result<String> {
    let fixture = Fixture::start(binary, |_, _| Vec::new())?;
    expect_success(fixture.etcdctl(None, &["put", "a", "b"])?)?;
    let got = expect_success(fixture.etcdctl(None, &["get", "a", "--print-value-only"])?)?;
    assert!(got == "b\n", "etcdctl got {got:?}");

    let config = certificates::client(&fixture.authority, None, &["h2"]);
    let tunnel = Tunnel::open(fixture.tls_address, &config)?;
    let mut client = Client::open(tunnel.address())?;
    // The value is larger than the largest HTTP/2 frame and than a TLS record.
    let value = vec![7; 1 << 20];
    expect_ok(client.put(b"large", &value))?;
    let got = expect_ok(client.range(&kontiki_tests::harness::requests::range(b"large", b"")))?;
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
        assert!(found == Some(status) && body.contains(expected_text), "{}", {
            let path = request.headers.iter().find(|(name, _)| name == ":path");
            format!("{path:?} over HTTP/2: {found:?} {body}")
        });
    }
    for (offers, chosen) in
        [(&["h2"][..], Some("h2")), (&["http/1.1"], None), (&[], None), (&["http/1.1", "h2"], Some("h2"))]
    {
        let secure =
            HttpsConn::open(fixture.tls_address, &certificates::client(&fixture.authority, None, offers))?;
        assert!(
            secure.protocol().as_deref() == chosen,
            "ALPN offer {offers:?} selected {:?}",
            secure.protocol()
        );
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
    Ok("etcdctl, gRPC and HTTP work".to_owned())
}

/// Checks `--auto-tls` on a TCP port and on a Unix socket. The generated certificate must survive a restart.
fn auto_tls(binary: &Binary) -> Result<String> {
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
        expect_success(etcdctl(server, &insecure_flags, &["put", "a", value])?)?;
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
    Ok("--auto-tls works".to_owned())
}
