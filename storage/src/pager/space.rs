//! The address space that holds all resident pages, and the page table that locates them in it.
//!
//! ```text
//!  base                          first_frame                              end
//!   ┌─────────────────────────────┬────────┬────────┬─────────────────────┐
//!   │ the file, mapped read-only  │ frames │ frames │ reserved, untouched │
//!   └─────────────────────────────┴────────┴────────┴─────────────────────┘
//!  table[no]: 0 = not in memory; else the unit (4 KiB) of the range where page `no` is.
//!  In the mapping page `no` is unit `no`; frame `f` is unit `first_frame + f`.
//! ```
//!
//! The top bit of a table entry marks the page as *cold*. A cold page will be evicted unless an access clears
//! the bit first.
//!
//! Finding a page takes one load and one addition, whether it is in the mapping or in a frame. A single
//! comparison detects both rare cases, a page that is not resident and a page that is cold. No separate
//! bitmap tracks residency in the mapping: an entry points into the mapping only after the page has been
//! populated, locked and verified.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use super::Limits;
use super::epoch::Publication;
use super::page::{Page, PageNo};
use super::range::{CHUNK_UNITS, PopulateError, ReservedRange};

/// The index of a frame, which is one page of anonymous memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Frame(pub u32);

/// The location of a page in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PageLocation {
    /// The page is not in memory.
    NotResident,
    /// The page is in the file mapping, and has been locked and verified.
    Mapped,
    /// The page is in this frame.
    Frame(Frame),
}

/// The memory and page table shared by the writer, the readers and background jobs.
#[derive(Debug)]
pub(super) struct AddressSpace {
    range: ReservedRange,
    /// The page table, indexed by page number. Readers only clear the cold bit; all other changes are made by
    /// the writer.
    table: Box<[AtomicU32]>,
    /// The unit of frame 0, which follows the file mapping.
    first_frame: u32,
    limits: Limits,
    /// Whether the file has been mapped.
    mapped: bool,
    /// Whether frames are locked in memory. It is set before the first chunk is prefaulted.
    pub locks_frames: AtomicBool,
    /// Whether a chunk of frames that should have been locked could not be.
    pub has_lock_failed: AtomicBool,
    /// The number of pages in memory. Only the writer changes it.
    resident: AtomicU32,
    pub publication: Publication,
}

const NOT_RESIDENT: u32 = 0;
const COLD: u32 = 1 << 31;

// Unit numbers must never overlap the cold bit.
const _: () = assert!((super::layout::SLOT_COUNT_MAX as u64) * 2 + (CHUNK_UNITS as u64) < COLD as u64);

impl AddressSpace {
    /// Reserves address space for the file mapping and all frames that `limits` allows.
    pub(super) fn reserve(limits: Limits, publication: Publication) -> std::io::Result<AddressSpace> {
        limits.check();
        // Frames start at a chunk boundary, so that each chunk can be backed by a huge page.
        let first_frame = limits.page_count_max.next_multiple_of(CHUNK_UNITS);
        let units = first_frame as usize + limits.frame_count_max as usize;
        let range = ReservedRange::reserve(units)?;
        let table = zeroed_table(limits.page_count_max as usize);
        Ok(AddressSpace {
            range,
            table,
            first_frame,
            limits,
            mapped: false,
            locks_frames: AtomicBool::new(false),
            has_lock_failed: AtomicBool::new(false),
            resident: AtomicU32::new(0),
            publication,
        })
    }

    /// Maps the index file over the first part of the range. No page may be resident yet.
    pub(super) fn map_file(&mut self, file: &std::fs::File) -> std::io::Result<()> {
        self.range.map_file(file, self.limits.page_count_max as usize)?;
        self.mapped = true;
        Ok(())
    }

    pub(super) fn is_mapped(&self) -> bool {
        self.mapped
    }

    #[inline]
    pub(super) fn limits(&self) -> Limits {
        self.limits
    }

    /// Returns the current location of page `no`.
    #[inline]
    pub(super) fn location(&self, no: PageNo) -> PageLocation {
        match self.entry(no) & !COLD {
            NOT_RESIDENT => PageLocation::NotResident,
            unit if unit < self.first_frame => PageLocation::Mapped,
            unit => PageLocation::Frame(Frame(unit - self.first_frame)),
        }
    }

    /// Sets the location of page `no`. Only the writer may call this.
    ///
    /// A reader that has already looked up the page may keep using the old location, so that memory must stay
    /// unchanged until no reader can be using it.
    pub(super) fn set_location(&self, no: PageNo, location: PageLocation) {
        let unit = match location {
            PageLocation::NotResident => NOT_RESIDENT,
            PageLocation::Mapped => {
                assert!(self.mapped, "cannot map {no:?}: the file is not mapped");
                no.0
            }
            PageLocation::Frame(frame) => self.first_frame + frame.0,
        };
        let was_resident = self.entry(no) != NOT_RESIDENT;
        // Release ordering publishes the contents of the page. A reader acquires them when it loads this
        // entry or the root.
        self.table[no.0 as usize].store(unit, Ordering::Release);
        self.update_resident_count(was_resident, unit != NOT_RESIDENT);
    }

    /// Marks a resident page as cold. Only the writer may call this.
    pub(super) fn mark_cold(&self, no: PageNo) {
        let before = self.table[no.0 as usize].fetch_or(COLD, Ordering::Relaxed);
        assert_ne!(before, NOT_RESIDENT, "cannot mark {no:?} as cold: it is not resident");
    }

    /// Returns whether the page was marked as cold and has not been accessed since.
    pub(super) fn is_cold(&self, no: PageNo) -> bool {
        self.entry(no) & COLD != 0
    }

    /// Removes the page from the table if it is still cold, and returns whether it did. Only the writer may
    /// call this. Readers may still be using the page's memory.
    pub(super) fn evict(&self, no: PageNo) -> bool {
        let entry = self.entry(no);
        let evicted = entry & COLD != 0
            && self.table[no.0 as usize]
                .compare_exchange(entry, NOT_RESIDENT, Ordering::Release, Ordering::Relaxed)
                .is_ok();
        self.update_resident_count(evicted, false);
        evicted
    }

    /// Returns the number of pages in memory.
    #[inline]
    pub(super) fn resident(&self) -> u32 {
        self.resident.load(Ordering::Relaxed)
    }

    fn update_resident_count(&self, was_resident: bool, is_resident: bool) {
        let count = self.resident.load(Ordering::Relaxed) + u32::from(is_resident) - u32::from(was_resident);
        self.resident.store(count, Ordering::Relaxed);
    }

    /// Returns the contents of page `no`, or `None` if it is not in memory.
    ///
    /// # Safety
    ///
    /// The page's memory must not be modified or reused while the returned reference exists. This holds if
    /// the page belongs to a version that the caller has pinned, or if the reference borrows the writer,
    /// since only the writer reuses memory.
    #[inline]
    pub(super) unsafe fn page(&self, no: PageNo) -> Option<&Page> {
        let mut unit = self.entry(no);
        // One comparison detects both an entry of 0 and an entry with the cold bit.
        if unit.wrapping_sub(1) >= COLD - 1 {
            unit = self.clear_cold_mark(no, unit)?;
        }
        // SAFETY: A table entry is a page-aligned unit inside the range that has been prefaulted or
        // populated. The caller guarantees that its contents do not change.
        Some(unsafe { self.range.unit(unit).cast::<Page>().as_ref() })
    }

    /// Clears the cold bit of a page and returns its unit, or `None` if the page is not resident.
    #[cold]
    fn clear_cold_mark(&self, no: PageNo, entry: u32) -> Option<u32> {
        if entry == NOT_RESIDENT {
            return None;
        }
        // If the writer has evicted the page in the meantime, the exchange fails, but the old location stays
        // valid while this reader is pinned. Relaxed ordering suffices, because a read-modify-write continues
        // the release sequence of the store that set the entry.
        let _ = self.table[no.0 as usize].compare_exchange(
            entry,
            entry & !COLD,
            Ordering::Relaxed,
            Ordering::Relaxed,
        );
        Some(entry & !COLD)
    }

    /// Returns the contents of a frame for writing.
    ///
    /// # Safety
    ///
    /// The frame's chunk must have been prefaulted, and nothing else may access the frame while the returned
    /// reference exists.
    #[expect(
        clippy::mut_from_ref,
        reason = "frames are allocated individually, and the caller guarantees exclusive access"
    )]
    #[inline]
    pub(super) unsafe fn frame_mut(&self, frame: Frame) -> &mut Page {
        assert!(frame.0 < self.limits.frame_count_max, "{frame:?} is out of range");
        // SAFETY: The assertion above ensures that the unit is inside the range. The caller guarantees that
        // it is accessible and not otherwise in use.
        unsafe { self.range.unit(self.first_frame + frame.0).cast::<Page>().as_mut() }
    }

    /// Makes the chunk of frames that starts at `first` accessible and faults in its memory. This can take
    /// milliseconds.
    pub(super) fn prefault_chunk(&self, first: Frame) -> std::io::Result<()> {
        assert!(first.0.is_multiple_of(CHUNK_UNITS), "{first:?} does not start a chunk");
        assert!(first.0 + CHUNK_UNITS <= self.limits.frame_count_max, "{first:?} is out of range");
        let unit = self.first_frame + first.0;
        self.range.prefault(unit, CHUNK_UNITS)?;
        // An unlocked chunk works just as well until it is swapped out, so a failure only gets reported.
        if self.locks_frames.load(Ordering::Relaxed)
            && self.range.set_locked(unit, CHUNK_UNITS, true).is_err()
        {
            self.has_lock_failed.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Returns the memory of the chunk that starts at `first` to the operating system.
    ///
    /// # Safety
    ///
    /// All frames of the chunk must be free.
    pub(super) unsafe fn release_chunk(&self, first: Frame) {
        if self.locks_frames.load(Ordering::Relaxed) {
            // If this fails, the chunk keeps its memory until it is used again.
            let _ = self.range.set_locked(self.first_frame + first.0, CHUNK_UNITS, false);
        }
        // SAFETY: The caller guarantees that the frames are free, so nothing accesses them.
        unsafe { self.range.release(self.first_frame + first.0, CHUNK_UNITS) };
    }

    /// Releases the memory of mapped slots that hold no page of the tree, even if they are in a locked
    /// window.
    pub(super) fn release_slots(&self, first: PageNo, count: u32) {
        assert!(
            self.mapped && first.0 + count <= self.limits.page_count_max,
            "{first:?} is not in a mapping"
        );
        self.range.release_locked(first.0, count);
    }

    /// Faults in `count` pages of the mapping starting at `first`, and locks them in memory. A read error is
    /// returned here instead of raising `SIGBUS` on a later access.
    pub(super) fn populate(&self, first: PageNo, count: u32) -> Result<(), PopulateError> {
        assert!(self.mapped, "the file is not mapped");
        assert!(
            first.0 + count <= self.limits.page_count_max,
            "{count} pages starting at {first:?} are out of range"
        );
        self.range.populate(first.0, count)
    }

    /// Starts reading `count` pages of the mapping into the page cache, so that a later
    /// [`AddressSpace::populate`] need not wait for the disk.
    pub(super) fn read_ahead(&self, first: PageNo, count: u32) {
        assert!(self.mapped, "the file is not mapped");
        assert!(
            first.0 + count <= self.limits.page_count_max,
            "{count} pages starting at {first:?} are out of range"
        );
        self.range.read_ahead(first.0, count);
    }

    /// Undoes [`AddressSpace::populate`], allowing the pages to leave memory. No table entry may point to
    /// them until they have been populated again.
    pub(super) fn depopulate(&self, first: PageNo, count: u32) {
        assert!(
            self.mapped && first.0 + count <= self.limits.page_count_max,
            "{first:?} is not in a mapping"
        );
        self.range.depopulate(first.0, count);
    }

    /// Returns the contents of page `no` in the mapping, bypassing the page table.
    ///
    /// # Safety
    ///
    /// The page must have been populated, and its slot in the file must not be written while the returned
    /// reference exists.
    pub(super) unsafe fn mapped_page(&self, no: PageNo) -> &Page {
        assert!(self.mapped && no.0 < self.limits.page_count_max, "{no:?} is not in a mapping");
        // SAFETY: The assertion above ensures that the unit is inside the mapping. The caller guarantees that
        // it is backed by the file and does not change.
        unsafe { self.range.unit(no.0).cast::<Page>().as_ref() }
    }

    #[inline]
    fn entry(&self, no: PageNo) -> u32 {
        match self.table.get(no.0 as usize) {
            Some(entry) => entry.load(Ordering::Acquire),
            None => NOT_RESIDENT,
        }
    }
}

/// Allocates a table of `len` zero entries without touching its memory.
fn zeroed_table(len: usize) -> Box<[AtomicU32]> {
    let zeroes = vec![0u32; len].into_boxed_slice();
    // SAFETY: `AtomicU32` has the same size, alignment and bit validity as `u32`, and the box owns the memory
    // exclusively.
    unsafe { Box::from_raw(Box::into_raw(zeroes) as *mut [AtomicU32]) }
}
