//! Converts an entry of Kontiki's Raft log into etcd's entry with the same effect. It is the inverse of the
//! conversion in `etcd::entry`.
//!
//! Every request is destructured in full, and every message is built in full. A new field on either side is therefore a
//! compile error here, and cannot be lost on the way back to etcd.

#![warn(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use engine::auth::{AuthRequest, Permission, Principal};
use engine::command::{self, Command};
use engine::membership::MemberChange;
use engine::request::{
    Alarm, Compact, Compare, CompareTarget, DeleteRange, Filter, KeyRange, LeaseCheckpoint, LeaseGrant, Op,
    Put, Range, Txn, Write,
};
use engine::types::Member;
use net::pb::etcdserverpb::compare::{CompareTarget as Target, TargetUnion};
use net::pb::etcdserverpb::request_op::Request as OpRequest;
use net::pb::{authpb, etcdserverpb as pb};
use prost::Message;
use recovery::offline::rollback::Action;
use serde_json::json;

use crate::etcd::entry::{MEMBERSHIP_CHANGE, REQUEST};
use crate::etcd::messages::{
    self, ConfChange, InternalRaftRequest, MemberAttributes, MemberAttributesSet, Named, PasswordChange,
    Request, RequestHeader, UserRole,
};

/// The caller of a request that etcd must not reject. The user exists and has every permission while
/// authentication is enabled, and this auth revision is never out of date.
pub(super) const ROOT: Principal<'static> = Principal::User("root", u64::MAX);

/// Returns the kind and the payload of etcd's entry for `action`.
pub(super) fn encode(action: &Action) -> (u64, Vec<u8>) {
    match action {
        Action::None => (REQUEST, Vec::new()),
        Action::Command(encoded) => {
            let command = command::decode(encoded).expect("the engine has decoded this command");
            (REQUEST, command_request(&command).unwrap_or_default())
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
        MemberChange::Add(_) if *is_learner => ConfChange::ADD_LEARNER,
        MemberChange::Add(_) => ConfChange::ADD_VOTER,
        MemberChange::Promote(_) => {
            context["isPromote"] = true.into();
            ConfChange::ADD_VOTER
        }
        MemberChange::Remove(_) => ConfChange::REMOVE,
        MemberChange::Update { id: _, peer_urls: _ } => ConfChange::UPDATE,
        MemberChange::Register { id: _, name: _, client_urls: _ } => {
            let attributes =
                MemberAttributes { name: copy(name), client_urls: client_urls.iter().map(copy).collect() };
            let registration = Request::MemberAttributesSet(MemberAttributesSet { member: id.0, attributes });
            return (REQUEST, request(Principal::Anonymous, registration));
        }
        // etcd has no founding, and its cluster version is unrelated to Kontiki's.
        MemberChange::SetCluster { proposer: _, attributes: _ } => return (REQUEST, Vec::new()),
    };
    (
        MEMBERSHIP_CHANGE,
        ConfChange { kind, member: id.0, context: context.to_string().into() }.encode_to_vec(),
    )
}

/// Encodes an `InternalRaftRequest`. Its ID is zero, because no client waits for it.
fn request(principal: Principal<'_>, body: Request) -> Vec<u8> {
    let header = match principal {
        Principal::Anonymous => RequestHeader::default(),
        Principal::User(name, auth_revision) => RequestHeader { user: copy(name), auth_revision },
        Principal::Member => return request(ROOT, body),
    };
    InternalRaftRequest { header, request: Some(body) }.encode_to_vec()
}

/// Returns the encoded request for `command`, or `None` if the command only reads.
fn command_request(command: &Command<'_>) -> Option<Vec<u8>> {
    let Command { id: _, principal: caller, ref write } = *command;
    Some(match *write {
        Write::Put(body) => request(caller, Request::Put(encoded(put(body)))),
        Write::DeleteRange(body) => request(caller, Request::DeleteRange(encoded(delete_range(body)))),
        Write::Txn(ref body) => request(caller, Request::Txn(encoded(txn(body, outer_op)))),
        Write::LeaseRevoke(id) => {
            request(caller, Request::LeaseRevoke(encoded(pb::LeaseRevokeRequest { id: id.0 })))
        }
        // The engine has authorized the other requests.
        Write::Compact(Compact { revision, physical }) => {
            request(ROOT, Request::Compaction(encoded(pb::CompactionRequest { revision, physical })))
        }
        Write::LeaseGrant(LeaseGrant { id, ttl }) => {
            request(ROOT, Request::LeaseGrant(encoded(pb::LeaseGrantRequest { ttl, id: id.0 })))
        }
        Write::Alarm(Alarm { action, member, kind }) => {
            let body = pb::AlarmRequest { action: action as i32, member_id: member.0, alarm: kind as i32 };
            request(ROOT, Request::Alarm(encoded(body)))
        }
        Write::LeaseCheckpoint(ref checkpoints) => {
            let checkpoints = checkpoints
                .iter()
                .map(|&LeaseCheckpoint { id, remaining }| pb::LeaseCheckpoint {
                    id: id.0,
                    remaining_ttl: remaining,
                })
                .collect();
            request(ROOT, Request::LeaseCheckpoint(pb::LeaseCheckpointRequest { checkpoints }))
        }
        Write::Auth(ref body) => request(ROOT, auth_request(body)?),
    })
}

fn auth_request(request: &AuthRequest<'_>) -> Option<Request> {
    use AuthRequest::*;
    let base64 = |hash: &[u8]| Bytes::from(BASE64_STANDARD.encode(hash));
    Some(match *request {
        Enable => Request::AuthEnable(encoded(pb::AuthEnableRequest {})),
        Disable => Request::AuthDisable(encoded(pb::AuthDisableRequest {})),
        UserAdd(name, hash, no_password) => Request::UserAdd(messages::UserAdd {
            name: copy(name),
            password: Bytes::new(),
            options: authpb::UserAddOptions { no_password },
            hash: base64(hash),
        }),
        UserDelete(name) => Request::UserDelete(Named { name: copy(name) }),
        UserChangePassword(name, hash) => Request::UserChangePassword(PasswordChange {
            name: copy(name),
            password: Bytes::new(),
            hash: base64(hash),
        }),
        UserGrantRole(user, role) => Request::UserGrantRole(UserRole { user: copy(user), role: copy(role) }),
        UserRevokeRole(user, role) => {
            Request::UserRevokeRole(UserRole { user: copy(user), role: copy(role) })
        }
        RoleAdd(name) => Request::RoleAdd(Named { name: copy(name) }),
        RoleDelete(name) => Request::RoleDelete(Named { name: copy(name) }),
        RoleGrant(role, ref permission) => {
            let permission = permission.as_ref().map(|Permission { access, key, range_end }| {
                authpb::Permission { perm_type: *access as i32, key: copy(key), range_end: copy(range_end) }
            });
            Request::RoleGrant(messages::RoleGrant { role: copy(role), permission })
        }
        RoleRevoke(role, key, range_end) => Request::RoleRevoke(messages::RoleRevoke {
            role: copy(role),
            key: copy(key),
            range_end: copy(range_end),
        }),
        Status | Authenticate(_, _, _) | UserGet(_) | UserList | RoleGet(_) | RoleList => return None,
    })
}

fn put(put: Put<'_>) -> pb::PutRequest {
    let Put { key, value, lease, prev_kv, ignore_value, ignore_lease } = put;
    pb::PutRequest { key: copy(key), value: copy(value), lease: lease.0, prev_kv, ignore_value, ignore_lease }
}

fn delete_range(DeleteRange { keys, prev_kv }: DeleteRange<'_>) -> pb::DeleteRangeRequest {
    let (key, range_end) = key_range(keys);
    pb::DeleteRangeRequest { key, range_end, prev_kv }
}

fn range(range: Range<'_>) -> pb::RangeRequest {
    let Range { keys, limit, revision, order, target, serializable, keys_only, count_only, filter } = range;
    let Filter { min_mod, max_mod, min_create, max_create } = filter;
    let (key, range_end) = key_range(keys);
    pb::RangeRequest {
        key,
        range_end,
        limit,
        revision,
        sort_order: order.number(),
        sort_target: target.number(),
        serializable,
        keys_only,
        count_only,
        min_mod_revision: min_mod,
        max_mod_revision: max_mod,
        min_create_revision: min_create,
        max_create_revision: max_create,
    }
}

fn txn(txn: &Txn<'_>, op: fn(&Op<'_>) -> pb::RequestOp) -> pb::TxnRequest {
    let Txn { compare: compares, success, failure } = txn;
    pb::TxnRequest {
        compare: compares.iter().map(compare).collect(),
        success: success.iter().map(op).collect(),
        failure: failure.iter().map(op).collect(),
    }
}

/// Converts an operation of the outermost transaction.
///
/// If no client waits for the result, etcd 3.6 drops the reads at this level, and with them the errors that
/// would have cancelled the transaction (etcd issue 18667). It keeps the reads of a nested transaction.
fn outer_op(operation: &Op<'_>) -> pb::RequestOp {
    match operation {
        Op::Range(_) => op(&Op::Txn(Txn { success: vec![operation.clone()], ..Txn::default() })),
        Op::Put(_) | Op::DeleteRange(_) | Op::Txn(_) | Op::Unset => op(operation),
    }
}

fn op(operation: &Op<'_>) -> pb::RequestOp {
    let request = match operation {
        Op::Range(body) => Some(OpRequest::RequestRange(range(*body))),
        Op::Put(body) => Some(OpRequest::RequestPut(put(*body))),
        Op::DeleteRange(body) => Some(OpRequest::RequestDeleteRange(delete_range(*body))),
        Op::Txn(body) => Some(OpRequest::RequestTxn(txn(body, op))),
        Op::Unset => None,
    };
    pb::RequestOp { request }
}

fn compare(compare: &Compare<'_>) -> pb::Compare {
    let Compare { keys, result, target } = *compare;
    let (target, target_union) = match target {
        CompareTarget::Version(version) => (Target::Version as i32, Some(TargetUnion::Version(version))),
        CompareTarget::Create(revision) => {
            (Target::Create as i32, Some(TargetUnion::CreateRevision(revision)))
        }
        CompareTarget::Mod(revision) => (Target::Mod as i32, Some(TargetUnion::ModRevision(revision))),
        CompareTarget::Value(value) => (Target::Value as i32, Some(TargetUnion::Value(copy(value)))),
        CompareTarget::Lease(id) => (Target::Lease as i32, Some(TargetUnion::Lease(id))),
        CompareTarget::Unknown(number) => (number, None),
    };
    let (key, range_end) = key_range(keys);
    pb::Compare { result: result.number(), target, key, range_end, target_union }
}

/// Returns the fields `key` and `range_end`. etcd tells an absent range end from an empty one, and `prost` leaves an
/// empty one out.
fn key_range(keys: KeyRange<'_>) -> (Bytes, Bytes) {
    (copy(keys.key), copy(keys.range_end()))
}

fn encoded(message: impl Message) -> Bytes {
    message.encode_to_vec().into()
}

fn copy(bytes: impl AsRef<[u8]>) -> Bytes {
    Bytes::copy_from_slice(bytes.as_ref())
}
