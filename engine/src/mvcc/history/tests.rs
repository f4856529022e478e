//! Tests of the whole history. They compare it with a list of the versions written, across eviction, loading
//! and reopening.

use std::collections::BTreeMap;

use storage::disk::Caching;

use super::chunk::PackedChunk;
use super::purpose::ReadPurpose;
use super::*;
use crate::mvcc::CacheMiss;
use crate::types::LeaseId;

/// An in-memory disk that completes every operation immediately.
#[derive(Default)]
struct Files(BTreeMap<FileName, Vec<u8>>);

impl Disk for Files {
    fn list(&mut self) -> Result<Vec<(FileName, u64)>, DiskError> {
        Ok(self.0.iter().map(|(name, bytes)| (*name, bytes.len() as u64)).collect())
    }

    fn run(&mut self, op: Op) -> Outcome {
        match op {
            Op::Create { file, len } => {
                assert!(self.0.insert(file, vec![0; len as usize]).is_none(), "{file} exists");
            }
            Op::Write { file, offset, data, .. } => {
                let bytes = self.0.get_mut(&file).expect("written files exist");
                let end = offset as usize + data.len();
                bytes.resize(bytes.len().max(end), 0);
                bytes[offset as usize..end].copy_from_slice(&data);
            }
            Op::Read { file, offset, len, .. } | Op::Map { file, offset, len } => {
                let bytes = &self.0[&file][offset as usize..offset as usize + len];
                return Ok(Output::Data(Bytes::copy_from_slice(bytes)));
            }
            Op::Remove { file } => drop(self.0.remove(&file)),
            Op::Sync { .. } => {}
            other => unreachable!("{other:?}"),
        }
        Ok(Output::Done)
    }
}

/// Performs all pending disk operations.
fn drive(history: &mut History, files: &mut Files) {
    while let Some((token, op)) = history.poll_disk() {
        history.on_completed(token, files.run(op)).unwrap();
    }
}

/// Retries `read`, loading the data that it misses, until it succeeds.
fn read_with_loads<T>(
    history: &mut History,
    files: &mut Files,
    read: impl Fn(&History) -> Result<T, CacheMiss>,
) -> T {
    for _ in 0..10_000 {
        match read(history) {
            Ok(value) => return value,
            Err(miss) => drop(history.fetch(&miss)),
        }
        drive(history, files);
    }
    panic!("the read still misses after 10,000 loads");
}

const SMALL: HistoryConfig = HistoryConfig {
    segment_bytes: 1 << 20,
    chunk_bytes: 256 << 10,
    cache_bytes: 256 << 10,
    mapped_bytes: 512 << 10,
    memory_bytes: u64::MAX,
};

/// Writes `count` versions of one key and returns their sequence numbers. Every tenth version is a tombstone.
/// Each transaction also writes a second key.
fn write_versions(history: &mut History, count: u64, value_len: usize) -> Vec<Seq> {
    let value = vec![b'v'; value_len];
    let (mut prev, mut version, mut seqs) = (None, 0, Vec::new());
    for n in 0..count {
        let main = history.last_main().next();
        let deleted = n % 10 == 9;
        version = if deleted { 0 } else { version + 1 };
        let put = Change::Put { value: &value, created: main, version, lease: LeaseId::NONE };
        let change = if deleted { Change::Delete } else { put };
        let seq = history.append(&NewRecord { main, sub: 0, prev, key: b"key", change });
        let other = Change::Put { value: &value, created: main, version: 1, lease: LeaseId::NONE };
        history.append(&NewRecord { main, sub: 1, prev: None, key: b"bystander", change: other });
        history.end_transaction();
        prev = Some(seq);
        seqs = {
            seqs.push(seq);
            seqs
        };
    }
    seqs
}

/// Returns the number of chunks that have their buffer, and the number that are mapped.
fn cached_and_mapped(records: &Records) -> (usize, usize) {
    let count = |has: fn(&&FinishedChunk) -> bool| records.finished.iter().filter(has).count();
    (count(|slot| slot.bytes.is_some()), count(|slot| slot.mapped.is_some()))
}

fn check_versions(history: &mut History, files: &mut Files, seqs: &[Seq], step: usize) {
    let newest = *seqs.last().unwrap();
    for (n, &seq) in seqs.iter().enumerate().step_by(step) {
        let revision = Revision(n as i64 + 2);
        let last = read_with_loads(history, files, |h| h.records().last_seq_at(revision));
        assert_eq!(last, Seq(seq.0 + 1), "last record of revision {revision}");
        let found = read_with_loads(history, files, |h| {
            h.records().version_at(b"key", newest, last).map(|r| r.map(|r| (r.seq(), r.main())))
        });
        assert_eq!(found, Some((seq, revision)));
    }
    assert_eq!(read_with_loads(history, files, |h| h.records().last_seq_at(Revision(1))), Seq(0));
    assert!(!read_with_loads(history, files, |h| h
        .records()
        .version_at(b"key", newest, Seq(0))
        .map(|r| r.is_some())));
}

#[test]
fn every_old_version_is_found_whether_resident_or_cold() {
    let (mut history, mut files) = (History::new(SMALL), Files::default());
    let seqs = write_versions(&mut history, 3_000, 600);
    check_versions(&mut history, &mut files, &seqs, 7);
    drive(&mut history, &mut files);
    assert_eq!(cached_and_mapped(history.records()), (1, 2));
    assert!(files.0.len() >= 3, "the history spans several segments");
    check_versions(&mut history, &mut files, &seqs, 7);
}

/// The cache holds a single load here, and the key is written again before each attempt.
#[test]
fn search_for_an_old_version_finishes_when_the_chain_is_larger_than_the_cache() {
    const VERSIONS: i64 = 100;
    let (mut history, mut files) =
        (History::new(HistoryConfig { cache_bytes: 0, mapped_bytes: 0, ..SMALL }), Files::default());
    let write = |history: &mut History, prev| {
        let main = history.last_main().next();
        // Version 2 gets no jump pointer, so the search has to visit every record.
        let change = Change::Put { value: &[7; 8 << 10], created: main, version: 2, lease: LeaseId::NONE };
        let seq = history.append(&NewRecord { main, sub: 0, prev, key: b"key", change });
        history.end_transaction();
        seq
    };
    let mut newest = (0..VERSIONS).fold(None, |prev, _| Some(write(&mut history, prev))).unwrap();
    drive(&mut history, &mut files);
    for (last, expected) in [(Seq(1), Some(Seq(1))), (Seq(5), Some(Seq(5))), (Seq(0), None)] {
        let (mut loads, loads_max) = (0, 2 * newest.0);
        let found = loop {
            newest = write(&mut history, Some(newest));
            let miss = match history.records().version_at(b"key", newest, last) {
                Ok(found) => break found.map(|record| record.seq()),
                Err(miss) => miss,
            };
            loads += 1;
            assert!(loads <= loads_max, "the search for {last} makes no progress");
            history.records.cold = ColdRecords::default();
            history.fetch(&miss);
            drive(&mut history, &mut files);
        };
        assert_eq!(found, expected);
        assert!(loads > 2, "the search for {last} needed only {loads} loads");
    }
}

#[test]
fn reopened_history_ends_at_the_checkpoint() {
    let (mut history, mut files) = (History::new(SMALL), Files::default());
    let mut rows = Vec::new();
    let mut seqs = Vec::new();
    for round in 0..20 {
        seqs = write_more(&mut history, seqs, 37 * (round + 1));
        let mark = history.begin_checkpoint();
        rows.extend(history.take_finished().into_iter().map(|first| *history.chunk(first).unwrap()));
        drive(&mut history, &mut files);
        assert!(history.is_stable());
        // These records are lost in the simulated crash. The next round appends at the same offsets.
        write_more(&mut history, seqs.clone(), 11);
        drive(&mut history, &mut files);
        history = History::open(SMALL, rows.clone(), mark, Vec::new(), &mut files).unwrap();
        history.remove_unreferenced_segments(&mut files).unwrap();
        assert_eq!(history.next_seq(), Seq(mark.last_seq + 1));
        check_versions(&mut history, &mut files, &seqs, 13);
    }
}

/// Returns the files, rows and mark of a checkpoint whose history spans several segments.
fn checkpointed() -> (Files, Vec<ChunkInfo>, HistoryMark) {
    let (mut history, mut files) = (History::new(SMALL), Files::default());
    write_versions(&mut history, 2_000, 600);
    let mark = history.begin_checkpoint();
    let rows = history.take_finished().into_iter().map(|first| *history.chunk(first).unwrap()).collect();
    drive(&mut history, &mut files);
    (files, rows, mark)
}

#[test]
fn missing_empty_truncated_or_zeroed_segment_is_reported_at_open() {
    let (intact, rows, mark) = checkpointed();
    for (file, content) in &intact.0 {
        let truncated = content[..content.len() - 1].to_vec();
        for damaged in [None, Some(Vec::new()), Some(truncated), Some(vec![0; content.len()])] {
            let mut files = Files(intact.0.clone());
            files.0.remove(file);
            files.0.extend(damaged.map(|content| (*file, content)));
            let error = History::open(SMALL, rows.clone(), mark, Vec::new(), &mut files).unwrap_err();
            assert!(error.is_damage() && error.to_string().contains(&file.to_string()), "{error}");
        }
    }
}

#[test]
fn segment_whose_last_chunks_were_reclaimed_is_still_sparse_after_a_restart() {
    let (mut files, mut rows, mark) = checkpointed();
    let segment = rows[0].segment;
    rows.retain(|info| info.segment != segment || info.offset == 0);
    let history = History::open(SMALL, rows, mark, Vec::new(), &mut files).unwrap();
    assert_eq!(history.sparse_segments().collect::<Vec<_>>(), [segment]);
}

fn write_more(history: &mut History, mut seqs: Vec<Seq>, count: u64) -> Vec<Seq> {
    for _ in 0..count {
        let main = history.last_main().next();
        let change = Change::Put { value: &[7; 500], created: main, version: 1, lease: LeaseId::NONE };
        let seq =
            history.append(&NewRecord { main, sub: 0, prev: seqs.last().copied(), key: b"key", change });
        history.append(&NewRecord { main, sub: 1, prev: None, key: b"bystander", change });
        history.end_transaction();
        seqs.push(seq);
    }
    seqs
}

#[test]
fn value_larger_than_a_chunk_is_read_back_among_small_values() {
    let (mut history, mut files) = (History::new(SMALL), Files::default());
    let mut seqs = write_versions(&mut history, 5, 10);
    seqs = write_more(&mut history, seqs, 3);
    let main = history.last_main().next();
    let large = vec![1; 700_000];
    let change = Change::Put { value: &large, created: main, version: 9, lease: LeaseId::NONE };
    let seq = history.append(&NewRecord { main, sub: 0, prev: seqs.last().copied(), key: b"key", change });
    history.end_transaction();
    write_more(&mut history, vec![seq], 2_000);
    drive(&mut history, &mut files);
    let value = read_with_loads(&mut history, &mut files, |h| {
        h.records().record(seq).map(|r| r.unwrap().fields().value.to_vec())
    });
    assert_eq!(value, large);
}

#[test]
fn one_load_reads_the_table_if_necessary_and_then_only_the_record() {
    let (mut files, rows, mark) = checkpointed();
    let mut history = History::open(SMALL, rows.clone(), mark, Vec::new(), &mut files).unwrap();
    for (seq, read_count) in [(Seq(20), 2), (Seq(21), 1)] {
        let request = history.fetch(&CacheMiss::Record(seq));
        let mut reads = Vec::new();
        while let Some((token, op)) = history.poll_disk() {
            let Op::Read { len, .. } = op else { panic!("{op}") };
            reads.push((len, history.on_completed(token, files.run(op)).unwrap()));
        }
        let record_len = history.records().record(seq).unwrap().unwrap().padded_len();
        let expected = [(RecordTable::tail_len(rows[0].records), None), (record_len, Some(request))];
        assert_eq!(reads, expected[2 - read_count..]);
    }
}

#[test]
fn only_large_records_of_a_list_bypass_the_page_cache_and_only_if_it_is_too_small() {
    let check = |memory_bytes, value_len, miss: fn(Seq) -> CacheMiss, expected| {
        let mut history =
            History::new(HistoryConfig { cache_bytes: 0, mapped_bytes: 0, memory_bytes, ..SMALL });
        write_versions(&mut history, 500, value_len);
        drive(&mut history, &mut Files::default());
        history.fetch(&miss(Seq(2)));
        assert!(matches!(history.poll_disk(), Some((_, Op::Read { caching, .. })) if caching == expected));
    };
    let listed: fn(Seq) -> CacheMiss = |seq| CacheMiss::Listed(seq, 1000);
    check(100_000, 4096, listed, Caching::Direct);
    check(100_000, 4096, CacheMiss::Record, Caching::Buffered);
    check(100_000, 600, listed, Caching::Buffered);
    check(4_000_000, 4096, listed, Caching::Buffered);
}

/// A direct read returns a part of a larger buffer, which the cache would not count.
#[test]
fn cached_record_does_not_retain_the_read_buffer() {
    let (mut history, mut files) = (History::new(SMALL), Files::default());
    let seqs = write_versions(&mut history, 3_000, 600);
    drive(&mut history, &mut files);
    history.fetch(&CacheMiss::Record(seqs[20]));
    let (token, op) = history.poll_disk().unwrap();
    let Ok(Output::Data(buffer)) = files.run(op) else { panic!("the load is a read") };
    history.on_completed(token, Ok(Output::Data(buffer.clone()))).unwrap();
    assert!(history.records.cold.record(seqs[20]).is_some() && buffer.is_unique());
}

#[test]
fn corrupt_chunk_returns_an_error_that_names_the_file() {
    let (mut history, mut files) = (History::new(SMALL), Files::default());
    let seqs = write_versions(&mut history, 3_000, 600);
    drive(&mut history, &mut files);
    let first = history.records().chunks().next().copied().unwrap();
    assert!(matches!(history.records().record(seqs[5]), Err(CacheMiss::Record(_))));
    for byte in files.0.get_mut(&first.file()).unwrap()[..first.region as usize].iter_mut() {
        *byte ^= 0x10;
    }
    history.fetch(&CacheMiss::Record(seqs[5]));
    let (token, op) = history.poll_disk().unwrap();
    let error = history.on_completed(token, files.run(op)).unwrap_err();
    assert!(error.to_string().contains("history/0000000000000000.seg"), "{error}");
}

/// A copy made after a checkpoint contains the checkpoint's padding. The next delta must fit both it and
/// older copies.
#[test]
fn deltas_apply_to_copies_made_before_and_after_a_checkpoint() {
    let (mut history, mut files) = (History::new(SMALL), Files::default());
    history.enable_deltas();
    let old = write_versions(&mut history, 3, 100);
    let mut first = history.records().copy();
    history.take_deltas();
    history.begin_checkpoint();
    drive(&mut history, &mut files);
    let deltas = history.take_deltas();
    let mut second = history.records().copy();
    deltas.into_iter().for_each(|delta| first.apply_delta(delta));
    let new = write_more(&mut history, old.clone(), 3);
    for delta in history.take_deltas() {
        first.apply_delta(delta.clone());
        second.apply_delta(delta);
    }
    for seq in new {
        let expected = history.records().record(seq).unwrap().map(|record| record.bytes().to_vec());
        for frontend in [&first, &second] {
            assert_eq!(
                frontend.record(seq).unwrap().map(|record| record.bytes().to_vec()),
                expected,
                "{seq}"
            );
        }
    }
}

/// Keeps no written chunk in the cache, and has space to map all of them.
const ALL_MAPPED: HistoryConfig = HistoryConfig { cache_bytes: 0, mapped_bytes: 4 << 20, ..SMALL };

#[test]
fn unread_chunks_are_unmapped_while_idle_and_hot_chunks_are_mapped_again() {
    let (mut history, mut files) = (History::new(ALL_MAPPED), Files::default());
    let seqs = write_versions(&mut history, 2_000, 600);
    history.enable_deltas();
    history.take_deltas();
    let mut frontend = history.records().copy();
    drive(&mut history, &mut files);
    let chunks = history.records().chunks().count();
    assert!(chunks > 8);
    for (is_idle, mapped) in [(false, chunks), (true, 1)] {
        for _ in 0..100 {
            history.sweep(is_idle);
            history.take_deltas().into_iter().for_each(|delta| frontend.apply_delta(delta));
            assert!(
                frontend.record(seqs[1_000]).is_ok(),
                "a chunk that a frontend thread reads stays mapped"
            );
        }
        assert_eq!([history.records(), &frontend].map(cached_and_mapped), [(0, mapped); 2]);
    }

    for &seq in &seqs[..150] {
        read_with_loads(&mut history, &mut files, |history| history.records().record(seq).map(drop));
    }
    history.take_deltas().into_iter().for_each(|delta| frontend.apply_delta(delta));
    assert_eq!([history.records(), &frontend].map(cached_and_mapped), [(0, 2); 2]);
    assert_eq!(frontend.record(seqs[0]).unwrap().unwrap().seq(), seqs[0]);
    check_versions(&mut history, &mut files, &seqs, 7);
}

#[test]
fn history_is_readable_when_no_chunk_can_be_mapped() {
    let (mut history, mut files) = (History::new(ALL_MAPPED), Files::default());
    let seqs = write_versions(&mut history, 1_000, 600);
    while let Some((token, op)) = history.poll_disk() {
        let outcome = match op {
            Op::Map { .. } => Err(DiskError::new("map", &std::io::ErrorKind::OutOfMemory.into())),
            op => files.run(op),
        };
        history.on_completed(token, outcome).unwrap();
    }
    assert_eq!(cached_and_mapped(history.records()), (0, 0));
    check_versions(&mut history, &mut files, &seqs, 7);
}

/// Reads `seqs` from a reopened history as a list of `range_keys` keys does. Returns the numbers of mappings and of
/// other reads. If `can_map` is false, every mapping fails.
fn count_list_reads(
    config: HistoryConfig,
    seqs: impl Iterator<Item = u64>,
    range_keys: u64,
    can_map: bool,
) -> [usize; 2] {
    let (mut files, rows, mark) = checkpointed();
    let mut history = History::open(config, rows, mark, Vec::new(), &mut files).unwrap();
    let mut counts = [0; 2];
    for seq in seqs.map(Seq) {
        while history.records().record(seq).is_err() {
            history.fetch(&CacheMiss::Listed(seq, range_keys));
            while let Some((token, op)) = history.poll_disk() {
                counts[usize::from(matches!(op, Op::Read { .. }))] += 1;
                let outcome = match op {
                    Op::Map { .. } if !can_map => {
                        Err(DiskError::new("map", &std::io::ErrorKind::OutOfMemory.into()))
                    }
                    op => files.run(op),
                };
                history.on_completed(token, outcome).unwrap();
            }
            assert!(counts[0] < 100, "the same chunk is mapped again and again");
        }
    }
    counts
}

#[test]
fn chunk_is_mapped_once_if_several_of_its_records_are_wanted() {
    let chunks = checkpointed().1.len();
    let scattered = || (0..4000).map(|n| 1 + n * 397 % 4000);
    assert_eq!(count_list_reads(ALL_MAPPED, scattered(), 4000, true), [chunks, 0]);
    assert_eq!(count_list_reads(ALL_MAPPED, 1..4, 3, true), [0, 1 + 3], "a table and three records");
    assert_eq!(count_list_reads(ALL_MAPPED, 1..20, 19, true), [1, 1 + 3]);
    assert_eq!(count_list_reads(ALL_MAPPED, scattered(), 4000, false)[0], chunks);
    // Beyond the budget, a chunk is mapped only to bring it into the page cache, and only if it can stay there.
    assert_eq!(count_list_reads(SMALL, scattered(), 4000, true)[0], chunks);
    assert_eq!(
        count_list_reads(HistoryConfig { memory_bytes: 1 << 20, ..SMALL }, scattered(), 4000, true)[0],
        0
    );
}

/// The budget for mappings has room in every round here, as it has when the kernel keeps reclaiming mapped pages.
#[test]
fn gets_and_lists_read_only_their_records_however_long_a_large_history_is_read() {
    let misses: [fn(Seq) -> CacheMiss; 3] =
        [CacheMiss::Record, |seq| CacheMiss::Listed(seq, 2), |seq| CacheMiss::Listed(seq, 4000)];
    for (memory_bytes, miss) in
        [200 << 10, 2 << 20].into_iter().flat_map(|bytes| misses.map(|miss| (bytes, miss)))
    {
        let (mut history, mut files) =
            (History::new(HistoryConfig { memory_bytes, ..ALL_MAPPED }), Files::default());
        write_versions(&mut history, 2_000, 600);
        drive(&mut history, &mut files);
        let firsts: Vec<Seq> = history.records().chunks().map(|info| info.first_seq).collect();
        let mut wanted_bytes = 0;
        for round in 0..20 {
            (0..100).for_each(|_| history.sweep(true));
            for seq in firsts.iter().map(|first| Seq(first.0 + round)) {
                history.fetch(&miss(seq));
                drive(&mut history, &mut files);
                wanted_bytes += history.records().record(seq).unwrap().unwrap().padded_len() as u64;
                assert_eq!(
                    history.read_bytes().get(ReadPurpose::of(&miss(seq))),
                    wanted_bytes,
                    "round {round}"
                );
            }
        }
    }
}

#[test]
fn bytes_of_a_load_are_counted_once_for_the_first_reader() {
    let (mut files, rows, mark) = checkpointed();
    let chunk = u64::from(rows[0].region);
    let run = (1 + run::READ_AHEAD_CHUNKS as u64) * chunk;
    for (miss, purpose, bytes) in [
        (CacheMiss::Table(Seq(1)), ReadPurpose::Get, RecordTable::tail_len(rows[0].records) as u64),
        (CacheMiss::Listed(Seq(1), 4000), ReadPurpose::List, chunk),
        (CacheMiss::Run(Seq(1)), ReadPurpose::Scan, run),
        (CacheMiss::Chunk(Seq(1)), ReadPurpose::Reclaim, chunk),
    ] {
        assert_eq!(ReadPurpose::of(&miss), purpose);
        for [first, second] in [[purpose, ReadPurpose::Hash], [ReadPurpose::Hash, purpose]] {
            let mut history = History::open(ALL_MAPPED, rows.clone(), mark, Vec::new(), &mut files).unwrap();
            history.fetch_for(first, &miss);
            history.fetch_for(second, &miss);
            drive(&mut history, &mut files);
            let mut expected = ReadBytes::default();
            expected.add(first, bytes as usize);
            assert_eq!(history.read_bytes(), expected, "{miss:?}");
        }
    }
}

#[test]
fn mapping_of_a_written_chunk_is_not_counted_as_a_read() {
    let mut history = History::new(ALL_MAPPED);
    write_versions(&mut history, 500, 600);
    drive(&mut history, &mut Files::default());
    assert_ne!(cached_and_mapped(history.records()).1, 0);
    assert_eq!(history.read_bytes(), ReadBytes::default());
}

/// The kernel can drop a mapped page and read it from a damaged disk at any time.
#[test]
fn record_that_changes_in_the_mapping_is_never_returned() {
    let (first, damaged) = (Seq(1), Seq(3));
    for miss in [CacheMiss::Record(damaged), CacheMiss::Run(first)] {
        let (mut history, mut files) = (History::new(ALL_MAPPED), Files::default());
        write_versions(&mut history, 500, 600);
        drive(&mut history, &mut files);
        assert!(history.records().record(damaged).is_ok());
        let slot = history.records.finished.find_by_seq_mut(first).unwrap();
        let file = files.0.get_mut(&slot.info.file()).unwrap();
        file[slot.extent(damaged).unwrap().0 + 300] ^= 1;
        slot.mapped = Some(Bytes::copy_from_slice(&file[..slot.info.region as usize]));

        assert_eq!(history.records().record(damaged), Err(CacheMiss::Record(damaged)));
        let run = history.records().run(first).unwrap().unwrap().through(damaged);
        let seqs: Vec<_> = run.map(|record| record.map(|record| record.seq())).collect();
        assert_eq!(seqs, [Ok(first), Ok(Seq(2)), Err(CacheMiss::Run(first))]);
        assert!(matches!(history.scan(first, damaged, 10), Err(CacheMiss::Corrupt(_))));
        history.fetch(&miss);
        let (token, op) = history.poll_disk().unwrap();
        assert!(history.on_completed(token, files.run(op)).unwrap_err().is_damage());
    }
}

#[test]
fn batch_returns_the_same_as_single_lookups() {
    let (mut history, mut files) = (History::new(SMALL), Files::default());
    write_versions(&mut history, 1_000, 600);
    drive(&mut history, &mut files);
    // These records are cold, mapped, cached, in the active chunk, or do not exist.
    let seqs: Vec<Seq> = (0..2_100).map(|n| Seq(n * 397 % 2_100)).collect();
    let records = history.records();
    for len in (0..20).chain([seqs.len()]) {
        let expected = seqs[..len].iter().map(|&seq| records.record(seq));
        assert!(records.batch(&seqs[..len]).eq(expected), "a batch of {len}");
    }
    let mapped = records.finished.iter().find(|slot| slot.bytes.is_none() && slot.mapped.is_some());
    let seq = mapped.unwrap().info.last_seq;
    let wire = records.record(seq).unwrap().unwrap().wire();
    assert_eq!(records.unverified_wire(seq, wire.len()), Some(wire));

    // A cached copy would hide damage to the mapping from the parts that are verified.
    let len = wire.len();
    history.records.cold.cache_record(seq, Bytes::new());
    assert_eq!(history.records().unverified_wire(seq, len), None);
}

/// Appends a put of `len` bytes as a revision of its own.
fn put_value(history: &mut History, len: usize) -> Seq {
    let (main, value) = (history.last_main().next(), vec![b'v'; len]);
    let change = Change::Put { value: &value, created: main, version: 1, lease: LeaseId::NONE };
    let key = b"/registry/secrets/shop/sh.helm.release.v1.web.v1";
    let seq = history.append(&NewRecord { main, sub: 0, prev: None, key, change });
    history.end_transaction();
    seq
}

/// Completes all writes without storing their data. The history must not map its chunks.
fn discard_writes(history: &mut History) {
    while let Some((token, _)) = history.poll_disk() {
        history.on_completed(token, Ok(Output::Done)).unwrap();
    }
}

/// The small writes between the values count as overhead too.
#[test]
fn no_value_from_4_kib_on_takes_more_than_a_tenth_above_its_size() {
    const CHECKPOINT_BYTES: usize = 128 << 10;
    let steps = std::iter::successors(Some(4096), |len| Some(len * 5 / 4)).take_while(|len| *len < 3 << 19);
    // Values around these sizes just fit in a chunk, or just miss it.
    let edges = (1..=5).flat_map(|count| [200, 0].map(|less| SMALL.chunk_bytes / count - less));
    for len in steps.chain(edges).chain([70_000, 100_000, 135_000, 3 << 19, 10 << 20]) {
        for (has_small_writes, pauses) in [(false, false), (true, false), (false, true), (true, true)] {
            let mut history = History::new(HistoryConfig { mapped_bytes: 0, ..SMALL });
            let count = ((1 << 20) / len).max(3);
            for n in 1..=count {
                if has_small_writes {
                    put_value(&mut history, 10);
                }
                put_value(&mut history, len);
                if pauses && n % CHECKPOINT_BYTES.div_ceil(len) == 0 {
                    history.begin_checkpoint();
                } else if pauses {
                    history.sync();
                }
                discard_writes(&mut history);
            }
            let factor = history.size() as f64 / (count * len) as f64;
            assert!(
                factor <= 1.1,
                "{len} bytes take {factor} times their size ({has_small_writes}, {pauses})"
            );
        }
    }
}

/// Each round crashes after more writes, and its replay packs them in another way than the lost process did.
#[test]
fn short_chunks_survive_crashes_and_their_headers_lead_from_one_to_the_next() {
    const LENS: [usize; 7] = [135_000, 10, 300_000, 5_000, 70_000, 140_000, 200_000];
    let len_of = |seq: Seq| LENS[seq.0 as usize % LENS.len()];
    let write = |history: &mut History, files: &mut Files| {
        let len = len_of(history.next_seq());
        if put_value(history, len).0.is_multiple_of(3) {
            history.sync();
        }
        drive(history, files);
    };
    let (mut history, mut files, mut rows) = (History::new(SMALL), Files::default(), Vec::new());
    for round in 0..20 {
        (0..=round % 4).for_each(|_| write(&mut history, &mut files));
        if round % 3 == 1 {
            // Reclaim finishes a chunk without beginning the next one.
            history.finish_active();
        }
        let mark = history.begin_checkpoint();
        rows.extend(history.take_finished().into_iter().map(|first| *history.chunk(first).unwrap()));
        drive(&mut history, &mut files);
        (0..round % 5).for_each(|_| write(&mut history, &mut files));
        history = History::open(SMALL, rows.clone(), mark, Vec::new(), &mut files).unwrap();
        history.remove_unreferenced_segments(&mut files).unwrap();
    }
    for seq in (1..history.next_seq().0).map(Seq) {
        let read = |history: &History| Ok(history.records().record(seq)?.unwrap().fields().value.len());
        assert_eq!(read_with_loads(&mut history, &mut files, read), len_of(seq));
    }
    let mut gaps = 0;
    for (info, next) in rows.iter().zip(&rows[1..]) {
        let bytes = &files.0[&info.file()][info.offset as usize..][..info.region as usize];
        verify_chunk(info, bytes).unwrap();
        let (reserved_bytes, ..) = chunk::parse_header(bytes).unwrap();
        assert!(next.offset == 0 || next.offset == info.offset + reserved_bytes as u64, "{info:?} {next:?}");
        gaps += usize::from(reserved_bytes > bytes.len());
    }
    assert!((1..=20).contains(&gaps), "{gaps} gaps, but each needs a checkpoint");
}

#[test]
fn blocks_of_a_checkpoint_are_never_written_again() {
    let (mut history, mut files) = (History::new(SMALL), Files::default());
    let mut durable_end = (0, 0);
    for n in 0..60 {
        put_value(&mut history, [100, 3_000, 135_000, 100, 9_000][n % 5]);
        let mark = (n % 7 == 0).then(|| history.begin_checkpoint());
        if mark.is_none() {
            history.sync();
        }
        while let Some((token, op)) = history.poll_disk() {
            if let Op::Write { file: FileName::History(segment), offset, .. } = op {
                assert!((segment, offset) >= durable_end, "{op} is below {durable_end:?}");
            }
            history.on_completed(token, files.run(op)).unwrap();
        }
        assert!(history.is_stable() && !history.has_unwritten_records());
        durable_end = mark.map_or(durable_end, |mark| (mark.segment, mark.offset + u64::from(mark.written)));
    }
}

#[test]
fn short_chunk_counts_with_its_whole_buffer_which_is_then_reused() {
    let config = HistoryConfig { cache_bytes: 4 * SMALL.chunk_bytes, mapped_bytes: 0, ..SMALL };
    let mut history = History::new(config);
    for _ in 0..11 {
        put_value(&mut history, 135_000);
    }
    assert_eq!(history.unwritten_bytes(), 10 * config.chunk_bytes);
    discard_writes(&mut history);
    assert_eq!((history.unwritten_bytes(), cached_and_mapped(history.records()).0), (0, 4));
    assert_eq!(history.buffer_pool.take().capacity(), config.chunk_bytes);
}

/// Stored chunks may have any amount of padding before their table.
#[test]
fn padded_chunk_shrinks_when_it_is_rewritten() {
    let (mut history, mut files) = (History::new(SMALL), Files::default());
    let first = put_value(&mut history, 135_000);
    put_value(&mut history, 135_000);
    drive(&mut history, &mut files);
    let short = *history.chunk(first).unwrap();
    let file = files.0.get_mut(&short.file()).unwrap();
    let table = file.split_off(short.region as usize - RecordTable::tail_len(1));
    file.resize(SMALL.chunk_bytes - table.len(), 0);
    file.extend(table);
    let padded = ChunkInfo { region: SMALL.chunk_bytes as u32, ..short };
    let mark =
        HistoryMark { last_seq: 1, last_main: 2, offset: padded.region.into(), ..HistoryMark::default() };
    let mut history = History::open(SMALL, vec![padded], mark, Vec::new(), &mut files).unwrap();
    let reader = read_with_loads(&mut history, &mut files, |history| history.chunk_reader(first));
    let mut packed = PackedChunk::new(first, padded.first_main);
    packed.push(&reader.record().unwrap().unwrap());
    history.replace(first, first, packed);
    assert_eq!(history.size(), u64::from(short.region));
}
