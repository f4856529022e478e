//! Describes the requests in the WAL for a loss report. Values and passwords are left out.

#![warn(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]

use storage::wal::Entry;

use super::log::{Effects, command_of};
use crate::auth::{AuthRequest, Principal};
use crate::command::Command;
use crate::request::{AlarmAction, RangeEnd, Write};

/// Describes each change that `entry` may make, in any branch of its transaction, such as `by "ann": put "key"`.
pub fn describe_request(entry: &Entry) -> Vec<String> {
    let Some(Command { id: _, principal, write }) = command_of(entry) else { return Vec::new() };
    let effects = Effects::of(entry);
    let puts = effects.puts.iter().map(|(put, _)| format!("put {}", quote(put.key)));
    let deletes = effects.deletes.iter().map(|keys| match keys.end {
        RangeEnd::Single => format!("delete {}", quote(keys.key)),
        RangeEnd::Unbounded => format!("delete from {}", quote(keys.key)),
        RangeEnd::Before(end) => format!("delete from {} up to {}", quote(keys.key), quote(end)),
    });
    let other = match write {
        Write::LeaseGrant(grant) => Some(format!("grant lease {:016x}", grant.id.0)),
        Write::LeaseRevoke(id) => Some(format!("revoke lease {:016x}", id.0)),
        Write::Compact(compact) => Some(format!("compact at revision {}", compact.revision)),
        Write::Alarm(alarm) => match alarm.action {
            AlarmAction::Activate => Some("raise an alarm".into()),
            AlarmAction::Deactivate => Some("disarm an alarm".into()),
            AlarmAction::Get => None,
        },
        Write::Auth(request) => describe_auth_change(&request),
        // These are among the puts and deletes.
        Write::Put(_) | Write::DeleteRange(_) | Write::Txn(_) => None,
        // The leader proposes this itself, so no client has to repeat it.
        Write::LeaseCheckpoint(_) => None,
    };
    let caller = match principal {
        Principal::User(name, _) => format!("by {}", quote(name.as_bytes())),
        Principal::Anonymous => "without a user".into(),
        Principal::Member => "by the cluster".into(),
    };
    puts.chain(deletes).chain(other).map(|operation| format!("{caller}: {operation}")).collect()
}

fn describe_auth_change(request: &AuthRequest<'_>) -> Option<String> {
    use AuthRequest::*;
    Some(match *request {
        Enable => "enable authentication".into(),
        Disable => "disable authentication".into(),
        UserAdd(user, ..) => format!("add user {}", quote(user)),
        UserDelete(user) => format!("delete user {}", quote(user)),
        UserChangePassword(user, _) => format!("change the password of user {}", quote(user)),
        UserGrantRole(user, role) => format!("grant role {} to user {}", quote(role), quote(user)),
        UserRevokeRole(user, role) => format!("revoke role {} from user {}", quote(role), quote(user)),
        RoleAdd(role) => format!("add role {}", quote(role)),
        RoleDelete(role) => format!("delete role {}", quote(role)),
        RoleGrant(role, _) => format!("grant a permission to role {}", quote(role)),
        RoleRevoke(role, ..) => format!("revoke a permission from role {}", quote(role)),
        Status | Authenticate(..) | UserGet(_) | UserList | RoleGet(_) | RoleList => return None,
    })
}

fn quote(name: &[u8]) -> String {
    format!("\"{}\"", name.escape_ascii())
}
