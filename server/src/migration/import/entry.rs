//! Converts an entry of etcd's Raft log into Kontiki's entry with the same index and term.
//!
//! etcd's log holds requests, not results, so it includes requests that failed. The conversion does not
//! decide their outcome. It keeps what the outcome depends on, such as the user and the auth revision, and
//! the replica then applies the entry by the same rules as etcd. Only a request that cannot change any state
//! becomes an empty entry. An unknown request is an error, because skipping it could lose a write.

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
use serde::Deserialize;
use service::rpc::kv::hot;
use service::rpc::{lease, maintenance};
use storage::wal::Entry;

use super::error::ImportError;
use super::fields::{bytes, bytes_list, integer};
use super::wal::EtcdEntry;

/// The kind of an etcd entry that holds an `InternalRaftRequest`, or nothing.
pub(in crate::migration) const REQUEST: u64 = 0;

/// The kind of an etcd entry that holds a `ConfChange`.
pub(in crate::migration) const MEMBERSHIP_CHANGE: u64 = 1;

/// The fields of an `InternalRaftRequest` that do not select the type of the request.
const ID_FIELD: i32 = 1;
const HEADER_FIELD: i32 = 100;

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
pub(super) enum ConvertError {
    #[error("{0}")]
    Protobuf(#[from] Malformed),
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
pub(super) struct MemberJson {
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
    fn from(MemberJson { id, name, peer_urls, client_urls, is_learner, .. }: MemberJson) -> Member {
        let (peer_urls, client_urls) = (peer_urls.unwrap_or_default(), client_urls.unwrap_or_default());
        Member { id: MemberId(id), name, peer_urls, client_urls, is_learner }
    }
}

/// The effect of one of etcd's entries.
pub(super) enum Effect {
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
    pub(super) fn of(entry: &EtcdEntry, limits: ApplyLimits) -> Result<Effect, ConvertError> {
        match entry.kind {
            REQUEST if entry.data.is_empty() => Ok(Effect::None),
            REQUEST => match v2_request(&entry.data) {
                Some(request) => v2_effect(request),
                None => request_effect(&entry.data, limits),
            },
            // etcd logs a request that names the ID 0, and then rejects it.
            MEMBERSHIP_CHANGE if integer(&entry.data, 3)? == 0 => Ok(Effect::None),
            MEMBERSHIP_CHANGE => membership_change(&entry.data).map(Effect::Membership),
            kind => Err(ConvertError::UnknownType(kind)),
        }
    }

    /// Returns the Kontiki entry that has this effect at the position of `source`.
    pub(super) fn into_entry(self, source: &EtcdEntry, limits: ApplyLimits) -> Entry {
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
pub(super) fn convert(entry: &EtcdEntry, wal: &Path, limits: ApplyLimits) -> Result<Entry, ImportError> {
    Ok(effect_of(entry, wal, limits)?.into_entry(entry, limits))
}

/// Decodes `entry`, which is in the WAL in the directory `wal`.
pub(super) fn effect_of(entry: &EtcdEntry, wal: &Path, limits: ApplyLimits) -> Result<Effect, ImportError> {
    Effect::of(entry, limits)
        .map_err(|error| ImportError::Entry(wal.to_owned(), entry.id.index, error.to_string()))
}

/// Decodes a `ConfChange`.
pub(super) fn membership_change(message: &[u8]) -> Result<MemberChange, ConvertError> {
    let id =
        Some(integer(message, 3)?).filter(|id| *id != 0).ok_or(ConvertError::Unsupported("no member ID"))?;
    let kind = integer(message, 2)?;
    if kind == 1 {
        return Ok(MemberChange::Remove(MemberId(id)));
    }
    let json: MemberJson = serde_json::from_slice(bytes(message, 4)?)?;
    match kind {
        0 if json.is_promote => Ok(MemberChange::Promote(MemberId(id))),
        0 | 3 => Ok(MemberChange::Add(Member { id: MemberId(id), is_learner: kind == 3, ..json.into() })),
        2 => Ok(MemberChange::Update { id: MemberId(id), peer_urls: json.peer_urls.unwrap_or_default() }),
        _ => Err(ConvertError::UnknownType(kind)),
    }
}

/// Returns the request of the v2 API in `payload`, if there is one.
///
/// Field 2 is either the nested v2 request of an `InternalRaftRequest`, or the method of a bare v2 request.
pub(super) fn v2_request(payload: &[u8]) -> Option<&[u8]> {
    let field = bytes(payload, 2).ok().filter(|field| !field.is_empty())?;
    Some(if field.iter().all(u8::is_ascii_uppercase) { payload } else { field })
}

/// Converts a v2 request. etcd 3.5 uses them to register a member's attributes and the cluster version.
fn v2_effect(request: &[u8]) -> Result<Effect, ConvertError> {
    let (method, path) = (bytes(request, 2)?, text(bytes(request, 3)?)?);
    let member = path.strip_prefix("/0/members/").and_then(|rest| rest.strip_suffix("/attributes"));
    match (method, member.and_then(|hex| u64::from_str_radix(hex, 16).ok())) {
        (b"QGET" | b"SYNC", _) => Ok(Effect::None),
        (b"PUT", _) if path == "/0/version" => Ok(Effect::None),
        (b"PUT", Some(id)) => {
            let Member { name, client_urls, .. } =
                serde_json::from_slice::<MemberJson>(bytes(request, 4)?)?.into();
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

/// Converts an `InternalRaftRequest`. The numbers are those of its fields in etcd's `raft_internal.proto`.
fn request_effect(message: &[u8], limits: ApplyLimits) -> Result<Effect, ConvertError> {
    let (number, body) = request_body(message)?;
    let header = bytes(message, HEADER_FIELD)?;
    let user = match text(bytes(header, 2)?)? {
        "" => Principal::Anonymous,
        name => Principal::User(name, integer(header, 3)?),
    };
    let password_hash;
    // etcd authorizes compactions, grants, alarms and checkpoints before it proposes them, or not at all. They
    // take effect for any user in their header, so they must not be authorized again.
    let (principal, write) = match number {
        4 => (user, Write::Put(hot::decode_put(body)?)),
        5 => (user, Write::DeleteRange(hot::decode_delete_range(body)?)),
        6 => (user, Write::Txn(hot::decode_txn(body, usize::MAX)?)),
        7 => (Principal::Member, Write::Compact(hot::decode_compact(body)?)),
        8 => {
            let (id, ttl) = lease::decode_grant(body)?;
            (
                Principal::Member,
                Write::LeaseGrant(LeaseGrant { id, ttl: ttl.max(limits.lease_ttl_min_seconds) }),
            )
        }
        9 => (user, Write::LeaseRevoke(lease::decode_revoke(body)?)),
        10 => match maintenance::decode_alarm(body) {
            Ok(alarm) if alarm.action != AlarmAction::Get => (Principal::Member, Write::Alarm(alarm)),
            // An unknown action does nothing in etcd, and neither does an alarm of an unknown type.
            _ => return Ok(Effect::None),
        },
        11 => {
            let checkpoints = bytes_list(body, 1)?.into_iter().map(lease_checkpoint);
            (Principal::Member, Write::LeaseCheckpoint(checkpoints.collect::<Result<_, _>>()?))
        }
        1100 if integer(bytes(body, 3)?, 1)? != 0 => {
            (user, Write::Auth(AuthRequest::UserAdd(bytes(body, 1)?, &[], true)))
        }
        1100 => {
            password_hash = decode_password_hash(body, 4)?;
            (user, Write::Auth(AuthRequest::UserAdd(bytes(body, 1)?, &password_hash, false)))
        }
        1103 => {
            password_hash = decode_password_hash(body, 3)?;
            (user, Write::Auth(AuthRequest::UserChangePassword(bytes(body, 1)?, &password_hash)))
        }
        // These are reads, logins, and etcd's own cluster version.
        3 | 1012 | 1013 | 1102 | 1106 | 1107 | 1202 | 1300 => return Ok(Effect::None),
        1301 => {
            let attributes = bytes(body, 2)?;
            let urls = bytes_list(attributes, 2)?.into_iter().map(|url| text(url).map(String::from));
            let name = text(bytes(attributes, 1)?)?.to_owned();
            return Ok(registration(MemberId(integer(body, 1)?), name, urls.collect::<Result<_, _>>()?));
        }
        1302 => return Ok(Effect::Downgrade(integer(body, 1)? != 0)),
        _ => (user, Write::Auth(auth_request(number, body)?)),
    };
    let mut encoded = Vec::new();
    // No client of this process waits for the result, so the request ID does not matter.
    command::encode(&mut encoded, RequestId(0), principal, &write);
    Ok(Effect::Command(encoded))
}

/// Returns the number and the contents of the field that holds the request itself.
fn request_body(message: &[u8]) -> Result<(i32, &[u8]), ConvertError> {
    let mut fields = Fields::new(message, "InternalRaftRequest");
    while let Some(tag) = fields.next_tag()? {
        if tag.number != ID_FIELD && tag.number != HEADER_FIELD {
            return Ok((tag.number, fields.bytes(tag, "request")?));
        }
        fields.skip(tag)?;
    }
    Err(ConvertError::Unsupported("no request"))
}

/// Converts a request of the Auth service that changes state and has no password.
fn auth_request(number: i32, body: &[u8]) -> Result<AuthRequest<'_>, ConvertError> {
    let field = |number| bytes(body, number);
    Ok(match number {
        1000 => AuthRequest::Enable,
        1011 => AuthRequest::Disable,
        1101 => AuthRequest::UserDelete(field(1)?),
        1104 => AuthRequest::UserGrantRole(field(1)?, field(2)?),
        1105 => AuthRequest::UserRevokeRole(field(1)?, field(2)?),
        1200 => AuthRequest::RoleAdd(field(1)?),
        1201 => AuthRequest::RoleDelete(field(1)?),
        1203 => AuthRequest::RoleGrant(field(1)?, bytes_list(body, 2)?.pop().map(permission).transpose()?),
        1204 => AuthRequest::RoleRevoke(field(1)?, field(2)?, field(3)?),
        _ => return Err(ConvertError::UnknownType(number as u64)),
    })
}

fn permission(message: &[u8]) -> Result<Permission, ConvertError> {
    let access = u8::try_from(integer(message, 1)?).ok().and_then(Access::from_number);
    let access = access.ok_or(ConvertError::Unsupported("a permission of an unknown type"))?;
    Ok(Permission { access, key: bytes(message, 2)?.to_vec(), range_end: bytes(message, 3)?.to_vec() })
}

/// Returns the bcrypt hash in the field `number`. Field 2 is the plain password, which etcd has cleared.
fn decode_password_hash(body: &[u8], number: i32) -> Result<Vec<u8>, ConvertError> {
    let encoded = bytes(body, number)?;
    let is_plain = encoded.is_empty() && !bytes(body, 2)?.is_empty();
    let hash = BASE64_STANDARD.decode(encoded).ok().filter(|_| !is_plain);
    hash.ok_or(ConvertError::Unsupported("a password without a valid hash"))
}

fn lease_checkpoint(message: &[u8]) -> Result<LeaseCheckpoint, Malformed> {
    Ok(LeaseCheckpoint { id: LeaseId(integer(message, 1)? as i64), remaining: integer(message, 2)? as i64 })
}

fn text(field: &[u8]) -> Result<&str, ConvertError> {
    str::from_utf8(field).map_err(|_| ConvertError::Unsupported("a name that is not UTF-8"))
}
