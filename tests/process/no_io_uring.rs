//! Checks that the server falls back to epoll, with a helpful warning, on a host that denies io_uring.
//!
//! Two real restrictions are tested: a seccomp filter like those of container runtimes, and a locked-memory
//! limit of zero.

use std::collections::BTreeSet;

use anyhow::Result;

use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::requests::get;
use kontiki_tests::harness::scratch::workspace;
use kontiki_tests::harness::server::{Binary, Server, Site};
use kontiki_tests::harness::wait::HANG_TIMEOUT;

use crate::restrictions::{Restriction, with_ulimit};
use crate::subject;

/// The text with which the server's messages name the seccomp filter as the cause.
const SECCOMP_ADVICE: &str = "seccomp profile: allow io_uring_setup";
/// The text with which the server's messages name the locked-memory limit as the cause.
const MEMLOCK_ADVICE: &str = "(ulimit -l, LimitMEMLOCK=";

/// The beginning of the fallback warning.
const WARNING: &str = "io_uring is not available; falling back to the epoll backend";
/// The files that the warning must refer the operator to.
const REMEDIES: [&str; 3] =
    ["deploy/host/seccomp.json", "deploy/host/kontiki.service", "docs/guides/tuning.md"];

#[test]
fn server_falls_back_to_epoll_under_a_seccomp_filter() -> Result<()> {
    check_fallback(&subject::unconfigured()?, Restriction::NoIoUring, SECCOMP_ADVICE)
}

#[test]
fn server_falls_back_to_epoll_without_locked_memory() -> Result<()> {
    check_fallback(&with_ulimit(&subject::unconfigured()?, "-l 0"), Restriction::NoIpcLock, MEMLOCK_ADVICE)
}

#[test]
fn server_that_is_told_to_use_epoll_never_tries_io_uring() -> Result<()> {
    let binary = subject::unconfigured()?;
    let server = Restriction::FatalIoUring
        .apply_to(|| Ok(Server::start(&binary, &["--kontiki-io-backend=epoll"])?))?;
    check_keys(&server, 0)
}

#[test]
fn server_that_requires_io_uring_exits_under_a_seccomp_filter() -> Result<()> {
    Restriction::NoIoUring.apply_to(|| check_fallback_disabled(&subject::unconfigured()?, SECCOMP_ADVICE))
}

#[test]
fn server_that_requires_io_uring_exits_without_locked_memory() -> Result<()> {
    let limited = with_ulimit(&subject::unconfigured()?, "-l 0");
    Restriction::NoIpcLock.apply_to(|| check_fallback_disabled(&limited, MEMLOCK_ADVICE))
}

/// Runs three servers on the same data: an unrestricted one, `restricted` under `restriction`, and an
/// unrestricted one again. Each is killed, so that the next must recover a WAL of the other I/O backend.
fn check_fallback(restricted: &Binary, restriction: Restriction, expected_text: &str) -> Result<()> {
    let unrestricted = subject::unconfigured()?;
    let start = |binary, site| Server::start_at(binary, site, &[]).map_err(|(error, _)| error);
    let server = start(&unrestricted, Site::new("no-io-uring")?)?;
    check_keys(&server, 0)?;
    let server = restriction.apply_to(|| Ok(start(restricted, server.kill()?)?))?;
    assert_warning(&server.log(), expected_text);
    check_keys(&server, 1)?;
    check_keys(&start(&unrestricted, server.kill()?)?, 2)
}

fn assert_warning(log: &[String], expected_text: &str) {
    let warning = log.iter().find(|line| line.contains(WARNING));
    let complete = warning.is_some_and(|line| {
        line.contains(expected_text) && REMEDIES.iter().all(|remedy| line.contains(remedy))
    });
    assert!(complete, "the warning should contain {expected_text:?} and {REMEDIES:?}, but is {warning:?}");
}

/// Checks that the keys of all earlier runs are present, and writes the key of this run.
fn check_keys(server: &Server, run_number: usize) -> Result<()> {
    let mut client = Client::open(server.client())?;
    for earlier in 0..run_number {
        let key = format!("run{earlier}");
        let found = expect_ok(client.range(&get(key.as_str())))?;
        assert_eq!(found.kvs.len(), 1, "{key} is missing in run {run_number}");
    }
    let key = format!("run{run_number}");
    expect_ok(client.put(key.as_bytes(), b"value"))?;
    Ok(())
}

/// Checks that the server exits with an explanation if `--kontiki-io-backend=io_uring` forbids the fallback.
fn check_fallback_disabled(restricted: &Binary, expected_text: &str) -> Result<()> {
    let site = Site::new("io-uring-required")?;
    let mut flags = site.flags();
    flags.push("--kontiki-io-backend=io_uring".to_owned());
    let exit = restricted.run(&flags.iter().map(String::as_str).collect::<Vec<_>>(), HANG_TIMEOUT)?;
    let is_reported = exit
        .output
        .iter()
        .any(|line| line.contains("--kontiki-io-backend=io_uring: ") && line.contains(expected_text));
    let code = exit.status.code();
    assert!(
        code == Some(1) && is_reported,
        "expected exit code 1 and {expected_text:?}, got {code:?}: {:?}",
        exit.output
    );
    Ok(())
}

/// Checks the seccomp profile that is shipped for container runtimes. Only rules without conditions on
/// arguments are considered.
#[test]
fn seccomp_profile_allows_io_uring_and_has_no_duplicates() {
    let text = std::fs::read(workspace().join("deploy/host/seccomp.json")).unwrap();
    let profile: serde_json::Value = serde_json::from_slice(&text).unwrap();
    assert_eq!(profile["defaultAction"], "SCMP_ACT_ERRNO");
    let rules = profile["syscalls"].as_array().unwrap();
    let unconditional =
        rules.iter().filter(|rule| rule["action"] == "SCMP_ACT_ALLOW" && rule["args"].is_null());
    let names: Vec<&str> = unconditional
        .flat_map(|rule| rule["names"].as_array().unwrap())
        .map(|name| name.as_str().unwrap())
        .collect();
    let set: BTreeSet<&str> = names.iter().copied().collect();
    assert_eq!(set.len(), names.len());
    for name in ["io_uring_setup", "io_uring_enter", "io_uring_register", "epoll_wait", "fdatasync", "mlock"]
    {
        assert!(set.contains(name), "{name}");
    }
}
