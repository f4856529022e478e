//! Tests of corrupt, truncated and unsupported index files, and of the format 1 fixture that every later
//! version must be able to open.

use super::disk::MemDisk;
use super::toy::{LIMITS, build, change, children, load_values, open_toy};
use crate::disk::{DiskError, FileName, Op};
use crate::pager::layout::{FORMAT, PageError};
use crate::pager::page::{PAGE_SIZE, PageNo};
use crate::pager::{Loader, PagerError, TAG_WORDS, open};

/// Returns a disk with `generations` checkpoints. The tree of generation `g` contains `[g, 1, 2]`.
fn disk_with(generations: u64) -> MemDisk {
    let mut disk = MemDisk::default();
    let mut writer = open_toy(&mut disk).writer;
    let mut root = build(&mut writer, &[0, 1, 2]);
    for generation in 1..=generations {
        root = change(&mut writer, root, 0, Some(generation));
        writer.publish(root, [0; TAG_WORDS]);
        let mut checkpoint = writer.begin_checkpoint(&generation.to_le_bytes());
        checkpoint.run(&mut disk).unwrap();
        writer.finish_checkpoint(checkpoint);
    }
    disk
}

#[test]
fn both_checkpoints_open_after_any_number_of_checkpoints() {
    for generations in 1..=9 {
        let mut disk = disk_with(generations);
        let mut opened = open_toy(&mut disk);
        assert_eq!((opened.generation, opened.fallback_reason), (generations, None));
        assert_eq!(load_values(&mut disk, &mut opened.writer), [generations, 1, 2]);

        let newest = generations as usize % 2 * PAGE_SIZE;
        disk.file.as_mut().unwrap()[newest + 100] ^= 1;
        let mut opened = open_toy(&mut disk);
        assert_eq!(opened.generation, generations - 1);
        assert!(matches!(
            opened.fallback_reason,
            Some(PagerError::Corrupt { reason: PageError::Checksum, .. })
        ));
        if generations > 1 {
            assert_eq!(load_values(&mut disk, &mut opened.writer), [generations - 1, 1, 2]);
        }
    }
}

#[test]
fn checkpoint_after_falling_back_to_the_older_one_is_crash_safe() {
    let mut disk = disk_with(4);
    disk.file.as_mut().unwrap()[100] ^= 1;
    let mut writer = open_toy(&mut disk).writer;
    assert_eq!(load_values(&mut disk, &mut writer), [3, 1, 2]);
    let root = writer.version().root.unwrap();
    let root = change(&mut writer, root, 1, Some(50));
    writer.publish(root, [0; TAG_WORDS]);
    let mut checkpoint = writer.begin_checkpoint(b"");
    let synced = MemDisk::with_file(disk.file.clone().unwrap());
    let mut running = synced;
    while let Some((token, op)) = checkpoint.poll() {
        let mut image = running.power_cut(|| false);
        assert_eq!(load_values(&mut image.clone(), &mut open_toy(&mut image).writer), [3, 1, 2]);
        let outcome = crate::disk::Disk::run(&mut running, op);
        checkpoint.on_completed(token, outcome).unwrap();
    }
    let mut opened = open_toy(&mut running);
    assert_eq!((opened.generation, load_values(&mut running, &mut opened.writer)), (4, vec![3, 50, 2]));
}

#[test]
fn corrupt_page_is_detected_on_load_and_named_in_the_error() {
    let disk = disk_with(1);
    let mut writer = open_toy(&mut disk.clone()).writer;
    load_values(&mut disk.clone(), &mut writer);
    let root = writer.version().root.unwrap();
    let leaf = children(crate::pager::page::ReadPages::page(&writer, root).unwrap())[2];
    for at in (0..PAGE_SIZE).step_by(if cfg!(miri) { 1024 } else { 61 }) {
        let mut disk = disk.clone();
        disk.file.as_mut().unwrap()[leaf.0 as usize * PAGE_SIZE + at] ^= 0x10;
        let mut writer = open_toy(&mut disk).writer;
        let error = Loader::new().load(&mut writer, &mut disk, leaf).unwrap_err();
        assert_eq!(error, PagerError::Corrupt { page: leaf, reason: PageError::Checksum });
        let offset = leaf.0 as usize * PAGE_SIZE;
        let text = format!("index.db is corrupt at page {}, offset {offset}: checksum mismatch", leaf.0);
        assert_eq!(error.to_string(), text);
    }
}

/// Finds the bitmap page of generation 2, by corrupting pages until opening falls back to generation 1.
fn newest_bitmap(disk: &MemDisk) -> PageNo {
    let bitmap = (2..12).map(PageNo).find(|no| {
        let mut disk = disk.clone();
        disk.file.as_mut().unwrap()[no.0 as usize * PAGE_SIZE + 77] ^= 1;
        open_toy(&mut disk).generation == 1
    });
    bitmap.expect("one page is the bitmap of the newest checkpoint")
}

#[test]
fn corrupt_bitmap_causes_a_fallback_to_the_older_checkpoint() {
    let mut disk = disk_with(2);
    let bitmap = newest_bitmap(&disk);
    disk.file.as_mut().unwrap()[bitmap.0 as usize * PAGE_SIZE] ^= 1;
    let mut opened = open_toy(&mut disk);
    assert_eq!(
        opened.fallback_reason,
        Some(PagerError::Corrupt { page: bitmap, reason: PageError::Checksum })
    );
    assert_eq!(load_values(&mut disk, &mut opened.writer), [1, 1, 2]);
}

/// Opens the index, changes one value, and writes a checkpoint up to its final sync. Returns the disk after a
/// power failure at that point, in which the meta page sectors selected by `keep` were written.
fn crash_before_final_sync(
    disk: &mut MemDisk,
    change_to: u64,
    payload: &[u8],
    keep: impl Fn(usize) -> bool,
) -> MemDisk {
    let mut writer = open_toy(disk).writer;
    load_values(disk, &mut writer);
    let root = writer.version().root.unwrap();
    let root = change(&mut writer, root, 1, Some(change_to));
    writer.publish(root, [0; TAG_WORDS]);
    let mut checkpoint = writer.begin_checkpoint(payload);
    let mut syncs = 0;
    while let Some((token, op)) = checkpoint.poll() {
        syncs += u32::from(matches!(op, Op::Sync { .. }));
        if syncs == 2 {
            break;
        }
        let outcome = crate::disk::Disk::run(disk, op);
        checkpoint.on_completed(token, outcome).unwrap();
    }
    let mut sector = 0..;
    disk.power_cut(|| sector.next().is_some_and(&keep))
}

/// Regression test for simulator seed 208. One power failure left a meta page with one sector missing, and a
/// second one, during the next checkpoint, wrote only that sector. The result was a valid meta page that
/// referred to pages that had since been reused.
#[test]
fn torn_meta_page_is_not_completed_by_a_later_torn_write() {
    const SECTOR: usize = 512;
    let payload = [7; 1000];
    for lost in 0..PAGE_SIZE / SECTOR {
        let mut disk = crash_before_final_sync(&mut disk_with(1), 50, &payload, |sector| sector != lost);
        let mut disk = crash_before_final_sync(&mut disk, 60, &payload, |sector| sector == lost);
        let mut opened = open_toy(&mut disk);
        // If the lost sector contains only zeroes, the first meta page is complete without it.
        let expected = if opened.generation == 1 { [1, 1, 2] } else { [1, 50, 2] };
        assert_eq!(load_values(&mut disk, &mut opened.writer), expected, "without sector {lost}");
    }
}

#[test]
fn checkpoint_rejected_for_a_corrupt_bitmap_stays_rejected() {
    let mut disk = disk_with(2);
    let bitmap = newest_bitmap(&disk);
    disk.file.as_mut().unwrap()[bitmap.0 as usize * PAGE_SIZE] ^= 1;
    let mut disk = crash_before_final_sync(&mut disk, 50, b"", |_| false);
    let mut opened = open_toy(&mut disk);
    assert_eq!((opened.generation, load_values(&mut disk, &mut opened.writer)), (1, vec![1, 1, 2]));
}

#[test]
fn open_fails_without_an_intact_meta_page() {
    let mut disk = disk_with(3);
    for at in [5, PAGE_SIZE + 5] {
        disk.file.as_mut().unwrap()[at] ^= 1;
    }
    let error = open(&mut disk, None, LIMITS).unwrap_err();
    assert_eq!(error, PagerError::Corrupt { page: PageNo(1), reason: PageError::Checksum });
}

#[test]
fn interrupted_creation_is_restarted() {
    for (file, generation) in [(vec![0; 2 * PAGE_SIZE], 0), (vec![], 0), (vec![0; 100], 0)] {
        let mut disk = MemDisk::with_file(file);
        assert_eq!(open_toy(&mut disk).generation, generation);
        assert_eq!(open_toy(&mut disk).fallback_reason, None);
    }
}

#[test]
fn truncated_file_causes_a_fallback_to_the_older_checkpoint() {
    let mut disk = disk_with(1);
    let file = disk.file.as_mut().unwrap();
    file.truncate(file.len() - 1);
    let opened = open_toy(&mut disk);
    assert_eq!(opened.generation, 0, "the older checkpoint, which has no pages, still opens");
    assert!(matches!(opened.fallback_reason, Some(PagerError::Corrupt { reason: PageError::Unwritten, .. })));
}

#[test]
fn file_that_exceeds_the_limits_is_rejected() {
    let mut disk = disk_with(3);
    let limits = crate::pager::Limits { page_count_max: 4, ..LIMITS };
    let error = open(&mut disk, None, limits).unwrap_err();
    assert!(matches!(error, PagerError::TooLarge { page_count_max: 4, .. }), "{error}");
}

#[test]
fn checkpoint_stops_after_a_failed_write() {
    let mut disk = MemDisk::default();
    let mut writer = open_toy(&mut disk).writer;
    let root = build(&mut writer, &[1]);
    writer.publish(root, [0; TAG_WORDS]);
    let mut checkpoint = writer.begin_checkpoint(b"");
    let (token, op) = checkpoint.poll().unwrap();
    assert!(matches!(op, Op::Write { file: FileName::Index, .. }));
    let failure = DiskError::new("writing index.db", &std::io::Error::other("broken"));
    assert_eq!(checkpoint.on_completed(token, Err(failure.clone())), Err(PagerError::Disk(failure)));
    assert!(checkpoint.poll().is_none() && !checkpoint.is_durable());
}

/// The fixture was written by `disk_with(3)` with the first version of the format. It must never be changed.
#[cfg(not(miri))]
#[test]
fn format_1_fixture_opens() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/index-v1/index.db");
    let mut disk = MemDisk::with_file(std::fs::read(path).unwrap());
    let mut opened = open_toy(&mut disk);
    assert_eq!((opened.generation, opened.payload), (3, 3u64.to_le_bytes().to_vec()));
    assert_eq!(load_values(&mut disk, &mut opened.writer), [3, 1, 2]);
}

#[test]
fn unsupported_format_is_rejected_with_a_clear_error() {
    let mut disk = disk_with(2);
    let file = disk.file.as_mut().unwrap();
    file[12..16].copy_from_slice(&99u32.to_le_bytes());
    let crc = crc32fast::hash(&file[4..PAGE_SIZE]);
    file[..4].copy_from_slice(&crc.to_le_bytes());
    let error = open(&mut disk, None, LIMITS).unwrap_err();
    assert_eq!(error, PagerError::Format { found: 99 });
    let text = "index.db has format 99, but this version of Kontiki supports only format 1; \
                use the version that wrote it";
    assert_eq!((error.to_string(), FORMAT), (text.to_string(), 1));
}
