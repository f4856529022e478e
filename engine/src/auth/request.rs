//! Requests of the Auth service in the form in which they are replicated, with passwords already hashed.

use super::permission::{Access, Permission};

/// A request of the Auth service, as stored in the Raft log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AuthRequest<'a> {
    /// Enables authentication.
    Enable,
    /// Disables authentication.
    Disable,
    /// Returns whether authentication is enabled, and the auth revision.
    Status,
    /// Issues a token. The fields are the user name, the random prefix of the token, and the hash against
    /// which the password was verified. The request fails if the user has another hash, unless its principal shows
    /// that the auth revision has not changed since then.
    Authenticate(&'a str, &'a str, &'a [u8]),
    /// Adds a user. The fields are the name, the password hash and the `no_password` option.
    UserAdd(&'a [u8], &'a [u8], bool),
    /// Returns the roles of the named user.
    UserGet(&'a [u8]),
    /// Lists the names of all users.
    UserList,
    /// Deletes the named user.
    UserDelete(&'a [u8]),
    /// Changes a password. The fields are the user name and the new password hash.
    UserChangePassword(&'a [u8], &'a [u8]),
    /// Grants a role to a user. The fields are the user name and the role name.
    UserGrantRole(&'a [u8], &'a [u8]),
    /// Revokes a role from a user. The fields are the user name and the role name.
    UserRevokeRole(&'a [u8], &'a [u8]),
    /// Adds a role with this name.
    RoleAdd(&'a [u8]),
    /// Returns the permissions of the named role.
    RoleGet(&'a [u8]),
    /// Lists the names of all roles.
    RoleList,
    /// Deletes the named role and revokes it from all users.
    RoleDelete(&'a [u8]),
    /// Grants a permission to the named role. The permission is `None` if the client omitted it.
    RoleGrant(&'a [u8], Option<Permission>),
    /// Revokes a permission. The fields are the role name and the permission's exact `key` and `range_end`.
    RoleRevoke(&'a [u8], &'a [u8], &'a [u8]),
}

/// The uniform shape in which a [`command`](crate::command) stores a request: a tag for the variant, three
/// byte strings and a one-byte argument. Unused fields are empty or zero.
pub(super) type AuthRequestParts<'a> = (u8, [&'a [u8]; 3], u8);

/// The argument byte of a `RoleGrant` without a permission.
const NO_PERMISSION: u8 = 255;

impl<'a> AuthRequest<'a> {
    /// Returns whether the request changes users, roles or whether authentication is enabled, if it succeeds.
    pub fn is_change(&self) -> bool {
        use AuthRequest::*;
        match self {
            Status | Authenticate(..) | UserGet(_) | UserList | RoleGet(_) | RoleList => false,
            Enable | Disable => true,
            UserAdd(..) | UserDelete(_) | UserChangePassword(..) | UserGrantRole(..) | UserRevokeRole(..) => {
                true
            }
            RoleAdd(_) | RoleDelete(_) | RoleGrant(..) | RoleRevoke(..) => true,
        }
    }

    /// Splits the request into the fields that are written to the log.
    pub fn to_parts(&self) -> AuthRequestParts<'_> {
        use AuthRequest::*;
        let empty: &[u8] = &[];
        match self {
            Enable => (0, [empty; 3], 0),
            Disable => (1, [empty; 3], 0),
            Status => (2, [empty; 3], 0),
            Authenticate(name, token_prefix, hash) => {
                (3, [name.as_bytes(), token_prefix.as_bytes(), hash], 0)
            }
            UserAdd(name, password, no_password) => (4, [name, password, empty], u8::from(*no_password)),
            UserGet(name) => (5, [name, empty, empty], 0),
            UserList => (6, [empty; 3], 0),
            UserDelete(name) => (7, [name, empty, empty], 0),
            UserChangePassword(name, password) => (8, [name, password, empty], 0),
            UserGrantRole(name, role) => (9, [name, role, empty], 0),
            UserRevokeRole(name, role) => (10, [name, role, empty], 0),
            RoleAdd(name) => (11, [name, empty, empty], 0),
            RoleGet(name) => (12, [name, empty, empty], 0),
            RoleList => (13, [empty; 3], 0),
            RoleDelete(name) => (14, [name, empty, empty], 0),
            RoleGrant(name, None) => (15, [name, empty, empty], NO_PERMISSION),
            RoleGrant(name, Some(Permission { access, key, range_end })) => {
                (15, [name, key, range_end], *access as u8)
            }
            RoleRevoke(name, key, range_end) => (16, [name, key, range_end], 0),
        }
    }

    /// Reverses [`AuthRequest::to_parts`]. Returns `None` if no request has this encoding.
    pub fn from_parts((kind, fields, number): AuthRequestParts<'a>) -> Option<AuthRequest<'a>> {
        use AuthRequest::*;
        let [name, second, third] = fields;
        let request = match kind {
            0 => Enable,
            1 => Disable,
            2 => Status,
            3 => Authenticate(str::from_utf8(name).ok()?, str::from_utf8(second).ok()?, third),
            4 => UserAdd(name, second, number == 1),
            5 => UserGet(name),
            6 => UserList,
            7 => UserDelete(name),
            8 => UserChangePassword(name, second),
            9 => UserGrantRole(name, second),
            10 => UserRevokeRole(name, second),
            11 => RoleAdd(name),
            12 => RoleGet(name),
            13 => RoleList,
            14 => RoleDelete(name),
            15 if number == NO_PERMISSION => RoleGrant(name, None),
            15 => {
                let access = Access::from_number(number)?;
                RoleGrant(name, Some(Permission { access, key: second.to_vec(), range_end: third.to_vec() }))
            }
            16 => RoleRevoke(name, second, third),
            _ => return None,
        };
        // Accept only the canonical encoding, in which unused fields are empty.
        (request.to_parts() == (kind, fields, number)).then_some(request)
    }
}
