//! Counts the bytes of the WAL, which must follow the size of the store.

use engine::replica::Config;
use engine::types::Member;
use raft::MemberId;

use super::cluster::TestCluster;
use super::*;

/// The target size of a small store's WAL.
const TARGET_BYTES: u64 = 256 << 10;

/// The number of lone writes that fill [`TARGET_BYTES`].
const TARGET_WRITES: u64 = TARGET_BYTES / 4096;

/// Divides the server's sizes by 64.
fn configure(config: &mut Config) {
    config.wal_target_bytes_min = TARGET_BYTES;
    config.checkpoint_log_bytes = 4 * TARGET_BYTES;
    config.wal.block_bytes_max = 4 << 10;
    config.wal.entry_bytes_max = 32 << 10;
    config.wal.segment_bytes_first = TARGET_BYTES / 4;
    config.wal.segment_bytes = TARGET_BYTES;
    config.wal.preallocated_bytes_min = TARGET_BYTES / 2;
    config.reserve_bytes = 0;
    config.history.segment_bytes = 1 << 20;
    config.history.chunk_bytes = 64 << 10;
}

/// Adds about `bytes` to the history.
fn write_history(node: &mut Node, client: usize, bytes: u64) {
    let request = put("large", &"v".repeat(30_000));
    for _ in 0..bytes / 30_000 {
        node.call::<pb::PutResponse>(client, PUT, &request).unwrap();
    }
}

/// Makes `count` small writes, one at a time, and returns the largest size that the WAL had.
fn write_alone(node: &mut Node, client: usize, count: u64) -> u64 {
    let write = |_| {
        node.call::<pb::PutResponse>(client, PUT, &put("key", "value")).unwrap();
        node.wal_bytes()
    };
    (0..count).map(write).max().unwrap()
}

/// Compacts at the current revision, and lets `seconds` pass.
fn compact(node: &mut Node, client: usize, seconds: u64) {
    let revision = node.replica.store().published_revision().0;
    let request = pb::CompactionRequest { revision, physical: false };
    node.call::<pb::CompactionResponse>(client, COMPACT, &request).unwrap();
    for _ in 0..10 * seconds {
        node.advance_time(Duration::from_millis(100));
        node.run_until_idle();
    }
}

/// Regression test: a store of 4 MB had 509 MiB of WAL.
#[test]
fn wal_of_lone_writes_follows_the_size_of_the_store_and_reuses_its_files() {
    for (history_bytes, factor) in [(0, 1), (6 * TARGET_BYTES, 3)] {
        let mut node = Node::with(configure);
        let client = node.connect(WINDOW);
        write_history(&mut node, client, history_bytes);
        let at_first = write_alone(&mut node, client, 10 * TARGET_WRITES);
        node.zeroed_bytes = 0;
        let peak = write_alone(&mut node, client, 10 * TARGET_WRITES).max(at_first);
        let expected = factor * TARGET_BYTES..factor * TARGET_BYTES * 5 / 2;
        assert!(expected.contains(&peak), "{peak} bytes of WAL for {history_bytes} bytes of history");
        assert!(node.zeroed_bytes <= TARGET_BYTES, "{} bytes were filled with zeroes", node.zeroed_bytes);
    }
}

#[test]
fn wal_shrinks_only_if_the_store_stays_small_after_a_compaction() {
    let mut node = Node::with(configure);
    let client = node.connect(WINDOW);
    write_history(&mut node, client, 24 * TARGET_BYTES);
    let busy_bytes = node.wal_bytes();
    assert!(busy_bytes > 6 * TARGET_BYTES, "{busy_bytes}");
    compact(&mut node, client, 5);
    assert!(node.wal_bytes() >= busy_bytes - TARGET_BYTES, "{} of {busy_bytes}", node.wal_bytes());
    write_alone(&mut node, client, 1);
    compact(&mut node, client, 10);
    assert!(node.wal_bytes() <= 4 * TARGET_BYTES, "{} of {busy_bytes}", node.wal_bytes());
}

#[test]
fn follower_that_misses_several_checkpoints_catches_up_from_the_wal() {
    const KEPT_ENTRIES: u64 = 3 * TARGET_WRITES;
    let member = |id| {
        Node::with(move |config| {
            *config = Config::new(7, MemberId(id), id);
            configure(config);
            config.initial_members =
                (1..=3).map(|id| Member { id: MemberId(id), ..Member::default() }).collect();
            config.raft.election_ticks /= if id == 1 { 2 } else { 1 };
            config.raft.kept_entries_max = KEPT_ENTRIES;
            config.raft.memory_bytes = 0;
        })
    };
    let mut cluster = TestCluster::new((1..=3).map(member).collect());
    cluster.run_for(Duration::from_secs(2));
    let (client, follower_client) = (cluster.connect(0), cluster.connect(2));
    for unreachable_member in [None, Some(MemberId(3))] {
        cluster.unreachable_member = unreachable_member;
        cluster.run_for(Duration::from_secs(3));
        for _ in 0..KEPT_ENTRIES {
            cluster.call::<pb::PutResponse>(0, client, PUT, &put("key", "value")).unwrap();
        }
    }
    assert!(cluster.nodes[0].replica.raft().first_index().0 > TARGET_WRITES, "the log was not compacted");
    cluster.unreachable_member = None;
    cluster.run_for(Duration::from_secs(3));
    // The installation of a snapshot would have disconnected this client.
    cluster.call::<pb::PutResponse>(2, follower_client, PUT, &put("key", "value")).unwrap();
}
