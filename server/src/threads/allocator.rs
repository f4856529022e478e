//! Keeps the real memory close to what clients are charged.
//!
//! glibc keeps a freed block in the arena of the thread that has allocated it, which spares the next one its page
//! faults. Large requests pass through several threads, so each arena could grow to the whole limit on client memory.
//! While clients hold much, large blocks are therefore mapped, and unmapped when they are freed. See `mallopt(3)`.
#![expect(unsafe_code, reason = "this module calls a function of glibc")]

use service::ClientMemory;

/// Large blocks are mapped while clients hold more than their limit divided by this number.
const LIMIT_DIVISOR: usize = 8;

/// The lowest and the highest size from which glibc maps a block if it is left to choose.
const THRESHOLD_BYTES_MIN: i32 = 128 << 10;
const THRESHOLD_BYTES_MAX: i32 = 32 << 20;

/// The size from which the allocator of the whole process maps a block.
#[derive(Debug, Default)]
pub(super) struct MmapThreshold {
    is_low: bool,
}

impl MmapThreshold {
    /// Adapts the threshold to the memory that clients hold now.
    pub(super) fn update(&mut self, memory: &ClientMemory) {
        let is_low = memory.used_bytes() > memory.limit_bytes() / LIMIT_DIVISOR;
        if is_low == self.is_low {
            return;
        }
        self.is_low = is_low;
        let bytes = if is_low { THRESHOLD_BYTES_MIN } else { THRESHOLD_BYTES_MAX };
        for (parameter, value) in [(libc::M_MMAP_THRESHOLD, bytes), (libc::M_TRIM_THRESHOLD, 2 * bytes)] {
            // SAFETY: `mallopt` takes two integers, and these settings do not affect existing blocks.
            unsafe { libc::mallopt(parameter, value) };
        }
    }
}
