//! Executes requests of the Auth service.
//!
//! The checks, their order and their errors follow etcd's `server/auth/store.go`.

use super::permission::{Access, Permission};
use super::{Auth, AuthRequest, GrantCache, Principal, ROOT, Role, User};
use crate::error::ApiError;

/// The response to an [`AuthRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AuthResponse {
    /// The request succeeded and returns no data.
    Done,
    /// Whether authentication is enabled, and the auth revision.
    Status(bool, u64),
    /// The random prefix of a new token, and the name of the authenticated user.
    Token(String, String),
    /// A list of user names or role names.
    Names(Vec<Vec<u8>>),
    /// The permissions of a role.
    Permissions(Vec<Permission>),
}

/// The tokens that a request invalidates.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum InvalidatedTokens {
    /// No token is invalidated.
    #[default]
    None,
    /// All tokens of the named user are invalidated.
    User(Vec<u8>),
    /// All tokens are invalidated.
    All,
}

/// Maximum encoded size of a user or role. It allows tens of thousands of permissions and is far below the
/// largest row that the index can store.
const ROW_BYTES_MAX: usize = 16 << 20;

impl Auth {
    /// Authorizes and executes `request` without modifying `self`.
    ///
    /// Returns the response, the new state if the request changed it, and the tokens to invalidate. Requests
    /// need the `root` role, except that any caller may authenticate and users may read their own account and
    /// roles.
    ///
    /// # Errors
    ///
    /// Returns etcd's error if the principal is not permitted or the request is invalid in the current state,
    /// and [`ApiError::RequestTooLarge`] if a user or role would exceed 16 MiB.
    pub fn execute(
        &self,
        principal: Principal<'_>,
        request: &AuthRequest<'_>,
    ) -> Result<(AuthResponse, Option<Auth>, InvalidatedTokens), ApiError> {
        use AuthRequest::*;
        match request {
            Authenticate(..) => {}
            UserGet(name) if matches!(principal, Principal::User(user, _) if user.as_bytes() == *name) => {}
            RoleGet(role) if self.principal_has_role(principal, role) => {}
            _ => self.check_admin(principal)?,
        }
        let read = |response| Ok((response, None, InvalidatedTokens::None));
        match request {
            Status => return read(AuthResponse::Status(self.enabled, self.revision)),
            Authenticate(name, token_prefix, hash) => {
                // etcd 3.4 and older hashed a password on each member, so an unchanged one may have another hash here.
                let is_unchanged = principal == Principal::User(name, self.revision);
                if self.password_hash(name)? != *hash && !is_unchanged {
                    return Err(ApiError::AuthFailed);
                }
                return read(AuthResponse::Token((*token_prefix).to_owned(), (*name).to_owned()));
            }
            UserGet(name) => return read(AuthResponse::Names(self.user(name)?.roles.clone())),
            UserList => return read(AuthResponse::Names(self.users.keys().cloned().collect())),
            RoleList => return read(AuthResponse::Names(self.roles.keys().cloned().collect())),
            RoleGet(name) => {
                let role = self.roles.get(*name).ok_or(ApiError::RoleNotFound)?;
                let everything = Permission { access: Access::ReadWrite, key: vec![], range_end: vec![0] };
                let permissions = if *name == ROOT { vec![everything] } else { role.permissions.clone() };
                return read(AuthResponse::Permissions(permissions));
            }
            _ => {}
        }
        let mut after = self.clone();
        let invalidated = after.apply_change(request)?;
        if (after.enabled, after.revision) == (self.enabled, self.revision) {
            return Ok((AuthResponse::Done, None, invalidated));
        }
        let rows = self.changed_rows(&after, request);
        if rows.iter().filter_map(|(_, value)| value.as_ref()).any(|value| value.len() > ROW_BYTES_MAX) {
            return Err(ApiError::RequestTooLarge);
        }
        Ok((AuthResponse::Done, Some(after), invalidated))
    }

    /// Returns the number of users, roles and permissions that `request` visits besides those that it names.
    pub fn items_visited_by(&self, request: &AuthRequest<'_>) -> usize {
        use AuthRequest::*;
        let permissions_of = |name: &[u8]| self.roles.get(name).map_or(0, |role| role.permissions.len());
        match *request {
            UserList => self.users.size(),
            RoleList => self.roles.size(),
            UserGet(name)
            | UserChangePassword(name, _)
            | UserGrantRole(name, _)
            | UserRevokeRole(name, _) => self.users.get(name).map_or(0, |user| user.roles.len()),
            RoleGet(name) => permissions_of(name),
            RoleDelete(name) | RoleGrant(name, _) | RoleRevoke(name, ..) => {
                self.users.size() + permissions_of(name)
            }
            Enable | Disable | Status | Authenticate(..) | UserAdd(..) | UserDelete(_) | RoleAdd(_) => 0,
        }
    }

    /// Returns the hash against which the password of user `name` must be verified.
    ///
    /// # Errors
    ///
    /// Returns [`ApiError::AuthNotEnabled`] if authentication is disabled, [`ApiError::AuthFailed`] if the
    /// user does not exist, and [`ApiError::NoPasswordUser`] if the user has no password.
    pub fn password_hash(&self, name: &str) -> Result<&[u8], ApiError> {
        if !self.enabled {
            return Err(ApiError::AuthNotEnabled);
        }
        let user = self.users.get(name.as_bytes()).ok_or(ApiError::AuthFailed)?;
        if user.no_password { Err(ApiError::NoPasswordUser) } else { Ok(&user.password) }
    }

    fn principal_has_role(&self, principal: Principal<'_>, role: &[u8]) -> bool {
        let Principal::User(name, _) = principal else { return false };
        self.users.get(name.as_bytes()).is_some_and(|user| user.has_role(role))
    }

    fn user(&self, name: &[u8]) -> Result<&User, ApiError> {
        self.users.get(name).ok_or(ApiError::UserNotFound)
    }

    /// Applies a modifying request to `self` and updates the auth revision.
    fn apply_change(&mut self, request: &AuthRequest<'_>) -> Result<InvalidatedTokens, ApiError> {
        use AuthRequest::*;
        let mut invalidated = InvalidatedTokens::None;
        match *request {
            Enable => {
                if !self.enabled {
                    let root = self.users.get(ROOT).ok_or(ApiError::RootUserNotExist)?;
                    self.enabled = root.has_role(ROOT).then_some(true).ok_or(ApiError::RootRoleNotExist)?;
                }
                return Ok(invalidated);
            }
            Disable => {
                if self.enabled {
                    self.enabled = false;
                    self.revision += 1;
                    invalidated = InvalidatedTokens::All;
                }
                return Ok(invalidated);
            }
            UserAdd([], ..) => return Err(ApiError::UserEmpty),
            UserAdd(name, ..) if self.users.contains_key(name) => return Err(ApiError::UserExists),
            UserAdd(name, password, no_password) => {
                let password = if no_password { Vec::new() } else { password.to_vec() };
                self.users.insert_mut(name.to_owned(), User { password, no_password, ..User::default() });
            }
            UserDelete(name) => {
                self.protect_root(name == ROOT)?;
                self.users.remove_mut(name).then_some(()).ok_or(ApiError::UserNotFound)?;
                invalidated = InvalidatedTokens::User(name.to_owned());
            }
            UserChangePassword(name, password) => {
                let user = self.user_mut(name)?;
                user.password = if user.no_password { Vec::new() } else { password.to_vec() };
                invalidated = InvalidatedTokens::User(name.to_owned());
            }
            UserGrantRole(name, role) => {
                let role_exists = role == ROOT || self.roles.contains_key(role);
                let user = self.user_mut(name)?;
                if !role_exists {
                    return Err(ApiError::RoleNotFound);
                }
                match user.roles.binary_search_by(|held| held.as_slice().cmp(role)) {
                    Ok(_) => return Ok(invalidated),
                    Err(position) => user.roles.insert(position, role.to_owned()),
                }
            }
            UserRevokeRole(name, role) => {
                self.protect_root(name == ROOT && role == ROOT)?;
                let user = self.user_mut(name)?;
                let held = user.roles.iter().position(|held| held == role);
                user.roles.remove(held.ok_or(ApiError::RoleNotGranted)?);
            }
            RoleAdd([]) => return Err(ApiError::RoleEmpty),
            RoleAdd(name) if self.roles.contains_key(name) => return Err(ApiError::RoleExists),
            RoleAdd(name) => self.roles.insert_mut(name.to_owned(), Role::default()),
            RoleDelete(name) => {
                self.protect_root(name == ROOT)?;
                self.roles.remove_mut(name).then_some(()).ok_or(ApiError::RoleNotFound)?;
                self.update_holders(name, |user| user.roles.retain(|held| held != name));
            }
            RoleGrant(_, None) => return Err(ApiError::PermissionNotGiven),
            RoleGrant(name, Some(ref granted)) => {
                if !granted.is_valid() {
                    return Err(ApiError::InvalidAuthManagement);
                }
                // The auth revision increases even if the role already had this permission.
                self.role_mut(name)?.grant(granted);
            }
            RoleRevoke(name, key, range_end) => {
                let permissions = &mut self.role_mut(name)?.permissions;
                let count = permissions.len();
                permissions.retain(|held| held.key != key || held.range_end != range_end);
                if permissions.len() == count {
                    return Err(ApiError::PermissionNotGranted);
                }
            }
            Status | Authenticate(..) | UserGet(_) | UserList | RoleGet(_) | RoleList => {
                unreachable!("{request:?} is a read-only request")
            }
        }
        self.revision += 1;
        Ok(invalidated)
    }

    /// Rejects the removal of the `root` user or role while authentication is enabled, because no user could
    /// administer the cluster afterwards.
    fn protect_root(&self, is_root: bool) -> Result<(), ApiError> {
        if self.enabled && is_root { Err(ApiError::InvalidAuthManagement) } else { Ok(()) }
    }

    /// Returns a user for modification, and discards its cached permissions.
    fn user_mut(&mut self, name: &[u8]) -> Result<&mut User, ApiError> {
        let user = self.users.get_mut(name).ok_or(ApiError::UserNotFound)?;
        user.grants = GrantCache::default();
        Ok(user)
    }

    /// Calls `update` for each user that has `role`, and discards the cached permissions of those users.
    fn update_holders(&mut self, role: &[u8], update: impl Fn(&mut User)) {
        for name in self.clone().holders_of(role) {
            update(self.user_mut(name).expect("the user was just listed"));
        }
    }

    /// Returns a role for modification, and discards the cached permissions of its users.
    fn role_mut(&mut self, name: &[u8]) -> Result<&mut Role, ApiError> {
        self.update_holders(name, |_| ());
        self.roles.get_mut(name).ok_or(ApiError::RoleNotFound)
    }
}

impl Role {
    /// Adds a permission. As in etcd, it replaces an existing permission for the same range only if that is
    /// the first one with this start key.
    fn grant(&mut self, granted: &Permission) {
        let position = self.permissions.partition_point(|held| held.key < granted.key);
        match self.permissions.get_mut(position) {
            Some(held) if held.key == granted.key && held.range_end == granted.range_end => {
                held.access = granted.access;
            }
            _ => {
                let insert_at = self.permissions.partition_point(|held| held.key <= granted.key);
                self.permissions.insert(insert_at, granted.clone());
            }
        }
    }
}
