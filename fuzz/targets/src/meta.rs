//! Fuzzes the index file's meta pages and the checkpoint metadata in them, and opens a whole data directory
//! whose index file is corrupt.

use std::time::Instant;

use bytes::Bytes;
use engine::checkpoint_meta::{CheckpointMeta, IndexedConfState};
use engine::membership::{MemberProposal, MemberRow};
use engine::mvcc::index::{KeyEntry, Root};
use engine::replica::open::open;
use raft::ConfChange;
use storage::disk::FileName;
use storage::pager::layout::Meta;
use storage::pager::page::{PAGE_SIZE, PageNo};

use crate::input::{Edit, Input};
use crate::stored;

/// Runs the metadata decoders on `data`. The first byte, modulo 4, selects how the remaining bytes are used:
///
/// - 0: they are given a valid checksum and decoded as a meta page.
/// - 1: they are decoded as checkpoint metadata, a member list, a member record, a membership change, a key
///   entry and a tree root.
/// - 2: they are a list of edits to the pages of the index file of a valid data directory, which is then
///   opened.
/// - 3: as for 2, but the checksums are recomputed after the edits.
pub fn target(data: &[u8]) {
    let mut input = Input(data);
    match input.byte() % 4 {
        0 => {
            let mut page = [0; PAGE_SIZE];
            let len = input.0.len().min(PAGE_SIZE);
            page[..len].copy_from_slice(&input.0[..len]);
            stored::repair_index(&mut page);
            for slot in [PageNo(0), PageNo(1)] {
                let _ = Meta::decode(slot, &page).map(|meta| CheckpointMeta::decode(&meta.payload));
            }
        }
        1 => {
            let _ = CheckpointMeta::decode(input.0);
            let _ = IndexedConfState::decode(input.0);
            let _ = input.0.split_at_checked(8).map(|(key, value)| MemberRow::parse(key, value));
            let change = ConfChange::decode(&Bytes::copy_from_slice(input.0));
            let _ = change.map(|change| MemberProposal::decode(&change));
            let _ = KeyEntry::decode(input.0);
            let _ = input.0.first_chunk().map(Root::decode);
        }
        mode => open_edited_directory(input, mode == 3),
    }
}

fn open_edited_directory(mut input: Input<'_>, repair: bool) {
    let mut disk = stored::directory();
    let mut index =
        disk.content(FileName::Index).expect("a data directory always has an index file").to_vec();
    while let Some(edit) = input.edit() {
        let at = usize::from(edit.part) * PAGE_SIZE;
        if let Some(page) = index.get_mut(at..at + PAGE_SIZE) {
            edit.apply(page);
        }
    }
    if repair {
        stored::repair_index(&mut index);
    }
    disk.put(FileName::Index, index);
    let Ok(opened) = open(stored::config(), &mut disk, None, 1 << 43, Instant::now()) else { return };
    let mut replica = opened.replica;
    // Run the replica so that it applies the entries after the checkpoint. A corrupt page must cause a fatal
    // error and not a panic.
    for _ in 0..20 {
        if replica.advance(Instant::now()).is_err() || !stored::complete_work(&mut replica, &mut disk) {
            return;
        }
    }
}

/// Returns a valid meta page, its checkpoint metadata, and edits to the fields that refer to other data.
pub fn seeds() -> Vec<Vec<u8>> {
    let disk = stored::directory();
    let index = disk.content(FileName::Index).expect("a data directory always has an index file");
    let newest = (0..2)
        .filter_map(|slot| {
            let at = slot as usize * PAGE_SIZE;
            Meta::decode(PageNo(slot), index[at..].first_chunk()?).ok()
        })
        .max_by_key(|meta| meta.generation)
        .expect("the directory has a checkpoint");
    let page = newest.encode();
    let slot = newest.slot().0 as u8;
    let edit = |part, at, bytes: &[u8]| Edit { part, offset: at, bytes }.encode();
    let with_mode = |mode: u8, rest: &[u8]| [&[mode][..], rest].concat();
    vec![
        with_mode(0, &page[..1100]),
        with_mode(1, &newest.payload),
        with_mode(1, &[1, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0]),
        with_mode(2, &[]),
        with_mode(2, &edit(slot, 60, &[1])),
        // These edit the root, the page count, the root and revision in the checkpoint metadata, and a tree
        // page.
        with_mode(3, &edit(slot, 32, &[3])),
        with_mode(3, &edit(slot, 36, &[0xff, 0xff])),
        with_mode(3, &[edit(slot, 52, &[9]), edit(slot, 76, &[0xff; 8])].concat()),
        with_mode(3, &edit(2, 24, &[0xff; 4])),
    ]
}
