//! Chooses the write depth, the maximum block size and the maximum segment size of the WAL for a disk.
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
    /// The maximum size of one WAL segment file, in bytes. A new WAL starts with smaller segments.
    pub segment_bytes: u64,
}

/// Chooses the WAL sizes for a disk with the write latencies `times` and a file system of `disk_bytes` bytes.
///
/// The lower of the two latencies decides the latency class. If `times` is `None`, the class is low latency.
/// Segments grow to at most 16 MiB on a file system smaller than 4 GiB, and to at most 64 MiB otherwise.
pub fn wal_sizes(times: Option<FlushTimes>, disk_bytes: Option<u64>) -> Setting<WalSizes> {
    let (class, depth, block_bytes) = match times.map(|times| times.dsync.min(times.fdatasync)) {
        Some(time) if time > MEDIUM_LATENCY_MAX => ("high latency", 4, 1 << 20),
        Some(time) if time > LOW_LATENCY_MAX => ("medium latency", 8, 256 << 10),
        _ => ("low latency", 4, 256 << 10),
    };
    // The WAL keeps three or four spare segments, so a small file system needs smaller ones.
    let (segment_bytes, size_note) = match disk_bytes {
        Some(bytes) if bytes < SMALL_DISK_BYTES => (16 << 20, ", small file system"),
        _ => (64 << 20, ""),
    };
    Setting::new(WalSizes { depth, block_bytes, segment_bytes }, format!("{class}{size_note}"))
}

const LOW_LATENCY_MAX: Duration = Duration::from_micros(600);
const MEDIUM_LATENCY_MAX: Duration = Duration::from_millis(3);
const SMALL_DISK_BYTES: u64 = 4 << 30;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wal_sizes_follow_disk_latency_and_capacity() {
        for (micros, gib, class, sizes) in [
            (80, 1000, "low latency", (4, 256 << 10, 64 << 20)),
            (1_000, 2, "medium latency, small file system", (8, 256 << 10, 16 << 20)),
            (6_000, 500, "high latency", (4, 1 << 20, 64 << 20)),
        ] {
            let time = Duration::from_micros(micros);
            let times = FlushTimes { dsync: time, fdatasync: 2 * time, samples: 9 };
            let Setting { value, reason } = wal_sizes(Some(times), Some(gib << 30));
            assert_eq!((&*reason, (value.depth, value.block_bytes, value.segment_bytes)), (class, sizes));
        }
        assert_eq!(wal_sizes(None, None).reason, "low latency");
    }
}
