//! The route table, which maps a request's `:path` to a method.
//!
//! A lookup uses a perfect hash that is built at compile time. Unknown paths get the same error messages as
//! in grpc-go.

use net::gocompat::quote::quote;
use net::grpc::{Code, Lookup, MethodId, MethodKind};

use crate::error::RpcError;

/// A gRPC method. This covers every method that etcd 3.6 serves on its client port, whether or not Kontiki
/// implements it, and `RangeStream` from etcd 3.7.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Method {
    /// A method of `etcdserverpb.KV`.
    Kv(KvMethod),
    /// `etcdserverpb.Watch/Watch`.
    Watch,
    /// `etcdserverpb.Lease/LeaseGrant`.
    LeaseGrant,
    /// `etcdserverpb.Lease/LeaseRevoke`.
    LeaseRevoke,
    /// `etcdserverpb.Lease/LeaseKeepAlive`.
    LeaseKeepAlive,
    /// `etcdserverpb.Lease/LeaseTimeToLive`.
    LeaseTimeToLive,
    /// `etcdserverpb.Lease/LeaseLeases`.
    LeaseLeases,
    /// `etcdserverpb.Cluster/MemberAdd`.
    MemberAdd,
    /// `etcdserverpb.Cluster/MemberRemove`.
    MemberRemove,
    /// `etcdserverpb.Cluster/MemberUpdate`.
    MemberUpdate,
    /// `etcdserverpb.Cluster/MemberList`.
    MemberList,
    /// `etcdserverpb.Cluster/MemberPromote`.
    MemberPromote,
    /// `etcdserverpb.Maintenance/Alarm`.
    Alarm,
    /// `etcdserverpb.Maintenance/Status`.
    Status,
    /// `etcdserverpb.Maintenance/Defragment`.
    Defragment,
    /// `etcdserverpb.Maintenance/Hash`.
    Hash,
    /// `etcdserverpb.Maintenance/HashKV`.
    HashKV,
    /// `etcdserverpb.Maintenance/Snapshot`.
    Snapshot,
    /// `etcdserverpb.Maintenance/MoveLeader`.
    MoveLeader,
    /// `etcdserverpb.Maintenance/Downgrade`.
    Downgrade,
    /// `etcdserverpb.Auth/AuthEnable`.
    AuthEnable,
    /// `etcdserverpb.Auth/AuthDisable`.
    AuthDisable,
    /// `etcdserverpb.Auth/AuthStatus`.
    AuthStatus,
    /// `etcdserverpb.Auth/Authenticate`.
    Authenticate,
    /// `etcdserverpb.Auth/UserAdd`.
    AuthUserAdd,
    /// `etcdserverpb.Auth/UserGet`.
    AuthUserGet,
    /// `etcdserverpb.Auth/UserList`.
    AuthUserList,
    /// `etcdserverpb.Auth/UserDelete`.
    AuthUserDelete,
    /// `etcdserverpb.Auth/UserChangePassword`.
    AuthUserChangePassword,
    /// `etcdserverpb.Auth/UserGrantRole`.
    AuthUserGrantRole,
    /// `etcdserverpb.Auth/UserRevokeRole`.
    AuthUserRevokeRole,
    /// `etcdserverpb.Auth/RoleAdd`.
    AuthRoleAdd,
    /// `etcdserverpb.Auth/RoleGet`.
    AuthRoleGet,
    /// `etcdserverpb.Auth/RoleList`.
    AuthRoleList,
    /// `etcdserverpb.Auth/RoleDelete`.
    AuthRoleDelete,
    /// `etcdserverpb.Auth/RoleGrantPermission`.
    AuthRoleGrantPermission,
    /// `etcdserverpb.Auth/RoleRevokePermission`.
    AuthRoleRevokePermission,
    /// `v3lockpb.Lock/Lock`.
    Lock,
    /// `v3lockpb.Lock/Unlock`.
    Unlock,
    /// `v3electionpb.Election/Campaign`.
    ElectionCampaign,
    /// `v3electionpb.Election/Proclaim`.
    ElectionProclaim,
    /// `v3electionpb.Election/Leader`.
    ElectionLeader,
    /// `v3electionpb.Election/Observe`.
    ElectionObserve,
    /// `v3electionpb.Election/Resign`.
    ElectionResign,
    /// `grpc.health.v1.Health/Check`.
    HealthCheck,
    /// `grpc.health.v1.Health/List`.
    HealthList,
    /// `grpc.health.v1.Health/Watch`.
    HealthWatch,
}

/// A method of the KV service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum KvMethod {
    /// Reads a range of keys.
    Range,
    /// Reads a range of keys as a stream of messages. etcd added this method in 3.7.
    RangeStream,
    /// Writes one key.
    Put,
    /// Deletes a range of keys.
    DeleteRange,
    /// Runs a transaction.
    Txn,
    /// Discards the history before a revision.
    Compact,
}

/// Distinguishes unary from streaming methods.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RpcKind {
    /// One request and one response.
    Unary,
    /// One request and a stream of responses.
    ServerStream,
    /// A stream of requests and a stream of responses.
    BidiStream,
}

impl RpcKind {
    /// Returns the value of the `grpc_type` metric label.
    pub fn label(self) -> &'static str {
        match self {
            RpcKind::Unary => "unary",
            RpcKind::ServerStream => "server_stream",
            RpcKind::BidiStream => "bidi_stream",
        }
    }
}

/// Specifies whether a learner serves a method.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnLearner {
    /// A learner serves the method.
    Served,
    /// A learner serves the request only if it is a serializable range.
    IfSerializable,
    /// A learner rejects the method with `etcdserver: rpc not supported for learner`.
    Rejected,
}

/// Specifies when a call waits for a read index before this member's state decides anything about it.
///
/// A follower can acknowledge a write before the leader has applied it, so no member may assume that it is current.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freshness {
    /// The call never waits. It reports on this member, and must work without a quorum.
    Local,
    /// The call waits if the member would deny it, or knows that users or roles are changing. Its answer comes from
    /// the log, or its handler asks for a read index.
    IfInDoubt,
    /// The call waits unless the member has no quorum or is stuck. It is needed to repair a cluster.
    IfPossible,
    /// The call always waits.
    Always,
}

/// One row of the route table, [`ROUTES`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Route {
    /// The method that the path resolves to.
    pub method: Method,
    /// The `:path` of the method, such as `/etcdserverpb.KV/Put`.
    pub path: &'static str,
    /// Whether the method is unary or streaming.
    pub kind: RpcKind,
}

impl Route {
    /// Returns the service name including its package, such as `etcdserverpb.KV`.
    pub fn service(&self) -> &'static str {
        self.names().0
    }

    /// Returns the method name without its service, such as `Put`.
    pub fn name(&self) -> &'static str {
        self.names().1
    }

    fn names(&self) -> (&'static str, &'static str) {
        self.path[1..].rsplit_once('/').expect("every path in the route table has the form /service/method")
    }

    /// Returns the error for a method that is known but not implemented. It is the same as for an unknown
    /// method.
    pub fn unimplemented(&self) -> RpcError {
        unknown_method(self.name(), self.service())
    }
}

impl Method {
    /// Returns whether the client sends a stream of requests.
    #[inline]
    pub(crate) fn has_request_stream(self) -> bool {
        matches!(self, Method::Watch | Method::LeaseKeepAlive)
    }

    /// Returns whether this method writes keys or leases. Its response then begins without any further input from
    /// its client.
    pub(crate) fn is_data_write(self) -> bool {
        use KvMethod::{DeleteRange, Put, Txn};
        matches!(self, Method::Kv(Put | DeleteRange | Txn) | Method::LeaseGrant | Method::LeaseRevoke)
    }

    /// Returns whether this method changes users or roles, or whether authentication is enabled.
    pub(crate) fn changes_auth(self) -> bool {
        use Method::*;
        matches!(
            self,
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
                | AuthRoleRevokePermission
        )
    }

    /// Returns whether this method belongs to the gRPC health service, which needs neither credentials nor data.
    pub fn is_health_check(self) -> bool {
        matches!(self, Method::HealthCheck | Method::HealthList | Method::HealthWatch)
    }

    /// Returns when a call of this method waits for a read index. A serializable read is [`Freshness::Local`]
    /// instead.
    #[inline]
    pub fn freshness(self) -> Freshness {
        use Method::*;
        match self {
            Status | MemberList | HealthCheck | HealthList | HealthWatch => Freshness::Local,
            Snapshot | Hash | HashKV | Defragment | Downgrade | LeaseLeases => Freshness::IfPossible,
            MemberAdd | MemberRemove | MemberUpdate | MemberPromote | MoveLeader => Freshness::Always,
            _ => Freshness::IfInDoubt,
        }
    }

    /// Returns whether a learner serves this method.
    pub fn on_learner(self) -> OnLearner {
        match self {
            Method::Status | Method::Snapshot => OnLearner::Served,
            Method::Kv(KvMethod::Range) => OnLearner::IfSerializable,
            _ => OnLearner::Rejected,
        }
    }
}

/// Returns the route for a request's `:path`.
///
/// # Errors
///
/// Returns an `UNIMPLEMENTED` error with grpc-go's text if the path is malformed or unknown.
#[inline]
pub fn find(path: &[u8]) -> Result<&'static Route, RpcError> {
    if let Some(hash) = hash(path)
        && let Some(route) = ROUTES.get(usize::from(SLOTS[usize::from(hash)]))
        && route.path.as_bytes() == path
    {
        return Ok(route);
    }
    Err(unknown(path))
}

/// Looks up a method by its service and method name, and returns its index in [`ROUTES`] and its route.
#[inline]
pub fn find_parts(service: &[u8], method: &[u8]) -> Option<(usize, &'static Route)> {
    // Read the hashed bytes, which are counted from the end of `/service/method`, without building that path.
    let from_end = |n: usize| match method.len().checked_sub(n) {
        Some(at) => Some(method[at]),
        None if n == method.len() + 1 => Some(b'/'),
        None => service.len().checked_sub(n - method.len() - 1).map(|at| service[at]),
    };
    let len = 2 + service.len() + method.len();
    let hash = hash_of(len, from_end(7)?, from_end(3)?);
    let row = usize::from(SLOTS[usize::from(hash)]);
    let route = ROUTES.get(row)?;
    let path = route.path.as_bytes();
    let matches =
        path.len() == len && path[1..=service.len()] == *service && path[len - method.len()..] == *method;
    matches.then_some((row, route))
}

/// Resolves a service and method name for the gRPC layer.
pub fn lookup(service: &[u8], method: &[u8]) -> Lookup {
    match find_parts(service, method) {
        Some((row, route)) => {
            let row = u16::try_from(row).expect("the route table has fewer than 65,536 rows");
            let kind = match route.kind {
                RpcKind::Unary | RpcKind::ServerStream => MethodKind::OneMessage,
                RpcKind::BidiStream => MethodKind::Streaming,
            };
            Lookup::Method(MethodId(row), kind)
        }
        None if has_service(service) => Lookup::UnknownMethod,
        None => Lookup::UnknownService,
    }
}

/// Returns the method at an index of [`ROUTES`].
///
/// # Panics
///
/// Panics if the index is out of range.
pub fn method_of(row: MethodId) -> Method {
    ROUTES[usize::from(row.0)].method
}

/// Returns whether the method at an index of [`ROUTES`] is unary or streaming.
///
/// # Panics
///
/// Panics if the index is out of range.
pub fn kind_of(row: MethodId) -> RpcKind {
    ROUTES[usize::from(row.0)].kind
}

/// Returns whether the route table contains a method of `service`.
pub fn has_service(service: &[u8]) -> bool {
    ROUTES.iter().any(|route| route.service().as_bytes() == service)
}

/// Returns grpc-go's error for a path that is not in the route table.
#[cold]
fn unknown(path: &[u8]) -> RpcError {
    let inner = path.strip_prefix(b"/").unwrap_or(path);
    let Some(slash) = inner.iter().rposition(|byte| *byte == b'/') else {
        return RpcError::new(Code::Unimplemented, format!("malformed method name: {}", quote(path)));
    };
    let service = String::from_utf8_lossy(&inner[..slash]);
    let name = String::from_utf8_lossy(&inner[slash + 1..]);
    if has_service(service.as_bytes()) {
        unknown_method(&name, &service)
    } else {
        RpcError::new(Code::Unimplemented, format!("unknown service {service}"))
    }
}

fn unknown_method(name: &str, service: &str) -> RpcError {
    RpcError::new(Code::Unimplemented, format!("unknown method {name} for service {service}"))
}

/// Hashes a path, or returns `None` if it is too short to be in the route table.
///
/// The function was found by trial and has no collisions among the table's paths, which [`slots`] checks at
/// compile time. Any path is therefore resolved with one lookup and one comparison.
const fn hash(path: &[u8]) -> Option<u8> {
    let len = path.len();
    if len < 7 {
        return None;
    }
    Some(hash_of(len, path[len - 7], path[len - 3]))
}

const fn hash_of(len: usize, a: u8, b: u8) -> u8 {
    (len as u8).wrapping_add(a.wrapping_mul(53)).wrapping_add(b)
}

/// Maps each hash value to an index of [`ROUTES`], or to [`NO_ROUTE`].
const SLOTS: &[u8; 256] = &slots();
const NO_ROUTE: u8 = u8::MAX;

const fn slots() -> [u8; 256] {
    let mut slots = [NO_ROUTE; 256];
    let mut i = 0;
    while i < ROUTES.len() {
        let Some(hash) = hash(ROUTES[i].path.as_bytes()) else { panic!("a path is too short to be hashed") };
        assert!(
            slots[hash as usize] == NO_ROUTE,
            "two paths have the same hash; change the multiplier in hash_of"
        );
        slots[hash as usize] = i as u8;
        i += 1;
    }
    slots
}

const fn row(method: Method, path: &'static str, kind: RpcKind) -> Route {
    Route { method, path, kind }
}

/// The route table: every method, grouped by service. A [`MethodId`] is an index into it.
pub const ROUTES: &[Route] = &[
    row(Method::Kv(KvMethod::Range), "/etcdserverpb.KV/Range", RpcKind::Unary),
    row(Method::Kv(KvMethod::RangeStream), "/etcdserverpb.KV/RangeStream", RpcKind::ServerStream),
    row(Method::Kv(KvMethod::Put), "/etcdserverpb.KV/Put", RpcKind::Unary),
    row(Method::Kv(KvMethod::DeleteRange), "/etcdserverpb.KV/DeleteRange", RpcKind::Unary),
    row(Method::Kv(KvMethod::Txn), "/etcdserverpb.KV/Txn", RpcKind::Unary),
    row(Method::Kv(KvMethod::Compact), "/etcdserverpb.KV/Compact", RpcKind::Unary),
    row(Method::Watch, "/etcdserverpb.Watch/Watch", RpcKind::BidiStream),
    row(Method::LeaseGrant, "/etcdserverpb.Lease/LeaseGrant", RpcKind::Unary),
    row(Method::LeaseRevoke, "/etcdserverpb.Lease/LeaseRevoke", RpcKind::Unary),
    row(Method::LeaseKeepAlive, "/etcdserverpb.Lease/LeaseKeepAlive", RpcKind::BidiStream),
    row(Method::LeaseTimeToLive, "/etcdserverpb.Lease/LeaseTimeToLive", RpcKind::Unary),
    row(Method::LeaseLeases, "/etcdserverpb.Lease/LeaseLeases", RpcKind::Unary),
    row(Method::MemberAdd, "/etcdserverpb.Cluster/MemberAdd", RpcKind::Unary),
    row(Method::MemberRemove, "/etcdserverpb.Cluster/MemberRemove", RpcKind::Unary),
    row(Method::MemberUpdate, "/etcdserverpb.Cluster/MemberUpdate", RpcKind::Unary),
    row(Method::MemberList, "/etcdserverpb.Cluster/MemberList", RpcKind::Unary),
    row(Method::MemberPromote, "/etcdserverpb.Cluster/MemberPromote", RpcKind::Unary),
    row(Method::Alarm, "/etcdserverpb.Maintenance/Alarm", RpcKind::Unary),
    row(Method::Status, "/etcdserverpb.Maintenance/Status", RpcKind::Unary),
    row(Method::Defragment, "/etcdserverpb.Maintenance/Defragment", RpcKind::Unary),
    row(Method::Hash, "/etcdserverpb.Maintenance/Hash", RpcKind::Unary),
    row(Method::HashKV, "/etcdserverpb.Maintenance/HashKV", RpcKind::Unary),
    row(Method::Snapshot, "/etcdserverpb.Maintenance/Snapshot", RpcKind::ServerStream),
    row(Method::MoveLeader, "/etcdserverpb.Maintenance/MoveLeader", RpcKind::Unary),
    row(Method::Downgrade, "/etcdserverpb.Maintenance/Downgrade", RpcKind::Unary),
    row(Method::AuthEnable, "/etcdserverpb.Auth/AuthEnable", RpcKind::Unary),
    row(Method::AuthDisable, "/etcdserverpb.Auth/AuthDisable", RpcKind::Unary),
    row(Method::AuthStatus, "/etcdserverpb.Auth/AuthStatus", RpcKind::Unary),
    row(Method::Authenticate, "/etcdserverpb.Auth/Authenticate", RpcKind::Unary),
    row(Method::AuthUserAdd, "/etcdserverpb.Auth/UserAdd", RpcKind::Unary),
    row(Method::AuthUserGet, "/etcdserverpb.Auth/UserGet", RpcKind::Unary),
    row(Method::AuthUserList, "/etcdserverpb.Auth/UserList", RpcKind::Unary),
    row(Method::AuthUserDelete, "/etcdserverpb.Auth/UserDelete", RpcKind::Unary),
    row(Method::AuthUserChangePassword, "/etcdserverpb.Auth/UserChangePassword", RpcKind::Unary),
    row(Method::AuthUserGrantRole, "/etcdserverpb.Auth/UserGrantRole", RpcKind::Unary),
    row(Method::AuthUserRevokeRole, "/etcdserverpb.Auth/UserRevokeRole", RpcKind::Unary),
    row(Method::AuthRoleAdd, "/etcdserverpb.Auth/RoleAdd", RpcKind::Unary),
    row(Method::AuthRoleGet, "/etcdserverpb.Auth/RoleGet", RpcKind::Unary),
    row(Method::AuthRoleList, "/etcdserverpb.Auth/RoleList", RpcKind::Unary),
    row(Method::AuthRoleDelete, "/etcdserverpb.Auth/RoleDelete", RpcKind::Unary),
    row(Method::AuthRoleGrantPermission, "/etcdserverpb.Auth/RoleGrantPermission", RpcKind::Unary),
    row(Method::AuthRoleRevokePermission, "/etcdserverpb.Auth/RoleRevokePermission", RpcKind::Unary),
    row(Method::Lock, "/v3lockpb.Lock/Lock", RpcKind::Unary),
    row(Method::Unlock, "/v3lockpb.Lock/Unlock", RpcKind::Unary),
    row(Method::ElectionCampaign, "/v3electionpb.Election/Campaign", RpcKind::Unary),
    row(Method::ElectionProclaim, "/v3electionpb.Election/Proclaim", RpcKind::Unary),
    row(Method::ElectionLeader, "/v3electionpb.Election/Leader", RpcKind::Unary),
    row(Method::ElectionObserve, "/v3electionpb.Election/Observe", RpcKind::ServerStream),
    row(Method::ElectionResign, "/v3electionpb.Election/Resign", RpcKind::Unary),
    row(Method::HealthCheck, "/grpc.health.v1.Health/Check", RpcKind::Unary),
    row(Method::HealthList, "/grpc.health.v1.Health/List", RpcKind::Unary),
    row(Method::HealthWatch, "/grpc.health.v1.Health/Watch", RpcKind::ServerStream),
];

#[cfg(test)]
mod tests {
    use super::*;
    use net::pb::DESCRIPTORS;
    use prost::Message;
    use prost_types::FileDescriptorSet;

    #[test]
    fn route_table_matches_the_proto_files() {
        let mut declared = Vec::new();
        for file in FileDescriptorSet::decode(DESCRIPTORS).unwrap().file {
            for service in &file.service {
                for method in &service.method {
                    let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                    let kind = match (method.client_streaming(), method.server_streaming()) {
                        (false, false) => RpcKind::Unary,
                        (false, true) => RpcKind::ServerStream,
                        (true, true) => RpcKind::BidiStream,
                        (true, false) => panic!("{path} is client-streaming, which is not supported"),
                    };
                    declared.push((path, kind));
                }
            }
        }
        let mut routes: Vec<_> = ROUTES.iter().map(|route| (route.path.to_string(), route.kind)).collect();
        declared.sort_by(|a, b| a.0.cmp(&b.0));
        routes.sort_by(|a, b| a.0.cmp(&b.0));
        assert_eq!(routes, declared);
    }

    #[test]
    fn every_path_resolves_to_its_own_route() {
        for route in ROUTES {
            assert_eq!(find(route.path.as_bytes()), Ok(route));
            assert_eq!(format!("/{}/{}", route.service(), route.name()), route.path);
        }
        assert_eq!(find(b"/etcdserverpb.KV/Put").unwrap().method, Method::Kv(KvMethod::Put));
    }

    #[test]
    fn unknown_paths_get_the_same_errors_as_in_grpc_go() {
        let check = |path: &[u8], text: &str| {
            let error = find(path).unwrap_err();
            assert_eq!((error.code, error.message.as_ref()), (Code::Unimplemented, text), "{path:?}");
        };
        check(b"/etcdserverpb.KV/Nope", "unknown method Nope for service etcdserverpb.KV");
        check(b"/etcdserverpb.KV/RangeStreams", "unknown method RangeStreams for service etcdserverpb.KV");
        check(b"/etcdserverpb.KV/", "unknown method  for service etcdserverpb.KV");
        check(b"/etcdserverpb.KV/Pu\xff", "unknown method Pu\u{fffd} for service etcdserverpb.KV");
        check(b"/foo.Bar/X", "unknown service foo.Bar");
        check(b"/a/b/c", "unknown service a/b");
        check(b"//x", "unknown service ");
        check(b"/nopath", "malformed method name: \"/nopath\"");
        check(b"/no\"path%20\\", "malformed method name: \"/no\\\"path%20\\\\\"");
        check(b"", "malformed method name: \"\"");
        let text = "unknown method LeaseGrant for service etcdserverpb.Lease";
        assert_eq!(find(b"/etcdserverpb.Lease/LeaseGrant").unwrap().unimplemented().message, text);
    }
}
