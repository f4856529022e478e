//! Merges pages that a removal has left underfull, and lowers the root.
//!
//! A page that is less than a quarter full is merged with a sibling if both fit in one page with some space
//! to spare. Entries are never moved merely to balance two pages.
//!
//! Merging happens after the removal is complete and is not needed for correctness. It is therefore skipped
//! if the sibling is not in memory, and the next removal from the page tries again.

use storage::pager::page::{PageNo, ReadPages, WritePages};

use super::items::Items;
use super::layout::{CAPACITY, Child, INNER, LEAF};
use super::node::{self, NewKey, Node, Payload};
use super::read::{DUPLICATE_REFERENCE, Path, open};
use super::write::{make_private, resident};
use super::{Error, Root, overflow};

/// Merges the underfull pages on `path`, from the leaf upwards. All pages on the path must be private.
pub(super) fn rebalance<W: WritePages>(pages: &mut W, root: &mut Root, mut path: Path) -> Result<(), Error> {
    while let Some(step) = path.pop() {
        let Some(parent) = path.last() else { return lower_root(pages, root) };
        if Node::open(step.page, resident(pages, step.page))?.used() >= MERGE_BELOW {
            return Ok(());
        }
        let slot = parent.slot;
        let merged = (slot > 0 && merge(pages, &path, slot - 1)?) || merge(pages, &path, slot)?;
        if !merged {
            return Ok(());
        }
    }
    Ok(())
}

/// Replaces a root that has a single child with that child, repeatedly, and frees a root leaf that is empty.
fn lower_root<W: WritePages>(pages: &mut W, root: &mut Root) -> Result<(), Error> {
    // Only the old root is certain to be in memory. If the new root is not, it stays even if it has only one
    // child.
    while let Ok(page) = pages.page(root.page) {
        let node = Node::open(root.page, page)?;
        let below = match (node.is_leaf(), node.count()) {
            (true, 0) => Root::EMPTY,
            (false, 1) => Root { page: node.child(0)?.page, height: root.height - 1, ..*root },
            _ => return Ok(()),
        };
        pages.retire(root.page);
        *root = below;
        if root.height == 0 {
            return Ok(());
        }
    }
    Ok(())
}

/// Merges children `left` and `left + 1` of the last page on `path`, and returns whether it did.
///
/// Both children must exist, be in memory, and fit in one page.
fn merge<W: WritePages>(pages: &mut W, path: &Path, left: usize) -> Result<bool, Error> {
    match plan_merge(pages, path, left) {
        Err(Error::Miss(_)) | Ok(None) => Ok(false),
        Err(corrupt) => Err(corrupt),
        Ok(Some(plan)) => {
            let parent = path[path.len() - 1].page;
            let page_no = make_private(pages, plan.left.page);
            plan.items.write(0..plan.items.count(), plan.kind, pages.page_mut(page_no));
            pages.retire(plan.right.page);
            plan.retired_pages.into_iter().for_each(|page_no| pages.retire(page_no));
            let child = Child { page: page_no, live: plan.left.live.wrapping_add(plan.right.live) };
            let page = pages.page_mut(parent);
            node::set_payload(page, left, Payload::of_child(&child.encode()));
            node::remove(page, left + 1, plan.separator_size);
            Ok(true)
        }
    }
}

/// The plan for merging two sibling pages.
struct Merge {
    left: Child,
    right: Child,
    items: Items,
    kind: u8,
    /// Size of the separator entry that is removed from the parent, in bytes.
    separator_size: usize,
    /// The overflow pages of the separator's tail. They are freed when leaves merge; inner pages take the
    /// separator over.
    retired_pages: Vec<PageNo>,
}

/// Reads everything that merging children `at` and `at + 1` needs, without changing a page. Returns `None` if
/// they cannot be merged.
fn plan_merge<R: ReadPages>(pages: &R, path: &Path, at: usize) -> Result<Option<Merge>, Error> {
    let parent = open(pages, path[path.len() - 1].page, false)?;
    if at + 1 >= parent.count() {
        return Ok(None);
    }
    let (left, right) = (parent.child(at)?, parent.child(at + 1)?);
    if left.page == right.page || path.iter().any(|step| [left.page, right.page].contains(&step.page)) {
        return Err(Error::Corrupt { page: left.page, reason: DUPLICATE_REFERENCE });
    }
    let left_node = Node::open(left.page, pages.page(left.page)?)?;
    let right_node = open(pages, right.page, left_node.is_leaf())?;
    if left_node.used() + right_node.used() + MERGE_SPARE > CAPACITY {
        return Ok(None);
    }
    let separator = parent.entry(at + 1)?;
    let mut stem = Vec::new();
    parent.stem(at + 1, &mut stem)?;
    let mut items = Items::of(&left_node)?;
    items.append(&right_node, Some(NewKey { stem: &stem, tail: separator.tail }))?;
    let kind = if left_node.is_leaf() { LEAF } else { INNER };
    if !items.fits(kind, MERGE_SPARE) {
        return Ok(None);
    }
    let mut retired_pages = Vec::new();
    if let (true, Some(chain)) = (left_node.is_leaf(), separator.tail) {
        overflow::collect(pages, chain, &mut retired_pages)?;
    }
    Ok(Some(Merge { left, right, items, kind, separator_size: separator.size(), retired_pages }))
}

/// A page that uses fewer bytes than this is merged with a sibling if possible.
const MERGE_BELOW: usize = CAPACITY / 4;
/// Bytes that a merged page must have free for later insertions.
const MERGE_SPARE: usize = CAPACITY / 8;
