//! Handlers of the Auth service.
//!
//! Most Auth requests are proposed like writes. Requests that contain a password first need bcrypt, which
//! takes about 100 ms and must not block the event loop. The dispatcher queues a [`PasswordJob`] for them.
//! The event loop takes it with [`Dispatcher::poll_password`], runs it on another thread, and returns the
//! result to [`Dispatcher::on_password`].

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

/// Maximum password length in bytes. bcrypt ignores any further bytes, and Go's implementation rejects longer
/// passwords.
const PASSWORD_LEN_MAX: usize = 72;

/// Maximum number of queued and running password jobs, which amounts to minutes of work for one CPU. Further
/// requests fail with [`ApiError::TooManyRequests`].
const PASSWORDS_WAITING_MAX: usize = 4096;

/// A password that must be hashed or verified outside the event loop.
#[derive(Debug)]
pub struct PasswordWork {
    id: Key,
    password: String,
    /// The hash to verify the password against, or `None` if the password is to be hashed.
    hash: Option<Vec<u8>>,
    /// The JWT to sign if the password is correct. `None` if simple tokens are used.
    token: Option<Unsigned>,
}

/// The claims of a JWT that has not been signed yet, and the key to sign it with.
#[derive(Debug)]
struct Unsigned {
    jwt: Arc<Jwt>,
    user: String,
    revision: u64,
    unix_seconds: u64,
}

/// The result of a [`PasswordJob`], to be passed to [`Dispatcher::on_password`].
#[derive(Debug)]
pub struct PasswordDone {
    id: Key,
    outcome: Outcome,
}

#[derive(Debug)]
enum Outcome {
    /// The hash of a new password or, if a password was verified, the random letters for a simple token.
    Text(Vec<u8>),
    /// The password is correct. Holds the signed JWT, or `None` if only a verification key is configured.
    Signed(Option<String>),
    /// The password does not match the hash.
    Wrong,
}

impl PasswordWork {
    /// Hashes or verifies the password. This blocks for as long as bcrypt takes.
    ///
    /// `cost` is `--bcrypt-cost`. `random` must be unpredictable: it becomes the salt of a new hash or the
    /// random part of a simple token.
    ///
    /// # Panics
    ///
    /// Panics if a password is to be hashed and `cost` is outside bcrypt's range of 4 to 31.
    pub fn run(self, cost: u32, random: [u8; 16]) -> PasswordDone {
        let PasswordWork { id, password, hash, token } = self;
        let outcome = match hash {
            None => {
                let hash = bcrypt::hash_with_salt(password, cost, random)
                    .expect("the bcrypt cost is between 4 and 31");
                Outcome::Text(hash.format_for_version(bcrypt::Version::TwoA).into_bytes())
            }
            Some(hash) => {
                let hash = String::from_utf8(hash).unwrap_or_default();
                match (bcrypt::verify(password, &hash).unwrap_or(false), token) {
                    (false, _) => Outcome::Wrong,
                    (true, None) => Outcome::Text(random.map(letter).to_vec()),
                    (true, Some(Unsigned { jwt, user, revision, unix_seconds })) => {
                        let token = jwt.sign(&user, revision, unix_seconds);
                        Outcome::Signed(
                            token.map(|token| token.expect("the signing key has signed a token before")),
                        )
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
    /// Handles a request of the Auth service.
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
            // Wait for a read index, so that the password is checked against the latest hash.
            Some(_) if method == Method::Authenticate => {
                match self.confirm(now, place, method, message, replica) {
                    ReadStart::Ready => self.authenticate(now, place, message, replica),
                    ReadStart::Waiting => Served::Later,
                }
            }
            Some(password) => {
                // Hashing is expensive, so reject unauthorized callers now instead of when the request is
                // applied.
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

    /// Queues the verification of the password in an `Authenticate` request whose read index has been
    /// reached.
    pub(in crate::service) fn authenticate(
        &mut self,
        now: Instant,
        place: Place,
        message: &[u8],
        replica: &Replica,
    ) -> Served {
        let asked = auth::decode(Method::Authenticate, message)
            .expect("the request was decoded successfully when it arrived");
        let hash = match replica.auth().password_of(&asked.name) {
            Ok(hash) => hash.to_vec(),
            Err(error) => return error.into(),
        };
        let password = asked.password.clone().expect("an Authenticate request always has a password");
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

    /// Returns whether the call that queued `job` is still open. If it is not, the job is forgotten, and the
    /// caller should drop it without running it.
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

    /// Returns the next password job to run. Pass its result to [`Dispatcher::on_password`].
    pub fn poll_password(&mut self) -> Option<PasswordWork> {
        self.passwords.pop_front()
    }

    /// Continues the call that was waiting for a password job: responds with a JWT or an error, or proposes
    /// the request.
    ///
    /// # Errors
    ///
    /// Propagates a [`Fatal`] error from sending the response.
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

    /// Holds a request whose token this member does not know yet, and dispatches it again after a read index.
    /// If the member is already up to date, the token is invalid.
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
