//! Authentication: determines which user is making a call.
//!
//! When authentication is enabled, a call identifies its user with a token or with the client certificate of
//! its connection. A token takes precedence. The result is a [`Caller`], which is passed to the
//! handler, and `authz` decides what that user may do.
//!
//! A simple token contains the index of the Raft entry that created it. If this member has not applied that
//! entry yet, the call waits for a read index, after which every token that existed when the call arrived is
//! known.

use std::rc::Rc;
use std::time::Instant;

use engine::auth::Principal;
use engine::error::ApiError;
use engine::replica::TokenLookup;
use engine::replica::view::ReadStore;
use net::grpc::{CallId, Metadata};
use net::tls::names::CertNames;
use net::usage::ClientInfo;

use super::transport::Transport;
use super::{CallKey, ConnId, Dispatcher};
use crate::api::route::Method;

/// The credentials that a call presents.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Credentials {
    token: Option<String>,
    /// Common name in the client certificate of the call's connection.
    common_name: Option<String>,
    /// Whether the member itself makes the call. Nothing that a client sends can set this.
    is_member: bool,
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
    /// Returns the caller in the form that the engine's permission checks take.
    pub fn principal(&self) -> Principal<'_> {
        match self {
            Caller::Anonymous => Principal::Anonymous,
            Caller::User(name, revision) => Principal::User(name, *revision),
            Caller::Member => Principal::Member,
        }
    }
}

/// Passes the user of a connection's newest call on to the usage report and the slow request log.
///
/// The user is determined while the request still borrows the connection's transport, so the call can be labelled
/// only afterwards. Consecutive calls of one user share one copy of the name.
#[derive(Debug, Default)]
pub struct UserLabel {
    /// The name of the connection's latest authenticated user.
    name: Option<Rc<str>>,
    /// Whether the name belongs to a call that has not been labelled yet.
    is_pending: bool,
}

impl UserLabel {
    /// Remembers the caller of the newest call, if it is a user.
    #[inline]
    pub fn prepare(&mut self, caller: &Caller) {
        if let Caller::User(name, _) = caller {
            if self.name.as_deref() != Some(name) {
                self.name = ClientInfo::name(name.as_bytes());
            }
            self.is_pending = true;
        }
    }

    /// Labels the newest call with the user that was passed to [`UserLabel::prepare`] for it, if any.
    #[inline]
    pub fn apply(&mut self, server: &mut Transport, call: CallId) {
        if std::mem::take(&mut self.is_pending)
            && let Some(origin) = server.origin(call)
        {
            origin.user.clone_from(&self.name);
        }
    }
}

/// The outcome of authenticating a call whose credentials were not rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AuthnResult {
    /// The caller has been determined (it may be anonymous), or the call needs no authentication.
    Resolved(Caller),
    /// The token may have been issued by an entry that this member has not applied yet. The call must wait
    /// for a read index and try again.
    NeedsReadIndex,
}

/// The outcome of [`Dispatcher::check_root`] for credentials that were not rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RootCheck {
    /// The caller has the root role, or authentication is disabled.
    Allowed,
    /// The token may have been issued by an entry that this member has not applied yet. The check must be
    /// repeated after a linearizable read.
    NeedsReadIndex,
}

impl Credentials {
    /// Extracts the credentials of a call. `is_member` and `common_name` describe the call's connection.
    pub fn from_call(is_member: bool, common_name: Option<&String>, metadata: &Metadata) -> Credentials {
        let token = metadata.auth_token().map(|token| String::from_utf8_lossy(token).into_owned());
        // A call that came through a gateway carries the gateway's certificate, not that of its user.
        Credentials {
            token,
            common_name: common_name.filter(|_| !metadata.from_gateway()).cloned(),
            is_member,
        }
    }

    pub fn is_member(&self) -> bool {
        self.is_member
    }

    /// Returns the bytes that a copy of the credentials holds on the heap.
    pub fn memory_bytes(&self) -> usize {
        self.token.iter().chain(&self.common_name).map(String::len).sum()
    }
}

impl Dispatcher {
    /// Records the DER-encoded certificate that the client presented in the TLS handshake.
    ///
    /// The certificate must already have been verified. If client certificate authentication is enabled, its
    /// common name identifies the user of calls that carry no token.
    pub fn set_client_cert(&mut self, conn: ConnId, certificate: &[u8]) {
        let Some(connection) = self.conns.get_mut(conn.0) else { return };
        let common_name = CertNames::of(certificate).common_name;
        if let Some(server) = connection.server.http2() {
            server.update_client(|client| client.certificate_name = ClientInfo::name(common_name.as_bytes()));
        }
        connection.common_name = self.config.client_cert_auth.then_some(common_name);
    }

    /// Returns the user that a verified, DER-encoded client certificate identifies, or `None` if client
    /// certificate authentication is disabled.
    pub fn certificate_user(&self, certificate: &[u8]) -> Option<String> {
        self.config.client_cert_auth.then(|| CertNames::of(certificate).common_name)
    }

    /// Returns the user that [`Dispatcher::set_client_cert`] has recorded for `conn`.
    pub fn connection_user(&self, conn: ConnId) -> Option<&str> {
        self.conns.get(conn.0)?.common_name.as_deref()
    }

    /// Checks that the sender of a request outside gRPC has the root role. `common_name` is the user of its client
    /// certificate, which counts only if there is no `token`.
    ///
    /// # Errors
    ///
    /// Returns the error with which an administrative gRPC call would be rejected. It also fails while `store`
    /// cannot be trusted to say whether authentication is enabled, for example because it is quarantined.
    pub fn check_root(
        &mut self,
        now: Instant,
        token: Option<&[u8]>,
        common_name: Option<&str>,
        store: &impl ReadStore,
    ) -> Result<RootCheck, ApiError> {
        if let Some(error) =
            self.is_suspended.then_some(ApiError::Reopening).or_else(|| store.status().rejection())
        {
            return Err(error);
        }
        if !store.auth().enabled {
            return Ok(RootCheck::Allowed);
        }
        let credentials = Credentials {
            token: token.map(|token| String::from_utf8_lossy(token).into_owned()),
            common_name: common_name.map(str::to_owned),
            is_member: false,
        };
        match self.resolve_principal(now, &credentials, store)? {
            AuthnResult::Resolved(caller) => {
                store.auth().check_admin(caller.principal()).map(|()| RootCheck::Allowed)
            }
            AuthnResult::NeedsReadIndex => Ok(RootCheck::NeedsReadIndex),
        }
    }

    /// Authenticates a call. The caller is anonymous if the call needs no authentication.
    pub(super) fn authenticate_call(
        &mut self,
        now: Instant,
        method: Method,
        credentials: &Credentials,
        store: &mut impl ReadStore,
    ) -> Result<AuthnResult, ApiError> {
        // Clients send their old token when they request a new one, so `Authenticate` must ignore it. Health
        // checks need no credentials.
        let needs_auth = !matches!(
            method,
            Method::Authenticate | Method::HealthCheck | Method::HealthList | Method::HealthWatch
        );
        match store.auth().enabled && needs_auth {
            _ if credentials.is_member => Ok(AuthnResult::Resolved(Caller::Member)),
            true => self.resolve_principal(now, credentials, store),
            false => Ok(AuthnResult::Resolved(Caller::Anonymous)),
        }
    }

    /// Determines the caller from a JWT, a simple token or, if there is no token, the certificate's common name.
    fn resolve_principal(
        &mut self,
        now: Instant,
        credentials: &Credentials,
        store: &impl ReadStore,
    ) -> Result<AuthnResult, ApiError> {
        let unix_seconds = self.config.clock.unix_seconds(now);
        let name = match &credentials.token {
            None => credentials.common_name.clone(),
            Some(token) if let Some(checker) = &mut self.jwt_checker => {
                let claims = checker.verify(token, unix_seconds).ok_or(ApiError::InvalidAuthToken)?;
                return Ok(AuthnResult::Resolved(Caller::User(claims.username.clone(), claims.revision)));
            }
            Some(token) => match store.lookup_token(now, token)? {
                TokenLookup::User(name) => Some(name),
                TokenLookup::NotYetApplied => return Ok(AuthnResult::NeedsReadIndex),
            },
        };
        let revision = store.auth().revision;
        Ok(AuthnResult::Resolved(name.map_or(Caller::Anonymous, |name| Caller::User(name, revision))))
    }

    /// Authenticates a message of a request stream with the credentials that opened the stream.
    ///
    /// The stream has already waited for a read index if it needed one (see `streams`), so an unknown token
    /// is invalid.
    pub(super) fn authenticate_stream(
        &mut self,
        now: Instant,
        credentials: &Credentials,
        store: &impl ReadStore,
    ) -> Result<Caller, ApiError> {
        match self.resolve_principal(now, credentials, store)? {
            AuthnResult::Resolved(caller) => Ok(caller),
            AuthnResult::NeedsReadIndex => Err(ApiError::InvalidAuthToken),
        }
    }

    /// Authenticates a call again after it has waited, because its token may have been revoked since.
    ///
    /// Every token that existed when the call arrived is known by now, so an unknown token is invalid.
    pub(super) fn reauthenticate_call(
        &mut self,
        now: Instant,
        call_key: CallKey,
        method: Method,
        store: &mut impl ReadStore,
    ) -> Result<Caller, ApiError> {
        if !store.auth().enabled {
            return Ok(Caller::Anonymous);
        }
        let Some(connection) = self.conns.get_mut(call_key.conn.0) else { return Ok(Caller::Anonymous) };
        let (is_member, common_name) = (connection.is_member, connection.common_name.as_ref());
        let credentials = match &mut connection.server {
            Transport::Frontend(frontend) => Some(frontend.credentials(call_key.call)),
            server => server
                .metadata(call_key.call)
                .map(|metadata| Credentials::from_call(is_member, common_name, metadata)),
        };
        match self.authenticate_call(now, method, &credentials.unwrap_or_default(), store)? {
            AuthnResult::Resolved(caller) => Ok(caller),
            AuthnResult::NeedsReadIndex => Err(ApiError::InvalidAuthToken),
        }
    }
}
