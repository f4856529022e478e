//! The table of etcd's simple tokens, which maps each token to its user.
//!
//! A token has the form `PREFIX.INDEX`, where `INDEX` is the Raft index of the `Authenticate` entry that
//! created it. Every member learns of the token by applying that entry and keeps it in memory until it has
//! been unused for the token TTL. Tokens do not survive a restart.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use super::InvalidatedTokens;

/// The simple tokens that one member knows.
#[derive(Debug)]
pub struct Tokens {
    by_text: HashMap<String, Token>,
    time_to_live: Duration,
    /// The index of the last log entry when the member started.
    last_index_at_start: u64,
    /// The time at which expired tokens were last removed.
    last_sweep: Option<Instant>,
}

#[derive(Debug)]
struct Token {
    user: String,
    expires_at: Instant,
}

/// Minimum time between two sweeps for expired tokens.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

impl Tokens {
    /// Creates an empty table. A token expires when it has been unused for `time_to_live`.
    ///
    /// Tokens created by entries up to `last_index_at_start` are ignored even if those entries are replayed,
    /// because the time of their last use is unknown.
    pub fn new(time_to_live: Duration, last_index_at_start: u64) -> Tokens {
        Tokens { by_text: HashMap::new(), time_to_live, last_index_at_start, last_sweep: None }
    }

    /// Adds the token `text` for `user`. Also removes expired tokens, at most once per second.
    pub fn add(&mut self, now: Instant, text: String, user: String) {
        if log_index_of(&text).is_some_and(|entry| entry <= self.last_index_at_start) {
            return;
        }
        if self.last_sweep.is_none_or(|at| now.saturating_duration_since(at) >= SWEEP_INTERVAL) {
            self.last_sweep = Some(now);
            self.by_text.retain(|_, token| token.expires_at > now);
        }
        self.by_text.insert(text, Token { user, expires_at: now + self.time_to_live });
    }

    /// Returns the user of the token `text` and restarts its TTL, or `None` if it is unknown or expired.
    pub fn authenticate(&mut self, now: Instant, text: &str) -> Option<&str> {
        let token = self.by_text.get_mut(text).filter(|token| token.expires_at > now)?;
        token.expires_at = now + self.time_to_live;
        Some(&token.user)
    }

    /// Removes the tokens that an auth request has invalidated.
    pub fn invalidate(&mut self, invalidated: &InvalidatedTokens) {
        match invalidated {
            InvalidatedTokens::None => {}
            InvalidatedTokens::User(name) => self.by_text.retain(|_, token| token.user.as_bytes() != name),
            InvalidatedTokens::All => self.by_text.clear(),
        }
    }
}

/// Returns the index of the log entry that created the token `text`, or `None` if the token is malformed.
pub fn log_index_of(text: &str) -> Option<u64> {
    text.rsplit_once('.')?.1.parse().ok()
}
