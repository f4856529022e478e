//! The users and roles that belong to the newest published versions.
//!
//! A read must be authorized against the users and roles of exactly the version that it reads. Older ones
//! could still hold a revoked permission, and newer ones could expose data that was deleted before a grant.
//! Each version therefore carries an *auth generation*, and the read views look it up in a [`RecentAuth`].

use std::sync::Arc;

use crate::auth::Auth;

/// The two newest generations of users and roles.
///
/// A generation is sent to the views before its first version is published, so the newest published version
/// always has one of these two. A stalled view retains no more than that.
#[derive(Clone, Debug, Default)]
pub(super) struct RecentAuth {
    generation: u32,
    newest: Arc<Auth>,
    previous: Arc<Auth>,
}

impl RecentAuth {
    /// Starts a new generation unless `auth` is the newest one. Returns whether it did.
    pub(super) fn update(&mut self, auth: &Arc<Auth>) -> bool {
        let is_new = !Arc::ptr_eq(&self.newest, auth);
        if is_new {
            self.generation = self.generation.wrapping_add(1);
            self.previous = std::mem::replace(&mut self.newest, Arc::clone(auth));
        }
        is_new
    }

    /// Returns the number of the newest generation.
    pub(super) fn generation(&self) -> u32 {
        self.generation
    }

    /// Returns the users and roles of `generation`, or `None` if it is not one of the two newest.
    pub(super) fn get(&self, generation: u32) -> Option<&Auth> {
        match self.generation.wrapping_sub(generation) {
            0 => Some(&self.newest),
            1 => Some(&self.previous),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_two_newest_generations_are_found_also_when_the_number_wraps() {
        let mut recent = RecentAuth { generation: u32::MAX - 2, ..RecentAuth::default() };
        for revision in 2..5 {
            let auth = Arc::new(Auth { revision, ..Auth::default() });
            assert_eq!([recent.update(&auth), recent.update(&auth)], [true, false]);
        }
        let found = [u32::MAX - 1, u32::MAX, 0, 1].map(|number| recent.get(number).map(|auth| auth.revision));
        assert_eq!(found, [None, Some(3), Some(4), None]);
    }
}
