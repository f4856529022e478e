//! Lock-free read access to published versions of the tree, from any thread.

use std::cell::Cell;
use std::fmt;
use std::sync::Arc;

use super::epoch::Version;
use super::page::{Miss, Page, PageNo, ReadPages};
use super::space::AddressSpace;

/// A handle for reading published versions of the tree. Each thread needs its own clone.
///
/// At most [`Limits::readers_max`](super::Limits::readers_max) readers can exist at once, and cloning beyond
/// that limit panics.
pub struct Reader {
    space: Arc<AddressSpace>,
    slot: usize,
    /// The number of live guards. The first guard pins a version, and dropping the last one unpins it.
    guards: Cell<u32>,
}

impl Reader {
    /// Registers a new reader. Panics if the limit is reached, since the number of readers is known at
    /// startup.
    pub(super) fn new(space: Arc<AddressSpace>) -> Reader {
        let readers_max = space.limits().readers_max;
        let slot = space.publication.register();
        let slot = slot.unwrap_or_else(|| panic!("the index allows at most {readers_max} readers"));
        Reader { space, slot, guards: Cell::new(0) }
    }

    /// Returns the newest version without pinning it. Only its number and tag may be used, because its pages
    /// can be reused at any time.
    #[inline]
    pub fn newest(&self) -> Version {
        self.space.publication.newest()
    }

    /// Pins the newest version until the guard is dropped.
    ///
    /// While the guard exists, no page retired after the pin can be reused. Hold it for one synchronous piece
    /// of work of about a millisecond, and **never across an `await`**.
    ///
    /// Guards may be nested. The inner guard sees the same version or a newer one, and the pin of the first
    /// guard stays in effect until all of them are dropped.
    #[inline]
    pub fn pin(&self) -> VersionGuard<'_> {
        let guards = self.guards.get();
        let version =
            if guards == 0 { self.space.publication.pin(self.slot) } else { self.space.publication.newest() };
        self.guards.set(guards + 1);
        VersionGuard { reader: self, version }
    }
}

impl Clone for Reader {
    fn clone(&self) -> Reader {
        Reader::new(Arc::clone(&self.space))
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        debug_assert_eq!(self.guards.get(), 0, "a guard outlived its reader");
        self.space.publication.deregister(self.slot);
    }
}

impl fmt::Debug for Reader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reader").field("slot", &self.slot).field("guards", &self.guards).finish()
    }
}

/// A pinned version of the tree, whose pages can be read through [`ReadPages`].
#[derive(Debug)]
pub struct VersionGuard<'a> {
    reader: &'a Reader,
    version: Version,
}

impl VersionGuard<'_> {
    /// Returns the number, root and tag of the pinned version.
    #[inline]
    pub fn version(&self) -> Version {
        self.version
    }

    /// Returns the root page of the pinned version, or `None` if no tree has been published yet.
    #[inline]
    pub fn root(&self) -> Option<PageNo> {
        self.version.root
    }
}

impl ReadPages for VersionGuard<'_> {
    /// Returns page `no`, which must be the root of the pinned version or be referenced by one of its pages.
    /// The pin protects no other pages.
    #[inline]
    fn page(&self, no: PageNo) -> Result<&Page, Miss> {
        // SAFETY: The page belongs to the pinned version, and the result borrows this guard. Until the guard
        // is dropped, the writer neither modifies the page nor reuses its memory, and no checkpoint
        // overwrites its slot.
        unsafe { self.reader.space.page(no) }.ok_or(Miss { page: no })
    }
}

impl Drop for VersionGuard<'_> {
    #[inline]
    fn drop(&mut self) {
        let guards = self.reader.guards.get() - 1;
        self.reader.guards.set(guards);
        if guards == 0 {
            self.reader.space.publication.unpin(self.reader.slot);
        }
    }
}
