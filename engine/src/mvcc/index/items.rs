//! An unpacked copy of the entries of B+tree pages, used to defragment, split and merge the index's pages.
//!
//! Defragmenting a page means rewriting it without the gaps that removed entries have left. It is unrelated
//! to etcd's `Defragment` call.

use std::ops::Range;

use storage::pager::page::Page;

use super::Error;
use super::layout::{CAPACITY, Chain, Child, INNER, PREFIX_MAX, common_prefix_len};
use super::node::{self, NewKey, Node, Payload};

/// Entries in key order, independent of any page.
///
/// Each entry holds its full stem, without prefix truncation, so a page that is written from them gets the
/// longest prefix that they allow.
#[derive(Default)]
pub(super) struct Items {
    bytes: Vec<u8>,
    list: Vec<Item>,
}

/// One entry. The ranges refer to `Items::bytes`.
#[derive(Clone)]
struct Item {
    stem: Range<usize>,
    /// The overflow pages that hold the rest of the key, if it is too long for the page.
    tail: Option<Chain>,
    /// The value in a leaf, or the encoded [`Child`] in an inner page.
    payload: Range<usize>,
    /// Whether the entry counts as a live key, which a tombstone does not. It is false in inner pages.
    live: bool,
    /// Whether the payload is an encoded [`Chain`] that refers to a value in overflow pages.
    chained: bool,
}

impl Items {
    /// Creates an empty list with memory for as many entries as `other` has.
    pub(super) fn with_capacity_of(other: &Items) -> Items {
        Items {
            bytes: Vec::with_capacity(other.bytes.capacity()),
            list: Vec::with_capacity(other.list.capacity()),
        }
    }

    /// Copies the entries of `node`.
    pub(super) fn of(node: &Node<'_>) -> Result<Items, Error> {
        let mut items = Items::default();
        // The entries take at most a page, plus one copy of the prefix each.
        items.bytes.reserve(CAPACITY + node.count() * node.prefix().len());
        items.list.reserve(node.count() + 1);
        items.append(node, None)?;
        Ok(items)
    }

    /// Appends the entries of `node`, which must be the next page to the right.
    ///
    /// For an inner page, `first` is the separator that precedes the page in its parent. It replaces the
    /// empty separator in slot 0, because that entry is no longer the first.
    pub(super) fn append(&mut self, node: &Node<'_>, first: Option<NewKey<'_>>) -> Result<(), Error> {
        for i in 0..node.count() {
            let entry = node.entry(i)?;
            let start = self.bytes.len();
            let tail = match first {
                Some(separator) if i == 0 && !node.is_leaf() => {
                    self.bytes.extend_from_slice(separator.stem);
                    separator.tail
                }
                // The separator in slot 0 is empty, and the page's prefix does not apply to it.
                None if i == 0 && !node.is_leaf() => None,
                _ => {
                    self.bytes.extend_from_slice(node.prefix());
                    entry.append_suffix(&mut self.bytes);
                    entry.tail
                }
            };
            let stem = start..self.bytes.len();
            let item = self.item_with(stem, tail, entry.payload);
            self.list.push(item);
        }
        Ok(())
    }

    fn item_with(&mut self, stem: Range<usize>, tail: Option<Chain>, payload: Payload<'_>) -> Item {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(payload.bytes);
        let range = start..self.bytes.len();
        Item { stem, tail, payload: range, live: payload.live, chained: payload.chained }
    }

    /// Inserts an entry at position `i`.
    pub(super) fn insert(&mut self, i: usize, key: NewKey<'_>, payload: Payload<'_>) {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(key.stem);
        let item = self.item_with(start..start + key.stem.len(), key.tail, payload);
        self.list.insert(i, item);
    }

    /// Replaces the payload of entry `i`.
    pub(super) fn set_payload(&mut self, i: usize, payload: Payload<'_>) {
        let Item { stem, tail, .. } = self.list[i].clone();
        self.list[i] = self.item_with(stem, tail, payload);
    }

    /// Sets the overflow chain that holds the tail of the key of entry `i`.
    pub(super) fn set_tail(&mut self, i: usize, tail: Chain) {
        self.list[i].tail = Some(tail);
    }

    pub(super) fn count(&self) -> usize {
        self.list.len()
    }

    pub(super) fn key(&self, i: usize) -> NewKey<'_> {
        NewKey { stem: &self.bytes[self.list[i].stem.clone()], tail: self.list[i].tail }
    }

    pub(super) fn payload(&self, i: usize) -> Payload<'_> {
        let Item { payload, live, chained, .. } = &self.list[i];
        Payload { bytes: &self.bytes[payload.clone()], live: *live, chained: *chained }
    }

    /// Returns the bytes of page capacity that the entries in `range` need in a page of this kind.
    pub(super) fn used(&self, range: Range<usize>, kind: u8) -> usize {
        let prefix_len = self.prefix(range.clone(), kind).len();
        prefix_len + range.map(|i| self.size(i, prefix_len)).sum::<usize>()
    }

    pub(super) fn size(&self, i: usize, prefix_len: usize) -> usize {
        let Item { stem, tail, payload, .. } = &self.list[i];
        node::size(stem.len(), prefix_len, tail.is_some(), payload.len())
    }

    /// Returns whether all entries fit in one page of this kind with at least `spare` bytes free.
    pub(super) fn fits(&self, kind: u8, spare: usize) -> bool {
        self.used(0..self.count(), kind) + spare <= CAPACITY
    }

    /// Returns the common prefix of the keys in `range`. The first separator of an inner page is not stored,
    /// so it is ignored.
    pub(super) fn prefix(&self, range: Range<usize>, kind: u8) -> &[u8] {
        let first = range.start + usize::from(kind == INNER);
        if first >= range.end {
            return &[];
        }
        let (first, last) = (self.key(first).stem, self.key(range.end - 1).stem);
        &first[..common_prefix_len(first, last).min(PREFIX_MAX)]
    }

    /// Chooses where to split entries that overflow a page of this kind, and returns how many go to the left
    /// page.
    ///
    /// `new` is the position of the entry that caused the overflow. The split is near the middle, or at nine
    /// tenths if that entry is the last, so that ascending inserts fill their pages. Returns `None` if no
    /// split makes both halves fit, which can only happen with a corrupt page.
    pub(super) fn split_point(&self, kind: u8, new: usize) -> Option<usize> {
        let (count, appended) = (self.count(), new + 1 == self.count());
        let prefix_len = self.prefix(0..count, kind).len();
        let total = (0..count).map(|i| self.size(i, prefix_len)).sum::<usize>();
        let target = if appended { total / 10 * 9 } else { total / 2 };
        let (mut left, mut cut) = (self.size(0, prefix_len), 1);
        while cut + 1 < count {
            let with = left + self.size(cut, prefix_len);
            if with.abs_diff(target) > left.abs_diff(target) {
                break;
            }
            left = with;
            cut += 1;
        }
        // If that split does not fit, the new entry has shortened the common prefix. It is then the first or
        // the last entry, and the others fit in a page without it.
        [cut, new.max(1)].into_iter().find(|&cut| {
            (1..count).contains(&cut)
                && self.used(0..cut, kind) <= CAPACITY
                && self.used(cut..count, kind) <= CAPACITY
        })
    }

    /// Overwrites `page` with a page of this kind that holds the entries in `range`. They must fit.
    pub(super) fn write(&self, range: Range<usize>, kind: u8, page: &mut Page) {
        let used = self.used(range.clone(), kind);
        assert!(used <= CAPACITY, "entries of {used} bytes do not fit in one page");
        node::init(page, kind, self.prefix(range.clone(), kind));
        for (slot, i) in range.enumerate() {
            let first = NewKey { stem: &[], tail: None };
            let key = if slot == 0 && kind == INNER { first } else { self.key(i) };
            node::insert(page, slot, key, self.payload(i));
        }
    }

    /// Decodes the payload of entry `i` as a child pointer.
    pub(super) fn child(&self, i: usize) -> Option<Child> {
        self.payload(i).bytes.try_into().ok().map(Child::decode)
    }

    /// Returns the number of live keys in the entries of `range`, or below them if `kind` is an inner page.
    pub(super) fn live(&self, range: Range<usize>, kind: u8) -> u64 {
        let live = |i| match self.child(i) {
            Some(child) if kind == INNER => child.live,
            _ => self.payload(i).live.into(),
        };
        range.map(live).fold(0, u64::wrapping_add)
    }
}
