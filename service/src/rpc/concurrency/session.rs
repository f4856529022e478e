//! The client that locks and elections use to call this server, and builders for its requests.
//!
//! Every step is a local call, so a waiter needs no connection and no file descriptor.

use std::cell::Cell;
use std::future::poll_fn;

use bytes::Bytes;
use engine::error::ApiError;
use net::grpc::LocalCall;
use net::pb::etcdserverpb::{
    Compare, DeleteRangeRequest, DeleteRangeResponse, LeaseGrantRequest, LeaseGrantResponse, PutRequest,
    RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse, WatchCreateRequest, WatchRequest,
    WatchResponse, compare, range_request, request_op, watch_request::RequestUnion,
};
use net::pb::mvccpb::{Event, event::EventType};
use prost::Message;

use super::Host;
use super::error::ConcurrencyError;

/// TTL in seconds of the lease that is granted when a request does not name one.
const DEFAULT_TTL_SECONDS: i64 = 60;

/// The memory charged for the task that serves a call, in bytes.
const TASK_BYTES: usize = 4 << 10;

/// Number of copies of the request that are charged for it. The name of a lock or an election is repeated in
/// several keys and ranges.
const REQUEST_COPIES: usize = 12;

/// The path of the method that runs a transaction.
const TXN: &str = "/etcdserverpb.KV/Txn";

/// Makes calls to this server on behalf of one user.
pub(super) struct Session<'a, H> {
    pub host: &'a H,
    /// The length of the request that is being served, in bytes.
    request_bytes: usize,
    /// The memory that each step is charged for the task, in bytes.
    charged_bytes: usize,
    /// Whether the steps are made by the member itself instead of the user.
    pub is_member: bool,
    /// Whether a write has failed that may take effect nevertheless.
    has_uncertain_write: Cell<bool>,
}

/// An open `Watch` call with one watcher.
pub(super) struct WatchStream(LocalCall);

impl<'a, H: Host> Session<'a, H> {
    pub(super) fn new(host: &'a H, request_bytes: usize) -> Self {
        let charged_bytes = TASK_BYTES + REQUEST_COPIES * request_bytes;
        Session {
            host,
            request_bytes,
            charged_bytes,
            is_member: false,
            has_uncertain_write: Cell::new(false),
        }
    }

    /// Returns a session for the steps that withdraw `key`. They hold no copies of a candidate's value, so the
    /// memory limit is less likely to end them.
    pub(super) fn for_withdrawal(&self, key: &[u8]) -> Self {
        let charged_bytes = TASK_BYTES + self.request_bytes + REQUEST_COPIES * key.len();
        Session { charged_bytes, ..Session::new(self.host, self.request_bytes) }
    }

    /// Returns the memory that each step is charged for the task, in bytes.
    pub(super) fn charged_bytes(&self) -> usize {
        self.charged_bytes
    }

    /// Returns whether a write has failed that may take effect nevertheless.
    pub(super) fn has_uncertain_write(&self) -> bool {
        self.has_uncertain_write.get()
    }

    fn begin(&self, path: &str, request: &impl Message) -> Result<LocalCall, ConcurrencyError> {
        let call = if self.is_member { self.host.call_as_member(path) } else { self.host.call_local(path) };
        let call = call.map_err(ConcurrencyError::Call)?;
        // The task always waits for one step, even after its own call has ended, so each step is charged for it.
        call.charge(self.charged_bytes);
        call.send(request.encode_to_vec());
        Ok(call)
    }

    /// Makes a unary call, and repeats it if a Raft snapshot interrupts it. Every step of a lock or an
    /// election may be repeated, and giving up could leave a contender's key behind. The repeated call waits
    /// in the dispatcher until the snapshot is installed.
    async fn call<A: Message + Default>(
        &self,
        path: &str,
        request: &impl Message,
    ) -> Result<A, ConcurrencyError> {
        loop {
            match self.call_once(path, request).await {
                Err(ConcurrencyError::Call(status)) if status.message == ApiError::Reopening.text() => {}
                outcome => return outcome,
            }
        }
    }

    async fn call_once<A: Message + Default>(
        &self,
        path: &str,
        request: &impl Message,
    ) -> Result<A, ConcurrencyError> {
        let mut call = self.begin(path, request)?;
        let response = poll_fn(|context| call.poll_unary(context)).await;
        let response = response.map_err(ConcurrencyError::Call);
        if call.was_proposed() && response.as_ref().is_err_and(ConcurrencyError::may_have_effect) {
            self.has_uncertain_write.set(true);
        }
        Ok(A::decode(&response?[..])?)
    }

    pub(super) async fn range(&self, request: &RangeRequest) -> Result<RangeResponse, ConcurrencyError> {
        self.call("/etcdserverpb.KV/Range", request).await
    }

    pub(super) async fn txn(&self, request: &TxnRequest) -> Result<TxnResponse, ConcurrencyError> {
        self.call(TXN, request).await
    }

    /// Runs a transaction without repeating it after a Raft snapshot.
    pub(super) async fn txn_once(&self, request: &TxnRequest) -> Result<TxnResponse, ConcurrencyError> {
        self.call_once(TXN, request).await
    }

    pub(super) async fn delete(&self, key: &[u8]) -> Result<DeleteRangeResponse, ConcurrencyError> {
        self.call("/etcdserverpb.KV/DeleteRange", &delete(key)).await
    }

    /// Returns `id`, or the ID of a newly granted lease if `id` is 0.
    pub(super) async fn lease(&self, id: i64) -> Result<i64, ConcurrencyError> {
        if id != 0 {
            return Ok(id);
        }
        let grant = LeaseGrantRequest { id, ttl: DEFAULT_TTL_SECONDS };
        let granted: LeaseGrantResponse = self.call("/etcdserverpb.Lease/LeaseGrant", &grant).await?;
        Ok(granted.id)
    }

    /// Watches `key`, or the range up to `range_end` if that is not empty, starting at `start_revision`.
    pub(super) fn watch(
        &self,
        key: &[u8],
        range_end: &[u8],
        start_revision: i64,
    ) -> Result<WatchStream, ConcurrencyError> {
        let (key, range_end) = (Bytes::copy_from_slice(key), Bytes::copy_from_slice(range_end));
        // A local call holds each response in full, so that of a watcher which has fallen behind must be split.
        let create =
            WatchCreateRequest { key, range_end, start_revision, fragment: true, ..Default::default() };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        self.begin("/etcdserverpb.Watch/Watch", &request).map(WatchStream)
    }

    /// Waits until no key under `prefix` has a create revision of `revision` or lower.
    pub(super) async fn wait_for_older(&self, prefix: &[u8], revision: i64) -> Result<(), ConcurrencyError> {
        let older = RangeRequest {
            max_create_revision: revision,
            keys_only: true,
            ..first_by_create_revision(prefix, range_request::SortOrder::Descend)
        };
        loop {
            let found = self.range(&older).await?;
            let Some(last) = found.kvs.first() else { return Ok(()) };
            let since = found.header.as_ref().map_or(0, |header| header.revision);
            let mut stream = self.watch(&last.key, &[], since)?;
            drop(found);
            while !stream.next().await?.events.iter().any(is_delete) {}
        }
    }
}

impl WatchStream {
    /// Waits for `event` without reading the stream. Fails if the stream is evicted, which ends the charge for the task.
    pub(super) async fn unless_evicted(
        &self,
        event: impl Future<Output = ()>,
    ) -> Result<(), ConcurrencyError> {
        self.0.unless_evicted(event).await.map_err(ConcurrencyError::Call)
    }

    /// Waits for the next response. Fails if the stream ends or the watcher is cancelled.
    pub(super) async fn next(&mut self) -> Result<WatchResponse, ConcurrencyError> {
        let response = poll_fn(|context| self.0.poll_message(context)).await;
        let response = response.ok_or(ConcurrencyError::WatchLost)?.map_err(ConcurrencyError::Call)?;
        let response = WatchResponse::decode(&response[..])?;
        if !response.canceled {
            Ok(response)
        } else if response.cancel_reason.is_empty() {
            Err(ConcurrencyError::WatchLost)
        } else {
            Err(ConcurrencyError::WatchCancelled(response.cancel_reason))
        }
    }
}

/// Returns whether an event is a deletion.
pub(super) fn is_delete(event: &Event) -> bool {
    event.r#type == EventType::Delete as i32
}

/// Returns the key prefix of the lock or election called `name`.
pub(crate) fn key_prefix(name: &[u8]) -> Vec<u8> {
    [name, b"/"].concat()
}

/// Returns the range end that covers all keys with a prefix from [`key_prefix`].
pub(crate) fn prefix_end(prefix: &[u8]) -> Vec<u8> {
    let (last, rest) = prefix.split_last().expect("a prefix ends with a slash");
    [rest, &[last + 1]].concat()
}

/// Returns the key of the contender that uses `lease`.
pub(super) fn contender_key(prefix: &[u8], lease: i64) -> Vec<u8> {
    // Match Go's `%x`, which prints a negative number with a sign instead of in two's complement.
    let sign = if lease < 0 { "-" } else { "" };
    [prefix, format!("{sign}{:x}", lease.unsigned_abs()).as_bytes()].concat()
}

/// Builds a request for the oldest (`Ascend`) or newest (`Descend`) key under `prefix`, by create revision.
pub(super) fn first_by_create_revision(prefix: &[u8], order: range_request::SortOrder) -> RangeRequest {
    RangeRequest {
        key: Bytes::copy_from_slice(prefix),
        range_end: prefix_end(prefix).into(),
        limit: 1,
        sort_order: order as i32,
        sort_target: range_request::SortTarget::Create as i32,
        ..Default::default()
    }
}

pub(super) fn get(key: &[u8]) -> RangeRequest {
    RangeRequest { key: Bytes::copy_from_slice(key), ..Default::default() }
}

/// Turns `range` into an operation of a transaction that reads no values.
pub(super) fn key_only(range: RangeRequest) -> request_op::Request {
    request_op::Request::RequestRange(RangeRequest { keys_only: true, ..range })
}

pub(super) fn put(key: &[u8], value: &[u8], lease: i64) -> PutRequest {
    let (key, value) = (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
    PutRequest { key, value, lease, ..Default::default() }
}

pub(super) fn delete(key: &[u8]) -> DeleteRangeRequest {
    DeleteRangeRequest { key: Bytes::copy_from_slice(key), ..Default::default() }
}

/// Builds a transaction that runs `then` if `key` has the create revision `revision`, and `otherwise` if it
/// does not. A revision of 0 means that the key does not exist.
pub(super) fn if_create_revision(
    key: &[u8],
    revision: i64,
    then: Vec<request_op::Request>,
    otherwise: Vec<request_op::Request>,
) -> TxnRequest {
    let compare = Compare {
        result: compare::CompareResult::Equal as i32,
        target: compare::CompareTarget::Create as i32,
        key: Bytes::copy_from_slice(key),
        target_union: Some(compare::TargetUnion::CreateRevision(revision)),
        ..Default::default()
    };
    txn_if(compare, then, otherwise)
}

/// Builds a transaction that runs `then` if `compare` holds, and `otherwise` if it does not.
pub(super) fn txn_if(
    compare: Compare,
    then: Vec<request_op::Request>,
    otherwise: Vec<request_op::Request>,
) -> TxnRequest {
    let ops = |ops: Vec<_>| ops.into_iter().map(|op| RequestOp { request: Some(op) }).collect();
    TxnRequest { compare: vec![compare], success: ops(then), failure: ops(otherwise) }
}
