//! Makes new versions of the index visible to readers, and determines when an old version has no readers
//! left.
//!
//! The index is a copy-on-write B+tree, called *the tree* below. A page is *retired* when the writer replaces
//! or removes it. Older versions still contain a retired page, so it cannot be reused immediately.
//!
//! A [`Version`] consists of a number, a root page and a small tag supplied by the MVCC store. The writer
//! publishes it with one atomic store. A reader *pins* it by recording the current version number in its own
//! reader slot and then reading the newest version. A retired page is reused once every pinned slot holds a
//! number higher than that of the last version containing the page.
//!
//! This is Fraser's epoch-based reclamation, with the version number as the epoch. It is correct for the
//! following reasons:
//!
//! 1. The reader stores `pinned = e`, where `e` is a value that it loaded from `current`. It then executes a
//!    sequentially consistent fence, loads `current` again, and uses that version, `e' >= e`.
//! 2. The writer stores `current = v + 1`, executes a sequentially consistent fence, and reads all reader
//!    slots. It frees the pages whose last version is `v` only if every pinned slot is greater than `v`.
//! 3. One of the two fences comes first. If it is the reader's, the writer sees `pinned = e` and frees only
//!    pages whose last version is below `e`, and thus below `e'`. If it is the writer's, the reader's second
//!    load returns `e' >= v + 1`, a version that contains none of the freed pages.
//!
//! The root and the tag are stored in a ring of records, with `current` acting as a seqlock. Record
//! `v % RING` is overwritten for version `v + RING`, so a reader retries if `current` advanced by `RING - 1`
//! or more while it copied the record.
//!
//! This module contains no unsafe code. `tests/loom_publish.rs` checks it with the loom model checker.

use super::page::PageNo;
use super::sync::{AtomicU64, Ordering, fence};

/// The number of 64-bit words in a [`Tag`].
pub const TAG_WORDS: usize = 7;

/// Data that the MVCC store publishes atomically with a root, such as the current revision and the compaction
/// revision. The pager does not interpret it.
pub type Tag = [u64; TAG_WORDS];

/// An immutable, published version of the tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Version {
    /// The version number. It increases by one with each publication, and continues from the checkpoint's
    /// version after a restart.
    pub number: u64,
    /// The root page, or `None` if no tree has been published yet.
    pub root: Option<PageNo>,
    /// The MVCC store's data for this version.
    pub tag: Tag,
}

/// The newest version and the versions that readers have pinned. It is shared by one writer and many readers.
#[derive(Debug)]
pub struct Publication {
    current: AtomicU64,
    ring: [Record; RING],
    /// One slot per possible reader, holding `VACANT`, `IDLE` or a pinned version number.
    slots: Box<[Slot]>,
    /// The number of leading slots that have ever been claimed. The writer does not scan the others.
    claimed: AtomicU64,
}

/// The number of records in the ring. A small ring suffices, because a reader retries only if `RING - 1`
/// versions are published while it copies eight words.
const RING: usize = if cfg!(loom) { 2 } else { 8 };

#[derive(Debug)]
struct Record {
    root: AtomicU64,
    tag: [AtomicU64; TAG_WORDS],
}

/// A reader slot. It has its own cache line because it is written twice for every read.
#[derive(Debug)]
#[repr(align(64))]
struct Slot(AtomicU64);

/// The value of a slot that no reader owns.
const VACANT: u64 = u64::MAX;
/// The value of a slot whose reader has no version pinned.
const IDLE: u64 = u64::MAX - 1;

impl Publication {
    /// Creates a publication whose newest version is `version`, with slots for `readers_max` readers.
    pub fn new(version: Version, readers_max: usize) -> Publication {
        let publication = Publication {
            current: AtomicU64::new(version.number),
            ring: std::array::from_fn(|_| Record {
                root: AtomicU64::new(0),
                tag: std::array::from_fn(|_| AtomicU64::new(0)),
            }),
            slots: (0..readers_max).map(|_| Slot(AtomicU64::new(VACANT))).collect(),
            claimed: AtomicU64::new(0),
        };
        publication.record(version.number).fill(version);
        publication
    }

    /// Makes `version` the newest version. Only the writer may call this.
    ///
    /// # Panics
    ///
    /// Panics unless the version number is exactly one higher than the current one.
    pub fn publish(&self, version: Version) {
        let before = self.current.load(Ordering::Relaxed);
        assert_eq!(version.number, before + 1, "version numbers must be consecutive");
        // A reader that sees any word of the new record must also see that `current` has reached `before`.
        fence(Ordering::Release);
        self.record(version.number).fill(version);
        self.current.store(version.number, Ordering::Release);
    }

    /// Returns the newest version. Its pages may be read only by the writer or by a reader that holds a pin.
    #[inline]
    pub fn newest(&self) -> Version {
        loop {
            let number = self.current.load(Ordering::Acquire);
            let record = self.record(number);
            let root = record.root.load(Ordering::Relaxed) as u32;
            let tag = std::array::from_fn(|i| record.tag[i].load(Ordering::Relaxed));
            fence(Ordering::Acquire);
            if self.current.load(Ordering::Relaxed) - number < RING as u64 - 1 {
                return Version { number, root: (root != 0).then_some(PageNo(root)), tag };
            }
        }
    }

    /// Claims a slot for a new reader and returns its index, or `None` if all slots are taken.
    pub fn register(&self) -> Option<usize> {
        let slot = self.slots.iter().position(|slot| {
            slot.0.compare_exchange(VACANT, IDLE, Ordering::Acquire, Ordering::Relaxed).is_ok()
        })?;
        // Relaxed ordering suffices: like the pin itself, this store precedes the fence in the first `pin`.
        self.claimed.fetch_max(slot as u64 + 1, Ordering::Relaxed);
        Some(slot)
    }

    /// Releases a slot that was returned by [`Publication::register`].
    pub fn deregister(&self, slot: usize) {
        self.slots[slot].0.store(VACANT, Ordering::Release);
    }

    /// Returns the newest version, and protects it and all later versions from reuse until
    /// [`Publication::unpin`] is called for `slot`.
    #[inline]
    pub fn pin(&self, slot: usize) -> Version {
        let seen = self.current.load(Ordering::Relaxed);
        // Release ordering ensures that a writer that sees this pin is ordered after all reads made under the
        // slot's earlier pins.
        self.slots[slot].0.store(seen, Ordering::Release);
        fence(Ordering::SeqCst);
        self.newest()
    }

    /// Releases the pin in `slot`. The reader's accesses happen before any later reuse of the pages.
    #[inline]
    pub fn unpin(&self, slot: usize) {
        self.slots[slot].0.store(IDLE, Ordering::Release);
    }

    /// Returns the oldest version that a reader may be using, or at least `u64::MAX - 1` if none is pinned.
    ///
    /// Pages whose last version is lower than the result may be reused. Only the writer may call this.
    pub fn oldest_pinned(&self) -> u64 {
        fence(Ordering::SeqCst);
        let claimed = &self.slots[..self.claimed.load(Ordering::Relaxed) as usize];
        claimed.iter().map(|slot| slot.0.load(Ordering::Acquire)).min().unwrap_or(VACANT)
    }

    #[inline]
    fn record(&self, number: u64) -> &Record {
        &self.ring[(number % RING as u64) as usize]
    }
}

impl Record {
    fn fill(&self, version: Version) {
        self.root.store(version.root.map_or(0, |no| u64::from(no.0)), Ordering::Relaxed);
        for (word, value) in self.tag.iter().zip(version.tag) {
            word.store(value, Ordering::Relaxed);
        }
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    fn version(number: u64) -> Version {
        Version { number, root: Some(PageNo(number as u32 + 2)), tag: [number; TAG_WORDS] }
    }

    #[test]
    fn pin_protects_its_version_until_it_is_released() {
        let publication = Publication::new(version(5), 2);
        let slot = publication.register().unwrap();
        assert!(publication.oldest_pinned() >= IDLE);
        assert_eq!(publication.pin(slot), version(5));
        for number in 6..30 {
            publication.publish(version(number));
            assert_eq!(publication.newest(), version(number));
            assert_eq!(publication.oldest_pinned(), 5);
        }
        publication.unpin(slot);
        assert!(publication.oldest_pinned() >= IDLE);
        assert_eq!(publication.pin(slot), version(29));
    }

    #[test]
    fn reader_slots_are_limited_and_reused() {
        let publication = Publication::new(version(0), 2);
        assert_eq!((publication.register(), publication.register()), (Some(0), Some(1)));
        assert_eq!(publication.register(), None);
        publication.deregister(0);
        assert_eq!(publication.register(), Some(0));
    }
}
