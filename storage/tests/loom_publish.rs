//! Checks the publication of versions and the reuse of pages with loom, which explores thread interleavings
//! and every value that a relaxed load may return.
//!
//! ```text
//! RUSTFLAGS="--cfg loom" cargo test -p kontiki-storage --test loom_publish --target-dir target/loom
//! ```
//!
//! Each page is a loom cell, so loom reports a data race if a page is written while a reader may still access
//! it. Without `--cfg loom`, this file is empty.
#![cfg(loom)]
#![expect(unsafe_code, reason = "the model shares cells between threads on purpose")]

use loom::cell::UnsafeCell;
use loom::sync::Arc;
use loom::thread;
use storage::pager::ReadWatermark;
use storage::pager::epoch::{Publication, TAG_WORDS, Version};
use storage::pager::page::PageNo;

/// Page `i` of the model has page number `FIRST + i`. Each page contains the number of the version whose root
/// it is.
const FIRST: u32 = 2;

struct Model {
    publication: Publication,
    pages: [UnsafeCell<u64>; 3],
}

// SAFETY: the cells are shared on purpose. Loom fails the test if two threads access one without
// synchronization.
unsafe impl Sync for Model {}

fn version(number: u64, page: usize) -> Version {
    Version { number, root: Some(PageNo(FIRST + page as u32)), tag: [number; TAG_WORDS] }
}

impl Model {
    /// Creates a model in which version 1 is published with page 0 as its root.
    fn new() -> Arc<Model> {
        let publication = Publication::new(version(1, 0), 1);
        Arc::new(Model { publication, pages: [1, 0, 0].map(UnsafeCell::new) })
    }

    fn write(&self, page: usize, number: u64) {
        // SAFETY: loom fails the test if another thread accesses the page concurrently.
        self.pages[page].with_mut(|cell| unsafe { *cell = number });
    }

    /// Pins the newest version, checks that its tag and its page belong to it, and unpins it. Returns the
    /// version number.
    fn read(&self, slot: usize) -> u64 {
        let version = self.publication.pin(slot);
        assert_eq!(version.tag, [version.number; TAG_WORDS], "the tag mixes words of different versions");
        let page = (version.root.expect("there is a root").0 - FIRST) as usize;
        // SAFETY: loom fails the test if another thread writes the page concurrently.
        let found = self.pages[page].with(|cell| unsafe { *cell });
        assert_eq!(found, version.number, "the page belongs to another version");
        self.publication.unpin(slot);
        version.number
    }

    /// Publishes version 2 in page 1. Then, if no reader can still hold version 1, reuses page 0 for version
    /// 3.
    fn publish_and_reuse(&self) {
        self.write(1, 2);
        self.publication.publish(version(2, 1));
        if self.publication.oldest_pinned() > 1 {
            self.write(0, 3);
            self.publication.publish(version(3, 0));
        }
    }
}

fn check(model: impl Fn() + Sync + Send + 'static) {
    let mut builder = loom::model::Builder::new();
    builder.preemption_bound = Some(3);
    builder.max_branches = 10_000;
    builder.check(model);
}

#[test]
fn reader_sees_a_consistent_version_whose_pages_are_not_reused() {
    check(|| {
        let model = Model::new();
        let slot = model.publication.register().expect("a free slot");
        let reader = {
            let model = Arc::clone(&model);
            thread::spawn(move || {
                let first = model.read(slot);
                let second = model.read(slot);
                assert!(first <= second, "the reader saw an older version after a newer one");
            })
        };
        model.publish_and_reuse();
        reader.join().unwrap();
    });
}

#[test]
fn tag_never_mixes_two_versions() {
    check(|| {
        let model = Model::new();
        let slot = model.publication.register().expect("a free slot");
        let reader = {
            let model = Arc::clone(&model);
            thread::spawn(move || model.read(slot))
        };
        // Under loom the publication ring has two entries, so version 3 overwrites the one that a reader of
        // version 1 is reading.
        model.write(1, 2);
        model.publication.publish(version(2, 1));
        model.write(2, 3);
        model.publication.publish(version(3, 2));
        reader.join().unwrap();
    });
}

#[test]
fn reused_reader_slot_still_protects_its_previous_reader() {
    check(|| {
        let model = Model::new();
        let readers = [(); 2].map(|()| {
            let model = Arc::clone(&model);
            thread::spawn(move || {
                if let Some(slot) = model.publication.register() {
                    model.read(slot);
                    model.publication.deregister(slot);
                }
            })
        });
        model.publish_and_reuse();
        readers.map(|reader| reader.join().unwrap());
    });
}

/// Compacted records may be freed only when no reader can still see a version from before the compaction.
#[test]
fn reclaim_waits_for_readers_on_other_threads() {
    check(|| {
        // A version's tag stands for its compaction revision, and page 0 for the records that the compaction
        // at 2 frees.
        let model = Model::new();
        let watermark = Arc::new(ReadWatermark::default());
        let slot = model.publication.register().expect("a free slot");
        let reader = {
            let (model, watermark) = (Arc::clone(&model), Arc::clone(&watermark));
            thread::spawn(move || {
                watermark.set(Some(model.publication.newest().tag[0] as i64));
                if model.publication.pin(slot).tag[0] == 1 {
                    // SAFETY: loom fails the test if another thread frees the page concurrently.
                    assert_eq!(model.pages[0].with(|cell| unsafe { *cell }), 1);
                }
                model.publication.unpin(slot);
                watermark.set(None);
            })
        };
        model.publication.publish(version(2, 1));
        if watermark.get().is_none_or(|watermark| watermark >= 2) {
            model.write(0, 0);
        }
        reader.join().unwrap();
    });
}
