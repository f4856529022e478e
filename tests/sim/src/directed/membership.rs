//! Directed scenarios for membership changes, and for the members that must not count towards a quorum.

use std::time::Duration;

use engine::membership::MemberChange;
use raft::{MemberId, Role};

use super::Scenario;
use super::script::{Script, Step, id, put};
use crate::world::members::member_of;

/// The leader of two voters can reach only a learner. It receives a write, steps down and campaigns.
///
/// With three voters, a majority that wrongly included one learner would still contain two of them.
pub const LEADER_WITH_LEARNER: Scenario =
    Scenario { name: "leader-with-learner", steps: leader_with_learner };

fn leader_with_learner(script: &mut Script<'_>) -> Step {
    let [leader, voter, removed] = start(script)?;
    script.change(leader, remove(removed))?;
    script.world.decommission(removed);
    let learner = script.world.add_node();
    script.change(leader, MemberChange::Add(member_of(learner, true)))?;
    script.on(learner).open()?;
    script.world.converge()?;

    script.isolate(voter);
    script.send(leader, put(1))?;
    script.until_on(leader, "the leader campaigns", |replica| replica.raft().role() == Role::PreCandidate)?;
    // The learner may ignore the first request, because it has recently had a leader.
    Ok(script.world.wait(Duration::from_secs(3))?)
}

/// The leader of two voters receives a write, and can reach only a member that it has removed.
pub const LEADER_WITH_REMOVED_MEMBER: Scenario =
    Scenario { name: "leader-with-removed-member", steps: leader_with_removed_member };

fn leader_with_removed_member(script: &mut Script<'_>) -> Step {
    let [leader, voter, removed] = start(script)?;
    script.change(leader, remove(removed))?;
    script.isolate(voter);
    script.send(leader, put(1))?;
    script.settle()
}

/// The leader is asked to remove both followers at once. They never learn that a removal is committed, and
/// elect one of themselves.
///
/// If both removals were committed, the old leader would be a majority by itself.
pub const TWO_REMOVALS: Scenario = Scenario { name: "two-removals", steps: two_removals };

fn two_removals(script: &mut Script<'_>) -> Step {
    let [old, new, other] = start(script)?;
    script.disconnect(old, other);
    let index = script.hide_next_commit(old);
    script.on(old).request_change(remove(other))?;
    script.on(old).request_change(remove(new))?;
    script
        .until_on(old, "the first removal is applied", |replica| replica.raft().applied_index() >= index)?;
    script.settle()?;

    script.isolate(old);
    script.send(old, put(1))?;
    script.elect(new)
}

/// A member restarts without a checkpoint, and replays the entries from before a removal that it has applied.
pub const REPLAY_OF_REMOVAL: Scenario = Scenario { name: "replay-of-removal", steps: replay_of_removal };

fn replay_of_removal(script: &mut Script<'_>) -> Step {
    script.world.settings_mut().replay_slowly();
    let [leader, follower, removed] = start(script)?;
    (1..=20).try_for_each(|number| script.call(leader, put(number)))?;
    script.change(follower, remove(removed))?;
    script.settle()?;

    let index = script.raft(follower).applied_index();
    script.power_cycle(follower)?;
    script.until_on(follower, "the replay takes several iterations", |replica| {
        replica.raft().applied_index() < index
    })?;
    script.settle()
}

/// A follower is asked to remove itself, and learns of the result only from a peer's notification.
pub const FOLLOWER_REMOVES_ITSELF: Scenario =
    Scenario { name: "follower-removes-itself", steps: follower_removes_itself };

fn follower_removes_itself(script: &mut Script<'_>) -> Step {
    let [_, follower, _] = start(script)?;
    script.hold(move |message| message.to == id(follower));
    script.change(follower, remove(follower))
}

/// Starts a cluster whose members have names and URLs. Returns the leader and its followers.
fn start(script: &mut Script<'_>) -> Step<[usize; 3]> {
    script.world.membership.enabled = true;
    script.start()
}

fn remove(node: usize) -> MemberChange {
    MemberChange::Remove(MemberId(id(node).0))
}
