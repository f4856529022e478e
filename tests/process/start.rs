//! Checks how much a server writes to disk when it starts in a new data directory.

use anyhow::Result;
use kontiki_tests::harness::server::Binary;
use kontiki_tests::scenarios::start::{StartupCosts, WRITTEN_BYTES_MAX};

/// The maximum disk usage of the data directory when the server becomes healthy.
const DISK_BYTES_MAX: u64 = 32 << 20;

test_with!(first_start_writes_little:
    #[ignore = "samples a server that keeps writing"] io_uring,
    #[ignore = "samples a server that keeps writing"] epoll,
);

/// The lowest count of five starts is evaluated, because a sample that is taken late includes later writes.
fn first_start_writes_little(binary: &Binary) -> Result<()> {
    let costs = StartupCosts::measure(binary, 5)?;
    assert!(costs.written_bytes[0] <= WRITTEN_BYTES_MAX, "the server wrote too much: {costs:?}");
    assert!(costs.disk_bytes <= DISK_BYTES_MAX, "the data directory is too large: {costs:?}");
    Ok(())
}
