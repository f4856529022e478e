//! Inserts, updates and removes entries, copying pages on write.
//!
//! Each operation has two phases. The read phase descends the tree, plans the edit, and reads every page that
//! the edit needs. Only this phase can return [`Error::Miss`], so nothing has changed at that point and the
//! caller can simply retry. The write phase then modifies pages. It reads only pages that the read phase has
//! seen, and those stay in memory until the operation returns. Either phase can return [`Error::Corrupt`],
//! after which the batch must be abandoned.
//!
//! A removal finishes by merging pages that have become underfull; see `merge`.

use storage::pager::page::{Page, PageNo, ReadPages, WritePages};

use super::layout::{
    CHAIN, Chain, Child, INNER, LEAF, SLOT, VALUE_INLINE_MAX, common_prefix_len, stem, tail,
};
use super::node::{self, NewKey, Node, Payload};
use super::read::{Path, PathStep, descend, open};
use super::{Error, Root, items::Items, merge, overflow};

/// The kind of entry that a key had before it was written or removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PreviousEntry {
    /// The key had no entry.
    Absent,
    /// The key had an entry that was not live, such as a tombstone or a metadata row.
    NotLive,
    /// The key had a live entry.
    Live,
}

impl PreviousEntry {
    fn of(live: bool) -> PreviousEntry {
        if live { PreviousEntry::Live } else { PreviousEntry::NotLive }
    }
}

/// The planned change to the leaf.
enum Edit {
    /// The new payload has the same length as the old one and overwrites it in place.
    Overwrite,
    /// The entry is removed and inserted again in the same page. `old_size` is the size of the old entry.
    Replace { old_size: usize, tail: Option<Chain> },
    /// The new entry fits in the page's free space.
    Insert,
    /// The entry fits once the page is rewritten, which drops garbage and recomputes the prefix.
    Rewrite(Items),
    /// The entry does not fit, so the leaf is split before entry `cut`.
    Split { items: Items, cut: usize, separator: Vec<u8> },
}

/// Stores `value` under the tree key `key`, and updates `root`. `live` says whether the entry counts as a
/// live key.
///
/// # Errors
///
/// Returns [`Error::Miss`] if a page must be loaded first, or [`Error::Corrupt`] if one is invalid.
///
/// # Panics
///
/// May panic if the key or the value is longer than [`CHAIN_MAX`](super::layout::CHAIN_MAX).
pub(super) fn put<W: WritePages>(
    pages: &mut W,
    root: &mut Root,
    key: &[u8],
    value: &[u8],
    live: bool,
) -> Result<PreviousEntry, Error> {
    let (mut path, found) = descend(pages, root, key)?;
    put_at(pages, root, (&mut path, found), key, value, live)
}

/// Works like [`put`], given the result of [`descend`] for `key`. The tree must not have changed since.
pub(super) fn put_at<W: WritePages>(
    pages: &mut W,
    root: &mut Root,
    (path, found): (&mut Path, bool),
    key: &[u8],
    value: &[u8],
    live: bool,
) -> Result<PreviousEntry, Error> {
    let chained = value.len() > VALUE_INLINE_MAX;
    // Plan with a placeholder for the overflow chain, because pages may be allocated only in the write phase.
    let planned = Payload { bytes: if chained { &[0; CHAIN] } else { value }, live, chained };
    if root.height == 0 {
        create_root(pages, root);
        path.push(PathStep { page: root.page, slot: 0 })?;
    }
    let step = path[path.len() - 1];
    let leaf = open(pages, step.page, true)?;
    let old = if found { Some(leaf.entry(step.slot)?) } else { None };
    let before = old.map_or(PreviousEntry::Absent, |old| PreviousEntry::of(old.payload.live));
    let mut retired_pages = Vec::new();
    if let Some(chain) = old.map_or(Ok(None), |old| old.payload.chain(step.page))? {
        overflow::collect(pages, chain, &mut retired_pages)?;
    }
    let edit = plan(pages, step, &leaf, found, key, planned)?;

    // The write phase starts here. `delta` is the change in live keys: 1, 0, or -1 in wrapping arithmetic.
    let delta = u64::from(live).wrapping_sub(u64::from(before == PreviousEntry::Live));
    make_path_private(pages, root, path, delta)?;
    root.entries += u64::from(!found);
    retired_pages.into_iter().for_each(|page_no| pages.retire(page_no));
    let chain = chained.then(|| overflow::store(pages, value).encode());
    let payload = Payload { bytes: chain.as_ref().map_or(value, |chain| chain), ..planned };
    let tail = if found { None } else { tail(key).map(|tail| overflow::store(pages, tail)) };
    apply_edit(pages, root, path, edit, NewKey { stem: stem(key), tail }, payload)?;
    Ok(before)
}

/// Creates the first leaf of an empty tree.
fn create_root<W: WritePages>(pages: &mut W, root: &mut Root) {
    let page_no = pages.allocate();
    node::init(pages.page_mut(page_no), LEAF, &[]);
    *root = Root { page: page_no, height: 1, live: 0, entries: 0 };
}

/// Chooses the cheapest edit that stores `payload` under `key` at `step`. `found` says whether the key
/// already exists.
fn plan<R: ReadPages>(
    pages: &R,
    step: PathStep,
    leaf: &Node<'_>,
    found: bool,
    key: &[u8],
    payload: Payload<'_>,
) -> Result<Edit, Error> {
    let new = node::new_key(key);
    let size = node::size(new.stem.len(), leaf.prefix().len(), new.tail.is_some(), payload.bytes.len());
    if found {
        let old = leaf.entry(step.slot)?;
        if old.payload.bytes.len() == payload.bytes.len() {
            return Ok(Edit::Overwrite);
        }
        if leaf.gap() + SLOT >= size {
            return Ok(Edit::Replace { old_size: old.size(), tail: old.tail });
        }
    } else if leaf.gap() >= size && key.starts_with(leaf.prefix()) {
        return Ok(Edit::Insert);
    }
    let mut items = Items::of(leaf)?;
    if found {
        items.set_payload(step.slot, payload);
    } else {
        items.insert(step.slot, new, payload);
    }
    if items.fits(LEAF, 0) {
        return Ok(Edit::Rewrite(items));
    }
    let corrupt = |reason| Error::Corrupt { page: step.page, reason };
    let cut = items.split_point(LEAF, step.slot).ok_or_else(|| corrupt(OVERFULL))?;
    let separator = {
        let new_at = (!found).then_some(step.slot);
        let left = whole_key(pages, &items, cut - 1, new_at, key)?;
        let right = whole_key(pages, &items, cut, new_at, key)?;
        let len = common_prefix_len(&left, &right) + 1;
        right.get(..len).ok_or_else(|| corrupt("keys are not in order"))?.to_vec()
    };
    Ok(Edit::Split { items, cut, separator })
}

/// Returns the full key of entry `i`. The entry at `new_at` has no overflow pages yet, so its key is taken
/// from `new`.
fn whole_key<R: ReadPages>(
    pages: &R,
    items: &Items,
    i: usize,
    new_at: Option<usize>,
    new: &[u8],
) -> Result<Vec<u8>, Error> {
    if new_at == Some(i) {
        return Ok(new.to_vec());
    }
    let NewKey { stem, tail } = items.key(i);
    let mut key = stem.to_vec();
    if let Some(chain) = tail {
        overflow::read(pages, chain, &mut key)?;
    }
    Ok(key)
}

/// Applies a planned edit to the leaf at the end of `path`. All pages on the path must be private.
fn apply_edit<W: WritePages>(
    pages: &mut W,
    root: &mut Root,
    path: &Path,
    edit: Edit,
    key: NewKey<'_>,
    payload: Payload<'_>,
) -> Result<(), Error> {
    let PathStep { page: page_no, slot } = path[path.len() - 1];
    let finish = |items: &mut Items| {
        items.set_payload(slot, payload);
        if let Some(tail) = key.tail {
            items.set_tail(slot, tail);
        }
    };
    match edit {
        Edit::Overwrite => node::set_payload(pages.page_mut(page_no), slot, payload),
        Edit::Replace { old_size, tail } => {
            node::remove(pages.page_mut(page_no), slot, old_size);
            node::insert(pages.page_mut(page_no), slot, NewKey { tail, ..key }, payload);
        }
        Edit::Insert => node::insert(pages.page_mut(page_no), slot, key, payload),
        Edit::Rewrite(mut items) => {
            finish(&mut items);
            items.write(0..items.count(), LEAF, pages.page_mut(page_no));
        }
        Edit::Split { mut items, cut, separator } => {
            finish(&mut items);
            let tail = tail(&separator).map(|tail| overflow::store(pages, tail));
            let separator = NewKey { stem: stem(&separator), tail };
            split(pages, root, *path, &items, cut, separator)?;
        }
    }
    Ok(())
}

/// Splits `items` at `cut` between the last page of `path` and a new right sibling, and adds the sibling to
/// the parent.
fn split<W: WritePages>(
    pages: &mut W,
    root: &mut Root,
    mut path: Path,
    items: &Items,
    cut: usize,
    separator: NewKey<'_>,
) -> Result<(), Error> {
    let PathStep { page: left, .. } = path.pop().expect("a split page is on its path");
    let kind = if path.len() + 1 == root.height as usize { LEAF } else { INNER };
    let right = pages.allocate();
    let count = items.count();
    items.write(0..cut, kind, pages.page_mut(left));
    items.write(cut..count, kind, pages.page_mut(right));
    let left = Child { page: left, live: items.live(0..cut, kind) };
    let right = Child { page: right, live: items.live(cut..count, kind) };
    add_child(pages, root, path, left, separator, right)
}

/// Updates `left` and inserts `right` after it in the last page of `path`, splitting that page if needed.
///
/// If `path` is empty, creates a new root with the two children.
fn add_child<W: WritePages>(
    pages: &mut W,
    root: &mut Root,
    path: Path,
    left: Child,
    separator: NewKey<'_>,
    right: Child,
) -> Result<(), Error> {
    let (left, right) = (left.encode(), right.encode());
    let (left, right) = (Payload::of_child(&left), Payload::of_child(&right));
    let Some(&PathStep { page: page_no, slot }) = path.last() else {
        let page_no = pages.allocate();
        let page = pages.page_mut(page_no);
        node::init(page, INNER, &[]);
        node::insert(page, 0, NewKey { stem: &[], tail: None }, left);
        node::insert(page, 1, separator, right);
        *root = Root { page: page_no, height: root.height + 1, ..*root };
        return Ok(());
    };
    node::set_payload(pages.page_mut(page_no), slot, left);
    let parent = open(pages, page_no, false)?;
    let size =
        node::size(separator.stem.len(), parent.prefix().len(), separator.tail.is_some(), right.bytes.len());
    if parent.gap() >= size && separator.stem.starts_with(parent.prefix()) {
        node::insert(pages.page_mut(page_no), slot + 1, separator, right);
        return Ok(());
    }
    let mut items = Items::of(&parent)?;
    items.insert(slot + 1, separator, right);
    if items.fits(INNER, 0) {
        items.write(0..items.count(), INNER, pages.page_mut(page_no));
        return Ok(());
    }
    // The separator at the split point moves up to the parent. In the right page, its entry gets the empty
    // separator of slot 0.
    let cut = items.split_point(INNER, slot + 1).ok_or(Error::Corrupt { page: page_no, reason: OVERFULL })?;
    split(pages, root, path, &items, cut, items.key(cut))
}

/// Removes the entry of the tree key `key`, if there is one, and updates `root`.
///
/// # Errors
///
/// Returns [`Error::Miss`] if a page must be loaded first, or [`Error::Corrupt`] if one is invalid.
pub(super) fn remove<W: WritePages>(
    pages: &mut W,
    root: &mut Root,
    key: &[u8],
) -> Result<PreviousEntry, Error> {
    let (mut path, found) = descend(pages, root, key)?;
    if !found {
        return Ok(PreviousEntry::Absent);
    }
    let step = path[path.len() - 1];
    let entry = open(pages, step.page, true)?.entry(step.slot)?;
    let (size, live) = (entry.size(), entry.payload.live);
    let mut retired_pages = Vec::new();
    for chain in [entry.tail, entry.payload.chain(step.page)?].into_iter().flatten() {
        overflow::collect(pages, chain, &mut retired_pages)?;
    }

    // The write phase starts here.
    make_path_private(pages, root, &mut path, 0u64.wrapping_sub(live.into()))?;
    root.entries = root.entries.saturating_sub(1);
    retired_pages.into_iter().for_each(|page_no| pages.retire(page_no));
    node::remove(pages.page_mut(path[path.len() - 1].page), step.slot, size);
    merge::rebalance(pages, root, path)?;
    Ok(PreviousEntry::of(live))
}

/// Makes every page on `path` private, and adds `delta` to the live counts of the root and of each child
/// pointer on the path.
fn make_path_private<W: WritePages>(
    pages: &mut W,
    root: &mut Root,
    path: &mut Path,
    delta: u64,
) -> Result<(), Error> {
    root.live = root.live.wrapping_add(delta);
    for depth in 0..path.len() {
        let old = path[depth].page;
        let new = make_private(pages, old);
        path[depth].page = new;
        if depth == 0 {
            root.page = new;
        } else if new != old || delta != 0 {
            let PathStep { page: parent, slot } = path[depth - 1];
            let child = open(pages, parent, false)?.child(slot)?;
            let child = Child { page: new, live: child.live.wrapping_add(delta) };
            node::set_payload(pages.page_mut(parent), slot, Payload::of_child(&child.encode()));
        }
    }
    Ok(())
}

/// Returns `page_no` if the page is private. Otherwise copies it to a new private page, retires it, and
/// returns the copy.
pub(super) fn make_private<W: WritePages>(pages: &mut W, page_no: PageNo) -> PageNo {
    if pages.is_private(page_no) {
        return page_no;
    }
    let new = pages.allocate_copy(page_no);
    pages.retire(page_no);
    new
}

/// Returns a page that the read phase has already accessed, and that therefore must be in memory.
pub(super) fn resident<R: ReadPages>(pages: &R, page_no: PageNo) -> &Page {
    match pages.page(page_no) {
        Ok(page) => page,
        Err(miss) => panic!("page {} was evicted during a tree operation", miss.page.0),
    }
}

const OVERFULL: &str = "the page's entries do not fit in two pages";
