//! Asks the CPU to load memory into its cache before the memory is needed.

/// The size of a cache line on the common CPUs, in bytes.
pub const CACHE_LINE: usize = 64;

/// Starts loading `items` into the CPU's cache, and returns without waiting for them.
///
/// This is only a hint. It does nothing on architectures other than x86-64 and AArch64.
#[inline]
pub fn prefetch<T>(items: &[T]) {
    let start = items.as_ptr().cast::<u8>();
    let before = start.addr() % CACHE_LINE;
    for offset in (0..before + size_of_val(items)).step_by(CACHE_LINE) {
        prefetch_line(start.wrapping_sub(before).wrapping_add(offset));
    }
}

#[inline(always)]
fn prefetch_line(_address: *const u8) {
    #[cfg(all(target_arch = "x86_64", not(miri)))]
    // SAFETY: Every x86-64 CPU has this instruction. It changes no memory and never faults.
    unsafe {
        std::arch::x86_64::_mm_prefetch::<{ std::arch::x86_64::_MM_HINT_T0 }>(_address.cast());
    }
    #[cfg(all(target_arch = "aarch64", not(miri)))]
    // SAFETY: Every AArch64 CPU has this instruction. It changes no memory or register and never faults.
    unsafe {
        std::arch::asm!("prfm pldl1keep, [{}]", in(reg) _address, options(readonly, nostack, preserves_flags));
    }
}
