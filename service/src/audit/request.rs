//! Decides whether a request is audited, and copies the names and keys in it to its record.
//!
//! Requests are decoded with the decoders of their handlers, so that no encoding can mean one key to the audit
//! log and another to the store.

use engine::auth::{Access, AuthRequest};
use engine::membership::MemberChange;
use engine::request::{DeleteRange, KeyRange, Op, Put, Txn};
use engine::types::LeaseId;
use net::pb::etcdserverpb::alarm_request::AlarmAction;
use net::pb::{self, etcdserverpb, v3electionpb, v3lockpb};

use super::peer_urls;
use super::record::{AuditRecord, Category, ClientText, KeyUse};
use crate::error::RpcError;
use crate::route::{KvMethod, Method};
use crate::rpc::concurrency::{key_prefix, prefix_end};
use crate::rpc::kv::hot;
use crate::rpc::{auth, cluster, lease};

/// Maximum size of the audited writes that a record lists, and separately of its audited reads. This bounds the
/// memory of an open call. The server may omit more keys to bound the length of the line.
const AUDITED_KEYS_BYTES_MAX: usize = 16 << 10;

/// Maximum size of the listed keys that are not audited.
const UNAUDITED_KEYS_BYTES_MAX: usize = 1 << 10;

/// The key prefixes under which calls are audited. The empty prefix covers all keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuditedPrefixes {
    /// The prefixes whose reads are audited.
    pub reads: Vec<Vec<u8>>,
    /// The prefixes whose writes are audited.
    pub writes: Vec<Vec<u8>>,
}

/// Fills in the part of a record that comes from the request.
pub(super) struct Describer<'a> {
    prefixes: &'a AuditedPrefixes,
    record: &'a mut AuditRecord,
    /// The size of the keys so far that are not audited, that are audited as reads, and that are audited as writes.
    key_bytes: [usize; 3],
    /// The peer URLs that do not fit in the record, in pieces that each fit in another.
    pub more_peer_urls: Vec<ClientText>,
}

impl<'a> Describer<'a> {
    pub(super) fn new(prefixes: &'a AuditedPrefixes, record: &'a mut AuditRecord) -> Describer<'a> {
        Describer { prefixes, record, key_bytes: [0; 3], more_peer_urls: Vec::new() }
    }

    /// Describes a request. If that is malformed, only the category of its method is recorded.
    pub(super) fn request(
        &mut self,
        method: Method,
        message: &[u8],
        txn_ops_max: usize,
    ) -> Result<(), RpcError> {
        use Method::*;
        // There is no wildcard, so a new method does not compile until it has been placed here.
        match method {
            Kv(KvMethod::Range | KvMethod::RangeStream) => {
                self.keys("get", Access::Read, hot::decode_range(message)?.keys);
            }
            Kv(KvMethod::Put) => self.put(&hot::decode_put(message)?),
            Kv(KvMethod::DeleteRange) => self.delete(&hot::decode_delete_range(message)?),
            Kv(KvMethod::Txn) => self.txn(&hot::decode_txn(message, txn_ops_max)?),
            LeaseGrant => self.record.lease = Some(lease::decode_grant(message)?.0),
            LeaseTimeToLive => self.record.lease = Some(lease::decode_time_to_live(message)?.0),
            LeaseRevoke => {
                // The keys of the lease are known only when the revocation is applied, and any may be audited.
                if !self.prefixes.writes.is_empty() {
                    self.record.category = Category::Write;
                }
                self.record.lease = Some(lease::decode_revoke(message)?);
            }
            MemberAdd | MemberRemove | MemberUpdate | MemberPromote => self.member_change(method, message)?,
            Alarm if pb::decode::<etcdserverpb::AlarmRequest>(message)?.action == AlarmAction::Get as i32 => {
            }
            Kv(KvMethod::Compact) | Alarm | Defragment | MoveLeader | Downgrade => {
                self.record.category = Category::Maintenance;
            }
            Snapshot => self.record.category = Category::Snapshot,
            Authenticate => self.auth(Category::Login, method, message)?,
            AuthEnable
            | AuthDisable
            | AuthUserAdd
            | AuthUserDelete
            | AuthUserChangePassword
            | AuthUserGrantRole
            | AuthUserRevokeRole
            | AuthRoleAdd
            | AuthRoleDelete
            | AuthRoleGrantPermission
            | AuthRoleRevokePermission => self.auth(Category::AuthChange, method, message)?,
            AuthUserGet | AuthRoleGet => self.auth(Category::Denial, method, message)?,
            Lock => {
                let request: v3lockpb::LockRequest = pb::decode(message)?;
                self.contenders("lock", Access::Write, &request.name);
                self.record.lease = named_lease(LeaseId(request.lease));
            }
            Unlock => self.write_key("delete", &pb::decode::<v3lockpb::UnlockRequest>(message)?.key),
            ElectionCampaign => {
                let request: v3electionpb::CampaignRequest = pb::decode(message)?;
                self.contenders("campaign", Access::Write, &request.name);
                self.record.lease = named_lease(LeaseId(request.lease));
            }
            ElectionProclaim => {
                let request: v3electionpb::ProclaimRequest = pb::decode(message)?;
                let leader = request.leader.unwrap_or_default();
                self.write_key("put", &leader.key);
                self.record.lease = named_lease(LeaseId(leader.lease));
            }
            ElectionResign => {
                let request: v3electionpb::ResignRequest = pb::decode(message)?;
                self.write_key("delete", &request.leader.unwrap_or_default().key);
            }
            ElectionLeader | ElectionObserve => {
                let request: v3electionpb::LeaderRequest = pb::decode(message)?;
                self.contenders("get", Access::Read, &request.name);
            }
            // The messages of a request stream are described when they are authorized.
            Watch | LeaseKeepAlive => {}
            LeaseLeases | MemberList | Status | Hash | HashKV | AuthStatus | AuthUserList | AuthRoleList
            | HealthCheck | HealthList | HealthWatch => {}
        }
        Ok(())
    }

    /// Matches `keys` against the prefixes, and lists them if there is room. Returns their entry in that case.
    pub(super) fn keys(
        &mut self,
        op: &'static str,
        access: Access,
        keys: KeyRange<'_>,
    ) -> Option<&mut KeyUse> {
        let (record, mut highest) = (&mut *self.record, Category::Denial);
        for (category, prefixes, applies) in [
            (Category::Read, &self.prefixes.reads, access != Access::Write),
            (Category::Write, &self.prefixes.writes, access != Access::Read),
        ] {
            for prefix in prefixes.iter().filter(|prefix| applies && overlaps(keys, prefix)) {
                highest = category;
                let prefix = ClientText::new(prefix);
                if !record.prefixes.contains(&prefix) {
                    record.prefixes.push(prefix);
                }
            }
        }
        record.category = record.category.max(highest);
        let (bytes, bytes_max) = match highest {
            Category::Write => (&mut self.key_bytes[2], AUDITED_KEYS_BYTES_MAX),
            Category::Read => (&mut self.key_bytes[1], AUDITED_KEYS_BYTES_MAX),
            _ => (&mut self.key_bytes[0], UNAUDITED_KEYS_BYTES_MAX),
        };
        if *bytes >= bytes_max {
            record.omitted_keys += 1;
            return None;
        }
        let listed = key_use(op, keys.key, keys.range_end(), highest);
        *bytes += listed.bytes();
        record.keys.push(listed);
        record.keys.last_mut()
    }

    fn write_key(&mut self, op: &'static str, key: &[u8]) {
        self.keys(op, Access::Write, KeyRange::new(key, &[]));
    }

    /// Describes the keys of all contenders for the lock or election `name`.
    fn contenders(&mut self, op: &'static str, access: Access, name: &[u8]) {
        let prefix = key_prefix(name);
        self.keys(op, access, KeyRange::new(&prefix, &prefix_end(&prefix)));
    }

    fn put(&mut self, put: &Put<'_>) {
        let Put { key, value: _, lease, prev_kv, ignore_value: _, ignore_lease: _ } = *put;
        if let Some(listed) = self.keys("put", write_access(prev_kv), KeyRange::new(key, &[])) {
            listed.lease = named_lease(lease);
        }
    }

    fn delete(&mut self, delete: &DeleteRange<'_>) {
        let DeleteRange { keys, prev_kv } = *delete;
        self.keys("delete", write_access(prev_kv), keys);
    }

    /// Describes both branches of a transaction. The decoder has bounded the depth of the recursion.
    fn txn(&mut self, txn: &Txn<'_>) {
        for compare in &txn.compare {
            self.keys("compare", Access::Read, compare.keys);
        }
        for op in txn.success.iter().chain(&txn.failure) {
            match op {
                Op::Range(range) => _ = self.keys("get", Access::Read, range.keys),
                Op::Put(put) => self.put(put),
                Op::DeleteRange(delete) => self.delete(delete),
                Op::Txn(nested) => self.txn(nested),
                Op::Unset => {}
            }
        }
    }

    fn auth(&mut self, category: Category, method: Method, message: &[u8]) -> Result<(), RpcError> {
        use AuthRequest::*;
        let (record, text) = (&mut *self.record, |name: &[u8]| Some(ClientText::new(name)));
        record.category = category;
        match auth::decode(method, message)?.request() {
            Enable | Disable | Status | UserList | RoleList => {}
            Authenticate(name, ..) => record.user = text(name.as_bytes()),
            UserAdd(name, ..) | UserGet(name) | UserDelete(name) | UserChangePassword(name, _) => {
                record.target_user = text(name);
            }
            UserGrantRole(name, role) | UserRevokeRole(name, role) => {
                record.target_user = text(name);
                record.role = text(role);
            }
            RoleAdd(role) | RoleGet(role) | RoleDelete(role) | RoleGrant(role, None) => {
                record.role = text(role)
            }
            RoleGrant(role, Some(permission)) => {
                let op = match permission.access {
                    Access::Read => "grant-read",
                    Access::Write => "grant-write",
                    Access::ReadWrite => "grant-readwrite",
                };
                record.role = text(role);
                record.keys.push(key_use(op, &permission.key, &permission.range_end, category));
            }
            RoleRevoke(role, key, range_end) => {
                record.role = text(role);
                record.keys.push(key_use("revoke", key, range_end, category));
            }
        }
        Ok(())
    }

    fn member_change(&mut self, method: Method, message: &[u8]) -> Result<(), RpcError> {
        self.record.category = Category::MemberChange;
        let change = match method {
            // The time determines only the ID, which is taken from the response.
            Method::MemberAdd => MemberChange::Add(cluster::decode_member_add(message, 0)?),
            Method::MemberRemove => cluster::decode_member_remove(message)?,
            Method::MemberPromote => cluster::decode_member_promote(message)?,
            _ => cluster::decode_member_update(message)?,
        };
        let (id, urls) = match change {
            MemberChange::Add(member) => (None, member.peer_urls),
            MemberChange::Update { id, peer_urls } => (Some(id), peer_urls),
            MemberChange::Remove(id) | MemberChange::Promote(id) => (Some(id), Vec::new()),
            change => unreachable!("{method:?} was decoded as {change:?}"),
        };
        let mut pieces = peer_urls::describe(&urls).into_iter();
        self.record.member = id;
        self.record.peer_urls = pieces.next();
        self.more_peer_urls = pieces.collect();
        Ok(())
    }
}

/// Returns whether `keys` starts under `prefix` or reaches it. The prefix itself is the lowest key under it.
fn overlaps(keys: KeyRange<'_>, prefix: &[u8]) -> bool {
    keys.key.starts_with(prefix) || keys.contains(prefix)
}

/// Returns the access of a write, which is also a read if it returns the previous values.
fn write_access(prev_kv: bool) -> Access {
    if prev_kv { Access::ReadWrite } else { Access::Write }
}

fn named_lease(lease: LeaseId) -> Option<LeaseId> {
    (lease != LeaseId::NONE).then_some(lease)
}

fn key_use(op: &'static str, key: &[u8], range_end: &[u8], category: Category) -> KeyUse {
    let range_end = (!range_end.is_empty()).then(|| ClientText::new(range_end));
    KeyUse { op, key: ClientText::new(key), range_end, lease: None, category }
}
