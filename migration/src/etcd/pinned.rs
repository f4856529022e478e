//! Gives a consistent view of a bbolt file that etcd is writing to, without a lock and without copying it.
//!
//! bbolt never modifies a page of the newest transaction, but it reuses the pages that later transactions
//! replace. A read that ends before the next commit is therefore consistent, and a longer one may not be.
//! etcd commits every 100 ms, which is too often to read a large file.
//!
//! Most pages are not replaced, however. The rows of the bucket `key` are sorted by revision, so writes only
//! append to it, and replace only the path from its root to its last leaf. [`PinnedPages`] copies that path
//! and the other buckets, which are small, between two commits. The remaining pages can be read from the file
//! at any speed, until a compaction deletes rows.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::time::Duration;

use engine::snapshot::bbolt::layout::{ELEMENT_LEN, HEADER_LEN, Meta, PAGE_SIZE, PageKind};
use recovery::snapshot_file::read::{self, Database, ReadAt};
use storage::field::{u16_at, u32_at, u64_at};

/// The number of attempts to copy the pages between two commits, and the pause after each.
const ATTEMPTS_MAX: usize = 200;
const ATTEMPT_PAUSE: Duration = Duration::from_millis(1);

/// The number of levels that are followed in a tree, which may have a cycle if the file is damaged.
const DEPTH_MAX: usize = 64;

/// Copies of parts of a bbolt file, by their offset. They include the meta pages, and so select a
/// transaction.
#[derive(Default)]
pub(crate) struct PinnedPages(BTreeMap<u64, Vec<u8>>);

/// Ends a traversal. The cause does not matter, because the real read of a damaged page finds it again.
struct TraversalEnded;

impl From<read::Error> for TraversalEnded {
    fn from(_: read::Error) -> TraversalEnded {
        TraversalEnded
    }
}

impl PinnedPages {
    /// Copies the pages of the newest transaction that further writes will replace. Returns them with the
    /// length of the file in bytes, or `None` if a commit interrupted every attempt.
    pub(crate) fn capture(file: &File) -> io::Result<Option<(PinnedPages, u64)>> {
        for _ in 0..ATTEMPTS_MAX {
            let len = file.metadata()?.len();
            let pages = PinnedPages::copy(file, len);
            if pages.is_newest(file) && file.metadata()?.len() == len {
                return Ok(Some((pages, len)));
            }
            std::thread::sleep(ATTEMPT_PAUSE);
        }
        Ok(None)
    }

    /// Fills `buffer` with the bytes at `offset`, from the copies where there are some and otherwise from `file`.
    pub(crate) fn read_at(&self, file: &File, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        file.read_exact_at(buffer, offset)?;
        for (start, copy) in self.0.range(offset..offset + buffer.len() as u64) {
            let rest = &mut buffer[(start - offset) as usize..];
            let len = copy.len().min(rest.len());
            rest[..len].copy_from_slice(&copy[..len]);
        }
        Ok(())
    }

    /// Returns whether `file` has had no commit since the pages were copied.
    pub(crate) fn is_newest(&self, file: &File) -> bool {
        self.0.iter().filter(|(_, copy)| copy.len() == Meta::LEN).all(|(&offset, copy)| {
            let mut meta = [0; Meta::LEN];
            file.read_exact_at(&mut meta, offset).is_ok() && meta[..] == copy[..]
        })
    }

    fn copy(file: &File, len: u64) -> PinnedPages {
        let reads = RefCell::new(Vec::new());
        let read_at = |buffer: &mut [u8], offset: u64| {
            file.read_exact_at(buffer, offset).map(|()| reads.borrow_mut().push((offset, buffer.to_vec())))
        };
        if let Ok(database) = Database::open(&read_at, len, true) {
            for bucket in database.bucket_names().filter(|name| *name != b"key") {
                let _ = database.for_each_row(bucket, |_, _| Ok::<_, TraversalEnded>(()));
            }
            // A traversal first reads the root page. It reads nothing if the bucket is stored in its parent.
            let position = reads.borrow().len();
            let _ = database.for_each_row("key", |_, _| Err(TraversalEnded));
            let root = reads.borrow().get(position).map(|(offset, page)| (*offset, page.len() as u64));
            // The first leaves need no copy, and the root is read again with the last path.
            reads.borrow_mut().truncate(position);
            if let Some((offset, page_bytes)) = root {
                read_last_path(&read_at, offset, page_bytes, len);
            }
        }
        // A later read can begin at any page, so the copies are divided into pages of the smallest size.
        let mut pages = BTreeMap::new();
        for (offset, bytes) in reads.into_inner() {
            pages.extend((offset..).step_by(PAGE_SIZE).zip(bytes.chunks(PAGE_SIZE).map(<[u8]>::to_vec)));
        }
        PinnedPages(pages)
    }
}

/// Reads the pages from the one at `offset` to the last leaf below it, in a file of `len` bytes. Returns
/// `None` if one of them is malformed.
fn read_last_path(read_at: ReadAt<'_>, mut offset: u64, page_bytes: u64, len: u64) -> Option<()> {
    for _ in 0..DEPTH_MAX {
        let mut page = vec![0; page_bytes as usize];
        read_at(&mut page, offset).ok()?;
        let total_bytes =
            Some((1 + u64::from(u32_at(&page, 12))) * page_bytes).filter(|total| *total <= len)?;
        if total_bytes > page_bytes {
            page.resize(total_bytes as usize, 0);
            read_at(&mut page, offset).ok()?;
        }
        if u16_at(&page, 8) != PageKind::Branch as u16 {
            return Some(());
        }
        let last = usize::from(u16_at(&page, 10)).checked_sub(1)?;
        let element = page.get(HEADER_LEN + last * ELEMENT_LEN..)?.first_chunk::<ELEMENT_LEN>()?;
        offset = u64_at(element, 8).checked_mul(page_bytes)?;
    }
    None
}

#[cfg(test)]
mod tests {
    use engine::snapshot::bbolt::layout::put_meta;
    use engine::snapshot::bbolt::{PageOutput, TreeWriter};

    use super::*;

    const ROWS: u32 = 100;

    /// Returns a file whose bucket `key` has many leaves, the last of which has overflow pages.
    fn database() -> Vec<u8> {
        let (mut pages, mut root) = (PageOutput::new(Vec::new()), TreeWriter::new());
        for (name, count) in [("key", ROWS), ("meta", 1)] {
            let mut tree = TreeWriter::new();
            for number in 1..=count {
                let value = vec![7; if number == count { 3 * PAGE_SIZE } else { 1000 }];
                tree.push(&mut pages, &number.to_be_bytes(), &value);
            }
            let page = tree.finish(&mut pages);
            root.push_bucket(&mut pages, name, page);
        }
        let (root, mut file) = (root.finish(&mut pages), Vec::new());
        (0..2).for_each(|id| put_meta(&mut file, id, root, root + 1, 1));
        [file, pages.out].concat()
    }

    #[test]
    fn transaction_stays_readable_when_all_but_its_full_leaves_are_overwritten() {
        let (contents, file) = (database(), tempfile::tempfile().unwrap());
        file.write_all_at(&contents, 0).unwrap();
        let (pages, len) = PinnedPages::capture(&file).unwrap().unwrap();
        assert!(pages.is_newest(&file));
        // These are two meta pages, the root bucket, a branch, and two leaves with three overflow pages each.
        assert_eq!(pages.0.len(), 12);

        // A full leaf has no overflow pages, and its first value has 1,000 bytes.
        let is_full_leaf = |page: &[u8]| {
            u16_at(page, 8) == PageKind::Leaf as u16
                && u32_at(page, 12) == 0
                && u32_at(page, HEADER_LEN + 12) == 1000
        };
        for (id, _) in contents.chunks(PAGE_SIZE).enumerate().filter(|(_, page)| !is_full_leaf(page)) {
            file.write_all_at(&[0xff; PAGE_SIZE], (id * PAGE_SIZE) as u64).unwrap();
        }
        assert!(!pages.is_newest(&file));
        let read_at = |buffer: &mut [u8], offset: u64| pages.read_at(&file, buffer, offset);
        let database = Database::open(&read_at, len, true).unwrap();
        assert_eq!(["key", "meta"].map(|name| database.rows(name).unwrap().len()), [ROWS as usize, 1]);
    }
}
