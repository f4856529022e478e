//! Directed scenarios for votes, and for the first moments of a new leader.

use raft::Payload;

use super::Scenario;
use super::script::{Script, Step, id, put};
use crate::call::{Keys, Op, Range, Request};

/// A member votes, restarts, and is then asked for its vote by a second candidate of the same term.
pub const RESTART_BETWEEN_VOTES: Scenario =
    Scenario { name: "restart-between-votes", steps: restart_between_votes };

fn restart_between_votes(script: &mut Script<'_>) -> Step {
    let [voter, first, second] = script.start()?;
    let term = script.raft(voter).term().next();
    // The two candidates know nothing of each other, and the election in `term` never ends.
    script.disconnect(first, second);
    script.hold(move |message| match message.payload {
        Payload::PreVote { .. } => message.from == id(voter) || message.term > term,
        _ => false,
    });
    let [first_request, second_request] = [first, second].map(|candidate| {
        script.hold(move |message| {
            message.from == id(candidate) && matches!(message.payload, Payload::Vote { .. })
        })
    });
    let vote = script.hold(|message| matches!(message.payload, Payload::VoteReply { granted: true, .. }));
    // The restart ends the voter's leadership.
    script.power_cycle(voter)?;
    script.until("both candidates request a vote", |world| {
        world.has_held(first_request) && world.has_held(second_request)
    })?;

    script.world.release(first_request);
    script.until("the first candidate is granted the vote", |world| world.has_held(vote))?;
    script.power_cycle(voter)?;
    script.world.release(second_request);
    script.settle()
}

/// A candidate loses power before its vote for itself is durable.
pub const CAMPAIGN_WITH_STALLED_DISK: Scenario =
    Scenario { name: "campaign-with-stalled-disk", steps: campaign_with_stalled_disk };

fn campaign_with_stalled_disk(script: &mut Script<'_>) -> Step {
    let [leader, candidate, _] = script.start()?;
    let term = script.raft(leader).term();
    script.on(candidate).block_wal();
    script.move_leader(leader, candidate)?;
    script.until_on(candidate, "the campaign begins", |replica| replica.raft().term() > term)?;
    script.settle()?;
    script.power_cycle(candidate)
}

/// A new leader receives a linearizable read while its commit index is still behind an acknowledged write.
pub const READ_AT_NEW_LEADER: Scenario = Scenario { name: "read-at-new-leader", steps: read_at_new_leader };

fn read_at_new_leader(script: &mut Script<'_>) -> Step {
    let [old, new, _] = script.start()?;
    let index = script.hide_next_commit(old);
    script.call(old, put(1))?;
    script.isolate(old);
    // Replies to heartbeats can confirm a read, but the new leader cannot commit its first entry.
    script.hold(|message| matches!(message.payload, Payload::AppendReply { .. }));
    script.elect(new)?;
    script.send(new, Request::Op(Op::Range(Range::new(Keys::all(), 0))))?;
    script.settle()?;
    script.until_on(new, "the new leader does not know of the commit", |replica| {
        replica.raft().commit_index() < index
    })
}

/// A new leader acknowledges a write, and clients then read at the old leader, which knows of neither.
pub const READ_AT_OLD_LEADER: Scenario = Scenario { name: "read-at-old-leader", steps: read_at_old_leader };

fn read_at_old_leader(script: &mut Script<'_>) -> Step {
    let [old, new, _] = script.start()?;
    script.hold(move |message| message.to == id(old));
    script.move_leader(old, new)?;
    script.until_on(new, "the transfer succeeds", |replica| replica.raft().is_leader())?;
    script.call(new, put(1))?;
    // Each read goes to a random thread, and a frontend thread has its own way of confirming a read.
    for _ in 0..3 {
        script.send(old, Request::Op(Op::Range(Range::new(Keys::all(), 0))))?;
    }
    script.settle()?;
    script.until_on(old, "the old leader has not stepped down", |replica| replica.raft().is_leader())
}
