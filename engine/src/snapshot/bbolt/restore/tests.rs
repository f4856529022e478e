//! Tests that restore snapshot files and start a member from the result.

use std::io;
use std::time::{Duration, Instant};

use super::*;
use crate::apply::tests::world::World;
use crate::auth::User;
use crate::disk::mem::MemDisk;
use crate::mvcc::Cold;
use crate::mvcc::hash::{HashTask, KvHash};
use crate::mvcc::range::Progress;
use crate::mvcc::scan::Budget;
use crate::mvcc::view::View;
use crate::pager::page::ReadPages;
use crate::replica::open::{self, Opened};
use crate::replica::{CallId, Config, Event, Replica, Work};
use crate::request::{AlarmKind, Compact, DeleteRange, KeyRange, LeaseGrant, Op as TxnOp, Put, Txn, Write};
use crate::snapshot::bbolt::contents::{self, Facts};
use crate::snapshot::bbolt::image::Image;
use crate::snapshot::bbolt::layout::{FIRST_PAGE, put_meta};
use crate::snapshot::bbolt::tree::{Pages, Tree};

const CLUSTER: u64 = 0xc1;

fn founding(count: u64) -> Founding {
    let founders = (1..=count).map(|id| Member { id, name: format!("m{id}"), ..Member::default() }).collect();
    Founding { identity: Identity { cluster: CLUSTER, member: 1 }, founders, bump: 0 }
}

/// Restores a file to an in-memory disk, without checking its hash.
fn restored(file: &[u8], founding: &Founding) -> Result<(MemDisk, State), Error> {
    let read = |buffer: &mut [u8], at: u64| -> io::Result<()> {
        let bytes = file.get(at as usize..).and_then(|rest| rest.get(..buffer.len()));
        buffer.copy_from_slice(bytes.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    };
    let database = Database::open(&read, file.len() as u64, true)?;
    let mut disk = MemDisk::new();
    let state = restore(&database, founding, &mut disk, 1 << 40)?;
    Ok((disk, state))
}

/// A replica that runs on a restored data directory, with a simulated clock.
struct Begun {
    replica: Replica,
    disk: MemDisk,
    now: Instant,
}

impl Begun {
    #[allow(clippy::disallowed_methods, reason = "arbitrary start time; only offsets matter")]
    fn open(mut disk: MemDisk, founding: &Founding) -> Begun {
        let now = Instant::now();
        let mut config = Config::new(CLUSTER, 1, 7);
        config.founders = founding.founders.clone();
        let Opened { replica, warnings, fresh, .. } =
            open::open(config, &mut disk, None, 1 << 41, now).unwrap();
        assert_eq!((warnings, fresh), (Vec::new(), false));
        Begun { replica, disk, now }
    }

    /// Performs all pending I/O of the replica.
    fn work(&mut self) {
        let Begun { replica, disk, .. } = self;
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
    fn read<T>(&mut self, read: impl Fn(&View<'_, pager::Writer>) -> Result<T, Cold>) -> T {
        loop {
            let cold = match read(&self.replica.view()) {
                Ok(done) => return done,
                Err(cold) => cold,
            };
            self.replica.fetch(&cold, CallId(1)).unwrap();
            self.work();
        }
    }

    /// Puts a key and returns the new revision. The replica must be the only member.
    fn put(&mut self, key: &[u8]) -> i64 {
        let mut asked = false;
        for _ in 0..1000 {
            self.replica.turn(self.now).unwrap();
            self.work();
            while let Some(event) = self.replica.poll_event() {
                if let Event::Answer { call: CallId(2), answer, .. } = event {
                    answer.unwrap();
                    return self.replica.store().published().1.revision.0;
                }
            }
            if self.replica.raft().is_leader() && !std::mem::replace(&mut asked, true) {
                let put = Write::Put(Put { key, ..Put::default() });
                self.replica.propose(self.now, CallId(2), &put, key.len()).unwrap();
            }
            self.now = self.replica.handle_timeout(self.now).max(self.now + Duration::from_millis(1));
        }
        panic!("the put did not complete")
    }

    /// Runs the replica until `done` returns true.
    fn run(&mut self, done: impl Fn(&Replica) -> bool) {
        for _ in 0..10_000 {
            self.replica.turn(self.now).unwrap();
            self.work();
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
fn keys<R: ReadPages>(view: &View<'_, R>, revision: i64) -> Result<Vec<Vec<u8>>, Cold> {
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

fn hash<R: ReadPages>(view: &View<'_, R>, revision: i64) -> Result<KvHash, Cold> {
    let mut task = HashTask::new(view, revision).expect("the revision must be readable");
    match task.advance(view, &mut Budget(u32::MAX))? {
        Progress::Done(hash) => Ok(hash),
        Progress::More => panic!("the hash did not finish within an unlimited budget"),
    }
}

fn attached<R: ReadPages>(view: &View<'_, R>, id: LeaseId) -> Result<Vec<Vec<u8>>, Cold> {
    let mut keys = Vec::new();
    view.lease_keys(id, None, |key| {
        keys.push(key.to_vec());
        true
    })?;
    Ok(keys)
}

/// Builds a store at revision 12, compacted at revision 8, with leases, deletions and a transaction.
fn world() -> World {
    let mut world = World::calm();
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
fn image(world: &World) -> (Vec<u8>, Facts) {
    let view = world.store.view();
    let mut auth = Auth { enabled: true, revision: 12, ..Auth::default() };
    let ann = User { password: b"hash".to_vec(), no_password: false, roles: vec!["some".into()] };
    auth.users.insert("ann".into(), ann);
    auth.roles.insert("some".into(), Default::default());
    let facts = Facts {
        compacted: view.compacted,
        alarms: vec![(300, AlarmKind::NoSpace)],
        members: vec![Member { id: 99, name: "old".into(), ..Member::default() }],
        leases: contents::leases(&view).unwrap(),
        auth,
        ..Facts::default()
    };
    let mut image = Image::new(facts.clone(), view.revision);
    let mut budget = Budget(u32::MAX);
    assert!(matches!(image.count(&view, &mut budget), Ok(Progress::Done(()))));
    let mut file = Vec::new();
    while (file.len() as u64) < image.encoded_len() {
        image.write(&view, &mut budget, 1 << 20).unwrap();
        file.extend_from_slice(image.at_hand());
        image.consume(image.at_hand().len());
    }
    (file, facts)
}

#[test]
fn restored_member_has_the_state_of_the_snapshot() {
    let mut world = world();
    let (file, facts) = image(&world);
    let founding = founding(1);
    let (disk, state) = restored(&file, &founding).unwrap();
    assert_eq!(state, State { revision: Revision(12), compacted: Revision(8) });
    let mut begun = Begun::open(disk, &founding);
    assert_eq!(begun.replica.store().published().1, state);
    for revision in 8..=12 {
        assert_eq!(begun.read(|view| keys(view, revision)), world.read(|view| keys(view, revision)));
        assert_eq!(begun.read(|view| hash(view, revision)), world.read(|view| hash(view, revision)));
    }
    assert_eq!(begun.read(contents::leases), facts.leases);
    for id in [LeaseId(7), LeaseId(-8)] {
        assert_eq!(begun.read(|view| attached(view, id)), world.read(|view| attached(view, id)));
    }
    assert_eq!(*begun.replica.auth(), facts.auth);
    assert_eq!(begun.replica.store().alarms().collect::<Vec<_>>(), facts.alarms);
    assert_eq!(begun.replica.roster().members().cloned().collect::<Vec<_>>(), founding.founders);
}

#[test]
fn restored_member_starts_after_the_bootstrap_entries() {
    let (file, _) = image(&world());
    let founding = founding(3);
    let begun = Begun::open(restored(&file, &founding).unwrap().0, &founding);
    assert_eq!(begun.replica.published(), EntryId { index: 3, term: 1 });
    assert_eq!(begun.replica.raft().conf_state().voters, [1, 2, 3].map(MemberId));
    assert!(!begun.replica.raft().is_leader() && !begun.replica.raft().is_recovering());
}

/// The key and value of a row.
type Pair<'a> = (&'a [u8], &'a [u8]);

/// Builds a bbolt file with the given buckets.
fn file_of(buckets: &[(&str, &[Pair<'_>])]) -> Vec<u8> {
    let mut pages = Pages { out: Vec::new(), next: FIRST_PAGE };
    let mut root = Tree::new();
    let mut written = Vec::new();
    for (name, rows) in buckets {
        let mut tree = Tree::new();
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
        let founding = Founding { bump, ..founding(1) };
        let (disk, state) = restored(&file, &founding).unwrap();
        let revision = 1002 + bump;
        let compacted = if bump > 0 { revision } else { -1 };
        assert_eq!(state, State { revision: Revision(revision), compacted: Revision(compacted) });
        let mut begun = Begun::open(disk, &founding);
        assert_eq!(begun.put(b"a"), revision + 1);
        assert_eq!(begun.read(|view| keys(view, revision)), [K]);
        assert_eq!(begun.read(|view| keys(view, revision + 1)).len(), 2);
    }
}

/// Regression test: reclaim removed the final tombstone, and the member could not restart.
#[test]
fn bumped_store_that_ends_with_a_tombstone_restarts_after_reclaim() {
    let (put, deletion) = (RowKey::new(Revision(2), 0, false), RowKey::new(Revision(3), 0, true));
    let rows: [Pair<'_>; 2] = [(&put, K), (&deletion, b"\x0a\x01k")];
    is_whole_behind_a_deletion(&file_of(&[("key", &rows)]), 1000);
    // In this file, `etcdutl snapshot restore --bump-revision` did the bump and nothing was written
    // afterwards.
    let marker = RowKey::new(Revision(1003), 0, false);
    let rows = [rows[0], rows[1], (&marker, b"")];
    is_whole_behind_a_deletion(
        &file_of(&[("key", &rows), ("meta", &[(b"scheduledCompactRev", &marker)])]),
        0,
    );
}

fn is_whole_behind_a_deletion(file: &[u8], bump: i64) {
    let founding = Founding { bump, ..founding(1) };
    let (disk, state) = restored(file, &founding).unwrap();
    assert_eq!(state, State { revision: Revision(1003), compacted: Revision(1003) });
    let mut begun = Begun::open(disk, &founding);
    begun.run(|replica| replica.is_reclaimed(Revision(1003)));
    begun.replica.stop();
    begun.run(Replica::is_stopped);
    let mut again = Begun::open(begun.disk, &founding);
    assert_eq!(again.read(|view| keys(view, 1003)), [K; 0]);
    assert_eq!(again.put(b"a"), 1004);
    // Read at the old revision again, as the next page of a paginated list would.
    assert_eq!(again.read(|view| keys(view, 1003)), [K; 0]);
}

#[test]
fn scheduled_compaction_takes_effect_on_restore() {
    let (row, compacted) = (RowKey::new(Revision(2), 0, false), RowKey::new(Revision(5), 0, false));
    let file = file_of(&[("key", &[(&row, K)]), ("meta", &[(b"scheduledCompactRev", &compacted)])]);
    let (_, state) = restored(&file, &founding(1)).unwrap();
    assert_eq!(state, State { revision: Revision(5), compacted: Revision(5) });
}

#[test]
fn inconsistent_key_rows_are_rejected() {
    let key = |main, tombstone| RowKey::new(Revision(main), 0, tombstone).to_vec();
    let check = |rows: &[(Vec<u8>, &[u8])], expected: Option<i64>| {
        let rows: Vec<Pair<'_>> = rows.iter().map(|(key, value)| (&key[..], *value)).collect();
        let found = restored(&file_of(&[("key", &rows)]), &founding(1));
        assert_eq!(found.map(|(_, state)| state.revision.0).ok(), expected, "{rows:?}");
    };
    check(&[], Some(1));
    check(&[(key(2, false), K), (key(3, true), b"\x0a\x01k")], Some(3));
    check(&[(key(3, true), b"\x0a\x01k"), (key(2, false), K)], None);
    check(&[(key(2, false), K), (key(2, false), K)], None);
    check(&[(key(3, false), K)], None);
    check(&[(key(2, false), &K[1..])], None);
    let of_two_versions = [&K[..K.len() - 1], &[2]].concat();
    check(&[(key(2, false), &of_two_versions)], None);
    check(&[(key(2, false)[..16].to_vec(), K)], None);
    check(&[(key(2, true), b"")], None);
    check(&[(key(i64::MAX, true), b"\x0a\x01k")], None);
}

#[test]
fn restoring_a_corrupt_file_does_not_panic() {
    let (file, _) = image(&world());
    let founding = founding(1);
    for at in (0..file.len()).filter(|at| file[*at] != 0).step_by(7) {
        let mut damaged = file.clone();
        damaged[at] ^= 1 << (at % 8);
        let _ = restored(&damaged, &founding);
    }
}
