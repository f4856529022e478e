//! Users, roles and permissions: the replicated part of etcd's `server/auth`.
//!
//! The whole state is held in memory in an [`Auth`] and persisted in a metadata table of the index
//! (`record`). Each [`AuthRequest`] goes through the Raft log and is applied identically on every member.
//! Writes are also authorized at apply time, because a permission may be revoked while a write is in flight.
//! Reads are authorized by the member that serves them. Password hashing and verification happen outside this
//! crate, and each member keeps its own table of `tokens`.
//!
//! The names of users and roles are byte strings, because etcd 3.6 does not require them to be UTF-8. A user
//! needs a UTF-8 name only in order to authenticate.
//!
//! Every change to users or roles increments the *auth revision*. A [`Principal`] carries the auth revision
//! at which it was authenticated. If that is older than the current one, access to keys fails with
//! [`ApiError::AuthOldRevision`] and the client retries.

mod change;
pub(crate) mod permission;
pub(crate) mod record;
mod request;
mod search_tree;
pub(crate) mod tokens;

use std::sync::OnceLock;

use rpds::RedBlackTreeMapSync;

use crate::error::ApiError;
use crate::key_range::{KeyRange, RangeEnd};
use permission::GrantedRanges;

pub use change::{AuthResponse, InvalidatedTokens};
pub use permission::{Access, Permission};
pub use record::{AuthRow, parse_role, parse_user};
pub use request::AuthRequest;
pub use tokens::TokenLookup;

/// The name of the administrative user and of the role that grants all permissions.
pub const ROOT: &[u8] = b"root";

/// A user account.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct User {
    /// The password hash. It is empty if the user has no usable password.
    pub password: Vec<u8>,
    /// Whether the user was created without a password and can only authenticate with a client certificate.
    pub no_password: bool,
    /// The names of the user's roles, sorted.
    pub roles: Vec<Vec<u8>>,
    pub(crate) grants: GrantCache,
}

/// The keys that the roles of a user allow it to read and to write. Each is computed by the first permission
/// check that needs it.
///
/// The cache is not part of the state: a clone is empty, and all caches are equal.
#[derive(Debug, Default)]
pub(crate) struct GrantCache {
    read: OnceLock<GrantedRanges>,
    write: OnceLock<GrantedRanges>,
}

impl Clone for GrantCache {
    fn clone(&self) -> GrantCache {
        GrantCache::default()
    }
}

impl PartialEq for GrantCache {
    fn eq(&self, _: &GrantCache) -> bool {
        true
    }
}

impl Eq for GrantCache {}

/// A set of permissions that can be granted to users.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Role {
    /// The permissions, sorted by their first key.
    pub permissions: Vec<Permission>,
}

/// The identity on whose behalf a request is executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Principal<'a> {
    /// A caller that presented no credentials.
    Anonymous,
    /// A user name, and the auth revision at which the user was authenticated.
    User(&'a str, u64),
    /// The member itself, for internal requests such as lease expiry. It has all permissions.
    Member,
}

/// The complete authentication state: all users and roles.
///
/// The maps are persistent, so a clone takes constant time and shares all users and roles that do not change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Auth {
    /// Whether authentication is enabled.
    pub enabled: bool,
    /// The auth revision. It starts at 1 and increases with every change to users or roles, and when
    /// authentication is disabled.
    pub revision: u64,
    /// The users, by name.
    pub users: RedBlackTreeMapSync<Vec<u8>, User>,
    /// The roles, by name.
    pub roles: RedBlackTreeMapSync<Vec<u8>, Role>,
}

impl Default for Auth {
    /// Returns the state of a store in which authentication has never been configured.
    fn default() -> Auth {
        Auth {
            enabled: false,
            revision: 1,
            users: RedBlackTreeMapSync::new_sync(),
            roles: RedBlackTreeMapSync::new_sync(),
        }
    }
}

impl Auth {
    /// Checks that `principal` may perform administrative operations, which requires the `root` role.
    ///
    /// # Errors
    ///
    /// If authentication is enabled, returns [`ApiError::UserEmpty`] for an anonymous caller,
    /// [`ApiError::UserNotFound`] for an unknown user, and [`ApiError::PermissionDenied`] for a user without
    /// the `root` role.
    pub fn check_admin(&self, principal: Principal<'_>) -> Result<(), ApiError> {
        if !self.enabled {
            return Ok(());
        }
        match principal {
            Principal::Member => Ok(()),
            // The name is empty if the caller's certificate has no Common Name.
            Principal::Anonymous | Principal::User("", _) => Err(ApiError::UserEmpty),
            Principal::User(name, _) => match self.users.get(name.as_bytes()) {
                Some(user) if user.has_role(ROOT) => Ok(()),
                Some(_) => Err(ApiError::PermissionDenied),
                None => Err(ApiError::UserNotFound),
            },
        }
    }

    /// Returns whether a user with this name exists.
    pub fn has_user(&self, name: &str) -> bool {
        self.users.contains_key(name.as_bytes())
    }

    /// Checks that the caller has presented credentials.
    ///
    /// # Errors
    ///
    /// Returns [`ApiError::UserEmpty`] if authentication is enabled and `principal` is anonymous.
    pub fn check_authenticated(&self, principal: Principal<'_>) -> Result<(), ApiError> {
        if self.enabled && principal == Principal::Anonymous { Err(ApiError::UserEmpty) } else { Ok(()) }
    }

    /// Checks that users and roles have not changed since `principal` was authenticated.
    ///
    /// # Errors
    ///
    /// Returns [`ApiError::AuthOldRevision`] if authentication is enabled and the principal's auth revision
    /// is older than the current one.
    pub fn check_revision(&self, principal: Principal<'_>) -> Result<(), ApiError> {
        match principal {
            Principal::User(_, revision) if self.enabled && revision < self.revision => {
                Err(ApiError::AuthOldRevision)
            }
            _ => Ok(()),
        }
    }

    /// Checks that `principal` has `access` to all of `keys`. The permissions of a user's roles are combined.
    /// `access` must be `Read` or `Write`. A check takes O(log n) time for n permissions.
    ///
    /// # Errors
    ///
    /// If authentication is enabled, returns [`ApiError::UserEmpty`] for an anonymous caller,
    /// [`ApiError::AuthOldRevision`] for an outdated principal, and [`ApiError::PermissionDenied`] if the
    /// user does not exist or lacks the permission.
    pub fn check(
        &self,
        principal: Principal<'_>,
        access: Access,
        keys: KeyRange<'_>,
    ) -> Result<(), ApiError> {
        let name = match principal {
            _ if !self.enabled => return Ok(()),
            Principal::Member => return Ok(()),
            Principal::Anonymous => return Err(ApiError::UserEmpty),
            Principal::User(name, _) => name,
        };
        self.check_revision(principal)?;
        let user = self.users.get(name.as_bytes()).ok_or(ApiError::PermissionDenied)?;
        if user.has_role(ROOT) {
            return Ok(());
        }
        if self.granted_ranges(user, access).covers(keys) { Ok(()) } else { Err(ApiError::PermissionDenied) }
    }

    /// Returns the end of the keys from `key` on to which the roles of `principal` grant `access` without a gap.
    /// Returns [`RangeEnd::Single`] if `key` itself is not granted.
    pub fn granted_end(&self, principal: Principal<'_>, access: Access, key: &[u8]) -> RangeEnd<'_> {
        let Principal::User(name, _) = principal else { return RangeEnd::Single };
        let Some(user) = self.users.get(name.as_bytes()) else { return RangeEnd::Single };
        self.granted_ranges(user, access).end_from(key).unwrap_or(RangeEnd::Single)
    }

    /// Returns the number of permissions against which the writes of `principal` are checked. It is zero if they
    /// need none.
    pub fn write_permission_count(&self, principal: Principal<'_>) -> usize {
        match principal {
            Principal::User(name, _) if !self.is_root(principal) => self
                .users
                .get(name.as_bytes())
                .map_or(0, |user| self.granted_ranges(user, Access::Write).count()),
            _ => 0,
        }
    }

    /// Returns whether the roles of `principal` grant `access` to different ranges with the same first key.
    pub fn has_tied_permissions(&self, principal: Principal<'_>, access: Access) -> bool {
        let Principal::User(name, _) = principal else { return false };
        self.users.get(name.as_bytes()).is_some_and(|user| self.granted_ranges(user, access).has_ties())
    }

    /// Returns whether etcd may keep the permissions of `role` in another order after a grant. That order decides
    /// whether a later grant replaces a permission or is added to it.
    ///
    /// etcd sorts the permissions by their first key with Go's `sort.Sort`, which is stable only for short lists.
    pub fn has_unspecified_order(&self, role: &[u8]) -> bool {
        const STABLE_SORT_LEN_MAX: usize = 12;
        self.roles.get(role).is_some_and(|Role { permissions }| {
            permissions.len() > STABLE_SORT_LEN_MAX
                && permissions.windows(2).any(|pair| pair[0].key == pair[1].key)
        })
    }

    /// Returns the key ranges on which the roles of `user` grant `access`.
    fn granted_ranges<'a>(&self, user: &'a User, access: Access) -> &'a GrantedRanges {
        let cache = match access {
            Access::Read => &user.grants.read,
            Access::Write => &user.grants.write,
            Access::ReadWrite => unreachable!("reading and writing are checked separately"),
        };
        cache.get_or_init(|| {
            let roles = user.roles.iter().filter_map(|role| self.roles.get(role));
            let permissions = roles.flat_map(|role| &role.permissions);
            // Old releases of etcd stored permissions with an empty key, which allow nothing there.
            let effective = permissions.filter(|granted| granted.is_valid() && granted.access.covers(access));
            GrantedRanges::new(effective.map(Permission::keys))
        })
    }

    /// Iterates over the names of the users that have `role`. This visits every user.
    fn holders_of(&self, role: &[u8]) -> impl Iterator<Item = &Vec<u8>> {
        self.users.iter().filter(move |(_, user)| user.has_role(role)).map(|(name, _)| name)
    }

    /// Returns whether `principal` has all permissions, so that per-key checks can be skipped. This is true
    /// for every principal while authentication is disabled.
    pub fn is_root(&self, principal: Principal<'_>) -> bool {
        self.check_admin(principal).is_ok()
    }
}

impl User {
    /// Returns whether the user has been granted `role`.
    pub fn has_role(&self, role: &[u8]) -> bool {
        self.roles.binary_search_by(|held| held.as_slice().cmp(role)).is_ok()
    }
}

#[cfg(test)]
pub(crate) mod tests;
