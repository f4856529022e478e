//! Generates a complete bbolt file: two meta pages, the trees of all buckets, and finally the root bucket.
//!
//! The meta pages come first but contain the root's page ID and the total number of pages. The file is
//! therefore generated twice: the first pass only counts pages, and the second pass produces the bytes to send.
//! The first pass takes the lengths of the rows from their [hash parts](crate::mvcc::hash::parts). Both passes see
//! the same rows, because they read at one revision regardless of concurrent writes.

use std::collections::BTreeMap;
use std::ops::Bound;

use sha2::{Digest, Sha256};
use storage::pager::page::ReadPages;
use storage::sched::Budget;

use super::contents::{self, SnapshotMetadata};
use super::layout::{PAGE_SIZE, put_meta};
use super::leases;
use super::tree::{PageOutput, TreeWriter};
use crate::mvcc::CacheMiss;
use crate::mvcc::hash::rows::{BucketScan, RowPurpose};
use crate::mvcc::range::Progress;
use crate::mvcc::view::View;
use crate::types::Revision;

/// The size in bytes of the SHA-256 digest that follows the image.
pub const DIGEST_LEN: usize = 32;

/// Bytes that have already been sent are dropped from the buffer when they exceed this size.
const DISCARD_THRESHOLD_BYTES: usize = 64 << 10;

/// The resumable state of generating a bbolt file.
///
/// Call [`Image::count`] until it is done. Then alternate between [`Image::write`], [`Image::buffered`] and
/// [`Image::consume`] until [`Image::encoded_len`] bytes have been consumed, and append [`Image::digest`].
#[derive(Debug)]
pub struct Image {
    metadata: SnapshotMetadata,
    rows: BucketScan,
    stage: Stage,
    pages: PageOutput,
    /// The number of bytes at the start of the output buffer that have been consumed.
    sent: usize,
    /// The number of pages in the file, known after the first pass.
    page_count: Option<u64>,
    /// Whether the first pass reads the records instead of their hash parts.
    verifies_first: bool,
    /// The hash of the consumed bytes, or `None` after [`Image::omit_digest`].
    digest: Option<Sha256>,
}

/// The bucket that the current pass is writing.
#[derive(Debug)]
enum Stage {
    Keys(TreeWriter),
    Leases {
        /// The root page of the finished `key` bucket.
        key_root: u64,
        tree: TreeWriter,
        /// Where the leases that remain to be written begin.
        from: Bound<[u8; 8]>,
    },
    Finished,
}

impl Image {
    /// Creates an image of the store at `revision`. `metadata` must describe the same point in time.
    pub fn new(metadata: SnapshotMetadata, revision: Revision) -> Image {
        let rows = BucketScan::new(RowPurpose::Image, metadata.compacted, revision);
        let pages = PageOutput::counting();
        Image {
            metadata,
            rows,
            stage: Stage::Keys(TreeWriter::new()),
            pages,
            sent: 0,
            page_count: None,
            verifies_first: false,
            digest: Some(Sha256::new()),
        }
    }

    /// Makes [`Image::count`] read every record, so that damage is found before any byte is produced.
    pub fn verify_first(&mut self) {
        self.verifies_first = true;
    }

    /// Stops computing the digest, which only a snapshot file needs. It dominates the time of the second pass on a CPU
    /// without SHA instructions.
    pub fn omit_digest(&mut self) {
        self.digest = None;
    }

    /// Returns the revision to pin. Reclaim must keep all versions that are visible at or after it.
    pub fn pin(&self) -> Revision {
        self.rows.pin()
    }

    /// Returns the number of history records, including reclaimed ones, that the current pass has covered.
    pub fn records_visited(&self) -> u64 {
        self.rows.records_visited()
    }

    /// Returns an estimate of the heap memory that the image holds, in bytes. The users and roles are
    /// shared with the store, and do not count.
    pub fn held_bytes(&self) -> usize {
        let tree = match &self.stage {
            Stage::Keys(tree) | Stage::Leases { tree, .. } => tree.held_bytes(),
            Stage::Finished => 0,
        };
        leases::held_bytes(&self.metadata.leases) + self.rows.held_bytes() + tree + self.pages.out.capacity()
    }

    /// Continues the first pass, which counts the pages, until it is done or `budget` is exhausted.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if a page or record must be loaded first; call again once it is loaded.
    ///
    /// # Panics
    ///
    /// Panics if the first pass is already done.
    pub fn count<R: ReadPages>(
        &mut self,
        view: &View<'_, R>,
        budget: &mut Budget,
    ) -> Result<Progress<()>, CacheMiss> {
        assert!(self.page_count.is_none(), "the pages have already been counted");
        let progress = self.advance(view, budget, |_| true)?;
        if let Progress::Done(root) = progress {
            self.page_count = Some(root + 1);
            self.pages = PageOutput::new(Vec::new());
            self.rows.rewind();
            self.stage = Stage::Keys(TreeWriter::new());
            put_meta(&mut self.pages.out, 0, root, root + 1, 2);
            put_meta(&mut self.pages.out, 1, root, root + 1, 1);
        }
        Ok(progress.map(|_| ()))
    }

    /// Returns the size of the image in bytes, excluding the digest.
    ///
    /// # Panics
    ///
    /// Panics if [`Image::count`] is not done.
    pub fn encoded_len(&self) -> u64 {
        self.page_count.expect("the pages must be counted first") * PAGE_SIZE as u64
    }

    /// Returns the bytes that have been generated but not yet consumed.
    pub fn buffered(&self) -> &[u8] {
        &self.pages.out[self.sent..]
    }

    /// Marks the first `len` buffered bytes as sent and adds them to the digest.
    ///
    /// # Panics
    ///
    /// Panics if fewer than `len` bytes are buffered.
    pub fn consume(&mut self, len: usize) {
        let consumed = &self.pages.out[self.sent..][..len];
        if let Some(digest) = &mut self.digest {
            digest.update(consumed);
        }
        self.sent += len;
        if self.sent == self.pages.out.len() || self.sent > DISCARD_THRESHOLD_BYTES {
            self.pages.out.drain(..std::mem::take(&mut self.sent));
        }
    }

    /// Continues the second pass until at least `min_len` bytes are buffered or the file is complete. Returns
    /// [`Progress::More`] if `budget` is exhausted before that.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if a page or record must be loaded first; call again once it is loaded.
    ///
    /// # Panics
    ///
    /// Panics if [`Image::count`] is not done.
    pub fn write<R: ReadPages>(
        &mut self,
        view: &View<'_, R>,
        budget: &mut Budget,
        min_len: usize,
    ) -> Result<Progress<()>, CacheMiss> {
        let page_count = self.page_count.expect("the pages must be counted first");
        if self.buffered().len() >= min_len || matches!(self.stage, Stage::Finished) {
            return Ok(Progress::Done(()));
        }
        let end = self.sent + min_len;
        if let Progress::Done(root) = self.advance(view, budget, |pages| pages.out.len() < end)? {
            assert_eq!(root + 1, page_count, "both passes must produce the same number of pages");
            return Ok(Progress::Done(()));
        }
        Ok(if self.buffered().len() >= min_len { Progress::Done(()) } else { Progress::More })
    }

    /// Returns the SHA-256 of all bytes consumed so far.
    ///
    /// # Panics
    ///
    /// Panics if the digest has been omitted.
    pub fn digest(&self) -> [u8; DIGEST_LEN] {
        self.digest.clone().expect("the digest has not been omitted").finalize().into()
    }

    /// Adds rows to the `key` and `lease` buckets while `should_continue` returns true. After the last row, it
    /// writes the other buckets and returns the ID of the root page, which is the last page.
    fn advance<R: ReadPages>(
        &mut self,
        view: &View<'_, R>,
        budget: &mut Budget,
        mut should_continue: impl FnMut(&mut PageOutput) -> bool,
    ) -> Result<Progress<u64>, CacheMiss> {
        let pages = &mut self.pages;
        if let Stage::Keys(keys) = &mut self.stage {
            let progress = if pages.is_counting && !self.verifies_first {
                self.rows.advance_parts(view, budget, |_, part| {
                    keys.push_lengths(pages, part.key_len(), part.value_len as usize);
                })?
            } else {
                self.rows.advance(view, budget, |row| {
                    keys.push(pages, &row.key, row.value);
                    should_continue(pages)
                })?
            };
            let Progress::Done(()) = progress else { return Ok(Progress::More) };
            let key_root = std::mem::take(keys).finish(pages);
            self.stage = Stage::Leases { key_root, tree: TreeWriter::new(), from: Bound::Unbounded };
        }
        let Stage::Leases { key_root, tree, from } = &mut self.stage else {
            unreachable!("the pass has already finished");
        };
        for (row, lease) in self.metadata.leases.range((*from, Bound::Unbounded)) {
            if !budget.spend() {
                return Ok(Progress::More);
            }
            tree.push(pages, row, &contents::lease_value(*row, lease));
            *from = Bound::Excluded(*row);
            if !should_continue(pages) {
                return Ok(Progress::More);
            }
        }
        let buckets = [("key", *key_root), ("lease", std::mem::take(tree).finish(pages))];
        self.stage = Stage::Finished;
        Ok(Progress::Done(self.finish(buckets.into())))
    }

    /// Writes the small buckets and the root bucket. `buckets` holds the root pages of the others.
    fn finish(&mut self, mut buckets: BTreeMap<&'static str, u64>) -> u64 {
        let pages = &mut self.pages;
        for (name, rows) in contents::rows(&self.metadata) {
            let mut tree = TreeWriter::new();
            rows.iter().for_each(|(key, value)| tree.push(pages, key, value));
            buckets.insert(name, tree.finish(pages));
        }
        let mut root = TreeWriter::new();
        buckets.iter().for_each(|(name, page)| root.push_bucket(pages, name, *page));
        root.finish(pages)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::apply::tests::world::World;
    use crate::lease::record::Lease;
    use crate::mvcc::index::tests::pages::Random;
    use crate::request::{Compact, DeleteRange, KeyRange, Put, Write};
    use crate::snapshot::bbolt::layout::{ELEMENT_LEN, HEADER_LEN, PageKind};

    type Pairs = Vec<(Vec<u8>, Vec<u8>)>;

    /// A minimal independent bbolt reader. Appends the rows of the tree at `page` to `rows` in order, and
    /// marks the tree's pages in `seen`.
    fn read(file: &[u8], page: u64, rows: &mut Pairs, seen: &mut [bool]) {
        let bytes = &file[page as usize * PAGE_SIZE..];
        let read_u64 = |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().unwrap());
        let read_u32 = |at: usize| u32::from_le_bytes(bytes[at..at + 4].try_into().unwrap()) as usize;
        let read_u16 = |at: usize| u16::from_le_bytes(bytes[at..at + 2].try_into().unwrap());
        assert_eq!(read_u64(0), page);
        for part in 0..=read_u32(12) {
            assert!(
                !std::mem::replace(&mut seen[page as usize + part], true),
                "page {page} is reached twice"
            );
        }
        for n in 0..usize::from(read_u16(10)) {
            let element = HEADER_LEN + n * ELEMENT_LEN;
            if read_u16(8) == PageKind::Leaf as u16 {
                let (at, key, value) =
                    (element + read_u32(element + 4), read_u32(element + 8), read_u32(element + 12));
                rows.push((bytes[at..at + key].to_vec(), bytes[at + key..at + key + value].to_vec()));
            } else {
                let (at, key) = (element + read_u32(element), read_u32(element + 4));
                assert!(read_u16(10) >= 2, "branch {page} has only one child");
                let before = rows.len();
                read(file, read_u64(element + 8), rows, seen);
                assert_eq!(rows[before].0, bytes[at..at + key], "a branch key must be the child's first key");
            }
        }
    }

    /// Reads all buckets of a file and checks that every page is reachable.
    fn buckets(file: &[u8]) -> BTreeMap<String, Pairs> {
        assert_eq!(file.len() % PAGE_SIZE, 0);
        let pages = file.len() / PAGE_SIZE;
        let mut seen = vec![false; pages];
        let meta = |at: usize| u64::from_le_bytes(file[16 + at..24 + at].try_into().unwrap());
        assert_eq!((meta(16) + 1, meta(40)), (pages as u64, pages as u64));
        let (mut roots, mut buckets) = (Vec::new(), BTreeMap::new());
        read(file, meta(16), &mut roots, &mut seen);
        for (name, value) in roots {
            let mut rows = Vec::new();
            read(file, u64::from_le_bytes(value[..8].try_into().unwrap()), &mut rows, &mut seen);
            assert!(rows.is_sorted_by(|a, b| a.0 < b.0), "{rows:?}");
            buckets.insert(String::from_utf8(name).unwrap(), rows);
        }
        assert_eq!(seen.iter().position(|seen| !seen), Some(0), "no tree may include a meta page");
        assert!(seen[2..].iter().all(|seen| *seen));
        buckets
    }

    /// Generates an image in slices, with a concurrent put before each slice.
    fn take_image(world: &mut World, metadata: SnapshotMetadata, random: &mut Random) -> Vec<u8> {
        let size_choice = random.below(2);
        let revision = world.store.view().revision;
        let mut image = Image::new(metadata, revision);
        let mut concurrent_put = |world: &mut World| {
            let key = format!("key{}", random.below(900)).into_bytes();
            world.run(&Write::Put(Put { key: &key, ..Put::default() })).unwrap();
        };
        loop {
            concurrent_put(world);
            let mut budget = world.budget();
            match image.count(&world.store.view(), &mut budget) {
                Ok(Progress::Done(())) => break,
                Ok(Progress::More) => {}
                Err(miss) => world.load(miss),
            }
        }
        let mut file = Vec::new();
        while (file.len() as u64) < image.encoded_len() {
            concurrent_put(world);
            let mut budget = world.budget();
            let min_len = [9000, 32 << 10][size_choice];
            match image.write(&world.store.view(), &mut budget, min_len) {
                Ok(Progress::Done(())) => {
                    let len = image.buffered().len().min(min_len);
                    file.extend_from_slice(&image.buffered()[..len]);
                    image.consume(len);
                }
                Ok(Progress::More) => {}
                Err(miss) => world.load(miss),
            }
        }
        let digest: [u8; DIGEST_LEN] = Sha256::digest(&file).into();
        assert_eq!(image.digest(), digest);
        file
    }

    #[test]
    fn image_is_unaffected_by_concurrent_writes() {
        for (seed, slice_max, evict_one_in) in [(1, 1 << 20, 0), (2, 300, 4)] {
            let mut world = World::new(seed, slice_max, evict_one_in, 300_000);
            let mut random = Random(seed);
            let empty = take_image(
                &mut world,
                SnapshotMetadata { compacted: Revision(-1), ..SnapshotMetadata::default() },
                &mut random,
            );
            assert_eq!(buckets(&empty)["key"], []);
            for n in 0..3000 {
                let key = format!("key{}", random.below(900)).into_bytes();
                let len = [10, 100, 1000, 9000][random.below(if n % 50 == 0 { 4 } else { 3 })];
                world.run(&Write::Put(Put { key: &key, value: &vec![b'v'; len], ..Put::default() })).unwrap();
            }
            let keys = KeyRange::new(b"key1", b"key3");
            world.run(&Write::DeleteRange(DeleteRange { keys, prev_kv: false })).unwrap();
            let at = world.store.view().revision;
            let full = take_image(
                &mut world,
                SnapshotMetadata { compacted: Revision(-1), ..SnapshotMetadata::default() },
                &mut random,
            );
            let rows = &buckets(&full)["key"];
            assert!(rows.len() > 3000 && rows.last().unwrap().0[..8] == at.0.to_be_bytes());
            assert!(rows.last().unwrap().0.ends_with(b"t") && rows.last().unwrap().1.starts_with(b"\x0a"));
            world.run(&Write::Compact(Compact { revision: at.0, physical: false })).unwrap();
            let metadata = SnapshotMetadata { compacted: at, ..SnapshotMetadata::default() };
            let compacted = take_image(&mut world, metadata, &mut random);
            let kept =
                buckets(&compacted)["key"].iter().filter(|row| row.0[..8] <= at.0.to_be_bytes()[..]).count();
            let tombstones = rows.iter().filter(|row| row.0.len() == 18).count();
            let live = world.read(|view| {
                let now = view.at(at)?;
                let mut live = 0;
                let mut scan = view.index.scan(KeyRange::new(b"\0", b"\0"));
                while let Some((key, entry)) = scan.next()? {
                    live += usize::from(view.version_at(key, &entry, now)?.is_some());
                }
                Ok(live)
            });
            assert_eq!(kept, live + tombstones);
        }
    }

    #[test]
    fn leases_are_counted_and_written_in_slices() {
        let (mut world, lease) = (World::new(1, 50, 0, 1 << 20), Lease { ttl: 60, remaining: 0 });
        let leases = (-1000..1000_i64).map(|id| (id.to_be_bytes(), lease)).collect();
        let metadata = SnapshotMetadata { compacted: Revision(-1), leases, ..SnapshotMetadata::default() };
        let (mut image, mut slices) = (Image::new(metadata.clone(), Revision(1)), 1);
        while let Progress::More = image.count(&world.store.view(), &mut Budget(100)).unwrap() {
            slices += 1;
        }
        assert_eq!(slices, 20);
        let expected: Pairs =
            metadata.leases.keys().map(|row| (row.to_vec(), contents::lease_value(*row, &lease))).collect();
        assert_eq!(buckets(&take_image(&mut world, metadata, &mut Random(1)))["lease"], expected);
    }

    fn check_round_trip(count: u32, key_len: usize, value_len: usize) {
        let mut pages = PageOutput { next: 0, ..PageOutput::new(Vec::new()) };
        let mut tree = TreeWriter::new();
        let row = |n: u32| (n.to_be_bytes().repeat(key_len / 4), vec![7; value_len]);
        let rows: Vec<_> = (0..count).map(row).collect();
        rows.iter().for_each(|(key, value)| tree.push(&mut pages, key, value));
        let root = tree.finish(&mut pages);
        let mut found = Vec::new();
        read(&pages.out, root, &mut found, &mut vec![false; pages.next as usize]);
        assert_eq!(found, rows);
    }

    #[test]
    fn multi_level_tree_round_trips() {
        check_round_trip(40_000, 4, 300);
    }

    #[test]
    fn tree_is_well_formed_for_any_key_length_and_row_count() {
        for key_len in [400, 1300, 2100, PAGE_SIZE, 3 * PAGE_SIZE] {
            (0..40).for_each(|count| check_round_trip(count, key_len, 3000));
        }
    }
}
