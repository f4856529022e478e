//! Tests of members whose files have been written by etcd 3.4, or do not belong together.

use raft::{ConfState, MemberId};
use storage::wal::EntryId;

use super::wal::{CHECKSUM, METADATA, SNAPSHOT};
use crate::import::tests::{EtcdDir, Segment, database, message};

/// Returns the entry that adds the voter `id`.
fn addition(id: u64) -> Vec<u8> {
    message(&[(3, id)], &[(4, format!(r#"{{"id":{id},"peerURLs":["http://m{id}:1"]}}"#).as_bytes())])
}

/// Returns a member with a snapshot at `id` as etcd 3.4 writes it, whose file has the fields `configuration`.
fn with_old_snapshot(database: &[u8], log: Segment, id: EntryId, configuration: &[(u32, u64)]) -> EtcdDir {
    let dir = EtcdDir::new(database, &log.record(SNAPSHOT, &message(&[(1, id.index), (2, id.term)], &[])));
    let position = message(&[(2, id.index), (3, id.term)], &[(1, &message(configuration, &[]))]);
    let snapshot = message(&[], &[(2, &position)]);
    let file = message(&[(1, crc32c::crc32c(&snapshot).into())], &[(2, &snapshot)]);
    dir.write(&format!("snap/{:016x}-{:016x}.snap", id.term, id.index), &file);
    dir
}

#[test]
fn configuration_of_etcd_3_4_is_taken_from_the_snap_file() {
    let learner = br#"{"id":2,"peerURLs":["http://b:1"],"isLearner":true}"#;
    let database = database(3, 2, &[("meta", "confState", b""), ("members", "2", learner)]);
    let dir = |configuration: &[(u32, u64)]| {
        let log = Segment::new().puts(1..=3, 2);
        with_old_snapshot(&database, log, EntryId { index: 2, term: 2 }, configuration)
    };
    let upgraded = dir(&[(1, 1), (2, 2)]);
    assert_eq!(upgraded.read().conf_state, ConfState::new([MemberId(1)], [MemberId(2)]));
    upgraded.import().unwrap();
    dir(&[(1, 1), (1, 3)]).assert_rejected("(voters [1 3], learners [])");
}

#[test]
fn restore_by_etcdctl_3_4_is_imported_whatever_term_and_configuration_it_has_left() {
    let restored = EntryId { index: 1, term: 1 };
    for (term, row) in [(2, br#"{"voters":[1]}"#), (40, br#"{"voters":[7]}"#)] {
        let log = Segment::new().entry(1, 1, 1, &addition(1)).state(1, 1);
        let dir =
            with_old_snapshot(&database(1, term, &[("meta", "confState", row)]), log, restored, &[(1, 1)]);
        let member = dir.read();
        assert_eq!((member.applied, member.hard_state.term), (restored, 1));
        assert_eq!(member.conf_state.voters[..], [MemberId(1)]);
        dir.import().unwrap();
    }
}

#[test]
fn wal_is_imported_only_if_the_database_or_a_later_entry_knows_its_member() {
    let of_member_5 = || {
        let empty = Segment { bytes: Vec::new(), checksum: 0 };
        empty.record(CHECKSUM, &[]).record(METADATA, &message(&[(1, 5), (2, 8)], &[]))
    };
    let founded = || of_member_5().entry(1, 1, 1, &addition(5));
    for log in [founded().puts(2..=2, 2), founded().puts(2..=9, 2), founded().puts(2..=9, 7).state(7, 9)] {
        EtcdDir::new(&database(3, 2, &[]), &log).assert_rejected("is that of member 5 of cluster 8");
    }
    let joined = of_member_5().puts(1..=3, 2).entry(4, 2, 1, &addition(5));
    EtcdDir::new(&database(3, 2, &[]), &joined).import().unwrap();
}
