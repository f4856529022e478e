//! A small cache of index pages, for reading an index that is larger than memory.
//!
//! The server's loader reads 64 pages at a time and keeps them. An offline tool visits most pages only once,
//! so this cache reads single pages and forgets them.

use std::collections::BTreeMap;

use storage::disk::Disk;
use storage::pager::page::{Miss, Page, PageNo, ReadPages};
use storage::pager::{self, PagerError};

/// The number of pages above which [`PageCache::trim`] empties the cache. They take 16 MiB.
const PAGES_MAX: usize = 4096;

/// Verified pages of the index file.
#[derive(Default)]
pub(crate) struct PageCache {
    pages: BTreeMap<PageNo, Box<Page>>,
}

impl PageCache {
    /// Reads and verifies page `no`.
    pub(crate) fn load(&mut self, disk: &mut dyn Disk, no: PageNo) -> Result<(), PagerError> {
        self.pages.insert(no, pager::read_verified_page(disk, no)?);
        Ok(())
    }

    /// Empties the cache if it is full. Call this only after making progress, because a single step may need
    /// more pages than the limit.
    pub(crate) fn trim(&mut self) {
        if self.pages.len() > PAGES_MAX {
            self.pages.clear();
        }
    }
}

impl ReadPages for PageCache {
    fn page(&self, no: PageNo) -> Result<&Page, Miss> {
        self.pages.get(&no).map(|page| &**page).ok_or(Miss { page: no })
    }
}
