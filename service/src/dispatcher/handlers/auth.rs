//! Handlers of the Auth service.
//!
//! Most Auth requests are proposed like writes. Requests that contain a password first need bcrypt, which
//! takes about 100 ms and must not block the event loop. The dispatcher queues a [`PasswordJob`] for them.
//! The event loop takes it with [`Dispatcher::poll_password`], runs it on another thread, and returns the
//! result to [`Dispatcher::on_password`].
//!
//! Applied changes are *published* when they become visible to readers, as a new version of the store.

use std::sync::Arc;
use std::time::Instant;

use engine::auth::AuthResponse;
use engine::error::ApiError;
use engine::replica::view::ReadStore;
use engine::replica::{CallId, Fatal, ReadStart, Replica};
use engine::request::Write;
use net::grpc::Code;

use crate::api::RpcError;
use crate::api::auth::{self, OwnedAuthRequest};
use crate::api::route::Method;
use crate::dispatcher::authn::Caller;
use crate::dispatcher::dispatch::HandlerResult;
use crate::dispatcher::{CallContext, CallKey, CallState, Dispatcher, PendingCall};
use crate::jwt::{Jwt, SignError};
use crate::slot_key::Key;

/// Maximum password length in bytes. bcrypt ignores any further bytes, and Go's implementation rejects longer
/// passwords.
const PASSWORD_LEN_MAX: usize = 72;

/// Maximum number of queued and running password jobs, which amounts to minutes of work for one CPU. Further
/// requests fail with [`ApiError::TooManyRequests`].
const PASSWORD_JOBS_MAX: usize = 4096;

/// A password that must be hashed or verified outside the event loop.
#[derive(Debug)]
pub struct PasswordJob {
    id: Key,
    password: Vec<u8>,
    /// The hash to verify the password against, or `None` if the password is to be hashed.
    hash: Option<Vec<u8>>,
    /// The JWT to sign if the password is correct. `None` if simple tokens are used.
    token: Option<UnsignedJwt>,
}

/// The claims of a JWT that has not been signed yet, and the key to sign it with.
#[derive(Debug)]
struct UnsignedJwt {
    jwt: Arc<Jwt>,
    user: String,
    revision: u64,
    unix_seconds: u64,
}

/// The result of a [`PasswordJob`], to be passed to [`Dispatcher::on_password`].
#[derive(Debug)]
pub struct PasswordResult {
    id: Key,
    outcome: PasswordOutcome,
}

#[derive(Debug)]
enum PasswordOutcome {
    /// The hash of a new password or, if a password was verified, the random letters for a simple token.
    HashOrToken(Vec<u8>),
    /// The password is correct. Holds the signed JWT, or the reason why there is none.
    Jwt(Result<String, SignError>),
    /// The password does not match the hash.
    Mismatch,
}

impl PasswordJob {
    /// Hashes or verifies the password. This blocks for as long as bcrypt takes.
    ///
    /// `cost` is `--bcrypt-cost`. `random` must be unpredictable: it becomes the salt of a new hash or the
    /// random part of a simple token.
    ///
    /// # Panics
    ///
    /// Panics if a password is to be hashed and `cost` is outside bcrypt's range of 4 to 31.
    pub fn run(self, cost: u32, random: [u8; 16]) -> PasswordResult {
        let PasswordJob { id, password, hash, token } = self;
        let outcome = match hash {
            None => {
                let hash = bcrypt::hash_with_salt(password, cost, random)
                    .expect("the bcrypt cost is between 4 and 31");
                PasswordOutcome::HashOrToken(hash.format_for_version(bcrypt::Version::TwoA).into_bytes())
            }
            Some(hash) => {
                let hash = String::from_utf8(hash).unwrap_or_default();
                match (bcrypt::verify(password, &hash).unwrap_or(false), token) {
                    (false, _) => PasswordOutcome::Mismatch,
                    (true, None) => PasswordOutcome::HashOrToken(random.map(letter).to_vec()),
                    (true, Some(UnsignedJwt { jwt, user, revision, unix_seconds })) => {
                        PasswordOutcome::Jwt(jwt.sign(&user, revision, unix_seconds))
                    }
                }
            }
        };
        PasswordResult { id, outcome }
    }
}

fn letter(random: u8) -> u8 {
    b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ"[usize::from(random) % 52]
}

impl Dispatcher {
    /// Handles a request of the Auth service.
    pub(in crate::dispatcher) fn dispatch_auth(
        &mut self,
        context: &CallContext,
        method: Method,
        message: &[u8],
        replica: &mut Replica,
    ) -> HandlerResult {
        let CallContext { now, call_key, .. } = *context;
        let request = match auth::decode(method, message) {
            Ok(request) => request,
            Err(error) => return error.into(),
        };
        match &request.password {
            // The member proposes the request in its own name, so that every member applies the entry in the
            // same way, whichever version it presents.
            None if method == Method::AuthStatus && self.config.etcd_version.has_public_auth_status() => {
                let context = CallContext { now, call_key, caller: Caller::Member };
                self.propose(&context, &Write::Auth(request.request()), message.len(), replica)
            }
            None => self.propose(context, &Write::Auth(request.request()), message.len(), replica),
            Some(password) if password.len() > PASSWORD_LEN_MAX && method != Method::Authenticate => {
                let text = "bcrypt: password length exceeds 72 bytes";
                HandlerResult::Error(RpcError { code: Code::Unknown, message: text.into() })
            }
            // Wait for a read index, so that the password is checked against the latest hash.
            Some(_) if method == Method::Authenticate => {
                match self.begin_read_index(now, call_key, method, message, replica) {
                    ReadStart::Ready => self.verify_password(now, call_key, message, replica),
                    ReadStart::Waiting => HandlerResult::Pending,
                }
            }
            Some(password) => {
                // Hashing is expensive, so reject unauthorized callers now instead of when the request is
                // applied.
                if let Err(error) = replica.auth().check_admin(context.caller.principal()) {
                    return error.into();
                }
                let password = password.clone();
                self.queue_password_job(call_key, request, |id| PasswordJob {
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
    pub(in crate::dispatcher) fn verify_password(
        &mut self,
        now: Instant,
        call_key: CallKey,
        message: &[u8],
        replica: &Replica,
    ) -> HandlerResult {
        let request = auth::decode(Method::Authenticate, message)
            .expect("the request was decoded successfully when it arrived");
        let hash = match replica.auth().password_hash(request.login_name()) {
            Ok(hash) => hash.to_vec(),
            Err(error) => return error.into(),
        };
        let password = request.password.as_ref().expect("an Authenticate request always has a password");
        // The job may outlive its call and is then charged to no client, so it keeps only what bcrypt reads.
        let password = password[..password.len().min(PASSWORD_LEN_MAX)].to_vec();
        let token = self.jwt_checker.as_ref().map(|checker| UnsignedJwt {
            jwt: Arc::clone(checker.jwt()),
            user: request.login_name().to_owned(),
            revision: replica.auth().revision,
            unix_seconds: self.config.clock.unix_seconds(now),
        });
        let request = request.with_hash(&hash);
        self.queue_password_job(call_key, request, |id| PasswordJob { id, password, hash: Some(hash), token })
    }

    fn queue_password_job(
        &mut self,
        call_key: CallKey,
        request: OwnedAuthRequest,
        job: impl FnOnce(Key) -> PasswordJob,
    ) -> HandlerResult {
        if self.password_jobs_pending >= PASSWORD_JOBS_MAX {
            return ApiError::TooManyRequests.into();
        }
        self.password_jobs_pending += 1;
        self.calls.insert(call_key, CallState::Password(Box::new(request)));
        let id = self.pending.insert(PendingCall::Password(call_key));
        self.password_jobs.push_back(job(id));
        HandlerResult::Pending
    }

    /// Returns whether the call that queued `job` is still open. If it is not, the job is forgotten, and the
    /// caller should drop it without running it.
    pub fn is_password_job_needed(&mut self, job: &PasswordJob) -> bool {
        let Some(&PendingCall::Password(call_key)) = self.pending.get(job.id) else { return false };
        let is_needed = self.calls.get(call_key).is_some();
        if !is_needed {
            self.pending.remove(job.id);
            self.password_jobs_pending -= 1;
        }
        is_needed
    }

    /// Returns the next password job to run. Pass its result to [`Dispatcher::on_password`].
    pub fn poll_password(&mut self) -> Option<PasswordJob> {
        self.password_jobs.pop_front()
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
        finished: PasswordResult,
        replica: &mut Replica,
    ) -> Result<(), Fatal> {
        let Some(PendingCall::Password(call_key)) = self.pending.remove(finished.id) else {
            return Ok(());
        };
        self.password_jobs_pending -= 1;
        let Some(CallState::Password(request)) = self.calls.take(call_key) else { return Ok(()) };
        let authenticated = self.reauthenticate_call(now, call_key, request.method, replica);
        self.with_call(call_key, |dispatcher, server| {
            let result = match (finished.outcome, authenticated) {
                (_, Err(error)) => error.into(),
                (PasswordOutcome::Mismatch | PasswordOutcome::Jwt(Err(SignError::Disabled)), _) => {
                    ApiError::AuthFailed.into()
                }
                (PasswordOutcome::Jwt(Ok(token)), _) => {
                    let header = Dispatcher::header_ids(replica).at(replica.store().published_revision());
                    HandlerResult::Message(auth::encode_response(
                        header,
                        &AuthResponse::Token(token, request.login_name().to_owned()),
                    ))
                }
                (PasswordOutcome::Jwt(Err(error)), _) => {
                    HandlerResult::Error(RpcError { code: Code::Unknown, message: error.to_string().into() })
                }
                (PasswordOutcome::HashOrToken(text), Ok(caller)) => {
                    let context = CallContext { now, call_key, caller };
                    let request = request.with_password_result(text);
                    dispatcher.propose(&context, &Write::Auth(request.request()), 0, replica)
                }
            };
            dispatcher.respond(call_key, result, server, replica)
        })
    }

    /// Holds a request whose token this member does not know yet, and dispatches it again after a read index.
    /// If the member is already up to date, the token is invalid.
    pub(in crate::dispatcher) fn wait_for_token(
        &mut self,
        now: Instant,
        call_key: CallKey,
        method: Method,
        message: &[u8],
        store: &mut impl ReadStore,
    ) -> HandlerResult {
        let key = self.pending.insert(PendingCall::Retry { call_key, method, from_start: true });
        if store.read_index(now, CallId(key.to_u64())) == ReadStart::Ready {
            self.pending.remove(key);
            return ApiError::InvalidAuthToken.into();
        }
        self.hold_message(call_key, message);
        HandlerResult::Pending
    }
}
