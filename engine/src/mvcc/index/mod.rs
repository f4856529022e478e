//! The index: a copy-on-write B+tree of 4 KiB pages that holds the newest version of every key, and the
//! metadata tables.
//!
//! Values are not stored here. A key's [`KeyEntry`] points to its record in the history and holds the other
//! fields that a range returns or filters by. A key is *live* unless its newest version is a tombstone. Inner
//! pages store the number of live keys below each child, so counting a range takes only two descents from the
//! root.
//!
//! A single writer builds the next version of the tree alongside the published one. The changes between two
//! publications are a *batch*. A page that was allocated in the current batch is *private* and is modified in
//! place. Any other page is copied first, so readers of older versions never see a change. A version is
//! identified by its [`Root`], and callers keep the roots that they need.
//!
//! The tree does not manage page memory (the pager does), durability (checkpoints do) or the current revision
//! (the store does). It is safe code that works on byte slices, and it returns [`Error::Corrupt`] for bytes
//! that do not form a valid tree.
//!
//! # Modules
//!
//! - `layout` defines the page format. `node` accesses one page, `items` moves entries between pages, and
//!   `overflow` stores long keys and values.
//! - `read`, `cursor`, `write`, `merge` and `bulk` implement the tree operations on raw
//!   byte keys.
//! - `table` divides the key space into tables, and `entry` encodes the values of the key table.
//! - `check` verifies a whole tree, and `lenient` reads what is left of a damaged one.
//!
//! # Sources
//!
//! Slotted pages, prefix truncation, shortest separators and key heads are from Graefe, "Modern B-Tree
//! Techniques" (2011), sections 3.3 and 3.5. Copy-on-write without a log follows LMDB. The live counts are
//! our addition.

use std::borrow::Cow;

use storage::pager::page::{Miss, PageNo, ReadPages, WritePages};
use storage::seeded;

use crate::request::{KeyRange, RangeEnd};

pub(crate) mod bulk;
mod check;
mod cursor;
pub(crate) mod entry;
mod items;
pub(crate) mod layout;
pub(crate) mod lenient;
mod merge;
mod node;
mod overflow;
mod read;
pub(crate) mod table;
mod write;

#[cfg(test)]
pub(crate) mod tests;

use cursor::{Cursor, StartBound};
use entry::EntryStart;
use table::TreeKey;

pub use check::{TreeCheck, TreeReport};
pub use entry::KeyEntry;
pub use layout::CHAIN_MAX;
pub use table::Table;
pub use write::PreviousEntry;

/// Identifies one version of the tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Root {
    /// The root page. It is meaningless when `height` is 0.
    pub page: PageNo,
    /// Number of levels: 0 for an empty tree, and 1 if the root is a leaf.
    pub height: u32,
    /// Number of live keys.
    pub live: u64,
    /// Number of entries, including tombstones and the rows of the metadata tables.
    pub entries: u64,
}

impl Root {
    /// The empty tree, which has no pages.
    pub const EMPTY: Root = Root { page: PageNo(0), height: 0, live: 0, entries: 0 };

    /// Size of an encoded root, in bytes.
    pub const LEN: usize = 24;

    /// Encodes the root for a meta page as little-endian `page` (u32), `height` (u32), `live` (u64) and
    /// `entries` (u64).
    pub fn encode(&self) -> [u8; Root::LEN] {
        let mut bytes = [0; Root::LEN];
        bytes[..4].copy_from_slice(&self.page.0.to_le_bytes());
        bytes[4..8].copy_from_slice(&self.height.to_le_bytes());
        bytes[8..16].copy_from_slice(&self.live.to_le_bytes());
        bytes[16..].copy_from_slice(&self.entries.to_le_bytes());
        bytes
    }

    /// Decodes the result of [`Root::encode`]. Returns `None` if the fields are inconsistent.
    pub fn decode(bytes: &[u8; Root::LEN]) -> Option<Root> {
        let u32_at = |at| bytes[at..].first_chunk().map(|field| u32::from_le_bytes(*field));
        let u64_at = |at| bytes[at..].first_chunk().map(|field| u64::from_le_bytes(*field));
        let root =
            Root { page: PageNo(u32_at(0)?), height: u32_at(4)?, live: u64_at(8)?, entries: u64_at(16)? };
        let possible = match root.height {
            0 => root == Root::EMPTY,
            height => height as usize <= layout::HEIGHT_MAX && root.live <= root.entries,
        };
        possible.then_some(root)
    }
}

/// The reason why a tree operation failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// This page is not in memory, and nothing was changed. The caller loads the page and retries.
    #[error("index page {} is not in memory", .0.0)]
    Miss(PageNo),
    /// A page is invalid, because the index file is corrupt or because of a bug. The current batch must not
    /// be published.
    #[error("index page {} is corrupt: {reason}", .page.0)]
    Corrupt {
        /// The invalid page.
        page: PageNo,
        /// A description of the problem.
        reason: &'static str,
    },
}

impl From<Miss> for Error {
    fn from(miss: Miss) -> Error {
        Error::Miss(miss.page)
    }
}

/// The writable index, which holds the version of the tree that is being built.
#[derive(Debug)]
pub struct Index<W> {
    pages: W,
    root: Root,
}

impl<W: WritePages> Index<W> {
    /// Opens the tree at `root`, which is [`Root::EMPTY`] for a new store and otherwise comes from the newest
    /// meta page.
    pub fn new(pages: W, root: Root) -> Index<W> {
        Index { pages, root }
    }

    /// Returns the root of the version being built, for publishing or for a checkpoint.
    pub fn root(&self) -> Root {
        self.root
    }

    /// Returns the provider of the pages.
    pub fn pages(&self) -> &W {
        &self.pages
    }

    /// Returns the provider of the pages mutably, to publish a batch or to load pages.
    pub fn pages_mut(&mut self) -> &mut W {
        &mut self.pages
    }

    /// Returns a read-only view of the version being built.
    pub fn view(&self) -> IndexView<'_, W> {
        IndexView { pages: &self.pages, root: self.root }
    }

    /// Returns the newest version of `key`, which may be a tombstone.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Miss`] if a page must be loaded first, or [`Error::Corrupt`] if one is invalid.
    pub fn get(&self, key: &[u8]) -> Result<Option<KeyEntry>, Error> {
        self.view().get(key)
    }

    /// Prepares for a write of `key` in the near future, by starting to load the leaf that the write will search
    /// and copy into the CPU's cache. This never reads from the disk.
    pub fn prefetch(&self, key: &[u8]) {
        read::prefetch_leaf(&self.pages, &self.root, &Table::Keys.key(key));
    }

    /// Sets `entry` as the newest version of `key`, and returns the kind of entry that it replaces.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Miss`] if a page must be loaded first, or [`Error::Corrupt`] if one is invalid.
    ///
    /// # Panics
    ///
    /// Panics if `entry` is not [valid](KeyEntry::is_valid), or if the key with its table prefix exceeds
    /// [`layout::CHAIN_MAX`].
    pub fn put(&mut self, key: &[u8], entry: &KeyEntry) -> Result<PreviousEntry, Error> {
        self.locate(key)?.put(entry)
    }

    /// Finds the position of `key`, at which its newest version can be read and replaced without another
    /// search.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Miss`] if a page must be loaded first, or [`Error::Corrupt`] if one is invalid.
    ///
    /// # Panics
    ///
    /// Panics if the key with its table prefix exceeds [`layout::CHAIN_MAX`].
    #[inline]
    pub fn locate(&mut self, key: &[u8]) -> Result<KeyPosition<'_, W>, Error> {
        let key = Table::Keys.key(key);
        let (path, exists) = read::descend(&self.pages, &self.root, &key)?;
        Ok(KeyPosition { index: self, key, path, exists })
    }

    /// Removes `key` from the index entirely. Reclaim does this when the key's tombstone has been compacted.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Miss`] if a page must be loaded first, or [`Error::Corrupt`] if one is invalid.
    pub fn remove(&mut self, key: &[u8]) -> Result<PreviousEntry, Error> {
        self.remove_row(Table::Keys, key)
    }

    /// Returns the value of the row `key` in a metadata table.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Miss`] if a page must be loaded first, or [`Error::Corrupt`] if one is invalid.
    pub fn row(&self, table: Table, key: &[u8]) -> Result<Option<Cow<'_, [u8]>>, Error> {
        self.view().row(table, key)
    }

    /// Inserts or replaces a row in a metadata table.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Miss`] if a page must be loaded first, or [`Error::Corrupt`] if one is invalid.
    ///
    /// # Panics
    ///
    /// Panics if `table` is [`Table::Keys`], or if the prefixed key or the value exceeds
    /// [`layout::CHAIN_MAX`].
    pub fn put_row(&mut self, table: Table, key: &[u8], value: &[u8]) -> Result<PreviousEntry, Error> {
        assert_ne!(table, Table::Keys, "the key table must be written with Index::put");
        write::put(&mut self.pages, &mut self.root, &table.key(key), value, false)
    }

    /// Removes the row `key` from `table`, if it exists.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Miss`] if a page must be loaded first, or [`Error::Corrupt`] if one is invalid.
    pub(crate) fn remove_row(&mut self, table: Table, key: &[u8]) -> Result<PreviousEntry, Error> {
        write::remove(&mut self.pages, &mut self.root, &table.key(key))
    }
}

/// The place in the key table where a key is stored or would be inserted. It borrows the index, so the tree
/// cannot change while the position exists.
pub struct KeyPosition<'a, W> {
    index: &'a mut Index<W>,
    key: TreeKey,
    path: read::Path,
    exists: bool,
}

impl<W: WritePages> KeyPosition<'_, W> {
    /// Returns the newest version of the key, which may be a tombstone.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Corrupt`] if the entry is invalid.
    pub fn get(&self) -> Result<Option<KeyEntry>, Error> {
        let Some(step) = self.path.last().filter(|_| self.exists) else { return Ok(None) };
        let pages = &self.index.pages;
        let payload = read::open(pages, step.page, true)?.entry(step.slot)?.payload;
        decode(step.page, &read::found(pages, step.page, payload)?.value).map(Some)
    }

    /// Sets `entry` as the newest version of the key, and returns the kind of entry that it replaces.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Miss`] if a page must be loaded first, or [`Error::Corrupt`] if one is invalid.
    ///
    /// # Panics
    ///
    /// Panics if `entry` is not [valid](KeyEntry::is_valid).
    #[inline]
    pub(crate) fn put(mut self, entry: &KeyEntry) -> Result<PreviousEntry, Error> {
        let mut live = entry.is_live();
        seeded!(CountTombstones, live = true);
        let Index { pages, root } = self.index;
        write::put_at(pages, root, (&mut self.path, self.exists), &self.key, &entry.encode(), live)
    }
}

/// Read-only access to one version of the tree. Any number of readers may share a published version.
#[derive(Debug)]
pub struct IndexView<'a, R> {
    pages: &'a R,
    root: Root,
}

impl<'a, R: ReadPages> IndexView<'a, R> {
    /// Creates a view of the version with this `root`.
    pub fn new(pages: &'a R, root: Root) -> IndexView<'a, R> {
        IndexView { pages, root }
    }

    /// Returns the newest version of `key`, which may be a tombstone.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Miss`] if a page must be loaded first, or [`Error::Corrupt`] if one is invalid.
    pub fn get(&self, key: &[u8]) -> Result<Option<KeyEntry>, Error> {
        let found = read::get(self.pages, &self.root, &Table::Keys.key(key))?;
        found.map(|found| decode(found.page, &found.value)).transpose()
    }

    /// Returns the number of live keys in `keys`, in O(log n) time.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Miss`] if a page must be loaded first, or [`Error::Corrupt`] if one is invalid.
    pub fn count(&self, keys: KeyRange<'_>) -> Result<u64, Error> {
        let (from, end) = bounds(keys);
        read::count(self.pages, &self.root, &from, Some(&end))
    }

    /// Estimates the number of leaves that hold `keys`, including tombstones, in O(log n) time. It is at least one.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Miss`] if an inner page must be loaded first, or [`Error::Corrupt`] if one is invalid.
    pub fn estimate_leaves(&self, keys: KeyRange<'_>) -> Result<u64, Error> {
        let (from, end) = bounds(keys);
        read::estimate_leaves(self.pages, &self.root, &from, &end)
    }

    /// Does the same as [`IndexView::estimate_leaves`] for a scan from `key` that ends after `live_count` live keys.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Miss`] if a page must be loaded first, or [`Error::Corrupt`] if one is invalid.
    pub fn estimate_first_leaves(&self, key: &[u8], live_count: u64) -> Result<u64, Error> {
        read::estimate_first_leaves(self.pages, &self.root, &Table::Keys.key(key), live_count)
    }

    /// Does the same as [`IndexView::estimate_leaves`] for the rows of `table` whose keys start with `prefix`.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Miss`] if an inner page must be loaded first, or [`Error::Corrupt`] if one is invalid.
    pub fn estimate_row_leaves(&self, table: Table, prefix: &[u8]) -> Result<u64, Error> {
        let from = table.key(prefix);
        read::estimate_leaves(self.pages, &self.root, &from, &prefix_end(&from))
    }

    /// Returns a scan of the newest versions of `keys` in key order, including tombstones.
    pub fn scan(&self, keys: KeyRange<'_>) -> EntryScan<'a, R> {
        let (from, end) = bounds(keys);
        EntryScan { cursor: Cursor::new(self.pages, &self.root, StartBound::At(&from), Some(&end)) }
    }

    /// Resumes a scan of `keys` after the key `last`.
    pub fn scan_after(&self, keys: KeyRange<'_>, last: &[u8]) -> EntryScan<'a, R> {
        let (from, end) = bounds(keys);
        let last = Table::Keys.key(last);
        let from = if *last < *from { StartBound::At(&from) } else { StartBound::After(&last) };
        EntryScan { cursor: Cursor::new(self.pages, &self.root, from, Some(&end)) }
    }

    /// Returns the value of the row `key` in `table`.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Miss`] if a page must be loaded first, or [`Error::Corrupt`] if one is invalid.
    pub fn row(&self, table: Table, key: &[u8]) -> Result<Option<Cow<'a, [u8]>>, Error> {
        Ok(read::get(self.pages, &self.root, &table.key(key))?.map(|found| found.value))
    }

    /// Returns a scan, in key order, of the rows of `table` whose keys start with `prefix`.
    pub fn rows(&self, table: Table, prefix: &[u8]) -> RowScan<'a, R> {
        let from = table.key(prefix);
        let end = prefix_end(&from);
        RowScan { cursor: Cursor::new(self.pages, &self.root, StartBound::At(&from), Some(&end)) }
    }

    /// Resumes a scan from [`IndexView::rows`] after the row key `last`, which must start with `prefix`.
    pub fn rows_after(&self, table: Table, prefix: &[u8], last: &[u8]) -> RowScan<'a, R> {
        let end = prefix_end(&table.key(prefix));
        RowScan {
            cursor: Cursor::new(self.pages, &self.root, StartBound::After(&table.key(last)), Some(&end)),
        }
    }

    /// Verifies the whole tree and returns its statistics; see `check::check`.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Miss`] if a page is not in memory, or [`Error::Corrupt`] for the first invalid page.
    pub fn check(&self) -> Result<TreeReport, Error> {
        check::check(self.pages, &self.root, |_, _| {})
    }
}

impl<R> Clone for IndexView<'_, R> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<R> Copy for IndexView<'_, R> {}

/// A scan of the key table. It keeps its position after a miss, like the `Cursor` that it wraps.
pub struct EntryScan<'a, R> {
    cursor: Cursor<'a, R>,
}

impl<R: ReadPages> EntryScan<'_, R> {
    /// Makes the scan return only live keys. Each then takes O(log n) time at most, however many tombstones precede it.
    pub fn skip_tombstones(&mut self) {
        self.cursor.skip_tombstones();
    }

    /// Passes over some of the next keys, for all of whose newest versions `is_skipped` returns `true`. This takes a
    /// fraction of the time of [`EntryScan::next`].
    pub(crate) fn skip_some(&mut self, mut is_skipped: impl FnMut(EntryStart) -> bool) {
        self.cursor
            .skip_in_leaf(|_, value| EntryStart::decode(value).is_some_and(|(start, _)| is_skipped(start)));
    }

    /// Works like [`EntryScan::skip_some`], but passes the length of each key and its whole entry to `is_skipped`.
    pub(crate) fn skip_some_measured(&mut self, mut is_skipped: impl FnMut(usize, &KeyEntry) -> bool) {
        // A key in the tree begins with the byte of its table.
        self.cursor.skip_in_leaf(|key_len, value| {
            key_len
                .checked_sub(1)
                .zip(KeyEntry::decode(value))
                .is_some_and(|(len, entry)| is_skipped(len, &entry))
        });
    }

    /// Returns the newest versions of up to `count` of the next keys, so that the caller can prefetch for them. It returns
    /// nothing until the scan has passed the keys of the previous call.
    pub(crate) fn look_ahead(&mut self, count: usize) -> impl Iterator<Item = EntryStart> {
        self.cursor.look_ahead(count).filter_map(|value| Some(EntryStart::decode(value)?.0))
    }

    /// Returns the next key and its newest version, or `None` at the end of the range.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Miss`] if a page must be loaded first, or [`Error::Corrupt`] if one is invalid.
    #[allow(clippy::should_implement_trait)] // The item borrows from the cursor.
    pub fn next(&mut self) -> Result<Option<(&[u8], KeyEntry)>, Error> {
        match self.cursor.next()? {
            Some(item) => Ok(Some((&item.key[1..], decode(item.page, &item.value)?))),
            None => Ok(None),
        }
    }
}

/// One row of a metadata table: its key, without the table's prefix byte, and its value.
pub type TableRow<'a> = (&'a [u8], Cow<'a, [u8]>);

/// A scan of a metadata table. It keeps its position after a miss, like the `Cursor` that it wraps.
pub struct RowScan<'a, R> {
    cursor: Cursor<'a, R>,
}

impl<R: ReadPages> RowScan<'_, R> {
    /// Returns the next row, or `None` after the last one.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Miss`] if a page must be loaded first, or [`Error::Corrupt`] if one is invalid.
    #[allow(clippy::should_implement_trait)] // The item borrows from the cursor.
    pub fn next(&mut self) -> Result<Option<TableRow<'_>>, Error> {
        Ok(self.cursor.next()?.map(|item| (&item.key[1..], item.value)))
    }
}

fn decode(page: PageNo, value: &[u8]) -> Result<KeyEntry, Error> {
    KeyEntry::decode(value).ok_or(Error::Corrupt { page, reason: "an entry of the key table is malformed" })
}

/// Converts a key range to tree keys: the inclusive start and the exclusive end.
fn bounds(keys: KeyRange<'_>) -> (TreeKey, TreeKey) {
    let end = match keys.end {
        RangeEnd::Single => Table::Keys.key_of_parts(keys.key, &[0]),
        RangeEnd::Unbounded => TreeKey::end_of(Table::Keys),
        RangeEnd::Before(bound) => Table::Keys.key(bound),
    };
    (Table::Keys.key(keys.key), end)
}

/// Returns the smallest tree key above all keys that start with `prefix`. The first byte of `prefix` must be
/// a table prefix.
fn prefix_end(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    while end.pop_if(|last| *last == u8::MAX).is_some() {}
    let last = end.last_mut().expect("no table has the prefix byte 0xff");
    *last += 1;
    end
}
