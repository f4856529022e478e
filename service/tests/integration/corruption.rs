//! Tests of the corruption checks: whether differing data is detected, which member gets the alarm, and which
//! error clients receive.

use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use engine::error::ApiError;
use engine::replica::CheckSchedule;
use engine::replica::Config;
use engine::types::{Member, MemberId};
use net::pb::etcdserverpb as pb;

use super::cluster::TestCluster;
use super::node::Node;
use super::{COMPACT, DELETE, PUT, failure, put};

const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The IDs of the three members. The first one becomes the leader.
const IDS: [u64; 3] = [8, 9, 10];

fn member(id: MemberId, schedule: CheckSchedule) -> impl Fn(&mut Config) {
    move |config| {
        *config = Config::new(7, id, id.0);
        config.initial_members = IDS.map(|id| Member { id: MemberId(id), ..Member::default() }).to_vec();
        config.corruption_checks = schedule;
        // A member that differs would stop before the check that is being tested has run.
        config.compares_at_startup = false;
        if id == MemberId(IDS[0]) {
            // A shorter election timeout makes this member the leader.
            config.raft.election_ticks /= 2;
        }
    }
}

/// Returns a cluster of three members that have stored `value`, and a client of the leader. Clusters built by
/// this function differ only in that value.
fn cluster_with(value: &str, schedule: CheckSchedule) -> (TestCluster, usize) {
    let mut cluster = TestCluster::new(IDS.map(|id| Node::with(member(MemberId(id), schedule))).into());
    cluster.run_for(Duration::from_secs(2));
    let client = cluster.connect(0);
    assert!(cluster.nodes[0].replica.raft().is_leader());
    for value in ["first", value] {
        cluster.call::<pb::PutResponse>(0, client, PUT, &put("k", value)).unwrap();
    }
    cluster.run_for(Duration::from_millis(200));
    (cluster, client)
}

/// Returns a cluster whose third member has the disk of another cluster, in which one byte of a value
/// differs.
fn with_a_flipped_byte(schedule: CheckSchedule) -> (TestCluster, usize) {
    let (mut cluster, client) = cluster_with("value", schedule);
    let (mut other, _) = cluster_with("valuf", schedule);
    let flipped = other.nodes.remove(2);
    assert_eq!(
        flipped.replica.published(),
        cluster.nodes[2].replica.published(),
        "both must be at the same log index"
    );
    cluster.nodes[2] = flipped.restart(member(MemberId(IDS[2]), schedule));
    (cluster, client)
}

fn alarms(cluster: &TestCluster) -> Vec<MemberId> {
    cluster.nodes[0].replica.store().alarms().map(|(member, _)| member).collect()
}

#[test]
fn periodic_check_detects_one_differing_byte() {
    let schedule = CheckSchedule { revision_interval: Some(CHECK_INTERVAL), ..CheckSchedule::default() };
    let (mut intact, _) = cluster_with("value", schedule);
    intact.run_for(3 * CHECK_INTERVAL);
    assert_eq!(alarms(&intact), []);

    let (mut cluster, client) = with_a_flipped_byte(schedule);
    cluster.run_for(2 * CHECK_INTERVAL);
    assert_eq!(alarms(&cluster), [MemberId(IDS[2])]);
    let rejected = cluster.call::<pb::PutResponse>(0, client, PUT, &put("k", "more")).map(drop);
    assert_eq!(rejected, Err(failure(15, "etcdserver: corrupt cluster")));
}

#[test]
fn compaction_hash_check_detects_one_differing_byte() {
    let schedule = CheckSchedule { compaction_interval: Some(CHECK_INTERVAL), ..CheckSchedule::default() };
    let (mut cluster, client) = with_a_flipped_byte(schedule);
    cluster.run_for(2 * CHECK_INTERVAL);
    assert_eq!(alarms(&cluster), [], "no alarm is expected before the first compaction");
    let compact = pb::CompactionRequest { revision: 3, physical: false };
    cluster.call::<pb::CompactionResponse>(0, client, COMPACT, &compact).unwrap();
    cluster.run_for(2 * CHECK_INTERVAL);
    assert_eq!(alarms(&cluster), [MemberId(IDS[2])]);
}

/// One member hashes the revision before it is compacted, and another one afterwards.
#[test]
fn compaction_during_a_corruption_check_raises_no_alarm() {
    let schedule = CheckSchedule { revision_interval: Some(CHECK_INTERVAL / 4), ..CheckSchedule::default() };
    let (mut cluster, client) = cluster_with("value", schedule);
    let compact = |revision| pb::CompactionRequest { revision, physical: false };
    cluster.call::<pb::CompactionResponse>(0, client, COMPACT, &compact(3)).unwrap();
    // For a store with no keys left, etcd's hash covers the records that the previous compaction kept, but
    // the hash that a later compaction computes does not.
    let delete = pb::DeleteRangeRequest { key: "k".into(), ..Default::default() };
    let deleted = cluster.call::<pb::DeleteRangeResponse>(0, client, DELETE, &delete).unwrap();
    cluster.unreachable_member = Some(MemberId(IDS[2]));
    cluster.run_for(CHECK_INTERVAL / 4 + Duration::from_millis(100));
    let revision = deleted.header.unwrap().revision;
    cluster.call::<pb::CompactionResponse>(0, client, COMPACT, &compact(revision)).unwrap();
    cluster.unreachable_member = None;
    cluster.run_for(CHECK_INTERVAL);
    assert_eq!(alarms(&cluster), []);
}

/// Runs the initial check of the third member. It reaches only the leader, because a majority would make it stop.
fn initial_check_of_third(cluster: &mut TestCluster) -> Poll<Result<(), ApiError>> {
    cluster.broken_link = Some([IDS[1], IDS[2]].map(MemberId));
    let Node { dispatcher, replica, now, .. } = &mut cluster.nodes[2];
    let mut call = dispatcher.check_for_corruption(*now, replica);
    cluster.run_for(Duration::from_secs(5));
    Pin::new(&mut call).poll(&mut Context::from_waker(Waker::noop()))
}

#[test]
fn initial_check_detects_one_differing_byte() {
    let (mut cluster, _) = with_a_flipped_byte(CheckSchedule::default());
    assert_eq!(initial_check_of_third(&mut cluster), Poll::Ready(Err(ApiError::Corrupt)));
}

#[test]
fn initial_check_covers_the_writes_that_are_only_in_the_wal() {
    for (value, expected) in [("value", Ok(())), ("valuf", Err(ApiError::Corrupt))] {
        let (mut cluster, _) = cluster_with("value", CheckSchedule::default());
        cluster.nodes[2] = cluster_with(value, CheckSchedule::default()).0.nodes.remove(2);
        cluster.nodes[2].reopen_with_one_client();
        assert_eq!(cluster.nodes[2].replica.view().revision.0, 1);
        assert_eq!(initial_check_of_third(&mut cluster), Poll::Ready(expected), "{value}");
    }
}
