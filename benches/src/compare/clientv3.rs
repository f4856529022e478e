//! Generates load with etcd's Go client, `clientv3`, which most applications use.
//!
//! The Go program is in `tests/clients/go/load`.
//!
//! That client needs 50 µs of CPU time or more per request, so on two CPUs it limits the rate itself. Compare the servers'
//! CPU time per operation instead.

use std::io;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use kontiki_tests::harness::scratch::workspace;
use kontiki_tests::harness::server::Server;
use load::Method;

use super::counters::Counters;
use super::results::Sample;
use super::scenario::{Options, Outcome};

/// The reason that is reported if Go is not installed.
const NOT_INSTALLED: &str = "Go is not installed (see https://go.dev/dl)";

/// Measures `connections` clients, each with one connection and `callers` concurrent callers.
pub(super) fn measure(
    server: &Server,
    method: Method,
    connections: usize,
    callers: usize,
    options: &Options,
    seed: u64,
) -> io::Result<Outcome> {
    let Some(program) = build()? else { return Ok(Err(NOT_INSTALLED)) };
    let method = match method {
        Method::Put => "put",
        Method::Get | Method::SerializableGet => "get",
        Method::Txn | Method::HealthCheck => unreachable!("the Go load program supports only puts and gets"),
    };
    let mut command = Command::new(program);
    command.args(["-endpoint", &server.client().to_string(), "-method", method]);
    command.args(["-connections", &connections.to_string(), "-callers", &callers.to_string()]);
    command.args(["-keys", &options.keys.to_string(), "-value", &options.value_len.to_string()]);
    command.args(["-duration", &format!("{}ms", options.duration.as_millis()), "-seed", &seed.to_string()]);
    let before = Counters::read(&[server.id()])?;
    let output = command.output()?;
    let usage = Counters::read(&[server.id()])?.since(&before);
    let text = String::from_utf8_lossy(&output.stdout);
    let failed = || {
        io::Error::other(format!("the Go load program failed: {}", String::from_utf8_lossy(&output.stderr)))
    };
    let report = ClientReport::parse(&text).filter(|_| output.status.success()).ok_or_else(failed)?;
    let ClientReport { completed, seconds, latencies } = report;
    Ok(Ok(Sample {
        rate: completed as f64 / seconds,
        latencies: Some(latencies),
        ..usage.per_operation(completed)
    }))
}

/// Builds the Go program and returns its path, or `None` if Go is not installed. Go caches the build, so
/// repeated calls are cheap.
fn build() -> io::Result<Option<PathBuf>> {
    let program = workspace().join("target/clients/load");
    let mut command = Command::new("go");
    command.current_dir(workspace().join("tests/clients/go")).arg("build").arg("-o").arg(&program);
    match command.arg("./load").output() {
        Ok(output) if output.status.success() => Ok(Some(program)),
        Ok(output) => Err(io::Error::other(format!(
            "cannot build the Go load program: {}",
            String::from_utf8_lossy(&output.stderr)
        ))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// The result line that the Go program prints.
#[derive(Debug, PartialEq)]
struct ClientReport {
    completed: u64,
    seconds: f64,
    /// The 50th, 99th and 99.9th percentiles.
    latencies: [Duration; 3],
}

impl ClientReport {
    fn parse(text: &str) -> Option<ClientReport> {
        let words = text.split_whitespace().collect::<Vec<_>>();
        let after = |name: &str| {
            let at = words.iter().position(|word| *word == name)?;
            words.get(at + 1)?.parse::<f64>().ok()
        };
        let latency = |name| after(name).map(|us| Duration::from_secs_f64(us / 1e6));
        Some(ClientReport {
            completed: after("answered")? as u64,
            seconds: after("seconds")?,
            latencies: [latency("p50_us")?, latency("p99_us")?, latency("p999_us")?],
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn result_line_is_parsed_only_if_complete() {
        let report =
            ClientReport::parse("answered 1200 seconds 2.500000 p50_us 250.0 p99_us 1500.0 p999_us 2000.0\n");
        let latencies = [250, 1500, 2000].map(Duration::from_micros);
        assert_eq!(report, Some(ClientReport { completed: 1200, seconds: 2.5, latencies }));
        assert_eq!(ClientReport::parse("answered 1200"), None);
    }
}
