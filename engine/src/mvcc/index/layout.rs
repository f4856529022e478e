//! The on-disk format of index pages, version 1. All integers are little-endian, except for the key heads.
//!
//! Leaves and inner pages are slotted pages. The slots grow upwards from the prefix, and the entries grow
//! downwards from the end of the page.
//!
//! ```text
//!    0 ┌──────────────────────────────────────────────┐
//!      │ pager header: checksum, number, birth        │
//!   16 ├──────┬────────┬───────────┬──────────────────┤
//!      │ kind │ format │ count u16 │ heap u16         │  heap: offset of the lowest entry
//!   22 ├──────┴────────┼───────────┼──────────────────┤
//!      │ garbage u16   │ prefix u16│ zero (6 bytes)   │  garbage: removed bytes; prefix: its length
//!   32 ├───────────────┴───────────┴──────────────────┤
//!      │ prefix: the common start of the page's keys  │  in the cache line that a search reads first
//!      ├──────────────────────────────────────────────┤ 32 + prefix
//!      │ slots: count × { head 4 B, offset u16 }      │  head: key bytes after the prefix, zero-padded,
//!      ├──────────────────────────────────────────────┤  big-endian so that it compares as a number
//!      │ free                                         │
//!      ├──────────────────────────────────────────────┤ heap
//!      │ entries                                      │
//! 4096 └──────────────────────────────────────────────┘
//!
//! entry ┌─────────┬─────────────┬─────────┬──────────────┬─────────────────────────────┐
//!       │ key u16 │ payload u16 │ payload │ [tail chain] │ key bytes after the head     │
//!       └─────────┴─────────────┴─────────┴──────────────┴─────────────────────────────┘
//! key      bits 0..15 in-page key length after the prefix (head included), bit 15 LONG: the key has a tail
//! payload  bits 0..14 its length, bit 14 CHAINED: it is a chain, bit 15 LIVE: counts as a live key
//!          leaf: the value;  inner: { child u32, live u64 }, where live counts the live keys below child
//! chain    { page u32, len u32 }: len bytes in a list of overflow pages
//!
//! overflow page, from byte 16: kind, format, len u16, next u32 (0 ends the list), len data bytes
//! ```
//!
//! - A key of at most `KEY_INLINE_MAX` bytes is stored entirely in its page. For a longer key, the page holds
//!   the first `STEM_LONG` bytes and overflow pages hold the rest. The part in the page is the key's *stem*,
//!   and the rest is its *tail*. The stem of a short key is the whole key.
//! - A page's prefix is the common prefix of its keys at the time the page was last rewritten, limited to
//!   `PREFIX_MAX` bytes. It is computed from the keys rather than from the *fences*, which are the separators
//!   in the ancestors that bound the page and are not stored in it. The reason is that the last page of an
//!   ascending load has no upper fence, and would get no prefix. As a consequence, a key may belong in a page
//!   without sharing its prefix. Such a key sorts before or after all others in the page. To insert it, the
//!   page is rewritten with a shorter prefix, or is split next to the key.
//! - A separator is the shortest key that is greater than every key to its left and not greater than any key
//!   to its right. The separator in slot 0 of an inner page is empty and sorts before every key.
//!
//! Version 1 is the only version so far. Every version keeps the kind and the format byte in place.

use storage::pager::page::{PAGE_HEADER, PAGE_SIZE, Page, PageNo};

/// The value of the format byte in every page.
pub(super) const FORMAT_VERSION: u8 = 1;

/// The kind byte of a leaf, which holds keys and values.
pub(super) const LEAF: u8 = 1;
/// The kind byte of an inner page, which holds separators and child pointers.
pub(super) const INNER: u8 = 2;
/// The kind byte of an overflow page, which holds part of a long key or value.
pub(super) const OVERFLOW: u8 = 3;

// Byte offsets of the header fields.
pub(super) const KIND: usize = PAGE_HEADER;
pub(super) const FORMAT: usize = KIND + 1;
pub(super) const COUNT: usize = FORMAT + 1;
pub(super) const HEAP: usize = COUNT + 2;
pub(super) const GARBAGE: usize = HEAP + 2;
pub(super) const PREFIX_LEN: usize = GARBAGE + 2;
/// Offset of the key prefix, which the slots follow.
pub(super) const PREFIX: usize = PREFIX_LEN + 2 + 6;

// Byte offsets of the fields of an overflow page.
pub(super) const CHUNK_LEN: usize = FORMAT + 1;
pub(super) const CHUNK_NEXT: usize = CHUNK_LEN + 2;
pub(super) const CHUNK_DATA: usize = CHUNK_NEXT + 4;

/// Size of a slot, in bytes.
pub(super) const SLOT: usize = HEAD + 2;
/// Number of key bytes that are stored in a slot.
pub(super) const HEAD: usize = 4;
/// Size of the two length fields that precede an entry's payload, in bytes.
pub(super) const ENTRY_HEADER: usize = 4;
/// Size of an encoded [`Chain`], in bytes.
pub(super) const CHAIN: usize = 8;
/// Size of an encoded [`Child`], in bytes.
pub(super) const CHILD: usize = 12;

/// The bit in an entry's key length that says that the key has a tail in overflow pages.
pub(super) const LONG: u16 = 1 << 15;
/// The bit in an entry's payload length that says that the key is live.
pub(super) const LIVE: u16 = 1 << 15;
/// The bit in an entry's payload length that says that the payload is a reference to an overflow chain.
pub(super) const CHAINED: u16 = 1 << 14;

/// Bytes that a leaf or inner page has for its prefix, slots and entries.
pub(super) const CAPACITY: usize = PAGE_SIZE - PREFIX;
/// Bytes of data that an overflow page holds.
pub(super) const CHUNK: usize = PAGE_SIZE - CHUNK_DATA;

/// Maximum length of a key that is stored entirely in its page, in bytes.
pub(crate) const KEY_INLINE_MAX: usize = 1024;
/// Number of bytes that the page holds of a key longer than [`KEY_INLINE_MAX`].
pub(super) const STEM_LONG: usize = 256;
/// Maximum length of a page's prefix, in bytes.
pub(super) const PREFIX_MAX: usize = STEM_LONG - HEAD;
/// Maximum length of a value that is stored in its leaf, in bytes.
pub(crate) const VALUE_INLINE_MAX: usize = 256;
/// Maximum length of a key or value, in bytes. It exceeds the size of any request. Callers must enforce it.
pub const CHAIN_MAX: usize = 64 << 20;
/// Maximum number of levels. Even at the minimum fan-out of 3, this is more than the 32-bit page numbers can
/// fill.
pub(super) const HEIGHT_MAX: usize = 24;

/// Size of the largest possible entry including its slot, in bytes.
pub(super) const ENTRY_MAX: usize = SLOT + ENTRY_HEADER + VALUE_INLINE_MAX + KEY_INLINE_MAX;

const _: () = assert!(PREFIX == 32 && SLOT == 6 && CHUNK_DATA == 24);
// After the prefix, a long key's stem always fills the head. Heads can thus be compared without reading
// tails.
const _: () = assert!(STEM_LONG - PREFIX_MAX >= HEAD && STEM_LONG < KEY_INLINE_MAX);
// A page that overflows by one entry can always be split near the middle into two pages that fit.
const _: () = assert!(ENTRY_MAX + PREFIX_MAX <= CAPACITY / 2);
const _: () = assert!(KEY_INLINE_MAX < LONG as usize && VALUE_INLINE_MAX < CHAINED as usize);

/// A reference to `len` bytes that are stored in a linked list of overflow pages, starting at `page`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Chain {
    pub page: PageNo,
    pub len: u32,
}

impl Chain {
    pub(super) fn decode(bytes: &[u8; CHAIN]) -> Chain {
        let [a, b, c, d, e, f, g, h] = *bytes;
        Chain { page: PageNo(u32::from_le_bytes([a, b, c, d])), len: u32::from_le_bytes([e, f, g, h]) }
    }

    pub(super) fn encode(self) -> [u8; CHAIN] {
        let mut bytes = [0; CHAIN];
        bytes[..4].copy_from_slice(&self.page.0.to_le_bytes());
        bytes[4..].copy_from_slice(&self.len.to_le_bytes());
        bytes
    }
}

/// The payload of an inner entry: a child page and the number of live keys below it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Child {
    pub page: PageNo,
    pub live: u64,
}

impl Child {
    pub(super) fn decode(bytes: &[u8; CHILD]) -> Child {
        let [a, b, c, d, live @ ..] = *bytes;
        Child { page: PageNo(u32::from_le_bytes([a, b, c, d])), live: u64::from_le_bytes(live) }
    }

    pub(super) fn encode(self) -> [u8; CHILD] {
        let mut bytes = [0; CHILD];
        bytes[..4].copy_from_slice(&self.page.0.to_le_bytes());
        bytes[4..].copy_from_slice(&self.live.to_le_bytes());
        bytes
    }
}

/// Reads the 16-bit field at byte offset `at`.
pub(super) fn u16_at(page: &[u8; PAGE_SIZE], at: usize) -> usize {
    u16::from_le_bytes([page[at], page[at + 1]]).into()
}

/// Writes the 16-bit field at byte offset `at`.
pub(super) fn set_u16(page: &mut [u8; PAGE_SIZE], at: usize, value: usize) {
    let value = u16::try_from(value).expect("offsets and lengths within a page fit 16 bits");
    page[at..at + 2].copy_from_slice(&value.to_le_bytes());
}

/// Returns the byte offset of slot `i`.
pub(super) fn slot_at(page: &[u8; PAGE_SIZE], i: usize) -> usize {
    PREFIX + u16_at(page, PREFIX_LEN) + i * SLOT
}

/// Returns the part of `key` that is stored in its page.
pub(super) fn stem(key: &[u8]) -> &[u8] {
    if key.len() > KEY_INLINE_MAX { &key[..STEM_LONG] } else { key }
}

/// Returns the part of `key` that is stored in overflow pages, if any.
pub(super) fn tail(key: &[u8]) -> Option<&[u8]> {
    (key.len() > KEY_INLINE_MAX).then(|| &key[STEM_LONG..])
}

/// Returns the head that a slot stores for a key: the first bytes after the prefix, padded with zeroes.
pub(super) fn head(suffix: &[u8]) -> [u8; HEAD] {
    match suffix.first_chunk() {
        Some(head) => *head,
        None => {
            let mut head = [0; HEAD];
            head[..suffix.len()].copy_from_slice(suffix);
            head
        }
    }
}

/// Returns the length of the common prefix of `a` and `b`.
pub(crate) fn common_prefix_len(a: &[u8], b: &[u8]) -> usize {
    let words = a.as_chunks::<8>().0.iter().zip(b.as_chunks::<8>().0);
    let start = 8 * words.take_while(|(a, b)| a == b).count();
    start + a[start..].iter().zip(&b[start..]).take_while(|(a, b)| a == b).count()
}

/// Returns the format of an intact leaf or inner page, if this version cannot read it.
pub(crate) fn unsupported_format(page: &Page) -> Option<u8> {
    (matches!(page[KIND], LEAF | INNER) && page[FORMAT] != FORMAT_VERSION).then_some(page[FORMAT])
}
