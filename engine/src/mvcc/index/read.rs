//! Lookups in one version of the tree: a single key, the number of live keys in a range, and the path to a
//! key.
//!
//! Every function descends from the root and keeps no state. After [`Error::Miss`], the caller loads the page
//! and calls the function again.

use std::borrow::Cow;

use storage::pager::page::{PageNo, ReadPages};
use storage::pager::prefetch;

use super::layout::HEIGHT_MAX;
use super::node::{Node, Payload};
use super::{Error, Root, overflow};

/// The result of looking up a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Lookup<'a> {
    /// The leaf that holds the entry, for error reports.
    pub page: PageNo,
    /// The value. It is borrowed from the leaf, or owned if it had to be assembled from overflow pages.
    pub value: Cow<'a, [u8]>,
    /// Whether the entry counts as a live key.
    pub live: bool,
}

/// Looks up the tree key `key`.
///
/// # Errors
///
/// Returns [`Error::Miss`] if a page must be loaded first, or [`Error::Corrupt`] if one is invalid.
pub(super) fn get<'a, R: ReadPages>(
    pages: &'a R,
    root: &Root,
    key: &[u8],
) -> Result<Option<Lookup<'a>>, Error> {
    let Some((page_no, leaf)) = leaf_of(pages, root, key)? else { return Ok(None) };
    match leaf.search(pages, key)? {
        Ok(i) => Ok(Some(found(pages, page_no, leaf.entry(i)?.payload)?)),
        Err(_) => Ok(None),
    }
}

/// Reads the value of a leaf entry, following its overflow chain if it has one.
pub(super) fn found<'a, R: ReadPages>(
    pages: &'a R,
    page_no: PageNo,
    payload: Payload<'a>,
) -> Result<Lookup<'a>, Error> {
    let value = match payload.chain(page_no)? {
        None => Cow::Borrowed(payload.bytes),
        Some(chain) => {
            let mut value = Vec::new();
            overflow::read(pages, chain, &mut value)?;
            Cow::Owned(value)
        }
    };
    Ok(Lookup { page: page_no, value, live: payload.live })
}

fn leaf_of<'a, R: ReadPages>(
    pages: &'a R,
    root: &Root,
    key: &[u8],
) -> Result<Option<(PageNo, Node<'a>)>, Error> {
    let Some(page_no) = find_leaf(pages, root, key)? else { return Ok(None) };
    Ok(Some((page_no, open(pages, page_no, true)?)))
}

/// Returns the number of the leaf in which `key` belongs, without accessing that leaf.
fn find_leaf<R: ReadPages>(pages: &R, root: &Root, key: &[u8]) -> Result<Option<PageNo>, Error> {
    if root.height == 0 {
        return Ok(None);
    }
    let mut page_no = root.page;
    for _ in 1..root.height {
        let inner = open(pages, page_no, false)?;
        page_no = inner.child(inner.route(pages, key)?)?.page;
    }
    Ok(Some(page_no))
}

/// Starts loading the whole leaf in which `key` belongs into the CPU's cache. A missing or invalid page is
/// left for the operation on the key to report.
pub(super) fn prefetch_leaf<R: ReadPages>(pages: &R, root: &Root, key: &[u8]) {
    if let Ok(Some(page_no)) = find_leaf(pages, root, key)
        && let Ok(page) = pages.page(page_no)
    {
        prefetch(page);
    }
}

/// Counts the live keys in `from..to`, or from `from` to the end if `to` is `None`. It opens only the pages on the paths
/// to both bounds.
///
/// # Errors
///
/// Returns [`Error::Miss`] if a page must be loaded first, or [`Error::Corrupt`] if one is invalid.
pub(super) fn count<R: ReadPages>(
    pages: &R,
    root: &Root,
    from: &[u8],
    to: Option<&[u8]>,
) -> Result<u64, Error> {
    let to = match to {
        Some(to) if to <= from => return Ok(0),
        Some(to) => to,
        None => return Ok(root.live.saturating_sub(live_below(pages, root.page, root.height, from)?)),
    };
    // The keys to the left of the part that both paths share need not be added up.
    let mut page_no = root.page;
    for level in (0..root.height).rev() {
        let node = open(pages, page_no, level == 0)?;
        let (first, last) = (slot_of(pages, &node, from)?, slot_of(pages, &node, to)?);
        if level == 0 {
            return node.live(first..last);
        }
        page_no = node.child(first)?.page;
        if first != last {
            let below_to = live_below(pages, node.child(last)?.page, level, to)?;
            let below_from = live_below(pages, page_no, level, from)?;
            return Ok(node.live(first..last)?.wrapping_add(below_to).saturating_sub(below_from));
        }
    }
    Ok(0)
}

/// Counts the live keys that are less than `key` in the subtree of `height` levels whose root is `page_no`.
fn live_below<R: ReadPages>(pages: &R, mut page_no: PageNo, height: u32, key: &[u8]) -> Result<u64, Error> {
    let mut sum = 0u64;
    for level in (0..height).rev() {
        let node = open(pages, page_no, level == 0)?;
        let slot = slot_of(pages, &node, key)?;
        sum = sum.wrapping_add(node.live(0..slot)?);
        if level > 0 {
            page_no = node.child(slot)?.page;
        }
    }
    Ok(sum)
}

/// Returns the slot of `node` before which all keys are less than `key`: its place in a leaf, or else its child.
fn slot_of<R: ReadPages>(pages: &R, node: &Node<'_>, key: &[u8]) -> Result<usize, Error> {
    if node.is_leaf() {
        return Ok(node.search(pages, key)?.unwrap_or_else(|insert_at| insert_at));
    }
    node.route(pages, key)
}

/// The number of children that [`estimate_leaves`] assumes of an inner page that it does not open.
const TYPICAL_CHILDREN: u64 = 128;

/// Estimates the number of leaves that hold the entries in `from..to`, which is at least one. It opens only the inner
/// pages on the paths to both bounds, and is exact unless the range covers another inner page.
///
/// # Errors
///
/// Returns [`Error::Miss`] if a page must be loaded first, or [`Error::Corrupt`] if one is invalid.
pub(super) fn estimate_leaves<R: ReadPages>(
    pages: &R,
    root: &Root,
    from: &[u8],
    to: &[u8],
) -> Result<u64, Error> {
    let to = to.max(from);
    leaves_between(pages, root, from, |node| node.route(pages, to))
}

/// Does the same as [`estimate_leaves`] for the range from `from` to the live key that follows `live_count` others.
/// It also opens the leaf of `from`.
///
/// # Errors
///
/// Returns [`Error::Miss`] if a page must be loaded first, or [`Error::Corrupt`] if one is invalid.
pub(super) fn estimate_first_leaves<R: ReadPages>(
    pages: &R,
    root: &Root,
    from: &[u8],
    live_count: u64,
) -> Result<u64, Error> {
    let mut rank = live_below(pages, root.page, root.height, from)?.saturating_add(live_count);
    leaves_between(pages, root, from, |node| {
        let mut slot = 0;
        while slot + 1 < node.count()
            && let Some(rest) = rank.checked_sub(node.child(slot)?.live)
        {
            rank = rest;
            slot += 1;
        }
        Ok(slot)
    })
}

/// Estimates the leaves from that of `from` to the one to which `route_last` leads by choosing a child of each page.
fn leaves_between<R: ReadPages>(
    pages: &R,
    root: &Root,
    from: &[u8],
    mut route_last: impl FnMut(&Node<'_>) -> Result<usize, Error>,
) -> Result<u64, Error> {
    // At each level, these are the pages on both paths, and the number of pages between them.
    let (mut first, mut last, mut between) = (root.page, root.page, 0u64);
    for _ in 1..root.height {
        let (first_node, last_node) = (open(pages, first, false)?, open(pages, last, false)?);
        let (first_slot, last_slot) = (first_node.route(pages, from)?, route_last(&last_node)?);
        let last_position = last_slot + if first == last { 0 } else { first_node.count() };
        let children = last_position.saturating_sub(first_slot + 1) as u64;
        between = between.saturating_mul(TYPICAL_CHILDREN).saturating_add(children);
        first = first_node.child(first_slot)?.page;
        last = last_node.child(last_slot)?.page;
    }
    Ok(between.saturating_add(if first == last { 1 } else { 2 }))
}

/// Opens a page and checks that it is a leaf if `leaf` is set, and an inner page otherwise.
pub(super) fn open<R: ReadPages>(pages: &R, page_no: PageNo, leaf: bool) -> Result<Node<'_>, Error> {
    let node = Node::open(page_no, pages.page(page_no)?)?;
    if node.is_leaf() != leaf {
        return Err(Error::Corrupt {
            page: page_no,
            reason: "the page kind does not match its level in the tree",
        });
    }
    Ok(node)
}

/// The corruption reason for a page that the tree references more than once.
pub(super) const DUPLICATE_REFERENCE: &str = "the page is referenced more than once";

/// The pages from the root down to a leaf, each with the slot that was followed in it.
#[derive(Clone, Copy)]
pub(super) struct Path {
    steps: [PathStep; HEIGHT_MAX],
    len: usize,
}

/// One page of a [`Path`] and the slot that was followed in it.
#[derive(Clone, Copy)]
pub(super) struct PathStep {
    pub page: PageNo,
    pub slot: usize,
}

impl Path {
    pub(super) const EMPTY: Path =
        Path { steps: [PathStep { page: PageNo(0), slot: 0 }; HEIGHT_MAX], len: 0 };

    /// Appends a step. Fails if the page is already on the path or the path is too long, so a corrupt tree
    /// cannot cause a loop.
    pub(super) fn push(&mut self, step: PathStep) -> Result<(), Error> {
        if self.iter().any(|above| above.page == step.page) {
            return Err(Error::Corrupt { page: step.page, reason: DUPLICATE_REFERENCE });
        }
        let Some(free_step) = self.steps.get_mut(self.len) else {
            return Err(Error::Corrupt { page: step.page, reason: "the tree exceeds the maximum height" });
        };
        *free_step = step;
        self.len += 1;
        Ok(())
    }

    pub(super) fn pop(&mut self) -> Option<PathStep> {
        self.len = self.len.checked_sub(1)?;
        Some(self.steps[self.len])
    }
}

impl std::ops::Deref for Path {
    type Target = [PathStep];

    fn deref(&self) -> &[PathStep] {
        &self.steps[..self.len]
    }
}

impl std::ops::DerefMut for Path {
    fn deref_mut(&mut self) -> &mut [PathStep] {
        &mut self.steps[..self.len]
    }
}

/// Descends to the leaf for `key`, and returns the path and whether the key exists. The path in an empty
/// tree is empty.
///
/// The slot of the last step is where the key is stored or would be inserted.
pub(super) fn descend<R: ReadPages>(pages: &R, root: &Root, key: &[u8]) -> Result<(Path, bool), Error> {
    let mut path = Path::EMPTY;
    if root.height == 0 {
        return Ok((path, false));
    }
    let mut page_no = root.page;
    for _ in 1..root.height {
        let inner = open(pages, page_no, false)?;
        let slot = inner.route(pages, key)?;
        path.push(PathStep { page: page_no, slot })?;
        page_no = inner.child(slot)?.page;
    }
    let found = open(pages, page_no, true)?.search(pages, key)?;
    path.push(PathStep { page: page_no, slot: found.unwrap_or_else(|insert_at| insert_at) })?;
    Ok((path, found.is_ok()))
}
