//! Keeps the whole index locked in memory, for `--memory-mlock`.
//!
//! Pages in the file mapping are always locked, and are read into frames if that fails. This module makes the
//! frames locked too. Each chunk is locked when it is faulted in and unlocked when it is released, so the
//! address space that is only reserved is neither populated nor counted against `RLIMIT_MEMLOCK`.

use std::sync::atomic::Ordering;

use super::arena::FREE_FRAMES_MIN;
use super::page::PAGE_SIZE;
use super::range::{CHUNK_UNITS, ReservedRange};
use super::writer::Writer;

/// The error returned when the process may not lock as much memory as the index needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot lock the index in memory, which takes at least {} MiB", needed_bytes.div_ceil(1 << 20))]
pub struct CannotLock {
    /// The size of the index file and of the frames that are kept ready for writes, in bytes.
    pub needed_bytes: u64,
}

/// Checks that the process may lock the smallest possible index. This needs no store, so it can precede any
/// change to the data directory.
///
/// # Errors
///
/// Returns [`CannotLock`] if the limit on locked memory is too low.
pub fn check_smallest_index_lockable() -> Result<(), CannotLock> {
    let needed = pages_to_lock(1, 0);
    ReservedRange::check_lockable(needed).map_err(|_| CannotLock::for_pages(needed))
}

/// Returns the number of pages that an index locks once it accepts writes. The first write takes a frame, and
/// the free frames are then replenished by a whole chunk.
fn pages_to_lock(file_pages: u32, used_frames: u32) -> u32 {
    file_pages + (used_frames.max(1) + FREE_FRAMES_MIN).next_multiple_of(CHUNK_UNITS)
}

impl CannotLock {
    fn for_pages(pages: u32) -> CannotLock {
        CannotLock { needed_bytes: u64::from(pages) * PAGE_SIZE as u64 }
    }
}

impl Writer {
    /// Locks all frames in memory from now on.
    ///
    /// # Panics
    ///
    /// Panics if a frame has already been allocated.
    pub fn lock_frames(&mut self) {
        assert_eq!(self.frames.backed_count(), 0, "frames must be locked from the start");
        self.space.locks_frames.store(true, Ordering::Relaxed);
    }

    /// Checks that the whole index, at its present size, can be locked once it has been loaded. Call this
    /// before preloading begins, because pages that are already locked in the mapping count twice.
    ///
    /// # Errors
    ///
    /// Returns [`CannotLock`] if the limit on locked memory is too low.
    pub fn check_lockable(&self) -> Result<(), CannotLock> {
        let (pages, backed) = (self.slots.page_count(), self.frames.backed_count());
        let missing = pages_to_lock(pages, backed - self.frames.free_count()).saturating_sub(backed);
        if self.has_lock_failed() || ReservedRange::check_lockable(missing).is_err() {
            return Err(CannotLock::for_pages(missing + backed));
        }
        Ok(())
    }

    /// Returns whether some frames could not be locked since [`Writer::lock_frames`]. They are used
    /// nevertheless.
    #[inline]
    pub fn has_lock_failed(&self) -> bool {
        self.space.has_lock_failed.load(Ordering::Relaxed)
    }
}

#[cfg(all(test, not(miri)))]
mod tests {
    use super::super::space::Frame;
    use super::super::tests::toy::{LIMITS, open_toy};
    use super::*;
    use crate::disk::mem::MemDisk;

    /// Returns the bytes of the mappings within the frames of `writer` that the kernel marks as locked.
    fn locked_bytes(writer: &Writer) -> usize {
        // SAFETY: Only the address is used. The caller has prefaulted the first chunk and does not use it.
        let start = unsafe { writer.space.frame_mut(Frame(0)) }.as_ptr() as usize;
        let frames = start..start + LIMITS.frame_count_max as usize * PAGE_SIZE;
        let (smaps, mut mapping, mut total) = (std::fs::read_to_string("/proc/self/smaps").unwrap(), 0..0, 0);
        for line in smaps.lines() {
            let address = |text| usize::from_str_radix(text, 16).ok();
            let range = line.split(' ').next().and_then(|range| range.split_once('-'));
            if let Some((from, to)) = range.and_then(|(from, to)| address(from).zip(address(to))) {
                mapping = from..to;
            } else if line.starts_with("VmFlags:") && line.contains(" lo") && frames.contains(&mapping.start)
            {
                total += mapping.len();
            }
        }
        total
    }

    #[test]
    fn estimate_covers_the_frames_that_the_first_write_adds() {
        let mut writer = open_toy(&mut MemDisk::default()).writer;
        let estimate = pages_to_lock(0, 0);
        writer.frames.allocate();
        while let Some(job) = writer.frames.poll_prefault(1) {
            writer.frames.on_prefaulted(job.run().unwrap());
        }
        assert_eq!(writer.frames.backed_count(), estimate);
    }

    #[test]
    fn only_chunks_in_use_are_locked_and_only_on_request() {
        for is_requested in [false, true] {
            let mut writer = open_toy(&mut MemDisk::default()).writer;
            if is_requested {
                writer.lock_frames();
            }
            writer.space.prefault_chunk(Frame(0)).unwrap();
            // The limit of the host may be too low even for one chunk, which must then be reported.
            let is_locked = is_requested && !writer.has_lock_failed();
            assert_eq!(locked_bytes(&writer), usize::from(is_locked) * CHUNK_UNITS as usize * PAGE_SIZE);
            // SAFETY: No frame has been allocated.
            unsafe { writer.space.release_chunk(Frame(0)) };
            assert_eq!(locked_bytes(&writer), 0);
        }
    }
}
