//! Checks the file of the audit log: its lines for each protocol, its rotation, and what happens when it is full.

use std::fs::{self, File};
use std::io::{self, Seek, SeekFrom, Write};
use std::os::unix::fs::MetadataExt;

use anyhow::Result;
use kontiki_tests::harness::auth::{add_admin, call_auth, log_in};
use kontiki_tests::harness::certificates;
use kontiki_tests::harness::client::{Client, expect_ok, http_get};
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::secure::HttpsConn;
use kontiki_tests::harness::server::{Binary, Server};
use kontiki_tests::harness::tls_server::TlsServer;
use kontiki_tests::harness::wait::{HANG_TIMEOUT, wait_until};
use kontiki_tests::harness::websocket::WebSocketClient;
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use serde_json::Value;

use crate::subject;

const ALL_WRITES: &str = "--kontiki-audit-write-prefixes=*";

test_with!(every_protocol_is_logged_without_secrets: kontiki, frontend_thread);

fn every_protocol_is_logged_without_secrets(binary: &Binary) -> Result<()> {
    let fixture = TlsServer::start(binary, |dir, _| {
        let ca = format!("--trusted-ca-file={}", dir.join("ca.crt").display());
        let log = format!("--kontiki-audit-log={}", dir.join("audit.log").display());
        vec![ca, log, ALL_WRITES.into(), "--client-cert-auth".into(), "--bcrypt-cost=4".into()]
    })?;
    let tls = certificates::client(&fixture.authority, Some(&fixture.client), &["http/1.1"]);
    let https = || HttpsConn::open(fixture.tls_address, &tls);
    let (mut stream, body) = (https()?.into_stream(), r#"{"key":"YQ=="}"#);
    write!(stream, "POST /v3/kv/put HTTP/1.1\r\nHost: a\r\nContent-Length: {}\r\n\r\n{body}", body.len())?;
    stream.flush()?;
    io::Read::read_exact(&mut stream, &mut [0])?;

    let mut admin = Client::open(fixture.server.client())?;
    let ann = pb::AuthUserAddRequest { name: "ann".into(), password: "secret".into(), ..Default::default() };
    call_auth(&mut admin, "UserAdd", &ann)?;
    add_admin(&mut admin, "root")?;
    call_auth(&mut admin, "AuthEnable", &pb::AuthEnableRequest {})?;
    let wrong = pb::AuthenticateRequest { name: "ann".into(), password: "secret?".into() };
    call_auth(&mut admin, "Authenticate", &wrong).unwrap_err();
    let mut root = log_in(fixture.server.client(), "root")?;
    expect_ok(root.put(b"b\n", b"secret"))?;
    let learner =
        pb::MemberAddRequest { peer_ur_ls: vec!["http://a:secret@127.0.0.1:1".into()], is_learner: true };
    let added: pb::MemberAddResponse = expect_ok(root.call("/etcdserverpb.Cluster/MemberAdd", &learner))?;
    let mut watch = WebSocketClient::open(https()?.into_stream(), "GET /v3/watch", &[])?;
    watch.send(r#"{"create_request":{"key":"Yw=="}}"#)?;
    watch.receive()?;
    _ = http_get(fixture.server.client(), "/status/config");

    let (path, token) = (fixture.path("audit.log"), root.token.take().unwrap());
    drop((stream, admin, root, watch));
    fixture.server.terminate()?;
    let text = fs::read_to_string(&path)?;
    assert!(!text.contains("secret") && !text.contains(&token), "{text}");
    assert!(text.contains(&format!(r#""member-id":"{:x}""#, added.member.unwrap().id)), "{text}");
    let summary = |line: &Value| {
        assert!(line["remote"].as_str().unwrap().starts_with("127."), "{line}");
        let fields = ["/msg", "/outcome", "/protocol", "/user", "/certificate", "/keys/0/key"];
        fields.map(|field| line.pointer(field).and_then(Value::as_str).unwrap_or("-")).join(" ")
    };
    let (changes, others): (Vec<_>, Vec<_>) =
        parse(&text)?.iter().map(summary).partition(|line| line.starts_with("auth-change"));
    assert_eq!(changes, ["auth-change ok grpc - - -"; 4]);
    let expected = [
        "write ok http - root a",
        "login denied grpc ann - -",
        "login ok grpc root - -",
        r"write ok grpc root - b\n",
        "member-change ok grpc root - -",
        "denial denied http - root c",
        "denial denied http - - -",
    ];
    assert_eq!(others, expected);
    Ok(())
}

#[test]
fn rotated_files_are_private_and_hold_every_line() -> Result<()> {
    let dir = Scratch::new("audit")?;
    let server = start(&subject::kontiki()?, &dir, 1)?;
    put_many(&server, &[0xff; 1000], 600)?;
    server.terminate()?;
    let mut counts = Vec::new();
    for entry in fs::read_dir(dir.path())? {
        let path = entry?.path();
        assert_eq!(fs::metadata(&path)?.mode() & 0o777, 0o600);
        counts.push(parse(&fs::read_to_string(path)?)?.len());
    }
    assert_eq!((counts.len(), counts.iter().sum::<usize>()), (2, 600));
    Ok(())
}

test_with!(one_client_cannot_rotate_the_lines_of_another_away: kontiki, frontend_thread);

fn one_client_cannot_rotate_the_lines_of_another_away(binary: &Binary) -> Result<()> {
    const READS: usize = 200;
    let dir = Scratch::new("audit")?;
    let (path, overflow) = (dir.path().join("audit.log"), dir.path().join("audit-overflow.log"));
    let log = format!("--kontiki-audit-log={}", path.display());
    let rotation = r#"--kontiki-audit-log-rotation-config-json={"maxsize":1,"maxbackups":1}"#;
    let reads = "--kontiki-audit-read-prefixes=*";
    let server = Server::start(binary, &[&log, rotation, ALL_WRITES, reads, "--bcrypt-cost=4"])?;
    let mut admin = Client::open(server.client())?;
    ["root", "ann"].into_iter().try_for_each(|name| add_admin(&mut admin, name))?;
    call_auth(&mut admin, "AuthEnable", &pb::AuthEnableRequest {})?;
    let (mut root, mut ann) = (log_in(server.client(), "root")?, log_in(server.client(), "ann")?);
    expect_ok(root.put(b"before", b""))?;
    let get = pb::request_op::Request::RequestRange(pb::RangeRequest {
        key: vec![b'a'; 1000].into(),
        ..Default::default()
    });
    let txn =
        pb::TxnRequest { success: vec![pb::RequestOp { request: Some(get) }; 20], ..Default::default() };
    (0..READS).try_for_each(|_| expect_ok(ann.txn(&txn)).map(drop))?;
    call_auth(&mut ann, "RoleAdd", &pb::AuthRoleAddRequest { name: "new".into() })?;
    expect_ok(root.put(b"after", b""))?;
    let has_last_line = || fs::read_to_string(&path).is_ok_and(|text| text.contains(r#""after""#));
    assert!(wait_until(HANG_TIMEOUT, has_last_line).is_some(), "the last put has no line");
    let (metrics, text) = (http_get(server.client(), "/metrics")?, fs::read_to_string(&path)?);
    drop((admin, root, ann));
    server.terminate()?;

    assert!(text.contains(r#""before""#) && text.contains(r#""role":"new""#));
    assert!(text.len() < 150_000 && text.lines().all(|line| line.len() < 16 << 10));
    let lines = parse(&text)?;
    let notices: Vec<_> = lines.iter().filter(|line| line["msg"] == "overflow").collect();
    assert!(matches!(notices[..], [notice] if notice["client"] == "ann"), "{notices:?}");
    let moved = READS - lines.iter().filter(|line| line["msg"] == "read").count();
    assert!(metrics.contains(&format!("kontiki_audit_overflow_lines_total {moved}\n")));
    assert!(metrics.contains("kontiki_audit_dropped_lines_total 0\n"));
    assert!(parse(&fs::read_to_string(overflow)?)?.iter().all(|line| line["user"] == "ann"));
    Ok(())
}

/// A limit on the size of files stands in for a full disk. The log starts with a hole, so that it alone reaches
/// the limit.
#[test]
fn lines_that_do_not_fit_are_counted_and_leave_no_fragment() -> Result<()> {
    const HOLE_BYTES: u64 = 64 << 30;
    let (dir, mut binary) = (Scratch::new("audit")?, subject::kontiki()?);
    let mut file = File::create_new(dir.path().join("audit.log"))?;
    file.set_len(HOLE_BYTES)?;
    binary.launcher = ["sh", "-c", r#"trap '' XFSZ; exec "$@""#, "sh"].map(String::from).into();
    let server = start(&binary, &dir, 1 << 20)?;
    let pid = Pid::from_raw(server.id().try_into()?);
    let set_limit = |current| prlimit(pid, Resource::Fsize, Rlimit { current, maximum: None });
    // There is room for two lines and a part of the third.
    set_limit(Some(HOLE_BYTES + 3000))?;
    put_many(&server, &[b'a'; 1000], 20)?;
    let is_counted = || {
        http_get(server.client(), "/metrics")
            .is_ok_and(|text| text.contains("kontiki_audit_dropped_lines_total 18\n"))
    };
    assert!(wait_until(HANG_TIMEOUT, is_counted).is_some(), "the metric does not count 18 lines");
    assert!(server.wait_for_line("lines of the audit log were dropped", HANG_TIMEOUT));
    set_limit(None)?;
    put_many(&server, b"b", 1)?;
    server.terminate()?;
    file.seek(SeekFrom::Start(HOLE_BYTES))?;
    let lines = parse(&io::read_to_string(file)?)?;
    let dropped: u64 = lines.iter().filter_map(|line| line["dropped-lines"].as_u64()).sum();
    assert_eq!((lines.iter().filter(|line| line["msg"] == "write").count(), dropped), (3, 18));
    Ok(())
}

/// Starts a server that logs all writes to `audit.log` in `dir`, and rotates that at `file_mib_max`.
fn start(binary: &Binary, dir: &Scratch, file_mib_max: u64) -> Result<Server> {
    let log = format!("--kontiki-audit-log={}", dir.path().join("audit.log").display());
    let rotation =
        format!(r#"--kontiki-audit-log-rotation-config-json={{"maxsize":{file_mib_max},"maxbackups":0}}"#);
    Ok(Server::start(binary, &[&log, &rotation, ALL_WRITES, "--unsafe-no-fsync"])?)
}

fn put_many(server: &Server, key: &[u8], count: usize) -> io::Result<()> {
    let mut client = Client::open(server.client())?;
    (0..count).try_for_each(|_| expect_ok(client.put(key, b"")).map(drop))
}

fn parse(text: &str) -> serde_json::Result<Vec<Value>> {
    text.lines().map(serde_json::from_str).collect()
}
