//! Who is turned away, and why: the server's log says it in etcd's words, once a minute for each source.

use std::io::{Read, Write};
use std::net::IpAddr;
use std::time::Duration;

use super::{Failure, Rig, ensure, succeeds};
use crate::harness::certificates::{self, Authority, Issued};
use crate::harness::secure::{Secure, connect_from};
use crate::harness::server::Binary;

const SAID_MAX: Duration = Duration::from_secs(5);
const REJECTED: &str = "rejected connection on ";

/// Certificates that are missing, strange, old, revoked or of the wrong name, and callers that speak no TLS.
pub(super) fn run(binary: &Binary) -> Result<String, Failure> {
    let rig = Rig::start(binary, |dir, authority| {
        // The list is written before anybody can be on it; the one who is comes later.
        std::fs::write(dir.join("crl"), authority.revoke(&[])).expect("the directory is ours");
        vec![
            "--client-cert-auth".to_owned(),
            format!("--trusted-ca-file={}", dir.join("ca.crt").display()),
            format!("--client-crl-file={}", dir.join("crl").display()),
            "--client-cert-allowed-hostname=client.test,other.test".to_owned(),
        ]
    })?;
    succeeds(rig.etcdctl(Some(&rig.client_files), &["put", "a", "b"])?)?;
    let revoked = rig.authority.issue("revoked", &["client.test"]);
    std::fs::write(rig.path("crl"), rig.authority.revoke(&[&revoked]))?;
    std::thread::sleep(Duration::from_secs(1));

    let strange = Authority::new("strange").issue("root", &["client.test"]);
    let old = rig.authority.issue_expired("root");
    let misnamed = rig.authority.issue("root", &["elsewhere.test"]);
    let unknown = "tls: failed to verify certificate: x509: certificate signed by unknown authority";
    let expired = "x509: certificate has expired or is not yet valid: current time ";
    let cases: [(Option<&Issued>, &str); 5] = [
        (None, "tls: client didn't provide a certificate"),
        (Some(&strange), unknown),
        (Some(&old), expired),
        (Some(&revoked), "transport: certificate serial "),
        (Some(&misnamed), "client certificate authentication failed"),
    ];
    // Each comes from an address of its own.
    let mut sources = (2..).map(|last| IpAddr::from([127, 0, 7, last]));
    for (identity, why) in cases {
        let source = sources.next().expect("there are enough");
        let config = certificates::client(&rig.authority, identity, &["http/1.1"]);
        let asked =
            Secure::over(connect_from(source, rig.secure)?, &config).and_then(|mut s| s.get("/health"));
        ensure(asked.is_err(), || format!("let in, where {why:?} was due"))?;
        says(&rig, source, why)?;
    }
    let source = sources.next().expect("there are enough");
    let mut plain = connect_from(source, rig.secure)?;
    plain.write_all(b"GET /health HTTP/1.1\r\nHost: a\r\n\r\n")?;
    let mut answer = Vec::new();
    // Closed with bytes unread, or without: both mean that nothing was said.
    let _ = plain.read_to_end(&mut answer);
    ensure(answer.is_empty(), || format!("plain HTTP is answered: {}", answer.escape_ascii()))?;
    says(&rig, source, "tls: first record does not look like a TLS handshake")?;

    let source = sources.next().expect("there are enough");
    let config = certificates::client(&rig.authority, Some(&rig.client), &["foo"]);
    ensure(Secure::over(connect_from(source, rig.secure)?, &config).is_err(), || {
        "let in with foo".to_owned()
    })?;
    says(&rig, source, "tls: client requested unsupported application protocols")?;

    for minor in [1, 2] {
        let source = sources.next().expect("there are enough");
        let mut old = connect_from(source, rig.secure)?;
        old.write_all(&hello_of_old(minor))?;
        says(&rig, source, "tls: client offered only unsupported versions")?;
    }

    // The other way round: TLS to the plain port.
    let config = certificates::client(&rig.authority, None, &["h2"]);
    ensure(Secure::open(rig.server.client(), &config).is_err(), || "TLS on the plain port".to_owned())?;
    succeeds(rig.etcdctl(Some(&rig.client_files), &["put", "a", "b"])?)?;
    Ok(format!("{} kinds of callers turned away", cases.len() + 5))
}

/// The greeting of a client that speaks TLS 1.0 (1) or 1.1 (2), with one cipher suite and no extension (RFC 4346 §7.4.1.2).
fn hello_of_old(minor: u8) -> Vec<u8> {
    let (record, handshake) = ([22, 3, 1, 0, 45], [1, 0, 0, 41]);
    let (session, suites, compressions) = ([0], [0, 2, 0xc0, 0x09], [1, 0]);
    [&record[..], &handshake, &[3, minor], &[7; 32], &session, &suites, &compressions].concat()
}

/// At the peer port a certificate must also have the allowed name, and the address that its owner calls from.
pub(super) fn of_members(binary: &Binary) -> Result<String, Failure> {
    let [port] = crate::harness::scratch::free_ports()?;
    let rig = Rig::start(binary, |dir, _| {
        vec![
            format!("--listen-peer-urls=https://127.0.0.1:{port}"),
            format!("--peer-cert-file={}", dir.join("server.crt").display()),
            format!("--peer-key-file={}", dir.join("server.key").display()),
            format!("--peer-trusted-ca-file={}", dir.join("ca.crt").display()),
            "--peer-client-cert-auth".to_owned(),
            "--peer-cert-allowed-cn=member".to_owned(),
        ]
    })?;
    let ask = |source, identity: Option<&Issued>| {
        let config = certificates::client(&rig.authority, identity, &["http/1.1"]);
        Secure::over(connect_from(source, ([127, 0, 0, 1], port).into())?, &config)?.get("/version")
    };
    ask([127, 0, 8, 1].into(), Some(&rig.authority.issue("member", &["127.0.8.1"])))?;
    let cases = [
        (None, "tls: client didn't provide a certificate"),
        (Some(Authority::new("strange").issue("member", &["127.0.8.3"])), "signed by unknown authority"),
        (Some(rig.authority.issue("other", &["127.0.8.4"])), "client certificate authentication failed"),
        (Some(rig.authority.issue("member", &["127.0.8.1"])), "is valid for 127.0.8.1, not 127.0.8.5"),
    ];
    for ((identity, why), last) in cases.iter().zip(2..) {
        let source = IpAddr::from([127, 0, 8, last]);
        ensure(ask(source, identity.as_ref()).is_err(), || format!("let in, where {why:?} was due"))?;
        says(&rig, source, why)?;
    }
    Ok(format!("{} kinds of members", cases.len()))
}

fn says(rig: &Rig, source: IpAddr, why: &str) -> Result<(), Failure> {
    let from = format!("\"remote-addr\":\"{source}:");
    let line = || rig.server.log().into_iter().find(|line| line.contains(REJECTED) && line.contains(&from));
    super::wait_until(SAID_MAX, || line().is_some());
    let line = line();
    ensure(line.as_ref().is_some_and(|line| line.contains(why)), || format!("should say {why:?}: {line:?}"))
}

/// etcd's list of revoked certificates did not hold on its port for gRPC alone, the one that is left when HTTP has URLs of
/// its own.
pub(super) fn ghsa_3wh4_j44w_pg92(binary: &Binary) -> Result<String, Failure> {
    let revoked = std::cell::RefCell::new(None);
    let [http] = crate::harness::scratch::free_ports()?;
    let rig = Rig::start(binary, |dir, authority| {
        let issued = authority.issue("revoked", &["client.test"]);
        std::fs::write(dir.join("crl"), authority.revoke(&[&issued])).expect("the directory is ours");
        *revoked.borrow_mut() = Some(issued.write(dir, "revoked").expect("the directory is ours"));
        vec![
            "--client-cert-auth".to_owned(),
            format!("--trusted-ca-file={}", dir.join("ca.crt").display()),
            format!("--client-crl-file={}", dir.join("crl").display()),
            format!("--listen-client-http-urls=http://127.0.0.1:{http}"),
        ]
    })?;
    succeeds(rig.etcdctl(Some(&rig.client_files), &["put", "a", "b"])?)?;
    let refused = rig.etcdctl(revoked.borrow().as_ref(), &["put", "a", "c"])?;
    ensure(!refused.status.success(), || "a revoked certificate put a key".to_owned())?;
    Ok("GHSA-3wh4-j44w-pg92".to_owned())
}
