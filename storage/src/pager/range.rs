//! A reserved range of virtual addresses, and the system calls that manage it.
//!
//! The range is divided into *units* of one page. It is reserved without access permissions, which uses no
//! memory, and is made accessible one chunk at a time. The index file can be mapped over its first part.
//! A unit has 4 KiB, whereas the kernel's pages may have 16 or 64 KiB, so calls on parts of the mapping are
//! aligned to the kernel's page size.
//! Under Miri the range is an ordinary allocation, so everything except mapping a file can be tested there.

use std::ptr::NonNull;

use bytes::Bytes;

use super::page::PAGE_SIZE;

use crate::disk::mapped::os_page_size;

/// The number of units in a chunk. A chunk is 2 MiB, so that it can be backed by a huge page. The range is
/// aligned to a chunk.
pub(super) const CHUNK_UNITS: u32 = 512;

/// The reason why pages of the mapping could not be made resident.
#[derive(Debug)]
pub(super) enum PopulateError {
    /// The file could not be read.
    Read(std::io::Error),
    /// The memory cannot be locked (because of `RLIMIT_MEMLOCK` or the limit on the number of mappings), or
    /// the kernel does not support `MADV_POPULATE_READ`.
    CannotLock,
}

/// Frees a large buffer and returns its memory to the operating system.
///
/// An ordinary drop returns the memory only to the allocator, which retains free space between live
/// allocations. A buffer that has other references is simply dropped.
pub fn free_to_os(buffer: Bytes) {
    let Ok(mut buffer) = buffer.try_into_mut() else { return };
    let unit = os_page_size();
    let skip = buffer.as_ptr().align_offset(unit).min(buffer.len());
    let pages = &mut buffer[skip..];
    if !cfg!(miri) {
        // SAFETY: The range consists of whole pages inside a buffer that this function owns exclusively. The
        // effect is the same as writing zeroes to them.
        unsafe { libc::madvise(pages.as_mut_ptr().cast(), pages.len() / unit * unit, libc::MADV_DONTNEED) };
    }
}

/// Returns the limit on this process's address space in bytes, or `None` if there is no limit.
pub(super) fn address_space_limit() -> Option<u64> {
    if cfg!(miri) { None } else { rustix::process::getrlimit(rustix::process::Resource::As).current }
}

/// A reserved range of virtual addresses, which is unmapped on drop.
#[derive(Debug)]
pub(super) struct ReservedRange {
    base: NonNull<u8>,
    units: usize,
    #[cfg(not(miri))]
    reservation: NonNull<u8>,
    #[cfg(not(miri))]
    reserved: usize,
    /// The number of units in one of the kernel's pages.
    #[cfg(not(miri))]
    units_per_os_page: u32,
}

// SAFETY: The range is plain memory. Access to its contents is governed by the safety requirements of the
// unsafe functions of `AddressSpace`, which apply across threads.
unsafe impl Send for ReservedRange {}
// SAFETY: The reasoning for `Send` applies, and all methods only make system calls or compute addresses.
unsafe impl Sync for ReservedRange {}

#[cfg(not(miri))]
const CHUNK_BYTES: usize = CHUNK_UNITS as usize * PAGE_SIZE;

impl ReservedRange {
    /// Returns a pointer to the given unit.
    ///
    /// # Safety
    ///
    /// `unit` must be inside the range.
    #[inline]
    pub(super) unsafe fn unit(&self, unit: u32) -> NonNull<u8> {
        debug_assert!((unit as usize) < self.units, "unit {unit} is outside a range of {} units", self.units);
        // SAFETY: The caller guarantees that the unit is inside the range, so the result stays within the
        // same reservation.
        unsafe { self.base.add(unit as usize * PAGE_SIZE) }
    }
}

#[cfg(not(miri))]
impl ReservedRange {
    /// Reserves address space for `units` pages. None of them is accessible yet.
    pub(super) fn reserve(units: usize) -> std::io::Result<ReservedRange> {
        ReservedRange::reserve_with_page_size(units, os_page_size())
    }

    /// Reserves address space on a kernel whose pages have `os_page_bytes` bytes.
    fn reserve_with_page_size(units: usize, os_page_bytes: usize) -> std::io::Result<ReservedRange> {
        assert!(
            os_page_bytes.is_multiple_of(PAGE_SIZE) && CHUNK_BYTES.is_multiple_of(os_page_bytes),
            "a page size of {os_page_bytes} bytes is not supported"
        );
        let units_per_os_page = (os_page_bytes / PAGE_SIZE) as u32;
        let reserved = units * PAGE_SIZE + CHUNK_BYTES;
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE;
        // SAFETY: A new anonymous mapping at an address chosen by the kernel does not affect existing memory.
        let address = unsafe { libc::mmap(std::ptr::null_mut(), reserved, libc::PROT_NONE, flags, -1, 0) };
        if address == libc::MAP_FAILED {
            return Err(std::io::Error::last_os_error());
        }
        let reservation = NonNull::new(address.cast::<u8>()).expect("the kernel never places a mapping at 0");
        let skip = reservation.as_ptr().align_offset(CHUNK_BYTES);
        assert!(skip < CHUNK_BYTES, "invalid alignment offset {skip}");
        // SAFETY: The reservation is `CHUNK_BYTES` longer than the range, and `skip` is less than that.
        let base = unsafe { reservation.add(skip) };
        Ok(ReservedRange { base, units, reservation, reserved, units_per_os_page })
    }

    /// Makes units readable and writable, and faults in their memory.
    pub(super) fn prefault(&self, first: u32, count: u32) -> std::io::Result<()> {
        let (start, len) = self.address_and_len(first, count);
        // SAFETY: The units are inside the reservation, and granting access does not change their contents.
        if unsafe { libc::mprotect(start, len, libc::PROT_READ | libc::PROT_WRITE) } != 0 {
            return Err(std::io::Error::last_os_error());
        }
        // Both calls are only advice. If the kernel does not support them, pages are faulted in on first
        // access.
        // SAFETY: The units are inside the reservation, and neither call changes their contents.
        unsafe {
            libc::madvise(start, len, libc::MADV_HUGEPAGE);
            libc::madvise(start, len, libc::MADV_POPULATE_WRITE);
        }
        Ok(())
    }

    /// Locks prefaulted units in memory, or unlocks them. They must be unlocked before they are released.
    pub(super) fn set_locked(&self, first: u32, count: u32, is_locked: bool) -> std::io::Result<()> {
        let (start, len) = self.address_and_len(first, count);
        // SAFETY: The units are inside the reservation, and neither call changes their contents.
        match unsafe { if is_locked { libc::mlock(start, len) } else { libc::munlock(start, len) } } {
            0 => Ok(()),
            _ => Err(std::io::Error::last_os_error()),
        }
    }

    /// Checks that the process may lock `units` more pages. The check uses no memory.
    ///
    /// The kernel is asked, because the limit does not apply to a process with `CAP_IPC_LOCK`, unless it has
    /// that capability only in a user namespace.
    pub(super) fn check_lockable(units: u32) -> std::io::Result<()> {
        let range = ReservedRange::reserve(units as usize)?;
        let (start, len) = range.address_and_len(0, units);
        // SAFETY: The range was just reserved, and is never accessed. `MLOCK_ONFAULT` counts it against the
        // limit without populating it.
        let is_locked = unsafe {
            libc::mprotect(start, len, libc::PROT_READ) == 0
                && libc::mlock2(start, len, libc::MLOCK_ONFAULT) == 0
        };
        if is_locked { Ok(()) } else { Err(std::io::Error::last_os_error()) }
    }

    /// Returns the memory of prefaulted units to the operating system.
    ///
    /// # Safety
    ///
    /// The units must not be in use, because their contents are replaced by zeroes.
    pub(super) unsafe fn release(&self, first: u32, count: u32) {
        let (start, len) = self.address_and_len(first, count);
        // SAFETY: The units are inside the reservation, and the caller guarantees that they are not in use.
        unsafe { libc::madvise(start, len, libc::MADV_DONTNEED) };
    }

    /// Maps `file` read-only over the first `units` units. The mapping may be longer than the file.
    pub(super) fn map_file(&self, file: &std::fs::File, units: usize) -> std::io::Result<()> {
        use std::os::fd::AsRawFd;
        let len = units * PAGE_SIZE;
        let flags = libc::MAP_SHARED | libc::MAP_FIXED | libc::MAP_NORESERVE;
        let start = self.base.as_ptr().cast();
        // SAFETY: The mapping replaces the first part of the reservation, which is longer than `len` and not
        // yet in use. The kernel needs `file` to be open only during the call.
        let address = unsafe { libc::mmap(start, len, libc::PROT_READ, flags, file.as_raw_fd(), 0) };
        if address == libc::MAP_FAILED {
            return Err(std::io::Error::last_os_error());
        }
        // SAFETY: This is advice about the mapping just created. It disables readahead, so that `populate`
        // loads only the requested pages.
        unsafe { libc::madvise(start, len, libc::MADV_RANDOM) };
        Ok(())
    }

    /// Asks the kernel to start reading units of the file mapping into the page cache.
    pub(super) fn read_ahead(&self, first: u32, count: u32) {
        let before = first % self.units_per_os_page;
        let (start, len) = self.address_and_len(first - before, before + count);
        // SAFETY: The units are inside the mapping, and the call does not change their contents.
        unsafe { libc::madvise(start, len, libc::MADV_WILLNEED) };
    }

    /// Faults in units of the file mapping and locks them in memory.
    pub(super) fn populate(&self, first: u32, count: u32) -> Result<(), PopulateError> {
        // The start must be aligned. The kernel extends the end to a page boundary by itself.
        let before = first % self.units_per_os_page;
        let (start, len) = self.address_and_len(first - before, before + count);
        // Readahead is disabled, so populating alone would read one page at a time. Request the whole range
        // first.
        // SAFETY: The units are inside the mapping, and neither call changes their contents.
        let outcome = unsafe {
            libc::madvise(start, len, libc::MADV_WILLNEED);
            libc::madvise(start, len, libc::MADV_POPULATE_READ)
        };
        if outcome != 0 {
            let error = std::io::Error::last_os_error();
            // Linux before 5.14 does not support `MADV_POPULATE_READ`.
            let unknown = error.raw_os_error() == Some(libc::EINVAL);
            return Err(if unknown { PopulateError::CannotLock } else { PopulateError::Read(error) });
        }
        // SAFETY: The units are inside the mapping, and locking does not change their contents.
        if unsafe { libc::mlock(start, len) } != 0 {
            return Err(PopulateError::CannotLock);
        }
        Ok(())
    }

    /// Unlocks units of the file mapping and releases their memory.
    pub(super) fn depopulate(&self, first: u32, count: u32) {
        let Some((start, len)) = self.whole_os_pages(first, count) else { return };
        // SAFETY: The units are inside the read-only file mapping. Unlocking and dropping them does not
        // change their contents, because the next access reads them from the file again.
        unsafe {
            libc::munlock(start, len);
            libc::madvise(start, len, libc::MADV_DONTNEED);
        }
    }

    /// Releases the memory of units of the file mapping without unlocking their addresses, which would split
    /// the kernel's record of the mapping. This has no effect before Linux 5.18.
    pub(super) fn release_locked(&self, first: u32, count: u32) {
        let Some((start, len)) = self.whole_os_pages(first, count) else { return };
        // SAFETY: The units are inside the read-only file mapping, so the next access reads them from the
        // file again.
        unsafe { libc::madvise(start, len, libc::MADV_DONTNEED_LOCKED) };
    }

    /// Returns the address and the length in bytes of the kernel's pages that lie entirely within the given
    /// units, if there are any. A page that extends beyond them may hold units that must stay resident.
    fn whole_os_pages(&self, first: u32, count: u32) -> Option<(*mut libc::c_void, usize)> {
        let start = first.next_multiple_of(self.units_per_os_page);
        let end = (first + count) / self.units_per_os_page * self.units_per_os_page;
        (start < end).then(|| self.address_and_len(start, end - start))
    }

    /// Returns the address and the length in bytes of `count` units starting at `first`, which must be the
    /// start of one of the kernel's pages.
    fn address_and_len(&self, first: u32, count: u32) -> (*mut libc::c_void, usize) {
        assert!(first.is_multiple_of(self.units_per_os_page), "unit {first} does not start a kernel page");
        assert!(
            first as usize + count as usize <= self.units,
            "{count} units starting at {first} exceed the range"
        );
        // SAFETY: The assertion above ensures that the unit is inside the range.
        (unsafe { self.unit(first) }.as_ptr().cast(), count as usize * PAGE_SIZE)
    }
}

#[cfg(not(miri))]
impl Drop for ReservedRange {
    fn drop(&mut self) {
        // SAFETY: This unmaps exactly what `reserve` mapped. The range is being dropped, so no references
        // into it remain.
        let outcome = unsafe { libc::munmap(self.reservation.as_ptr().cast(), self.reserved) };
        debug_assert_eq!(outcome, 0, "cannot unmap the reserved range");
    }
}

#[cfg(miri)]
impl ReservedRange {
    fn layout(units: usize) -> std::alloc::Layout {
        std::alloc::Layout::from_size_align(units * PAGE_SIZE, PAGE_SIZE).expect("test limits are small")
    }

    pub fn reserve(units: usize) -> std::io::Result<ReservedRange> {
        // SAFETY: The size is not zero, because `Limits::check` rejects zero limits.
        let base =
            NonNull::new(unsafe { std::alloc::alloc_zeroed(ReservedRange::layout(units)) }).expect("memory");
        Ok(ReservedRange { base, units })
    }

    pub fn prefault(&self, _: u32, _: u32) -> std::io::Result<()> {
        Ok(())
    }

    pub fn set_locked(&self, _: u32, _: u32, _: bool) -> std::io::Result<()> {
        Ok(())
    }

    pub fn check_lockable(_: u32) -> std::io::Result<()> {
        Ok(())
    }

    pub unsafe fn release(&self, _: u32, _: u32) {}

    pub fn release_locked(&self, _: u32, _: u32) {
        unreachable!("nothing can be mapped under Miri")
    }

    pub fn map_file(&self, _: &std::fs::File, _: usize) -> std::io::Result<()> {
        Err(std::io::ErrorKind::Unsupported.into())
    }

    pub fn read_ahead(&self, _: u32, _: u32) {
        unreachable!("nothing can be mapped under Miri")
    }

    pub fn populate(&self, _: u32, _: u32) -> Result<(), PopulateError> {
        unreachable!("nothing can be mapped under Miri")
    }

    pub fn depopulate(&self, _: u32, _: u32) {
        unreachable!("nothing can be mapped under Miri")
    }
}

#[cfg(miri)]
impl Drop for ReservedRange {
    fn drop(&mut self) {
        // SAFETY: The pointer was returned by `alloc_zeroed` for the same layout.
        unsafe { std::alloc::dealloc(self.base.as_ptr(), ReservedRange::layout(self.units)) }
    }
}

#[cfg(all(test, not(miri)))]
mod tests {
    use super::*;

    const UNITS: u32 = 40;

    /// Returns a range for each page size that this kernel can imitate.
    fn ranges() -> impl Iterator<Item = ReservedRange> {
        let sizes = [4 << 10, 16 << 10, 64 << 10].into_iter().filter(|size| *size >= os_page_size());
        sizes.map(|size| ReservedRange::reserve_with_page_size(2 * CHUNK_UNITS as usize, size).unwrap())
    }

    fn all_spans() -> impl Iterator<Item = (u32, u32)> {
        (0..UNITS).flat_map(|first| (1..=UNITS - first).map(move |count| (first, count)))
    }

    /// `address_and_len` panics on an address that a kernel with the range's page size would reject.
    #[test]
    fn every_system_call_is_aligned_for_every_page_size() {
        let file = tempfile::tempfile().unwrap();
        file.set_len(u64::from(UNITS) * PAGE_SIZE as u64).unwrap();
        for range in ranges() {
            range.map_file(&file, CHUNK_UNITS as usize).unwrap();
            range.prefault(CHUNK_UNITS, CHUNK_UNITS).unwrap();
            for (first, count) in all_spans() {
                let outcome = range.populate(first, count);
                assert!(!matches!(outcome, Err(PopulateError::Read(_))), "{first}, {count}: {outcome:?}");
                range.release_locked(first, count);
                range.depopulate(first, count);
            }
        }
    }

    #[test]
    fn releasing_units_spares_the_kernel_pages_that_they_share_with_others() {
        for range in ranges() {
            let per_page = range.units_per_os_page;
            for (first, count) in all_spans() {
                let (start, len) = range
                    .whole_os_pages(first, count)
                    .map_or((0, 0), |(start, len)| (start as usize - range.base.as_ptr() as usize, len));
                for unit in 0..UNITS {
                    let page = unit / per_page * per_page;
                    let is_covered = first <= page && page + per_page <= first + count;
                    let is_released = (start..start + len).contains(&(unit as usize * PAGE_SIZE));
                    assert_eq!(is_released, is_covered, "unit {unit} of {first}, {count}, {per_page}");
                }
            }
        }
    }
}
