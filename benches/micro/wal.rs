//! WAL group commit: entries of 300 bytes are packed into blocks, on a disk that completes every write
//! immediately.

use bytes::Bytes;
use criterion::{BatchSize, Criterion, Throughput};
use engine::types::MemberId;
use storage::disk::Output;
use storage::disk::mem::MemDisk;
use storage::wal::recover::Voters;
use storage::wal::{Config, Entry, EntryId, Identity, Writer, open, recover};

const IDENTITY: Identity = Identity { cluster: 1, member: MemberId(2) };

/// The nonce with which the WAL is opened. A server uses a random number, but the benchmark needs none.
const NONCE: u64 = 1 << 40;

/// Returns a writer for an empty WAL in memory.
fn writer() -> Writer {
    let mut disk = MemDisk::new();
    let config = Config { preallocated_bytes_min: 4 << 20, ..Config::default() };
    let fresh = recover(&mut disk, IDENTITY, EntryId::default(), Voters::Single)
        .expect("an empty disk can be recovered");
    open(&mut disk, &fresh, config, NONCE).expect("an in-memory disk does not fail")
}

/// Encodes `entries` into checksummed blocks and completes their writes without performing them.
fn push(writer: &mut Writer, position: u64, entries: &[Entry]) {
    writer.push_entries(position, entries);
    // No further entries will arrive, so the writer must not wait for a larger batch.
    let no_new_proposals = true;
    while let Some((token, _)) = writer.poll(no_new_proposals) {
        writer.on_completed(token, Ok(Output::Done)).expect("the writer accepts a successful write");
    }
    assert_eq!(writer.durable(), position);
}

/// Measures batches of 1 and 100 entries. The time is per batch, and the reported throughput is in entries.
pub(crate) fn group_commit(c: &mut Criterion) {
    let mut group = c.benchmark_group("wal");
    for count in [1_u64, 100] {
        let data = Bytes::from(vec![b'e'; 300]);
        let entries: Vec<Entry> =
            (1..=count).map(|index| Entry { term: 1, index, kind: 0, data: data.clone() }).collect();
        group.throughput(Throughput::Elements(count));
        group.bench_function(format!("{count} entries of 300 bytes"), |b| {
            b.iter_batched_ref(writer, |writer| push(writer, 1, &entries), BatchSize::PerIteration)
        });
    }
    group.finish();
}
