//! The course of each kind of liveness run, from a healthy cluster on.

use std::time::Duration;

use engine::error::ApiError;
use engine::membership::MemberChange;

use super::client::Load;
use super::faults::Fault;
use super::health_checker::Expectation;
use super::run::Run;
use super::service_checker::{ELECTION_TIMEOUT, RECOVERY_TIME};
use crate::directed::script::id;
use crate::world::RunError;
use crate::world::hangs::Hang;

/// The time for which a cluster that must have recovered is observed. It includes the expiry of a lease.
const OBSERVATION_TIME: Duration = Duration::from_secs(5);

/// The time for which a slow or busy cluster is observed.
const SLOW_TIME: Duration = Duration::from_secs(12);

/// The time for which the server tries to transfer leadership before it shuts down.
const TRANSFER_TIME_MAX: Duration = Duration::from_secs(2);

/// The bandwidth of a slow link, in bytes per second.
const SLOW_BYTES_PER_SECOND: u64 = 15_000;

/// The size of a value that takes longer than the stuck timeout on a slow link.
const HUGE_VALUE_BYTES: usize = 45_000;

/// The number of turns for which a follower is stalled. Each turn sends it at least one `Append` message.
const STALLED_TURN_COUNT: usize = 600;

type Step = Result<(), RunError>;

fn ensure(condition: bool, message: impl FnOnce() -> String) -> Step {
    if condition { Ok(()) } else { Err(RunError::Violation(message())) }
}

/// Gives one or two faults to a minority, which includes the leader in half of the runs. An operator may act
/// when the cluster has recovered.
pub(super) fn faulty_minority(run: &mut Run<'_>) -> Step {
    run.service.is_enforced = true;
    let mut node = if run.rng.one_in(2) { run.leader()? } else { random_node(run) };
    run.connect_single(node % run.voter_count)?;
    let fault = Fault::random(&mut run.rng);
    run.inject(node, fault);
    if run.rng.one_in(2) {
        let delay = Duration::from_millis(run.rng.below(2) * run.rng.below(4_000));
        run.wait(delay)?;
        let other = random_node(run);
        if run.voter_count == 5 || node.max(other) >= run.voter_count {
            node = other;
        }
        let fault = Fault::random(&mut run.rng);
        run.inject(node, fault);
    }
    run.wait_beyond_recovery(OBSERVATION_TIME)?;
    match run.rng.below(6) {
        0 | 1 => repair(run),
        2 => remove_faulty_member(run, node),
        3 => remove_healthy_member(run),
        4 => stop_leader(run),
        _ => kill_leader(run, run.leader()?),
    }
}

fn random_node(run: &mut Run<'_>) -> usize {
    run.rng.below(run.world.nodes() as u64) as usize
}

fn healthy_voters(run: &Run<'_>) -> Vec<usize> {
    (0..run.voter_count).filter(|node| !run.faults.is_faulty(*node)).collect()
}

/// Repairs the faults. Their members must serve clients again without a restart, and no request may be lost.
fn repair(run: &mut Run<'_>) -> Step {
    let node = run.single.as_ref().expect("the scenario has connected this client").1;
    let was_full = run.faults.of(node).any(|fault| matches!(fault, Fault::FullDisk { .. }));
    let committed = run.world.leader_replica().raft().commit_index().0;
    let (nodes, repaired_at) = (run.repair(), run.now());
    run.until("a repaired member serves clients again", |run| {
        // Only a member with a full disk may have made its clients back off.
        (!was_full || run.single_service.has_written_since(node, repaired_at))
            && run.world.replica_of(node).is_some_and(|replica| {
                let health = replica.health();
                replica.published().index > committed
                    && health.shedding().or(health.condition().stuck()).is_none()
            })
    })?;
    run.single_service.flawless_from = Some(run.now() + ELECTION_TIMEOUT);
    run.wait(RECOVERY_TIME + ELECTION_TIMEOUT)?;
    run.until("a repaired member serves clients again", |run| {
        nodes.iter().all(|node| *node >= run.voter_count || run.service.has_written_since(*node, repaired_at))
    })
}

/// Removes the member on `node` through a healthy one, and stops it.
fn remove_faulty_member(run: &mut Run<'_>, node: usize) -> Step {
    let leader = run.leader()?;
    let is_connected = |peer: &usize| !run.lanes.is_faulty(*peer, leader);
    let peers: Vec<usize> = healthy_voters(run).into_iter().filter(is_connected).collect();
    if peers.len() < healthy_voters(run).len() {
        return Ok(());
    }
    let peer = peers[run.rng.below(peers.len() as u64) as usize];
    run.service.on_disturbed(run.now());
    let response = run.change(peer, MemberChange::Remove(id(node)))?;
    ensure(response.is_ok(), || format!("a faulty member cannot be removed: {response:?}"))?;
    run.kill(node);
    run.wait_beyond_recovery(ELECTION_TIMEOUT)
}

/// Tries to remove a healthy follower, if the remaining majority would have to include a stuck member.
fn remove_healthy_member(run: &mut Run<'_>) -> Step {
    let (leader, remaining_count) = (run.leader()?, run.voter_count - 1);
    let stuck_count = (0..run.voter_count).filter(|node| run.health.is_known_stuck(run.now(), *node)).count();
    let follower = healthy_voters(run).into_iter().find(|node| *node != leader);
    let Some(node) = follower.filter(|_| remaining_count - stuck_count <= remaining_count / 2) else {
        return Ok(());
    };
    let response = run.change(leader, MemberChange::Remove(id(node)))?;
    ensure(response == Err(ApiError::UnhealthyCluster), || {
        format!("a removal relies on a stuck member: {response:?}")
    })
}

/// Has the leader hand over as it does before a graceful shutdown, and stops it.
fn stop_leader(run: &mut Run<'_>) -> Step {
    let (leader, deadline) = (run.leader()?, run.now() + TRANSFER_TIME_MAX);
    run.service.on_disturbed(run.now());
    while let Some(transferee) = run
        .world
        .with_replica(leader, |replica, now| replica.membership_mut().transfer_before_shutdown(now))
        .flatten()
    {
        let is_stuck = |node| id(node) == transferee && run.health.is_known_stuck(run.now(), node);
        ensure(!(0..run.voter_count).any(is_stuck), || {
            format!("the leader hands over to the stuck member {transferee}")
        })?;
        ensure(run.now() < deadline, || "the leader does not hand over before it shuts down".into())?;
        run.take_turn()?;
    }
    kill_leader(run, leader)
}

/// Ends the process of `leader`. If no healthy majority remains, the run checks only the order of campaigns.
fn kill_leader(run: &mut Run<'_>, leader: usize) -> Step {
    run.service.on_disturbed(run.now());
    run.kill(leader);
    if healthy_voters(run).into_iter().filter(|node| *node != leader).count() <= run.voter_count / 2 {
        return run.wait(ELECTION_TIMEOUT);
    }
    run.wait_beyond_recovery(ELECTION_TIMEOUT)
}

/// Gives a fault of the disk to a majority or to all members, which may be only one. None may keep shedding
/// clients or moving the leadership. After hung disks, the cluster must come back.
pub(super) fn faulty_majority(run: &mut Run<'_>) -> Step {
    run.health.expectation = Expectation::FaultyMajority;
    let (first, fault) = (random_node(run), Fault::of_disk(&mut run.rng));
    let count = if run.rng.one_in(2) { run.voter_count } else { run.voter_count / 2 + 1 };
    (first..first + count).for_each(|node| run.inject(node % run.voter_count, fault));
    // Full disks may free some space and fill up again for ever, so the run does not wait for the last disturbance.
    run.wait(RECOVERY_TIME + 2 * OBSERVATION_TIME)?;
    // Full disks raise the NOSPACE alarm, which rejects writes until an operator disarms it.
    if !matches!(fault, Fault::Hung(Hang::Writes | Hang::WalWrites | Hang::Reads)) {
        return Ok(());
    }
    run.repair();
    run.service.on_disturbed(run.now());
    run.service.is_enforced = true;
    run.health.expectation = Expectation::HealthyMajority;
    run.wait_beyond_recovery(ELECTION_TIMEOUT)
}

/// Stalls the WAL or all writes of a follower under many small writes. No client may notice.
pub(super) fn stalled_follower(run: &mut Run<'_>) -> Step {
    let node = (run.leader()? + 1) % run.voter_count;
    run.connect_single(node)?;
    run.service.flawless_from = Some(run.now());
    run.single_service.flawless_from = Some(run.now());
    let hang = if run.rng.one_in(2) { Hang::WalWrites } else { Hang::Writes };
    run.inject(node, Fault::Hung(hang));
    for _ in 0..STALLED_TURN_COUNT {
        let now = run.now();
        run.clients.iter_mut().for_each(|client| client.start_put(now, 20));
        run.take_turn()?;
    }
    run.repair();
    run.wait(OBSERVATION_TIME)
}

/// Makes all disks equally slow, with up to several seconds for each write.
pub(super) fn slow_disks(run: &mut Run<'_>) -> Step {
    let delay = Duration::from_millis([100, 400, 1_200, 2_000, 4_000][run.rng.below(5) as usize]);
    run.health.expectation =
        if delay < ELECTION_TIMEOUT { Expectation::Slow } else { Expectation::EquallyStuck };
    (0..run.world.nodes()).for_each(|node| run.world.slow_down_writes(node, delay));
    run.wait(SLOW_TIME + 3 * delay)
}

/// Makes the links of one member or of all so slow that one message takes longer than the stuck timeout.
pub(super) fn slow_links(run: &mut Run<'_>) -> Step {
    run.health.expectation = Expectation::Slow;
    run.load = Load::SmallPuts;
    let only_node = run.rng.one_in(2).then(|| random_node(run));
    for node in (0..run.world.nodes()).filter(|node| only_node.is_none_or(|only| only == *node)) {
        slow_down_links(run, node, SLOW_BYTES_PER_SECOND);
    }
    for _ in 0..2 {
        let now = run.now();
        run.clients[0].start_put(now, HUGE_VALUE_BYTES);
        run.wait(SLOW_TIME)?;
    }
    Ok(())
}

fn slow_down_links(run: &mut Run<'_>, node: usize, bytes_per_second: u64) {
    for peer in 0..run.world.nodes() {
        run.lanes.link_mut(node, peer).bytes_per_second = Some(bytes_per_second);
        run.lanes.link_mut(peer, node).bytes_per_second = Some(bytes_per_second);
    }
}

/// Sends a burst of writes that takes the disks several stuck timeouts to store.
pub(super) fn busy(run: &mut Run<'_>) -> Step {
    run.health.expectation = Expectation::Slow;
    (0..run.world.nodes()).for_each(|node| run.world.slow_down_writes(node, Duration::from_millis(200)));
    let now = run.now();
    (0..150).for_each(|_| run.clients[0].start_put(now, 4_000));
    run.wait(SLOW_TIME)
}

/// Stops a follower for a while. It then catches up over a slow link, from the log or from a snapshot.
pub(super) fn catching_up(run: &mut Run<'_>) -> Step {
    run.health.expectation = Expectation::Slow;
    let node = (run.leader()? + 1) % run.voter_count;
    run.kill(node);
    for _ in 0..20 {
        let now = run.now();
        run.clients[0].start_put(now, 5_000);
        run.wait(Duration::from_millis(200))?;
    }
    run.load = Load::SmallPuts;
    slow_down_links(run, node, 2 * SLOW_BYTES_PER_SECOND);
    run.open(node)?;
    let index = run.world.replica_of(run.leader()?).map(|replica| replica.published().index);
    run.until("a follower has caught up", |run| {
        run.world.replica_of(node).map(|replica| replica.published().index) >= index
    })?;
    run.wait(OBSERVATION_TIME)
}

/// Leaves the cluster without requests for a while. The first ones afterwards must be served at once.
pub(super) fn idle(run: &mut Run<'_>) -> Step {
    run.health.expectation = Expectation::Slow;
    run.service.is_enforced = true;
    let load = std::mem::replace(&mut run.load, Load::Idle);
    run.wait(SLOW_TIME)?;
    run.load = load;
    run.wait(OBSERVATION_TIME)
}
