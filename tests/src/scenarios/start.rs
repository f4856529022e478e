//! Measures the first start of a server: the time until `/health` succeeds, the bytes written until then, and
//! the size of the data directory.
//!
//! The `start` check ([`run`]) evaluates the best of a few starts and suits a busy machine. The `health`
//! check ([`health`]) evaluates the median of many starts and needs an idle one.

use std::fmt;
use std::fs;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use kontiki_tests::harness::server::{Binary, SERVER_START_TIMEOUT, Server, Site};

use super::targets::Targets;
use super::{CheckResult, Failure, ensure};

/// The number of starts in [`run`]. The fastest one counts, because other load can only slow a start down.
const STARTS: usize = 5;
/// The number of starts in [`health`], where the median counts.
const HEALTH_STARTS: usize = 15;
/// The target for the time from exec to the first successful `/health` response.
const READY_TARGET: Duration = Duration::from_millis(100);
/// The maximum number of bytes written before that response.
const WRITTEN_BYTES_MAX: u64 = 16 << 20;
/// The maximum disk usage of the data directory at that time, in bytes.
const DISK_BYTES_MAX: u64 = 32 << 20;

/// Starts the server a few times and evaluates the best start.
pub fn run(binary: &Binary, targets: &mut Targets) -> CheckResult {
    let costs = StartupCosts::measure(binary, STARTS)?;
    costs.check(0, targets)?;
    Ok(costs.to_string())
}

/// Evaluates the median start on each of `backends`, or with the flags of `binary` alone if the list is
/// empty.
pub fn health(binary: &Binary, backends: &[&str], targets: &mut Targets) -> CheckResult {
    if backends.is_empty() {
        let costs = StartupCosts::measure(binary, HEALTH_STARTS)?;
        costs.check(HEALTH_STARTS / 2, targets)?;
        return Ok(costs.to_string());
    }
    let mut all = Vec::new();
    for backend in backends {
        let mut binary = binary.clone();
        binary.flags.push(format!("--kontiki-io-backend={backend}"));
        all.push(format!("{backend}: {}", health(&binary, &[], targets)?));
    }
    Ok(all.join("; "))
}

/// The measurements of several starts, each in a new data directory.
struct StartupCosts {
    /// The times until `/health` succeeded, in ascending order.
    times: Vec<Duration>,
    /// The bytes written until then, in ascending order. A sample that is taken late includes later writes.
    written: Vec<u64>,
    /// The largest disk usage of any start, in bytes.
    space: u64,
}

impl StartupCosts {
    /// Starts the server `starts` times in sequence.
    fn measure(binary: &Binary, starts: usize) -> Result<StartupCosts> {
        let mut costs = StartupCosts { times: Vec::new(), written: Vec::new(), space: 0 };
        for _ in 0..starts {
            let site = Site::new("start")?;
            let (address, data) = (site.client(), site.data_dir());
            let started = Instant::now();
            let server = Server::launch(binary, site, &[])?;
            while !is_healthy(address) {
                assert!(
                    started.elapsed() < SERVER_START_TIMEOUT,
                    "the server never became healthy: {:?}",
                    server.log()
                );
                thread::sleep(Duration::from_millis(1));
            }
            costs.times.push(started.elapsed());
            costs.written.push(bytes_written(server.id())?);
            costs.space = costs.space.max(disk_usage(&data)?);
        }
        costs.times.sort_unstable();
        costs.written.sort_unstable();
        Ok(costs)
    }

    /// Evaluates the `nth` best start, counting from zero.
    fn check(&self, nth: usize, targets: &mut Targets) -> Result<()> {
        let (time, written) = (self.times[nth], self.written[nth]);
        targets.at_most("time until healthy", time, READY_TARGET);
        assert!(written <= WRITTEN_BYTES_MAX, "wrote more than {} MiB: {self}", mib(WRITTEN_BYTES_MAX));
        assert!(self.space <= DISK_BYTES_MAX, "used more than {} MiB on disk: {self}", mib(DISK_BYTES_MAX));
        Ok(())
    }
}

impl fmt::Display for StartupCosts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (middle, last) = (self.times.len() / 2, self.times.len() - 1);
        write!(
            f,
            "{} starts, healthy after min {:.1?}, median {:.1?}, max {:.1?}; written until then: median \
             {:.1} MiB, max {:.1} MiB; {:.1} MiB on disk",
            self.times.len(),
            self.times[0],
            self.times[middle],
            self.times[last],
            mib(self.written[middle]),
            mib(self.written[last]),
            mib(self.space)
        )
    }
}

fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}

/// Returns whether `GET /health` currently reports a healthy server.
fn is_healthy(address: SocketAddr) -> bool {
    let probe = || -> io::Result<String> {
        let mut stream = TcpStream::connect(address)?;
        stream.set_read_timeout(Some(Duration::from_secs(1)))?;
        write!(stream, "GET /health HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n")?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        Ok(response)
    };
    probe()
        .is_ok_and(|response| response.starts_with("HTTP/1.1 200") && response.contains(r#""health":"true""#))
}

/// Returns the number of bytes that the process has sent to the storage layer.
fn bytes_written(process: u32) -> Result<u64> {
    let io = fs::read_to_string(format!("/proc/{process}/io"))?;
    let line = io.lines().find_map(|line| line.strip_prefix("write_bytes: "));
    let bytes = line.and_then(|number| number.parse().ok());
    bytes.ok_or_else(|| Failure::Inconclusive(format!("no write_bytes in /proc/{process}/io: {io:?}").into()))
}

/// Returns the disk space in bytes that is allocated to the files under `path`.
fn disk_usage(path: &Path) -> io::Result<u64> {
    let mut bytes = 0;
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        let meta = entry.metadata()?;
        bytes += if meta.is_dir() { disk_usage(&entry.path())? } else { meta.blocks() * 512 };
    }
    Ok(bytes)
}
