//! Writes one version of the tree to the index file: first its pages, then the meta page that refers to them.
//!
//! ```text
//!  begin ─► pages in runs ─► sync ─► meta page ─► sync ─► durable ─► map_pages ─► finish
//!           (several at once)        (slot g % 2)                    (mapped files only)
//! ```
//!
//! Three rules make this safe against a power failure:
//!
//! 1. Pages are written only to slots that neither durable checkpoint uses, so both stay intact.
//! 2. The meta page is written only after everything it refers to has been synced, and it replaces the older
//!    of the two meta pages. If it is torn, it fails its checksum and the other one is used.
//! 3. The writer frees the slots of the replaced checkpoint only after the second sync.
//!
//! [`Checkpoint`] is a state machine that emits disk operations and receives their outcomes. It is `Send` and
//! does not need the writer until it has finished. Copying and checksumming the pages can therefore run on a
//! background thread, or the replica thread can poll it at a rate of its choosing. A failed write or sync is
//! fatal and is not retried, except for a write on a full disk.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};

use super::PagerError;
use super::bitmap::Bitmap;
use super::layout::{self, Meta};
use super::page::{PAGE_SIZE, Page, PageNo};
use super::range::PopulateError;
use super::space::{AddressSpace, PageLocation};
use crate::disk::{Disk, Durability, FileName, Op, Outcome, Owner, Token};
use crate::seeded;

/// The maximum number of consecutive pages in one write (256 KiB).
const RUN_PAGES_MAX: u32 = 64;

/// The maximum number of writes in flight.
const WRITES_MAX: usize = 4;

/// The number of pages that `map_pages` faults in at a time (256 KiB).
const MAP_BATCH_PAGES: u32 = 64;

/// A checkpoint in progress, created by [`Writer::begin_checkpoint`](super::Writer::begin_checkpoint).
#[must_use = "slots and memory are held until the checkpoint is finished"]
#[derive(Debug)]
pub struct Checkpoint {
    space: Arc<AddressSpace>,
    meta: Meta,
    /// The tree and bitmap pages whose writes have not been emitted yet.
    unwritten: Bitmap,
    /// The first page of the most recent write.
    cursor: u32,
    /// The tree pages that this checkpoint writes.
    dirty: Bitmap,
    /// The slots that this checkpoint uses, which is the content of its bitmap pages.
    in_use: Bitmap,
    phase: Phase,
    /// The operations in flight by token ID, each with the pages that it writes.
    in_flight: BTreeMap<u64, Range<u32>>,
    next_id: u64,
    failed: bool,
    /// Whether a write found the disk full. No operation is emitted until [`Checkpoint::retry`].
    disk_full: bool,
    /// The pages that [`Checkpoint::map_pages`] has made resident in the mapping.
    mapped: Bitmap,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Pages,
    SyncPages,
    Meta,
    SyncMeta,
    Durable,
}

impl Checkpoint {
    pub(super) fn new(space: Arc<AddressSpace>, meta: Meta, dirty: Bitmap, in_use: Bitmap) -> Checkpoint {
        let mut unwritten = dirty.clone();
        for no in &meta.bitmap_pages {
            unwritten.set(no.0);
        }
        Checkpoint {
            space,
            // This keeps token IDs unique across all checkpoints of a process run.
            next_id: meta.generation << 32,
            meta,
            unwritten,
            cursor: 0,
            dirty,
            in_use,
            phase: Phase::Pages,
            in_flight: BTreeMap::new(),
            failed: false,
            disk_full: false,
            mapped: Bitmap::default(),
        }
    }

    /// Returns the checkpoint's sequence number.
    pub fn generation(&self) -> u64 {
        self.meta.generation
    }

    /// Returns the number of the tree version that the checkpoint writes.
    pub fn version(&self) -> u64 {
        self.meta.version
    }

    /// Returns the number of pages that remain to be written. Callers use it for rate limiting.
    pub fn remaining(&self) -> u32 {
        self.unwritten.count()
    }

    /// Returns whether the checkpoint has been written completely and would survive a power failure.
    pub fn is_durable(&self) -> bool {
        self.phase == Phase::Durable
    }

    /// Returns the next disk operation.
    ///
    /// Returns `None` if operations in flight must complete first, if the disk is full, or if the checkpoint
    /// is durable or has failed. The caller limits the write rate by choosing when to call this.
    pub fn poll(&mut self) -> Option<(Token, Op)> {
        if self.failed || self.disk_full {
            return None;
        }
        if self.phase == Phase::Pages {
            if self.in_flight.len() < WRITES_MAX
                && let Some((pages, write)) = self.next_run()
            {
                return Some(self.emit(write, pages));
            }
            if self.in_flight.is_empty() && self.unwritten.count() == 0 {
                self.phase = Phase::SyncPages;
                seeded!(MetaBeforeData, self.phase = Phase::Meta);
            }
        }
        if !self.in_flight.is_empty() {
            return None;
        }
        let op = match self.phase {
            Phase::Pages | Phase::Durable => return None,
            Phase::SyncPages | Phase::SyncMeta => Op::Sync { file: FileName::Index },
            Phase::Meta => write(self.meta.slot(), Bytes::copy_from_slice(&self.meta.encode()[..])),
        };
        Some(self.emit(op, 0..0))
    }

    /// Writes the checkpoint and maps its pages, blocking on the disk. `pause` is called after each
    /// operation. Unlike [`Checkpoint::run`], this returns `Ok` early if the disk is full.
    ///
    /// # Errors
    ///
    /// Returns [`PagerError`] if an operation fails for any other reason.
    pub fn write_and_map(&mut self, disk: &mut dyn Disk, mut pause: impl FnMut()) -> Result<(), PagerError> {
        while let Some((token, op)) = self.poll() {
            let outcome = disk.run(op);
            self.on_completed(token, outcome)?;
            pause();
        }
        if !self.is_disk_full() {
            self.map_pages()?;
        }
        Ok(())
    }

    /// Returns whether the checkpoint is waiting for free disk space and has no operation in flight.
    pub fn is_disk_full(&self) -> bool {
        self.disk_full && self.in_flight.is_empty()
    }

    /// Resumes the checkpoint after the disk was full.
    pub fn retry(&mut self) {
        self.disk_full = false;
    }

    /// Handles the outcome of an operation returned by [`Checkpoint::poll`].
    ///
    /// A write that finds the disk full is not an error. No sync has been requested for it, so its pages are
    /// safely written again after [`Checkpoint::retry`]. That includes the meta page, which counts as torn until then.
    ///
    /// # Errors
    ///
    /// Returns [`PagerError::Disk`] for any other failure. The checkpoint can then never finish, and the
    /// caller must log the error and exit.
    ///
    /// # Panics
    ///
    /// Panics if `token` does not belong to an operation in flight.
    pub fn on_completed(&mut self, token: Token, outcome: Outcome) -> Result<(), PagerError> {
        let pages = self.in_flight.remove(&token.id);
        let pages = pages.unwrap_or_else(|| panic!("{token:?} is not in flight"));
        if let Err(error) = outcome {
            if error.is_full() && matches!(self.phase, Phase::Pages | Phase::Meta) {
                for no in pages {
                    self.unwritten.set(no);
                }
                self.disk_full = true;
                return Ok(());
            }
            self.failed = true;
            return Err(PagerError::Disk(error));
        }
        self.phase = match self.phase {
            Phase::SyncPages => Phase::Meta,
            Phase::Meta => Phase::SyncMeta,
            Phase::SyncMeta => Phase::Durable,
            phase @ (Phase::Pages | Phase::Durable) => phase,
        };
        Ok(())
    }

    /// Writes the entire checkpoint using blocking I/O. This is for background threads, recovery and tests.
    ///
    /// # Errors
    ///
    /// Returns [`PagerError::Disk`] if an operation fails. If a write found the disk full, the next call
    /// continues the checkpoint.
    ///
    /// # Panics
    ///
    /// Panics if it is called again after any other error.
    pub fn run(&mut self, disk: &mut dyn Disk) -> Result<(), PagerError> {
        self.retry();
        while let Some((token, op)) = self.poll() {
            let outcome = disk.run(op);
            self.on_completed(token, outcome.clone())?;
            outcome.map_err(PagerError::Disk)?;
        }
        assert!(self.is_durable(), "the checkpoint stopped before it was durable");
        Ok(())
    }

    /// Makes the newly written pages resident in the mapping and verifies them, so that their frames can be
    /// reused.
    ///
    /// This blocks, so call it on a background thread, after the checkpoint is durable and before it is
    /// returned to the writer. It does nothing if the file is not mapped. It stops early if memory cannot be
    /// locked, and the remaining pages then stay in their frames.
    ///
    /// # Errors
    ///
    /// Returns an error if a page cannot be read or is corrupt.
    ///
    /// # Panics
    ///
    /// Panics if the checkpoint is not durable.
    pub fn map_pages(&mut self) -> Result<(), PagerError> {
        assert!(self.is_durable(), "pages cannot be mapped before the checkpoint is durable");
        if !self.space.is_mapped() {
            return Ok(());
        }
        let mut from = 0;
        while let Some(first) = self.dirty.next_from(from) {
            let end = (first / MAP_BATCH_PAGES + 1) * MAP_BATCH_PAGES;
            let pages: Vec<u32> = self.dirty.iter_from(first).take_while(|no| *no < end).collect();
            let last = *pages.last().expect("the list contains `first`");
            match self.space.populate(PageNo(first), last - first + 1) {
                Ok(()) => {}
                Err(PopulateError::CannotLock) => return Ok(()),
                Err(PopulateError::Read(error)) => return Err(PagerError::unreadable(PageNo(first), &error)),
            }
            for no in pages {
                // SAFETY: The page was just populated. The writer does not free the slots of a checkpoint in
                // progress, so nothing writes to this slot.
                layout::check_page(unsafe { self.space.mapped_page(PageNo(no)) }, PageNo(no))?;
                self.mapped.set(no);
            }
            from = end;
        }
        Ok(())
    }

    /// Releases the mapped memory of all slots that this checkpoint does not use.
    ///
    /// When writes are spread over the keyspace, the slots of older versions take twice as much memory as the
    /// tree itself. Call this only when the store is idle. Releasing each range interrupts the other CPUs,
    /// and under load the memory would be needed again immediately.
    pub fn release_unused_memory(&self) {
        if !self.space.is_mapped() {
            return;
        }
        let mut from = 0;
        while let Some(first) = self.in_use.next_absent(from, self.meta.page_count) {
            from = self.in_use.next_from(first).unwrap_or(self.meta.page_count);
            self.space.release_slots(PageNo(first), from - first);
        }
    }

    /// Consumes the durable checkpoint, returning its generation and the pages that are resident in the
    /// mapping.
    pub(super) fn into_durable(self, space: &Arc<AddressSpace>) -> (u64, Bitmap) {
        assert!(Arc::ptr_eq(&self.space, space), "the checkpoint belongs to a different index");
        assert!(self.is_durable(), "checkpoint {} is not durable", self.meta.generation);
        (self.meta.generation, self.mapped)
    }

    /// Builds the write for the next run of consecutive unwritten pages, in slot order.
    fn next_run(&mut self) -> Option<(Range<u32>, Op)> {
        let first = self.unwritten.next_from(self.cursor).or_else(|| self.unwritten.next_from(0))?;
        self.cursor = first;
        let end = self.unwritten.next_absent(first, first + RUN_PAGES_MAX).unwrap_or(first + RUN_PAGES_MAX);
        let mut data = BytesMut::zeroed((end - first) as usize * PAGE_SIZE);
        let (copies, _) = data.as_chunks_mut::<PAGE_SIZE>();
        for (no, copy) in (first..end).map(PageNo).zip(copies) {
            self.unwritten.clear(no.0);
            self.copy_page(no, copy);
            layout::seal_page(copy, no);
        }
        Some((first..end, write(PageNo(first), data.freeze())))
    }

    /// Fills `copy` with a tree page or bitmap page of this checkpoint. The checksum is not set.
    fn copy_page(&self, no: PageNo, copy: &mut Page) {
        if !self.dirty.get(no.0) {
            let index = self.meta.bitmap_pages.iter().position(|bitmap| *bitmap == no);
            let index = index.unwrap_or_else(|| panic!("{no:?} is neither a dirty page nor a bitmap page"));
            layout::fill_bitmap_page(copy, &self.in_use, index, no, self.meta.version);
            return;
        }
        debug_assert!(
            matches!(self.space.location(no), PageLocation::Frame(_)),
            "dirty page {no:?} is not in a frame"
        );
        // SAFETY: The page belongs to the published version that this checkpoint writes. Published pages
        // never change, and the writer does not reuse their memory until the checkpoint is returned to it.
        let page = unsafe { self.space.page(no) };
        copy.copy_from_slice(page.unwrap_or_else(|| panic!("dirty page {no:?} is not in memory")));
    }

    fn emit(&mut self, op: Op, pages: Range<u32>) -> (Token, Op) {
        let token = Token { owner: Owner::Checkpoint, id: self.next_id };
        self.next_id += 1;
        self.in_flight.insert(token.id, pages);
        (token, op)
    }
}

fn write(first: PageNo, data: Bytes) -> Op {
    Op::Write {
        file: FileName::Index,
        offset: layout::offset_of(first),
        data,
        durability: Durability::Cached,
    }
}
