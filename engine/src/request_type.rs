//! The types of request that etcd's metrics distinguish.

use crate::auth::AuthRequest;
use crate::request::Write;

/// The type of a request that reads the store or goes through the Raft log.
///
/// The name of each variant, as `Debug` prints it, is etcd's value for the labels `op` and `type`, and must
/// not be changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the variants are named after etcd's requests")]
pub enum RequestType {
    Range,
    ReadonlyTxn,
    Put,
    DeleteRange,
    Txn,
    Compaction,
    Alarm,
    LeaseGrant,
    LeaseRevoke,
    LeaseCheckpoint,
    AuthEnable,
    AuthDisable,
    AuthStatus,
    Authenticate,
    AuthUserAdd,
    AuthUserGet,
    AuthUserList,
    AuthUserDelete,
    AuthUserChangePassword,
    AuthUserGrantRole,
    AuthUserRevokeRole,
    AuthRoleAdd,
    AuthRoleGet,
    AuthRoleList,
    AuthRoleDelete,
    AuthRoleGrantPermission,
    AuthRoleRevokePermission,
}

impl RequestType {
    /// Returns the type of `write`.
    pub fn of(write: &Write<'_>) -> RequestType {
        match write {
            Write::Put(_) => RequestType::Put,
            Write::DeleteRange(_) => RequestType::DeleteRange,
            Write::Txn(_) => RequestType::Txn,
            Write::Compact(_) => RequestType::Compaction,
            Write::Alarm(_) => RequestType::Alarm,
            Write::LeaseGrant(_) => RequestType::LeaseGrant,
            Write::LeaseRevoke(_) => RequestType::LeaseRevoke,
            Write::LeaseCheckpoint(_) => RequestType::LeaseCheckpoint,
            Write::Auth(request) => match request {
                AuthRequest::Enable => RequestType::AuthEnable,
                AuthRequest::Disable => RequestType::AuthDisable,
                AuthRequest::Status => RequestType::AuthStatus,
                AuthRequest::UserList => RequestType::AuthUserList,
                AuthRequest::RoleList => RequestType::AuthRoleList,
                AuthRequest::Authenticate(..) => RequestType::Authenticate,
                AuthRequest::UserAdd(..) => RequestType::AuthUserAdd,
                AuthRequest::UserGet(..) => RequestType::AuthUserGet,
                AuthRequest::UserDelete(..) => RequestType::AuthUserDelete,
                AuthRequest::UserChangePassword(..) => RequestType::AuthUserChangePassword,
                AuthRequest::UserGrantRole(..) => RequestType::AuthUserGrantRole,
                AuthRequest::UserRevokeRole(..) => RequestType::AuthUserRevokeRole,
                AuthRequest::RoleAdd(..) => RequestType::AuthRoleAdd,
                AuthRequest::RoleGet(..) => RequestType::AuthRoleGet,
                AuthRequest::RoleDelete(..) => RequestType::AuthRoleDelete,
                AuthRequest::RoleGrant(..) => RequestType::AuthRoleGrantPermission,
                AuthRequest::RoleRevoke(..) => RequestType::AuthRoleRevokePermission,
            },
        }
    }
}
