//! Evicts clean pages from memory when the index exceeds its memory budget.
//!
//! This is the CLOCK (second chance) algorithm. The clock hand sweeps the file in windows of 64 pages and
//! marks each resident page as cold. Any access clears the mark. A page that is still cold on the next sweep
//! is evicted.
//!
//! Only pages of a durable checkpoint are evicted, and only while no checkpoint is in progress, so every
//! evicted page can be read back. Its memory is reused once no reader can be using it. Pages in the mapping
//! are locked by window and therefore evicted by window: one recently used page keeps the whole window
//! resident.
//!
//! A reader that accesses an evicted page gets a miss, and the loader reads the page again.

use super::layout::FIRST_PAGE;
use super::limbo::LimboItems;
use super::load::WINDOW_PAGES;
use super::page::PageNo;
use super::space::PageLocation;
use super::writer::Writer;

/// The maximum number of windows examined per call. They cover 16 MiB of pages and take about 20 µs.
const WINDOWS_MAX: u32 = 64;

/// The state of the eviction algorithm.
#[derive(Debug, Default)]
pub(super) struct Eviction {
    /// The number of the next window to examine.
    hand: u32,
    /// Evicted windows that could not be unlocked yet, because a checkpoint, which locks windows, was in
    /// progress.
    postponed: Vec<PageNo>,
}

impl Writer {
    /// Evicts clean pages while more than `resident_max` pages are in memory.
    ///
    /// Each call does a bounded amount of work and continues where the previous one stopped, so a caller that
    /// is over its budget should call this once per event-loop iteration. It does nothing while a checkpoint
    /// is in progress.
    pub fn evict(&mut self, resident_max: u32) {
        if self.is_checkpointing() {
            return;
        }
        for _ in 0..WINDOWS_MAX {
            if self.space.resident() <= resident_max {
                return;
            }
            let base = self.eviction.hand * WINDOW_PAGES;
            self.eviction.hand =
                if base + WINDOW_PAGES < self.slots.page_count() { self.eviction.hand + 1 } else { 0 };
            self.sweep_window(base);
        }
    }

    /// Marks or evicts the clean pages in the window that starts at page `base`.
    pub(super) fn sweep_window(&mut self, base: u32) {
        let (mut frames, mut mapped) = (Vec::new(), Vec::new());
        let clean =
            (base.max(FIRST_PAGE)..base + WINDOW_PAGES).map(PageNo).filter(|no| self.slots.is_clean(*no));
        for no in clean {
            match self.space.location(no) {
                PageLocation::NotResident => {}
                PageLocation::Mapped => mapped.push(no),
                PageLocation::Frame(_) if !self.space.is_cold(no) => self.space.mark_cold(no),
                PageLocation::Frame(frame) if self.space.evict(no) => frames.push(frame),
                PageLocation::Frame(_) => {}
            }
        }
        let now = self.published.number;
        if !frames.is_empty() {
            self.limbo.push(now, LimboItems::Frames(frames));
        }
        if mapped.iter().any(|no| !self.space.is_cold(*no)) {
            mapped.into_iter().for_each(|no| self.space.mark_cold(no));
        } else if !mapped.is_empty() {
            // A page that is accessed at this very moment is not evicted, and then the window stays locked.
            for no in mapped {
                self.space.evict(no);
            }
            self.limbo.push(now, LimboItems::Windows(vec![PageNo(base)]));
        }
    }

    /// Unlocks and releases an evicted window of the mapping once no reader can be using it, unless some of
    /// its pages are resident again or are being loaded.
    pub(super) fn release_window(&mut self, first: PageNo) {
        if self.is_checkpointing() {
            self.eviction.postponed.push(first);
            return;
        }
        let in_use = (first.0..first.0 + WINDOW_PAGES)
            .any(|no| self.space.location(PageNo(no)) == PageLocation::Mapped);
        if !in_use && !self.loads.is_in_window(first) {
            let count = WINDOW_PAGES.min(self.space.limits().page_count_max - first.0);
            self.space.depopulate(first, count);
        }
    }

    /// Puts the windows that were postponed during a checkpoint back into limbo.
    pub(super) fn retry_windows(&mut self) {
        let postponed = std::mem::take(&mut self.eviction.postponed);
        self.limbo.push(self.published.number, LimboItems::Windows(postponed));
    }
}
