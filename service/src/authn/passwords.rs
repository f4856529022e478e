//! Hashing and verification of passwords, and the queue of the requests that need it.
//!
//! bcrypt takes about 100 ms and must not block the event loop. A request with a password therefore becomes a
//! [`PasswordJob`], which the event loop runs on another thread.

use std::sync::Arc;

use storage::seeded;

use crate::ids::{CallKey, ClientId};
use crate::jwt::{Jwt, SignError};
use crate::limits::fair_queue::FairQueue;
use crate::password_id::PasswordId;

/// Maximum password length in bytes. bcrypt ignores any further bytes, and Go's implementation rejects longer
/// passwords.
pub(crate) const PASSWORD_LEN_MAX: usize = 72;

/// Maximum number of queued password jobs, which amounts to minutes of work for one CPU. Beyond
/// it, the client with the most jobs loses its newest one.
const PASSWORD_JOBS_MAX: usize = 4096;

/// A password that must be hashed or verified.
#[derive(Debug)]
pub struct PasswordWork {
    pub password: Vec<u8>,
    /// The hash to verify the password against, or `None` if the password is to be hashed.
    pub hash: Option<Vec<u8>>,
    /// The JWT to sign if the password is correct. `None` if simple tokens are used.
    pub token: Option<UnsignedJwt>,
}

/// The claims of a JWT that has not been signed yet, and the key to sign it with.
#[derive(Debug)]
pub struct UnsignedJwt {
    pub jwt: Arc<Jwt>,
    pub user: String,
    pub revision: u64,
    pub unix_seconds: u64,
}

/// The hashing or verification of one call's password, which must run outside the event loop.
#[derive(Debug)]
pub struct PasswordJob {
    call_key: CallKey,
    work: PasswordWork,
}

/// The result of a [`PasswordJob`], to be passed to
/// [`Dispatcher::on_password`](crate::Dispatcher::on_password).
#[derive(Debug)]
pub struct PasswordResult {
    pub(crate) call_key: CallKey,
    pub(crate) outcome: PasswordOutcome,
}

/// The result of a [`PasswordJob`].
#[derive(Debug)]
pub enum PasswordOutcome {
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
        let PasswordJob { call_key, work: PasswordWork { password, hash, token } } = self;
        let outcome = match hash {
            None => {
                let hash = bcrypt::hash_with_salt(password, cost, random)
                    .expect("the bcrypt cost is between 4 and 31");
                PasswordOutcome::HashOrToken(hash.format_for_version(bcrypt::Version::TwoA).into_bytes())
            }
            Some(hash) => {
                let id = PasswordId::of_hash(&hash);
                let hash = String::from_utf8(hash).unwrap_or_default();
                match (bcrypt::verify(password, &hash).unwrap_or(false), token) {
                    (false, _) => PasswordOutcome::Mismatch,
                    (true, None) => PasswordOutcome::HashOrToken(random.map(letter).to_vec()),
                    (true, Some(UnsignedJwt { jwt, user, revision, unix_seconds })) => {
                        PasswordOutcome::Jwt(jwt.sign(&user, id, revision, unix_seconds))
                    }
                }
            }
        };
        PasswordResult { call_key, outcome }
    }
}

fn letter(random: u8) -> u8 {
    b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ"[usize::from(random) % 52]
}

/// The password jobs that the event loop has not taken yet. The clients take turns.
#[derive(Debug, Default)]
pub(crate) struct PasswordQueue {
    /// Some of the jobs may belong to calls that have ended.
    jobs: FairQueue<PasswordJob>,
    /// The calls whose jobs were removed because the queue was full.
    displaced: Vec<CallKey>,
}

impl PasswordQueue {
    /// Queues the work of a call. If the queue is full, that displaces this call or another one.
    pub(crate) fn push(&mut self, mut client: ClientId, call_key: CallKey, work: PasswordWork) {
        assert!(work.password.len() <= PASSWORD_LEN_MAX, "a job keeps {} bytes", work.password.len());
        seeded!(FifoQueues, client = ClientId::Unknown);
        self.jobs.push(client, PasswordJob { call_key, work });
        if self.jobs.len() > PASSWORD_JOBS_MAX {
            self.displaced.extend(self.jobs.remove_from_longest().map(|job| job.call_key));
        }
    }

    /// Returns the next call that must fail because it was displaced.
    pub(crate) fn poll_displaced(&mut self) -> Option<CallKey> {
        self.displaced.pop()
    }

    /// Returns whether no job is queued.
    pub(crate) fn is_empty(&self) -> bool {
        self.jobs.is_empty()
    }

    /// Returns the next job of a call for which `is_open` is true, and discards the jobs before it.
    pub(crate) fn pop(&mut self, is_open: impl Fn(CallKey) -> bool) -> Option<PasswordJob> {
        std::iter::from_fn(|| self.jobs.pop()).find(|job| is_open(job.call_key))
    }
}
