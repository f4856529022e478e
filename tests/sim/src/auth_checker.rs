//! Checks that the stored users and roles are consistent with the administrator's requests.
//!
//! The simulated administrator sends one request at a time. A request with an unknown outcome may take effect
//! at any later time or never, so the checker tracks a set of possible states. Every response and every
//! stored state must match one of them.
//!
//! The effect of a request is computed by the engine itself ([`Auth::execute`]), whose rules other tests
//! compare with etcd. This module checks only that each request takes effect at most once, durably, and on
//! all members.

use engine::apply::ApplyResult;
use engine::auth::{Access, Auth, AuthRequest, Permission, Principal};
use engine::response::Response;
use storage::disk::pcg::Pcg;

use crate::checker::{is_outcome_unknown, is_rejected_before_execution};

/// The maximum number of requests with an unknown outcome. It bounds the number of possible states.
const PENDING_MAX: usize = 3;

/// There are only a few user names, roles and keys, so that requests often conflict.
const USERS: [&str; 4] = ["root", "ann", "bob", "eve"];
const ROLES: [&str; 3] = ["root", "reader", "writer"];
const KEYS: [&str; 3] = ["a", "b", "c"];

/// Tracks the states that the users and roles may be in.
#[derive(Clone, Debug)]
pub struct AuthChecker {
    requests: Vec<AuthRequest<'static>>,
    /// Each possible state, with the indexes of the requests that may still be applied to it.
    possible: Vec<(Auth, Vec<usize>)>,
}

impl Default for AuthChecker {
    fn default() -> AuthChecker {
        AuthChecker { requests: Vec::new(), possible: vec![(Auth::default(), Vec::new())] }
    }
}

impl AuthChecker {
    /// Returns whether few enough requests have an unknown outcome for another request to be tracked.
    pub fn can_track_more(&self) -> bool {
        self.possible.iter().all(|(_, pending)| pending.len() < PENDING_MAX)
    }

    /// Records that `request` was sent. Returns the number to pass to [`AuthChecker::end`].
    pub fn begin(&mut self, request: AuthRequest<'static>) -> usize {
        let number = self.requests.len();
        self.requests.push(request);
        self.possible.iter_mut().for_each(|(_, pending)| pending.push(number));
        number
    }

    /// Records the response to request `number`, and discards the states that contradict it.
    ///
    /// # Errors
    ///
    /// Returns a violation if no possible state would have produced the response.
    pub fn end(&mut self, number: usize, response: &ApplyResult) -> Result<(), String> {
        let reported = match response {
            Err(error) if is_outcome_unknown(*error) => return Ok(()),
            Err(error) if is_rejected_before_execution(*error) => {
                self.possible.iter_mut().for_each(|(_, pending)| pending.retain(|other| *other != number));
                return Ok(());
            }
            Err(error) => Err(*error),
            Ok(Response::Auth { response, .. }) => Ok(response),
            Ok(other) => {
                return Err(format!(
                    "{:?} returned a response of the wrong type: {other:?}",
                    self.requests[number]
                ));
            }
        };
        self.apply_pending();
        let request = &self.requests[number];
        let apply = |(before, mut pending): (Auth, Vec<usize>)| {
            pending.remove(pending.iter().position(|other| *other == number)?);
            let (response, after) = match before.execute(Principal::Member, request) {
                Ok((response, after, _)) => (Ok(response), after),
                Err(error) => (Err(error), None),
            };
            (response.as_ref().map_err(|error| *error) == reported)
                .then(|| (after.unwrap_or(before), pending))
        };
        let before = std::mem::take(&mut self.possible);
        self.possible = before.clone().into_iter().filter_map(apply).collect();
        if self.possible.is_empty() {
            Err(format!(
                "users and roles: {request:?} returned {response:?}, which is impossible in any of {before:?}"
            ))
        } else {
            Ok(())
        }
    }

    /// Checks the users and roles that a member stores, and makes them the only possible state. No request
    /// may be in flight.
    ///
    /// # Errors
    ///
    /// Returns a violation if `stored` is not one of the possible states.
    pub fn verify(&mut self, stored: &Auth) -> Result<(), String> {
        self.apply_pending();
        if !self.possible.iter().any(|(auth, _)| auth == stored) {
            return Err(format!(
                "users and roles: {stored:?} is stored; expected one of {:?}",
                self.possible
            ));
        }
        self.possible = vec![(stored.clone(), Vec::new())];
        Ok(())
    }

    /// Adds every state that results from applying some of the pending requests, in any order.
    fn apply_pending(&mut self) {
        let mut next = 0;
        while let Some((before, pending)) = self.possible.get(next).cloned() {
            next += 1;
            for index in 0..pending.len() {
                let mut remaining = pending.clone();
                let request = &self.requests[remaining.remove(index)];
                let after = before.execute(Principal::Member, request).ok().and_then(|(_, after, _)| after);
                let state = (after.unwrap_or_else(|| before.clone()), remaining);
                if !self.possible.contains(&state) {
                    self.possible.push(state);
                }
            }
        }
    }
}

/// Returns a random auth request, which is not necessarily valid in the current state.
pub fn random_request(rng: &mut Pcg) -> AuthRequest<'static> {
    let mut pick = |choices: &[&'static str]| choices[rng.below(choices.len() as u64) as usize];
    let (user, role, key, password) =
        (pick(&USERS).as_bytes(), pick(&ROLES).as_bytes(), pick(&KEYS), pick(&["hash", "other hash"]));
    let range_end = pick(&["", "\0", "d"]);
    match rng.below(16) {
        0 => AuthRequest::Enable,
        1 => AuthRequest::Disable,
        2 => AuthRequest::Status,
        3..=5 => AuthRequest::UserAdd(user, password.as_bytes(), false),
        6 => AuthRequest::UserDelete(user),
        7 => AuthRequest::UserChangePassword(user, password.as_bytes()),
        8 | 9 => AuthRequest::UserGrantRole(user, role),
        10 => AuthRequest::UserRevokeRole(user, role),
        11 | 12 => AuthRequest::RoleAdd(role),
        13 => AuthRequest::RoleDelete(role),
        14 => {
            let (key, range_end) = (key.into(), range_end.into());
            AuthRequest::RoleGrant(role, Some(Permission { access: Access::Read, key, range_end }))
        }
        _ => AuthRequest::RoleRevoke(role, key.as_bytes(), range_end.as_bytes()),
    }
}

#[cfg(test)]
mod tests {
    use engine::auth::AuthResponse;
    use engine::auth::InvalidatedTokens;
    use engine::error::ApiError;
    use engine::types::Revision;

    use super::*;

    const ANN: AuthRequest<'static> = AuthRequest::UserAdd(b"ann", b"hash", false);

    fn done() -> ApplyResult {
        Ok(Response::Auth {
            revision: Revision(1),
            response: AuthResponse::Done,
            invalidated: InvalidatedTokens::None,
        })
    }

    fn with_ann() -> Auth {
        Auth::default().execute(Principal::Member, &ANN).unwrap().1.unwrap()
    }

    #[test]
    fn acknowledged_request_must_be_stored() {
        let mut checker = AuthChecker::default();
        let number = checker.begin(ANN);
        checker.end(number, &done()).unwrap();
        assert!(checker.clone().verify(&Auth::default()).is_err());
        checker.verify(&with_ann()).unwrap();
        let number = checker.begin(ANN);
        assert!(checker.clone().end(number, &done()).is_err(), "the user already exists");
        checker.end(number, &Err(ApiError::UserExists)).unwrap();
    }

    #[test]
    fn request_with_unknown_outcome_takes_effect_at_most_once() {
        let mut checker = AuthChecker::default();
        let first = checker.begin(ANN);
        checker.end(first, &Err(ApiError::Timeout)).unwrap();
        checker.clone().verify(&Auth::default()).unwrap();
        checker.clone().verify(&with_ann()).unwrap();
        let second = checker.begin(AuthRequest::UserDelete(b"ann"));
        // The delete succeeds, so the add must have taken effect before it.
        checker.end(second, &done()).unwrap();
        assert!(checker.verify(&with_ann()).is_err(), "the add must not take effect a second time");
    }
}
