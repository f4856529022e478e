//! Checks how much a server writes to disk when it starts in a new data directory.

use std::fs;
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kontiki_tests::harness::client::http_get;
use kontiki_tests::harness::server::{Binary, SERVER_START_TIMEOUT, Server, Site};

/// The maximum number of bytes that a first start may write before the server is healthy.
const WRITTEN_BYTES_MAX: u64 = 16 << 20;
/// The maximum disk usage of the data directory when the server becomes healthy.
const DISK_BYTES_MAX: u64 = 32 << 20;

test_with!(first_start_writes_little:
    #[ignore = "samples a server that keeps writing"] io_uring,
    #[ignore = "samples a server that keeps writing"] epoll,
);

/// The lowest count of five starts is evaluated, because a sample that is taken late includes later writes.
fn first_start_writes_little(binary: &Binary) -> Result<()> {
    let mut written = Vec::new();
    for _ in 0..5 {
        let site = Site::new("start")?;
        let (address, data, started) = (site.client(), site.data_dir(), Instant::now());
        let server = Server::launch(binary, site, &[])?;
        while !is_healthy(address) {
            ensure!(
                started.elapsed() < SERVER_START_TIMEOUT,
                "the server never became healthy: {:?}",
                server.log()
            );
            thread::sleep(Duration::from_millis(1));
        }
        written.push(bytes_written(server.id())?);
        let disk_bytes = disk_usage(&data)?;
        assert!(disk_bytes <= DISK_BYTES_MAX, "the data directory takes {disk_bytes} bytes");
    }
    assert!(written.iter().any(|bytes| *bytes <= WRITTEN_BYTES_MAX), "the starts wrote {written:?} bytes");
    Ok(())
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
