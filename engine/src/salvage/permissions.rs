//! Finds out which requests in the WAL were permitted, although the auth table is damaged.
//!
//! Permissions are checked when an entry is applied, so the WAL also holds the requests that were denied.
//! [`recover_auth`] derives the whole table from an older state. If there is none, [`AuthRemains`] decides the
//! requests that the surviving rows can decide.

use storage::disk::overlay::OverlayDisk;
use storage::disk::{Disk, DiskError};
use storage::wal::{Entry, EntryId, Identity};

use super::index::{IndexRemains, hide_newest_checkpoint};
use super::log::{LogRemains, command_of};
use crate::auth::record::AuthRow;
use crate::auth::{Auth, AuthRequest, Principal, ROOT, User};
use crate::command::Command;
use crate::mvcc::index::table::Table;
use crate::request::Write;

/// Returns the users and roles after the entry `last`, if the WAL leads there from the previous checkpoint or from
/// the first entry. The other tables of that checkpoint may be damaged.
pub(super) fn recover_auth(
    disk: &mut dyn Disk,
    identity: Identity,
    last: EntryId,
) -> Result<Option<Auth>, DiskError> {
    let disk = &mut OverlayDisk::new(disk)?;
    let mut starts = Vec::new();
    if hide_newest_checkpoint(disk)? {
        let previous = IndexRemains::read(disk)?;
        let checkpoint = previous.checkpoint.filter(|_| previous.is_complete(Table::Auth));
        starts.extend(checkpoint.map(|at| (at.applied, Auth::from_rows(previous.auth_rows()))));
    }
    // Even a WAL that is lost leads to entry 0.
    starts.extend((last.index > 0).then(|| (EntryId::default(), Auth::default())));
    for (applied, mut auth) in starts {
        let log = LogRemains::read(disk, identity, Some(applied))?;
        let Some(entries) = log.as_ref().and_then(|log| log.entries_through(last)) else { continue };
        for Command { id: _, principal, write } in entries.iter().filter_map(command_of) {
            if let Write::Auth(request) = write
                && let Ok((_, Some(changed), _)) = auth.execute(principal, &request)
            {
                auth = changed;
            }
        }
        return Ok(Some(auth));
    }
    Ok(None)
}

/// The known part of the users and roles at some point of the WAL.
///
/// A member names the user of a request only while it sees authentication enabled, and admits an anonymous write
/// only while it sees it disabled. The two differ from the real state only next to a request that changes it.
pub struct AuthRemains {
    /// The users and roles that are known to be current, with authentication enabled. More rows can only permit
    /// more. The auth revision is 0 unless it is known.
    rows: Auth,
    /// Whether authentication is enabled, if that is known.
    is_enabled: Option<bool>,
    /// Whether anything suggests that authentication is enabled.
    may_be_enabled: bool,
    /// Whether the rows of the store may be out of date, and not merely incomplete.
    may_be_outdated: bool,
    /// The cluster may have rejected a request with a lower auth revision as outdated.
    revision_min: u64,
}

impl AuthRemains {
    /// Combines the surviving `rows` with the WAL entries that precede and follow them.
    pub fn new(
        mut rows: Vec<AuthRow>,
        may_be_outdated: bool,
        before: &[Entry],
        after: &[Entry],
    ) -> AuthRemains {
        // A request to enable or to disable authentication gives `true` or `false`.
        let switch = |command: &Command<'_>| match command.write {
            Write::Auth(AuthRequest::Enable) => Some(true),
            Write::Auth(AuthRequest::Disable) => Some(false),
            _ => None,
        };
        let is_by_user = |command: &Command<'_>| matches!(command.principal, Principal::User(..));
        let last_switch = before.iter().rev().filter_map(command_of).find_map(|command| switch(&command));
        let mut following = after.iter().filter_map(command_of);
        let next = following.find(|command| is_by_user(command) || switch(command).is_some());
        let is_suggested = last_switch == Some(true) || next.as_ref().is_some_and(is_by_user);
        let stored = rows.iter().find_map(|row| match row {
            AuthRow::State(is_enabled, _) => Some(*is_enabled),
            AuthRow::User(..) | AuthRow::Role(..) => None,
        });
        let is_enabled = stored.filter(|is_enabled| !may_be_outdated || !(*is_enabled || is_suggested));
        if may_be_outdated || (is_enabled.is_none() && last_switch == Some(false)) {
            rows.clear();
        }
        AuthRemains {
            rows: with_root(rows),
            is_enabled,
            may_be_enabled: is_enabled.unwrap_or(is_suggested),
            may_be_outdated,
            revision_min: 0,
        }
    }

    /// Returns the users and roles against which the next request is to be checked for [`AuthRemains::decide`].
    pub fn rows(&self) -> &Auth {
        &self.rows
    }

    /// Returns whether authentication is known to be disabled.
    pub fn is_disabled(&self) -> bool {
        self.is_enabled == Some(false)
    }

    /// Returns whether the cluster has permitted `command`, if that is known. `passes` says whether
    /// [`AuthRemains::rows`] permit it.
    pub fn decide(&self, command: &Command<'_>, passes: bool) -> Option<bool> {
        match command.principal {
            _ if self.is_disabled() => Some(true),
            Principal::Member => Some(true),
            Principal::Anonymous if passes || !self.may_be_enabled => Some(true),
            Principal::Anonymous => self.is_enabled.map(|_| false),
            Principal::User(_, revision) if passes => {
                let names_keys = match command.write {
                    Write::Put(_) | Write::DeleteRange(_) | Write::Txn(_) => true,
                    Write::Compact(_) | Write::Alarm(_) | Write::Auth(_) => false,
                    Write::LeaseGrant(_) | Write::LeaseRevoke(_) | Write::LeaseCheckpoint(_) => false,
                };
                (!names_keys || revision >= self.revision_min).then_some(true)
            }
            Principal::User(name, _) => {
                let has_all_roles =
                    |user: &User| user.roles.iter().all(|role| self.rows.roles.contains_key(role));
                let user = self.rows.users.get(name.as_bytes());
                user.is_some_and(|user| user.has_role(ROOT) || has_all_roles(user)).then_some(false)
            }
        }
    }

    /// Moves past `command`, for which [`AuthRemains::decide`] has returned `is_permitted`. `store` holds the
    /// users and roles of the salvaged store after it.
    pub fn advance(&mut self, command: &Command<'_>, is_permitted: Option<bool>, store: &Auth) {
        let revision =
            if let Principal::User(_, revision) = command.principal { Some(revision) } else { None };
        self.revision_min = self.revision_min.max(revision.unwrap_or(0));
        let Write::Auth(request) = &command.write else { return };
        match request {
            _ if !request.is_change() || is_permitted == Some(false) => {}
            AuthRequest::Enable if self.is_enabled == Some(true) => {}
            AuthRequest::Enable => {
                // The request fails without the root user, which the store may have lost.
                let has_succeeded = is_permitted.is_some() && store.enabled && !self.may_be_outdated;
                self.is_enabled = has_succeeded.then_some(true);
                self.may_be_enabled = true;
            }
            _ => {
                // The result of a change depends on the rows that are lost.
                self.rows = with_root(Vec::new());
                let outdated = is_permitted.and(revision);
                self.revision_min = self.revision_min.max(outdated.map_or(0, |at| at.saturating_add(1)));
                if *request == AuthRequest::Disable {
                    self.is_enabled = is_permitted.map(|_| false);
                    self.may_be_enabled &= is_permitted.is_none();
                }
            }
        }
    }
}

/// Returns the state with `rows` and the root user. That user has the root role whenever authentication is enabled.
fn with_root(rows: Vec<AuthRow>) -> Auth {
    let root = AuthRow::User(ROOT.to_vec(), User { roles: vec![ROOT.to_vec()], ..User::default() });
    let rows = [AuthRow::State(true, 0)].into_iter().chain(rows).chain([root]);
    Auth { enabled: true, ..Auth::from_rows(rows.collect()) }
}
