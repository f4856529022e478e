//! Tests of the corruption checks: whether differing data is detected, which member gets the alarm, and which
//! error clients receive.

use std::time::Duration;

use engine::replica::Config;
use engine::replica::maintenance::corruption_check::Schedule;
use engine::types::Member;

use super::cluster::Group;
use super::node::Node;
use super::{COMPACT, DELETE, PUT, failure, put};
use crate::pb::etcdserverpb as pb;

const EVERY: Duration = Duration::from_secs(2);

/// The IDs of the three members. The first one becomes the leader.
const IDS: [u64; 3] = [8, 9, 10];

fn member(id: u64, comparisons: Schedule) -> impl Fn(&mut Config) {
    move |config| {
        *config = Config::new(7, id, id);
        config.founders = IDS.map(|id| Member { id, ..Member::default() }).to_vec();
        config.comparisons = comparisons;
        if id == IDS[0] {
            // A shorter election timeout makes this member the leader.
            config.raft.election_ticks /= 2;
        }
    }
}

/// Returns a cluster of three members that have stored `value`, and a client of the leader. Clusters built by
/// this function differ only in that value.
fn group_with(value: &str, comparisons: Schedule) -> (Group, usize) {
    let mut group = Group::new(IDS.map(|id| Node::with(member(id, comparisons))).into());
    group.wait(Duration::from_secs(2));
    let client = group.connect(0);
    assert!(group.nodes[0].replica.raft().is_leader());
    for value in ["first", value] {
        group.call::<pb::PutResponse>(0, client, PUT, &put("k", value)).unwrap();
    }
    group.wait(Duration::from_millis(200));
    (group, client)
}

/// Returns a cluster whose third member has the disk of another cluster, in which one byte of a value
/// differs.
fn with_a_flipped_byte(comparisons: Schedule) -> (Group, usize) {
    let (mut group, client) = group_with("value", comparisons);
    let (mut other, _) = group_with("valuf", comparisons);
    let flipped = other.nodes.remove(2);
    assert_eq!(
        flipped.replica.published(),
        group.nodes[2].replica.published(),
        "both must be at the same log index"
    );
    group.nodes[2] = flipped.restart(member(IDS[2], comparisons));
    (group, client)
}

fn alarms(group: &Group) -> Vec<u64> {
    group.nodes[0].replica.store().alarms().map(|(member, _)| member).collect()
}

#[test]
fn periodic_check_detects_one_differing_byte() {
    let comparisons = Schedule { current_every: Some(EVERY), ..Schedule::default() };
    let (mut sound, _) = group_with("value", comparisons);
    sound.wait(3 * EVERY);
    assert_eq!(alarms(&sound), [0; 0]);

    let (mut group, client) = with_a_flipped_byte(comparisons);
    group.wait(2 * EVERY);
    assert_eq!(alarms(&group), [IDS[2]]);
    let refused = group.call::<pb::PutResponse>(0, client, PUT, &put("k", "more")).map(drop);
    assert_eq!(refused, Err(failure(15, "etcdserver: corrupt cluster")));
}

#[test]
fn compaction_hash_check_detects_one_differing_byte() {
    let comparisons = Schedule { compactions_every: Some(EVERY), ..Schedule::default() };
    let (mut group, client) = with_a_flipped_byte(comparisons);
    group.wait(2 * EVERY);
    assert_eq!(alarms(&group), [0; 0], "no alarm is expected before the first compaction");
    let compact = pb::CompactionRequest { revision: 3, physical: false };
    group.call::<pb::CompactionResponse>(0, client, COMPACT, &compact).unwrap();
    group.wait(2 * EVERY);
    assert_eq!(alarms(&group), [IDS[2]]);
}

/// One member hashes the revision before it is compacted, and another one afterwards.
#[test]
fn compaction_during_a_corruption_check_raises_no_alarm() {
    let comparisons = Schedule { current_every: Some(EVERY / 4), ..Schedule::default() };
    let (mut group, client) = group_with("value", comparisons);
    let compact = |revision| pb::CompactionRequest { revision, physical: false };
    group.call::<pb::CompactionResponse>(0, client, COMPACT, &compact(3)).unwrap();
    // For a store with no keys left, etcd's hash covers the records that the previous compaction kept, but
    // the hash that a later compaction computes does not.
    let delete = pb::DeleteRangeRequest { key: "k".into(), ..Default::default() };
    let deleted = group.call::<pb::DeleteRangeResponse>(0, client, DELETE, &delete).unwrap();
    group.deaf = Some(IDS[2]);
    group.wait(EVERY / 4 + Duration::from_millis(100));
    let revision = deleted.header.unwrap().revision;
    group.call::<pb::CompactionResponse>(0, client, COMPACT, &compact(revision)).unwrap();
    group.deaf = None;
    group.wait(EVERY);
    assert_eq!(alarms(&group), [0; 0]);
}

#[test]
fn initial_check_detects_one_differing_byte() {
    let (mut group, _) = with_a_flipped_byte(Schedule::default());
    let heard = |group: &mut Group, node: usize| {
        let Node { dispatcher, replica, .. } = &mut group.nodes[node];
        dispatcher.compare_outside(1, replica);
        group.wait(Duration::from_secs(1));
        group.nodes[node].dispatcher.poll_outside()
    };
    assert_eq!(heard(&mut group, 2), Some((1, Err(engine::error::ApiError::Corrupt))));
}
