//! Directed scenarios in which a member is asked before it has applied a write that another has acknowledged.
//!
//! The model covers neither snapshots nor permissions, so these scenarios check that a response reflects the
//! acknowledged write themselves.

use engine::auth::AuthRequest;
use engine::error::ApiError;
use net::pb::etcdserverpb as pb;
use prost::Message;
use raft::Payload;

use super::Scenario;
use super::script::{Script, ScriptError, Step, id, put, violation};
use crate::call::{Keys, Op, Range, Request};
use crate::connection::{CallFailure, EndedCall, Reading, SimulatedConnection};
use crate::service_thread::ClientId;
use crate::wire;
use crate::world::holds::HoldId;

/// The flow-control window of a scenario's own client, in bytes.
const WINDOW_BYTES: u32 = 1 << 20;

/// A follower acknowledges a write, and a client then takes a snapshot of the leader.
pub const SNAPSHOT_AFTER_FOLLOWER_COMMIT: Scenario =
    Scenario { name: "snapshot-after-follower-commit", steps: snapshot_after_follower_commit };

fn snapshot_after_follower_commit(script: &mut Script<'_>) -> Step {
    const VALUE: &[u8] = b"v123456789";
    let [leader, follower, _] = script.start()?;
    let replies = hold_replies(script);
    script.call(follower, put(123_456_789))?;
    let ended = call(
        script,
        (leader, ClientId::Scripted(0)),
        ("/etcdserverpb.Maintenance/Snapshot", Vec::new()),
        replies,
    )?;
    let blobs = ended.messages.into_iter().map(|message| wire::parse::<pb::SnapshotResponse>(message).blob);
    let file: Vec<u8> = blobs.flatten().collect();
    ensure(file.windows(VALUE.len()).any(|bytes| bytes == VALUE), || {
        format!("a snapshot ({:?}) lacks it", ended.status)
    })
}

/// A follower acknowledges changes of users and roles, and clients then call the leader.
pub const CALLS_AFTER_AUTH_CHANGE: Scenario =
    Scenario { name: "calls-after-auth-change", steps: calls_after_auth_change };

fn calls_after_auth_change(script: &mut Script<'_>) -> Step {
    use AuthRequest::{Disable, Enable, RoleAdd, UserAdd, UserGrantRole};
    script.world.settings_mut().may_enable_auth = true;
    let [leader, follower, _] = script.start()?;
    for request in [UserAdd(b"root", b"hash", false), RoleAdd(b"root"), UserGrantRole(b"root", b"root")] {
        change_auth(script, leader, request)?;
    }
    // Neither call changes the store, so the model need not know of them.
    let delete = wire::encode(&Request::Op(Op::Delete { keys: Keys::one("unused".into()), prev_kv: false }));
    let transfer = (
        "/etcdserverpb.Maintenance/MoveLeader",
        pb::MoveLeaderRequest { target_id: id(leader).0 }.encode_to_vec(),
    );
    let (root, anonymous) = (ClientId::Scripted(0), ClientId::Anonymous);
    for (change, client, request, expected) in [
        (Enable, root, &delete, Ok(())),
        (RoleAdd(b"reader"), root, &delete, Ok(())),
        (Disable, anonymous, &delete, Ok(())),
        (Enable, anonymous, &transfer, Err(CallFailure::Api(ApiError::UserEmpty))),
        (Disable, anonymous, &transfer, Ok(())),
    ] {
        script.settle()?;
        let replies = hold_replies(script);
        change_auth(script, follower, change.clone())?;
        let status = call(script, (leader, client), request.clone(), replies)?.status;
        ensure(status == expected, || format!("{} ends with {status:?} after {change:?}", request.0))?;
    }
    Ok(())
}

/// A follower learns of a new leader, but receives none of the writes of the old one. A client reads there.
pub const READ_AT_LAGGING_FOLLOWER: Scenario =
    Scenario { name: "read-at-lagging-follower", steps: read_at_lagging_follower };

fn read_at_lagging_follower(script: &mut Script<'_>) -> Step {
    let [old, new, lagging] = script.start()?;
    let term = script.raft(old).term();
    script
        .hold(move |message| message.to == id(lagging) && matches!(message.payload, Payload::Append { .. }));
    script.call(old, put(1))?;
    script.move_leader(old, new)?;
    script
        .until_on(lagging, "the follower learns of the new term", |replica| replica.raft().term() > term)?;
    script.call(lagging, Request::Op(Op::Range(Range { serializable: true, ..Range::new(Keys::all(), 0) })))
}

/// A new leader revokes a lease, and a client renews it at the old leader, which knows of neither.
pub const RENEWAL_OF_REVOKED_LEASE: Scenario =
    Scenario { name: "renewal-of-revoked-lease", steps: renewal_of_revoked_lease };

fn renewal_of_revoked_lease(script: &mut Script<'_>) -> Step {
    let [old, new, _] = script.start()?;
    script.call(old, Request::Grant { id: 1, ttl: 60 })?;
    script.settle()?;
    script.hold(move |message| message.to == id(old));
    script.move_leader(old, new)?;
    script.until_on(new, "the transfer succeeds", |replica| replica.raft().is_leader())?;
    script.call(new, Request::Revoke(1))?;
    script.send(old, Request::Renew(1))?;
    script.settle()?;
    script.until_on(old, "the old leader has not stepped down", |replica| replica.raft().is_leader())
}

/// Neither follower receives an entry for a long time, and one of them then forwards a write. The leader must serve reads.
pub const FORWARD_BEHIND_BACKLOG: Scenario =
    Scenario { name: "forward-behind-backlog", steps: forward_behind_backlog };

fn forward_behind_backlog(script: &mut Script<'_>) -> Step {
    let [leader, follower, _] = script.start()?;
    let entries = script.hold(|message| matches!(message.payload, Payload::Append { .. }));
    script.send(leader, put(1))?;
    script.world.wait(std::time::Duration::from_millis(1_300))?;
    script.send(follower, put(2))?;
    script.settle()?;
    let read = script.on(leader).call(Request::Op(Op::Range(Range::new(Keys::all(), 0))))?;
    script.settle()?;
    script.expect_served(read, "a read waits for an entry that no follower stores")?;
    script.world.release(entries);
    Ok(())
}

/// A proxy closes the leader's connections, and carries its messages again after less than half an election timeout.
pub const PROXY_RESTART: Scenario = Scenario { name: "proxy-restart", steps: proxy_restart };

fn proxy_restart(script: &mut Script<'_>) -> Step {
    let [leader, one, other] = script.start()?;
    let term = script.raft(leader).term();
    script.isolate(leader);
    for node in [one, other] {
        script.world.report_closed(node, id(leader), false);
    }
    script.world.wait(std::time::Duration::from_millis(450))?;
    script.world.network.heal();
    script.call(one, put(1))?;
    if script.raft(one).term() != term {
        return Err(violation("leadership has moved after a proxy restarted".into()));
    }
    Ok(())
}

/// Keeps the leader from learning that its next entries are committed.
fn hold_replies(script: &mut Script<'_>) -> HoldId {
    script.hold(|message| matches!(message.payload, Payload::AppendReply { .. }))
}

fn change_auth(script: &mut Script<'_>, node: usize, request: AuthRequest<'static>) -> Step {
    script.on(node).send_auth_request(request)?;
    script.world.wake_thread(node, 0);
    script.until("a change of users or roles has its response", |world| world.is_administrator_idle())
}

/// Calls the last thread of `node` as `client`, releases `held` once that has had time to respond, and returns the response.
fn call(
    script: &mut Script<'_>,
    (node, client): (usize, ClientId),
    (path, message): (&str, Vec<u8>),
    held: HoldId,
) -> Step<EndedCall> {
    let index = script.world.threads(node).len() - 1;
    let (thread, now) = script.world.wake_thread(node, index);
    thread
        .connection(now, client, || SimulatedConnection::new(Reading::Eager, WINDOW_BYTES))
        .call(path, 0, &message);
    script.settle()?;
    script.world.release(held);
    for _ in 0..20 {
        script.settle()?;
        let thread = &mut script.world.threads(node)[index];
        if let Some(ended) = thread.sockets.get_mut(&client).and_then(|socket| socket.client.poll_ended()) {
            thread.disconnect(client);
            return Ok(ended);
        }
    }
    Err(ScriptError::Missed("a call has its response"))
}

fn ensure(is_current: bool, problem: impl FnOnce() -> String) -> Step {
    if is_current {
        Ok(())
    } else {
        Err(violation(format!("an acknowledged write is ignored: {}", problem())))
    }
}
