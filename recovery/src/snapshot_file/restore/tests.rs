//! Tests that restore snapshot files and start a member from the result.

use std::collections::BTreeMap;
use std::io;
use std::time::{Duration, Instant};

use engine::apply::ApplyTask;
use engine::auth::{Auth, Principal, User};
use engine::command::{self, RequestId};
use engine::mvcc::hash::{HashTask, KvHash, read_row};
use engine::mvcc::range::Progress;
use engine::mvcc::{CacheMiss, RowKey, View};
use engine::replica::open::{self, OpenedReplica};
use engine::replica::{CallId, Config, Event, Replica, WritableStore};
use engine::request::{AlarmKind, Compact, DeleteRange, KeyRange, LeaseGrant, Op as TxnOp, Put, Txn, Write};
use engine::snapshot::bbolt::layout::put_meta;
use engine::snapshot::bbolt::{Image, PageOutput, SnapshotMetadata, TreeWriter, read_all_leases};
use engine::types::MemberId;
use engine::wire::{self, KeyValue};
use storage::disk::mem::MemDisk;
use storage::disk::pcg::Pcg;
use storage::pager::page::ReadPages;
use storage::sched::Budget;

use super::*;
use crate::snapshot_file::read::Database;

const CLUSTER: u64 = 0xc1;

fn restore_target(count: u64) -> RestoreTarget {
    let initial_members = (1..=count)
        .map(|id| Member { id: MemberId(id), name: format!("m{id}"), ..Member::default() })
        .collect();
    RestoreTarget {
        identity: Identity { cluster: CLUSTER, member: MemberId(1) },
        initial_members,
        wal: wal::Config::default(),
    }
}

/// Restores a file to an in-memory disk, without checking its hash.
fn restore_file(file: &[u8], target: &RestoreTarget) -> Result<(MemDisk, StoreState), Error> {
    restore_bumped(file, target, 0)
}

fn restore_bumped(file: &[u8], target: &RestoreTarget, bump: i64) -> Result<(MemDisk, StoreState), Error> {
    let read = |buffer: &mut [u8], at: u64| -> io::Result<()> {
        let bytes = file.get(at as usize..).and_then(|rest| rest.get(..buffer.len()));
        buffer.copy_from_slice(bytes.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    };
    let database = Database::open(&read, file.len() as u64, true)?;
    let mut disk = MemDisk::new();
    let (state, _) = restore(&RestorePlan::new(&database, bump)?, target, &mut disk, 1 << 40)?;
    Ok((disk, state))
}

/// A replica that runs on a restored data directory, with a simulated clock.
struct RestoredMember {
    replica: Replica,
    disk: MemDisk,
    now: Instant,
}

impl RestoredMember {
    #[allow(clippy::disallowed_methods, reason = "arbitrary start time; only offsets matter")]
    fn open(mut disk: MemDisk, target: &RestoreTarget) -> RestoredMember {
        let now = Instant::now();
        let mut config = Config::new(CLUSTER, MemberId(1), 7);
        config.initial_members = target.initial_members.clone();
        let OpenedReplica { replica, warnings, is_new: fresh, .. } =
            open::open(config, &mut disk, None, 1 << 41, now).unwrap();
        assert_eq!((warnings, fresh), (Vec::new(), false));
        RestoredMember { replica, disk, now }
    }

    /// Performs all pending I/O of the replica.
    fn run_io(&mut self) {
        let RestoredMember { replica, disk, .. } = self;
        while let Some(work) = replica.poll_work() {
            replica.perform_blocking(work, disk).unwrap();
        }
    }

    /// Runs `read` on the store, and retries it after loading the data for each cache miss.
    fn read<T>(&mut self, read: impl Fn(&View<'_, pager::Writer>) -> Result<T, CacheMiss>) -> T {
        loop {
            let miss = match read(&self.replica.view()) {
                Ok(done) => return done,
                Err(miss) => miss,
            };
            self.replica.fetch(&miss, CallId(1)).unwrap();
            self.run_io();
        }
    }

    /// Puts a key and returns the new revision. The replica must be the only member.
    fn put(&mut self, key: &[u8]) -> i64 {
        let mut proposed = false;
        for _ in 0..1000 {
            self.replica.advance(self.now).unwrap();
            self.run_io();
            while let Some(event) = self.replica.poll_event() {
                if let Event::Applied { call: CallId(2), result, .. } = event {
                    result.unwrap();
                    return self.replica.store().published_revision().0;
                }
            }
            if self.replica.raft().is_leader() && !std::mem::replace(&mut proposed, true) {
                let put = Write::Put(Put { key, ..Put::default() });
                self.replica.writes_mut().propose(self.now, CallId(2), &put, key.len()).unwrap();
            }
            self.now = self.replica.handle_timeout(self.now).max(self.now + Duration::from_millis(1));
        }
        panic!("the put did not complete")
    }

    /// Runs the replica until `done` returns true.
    fn run_until(&mut self, done: impl Fn(&Replica) -> bool) {
        for _ in 0..10_000 {
            self.replica.advance(self.now).unwrap();
            self.run_io();
            while self.replica.poll_event().is_some() {}
            if done(&self.replica) {
                return;
            }
            self.now = self.replica.handle_timeout(self.now).max(self.now + Duration::from_millis(1));
        }
        panic!("the replica did not reach the expected state")
    }
}

/// Returns the encoded `KeyValue` of every key that is live at `revision`.
fn keys<R: ReadPages>(view: &View<'_, R>, revision: i64) -> Result<Vec<Vec<u8>>, CacheMiss> {
    let at = view.at(Revision(revision))?;
    let mut keys = Vec::new();
    let mut scan = view.index.scan(KeyRange::new(b"\0", b"\0"));
    while let Some((key, entry)) = scan.next()? {
        if let Some(found) = view.version_at(key, &entry, at)? {
            let record = view.history.record(found.seq)?.expect("a visible version must have a record");
            keys.push(record.wire().to_vec());
        }
    }
    Ok(keys)
}

fn hash<R: ReadPages>(view: &View<'_, R>, revision: i64) -> Result<KvHash, CacheMiss> {
    let mut task = HashTask::new(view, revision).expect("the revision must be readable");
    match task.advance(view, &mut Budget(u32::MAX))? {
        Progress::Done(hash) => Ok(hash),
        Progress::More => panic!("the hash did not finish within an unlimited budget"),
    }
}

fn attached<R: ReadPages>(view: &View<'_, R>, id: LeaseId) -> Result<Vec<Vec<u8>>, CacheMiss> {
    let mut keys = Vec::new();
    view.lease_keys(id, None, |key| {
        keys.push(key.to_vec());
        true
    })?;
    Ok(keys)
}

/// Applies and publishes `write`, which must succeed without a cache miss.
fn apply(store: &mut WritableStore, write: &Write<'_>) {
    let mut entry = Vec::new();
    command::encode(&mut entry, RequestId(7), Principal::Anonymous, write);
    let progress = ApplyTask::new(entry.into()).unwrap().advance(store, &mut Budget(u32::MAX)).unwrap();
    assert!(matches!(progress, Progress::Done(Ok(_))), "{write:?}");
    store.publish().unwrap();
}

/// Builds a store at revision 12, compacted at revision 8, with leases, deletions and a transaction.
fn sample_store() -> WritableStore {
    let config = Config::new(CLUSTER, MemberId(1), 7);
    #[allow(clippy::disallowed_methods, reason = "the replica is never run")]
    let opened = open::open(config, &mut MemDisk::new(), None, 1 << 40, Instant::now()).unwrap();
    let mut store = opened.into_store();
    let put =
        |key: &'static [u8], lease: i64| Put { key, value: b"v", lease: LeaseId(lease), ..Put::default() };
    let delete = |key: &'static [u8]| DeleteRange { keys: KeyRange::new(key, b""), prev_kv: false };
    apply(&mut store, &Write::LeaseGrant(LeaseGrant { id: LeaseId(7), ttl: 60 }));
    apply(&mut store, &Write::LeaseGrant(LeaseGrant { id: LeaseId(-8), ttl: 90 }));
    let writes = [
        Write::Put(put(b"a", 0)),
        Write::Put(put(b"b", 7)),
        Write::Put(put(b"c", 7)),
        Write::Put(put(b"a", 0)),
        Write::DeleteRange(delete(b"b")),
        Write::Put(put(b"d", 0)),
        Write::DeleteRange(delete(b"d")),
        Write::Put(put(b"c", -8)),
        Write::Txn(Txn {
            success: vec![
                TxnOp::Put(put(b"a", 7)),
                TxnOp::Put(put(b"d", 0)),
                TxnOp::DeleteRange(delete(b"c")),
            ],
            ..Txn::default()
        }),
        Write::Put(put(b"c", -8)),
        Write::Put(put(b"a", 0)),
    ];
    for write in &writes {
        apply(&mut store, write);
    }
    apply(&mut store, &Write::Compact(Compact { revision: 8, physical: false }));
    store
}

/// Returns an image of the store, and the metadata that was written into it.
fn image(store: &WritableStore) -> (Vec<u8>, SnapshotMetadata) {
    let view = store.view();
    let mut auth = Auth { enabled: true, revision: 12, ..Auth::default() };
    let mut ann = User::default();
    ann.password = b"hash".to_vec();
    ann.roles = vec![b"caf\xe9".into()];
    auth.users.insert_mut(b"ren\xe9".into(), ann);
    auth.roles.insert_mut(b"caf\xe9".into(), Default::default());
    let metadata = SnapshotMetadata {
        compacted: view.compacted,
        alarms: vec![(MemberId(300), AlarmKind::NoSpace)],
        members: vec![Member { id: MemberId(99), name: "old".into(), ..Member::default() }],
        leases: read_all_leases(&view).unwrap(),
        auth,
        ..SnapshotMetadata::default()
    };
    (write_image(&view, &metadata).unwrap(), metadata)
}

fn write_image<R: ReadPages>(view: &View<'_, R>, metadata: &SnapshotMetadata) -> Result<Vec<u8>, CacheMiss> {
    let mut image = Image::new(metadata.clone(), view.revision);
    let mut budget = Budget(u32::MAX);
    assert!(matches!(image.count(view, &mut budget)?, Progress::Done(())));
    let mut file = Vec::new();
    while (file.len() as u64) < image.encoded_len() {
        image.write(view, &mut budget, 1)?;
        file.extend_from_slice(image.buffered());
        image.consume(image.buffered().len());
    }
    Ok(file)
}

#[test]
fn restored_member_has_the_state_of_the_snapshot() {
    let store = sample_store();
    let (file, metadata) = image(&store);
    let target = restore_target(1);
    let (disk, state) = restore_file(&file, &target).unwrap();
    assert_eq!(state, StoreState { revision: Revision(12), compacted: Revision(8) });
    let mut member = RestoredMember::open(disk, &target);
    assert_eq!(member.replica.store().published_state(), state);
    for revision in 8..=12 {
        assert_eq!(member.read(|view| keys(view, revision)), keys(&store.view(), revision).unwrap());
        assert_eq!(member.read(|view| hash(view, revision)), hash(&store.view(), revision).unwrap());
    }
    assert_eq!(member.read(read_all_leases), metadata.leases);
    for id in [LeaseId(7), LeaseId(-8)] {
        assert_eq!(member.read(|view| attached(view, id)), attached(&store.view(), id).unwrap());
    }
    assert_eq!(*member.replica.auth(), metadata.auth);
    assert_eq!(member.replica.store().alarms().collect::<Vec<_>>(), metadata.alarms);
    assert_eq!(member.replica.members().members().cloned().collect::<Vec<_>>(), target.initial_members);
}

#[test]
fn restored_member_starts_after_the_bootstrap_entries() {
    let (file, _) = image(&sample_store());
    let target = restore_target(3);
    let member = RestoredMember::open(restore_file(&file, &target).unwrap().0, &target);
    assert_eq!(member.replica.published(), EntryId { index: 3, term: 1 });
    assert_eq!(member.replica.raft().conf_state().voters, [1, 2, 3].map(MemberId));
    assert!(!member.replica.raft().is_leader() && !member.replica.raft().is_recovering());
}

#[test]
fn restored_members_share_a_founding_only_if_snapshot_and_flags_are_equal() {
    let founding = |value: &[u8], target: &RestoreTarget, bump| {
        let mut store = sample_store();
        apply(&mut store, &Write::Put(Put { key: b"last", value, ..Put::default() }));
        let (mut disk, _) = restore_bumped(&image(&store).0, target, bump).unwrap();
        let config = Config::new(target.identity.cluster, target.identity.member, 7);
        #[allow(clippy::disallowed_methods, reason = "the replica is never run")]
        let opened = open::open(config, &mut disk, None, 1 << 41, Instant::now()).unwrap();
        opened.replica.members().attributes().founding_id().unwrap()
    };
    let target =
        |cluster, member| RestoreTarget { identity: Identity { cluster, member }, ..restore_target(3) };
    let first = founding(b"a", &target(CLUSTER, MemberId(1)), 0);
    assert_eq!(first, founding(b"a", &target(CLUSTER, MemberId(2)), 0));
    assert_ne!(
        first,
        founding(b"b", &target(CLUSTER, MemberId(1)), 0),
        "another snapshot with the same revision"
    );
    assert_ne!(first, founding(b"a", &target(CLUSTER + 1, MemberId(1)), 0));
    assert_ne!(first, founding(b"a", &target(CLUSTER, MemberId(1)), 10));
}

/// The key and value of a row.
type Pair<'a> = (&'a [u8], &'a [u8]);

/// Builds a bbolt file with the given buckets.
fn file_of(buckets: &[(&str, &[Pair<'_>])]) -> Vec<u8> {
    let mut pages = PageOutput::new(Vec::new());
    let mut root = TreeWriter::new();
    let mut written = Vec::new();
    for (name, rows) in buckets {
        let mut tree = TreeWriter::new();
        rows.iter().for_each(|(key, value)| tree.push(&mut pages, key, value));
        written.push((name, tree.finish(&mut pages)));
    }
    written.iter().for_each(|(name, page)| root.push_bucket(&mut pages, name, *page));
    let root = root.finish(&mut pages);
    let mut file = Vec::new();
    (0..2).for_each(|id| put_meta(&mut file, id, root, root + 1, 1));
    file.extend_from_slice(&pages.out);
    file
}

/// The encoded `KeyValue` of key `k`, created at revision 2.
const K: &[u8] = b"\x0a\x01k\x10\x02\x18\x02\x20\x01";

/// Clients may have seen revisions newer than the snapshot. The file contains the marker row that `etcdutl`
/// writes when it bumps the revision, and Kontiki's own bump is applied on top of it.
#[test]
fn revision_bump_skips_revisions() {
    let (first, last) = (RowKey::new(Revision(2), 0, false), RowKey::new(Revision(1002), 0, false));
    let file =
        file_of(&[("key", &[(&first, K), (&last, b"")]), ("meta", &[(b"scheduledCompactRev", &last)])]);
    for bump in [0, 1 << 33] {
        let target = restore_target(1);
        let (disk, state) = restore_bumped(&file, &target, bump).unwrap();
        let revision = 1002 + bump;
        assert_eq!(state, StoreState { revision: Revision(revision), compacted: Revision(revision) });
        let mut member = RestoredMember::open(disk, &target);
        assert_eq!(member.put(b"a"), revision + 1);
        assert_eq!(member.read(|view| keys(view, revision)), [K]);
        assert_eq!(member.read(|view| keys(view, revision + 1)).len(), 2);
    }
}

/// Regression test: reclaim removed the final tombstone, and the member could not restart.
#[test]
fn bumped_store_that_ends_with_a_tombstone_restarts_after_reclaim() {
    let (put, deletion) = (RowKey::new(Revision(2), 0, false), RowKey::new(Revision(3), 0, true));
    let rows: [Pair<'_>; 2] = [(&put, K), (&deletion, b"\x0a\x01k")];
    check_restart_after_final_tombstone(&file_of(&[("key", &rows)]), 1000);
    // In this file, `etcdutl snapshot restore --bump-revision` did the bump and nothing was written
    // afterwards.
    let marker = RowKey::new(Revision(1003), 0, false);
    let rows = [rows[0], rows[1], (&marker, b"")];
    check_restart_after_final_tombstone(
        &file_of(&[("key", &rows), ("meta", &[(b"scheduledCompactRev", &marker)])]),
        0,
    );
}

fn check_restart_after_final_tombstone(file: &[u8], bump: i64) {
    let target = restore_target(1);
    let (disk, state) = restore_bumped(file, &target, bump).unwrap();
    assert_eq!(state, StoreState { revision: Revision(1003), compacted: Revision(1003) });
    let mut member = RestoredMember::open(disk, &target);
    member.run_until(|replica| replica.store().is_reclaimed(Revision(1003)));
    member.replica.stop();
    member.run_until(Replica::is_stopped);
    let mut restarted = RestoredMember::open(member.disk, &target);
    assert_eq!(restarted.read(|view| keys(view, 1003)), [K; 0]);
    assert_eq!(restarted.replica.view().history.last_seq(), Seq(0), "no event may be invented");
    assert_eq!(restarted.put(b"a"), 1004);
    // Read at the old revision again, as the next page of a paginated list would.
    assert_eq!(restarted.read(|view| keys(view, 1003)), [K; 0]);
}

#[test]
fn scheduled_compaction_takes_effect_on_restore() {
    let (row, compacted) = (RowKey::new(Revision(2), 0, false), RowKey::new(Revision(5), 0, false));
    let file = file_of(&[("key", &[(&row, K)]), ("meta", &[(b"scheduledCompactRev", &compacted)])]);
    let (_, state) = restore_file(&file, &restore_target(1)).unwrap();
    assert_eq!(state, StoreState { revision: Revision(5), compacted: Revision(5) });
}

#[test]
fn inconsistent_key_rows_are_rejected() {
    let key = |main, tombstone| RowKey::new(Revision(main), 0, tombstone).to_vec();
    let check = |rows: &[(Vec<u8>, &[u8])], expected: Option<i64>| {
        let rows: Vec<Pair<'_>> = rows.iter().map(|(key, value)| (&key[..], *value)).collect();
        let found = restore_file(&file_of(&[("key", &rows)]), &restore_target(1));
        assert_eq!(found.map(|(_, state)| state.revision.0).ok(), expected, "{rows:?}");
    };
    check(&[], Some(1));
    check(&[(key(2, false), K), (key(3, true), b"\x0a\x01k")], Some(3));
    check(&[(key(3, true), b"\x0a\x01k"), (key(2, false), K)], None);
    check(&[(key(2, false), K), (key(2, false), K)], None);
    check(&[(key(3, false), K)], None);
    check(&[(key(2, false), &K[1..])], None);
    let wrong_version = [&K[..K.len() - 1], &[2]].concat();
    check(&[(key(2, false), &wrong_version)], None);
    check(&[(key(2, false)[..16].to_vec(), K)], None);
    check(&[(key(2, true), b"")], None);
    check(&[(key(i64::MAX, true), b"\x0a\x01k")], None);
}

#[test]
fn restoring_a_corrupt_file_does_not_panic() {
    let (file, _) = image(&sample_store());
    let target = restore_target(1);
    for at in (0..file.len()).filter(|at| file[*at] != 0).step_by(7) {
        let mut corrupt = file.clone();
        corrupt[at] ^= 1 << (at % 8);
        let _ = restore_file(&corrupt, &target);
    }
}

/// A row of the `key` bucket. A version of 0 makes it a tombstone.
#[derive(Clone, Copy, Debug)]
struct TestRow {
    main: i64,
    sub: u32,
    kv: KeyValue<'static>,
}

fn row(main: i64, key: &'static [u8], create_revision: i64, version: i64) -> TestRow {
    let kv = KeyValue { key, create_revision, mod_revision: main, version, ..KeyValue::default() };
    TestRow { main, sub: 0, kv }
}

impl TestRow {
    fn encode(&self) -> (Vec<u8>, Vec<u8>) {
        let (kv, mut value) = (self.kv, Vec::new());
        wire::put_bytes_field(&mut value, 1, kv.key);
        if kv.version != 0 {
            for (field, number) in
                [(2, kv.create_revision), (3, kv.mod_revision), (4, kv.version), (6, kv.lease)]
            {
                wire::put_int_field(&mut value, field, number);
            }
        }
        (RowKey::new(Revision(self.main), self.sub, kv.version == 0).to_vec(), value)
    }
}

/// Builds a file with `rows` and lease 7. A `compacted` of 0 means that there was no compaction.
fn file_of_rows(rows: &[TestRow], compacted: i64) -> Vec<u8> {
    let rows: Vec<_> = rows.iter().map(TestRow::encode).collect();
    let rows: Vec<Pair<'_>> = rows.iter().map(|(key, value)| (&key[..], &value[..])).collect();
    let mark = RowKey::new(Revision(compacted), 0, false);
    let meta: &[Pair<'_>] = if compacted > 0 { &[(b"scheduledCompactRev", &mark)] } else { &[] };
    file_of(&[("key", &rows), ("lease", &[(&7i64.to_be_bytes(), b"\x08\x07\x10\x3c")]), ("meta", meta)])
}

#[test]
fn measured_size_is_the_one_that_counts_against_the_quota() {
    // The longest keys need overflow pages, and a compaction leaves only the newer version of each key.
    for (key_bytes, lease, compacted) in [(8, 0, 0), (90, 7, 0), (90, 7, 1001), (1100, 7, 0)] {
        let key = |number: i64| &*format!("{:x<key_bytes$}", number * 7919 % 500).into_bytes().leak();
        let mut rows: Vec<_> = (0..1000).map(|n| row(n + 2, key(n), n % 500 + 2, n / 500 + 1)).collect();
        rows.iter_mut().for_each(|row| row.kv.lease = lease);
        let (file, target) = (file_of_rows(&rows, compacted), restore_target(1));
        let read = |buffer: &mut [u8], at: u64| {
            buffer.copy_from_slice(&file[at as usize..][..buffer.len()]);
            Ok(())
        };
        let database = Database::open(&read, file.len() as u64, true).unwrap();
        let measured = measure_store(&RestorePlan::new(&database, 0).unwrap()).unwrap();
        let member = RestoredMember::open(restore_file(&file, &target).unwrap().0, &target);
        let size = member.replica.store().db_size();
        // The rows of the members and the chunks may split a page.
        assert!((measured..=measured + 8192).contains(&size), "{key_bytes}: {measured} and {size} bytes");
    }
}

#[test]
fn restored_store_has_the_hash_part_of_every_record() {
    for (count, compacted, bump) in [(0, 0, 0), (1, 0, 0), (500, 0, 0), (500, 250, 0), (500, 250, 50)] {
        let file = file_of_rows(&random_history(&mut Pcg::new(1), count), compacted);
        let target = restore_target(1);
        let mut member = RestoredMember::open(restore_bumped(&file, &target, bump).unwrap().0, &target);
        let store = member.replica.store();
        assert!(!store.reclaim_state().has_parts_to_write(store.history()), "{count} rows");
        member.read(|view| {
            let (mut stored, mut row, mut from) = (Vec::new(), Vec::new(), Seq(1));
            while let Some(last) = read_row(&view.index, from, &mut row)? {
                stored.append(&mut row);
                from = Seq(last.0 + 1);
            }
            assert_eq!(stored.len() as u64, view.history.last_seq().0);
            for (seq, part) in (1..).map(Seq).zip(stored) {
                assert_eq!(part, part_of(&view.history.record(seq)?.unwrap()));
            }
            Ok(())
        });
    }
}

#[test]
fn contradictions_are_named_in_the_error() {
    let mut orphan = row(3, b"b", 3, 1);
    orphan.kv.lease = 8;
    for (second, expected) in [
        (row(3, b"a", 3, 1), "key \"a\" at revision 3 has create revision 3 and version 1, but"),
        (row(3, b"b", 2, 2), "its earlier rows imply 3 and 1"),
        (row(3, b"a", 2, 3), "cannot have create revision 2, mod revision 3 and version 3"),
        (row(3, b"b", 0, 0), "is deleted but does not exist"),
        (row(4, b"a", 2, 2), "changes are missing between revisions 2 and 4"),
        (orphan, "attached to lease 8, which does not exist"),
    ] {
        let file = file_of_rows(&[row(2, b"a", 2, 1), second], 0);
        for bump in [0, 100] {
            let error = restore_bumped(&file, &restore_target(1), bump).unwrap_err().to_string();
            assert!(error.starts_with("the snapshot is inconsistent") && error.contains(expected), "{error}");
        }
    }
    assert!(restore_file(&file_of(&[("meta", &[])]), &restore_target(1)).is_err());
}

#[test]
fn compaction_is_advised_only_for_a_version_that_a_compaction_can_have_lost() {
    let (created, deleted) = (|| row(2, b"a", 2, 1), |main| row(main, b"a", 0, 0));
    for (rows, compacted, is_lost) in [
        (vec![row(4, b"a", 3, 2)], 3, true),
        (vec![deleted(4)], 3, true),
        (vec![deleted(3), row(4, b"a", 3, 2)], 3, true),
        (vec![created(), deleted(3), deleted(4)], 2, false),
        (vec![created(), row(4, b"a", 2, 3)], 3, false),
    ] {
        let error =
            restore_file(&file_of_rows(&rows, compacted), &restore_target(1)).unwrap_err().to_string();
        assert_eq!(error.contains("a compaction at revision 4 or later"), is_lost, "{error}");
    }
}

#[test]
fn bump_row_is_hashed_and_saved_until_the_next_bump() {
    let target = restore_target(1);
    let hash_of = |rows: &[(Vec<u8>, Vec<u8>)]| {
        let parts = rows.iter().flat_map(|(key, value)| [key, value]);
        parts.fold(crc32c::crc32c(b"key"), |hash, part| crc32c::crc32c_append(hash, part))
    };
    let bump_row = |revision| (RowKey::new(Revision(revision), 0, false).to_vec(), Vec::new());
    let (a, c) = (row(2, b"a", 2, 1).encode(), row(105, b"c", 105, 1).encode());
    let file = file_of_rows(&[row(2, b"a", 2, 1), row(3, b"b", 3, 1), row(4, b"b", 0, 0)], 0);
    let mut member = RestoredMember::open(restore_bumped(&file, &target, 100).unwrap().0, &target);
    assert_eq!(member.read(|view| hash(view, 0)).hash, hash_of(&[a.clone(), bump_row(104)]));
    member.put(b"c");
    let expected = hash_of(&[a.clone(), bump_row(104), c.clone()]);
    assert_eq!(member.read(|view| hash(view, 0)).hash, expected);
    let metadata = SnapshotMetadata { compacted: Revision(105), ..SnapshotMetadata::default() };
    let saved = member.read(|view| write_image(view, &metadata));
    for (bump, expected) in [(0, expected), (100, hash_of(&[a, c, bump_row(205)]))] {
        let mut member = RestoredMember::open(restore_bumped(&saved, &target, bump).unwrap().0, &target);
        assert_eq!(member.read(|view| hash(view, 0)).hash, expected);
    }
    // As in etcd, a store without rows is bumped from revision 0.
    let (_, state) = restore_bumped(&file_of_rows(&[], 0), &target, 100).unwrap();
    assert_eq!(state.revision, Revision(100));
}

#[test]
fn unusual_auth_rows_and_alarms_that_etcd_stores_are_accepted() {
    // The user's options have only an unknown field. The first permission and the alarm have type 9.
    let user: Pair<'_> = (b"u", b"\x0a\x01u\x12\x01h\x22\x02\x10\x01");
    let role: Pair<'_> = (b"r", b"\x0a\x01r\x12\x05\x08\x09\x12\x01a\x12\x03\x12\x01b");
    let alarm: Pair<'_> = (b"\x08\x01\x10\x09", b"");
    let file = file_of(&[("alarm", &[alarm]), ("authRoles", &[role]), ("authUsers", &[user]), ("key", &[])]);
    let target = restore_target(1);
    let member = RestoredMember::open(restore_file(&file, &target).unwrap().0, &target);
    let auth = member.replica.auth();
    assert!(!auth.users[&b"u"[..]].no_password);
    assert_eq!(
        auth.roles[&b"r"[..]].permissions.iter().map(|held| &held.key[..]).collect::<Vec<_>>(),
        [b"b"]
    );
    assert_eq!(member.replica.store().alarms().count(), 0);
}

/// Returns a valid history of three keys with one change per revision.
fn random_rows(rng: &mut Pcg) -> Vec<TestRow> {
    let count = 1 + rng.below(10) as i64;
    random_history(rng, count)
}

fn random_history(rng: &mut Pcg, count: i64) -> Vec<TestRow> {
    let mut rows: Vec<TestRow> = Vec::new();
    for main in 2..2 + count {
        let key = [b"a", b"b", b"c"][rng.below(3) as usize];
        let live = rows.iter().rfind(|row| row.kv.key == key).filter(|row| row.kv.version > 0);
        let mut next = match live {
            Some(_) if rng.below(3) == 0 => row(main, key, 0, 0),
            Some(live) => row(main, key, live.kv.create_revision, live.kv.version + 1),
            None => row(main, key, main, 1),
        };
        next.kv.lease = 7 * rng.below(2) as i64;
        rows.push(next);
    }
    rows
}

fn mutate(rows: &mut Vec<TestRow>, rng: &mut Pcg) {
    let (at, number) = (rng.below(rows.len() as u64) as usize, rng.below(13) as i64);
    match rng.below(6) {
        0 => drop(rows.remove(at)),
        1 => rows[at].kv.version = number / 3,
        2 => rows[at].kv.create_revision = number,
        3 => rows[at].kv.key = b"a",
        4 => rows[at].kv.lease = number,
        _ => {
            let main = rows[at].main - 1;
            rows[at].main = main;
            rows[at].kv.mod_revision = main;
            rows[at].sub = 1;
        }
    }
}

#[test]
fn mutated_snapshot_is_either_rejected_or_served() {
    let target = restore_target(1);
    let mut accepted = 0;
    for seed in 0..150 {
        let mut rng = Pcg::new(seed);
        let mut rows = random_rows(&mut rng);
        let (compacted, bump) = (rng.below(rows.len() as u64 + 2) as i64, 50 * (rng.below(4) / 3) as i64);
        let is_mutated = seed % 10 != 0;
        if is_mutated {
            mutate(&mut rows, &mut rng);
        }
        let (disk, state) = match restore_bumped(&file_of_rows(&rows, compacted), &target, bump) {
            Ok(restored) => restored,
            Err(Error::Image(_)) if is_mutated => continue,
            Err(error) => panic!("seed {seed}: {error}"),
        };
        accepted += 1;
        let mut member = RestoredMember::open(disk, &target);
        for revision in state.compacted.0.max(1)..=state.revision.0 {
            member.read(|view| keys(view, revision).and(hash(view, revision)));
        }
        let revision = member.put(b"a");
        let writes = [Write::LeaseRevoke(LeaseId(7)), Write::Compact(Compact { revision, physical: false })];
        for write in &writes {
            member.replica.writes_mut().propose(member.now, CallId(3), write, 1).unwrap();
        }
        member.run_until(|replica| replica.store().is_reclaimed(Revision(revision)));
        member.replica.stop();
        member.run_until(Replica::is_stopped);
        let mut restarted = RestoredMember::open(member.disk, &target);
        restarted.read(|view| hash(view, 0));
    }
    assert!((30..130).contains(&accepted), "{accepted} files were accepted");
}

#[test]
fn check_in_several_passes_has_the_same_result_as_one_in_a_single_pass() {
    for seed in 0..150 {
        let mut rng = Pcg::new(seed);
        let mut rows = random_rows(&mut rng);
        let (compacted, bump) = (rng.below(rows.len() as u64 + 2) as i64, 50 * (rng.below(4) / 3) as i64);
        if seed % 2 == 0 {
            mutate(&mut rows, &mut rng);
        }
        let file = file_of_rows(&rows, compacted);
        let read = |buffer: &mut [u8], at: u64| io::Read::read_exact(&mut &file[at as usize..], buffer);
        let database = Database::open(&read, file.len() as u64, true).unwrap();
        let [single, few, many] = [usize::MAX, 150, 0].map(|key_bytes_max| {
            let (plan, mut versions) =
                (RestorePlan::within(&database, bump, key_bytes_max).ok()?, Vec::new());
            let visit = |row: KeyRow<'_>, prev| {
                versions.push((row.main, row.sub, prev));
                Ok::<_, Error>(())
            };
            plan.for_each_version(|_, _| {}, visit).unwrap();
            Some((plan.state.revision, plan.table_rows, versions))
        });
        assert_eq!([few, many], [single.clone(), single], "seed {seed}");
    }
}

#[test]
fn each_version_is_linked_to_the_last_restored_one_of_its_key() {
    // In the first file, an obsolete put lies between two tombstones at the compaction revision.
    let transaction = [row(3, b"a", 0, 0), row(3, b"a", 3, 1), row(3, b"a", 0, 0)];
    let rows: Vec<_> = (0..).zip(transaction).map(|(sub, row)| TestRow { sub, ..row }).collect();
    let mut files = vec![file_of_rows(&rows, 3)];
    files.extend(
        (0..30).map(|seed| file_of_rows(&random_history(&mut Pcg::new(seed), 1000), 32 * seed as i64)),
    );
    for (number, file) in files.iter().enumerate() {
        let read = |buffer: &mut [u8], at: u64| io::Read::read_exact(&mut &file[at as usize..], buffer);
        let database = Database::open(&read, file.len() as u64, true).unwrap();
        for (bump, key_bytes_max) in [(0, usize::MAX), (0, 150), (50, usize::MAX)] {
            let mut newest = BTreeMap::new();
            let mut seq = 0;
            let visit = |row: KeyRow<'_>, prev| {
                seq += 1;
                assert_eq!(
                    prev,
                    newest.insert(row.kv.key.to_vec(), Seq(seq)),
                    "record {seq} of file {number}"
                );
                Ok::<_, Error>(())
            };
            RestorePlan::within(&database, bump, key_bytes_max)
                .unwrap()
                .for_each_version(|_, _| {}, visit)
                .unwrap();
        }
    }
}
