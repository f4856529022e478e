//! Reads an etcd database file: a snapshot, or a copy of `member/snap/db`.
//!
//! The file is untrusted input. Every offset and page ID is bounds-checked before it is followed, and a
//! traversal is limited in depth and to the number of pages in the file.

use std::io;
use std::ops::Range;

use aws_lc_rs::digest;
use engine::mvcc::index::CHAIN_MAX;
use engine::snapshot::bbolt::layout::{
    BUCKET_LEN, ELEMENT_LEN, FIRST_PAGE, HEADER_LEN, Meta, PAGE_SIZES, PageKind,
};
use engine::snapshot::bbolt::{BucketRows, DIGEST_LEN};
use storage::disk::DiskError;
use storage::field::{u16_at, u32_at, u64_at};

/// A function that fills a buffer with the bytes of the file at the given offset.
pub type ReadAt<'a> = &'a dyn Fn(&mut [u8], u64) -> io::Result<()>;

/// Maximum depth of a tree. Even a file of 2^63 bytes needs fewer levels.
const DEPTH_MAX: u32 = 64;

/// Maximum size in bytes of a row's key and value. The index cannot store longer keys, and no server accepts
/// requests of this size.
const ROW_LEN_MAX: usize = CHAIN_MAX - 64;

/// The size in bytes of a read of several pages. It is small enough for the data to stay in the CPU's cache.
const READ_BYTES: u64 = 256 << 10;

/// The largest distance between the IDs of two pages that are read together. The pages in between are usually the
/// overflow pages of the first.
const PAGE_DISTANCE_MAX: u64 = 8;

/// An error reading a snapshot file. The messages for a missing or wrong hash are etcd's.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// Reading the file failed.
    #[error(transparent)]
    Disk(DiskError),
    /// The file does not end with a SHA-256 digest.
    #[error("snapshot missing hash but --skip-hash-check=false")]
    MissingHash,
    /// The digest at the end of the file does not match its contents.
    #[error("expected sha256 [{}], got [{}]", go_byte_list(.expected), go_byte_list(.found))]
    HashMismatch {
        /// The digest stored in the file.
        expected: [u8; DIGEST_LEN],
        /// The digest computed from the contents.
        found: [u8; DIGEST_LEN],
    },
    /// The file is a valid bbolt database, but etcd cannot have written its rows. The string describes the
    /// contradiction.
    #[error("the snapshot is inconsistent: {0}. Use a snapshot of another member, or an older one")]
    Inconsistent(String),
    /// A key is changed after the compaction revision, but lacks the version that the compaction should have kept.
    /// `findings/etcd-compaction-drops-put-after-open-ended-delete.sh` shows how etcd writes such a file.
    #[error(
        "the snapshot is inconsistent: {problem}. etcd can lose a version in a compaction. If the cluster is running, \
         save a new snapshot after a compaction at revision {revision} or later. Otherwise use an older snapshot"
    )]
    LostVersion {
        /// The description of the contradiction.
        problem: String,
        /// The revision of the change. A compaction at it makes the lost version obsolete.
        revision: i64,
    },
    /// The contents are malformed. The string describes the fault.
    #[error("the snapshot file is corrupt: {0}")]
    Corrupt(String),
}

impl Error {
    /// Creates the error for the row `key` of `bucket`, which cannot be decoded.
    pub(super) fn malformed_row(bucket: &str, key: &[u8]) -> Error {
        Error::Corrupt(format!("row {} of bucket {bucket} is malformed", key.escape_ascii()))
    }
}

/// Formats a digest as Go prints the elements of a byte slice: decimal numbers separated by spaces.
fn go_byte_list(digest: &[u8; DIGEST_LEN]) -> String {
    digest.map(|byte| byte.to_string()).join(" ")
}

/// An open bbolt file.
pub struct Database<'a> {
    read: ReadAt<'a>,
    meta: Meta,
    /// The rows of the root bucket, which map each bucket's name to its location.
    buckets: BucketRows,
}

/// An element of a leaf page.
struct Item<'a> {
    is_bucket: bool,
    key: &'a [u8],
    value: &'a [u8],
}

/// A callback that receives the elements of a tree in key order.
type Visitor<'a, E> = &'a mut dyn FnMut(Item<'_>) -> Result<(), E>;

/// The state of a traversal of one tree.
struct Traversal<'a> {
    /// The subtrees that have only smaller keys than this one are skipped.
    first_key: &'a [u8],
    /// The number of pages that may still be visited.
    pages_left: u64,
    /// The IDs of the pages at the start of `buffer`.
    buffered: Range<u64>,
    buffer: Vec<u8>,
}

impl<'a> Database<'a> {
    /// Opens a file of `len` bytes. Verifies its SHA-256 digest first, unless `skip_hash_check` is set.
    ///
    /// # Errors
    ///
    /// Returns an [`Error`] if reading fails, the digest is missing or wrong, the file is truncated, or its
    /// meta pages or root bucket are corrupt.
    pub fn open(read: ReadAt<'a>, len: u64, skip_hash_check: bool) -> Result<Database<'a>, Error> {
        if !skip_hash_check {
            check_hash(read, len)?;
        }
        let len = hashed_len(len).unwrap_or(len);
        let meta = newest_meta(read, len)?;
        if meta.pages.checked_mul(meta.page_bytes).is_none_or(|needed| needed > len) {
            return Err(Error::Corrupt("the file is truncated".into()));
        }
        let mut database = Database { read, meta, buckets: BucketRows::new() };
        let mut buckets = BucketRows::new();
        database.walk(meta.root, &[], &mut |item: Item<'_>| {
            if !item.is_bucket || item.value.len() < BUCKET_LEN {
                return Err(Error::Corrupt(format!(
                    "root entry {} is not a bucket",
                    item.key.escape_ascii()
                )));
            }
            buckets.insert(item.key.to_vec(), item.value.to_vec());
            Ok(())
        })?;
        database.buckets = buckets;
        Ok(database)
    }

    /// Returns the names of all buckets in sorted order.
    pub fn bucket_names(&self) -> impl Iterator<Item = &[u8]> {
        self.buckets.keys().map(Vec::as_slice)
    }

    /// Returns the size of the pages in use, in bytes.
    pub fn size_bytes(&self) -> u64 {
        self.meta.pages * self.meta.page_bytes
    }

    /// Calls `visit` with the key and value of each row of `bucket`, in order. A missing bucket has no rows.
    ///
    /// # Errors
    ///
    /// Returns the first error from `visit`, or an [`Error`] if a page cannot be read or is corrupt.
    pub fn for_each_row<E: From<Error>>(
        &self,
        bucket: impl AsRef<[u8]>,
        visit: impl FnMut(&[u8], &[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        self.for_each_row_from(bucket, &[], visit)
    }

    /// Works like [`Database::for_each_row`], but does not read the rows before `first_key`.
    ///
    /// # Errors
    ///
    /// See [`Database::for_each_row`].
    pub fn for_each_row_from<E: From<Error>>(
        &self,
        bucket: impl AsRef<[u8]>,
        first_key: &[u8],
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        let Some(value) = self.buckets.get(bucket.as_ref()) else { return Ok(()) };
        let name = bucket.as_ref().escape_ascii();
        let corrupt = || Error::Corrupt(format!("bucket {name} contains a malformed or misplaced row"));
        let mut last_key = Vec::new();
        let mut row = |item: Item<'_>| {
            if item.is_bucket || item.key <= &last_key[..] {
                return Err(corrupt().into());
            }
            item.key.clone_into(&mut last_key);
            if item.key < first_key { Ok(()) } else { visit(item.key, item.value) }
        };
        match u64_at(value, 0) {
            // Root page 0 marks an inline bucket, whose single leaf is stored in the bucket's value.
            0 => items(&value[BUCKET_LEN..]).try_for_each(|item| row(item.ok_or_else(corrupt)?)),
            root => self.walk(root, first_key, &mut row),
        }
    }

    /// Reads all rows of `bucket` into memory. Use it only for small buckets.
    ///
    /// # Errors
    ///
    /// Returns an [`Error`] if a page cannot be read or is corrupt.
    pub fn rows(&self, bucket: &str) -> Result<BucketRows, Error> {
        let mut rows = BucketRows::new();
        self.for_each_row(bucket, |key, value| {
            rows.insert(key.to_vec(), value.to_vec());
            Ok::<_, Error>(())
        })?;
        Ok(rows)
    }

    fn walk<E: From<Error>>(&self, root: u64, first_key: &[u8], visit: Visitor<'_, E>) -> Result<(), E> {
        let mut traversal =
            Traversal { first_key, pages_left: self.meta.pages, buffered: 0..0, buffer: Vec::new() };
        self.descend(root, &[], 0, &mut traversal, visit)
    }

    /// Visits the subtree at page `id`. `siblings` are the pages that follow it in its parent.
    fn descend<E: From<Error>>(
        &self,
        id: u64,
        siblings: &[u64],
        depth: u32,
        traversal: &mut Traversal<'_>,
        visit: Visitor<'_, E>,
    ) -> Result<(), E> {
        let corrupt = || Error::Corrupt(format!("page {id} is malformed"));
        let first_key = traversal.first_key;
        let page = self.page(id, siblings, traversal)?.filter(|_| depth < DEPTH_MAX).ok_or_else(corrupt)?;
        let kind = u16_at(page, 8);
        if kind == PageKind::Leaf as u16 {
            return items(page).try_for_each(|item| visit(item.ok_or_else(corrupt)?));
        }
        if kind != PageKind::Branch as u16 {
            return Err(corrupt().into());
        }
        let (elements, _) = page[HEADER_LEN..].as_chunks::<ELEMENT_LEN>();
        let elements = elements.get(..usize::from(u16_at(page, 10))).ok_or_else(corrupt)?;
        let begins_early = |position: &usize| branch_key(page, *position).is_some_and(|key| key <= first_key);
        let skipped = (1..elements.len()).take_while(begins_early).count();
        let children: Vec<u64> = elements[skipped..].iter().map(|element| u64_at(element, 8)).collect();
        for (position, &child) in children.iter().enumerate() {
            self.descend(child, &children[position + 1..], depth + 1, traversal, visit)?;
        }
        Ok(())
    }

    /// Returns a page and its overflow pages. Returns `None` if `id` or the page header is invalid, or if the traversal
    /// has visited too many pages.
    fn page<'t>(
        &self,
        id: u64,
        siblings: &[u64],
        traversal: &'t mut Traversal<'_>,
    ) -> Result<Option<&'t [u8]>, Error> {
        if !(FIRST_PAGE..self.meta.pages).contains(&id) {
            return Ok(None);
        }
        let first = self.load(id..id + 1, siblings, traversal)?;
        let count = 1 + u64::from(u32_at(first, 12));
        if u64_at(first, 0) != id || count > self.meta.pages - id || count > traversal.pages_left {
            return Ok(None);
        }
        traversal.pages_left -= count;
        self.load(id..id + count, siblings, traversal).map(Some)
    }

    /// Returns the pages `ids`. If they have to be read, the read includes the `siblings` that closely follow them.
    fn load<'t>(
        &self,
        ids: Range<u64>,
        siblings: &[u64],
        traversal: &'t mut Traversal<'_>,
    ) -> Result<&'t [u8], Error> {
        let Meta { page_bytes, pages, .. } = self.meta;
        let Traversal { buffered, buffer, .. } = traversal;
        if ids.start < buffered.start || ids.end > buffered.end {
            let limit = pages.min(ids.start + READ_BYTES / page_bytes);
            let mut end = ids.end;
            for &sibling in siblings {
                if !(end..limit.min(end + PAGE_DISTANCE_MAX)).contains(&sibling) {
                    break;
                }
                end = sibling + 1;
            }
            let len = ((end - ids.start) * page_bytes) as usize;
            buffer.resize(len.max(buffer.len()), 0);
            read(self.read, &mut buffer[..len], ids.start * page_bytes)?;
            *buffered = ids.start..end;
        }
        let offset = |id: u64| ((id - buffered.start) * page_bytes) as usize;
        Ok(&buffer[offset(ids.start)..offset(ids.end)])
    }
}

/// Fills `buffer` with the bytes at `offset`. The caller must have checked that they are within the file.
fn read(read: ReadAt<'_>, buffer: &mut [u8], offset: u64) -> Result<(), Error> {
    read(buffer, offset).map_err(|error| Error::Disk(DiskError::new("read the snapshot", &error)))
}

/// Returns the lowest key of the child at `position` of a branch, or `None` if it is empty or out of bounds.
fn branch_key(page: &[u8], position: usize) -> Option<&[u8]> {
    let element = page.get(HEADER_LEN + position * ELEMENT_LEN..)?;
    let words = element.first_chunk::<ELEMENT_LEN>()?;
    element.get(u32_at(words, 0) as usize..)?.get(..u32_at(words, 4) as usize).filter(|key| !key.is_empty())
}

/// Iterates over the elements of a leaf. Yields `None` for an element that is out of bounds or too large.
fn items(page: &[u8]) -> impl Iterator<Item = Option<Item<'_>>> {
    let count = if page.len() < HEADER_LEN { 0 } else { u16_at(page, 10) };
    (0..usize::from(count)).map(move |n| {
        let element = page.get(HEADER_LEN + n * ELEMENT_LEN..)?;
        let words = element.first_chunk::<ELEMENT_LEN>()?;
        let [flags, at, key_len, value_len] = [0, 4, 8, 12].map(|at| u32_at(words, at) as usize);
        let (key, rest) = element.get(at..)?.split_at_checked(key_len)?;
        let value = rest.get(..value_len)?;
        let is_bucket = flags & 1 != 0;
        (key_len + value_len <= ROW_LEN_MAX).then_some(Item { is_bucket, key, value })
    })
}

/// Returns the number of bytes before the digest in a file of `len` bytes.
///
/// # Errors
///
/// Returns [`Error::MissingHash`] if the file has no digest. The pages always add up to a multiple of 512 bytes, so the
/// length shows that.
pub fn hashed_len(len: u64) -> Result<u64, Error> {
    if len % 512 == DIGEST_LEN as u64 { Ok(len - DIGEST_LEN as u64) } else { Err(Error::MissingHash) }
}

/// Verifies the SHA-256 digest at the end of a file of `len` bytes, which it reads from front to back.
///
/// # Errors
///
/// Returns an [`Error`] if reading fails, or if the digest is missing or wrong.
pub fn check_hash(read_at: ReadAt<'_>, len: u64) -> Result<(), Error> {
    let end = hashed_len(len)?;
    // On a CPU without SHA instructions, AWS-LC is about twice as fast as the crate `sha2`.
    let mut hash = digest::Context::new(&digest::SHA256);
    let mut buffer = vec![0; READ_BYTES as usize];
    for at in (0..end).step_by(buffer.len()) {
        let piece = &mut buffer[..(end - at).min(READ_BYTES) as usize];
        read(read_at, piece, at)?;
        hash.update(piece);
    }
    let found: [u8; DIGEST_LEN] = hash.finish().as_ref().try_into().expect("a SHA-256 digest has 32 bytes");
    let mut expected = [0; DIGEST_LEN];
    read(read_at, &mut expected, end)?;
    if found == expected { Ok(()) } else { Err(Error::HashMismatch { expected, found }) }
}

/// Returns the newer of the two meta pages, or the intact one if the other is corrupt.
fn newest_meta(read_at: ReadAt<'_>, len: u64) -> Result<Meta, Error> {
    let meta_at = |page: u64| -> Result<Option<Meta>, Error> {
        let at = page + HEADER_LEN as u64;
        if at + Meta::LEN as u64 > len {
            return Ok(None);
        }
        let mut bytes = [0; Meta::LEN];
        read(read_at, &mut bytes, at)?;
        Ok(Meta::parse(&bytes))
    };
    let first = meta_at(0)?;
    let mut second = None;
    // The offset of the second meta page is the page size. If the first is corrupt, try every page size.
    for page_bytes in PAGE_SIZES {
        if second.is_none() && first.is_none_or(|first| first.page_bytes == page_bytes) {
            second = meta_at(page_bytes)?.filter(|meta| meta.page_bytes == page_bytes);
        }
    }
    let newest = first.into_iter().chain(second).max_by_key(|meta| meta.transaction);
    newest.ok_or_else(|| Error::Corrupt("no valid bbolt meta page was found".into()))
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use engine::snapshot::bbolt::layout::{PAGE_SIZE, bucket_value, put_header, put_meta, put_words};
    use engine::snapshot::bbolt::{PageOutput, TreeWriter};
    use sha2::{Digest, Sha256};

    use super::*;

    /// Opens an in-memory file and reads all of its buckets.
    fn open(file: &[u8], skip_hash_check: bool) -> Result<Vec<(String, BucketRows)>, Error> {
        let read = |buffer: &mut [u8], at: u64| -> io::Result<()> {
            let bytes = file.get(at as usize..).and_then(|rest| rest.get(..buffer.len()));
            buffer.copy_from_slice(bytes.ok_or(io::ErrorKind::UnexpectedEof)?);
            Ok(())
        };
        let database = Database::open(&read, file.len() as u64, skip_hash_check)?;
        let names = database.buckets.keys().map(|name| String::from_utf8_lossy(name).into_owned());
        names.map(|name| database.rows(&name).map(|rows| (name, rows))).collect()
    }

    /// Builds a file with one bucket that has three levels and a row larger than a page.
    fn file() -> (Vec<u8>, BucketRows) {
        let mut rows: BucketRows = (0..90u32).map(|n| (n.to_be_bytes().repeat(150), vec![7; 300])).collect();
        rows.insert(b"long".to_vec(), vec![8; 3 * PAGE_SIZE]);
        (file_with(&rows), rows)
    }

    fn file_with(rows: &BucketRows) -> Vec<u8> {
        let mut pages = PageOutput::new(Vec::new());
        let (mut tree, mut root) = (TreeWriter::new(), TreeWriter::new());
        rows.iter().for_each(|(key, value)| tree.push(&mut pages, key, value));
        let key = tree.finish(&mut pages);
        root.push_bucket(&mut pages, "key", key);
        let root = root.finish(&mut pages);
        let mut file = Vec::new();
        put_meta(&mut file, 0, root, root + 1, 2);
        put_meta(&mut file, 1, root, root + 1, 1);
        file.extend_from_slice(&pages.out);
        file
    }

    #[test]
    fn written_file_is_read_back_and_its_hash_is_checked() {
        let (mut file, rows) = file();
        let expected = Ok(vec![("key".to_owned(), rows)]);
        assert_eq!(open(&file, true), expected);
        assert_eq!(open(&file, false), Err(Error::MissingHash));
        let hash: [u8; DIGEST_LEN] = Sha256::digest(&file).into();
        file.extend_from_slice(&hash);
        assert_eq!(open(&file, false), expected);
        *file.last_mut().unwrap() ^= 1;
        let error = open(&file, false).unwrap_err().to_string();
        assert!(error.starts_with(&format!("expected sha256 [{} ", hash[0])), "{error}");
        assert_eq!(open(&file, true), expected);
        // One intact meta page is sufficient.
        file[20] ^= 1;
        assert_eq!(open(&file, true), expected);
        file[PAGE_SIZE + 20] ^= 1;
        assert!(matches!(open(&file, true), Err(Error::Corrupt(_))));
    }

    #[test]
    fn traversal_from_a_key_visits_it_and_all_later_rows() {
        let (file, rows) = file();
        let read = |buffer: &mut [u8], at: u64| io::Read::read_exact(&mut &file[at as usize..], buffer);
        let database = Database::open(&read, file.len() as u64, true).unwrap();
        for first in rows.keys().flat_map(|key| [key.clone(), [key, &[0][..]].concat()]) {
            let mut visited = Vec::new();
            let visit = |key: &[u8], _: &[u8]| {
                visited.push(key.to_vec());
                Ok::<_, Error>(())
            };
            database.for_each_row_from("key", &first, visit).unwrap();
            assert!(visited.iter().eq(rows.range(first..).map(|(key, _)| key)));
        }
    }

    #[test]
    fn inline_bucket_is_read() {
        let mut inline = bucket_value(0).to_vec();
        put_header(&mut inline, 0, PageKind::Leaf, 1, 0);
        put_words(&mut inline, [0, ELEMENT_LEN as u32, 1, 2]);
        inline.extend_from_slice(b"kvv");
        let mut file = Vec::new();
        (0..2).for_each(|id| put_meta(&mut file, id, FIRST_PAGE, FIRST_PAGE + 1, 1));
        put_header(&mut file, FIRST_PAGE, PageKind::Leaf, 1, 0);
        put_words(&mut file, [1, ELEMENT_LEN as u32, 4, inline.len() as u32]);
        file.extend_from_slice(b"meta");
        file.extend_from_slice(&inline);
        file.resize(3 * PAGE_SIZE, 0);
        let rows = BucketRows::from([(b"k".to_vec(), b"vv".to_vec())]);
        assert_eq!(open(&file, true), Ok(vec![("meta".to_owned(), rows)]));
    }

    #[test]
    fn traversal_is_bounded_by_the_page_count() {
        let mut file = Vec::new();
        (0..2).for_each(|id| put_meta(&mut file, id, FIRST_PAGE, FIRST_PAGE + 1, 1));
        put_header(&mut file, FIRST_PAGE, PageKind::Branch, 200, 0);
        (0..200).for_each(|_| put_words(&mut file, [0, 0, FIRST_PAGE as u32, 0]));
        file.resize(3 * PAGE_SIZE, 0);
        assert!(matches!(open(&file, true), Err(Error::Corrupt(_))));
    }

    #[test]
    fn corrupt_or_truncated_file_does_not_panic() {
        let (file, _) = file();
        for at in (0..file.len()).step_by(61).chain(0..3 * PAGE_SIZE) {
            let mut corrupt = file.clone();
            corrupt[at] ^= 1 << (at % 8);
            let _ = open(&corrupt, true);
        }
        for len in (0..file.len()).step_by(509) {
            assert!(open(&file[..len], true).is_err(), "truncated to {len} bytes");
        }
    }

    #[test]
    fn neighbouring_pages_are_read_together() {
        for value_bytes in [1000, 3000, 9000] {
            let rows: BucketRows =
                (0..1000u32).map(|n| (n.to_be_bytes().to_vec(), vec![n as u8; value_bytes])).collect();
            let file = file_with(&rows);
            let reads = Cell::new(0);
            let read = |buffer: &mut [u8], at: u64| {
                assert!(buffer.len() as u64 <= READ_BYTES, "a read of {} bytes", buffer.len());
                reads.set(reads.get() + 1);
                io::Read::read_exact(&mut &file[at as usize..], buffer)
            };
            assert!(Database::open(&read, file.len() as u64, true).unwrap().rows("key") == Ok(rows));
            assert!(reads.get() < file.len() / (16 * PAGE_SIZE), "{reads:?} reads of {} bytes", file.len());
        }
    }
}
