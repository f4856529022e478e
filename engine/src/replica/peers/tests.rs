//! Tests of [`Peers`] without a replica.

use super::handshake::{PeerState, Refusal};
use super::*;
use crate::membership::version::TooOld;
use crate::replica::message::HealthBody;
use crate::replica::tests::fixtures::{Clock, config, follower, leader, peers, shared_state};

#[test]
fn health_message_does_not_make_a_follower_active() {
    let now = Clock::new().at(0);
    let shared = shared_state(config(), leader(), now);
    let mut peers = peers(now, &[2]);
    peers.on_message(
        now,
        &Message::Health { from: MemberId(3), to: MemberId(1), body: HealthBody::DiskHasRoom },
    );
    assert_eq!(PeersView { peers: &peers, shared: &shared }.inactive_followers(now), [MemberId(3)]);
}

#[test]
fn follower_campaigns_at_once_only_if_the_leader_that_it_has_lost_was_removed() {
    for is_removed in [false, true] {
        let now = Clock::new().at(0);
        let mut shared = shared_state(config(), follower(), now);
        let (commit, match_index, match_term, round) = Default::default();
        let payload = raft::Payload::Heartbeat { commit, match_index, match_term, round };
        shared
            .raft
            .step(raft::Message { from: MemberId(3), to: MemberId(1), term: raft::Term(1), payload })
            .unwrap();
        assert_eq!(shared.raft.leader(), Some(MemberId(3)));
        if is_removed {
            let members = shared.store.members().with_change(&MemberChange::Remove(MemberId(3)));
            shared.store.set_members(members);
        }
        PeersHandle { peers: &mut peers(now, &[]), shared: &mut shared }.on_disconnected(MemberId(3));
        assert_eq!(shared.raft.role() != raft::Role::Follower, is_removed);
    }
}

#[test]
fn quorum_is_missing_until_another_voter_connects() {
    let now = Clock::new().at(0);
    let mut handle =
        PeersHandle { peers: &mut peers(now, &[]), shared: &mut shared_state(config(), follower(), now) };
    handle.on_connected(now, MemberId(9));
    assert_eq!(handle.view().voters_missing_for_quorum(), 1);
    handle.on_connected(now, MemberId(2));
    assert_eq!(handle.view().voters_missing_for_quorum(), 0);
    handle.on_disconnected(MemberId(2));
    assert_eq!(handle.view().voters_missing_for_quorum(), 1);
}

#[test]
fn handshake_of_a_newer_cluster_stops_the_member_for_the_first_reason() {
    let now = Clock::new().at(0);
    let mut handle =
        PeersHandle { peers: &mut peers(now, &[]), shared: &mut shared_state(config(), follower(), now) };
    let state = handle.view().handshake_state(MemberId(2)).unwrap();
    assert_eq!(handle.check(MemberId(2), &state), Ok(()));
    assert_eq!(handle.view().stop_reason(), None);

    let supported = state.supported_version;
    let cluster = ClusterVersion(supported.0 + 1);
    let reason = StopReason::TooOld(TooOld { supported, cluster });
    let newer = PeerState { supported_version: cluster, cluster_version: cluster, ..state };
    assert_eq!(handle.check(MemberId(2), &newer), Err(Refusal::MustStop(reason)));
    handle.on_rejected_as_too_old(ClusterVersion(cluster.0 + 1));
    assert_eq!(handle.view().stop_reason(), Some(reason));
}

#[test]
fn loss_of_data_is_noticed_on_the_next_tick() {
    let now = Clock::new().at(0);
    let mut peers = peers(now, &[]);
    let mut shared = shared_state(config(), follower(), now);
    PeersHandle { peers: &mut peers, shared: &mut shared }.report_data_loss().unwrap();
    peers.tick(now, &shared.raft);
    assert_eq!(peers.poll_notice(), Some(Notice::DataLost));
}

#[test]
fn member_registers_only_when_there_is_a_leader() {
    let now = Clock::new().at(0);
    let config = Config { name: "renamed".into(), ..config() };
    for (raft, is_due) in [(follower(), false), (leader(), true)] {
        let shared = shared_state(config.clone(), raft, now);
        assert_eq!(Peers::new(&config, &[]).poll_register(now, &shared).is_some(), is_due);
    }
}

#[test]
fn leader_lacks_a_quorum_as_soon_as_its_followers_have_disconnected() {
    let now = Clock::new().at(0);
    let mut handle =
        PeersHandle { peers: &mut peers(now, &[]), shared: &mut shared_state(config(), leader(), now) };
    let lacks_quorum = [2, 3].map(MemberId).map(|peer| {
        handle.on_connected(now, peer);
        handle.on_disconnected(peer);
        handle.view().lacks_quorum()
    });
    assert_eq!(lacks_quorum, [false, true]);
}
