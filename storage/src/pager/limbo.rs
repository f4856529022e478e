//! A queue of pages, slots and frames that cannot be reused until readers of old versions have finished.

use std::collections::VecDeque;

use super::page::PageNo;
use super::space::Frame;
use crate::seeded;

/// Retired resources, in the order in which they were retired.
#[derive(Debug, Default)]
pub(super) struct Limbo {
    batches: VecDeque<Batch>,
}

/// Resources that were retired together.
#[derive(Debug)]
struct Batch {
    /// The last version whose readers may use these resources.
    last: u64,
    items: LimboItems,
}

/// A list of retired resources of one kind.
#[derive(Debug)]
pub(super) enum LimboItems {
    /// Pages whose memory and slot will both be freed.
    Pages(Vec<PageNo>),
    /// Pages whose memory will be freed, while a durable checkpoint still holds their slot.
    Memory(Vec<PageNo>),
    /// Frames whose pages have been evicted or have moved to the mapping.
    Frames(Vec<Frame>),
    /// Windows of the mapping whose pages were evicted, each identified by its first page.
    Windows(Vec<PageNo>),
}

/// One resource that may now be reused. The variants correspond to those of [`LimboItems`].
#[derive(Debug, PartialEq, Eq)]
pub(super) enum FreedItem {
    Page(PageNo),
    Memory(PageNo),
    Frame(Frame),
    Window(PageNo),
}

impl Limbo {
    /// Adds resources that readers of version `last` or earlier may still be using.
    pub(super) fn push(&mut self, last: u64, items: LimboItems) {
        debug_assert!(
            self.batches.back().is_none_or(|batch| batch.last <= last),
            "versions must not decrease"
        );
        self.batches.push_back(Batch { last, items });
    }

    /// Removes and returns a resource that is not used by version `oldest` or any later one.
    pub(super) fn pop(&mut self, oldest: u64) -> Option<FreedItem> {
        loop {
            let batch = self.batches.front_mut()?;
            let mut is_in_use = batch.last >= oldest;
            seeded!(ReusePinnedPage, is_in_use = false);
            if is_in_use {
                return None;
            }
            let free = match &mut batch.items {
                LimboItems::Pages(pages) => pages.pop().map(FreedItem::Page),
                LimboItems::Memory(pages) => pages.pop().map(FreedItem::Memory),
                LimboItems::Frames(frames) => frames.pop().map(FreedItem::Frame),
                LimboItems::Windows(windows) => windows.pop().map(FreedItem::Window),
            };
            if free.is_some() {
                return free;
            }
            self.batches.pop_front();
        }
    }

    /// Returns the number of resources that are waiting.
    pub(super) fn len(&self) -> usize {
        self.batches.iter().map(Batch::len).sum()
    }
}

impl Batch {
    fn len(&self) -> usize {
        match &self.items {
            LimboItems::Pages(pages) | LimboItems::Memory(pages) | LimboItems::Windows(pages) => pages.len(),
            LimboItems::Frames(frames) => frames.len(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resources_are_freed_once_their_last_version_has_no_readers() {
        let mut limbo = Limbo::default();
        limbo.push(3, LimboItems::Pages(vec![PageNo(7), PageNo(8)]));
        limbo.push(4, LimboItems::Memory(vec![]));
        limbo.push(5, LimboItems::Frames(vec![Frame(1)]));
        assert_eq!(limbo.pop(3), None);
        assert_eq!(limbo.pop(4), Some(FreedItem::Page(PageNo(8))));
        assert_eq!(limbo.pop(4), Some(FreedItem::Page(PageNo(7))));
        assert_eq!(limbo.pop(5), None);
        assert_eq!(limbo.len(), 1);
        assert_eq!(limbo.pop(u64::MAX), Some(FreedItem::Frame(Frame(1))));
        assert_eq!(limbo.pop(u64::MAX), None);
    }
}
