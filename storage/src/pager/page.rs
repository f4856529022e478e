//! The interface through which the B+tree accesses pages.
//!
//! The copy-on-write tree in `mvcc/index` is safe code that operates on byte arrays. It depends only on the
//! [`ReadPages`] and [`WritePages`] traits, so its tests, including those run under Miri, can use a plain
//! vector of pages instead of the pager. Access never blocks: a page that is not in memory yields a [`Miss`].

/// The size of a page, in memory and in the index file, in bytes.
pub const PAGE_SIZE: usize = 4096;

/// The number of bytes at the start of every page that the pager reserves for the checksum, the page number
/// and the version that created the page. The tree's data follows them.
pub const PAGE_HEADER: usize = 16;

/// The contents of a page.
pub type Page = [u8; PAGE_SIZE];

/// A page number, which is the page's position in the index file. Pages 0 and 1 are the meta pages, so a tree
/// page has a number of at least 2.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PageNo(pub u32);

/// The error returned when a page is not in memory.
///
/// The operation has changed nothing. The caller should have the page loaded and then start again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Miss {
    /// The page that must be loaded.
    pub page: PageNo,
}

/// Read access to the pages of one version of the tree.
pub trait ReadPages {
    /// Returns the contents of page `no`. Never blocks.
    ///
    /// # Errors
    ///
    /// Returns [`Miss`] if the page is not in memory.
    fn page(&self, no: PageNo) -> Result<&Page, Miss>;
}

/// Write access for building the next version of the tree alongside the published one.
///
/// The changes between two publications form a *batch*. Pages allocated in the current batch are *private*:
/// no reader can see them, so they may be modified in place.
pub trait WritePages: ReadPages {
    /// Allocates a zero-filled page that is private to the current batch.
    fn allocate(&mut self) -> PageNo;

    /// Allocates a private page with the contents of page `no`, apart from the pager's header.
    ///
    /// # Panics
    ///
    /// Panics if page `no` is not in memory.
    fn allocate_copy(&mut self, no: PageNo) -> PageNo {
        let original = *self.page(no).expect("a page must be in memory to be copied");
        let copy = self.allocate();
        self.page_mut(copy)[PAGE_HEADER..].copy_from_slice(&original[PAGE_HEADER..]);
        copy
    }

    /// Returns whether the page was allocated in the current batch and may be modified in place.
    fn is_private(&self, no: PageNo) -> bool;

    /// Returns the contents of a private page for modification.
    ///
    /// # Panics
    ///
    /// Panics if the page is not private.
    fn page_mut(&mut self, no: PageNo) -> &mut Page;

    /// Removes the page from the version being built.
    ///
    /// A private page is freed immediately. A published page is freed once no reader and no durable
    /// checkpoint needs it.
    fn retire(&mut self, no: PageNo);
}
