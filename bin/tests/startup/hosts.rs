//! Starts the server under resource limits, and with an io_uring runtime that fails.

use std::process::Command;

use crate::process::{Server, kontiki};

const FALLBACK: &str = "falling back to the epoll backend";

/// Starts the server after the shell command `setup`, and checks that it serves a put unless it refuses.
fn start_after(setup: &str, flags: &[&str]) -> Result<Server, String> {
    let mut shell = Command::new("bash");
    shell.args(["-c", &format!("{setup} && exec \"$0\" \"$@\""), &kontiki()]);
    Server::start(shell, flags).inspect(|server| assert_eq!(server.put(), Ok(()), "{setup}"))
}

fn assert_refused(outcome: Result<Server, String>, remedy: &str) {
    let output = outcome.err().expect("the server must refuse to start");
    let last = output.lines().last().unwrap_or_default();
    assert!(last.contains(r#""msg":"failed to start""#) && last.contains(remedy), "{output}");
}

fn has_io_uring() -> bool {
    !start_after("true", &[]).unwrap().log.contains(FALLBACK)
}

#[test]
fn soft_memlock_limit_is_raised() {
    assert_eq!(!start_after("ulimit -S -l 64", &[]).unwrap().log.contains(FALLBACK), has_io_uring());
}

/// Regression test: a privileged server chose io_uring, whose runtime then refused the limit.
#[test]
fn hard_memlock_limit_selects_epoll() {
    assert!(start_after("ulimit -l 64", &[]).unwrap().log.contains(FALLBACK));
}

#[test]
fn panic_of_the_io_uring_runtime_selects_epoll_or_is_refused() {
    let log = &start_after("true", &["--kontiki-fail-io-uring"]).unwrap().log;
    assert!(log.contains(FALLBACK) && !log.contains("panicked"), "{log}");
    assert_eq!(log.contains("did not complete a trial run"), has_io_uring(), "{log}");
    let forced = start_after("true", &["--kontiki-fail-io-uring", "--kontiki-io-backend=io_uring"]);
    assert_refused(forced, "--kontiki-io-backend=io_uring: ");
}

#[test]
fn server_fits_into_an_address_space_limit() {
    let start = |gib: u64| start_after(&format!("ulimit -v {}", gib << 20), &["--kontiki-threads=8"]);
    assert!(!start(16).unwrap().log.contains("lowered the storage quota"));
    let limited = start(2).unwrap();
    let warning = limited.log.lines().find(|line| line.contains("lowered the storage quota")).unwrap();
    let (_, rest) = warning.split_once(r#""quota-backend-bytes":"#).unwrap();
    let (quota, status) = (rest.split(',').next().unwrap(), limited.post("/v3/maintenance/status", "{}"));
    assert!(status.contains(&format!(r#""dbSizeQuota":"{quota}""#)), "{warning}\n{status}");
    assert_refused(start(1), "LimitAS=");
}

#[test]
fn server_fits_into_an_open_file_limit() {
    let start = |files: u32| start_after(&format!("ulimit -n {files}"), &["--kontiki-threads=32"]);
    for files in [151, 256, 1024] {
        assert!(start(files).unwrap().log.contains("using fewer threads"), "{files}");
    }
    for files in [10, 150] {
        assert_refused(start(files), "LimitNOFILE=");
    }
}

#[test]
fn selected_wal_sync_and_file_system_are_logged() {
    let log = &start_after("true", &["--kontiki-wal-sync=dsync"]).unwrap().log;
    let is_safe = ["ext4", "xfs"].iter().any(|name| log.contains(&format!(r#""file-system":"{name}""#)));
    assert_eq!(log.contains(r#""wal-sync":"dsync""#), is_safe, "{log}");
    assert_eq!(log.contains("ignoring --kontiki-wal-sync=dsync"), !is_safe, "{log}");
}
