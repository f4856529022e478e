//! HashKV: the CRC-32C of the key-value rows up to a revision.
//!
//! The result is bit for bit the one that etcd computes (`server/storage/mvcc/hash.go`), so members and
//! restored copies can be compared with each other. `rows` determines which rows are
//! hashed, and `parts` stores their checksums, so that most values are not read.
//!
//! As in etcd, each compaction also produces a hash of the rows that it examined. A request for the revision
//! of one of the most recent compactions returns that stored hash. The stored hashes are not persistent, in
//! etcd or here. They are computed from the changes since the previous compaction; see
//! `kept_rows`.

mod kept_rows;
mod live_set;
pub(crate) mod parts;
pub(crate) mod rows;

use std::collections::VecDeque;

use storage::pager::page::ReadPages;
use storage::sched::Budget;

use crate::error::ApiError;
use crate::mvcc::CacheMiss;
use crate::mvcc::range::Progress;
use crate::mvcc::view::View;
use crate::types::{Revision, Seq};
use kept_rows::{KeptRows, KeptRowsUpdate};
use rows::{BucketScan, RowPurpose};

pub use parts::{HashPart, Predecessor, RecordPart, read_row};
pub use rows::part_of;

/// Number of compaction hashes that are kept.
pub const COMPACTIONS_MAX: usize = 10;

/// The work after which a queue of compaction hashes that has never been empty counts as overloaded. It takes
/// about two seconds under write load.
const BUSY_UNITS_MAX: u64 = 1 << 22;

/// The name of etcd's bbolt bucket, which is hashed before the rows.
const BUCKET: &[u8] = b"key";

/// A HashKV result and the revisions that it covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KvHash {
    /// The CRC-32C checksum.
    pub hash: u32,
    /// The compaction revision that the hash was computed with, or -1 if the store had not been compacted.
    pub compacted: Revision,
    /// The last revision that the hash covers.
    pub revision: Revision,
}

/// An incremental computation of one [`KvHash`].
#[derive(Debug)]
pub struct HashTask {
    rows: BucketScan,
    compacted: Revision,
    /// The store's revision when the task was created, for the response header.
    current: Revision,
    hash: u32,
}

impl HashTask {
    /// Starts the hash for a HashKV request. A `requested` revision of 0 means the current revision.
    ///
    /// # Errors
    ///
    /// Returns [`ApiError::Compacted`] if the revision is positive but below the compaction revision, and
    /// [`ApiError::FutureRevision`] if it is above the current revision.
    pub fn new<R>(view: &View<'_, R>, requested: i64) -> Result<HashTask, ApiError> {
        let revision = match requested {
            0 => view.revision,
            1.. if requested < view.compacted.0 => return Err(ApiError::Compacted),
            1.. if requested > view.revision.0 => return Err(ApiError::FutureRevision),
            // A negative revision is accepted, and no rows are hashed, as in etcd.
            _ => Revision(requested),
        };
        Ok(HashTask::begin(RowPurpose::Hash, view.compacted, revision, view.revision))
    }

    /// Starts the hash of `revision` that HashKV would return after a compaction at `compacted`. Returns `None` if the
    /// store has been compacted further, or if it could not be compacted there or has not reached `revision`.
    pub fn relative_to<R>(view: &View<'_, R>, compacted: Revision, revision: Revision) -> Option<HashTask> {
        // A compaction at revision 0 removes nothing.
        let compacted =
            Some(compacted.max(Revision(0))).filter(|at| (view.compacted..=revision).contains(at))?;
        let compacted = if compacted == Revision(0) { view.compacted } else { compacted };
        (revision <= view.revision)
            .then(|| HashTask::begin(RowPurpose::Hash, compacted, revision, view.revision))
    }

    /// Starts the hash of a compaction at `revision` by a scan of all rows. `before` is the previous compaction revision.
    pub fn of_compaction(before: Revision, revision: Revision) -> HashTask {
        HashTask::begin(RowPurpose::Compaction, before, revision, revision)
    }

    fn begin(purpose: RowPurpose, compacted: Revision, revision: Revision, current: Revision) -> HashTask {
        let rows = BucketScan::new(purpose, compacted, revision);
        HashTask { rows, compacted, current, hash: crc32c::crc32c(BUCKET) }
    }

    /// Returns the revision that the reclaim watermark must not exceed while the task runs.
    pub fn pin(&self) -> Revision {
        self.compacted
    }

    /// Returns whether `hash` covers the same revisions as the result of this task.
    pub fn is_task_of(&self, hash: KvHash) -> bool {
        (self.compacted, self.rows.revision()) == (hash.compacted, hash.revision)
    }

    /// Returns the store's revision when the task was created.
    pub fn current(&self) -> Revision {
        self.current
    }

    /// Returns an estimate of the heap memory that the task holds, in bytes.
    pub fn held_bytes(&self) -> usize {
        self.rows.held_bytes()
    }

    /// Hashes more rows, until the hash is complete or the budget is used up.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if data must be loaded first. The task resumes where it stopped.
    pub fn advance<R: ReadPages>(
        &mut self,
        view: &View<'_, R>,
        budget: &mut Budget,
    ) -> Result<Progress<KvHash>, CacheMiss> {
        let hash = &mut self.hash;
        let progress = self.rows.advance_parts(view, budget, |_, part| *hash = part.append_to(*hash))?;
        let (compacted, revision) = (self.compacted, self.rows.revision());
        Ok(progress.map(|()| KvHash { hash: self.hash, compacted, revision }))
    }
}

/// The current step towards the hash of a compaction.
#[derive(Debug)]
enum Step {
    /// The rows that the previous compaction has kept are being collected.
    Collect(BucketScan, KeptRows),
    /// The kept rows are being brought up to a compaction at this revision.
    Update(KeptRowsUpdate, Revision),
    /// The hash is being computed without the kept rows.
    Scan(HashTask),
}

/// The hashes of the most recent compactions, including those that are still being computed.
#[derive(Debug)]
pub struct CompactionHashes {
    /// The compactions that have no hash yet, oldest first. Each is the revision of the previous one and its own.
    pending: VecDeque<(Revision, Revision)>,
    /// The work in progress for the first of them.
    step: Option<Step>,
    /// The revision of a compaction and the rows that it has kept, unless a step holds them.
    kept: Option<(Revision, KeptRows)>,
    /// The most memory for the kept rows in bytes, or `None` once they have needed more.
    kept_bytes_max: Option<u64>,
    /// Finished hashes in ascending order of revision.
    done: VecDeque<KvHash>,
    /// The units of work since `pending` was last empty.
    busy_units: u64,
}

impl CompactionHashes {
    /// Creates an empty set. If the kept rows need more than `memory_bytes_max`, every hash scans the whole index.
    pub fn new(memory_bytes_max: u64) -> CompactionHashes {
        CompactionHashes {
            pending: VecDeque::new(),
            step: None,
            kept: None,
            kept_bytes_max: Some(memory_bytes_max),
            done: VecDeque::new(),
            busy_units: 0,
        }
    }

    /// Queues the hash of a compaction at `revision`. `before` is the previous compaction revision.
    ///
    /// Reclaim waits for the queued hashes, so they must not pile up. If compactions come faster than they
    /// are hashed, the hashes that have not begun are skipped in favour of this one.
    pub fn push(&mut self, before: Revision, revision: Revision) {
        if self.busy_units > BUSY_UNITS_MAX {
            self.pending.truncate(1);
        }
        self.pending.push_back((before, revision));
    }

    /// Works on the queued hashes until the budget is used up. Returns [`Progress::Done`] when none is left.
    ///
    /// # Errors
    ///
    /// Returns a [`CacheMiss`] if data must be loaded first. The work resumes where it stopped.
    pub fn advance<R: ReadPages>(
        &mut self,
        view: &View<'_, R>,
        budget: &mut Budget,
    ) -> Result<Progress<()>, CacheMiss> {
        while let Some(&compaction) = self.pending.front() {
            if budget.0 == 0 {
                return Ok(Progress::More);
            }
            let granted = budget.0;
            let outcome = self.advance_step(compaction, view, budget);
            self.busy_units += u64::from(granted - budget.0);
            let Some(hash) = outcome? else { continue };
            self.pending.pop_front();
            if self.done.len() == COMPACTIONS_MAX {
                self.done.pop_front();
            }
            self.done.push_back(hash);
        }
        self.busy_units = 0;
        Ok(Progress::Done(()))
    }

    /// Continues the step for the compaction at `revision`, and returns its hash if that completes it.
    fn advance_step<R: ReadPages>(
        &mut self,
        (before, revision): (Revision, Revision),
        view: &View<'_, R>,
        budget: &mut Budget,
    ) -> Result<Option<KvHash>, CacheMiss> {
        if self.step.is_none() {
            self.step = Some(self.next_step((before, revision), view)?);
        }
        let mut finished = None;
        let kept_bytes = match self.step.as_mut().expect("a step has been chosen") {
            Step::Scan(task) => {
                if let Progress::Done(hash) = task.advance(view, budget)? {
                    self.step = None;
                    finished = Some(hash);
                }
                0
            }
            Step::Collect(scan, rows) => {
                let progress = scan.advance_parts(view, budget, |seq, part| rows.push(seq, part))?;
                let bytes = rows.held_bytes();
                if matches!(progress, Progress::Done(())) {
                    self.kept = Some((before, std::mem::take(rows)));
                    self.step = None;
                }
                bytes
            }
            Step::Update(update, to) => match update.advance(view, budget)? {
                Progress::More => update.held_bytes(),
                Progress::Done((hash, rows)) => {
                    let bytes = rows.held_bytes();
                    finished = (*to == revision).then_some(KvHash { hash, compacted: before, revision });
                    self.kept = Some((*to, rows));
                    self.step = None;
                    bytes
                }
            },
        };
        if self.kept_bytes_max.take_if(|max| kept_bytes > *max).is_some() {
            self.kept = None;
            self.step = None;
        }
        Ok(finished)
    }

    fn next_step<R: ReadPages>(
        &mut self,
        (before, revision): (Revision, Revision),
        view: &View<'_, R>,
    ) -> Result<Step, CacheMiss> {
        let from = self.kept.as_ref().map_or(before, |(at, _)| *at);
        // An update knows only records, and the bump row is none.
        let has_new_bump = view.bumped_revision()?.is_some_and(|bumped| from < bumped && bumped <= revision);
        if self.kept_bytes_max.is_none() || has_new_bump {
            self.kept = None;
            return Ok(Step::Scan(HashTask::of_compaction(before, revision)));
        }
        // The rows first catch up with the compactions whose hashes were skipped.
        let to = if from < before { before } else { revision };
        let changes = (Seq(view.history.last_seq_at(from)?.0 + 1), view.history.last_seq_at(to)?);
        Ok(match self.kept.take() {
            None => {
                Step::Collect(BucketScan::new(RowPurpose::Compaction, before, before), KeptRows::default())
            }
            Some((_, rows)) => {
                Step::Update(KeptRowsUpdate::new(rows, from, changes, crc32c::crc32c(BUCKET)), to)
            }
        })
    }

    /// Returns the hash of the compaction at `revision`, if it is finished and still kept.
    pub fn at(&self, revision: i64) -> Option<KvHash> {
        self.done.iter().find(|hash| hash.revision.0 == revision).copied()
    }

    /// Iterates over the revisions of the stored hashes in ascending order.
    pub fn revisions(&self) -> impl Iterator<Item = Revision> {
        self.done.iter().map(|hash| hash.revision)
    }

    /// Returns whether the hash of the compaction at `revision` is queued or in progress.
    pub fn is_pending(&self, revision: i64) -> bool {
        self.pending.iter().any(|(_, at)| at.0 == revision)
    }

    /// Returns whether any hash is queued or in progress.
    pub fn is_busy(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Returns the revision that the reclaim watermark must not exceed, or `None` if no hash is pending.
    pub fn pin(&self) -> Option<Revision> {
        let &(before, _) = self.pending.front()?;
        Some(match (&self.step, &self.kept) {
            (Some(Step::Update(update, _)), _) => update.pin(),
            (_, Some((at, _))) => *at,
            _ => before,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;
    use crate::apply::tests::world::World;
    use crate::mvcc::index::tests::pages::Random;
    use crate::mvcc::reclaim::ReclaimBudget;
    use crate::request::{Compact, DeleteRange, KeyRange, Put, Write};
    use crate::wire;

    /// A model of etcd's `key` bucket that follows etcd's rules for compaction and hashing.
    #[derive(Clone, Default)]
    struct Etcd {
        rows: Vec<Stored>,
        /// The create revision and version of each existing key.
        live: BTreeMap<Vec<u8>, (i64, i64)>,
        revision: i64,
        compacted: i64,
        hashes: BTreeMap<i64, (u32, i64)>,
    }

    #[derive(Clone)]
    struct Stored {
        at: (i64, u32),
        name: Vec<u8>,
        tombstone: bool,
        bytes: Vec<u8>,
    }

    impl Etcd {
        fn new() -> Etcd {
            Etcd { revision: 1, compacted: -1, ..Etcd::default() }
        }

        fn push(&mut self, sub: u32, name: &[u8], value: Option<&[u8]>) {
            let (main, mut kv) = (self.revision, Vec::new());
            wire::put_bytes_field(&mut kv, 1, name);
            if let Some(value) = value {
                let (created, version) = self.live.get(name).copied().unwrap_or((main, 0));
                self.live.insert(name.to_vec(), (created, version + 1));
                wire::put_int_field(&mut kv, 2, created);
                wire::put_int_field(&mut kv, 3, main);
                wire::put_int_field(&mut kv, 4, version + 1);
                wire::put_bytes_field(&mut kv, 5, value);
            } else {
                self.live.remove(name);
            }
            let mut bytes = [&main.to_be_bytes()[..], b"_", &u64::from(sub).to_be_bytes()].concat();
            bytes.extend_from_slice(if value.is_none() { b"t" } else { b"" });
            bytes.extend_from_slice(&kv);
            let (name, tombstone) = (name.to_vec(), value.is_none());
            self.rows.push(Stored { at: (main, sub), name, tombstone, bytes });
        }

        /// Returns the revision of each key's newest row at `at`. A tombstone is included only if its
        /// revision is `tombstones_at`.
        fn keep(&self, at: i64, tombstones_at: i64) -> BTreeSet<(i64, u32)> {
            let newest: BTreeMap<&[u8], &Stored> =
                self.rows.iter().filter(|row| row.at.0 <= at).map(|row| (&row.name[..], row)).collect();
            let kept = newest.values().filter(|row| !row.tombstone || row.at.0 == tombstones_at);
            kept.map(|row| row.at).collect()
        }

        fn hash_with(&self, compacted: i64, revision: i64, keep: &BTreeSet<(i64, u32)>) -> u32 {
            let mut hash = crc32c::crc32c(b"key");
            for row in self.rows.iter().filter(|row| row.at.0 <= revision) {
                let skipped = row.at.0 <= compacted && !keep.is_empty() && !keep.contains(&row.at);
                let at_compaction = row.at.0 == compacted && row.tombstone;
                if !skipped && !at_compaction {
                    hash = crc32c::crc32c_append(hash, &row.bytes);
                }
            }
            hash
        }

        fn hash(&self, revision: i64) -> u32 {
            self.hash_with(self.compacted, revision, &self.keep(revision, -1))
        }

        fn compact(&mut self, at: i64) {
            let keep = self.keep(at, at);
            let hash = self.hash_with(self.compacted, at, &keep);
            self.hashes.insert(at, (hash, self.compacted));
            self.rows.retain(|row| row.at.0 > at || keep.contains(&row.at));
            self.compacted = at;
        }
    }

    fn hash(world: &mut World, mut task: HashTask) -> KvHash {
        loop {
            let mut budget = world.budget();
            match task.advance(&world.store.view(), &mut budget) {
                Ok(Progress::Done(hash)) => return hash,
                Ok(Progress::More) => {}
                Err(miss) => world.load(miss),
            }
        }
    }

    /// Hashes the new compactions of `world`, and returns the units of work.
    fn hash_compactions(world: &mut World, hashes: &mut CompactionHashes) -> u32 {
        for (before, revision) in world.store.take_compactions() {
            hashes.push(before, revision);
        }
        let mut units = 0;
        loop {
            let granted = world.budget();
            let mut budget = granted;
            let outcome = hashes.advance(&world.store.view(), &mut budget);
            units += granted.0 - budget.0;
            match outcome {
                Ok(Progress::Done(())) => return units,
                Ok(Progress::More) => {}
                Err(miss) => world.load(miss),
            }
        }
    }

    fn step(world: &mut World, etcd: &mut Etcd, keys: usize, random: &mut Random) {
        let name = |n: usize| format!("key{n}").into_bytes();
        let (n, end) = (random.below(keys), name(random.below(keys + 1)));
        let name = name(n);
        // Most keys of a large store stay, so that its kept rows form many runs.
        match if keys > 9 && random.below(20) > 0 { 9 * (random.below(4) / 3) } else { random.below(10) } {
            0..6 => {
                etcd.revision += 1;
                let value = vec![b'v'; random.below(3000)];
                etcd.push(0, &name, Some(&value));
                world.run(&Write::Put(Put { key: &name, value: &value, ..Put::default() })).unwrap();
            }
            6..9 => {
                let end = if random.below(4) == 0 { vec![0] } else { end };
                let deleted = etcd.live.range(name.clone()..).map(|(key, _)| key.clone());
                let deleted: Vec<_> = deleted.filter(|key| end == [0] || *key < end).collect();
                etcd.revision += i64::from(!deleted.is_empty());
                for (sub, key) in (0..).zip(deleted) {
                    etcd.push(sub, &key, None);
                }
                // `end` is never empty, because that would select a single key.
                let keys = KeyRange::new(&name, &end);
                world.run(&Write::DeleteRange(DeleteRange { keys, prev_kv: false })).unwrap();
            }
            _ => {
                let revision = etcd.compacted.max(0) + 1 + random.below(6) as i64;
                if revision <= etcd.revision {
                    etcd.compact(revision);
                    world.run(&Write::Compact(Compact { revision, physical: false })).unwrap();
                }
            }
        }
    }

    #[test]
    fn hashes_match_etcd_model_despite_cache_misses_and_small_budgets() {
        for seed in 0..60 {
            let mut random = Random(seed);
            let (slice_max, evict_one_in) = if seed % 2 == 0 { (1 << 20, 0) } else { (5, 3) };
            let mut world = World::with_chunks(seed, slice_max, evict_one_in, 0, 4096);
            let (mut etcd, keys) = (Etcd::new(), if seed % 5 == 0 { 300 } else { 9 });
            let memory_bytes_max = if seed % 7 == 0 { 300 } else { u64::MAX };
            let mut hashes = CompactionHashes::new(memory_bytes_max);
            for _ in 0..400 {
                // The member restarts, or falls behind so that hashes are skipped.
                match random.below(40) {
                    0 => hashes = CompactionHashes::new(memory_bytes_max),
                    1 => {
                        (0..30).for_each(|_| step(&mut world, &mut etcd, keys, &mut random));
                        hashes.busy_units = u64::MAX / 2;
                    }
                    _ => {}
                }
                step(&mut world, &mut etcd, keys, &mut random);
                let is_hashed = hash_compactions(&mut world, &mut hashes) > 0;
                for (&revision, &(hash, compacted)) in etcd.hashes.iter().rev().take(3) {
                    let compacted = Revision(compacted);
                    let expected = KvHash { hash, compacted, revision: Revision(revision) };
                    let found = hashes.at(revision);
                    let is_required = is_hashed && revision == etcd.compacted;
                    assert!(
                        found.map_or(!is_required, |found| found == expected),
                        "seed {seed}: {found:?}, {expected:?}"
                    );
                }
                // Reclaim stores hash parts and removes them again. It lags behind by a random amount.
                for _ in 0..random.below(3) * (seed as usize % 3) {
                    let mut budget = ReclaimBudget { steps: 1 + random.below(9) as u32, bytes: 1 << 20 };
                    if let Err(miss) = world.store.reclaim(Revision(etcd.compacted), &mut budget) {
                        world.load(miss);
                    }
                    world.drive_history();
                    world.publish();
                }
                let requested = etcd.compacted.max(0) + random.below(5) as i64;
                let revision = if requested == 0 { etcd.revision } else { requested.min(etcd.revision) };
                let expected = KvHash {
                    hash: etcd.hash(revision),
                    compacted: Revision(etcd.compacted),
                    revision: Revision(revision),
                };
                let requested = requested.min(etcd.revision);
                let task = HashTask::new(&world.store.view(), requested).unwrap();
                assert_eq!(hash(&mut world, task), expected, "seed {seed}");
                if etcd.revision % 8 == 0 {
                    // Another member has already applied a later compaction.
                    let mut ahead = etcd.clone();
                    ahead.compact((etcd.compacted.max(0) + 2).min(revision));
                    let (compacted, view) = (Revision(ahead.compacted), world.store.view());
                    let task = HashTask::relative_to(&view, compacted, Revision(revision)).unwrap();
                    assert_eq!(hash(&mut world, task).hash, ahead.hash(revision), "seed {seed}");
                }
            }
        }
    }

    #[test]
    fn compacted_and_future_revisions_are_rejected_and_negative_ones_hash_no_rows() {
        let mut world = World::in_memory();
        for n in 0..4u8 {
            world.run(&Write::Put(Put { key: &[n + 1], ..Put::default() })).unwrap();
        }
        world.run(&Write::Compact(Compact { revision: 3, physical: false })).unwrap();
        let requested = |world: &World, requested| HashTask::new(&world.store.view(), requested).map(|_| ());
        assert_eq!(requested(&world, 2), Err(ApiError::Compacted));
        assert_eq!(requested(&world, 6), Err(ApiError::FutureRevision));
        assert_eq!([0, 3, 5].map(|revision| requested(&world, revision)), [Ok(()); 3]);
        let relative = |(compacted, revision)| {
            HashTask::relative_to(&world.store.view(), Revision(compacted), Revision(revision)).is_some()
        };
        assert_eq!([(3, 3), (3, 5), (5, 5)].map(relative), [true; 3]);
        assert_eq!([(-1, 5), (2, 5), (5, 4), (3, 6), (i64::MIN, i64::MIN)].map(relative), [false; 5]);
        let task = HashTask::new(&world.store.view(), -7).unwrap();
        let nothing = KvHash { hash: 1_084_519_789, compacted: Revision(3), revision: Revision(-7) };
        assert_eq!(hash(&mut world, task), nothing);
    }

    #[test]
    fn hashes_of_the_last_ten_compactions_are_kept() {
        let mut world = World::in_memory();
        for n in 0..20u8 {
            world.run(&Write::Put(Put { key: &[n + 1], ..Put::default() })).unwrap();
        }
        for revision in 2..14 {
            world.run(&Write::Compact(Compact { revision, physical: false })).unwrap();
        }
        let mut hashes = CompactionHashes::new(u64::MAX);
        hashes.push(Revision(-1), Revision(2));
        assert!(hashes.is_pending(2) && hashes.pin() == Some(Revision(-1)) && hashes.at(2).is_none());
        let mut hashes = CompactionHashes::new(u64::MAX);
        hash_compactions(&mut world, &mut hashes);
        let known: Vec<i64> = (0..20).filter(|revision| hashes.at(*revision).is_some()).collect();
        assert_eq!(known, (4..14).collect::<Vec<_>>());
        assert_eq!(hashes.at(13).map(|hash| hash.compacted), Some(Revision(12)));
    }

    #[test]
    fn waiting_hashes_are_skipped_only_while_compactions_outrun_them() {
        let mut world = World::in_memory();
        for n in 0..20u8 {
            world.run(&Write::Put(Put { key: &[n + 1], ..Put::default() })).unwrap();
        }
        let mut hashes = CompactionHashes::new(u64::MAX);
        let push = |hashes: &mut CompactionHashes, revisions: [i64; 3]| {
            revisions.into_iter().for_each(|at| hashes.push(Revision(at - 1), Revision(at)));
            (0..20).filter(|at| hashes.is_pending(*at)).collect::<Vec<_>>()
        };
        assert_eq!(push(&mut hashes, [2, 3, 4]), [2, 3, 4]);
        hashes.busy_units = BUSY_UNITS_MAX;
        while hashes.is_pending(2) {
            assert!(matches!(hashes.advance(&world.store.view(), &mut Budget(1)), Ok(Progress::More)));
        }
        assert_eq!(push(&mut hashes, [5, 6, 7]), [3, 7]);
        assert!(matches!(hashes.advance(&world.store.view(), &mut Budget(10_000)), Ok(Progress::Done(()))));
        assert_eq!(push(&mut hashes, [8, 9, 10]), [8, 9, 10]);
    }

    #[test]
    fn kept_rows_of_a_store_that_keeps_losing_old_keys_stay_compact() {
        let (mut world, mut hashes) = (World::in_memory(), CompactionHashes::new(u64::MAX));
        let mut compact = |world: &mut World| {
            let revision = world.store.view().revision.0;
            world.run(&Write::Compact(Compact { revision, physical: false })).unwrap();
            hash_compactions(world, &mut hashes)
        };
        // One key of every twenty is never written again.
        for round in 0..200u32 {
            for key in (0..19).chain([1000 + round]) {
                world.run(&Write::Put(Put { key: &key.to_be_bytes(), ..Put::default() })).unwrap();
            }
            compact(&mut world);
        }
        world.run(&Write::Put(Put { key: b"new", ..Put::default() })).unwrap();
        let units = compact(&mut world);
        assert!(units < 30, "a compaction of one change took {units} units");
    }

    /// Regression test: each write of a key left a run behind, so the memory grew with the revisions.
    #[test]
    fn memory_of_the_kept_rows_follows_the_keys_and_not_the_writes() {
        for keys in [1, 100] {
            let (mut world, mut hashes) = (World::in_memory(), CompactionHashes::new(u64::MAX));
            for write in 0..4000u32 {
                world.run(&Write::Put(Put { key: &(write % keys).to_be_bytes(), ..Put::default() })).unwrap();
            }
            world.run(&Write::Compact(Compact { revision: 4001, physical: false })).unwrap();
            hash_compactions(&mut world, &mut hashes);
            let bytes = hashes.kept.unwrap().1.held_bytes();
            assert!(bytes < 10_000, "{keys} keys take {bytes} bytes");
        }
    }

    /// Otherwise a hash would take longer the more reclaim is behind, and reclaim waits for the hash.
    #[test]
    fn cost_of_a_hash_does_not_depend_on_the_records_that_wait_for_reclaim() {
        let costs = [100, 2_000].map(|writes| {
            let mut world = World::in_memory();
            for _ in 0..writes {
                world.run(&Write::Put(Put { key: b"k", ..Put::default() })).unwrap();
            }
            let (view, mut budget) = (world.store.view(), Budget(100_000));
            let mut task = HashTask::of_compaction(Revision(view.revision.0 - 10), view.revision);
            assert!(matches!(task.advance(&view, &mut budget), Ok(Progress::Done(_))));
            100_000 - budget.0
        });
        assert_eq!(costs[0], costs[1]);
    }
}
