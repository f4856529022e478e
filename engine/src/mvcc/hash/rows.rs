//! Produces the rows that etcd's bbolt bucket `key` would contain, for HashKV and for snapshots in etcd's
//! format.
//!
//! etcd keys that bucket by revision, so its order is the order of the history. Let C be the compaction
//! revision and R the last revision of interest. The rows are all versions in (C, R], and those versions up
//! to C that are still the newest of their key. The exact rule for the versions up to C depends on the
//! [`RowPurpose`]. etcd's rules are in `server/storage/mvcc/hash.go` and `kvstore_compaction.go`.
//!
//! A restore with `--bump-revision` adds one more row, the *bump row*, which has the new revision and an
//! empty value. etcd treats it as a version of a key with an empty name, which no request can read or delete,
//! so it stays until the next bump replaces it. Kontiki stores only its revision, and the scan inserts the
//! row.
//!
//! The scan is incremental, and is unaffected by concurrent writes, compactions and evictions. It requires
//! only that the reclaim watermark stays at or below [`BucketScan::pin`].

use storage::pager::page::ReadPages;
use storage::sched::Budget;

use crate::mvcc::CacheMiss;
use crate::mvcc::hash::live_set::LiveSet;
use crate::mvcc::hash::parts::{HashPart, PartRows, Predecessor, RecordPart};
use crate::mvcc::history::record::Record;
use crate::mvcc::range::Progress;
use crate::mvcc::view::{ReadPoint, View};
use crate::types::{Revision, Seq};
use crate::wire;

/// Selects which of the versions up to the compaction revision C become rows. R is the last revision of the
/// scan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RowPurpose {
    /// The rows that `HashKV` hashes: the versions that a compaction at R would keep. If no key exists at R,
    /// these are instead the versions that the compaction at C kept. Tombstones up to C are excluded.
    Hash,
    /// The rows that a compaction at R hashes, where C is the previous compaction: the versions that the new
    /// compaction keeps. Tombstones up to C are excluded.
    Compaction,
    /// The rows of a snapshot: the versions that the compaction at C kept, including tombstones at exactly C.
    Image,
}

impl RowPurpose {
    /// Returns the steps of the budget that reading and processing a record costs besides its first step and its
    /// bytes.
    fn extra_steps(self) -> u32 {
        match self {
            RowPurpose::Hash | RowPurpose::Compaction => 2,
            // A step of a snapshot is ten times as long as that of a hash; see `Task::step_units`.
            RowPurpose::Image => 0,
        }
    }
}

/// One row of etcd's `key` bucket.
#[derive(Clone, Copy, Debug)]
pub struct BucketRow<'a> {
    /// The row key, which encodes the revision.
    pub key: RowKey,
    /// The encoded `KeyValue`. For a tombstone it contains only the key.
    pub value: &'a [u8],
    /// The record that the row stands for, or `None` for the bump row.
    pub seq: Option<Seq>,
}

/// A key in etcd's `key` bucket: the main revision (8 bytes), `_`, the sub revision (8 bytes), and `t` for a
/// tombstone. Both numbers are big-endian.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RowKey {
    bytes: [u8; RowKey::LEN_MAX],
    tombstone: bool,
}

impl RowKey {
    /// Length of a tombstone's key, in bytes. Other keys are one byte shorter.
    pub const LEN_MAX: usize = 18;

    /// Encodes the row key of a version.
    pub fn new(main: Revision, sub: u32, tombstone: bool) -> RowKey {
        let mut bytes = [b't'; RowKey::LEN_MAX];
        bytes[..8].copy_from_slice(&main.0.to_be_bytes());
        bytes[8] = b'_';
        bytes[9..17].copy_from_slice(&u64::from(sub).to_be_bytes());
        RowKey { bytes, tombstone }
    }

    /// Decodes a row key into its main revision, sub revision and tombstone flag. Returns `None` if the key
    /// is malformed.
    pub fn parse(key: &[u8]) -> Option<(Revision, u32, bool)> {
        let (main, rest) = key.split_first_chunk::<8>()?;
        let (sub, mark) = rest.strip_prefix(b"_")?.split_first_chunk::<8>()?;
        let tombstone = match mark {
            [] => false,
            [b't'] => true,
            _ => return None,
        };
        let main = i64::try_from(u64::from_be_bytes(*main)).ok()?;
        Some((Revision(main), u32::try_from(u64::from_be_bytes(*sub)).ok()?, tombstone))
    }
}

impl std::ops::Deref for RowKey {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        if self.tombstone { &self.bytes } else { &self.bytes[..RowKey::LEN_MAX - 1] }
    }
}

impl<'a> BucketRow<'a> {
    fn bump(revision: Revision) -> BucketRow<'a> {
        BucketRow { key: RowKey::new(revision, 0, false), value: &[], seq: None }
    }

    /// Computes the row's checksum.
    pub fn hash_part(&self) -> HashPart {
        let crc = crc32c::crc32c_append(crc32c::crc32c(&self.key), self.value);
        HashPart { crc, value_len: self.value.len() as u32, is_tombstone: self.key.tombstone }
    }

    /// Returns the row that etcd would store for `record`.
    pub fn of(record: &Record<'a>) -> BucketRow<'a> {
        let tombstone = record.is_tombstone();
        let value = if tombstone {
            // Our tombstones store the revision after the key. etcd's do not, so cut it off.
            &record.wire()[..wire::bytes_field_len(record.fields().key.len())]
        } else {
            record.wire()
        };
        BucketRow { key: RowKey::new(record.main(), record.sub(), tombstone), value, seq: Some(record.seq()) }
    }
}

/// Computes the hash part of `record`, as the index stores it.
pub fn part_of(record: &Record<'_>) -> RecordPart {
    let part = BucketRow::of(record).hash_part();
    RecordPart { seq: record.seq(), main: record.main(), prev: Predecessor::of(record), part }
}

/// An incremental scan over the rows of etcd's `key` bucket.
#[derive(Debug)]
pub struct BucketScan {
    purpose: RowPurpose,
    /// The compaction revision, C.
    compacted: Revision,
    /// The last revision to include, R.
    revision: Revision,
    bounds: Option<Bounds>,
    /// The first record that has not been visited.
    next: Seq,
    /// Whether the bump row has been visited.
    is_past_bump: bool,
}

/// The positions of C and R in the history, and the versions up to C that become rows.
#[derive(Debug)]
struct Bounds {
    /// Revision C and its last record.
    compacted: ReadPoint,
    /// The last record of revision R.
    last: Seq,
    live_set: LiveSet,
    /// The revision of the bump row, if there is one up to R.
    bumped: Option<Revision>,
}

impl BucketScan {
    /// Starts a scan of the rows up to `revision` in a store that was compacted at `compacted`.
    pub fn new(purpose: RowPurpose, compacted: Revision, revision: Revision) -> BucketScan {
        BucketScan { purpose, compacted, revision, bounds: None, next: Seq(1), is_past_bump: false }
    }

    /// Returns the revision that the reclaim watermark must not exceed while the scan runs.
    pub fn pin(&self) -> Revision {
        self.compacted
    }

    /// Returns the last revision that the scan includes.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns the number of records, including reclaimed ones, that the scan has passed.
    pub fn records_visited(&self) -> u64 {
        self.next.0 - 1
    }

    /// Returns an estimate of the heap memory that the scan holds, in bytes.
    pub fn held_bytes(&self) -> usize {
        self.bounds.as_ref().map_or(0, |bounds| bounds.live_set.held_bytes())
    }

    /// Leaves out the records before `first`. The scan must not have begun.
    pub fn skip_to(&mut self, first: Seq) {
        self.next = first;
    }

    /// Restarts the scan at the first row. The set of old versions is kept, so the index is not scanned
    /// again.
    pub fn rewind(&mut self) {
        self.next = Seq(1);
        self.is_past_bump = false;
    }

    /// Calls `each` for the next rows in order, until it returns `false`, the budget is used up, or the rows
    /// end.
    ///
    /// Returns [`Progress::Done`] only in the last case.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if data must be loaded first. The scan resumes where it stopped.
    pub fn advance<R: ReadPages>(
        &mut self,
        view: &View<'_, R>,
        budget: &mut Budget,
        mut each: impl FnMut(BucketRow<'_>) -> bool,
    ) -> Result<Progress<()>, CacheMiss> {
        if !self.prepare(view, budget)? {
            return Ok(Progress::More);
        }
        let bounds = self.bounds.as_ref().expect("the scan is prepared");
        'runs: loop {
            self.next = bounds.first_candidate(self.next);
            if self.next > bounds.last {
                break;
            }
            let Some(run) = view.history.run(self.next)? else { break };
            let end_seq = run.end_seq;
            for record in run.through(bounds.last) {
                let record = record?;
                if !budget.spend() {
                    return Ok(Progress::More);
                }
                budget.pay(self.purpose.extra_steps());
                budget.charge(record.wire().len());
                if let Some(bumped) = bounds.bumped.filter(|at| !self.is_past_bump && *at < record.main()) {
                    self.is_past_bump = true;
                    if !each(BucketRow::bump(bumped)) {
                        return Ok(Progress::More);
                    }
                }
                self.next = Seq(record.seq().0 + 1);
                let is_skipped =
                    bounds.skips(self.purpose, record.seq(), record.main(), record.is_tombstone());
                if !is_skipped && !each(BucketRow::of(&record)) {
                    return Ok(Progress::More);
                }
                if bounds.first_candidate(self.next) > self.next {
                    continue 'runs;
                }
            }
            self.next = end_seq;
        }
        if let Some(bumped) = bounds.bumped.filter(|_| !self.is_past_bump) {
            self.is_past_bump = true;
            each(BucketRow::bump(bumped));
        }
        Ok(Progress::Done(()))
    }

    /// Works like [`BucketScan::advance`], but passes only the [`BucketRow::seq`] and the hash part of each row to `each`.
    /// It reads only the records whose parts are not stored yet.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if data must be loaded first. The scan resumes where it stopped.
    pub fn advance_parts<R: ReadPages>(
        &mut self,
        view: &View<'_, R>,
        budget: &mut Budget,
        mut each: impl FnMut(Option<Seq>, HashPart),
    ) -> Result<Progress<()>, CacheMiss> {
        if !self.prepare(view, budget)? {
            return Ok(Progress::More);
        }
        let (bounds, mut parts) = (self.bounds.as_ref().expect("the scan is prepared"), Vec::new());
        let mut rows = PartRows::new(&view.index, self.next);
        loop {
            let candidate = bounds.first_candidate(self.next);
            if candidate > self.next {
                self.next = candidate;
                rows = PartRows::new(&view.index, candidate);
            }
            if self.next > bounds.last {
                break;
            }
            let Some(row_last) = rows.next(&mut parts)? else { break };
            if !budget.spend() {
                return Ok(Progress::More);
            }
            budget.pay(parts.len() as u32 * (1 + self.purpose.extra_steps()));
            let unvisited = parts.iter().filter(|part| (self.next..=bounds.last).contains(&part.seq));
            for &RecordPart { seq, main, part, .. } in unvisited {
                if let Some(bumped) = bounds.bumped.filter(|at| !self.is_past_bump && *at < main) {
                    self.is_past_bump = true;
                    each(None, BucketRow::bump(bumped).hash_part());
                }
                if !bounds.skips(self.purpose, seq, main, part.is_tombstone) {
                    each(Some(seq), part);
                }
            }
            self.next = Seq(row_last.0 + 1);
        }
        self.advance(view, budget, |row| {
            each(row.seq, row.hash_part());
            true
        })
    }

    /// Finds the bounds and builds the live set. Returns `false` if the budget ran out first.
    fn prepare<R: ReadPages>(&mut self, view: &View<'_, R>, budget: &mut Budget) -> Result<bool, CacheMiss> {
        if self.bounds.is_none() {
            self.bounds = Some(self.find_bounds(view)?);
        }
        self.bounds.as_mut().expect("the bounds were just set").build_live_set(self.purpose, view, budget)
    }

    fn find_bounds<R: ReadPages>(&self, view: &View<'_, R>) -> Result<Bounds, CacheMiss> {
        let at = |revision| view.history.last_seq_at(revision).map(|last| ReadPoint { revision, last });
        let (low, high) = (at(self.compacted)?, at(self.revision)?);
        let live_at = if self.purpose == RowPurpose::Image { low } else { high };
        let bumped = view.bumped_revision()?.filter(|bumped| *bumped <= self.revision);
        Ok(Bounds { compacted: low, last: high.last, live_set: LiveSet::new(live_at, low.last), bumped })
    }
}

impl Bounds {
    /// Continues building the live set. Returns `true` when it is complete.
    fn build_live_set<R: ReadPages>(
        &mut self,
        purpose: RowPurpose,
        view: &View<'_, R>,
        budget: &mut Budget,
    ) -> Result<bool, CacheMiss> {
        if !self.live_set.advance(view, budget)? {
            return Ok(false);
        }
        // If no key exists at R, etcd's set of rows to keep is empty, and it then hashes every row that is
        // still stored. Those are the rows that the compaction at C kept. The bump row counts as a key.
        let no_live_keys = purpose == RowPurpose::Hash && !self.live_set.any_live() && self.bumped.is_none();
        if no_live_keys && self.compacted.last > Seq(0) && self.live_set.at() != self.compacted {
            self.live_set = LiveSet::new(self.compacted, self.compacted.last);
            return self.live_set.advance(view, budget);
        }
        Ok(true)
    }

    /// Returns the first record from `from` on that may be a row. The obsolete records before it are not read.
    fn first_candidate(&self, from: Seq) -> Seq {
        if from > self.compacted.last {
            return from;
        }
        self.live_set.first_from(from).unwrap_or(Seq(self.compacted.last.0 + 1))
    }

    /// Returns whether the record `seq` of revision `main` is left out of the rows.
    fn skips(&self, purpose: RowPurpose, seq: Seq, main: Revision, is_tombstone: bool) -> bool {
        if seq > self.compacted.last {
            return false;
        }
        let kept_tombstone = purpose == RowPurpose::Image && main == self.compacted.revision;
        is_tombstone && !kept_tombstone || !self.live_set.contains(seq)
    }
}

// The tests of `hash` check the rows against etcd's rules, and the snapshot tests cover `RowPurpose::Image`.
#[cfg(test)]
mod tests {
    use super::*;
    use crate::apply::tests::world::World;
    use crate::request::{Compact, DeleteRange, KeyRange, Put, Write};

    fn visited(world: &World, rows: &mut BucketScan, budget: u32) -> Vec<(i64, usize)> {
        let mut visited = Vec::new();
        let mut slice = |rows: &mut BucketScan| {
            let each = |row: BucketRow<'_>| {
                let main = row.key[..8].first_chunk().map(|main| i64::from_be_bytes(*main));
                visited.push((main.expect("eight bytes"), row.key.len()));
                true
            };
            rows.advance(&world.store.view(), &mut Budget(budget), each).expect("all data is in memory")
        };
        while matches!(slice(rows), Progress::More) {}
        visited
    }

    #[test]
    fn purpose_selects_which_compacted_versions_become_rows() {
        let mut world = World::in_memory();
        let put = |world: &mut World, key: &[u8]| {
            world.run(&Write::Put(Put { key, ..Put::default() })).unwrap();
        };
        // Revisions 2 to 5 are puts. Revision 6 deletes b and is the compaction revision. Revision 7 puts c
        // again.
        [b"a", b"b", b"c", b"a"].iter().for_each(|key| put(&mut world, *key));
        let keys = KeyRange::new(b"b", b"");
        world.run(&Write::DeleteRange(DeleteRange { keys, prev_kv: false })).unwrap();
        put(&mut world, b"c");
        world.run(&Write::Compact(Compact { revision: 6, physical: false })).unwrap();
        let check = |purpose, compacted, revision, expected: &[(i64, usize)]| {
            for budget in [1, 2, 1000] {
                let mut rows = BucketScan::new(purpose, Revision(compacted), Revision(revision));
                assert_eq!(visited(&world, &mut rows, budget), expected, "{purpose:?}");
                rows.rewind();
                assert_eq!(visited(&world, &mut rows, budget), expected, "{purpose:?} again");
            }
        };
        check(RowPurpose::Image, -1, 4, &[(2, 17), (3, 17), (4, 17)]);
        check(RowPurpose::Image, 6, 7, &[(4, 17), (5, 17), (6, 18), (7, 17)]);
        check(RowPurpose::Hash, 6, 6, &[(4, 17), (5, 17)]);
        check(RowPurpose::Hash, 6, 7, &[(5, 17), (7, 17)]);
        check(RowPurpose::Compaction, 4, 6, &[(4, 17), (5, 17), (6, 18)]);
    }

    #[test]
    fn row_keys_round_trip_in_etcd_format() {
        let key = RowKey::new(Revision(0x0102), 3, false);
        assert_eq!(*key, *b"\0\0\0\0\0\0\x01\x02_\0\0\0\0\0\0\0\x03");
        assert_eq!(*RowKey::new(Revision(1), 0, true), *b"\0\0\0\0\0\0\0\x01_\0\0\0\0\0\0\0\0t");
        for (main, sub, tombstone) in [(1, 0, true), (i64::MAX, u32::MAX, false)] {
            let key = RowKey::new(Revision(main), sub, tombstone);
            assert_eq!(RowKey::parse(&key), Some((Revision(main), sub, tombstone)));
            assert_eq!(RowKey::parse(&key[..16]), None);
            assert_eq!(RowKey::parse(&[&key[..], b"t"].concat()).is_some(), !tombstone);
        }
        assert_eq!(RowKey::parse(b"\xff\0\0\0\0\0\0\x01_\0\0\0\0\0\0\0\0"), None);
        assert_eq!(RowKey::parse(b"\0\0\0\0\0\0\0\x01-\0\0\0\0\0\0\0\0"), None);
    }
}
