//! The sizes of the log, by the kind of disk it is on.
//!
//! | profile | a durable write takes | in flight | block | why |
//! |---|---|---|---|---|
//! | bare NVMe | less than 0.6 ms | 4 | 256 KiB | measured: fewer records a second at 1 and at 8 |
//! | cloud volume | up to 3 ms | 8 | 256 KiB | the time is a network's, so writes overlap; longer ones count as several |
//! | laptop | longer | 4 | 1 MiB | the time is that of emptying a cache, one flush after the other: each must carry much |
//!
//! The last two rows are reasoned, not measured.

use std::time::Duration;

use crate::probe::flush::FlushTimes;
use crate::profile::Choice;

/// Sizes of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogShape {
    /// `O_DSYNC` writes in flight.
    pub depth: usize,
    /// Of a write, unless one entry needs more.
    pub block_bytes: usize,
    /// Of a file.
    pub segment_bytes: u64,
}

/// For a disk that takes these `times`, under a file system of `disk_bytes`; either may be unknown.
pub fn log_shape(times: Option<FlushTimes>, disk_bytes: Option<u64>) -> Choice<LogShape> {
    let (profile, depth, block_bytes) = match times.map(|times| times.dsync.min(times.fdatasync)) {
        Some(time) if time > VOLUME_MAX => ("laptop", 4, 1 << 20),
        Some(time) if time > NVME_MAX => ("cloud volume", 8, 256 << 10),
        _ => ("bare NVMe", 4, 256 << 10),
    };
    // Three or four segments are kept beyond those that hold something.
    let (segment_bytes, size) = match disk_bytes {
        Some(bytes) if bytes < SMALL_BYTES => (16 << 20, ", small"),
        _ => (64 << 20, ""),
    };
    Choice::new(LogShape { depth, block_bytes, segment_bytes }, format!("{profile}{size}"))
}

const NVME_MAX: Duration = Duration::from_micros(600);
const VOLUME_MAX: Duration = Duration::from_millis(3);
const SMALL_BYTES: u64 = 4 << 30;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_known_by_its_time_and_size() {
        for (micros, gib, profile, sizes) in [
            (80, 1000, "bare NVMe", (4, 256 << 10, 64 << 20)),
            (1_000, 2, "cloud volume, small", (8, 256 << 10, 16 << 20)),
            (6_000, 500, "laptop", (4, 1 << 20, 64 << 20)),
        ] {
            let time = Duration::from_micros(micros);
            let times = FlushTimes { dsync: time, fdatasync: 2 * time, samples: 9 };
            let Choice { value, reason } = log_shape(Some(times), Some(gib << 30));
            assert_eq!((&*reason, (value.depth, value.block_bytes, value.segment_bytes)), (profile, sizes));
        }
        assert_eq!(log_shape(None, None).reason, "bare NVMe");
    }
}
