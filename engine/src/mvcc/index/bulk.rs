//! Bulk loading: builds a tree from entries in ascending key order, as needed to install a snapshot.
//!
//! Each page is written once, from left to right, filled to nine tenths, and never read back. No operation
//! here can therefore have a cache miss, and the caller may publish the batch at any time to bound the number
//! of private pages.

use storage::pager::page::WritePages;

use super::Root;
use super::items::Items;
use super::layout::{CAPACITY, Chain, Child, INNER, LEAF, VALUE_INLINE_MAX, common_prefix_len, stem, tail};
use super::node::{NewKey, Payload};
use super::overflow;

/// Free space left in each page for later insertions, in bytes.
const FREE_BYTES: usize = CAPACITY / 10;

/// Builds a tree from sorted entries.
#[derive(Default)]
pub(crate) struct Builder {
    /// The entries of the leaf that is being filled, and the separator that precedes that leaf.
    leaf: OpenPage,
    separator: Separator,
    /// The key of the last entry that was added.
    last: Vec<u8>,
    /// The inner page that is being filled on each level, from the lowest level up.
    inners: Vec<OpenPage>,
    live: u64,
    entries: u64,
}

#[derive(Default)]
struct Separator {
    stem: Vec<u8>,
    tail: Option<Chain>,
}

impl Builder {
    /// Adds the next entry. `live` says whether it counts as a live key.
    ///
    /// # Panics
    ///
    /// Panics if `key` is not greater than the previous key, or if the key or the value is too long for an
    /// overflow chain.
    pub(crate) fn push<W: WritePages>(&mut self, pages: &mut W, key: &[u8], value: &[u8], live: bool) {
        let is_ascending = self.entries == 0 || self.last.as_slice() < key;
        assert!(is_ascending, "bulk load key {} is not greater than the previous key", key.escape_ascii());
        let chained = value.len() > VALUE_INLINE_MAX;
        let chain = chained.then(|| overflow::store(pages, value).encode());
        let payload = Payload { bytes: chain.as_ref().map_or(value, |chain| chain), live, chained };
        let new = NewKey { stem: stem(key), tail: tail(key).map(|tail| overflow::store(pages, tail)) };
        if let Some(full) = self.leaf.append(LEAF, new, payload) {
            let separator = &key[..common_prefix_len(&self.last, key) + 1];
            let tail = tail(separator).map(|tail| overflow::store(pages, tail));
            let next = Separator { stem: stem(separator).to_vec(), tail };
            let separator = std::mem::replace(&mut self.separator, next);
            let leaf = write(pages, &full, full.count() - 1, LEAF);
            self.add_child(pages, 0, separator, leaf);
        }
        self.last.clear();
        self.last.extend_from_slice(key);
        self.live += u64::from(live);
        self.entries += 1;
    }

    /// Writes the remaining pages and returns the root of the finished tree.
    pub(crate) fn finish<W: WritePages>(mut self, pages: &mut W) -> Root {
        if self.entries == 0 {
            return Root::EMPTY;
        }
        let leaf = write(pages, &self.leaf.items, self.leaf.items.count(), LEAF);
        let separator = std::mem::take(&mut self.separator);
        self.add_child(pages, 0, separator, leaf);
        let mut level = 0;
        loop {
            let inner = std::mem::take(&mut self.inners[level]).items;
            let top = level + 1 == self.inners.len();
            if let (true, 1, Some(child)) = (top, inner.count(), inner.child(0)) {
                let height = level as u32 + 1;
                return Root { page: child.page, height, live: self.live, entries: self.entries };
            }
            let child = write(pages, &inner, inner.count(), INNER);
            level += 1;
            self.add_child(pages, level, separator_of(&inner), child);
        }
    }

    /// Adds `child` to the inner page at `level`. If that page is full, writes it and adds it to the level
    /// above, and so on.
    fn add_child<W: WritePages>(
        &mut self,
        pages: &mut W,
        level: usize,
        mut separator: Separator,
        mut child: Child,
    ) {
        for level in level.. {
            if level == self.inners.len() {
                self.inners.push(OpenPage::default());
            }
            let key = NewKey { stem: &separator.stem, tail: separator.tail };
            let bytes = child.encode();
            match self.inners[level].append(INNER, key, Payload::of_child(&bytes)) {
                None => return,
                Some(full) => {
                    child = write(pages, &full, full.count() - 1, INNER);
                    separator = separator_of(&full);
                }
            }
        }
    }
}

/// A page that is being filled.
#[derive(Default)]
struct OpenPage {
    items: Items,
    /// The length of the common prefix of the keys, and the space that the entries need with that prefix.
    prefix_len: usize,
    used_bytes: usize,
}

impl OpenPage {
    /// Adds an entry.
    ///
    /// If the entry makes the page too full, the page is restarted with only that entry, and the old items are
    /// returned. They still end with the new entry, which the caller must leave out when it writes them.
    fn append(&mut self, kind: u8, key: NewKey<'_>, payload: Payload<'_>) -> Option<Items> {
        self.push(kind, key, payload);
        if self.items.count() == 1 || self.used_bytes + FREE_BYTES <= CAPACITY {
            return None;
        }
        let next = OpenPage { items: Items::with_capacity_of(&self.items), ..OpenPage::default() };
        let full = std::mem::replace(self, next);
        self.push(kind, key, payload);
        Some(full.items)
    }

    fn push(&mut self, kind: u8, key: NewKey<'_>, payload: Payload<'_>) {
        let position = self.items.count();
        self.items.insert(position, key, payload);
        let prefix_len = self.items.prefix(0..position + 1, kind).len();
        if prefix_len == self.prefix_len {
            self.used_bytes += self.items.size(position, prefix_len);
        } else {
            // The prefix affects the size of every entry.
            self.prefix_len = prefix_len;
            self.used_bytes = self.items.used(0..position + 1, kind);
        }
    }
}

fn write<W: WritePages>(pages: &mut W, items: &Items, count: usize, kind: u8) -> Child {
    let page = pages.allocate();
    items.write(0..count, kind, pages.page_mut(page));
    Child { page, live: items.live(0..count, kind) }
}

/// Returns the separator that precedes an inner page, which is the separator of its first child.
fn separator_of(items: &Items) -> Separator {
    let NewKey { stem, tail } = items.key(0);
    Separator { stem: stem.to_vec(), tail }
}
