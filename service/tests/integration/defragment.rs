//! Tests that `Defragment` reports success only if a member with a full disk has room afterwards.

use std::task::Poll;
use std::time::Duration;

use engine::error::ApiError;
use engine::replica::Config;
use net::pb::etcdserverpb as pb;

use super::cluster::TestCluster;
use super::node::{CallError, Node};
use super::{ALARM, COMPACT, DEFRAGMENT, PUT, WINDOW, failure, put, revision};

fn still_full() -> Result<(), CallError> {
    Err(failure(8, ApiError::DiskStillFull.text()))
}

fn tick(node: &mut Node) {
    node.advance_time(Duration::from_millis(100));
    node.run_until_idle();
}

/// Calls `Defragment`, which must end before `etcdctl` gives up.
fn defragment(node: &mut Node, client: usize) -> Result<(), CallError> {
    let call = node.send(client, DEFRAGMENT, &pb::DefragmentRequest {});
    (0..45).for_each(|_| tick(node));
    node.take_response::<pb::DefragmentResponse>(client, call).map(drop)
}

#[test]
fn defragment_fails_on_a_single_member_that_has_freed_nothing_until_its_disk_has_room() {
    for reserve_bytes in [0, 2 << 20] {
        let mut node = Node::with(|config| {
            config.history.segment_bytes = 1 << 20;
            config.history.chunk_bytes = 64 << 10;
            config.reserve_bytes = reserve_bytes;
        });
        let client = node.connect(WINDOW);
        tick(&mut node);
        node.fill_disk();
        for n in 0..1000 {
            if node.replica.space().is_disk_full() {
                break;
            }
            node.send(client, PUT, &put(&format!("k{n}"), &"v".repeat(50_000)));
            tick(&mut node);
        }
        assert_eq!(defragment(&mut node, client), still_full(), "with a reserve of {reserve_bytes} bytes");
        node.enlarge_disk();
        assert_eq!(defragment(&mut node, client), Ok(()), "with a reserve of {reserve_bytes} bytes");
    }
}

#[test]
fn defragment_fails_on_a_follower_whose_full_disk_keeps_it_from_the_compaction() {
    let mut cluster = TestCluster::led_by_first(3);
    let writer = cluster.connect(0);
    cluster.nodes[2].fill_disk();
    let mut last = 0;
    // This is more than the follower's whole disk and the leader's window of 16 MiB can hold together.
    for _ in 0..48 {
        let written = cluster.call::<pb::PutResponse>(0, writer, PUT, &put("a", &"v".repeat(1 << 20)));
        last = written.unwrap().header.unwrap().revision;
        cluster.run_for(Duration::from_millis(100));
    }
    let compact = pb::CompactionRequest { revision: last, physical: false };
    cluster.call::<pb::CompactionResponse>(0, writer, COMPACT, &compact).unwrap();
    // The call goes to the replica directly, because a member with a full disk may send its clients elsewhere.
    let started_at = cluster.nodes[2].now;
    cluster.run_for(Duration::from_secs(4));
    let Node { replica, now, .. } = &mut cluster.nodes[2];
    let compacted = replica.store().published_state().compacted;
    assert!(compacted.0 < last);
    let outcome = replica.space_mut().poll_defragment(*now, started_at, compacted);
    assert_eq!(outcome, Poll::Ready(Err(ApiError::DiskStillFull)));
}

#[test]
fn defragment_succeeds_during_an_alarm_of_the_quota() {
    let configure = |config: &mut Config| {
        config.quota_bytes = Some(1 << 20);
        config.reserve_bytes = 1 << 20;
    };
    let mut node = Node::with(configure);
    let client = node.connect(WINDOW);
    let (write, mut last) = (put("a", &"v".repeat(50_000)), 0);
    while let Ok(response) = node.call::<pb::PutResponse>(client, PUT, &write) {
        last = revision(&response.header);
    }
    assert_eq!(defragment(&mut node, client), Ok(()), "as in etcd, nothing needs to be freed");

    let compact = pb::CompactionRequest { revision: last, physical: false };
    node.call::<pb::CompactionResponse>(client, COMPACT, &compact).unwrap();
    assert_eq!(defragment(&mut node, client), Ok(()));
    assert!(node.replica.store().db_size() < 1 << 19);
    let disarm = pb::AlarmRequest { action: 2, member_id: 8, alarm: 1 };
    assert_eq!(node.call::<pb::AlarmResponse>(client, ALARM, &disarm).unwrap().alarms.len(), 1);
    node.call::<pb::PutResponse>(client, PUT, &write).unwrap();
}

/// A member that is restored or imported during an alarm has no reserve file either.
#[test]
fn defragment_frees_everything_on_a_member_that_lacks_only_its_reserve() {
    let mut node = Node::with(|config| {
        config.quota_bytes = Some(1 << 20);
        config.reserve_bytes = 0;
    });
    let client = node.connect(WINDOW);
    let (write, mut last) = (put("a", &"v".repeat(50_000)), 0);
    while let Ok(response) = node.call::<pb::PutResponse>(client, PUT, &write) {
        last = revision(&response.header);
    }
    let mut node = node.restart(|config| {
        config.quota_bytes = Some(1 << 20);
        config.reserve_bytes = 1 << 20;
    });
    let client = node.connect(WINDOW);
    let compact = pb::CompactionRequest { revision: last, physical: false };
    node.call::<pb::CompactionResponse>(client, COMPACT, &compact).unwrap();
    assert_eq!(defragment(&mut node, client), Ok(()));
    assert!(node.replica.store().db_size() < 1 << 19);
}
