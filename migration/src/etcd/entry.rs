//! Converts an entry of etcd's Raft log into Kontiki's entry with the same index and term.
//!
//! etcd's log holds requests, not results, so it includes requests that failed. The conversion does not
//! decide their outcome. It keeps what the outcome depends on, such as the user and the auth revision, and
//! the replica then applies the entry by the same rules as etcd. Only a request that cannot change any state
//! becomes an empty entry. An unknown request is an error, because skipping it could lose a write.

#![warn(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]

use std::path::Path;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use engine::auth::{Access, AuthRequest, Permission, Principal};
use engine::checkpoint_meta::{CONF_CHANGE, NORMAL};
use engine::command::{self, RequestId};
use engine::membership::{MemberChange, MemberProposal};
use engine::request::{AlarmAction, LeaseCheckpoint, LeaseGrant, Write};
use engine::types::{LeaseId, Member, MemberId};
use net::pb::wire::{Fields, Malformed};
use net::pb::{self, authpb, etcdserverpb};
use prost::Message;
use serde::Deserialize;
use service::rpc::kv::hot;
use service::rpc::{lease, maintenance};
use storage::wal::Entry;

use super::messages::{
    ConfChange, DowngradeInfoSet, InternalRaftRequest, MemberAttributes, MemberAttributesSet, Named,
    PasswordChange, Request, RequestHeader, RoleGrant, RoleRevoke, UserAdd, UserRole, V2Probe, V2Request,
};
use super::wal::EtcdEntry;
use crate::error::ImportError;

/// The kind of an etcd entry that holds an `InternalRaftRequest`, or nothing.
pub(crate) const REQUEST: u64 = 0;

/// The kind of an etcd entry that holds a `ConfChange`.
pub(crate) const MEMBERSHIP_CHANGE: u64 = 1;

/// The settings that etcd takes from its flags when it applies an entry. Kontiki's entries carry them, except for the
/// quota.
#[derive(Clone, Copy, Debug)]
pub struct ApplyLimits {
    /// The value of `--max-learners`.
    pub learners_max: u16,
    /// The TTL to which a shorter lease is raised, in seconds.
    pub lease_ttl_min_seconds: i64,
    /// The storage quota in bytes, or `None` if it is disabled. The imported store must fit within it.
    pub quota_bytes: Option<u64>,
}

/// The reason why an entry has no equivalent in Kontiki's log.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConvertError {
    #[error("{0}")]
    Protobuf(#[from] Malformed),
    #[error("{0}")]
    Message(#[from] prost::DecodeError),
    #[error("{0}")]
    Json(#[from] serde_json::Error),
    #[error("it has the unknown type {0}")]
    UnknownType(u64),
    #[error("it has {0}")]
    Unsupported(&'static str),
}

/// A member as etcd stores it in the `members` bucket and in membership changes.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct MemberJson {
    id: u64,
    name: String,
    #[serde(rename = "peerURLs")]
    peer_urls: Option<Vec<String>>,
    #[serde(rename = "clientURLs")]
    client_urls: Option<Vec<String>>,
    is_learner: bool,
    is_promote: bool,
}

impl From<MemberJson> for Member {
    fn from(
        MemberJson { id, name, peer_urls, client_urls, is_learner, is_promote: _ }: MemberJson,
    ) -> Member {
        let (peer_urls, client_urls) = (peer_urls.unwrap_or_default(), client_urls.unwrap_or_default());
        Member { id: MemberId(id), name, peer_urls, client_urls, is_learner }
    }
}

/// The effect of one of etcd's entries.
pub(crate) enum Effect {
    None,
    /// An encoded Kontiki command.
    Command(Vec<u8>),
    Membership(MemberChange),
    /// A downgrade is enabled or cancelled.
    Downgrade(bool),
    /// A user's data in the v2 store changes.
    V2Write,
}

impl Effect {
    /// Decodes `entry`.
    pub(crate) fn of(entry: &EtcdEntry, limits: ApplyLimits) -> Result<Effect, ConvertError> {
        match entry.kind {
            REQUEST if entry.data.is_empty() => Ok(Effect::None),
            REQUEST => match v2_request(&entry.data) {
                Some(request) => v2_effect(request),
                None => request_effect(&entry.data, limits),
            },
            // etcd logs a request that names the ID 0, and then rejects it.
            MEMBERSHIP_CHANGE if ConfChange::decode(&entry.data[..])?.member == 0 => Ok(Effect::None),
            MEMBERSHIP_CHANGE => membership_change(&entry.data).map(Effect::Membership),
            kind => Err(ConvertError::UnknownType(kind)),
        }
    }

    /// Returns the Kontiki entry that has this effect at the position of `source`.
    pub(crate) fn into_entry(self, source: &EtcdEntry, limits: ApplyLimits) -> Entry {
        let (kind, data) = match self {
            Effect::None | Effect::Downgrade(_) | Effect::V2Write => (NORMAL, Bytes::new()),
            Effect::Command(command) => (NORMAL, command.into()),
            Effect::Membership(change) => {
                let proposal = MemberProposal { change, request: None, learners_max: limits.learners_max };
                (CONF_CHANGE, proposal.encode().encode())
            }
        };
        Entry { term: source.id.term, index: source.id.index, kind, data }
    }
}

/// Converts `entry`, which is in the WAL in the directory `wal`.
pub(crate) fn convert(entry: &EtcdEntry, wal: &Path, limits: ApplyLimits) -> Result<Entry, ImportError> {
    Ok(effect_of(entry, wal, limits)?.into_entry(entry, limits))
}

/// Decodes `entry`, which is in the WAL in the directory `wal`.
pub(crate) fn effect_of(entry: &EtcdEntry, wal: &Path, limits: ApplyLimits) -> Result<Effect, ImportError> {
    Effect::of(entry, limits)
        .map_err(|error| ImportError::Entry(wal.to_owned(), entry.id.index, error.to_string()))
}

/// Decodes a `ConfChange`.
pub(crate) fn membership_change(message: &[u8]) -> Result<MemberChange, ConvertError> {
    let ConfChange { kind, member, context } = pb::decode(message)?;
    let id = MemberId(Some(member).filter(|id| *id != 0).ok_or(ConvertError::Unsupported("no member ID"))?);
    if kind == ConfChange::REMOVE {
        return Ok(MemberChange::Remove(id));
    }
    let json: MemberJson = serde_json::from_slice(&context)?;
    match kind {
        ConfChange::ADD_VOTER if json.is_promote => Ok(MemberChange::Promote(id)),
        ConfChange::ADD_VOTER => Ok(MemberChange::Add(Member { id, is_learner: false, ..json.into() })),
        ConfChange::ADD_LEARNER => Ok(MemberChange::Add(Member { id, is_learner: true, ..json.into() })),
        ConfChange::UPDATE => Ok(MemberChange::Update { id, peer_urls: json.peer_urls.unwrap_or_default() }),
        _ => Err(ConvertError::UnknownType(kind)),
    }
}

/// Returns the encoded request of the v2 API in `payload`, if there is one. Any other payload is not copied.
pub(crate) fn v2_request(payload: &[u8]) -> Option<Bytes> {
    let field = Some(V2Probe::decode(payload).ok()?.method_or_request).filter(|field| !field.is_empty())?;
    Some(if field.iter().all(u8::is_ascii_uppercase) { Bytes::copy_from_slice(payload) } else { field })
}

/// Converts a v2 request. etcd 3.5 uses them to register a member's attributes and the cluster version.
fn v2_effect(request: Bytes) -> Result<Effect, ConvertError> {
    let V2Request { method, path, value } = V2Request::decode(request)?;
    let path = text(&path)?;
    let member = path.strip_prefix("/0/members/").and_then(|rest| rest.strip_suffix("/attributes"));
    match (&method[..], member.and_then(|hex| u64::from_str_radix(hex, 16).ok())) {
        (b"QGET" | b"SYNC", _) => Ok(Effect::None),
        (b"PUT", _) if path == "/0/version" => Ok(Effect::None),
        (b"PUT", Some(id)) => {
            let Member { name, client_urls, id: _, peer_urls: _, is_learner: _ } =
                serde_json::from_slice::<MemberJson>(&value)?.into();
            Ok(registration(MemberId(id), name, client_urls))
        }
        _ => Ok(Effect::V2Write),
    }
}

fn registration(id: MemberId, name: String, client_urls: Vec<String>) -> Effect {
    if id == MemberId(0) {
        Effect::None
    } else {
        Effect::Membership(MemberChange::Register { id, name, client_urls })
    }
}

/// Converts an `InternalRaftRequest`.
fn request_effect(message: &Bytes, limits: ApplyLimits) -> Result<Effect, ConvertError> {
    let (RequestHeader { user, auth_revision }, request) = decode_request(message)?;
    let user = match text(&user)? {
        "" => Principal::Anonymous,
        name => Principal::User(name, auth_revision),
    };
    let auth = |request| (user, Write::Auth(request));
    let password_hash;
    // etcd authorizes compactions, grants, alarms and checkpoints before it proposes them, or not at all. They
    // take effect for any user in their header, so they must not be authorized again.
    let (principal, write) = match &request {
        Request::Put(body) => (user, Write::Put(hot::decode_put(body)?)),
        Request::DeleteRange(body) => (user, Write::DeleteRange(hot::decode_delete_range(body)?)),
        Request::Txn(body) => (user, Write::Txn(hot::decode_txn(body, usize::MAX)?)),
        Request::Compaction(body) => (Principal::Member, Write::Compact(hot::decode_compact(body)?)),
        Request::LeaseGrant(body) => {
            let (id, ttl) = lease::decode_grant(body)?;
            (
                Principal::Member,
                Write::LeaseGrant(LeaseGrant { id, ttl: ttl.max(limits.lease_ttl_min_seconds) }),
            )
        }
        Request::LeaseRevoke(body) => (user, Write::LeaseRevoke(lease::decode_revoke(body)?)),
        Request::Alarm(body) => match maintenance::decode_alarm(body) {
            Ok(alarm) if alarm.action != AlarmAction::Get => (Principal::Member, Write::Alarm(alarm)),
            // An unknown action does nothing in etcd, and neither does an alarm of an unknown type.
            Ok(_) | Err(_) => return Ok(Effect::None),
        },
        Request::LeaseCheckpoint(etcdserverpb::LeaseCheckpointRequest { checkpoints }) => {
            (Principal::Member, Write::LeaseCheckpoint(checkpoints.iter().map(lease_checkpoint).collect()))
        }
        Request::AuthEnable(_) => auth(AuthRequest::Enable),
        Request::AuthDisable(_) => auth(AuthRequest::Disable),
        Request::UserAdd(UserAdd { name, password, options, hash }) => {
            let authpb::UserAddOptions { no_password } = *options;
            password_hash = if no_password { Vec::new() } else { decode_password_hash(password, hash)? };
            auth(AuthRequest::UserAdd(name, &password_hash, no_password))
        }
        Request::UserChangePassword(PasswordChange { name, password, hash }) => {
            password_hash = decode_password_hash(password, hash)?;
            auth(AuthRequest::UserChangePassword(name, &password_hash))
        }
        Request::UserDelete(Named { name }) => auth(AuthRequest::UserDelete(name)),
        Request::UserGrantRole(UserRole { user, role }) => auth(AuthRequest::UserGrantRole(user, role)),
        Request::UserRevokeRole(UserRole { user, role }) => auth(AuthRequest::UserRevokeRole(user, role)),
        Request::RoleAdd(Named { name }) => auth(AuthRequest::RoleAdd(name)),
        Request::RoleDelete(Named { name }) => auth(AuthRequest::RoleDelete(name)),
        Request::RoleGrant(RoleGrant { role, permission }) => {
            auth(AuthRequest::RoleGrant(role, permission.as_ref().map(convert_permission).transpose()?))
        }
        Request::RoleRevoke(RoleRevoke { role, key, range_end }) => {
            auth(AuthRequest::RoleRevoke(role, key, range_end))
        }
        // These are reads, logins, and etcd's own cluster version.
        Request::Range(_)
        | Request::Authenticate(_)
        | Request::AuthStatus(_)
        | Request::UserGet(_)
        | Request::UserList(_)
        | Request::RoleList(_)
        | Request::RoleGet(_)
        | Request::ClusterVersionSet(_) => return Ok(Effect::None),
        Request::MemberAttributesSet(MemberAttributesSet { member, attributes }) => {
            let MemberAttributes { name, client_urls } = attributes;
            let urls = client_urls.iter().map(|url| text(url).map(String::from));
            return Ok(registration(
                MemberId(*member),
                text(name)?.to_owned(),
                urls.collect::<Result<_, _>>()?,
            ));
        }
        Request::DowngradeInfoSet(DowngradeInfoSet { is_enabled }) => {
            return Ok(Effect::Downgrade(*is_enabled));
        }
    };
    let mut encoded = Vec::new();
    // No client of this process waits for the result, so the request ID does not matter.
    command::encode(&mut encoded, RequestId(0), principal, &write);
    Ok(Effect::Command(encoded))
}

/// Decodes an `InternalRaftRequest` without copying its keys and values.
///
/// The first field other than the ID and the header is the request. `prost` skips a field that it does not know, so the
/// message is decoded up to the end of that field first. If that gives no request, its type is unknown.
fn decode_request(message: &Bytes) -> Result<(RequestHeader, Request), ConvertError> {
    let mut fields = Fields::new(message, "InternalRaftRequest");
    while let Some(tag) = fields.next_tag()? {
        fields.skip(tag)?;
        if !InternalRaftRequest::ENVELOPE_FIELDS.contains(&tag.number) {
            let end = message.len() - fields.remaining();
            let mut decoded = InternalRaftRequest::decode(message.slice(..end))?;
            let request = decoded.request.take().ok_or(ConvertError::UnknownType(tag.number as u64))?;
            decoded.merge(message.slice(end..))?;
            return Ok((decoded.header, request));
        }
    }
    Err(ConvertError::Unsupported("no request"))
}

fn convert_permission(permission: &authpb::Permission) -> Result<Permission, ConvertError> {
    let authpb::Permission { perm_type, key, range_end } = permission;
    let access = u8::try_from(*perm_type).ok().and_then(Access::from_number);
    let access = access.ok_or(ConvertError::Unsupported("a permission of an unknown type"))?;
    Ok(Permission { access, key: key.to_vec(), range_end: range_end.to_vec() })
}

/// Returns the bcrypt hash whose base64 form is `encoded`. `password` is the plain password, which etcd has cleared.
fn decode_password_hash(password: &[u8], encoded: &[u8]) -> Result<Vec<u8>, ConvertError> {
    let is_plain = encoded.is_empty() && !password.is_empty();
    let hash = BASE64_STANDARD.decode(encoded).ok().filter(|_| !is_plain);
    hash.ok_or(ConvertError::Unsupported("a password without a valid hash"))
}

fn lease_checkpoint(checkpoint: &etcdserverpb::LeaseCheckpoint) -> LeaseCheckpoint {
    let etcdserverpb::LeaseCheckpoint { id, remaining_ttl } = *checkpoint;
    LeaseCheckpoint { id: LeaseId(id), remaining: remaining_ttl }
}

fn text(field: &[u8]) -> Result<&str, ConvertError> {
    str::from_utf8(field).map_err(|_| ConvertError::Unsupported("a name that is not UTF-8"))
}
