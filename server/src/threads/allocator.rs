//! Keeps the real memory close to what clients are charged.
//!
//! glibc keeps a freed block in the arena of the thread that has allocated it, which spares the next one its page
//! faults. Large requests pass through several threads, so each arena could grow to the whole limit on client memory.
//! While clients hold much, large blocks are therefore mapped, and unmapped when they are freed. See `mallopt(3)`.
//!
//! The entries and chunks of large writes also pass through members that have no clients. A member with little memory
//! therefore always maps the blocks that are large for it.
#![expect(unsafe_code, reason = "this module calls a function of glibc")]

use engine::AMPLE_MEMORY_BYTES;
use service::ClientMemory;

/// Large blocks are mapped while clients hold more than their limit divided by this number.
const LIMIT_DIVISOR: usize = 8;

/// The lowest and the highest size from which glibc maps a block if it is left to choose.
const THRESHOLD_BYTES_MIN: i32 = 128 << 10;
const THRESHOLD_BYTES_MAX: i32 = 32 << 20;

/// With less than ample memory, a block is always mapped if it is as large as the memory divided by this number.
const SMALL_MEMORY_DIVISOR: u64 = 256;

/// The size from which the allocator of the whole process maps a block.
#[derive(Debug)]
pub(super) struct MmapThreshold {
    bytes: i32,
    /// The threshold while clients hold little.
    high_bytes: i32,
}

impl MmapThreshold {
    /// Creates the threshold of a process that may use `memory_bytes`. It takes effect with the first update.
    pub(super) fn new(memory_bytes: Option<u64>) -> MmapThreshold {
        let small = memory_bytes.filter(|bytes| *bytes < AMPLE_MEMORY_BYTES);
        let high_bytes = small.map_or(THRESHOLD_BYTES_MAX, |bytes| (bytes / SMALL_MEMORY_DIVISOR) as i32);
        MmapThreshold { bytes: THRESHOLD_BYTES_MAX, high_bytes: high_bytes.max(THRESHOLD_BYTES_MIN) }
    }

    /// Adapts the threshold to the memory that clients hold now.
    pub(super) fn update(&mut self, memory: &ClientMemory) {
        let is_low = memory.used_bytes() > memory.limit_bytes() / LIMIT_DIVISOR;
        let bytes = if is_low { THRESHOLD_BYTES_MIN } else { self.high_bytes };
        if bytes == std::mem::replace(&mut self.bytes, bytes) {
            return;
        }
        for (parameter, value) in [(libc::M_MMAP_THRESHOLD, bytes), (libc::M_TRIM_THRESHOLD, 2 * bytes)] {
            // SAFETY: `mallopt` takes two integers, and these settings do not affect existing blocks.
            unsafe { libc::mallopt(parameter, value) };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_member_maps_large_blocks_even_without_clients() {
        let high_kib =
            |memory_mib: Option<u64>| MmapThreshold::new(memory_mib.map(|mib| mib << 20)).high_bytes >> 10;
        assert_eq!([Some(16), Some(192), Some(1024), None].map(high_kib), [128, 768, 32 << 10, 32 << 10]);
    }
}
