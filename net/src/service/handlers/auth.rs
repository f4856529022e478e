//! The Auth service. Hashing a password takes a tenth of a second, so the driver does it elsewhere: [`Front::poll_password`].

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use engine::auth::AuthAnswer;
use engine::error::{ApiError, Code};
use engine::replica::{CallId, Fatal, ReadStart, Replica};
use engine::request::Write;

use crate::api::Refusal;
use crate::api::auth::{self, Asked};
use crate::api::route::Method;
use crate::jwt::Jwt;
use crate::service::dispatch::Served;
use crate::service::{Front, Place, Waiting};
use crate::slot_key::Key;

const VERIFY_ONLY: &str = "auth: token signing attempted with verify-only key";

/// Longest password that bcrypt takes all of; Go's refuses longer ones.
const PASSWORD_LEN_MAX: usize = 72;

/// Passwords that may wait to be worked on: minutes, on one processor. Whoever comes then is told to come later.
const PASSWORDS_WAITING_MAX: usize = 4096;

/// A password to be hashed, or compared with a hash.
#[derive(Debug)]
pub struct PasswordWork {
    id: Key,
    password: String,
    /// What it must fit.
    hash: Option<Vec<u8>>,
    /// What signs the token then, if one is to be signed.
    token: Option<Unsigned>,
}

/// A token to be.
#[derive(Debug)]
struct Unsigned {
    jwt: Arc<Jwt>,
    user: String,
    revision: u64,
    unix_seconds: u64,
}

/// What came of it.
#[derive(Debug)]
pub struct PasswordDone {
    id: Key,
    outcome: Outcome,
}

#[derive(Debug)]
enum Outcome {
    /// It has this hash; or it fits, and these letters may become a token.
    Text(Vec<u8>),
    /// It fits, and this is the token, if there is a key to sign one.
    Signed(Option<String>),
    /// It does not fit.
    Wrong,
}

impl PasswordWork {
    /// Does it, with some random bytes. `cost` is `--bcrypt-cost`.
    pub fn run(self, cost: u32, random: [u8; 16]) -> PasswordDone {
        let PasswordWork { id, password, hash, token } = self;
        let outcome = match hash {
            None => {
                let hash = bcrypt::hash_with_salt(password, cost, random).expect("the cost is one there is");
                Outcome::Text(hash.format_for_version(bcrypt::Version::TwoA).into_bytes())
            }
            Some(hash) => {
                let hash = String::from_utf8(hash).unwrap_or_default();
                match (bcrypt::verify(password, &hash).unwrap_or(false), token) {
                    (false, _) => Outcome::Wrong,
                    (true, None) => Outcome::Text(random.map(letter).to_vec()),
                    (true, Some(Unsigned { jwt, user, revision, unix_seconds })) => {
                        let token = jwt.sign(&user, revision, unix_seconds);
                        Outcome::Signed(token.map(|token| token.expect("the key signed one before")))
                    }
                }
            }
        };
        PasswordDone { id, outcome }
    }
}

fn letter(random: u8) -> u8 {
    b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ"[usize::from(random) % 52]
}

impl Front {
    /// Serves a request of the service.
    pub(in crate::service) fn serve_auth(
        &mut self,
        now: Instant,
        place: Place,
        method: Method,
        message: &[u8],
        replica: &mut Replica,
    ) -> Served {
        let asked = match auth::decode(method, message) {
            Ok(asked) => asked,
            Err(refusal) => return refusal.into(),
        };
        match &asked.password {
            None => self.propose(now, place, &Write::Auth(asked.request()), message.len(), replica),
            Some(password) if password.len() > PASSWORD_LEN_MAX && method != Method::Authenticate => {
                let text = "bcrypt: password length exceeds 72 bytes";
                Served::Refused(Refusal { code: Code::Unknown, message: text.into() })
            }
            // The password must be the newest there is.
            Some(_) if method == Method::Authenticate => {
                match self.confirm(now, place, method, message, replica) {
                    ReadStart::Ready => self.authenticate(now, place, message, replica),
                    ReadStart::Waiting => Served::Later,
                }
            }
            Some(password) => {
                // Hashing costs so much that nobody may have it done who would be refused afterwards.
                if let Err(error) = replica.auth().check_admin(self.by()) {
                    return error.into();
                }
                let password = password.clone();
                self.work_on_password(place, asked, |id| PasswordWork {
                    id,
                    password,
                    hash: None,
                    token: None,
                })
            }
        }
    }

    /// Has a password compared, once all changes of it are known.
    pub(in crate::service) fn authenticate(
        &mut self,
        now: Instant,
        place: Place,
        message: &[u8],
        replica: &Replica,
    ) -> Served {
        let asked = auth::decode(Method::Authenticate, message).expect("it was decoded before");
        let hash = match replica.auth().password_of(&asked.name) {
            Ok(hash) => hash.to_vec(),
            Err(error) => return error.into(),
        };
        let password = asked.password.clone().expect("it was there before");
        let token = self.signed.as_ref().map(|signed| Unsigned {
            jwt: Arc::clone(signed.jwt()),
            user: asked.name.clone(),
            revision: replica.auth().revision,
            unix_seconds: self.config.clock.unix_seconds(now),
        });
        let asked = asked.with_hash(&hash);
        self.work_on_password(place, asked, |id| PasswordWork { id, password, hash: Some(hash), token })
    }

    fn work_on_password(
        &mut self,
        place: Place,
        asked: Asked,
        work: impl FnOnce(Key) -> PasswordWork,
    ) -> Served {
        if self.passwords_waiting >= PASSWORDS_WAITING_MAX {
            return ApiError::TooManyRequests.into();
        }
        self.passwords_waiting += 1;
        let id = self.waiting.insert(Waiting::Password(place, Box::new(asked)));
        self.passwords.push_back(work(id));
        Served::Later
    }

    /// Whether somebody still waits for it. If not, it need not come back.
    pub fn wants_password(&mut self, work: &PasswordWork) -> bool {
        let Some(Waiting::Password(place, _)) = self.waiting.get_mut(work.id) else { return false };
        let place = *place;
        let is_wanted = self.conns.get_mut(place.conn.0).is_some_and(|conn| conn.server.is_live(place.call));
        if !is_wanted {
            self.waiting.remove(work.id);
            self.passwords_waiting -= 1;
        }
        is_wanted
    }

    /// The next password that is to be worked on; it comes back to [`Front::on_password`].
    pub fn poll_password(&mut self) -> Option<PasswordWork> {
        self.passwords.pop_front()
    }

    /// A password was worked on.
    pub fn on_password(
        &mut self,
        now: Instant,
        done: PasswordDone,
        replica: &mut Replica,
    ) -> Result<(), Fatal> {
        let Some(Waiting::Password(place, asked)) = self.waiting.remove(done.id) else { return Ok(()) };
        self.passwords_waiting -= 1;
        let known = self.identify_again(now, place, asked.method, replica);
        self.with(place, |front, server| {
            let served = match (done.outcome, known) {
                (_, Err(error)) => error.into(),
                (Outcome::Wrong, _) => ApiError::AuthFailed.into(),
                (Outcome::Signed(Some(token)), _) => {
                    let header = Front::origin(replica).at(replica.store().published().1.revision);
                    Served::Message(auth::answer(header, &AuthAnswer::Token(token, asked.name)))
                }
                (Outcome::Signed(None), _) => {
                    Served::Refused(Refusal { code: Code::Unknown, message: VERIFY_ONLY.into() })
                }
                (Outcome::Text(text), Ok(())) => {
                    let asked = asked.with_outcome(text);
                    front.propose(now, place, &Write::Auth(asked.request()), 0, replica)
                }
            };
            front.settle(place, served, server, replica)
        })
    }

    /// A call whose token this member does not know yet: a linearizable read tells.
    pub(in crate::service) fn wait_for_token(
        &mut self,
        now: Instant,
        place: Place,
        method: Method,
        message: &[u8],
        replica: &mut Replica,
    ) -> Served {
        let key = self.waiting.insert(Waiting::Again { place, method, anew: true });
        if replica.read_index(now, CallId(key.to_u64())) == ReadStart::Ready {
            self.waiting.remove(key);
            return ApiError::InvalidAuthToken.into();
        }
        self.held.insert(place.key(), Bytes::copy_from_slice(message));
        Served::Later
    }
}
