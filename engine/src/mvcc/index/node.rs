//! Access to a single leaf or inner page: validation, search, and edits that do not move other entries.
//!
//! [`Node::open`] validates the page header, and [`Node::entry`] validates each entry whenever it is read. A
//! page with arbitrary contents therefore causes [`Error::Corrupt`] and never a panic. Edits that rearrange a
//! page are in `items`.

use std::cmp::Ordering;
use std::hint::black_box;

use storage::pager::CACHE_LINE;
use storage::pager::page::{PAGE_SIZE, Page, PageNo, ReadPages};

use super::Error;
use super::layout::{
    CAPACITY, CHAIN, CHAINED, CHILD, COUNT, Chain, Child, ENTRY_HEADER, FORMAT, FORMAT_VERSION, GARBAGE,
    HEAD, HEAP, INNER, KEY_INLINE_MAX, KIND, LEAF, LIVE, LONG, PREFIX, PREFIX_LEN, PREFIX_MAX, SLOT,
    STEM_LONG, head, set_u16, slot_at, stem, tail, u16_at,
};
use super::overflow;

/// A read-only view of a leaf or inner page whose header has been validated.
#[derive(Clone, Copy)]
pub(super) struct Node<'a> {
    page_no: PageNo,
    page: &'a Page,
    /// Offset of the lowest entry.
    heap: usize,
    slots: &'a [[u8; SLOT]],
    prefix: &'a [u8],
}

/// One decoded entry, which borrows from its page.
#[derive(Clone, Copy)]
pub(super) struct Entry<'a> {
    head: [u8; HEAD],
    /// Number of key bytes after the prefix that are stored in the page, including the head.
    suffix_len: usize,
    /// The key bytes in the page that follow the head.
    rest: &'a [u8],
    pub tail: Option<Chain>,
    pub payload: Payload<'a>,
}

/// The data stored under a key: a value in a leaf, or a child pointer in an inner page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Payload<'a> {
    pub bytes: &'a [u8],
    /// Whether the entry counts as a live key, which a tombstone does not.
    pub live: bool,
    /// Whether `bytes` is an encoded [`Chain`] that refers to the actual value.
    pub chained: bool,
}

impl Payload<'_> {
    pub(super) fn of_child(bytes: &[u8; CHILD]) -> Payload<'_> {
        Payload { bytes, live: false, chained: false }
    }

    /// Returns the overflow chain that holds the value, or `None` if the value is inline.
    pub(super) fn chain(&self, page: PageNo) -> Result<Option<Chain>, Error> {
        match self.bytes.try_into() {
            _ if !self.chained => Ok(None),
            Ok(chain) => Ok(Some(Chain::decode(chain))),
            Err(_) => Err(Error::Corrupt { page, reason: "an overflow reference has the wrong length" }),
        }
    }
}

impl<'a> Node<'a> {
    #[inline]
    pub(super) fn open(page_no: PageNo, page: &'a Page) -> Result<Node<'a>, Error> {
        let corrupt = |reason| Err(Error::Corrupt { page: page_no, reason });
        if page[FORMAT] != FORMAT_VERSION || !matches!(page[KIND], LEAF | INNER) {
            return corrupt("not a leaf or inner page of a known format");
        }
        let prefix_len = u16_at(page, PREFIX_LEN);
        if prefix_len > PREFIX_MAX {
            return corrupt("the prefix is too long");
        }
        let (heap, count) = (u16_at(page, HEAP), u16_at(page, COUNT));
        let Some(slots) = page.get(PREFIX + prefix_len..PREFIX + prefix_len + count * SLOT) else {
            return corrupt("the slots extend past the end of the page");
        };
        if PREFIX + prefix_len + slots.len() > heap || heap > PAGE_SIZE {
            return corrupt("slots and entries overlap");
        }
        if page[KIND] == INNER && count == 0 {
            return corrupt("an inner page has no child");
        }
        let prefix = &page[PREFIX..PREFIX + prefix_len];
        Ok(Node { page_no, page, heap, slots: slots.as_chunks().0, prefix })
    }

    pub(super) fn is_leaf(&self) -> bool {
        self.page[KIND] == LEAF
    }

    pub(super) fn count(&self) -> usize {
        self.slots.len()
    }

    pub(super) fn prefix(&self) -> &'a [u8] {
        self.prefix
    }

    fn corrupt(&self, reason: &'static str) -> Error {
        Error::Corrupt { page: self.page_no, reason }
    }

    /// Returns the size of the contiguous free space between the slots and the entries, in bytes.
    pub(super) fn gap(&self) -> usize {
        self.heap - PREFIX - self.prefix.len() - self.slots.len() * SLOT
    }

    /// Returns the bytes used by the prefix, the slots and the entries, not counting removed entries.
    pub(super) fn used(&self) -> usize {
        CAPACITY.saturating_sub(self.gap() + u16_at(self.page, GARBAGE))
    }

    /// Decodes the entry in slot `i`, which must be less than [`Node::count`].
    #[inline(always)]
    pub(super) fn entry(&self, i: usize) -> Result<Entry<'a>, Error> {
        self.decode(&self.slots[i])
            .ok_or_else(|| self.corrupt("an entry extends outside the entry area of its page"))
    }

    // Inlining lets a search decode only the fields that it compares, which saves a third of its time.
    #[inline(always)]
    fn decode(&self, slot: &[u8; SLOT]) -> Option<Entry<'a>> {
        let [h0, h1, h2, h3, offset @ ..] = *slot;
        let at = usize::from(u16::from_le_bytes(offset));
        // In-place edits rely on this check that no entry overlaps the header or the slots.
        let body = if at < self.heap { None } else { self.page.get(at..) }?;
        let (&[k0, k1, p0, p1], body) = body.split_first_chunk::<ENTRY_HEADER>()?;
        let (key, payload) = (u16::from_le_bytes([k0, k1]), u16::from_le_bytes([p0, p1]));
        let suffix_len = usize::from(key & !LONG);
        if suffix_len > KEY_INLINE_MAX {
            return None;
        }
        let (bytes, body) = body.split_at_checked(usize::from(payload & !(LIVE | CHAINED)))?;
        let (tail, body) = match key & LONG {
            0 => (None, body),
            _ => body.split_first_chunk::<CHAIN>().map(|(chain, body)| (Some(Chain::decode(chain)), body))?,
        };
        let rest = body.get(..suffix_len.saturating_sub(HEAD))?;
        let payload = Payload { bytes, live: payload & LIVE != 0, chained: payload & CHAINED != 0 };
        Some(Entry { head: [h0, h1, h2, h3], suffix_len, rest, tail, payload })
    }

    /// Decodes the child pointer in slot `i` of an inner page.
    pub(super) fn child(&self, i: usize) -> Result<Child, Error> {
        let payload = self.entry(i)?.payload;
        let bytes =
            payload.bytes.try_into().map_err(|_| self.corrupt("an inner entry is not a child pointer"))?;
        Ok(Child::decode(bytes))
    }

    /// Finds `key` as a binary search does: the inner `Ok` holds its slot, and the inner `Err` the slot where
    /// it would be inserted.
    ///
    /// In an inner page the result is never slot 0, whose separator sorts before every key.
    pub(super) fn search<R: ReadPages>(&self, pages: &R, key: &[u8]) -> Result<Result<usize, usize>, Error> {
        let first = usize::from(!self.is_leaf());
        let Some(suffix) = key.strip_prefix(self.prefix) else {
            return Ok(Err(if key < self.prefix { first } else { self.count() }));
        };
        let target = u32::from_be_bytes(head(suffix));
        let head_of = |slot: &[u8; SLOT]| u32::from_be_bytes([slot[0], slot[1], slot[2], slot[3]]);
        // Prefetch: read one slot in each cache line, so that the lines load in parallel rather than one per
        // step of the binary search.
        black_box(self.slots.iter().step_by(CACHE_LINE / SLOT).fold(0, |all, slot| all | slot[0]));
        let mut low = first + self.slots[first..].partition_point(|slot| head_of(slot) < target);
        let mut high = low;
        // Usually at most one entry has this head. Many can share it if the page spans two groups of keys and
        // so has a short prefix.
        if self.slots.get(low).is_some_and(|slot| head_of(slot) == target) {
            high += self.slots[low..].partition_point(|slot| head_of(slot) == target);
        }
        while low < high {
            let middle = low.midpoint(high);
            match self.entry(middle)?.compare(pages, suffix, key)? {
                Ordering::Less => low = middle + 1,
                Ordering::Equal => return Ok(Ok(middle)),
                Ordering::Greater => high = middle,
            }
        }
        Ok(Err(low))
    }

    /// Returns the slot of the child whose subtree would contain `key`. The node must be an inner page.
    pub(super) fn route<R: ReadPages>(&self, pages: &R, key: &[u8]) -> Result<usize, Error> {
        Ok(self.search(pages, key)?.unwrap_or_else(|insert_at| insert_at - 1))
    }

    /// Replaces the contents of `out` with the stem of the key in slot `i`.
    pub(super) fn stem(&self, i: usize, out: &mut Vec<u8>) -> Result<(), Error> {
        let entry = self.entry(i)?;
        out.clear();
        out.extend_from_slice(self.prefix);
        entry.append_suffix(out);
        Ok(())
    }

    /// Replaces the contents of `out` with the full key in slot `i`, reading its overflow pages if it has
    /// any.
    pub(super) fn key<R: ReadPages>(&self, pages: &R, i: usize, out: &mut Vec<u8>) -> Result<(), Error> {
        self.stem(i, out)?;
        match self.entry(i)?.tail {
            Some(tail) => overflow::read(pages, tail, out),
            None => Ok(()),
        }
    }

    /// Returns the number of live keys in the slots of `range`, or below them for an inner page.
    pub(super) fn live(&self, range: std::ops::Range<usize>) -> Result<u64, Error> {
        let mut sum = 0u64;
        for i in range {
            sum = sum.wrapping_add(if self.is_leaf() {
                self.entry(i)?.payload.live.into()
            } else {
                self.child(i)?.live
            });
        }
        Ok(sum)
    }
}

impl Entry<'_> {
    /// Appends to `out` the key bytes after the prefix that are stored in the page.
    pub(super) fn append_suffix(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.head[..self.suffix_len.min(HEAD)]);
        out.extend_from_slice(self.rest);
    }

    /// Returns the length of the key without the page's prefix, in bytes.
    pub(super) fn len_after_prefix(&self) -> usize {
        self.suffix_len + self.tail.map_or(0, |tail| tail.len as usize)
    }

    /// Returns the size of the entry including its slot, in bytes.
    pub(super) fn size(&self) -> usize {
        let tail = if self.tail.is_some() { CHAIN } else { 0 };
        SLOT + ENTRY_HEADER + self.payload.bytes.len() + tail + self.rest.len()
    }

    /// Compares the entry's key with `key`, which has the same head. `suffix` is `key` without the page's
    /// prefix.
    #[inline(always)]
    fn compare<R: ReadPages>(&self, pages: &R, suffix: &[u8], key: &[u8]) -> Result<Ordering, Error> {
        let in_page = match self.tail {
            None => suffix,
            Some(_) => &suffix[..suffix.len().min(self.suffix_len)],
        };
        // Heads are padded with zeroes, so the length is needed to distinguish "a" from "a\0".
        let order = self.rest.cmp(in_page.get(HEAD..).unwrap_or_default());
        let order = order.then(self.suffix_len.cmp(&in_page.len()));
        match self.tail {
            Some(chain) if order.is_eq() => overflow::compare(pages, chain, &key[key.len().min(STEM_LONG)..]),
            _ => Ok(order),
        }
    }
}

/// A key to be stored in a page: its stem, and the overflow chain of its tail if it has one.
#[derive(Clone, Copy)]
pub(super) struct NewKey<'a> {
    pub stem: &'a [u8],
    pub tail: Option<Chain>,
}

/// Initializes `page` as an empty page of this kind with the given key prefix.
pub(super) fn init(page: &mut Page, kind: u8, prefix: &[u8]) {
    page[KIND] = kind;
    page[FORMAT] = FORMAT_VERSION;
    page[PREFIX_LEN + 2..PREFIX].fill(0);
    page[PREFIX..PREFIX + prefix.len()].copy_from_slice(prefix);
    set_u16(page, COUNT, 0);
    set_u16(page, HEAP, PAGE_SIZE);
    set_u16(page, GARBAGE, 0);
    set_u16(page, PREFIX_LEN, prefix.len());
}

/// Returns the size of an entry including its slot, in a page whose prefix has `prefix_len` bytes.
pub(super) fn size(stem_len: usize, prefix_len: usize, has_tail: bool, payload_len: usize) -> usize {
    let rest = stem_len.saturating_sub(prefix_len + HEAD);
    SLOT + ENTRY_HEADER + payload_len + if has_tail { CHAIN } else { 0 } + rest
}

/// Inserts an entry at slot `i`. The page must have enough contiguous free space, and the key must start with
/// its prefix.
pub(super) fn insert(page: &mut Page, i: usize, key: NewKey<'_>, payload: Payload<'_>) {
    let (count, heap, prefix) = (u16_at(page, COUNT), u16_at(page, HEAP), u16_at(page, PREFIX_LEN));
    let suffix = key.stem.get(prefix..).unwrap_or_default();
    let rest = suffix.get(HEAD..).unwrap_or_default();
    let at = heap + SLOT - size(key.stem.len(), prefix, key.tail.is_some(), payload.bytes.len());

    let mut fields = [0; ENTRY_HEADER];
    let long = if key.tail.is_some() { LONG } else { 0 };
    fields[..2].copy_from_slice(&(suffix.len() as u16 | long).to_le_bytes());
    fields[2..].copy_from_slice(&payload_word(payload).to_le_bytes());
    let chain = key.tail.map(Chain::encode);
    let mut end = at;
    for part in [&fields[..], payload.bytes, chain.as_ref().map_or(&[][..], |chain| chain), rest] {
        page[end..end + part.len()].copy_from_slice(part);
        end += part.len();
    }

    let (slot, end) = (slot_at(page, i), slot_at(page, count));
    page.copy_within(slot..end, slot + SLOT);
    page[slot..slot + HEAD].copy_from_slice(&head(suffix));
    set_u16(page, slot + HEAD, at);
    set_u16(page, HEAP, at);
    set_u16(page, COUNT, count + 1);
}

/// Removes slot `i`. `size` is the entry's [`Entry::size`]; its bytes count as garbage until the page is
/// rewritten.
pub(super) fn remove(page: &mut Page, i: usize, size: usize) {
    let count = u16_at(page, COUNT);
    let (slot, end) = (slot_at(page, i), slot_at(page, count));
    page.copy_within(slot + SLOT..end, slot);
    set_u16(page, COUNT, count - 1);
    set_u16(page, GARBAGE, (u16_at(page, GARBAGE) + size - SLOT).min(PAGE_SIZE));
}

/// Overwrites the payload in slot `i` with one of the same length. The caller must have validated the entry.
pub(super) fn set_payload(page: &mut Page, i: usize, payload: Payload<'_>) {
    let at = u16_at(page, slot_at(page, i) + HEAD);
    page[at + 2..at + ENTRY_HEADER].copy_from_slice(&payload_word(payload).to_le_bytes());
    let at = at + ENTRY_HEADER;
    page[at..at + payload.bytes.len()].copy_from_slice(payload.bytes);
}

fn payload_word(payload: Payload<'_>) -> u16 {
    let flag = |set, bit| if set { bit } else { 0 };
    payload.bytes.len() as u16 | flag(payload.live, LIVE) | flag(payload.chained, CHAINED)
}

/// Splits `key` into stem and tail for planning an insertion. The tail's chain is a placeholder until its
/// pages are allocated.
pub(super) fn new_key(key: &[u8]) -> NewKey<'_> {
    let tail = tail(key).map(|tail| Chain { page: PageNo(0), len: tail.len() as u32 });
    NewKey { stem: stem(key), tail }
}
