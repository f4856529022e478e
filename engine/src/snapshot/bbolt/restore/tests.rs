//! Tests that restore snapshot files and start a member from the result.
//!
//! Applied changes are *published* when they become visible to readers, as a new version of the store.

use std::io;
use std::time::{Duration, Instant};

use super::*;
use crate::apply::tests::world::World;
use crate::auth::User;
use crate::disk::mem::MemDisk;
use crate::mvcc::CacheMiss;
use crate::mvcc::hash::{HashTask, KvHash};
use crate::mvcc::range::Progress;
use crate::mvcc::scan::Budget;
use crate::mvcc::view::View;
use crate::pager::page::ReadPages;
use crate::replica::open::{self, OpenedReplica};
use crate::replica::{CallId, Config, Event, Replica, Work};
use crate::request::{AlarmKind, Compact, DeleteRange, KeyRange, LeaseGrant, Op as TxnOp, Put, Txn, Write};
use crate::snapshot::bbolt::contents::{self, SnapshotMetadata};
use crate::snapshot::bbolt::image::Image;
use crate::snapshot::bbolt::layout::{FIRST_PAGE, put_meta};
use crate::snapshot::bbolt::tree::{PageOutput, TreeWriter};

const CLUSTER: u64 = 0xc1;

fn restore_target(count: u64) -> RestoreTarget {
    let initial_members =
        (1..=count).map(|id| Member { id, name: format!("m{id}"), ..Member::default() }).collect();
    RestoreTarget { identity: Identity { cluster: CLUSTER, member: 1 }, initial_members, bump: 0 }
}

/// Restores a file to an in-memory disk, without checking its hash.
fn restore_file(file: &[u8], target: &RestoreTarget) -> Result<(MemDisk, StoreState), Error> {
    let read = |buffer: &mut [u8], at: u64| -> io::Result<()> {
        let bytes = file.get(at as usize..).and_then(|rest| rest.get(..buffer.len()));
        buffer.copy_from_slice(bytes.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    };
    let database = Database::open(&read, file.len() as u64, true)?;
    let mut disk = MemDisk::new();
    let state = restore(&database, target, &mut disk, 1 << 40)?;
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
        let mut config = Config::new(CLUSTER, 1, 7);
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
            match work {
                Work::Disk(token, op) => {
                    let outcome = disk.run(op);
                    replica.on_disk(token, outcome).unwrap();
                }
                Work::Checkpoint(mut job) => {
                    let outcome = job.run(disk, || {});
                    replica.on_checkpoint(job, outcome).unwrap();
                }
                Work::Prefault(prefault) => replica.on_prefaulted(prefault.run().unwrap()),
                Work::Populate(populate) => replica.on_populated(populate.run()).unwrap(),
            }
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
                    return self.replica.store().published().1.revision.0;
                }
            }
            if self.replica.raft().is_leader() && !std::mem::replace(&mut proposed, true) {
                let put = Write::Put(Put { key, ..Put::default() });
                self.replica.propose(self.now, CallId(2), &put, key.len()).unwrap();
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

/// Builds a store at revision 12, compacted at revision 8, with leases, deletions and a transaction.
fn sample_store() -> World {
    let mut world = World::in_memory();
    let put =
        |key: &'static [u8], lease: i64| Put { key, value: b"v", lease: LeaseId(lease), ..Put::default() };
    let delete = |key: &'static [u8]| DeleteRange { keys: KeyRange::new(key, b""), prev_kv: false };
    world.run(&Write::LeaseGrant(LeaseGrant { id: LeaseId(7), ttl: 60 })).unwrap();
    world.run(&Write::LeaseGrant(LeaseGrant { id: LeaseId(-8), ttl: 90 })).unwrap();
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
        world.run(write).unwrap();
    }
    world.run(&Write::Compact(Compact { revision: 8, physical: false })).unwrap();
    world
}

/// Returns an image of the store, and the metadata that was written into it.
fn image(world: &World) -> (Vec<u8>, SnapshotMetadata) {
    let view = world.store.view();
    let mut auth = Auth { enabled: true, revision: 12, ..Auth::default() };
    let ann = User { password: b"hash".to_vec(), no_password: false, roles: vec!["some".into()] };
    auth.users.insert("ann".into(), ann);
    auth.roles.insert("some".into(), Default::default());
    let metadata = SnapshotMetadata {
        compacted: view.compacted,
        alarms: vec![(300, AlarmKind::NoSpace)],
        members: vec![Member { id: 99, name: "old".into(), ..Member::default() }],
        leases: contents::leases(&view).unwrap(),
        auth,
        ..SnapshotMetadata::default()
    };
    let mut image = Image::new(metadata.clone(), view.revision);
    let mut budget = Budget(u32::MAX);
    assert!(matches!(image.count(&view, &mut budget), Ok(Progress::Done(()))));
    let mut file = Vec::new();
    while (file.len() as u64) < image.encoded_len() {
        image.write(&view, &mut budget, 1 << 20).unwrap();
        file.extend_from_slice(image.buffered());
        image.consume(image.buffered().len());
    }
    (file, metadata)
}

#[test]
fn restored_member_has_the_state_of_the_snapshot() {
    let mut world = sample_store();
    let (file, metadata) = image(&world);
    let target = restore_target(1);
    let (disk, state) = restore_file(&file, &target).unwrap();
    assert_eq!(state, StoreState { revision: Revision(12), compacted: Revision(8) });
    let mut member = RestoredMember::open(disk, &target);
    assert_eq!(member.replica.store().published().1, state);
    for revision in 8..=12 {
        assert_eq!(member.read(|view| keys(view, revision)), world.read(|view| keys(view, revision)));
        assert_eq!(member.read(|view| hash(view, revision)), world.read(|view| hash(view, revision)));
    }
    assert_eq!(member.read(contents::leases), metadata.leases);
    for id in [LeaseId(7), LeaseId(-8)] {
        assert_eq!(member.read(|view| attached(view, id)), world.read(|view| attached(view, id)));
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
    let founding = |value: &[u8], target: &RestoreTarget| {
        let mut world = sample_store();
        world.run(&Write::Put(Put { key: b"last", value, ..Put::default() })).unwrap();
        let (mut disk, _) = restore_file(&image(&world).0, target).unwrap();
        let config = Config::new(target.identity.cluster, target.identity.member, 7);
        #[allow(clippy::disallowed_methods, reason = "the replica is never run")]
        let opened = open::open(config, &mut disk, None, 1 << 41, Instant::now()).unwrap();
        opened.replica.members().attributes().founding_id().unwrap()
    };
    let target =
        |cluster, member| RestoreTarget { identity: Identity { cluster, member }, ..restore_target(3) };
    let first = founding(b"a", &target(CLUSTER, 1));
    assert_eq!(first, founding(b"a", &target(CLUSTER, 2)));
    assert_ne!(first, founding(b"b", &target(CLUSTER, 1)), "another snapshot with the same revision");
    assert_ne!(first, founding(b"a", &target(CLUSTER + 1, 1)));
    assert_ne!(first, founding(b"a", &RestoreTarget { bump: 10, ..target(CLUSTER, 1) }));
}

/// The key and value of a row.
type Pair<'a> = (&'a [u8], &'a [u8]);

/// Builds a bbolt file with the given buckets.
fn file_of(buckets: &[(&str, &[Pair<'_>])]) -> Vec<u8> {
    let mut pages = PageOutput { out: Vec::new(), next: FIRST_PAGE };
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
    let file = file_of(&[("key", &[(&first, K), (&last, b"")])]);
    for bump in [0, 1 << 33] {
        let target = RestoreTarget { bump, ..restore_target(1) };
        let (disk, state) = restore_file(&file, &target).unwrap();
        let revision = 1002 + bump;
        let compacted = if bump > 0 { revision } else { -1 };
        assert_eq!(state, StoreState { revision: Revision(revision), compacted: Revision(compacted) });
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
    let target = RestoreTarget { bump, ..restore_target(1) };
    let (disk, state) = restore_file(file, &target).unwrap();
    assert_eq!(state, StoreState { revision: Revision(1003), compacted: Revision(1003) });
    let mut member = RestoredMember::open(disk, &target);
    member.run_until(|replica| replica.is_reclaimed(Revision(1003)));
    member.replica.stop();
    member.run_until(Replica::is_stopped);
    let mut restarted = RestoredMember::open(member.disk, &target);
    assert_eq!(restarted.read(|view| keys(view, 1003)), [K; 0]);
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
