//! Returns free memory to the operating system.
//!
//! While a backup catches up, it needs several times its usual memory. By default, glibc keeps that memory, and keeps
//! more with each thread that has handled a large segment. See `mallopt(3)` and `malloc_trim(3)`.
#![expect(unsafe_code, reason = "this module calls functions of glibc")]

use std::time::Duration;

/// The size from which a block is unmapped when it is freed. Unless this is set, glibc raises it up to 32 MiB, and
/// leaves twice as much at the end of each thread's arena, where `malloc_trim` does not release it.
const MMAP_THRESHOLD_BYTES: i32 = 1 << 20;

/// The time between two releases of the free pages that lie between smaller blocks.
const TRIM_INTERVAL: Duration = Duration::from_secs(5);

/// Releases free memory until the future is dropped. It changes a setting of the whole process.
pub(super) async fn release_free_memory() {
    // SAFETY: `mallopt` takes two integers, and the setting does not affect existing blocks.
    unsafe { libc::mallopt(libc::M_MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES) };
    loop {
        tokio::time::sleep(TRIM_INTERVAL).await;
        // SAFETY: `malloc_trim` locks each arena, and releases only pages that hold no allocated block.
        unsafe { libc::malloc_trim(0) };
    }
}
