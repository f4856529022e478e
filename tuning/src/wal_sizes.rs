//! Chooses the write depth and the maximum block size of the WAL for a disk.
//!
//! The hardware is not identified. The disk is put in a *latency class* according to the fastest durable
//! write that the startup probe measured, whether that used `O_DSYNC` or `fdatasync`:
//!
//! | Class | Latency | Typical disk | Writes in flight | Maximum block size |
//! |---|---|---|---|---|
//! | low latency | up to 0.6 ms | local NVMe | 4 | 256 KiB |
//! | high latency | above 0.6 ms | cloud volume | 2 | 1 MiB |
//!
//! On a local disk, depths of 1 and 8 both wrote fewer records per second than a depth of 4.
//!
//! A cloud volume limits the operations per second, and a disk that must flush a cache does so for one write after
//! another. Further writes in flight then only wait in the disk's queue, where they cannot be merged, and each adds its
//! turn to the latency of every request. A second write still hides the round trip, and large blocks keep the throughput.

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
        Some(time) if time > LOW_LATENCY_MAX => ("high latency", 2, 1 << 20),
        _ => ("low latency", 4, 256 << 10),
    };
    Setting::new(WalSizes { depth, block_bytes }, class)
}

const LOW_LATENCY_MAX: Duration = Duration::from_micros(600);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wal_sizes_follow_disk_latency() {
        for (micros, class, sizes) in [
            (80, "low latency", (4, 256 << 10)),
            (1_000, "high latency", (2, 1 << 20)),
            (6_000, "high latency", (2, 1 << 20)),
        ] {
            let time = Duration::from_micros(micros);
            let times = FlushTimes { dsync: time, fdatasync: 2 * time, samples: 9 };
            let Setting { value, reason } = wal_sizes(Some(times));
            assert_eq!((&*reason, (value.depth, value.block_bytes)), (class, sizes));
        }
        assert_eq!(wal_sizes(None).reason, "low latency");
    }
}
