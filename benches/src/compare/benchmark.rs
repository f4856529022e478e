//! etcd's own `benchmark` as the one who asks: the tool behind the numbers that etcd publishes.

use std::io;
use std::process::Command;

use kontiki_tests::harness::scratch::workspace;
use kontiki_tests::harness::server::Server;
use load::{KEY_LEN, Method, key_bytes};

use super::counters::Counters;
use super::results::Sample;
use super::scenario::{Measured, Options};

/// What is said where it was not built.
const MISSING: &str = "needs etcd's benchmark (tests/borrowed/get-etcd.sh benchmark), which is not there";

/// It goes by a number of requests, not by time: so many for each second of a scenario.
const REQUESTS_PER_SECOND: u64 = 15_000;

/// Puts, or else gets, of one key by so many connections with so many callers each.
pub(super) fn measure(
    server: &Server,
    method: Method,
    connections: usize,
    callers: usize,
    options: &Options,
) -> io::Result<Measured> {
    let program = workspace().join("tests/borrowed/bin/benchmark");
    if !program.exists() {
        return Ok(Err(MISSING));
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
    let spent = Counters::read(&[server.id()])?.since(&before);
    let rate = read_rate(&String::from_utf8_lossy(&output.stdout));
    let rate = rate.ok_or_else(|| io::Error::other(format!("benchmark: {output:?}")))?;
    Ok(Ok(Sample { rate, ..spent.by(total) }))
}

/// Requests a second, if none failed.
fn read_rate(report: &str) -> Option<f64> {
    let rate = report.lines().find_map(|line| line.trim().strip_prefix("Requests/sec:"))?;
    rate.trim().parse().ok().filter(|_| !report.contains("Error distribution"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_with_errors_has_no_rate() {
        let report = "Summary:\n  Total:\t1.2 secs.\n  Requests/sec:\t12345.5\n";
        assert_eq!(read_rate(report), Some(12_345.5));
        assert_eq!(read_rate(&format!("{report}Error distribution:\n  [3] timeout")), None);
    }
}
