//! Tests of a member that loses its log, or the start of it.

use storage::wal::EntryId;
use storage::wal::recover::{Recovered, Voters};

use super::salvage::{flip_history, restored_member};
use super::*;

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
    assert_eq!(engine::salvage::newest_checkpoint(&mut disk), Ok(None));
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
    engine::salvage::newest_checkpoint(disk).unwrap().map(|(_, meta)| meta.applied).unwrap_or_default()
}

/// Checks that the only member refuses to start on `disk`, and changes nothing.
fn assert_start_is_refused(disk: &mut MemDisk) {
    let before = contents(disk);
    let error = open::open_or_repair(served(), disk, None, 6 << 40, start_time()).err();
    assert!(error.as_ref().is_some_and(open::Error::is_data_loss), "{error:?}");
    assert!(contents(disk) == before);
}

#[test]
fn member_whose_wal_keeps_only_its_term_does_not_pass_for_an_empty_one() {
    let [without_segment, without_block, _] = lose_log(&restarted_member(0..0));
    for mut disk in [without_segment, without_block] {
        assert_start_is_refused(&mut disk);
        assert!(run_export(&mut disk, false).is_err());
        match run_export(&mut disk, true) {
            // The command refuses such a result.
            Ok((exported, _)) => assert!(
                exported.keys == 0 && (exported.accepted_loss.is_some() || exported.salvaged.is_some())
            ),
            Err(error) => assert!(matches!(error, ExportError::Damaged(_)), "{error}"),
        }
    }
}

#[test]
fn history_that_outlives_the_log_is_kept_and_exported() {
    let mut intact = restarted_member(1..60);
    let last = read_wal(&mut intact).last();
    for mut disk in lose_log(&intact) {
        assert_start_is_refused(&mut disk);
        assert!(run_export(&mut disk, false).is_err());
        let (exported, _) = run_export(&mut disk, true).unwrap();
        assert!(exported.revision > Revision(30) && exported.salvaged.is_some(), "{exported:?}");
        // An earlier position would rank the member below one that has fewer writes.
        assert!(exported.last_entry.is_none_or(|entry| entry == last), "{exported:?}");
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

/// Moves all WAL segments away, and takes the steps with which a member of a larger cluster then starts. Returns the
/// segments, and the writer of the new WAL.
fn start_without_segments(disk: &mut MemDisk) -> (Vec<(FileName, Vec<u8>)>, wal::Writer) {
    let mut moved = contents(disk);
    moved.retain(|(file, _)| matches!(file, FileName::Wal(_)));
    for &(file, _) in &moved {
        disk.run(Op::Remove { file }).unwrap();
    }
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
fn export_uses_segments_that_were_put_back_after_the_server_had_missed_them() {
    for later_starts in 0..3 {
        let (mut disk, hash) = killed_member();
        let (moved, _) = start_without_segments(&mut disk);
        assert!(run_export(&mut disk, false).is_err());
        for (file, content) in moved {
            disk.put(file, content);
        }
        for start in 0..later_starts {
            let recovered = read_wal(&mut disk);
            wal::save_manifest(&mut disk, &recovered).unwrap();
            wal::open(&mut disk, &recovered, config().wal, (5 + start) << 40).unwrap();
        }
        let before = contents(&mut disk);
        assert_eq!(run_verify(&mut disk).severity(), Some(Severity::WalLoss));
        assert_eq!(restored_hash(&run_export(&mut disk, false).unwrap().1), hash);
        assert!(contents(&mut disk) == before);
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

    flip_history(&mut disk, 1);
    assert_eq!(run_export(&mut disk, true).unwrap().0.last_entry, Some(fetched.last()));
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
    assert_eq!((exported.last_entry, restored_hash(&file)), (Some(leader.last()), hash));
}

#[test]
fn export_tells_which_revisions_are_known_to_be_committed() {
    let mut leader = member_that_needs_both_history_and_wal();
    let (mut disk, (committed, _)) = (leader.disk.clone(), leader.hash());
    (3..8).for_each(|n| leader.put(b"c", n));
    let (own, mut fetched) = (read_wal(&mut disk), read_wal(&mut leader.disk));
    fetched.hard_state.commit = own.last().index;
    let writer = wal::open(&mut disk, &own, config().wal, 9 << 40).unwrap();
    fetch(&mut disk, writer, &fetched, own.entries.len());
    let (exported, _) = run_export(&mut disk, false).unwrap();
    assert_eq!((exported.confirmed_revision, exported.revision), (committed, leader.hash().0));
}

#[test]
fn quiet_member_has_its_values_outside_the_wal_without_a_checkpoint() {
    // The last value fills the active chunk to different degrees.
    for count in 1..40 {
        let mut member = Member::start(MemDisk::new(), 1);
        for n in 0..count {
            member.write(&Write::Put(Put { key: &[n], value: &[n; 500], ..Put::default() }));
        }
        member.now += config().checkpoint_idle;
        (0..10).for_each(|_| member.run_once());
        let (hash, mut disk) = (member.hash(), member.disk);
        assert_eq!(engine::salvage::newest_checkpoint(&mut disk), Ok(None));
        assert_eq!(Member::start(disk.clone(), 2).hash(), hash);
        let [.., mut without_wal] = lose_log(&disk);
        assert_eq!(run_export(&mut without_wal, true).unwrap().0.keys, u64::from(count));
    }
}
