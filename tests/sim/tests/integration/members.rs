//! Scripted membership changes. The tests check the responses and what each member knows afterwards.
//!
//! The cluster runs in `random_runs.rs` make membership changes at random.

use std::time::Duration;

use engine::apply::ApplyResult;
use engine::error::ApiError;
use engine::lease::Renewal;
use engine::membership::MemberChange;
use engine::response::Response;
use engine::types::{Member, MemberId};
use sim::cluster;
use sim::network::NetworkProfile;
use sim::world::World;
use sim::world::members::member_of;

/// Returns a converged three-member cluster with the strict reconfiguration check enabled.
fn healthy_cluster(seed: u64) -> World {
    let mut world = cluster::without_faults(seed);
    world.membership.enabled = true;
    world.membership.strict = true;
    world.heal_all().unwrap();
    wait_until_healthy(&mut world);
    world
}

/// Waits until the cluster has converged and its members have been connected for long enough to count as
/// healthy.
fn wait_until_healthy(world: &mut World) {
    world.converge().unwrap();
    world.wait(Duration::from_secs(7)).unwrap();
    world.converge().unwrap();
}

/// Requests `change` on `node` and waits for the response.
fn request(world: &mut World, node: usize, change: MemberChange) -> ApplyResult {
    world.select_node(node);
    let number = world.request_change(change).unwrap();
    world.run_until(|world| world.change_response(number).is_some()).unwrap();
    world.change_response(number).cloned().unwrap()
}

fn request_error(world: &mut World, node: usize, change: MemberChange) -> ApiError {
    request(world, node, change).unwrap_err()
}

/// Returns the member IDs in a response, with the IDs of learners negated.
fn ids(response: ApplyResult) -> Vec<i64> {
    let Ok(Response::Members { members, .. }) = response else { panic!("{response:?}") };
    members.iter().map(|m| if m.is_learner { -(m.id.0 as i64) } else { m.id.0 as i64 }).collect()
}

fn id(node: usize) -> u64 {
    member_of(node, false).id.0
}

fn voter_ids(nodes: &[usize]) -> Vec<i64> {
    nodes.iter().map(|node| id(*node) as i64).collect()
}

fn add(node: usize, is_learner: bool) -> MemberChange {
    MemberChange::Add(member_of(node, is_learner))
}

fn open(world: &mut World, node: usize) {
    world.select_node(node);
    world.open().unwrap();
}

fn follower(world: &World) -> usize {
    let leader = world.leader().unwrap();
    (0..3).find(|node| *node != leader).unwrap()
}

#[test]
fn initial_members_register_their_names_and_urls() {
    let mut world = healthy_cluster(1);
    for node in 0..3 {
        world.select_node(node);
        let member = world.replica().members().get(MemberId(id(1))).cloned().unwrap();
        let urls = |kind: &str| vec![format!("http://{kind}:{}", id(1))];
        let name = format!("m{}", id(1));
        let is_learner = false;
        let (peer_urls, client_urls) = (urls("peer"), urls("client"));
        assert_eq!(
            member,
            Member { id: MemberId(id(1)), name, peer_urls, client_urls, is_learner },
            "at node {node}"
        );
    }
}

#[test]
fn learner_can_be_promoted_only_after_it_has_caught_up() {
    let mut world = healthy_cluster(2);
    let via_node = follower(&world);
    let learner = world.add_node();
    let all = ids(request(&mut world, via_node, add(learner, true)));
    assert_eq!(all, [voter_ids(&[0, 1, 2]), vec![-(id(3) as i64)]].concat());
    assert_eq!(
        request_error(&mut world, via_node, MemberChange::Promote(MemberId(id(learner)))),
        ApiError::LearnerNotReady
    );
    open(&mut world, learner);
    wait_until_healthy(&mut world);
    assert!(world.replica().raft().conf_state().is_learner(MemberId(id(learner))));
    assert_eq!(
        ids(request(&mut world, via_node, MemberChange::Promote(MemberId(id(learner))))),
        voter_ids(&[0, 1, 2, 3])
    );
    world.inspect_all().unwrap();
    assert_eq!(world.cluster_nodes().len(), 4);
}

#[test]
fn member_with_a_lost_disk_is_replaced_under_a_new_id() {
    let mut world = healthy_cluster(3);
    let (via_node, leader) = (follower(&world), world.leader().unwrap());
    let lost = (0..3).find(|node| ![via_node, leader].contains(node)).unwrap();
    world.decommission(lost);
    world.membership.lost = Some(lost);
    let new = world.add_node();
    // The lost member counts as down after an election timeout. Adding a voter is then rejected, because four
    // voters need a quorum of three and only two are running.
    world.wait(Duration::from_secs(2)).unwrap();
    assert_eq!(request_error(&mut world, via_node, add(new, false)), ApiError::UnhealthyCluster);
    assert_eq!(
        request_error(&mut world, via_node, MemberChange::Remove(MemberId(id(leader)))),
        ApiError::UnhealthyCluster
    );
    request(&mut world, via_node, MemberChange::Remove(MemberId(id(lost)))).unwrap();
    world.membership.lost = None;
    request(&mut world, via_node, add(new, false)).unwrap();
    open(&mut world, new);
    wait_until_healthy(&mut world);
    world.inspect_all().unwrap();
    assert_eq!(world.cluster_nodes().len(), 3);
    assert_eq!(request_error(&mut world, via_node, add(lost, false)), ApiError::MemberNotFound);
}

#[test]
fn removed_leader_steps_down_and_rejects_further_requests() {
    let mut world = healthy_cluster(4);
    let leader = world.leader().unwrap();
    request(&mut world, leader, MemberChange::Remove(MemberId(id(leader)))).unwrap();
    assert!(world.replica().is_removed() && !world.replica().raft().is_leader());
    assert_eq!(
        request_error(&mut world, leader, MemberChange::Promote(MemberId(id(leader)))),
        ApiError::Stopped
    );
    wait_until_healthy(&mut world);
    world.inspect_all().unwrap();
    assert_eq!(world.cluster_nodes().len(), 2);
}

#[test]
fn invalid_changes_are_rejected_with_etcd_errors() {
    let mut world = healthy_cluster(5);
    let node = follower(&world);
    let new = world.add_node();
    let unknown = id(40);
    let urls = |node: usize| member_of(node, false).peer_urls;
    request(&mut world, node, add(new, true)).unwrap();
    let cases = [
        (
            MemberChange::Add(Member { id: MemberId(unknown), ..member_of(41, true) }),
            ApiError::TooManyLearners,
        ),
        (MemberChange::Add(Member { id: MemberId(unknown), ..member_of(0, false) }), ApiError::PeerUrlExists),
        (add(0, false), ApiError::MemberExists),
        (add(0, true), ApiError::MemberExists),
        (add(new, false), ApiError::MemberExists),
        (MemberChange::Remove(MemberId(unknown)), ApiError::MemberNotFound),
        (MemberChange::Promote(MemberId(unknown)), ApiError::MemberNotFound),
        (MemberChange::Promote(MemberId(id(0))), ApiError::MemberNotLearner),
        (MemberChange::Update { id: MemberId(unknown), peer_urls: urls(50) }, ApiError::MemberNotFound),
        (MemberChange::Update { id: MemberId(id(0)), peer_urls: urls(1) }, ApiError::PeerUrlExists),
    ];
    for (change, error) in cases {
        for via in [node, world.leader().unwrap()] {
            assert_eq!(request_error(&mut world, via, change.clone()), error, "{change:?}");
        }
    }
    request(&mut world, node, MemberChange::Update { id: MemberId(id(0)), peer_urls: urls(50) }).unwrap();
    assert_eq!(world.replica().members().get(MemberId(id(0))).unwrap().peer_urls, urls(50));
}

#[test]
fn concurrent_changes_are_applied_one_at_a_time() {
    let mut world = healthy_cluster(6);
    let nodes = [world.add_node(), world.add_node()];
    // The removed member is a follower, because a removed leader would leave the queued changes unanswered.
    let (leader, removed) = (world.leader().unwrap(), follower(&world));
    let other = 3 - leader - removed;
    let changes = [
        (leader, add(nodes[0], false)),
        (other, add(nodes[1], false)),
        (other, MemberChange::Remove(MemberId(id(removed)))),
    ];
    let numbers = changes.map(|(node, change)| {
        world.select_node(node);
        world.request_change(change).unwrap()
    });
    world.run_until(|world| numbers.iter().all(|number| world.change_response(*number).is_some())).unwrap();
    let responses: Vec<ApplyResult> =
        numbers.iter().map(|number| world.change_response(*number).cloned().unwrap()).collect();
    // After the first add there are four voters, three of them started and healthy. That would be a quorum of
    // five voters, and the second add cannot bring the count to six.
    assert!(responses.iter().any(ApplyResult::is_ok), "{responses:?}");
    let known =
        |error: &ApiError| [ApiError::UnhealthyCluster, ApiError::NotEnoughStartedMembers].contains(error);
    assert!(responses.iter().filter_map(|response| response.as_ref().err()).all(known), "{responses:?}");
    nodes.iter().for_each(|node| open(&mut world, *node));
    wait_until_healthy(&mut world);
    world.inspect_all().unwrap();
}

#[test]
fn partitioned_learner_learns_of_its_removal_after_reconnecting() {
    let mut world = healthy_cluster(7);
    let via_node = follower(&world);
    let learner = world.add_node();
    request(&mut world, via_node, add(learner, true)).unwrap();
    open(&mut world, learner);
    wait_until_healthy(&mut world);
    (0..3).for_each(|node| {
        world.network.cut(node, learner);
        world.network.cut(learner, node);
    });
    request(&mut world, via_node, MemberChange::Remove(MemberId(id(learner)))).unwrap();
    world.wait(Duration::from_secs(5)).unwrap();
    world.select_node(learner);
    assert!(!world.replica().is_removed());
    world.network.heal();
    world.wait(Duration::from_secs(5)).unwrap();
    world.select_node(learner);
    assert!(world.replica().is_removed());
}

#[test]
fn lost_change_times_out_and_change_without_a_leader_exceeds_its_deadline() {
    let mut world = healthy_cluster(8);
    world.network.profile = NetworkProfile::reliable();
    let (via_node, leader) = (follower(&world), world.leader().unwrap());
    // Drop the forwarded change and all other messages from this follower to the leader.
    world.network.cut(via_node, leader);
    world.select_node(via_node);
    let lost = world.request_change(MemberChange::Remove(MemberId(id(via_node)))).unwrap();
    world.run_until(|world| world.change_response(lost).is_some()).unwrap();
    let error = world.change_response(lost).cloned().unwrap().unwrap_err();
    assert!(matches!(error, ApiError::Timeout | ApiError::TimeoutLeaderFailed), "{error:?}");
    for node in (0..3).filter(|node| *node != via_node) {
        world.select_node(node);
        world.kill();
    }
    world.wait(Duration::from_secs(5)).unwrap();
    assert_eq!(
        request_error(&mut world, via_node, MemberChange::Remove(MemberId(id(leader)))),
        ApiError::DeadlineExceeded
    );
}

#[test]
fn removed_member_learns_of_its_removal_after_a_restart() {
    let mut world = healthy_cluster(9);
    let leader = world.leader().unwrap();
    request(&mut world, leader, MemberChange::Remove(MemberId(id(leader)))).unwrap();
    // At this point the applied removal is not in a checkpoint, and the WAL does not record its commit.
    world.kill();
    world.converge().unwrap();
    open(&mut world, leader);
    world.wait(Duration::from_secs(5)).unwrap();
    world.select_node(leader);
    assert!(world.replica().is_removed());
}

#[test]
fn removed_member_learns_of_its_removal_despite_messages_from_another_removed_member() {
    let mut world = healthy_cluster(10);
    let removed = world.leader().unwrap();
    let new = world.add_node();
    request(&mut world, removed, add(new, false)).unwrap();
    open(&mut world, new);
    wait_until_healthy(&mut world);
    world.membership.strict = false;
    let removed = world.leader().unwrap();
    let others: Vec<usize> = (0..4).filter(|node| *node != removed).collect();
    let cut_off = |world: &mut World, from: &[usize]| {
        for node in from {
            world.network.cut(*node, others[0]);
            world.network.cut(others[0], *node);
        }
    };
    cut_off(&mut world, &[removed, others[1], others[2]]);
    request(&mut world, removed, MemberChange::Remove(MemberId(id(removed)))).unwrap();
    world.kill();
    world.run_until(|world| world.leader().is_some()).unwrap();
    let leader = world.leader().unwrap();
    request(&mut world, leader, MemberChange::Remove(MemberId(id(others[0])))).unwrap();
    // The two removed members can now reach each other. One still considers itself a voter and keeps
    // requesting the vote of the other, which is not a voter.
    world.network.heal();
    cut_off(&mut world, &[others[1], others[2]]);
    open(&mut world, removed);
    world.wait(Duration::from_secs(10)).unwrap();
    world.select_node(removed);
    assert!(world.replica().is_removed());
}

#[test]
fn leader_confirms_its_leadership_for_a_renewal_whether_or_not_it_was_paused() {
    let mut world = cluster::without_faults(11);
    world.heal_all().unwrap();
    world.converge().unwrap();
    let lease = (0..20).find_map(|_| {
        world.allow_calls(20);
        world.converge().unwrap();
        let leader = world.leader().unwrap();
        world.select_node(leader);
        // Take the lease that expires last, so that it outlives the test.
        world.replica().leases().lessor().ids_by_expiry().into_iter().last()
    });
    let lease = lease.expect("the workload grants a lease");
    assert!(matches!(world.renew(lease), Renewal::Unconfirmed(..)));
    let leader = world.selected_node();
    world.pause(Duration::from_millis(900));
    world.wait(Duration::from_millis(800)).unwrap();
    world.select_node(leader);
    assert!(matches!(world.renew(lease), Renewal::Unconfirmed(..)));
}
