//! Chooses and verifies the index pages that the scrub reads from the file.

use super::layout::{check_page, offset_of};
use super::page::{PAGE_SIZE, PageNo};
use super::{PagerError, Writer};
use crate::disk::{Caching, FileName, Op};

/// The maximum number of slots in one read, which is 256 KiB.
const WINDOW_PAGES: u32 = 64;

/// Pages of the newest durable checkpoint that one read covers.
#[derive(Clone, Debug)]
pub struct ScrubWindow {
    /// The pages in ascending order. There is at least one.
    pages: Vec<PageNo>,
    generation: u64,
}

impl ScrubWindow {
    /// Returns the slot after the last page.
    pub fn end(&self) -> u32 {
        self.pages[self.pages.len() - 1].0 + 1
    }

    /// Returns the read of all slots from the first page to the last.
    pub fn read(&self) -> Op {
        let len = (self.end() - self.pages[0].0) as usize * PAGE_SIZE;
        Op::Read { file: FileName::Index, offset: offset_of(self.pages[0]), len, caching: Caching::Buffered }
    }

    /// Returns whether the slots still hold these pages. A slot can be reused only after two further
    /// checkpoints.
    pub fn is_current(&self, writer: &Writer) -> bool {
        writer.durable_generation() < self.generation + 2
    }

    /// Verifies the pages in `data`, which is the result of [`ScrubWindow::read`].
    ///
    /// # Errors
    ///
    /// Returns [`PagerError::Corrupt`] for the first page that is not as it was written.
    pub fn verify(&self, data: &[u8]) -> Result<(), PagerError> {
        let slots = (self.pages[0].0..).map(PageNo).zip(data.as_chunks::<PAGE_SIZE>().0);
        slots.filter(|(no, _)| self.pages.contains(no)).try_for_each(|(no, page)| check_page(page, no))
    }
}

impl Writer {
    /// Returns the next live pages from slot `from` on that are in a durable checkpoint, or `None` if there
    /// are no more.
    ///
    /// # Panics
    ///
    /// Panics if a checkpoint is in progress, because its pages count as clean before they are written.
    pub fn next_scrub_window(&self, from: u32) -> Option<ScrubWindow> {
        assert!(!self.is_checkpointing(), "pages cannot be chosen for the scrub during a checkpoint");
        let mut clean = self.slots.live().iter_from(from).map(PageNo).filter(|no| self.slots.is_clean(*no));
        let first = clean.next()?;
        let pages = [first].into_iter().chain(clean.take_while(|no| no.0 < first.0 + WINDOW_PAGES)).collect();
        Some(ScrubWindow { pages, generation: self.durable_generation() })
    }
}
