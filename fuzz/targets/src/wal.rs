//! Fuzzes WAL recovery with corrupt segment files. Recovery may keep the entries, truncate the log or fail,
//! but its result must be consistent and repeatable.

use storage::disk::FileName;
use storage::disk::mem::MemDisk;
use storage::wal::recover::Voters;
use storage::wal::{EntryId, inspect, open, recover};

use crate::input::{Edit, Input};
use crate::stored;

/// Applies the edits in `data` to the segments of a valid WAL, then recovers and opens it.
///
/// The first byte holds options, and the remaining bytes are the edits:
///
/// - Bit 0 recomputes the checksums after the edits.
/// - Bit 1 also repairs the checksum chain between blocks.
/// - Bit 2 recovers as a member of a cluster with several voters.
/// - Bit 3 recovers with a nonzero applied index.
///
/// If the first byte is 255, the remaining bytes are instead the whole contents of the only segment.
///
/// # Panics
///
/// Panics if the recovered entries have a gap, or if a second recovery fails or returns different entries.
pub fn target(data: &[u8]) {
    let mut input = Input(data);
    let mode = input.byte();
    let mut disk = edited_disk(mode, input);
    let _ = inspect::check(&mut disk, EntryId::default());
    let voters = if mode & 4 == 0 { Voters::Single } else { Voters::Multiple };
    let applied = if mode & 8 == 0 { EntryId::default() } else { EntryId { index: 4, term: 2 } };
    let Ok(recovered) = recover(&mut disk, stored::IDENTITY, applied, voters) else { return };
    assert!(
        recovered.entries.windows(2).all(|pair| pair[0].index + 1 == pair[1].index),
        "the recovered entries have a gap"
    );
    if open(&mut disk, &recovered, stored::log_config(), 1 << 42).is_err() {
        return;
    }
    let second_recovery = recover(&mut disk, stored::IDENTITY, applied, voters)
        .expect("cannot recover a WAL that was just opened");
    assert_eq!(second_recovery.entries, recovered.entries, "a restart changed the recovered entries");
}

fn edited_disk(mode: u8, mut input: Input<'_>) -> MemDisk {
    let mut disk = stored::directory();
    if mode == u8::MAX {
        let mut disk = MemDisk::new();
        disk.put(FileName::Wal(1), input.0.to_vec());
        return disk;
    }
    let logs: Vec<_> =
        stored::files(&mut disk).into_iter().filter(|name| matches!(name, FileName::Wal(_))).collect();
    let content = |name: &FileName| disk.content(*name).expect("the file was just listed").to_vec();
    let mut contents: Vec<Vec<u8>> = logs.iter().map(content).collect();
    while let Some(edit) = input.edit() {
        let part = usize::from(edit.part) % contents.len();
        edit.apply(&mut contents[part]);
    }
    for (name, mut content) in logs.into_iter().zip(contents) {
        if mode & 1 != 0 {
            stored::repair_log(&mut content, mode & 2 != 0);
        }
        disk.put(name, content);
    }
    disk
}

/// Returns edits to block headers, entry frames, and both copies of a segment header.
pub fn seeds() -> Vec<Vec<u8>> {
    let edit = |part, at, bytes: &[u8]| Edit { part, offset: at, bytes }.encode();
    let with_mode = |mode: u8, edits: &[Vec<u8>]| [&[mode][..], &edits.concat()].concat();
    vec![
        vec![0],
        vec![11],
        // These cover a torn block, a lost segment header, entry and block numbers, the body length, and
        // frames.
        with_mode(0, &[edit(0, 4096 * 3 + 200, b"torn")]),
        with_mode(4, &[edit(1, 0, &[0; 15]), edit(1, 0xf000, &[0; 15])]),
        with_mode(1, &[edit(0, 4096 + 48, &[9]), edit(0, 4096 + 104, &[8])]),
        with_mode(3, &[edit(0, 8192 + 112, &[0xff, 0xff]), edit(1, 4096 + 80, &[0x7f])]),
        with_mode(3, &[edit(0, 4096 + 128, &[1, 2, 3, 4, 5, 6, 7, 8]), edit(1, 128, &[0xff; 12])]),
        with_mode(255, &[b"KontiLog\x01\0\0\0".to_vec(), vec![0; 500]]),
    ]
}
