//! Cases for users, roles, tokens and permissions (rows `auth`).
//!
//! The first cases create the users that the later ones need: `root`, and `ann`. The user `ann` may read the
//! keys in `[a, c)`, write `b`, and read and write all keys from `x` on.

use crate::harness::proto::authpb::permission::Type;
use crate::harness::proto::authpb::{Permission, UserAddOptions};
use crate::harness::proto::etcdserverpb::{
    AlarmRequest, AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest,
    AuthRoleGetRequest, AuthRoleGrantPermissionRequest, AuthRoleListRequest, AuthRoleRevokePermissionRequest,
    AuthStatusRequest, AuthUserAddRequest, AuthUserChangePasswordRequest, AuthUserDeleteRequest,
    AuthUserGetRequest, AuthUserGrantRoleRequest, AuthUserListRequest, AuthUserRevokeRoleRequest,
    AuthenticateRequest, DefragmentRequest, DeleteRangeRequest, DowngradeRequest, LeaseGrantRequest,
    LeaseKeepAliveRequest, LeaseLeasesRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest, MemberAddRequest,
    MemberListRequest, PutRequest, StatusRequest,
};

use super::super::pair::Pair;
use super::{Case, FAILED_PRECONDITION, INVALID_ARGUMENT, UNAUTHENTICATED, UNKNOWN};
use crate::harness::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::harness::requests::{compact, compare, del, get, hash_kv, op, put, range, txn};

const EMPTY_USER: &str = "etcdserver: user name is empty";
const NO_USER: &str = "etcdserver: user name not found";
const NO_ROLE: &str = "etcdserver: role name not found";
const INVALID_AUTH_MANAGEMENT: &str = "etcdserver: invalid auth management";
const BAD_TOKEN: &str = "etcdserver: invalid auth token";
const BAD_PASSWORD: &str = "etcdserver: authentication failed, invalid user ID or password";

pub(super) const CASES: &[Case] = &[
    Case {
        rows: &["auth/2/users"],
        run: |p| {
            p.succeeds(AuthStatusRequest {});
            p.fails(AuthEnableRequest {}, FAILED_PRECONDITION, "etcdserver: root user does not exist");
            p.fails(add_user("", "x"), INVALID_ARGUMENT, EMPTY_USER);
            p.succeeds(add_user("root", "secret"));
            p.fails(add_user("root", "other"), FAILED_PRECONDITION, "etcdserver: user name already exists");
            p.fails(
                AuthEnableRequest {},
                FAILED_PRECONDITION,
                "etcdserver: root user does not have root role",
            );
            p.succeeds(add_user("bob", ""));
            let options = Some(UserAddOptions { no_password: true });
            p.succeeds(AuthUserAddRequest { options, ..add_user("cert", "ignored") });
            let long = "x".repeat(73);
            p.fails(add_user("long", &long), UNKNOWN, "bcrypt: password length exceeds 72 bytes");
            p.succeeds(grant_role("root", "root"));
            p.fails(grant_role("root", "some"), FAILED_PRECONDITION, NO_ROLE);
            p.fails(grant_role("who", "root"), FAILED_PRECONDITION, NO_USER);
            p.fails(
                revoke_role("bob", "root"),
                FAILED_PRECONDITION,
                "etcdserver: role is not granted to the user",
            );
            p.succeeds(grant_role("bob", "root"));
            p.succeeds(grant_role("bob", "root"));
            p.succeeds(get_user("bob"));
            p.succeeds(revoke_role("bob", "root"));
            p.fails(get_user("who"), FAILED_PRECONDITION, NO_USER);
            p.fails(delete_user("who"), FAILED_PRECONDITION, NO_USER);
            p.fails(change_password("who", "x"), FAILED_PRECONDITION, NO_USER);
            p.succeeds(AuthUserListRequest {});
            p.succeeds(AuthStatusRequest {});
        },
    },
    Case {
        rows: &["auth/3/roles"],
        run: |p| {
            p.fails(add_role(""), INVALID_ARGUMENT, "etcdserver: role name is empty");
            p.fails(get_role("root"), FAILED_PRECONDITION, NO_ROLE);
            p.succeeds(add_role("some"));
            p.fails(add_role("some"), FAILED_PRECONDITION, "etcdserver: role name already exists");
            p.fails(get_role("who"), FAILED_PRECONDITION, NO_ROLE);
            p.fails(delete_role("who"), FAILED_PRECONDITION, NO_ROLE);
            p.fails(grant_permission("who", Type::Read, "a", ""), FAILED_PRECONDITION, NO_ROLE);
            let none = AuthRoleGrantPermissionRequest { name: "some".into(), perm: None };
            p.fails(none, INVALID_ARGUMENT, "etcdserver: permission not given");
            for (key, end) in [("", ""), ("b", "a"), ("b", "b"), ("", "\0")] {
                p.fails(
                    grant_permission("some", Type::Read, key, end),
                    INVALID_ARGUMENT,
                    INVALID_AUTH_MANAGEMENT,
                );
            }
            for (access, key, end) in [
                (Type::Read, "a", "b"),
                (Type::Readwrite, "b", ""),
                (Type::Read, "b\0", "c"),
                (Type::Write, "a", "b"),
                (Type::Read, "a", "b"),
                (Type::Read, "a", "a\0"),
                (Type::Write, "a", "a\0"),
            ] {
                p.succeeds(grant_permission("some", access, key, end));
                p.succeeds(get_role("some"));
                p.succeeds(AuthStatusRequest {});
            }
            p.succeeds(revoke_permission("some", "a", "a\0"));
            p.succeeds(get_role("some"));
            p.fails(
                revoke_permission("some", "a", "a\0"),
                FAILED_PRECONDITION,
                "etcdserver: permission is not granted to the role",
            );
            p.fails(revoke_permission("who", "a", "b"), FAILED_PRECONDITION, NO_ROLE);
            p.succeeds(add_role("rest"));
            p.succeeds(grant_permission("rest", Type::Readwrite, "x", "\0"));
            p.succeeds(add_role("gone"));
            p.succeeds(add_role("root"));
            p.succeeds(get_role("root"));
            p.succeeds(add_user("ann", "pass"));
            for role in ["some", "gone", "rest"] {
                p.succeeds(grant_role("ann", role));
            }
            p.succeeds(get_user("ann"));
            p.succeeds(delete_role("gone"));
            p.succeeds(get_user("ann"));
            p.succeeds(AuthRoleListRequest {});
            p.succeeds(AuthStatusRequest {});
        },
    },
    Case {
        rows: &["auth/1/lifecycle", "auth/5/tokens", "errors/5/auth", "errors/8/token"],
        run: |p| {
            p.fails(
                log_in("root", "secret"),
                FAILED_PRECONDITION,
                "etcdserver: authentication is not enabled",
            );
            p.succeeds(AuthEnableRequest {});
            p.fails(log_in("root", "wrong"), INVALID_ARGUMENT, BAD_PASSWORD);
            p.fails(log_in("who", "x"), INVALID_ARGUMENT, BAD_PASSWORD);
            p.fails(
                log_in("cert", "ignored"),
                UNKNOWN,
                "auth: authentication failed, password was given for no password user",
            );
            p.succeeds(log_in("bob", ""));
            if p.is_etcd_3_6() {
                p.fails(AuthStatusRequest {}, INVALID_ARGUMENT, EMPTY_USER);
            } else {
                p.succeeds(AuthStatusRequest {});
            }
            p.fails(AuthEnableRequest {}, INVALID_ARGUMENT, EMPTY_USER);
            p.set_user(Some("never-authenticated"));
            p.fails(get("b"), UNAUTHENTICATED, BAD_TOKEN);
            p.fails(put("b", "1"), UNAUTHENTICATED, BAD_TOKEN);
            p.fails(AuthStatusRequest {}, UNAUTHENTICATED, BAD_TOKEN);
            p.succeeds(log_in("root", "secret"));
            p.succeeds(log_in("ann", "pass"));
            p.set_user(Some("root"));
            p.succeeds(AuthStatusRequest {});
            p.succeeds(AuthEnableRequest {});
            p.fails(delete_user("root"), INVALID_ARGUMENT, INVALID_AUTH_MANAGEMENT);
            p.fails(delete_role("root"), INVALID_ARGUMENT, INVALID_AUTH_MANAGEMENT);
            p.fails(revoke_role("root", "root"), INVALID_ARGUMENT, INVALID_AUTH_MANAGEMENT);
            p.succeeds(change_password("ann", "new"));
            p.set_user(Some("ann"));
            p.fails(get("b"), UNAUTHENTICATED, BAD_TOKEN);
            p.fails(log_in("ann", "pass"), INVALID_ARGUMENT, BAD_PASSWORD);
            p.succeeds(log_in("ann", "new"));
            p.succeeds(get("b"));
            p.set_user(Some("root"));
            p.succeeds(AuthDisableRequest {});
            p.succeeds(AuthStatusRequest {});
            p.succeeds(AuthDisableRequest {});
            p.set_user(None);
            p.succeeds(AuthStatusRequest {});
        },
    },
    Case {
        rows: &["auth/4/rights", "kv/7/auth", "lease/4/auth"],
        run: |p| {
            for key in ["b", "c", "x"] {
                p.succeeds(put(key, "1"));
            }
            for id in [7, 8] {
                p.succeeds(LeaseGrantRequest { id, ttl: 1000 });
            }
            p.succeeds(PutRequest { lease: 8, ..put("c", "1") });
            p.succeeds(AuthEnableRequest {});
            compare_permissions(p, None);
            p.succeeds(log_in("root", "secret"));
            p.succeeds(log_in("ann", "new"));
            compare_permissions(p, Some("ann"));
            compare_permissions(p, Some("root"));
            p.succeeds(AuthDisableRequest {});
            p.set_user(None);
        },
    },
];

/// Makes a sample of calls from the KV, lease, maintenance, cluster, auth and health services as `user`, to
/// compare which of them are permitted.
fn compare_permissions(p: &mut Pair, user: Option<&str>) {
    p.set_user(user);
    p.call(get("a"));
    p.call(get("c"));
    p.call(get(""));
    p.call(range("a", "c"));
    p.call(range("a", "c\0"));
    p.call(range("y", "\0"));
    p.call(range("\0", "\0"));
    for key in ["a", "b", "c", "z"] {
        p.call(put(key, "2"));
        p.call(PutRequest { prev_kv: true, ..put(key, "3") });
        p.call(PutRequest { lease: 7, ..put(key, "4") });
        p.call(PutRequest { lease: 8, ..put(key, "5") });
        p.call(DeleteRangeRequest { prev_kv: true, ..del(key) });
    }
    let version =
        |key: &str| compare(key, CompareTarget::Version, CompareResult::Equal, TargetUnion::Version(0));
    p.call(txn([version("a")], [op(get("b"))], []));
    p.call(txn([version("c")], [], []));
    p.call(txn([version("b")], [op(put("b", "6"))], [op(get("c"))]));
    p.call(txn([version("b")], [op(txn([], [op(put("b", "7"))], [op(del("a"))]))], []));
    p.call(txn([], [op(put("b", "8"))], [op(put("z", "8"))]));
    p.call(compact(2));
    p.call(LeaseGrantRequest { id: 9, ttl: 1000 });
    for id in [7, 8, 9] {
        p.call(LeaseTimeToLiveRequest { id, keys: false });
        p.call(LeaseTimeToLiveRequest { id, keys: true });
        p.call(LeaseKeepAliveRequest { id });
    }
    p.call(LeaseLeasesRequest {});
    p.call(LeaseRevokeRequest { id: 8 });
    p.call(LeaseRevokeRequest { id: 9 });
    p.call(StatusRequest {});
    p.call(AlarmRequest::default());
    p.call(AlarmRequest { action: 2, ..AlarmRequest::default() });
    p.call(DefragmentRequest {});
    p.call(DowngradeRequest::default());
    p.call(hash_kv(0));
    p.call(MemberListRequest { linearizable: true });
    p.call(MemberAddRequest { peer_ur_ls: vec![], is_learner: true });
    p.call(AuthStatusRequest {});
    p.call(get_user("ann"));
    p.call(get_user("bob"));
    p.call(get_role("some"));
    p.call(get_role("root"));
    p.call(AuthUserListRequest {});
    p.call(AuthRoleListRequest {});
    p.call(add_role("more"));
    p.call(change_password("bob", "x"));
    p.call(crate::harness::proto::grpc::health::v1::HealthCheckRequest::default());
}

fn add_user(name: &str, password: &str) -> AuthUserAddRequest {
    AuthUserAddRequest { name: name.into(), password: password.into(), ..Default::default() }
}

fn get_user(name: &str) -> AuthUserGetRequest {
    AuthUserGetRequest { name: name.into() }
}

fn delete_user(name: &str) -> AuthUserDeleteRequest {
    AuthUserDeleteRequest { name: name.into() }
}

fn change_password(name: &str, password: &str) -> AuthUserChangePasswordRequest {
    AuthUserChangePasswordRequest { name: name.into(), password: password.into(), ..Default::default() }
}

fn grant_role(user: &str, role: &str) -> AuthUserGrantRoleRequest {
    AuthUserGrantRoleRequest { user: user.into(), role: role.into() }
}

fn revoke_role(name: &str, role: &str) -> AuthUserRevokeRoleRequest {
    AuthUserRevokeRoleRequest { name: name.into(), role: role.into() }
}

fn add_role(name: &str) -> AuthRoleAddRequest {
    AuthRoleAddRequest { name: name.into() }
}

fn get_role(role: &str) -> AuthRoleGetRequest {
    AuthRoleGetRequest { role: role.into() }
}

fn delete_role(role: &str) -> AuthRoleDeleteRequest {
    AuthRoleDeleteRequest { role: role.into() }
}

fn grant_permission(name: &str, access: Type, key: &str, end: &str) -> AuthRoleGrantPermissionRequest {
    let (key, range_end) = (key.as_bytes().to_vec().into(), end.as_bytes().to_vec().into());
    let perm = Some(Permission { perm_type: access as i32, key, range_end });
    AuthRoleGrantPermissionRequest { name: name.into(), perm }
}

fn revoke_permission(role: &str, key: &str, end: &str) -> AuthRoleRevokePermissionRequest {
    let (key, range_end) = (key.as_bytes().to_vec().into(), end.as_bytes().to_vec().into());
    AuthRoleRevokePermissionRequest { role: role.into(), key, range_end }
}

fn log_in(name: &str, password: &str) -> AuthenticateRequest {
    AuthenticateRequest { name: name.into(), password: password.into() }
}
