//! The Lock service. The contender with the oldest key holds the lock.

use net::pb;
use net::pb::etcdserverpb::range_request::SortOrder;
use net::pb::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};

use super::Host;
use super::cancel::CancelToken;
use super::contender::{Contender, first_key_at};
use super::error::ConcurrencyError;
use super::session::{Session, first_by_create_revision, key_only};

impl<H: Host> Session<'_, H> {
    /// Handles `Lock`: creates the contender's key unless it exists, and returns once the lock is held.
    pub(super) async fn lock(
        &self,
        message: &[u8],
        cancel: &CancelToken,
    ) -> Result<LockResponse, ConcurrencyError> {
        let request: LockRequest = pb::decode(message)?;
        let lease = self.lease(request.lease).await?;
        let contender = Contender::new(self, cancel, &request.name, lease);
        let locked = async {
            // The values may be large, and are not needed.
            let holder = key_only(first_by_create_revision(&contender.prefix, SortOrder::Ascend));
            let (revision, response) = contender.enqueue(None, Some(holder)).await?;
            if first_key_at(&response, 1).is_none_or(|holder| holder.create_revision == revision) {
                return Ok(response.header);
            }
            // The holder's key may be much longer than this request, for which the task is charged.
            drop(response);
            contender.wait(revision, ConcurrencyError::SessionExpired).await
        };
        let header = contender.conclude(locked.await).await?;
        Ok(LockResponse { header, key: contender.key.into() })
    }

    /// Handles `Unlock`: deletes the key that `Lock` returned.
    pub(super) async fn unlock(&self, message: &[u8]) -> Result<UnlockResponse, ConcurrencyError> {
        let request: UnlockRequest = pb::decode(message)?;
        Ok(UnlockResponse { header: self.delete(&request.key).await?.header })
    }
}
