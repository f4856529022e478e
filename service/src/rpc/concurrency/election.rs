//! The Election service. The candidate with the oldest key is the leader, and that key holds the leader's
//! value.

use net::pb;
use net::pb::etcdserverpb::ResponseHeader;
use net::pb::etcdserverpb::range_request::SortOrder;
use net::pb::etcdserverpb::request_op::Request;
use net::pb::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
    ProclaimResponse, ResignRequest, ResignResponse,
};

use super::Host;
use super::cancel::CancelToken;
use super::contender::Contender;
use super::error::ConcurrencyError;
use super::session::{
    Session, delete, first_by_create_revision, if_create_revision, is_delete, key_prefix, prefix_end, put,
};

impl<H: Host> Session<'_, H> {
    /// Handles `Campaign`: creates the candidate's key, or updates its value if it exists, and returns once
    /// the candidate is the leader.
    pub(super) async fn campaign(
        &self,
        message: &[u8],
        cancel: &CancelToken,
    ) -> Result<CampaignResponse, ConcurrencyError> {
        let CampaignRequest { name, lease, value } = pb::decode(message)?;
        let lease = self.lease(lease).await?;
        let contender = Contender::new(self, cancel, &name, lease);
        let elected = async {
            let (rev, response) = contender.enqueue(Some(&value), None).await?;
            // The values may be large, so they are not kept while the call waits.
            drop((value, response.responses));
            contender.wait(rev, ConcurrencyError::NotLeader).await?;
            Ok((rev, response.header))
        };
        let (rev, header) = contender.conclude(elected.await).await?;
        Ok(CampaignResponse {
            header,
            leader: Some(LeaderKey { name, key: contender.key.into(), rev, lease }),
        })
    }

    /// Handles `Proclaim`: changes the leader's value without a new election.
    pub(super) async fn proclaim(&self, message: &[u8]) -> Result<ProclaimResponse, ConcurrencyError> {
        let ProclaimRequest { leader, value } = pb::decode(message)?;
        let mut leader = leader.ok_or(ConcurrencyError::MissingLeader)?;
        // Without a lease, the key would never be deleted.
        leader.lease = self.lease(leader.lease).await?;
        let update = Request::RequestPut(put(&leader.key, &value, leader.lease));
        let response =
            self.txn(&if_create_revision(&leader.key, leader.rev, vec![update], Vec::new())).await?;
        if response.succeeded {
            Ok(ProclaimResponse { header: response.header })
        } else {
            Err(ConcurrencyError::NotLeader)
        }
    }

    /// Handles `Resign`: deletes the given leader key. Nothing changes if that key has already been deleted
    /// or recreated.
    pub(super) async fn resign(&self, message: &[u8]) -> Result<ResignResponse, ConcurrencyError> {
        let request: ResignRequest = pb::decode(message)?;
        let leader = request.leader.ok_or(ConcurrencyError::MissingLeader)?;
        let end = Request::RequestDeleteRange(delete(&leader.key));
        let response = self.txn(&if_create_revision(&leader.key, leader.rev, vec![end], Vec::new())).await?;
        Ok(ResignResponse { header: response.header })
    }

    /// Handles `Leader`: returns the current leader's key and value.
    pub(super) async fn leader(&self, message: &[u8]) -> Result<LeaderResponse, ConcurrencyError> {
        let request: LeaderRequest = pb::decode(message)?;
        let found =
            self.range(&first_by_create_revision(&key_prefix(&request.name), SortOrder::Ascend)).await?;
        let kv = found.kvs.into_iter().next().ok_or(ConcurrencyError::NoLeader)?;
        Ok(LeaderResponse { header: found.header, kv: Some(kv) })
    }

    /// Handles `Observe`: sends the leader's key and value now and whenever they change. If leaders change in
    /// quick succession, only the latest may be reported. It returns only on an error.
    ///
    /// While the client does not read, further changes stay in the history, as they do for any watcher.
    pub(super) async fn observe(
        &self,
        message: &[u8],
        cancel: &CancelToken,
        mut send: impl FnMut(LeaderResponse),
    ) -> Result<(), ConcurrencyError> {
        let request: LeaderRequest = pb::decode(message)?;
        let prefix = key_prefix(&request.name);
        loop {
            let found = self.range(&first_by_create_revision(&prefix, SortOrder::Ascend)).await?;
            let revision =
                |header: &Option<ResponseHeader>| header.as_ref().map_or(0, |header| header.revision);
            let Some(kv) = found.kvs.into_iter().next() else {
                // There is no leader. Wait for a candidate, which the next range will find.
                let mut stream = self.watch(&prefix, &prefix_end(&prefix), revision(&found.header) + 1)?;
                while stream.next().await?.events.iter().all(is_delete) {}
                continue;
            };
            let mut stream = self.watch(&kv.key, &[], revision(&found.header) + 1)?;
            send(LeaderResponse { header: found.header, kv: Some(kv) });
            let mut is_leader = true;
            while is_leader {
                stream.unless_evicted(cancel.until_writable()).await?;
                let response = stream.next().await?;
                for event in response.events {
                    is_leader &= !is_delete(&event);
                    if is_leader {
                        send(LeaderResponse { header: response.header, kv: event.kv });
                    }
                }
            }
        }
    }
}
