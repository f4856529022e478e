//! Random membership changes during the fault phases of a cluster run.
//!
//! Learners are added and promoted, voters are added, peer URLs are updated, and followers and leaders are
//! removed. Requests go to any member, sometimes two in a row. A member may also lose its disk or find it
//! corrupt, after which it is removed and can be replaced.
//!
//! Arbitrary changes can destroy the quorum permanently even if the server is correct. To prevent that, no
//! other member is removed while a lost member is still in the cluster, and a disk is lost only between fault
//! phases, when no removal can be in flight.

use std::time::Duration;

use engine::membership::MemberChange;
use engine::types::{Member, MemberId};
use storage::disk::pcg::Pcg;

use crate::world::members::member_of;
use crate::world::{RunError, World};

/// The maximum number of nodes in a run, including removed ones.
const NODES_MAX: usize = 12;

/// No voter is added directly to a cluster that already has this many.
const VOTERS_MAX: usize = 6;

/// A wait that is long enough for all messages from the previous fault phase to arrive.
const MESSAGE_DRAIN_TIME: Duration = Duration::from_secs(10);

/// Decides from `seed` whether the run has membership changes, and whether they use etcd's strict
/// reconfiguration check.
pub(super) fn configure(world: &mut World, seed: u64) {
    let mut rng = Pcg::new(seed ^ 0xc0de);
    world.membership.enabled = rng.one_in(3);
    world.membership.strict = rng.one_in(3);
}

/// May destroy or corrupt the disk of one member. This runs before a fault phase, while the cluster is
/// healthy.
pub(super) fn before_fault_phase(world: &mut World) -> Result<(), RunError> {
    if !world.membership.enabled {
        return Ok(());
    }
    if all_disks_intact(world) && world.rng.one_in(2) {
        world.wait(MESSAGE_DRAIN_TIME)?;
        world.converge()?;
        let membership = world.leader_replica().members();
        let voters: Vec<u64> = membership.voters().map(|voter| voter.id.0).collect();
        let others: Vec<usize> = world.cluster_nodes();
        let chosen = others[world.rng.below(others.len() as u64) as usize];
        // The remaining voters must still form a majority.
        if voters.len() >= 3 && world.settings().disk_faults && world.rng.one_in(3) {
            world.select_node(chosen);
            world.wipe();
        } else if voters.len() >= 3 {
            world.lose_disk(chosen);
        }
    }
    Ok(())
}

/// Returns whether no member has lost its disk or has corrupt files.
fn all_disks_intact(world: &World) -> bool {
    world.membership.lost.is_none() && !world.has_corrupt_node()
}

/// Occasionally requests one or two membership changes. This runs before each event of a fault phase.
pub(super) fn during_fault_phase(world: &mut World) -> Result<(), RunError> {
    if !world.membership.enabled || !world.rng.one_in(400) {
        return Ok(());
    }
    // Use any node that considers itself a member, even if its view of the cluster is outdated.
    let running: Vec<usize> = world.running_members();
    let Some(&node_index) = running.get(world.rng.below(running.len().max(1) as u64) as usize) else {
        return Ok(());
    };
    for _ in 0..1 + world.rng.below(2) {
        world.select_node(node_index);
        if !world.is_running() {
            return Ok(());
        }
        let Some(change) = random_change(world) else { continue };
        world.request_change(change)?;
    }
    Ok(())
}

/// Returns a random change based on the membership that the selected node knows.
fn random_change(world: &mut World) -> Option<MemberChange> {
    let members: Vec<Member> = world.replica().members().members().cloned().collect();
    let voters = members.iter().filter(|member| !member.is_learner).count();
    let chosen = members[world.rng.below(members.len() as u64) as usize].clone();
    if let Some(lost) = world.membership.lost
        && world.rng.one_in(2)
    {
        return Some(MemberChange::Remove(member_of(lost, false).id));
    }
    let leader = world.replica().raft().leader();
    match world.rng.below(if world.settings().disk_faults { 11 } else { 10 }) {
        // Try to add a removed member again. This must fail, because member IDs are never reused.
        10 => {
            let membership = world.replica().members();
            let mut nodes = (0..world.nodes()).map(|node| member_of(node, false));
            nodes.find(|node| membership.is_removed(node.id)).map(MemberChange::Add)
        }
        0..=2 if world.nodes() < NODES_MAX => new_member(world, true),
        3 | 4 if world.nodes() < NODES_MAX && voters < VOTERS_MAX => new_member(world, false),
        5 | 6 => {
            let learner = members.iter().find(|member| member.is_learner).unwrap_or(&chosen);
            Some(MemberChange::Promote(learner.id))
        }
        7 | 8 if all_disks_intact(world) && voters >= 3 => {
            let id = leader.map(|leader| leader.0).filter(|_| world.rng.one_in(3)).unwrap_or(chosen.id.0);
            Some(MemberChange::Remove(MemberId(id)))
        }
        9 => {
            let other = &members[world.rng.below(members.len() as u64) as usize];
            let mut peer_urls = vec![format!("http://moved:{}", world.rng.below(1000))];
            peer_urls.extend(other.peer_urls.iter().cloned());
            Some(MemberChange::Update { id: chosen.id, peer_urls })
        }
        _ => None,
    }
}

/// Creates a node and returns the change that adds it. Half of the new nodes start before they are added.
fn new_member(world: &mut World, is_learner: bool) -> Option<MemberChange> {
    let node_index = world.selected_node();
    let node = world.add_node();
    if world.rng.one_in(2) {
        world.select_node(node);
        world.open().expect("a node with an empty disk starts");
        world.select_node(node_index);
    }
    Some(MemberChange::Add(member_of(node, is_learner)))
}

/// Cleans up after the cluster has converged. Each removed node may be decommissioned, and a lost member that
/// has been removed no longer blocks other removals.
pub(super) fn after_recovery(world: &mut World) {
    if !world.membership.enabled {
        return;
    }
    let membership = world.leader_replica().members().clone();
    for node in 0..world.nodes() {
        if membership.is_removed(member_of(node, false).id) {
            if world.membership.lost == Some(node) {
                world.membership.lost = None;
            }
            if world.rng.one_in(2) {
                world.decommission(node);
            }
        }
    }
}
