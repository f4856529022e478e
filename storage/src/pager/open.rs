//! Opens the index file at its newest intact checkpoint and creates the [`Writer`].
//!
//! Only the two meta pages and their bitmap pages are read. Tree pages are loaded later, on demand.
//!
//! The slots of the older checkpoint are held until the next checkpoint is durable, so that either of the two
//! can be opened at any time. If the newer one is unusable, because its meta page is torn or its bitmap is
//! corrupt, the older one is used and [`OpenedIndex::fallback_reason`] gives the reason. The WAL still
//! contains all entries since the older checkpoint.

use std::fs::File;
use std::sync::Arc;

use super::alloc::SlotAllocator;
use super::bitmap::Bitmap;
use super::epoch::{Publication, TAG_WORDS, Version};
use super::layout::{FIRST_PAGE, Meta, PageError, check_page, decode_bitmap_page, offset_of};
use super::page::{PAGE_SIZE, Page, PageNo};
use super::space::AddressSpace;
use super::writer::Writer;
use super::{Limits, PagerError};
use crate::disk::lenient::LenientDisk;
use crate::disk::{self, Disk, DiskError, Durability, FileName, Op};

use bytes::Bytes;

/// The result of opening the index file.
#[derive(Debug)]
pub struct OpenedIndex {
    /// The writer, whose published version is that of the checkpoint. Its tag is all zeroes until the MVCC
    /// store, which restores the values from `payload`, publishes a version.
    pub writer: Writer,
    /// The sequence number of the checkpoint. It is 0 for an empty store, which has no root page.
    pub generation: u64,
    /// The payload that was passed to [`Writer::begin_checkpoint`] for this checkpoint.
    pub payload: Vec<u8>,
    /// The reason why the other checkpoint, which was or may have been newer, could not be used. This is
    /// expected after a power failure during a checkpoint, and should be logged as a warning.
    pub fallback_reason: Option<PagerError>,
}

/// Opens the index file, creating it if it does not exist. This function blocks on I/O.
///
/// If `mapping` is given, it is called to open the same file for reading, and clean pages are accessed
/// through a memory mapping of it. Otherwise all pages are read into frames.
///
/// # Errors
///
/// Returns an error if a disk operation fails, neither checkpoint is intact, the file has an unsupported
/// format or exceeds `limits`, or address space cannot be reserved.
///
/// # Panics
///
/// Panics if a field of `limits` is out of range.
pub fn open(
    disk: &mut dyn Disk,
    mapping: Option<&dyn Fn() -> std::io::Result<File>>,
    limits: Limits,
) -> Result<OpenedIndex, PagerError> {
    open_with_mode(disk, mapping, limits, OpenMode::Resume)
}

/// Opens the index file in order to replace its tree, as when a snapshot is installed.
///
/// The writer starts without a tree. The pages of the existing checkpoints are preserved until newer
/// checkpoints replace them. The file is not mapped. This function blocks on I/O.
///
/// # Errors
///
/// Returns the same errors as [`open`].
pub fn open_for_rebuild(disk: &mut dyn Disk, limits: Limits) -> Result<OpenedIndex, PagerError> {
    open_with_mode(disk, None, limits, OpenMode::Rebuild)
}

/// Returns the payload of the newest intact checkpoint, or `None` if the file is missing or the store is
/// empty. The file is not modified, so offline tools can use this.
///
/// # Errors
///
/// Returns an error if a read fails, neither checkpoint is intact, or the format is unsupported.
pub fn read_checkpoint_payload(disk: &mut dyn Disk) -> Result<Option<Vec<u8>>, PagerError> {
    Ok(read_checkpoint(disk)?.and_then(|checkpoint| checkpoint.payload))
}

/// The checkpoint that [`open`] would use.
#[derive(Debug)]
pub struct StoredCheckpoint {
    /// The payload that was passed to [`Writer::begin_checkpoint`], or `None` for the empty store.
    pub payload: Option<Vec<u8>>,
    /// The pages that are allocated to the tree.
    pub tree_pages: Bitmap,
    /// The reason why the other checkpoint could not be used, as in [`OpenedIndex::fallback_reason`].
    pub fallback_reason: Option<PagerError>,
}

/// Reads both checkpoints and returns the newest intact one, or `None` if the file is missing or has never
/// been written. The file is not modified.
///
/// # Errors
///
/// Returns an error if a read fails, neither checkpoint is intact, or the format is unsupported.
pub fn read_checkpoint(disk: &mut dyn Disk) -> Result<Option<StoredCheckpoint>, PagerError> {
    let files = disk.list().map_err(PagerError::Disk)?;
    let Some((_, len)) = files.into_iter().find(|(name, _)| *name == FileName::Index) else {
        return Ok(None);
    };
    Ok(select_checkpoint(disk, len)?.map(|(Candidate { meta, mut in_use }, _, fallback_reason)| {
        for slot in (0..FIRST_PAGE).chain(meta.bitmap_pages.iter().map(|no| no.0)) {
            in_use.clear(slot);
        }
        let payload = (meta.generation > 0).then_some(meta.payload);
        StoredCheckpoint { payload, tree_pages: in_use, fallback_reason }
    }))
}

/// Reads page `no` of the tree and verifies its checksum and number. This function blocks on I/O.
///
/// # Errors
///
/// Returns an error if the read fails or the page is corrupt.
pub fn read_verified_page(disk: &mut dyn Disk, no: PageNo) -> Result<Box<Page>, PagerError> {
    let page = read_page(disk, u64::MAX, no)?;
    check_page(&page, no)?;
    Ok(page)
}

/// Returns whether the index file is missing or has no meta page, so that [`open`] would initialize it.
///
/// # Errors
///
/// Returns an error if a read fails.
pub fn is_blank(disk: &mut dyn Disk) -> Result<bool, PagerError> {
    let files = disk.list().map_err(PagerError::Disk)?;
    let len = files.into_iter().find(|(name, _)| *name == FileName::Index).map_or(0, |(_, len)| len);
    let pages = [read_meta_page(disk, len, PageNo(0))?, read_meta_page(disk, len, PageNo(1))?];
    Ok(pages.iter().all(|page| **page == [0; PAGE_SIZE]))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OpenMode {
    Resume,
    Rebuild,
}

fn open_with_mode(
    disk: &mut dyn Disk,
    mapping: Option<&dyn Fn() -> std::io::Result<File>>,
    limits: Limits,
    mode: OpenMode,
) -> Result<OpenedIndex, PagerError> {
    let file_len = find_or_create(disk)?;
    let (newest, older, fallback_reason) = match select_checkpoint(disk, file_len)? {
        Some(chosen) => chosen,
        None => (initialize(disk)?, None, None),
    };
    // The meta page that was just read may exist only in the page cache. The previous process may have exited
    // before syncing it, or its sync may have failed, in which case no later sync covers that write. Write
    // the same bytes again and sync them, while the other meta page is still in place. The pages that it
    // refers to need no rewrite, because they were synced before it was written.
    disk.run(write_meta(&newest.meta)).map_err(PagerError::Disk)?;
    disk.run(Op::Sync { file: FileName::Index }).map_err(PagerError::Disk)?;
    // Then overwrite the other meta page. A failed write of a newer meta page to that slot could still reach
    // the disk, and overwriting the slot ensures that it cannot arrive later. If the slot holds a usable
    // older checkpoint, write it back unchanged. Otherwise erase it. The pages that it refers to are about to
    // be reused, and a torn write of the next meta page could supply the very sector that this one is
    // missing.
    let other = PageNo(1 - newest.meta.slot().0);
    let kept = match older {
        Some(_) => read_meta_page(disk, file_len, other)?,
        None => Box::new([0; PAGE_SIZE]),
    };
    disk.run(write_page(other, &kept)).map_err(PagerError::Disk)?;
    disk.run(Op::Sync { file: FileName::Index }).map_err(PagerError::Disk)?;
    let page_count = newest.meta.page_count.max(older.as_ref().map_or(0, |older| older.meta.page_count));
    if page_count > limits.page_count_max {
        return Err(PagerError::TooLarge { page_count, page_count_max: limits.page_count_max });
    }
    let Meta { generation, version, root, payload, bitmap_pages, .. } = newest.meta;
    let mut live = newest.in_use.clone();
    for slot in (0..FIRST_PAGE).chain(bitmap_pages.iter().map(|no| no.0)) {
        live.clear(slot);
    }
    let (root, live, kept) = match mode {
        OpenMode::Resume => (root, live, bitmap_pages),
        OpenMode::Rebuild => {
            let kept = live.iter().map(PageNo).chain(bitmap_pages).collect();
            (None, Bitmap::default(), kept)
        }
    };
    let version = Version { number: version, root, tag: [0; TAG_WORDS] };
    let mut slots = SlotAllocator::new(limits.page_count_max, generation, live, kept, page_count);
    if let Some(older) = older {
        let only_in_older = older.in_use.iter().filter(|no| !newest.in_use.get(*no)).map(PageNo).collect();
        slots.hold_for_older(older.meta.generation, only_in_older);
    }
    let memory_error = |error: std::io::Error| PagerError::Memory(error.to_string());
    let mut space =
        AddressSpace::reserve(limits, Publication::new(version, limits.readers_max)).map_err(memory_error)?;
    if let Some(open_file) = mapping {
        let open_error = |error| PagerError::Disk(DiskError::new("open index.db for mapping", &error));
        space.map_file(&open_file().map_err(open_error)?).map_err(memory_error)?;
    }
    let writer = Writer::new(Arc::new(space), slots, version, generation);
    Ok(OpenedIndex { writer, generation, payload, fallback_reason })
}

/// A checkpoint whose meta page and bitmap have been read and verified.
#[derive(Debug)]
struct Candidate {
    meta: Meta,
    in_use: Bitmap,
}

/// Creates the index file if it does not exist, and returns its length in bytes.
fn find_or_create(disk: &mut dyn Disk) -> Result<u64, PagerError> {
    let files = disk.list().map_err(PagerError::Disk)?;
    if let Some((_, len)) = files.iter().find(|(name, _)| *name == FileName::Index) {
        return Ok(*len);
    }
    let len = u64::from(FIRST_PAGE) * PAGE_SIZE as u64;
    disk.run(Op::Create { file: FileName::Index, len }).map_err(PagerError::Disk)?;
    Ok(len)
}

/// The checkpoint to use, its predecessor if that is also intact, and the reason why a checkpoint was
/// rejected, if one was.
type SelectedCheckpoints = (Candidate, Option<Candidate>, Option<PagerError>);

/// Reads both checkpoints and selects the newest intact one. Returns `None` if no meta page was ever written.
fn select_checkpoint(disk: &mut dyn Disk, file_len: u64) -> Result<Option<SelectedCheckpoints>, PagerError> {
    let pages = [read_meta_page(disk, file_len, PageNo(0))?, read_meta_page(disk, file_len, PageNo(1))?];
    if pages.iter().all(|page| **page == [0; PAGE_SIZE]) {
        return Ok(None);
    }
    let mut metas = Vec::new();
    let mut rejection = None;
    for (slot, page) in (0..).map(PageNo).zip(pages) {
        match Meta::decode(slot, &page) {
            Ok(meta) => metas.push(meta),
            Err(error @ PagerError::Format { .. }) => return Err(error),
            // Slot 1 stays empty until the first checkpoint is written.
            Err(_) if slot.0 == 1 && *page == [0; PAGE_SIZE] => {}
            Err(error) => rejection = Some(error),
        }
    }
    metas.sort_by_key(|meta| std::cmp::Reverse(meta.generation));
    let mut intact: Vec<Candidate> = Vec::new();
    for meta in metas {
        match read_bitmap(disk, file_len, &meta) {
            Ok(in_use) => intact.push(Candidate { meta, in_use }),
            Err(error @ PagerError::Disk(_)) => return Err(error),
            Err(error) => rejection = rejection.or(Some(error)),
        }
    }
    let mut intact = intact.into_iter();
    let Some(newest) = intact.next() else {
        return Err(
            rejection.unwrap_or(PagerError::Corrupt { page: PageNo(0), reason: PageError::Unwritten })
        );
    };
    let older = intact.next().filter(|older| older.meta.generation + 1 == newest.meta.generation);
    Ok(Some((newest, older, rejection)))
}

/// Initializes a new file with generation 0, the empty store.
///
/// All nonzero bytes of this meta page are in one sector, so the write is atomic. If power fails first, the
/// next startup initializes the file again.
fn initialize(disk: &mut dyn Disk) -> Result<Candidate, PagerError> {
    let meta = Meta::empty();
    disk.run(write_meta(&meta)).map_err(PagerError::Disk)?;
    let in_use = (0..FIRST_PAGE).fold(Bitmap::default(), |mut bits, slot| {
        bits.set(slot);
        bits
    });
    Ok(Candidate { meta, in_use })
}

fn write_meta(meta: &Meta) -> Op {
    write_page(meta.slot(), &meta.encode())
}

fn write_page(slot: PageNo, page: &[u8; PAGE_SIZE]) -> Op {
    let data = Bytes::copy_from_slice(page);
    Op::Write { file: FileName::Index, offset: offset_of(slot), data, durability: Durability::Cached }
}

/// Reads and verifies the bitmap of the slots that a checkpoint uses.
fn read_bitmap(disk: &mut dyn Disk, file_len: u64, meta: &Meta) -> Result<Bitmap, PagerError> {
    let mut bits = Bitmap::default();
    for (index, no) in meta.bitmap_pages.iter().enumerate() {
        let page = read_page(disk, file_len, *no)?;
        check_page(&page, *no)?;
        decode_bitmap_page(&page, index, &mut bits);
    }
    for slot in 0..FIRST_PAGE {
        bits.set(slot);
    }
    let first_bitmap = meta.bitmap_pages.first().copied().unwrap_or(meta.slot());
    let inconsistent = PagerError::Corrupt { page: first_bitmap, reason: PageError::Bounds };
    let beyond = bits.next_from(meta.page_count).is_some();
    if beyond || !meta.bitmap_pages.iter().chain(&meta.root).all(|no| bits.get(no.0)) {
        return Err(inconsistent);
    }
    // Every page in use has been written, so all of them must be within the file.
    let slots_in_file = (file_len / PAGE_SIZE as u64).min(u64::from(u32::MAX)) as u32;
    match bits.next_from(slots_in_file.max(FIRST_PAGE)) {
        Some(no) => Err(PagerError::Corrupt { page: PageNo(no), reason: PageError::Unwritten }),
        None => Ok(bits),
    }
}

/// Reads the raw meta page in `slot`. Returns zeroes if the file is too short to contain it.
fn read_meta_page(disk: &mut dyn Disk, file_len: u64, slot: PageNo) -> Result<Box<Page>, PagerError> {
    match read_page(disk, file_len, slot) {
        Err(PagerError::Corrupt { .. }) => Ok(Box::new([0; PAGE_SIZE])),
        other => other,
    }
}

fn read_page(disk: &mut dyn Disk, file_len: u64, no: PageNo) -> Result<Box<Page>, PagerError> {
    if offset_of(no) + PAGE_SIZE as u64 > file_len {
        return Err(PagerError::Corrupt { page: no, reason: PageError::Unwritten });
    }
    // An unreadable page counts as corrupt, so that the other checkpoint can be used.
    let disk = &mut LenientDisk::new(disk);
    let data = disk::read(disk, FileName::Index, offset_of(no), PAGE_SIZE).map_err(PagerError::Disk)?;
    let mut page = Box::new([0; PAGE_SIZE]);
    page.copy_from_slice(&data);
    Ok(page)
}
