//! Keeps this member's table of simple auth tokens in step with the applied entries.
//!
//! Every member adds a token when it applies the `Authenticate` entry that issued it. The token ends with the
//! index of that entry, so a member that is behind can distinguish a token it does not know yet from an
//! invalid one.

use std::time::Instant;

use crate::auth::AuthResponse;
use crate::auth::tokens::Tokens;
use crate::response::Response;

/// Adds the token that a command issued, and removes the tokens that it invalidated.
///
/// This must run before other threads can see the version that contains the command, so that none of them
/// combines an invalidated token with that version. `auth_revision` is the auth revision of that version.
pub(super) fn on_applied(tokens: &Tokens, now: Instant, response: &Response, auth_revision: u64) {
    let Response::Auth { response: result, invalidated, .. } = response else { return };
    tokens.invalidate(invalidated);
    if let AuthResponse::Token(token, user) = result {
        tokens.add(now, token.clone(), user.clone(), auth_revision);
    }
}
