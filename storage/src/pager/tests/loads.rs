//! Tests of page loading and frame prefaulting, including changes to the tree while a load is in flight.

use super::disk::MemDisk;
use super::toy::{LIMITS, build, change, children, load_values, open_toy, values};
use crate::disk::{Disk, Op};
use crate::pager::page::{PAGE_SIZE, PageNo, ReadPages, WritePages};
use crate::pager::{Limits, Load, LoadStatus, Loader, TAG_WORDS, Writer, open};

/// The number of values in the tree. Each has its own page, so the tree spans two load windows.
const COUNT: u64 = 100;

/// Returns a reopened store in which only the window that contains the root has been loaded.
fn reopened_store() -> (MemDisk, Writer, PageNo, Loader) {
    let mut disk = MemDisk::default();
    let mut writer = open_toy(&mut disk).writer;
    let root = build(&mut writer, &(0..COUNT).collect::<Vec<_>>());
    writer.publish(root, [0; TAG_WORDS]);
    checkpoint(&mut disk, &mut writer);
    let mut writer = open_toy(&mut disk).writer;
    let mut loader = Loader::new();
    assert_eq!(loader.load(&mut writer, &mut disk, root), Ok(LoadStatus::Ready));
    (disk, writer, root, loader)
}

fn checkpoint(disk: &mut MemDisk, writer: &mut Writer) {
    let mut checkpoint = writer.begin_checkpoint(b"");
    checkpoint.run(disk).unwrap();
    writer.finish_checkpoint(checkpoint);
}

#[test]
fn one_read_loads_all_missing_pages_of_a_window() {
    let (mut disk, mut writer, root, mut loader) = reopened_store();
    let missing: Vec<PageNo> =
        children(writer.page(root).unwrap()).into_iter().filter(|no| writer.page(*no).is_err()).collect();
    assert_eq!(missing.first(), Some(&PageNo(2)), "the first window must not be loaded yet");
    assert_eq!(loader.request(&writer, PageNo(5)), LoadStatus::Pending);
    assert_eq!(loader.request(&writer, PageNo(6)), LoadStatus::Pending);
    let Some(Load::Read(token, op)) = loader.poll(&mut writer) else { panic!("expected a read") };
    assert!(matches!(op, Op::Read { offset: 8192, len, .. } if len == 62 * PAGE_SIZE), "{op:?}");
    assert_eq!(loader.request(&writer, PageNo(7)), LoadStatus::Pending);
    assert!(loader.poll(&mut writer).is_none(), "all three pages are in the same window");
    let outcome = disk.run(op);
    loader.on_completed(&mut writer, token, outcome).unwrap();
    assert_eq!(loader.request(&writer, PageNo(7)), LoadStatus::Ready);
    assert_eq!(values(&writer, root).unwrap(), (0..COUNT).collect::<Vec<_>>());
    assert!(loader.poll_preload(&mut writer).is_none(), "everything is in memory");
}

#[test]
fn page_outside_the_tree_is_not_loaded() {
    let (_, writer, _, mut loader) = reopened_store();
    for no in [0, 1, 500, u32::MAX] {
        assert_eq!(loader.request(&writer, PageNo(no)), LoadStatus::NotLive, "page {no}");
    }
}

#[test]
fn slot_is_not_reused_while_it_is_being_loaded() {
    let (mut disk, mut writer, mut root, mut loader) = reopened_store();
    let leaf = children(writer.page(root).unwrap())[0];
    assert_eq!(loader.request(&writer, leaf), LoadStatus::Pending);
    let Some(Load::Read(token, op)) = loader.poll(&mut writer) else { panic!("expected a read") };

    // Remove the leaf without reading it, then checkpoint until no checkpoint contains it.
    root = change(&mut writer, root, 0, None);
    for _ in 0..4 {
        root = change(&mut writer, root, 0, None);
        writer.publish(root, [0; TAG_WORDS]);
        checkpoint(&mut disk, &mut writer);
    }
    while writer.reclaim() {}
    let before = writer.available_pages();
    let fresh: Vec<PageNo> = (0..150).map(|_| writer.allocate()).collect();
    assert!(!fresh.contains(&leaf), "{leaf:?} is being read");
    fresh.into_iter().for_each(|no| writer.retire(no));
    assert_eq!(writer.available_pages(), before);

    let outcome = disk.run(op);
    loader.on_completed(&mut writer, token, outcome).unwrap();
    assert!(writer.page(leaf).is_err(), "a retired page must not become resident");
    while writer.reclaim() {}
    assert!(writer.available_pages() > before, "the leaf's slot must be free now");
    assert_eq!(values(&writer, root).unwrap(), (5..COUNT).collect::<Vec<_>>());
}

#[test]
fn full_index_is_reported_before_an_allocation_fails() {
    let (mut disk, mut writer, ..) = reopened_store();
    while writer.check_capacity().is_ok() {
        writer.allocate();
    }
    assert_eq!(writer.available_pages(), 32);
    let error = writer.check_capacity().unwrap_err();
    assert!(!error.is_damage() && error.to_string().contains("ulimit -v"), "{error}");

    // These are the steps that the message gives.
    drop(writer);
    let mut writer = open(&mut disk, None, Limits { page_count_max: 2048, ..LIMITS }).unwrap().writer;
    assert!(writer.available_pages() > LIMITS.page_count_max);
    assert_eq!(load_values(&mut disk, &mut writer), (0..COUNT).collect::<Vec<_>>());
}

#[test]
fn idle_store_prefaults_only_a_few_chunks() {
    let mut disk = MemDisk::default();
    let mut writer = open_toy(&mut disk).writer;
    let root = build(&mut writer, &[1]);
    writer.publish(root, [0; TAG_WORDS]);
    while let Some(prefault) = writer.poll_prefault() {
        assert!(writer.poll_prefault().is_none(), "only one job runs at a time");
        writer.on_prefaulted(prefault.run().unwrap());
    }
    let usage = writer.usage();
    assert!(usage.frames_free >= 1024 && usage.frames as usize * PAGE_SIZE <= 8 << 20, "{usage:?}");
}
