//! Handlers of the KV service.
//!
//! Writes are validated and proposed to the Raft log. Reads wait for a read index unless they are
//! serializable, and then run on the published version of the store.

use std::time::Instant;

use engine::apply::read_txn::{self, ReadTxn};
use engine::error::ApiError;
use engine::mvcc::range::{self, RangeTask};
use engine::mvcc::range_stream::Chunks;
use engine::replica::view::Backend;
use engine::replica::{Fatal, ReadStart};
use engine::request::{Range, Write};
use engine::response::Response;
use engine::validate;

use crate::api::kv::{self, KvMethod, KvRequest};
use crate::api::route::Method;
use crate::service::dispatch::Served;
use crate::service::scan::Work;
use crate::service::{Front, Place};

impl Front {
    /// Handles a decoded KV request: proposes a write, or runs a read after its read index if it needs one.
    pub(in crate::service) fn serve_kv(
        &mut self,
        now: Instant,
        place: Place,
        method: Method,
        message: &[u8],
        request: KvRequest<'_>,
        backend: &mut impl Backend,
    ) -> Result<Served, Fatal> {
        let ops_max = self.config.ops_max;
        let read = match into_write(request) {
            Err(read) => read,
            Ok(write) => {
                let replica = backend.replica();
                // As in etcd, an exceeded quota is reported before an invalid request.
                let checked = replica.check_quota(now, &write).and_then(|()| check_write(&write, ops_max));
                return Ok(match checked {
                    Ok(()) => self.propose(now, place, &write, message.len(), replica),
                    Err(error) => error.into(),
                });
            }
        };
        if let Err(error) = read.check(ops_max) {
            return Ok(error.into());
        }
        if let (Method::Kv(KvMethod::RangeStream), KvRequest::Range(range)) = (method, &read)
            && let Err(refusal) = kv::check_streamed(range)
        {
            return Ok(refusal.into());
        }
        let start = match is_serializable(&read) {
            true => ReadStart::Ready,
            false => self.confirm(now, place, method, message, backend),
        };
        match start {
            ReadStart::Ready => self.read(place, method, message, &read, backend),
            ReadStart::Waiting => Ok(Served::Later),
        }
    }

    /// Authorizes a range or a read-only transaction and runs it on the published version of the store. A
    /// single key is read immediately. Other reads become a scan or a `RangeStream` response.
    pub(in crate::service) fn read(
        &mut self,
        place: Place,
        method: Method,
        message: &[u8],
        request: &KvRequest<'_>,
        backend: &mut impl Backend,
    ) -> Result<Served, Fatal> {
        match self.check_read(request, backend) {
            Ok(Ok(())) => {}
            Ok(Err(error)) => return Ok(error.into()),
            Err(cold) => return self.again(place, method, message, &cold, backend),
        }
        let begun = match request {
            KvRequest::Range(range) if method == Method::Kv(KvMethod::RangeStream) => {
                Chunks::new(&backend.view(), range, self.config.chunk_len)
                    .map(|chunks| chunks.map(|chunks| Served::Chunks(Box::new(chunks))))
            }
            KvRequest::Range(range) if range::is_single(range) => range::read_one(&backend.view(), range)
                .map(|answer| answer.map(|answer| Served::Answer(Response::Range(answer)))),
            KvRequest::Range(range) => RangeTask::new(&backend.view(), range)
                .map(|task| task.map(|task| self.begin(place, task.pinned(), Work::Range(Box::new(task))))),
            KvRequest::Txn(txn) => {
                let task = ReadTxn::new(&backend.view(), txn);
                Ok(Ok(self.begin(place, task.pinned(), Work::Txn(Box::new(task)))))
            }
            request => unreachable!("expected a read request, got {request:?}"),
        };
        match begun {
            Ok(Ok(served)) => {
                match &served {
                    Served::Answer(answer) => self.operations.count(answer),
                    Served::Chunks(_) => self.operations.ranges += 1,
                    _ => {}
                }
                Ok(served)
            }
            Ok(Err(error)) => Ok(error.into()),
            Err(cold) => self.again(place, method, message, &cold, backend),
        }
    }
}

/// Converts a request into a write, or returns it unchanged as `Err` if it only reads.
fn into_write(request: KvRequest<'_>) -> Result<Write<'_>, KvRequest<'_>> {
    match request {
        KvRequest::Put(put) => Ok(Write::Put(put)),
        KvRequest::DeleteRange(delete) => Ok(Write::DeleteRange(delete)),
        KvRequest::Compact(compact) => Ok(Write::Compact(compact)),
        KvRequest::Txn(txn) if !read_txn::is_read_only(&txn) => Ok(Write::Txn(txn)),
        read => Err(read),
    }
}

/// Validates a write without consulting the store. `txn_ops_max` is `--max-txn-ops`.
fn check_write(write: &Write<'_>, ops_max: usize) -> Result<(), ApiError> {
    match write {
        Write::Put(put) => validate::check_put(put),
        Write::DeleteRange(delete) => validate::check_delete(delete),
        Write::Txn(txn) => validate::check_txn(txn, ops_max),
        Write::Compact(_) | Write::Alarm(_) | Write::Auth(_) => Ok(()),
        Write::LeaseGrant(_) | Write::LeaseRevoke(_) | Write::LeaseCheckpoint(_) => Ok(()),
    }
}

/// Returns whether a read may be served without a read index. As in etcd, a transaction with no operations is
/// serializable.
pub(in crate::service) fn is_serializable(request: &KvRequest<'_>) -> bool {
    match request {
        KvRequest::Range(Range { serializable, .. }) => *serializable,
        KvRequest::Txn(txn) => read_txn::is_serializable(txn),
        _ => false,
    }
}
