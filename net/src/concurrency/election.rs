//! Elections.

use std::io;

use futures_io::{AsyncRead, AsyncWrite};

use super::Failure;
use super::cancel::Gone;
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

const NO_LEADER: &str = "election: no leader";
const NOT_LEADER: &str = "election: not leader";
const NO_LEADER_FIELD: &str = "\"leader\" field must be provided";

impl<C, D> Session<D>
where
    C: AsyncRead + AsyncWrite + Unpin,
    D: Fn() -> io::Result<C>,
{
    /// Answered when the candidate leads.
    pub async fn campaign(&self, message: &[u8], gone: &Gone) -> Result<CampaignResponse, Failure> {
        let CampaignRequest { name, lease, value } =
            pb::decode(message).map_err(|error| error.to_string())?;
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
                // The lease ends it, should this fail.
                let _ = self.step_down(&leader).await;
                Err("context canceled".into())
            }
        }
    }

    /// The leader says something else.
    pub async fn proclaim(&self, message: &[u8]) -> Result<ProclaimResponse, Failure> {
        let ProclaimRequest { leader, value } = pb::decode(message).map_err(|error| error.to_string())?;
        let mut leader = leader.ok_or(NO_LEADER_FIELD)?;
        // Without one its key would stay for ever.
        leader.lease = self.lease(leader.lease).await?;
        let header = self.say(&leader, &value).await?;
        Ok(ProclaimResponse { header })
    }

    async fn say(&self, leader: &LeaderKey, value: &[u8]) -> Result<Option<ResponseHeader>, Failure> {
        let said = Request::RequestPut(put(&leader.key, value, leader.lease));
        let answer = self.txn(&if_created(&leader.key, leader.rev, vec![said], Vec::new())).await?;
        if answer.succeeded { Ok(answer.header) } else { Err(NOT_LEADER.into()) }
    }

    /// The leader leads no more; of anybody else this changes nothing.
    pub async fn resign(&self, message: &[u8]) -> Result<ResignResponse, Failure> {
        let request: ResignRequest = pb::decode(message).map_err(|error| error.to_string())?;
        let header = self.step_down(&request.leader.ok_or(NO_LEADER_FIELD)?).await?;
        Ok(ResignResponse { header })
    }

    async fn step_down(&self, leader: &LeaderKey) -> Result<Option<ResponseHeader>, Failure> {
        let end = Request::RequestDeleteRange(delete(&leader.key));
        Ok(self.txn(&if_created(&leader.key, leader.rev, vec![end], Vec::new())).await?.header)
    }

    /// Who leads.
    pub async fn leader(&self, message: &[u8]) -> Result<LeaderResponse, Failure> {
        let request: LeaderRequest = pb::decode(message).map_err(|error| error.to_string())?;
        let found = self.range(&created(&prefix_of(&request.name), SortOrder::Ascend)).await?;
        let kv = found.kvs.into_iter().next().ok_or(NO_LEADER)?;
        Ok(LeaderResponse { header: found.header, kv: Some(kv) })
    }

    /// Tells who leads and what it says, now and whenever that changes. Of changes in quick succession the last one counts.
    pub async fn observe(&self, message: &[u8], mut tell: impl FnMut(LeaderResponse)) -> Result<(), Failure> {
        let request: LeaderRequest = pb::decode(message).map_err(|error| error.to_string())?;
        let prefix = prefix_of(&request.name);
        loop {
            let found = self.range(&created(&prefix, SortOrder::Ascend)).await?;
            let revision =
                |header: &Option<ResponseHeader>| header.as_ref().map_or(0, |header| header.revision);
            let Some(kv) = found.kvs.into_iter().next() else {
                // Whoever comes first will be found above.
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
