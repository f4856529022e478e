//! Keeps this member's table of simple auth tokens in step with the applied entries.
//!
//! Every member adds a token when it applies the `Authenticate` entry that issued it. The token ends with the
//! index of that entry, so a member that is behind can distinguish a token it does not know yet from an
//! invalid one.
//!
//! Applied changes are *published* when they become visible to readers, as a new version of the store.

use std::time::Instant;

use crate::auth::AuthResponse;
use crate::auth::tokens::{Tokens, log_index_of};
use crate::error::ApiError;
use crate::response::Response;

/// The result of looking up a simple auth token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TokenLookup {
    /// The token belongs to the user with this name.
    User(String),
    /// The token names an entry that this member has not applied yet. The caller should wait for a read index
    /// and then look the token up again.
    NotYetApplied,
}

/// Looks up `token` on a member that has published the entries up to `published_index`.
pub(super) fn lookup(
    tokens: &mut Tokens,
    now: Instant,
    token: &str,
    published_index: u64,
) -> Result<TokenLookup, ApiError> {
    if let Some(user) = tokens.authenticate(now, token) {
        return Ok(TokenLookup::User(user.to_owned()));
    }
    match log_index_of(token) {
        Some(index) if index > published_index => Ok(TokenLookup::NotYetApplied),
        _ => Err(ApiError::InvalidAuthToken),
    }
}

/// Adds the token that a published command issued, and removes the tokens that it invalidated.
pub(super) fn on_applied(tokens: &mut Tokens, now: Instant, response: &Response) {
    let Response::Auth { response: result, invalidated, .. } = response else { return };
    tokens.invalidate(invalidated);
    if let AuthResponse::Token(token, user) = result {
        tokens.add(now, token.clone(), user.clone());
    }
}
