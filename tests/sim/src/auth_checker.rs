//! Checks that the stored users and roles are consistent with the administrator's requests.
//!
//! The simulated administrator sends one request at a time. A request with an unknown outcome may take effect
//! at any later time or never, so the checker tracks a set of possible states. Every response and every
//! stored state must match one of them.
//!
//! The effect of a request is computed by the engine itself ([`Auth::execute`]), whose rules other tests
//! compare with etcd. This module checks only that each request takes effect at most once, durably, and on
//! all members.

use engine::apply::Answer;
use engine::auth::permission::{Access, Permission};
use engine::auth::{Auth, AuthRequest, By};
use engine::disk::pcg::Pcg;
use engine::response::Response;

use crate::checker::{never_looked, says_nothing};

/// The maximum number of requests with an unknown outcome. It bounds the number of possible states.
const OPEN_MAX: usize = 3;

/// There are only a few user names, roles and keys, so that requests often conflict.
const USERS: [&str; 4] = ["root", "ann", "bob", "eve"];
const ROLES: [&str; 3] = ["root", "reader", "writer"];
const KEYS: [&str; 3] = ["a", "b", "c"];

/// Tracks the states that the users and roles may be in.
#[derive(Clone, Debug)]
pub struct Rights {
    asked: Vec<AuthRequest<'static>>,
    /// Each possible state, with the indexes of the requests that may still be applied to it.
    possible: Vec<(Auth, Vec<usize>)>,
}

impl Default for Rights {
    fn default() -> Rights {
        Rights { asked: Vec::new(), possible: vec![(Auth::default(), Vec::new())] }
    }
}

impl Rights {
    /// Returns whether few enough requests have an unknown outcome for another request to be tracked.
    pub fn is_clear(&self) -> bool {
        self.possible.iter().all(|(_, open)| open.len() < OPEN_MAX)
    }

    /// Records that `request` was sent. Returns the number to pass to [`AuthChecker::end`].
    pub fn begin(&mut self, request: AuthRequest<'static>) -> usize {
        let number = self.asked.len();
        self.asked.push(request);
        self.possible.iter_mut().for_each(|(_, open)| open.push(number));
        number
    }

    /// Records the response to request `number`, and discards the states that contradict it.
    ///
    /// # Errors
    ///
    /// Returns a violation if no possible state would have produced the response.
    pub fn end(&mut self, number: usize, answer: &Answer) -> Result<(), String> {
        let told = match answer {
            Err(error) if says_nothing(*error) => return Ok(()),
            Err(error) if never_looked(*error) => {
                self.possible.iter_mut().for_each(|(_, open)| open.retain(|other| *other != number));
                return Ok(());
            }
            Err(error) => Err(*error),
            Ok(Response::Auth { answer, .. }) => Ok(answer),
            Ok(other) => {
                return Err(format!(
                    "{:?} returned a response of the wrong type: {other:?}",
                    self.asked[number]
                ));
            }
        };
        self.widen();
        let request = &self.asked[number];
        let happens = |(before, mut open): (Auth, Vec<usize>)| {
            open.remove(open.iter().position(|other| *other == number)?);
            let (answer, after) = match before.answer(By::Member, request) {
                Ok((answer, after, _)) => (Ok(answer), after),
                Err(error) => (Err(error), None),
            };
            (answer.as_ref().map_err(|error| *error) == told).then(|| (after.unwrap_or(before), open))
        };
        let before = std::mem::take(&mut self.possible);
        self.possible = before.clone().into_iter().filter_map(happens).collect();
        match self.possible.is_empty() {
            false => Ok(()),
            true => Err(format!(
                "users and roles: {request:?} returned {answer:?}, which is impossible in any of {before:?}"
            )),
        }
    }

    /// Checks the users and roles that a member stores, and makes them the only possible state. No request
    /// may be in flight.
    ///
    /// # Errors
    ///
    /// Returns a violation if `stored` is not one of the possible states.
    pub fn settle(&mut self, stored: &Auth) -> Result<(), String> {
        self.widen();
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
    fn widen(&mut self) {
        let mut next = 0;
        while let Some((before, open)) = self.possible.get(next).cloned() {
            next += 1;
            for nth in 0..open.len() {
                let mut rest = open.clone();
                let request = &self.asked[rest.remove(nth)];
                let after = before.answer(By::Member, request).ok().and_then(|(_, after, _)| after);
                let state = (after.unwrap_or_else(|| before.clone()), rest);
                if !self.possible.contains(&state) {
                    self.possible.push(state);
                }
            }
        }
    }
}

/// Returns a random auth request, which is not necessarily valid in the current state.
pub fn any_request(pcg: &mut Pcg) -> AuthRequest<'static> {
    let mut one = |of: &[&'static str]| of[pcg.below(of.len() as u64) as usize];
    let (user, role, key, password) = (one(&USERS), one(&ROLES), one(&KEYS), one(&["hash", "other hash"]));
    let range_end = one(&["", "\0", "d"]);
    match pcg.below(16) {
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
    use engine::auth::AuthAnswer;
    use engine::auth::Forgotten;
    use engine::error::ApiError;
    use engine::types::Revision;

    use super::*;

    const ANN: AuthRequest<'static> = AuthRequest::UserAdd("ann", b"hash", false);

    fn done() -> Answer {
        Ok(Response::Auth { revision: Revision(1), answer: AuthAnswer::Done, forgotten: Forgotten::None })
    }

    fn with_ann() -> Auth {
        Auth::default().answer(By::Member, &ANN).unwrap().1.unwrap()
    }

    #[test]
    fn acknowledged_request_must_be_stored() {
        let mut rights = Rights::default();
        let number = rights.begin(ANN);
        rights.end(number, &done()).unwrap();
        assert!(rights.clone().settle(&Auth::default()).is_err());
        rights.settle(&with_ann()).unwrap();
        let number = rights.begin(ANN);
        assert!(rights.clone().end(number, &done()).is_err(), "the user already exists");
        rights.end(number, &Err(ApiError::UserExists)).unwrap();
    }

    #[test]
    fn request_with_unknown_outcome_takes_effect_at_most_once() {
        let mut rights = Rights::default();
        let first = rights.begin(ANN);
        rights.end(first, &Err(ApiError::Timeout)).unwrap();
        rights.clone().settle(&Auth::default()).unwrap();
        rights.clone().settle(&with_ann()).unwrap();
        let second = rights.begin(AuthRequest::UserDelete("ann"));
        // The delete succeeds, so the add must have taken effect before it.
        rights.end(second, &done()).unwrap();
        assert!(rights.settle(&with_ann()).is_err(), "the add must not take effect a second time");
    }
}
