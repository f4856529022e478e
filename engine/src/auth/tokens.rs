//! The table of etcd's simple tokens, which maps each token to its user.
//!
//! A token has the form `PREFIX.INDEX`, where `INDEX` is the Raft index of the `Authenticate` entry that
//! created it. Every member learns of the token by applying that entry and keeps it in memory until it has
//! been unused for the token TTL. Tokens do not survive a restart.
//!
//! All threads of a member share one table, so the use of a token on any of them keeps it alive. Lookups take
//! a shared lock and do not wait for each other. The replica thread takes the exclusive lock only to add or
//! invalidate tokens.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::{Duration, Instant};

use super::InvalidatedTokens;
use crate::error::ApiError;

/// The simple tokens that one member knows. Clones refer to the same table.
#[derive(Clone, Debug)]
pub(crate) struct Tokens {
    table: Arc<RwLock<Table>>,
    time_to_live: Duration,
    /// The index of the last log entry when the member started.
    last_index_at_start: u64,
}

#[derive(Debug, Default)]
struct Table {
    by_text: HashMap<String, Token>,
    /// The log index of the newest token that was added.
    newest_index: u64,
    /// The time at which expired tokens were last removed.
    last_sweep: Option<Instant>,
}

#[derive(Debug)]
struct Token {
    user: String,
    /// The auth revision of the first published version in which the token is valid.
    auth_revision: u64,
    added_at: Instant,
    /// The time from `added_at` to the latest use, in nanoseconds.
    used_after_ns: AtomicU64,
}

impl Token {
    fn is_expired(&self, now: Instant, time_to_live: Duration) -> bool {
        let used_at = self.added_at + Duration::from_nanos(self.used_after_ns.load(Ordering::Relaxed));
        now.saturating_duration_since(used_at) >= time_to_live
    }

    fn record_use(&self, now: Instant) {
        let age_ns = now.saturating_duration_since(self.added_at).as_nanos();
        self.used_after_ns.fetch_max(u64::try_from(age_ns).unwrap_or(u64::MAX), Ordering::Relaxed);
    }
}

/// The result of looking up a simple auth token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TokenLookup {
    /// The token belongs to the user with this name.
    User(String),
    /// The token may have been issued after the version that the caller reads. The caller should wait for a
    /// read index and then look the token up again.
    NotYetApplied,
}

/// Minimum time between two sweeps for expired tokens.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

impl Tokens {
    /// Creates an empty table. A token expires when it has been unused for `time_to_live`.
    ///
    /// Tokens created by entries up to `last_index_at_start` are ignored even if those entries are replayed,
    /// because the time of their last use is unknown.
    pub(crate) fn new(time_to_live: Duration, last_index_at_start: u64) -> Tokens {
        Tokens { table: Arc::default(), time_to_live, last_index_at_start }
    }

    /// Adds the token `text` for `user`, as part of a version with the auth revision `auth_revision`. Tokens
    /// must be added in log order. Also removes expired tokens, at most once per second.
    pub(crate) fn add(&self, now: Instant, text: String, user: String, auth_revision: u64) {
        let Some(index) = log_index_of(&text).filter(|index| *index > self.last_index_at_start) else {
            return;
        };
        // Poisoning is ignored, because a panic on any thread ends the process.
        let mut table = self.table.write().unwrap_or_else(PoisonError::into_inner);
        if table.last_sweep.is_none_or(|at| now.saturating_duration_since(at) >= SWEEP_INTERVAL) {
            table.last_sweep = Some(now);
            table.by_text.retain(|_, token| !token.is_expired(now, self.time_to_live));
        }
        table.newest_index = index;
        let token = Token { user, auth_revision, added_at: now, used_after_ns: AtomicU64::new(0) };
        table.by_text.insert(text, token);
    }

    /// Returns the user of the token `text` and restarts its TTL.
    ///
    /// `auth_revision` is that of the version which the caller reads. The table can be ahead of that version,
    /// in which the token's user may not exist yet, or the name may belong to an earlier user. Such a token
    /// is reported as [`TokenLookup::NotYetApplied`].
    ///
    /// # Errors
    ///
    /// Returns [`ApiError::InvalidAuthToken`] if the token is malformed, expired or invalidated, or if it is
    /// unknown although a later token has been added.
    pub(crate) fn lookup(
        &self,
        now: Instant,
        text: &str,
        auth_revision: u64,
    ) -> Result<TokenLookup, ApiError> {
        let table = self.table.read().unwrap_or_else(PoisonError::into_inner);
        match table.by_text.get(text).filter(|token| !token.is_expired(now, self.time_to_live)) {
            Some(token) if token.auth_revision > auth_revision => Ok(TokenLookup::NotYetApplied),
            Some(token) => {
                token.record_use(now);
                Ok(TokenLookup::User(token.user.clone()))
            }
            None if log_index_of(text) > Some(table.newest_index.max(self.last_index_at_start)) => {
                Ok(TokenLookup::NotYetApplied)
            }
            None => Err(ApiError::InvalidAuthToken),
        }
    }

    /// Copies the tokens of `earlier`, which must be another table, with their expiry times.
    pub(crate) fn inherit(&self, earlier: &Tokens) {
        let earlier = earlier.table.read().unwrap_or_else(PoisonError::into_inner);
        let mut table = self.table.write().unwrap_or_else(PoisonError::into_inner);
        for (text, token) in &earlier.by_text {
            let used_after_ns = AtomicU64::new(token.used_after_ns.load(Ordering::Relaxed));
            table.by_text.insert(text.clone(), Token { user: token.user.clone(), used_after_ns, ..*token });
        }
    }

    /// Removes the tokens that an auth request has invalidated.
    pub(crate) fn invalidate(&self, invalidated: &InvalidatedTokens) {
        let table = || self.table.write().unwrap_or_else(PoisonError::into_inner);
        match invalidated {
            InvalidatedTokens::None => {}
            InvalidatedTokens::User(name) => table().by_text.retain(|_, token| token.user.as_bytes() != name),
            InvalidatedTokens::All => table().by_text.clear(),
        }
    }
}

/// Returns the index of the log entry that created the token `text`, or `None` if the token is malformed.
pub(crate) fn log_index_of(text: &str) -> Option<u64> {
    text.rsplit_once('.')?.1.parse().ok()
}
