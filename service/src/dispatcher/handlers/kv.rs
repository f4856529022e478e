//! Handlers of the KV service.
//!
//! Writes are validated and proposed to the Raft log. Reads wait for a read index unless they are
//! serializable, and then run on the published version of the store.
//!
//! Applied changes are *published* when they become visible to readers, as a new version of the store.

use engine::apply::read_txn::{self, ReadTxn};
use engine::error::ApiError;
use engine::mvcc::range::{self, RangeTask};
use engine::mvcc::range_stream::RangeStream;
use engine::replica::view::ReadStore;
use engine::replica::{Fatal, ReadStart, Replica};
use engine::request::{Range, Write};
use engine::response::Response;
use engine::validate;

use crate::api::kv::{self, KvMethod, KvRequest};
use crate::api::route::Method;
use crate::dispatcher::dispatch::HandlerResult;
use crate::dispatcher::scan::ScanKind;
use crate::dispatcher::{CallContext, Dispatcher};

impl Dispatcher {
    /// Handles a decoded KV request: proposes a write, or runs a read after its read index if it needs one.
    pub(in crate::dispatcher) fn dispatch_kv(
        &mut self,
        context: &CallContext,
        method: Method,
        message: &[u8],
        request: KvRequest<'_>,
        store: &mut impl ReadStore,
    ) -> Result<HandlerResult, Fatal> {
        let CallContext { now, call_key, .. } = *context;
        let txn_ops_max = self.config.txn_ops_max;
        let read = match into_write(request) {
            Err(read) => read,
            Ok(write) => {
                let replica = store.replica();
                // As in etcd, an exceeded quota is reported before an invalid request.
                let checked =
                    replica.check_quota(now, &write).and_then(|()| check_write(&write, txn_ops_max));
                return Ok(match checked {
                    Ok(()) => self.propose(context, &write, message.len(), replica),
                    Err(error) => error.into(),
                });
            }
        };
        if let Err(error) = read.check(txn_ops_max) {
            return Ok(error.into());
        }
        if let (Method::Kv(KvMethod::RangeStream), KvRequest::Range(range)) = (method, &read)
            && let Err(error) = kv::check_range_stream(range)
        {
            return Ok(error.into());
        }
        let start = match is_serializable(&read) {
            true => ReadStart::Ready,
            false => self.begin_read_index(now, call_key, method, message, store),
        };
        match start {
            ReadStart::Ready => self.execute_read(context, method, message, &read, store),
            ReadStart::Waiting => Ok(HandlerResult::Pending),
        }
    }

    /// Proposes a transaction that a frontend thread has found to be a valid write.
    pub(in crate::dispatcher) fn propose_validated_txn(
        &mut self,
        context: &CallContext,
        message: &[u8],
        replica: &mut Replica,
    ) -> HandlerResult {
        let Ok(KvRequest::Txn(txn)) = kv::decode(KvMethod::Txn, message, self.config.txn_ops_max) else {
            unreachable!("the frontend thread has decoded the transaction")
        };
        let write = Write::Txn(txn);
        match replica.check_quota(context.now, &write) {
            Ok(()) => self.propose(context, &write, message.len(), replica),
            Err(error) => error.into(),
        }
    }

    /// Authorizes a range or a read-only transaction and runs it on the published version of the store. A
    /// single key is read immediately. Other reads become a scan or a `RangeStream` response.
    pub(in crate::dispatcher) fn execute_read(
        &mut self,
        context: &CallContext,
        method: Method,
        message: &[u8],
        request: &KvRequest<'_>,
        store: &mut impl ReadStore,
    ) -> Result<HandlerResult, Fatal> {
        let CallContext { call_key, .. } = *context;
        match context.caller.authorize_read(request, store) {
            Ok(Ok(())) => {}
            Ok(Err(error)) => return Ok(error.into()),
            Err(miss) => return self.retry_after_load(call_key, method, message, &miss, store),
        }
        let started = match request {
            KvRequest::Range(range) if method == Method::Kv(KvMethod::RangeStream) => {
                RangeStream::new(&store.view(), range, self.config.range_chunk_bytes)
                    .map(|chunks| chunks.map(|chunks| HandlerResult::RangeStream(Box::new(chunks))))
            }
            KvRequest::Range(range) if range::is_single(range) => range::read_one(&store.view(), range)
                .map(|response| response.map(|response| HandlerResult::Response(Response::Range(response)))),
            KvRequest::Range(range) => RangeTask::new(&store.view(), range).map(|task| {
                task.map(|task| self.start_scan(call_key, task.pinned(), ScanKind::Range(Box::new(task))))
            }),
            KvRequest::Txn(txn) => {
                let task = ReadTxn::new(&store.view(), txn);
                Ok(Ok(self.start_scan(call_key, task.pinned(), ScanKind::Txn(Box::new(task)))))
            }
            request => unreachable!("expected a read request, got {request:?}"),
        };
        match started {
            Ok(Ok(result)) => {
                match &result {
                    HandlerResult::Response(response) => self.operation_counts.count(response),
                    HandlerResult::RangeStream(_) => self.operation_counts.ranges += 1,
                    _ => {}
                }
                Ok(result)
            }
            Ok(Err(error)) => Ok(error.into()),
            Err(miss) => self.retry_after_load(call_key, method, message, &miss, store),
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
fn check_write(write: &Write<'_>, txn_ops_max: usize) -> Result<(), ApiError> {
    match write {
        Write::Put(put) => validate::check_put(put),
        Write::DeleteRange(delete) => validate::check_delete(delete),
        Write::Txn(txn) => validate::check_txn(txn, txn_ops_max),
        Write::Compact(_) | Write::Alarm(_) | Write::Auth(_) => Ok(()),
        Write::LeaseGrant(_) | Write::LeaseRevoke(_) | Write::LeaseCheckpoint(_) => Ok(()),
    }
}

/// Returns whether a read may be served without a read index. As in etcd, a transaction with no operations is
/// serializable.
pub(in crate::dispatcher) fn is_serializable(request: &KvRequest<'_>) -> bool {
    match request {
        KvRequest::Range(Range { serializable, .. }) => *serializable,
        KvRequest::Txn(txn) => read_txn::is_serializable(txn),
        _ => false,
    }
}
