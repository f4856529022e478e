//! Directed scenarios for the replication of entries and snapshots.

use raft::{AppendOutcome, Payload};

use super::Scenario;
use super::script::{Script, Step, id, put};

/// A leader loses an entry in a power cut, and is elected again. It then receives a follower's
/// acknowledgement of the lost entry, whose index now belongs to an entry that only the leader has.
pub const ACK_FROM_OLDER_TERM: Scenario =
    Scenario { name: "ack-from-older-term", steps: ack_from_older_term };

fn ack_from_older_term(script: &mut Script<'_>) -> Step {
    let [leader, follower, other] = script.start()?;
    let (term, index) = (script.raft(leader).term(), script.raft(leader).last_index().next());
    let ack = script.hold(move |message| match message.payload {
        Payload::AppendReply { outcome, .. } => {
            message.term == term && outcome == AppendOutcome::Matched { index }
        }
        _ => false,
    });
    script.isolate(other);
    script.on(leader).block_wal();
    script.send(leader, put(1))?;
    script.until("the follower acknowledges the entry", |world| world.has_held(ack))?;

    script.isolate(follower);
    script.power_cycle(leader)?;
    script.hold(|message| matches!(message.payload, Payload::Append { .. }));
    script.elect(leader)?;
    script.until_on(leader, "an entry of the new term has the same index", |replica| {
        let raft = replica.raft();
        raft.durable_index() == index && raft.term_at(index) == Some(raft.term())
    })?;
    script.world.release(ack);
    script.settle()
}

/// A follower's log ends with an entry that conflicts with a committed one. While the leader probes that log,
/// the follower responds to a heartbeat from the leader's earlier term, which acknowledges index zero.
///
/// A leader that took this for the reply to its probe would send its log from the start. The follower would
/// then receive the commit index in messages that end before the conflict.
pub const APPEND_BEFORE_CONFLICT: Scenario =
    Scenario { name: "append-before-conflict", steps: append_before_conflict };

fn append_before_conflict(script: &mut Script<'_>) -> Step {
    script.world.settings_mut().send_entries_singly();
    let [leader, follower, _] = script.start()?;
    let term = script.raft(leader).term();
    let old_heartbeat = script.hold(move |message| {
        (message.to, message.term) == (id(follower), term)
            && matches!(message.payload, Payload::Heartbeat { .. })
    });
    script.until("a heartbeat is delayed", |world| world.has_held(old_heartbeat))?;
    // The last entry that both logs share must be above the follower's commit index.
    let shared = script.hide_next_commit(leader);
    script.call(leader, put(1))?;

    // The follower leads for one term, and the entry that it appends reaches no other member.
    script.isolate(leader);
    script.hold(move |message| {
        message.from == id(follower) && matches!(message.payload, Payload::Append { .. })
    });
    script.elect(follower)?;
    script.isolate(follower);
    script.elect(leader)?;
    script.until_on(leader, "the conflicting index is committed", |replica| {
        replica.raft().commit_index() > shared
    })?;

    // The messages that would replace the follower's entry are delayed.
    script.hold(move |message| match message.payload {
        Payload::Append { prev_index, .. } => message.to == id(follower) && prev_index >= shared,
        _ => false,
    });
    script.world.network.heal();
    script.until_on(follower, "the follower accepts the leader", |replica| {
        replica.raft().leader() == Some(id(leader))
    })?;
    script.world.release(old_heartbeat);
    script.settle()
}

/// A follower has received a whole snapshot, and loses power before the snapshot's mark is in its WAL.
pub const POWER_CUT_BEFORE_MARK: Scenario =
    Scenario { name: "power-cut-before-mark", steps: power_cut_before_mark };

fn power_cut_before_mark(script: &mut Script<'_>) -> Step {
    script.world.settings_mut().retain_no_entries();
    script.world.settings_mut().checkpoint_every_entry();
    let [leader, follower, _] = script.start()?;
    script.isolate(follower);
    (1..=3).try_for_each(|number| script.call(leader, put(number)))?;
    let needed = script.raft(follower).last_index().next();
    script
        .until_on(leader, "the leader compacts its log", |replica| replica.raft().first_index() > needed)?;

    script.on(follower).block_wal();
    script.world.network.heal();
    script.until_on(follower, "Raft accepts the snapshot", |replica| replica.mode().is_installing())?;
    script.settle()?;
    script.power_cycle(follower)
}

/// A member's last entries are replaced. It then becomes the leader, and reads those indexes from its WAL for a
/// lagging follower. The WAL still holds the old entries as well.
pub const CATCH_UP_FROM_TRUNCATED_WAL: Scenario =
    Scenario { name: "catch-up-from-truncated-wal", steps: catch_up_from_truncated_wal };

fn catch_up_from_truncated_wal(script: &mut Script<'_>) -> Step {
    script.world.settings_mut().serve_followers_from_the_wal();
    let [old, new, lagging] = script.start()?;
    let appends = script
        .hold(move |message| message.to == id(lagging) && matches!(message.payload, Payload::Append { .. }));
    script.call(old, put(1))?;
    script.isolate(old);
    script.send(old, put(2))?;
    script.settle()?;

    script.elect(new)?;
    script.world.network.heal();
    script.call(new, put(3))?;
    script.move_leader(new, old)?;
    script.until_on(old, "the transfer succeeds", |replica| replica.raft().is_leader())?;
    script.call(old, put(4))?;
    script.world.discard(appends);
    let index = script.raft(old).commit_index();
    script.until_on(lagging, "the follower catches up", |replica| replica.raft().applied_index() >= index)
}
