//! Verifies the structure of a whole tree: the layout of each page, the order of the keys, and the live
//! counts.
//!
//! The check is meant for tests and offline tools, and needs the whole tree in memory. Page checksums and
//! allocation are the pager's responsibility. The `visit` callback reports every page with its parent so that
//! the caller can verify those too.

use std::collections::BTreeSet;

use super::layout::{CAPACITY, CHILD, GARBAGE, HEAD, HEIGHT_MAX, SLOT, slot_at, u16_at};
use super::node::Node;
use super::overflow::ChainPages;
use super::read::{DUPLICATE_REFERENCE, open};
use super::{Error, Root};
use crate::pager::page::{PageNo, ReadPages};

/// Statistics of a tree that passed the check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Report {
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

impl Report {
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
pub fn check<R: ReadPages>(
    pages: &R,
    root: &Root,
    visit: impl FnMut(Option<PageNo>, PageNo),
) -> Result<Report, Error> {
    let mut check = Check { pages, visit, report: Report::default(), reached: BTreeSet::new() };
    if root.height as usize > HEIGHT_MAX {
        return corrupt(root.page, "the tree exceeds the maximum height");
    }
    if root.height > 0 {
        check.reach(None, root.page)?;
        check.check_node(root.page, root.height - 1, &[], None)?;
    }
    if check.report.live != root.live || check.report.entries != root.entries {
        return corrupt(root.page, "the counts in the root do not match the leaves");
    }
    Ok(check.report)
}

struct Check<'a, R, F> {
    pages: &'a R,
    visit: F,
    report: Report,
    reached: BTreeSet<PageNo>,
}

impl<R: ReadPages, F: FnMut(Option<PageNo>, PageNo)> Check<'_, R, F> {
    fn reach(&mut self, parent: Option<PageNo>, page_no: PageNo) -> Result<(), Error> {
        if !self.reached.insert(page_no) {
            return corrupt(page_no, DUPLICATE_REFERENCE);
        }
        (self.visit)(parent, page_no);
        Ok(())
    }

    /// Verifies the subtree of a page that is `level` levels above the leaves and may hold keys in
    /// `lower..upper`. Returns its number of live keys.
    fn check_node(
        &mut self,
        page_no: PageNo,
        level: u32,
        lower: &[u8],
        upper: Option<&[u8]>,
    ) -> Result<u64, Error> {
        let pages = self.pages;
        let node = open(pages, page_no, level == 0)?;
        self.check_space(page_no, &node)?;
        let keys = self.check_keys(page_no, &node, lower, upper)?;
        if level == 0 {
            self.report.leaves += 1;
            self.report.leaf_bytes += node.used() as u64;
            self.report.entries += node.count() as u64;
            let live = node.live(0..node.count())?;
            self.report.live += live;
            return Ok(live);
        }
        self.report.inners += 1;
        let mut sum = 0;
        for i in 0..node.count() {
            let child = node.child(i)?;
            self.reach(Some(page_no), child.page)?;
            let lower = if i == 0 { lower } else { &keys[i] };
            let upper = keys.get(i + 1).map(Vec::as_slice).or(upper);
            let live = self.check_node(child.page, level - 1, lower, upper)?;
            if live != child.live {
                return corrupt(page_no, "a child's live count does not match its subtree");
            }
            sum = live.wrapping_add(sum);
        }
        Ok(sum)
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
                    self.reach(Some(page_no), chunk?.0)?;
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
