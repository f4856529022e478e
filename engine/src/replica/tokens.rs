//! Who asks, by the tokens that this member knows.

use std::time::Instant;

use super::Replica;
use crate::auth::tokens::entry_of;
use crate::auth::{Auth, AuthAnswer};
use crate::error::ApiError;
use crate::response::Response;

/// What a token says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Shown {
    /// It is this user's.
    User(String),
    /// It was made by an entry that is not applied here yet: a linearizable read waits for that.
    Later,
}

impl Replica {
    /// Users, roles, and whether anybody is asked who it is.
    pub fn auth(&self) -> &Auth {
        self.store.published_auth()
    }

    /// Whose token it is.
    pub fn show_token(&mut self, now: Instant, text: &str) -> Result<Shown, ApiError> {
        if let Some(user) = self.tokens.show(now, text) {
            return Ok(Shown::User(user.to_owned()));
        }
        match entry_of(text) {
            Some(index) if index > self.applies.published().index => Ok(Shown::Later),
            _ => Err(ApiError::InvalidAuthToken),
        }
    }

    /// What was applied and published may concern tokens.
    pub(super) fn note_tokens(&mut self, now: Instant, done: &Response) {
        let Response::Auth { answer, forgotten, .. } = done else { return };
        self.tokens.forget(forgotten);
        if let AuthAnswer::Token(text, user) = answer {
            self.tokens.add(now, text.clone(), user.clone());
        }
    }
}
