//! HashKV: the CRC-32C of the key-value rows up to a revision.
//!
//! The result is bit for bit the one that etcd computes (`server/storage/mvcc/hash.go`), so members and
//! restored copies can be compared with each other. [`rows`](crate::mvcc::rows) determines which rows are
//! hashed, and [`hash_parts`](crate::mvcc::hash_parts) stores their checksums, so that most values are not read.
//!
//! As in etcd, each compaction also produces a hash of the rows that it examined. A request for the revision
//! of one of the most recent compactions returns that stored hash. The stored hashes are not persistent, in
//! etcd or here.

use std::collections::VecDeque;

use storage::pager::page::ReadPages;
use storage::sched::Budget;

use crate::error::ApiError;
use crate::mvcc::CacheMiss;
use crate::mvcc::range::Progress;
use crate::mvcc::rows::{BucketScan, RowPurpose};
use crate::mvcc::view::View;
use crate::types::Revision;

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

    /// Starts the hash of a compaction at `revision`. `before` is the previous compaction revision.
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
        let progress = self.rows.advance_parts(view, budget, |part| *hash = part.append_to(*hash))?;
        let (compacted, revision) = (self.compacted, self.rows.revision());
        Ok(progress.map(|()| KvHash { hash: self.hash, compacted, revision }))
    }
}

/// The hashes of the most recent compactions, including those that are still being computed.
#[derive(Debug, Default)]
pub struct CompactionHashes {
    /// Unfinished hashes in compaction order. Only the first is in progress.
    pending: VecDeque<HashTask>,
    /// Finished hashes in ascending order of revision.
    done: VecDeque<KvHash>,
    /// The units of work since `pending` was last empty.
    busy_units: u64,
}

impl CompactionHashes {
    /// Queues the hash of a compaction at `revision`. `before` is the previous compaction revision.
    ///
    /// Reclaim waits for the queued hashes, so they must not pile up. If compactions come faster than they
    /// are hashed, the hashes that have not begun are skipped in favour of this one.
    pub fn push(&mut self, before: Revision, revision: Revision) {
        if self.busy_units > BUSY_UNITS_MAX {
            self.pending.truncate(1);
        }
        self.pending.push_back(HashTask::of_compaction(before, revision));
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
        while let Some(task) = self.pending.front_mut() {
            let granted = budget.0;
            let progress = task.advance(view, budget);
            self.busy_units += u64::from(granted - budget.0);
            let Progress::Done(hash) = progress? else { return Ok(Progress::More) };
            self.pending.pop_front();
            if self.done.len() == COMPACTIONS_MAX {
                self.done.pop_front();
            }
            self.done.push_back(hash);
        }
        self.busy_units = 0;
        Ok(Progress::Done(()))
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
        self.pending.iter().any(|task| task.rows.revision().0 == revision)
    }

    /// Returns whether any hash is queued or in progress.
    pub fn is_busy(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Returns the revision that the reclaim watermark must not exceed, or `None` if no hash is pending.
    pub fn pin(&self) -> Option<Revision> {
        self.pending.front().map(HashTask::pin)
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
    #[derive(Default)]
    struct Etcd {
        rows: Vec<Stored>,
        /// The create revision and version of each existing key.
        live: BTreeMap<Vec<u8>, (i64, i64)>,
        revision: i64,
        compacted: i64,
        hashes: BTreeMap<i64, (u32, i64)>,
    }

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

    fn compaction_hashes(world: &mut World) -> CompactionHashes {
        let mut hashes = CompactionHashes::default();
        for (before, revision) in world.store.take_compactions() {
            hashes.push(before, revision);
        }
        loop {
            let mut budget = world.budget();
            match hashes.advance(&world.store.view(), &mut budget) {
                Ok(Progress::Done(())) => return hashes,
                Ok(Progress::More) => {}
                Err(miss) => world.load(miss),
            }
        }
    }

    fn step(world: &mut World, etcd: &mut Etcd, random: &mut Random) {
        let name = |n: usize| format!("key{n}").into_bytes();
        let (n, end) = (random.below(9), name(random.below(10)));
        let name = name(n);
        match random.below(10) {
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
            let mut etcd = Etcd::new();
            for _ in 0..400 {
                step(&mut world, &mut etcd, &mut random);
                let hashes = compaction_hashes(&mut world);
                for (&revision, &(hash, compacted)) in etcd.hashes.iter().rev().take(1) {
                    let compacted = Revision(compacted);
                    let expected = KvHash { hash, compacted, revision: Revision(revision) };
                    let found = hashes.at(revision);
                    assert!(
                        found.is_none_or(|found| found == expected),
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
        let mut hashes = CompactionHashes::default();
        hashes.push(Revision(-1), Revision(2));
        assert!(hashes.is_pending(2) && hashes.pin() == Some(Revision(-1)) && hashes.at(2).is_none());
        let hashes = compaction_hashes(&mut world);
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
        let mut hashes = CompactionHashes::default();
        let push = |hashes: &mut CompactionHashes, revisions: [i64; 3]| {
            revisions.into_iter().for_each(|at| hashes.push(Revision(at - 1), Revision(at)));
            (0..20).filter(|at| hashes.is_pending(*at)).collect::<Vec<_>>()
        };
        assert_eq!(push(&mut hashes, [2, 3, 4]), [2, 3, 4]);
        hashes.busy_units = BUSY_UNITS_MAX;
        assert!(matches!(hashes.advance(&world.store.view(), &mut Budget(1)), Ok(Progress::More)));
        // The first hash had one row, so the second is now in progress.
        assert_eq!(push(&mut hashes, [5, 6, 7]), [3, 7]);
        assert!(matches!(hashes.advance(&world.store.view(), &mut Budget(10_000)), Ok(Progress::Done(()))));
        assert_eq!(push(&mut hashes, [8, 9, 10]), [8, 9, 10]);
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
