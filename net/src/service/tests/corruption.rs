//! Members that do not store the same: who notices, who is blamed, and what clients hear.

use std::time::Duration;

use engine::replica::Config;
use engine::replica::maintenance::corruption_check::Schedule;
use engine::types::Member;

use super::group::Group;
use super::node::Node;
use super::{COMPACT, DELETE, PUT, failure, put};
use crate::pb::etcdserverpb as pb;

const EVERY: Duration = Duration::from_secs(2);

/// The ids of three members; the first one leads.
const IDS: [u64; 3] = [8, 9, 10];

fn member(id: u64, comparisons: Schedule) -> impl Fn(&mut Config) {
    move |config| {
        *config = Config::new(7, id, id);
        config.founders = IDS.map(|id| Member { id, ..Member::default() }).to_vec();
        config.comparisons = comparisons;
        if id == IDS[0] {
            // Nobody else is as fast.
            config.raft.election_ticks /= 2;
        }
    }
}

/// Three members that have stored `value`. Two groups go through the same, but for that.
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

/// One of the three gets the disk of a member that stored another byte.
fn with_a_flipped_byte(comparisons: Schedule) -> (Group, usize) {
    let (mut group, client) = group_with("value", comparisons);
    let (mut other, _) = group_with("valuf", comparisons);
    let flipped = other.nodes.remove(2);
    assert_eq!(flipped.replica.published(), group.nodes[2].replica.published(), "both went through the same");
    group.nodes[2] = flipped.restart(member(IDS[2], comparisons));
    (group, client)
}

fn alarms(group: &Group) -> Vec<u64> {
    group.nodes[0].replica.store().alarms().map(|(member, _)| member).collect()
}

#[test]
fn one_flipped_byte_is_found_in_the_current_revision() {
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
fn one_flipped_byte_is_found_in_the_hash_of_a_compaction() {
    let comparisons = Schedule { compactions_every: Some(EVERY), ..Schedule::default() };
    let (mut group, client) = with_a_flipped_byte(comparisons);
    group.wait(2 * EVERY);
    assert_eq!(alarms(&group), [0; 0], "there was no compaction");
    let compact = pb::CompactionRequest { revision: 3, physical: false };
    group.call::<pb::CompactionResponse>(0, client, COMPACT, &compact).unwrap();
    group.wait(2 * EVERY);
    assert_eq!(alarms(&group), [IDS[2]]);
}

/// One is asked for the hash of a revision as it was, another when it has been compacted.
#[test]
fn a_compaction_amid_a_comparison_is_no_damage() {
    let comparisons = Schedule { current_every: Some(EVERY / 4), ..Schedule::default() };
    let (mut group, client) = group_with("value", comparisons);
    let compact = |revision| pb::CompactionRequest { revision, physical: false };
    group.call::<pb::CompactionResponse>(0, client, COMPACT, &compact(3)).unwrap();
    // Of a store in which no key is left, etcd hashes what the last compaction kept; another compaction does not.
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
fn a_member_with_a_flipped_byte_finds_it_before_it_serves() {
    let (mut group, _) = with_a_flipped_byte(Schedule::default());
    let heard = |group: &mut Group, node: usize| {
        let Node { front, replica, .. } = &mut group.nodes[node];
        front.compare_outside(1, replica);
        group.wait(Duration::from_secs(1));
        group.nodes[node].front.poll_outside()
    };
    assert_eq!(heard(&mut group, 2), Some((1, Err(engine::error::ApiError::Corrupt))));
}
