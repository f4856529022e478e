//! Directories that are refused, and what is left of them.

use super::*;
use crate::disk::Op;
use crate::disk::mem::MemDisk;
use crate::replica::force_new_cluster::make_alone;
use crate::snapshot::transfer::{Head, Piece};
use crate::types::{Member, Revision, Seq};

/// A member that has served, and a history file that its checkpoint does not name.
#[allow(clippy::disallowed_methods, reason = "an origin; only differences count")]
fn served() -> (Config, MemDisk, Instant) {
    let (mut config, mut disk, now) = (Config::new(0xc1, 1, 7), MemDisk::new(), Instant::now());
    make_alone(config.clone(), &mut disk, 1 << 40, now).unwrap();
    disk.put(FileName::History(7), vec![1; 4096]);
    config.has_served = true;
    (config, disk, now)
}

/// A committed transfer that ends before its head says so.
fn short_transfer() -> Vec<u8> {
    let head = Head {
        applied: EntryId { index: 1 << 20, term: 3 },
        state: State { revision: Revision(7), compacted: Revision(-1) },
        floor: Revision(3),
        last_seq: Seq(8),
        members: Members::default(),
        rows: Vec::new(),
    };
    [Piece::Head(Box::new(head)).encode(), Piece::Chunks(Vec::new()).encode(), Piece::Commit.encode()]
        .concat()
}

fn remove_logs(disk: &mut MemDisk) {
    for (file, _) in disk.list().unwrap() {
        if matches!(file, FileName::Log(_) | FileName::LogSpare(_)) {
            disk.run(Op::Remove { file }).unwrap();
        }
    }
}

#[test]
fn a_refused_start_removes_no_history() {
    let (config, mut disk, now) = served();
    let whole = disk.clone();
    remove_logs(&mut disk);
    let refused = open(config.clone(), &mut disk, None, 1 << 41, now).err().unwrap();
    assert!(refused.to_string().contains("there is no log"), "{refused}");
    assert!(disk.content(FileName::History(7)).is_some());
    // One that belongs together is tidied up.
    disk = whole;
    open(config, &mut disk, None, 1 << 41, now).unwrap();
    assert!(disk.content(FileName::History(7)).is_none());
}

#[test]
fn a_full_disk_opens_with_the_room_of_the_reserve() {
    let (mut config, mut disk, now) = served();
    // Entries may be longer than before, so that no segment that was made ready is long enough.
    config.wal = wal::Config { segment_bytes_first: 12 << 20, ..wal::Config::default().for_entries(8 << 20) };
    disk.put(FileName::Reserve, vec![0; 16 << 20]);
    let mut used = 0;
    for (file, len) in disk.list().unwrap() {
        match file {
            FileName::LogSpare(_) => drop(disk.run(Op::Remove { file }).unwrap()),
            _ => used += len,
        }
    }
    disk.set_capacity(Some(used));
    assert!(open(config.clone(), &mut disk, None, 1 << 41, now).err().unwrap().is_full());
    disk.run(Op::Remove { file: FileName::Reserve }).unwrap();
    open(config, &mut disk, None, 1 << 41, now).unwrap();
}

#[test]
fn a_member_that_lost_log_and_index_does_not_begin_anew() {
    let (config, mut disk, now) = served();
    remove_logs(&mut disk);
    disk.run(Op::Remove { file: FileName::Index }).unwrap();
    let refused = open(config, &mut disk, None, 1 << 41, now).err().unwrap();
    assert!(refused.to_string().contains("there is no log"), "{refused}");
    assert!(disk.content(FileName::History(7)).is_some());
}

#[test]
fn a_damaged_transfer_is_thrown_away_and_the_member_goes_on() {
    let (config, mut disk, now) = served();
    disk.put(FileName::Incoming, short_transfer());
    let opened = open(config.clone(), &mut disk, None, 1 << 41, now).unwrap();
    assert!(matches!(opened.discarded, Some(install::Error::Damaged(_))), "{:?}", opened.discarded);
    assert!(opened.warnings.iter().any(|warning| warning.contains("send it again")), "{:?}", opened.warnings);
    assert!(disk.content(FileName::Incoming).is_none());
}

/// Found by review: each took a whole segment, and there was no checkpoint that would have let one go.
#[test]
#[allow(clippy::disallowed_methods, reason = "an origin; only differences count")]
fn starts_without_a_majority_do_not_fill_the_disk() {
    let (mut config, mut disk, now) = (Config::new(0xc1, 1, 7), MemDisk::new(), Instant::now());
    config.founders = [1, 2, 3].map(|id| Member { id, ..Member::default() }).to_vec();
    for start in 1..=100 {
        open(config.clone(), &mut disk, None, start << 40, now).unwrap();
        config.has_served = true;
    }
    let is_log = |file: &FileName| matches!(file, FileName::Log(_) | FileName::LogSpare(_));
    let bytes: u64 = disk.list().unwrap().iter().filter(|(file, _)| is_log(file)).map(|(_, len)| len).sum();
    assert!(bytes < 16 << 20, "{bytes} bytes");
}
