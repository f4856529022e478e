//! Generates load with etcd's `benchmark` tool, which produces the figures that the etcd project publishes.
//!
//! `tests/borrowed/get-etcd.sh benchmark` installs it.

use std::io;
use std::process::Command;

use kontiki_tests::harness::scratch::workspace;
use kontiki_tests::harness::server::Server;
use load::{KEY_LEN, Method, key_bytes};

use super::counters::Counters;
use super::results::Sample;
use super::scenario::{Options, Outcome};

/// The reason that is reported if the tool has not been built.
const NOT_INSTALLED: &str =
    "etcd's benchmark tool is not installed (run tests/borrowed/get-etcd.sh benchmark)";

/// The tool takes a request count instead of a duration. It is given this many requests for each second of
/// the scenario.
const REQUESTS_PER_SECOND: u64 = 15_000;

/// Measures puts of a single key, or gets if `method` is not a put. `callers` is the number of concurrent
/// clients on each connection.
pub(super) fn measure(
    server: &Server,
    method: Method,
    connections: usize,
    callers: usize,
    options: &Options,
) -> io::Result<Outcome> {
    let program = workspace().join("tests/borrowed/bin/benchmark");
    if !program.exists() {
        return Ok(Err(NOT_INSTALLED));
    }
    let total = REQUESTS_PER_SECOND * options.duration.as_secs().max(1);
    let mut command = Command::new(program);
    if method == Method::Put {
        command.args(["put", &format!("--key-size={KEY_LEN}"), &format!("--val-size={}", options.value_len)]);
    } else {
        command.args(["range", &String::from_utf8_lossy(&key_bytes(0))]);
    }
    command.args([format!("--endpoints={}", server.client()), format!("--total={total}")]);
    command.args([format!("--conns={connections}"), format!("--clients={}", connections * callers)]);
    let before = Counters::read(&[server.id()])?;
    let output = command.output()?;
    let usage = Counters::read(&[server.id()])?.since(&before);
    let rate = parse_rate(&String::from_utf8_lossy(&output.stdout));
    let rate = rate.ok_or_else(|| {
        io::Error::other(format!("etcd's benchmark tool reported errors or no request rate: {output:?}"))
    })?;
    Ok(Ok(Sample { rate, ..usage.per_operation(total) }))
}

/// Parses the request rate from the tool's output. Returns `None` if any request failed.
fn parse_rate(report: &str) -> Option<f64> {
    let rate = report.lines().find_map(|line| line.trim().strip_prefix("Requests/sec:"))?;
    rate.trim().parse().ok().filter(|_| !report.contains("Error distribution"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_with_errors_yields_no_rate() {
        let report = "Summary:\n  Total:\t1.2 secs.\n  Requests/sec:\t12345.5\n";
        assert_eq!(parse_rate(report), Some(12_345.5));
        assert_eq!(parse_rate(&format!("{report}Error distribution:\n  [3] timeout")), None);
    }
}
