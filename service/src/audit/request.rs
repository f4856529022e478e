//! Decides whether a request is audited, and copies the names and keys in it to its record.
//!
//! Requests are decoded with the decoders of their handlers, so that no encoding can mean one key to the audit
//! log and another to the store.

use engine::auth::AuthRequest;
use engine::auth::permission::Access;
use engine::request::{DeleteRange, KeyRange, Op, Put, Txn};
use engine::types::{LeaseId, MemberId};
use net::pb::etcdserverpb::alarm_request::AlarmAction;
use net::pb::{self, etcdserverpb, v3electionpb, v3lockpb};

use super::record::{AuditRecord, Category, ClientText, KeyUse};
use crate::error::RpcError;
use crate::route::{KvMethod, Method};
use crate::rpc::concurrency::{key_prefix, prefix_end};
use crate::rpc::kv::hot;
use crate::rpc::{auth, lease};

/// Maximum number of keys in a record.
const KEYS_MAX: usize = 1024;

/// A key that is only read is listed only among this many first keys, so that reads cannot displace writes. A
/// transaction without nested ones has fewer at the default `--max-txn-ops`.
const READ_KEYS_MAX: usize = 512;

/// A key that is not audited is listed only among this many first keys, so that such keys cannot displace others.
const UNAUDITED_KEYS_MAX: usize = 16;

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
    pub prefixes: &'a AuditedPrefixes,
    pub record: &'a mut AuditRecord,
}

impl Describer<'_> {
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
                self.contenders("lock", Access::Write, &pb::decode::<v3lockpb::LockRequest>(message)?.name)
            }
            Unlock => self.write_key("delete", &pb::decode::<v3lockpb::UnlockRequest>(message)?.key),
            ElectionCampaign => {
                let request: v3electionpb::CampaignRequest = pb::decode(message)?;
                self.contenders("campaign", Access::Write, &request.name);
            }
            ElectionProclaim => {
                let request: v3electionpb::ProclaimRequest = pb::decode(message)?;
                self.write_key("put", &request.leader.unwrap_or_default().key);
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
        let (record, mut keys_max) = (&mut *self.record, UNAUDITED_KEYS_MAX);
        for (category, prefixes, applies, limit) in [
            (Category::Read, &self.prefixes.reads, access != Access::Write, READ_KEYS_MAX),
            (Category::Write, &self.prefixes.writes, access != Access::Read, KEYS_MAX),
        ] {
            for prefix in prefixes.iter().filter(|prefix| applies && overlaps(keys, prefix)) {
                (record.category, keys_max) = (record.category.max(category), limit);
                let prefix = ClientText::new(prefix);
                if !record.prefixes.contains(&prefix) {
                    record.prefixes.push(prefix);
                }
            }
        }
        if record.keys.len() >= keys_max {
            record.omitted_keys += 1;
            return None;
        }
        record.keys.push(key_use(op, keys.key, keys.range_end()));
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
        if let Some(listed) = self.keys("put", write_access(put.prev_kv), KeyRange::new(put.key, &[])) {
            listed.lease = (put.lease != LeaseId::NONE).then_some(put.lease);
        }
    }

    fn delete(&mut self, delete: &DeleteRange<'_>) {
        self.keys("delete", write_access(delete.prev_kv), delete.keys);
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
                (record.target_user, record.role) = (text(name), text(role));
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
                record.keys.push(key_use(op, &permission.key, &permission.range_end));
            }
            RoleRevoke(role, key, range_end) => {
                record.role = text(role);
                record.keys.push(key_use("revoke", key, range_end));
            }
        }
        Ok(())
    }

    fn member_change(&mut self, method: Method, message: &[u8]) -> Result<(), RpcError> {
        use etcdserverpb::{
            MemberAddRequest, MemberPromoteRequest, MemberRemoveRequest, MemberUpdateRequest,
        };
        self.record.category = Category::MemberChange;
        let (id, urls) = match method {
            Method::MemberAdd => (None, pb::decode::<MemberAddRequest>(message)?.peer_ur_ls),
            Method::MemberRemove => (Some(pb::decode::<MemberRemoveRequest>(message)?.id), Vec::new()),
            Method::MemberPromote => (Some(pb::decode::<MemberPromoteRequest>(message)?.id), Vec::new()),
            _ => {
                pb::decode(message).map(|update: MemberUpdateRequest| (Some(update.id), update.peer_ur_ls))?
            }
        };
        // The URLs have not been validated, so everything that could be a password is removed.
        let urls: Vec<&str> = urls.iter().filter_map(|url| url.rsplit('@').next()).collect();
        self.record.peer_urls = (!urls.is_empty()).then(|| ClientText::new(urls.join(",")));
        self.record.member = id.map(MemberId);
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

fn key_use(op: &'static str, key: &[u8], range_end: &[u8]) -> KeyUse {
    let range_end = (!range_end.is_empty()).then(|| ClientText::new(range_end));
    KeyUse { op, key: ClientText::new(key), range_end, lease: None }
}
