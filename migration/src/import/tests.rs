//! Tests of the import on small directories in etcd's format. `tests/process/import` uses real etcd.

use std::collections::BTreeMap;
use std::path::PathBuf;

use datadir::{DataDir, DirState, ETCD_SNAP, ETCD_WAL, GUARD, INDEX, inspect, member_dir};
use engine::auth::{AuthRequest, Principal};
use engine::command;
use engine::membership::{MemberChange, MemberRow};
use engine::request::{LeaseGrant, Write};
use engine::snapshot::bbolt::layout::put_meta;
use engine::snapshot::bbolt::{PageOutput, TreeWriter};
use engine::types::{LeaseId, Member};
use net::pb::wire::{put_len_prefix, put_varint_field};
use proptest::prelude::*;
use raft::MemberId;
use service::version::EtcdVersion;
use storage::wal::EntryId;

use super::*;
use crate::etcd::entry::Effect;
use crate::etcd::wal::{CHECKSUM, ENTRY, EtcdEntry, EtcdLog, METADATA, SNAPSHOT, STATE, WalDamage};
use crate::rollback::{RollbackError, RollbackOutcome, RollbackSettings, roll_back};

pub(crate) const LIMITS: ApplyLimits =
    ApplyLimits { learners_max: 1, lease_ttl_min_seconds: 2, quota_bytes: None };
pub(crate) const FIRST_SEGMENT: &str = "0000000000000000-0000000000000000.wal";

/// Encodes a protobuf message from its integer fields and its other fields.
pub(crate) fn message(integers: &[(u32, u64)], others: &[(u32, &[u8])]) -> Vec<u8> {
    let mut out = Vec::new();
    integers.iter().for_each(|&(number, value)| put_varint_field(&mut out, number, value));
    for &(number, value) in others {
        put_len_prefix(&mut out, number, value.len() as u64);
        out.extend_from_slice(value);
    }
    out
}

/// Encodes an `InternalRaftRequest` of the user `ann` at auth revision 7.
pub(crate) fn request(number: u32, body: &[u8]) -> Vec<u8> {
    message(&[], &[(number, body), (100, &message(&[(1, 99), (3, 7)], &[(2, b"ann")]))])
}

fn put() -> Vec<u8> {
    request(4, &message(&[], &[(1, b"key"), (2, &[b'v'; 700])]))
}

/// Builds a segment of the WAL of member 1 in cluster 9.
#[derive(Clone)]
pub(crate) struct Segment {
    pub(crate) bytes: Vec<u8>,
    pub(crate) checksum: u32,
}

impl Segment {
    pub(crate) fn after(checksum: u32) -> Segment {
        let segment = Segment { bytes: Vec::new(), checksum }.record(CHECKSUM, &[]);
        segment.record(METADATA, &message(&[(1, 1), (2, 9)], &[]))
    }

    pub(crate) fn new() -> Segment {
        Segment::after(0)
    }

    pub(crate) fn record(mut self, kind: u64, data: &[u8]) -> Segment {
        self.checksum = crc32c::crc32c_append(self.checksum, data);
        let mut record = message(&[(1, kind), (2, self.checksum.into())], &[(3, data)]);
        let (len, padding) = (record.len() as u64, record.len().wrapping_neg() % 8);
        let word = if padding == 0 { len } else { len | (0x80 | padding as u64) << 56 };
        record.resize(record.len() + padding, 0);
        self.bytes.extend([&word.to_le_bytes()[..], &record].concat());
        self
    }

    pub(crate) fn entry(self, index: u64, term: u64, kind: u64, data: &[u8]) -> Segment {
        self.record(ENTRY, &message(&[(1, kind), (2, term), (3, index)], &[(4, data)]))
    }

    pub(crate) fn puts(self, indexes: std::ops::RangeInclusive<u64>, term: u64) -> Segment {
        indexes.fold(self, |segment, index| segment.entry(index, term, 0, &put()))
    }

    pub(crate) fn state(self, term: u64, commit: u64) -> Segment {
        self.record(STATE, &message(&[(1, term), (2, 1), (3, commit)], &[]))
    }

    pub(crate) fn snapshot(self, index: u64, term: u64) -> Segment {
        self.record(SNAPSHOT, &message(&[(1, index), (2, term)], &[(3, &message(&[(1, 1)], &[]))]))
    }
}

fn read(segment: &[u8], is_last: bool) -> Result<EtcdLog, WalDamage> {
    let mut log = EtcdLog::default();
    log.read_segment((0, 0), segment, is_last, |_, _, _| true).map(|()| log)
}

/// Returns the index and term of each entry.
fn positions(segment: &Segment) -> Vec<(u64, u64)> {
    read(&segment.bytes, true).unwrap().entries.iter().map(|entry| (entry.id.index, entry.id.term)).collect()
}

#[test]
fn repeated_index_replaces_that_entry_and_all_later_ones() {
    assert_eq!(positions(&Segment::new().puts(1..=4, 1).puts(2..=2, 2)), [(1, 1), (2, 2)]);
    assert_eq!(positions(&Segment::new().puts(5..=6, 1).puts(3..=3, 2)), [(3, 2)]);
}

#[test]
fn received_snapshot_replaces_the_entries_that_conflict_with_it() {
    let old = || Segment::new().puts(1..=4, 1);
    assert_eq!(positions(&old().snapshot(69, 2).puts(70..=70, 2)), [(70, 2)]);
    assert_eq!(positions(&old().snapshot(3, 2)), [(1, 1), (2, 1)]);
    assert_eq!(positions(&old().snapshot(3, 2).puts(4..=4, 2)), [(4, 2)]);
    // The member's own snapshot, and one that it never installed, replace nothing.
    assert_eq!(positions(&old().snapshot(3, 1).snapshot(69, 2).puts(5..=5, 1)).len(), 5);
}

#[test]
fn incomplete_write_ends_only_the_last_segment() {
    let start = Segment::new().puts(1..=2, 1).bytes.len();
    let whole = Segment::new().puts(1..=3, 1).bytes;
    let truncated = (start + 8..whole.len()).map(|len| whole[..len].to_vec());
    let mut zeroed = whole.clone();
    zeroed[(start + 8).next_multiple_of(512)..].fill(0);
    for torn in truncated.filter(|torn| torn.len() < whole.len() - 8).chain([zeroed]) {
        let log = read(&torn, true).unwrap();
        assert_eq!((log.entries.len(), log.is_torn), (2, true), "{} bytes", torn.len());
        assert_eq!(read(&torn, false).unwrap_err().offset, start);
    }
}

#[test]
fn damage_before_a_later_sync_is_not_an_incomplete_write() {
    let zeroes = request(4, &message(&[], &[(1, b"key"), (2, &[0; 1200])]));
    // The commit index of a follower can lag, so that it does not cover the damaged entry.
    for commit_max in [5, 20] {
        let batches = |last: u64| {
            (1..=last).fold(Segment::new(), |segment, index| {
                segment.entry(index, 1, 0, &zeroes).state(1, index.min(commit_max))
            })
        };
        let (start, mut good) = (batches(5).bytes.len(), batches(20).bytes);
        good.resize(1 << 16, 0);
        let log = read(&good, true).unwrap();
        assert_eq!((log.entries.len(), log.is_torn), (20, false));
        for (range, byte) in [
            (start..start + 8, 0),
            (start..start + 4096, 0),
            (start + 8..start + 4096, 0),
            (start + 100..start + 101, 1),
            (start..start + 4, 0x78),
        ] {
            let mut bad = good.clone();
            bad[range.clone()].fill(byte);
            assert_eq!(read(&bad, true).map(drop).map_err(|damage| damage.offset), Err(start), "{range:?}");
        }
    }
}

#[test]
fn commit_index_reveals_a_synced_entry_that_was_erased() {
    let before = Segment::new().puts(1..=1, 1);
    let erased = before.bytes.len()..before.clone().puts(2..=2, 1).bytes.len();
    let mut bad = before.puts(2..=2, 1).state(1, 2).puts(3..=3, 1).bytes;
    bad[erased.clone()].fill(0);
    assert_eq!(read(&bad, true).unwrap_err().offset, erased.start);
}

#[test]
fn zero_length_within_a_written_sector_is_damage() {
    let start = Segment::new().bytes.len();
    let mut bad = Segment::new().puts(1..=1, 1).bytes;
    bad[start..start + 8].fill(0);
    assert_eq!(read(&bad, true).unwrap_err().offset, start);
}

#[test]
fn last_batch_may_lose_any_of_its_sectors() {
    let synced = Segment::new().puts(1..=2, 1);
    let start = synced.bytes.len();
    // etcd does not sync a new commit index by itself. The last one covers the entries of its own batch.
    let whole = synced.state(1, 1).state(1, 2).puts(3..=7, 1).state(1, 7).bytes;
    let sectors = start / 512..whole.len().div_ceil(512);
    for lost in 1..1u32 << sectors.len() {
        let mut torn = whole.clone();
        torn.resize(8192, 0);
        for (_, sector) in sectors.clone().enumerate().filter(|(bit, _)| lost >> bit & 1 == 1) {
            torn[start.max(sector * 512)..(sector + 1) * 512].fill(0);
        }
        let log = read(&torn, true).unwrap_or_else(|damage| panic!("sectors {lost:b}: {damage}"));
        assert!(log.entries.len() >= 2 && log.hard_state.commit <= 2, "sectors {lost:b}");
        assert!(log.is_torn || lost.leading_zeros() + lost.count_ones() + lost.trailing_zeros() == 32);
    }
}

#[test]
fn flipped_bit_never_shortens_the_log_silently() {
    let entries =
        |segment: Segment| (1..=3).fold(segment, |segment, index| segment.entry(index, 1, 0, b"data"));
    let start = Segment::new().bytes.len();
    let end = entries(Segment::new()).bytes.len();
    let mut good = entries(Segment::new()).state(1, 3).bytes;
    good.resize(4096, 0);
    let expected = read(&good, true).unwrap().entries;
    for bit in start * 8..end * 8 {
        let mut bad = good.clone();
        bad[bit / 8] ^= 1 << (bit % 8);
        if let Ok(log) = read(&bad, true) {
            // etcd's checksum does not cover the type of a record, but the resulting gap is found later.
            let has_changed_type = log.entries.len() == 2 || log.entries.len() == 1;
            assert!(log.hard_state.commit == 3 && (log.entries == expected || has_changed_type), "bit {bit}");
        }
    }
}

#[test]
fn checksum_continues_across_segments() {
    let first = Segment::after(77).puts(1..=2, 1);
    let mut log = read(&first.bytes, false).unwrap();
    assert!(log.read_segment((0, 0), &Segment::after(5).puts(3..=3, 1).bytes, true, |_, _, _| true).is_err());
    assert!(log.read_segment((0, 0), &[0; 64], true, |_, _, _| true).is_err());
    log.read_segment((0, 0), &Segment::after(first.checksum).puts(3..=3, 1).bytes, true, |_, _, _| false)
        .unwrap();
    assert_eq!((log.entries.len(), log.entries[2].data.len()), (3, 0));
}

proptest! {
    #[test]
    fn arbitrary_input_does_not_panic(
        data in proptest::collection::vec(prop_oneof![0u8..40, any::<u8>()], 0..60),
        kind in 0u64..7,
        number in prop_oneof![1u32..12, 1100u32..1108, 1200u32..1205, 1300u32..1303],
    ) {
        let _ = read(&data, true);
        let _ = read(&[&Segment::new().bytes[..], &data].concat(), true);
        let _ = read(&Segment::new().puts(1..=1, 1).record(kind, &data).bytes, true);
        for data in [request(number, &data), data] {
            let _ = Effect::of(&EtcdEntry { kind: kind % 2, data: data.into(), ..EtcdEntry::default() }, LIMITS);
        }
    }
}

fn effect(kind: u64, data: Vec<u8>) -> Effect {
    Effect::of(&EtcdEntry { kind, data: data.into(), ..EtcdEntry::default() }, LIMITS).unwrap()
}

/// Converts the entry of etcd with the given `kind` and `data`.
pub(crate) fn import_entry(kind: u64, data: Vec<u8>) -> kontiki_wal::Entry {
    let entry = EtcdEntry {
        id: EntryId { index: 1, term: 1 },
        kind,
        data: data.clone().into(),
        ..EtcdEntry::default()
    };
    effect(kind, data).into_entry(&entry, LIMITS)
}

#[test]
fn request_keeps_its_user_only_if_etcd_authorizes_it_when_applying() {
    let ann = Principal::User("ann", 7);
    let grant = Write::LeaseGrant(LeaseGrant { id: LeaseId(5), ttl: 2 });
    let add = Write::Auth(AuthRequest::UserAdd(b"bob", b"hash", false));
    let revoke = message(&[(1, 5)], &[]);
    for (data, principal, write) in [
        (request(8, &message(&[(1, 1), (2, 5)], &[])), Principal::Member, grant),
        (request(9, &revoke), ann, Write::LeaseRevoke(LeaseId(5))),
        (message(&[], &[(9, &revoke)]), Principal::Anonymous, Write::LeaseRevoke(LeaseId(5))),
        (request(1100, &message(&[], &[(1, b"bob"), (4, b"aGFzaA==")])), ann, add),
        (request(1011, &[]), ann, Write::Auth(AuthRequest::Disable)),
    ] {
        let Effect::Command(encoded) = effect(0, data) else { panic!("{write:?} is not a command") };
        let command = command::decode(&encoded).unwrap();
        assert_eq!((command.principal, command.write), (principal, write));
    }
    for number in [3, 10, 1012, 1013, 1102, 1106, 1107, 1202, 1300] {
        assert!(matches!(effect(0, request(number, &[])), Effect::None), "{number}");
    }
}

#[test]
fn unknown_request_is_refused_and_not_skipped() {
    let error = |data: Vec<u8>| {
        let entry = EtcdEntry { data: data.into(), ..EtcdEntry::default() };
        Effect::of(&entry, LIMITS).err().expect("the entry must be refused").to_string()
    };
    for number in [12, 99, 1001, 1108, 1205, 1303, 9900] {
        let expected = format!("it has the unknown type {number}");
        assert_eq!(error(request(number, b"")), expected);
        assert_eq!(error(message(&[(1, 5)], &[(number, b""), (1011, b"")])), expected);
    }
    assert_eq!(error(message(&[(1, 5)], &[(100, b"")])), "it has no request");
}

#[test]
fn membership_changes_and_registrations_are_converted() {
    let urls = || vec![String::from("u")];
    let change = |kind, json: &str| effect(1, message(&[(2, kind), (3, 4)], &[(4, json.as_bytes())]));
    let register = || MemberChange::Register { id: MemberId(4), name: "n".into(), client_urls: urls() };
    let attributes = message(&[(1, 4)], &[(2, &message(&[], &[(1, b"n"), (2, b"u")]))]);
    let v2_json = br#"{"name":"n","clientURLs":["u"]}"#;
    let v2 = message(&[(1, 8)], &[(2, b"PUT"), (3, b"/0/members/4/attributes"), (4, v2_json)]);
    let member = |is_learner| Member { id: MemberId(4), peer_urls: urls(), is_learner, ..Member::default() };
    for (effect, expected) in [
        (change(0, r#"{"id":4,"peerURLs":["u"]}"#), MemberChange::Add(member(false))),
        (change(3, r#"{"id":4,"peerURLs":["u"],"isLearner":true}"#), MemberChange::Add(member(true))),
        (change(0, r#"{"id":4,"peerURLs":null,"isPromote":true}"#), MemberChange::Promote(MemberId(4))),
        (change(1, ""), MemberChange::Remove(MemberId(4))),
        (
            change(2, r#"{"id":4,"peerURLs":["u"]}"#),
            MemberChange::Update { id: MemberId(4), peer_urls: urls() },
        ),
        (effect(0, request(1301, &attributes)), register()),
        (effect(0, message(&[], &[(2, &v2)])), register()),
        (effect(0, v2), register()),
    ] {
        assert!(matches!(effect, Effect::Membership(found) if found == expected), "{expected:?}");
    }
    assert!(matches!(effect(1, message(&[(2, 1)], &[])), Effect::None), "a removal of the ID 0");
}

/// A row of etcd's database, with the name of its bucket.
pub(crate) type DatabaseRow<'a> = (&'a str, &'a str, &'a [u8]);

/// Returns a database of the only member 1 at entry `index` of `term`. `rows` add to or replace its rows. An empty
/// `confState` is left out.
pub(crate) fn database(index: u64, term: u64, rows: &[DatabaseRow<'_>]) -> Vec<u8> {
    let (index, term) = (index.to_be_bytes(), term.to_be_bytes());
    let defaults: [DatabaseRow<'_>; 4] = [
        ("meta", "consistent_index", &index),
        ("meta", "term", &term),
        ("meta", "confState", br#"{"voters":[1]}"#),
        ("members", "1", br#"{"id":1,"peerURLs":["http://a:1"]}"#),
    ];
    let mut buckets = BTreeMap::from([("key", BTreeMap::new())]);
    for &(bucket, key, value) in defaults.iter().chain(rows) {
        buckets.entry(bucket).or_default().insert(key, value);
    }
    buckets.entry("meta").or_default().retain(|key, value| *key != "confState" || !value.is_empty());
    let (mut pages, mut root) = (PageOutput::new(Vec::new()), TreeWriter::new());
    for (name, rows) in buckets {
        let mut tree = TreeWriter::new();
        rows.iter().for_each(|(key, value)| tree.push(&mut pages, key.as_bytes(), value));
        let page = tree.finish(&mut pages);
        root.push_bucket(&mut pages, name, page);
    }
    let (root, mut file) = (root.finish(&mut pages), Vec::new());
    (0..2).for_each(|id| put_meta(&mut file, id, root, root + 1, 1));
    [file, pages.out].concat()
}

/// The data directory of a stopped etcd member.
pub(crate) struct EtcdDir(pub(crate) tempfile::TempDir);

impl EtcdDir {
    pub(crate) fn new(database: &[u8], segment: &Segment) -> EtcdDir {
        let dir = EtcdDir(tempfile::tempdir().unwrap());
        dir.write("snap/db", database);
        dir.write(&format!("wal/{FIRST_SEGMENT}"), &segment.bytes);
        dir
    }

    /// Returns a member that has applied 3 entries, knows that 4 are committed, and has 5.
    pub(crate) fn typical() -> EtcdDir {
        EtcdDir::new(&database(3, 2, &[]), &Segment::new().puts(1..=5, 2).state(2, 4))
    }

    pub(crate) fn member(&self) -> PathBuf {
        member_dir(self.0.path())
    }

    pub(crate) fn write(&self, name: &str, contents: &[u8]) {
        let path = self.member().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, contents).unwrap();
    }

    pub(crate) fn read(&self) -> EtcdMember {
        EtcdMember::read(&Paths::new(self.0.path(), None), LIMITS, EtcdState::Stopped).unwrap()
    }

    pub(crate) fn import(&self) -> Result<(), ImportError> {
        self.import_within(None)
    }

    pub(crate) fn import_within(&self, quota_bytes: Option<u64>) -> Result<(), ImportError> {
        import(self.0.path(), None, ApplyLimits { quota_bytes, ..LIMITS }, Duration::ZERO, &|_| {})
    }

    pub(crate) fn roll_back(&self) -> Result<RollbackOutcome, RollbackError> {
        self.roll_back_with(None)
    }

    fn roll_back_with(&self, wal_dir: Option<&Path>) -> Result<RollbackOutcome, RollbackError> {
        let settings = RollbackSettings {
            data_dir: self.0.path(),
            wal_dir,
            etcd_version: Some(EtcdVersion::V3_6),
            quota_bytes: None,
            learners_max: 1,
            is_dry_run: false,
            wait: Duration::ZERO,
        };
        roll_back(&settings, &mut |_| {}, &mut |_| {})
    }

    pub(crate) fn open(&self) -> DataDir {
        DataDir::open(self.0.path(), None, Duration::ZERO).unwrap()
    }

    /// Returns the hard state and the last index of Kontiki's WAL, whose checkpoint is at entry 3 of term 2.
    fn imported_log(&self) -> (HardState, u64) {
        let dir = self.open();
        let identity = kontiki_wal::Identity { cluster: 9, member: MemberId(1) };
        let mut disk = FileDisk::existing(dir.path(), dir.wal_dir());
        let log =
            kontiki_wal::recover(&mut disk, identity, EntryId { index: 3, term: 2 }, Voters::Single).unwrap();
        (log.hard_state, log.last().index)
    }

    /// Returns every path in the data directory, with the contents of the files.
    pub(crate) fn contents(&self) -> BTreeMap<PathBuf, Option<Vec<u8>>> {
        let (mut all, mut pending) = (BTreeMap::new(), vec![self.0.path().to_owned()]);
        while let Some(path) = pending.pop() {
            pending.extend(fs::read_dir(&path).into_iter().flatten().map(|entry| entry.unwrap().path()));
            all.insert(path.clone(), fs::read(path).ok());
        }
        all
    }

    #[track_caller]
    pub(crate) fn assert_rejected(&self, text: &str) {
        let before = self.contents();
        let error = self.import().unwrap_err().to_string();
        assert!(error.contains(text), "{error}");
        assert!(self.contents() == before, "the directory changed: {error}");
    }
}

#[test]
fn database_that_is_ahead_of_the_wal_decides_the_tail_and_the_hard_state() {
    let check = |(index, term), segment: Segment, entries: usize, (hard_term, vote, commit)| {
        let member = EtcdDir::new(&database(index, term, &[]), &segment).read();
        assert_eq!(
            (member.entries.len(), member.hard_state),
            (entries, HardState { term: hard_term, vote, commit })
        );
    };
    let log = || Segment::new().puts(1..=5, 2).state(2, 2);
    check((3, 2), log(), 2, (2, Some(MemberId(1)), 3));
    check((9, 2), log(), 0, (2, Some(MemberId(1)), 9));
    check((3, 4), log(), 0, (4, None, 3));
    // etcd writes the entries of a new term before its hard state.
    check((3, 2), log().puts(6..=6, 3), 3, (3, None, 3));
}

#[test]
fn received_database_is_used_once_the_wal_commits_its_snapshot() {
    let recorded = || Segment::new().puts(1..=3, 2).state(2, 3).snapshot(69, 3);
    for (segment, applied, entries) in [(recorded(), 3, 0), (recorded().state(3, 69).puts(70..=72, 3), 70, 2)]
    {
        let dir = EtcdDir::new(&database(3, 2, &[]), &segment);
        dir.write("snap/0000000000000045.snap.db", &database(70, 3, &[]));
        let member = dir.read();
        assert_eq!((member.applied.index, member.entries.len()), (applied, entries));
    }
}

#[test]
fn damaged_or_incomplete_directory_is_rejected() {
    let (good, log) = (database(3, 2, &[]), || Segment::new().puts(1..=3, 2));
    let mut corrupt = log();
    corrupt.bytes[200] ^= 1;
    for (database, segment, text) in [
        (&good, corrupt, "has a wrong checksum"),
        (&good, log().state(2, 4), "entries up to 4 are committed, but the data ends at entry 3"),
        (&good, log().snapshot(69, 3).state(3, 69), "entries up to 69 are committed"),
        (&good, Segment::new().puts(5..=6, 2), "entry 5 does not continue entry 3"),
        (&database(3, 1, &[]), log().state(2, 3), "disagrees with the database about the committed entry 3"),
        (&good[..5000].to_vec(), log(), "snap/db is damaged: the file is truncated"),
        (&database(3, 2, &[("key", "x", b"y")]), log(), "snap/db is damaged: row x of bucket key"),
        (
            &good,
            log().entry(4, 2, 0, &request(5000, &[])),
            "cannot be converted: it has the unknown type 5000",
        ),
        (&database(3, 0, &[]), log(), "written by etcd 3.4 or older"),
        (&database(3, 2, &[("meta", "storageVersion", b"3.10.0")]), log(), "written by etcd 3.10.0"),
    ] {
        EtcdDir::new(database, &segment).assert_rejected(text);
    }
    let dir = EtcdDir::typical();
    fs::remove_dir_all(dir.member().join("wal")).unwrap();
    dir.assert_rejected("its WAL was not found");
}

#[test]
fn locked_directory_is_rejected() {
    let dir = EtcdDir::typical();
    let _lock = Paths::new(dir.0.path(), None).lock_database(Duration::ZERO).unwrap();
    dir.assert_rejected("is in use by");
}

#[test]
fn preview_ignores_the_lock_and_changes_nothing() {
    let dir = EtcdDir::typical();
    let _lock = Paths::new(dir.0.path(), None).lock_database(Duration::ZERO).unwrap();
    let before = dir.contents();
    let preview = ImportPreview::read(dir.0.path(), None, LIMITS).unwrap();
    assert_eq!((preview.cluster_id(), preview.member_id(), preview.members().count()), (9, MemberId(1), 1));
    preview.check_space(preview.check_database().unwrap().size_bytes).unwrap();
    assert!(matches!(preview.check_space(u64::MAX / 2), Err(ImportError::NoSpace { .. })));
    assert!(dir.contents() == before);
}

#[test]
fn preview_fails_with_the_error_of_the_import() {
    let log = || Segment::new().puts(1..=3, 2);
    let mut corrupt = log();
    corrupt.bytes[200] ^= 1;
    for (database, segment) in
        [(database(3, 2, &[]), corrupt), (database(3, 2, &[("key", "x", b"y")]), log())]
    {
        let dir = EtcdDir::new(&database, &segment);
        let preview =
            ImportPreview::read(dir.0.path(), None, LIMITS).and_then(|preview| preview.check_database());
        assert_eq!(preview.unwrap_err().to_string(), dir.import().unwrap_err().to_string());
    }
}

#[test]
fn store_that_nearly_fills_the_quota_is_refused_and_leaves_no_trace() {
    let dir = EtcdDir::new(&database(3, 2, &[]), &Segment::new().puts(1..=103, 2));
    let preview = ImportPreview::read(dir.0.path(), None, LIMITS).unwrap();
    let (store_bytes, before) = (preview.check_database().unwrap().store_bytes, dir.contents());
    assert!(store_bytes > 100 * 700, "{store_bytes} bytes must include the unapplied puts");
    for quota_bytes in [1, store_bytes, store_bytes * 100 / 96] {
        let error = dir.import_within(Some(quota_bytes)).unwrap_err();
        assert!(matches!(&error, ImportError::Quota(usage) if usage.store_bytes == store_bytes), "{error}");
        assert!(error.to_string().contains("--quota-backend-bytes=262144 "), "{error}");
        assert!(dir.contents() == before, "the directory changed: {error}");
    }
    dir.import_within(Some(store_bytes * 100 / 94)).unwrap();
}

#[test]
fn downgrade_is_rejected_unless_it_was_cancelled() {
    let (log, set) =
        (|| Segment::new().puts(1..=3, 2), |enabled| request(1302, &message(&[(1, enabled)], &[])));
    let downgrading = database(3, 2, &[("cluster", "downgrade", br#"{"enabled":true}"#)]);
    EtcdDir::new(&downgrading, &log()).assert_rejected("is being downgraded");
    EtcdDir::new(&database(3, 2, &[]), &log().entry(4, 2, 0, &set(1))).assert_rejected("is being downgraded");
    EtcdDir::new(&downgrading, &log().entry(4, 2, 0, &set(0))).read();
}

/// Returns a member of etcd `version` that has not applied `requests`. Before them, it enables authentication,
/// and `ann` gets write access to the keys from `m` to `p`.
fn member_with_requests(version: &str, requests: &[&[u8]]) -> EtcdDir {
    let permission = message(&[(1, 1)], &[(2, b"m"), (3, b"p")]);
    let setup = [
        request(1100, &message(&[], &[(1, b"root")])),
        request(1104, &message(&[], &[(1, b"root"), (2, b"root")])),
        request(1100, &message(&[], &[(1, b"ann")])),
        request(1200, &message(&[], &[(1, b"app")])),
        request(1203, &message(&[], &[(1, b"app"), (2, &permission)])),
        request(1104, &message(&[], &[(1, b"ann"), (2, b"app")])),
        request(1000, &[]),
    ];
    let all = (4..).zip(setup.iter().map(Vec::as_slice).chain(requests.iter().copied()));
    let log = all.fold(Segment::new().puts(1..=3, 2), |log, (index, data)| log.entry(index, 2, 0, data));
    EtcdDir::new(&database(3, 2, &[("cluster", "clusterVersion", version.as_bytes())]), &log)
}

#[test]
fn entry_whose_outcome_is_unknown_is_never_imported_silently() {
    let ann = message(&[(3, 99)], &[(2, b"ann")]);
    let txn = |number, body: &[u8]| {
        message(&[], &[(6, &message(&[], &[(2, &message(&[], &[(number, body)]))])), (100, &ann)])
    };
    let (put, inverted) =
        (txn(2, &message(&[], &[(1, b"n")])), txn(3, &message(&[], &[(1, b"o"), (2, b"n")])));
    let permission = message(&[(1, 1)], &[(2, b"m"), (3, b"q")]);
    let root = message(&[(3, 7)], &[(2, b"root")]);
    let tie = message(&[], &[(1203, &message(&[], &[(1, b"app"), (2, &permission)])), (100, &root)]);
    let alarm = |action, kind| request(10, &message(&[(1, action), (2, 1), (3, kind)], &[]));
    let assert_accepted = |member: EtcdDir| assert_eq!(member.read().warnings, [""; 0]);

    assert_accepted(member_with_requests("3.6.0", &[&inverted, &tie, &put]));
    member_with_requests("3.6.0", &[&tie, &inverted]).assert_rejected("a transaction of the user \"ann\"");
    assert_accepted(member_with_requests("3.7.0", &[&tie, &inverted]));

    assert_accepted(member_with_requests("3.5.0", &[&alarm(1, 1), &put]));
    let after_both =
        |version| member_with_requests(version, &[&alarm(1, 1), &alarm(1, 2), &alarm(2, 2), &put]);
    after_both("3.5.0").assert_rejected("a write during an alarm");
    assert_accepted(after_both("3.6.0"));

    let denied = txn(2, &message(&[], &[(1, b"z")]));
    let denied_inverted = txn(3, &message(&[], &[(1, b"z"), (2, b"y")]));
    assert_accepted(member_with_requests("3.6.0", &[&denied, &tie, &denied_inverted]));
    let [own, other] = [b"n", b"z"].map(|key| message(&[], &[(2, &message(&[], &[(1, key)]))]));
    let denied_later = message(&[], &[(6, &message(&[], &[(2, &own), (2, &other)])), (100, &ann)]);
    member_with_requests("3.6.0", &[&denied_later]).assert_rejected("a transaction of the user \"ann\"");
    assert_accepted(member_with_requests("3.7.0", &[&denied_later]));

    let delete = message(&[], &[(5, &message(&[], &[(1, b"n")])), (100, &ann)]);
    member_with_requests("3.5.0", &[&alarm(1, 1), &delete]).assert_rejected("a write during an alarm");
    assert_accepted(member_with_requests("3.6.0", &[&alarm(1, 1), &delete]));

    let leased = txn(2, &message(&[(3, 5)], &[(1, b"n")]));
    assert_accepted(member_with_requests("3.6.0", &[&leased, &leased]));
}

#[test]
fn grant_whose_outcome_is_unknown_is_never_imported_silently() {
    let root = message(&[(3, 99)], &[(2, b"root")]);
    let grant = |key: &[u8], end: &[u8]| {
        let permission = message(&[], &[(2, key), (3, end)]);
        message(&[], &[(1203, &message(&[], &[(1, b"app"), (2, &permission)])), (100, &root)])
    };
    member_with_requests("3.5.0", &[&grant(b"b", b"a")]).assert_rejected("grants an invalid key range");
    member_with_requests("3.6.0", &[&grant(b"b", b"a")]).read();

    let with_grants = |count: u8, last: &[u8]| {
        let grants: Vec<_> =
            (0..count).map(|key| grant(&[b'A' + key], b"")).chain([grant(last, b"")]).collect();
        member_with_requests("3.7.0", &grants.iter().map(Vec::as_slice).collect::<Vec<_>>())
    };
    with_grants(10, b"m").read();
    with_grants(11, b"n").read();
    with_grants(11, b"m").assert_rejected("adds to the role \"app\"");
}

const SNAPSHOT_FILE: &str = "snap/0000000000000002-0000000000000003.snap";

/// Returns a `.snap` file whose v2 store has `keys`, which is a JSON object.
fn v2_snapshot(keys: &str) -> Vec<u8> {
    let json =
        format!(r#"{{"Root":{{"Children":{{"0":{{"Children":{{"m":{{}}}}}},"1":{{"Children":{keys}}}}}}}}}"#);
    let data = message(&[], &[(1, json.as_bytes())]);
    message(&[(1, crc32c::crc32c(&data).into())], &[(2, &data)])
}

#[test]
fn v2_data_is_left_out_once_the_cluster_has_version_3_6() {
    let cluster = |version: &'static str| ("cluster", "clusterVersion", version.as_bytes());
    let storage = |version: &'static str| ("meta", "storageVersion", version.as_bytes());
    let write = message(&[(1, 8)], &[(2, b"PUT"), (3, b"/1/key")]);
    for (rows, is_accepted) in [
        (vec![cluster("3.6.0")], true),
        (vec![cluster("3.7.0"), storage("3.7.0")], true),
        (vec![storage("3.6.0")], true),
        (vec![cluster("3.5.0")], false),
        (vec![cluster("3.5.0"), storage("3.6.0")], false),
    ] {
        let database = database(3, 2, &rows);
        let in_wal = EtcdDir::new(&database, &Segment::new().entry(2, 2, 0, &write).puts(3..=3, 2));
        let in_snapshot = EtcdDir::new(&database, &Segment::new().puts(2..=3, 2));
        in_snapshot.write(SNAPSHOT_FILE, &v2_snapshot(r#"{"key":{}}"#));
        for dir in [in_wal, in_snapshot] {
            if is_accepted {
                assert!(dir.read().warnings[0].contains("left out the data of the v2 API"), "{rows:?}");
                dir.import().unwrap();
            } else {
                dir.assert_rejected("holds data of the v2 API");
            }
        }
    }
}

#[test]
fn v2_data_is_rejected_in_the_wal_and_in_a_snapshot() {
    let write = message(&[(1, 8)], &[(2, b"PUT"), (3, b"/1/key")]);
    let dir = EtcdDir::new(&database(3, 2, &[]), &Segment::new().entry(2, 2, 0, &write).puts(3..=3, 2));
    dir.assert_rejected("wal holds data of the v2 API");
    let write_snapshot = |keys| dir.write(SNAPSHOT_FILE, &v2_snapshot(keys));
    write_snapshot(r#"{"key":{}}"#);
    dir.assert_rejected(".snap holds data of the v2 API");
    write_snapshot("{}");
    dir.read();
}

#[test]
fn incomplete_snapshot_file_is_damage_only_if_the_wal_records_it() {
    let dir = EtcdDir::new(&database(3, 2, &[]), &Segment::new().snapshot(2, 2).puts(3..=3, 2));
    dir.write("snap/0000000000000002-0000000000000003.snap", &[8]);
    dir.read();
    dir.write("snap/0000000000000002-0000000000000002.snap", &[8]);
    dir.assert_rejected("it is malformed or has a wrong checksum");
}

#[test]
fn rollback_of_an_interrupted_import_leaves_another_members_wal_alone() {
    let (interrupted, other) = (EtcdDir::typical(), EtcdDir::typical());
    interrupted.import().unwrap();
    rename(&interrupted.member(), IDENTITY, IDENTITY_IMPORT).unwrap();
    other.import().unwrap();
    let wal = other.member().join("log");
    fs::copy(other.member().join(ETCD_WAL).join(FIRST_SEGMENT), wal.join(FIRST_SEGMENT)).unwrap();
    let before = other.contents();
    let outcome = interrupted.roll_back_with(Some(&wal));
    assert!(matches!(outcome, Err(RollbackError::DataDir(DataDirError::LeftoverWal(..)))), "{outcome:?}");
    assert!(other.contents() == before);
}

/// The rows of the bucket `members` for member 2.
const LEARNER: &[u8] = br#"{"id":2,"peerURLs":["http://b:1"],"isLearner":true}"#;
const VOTER: &[u8] = br#"{"id":2,"peerURLs":["http://b:1"]}"#;

#[test]
fn learner_flag_is_taken_from_raft_if_the_ids_agree() {
    let (before, after) = (br#"{"voters":[1],"learners":[2]}"#.as_slice(), br#"{"voters":[1,2]}"#.as_slice());
    // The snapshot record lists member 2 in `field`, which is 1 for the voters and 2 for the learners.
    let log = |field| {
        let conf_state = message(&[(1, 1), (field, 2)], &[]);
        Segment::new().record(SNAPSHOT, &message(&[(1, 2), (2, 2)], &[(3, &conf_state)]))
    };
    let promotion = message(&[(3, 2)], &[(4, br#"{"id":2,"isPromote":true}"#)]);
    let promoted = || log(2).entry(3, 2, 1, &promotion);
    let dir = |listed, row, segment: &Segment| {
        EtcdDir::new(&database(3, 2, &[("members", "2", listed), ("meta", "confState", row)]), segment)
    };
    for (case, listed, row, segment, is_learner) in [
        ("old promotion", LEARNER, after, log(1), false),
        ("promotion after the snapshot", LEARNER, after, promoted(), false),
        ("promotion that the WAL lacks", LEARNER, after, log(2), false),
        ("rejected promotion", LEARNER, before, promoted(), true),
        ("learner that is listed as a voter", VOTER, before, log(2), true),
        ("row from before a restore", VOTER, before, log(1), false),
    ] {
        let member = dir(listed, row, &segment).read();
        let flags: Vec<bool> = member
            .member_rows
            .iter()
            .map(|row| matches!(row, MemberRow::Member(member) if member.is_learner))
            .collect();
        assert_eq!(flags, [false, is_learner], "{case}");
        assert_eq!(member.conf_state.is_learner(MemberId(2)), is_learner, "{case}");
        assert_eq!(member.warnings.len(), usize::from((listed == LEARNER) != is_learner), "{case}");
    }
    dir(LEARNER, after, &promoted()).import().unwrap();
    // A row that lacks a promotion which both the log and the bucket have must not demote the member.
    dir(VOTER, before, &promoted()).assert_rejected("differ from Raft's");
}

#[test]
fn members_must_agree_with_raft() {
    let log = || Segment::new().snapshot(2, 2);
    let unknown = database(3, 2, &[("members", "2", LEARNER)]);
    EtcdDir::new(&unknown, &log()).assert_rejected("(voters [1], learners [2]) differ from Raft's");
    // A restore leaves the old cluster's row, which is out of date only until the next change.
    let restored = database(3, 2, &[("meta", "confState", br#"{"voters":[7]}"#)]);
    EtcdDir::new(&restored, &log().puts(3..=3, 2)).read();
    let change = message(&[(2, 2), (3, 1)], &[]);
    EtcdDir::new(&restored, &log().entry(3, 2, 1, &change)).assert_rejected("(voters [7], learners [])");
}

#[test]
fn lack_of_space_is_reported() {
    let dir = EtcdDir::typical();
    assert!(matches!(check_space(&dir.member(), u64::MAX), Err(ImportError::NoSpace { .. })));
    assert!(!check_space("/proc".as_ref(), u64::MAX).unwrap(), "a file system without a size is not full");
}

#[test]
fn rollback_restores_the_directory_exactly_until_it_is_closed() {
    let dir = EtcdDir::typical();
    let before = dir.contents();
    assert_eq!(dir.roll_back().unwrap(), RollbackOutcome::Unchanged);
    dir.import().unwrap();
    assert_eq!(dir.imported_log(), (HardState { term: 2, vote: Some(MemberId(1)), commit: 4 }, 5));
    assert!(dir.member().join(GUARD).is_file() && dir.member().join("unverified").exists());
    let in_use = dir.open();
    assert!(matches!(dir.roll_back(), Err(RollbackError::Running(_))));
    drop(in_use);
    dir.roll_back().unwrap();
    assert!(dir.contents() == before);

    dir.import().unwrap();
    remove_file(&dir.member(), "rollback-open", Evidence::NoUserData).unwrap();
    assert!(matches!(dir.roll_back(), Err(RollbackError::Unfit(_))), "the member is unverified");
}

#[test]
fn etcds_own_files_are_not_given_to_a_version_that_cannot_read_them() {
    for (version, is_readable) in [("3.5.0", true), ("3.6.0", true), ("3.7.0", false)] {
        let database = database(3, 2, &[("cluster", "clusterVersion", version.as_bytes())]);
        let dir = EtcdDir::new(&database, &Segment::new().puts(1..=3, 2));
        assert_eq!(dir.roll_back().is_ok(), is_readable, "{version}");
        dir.import().unwrap();
        let outcome = dir.roll_back();
        assert_eq!(!matches!(outcome, Err(RollbackError::OtherVersion { .. })), is_readable, "{outcome:?}");
    }
}

#[test]
fn later_rollback_writes_the_same_raft_state_and_keeps_all_files() {
    let dir = EtcdDir::typical();
    let before = dir.read();
    for number in 1..=2 {
        dir.import().unwrap();
        for marker in ["rollback-open", "unverified"] {
            remove_file(&dir.member(), marker, Evidence::NoUserData).unwrap();
        }
        let kept = dir.member().join(format!("kontiki.{number}"));
        assert_eq!(dir.roll_back().unwrap(), RollbackOutcome::Converted(vec![kept.clone()]));
        for name in ["identity", "index.db", "snap.etcd/db", &format!("wal/{FIRST_SEGMENT}")] {
            assert!(member_dir(&kept).join(name).exists(), "{name}");
        }
        assert!(matches!(inspect(&kept, None), Err(DataDirError::KeptByRollback(_))));
        let after = dir.read();
        assert_eq!((after.identity, after.applied), (before.identity, before.applied));
        assert_eq!((after.hard_state, &after.entries), (before.hard_state, &before.entries));
        assert_eq!((&after.conf_state, &after.member_rows), (&before.conf_state, &before.member_rows));
    }
}

#[test]
fn etcds_files_can_be_deleted_only_after_the_rollback_is_closed() {
    let dir = EtcdDir::typical();
    dir.import().unwrap();
    assert!(matches!(delete_etcd_files(&dir.open(), &mut |_| {}), Err(ImportError::RollbackOpen(_))));
    remove_file(&dir.member(), "rollback-open", Evidence::NoUserData).unwrap();
    delete_etcd_files(&dir.open(), &mut |_| {}).unwrap();
    assert!(!dir.member().join(ETCD_SNAP).exists() && !dir.member().join(ETCD_WAL).exists());
    assert_eq!(dir.imported_log().1, 5);
    remove_file(&dir.member(), "unverified", Evidence::NoUserData).unwrap();
    assert!(matches!(dir.roll_back(), Ok(RollbackOutcome::Converted(_))));
}

/// Undoing the last steps of an import gives the states that a crash leaves, in an import or in a rollback.
#[test]
fn interrupted_import_or_rollback_can_be_completed_in_either_direction() {
    for (undone_steps, rolls_back) in (1..=6).flat_map(|steps| [(steps, false), (steps, true)]) {
        let dir = EtcdDir::typical();
        let (member, mut before, mut last_index) = (dir.member(), dir.contents(), 5);
        dir.import().unwrap();
        rename(&member, IDENTITY, IDENTITY_IMPORT).unwrap();
        let outer_guard = dir.0.path().join("proxy");
        if undone_steps >= 2 {
            fs::write(&outer_guard, "").unwrap();
        }
        if undone_steps >= 3 {
            remove_file(&member, GUARD, Evidence::NoUserData).unwrap();
        }
        if undone_steps >= 4 {
            rename(&member, ETCD_SNAP, GUARD).unwrap();
        }
        if undone_steps >= 5 {
            remove_file(dir.0.path(), "proxy", Evidence::NoUserData).unwrap();
            // etcd can run now, and acknowledges another write.
            let segment = Segment::new().puts(1..=6, 2).state(2, 4).bytes;
            dir.write(&format!("wal/{FIRST_SEGMENT}"), &segment);
            before.insert(member.join(ETCD_WAL).join(FIRST_SEGMENT), Some(segment));
            last_index = 6;
        }
        if undone_steps >= 6 {
            remove_file(&member, "rollback-open", Evidence::NoUserData).unwrap();
            [INDEX, IDENTITY_IMPORT].iter().for_each(|name| dir.write(name, b""));
        }
        assert_eq!(inspect(dir.0.path(), None).unwrap().state, DirState::Etcd);
        assert_eq!(is_owned_by_etcd(dir.0.path()), undone_steps >= 5);
        if rolls_back {
            dir.roll_back().unwrap();
            assert!(dir.contents() == before, "{undone_steps} steps");
        } else {
            dir.import().unwrap();
            assert_eq!(dir.imported_log().1, last_index, "{undone_steps} steps");
            assert!(member.join(GUARD).is_file() && !outer_guard.exists(), "{undone_steps} steps");
        }
    }
}
