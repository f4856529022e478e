//! Directed scenarios for the rules that let a follower serve a request in one round trip: immediate responses
//! to its reads, overlapping read rounds, and commits on followers.

use std::time::Duration;

use engine::membership::MemberChange;
use raft::Payload;

use super::Scenario;
use super::script::{Script, Step, id, put};
use crate::call::{Keys, Op, Range, Request};
use crate::world::members::member_of;

/// Two of five voters know nothing of a new leader and its write. One of them is the old leader, and a client
/// reads at the other.
pub const READ_IN_MINORITY: Scenario = Scenario { name: "read-in-minority", steps: read_in_minority };

fn read_in_minority(script: &mut Script<'_>) -> Step {
    script.world.membership.enabled = true;
    let [old, new, reader] = script.start()?;
    for _ in 0..2 {
        let node = script.world.add_node();
        script.change(old, MemberChange::Add(member_of(node, false)))?;
        script.on(node).open()?;
        script.world.converge()?;
    }
    let term = script.raft(old).term();
    script.hold(move |message| message.term > term && [id(old), id(reader)].contains(&message.to));
    script.move_leader(old, new)?;
    script.until_on(new, "the transfer succeeds", |replica| replica.raft().is_leader())?;
    script.call(new, put(1))?;
    read_at_old_leader(script, reader, old)
}

/// A follower's request for a read index reaches the old leader only after a new leader has acknowledged a
/// write, and while a later read waits at the old leader.
pub const DELAYED_READ_REQUEST: Scenario =
    Scenario { name: "delayed-read-request", steps: delayed_read_request };

fn delayed_read_request(script: &mut Script<'_>) -> Step {
    let [old, new, other] = script.start()?;
    let request = script.hold(|message| matches!(message.payload, Payload::ReadIndex { .. }));
    script.send(other, read_all())?;
    script.until("the follower requests a read index", |world| world.has_held(request))?;
    write_at_successor(script, old, new)?;
    read_at_old_leader(script, old, old)?;
    script.world.release(request);
    script.settle()
}

/// The echo of a read round reaches the old leader only after a new leader has acknowledged a write, and
/// while a later round waits too.
pub const DELAYED_ECHO: Scenario = Scenario { name: "delayed-echo", steps: delayed_echo };

fn delayed_echo(script: &mut Script<'_>) -> Step {
    let [old, new, _] = script.start()?;
    let term = script.raft(old).term();
    let echoes = script.hold(move |message| {
        message.term == term && matches!(message.payload, Payload::HeartbeatReply { .. })
    });
    script.send(old, read_all())?;
    script.settle()?;
    write_at_successor(script, old, new)?;
    read_at_old_leader(script, old, old)?;
    script.world.release(echoes);
    script.settle()
}

/// A follower stores an entry that it has forwarded, while the leader's own write does not complete.
pub const FORWARD_TO_STALLED_DISK: Scenario =
    Scenario { name: "forward-to-stalled-disk", steps: forward_to_stalled_disk };

fn forward_to_stalled_disk(script: &mut Script<'_>) -> Step {
    let [leader, follower, other] = script.start()?;
    let index = script.raft(leader).last_index().next();
    script.isolate(other);
    script.on(leader).block_wal();
    script.send(follower, put(1))?;
    script.until_on(follower, "the follower stores the entry", |replica| {
        replica.raft().durable_index() >= index
    })?;
    script.settle()?;
    script.power_cycle(leader)
}

/// A follower receives an announcement but not its entry. The next leader puts another entry at that index,
/// and sends it to the follower before it is durable.
pub const ANNOUNCEMENT_FROM_OLDER_TERM: Scenario =
    Scenario { name: "announcement-from-older-term", steps: announcement_from_older_term };

fn announcement_from_older_term(script: &mut Script<'_>) -> Step {
    let [old, new, follower] = script.start()?;
    let index = script.raft(old).last_index().next();
    withhold_entries(script, old);
    script.send(follower, put(1))?;
    script.settle()?;

    script.isolate(old);
    let vote = script.hold(|message| matches!(message.payload, Payload::VoteReply { .. }));
    script.hold(move |message| message.from != id(new) && matches!(message.payload, Payload::PreVote { .. }));
    script.until("the follower votes", |world| world.has_held(vote))?;
    script.on(new).block_wal();
    script.world.release(vote);
    script.until_on(follower, "the follower stores an entry of the new term", |replica| {
        replica.raft().durable_index() >= index
    })?;
    script.settle()?;
    script.power_cycle(new)
}

/// A follower acknowledges a write that the leader has not committed. Clients then read at the other two
/// members.
pub const READ_AFTER_FOLLOWER_COMMIT: Scenario =
    Scenario { name: "read-after-follower-commit", steps: read_after_follower_commit };

fn read_after_follower_commit(script: &mut Script<'_>) -> Step {
    let [leader, follower, other] = script.start()?;
    call_before_leader_commits(script, leader, follower, put(1))?;
    script.send(leader, read_all())?;
    script.send(other, read_all())?;
    script.settle()
}

/// A follower acknowledges a revocation that the leader has not committed. Clients then renew the lease.
pub const RENEWAL_AFTER_FOLLOWER_COMMIT: Scenario =
    Scenario { name: "renewal-after-follower-commit", steps: renewal_after_follower_commit };

fn renewal_after_follower_commit(script: &mut Script<'_>) -> Step {
    let [leader, follower, other] = script.start()?;
    script.call(leader, Request::Grant { id: 1, ttl: 60 })?;
    script.settle()?;
    call_before_leader_commits(script, leader, follower, Request::Revoke(1))?;
    script.send(leader, Request::Renew(1))?;
    script.send(other, Request::Renew(1))?;
    script.settle()
}

/// A read waits for announced entries that are then lost with their leader. No write follows, so the
/// log never reaches the read index.
pub const READ_OF_LOST_ENTRIES: Scenario =
    Scenario { name: "read-of-lost-entries", steps: read_of_lost_entries };

fn read_of_lost_entries(script: &mut Script<'_>) -> Step {
    let [old, new, reader] = script.start()?;
    let index = script.raft(old).last_index();
    withhold_entries(script, old);
    script.send(new, put(1))?;
    script.send(new, put(2))?;
    script.settle()?;
    script.until_on(old, "the leader has both entries", |replica| {
        replica.raft().durable_index().0 == index.0 + 2
    })?;
    let read = script.on(reader).call(read_all())?;
    script.settle()?;

    // Without the restart, the member would propose the writes again.
    script.isolate(old);
    script.power_cycle(new)?;
    script.elect(new)?;
    script.settle()?;
    // The checks after the scenario write, so the read must have ended before them.
    script.world.wait(Duration::from_secs(1))?;
    script.expect_served(read, "a read waits for entries that the new leader lacks")?;
    script.world.network.heal();
    Ok(script.world.converge()?)
}

fn read_all() -> Request {
    Request::Op(Op::Range(Range::new(Keys::all(), 0)))
}

/// Holds the entries that `leader` sends in its current term. Its heartbeats and announcements still arrive.
fn withhold_entries(script: &mut Script<'_>, leader: usize) {
    let term = script.raft(leader).term();
    script.hold(move |message| message.term == term && matches!(message.payload, Payload::Append { .. }));
}

/// Transfers leadership to `new` and writes there, without `old` learning of either.
fn write_at_successor(script: &mut Script<'_>, old: usize, new: usize) -> Step {
    script.hold(move |message| message.to == id(old));
    script.move_leader(old, new)?;
    script.until_on(new, "the transfer succeeds", |replica| replica.raft().is_leader())?;
    script.call(new, put(1))
}

/// Sends a read to `reader` while `old` still considers itself the leader.
fn read_at_old_leader(script: &mut Script<'_>, reader: usize, old: usize) -> Step {
    script.send(reader, read_all())?;
    script.settle()?;
    script.until_on(old, "the old leader has not stepped down", |replica| replica.raft().is_leader())
}

/// Completes `request` at `follower`, while the leader receives no acknowledgement of its entry.
fn call_before_leader_commits(
    script: &mut Script<'_>,
    leader: usize,
    follower: usize,
    request: Request,
) -> Step {
    let index = script.raft(leader).last_index().next();
    script.hold(|message| matches!(message.payload, Payload::AppendReply { .. }));
    script.call(follower, request)?;
    script.until_on(leader, "the leader has not committed the entry", |replica| {
        replica.raft().is_leader() && replica.raft().commit_index() < index
    })
}
