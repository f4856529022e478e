//! Allocates the slots of the index file and decides when a slot may be reused.
//!
//! ```text
//!            allocate                publish                 retire, publish
//!   free ─────────────► private ─────────────────► live ───────────────────────┐
//!    ▲  ▲   retire         │                                                   ▼
//!    │  └──────────────────┘                          in no checkpoint      last in checkpoint k
//!    │                                                     │                   │  held until k+2 is durable
//!    │                  no reader is left                  ▼                   │  and the two meta pages are
//!    └───────────────────────────────────────────────── limbo ◄────────────────┘  k+1 and k+2
//! ```
//!
//! A page is *private* while it belongs only to the unpublished batch, and *live* while it is part of the
//! newest published version. Suppose that a page was created in version `b` (its *birth*) and that `v` is the
//! last version that refers to it. A checkpoint of version `c` contains the page exactly if `b <= c <= v`.
//! When the page is retired, every checkpoint started so far has `c <= v`, and every later one will have
//! `c > v`.
//!
//! The slot must therefore be *held* exactly if the newest checkpoint started so far has `c >= b`, and that
//! checkpoint is the last to contain the page. A page that is created and retired between two checkpoints
//! never waits for the disk, no matter how long a checkpoint takes.

use std::collections::VecDeque;

use super::bitmap::Bitmap;
use super::layout::FIRST_PAGE;
use super::page::PageNo;
use crate::seeded;

/// The number of pages for which the lists of a batch keep their memory for the next batch.
const BATCH_CAPACITY_RETAINED: usize = 4096;

/// The allocation state of every slot in the index file.
#[derive(Debug)]
pub(super) struct SlotAllocator {
    page_count_max: u32,
    /// The slots that are not free: private, live, held, in limbo, or a bitmap page of a checkpoint.
    used: Bitmap,
    /// One bit per word of `used`, set if that word has no free slot. It lets a search skip 4096 slots at a
    /// time.
    full_words: Bitmap,
    /// The pages of the newest published version.
    live: Bitmap,
    /// The live pages that are not in any checkpoint yet.
    dirty: Bitmap,
    /// The pages allocated in the current batch and not discarded.
    private: Bitmap,
    /// Every slot allocated in the current batch, including those that were discarded again.
    allocated_in_batch: Vec<PageNo>,
    /// The live pages retired in the current batch, each with the version that created it.
    retired: Vec<(PageNo, u64)>,
    /// The pages of `retired` as a set, used to detect a page that is retired twice.
    retired_set: Bitmap,
    /// All slots in use have numbers below this one.
    page_count: u32,
    /// The slot at which the next search for a free slot starts.
    cursor: u32,
    /// The held slots, grouped by the last checkpoint that contains them, oldest first.
    held: VecDeque<HeldSlots>,
}

/// Slots that cannot be reused until checkpoint `generation`, the last to contain them, is overwritten.
#[derive(Debug)]
struct HeldSlots {
    generation: u64,
    pages: Vec<PageNo>,
}

/// The pages that a newly published version removed from the tree.
#[derive(Debug, Default)]
pub(super) struct RetiredPages {
    /// Pages that are in no checkpoint. Their slots and memory are free once no reader can be using them.
    pub uncheckpointed: Vec<PageNo>,
    /// Pages that are in a checkpoint. Only their memory is free once no reader can be using them.
    pub held: Vec<PageNo>,
}

/// The pages that a new checkpoint must write.
#[derive(Debug)]
pub(super) struct DirtyPages {
    /// The tree pages that are not in any earlier checkpoint.
    pub dirty: Bitmap,
    /// All slots that the checkpoint uses. This set is written to its bitmap pages.
    pub in_use: Bitmap,
    /// The slots allocated for the bitmap pages, in order.
    pub bitmap_pages: Vec<PageNo>,
    /// All slots in use have numbers below this one.
    pub page_count: u32,
}

impl SlotAllocator {
    /// Restores the allocator from the newest checkpoint, `generation`, given its `live` tree pages. The
    /// slots in `bitmap_pages` are held for as long as that checkpoint is on disk.
    pub(super) fn new(
        page_count_max: u32,
        generation: u64,
        live: Bitmap,
        bitmap_pages: Vec<PageNo>,
        page_count: u32,
    ) -> SlotAllocator {
        let mut slots = SlotAllocator {
            page_count_max,
            used: Bitmap::default(),
            full_words: Bitmap::default(),
            live,
            dirty: Bitmap::default(),
            private: Bitmap::default(),
            allocated_in_batch: Vec::new(),
            retired: Vec::new(),
            retired_set: Bitmap::default(),
            page_count,
            cursor: FIRST_PAGE,
            held: VecDeque::new(),
        };
        let in_use = (0..FIRST_PAGE).chain(slots.live.iter()).chain(bitmap_pages.iter().map(|no| no.0));
        in_use.collect::<Vec<_>>().into_iter().for_each(|slot| slots.mark_used(slot));
        slots.held.push_back(HeldSlots { generation, pages: bitmap_pages });
        slots
    }

    /// Holds the slots that only the older of the two durable checkpoints uses.
    pub(super) fn hold_for_older(&mut self, generation: u64, pages: Vec<PageNo>) {
        assert!(self.held.front().is_some_and(|held| held.generation == generation + 1));
        for no in &pages {
            self.mark_used(no.0);
        }
        self.held.push_front(HeldSlots { generation, pages });
    }

    /// Allocates a free slot as a private page. Panics if there is none, so callers must check
    /// `Writer::available_pages` first.
    pub(super) fn allocate(&mut self) -> PageNo {
        let no = self.take_free_slot();
        self.private.set(no.0);
        self.allocated_in_batch.push(no);
        no
    }

    /// Returns whether the page was allocated in the current batch.
    #[inline]
    pub(super) fn is_private(&self, no: PageNo) -> bool {
        self.private.get(no.0)
    }

    /// Returns whether the page is part of the newest published version.
    pub(super) fn is_live(&self, no: PageNo) -> bool {
        self.live.get(no.0)
    }

    /// Returns whether the page is live and in a durable checkpoint. The result is valid only while no
    /// checkpoint is in progress.
    pub(super) fn is_clean(&self, no: PageNo) -> bool {
        self.live.get(no.0) && !self.dirty.get(no.0)
    }

    #[inline]
    pub(super) fn live(&self) -> &Bitmap {
        &self.live
    }

    /// Returns the number of live pages that are not in any checkpoint yet.
    #[inline]
    pub(super) fn dirty_count(&self) -> u32 {
        self.dirty.count()
    }

    /// Returns the number of slots that can still be allocated.
    #[inline]
    pub(super) fn available(&self) -> u32 {
        self.page_count_max - self.used.count()
    }

    /// Returns a bound such that all slots in use have lower numbers.
    pub(super) fn page_count(&self) -> u32 {
        self.page_count
    }

    /// Returns the number of slots that are in use only because a checkpoint contains them.
    pub(super) fn held_count(&self) -> usize {
        self.held.iter().map(|held| held.pages.len()).sum()
    }

    /// Frees the slot of a private page immediately.
    pub(super) fn discard(&mut self, no: PageNo) {
        assert!(self.private.clear(no.0), "{no:?} is not private");
        self.free(no);
    }

    /// Records that the current batch removes a live page, which was created in version `birth`. The page
    /// stays live until the batch is published.
    pub(super) fn retire(&mut self, no: PageNo, birth: u64) {
        assert!(self.live.get(no.0), "{no:?} was retired but is not part of the tree");
        assert!(self.retired_set.set(no.0), "{no:?} is retired twice");
        self.retired.push((no, birth));
    }

    /// Makes the current batch the newest version and returns the pages that it retired. `checkpointed` is
    /// the version of the most recently started checkpoint.
    pub(super) fn publish(&mut self, checkpointed: u64) -> RetiredPages {
        let mut retired = RetiredPages::default();
        for (no, birth) in self.retired.drain(..) {
            self.live.clear(no.0);
            self.dirty.clear(no.0);
            self.retired_set.clear(no.0);
            if birth > checkpointed { &mut retired.uncheckpointed } else { &mut retired.held }.push(no);
        }
        let newest = self.held.back_mut().expect("the newest checkpoint always has an entry");
        newest.pages.extend_from_slice(&retired.held);
        for no in self.allocated_in_batch.drain(..) {
            // A slot that was discarded and allocated again in the same batch is listed twice.
            if self.private.clear(no.0) {
                self.live.set(no.0);
                self.dirty.set(no.0);
            }
        }
        self.retired.shrink_to(BATCH_CAPACITY_RETAINED);
        self.allocated_in_batch.shrink_to(BATCH_CAPACITY_RETAINED);
        retired
    }

    /// Starts checkpoint `generation` of the newest published version. Allocates its bitmap pages and returns
    /// everything that it must write.
    pub(super) fn begin_checkpoint(&mut self, generation: u64, slots_per_bitmap_page: u32) -> DirtyPages {
        let mut bitmap_pages = Vec::new();
        // The bitmap must also cover its own pages, and allocating one may extend the file.
        while bitmap_pages.len() < self.page_count.div_ceil(slots_per_bitmap_page) as usize {
            bitmap_pages.push(self.take_free_slot());
        }
        let mut in_use = self.live.clone();
        for slot in (0..FIRST_PAGE).chain(bitmap_pages.iter().map(|no| no.0)) {
            in_use.set(slot);
        }
        self.held.push_back(HeldSlots { generation, pages: bitmap_pages.clone() });
        let dirty = std::mem::take(&mut self.dirty);
        DirtyPages { dirty, in_use, bitmap_pages, page_count: self.page_count }
    }

    /// Records that checkpoint `generation` is durable. Returns the slots that neither checkpoint on disk
    /// uses any longer. They may be freed once no reader can be using them.
    pub(super) fn finish_checkpoint(&mut self, generation: u64) -> Vec<PageNo> {
        let mut released = Vec::new();
        let mut kept = 2;
        seeded!(ReuseSlotEarly, kept = 1);
        while self.held.front().is_some_and(|held| held.generation + kept <= generation) {
            released.append(&mut self.held.pop_front().expect("the front entry was just checked").pages);
        }
        released
    }

    /// Frees a slot that no version, reader or durable checkpoint refers to.
    pub(super) fn free(&mut self, no: PageNo) {
        debug_assert!(!self.live.get(no.0) && !self.private.get(no.0), "{no:?} is freed while in use");
        assert!(self.used.clear(no.0), "{no:?} is freed twice");
        self.full_words.clear(no.0 / 64);
    }

    /// Marks a free slot as used and returns it. The file is extended only if it has no free slot.
    fn take_free_slot(&mut self) -> PageNo {
        let end = self.page_count;
        let free = self.next_free(self.cursor, end).or_else(|| self.next_free(FIRST_PAGE, self.cursor));
        let slot = free.unwrap_or(end);
        assert!(slot < self.page_count_max, "all {} slots are in use", self.page_count_max);
        self.page_count = self.page_count.max(slot + 1);
        self.cursor = slot + 1;
        self.mark_used(slot);
        PageNo(slot)
    }

    /// Returns the lowest free slot in `from..end`.
    fn next_free(&self, mut from: u32, end: u32) -> Option<u32> {
        while from < end {
            let word = self.full_words.next_absent(from / 64, end.div_ceil(64))?;
            let word_end = (word + 1) * 64;
            if let Some(slot) = self.used.next_absent(from.max(word * 64), word_end.min(end)) {
                return Some(slot);
            }
            from = word_end;
        }
        None
    }

    fn mark_used(&mut self, slot: u32) {
        assert!(self.used.set(slot), "slot {slot} is allocated twice");
        if self.used.word(slot as usize / 64) == u64::MAX {
            self.full_words.set(slot / 64);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fresh() -> SlotAllocator {
        SlotAllocator::new(64, 0, Bitmap::default(), Vec::new(), FIRST_PAGE)
    }

    #[test]
    fn slots_are_allocated_in_order_and_discarded_slots_are_reused_immediately() {
        let mut slots = fresh();
        assert_eq!((slots.allocate(), slots.allocate(), slots.allocate()), (PageNo(2), PageNo(3), PageNo(4)));
        slots.discard(PageNo(3));
        assert_eq!(slots.allocate(), PageNo(3), "slot 3 is the only free slot within the file");
        assert_eq!(slots.allocate(), PageNo(5));
        slots.publish(0);
        assert_eq!(slots.live().iter().collect::<Vec<_>>(), [2, 3, 4, 5]);
    }

    #[test]
    fn all_free_slots_are_reused_before_the_file_grows() {
        let mut slots = SlotAllocator::new(1000, 0, Bitmap::default(), Vec::new(), FIRST_PAGE);
        let all: Vec<PageNo> = (0..500).map(|_| slots.allocate()).collect();
        let mut freed: Vec<PageNo> = all.into_iter().filter(|no| no.0 % 67 < 3 || no.0 / 64 == 3).collect();
        freed.iter().for_each(|no| slots.discard(*no));
        let mut again: Vec<PageNo> = freed.iter().map(|_| slots.allocate()).collect();
        again.sort();
        freed.sort();
        assert_eq!(again, freed);
        assert_eq!(slots.allocate(), PageNo(502));
    }

    #[test]
    fn page_in_no_checkpoint_is_not_held() {
        let mut slots = fresh();
        let page = slots.allocate();
        slots.publish(0);
        slots.retire(page, 1);
        let retired = slots.publish(0);
        assert_eq!((retired.uncheckpointed, retired.held), (vec![page], vec![]));
        slots.free(page);
        assert_eq!(slots.available(), 62);
    }

    #[test]
    fn checkpointed_page_is_held_until_two_later_checkpoints_are_durable() {
        let mut slots = fresh();
        let page = slots.allocate();
        slots.publish(0);
        let dirty_pages = slots.begin_checkpoint(1, 32);
        assert_eq!(dirty_pages.dirty.iter().collect::<Vec<_>>(), [2]);
        assert_eq!(dirty_pages.in_use.iter().collect::<Vec<_>>(), [0, 1, 2, 3]);
        assert_eq!(slots.finish_checkpoint(1), []);
        slots.retire(page, 1);
        assert_eq!(slots.publish(1).held, [page]);
        slots.begin_checkpoint(2, 32);
        assert_eq!(slots.finish_checkpoint(2), []);
        slots.begin_checkpoint(3, 32);
        let bitmap_of_1 = PageNo(3);
        assert_eq!(slots.finish_checkpoint(3), [bitmap_of_1, page]);
    }

    #[test]
    fn checkpoint_bitmap_covers_its_own_pages() {
        let mut slots = SlotAllocator::new(64, 0, Bitmap::default(), Vec::new(), FIRST_PAGE);
        for _ in 0..6 {
            slots.allocate();
        }
        slots.publish(0);
        // Each bitmap page covers eight slots and eight are in use, so allocating the first bitmap page makes
        // a second one necessary.
        let dirty_pages = slots.begin_checkpoint(1, 8);
        assert_eq!((dirty_pages.bitmap_pages.len(), dirty_pages.page_count), (2, 10));
    }

    #[test]
    #[should_panic(expected = "retired twice")]
    fn retiring_a_page_twice_panics() {
        let mut slots = fresh();
        let page = slots.allocate();
        slots.publish(0);
        slots.retire(page, 1);
        slots.retire(page, 1);
    }
}
