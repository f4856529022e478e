//! Tests that `Defragment` makes compacted values disappear from the history's files, in the background.

use std::time::Duration;

use engine::replica::{Config, Notice};
use engine::types::Revision;
use net::pb::etcdserverpb as pb;
use storage::disk::{FileName, Owner};

use super::node::Node;
use super::{COMPACT, DEFRAGMENT, PUT, RANGE, WINDOW, get, put, revision};

const SECRET: &str = "a-plain-text-password";
const SEGMENT_BYTES: u64 = 128 << 10;

/// The free space that is enough for everything but a purge, in bytes.
const LITTLE_ROOM: Option<u64> = Some(1 << 20);

fn small_files(config: &mut Config) {
    config.history.segment_bytes = SEGMENT_BYTES;
    config.history.chunk_bytes = 32 << 10;
}

/// A member whose secrets have been overwritten and compacted.
struct Member {
    node: Node,
    client: usize,
    compacted: Revision,
}

impl Member {
    /// Puts one secret among every 50 of `key_count` live keys, and one into the active chunk.
    fn new(key_count: usize) -> Member {
        let mut node = Node::with(small_files);
        let client = node.connect(WINDOW);
        let mut write = |key: &str, value: &str| {
            revision(&node.call::<pb::PutResponse>(client, PUT, &put(key, value)).unwrap().header)
        };
        for nth in 0..key_count {
            write(&format!("live/{nth}"), &"v".repeat(2000));
            if nth % 50 == 25 {
                write("secret", SECRET);
            }
        }
        write("secret", SECRET);
        let last = write("secret", "encrypted");
        let compact = pb::CompactionRequest { revision: last, physical: false };
        node.call::<pb::CompactionResponse>(client, COMPACT, &compact).unwrap();
        let mut member = Member { node, client, compacted: Revision(last) };
        // An idle member writes its active chunk.
        (0..60).for_each(|_| member.tick(None));
        assert!(member.has_secret(), "reclaim alone leaves the secrets");
        member
    }

    fn tick(&mut self, free_bytes: Option<u64>) {
        self.node.replica.report_free_space(free_bytes, None);
        self.node.advance_time(Duration::from_millis(100));
        self.node.run_until_idle();
    }

    fn defragment(&mut self, free_bytes: Option<u64>) {
        let call = self.node.send(self.client, DEFRAGMENT, &pb::DefragmentRequest {});
        (0..3).for_each(|_| self.tick(free_bytes));
        self.node.take_response::<pb::DefragmentResponse>(self.client, call).unwrap();
    }

    /// Runs the member for some seconds, and returns its notices about the purge.
    fn run(&mut self, free_bytes: Option<u64>) -> Vec<Notice> {
        (0..50).for_each(|_| self.tick(free_bytes));
        let notices = std::iter::from_fn(|| self.node.replica.poll_notice());
        notices.filter(|notice| matches!(notice, Notice::PurgePaused | Notice::PurgeCompleted(_))).collect()
    }

    fn has_secret(&mut self) -> bool {
        let mut files =
            self.node.files().filter(|(file, _)| matches!(file, FileName::History(_) | FileName::Index));
        files.any(|(_, bytes)| bytes.windows(SECRET.len()).any(|window| window == SECRET.as_bytes()))
    }

    fn assert_purged(&mut self) {
        assert_eq!(self.run(None), [Notice::PurgeCompleted(self.compacted)]);
        assert!(!self.has_secret());
        assert!(!self.node.files().any(|(file, _)| matches!(file, FileName::Purge(_))));
        let read = self.node.call::<pb::RangeResponse>(self.client, RANGE, &get("secret")).unwrap();
        assert_eq!(&read.kvs[0].value[..], b"encrypted");
    }
}

#[test]
fn compacted_values_leave_all_segments_and_a_second_purge_copies_nothing() {
    for key_count in [0, 300] {
        let mut member = Member::new(key_count);
        member.defragment(None);
        member.assert_purged();
        let rewritten = member.node.replica.store().reclaim_state().stats().rewritten_bytes;
        member.defragment(None);
        member.assert_purged();
        assert_eq!(member.node.replica.store().reclaim_state().stats().rewritten_bytes, rewritten);
    }
}

#[test]
fn purge_waits_for_free_space_but_defragment_does_not() {
    let mut member = Member::new(300);
    member.defragment(LITTLE_ROOM);
    assert_eq!(member.run(LITTLE_ROOM), [Notice::PurgePaused]);
    assert!(member.has_secret() && member.node.replica.store().is_reclaimed(member.compacted));
    member.defragment(LITTLE_ROOM);
    member.assert_purged();
}

#[test]
fn purge_needs_the_space_of_one_segment() {
    let mut member = Member::new(300);
    let history_bytes = |node: &mut Node| -> u64 {
        let segments = node.files().filter(|(file, _)| matches!(file, FileName::History(_)));
        segments.map(|(_, bytes)| bytes.len() as u64).sum()
    };
    member.defragment(LITTLE_ROOM);
    let bytes_max = history_bytes(&mut member.node) + SEGMENT_BYTES;
    member.node.replica.report_free_space(None, None);
    for _ in 0..5000 {
        member.node.advance_time(Duration::from_millis(1));
        member.node.run_once();
        assert!(history_bytes(&mut member.node) <= bytes_max);
    }
    assert!(!member.has_secret());
}

#[test]
fn purge_goes_on_after_a_crash_at_any_step() {
    for steps in (0..60).step_by(13) {
        let mut member = Member::new(120);
        member.defragment(LITTLE_ROOM);
        member.node.replica.report_free_space(None, None);
        for _ in 0..steps {
            member.node.advance_time(Duration::from_millis(1));
            member.node.run_once();
        }
        member.client = member.node.reopen_with_one_client();
        member.run(None);
        assert!(!member.has_secret(), "after {steps} steps");
    }
}

#[test]
fn defragment_returns_only_when_its_request_is_durable() {
    let mut member = Member::new(120);
    member.node.block_disk_ops(Some(Owner::Marker));
    let call = member.node.send(member.client, DEFRAGMENT, &pb::DefragmentRequest {});
    (0..3).for_each(|_| member.tick(LITTLE_ROOM));
    assert_eq!(member.node.dispatcher.stats().pending_defragments, 1);
    member.node.block_disk_ops(None);
    member.tick(None);
    member.node.take_response::<pb::DefragmentResponse>(member.client, call).unwrap();
}
