//! Runs h2spec, the HTTP/2 conformance suite, against the client port (groups `generic`, `http2` and
//! `hpack`).
//!
//! Every test must pass and none may be skipped. To run all of them, h2spec needs a limit on concurrent
//! streams, which the test sets, and a response with a body to a `GET`, which the server always sends.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use kontiki_tests::harness::scratch::workspace;
use kontiki_tests::harness::server::Server;

use crate::subject;

/// The number of seconds that h2spec waits for a frame. Its default of 2 is too short on a busy machine.
const TIMEOUT_S: &str = "5";

#[test]
#[ignore = "needs h2spec, and waits for real timeouts"]
fn client_port_conforms_to_http2() -> Result<()> {
    let binary = &subject::default()?;
    let h2spec = find_h2spec()?;
    let mut server = Server::start(binary, &["--max-concurrent-streams=100"])?;
    let port = server.client().port().to_string();
    let output = Command::new(h2spec)
        .args(["-h", "127.0.0.1", "-p", &port, "-o", TIMEOUT_S, "generic", "http2", "hpack"])
        .output()?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let summary = text.lines().rev().find_map(Summary::parse);
    let summary = summary.with_context(|| format!("h2spec printed no summary:\n{text}"))?;
    assert_eq!(summary.failed, 0, "{}", text.split_once("Failures:").unwrap_or_default().1);
    assert_eq!(summary.skipped, 0, "h2spec skipped some tests:\n{text}");
    assert!(server.is_running(), "the server exited during the h2spec run");
    Ok(())
}

/// Returns the path of h2spec: `$H2SPEC`, or the program that `get-h2spec.sh` builds.
fn find_h2spec() -> Result<PathBuf> {
    let built = || workspace().join("tests/borrowed/bin/h2spec");
    let path = std::env::var_os("H2SPEC").map_or_else(built, PathBuf::from);
    ensure!(path.is_file(), "{} is missing; run tests/borrowed/get-h2spec.sh", path.display());
    Ok(path)
}

/// The counts from the last line of h2spec's report.
#[derive(Debug, PartialEq, Eq)]
struct Summary {
    passed: u32,
    skipped: u32,
    failed: u32,
}

impl Summary {
    fn parse(line: &str) -> Option<Summary> {
        let mut counts = line.split(", ").map(|part| part.split_once(' '));
        let (_, "tests") = counts.next()?? else { return None };
        let mut next = |label: &str| {
            let (count, kind) = counts.next()??;
            if kind == label { count.parse().ok() } else { None }
        };
        Some(Summary { passed: next("passed")?, skipped: next("skipped")?, failed: next("failed")? })
    }
}

#[test]
fn summary_line_is_parsed() {
    let line = "145 tests, 137 passed, 5 skipped, 3 failed";
    assert_eq!(Summary::parse(line), Some(Summary { passed: 137, skipped: 5, failed: 3 }));
    assert_eq!(Summary::parse("Finished in 2.0634 seconds"), None);
}
