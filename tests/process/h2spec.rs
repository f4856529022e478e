//! Runs h2spec, the HTTP/2 conformance suite, against the client port (groups `generic`, `http2` and
//! `hpack`).
//!
//! Every test must pass and none may be skipped. To run all of them, h2spec needs a limit on concurrent
//! streams, which the check sets, and a response with a body to a `GET`, which the server always sends.

use std::path::PathBuf;
use std::process::Command;

use kontiki_tests::harness::scratch::workspace;
use kontiki_tests::harness::server::{Binary, Server};

use super::{CheckResult, Failure, ensure};

/// The number of seconds that h2spec waits for a frame. Its default of 2 is too short on a busy machine.
const TIMEOUT_S: &str = "5";

/// Starts a server and runs h2spec against it.
pub fn run(binary: &Binary) -> CheckResult {
    let find_h2spec = find_h2spec()?;
    let mut server = Server::start(binary, &["--max-concurrent-streams=100"])?;
    let port = server.client().port().to_string();
    let output = Command::new(find_h2spec)
        .args(["-h", "127.0.0.1", "-p", &port, "-o", TIMEOUT_S, "generic", "http2", "hpack"])
        .output()?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let summary = text.lines().rev().find_map(Summary::parse);
    let Some(summary) = summary else {
        return Err(Failure::Violation(format!("h2spec printed no summary:\n{text}")));
    };
    let failures = || text.split_once("Failures:").map_or("", |(_, failures)| failures).to_owned();
    ensure(summary.failed == 0, failures)?;
    assert!(summary.skipped == 0, "h2spec skipped {} tests:\n{text}", summary.skipped);
    assert!(server.is_running(), "the server exited during the h2spec run");
    Ok(format!("{} tests", summary.passed))
}

/// Returns the path of h2spec: `$H2SPEC`, or the program that `get-h2spec.sh` builds.
fn find_h2spec() -> Result<PathBuf> {
    let built = || workspace().join("tests/borrowed/bin/h2spec");
    let path = std::env::var_os("H2SPEC").map_or_else(built, PathBuf::from);
    assert!(path.is_file(), "{} is missing; run tests/borrowed/get-h2spec.sh", path.display());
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_line_is_parsed() {
        let line = "145 tests, 137 passed, 5 skipped, 3 failed";
        assert_eq!(Summary::parse(line), Some(Summary { passed: 137, skipped: 5, failed: 3 }));
        assert_eq!(Summary::parse("Finished in 2.0634 seconds"), None);
    }
}
