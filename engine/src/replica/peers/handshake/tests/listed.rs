//! Tests of members that disagree about their IDs, because an emptied one has derived them from its flags.

use super::*;

const OTHER_IDS: Listing = Listing { cluster: 0xc2, member: MemberId(12) };
const PEER: MemberId = MemberId(11);

/// Returns a cluster in which only member 2 runs, with an empty data directory.
fn only_emptied_member() -> TestCluster {
    let mut cluster = TestCluster::new([OLD; 3]);
    (1..=3).for_each(|id| cluster.kill(MemberId(id)));
    cluster.disks.clear();
    cluster.start(MemberId(2), OLD).unwrap();
    cluster.settle();
    cluster
}

#[test]
fn unused_member_takes_the_ids_of_a_cluster_with_data_and_votes_no_more() {
    let restored = PeerState { receiver_has_run: false, is_restored: true, ..peer_of(8) };
    let replaced = Listing { cluster: 0xc1, ..OTHER_IDS };
    for (listing, state) in [(OTHER_IDS, peer_of(8)), (OTHER_IDS, restored), (replaced, peer_of(8))] {
        let mut cluster = only_emptied_member();
        let refusal = cluster.replica(MemberId(2)).peers_mut().check_other_ids(PEER, listing, &state);
        assert_eq!(refusal, Some(Refusal::MustStop(StopReason::Listed(listing))));
        cluster.settle();

        // The member may be killed before it has started again under the other IDs.
        [2, 3].into_iter().for_each(|id| cluster.start(MemberId(id), OLD).unwrap());
        cluster.settle();
        assert!(cluster.running.values().all(|replica| replica.raft().leader().is_none()));
        assert!(cluster.replica(MemberId(2)).peers_mut().on_listed(listing));
    }
}

#[test]
fn unused_member_keeps_its_ids_without_evidence_of_earlier_data() {
    let mut cluster = only_emptied_member();
    let replica = cluster.replica(MemberId(2));
    let other_token = PeerState::default();
    assert_eq!(replica.peers_mut().check_other_ids(PEER, OTHER_IDS, &other_token), None);
    let outdated_address = Listing { cluster: 0xc1, member: MemberId(3) };
    assert_eq!(replica.peers_mut().check_other_ids(MemberId(1), outdated_address, &peer_of(8)), None);
    assert!(replica.peers().stop_reason().is_none() && !replica.raft().is_recovering());
}

#[test]
fn member_that_has_followed_a_leader_never_gives_up_its_log() {
    for steps in 0..16 {
        let mut cluster = TestCluster::launch([OLD; 3]);
        let until = cluster.now + Duration::from_millis(10) * steps;
        cluster.run_until(|cluster| cluster.now >= until);
        for replica in cluster.running.values_mut() {
            let is_used = replica.raft().is_from_leader(replica.raft().last_index());
            assert_eq!(replica.peers_mut().on_listed(OTHER_IDS), !is_used, "after {steps} steps");
        }
    }
    let mut cluster = TestCluster::new([OLD; 3]);
    let replica = cluster.replica(MemberId(2));
    let refusal = replica.peers_mut().check_other_ids(PEER, OTHER_IDS, &peer_of(8));
    assert_eq!((refusal, replica.peers().stop_reason()), (Some(Refusal::EarlierCluster), None));
}

#[test]
fn listener_tells_only_a_dialer_without_a_founding_the_ids_of_a_member_that_has_run() {
    let mut cluster = TestCluster::new([OLD; 3]);
    cluster.change_member(MemberChange::Add(Member { is_learner: true, ..member(MemberId(4)) })).unwrap();
    let peers = cluster.replica(MemberId(1)).peers();
    let listing_of =
        |own, at, founding| peers.listing_of(own, &member(MemberId(at)).peer_urls, &peer_of(founding));
    let listed = Listing { cluster: 0xc1, member: MemberId(2) };
    assert_eq!(listing_of(OTHER_IDS, 2, 0), Some(listed));
    assert_eq!(listing_of(Listing { cluster: 0xc1, ..OTHER_IDS }, 2, 0), Some(listed));
    assert_eq!(listing_of(OTHER_IDS, 2, 8), None);
    assert_eq!([2, 3].map(|at| listing_of(listed, at, 0)), [None; 2]);
    // These are the listener itself, a member that has never run, and an unknown address.
    assert_eq!([1, 4, 5].map(|at| listing_of(OTHER_IDS, at, 0)), [None; 3]);
}
