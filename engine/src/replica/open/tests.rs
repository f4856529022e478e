//! Tests of opening data directories that are incomplete, corrupt or on a full disk.

use storage::disk::Op;
use storage::disk::mem::MemDisk;

use super::*;
use crate::replica::force_new_cluster::force_new_cluster;
use crate::replica::tests::fixtures::{Clock, snapshot_header};
use crate::snapshot::builder::BuildError;
use crate::snapshot::transfer::SnapshotChunk;
use crate::types::Member;

/// Returns a member that has been started before, with a stray history file that its checkpoint does not
/// refer to.
fn started_member() -> (Config, MemDisk, Instant) {
    let (mut config, mut disk, now) = (Config::new(0xc1, MemberId(1), 7), MemDisk::new(), Clock::new().at(0));
    force_new_cluster(config.clone(), &mut disk, 1 << 40, now).unwrap();
    disk.put(FileName::History(7), vec![1; 4096]);
    config.has_served = true;
    (config, disk, now)
}

/// Returns a committed snapshot spool that has fewer records than its header announces.
fn truncated_snapshot() -> Vec<u8> {
    let header = snapshot_header(1 << 20);
    [
        SnapshotChunk::Header(Box::new(header)).encode(),
        SnapshotChunk::HistoryChunks(Vec::new()).encode(),
        SnapshotChunk::Commit.encode(),
    ]
    .concat()
}

fn remove_wal(disk: &mut MemDisk) {
    for (file, _) in disk.list().unwrap() {
        if matches!(file, FileName::Wal(_) | FileName::WalSpare(_) | FileName::WalManifest) {
            disk.run(Op::Remove { file }).unwrap();
        }
    }
}

#[test]
fn failed_open_deletes_no_history_file() {
    let (config, mut disk, now) = started_member();
    let intact = disk.clone();
    remove_wal(&mut disk);
    let error = open(config.clone(), &mut disk, None, 1 << 41, now).err().unwrap();
    assert!(error.to_string().contains("the WAL is missing"), "{error}");
    assert!(disk.content(FileName::History(7)).is_some());
    // Opening the intact directory deletes the stray file.
    disk = intact;
    open(config, &mut disk, None, 1 << 41, now).unwrap();
    assert!(disk.content(FileName::History(7)).is_none());
}

#[test]
fn full_disk_opens_after_the_reserve_is_deleted() {
    let (mut config, mut disk, now) = started_member();
    // Raise the maximum entry size, so that no preallocated segment is large enough.
    config.wal = wal::Config { segment_bytes_first: 12 << 20, ..wal::Config::default().for_entries(8 << 20) };
    disk.put(FileName::Reserve, vec![0; 16 << 20]);
    let mut used = 0;
    for (file, len) in disk.list().unwrap() {
        match file {
            FileName::WalSpare(_) => drop(disk.run(Op::Remove { file }).unwrap()),
            _ => used += len,
        }
    }
    disk.set_capacity(Some(used));
    assert!(open(config.clone(), &mut disk, None, 1 << 41, now).err().unwrap().is_full());
    disk.run(Op::Remove { file: FileName::Reserve }).unwrap();
    open(config, &mut disk, None, 1 << 41, now).unwrap();
}

#[test]
fn member_that_lost_its_wal_and_index_does_not_start_empty() {
    let (config, mut disk, now) = started_member();
    remove_wal(&mut disk);
    disk.run(Op::Remove { file: FileName::Index }).unwrap();
    let error = open(config, &mut disk, None, 1 << 41, now).err().unwrap();
    assert!(error.is_damage(), "{error}");
    assert!(disk.content(FileName::History(7)).is_some());
}

#[test]
fn member_with_other_voters_recovers_from_the_loss_of_its_whole_wal() {
    for keeps_manifest in [true, false] {
        let (mut config, mut disk, now) =
            (Config::new(0xc1, MemberId(1), 7), MemDisk::new(), Clock::new().at(0));
        config.initial_members =
            [1, 2, 3].map(|id| Member { id: MemberId(id), ..Member::default() }).to_vec();
        open(config.clone(), &mut disk, None, 1 << 40, now).unwrap();
        let manifest = disk.content(FileName::WalManifest).unwrap().to_vec();
        remove_wal(&mut disk);
        if keeps_manifest {
            disk.put(FileName::WalManifest, manifest);
        }
        config.has_served = true;
        for start in 2..4 {
            let opened = open(config.clone(), &mut disk, None, start << 40, now).unwrap();
            assert!(opened.replica.raft().is_recovering());
        }
    }
}

#[test]
fn lost_index_is_rebuilt_only_if_the_wal_is_complete() {
    let (config, mut complete, now) = started_member();
    let mut recycled = complete.clone();
    for start in 2..6 {
        force_new_cluster(config.clone(), &mut recycled, start << 40, now).unwrap();
    }
    let len = recycled.content(FileName::Index).unwrap().len();
    for content in [None, Some(Vec::new()), Some(vec![0; len])] {
        let mut disk = recycled.clone();
        disk.run(Op::Remove { file: FileName::Index }).unwrap();
        content.iter().for_each(|content| disk.put(FileName::Index, content.clone()));
        let files = disk.list().unwrap();
        let error = open(config.clone(), &mut disk, None, 1 << 50, now).err().unwrap();
        assert!(error.is_damage() && error.to_string().starts_with("index.db is missing"), "{error}");
        assert_eq!((disk.list().unwrap(), disk.content(FileName::Index)), (files, content.as_deref()));
    }
    complete.run(Op::Remove { file: FileName::Index }).unwrap();
    let opened = open(config, &mut complete, None, 1 << 50, now).unwrap();
    assert!(opened.replayed > 0 && opened.warnings[0].contains("is rebuilt"), "{:?}", opened.warnings);
}

/// Writes a checkpoint that lacks the row of member 1.
fn delete_member_row(disk: &mut MemDisk, limits: pager::Limits) {
    let opened = pager::open(disk, None, limits).unwrap();
    let mut payload = CheckpointMeta::decode(&opened.payload).unwrap();
    let mut index = Index::new(opened.writer, payload.root);
    let mut loader = pager::Loader::new();
    loop {
        match index.remove_row(Table::Member, &1u64.to_be_bytes()) {
            Ok(_) => break,
            Err(index::Error::Miss(page)) => drop(loader.load(index.pages_mut(), disk, page).unwrap()),
            Err(error) => panic!("{error}"),
        }
    }
    payload.root = index.root();
    index.pages_mut().publish(payload.root.page, pager::Tag::default());
    let mut checkpoint = index.pages_mut().begin_checkpoint(&payload.encode());
    while let Some((token, op)) = checkpoint.poll() {
        let outcome = disk.run(op);
        checkpoint.on_completed(token, outcome).unwrap();
    }
    checkpoint.map_pages().unwrap();
}

#[test]
fn index_without_members_is_rejected_and_not_repaired() {
    let (config, mut disk, now) = started_member();
    delete_member_row(&mut disk, config.index_limits);
    let files = disk.list().unwrap();
    let error = open_or_repair(config, &mut disk, None, 1 << 41, now).err().unwrap();
    assert!(!error.is_damage() && error.to_string().contains("lists no members"), "{error}");
    assert_eq!(disk.list().unwrap(), files);
}

#[test]
fn short_reserve_is_created_again() {
    let (config, mut disk, now) = started_member();
    disk.put(FileName::Reserve, Vec::new());
    let opened = open(config, &mut disk, None, 1 << 41, now).unwrap();
    assert!(opened.warnings.is_empty(), "{:?}", opened.warnings);
    assert!(disk.content(FileName::Reserve).is_none());
}

#[test]
fn corrupt_snapshot_is_discarded_and_the_member_starts() {
    let (config, mut disk, now) = started_member();
    disk.put(FileName::Incoming, truncated_snapshot());
    let opened = open(config.clone(), &mut disk, None, 1 << 41, now).unwrap();
    assert!(matches!(opened.discarded, Some(BuildError::Corrupt(_))), "{:?}", opened.discarded);
    assert!(opened.warnings.iter().any(|warning| warning.contains("send it again")), "{:?}", opened.warnings);
    assert!(disk.content(FileName::Incoming).is_none());
}

/// Regression test: each start used a whole WAL segment, and without a quorum no checkpoint ever released
/// one.
#[test]
fn restarts_without_a_quorum_do_not_fill_the_disk() {
    let (mut config, mut disk, now) = (Config::new(0xc1, MemberId(1), 7), MemDisk::new(), Clock::new().at(0));
    config.initial_members = [1, 2, 3].map(|id| Member { id: MemberId(id), ..Member::default() }).to_vec();
    for start in 1..=100 {
        open(config.clone(), &mut disk, None, start << 40, now).unwrap();
        config.has_served = true;
    }
    let is_wal = |file: &FileName| matches!(file, FileName::Wal(_) | FileName::WalSpare(_));
    let bytes: u64 = disk.list().unwrap().iter().filter(|(file, _)| is_wal(file)).map(|(_, len)| len).sum();
    assert!(bytes < 16 << 20, "{bytes} bytes");
}

#[test]
fn forced_cluster_ends_only_a_quarantine_that_opening_the_files_disproves() {
    let (config, mut disk, now) = (Config::new(0xc1, MemberId(1), 7), MemDisk::new(), Clock::new().at(0));
    force_new_cluster(config.clone(), &mut disk, 1 << 40, now).unwrap();
    quarantine::begin_at_startup(&mut disk, "a file is missing").unwrap();
    force_new_cluster(config.clone(), &mut disk, 2 << 40, now).unwrap();
    assert_eq!(quarantine::is_active(&mut disk), Ok(false));

    quarantine::begin(&mut disk, "a read failed").unwrap();
    force_new_cluster(config.clone(), &mut disk, 3 << 40, now).unwrap();
    assert_eq!(quarantine::is_active(&mut disk), Ok(true));
    assert!(open_or_repair(config, &mut disk, None, 4 << 40, now).unwrap().was_repaired);
}

#[test]
fn only_voter_that_has_found_damage_while_running_starts_only_when_it_is_gone() {
    let (mut config, mut disk, now) = (Config::new(0xc1, MemberId(1), 7), MemDisk::new(), Clock::new().at(0));
    for start in 1..6 {
        force_new_cluster(config.clone(), &mut disk, start << 40, now).unwrap();
    }
    config.has_served = true;
    let index = disk.content(FileName::Index).unwrap().to_vec();
    disk.put(FileName::Index, vec![0; index.len()]);
    quarantine::begin(&mut disk, "a read failed").unwrap();
    for start in 6..8 {
        let error = open_or_repair(config.clone(), &mut disk, None, start << 40, now).err();
        assert_eq!(error, Some(Error::Corrupt("a read failed".into())));
    }
    disk.put(FileName::Index, index);
    assert!(open_or_repair(config, &mut disk, None, 8 << 40, now).unwrap().was_repaired);
    assert_eq!(quarantine::is_active(&mut disk), Ok(false));
}
