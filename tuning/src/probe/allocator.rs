//! Keeps the memory allocator within a limit on address space.

/// The address space that glibc reserves for each arena. By default, it gives each thread an arena, up to
/// eight for each CPU.
#[cfg(target_env = "gnu")]
const ARENA_BYTES: u64 = 64 << 20;

/// Limits the allocator's per-thread arenas to about `bytes` of address space. Call this before any thread is
/// started.
#[cfg(target_env = "gnu")]
pub(super) fn limit_arenas(bytes: u64) {
    let count = i32::try_from(bytes / ARENA_BYTES).unwrap_or(i32::MAX).max(1);
    // SAFETY: `mallopt` takes two integers, and this setting affects only arenas that are created later.
    unsafe { libc::mallopt(libc::M_ARENA_MAX, count) };
}

/// Does nothing, because only glibc reserves address space for each thread's allocations.
#[cfg(not(target_env = "gnu"))]
pub fn limit_arenas(_: u64) {}
