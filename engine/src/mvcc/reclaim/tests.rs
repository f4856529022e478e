//! Tests reclaim against a model that keeps every version ever written.
//!
//! They check that only obsolete records disappear, that every readable revision stays intact, and that each
//! obsolete record is eventually dropped or counted.

use std::collections::BTreeMap;

use storage::disk::Disk;

use super::*;
use crate::apply::tests::world::World;
use crate::mvcc::history::record::{ALIGN, Record};
use crate::request::{Compact, DeleteRange, KeyRange, Op, Put, Txn, Write};

/// One version of a key in the model.
#[derive(Clone, Debug)]
struct Version {
    main: Revision,
    key: Vec<u8>,
    tombstone: bool,
    wire: Vec<u8>,
}

/// Every version by sequence number, with a straightforward definition of which ones are obsolete.
#[derive(Debug, Default)]
struct Model(BTreeMap<Seq, Version>);

impl Model {
    /// Adds the versions that were written since the last call.
    fn sync(&mut self, world: &mut World) {
        let last = world.store.history().next_seq();
        for seq in (self.0.len() as u64 + 1..last.0).map(Seq) {
            let version = world.read(|view| {
                let record = view.history.record(seq)?.unwrap_or_else(|| panic!("{seq} was just written"));
                let key = record.fields().key.to_vec();
                let (main, tombstone) = (record.main(), record.is_tombstone());
                Ok(Version { main, key, tombstone, wire: record.wire().to_vec() })
            });
            self.0.insert(seq, version);
        }
    }

    fn is_obsolete(&self, seq: Seq, watermark: Revision) -> bool {
        let version = &self.0[&seq];
        let later = |(other, newer): (&Seq, &Version)| {
            *other > seq && newer.key == version.key && newer.main <= watermark
        };
        self.0.iter().any(later) || (version.tombstone && version.main < watermark)
    }

    /// Returns the version of `key` at `revision`, or `None` if the key did not exist then.
    fn at(&self, key: &[u8], revision: Revision) -> Option<Seq> {
        let (seq, version) = self.0.iter().rev().find(|(_, v)| v.key == key && v.main <= revision)?;
        (!version.tombstone).then_some(*seq)
    }

    fn keys(&self) -> BTreeSet<Vec<u8>> {
        self.0.values().map(|version| version.key.clone()).collect()
    }
}

/// Runs one step of reclaim and loads the data that it misses. Returns whether there is more to do.
fn reclaim(world: &mut World, watermark: Revision, steps: u32) -> bool {
    let mut budget = ReclaimBudget { steps, bytes: 1 << 20 };
    match world.store.reclaim(watermark, &mut budget) {
        Ok(more) => more,
        Err(evicts) => {
            world.load(evicts);
            true
        }
    }
}

/// Checks that only obsolete records are missing from the store, and that every revision from `watermark` on
/// reads correctly.
fn compare(world: &mut World, model: &Model, watermark: Revision) {
    for (&seq, version) in &model.0 {
        let found = world.read(|view| Ok(view.history.record(seq)?.map(|record| record.wire().to_vec())));
        match found {
            Some(wire) => assert_eq!(wire, version.wire, "record {seq}"),
            None => {
                assert!(
                    model.is_obsolete(seq, watermark),
                    "record {seq} is missing at watermark {watermark}: {version:?}"
                )
            }
        }
    }
    let now = world.store.applied_revision();
    for key in model.keys() {
        for revision in watermark.0.max(1)..=now.0 {
            let found = world.read(|view| {
                let at = view.at(Revision(revision))?;
                let Some(entry) = view.index.get(&key)? else { return Ok(None) };
                Ok(view.version_at(&key, &entry, at)?.map(|found| found.seq))
            });
            assert_eq!(
                found,
                model.at(&key, Revision(revision)),
                "{key:?} at revision {revision}, watermark {watermark}"
            );
        }
    }
}

/// Checks the store after reclaim has finished: each remaining obsolete record is counted, deleted keys have
/// left the index, and the index has a row for each chunk.
fn compare_done(world: &mut World, model: &Model, watermark: Revision) {
    let counted = u64::from(world.store.history().obsolete_records());
    let is_stored = |world: &mut World, seq| world.read(|view| Ok(view.history.record(seq)?.is_some()));
    let obsolete: Vec<Seq> =
        model.0.keys().copied().filter(|seq| model.is_obsolete(*seq, watermark)).collect();
    let left = obsolete.into_iter().filter(|seq| is_stored(world, *seq)).count() as u64;
    assert_eq!(counted, left, "count of the obsolete records that remain at watermark {watermark}");
    for key in model.keys() {
        let (_, newest) = model.0.iter().rev().find(|(_, version)| version.key == key).unwrap();
        let is_removed = newest.tombstone && newest.main < watermark;
        let entry = world.read(|view| Ok(view.index.get(&key)?));
        assert_eq!(entry.is_none(), is_removed, "{key:?} at watermark {watermark}: {newest:?}");
    }
    let rows = world.read(|view| {
        let mut rows = view.index.rows(Table::HistoryChunk, &[]);
        let mut found = Vec::new();
        while let Some((key, _)) = rows.next()? {
            found.push(Seq(u64::from_be_bytes(key.try_into().unwrap())));
        }
        Ok(found)
    });
    let chunks: Vec<Seq> = world.store.history().records().chunks().map(|info| info.first_seq).collect();
    assert_eq!(rows, chunks, "the index has exactly one row per chunk");
    let (mut with_part, mut parts, mut from) = (Vec::new(), Vec::new(), Seq(1));
    loop {
        match crate::mvcc::hash::parts::read_row(&world.store.view().index, from, &mut parts) {
            Ok(None) => break,
            Ok(Some(last)) => {
                with_part.extend(parts.iter().map(|part| part.seq));
                from = Seq(last.0 + 1);
            }
            Err(miss) => world.load(miss),
        }
    }
    let stored: Vec<Seq> = (1..from.0).map(Seq).filter(|seq| is_stored(world, *seq)).collect();
    assert_eq!(with_part, stored, "exactly the stored records before {from} have a hash part");
}

fn write(world: &mut World, value_max: usize) {
    let key = format!("k{}", world.random.below(12)).into_bytes();
    let value = vec![b'v'; world.random.below(value_max)];
    let put = Put { key: &key, value: &value, ..Put::default() };
    let write = match world.random.below(10) {
        0..=5 => Write::Put(put),
        6 | 7 => Write::DeleteRange(DeleteRange { keys: KeyRange::new(&key, b""), prev_kv: false }),
        8 => Write::DeleteRange(DeleteRange { keys: KeyRange::new(&key, b"l"), prev_kv: false }),
        _ => {
            let other = DeleteRange { keys: KeyRange::new(b"a", b"b"), prev_kv: false };
            Write::Txn(Txn { success: vec![Op::Put(put), Op::DeleteRange(other)], ..Txn::default() })
        }
    };
    world.run(&write).unwrap();
}

fn compact(world: &mut World, revision: Revision) {
    world.run(&Write::Compact(Compact { revision: revision.0, physical: false })).unwrap();
}

/// Runs a random workload in which the watermark lags behind the compaction revision, as if a reader had
/// pinned it.
fn run(seed: u64) -> ReclaimStats {
    let evicts = seed.is_multiple_of(2);
    let (evict, resident) = if evicts { (3, 0) } else { (0, 1 << 30) };
    let mut world = World::with_chunks(seed, 30, evict, resident, 4096);
    let mut model = Model::default();
    let mut watermark = Revision::NEVER_COMPACTED;
    for round in 0..30 {
        world.store.set_reclaim_mode(if (seed + round) % 5 < 2 {
            ReclaimMode::Lazy
        } else {
            ReclaimMode::Eager
        });
        for _ in 0..world.random.below(25) {
            write(&mut world, 400);
            if watermark.0 > 0 {
                let steps = 1 + world.random.below(9) as u32;
                reclaim(&mut world, watermark, steps);
            }
        }
        model.sync(&mut world);
        let reached = world.store.reclaim_state().watermark();
        compare(&mut world, &model, reached.max(watermark));
        let (compacted, now) = (world.store.compacted(), world.store.applied_revision());
        if now > compacted && world.random.below(2) == 0 {
            let at =
                compacted.0.max(0) + 1 + world.random.below((now.0 - compacted.0.max(0)) as usize) as i64;
            compact(&mut world, Revision(at.min(now.0)));
            let between = (world.store.compacted().0 - watermark.0) as usize;
            watermark = Revision(watermark.0 + world.random.below(between + 1) as i64);
        }
        if world.random.below(3) == 0 && watermark.0 >= 0 {
            let steps = 1 + world.random.below(20) as u32;
            while !world.store.reclaim_state().is_done(watermark) {
                reclaim(&mut world, watermark, steps);
                world.drive_history();
            }
            world.publish_for_checkpoint();
            compare(&mut world, &model, watermark);
            compare_done(&mut world, &model, watermark);
        }
    }
    world.store.reclaim_state().stats()
}

#[test]
fn reclaim_drops_only_obsolete_records() {
    let mut sum = ReclaimStats::default();
    for seed in 0..40 {
        let stats = run(seed);
        sum.obsolete_records += stats.obsolete_records;
        sum.removed_keys += stats.removed_keys;
        sum.rewritten_bytes += stats.rewritten_bytes;
    }
    assert!(
        sum.obsolete_records > 1000 && sum.removed_keys > 100 && sum.rewritten_bytes > 100 << 12,
        "{sum:?}"
    );
}

/// Runs one step of reclaim with its writes, and then a checkpoint as far as the history sees it.
fn reclaim_and_checkpoint(world: &mut World, watermark: Revision) {
    let steps = 1 + world.random.below(30) as u32;
    reclaim(world, watermark, steps);
    world.drive_history();
    world.store.history_mut().on_checkpoint_pinned();
    world.store.history_mut().on_checkpoint_durable();
}

/// Returns the records that are anywhere in the files, whether or not a chunk in use holds them.
fn records_in_files(world: &mut World) -> BTreeSet<Seq> {
    let mut found = BTreeSet::new();
    for (file, _) in world.disk.list().unwrap() {
        let bytes = world.disk.content(file).unwrap();
        let records = (0..bytes.len()).step_by(ALIGN).filter_map(|at| Record::parse(&bytes[at..]).ok());
        found.extend(records.map(|record| record.seq()));
    }
    found
}

/// Writes, compactions, ordinary reclaim and further requests all go on during the purges.
#[test]
fn completed_purge_leaves_no_obsolete_record_in_any_file() {
    for seed in 0..12 {
        let (evict, resident) = if seed % 2 == 0 { (3, 0) } else { (0, 1 << 30) };
        let mut world = World::with_chunks(seed, 30, evict, resident, 4096);
        let (mut model, mut watermark) = (Model::default(), Revision::NEVER_COMPACTED);
        world
            .store
            .purge_mut()
            .set_limits(PurgeLimits { room_bytes: Some(u64::MAX), is_reclaim_awaited: false });
        for round in 0..300 {
            write(&mut world, 400);
            let key = format!("j{round}");
            world.run(&Write::Put(Put { key: key.as_bytes(), value: &[7; 300], ..Put::default() })).unwrap();
            model.sync(&mut world);
            if world.random.below(15) == 0 {
                // The watermark lags, as if a reader had pinned the previous compaction.
                watermark = world.store.compacted();
                let revision = world.store.applied_revision();
                compact(&mut world, revision);
                world.store.purge_mut().request(if round % 3 == 0 { revision } else { watermark });
                world.store.set_reclaim_mode([ReclaimMode::Lazy, ReclaimMode::Eager][round % 2]);
            }
            let count = world.store.purge().completed_count();
            (0..3).for_each(|_| reclaim_and_checkpoint(&mut world, watermark));
            if world.store.purge().completed_count() > count {
                let purged = world.store.purge().completed().unwrap();
                assert!(purged <= watermark.max(Revision(0)), "seed {seed}: {purged} passes {watermark}");
                let left =
                    records_in_files(&mut world).into_iter().find(|seq| model.is_obsolete(*seq, purged));
                assert_eq!(left, None, "seed {seed}, purged at {purged}");
            }
        }
        assert!(world.store.purge().completed_count() > 2, "seed {seed}");
        for (&seq, version) in model.0.iter().filter(|(seq, _)| !model.is_obsolete(**seq, watermark)) {
            let found = world.read(|view| Ok(view.history.record(seq)?.map(|record| record.wire().to_vec())));
            assert_eq!(found.as_ref(), Some(&version.wire), "seed {seed}, record {seq}");
        }
    }
}

/// Overwrites random keys and compacts often. Returns the live bytes that reclaim copied per byte written, once
/// the size of the history is stable.
fn copies_per_write(mode: ReclaimMode) -> f64 {
    const KEYS: usize = 200;
    let mut world = World::with_chunks(1, 30, 0, 1 << 30, 16 << 10);
    world.store.set_reclaim_mode(mode);
    let (mut written, mut copied) = (0, 0);
    for round in 0..24 {
        let size_before_writes = world.store.history().size();
        for _ in 0..KEYS / 2 {
            let key = world.random.below(KEYS).to_string();
            world.run(&Write::Put(Put { key: key.as_bytes(), value: &[7; 400], ..Put::default() })).unwrap();
        }
        let revision = world.store.applied_revision();
        compact(&mut world, revision);
        world.drive_history();
        let size = world.store.history().size();
        let rewritten_before = world.store.reclaim_state().stats().rewritten_bytes;
        while !world.store.reclaim_state().is_done(revision) {
            reclaim(&mut world, revision, 100);
            world.drive_history();
        }
        let history = world.store.history();
        assert!(history.obsolete_bytes() <= history.size() / 2, "{mode:?}, round {round}");
        if round >= 12 {
            let rewritten = world.store.reclaim_state().stats().rewritten_bytes - rewritten_before;
            written += size - size_before_writes;
            copied += rewritten + history.size() - size;
        }
    }
    copied as f64 / written as f64
}

#[test]
fn lazy_reclaim_copies_little_while_keys_are_overwritten() {
    let [lazy, eager] = [ReclaimMode::Lazy, ReclaimMode::Eager].map(copies_per_write);
    assert!(lazy < 0.5 && eager > 1.0, "lazy: {lazy}, eager: {eager}");
}

/// Overwrites one key in a store that keeps no chunk in memory. Returns the loads that the reclaim of a compaction takes
/// once the hash parts have been written.
fn loads_to_reclaim(versions: usize, mode: ReclaimMode) -> usize {
    let mut world = World::with_chunks(1, 30, 0, 0, 4096);
    world.store.set_reclaim_mode(mode);
    for _ in 0..versions {
        world.run(&Write::Put(Put { key: b"a", value: &[7; 400], ..Put::default() })).unwrap();
        while reclaim(&mut world, Revision::NEVER_COMPACTED, 100) {}
    }
    world.drive_history();
    assert!(!world.store.reclaim_state().has_parts_to_write(world.store.history()), "{mode:?}");
    let (revision, loads_before) = (world.store.applied_revision(), world.history_misses);
    compact(&mut world, revision);
    while !world.store.reclaim_state().is_done(revision) {
        reclaim(&mut world, revision, 100);
        world.drive_history();
    }
    assert!(world.store.history().size() <= 2 * 4096, "{} bytes are left", world.store.history().size());
    (world.history_misses - loads_before) as usize
}

#[test]
fn chunks_of_replaced_versions_are_freed_without_being_read() {
    for mode in [ReclaimMode::Lazy, ReclaimMode::Eager] {
        let loads = loads_to_reclaim(1000, mode);
        assert!(loads <= 2, "{mode:?}: {loads} loads for more than 100 chunks");
    }
}

/// If the most obsolete chunks were rewritten wherever they are, they would leave gaps in every segment.
#[test]
fn segments_stay_full_while_random_keys_are_overwritten() {
    const KEYS: usize = 6000;
    let mut world = World::with_chunks(1, 1 << 20, 0, 1 << 30, 16 << 10);
    for nth in 0..2 * KEYS {
        let key = if nth < KEYS { nth } else { world.random.below(KEYS) }.to_string();
        world.run(&Write::Put(Put { key: key.as_bytes(), value: &[7; 400], ..Put::default() })).unwrap();
        if nth > KEYS && nth % 100 == 0 {
            let revision = world.store.applied_revision();
            compact(&mut world, revision);
            while !world.store.reclaim_state().is_done(revision) {
                world.drive_history();
                reclaim(&mut world, revision, 100);
            }
        }
    }
    let history = world.store.history();
    let file_bytes: u64 = history.segment_lengths().map(|(_, len)| len).sum();
    assert!(file_bytes < history.size() * 11 / 10, "{file_bytes} bytes of files hold {}", history.size());
}

#[test]
fn tombstone_at_the_watermark_is_kept_until_the_next_scan() {
    let mut world = World::in_memory();
    let put = |world: &mut World| world.run(&Write::Put(Put { key: b"a", ..Put::default() })).unwrap();
    put(&mut world);
    let delete = DeleteRange { keys: KeyRange::new(b"a", b""), prev_kv: false };
    world.run(&Write::DeleteRange(delete)).unwrap();
    world.run(&Write::Put(Put { key: b"b", ..Put::default() })).unwrap();
    compact(&mut world, Revision(3));
    while reclaim(&mut world, Revision(3), 5) {}
    world.publish();
    let entry = |world: &World| world.store.view().index.get(b"a").unwrap().map(|entry| entry.seq);
    assert_eq!((entry(&world), world.store.history().active_obsolete()), (Some(Seq(2)), 1));
    compact(&mut world, Revision(4));
    while reclaim(&mut world, Revision(4), 5) {}
    world.publish();
    assert_eq!((entry(&world), world.store.history().active_obsolete()), (None, 2));
    // The key is created at version 1, just as it would be if the tombstone were still in the index.
    put(&mut world);
    let record = world.store.history().records().record(Seq(4)).unwrap().unwrap();
    assert_eq!((record.fields().version, record.prev()), (1, None));
}

/// etcd's tests of the NOSPACE alarm rely on this behaviour, because they use a quota of only 13 pages.
#[test]
fn obsolete_records_in_the_active_chunk_are_reclaimed() {
    let mut world = World::in_memory();
    let value = vec![b'v'; 4096];
    for _ in 0..11 {
        world.run(&Write::Put(Put { key: b"a", value: &value, ..Put::default() })).unwrap();
    }
    world.publish();
    assert!(world.store.history().size() > 11 * 4096);
    compact(&mut world, Revision(12));
    while !world.store.reclaim_state().is_done(Revision(12)) {
        reclaim(&mut world, Revision(12), 5);
        world.drive_history();
    }
    world.publish();
    let history = world.store.history();
    assert!(history.size() <= 3 * 4096, "{} bytes", history.size());
    assert!(
        history.records().record(Seq(10)).unwrap().is_none()
            && history.records().record(Seq(11)).unwrap().is_some()
    );
    // An active chunk that is nearly empty is not worth rewriting.
    world.run(&Write::Put(Put { key: b"b", value: b"1", ..Put::default() })).unwrap();
    world.run(&Write::Put(Put { key: b"b", value: b"2", ..Put::default() })).unwrap();
    compact(&mut world, Revision(14));
    while reclaim(&mut world, Revision(14), 5) {}
    assert!(world.store.reclaim_state().is_done(Revision(14)));
    assert_eq!(world.store.history().active_obsolete(), 1);
}

#[test]
fn recreated_key_is_the_same_whether_or_not_its_tombstone_was_reclaimed() {
    let run = |reclaims: bool| {
        let mut world = World::in_memory();
        let delete = DeleteRange { keys: KeyRange::new(b"a", b""), prev_kv: false };
        world.run(&Write::Put(Put { key: b"a", ..Put::default() })).unwrap();
        world.run(&Write::DeleteRange(delete)).unwrap();
        world.run(&Write::Put(Put { key: b"b", ..Put::default() })).unwrap();
        compact(&mut world, Revision(4));
        while reclaims && reclaim(&mut world, Revision(4), 5) {}
        world.run(&Write::Put(Put { key: b"a", ..Put::default() })).unwrap();
        let record = world.store.history().records().record(Seq(4)).unwrap().unwrap();
        (record.wire().to_vec(), record.prev(), world.store.view().index.get(b"a").unwrap())
    };
    let ((wire, prev, entry), (also, chained, same)) = (run(true), run(false));
    assert_eq!((wire, entry), (also, same));
    // Only the `prev` pointer differs, and it leads below the compaction revision.
    assert_eq!((prev, chained), (None, Some(Seq(2))));
}

#[test]
fn reclaim_checkpoint_round_trips() {
    let saved = ReclaimCheckpoint {
        marked: Revision(-1),
        scan: Some((Revision(9), Seq(4))),
        active_obsolete: 7,
        released_segments: vec![3, 1 << 40],
    };
    assert_eq!(ReclaimCheckpoint::decode(&saved.encode()), Some(saved.clone()));
    let idle = ReclaimCheckpoint { scan: None, released_segments: Vec::new(), ..saved.clone() };
    assert_eq!(ReclaimCheckpoint::decode(&idle.encode()), Some(idle));
    for cut in 0..saved.encode().len() {
        let decoded = ReclaimCheckpoint::decode(&saved.encode()[..cut]);
        assert!(decoded.is_none() || (cut - 29).is_multiple_of(8), "{cut} bytes are {decoded:?}");
    }
}
