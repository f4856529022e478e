//! Checks that `kontiki top` and the slow request log name the client and the key prefix that cause load.
//!
//! The reports cover only the last few seconds, so the tests keep the load running until `top` shows it.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::Result;
use serde_json::Value;

use kontiki_tests::harness::auth::{add_admin, call_auth, log_in};
use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::requests::get;
use kontiki_tests::harness::scratch::{Scratch, free_ports};
use kontiki_tests::harness::server::{Binary, Server};
use kontiki_tests::harness::wait::{HANG_TIMEOUT, wait_until};

use crate::subject;

const KEY: &str = "/busy/app/secret-part/secret-name";
const PREFIX: &str = "/busy/app/";
const VALUE: &str = "secret-value";
/// With this flag, every key-value request counts as slow.
const LOG_ALL: &str = "--warning-apply-duration=1ns";

#[test]
fn member_with_a_separate_http_port_needs_both_endpoints() -> Result<()> {
    let (binary, [port]) = (subject::kontiki()?, free_ports()?);
    let server = Server::start(&binary, &[&format!("--listen-client-http-urls=http://127.0.0.1:{port}")])?;
    expect_failure(&binary, server.client(), &[], "--listen-client-http-urls")?;
    expect_failure(&binary, ([127, 0, 0, 1], port).into(), &[], "add a client URL to --endpoints")?;
    let (code, output) = top(&binary, server.client(), &[&format!("--endpoints=127.0.0.1:{port}")])?;
    assert_eq!(code, Some(0), "{output}");
    Ok(())
}

#[test]
fn etcd_is_reported_as_unsupported() -> Result<()> {
    let etcd = Server::start(&Binary::etcd()?, &[])?;
    expect_failure(&subject::kontiki()?, etcd.client(), &[], "the server does not support `kontiki top`")
}

/// Asks a follower about the load on the leader, while the third member is down.
#[test]
fn load_on_another_member_is_found() -> Result<()> {
    let scratch = Scratch::new("top")?;
    // Durability is not checked here, and a busy disk could cause an election, during which a put fails.
    let binary = &subject::kontiki()?.with_flags(&["--unsafe-no-fsync"]);
    let mut cluster = Cluster::start(binary, Network::Loopback, scratch.path(), 3)?;
    let leader = cluster.wait_leader()?;
    let (asked, stopped) = (cluster.clients()[(leader + 1) % 3], (leader + 2) % 3);
    let mut busy = Client::open(cluster.clients()[leader])?;
    expect_ok(busy.put(KEY.as_bytes(), VALUE.as_bytes()))?;
    expect_ok(Client::open(asked)?.put(b"/quiet/key", b""))?;
    cluster.kill(stopped)?;
    let port = busy.conn().local_addr()?.port();
    let report = wait_for_report(binary, asked, &[], &mut busy, |report| {
        let (client, members) = (&report["clients"][0], report["members"].as_array());
        report["prefixes"][0]["prefix"] == PREFIX
            && client["prefixes"][0]["prefix"] == PREFIX
            && client["ports"][0]["port"] == port
            && client["address"].as_str().is_some_and(|address| address.starts_with("127."))
            && members
                .is_some_and(|members| members.iter().filter(|member| member["error"].is_null()).count() == 2)
    })?;
    let member = &report["members"][stopped];
    assert!(member["error"].is_string(), "the stopped member is not marked: {report}");
    let (code, table) = top(binary, asked, &[])?;
    assert!(
        code == Some(3) && table.contains("Not included:") && table.contains("USER AGENT"),
        "top did not print one table to a pipe: {table}"
    );
    Ok(())
}

#[test]
fn user_is_named_on_one_thread() -> Result<()> {
    check_user_is_named(&subject::kontiki()?.with_flags(&["--kontiki-threads=1"]))
}

#[test]
fn user_is_named_on_a_frontend_thread() -> Result<()> {
    check_user_is_named(&subject::frontend_thread()?)
}

/// Checks that both reports name the user but no whole key or value, and that `top` needs the root role.
fn check_user_is_named(binary: &Binary) -> Result<()> {
    let server = Server::start(binary, &["--bcrypt-cost=4", LOG_ALL])?;
    let mut admin = Client::open(server.client())?;
    add_admin(&mut admin, "root")?;
    add_admin(&mut admin, "ann")?;
    let bob = pb::AuthUserAddRequest { name: "bob".into(), password: "bob".into(), ..Default::default() };
    call_auth(&mut admin, "UserAdd", &bob)?;
    call_auth(&mut admin, "AuthEnable", &pb::AuthEnableRequest {})?;

    let mut busy = log_in(server.client(), "ann")?;
    let line = log_one_put(&server, &mut busy)?;
    assert!(line["user"] == "ann" && line["key-prefix"] == PREFIX, "wrong user or prefix in {line}");
    wait_for_report(binary, server.client(), &["--user=root:root", "--sort=bytes"], &mut busy, |report| {
        report["clients"][0]["user"] == "ann" && report["prefixes"][0]["prefix"] == PREFIX
    })?;
    expect_failure(binary, server.client(), &["--user=bob:bob"], "only the root role")?;
    assert_absent("secret", &server.log().join("\n"));
    Ok(())
}

#[test]
fn prefixes_are_hidden_at_depth_zero() -> Result<()> {
    let binary = &subject::kontiki()?;
    let server = Server::start(binary, &["--kontiki-key-prefix-depth=0", LOG_ALL])?;
    let mut busy = Client::open(server.client())?;
    let line = log_one_put(&server, &mut busy)?;
    assert!(line.get("key-prefix").is_none(), "the prefix is not hidden in {line}");
    let port = busy.conn().local_addr()?.port();
    let report = wait_for_report(binary, server.client(), &[], &mut busy, |report| {
        report["clients"][0]["ports"][0]["port"] == port && report["hides_prefixes"] == true
    })?;
    assert_absent("/busy", &format!("{report}\n{}", server.log().join("\n")));
    Ok(())
}

/// Writes [`KEY`], and returns the request's line in the slow request log after checking its address and
/// size.
fn log_one_put(server: &Server, client: &mut Client) -> Result<Value> {
    let response = expect_ok(client.put(KEY.as_bytes(), VALUE.as_bytes()))?;
    assert!(server.wait_for_line("KV/Put size", HANG_TIMEOUT), "the put was not logged");
    let line = server.log().into_iter().find(|line| line.contains("KV/Put size")).unwrap_or_default();
    let line: Value = serde_json::from_str(&line)?;
    let (remote, size) = (client.conn().local_addr()?.to_string(), prost::Message::encoded_len(&response));
    assert!(
        line["remote"] == remote && line["response size"] == size,
        "expected the address {remote} and a response of {size} bytes in {line}"
    );
    Ok(line)
}

/// Reads [`KEY`] through `busy` until the JSON output of `top` satisfies `is_expected`, and returns that
/// output.
fn wait_for_report(
    binary: &Binary,
    endpoint: SocketAddr,
    flags: &[&str],
    busy: &mut Client,
    is_expected: impl Fn(&Value) -> bool,
) -> Result<Value> {
    let (flags, is_done) = ([flags, &["-w", "json"]].concat(), AtomicBool::new(false));
    let (mut output, mut report) = (String::new(), Value::Null);
    let found = thread::scope(|scope| {
        scope.spawn(|| {
            // A serializable read succeeds even during an election. A failure shows as missing load.
            let request = pb::RangeRequest { serializable: true, ..get(KEY) };
            while !is_done.load(Ordering::Relaxed) && busy.range(&request).is_ok() {
                thread::sleep(Duration::from_millis(1));
            }
        });
        let found = wait_until(HANG_TIMEOUT, || {
            // The pause keeps the requests of `top` itself from becoming the largest load.
            thread::sleep(Duration::from_millis(300));
            output =
                top(binary, endpoint, &flags).map_or_else(|error| error.to_string(), |(_, output)| output);
            // A warning on standard error accompanies a partial report.
            report = output.lines().find_map(|line| serde_json::from_str(line).ok()).unwrap_or_default();
            is_expected(&report)
        });
        is_done.store(true, Ordering::Relaxed);
        found
    });
    assert!(found.is_some(), "top did not show the load: {output}");
    assert_absent("secret", &output);
    Ok(report)
}

/// Runs `kontiki top`, and returns its exit code and what it printed.
fn top(binary: &Binary, endpoint: SocketAddr, flags: &[&str]) -> Result<(Option<i32>, String)> {
    let endpoints = format!("--endpoints={endpoint}");
    let args = [&["top", &endpoints, "--dial-timeout=20s", "--command-timeout=20s"], flags].concat();
    let finished = binary.run(&args, 2 * HANG_TIMEOUT)?;
    Ok((finished.status.code(), finished.output.join("\n")))
}

fn expect_failure(binary: &Binary, endpoint: SocketAddr, flags: &[&str], text: &str) -> Result<()> {
    let (code, output) = top(binary, endpoint, flags)?;
    assert!(code == Some(1) && output.contains(text), "expected an error with {text:?}, but got: {output}");
    Ok(())
}

#[track_caller]
fn assert_absent(word: &str, text: &str) {
    let line = text.lines().find(|line| line.contains(word));
    assert!(line.is_none(), "{word:?} was revealed in {line:?}");
}
