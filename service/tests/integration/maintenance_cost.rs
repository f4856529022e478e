//! Counts the background work that would raise the tail latency of a member if it grew.

use super::*;

/// Writes the keys with the `numbers`, a hundred in each transaction.
fn write_keys(node: &mut Node, client: usize, numbers: impl Iterator<Item = u32>) {
    let puts = numbers.map(|number| request_op::Request::RequestPut(put(&format!("k{number:06}"), "value")));
    let ops = Vec::from_iter(puts.map(|put| pb::RequestOp { request: Some(put) }));
    for ops in ops.chunks(100) {
        let request = pb::TxnRequest { success: ops.to_vec(), ..Default::default() };
        node.call::<pb::TxnResponse>(client, TXN, &request).unwrap();
    }
}

/// Lets the member finish its background work, but not become idle.
fn settle(node: &mut Node) {
    for _ in 0..10 {
        node.advance_time(Duration::from_millis(100));
        node.run_until_idle();
    }
}

/// Compacts at the current revision, and returns the units of work for its hash and its reclaim.
fn compact(node: &mut Node, client: usize) -> u64 {
    settle(node);
    node.replica.scheduler().take_work(Class::Maintenance);
    let revision = node.replica.store().published_revision();
    let request = pb::CompactionRequest { revision: revision.0, physical: false };
    node.call::<pb::CompactionResponse>(client, COMPACT, &request).unwrap();
    settle(node);
    assert!(node.replica.integrity().compaction_hash(revision.0).is_some());
    assert!(node.replica.store().reclaim_state().is_done(revision));
    node.replica.scheduler().take_work(Class::Maintenance)
}

/// Regression test: every compaction visited the whole index to hash it.
#[test]
fn work_of_a_compaction_follows_the_changes_and_not_the_size_of_the_store() {
    let [small, large] = [4_000, 40_000].map(|keys| {
        let mut node = Node::new();
        let client = node.connect(WINDOW);
        write_keys(&mut node, client, 0..keys);
        compact(&mut node, client);
        write_keys(&mut node, client, (0..100).map(|number| number * (keys / 100)));
        compact(&mut node, client)
    });
    assert!(large < small * 5 / 4, "{large} units with ten times the keys, against {small}");
}

/// Regression test: new segments were still being filled after three checkpoints.
#[test]
fn wal_fills_no_more_files_with_zeroes_once_it_has_recycled_a_segment() {
    // These are the server's sizes divided by 256. Each put takes a block of its own, as at a moderate rate.
    const SEGMENT_BYTES: u64 = 256 << 10;
    let mut node = Node::with(|config| {
        config.checkpoint_log_bytes = SEGMENT_BYTES;
        config.reserve_bytes = 0;
        config.wal.block_bytes_max = 4 << 10;
        config.wal.entry_bytes_max = 4 << 10;
        config.wal.segment_bytes_first = SEGMENT_BYTES / 16;
        config.wal.segment_bytes = SEGMENT_BYTES;
        config.wal.preallocated_bytes_min = SEGMENT_BYTES / 8;
    });
    let client = node.connect(WINDOW);
    let mut write_segments = |count| {
        for _ in 0..count * SEGMENT_BYTES / 4096 {
            node.call::<pb::PutResponse>(client, PUT, &put("key", &"v".repeat(400))).unwrap();
        }
        std::mem::take(&mut node.zeroed_bytes)
    };
    let (at_first, later) = (write_segments(10), write_segments(50));
    assert!(at_first <= 9 * SEGMENT_BYTES && later == 0, "{at_first} bytes at first, and {later} later");
}
