//! Checks that `kontiki top` and the slow request log name the client and the key prefix that cause load.
//!
//! The reports cover only the last few seconds, so the check keeps the load running until `top` shows it.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use serde_json::Value;

use super::reopen::{add_admin, call_auth, log_in};
use super::{CheckResult, Failure, HANG_TIMEOUT, ensure, expect_ok, wait_until};
use kontiki_tests::harness::client::Client;
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::requests::get;
use kontiki_tests::harness::scratch::{Scratch, free_ports};
use kontiki_tests::harness::server::{Binary, Server};

const KEY: &str = "/busy/app/secret-part/secret-name";
const PREFIX: &str = "/busy/app/";
const VALUE: &str = "secret-value";
/// With this flag, every key-value request counts as slow.
const LOG_ALL: &str = "--warning-apply-duration=1ns";

/// Runs the check on `binary`. `etcd` is used to check the message for a server that has no usage report.
pub fn run(binary: &Binary, etcd: &Binary) -> CheckResult {
    finds_the_load_on_another_member(binary)?;
    for executors in [1, 2] {
        names_the_user(binary, executors)?;
    }
    hides_prefixes(binary)?;
    let [http_port] = free_ports()?;
    let split = Server::start(binary, &[&format!("--listen-client-http-urls=http://127.0.0.1:{http_port}")])?;
    expect_failure(binary, split.client(), &[], "--listen-client-http-urls")?;
    let etcd = Server::start(etcd, &[])?;
    expect_failure(binary, etcd.client(), &[], "the server does not support `kontiki top`")?;
    Ok("top and the slow request log named the busy client, user and prefix, and no key or value".into())
}

fn finds_the_load_on_another_member(binary: &Binary) -> Result<()> {
    let scratch = Scratch::new("top")?;
    let mut binary = binary.clone();
    // Durability is not checked here, and a busy disk could cause an election, during which a put fails.
    binary.flags.push("--unsafe-no-fsync".into());
    let binary = &binary;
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
    let (succeeded, table) = top(binary, asked, &[])?;
    assert!(
        succeeded && table.contains("Not included:") && table.contains("USER AGENT"),
        "top did not print one table to a pipe: {table}"
    );
    Ok(())
}

fn names_the_user(binary: &Binary, executors: usize) -> Result<()> {
    let server =
        Server::start(binary, &[&format!("--kontiki-threads={executors}"), "--bcrypt-cost=4", LOG_ALL])?;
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
    ensure_absent("secret", &server.log().join("\n"))
}

fn hides_prefixes(binary: &Binary) -> Result<()> {
    let server = Server::start(binary, &["--kontiki-key-prefix-depth=0", LOG_ALL])?;
    let mut busy = Client::open(server.client())?;
    let line = log_one_put(&server, &mut busy)?;
    assert!(line.get("key-prefix").is_none(), "the prefix is not hidden in {line}");
    let port = busy.conn().local_addr()?.port();
    let report = wait_for_report(binary, server.client(), &[], &mut busy, |report| {
        report["clients"][0]["ports"][0]["port"] == port && report["hides_prefixes"] == true
    })?;
    ensure_absent("/busy", &format!("{report}\n{}", server.log().join("\n")))
}

/// Writes [`KEY`], and returns the request's line in the slow request log after checking its address and size.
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

/// Reads [`KEY`] through `busy` until the JSON output of `top` satisfies `is_expected`, and returns that output.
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
            report = serde_json::from_str(&output).unwrap_or_default();
            is_expected(&report)
        });
        is_done.store(true, Ordering::Relaxed);
        found
    });
    assert!(found.is_some(), "top did not show the load: {output}");
    ensure_absent("secret", &output)?;
    Ok(report)
}

/// Runs `kontiki top`, and returns whether it succeeded and what it printed.
fn top(binary: &Binary, endpoint: SocketAddr, flags: &[&str]) -> Result<(bool, String)> {
    let endpoints = format!("--endpoints={endpoint}");
    let args = [&["top", &endpoints, "--dial-timeout=20s", "--command-timeout=20s"], flags].concat();
    let finished = binary.run(&args, 2 * HANG_TIMEOUT)?;
    Ok((finished.status.success(), finished.output.join("\n")))
}

fn expect_failure(binary: &Binary, endpoint: SocketAddr, flags: &[&str], text: &str) -> Result<()> {
    let (succeeded, output) = top(binary, endpoint, flags)?;
    assert!(!succeeded && output.contains(text), "expected an error with {text:?}, but got: {output}");
    Ok(())
}

fn ensure_absent(word: &str, text: &str) -> Result<()> {
    let line = text.lines().find(|line| line.contains(word));
    assert!(line.is_none(), "{word:?} was revealed in {line:?}");
    Ok(())
}
