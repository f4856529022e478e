//! Reads and changes the membership of the chart's cluster. A member belongs to the pod whose peer URL it has.

use client::{Client, Connection, Endpoint};
use futures_util::future::join_all;
use net::pb::etcdserverpb::{
    Member, MemberAddRequest, MemberListRequest, MemberListResponse, MemberPromoteRequest,
    MemberRemoveRequest, MoveLeaderRequest,
};

use super::error::ChartError;
use super::plan::{self, Change, PodMember};
use crate::cluster::{RequestError, member_health, member_status};
use crate::connection::ConnectionArgs;
use crate::output::note;

/// Returns the name of the pod that has the client URL `endpoint`.
pub(super) fn pod_name(endpoint: &Endpoint) -> &str {
    endpoint.host().split('.').next().unwrap_or_default()
}

/// Returns the peer URL of the pod that has the client URL `endpoint`.
pub(super) fn peer_url(endpoint: &Endpoint) -> String {
    format!("https://{}:2380", endpoint.host())
}

/// A member list that a quorum has confirmed, and the connection on which it arrived.
pub(super) struct Membership {
    client: Client,
    pub connection: Connection,
    pub cluster_id: u64,
    pub members: Vec<Member>,
}

impl Membership {
    /// Asks the pods in order. It reads the TLS files each time, because they are renewed.
    pub(super) async fn fetch(args: &ConnectionArgs) -> Result<Membership, ChartError> {
        let (client, mut errors) = (args.client()?, Vec::new());
        for endpoint in &client.endpoints {
            match Membership::fetch_from(&client, endpoint).await {
                Ok(membership) => return Ok(membership),
                Err(error) => errors.push(RequestError::new(endpoint, error)),
            }
        }
        Err(ChartError::NoQuorum(errors))
    }

    async fn fetch_from(client: &Client, endpoint: &Endpoint) -> Result<Membership, client::Error> {
        let mut connection = client.connect(endpoint).await?;
        let MemberListResponse { header, members } = connection
            .unary("/etcdserverpb.Cluster/MemberList", MemberListRequest { linearizable: true })
            .await?;
        let cluster_id = header.unwrap_or_default().cluster_id;
        Ok(Membership { client: client.clone(), connection, cluster_id, members })
    }

    /// Returns the member in the pod that has the client URL `endpoint`.
    pub(super) fn member_at(&self, endpoint: &Endpoint) -> Option<&Member> {
        let url = peer_url(endpoint);
        self.members.iter().find(|member| member.peer_ur_ls.contains(&url))
    }

    /// Asks each member for its status. Members outside the chart's pods are left out.
    pub(super) async fn survey(&self) -> Result<Vec<PodMember>, ChartError> {
        let reference = member_status(&mut self.connection.clone()).await;
        let leader = reference.map_err(|error| ChartError::NoQuorum(vec![error]))?.leader;
        let pods = self.client.endpoints.iter().enumerate().map(|(ordinal, endpoint)| async move {
            let &Member { id, is_learner, .. } = self.member_at(endpoint)?;
            let is_healthy = self.ready_member(endpoint).await == Some(id);
            Some(PodMember { ordinal, id, is_learner, is_leader: id == leader, is_healthy })
        });
        Ok(join_all(pods).await.into_iter().flatten().collect())
    }

    /// Returns the ID of the member at `endpoint` if it is healthy.
    async fn ready_member(&self, endpoint: &Endpoint) -> Option<u64> {
        let mut connection = self.client.connect(endpoint).await.ok()?;
        let (status, health) = member_health(&mut connection).await.ok()?;
        let id = status.header?.member_id;
        let ready = self.client.http(endpoint, "/readyz?exclude=non_learner", None, None).await.ok()?;
        plan::is_healthy(id, ready.status == 200, &health.members).then_some(id)
    }

    /// Makes `change`, and logs it.
    pub(super) async fn apply(&mut self, change: Change) -> Result<(), ChartError> {
        let (pods, connection) = (&self.client.endpoints, &mut self.connection);
        let name = |member: PodMember| pod_name(&pods[member.ordinal]);
        let (action, result): (String, Result<(), _>) = match change {
            Change::AddLearner { ordinal } => {
                let pod = pods.get(ordinal).ok_or_else(|| ChartError::UnknownPod(ordinal.to_string()))?;
                let request = MemberAddRequest { peer_ur_ls: vec![peer_url(pod)], is_learner: true };
                let result = connection.unary("/etcdserverpb.Cluster/MemberAdd", request).await;
                (format!("add {} as a learner", pod_name(pod)), result)
            }
            Change::Promote(member) => {
                let request = MemberPromoteRequest { id: member.id };
                let result = connection.unary("/etcdserverpb.Cluster/MemberPromote", request).await;
                (format!("promote {}", name(member)), result)
            }
            Change::MoveLeader { from, to } => {
                let mut leader = self.client.connect(&pods[from.ordinal]).await?;
                let request = MoveLeaderRequest { target_id: to.id };
                let result = leader.unary("/etcdserverpb.Maintenance/MoveLeader", request).await;
                (format!("transfer the leadership to {}", name(to)), result)
            }
            Change::Remove(member) => {
                let request = MemberRemoveRequest { id: member.id };
                let result = connection.unary("/etcdserverpb.Cluster/MemberRemove", request).await;
                (format!("remove {}", name(member)), result)
            }
        };
        result
            .inspect(|()| note(format_args!("Done: {action}")))
            .map_err(|error| ChartError::Request(action, error))
    }
}
