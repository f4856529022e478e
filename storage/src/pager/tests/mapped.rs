//! Tests with a real, memory-mapped index file: moving pages from frames to the mapping, read errors,
//! eviction, and returning memory to the operating system.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use bytes::Bytes;

use super::toy::{LIMITS, build, change, children, values};
use crate::disk::mem::MemDisk;
use crate::disk::{Disk, DiskError, FileName, Op, Outcome, Output};
use crate::pager::page::{PAGE_SIZE, PageNo, ReadPages, WritePages};
use crate::pager::{Load, LoadStatus, Loader, OpenedIndex, PagerError, TAG_WORDS, Writer, open};

/// A disk that consists of one temporary index file, which is deleted on drop.
pub(crate) struct FileDisk {
    path: PathBuf,
    file: Option<File>,
}

impl FileDisk {
    pub(crate) fn new(name: &str) -> FileDisk {
        let path = std::env::temp_dir().join(format!("kontiki-pager-{name}-{}", std::process::id()));
        FileDisk { path, file: None }
    }

    fn file(&self) -> &File {
        self.file.as_ref().expect("the file was created")
    }

    /// Opens the index with a mapping, creating the file on the first call.
    pub(crate) fn open(&mut self) -> OpenedIndex {
        let path = self.path.clone();
        let mapping = move || File::options().read(true).open(&path);
        open(self, Some(&mapping), LIMITS).expect("the index opens")
    }
}

impl Drop for FileDisk {
    fn drop(&mut self) {
        if self.file.is_some() {
            std::fs::remove_file(&self.path).unwrap();
        }
    }
}

impl Disk for FileDisk {
    fn list(&mut self) -> Result<Vec<(FileName, u64)>, DiskError> {
        Ok(self.file.iter().map(|file| (FileName::Index, file.metadata().unwrap().len())).collect())
    }

    fn run(&mut self, op: Op) -> Outcome {
        let outcome = match op {
            Op::Create { len, .. } => {
                let mut options = File::options();
                let file = options.read(true).write(true).create_new(true).open(&self.path).unwrap();
                self.file = Some(file);
                self.file().set_len(len)
            }
            Op::Write { offset, data, .. } => self.file().write_all_at(&data, offset),
            Op::Sync { .. } => self.file().sync_data(),
            Op::Read { offset, len, .. } | Op::Map { offset, len, .. } => {
                let mut data = vec![0; len];
                self.file().read_exact_at(&mut data, offset).unwrap();
                return Ok(Output::Data(Bytes::from(data)));
            }
            Op::Rename { .. } | Op::Remove { .. } => unreachable!("the index is never renamed or removed"),
        };
        outcome.map(|()| Output::Done).map_err(|error| DiskError::new("index.db", &error))
    }
}

/// Checkpoints the newest version and moves its pages to the mapping.
pub(crate) fn checkpoint(disk: &mut FileDisk, writer: &mut Writer) {
    let mut checkpoint = writer.begin_checkpoint(b"");
    checkpoint.run(disk).unwrap();
    checkpoint.map_pages().unwrap();
    writer.finish_checkpoint(checkpoint);
}

fn frames_in_use(writer: &Writer) -> u32 {
    writer.usage().frames - writer.usage().frames_free
}

#[test]
fn checkpointed_pages_move_to_the_mapping_and_their_frames_are_freed() {
    let mut disk = FileDisk::new("move");
    let mut writer = disk.open().writer;
    let reader = writer.reader();
    let mut root = build(&mut writer, &(0..100).collect::<Vec<_>>());
    writer.publish(root, [0; TAG_WORDS]);
    assert_eq!(frames_in_use(&writer), 101);

    let guard = reader.pin();
    let leaf = children(guard.page(root).unwrap())[5];
    let in_frame = guard.page(leaf).unwrap();
    checkpoint(&mut disk, &mut writer);
    writer.reclaim();
    assert_eq!(frames_in_use(&writer), 101, "a pinned reader may still be using the frames");
    let in_mapping = guard.page(leaf).unwrap();
    assert!(!std::ptr::eq(in_frame, in_mapping) && in_frame[16..] == in_mapping[16..]);
    drop(guard);
    writer.reclaim();
    assert_eq!(frames_in_use(&writer), 0);

    for generation in 0..20 {
        root = change(&mut writer, root, generation * 7 % 100, Some(generation as u64));
        writer.publish(root, [0; TAG_WORDS]);
        checkpoint(&mut disk, &mut writer);
        let guard = reader.pin();
        assert_eq!(values(&guard, guard.root().unwrap()), values(&writer, root));
    }
    writer.reclaim();
    assert_eq!(frames_in_use(&writer), 0);
    assert!(writer.usage().file < 150, "slots must be reused: {:?}", writer.usage());
}

#[test]
fn mapped_index_opens_without_reading_the_tree_and_populates_on_a_miss() {
    let mut disk = FileDisk::new("open");
    let mut writer = disk.open().writer;
    let root = build(&mut writer, &(0..200).collect::<Vec<_>>());
    writer.publish(root, [0; TAG_WORDS]);
    checkpoint(&mut disk, &mut writer);

    let mut writer = disk.open().writer;
    assert!(writer.page(root).is_err());
    let mut loader = Loader::new();
    assert_eq!(loader.load(&mut writer, &mut disk, root), Ok(LoadStatus::Ready));
    while let Some(load) = loader.poll_preload(&mut writer) {
        let Load::Populate(populate) = load else { panic!("{load:?} with a mapping") };
        loader.on_populated(&mut writer, populate.run()).unwrap();
    }
    assert_eq!(values(&writer, root).unwrap(), (0..200).collect::<Vec<_>>());
    assert_eq!(frames_in_use(&writer), 0);
}

#[test]
fn preloading_during_startup_loads_the_tree_and_leaves_a_corrupt_page_to_the_loader() {
    let mut disk = FileDisk::new("preload");
    let mut writer = disk.open().writer;
    let root = build(&mut writer, &(0..200).collect::<Vec<_>>());
    writer.publish(root, [0; TAG_WORDS]);
    checkpoint(&mut disk, &mut writer);
    let leaves = children(writer.page(root).unwrap());

    let mut writer = disk.open().writer;
    writer.preload_during(|_| ((), 200));
    assert!(writer.page(leaves[0]).is_err(), "nothing is loaded unless the work requests it");
    let work = |begin: &dyn Fn()| {
        begin();
        ("result", 200)
    };
    assert_eq!(writer.preload_during(work), "result");
    assert_eq!(values(&writer, root).unwrap(), (0..200).collect::<Vec<_>>());
    assert_eq!(frames_in_use(&writer), 0);

    let mut writer = disk.open().writer;
    let corrupt = leaves[3];
    disk.file().write_all_at(&[0xff], corrupt.0 as u64 * PAGE_SIZE as u64 + 99).unwrap();
    writer.preload_during(work);
    assert!(writer.page(corrupt).is_err() && writer.page(leaves[199]).is_ok());
    let error = Loader::new().load(&mut writer, &mut disk, corrupt).unwrap_err();
    assert!(matches!(error, PagerError::Corrupt { page, .. } if page == corrupt), "{error}");
}

#[test]
fn corrupt_or_truncated_file_causes_an_error_and_not_a_signal() {
    let mut disk = FileDisk::new("rot");
    let mut writer = disk.open().writer;
    let root = build(&mut writer, &(0..200).collect::<Vec<_>>());
    writer.publish(root, [0; TAG_WORDS]);
    checkpoint(&mut disk, &mut writer);
    let leaves = children(writer.page(root).unwrap());

    let mut writer = disk.open().writer;
    let (corrupt, last) = (leaves[3], leaves[199]);
    disk.file().write_all_at(&[0xff], corrupt.0 as u64 * PAGE_SIZE as u64 + 99).unwrap();
    let error = Loader::new().load(&mut writer, &mut disk, corrupt).unwrap_err();
    assert!(matches!(error, PagerError::Corrupt { page, .. } if page == corrupt), "{error}");

    let window = PageNo(last.0 / 64 * 64);
    disk.file().set_len(window.0 as u64 * PAGE_SIZE as u64).unwrap();
    let error = Loader::new().load(&mut writer, &mut disk, last).unwrap_err();
    let start = format!("reading index.db, page {}, offset {}", window.0, window.0 as usize * PAGE_SIZE);
    assert!(error.to_string().starts_with(&start), "{error}");
}

#[test]
fn cold_windows_are_evicted_whole_and_can_be_reloaded() {
    let mut disk = FileDisk::new("evict");
    let mut writer = disk.open().writer;
    let mut loader = Loader::new();
    let root = build(&mut writer, &(0..200).collect::<Vec<_>>());
    writer.publish(root, [0; TAG_WORDS]);
    checkpoint(&mut disk, &mut writer);
    writer.reclaim();
    assert_eq!(writer.usage().resident, 201);

    // The first sweep marks pages as cold and the second evicts them. The root is accessed in between, so its
    // window stays.
    let reader = writer.reader();
    let leaves = children(writer.page(root).unwrap());
    let guard = reader.pin();
    let held = guard.page(leaves[0]).unwrap();
    for _ in 0..2 {
        writer.page(root).unwrap();
        for base in (0..=writer.usage().file).step_by(64) {
            writer.sweep_window(base);
        }
    }
    assert!(guard.page(leaves[0]).is_err() && writer.page(root).is_ok());
    writer.reclaim();
    assert_eq!(
        u64::from_le_bytes(held[16..24].try_into().unwrap()),
        0,
        "a page that a pinned reader already holds must stay readable"
    );
    drop(guard);
    writer.reclaim();
    assert!(writer.usage().resident < 70, "{:?}", writer.usage());

    assert_eq!(loader.load(&mut writer, &mut disk, leaves[0]), Ok(LoadStatus::Ready));
    assert_eq!(writer.page(leaves[0]).unwrap()[16], 0);
    writer.evict(0);
    assert_eq!(writer.usage().resident, 0);
    while let Err(miss) = values(&writer, root) {
        loader.load(&mut writer, &mut disk, miss.page).unwrap();
    }
    assert_eq!(values(&writer, root).unwrap(), (0..200).collect::<Vec<_>>());
}

#[test]
fn surplus_frames_are_released_and_can_be_prefaulted_again() {
    let mut disk = MemDisk::new();
    let mut writer = open(&mut disk, None, Default::default()).unwrap().writer;
    for _ in 0..2 {
        let temporary: Vec<_> = (0..8_000).map(|_| writer.allocate()).collect();
        let root = build(&mut writer, &[1, 2, 3]);
        temporary.into_iter().for_each(|no| writer.retire(no));
        writer.publish(root, [0; TAG_WORDS]);
        let (available, in_use) = (writer.frames.available(), frames_in_use(&writer));
        assert_eq!(writer.usage().frames, 8_192);
        (0..20).for_each(|_| writer.trim_memory());
        assert_eq!(writer.usage().frames, 2_560);
        assert_eq!((writer.frames.available(), frames_in_use(&writer)), (available, in_use));
        assert_eq!(values(&writer, root).unwrap(), [1, 2, 3]);
    }
}
