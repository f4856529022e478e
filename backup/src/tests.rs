//! Tests of restoring, listing, verifying and removing, on a directory target that is written without a cluster.

use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::FileExt;

use bytes::Bytes;
use client::block_on;
use engine::lease::Lease;
use engine::mvcc::RowKey;
use engine::snapshot::bbolt::layout::put_meta;
use engine::snapshot::bbolt::{PageOutput, TreeWriter, lease_value};
use recovery::snapshot_file::read::Database;
use recovery::snapshot_file::restore::RestorePlan;
use tempfile::TempDir;

use crate::catalog::{AuthState, Chain, SnapshotName, Unwatched};
use crate::codec::tests::keys;
use crate::merge::{Merger, UNKNOWN_LEASE_TTL_SECONDS};
use crate::read_back::ReadBack;
use crate::recorder::tests::cluster;
use crate::recorder::{Observation, Recorder};
use crate::segment::tests::{change, delete, put};
use crate::segment::{Change, Segment};
use crate::spool::Spool;
use crate::target::SnapshotFile;
use crate::{
    Error, Extract, Identities, KeyFilter, Rebuilt, Recipients, Removal, RestorePoint, Target, Time, list,
    rebuild, verify,
};

/// Returns the revision that is written at second `revision`. Revision 3 has the same key twice, lease 7 has a TTL
/// of 30 seconds, and lease 8 was gone before it was looked up.
fn history(revision: i64) -> Change {
    let events = match revision {
        3 => vec![put(3, "twice", 0), put(3, "other", 0), delete(3, "twice")],
        7 | 8 => vec![put(revision, &format!("leased-{revision}"), revision)],
        9 => vec![delete(9, "leased-8")],
        _ => vec![put(revision, &format!("key-{revision}"), 0)],
    };
    Change {
        lease_ttls: (revision == 7).then_some((7, 30)).into_iter().collect(),
        ..change(events, revision * 1000)
    }
}

/// Returns a snapshot of the history up to `revision`.
fn snapshot(revision: i64) -> Vec<u8> {
    add_history(PageOutput::new(Vec::new()), TreeWriter::new(), revision)
}

/// Returns a snapshot that consists of `buckets`, whose rows are in `pages`, and the history up to `revision`.
fn add_history(mut pages: PageOutput, buckets: TreeWriter, revision: i64) -> Vec<u8> {
    let root = buckets.finish(&mut pages);
    let mut base = Vec::new();
    (0..2).for_each(|id| put_meta(&mut base, id, root, pages.next, 1));
    base.extend(pages.out);
    let read_at = |buffer: &mut [u8], at: u64| (&base[at as usize..]).read_exact(buffer);
    let file = tempfile::tempfile().unwrap();
    let mut merger =
        Merger::new(&file, &Database::open(&read_at, base.len() as u64, true).unwrap(), drop).unwrap();
    (2..=revision).for_each(|revision| merger.add(&history(revision)).unwrap());
    merger.finish().unwrap();
    contents(&file)
}

fn contents(file: &File) -> Vec<u8> {
    let mut bytes = vec![0; file.metadata().unwrap().len() as usize];
    file.read_exact_at(&mut bytes, 0).unwrap();
    bytes
}

/// Stores `bytes` in `chain` as the snapshot file of `revision`.
async fn save_snapshot(
    target: &Target,
    chain: u32,
    revision: i64,
    time: Time,
    bytes: Vec<u8>,
) -> Result<SnapshotName, Error> {
    let spool = Spool::new()?;
    spool.append(bytes.into()).await?;
    let file = SnapshotFile { spool, revision, time, auth: AuthState::default() };
    let (name, object) = target.encode_snapshot(chain, file).await?;
    target.upload(&name, &object).await?;
    Ok(name)
}

/// A chain with snapshots of revisions 2 and 6, and these segments:
///
/// | sequence  | 0    | 1    | 2    | 3    | 4    | 5      |
/// |-----------|------|------|------|------|------|--------|
/// | revisions | none | 2, 3 | 4, 5 | none | 6, 7 | 8 to 10 |
struct Backup {
    dir: TempDir,
    target: Target,
    chain: Chain,
}

impl Backup {
    /// Returns a backup without encryption.
    fn new() -> Backup {
        Backup::encoded(|_| Recipients::default())
    }

    /// Returns a backup that is encrypted to the first key from revision 6 on. Its target has no identities.
    fn encrypted_later() -> Backup {
        Backup::encoded(|revision| if revision < 6 { Recipients::default() } else { keys("first").0 })
    }

    /// Writes the objects that end at each revision with its `recipients`. Revision 10 is received a minute late.
    fn encoded(recipients: fn(i64) -> Recipients) -> Backup {
        let dir = tempfile::tempdir().unwrap();
        let target = Target::open(dir.path().to_str().unwrap()).unwrap();
        let mut recorder = Recorder::begin(1, &cluster(1, 1000), None);
        let chains = block_on(async {
            for last in [1, 3, 5, 5, 7, 10] {
                for revision in recorder.revision() + 1..=last {
                    let delay = if revision == 10 { 60_000 } else { 0 };
                    recorder
                        .push(Change { received_ms: revision * 1000 + delay, ..history(revision) })
                        .unwrap();
                    recorder.observe(cluster(revision, revision * 1000 + delay)).unwrap();
                }
                let segment = recorder.seal(Time(last * 1000), usize::MAX);
                let recipients = recipients(last);
                assert!(target.put_new(&segment.name().path(), segment.into_object(&recipients)).await?);
            }
            for revision in [2, 6] {
                let writer = target.clone().with_recipients(recipients(revision));
                save_snapshot(&writer, 1, revision, Time(revision * 1000 + 500), snapshot(revision)).await?;
            }
            target.chains().await
        });
        Backup { dir, target, chain: chains.unwrap().remove(0) }
    }

    fn restore(&self, point: RestorePoint) -> Result<(Rebuilt, Vec<u8>), Error> {
        let file = tempfile::tempfile().unwrap();
        let rebuilt = block_on(rebuild(&self.target, point, None, &file, &mut |_, _, _| {}))?;
        Ok((rebuilt, contents(&file)))
    }

    fn append(&self, segment: &Segment) {
        let object = segment.clone().into_object(&Recipients::default());
        assert!(block_on(self.target.put_new(&segment.name().path(), object)).unwrap());
    }

    fn with_identities(self, identities: Identities) -> Backup {
        Backup { target: self.target.with_identities(identities), ..self }
    }

    /// Adds chain 2 with one old segment and a snapshot, and returns its recorder.
    fn add_chain(&self) -> Recorder {
        let mut recorder = Recorder::begin(2, &cluster(2, 90_000), None);
        self.append(&recorder.seal(Time(90_000), 0));
        block_on(save_snapshot(&self.target, 2, 2, Time(2500), snapshot(2))).unwrap();
        recorder
    }

    fn removal(&self, chain: u32) -> Result<Removal<'_>, Error> {
        block_on(Removal::prepare(&self.target, chain, &mut |_, _, _| {}))
    }

    fn problems(&self) -> Vec<String> {
        block_on(verify(&self.target, &mut |_, _, _| {})).unwrap().problems
    }

    fn ranges(&self) -> Vec<(i64, i64)> {
        let ranges = block_on(list(&self.target)).unwrap().remove(0).restorable;
        ranges.iter().map(|range| (range.first_revision, range.last_revision)).collect()
    }

    fn edit(&self, path: &str, edit: impl FnOnce(&mut Vec<u8>)) {
        let mut bytes = fs::read(self.dir.path().join(path)).unwrap();
        edit(&mut bytes);
        fs::write(self.dir.path().join(path), bytes).unwrap();
    }

    /// Replaces a snapshot with an intact object whose contents have been edited.
    fn edit_snapshot_file(&self, name: SnapshotName, edit: impl FnOnce(&mut Vec<u8>)) {
        let mut bytes = snapshot(name.revision);
        edit(&mut bytes);
        fs::remove_file(self.dir.path().join(name.path())).unwrap();
        block_on(save_snapshot(&self.target, name.chain, name.revision, name.time, bytes)).unwrap();
    }
}

fn open<T>(file: &[u8], work: impl FnOnce(&Database<'_>) -> T) -> T {
    let read_at = |buffer: &mut [u8], at: u64| (&file[at as usize..]).read_exact(buffer);
    work(&Database::open(&read_at, file.len() as u64, false).unwrap())
}

/// Returns the revisions of the deletions that an extract of the whole chain has, its last revision and its warnings.
fn extract_deletions(backup: &Backup) -> (Vec<i64>, i64, usize) {
    let filter = KeyFilter { is_selected: &|_| true, is_terminating: |_| false };
    let extract = block_on(Extract::of_chain(&backup.target, None, None, filter, &mut |_, _, _| {})).unwrap();
    (extract.saved.deletions.into_keys().collect(), extract.last_revision, extract.warnings.len())
}

#[test]
fn extract_of_a_chain_passes_damage_if_a_snapshot_follows_and_otherwise_ends_before_it() {
    assert_eq!(extract_deletions(&Backup::new()), (vec![3, 9], 10, 0));
    let damaged = |path: fn(&Chain) -> String| {
        let backup = Backup::new();
        backup.edit(&path(&backup.chain), |bytes| bytes.truncate(10));
        extract_deletions(&backup)
    };
    assert_eq!(damaged(|chain| chain.snapshots[0].path()), (vec![3, 9], 10, 1));
    assert_eq!(damaged(|chain| chain.segments[2].path()), (vec![3, 9], 10, 1));
    assert_eq!(damaged(|chain| chain.segments[5].path()), (vec![3], 7, 1));
}

#[test]
fn extract_of_a_point_names_the_keys_that_were_written_after_it() {
    let (backup, file) = (Backup::new(), tempfile::tempfile().unwrap());
    let extract = block_on(async {
        let rebuilt =
            rebuild(&backup.target, RestorePoint::Revision(4), None, &file, &mut |_, _, _| {}).await?;
        Extract::of_rebuilt(
            &backup.target,
            &rebuilt,
            &file,
            KeyFilter { is_selected: &|key| key.starts_with(b"key-"), is_terminating: |_| false },
            &mut |_, _, _| {},
        )
        .await
    });
    let saved = extract.unwrap().saved;
    assert_eq!(Vec::from_iter(saved.keys.into_keys()), ["key-2", "key-4"]);
    assert_eq!(
        Vec::from_iter(saved.last_versions.into_keys()),
        ["key-10", "key-2", "key-4", "key-5", "key-6"]
    );
}

#[test]
fn every_revision_is_restored_with_its_whole_history() {
    let backup = Backup::new();
    assert_eq!((backup.problems(), backup.ranges()), (vec![], vec![(2, 10)]));
    for revision in 2..=10 {
        let (rebuilt, file) = backup.restore(RestorePoint::Revision(revision)).unwrap();
        assert_eq!(rebuilt.revision, revision);
        assert!(file == snapshot(revision), "revision {revision}");
        open(&file, |database| assert!(RestorePlan::new(database, 0).is_ok()));
    }
    let rows = open(&snapshot(3), |database| database.rows("key").unwrap());
    let rows = rows
        .keys()
        .map(|key| RowKey::parse(key).unwrap())
        .map(|(main, sub, is_delete)| (main.0, sub, is_delete));
    assert_eq!(rows.collect::<Vec<_>>(), [(2, 0, false), (3, 0, false), (3, 1, false), (3, 2, true)]);
    for revision in [1, 11] {
        assert!(matches!(
            backup.restore(RestorePoint::Revision(revision)),
            Err(Error::RevisionNotCovered(_))
        ));
    }
}

#[test]
fn leases_of_existing_keys_are_restored_even_if_their_ttl_is_unknown() {
    let backup = Backup::new();
    let row = |(id, ttl): (i64, i64)| lease_value(id.to_be_bytes(), &Lease { ttl, remaining: 0 });
    for (revision, leases) in [(8, vec![(7, 30), (8, UNKNOWN_LEASE_TTL_SECONDS)]), (9, vec![(7, 30)])] {
        let (rebuilt, file) = backup.restore(RestorePoint::Revision(revision)).unwrap();
        assert_eq!(rebuilt.member_warnings.len(), leases.len() - 1);
        assert!(
            open(&file, |database| database.rows("lease").unwrap())
                .into_values()
                .eq(leases.into_iter().map(row))
        );
    }
}

#[test]
fn restore_to_a_time_has_no_later_write_and_warns_about_a_delay() {
    let backup = Backup::new();
    let at = |time| {
        let (rebuilt, _) = backup.restore(RestorePoint::Time(Time(time))).unwrap();
        (rebuilt.revision, rebuilt.warnings.iter().any(|warning| warning.contains("may be missing")))
    };
    let times = [2500, 3999, 4000, 6499, 6500, 14_000, 69_999, 70_000, 99_000];
    let expected = [
        (2, false),
        (3, false),
        (4, false),
        (6, false),
        (6, false),
        (9, false),
        (9, true),
        (10, false),
        (10, true),
    ];
    assert_eq!(times.map(at), expected);
    assert!(matches!(backup.restore(RestorePoint::Time(Time(2499))), Err(Error::TimeNotCovered { .. })));
}

#[test]
fn damaged_snapshot_is_reported_and_an_older_one_is_used() {
    let object_edits: [fn(&mut Vec<u8>); 4] =
        [|bytes| bytes[100] ^= 1, |bytes| bytes.truncate(100), Vec::clear, |bytes| *bytes = snapshot(5)];
    let file_edits: [fn(&mut Vec<u8>); 4] =
        [|bytes| bytes[9000] ^= 1, |bytes| bytes.truncate(5000), Vec::clear, |bytes| *bytes = snapshot(5)];
    let cases = object_edits.map(|edit| (edit, true)).into_iter().chain(file_edits.map(|edit| (edit, false)));
    for (edit, is_object) in cases {
        let backup = Backup::new();
        let damage = |name: SnapshotName| {
            if is_object { backup.edit(&name.path(), edit) } else { backup.edit_snapshot_file(name, edit) }
        };
        damage(backup.chain.snapshots[1]);
        assert_eq!(backup.problems().len(), 1);
        let (rebuilt, file) = backup.restore(RestorePoint::Latest).unwrap();
        assert!(file == snapshot(10) && rebuilt.warnings[0].contains("An older snapshot is used"));
        damage(backup.chain.snapshots[0]);
        assert!(matches!(backup.restore(RestorePoint::Latest), Err(Error::Damaged { .. })));
    }
}

#[test]
fn damaged_or_missing_segment_affects_only_the_restores_that_need_it() {
    for is_missing in [false, true] {
        for (sequence, lost) in [(1, &[3, 4, 5][..]), (2, &[4, 5]), (3, &[]), (4, &[7, 8, 9, 10])] {
            let backup = Backup::new();
            let path = backup.chain.segments[sequence].path();
            if is_missing {
                fs::remove_file(backup.dir.path().join(path)).unwrap()
            } else {
                backup.edit(&path, |bytes| bytes[20] ^= 1)
            }
            assert_eq!(backup.problems().len(), 1, "{sequence}");
            for revision in 2..=10 {
                match backup.restore(RestorePoint::Revision(revision)) {
                    Ok((_, file)) => assert!(file == snapshot(revision) && !lost.contains(&revision)),
                    Err(Error::Interrupted { revision: intact, .. }) if lost.contains(&revision) => {
                        assert_eq!(intact, lost[0] - 1);
                    }
                    Err(error) => panic!("segment {sequence}, revision {revision}: {error}"),
                }
            }
            assert_eq!(backup.restore(RestorePoint::Latest).is_err(), lost.contains(&10));
            if is_missing && sequence == 2 {
                assert_eq!(backup.ranges(), [(2, 3), (6, 10)]);
            }
        }
    }
}

#[test]
fn missing_or_wrong_identity_is_not_damage_and_never_leads_to_an_older_backup() {
    for identities in [Identities::default(), keys("second").1] {
        let backup = Backup::encrypted_later().with_identities(identities);
        let is_expected = |error| {
            if backup.target.has_identities() {
                matches!(error, Error::WrongIdentity(_))
            } else {
                matches!(error, Error::MissingIdentity(_))
            }
        };
        for has_encrypted_snapshot in [true, false] {
            if !has_encrypted_snapshot {
                fs::remove_file(backup.dir.path().join(backup.chain.snapshots[1].path())).unwrap();
            }
            assert_eq!(backup.ranges(), [(2, 10)]);
            let report = block_on(verify(&backup.target, &mut |_, _, _| {})).unwrap();
            let counts = (report.problems.len(), report.undecrypted.len());
            assert_eq!(counts, (0, 1 + usize::from(has_encrypted_snapshot)), "{report:?}");
            for point in [RestorePoint::Latest, RestorePoint::Revision(6), RestorePoint::Time(Time(8000))] {
                assert!(backup.restore(point).is_err_and(is_expected), "{point:?}");
            }
        }
        let (rebuilt, file) = backup.restore(RestorePoint::Revision(5)).unwrap();
        assert!(file == snapshot(5) && rebuilt.warnings.is_empty() != backup.target.has_identities());
    }
}

#[test]
fn damage_to_an_encrypted_snapshot_is_not_taken_for_a_wrong_identity() {
    // Byte 40 is in the part of age's header that holds the key for the recipient.
    let edits: [fn(&mut Vec<u8>); 3] =
        [|bytes| bytes[40] ^= 1, |bytes| bytes.truncate(bytes.len() - 1), Vec::clear];
    for edit in edits {
        let backup = Backup::encrypted_later().with_identities(keys("first").1);
        let (rebuilt, file) = backup.restore(RestorePoint::Latest).unwrap();
        assert!(file == snapshot(10) && rebuilt.warnings.is_empty());
        backup.edit(&backup.chain.snapshots[1].path(), edit);
        assert_eq!(backup.problems().len(), 1);
        let (rebuilt, file) = backup.restore(RestorePoint::Latest).unwrap();
        assert!(file == snapshot(10) && rebuilt.warnings[0].contains("An older snapshot is used"));
    }
}

#[test]
fn damaged_end_is_listed_and_does_not_hide_that_a_chain_is_encrypted() {
    let backup = Backup::encrypted_later();
    let problems = || block_on(list(&backup.target)).unwrap().remove(0).problems.len();
    assert_eq!(problems(), 0);
    for name in backup.chain.segments.iter().rev() {
        backup.edit(&name.path(), Vec::clear);
        assert_eq!(
            (problems(), block_on(backup.target.chains()).unwrap()[0].is_encrypted()),
            (1, Some(true))
        );
    }
}

#[test]
fn unreadable_old_chain_is_reported_and_kept_but_does_not_count_as_a_backup() {
    let backup = Backup::new();
    backup.add_chain();
    for file in fs::read_dir(backup.dir.path().join("chain-000001")).unwrap().flatten().collect::<Vec<_>>() {
        fs::remove_file(file.path()).unwrap();
        // Not even root can open this file for reading.
        std::os::unix::fs::symlink("/proc/sys/vm/drop_caches", file.path()).unwrap();
    }
    let chains = block_on(list(&backup.target)).unwrap();
    assert!(chains[0].is_abandoned && chains[0].problems[0].starts_with("cannot read"), "{chains:?}");
    assert_eq!(chains[1].problems, [""; 0]);
    let file = tempfile::tempfile().unwrap();
    block_on(rebuild(&backup.target, RestorePoint::Latest, Some(2), &file, &mut |_, _, _| {})).unwrap();
    assert!(matches!(backup.removal(2), Err(Error::OnlyIntactBackup(2, _))));
    assert!(matches!(backup.removal(1), Err(Error::UnreadableChain(1, _))));
}

#[test]
fn chain_without_an_intact_segment_is_not_removed() {
    for is_missing in [false, true] {
        let backup = Backup::new();
        backup.add_chain();
        for name in &backup.chain.segments {
            if is_missing {
                fs::remove_file(backup.dir.path().join(name.path())).unwrap()
            } else {
                backup.edit(&name.path(), Vec::clear)
            }
        }
        assert!(matches!(backup.removal(1), Err(Error::UnreadableChain(1, _))));
    }
}

#[test]
fn chain_that_is_moved_away_as_advised_can_still_be_restored() {
    let (backup, elsewhere) = (Backup::new(), tempfile::tempdir().unwrap());
    backup.add_chain();
    backup.edit(&backup.chain.segments.last().unwrap().path(), Vec::clear);
    let advice = backup.removal(1).err().unwrap().to_string();
    let folder = advice.split_once("move the folder ").and_then(|(_, rest)| rest.split(' ').next()).unwrap();
    fs::rename(backup.dir.path().join(folder), elsewhere.path().join(folder)).unwrap();
    assert_eq!(block_on(list(&backup.target)).unwrap().len(), 1);

    let (target, file) =
        (Target::open(elsewhere.path().to_str().unwrap()).unwrap(), tempfile::tempfile().unwrap());
    let rebuilt = block_on(rebuild(&target, RestorePoint::Revision(7), None, &file, &mut |_, _, _| {}));
    assert_eq!(rebuilt.unwrap().revision, 7);
}

#[test]
fn verify_and_history_use_what_the_given_keys_can_read() {
    let rotated = || Backup::encoded(|revision| keys(if revision < 6 { "first" } else { "second" }).0);
    let search = |backup: &Backup, key: &str| {
        let mut revisions = Vec::new();
        let visit = &mut |version: crate::SavedVersion| revisions.push(version.kv.mod_revision);
        let gaps = block_on(crate::history(&backup.target, key.as_bytes(), None, visit, &mut |_, _, _| {}));
        gaps.map(|gaps| (revisions, !gaps.undecrypted.is_empty()))
    };
    for (name, segments, late) in [("first", 4, vec![]), ("second", 2, vec![10])] {
        let backup = rotated().with_identities(keys(name).1);
        let report = block_on(verify(&backup.target, &mut |_, _, _| {})).unwrap();
        assert_eq!((report.snapshots, report.segments, report.problems.len()), (1, segments, 0), "{name}");
        assert!(report.undecrypted[1].starts_with(&format!("{} segments, from", 6 - segments)), "{report:?}");
        assert_eq!(search(&backup, "key-4").unwrap(), (vec![4], true));
        assert_eq!(search(&backup, "key-10").unwrap(), (late, true));
        backup.chain.snapshots.iter().for_each(|name| backup.edit(&name.path(), |bytes| bytes[100] ^= 1));
        assert_eq!(backup.problems().len(), 2, "damage is found without the key");
    }
    let backup = rotated();
    assert!(matches!(block_on(verify(&backup.target, &mut |_, _, _| {})), Err(Error::MissingIdentity(_))));
    assert!(matches!(search(&backup, "key-4"), Err(Error::MissingIdentity(_))));
}

#[test]
fn retention_deletes_a_snapshot_only_after_two_newer_ones_have_been_read_back() {
    let faults: [fn(&Backup, &str); 2] = [
        |backup, path| backup.edit(path, |bytes| bytes[100] ^= 1),
        |backup, path| fs::remove_file(backup.dir.path().join(path)).unwrap(),
    ];
    for (lost, expected) in [(&[][..], &[8, 10][..]), (&[10], &[6, 8]), (&[8], &[6, 10]), (&[8, 10], &[2, 6])]
    {
        for fault in faults {
            let backup = Backup::encoded(|_| keys("first").0);
            for revision in [8, 10] {
                block_on(save_snapshot(&backup.target, 1, revision, Time(9000), snapshot(revision))).unwrap();
            }
            let chains = block_on(backup.target.chains()).unwrap();
            let (bad, good): (Vec<SnapshotName>, Vec<_>) =
                chains[0].snapshots.iter().partition(|name| lost.contains(&name.revision));
            bad.iter().for_each(|name| fault(&backup, &name.path()));
            let (read_back, now) = (ReadBack::new(&backup.target), Time(1 << 40));
            assert_eq!(
                block_on(read_back.delete_expired(&chains, now, now, &|_| {})).is_ok(),
                lost.is_empty()
            );
            let kept = good.iter().filter(|name| backup.dir.path().join(name.path()).exists());
            assert_eq!(kept.map(|name| name.revision).collect::<Vec<_>>(), expected);
        }
    }
}

#[test]
fn backup_of_another_version_is_rejected_and_never_counts_as_damaged_or_expired() {
    let dir = tempfile::tempdir().unwrap();
    let target = Target::open(dir.path().to_str().unwrap()).unwrap();
    let folder = dir.path().join("chain-000001");
    fs::create_dir(&folder).unwrap();
    fs::write(folder.join("changes-0000000002-after-4"), crate::segment::tests::fixture_of_version(1))
        .unwrap();
    fs::write(folder.join("snapshot-19700101T000000.100Z-rev-4-auth-0-off.db"), snapshot(4)).unwrap();
    let backup = Backup { dir, target, chain: Chain::default() };
    let errors = [
        backup.restore(RestorePoint::Latest).unwrap_err(),
        block_on(list(&backup.target)).unwrap_err(),
        block_on(verify(&backup.target, &mut |_, _, _| {})).unwrap_err(),
        backup.removal(1).unwrap_err(),
    ];
    let message = "version 1, but this release reads only version 2. Restore this backup with the release";
    for error in errors {
        assert!(matches!(error, Error::UnsupportedFormat { .. }) && error.is_mistake(), "{error:?}");
        assert!(error.to_string().contains(message), "{error}");
    }

    backup.add_chain();
    assert!(block_on(list(&backup.target)).unwrap()[0].problems[0].contains(message));
    assert!(backup.restore(RestorePoint::Latest).unwrap().1 == snapshot(2));
    let chains = block_on(backup.target.chains()).unwrap();
    assert_eq!(crate::retention::tests::expired(&chains, Time(1 << 40), Time(1 << 41)), [""; 0]);
}

#[test]
fn chain_is_removed_only_if_another_has_an_intact_snapshot() {
    for backup in [Backup::new(), Backup::encoded(|_| keys("first").0)] {
        backup.add_chain();
        for name in backup.chain.snapshots.iter().rev() {
            assert!(backup.removal(2).unwrap().describe().contains("Chain 1 remains"));
            backup.edit(&name.path(), |bytes| bytes[100] ^= 1);
        }
        assert!(matches!(backup.removal(2), Err(Error::OnlyIntactBackup(2, _))));
    }
}

#[test]
fn backup_of_an_empty_store_does_not_justify_a_removal() {
    let backup = Backup::new();
    backup.append(&Recorder::begin(3, &cluster(1, 90_000), None).seal(Time(90_000), 0));
    block_on(save_snapshot(&backup.target, 3, 1, Time(90_500), snapshot(1))).unwrap();
    assert!(matches!(backup.removal(1), Err(Error::OnlyBackupWithData(1, 3))));
    assert!(backup.removal(3).is_ok());
    backup.add_chain();
    assert!(backup.removal(1).unwrap().describe().contains("Chain 2 remains"));
}

#[test]
fn chain_whose_last_segment_is_damaged_is_not_removed() {
    let backup = Backup::new();
    backup.add_chain();
    backup.edit(&backup.chain.segments[5].path(), Vec::clear);
    assert!(matches!(backup.removal(1), Err(Error::UnreadableChain(1, _))));
}

#[test]
fn newest_state_is_outdated_if_a_lost_snapshot_shows_later_revisions() {
    let backup = Backup::new();
    assert!(!backup.restore(RestorePoint::Latest).unwrap().0.is_outdated);
    backup.edit(&backup.chain.snapshots[1].path(), Vec::clear);
    for name in &backup.chain.segments[4..] {
        fs::remove_file(backup.dir.path().join(name.path())).unwrap();
    }
    assert!(backup.restore(RestorePoint::Latest).unwrap().0.is_outdated);
    assert!(!backup.restore(RestorePoint::Revision(5)).unwrap().0.is_outdated);
}

#[test]
fn removal_notices_what_has_changed_while_it_waited_for_confirmation() {
    let backup = Backup::new();
    let execute = |removal: Removal<'_>| block_on(removal.execute(&|_| {}));
    let (mut recorder, removal) = (backup.add_chain(), backup.removal(2).unwrap());
    backup.append(&recorder.seal(Time(0), 0));
    assert!(matches!(execute(removal), Err(Error::ChainInUse(2))));
    let [first, second] = [1, 2].map(|chain| backup.removal(chain).unwrap());
    execute(first).unwrap();
    assert!(matches!(execute(second), Err(Error::OnlyBackup(2))));
}

#[test]
fn failure_of_the_output_is_not_blamed_on_the_temporary_directory() {
    let (backup, read_only) = (Backup::new(), File::open("/dev/null").unwrap());
    let result = block_on(rebuild(&backup.target, RestorePoint::Latest, None, &read_only, &mut |_, _, _| {}));
    assert!(matches!(result, Err(Error::Output(_))), "{result:?}");
}

#[test]
fn segment_of_another_history_is_never_applied() {
    let backup = Backup::new();
    let name = backup.chain.segments[5];
    let mut segment = block_on(backup.target.segment(name)).unwrap();
    segment.previous_checksum ^= 1;
    backup.edit(&name.path(), |bytes| *bytes = segment.into_object(&Recipients::default()).into());
    assert_eq!(backup.problems().len(), 1);
    assert!(matches!(backup.restore(RestorePoint::Latest), Err(Error::Interrupted { revision: 7, .. })));
}

#[test]
fn objects_are_never_overwritten_and_only_partial_ones_are_cleaned_up() {
    let backup = Backup::new();
    let path = backup.chain.segments[1].path();
    let bytes = Bytes::from(fs::read(backup.dir.path().join(&path)).unwrap());
    assert!(!block_on(backup.target.put_new(&path, Bytes::from_static(b"other"))).unwrap());
    assert!(block_on(backup.target.put_new(&path, bytes)).unwrap(), "a repeated write is not a conflict");

    let files = [
        format!("{path}#1"),
        format!("{}#2", backup.chain.snapshots[0].path()),
        "chain-000001/notes#1".into(),
    ];
    let files = files.map(|file| backup.dir.path().join(file));
    files.iter().for_each(|file| fs::write(file, "partial").unwrap());
    block_on(backup.target.remove_leftovers()).unwrap();
    assert_eq!(files.map(|file| file.exists()), [false, false, true]);
    assert_eq!(backup.problems(), [""; 0]);
}

#[test]
fn folder_that_is_not_a_chain_is_never_entered() {
    let backup = Backup::new();
    let other = backup.dir.path().join("lost+found");
    fs::create_dir(&other).unwrap();
    // Listing this link fails even for root, unlike a directory without permissions.
    std::os::unix::fs::symlink(&other, other.join("loop")).unwrap();
    assert_eq!(backup.ranges(), [(2, 10)]);
}

#[test]
fn other_members_are_told_the_time_if_the_revision_has_a_later_snapshot() {
    let backup = Backup::new();
    let same_point = |time| backup.restore(RestorePoint::Time(Time(time))).unwrap().0.same_point;
    assert_eq!(same_point(5999), RestorePoint::Revision(5));
    assert_eq!(same_point(6499), RestorePoint::Time(Time(6499)));
    assert_eq!(same_point(6500), RestorePoint::Revision(6));
}

#[test]
fn users_come_from_the_snapshot_that_has_the_state_of_the_restore_point() {
    let backup = Backup::new();
    let (name, auth) = (backup.chain.segments[3], AuthState { revision: 2, is_enabled: false });
    let mut segment = block_on(backup.target.segment(name)).unwrap();
    segment.end.auth_revision = auth.revision;
    backup.edit(&name.path(), |bytes| *bytes = segment.into_object(&Recipients::default()).into());
    let warnings = || backup.restore(RestorePoint::Time(Time(5000))).unwrap().0.member_warnings;
    assert!(warnings()[0].contains("A deleted user"), "{:?}", warnings());

    let later = backup.chain.snapshots[1];
    let path = |name: SnapshotName| backup.dir.path().join(name.path());
    fs::rename(path(later), path(SnapshotName { auth, ..later })).unwrap();
    let (rebuilt, file) = backup.restore(RestorePoint::Time(Time(5000))).unwrap();
    assert_eq!((rebuilt.revision, [rebuilt.warnings, rebuilt.member_warnings].concat()), (5, Vec::new()));
    assert!(open(&file, |database| database.bucket_names().any(|name| name == b"authUsers")));
}

#[test]
fn revision_that_has_lost_an_event_to_a_compaction_is_restored() {
    for is_compacted in [false, true] {
        let backup = Backup::new();
        let name = backup.chain.segments[1];
        let mut segment = block_on(backup.target.segment(name)).unwrap();
        segment.changes[1].events.remove(0);
        segment.changes[1].is_compacted = is_compacted;
        backup.edit(&name.path(), |bytes| *bytes = segment.into_object(&Recipients::default()).into());
        for revision in [3, 5] {
            let (_, file) = backup.restore(RestorePoint::Revision(revision)).unwrap();
            assert_eq!(open(&file, |database| RestorePlan::new(database, 0).is_ok()), is_compacted);
        }
    }
}

/// Returns a backup that has last seen the old users at revision 10 and at second 70. At `time_ms`, it receives the
/// revisions up to `revision` and sees other users.
fn backup_with_changed_users(revision: i64, time_ms: i64) -> Backup {
    let backup = Backup::new();
    let mut recorder =
        Recorder::resume(block_on(backup.target.segment(backup.chain.segments[5])).unwrap().end);
    for revision in 11..=revision {
        recorder.push(Change { received_ms: time_ms, ..history(revision) }).unwrap();
    }
    let unwatched = Unwatched { auth: AuthState { revision: 2, is_enabled: false }, ..Unwatched::default() };
    recorder.observe(Observation { unwatched, ..cluster(revision, time_ms) }).unwrap();
    backup.append(&recorder.seal(Time(time_ms), usize::MAX));
    backup
}

#[test]
fn revision_warns_about_users_that_changed_before_the_next_observation() {
    for time_ms in [70_100, 200_000] {
        let backup = backup_with_changed_users(12, time_ms);
        let warns =
            |revision| backup.restore(RestorePoint::Revision(revision)).unwrap().0.may_have_older_users;
        assert_eq!([6, 9, 10, 11].map(warns), [false, false, false, true]);
    }
}

#[test]
fn chain_that_ends_while_catching_up_warns_about_users() {
    let backup = Backup::new();
    let warns = || backup.restore(RestorePoint::Latest).unwrap().0.may_have_older_users;
    let mut recorder =
        Recorder::resume(block_on(backup.target.segment(backup.chain.segments[5])).unwrap().end);
    recorder.observe(cluster(12, 190_000)).unwrap();
    for (revision, is_behind) in [(11, true), (12, false)] {
        recorder.push(Change { received_ms: 200_000, ..history(revision) }).unwrap();
        backup.append(&recorder.seal(Time(200_000), usize::MAX));
        assert_eq!(warns(), is_behind, "at revision {revision}");
    }
}

#[test]
fn time_warns_about_users_that_changed_while_no_keys_were_written() {
    let backup = backup_with_changed_users(10, 200_000);
    let warns = |time_ms| backup.restore(RestorePoint::Time(Time(time_ms))).unwrap().0.may_have_older_users;
    assert_eq!([60_000, 60_001, 199_999].map(warns), [false, true, true]);
}

#[test]
fn restore_to_a_time_has_the_compaction_that_an_idle_cluster_had_then() {
    let backup = Backup::new();
    let mut recorder =
        Recorder::resume(block_on(backup.target.segment(backup.chain.segments[5])).unwrap().end);
    for compacted in 1..=10 {
        let (unwatched, time) = (Unwatched { compacted, ..Unwatched::default() }, compacted * 100_000);
        recorder.observe(Observation { unwatched, ..cluster(10, time) }).unwrap();
        backup.append(&recorder.seal(Time(time), usize::MAX));
    }
    block_on(save_snapshot(&backup.target, 1, 10, Time(90_000), snapshot(10))).unwrap();
    for compacted in 1..=10 {
        let point = RestorePoint::Time(Time(compacted * 100_000 + 1));
        let (rebuilt, file) = backup.restore(point).unwrap();
        let row = open(&file, |database| database.rows("meta").unwrap()).remove(&b"scheduledCompactRev"[..]);
        assert_eq!(RowKey::parse(&row.unwrap()).unwrap().0.0, compacted);
        assert_eq!(rebuilt.same_point, if compacted == 10 { RestorePoint::Revision(10) } else { point });
    }
}

#[test]
fn checkpointed_lease_is_restored_with_its_full_ttl() {
    let with_lease = |ttl, remaining, revision| {
        let (mut pages, id) = (PageOutput::new(Vec::new()), 5_i64.to_be_bytes());
        let (mut buckets, mut leases) = (TreeWriter::new(), TreeWriter::new());
        leases.push(&mut pages, &id, &lease_value(id, &Lease { ttl, remaining }));
        let root = leases.finish(&mut pages);
        buckets.push_bucket(&mut pages, "lease", root);
        add_history(pages, buckets, revision)
    };
    for revision in [1, 9] {
        let restored = with_lease(330, 30, revision);
        assert!(restored == with_lease(330, 0, revision) && restored != with_lease(30, 0, revision));
    }
}
