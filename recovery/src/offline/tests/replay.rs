//! Tests that the writes after the checkpoint keep their results although the users or parts of the WAL are lost.

use engine::auth::{AuthRequest, Principal, ROOT};
use engine::mvcc::index::Table;
use engine::request::{
    Alarm, AlarmAction, AlarmKind, Compare, CompareResult, CompareTarget, Op as TxnOp, Txn,
};
use engine::salvage::{LossReport, newest_checkpoint};
use engine::wire::KeyValue;

use super::salvage::{
    Snapshot, create, flip_history, key, member_with_users, restored_member, salvage, zero_block,
};
use super::*;

fn put<'a>(key: &'a [u8], value: &'a [u8]) -> Put<'a> {
    Put { key, value, ..Put::default() }
}

fn delete<'a>(key: &'a [u8], end: &'a [u8]) -> Write<'a> {
    Write::DeleteRange(DeleteRange { keys: KeyRange::new(key, end), prev_kv: false })
}

/// Returns a transaction that makes `put` if its key was last written at `modified`.
fn update(put: Put<'_>, modified: Revision) -> Write<'_> {
    let (keys, target) = (KeyRange::new(put.key, b""), CompareTarget::Mod(modified.0));
    let compare = vec![Compare { keys, result: CompareResult::Equal, target }];
    Write::Txn(Txn { compare, success: vec![TxnOp::Put(put)], failure: Vec::new() })
}

fn value(snapshot: &Snapshot, key: &[u8]) -> Option<Vec<u8>> {
    snapshot.current.get(key).map(|kv| KeyValue::parse(kv).unwrap().value.to_vec())
}

/// Adds keys that fill several pages of the index, and the key `k`, which has a lease. Both checkpoints include them.
fn with_keys(mut member: Member) -> Member {
    (0..40).for_each(|n| member.put(&key(n), 250));
    member.write(&Write::Put(Put { lease: LeaseId(7), ..put(b"k", b"old") }));
    member.checkpoint_twice(5)
}

/// Writes enough to finish a chunk, so that the history files hold all earlier writes.
fn flush_history(member: &mut Member) {
    (0..20).for_each(|n| member.put(b"filler", 100 + n));
}

/// Erases every page of the index that contains `bytes`.
fn erase_pages_with(disk: &mut MemDisk, bytes: &[u8]) {
    let index = disk.content(FileName::Index).unwrap().to_vec();
    for (block, page) in index.chunks(4096).enumerate() {
        if page.windows(bytes.len()).any(|window| window == bytes) {
            zero_block(disk, FileName::Index, block);
        }
    }
}

/// Returns the snapshot of the intact member, and the report and the snapshot after it has lost all users.
fn salvage_without_users(mut disk: MemDisk) -> (Snapshot, LossReport, Snapshot) {
    let (_, intact) = salvage(&mut disk);
    erase_pages_with(&mut disk, b"hash");
    let (loss, found) = salvage(&mut disk);
    assert!(loss.damaged_tables.contains(&Table::Auth), "{loss:?}");
    (intact, loss, found)
}

#[test]
fn history_tells_denied_requests_from_permitted_ones() {
    let mut member = with_keys(member_with_users());
    for round in 0..3 {
        member.write_denied("ann", &delete(b"\0", b"\0"));
        member.write_denied("ann", &Write::LeaseRevoke(LeaseId(7)));
        member.write_among_lookalikes(round);
        // The history shows a deletion of this key, but not of the others.
        member.write_as("bob", &Write::Put(put(b"kx", b"")));
        member.write_denied("ann", &delete(b"\0", b"\0"));
        member.write_as("bob", &delete(b"kx", b""));
    }
    flush_history(&mut member);
    let (intact, loss, found) = salvage_without_users(member.disk);
    assert!(found.versions == intact.versions && found.leases == intact.leases, "{loss:?}");
    assert!(loss.unchecked_requests.is_empty() && !loss.is_replay_uncertain, "{loss:?}");
}

#[test]
fn previous_checkpoint_and_the_wal_replace_the_users() {
    let mut member = with_keys(member_with_users());
    member.write(&Write::Auth(AuthRequest::UserAdd(b"eve", b"only in the newest", false)));
    let mut member = Member::start(member.stop(), 8);
    member.write_denied("eve", &delete(b"\0", b"\0"));
    member.write_as("bob", &delete(b"k", b""));
    let mut disk = member.disk;
    let (_, intact) = salvage(&mut disk);
    erase_pages_with(&mut disk, b"only in the newest");
    // This damage keeps the export from using the previous checkpoint as a whole.
    flip_history(&mut disk, 200);
    let (loss, found) = salvage(&mut disk);
    assert!(loss.unchecked_requests.is_empty() && !loss.damaged_tables.contains(&Table::Auth), "{loss:?}");
    assert!(found.auth == intact.auth && found.current.len() + 1 == intact.current.len(), "{loss:?}");
}

#[test]
fn unchecked_requests_remove_nothing_and_are_listed_in_order() {
    let mut member = with_keys(member_with_users());
    assert_eq!(member.revision(), Revision(43));
    let alarm = Alarm { action: AlarmAction::Activate, member: MemberId(1), kind: AlarmKind::Corrupt };
    for write in [
        delete(b"\0", b"\0"),
        Write::LeaseRevoke(LeaseId(7)),
        Write::Compact(Compact { revision: 43, physical: false }),
        Write::Alarm(alarm),
        Write::Auth(AuthRequest::UserAdd(b"eve", b"secret", false)),
    ] {
        member.write_denied("ann", &write);
    }
    member.write_as("bob", &Write::Put(put(b"k", b"new")));
    member.write_as("root", &delete(b"first", b""));
    member.compact();
    let (intact, loss, found) = salvage_without_users(member.disk);
    assert!(found.current == intact.current && found.leases == intact.leases, "{loss:?}");
    assert!(found.versions.values().any(|kv| KeyValue::parse(kv).unwrap().value == b"old"));
    let expected = [
        r#"skipped after revision 43, by "ann": delete from "\x00""#,
        r#"skipped after revision 43, by "ann": revoke lease 0000000000000007"#,
        r#"skipped after revision 43, by "ann": compact at revision 43"#,
        r#"skipped after revision 43, by "ann": raise an alarm"#,
        r#"skipped after revision 43, by "ann": add user "eve""#,
        r#"applied as revision 44, by "bob": put "k""#,
    ];
    assert_eq!(loss.unchecked_requests, expected);
    assert_eq!(loss.unconfirmed_keys, (0..40).map(key).collect());
    let summary = loss.summary().join("\n");
    assert!(summary.find("FIRST").unwrap() < summary.find("--bump-revision").unwrap(), "{summary}");
}

#[test]
fn transactions_after_an_unchecked_deletion_keep_their_results() {
    for user in ["ann", "bob"] {
        let mut member = with_keys(member_with_users());
        let modified = member.revision();
        member.write_as(user, &Write::LeaseRevoke(LeaseId(7)));
        member.put(b"counter", 1);
        member.write(&update(put(b"counter", b"2"), member.revision()));
        if user == "ann" {
            member.write(&update(put(b"k", b"new"), modified));
        }
        let (intact, loss, found) = salvage_without_users(member.disk);
        assert_eq!(value(&found, b"counter"), Some(b"2".to_vec()), "{user}");
        assert_eq!(value(&found, b"k"), value(&intact, b"k").or(Some(b"old".to_vec())), "{user}");
        assert_eq!((loss.unconfirmed_keys.contains(&b"k"[..]), found.leases.len()), (user == "bob", 1));
    }
}

#[test]
fn lease_of_a_key_that_an_unchecked_request_deletes_is_revoked_only_by_root() {
    let revoke = Write::LeaseRevoke(LeaseId(7));
    for deletion in [delete(b"k", b""), revoke.clone()] {
        for user in ["ann", "root"] {
            let mut member = with_keys(member_with_users());
            member.write_denied("ann", &deletion);
            member.write_as(user, &revoke);
            // This transaction makes the replay apply the deletion for the time being.
            member.write(&Write::Txn(create(put(b"other", b""))));
            let (intact, loss, found) = salvage_without_users(member.disk);
            assert_eq!(value(&intact, b"k").is_some(), user == "ann");
            assert_eq!(value(&found, b"k"), value(&intact, b"k"), "{user} after {deletion:?}: {loss:?}");
            assert!(found.leases == intact.leases, "{user} after {deletion:?}: {loss:?}");
            assert_eq!(loss.unchecked_requests.len(), 1 + usize::from(user == "ann"), "{loss:?}");
        }
    }
}

#[test]
fn anonymous_writes_just_after_auth_enable_are_denied_or_listed() {
    for is_root_lost in [false, true] {
        let add_root = |member: &mut Member| {
            member.write(&Write::Auth(AuthRequest::UserAdd(ROOT, b"hash", false)));
            member.write(&Write::Auth(AuthRequest::UserGrantRole(ROOT, ROOT)));
        };
        let mut member = restored_member();
        member.write(&Write::Auth(AuthRequest::UserAdd(b"ann", b"hash", false)));
        is_root_lost.then(|| add_root(&mut member));
        let mut member = with_keys(member);
        (!is_root_lost).then(|| add_root(&mut member));
        let grant = Write::LeaseGrant(LeaseGrant { id: LeaseId(8), ttl: 600 });
        for write in [delete(b"first", b""), Write::Auth(AuthRequest::Enable), delete(b"k", b""), grant] {
            member.write_by(Principal::Anonymous, &write);
        }
        let (intact, loss, found) = salvage_without_users(member.disk);
        let expected = [
            r#"skipped after revision 44, without a user: delete "k""#,
            "applied after revision 44, without a user: grant lease 0000000000000008",
        ];
        assert_eq!(loss.unchecked_requests, if is_root_lost { &expected[..] } else { &[] });
        assert!(found.current == intact.current && loss.may_have_disabled_auth == is_root_lost, "{loss:?}");
    }
}

fn flip_wal(disk: &mut MemDisk, n: u8) {
    flip_value(disk, n, |file| matches!(file, FileName::Wal(_)));
}

/// Returns the disk of a member whose WAL has lost the put of `lost`, and its snapshot from before the damage.
fn member_with_a_gap() -> (MemDisk, Snapshot) {
    let mut member = with_keys(member_with_users());
    member.put(b"before", 1);
    member.put(b"lost", 2);
    (4..7).for_each(|round| member.write_among_lookalikes(round));
    flush_history(&mut member);
    member.write_denied("ann", &delete(b"\0", b"\0"));
    member.write_as("bob", &Write::Txn(create(put(b"klast", b""))));
    let (_, intact) = salvage(&mut member.disk);
    flip_wal(&mut member.disk, 2);
    (member.disk, intact)
}

fn assert_gap_is_bridged(disk: &mut MemDisk, intact: &Snapshot) {
    assert!(matches!(run_export(disk, false), Err(ExportError::WalLoss(_) | ExportError::Damaged(_))));
    let (exported, file) = run_export(disk, true).unwrap();
    let (loss, found) = (exported.salvaged.unwrap(), Snapshot::parse(&file));
    assert!(found.versions == intact.versions && found.leases == intact.leases, "{loss:?}");
    assert!(exported.accepted_loss.is_some() && loss.missing_requests.is_empty(), "{loss:?}");
    assert_eq!(loss.revisions_from_history.map(|range| *range.start()), Some(Revision(45)));
}

#[test]
fn transactions_that_change_a_key_several_times_do_not_end_the_history() {
    let write = || TxnOp::Put(put(b"z", b"value"));
    let delete = || TxnOp::DeleteRange(DeleteRange { keys: KeyRange::new(b"z", b"\0"), prev_kv: false });
    let mut member = with_keys(member_with_users());
    // Each transaction runs before and after the lost entry, on a key that is absent and on one that exists.
    for n in [2, 3] {
        for success in [vec![write(), delete()], vec![delete(), write(), delete()], vec![delete(), write()]] {
            let txn = Write::Txn(Txn { success, ..Txn::default() });
            member.write(&txn);
            member.write(&Write::Put(put(b"z", b"old")));
            member.write(&txn);
        }
        member.put(b"other", n);
    }
    flush_history(&mut member);
    let (_, intact) = salvage(&mut member.disk);
    flip_wal(&mut member.disk, 2);
    let (exported, file) = run_export(&mut member.disk, true).unwrap();
    let loss = exported.salvaged.unwrap();
    assert!(loss.revisions_from_history.is_some() && exported.last_entry.is_none(), "{loss:?}");
    assert!(Snapshot::parse(&file).versions == intact.versions, "{loss:?}");
}

#[test]
fn history_replaces_lost_entries_and_the_wal_continues_after_it() {
    let (mut disk, intact) = member_with_a_gap();
    assert_gap_is_bridged(&mut disk, &intact);
    let mut without_keys = disk.clone();
    erase_pages_with(&mut without_keys, &key(30));
    assert_gap_is_bridged(&mut without_keys, &intact);
}

#[test]
fn entries_after_a_gap_that_the_history_does_not_reach_are_listed() {
    let mut member = with_keys(restored_member());
    [(b"a", 1), (b"b", 2), (b"c", 3)].into_iter().for_each(|(key, n)| member.put(key, n));
    member.write(&delete(b"a", b""));
    let last = member.replica.published().index;
    flip_wal(&mut member.disk, 2);
    let (exported, _) = run_export(&mut member.disk, true).unwrap();
    let expected = [
        format!(r#"missing request in entry {}, by the cluster: put "c""#, last - 1),
        format!(r#"missing request in entry {last}, by the cluster: delete "a""#),
    ];
    assert_eq!(exported.salvaged.unwrap().details().collect::<Vec<_>>(), expected);
    assert_eq!(exported.revision, Revision(44));
}

#[test]
fn start_with_a_damaged_wal_keeps_the_history_after_the_checkpoint() {
    for extra_keys in [0, 3, 9] {
        let mut member = with_keys(restored_member());
        (0..extra_keys).for_each(|n| member.put(&key(n), 251));
        let mut member = Member::start(member.stop(), 7);
        (1..90).for_each(|n| member.put(&[b'k', n], n));
        let mut disk = member.disk;
        let (_, intact) = salvage(&mut disk);
        flip_wal(&mut disk, 2);
        let checkpoint = newest_checkpoint(&mut disk).unwrap().unwrap().1;
        let (config, mark) = (config(), checkpoint.mark);
        for is_loss_new in [true, false] {
            let mut store = open::open_checkpoint(&config, &mut disk).unwrap();
            store.history_mut().keep_unreferenced_records(&mut disk, is_loss_new).unwrap();
            // The member may now overwrite the rest of its active segment.
            let active = FileName::History(mark.segment);
            if let Some(content) = disk.content(active) {
                disk.put(active, content[..mark.offset as usize + mark.written as usize].to_vec());
            }
        }
        let (_, file) = run_export(&mut disk, true).unwrap();
        assert!(Snapshot::parse(&file).versions == intact.versions, "{extra_keys}");
    }
}

#[test]
fn history_after_the_checkpoint_is_deleted_only_if_the_wal_is_intact() {
    let mut config = config();
    config.initial_members.push(engine::types::Member { id: MemberId(2), ..Default::default() });
    for has_lost_data in [false, true] {
        let mut disk = MemDisk::new();
        disk.put(FileName::History(3), vec![1; 4096]);
        open::open(Config { has_lost_data, ..config.clone() }, &mut disk, None, 5 << 40, start_time())
            .unwrap();
        assert_eq!(disk.content(FileName::History(3)).is_some(), has_lost_data);
    }
}

#[test]
fn export_without_an_index_does_not_advise_an_export() {
    let mut disk = with_keys(restored_member()).disk;
    disk.run(Op::Remove { file: FileName::Index }).unwrap();
    let (error, warnings) =
        (run_export(&mut disk, false).unwrap_err(), run_export(&mut disk, true).unwrap().0.warnings);
    for text in [error.to_string(), warnings.concat()] {
        assert!(text.contains("index.db") && !text.contains("export"), "{text}");
    }
}

#[test]
fn every_kind_of_loss_has_a_line_in_the_report() {
    let none = LossReport::default;
    let table = |table| LossReport { damaged_tables: vec![table], ..none() };
    let range = Revision(4)..=Revision(6);
    for (loss, expected) in [
        (
            LossReport { lost_keys: [(b"a".to_vec(), Revision(3))].into(), ..none() },
            "\"a\", written at revision 3",
        ),
        (LossReport { unconfirmed_keys: [b"a".to_vec()].into(), ..none() }, "unconfirmed key \"a\""),
        (LossReport { unnamed_keys: 2, ..none() }, "at least 2"),
        (
            LossReport { lost_revisions: vec![range.clone()], is_checkpoint_lost: true, ..none() },
            "without being listed",
        ),
        (
            LossReport { revisions_from_history: Some(range), ..none() },
            "revisions 4 to 6 are from the history",
        ),
        (LossReport { missing_requests: vec![String::new()], ..none() }, "were not applied"),
        (LossReport { compacted: Some(Revision(9)), ..none() }, "compacted at revision 9"),
        (
            LossReport { compacted: Some(Revision(9)), unchecked_requests: vec![String::new()], ..none() },
            "LACKS the previous value",
        ),
        (LossReport { recreated_leases: [LeaseId(7)].into(), ..none() }, "TTL of 3600 seconds: 1"),
        (LossReport { may_have_disabled_auth: true, ..none() }, "DISABLED"),
        (table(Table::Auth), "etcdctl auth status"),
        (table(Table::Alarm), "because of an alarm"),
        (table(Table::Lease), "an expired lease"),
    ] {
        let text = loss.summary().into_iter().chain(loss.details()).collect::<String>();
        assert!(text.contains(expected), "{text}");
    }
    assert!(none().summary().is_empty());
}
