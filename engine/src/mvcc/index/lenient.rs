//! Reads the rows of a damaged tree, for [salvage](crate::salvage).
//!
//! A page that cannot be read is not an error here. It leaves a [`Gap`], and reading continues with the next
//! page.

use std::collections::BTreeMap;

use storage::pager::page::{Miss, Page, PageNo, ReadPages};

use super::node::Node;
use super::{Error, Root, read};

/// A range of tree keys in which rows may have been lost.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Gap {
    /// The inclusive lower bound.
    pub lower: Vec<u8>,
    /// The exclusive upper bound, or `None` if the gap extends to the end of the tree.
    pub upper: Option<Vec<u8>>,
}

impl Gap {
    /// Returns the gap of all keys that start with `prefix`.
    pub(crate) fn of_prefix(prefix: &[u8]) -> Gap {
        let last = prefix.iter().rposition(|byte| *byte < u8::MAX);
        Gap { lower: prefix.to_vec(), upper: last.map(|at| [&prefix[..at], &[prefix[at] + 1]].concat()) }
    }

    /// Returns whether `key` lies in the gap.
    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        *self.lower <= *key && self.ends_after(key)
    }

    /// Returns whether the two ranges have a key in common.
    pub(crate) fn overlaps(&self, other: &Gap) -> bool {
        self.ends_after(&other.lower) && other.ends_after(&self.lower)
    }

    fn ends_after(&self, key: &[u8]) -> bool {
        self.upper.as_deref().is_none_or(|upper| key < upper)
    }
}

/// The rows that have been read, and the places where others may be missing.
#[derive(Debug, Default)]
pub(crate) struct ReadableRows {
    /// The values by tree key.
    pub rows: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The ranges that could not be read. They may overlap each other and `rows`.
    pub gaps: Vec<Gap>,
    /// Whether an inner page was lost, so that intact leaves may not have been reached.
    pub has_lost_inner_page: bool,
}

/// A function that returns a verified page, or `None` if the page is damaged.
pub(crate) type PageSource<'a> = &'a mut dyn FnMut(PageNo) -> Option<Box<Page>>;

impl ReadableRows {
    /// Adds the rows that can be reached from `root`.
    pub(crate) fn add_tree(&mut self, source: PageSource<'_>, root: Root) {
        let mut pending: Vec<_> =
            root.height.checked_sub(1).map(|at| (root.page, at, Gap::default())).into_iter().collect();
        while let Some((no, level, range)) = pending.pop() {
            let page = source(no);
            let node = page.as_ref().and_then(|page| Node::open(no, page).ok());
            let is_read = node.filter(|node| node.is_leaf() == (level == 0)).and_then(|node| match level {
                0 => self.add_rows(source, no, &node),
                _ => children(source, &node, &range).map(|all| {
                    pending.extend(all.into_iter().map(|(child, range)| (child, level - 1, range)))
                }),
            });
            if is_read.is_none() {
                self.gaps.push(range);
                self.has_lost_inner_page |= level > 0;
            }
        }
    }

    /// Adds the rows of page `no` if it is an intact leaf.
    pub(crate) fn add_leaf(&mut self, source: PageSource<'_>, no: PageNo) {
        let Some(page) = source(no) else { return };
        if let Some(node) = Node::open(no, &page).ok().filter(Node::is_leaf) {
            self.add_rows(source, no, &node);
        }
    }

    /// Returns `None` if the leaf is malformed. A lost overflow page affects only its own row.
    fn add_rows(&mut self, source: PageSource<'_>, no: PageNo, leaf: &Node<'_>) -> Option<()> {
        for i in 0..leaf.count() {
            let (mut key, payload) = (Vec::new(), leaf.entry(i).ok()?.payload);
            let value = with_overflow(source, |pages| {
                leaf.key(pages, i, &mut key)?;
                Ok(read::found(pages, no, payload)?.value.into_owned())
            });
            match value {
                Some(value) => drop(self.rows.insert(key, value)),
                None => self.gaps.push(Gap::of_prefix(&key)),
            }
        }
        Some(())
    }
}

/// Returns the children of an inner page that covers `range`, each with a range that includes all its keys.
fn children(source: PageSource<'_>, node: &Node<'_>, range: &Gap) -> Option<Vec<(PageNo, Gap)>> {
    let mut children = vec![(node.child(0).ok()?.page, range.clone())];
    for i in 1..node.count() {
        let (mut lower, child) = (Vec::new(), node.child(i).ok()?.page);
        let is_whole = with_overflow(source, |pages| node.key(pages, i, &mut lower)).is_some();
        children[i - 1].1.upper = if is_whole { Some(lower.clone()) } else { Gap::of_prefix(&lower).upper };
        children.push((child, Gap { lower, upper: range.upper.clone() }));
    }
    Some(children)
}

/// The overflow pages of one entry.
#[derive(Default)]
struct OverflowPages(BTreeMap<PageNo, Box<Page>>);

impl ReadPages for OverflowPages {
    fn page(&self, no: PageNo) -> Result<&Page, Miss> {
        self.0.get(&no).map(|page| &**page).ok_or(Miss { page: no })
    }
}

/// Calls `step` until it has all the pages that it needs. Returns `None` if one of them is damaged.
fn with_overflow<T>(
    source: PageSource<'_>,
    mut step: impl FnMut(&OverflowPages) -> Result<T, Error>,
) -> Option<T> {
    let mut pages = OverflowPages::default();
    loop {
        match step(&pages) {
            Err(Error::Miss(no)) => drop(pages.0.insert(no, source(no)?)),
            outcome => return outcome.ok(),
        }
    }
}
