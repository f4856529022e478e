//! The requests that a backup sends to one member. None of them changes a key.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use client::{Client, Connection, Endpoint};
use futures_util::stream;
use net::pb::etcdserverpb as pb;
use net::pb::founding::{FoundingRequest, FoundingResponse};
use prost::Message;

use crate::catalog::{AUTH_INTERVAL, AuthState, Unwatched};
use crate::error::Error;
use crate::recorder::Observation;
use crate::spool::Spool;
use crate::time::Time;

/// The time allowed for each message of a snapshot. A member may read its whole store before the first one.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(600);

/// The amount of a snapshot that is collected for one write to the temporary file.
const SPOOL_WRITE_BYTES: usize = 1 << 20;

/// The error of a read before the compaction revision.
pub(crate) const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";

/// A connection to one member. It never reconnects, so all its responses come from one process and one history.
/// Clones share the connection and its token.
#[derive(Clone)]
pub(crate) struct Member {
    pub endpoint: Endpoint,
    connection: Rc<RefCell<Connection>>,
    /// The silence after which a call fails.
    timeout: Duration,
    seen: Rc<Seen>,
}

/// The state of a member according to its responses so far.
struct Seen {
    unwatched: Cell<Unwatched>,
    /// When users and roles were last checked, and at which revision.
    auth_check: Cell<Option<(Instant, i64)>>,
}

impl Member {
    pub(crate) async fn connect(client: &Client, endpoint: &Endpoint) -> Result<Member, client::Error> {
        let timeout = client.request_timeout;
        let client = Client { request_timeout: SNAPSHOT_TIMEOUT, ..client.clone() };
        let connection =
            within(timeout, client.connect(endpoint)).await.map_err(|error| error.at(endpoint))?;
        let seen = Rc::new(Seen { unwatched: Cell::default(), auth_check: Cell::default() });
        Ok(Member {
            endpoint: endpoint.clone(),
            connection: Rc::new(RefCell::new(connection)),
            timeout,
            seen,
        })
    }

    /// Returns the time since the last response or part of a snapshot.
    pub(super) fn silence(&self) -> Duration {
        self.connection.borrow().activity().silence()
    }

    pub(super) fn token(&self) -> Option<String> {
        self.connection.borrow().token().map(str::to_owned)
    }

    async fn call<Request, Response>(
        &self,
        path: &'static str,
        request: Request,
    ) -> Result<Response, client::Error>
    where
        Request: Message + Clone + 'static,
        Response: Message + Default + 'static,
    {
        let (mut connection, token) = (self.connection.borrow().clone(), self.token());
        let activity = connection.activity().clone();
        let response = activity.unless_silent(self.timeout, connection.unary(path, request)).await;
        if response.is_ok() && connection.token() != token.as_deref() {
            self.connection.replace(connection);
        }
        response.map_err(|error| error.at(&self.endpoint))
    }

    pub(crate) async fn range(&self, request: pb::RangeRequest) -> Result<pb::RangeResponse, client::Error> {
        self.call("/etcdserverpb.KV/Range", request).await
    }

    /// Makes the cheapest read at `revision`. A read at 0, the current revision, is linearizable.
    async fn read_at(&self, revision: i64) -> Result<pb::ResponseHeader, client::Error> {
        let (key, serializable) = (Bytes::from_static(b"\0"), revision > 0);
        let request =
            pb::RangeRequest { key, revision, serializable, count_only: true, ..Default::default() };
        Ok(self.range(request).await?.header.unwrap_or_default())
    }

    /// Returns whether the member has compacted its history at a later revision than `revision`.
    pub(super) async fn is_compacted(&self, revision: i64) -> Result<bool, client::Error> {
        match self.read_at(revision).await {
            Err(error) if error.server_message() == Some(COMPACTED) => Ok(true),
            result => result.map(|_| false),
        }
    }

    /// Returns the compaction revision if it is after `low` and not after `high`. No cheap call reports it, so it is
    /// found by a binary search.
    pub(super) async fn find_compaction(
        &self,
        mut low: i64,
        mut high: i64,
    ) -> Result<Option<i64>, client::Error> {
        if low >= high || !self.is_compacted(low).await? {
            return Ok(None);
        }
        while high - low > 1 {
            let middle = low.midpoint(high);
            *if self.is_compacted(middle).await? { &mut low } else { &mut high } = middle;
        }
        Ok((!self.is_compacted(high).await?).then_some(high))
    }

    /// Reads the revision of the cluster linearizably. The member has applied that revision afterwards.
    pub(crate) async fn observe(&self) -> Result<Observation, client::Error> {
        self.observe_with_auth_within(AUTH_INTERVAL).await
    }

    /// Observes the cluster. Users and roles are checked if keys have been written, or after `interval`.
    pub(super) async fn observe_with_auth_within(
        &self,
        interval: Duration,
    ) -> Result<Observation, client::Error> {
        let time = Time::now().minus(Duration::from_millis(1));
        let (known, mut header) = (self.seen.unwatched.get(), self.read_at(0).await?);
        let mut unwatched = known;
        let is_current =
            |(at, revision): (Instant, i64)| revision == header.revision && at.elapsed() < interval;
        if !self.seen.auth_check.get().is_some_and(is_current) {
            unwatched.auth = self.auth_state().await?;
            self.seen.auth_check.set(Some((Instant::now(), header.revision)));
        }
        let compacted = self.find_compaction(known.compacted.max(1), header.revision).await?;
        unwatched.compacted = compacted.unwrap_or(known.compacted);
        if unwatched != known {
            // No restore to an earlier revision may get the new state.
            header = self.read_at(0).await?;
            self.seen.unwatched.set(unwatched);
        }
        let request = FoundingRequest { wants_founding: true };
        let FoundingResponse { raft_index: committed_index, raft_applied_index: applied_index, founding_id } =
            self.call("/etcdserverpb.Maintenance/Status", request).await?;
        let pb::ResponseHeader { cluster_id, revision, .. } = header;
        Ok(Observation { time, cluster_id, revision, applied_index, committed_index, founding_id, unwatched })
    }

    /// Returns the state of users and roles. etcd writes this request to its log, so it must not be frequent.
    pub(super) async fn auth_state(&self) -> Result<AuthState, client::Error> {
        let status: pb::AuthStatusResponse =
            self.call("/etcdserverpb.Auth/AuthStatus", pb::AuthStatusRequest {}).await?;
        Ok(AuthState { revision: status.auth_revision, is_enabled: status.enabled })
    }

    /// Fails unless the user has the root role or authentication is off. A snapshot needs the same permission, but
    /// is much more work.
    pub(super) async fn check_root_role(&self) -> Result<(), client::Error> {
        let roles = self.call("/etcdserverpb.Auth/RoleList", pb::AuthRoleListRequest {}).await;
        roles.map(|_: pb::AuthRoleListResponse| ())
    }

    /// Returns the granted TTL of a lease in seconds, or `None` if the lease no longer exists.
    pub(super) async fn lease_ttl(&self, id: i64) -> Result<Option<i64>, client::Error> {
        let request = pb::LeaseTimeToLiveRequest { id, keys: false };
        let lease: pb::LeaseTimeToLiveResponse =
            self.call("/etcdserverpb.Lease/LeaseTimeToLive", request).await?;
        Ok((lease.granted_ttl > 0).then_some(lease.granted_ttl))
    }

    /// Copies a snapshot to a temporary file. Also returns when its first bytes arrived.
    pub(super) async fn snapshot(&self) -> Result<(Spool, Time), Error> {
        let (spool, mut connection) = (Spool::encrypted()?, self.connection.borrow().clone());
        let request = stream::iter([pb::SnapshotRequest {}]);
        let responses = connection.stream("/etcdserverpb.Maintenance/Snapshot", request).await;
        let mut responses = responses.map_err(|error| error.at(&self.endpoint))?;
        let (mut buffer, mut time) = (BytesMut::new(), None);
        loop {
            let next = within(SNAPSHOT_TIMEOUT, async { Ok(responses.message().await?) }).await;
            let time = *time.get_or_insert_with(Time::now);
            let Some(pb::SnapshotResponse { blob, .. }) = next.map_err(|error| error.at(&self.endpoint))?
            else {
                spool.append(buffer.freeze()).await?;
                return Ok((spool, time));
            };
            buffer.extend_from_slice(&blob);
            if buffer.len() >= SPOOL_WRITE_BYTES {
                spool.append(buffer.split().freeze()).await?;
            }
        }
    }
}

/// Fails with a timeout if `future` takes longer than `limit`.
pub(super) async fn within<T>(
    limit: Duration,
    future: impl Future<Output = Result<T, client::Error>>,
) -> Result<T, client::Error> {
    tokio::time::timeout(limit, future).await.unwrap_or(Err(client::Error::Timeout(limit)))
}
