//! Randomized tests of a whole cluster. A *schedule* is a random sequence of ticks, message faults, writes,
//! crashes, disk corruption and client requests.
//!
//! The invariants must hold after every event. Once the faults end, the cluster must converge and commit a
//! proposal within a bounded number of ticks (invariant 18 in `docs/internals/raft.md`).
//!
//! A seed determines the cluster's settings and its schedule. Seeds 0 to 499 run by default, and
//! `KONTIKI_RAFT_SEEDS` selects another range. A long run, and a run of a single seed, look like this:
//!
//! ```text
//! KONTIKI_RAFT_SEEDS=0..200000 cargo test --release -p kontiki-raft --test integration properties::
//! KONTIKI_RAFT_SEEDS=17..18 cargo test -p kontiki-raft --test integration properties::
//! ```
//!
//! A failing schedule is shrunk before it is reported. `KONTIKI_RAFT_TRACE=1` prints the trace of every
//! failing attempt, ending with the shortest.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use bytes::Bytes;
use proptest::prelude::*;
use proptest::test_runner::{RngAlgorithm, TestRng, TestRunner};
use raft::{ConfChange, ConfChangeOp, Config, EntryKind, LogIndex, MemberId, Message};

use crate::harness::{Cluster, Node};

/// One event of a schedule. The comment on each variant starts with the names of its arguments.
///
/// A number that selects a member or a message is reduced modulo their count. A `leader` argument selects the
/// current leader if there is one and the number is above 32. Otherwise it selects a member in the usual way.
#[derive(Clone, Debug)]
enum Event {
    /// `(bits)`: Normal operation. Every member starts its next write, each member whose bit is set completes
    /// one write, and then all messages in flight are delivered in order.
    Step(u8),
    /// `(member, times)`: The member's clock ticks `times` times.
    Tick(u8, u8),
    /// `(message)`: A message in flight is delivered.
    Deliver(u8),
    /// `(message)`: A message in flight is lost.
    Drop(u8),
    /// `(message)`: A copy of a message is added to the end of the delivery queue.
    Duplicate(u8),
    /// `(message)`: A message moves to the front of the delivery queue.
    Overtake(u8),
    /// `(message)`: A copy of a message is saved for a later `Replay`.
    Keep(u8),
    /// All messages saved by `Keep` are queued after the messages in flight.
    Replay,
    /// `(from, to)`: One direction of one link starts losing messages.
    Block(u8, u8),
    /// `(member)`: The member starts its next disk write.
    Write(u8),
    /// `(member)`: The member's oldest disk write in flight completes.
    Persist(u8),
    /// `(leader)`: The member proposes one entry if the number is even, and two if it is odd.
    Propose(u8),
    /// `(member)`: The member starts a linearizable read.
    Read(u8),
    /// `(leader)`: If the member is a leader, it starts a linearizable read and then proposes an entry.
    ReadAndPropose(u8),
    /// `(leader, to)`: The member tries to transfer leadership to the member `to`.
    Transfer(u8, u8),
    /// `(leader, change)`: The member proposes to add `JOINER` as a learner (0), add it as a voter (1) or
    /// remove it (2), according to `change` modulo 3.
    ConfChange(u8, u8),
    /// `(member)`: The member compacts its log in memory up to its applied index.
    Compact(u8),
    /// `(member)`: The member crashes, loses its incomplete writes, and restarts.
    Restart(u8),
    /// `(member)`: The member makes its applied state durable and deletes the covered entries from its disk.
    Checkpoint(u8),
    /// `(member, count)`: The member restarts after its disk has lost its most recent completed writes. The
    /// number of lost writes is `count` modulo 4.
    Corrupt(u8, u8),
    /// `(member)`: The member restarts with an empty disk.
    Wipe(u8),
    /// `(member, count)`: The member restarts without its last `count` modulo 9 writes, and a peer tells it
    /// that it has lost data.
    RollBack(u8, u8),
    /// `(member)`: The member forwards a proposal to the leader.
    Forward(u8),
    /// `(member, peer)`: The transport reports to the member that its messages to `peer` are being lost.
    Unreachable(u8, u8),
    /// `(member)`: All of the member's links are blocked in both directions.
    Isolate(u8),
    /// All links are unblocked.
    Heal,
    /// `(n)`: The leader is isolated and keeps proposing while time passes for the other members, and is then
    /// reconnected. `n` varies the number of proposals, ticks and steps.
    Depose(u8),
    /// `(member, paused)`: The member pauses (`true`) or resumes (`false`) applying committed entries.
    PauseApply(u8, bool),
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        30 => any::<u8>().prop_map(Event::Step),
        6 => (any::<u8>(), 1u8..16).prop_map(|(id, times)| Event::Tick(id, times)),
        10 => any::<u8>().prop_map(Event::Deliver),
        4 => any::<u8>().prop_map(Event::Drop),
        3 => any::<u8>().prop_map(Event::Duplicate),
        4 => any::<u8>().prop_map(Event::Overtake),
        2 => any::<u8>().prop_map(Event::Keep),
        1 => Just(Event::Replay),
        2 => (any::<u8>(), any::<u8>()).prop_map(|(from, to)| Event::Block(from, to)),
        5 => any::<u8>().prop_map(Event::Write),
        5 => any::<u8>().prop_map(Event::Persist),
        8 => any::<u8>().prop_map(Event::Propose),
        4 => any::<u8>().prop_map(Event::Read),
        2 => any::<u8>().prop_map(Event::ReadAndPropose),
        1 => (any::<u8>(), any::<u8>()).prop_map(|(id, to)| Event::Transfer(id, to)),
        2 => (any::<u8>(), any::<u8>()).prop_map(|(id, change)| Event::ConfChange(id, change)),
        1 => any::<u8>().prop_map(Event::Compact),
        1 => any::<u8>().prop_map(Event::Restart),
        1 => any::<u8>().prop_map(Event::Checkpoint),
        1 => (any::<u8>(), any::<u8>()).prop_map(|(id, count)| Event::Corrupt(id, count)),
        1 => any::<u8>().prop_map(Event::Wipe),
        1 => (any::<u8>(), any::<u8>()).prop_map(|(id, count)| Event::RollBack(id, count)),
        2 => any::<u8>().prop_map(Event::Forward),
        1 => (any::<u8>(), any::<u8>()).prop_map(|(id, peer)| Event::Unreachable(id, peer)),
        2 => any::<u8>().prop_map(Event::Isolate),
        8 => Just(Event::Heal),
        2 => any::<u8>().prop_map(Event::Depose),
        3 => (any::<u8>(), any::<bool>()).prop_map(|(id, paused)| Event::PauseApply(id, paused)),
    ]
}

fn apply_event(cluster: &mut Cluster, saved_messages: &mut Vec<Message>, event: &Event) {
    let ids = cluster.ids();
    let pick = |n: u8| ids[n as usize % ids.len()];
    // Usually selects the leader, for events that other members would only reject.
    let leader = |cluster: &Cluster, n: u8| cluster.leader().filter(|_| n > 32).unwrap_or(pick(n));
    let message_at = |cluster: &Cluster, n: u8| n as usize % cluster.in_flight.len().max(1);
    match *event {
        Event::Step(bits) => step(cluster, bits),
        Event::Tick(id, times) => (0..times).for_each(|_| cluster.tick(pick(id))),
        Event::Deliver(n) => cluster.deliver(message_at(cluster, n)),
        Event::Drop(n) => {
            let n = message_at(cluster, n);
            cluster.drop(n);
        }
        Event::Duplicate(n) => {
            let n = message_at(cluster, n);
            let repeated = cluster.in_flight.get(n).cloned();
            cluster.in_flight.extend(repeated);
        }
        Event::Overtake(n) => {
            let n = message_at(cluster, n);
            if let Some(message) = cluster.in_flight.remove(n) {
                cluster.in_flight.push_front(message);
            }
        }
        Event::Keep(n) => saved_messages.extend(cluster.in_flight.get(message_at(cluster, n)).cloned()),
        Event::Replay => cluster.in_flight.extend(saved_messages.drain(..)),
        Event::Block(from, to) => {
            cluster.blocked.insert((pick(from), pick(to)));
        }
        Event::Write(id) => {
            cluster.write(pick(id));
        }
        Event::Persist(id) => {
            cluster.persist(pick(id));
        }
        Event::Propose(n) => {
            let _ = cluster.propose(leader(cluster, n), &["x", "y"][..1 + n as usize % 2]);
        }
        Event::Read(n) => {
            let _ = cluster.read(pick(n));
        }
        Event::ReadAndPropose(n) => {
            let id = leader(cluster, n);
            if cluster.nodes[&id].raft.is_leader() {
                let _ = cluster.read(id);
                let _ = cluster.propose(id, &["z"]);
            }
        }
        Event::Transfer(n, to) => {
            let id = leader(cluster, n);
            let _ = cluster.raft(id).transfer(MemberId(pick(to)));
            cluster.observe(id);
        }
        Event::ConfChange(n, change) => {
            let op =
                [ConfChangeOp::AddLearner, ConfChangeOp::AddVoter, ConfChangeOp::Remove][change as usize % 3];
            let id = leader(cluster, n);
            // Only `JOINER` is added and removed, so the initial members remain and can always form a quorum.
            let change = ConfChange { op, member: MemberId(JOINER), context: Bytes::new() };
            let _ = cluster.propose_conf_change(id, &change);
        }
        Event::Compact(id) => {
            let id = pick(id);
            let applied = cluster.nodes[&id].raft.applied_index();
            cluster.raft(id).compact(applied);
        }
        Event::Restart(id) => cluster.restart(pick(id)),
        Event::Checkpoint(id) => cluster.checkpoint(pick(id)),
        Event::Corrupt(id, _) | Event::Wipe(id) | Event::RollBack(id, _)
            if !may_lose_data(cluster, pick(id)) => {}
        Event::Corrupt(id, count) => cluster.corrupt(pick(id), count as usize % 4),
        Event::Wipe(id) => cluster.wipe(pick(id)),
        Event::RollBack(id, count) => cluster.roll_back(pick(id), count as usize % 9, true),
        Event::Forward(n) => {
            let id = pick(n);
            let _ = cluster.raft(id).forward(EntryKind::Normal, vec![Bytes::from_static(b"f")]);
            cluster.observe(id);
        }
        Event::Unreachable(id, peer) => cluster.unreachable(pick(id), pick(peer)),
        Event::Isolate(id) => cluster.isolate(pick(id)),
        Event::Heal => cluster.heal(),
        Event::Depose(n) => depose(cluster, n),
        Event::PauseApply(id, paused) => {
            cluster.node(pick(id)).auto_apply = !paused;
            cluster.observe(pick(id));
        }
    }
}

/// Returns whether there are enough voters, and no member other than `id` is still recovering. With two
/// corrupt members, the cluster cannot tell which entries were acknowledged and must stop permanently.
fn may_lose_data(cluster: &Cluster, id: u64) -> bool {
    let is_intact = |(other, node): (&u64, &Node)| *other == id || node.disk.recovering.is_none();
    let initial_members = cluster.nodes.keys().filter(|id| **id != JOINER).count();
    initial_members > 2 && cluster.nodes.iter().all(is_intact)
}

fn step(cluster: &mut Cluster, bits: u8) {
    for (n, id) in cluster.ids().into_iter().enumerate() {
        cluster.write(id);
        if bits >> n & 1 == 1 {
            cluster.persist(id);
        }
        cluster.observe(id);
    }
    (0..cluster.in_flight.len()).for_each(|_| cluster.deliver(0));
}

fn depose(cluster: &mut Cluster, n: u8) {
    let Some(leader) = cluster.leader() else { return };
    cluster.isolate(leader);
    for _ in 0..n % 4 {
        let _ = cluster.propose(leader, &["lost"]);
        step(cluster, n);
    }
    for id in cluster.ids().into_iter().filter(|&id| id != leader) {
        (0..10 + n % 12).for_each(|_| cluster.tick(id));
    }
    (0..4 + n % 4).for_each(|_| step(cluster, u8::MAX));
    cluster.rejoin(leader);
}

/// Ends all faults, and checks that within 100 election timeouts a leader is elected and every member applies
/// its proposal.
///
/// The limit is high because, without pre-vote, the only member that can win may have to wait until it
/// happens to time out first.
fn assert_recovers(cluster: &mut Cluster) {
    cluster.heal();
    cluster.nodes.values_mut().for_each(|node| node.auto_apply = true);
    cluster.stabilize();
    for _ in 0..100 {
        cluster.tick_all(10);
        let Some(leader) = cluster.leader() else { continue };
        if cluster.propose(leader, &["last"]).is_err() {
            continue;
        }
        cluster.stabilize();
        cluster.tick_all(3);
        let commit = cluster.nodes[&leader].raft.commit_index();
        let members = cluster.nodes[&leader].raft.conf_state().clone();
        let converged = members.members().all(|id| cluster.nodes[&id.0].raft.applied_index() == commit);
        let converged = converged && members.members().all(|id| !cluster.nodes[&id.0].raft.is_recovering());
        if converged && commit == cluster.nodes[&leader].raft.last_index() && commit > LogIndex(0) {
            return;
        }
    }
    panic!("the cluster did not converge after the faults ended:\n{}", tail(&cluster.trace));
}

fn tail(trace: &str) -> String {
    let lines: Vec<&str> = trace.lines().collect();
    lines[lines.len().saturating_sub(200)..].join("\n")
}

/// Builds the cluster for `seed`, which determines the number of members and their settings.
fn cluster_for_seed(seed: u64) -> Cluster {
    let ids: &[u64] = [&[1, 2, 3][..], &[1, 2, 3, 4, 5], &[1, 2, 3], &[1, 2, 3, 4], &[1]][seed as usize % 5];
    let mut cluster = Cluster::empty();
    cluster.config = Config {
        inflight_bytes_max: (1 + seed / 5 % 4) * Config::APPEND_OVERHEAD_BYTES,
        append_bytes_max: 60,
        kept_entries_max: seed / 20 % 4,
        pre_vote: seed % 7 != 3,
        check_quorum: seed % 9 != 5,
        uncommitted_bytes_max: if seed % 4 == 1 { 120 } else { 1 << 20 },
        seed,
        ..Config::new(MemberId(1), seed)
    };
    cluster.bootstrap_all(ids);
    cluster.join(JOINER);
    cluster
}

fn run(seed: u64, events: &[Event]) {
    let mut cluster = cluster_for_seed(seed);
    let mut saved_messages = Vec::new();
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        for event in events {
            apply_event(&mut cluster, &mut saved_messages, event);
        }
        assert_recovers(&mut cluster);
    }));
    if let Err(panic) = outcome {
        if std::env::var_os("KONTIKI_RAFT_TRACE").is_some() {
            eprintln!("{}", cluster.trace);
        }
        resume_unwind(panic);
    }
}

/// The ID of the member that membership changes add and remove.
const JOINER: u64 = 9;

#[test]
fn random_schedules_preserve_the_invariants_and_converge() {
    let seeds = std::env::var("KONTIKI_RAFT_SEEDS").unwrap_or("0..500".into());
    let bound = |text: &str| {
        text.parse::<u64>()
            .unwrap_or_else(|_| panic!("KONTIKI_RAFT_SEEDS must be a range such as 0..500, not {seeds}"))
    };
    let (from, to) = seeds
        .split_once("..")
        .unwrap_or_else(|| panic!("KONTIKI_RAFT_SEEDS must be a range such as 0..500, not {seeds}"));
    for seed in bound(from)..bound(to) {
        let mut bytes = [0; 32];
        bytes[..8].copy_from_slice(&seed.to_le_bytes());
        let rng = TestRng::from_seed(RngAlgorithm::ChaCha, &bytes);
        let config = ProptestConfig { cases: 1, failure_persistence: None, ..ProptestConfig::default() };
        let events = proptest::collection::vec(event(), 1..600);
        let result = TestRunner::new_with_rng(config, rng).run(&events, |events| {
            run(seed, &events);
            Ok(())
        });
        result.unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    }
}
