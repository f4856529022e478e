//! Tests of a preparation on files that are written by hand. `tests/process/import/prepare/` uses real members of etcd.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;

use datadir::ETCD_WAL;
use engine::types::MemberId;
use storage::wal::Identity;

use super::directory::RECORD;
use super::error::CatchUpError;
use super::record::Record;
use super::tail::WalTail;
use super::*;
use crate::error::ImportError;
use crate::etcd::database::{DatabaseFile, EtcdState};
use crate::etcd::entry::ApplyLimits;
use crate::etcd::member::EtcdMember;
use crate::etcd::wal::WalPosition;
use crate::handover::Paths;
use crate::import::tests::{
    DatabaseRow, EtcdDir, FIRST_SEGMENT, LIMITS, Segment, database, message, request,
};
use crate::import::{delete_etcd_files, kept_files_advice};

/// The index of the last entry before the first put, which makes revision 2.
const FOUNDED: u64 = 3;

/// Returns a log whose entries from `FOUNDED + 1` to `last` put `value` under the key `k`.
fn log(last: u64, value: &str) -> Segment {
    let put = request(4, &message(&[], &[(1, b"k"), (2, value.as_bytes())]));
    let founded = (1..=FOUNDED).fold(Segment::new(), |log, index| log.entry(index, 2, 0, &[]));
    (FOUNDED + 1..=last).fold(founded, |log, index| log.entry(index, 2, 0, &put)).state(2, last)
}

/// Returns the row of the version that the put at `revision` has made.
fn version(revision: u64, value: &str) -> (String, Vec<u8>) {
    let key = [&revision.to_be_bytes()[..], b"_", &[0; 8]].concat();
    let parts = [
        message(&[], &[(1, b"k")]),
        message(&[(2, 2), (3, revision), (4, revision - 1)], &[(5, value.as_bytes())]),
    ];
    (String::from_utf8(key).unwrap(), parts.concat())
}

/// Returns the database after entry `last` of [`log`]. `rows` add to or replace its rows.
fn database_after(last: u64, value: &str, rows: &[DatabaseRow<'_>]) -> Vec<u8> {
    let versions: Vec<_> = (2..=last - FOUNDED + 1).map(|revision| version(revision, value)).collect();
    let versions = versions.iter().map(|(key, value)| ("key", key.as_str(), value.as_slice()));
    database(last, 2, &versions.chain(rows.iter().copied()).collect::<Vec<_>>())
}

impl EtcdDir {
    /// Returns a member that was prepared at entry 5.
    fn prepared() -> EtcdDir {
        let dir = EtcdDir::new(&database_after(5, "v", &[]), &log(5, "v"));
        assert_eq!(dir.prepare().unwrap().1, ["there is no prepared store yet"]);
        dir
    }

    fn replace(&self, database: &[u8], log: &Segment) {
        self.write("snap/db", database);
        self.write(&format!("wal/{FIRST_SEGMENT}"), &log.bytes);
    }

    fn prepared_path(&self) -> PathBuf {
        self.member().join("prepared")
    }

    /// Makes a single run, and returns its report and the reasons for its builds.
    fn prepare(&self) -> Result<(RehearsalReport, Vec<String>), PrepareError> {
        let data_dir = self.0.path();
        let rehearsal = Rehearsal {
            data_dir,
            wal_dir: None,
            limits: LIMITS,
            follows: false,
            is_signalled: &|| false,
            ask_member: Arc::new(|_| None),
        };
        let mut reasons = Vec::new();
        let end = rehearsal.run(&mut |event| {
            if let RehearsalEvent::Building(reason) = event {
                reasons.push(reason.to_string());
            }
        })?;
        let RehearsalEnd::Prepared(report) = end else { panic!("{end:?}") };
        Ok((report, reasons))
    }

    fn catch_up(&self) -> Result<CaughtUp, CatchUpError> {
        self.catch_up_within(None)
    }

    fn catch_up_within(&self, quota_bytes: Option<u64>) -> Result<CaughtUp, CatchUpError> {
        let dir = PreparedDir::claim(&self.member()).unwrap().unwrap();
        catch_up(&dir, &Paths::new(self.0.path(), None), ApplyLimits { quota_bytes, ..LIMITS })
    }

    fn predict(&self, quota_bytes: Option<u64>) -> Result<u64, Unfit> {
        let prediction = predict_switch(self.0.path(), None, ApplyLimits { quota_bytes, ..LIMITS });
        prediction.unwrap().map(|compared| compared.index)
    }
}

#[test]
fn second_run_applies_the_entries_that_the_database_has_and_no_later_ones() {
    let dir = EtcdDir::prepared();
    dir.replace(&database_after(8, "v", &[]), &log(10, "v"));
    let (report, builds) = dir.prepare().unwrap();
    assert_eq!(builds, [""; 0]);
    assert_eq!((report.index, report.revision, report.lag_entries), (8, 6, 2));
    assert_eq!((report.applied_entries, report.compared_versions), (3, 3));
}

#[test]
fn switch_keeps_older_entries_for_lagging_peers_and_all_later_ones() {
    let dir = EtcdDir::prepared();
    dir.replace(&database_after(8, "v", &[]), &log(10, "v"));
    let store = dir.catch_up().unwrap();
    let indexes: Vec<u64> = store.log.entries.iter().map(|entry| entry.index).collect();
    assert_eq!((store.applied.index, store.log.boundary.index), (8, 1));
    assert_eq!(indexes, Vec::from_iter(2..=10));
    dir.import().unwrap();
    assert!(!dir.prepared_path().exists());
}

#[test]
fn entry_that_etcd_had_applied_before_the_build_need_not_be_convertible() {
    let plain_password = request(1100, &message(&[], &[(1, b"ann"), (2, b"secret")]));
    for (index, data) in [(6, &plain_password), (7, &plain_password), (6, &request(5000, &[]))] {
        let entry = |log: Segment, at| log.entry(at, 2, 0, if at == index { data } else { &[] });
        let database = database_after(5, "v", &[("meta", "consistent_index", &7_u64.to_be_bytes())]);
        let dir = EtcdDir::new(&database, &(6..=8).fold(log(5, "v"), entry).state(2, 7));
        dir.prepare().unwrap();
        let log = dir.catch_up().unwrap().log;
        let indexes: Vec<u64> = log.entries.iter().map(|entry| entry.index).collect();
        assert_eq!((log.boundary.index, indexes), (index, Vec::from_iter(index + 1..=8)));
        dir.import().unwrap();
    }
}

/// Each database is what an etcd would have if it had applied entries 6 and 7 differently.
#[test]
fn every_kind_of_difference_is_reported_and_disqualifies_the_store() {
    let [changed, extra] = [version(5, "w"), version(6, "v")];
    let lease = message(&[(1, 1), (2, 60)], &[]);
    let alarm = String::from_utf8(message(&[(1, 1), (2, 1)], &[])).unwrap();
    let user = message(&[], &[(1, b"ann")]);
    let compaction = version(3, "").0;
    let with = |rows: &[DatabaseRow<'_>]| database_after(7, "v", rows);
    let cases = [
        (with(&[("key", &changed.0, &changed.1)]), r#"the key "k" at revision 5 differs"#),
        (with(&[("key", &extra.0, &extra.1)]), "at revision 6 is only in etcd"),
        (
            database_after(6, "v", &[("meta", "consistent_index", &7_u64.to_be_bytes())]),
            "revision 5 is not in etcd",
        ),
        (with(&[("lease", "\0\0\0\0\0\0\0\u{1}", &lease)]), "lease 1 is none in Kontiki and 60 in etcd"),
        (with(&[("alarm", &alarm, b"")]), "the list of alarms"),
        (with(&[("authUsers", "ann", &user)]), r#"the user or role "ann""#),
        (
            with(&[("meta", "scheduledCompactRev", compaction.as_bytes())]),
            "the compaction revision is 0 in Kontiki",
        ),
        (with(&[("members", "1", br#"{"id":1,"peerURLs":["http://b:1"]}"#)]), "member 1 is"),
        (with(&[("members_removed", "2", b"removed")]), "removed member 2"),
    ];
    for (is_switch, (database, text)) in
        [false, true].into_iter().flat_map(|is| cases.iter().map(move |case| (is, case)))
    {
        let dir = EtcdDir::prepared();
        dir.replace(database, &log(7, "v"));
        let error = if is_switch {
            dir.catch_up().err().unwrap().to_string()
        } else {
            dir.prepare().unwrap_err().to_string()
        };
        assert!(error.contains(text), "{text}: {error}");

        dir.replace(&with(&[]), &log(7, "v"));
        assert!(matches!(dir.prepare(), Err(PrepareError::Different(..))), "{text}");
        dir.import().unwrap();
        assert!(dir.prepared_path().join("index.db").exists(), "{text}");
    }
}

/// The order of permissions with the same first key depends on the Go release that has built etcd.
#[test]
fn difference_after_an_ambiguous_entry_disqualifies_nothing() {
    let grant = |end: u8| {
        let permission = message(&[(1, 1)], &[(2, b"m"), (3, &[b'n', end])]);
        request(1203, &message(&[], &[(1, b"app"), (2, &permission)]))
    };
    let with_role = log(5, "v").entry(6, 2, 0, &request(1200, &message(&[], &[(1, b"app")])));
    let log = (7..=46).fold(with_role, |log, index| log.entry(index, 2, 0, &grant(index as u8)));
    let dir = EtcdDir::prepared();
    dir.replace(&database_after(5, "v", &[("meta", "consistent_index", &46_u64.to_be_bytes())]), &log);
    assert!(matches!(dir.catch_up(), Err(CatchUpError::Unfit(Unfit::Entry(..)))));
    assert!(matches!(&dir.prepare().unwrap().1[..], [reason] if reason.contains("is unknown")));
}

#[test]
fn difference_after_an_interrupted_round_disqualifies_nothing() {
    let dir = EtcdDir::prepared();
    let record = fs::read(dir.prepared_path().join(RECORD)).unwrap();
    dir.replace(&database_after(7, "v", &[]), &log(7, "v"));
    dir.prepare().unwrap();
    fs::write(dir.prepared_path().join(RECORD), record).unwrap();
    let (key, changed) = version(5, "w");
    dir.replace(&database_after(7, "v", &[("key", &key, &changed)]), &log(7, "v"));
    assert!(matches!(&dir.prepare().unwrap().1[..], [reason] if reason.contains("an interrupted run")));
}

#[test]
fn log_that_repeats_the_indexes_and_the_terms_does_not_continue_the_store() {
    let dir = EtcdDir::prepared();
    dir.replace(&database_after(7, "w", &[]), &log(7, "w"));
    assert!(matches!(dir.catch_up(), Err(CatchUpError::Unfit(Unfit::Discontinued))));
    assert_eq!(dir.prepare().unwrap().1, [Unfit::Discontinued.to_string()]);
}

#[test]
fn database_that_is_older_than_the_store_is_imported_in_full() {
    let dir = EtcdDir::prepared();
    dir.replace(&database_after(4, "v", &[]), &log(5, "v"));
    assert!(matches!(dir.catch_up(), Err(CatchUpError::Unfit(Unfit::Discontinued))));
    dir.import().unwrap();
    assert!(!dir.prepared_path().exists());
}

#[test]
fn record_with_a_flipped_bit_or_a_missing_end_is_never_used() {
    let etcd = EtcdDir::prepared();
    let dir = PreparedDir::claim(&etcd.member()).unwrap().unwrap();
    let path = dir.path().join(RECORD);
    let intact = fs::read(&path).unwrap();
    for position in 0..intact.len() {
        let mut flipped = intact.clone();
        flipped[position] ^= 1 << (position % 8);
        for contents in [&flipped[..], &intact[..position]] {
            fs::write(&path, contents).unwrap();
            assert!(Record::read(dir.path(), LIMITS).is_err(), "{}", contents.escape_ascii());
        }
    }
}

#[test]
fn damaged_store_is_built_again() {
    let value = "v".repeat(100_000);
    let dir = EtcdDir::new(&database_after(40, &value, &[]), &log(40, &value));
    dir.prepare().unwrap();
    flip_bit_of_history(&dir.prepared_path());
    let builds = dir.prepare().unwrap().1;
    assert!(matches!(&builds[..], [reason] if reason.contains("unusable")), "{builds:?}");
}

impl EtcdDir {
    /// Returns a prepared member with 4 MB of values, whose database is too large to be compared again at the switch.
    fn prepared_and_large() -> EtcdDir {
        let value = "v".repeat(100_000);
        let dir = EtcdDir::new(&database_after(40, &value, &[]), &log(40, &value));
        dir.prepare().unwrap();
        fs::File::options()
            .write(true)
            .open(dir.member().join("snap/db"))
            .unwrap()
            .set_len(33 << 20)
            .unwrap();
        dir
    }
}

fn flip_bit_of_history(store: &std::path::Path) {
    let segment =
        fs::read_dir(store.join("history")).unwrap().map(|entry| entry.unwrap().path()).min().unwrap();
    let mut contents = fs::read(&segment).unwrap();
    contents[50_000] ^= 1;
    fs::write(segment, contents).unwrap();
}

#[test]
fn sole_voter_never_takes_over_a_damaged_store() {
    let dir = EtcdDir::prepared_and_large();
    assert_eq!(dir.catch_up().unwrap().compared_versions, 0);
    flip_bit_of_history(&dir.prepared_path());
    assert!(matches!(dir.catch_up(), Err(CatchUpError::Unfit(Unfit::Store(_)))));
    dir.import().unwrap();
}

#[test]
fn etcds_files_are_kept_and_named_while_the_store_is_damaged_or_quarantined() {
    let dir = EtcdDir::prepared_and_large();
    dir.import().unwrap();
    fs::remove_file(dir.member().join("rollback-open")).unwrap();
    let delete = || delete_etcd_files(&dir.open(), &mut |_| {});
    let assert_kept = || {
        assert!(matches!(delete(), Err(ImportError::NotIntact(..))));
        assert!(dir.member().join(ETCD_WAL).join(FIRST_SEGMENT).exists());
        assert!(kept_files_advice(&dir.member()).unwrap().contains("snap.etcd/db"));
    };
    flip_bit_of_history(&dir.member());
    assert_kept();
    flip_bit_of_history(&dir.member());
    let marker = dir.member().join(storage::disk::FileName::Quarantine.path());
    fs::write(&marker, "").unwrap();
    assert_kept();
    fs::remove_file(marker).unwrap();
    delete().unwrap();
    assert_eq!(kept_files_advice(&dir.member()), None);
}

/// The database has only the last of 100 large versions, because of a compaction.
#[test]
fn compacted_versions_do_not_count_against_the_quota() {
    let value = "v".repeat(100_000);
    let ((key, last), compact) = (version(100, &value), request(7, &message(&[(1, 100)], &[])));
    let rows = ["scheduledCompactRev", "finishedCompactRev"].map(|name| ("meta", name, key.as_bytes()));
    let compacted = database(103, 2, &[rows[0], rows[1], ("key", &key, &last)]);
    for is_prepared_again in [false, true] {
        let dir = EtcdDir::new(&database_after(102, &value, &[]), &log(102, &value));
        dir.prepare().unwrap();
        dir.replace(&compacted, &log(102, &value).entry(103, 2, 0, &compact).state(2, 103));
        if is_prepared_again {
            let (report, builds) = dir.prepare().unwrap();
            assert!(report.usage.store_bytes < 2 << 20 && builds.is_empty(), "{report:?} {builds:?}");
        }
        dir.catch_up_within(Some(4 << 20)).unwrap();
        dir.import_within(Some(4 << 20)).unwrap();
    }
}

/// One short entry compacts the 100 large versions of the store, up to the last or only in part.
#[test]
fn store_whose_data_etcd_has_nearly_all_compacted_is_used_only_after_another_run() {
    let value = "v".repeat(200_000);
    let dir = EtcdDir::new(&database_after(102, &value, &[]), &log(102, "v"));
    dir.prepare().unwrap();
    let compact_at = |revision: u64| {
        let versions: Vec<_> = (revision..=100).map(|revision| version(revision, &value)).collect();
        let marks = ["scheduledCompactRev", "finishedCompactRev"]
            .map(|name| ("meta", name, versions[0].0.as_bytes()));
        let rows = versions.iter().map(|(key, value)| ("key", key.as_str(), value.as_slice())).chain(marks);
        let compaction = request(7, &message(&[(1, revision)], &[]));
        let log = log(102, "v").entry(103, 2, 0, &compaction).state(2, 103);
        dir.replace(&database(103, 2, &rows.collect::<Vec<_>>()), &log);
    };
    compact_at(50);
    assert_eq!(dir.predict(None).unwrap(), 102);
    compact_at(100);
    assert!(matches!(dir.predict(None), Err(Unfit::Shrunk)));
    assert!(matches!(dir.catch_up(), Err(CatchUpError::Unfit(Unfit::Shrunk))));
    let file = DatabaseFile::open(dir.member().join("snap/db"), EtcdState::Running).unwrap();
    assert_eq!([200_000, 300_000].map(|bytes| file.has_version_bytes(bytes).unwrap()), [true, false]);

    assert_eq!(dir.prepare().unwrap().1, [""; 0]);
    dir.catch_up().unwrap();
}

#[test]
fn store_that_fills_the_quota_is_refused_as_predicted() {
    let value = "v".repeat(100_000);
    let dir = EtcdDir::new(&database_after(23, &value, &[]), &log(23, &value));
    let store_bytes = dir.prepare().unwrap().0.usage.store_bytes;
    for (percent, fits) in [(85, true), (99, false)] {
        let quota_bytes = Some(store_bytes * 100 / percent);
        assert_eq!(dir.predict(quota_bytes).is_ok(), fits, "{percent}");
        assert_eq!(dir.catch_up_within(quota_bytes).is_ok(), fits, "{percent}");
    }
}

/// The puts name a lease that does not exist, so they make the WAL long and leave the database small.
#[test]
fn store_that_is_far_behind_is_used_only_after_another_run() {
    let failing_put = request(4, &message(&[(3, 77)], &[(1, b"k"), (2, &[b'v'; 100_000])]));
    let dir = EtcdDir::prepared();
    let grow_to = |last: u64| {
        let log = (6..=last).fold(log(5, "v"), |log, index| log.entry(index, 2, 0, &failing_put));
        let database = database_after(5, "v", &[("meta", "consistent_index", &last.to_be_bytes())]);
        dir.replace(&database, &log.state(2, last));
    };
    grow_to(60);
    assert_eq!(dir.predict(None).unwrap(), 5);
    grow_to(100);
    assert!(matches!(dir.predict(None), Err(Unfit::TooOld(_))));
    assert!(matches!(dir.catch_up(), Err(CatchUpError::Unfit(Unfit::TooOld(_)))));

    assert_eq!(dir.prepare().unwrap().1, [""; 0]);
    assert_eq!(dir.predict(None).unwrap(), 100);
    let kept_bytes: usize = dir.catch_up().unwrap().log.entries.iter().map(|entry| entry.data.len()).sum();
    assert!((1 << 20..=2 << 20).contains(&kept_bytes), "{kept_bytes}");
}

#[test]
fn reading_of_the_wal_before_a_build_can_be_paced_and_interrupted() {
    let first = log(23, &"v".repeat(100_000));
    let dir = EtcdDir::new(&database_after(5, "v", &[]), &first);
    dir.write("wal/0000000000000001-0000000000000018.wal", &Segment::after(first.checksum).bytes);
    let paths = Paths::new(dir.0.path(), None);
    let sizes = std::cell::RefCell::new(Vec::new());
    let on_io = |bytes| {
        sizes.borrow_mut().push(bytes);
        Ok(())
    };
    EtcdMember::read_paced(&paths, LIMITS, EtcdState::Running, &on_io).unwrap();
    let sizes = sizes.into_inner();
    assert_eq!((sizes.iter().sum(), sizes.iter().max()), (first.bytes.len(), Some(&(256 << 10))));
    let interrupt = |_| Err(std::io::ErrorKind::Interrupted.into());
    assert!(EtcdMember::read_paced(&paths, LIMITS, EtcdState::Running, &interrupt).is_err());
}

/// The compaction at revision 2 has removed the first version of the key, which the second one then lacks.
#[test]
fn version_that_etcd_has_lost_is_cured_by_the_advised_compaction() {
    let (key, second) = version(3, "v");
    let compacted_at = |revision| {
        let mark = version(revision, "").0;
        let marks = ["scheduledCompactRev", "finishedCompactRev"].map(|name| ("meta", name, mark.as_bytes()));
        EtcdDir::new(&database(5, 2, &[marks[0], marks[1], ("key", &key, &second)]), &log(5, "v"))
    };
    let dir = compacted_at(2);
    for error in [dir.prepare().unwrap_err().to_string(), dir.import().unwrap_err().to_string()] {
        assert!(error.contains("`etcdctl compaction --physical 3`") && !error.contains("Replace"), "{error}");
    }
    assert!(matches!(compacted_at(1).import(), Err(ImportError::Damaged(..))));
    compacted_at(3).import().unwrap();
}

/// A transaction at revision 4 deletes all keys and creates `k` again. etcd's compaction there removes the new version.
#[test]
fn version_that_etcd_loses_before_it_is_compared_disqualifies_nothing() {
    let delete = message(&[], &[(3, &message(&[], &[(1, b"a"), (2, b"\0")]))]);
    let put = message(&[], &[(2, &message(&[], &[(1, b"k"), (2, b"v")]))]);
    let txn = request(6, &message(&[], &[(2, &delete), (2, &put)]));
    let log = log(5, "v").entry(6, 2, 0, &txn).entry(7, 2, 0, &request(7, &message(&[(1, 4)], &[])));
    let mark = version(4, "").0;
    let rows = ["scheduledCompactRev", "finishedCompactRev"].map(|name| ("meta", name, mark.as_bytes()));
    let dir = EtcdDir::prepared();
    dir.replace(&database(7, 2, &rows), &log.state(2, 7));
    assert!(matches!(dir.catch_up(), Err(CatchUpError::Unfit(Unfit::LostVersion(_)))));
    let builds = dir.prepare().unwrap().1;
    assert!(matches!(&builds[..], [reason] if reason.contains(r#""k" at revision 4"#)), "{builds:?}");
}

#[test]
fn removal_leaves_the_directory_as_it_was() {
    let dir = EtcdDir::new(&database_after(5, "v", &[]), &log(5, "v"));
    let before = dir.contents();
    dir.prepare().unwrap();
    assert!(remove_preparation(dir.0.path()).unwrap());
    assert!(dir.contents() == before);
    assert!(!remove_preparation(dir.0.path()).unwrap());
    assert!(matches!(remove_preparation(&dir.0.path().join("other")), Err(PrepareError::NoDataDir(_))));
}

#[test]
fn tail_reads_each_entry_once_wherever_a_write_pauses() {
    let first = Segment::new().puts(1..=2, 2).state(2, 2);
    let second = Segment::after(first.checksum).puts(3..=4, 2);
    let dir = EtcdDir::new(&[], &Segment::new());
    let identity = Identity { cluster: 9, member: MemberId(1) };
    let mut tail =
        WalTail::open(&dir.member().join(ETCD_WAL), identity, WalPosition::default()).unwrap().unwrap();
    for (name, segment) in [(FIRST_SEGMENT, &first), ("0000000000000001-0000000000000003.wal", &second)] {
        for len in Segment::new().bytes.len()..=segment.bytes.len() {
            // etcd preallocates its segments.
            dir.write(&format!("wal/{name}"), &[&segment.bytes[..len], &[0; 4096]].concat());
            while tail.read().unwrap() > 0 {}
        }
    }
    let indexes: Vec<u64> = tail.log.entries.iter().map(|entry| entry.id.index).collect();
    assert_eq!((indexes, tail.log.hard_state.commit), (vec![1, 2, 3, 4], 2));
}
