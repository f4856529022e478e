//! Users and roles: whether what members have of them could have come of what an administrator asked.
//!
//! The administrator asks one thing after the other. A request without an answer may happen at any time after, or never, so
//! several states can be right at a time; what is stored must be one of them. What becomes of a request is the engine's own
//! rule ([`Auth::answer`]), which is compared with etcd elsewhere: here it is judged whether it happens once, for good, and
//! everywhere.

use engine::apply::Answer;
use engine::auth::permission::{Access, Permission};
use engine::auth::{Auth, AuthRequest, By};
use engine::disk::pcg::Pcg;
use engine::response::Response;

use crate::checker::{never_looked, says_nothing};

/// With more requests whose outcome is unknown there are too many states.
const OPEN_MAX: usize = 3;

/// Few, so that requests get in each other's way.
const USERS: [&str; 4] = ["root", "ann", "bob", "eve"];
const ROLES: [&str; 3] = ["root", "reader", "writer"];
const KEYS: [&str; 3] = ["a", "b", "c"];

/// The judge of users and roles.
#[derive(Clone, Debug)]
pub struct Rights {
    asked: Vec<AuthRequest<'static>>,
    /// What may be stored, and which requests may still happen to it.
    possible: Vec<(Auth, Vec<usize>)>,
}

impl Default for Rights {
    fn default() -> Rights {
        Rights { asked: Vec::new(), possible: vec![(Auth::default(), Vec::new())] }
    }
}

impl Rights {
    /// Whether it can follow one request more.
    pub fn is_clear(&self) -> bool {
        self.possible.iter().all(|(_, open)| open.len() < OPEN_MAX)
    }

    /// Something is asked. Returns its number.
    pub fn begin(&mut self, request: AuthRequest<'static>) -> usize {
        let number = self.asked.len();
        self.asked.push(request);
        self.possible.iter_mut().for_each(|(_, open)| open.push(number));
        number
    }

    /// It is answered.
    pub fn end(&mut self, number: usize, answer: &Answer) -> Result<(), String> {
        let told = match answer {
            Err(error) if says_nothing(*error) => return Ok(()),
            Err(error) if never_looked(*error) => {
                self.possible.iter_mut().for_each(|(_, open)| open.retain(|other| *other != number));
                return Ok(());
            }
            Err(error) => Err(*error),
            Ok(Response::Auth { answer, .. }) => Ok(answer),
            Ok(other) => return Err(format!("{:?} was answered {other:?}", self.asked[number])),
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
            true => {
                Err(format!("users and roles: {request:?} was answered {answer:?} after one of {before:?}"))
            }
        }
    }

    /// A member has this, and nothing is under way.
    pub fn settle(&mut self, stored: &Auth) -> Result<(), String> {
        self.widen();
        if !self.possible.iter().any(|(auth, _)| auth == stored) {
            return Err(format!(
                "users and roles: {stored:?} is stored, right is one of {:?}",
                self.possible
            ));
        }
        self.possible = vec![(stored.clone(), Vec::new())];
        Ok(())
    }

    /// Adds what comes about if some of the unanswered requests happen now.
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

/// Something an administrator could ask for, sensible or not.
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
    fn what_was_answered_is_stored() {
        let mut rights = Rights::default();
        let number = rights.begin(ANN);
        rights.end(number, &done()).unwrap();
        assert!(rights.clone().settle(&Auth::default()).is_err());
        rights.settle(&with_ann()).unwrap();
        let number = rights.begin(ANN);
        assert!(rights.clone().end(number, &done()).is_err(), "it is there already");
        rights.end(number, &Err(ApiError::UserExists)).unwrap();
    }

    #[test]
    fn what_was_not_may_be_and_happens_once() {
        let mut rights = Rights::default();
        let first = rights.begin(ANN);
        rights.end(first, &Err(ApiError::Timeout)).unwrap();
        rights.clone().settle(&Auth::default()).unwrap();
        rights.clone().settle(&with_ann()).unwrap();
        let second = rights.begin(AuthRequest::UserDelete("ann"));
        // It had happened in between.
        rights.end(second, &done()).unwrap();
        assert!(rights.settle(&with_ann()).is_err(), "it happens a second time");
    }
}
