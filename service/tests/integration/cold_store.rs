//! Counts the disk reads of routine operations on a store that is not in memory, so that their cost cannot come
//! to depend on its size.

use std::time::Duration;

use net::pb::etcdserverpb as pb;
use storage::disk::Owner;

use crate::node::Node;
use crate::{COMPACT, PUT, RANGE, WINDOW, fill, no_cache, put, range, revision};

const VALUE_BYTES: usize = 4096;
const CHUNK_BYTES: usize = 32 << 10;
const KEY_COUNTS: [usize; 2] = [500, 2000];

fn configure(config: &mut engine::replica::Config) {
    no_cache(config);
    // A restart must have nothing to replay, however small the store is.
    config.checkpoint_idle_percent = 0;
    config.history.chunk_bytes = CHUNK_BYTES;
}

/// Lets time pass until reclaim and the checkpoint that follows it have finished.
fn finish_maintenance(node: &mut Node) {
    for _ in 0..200 {
        node.advance_time(Duration::from_millis(100));
        node.run_until_idle();
    }
}

/// Returns a restarted member with `keys` keys, and a client of it. The member has read nothing yet.
pub(crate) fn cold_member(keys: usize, value_bytes: usize) -> (Node, usize) {
    let mut node = Node::with(configure);
    let client = node.connect(WINDOW);
    fill(&mut node, client, keys, value_bytes);
    finish_maintenance(&mut node);
    let mut node = node.restart(configure);
    let client = node.connect(WINDOW);
    node.open_connection_window(client);
    (node, client)
}

fn take_read_bytes(node: &mut Node) -> usize {
    node.history_reads.drain(..).sum()
}

#[test]
fn keys_only_list_reads_no_record() {
    use pb::range_request::{SortOrder, SortTarget};
    for keys in KEY_COUNTS {
        let (mut node, client) = cold_member(keys, VALUE_BYTES);
        let all = pb::RangeRequest { keys_only: true, ..range("k", "l") };
        let (sort_order, sort_target) = (SortOrder::Descend as i32, SortTarget::Mod as i32);
        for (request, count) in [
            (pb::RangeRequest { sort_order, sort_target, ..all.clone() }, keys),
            (pb::RangeRequest { limit: 100, ..all.clone() }, 100),
            (pb::RangeRequest { keys_only: true, ..crate::get("k000007") }, 1),
            (all, keys),
        ] {
            let response: pb::RangeResponse = node.call(client, RANGE, &request).unwrap();
            assert_eq!((response.kvs.len(), take_read_bytes(&mut node)), (count, 0), "{request:?}");
        }
    }
}

#[test]
fn compaction_after_one_put_reads_the_same_in_a_store_of_any_size() {
    for keys in KEY_COUNTS {
        let (mut node, client) = cold_member(keys, VALUE_BYTES);
        let mut put_and_compact = || {
            let response: pb::PutResponse = node.call(client, PUT, &put("k000007", "new")).unwrap();
            let request = pb::CompactionRequest { revision: revision(&response.header), physical: false };
            node.call::<pb::CompactionResponse>(client, COMPACT, &request).unwrap();
            finish_maintenance(&mut node);
            take_read_bytes(&mut node)
        };
        // The first compaction makes reclaim scan everything that was written before it.
        let (first, second) = (put_and_compact(), put_and_compact());
        assert!(first < keys * VALUE_BYTES * 5 / 4, "{first} bytes for {keys} keys");
        assert!(second <= 2 * CHUNK_BYTES, "{second} bytes for {keys} keys");
    }
}

#[test]
fn list_and_snapshot_read_each_value_once() {
    let keys = KEY_COUNTS[0];
    let (mut node, client) = cold_member(keys, VALUE_BYTES);
    let response: pb::RangeResponse = node.call(client, RANGE, &range("k", "l")).unwrap();
    assert_eq!(response.kvs.len(), keys);
    assert!(take_read_bytes(&mut node) < keys * VALUE_BYTES * 6 / 5);

    let stream = node.send(client, "/etcdserverpb.Maintenance/Snapshot", &pb::SnapshotRequest {});
    node.run_until_idle();
    assert!(node.messages::<pb::SnapshotResponse>(client, stream).len() > 10);
    assert!(take_read_bytes(&mut node) < keys * VALUE_BYTES * 6 / 5);
}

/// Returns a restarted member that can map its whole history, and a client of it. The keys have been written
/// `versions` times in a scattered order, and every hundredth has the prefix `k0`.
fn scattered_member(keys: usize, versions: usize) -> (Node, usize) {
    let mut node = Node::with(configure);
    let (client, value) = (node.connect(WINDOW), "v".repeat(VALUE_BYTES / 8));
    for n in (0..keys * versions).map(|n| n * 397 % keys) {
        node.send(client, PUT, &put(&format!("k{}/{n:06}", (n % 100).min(1)), &value));
        node.run_until_idle();
    }
    finish_maintenance(&mut node);
    let mut node = node.restart(|config| {
        configure(config);
        config.history.mapped_bytes = 1 << 30;
    });
    let client = node.connect(WINDOW);
    node.open_connection_window(client);
    (node, client)
}

#[test]
fn list_of_a_small_prefix_reads_records_and_list_of_everything_reads_chunks() {
    for (keys, on_frontend) in KEY_COUNTS.into_iter().flat_map(|keys| [(keys, false), (keys, true)]) {
        crate::node::ON_FRONTEND.set(on_frontend);
        let (mut node, client) = scattered_member(keys, 1);
        let chunks = node.replica.store().history().records().chunks().count();
        let response: pb::RangeResponse = node.call(client, RANGE, &range("k0", "k1")).unwrap();
        assert_eq!(response.kvs.len(), keys / 100);
        let read = take_read_bytes(&mut node);
        assert!((1..chunks * CHUNK_BYTES / 10).contains(&read), "{read} bytes of {chunks} chunks");

        let mut page = pb::RangeRequest { limit: 50, ..range("k", "l") };
        for _ in 0..keys / 50 {
            let response: pb::RangeResponse = node.call(client, RANGE, &page).unwrap();
            page.key = [&response.kvs[49].key[..], b"\0"].concat().into();
        }
        assert_eq!(node.history_reads, vec![CHUNK_BYTES; chunks]);
    }
}

#[test]
fn stream_and_list_at_an_old_revision_read_each_chunk_once() {
    let keys = KEY_COUNTS[0];
    let old = pb::RangeRequest { revision: keys as i64 + 1, ..range("k", "l") };
    for (method, request, versions) in [("/etcdserverpb.KV/RangeStream", range("k", "l"), 1), (RANGE, old, 2)]
    {
        let (mut node, client) = scattered_member(keys, versions);
        let chunks = node.replica.store().history().records().chunks().count();
        let stream = node.send(client, method, &request);
        node.run_until_idle();
        assert_eq!(node.stream(client, stream).status, Some(0));
        // The old revision is looked up in the table of one chunk.
        assert!(node.history_reads.len() <= chunks + 1, "{:?} for {chunks} chunks", node.history_reads);
    }
}

#[test]
fn watch_loads_dozens_of_previous_values_at_once() {
    const EVENTS: usize = 200;
    let (mut node, client) = cold_member(KEY_COUNTS[0], VALUE_BYTES);
    let stream = node.open_stream(client, "/etcdserverpb.Watch/Watch", &[]);
    let (key, range_end) = ("k".into(), "l".into());
    let create = pb::WatchCreateRequest { key, range_end, prev_kv: true, ..Default::default() };
    let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
    node.send_message(client, stream, &pb::WatchRequest { request_union });
    node.run_until_idle();
    node.block_disk_ops(Some(Owner::History));
    fill(&mut node, client, EVENTS, 1);
    // Each round completes the reads that are in flight, and so stands for one wait for the disk.
    let (mut rounds, mut events) = (0, Vec::new());
    while events.len() < EVENTS {
        node.block_disk_ops(Some(Owner::History));
        node.run_until_idle();
        let responses = node.messages::<pb::WatchResponse>(client, stream);
        events.extend(responses.into_iter().flat_map(|response| response.events));
        rounds += 1;
        assert!(rounds <= EVENTS / 10, "only {} events after {rounds} rounds", events.len());
    }
    assert!(events.iter().all(|event| event.prev_kv.as_ref().unwrap().value.len() == VALUE_BYTES));
    assert!(take_read_bytes(&mut node) < EVENTS * VALUE_BYTES * 3 / 2);
}

/// Regression test: ten clients that listed 1 MiB values made every event-loop iteration take 100 ms.
#[test]
fn prefetch_of_large_records_is_limited_in_bytes() {
    let (mut node, client) = cold_member(40, 100 << 10);
    node.send(client, RANGE, &range("k", "l"));
    // The first round reads the record tables, and the second one the records.
    for _ in 0..2 {
        node.block_disk_ops(Some(Owner::History));
        node.run_until_idle();
    }
    let read = take_read_bytes(&mut node);
    assert!((200 << 10..=256 << 10).contains(&read), "{read} bytes");
}

/// Regression test: the hash parts of a store that had none took it over its quota, without any write.
#[test]
fn hash_parts_do_not_take_the_last_eighth_of_the_quota() {
    let mut node = Node::with(|config| config.history.chunk_bytes = CHUNK_BYTES);
    let client = node.connect(WINDOW);
    fill(&mut node, client, 5000, 1);
    let size = node.replica.store().db_size();
    let mut node = node.restart(|config| {
        config.history.chunk_bytes = CHUNK_BYTES;
        config.quota_bytes = Some(size * 17 / 16);
    });
    finish_maintenance(&mut node);
    assert!(
        node.replica.store().db_size() < size * 33 / 32,
        "{size} bytes became {}",
        node.replica.store().db_size()
    );
}

/// Regression test: the hash read a record for each key that had changed since the compaction revision, one at a
/// time. Under steady writes it fell ever further behind, and reclaim waited for it.
#[test]
fn hash_reads_nothing_for_the_keys_that_have_changed_since_its_revision() {
    let keys = KEY_COUNTS[0];
    let (mut node, client) = cold_member(keys, VALUE_BYTES);
    let request = pb::CompactionRequest { revision: keys as i64, physical: false };
    node.call::<pb::CompactionResponse>(client, COMPACT, &request).unwrap();
    fill(&mut node, client, keys, VALUE_BYTES);
    finish_maintenance(&mut node);
    let mut node = node.restart(configure);
    let (client, request) = (node.connect(WINDOW), pb::HashKvRequest { revision: keys as i64 + 1 });
    node.call::<pb::HashKvResponse>(client, "/etcdserverpb.Maintenance/HashKV", &request).unwrap();
    let read = take_read_bytes(&mut node);
    assert!(read < CHUNK_BYTES, "{read} bytes");
}

#[test]
fn cold_reads_of_one_client_do_not_fill_the_queue_of_the_disk() {
    for on_frontend in [false, true] {
        crate::node::ON_FRONTEND.set(on_frontend);
        let (mut node, busy) = cold_member(500, 100);
        let other = node.connect_from(service::ConnKind::Grpc, WINDOW, Some(([192, 0, 2, 1], 5000).into()));
        node.block_disk_ops(Some(Owner::History));
        let flood: Vec<u32> =
            (0..400).map(|n| node.send(busy, RANGE, &crate::get(&format!("k{n:06}")))).collect();
        node.run_until_idle();
        let get = node.send(other, RANGE, &crate::get("k000450"));
        node.run_until_idle();
        node.block_disk_ops(None);
        let succeeded =
            |node: &mut Node| flood.iter().filter(|&&id| node.stream(busy, id).status == Some(0)).count();
        while node.stream(other, get).status.is_none() {
            assert!(node.run_once(), "the get is stuck");
        }
        assert!(succeeded(&mut node) < flood.len() / 2, "{} gets went first", succeeded(&mut node));
        node.run_until_idle();
        assert_eq!(succeeded(&mut node), flood.len());
    }
}
