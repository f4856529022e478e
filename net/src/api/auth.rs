//! Messages of the Auth service.
//!
//! Requests are converted to the engine's [`AuthRequest`] and written to the Raft log. Passwords are hashed
//! or verified before that, so a plain-text password never reaches the log.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use engine::auth::permission::{Access, Permission};
use engine::auth::{AuthRequest, AuthResponse};
use engine::error::ApiError;
use prost::Message;

use super::RpcError;
use super::header::Header;
use super::route::Method;
use crate::pb;
use crate::pb::authpb;
use crate::pb::etcdserverpb::{
    AuthRoleGetResponse, AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest, AuthStatusResponse,
    AuthUserAddRequest, AuthUserChangePasswordRequest, AuthUserGrantRoleRequest, AuthUserListResponse,
    AuthenticateRequest, AuthenticateResponse,
};

/// A decoded Auth request. It owns the data that an [`AuthRequest`] borrows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OwnedAuthRequest {
    /// The method that was called.
    pub method: Method,
    /// The name of the user or role.
    pub name: String,
    /// The second argument, whose meaning depends on the method: a role name, a password hash, the random
    /// letters of a simple token, or the first key of a range.
    argument: Vec<u8>,
    range_end: Vec<u8>,
    /// For `Authenticate`, the hash that the password is verified against.
    hash: Vec<u8>,
    no_password: bool,
    permission: Option<Permission>,
    /// The plain-text password, if it must be hashed or verified before the request is proposed.
    pub password: Option<String>,
}

/// Returns whether a method belongs to the Auth service.
pub fn is_auth(method: Method) -> bool {
    use Method::*;
    matches!(
        method,
        AuthEnable
            | AuthDisable
            | AuthStatus
            | Authenticate
            | AuthUserAdd
            | AuthUserGet
            | AuthUserList
            | AuthUserDelete
            | AuthUserChangePassword
            | AuthUserGrantRole
            | AuthUserRevokeRole
            | AuthRoleAdd
            | AuthRoleGet
            | AuthRoleList
            | AuthRoleDelete
            | AuthRoleGrantPermission
            | AuthRoleRevokePermission
    )
}

/// Decodes a request of the Auth service. `method` must satisfy [`is_auth`].
///
/// # Errors
///
/// Returns [`RpcError`] if the message is malformed, or if the hashed password of a `UserChangePassword`
/// request is not valid base64.
pub fn decode(method: Method, message: &[u8]) -> Result<OwnedAuthRequest, RpcError> {
    let mut decoded = OwnedAuthRequest {
        method,
        name: String::new(),
        argument: Vec::new(),
        range_end: Vec::new(),
        hash: Vec::new(),
        no_password: false,
        permission: None,
        password: None,
    };
    match method {
        Method::Authenticate => {
            let request: AuthenticateRequest = pb::decode(message)?;
            (decoded.name, decoded.password) = (request.name, Some(request.password));
        }
        Method::AuthUserAdd => {
            let request: AuthUserAddRequest = pb::decode(message)?;
            decoded.no_password = request.options.is_some_and(|options| options.no_password);
            (decoded.name, decoded.password) =
                (request.name, Some(request.password).filter(|_| !decoded.no_password));
        }
        Method::AuthUserChangePassword => {
            let request: AuthUserChangePasswordRequest = pb::decode(message)?;
            // As in etcd, a hash supplied by the client is used if the password is empty.
            let hash = BASE64_STANDARD.decode(request.hashed_password);
            decoded.argument = hash.map_err(|_| ApiError::NoPasswordUser)?;
            (decoded.name, decoded.password) =
                (request.name, Some(request.password).filter(|password| !password.is_empty()));
        }
        // Both messages have the same layout: a user name and a role name.
        Method::AuthUserGrantRole | Method::AuthUserRevokeRole => {
            let request: AuthUserGrantRoleRequest = pb::decode(message)?;
            (decoded.name, decoded.argument) = (request.user, request.role.into_bytes());
        }
        Method::AuthRoleGrantPermission => {
            let request: AuthRoleGrantPermissionRequest = pb::decode(message)?;
            decoded.name = request.name;
            decoded.permission = request.perm.and_then(permission_of);
        }
        Method::AuthRoleRevokePermission => {
            let request: AuthRoleRevokePermissionRequest = pb::decode(message)?;
            (decoded.name, decoded.argument, decoded.range_end) =
                (request.role, request.key.into(), request.range_end.into());
        }
        Method::AuthEnable
        | Method::AuthDisable
        | Method::AuthStatus
        | Method::AuthUserList
        | Method::AuthRoleList => {}
        // Every remaining request has one name in field 1, as `AuthenticateRequest` does.
        _ => decoded.name = pb::decode::<AuthenticateRequest>(message)?.name,
    }
    Ok(decoded)
}

fn permission_of(permission: authpb::Permission) -> Option<Permission> {
    let access = Access::from_number(u8::try_from(permission.perm_type).ok()?)?;
    Some(Permission { access, key: permission.key.into(), range_end: permission.range_end.into() })
}

impl OwnedAuthRequest {
    /// Records the hash that the password is verified against.
    pub fn with_hash(self, hash: &[u8]) -> OwnedAuthRequest {
        OwnedAuthRequest { hash: hash.to_vec(), ..self }
    }

    /// Replaces the plain-text password with the result of processing it: the hash of a new password, or the
    /// random letters of a simple token.
    pub fn with_password_result(self, outcome: Vec<u8>) -> OwnedAuthRequest {
        OwnedAuthRequest { argument: outcome, password: None, ..self }
    }

    /// Returns the request in the engine's representation.
    ///
    /// # Panics
    ///
    /// Panics if `self.method` does not belong to the Auth service.
    pub fn request(&self) -> AuthRequest<'_> {
        let (name, argument) = (&self.name[..], &self.argument[..]);
        let text = std::str::from_utf8(argument).unwrap_or_default();
        match self.method {
            Method::AuthEnable => AuthRequest::Enable,
            Method::AuthDisable => AuthRequest::Disable,
            Method::AuthStatus => AuthRequest::Status,
            Method::Authenticate => AuthRequest::Authenticate(name, text, &self.hash),
            Method::AuthUserAdd => AuthRequest::UserAdd(name, argument, self.no_password),
            Method::AuthUserGet => AuthRequest::UserGet(name),
            Method::AuthUserList => AuthRequest::UserList,
            Method::AuthUserDelete => AuthRequest::UserDelete(name),
            Method::AuthUserChangePassword => AuthRequest::UserChangePassword(name, argument),
            Method::AuthUserGrantRole => AuthRequest::UserGrantRole(name, text),
            Method::AuthUserRevokeRole => AuthRequest::UserRevokeRole(name, text),
            Method::AuthRoleAdd => AuthRequest::RoleAdd(name),
            Method::AuthRoleGet => AuthRequest::RoleGet(name),
            Method::AuthRoleList => AuthRequest::RoleList,
            Method::AuthRoleDelete => AuthRequest::RoleDelete(name),
            Method::AuthRoleGrantPermission => AuthRequest::RoleGrant(name, self.permission.clone()),
            Method::AuthRoleRevokePermission => AuthRequest::RoleRevoke(name, argument, &self.range_end),
            method => unreachable!("{method:?} is not a method of the Auth service"),
        }
    }
}

/// Encodes a response of the Auth service.
pub fn encode_response(header: Header, response: &AuthResponse) -> Vec<u8> {
    let header = header.message();
    match response {
        AuthResponse::Done => AuthUserListResponse { header, users: Vec::new() }.encode_to_vec(),
        AuthResponse::Status(enabled, auth_revision) => {
            AuthStatusResponse { header, enabled: *enabled, auth_revision: *auth_revision }.encode_to_vec()
        }
        AuthResponse::Token(token, _) => {
            AuthenticateResponse { header, token: token.clone() }.encode_to_vec()
        }
        // Lists of user names and of role names use the same field number.
        AuthResponse::Names(names) => AuthUserListResponse { header, users: names.clone() }.encode_to_vec(),
        AuthResponse::Permissions(permissions) => {
            let perm = permissions.iter().map(|permission| authpb::Permission {
                perm_type: permission.access as i32,
                key: permission.key.clone().into(),
                range_end: permission.range_end.clone().into(),
            });
            AuthRoleGetResponse { header, perm: perm.collect() }.encode_to_vec()
        }
    }
}
