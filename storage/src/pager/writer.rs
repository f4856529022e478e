//! Builds and publishes new versions of the tree, and reclaims the memory and slots of old ones.
//!
//! The changes between two publications form a *batch*. A batch may span several event-loop iterations,
//! because applying entries yields after a millisecond. Pages allocated in the batch are *private*: no reader
//! knows their numbers, so they are modified in place. Published pages never change.

use std::sync::Arc;

use super::PagerError;
use super::alloc::SlotAllocator;
use super::arena::{FrameArena, Prefault, Prefaulted};
use super::checkpoint::Checkpoint;
use super::epoch::{Tag, Version};
use super::evict::Eviction;
use super::layout::{self, SLOTS_PER_BITMAP_PAGE};
use super::limbo::{FreedItem, Limbo, LimboItems};
use super::load::InflightLoads;
use super::page::{Miss, PAGE_HEADER, Page, PageNo, ReadPages, WritePages};
use super::reader::Reader;
use super::space::{AddressSpace, PageLocation};

/// The number of limbo items reclaimed in one step, which keeps the end of a checkpoint from stalling the
/// event loop.
///
/// A publication raises the limit to three times the number of pages that it retired, if that is more. A page
/// can pass through limbo several times, and the backlog must not grow.
const RECLAIM_STEP_MAX: usize = 4096;

/// Each call to `trim_memory` reduces the estimated checkpoint size by one part in this many, which halves it
/// in about 90 calls.
const ESTIMATE_DECAY_DIVISOR: u32 = 128;

/// One part in this many of the pages is kept for the work between two calls to [`Writer::check_capacity`].
/// That is 4,096 pages with the smallest address space in which the server starts.
const CAPACITY_RESERVE_DIVISOR: u32 = 32;

/// The single writer of the index's pages. It runs on the replica thread.
///
/// The tree allocates and modifies pages through [`WritePages`]. [`Writer::publish`] makes the changes
/// visible to readers, and [`Writer::begin_checkpoint`] starts making them durable.
#[derive(Debug)]
pub struct Writer {
    pub(super) space: Arc<AddressSpace>,
    pub(super) slots: SlotAllocator,
    pub(super) frames: FrameArena,
    pub(super) limbo: Limbo,
    pub(super) published: Version,
    checkpoints: CheckpointState,
    pub(super) eviction: Eviction,
    /// The loads in flight. Their slots must not be reused until they end.
    pub(super) loads: InflightLoads,
}

/// The writer's record of checkpoints.
#[derive(Debug)]
struct CheckpointState {
    /// The generation of the newest durable checkpoint.
    generation: u64,
    /// The tree version of the most recently started checkpoint.
    started_version: u64,
    /// Whether that checkpoint is still in progress, and may therefore read the pages of its version.
    in_progress: bool,
    /// Retired pages that the checkpoint in progress may still read.
    parked: Vec<PageNo>,
    /// An estimate of the number of dirty pages in the next checkpoint. It starts as the number in the
    /// previous one and decays with each call to `trim_memory`.
    dirty_estimate: u32,
}

/// The memory and file space used by the index. All values are counts of 4 KiB pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PageUsage {
    /// The pages in the newest version. Multiplied by the page size, this is the index's share of `dbSize`.
    pub live: u32,
    /// The pages in the newest version that are not in any checkpoint yet.
    pub dirty: u32,
    /// The extent of the file: all slots in use have numbers below this one.
    pub file: u32,
    /// The slots that are in use only because a checkpoint contains them.
    pub held: usize,
    /// The pages, slots and frames in limbo, waiting for readers of old versions to finish.
    pub in_limbo: usize,
    /// The pages of any version that are in memory, either in frames or in the mapping.
    pub resident: u32,
    /// The frames that are backed by anonymous memory, whether in use or free.
    pub frames: u32,
    /// The frames that are backed by anonymous memory and are free.
    pub frames_free: u32,
}

impl Writer {
    pub(super) fn new(
        space: Arc<AddressSpace>,
        slots: SlotAllocator,
        published: Version,
        generation: u64,
    ) -> Writer {
        let checkpoints = CheckpointState {
            generation,
            started_version: published.number,
            in_progress: false,
            parked: Vec::new(),
            dirty_estimate: 0,
        };
        let frames = FrameArena::new(Arc::clone(&space));
        Writer {
            space,
            slots,
            frames,
            limbo: Limbo::default(),
            published,
            checkpoints,
            eviction: Eviction::default(),
            loads: InflightLoads::default(),
        }
    }

    /// Returns the newest published version.
    #[inline]
    pub fn version(&self) -> Version {
        self.published
    }

    /// Creates a reader that can be moved to any thread.
    ///
    /// # Panics
    ///
    /// Panics if [`Limits::readers_max`](super::Limits::readers_max) readers already exist.
    pub fn reader(&self) -> Reader {
        Reader::new(Arc::clone(&self.space))
    }

    /// Atomically publishes the current batch as the newest version, starts the next batch, and returns the
    /// version number.
    ///
    /// No retired page may be reachable from `root`.
    ///
    /// # Panics
    ///
    /// Panics if `root` is neither a private nor a live page, or if it was retired in this batch.
    pub fn publish(&mut self, root: PageNo, tag: Tag) -> u64 {
        assert!(
            self.slots.is_private(root) || self.slots.is_live(root),
            "root {root:?} is not a page of the version"
        );
        let old = self.published.number;
        self.published = Version { number: old + 1, root: Some(root), tag };
        self.space.publication.publish(self.published);
        // The pages retired by this batch were last part of version `old`, so they enter limbo with that
        // number. This must happen after the new version has been published.
        let retired = self.slots.publish(self.checkpoints.started_version);
        let count = retired.uncheckpointed.len() + retired.held.len();
        assert!(self.slots.is_live(root), "root {root:?} was retired in its own batch");
        if !retired.uncheckpointed.is_empty() {
            self.limbo.push(old, LimboItems::Pages(retired.uncheckpointed));
        }
        if self.checkpoints.in_progress {
            self.checkpoints.parked.extend(retired.held);
        } else if !retired.held.is_empty() {
            self.limbo.push(old, LimboItems::Memory(retired.held));
        }
        self.reclaim_up_to(RECLAIM_STEP_MAX.max(3 * count));
        old + 1
    }

    /// Frees up to a few thousand retired pages that no reader can still be using. Returns whether more may
    /// be ready.
    ///
    /// Every publication does this too. An additional call is useful when the store is idle.
    pub fn reclaim(&mut self) -> bool {
        self.reclaim_up_to(RECLAIM_STEP_MAX)
    }

    fn reclaim_up_to(&mut self, count_max: usize) -> bool {
        let oldest = self.space.publication.oldest_pinned();
        for _ in 0..count_max {
            match self.limbo.pop(oldest) {
                None => return false,
                Some(FreedItem::Frame(frame)) => self.frames.release(frame),
                Some(FreedItem::Memory(no)) => self.release_memory(no),
                Some(FreedItem::Window(first)) => self.release_window(first),
                Some(FreedItem::Page(no)) => {
                    self.release_memory(no);
                    if !self.loads.defer(no) {
                        self.slots.free(no);
                    }
                }
            }
        }
        true
    }

    /// Returns the number of pages that can still be allocated before slots or frames run out.
    ///
    /// Allocating more than this panics, so callers use [`Writer::check_capacity`] to keep a reserve.
    #[inline]
    pub fn available_pages(&self) -> u32 {
        self.slots.available().min(self.frames.available())
    }

    /// Checks that enough pages are left for another bounded step of changes to the tree.
    ///
    /// # Errors
    ///
    /// Returns [`PagerError::Full`] if only the reserve is left.
    #[inline]
    pub fn check_capacity(&self) -> Result<(), PagerError> {
        let limits = self.space.limits();
        let reserve = limits.page_count_max.min(limits.frame_count_max) / CAPACITY_RESERVE_DIVISOR;
        if self.available_pages() > reserve { Ok(()) } else { Err(PagerError::Full) }
    }

    /// Starts a checkpoint of the newest published version. `payload` is stored with it and is returned by
    /// [`open`](super::open()).
    ///
    /// The checkpoint can be written on any thread. It must be passed to [`Writer::finish_checkpoint`] before
    /// another one can start.
    ///
    /// # Panics
    ///
    /// Panics if a checkpoint is already in progress or no tree has been published. If `payload` is longer
    /// than [`layout::PAYLOAD_SIZE_MAX`], the checkpoint panics when it encodes its meta page.
    pub fn begin_checkpoint(&mut self, payload: &[u8]) -> Checkpoint {
        assert!(
            !self.checkpoints.in_progress,
            "checkpoint of version {} is still in progress",
            self.checkpoints.started_version
        );
        let root = self.published.root.expect("cannot checkpoint before a tree is published");
        let generation = self.checkpoints.generation + 1;
        let dirty_pages = self.slots.begin_checkpoint(generation, SLOTS_PER_BITMAP_PAGE);
        self.checkpoints.in_progress = true;
        self.checkpoints.started_version = self.published.number;
        self.checkpoints.dirty_estimate = dirty_pages.dirty.count();
        let meta = layout::Meta {
            generation,
            version: self.published.number,
            root: Some(root),
            page_count: dirty_pages.page_count,
            payload: payload.to_vec(),
            bitmap_pages: dirty_pages.bitmap_pages,
        };
        Checkpoint::new(Arc::clone(&self.space), meta, dirty_pages.dirty, dirty_pages.in_use)
    }

    /// Completes a durable checkpoint and returns its generation.
    ///
    /// The new checkpoint replaced the one two generations earlier, so the slots that only that one used are
    /// released. Pages that [`Checkpoint::map_pages`] made resident move from their frames to the mapping.
    ///
    /// The *previous* checkpoint remains on disk as a fallback. The caller may now delete only those WAL
    /// segments and other data that neither it nor the new checkpoint needs.
    ///
    /// # Panics
    ///
    /// Panics if `checkpoint` is not durable or is not this writer's checkpoint in progress.
    pub fn finish_checkpoint(&mut self, checkpoint: Checkpoint) -> u64 {
        let (generation, mapped) = checkpoint.into_durable(&self.space);
        assert!(
            self.checkpoints.in_progress && generation == self.checkpoints.generation + 1,
            "checkpoint {generation} is not the one in progress"
        );
        self.checkpoints.generation = generation;
        self.checkpoints.in_progress = false;
        let now = self.published.number;
        let parked = std::mem::take(&mut self.checkpoints.parked);
        self.limbo.push(now, LimboItems::Memory(parked));
        let mut frames = Vec::new();
        for no in mapped.iter().map(PageNo).filter(|no| self.slots.is_live(*no)) {
            if let PageLocation::Frame(frame) = self.space.location(no) {
                self.space.set_location(no, PageLocation::Mapped);
                frames.push(frame);
            }
        }
        self.limbo.push(now, LimboItems::Frames(frames));
        self.retry_windows();
        let released = self.slots.finish_checkpoint(generation);
        self.limbo.push(now, LimboItems::Pages(released));
        generation
    }

    /// Returns a job for a background thread, if more frames should be faulted in before they are needed.
    pub fn poll_prefault(&mut self) -> Option<Prefault> {
        self.frames.poll_prefault(self.expected_dirty_count())
    }

    /// Reclaims retired pages and returns up to 2 MiB of surplus frames to the operating system. Call this
    /// periodically, so that memory use shrinks after a burst of writes.
    pub fn trim_memory(&mut self) {
        self.reclaim();
        if !self.checkpoints.in_progress {
            self.checkpoints.dirty_estimate -=
                self.checkpoints.dirty_estimate.div_ceil(ESTIMATE_DECAY_DIVISOR);
            self.frames.shrink(self.expected_dirty_count());
        }
    }

    /// Returns the size of the pages in the newest version that are not in any checkpoint yet, in bytes.
    #[inline]
    pub fn dirty_bytes(&self) -> u64 {
        u64::from(self.slots.dirty_count()) * super::page::PAGE_SIZE as u64
    }

    /// Returns the expected number of dirty pages in the next checkpoint.
    fn expected_dirty_count(&self) -> u32 {
        self.checkpoints.dirty_estimate.max(self.slots.dirty_count())
    }

    /// Makes the frames of a completed [`Prefault`] job available.
    pub fn on_prefaulted(&mut self, done: Prefaulted) {
        self.frames.on_prefaulted(done);
    }

    /// Returns the generation of the newest durable checkpoint.
    pub(super) fn durable_generation(&self) -> u64 {
        self.checkpoints.generation
    }

    /// Returns whether a checkpoint is in progress.
    #[inline]
    pub(super) fn is_checkpointing(&self) -> bool {
        self.checkpoints.in_progress
    }

    /// Returns the size in bytes of the pages that are reachable from the newest root.
    #[inline]
    pub fn live_bytes(&self) -> u64 {
        u64::from(self.slots.live().count()) * super::page::PAGE_SIZE as u64
    }

    /// Returns the current memory and file usage.
    pub fn usage(&self) -> PageUsage {
        PageUsage {
            live: self.slots.live().count(),
            dirty: self.slots.dirty_count(),
            file: self.slots.page_count(),
            held: self.slots.held_count(),
            in_limbo: self.limbo.len(),
            resident: self.space.resident(),
            frames: self.frames.backed_count(),
            frames_free: self.frames.free_count(),
        }
    }

    /// Compares the pages reachable from the newest root with the allocator's set of live pages.
    ///
    /// `children` must append the pages that a given page refers to, since only the tree knows its format.
    /// This visits every page, so it is meant for tests and debug builds.
    ///
    /// # Errors
    ///
    /// Returns [`Miss`] if a reachable page is not in memory.
    pub fn check_reachability(
        &self,
        children: &mut dyn FnMut(&Page, &mut Vec<PageNo>),
    ) -> Result<ReachabilityReport, Miss> {
        let mut report = ReachabilityReport::default();
        let mut seen = super::bitmap::Bitmap::default();
        let mut next: Vec<PageNo> = self.published.root.into_iter().collect();
        while let Some(no) = next.pop() {
            if !self.slots.is_live(no) {
                report.not_live.push(no);
            } else if seen.set(no.0) {
                children(self.page(no)?, &mut next);
            } else {
                report.shared.push(no);
            }
        }
        report.unreachable = self.slots.live().iter().filter(|no| !seen.get(*no)).map(PageNo).collect();
        Ok(report)
    }

    /// Puts slots that were held back during a load into limbo again.
    pub(super) fn requeue_deferred(&mut self, deferred: Vec<PageNo>) {
        self.limbo.push(self.published.number, LimboItems::Pages(deferred));
    }

    /// Allocates a private page. `fill` must overwrite all of it, because the frame still holds its previous
    /// page.
    fn allocate_with(&mut self, fill: impl FnOnce(&Writer, &mut Page)) -> PageNo {
        let no = self.slots.allocate();
        let frame = self.frames.allocate();
        debug_assert_eq!(self.space.location(no), PageLocation::NotResident, "{no:?} was free but in memory");
        // SAFETY: The frame was just allocated, so nothing else refers to it. `fill` cannot reach it through
        // the writer, because the page table does not point to it yet.
        let page = unsafe { self.space.frame_mut(frame) };
        fill(self, page);
        page[..PAGE_HEADER].fill(0);
        layout::start_page(page, no, self.published.number + 1);
        self.space.set_location(no, PageLocation::Frame(frame));
        no
    }

    fn release_memory(&mut self, no: PageNo) {
        match self.space.location(no) {
            PageLocation::NotResident => {}
            PageLocation::Mapped => self.space.set_location(no, PageLocation::NotResident),
            PageLocation::Frame(frame) => {
                self.space.set_location(no, PageLocation::NotResident);
                self.frames.release(frame);
            }
        }
    }
}

/// The inconsistencies found by [`Writer::check_reachability`]. All lists are empty if the tree and the
/// allocator agree.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReachabilityReport {
    /// Pages that the tree refers to but the allocator does not consider live. They could be overwritten.
    pub not_live: Vec<PageNo>,
    /// Pages that the tree refers to more than once.
    pub shared: Vec<PageNo>,
    /// Live pages that the tree does not refer to. They have been leaked.
    pub unreachable: Vec<PageNo>,
}

impl ReadPages for Writer {
    #[inline]
    fn page(&self, no: PageNo) -> Result<&Page, Miss> {
        // SAFETY: The result borrows the writer, and modifying a private page or reusing memory requires
        // `&mut self`. Checkpoints never overwrite the slot of a page that is read through the mapping.
        unsafe { self.space.page(no) }.ok_or(Miss { page: no })
    }
}

impl WritePages for Writer {
    fn allocate(&mut self) -> PageNo {
        self.allocate_with(|_, page| page.fill(0))
    }

    fn allocate_copy(&mut self, no: PageNo) -> PageNo {
        self.allocate_with(|writer, copy| {
            copy.copy_from_slice(writer.page(no).expect("a page must be in memory to be copied"));
        })
    }

    #[inline]
    fn is_private(&self, no: PageNo) -> bool {
        self.slots.is_private(no)
    }

    #[inline]
    fn page_mut(&mut self, no: PageNo) -> &mut Page {
        assert!(self.slots.is_private(no), "{no:?} is not private to the batch");
        let PageLocation::Frame(frame) = self.space.location(no) else {
            unreachable!("private page {no:?} is not in a frame");
        };
        // SAFETY: A private page is in no published version, so no reader or checkpoint accesses its frame.
        // The result borrows the writer exclusively.
        unsafe { self.space.frame_mut(frame) }
    }

    fn retire(&mut self, no: PageNo) {
        if self.slots.is_private(no) {
            self.slots.discard(no);
            self.release_memory(no);
            return;
        }
        // A page that is not in memory must already be in a checkpoint, so treat it as created in version 0.
        let birth = self.page(no).map_or(0, layout::birth_of);
        self.slots.retire(no, birth);
    }
}
