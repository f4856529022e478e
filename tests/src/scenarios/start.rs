//! Measures the first start of a server: the time until `/health` succeeds, the bytes written until then, and
//! the size of the data directory.

use std::fs;
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use crate::harness::client::http_get;
use crate::harness::server::{Binary, SERVER_START_TIMEOUT, Server, Site};

/// The maximum number of bytes that a first start may write before the server is healthy.
pub const WRITTEN_BYTES_MAX: u64 = 16 << 20;

/// The measurements of several starts, each in a new data directory.
#[derive(Clone, Debug)]
pub struct StartupCosts {
    /// The times until `/health` succeeded, in ascending order.
    pub times: Vec<Duration>,
    /// The bytes written until then, in ascending order. A sample that is taken late includes later writes.
    pub written_bytes: Vec<u64>,
    /// The largest disk usage of any start.
    pub disk_bytes: u64,
}

impl StartupCosts {
    /// Starts the server `starts` times in sequence.
    ///
    /// # Errors
    ///
    /// Fails if a server does not become healthy.
    pub fn measure(binary: &Binary, starts: usize) -> Result<StartupCosts> {
        let mut costs = StartupCosts { times: Vec::new(), written_bytes: Vec::new(), disk_bytes: 0 };
        for _ in 0..starts {
            let site = Site::new("start")?;
            let (address, data) = (site.client(), site.data_dir());
            let started = Instant::now();
            let server = Server::launch(binary, site, &[])?;
            while !is_healthy(address) {
                ensure!(
                    started.elapsed() < SERVER_START_TIMEOUT,
                    "the server never became healthy: {:?}",
                    server.log()
                );
                thread::sleep(Duration::from_millis(1));
            }
            costs.times.push(started.elapsed());
            costs.written_bytes.push(bytes_written(server.id())?);
            costs.disk_bytes = costs.disk_bytes.max(disk_usage(&data)?);
        }
        costs.times.sort_unstable();
        costs.written_bytes.sort_unstable();
        Ok(costs)
    }
}

/// Returns whether `GET /health` currently reports a healthy server.
fn is_healthy(address: SocketAddr) -> bool {
    http_get(address, "/health").is_ok_and(|response| {
        response.split(' ').nth(1) == Some("200") && response.contains(r#""health":"true""#)
    })
}

/// Returns the number of bytes that the process has sent to the storage layer.
fn bytes_written(process: u32) -> Result<u64> {
    let io = fs::read_to_string(format!("/proc/{process}/io"))?;
    let line = io.lines().find_map(|line| line.strip_prefix("write_bytes: "));
    let bytes = line.and_then(|number| number.parse().ok());
    bytes.with_context(|| format!("no write_bytes in /proc/{process}/io: {io:?}"))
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
