//! The layout of bbolt's pages.
//!
//! ```text
//! page header                          leaf element                        branch element
//!  offset  size                         offset  size                        offset  size
//!       0     8  page id                     0     4  flags, 1: a bucket         0     4  key position
//!       8     2  flags                       4     4  key position               4     4  key length
//!      10     2  count of elements           8     4  key length                 8     8  child page id
//!      12     4  overflow page count        12     4  value length
//!
//! meta, after the header of pages 0 and 1                        value of a bucket
//!       0     4  magic ED0CDAED                                       0     8  page id of its root
//!       4     4  version, 2                                           8     8  sequence, 0
//!       8     4  page size
//!      12     4  flags, 0
//!      16     8  page id of the root bucket's root
//!      24     8  sequence, 0
//!      32     8  page id of the free list, all ones: not stored
//!      40     8  number of pages in the file
//!      48     8  transaction id
//!      56     8  FNV-1a of bytes 0..56
//! ```
//! Integers are little endian. The elements follow the page header, and the keys and values follow the
//! elements. A key's position is relative to the start of its element.

use storage::field::{u32_at, u64_at};

/// The page size in bytes of the files that Kontiki writes.
pub const PAGE_SIZE: usize = 4096;

/// The page sizes in bytes that are accepted when reading a file.
pub const PAGE_SIZES: [u64; 5] = [4 << 10, 8 << 10, 16 << 10, 32 << 10, 64 << 10];

/// The size of a page header in bytes.
pub const HEADER_LEN: usize = 8 + 2 + 2 + 4;

/// The size of a leaf or branch element in bytes.
pub const ELEMENT_LEN: usize = 16;

/// The size in bytes of the value that describes a bucket, excluding any inline page.
pub const BUCKET_LEN: usize = 16;

/// The ID of the first page after the two meta pages.
pub const FIRST_PAGE: u64 = 2;

const MAGIC: u32 = 0xED0C_DAED;
const VERSION: u32 = 2;
/// The offset of the checksum in the meta structure, which is also the number of bytes that it covers.
const META_CHECKSUM_OFFSET: usize = 4 + 4 + 4 + 4 + 8 + 8 + 8 + 8 + 8;
const _: () = assert!(META_CHECKSUM_OFFSET == 56 && HEADER_LEN == 16);

/// The type of a page, stored in the flags of its header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u16)]
pub enum PageKind {
    /// An inner page with keys and child page IDs.
    Branch = 0x01,
    /// A page with keys and values.
    Leaf = 0x02,
    /// One of the first two pages, which locate the root bucket.
    Meta = 0x04,
}

/// Appends the header of a page with `count` elements that extends over `overflow` additional pages.
///
/// # Panics
///
/// Panics if `count` does not fit in 16 bits or `overflow` does not fit in 32 bits.
pub fn put_header(out: &mut Vec<u8>, id: u64, kind: PageKind, count: usize, overflow: usize) {
    out.extend_from_slice(&id.to_le_bytes());
    out.extend_from_slice(&(kind as u16).to_le_bytes());
    out.extend_from_slice(
        &u16::try_from(count).expect("the element count must fit in 16 bits").to_le_bytes(),
    );
    out.extend_from_slice(&u32::try_from(overflow).expect("a row must be smaller than 16 TiB").to_le_bytes());
}

/// Appends four little-endian 32-bit words, which is the size of a leaf or branch element.
pub fn put_words(out: &mut Vec<u8>, words: [u32; 4]) {
    words.iter().for_each(|word| out.extend_from_slice(&word.to_le_bytes()));
}

/// Encodes the value of a bucket whose root page is `root`.
pub fn bucket_value(root: u64) -> [u8; BUCKET_LEN] {
    let mut value = [0; BUCKET_LEN];
    value[..8].copy_from_slice(&root.to_le_bytes());
    value
}

/// Appends meta page `id` for a file of `pages` pages whose root bucket has the root page `root`.
///
/// Readers use the meta page with the higher transaction ID.
pub fn put_meta(out: &mut Vec<u8>, id: u64, root: u64, pages: u64, transaction: u64) {
    let end = out.len() + PAGE_SIZE;
    put_header(out, id, PageKind::Meta, 0, 0);
    let start = out.len();
    put_words(out, [MAGIC, VERSION, PAGE_SIZE as u32, 0]);
    for word in [root, 0, u64::MAX, pages, transaction] {
        out.extend_from_slice(&word.to_le_bytes());
    }
    assert_eq!(out.len(), start + META_CHECKSUM_OFFSET);
    let sum = fnv1a(&out[start..]);
    out.extend_from_slice(&sum.to_le_bytes());
    out.resize(end, 0);
}

/// The fields of a meta page that a reader needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Meta {
    /// The page size in bytes. bbolt uses the OS page size of the host that created the file.
    pub page_bytes: u64,
    /// The ID of the root bucket's root page.
    pub root: u64,
    /// The number of pages in the file.
    pub pages: u64,
    /// The ID of the bbolt transaction that wrote this meta page.
    pub transaction: u64,
}

impl Meta {
    /// The size in bytes of the meta structure, which follows the page header.
    pub const LEN: usize = META_CHECKSUM_OFFSET + 8;

    /// Decodes a meta structure. Returns `None` if its checksum, magic number, version or page size is
    /// invalid.
    pub fn parse(bytes: &[u8; Meta::LEN]) -> Option<Meta> {
        let [magic, version, page_bytes] = [0, 4, 8].map(|at| u32_at(bytes, at));
        let checksum_matches = u64_at(bytes, META_CHECKSUM_OFFSET) == fnv1a(&bytes[..META_CHECKSUM_OFFSET]);
        if !checksum_matches
            || (magic, version) != (MAGIC, VERSION)
            || !PAGE_SIZES.contains(&u64::from(page_bytes))
        {
            return None;
        }
        let [root, pages, transaction] = [16, 40, 48].map(|at| u64_at(bytes, at));
        Some(Meta { page_bytes: u64::from(page_bytes), root, pages, transaction })
    }
}

fn fnv1a(bytes: &[u8]) -> u64 {
    bytes
        .iter()
        .fold(0xCBF2_9CE4_8422_2325, |sum, &byte| (sum ^ u64::from(byte)).wrapping_mul(0x100_0000_01B3))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn meta_page_round_trips_and_detects_corruption() {
        assert_eq!(fnv1a(b""), 0xCBF2_9CE4_8422_2325);
        assert_eq!(fnv1a(b"a"), 0xAF63_DC4C_8601_EC8C);
        let mut page = Vec::new();
        put_meta(&mut page, 1, 7, 9, 3);
        assert_eq!(page.len(), PAGE_SIZE);
        assert_eq!(page[..16], [1, 0, 0, 0, 0, 0, 0, 0, 4, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(page[16..28], [0xED, 0xDA, 0x0C, 0xED, 2, 0, 0, 0, 0, 16, 0, 0]);
        assert_eq!(page[72..80], fnv1a(&page[16..72]).to_le_bytes());
        let meta = Meta { page_bytes: 4096, root: 7, pages: 9, transaction: 3 };
        assert_eq!(Meta::parse(page[16..80].first_chunk().unwrap()), Some(meta));
        page[40] ^= 1;
        assert_eq!(Meta::parse(page[16..80].first_chunk().unwrap()), None);
    }
}
