//! The Auth service.
//!
//! Requests are converted to the engine's [`AuthRequest`] and written to the Raft log. Passwords are hashed
//! or verified before that, so a plain-text password never reaches the log.

use std::sync::Arc;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use engine::auth::{Access, AuthRequest, AuthResponse, Permission, Principal};
use engine::error::ApiError;
use engine::replica::Replica;
use net::grpc::Code;
use net::pb;
use net::pb::authpb;
use net::pb::etcdserverpb::{AuthRoleGetResponse, AuthStatusResponse, AuthenticateResponse, ResponseHeader};
use prost::Message;

use super::header::Header;
use super::{Action, Condition, Context, HandlerStop, Job, Stage, Submission};
use crate::authn::passwords::{PASSWORD_LEN_MAX, PasswordOutcome, PasswordWork, UnsignedJwt};
use crate::error::RpcError;
use crate::jwt::SignError;
use crate::route::Method;

/// Handles a request of the Auth service. It is proposed like a write, after a password job if it contains a
/// password.
pub(super) fn handle(
    context: &Context<'_>,
    method: Method,
    message: &[u8],
    replica: &Replica,
) -> Result<Action<'static>, HandlerStop> {
    let request = Box::new(decode(method, message)?);
    if method == Method::AuthStatus && context.config.etcd_version.has_public_auth_status() {
        // Anyone may ask, so the request is served as a read and does not reach the log.
        let status = AuthResponse::Status(replica.auth().enabled, replica.auth().revision);
        return Ok(match context.stage {
            Stage::New => Action::Await(Condition::ReadIndex),
            _ => Action::message(encode_response(Header::current(replica), &status)),
        });
    }
    let Some(password) = &request.password else { return Ok(Action::Submit(Submission::Auth(request))) };
    if method != Method::Authenticate {
        if password.len() > PASSWORD_LEN_MAX {
            return Err(RpcError::new(Code::Unknown, "bcrypt: password length exceeds 72 bytes").into());
        }
        // Hashing is expensive, so unauthorized callers are rejected now instead of when the request is applied.
        replica.auth().check_admin(context.caller.principal())?;
        let work = PasswordWork { password: password.clone(), hash: None, token: None };
        return Ok(Action::Defer(Job::Password(request, Box::new(work))));
    }
    if context.stage == Stage::New {
        // The password must be checked against the latest hash.
        return Ok(Action::Await(Condition::ReadIndex));
    }
    let hash = replica.auth().password_hash(request.login_name())?.to_vec();
    // The job may outlive its call and is then charged to no client, so it keeps only what bcrypt reads.
    let password = password[..password.len().min(PASSWORD_LEN_MAX)].to_vec();
    let token = context.config.jwt.as_ref().map(|jwt| UnsignedJwt {
        jwt: Arc::clone(jwt),
        user: request.login_name().to_owned(),
        revision: replica.auth().revision,
        unix_seconds: context.config.clock.unix_seconds(context.now),
    });
    let request = Box::new(request.with_hash(&hash, replica.auth().revision));
    Ok(Action::Defer(Job::Password(request, Box::new(PasswordWork { password, hash: Some(hash), token }))))
}

/// Continues a request after its password job: responds with a JWT, or proposes the request.
///
/// # Errors
///
/// Stops if the password is wrong or no token can be signed.
pub fn on_password(
    request: OwnedAuthRequest,
    outcome: PasswordOutcome,
    header: Header,
) -> Result<Action<'static>, HandlerStop> {
    match outcome {
        PasswordOutcome::Mismatch | PasswordOutcome::Jwt(Err(SignError::Disabled)) => {
            Err(ApiError::AuthFailed.into())
        }
        PasswordOutcome::Jwt(Err(error)) => Err(RpcError::new(Code::Unknown, error.to_string()).into()),
        PasswordOutcome::Jwt(Ok(token)) => {
            let response = AuthResponse::Token(token, request.login_name().to_owned());
            Ok(Action::message(encode_response(header, &response)))
        }
        PasswordOutcome::HashOrToken(text) => {
            Ok(Action::Submit(Submission::Auth(Box::new(request.with_password_result(text)))))
        }
    }
}

// The messages below have the same encoding as those in `pb`, but hold names and passwords as bytes. The
// generated types require UTF-8, and etcd 3.6 does not.

/// A request whose fields are all strings or bytes. Their meaning depends on the method.
#[derive(Message)]
struct TextRequest {
    #[prost(bytes = "vec", tag = "1")]
    name: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    second: Vec<u8>,
    #[prost(bytes = "vec", tag = "3")]
    third: Vec<u8>,
}

#[derive(Message)]
struct AuthenticateRequest {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(bytes = "vec", tag = "2")]
    password: Vec<u8>,
}

#[derive(Message)]
struct AuthUserAddRequest {
    #[prost(bytes = "vec", tag = "1")]
    name: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    password: Vec<u8>,
    #[prost(message, optional, tag = "3")]
    options: Option<authpb::UserAddOptions>,
}

#[derive(Message)]
struct AuthRoleGrantPermissionRequest {
    #[prost(bytes = "vec", tag = "1")]
    name: Vec<u8>,
    #[prost(message, optional, tag = "2")]
    perm: Option<authpb::Permission>,
}

/// The response to `UserGet`, `UserList` or `RoleList`.
#[derive(Message)]
struct NamesResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<ResponseHeader>,
    #[prost(bytes = "vec", repeated, tag = "2")]
    names: Vec<Vec<u8>>,
}

/// A decoded Auth request. It owns the data that an [`AuthRequest`] borrows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OwnedAuthRequest {
    /// The method that was called.
    pub method: Method,
    /// The name of the user or role.
    pub name: Vec<u8>,
    /// The second argument, whose meaning depends on the method: a role name, a password hash, the random
    /// letters of a simple token, or the first key of a range.
    argument: Vec<u8>,
    range_end: Vec<u8>,
    /// For `Authenticate`, the hash that the password is verified against.
    hash: Vec<u8>,
    /// The auth revision at which the user had `hash`, once that is recorded.
    hash_revision: Option<u64>,
    no_password: bool,
    permission: Option<Permission>,
    /// The plain-text password, if it must be hashed or verified before the request is proposed.
    pub password: Option<Vec<u8>>,
}

/// Decodes a request of the Auth service. `method` must belong to it.
///
/// # Errors
///
/// Returns [`RpcError`] if the message is malformed, or if the hashed password of a `UserChangePassword`
/// request is not valid base64.
pub fn decode(method: Method, message: &[u8]) -> Result<OwnedAuthRequest, RpcError> {
    let mut decoded = OwnedAuthRequest {
        method,
        name: Vec::new(),
        argument: Vec::new(),
        range_end: Vec::new(),
        hash: Vec::new(),
        hash_revision: None,
        no_password: false,
        permission: None,
        password: None,
    };
    match method {
        Method::Authenticate => {
            let AuthenticateRequest { name, password } = pb::decode(message)?;
            decoded.name = name.into_bytes();
            decoded.password = Some(password);
        }
        Method::AuthUserAdd => {
            let AuthUserAddRequest { name, password, options } = pb::decode(message)?;
            decoded.no_password = options.is_some_and(|authpb::UserAddOptions { no_password }| no_password);
            decoded.name = name;
            decoded.password = Some(password).filter(|_| !decoded.no_password);
        }
        Method::AuthUserChangePassword => {
            let request: TextRequest = pb::decode(message)?;
            // As in etcd, a hash supplied by the client is used if the password is empty.
            let hash = BASE64_STANDARD.decode(request.third);
            decoded.argument = hash.map_err(|_| ApiError::NoPasswordUser)?;
            decoded.name = request.name;
            decoded.password = Some(request.second).filter(|password| !password.is_empty());
        }
        // Both messages have the same layout: a user name and a role name.
        Method::AuthUserGrantRole | Method::AuthUserRevokeRole => {
            let request: TextRequest = pb::decode(message)?;
            decoded.name = request.name;
            decoded.argument = request.second;
        }
        Method::AuthRoleGrantPermission => {
            let AuthRoleGrantPermissionRequest { name, perm } = pb::decode(message)?;
            decoded.name = name;
            decoded.permission = perm.and_then(permission_of);
        }
        Method::AuthRoleRevokePermission => {
            let request: TextRequest = pb::decode(message)?;
            decoded.name = request.name;
            decoded.argument = request.second;
            decoded.range_end = request.third;
        }
        Method::AuthEnable
        | Method::AuthDisable
        | Method::AuthStatus
        | Method::AuthUserList
        | Method::AuthRoleList => {}
        // Every remaining request has one name in field 1.
        _ => decoded.name = pb::decode::<TextRequest>(message)?.name,
    }
    Ok(decoded)
}

fn permission_of(permission: authpb::Permission) -> Option<Permission> {
    let authpb::Permission { perm_type, key, range_end } = permission;
    let access = Access::from_number(u8::try_from(perm_type).ok()?)?;
    Some(Permission { access, key: key.into(), range_end: range_end.into() })
}

impl OwnedAuthRequest {
    /// Returns the memory that the request holds, in bytes.
    pub fn memory_bytes(&self) -> usize {
        let fields = [&self.name, &self.argument, &self.range_end, &self.hash];
        size_of::<Self>() + fields.into_iter().chain(&self.password).map(Vec::len).sum::<usize>()
    }

    /// Returns the user name of an `Authenticate` request, which [`decode`] has checked to be UTF-8.
    pub fn login_name(&self) -> &str {
        str::from_utf8(&self.name).unwrap_or_default()
    }

    /// Records the hash that the password is verified against, and the auth `revision` at which it was read.
    pub fn with_hash(self, hash: &[u8], revision: u64) -> OwnedAuthRequest {
        OwnedAuthRequest { hash: hash.to_vec(), hash_revision: Some(revision), ..self }
    }

    /// Returns the user on whose behalf a login is proposed, or `None` for any other request.
    pub fn login_principal(&self) -> Option<Principal<'_>> {
        self.hash_revision.map(|revision| Principal::User(self.login_name(), revision))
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
        let token_prefix = str::from_utf8(argument).unwrap_or_default();
        match self.method {
            Method::AuthEnable => AuthRequest::Enable,
            Method::AuthDisable => AuthRequest::Disable,
            Method::AuthStatus => AuthRequest::Status,
            Method::Authenticate => AuthRequest::Authenticate(self.login_name(), token_prefix, &self.hash),
            Method::AuthUserAdd => AuthRequest::UserAdd(name, argument, self.no_password),
            Method::AuthUserGet => AuthRequest::UserGet(name),
            Method::AuthUserList => AuthRequest::UserList,
            Method::AuthUserDelete => AuthRequest::UserDelete(name),
            Method::AuthUserChangePassword => AuthRequest::UserChangePassword(name, argument),
            Method::AuthUserGrantRole => AuthRequest::UserGrantRole(name, argument),
            Method::AuthUserRevokeRole => AuthRequest::UserRevokeRole(name, argument),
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
        AuthResponse::Done => NamesResponse { header, names: Vec::new() }.encode_to_vec(),
        AuthResponse::Status(enabled, auth_revision) => {
            AuthStatusResponse { header, enabled: *enabled, auth_revision: *auth_revision }.encode_to_vec()
        }
        AuthResponse::Token(token, _) => {
            AuthenticateResponse { header, token: token.clone() }.encode_to_vec()
        }
        // Lists of user names and of role names use the same field number.
        AuthResponse::Names(names) => NamesResponse { header, names: names.clone() }.encode_to_vec(),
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

#[cfg(test)]
mod tests {
    use super::*;

    const LATIN_1: &[u8] = b"caf\xe9";

    #[test]
    fn names_in_requests_need_not_be_utf8() {
        let message = TextRequest { name: LATIN_1.into(), second: LATIN_1.into(), third: Vec::new() };
        let decoded = decode(Method::AuthUserGrantRole, &message.encode_to_vec()).unwrap();
        assert_eq!(decoded.request(), AuthRequest::UserGrantRole(LATIN_1, LATIN_1));
        assert!(decode(Method::Authenticate, &message.encode_to_vec()).is_err());
    }
}
