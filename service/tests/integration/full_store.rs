//! Tests of the calls that can read the whole store: `Hash`, `HashKV`, `Snapshot` and `RangeStream`.

use net::pb::etcdserverpb as pb;
use prost::Message;

use super::node::Node;
use super::{COMPACT, DELETE, PUT, WINDOW, failure, get, put, range, revision};

const HASH: &str = "/etcdserverpb.Maintenance/Hash";
const HASH_KV: &str = "/etcdserverpb.Maintenance/HashKV";
const RANGE_STREAM: &str = "/etcdserverpb.KV/RangeStream";
const SNAPSHOT: &str = "/etcdserverpb.Maintenance/Snapshot";

fn fill_store(node: &mut Node, client: usize) {
    for n in 0..600 {
        let value = "v".repeat(1000);
        let _: pb::PutResponse = node.call(client, PUT, &put(&format!("key{}", n % 200), &value)).unwrap();
    }
}

/// Decodes the messages of a call that must have succeeded.
fn all_messages<M: Message + Default>(node: &mut Node, client: usize, stream: u32) -> Vec<M> {
    let messages = node.messages(client, stream);
    let response = node.stream(client, stream);
    assert_eq!((response.status, response.body.len()), (Some(0), 0), "{}", response.message);
    messages
}

#[test]
pub(crate) fn hash_kv_handles_current_past_and_compacted_revisions() {
    let mut node = Node::new();
    let client = node.connect(WINDOW);
    let hash = |node: &mut Node, revision| {
        node.call::<pb::HashKvResponse>(client, HASH_KV, &pb::HashKvRequest { revision })
    };
    let empty = hash(&mut node, 0).unwrap();
    assert_eq!(revision(&empty.header), 1);
    assert_eq!((empty.hash, empty.compact_revision, empty.hash_revision), (1_084_519_789, -1, 1));
    fill_store(&mut node, client);
    let then = hash(&mut node, 300).unwrap();
    assert_eq!((revision(&then.header), then.compact_revision, then.hash_revision), (601, -1, 300));
    assert_eq!(
        hash(&mut node, 602),
        Err(failure(11, "etcdserver: mvcc: required revision is a future revision"))
    );
    let compact = pb::CompactionRequest { revision: 300, physical: false };
    let _: pb::CompactionResponse = node.call(client, COMPACT, &compact).unwrap();
    // The hash that the compaction recorded equals the hash of that revision before the compaction.
    let kept = hash(&mut node, 300).unwrap();
    assert_eq!((kept.hash, kept.compact_revision, kept.hash_revision), (then.hash, -1, 300));
    assert_eq!(
        hash(&mut node, 299),
        Err(failure(11, "etcdserver: mvcc: required revision has been compacted"))
    );
    let now = hash(&mut node, 0).unwrap();
    assert_eq!((now.compact_revision, now.hash_revision), (300, 601));
}

#[test]
fn hash_tells_stores_apart_that_differ_only_in_a_value() {
    let [first, same, other] = ["1", "1", "2"].map(|value| {
        let mut node = Node::new();
        let client = node.connect(WINDOW);
        let _: pb::PutResponse = node.call(client, PUT, &put("key", value)).unwrap();
        node.call::<pb::HashResponse>(client, HASH, &pb::HashRequest {}).unwrap().hash
    });
    assert_eq!(first, same);
    assert_ne!(first, other);
}

#[test]
pub(crate) fn snapshot_is_streamed_in_chunks_followed_by_a_digest() {
    let mut node = Node::new();
    let client = node.connect(WINDOW);
    fill_store(&mut node, client);
    let stream = node.send(client, SNAPSHOT, &pb::SnapshotRequest {});
    // A concurrent write is not blocked by the snapshot and does not appear in it.
    let _: pb::PutResponse = node.call(client, PUT, &put("later", "")).unwrap();
    node.run_until_idle();
    let messages = all_messages::<pb::SnapshotResponse>(&mut node, client, stream);
    let (last, chunks) = messages.split_last().unwrap();
    let image: Vec<u8> = chunks.iter().flat_map(|chunk| chunk.blob.to_vec()).collect();
    assert!(image.len() > 600_000 && image.len().is_multiple_of(4096));
    assert!(!image.windows(5).any(|bytes| bytes == b"later"));
    let mut left = image.len();
    for chunk in chunks {
        left -= chunk.blob.len();
        assert_eq!((chunk.remaining_bytes, &chunk.version[..], &chunk.header), (left as u64, "3.7.0", &None));
        assert!(chunk.blob.len() == 32 << 10 || left == 0);
    }
    assert_eq!((left, last.blob.len(), last.remaining_bytes), (0, 32, 0));
    assert!(node.output_len_max < 300_000, "{} bytes of output", node.output_len_max);
}

#[test]
pub(crate) fn range_stream_reads_one_revision_and_respects_flow_control() {
    let mut node = Node::new();
    let (client, other) = (node.connect(WINDOW), node.connect(WINDOW));
    fill_store(&mut node, client);
    node.set_window_updates(client, false);
    let stream = node.send(client, RANGE_STREAM, &range("key", "kez"));
    node.run_until_idle();
    let sent = node.stream(client, stream).body.len();
    assert!((1000..=WINDOW as usize).contains(&sent), "{sent} bytes");
    // Later changes do not appear in the response, and compacting them removes nothing from it.
    let delete = pb::DeleteRangeRequest { key: "key".into(), range_end: "kez".into(), prev_kv: false };
    let _: pb::DeleteRangeResponse = node.call(other, DELETE, &delete).unwrap();
    let compact = pb::CompactionRequest { revision: 602, physical: false };
    let _: pb::CompactionResponse = node.call(other, COMPACT, &compact).unwrap();
    node.open_windows(client, stream, 1 << 20);
    node.run_until_idle();
    let parts: Vec<_> = all_messages::<pb::RangeStreamResponse>(&mut node, client, stream)
        .into_iter()
        .map(|part| part.range_response.unwrap())
        .collect();
    let sizes: Vec<usize> = parts.iter().map(|part| part.kvs.len()).collect();
    // The target chunk size is 20,000 bytes, and each key-value pair has slightly more than 1,000.
    assert_eq!((sizes[0], sizes.iter().sum::<usize>(), sizes.len()), (10, 200, 20), "{sizes:?}");
    let keys: Vec<_> = parts.iter().flat_map(|part| &part.kvs).map(|kv| kv.key.clone()).collect();
    assert!(keys.is_sorted());
    let (last, others) = parts.split_last().unwrap();
    assert_eq!((revision(&last.header), last.more, last.count), (601, false, 200));
    assert!(others.iter().all(|part| part.header.is_none() && !part.more && part.count == 0));
}

#[test]
pub(crate) fn range_stream_rejects_unsupported_options() {
    let mut node = Node::new();
    let client = node.connect(WINDOW);
    let mut status_of = |request: pb::RangeRequest| {
        let stream = node.send(client, RANGE_STREAM, &request);
        node.run_until_idle();
        let response = node.stream(client, stream);
        (response.status.unwrap(), response.message.clone())
    };
    let sorted = |target, order| pb::RangeRequest {
        sort_target: target as i32,
        sort_order: order as i32,
        ..range("a", "b")
    };
    use pb::range_request::{SortOrder, SortTarget};
    let order = "RangeStream does not support custom sort orders";
    assert_eq!(status_of(sorted(SortTarget::Key, SortOrder::Descend)), failure(12, order));
    assert_eq!(status_of(sorted(SortTarget::Value, SortOrder::Ascend)), failure(12, order));
    let filtered = pb::RangeRequest { min_mod_revision: 1, ..sorted(SortTarget::Key, SortOrder::Ascend) };
    assert_eq!(status_of(filtered), failure(12, "RangeStream does not support revision filters"));
    assert_eq!(status_of(get("")), failure(3, "etcdserver: key is not provided"));
    let future = pb::RangeRequest { revision: 9, ..get("a") };
    assert_eq!(status_of(future), failure(11, "etcdserver: mvcc: required revision is a future revision"));
    assert_eq!(status_of(sorted(SortTarget::Value, SortOrder::None)), failure(0, ""));
}

#[test]
fn snapshot_respects_flow_control_and_can_be_cancelled() {
    let mut node = Node::new();
    let client = node.connect(WINDOW);
    fill_store(&mut node, client);
    node.set_window_updates(client, false);
    let stream = node.send(client, SNAPSHOT, &pb::SnapshotRequest {});
    node.run_until_idle();
    let sent = node.stream(client, stream).body.len();
    assert!(sent <= WINDOW as usize, "{sent} bytes");
    node.cancel(client, stream);
    node.run_until_idle();
    let stream = node.send(client, SNAPSHOT, &pb::SnapshotRequest {});
    node.close(client);
    node.run_until_idle();
    assert!(stream > 0 && node.open_calls() == 0 && node.dispatcher.usage().ready_scans == 0);
}

/// A `HashKV` request with an unknown field, which makes the message large.
#[derive(Clone, PartialEq, Message)]
struct Padded {
    #[prost(int64, tag = "1")]
    revision: i64,
    #[prost(bytes = "vec", tag = "15")]
    padding: Vec<u8>,
}

#[test]
fn held_request_counts_against_the_memory_limit_until_its_call_ends() {
    const LEN: usize = 100_000;
    let mut node = Node::with(|config| config.scheduling = config.scheduling.with_smaller_grants(16));
    let client = node.connect(WINDOW);
    for n in 0..5000 {
        node.send(client, PUT, &put(&format!("key{n}"), "v"));
    }
    node.run_until_idle();
    let before = node.buffered_bytes(client);
    let begin = |node: &mut Node, revision: i64| {
        node.send(client, COMPACT, &pb::CompactionRequest { revision, physical: false });
        while node.replica.store().published_state().compacted.0 < revision {
            assert!(node.run_once());
        }
        let stream = node.send(client, HASH_KV, &Padded { revision, padding: vec![0; LEN] });
        assert!(node.buffered_bytes(client) >= before + LEN, "{}", node.buffered_bytes(client));
        stream
    };
    let stream = begin(&mut node, 4000);
    node.run_until_idle();
    node.take_response::<pb::HashKvResponse>(client, stream).unwrap();
    assert_eq!(node.buffered_bytes(client), before);
    let stream = begin(&mut node, 5000);
    node.cancel(client, stream);
    assert!(node.buffered_bytes(client) < before + LEN && node.open_calls() == 0);
    node.run_until_idle();
    assert_eq!(node.buffered_bytes(client), before);
    assert!(node.dispatcher.usage().waiting_calls == 0);
}
