//! Verifies the structure of a whole tree: the layout of each page, the order of the keys, and the live
//! counts.
//!
//! The check is meant for tests and offline tools. [`TreeCheck`] examines one node at a time, so the tree
//! need not fit in memory. Page checksums and allocation are the pager's responsibility. The `visit` callback
//! reports every page with its parent so that the caller can verify those too.

use std::collections::BTreeSet;

use storage::pager::page::{PageNo, ReadPages};

use super::layout::{CAPACITY, CHILD, GARBAGE, HEAD, HEIGHT_MAX, SLOT, slot_at, u16_at};
use super::node::Node;
use super::overflow::ChainPages;
use super::read::{DUPLICATE_REFERENCE, open};
use super::{Error, Root};

/// Statistics of a tree that passed the check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TreeReport {
    /// Number of leaf pages.
    pub leaves: u64,
    /// Total bytes in use in the leaf pages.
    pub leaf_bytes: u64,
    /// Number of inner pages.
    pub inners: u64,
    /// Number of overflow pages, which hold long keys and values.
    pub overflows: u64,
    /// Number of entries, live or not.
    pub entries: u64,
    /// Number of live keys.
    pub live: u64,
}

impl TreeReport {
    /// Returns the total number of pages.
    pub fn pages(&self) -> u64 {
        self.leaves + self.inners + self.overflows
    }

    /// Returns the average fill factor of the leaves, from 0 to 1.
    pub fn fill(&self) -> f64 {
        self.leaf_bytes as f64 / (self.leaves * CAPACITY as u64).max(1) as f64
    }
}

/// Verifies the tree at `root`. Calls `visit(parent, page)` for every page, parents first. The root's parent
/// is `None`.
///
/// # Errors
///
/// Returns [`Error::Corrupt`] for the first invalid page. Returns [`Error::Miss`] if a page is not in memory;
/// the check keeps no state, so it must then be run again from the start.
pub(super) fn check<R: ReadPages>(
    pages: &R,
    root: &Root,
    mut visit: impl FnMut(Option<PageNo>, PageNo),
) -> Result<TreeReport, Error> {
    let mut check = TreeCheck::new(*root)?;
    if root.height > 0 {
        visit(None, root.page);
    }
    while check.advance(pages, |parent, page| visit(Some(parent), page))? {}
    Ok(check.report)
}

/// A depth-first check of a tree that can be resumed after a cache miss.
#[derive(Debug)]
pub struct TreeCheck {
    root: Root,
    report: TreeReport,
    reached: BTreeSet<PageNo>,
    pending: Vec<PendingNode>,
}

/// A node that has not been checked yet, and what its parent says about it.
#[derive(Debug)]
struct PendingNode {
    page: PageNo,
    /// The number of levels above the leaves.
    level: u32,
    /// The node may hold the keys in `lower..upper`.
    lower: Vec<u8>,
    upper: Option<Vec<u8>>,
    /// The number of live keys in the node's subtree.
    live: u64,
}

impl TreeCheck {
    /// Starts checking the tree at `root`.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Corrupt`] if the tree is too high.
    pub fn new(root: Root) -> Result<TreeCheck, Error> {
        if root.height as usize > HEIGHT_MAX {
            return corrupt(root.page, "the tree exceeds the maximum height");
        }
        let node =
            |level| PendingNode { page: root.page, level, lower: Vec::new(), upper: None, live: root.live };
        let pending = root.height.checked_sub(1).map(node).into_iter().collect();
        Ok(TreeCheck { root, report: TreeReport::default(), reached: [root.page].into(), pending })
    }

    /// Checks the next node, and calls `visit(node, page)` for each page that it refers to. Returns `false`
    /// once the whole tree has been checked.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Corrupt`] for an invalid page. Returns [`Error::Miss`] if a page must be loaded
    /// first; the next call then checks the same node again.
    pub fn advance<R: ReadPages>(
        &mut self,
        pages: &R,
        mut visit: impl FnMut(PageNo, PageNo),
    ) -> Result<bool, Error> {
        let Some(next) = self.pending.last() else {
            if self.report.live != self.root.live || self.report.entries != self.root.entries {
                return corrupt(self.root.page, "the counts in the root do not match the leaves");
            }
            return Ok(false);
        };
        let page_no = next.page;
        let mut check = NodeCheck { pages, report: self.report, referenced: Vec::new() };
        let children = check.check_node(next)?;
        for page in check.referenced {
            if !self.reached.insert(page) {
                return corrupt(page, DUPLICATE_REFERENCE);
            }
            visit(page_no, page);
        }
        self.report = check.report;
        self.pending.pop();
        self.pending.extend(children.into_iter().rev());
        Ok(true)
    }
}

/// The check of one node. Its results are discarded after a cache miss.
struct NodeCheck<'a, R> {
    pages: &'a R,
    report: TreeReport,
    /// The children and overflow pages of the node.
    referenced: Vec<PageNo>,
}

impl<R: ReadPages> NodeCheck<'_, R> {
    /// Verifies a node and returns its children.
    fn check_node(&mut self, expected: &PendingNode) -> Result<Vec<PendingNode>, Error> {
        let PendingNode { page: page_no, level, ref lower, ref upper, .. } = *expected;
        let pages = self.pages;
        let node = open(pages, page_no, level == 0)?;
        self.check_space(page_no, &node)?;
        let keys = self.check_keys(page_no, &node, lower, upper.as_deref())?;
        let (mut children, mut live) = (Vec::new(), 0);
        if level == 0 {
            self.report.leaves += 1;
            self.report.leaf_bytes += node.used() as u64;
            self.report.entries += node.count() as u64;
            live = node.live(0..node.count())?;
            self.report.live += live;
        } else {
            self.report.inners += 1;
            for i in 0..node.count() {
                let child = node.child(i)?;
                self.referenced.push(child.page);
                let lower = if i == 0 { lower } else { &keys[i] }.clone();
                let upper = keys.get(i + 1).or(upper.as_ref()).cloned();
                children.push(PendingNode {
                    page: child.page,
                    level: level - 1,
                    lower,
                    upper,
                    live: child.live,
                });
                live = child.live.wrapping_add(live);
            }
        }
        if live != expected.live {
            return corrupt(page_no, "the live count in the parent does not match the page");
        }
        Ok(children)
    }

    /// Verifies that the entries of a page do not overlap, that its free and used bytes add up, and that its
    /// overflow chains are valid.
    fn check_space(&mut self, page_no: PageNo, node: &Node<'_>) -> Result<(), Error> {
        let page = self.pages.page(page_no)?;
        let mut extents = Vec::with_capacity(node.count());
        let mut used = node.prefix().len();
        for i in 0..node.count() {
            let at = u16_at(page, slot_at(page, i) + HEAD);
            let entry = node.entry(i)?;
            extents.push((at, at + entry.size() - SLOT));
            used += entry.size();
            let payload = entry.payload;
            if !node.is_leaf() && (payload.bytes.len() != CHILD || payload.live || payload.chained) {
                return corrupt(page_no, "an inner entry is not a child pointer");
            }
            for chain in [entry.tail, payload.chain(page_no)?].into_iter().flatten() {
                for chunk in ChainPages::new(self.pages, chain) {
                    self.referenced.push(chunk?.0);
                    self.report.overflows += 1;
                }
            }
        }
        extents.sort_unstable();
        let disjoint = extents.windows(2).all(|pair| pair[0].1 <= pair[1].0);
        if !disjoint {
            return corrupt(page_no, "entries overlap");
        }
        if used + node.gap() + u16_at(page, GARBAGE) != CAPACITY {
            return corrupt(page_no, "the used and free bytes do not add up to the page size");
        }
        Ok(())
    }

    /// Verifies that the keys of a page are in order, lie within `lower..upper`, and can be found by a
    /// search. Returns the keys.
    fn check_keys(
        &self,
        page_no: PageNo,
        node: &Node<'_>,
        lower: &[u8],
        upper: Option<&[u8]>,
    ) -> Result<Vec<Vec<u8>>, Error> {
        let mut keys: Vec<Vec<u8>> = Vec::with_capacity(node.count());
        for i in 0..node.count() {
            let mut key = Vec::new();
            node.key(self.pages, i, &mut key)?;
            if i == 0 && !node.is_leaf() {
                if key != node.prefix() {
                    return corrupt(page_no, "the first separator is not empty");
                }
                keys.push(key);
                continue;
            }
            if key.as_slice() < lower || upper.is_some_and(|upper| key.as_slice() >= upper) {
                return corrupt(page_no, "a key is outside the range that the parent assigns to the page");
            }
            // In an inner page, do not compare with slot 0. It is only a placeholder for the lower bound.
            if i > usize::from(!node.is_leaf()) && keys[i - 1] >= key {
                return corrupt(page_no, "keys are not in order");
            }
            if node.search(self.pages, &key)? != Ok(i) {
                return corrupt(page_no, "a search does not find a key in its slot");
            }
            keys.push(key);
        }
        Ok(keys)
    }
}

fn corrupt<T>(page: PageNo, reason: &'static str) -> Result<T, Error> {
    Err(Error::Corrupt { page, reason })
}
