//! Checks the permissions of open watchers again whenever users or roles change.
//!
//! A change makes every stream *unchecked*. The streams are then checked in the background, and one that wants to send
//! is checked first, so no event leaves before the users and roles of its version have permitted it. While nothing
//! changes, a stream's turn costs two comparisons, and an event costs nothing.
//!
//! The check does not use the stream's token, because a watch outlives it. It uses the token's user, provided that the
//! user still has the password with which the token was obtained. The engine withholds the watchers that fail the
//! check; see [`Watchers::authorize`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use engine::auth::{Access, Auth, Principal};
use engine::replica::view::ReadStore;
use engine::watch::{StreamId, Watchers};
use storage::sched::Budget;

use crate::authn::Credentials;
use crate::password_id::PasswordId;

/// The party whose permissions apply to the watchers of a stream.
#[derive(Debug)]
enum Owner {
    /// The stream has no credentials, or a token that has not been accepted for any watcher.
    Anonymous,
    Member,
    /// The user that the client's certificate names.
    Certificate(Arc<str>),
    /// The user of the stream's token, and that user's password at the time.
    Login(Box<str>, Option<PasswordId>),
}

impl Owner {
    fn principal(&self, auth: &Auth) -> Principal<'_> {
        match self {
            Owner::Member => Principal::Member,
            Owner::Certificate(name) => Principal::User(name, auth.revision),
            Owner::Login(name, password) if PasswordId::of_user(auth, name) == *password => {
                Principal::User(name, auth.revision)
            }
            Owner::Anonymous | Owner::Login(..) => Principal::Anonymous,
        }
    }
}

/// The owners of one thread's watch streams, and the streams that remain to be checked.
#[derive(Debug, Default)]
pub(super) struct Permissions {
    owners: BTreeMap<StreamId, Owner>,
    /// The auth revision that was last seen, and whether authentication was enabled. Enabling it keeps the revision.
    seen: (u64, bool),
    /// The unchecked streams, each with the watch ID at which its check continues.
    unchecked: BTreeMap<StreamId, i64>,
}

impl Permissions {
    /// Registers a stream that has no watchers yet.
    pub(super) fn open(&mut self, stream: StreamId, credentials: &Credentials) {
        let owner = match (&credentials.token, &credentials.common_name) {
            _ if credentials.is_member() => Owner::Member,
            (None, Some(name)) => Owner::Certificate(Arc::clone(name)),
            _ => Owner::Anonymous,
        };
        self.owners.insert(stream, owner);
    }

    /// Records that the token of `stream` has been accepted as that of the user `name`.
    pub(super) fn on_login(&mut self, stream: StreamId, name: &str, auth: &Auth, watchers: &Watchers) {
        self.owners.insert(stream, Owner::Login(name.into(), PasswordId::of_user(auth, name)));
        // The stream may have watchers from the time before authentication was enabled.
        if watchers.is_withholding(stream) {
            self.unchecked.insert(stream, i64::MIN);
        }
    }

    pub(super) fn close(&mut self, stream: StreamId) {
        self.owners.remove(&stream);
        self.unchecked.remove(&stream);
    }

    /// Makes every stream unchecked if users or roles have changed. Returns whether any stream is unchecked.
    #[inline]
    pub(super) fn observe(&mut self, auth: &Auth) -> bool {
        if self.seen != (auth.revision, auth.enabled) {
            self.seen = (auth.revision, auth.enabled);
            self.unchecked = self.owners.keys().map(|&stream| (stream, i64::MIN)).collect();
        }
        self.has_unchecked()
    }

    #[inline]
    pub(super) fn has_unchecked(&self) -> bool {
        !self.unchecked.is_empty()
    }

    /// Checks streams until none is unchecked or `budget` is used up.
    #[cold]
    pub(super) fn check_all(
        &mut self,
        now: Instant,
        watchers: &mut Watchers,
        store: &impl ReadStore,
        budget: &mut Budget,
    ) {
        while budget.0 > 0
            && let Some((&stream, _)) = self.unchecked.first_key_value()
        {
            self.check(now, stream, watchers, store, budget);
        }
    }

    /// Continues the check of `stream` within `budget`, and returns whether it is complete. [`Permissions::observe`]
    /// must have seen the users and roles of `store`.
    #[cold]
    pub(super) fn check(
        &mut self,
        now: Instant,
        stream: StreamId,
        watchers: &mut Watchers,
        store: &impl ReadStore,
        budget: &mut Budget,
    ) -> bool {
        let Some(first) = self.unchecked.remove(&stream) else { return true };
        let (auth, owner) = (store.auth(), &self.owners[&stream]);
        let principal = owner.principal(auth);
        let rest = if auth.is_root(principal) && !watchers.is_withholding(stream) {
            None
        } else {
            watchers.authorize(now, (stream, first), store.view().revision, budget, |keys| {
                auth.check(principal, Access::Read, keys).is_ok()
            })
        };
        // The ID of a password takes about as long to compute as a watcher takes to check.
        budget.pay(u32::from(matches!(owner, Owner::Login(..))));
        self.unchecked.extend(rest.map(|id| (stream, id)));
        rest.is_none()
    }
}
