//! Tests that damage the files of a member, and compare the results of the offline tools with what the member
//! then serves.

mod formats;
mod lost_log;
mod replay;
mod salvage;

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::time::{Duration, Instant};

use engine::auth::Principal;
use engine::error::ApiError;
use engine::mvcc::hash::HashTask;
use engine::mvcc::range::Progress;
use engine::replica::{CallId, Config, Event, Replica, open};
use engine::request::{Compact, DeleteRange, KeyRange, LeaseGrant, Put, Write};
use engine::snapshot::bbolt::read_source;
use engine::types::{LeaseId, MemberId, Revision};
use storage::disk::mem::MemDisk;
use storage::disk::{Disk, FileName, Op};
use storage::pager::Limits;
use storage::sched::Budget;
use storage::wal::{self, Identity};

use super::export::{ExportError, ExportOptions, Exported, export};
use super::verify::{Severity, VerifyReport, verify};
use crate::snapshot_file::read::Database;
use crate::snapshot_file::restore::{RestorePlan, RestoreTarget, restore};
use crate::snapshot_file::status::status;

#[allow(clippy::disallowed_methods, reason = "arbitrary start time; only offsets matter")]
fn start_time() -> Instant {
    Instant::now()
}

/// Returns a configuration with small files, so that a few writes fill several of each kind.
fn config() -> Config {
    let mut config = Config::new(0xc1, MemberId(1), 7);
    let bytes = 256 << 10;
    config.wal = wal::Config {
        block_bytes_max: 16 << 10,
        entry_bytes_max: 16 << 10,
        segment_bytes: bytes,
        segment_bytes_first: bytes,
        preallocated_bytes_min: bytes,
        ..config.wal
    };
    config.history.segment_bytes = 16 << 10;
    config.history.chunk_bytes = 8 << 10;
    config.index_limits = Limits { page_count_max: 1024, frame_count_max: 2048, readers_max: 8 };
    config.reserve_bytes = 0;
    config
}

/// The only member of a cluster, with a simulated clock.
struct Member {
    replica: Replica,
    disk: MemDisk,
    now: Instant,
}

impl Member {
    fn start(mut disk: MemDisk, nonce: u64) -> Member {
        let now = start_time();
        let replica = open::open(config(), &mut disk, None, nonce << 40, now).unwrap().replica;
        let mut member = Member { replica, disk, now };
        member.run_until(|replica| replica.raft().is_leader());
        // This request changes nothing, and an alarm may reject it. Once it has been applied, so have all earlier entries.
        let delete = Write::DeleteRange(DeleteRange { keys: KeyRange::new(b"none", b""), prev_kv: false });
        let result = member.apply(Principal::Member, &delete);
        assert!(matches!(result, Ok(()) | Err(ApiError::Corrupt)), "{result:?}");
        member
    }

    fn run_once(&mut self) {
        let Member { replica, disk, now } = self;
        replica.advance(*now).unwrap();
        while let Some(work) = replica.poll_work() {
            replica.perform_blocking(work, disk).unwrap();
        }
        *now += Duration::from_millis(1);
        replica.handle_timeout(*now);
    }

    fn run_until(&mut self, mut done: impl FnMut(&mut Replica) -> bool) {
        for _ in 0..10_000 {
            self.run_once();
            if done(&mut self.replica) {
                return;
            }
        }
        panic!("the replica did not reach the expected state")
    }

    /// Proposes `write` on behalf of `principal`, and returns the result of applying it.
    fn apply(&mut self, principal: Principal<'_>, write: &Write<'_>) -> Result<(), ApiError> {
        self.replica.writes_mut().propose_as(self.now, CallId(1), principal, write, 1).unwrap();
        let mut outcome = None;
        self.run_until(|replica| {
            outcome = std::iter::from_fn(|| replica.poll_event()).find_map(|event| match event {
                Event::Applied { call: CallId(1), result, .. } => Some(result.map(drop)),
                _ => None,
            });
            outcome.is_some()
        });
        outcome.expect("the write has been applied")
    }

    fn write(&mut self, write: &Write<'_>) {
        self.apply(Principal::Member, write).unwrap();
    }

    /// Overwrites and deletes a few keys, some of which have a lease or a long name.
    fn write_keys(&mut self, numbers: Range<usize>) {
        for n in numbers {
            let key = format!("key{}", n % 13).repeat(if n % 13 == 5 { 600 } else { 1 }).into_bytes();
            let lease = LeaseId(7 * (n % 2) as i64);
            self.write(&Write::Put(Put { key: &key, value: &[n as u8; 500], lease, ..Put::default() }));
            if n % 7 == 0 {
                self.write(&Write::DeleteRange(DeleteRange {
                    keys: KeyRange::new(&key, b""),
                    prev_kv: false,
                }));
            }
        }
    }

    fn stop(mut self) -> MemDisk {
        self.replica.stop();
        self.run_until(|replica| replica.is_stopped());
        self.disk
    }

    /// Returns the current revision and its hash, which covers every version of every key.
    fn hash(&mut self) -> (Revision, u32) {
        let mut task = HashTask::new(&self.replica.view(), 0).unwrap();
        loop {
            match task.advance(&self.replica.view(), &mut Budget(u32::MAX)) {
                Ok(Progress::Done(hash)) => return (hash.revision, hash.hash),
                Ok(Progress::More) => {}
                Err(miss) => self.replica.fetch(&miss, CallId(2)).unwrap(),
            }
            self.run_once();
        }
    }
}

/// Returns the disk of a killed member whose checkpoint follows a compaction, and the hash that it served.
fn killed_member() -> (MemDisk, (Revision, u32)) {
    let mut member = Member::start(MemDisk::new(), 1);
    member.write(&Write::LeaseGrant(LeaseGrant { id: LeaseId(7), ttl: 600 }));
    member.write_keys(1..60);
    member.write(&Write::Compact(Compact { revision: 30, physical: false }));
    member.run_until(|replica| replica.store().is_reclaimed(Revision(30)));
    let mut member = Member::start(member.stop(), 2);
    member.write_keys(60..75);
    let hash = member.hash();
    (member.disk, hash)
}

fn run_verify(disk: &mut MemDisk) -> VerifyReport {
    verify(Config { has_served: true, ..config() }, disk, 3 << 40, start_time(), &mut |_| {}).unwrap()
}

fn run_export(disk: &mut MemDisk, accept_data_loss: bool) -> Result<(Exported, Vec<u8>), ExportError> {
    let options = ExportOptions { storage_version: "3.6.0".into(), accept_data_loss, nonce: 3 << 40 };
    let (config, mut file) = (Config { has_served: true, ..config() }, Vec::new());
    Ok((
        export(config, disk, &mut MemDisk::new(), &options, start_time(), Some(&mut file), &mut |_| {})?,
        file,
    ))
}

/// Restores a snapshot file and returns the hash that the new member serves.
fn restored_hash(file: &[u8]) -> (Revision, u32) {
    Member::start(restore_file(file), 4).hash()
}

fn restore_file(file: &[u8]) -> MemDisk {
    let read = |buffer: &mut [u8], at: u64| -> io::Result<()> {
        buffer.copy_from_slice(&file[at as usize..][..buffer.len()]);
        Ok(())
    };
    let database = Database::open(&read, file.len() as u64, false).unwrap();
    let identity = Identity { cluster: 0xc1, member: MemberId(1) };
    let target = RestoreTarget { identity, initial_members: config().initial_members, wal: config().wal };
    let mut disk = MemDisk::new();
    let (state, _) = restore(&RestorePlan::new(&database, 0).unwrap(), &target, &mut disk, 1 << 40).unwrap();
    assert_eq!(status(&database).unwrap().revision, state.revision.0);
    assert_eq!(run_verify(&mut disk).problems, []);
    disk
}

fn contents(disk: &mut MemDisk) -> Vec<(FileName, Vec<u8>)> {
    let files = disk.list().unwrap();
    files.into_iter().map(|(file, _)| (file, disk.content(file).unwrap().to_vec())).collect()
}

#[test]
fn intact_member_is_verified_and_exported_without_changes() {
    let (mut disk, hash) = killed_member();
    let before = contents(&mut disk);
    assert_eq!(run_verify(&mut disk).problems, []);
    let (exported, file) = run_export(&mut disk, false).unwrap();
    assert!(exported.applied_entries > 15 && exported.uncommitted_entries > 0, "{exported:?}");
    assert_eq!((exported.bytes, exported.accepted_loss), (file.len() as u64, None));
    assert_eq!(restored_hash(&file), hash);
    assert!(contents(&mut disk) == before);
}

#[test]
fn member_without_a_checkpoint_is_verified_and_exported() {
    let mut member = Member::start(MemDisk::new(), 1);
    member.write(&Write::Put(Put { key: b"a", ..Put::default() }));
    let hash = member.hash();
    assert_eq!(run_verify(&mut member.disk).problems, []);
    assert_eq!(restored_hash(&run_export(&mut member.disk, false).unwrap().1), hash);
}

#[test]
fn export_without_an_output_describes_the_file_that_it_would_write() {
    let (mut disk, _) = killed_member();
    let options = ExportOptions { storage_version: "3.6.0".into(), accept_data_loss: true, nonce: 3 << 40 };
    for (file, _) in disk.list().unwrap() {
        for (damage, mut copy) in damaged_copies(&disk, file).step_by(5) {
            let config = Config { has_served: true, ..config() };
            let preview =
                export(config, &mut copy, &mut MemDisk::new(), &options, start_time(), None, &mut |_| {});
            let Ok((exported, file)) = run_export(&mut copy, true) else {
                assert!(preview.is_err(), "{damage}");
                continue;
            };
            assert_eq!(preview.unwrap(), Exported { bytes: 0, ..exported.clone() }, "{damage}");
            let read = |buffer: &mut [u8], at: u64| io::Read::read_exact(&mut &file[at as usize..], buffer);
            let database = Database::open(&read, file.len() as u64, false).unwrap();
            let plan = RestorePlan::new(&database, 0).unwrap();
            assert_eq!((plan.revision(), plan.key_count()), (exported.revision, exported.keys), "{damage}");
            let source = read_source(&database.rows("meta").unwrap());
            assert_eq!(source, (Some(exported.source), exported.last_entry), "{damage}");
        }
    }
}

/// Returns copies of `disk` in which `file` is deleted, truncated or has one flipped bit.
fn damaged_copies(disk: &MemDisk, file: FileName) -> impl Iterator<Item = (String, MemDisk)> {
    let content = disk.content(file).unwrap();
    let used: Vec<usize> = (0..content.len()).filter(|at| content[*at] != 0).collect();
    let flips = used.iter().copied().step_by(used.len() / 12 + 1).collect::<Vec<_>>();
    let middle = used.get(used.len() / 2).copied().unwrap_or(0);
    let mut deleted = disk.clone();
    deleted.run(Op::Remove { file }).unwrap();
    let truncated = [0, middle, middle / 4096 * 4096].into_iter().map(move |len| {
        let mut copy = disk.clone();
        copy.put(file, content[..len].to_vec());
        (format!("{file} truncated to {len}"), copy)
    });
    let flipped = flips.into_iter().map(move |at| {
        let mut copy = disk.clone();
        copy.flip_bit(file, at as u64, 2);
        (format!("{file} flipped at {at}"), copy)
    });
    truncated.chain(flipped).chain([(format!("{file} deleted"), deleted)])
}

#[test]
fn whatever_passes_is_served_and_exported_correctly() {
    let (mut disk, hash) = killed_member();
    let (_, intact_file) = run_export(&mut disk, false).unwrap();
    let mut detected = BTreeSet::new();
    for (file, _) in disk.list().unwrap() {
        for (damage, mut copy) in damaged_copies(&disk, file) {
            let report = run_verify(&mut copy);
            let exported = run_export(&mut copy, false);
            if report.severity() > Some(Severity::Tolerated) {
                detected.insert(file.path().extension().map(ToOwned::to_owned));
                // The export succeeds if it does not need the damaged bytes.
                assert!(exported.is_err() || restored_hash(&exported.unwrap().1) == hash, "{damage}");
            } else if !report.problems.iter().any(|problem| problem.description.contains("torn write")) {
                let (_, file) = exported.unwrap_or_else(|error| panic!("{damage}: {error}"));
                assert!(file == intact_file || restored_hash(&file) == hash, "{damage}");
                assert_eq!(Member::start(copy, 5).hash(), hash, "{damage}: {report:?}");
            }
        }
    }
    assert!(["walseg", "seg", "db"].iter().all(|kind| detected.contains(&Some(kind.into()))), "{detected:?}");
}

/// Flips a bit in the value that [`Member::write_keys`] writes in its put number `n`, in the last file of the
/// given kind that holds it. Returns that file.
fn flip_value(disk: &mut MemDisk, n: u8, is_kind: fn(&FileName) -> bool) -> FileName {
    let (file, at) = find_value(disk, n, is_kind);
    disk.flip_bit(file, at, 0);
    file
}

/// Returns the file and the offset of the byte that [`flip_value`] changes.
fn find_value(disk: &mut MemDisk, n: u8, is_kind: fn(&FileName) -> bool) -> (FileName, u64) {
    let find = |(file, bytes): (FileName, Vec<u8>)| {
        bytes
            .windows(500)
            .position(|window| window == [n; 500])
            .filter(|_| is_kind(&file))
            .map(|at| (file, at))
    };
    let (file, at) = contents(disk).into_iter().rev().find_map(find).unwrap();
    (file, at as u64 + 9)
}

#[test]
fn damage_in_several_files_is_listed_by_file() {
    let (mut disk, _) = killed_member();
    let wal = flip_value(&mut disk, 63, |file| matches!(file, FileName::Wal(_)));
    let history = flip_value(&mut disk, 45, |file| matches!(file, FileName::History(_)));
    let report = run_verify(&mut disk);
    let found: Vec<_> = report.problems.iter().map(|problem| (problem.file, problem.severity)).collect();
    assert_eq!(found, [(Some(wal), Severity::WalLoss), (Some(history), Severity::StoreDamage)], "{report:?}");
}

#[test]
fn missing_index_is_reported_although_the_wal_replaces_it() {
    let (mut disk, _) = killed_member();
    disk.run(Op::Remove { file: FileName::Index }).unwrap();
    let report = run_verify(&mut disk);
    assert_eq!(report.severity(), Some(Severity::Tolerated), "{report:?}");
}

#[test]
fn index_without_a_readable_page_is_reported() {
    let (mut disk, _) = killed_member();
    let len = disk.content(FileName::Index).unwrap().len() as u64;
    for page_start in (0..len).step_by(4096) {
        disk.flip_bit(FileName::Index, page_start + 45, 0);
    }
    let report = run_verify(&mut disk);
    assert_eq!(report.severity(), Some(Severity::StoreDamage), "{report:?}");
}

#[test]
fn corrupt_wal_is_exported_only_if_the_loss_is_accepted() {
    let (mut disk, (revision, _)) = killed_member();
    flip_value(&mut disk, 70, |file| matches!(file, FileName::Wal(_)));
    assert!(matches!(run_export(&mut disk, false), Err(ExportError::WalLoss(_))));
    let (exported, file) = run_export(&mut disk, true).unwrap();
    assert!(exported.accepted_loss.is_some());
    // The puts numbered 70 to 74 and one deletion are lost.
    assert_eq!(restored_hash(&file).0, Revision(revision.0 - 6));
}

#[test]
fn quarantine_is_reported_and_intact_data_is_still_exported() {
    let (mut disk, hash) = killed_member();
    engine::quarantine::begin(&mut disk, "a read failed").unwrap();
    let files: Vec<_> = run_verify(&mut disk).problems.iter().map(|problem| problem.file).collect();
    assert_eq!(files, [Some(FileName::Quarantine)]);
    let (exported, file) = run_export(&mut disk, false).unwrap();
    assert_eq!((exported.is_quarantined, restored_hash(&file)), (true, hash));

    // The WAL is complete, so it replaces the history.
    disk.run(Op::Remove { file: FileName::History(2) }).unwrap();
    let (exported, file) = run_export(&mut disk, true).unwrap();
    assert_eq!((exported.is_quarantined, exported.salvaged, restored_hash(&file)), (true, None, hash));
}
