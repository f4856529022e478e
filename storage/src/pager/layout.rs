//! The on-disk format of `index.db`, version 1.
//!
//! The file is an array of 4 KiB slots. Slots 0 and 1 hold the meta pages, each of which describes one
//! checkpoint. Every other slot is free, a tree page, or a bitmap page. A checkpoint's sequence number is
//! called its *generation*. All integers are little-endian.
//!
//! ```text
//!  slot     0        1        2        3        4        5
//!       ┌────────┬────────┬────────┬────────┬────────┬────────┬──
//!       │ meta   │ meta   │ tree   │ bitmap │ (free) │ tree   │ ...
//!       │ even   │ odd    │        │        │        │        │
//!       └────────┴────────┴────────┴────────┴────────┴────────┴──
//!
//!  page header (tree and bitmap pages)       bytes
//!   0  crc32 of bytes 4..4096                 4
//!   4  page number: its slot                  4
//!   8  birth: version that wrote it           8
//!  16  body: tree node or bitmap              4080
//!
//!  meta page: generation g is stored in slot g % 2
//!   0  crc32 of bytes 4..4096                 4     every future format keeps these three
//!   4  magic "KTNINDEX"                       8     fields, so that a newer file is reported
//!  12  format                                 4     as unsupported and not as corrupt
//!  16  generation: 0 is the empty store       8
//!  24  version: number of the tree version    8
//!  32  root page, 0 in generation 0           4
//!  36  page count: bound on slots in use      4
//!  40  number of bitmap pages                 4
//!  44  payload length                         4
//!  48  payload: opaque to the pager           1024
//! 1072 slots of the bitmap pages              4 each, at most 756
//! ```
//!
//! Bit `i` of bitmap page `n`, counting from the lowest bit of the first byte, is set if this generation uses
//! slot `n * 32640 + i`. That includes the bitmap pages themselves. The bits for slots 0 and 1 are always
//! set.
//!
//! Format 1 is the only format so far.

use super::PagerError;
use super::bitmap::Bitmap;
use super::page::{PAGE_HEADER, PAGE_SIZE, Page, PageNo};
use crate::field::{put_u32, put_u64, u32_at, u64_at};

/// The format version that this code writes, and the only one that it reads.
pub const FORMAT: u32 = 1;

/// The first slot that can hold a tree or bitmap page. The two slots before it hold the meta pages.
pub const FIRST_PAGE: u32 = 2;

/// The maximum size of the payload in a meta page, in bytes.
pub const PAYLOAD_SIZE_MAX: usize = 1024;

/// The number of slots that one bitmap page covers.
pub const SLOTS_PER_BITMAP_PAGE: u32 = ((PAGE_SIZE - PAGE_HEADER) * 8) as u32;

/// The maximum number of slots, which corresponds to a 64 GiB file.
pub const SLOT_COUNT_MAX: u32 = 1 << 24;

const MAGIC: [u8; 8] = *b"KTNINDEX";

const CRC: usize = 0;
const PAGE_NUMBER: usize = CRC + 4;
const PAGE_BIRTH: usize = PAGE_NUMBER + 4;

const META_MAGIC: usize = CRC + 4;
const META_FORMAT: usize = META_MAGIC + MAGIC.len();
const META_GENERATION: usize = META_FORMAT + 4;
const META_VERSION: usize = META_GENERATION + 8;
const META_ROOT: usize = META_VERSION + 8;
const META_PAGE_COUNT: usize = META_ROOT + 4;
const META_BITMAP_COUNT: usize = META_PAGE_COUNT + 4;
const META_PAYLOAD_SIZE: usize = META_BITMAP_COUNT + 4;
const META_PAYLOAD: usize = META_PAYLOAD_SIZE + 4;
const META_BITMAP: usize = META_PAYLOAD + PAYLOAD_SIZE_MAX;
const BITMAP_COUNT_MAX: usize = (PAGE_SIZE - META_BITMAP) / 4;

const _: () = assert!(PAGE_BIRTH + 8 == PAGE_HEADER);
const _: () = assert!(META_PAYLOAD == 48 && META_BITMAP == 1072 && BITMAP_COUNT_MAX == 756);
// A meta page must be able to list all bitmap pages of the largest possible file.
const _: () = assert!(BITMAP_COUNT_MAX as u64 * SLOTS_PER_BITMAP_PAGE as u64 >= SLOT_COUNT_MAX as u64);
// Generation 0 has no payload and no bitmap pages. All of its nonzero bytes must be in the first sector, so
// that it is written atomically.
const _: () = assert!(META_PAYLOAD <= 512);

/// Returns the offset of page `no` in the file, in bytes.
pub const fn offset_of(no: PageNo) -> u64 {
    no.0 as u64 * PAGE_SIZE as u64
}

/// The contents of a meta page, which describes one checkpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Meta {
    /// The checkpoint's sequence number. Generation 0 is the empty store, which has no tree.
    pub generation: u64,
    /// The number of the tree version in the checkpoint.
    pub version: u64,
    /// The root page of the tree, or `None` in generation 0.
    pub root: Option<PageNo>,
    /// All slots in use have numbers below this one.
    pub page_count: u32,
    /// Data that the caller stores with the checkpoint, at most [`PAYLOAD_SIZE_MAX`] bytes.
    pub payload: Vec<u8>,
    /// The pages that hold the bitmap of the slots in use, in order.
    pub bitmap_pages: Vec<PageNo>,
}

impl Meta {
    /// Returns the meta page of generation 0, which describes an empty store.
    pub fn empty() -> Meta {
        Meta {
            generation: 0,
            version: 0,
            root: None,
            page_count: FIRST_PAGE,
            payload: Vec::new(),
            bitmap_pages: Vec::new(),
        }
    }

    /// Returns the slot in which this meta page is stored, 0 or 1.
    pub fn slot(&self) -> PageNo {
        PageNo((self.generation % 2) as u32)
    }

    /// Encodes the meta page, including its checksum.
    ///
    /// # Panics
    ///
    /// Panics if the payload or the list of bitmap pages does not fit.
    pub fn encode(&self) -> Box<Page> {
        assert!(self.payload.len() <= PAYLOAD_SIZE_MAX, "payload too large: {} bytes", self.payload.len());
        assert!(
            self.bitmap_pages.len() <= BITMAP_COUNT_MAX,
            "too many bitmap pages: {}",
            self.bitmap_pages.len()
        );
        let mut page = Box::new([0; PAGE_SIZE]);
        page[META_MAGIC..META_FORMAT].copy_from_slice(&MAGIC);
        put_u32(&mut *page, META_FORMAT, FORMAT);
        put_u64(&mut *page, META_GENERATION, self.generation);
        put_u64(&mut *page, META_VERSION, self.version);
        put_u32(&mut *page, META_ROOT, self.root.map_or(0, |no| no.0));
        put_u32(&mut *page, META_PAGE_COUNT, self.page_count);
        put_u32(&mut *page, META_BITMAP_COUNT, self.bitmap_pages.len() as u32);
        put_u32(&mut *page, META_PAYLOAD_SIZE, self.payload.len() as u32);
        page[META_PAYLOAD..META_PAYLOAD + self.payload.len()].copy_from_slice(&self.payload);
        for (i, no) in self.bitmap_pages.iter().enumerate() {
            put_u32(&mut *page, META_BITMAP + 4 * i, no.0);
        }
        put_crc(&mut page);
        page
    }

    /// Decodes the meta page that was read from `slot`.
    ///
    /// # Errors
    ///
    /// Returns [`PagerError::Format`] for an intact meta page of another format, and [`PagerError::Corrupt`]
    /// for anything else that is not a valid meta page for this slot.
    pub fn decode(slot: PageNo, page: &Page) -> Result<Meta, PagerError> {
        let corrupt = |reason| PagerError::Corrupt { page: slot, reason };
        if u32_at(page, CRC) != crc(page) {
            return Err(corrupt(PageError::Checksum));
        }
        if page[META_MAGIC..META_FORMAT] != MAGIC {
            return Err(corrupt(PageError::Magic));
        }
        let format = u32_at(page, META_FORMAT);
        if format != FORMAT {
            return Err(PagerError::Format { found: format });
        }
        let payload_size = u32_at(page, META_PAYLOAD_SIZE) as usize;
        let bitmap_count = u32_at(page, META_BITMAP_COUNT) as usize;
        if payload_size > PAYLOAD_SIZE_MAX || bitmap_count > BITMAP_COUNT_MAX {
            return Err(corrupt(PageError::Bounds));
        }
        let root = u32_at(page, META_ROOT);
        let meta = Meta {
            generation: u64_at(page, META_GENERATION),
            version: u64_at(page, META_VERSION),
            root: (root != 0).then_some(PageNo(root)),
            page_count: u32_at(page, META_PAGE_COUNT),
            payload: page[META_PAYLOAD..META_PAYLOAD + payload_size].to_vec(),
            bitmap_pages: (0..bitmap_count).map(|i| PageNo(u32_at(page, META_BITMAP + 4 * i))).collect(),
        };
        meta.check(slot).map_err(corrupt)?;
        Ok(meta)
    }

    /// Verifies that the meta page belongs in `slot` and that its fields are consistent.
    fn check(&self, slot: PageNo) -> Result<(), PageError> {
        if self.slot() != slot {
            return Err(PageError::PageNumber);
        }
        let in_file = |no: PageNo| (FIRST_PAGE..self.page_count).contains(&no.0);
        let mut seen = Bitmap::default();
        let covered = self.bitmap_pages.len() as u64 * u64::from(SLOTS_PER_BITMAP_PAGE);
        let is_consistent = (FIRST_PAGE..=SLOT_COUNT_MAX).contains(&self.page_count)
            && self.root.is_some() == (self.generation > 0)
            && self.root.is_none_or(in_file)
            && self.bitmap_pages.iter().copied().all(in_file)
            && self.bitmap_pages.iter().chain(&self.root).all(|no| seen.set(no.0))
            && (self.generation == 0 || covered >= u64::from(self.page_count));
        if is_consistent { Ok(()) } else { Err(PageError::Bounds) }
    }
}

/// The reason why a page of the index is considered corrupt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PageError {
    /// The checksum does not match the contents.
    #[error("checksum mismatch")]
    Checksum,
    /// The page belongs in a different slot, which indicates a misdirected write.
    #[error("the page belongs at a different offset")]
    PageNumber,
    /// A meta page does not have the expected magic bytes.
    #[error("the page is not a meta page")]
    Magic,
    /// The checksum is correct, but values in the page are out of range or inconsistent.
    #[error("the page contains out-of-range values")]
    Bounds,
    /// The page is past the end of the file, or was never written.
    #[error("the page is missing from the file")]
    Unwritten,
}

/// Initializes the header of a new page with its number and the version that creates it. The checksum is not
/// set.
pub(super) fn start_page(page: &mut Page, no: PageNo, birth: u64) {
    put_u32(page, PAGE_NUMBER, no.0);
    put_u64(page, PAGE_BIRTH, birth);
}

/// Sets the checksum in a copy of a page that is about to be written. The page number is set again in case
/// the tree overwrote the header.
pub(super) fn seal_page(page: &mut Page, no: PageNo) {
    put_u32(page, PAGE_NUMBER, no.0);
    put_crc(page);
}

/// Verifies the checksum and the page number of a page that was read from the file.
pub(super) fn check_page(page: &Page, no: PageNo) -> Result<(), PagerError> {
    let corrupt = |reason| Err(PagerError::Corrupt { page: no, reason });
    if u32_at(page, CRC) != crc(page) {
        return corrupt(PageError::Checksum);
    }
    if u32_at(page, PAGE_NUMBER) != no.0 {
        return corrupt(PageError::PageNumber);
    }
    Ok(())
}

/// Returns the version that created the page.
pub fn birth_of(page: &Page) -> u64 {
    u64_at(page, PAGE_BIRTH)
}

/// Fills `page` with the part of `bits` that bitmap page number `index` covers. The checksum is not set.
pub(super) fn fill_bitmap_page(page: &mut Page, bits: &Bitmap, index: usize, no: PageNo, birth: u64) {
    start_page(page, no, birth);
    let first_word = index * WORDS_PER_BITMAP_PAGE;
    for (i, bytes) in page[PAGE_HEADER..].chunks_exact_mut(8).enumerate() {
        bytes.copy_from_slice(&bits.word(first_word + i).to_le_bytes());
    }
}

/// Copies the contents of bitmap page number `index`, which must have been verified, into `bits`.
pub(super) fn decode_bitmap_page(page: &Page, index: usize, bits: &mut Bitmap) {
    let first_word = index * WORDS_PER_BITMAP_PAGE;
    for (i, bytes) in page[PAGE_HEADER..].chunks_exact(8).enumerate() {
        let word = u64::from_le_bytes(bytes.try_into().expect("chunks of 8 bytes"));
        bits.set_word(first_word + i, word);
    }
}

const WORDS_PER_BITMAP_PAGE: usize = (PAGE_SIZE - PAGE_HEADER) / 8;

fn crc(page: &Page) -> u32 {
    crc32fast::hash(&page[CRC + 4..])
}

fn put_crc(page: &mut Page) {
    let crc = crc(page);
    put_u32(page, CRC, crc);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn meta() -> Meta {
        Meta {
            generation: 7,
            version: 123_456,
            root: Some(PageNo(40_000)),
            page_count: 40_001,
            payload: (0..=255).collect(),
            bitmap_pages: vec![PageNo(9), PageNo(3)],
        }
    }

    #[test]
    fn meta_pages_round_trip() {
        for meta in [Meta::empty(), meta(), Meta { payload: vec![7; PAYLOAD_SIZE_MAX], ..meta() }] {
            assert_eq!(Meta::decode(meta.slot(), &meta.encode()), Ok(meta));
        }
    }

    #[test]
    fn bit_flip_in_any_byte_of_a_meta_page_is_detected() {
        let good = meta().encode();
        for at in 0..PAGE_SIZE {
            let mut bad = good.clone();
            bad[at] ^= 1 << (at % 8);
            assert!(Meta::decode(PageNo(1), &bad).is_err(), "byte {at}");
        }
    }

    #[test]
    fn inconsistent_meta_page_with_a_valid_checksum_is_rejected() {
        let check = |change: &dyn Fn(&mut Meta), expected| {
            let mut meta = meta();
            change(&mut meta);
            let got = Meta::decode(meta.slot(), &meta.encode());
            assert_eq!(got, Err(PagerError::Corrupt { page: meta.slot(), reason: expected }));
        };
        check(&|m| m.root = None, PageError::Bounds);
        check(&|m| m.root = Some(PageNo(1)), PageError::Bounds);
        check(&|m| m.page_count = 40_000, PageError::Bounds);
        check(&|m| m.page_count = SLOT_COUNT_MAX + 1, PageError::Bounds);
        check(&|m| m.bitmap_pages[1] = PageNo(40_001), PageError::Bounds);
        check(&|m| m.bitmap_pages.truncate(1), PageError::Bounds);
        check(&|m| m.bitmap_pages[1] = PageNo(9), PageError::Bounds);
        check(&|m| m.bitmap_pages[1] = PageNo(40_000), PageError::Bounds);
        check(&|m| m.generation = 0, PageError::Bounds);
        let misplaced = Meta::decode(PageNo(0), &meta().encode());
        assert_eq!(misplaced, Err(PagerError::Corrupt { page: PageNo(0), reason: PageError::PageNumber }));
    }

    #[test]
    fn unknown_format_is_not_reported_as_corruption() {
        let mut page = meta().encode();
        put_u32(&mut *page, META_FORMAT, 99);
        put_crc(&mut page);
        assert_eq!(Meta::decode(PageNo(1), &page), Err(PagerError::Format { found: 99 }));
    }

    #[test]
    fn page_check_verifies_checksum_and_page_number() {
        let mut page: Page = [0x5a; PAGE_SIZE];
        start_page(&mut page, PageNo(12), 34);
        seal_page(&mut page, PageNo(12));
        assert_eq!(check_page(&page, PageNo(12)), Ok(()));
        assert_eq!(birth_of(&page), 34);
        let misdirected = PagerError::Corrupt { page: PageNo(13), reason: PageError::PageNumber };
        assert_eq!(check_page(&page, PageNo(13)), Err(misdirected));
        page[4095] ^= 1;
        let corrupt = PagerError::Corrupt { page: PageNo(12), reason: PageError::Checksum };
        assert_eq!(check_page(&page, PageNo(12)), Err(corrupt));
    }

    #[test]
    fn bitmap_pages_round_trip() {
        let mut bits = Bitmap::default();
        for no in
            [0, 1, 2, 63, 64, SLOTS_PER_BITMAP_PAGE - 1, SLOTS_PER_BITMAP_PAGE, SLOTS_PER_BITMAP_PAGE + 77]
        {
            bits.set(no);
        }
        let mut read = Bitmap::default();
        for index in 0..2 {
            let mut page: Page = [0; PAGE_SIZE];
            fill_bitmap_page(&mut page, &bits, index, PageNo(5), 1);
            seal_page(&mut page, PageNo(5));
            assert_eq!(check_page(&page, PageNo(5)), Ok(()));
            decode_bitmap_page(&page, index, &mut read);
        }
        assert_eq!(read.iter().collect::<Vec<_>>(), bits.iter().collect::<Vec<_>>());
    }
}
