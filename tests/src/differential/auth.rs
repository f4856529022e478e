//! Enables authentication on a server, and chooses the user as whom each request is sent.
//!
//! With `--auth`, the cases and the generated calls run as an ordinary user whose role may read and write all
//! keys, so that the servers check permissions for each request. Only the calls that etcd reserves for the
//! role `root` are sent as `root`.

use crate::harness::proto::authpb::Permission;
use crate::harness::proto::authpb::permission::Type;
use crate::harness::proto::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest,
    AuthUserGrantRoleRequest, AuthenticateRequest,
};

use super::call::Call;

/// The flags for both servers. Logins are cheap, and a token outlasts the longest pause of any case.
pub(super) const FLAGS: [&str; 2] = ["--bcrypt-cost=4", "--auth-token-ttl=3600"];

/// The name of the user that has the role `root`.
pub(super) const ROOT: &str = "root";
const ORDINARY_USER: &str = "tester";
/// The names of the users. Each has a role of the same name.
const USERS: [&str; 2] = [ROOT, ORDINARY_USER];
/// The password of every user.
pub(super) const PASSWORD: &str = "password";

/// Returns the calls that create the users and their roles on an empty store, and enable authentication.
pub(super) fn setup_calls() -> Vec<Call> {
    let mut calls: Vec<Call> = Vec::new();
    for name in USERS {
        let user = AuthUserAddRequest { name: name.into(), password: PASSWORD.into(), ..Default::default() };
        let grant = AuthUserGrantRoleRequest { user: name.into(), role: name.into() };
        calls.extend([AuthRoleAddRequest { name: name.into() }.into(), user.into(), grant.into()]);
    }
    let (key, range_end) = (b"\0"[..].into(), b"\0"[..].into());
    let perm = Some(Permission { perm_type: Type::Readwrite as i32, key, range_end });
    calls.push(AuthRoleGrantPermissionRequest { name: ORDINARY_USER.into(), perm }.into());
    calls.push(AuthEnableRequest {}.into());
    calls
}

/// Returns the calls that obtain a token for each user.
pub(super) fn login_calls() -> [Call; 2] {
    USERS.map(|name| AuthenticateRequest { name: name.into(), password: PASSWORD.into() }.into())
}

/// Returns the user as whom a request for `path` is sent. The path is that of a gRPC method or of the JSON
/// gateway.
pub(super) fn user_for_path(path: &str) -> &'static str {
    let path = path.to_ascii_lowercase();
    let is_administrative =
        ["kv/compact", "maintenance/", "cluster/", "auth/"].iter().any(|part| path.contains(part));
    let is_open_to_all =
        ["maintenance/status", "memberlist", "member/list"].iter().any(|end| path.ends_with(end));
    if is_administrative && !is_open_to_all { ROOT } else { ORDINARY_USER }
}
