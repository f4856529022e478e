//! The Election service. The candidate with the oldest key is the leader, and that key holds the leader's
//! value.

use std::io;

use futures_io::{AsyncRead, AsyncWrite};

use super::cancel::Gone;
use super::error::ConcurrencyError;
use super::lock::{created_at, range_in};
use super::session::{Session, created, delete, end_of, get, if_created, is_delete, key_of, prefix_of, put};
use crate::pb;
use crate::pb::etcdserverpb::ResponseHeader;
use crate::pb::etcdserverpb::range_request::SortOrder;
use crate::pb::etcdserverpb::request_op::Request;
use crate::pb::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
    ProclaimResponse, ResignRequest, ResignResponse,
};

impl<C, D> Session<D>
where
    C: AsyncRead + AsyncWrite + Unpin,
    D: Fn() -> io::Result<C>,
{
    /// Handles `Campaign`: creates the candidate's key, or updates its value if it exists, and returns once
    /// the candidate is the leader.
    pub async fn campaign(&self, message: &[u8], gone: &Gone) -> Result<CampaignResponse, ConcurrencyError> {
        let CampaignRequest { name, lease, value } = pb::decode(message)?;
        let lease = self.lease(lease).await?;
        let prefix = prefix_of(&name);
        let key = key_of(&prefix, lease);
        let (stand, look) = (Request::RequestPut(put(&key, &value, lease)), Request::RequestRange(get(&key)));
        let answer = self.txn(&if_created(&key, 0, vec![stand], vec![look])).await?;
        let leader = LeaderKey { name, key: key.into(), rev: created_at(&answer), lease };
        let before = range_in(&answer, 0).and_then(|range| range.kvs.first());
        let waited = async {
            if before.is_some_and(|before| before.value != value) {
                self.say(&leader, &value).await?;
            }
            self.wait_for_older(&prefix, leader.rev - 1).await
        };
        match gone.or(waited).await {
            Some(Ok(())) => Ok(CampaignResponse { header: answer.header, leader: Some(leader) }),
            Some(Err(why)) => Err(why),
            None => {
                // Withdraw the candidacy. If this fails, the key is deleted when its lease expires.
                let _ = self.step_down(&leader).await;
                Err(ConcurrencyError::Cancelled)
            }
        }
    }

    /// Handles `Proclaim`: changes the leader's value without a new election.
    pub async fn proclaim(&self, message: &[u8]) -> Result<ProclaimResponse, ConcurrencyError> {
        let ProclaimRequest { leader, value } = pb::decode(message)?;
        let mut leader = leader.ok_or(ConcurrencyError::MissingLeader)?;
        // Without a lease, the key would never be deleted.
        leader.lease = self.lease(leader.lease).await?;
        let header = self.say(&leader, &value).await?;
        Ok(ProclaimResponse { header })
    }

    /// Writes `value` to the leader's key, provided that the key still has the leader's create revision.
    async fn say(
        &self,
        leader: &LeaderKey,
        value: &[u8],
    ) -> Result<Option<ResponseHeader>, ConcurrencyError> {
        let said = Request::RequestPut(put(&leader.key, value, leader.lease));
        let answer = self.txn(&if_created(&leader.key, leader.rev, vec![said], Vec::new())).await?;
        if answer.succeeded { Ok(answer.header) } else { Err(ConcurrencyError::NotLeader) }
    }

    /// Handles `Resign`: deletes the given leader key. Nothing changes if that key has already been deleted
    /// or recreated.
    pub async fn resign(&self, message: &[u8]) -> Result<ResignResponse, ConcurrencyError> {
        let request: ResignRequest = pb::decode(message)?;
        let header = self.step_down(&request.leader.ok_or(ConcurrencyError::MissingLeader)?).await?;
        Ok(ResignResponse { header })
    }

    async fn step_down(&self, leader: &LeaderKey) -> Result<Option<ResponseHeader>, ConcurrencyError> {
        let end = Request::RequestDeleteRange(delete(&leader.key));
        Ok(self.txn(&if_created(&leader.key, leader.rev, vec![end], Vec::new())).await?.header)
    }

    /// Handles `Leader`: returns the current leader's key and value.
    pub async fn leader(&self, message: &[u8]) -> Result<LeaderResponse, ConcurrencyError> {
        let request: LeaderRequest = pb::decode(message)?;
        let found = self.range(&created(&prefix_of(&request.name), SortOrder::Ascend)).await?;
        let kv = found.kvs.into_iter().next().ok_or(ConcurrencyError::NoLeader)?;
        Ok(LeaderResponse { header: found.header, kv: Some(kv) })
    }

    /// Handles `Observe`: sends the leader's key and value now and whenever they change. If leaders change in
    /// quick succession, only the latest may be reported. It returns only on an error.
    pub async fn observe(
        &self,
        message: &[u8],
        mut tell: impl FnMut(LeaderResponse),
    ) -> Result<(), ConcurrencyError> {
        let request: LeaderRequest = pb::decode(message)?;
        let prefix = prefix_of(&request.name);
        loop {
            let found = self.range(&created(&prefix, SortOrder::Ascend)).await?;
            let revision =
                |header: &Option<ResponseHeader>| header.as_ref().map_or(0, |header| header.revision);
            let Some(kv) = found.kvs.into_iter().next() else {
                // There is no leader. Wait for a candidate, which the next range will find.
                let mut watching = self.watch(&prefix, &end_of(&prefix), revision(&found.header) + 1)?;
                while watching.next().await?.events.iter().all(is_delete) {}
                continue;
            };
            let mut watching = self.watch(&kv.key, &[], revision(&found.header) + 1)?;
            tell(LeaderResponse { header: found.header, kv: Some(kv) });
            let mut leads = true;
            while leads {
                let answer = watching.next().await?;
                for event in answer.events {
                    leads &= !is_delete(&event);
                    if leads {
                        tell(LeaderResponse { header: answer.header, kv: event.kv });
                    }
                }
            }
        }
    }
}
