//! Checks the status endpoints and `kontiki debug bundle`. The `page` modules check the status page in a browser.

mod browser;
mod page;
mod page_access;
mod page_banners;

use std::io::{self, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use kontiki_tests::harness::auth::call_auth;
use kontiki_tests::harness::certificates::{self, CertificateAuthority};
use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::scratch::{Scratch, free_ports};
use kontiki_tests::harness::secure::HttpsConn;
use kontiki_tests::harness::server::{Binary, Server, Site};
use kontiki_tests::harness::tunnel::Tunnel;
use kontiki_tests::harness::wait::{HANG_TIMEOUT, wait_until};
use kontiki_tests::harness::wire::{Conn, Request};

use crate::subject;

/// The text that is used as a value, as a password and as a secret flag. No report may contain it.
const SECRET: &str = "hunter2";

/// The same text in base64, which is how etcd's JSON represents values.
const SECRET_BASE64: &str = "aHVudGVyMg";

test_with!(only_root_sees_the_report: kontiki, frontend_thread);
test_with!(members_report_without_a_quorum: kontiki, frontend_thread);

/// Returns `binary` with a secret flag, and with flags that keep logins fast and reliable.
fn configure(binary: &Binary) -> Binary {
    // Durability is not checked here, and a busy disk could cause an election, during which a login fails.
    let flags = ["--unsafe-no-fsync", "--bcrypt-cost=4", &format!("--initial-cluster-token={SECRET}")];
    binary.clone().with_flags(&flags)
}

/// Sends a `POST` of `body` if it is given, and otherwise a `GET`. Returns the status code and the body.
fn http(address: SocketAddr, path: &str, token: &str, body: Option<&Value>) -> Result<(u16, String)> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(HANG_TIMEOUT))?;
    let (method, body) = body.map_or(("GET", String::new()), |body| ("POST", body.to_string()));
    let token = if token.is_empty() { String::new() } else { format!("Authorization: {token}\r\n") };
    let headers = format!("{token}Content-Type: application/json\r\nContent-Length: {}\r\n", body.len());
    stream.write_all(format!("{method} {path} HTTP/1.0\r\n{headers}\r\n{body}").as_bytes())?;
    let response = io::read_to_string(stream)?;
    let parse =
        || Some((response.split(' ').nth(1)?.parse().ok()?, response.split_once("\r\n\r\n")?.1.to_owned()));
    parse().with_context(|| format!("{path}: malformed response {response:?}"))
}

/// Returns the report of a member. An error status is an error and not a panic, because callers may retry.
fn report(address: SocketAddr, token: &str) -> Result<Value> {
    let (status, body) = http(address, "/status/data", token, None)?;
    ensure!(status == 200, "/status/data responded with {status}: {body}");
    assert_no_secret("the report", &body);
    Ok(serde_json::from_str(&body)?)
}

/// Waits for a report for which `holds` is true.
fn wait_for_report(
    address: SocketAddr,
    token: &str,
    what: &str,
    holds: impl Fn(&Value) -> bool,
) -> Result<()> {
    let found = wait_until(HANG_TIMEOUT, || report(address, token).is_ok_and(|report| holds(&report)));
    assert!(found.is_some(), "the report does not show {what}: {:?}", report(address, token));
    Ok(())
}

#[track_caller]
fn assert_no_secret(what: &str, text: &str) {
    assert!(!text.contains(SECRET) && !text.contains(SECRET_BASE64), "{what} contains a secret: {text}");
}

/// Enables authentication with the users `root` and `ann`. Both have the password [`SECRET`], and `ann`
/// has no role.
fn enable_auth(address: SocketAddr) -> Result<()> {
    let mut client = Client::open(address)?;
    for name in ["root", "ann"] {
        let user =
            pb::AuthUserAddRequest { name: name.into(), password: SECRET.into(), ..Default::default() };
        call_auth(&mut client, "UserAdd", &user)?;
    }
    let grant = pb::AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() };
    call_auth(&mut client, "UserGrantRole", &grant)?;
    call_auth(&mut client, "AuthEnable", &pb::AuthEnableRequest {})?;
    Ok(())
}

fn login(address: SocketAddr, user: &str) -> Result<String> {
    let (_, body) = http(address, "/status/login", "", Some(&json!({ "name": user, "password": SECRET })))?;
    let token = serde_json::from_str::<Value>(&body)?["token"].as_str().map(str::to_owned);
    token.with_context(|| format!("{user} cannot log in: {body}"))
}

fn backup_report(founding_id: u64, revision: i64, unix_ms: u64) -> Value {
    json!({
        "revision": revision,
        "complete_until_unix_ms": unix_ms,
        "snapshot_unix_ms": unix_ms,
        "target": "s3://backups/prod",
        "founding_id": format!("{founding_id:x}"),
        "abandoned_revision": 0,
    })
}

/// Requests the status endpoints on each kind of port, with each kind of credential.
fn only_root_sees_the_report(binary: &Binary) -> Result<()> {
    let mut site = Site::new("status")?;
    let (dir, address, peer) = (site.scratch().path().to_owned(), site.client(), site.peer());
    let [secure, metrics] = free_ports()?.map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
    let authority = CertificateAuthority::new("ours");
    let files = authority.issue("server", &["localhost"]).write(&dir, "server")?;
    std::fs::write(dir.join("ca.crt"), authority.pem())?;
    let flags = [
        &format!("--listen-client-urls=http://{address},https://{secure}"),
        &format!("--listen-metrics-urls=http://{metrics}"),
        &format!("--cert-file={}", files.certificate.display()),
        &format!("--key-file={}", files.key.display()),
        &format!("--trusted-ca-file={}", dir.join("ca.crt").display()),
        "--client-cert-auth",
        "--enable-grpc-gateway=false",
    ];
    let _server = Server::start_at(&configure(binary), site, &flags).map_err(|(error, _)| error)?;
    expect_ok(Client::open(address)?.put(b"/app/password", SECRET.as_bytes()))?;
    wait_for_report(address, "", "the put", |report| {
        report["store"]["keys"] == 1 && report["writes"]["count"] == 1
    })?;

    let backup = backup_report(Client::open(address)?.founding_id()?, 7, 1);
    let statuses = |address, token: &str| -> Result<[u16; 4]> {
        let status = |path, body| http(address, path, token, body).map(|(status, _)| status);
        let gets = [status("/status", None)?, status("/status/data", None)?, status("/status/config", None)?];
        Ok([gets[0], gets[1], gets[2], status("/status/backup", Some(&backup))?])
    };
    let check = |caller: &str, address, token: &str, expected: [u16; 4]| -> Result<()> {
        assert_eq!(statuses(address, token)?, expected, "the status codes for {caller} are wrong");
        Ok(())
    };
    check("a client of the metrics port", metrics, "", [404; 4])?;
    check("a client of the peer port", peer, "", [404; 4])?;
    enable_auth(address)?;
    let [root, ann] = [login(address, "root")?, login(address, "ann")?];
    check("a client without a token", address, "", [200, 401, 401, 401])?;
    check("a client with an unknown token", address, "unknown.999999", [200, 401, 401, 401])?;
    check("a user without the root role", address, &ann, [200, 403, 403, 403])?;
    assert!(report(address, &root)?["backup"].is_null(), "a rejected backup report was stored");
    check("root", address, &root, [200, 200, 200, 204])?;
    assert_eq!(report(address, &root)?["backup"]["revision"], 7, "the backup report was not stored");

    for (user, expected) in [("root", 200), ("ann", 403), ("nobody", 403)] {
        let config =
            |protocol| certificates::client(&authority, Some(&authority.issue(user, &[])), &[protocol]);
        let (status, _) = HttpsConn::open(secure, &config("http/1.1"))?.get("/status/data")?;
        assert_eq!(status, expected, "the status for the certificate of {user} over HTTP/1.1 is wrong");

        let tunnel = Tunnel::open(secure, &config("h2"))?;
        let mut conn = Conn::open(tunnel.address())?;
        let post = Request::json("/status/backup", &backup.to_string());
        for (request, expected) in [
            (Request::http_get("/status/data"), expected),
            // As in gRPC, a token takes precedence over the certificate.
            (Request::http_get("/status/data").with("authorization", &ann), 403),
            (post.clone().with("authorization", &root), 204),
            (post.with("authorization", &root).with("content-type", "text/plain"), 415),
        ] {
            let headers = conn.exchange(&request)?.blocks.concat();
            assert!(
                headers.contains(&(":status".to_owned(), expected.to_string())),
                "the certificate of {user} got {headers:?} over HTTP/2 for {:?}",
                request.headers
            );
        }
    }
    Ok(())
}

/// Checks the reports and the debug bundle of a cluster that loses one follower after the other.
fn members_report_without_a_quorum(binary: &Binary) -> Result<()> {
    let dir = Scratch::new("status")?;
    let mut cluster = Cluster::start(&configure(binary), Network::Loopback, dir.path(), 3)?;
    let first = cluster.wait_leader()?;
    let (addresses, [second, third]) = (cluster.clients(), [(first + 1) % 3, (first + 2) % 3]);
    expect_ok(Client::open(addresses[first])?.put(b"/app/password", SECRET.as_bytes()))?;
    enable_auth(addresses[first])?;
    let (address, token) = (addresses[first], login(addresses[first], "root")?);
    let count = |report: &Value, field: &str, value: Value| {
        report["members"].as_array().into_iter().flatten().filter(|member| member[field] == value).count()
    };
    // A token works on every member, even on one that has not applied the login yet.
    report(addresses[second], &token)?;
    wait_for_report(address, &token, "three members, with the lag only on the leader", |report| {
        let is_leader = report["raft"]["leader_id"] == report["member_id"];
        let expected = if is_leader { 2 } else { 0 };
        count(report, "is_connected", true.into()) == 3 && count(report, "lag_entries", 0.into()) == expected
    })?;

    // A paused member keeps its connections open, so only the leader notices it.
    cluster.pause(third, true)?;
    wait_for_report(address, &token, "a silent follower on the leader", |report| {
        report["raft"]["leader_id"] != report["member_id"] || count(report, "is_inactive", true.into()) == 1
    })?;
    cluster.kill(third)?;
    wait_for_report(address, &token, "a lost member", |report| {
        count(report, "is_connected", false.into()) == 1
    })?;
    let (listing, contents) = bundle(binary, dir.path(), address, &[&format!("--user=root:{SECRET}")], 3)?;
    let (written, missing) = listing.split_once("Not collected:").unwrap_or_default();
    for file in ["version.json", "metrics.txt", "status.json", "config.json", "raft.json"] {
        let names =
            |text: &str, member: usize| text.contains(&format!("_{}/{file}", addresses[member].port()));
        assert!(
            names(written, first) && names(written, second) && names(missing, third),
            "the bundle should have {file} of exactly the running members:\n{listing}"
        );
    }
    let token_flag = r#"{"name":"initial-cluster-token","value":"[redacted]","is_set":true}"#;
    assert!(contents.contains(token_flag), "the bundle lacks the redacted configuration");

    cluster.kill(second)?;
    wait_for_report(address, &token, "the loss of the quorum", |report| {
        report["raft"]["leader_id"].is_null() && count(report, "is_connected", false.into()) == 2
    })
}

#[test]
fn bundle_works_with_etcd() -> Result<()> {
    let binary = &subject::kontiki()?;
    let dir = Scratch::new("status")?;
    let etcd = Server::start(&Binary::etcd()?, &[&format!("--initial-cluster-token={SECRET}")])?;
    let (listing, _) = bundle(binary, dir.path(), etcd.client(), &[], 0)?;
    assert!(listing.contains("config.json: the server has no"), "etcd has no configuration:\n{listing}");
    Ok(())
}

/// Runs `kontiki debug bundle`, checks its exit status and the parts that every bundle has, and returns the
/// command's output and the contents of all files.
fn bundle(
    binary: &Binary,
    dir: &Path,
    address: SocketAddr,
    flags: &[&str],
    code: i32,
) -> Result<(String, String)> {
    let file = dir.join("bundle.tar.gz");
    let own = [
        format!("--endpoints={address}"),
        format!("--output={}", file.display()),
        format!("--data-dir={}", dir.display()),
    ];
    let command =
        ["debug", "bundle", "--command-timeout=30s", "--dial-timeout=30s", &own[0], &own[1], &own[2]];
    let result = binary.run(&[&command, flags].concat(), 2 * HANG_TIMEOUT)?;
    let listing = result.output.join("\n");
    assert_eq!(result.status.code(), Some(code), "debug bundle printed:\n{listing}");
    let extracted = Command::new("tar").arg("-xzOf").arg(&file).output()?;
    assert!(extracted.status.success(), "tar cannot read the bundle: {extracted:?}");
    let contents = String::from_utf8_lossy(&extracted.stdout).into_owned();
    for text in [
        "\"etcdserver\"",
        "etcd_server_has_leader",
        "\"applied_index\": ",
        "\"peer_urls\": ",
        "Found ",
        "key prefixes",
    ] {
        assert!(contents.contains(text), "the bundle does not contain {text}:\n{listing}");
    }
    assert_no_secret("the bundle", &contents);
    Ok((listing, contents))
}
