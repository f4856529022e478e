//! The MVCC store: the index and the history separately, and commands applied to both.
//!
//! The store holds 100,000 Kubernetes-style keys in real pager memory. Nothing is written to a disk.

use std::collections::BTreeSet;
use std::hint::black_box;

use bytes::Bytes;
use criterion::{Criterion, Throughput};
use engine::apply::ApplyTask;
use engine::auth::Principal;
use engine::command::{self, RequestId};
use engine::mvcc::history::record::{Change, NewRecord};
use engine::mvcc::history::{History, HistoryConfig};
use engine::mvcc::index::{Index, Root};
use engine::mvcc::range::Progress;
use engine::mvcc::{Reclaim, Store, StoreState};
use engine::request::{KeyRange, Put, RangeEnd, Write};
use engine::types::{LeaseId, Seq};
use storage::disk::Output;
use storage::disk::mem::MemDisk;
use storage::pager::{self, Limits, Writer};
use storage::sched::Budget;

const KEYS: u64 = 100_000;
const BATCH: u64 = 100;
const VALUE: &[u8] = &[b'v'; 256];

/// The limit on the history's memory. A server also has such a limit.
const RESIDENT_BYTES: usize = 8 << 20;

fn key(n: u64) -> Vec<u8> {
    let n = (n % KEYS).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    format!("/registry/pods/ns-{:03}/pod-{n:016x}", n % 500).into_bytes()
}

fn empty_history() -> History {
    History::new(HistoryConfig { cache_bytes: RESIDENT_BYTES, mapped_bytes: 0, ..HistoryConfig::default() })
}

fn empty() -> Store<Writer> {
    let limits = Limits { page_count_max: 1 << 20, frame_count_max: 1 << 18, readers_max: 4 };
    let pages =
        pager::open(&mut MemDisk::new(), None, limits).expect("an empty in-memory index opens").writer;
    let history = empty_history();
    let index = Index::new(pages, Root::EMPTY);
    Store::new(index, history, StoreState::INITIAL, BTreeSet::new(), Reclaim::default())
}

/// Encodes the Raft entries that put [`BATCH`] keys, starting at key number `first`.
fn puts(first: u64) -> Vec<Bytes> {
    let encoded = |n| {
        let (key, mut entry) = (key(n), Vec::new());
        let put = Put { key: &key, value: VALUE, ..Put::default() };
        command::encode(&mut entry, RequestId(n), Principal::Anonymous, &Write::Put(put));
        Bytes::from(entry)
    };
    (first..first + BATCH).map(encoded).collect()
}

/// Applies `entries` and publishes them as one batch.
fn apply(store: &mut Store<Writer>, entries: &[Bytes]) {
    for entry in entries {
        let mut task = ApplyTask::new(entry.clone()).expect("the command was just encoded");
        let mut budget = Budget::SLICE;
        let progress = task.advance(store, &mut budget).expect("all data is in memory");
        assert!(matches!(progress, Progress::Done(Ok(_))), "{progress:?}");
    }
    let (root, _) = store.publish().expect("all data is in memory");
    store.pages_mut().publish(root.page, [0; pager::TAG_WORDS]);
    drain(store.history_mut());
}

/// Completes the history's pending disk writes without performing them.
fn drain(history: &mut History) {
    while let Some((token, _)) = history.poll_disk() {
        history.on_completed(token, Ok(Output::Done)).expect("the history accepts a successful write");
    }
}

fn filled() -> Store<Writer> {
    let mut store = empty();
    for first in (0..KEYS).step_by(BATCH as usize) {
        apply(&mut store, &puts(first));
    }
    store
}

/// Measures decoding, applying and publishing 100 puts of 256 bytes to existing keys. The reported throughput
/// is in puts.
pub(crate) fn apply_puts(c: &mut Criterion) {
    let mut store = filled();
    let batches: Vec<Vec<Bytes>> = (0..KEYS / BATCH).map(|n| puts(n * BATCH)).collect();
    let mut next = batches.iter().cycle();
    let mut group = c.benchmark_group("mvcc/apply");
    group.throughput(Throughput::Elements(BATCH));
    group.bench_function("100 puts", |b| {
        b.iter(|| apply(&mut store, next.next().expect("the iterator cycles forever")))
    });
    group.finish();
}

/// Measures the B+tree index: a lookup of one key, a scan of 1,000 keys, and updates in batches of 100.
pub(crate) fn index(c: &mut Criterion) {
    let store = filled();
    let keys: Vec<_> = (0..KEYS).map(key).collect();
    let mut at = (0..KEYS as usize).cycle();
    let mut pick = || &keys[at.next().expect("the iterator cycles forever")];
    let view = store.view().index;
    c.bench_function("mvcc/index get", |b| b.iter(|| black_box(view.get(pick()))));
    let mut group = c.benchmark_group("mvcc/index scan");
    group.throughput(Throughput::Elements(1000));
    group.bench_function("1000 keys", |b| {
        b.iter(|| {
            let mut scan = view.scan(KeyRange { key: pick(), end: RangeEnd::Unbounded });
            for _ in 0..1000 {
                black_box(scan.next()).expect("all data is in memory");
            }
        })
    });
    group.finish();

    let entry = view.get(&keys[0]).expect("all data is in memory").expect("the key was put");
    let mut store = store;
    let limits = Limits { page_count_max: 1 << 20, frame_count_max: 1 << 18, readers_max: 4 };
    let pages =
        pager::open(&mut MemDisk::new(), None, limits).expect("an empty in-memory index opens").writer;
    let mut index = Index::new(pages, Root::EMPTY);
    drain(store.history_mut());
    let mut put = |count: usize| {
        for _ in 0..count {
            index.put(pick(), &entry).expect("all data is in memory");
        }
        let root = index.root();
        index.pages_mut().publish(root.page, [0; pager::TAG_WORDS]);
    };
    (0..KEYS / BATCH).for_each(|_| put(BATCH as usize));
    let mut group = c.benchmark_group("mvcc/index put");
    group.throughput(Throughput::Elements(BATCH));
    group.bench_function("100 entries", |b| b.iter(|| put(BATCH as usize)));
    group.finish();
}

/// Measures the history: appending a record as its own transaction, and looking up a record that is in
/// memory.
pub(crate) fn history(c: &mut Criterion) {
    let mut history = empty_history();
    let key = key(7);
    let mut append = || {
        let main = history.last_main().next();
        let change = Change::Put { value: VALUE, created: main, version: 1, lease: LeaseId::NONE };
        let seq = history.append(&NewRecord { main, sub: 0, prev: None, key: &key, change });
        history.end_transaction();
        drain(&mut history);
        seq
    };
    c.bench_function("mvcc/history append", |b| b.iter(&mut append));
    let newest = (0..10_000).map(|_| append()).last().expect("the range is not empty");
    let mut back = (0..1000).cycle();
    c.bench_function("mvcc/history get", |b| {
        b.iter(|| {
            let seq = Seq(newest.0 - back.next().expect("the iterator cycles forever"));
            black_box(history.records().record(seq).expect("the newest records are in memory"));
        })
    });
}
