//! The requests that a backup sends to one member. None of them changes a key.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use client::{Client, Connection, Endpoint};
use futures_util::stream;
use net::pb::etcdserverpb as pb;
use prost::Message;

use crate::catalog::AuthState;
use crate::error::Error;
use crate::recorder::Observation;
use crate::spool::Spool;
use crate::time::Time;

/// The time allowed for each message of a snapshot. A member may read its whole store before the first one.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(600);

/// The amount of a snapshot that is collected for one write to the temporary file.
const SPOOL_WRITE_BYTES: usize = 1 << 20;

/// The error of a read before the compaction revision.
pub(super) const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";

/// A connection to one member. It never reconnects, so all its responses come from one process and one history.
/// Clones share the connection and its token.
#[derive(Clone)]
pub(super) struct Member {
    pub endpoint: Endpoint,
    connection: Rc<RefCell<Connection>>,
    timeout: Duration,
}

impl Member {
    pub async fn connect(client: &Client, endpoint: &Endpoint) -> Result<Member, client::Error> {
        let timeout = client.request_timeout;
        let client = Client { request_timeout: SNAPSHOT_TIMEOUT, ..client.clone() };
        let connection =
            within(timeout, client.connect(endpoint)).await.map_err(|error| error.at(endpoint))?;
        Ok(Member { endpoint: endpoint.clone(), connection: Rc::new(RefCell::new(connection)), timeout })
    }

    pub fn token(&self) -> Option<String> {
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
        let response = within(self.timeout, connection.unary(path, request)).await;
        if response.is_ok() && connection.token() != token.as_deref() {
            self.connection.replace(connection);
        }
        response.map_err(|error| error.at(&self.endpoint))
    }

    /// Makes the cheapest linearizable read at `revision`, where 0 means the current one.
    async fn read_at(&self, revision: i64) -> Result<pb::RangeResponse, client::Error> {
        let key = Bytes::from_static(b"\0");
        let request = pb::RangeRequest { key, revision, count_only: true, ..Default::default() };
        self.call("/etcdserverpb.KV/Range", request).await
    }

    /// Returns whether the cluster has compacted its history at a later revision than `revision`.
    pub async fn is_compacted(&self, revision: i64) -> Result<bool, client::Error> {
        match self.read_at(revision).await {
            Err(error) if error.server_message() == Some(COMPACTED) => Ok(true),
            result => result.map(|_| false),
        }
    }

    /// Reads the revision of the cluster linearizably. The member has applied that revision afterwards.
    pub async fn observe(&self) -> Result<Observation, client::Error> {
        let time = Time::now().minus(Duration::from_millis(1));
        let range = self.read_at(0).await?;
        let status: pb::StatusResponse =
            self.call("/etcdserverpb.Maintenance/Status", pb::StatusRequest {}).await?;
        let pb::ResponseHeader { cluster_id, revision, .. } = range.header.unwrap_or_default();
        let (applied_index, committed_index) = (status.raft_applied_index, status.raft_index);
        Ok(Observation { time, cluster_id, revision, applied_index, committed_index })
    }

    /// Returns the state of users and roles. etcd writes this request to its log, so it must not be frequent.
    pub async fn auth_state(&self) -> Result<AuthState, client::Error> {
        let status: pb::AuthStatusResponse =
            self.call("/etcdserverpb.Auth/AuthStatus", pb::AuthStatusRequest {}).await?;
        Ok(AuthState { revision: status.auth_revision, is_enabled: status.enabled })
    }

    /// Fails unless the user has the root role or authentication is off. A snapshot needs the same permission, but
    /// is much more work.
    pub async fn check_root_role(&self) -> Result<(), client::Error> {
        let roles = self.call("/etcdserverpb.Auth/RoleList", pb::AuthRoleListRequest {}).await;
        roles.map(|_: pb::AuthRoleListResponse| ())
    }

    /// Returns the granted TTL of a lease in seconds, or `None` if the lease no longer exists.
    pub async fn lease_ttl(&self, id: i64) -> Result<Option<i64>, client::Error> {
        let request = pb::LeaseTimeToLiveRequest { id, keys: false };
        let lease: pb::LeaseTimeToLiveResponse =
            self.call("/etcdserverpb.Lease/LeaseTimeToLive", request).await?;
        Ok((lease.granted_ttl > 0).then_some(lease.granted_ttl))
    }

    /// Copies a snapshot to a temporary file. Also returns when its first bytes arrived.
    pub async fn snapshot(&self) -> Result<(Spool, Time), Error> {
        let (spool, mut connection) = (Spool::new()?, self.connection.borrow().clone());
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
