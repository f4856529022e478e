//! Tests that the NOSPACE alarm is raised only by a database that stays over its quota, and that writes wait while it
//! is about to shrink.

use std::time::Duration;

use engine::error::ApiError;
use engine::replica::Config;
use engine::types::{Member, MemberId, Revision};
use net::pb::etcdserverpb as pb;

use super::cluster::TestCluster;
use super::node::{Node, ON_FRONTEND};
use super::{ALARM, COMPACT, DELETE, PUT, WINDOW, failure, put, revision};

const QUOTA_BYTES: u64 = 1 << 20;
const VALUE_BYTES: usize = 20_000;

/// The number of values that take a database to about 85% of its quota.
const NEARLY_FULL: usize = 44;

fn configure(config: &mut Config) {
    config.history.chunk_bytes = 64 << 10;
    config.quota_bytes = Some(QUOTA_BYTES);
}

fn put_of(key: &str, values: usize) -> pb::PutRequest {
    put(key, &"v".repeat(values * VALUE_BYTES))
}

fn compaction(revision: i64) -> pb::CompactionRequest {
    pb::CompactionRequest { revision, physical: false }
}

/// Writes one key `count` times, and returns the last revision.
fn overwrite(node: &mut Node, client: usize, count: usize) -> i64 {
    let write = |_| revision(&node.call::<pb::PutResponse>(client, PUT, &put_of("a", 1)).unwrap().header);
    (0..count).map(write).max().unwrap()
}

fn run_for(node: &mut Node, seconds: u32) {
    for _ in 0..10 * seconds {
        node.advance_time(Duration::from_millis(100));
        node.run_until_idle();
    }
}

fn has_alarm(node: &Node) -> bool {
    node.replica.store().alarms().next().is_some()
}

/// Runs `test` with the clients on the replica thread, and then on a frontend thread.
fn on_each_thread(test: impl Fn()) {
    for is_frontend in [false, true] {
        ON_FRONTEND.set(is_frontend);
        test();
    }
}

#[test]
fn write_at_any_moment_after_a_crash_waits_for_the_replay_and_for_reclaim() {
    let mut has_waited = false;
    for iterations in 0..100 {
        let mut node = Node::with(configure);
        let client = node.connect(WINDOW);
        for _ in 0..2 {
            let last = overwrite(&mut node, client, NEARLY_FULL * 2 / 3);
            node.call::<pb::CompactionResponse>(client, COMPACT, &compaction(last)).unwrap();
            run_for(&mut node, 1);
        }
        assert!(node.replica.store().db_size() < QUOTA_BYTES / 3);

        let client = node.reopen_with_one_client();
        (0..iterations).for_each(|_| _ = node.run_once());
        // Only an overwrite waits, because overwrites are what the replay fills the database with.
        let write = node.send(client, PUT, &put_of("a", 1));
        let is_waiting = node.open_calls() > 0;
        run_for(&mut node, 1);
        node.take_response::<pb::PutResponse>(client, write).unwrap();
        assert!(!has_alarm(&node), "after {iterations} iterations");
        if std::mem::replace(&mut has_waited, is_waiting) && !is_waiting {
            return;
        }
    }
    panic!("the replay has not taken the database over its quota and back");
}

#[test]
fn writes_right_after_a_compaction_wait_for_its_reclaim() {
    on_each_thread(|| {
        let mut node = Node::with(configure);
        let client = node.connect(WINDOW);
        let last = overwrite(&mut node, client, NEARLY_FULL);
        node.send(client, COMPACT, &compaction(last));
        while node.replica.store().published_state().compacted.0 < last {
            assert!(node.run_once());
        }
        let writes = ["b", "c", "d"].map(|key| node.send(client, PUT, &put_of(key, 10)));
        run_for(&mut node, 1);
        for write in writes {
            node.take_response::<pb::PutResponse>(client, write).unwrap();
        }
        assert!(!has_alarm(&node));
    });
}

#[test]
fn write_raises_the_alarm_if_reclaim_leaves_too_little_room() {
    on_each_thread(|| {
        let mut node = Node::with(configure);
        let client = node.connect(WINDOW);
        node.call::<pb::PutResponse>(client, PUT, &put_of("live", 30)).unwrap();
        let last = overwrite(&mut node, client, 10);
        let pin = node.replica_thread().0.pin_revision(Revision(1));
        node.call::<pb::CompactionResponse>(client, COMPACT, &compaction(last)).unwrap();
        let write = node.send(client, PUT, &put_of("b", 30));
        run_for(&mut node, 1);
        assert!(node.stream(client, write).status.is_none() && !has_alarm(&node));
        drop(pin);
        run_for(&mut node, 1);
        let full = failure(8, "etcdserver: mvcc: database space exceeded");
        assert_eq!(node.take_response::<pb::PutResponse>(client, write), Err(full));
        assert!(has_alarm(&node));
    });
}

#[test]
fn write_behind_a_pinned_reader_times_out_without_an_alarm_and_holds_up_no_other_request() {
    on_each_thread(|| {
        let mut node = Node::with(configure);
        let client = node.connect(WINDOW);
        let last = overwrite(&mut node, client, NEARLY_FULL);
        let pin = node.replica_thread().0.pin_revision(Revision(1));
        node.call::<pb::CompactionResponse>(client, COMPACT, &compaction(last)).unwrap();
        let write = node.send(client, PUT, &put_of("b", 10));
        node.run_until_idle();

        node.call::<pb::PutResponse>(client, PUT, &put("small", "")).unwrap();
        let delete = pb::DeleteRangeRequest { key: "small".into(), ..Default::default() };
        node.call::<pb::DeleteRangeResponse>(client, DELETE, &delete).unwrap();
        node.call::<pb::CompactionResponse>(client, COMPACT, &compaction(last + 2)).unwrap();
        run_for(&mut node, 6);
        assert_eq!(node.stream(client, write).status, None);
        run_for(&mut node, 2);
        let timed_out = failure(14, ApiError::AwaitingReclaim.text());
        assert_eq!(node.take_response::<pb::PutResponse>(client, write), Err(timed_out));

        let write = node.send(client, PUT, &put_of("b", 10));
        drop(pin);
        run_for(&mut node, 1);
        node.take_response::<pb::PutResponse>(client, write).unwrap();
        assert!(!has_alarm(&node) && node.open_calls() == 0);
    });
}

#[test]
fn write_after_an_early_disarm_waits_for_reclaim() {
    let mut node = Node::with(configure);
    let client = node.connect(WINDOW);
    let last = overwrite(&mut node, client, NEARLY_FULL);
    node.call::<pb::PutResponse>(client, PUT, &put_of("b", 10)).unwrap_err();
    let pin = node.dispatcher.pin_revision(Revision(1));
    node.call::<pb::CompactionResponse>(client, COMPACT, &compaction(last)).unwrap();
    let full = failure(8, "etcdserver: mvcc: database space exceeded");
    assert_eq!(node.call::<pb::PutResponse>(client, PUT, &put_of("b", 10)), Err(full));

    let disarm = pb::AlarmRequest { action: 2, member_id: 8, alarm: 1 };
    node.call::<pb::AlarmResponse>(client, ALARM, &disarm).unwrap();
    let write = node.send(client, PUT, &put_of("b", 10));
    run_for(&mut node, 1);
    drop(pin);
    run_for(&mut node, 1);
    node.take_response::<pb::PutResponse>(client, write).unwrap();
    assert!(!has_alarm(&node));
}

/// Returns three members with a quota, and a client of the leader. The last member is a follower.
fn cluster(kept_entries_max: u64) -> (TestCluster, usize) {
    let member = |id| {
        Node::with(move |config| {
            *config = Config::new(7, MemberId(id), id);
            configure(config);
            config.initial_members =
                (1..=3).map(|id| Member { id: MemberId(id), ..Member::default() }).collect();
            config.raft.election_ticks /= if id == 1 { 2 } else { 1 };
            config.raft.kept_entries_max = kept_entries_max;
            config.catch_up_wal_bytes = 0;
        })
    };
    let mut cluster = TestCluster::new((1..=3).map(member).collect());
    cluster.run_for(Duration::from_secs(2));
    let client = cluster.connect(0);
    (cluster, client)
}

/// Nearly fills the database through the leader, and then compacts it.
fn fill_and_compact(cluster: &mut TestCluster, client: usize) {
    let write = |_| cluster.call::<pb::PutResponse>(0, client, PUT, &put_of("a", 1)).unwrap();
    let last = (0..NEARLY_FULL).map(write).map(|response| response.header.unwrap().revision).max().unwrap();
    cluster.call::<pb::CompactionResponse>(0, client, COMPACT, &compaction(last)).unwrap();
}

#[test]
fn follower_whose_reclaim_is_behind_raises_no_alarm() {
    let (mut cluster, client) = cluster(5000);
    let pin = cluster.nodes[2].dispatcher.pin_revision(Revision(1));
    (0..2).for_each(|_| fill_and_compact(&mut cluster, client));
    cluster.run_for(Duration::from_secs(10));
    assert!(cluster.nodes[2].replica.store().db_size() > QUOTA_BYTES);
    drop(pin);
    cluster.run_for(Duration::from_secs(1));
    assert!(cluster.nodes[2].replica.store().db_size() < QUOTA_BYTES / 3);
    assert!(!has_alarm(&cluster.nodes[0]));
}

#[test]
fn follower_that_catches_up_from_the_log_or_a_snapshot_raises_no_alarm() {
    for kept_entries_max in [5000, 1] {
        let (mut cluster, client) = cluster(kept_entries_max);
        cluster.unreachable_member = Some(MemberId(3));
        (0..3).for_each(|_| fill_and_compact(&mut cluster, client));
        cluster.run_for(Duration::from_secs(6));
        cluster.unreachable_member = None;
        cluster.run_for(Duration::from_secs(3));
        let client = cluster.connect(2);
        cluster.call::<pb::PutResponse>(2, client, PUT, &put_of("b", 1)).unwrap();
        assert!(!has_alarm(&cluster.nodes[0]), "with {kept_entries_max} entries");
    }
}

#[test]
fn write_through_a_follower_that_lacks_the_compaction_waits_for_it() {
    let (mut cluster, client) = cluster(5000);
    let written = cluster.call::<pb::PutResponse>(0, client, PUT, &put_of("a", NEARLY_FULL));
    let last = written.unwrap().header.unwrap().revision + 1;
    cluster.call::<pb::PutResponse>(0, client, PUT, &put("a", "")).unwrap();
    cluster.unreachable_member = Some(MemberId(3));
    cluster.call::<pb::CompactionResponse>(0, client, COMPACT, &compaction(last)).unwrap();
    let client = cluster.connect(2);
    let write = cluster.nodes[2].send(client, PUT, &put_of("b", 10));
    cluster.run_until_idle();
    cluster.unreachable_member = None;
    cluster.run_for(Duration::from_secs(2));
    cluster.nodes[2].take_response::<pb::PutResponse>(client, write).unwrap();
    assert!(!has_alarm(&cluster.nodes[0]));
}
