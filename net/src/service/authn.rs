//! Who asks, where anybody is asked who it is; and what that allows.
//!
//! A call shows a token, or its connection's certificate. Writes carry the name that this finds into the log, and are
//! judged where they are applied; all else is judged here.

use std::time::Instant;

use engine::apply::authorize::Judge;
use engine::auth::By;
use engine::auth::permission::Access;
use engine::error::ApiError;
use engine::mvcc::Cold;
use engine::replica::view::Backend;
use engine::replica::{Replica, Shown};
use engine::types::LeaseId;

use super::{ConnId, Front, Place};
use crate::api::kv::KvRequest;
use crate::api::route::Method;
use crate::api::{cluster, lease};
use crate::concurrency::is_recipe;
use crate::grpc::Metadata;
use crate::tls::names::Names;

/// What a call shows of who it is for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Credentials {
    token: Option<String>,
    /// In its connection's certificate.
    common_name: Option<String>,
}

/// A front on another core says this before the name in a certificate that it saw. No token has a space.
pub(super) const BY_CERTIFICATE: &str = "certificate ";

/// Whether it is known who asks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Known {
    /// It is, or nobody need know.
    Yes,
    /// A linearizable read will tell.
    Later,
}

impl Credentials {
    /// Those of a call, on a connection that is another core's (`is_own`) or has a certificate with this name.
    pub fn of(is_own: bool, common_name: Option<&String>, metadata: &Metadata) -> Credentials {
        let token = metadata.auth_token().map(|token| String::from_utf8_lossy(token).into_owned());
        if is_own && let Some(name) = token.as_ref().and_then(|token| token.strip_prefix(BY_CERTIFICATE)) {
            return Credentials { common_name: Some(name.to_owned()), token: None };
        }
        // Whoever comes through a gateway shows the gateway's certificate.
        Credentials { token, common_name: common_name.filter(|_| !metadata.from_gateway()).cloned() }
    }

    /// As a token for the replica's core.
    pub fn passed_on(&self) -> Option<String> {
        match (&self.token, &self.common_name) {
            // Only a core may say whose certificate it saw.
            (Some(token), _) => Some(token.replace(' ', "_")),
            (None, name) => name.as_ref().map(|name| BY_CERTIFICATE.to_owned() + name),
        }
    }
}

impl Front {
    /// A connection showed this certificate.
    pub fn introduce(&mut self, conn: ConnId, certificate: &[u8]) {
        if self.config.knows_by_certificate
            && let Some(connection) = self.conns.get_mut(conn.0)
        {
            connection.common_name = Some(Names::of(certificate).common);
        }
    }

    /// Finds out who calls; [`Front::by`] says it until the next call is taken up.
    pub(super) fn identify(
        &mut self,
        now: Instant,
        method: Method,
        credentials: &Credentials,
        backend: &mut impl Backend,
    ) -> Result<Known, ApiError> {
        self.caller = None;
        // Clients show their old token when they ask for a new one.
        let asks = !matches!(
            method,
            Method::Authenticate | Method::HealthCheck | Method::HealthList | Method::HealthWatch
        );
        match backend.auth_here().is_some_and(|auth| auth.enabled && asks) {
            true => self.recognise(now, credentials, backend.replica()),
            false => Ok(Known::Yes),
        }
    }

    fn recognise(
        &mut self,
        now: Instant,
        credentials: &Credentials,
        replica: &mut Replica,
    ) -> Result<Known, ApiError> {
        let unix_seconds = self.config.clock.unix_seconds(now);
        let name = match &credentials.token {
            None => credentials.common_name.clone(),
            Some(token) if let Some(signed) = &mut self.signed => {
                let claims = signed.check(token, unix_seconds).ok_or(ApiError::InvalidAuthToken)?;
                self.caller = Some((claims.username.clone(), claims.revision));
                return Ok(Known::Yes);
            }
            Some(token) => match replica.show_token(now, token)? {
                Shown::User(name) => Some(name),
                Shown::Later => return Ok(Known::Later),
            },
        };
        let revision = replica.auth().revision;
        self.caller = name.map(|name| (name, revision));
        Ok(Known::Yes)
    }

    /// Finds out who has opened a stream. What is said on it waits until every token there was then is known (`streams`).
    pub(super) fn identify_now(
        &mut self,
        now: Instant,
        credentials: &Credentials,
        replica: &mut Replica,
    ) -> Result<(), ApiError> {
        self.caller = None;
        match self.recognise(now, credentials, replica)? {
            Known::Yes => Ok(()),
            Known::Later => Err(ApiError::InvalidAuthToken),
        }
    }

    /// Finds out once more who calls, as the call has waited. Every token there was when it came is known by now.
    pub(super) fn identify_again(
        &mut self,
        now: Instant,
        place: Place,
        method: Method,
        backend: &mut impl Backend,
    ) -> Result<(), ApiError> {
        self.caller = None;
        let Some(auth) = backend.auth_here() else {
            // Nobody was asked who it is when the call came, or it would have been passed on.
            return if backend.standing().asks_who { Err(ApiError::UserEmpty) } else { Ok(()) };
        };
        if !auth.enabled {
            return Ok(());
        }
        let Some(connection) = self.conns.get_mut(place.conn.0) else { return Ok(()) };
        let (is_own, common_name) = (connection.is_own, connection.common_name.as_ref());
        let metadata = connection.server.metadata(place.call);
        let credentials = metadata.map(|metadata| Credentials::of(is_own, common_name, metadata));
        match self.identify(now, method, &credentials.unwrap_or_default(), backend)? {
            Known::Yes => Ok(()),
            Known::Later => Err(ApiError::InvalidAuthToken),
        }
    }

    /// Who calls.
    pub(super) fn by(&self) -> By<'_> {
        self.caller.as_ref().map_or(By::Nobody, |(name, revision)| By::User(name, *revision))
    }

    /// Whether who calls may have this read.
    pub(super) fn check_read(
        &self,
        request: &KvRequest<'_>,
        backend: &impl Backend,
    ) -> Result<Result<(), ApiError>, Cold> {
        let Some(auth) = backend.auth_here().filter(|auth| auth.enabled) else { return Ok(Ok(())) };
        match request {
            KvRequest::Range(range) => Ok(auth.check(self.by(), Access::Read, range.keys)),
            KvRequest::Txn(txn) => Judge::new(auth, &backend.view(), self.by()).txn(txn),
            request => unreachable!("{request:?} is not a read"),
        }
    }

    /// Whether who calls may read, or write, all keys of a lease.
    pub(super) fn check_lease(
        &self,
        access: Access,
        id: LeaseId,
        replica: &Replica,
    ) -> Result<Result<(), ApiError>, Cold> {
        Judge::new(replica.auth(), &replica.view(), self.by()).lease(access, id)
    }

    /// Whether who calls may call this at all. Writes and the Auth service are judged where they are applied.
    pub(super) fn check_method(
        &self,
        method: Method,
        message: &[u8],
        replica: &Replica,
    ) -> Result<Result<(), ApiError>, Cold> {
        use Method::*;
        let auth = replica.auth();
        if !auth.enabled {
            return Ok(Ok(()));
        }
        match method {
            // Whose addresses are wrong hears that first, as in etcd.
            MemberAdd if cluster::decode_member_add(message, 0).is_err() => Ok(Ok(())),
            MemberAdd | MemberRemove | MemberUpdate | MemberPromote | Defragment | Hash | HashKV
            | Snapshot | MoveLeader | Downgrade => Ok(auth.check_admin(self.by())),
            LeaseTimeToLive => match lease::decode_time_to_live(message) {
                Ok((id, true)) => self.check_lease(Access::Read, id, replica),
                _ => Ok(auth.check_known(self.by())),
            },
            LeaseLeases if !auth.is_root(self.by()) => {
                for id in replica.lessor().by_due() {
                    if let Err(error) = self.check_lease(Access::Read, id, replica)? {
                        return Ok(Err(error));
                    }
                }
                Ok(auth.check_known(self.by()))
            }
            MemberList | Status | LeaseLeases => Ok(auth.check_known(self.by())),
            // It is served by calls of the process's own, which know who it is from now on.
            method if is_recipe(method) => Ok(auth.check_revision(self.by())),
            _ => Ok(Ok(())),
        }
    }
}
