//! Loads pages from the index file, on demand after a [`Miss`](super::page::Miss) and sequentially in the
//! background.
//!
//! Pages are loaded in aligned *windows* of 64 pages (256 KiB). Only those pages of a window that are part of
//! the tree and not yet in memory are loaded. If the file is not mapped, the window is read and its pages are
//! copied into frames. If it is mapped, a [`Populate`] job on a background thread faults the window in and
//! locks it. If memory cannot be locked (`RLIMIT_MEMLOCK`), the loader switches to reads permanently, because
//! the kernel could drop an unlocked page and the next access would block.
//!
//! A slot is never reused while it is being loaded. If it becomes free during a load, it is held back until
//! the load ends (see [`InflightLoads`]), so a load always returns the page that was requested.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use super::PagerError;
use super::layout;
use super::page::{PAGE_SIZE, Page, PageNo};
use super::range::PopulateError;
use super::space::{AddressSpace, PageLocation};
use super::writer::Writer;
use crate::disk::{Caching, Disk, FileName, Op, Outcome, Output, Owner, Token};

/// The number of pages in a window, chosen so that a set of them fits in a `u64`.
pub(super) const WINDOW_PAGES: u32 = 64;

/// The maximum number of loads in flight.
const LOADS_MAX: usize = 8;

/// Background preloading starts a load only while fewer than this many are in flight.
const PRELOADS_MAX: usize = 6;

/// Schedules the loading of pages that are not in memory. It runs on the same thread as the [`Writer`].
#[derive(Debug, Default)]
pub struct Loader {
    /// The requested windows, oldest first. No window is listed twice, which bounds the length.
    requested: VecDeque<u32>,
    next_id: u64,
    /// The next window for background preloading to examine.
    next_preload_window: u32,
    /// Whether locking memory has failed, so that pages must be read into frames.
    cannot_lock: bool,
}

/// The state of a page that was requested with [`Loader::request`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LoadStatus {
    /// The page is in memory. The caller can retry immediately.
    Ready,
    /// The page will be loaded. The caller should retry after a load has completed.
    Pending,
    /// The page is not part of the newest version. The caller should pin the newest version and start again.
    /// If it was already reading the newest version, the tree is corrupt.
    NotLive,
}

/// A load that the caller must execute on behalf of the [`Loader`].
#[derive(Debug)]
pub enum Load {
    /// A disk read. Report its outcome to [`Loader::on_completed`].
    Read(Token, Op),
    /// A job for a background thread. Report its result to [`Loader::on_populated`].
    Populate(Populate),
}

impl Loader {
    /// Creates a loader with no pending requests.
    pub fn new() -> Loader {
        Loader::default()
    }

    /// Requests page `no` after a miss. If it must be loaded, [`Loader::poll`] will return the load.
    pub fn request(&mut self, writer: &Writer, no: PageNo) -> LoadStatus {
        if writer.space.location(no) != PageLocation::NotResident {
            return LoadStatus::Ready;
        }
        if !writer.slots.is_live(no) {
            return LoadStatus::NotLive;
        }
        let window = no.0 / WINDOW_PAGES;
        if !writer.loads.covers(no) && !self.requested.contains(&window) {
            self.requested.push_back(window);
        }
        LoadStatus::Pending
    }

    /// Returns the next load for a requested page, or `None` if there is none or too many are in flight.
    pub fn poll(&mut self, writer: &mut Writer) -> Option<Load> {
        while writer.loads.len() < LOADS_MAX {
            let window = self.requested.pop_front()?;
            if let Some(load) = self.start(writer, window) {
                return Some(load);
            }
        }
        None
    }

    /// Returns whether [`Loader::poll`] may return a load.
    #[inline]
    pub fn has_loads(&self, writer: &Writer) -> bool {
        writer.loads.len() < LOADS_MAX && !self.requested.is_empty()
    }

    /// Returns the next background load. Preloading goes through the file in order, and pauses while
    /// requested pages are waiting.
    ///
    /// It stops at the end of the file, or when only an eighth of the frames remain available.
    pub fn poll_preload(&mut self, writer: &mut Writer) -> Option<Load> {
        let spare = writer.space.limits().frame_count_max / 8;
        while self.requested.is_empty()
            && writer.loads.len() < PRELOADS_MAX
            && writer.frames.available() > spare
        {
            if self.next_preload_window * WINDOW_PAGES >= writer.slots.page_count() {
                return None;
            }
            self.next_preload_window += 1;
            if let Some(load) = self.start(writer, self.next_preload_window - 1) {
                return Some(load);
            }
        }
        None
    }

    /// Handles the outcome of a [`Load::Read`] by verifying its pages and making them resident.
    ///
    /// # Errors
    ///
    /// Returns an error if the read failed, a page is corrupt, or no frame is available.
    ///
    /// # Panics
    ///
    /// Panics if `token` does not belong to a load in flight.
    pub fn on_completed(
        &mut self,
        writer: &mut Writer,
        token: Token,
        outcome: Outcome,
    ) -> Result<(), PagerError> {
        let window = writer.finish_load(token.id);
        let data = match outcome.map_err(PagerError::Disk)? {
            Output::Data(data) => data,
            Output::Done => unreachable!("a read of {:?} returned no data", window.first()),
        };
        assert_eq!(
            data.len(),
            window.span() as usize * PAGE_SIZE,
            "the read of the window at {:?} returned the wrong number of bytes",
            window.first()
        );
        let (pages, _) = data.as_chunks::<PAGE_SIZE>();
        for no in window.pages() {
            if writer.needs_load(no) {
                let page = &pages[(no.0 - window.first().0) as usize];
                layout::check_page(page, no)?;
                writer.install(no, page)?;
            }
        }
        Ok(())
    }

    /// Handles the result of a [`Load::Populate`]. Its pages become resident or, if they could not be locked,
    /// are queued to be read into frames.
    ///
    /// # Errors
    ///
    /// Returns an error if a page could not be read or is corrupt.
    pub fn on_populated(&mut self, writer: &mut Writer, done: Populated) -> Result<(), PagerError> {
        let window = writer.finish_load(done.id);
        match done.outcome? {
            Residency::Locked => {
                for no in window.pages().filter(|no| writer.needs_load(*no)).collect::<Vec<_>>() {
                    writer.space.set_location(no, PageLocation::Mapped);
                }
            }
            Residency::CannotLock => {
                self.cannot_lock = true;
                self.requested.push_front(window.base / WINDOW_PAGES);
            }
        }
        Ok(())
    }

    /// Loads page `no` using blocking I/O, for recovery and tests. Never returns [`LoadStatus::Pending`].
    ///
    /// # Errors
    ///
    /// Returns an error if a read fails, a page is corrupt, or no frame is available.
    ///
    /// # Panics
    ///
    /// May panic if loads returned by [`Loader::poll`] or [`Loader::poll_preload`] are still in flight.
    pub fn load(
        &mut self,
        writer: &mut Writer,
        disk: &mut dyn Disk,
        no: PageNo,
    ) -> Result<LoadStatus, PagerError> {
        loop {
            let status = self.request(writer, no);
            if status != LoadStatus::Pending {
                return Ok(status);
            }
            match self.poll(writer).expect("a pending page has a queued load") {
                Load::Read(token, op) => {
                    let outcome = disk.run(op);
                    self.on_completed(writer, token, outcome)?;
                }
                Load::Populate(populate) => self.on_populated(writer, populate.run())?,
            }
        }
    }

    /// Starts loading a window. Returns `None` if none of its pages needs to be loaded.
    fn start(&mut self, writer: &mut Writer, window: u32) -> Option<Load> {
        let window =
            Window::select(window * WINDOW_PAGES, |no| writer.needs_load(no) && !writer.loads.covers(no))?;
        let id = self.next_id;
        self.next_id += 1;
        writer.loads.begin(id, window);
        if writer.space.is_mapped() && !self.cannot_lock {
            return Some(Load::Populate(Populate { space: Arc::clone(&writer.space), window, id }));
        }
        let token = Token { owner: Owner::Index, id };
        let (offset, len) = (layout::offset_of(window.first()), window.span() as usize * PAGE_SIZE);
        Some(Load::Read(token, Op::Read { file: FileName::Index, offset, len, caching: Caching::Buffered }))
    }
}

impl Writer {
    /// Returns whether the page is part of the tree and is not in memory.
    pub(super) fn needs_load(&self, no: PageNo) -> bool {
        self.slots.is_live(no) && self.space.location(no) == PageLocation::NotResident
    }

    /// Copies a verified page into a new frame.
    fn install(&mut self, no: PageNo, bytes: &Page) -> Result<(), PagerError> {
        if self.frames.available() == 0 {
            return Err(PagerError::Full);
        }
        let frame = self.frames.allocate();
        // SAFETY: The frame was just allocated, so nothing else refers to it, and the writer is borrowed
        // exclusively.
        unsafe { self.space.frame_mut(frame) }.copy_from_slice(bytes);
        self.space.set_location(no, PageLocation::Frame(frame));
        Ok(())
    }

    /// Ends a load and puts the slots that were held back during loads into limbo again.
    fn finish_load(&mut self, id: u64) -> Window {
        let (window, deferred) = self.loads.end(id);
        self.requeue_deferred(deferred);
        window
    }
}

/// A job that faults in a window of the mapping, locks it in memory and verifies its pages. It waits for the
/// disk, so run it on a background thread.
#[must_use = "the pages are not loaded until the job has run"]
#[derive(Debug)]
pub struct Populate {
    space: Arc<AddressSpace>,
    window: Window,
    id: u64,
}

/// The result of a [`Populate`] job. Pass it to [`Loader::on_populated`].
#[must_use = "the pages are unavailable until this is passed to the loader"]
#[derive(Debug)]
pub struct Populated {
    id: u64,
    outcome: Result<Residency, PagerError>,
}

#[derive(Debug)]
pub(super) enum Residency {
    Locked,
    CannotLock,
}

impl Populate {
    /// Runs the job, blocking until the pages have been read. Any error is carried in the result.
    pub fn run(self) -> Populated {
        Populated { id: self.id, outcome: self.window.populate_and_verify(&self.space) }
    }
}

/// A non-empty subset of 64 consecutive pages, starting at a multiple of 64.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Window {
    base: u32,
    /// Bit `i` is set if page `base + i` is included. At least one bit is set.
    mask: u64,
}

impl Window {
    /// Returns the pages in the window at `base` that satisfy `include`, or `None` if there are none.
    pub(super) fn select(base: u32, include: impl Fn(PageNo) -> bool) -> Option<Window> {
        let mask = (0..WINDOW_PAGES).filter(|i| include(PageNo(base + i))).fold(0, |mask, i| mask | 1 << i);
        (mask != 0).then_some(Window { base, mask })
    }

    pub(super) fn first(&self) -> PageNo {
        PageNo(self.base + self.mask.trailing_zeros())
    }

    /// Returns the number of pages from the first included page to the last, counting gaps.
    pub(super) fn span(&self) -> u32 {
        WINDOW_PAGES - self.mask.leading_zeros() - self.mask.trailing_zeros()
    }

    pub(super) fn pages(self) -> impl Iterator<Item = PageNo> {
        (0..WINDOW_PAGES).filter(move |i| self.mask & 1 << i != 0).map(move |i| PageNo(self.base + i))
    }

    /// Faults in the window, locks it in memory and verifies its pages. The caller must keep their slots from
    /// being reused until this returns.
    pub(super) fn populate_and_verify(&self, space: &AddressSpace) -> Result<Residency, PagerError> {
        match space.populate(self.first(), self.span()) {
            Ok(()) => {}
            Err(PopulateError::CannotLock) => return Ok(Residency::CannotLock),
            Err(PopulateError::Read(error)) => return Err(PagerError::unreadable(self.first(), &error)),
        }
        for no in self.pages() {
            // SAFETY: The page was just populated. A slot is not reused while it is being loaded, so nothing
            // writes to it.
            layout::check_page(unsafe { space.mapped_page(no) }, no)?;
        }
        Ok(Residency::Locked)
    }

    fn contains(&self, no: PageNo) -> bool {
        no.0 / WINDOW_PAGES == self.base / WINDOW_PAGES && self.mask & 1 << (no.0 % WINDOW_PAGES) != 0
    }
}

/// The windows that are being loaded, and the slots that cannot be freed until those loads end.
#[derive(Debug, Default)]
pub(super) struct InflightLoads {
    windows: BTreeMap<u64, Window>,
    deferred: Vec<PageNo>,
}

impl InflightLoads {
    /// If page `no` is being loaded, holds its slot back until a load ends and returns `true`.
    pub(super) fn defer(&mut self, no: PageNo) -> bool {
        let covered = self.covers(no);
        if covered {
            self.deferred.push(no);
        }
        covered
    }

    /// Returns whether any page is being loaded in the window that starts at `first`.
    pub(super) fn is_in_window(&self, first: PageNo) -> bool {
        self.windows.values().any(|window| window.base == first.0)
    }

    fn covers(&self, no: PageNo) -> bool {
        self.windows.values().any(|window| window.contains(no))
    }

    #[inline]
    pub(super) fn len(&self) -> usize {
        self.windows.len()
    }

    fn begin(&mut self, id: u64, window: Window) {
        self.windows.insert(id, window);
    }

    /// Ends a load, returning its window and all deferred slots. Slots that another load still covers will be
    /// deferred again.
    fn end(&mut self, id: u64) -> (Window, Vec<PageNo>) {
        let window = self.windows.remove(&id).unwrap_or_else(|| panic!("load {id} is not in flight"));
        (window, std::mem::take(&mut self.deferred))
    }
}

#[cfg(all(test, not(miri)))]
mod tests {
    use super::*;
    use crate::pager::TAG_WORDS;
    use crate::pager::tests::mapped::{FileDisk, checkpoint};
    use crate::pager::tests::toy::{build, values};

    #[test]
    fn pages_are_read_into_frames_when_memory_cannot_be_locked() {
        let mut disk = FileDisk::new("unlockable");
        let mut writer = disk.open().writer;
        let root = build(&mut writer, &[1, 2, 3]);
        writer.publish(root, [0; TAG_WORDS]);
        checkpoint(&mut disk, &mut writer);

        let mut writer = disk.open().writer;
        let mut loader = Loader::new();
        assert_eq!(loader.request(&writer, root), LoadStatus::Pending);
        let Some(Load::Populate(populate)) = loader.poll(&mut writer) else { panic!("expected a Populate") };
        let lock_failed = Populated { id: populate.id, outcome: Ok(Residency::CannotLock) };
        loader.on_populated(&mut writer, lock_failed).unwrap();
        assert_eq!(loader.load(&mut writer, &mut disk, root), Ok(LoadStatus::Ready));
        assert!(matches!(writer.space.location(root), PageLocation::Frame(_)));
        assert_eq!(values(&writer, root).unwrap(), [1, 2, 3]);
    }
}
