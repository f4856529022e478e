//! Chooses the write depth and the maximum block size of the WAL for a disk.
//!
//! The hardware is not identified. The disk is put in a *latency class* according to the fastest durable
//! write that the startup probe measured, whether that used `O_DSYNC` or `fdatasync`:
//!
//! | Class | Latency | Typical disk | Writes in flight | Maximum block size |
//! |---|---|---|---|---|
//! | low latency | up to 0.6 ms | local NVMe | 4 | 256 KiB |
//! | medium latency | up to 3 ms | cloud volume | 8 | 256 KiB |
//! | high latency | above 3 ms | laptop disk | 4 | 1 MiB |
//!
//! The first row was measured: depths of 1 and 8 both wrote fewer records per second. The other rows are
//! based only on reasoning about their typical disks:
//!
//! - The latency of a cloud volume comes from the network, so writes overlap well. Larger writes are counted
//!   as several operations, so larger blocks gain nothing.
//! - The latency of a laptop disk comes from flushing its cache. Flushes run one after another, so each
//!   should carry as much data as possible.

use std::time::Duration;

use crate::probe::flush::FlushTimes;
use crate::profile::Setting;

/// The size parameters of the WAL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WalSizes {
    /// The maximum number of `O_DSYNC` writes in flight.
    pub depth: usize,
    /// The maximum size of one write in bytes, unless a single entry is larger.
    pub block_bytes: usize,
}

/// Chooses the WAL sizes for a disk with the write latencies `times`.
///
/// The lower of the two latencies decides the latency class. If `times` is `None`, the class is low latency.
pub fn wal_sizes(times: Option<FlushTimes>) -> Setting<WalSizes> {
    let (class, depth, block_bytes) = match times.map(|times| times.dsync.min(times.fdatasync)) {
        Some(time) if time > MEDIUM_LATENCY_MAX => ("high latency", 4, 1 << 20),
        Some(time) if time > LOW_LATENCY_MAX => ("medium latency", 8, 256 << 10),
        _ => ("low latency", 4, 256 << 10),
    };
    Setting::new(WalSizes { depth, block_bytes }, class)
}

const LOW_LATENCY_MAX: Duration = Duration::from_micros(600);
const MEDIUM_LATENCY_MAX: Duration = Duration::from_millis(3);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wal_sizes_follow_disk_latency() {
        for (micros, class, sizes) in [
            (80, "low latency", (4, 256 << 10)),
            (1_000, "medium latency", (8, 256 << 10)),
            (6_000, "high latency", (4, 1 << 20)),
        ] {
            let time = Duration::from_micros(micros);
            let times = FlushTimes { dsync: time, fdatasync: 2 * time, samples: 9 };
            let Setting { value, reason } = wal_sizes(Some(times));
            assert_eq!((&*reason, (value.depth, value.block_bytes)), (class, sizes));
        }
        assert_eq!(wal_sizes(None).reason, "low latency");
    }
}
