//! Tests that damage the index and the history, and compare the salvaged snapshot with that of the intact
//! member.

use std::collections::BTreeMap;

use engine::auth::{Access, AuthRequest, Permission, Principal, ROOT};
use engine::mvcc::RowKey;
use engine::mvcc::index::Table;
use engine::request::{
    Alarm, AlarmAction, AlarmKind, Compare, CompareResult, CompareTarget, Op as TxnOp, Txn,
};
use engine::salvage::{LossReport, PLACEHOLDER};
use engine::wire::KeyValue;
use storage::disk::BLOCK_SIZE;

use super::*;

type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

/// The contents of a snapshot file that passes the checks of a restore.
#[derive(Debug, PartialEq)]
pub(super) struct Snapshot {
    pub versions: Rows,
    /// The encoded `KeyValue` of each key that exists.
    pub current: Rows,
    pub leases: Rows,
    pub auth: [Rows; 3],
}

impl Snapshot {
    pub(super) fn parse(file: &[u8]) -> Snapshot {
        let read = |buffer: &mut [u8], at: u64| -> io::Result<()> {
            buffer.copy_from_slice(&file[at as usize..][..buffer.len()]);
            Ok(())
        };
        let database = Database::open(&read, file.len() as u64, false).unwrap();
        RestorePlan::new(&database, 0).unwrap();
        let bucket = |name| {
            let mut rows = Rows::new();
            let add = |key: &[u8], value: &[u8]| -> Result<(), crate::snapshot_file::read::Error> {
                rows.insert(key.to_vec(), value.to_vec());
                Ok(())
            };
            database.for_each_row(name, add).unwrap();
            rows
        };
        let (versions, mut current) = (bucket("key"), Rows::new());
        for (row, value) in &versions {
            let ((_, _, is_tombstone), kv) = (RowKey::parse(row).unwrap(), KeyValue::parse(value).unwrap());
            assert_ne!(kv.value, PLACEHOLDER);
            current.remove(kv.key);
            current.extend((!is_tombstone).then(|| (kv.key.to_vec(), value.clone())));
        }
        Snapshot {
            versions,
            current,
            leases: bucket("lease"),
            auth: ["auth", "authUsers", "authRoles"].map(bucket),
        }
    }

    /// Returns the versions that `loss` does not account for.
    fn other_versions(&self, loss: &LossReport) -> Vec<(&Vec<u8>, &Vec<u8>)> {
        let is_kept = |(row, kv): &(&Vec<u8>, &Vec<u8>)| {
            Some(RowKey::parse(row).unwrap().0) > loss.compacted
                && !loss.lost_keys.contains_key(KeyValue::parse(kv).unwrap().key)
        };
        self.versions.iter().filter(is_kept).collect()
    }
}

/// Returns a name that is long enough for the keys to fill several pages. Key 5 also needs overflow pages.
pub(super) fn key(n: usize) -> Vec<u8> {
    format!("{n:03}-").repeat(if n == 5 { 400 } else { 50 }).into_bytes()
}

impl Member {
    pub(super) fn put(&mut self, key: &[u8], n: u8) {
        self.write(&Write::Put(Put { key, value: &[n; 500], ..Put::default() }));
    }

    /// Proposes `write` on behalf of `user`, and waits until it has failed.
    pub(super) fn write_denied(&mut self, user: &str, write: &Write<'_>) {
        self.apply(Principal::User(user, self.replica.auth().revision), write).unwrap_err();
    }

    pub(super) fn revision(&self) -> Revision {
        self.replica.view().revision
    }

    pub(super) fn compact(&mut self) {
        self.write(&Write::Compact(Compact { revision: self.revision().0, physical: false }));
    }

    /// Enables authentication, with root as the only user.
    fn enable_auth(&mut self) {
        for request in [
            AuthRequest::UserAdd(ROOT, b"hash", false),
            AuthRequest::RoleAdd(ROOT),
            AuthRequest::UserGrantRole(ROOT, ROOT),
            AuthRequest::Enable,
        ] {
            self.write(&Write::Auth(request));
        }
    }

    /// Writes puts, deletes, and transactions that compare the revision of their key, as Kubernetes does.
    fn write_mix(&mut self, numbers: Range<usize>, key_count: usize) {
        for n in numbers {
            let (key, other, value) = (key(n * 7 % key_count), key(100 + n % 3), n.to_le_bytes().repeat(9));
            let put =
                Put { key: &key, value: &value, lease: LeaseId(7 * i64::from(n % 5 == 0)), ..Put::default() };
            let modified = self.replica.view().get(&key).ok().flatten().map_or(0, |found| found.modified.0);
            let keys = KeyRange::new(&key, b"");
            self.write(&match n % 6 {
                0 | 3 => Write::Txn(Txn {
                    compare: vec![Compare {
                        keys,
                        result: CompareResult::Equal,
                        target: CompareTarget::Mod(modified),
                    }],
                    success: vec![TxnOp::Put(put), TxnOp::Put(Put { key: &other, ..put })],
                    failure: Vec::new(),
                }),
                4 => Write::DeleteRange(DeleteRange { keys, prev_kv: false }),
                _ => Write::Put(put),
            });
        }
    }

    /// Stops and starts the member twice, so that both checkpoints include all writes so far.
    pub(super) fn checkpoint_twice(self, nonce: u64) -> Member {
        Member::start(Member::start(self.stop(), nonce).stop(), nonce + 1)
    }
}

/// Starts a member whose WAL cannot rebuild the store, because the store was restored from a snapshot.
pub(super) fn restored_member() -> Member {
    let mut origin = Member::start(MemDisk::new(), 1);
    origin.write(&Write::LeaseGrant(LeaseGrant { id: LeaseId(7), ttl: 600 }));
    origin.put(b"first", 200);
    Member::start(restore_file(&run_export(&mut origin.disk, false).unwrap().1), 4)
}

/// Returns the disk of a killed member with overwrites, deletes, a lease and authentication.
fn busy_member(is_compacted: bool) -> MemDisk {
    let mut member = restored_member();
    member.enable_auth();
    member.write_mix(0..61, 61);
    member.write_mix(61..120, 13);
    if is_compacted {
        let revision = member.revision();
        member.compact();
        member.run_until(|replica| replica.store().is_reclaimed(revision));
    }
    member.write_mix(120..150, 61);
    let mut member = member.checkpoint_twice(5);
    member.write_mix(150..165, 61);
    member.disk
}

pub(super) fn salvage(disk: &mut MemDisk) -> (LossReport, Snapshot) {
    let (exported, file) = run_export(disk, true).unwrap();
    assert_eq!(exported.accepted_loss, None);
    (exported.salvaged.unwrap_or_default(), Snapshot::parse(&file))
}

/// Checks that `found` differs from `intact` only as `loss` says.
fn check_loss(intact: &Snapshot, found: &Snapshot, loss: &LossReport, damage: &str) {
    if *loss == LossReport::default() {
        return assert!(found == intact, "{damage}: a loss was not reported");
    }
    for key in loss.lost_keys.keys() {
        assert!(!found.current.contains_key(key), "{damage}: a lost key was exported");
    }
    if !loss.is_replay_uncertain {
        let is_listed =
            |key: &&Vec<u8>| loss.lost_keys.contains_key(*key) || loss.unconfirmed_keys.contains(*key);
        let value = |snapshot: &Snapshot, key| {
            snapshot.current.get(key).map(|kv| KeyValue::parse(kv).unwrap().value.to_vec())
        };
        for key in intact.current.keys().chain(found.current.keys()).filter(|key| !is_listed(key)) {
            let may_be_unnamed =
                loss.unnamed_keys > 0 || (loss.is_checkpoint_lost && !loss.lost_revisions.is_empty());
            let is_same = if loss.unconfirmed_keys.is_empty() {
                found.current.get(key) == intact.current.get(key)
            } else {
                value(found, key) == value(intact, key)
            };
            assert!(
                is_same || (may_be_unnamed && !found.current.contains_key(key)),
                "{damage}: {}",
                key.escape_ascii()
            );
        }
        assert!(
            loss.lost_keys.keys().all(|key| intact.current.contains_key(key)),
            "{damage}: a deleted key is listed"
        );
        if loss.unconfirmed_keys.is_empty() {
            assert!(found.other_versions(loss) == intact.other_versions(loss), "{damage}: history");
        }
    }
    let may_have_lost_lease = loss.damaged_tables.contains(&Table::Lease);
    assert!(found.leases == intact.leases || may_have_lost_lease, "{damage}: leases");
    assert!(found.auth == intact.auth || loss.damaged_tables.contains(&Table::Auth), "{damage}: auth");
    let is_enabled = found.auth[0].get(&b"authEnabled"[..]) == Some(&vec![1]);
    assert!(is_enabled || loss.may_have_disabled_auth, "{damage}: authentication was disabled silently");
}

pub(super) fn zero_block(disk: &mut MemDisk, file: FileName, block: usize) {
    let mut content = disk.content(file).unwrap().to_vec();
    content[block * BLOCK_SIZE..][..BLOCK_SIZE].fill(0);
    disk.put(file, content);
}

/// Returns the copies of [`damaged_copies`], and copies in which one block of `file` is zeroed or unreadable.
fn all_damaged_copies(disk: &MemDisk, file: FileName) -> impl Iterator<Item = (String, MemDisk)> {
    let blocks = disk.content(file).unwrap().chunks(BLOCK_SIZE).enumerate();
    let used = blocks.filter(|(_, bytes)| bytes.iter().any(|byte| *byte != 0)).map(|(block, _)| block);
    let damaged = used.map(move |block| {
        let mut copy = disk.clone();
        match block % 2 {
            0 => copy.make_unreadable(file, (block * BLOCK_SIZE) as u64),
            _ => zero_block(&mut copy, file, block),
        }
        (format!("{file} lost block {block}"), copy)
    });
    damaged_copies(disk, file).step_by(3).chain(damaged)
}

fn store_files(disk: &mut MemDisk) -> Vec<FileName> {
    let files = disk.list().unwrap().into_iter().map(|(file, _)| file);
    files.filter(|file| matches!(file, FileName::Index | FileName::History(_))).collect()
}

fn check_every_kind_of_damage(is_compacted: bool) {
    let mut disk = busy_member(is_compacted);
    let (_, intact) = salvage(&mut disk);
    let hash = Member::start(disk.clone(), 8).hash();
    let (mut with_lost_keys, mut repaired) = (0, 0);
    for file in store_files(&mut disk) {
        for (damage, mut copy) in all_damaged_copies(&disk, file) {
            let (loss, found) = salvage(&mut copy);
            check_loss(&intact, &found, &loss, &damage);
            let is_index_unknown = loss.is_checkpoint_lost || !loss.unconfirmed_keys.is_empty();
            assert!(is_index_unknown || !loss.is_replay_uncertain, "{damage}: {loss:?}");
            if file == FileName::Index {
                assert!(intact.current.keys().all(|key| found.current.contains_key(key)), "{damage}");
            } else {
                assert!(loss.unconfirmed_keys.is_empty() && loss.unnamed_keys == 0, "{damage}");
            }
            with_lost_keys += usize::from(!loss.lost_keys.is_empty());
            if let Some(mut member) = repair(copy, false) {
                assert_eq!(member.hash(), hash, "{damage}");
                repaired += 1;
            }
        }
    }
    assert!(with_lost_keys > 5 && repaired > 5, "{with_lost_keys} lost keys, {repaired} were repaired");
}

#[test]
fn salvaged_store_differs_only_in_the_listed_keys() {
    check_every_kind_of_damage(false);
}

#[test]
fn salvaged_compacted_store_differs_only_in_the_listed_keys() {
    check_every_kind_of_damage(true);
}

/// Starts the member as the server does after a read has found damage. Returns `None` if it refuses to start.
fn repair(mut disk: MemDisk, verifies: bool) -> Option<Member> {
    engine::quarantine::begin(&mut disk, "a read failed").unwrap();
    let config = Config { has_served: true, ..config() };
    let opened = open::open_or_repair(config, &mut disk, None, 9 << 40, start_time());
    assert!(opened.as_ref().map_or_else(open::Error::is_damage, |opened| opened.was_repaired));
    drop(opened.ok()?);
    if verifies {
        assert_eq!(run_verify(&mut disk).problems, []);
    }
    Some(Member::start(disk, 10))
}

pub(super) fn flip_history(disk: &mut MemDisk, n: u8) {
    flip_value(disk, n, |file| matches!(file, FileName::History(_)));
}

/// Returns a member with these revisions: 3 puts `a`, 4 and 5 put `b` and `c`, and 6 puts `a` again.
fn member_with_an_overwrite() -> Member {
    let mut member = restored_member();
    [(b"a", 1), (b"b", 2), (b"c", 3), (b"a", 4)].into_iter().for_each(|(key, n)| member.put(key, n));
    member
}

#[test]
fn damaged_old_value_loses_only_history() {
    let mut disk = member_with_an_overwrite().checkpoint_twice(5).disk;
    let (_, intact) = salvage(&mut disk);
    flip_history(&mut disk, 1);
    let before = contents(&mut disk);
    assert!(matches!(run_export(&mut disk, false), Err(ExportError::Damaged(_))));
    let (loss, found) = salvage(&mut disk);
    let (lost_revisions, compacted) = (vec![Revision(3)..=Revision(3)], Some(Revision(6)));
    assert_eq!(loss, LossReport { lost_revisions, compacted, ..LossReport::default() });
    assert_eq!(found.current, intact.current);
    assert!(contents(&mut disk) == before);
    assert!(repair(disk, true).is_none(), "a client can still read revision 3");
}

#[test]
fn lost_value_is_listed_unless_the_wal_replaces_it() {
    let mut member = member_with_an_overwrite().checkpoint_twice(5);
    member.put(b"b", 5);
    member.write(&Write::Put(Put { key: b"c", ignore_value: true, ..Put::default() }));
    let mut disk = member.disk;
    let (_, mut intact) = salvage(&mut disk);
    [2, 3, 4].into_iter().for_each(|n| flip_history(&mut disk, n));
    let (loss, found) = salvage(&mut disk);
    assert_eq!(loss.lost_keys, [(b"a".to_vec(), Revision(6)), (b"c".to_vec(), Revision(5))].into());
    assert_eq!(loss.lost_revisions, [Revision(4)..=Revision(6)]);
    intact.current.retain(|key, _| !loss.lost_keys.contains_key(key));
    assert_eq!(found.current, intact.current);
}

#[test]
fn damage_that_a_compaction_has_made_irrelevant_is_repaired() {
    for is_compaction_in_wal in [false, true] {
        let mut member = member_with_an_overwrite();
        if !is_compaction_in_wal {
            member.compact();
        }
        let mut member = member.checkpoint_twice(5);
        member.put(b"d", 5);
        if is_compaction_in_wal {
            member.compact();
        }
        let (hash, mut disk) = (member.hash(), member.disk);
        flip_history(&mut disk, 1);
        assert_eq!(repair(disk.clone(), true).unwrap().hash(), hash);
        flip_history(&mut disk, 2);
        assert!(repair(disk, true).is_none(), "the current value of b is lost");
    }
}

#[test]
fn compaction_that_was_refused_for_a_future_revision_does_not_excuse_damage() {
    let mut member = member_with_an_overwrite().checkpoint_twice(5);
    member.write(&Write::DeleteRange(DeleteRange { keys: KeyRange::new(b"absent", b""), prev_kv: false }));
    let future = Compact { revision: member.revision().0 + 1, physical: false };
    member.write_denied("root", &Write::Compact(future));
    let mut disk = member.disk;
    flip_history(&mut disk, 1);
    assert!(repair(disk, true).is_none(), "the history is still needed");
}

#[test]
fn writes_that_an_alarm_has_refused_do_not_excuse_damage() {
    // NOSPACE refuses only the put, so the compaction fails if it names the revision of that put.
    for (kind, revisions_ahead) in [(AlarmKind::NoSpace, 1), (AlarmKind::Corrupt, 0)] {
        let mut member = member_with_an_overwrite();
        member.write(&Write::Alarm(Alarm { action: AlarmAction::Activate, member: MemberId(1), kind }));
        let mut member = member.checkpoint_twice(5);
        member.apply(Principal::Anonymous, &Write::Put(Put { key: b"d", ..Put::default() })).unwrap_err();
        let compact = Compact { revision: member.revision().0 + revisions_ahead, physical: false };
        member.apply(Principal::Anonymous, &Write::Compact(compact)).unwrap_err();
        let mut disk = member.disk;
        flip_history(&mut disk, 1);
        assert!(repair(disk, true).is_none(), "the history is still needed after {kind:?}");
    }
}

#[test]
fn put_that_authentication_has_refused_does_not_excuse_damage() {
    let mut member = member_with_an_overwrite();
    member.enable_auth();
    let mut member = member.checkpoint_twice(5);
    member.apply(Principal::Anonymous, &Write::Put(Put { key: b"d", ..Put::default() })).unwrap_err();
    let compact = Compact { revision: member.revision().0 + 1, physical: false };
    member.apply(Principal::Member, &Write::Compact(compact)).unwrap_err();
    let mut disk = member.disk;
    flip_history(&mut disk, 1);
    assert!(repair(disk, true).is_none(), "the history is still needed");
}

#[test]
fn repair_survives_a_crash_at_every_operation() {
    let mut member = member_with_an_overwrite();
    member.compact();
    let mut member = member.checkpoint_twice(5);
    let (hash, mut disk) = (member.hash(), member.disk);
    flip_history(&mut disk, 1);
    engine::quarantine::begin(&mut disk, "a read failed").unwrap();
    let open = |disk: &mut dyn Disk, nonce: u64| {
        open::open_or_repair(Config { has_served: true, ..config() }, disk, None, nonce << 40, start_time())
            .map(drop)
    };
    for changes in 0.. {
        let mut failing = FailingDisk(disk.clone(), changes);
        if open(&mut failing, 8).is_ok() {
            return assert!(changes > 10);
        }
        let mut disk = failing.0;
        disk.crash(&mut storage::disk::pcg::Pcg::new(changes));
        open(&mut disk, 9).unwrap_or_else(|error| panic!("after {changes} changes: {error}"));
        assert_eq!(Member::start(disk, 10).hash(), hash, "after {changes} changes");
    }
}

/// A disk that fails for good after the given number of operations other than reads.
struct FailingDisk(MemDisk, u64);

impl Disk for FailingDisk {
    fn list(&mut self) -> Result<Vec<(FileName, u64)>, storage::disk::DiskError> {
        self.0.list()
    }

    fn run(&mut self, op: Op) -> storage::disk::Outcome {
        let failure = || storage::disk::DiskError::new(op.to_string(), &io::Error::other("power failure"));
        self.1 = self.1.checked_sub(u64::from(!matches!(op, Op::Read { .. }))).ok_or_else(failure)?;
        self.0.run(op)
    }
}

#[test]
fn history_and_wal_replace_a_missing_index() {
    // The history has the first of these writes, and only the WAL has the last ones.
    let mut member = Member::start(busy_member(false), 7);
    member.write_mix(165..230, 61);
    let mut disk = member.disk;
    let (_, intact) = salvage(&mut disk);
    let mut without_meta_pages = disk.clone();
    (0..2).for_each(|block| zero_block(&mut without_meta_pages, FileName::Index, block));
    let (loss, found) = salvage(&mut without_meta_pages);
    assert!(loss.is_checkpoint_lost && found == intact, "{loss:?}");
    disk.run(Op::Remove { file: FileName::Index }).unwrap();
    let (loss, found) = salvage(&mut disk);
    assert!(found.versions == intact.versions && !loss.is_replay_uncertain, "{loss:?}");
    assert!(loss.may_have_disabled_auth && loss.unconfirmed_keys.is_empty(), "{loss:?}");
    assert_eq!(loss.recreated_leases, [LeaseId(7)].into());
}

#[test]
fn denied_requests_stay_without_effect_or_are_listed() {
    let mut member = Member::start(busy_member(false), 7);
    member.write(&Write::Auth(AuthRequest::UserAdd(b"ann", b"hash", false)));
    let mut member = member.checkpoint_twice(8);
    let put = |key: &'static [u8]| Put { key, value: b"denied", ..Put::default() };
    for write in [
        Write::Put(put(b"first")),
        Write::Txn(Txn { success: vec![TxnOp::Put(put(b"new"))], ..Txn::default() }),
        Write::DeleteRange(DeleteRange { keys: KeyRange::new(b"00", b"01"), prev_kv: false }),
        Write::LeaseRevoke(LeaseId(7)),
        Write::Auth(AuthRequest::UserGrantRole(b"ann", ROOT)),
    ] {
        member.write_denied("ann", &write);
    }
    let expected = [
        r#"by "ann": put "first""#,
        r#"by "ann": put "new""#,
        r#"by "ann": delete from "00" up to "01""#,
        r#"by "ann": revoke lease 0000000000000007"#,
        r#"by "ann": grant role "root" to user "ann""#,
    ];
    let mut disk = member.disk;
    let (_, intact) = salvage(&mut disk);
    let mut with_lost_permissions = 0;
    for (damage, mut copy) in all_damaged_copies(&disk, FileName::Index) {
        let (loss, found) = salvage(&mut copy);
        check_loss(&intact, &found, &loss, &damage);
        assert!(intact.current.keys().all(|key| found.current.contains_key(key)), "{damage}");
        let listed: Vec<_> =
            loss.unchecked_requests.iter().map(|line| line.split_once(", ").unwrap().1).collect();
        if loss.damaged_tables.contains(&Table::Auth) {
            assert_eq!(listed, expected, "{damage}");
            with_lost_permissions += 1;
        } else {
            assert!(listed.is_empty(), "{damage}: {listed:?}");
        }
    }
    assert!(with_lost_permissions > 0);
}

#[test]
fn wal_that_only_resembles_the_end_of_the_history_is_replayed_in_full() {
    let mut member = member_with_an_overwrite();
    let delete = Write::DeleteRange(DeleteRange { keys: KeyRange::new(b"a", b""), prev_kv: false });
    member.write(&delete);
    let mut member = member.checkpoint_twice(5).checkpoint_twice(7);
    member.write_mix(0..1, 61);
    member.write(&delete);
    let mut disk = member.disk;
    let (_, intact) = salvage(&mut disk);
    disk.run(Op::Remove { file: FileName::Index }).unwrap();
    assert_eq!(salvage(&mut disk).1.current, intact.current);
}

#[test]
fn damage_in_both_the_index_and_the_history_is_listed() {
    for is_compacted in [false, true] {
        let mut disk = busy_member(is_compacted);
        let (_, intact) = salvage(&mut disk);
        let files = store_files(&mut disk);
        let segments: Vec<_> = files
            .into_iter()
            .filter(|file| *file != FileName::Index && disk.content(*file) != Some(&[]))
            .collect();
        for (n, (damage, mut copy)) in all_damaged_copies(&disk, FileName::Index).enumerate() {
            let segment = segments[n % segments.len()];
            zero_block(&mut copy, segment, 0);
            let (loss, found) = salvage(&mut copy);
            check_loss(&intact, &found, &loss, &format!("{damage} and {segment} lost block 0"));
        }
    }
}

#[test]
fn wal_that_starts_at_the_first_entry_replaces_a_damaged_history() {
    let (mut disk, hash) = killed_member();
    flip_history(&mut disk, 45);
    let (exported, file) = run_export(&mut disk, true).unwrap();
    assert_eq!((exported.salvaged, exported.accepted_loss, restored_hash(&file)), (None, None, hash));
}

#[test]
fn unreadable_wal_block_is_exported_like_a_corrupt_one() {
    let mut member = member_with_an_overwrite().checkpoint_twice(5);
    [(b"d", 5), (b"e", 6), (b"f", 7)].into_iter().for_each(|(key, n)| member.put(key, n));
    let mut disk = member.disk;
    let (file, at) = find_value(&mut disk, 6, |file| matches!(file, FileName::Wal(_)));
    disk.make_unreadable(file, at);
    assert!(matches!(run_export(&mut disk, false), Err(ExportError::WalLoss(_))));
    for is_history_damaged in [false, true] {
        if is_history_damaged {
            disk.make_unreadable(
                store_files(&mut disk.clone()).into_iter().find(|file| *file != FileName::Index).unwrap(),
                0,
            );
        }
        let (exported, snapshot) = run_export(&mut disk, true).unwrap();
        let loss = exported.salvaged.unwrap();
        assert_eq!((exported.revision, !loss.lost_keys.is_empty()), (Revision(7), is_history_damaged));
        assert!(
            matches!(&loss.missing_requests[..], [request] if request.ends_with(r#"put "f""#)),
            "{loss:?}"
        );
        assert!(
            exported.accepted_loss.is_some() && Snapshot::parse(&snapshot).current.contains_key(&b"d"[..])
        );
    }
}

impl Member {
    /// Proposes `write` on behalf of `user`, and waits for its result, whatever that is.
    pub(super) fn write_as(&mut self, user: &str, write: &Write<'_>) {
        self.write_by(Principal::User(user, self.replica.auth().revision), write);
    }

    pub(super) fn write_by(&mut self, principal: Principal<'_>, write: &Write<'_>) {
        self.replica.writes_mut().propose_as(self.now, CallId(1), principal, write, 1).unwrap();
        self.run_until(|replica| {
            std::iter::from_fn(|| replica.poll_event())
                .any(|event| matches!(event, Event::Applied { call: CallId(1), .. }))
        });
    }

    /// Writes every kind of request, each surrounded by requests of the same size that have no effect.
    pub(super) fn write_among_lookalikes(&mut self, round: u8) {
        let names = ["a", "b", "c", "d"].map(|name| format!("k{}{name}", round % 2).into_bytes());
        let [a, b, c, d] = names.each_ref().map(Vec::as_slice);
        let values = [0, 1, 2, 3, 4].map(|n| [round * 8 + n; 500]);
        let put = |key, n: usize| Put { key, value: &values[n], ..Put::default() };
        let wrong = |key| Put { key, value: &[255; 500], ..Put::default() };
        let lease = LeaseId(100 + i64::from(round));
        let delete = DeleteRange { keys: KeyRange::new(a, c), prev_kv: false };
        for write in [
            Write::Put(put(a, 0)),
            Write::Put(Put { lease: LeaseId(9), ..wrong(a) }),
            Write::Txn(txn(a, CompareTarget::Value(&values[0]), vec![TxnOp::Put(put(a, 1))], wrong(a))),
            Write::Txn(Txn { failure: Vec::new(), ..create(wrong(a)) }),
            Write::Txn(txn(
                a,
                CompareTarget::Value(&values[1]),
                vec![
                    TxnOp::Put(Put { lease: LeaseId(7), ..put(b, 2) }),
                    TxnOp::Txn(txn(a, CompareTarget::Version(0), vec![TxnOp::Put(wrong(c))], put(c, 3))),
                ],
                wrong(b),
            )),
            Write::Put(Put { key: c, ignore_value: true, ..Put::default() }),
            Write::Put(Put { ignore_lease: true, ..put(b, 4) }),
            Write::Put(Put { ignore_lease: true, ..wrong(d) }),
            Write::LeaseGrant(LeaseGrant { id: lease, ttl: 600 }),
            Write::Put(Put { lease, ..put(d, 0) }),
            Write::LeaseRevoke(lease),
            Write::DeleteRange(if round == 1 {
                delete
            } else {
                DeleteRange { keys: KeyRange::new(d, b""), ..delete }
            }),
        ] {
            self.write_as("bob", &write);
            self.write_denied("ann", &Write::Put(wrong(a)));
        }
    }

    /// Stops the member and erases its previous checkpoint, so that nothing but the WAL overlaps the history.
    fn stop_with_one_checkpoint(self) -> MemDisk {
        let mut disk = self.stop();
        let (newest, _) = engine::salvage::newest_checkpoint(&mut disk).unwrap().unwrap();
        zero_block(&mut disk, FileName::Index, 1 - newest.0 as usize);
        disk
    }
}

fn txn<'a>(key: &'a [u8], target: CompareTarget<'a>, success: Vec<TxnOp<'a>>, failure: Put<'a>) -> Txn<'a> {
    let compare = Compare { keys: KeyRange::new(key, b""), result: CompareResult::Equal, target };
    Txn { compare: vec![compare], success, failure: vec![TxnOp::Put(failure)] }
}

/// Returns a transaction that makes `put` if its key does not exist.
pub(super) fn create(put: Put<'_>) -> Txn<'_> {
    Txn { failure: Vec::new(), ..txn(put.key, CompareTarget::Version(0), vec![TxnOp::Put(put)], put) }
}

/// Returns a restored member with authentication, on which `bob` may use the keys from `k` on and `ann` none.
pub(super) fn member_with_users() -> Member {
    let mut member = restored_member();
    let permission = Permission { access: Access::ReadWrite, key: b"k".to_vec(), range_end: vec![0] };
    for request in [
        AuthRequest::UserAdd(ROOT, b"hash", false),
        AuthRequest::UserAdd(b"ann", b"hash", false),
        AuthRequest::UserAdd(b"bob", b"hash", false),
        AuthRequest::RoleAdd(ROOT),
        AuthRequest::RoleAdd(b"writer"),
        AuthRequest::RoleGrant(b"writer", Some(permission)),
        AuthRequest::UserGrantRole(ROOT, ROOT),
        AuthRequest::UserGrantRole(b"bob", b"writer"),
        AuthRequest::Enable,
    ] {
        member.write(&Write::Auth(request));
    }
    member
}

#[test]
fn record_is_rebuilt_only_from_the_request_that_has_written_it() {
    for is_compacted in [false, true] {
        let mut member = member_with_users();
        for round in 0..6 {
            member.write_among_lookalikes(round);
            if is_compacted && round == 2 {
                let revision = member.revision();
                member.compact();
                member.run_until(|replica| replica.store().is_reclaimed(revision));
            }
        }
        member.put(b"last", 251);
        let (hash, mut disk) = (member.hash(), member.stop_with_one_checkpoint());
        let (_, intact) = salvage(&mut disk);
        let mut repaired = 0;
        for file in store_files(&mut disk).into_iter().filter(|file| *file != FileName::Index) {
            for (damage, mut copy) in all_damaged_copies(&disk, file) {
                let (loss, found) = salvage(&mut copy);
                check_loss(&intact, &found, &loss, &damage);
                let mut member = repair(copy, true);
                assert!(member.is_some() || loss != LossReport::default(), "{damage}");
                assert!(member.as_mut().is_none_or(|member| member.hash() == hash), "{damage}");
                repaired += usize::from(member.is_some());
            }
        }
        assert!(repaired > 5, "only {repaired} damaged copies were repaired");
    }
}

#[test]
fn value_in_the_wal_is_used_only_if_the_header_of_its_record_has_survived() {
    let mut member = restored_member().checkpoint_twice(5);
    for n in [1, 2] {
        member.write(&Write::Txn(create(Put { key: b"k", value: &[n; 500], ..Put::default() })));
    }
    let (hash, mut disk) = (member.hash(), member.stop_with_one_checkpoint());
    let (_, intact) = salvage(&mut disk);
    let (mut flipped, mut erased) = (disk.clone(), disk.clone());
    let (file, at) = find_value(&mut disk, 1, |file| matches!(file, FileName::History(_)));
    flip_history(&mut flipped, 1);
    zero_block(&mut erased, file, at as usize / BLOCK_SIZE);
    assert_eq!(salvage(&mut flipped), (LossReport::default(), intact));
    assert_eq!(repair(flipped, true).unwrap().hash(), hash);
    assert!(salvage(&mut erased).0.lost_keys.contains_key(&b"k"[..]));
    assert!(repair(erased, false).is_none());
}

#[test]
fn only_voter_is_repaired_from_its_previous_checkpoint_or_its_whole_wal() {
    for is_restored in [false, true] {
        let mut member = if is_restored { restored_member() } else { Member::start(MemDisk::new(), 1) };
        member.write(&Write::LeaseGrant(LeaseGrant { id: LeaseId(8), ttl: 600 }));
        member.put(b"a", 1);
        let hash = member.hash();
        let mut disk = if is_restored { member.stop() } else { member.stop_with_one_checkpoint() };
        let (_, newest) = engine::salvage::newest_checkpoint(&mut disk).unwrap().unwrap();
        let root_offset = storage::pager::layout::offset_of(newest.root.page);
        zero_block(&mut disk, FileName::Index, root_offset as usize / BLOCK_SIZE);
        let mut member = repair(disk, true).unwrap_or_else(|| panic!("restored: {is_restored}"));
        assert_eq!(member.hash(), hash);
        member.write(&Write::LeaseRevoke(LeaseId(8)));
    }
}
