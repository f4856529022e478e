//! Keeps this member's table of simple auth tokens in step with the applied entries.
//!
//! Every member adds a token when it applies the `Authenticate` entry that issued it. The token ends with the
//! index of that entry, so a member that is behind can distinguish a token it does not know yet from an
//! invalid one.

use std::time::Instant;

use crate::auth::AuthAnswer;
use crate::auth::tokens::{Tokens, entry_of};
use crate::error::ApiError;
use crate::response::Response;

/// The result of looking up a simple auth token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Shown {
    /// The token belongs to the user with this name.
    User(String),
    /// The token names an entry that this member has not applied yet. The caller should wait for a read index
    /// and then look the token up again.
    Later,
}

/// Looks up `token` on a member that has published the entries up to `published_index`.
pub(super) fn lookup(
    tokens: &mut Tokens,
    now: Instant,
    token: &str,
    published_index: u64,
) -> Result<Shown, ApiError> {
    if let Some(user) = tokens.show(now, token) {
        return Ok(Shown::User(user.to_owned()));
    }
    match entry_of(token) {
        Some(index) if index > published_index => Ok(Shown::Later),
        _ => Err(ApiError::InvalidAuthToken),
    }
}

/// Adds the token that a published command issued, and removes the tokens that it invalidated.
pub(super) fn on_applied(tokens: &mut Tokens, now: Instant, response: &Response) {
    let Response::Auth { answer: result, forgotten: invalidated, .. } = response else { return };
    tokens.forget(invalidated);
    if let AuthAnswer::Token(token, user) = result {
        tokens.add(now, token.clone(), user.clone());
    }
}
