//! Tests of a member that loses its log, or the start of it.

use storage::wal::EntryId;
use storage::wal::inspect::{check, cut};
use storage::wal::recover::Voters;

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

fn cut_wal(disk: &mut MemDisk, voters: Voters) {
    cut(disk, &mut MemDisk::new(), IDENTITY, EntryId::default(), voters, config().wal, 5 << 40).unwrap();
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

#[test]
fn tools_use_segments_that_were_put_back_after_the_server_had_missed_them() {
    let (mut disk, hash) = killed_member();
    let applied = crate::salvage::newest_checkpoint(&mut disk).unwrap().unwrap().1.applied;
    let intact_segments = check(&mut disk, applied).unwrap().segments;
    let mut moved = contents(&mut disk);
    moved.retain(|(file, _)| matches!(file, FileName::Wal(_)));
    for &(file, _) in &moved {
        disk.run(Op::Remove { file }).unwrap();
    }
    // A member of a larger cluster takes these steps when it starts.
    let recovered = wal::recover(&mut disk, IDENTITY, applied, Voters::Multiple).unwrap();
    wal::save_manifest(&mut disk, &recovered).unwrap();
    wal::open(&mut disk, &recovered, config().wal, 4 << 40).unwrap();
    let mut cut_by_operator = disk.clone();
    cut(
        &mut cut_by_operator,
        &mut MemDisk::new(),
        IDENTITY,
        applied,
        Voters::Multiple,
        config().wal,
        5 << 40,
    )
    .unwrap();

    for mut disk in [disk, cut_by_operator] {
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
