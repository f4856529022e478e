//! Converts an entry of Kontiki's Raft log into etcd's entry with the same effect. It is the inverse of the
//! conversion in `import::entry`, and the field numbers are those of etcd's `raft_internal.proto` and `rpc.proto`.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use engine::auth::{AuthRequest, Principal};
use engine::command::{self, Command};
use engine::membership::MemberChange;
use engine::request::{Compare, CompareTarget, DeleteRange, Op, Put, Range, Txn, Write};
use engine::types::Member;
use recovery::offline::rollback::Action;
use serde_json::json;

use super::message::Message;
use crate::migration::import::{MEMBERSHIP_CHANGE, REQUEST};

/// The caller of a request that etcd must not reject. The user exists and has every permission while
/// authentication is enabled, and this auth revision is never out of date.
pub(super) const ROOT: Principal<'static> = Principal::User("root", u64::MAX);

/// Returns the kind and the payload of etcd's entry for `action`.
pub(super) fn encode(action: &Action) -> (u64, Vec<u8>) {
    match action {
        Action::None => (REQUEST, Vec::new()),
        Action::Command(encoded) => {
            let command = command::decode(encoded).expect("the engine has decoded this command");
            (REQUEST, command_request(&command).unwrap_or_default().0)
        }
        Action::Membership(change, member) => membership_entry(change, member),
    }
}

fn membership_entry(change: &MemberChange, member: &Member) -> (u64, Vec<u8>) {
    let Member { id, name, peer_urls, client_urls, is_learner } = member;
    // An update replaces the learner flag together with the peer URLs, so every change carries the whole member.
    let mut context = json!({
        "id": id.0, "peerURLs": peer_urls, "isLearner": is_learner, "name": name, "clientURLs": client_urls,
    });
    let kind = match change {
        MemberChange::Add(_) if *is_learner => 3,
        MemberChange::Add(_) => 0,
        MemberChange::Promote(_) => {
            context["isPromote"] = true.into();
            0
        }
        MemberChange::Remove(_) => 1,
        MemberChange::Update { .. } => 2,
        MemberChange::Register { .. } => {
            let attributes = Message::new().bytes(1, name).list(2, client_urls);
            let registration = Message::new().integer(1, id.0).bytes(2, attributes);
            return (REQUEST, request(Principal::Anonymous, 1301, registration).0);
        }
        MemberChange::SetCluster { .. } => return (REQUEST, Vec::new()),
    };
    (MEMBERSHIP_CHANGE, Message::new().integer(2, kind).integer(3, id.0).bytes(4, context.to_string()).0)
}

/// Encodes an `InternalRaftRequest` whose field `number` is `body`. Its ID is zero, because no client waits for it.
fn request(principal: Principal<'_>, number: u32, body: Message) -> Message {
    let header = match principal {
        Principal::Anonymous => Message::new(),
        Principal::User(name, revision) => Message::new().bytes(2, name).integer(3, revision),
        Principal::Member => return request(ROOT, number, body),
    };
    Message::new().bytes(number, body).bytes(100, header)
}

/// Returns the request for `command`, or `None` if the command only reads.
fn command_request(command: &Command<'_>) -> Option<Message> {
    let (caller, new) = (command.principal, Message::new);
    Some(match &command.write {
        Write::Put(body) => request(caller, 4, put(body)),
        Write::DeleteRange(body) => request(caller, 5, delete_range(body)),
        Write::Txn(body) => request(caller, 6, txn(body, outer_op)),
        Write::LeaseRevoke(id) => request(caller, 9, new().integer(1, id.0)),
        // The engine has authorized the other requests.
        Write::Compact(body) => request(ROOT, 7, new().integer(1, body.revision).integer(2, body.physical)),
        Write::LeaseGrant(grant) => request(ROOT, 8, new().integer(1, grant.ttl).integer(2, grant.id.0)),
        Write::Alarm(alarm) => {
            let body = new().integer(1, alarm.action as u8).integer(2, alarm.member.0);
            request(ROOT, 10, body.integer(3, alarm.kind as u8))
        }
        Write::LeaseCheckpoint(checkpoints) => {
            let items = checkpoints.iter().map(|item| new().integer(1, item.id.0).integer(2, item.remaining));
            request(ROOT, 11, new().list(1, items))
        }
        Write::Auth(body) => auth_request(body).map(|(number, body)| request(ROOT, number, body))?,
    })
}

fn auth_request(request: &AuthRequest<'_>) -> Option<(u32, Message)> {
    use AuthRequest::*;
    let named = |name: &[u8]| Message::new().bytes(1, name);
    Some(match request {
        Enable => (1000, Message::new()),
        Disable => (1011, Message::new()),
        UserAdd(name, hash, has_no_password) => {
            let options = Message::new().integer(1, *has_no_password);
            (1100, named(name).bytes(3, options).bytes(4, BASE64_STANDARD.encode(hash)))
        }
        UserDelete(name) => (1101, named(name)),
        UserChangePassword(name, hash) => (1103, named(name).bytes(3, BASE64_STANDARD.encode(hash))),
        UserGrantRole(name, role) => (1104, named(name).bytes(2, role)),
        UserRevokeRole(name, role) => (1105, named(name).bytes(2, role)),
        RoleAdd(name) => (1200, named(name)),
        RoleDelete(name) => (1201, named(name)),
        RoleGrant(name, permission) => {
            let permission = permission.iter().map(|permission| {
                let message = Message::new().integer(1, permission.access as u8);
                message.optional_bytes(2, &permission.key).optional_bytes(3, &permission.range_end)
            });
            (1203, named(name).list(2, permission))
        }
        RoleRevoke(name, key, range_end) => {
            (1204, named(name).optional_bytes(2, key).optional_bytes(3, range_end))
        }
        Status | Authenticate(..) | UserGet(_) | UserList | RoleGet(_) | RoleList => return None,
    })
}

fn put(put: &Put<'_>) -> Message {
    let message = Message::new().bytes(1, put.key).optional_bytes(2, put.value).integer(3, put.lease.0);
    message.integer(4, put.prev_kv).integer(5, put.ignore_value).integer(6, put.ignore_lease)
}

fn delete_range(delete: &DeleteRange<'_>) -> Message {
    let message = Message::new().bytes(1, delete.keys.key).optional_bytes(2, delete.keys.range_end());
    message.integer(3, delete.prev_kv)
}

fn range(range: &Range<'_>) -> Message {
    Message::new()
        .bytes(1, range.keys.key)
        .optional_bytes(2, range.keys.range_end())
        .integer(3, range.limit)
        .integer(4, range.revision)
        .integer(5, range.order.number())
        .integer(6, range.target.number())
        .integer(7, range.serializable)
        .integer(8, range.keys_only)
        .integer(9, range.count_only)
        .integer(10, range.filter.min_mod)
        .integer(11, range.filter.max_mod)
        .integer(12, range.filter.min_create)
        .integer(13, range.filter.max_create)
}

fn txn(txn: &Txn<'_>, op: fn(&Op<'_>) -> Message) -> Message {
    let message = Message::new().list(1, txn.compare.iter().map(compare));
    message.list(2, txn.success.iter().map(op)).list(3, txn.failure.iter().map(op))
}

/// Encodes an operation of the outermost transaction.
///
/// If no client waits for the result, etcd 3.6 drops the reads at this level, and with them the errors that
/// would have cancelled the transaction (etcd issue 18667). It keeps the reads of a nested transaction.
fn outer_op(operation: &Op<'_>) -> Message {
    match operation {
        Op::Range(_) => Message::new().bytes(4, Message::new().bytes(2, op(operation))),
        _ => op(operation),
    }
}

fn op(operation: &Op<'_>) -> Message {
    match operation {
        Op::Range(body) => Message::new().bytes(1, range(body)),
        Op::Put(body) => Message::new().bytes(2, put(body)),
        Op::DeleteRange(body) => Message::new().bytes(3, delete_range(body)),
        Op::Txn(body) => Message::new().bytes(4, txn(body, op)),
        Op::Unset => Message::new(),
    }
}

fn compare(compare: &Compare<'_>) -> Message {
    let message = Message::new().integer(1, compare.result.number()).bytes(3, compare.keys.key);
    let message = match compare.target {
        CompareTarget::Version(version) => message.integer(4, version),
        CompareTarget::Create(revision) => message.integer(2, 1).integer(5, revision),
        CompareTarget::Mod(revision) => message.integer(2, 2).integer(6, revision),
        CompareTarget::Value(value) => message.integer(2, 3).bytes(7, value),
        CompareTarget::Lease(id) => message.integer(2, 4).integer(8, id),
        CompareTarget::Unknown(number) => message.integer(2, number),
    };
    message.optional_bytes(64, compare.keys.range_end())
}
