//! Loads the index on temporary threads while startup reads the WAL.
//!
//! After a crash, WAL replay touches pages all over the index. The [`Loader`](super::Loader) would fetch them
//! one cache miss at a time, and could not begin before the WAL has been read. This module reads the file in
//! order instead, with large requests. It only saves time: a page that it skips, or finds unreadable or
//! corrupt, is left to the `Loader`, which also reports the error.

use std::cell::OnceCell;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;

use super::load::{Residency, WINDOW_PAGES, Window};
use super::space::{AddressSpace, PageLocation};
use super::writer::Writer;

/// The number of threads. One verifies pages while the other waits for the disk.
const THREADS: usize = 2;

/// The number of windows that a thread requests from the disk at once, which is 4 MiB.
const BATCH_WINDOWS: usize = 16;

impl Writer {
    /// Runs `work` on this thread, and meanwhile loads the pages of the tree on others. Nothing is loaded if
    /// the file is not mapped, or if no thread can be started.
    ///
    /// Loading begins when `work` first calls its argument, which it should do as soon as it knows that keys
    /// will be accessed.
    ///
    /// `work` returns its result and the number of keys that the caller is about to access. If that is enough
    /// to touch most of the remaining file, this function returns when all pages are loaded. Otherwise it
    /// stops loading.
    ///
    /// # Panics
    ///
    /// Panics if a load of the [`Loader`](super::Loader) is in flight.
    pub fn preload_during<T>(&mut self, work: impl FnOnce(&dyn Fn()) -> (T, usize)) -> T {
        assert_eq!(self.loads.len(), 0, "loads are in flight");
        let slot_count = if self.space.is_mapped() { self.slots.page_count() } else { 0 };
        let bases = (0..slot_count).step_by(WINDOW_PAGES as usize);
        let windows: Vec<_> =
            bases.filter_map(|base| Window::select(base, |no| self.needs_load(no))).collect();
        if windows.is_empty() {
            return work(&|| ()).0;
        }
        // The writer is borrowed exclusively until the threads have ended, so no slot can be reused.
        let preload = Preload {
            space: &self.space,
            windows,
            next: AtomicUsize::new(0),
            can_lock: AtomicBool::new(true),
        };
        thread::scope(|scope| {
            let spawn =
                |_| thread::Builder::new().name("preload".into()).spawn_scoped(scope, || preload.run());
            let threads = OnceCell::<Vec<_>>::new();
            let begin = || _ = threads.get_or_init(|| (0..THREADS).flat_map(spawn).collect());
            let (result, accesses) = work(&begin);
            if accesses < preload.windows.len().saturating_sub(preload.next.load(Ordering::Relaxed)) {
                preload.next.store(preload.windows.len(), Ordering::Relaxed);
            }
            for thread in threads.into_inner().unwrap_or_default() {
                let loaded = thread.join().expect("a preloading thread does not panic");
                for no in loaded.into_iter().flat_map(Window::pages) {
                    self.space.set_location(no, PageLocation::Mapped);
                }
            }
            result
        })
    }
}

/// The work that the threads share.
struct Preload<'a> {
    space: &'a AddressSpace,
    /// The windows to load, in the order of the file.
    windows: Vec<Window>,
    /// The position in `windows` of the first window that no thread has taken.
    next: AtomicUsize,
    /// Whether memory can be locked. If not, the windows are only read into the page cache.
    can_lock: AtomicBool,
}

impl Preload<'_> {
    /// Loads windows until none is left, and returns those that are locked in memory and verified.
    fn run(&self) -> Vec<Window> {
        let mut loaded = Vec::new();
        loop {
            let first = self.next.fetch_add(BATCH_WINDOWS, Ordering::Relaxed);
            if first >= self.windows.len() {
                return loaded;
            }
            let batch = &self.windows[first..self.windows.len().min(first + BATCH_WINDOWS)];
            batch.iter().for_each(|window| self.space.read_ahead(window.first(), window.span()));
            for window in batch.iter().take_while(|_| self.can_lock.load(Ordering::Relaxed)) {
                match window.populate_and_verify(self.space) {
                    Ok(Residency::Locked) => loaded.push(*window),
                    Ok(Residency::CannotLock) => self.can_lock.store(false, Ordering::Relaxed),
                    Err(_) => {}
                }
            }
        }
    }
}
