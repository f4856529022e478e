//! Tests of a member that loses its log, or the start of it.

use storage::wal::EntryId;
use storage::wal::inspect::{check, cut};
use storage::wal::recover::{Recovered, Voters};

use super::salvage::{flip_history, restored_member};
use super::*;
use crate::replica::force_new_cluster::force_new_cluster;

const IDENTITY: Identity = Identity { cluster: 0xc1, member: MemberId(1) };

fn served() -> Config {
    Config { has_served: true, ..config() }
}

/// Returns the disk of a member that has written `keys`, and has been killed and restarted since.
fn restarted_member(keys: Range<usize>) -> MemDisk {
    let mut member = Member::start(MemDisk::new(), 1);
    member.write(&Write::LeaseGrant(LeaseGrant { id: LeaseId(7), ttl: 600 }));
    member.write_keys(keys);
    let mut disk = Member::start(member.disk, 2).disk;
    assert_eq!(crate::salvage::newest_checkpoint(&mut disk), Ok(None));
    disk
}

/// Returns copies of `disk` without its first segment, without the bootstrap entries, and without any WAL.
fn lose_log(disk: &MemDisk) -> [MemDisk; 3] {
    let mut copies = [disk.clone(), disk.clone(), disk.clone()];
    let [without_segment, without_block, without_wal] = &mut copies;
    without_segment.run(Op::Remove { file: FileName::Wal(1) }).unwrap();
    without_block.flip_bit(FileName::Wal(1), 4096 + 20, 0);
    for (file, _) in without_wal.list().unwrap() {
        if matches!(file, FileName::Wal(_) | FileName::WalManifest) {
            without_wal.run(Op::Remove { file }).unwrap();
        }
    }
    copies
}

/// Returns the last entry of the newest checkpoint.
fn applied(disk: &mut MemDisk) -> EntryId {
    crate::salvage::newest_checkpoint(disk).unwrap().map(|(_, meta)| meta.applied).unwrap_or_default()
}

fn cut_wal(disk: &mut MemDisk, voters: Voters) {
    let applied = applied(disk);
    cut(disk, &mut MemDisk::new(), IDENTITY, applied, voters, config().wal, 5 << 40).unwrap();
}

#[test]
fn member_whose_cut_wal_keeps_only_its_term_does_not_start() {
    let [without_segment, without_block, _] = lose_log(&restarted_member(0..0));
    for lost in [without_segment, without_block] {
        let mut disk = lost.clone();
        cut_wal(&mut disk, Voters::Single);
        let before = contents(&mut disk);
        let error = open::open_or_repair(served(), &mut disk, None, 6 << 40, start_time()).err();
        assert_eq!(error, Some(open::Error::LogLost));
        assert!(contents(&mut disk) == before);
        assert!(matches!(run_export(&mut disk, true), Err(ExportError::Damaged(_))));

        // The same holds for a member of a larger cluster that is told to give up the lost entries.
        let mut config = served();
        config.initial_members.push(crate::types::Member { id: MemberId(2), ..Default::default() });
        let mut disk = lost;
        cut_wal(&mut disk, Voters::Multiple);
        let error = force_new_cluster(config, &mut disk, 6 << 40, start_time()).unwrap_err();
        assert_eq!(error.to_string(), open::Error::LogLost.to_string());
    }
}

#[test]
fn history_that_outlives_the_log_is_kept_and_exported() {
    for mut disk in lose_log(&restarted_member(1..60)) {
        let (uncut, _) = run_export(&mut disk, true).unwrap();
        assert!(uncut.revision > Revision(30) && uncut.salvaged.is_some(), "{uncut:?}");
        cut_wal(&mut disk, Voters::Single);
        let before = contents(&mut disk);
        let error = open::open_or_repair(served(), &mut disk, None, 6 << 40, start_time()).err();
        assert_eq!(error, Some(open::Error::LogLost));
        assert!(contents(&mut disk) == before);
        assert!(run_export(&mut disk, false).is_err());
        let (exported, _) = run_export(&mut disk, true).unwrap();
        assert!(exported.revision > Revision(30) && exported.salvaged.is_some(), "{exported:?}");
    }
}

/// Without syncs, a power cut can leave a history file whose contents were never written.
#[test]
fn empty_history_file_does_not_keep_a_member_from_starting() {
    let mut disk = MemDisk::new();
    open::open(config(), &mut disk, None, 5 << 40, start_time()).unwrap();
    disk.run(Op::Create { file: FileName::History(0), len: 0 }).unwrap();
    assert_eq!(open::open_or_repair(served(), &mut disk, None, 6 << 40, start_time()).err(), None);
}

fn move_segments_away(disk: &mut MemDisk) -> Vec<(FileName, Vec<u8>)> {
    let mut moved = contents(disk);
    moved.retain(|(file, _)| matches!(file, FileName::Wal(_)));
    for &(file, _) in &moved {
        disk.run(Op::Remove { file }).unwrap();
    }
    moved
}

/// Moves all WAL segments away, and takes the steps with which a member of a larger cluster then starts. Returns the
/// segments, and the writer of the new WAL.
fn start_without_segments(disk: &mut MemDisk) -> (Vec<(FileName, Vec<u8>)>, wal::Writer) {
    let moved = move_segments_away(disk);
    let recovered = read_wal(disk);
    wal::save_manifest(disk, &recovered).unwrap();
    (moved, wal::open(disk, &recovered, config().wal, 4 << 40).unwrap())
}

/// Appends the entries of `leader`, except for the first `kept`, as a member does that is still recovering.
fn fetch(disk: &mut MemDisk, mut writer: wal::Writer, leader: &Recovered, kept: usize) {
    writer.push_hard_state(1, leader.hard_state);
    writer.push_entries(2, &leader.entries[kept..]);
    while let Some((token, op)) = writer.poll(true) {
        writer.on_completed(token, disk.run(op)).unwrap();
    }
}

fn read_wal(disk: &mut MemDisk) -> Recovered {
    let applied = applied(disk);
    wal::recover(disk, IDENTITY, applied, Voters::Multiple).unwrap()
}

#[test]
fn tools_use_segments_that_were_put_back_after_the_server_had_missed_them() {
    let (mut disk, hash) = killed_member();
    let applied = applied(&mut disk);
    let intact_segments = check(&mut disk, applied).unwrap().segments;
    let mut never_started = disk.clone();
    move_segments_away(&mut never_started);
    cut_wal(&mut never_started, Voters::Multiple);
    let (moved, _) = start_without_segments(&mut disk);
    let mut cut_by_operator = disk.clone();
    cut_wal(&mut cut_by_operator, Voters::Multiple);

    for mut disk in [disk, cut_by_operator, never_started] {
        assert_eq!(check(&mut disk, applied).unwrap().segments.last().unwrap().last_entry, Some(applied));
        assert_eq!(run_verify(&mut disk).severity(), Some(Severity::WalLoss));
        for (file, content) in moved.clone() {
            disk.put(file, content);
        }
        let before = contents(&mut disk);
        assert_eq!(run_verify(&mut disk).problems, []);
        assert_eq!(check(&mut disk, applied).unwrap().segments, intact_segments);
        assert_eq!(restored_hash(&run_export(&mut disk, false).unwrap().1), hash);
        assert!(contents(&mut disk) == before);

        let mut backup = MemDisk::new();
        cut(&mut disk, &mut backup, IDENTITY, applied, Voters::Single, config().wal, 6 << 40).unwrap();
        assert_eq!(check(&mut backup, applied).unwrap().segments, intact_segments);
        assert_eq!(Member::start(disk, 7).hash(), hash);
    }
}

/// Returns a member that has the value 1 only in its history, and the value 2 only in its WAL.
fn member_that_needs_both_history_and_wal() -> Member {
    let mut member = restored_member();
    member.put(b"a", 1);
    let mut member = Member::start(restore_file(&run_export(&mut member.disk, false).unwrap().1), 5);
    member.put(b"b", 2);
    member
}

#[test]
fn salvage_uses_segments_that_were_put_back_despite_other_damage() {
    let damages: [fn(&mut MemDisk); 3] = [
        |disk| flip_history(disk, 1),
        |disk| _ = flip_value(disk, 4, |file| matches!(file, FileName::Wal(_))),
        |disk| drop(disk.run(Op::Remove { file: FileName::Index }).unwrap()),
    ];
    for damage in damages {
        let mut member = member_that_needs_both_history_and_wal();
        (3..8).for_each(|n| member.put(b"c", n));
        let never_moved = member.disk;
        let mut put_back = never_moved.clone();
        for (file, content) in start_without_segments(&mut put_back).0 {
            put_back.put(file, content);
        }
        let [expected, found] = [never_moved, put_back].map(|mut disk| {
            damage(&mut disk);
            let (exported, file) = run_export(&mut disk, true).unwrap();
            (exported, restored_hash(&file))
        });
        assert_eq!(found, expected);
    }
}

#[test]
fn segments_that_were_put_back_do_not_replace_newer_entries() {
    let mut leader = member_that_needs_both_history_and_wal();
    let mut disk = leader.disk.clone();
    leader.put(b"c", 3);
    let fetched = read_wal(&mut leader.disk);
    let (moved, writer) = start_without_segments(&mut disk);
    fetch(&mut disk, writer, &fetched, 0);
    for (file, content) in moved {
        disk.put(file, content);
    }
    assert_eq!(run_verify(&mut disk).severity(), Some(Severity::WalLoss));
    assert_eq!(restored_hash(&run_export(&mut disk, true).unwrap().1), leader.hash());

    let mut damaged = disk.clone();
    flip_history(&mut damaged, 1);
    assert_eq!(run_export(&mut damaged, true).unwrap().0.last_entry, fetched.last());

    cut_wal(&mut disk, Voters::Single);
    assert_eq!(Member::start(disk, 7).hash(), leader.hash());
}

#[test]
fn export_without_a_checkpoint_keeps_the_entries_that_have_filled_a_gap() {
    let mut member = Member::start(MemDisk::new(), 1);
    (1..9).for_each(|n| member.put(b"a", n));
    let (hash, mut disk) = (member.hash(), member.disk);
    let leader = read_wal(&mut disk);
    flip_value(&mut disk, 3, |file| matches!(file, FileName::Wal(_)));
    let recovered = read_wal(&mut disk);
    wal::save_manifest(&mut disk, &recovered).unwrap();
    let writer = wal::open(&mut disk, &recovered, config().wal, 4 << 40).unwrap();
    fetch(&mut disk, writer, &leader, recovered.entries.len());
    let (exported, file) = run_export(&mut disk, true).unwrap();
    assert_eq!((exported.last_entry, restored_hash(&file)), (leader.last(), hash));
}
