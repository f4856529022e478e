//! The Lock service. The contender with the oldest key holds the lock.

use std::io;

use futures_io::{AsyncRead, AsyncWrite};

use super::cancel::Gone;
use super::error::ConcurrencyError;
use super::session::{Session, created, get, if_created, key_of, prefix_of, put};
use crate::pb;
use crate::pb::etcdserverpb::range_request::SortOrder;
use crate::pb::etcdserverpb::request_op::Request;
use crate::pb::etcdserverpb::{RangeResponse, TxnResponse, response_op};
use crate::pb::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};

impl<C, D> Session<D>
where
    C: AsyncRead + AsyncWrite + Unpin,
    D: Fn() -> io::Result<C>,
{
    /// Handles `Lock`: creates the contender's key unless it exists, and returns once the lock is held.
    pub async fn lock(&self, message: &[u8], gone: &Gone) -> Result<LockResponse, ConcurrencyError> {
        let request: LockRequest = pb::decode(message)?;
        let lease = self.lease(request.lease).await?;
        let prefix = prefix_of(&request.name);
        let key = key_of(&prefix, lease);
        let holder = Request::RequestRange(created(&prefix, SortOrder::Ascend));
        let queue = vec![Request::RequestPut(put(&key, b"", lease)), holder.clone()];
        let answer =
            self.txn(&if_created(&key, 0, queue, vec![Request::RequestRange(get(&key)), holder])).await?;
        let own = created_at(&answer);
        let holder = range_in(&answer, 1).and_then(|range| range.kvs.first());
        if holder.is_none_or(|holder| holder.create_revision == own) {
            return Ok(LockResponse { header: answer.header, key: key.into() });
        }
        let waited = gone.or(self.wait_for_older(&prefix, own - 1)).await;
        let held = match waited {
            Some(Ok(())) => self.range(&get(&key)).await,
            Some(Err(why)) => Err(why),
            None => Err(ConcurrencyError::Cancelled),
        };
        match held {
            Ok(held) if held.kvs.is_empty() => Err(ConcurrencyError::SessionExpired),
            Ok(held) => Ok(LockResponse { header: held.header, key: key.into() }),
            Err(why) => {
                // Delete the key so that it does not block later contenders. If this fails, the key is
                // deleted when its lease expires.
                let _ = self.delete(&key).await;
                Err(why)
            }
        }
    }

    /// Handles `Unlock`: deletes the key that `Lock` returned.
    pub async fn unlock(&self, message: &[u8]) -> Result<UnlockResponse, ConcurrencyError> {
        let request: UnlockRequest = pb::decode(message)?;
        Ok(UnlockResponse { header: self.delete(&request.key).await?.header })
    }
}

/// Returns the create revision of a key from the response of a transaction whose first operation either
/// created the key or, if it already existed, read it.
pub fn created_at(answer: &TxnResponse) -> i64 {
    let before = range_in(answer, 0).and_then(|range| range.kvs.first());
    let now = answer.header.as_ref().map_or(0, |header| header.revision);
    before.map_or(now, |before| before.create_revision)
}

/// Returns the response of a transaction's operation at `index`, if that operation is a range.
pub fn range_in(answer: &TxnResponse, index: usize) -> Option<&RangeResponse> {
    match answer.responses.get(index)?.response.as_ref()? {
        response_op::Response::ResponseRange(range) => Some(range),
        _ => None,
    }
}
