//! Iterates over the entries of the tree in key order.

use std::borrow::Cow;

use storage::pager::page::{PageNo, ReadPages};
use storage::pager::prefetch;

use super::node::Node;
use super::read::{Path, PathStep, found, open};
use super::{Error, Root, overflow};

/// The position at which a [`Cursor`] starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StartBound<'k> {
    /// Start at this key, or at the next one if it does not exist.
    At(&'k [u8]),
    /// Start after this key. This resumes a scan that last returned the key.
    After(&'k [u8]),
}

/// Iterates over a range of entries in key order.
///
/// [`Error::Miss`] leaves the position unchanged, so [`Cursor::next`] can be called again once the page is
/// loaded. If loading needs mutable access to the pages that the cursor borrows, create a new cursor that starts
/// [after](StartBound::After) the last returned key instead.
pub(super) struct Cursor<'a, R> {
    pages: &'a R,
    root: Root,
    /// The inner pages above `leaf`, each with the slot of the child that was followed. Empty before the
    /// first call.
    path: Path,
    leaf: Option<Leaf<'a>>,
    /// The key that was returned last, or the start key before that.
    key: Vec<u8>,
    /// Whether the scan starts after the start key rather than at it.
    is_after_key: bool,
    end: Option<Vec<u8>>,
    /// Whether entries that are not live are passed over.
    is_live_only: bool,
}

struct Leaf<'a> {
    page_no: PageNo,
    node: Node<'a>,
    next: usize,
    /// The first slot that is outside the scanned range.
    end: usize,
    /// Whether the cursor's `key` came from this leaf, so that it already starts with the leaf's prefix.
    entered: bool,
    /// The slot after the last one that [`Cursor::look_ahead`] has returned.
    looked_ahead: usize,
}

/// An entry that a [`Cursor`] returns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Item<'c> {
    /// The leaf that holds the entry, for error reports.
    pub page: PageNo,
    /// The full key, which is borrowed from the cursor.
    pub key: &'c [u8],
    /// The value. It is owned if it had to be assembled from overflow pages.
    pub value: Cow<'c, [u8]>,
    /// Whether the entry counts as a live key.
    pub live: bool,
}

impl<'a, R: ReadPages> Cursor<'a, R> {
    /// Creates a cursor over the entries from `from` up to, but not including, `end`. Without `end` it runs
    /// to the last entry.
    pub(super) fn new(pages: &'a R, root: &Root, from: StartBound<'_>, end: Option<&[u8]>) -> Cursor<'a, R> {
        let (key, after) = match from {
            StartBound::At(key) => (key, false),
            StartBound::After(key) => (key, true),
        };
        let (path, leaf) = (Path::EMPTY, None);
        Cursor {
            pages,
            root: *root,
            path,
            leaf,
            key: key.to_vec(),
            is_after_key: after,
            end: end.map(<[u8]>::to_vec),
            is_live_only: false,
        }
    }

    /// Makes the cursor return only live entries. It then does not enter a subtree that has none.
    pub(super) fn skip_tombstones(&mut self) {
        self.is_live_only = true;
    }

    /// Returns the next entry, or `None` at the end of the range.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Miss`] if a page must be loaded first, or [`Error::Corrupt`] if one is invalid.
    #[allow(clippy::should_implement_trait)] // The item borrows from the cursor.
    pub(super) fn next(&mut self) -> Result<Option<Item<'_>>, Error> {
        if self.leaf.is_none() && !self.start()? {
            return Ok(None);
        }
        let entry = loop {
            let Some(Leaf { node, next, end, .. }) = &mut self.leaf else { return Ok(None) };
            if next < end {
                let entry = node.entry(*next)?;
                if entry.payload.live || !self.is_live_only {
                    break entry;
                }
                *next += 1;
            } else if !self.next_leaf()? {
                return Ok(None);
            }
        };
        let Some(Leaf { page_no, node, next, entered, .. }) = &mut self.leaf else { return Ok(None) };
        let value = found(self.pages, *page_no, entry.payload)?;
        if *entered {
            self.key.truncate(node.prefix().len());
        } else {
            self.key.clear();
            self.key.extend_from_slice(node.prefix());
        }
        entry.append_suffix(&mut self.key);
        *entered = true;
        if let Some(chain) = entry.tail {
            // After a miss, the next call assembles the same key again.
            overflow::read(self.pages, chain, &mut self.key)?;
        }
        *next += 1;
        Ok(Some(Item { page: *page_no, key: &self.key, value: value.value, live: value.live }))
    }

    /// Passes over the next entries while `is_skipped` returns `true` for the lengths of their keys and their values,
    /// without assembling the keys.
    ///
    /// It stops before the last entry of the current leaf, and before an entry that is invalid or whose value overflows.
    pub(super) fn skip_in_leaf(&mut self, mut is_skipped: impl FnMut(usize, &[u8]) -> bool) {
        let Some(Leaf { node, next, end, .. }) = &mut self.leaf else { return };
        while *next + 1 < *end
            && let Ok(entry) = node.entry(*next)
            && !entry.payload.chained
            && is_skipped(node.prefix().len() + entry.len_after_prefix(), entry.payload.bytes)
        {
            *next += 1;
        }
    }

    /// Returns the inline values of up to `count` of the next entries in the current leaf, without moving the cursor.
    ///
    /// It returns nothing until the cursor has passed the entries that the previous call has returned.
    pub(super) fn look_ahead(&mut self, count: usize) -> impl Iterator<Item = &'a [u8]> {
        let leaf = self.leaf.as_mut().filter(|leaf| leaf.next >= leaf.looked_ahead);
        let entries = leaf.into_iter().flat_map(move |leaf| {
            leaf.looked_ahead = leaf.end.min(leaf.next + count);
            (leaf.next..leaf.looked_ahead).filter_map(|slot| leaf.node.entry(slot).ok())
        });
        entries.filter(|entry| !entry.payload.chained).map(|entry| entry.payload.bytes)
    }

    /// Descends to the first leaf of the scan. Returns `false` if the tree is empty.
    fn start(&mut self) -> Result<bool, Error> {
        if self.root.height == 0 {
            return Ok(false);
        }
        let mut path = Path::EMPTY;
        let mut page_no = self.root.page;
        for _ in 1..self.root.height {
            let inner = open(self.pages, page_no, false)?;
            let slot = inner.route(self.pages, &self.key)?;
            path.push(PathStep { page: page_no, slot })?;
            page_no = inner.child(slot)?.page;
        }
        let leaf = open(self.pages, page_no, true)?;
        let first = match (leaf.search(self.pages, &self.key)?, self.is_after_key) {
            (Ok(slot), true) => slot + 1,
            (Ok(slot) | Err(slot), _) => slot,
        };
        self.enter(path, page_no, leaf, first)?;
        Ok(true)
    }

    /// Moves to the next leaf. Returns `false` if the range or the tree has ended.
    fn next_leaf(&mut self) -> Result<bool, Error> {
        let leaf = self.leaf.as_ref().expect("a started cursor has a leaf");
        if leaf.end < leaf.node.count() {
            return Ok(false);
        }
        let mut path = self.path;
        let mut page_no = loop {
            let Some(PathStep { page, slot }) = path.pop() else { return Ok(false) };
            let inner = open(self.pages, page, false)?;
            if let Some(slot) = self.first_child(&inner, slot + 1)? {
                path.push(PathStep { page, slot })?;
                break inner.child(slot)?.page;
            }
        };
        while path.len() + 1 < self.root.height as usize {
            let inner = open(self.pages, page_no, false)?;
            let slot = self.first_child(&inner, 0)?.unwrap_or(0);
            path.push(PathStep { page: page_no, slot })?;
            page_no = inner.child(slot)?.page;
        }
        // The entries lie in the order of their insertion, which the CPU cannot predict.
        prefetch(self.pages.page(page_no)?);
        self.enter(path, page_no, open(self.pages, page_no, true)?, 0)?;
        Ok(true)
    }

    /// Returns the slot of the first child of `inner`, from the slot `from` on, that the scan must enter.
    fn first_child(&self, inner: &Node<'_>, from: usize) -> Result<Option<usize>, Error> {
        for slot in from..inner.count() {
            if !self.is_live_only || inner.child(slot)?.live > 0 {
                return Ok(Some(slot));
            }
        }
        Ok(None)
    }

    /// Makes `node` the current leaf, positioned at slot `next`.
    fn enter(&mut self, path: Path, page_no: PageNo, node: Node<'a>, next: usize) -> Result<(), Error> {
        crate::steps::count();
        let end = match &self.end {
            None => node.count(),
            Some(end) => node.search(self.pages, end)?.unwrap_or_else(|insert_at| insert_at),
        };
        self.path = path;
        self.leaf = Some(Leaf { page_no, node, next, end, entered: false, looked_ahead: 0 });
        Ok(())
    }
}
