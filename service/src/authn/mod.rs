//! Authentication: determines which user is making a call.
//!
//! When authentication is enabled, a call identifies its user with a token or with the client certificate of
//! its connection. A token takes precedence. The result is a [`Caller`], which is passed to the
//! handler, and `authorize` decides what that user may do.
//!
//! A simple token contains the index of the Raft entry that created it. If this member has not applied that
//! entry yet, the call waits for a read index, after which every token that existed when the call arrived is
//! known. A call whose JWT names a password that this member may not have applied yet waits in the same way.

mod authorize;
pub(crate) mod passwords;

use std::sync::Arc;
use std::time::Instant;

use engine::auth::{Principal, TokenLookup};
use engine::error::ApiError;
use engine::replica::view::ReadStore;
use net::grpc::Metadata;

use crate::config::Config;
use crate::ids::ClientId;
use crate::jwt::JwtVerifier;
use crate::password_id::PasswordId;
use crate::route::Method;

/// The credentials that a call presents.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Credentials {
    pub token: Option<String>,
    /// Common name in the client certificate of the call's connection.
    pub common_name: Option<Arc<str>>,
    /// Whether the member itself makes the call. Nothing that a client sends can set this.
    is_member: bool,
    /// Whether a frontend thread has found the token to be invalid, so that the replica thread need not
    /// verify it.
    is_rejected: bool,
}

/// The authenticated user of a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Caller {
    /// The call has no credentials, or it needs none.
    Anonymous,
    /// The user's name, and the auth revision at which the user was authenticated.
    User(String, u64),
    /// The member itself, which has all permissions.
    Member,
}

impl Caller {
    /// Returns the client to which the caller's requests are charged. `otherwise` is that of a caller that is
    /// not a user.
    #[inline]
    pub fn client(&self, otherwise: ClientId) -> ClientId {
        self.user_name().map_or(otherwise, ClientId::named)
    }

    /// Returns the name of the user, if the caller is one.
    pub fn user_name(&self) -> Option<&str> {
        match self {
            Caller::User(name, _) => Some(name),
            Caller::Anonymous | Caller::Member => None,
        }
    }

    /// Returns the caller in the form that the engine's permission checks take.
    pub fn principal(&self) -> Principal<'_> {
        match self {
            Caller::Anonymous => Principal::Anonymous,
            Caller::User(name, revision) => Principal::User(name, *revision),
            Caller::Member => Principal::Member,
        }
    }
}

/// The outcome of authenticating a call whose credentials were not rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum AuthnResult {
    /// The caller has been determined (it may be anonymous), or the call needs no authentication.
    Resolved(Caller),
    /// The token may have been issued by an entry that this member has not applied yet. The call must wait
    /// for a read index and try again.
    NeedsReadIndex,
}

/// The outcome of [`Dispatcher::check_root`](crate::Dispatcher::check_root) for credentials that were not
/// rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RootCheck {
    /// The caller has the root role, or authentication is disabled.
    Allowed,
    /// The token may have been issued by an entry that this member has not applied yet. The check must be
    /// repeated after a linearizable read.
    NeedsReadIndex,
}

/// The user of a forwarded call.
#[derive(Debug)]
pub(crate) struct Identity {
    /// The replica thread needs these to authenticate the call again after it has waited.
    pub credentials: Credentials,
    /// The result of authenticating the call on the frontend thread, and the auth revision that was used. It
    /// is `None` if that thread could not accept the credentials, in which case the replica thread decides.
    pub authenticated: Option<(Caller, u64)>,
}

impl Credentials {
    /// Extracts the credentials of a call. `is_member` and `common_name` describe the call's connection.
    #[inline]
    pub(crate) fn from_call(
        is_member: bool,
        common_name: Option<&Arc<str>>,
        metadata: &Metadata,
    ) -> Credentials {
        let token = metadata.auth_token().map(|token| String::from_utf8_lossy(token).into_owned());
        // A call that came through a gateway carries the gateway's certificate, not that of its user.
        Credentials {
            token,
            common_name: common_name.filter(|_| !metadata.from_gateway()).cloned(),
            is_member,
            is_rejected: false,
        }
    }

    /// Returns the credentials of a request outside gRPC.
    pub(crate) fn from_parts(token: Option<&[u8]>, common_name: Option<&str>) -> Credentials {
        Credentials {
            token: token.map(|token| String::from_utf8_lossy(token).into_owned()),
            common_name: common_name.map(Arc::from),
            is_member: false,
            is_rejected: false,
        }
    }

    /// Records that the token is invalid.
    pub(crate) fn set_rejected(&mut self) {
        assert!(!self.is_member, "the member itself has no token that could be invalid");
        self.is_rejected = true;
    }

    /// Returns whether the member itself makes the call.
    pub(crate) fn is_member(&self) -> bool {
        self.is_member
    }

    /// Returns the bytes that a copy of the credentials holds on the heap.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.token.as_deref().into_iter().chain(self.common_name.as_deref()).map(str::len).sum()
    }
}

/// The users and simple tokens against which credentials are checked. Every [`ReadStore`] has them.
pub(crate) trait Users {
    /// Returns the auth revision, or `None` if authentication is disabled.
    fn auth_revision(&self) -> Option<u64>;

    /// Looks up a simple token; see [`ReadStore::lookup_token`].
    fn find_token(&self, now: Instant, token: &str) -> Result<TokenLookup, ApiError>;

    /// Returns the ID of the password of the user `name`, or `None` if there is no such user.
    fn password_id(&self, name: &str) -> Option<PasswordId>;
}

impl<S: ReadStore> Users for S {
    fn auth_revision(&self) -> Option<u64> {
        let auth = self.auth();
        auth.enabled.then_some(auth.revision)
    }

    fn find_token(&self, now: Instant, token: &str) -> Result<TokenLookup, ApiError> {
        self.lookup_token(now, token)
    }

    fn password_id(&self, name: &str) -> Option<PasswordId> {
        PasswordId::of_user(self.auth(), name)
    }
}

/// Turns the credentials of the calls of one thread into callers.
#[derive(Debug)]
pub(crate) struct Authenticator {
    /// Verifies tokens if JWTs are enabled.
    verifier: Option<JwtVerifier>,
}

impl Authenticator {
    /// Creates an authenticator for the kind of token that `config` selects.
    pub(crate) fn new(config: &Config) -> Authenticator {
        Authenticator { verifier: config.jwt.clone().map(JwtVerifier::new) }
    }

    /// Returns the units of work that verifying tokens has taken since the previous call.
    #[inline]
    pub(crate) fn take_work(&mut self) -> u32 {
        self.verifier.as_mut().map_or(0, JwtVerifier::take_work)
    }

    /// Authenticates a new call of `method`. The caller is anonymous if the call needs no authentication.
    ///
    /// # Errors
    ///
    /// Returns [`ApiError::InvalidAuthToken`] if the call has a token that is not valid.
    #[inline]
    pub(crate) fn authenticate(
        &mut self,
        now: Instant,
        method: Method,
        credentials: &Credentials,
        config: &Config,
        users: &impl Users,
    ) -> Result<AuthnResult, ApiError> {
        // Clients send their old token when they request a new one, so `Authenticate` must ignore it. Health
        // checks need no credentials.
        let needs_auth = method != Method::Authenticate && !method.is_health_check();
        let revision = match users.auth_revision() {
            _ if credentials.is_member => return Ok(AuthnResult::Resolved(Caller::Member)),
            Some(revision) if needs_auth => revision,
            _ => return Ok(AuthnResult::Resolved(Caller::Anonymous)),
        };
        debug_assert!(
            credentials.token.is_some() || !credentials.is_rejected,
            "a missing token was rejected"
        );
        let name = match (&credentials.token, &mut self.verifier) {
            (None, _) => credentials.common_name.as_deref().map(str::to_owned),
            (Some(_), _) if credentials.is_rejected => return Err(ApiError::InvalidAuthToken),
            (Some(token), Some(verifier)) => {
                let claims = verifier.verify(token, config.clock.unix_seconds(now));
                let claims = claims.ok_or(ApiError::InvalidAuthToken)?;
                return match claims.matches_password(revision, || users.password_id(&claims.username)) {
                    true => Ok(AuthnResult::Resolved(Caller::User(claims.username.clone(), claims.revision))),
                    false if claims.revision > revision => Ok(AuthnResult::NeedsReadIndex),
                    false => Err(ApiError::InvalidAuthToken),
                };
            }
            (Some(token), None) => match users.find_token(now, token)? {
                TokenLookup::User(name) => Some(name),
                TokenLookup::NotYetApplied => return Ok(AuthnResult::NeedsReadIndex),
            },
        };
        Ok(AuthnResult::Resolved(name.map_or(Caller::Anonymous, |name| Caller::User(name, revision))))
    }

    /// Authenticates a call again after it has waited, or for a further message of its request stream,
    /// because its token may have been revoked since.
    ///
    /// # Errors
    ///
    /// Returns [`ApiError::InvalidAuthToken`] if the token is not valid. That includes an unknown token,
    /// because every token that existed when the call arrived is known by now.
    pub(crate) fn reauthenticate(
        &mut self,
        now: Instant,
        method: Method,
        credentials: &Credentials,
        config: &Config,
        users: &impl Users,
    ) -> Result<Caller, ApiError> {
        match self.authenticate(now, method, credentials, config, users)? {
            AuthnResult::Resolved(caller) => Ok(caller),
            AuthnResult::NeedsReadIndex => Err(ApiError::InvalidAuthToken),
        }
    }

    /// Authenticates a call as far as this thread can without waiting or failing it. `users` is `None` while
    /// the store is being replaced.
    #[inline]
    pub(crate) fn identify(
        &mut self,
        now: Instant,
        method: Method,
        mut credentials: Credentials,
        config: &Config,
        users: Option<&impl Users>,
    ) -> Identity {
        let authenticated = users.and_then(|users| {
            let revision = users.auth_revision()?;
            match self.authenticate(now, method, &credentials, config, users) {
                Ok(AuthnResult::Resolved(caller)) => return Some((caller, revision)),
                Err(_) if config.jwt.is_some() => credentials.set_rejected(),
                Ok(AuthnResult::NeedsReadIndex) | Err(_) => {}
            }
            None
        });
        Identity { credentials, authenticated }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::jwt::Jwt;
    use crate::testing;

    /// A member at this auth revision, which knows the token of `ann` and has not applied the token `new`.
    struct FakeUsers(Option<u64>);

    impl Users for FakeUsers {
        fn auth_revision(&self) -> Option<u64> {
            self.0
        }

        fn find_token(&self, _: Instant, token: &str) -> Result<TokenLookup, ApiError> {
            match token {
                "ann" => Ok(TokenLookup::User("ann".into())),
                "new" => Ok(TokenLookup::NotYetApplied),
                _ => Err(ApiError::InvalidAuthToken),
            }
        }

        fn password_id(&self, name: &str) -> Option<PasswordId> {
            (name == "ann").then(|| PasswordId::of_hash(b"hash"))
        }
    }

    fn user(name: &str, revision: u64) -> Result<AuthnResult, ApiError> {
        Ok(AuthnResult::Resolved(Caller::User(name.into(), revision)))
    }

    #[test]
    fn token_takes_precedence_over_the_certificate_and_both_count_only_where_they_are_needed() {
        let (now, anonymous) = (Instant::now(), Ok(AuthnResult::Resolved(Caller::Anonymous)));
        let config = testing::config(now);
        let check = |revision, method, token: Option<&str>, name| {
            let credentials = Credentials::from_parts(token.map(str::as_bytes), name);
            Authenticator::new(&config).authenticate(now, method, &credentials, &config, &FakeUsers(revision))
        };
        assert_eq!(check(Some(4), Method::Status, Some("ann"), Some("bob")), user("ann", 4));
        assert_eq!(check(Some(4), Method::Status, None, Some("bob")), user("bob", 4));
        assert_eq!(check(Some(4), Method::Status, Some("old"), Some("bob")), Err(ApiError::InvalidAuthToken));
        assert_eq!(check(Some(4), Method::Status, None, None), anonymous);
        assert_eq!(check(Some(4), Method::Authenticate, Some("old"), None), anonymous);
        assert_eq!(check(None, Method::Status, Some("old"), Some("bob")), anonymous);
    }

    #[test]
    fn unknown_token_is_invalid_only_after_the_call_has_waited() {
        let (now, users, credentials) =
            (Instant::now(), FakeUsers(Some(4)), Credentials::from_parts(Some(b"new"), None));
        let config = testing::config(now);
        let mut authn = Authenticator::new(&config);
        let first = authn.authenticate(now, Method::Status, &credentials, &config, &users);
        let second = authn.reauthenticate(now, Method::Status, &credentials, &config, &users);
        assert_eq!((first, second), (Ok(AuthnResult::NeedsReadIndex), Err(ApiError::InvalidAuthToken)));
    }

    #[test]
    fn jwt_for_another_password_is_invalid_unless_the_member_may_be_behind() {
        let (now, users) = (Instant::now(), FakeUsers(Some(4)));
        let jwt = Arc::new(Jwt::open("sign-method=HS256,priv-key=x", |_| Ok(b"secret".to_vec())).unwrap());
        let config = Config { jwt: Some(Arc::clone(&jwt)), ..testing::config(now) };
        let check = |name, hash: &[u8], revision| {
            let token = jwt.sign(name, PasswordId::of_hash(hash), revision, 1_800_000_000).unwrap();
            let credentials = Credentials::from_parts(Some(token.as_bytes()), None);
            Authenticator::new(&config).authenticate(now, Method::Status, &credentials, &config, &users)
        };
        for revision in [3, 4, 5] {
            assert_eq!(check("ann", b"hash", revision), user("ann", revision));
            let refusal =
                if revision > 4 { Ok(AuthnResult::NeedsReadIndex) } else { Err(ApiError::InvalidAuthToken) };
            assert_eq!(check("deleted", b"hash", revision), refusal);
            // At the token's own auth revision, another hash is that of the same password on another member.
            let expected = if revision == 4 { user("ann", 4) } else { refusal };
            assert_eq!(check("ann", b"other", revision), expected);
        }
    }

    #[test]
    fn token_that_another_thread_has_rejected_is_not_verified_again() {
        let (now, users) = (Instant::now(), FakeUsers(Some(4)));
        let jwt = Arc::new(Jwt::open("sign-method=HS256,priv-key=x", |_| Ok(b"secret".to_vec())).unwrap());
        let token = jwt.sign("ann", PasswordId::of_hash(b"hash"), 3, 1_800_000_000).unwrap();
        let config = Config { jwt: Some(jwt), ..testing::config(now) };
        let mut credentials = Credentials::from_parts(Some(token.as_bytes()), None);
        let check = |credentials: &Credentials| {
            let mut authn = Authenticator::new(&config);
            (authn.authenticate(now, Method::Status, credentials, &config, &users), authn.take_work() > 0)
        };
        assert_eq!(check(&credentials), (user("ann", 3), true));
        credentials.set_rejected();
        assert_eq!(check(&credentials), (Err(ApiError::InvalidAuthToken), false));
    }
}
