//! The Lock service. The contender with the oldest key holds the lock.

use net::pb;
use net::pb::etcdserverpb::range_request::SortOrder;
use net::pb::etcdserverpb::request_op::Request;
use net::pb::etcdserverpb::{RangeRequest, RangeResponse, TxnResponse, response_op};
use net::pb::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};

use super::Host;
use super::cancel::CancelToken;
use super::error::ConcurrencyError;
use super::session::{
    Session, contender_key, first_by_create_revision, get, if_create_revision, key_prefix, put,
};

impl<H: Host> Session<'_, H> {
    /// Handles `Lock`: creates the contender's key unless it exists, and returns once the lock is held.
    pub(super) async fn lock(
        &self,
        message: &[u8],
        cancel: &CancelToken,
    ) -> Result<LockResponse, ConcurrencyError> {
        let request: LockRequest = pb::decode(message)?;
        let lease = self.lease(request.lease).await?;
        let prefix = key_prefix(&request.name);
        let key = contender_key(&prefix, lease);
        // The values may be large, and are not needed.
        let key_only = |range| Request::RequestRange(RangeRequest { keys_only: true, ..range });
        let holder = key_only(first_by_create_revision(&prefix, SortOrder::Ascend));
        let queue = vec![Request::RequestPut(put(&key, b"", lease)), holder.clone()];
        let response =
            self.txn(&if_create_revision(&key, 0, queue, vec![key_only(get(&key)), holder])).await?;
        let own_revision = create_revision_of(&response);
        let holder = range_response_at(&response, 1).and_then(|range| range.kvs.first());
        if holder.is_none_or(|holder| holder.create_revision == own_revision) {
            // The client will never learn that it got the lock. A key from an earlier call is still its own.
            if cancel.is_cancelled() && response.succeeded {
                self.withdraw(&key, own_revision).await;
                return Err(ConcurrencyError::Cancelled);
            }
            return Ok(LockResponse { header: response.header, key: key.into() });
        }
        // The holder's key may be much longer than this request, for which the task is charged.
        drop(response);
        let waited = cancel.run_until_cancelled(async {
            self.wait_for_older(&prefix, own_revision - 1).await?;
            self.range(&get(&key)).await
        });
        match waited.await.unwrap_or(Err(ConcurrencyError::Cancelled)) {
            Ok(held) if held.kvs.is_empty() => Err(ConcurrencyError::SessionExpired),
            Ok(held) => Ok(LockResponse { header: held.header, key: key.into() }),
            Err(error) => {
                self.withdraw(&key, own_revision).await;
                Err(error)
            }
        }
    }

    /// Handles `Unlock`: deletes the key that `Lock` returned.
    pub(super) async fn unlock(&self, message: &[u8]) -> Result<UnlockResponse, ConcurrencyError> {
        let request: UnlockRequest = pb::decode(message)?;
        Ok(UnlockResponse { header: self.delete(&request.key).await?.header })
    }
}

/// Returns the create revision of a key from the response of a transaction whose first operation either
/// created the key or, if it already existed, read it.
pub(super) fn create_revision_of(response: &TxnResponse) -> i64 {
    let before = range_response_at(response, 0).and_then(|range| range.kvs.first());
    let now = response.header.as_ref().map_or(0, |header| header.revision);
    before.map_or(now, |before| before.create_revision)
}

/// Returns the response of a transaction's operation at `index`, if that operation is a range.
pub(super) fn range_response_at(response: &TxnResponse, index: usize) -> Option<&RangeResponse> {
    match response.responses.get(index)?.response.as_ref()? {
        response_op::Response::ResponseRange(range) => Some(range),
        _ => None,
    }
}
