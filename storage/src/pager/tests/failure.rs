//! Tests a restart after a failed disk operation, when the page cache may show data that is not durable.

use std::io::ErrorKind;

use super::toy::{build, change, load_values, open_toy};
use crate::disk::Disk;
use crate::disk::mem::{Fault, MemDisk};
use crate::disk::pcg::Pcg;
use crate::pager::{PagerError, TAG_WORDS, Writer};

/// The number of values in the tree.
const VALUE_COUNT: u64 = 6;

/// Publishes a tree in which every value is `number`, and checkpoints it. `after` is called with the disk
/// after each operation.
fn checkpoint(
    disk: &mut MemDisk,
    writer: &mut Writer,
    number: u64,
    mut after: impl FnMut(&MemDisk),
) -> Result<(), PagerError> {
    let root = match writer.version().root {
        None => build(writer, &[number; VALUE_COUNT as usize]),
        Some(root) => (0..VALUE_COUNT as usize).fold(root, |root, i| change(writer, root, i, Some(number))),
    };
    writer.publish(root, [0; TAG_WORDS]);
    let mut checkpoint = writer.begin_checkpoint(&number.to_le_bytes());
    while let Some((token, op)) = checkpoint.poll() {
        let outcome = disk.run(op);
        checkpoint.on_completed(token, outcome)?;
        after(disk);
    }
    writer.finish_checkpoint(checkpoint);
    Ok(())
}

/// Returns the value in the opened tree, after verifying that all of its values are equal.
fn number(disk: &mut MemDisk, opened: &mut Writer) -> u64 {
    let values = load_values(disk, opened);
    assert!(values.iter().all(|value| *value == values[0]), "{values:?}");
    values[0]
}

/// Regression test for a simulator failure (failing operations with a checkpoint at every startup, seed 0,
/// operation 85). The write of a meta page failed, but reached the disk during a later power failure, after
/// the slots that it referred to had been reused.
#[test]
fn checkpoints_are_crash_safe_after_a_failed_operation_and_a_restart() {
    for failing in 0.. {
        let mut disk = MemDisk::new();
        let mut writer = open_toy(&mut disk).writer;
        for number in 1..=3 {
            checkpoint(&mut disk, &mut writer, number, |_| ()).unwrap();
        }
        disk.inject(disk.operations() + failing, Fault::Fail(ErrorKind::Other));
        if checkpoint(&mut disk, &mut writer, 4, |_| ()).is_ok() {
            assert!(failing >= 4, "a checkpoint needs at least 4 operations, but took {failing}");
            return;
        }
        disk.kill(&mut Pcg::new(failing));

        let mut writer = open_toy(&mut disk).writer;
        let mut durable = number(&mut disk, &mut writer);
        assert!((3..=4).contains(&durable), "{durable} after operation {failing} failed");
        for next in 5..=7 {
            checkpoint(&mut disk, &mut writer, next, |disk| {
                for cut in 0..if cfg!(miri) { 2 } else { 32 } {
                    let mut disk = disk.clone();
                    disk.crash(&mut Pcg::new(cut));
                    let mut opened = open_toy(&mut disk);
                    let number = number(&mut disk, &mut opened.writer);
                    assert!([durable, next].contains(&number), "{number} after operation {failing} failed");
                }
            })
            .unwrap();
            durable = next;
        }
    }
}

#[test]
fn checkpoint_continues_after_any_write_but_no_sync_has_found_the_disk_full() {
    let mut continued = Vec::new();
    for failing in 0.. {
        let mut disk = MemDisk::default();
        let mut writer = open_toy(&mut disk).writer;
        let root = build(&mut writer, &[7; VALUE_COUNT as usize]);
        writer.publish(root, [0; TAG_WORDS]);
        let mut checkpoint = writer.begin_checkpoint(b"");
        disk.inject(disk.operations() + failing, Fault::Fail(ErrorKind::StorageFull));
        let Err(error) = checkpoint.run(&mut disk) else { break };
        assert!(matches!(error, PagerError::Disk(error) if error.is_full()));
        continued.push(checkpoint.is_disk_full());
        if checkpoint.is_disk_full() {
            checkpoint.run(&mut disk).unwrap();
            disk.crash(&mut Pcg::new(failing));
            let mut reopened = open_toy(&mut disk).writer;
            assert_eq!(number(&mut disk, &mut reopened), 7);
        }
    }
    // The operations are the write of the pages, a sync, the write of the meta page, and a sync.
    assert_eq!(continued, [true, false, true, false]);
}
